/**
 * Checks a cluster's queueing guarantees: FIFO order, no grant after a rejection, and no lost wake-ups.
 *
 * Only provable violations are reported. Clients do not know their queue position, so an observer records
 * when each request was seen waiting; any request sent after that is behind it. Tokens are cluster-wide
 * revisions, so they give the order of grants. Times are milliseconds on one monotonic clock.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import { COMPATIBLE_MODES } from "./compatible_modes.ts";
import type { RequestRecord } from "./history.ts";

/** The timeline of one request. */
export interface QueuedRequest extends RequestRecord {
  /** Identifies the request to the observer. */
  readonly id: string;
  readonly names: readonly string[];
  readonly mode: Mode;
  readonly sentMs: number;
  /** Infinity until the response arrives. */
  answeredMs: number;
  /** The granted token for each name. */
  tokens?: ReadonlyMap<string, number>;
  /** For a request that timed out or was aborted, the earliest time it could have left the queue. */
  leftMs?: number;
  /**
   * When the wait timeout elapses and the request may be dequeued. If its daemon dies before reporting the
   * timeout, the client retries elsewhere and joins the back of the queue.
   */
  patienceEndsMs?: number;
  /** Why it was not granted. */
  error?: string;
  /** When the release or the rejection was confirmed. */
  freeMs: number;
}

/** A lock event received by the observer. */
export interface Observation {
  readonly what: "waiting" | "granted";
  readonly id: string;
  /** Set for grants. */
  readonly token?: number | undefined;
  readonly seenMs: number;
}

export interface QueueHistory {
  readonly wishes: QueuedRequest[];
  readonly sightings: Observation[];
  /** Intervals with injected faults, during which latency is not guaranteed. */
  readonly troubles: { readonly fromMs: number; toMs: number }[];
}

/** Waiting this long for a free lock, excluding fault intervals, counts as a lost wake-up. */
const FORGOTTEN_MS = 10_000;

/** Returns the violations in a history that ends at `nowMs`. */
export function checkQueues(history: QueueHistory, nowMs: number): string[] {
  const queued = new Map<string, number>();
  for (const { what, id, seenMs } of history.sightings) {
    if (what === "waiting" && !queued.has(id)) queued.set(id, seenMs);
  }
  const byName = new Map<string, QueuedRequest[]>();
  for (const wish of history.wishes) {
    for (const name of wish.names) {
      const others = byName.get(name);
      if (others) others.push(wish);
      else byName.set(name, [wish]);
    }
  }
  return [
    ...[...byName].flatMap(([name, wishes]) => checkOrder(name, wishes, queued)),
    ...checkPhantoms(history),
    ...checkLostWakeups(history, byName, { queued, nowMs }),
  ];
}

/** Checks that no request overtakes an earlier conflicting request. */
function checkOrder(
  name: string,
  wishes: readonly QueuedRequest[],
  queued: ReadonlyMap<string, number>,
): string[] {
  const sent = wishes.filter(({ tokens }) => tokens).sort((one, other) => one.sentMs - other.sentMs);
  return wishes.flatMap((first) => {
    const queuedMs = queued.get(first.id);
    if (queuedMs === undefined) return [];
    const token = first.tokens?.get(name);
    const { answeredMs, patienceEndsMs = Infinity } = first;
    const mayHaveLeftMs = answeredMs > patienceEndsMs ? patienceEndsMs : Infinity;
    const passed = (later: QueuedRequest) =>
      later.answeredMs <= mayHaveLeftMs &&
      (token === undefined
        ? later.answeredMs < (first.leftMs ?? (first.answeredMs === Infinity ? Infinity : 0))
        : (later.tokens?.get(name) ?? Infinity) < token);
    return sent.slice(after(sent, queuedMs)).filter((later) => conflict(first, later) && passed(later))
      .map((later) => `${formatRequest(later)} passed ${formatRequest(first)}`);
  });
}

/**
 * Checks that no request is granted after its rejection. A grant is provably later if its token exceeds that
 * of a request sent after the rejection.
 */
function checkPhantoms({ wishes, sightings, troubles }: QueueHistory): string[] {
  const byId = new Map(wishes.map((wish) => [wish.id, wish]));
  const sent = wishes.filter(({ tokens }) => tokens).sort((one, other) => one.sentMs - other.sentMs);
  // Suffix minimum of the tokens, in send order.
  const least = new Array<number>(sent.length + 1).fill(Infinity);
  for (let index = sent.length - 1; index >= 0; index--) {
    least[index] = Math.min(least[index + 1] ?? Infinity, ...sent[index]?.tokens?.values() ?? []);
  }
  return sightings.flatMap(({ what, id, token }) => {
    const wish = byId.get(id);
    if (what !== "granted" || !wish || wish.leftMs === undefined || token === undefined) return [];
    // During a fault, an unreachable client may be granted an abandoned request, and releases it on
    // reconnect.
    const isTroubled = troubles.some(({ fromMs, toMs }) => fromMs <= wish.answeredMs && wish.sentMs <= toMs);
    const isLater = (least[after(sent, wish.answeredMs)] ?? Infinity) < token;
    return isLater && !isTroubled ? [`${formatRequest(wish)} was granted token ${token} after that`] : [];
  });
}

/** Checks that a waiter is granted once every request that could be ahead of it has finished. */
function checkLostWakeups(
  { wishes, troubles }: QueueHistory,
  byName: ReadonlyMap<string, readonly QueuedRequest[]>,
  { queued, nowMs }: { readonly queued: ReadonlyMap<string, number>; readonly nowMs: number },
): string[] {
  return wishes.flatMap((wish) => {
    const queuedMs = queued.get(wish.id);
    if (queuedMs === undefined) return [];
    const ahead = wish.names.flatMap((name) => byName.get(name) ?? [])
      .filter((other) => other !== wish && other.sentMs <= queuedMs && conflict(other, wish));
    const turnMs = Math.max(queuedMs, ...ahead.map(({ freeMs }) => freeMs));
    const endMs = Math.min(wish.leftMs ?? wish.answeredMs, nowMs);
    const troubledMs = troubles.reduce((sum, { fromMs, toMs }) => {
      return sum + Math.max(0, Math.min(toMs, endMs) - Math.max(fromMs, turnMs));
    }, 0);
    if (endMs - turnMs - troubledMs <= FORGOTTEN_MS) return [];
    return [`${formatRequest(wish)} was forgotten from ${turnMs.toFixed(1)} to ${endMs.toFixed(1)} ms`];
  });
}

/** Returns the index of the first request sent after `ms`. */
function after(sorted: readonly QueuedRequest[], ms: number): number {
  let [low, high] = [0, sorted.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((sorted[middle]?.sentMs ?? Infinity) > ms) high = middle;
    else low = middle + 1;
  }
  return low;
}

function conflict(one: QueuedRequest, other: QueuedRequest): boolean {
  return !COMPATIBLE_MODES[one.mode].includes(other.mode);
}

function formatRequest({ id, what, tokens, sentMs, answeredMs }: QueuedRequest): string {
  const came = tokens ? `tokens ${[...tokens.values()]}` : "no lock";
  return `request ${id} (${what}; ${sentMs.toFixed(1)} to ${answeredMs.toFixed(1)} ms, ${came})`;
}
