/**
 * Leader election. The candidate that holds the exclusive lock on a name is the leader, and the other
 * candidates wait in the order of their priority, and then of their arrival.
 *
 * ```text
 * CAMPAIGNING → LEADING      [lead]  the lock was granted
 * LEADING     → CAMPAIGNING  [lead]  the lock was lost, or the body has returned
 * CAMPAIGNING, LEADING → ENDED       the signal was aborted, the client was closed, or the body failed
 * ```
 *
 * The leader publishes its value (such as its address) in the lock's `reason`, so observers see it atomically
 * with the grant. A stored lock value would not work: it can be set only after the grant, so it would briefly
 * show the previous leader's value.
 *
 * Sources: etcd, `client/v3/concurrency/election.go`; Kubernetes, `client-go/tools/leaderelection`.
 *
 * @module
 */
import { checkWhenRead, childController, onAbort } from "./abort.ts";
import { IDLE_CLOCK, RUNTIME_CLOCK } from "./clock.ts";
import { isSettledFirst } from "./connection.ts";
import { ConnectionError, invalidRequest, LockError } from "./errors.ts";
import { backoffMs, pause, PERMANENT_CODES as PERMANENT_CONNECT_CODES } from "./failover.ts";
import type { AcquireOptions, Lock } from "./lock.ts";
import { RESPONSE_MS } from "./response_waits.ts";
import { markFailed, markInUse, ON_RELEASE, releaseQuietly } from "./session_lock.ts";
import type { ErrorCode } from "../protocol/codes.ts";
import { type Duration, durationMs } from "../protocol/duration.ts";
import { LIFE_MS_MAX } from "../protocol/limits.ts";
import type { ClientProfile, EventName, Guarantee, NameReport } from "../protocol/messages.ts";
import type { Watch, WatchOptions } from "./watch.ts";

/** Options for {@link lead}. */
export interface LeadOptions
  extends Pick<AcquireOptions, "labels" | "owner" | "maxHold" | "onYield" | "onExpiring"> {
  /**
   * Prefers this candidate to those with a lower priority (-1,000 to 1,000) when the next leader is chosen.
   * It never deposes a leader. Default: 0.
   */
  readonly priority?: number | undefined;
  /**
   * A value for observers of {@link leader}, such as this leader's address. At most 256 bytes. Stored as the
   * lock's `reason`, and defaults to the client's `reason`.
   */
  readonly value?: string | undefined;
  /**
   * The longest time until another candidate takes over from a leader that has crashed, frozen or been cut
   * off. The leader outlasts a server outage of about half this time. At least 1.5 s. Default: 15 s.
   */
  readonly failover?: Duration | undefined;
  /** Leaves the election. During a term, aborts `term.signal` and waits for `body` to settle. */
  readonly signal?: AbortSignal | undefined;
}

/** The names of all {@link LeadOptions}. */
export const LEAD_OPTIONS = [
  "value",
  "signal",
  "labels",
  "owner",
  "failover",
  "priority",
  "maxHold",
  "onYield",
  "onExpiring",
] as const;

/** One uninterrupted period of leadership. */
export interface Term {
  /** Aborts when the lock is lost or released, or when the candidate leaves the election. */
  readonly signal: AbortSignal;
  /**
   * A fencing token greater than that of every previous leader. Send it with writes to protected resources,
   * and with the reads that those writes depend on.
   */
  readonly token: number;
  readonly lock: Lock;
}

/** Runs while the candidate leads. */
export type TermBody = (term: Term) => unknown;

/**
 * Minimum time from the start of a term to the next campaign. Prevents a busy loop if `body` returns
 * immediately.
 */
const TERM_MS_MIN = 1_000;

/** As long as the default of a Kubernetes Lease. */
export const FAILOVER_MS_DEFAULT = 15_000;
export const FAILOVER_MS_MIN = 1_500;
/** A leader renews its lock this many times per `failover`. */
const RENEWALS_PER_FAILOVER = 15;

/**
 * Divides `failover` into the TTL of the leader's lock and the interval between its renewals.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(termTimes(), { ttlMs: 14_000, renewEveryMs: 1_000 });
 * ```
 *
 * @throws {InvalidRequestError} if `failover` is invalid.
 */
export function termTimes(failover: Duration = FAILOVER_MS_DEFAULT): { ttlMs: number; renewEveryMs: number } {
  const failoverMs = durationMs(failover) ?? NaN;
  if (!(failoverMs >= FAILOVER_MS_MIN && failoverMs <= LIFE_MS_MAX)) {
    const expected = `a duration such as "15s", from ${FAILOVER_MS_MIN} ms to 366 days`;
    throw invalidRequest(`Invalid option "failover": expected ${expected}, got ${JSON.stringify(failover)}.`);
  }
  const renewEveryMs = Math.ceil(failoverMs / RENEWALS_PER_FAILOVER);
  return { ttlMs: Math.floor(failoverMs - renewEveryMs), renewEveryMs };
}

/** Acquire errors for which retrying cannot help. */
const PERMANENT_CODES: ReadonlySet<ErrorCode> = new Set(["BAD_REQUEST", "DENIED", "UNSUPPORTED", "DEADLOCK"]);

/** The part of `Client` that elections use. */
interface ElectionClient {
  readonly closed: Promise<unknown>;
  readonly guarantee: Guarantee | undefined;
  acquire(name: string, options: AcquireOptions): Promise<Lock>;
  who(name: string): Promise<NameReport>;
  watch(prefix: string, options: WatchOptions): Watch;
}

/** See `Client.lead`. */
export async function lead(
  client: ElectionClient,
  name: string,
  { value: reason, signal, failover, ...options }: LeadOptions,
  body: TermBody,
): Promise<void> {
  const { ttlMs: ttl, renewEveryMs } = termTimes(failover);
  const ending = childController(signal);
  let failure: ConnectionError | null = null;
  const closed = closedSignal(client);
  const end = () => {
    failure = closed.reason;
    ending.abort(failure);
  };
  const unlisten = onAbort(closed, end);
  if (closed.aborted) end();
  try {
    for (;;) {
      const lock = await campaign(client, name, {
        ...options,
        kind: "leader",
        reason,
        ttl,
        renewEveryMs,
        signal: ending.signal,
      });
      if (lock === undefined) break;
      const sinceMs = RUNTIME_CLOCK.now();
      await runTerm(lock, ending.signal, body);
      await pause(RUNTIME_CLOCK, sinceMs + TERM_MS_MIN - RUNTIME_CLOCK.now(), ending.signal);
    }
  } finally {
    unlisten();
    ending.abort();
  }
  if (failure !== null) throw failure;
}

const CLOSED = new WeakMap<Promise<unknown>, AbortSignal>();

/**
 * Exposes `client.closed` as a signal. Promise callbacks cannot be removed, so they would leak per campaign.
 */
function closedSignal(client: ElectionClient): AbortSignal {
  const known = CLOSED.get(client.closed);
  if (known) return known;
  const controller = new AbortController();
  CLOSED.set(client.closed, controller.signal);
  void client.closed.then((error) => controller.abort(error));
  return controller.signal;
}

/** Waits for the lock, retrying through outages. Resolves to undefined if `signal` aborts. */
async function campaign(
  client: ElectionClient,
  name: string,
  options: AcquireOptions & { readonly signal: AbortSignal },
): Promise<Lock | undefined> {
  const { signal } = options;
  for (let failures = 0; !signal.aborted; failures++) {
    try {
      return await client.acquire(name, options);
    } catch (error) {
      if (signal.aborted) break;
      // A client that has never connected is misconfigured if the servers reject it.
      if (!client.guarantee && error instanceof LockError && PERMANENT_CONNECT_CODES.has(error.code)) {
        throw error;
      }
      // Retry other connection errors. If one is permanent, the client closes itself, which aborts `signal`.
      const isTransient = error instanceof LockError && !PERMANENT_CODES.has(error.code);
      if (!isTransient && !(error instanceof ConnectionError)) throw error;
      await pause(RUNTIME_CLOCK, backoffMs(failures, Math.random()), signal);
    }
  }
  return undefined;
}

/** Runs `body` until it ends, and releases the lock. */
async function runTerm(lock: Lock, ending: AbortSignal, body: TermBody): Promise<void> {
  const controller = new AbortController();
  const { signal } = controller;
  const unlisten = [lock.signal, ending].map((source) => {
    const end = () => controller.abort(source.reason);
    if (source.aborted) end();
    return onAbort(source, end);
  });
  ON_RELEASE.set(lock, () => {
    controller.abort(
      new LockError({
        code: "NOT_HELD",
        message: `Leadership of "${lock.name}" ended: the lock was released.`,
      }),
    );
  });
  // Reading `lock.held` checks for expiry, which aborts the lock's signal and therefore the term's.
  checkWhenRead(signal, () => void lock.held);
  markInUse(lock);
  try {
    if (!signal.aborted) await body({ signal, token: lock.token, lock });
  } catch (error) {
    // Errors are expected once the term is aborted. But if `body` released the lock itself, report real
    // failures.
    const isAbort = signal.aborted && (error === signal.reason || Object(error).name === "AbortError");
    if (!isAbort && !lock.signal.aborted && !ending.aborted) {
      markFailed(lock);
      throw error;
    }
  } finally {
    ON_RELEASE.delete(lock);
    for (const each of unlisten) each();
    const released = releaseQuietly(lock);
    // After an abort, wait only briefly. If the server is unreachable, the release is sent on reconnect.
    if (
      await isSettledFirst(released, ending) ||
      await isSettledFirst(released, AbortSignal.timeout(RESPONSE_MS))
    ) await released;
  }
}

/** The leader of a name. */
export interface Leader {
  /** The name, host and process id that the leader's client reported. */
  readonly client: ClientProfile;
  /** Start of the term, in Unix milliseconds on the server's clock. */
  readonly since: number;
  /** The leader's fencing token, if known. */
  readonly token: number | undefined;
  /** The `value` that the leader passed to {@link lead}, such as its address. */
  readonly value: string | undefined;
}

/** How soon to repeat a query for the leader that has failed. */
const RETRY_MS = 1_000;

/** Events that concern only waiters, and so cannot change the leader. */
const WAITER_EVENTS: ReadonlySet<EventName> = new Set(["waiting", "abandoned"]);

/** See `Client.leader`. */
export async function* leader(
  client: ElectionClient,
  name: string,
  options: WatchOptions = {},
): AsyncGenerator<Leader | null, void, undefined> {
  const watch = client.watch(name, options);
  let isOver = false;
  let hasChanged = false;
  let wake = () => {};
  const reading = (async () => {
    for await (const event of watch) {
      // The watch matches by prefix, so skip other names as well as waiter events.
      if (event.event !== "resync" && (event.name !== name || WAITER_EVENTS.has(event.event))) continue;
      hasChanged = true;
      wake();
    }
  })().finally(() => {
    isOver = true;
    wake();
  });
  reading.catch(() => {});
  try {
    let reported: Leader | null | undefined;
    const { signal } = options;
    // An abort must end the stream even while the server is unreachable.
    if (await isSettledFirst(watch.ready, signal)) await watch.ready;
    while (!isOver && !signal?.aborted) {
      hasChanged = false;
      const finding = fetchLeader(client, name);
      if (!await isSettledFirst(finding, signal)) break;
      const found = await finding;
      if (found !== undefined && (reported === undefined || termOf(found) !== termOf(reported))) {
        reported = found;
        yield found;
      }
      if (hasChanged || isOver) continue;
      const changed = new Promise<void>((resolve) => wake = resolve);
      const cancel = found === undefined ? IDLE_CLOCK.after(RETRY_MS, wake) : () => {};
      await changed;
      cancel();
    }
    await reading;
  } finally {
    await watch.return();
  }
}

/** Returns a comparison key for a term. Prefers the token, because `since` can differ between daemons. */
function termOf(leader: Leader | null): string {
  return JSON.stringify(leader && { ...leader, since: leader.token ?? leader.since });
}

/** Returns the leader, or null when there is none; undefined while no server or store can be reached. */
async function fetchLeader(client: ElectionClient, name: string): Promise<Leader | null | undefined> {
  let report: NameReport;
  try {
    report = await client.who(name);
  } catch (error) {
    // If the client has closed, the watch reports that error.
    if (error instanceof ConnectionError) return undefined;
    // The access key may be mid-rotation, so the client keeps reconnecting.
    if (error instanceof LockError && error.code === "UNAUTHENTICATED") return undefined;
    throw error;
  }
  const party = report.held.find(({ mode }) => mode === "EX");
  if (!party) return null;
  const { client: profile = {}, since, token, reason: value } = party;
  return { client: profile, since, token, value };
}
