/**
 * The detail panel for one name, with its holders, its waiters, its limit and buttons to break locks.
 *
 * @module
 */
/** @import { HistoryEntry, NameReport } from "../../client/protocol/messages.ts" */
/** @import { Party } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
import { ApiError } from "./api.js";
import { HOLDERS_MAX } from "./board.js";
import { bindCopyButton, byId, element, nameButton, replaceAll, setText } from "./element.js";
import { entryText, timeSeenFrom } from "./history_text.js";
import { LimitForm } from "./limit_form.js";
import { escapeName } from "./pattern.js";
import { linkTo } from "./route.js";
import {
  duration,
  expiryOf,
  formatCount,
  isStandby,
  kindText,
  labelsOf,
  locationOf,
  MODE_MEANINGS,
  modeOf,
  nameOf,
  plural,
} from "./format.js";

/** The maximum number of holders or waiters to list. */
const PARTIES_MAX = 100;

/**
 * @typedef {{ readonly name: string, readonly token: number, readonly holders: readonly Party[] }} Breakable
 *   The locks that one break would release: those with the same token and, for a semaphore, the same slot.
 */

export class NamePanel {
  #api;
  #onBreak;
  #onOpen;
  #limitForm;
  #dialog = byId("name-dialog", HTMLDialogElement);
  #title = byId("name-title", HTMLElement);
  #body = byId("name-body", HTMLElement);
  #outcome = byId("name-outcome", HTMLElement);
  #name = "";
  #shown = "";
  /** Whether the key may break this name's locks. Undefined until known. @type {boolean | undefined} */
  #mayBreak;

  /**
   * @param {object} options
   * @param {Api} options.api
   * @param {(breakable: Breakable) => void} options.onBreak
   * @param {(name: string) => void} options.onOpen
   * @param {() => void} options.onClose
   */
  constructor({ api, onBreak, onOpen, onClose }) {
    this.#api = api;
    this.#onBreak = onBreak;
    this.#onOpen = onOpen;
    this.#limitForm = new LimitForm({ api, onChange: () => this.poll() });
    bindCloseButtons(this.#dialog);
    bindCopyButton(byId("name-link", HTMLElement), () => location.href);
    this.#dialog.addEventListener("close", () => {
      this.#name = "";
      onClose();
      // The browser cannot restore focus if the row that opened the panel is gone.
      if (document.activeElement?.matches("body, dialog, dialog *")) byId("locks", HTMLElement).focus();
    });
  }

  /** @param {string} name */
  open(name) {
    if (name === this.#name) return;
    this.#name = name;
    this.#clear();
    setText(this.#title, name);
    byId("name-history", HTMLAnchorElement).href = linkTo("history", { name: escapeName(name) });
    this.#body.replaceChildren(element("p", { class: "empty" }, "Loading…"));
    if (!this.#dialog.open) this.#dialog.showModal();
    this.poll();
  }

  close() {
    this.#dialog.close();
  }

  /** Discards the data and reloads it, after the access key has changed. */
  reset() {
    this.#clear();
    this.poll();
  }

  #clear() {
    this.#shown = "";
    this.#mayBreak = undefined;
    this.#limitForm.reset();
    this.#outcome.hidden = true;
    this.#outcome.replaceChildren();
    this.#body.replaceChildren();
  }

  /**
   * Shows the result of a break inside the panel, because screen readers ignore content behind a modal.
   *
   * @param {string} message
   */
  showResult(message) {
    this.#outcome.hidden = false;
    setText(this.#outcome, message);
  }

  /** Refreshes the panel if it is open. */
  async poll() {
    const name = this.#name;
    if (!this.#dialog.open) return;
    try {
      const state = await this.#api.whoBounded(name);
      const [last] = state.free ? await this.#api.latestHolds(escapeName(name), 1) : [];
      const mayBreak = this.#mayBreak ?? await this.#api.allows("break", name);
      if (name !== this.#name) return;
      this.#mayBreak = mayBreak;
      this.#show(state, last);
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#shown = "";
      this.#body.replaceChildren(element("p", { class: "error", role: "alert" }, error.message));
    }
  }

  /**
   * @param {NameReport} state
   * @param {HistoryEntry | undefined} last The last hold of a free name.
   */
  #show(state, last) {
    const now = this.#api.clock.at(Date.now());
    this.#limitForm.show(state, { mayChange: this.#mayBreak === true, now });
    const text = JSON.stringify([state, last]);
    if (text !== this.#shown) {
      this.#shown = text;
      const lastHolder = last
        ? [element("h3", {}, "Last recorded holder"), element("bdi", {}, entryText(last))]
        : [];
      replaceAll(this.#body, [...this.#sections(state, now), ...lastHolder]);
    }
    for (const time of this.#body.querySelectorAll("time")) {
      const [since, until] = [Number(time.dataset["since"]), Number(time.dataset["until"])];
      setText(time, time.dataset["until"] === undefined ? duration(now - since) : duration(until - now));
    }
  }

  /**
   * @param {NameReport} state
   * @param {number} now
   */
  #sections({ name, held, waiting, heldCount, waitingCount, slots, external, paths = [] }, now) {
    const groups = [...Map.groupBy(held.slice(0, HOLDERS_MAX), ({ slot, token }) => slot ?? token).values()];
    const cards = groups.map((holders) =>
      this.#heldCard({ name, token: holders[0]?.token ?? 0, holders }, now)
    );
    const holders = heldCount === 0 && external === null
      ? [element("p", { class: "empty" }, "No holders.")]
      : cards;
    if (external !== null) {
      holders.push(
        element(
          "p",
          {},
          "Held outside this server in ",
          element("b", {}, external),
          " by another process.",
        ),
      );
    }
    const unlistedCount = heldCount - Math.min(held.length, HOLDERS_MAX);
    if (slots !== undefined && unlistedCount > 0) {
      const text = `and ${plural(unlistedCount, "more slot")}. To list all, run "distrilock who".`;
      holders.push(element("p", { class: "empty" }, text));
    }
    const unlistedWaiterCount = waitingCount - Math.min(waiting.length, PARTIES_MAX);
    const waiters = plural(waitingCount, waiting.every(isStandby) ? "standby" : "request");
    const heldHeading = heldCount > held.length ? `Held: ${held.length} shown of ${heldCount}` : "Held";
    return [
      element(
        "h3",
        {},
        slots === undefined ? heldHeading : `Held: ${formatCount(heldCount)} of ${plural(slots, "slot")}`,
      ),
      ...holders,
      ...(paths.length === 0 ? [] : [element("h3", {}, "Locks on parent and child paths")]),
      ...paths.map((party) =>
        element(
          "article",
          { class: "lock" },
          element("p", {}, nameButton(party.path ?? name, this.#onOpen)),
          ...partyDetails(party, now),
        )
      ),
      element("h3", {}, waitingCount === 0 ? "Waiting" : `Waiting: ${waiters}, in queue order`),
      waiting.length === 0 ? element("p", { class: "empty" }, "No waiters.") : element(
        "ol",
        { class: "queue" },
        ...waiting.slice(0, PARTIES_MAX).map((party) => element("li", {}, ...partyDetails(party, now))),
      ),
      unlistedWaiterCount > 0
        ? element("p", { class: "empty" }, `and ${formatCount(unlistedWaiterCount)} more`)
        : null,
    ];
  }

  /** @param {Breakable} breakable */
  #breakButton(breakable) {
    if (!this.#mayBreak) return element("span", {}, "Breaking requires the break permission.");
    const key = JSON.stringify([
      breakable.token,
      breakable.holders.map(({ session, slot }) => [session, slot]),
    ]);
    const button = element("button", { type: "button", class: "danger", "data-key": key }, "Break…");
    button.addEventListener("click", () => this.#onBreak(breakable));
    return button;
  }

  /**
   * @param {Breakable} breakable
   * @param {number} now
   */
  #heldCard(breakable, now) {
    const { token, holders } = breakable;
    const button = this.#breakButton(breakable);
    return element(
      "article",
      { class: "lock" },
      element("p", { class: "line" }, element("span", { class: "num" }, `Token ${token}`), button),
      ...holders.slice(0, PARTIES_MAX).flatMap((party) => partyDetails(party, now)),
      holders.length > PARTIES_MAX
        ? element("p", { class: "hint" }, `and ${holders.length - PARTIES_MAX} more`)
        : null,
    );
  }
}

/**
 * Renders a holder or waiter as a description list. The caller fills in the `time` elements.
 *
 * @param {Party} party
 * @param {number} now
 */
function partyDetails(party, now) {
  const { mode, since, token, slot, keptUntil, owner, reason, session, request } = party;
  const expiry = expiryOf(party);
  /** @type {[string, HTMLElement | string][]} */
  const details = [
    [
      "Mode",
      element(
        "span",
        { title: MODE_MEANINGS[mode] },
        `${modeOf(party)}, ${MODE_MEANINGS[mode].split(":")[0]}`,
      ),
    ],
    [
      "Since",
      element("span", {}, `${timeSeenFrom(since, now)}, for `, element("time", { "data-since": since })),
    ],
  ];
  if (party.kind) details.unshift(["Kind", kindText(party)]);
  if (slot !== undefined) details.push(["Slot", `${slot}`]);
  if (expiry) {
    details.push([
      "Expires in",
      element("span", {}, element("time", { "data-until": expiry.at }), expiry.why),
    ]);
  } else if (token !== undefined) details.push(["Expires", "when the session closes"]);
  if (keptUntil !== undefined) {
    details.push(["Kept until", `${timeSeenFrom(keptUntil, now)}, even if released`]);
  }
  if (reason !== undefined) details.push(["Reason", reason]);
  if (owner !== undefined) details.push(["Owner", owner]);
  if (party.labels) details.push(["Labels", labelsOf(party)]);
  details.push(["Session", `${session}, request ${request}`]);
  return [
    element(
      "p",
      { class: "line" },
      element("bdi", { class: "who" }, nameOf(party)),
      element("bdi", { class: "where" }, locationOf(party)),
    ),
    element(
      "dl",
      {},
      ...details.flatMap((
        [term, value],
      ) => [element("dt", {}, term), element("dd", {}, element("bdi", {}, value))]),
    ),
  ];
}

/**
 * Wires up a dialog's close buttons. The browser handles the Escape key.
 *
 * @param {HTMLDialogElement} dialog
 */
export function bindCloseButtons(dialog) {
  for (const button of dialog.querySelectorAll("[data-close]")) {
    button.addEventListener("click", () => dialog.close());
  }
}
