/**
 * The dialogs for entering an access key and for breaking a lock.
 *
 * @module
 */
/** @import { Api } from "./api.js" */
/** @import { Breakable } from "./name_panel.js" */
import { ApiError } from "./api.js";
import { byId, element, setText } from "./element.js";
import { bindCloseButtons } from "./name_panel.js";
import { locationOf, nameAndHostOf, nameOf, plural, sentence } from "./format.js";

const KEY = "distrilock access-key";
/** An access key must be valid in an HTTP header. */
const ACCESS_KEY_PATTERN = /^[\x21-\x7e]{1,512}$/;

/**
 * Prompts for an access key. The key is kept in memory, or in session storage if the user opts in. It is
 * never stored permanently or put in a URL.
 */
export class AccessKeyDialog {
  #api;
  #onAccessKey;
  #dialog = byId("access-key-dialog", HTMLDialogElement);
  #why = byId("access-key-why", HTMLElement);
  #introduction = this.#why.textContent ?? "";
  #text = byId("access-key-text", HTMLInputElement);
  #keep = byId("access-key-keep", HTMLInputElement);
  #error = byId("access-key-error", HTMLElement);

  /** @param {{ readonly api: Api, readonly onAccessKey: (accessKey: string | undefined) => void }} options */
  constructor({ api, onAccessKey }) {
    this.#api = api;
    this.#onAccessKey = onAccessKey;
    bindCloseButtons(this.#dialog);
    byId("access-key-open", HTMLElement).addEventListener("click", () => this.open(""));
    byId("access-key-forget", HTMLElement).addEventListener("click", () => this.#apply(undefined));
    byId("access-key-form", HTMLFormElement).addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
  }

  /** The access key saved in session storage, if any. */
  get saved() {
    return storage()?.getItem(KEY) ?? undefined;
  }

  /** @param {string} why The daemon's error message, or "" if the user opened the dialog. */
  open(why) {
    setText(this.#why, why || this.#introduction);
    setText(this.#error, "");
    this.#text.value = "";
    this.#keep.checked = this.saved !== undefined;
    if (!this.#dialog.open) this.#dialog.showModal();
    this.#text.focus();
  }

  /** Applies the key only once the daemon has accepted it, so that a typo cannot replace a working key. */
  async #submit() {
    const accessKey = this.#text.value.trim();
    if (!ACCESS_KEY_PATTERN.test(accessKey)) {
      return this.#fail("Invalid access key: expected 1 to 512 ASCII characters without spaces.");
    }
    try {
      await this.#api.checkAccessKey(accessKey);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      return this.#fail(sentence(error.message));
    }
    // The user may have cancelled in the meantime.
    if (this.#dialog.open) this.#apply(accessKey);
  }

  /** @param {string} message */
  #fail(message) {
    setText(this.#error, message);
    this.#text.focus();
    this.#text.select();
  }

  /** @param {string | undefined} accessKey */
  #apply(accessKey) {
    storage()?.removeItem(KEY);
    if (accessKey !== undefined && this.#keep.checked) storage()?.setItem(KEY, accessKey);
    this.#text.value = "";
    this.#dialog.close();
    this.#onAccessKey(accessKey);
  }
}

/** Returns session storage, or undefined if the browser blocks it. */
function storage() {
  try {
    return globalThis.sessionStorage;
  } catch (error) {
    if (error instanceof DOMException) return undefined;
    throw error;
  }
}

/** How many holders the dialog lists. */
const HOLDERS_MAX = 5;

/**
 * Breaks a lock after the user confirms its name and gives a reason. The request includes the displayed
 * token, so it fails if the lock has changed hands.
 */
export class BreakDialog {
  #api;
  #onDone;
  #dialog = byId("break-dialog", HTMLDialogElement);
  #what = byId("break-what", HTMLElement);
  #name = byId("break-name", HTMLInputElement);
  #reason = byId("break-reason", HTMLInputElement);
  #error = byId("break-error", HTMLElement);
  #submit = byId("break-submit", HTMLButtonElement);
  /** @type {Breakable | undefined} */
  #breakable;

  /** @param {{ readonly api: Api, readonly onDone: (message: string) => void }} options */
  constructor({ api, onDone }) {
    this.#api = api;
    this.#onDone = onDone;
    bindCloseButtons(this.#dialog);
    byId("break-form", HTMLFormElement).addEventListener("submit", (event) => {
      event.preventDefault();
      this.#confirm();
    });
  }

  /** @param {Breakable} breakable */
  open(breakable) {
    const { name, token, holders } = breakable;
    this.#breakable = breakable;
    this.#name.value = "";
    this.#reason.value = "";
    this.#fail("");
    const holderItems = holders.slice(0, HOLDERS_MAX).map((party) =>
      element(
        "li",
        {},
        element("bdi", { class: "who" }, nameOf(party)),
        " ",
        element("bdi", { class: "where" }, locationOf(party)),
      )
    );
    this.#what.replaceChildren(
      element(
        "p",
        {},
        element("span", { class: "mono strong" }, name),
        element("span", { class: "hint num" }, ` token ${token}`),
      ),
      element("ul", {}, ...holderItems),
      holders.length > HOLDERS_MAX
        ? element("p", { class: "hint" }, `and ${holders.length - HOLDERS_MAX} more`)
        : "",
    );
    this.#dialog.showModal();
    this.#name.focus();
  }

  /** Closes the dialog, and discards the lock's details. */
  close() {
    this.#dialog.close();
    this.#what.replaceChildren();
    this.#fail("");
  }

  async #confirm() {
    const breakable = this.#breakable;
    if (!breakable || this.#submit.disabled) return;
    const { name, token, holders: [first] } = breakable;
    const reason = this.#reason.value.trim();
    if (this.#name.value !== name) return this.#fail("The name does not match.", this.#name);
    if (reason === "") return this.#fail("Enter a reason. The holder will see it.", this.#reason);
    this.#submit.disabled = true;
    try {
      const { broken } = await this.#api.breakLock({ name, token, slot: first?.slot, reason });
      const holders = broken.map(nameAndHostOf).slice(0, HOLDERS_MAX).join(", ");
      this.close();
      this.#onDone(`Broke ${plural(broken.length, "lock")} on ${name}, held by ${holders}`);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#fail(failureMessage(error));
    } finally {
      this.#submit.disabled = false;
    }
  }

  /**
   * @param {string} message
   * @param {HTMLInputElement} [field] The invalid field.
   */
  #fail(message, field) {
    setText(this.#error, message);
    for (const input of [this.#name, this.#reason]) {
      input.setAttribute("aria-invalid", String(input === field));
    }
    field?.focus();
  }
}

/** @param {ApiError} error */
function failureMessage({ code, message }) {
  if (code === "STALE_TOKEN") {
    return "The lock was not broken: it has a new holder. Close this dialog and check again.";
  }
  if (code === "NOT_HELD") return "The lock was not broken: it is no longer held.";
  return `Could not confirm the break. ${sentence(message)}`;
}
