/**
 * A courier without workers: what is sent is performed when the test says so, in this thread. While it is cut
 * off, nothing is performed.
 *
 * @module
 */
import { ERRNO } from "../../ffi/errno.ts";
import type { FileCalls } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import { ClaimHost } from "../../server/store/directory/nfs/claim_host.ts";
import type { Courier, Errand, Operation, Reply } from "../../server/store/directory/nfs/calls.ts";
import { newRun, RUNS, slotOf } from "../../server/store/directory/grace_marks.ts";
import { slotsOfJournals } from "../../server/store/directory/journal.ts";
import type { DirectCalls } from "../../server/store/directory/nfs/direct_files.ts";
import { MARK_SLOTS } from "../../server/store/directory/record.ts";

/** What an inline courier stands on. */
export interface InlineCourierOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly bootMs: () => number;
  readonly wallMs: () => number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
  /** The number of workers. Default: 1. */
  readonly lanes?: number | undefined;
  /** Looks at a directory anew, which only NFS needs. */
  readonly lookAt?: ((path: string) => void) | undefined;
}

const LIBC = Libc.open();

/** Stands for the descriptor of a directory that was looked at. */
const NO_DESCRIPTOR = 2 ** 30;

/** File calls whose `open` is past the cache. */
export function openedDirect(libc: Libc): FileCalls {
  return { ...forwarded(libc), open: (path, mode) => libc.openDirect(path, mode) };
}

/** The same calls as an object whose members can be replaced. */
export function forwarded(calls: FileCalls): FileCalls {
  return {
    open: (path, mode) => calls.open(path, mode),
    close: (fd) => calls.close(fd),
    tryLock: (fd, type, start, length) => calls.tryLock(fd, type, start, length),
    conflicting: (fd, type, start, length) => calls.conflicting(fd, type, start, length),
    read: (fd, into, offset) => calls.read(fd, into, offset),
    write: (fd, from, offset) => calls.write(fd, from, offset),
    sync: (fd) => calls.sync(fd),
    status: (fd, into) => calls.status(fd, into),
    links: (fd) => calls.links(fd),
    unlink: (path) => calls.unlink(path),
  };
}

/** The calls of a host on NFS, made of local ones. */
export function directCalls(
  calls: FileCalls,
  { bootMs, lookAt }: Pick<InlineCourierOptions, "bootMs" | "lookAt">,
): DirectCalls {
  return {
    ...forwarded(calls),
    openDirect: (path, mode) => calls.open(path, mode),
    openForReading: (path) => (lookAt?.(path), NO_DESCRIPTOR),
    close: (fd) => fd === NO_DESCRIPTOR ? 0 : calls.close(fd),
    // `calls` counts it, and may let it fail.
    linksAt: (fd, path) => Math.min(LIBC.linksAt(fd, path), calls.links(fd)),
    changedMs: () => -ERRNO.EOPNOTSUPP,
    bootMs,
  };
}

/** Of all slots only these are preferred, so that daemons that start together often want the same one. */
const SLOTS_WANTED = 6;
let couriers = 0;

/** Few slots leave few numbers, so two daemons would often have the same one if all of it were random. */
function runOfNext(directory: string): number {
  const unwanted = Array.from({ length: MARK_SLOTS - SLOTS_WANTED }, (_, index) => SLOTS_WANTED + index);
  const slot = slotOf(newRun(new Set([...slotsOfJournals(directory), ...unwanted])));
  return slot + MARK_SLOTS * (couriers++ % (RUNS / MARK_SLOTS));
}

/** Performs operations when it is told to. */
export class InlineCourier implements Courier {
  readonly lanes: number;
  onReply: (lane: number, reply: Reply) => void = () => {};
  /** Nothing is performed, as if the file server were away. */
  cutOff = false;
  /** What was performed, in order. */
  readonly performed: Operation[] = [];
  readonly #hosts: readonly ClaimHost[];
  #waiting: (Errand & { readonly lane: number })[] = [];

  constructor({ calls, directory, bootMs, wallMs, limits, lookAt, lanes = 1 }: InlineCourierOptions) {
    const common = {
      calls: directCalls(calls, { bootMs, lookAt }),
      directory,
      run: runOfNext(directory),
      wallMs,
      limits,
    };
    this.lanes = lanes;
    this.#hosts = Array.from({ length: lanes }, (_, lane) => new ClaimHost({ ...common, lane }));
  }

  send(lane: number, errand: Errand): void {
    // Heartbeats have no worker of their own here.
    this.#waiting.push({ ...errand, lane: lane % this.lanes });
    if (errand.operation.op === "close") this.work();
  }

  /** Whether there is something to perform. */
  get isAsked(): boolean {
    return !this.cutOff && this.#waiting.length > 0;
  }

  /** Performs what was sent, or the first `most` of it. Answers whether that was anything. */
  work(most = Infinity): boolean {
    if (!this.isAsked) return false;
    for (const errand of this.#waiting.splice(0, most)) this.#perform(errand.lane, errand);
    return true;
  }

  /** Performs the next operation of one worker, which so passes the others. */
  step(lane: number): void {
    const index = this.#waiting.findIndex((errand) => errand.lane === lane);
    if (index >= 0) this.#perform(lane, this.#waiting.splice(index, 1)[0]!);
  }

  #perform(lane: number, { id, operation }: Errand): void {
    this.performed.push(operation);
    this.onReply(lane, { id, answer: this.#hosts[lane]!.perform(operation) });
  }

  end(): void {
    this.#waiting = [];
  }
}
