/**
 * Leadership: of all candidates for a name, the one that holds its lock leads. The others wait for it, first
 * in, first out.
 *
 * ```text
 * CAMPAIGNING → LEADING      [lead]  the lock was granted
 * LEADING     → CAMPAIGNING  [lead]  the lock was lost, or the body has returned
 * CAMPAIGNING, LEADING → ENDED       the signal was aborted, the client was closed, or the body failed
 * ```
 *
 * What a leader tells others, such as its address, is the `reason` of its lock. So it arrives together with
 * the news of the grant. The value block of the name is for the next holder: it is set after the grant, and
 * at first still has the text of the previous leader.
 *
 * Sources: etcd, `client/v3/concurrency/election.go`; Kubernetes, `client-go/tools/leaderelection`.
 *
 * @module
 */
import { abortingWith, checkWhenRead, onAbort } from "./abort.ts";
import { IDLE_CLOCK, RUNTIME_CLOCK } from "./clock.ts";
import { isSettledFirst } from "./connection.ts";
import { ConnectionError, LockError } from "./errors.ts";
import { backoffMs, pause } from "./failover.ts";
import { type AcquireOptions, ANSWER_MS, type Lock, ON_RELEASE } from "./lock.ts";
import type { ErrorCode } from "./protocol/codes.ts";
import type { ClientProfile, EventName, Guarantee, NameReport } from "./protocol/messages.ts";
import type { Watch, WatchOptions } from "./watch.ts";

/** Options of {@link lead}. */
export interface LeadOptions
  extends Pick<AcquireOptions, "labels" | "owner" | "ttl" | "maxHold" | "onYield" | "onExpiring"> {
  /**
   * What {@link leader} tells others of this leader, such as its address: at most 256 bytes. It is the
   * `reason` of the lock. Default: the `reason` of the client.
   */
  readonly value?: string | undefined;
  /** Ends the campaign. During a term it aborts the signal of the term, and the campaign ends with `body`. */
  readonly signal?: AbortSignal | undefined;
}

/** The names of all {@link LeadOptions}. */
export const LEAD_OPTIONS = [
  "value",
  "signal",
  "labels",
  "owner",
  "ttl",
  "maxHold",
  "onYield",
  "onExpiring",
] as const;

/** The time for which a candidate leads. */
export interface Term {
  /** Aborts when the lock is lost, as `lock.signal` does, or released; and when the campaign has to end. */
  readonly signal: AbortSignal;
  /**
   * The fencing token: greater than that of every earlier leader. What the leader writes to should check it.
   */
  readonly token: number;
  readonly lock: Lock;
}

/** Runs while the candidate leads. */
export type TermBody = (term: Term) => unknown;

/** Shortest time from one term to the next campaign, in milliseconds: a body may return at once. */
const TERM_MS_MIN = 1_000;

/** Codes of a refusal that the next request would get, too. */
const LASTING_CODES: ReadonlySet<ErrorCode> = new Set(["BAD_REQUEST", "DENIED", "UNSUPPORTED", "DEADLOCK"]);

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
  { value: reason, signal, ...options }: LeadOptions,
  body: TermBody,
): Promise<void> {
  const ending = abortingWith(signal);
  let failure: ConnectionError | null = null;
  const closed = closedSignal(client);
  const end = () => ending.abort(failure = closed.reason);
  const unlisten = onAbort(closed, end);
  if (closed.aborted) end();
  try {
    for (;;) {
      const lock = await campaign(client, name, { ...options, reason, signal: ending.signal });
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

const CLOSED = new WeakMap<ElectionClient, AbortSignal>();

/** Returns a signal that aborts with the result of `client.closed`. A promise would keep all listeners. */
function closedSignal(client: ElectionClient): AbortSignal {
  if (!CLOSED.has(client)) {
    const controller = new AbortController();
    CLOSED.set(client, controller.signal);
    void client.closed.then((error) => controller.abort(error));
  }
  return CLOSED.get(client)!;
}

/** Waits for the lock, also while no server can grant it. Resolves to undefined when `signal` aborts. */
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
      // Without a session the client itself decides whether trying again is useless, and then it is closed.
      const isPassing = error instanceof LockError && !LASTING_CODES.has(error.code);
      if (!isPassing && !(error instanceof ConnectionError)) throw error;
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
      new LockError({ code: "NOT_HELD", message: `Cannot lead ${lock.name}: it was released` }),
    );
  });
  // A lock that expired by the clock aborts its signal when it is asked, and this one with it.
  checkWhenRead(signal, () => void lock.held);
  try {
    if (!signal.aborted) await body({ signal, token: lock.token, lock });
  } catch (error) {
    // After the end of a term, an error is how its work stopped. But a body may fail after its own release.
    const isAbort = signal.aborted && (error === signal.reason || Object(error).name === "AbortError");
    if (!isAbort && !lock.signal.aborted && !ending.aborted) throw error;
  } finally {
    ON_RELEASE.delete(lock);
    for (const each of unlisten) each();
    const released = lock[Symbol.asyncDispose]();
    // After an abort, a server that is away is told when it is back.
    if (
      await isSettledFirst(released, ending) ||
      await isSettledFirst(released, AbortSignal.timeout(ANSWER_MS))
    ) await released;
  }
}

/** The leader of a name. */
export interface Leader {
  /** The name, host and process id of its client, as far as it told them. */
  readonly client: ClientProfile;
  /** When it began to lead, in milliseconds since 1970 by the server's clock. */
  readonly since: number;
  /** Its fencing token. */
  readonly token: number | undefined;
  /** The `value` of {@link lead}: for example its address. */
  readonly value: string | undefined;
}

/**
 * Time between two looks at a name whose lock may be held at another daemon, which tells of no events, in
 * milliseconds.
 */
const LOOK_MS = 1_000;

/** Events of candidates that do not lead. */
const WAITS: ReadonlySet<EventName> = new Set(["waiting", "gave-up"]);

/** See `Client.leader`. */
export async function* leader(
  client: ElectionClient,
  name: string,
  options: WatchOptions = {},
): AsyncGenerator<Leader | null, void, undefined> {
  const watch = client.watch(name, options);
  let isOver = false;
  let hasNews = false;
  let wake = () => {};
  const reading = (async () => {
    for await (const event of watch) {
      // Other names may begin with this one, and those that wait change nothing.
      if (event.event !== "resync" && (event.name !== name || WAITS.has(event.event))) continue;
      hasNews = true;
      wake();
    }
  })().finally(() => {
    isOver = true;
    wake();
  });
  reading.catch(() => {});
  try {
    let told: Leader | null | undefined;
    const { signal } = options;
    // An abort ends the stream also while the server is away.
    if (await isSettledFirst(watch.ready, signal)) await watch.ready;
    while (!isOver && !signal?.aborted) {
      hasNews = false;
      const finding = leaderNow(client, name);
      if (!await isSettledFirst(finding, signal)) break;
      const found = await finding;
      if (found !== undefined && (told === undefined || termOf(found) !== termOf(told))) yield told = found;
      if (hasNews || isOver) continue;
      const news = new Promise<void>((resolve) => wake = resolve);
      const isTold = client.guarantee === "quorum" && found !== undefined;
      const cancel = isTold ? () => {} : IDLE_CLOCK.after(LOOK_MS, wake);
      await news;
      cancel();
    }
    await reading;
  } finally {
    await watch.return();
  }
}

/** Identifies a term, by its token if that is known: `since` depends on a daemon and its clock. */
function termOf(leader: Leader | null): string {
  return JSON.stringify(leader && { ...leader, since: leader.token ?? leader.since });
}

/** Returns the leader, or null when there is none; undefined while no server or store can be reached. */
async function leaderNow(client: ElectionClient, name: string): Promise<Leader | null | undefined> {
  let report: NameReport;
  try {
    report = await client.who(name);
  } catch (error) {
    // The watch tells of the end of the client.
    const isPassing = error instanceof LockError && error.code === "STORE_UNAVAILABLE";
    if (isPassing || error instanceof ConnectionError) return undefined;
    throw error;
  }
  const { held, outsideHolder } = report;
  const party = [...held, outsideHolder].find((one) => one?.mode === "EX");
  if (!party) return null;
  const { client: profile = {}, since, token, reason: value } = party;
  return { client: profile, since, token, value };
}
