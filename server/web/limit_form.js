/**
 * The part of a semaphore's panel that shows an operator's limit, and sets or clears it.
 *
 * @module
 */
/** @import { SLOTS_MAX } from "../../client/protocol/limits.ts" */
/** @import { NameState } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
import { ApiError } from "./api.js";
import { byId, element, replaceAll, setText } from "./element.js";
import { formatCount, limitText, plural, sentence } from "./format.js";
import { timeSeenFrom } from "./history_text.js";

/** The type keeps this number equal to the server's. @type {typeof SLOTS_MAX} */
const LIMIT_MAX = 10_000;

export class LimitForm {
  #api;
  #onChange;
  #form = byId("limit-form", HTMLFormElement);
  #state = byId("limit-state", HTMLElement);
  #input = byId("limit-value", HTMLInputElement);
  #error = byId("limit-error", HTMLElement);
  #name = "";

  /** @param {{ readonly api: Api, readonly onChange: () => void }} options */
  constructor({ api, onChange }) {
    this.#api = api;
    this.#onChange = onChange;
    this.#form.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
    byId("limit-pause", HTMLElement).addEventListener("click", () => this.#change(0));
    byId("limit-clear", HTMLElement).addEventListener("click", () => this.#change(undefined));
  }

  /** Hides the form, and discards its contents. */
  reset() {
    this.#name = "";
    this.#form.hidden = true;
    this.#state.replaceChildren();
    this.#input.value = "";
    this.#showError("");
  }

  /**
   * @param {NameState} state
   * @param {{ readonly mayChange: boolean, readonly now: number }} options
   */
  show(state, { mayChange, now }) {
    const { name, slots, limit, heldCount, waitingCount } = state;
    this.#name = name;
    // An unused name does not report that it is a semaphore. The form must not vanish while the operator
    // types, so it then stays as it is.
    if (slots !== undefined || limit !== undefined) this.#form.hidden = false;
    else if (heldCount + waitingCount > 0) this.#form.hidden = true;
    byId("limit-controls", HTMLElement).hidden = !mayChange;
    byId("limit-denied", HTMLElement).hidden = mayChange;
    this.#state.classList.toggle("warn", limit !== undefined);
    replaceAll(this.#state, describeLimit(state, now));
  }

  #submit() {
    const text = this.#input.value.trim();
    if (/^\d+$/.test(text) && Number(text) <= LIMIT_MAX) {
      this.#change(Number(text));
      return;
    }
    this.#showError(`Enter a whole number from 0 to ${formatCount(LIMIT_MAX)}, using only digits.`);
    this.#input.setAttribute("aria-invalid", "true");
    this.#input.focus();
  }

  /** @param {number | undefined} limit Undefined clears the limit. */
  async #change(limit) {
    const name = this.#name;
    this.#showError("");
    try {
      await (limit === undefined ? this.#api.clearLimit(name) : this.#api.setLimit(name, limit));
      if (name === this.#name) this.#input.value = "";
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      if (name === this.#name) this.#showError(`Could not confirm the change. ${sentence(error.message)}`);
    }
    this.#onChange();
  }

  /** @param {string} message */
  #showError(message) {
    setText(this.#error, message);
    this.#input.removeAttribute("aria-invalid");
  }
}

/**
 * @param {NameState} state
 * @param {number} now
 */
function describeLimit({ limit, limitedBy, limitedAt = 0, slots, heldCount }, now) {
  if (limit === undefined) return ["No limit is set."];
  let effect = "";
  if (slots === undefined && heldCount > 0) effect = " The limit has no effect on a lock without slots.";
  if (slots !== undefined && limit >= slots) {
    effect = ` The limit has no effect on a size of ${plural(slots, "slot")}.`;
  }
  return [
    `The semaphore is ${limitText(limit)} by `,
    element("bdi", {}, limitedBy),
    `, since ${timeSeenFrom(limitedAt, now)}.${effect}`,
  ];
}
