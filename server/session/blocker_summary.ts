/**
 * The one answer to "who is in the way?" [P-209]. `status`, the metrics and the web UI all read it.
 *
 * @module
 */
import { BLOCKED_REQUESTS_MAX, BLOCKERS_MAX, CYCLE_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { BlockedRequest, Blocker } from "../../client/protocol/messages.ts";
import type { Visibility } from "../auth/redaction.ts";
import { allWaitsOf, type Blockage, findBlockages, TRACED_MAX } from "../lock/blocking/blockages.ts";
import { type IsPaused, nameAt, type Obstacle } from "../lock/blocking/obstacle.ts";
import { type Streak, TurnedAway } from "../lock/blocking/turned_away.ts";
import { requestOf, waitEntriesOf, type Waiter } from "../lock/request.ts";
import { describeCycle, partyOf } from "../lock/responses.ts";
import { slotsOf } from "../lock/slots.ts";
import { getOrCreate } from "../runtime/portable.ts";
import type { Sessions } from "./sessions.ts";

/** A search takes up to 10 µs for each wait. Its result is reused for fifty times as long. */
const REUSE_MS_PER_WAIT = 0.5;
const REUSE_MS_MIN = 50;

export interface BlockerList {
  readonly blockers: readonly Blocker[];
  /** How many blockers the caller may see, including those that did not fit. */
  readonly blockerCount: number;
}

/** The waits of a blockage for one name, which is the unit of a permission. */
interface Tally {
  count: number;
  sinceMs: number;
  readonly first: { readonly waiter: Waiter; readonly depth: number; readonly order: number }[];
}

interface Tallied extends Blockage {
  readonly tallies: ReadonlyMap<string, Tally>;
}

/** What one caller may see of a blockage. */
interface View {
  readonly blockage: Blockage;
  readonly tallies: readonly (readonly [name: string, tally: Tally])[];
  readonly streaks: readonly Streak[];
  readonly waitingCount: number;
  readonly refusedCount: number;
  readonly sinceMs: number;
}

export class BlockerSummary {
  readonly #sessions: Sessions;
  readonly #isPaused: IsPaused;
  readonly #turnedAway: TurnedAway;
  #found: readonly Tallied[] = [];
  #reuseUntilMs = -Infinity;

  constructor(sessions: Sessions) {
    this.#sessions = sessions;
    this.#isPaused = (name, kind) => sessions.store.pauseTextFor(name, kind) !== undefined;
    this.#turnedAway = new TurnedAway(sessions.clock, this.#isPaused);
    sessions.store.table.observe(this.#turnedAway);
  }

  /**
   * Returns the blockers of the requests that a caller may see: cycles first, then by how many they block.
   */
  list(mayRead: Visibility): BlockerList {
    const isCycle = ({ blockage }: View) => Number(blockage.cycle.length > 0);
    const views = this.#blockages().flatMap((blockage) => viewOf(blockage, mayRead) ?? []).sort((
      one,
      other,
    ) =>
      isCycle(other) - isCycle(one) || other.waitingCount - one.waitingCount || one.sinceMs - other.sinceMs
    );
    const blockers = views.slice(0, BLOCKERS_MAX).map((view) => this.#describe(view, mayRead));
    return { blockers, blockerCount: views.length };
  }

  /** Returns the refusals of all blockers, for the metrics. */
  streaks(): Streak[] {
    return this.#blockages().flatMap(({ streaks }) => streaks);
  }

  #blockages(): readonly Tallied[] {
    const { store: { table }, clock } = this.#sessions;
    const now = clock.now();
    if (now < this.#reuseUntilMs) return this.#found;
    const streaks = this.#turnedAway.current();
    const found = findBlockages(table, streaks, { isPaused: this.#isPaused, now }).map(tallied);
    const reuseMs = Math.min(table.waiterCount + streaks.length, TRACED_MAX) * REUSE_MS_PER_WAIT;
    const isReused = reuseMs >= REUSE_MS_MIN;
    this.#found = isReused ? found : [];
    this.#reuseUntilMs = isReused ? now + reuseMs : -Infinity;
    return found;
  }

  #describe(view: View, mayRead: Visibility): Blocker {
    const { blockage: { obstacles, cycle }, waitingCount, refusedCount, sinceMs } = view;
    const { epochMs } = this.#sessions.store;
    const readable = obstacles.filter(({ name }) => mayRead(name));
    const members = describeCycle(cycle.slice(0, CYCLE_PARTIES_MAX), epochMs)
      .filter(({ name, path = name }) => mayRead(name) && mayRead(path));
    return {
      cause: cycle.length > 0 ? "cycle" : readable[0]?.cause ?? "hidden",
      names: readable.slice(0, BLOCKED_REQUESTS_MAX).map(({ name }) => name),
      ...readable[0] && this.#describeObstacle(readable[0]),
      ...cycle.length > 0 && { cycle: members },
      since: Math.round(epochMs + sinceMs),
      waitingCount,
      refusedCount,
      requests: this.#requestsOf(view),
    };
  }

  #describeObstacle({ cause, name, entries: [entry] }: Obstacle): Partial<Blocker> {
    const { store: { table: { resources }, epochMs }, withGrace } = this.#sessions;
    const slots = slotsOf(resources, name);
    const limit = resources.limits.get(name);
    const isLimited = limit && (cause === "limit" || limit.slots < (slots ?? 0));
    return {
      ...entry?.request.state === "held" && { holder: withGrace(partyOf(entry, epochMs)) },
      ...slots !== undefined && { slots },
      ...isLimited && { limit: limit.slots, limitedAt: limit.at, limitedBy: limit.by },
    };
  }

  /** Lists the first waits, and then the latest refusal of each other client. */
  #requestsOf({ tallies, streaks }: View): BlockedRequest[] {
    const { epochMs } = this.#sessions.store;
    const describe = (waiter: Waiter, name: string) => {
      const [request, entries] = [requestOf(waiter), waitEntriesOf(waiter)];
      const entry = entries.find((each) => nameAt(request, each) === name) ?? entries[0]!;
      return { ...partyOf(entry, epochMs), name, since: Math.round(epochMs + waiter.sinceMs) };
    };
    const requests: BlockedRequest[] = tallies.slice(0, BLOCKED_REQUESTS_MAX)
      .flatMap(([name, { first }]) => first.map((each) => ({ ...each, name })))
      .sort((one, other) => one.order - other.order).slice(0, BLOCKED_REQUESTS_MAX)
      .map(({ waiter, name, depth }) => ({ ...describe(waiter, name), depth }));
    const refusals = streaks.slice(0, BLOCKED_REQUESTS_MAX)
      .flatMap(({ obstacle: { requested }, refusals }) => refusals.map((each) => ({ ...each, requested })))
      .sort((one, other) => other.atMs - one.atMs);
    for (const { waiter, requested, atMs } of refusals) {
      const refused = { ...describe(waiter, requested), depth: 0, refusedAt: Math.round(epochMs + atMs) };
      const isListed = requests.some(({ session, name }) =>
        session === refused.session && name === requested
      );
      if (!isListed && requests.length < BLOCKED_REQUESTS_MAX) requests.push(refused);
    }
    return requests;
  }
}

function tallied(blockage: Blockage): Tallied {
  const tallies = new Map<string, Tally>();
  let order = 0;
  for (const [{ waiter, obstacle, untracedCount }, depth] of allWaitsOf(blockage)) {
    const tally = getOrCreate(tallies, obstacle.requested, () => ({
      count: 0,
      sinceMs: Infinity,
      first: [],
    }));
    if (tally.count < BLOCKED_REQUESTS_MAX) tally.first.push({ waiter, depth, order: order++ });
    tally.count += 1 + untracedCount;
    tally.sinceMs = Math.min(tally.sinceMs, waiter.sinceMs);
  }
  const obstacles = [...new Map(blockage.obstacles.map((each) => [each.name, each])).values()];
  return { ...blockage, obstacles, tallies };
}

/** Returns undefined if the caller may read none of the blocked names. */
function viewOf(blockage: Tallied, mayRead: Visibility): View | undefined {
  const tallies = [...blockage.tallies].filter(([name]) => mayRead(name));
  const streaks = blockage.streaks.filter(({ obstacle }) => mayRead(obstacle.requested));
  if (tallies.length + streaks.length === 0) return undefined;
  let [waitingCount, refusedCount, sinceMs] = [0, 0, Infinity];
  for (const [, tally] of tallies) {
    waitingCount += tally.count;
    sinceMs = Math.min(sinceMs, tally.sinceMs);
  }
  for (const { count, firstMs } of streaks) {
    refusedCount += count;
    sinceMs = Math.min(sinceMs, firstMs);
  }
  return { blockage, tallies, streaks, waitingCount, refusedCount, sinceMs };
}
