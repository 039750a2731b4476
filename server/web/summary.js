/**
 * The summary at the top of the web UI, which shows stuck requests and the holders that block them.
 *
 * @module
 */
/** @import { Party } from "../../client/protocol/messages.ts" */
/** @import { Api } from "./api.js" */
/** @import { Blocker, Queue } from "./board.js" */
/** @import { Board, BoardEvent } from "./board.js" */
import { ApiError, FIRST_LOCK } from "./api.js";
import { findBlockers, LINES_MAX } from "./board.js";
import { bindCopyButton, byId, element, nameButton, replaceAll, setText } from "./element.js";
import { isLimitChange, timeSeenFrom } from "./history_text.js";
import { Retries, RETRY_PAUSE_MS_MAX } from "./retries.js";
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
} from "./format.js";

/** How many blockers to show, and how many names for each. */
const BLOCKERS_MAX = 3;
const NAMES_MAX = 3;
/** Waits this long are highlighted as urgent. Shorter waits may be normal queueing. */
const URGENT_MS = 60_000;
/** How many entries of the history are searched for retries. */
const ENTRIES_MAX = 500;

export class BlockerSummary {
  #api;
  #board;
  #onOpen;
  /** @type {readonly Blocker[]} */
  #blockers = [];
  #retries = new Retries();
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
    this.#retries.clear();
    this.#mayLock = undefined;
  }

  /**
   * @param {BoardEvent} event
   * @param {number} atMs by the daemon's clock
   */
  record(event, atMs) {
    this.#retries.record(event, atMs);
  }

  /**
   * Loads the requests that gave up just before the page went live, if the server keeps a history.
   *
   * @param {number} now
   */
  async loadRetries(now) {
    try {
      const query = { since: Math.round(now) - RETRY_PAUSE_MS_MAX, notable: "true", limit: ENTRIES_MAX };
      for (const entry of (await this.#api.history(query)).entries) {
        const { name, session, request, mode, kind, client = {}, requested, granted, ended } = entry;
        // A request that does not wait causes no event, so it must not count here either.
        if (ended === undefined || entry.outcome === "busy" || isLimitChange(entry)) continue;
        // The history does not record `take`, but a request that a limit has affected takes a slot or more.
        const slots = entry.blocker?.limit !== undefined && { take: 1 };
        const party = { session, request, mode, client, since: requested, ...kind && { kind }, ...slots };
        this.record({ event: granted === undefined ? "abandoned" : "granted", name, party }, ended);
      }
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
    }
  }

  /**
   * Marks the displayed names for refetching. List responses omit external holders, and renewals and
   * disconnects produce no events.
   */
  async poll() {
    for (const { names, queues } of this.#blockers.slice(0, BLOCKERS_MAX)) {
      for (const name of names.slice(0, NAMES_MAX)) this.#board.markStale(name);
      for (const { name } of queues.slice(0, NAMES_MAX)) this.#board.markStale(name);
    }
    try {
      this.#mayLock ??= await this.#api.allows("acquire", FIRST_LOCK);
    } catch (error) {
      // The follower reports the failure.
      if (!(error instanceof ApiError)) throw error;
    }
  }

  /**
   * @param {object} state
   * @param {number} state.now
   * @param {boolean} state.isLoaded
   * @param {boolean} state.isCurrent Whether the board matches the store, and the alerts are known.
   * @param {boolean} state.hasAlerts Whether a job or the cluster needs attention.
   * @param {string} state.scope Which names the board covers, as a phrase, or "" for all.
   * @returns {number} how many requests are stuck
   */
  show({ now, isLoaded, isCurrent, hasAlerts, scope }) {
    const { size, heldCount, waitingCount, pausedCount } = this.#board;
    // The search also forgets old retries, so it runs even if its result is not shown.
    const blockers = this.#findBlockers(now);
    this.#blockers = isLoaded ? blockers : [];
    const needsAttention = this.#blockers.length > 0 || hasAlerts;
    const isWell = isLoaded && isCurrent && !needsAttention;
    this.#section.hidden = !needsAttention && !isWell;
    setText(this.#command, this.#api.firstLockCommand);
    this.#draw(this.#blockers, now);
    for (const time of this.#list.querySelectorAll("time")) {
      const { since, until } = time.dataset;
      setText(time, shortDuration(until === undefined ? now - Number(since) : Number(until) - now));
    }
    this.#list.hidden = this.#blockers.length === 0;
    this.#healthy.hidden = !isWell;
    this.#first.hidden = !isWell || size > 0 || !this.#mayLock;
    const verdict = size === 0 ? "Nothing is locked" : "No stuck requests";
    setText(this.#title, isWell ? `${verdict} ${scope}`.trim() : "");
    const waits = waitingCount === 0 ? "no waiters" : `${plural(waitingCount, "request")} waiting`;
    const paused = pausedCount === 0 ? "" : `, ${plural(pausedCount, "semaphore")} paused`;
    setText(this.#subtitle, size === 0 ? "" : `${plural(heldCount, "lock")} held, ${waits}${paused}.`);
    return this.#blockers.reduce((sum, blocker) => sum + blocker.count, 0);
  }

  /** @param {number} now */
  #findBlockers(now) {
    const blockers = findBlockers(this.#board, now);
    const named = new Set(blockers.flatMap(({ names }) => names));
    const retried = this.#retries.blockers(this.#board, now);
    return [...blockers, ...retried.filter(({ names }) => !names.some((name) => named.has(name)))];
  }

  /**
   * @param {readonly Blocker[]} blockers
   * @param {number} now
   */
  #draw(blockers, now) {
    const shown = blockers.slice(0, BLOCKERS_MAX).map((blocker) => {
      return { ...blocker, isUrgent: blocker.cycle.length > 0 || blocker.oldestMs <= now - URGENT_MS };
    });
    const more = blockers.length - shown.length;
    const text = JSON.stringify([shown, more]);
    if (text === this.#drawn) return;
    this.#drawn = text;
    replaceAll(this.#list, [
      ...shown.map((blocker) => this.#blocker(blocker, now)),
      more === 0
        ? null
        : element("li", { class: "hint" }, `${plural(more, "more blocker")} in the table below.`),
    ]);
  }

  /**
   * @param {Blocker & { readonly isUrgent: boolean }} blocker
   * @param {number} now
   */
  #blocker(blocker, now) {
    const { cycle, queues, count, isUrgent, isRetried = false } = blocker;
    const lines = linesOf(queues);
    const shown = lines.slice(0, LINES_MAX);
    const [subject, predicate] = titleOf(blocker);
    return element(
      "li",
      isUrgent ? { class: "urgent" } : {},
      element("h2", {}, element("span", {}, element("bdi", {}, subject), ` ${predicate}`)),
      cycle.length > 0
        ? element(
          "p",
          { class: "culprit" },
          "Each holds a lock that another is waiting for. If no request times out, break one of the locks.",
        )
        : this.#facts(blocker, now),
      element(
        "ol",
        { class: "line-up", "aria-label": "Blocked requests" },
        ...shown.map((line) => this.#line(line, isRetried)),
        count > shown.length
          ? element("li", { class: "hint" }, `and ${formatCount(count - shown.length)} more`)
          : null,
      ),
    );
  }

  /**
   * @param {Blocker} blocker
   * @param {number} now
   */
  #facts({ holder, limit, names: held }, now) {
    const names = held.slice(0, NAMES_MAX).map((name) => element("span", {}, nameButton(name, this.#onOpen)));
    if (held.length > names.length) {
      names.push(element("span", { class: "hint" }, `${formatCount(held.length - names.length)} more`));
    }
    /** @type {[string, (Node | string)[]][]} */
    const facts = [[limit ? "name" : "holds", names]];
    if (limit) {
      const setter = [element("bdi", {}, limit.by), `, ${timeSeenFrom(limit.at, now)}`];
      facts.push([limit.slots === 0 ? "paused by" : "limited by", setter]);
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
   * @param {Line} line
   * @param {boolean} hasGivenUp
   */
  #line({ party, name, depth, behind }, hasGivenUp) {
    const item = element(
      "li",
      {},
      element(
        "span",
        { class: "num" },
        element("time", { "data-since": party.since }),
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
function titleOf({ holder, limit, cycle, queues: [queue, ...others], count, isRetried }) {
  if (cycle.length > 0) return [cycle.map(nameAndHostOf).join(" and "), "are deadlocked"];
  if (queue && others.length === 0) {
    const waiting = `with ${plural(queue.waits.length + queue.unknown, "request")} waiting`;
    const effect = isRetried ? "and requests keep giving up" : waiting;
    if (limit) return [queue.name, `is ${limitText(limit.slots)}, ${effect}`];
    if (queue.slots !== undefined) return [queue.name, `has ${plural(queue.slots, "slot")}, ${effect}`];
  }
  const who = holder ? nameAndHostOf(holder) : "Another process";
  return [who, isRetried ? "blocks requests that keep giving up" : `blocks ${plural(count, "request")}`];
}

/**
 * @typedef {object} Line
 * @property {Party} party
 * @property {string} name The requested name.
 * @property {number} depth
 * @property {string} [behind] The name's holder, if that holder is also waiting.
 */

/**
 * Flattens the wait tree depth first, so that each waiter is followed by the requests it blocks.
 *
 * @param {readonly Queue[]} queues
 * @param {number} [depth]
 * @param {string} [behind]
 * @returns {Line[]}
 */
function linesOf(queues, depth = 0, behind = undefined) {
  return queues.flatMap(({ name, waits }) =>
    waits.flatMap(({ party, holds }) => [
      { party, name, depth, ...(behind === undefined ? {} : { behind }) },
      ...linesOf(holds, depth + 1, nameAndHostOf(party)),
    ])
  );
}
