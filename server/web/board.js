/**
 * The web UI's model of all locked or limited names with their holders and waiters, loaded from list
 * responses and updated by events. {@link findBlockers} works out who blocks whom. Pure.
 *
 * A list response includes only four holders and four waiters per name, plus the totals. Events cannot be
 * applied reliably to such a truncated entry, so it is marked stale and fetched again, see
 * {@link Board.takeStale}.
 *
 * @module
 */
/** @import { EventName, NameReport, NameState, Party } from "../../client/protocol/messages.ts" */
/** @import { Mode } from "../../client/protocol/modes.ts" */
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
 * @property {number} [slotGrantedMs] When a slot was last granted, according to the events.
 * @property {NameReport["external"]} [external] See {@link NameReport}. Not included in list responses.
 * @property {NameReport["paths"]} [paths]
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
  /** Names with waiters or pending conversions. @type {Set<string>} */
  #contended = new Set();
  /** When each waiting conversion was first seen. @type {Map<string, number>} */
  #conversions = new Map();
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
   * Returns the entries that have waiters, counting pending conversions but not standbys or disconnected
   * waiters. The daemon does not report when a conversion started, so its wait is measured from the first
   * call that sees it.
   *
   * @param {number} now
   * @returns {readonly Readonly<Entry>[]}
   */
  contended(now) {
    const firstSeenMs = this.#conversions;
    this.#conversions = new Map();
    return [...this.#contended].map((name) => {
      const entry = this.#entry(name);
      const converting = entry.held.filter(({ convertingTo }) => convertingTo !== undefined);
      const conversions = converting.map((party) => {
        const key = JSON.stringify([name, party.session, party.request, party.convertingTo]);
        const since = firstSeenMs.get(key) ?? now;
        this.#conversions.set(key, since);
        return { ...party, since };
      });
      const { waiting, count } = contendersOf(entry);
      // A disconnected waiter stays queued even if the name is free [P-206], so nobody blocks it.
      const listed = [...conversions, ...waiting.filter((party) => !isDetached(party))];
      return { ...entry, waiting: listed, waitingCount: listed.length + count - waiting.length };
    });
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
    this.#contended.clear();
    this.#stale.clear();
    this.#sorted = undefined;
    this.heldCount = 0;
    this.waitingCount = 0;
    this.version++;
  }

  /**
   * Stores a name's state as reported by the daemon. A name with no holders, waiters or limit is removed.
   *
   * @param {NameState & Partial<NameReport>} state
   */
  put(state) {
    const { name, held, waiting, heldCount, waitingCount, slots, external, paths } = state;
    const { limit, limitedAt: at = 0, limitedBy: by = "" } = state;
    const entry = this.#entry(name);
    this.#count(entry, -1);
    entry.held = [...held];
    entry.waiting = [...waiting];
    entry.heldCount = heldCount;
    entry.waitingCount = waitingCount;
    entry.slots = slots;
    entry.limit = limit === undefined ? undefined : { slots: limit, at, by };
    if (external !== undefined) Object.assign(entry, { external, paths });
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
      // The omitted holders and waiters may include a pending conversion or part of a wait chain.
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
    if (event === "granted" && party.slot !== undefined) entry.slotGrantedMs = party.since;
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
  #settle({ name, held, heldCount, waitingCount, limit }) {
    this.version++;
    const isConverting = held.some(({ convertingTo }) => convertingTo !== undefined);
    if (waitingCount > 0 || isConverting) this.#contended.add(name);
    else this.#contended.delete(name);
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

/**
 * Returns the operator's limit if a waiter cannot be granted until it changes, whatever the holders do. A
 * request for all of several slots ignores the limit [P-207], and so does an ordinary lock.
 *
 * @param {Readonly<Entry>} entry
 * @param {Party} waiter
 */
export function limitExceededBy({ limit, slots, held: [holder] }, { take = 0 }) {
  const isOrdinaryLock = holder !== undefined && holder.slot === undefined;
  const takesAllSlots = take > 1 && take === slots;
  return limit && take > limit.slots && !takesAllSlots && !isOrdinaryLock ? limit : undefined;
}

/** @param {Pick<Party, "session" | "request">} party */
function idOf({ session, request }) {
  return `${session} ${request}`;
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

/** A queue counts as stuck once it has not moved for this long. */
export const STUCK_MS = 10_000;
/** How many waiters are shown per blocker. The rest of a chain is only counted. */
export const LINES_MAX = 8;

/**
 * For each mode: the conflicting modes, strongest first [P-22], and the modes that a path lock implies for
 * descendants and ancestors. The browser cannot import the daemon's tables, so a test checks this copy.
 *
 * @type {Readonly<Record<Mode, { conflicts: readonly Mode[], below: Mode, above: Mode }>>}
 */
const RULES = {
  NL: { conflicts: [], below: "NL", above: "NL" },
  CR: { conflicts: ["EX"], below: "CR", above: "CR" },
  CW: { conflicts: ["EX", "PW", "PR"], below: "CW", above: "CW" },
  PR: { conflicts: ["EX", "PW", "CW"], below: "PR", above: "CR" },
  PW: { conflicts: ["EX", "PW", "PR", "CW"], below: "EX", above: "CW" },
  EX: { conflicts: ["EX", "PW", "PR", "CW", "CR"], below: "EX", above: "CW" },
};

/**
 * Whether locks in two modes exclude each other.
 *
 * @param {Mode} a
 * @param {Mode} b
 */
export function conflicts(a, b) {
  return RULES[a].conflicts.includes(b);
}

/** Limits the edges to other waiters per name and mode. Following them all would take quadratic time. */
const FOLLOWED_MAX = 8;

/**
 * @typedef {object} Queue The waiters that one client blocks on one name, in queue order.
 * @property {string} name
 * @property {readonly { party: Party, holds: readonly Queue[] }[]} waits Each waiter and those it blocks.
 * @property {number} unknown The number of waiters that the daemon did not list.
 * @property {number | undefined} [slots] The number of slots, if the name is a semaphore.
 */
/**
 * @typedef {object} Blocker
 * @property {Party | undefined} holder Undefined for an unidentified external process, or if only `limit`
 *   is in the way.
 * @property {Limit | undefined} limit The limit that lowers the size of the only name in `names`.
 * @property {readonly string[]} names The held names that block others.
 * @property {readonly Party[]} cycle The members of the deadlock cycle, if there is one.
 * @property {readonly Queue[]} queues
 * @property {number} count The number of requests blocked directly or indirectly.
 * @property {number} oldestMs When the oldest blocked request started waiting.
 * @property {boolean} [isRetried] Whether the requests have given up, see `retries.js`.
 */
/**
 * @typedef {object} Wait A node in the wait-for graph: one request, which may cover several names.
 * @property {Party} party
 * @property {Readonly<Entry>} entry The request's first name.
 * @property {number} choices The number of requested names, or the size of the semaphore.
 * @property {Edge[]} edges
 * @property {number} unknown The number of unlisted waiters queued behind this request.
 */
/**
 * @typedef {object} Edge Records that `party` blocks the request `from` on the name `requested`.
 * @property {Wait} from
 * @property {Readonly<Entry>} requested
 * @property {Party | undefined} party
 * @property {string} name The name that `party` holds or requested. Path locks can block other names.
 * @property {Wait | undefined} [to] The request that `party` is itself waiting on.
 * @property {Limit} [limit] Set instead of `party` if the request exceeds this limit.
 * @property {boolean} [isQueued] Whether `party` is only ahead in the queue, and not a holder.
 */

/**
 * Finds the root blockers: holders that block others and are not waiting themselves. A request with several
 * blockers is attributed to one of them. Deadlocks sort first, then holders by how many requests they block.
 * `now` is by the daemon's clock.
 *
 * @param {Board} board
 * @param {number} now
 * @returns {Blocker[]}
 */
export function findBlockers(board, now) {
  const stuck = board.contended(now).flatMap((entry) => stuckPartOf(entry, now));
  const waits = waitGraph(board, stuck);
  const blamed = blame(waits);
  const edges = waits.flatMap((wait) => blamed.get(wait) ?? []);
  const behind = Map.groupBy(edges, ({ to }) => to);
  const byHolder = Map.groupBy(
    behind.get(undefined) ?? [],
    ({ party, name, limit }) => party ? ownerKey(party) : JSON.stringify([name, limit]),
  );
  const blockers = [...byHolder.values()].map((directEdges) => blockerOf(directEdges, behind, []));
  const seen = new Set();
  for (const start of edges) {
    const trail = [];
    /** @type {Edge | undefined} */
    let edge = start;
    for (; edge && !seen.has(edge); edge = edge.to && blamed.get(edge.to)) {
      seen.add(edge);
      trail.push(edge);
    }
    if (!edge || !trail.includes(edge)) continue;
    const cycle = trail.slice(trail.indexOf(edge)).flatMap(({ party }) => party ?? []);
    const directEdges = behind.get(edge.to) ?? [];
    behind.delete(edge.to);
    blockers.push(blockerOf(directEdges, behind, cycle));
  }
  const isDeadlock = (/** @type {Blocker} */ { cycle }) => Number(cycle.length > 0);
  return blockers.sort((a, b) =>
    isDeadlock(b) - isDeadlock(a) || b.count - a.count || a.oldestMs - b.oldestMs
  );
}

/**
 * Returns the entry with only its stuck waiters, or nothing if it has none. A waiter that exceeds a limit is
 * stuck at once, because only an operator can help it.
 *
 * @param {Readonly<Entry>} entry
 * @param {number} now
 * @returns {Readonly<Entry>[]}
 */
function stuckPartOf(entry, now) {
  const { exceeding = [], others = [] } = Object.groupBy(
    entry.waiting,
    (party) => limitExceededBy(entry, party) ? "exceeding" : "others",
  );
  if (movedMsOf({ ...entry, waiting: others }) <= now - STUCK_MS) return [entry];
  if (exceeding.length === 0) return [];
  return [others.length === 0 ? entry : { ...entry, waiting: exceeding, waitingCount: exceeding.length }];
}

/**
 * Returns when a name's queue last moved: when its oldest waiter arrived, or a lock that blocks this waiter
 * was granted. A long wait behind a series of short holds is ordinary queueing, and has no holder to blame.
 *
 * @param {Readonly<Entry>} entry
 */
function movedMsOf(entry) {
  const oldestMs = oldestOf(entry);
  const oldest = entry.waiting.find(({ since }) => since === oldestMs);
  const requested = oldest?.convertingTo ?? oldest?.mode ?? "NL";
  const grantTimes = entry.held.filter(({ mode }) => conflicts(requested, mode)).map(({ since }) => since);
  // A large semaphore lists only a few holders, which may all be old.
  return Math.max(oldestMs, entry.slotGrantedMs ?? 0, ...grantTimes);
}

/**
 * Builds the wait-for graph for the stuck names, with nodes in the order in which they will be served.
 *
 * @param {Board} board
 * @param {readonly Readonly<Entry>[]} stuck
 * @returns {Wait[]}
 */
function waitGraph(board, stuck) {
  /** @type {Map<string, Wait>} */
  const waits = new Map();
  const waiters = stuck.flatMap((entry) => entry.waiting.map((party) => ({ entry, party })))
    .sort(({ party: a }, { party: b }) =>
      Number(!a.convertingTo) - Number(!b.convertingTo) || a.since - b.since
    )
    .map(({ entry, party }) => {
      const wait = waits.get(idOf(party)) ?? { party, entry, choices: 0, edges: [], unknown: 0 };
      wait.choices += loweringLimitOf(entry)?.slots ?? entry.slots ?? 1;
      waits.set(idOf(party), wait);
      if (party === entry.waiting.at(-1)) wait.unknown += entry.waitingCount - entry.waiting.length;
      return { entry, party, wait };
    });
  const waitsByOwner = Map.groupBy(waits.values(), ({ party }) => ownerKey(party));
  /** Holders and waiters by name and mode. @type {Map<string, Omit<Edge, "from" | "requested">[]>} */
  const occupants = new Map();
  /** @param {Omit<Edge, "from" | "requested"> & { party: Party }} occupant @param {Mode} mode */
  const addOccupant = (occupant, mode) => {
    for (const nameAndMode of namesOccupied(occupant.name, occupant.party, mode)) {
      const key = nameAndMode.join(" ");
      const earlier = occupants.get(key) ?? [];
      const hasRoom = earlier.length < FOLLOWED_MAX || occupant.party.slot !== undefined;
      if (occupant.to ? hasRoom : earlier.every(({ to }) => to)) {
        occupants.set(key, [...earlier, occupant]);
      }
    }
  };
  const hasPaths = waiters.some(({ party }) => party.path !== undefined);
  for (const entry of hasPaths ? board.names.flatMap((name) => board.get(name) ?? []) : stuck) {
    // An unlisted holder may free a slot, so the waits of the listed holders prove no deadlock.
    const hasUnlistedSlots = entry.slots !== undefined && entry.heldCount > entry.held.length;
    for (const party of entry.held) {
      const to = waits.get(idOf(party)) ?? waitOf(party, waitsByOwner.get(ownerKey(party)));
      addOccupant({ name: entry.name, party, to: hasUnlistedSlots ? undefined : to }, party.mode);
    }
  }
  for (const { entry, party, wait } of waiters) {
    const limit = limitExceededBy(entry, party);
    if (limit) {
      wait.edges.push({ from: wait, requested: entry, name: entry.name, party: undefined, limit });
      continue;
    }
    const mode = party.convertingTo ?? party.mode;
    const conflicting = namesOccupied(entry.name, party, mode)
      .flatMap(([name, mode]) =>
        RULES[mode].conflicts.flatMap((other) => occupants.get(`${name} ${other}`) ?? [])
      )
      .filter((other) => other.party && !sameAs(party)(other.party));
    if (conflicting.every(({ isQueued }) => isQueued)) conflicting.push(...externalHolders(entry, party));
    for (const { to, ...other } of conflicting) {
      wait.edges.push({ ...other, from: wait, requested: entry, to: to === wait ? undefined : to });
    }
    addOccupant({ name: entry.name, party, to: wait, isQueued: true }, mode);
  }
  return [...waits.values()];
}

/**
 * Expands a lock into the names and modes that it occupies, see `server/lock/paths.ts`.
 *
 * @param {string} name
 * @param {Party} party
 * @param {Mode} mode
 */
function namesOccupied(name, { path }, mode) {
  /** @type {[string, Mode][]} */
  const occupied = [[name, mode]];
  if (path === undefined) return occupied;
  occupied.push([`${path}/\x1e`, RULES[mode].below]);
  for (let end = path.lastIndexOf("/"); end > 0; end = path.lastIndexOf("/", end - 1)) {
    occupied.push([`${path.slice(0, end)}/\x1e`, RULES[mode].above]);
  }
  return occupied;
}

/**
 * Returns the external program or the tree lock that blocks a waiter, if known.
 *
 * @param {Readonly<Entry>} entry
 * @param {Party} waiter
 */
function externalHolders({ name, external, paths = [] }, { mode, convertingTo, path }) {
  const requested = convertingTo ?? mode;
  if (external && conflicts(requested, external)) return [{ name, party: undefined }];
  const party = path && paths.find((holder) => conflicts(requested, holder.mode));
  return party ? [{ name: party.path ?? name, party }] : [];
}

/**
 * Returns the request that a holder is itself blocked on. A client running concurrent tasks is not blocked by
 * any single wait. Concurrency is assumed if the client has several waits, waits for a name that it holds, or
 * got the lock after the wait began.
 *
 * @param {Party} holder
 * @param {readonly Wait[]} ownerWaits
 */
function waitOf(holder, ownerWaits = []) {
  const [wait] = ownerWaits;
  if (!wait || ownerWaits.length > 1 || wait.party.since < holder.since) return undefined;
  const isOwn = (/** @type {Party} */ other) => !other.convertingTo && ownerKey(other) === ownerKey(holder);
  return wait.entry.held.some(isOwn) ? undefined : wait;
}

/**
 * Attributes each wait to one blocker by graph reduction. Waits that can eventually be granted are removed
 * one at a time, and attributed to a running holder where possible. The remaining waits lead to cycles.
 *
 * @param {readonly Wait[]} waits
 */
function blame(waits) {
  /** @type {Map<Wait, Edge>} */
  const blamed = new Map();
  const canResolve = (/** @type {Edge} */ { to }) => !to || blamed.has(to);
  const edgeToBlame = (/** @type {Wait} */ from, /** @type {Edge[]} */ edges) =>
    edges.find(({ to }) => !to) ?? edges.find(({ isQueued }) => !isQueued) ?? edges[0] ??
      { from, requested: from.entry, name: from.entry.name, party: undefined };
  const behind = Map.groupBy(waits.flatMap(({ edges }) => edges), ({ to }) => to);
  const pending = new Set(waits);
  for (const wait of pending) {
    pending.delete(wait);
    const resolvable = wait.edges.filter(canResolve);
    const others = wait.edges.filter((edge) => !canResolve(edge));
    if (others.length === 0 || (resolvable.length > 0 && canSpare(wait, others))) {
      blamed.set(wait, edgeToBlame(wait, resolvable));
      for (const { from } of behind.get(wait) ?? []) if (!blamed.has(from)) pending.add(from);
    }
  }
  const unblamed = waits.filter((wait) => !blamed.has(wait));
  const deadlocked = unblamed.map((wait) =>
    edgeToBlame(wait, wait.edges.filter((edge) => !canResolve(edge)))
  );
  for (const edge of deadlocked) blamed.set(edge.from, edge);
  return blamed;
}

/**
 * Whether a semaphore or `any` request can be satisfied without the slots or names that `edges` block.
 *
 * @param {Wait} wait
 * @param {readonly Edge[]} edges
 */
function canSpare({ entry, choices, party: { take = choices } }, edges) {
  if (!entry.slots) return choices - new Set(edges.map(({ requested }) => requested)).size >= take;
  return choices - edges.length >= take && !edges.some(({ isQueued }) => isQueued);
}

/**
 * @param {readonly Edge[]} directEdges The edges of the directly blocked requests.
 * @param {ReadonlyMap<Wait | undefined, readonly Edge[]>} behind
 * @param {readonly Party[]} cycle
 * @returns {Blocker}
 */
function blockerOf(directEdges, behind, cycle) {
  let [count, oldestMs] = [0, Infinity];
  const reached = [...directEdges];
  for (const { from } of reached) {
    count += 1 + from.unknown;
    oldestMs = Math.min(oldestMs, from.party.since);
    for (const edge of behind.get(from) ?? []) reached.push(edge);
  }
  /** @param {readonly Edge[]} blockedEdges @returns {Queue[]} */
  const queuesOf = (blockedEdges = [], depth = 1) =>
    [...Map.groupBy(blockedEdges, ({ requested }) => requested)].map(([{ name, slots }, edges]) => {
      const unknown = edges.reduce((sum, { from }) => sum + from.unknown, 0);
      const waits = edges.map(({ from }) => ({
        party: from.party,
        holds: depth < LINES_MAX ? queuesOf(behind.get(from), depth + 1) : [],
      }));
      return { name, slots, waits, unknown };
    });
  const queues = queuesOf(directEdges);
  const names = [...new Set(directEdges.map(({ name }) => name))];
  const [first] = directEdges;
  const limit = first && names.length === 1 ? first.limit ?? loweringLimitOf(first.requested) : undefined;
  return { holder: first?.party, limit, names, cycle, queues, count, oldestMs };
}

/**
 * Returns a semaphore's limit if it is below the size, and leaves room for holders.
 *
 * @param {Readonly<Entry>} entry
 */
export function loweringLimitOf({ limit, slots = 0 }) {
  return limit && limit.slots > 0 && limit.slots < slots ? limit : undefined;
}

/** @param {Readonly<Entry>} entry */
function oldestOf({ waiting }) {
  return waiting.reduce((oldest, { since }) => Math.min(oldest, since), Infinity);
}

/**
 * Identifies a thread of control: an owner within a session, or the whole session if there is no owner.
 *
 * @param {Party} party
 */
function ownerKey({ session, owner }) {
  return `${session} ${owner ?? ""}`;
}
