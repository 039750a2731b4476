/**
 * The names that the page knows, with their holders and waiters: loaded from lists, and updated by events.
 * {@link findBlockers} finds out who blocks whom. Pure.
 *
 * Lists have only the first four of each, with their total number. So an entry may be *short*: then some
 * events cannot be applied to it, and the name is added to those that must be requested again ({@link
 * Board.takeDoubtful}).
 *
 * @module
 */
/** @import { EventName, NameReport, NameState, Party } from "../../client/protocol/messages.ts" */

/**
 * @typedef {object} Entry One name.
 * @property {string} name
 * @property {Party[]} held
 * @property {Party[]} waiting
 * @property {number} heldCount
 * @property {number} waitingCount
 * @property {number | undefined} [slots] How many may hold it at once, if it is used with slots.
 * @property {NameReport["outside"]} [outside] As in a {@link NameReport}; lists do not tell it.
 * @property {Party | undefined} [outsideHolder]
 */
/**
 * @typedef {object} BoardEvent
 * @property {EventName} event
 * @property {string} name
 * @property {Party} party
 * @property {string} [reason]
 */
/** @typedef {{ readonly prefix: string, readonly after: string, readonly limit: number }} NameQuery */
/** @typedef {{ readonly names: readonly NameState[], readonly next: string | null }} NamePage */

/** The modes that each mode keeps out ([P-22]). The page cannot import the daemon's table. */
const CONFLICTS = Object.freeze({
  NL: [],
  CR: ["EX"],
  CW: ["PR", "PW", "EX"],
  PR: ["CW", "PW", "EX"],
  PW: ["CW", "PR", "PW", "EX"],
  EX: ["CR", "CW", "PR", "PW", "EX"],
});

/** The known names. */
export class Board {
  /** @type {Map<string, Entry>} */
  #entries = new Map();
  /** Names with waiters, or with holders that wait for another mode. @type {Set<string>} */
  #contended = new Set();
  /** When each waiting conversion was first seen. @type {Map<string, number>} */
  #conversions = new Map();
  /** @type {Set<string>} */
  #doubtful = new Set();
  /** @type {string[] | undefined} */
  #sorted;
  /** Number of locks, and of waiting requests; several on one name count each. */
  heldCount = 0;
  waitingCount = 0;
  /** Changes with every update. */
  version = 0;

  /** The number of names. */
  get size() {
    return this.#entries.size;
  }

  /** The names, sorted by code unit, as the daemon sorts them. @returns {readonly string[]} */
  get names() {
    return this.#sorted ??= [...this.#entries.keys()].sort();
  }

  /**
   * Returns the names with waiters at `now`, and of their holders those that are in a waiter's way. Here a
   * holder that waits for another mode is among the waiters. The daemon does not say since when, so its wait
   * counts from the first call of this method.
   *
   * @param {number} now
   * @returns {readonly Readonly<Entry>[]}
   */
  contended(now) {
    const known = this.#conversions;
    this.#conversions = new Map();
    return [...this.#contended].map((name) => {
      const entry = this.#entry(name);
      const held = entry.held.filter(({ convertingTo }) => convertingTo === undefined);
      const converting = entry.held.filter(({ convertingTo }) => convertingTo !== undefined);
      const conversions = converting.map((party) => {
        const key = JSON.stringify([name, party.session, party.request, party.convertingTo]);
        const since = known.get(key) ?? now;
        this.#conversions.set(key, since);
        return { ...party, since };
      });
      const waitingCount = entry.waitingCount + conversions.length;
      const waiting = [...conversions, ...entry.waiting];
      const conflicts = new Set(waiting.flatMap(({ mode, convertingTo }) => CONFLICTS[convertingTo ?? mode]));
      const blocking = held.filter(({ mode }) => conflicts.has(mode));
      // Without any holder, the name would be taken for another process's.
      const isUnlisted = blocking.length === 0 && entry.heldCount > entry.held.length;
      return { ...entry, held: isUnlisted ? held : blocking, waiting, waitingCount };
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
    this.#doubtful.clear();
    this.#sorted = undefined;
    this.heldCount = 0;
    this.waitingCount = 0;
    this.version++;
  }

  /**
   * Stores the state of a name from the daemon. One without holders and waiters is removed.
   *
   * @param {NameState & Partial<NameReport>} state
   */
  put({ name, held, waiting, heldCount, waitingCount, slots, outside, outsideHolder }) {
    const entry = this.#entry(name);
    this.#count(entry, -1);
    // Lists have a lock whose daemon has ended among the holders.
    const left = outsideHolder?.keptUntil === undefined
      ? []
      : [{ ...outsideHolder, detachedUntil: outsideHolder.keptUntil }];
    entry.held = [...held, ...left];
    entry.waiting = [...waiting];
    entry.heldCount = heldCount + left.length;
    entry.waitingCount = waitingCount;
    entry.slots = slots;
    if (outside !== undefined) Object.assign(entry, { outside, outsideHolder });
    this.#count(entry, 1);
    this.#doubtful.delete(name);
    this.#settle(entry);
  }

  /**
   * Stores a page of the list; names between its ends that are not in it are removed.
   *
   * @param {NamePage} page
   * @param {NameQuery} query
   */
  putPage({ names, next }, { prefix, after }) {
    const there = new Set(names.map(({ name }) => name));
    const isCovered = (/** @type {string} */ name) =>
      name.startsWith(prefix) && name > after && (next === null || name <= next);
    for (const name of this.names) if (isCovered(name) && !there.has(name)) this.drop(name);
    for (const state of names) this.put(state);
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
   * Applies an event. Applying it twice has no further effect.
   *
   * @param {BoardEvent} event
   */
  apply({ event, name, party }) {
    const entry = this.#entry(name);
    // An event does not tell how many slots it is about.
    if (isShort(entry) || entry.slots || party.slot !== undefined) this.#doubtful.add(name);
    this.#count(entry, -1);
    if (event === "waiting" && party.convertingTo === undefined) add(entry, "waiting", party);
    else if (event === "granted" || event === "converted" || event === "waiting") {
      remove(entry, "waiting", party);
      add(entry, "held", party);
    } else if (event === "gave-up") giveUp(entry, party);
    else {
      remove(entry, "waiting", party);
      remove(entry, "held", party);
    }
    this.#count(entry, 1);
    this.#settle(entry);
  }

  /**
   * Marks the names whose holder did not come back in time, as they must be requested again: no event tells
   * the end of a lock whose daemon had ended. `now` is by the daemon's clock.
   *
   * @param {number} now
   */
  doubtLeft(now) {
    for (const { name, held } of this.#entries.values()) {
      if (held.some(({ detachedUntil = Infinity }) => detachedUntil < now)) this.#doubtful.add(name);
    }
  }

  /** Removes and returns a name that must be requested again; undefined when there is none. */
  takeDoubtful() {
    const [name] = this.#doubtful;
    if (name !== undefined) this.#doubtful.delete(name);
    return name;
  }

  /**
   * Marks a name that must be requested again.
   *
   * @param {string} name
   */
  doubt(name) {
    if (this.#entries.has(name)) this.#doubtful.add(name);
  }

  /** @param {string} name */
  #entry(name) {
    const known = this.#entries.get(name);
    if (known) return known;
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
  #count({ heldCount, waitingCount }, sign) {
    this.heldCount += sign * heldCount;
    this.waitingCount += sign * waitingCount;
  }

  /** @param {Entry} entry */
  #settle({ name, held, heldCount, waitingCount }) {
    this.version++;
    const isConverting = held.some(({ convertingTo }) => convertingTo !== undefined);
    if (waitingCount > 0 || isConverting) this.#contended.add(name);
    else this.#contended.delete(name);
    if (heldCount > 0 || waitingCount > 0) return;
    this.#entries.delete(name);
    this.#doubtful.delete(name);
    this.#sorted = undefined;
  }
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
function isShort({ held, heldCount, waiting, waitingCount }) {
  return heldCount > held.length || waitingCount > waiting.length;
}

/**
 * @param {Entry} entry
 * @param {"held" | "waiting"} place
 * @param {Party} party
 */
function add(entry, place, party) {
  const index = entry[place].findIndex(sameAs(party));
  if (index !== -1) {
    entry[place][index] = party;
    return;
  }
  entry[place].push(party);
  entry[`${place}Count`]++;
}

/**
 * @param {Entry} entry
 * @param {"held" | "waiting"} place
 * @param {Party} party
 */
function remove(entry, place, party) {
  const index = entry[place].findIndex(sameAs(party));
  if (index === -1) return;
  entry[place].splice(index, 1);
  entry[`${place}Count`]--;
}

/**
 * Removes a wait that ended without a grant; after a failed conversion the lock stays as it was.
 *
 * @param {Entry} entry
 * @param {Party} party
 */
function giveUp(entry, party) {
  const { convertingTo: _wanted, ...lock } = party;
  if (entry.held.some(sameAs(party))) add(entry, "held", lock);
  remove(entry, "waiting", party);
}

/** Shorter waits than this, in milliseconds, are normal, and not shown as a problem. */
export const STUCK_MS = 3_000;

/**
 * @typedef {object} Wait One waiter of a name, and the names that it holds meanwhile.
 * @property {Party} party
 * @property {readonly Queue[]} holds
 */
/**
 * @typedef {object} Queue The waiters of one name, in their order.
 * @property {string} name
 * @property {readonly Party[]} held
 * @property {readonly Wait[]} waits
 * @property {number} unknown Number of further waiters.
 * @property {number | undefined} [slots] How many may hold it at once, if it is used with slots.
 */
/**
 * @typedef {object} Blocker
 * @property {Party | undefined} holder Undefined: another process, which has not said who it is.
 * @property {readonly Party[]} circle Parties that wait for each other in a cycle; else empty.
 * @property {readonly Queue[]} queues The names that it holds and others wait for.
 * @property {number} count Number of requests behind it.
 * @property {number} oldestMs When the oldest of them began to wait.
 */

/**
 * Finds the holders that others wait for and that do not wait themselves: when they release their locks, all
 * behind them continue. `now` is by the daemon's clock. Parties that wait for each
 * other come first, then the holder that blocks most.
 *
 * @param {Pick<Board, "contended">} board
 * @param {number} now
 * @returns {Blocker[]}
 */
export function findBlockers(board, now) {
  const long = board.contended(now).filter((entry) => oldestOf(entry) <= now - STUCK_MS);
  const { stuck, isBehind } = blockedAmong(long);
  const entries = new Map(
    stuck.sort((a, b) => oldestOf(a) - oldestOf(b)).map((entry) => [entry.name, entry]),
  );
  const isFreeFlow = freeAmong(stuck);
  const isFree = (/** @type {Party} */ party) => !isBehind(party) && isFreeFlow(party);
  const holds = Map.groupBy(
    stuck.flatMap(({ name, held }) =>
      held.filter((party) => !isFree(party)).map((party) => ({ name, flow: flowOf(party) }))
    ),
    ({ flow }) => flow,
  );
  const take = (/** @type {string} */ name) => {
    const entry = entries.get(name);
    entries.delete(name);
    return entry ? [queueOf(entry)] : [];
  };
  /** @param {Entry} entry @returns {Queue} */
  const queueOf = ({ name, held, waiting, waitingCount, slots }) => ({
    name,
    slots,
    held,
    waits: waiting.map((party) => ({
      party,
      holds: (holds.get(flowOf(party)) ?? []).flatMap((held) => take(held.name)),
    })),
    unknown: waitingCount - waiting.length,
  });
  /** @type {Blocker[]} */
  const blockers = [];
  // The names of a free holder must not be found again below a waiter.
  const roots = stuck.filter(({ held }) => held.length === 0 || held.some(isFree));
  for (const { name } of roots) entries.delete(name);
  const holderOf = (/** @type {Entry} */ { held, outsideHolder }) => held.find(isFree) ?? outsideHolder;
  const byHolder = Map.groupBy(roots, (entry) => {
    const holder = holderOf(entry);
    return holder ? flowOf(holder) : `outside ${entry.name}`;
  });
  for (const names of byHolder.values()) {
    blockers.push(blockerOf(names[0] && holderOf(names[0]), names.map(queueOf)));
  }
  // The remaining names depend on cycles, and are listed behind a party on one.
  const left = [...entries.values()];
  const circles = new Map(left.map(({ name }) => [name, circleFrom(name, left)]));
  const isOnCircle = (/** @type {Entry} */ { name, held }) =>
    held.some((party) => circles.get(name)?.includes(party));
  for (const { name, held } of [...left.filter(isOnCircle), ...left]) {
    const queues = take(name);
    if (queues.length > 0) blockers.push(blockerOf(held[0], queues, circles.get(name)));
  }
  const isDeadlock = (/** @type {Blocker} */ { circle }) => Number(circle.length > 0);
  return blockers.sort((a, b) =>
    isDeadlock(b) - isDeadlock(a) || b.count - a.count || a.oldestMs - b.oldestMs
  );
}

/**
 * Returns the names with the parties that are in the way there, and whether a party waits behind one of them.
 * A request for several names waits at all of them, also where nobody is in its way: there, it is in the way
 * of the others, as if it held the name.
 *
 * @param {readonly Readonly<Entry>[]} entries
 * @returns {{ stuck: Readonly<Entry>[], isBehind: (party: Party) => boolean }}
 */
function blockedAmong(entries) {
  const isHeld = (/** @type {Entry} */ { held, outside }) => held.length > 0 || Boolean(outside);
  const stuck = entries.filter(isHeld);
  const behind = new Set(stuck.flatMap(({ waiting }) => waiting.map(idOf)));
  const unheld = Map.groupBy(
    entries.filter((entry) => !isHeld(entry)),
    ({ waiting }) => waiting.slice(0, 1).map(idOf).join(),
  );
  // The loop includes parties that are added during it.
  for (const id of behind) {
    for (const entry of unheld.get(id) ?? []) {
      const waiting = entry.waiting.filter((party) => !behind.has(idOf(party)));
      const waitingCount = entry.waitingCount - entry.waiting.length + waiting.length;
      if (waiting.length > 0) {
        stuck.push({ ...entry, held: entry.waiting.slice(0, 1), waiting, waitingCount });
      }
      for (const party of waiting) behind.add(idOf(party));
    }
    unheld.delete(id);
  }
  return { stuck: [...stuck, ...[...unheld.values()].flat()], isBehind: (party) => behind.has(idOf(party)) };
}

/**
 * Returns a function that says whether a holder continues, or waits itself. A client may do several things at
 * once: then one wait does not block the others. That is assumed when it waits for several names, waits for a
 * name that it holds, or was granted a lock after the wait had begun.
 *
 * @param {readonly Readonly<Entry>[]} stuck
 * @returns {(holder: Party) => boolean}
 */
function freeAmong(stuck) {
  const waits = Map.groupBy(
    stuck.flatMap(({ held, waiting }) => waiting.map((party) => ({ party, held }))),
    ({ party }) => flowOf(party),
  );
  return (holder) => {
    const flow = flowOf(holder);
    const own = waits.get(flow) ?? [];
    return own.length === 0 ||
      own.some(({ party, held }) =>
        party.request !== own[0]?.party.request || party.since < holder.since ||
        held.some((other) => flowOf(other) === flow)
      );
  };
}

/**
 * @param {Party | undefined} holder
 * @param {readonly Queue[]} queues
 * @param {readonly Party[]} [circle]
 * @returns {Blocker}
 */
function blockerOf(holder, queues, circle = []) {
  const all = everyQueue(queues);
  const waits = all.flatMap((queue) => queue.waits.map(({ party }) => party));
  // A request for several names is in several queues, but counts once.
  const known = new Set(waits.map(idOf));
  return {
    holder,
    circle,
    queues,
    count: all.reduce((sum, { unknown }) => sum + unknown, known.size),
    oldestMs: Math.min(...waits.map(({ since }) => since)),
  };
}

/**
 * Returns the parties that wait for each other in a cycle, found from a name that depends on them.
 *
 * @param {string} start
 * @param {readonly Readonly<Entry>[]} entries
 * @returns {Party[]}
 */
function circleFrom(start, entries) {
  const holders = new Map(entries.map(({ name, held: [holder] }) => [name, holder]));
  const wanted = new Map(
    entries.flatMap(({ name, waiting }) => waiting.map((party) => [flowOf(party), name])),
  );
  /** @type {Map<string, Party>} */
  const trail = new Map();
  for (let holder = holders.get(start); holder;) {
    const flow = flowOf(holder);
    if (trail.has(flow)) return [...trail.values()].slice([...trail.keys()].indexOf(flow));
    trail.set(flow, holder);
    holder = holders.get(wanted.get(flow) ?? "");
  }
  return [...trail.values()];
}

/**
 * @param {readonly Queue[]} queues
 * @returns {Queue[]}
 */
function everyQueue(queues) {
  return queues.flatMap((queue) => [queue, ...queue.waits.flatMap(({ holds }) => everyQueue(holds))]);
}

/** @param {Readonly<Entry>} entry */
function oldestOf({ waiting }) {
  return waiting.reduce((oldest, { since }) => Math.min(oldest, since), Infinity);
}

/**
 * Returns an id for one flow of control: the owner within a session, or the whole session without one.
 *
 * @param {Party} party
 */
function flowOf({ session, owner }) {
  return `${session} ${owner ?? ""}`;
}
