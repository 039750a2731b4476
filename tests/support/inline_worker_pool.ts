/**
 * A deterministic replacement for the NFS worker pool. Jobs run on the calling thread when the test decides.
 *
 * @module
 */
import { ERRNO } from "../../ffi/errno.ts";
import type { FileCalls } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import { ClaimHost } from "../../server/store/directory/nfs/claim_host.ts";
import type { Job, Operation, Reply, WorkerPool } from "../../server/store/directory/nfs/worker_pool.ts";
import { newRun, RUNS, slotOf } from "../../server/store/directory/grace_marks.ts";
import { slotsOfJournals } from "../../server/store/directory/journal.ts";
import type { DirectCalls } from "../../server/store/directory/nfs/direct_files.ts";
import { MARK_SLOTS } from "../../server/store/directory/record.ts";

export interface InlineWorkerPoolOptions {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly bootMs: () => number;
  readonly wallMs: () => number;
  readonly limits: { readonly lockFilesMax: number; readonly idleFilesMax: number };
  /** The number of workers. Default: 1. */
  readonly lanes?: number | undefined;
  /** Revalidates a directory. Only needed on real NFS. */
  readonly lookAt?: ((path: string) => void) | undefined;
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
  { bootMs, lookAt }: Pick<InlineWorkerPoolOptions, "bootMs" | "lookAt">,
): DirectCalls {
  return {
    ...forwarded(calls),
    openDirect: (path, mode) => calls.open(path, mode),
    openForReading: (path) => (lookAt?.(path), NO_DESCRIPTOR),
    close: (fd) => fd === NO_DESCRIPTOR ? 0 : calls.close(fd),
    // Also go through `calls`, so the call is counted and can have a fault injected.
    linksAt: (fd, path) => Math.min(LIBC.linksAt(fd, path), calls.links(fd)),
    changedMs: () => -ERRNO.EOPNOTSUPP,
    bootMs,
  };
}

/** Prefer only a few slots, so that daemons starting together often collide. */
const PREFERRED_SLOTS = 6;
let couriers = 0;

/** Picks a run id. With so few slots, fully random ids would often be duplicates. */
function nextRunId(directory: string): number {
  const unwanted = Array.from(
    { length: MARK_SLOTS - PREFERRED_SLOTS },
    (_, index) => PREFERRED_SLOTS + index,
  );
  const slot = slotOf(newRun(new Set([...slotsOfJournals(directory), ...unwanted])));
  return slot + MARK_SLOTS * (couriers++ % (RUNS / MARK_SLOTS));
}

/** Queues jobs until the test runs them. */
export class InlineWorkerPool implements WorkerPool {
  readonly workerCount: number;
  onReply: (lane: number, reply: Reply) => void = () => {};
  /** Simulates an unreachable file server: no job runs. */
  cutOff = false;
  /** The executed operations, in order. */
  readonly performed: Operation[] = [];
  readonly #hosts: readonly ClaimHost[];
  #waiting: (Job & { readonly lane: number })[] = [];

  constructor({ calls, directory, bootMs, wallMs, limits, lookAt, lanes = 1 }: InlineWorkerPoolOptions) {
    const common = {
      calls: directCalls(calls, { bootMs, lookAt }),
      directory,
      run: nextRunId(directory),
      wallMs,
      limits,
    };
    this.workerCount = lanes;
    this.#hosts = Array.from({ length: lanes }, (_, lane) => new ClaimHost({ ...common, workerIndex: lane }));
  }

  send(lane: number, job: Job): void {
    // Unlike in production, heartbeats have no dedicated worker.
    this.#waiting.push({ ...job, lane: lane % this.workerCount });
    if (job.operation.op === "close") this.work();
  }

  /** Whether any job is pending. */
  get hasPendingJobs(): boolean {
    return !this.cutOff && this.#waiting.length > 0;
  }

  /** Runs up to `limit` pending jobs, and returns whether any ran. */
  work(limit = Infinity): boolean {
    if (!this.hasPendingJobs) return false;
    for (const job of this.#waiting.splice(0, limit)) this.#perform(job.lane, job);
    return true;
  }

  /** Runs one worker's next job, ahead of the other workers. */
  step(lane: number): void {
    const index = this.#waiting.findIndex((job) => job.lane === lane);
    if (index >= 0) this.#perform(lane, this.#waiting.splice(index, 1)[0]!);
  }

  #perform(lane: number, { id, operation }: Job): void {
    this.performed.push(operation);
    this.onReply(lane, { id, answer: this.#hosts[lane]!.perform(operation) });
  }

  end(): void {
    this.#waiting = [];
  }
}
