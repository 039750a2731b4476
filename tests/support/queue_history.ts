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
  respondedMs: number;
  /** The granted token for each name. */
  tokens?: ReadonlyMap<string, number>;
  /** For a request that timed out or was aborted, the earliest time it could have left the queue. */
  leftMs?: number;
  /**
   * When the wait timeout elapses and the request may be dequeued. If its daemon dies before reporting the
   * timeout, the client retries elsewhere and joins the back of the queue.
   */
  waitDeadlineMs?: number;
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
  readonly observedMs: number;
}

export interface QueueHistory {
  readonly requests: QueuedRequest[];
  readonly observations: Observation[];
  /** Intervals with injected faults, during which latency is not guaranteed. */
  readonly faultIntervals: { readonly fromMs: number; toMs: number }[];
}

/** Waiting this long for a free lock, excluding fault intervals, counts as a lost wake-up. */
const FORGOTTEN_MS = 10_000;

/** Returns the violations in a history that ends at `nowMs`. */
export function checkQueues(history: QueueHistory, nowMs: number): string[] {
  const queued = new Map<string, number>();
  for (const { what, id, observedMs } of history.observations) {
    if (what === "waiting" && !queued.has(id)) queued.set(id, observedMs);
  }
  const byName = new Map<string, QueuedRequest[]>();
  for (const record of history.requests) {
    for (const name of record.names) {
      byName.getOrInsert(name, []).push(record);
    }
  }
  return [
    ...[...byName].flatMap(([name, requests]) => checkOrder(name, requests, queued)),
    ...checkPhantoms(history),
    ...checkLostWakeups(history, byName, { queued, nowMs }),
  ];
}

/** Checks that no request overtakes an earlier conflicting request. */
function checkOrder(
  name: string,
  requests: readonly QueuedRequest[],
  queued: ReadonlyMap<string, number>,
): string[] {
  const sent = requests.filter(({ tokens }) => tokens).sort((one, other) => one.sentMs - other.sentMs);
  return requests.flatMap((first) => {
    const queuedMs = queued.get(first.id);
    if (queuedMs === undefined) return [];
    const token = first.tokens?.get(name);
    const { respondedMs, waitDeadlineMs = Infinity } = first;
    const mayHaveLeftMs = respondedMs > waitDeadlineMs ? waitDeadlineMs : Infinity;
    const passed = (later: QueuedRequest) => {
      if (later.respondedMs > mayHaveLeftMs) return false;
      if (token !== undefined) return (later.tokens?.get(name) ?? Infinity) < token;
      // The first request was never granted, so it counts only for as long as it was certainly queued.
      const queuedUntilMs = first.leftMs ?? (respondedMs === Infinity ? Infinity : 0);
      return later.respondedMs < queuedUntilMs;
    };
    return sent.slice(after(sent, queuedMs)).filter((later) => conflict(first, later) && passed(later))
      .map((later) => `${formatRequest(later)} passed ${formatRequest(first)}`);
  });
}

/**
 * Checks that no request is granted after its rejection. A grant is provably later if its token exceeds that
 * of a request sent after the rejection.
 */
function checkPhantoms({ requests, observations, faultIntervals }: QueueHistory): string[] {
  const byId = new Map(requests.map((record) => [record.id, record]));
  const sent = requests.filter(({ tokens }) => tokens).sort((one, other) => one.sentMs - other.sentMs);
  // Suffix minimum of the tokens, in send order.
  const least = new Array<number>(sent.length + 1).fill(Infinity);
  for (let index = sent.length - 1; index >= 0; index--) {
    least[index] = Math.min(least[index + 1] ?? Infinity, ...sent[index]?.tokens?.values() ?? []);
  }
  return observations.flatMap(({ what, id, token }) => {
    const record = byId.get(id);
    if (what !== "granted" || !record || record.leftMs === undefined || token === undefined) return [];
    // During a fault, an unreachable client may be granted an abandoned request, and releases it on
    // reconnect.
    const overlapsFault = faultIntervals.some(({ fromMs, toMs }) =>
      fromMs <= record.respondedMs && record.sentMs <= toMs
    );
    const isLater = (least[after(sent, record.respondedMs)] ?? Infinity) < token;
    return isLater && !overlapsFault
      ? [`${formatRequest(record)} was granted token ${token} after that`]
      : [];
  });
}

/** Checks that a waiter is granted once every request that could be ahead of it has finished. */
function checkLostWakeups(
  { requests, faultIntervals }: QueueHistory,
  byName: ReadonlyMap<string, readonly QueuedRequest[]>,
  { queued, nowMs }: { readonly queued: ReadonlyMap<string, number>; readonly nowMs: number },
): string[] {
  return requests.flatMap((record) => {
    const queuedMs = queued.get(record.id);
    if (queuedMs === undefined) return [];
    const ahead = record.names.flatMap((name) => byName.get(name) ?? [])
      .filter((other) => other !== record && other.sentMs <= queuedMs && conflict(other, record));
    const turnMs = Math.max(queuedMs, ...ahead.map(({ freeMs }) => freeMs));
    const endMs = Math.min(record.leftMs ?? record.respondedMs, nowMs);
    const faultMs = faultIntervals.reduce((sum, { fromMs, toMs }) => {
      return sum + Math.max(0, Math.min(toMs, endMs) - Math.max(fromMs, turnMs));
    }, 0);
    if (endMs - turnMs - faultMs <= FORGOTTEN_MS) return [];
    return [`${formatRequest(record)} was forgotten from ${turnMs.toFixed(1)} to ${endMs.toFixed(1)} ms`];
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

function formatRequest({ id, what, tokens, sentMs, respondedMs }: QueuedRequest): string {
  const outcome = tokens ? `tokens ${[...tokens.values()]}` : "no lock";
  return `request ${id} (${what}; ${sentMs.toFixed(1)} to ${respondedMs.toFixed(1)} ms, ${outcome})`;
}
