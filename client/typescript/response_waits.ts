/**
 * Limits how long the client waits for a server that does not respond.
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import { type Clock, keepingAlive } from "./clock.ts";
import type { Requests } from "./connection.ts";
import { type LockError, notConnected, sentence } from "./errors.ts";
import type { ConvertOptions } from "./lock.ts";
import { TransientMap } from "./transient_map.ts";
import type { InMs } from "../protocol/duration.ts";

/** The part of `Session` that waiting for a response depends on. */
export interface WaitingSession {
  readonly clock: Clock;
  readonly requests: Requests;
  readonly isConnected: boolean;
  /** Whether the session has a timer running, so that another one keeps nothing alive for longer. */
  readonly hasTimer: boolean;
  /** The error from the most recent rejected resume, if any. */
  readonly refusal: LockError | undefined;
}

/**
 * How long to wait for a response after `wait` expires: 1 s for the server ([I-17] in
 * `docs/internals/invariants.md`) and 1 s for the network.
 */
export const RESPONSE_MS = 2_000;
/** Long enough for the event loop to read the responses that have already arrived. */
const READ_MS = 100;

/**
 * Limits waits to {@link RESPONSE_MS}. All waits share one timer, which keeps running after a wait has ended,
 * because a timer for each release would add a third to the CPU time per lock.
 */
export class BriefWaits {
  readonly #session: Pick<WaitingSession, "clock" | "hasTimer">;
  /** The deadline of each wait, earliest first. */
  readonly #deadlines = new TransientMap<() => void, number>();
  #disarm: (() => void) | undefined;

  constructor(session: Pick<WaitingSession, "clock" | "hasTimer">) {
    this.#session = session;
  }

  /** Settles like `promise` or, if that is still pending at the deadline, like the result of `onDeadline`. */
  wait(promise: Promise<void>, onDeadline: () => Promise<void> | void): Promise<void> {
    return new Promise((resolve, reject) => {
      const expire = () => resolve(onDeadline());
      this.#deadlines.set(expire, this.#session.clock.now() + RESPONSE_MS);
      if (!this.#disarm) this.#arm();
      promise.then(() => {
        this.#remove(expire);
        resolve();
      }, (error) => {
        this.#remove(expire);
        reject(error);
      });
    });
  }

  #remove(expire: () => void): void {
    this.#deadlines.delete(expire);
    this.stopIfIdle();
  }

  /** Stops the timer if nothing needs it. Call it when the session ends. */
  stopIfIdle(): void {
    if (this.#deadlines.size > 0 || this.#session.hasTimer) return;
    this.#disarm?.();
    this.#disarm = undefined;
  }

  /**
   * Sets the timer for the first wait, in two steps. After the event loop was blocked, an overdue timer can
   * run before the response is read. A block would then return its result although its lock was broken.
   */
  #arm(): void {
    const { clock } = this.#session;
    const [deadlineMs] = this.#deadlines.values();
    this.#disarm = undefined;
    if (deadlineMs === undefined) return;
    this.#disarm = clock.after(Math.max(0, deadlineMs - READ_MS - clock.now()), () => {
      const untilMs = clock.now() + READ_MS;
      this.#disarm = clock.after(READ_MS, () => this.#expire(untilMs));
    });
  }

  #expire(untilMs: number): void {
    for (const [expire, deadlineMs] of this.#deadlines) {
      if (deadlineMs > untilMs) break;
      this.#deadlines.delete(expire);
      expire();
    }
    this.#arm();
  }
}

/**
 * Waits for a blocking request, enforcing `wait` and `signal` on the client side. Resolves to undefined if
 * the caller should await the response. On timeout or abort, calls `withdraw` and resolves to the error to
 * throw. After an abort, the result includes the outcome of `withdraw` if it arrived in time.
 */
export async function waitOrCancel<T>(
  session: WaitingSession,
  { id, response }: { readonly id?: number; readonly response: Promise<unknown> },
  { wait, signal, withdraw }: InMs<ConvertOptions> & { readonly withdraw?: () => Promise<T> },
): Promise<{ readonly reason: unknown; readonly withdrawn?: T | undefined } | undefined> {
  const { clock, requests } = session;
  let isOverdue = false;
  let onOverdue!: () => void;
  let unlisten!: () => void;
  const woken = new Promise<void>((resolve) => {
    const wake = onOverdue = () => resolve();
    response.then(wake, wake);
    unlisten = onAbort(signal, wake);
    if (signal?.aborted) wake();
  });
  let stop = () => {};
  // Extend the deadline while the server is making progress on a backlog. This applies to `wait: 0`, and to a
  // request held back by flow control until the server has read it. An abort stops the extensions.
  const canExtend = wait === 0 || requests.isQueued(id);
  const poll = (readBefore: number) => {
    const readCount = canExtend ? requests.readCount(wait === 0 ? undefined : id) : 0;
    // Never time out on the first poll: the event loop may have been blocked with the response still unread.
    isOverdue = readCount === readBefore || (readBefore >= 0 && !!signal?.aborted);
    if (isOverdue) onOverdue();
    else stop = clock.after(RESPONSE_MS / 2, () => poll(readCount));
  };
  if (typeof wait === "number" && wait >= 0) stop = clock.after(wait + RESPONSE_MS / 2, () => poll(-1));
  try {
    await keepingAlive(clock, woken);
    if (!isOverdue && !signal?.aborted) return undefined;
    const withdrawn = withdraw?.();
    if (signal?.aborted) {
      // Await the cancel like a `wait: 0` request, but not beyond the original deadline.
      const overdue = new AbortController();
      onOverdue = () => overdue.abort();
      const isConfirmed = withdrawn && !isOverdue && session.isConnected &&
        !await waitOrCancel(session, { response: withdrawn }, { wait: 0, signal: overdue.signal });
      return { reason: signal.reason, withdrawn: isConfirmed ? await withdrawn : undefined };
    }
  } finally {
    stop();
    unlisten();
  }
  // Create the error here rather than in the timer, so that its stack trace includes the caller.
  const { code, message: why } = session.refusal?.code === "UNAUTHENTICATED"
    ? session.refusal
    : { code: "UNREACHABLE", message: "the server is not responding" } as const;
  const message = sentence(`Lock not acquired within ${wait} ms: ${why}`);
  return { reason: notConnected(message, { code }) };
}
