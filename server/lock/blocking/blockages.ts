/**
 * Traces every blocked request to the obstacle at the root of its chain, and groups the requests by that root
 * [P-209]. Each request is attributed to one blocker, so that no request is counted twice.
 *
 * @module
 */
import { getOrCreate, take } from "../../runtime/portable.ts";
import { type LockRequest, requestOf, waitEntriesOf, type Waiter } from "../request.ts";
import type { LockTable } from "../table.ts";
import { type CycleStep, isAnyOf, waitsOf } from "../wait_graph.ts";
import { blockingRequestOf, type IsPaused, isStandby, type Obstacle, obstacleOf } from "./obstacle.ts";
import type { Streak } from "./turned_away.ts";

/** A queue counts as stuck once it has not moved for this long. */
export const STUCK_MS = 10_000;
/** A wait of this length is reported even if its queue moves. The alert DistrilockOldestWait fires then. */
export const LONG_WAIT_MS = 300_000;

/**
 * A search blocks the daemon, so it traces only this many waits, and only the front of a long queue. The rest
 * of such a queue counts for the same root as its last traced wait.
 */
export const TRACED_MAX = 10_000;
const TRACED_PER_QUEUE_MAX = 1_000;
/** Once half of the waits have been traced, so that many other names still get their turn. */
const TRACED_PER_QUEUE_MIN = 2;

/** A waiting request. */
export interface Wait {
  readonly waiter: Waiter;
  readonly obstacle: Obstacle;
  /** The wait that must end before this one can. */
  ahead: Wait | undefined;
  readonly behind: Wait[];
  /** How many waiters follow in its queue without having been traced. */
  untracedCount: number;
}

/** The requests behind one root. */
export interface Blockage {
  /** The root, once for each request or streak that it blocks directly. Empty for a cycle. */
  readonly obstacles: Obstacle[];
  readonly cycle: readonly CycleStep[];
  /** The waits that the root blocks directly, or those of the cycle. */
  readonly waits: Wait[];
  readonly streaks: Streak[];
}

export type BlockageSource = Pick<
  LockTable,
  "resources" | "waiterCount" | "nestedWaits" | "lastingCycleSteps"
>;

/** Returns the blockages that are stuck. */
export function findBlockages(
  table: BlockageSource,
  streaks: readonly Streak[],
  { isPaused, now }: { readonly isPaused: IsPaused; readonly now: number },
): Blockage[] {
  const cycles = table.lastingCycleSteps(now);
  const graph = new WaitForest(table, isPaused, cycles.flat().map(({ waiter }) => waiter));
  const lasting = cycles.map((cycle) => graph.cutAt(cycle));
  const blockages = [...graph.cutCycles()];
  const byWait = new Map(
    [...lasting, ...blockages].flatMap((each) => each.waits.map((wait) => [wait, each])),
  );
  const byRoot = new Map<string, Blockage>();
  const blockageOf = (obstacle: Obstacle) => {
    const blockage = getOrCreate(byRoot, rootKeyOf(obstacle), (): Blockage => {
      return { obstacles: [], cycle: [], waits: [], streaks: [] };
    });
    blockage.obstacles.push(obstacle);
    return blockage;
  };
  for (const wait of graph.waits.values()) {
    if (wait.ahead) wait.ahead.behind.push(wait);
    else if (!byWait.has(wait) && hasRoot(wait.obstacle)) {
      const blockage = blockageOf(wait.obstacle);
      blockage.waits.push(wait);
      byWait.set(wait, blockage);
    }
  }
  for (const streak of streaks) {
    const root = graph.rootBehind(streak.obstacle);
    if (root) byWait.get(root)?.streaks.push(streak);
    else if (hasRoot(streak.obstacle)) blockageOf(streak.obstacle).streaks.push(streak);
  }
  return [...lasting, ...[...blockages, ...byRoot.values()].filter((blockage) => isStuck(blockage, now))];
}

/** Yields the waits of a blockage depth first, so that each is followed by the requests that it blocks. */
export function* allWaitsOf({ waits }: Blockage): Generator<readonly [wait: Wait, depth: number]> {
  const stack = waits.map((wait) => [wait, 0] as readonly [Wait, number]).reverse();
  for (let next; (next = stack.pop());) {
    yield next;
    const [{ behind }, depth] = next;
    for (let index = behind.length - 1; index >= 0; index--) stack.push([behind[index]!, depth + 1]);
  }
}

/** False behind a standby, or behind a waiter whose client is absent and which is about to be passed. */
function hasRoot({ entries: [entry] }: Obstacle): boolean {
  return entry?.request.state !== "waiting";
}

/** The locks of one owner, or of one session without owners, are a single root. */
function rootKeyOf(obstacle: Obstacle): string {
  const lock = blockingRequestOf(obstacle);
  if (lock) return `lock ${lock.session.id} ${lock.owner ?? ""}`;
  return obstacle.cause === "pause" ? "pause" : `${obstacle.cause} ${obstacle.name}`;
}

function isStuck({ obstacles: [first], waits, streaks }: Blockage, now: number): boolean {
  // Only an operator can help a request that exceeds a limit.
  if (first?.cause === "limit") return true;
  const slots = first?.entries[0]?.resource.all.heldSlots(first.name) ?? [];
  const slotGrantedMs = [...slots].reduce(
    (latest, { request }) => Math.max(latest, request.sinceMs),
    -Infinity,
  );
  const hasStalled = ({ waiter, obstacle }: Wait) => {
    // A long wait behind a series of short holds is ordinary queueing.
    const holders = obstacle.entries.filter(({ request }) => request.state === "held");
    const movedMs = Math.max(waiter.sinceMs, slotGrantedMs, ...holders.map(({ request }) => request.sinceMs));
    return now - movedMs >= STUCK_MS || now - waiter.sinceMs >= LONG_WAIT_MS;
  };
  return waits.some(hasStalled) ||
    streaks.some(({ sinceMs, refusals }) => refusals.at(-1)!.atMs - sinceMs >= STUCK_MS);
}

/**
 * Returns the waiters to trace in order of arrival, and the last of each cut queue with the number behind it.
 */
function selectWaiters(
  table: BlockageSource,
  required: readonly Waiter[],
): { readonly waiters: Waiter[]; readonly cutQueues: (readonly [last: Waiter, count: number])[] } {
  const selected = new Set(required);
  const cutQueues: (readonly [Waiter, number])[] = [];
  for (const resource of table.waiterCount > 0 ? table.resources.values() : []) {
    if (!resource.isAwaited) continue;
    if (selected.size >= TRACED_MAX) break;
    const countMax = selected.size < TRACED_MAX / 2 ? TRACED_PER_QUEUE_MAX : TRACED_PER_QUEUE_MIN;
    for (const conversion of take(resource.conversions, countMax)) selected.add(conversion);
    const front = take(resource.queue?.inOrder() ?? [], countMax).map(({ request }) => request);
    for (const request of front) selected.add(request);
    if (resource.waiting > front.length) cutQueues.push([front.at(-1)!, resource.waiting - front.length]);
  }
  const waiters = [...selected]
    .filter((waiter) => requestOf(waiter).session.presence === "present" && !isStandby(waiter));
  return { waiters: waiters.sort((one, other) => one.arrival - other.arrival), cutQueues };
}

/** The waits of a table, each of which points to at most one wait ahead of it. */
class WaitForest {
  readonly waits = new Map<Waiter, Wait>();
  readonly #table: BlockageSource;
  /** The waits of the sessions that have exactly one. */
  readonly #onlyWaits = new Map<object, Waiter>();
  readonly #roots = new Map<Wait, Wait>();

  constructor(table: BlockageSource, isPaused: IsPaused, required: readonly Waiter[]) {
    this.#table = table;
    const { waiters, cutQueues } = selectWaiters(table, required);
    for (const waiter of waiters) {
      const { session } = requestOf(waiter);
      if (session.waiterCount === 1) this.#onlyWaits.set(session, waiter);
    }
    const isRunning = (blocker: LockRequest) => this.#waiterOf(blocker) === undefined;
    for (const waiter of waiters) {
      const obstacle = obstacleOf(waiter, isPaused, isRunning);
      this.waits.set(waiter, { waiter, obstacle, ahead: undefined, behind: [], untracedCount: 0 });
    }
    // A request for several names is in several queues, which must not each count it.
    for (const [last, count] of cutQueues) {
      const wait = this.waits.get(last);
      if (wait) wait.untracedCount = Math.max(wait.untracedCount, count);
    }
    for (const wait of this.waits.values()) {
      // An any-of request can be granted although this blocker never moves.
      const ahead = isAnyOf(wait.waiter) ? undefined : this.#waitAt(wait.obstacle);
      // A client that waits for its own lock is usually running several tasks.
      if (ahead !== wait) wait.ahead = ahead;
    }
  }

  /** Makes the waits of a cycle a root, and returns its blockage. */
  cutAt(cycle: readonly CycleStep[]): Blockage {
    const waits = cycle.flatMap(({ waiter }) => this.waits.get(waiter) ?? []);
    for (const wait of waits) wait.ahead = undefined;
    return { obstacles: [], cycle, waits, streaks: [] };
  }

  /** Cuts the remaining cycles, which are those of clients that do not declare their enclosing locks. */
  *cutCycles(): Generator<Blockage> {
    const visitedFrom = new Map<Wait, Wait>();
    for (const start of this.waits.values()) {
      const trail: Wait[] = [];
      let wait: Wait | undefined = start;
      for (; wait && !visitedFrom.has(wait); wait = wait.ahead) {
        visitedFrom.set(wait, start);
        trail.push(wait);
      }
      if (!wait || trail.length === 0 || visitedFrom.get(wait) !== start) continue;
      const members = trail.slice(trail.indexOf(wait));
      yield this.cutAt(members.map(({ waiter, obstacle }) => ({ waiter, blocker: obstacle.entries[0]! })));
    }
  }

  /** Returns the first wait of the chain that an obstacle is part of, if its holder is waiting too. */
  rootBehind(obstacle: Obstacle): Wait | undefined {
    const trail: Wait[] = [];
    let wait = this.#waitAt(obstacle);
    for (; wait?.ahead && !this.#roots.has(wait); wait = wait.ahead) trail.push(wait);
    const root = wait && (this.#roots.get(wait) ?? wait);
    for (const each of trail) this.#roots.set(each, root!);
    return root;
  }

  #waitAt(obstacle: Obstacle): Wait | undefined {
    const blocker = blockingRequestOf(obstacle);
    const waiter = blocker && this.#waiterOf(blocker);
    return waiter && this.waits.get(waiter);
  }

  /** Returns the wait that keeps a blocker from finishing. */
  #waiterOf(blocker: LockRequest): Waiter | undefined {
    if (blocker.state === "waiting") return blocker;
    for (const declared of waitsOf(blocker)) return declared;
    for (const nested of this.#table.nestedWaits.inside(blocker)) return nested;
    // Most programs set no owner. A client with several waits, or with a lock that it has got after its wait
    // began, is running several tasks, so no single wait holds it up.
    const only = blocker.owner === undefined ? this.#onlyWaits.get(blocker.session) : undefined;
    if (!only || only.sinceMs < blocker.sinceMs || requestOf(only).owner !== undefined) return undefined;
    const isForSameName = waitEntriesOf(only).some(({ resource }) => resource === blocker.entry.resource);
    return isForSameName ? undefined : only;
  }
}
