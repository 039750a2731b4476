/**
 * The names that the page knows, with their holders and waiters: loaded from lists, and updated by events.
 * {@link findBlockers} finds out who blocks whom. Pure.
 *
 * Lists have only four of each, with their total number. So an entry may be *short*: then some
 * events cannot be applied to it, and the name is added to those that must be requested again ({@link
 * Board.takeDoubtful}).
 *
 * @module
 */
/** @import { EventName, NameReport, NameState, Party } from "../../client/protocol/messages.ts" */
/** @import { Mode } from "../../client/protocol/modes.ts" */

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
 * @property {NameReport["paths"]} [paths]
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
   * Returns the names with waiters at `now`. A holder that waits for another mode is among the waiters, too.
   * The daemon does not say since when, so its wait counts from the first call of this method.
   *
   * @param {number} now
   * @returns {readonly Readonly<Entry>[]}
   */
  contended(now) {
    const known = this.#conversions;
    this.#conversions = new Map();
    return [...this.#contended].map((name) => {
      const entry = this.#entry(name);
      const converting = entry.held.filter(({ convertingTo }) => convertingTo !== undefined);
      const conversions = converting.map((party) => {
        const key = JSON.stringify([name, party.session, party.request, party.convertingTo]);
        const since = known.get(key) ?? now;
        this.#conversions.set(key, since);
        return { ...party, since };
      });
      const waitingCount = entry.waitingCount + conversions.length;
      return { ...entry, waiting: [...conversions, ...entry.waiting], waitingCount };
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
  put({ name, held, waiting, heldCount, waitingCount, slots, outside, outsideHolder, paths }) {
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
    if (outside !== undefined) Object.assign(entry, { outside, outsideHolder, paths });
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
    for (const state of names) {
      this.put(state);
      // A conversion that waits, or a link of a chain, may be among those that are not listed.
      if (isShort(state)) this.#doubtful.add(state.name);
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

  /**
   * Returns the `after` of a list that begins at the next name beyond `after` with a detached holder, if any.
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
   * Marks the names with a detached holder that have fewer holders in a page of the list.
   *
   * @param {NamePage} page
   * @param {string} after
   */
  doubtReleased({ names, next }, after) {
    const counts = new Map(names.map(({ name, heldCount }) => [name, heldCount]));
    for (const [name, entry] of this.#entries) {
      if (name <= after || (next !== null && name > next) || !hasDetached(entry)) continue;
      if ((counts.get(name) ?? 0) < entry.heldCount) this.#doubtful.add(name);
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
function hasDetached({ held }) {
  return held.some(({ detachedUntil }) => detachedUntil !== undefined);
}

/** @param {Entry | NameState} entry */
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
/** Number of waiters that are shown behind a blocker. Deeper links of a chain are only counted. */
export const LINES_MAX = 8;

/**
 * For each mode: those that it keeps out, strongest first ([P-22]), and what a path lock takes below and
 * above its path. The page cannot import the daemon's tables; a test compares the results.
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
/** How many that wait themselves are followed at one name in one mode: all would cost quadratic time. */
const FOLLOWED_MAX = 8;

/**
 * @typedef {object} Queue Those that one party keeps from one name, in their order.
 * @property {string} name
 * @property {readonly { party: Party, holds: readonly Queue[] }[]} waits Each with those behind it.
 * @property {number} unknown Number of further waiters.
 * @property {number | undefined} [slots] How many may hold it at once, if it is used with slots.
 */
/**
 * @typedef {object} Blocker
 * @property {Party | undefined} holder Undefined: another process, which has not said who it is.
 * @property {readonly string[]} names What it holds in the way of others.
 * @property {readonly Party[]} circle Parties that wait for each other in a cycle; else empty.
 * @property {readonly Queue[]} queues
 * @property {number} count Number of requests behind it.
 * @property {number} oldestMs When the oldest of them began to wait.
 */
/**
 * @typedef {object} Wait A node of the wait-for graph: one request, however many names it wants.
 * @property {Party} party
 * @property {Readonly<Entry>} entry The first of its names.
 * @property {number} choices Number of its names, or of the slots of its name.
 * @property {Edge[]} edges
 * @property {number} unknown Number of waiters after it that are not listed.
 */
/**
 * @typedef {object} Edge A party that keeps the wait `from` from the name `wanted`.
 * @property {Wait} from
 * @property {Readonly<Entry>} wanted
 * @property {Party | undefined} party
 * @property {string} name What that party holds or asked for earlier: for a path lock, maybe another name.
 * @property {Wait | undefined} [to] The wait that holds up that party.
 * @property {boolean} [isQueued] That party holds nothing here, but comes first.
 */

/**
 * Finds the holders that others wait for and that do not wait themselves. A request that several keep out is
 * listed behind one of them. `now` is by the daemon's clock. Parties that wait for each other come first,
 * then the holder that blocks most.
 *
 * @param {Board} board
 * @param {number} now
 * @returns {Blocker[]}
 */
export function findBlockers(board, now) {
  const stuck = board.contended(now).filter((entry) => oldestOf(entry) <= now - STUCK_MS);
  const waits = waitGraph(board, stuck);
  const blamed = blame(waits);
  const edges = waits.flatMap((wait) => blamed.get(wait) ?? []);
  const behind = Map.groupBy(edges, ({ to }) => to);
  const byHolder = Map.groupBy(
    behind.get(undefined) ?? [],
    ({ party, name }) => party ? flowOf(party) : name,
  );
  const blockers = [...byHolder.values()].map((first) => blockerOf(first, behind, []));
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
    const circle = trail.slice(trail.indexOf(edge)).flatMap(({ party }) => party ?? []);
    const first = behind.get(edge.to) ?? [];
    behind.delete(edge.to);
    blockers.push(blockerOf(first, behind, circle));
  }
  const isDeadlock = (/** @type {Blocker} */ { circle }) => Number(circle.length > 0);
  return blockers.sort((a, b) =>
    isDeadlock(b) - isDeadlock(a) || b.count - a.count || a.oldestMs - b.oldestMs
  );
}

/**
 * Returns the waits at these names in the order in which they are served, with all that are in their way.
 *
 * @param {Board} board
 * @param {readonly Readonly<Entry>[]} stuck
 * @returns {Wait[]}
 */
function waitGraph(board, stuck) {
  /** @type {Map<string, Wait>} */
  const waits = new Map();
  const places = stuck.flatMap((entry) => entry.waiting.map((party) => ({ entry, party })))
    .sort(({ party: a }, { party: b }) =>
      Number(!a.convertingTo) - Number(!b.convertingTo) || a.since - b.since
    )
    .map(({ entry, party }) => {
      const wait = waits.get(idOf(party)) ?? { party, entry, choices: 0, edges: [], unknown: 0 };
      wait.choices += entry.slots ?? 1;
      waits.set(idOf(party), wait);
      if (party === entry.waiting.at(-1)) wait.unknown += entry.waitingCount - entry.waiting.length;
      return { entry, party, wait };
    });
  const flows = Map.groupBy(waits.values(), ({ party }) => flowOf(party));
  /** Who has or wants a name in a mode. @type {Map<string, Omit<Edge, "from" | "wanted">[]>} */
  const takers = new Map();
  /** @param {Omit<Edge, "from" | "wanted"> & { party: Party }} taker @param {Mode} mode */
  const take = (taker, mode) => {
    for (const key of namesTaken(taker.name, taker.party, mode).map((taken) => taken.join(" "))) {
      const known = takers.get(key) ?? [];
      const hasRoom = known.length < FOLLOWED_MAX || taker.party.slot !== undefined;
      if (taker.to ? hasRoom : known.every(({ to }) => to)) {
        takers.set(key, [...known, taker]);
      }
    }
  };
  const hasPaths = places.some(({ party }) => party.path !== undefined);
  for (const { name, held } of hasPaths ? board.names.flatMap((name) => board.get(name) ?? []) : stuck) {
    for (const party of held) {
      take(
        { name, party, to: waits.get(idOf(party)) ?? waitOf(party, flows.get(flowOf(party))) },
        party.mode,
      );
    }
  }
  for (const { entry, party, wait } of places) {
    const mode = party.convertingTo ?? party.mode;
    const found = namesTaken(entry.name, party, mode)
      .flatMap(([name, mode]) =>
        RULES[mode].conflicts.flatMap((other) => takers.get(`${name} ${other}`) ?? [])
      )
      .filter((other) => other.party && !sameAs(party)(other.party));
    if (found.every(({ isQueued }) => isQueued)) found.push(...holdersOutside(entry, party));
    for (const { to, ...other } of found) {
      wait.edges.push({ ...other, from: wait, wanted: entry, to: to === wait ? undefined : to });
    }
    take({ name: entry.name, party, to: wait, isQueued: true }, mode);
  }
  return [...waits.values()];
}

/**
 * Returns the names that a lock takes, each with its mode, as `server/lock/paths.ts` explains.
 *
 * @param {string} name
 * @param {Party} party
 * @param {Mode} mode
 */
function namesTaken(name, { path }, mode) {
  /** @type {[string, Mode][]} */
  const taken = [[name, mode]];
  if (path === undefined) return taken;
  taken.push([`${path}/*`, RULES[mode].below]);
  for (let end = path.lastIndexOf("/"); end > 0; end = path.lastIndexOf("/", end - 1)) {
    taken.push([`${path.slice(0, end)}/*`, RULES[mode].above]);
  }
  return taken;
}

/**
 * Returns a holder at another daemon, or another program, that keeps a waiter from a name, if one is known.
 *
 * @param {Readonly<Entry>} entry
 * @param {Party} waiter
 */
function holdersOutside({ name, outside, outsideHolder, paths = [] }, { mode, convertingTo, path }) {
  const { conflicts } = RULES[convertingTo ?? mode];
  if (outside && conflicts.includes(outside)) return [{ name, party: outsideHolder }];
  const party = path && paths.find((holder) => conflicts.includes(holder.mode));
  return party ? [{ name: party.path ?? name, party }] : [];
}

/**
 * Returns the wait of its own that holds up a holder. A client may do several things at once: then one wait
 * does not block the others. That is assumed when it has several waits, waits for a name that it holds, or
 * was granted the lock after the wait had begun.
 *
 * @param {Party} holder
 * @param {readonly Wait[]} own
 */
function waitOf(holder, own = []) {
  const [wait] = own;
  if (!wait || own.length > 1 || wait.party.since < holder.since) return undefined;
  const isOwn = (/** @type {Party} */ other) => !other.convertingTo && flowOf(other) === flowOf(holder);
  return wait.entry.held.some(isOwn) ? undefined : wait;
}

/**
 * Chooses for each wait whom it is listed behind. Those that can end are taken off the graph, one after the
 * other: they are behind a holder that works, if there is one. The rest lead to cycles.
 *
 * @param {readonly Wait[]} waits
 */
function blame(waits) {
  /** @type {Map<Wait, Edge>} */
  const blamed = new Map();
  const ends = (/** @type {Edge} */ { to }) => !to || blamed.has(to);
  const best = (/** @type {Wait} */ from, /** @type {Edge[]} */ edges) =>
    edges.find(({ to }) => !to) ?? edges.find(({ isQueued }) => !isQueued) ?? edges[0] ??
      { from, wanted: from.entry, name: from.entry.name, party: undefined };
  const behind = Map.groupBy(waits.flatMap(({ edges }) => edges), ({ to }) => to);
  const pending = new Set(waits);
  for (const wait of pending) {
    pending.delete(wait);
    const ending = wait.edges.filter(ends);
    const others = wait.edges.filter((edge) => !ends(edge));
    if (others.length === 0 || (ending.length > 0 && canSpare(wait, others))) {
      blamed.set(wait, best(wait, ending));
      for (const { from } of behind.get(wait) ?? []) if (!blamed.has(from)) pending.add(from);
    }
  }
  const left = waits.filter((wait) => !blamed.has(wait));
  const endless = left.map((wait) => best(wait, wait.edges.filter((edge) => !ends(edge))));
  for (const edge of endless) blamed.set(edge.from, edge);
  return blamed;
}

/**
 * Whether a wait for slots, or for any of several names, has enough without those that `edges` keep from it.
 *
 * @param {Wait} wait
 * @param {readonly Edge[]} edges
 */
function canSpare({ entry, choices, party: { take = choices } }, edges) {
  if (!entry.slots) return choices - new Set(edges.map(({ wanted }) => wanted)).size >= take;
  return choices - edges.length >= take && !edges.some(({ isQueued }) => isQueued);
}

/**
 * @param {readonly Edge[]} first Those that it keeps out itself.
 * @param {ReadonlyMap<Wait | undefined, readonly Edge[]>} behind
 * @param {readonly Party[]} circle
 * @returns {Blocker}
 */
function blockerOf(first, behind, circle) {
  let [count, oldestMs] = [0, Infinity];
  const reached = [...first];
  for (const { from } of reached) {
    count += 1 + from.unknown;
    oldestMs = Math.min(oldestMs, from.party.since);
    for (const edge of behind.get(from) ?? []) reached.push(edge);
  }
  /** @param {readonly Edge[]} all @returns {Queue[]} */
  const queuesOf = (all = [], depth = 1) =>
    [...Map.groupBy(all, ({ wanted }) => wanted)].map(([{ name, slots }, edges]) => {
      const unknown = edges.reduce((sum, { from }) => sum + from.unknown, 0);
      const waits = edges.map(({ from }) => ({
        party: from.party,
        holds: depth < LINES_MAX ? queuesOf(behind.get(from), depth + 1) : [],
      }));
      return { name, slots, waits, unknown };
    });
  const queues = queuesOf(first);
  const names = [...new Set(first.map(({ name }) => name))];
  return { holder: first[0]?.party, names, circle, queues, count, oldestMs };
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
