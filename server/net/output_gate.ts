/**
 * Enforces the safety rule: *every output waits for a commit that began after the output was computed*. The
 * only exception is an early release [P-200]. All transports pass any other output through
 * {@link OutputGate.hold}. The journal takes a {@link OutputGate.mark} before each commit, and releases up to
 * that mark once the commit has succeeded. In etcd a commit is a transaction, which also confirms the term,
 * and in a local directory it is a write. See `docs/internals/design/journal.md#the-output-gate`.
 *
 * The gate also decides when a commit is needed. In a database, where commits are expensive, background
 * output waits for the next heartbeat, and a change without output waits briefly for another commit.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import { unavailable } from "../runtime/refusal.ts";
import type { Term } from "../store/election.ts";

/** How often held outputs are checked against their deadlines. */
const SWEEP_INTERVAL_MS = 100;
/** How long a change without output waits. The next acquire usually follows a release sooner. */
const CARRY_MS = 5;

/** A frame, response or chunk of a stream. Exactly one of its methods is called, once. */
export interface Output {
  /** When to give up on the confirmation, or Infinity. */
  readonly dueMs: number;
  /** Whether it only says that the session is alive, and so need not wait for other sessions' changes. */
  readonly isPong?: boolean | undefined;
  /** Whether it can wait for the term's next heartbeat, if there are any. */
  readonly isBackground?: boolean | undefined;
  deliver(): void;
  /** Called when the output is overdue, or the gate has closed. Its changes may still be committed. */
  giveUp(fault: Fault): void;
}

export interface OutputGateOptions {
  readonly clock: Clock;
  readonly timers: Timers;
  /** Runs work that may produce output. */
  readonly batch: (work: () => void) => void;
  readonly term: Pick<Term, "wake" | "outage" | "heartbeat">;
}

export class OutputGate {
  readonly #options: OutputGateOptions;
  /** In order. An output that has left early leaves a hole, so that marks stay valid. */
  #held: (Output | undefined)[] = [];
  /** The number of outputs before the first in `#held`. */
  #offset = 0;
  #isClosed = false;
  readonly #sweep: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#giveUpOverdue(now) };
  readonly #carry: Task = { dueMs: Infinity, heapIndex: -1, run: () => this.#options.term.wake() };

  constructor(options: OutputGateOptions) {
    this.#options = options;
  }

  /** Whether no output will ever be delivered, because the daemon is not active. */
  get isClosed(): boolean {
    return this.#isClosed;
  }

  /** Whether output is known to be stuck, so that a new client had better try another daemon. */
  get isStalled(): boolean {
    return this.#isClosed || this.#options.term.outage !== undefined;
  }

  /** Whether a response that may be forgotten can be sent without waiting here [P-200]. */
  get allowsEarlyOutput(): boolean {
    return !this.#isClosed && this.#options.term.heartbeat?.isRecent === true;
  }

  /** The error that replaces an output. */
  get fault(): Fault {
    return unavailable(this.#options.term.outage ?? "the store is slow to respond.");
  }

  /** Delivers an output once it is confirmed. Call it in a batch. */
  hold(output: Output): void {
    if (this.#isClosed) return output.giveUp(this.fault);
    const { clock, timers, term } = this.#options;
    this.#held.push(output);
    if (this.#sweep.heapIndex === -1) timers.set(this.#sweep, clock.now() + SWEEP_INTERVAL_MS);
    if (!output.isBackground || !term.heartbeat) term.wake();
  }

  /** Requests a commit of changes that have no output, such as a new wait. Call it in a batch. */
  requestCommit(): void {
    const { clock, timers, term } = this.#options;
    if (!term.heartbeat) term.wake();
    else if (this.#carry.heapIndex === -1) timers.set(this.#carry, clock.now() + CARRY_MS);
  }

  /** Notes that a commit has taken all changes so far. */
  onCommit(): void {
    this.#options.timers.set(this.#carry, Infinity);
  }

  /** Resolves when the output so far is confirmed, or to an error after `timeoutMs`. */
  confirmed(timeoutMs: number): Promise<Fault | undefined> {
    const { clock, batch } = this.#options;
    return new Promise((resolve) => {
      batch(() =>
        this.hold({ dueMs: clock.now() + timeoutMs, deliver: () => resolve(undefined), giveUp: resolve })
      );
    });
  }

  /** Identifies the outputs so far. */
  get mark(): number {
    return this.#offset + this.#held.length;
  }

  /** Delivers the outputs before `mark`, because everything that they depend on is committed. */
  release(mark: number): void {
    assert(mark <= this.mark, "a transaction confirms only output that existed when it was sent");
    if (mark <= this.#offset) return;
    const confirmed = this.#held.splice(0, mark - this.#offset);
    this.#offset = mark;
    const now = this.#options.clock.now();
    this.#options.batch(() => {
      for (const output of confirmed) {
        if (output && output.dueMs < now) output.giveUp(this.fault);
        else output?.deliver();
      }
    });
  }

  /** Delivers the pongs before `mark`, because the term is confirmed although the store accepts no writes. */
  releasePongs(mark: number): void {
    this.#options.batch(() => {
      for (const pong of this.#take(mark, ({ isPong }) => isPong === true)) pong.deliver();
    });
  }

  /** Gives up on all present and future outputs. */
  close(): void {
    this.#isClosed = true;
    this.#options.timers.set(this.#sweep, Infinity);
    this.#options.timers.set(this.#carry, Infinity);
    const held = this.#take(this.mark, () => true);
    this.#options.batch(() => held.forEach((output) => output.giveUp(this.fault)));
  }

  #giveUpOverdue(now: number): void {
    for (const output of this.#take(this.mark, ({ dueMs }) => dueMs <= now)) output.giveUp(this.fault);
    if (this.#held.length > 0) this.#options.timers.set(this.#sweep, now + SWEEP_INTERVAL_MS);
  }

  /** Removes and returns the selected outputs before `mark`. */
  #take(mark: number, isSelected: (output: Output) => boolean): Output[] {
    const held = this.#held;
    const taken: Output[] = [];
    for (let index = 0; index < mark - this.#offset; index++) {
      const output = held[index];
      if (!output || !isSelected(output)) continue;
      taken.push(output);
      held[index] = undefined;
    }
    const first = held.findIndex((output) => output !== undefined);
    const holes = first === -1 ? held.length : first;
    this.#held = held.slice(holes);
    this.#offset += holes;
    return taken;
  }
}
