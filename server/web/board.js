/**
 * The web UI's model of all locked or limited names with their holders and waiters, loaded from list
 * responses and updated by events. Pure.
 *
 * A list response includes only four holders and four waiters per name, plus the totals. Events cannot be
 * applied reliably to such a truncated entry, so it is marked stale and fetched again, see
 * {@link Board.takeStale}.
 *
 * @module
 */
/** @import { EventName, NameState, Party } from "../../client/protocol/messages.ts" */
import { isStandby } from "./format.js";

/**
 * @typedef {object} Entry One name.
 * @property {string} name
 * @property {Party[]} held
 * @property {Party[]} waiting
 * @property {number} heldCount
 * @property {number} waitingCount
 * @property {number | undefined} [slots] The number of slots, if the name is a semaphore.
 * @property {Limit | undefined} [limit]
 */
/** @typedef {{ readonly slots: number, readonly at: number, readonly by: string }} Limit */
/**
 * @typedef {object} BoardEvent
 * @property {EventName} event
 * @property {string} name
 * @property {Party} party
 * @property {string} [reason]
 */
/** @typedef {{ readonly prefix: string, readonly after: string, readonly limit: number }} NameQuery */
/** @typedef {{ readonly names: readonly NameState[], readonly next: string | null }} NamePage */

/** The most holders that the web UI loads for one name. `who` returns more only for a semaphore. */
export const HOLDERS_MAX = 1_024;

export class Board {
  /** @type {Map<string, Entry>} */
  #entries = new Map();
  /** @type {Set<string>} */
  #stale = new Set();
  /** @type {string[] | undefined} */
  #sorted;
  /** The total numbers of holders and waiters across all names, without standbys. */
  heldCount = 0;
  waitingCount = 0;
  /** Changes with every update. */
  version = 0;

  /** The number of names. */
  get size() {
    return this.#entries.size;
  }

  /** The number of names that an operator has paused. */
  get pausedCount() {
    return [...this.#entries.values()].filter(({ limit }) => limit?.slots === 0).length;
  }

  /** The names, sorted by code unit, as the daemon sorts them. @returns {readonly string[]} */
  get names() {
    return this.#sorted ??= [...this.#entries.keys()].sort();
  }

  /**
   * @param {string} name
   * @returns {Readonly<Entry> | undefined}
   */
  get(name) {
    return this.#entries.get(name);
  }

  /** Removes all names. */
  clear() {
    this.#entries.clear();
    this.#stale.clear();
    this.#sorted = undefined;
    this.heldCount = 0;
    this.waitingCount = 0;
    this.version++;
  }

  /**
   * Stores a name's state as reported by the daemon. A name with no holders, waiters or limit is removed.
   *
   * @param {NameState} state
   */
  put(state) {
    const { name, held, waiting, heldCount, waitingCount, slots } = state;
    const { limit, limitedAt: at = 0, limitedBy: by = "" } = state;
    const entry = this.#entry(name);
    this.#count(entry, -1);
    entry.held = [...held];
    entry.waiting = [...waiting];
    entry.heldCount = heldCount;
    entry.waitingCount = waitingCount;
    entry.slots = slots;
    entry.limit = limit === undefined ? undefined : { slots: limit, at, by };
    this.#count(entry, 1);
    this.#stale.delete(name);
    this.#settle(entry);
  }

  /**
   * Stores one page of a list response, and removes known names in that range that the page lacks.
   *
   * @param {NamePage} page
   * @param {NameQuery} query
   */
  putPage({ names, next }, { prefix, after }) {
    const listed = new Set(names.map(({ name }) => name));
    const isCovered = (/** @type {string} */ name) =>
      name.startsWith(prefix) && name > after && (next === null || name <= next);
    for (const name of this.names) if (isCovered(name) && !listed.has(name)) this.drop(name);
    for (const state of names) {
      this.put(state);
      // The omitted holders and waiters may include a pending conversion.
      if (isTruncated(state)) this.#stale.add(state.name);
    }
  }

  /**
   * Removes a name.
   *
   * @param {string} name
   */
  drop(name) {
    this.put({ name, held: [], waiting: [], heldCount: 0, waitingCount: 0 });
  }

  /**
   * Applies an event. Idempotent.
   *
   * @param {BoardEvent} event
   */
  apply({ event, name, party }) {
    const entry = this.#entry(name);
    // Semaphores are refetched too, because events do not include the number of slots affected.
    if (isTruncated(entry) || entry.slots || entry.limit || party.slot !== undefined) this.#stale.add(name);
    // A large semaphore lists few of its holders, so its grants would be counted, but not its releases.
    if (entry.heldCount > HOLDERS_MAX && (entry.slots || party.slot !== undefined)) return;
    this.#count(entry, -1);
    if (event === "waiting" && party.convertingTo === undefined) add(entry, "waiting", party);
    else if (event === "granted" || event === "converted" || event === "waiting") {
      remove(entry, "waiting", party);
      add(entry, "held", party);
    } else if (event === "abandoned") giveUp(entry, party);
    else {
      remove(entry, "waiting", party);
      remove(entry, "held", party);
    }
    this.#count(entry, 1);
    this.#settle(entry);
  }

  /**
   * Marks names as stale when a detached holder's grace period has expired. No event reports the expiry of a
   * lock whose daemon has exited. Nor does one report that a disconnected waiter has resumed, so its name is
   * always stale. `now` is by the daemon's clock.
   *
   * @param {number} now
   */
  markExpiredStale(now) {
    for (const { name, held, waiting } of this.#entries.values()) {
      if (waiting.some(isDetached)) this.#stale.add(name);
      if (held.some(({ detachedUntil = Infinity }) => detachedUntil < now)) this.#stale.add(name);
    }
  }

  /**
   * Returns the list cursor just before the next name beyond `after` that has a detached holder, if any.
   *
   * @param {string} after
   */
  beforeDetached(after) {
    let before = after;
    for (const name of this.names) {
      if (name <= after) continue;
      if (hasDetached(this.#entry(name))) return before;
      before = name;
    }
    return undefined;
  }

  /**
   * Marks names with a detached holder as stale if the page shows fewer holders than the board.
   *
   * @param {NamePage} page
   * @param {string} after
   */
  markReleasedStale({ names, next }, after) {
    const counts = new Map(names.map(({ name, heldCount }) => [name, heldCount]));
    for (const [name, entry] of this.#entries) {
      if (name <= after || (next !== null && name > next) || !hasDetached(entry)) continue;
      if ((counts.get(name) ?? 0) < entry.heldCount) this.#stale.add(name);
    }
  }

  /** Removes and returns one stale name to refetch, if any. */
  takeStale() {
    const [name] = this.#stale;
    if (name !== undefined) this.#stale.delete(name);
    return name;
  }

  /**
   * Marks a name for refetching.
   *
   * @param {string} name
   */
  markStale(name) {
    if (this.#entries.has(name)) this.#stale.add(name);
  }

  /** @param {string} name */
  #entry(name) {
    const existing = this.#entries.get(name);
    if (existing) return existing;
    /** @type {Entry} */
    const entry = { name, held: [], waiting: [], heldCount: 0, waitingCount: 0 };
    this.#entries.set(name, entry);
    this.#sorted = undefined;
    return entry;
  }

  /**
   * @param {Entry} entry
   * @param {1 | -1} sign
   */
  #count(entry, sign) {
    this.heldCount += sign * entry.heldCount;
    this.waitingCount += sign * contendersOf(entry).count;
  }

  /** @param {Entry} entry */
  #settle({ name, heldCount, waitingCount, limit }) {
    this.version++;
    if (heldCount > 0 || waitingCount > 0 || limit) return;
    this.#entries.delete(name);
    this.#stale.delete(name);
    this.#sorted = undefined;
  }
}

/**
 * Returns the waiters of a name that are not standbys. `count` includes those that the daemon did not list.
 *
 * @param {Readonly<Entry>} entry
 */
export function contendersOf(entry) {
  const waiting = entry.waiting.filter((party) => !isStandby(party));
  return { waiting, count: waiting.length + entry.waitingCount - entry.waiting.length };
}

/** @param {Pick<Party, "session" | "request">} party */
function sameAs({ session, request }) {
  return (/** @type {Party} */ other) => other.session === session && other.request === request;
}

/** @param {Entry} entry */
function hasDetached({ held }) {
  return held.some(isDetached);
}

/** @param {Party} party */
function isDetached({ detachedUntil }) {
  return detachedUntil !== undefined;
}

/** @param {Entry | NameState} entry */
function isTruncated({ held, heldCount, waiting, waitingCount }) {
  return heldCount > held.length || waitingCount > waiting.length;
}

/**
 * @param {Entry} entry
 * @param {"held" | "waiting"} list
 * @param {Party} party
 */
function add(entry, list, party) {
  const index = entry[list].findIndex(sameAs(party));
  if (index !== -1) {
    entry[list][index] = party;
    return;
  }
  entry[list].push(party);
  entry[`${list}Count`]++;
}

/**
 * @param {Entry} entry
 * @param {"held" | "waiting"} list
 * @param {Party} party
 */
function remove(entry, list, party) {
  const index = entry[list].findIndex(sameAs(party));
  if (index === -1) return;
  entry[list].splice(index, 1);
  entry[`${list}Count`]--;
}

/**
 * Removes a wait that was not granted. A failed conversion leaves the lock held in its previous mode.
 *
 * @param {Entry} entry
 * @param {Party} party
 */
function giveUp(entry, party) {
  const { convertingTo: _convertingTo, ...lock } = party;
  if (entry.held.some(sameAs(party))) add(entry, "held", lock);
  remove(entry, "waiting", party);
}
