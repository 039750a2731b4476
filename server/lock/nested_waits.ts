/**
 * Finds deadlocks between nested requests [P-195].
 *
 * A nested request lists the locks that enclose it. Their holder does not release them while it waits for the
 * request, so each such lock is an edge of the wait-for graph: whoever waits for the lock also waits for the
 * request. Only nested requests carry this list, and only while they wait, so other locks cost nothing here.
 *
 * A client marks the enclosing locks that it can prove. A cycle of proven edges refuses the request that
 * closes it. Any other cycle may dissolve by itself, and is only reported if it lasts.
 *
 * @module
 */
import type { EnclosingLock } from "../../client/protocol/messages.ts";
import { getOrCreate } from "../runtime/portable.ts";
import type { SessionId } from "./commands.ts";
import {
  type LockRequest,
  requestOf,
  type Resource,
  type SessionLocks,
  waitEntriesOf,
  type Waiter,
} from "./request.ts";
import { type Edges, findStuckSemaphores } from "./stuck_semaphores.ts";
import {
  BlockerWalk,
  type CycleStep,
  isAnyOf,
  isDeadEnd,
  SEARCH_STEPS_MAX,
  type Steps,
  trace,
  waitsOf,
} from "./wait_graph.ts";

/** How long every wait of a cycle must have lasted before the cycle is reported. */
export const LASTING_CYCLE_MS = 5_000;
/** The most cycles in one report. */
const LASTING_CYCLES_MAX = 8;

/** The waits that have enclosing locks. */
export class NestedWaits {
  /** Whether a session is in its grace period. The table does not know that, so the dispatcher sets this. */
  isDetached: (session: SessionId) => boolean = () => false;
  readonly #sessions: Pick<ReadonlyMap<SessionId, SessionLocks>, "get">;
  readonly #waiters = new Set<Waiter>();
  /**
   * The waits inside each lock, with the reference that names the lock. The key is text, because a restart
   * can restore a wait before its enclosing lock.
   */
  readonly #byLock = new Map<string, Map<Waiter, EnclosingLock>>();

  constructor(sessions: Pick<ReadonlyMap<SessionId, SessionLocks>, "get">) {
    this.#sessions = sessions;
  }

  /** The number of nested waits. */
  get size(): number {
    return this.#waiters.size;
  }

  /** Records that a request or conversion begins to wait. */
  add(waiter: Waiter): void {
    if (waiter.enclosing === undefined) return;
    this.#waiters.add(waiter);
    for (const outer of waiter.enclosing) {
      getOrCreate(this.#byLock, keyOf(outer.session, outer.lock), () => new Map()).set(waiter, outer);
    }
  }

  /** Records that a wait is over. */
  remove(waiter: Waiter): void {
    if (waiter.enclosing === undefined) return;
    this.#waiters.delete(waiter);
    for (const { session, lock } of waiter.enclosing) {
      const key = keyOf(session, lock);
      const inside = this.#byLock.get(key);
      inside?.delete(waiter);
      if (inside?.size === 0) this.#byLock.delete(key);
    }
  }

  /** Whether any wait lists this lock as enclosing it. */
  encloses(lock: LockRequest): boolean {
    return this.#byLock.size > 0 && this.#byLock.has(keyOf(lock.session.id, lock.id));
  }

  /** Yields the waits inside a held lock. */
  *inside(lock: LockRequest, { mustBeProven = false } = {}): Generator<Waiter> {
    for (const [waiter, { proven }] of this.#byLock.get(keyOf(lock.session.id, lock.id)) ?? []) {
      // Otherwise a client could claim another subject's lock, and so make that subject's requests fail.
      const isSameSubject = requestOf(waiter).session.subject === lock.session.subject;
      if (isSameSubject && (proven || !mustBeProven)) yield waiter;
    }
  }

  /**
   * Returns the proven cycle that a blocked request or conversion would close, if any. A search that is too
   * long finds nothing: the client has not asked for it, so it must not cost the request its place.
   */
  findDeadlock(newcomer: Waiter): readonly CycleStep[] | undefined {
    if (newcomer.isTry || !newcomer.enclosing?.some(({ proven }) => proven)) return undefined;
    if (!this.#canBeWaitedFor(newcomer)) return undefined;
    this.add(newcomer);
    const edges: Edges = (blocker) => this.#provenWaits(blocker, newcomer);
    const cycle = isDeadEnd(newcomer, edges) ? undefined : new CycleSearch(edges).from(newcomer);
    this.remove(newcomer);
    return cycle;
  }

  /**
   * Returns some of the cycles, proven or not, in which every wait has lasted {@link LASTING_CYCLE_MS}. Those
   * of stuck semaphores come first.
   */
  lastingCycles(awaitedSemaphores: Iterable<Resource>, now: number): (readonly CycleStep[])[] {
    const isLasting = ({ sinceMs }: Waiter) => now - sinceMs >= LASTING_CYCLE_MS;
    const reported = new Set<Waiter>();
    const isCandidate = (waiter: Waiter) => isLasting(waiter) && !reported.has(waiter);
    const edges: Edges = (blocker) => this.#waitsOf(blocker, false).filter(isCandidate);
    const cycles: (readonly CycleStep[])[] = [];
    const report = (cycle: readonly CycleStep[]) => {
      cycles.push(cycle);
      for (const step of cycle) reported.add(step.waiter);
    };
    for (const cycle of findStuckSemaphores(awaitedSemaphores, edges)) {
      // Semaphores that wait for each other all find the same cycle.
      const isNew = cycle.every(({ waiter }) => !reported.has(waiter));
      if (isNew && cycles.length < LASTING_CYCLES_MAX) report(cycle);
    }
    const search = new CycleSearch(edges);
    for (const waiter of this.#waiters) {
      if (cycles.length === LASTING_CYCLES_MAX || search.isExhausted) break;
      const cycle = isCandidate(waiter) && this.#canBeWaitedFor(waiter) ? search.from(waiter) : undefined;
      if (cycle) report(cycle);
    }
    return cycles;
  }

  #waitsOf(blocker: LockRequest, mustBeProven: boolean): Waiter[] {
    if (blocker.state === "waiting") return [blocker];
    return [...waitsOf(blocker), ...this.inside(blocker, { mustBeProven })];
  }

  /** Returns the waits that keep `blocker` in the way for as long as `newcomer` would wait. */
  #provenWaits(blocker: LockRequest, newcomer: Waiter): Waiter[] {
    // The client of a detached session may be dead, and then its locks and waits end with its grace period.
    // If it resumes instead, the cycle is reported as lasting.
    if (this.isDetached(blocker.session.id)) return [];
    // A waiter that gives up first merely leaves the queue, and the others proceed.
    if (blocker.state === "waiting") return blocker.dueMs >= newcomer.dueMs ? [blocker] : [];
    // The lock ends at its maximum hold, or its holder may release it when asked to yield.
    if (blocker.command.maxHoldMs !== undefined || blocker.command.yieldNotice) return [];
    // A holder whose wait has a limit is prepared to fail, so a newcomer without one waits for that.
    const waits = this.#waitsOf(blocker, true).filter((waiter) =>
      !this.isDetached(requestOf(waiter).session.id)
    );
    return newcomer.dueMs === Infinity ? waits.filter(({ dueMs }) => dueMs === Infinity) : waits;
  }

  /** Whether anyone waits for an enclosing lock. If not, a hot inner lock's queue need not be searched. */
  #canBeWaitedFor(waiter: Waiter): boolean {
    const requested = new Set(waitEntriesOf(waiter).map(({ resource }) => resource));
    return (waiter.enclosing ?? []).some(({ session, lock }) => {
      const entries = this.#sessions.get(session as SessionId)?.held(lock)?.entries ?? [];
      return entries.some(({ resource }) => resource.isAwaited || requested.has(resource));
    });
  }
}

/** Breadth-first searches that together take at most {@link SEARCH_STEPS_MAX} steps. */
class CycleSearch {
  readonly #edges: Edges;
  #stepCount = 0;

  constructor(edges: Edges) {
    this.#edges = edges;
  }

  get isExhausted(): boolean {
    return this.#stepCount > SEARCH_STEPS_MAX;
  }

  /** Returns a shortest cycle through `start`. */
  from(start: Waiter): readonly CycleStep[] | undefined {
    const steps: Steps = new Map();
    const walk = new BlockerWalk();
    const frontier = [start];
    for (const waiter of frontier) {
      if (isAnyOf(waiter)) continue;
      for (const blocker of walk.of(waiter)) {
        const waits = this.#edges(blocker.request);
        if (waits.includes(start)) return trace({ waiter, blocker }, steps);
        this.#stepCount += 1 + waits.length;
        if (this.isExhausted) return undefined;
        for (const next of waits.filter((each) => !steps.has(each))) {
          steps.set(next, { from: waiter, blocker });
          frontier.push(next);
        }
      }
    }
    return undefined;
  }
}

/** The key is unambiguous because a lock id contains no space. */
function keyOf(session: string, lock: number): string {
  return `${session} ${lock}`;
}
