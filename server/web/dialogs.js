/**
 * The dialogs for changes: the access key, and the break of a lock.
 *
 * @module
 */
/** @import { Api } from "./api.js" */
/** @import { Breakable } from "./name_panel.js" */
import { ApiError } from "./api.js";
import { element, part, setText } from "./element.js";
import { closable } from "./name_panel.js";
import { nameAndHostOf, nameOf, placeOf, plural } from "./words.js";

const KEY = "distrilock access-key";
/** The form of an access key: characters that a header can have. */
const FORM = /^[\x21-\x7e]{1,512}$/;

/**
 * Asks for an access key. It is kept in memory, or, on request, until the tab is closed; never longer, and
 * never in a URL.
 */
export class AccessKeyDialog {
  #onAccessKey;
  #dialog = part("access-key-dialog", HTMLDialogElement);
  #why = part("access-key-why", HTMLElement);
  #text = part("access-key-text", HTMLInputElement);
  #keep = part("access-key-keep", HTMLInputElement);
  #error = part("access-key-error", HTMLElement);

  /** @param {{ readonly onAccessKey: (accessKey: string | undefined) => void }} options */
  constructor({ onAccessKey }) {
    this.#onAccessKey = onAccessKey;
    closable(this.#dialog);
    part("access-key-open", HTMLElement).addEventListener("click", () => this.open(""));
    part("access-key-forget", HTMLElement).addEventListener("click", () => this.#take(undefined));
    part("access-key-form", HTMLFormElement).addEventListener("submit", (event) => {
      event.preventDefault();
      const accessKey = this.#text.value.trim();
      if (FORM.test(accessKey)) return this.#take(accessKey);
      setText(this.#error, "That is no access key: want 1 to 512 ASCII characters without a space");
      this.#text.focus();
    });
  }

  /** The access key that the tab has stored, if there is one. */
  get kept() {
    return storage()?.getItem(KEY) ?? undefined;
  }

  /** @param {string} why the message of the daemon; empty without a refusal */
  open(why) {
    if (why !== "") setText(this.#why, why);
    setText(this.#error, "");
    this.#text.value = "";
    this.#keep.checked = this.kept !== undefined;
    if (!this.#dialog.open) this.#dialog.showModal();
    this.#text.focus();
  }

  /** @param {string | undefined} accessKey */
  #take(accessKey) {
    storage()?.removeItem(KEY);
    if (accessKey !== undefined && this.#keep.checked) storage()?.setItem(KEY, accessKey);
    this.#text.value = "";
    this.#dialog.close();
    this.#onAccessKey(accessKey);
  }
}

/** Returns the storage of the tab; undefined if the browser has none for this page. */
function storage() {
  try {
    return globalThis.sessionStorage;
  } catch (error) {
    if (error instanceof DOMException) return undefined;
    throw error;
  }
}

/** Number of holders that are named. */
const HOLDERS_MAX = 5;

/**
 * Breaks a lock. The user has to type the name and a reason. The shown token is sent as well, so that a lock
 * with a new holder is not hit.
 */
export class BreakDialog {
  #api;
  #onDone;
  #dialog = part("break-dialog", HTMLDialogElement);
  #what = part("break-what", HTMLElement);
  #name = part("break-name", HTMLInputElement);
  #reason = part("break-reason", HTMLInputElement);
  #error = part("break-error", HTMLElement);
  #submit = part("break-submit", HTMLButtonElement);
  /** @type {Breakable | undefined} */
  #breakable;

  /** @param {{ readonly api: Api, readonly onDone: (words: string) => void }} options */
  constructor({ api, onDone }) {
    this.#api = api;
    this.#onDone = onDone;
    closable(this.#dialog);
    part("break-form", HTMLFormElement).addEventListener("submit", (event) => {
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
    const who = holders.slice(0, HOLDERS_MAX).map((party) =>
      element(
        "li",
        {},
        element("bdi", { class: "who" }, nameOf(party)),
        " ",
        element("bdi", { class: "where" }, placeOf(party)),
      )
    );
    this.#what.replaceChildren(
      element(
        "p",
        {},
        element("span", { class: "mono strong" }, name),
        element("span", { class: "hint num" }, ` token ${token}`),
      ),
      element("ul", {}, ...who),
      holders.length > HOLDERS_MAX
        ? element("p", { class: "hint" }, `and ${holders.length - HOLDERS_MAX} more`)
        : "",
    );
    this.#dialog.showModal();
    this.#name.focus();
  }

  async #confirm() {
    const breakable = this.#breakable;
    if (!breakable || this.#submit.disabled) return;
    const { name, token, holders: [first] } = breakable;
    const reason = this.#reason.value.trim();
    if (this.#name.value !== name) return this.#fail("That is not the name of the lock", this.#name);
    if (reason === "") return this.#fail("Say why, for whoever loses the lock", this.#reason);
    this.#submit.disabled = true;
    try {
      const { broken } = await this.#api.breakLock({ name, token, slot: first?.slot, reason });
      const holders = broken.map(nameAndHostOf).slice(0, HOLDERS_MAX).join(", ");
      this.#dialog.close();
      this.#onDone(`Broke ${plural(broken.length, "lock")} of ${name}, held by ${holders}`);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#fail(failureWords(error));
    } finally {
      this.#submit.disabled = false;
    }
  }

  /**
   * @param {string} words
   * @param {HTMLInputElement} [field] the one that is wrong
   */
  #fail(words, field) {
    setText(this.#error, words);
    for (const each of [this.#name, this.#reason]) each.setAttribute("aria-invalid", String(each === field));
    field?.focus();
  }
}

/** @param {ApiError} error */
function failureWords({ code, message }) {
  if (code === "STALE_TOKEN") {
    return "Nothing was broken: the lock has another holder by now. Close this and look again.";
  }
  if (code === "NOT_HELD") return "Nothing was broken: nobody holds the lock any more.";
  return `Nothing is known to be broken. ${message}.`;
}
