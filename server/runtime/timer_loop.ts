/**
 * Runs a service's {@link Timers} with one timer of the runtime.
 *
 * @module
 */
import { Alarm } from "./alarm.ts";
import type { Clock } from "./clock.ts";
import type { Timers } from "./deadlines.ts";
import type { IoPoll } from "./io_poll.ts";

export interface TimerLoopOptions {
  readonly clock: Clock;
  readonly timers: Timers;
  readonly poll: IoPoll;
  /** Runs work that may produce output, and then calls {@link TimerLoop.arm}. */
  readonly batch: (work: () => void) => void;
}

export class TimerLoop {
  readonly #options: TimerLoopOptions;
  readonly #alarm: Alarm;
  /** Whether the alarm is suspended until the event loop has polled for I/O. */
  #isAwaitingPoll = false;
  /** The state of the batch that {@link wake} requests. */
  #wakeState: "idle" | "scheduled" | "stopped" = "idle";

  constructor(options: TimerLoopOptions) {
    this.#options = options;
    this.#alarm = new Alarm(() => options.clock.now(), () => void this.#onAlarm());
  }

  /** Follows the next deadline, which any batch can change. */
  arm(): void {
    if (!this.#isAwaitingPoll) this.#alarm.set(this.#options.timers.nextMs());
  }

  /** Schedules a batch with the work that is due. Multiple calls are coalesced. */
  wake(): void {
    if (this.#wakeState !== "idle") return;
    this.#wakeState = "scheduled";
    queueMicrotask(() => {
      this.#wakeState = "idle";
      this.#runDue();
    });
  }

  stop(): void {
    this.#alarm.stop();
    this.#wakeState = "stopped";
  }

  #runDue(): void {
    const { batch, timers, clock } = this.#options;
    batch(() => timers.run(clock.now()));
  }

  /**
   * Runs due work. If more is already due, waits for an I/O poll first, because the runtime would otherwise
   * run due timers back to back and starve the sockets.
   */
  async #onAlarm(): Promise<void> {
    const { batch, timers, clock, poll } = this.#options;
    this.#runDue();
    if (timers.nextMs() > clock.now()) return;
    this.#alarm.stop();
    this.#isAwaitingPoll = true;
    await poll.next();
    this.#isAwaitingPoll = false;
    batch(() => {});
  }
}
