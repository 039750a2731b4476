/**
 * The workload for cluster stress tests: random clients, pairs that pass a lock back and forth, and an
 * observer, all recording one history.
 *
 * @module
 */
import {
  type Client,
  ConnectionError,
  type Lock,
  LockBusyError,
  LockError,
  type Mode,
} from "../../client/mod.ts";
import { checkHistory, type History, type Hold } from "./history.ts";
import { checkQueues, type QueuedRequest, type QueueHistory } from "./queue_history.ts";
import { oneOf, type Random } from "./random.ts";

/** The prefix of all lock names. */
const PREFIX = "storm/";
const NAMES = ["storm/a", "storm/b", "storm/c", "storm/d"] as const;
const MODES = ["EX", "EX", "PW", "PR", "PR", "CW", "CR", "NL"] as const satisfies Mode[];
const KINDS = ["try", "wait", "abort", "stay", "stay", "two", "convert"] as const;
const HOLD_MS_MAX = 4;
const WAIT_MS_MAX = 200;
/** Maximum hold time in a handover pair: roughly the time the partner needs to queue. */
const RELAY_MS_MAX = 12;
/** Error codes that are expected during injected faults. */
const FAILURES = new Set([
  "STORE_UNAVAILABLE",
  "SESSION_GONE",
  "DRAINING",
  "CANCELLED",
  "NOT_HELD",
  "DEADLOCK",
]);

interface Request {
  readonly names: readonly [string, ...string[]];
  readonly mode: Mode;
  readonly kind: typeof KINDS[number];
}

/** Runs the workload until it is stopped. */
export class StormWorkload {
  readonly history: History = { holds: [], requests: [] };
  readonly queues: QueueHistory = { requests: [], observations: [], faultIntervals: [] };
  /** Failure counts by error code. */
  readonly failures = new Map<string, number>();
  isOver = false;
  readonly #random: Random;

  constructor(random: Random) {
    this.#random = random;
  }

  /** Makes one request after another. */
  async play(client: Client): Promise<void> {
    while (!this.isOver) await this.#request(client);
  }

  /** Passes a lock between two clients. No other client uses the lock, so a lost wake-up hangs forever. */
  async relay(one: Client, other: Client, name: string): Promise<void> {
    const request: Request = { names: [`${PREFIX}${name}`], mode: "EX", kind: "stay" };
    let [runner, next] = [one, other];
    let held = await this.#take(runner, request);
    while (!this.isOver || held) {
      const taking = this.isOver ? undefined : this.#take(next, request);
      await pause(this.#random(RELAY_MS_MAX));
      if (held) await this.#release(held);
      held = await taking;
      [runner, next] = [next, runner];
    }
  }

  /** Records waits and grants until `signal` aborts. */
  async observe(client: Client, signal: AbortSignal): Promise<void> {
    for await (const event of client.watch(PREFIX, { signal })) {
      if (event.event !== "waiting" && event.event !== "granted") continue;
      const { reason: id = "", token } = event.party;
      this.queues.observations.push({ what: event.event, id, token, observedMs: performance.now() });
    }
  }

  /** Records a fault interval around `work`, which must resolve only after recovery. */
  async duringFault<T>(work: () => Promise<T>): Promise<T> {
    const interval = { fromMs: performance.now(), toMs: Infinity };
    this.queues.faultIntervals.push(interval);
    try {
      return await work();
    } finally {
      interval.toMs = performance.now();
    }
  }

  /** Returns the violations in the recorded history. */
  faults(): string[] {
    return [...checkHistory(this.history), ...checkQueues(this.queues, performance.now())];
  }

  /** Returns the longest gap between grants in an interval. */
  gapMs(fromMs: number, toMs: number): number {
    const times = this.history.holds.map(({ fromMs }) => fromMs).filter((ms) => ms >= fromMs && ms <= toMs);
    const all = [fromMs, ...times.toSorted((one, other) => one - other), toMs];
    return Math.round(Math.max(...all.map((ms, at) => ms - (all[at - 1] ?? ms))));
  }

  async #request(client: Client): Promise<void> {
    const random = this.#random;
    const [name, mode, kind] = [oneOf(random, NAMES), oneOf(random, MODES), oneOf(random, KINDS)];
    const other = oneOf(random, NAMES);
    const names: Request["names"] = kind === "two" && other !== name ? [name, other] : [name];
    const held = await this.#take(client, { names, mode, kind });
    if (!held) return;
    await pause(random(HOLD_MS_MAX));
    if (kind === "convert") await this.#convert(held);
    await this.#release(held);
  }

  /** Requests a lock and records the outcome. */
  async #take(client: Client, request: Request): Promise<Held | undefined> {
    const { names, mode, kind } = request;
    const { history, queues } = this;
    const record: QueuedRequest = {
      id: `${history.requests.length}`,
      what: `${kind} ${names} in ${mode}`,
      outcomes: 0,
      names,
      mode,
      sentMs: performance.now(),
      respondedMs: Infinity,
      freeMs: Infinity,
    };
    history.requests.push(record);
    queues.requests.push(record);
    const lock = await this.#acquire(client, request, record);
    record.outcomes++;
    record.respondedMs = performance.now();
    if (!lock) {
      record.freeMs = record.respondedMs;
      return undefined;
    }
    record.tokens = lock.tokens;
    delete record.leftMs;
    return {
      lock,
      record,
      holds: [...lock.tokens].map(([name, token]) => this.#hold(lock, name, { token })),
    };
  }

  async #release({ lock, record, holds }: Held): Promise<void> {
    for (const hold of holds) hold.toMs = Math.min(hold.toMs, performance.now());
    // Only count losses that occur before the release.
    for (const hold of holds) hold.lost = lock.signal.aborted;
    await this.#tolerate(() => lock.release());
    record.freeMs = performance.now();
  }

  async #convert({ lock, holds }: Held): Promise<void> {
    const before = holds[0]!;
    // Either mode may apply during the conversion, so only the weaker mode is guaranteed.
    const toMs = performance.now();
    const done = await this.#tolerate(() => lock.convert("PR", { wait: 50 }).then(() => true));
    before.toMs = Math.min(before.toMs, toMs);
    before.lost = lock.signal.aborted;
    if (!done || lock.signal.aborted) return;
    holds.push(this.#hold(lock, before.name, { token: lock.token, before }));
    await pause(1);
  }

  #hold(lock: Lock, name: string, of: Pick<Hold, "token" | "before">): Hold {
    const { mode, signal } = lock;
    const hold: Hold = {
      name,
      mode,
      ...of,
      lives: [],
      fromMs: performance.now(),
      toMs: Infinity,
      lost: false,
    };
    signal.addEventListener("abort", () => hold.toMs = Math.min(hold.toMs, performance.now()));
    if (signal.aborted) hold.toMs = hold.fromMs;
    this.history.holds.push(hold);
    return hold;
  }

  async #acquire(
    client: Client,
    { names, mode, kind }: Request,
    record: QueuedRequest,
  ): Promise<Lock | null | undefined> {
    const controller = new AbortController();
    const ms = 1 + this.#random(WAIT_MS_MAX);
    const { signal } = controller;
    const abort = () => {
      record.leftMs = performance.now();
      controller.abort();
    };
    const timer = kind === "abort" ? setTimeout(abort, ms) : undefined;
    const options = { mode, reason: record.id };
    if (kind === "wait") record.waitDeadlineMs = record.sentMs + ms;
    try {
      return await this.#tolerate(() => {
        if (kind === "try") return client.tryAcquire(names[0], options);
        if (kind === "wait") return client.acquire(names[0], { ...options, wait: ms });
        return client.acquire(names.length > 1 ? names : names[0] as string, { ...options, signal });
      }, (error) => {
        record.error = String(error);
        if (error instanceof LockBusyError) record.leftMs = record.sentMs + ms;
        else if (error !== signal.reason) delete record.leftMs;
        return signal.aborted && error === signal.reason;
      });
    } finally {
      clearTimeout(timer);
    }
  }

  /** Returns undefined on an expected failure. */
  async #tolerate<T>(
    work: () => Promise<T>,
    isExpected: (error: unknown) => boolean = () => false,
  ): Promise<T | undefined> {
    try {
      return await work();
    } catch (error) {
      if (isExpected(error)) return undefined;
      const code = error instanceof LockError ? error.code : "";
      const isTolerated = error instanceof LockBusyError || error instanceof ConnectionError ||
        FAILURES.has(code);
      if (!isTolerated) throw error;
      this.failures.set(code, (this.failures.get(code) ?? 0) + 1);
      if (code === "STORE_UNAVAILABLE" || error instanceof ConnectionError) await pause(20);
      return undefined;
    }
  }
}

interface Held {
  readonly lock: Lock;
  readonly record: QueuedRequest;
  readonly holds: Hold[];
}

export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
