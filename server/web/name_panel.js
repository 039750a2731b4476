/**
 * The panel of one name: its holders and waiters, and a button to break a lock.
 *
 * @module
 */
/** @import { NameReport } from "../../client/protocol/messages.ts" */
/** @import { Party } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
import { ApiError } from "./api.js";
import { copies, element, part, replaceAll, setText } from "./element.js";
import {
  clockTime,
  duration,
  endOf,
  labelsOf,
  MODE_MEANINGS,
  modeOf,
  nameOf,
  placeOf,
  plural,
} from "./words.js";

/** Number of holders, and of waiters, that are shown. */
const PARTIES_MAX = 100;

/**
 * @typedef {{ readonly name: string, readonly token: number, readonly holders: readonly Party[] }} Breakable
 *   Locks of a name that share a token, and their slot if it has slots.
 */

export class NamePanel {
  #api;
  #onBreak;
  #dialog = part("name-dialog", HTMLDialogElement);
  #title = part("name-title", HTMLElement);
  #body = part("name-body", HTMLElement);
  #outcome = part("name-outcome", HTMLElement);
  #name = "";
  #shown = "";

  /**
   * @param {object} options
   * @param {Api} options.api
   * @param {(breakable: Breakable) => void} options.onBreak
   * @param {() => void} options.onClose
   */
  constructor({ api, onBreak, onClose }) {
    this.#api = api;
    this.#onBreak = onBreak;
    closable(this.#dialog);
    copies(part("name-link", HTMLElement), () => location.href);
    this.#dialog.addEventListener("close", () => {
      this.#name = "";
      onClose();
      // The row from which it was opened may be gone. Then the focus is nowhere, or still in a dialog.
      if (document.activeElement?.matches("body, dialog, dialog *")) part("locks", HTMLElement).focus();
    });
  }

  /** @param {string} name */
  open(name) {
    if (name === this.#name) return;
    this.#name = name;
    this.#shown = "";
    this.#outcome.hidden = true;
    setText(this.#title, name);
    this.#body.replaceChildren(element("p", { class: "empty" }, "Loading…"));
    if (!this.#dialog.open) this.#dialog.showModal();
    this.look();
  }

  close() {
    this.#dialog.close();
  }

  /** Removes its data, and loads it again with another access key. */
  forget() {
    this.#shown = "";
    this.#outcome.hidden = true;
    this.#body.replaceChildren();
    this.look();
  }

  /**
   * Shows the result of a break, if the panel is open: elements behind a dialog are not read out.
   *
   * @param {string} words
   */
  tell(words) {
    this.#outcome.hidden = false;
    setText(this.#outcome, words);
  }

  /** Loads the data again while the panel is open. */
  async look() {
    const name = this.#name;
    if (!this.#dialog.open) return;
    try {
      const state = await this.#api.who(name);
      if (name === this.#name) this.#show(state);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#shown = "";
      this.#body.replaceChildren(element("p", { class: "error", role: "alert" }, error.message));
    }
  }

  /** @param {NameReport} state */
  #show(state) {
    const now = this.#api.clock.at(Date.now());
    const text = JSON.stringify(state);
    if (text !== this.#shown) {
      this.#shown = text;
      replaceAll(this.#body, this.#sections(state));
    }
    for (const time of this.#body.querySelectorAll("time")) {
      const [since, until] = [Number(time.dataset["since"]), Number(time.dataset["until"])];
      setText(time, time.dataset["until"] === undefined ? duration(now - since) : duration(until - now));
    }
  }

  /** @param {NameReport} state */
  #sections({ name, held, waiting, heldCount, waitingCount, slots, outside, outsideHolder, paths = [] }) {
    const groups = [...Map.groupBy(held, ({ slot, token }) => slot ?? token).values()];
    const cards = groups.map((holders) => this.#heldCard({ name, token: holders[0]?.token ?? 0, holders }));
    const other = outsideHolder
      ? [nameOf(outsideHolder), placeOf(outsideHolder)].filter(Boolean).join(", ")
      : "another process";
    const holders = heldCount === 0 && outside === null
      ? [element("p", { class: "empty" }, "Nobody holds it.")]
      : cards;
    if (outsideHolder?.keptUntil !== undefined && outsideHolder.token !== undefined) {
      // Its daemon has ended, so that it can be broken here.
      holders.push(this.#heldCard({ name, token: outsideHolder.token, holders: [outsideHolder] }));
    } else if (outside !== null) {
      holders.push(
        element(
          "p",
          { class: "note" },
          "Held outside this daemon in ",
          element("b", {}, outside),
          " by ",
          element("bdi", {}, other),
          ".",
        ),
      );
    }
    const whichHeld = heldCount > held.length ? `Held: ${held.length} shown of ${heldCount}` : "Held";
    return [
      element("h3", {}, slots === undefined ? whichHeld : `Held: ${heldCount} of ${slots} slots`),
      ...holders,
      ...(paths.length === 0 ? [] : [element("h3", {}, "Path locks above and below")]),
      ...paths.map((party) =>
        element("article", { class: "lock" }, element("p", {}, party.path ?? name), ...facts(party))
      ),
      element(
        "h3",
        {},
        waitingCount === 0 ? "Waiting" : `Waiting: ${plural(waitingCount, "request")}, in their order`,
      ),
      waiting.length === 0 ? element("p", { class: "empty" }, "Nobody waits.") : element(
        "ol",
        { class: "queue" },
        ...waiting.slice(0, PARTIES_MAX).map((party) => element("li", {}, ...facts(party))),
      ),
    ];
  }

  /** @param {Breakable} breakable */
  #heldCard({ name, token, holders }) {
    const key = `${token}.${holders[0]?.slot ?? 0}`;
    const button = element("button", { type: "button", class: "danger", "data-key": key }, "Break…");
    button.addEventListener("click", () => this.#onBreak({ name, token, holders }));
    return element(
      "article",
      { class: "lock" },
      element("p", { class: "line" }, element("span", { class: "num" }, `Token ${token}`), button),
      ...holders.slice(0, PARTIES_MAX).flatMap(facts),
      holders.length > PARTIES_MAX
        ? element("p", { class: "hint" }, `and ${holders.length - PARTIES_MAX} more`)
        : null,
    );
  }
}

/**
 * Returns the data of a party as a list of terms; the callers fill the `time` elements.
 *
 * @param {Party} party
 */
export function facts(party) {
  const { mode, since, token, slot, keptUntil, owner, reason, session, request } = party;
  const ends = endOf(party);
  /** @type {[string, HTMLElement | string][]} */
  const terms = [
    [
      "Mode",
      element(
        "span",
        { title: MODE_MEANINGS[mode] },
        `${modeOf(party)}, ${MODE_MEANINGS[mode].split(":")[0]}`,
      ),
    ],
    ["Since", element("span", {}, `${clockTime(since)}, for `, element("time", { "data-since": since }))],
  ];
  if (slot !== undefined) terms.push(["Slot", `${slot}`]);
  if (ends) {
    terms.push(["Ends in", element("span", {}, element("time", { "data-until": ends.at }), ends.why)]);
  } else if (token !== undefined) terms.push(["Ends", "when its client goes"]);
  if (keptUntil !== undefined) {
    terms.push(["Kept until", `${clockTime(keptUntil)}, whatever its holder does`]);
  }
  if (reason !== undefined) terms.push(["Reason", reason]);
  if (owner !== undefined) terms.push(["Owner", owner]);
  if (party.labels) terms.push(["Labels", labelsOf(party)]);
  terms.push(["Session", `${session}, request ${request}`]);
  return [
    element(
      "p",
      { class: "line" },
      element("bdi", { class: "who" }, nameOf(party)),
      element("bdi", { class: "where" }, placeOf(party)),
    ),
    element(
      "dl",
      {},
      ...terms.flatMap((
        [term, value],
      ) => [element("dt", {}, term), element("dd", {}, element("bdi", {}, value))]),
    ),
  ];
}

/**
 * Adds the close buttons to a dialog; the Escape key works by itself.
 *
 * @param {HTMLDialogElement} dialog
 */
export function closable(dialog) {
  for (const button of dialog.querySelectorAll("[data-close]")) {
    button.addEventListener("click", () => dialog.close());
  }
}
