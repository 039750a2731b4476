/**
 * A deterministic replacement for the NFS worker pool. Jobs run on the calling thread when the test decides.
 *
 * @module
 */
import { ERRNO } from "../../ffi/errno.ts";
import type { FileCalls } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import { WorkerHost } from "../../server/store/directory/nfs/worker_host.ts";
import type { Job, Operation, Reply, WorkerPool } from "../../server/store/directory/nfs/worker_pool.ts";
import { cellOf, newRun, RUNS } from "../../server/store/directory/grace_marks.ts";
import { cellsOfJournals } from "../../server/store/directory/journal.ts";
import type { DirectCalls } from "../../server/store/directory/nfs/direct_files.ts";
import { MARK_CELLS } from "../../server/store/format/record.ts";

export interface InlineWorkerPoolOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly bootMs: () => number;
  readonly wallMs: () => number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
  /** The number of workers. Default: 1. */
  readonly workerCount?: number | undefined;
  /** Revalidates a directory. Only needed on real NFS. */
  readonly revalidate?: ((path: string) => void) | undefined;
}

const LIBC = Libc.open();

/** A placeholder descriptor for a revalidated directory. */
const NO_DESCRIPTOR = 2 ** 30;

/** File calls that open files with the page cache bypassed. */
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
    statusAt: (path, into) => calls.statusAt(path, into),
    links: (fd) => calls.links(fd),
    unlink: (path) => calls.unlink(path),
  };
}

/** Emulates an NFS host's file calls on a local file system. */
export function directCalls(
  calls: FileCalls,
  { bootMs, revalidate }: Pick<InlineWorkerPoolOptions, "bootMs" | "revalidate">,
): DirectCalls {
  return {
    ...forwarded(calls),
    openDirect: (path, mode) => calls.open(path, mode),
    openForReading: (path) => (revalidate?.(path), NO_DESCRIPTOR),
    close: (fd) => fd === NO_DESCRIPTOR ? 0 : calls.close(fd),
    // Also go through `calls`, so the call is counted and can have a fault injected.
    linksAt: (fd, path) => Math.min(LIBC.linksAt(fd, path), calls.links(fd)),
    changedMs: () => -ERRNO.EOPNOTSUPP,
    bootMs,
  };
}

/** Prefer only a few cells, so that daemons starting together often collide. */
const PREFERRED_CELLS = 6;
let poolCount = 0;

/** Picks a run id. With so few cells, fully random ids would often be duplicates. */
function nextRunId(directory: string): number {
  const unwanted = Array.from(
    { length: MARK_CELLS - PREFERRED_CELLS },
    (_, index) => PREFERRED_CELLS + index,
  );
  const cell = cellOf(newRun(new Set([...cellsOfJournals(directory), ...unwanted])));
  return cell + MARK_CELLS * (poolCount++ % (RUNS / MARK_CELLS));
}

/** Queues jobs until the test runs them. */
export class InlineWorkerPool implements WorkerPool {
  readonly workerCount: number;
  onReply: (workerIndex: number, reply: Reply) => void = () => {};
  /** Simulates an unreachable file server: no job runs. */
  cutOff = false;
  /** The executed operations, in order. */
  readonly performed: Operation[] = [];
  readonly #hosts: readonly WorkerHost[];
  #waiting: (Job & { readonly workerIndex: number })[] = [];

  constructor(
    { calls, directory, bootMs, wallMs, limits, revalidate, workerCount = 1 }: InlineWorkerPoolOptions,
  ) {
    const common = {
      calls: directCalls(calls, { bootMs, revalidate }),
      directory,
      run: nextRunId(directory),
      wallMs,
      limits,
    };
    this.workerCount = workerCount;
    this.#hosts = Array.from(
      { length: workerCount },
      (_, workerIndex) => new WorkerHost({ ...common, workerIndex }),
    );
  }

  send(workerIndex: number, job: Job): void {
    // Unlike in production, heartbeats have no dedicated worker.
    this.#waiting.push({ ...job, workerIndex: workerIndex % this.workerCount });
    if (job.operation.op === "close") this.work();
  }

  /** Whether any job is pending. */
  get hasPendingJobs(): boolean {
    return !this.cutOff && this.#waiting.length > 0;
  }

  /** Runs up to `limit` pending jobs, and returns whether any ran. */
  work(limit = Infinity): boolean {
    if (!this.hasPendingJobs) return false;
    for (const job of this.#waiting.splice(0, limit)) this.#perform(job.workerIndex, job);
    return true;
  }

  /** Runs one worker's next job, ahead of the other workers. */
  step(workerIndex: number): void {
    const index = this.#waiting.findIndex((job) => job.workerIndex === workerIndex);
    if (index >= 0) this.#perform(workerIndex, this.#waiting.splice(index, 1)[0]!);
  }

  #perform(workerIndex: number, { id, operation }: Job): void {
    this.performed.push(operation);
    this.onReply(workerIndex, { id, result: this.#hosts[workerIndex]!.perform(operation) });
  }

  end(): void {
    this.#waiting = [];
  }
}
