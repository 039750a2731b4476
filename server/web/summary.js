/**
 * The summary at the top of the web UI, which shows what the server says requests are stuck behind [P-209].
 *
 * @module
 */
/** @import { BlockedRequest, Blocker } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { Board } from "./board.js" */
import { ApiError, FIRST_LOCK } from "./api.js";
import { bindCopyButton, byId, element, nameButton, replaceAll, setText } from "./element.js";
import { timeSeenFrom } from "./history_text.js";
import {
  expiryOf,
  formatCount,
  kindText,
  limitText,
  locationOf,
  nameAndHostOf,
  nameOf,
  plural,
  shortDuration,
  shortName,
} from "./format.js";

/** How many blockers to show, and how many names for each. */
const BLOCKERS_MAX = 3;
const NAMES_MAX = 3;
/** Waits this long are highlighted as urgent. Shorter waits may be normal queueing. */
const URGENT_MS = 60_000;
const CYCLE_ADVICE =
  "Each holds a lock that another is waiting for. If no request times out, break one of the locks.";

export class BlockerSummary {
  #api;
  #board;
  #onOpen;
  /** @type {readonly Blocker[]} */
  #blockers = [];
  #blockerCount = 0;
  /** Whether the last poll has failed. */
  isOutdated = false;
  /** Whether the key may run the example command. @type {boolean | undefined} */
  #mayLock;
  #drawn = "";
  #section = byId("summary", HTMLElement);
  #healthy = byId("well", HTMLElement);
  #title = byId("summary-title", HTMLElement);
  #subtitle = byId("summary-text", HTMLElement);
  #list = byId("summary-list", HTMLElement);
  #first = byId("first-lock", HTMLElement);
  #command = byId("first-command", HTMLElement);

  /**
   * @param {{ readonly api: Api, readonly board: Board, readonly onOpen: (name: string) => void }} options
   */
  constructor({ api, board, onOpen }) {
    this.#api = api;
    this.#board = board;
    this.#onOpen = onOpen;
    bindCopyButton(byId("first-copy", HTMLElement), () => api.firstLockCommand);
  }

  /** Discards the data, after the access key has changed. */
  reset() {
    this.#blockers = [];
    this.#blockerCount = 0;
    this.isOutdated = false;
    this.#mayLock = undefined;
  }

  async poll() {
    try {
      ({ blockers: this.#blockers, blockerCount: this.#blockerCount } = await this.#api.blockers());
      this.#mayLock ??= await this.#api.allows("acquire", FIRST_LOCK);
      this.isOutdated = false;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.isOutdated = true;
    }
    // Renewals and disconnects cause no events, and the table should agree with the summary.
    for (const { names } of this.#blockers.slice(0, BLOCKERS_MAX)) {
      for (const name of names.slice(0, NAMES_MAX)) this.#board.markStale(name);
    }
  }

  /**
   * @param {object} state
   * @param {number} state.now
   * @param {boolean} state.isLoaded
   * @param {boolean} state.isCurrent Whether the board matches the store, and the alerts are known.
   * @param {boolean} state.hasAlerts Whether a job or the cluster needs attention.
   * @param {string} state.scope Which names the board covers, as a phrase, or "" for all.
   * @returns {string} the blocked requests for the page's title, or ""
   */
  show({ now, isLoaded, isCurrent, hasAlerts, scope }) {
    const { size, heldCount, waitingCount, pausedCount } = this.#board;
    const blockers = isLoaded ? this.#blockers : [];
    const needsAttention = blockers.length > 0 || hasAlerts;
    const isWell = isLoaded && isCurrent && !needsAttention;
    this.#section.hidden = !needsAttention && !isWell;
    setText(this.#command, this.#api.firstLockCommand);
    this.#draw(blockers, now);
    for (const time of this.#list.querySelectorAll("time")) {
      const { since, until } = time.dataset;
      setText(time, shortDuration(until === undefined ? now - Number(since) : Number(until) - now));
    }
    this.#list.hidden = blockers.length === 0;
    this.#healthy.hidden = !isWell;
    this.#first.hidden = !isWell || size > 0 || !this.#mayLock;
    const verdict = size === 0 ? "Nothing is locked" : "No stuck requests";
    setText(this.#title, isWell ? `${verdict} ${scope}`.trim() : "");
    const waits = waitingCount === 0 ? "no waiters" : `${plural(waitingCount, "request")} waiting`;
    const paused = pausedCount === 0 ? "" : `, ${plural(pausedCount, "semaphore")} paused`;
    setText(this.#subtitle, size === 0 ? "" : `${plural(heldCount, "lock")} held, ${waits}${paused}.`);
    const stuckCount = blockers.reduce((sum, blocker) => sum + blocker.waitingCount, 0);
    if (stuckCount > 0) return `${stuckCount} stuck`;
    return blockers.length > 0 ? "Requests turned away" : "";
  }

  /**
   * @param {readonly Blocker[]} blockers
   * @param {number} now
   */
  #draw(blockers, now) {
    const shown = blockers.slice(0, BLOCKERS_MAX).map((blocker) => {
      return { ...blocker, isUrgent: blocker.cause === "cycle" || blocker.since <= now - URGENT_MS };
    });
    const more = shown.length === 0 ? 0 : this.#blockerCount - shown.length;
    const text = JSON.stringify([shown, more]);
    if (text === this.#drawn) return;
    this.#drawn = text;
    replaceAll(this.#list, [
      ...shown.map((blocker) => this.#blocker(blocker, now)),
      more === 0 ? null : element("li", { class: "hint" }, `${plural(more, "more blocker")}.`),
    ]);
  }

  /**
   * @param {Blocker & { readonly isUrgent: boolean }} blocker
   * @param {number} now
   */
  #blocker(blocker, now) {
    const { cause, requests, waitingCount, isUrgent } = blocker;
    const unlisted = waitingCount - requests.filter(({ refusedAt }) => refusedAt === undefined).length;
    const [subject, predicate] = titleOf(blocker);
    return element(
      "li",
      isUrgent ? { class: "urgent" } : {},
      element("h2", {}, element("span", {}, element("bdi", {}, subject), ` ${predicate}`)),
      cause === "cycle" ? element("p", { class: "culprit" }, CYCLE_ADVICE) : null,
      blocker.names.length > 0 ? this.#facts(blocker, now) : null,
      element(
        "ol",
        { class: "line-up", "aria-label": "Blocked requests" },
        ...requests.map((request, index) => this.#line(request, requests.slice(0, index))),
        unlisted > 0 ? element("li", { class: "hint" }, `and ${formatCount(unlisted)} more waiting`) : null,
      ),
    );
  }

  /**
   * @param {Blocker} blocker
   * @param {number} now
   */
  #facts({ cause, holder, limit, limitedAt = 0, limitedBy = "", names: held }, now) {
    const names = held.slice(0, NAMES_MAX).map((name) => element("span", {}, nameButton(name, this.#onOpen)));
    if (held.length > names.length) {
      names.push(element("span", { class: "hint" }, `${formatCount(held.length - names.length)} more`));
    }
    /** @type {[string, (Node | string)[]][]} */
    const facts = [[limit !== undefined || cause === "pause" ? "name" : "holds", names]];
    if (limit !== undefined) {
      const setter = [element("bdi", {}, limitedBy), `, ${timeSeenFrom(limitedAt, now)}`];
      facts.push([limit === 0 ? "paused by" : "limited by", setter]);
      if (holder) facts.push(["a holder", [element("bdi", {}, nameOf(holder))]]);
    }
    if (holder) {
      const { since, keptUntil, reason, labels = {} } = holder;
      const expiry = expiryOf(holder);
      const until = keptUntil && `at least ${timeSeenFrom(keptUntil, now)}, even if released`;
      const details = { kind: kindText(holder), until, reason, host: locationOf(holder) };
      facts.push(["since", [
        timeSeenFrom(since, now),
        ", ",
        element("time", { "data-since": since }),
        " ago",
      ]]);
      if (expiry) facts.push(["expires", ["in ", element("time", { "data-until": expiry.at }), expiry.why]]);
      for (const [term, text] of [...Object.entries(details), ...Object.entries(labels)]) {
        if (text) facts.push([term, [element("bdi", {}, text)]]);
      }
    }
    return element(
      "dl",
      { class: "culprit" },
      ...facts.flatMap(([term, values]) => [element("dt", {}, term), element("dd", {}, ...values)]),
    );
  }

  /**
   * @param {BlockedRequest} party
   * @param {readonly BlockedRequest[]} earlier
   */
  #line(party, earlier) {
    const { name, depth, refusedAt } = party;
    const hasGivenUp = refusedAt !== undefined;
    const ahead = earlier.findLast((other) => other.depth === depth - 1);
    const behind = ahead && nameAndHostOf(ahead);
    const item = element(
      "li",
      {},
      element(
        "span",
        { class: "num" },
        element("time", { "data-since": refusedAt ?? party.since }),
        hasGivenUp ? " ago" : null,
      ),
      element(
        "span",
        { class: "what" },
        element("bdi", { class: "who" }, nameOf(party)),
        party.client?.host === undefined
          ? null
          : element("bdi", { class: "hint" }, ` at ${party.client.host}`),
        behind === undefined ? null : element("span", { class: "unseen" }, ` behind ${behind}`),
        element("span", { class: "hint" }, hasGivenUp ? " gave up on " : " waits for "),
        nameButton(name, this.#onOpen),
      ),
    );
    // The content security policy forbids style attributes but allows the CSSOM.
    item.style.setProperty("--depth", String(depth));
    return item;
  }
}

/**
 * Returns a blocker's headline in two parts. Only the first part has text from clients.
 *
 * @param {Blocker} blocker
 * @returns {[subject: string, predicate: string]}
 */
function titleOf(
  { cause, holder, limit, slots, cycle = [], names: [fullName = ""], waitingCount, refusedCount },
) {
  if (cause === "cycle") {
    const members = [...new Set(cycle.map(nameAndHostOf))];
    return [
      members.join(" and ") || "Other clients",
      cycle.length === 1 ? "is deadlocked" : "are deadlocked",
    ];
  }
  const name = shortName(fullName);
  const [waiting, refused] = [plural(waitingCount, "request"), plural(refusedCount, "request")];
  const and = (/** @type {string} */ ifWaiting, /** @type {string} */ ifRefused) =>
    [waitingCount > 0 && ifWaiting, refusedCount > 0 && ifRefused].filter(Boolean).join(" and ");
  const counts = `with ${and(`${waiting} waiting`, `${refused} turned away`)}`;
  if (limit !== undefined) return [name, `is ${limitText(limit)}, ${counts}`];
  if (cause === "pause") return ["Grants", `are paused, ${counts}`];
  if (cause === "reservation") return [name, `is reserved, ${counts}`];
  if (cause === "minimum-hold") return [name, `is in a minimum hold, ${counts}`];
  if (slots !== undefined) return [name, `has ${plural(slots, "slot")}, ${counts}`];
  const unknown = cause === "external" ? "Another process" : "A lock that you may not read";
  return [holder ? nameAndHostOf(holder) : unknown, and(`blocks ${waiting}`, `has turned away ${refused}`)];
}
