/**
 * Finds the semaphores that can never move, because their holders wait for requests that need a slot
 * themselves [P-196].
 *
 * One cycle does not prove that, since any holder outside the cycle can still free a slot. A semaphore is
 * stuck if so many of its holders lead back to it that the first waiter would not fit even after all other
 * holders had released. A path may lead through another semaphore only if that is stuck too, so the search
 * begins with all candidates, and drops those that fail until none does.
 *
 * @module
 */
import { CYCLE_PARTIES_MAX } from "../../client/protocol/limits.ts";
import { type LockRequest, type QueueEntry, type Resource, waitEntriesOf, type Waiter } from "./request.ts";
import { firstInLine, isAboveLimit, sizeFor } from "./slots.ts";
import { BlockerWalk, type CycleStep, isAnyOf, SEARCH_STEPS_MAX, type Steps, trace } from "./wait_graph.ts";

/** Returns the waits that must end before a blocker can. */
export type Edges = (blocker: LockRequest) => readonly Waiter[];

/** How a holder waits for its own semaphore: through `steps`, and finally with `waiter`. */
interface Path {
  readonly holder: QueueEntry;
  readonly steps: readonly CycleStep[];
  readonly waiter: Waiter;
}

/** Returns one cycle for each stuck semaphore. A search that takes too many steps finds none. */
export function findStuckSemaphores(awaited: Iterable<Resource>, edges: Edges): CycleStep[][] {
  const stuck = new Set([...awaited].filter((semaphore) => {
    const waiting = holdersOf(semaphore).filter(({ request }) => edges(request).length > 0);
    return blocksFirstWaiter(semaphore, waiting.length);
  }));
  const search = new PathSearch(edges, stuck);
  for (;;) {
    const cycles: CycleStep[][] = [];
    const candidateCount = stuck.size;
    for (const semaphore of stuck) {
      const paths = holdersOf(semaphore).flatMap((holder) => search.from(holder, semaphore) ?? []);
      if (blocksFirstWaiter(semaphore, paths.length)) cycles.push(joinPaths(paths));
      else stuck.delete(semaphore);
    }
    if (stuck.size === candidateCount) return cycles;
  }
}

/** Returns one entry for each slot in use. */
function holdersOf({ all, name }: Resource): QueueEntry[] {
  return [...all.heldSlots(name) ?? []];
}

function blocksFirstWaiter(semaphore: Resource, slotCount: number): boolean {
  const first = firstInLine(semaphore)?.request;
  return first !== undefined && slotCount + first.requiredCount > sizeFor(first);
}

/** Returns the semaphore that a request waits for, unless only an operator's limit is in its way. */
function semaphoreOf(waiter: Waiter): Resource | undefined {
  const { request, resource } = waitEntriesOf(waiter)[0]!;
  return request.command.slots === undefined || isAboveLimit(request) ? undefined : resource;
}

/** Joins the paths into a ring, so that the report names every holder. Paths that merge appear once. */
function joinPaths(paths: readonly Path[]): CycleStep[] {
  const distinct = [...new Map(paths.map((path) => [path.waiter, path])).values()].slice(
    0,
    CYCLE_PARTIES_MAX,
  );
  return distinct.flatMap(({ steps, waiter }, index) => {
    return [...steps, { waiter, blocker: distinct[(index + 1) % distinct.length]!.holder }];
  });
}

/** Breadth-first searches that together pass at most {@link SEARCH_STEPS_MAX} blockers. */
class PathSearch {
  readonly #edges: Edges;
  readonly #stuck: ReadonlySet<Resource>;
  #stepCount = 0;

  constructor(edges: Edges, stuck: ReadonlySet<Resource>) {
    this.#edges = edges;
    this.#stuck = stuck;
  }

  /** Returns a shortest path from a holder to a waiter of its semaphore. */
  from(holder: QueueEntry, semaphore: Resource): Path | undefined {
    const frontier = new Set(this.#edges(holder.request));
    const steps: Steps = new Map();
    const walk = new BlockerWalk();
    // Set iteration also visits the waiters that the loop adds.
    for (const waiter of frontier) {
      if (semaphoreOf(waiter) === semaphore) {
        return { holder, steps: trace({ waiter, blocker: holder }, steps).slice(0, -1), waiter };
      }
      for (const blocker of this.#blockersOf(waiter, walk)) {
        if (++this.#stepCount > SEARCH_STEPS_MAX) break;
        for (const next of this.#edges(blocker.request).filter((each) => !frontier.has(each))) {
          steps.set(next, { from: waiter, blocker });
          frontier.add(next);
        }
      }
    }
    return undefined;
  }

  #blockersOf(waiter: Waiter, walk: BlockerWalk): Iterable<QueueEntry> {
    const other = semaphoreOf(waiter);
    if (other && this.#stuck.has(other)) return other.all.heldSlots(other.name) ?? [];
    return isAnyOf(waiter) ? [] : walk.of(waiter);
  }
}
