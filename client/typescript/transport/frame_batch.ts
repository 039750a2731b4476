/**
 * Collects outgoing frames into one write, because a system call costs more than a request.
 *
 * @module
 */

/** A batch of this many frames is written early, so that the server can work while the client continues. */
const FRAMES_MAX = 32;
/**
 * How many rounds of microtasks a batch stays open, so that the tasks woken by one read share one write.
 * `process.nextTick` would hang applications that are tested with fake timers.
 */
const MICROTASKS = 8;

export class FrameBatch {
  readonly #write: (frames: string[]) => void;
  #frames: string[] = [];
  #microtasks = MICROTASKS;

  constructor(write: (frames: string[]) => void) {
    this.#write = write;
  }

  /** A read with a single response wakes a single task, whose request need not wait for others. */
  onRead(frameCount: number): void {
    this.#microtasks = frameCount === 1 ? 1 : MICROTASKS;
  }

  add(frame: string): void {
    const count = this.#frames.push(frame);
    if (count === 1) void this.#flushSoon();
    else if (count === FRAMES_MAX) this.flush();
  }

  flush(): void {
    const frames = this.#frames;
    if (frames.length === 0) return;
    this.#frames = [];
    this.#write(frames);
  }

  async #flushSoon(): Promise<void> {
    for (let round = 0; round < this.#microtasks; round++) await undefined;
    this.flush();
  }
}
