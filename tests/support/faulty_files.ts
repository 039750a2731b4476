/**
 * System call fault injection, modelled on SQLite's tests. Run a scenario once to count its calls, then once
 * per call and errno, checking that no lock is leaked or wrongly considered held.
 *
 * @module
 */
import { assert } from "../../server/runtime/assert.ts";
import type { FileCalls, FileStatus, LockType, OpenMode } from "../../ffi/file_calls.ts";

/** The name of one of the {@link FileCalls}. */
export type CallKind = keyof FileCalls;

/** Which calls fail, how often, and how. Without `kind` calls of every kind count and fail. */
export interface Fault {
  /** The errno, as a positive number. */
  readonly errno: number;
  /** Only calls of this kind count and fail. */
  readonly kind?: CallKind;
  /** The first matching call to fail, counted from 1 since the fault was set. Default: 1. */
  readonly from?: number;
  /** The number of calls that fail, or Infinity. Default: 1. */
  readonly times?: number;
  /**
   * With `done`, the call takes effect before failing, as if the file server's response were lost. Default:
   * `none`. A failing `close` always closes, as on Linux.
   */
  readonly effect?: "none" | "done";
}

/** Forwards file calls, except those that match the current {@link Fault}. */
export class FaultyFiles implements FileCalls {
  readonly #files: FileCalls;
  readonly #trace: CallKind[] = [];
  readonly #open = new Set<number>();
  #fault: Fault | undefined;
  #counted = 0;
  #failed = 0;

  constructor(files: FileCalls) {
    this.#files = files;
  }

  /** How many calls were made so far. */
  get calls(): number {
    return this.#trace.length;
  }

  /** The kinds of the calls made so far, in order. */
  get trace(): readonly CallKind[] {
    return this.#trace;
  }

  /** The number of calls failed by the current fault. Zero means the sweep is complete. */
  get failed(): number {
    return this.#failed;
  }

  /** Descriptors that are still open, for leak checks. */
  get openDescriptors(): readonly number[] {
    return [...this.#open];
  }

  /** Replaces the current fault. */
  fail(fault: Fault): void {
    assert(fault.errno > 0, "an error number is positive");
    this.#fault = fault;
    this.#counted = 0;
    this.#failed = 0;
  }

  /** Clears the fault. */
  heal(): void {
    this.#fault = undefined;
  }

  open(path: string, mode: OpenMode): number {
    const fault = this.#next("open");
    if (fault?.effect === "done" && mode !== "existing") {
      // The file was made, but the descriptor never reached the caller.
      const fd = this.#files.open(path, mode);
      if (fd >= 0) this.#files.close(fd);
    }
    if (fault !== undefined) return -fault.errno;
    const fd = this.#files.open(path, mode);
    if (fd >= 0) this.#open.add(fd);
    return fd;
  }

  close(fd: number): number {
    const fault = this.#next("close");
    this.#open.delete(fd);
    const result = this.#files.close(fd);
    return fault === undefined ? result : -fault.errno;
  }

  tryLock(fd: number, type: LockType, start: number, length: number): number {
    return this.#run("tryLock", () => this.#files.tryLock(fd, type, start, length));
  }

  conflicting(...args: Parameters<FileCalls["conflicting"]>): number {
    return this.#run("conflicting", () => this.#files.conflicting(...args));
  }

  read(fd: number, into: Uint8Array<ArrayBuffer>, offset: number): number {
    return this.#run("read", () => this.#files.read(fd, into, offset));
  }

  write(fd: number, from: Uint8Array<ArrayBuffer>, offset: number): number {
    return this.#run("write", () => this.#files.write(fd, from, offset));
  }

  sync(fd: number): number {
    return this.#run("sync", () => this.#files.sync(fd));
  }

  statusAt(path: string, into: FileStatus): number {
    return this.#run("statusAt", () => this.#files.statusAt(path, into));
  }

  status(fd: number, into: FileStatus): number {
    return this.#run("status", () => this.#files.status(fd, into));
  }

  links(fd: number): number {
    return this.#run("links", () => this.#files.links(fd));
  }

  unlink(path: string): number {
    return this.#run("unlink", () => this.#files.unlink(path));
  }

  #run(kind: CallKind, call: () => number): number {
    const fault = this.#next(kind);
    if (fault === undefined) return call();
    if (fault.effect === "done") call();
    return -fault.errno;
  }

  /** Records a call, and returns the fault if the call should fail. */
  #next(kind: CallKind): Fault | undefined {
    this.#trace.push(kind);
    const fault = this.#fault;
    if (fault === undefined || (fault.kind ?? kind) !== kind) return undefined;
    this.#counted++;
    const first = fault.from ?? 1;
    if (this.#counted < first || this.#counted >= first + (fault.times ?? 1)) return undefined;
    this.#failed++;
    return fault;
  }
}
