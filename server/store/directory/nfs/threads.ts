/**
 * The workers that make a daemon's NFS calls.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { within } from "../../../runtime/within.ts";
import type { NfsCalls } from "./calls.ts";

const WORKER = new URL("./nfs_worker.ts", import.meta.url);
/** A new name takes about eight round trips, so several are made at once. */
const LOCK_THREAD_COUNT = 4;
/** How long shutdown waits for the files to be closed. */
const CLOSE_TIMEOUT_MS = 2_000;

/** Executes calls one at a time, in order. */
export interface NfsThread {
  call<M extends keyof NfsCalls>(
    method: M,
    ...args: Parameters<NfsCalls[M]>
  ): Promise<ReturnType<NfsCalls[M]>>;
}

/** The threads for the journal's files. */
export interface JournalThreads {
  /** Makes the calls that responses wait for. */
  readonly journal: NfsThread;
  /** Creates and deletes segments. After a restart, an NFS server delays that for up to one NFS lease. */
  readonly background: NfsThread;
}

/** Options of {@link NfsThreads}. */
export interface NfsThreadsOptions {
  /** The path of the C library. */
  readonly libc: string;
  readonly hasLockFiles: boolean;
  /** Called when a worker has crashed. */
  readonly onBroken: (error: unknown) => void;
}

/** All workers of a daemon. They outlive its terms. */
export class NfsThreads implements JournalThreads, AsyncDisposable {
  readonly journal: NfsThread;
  readonly background: NfsThread;
  readonly locks: readonly NfsThread[];
  readonly #all: readonly WorkerThread[];

  /** Throws `Deno.errors.NotCapable` if the workers cannot be loaded. */
  constructor(options: NfsThreadsOptions) {
    checkWorkersAllowed();
    const length = 2 + (options.hasLockFiles ? LOCK_THREAD_COUNT : 0);
    const [journal, background, ...locks] = this.#all = Array.from(
      { length },
      () => new WorkerThread(options),
    );
    this.journal = journal!;
    this.background = background!;
    this.locks = locks;
  }

  /** Resolves when the workers have started, and have completed all calls so far. */
  async settled(): Promise<void> {
    await Promise.all(this.#all.map((thread) => thread.call("ping")));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await within(this.settled(), CLOSE_TIMEOUT_MS);
    for (const thread of this.#all) thread.terminate();
  }
}

class WorkerThread implements NfsThread {
  readonly #worker = new Worker(WORKER.href, { type: "module" });
  /** Resolves each pending call, in order. */
  readonly #pending: ((result: never) => void)[] = [];

  constructor({ libc, onBroken }: NfsThreadsOptions) {
    this.#worker.onmessage = ({ data }) => this.#pending.shift()?.(data as never);
    this.#worker.onerror = (event) => {
      event.preventDefault();
      onBroken(new Error(`An NFS worker has failed: ${event.message}`));
    };
    this.#worker.postMessage(libc);
  }

  call<M extends keyof NfsCalls>(
    method: M,
    ...args: Parameters<NfsCalls[M]>
  ): Promise<ReturnType<NfsCalls[M]>> {
    this.#worker.postMessage([method, ...args]);
    return new Promise((resolve) => this.#pending.push(resolve));
  }

  terminate(): void {
    this.#worker.terminate();
  }
}

function checkWorkersAllowed(): void {
  if (Deno.build.standalone) return;
  if (Deno.permissions.querySync({ name: "read", path: fileURLToPath(WORKER) }).state === "granted") return;
  const program = fileURLToPath(new URL("../../../../", import.meta.url));
  throw new Deno.errors.NotCapable(
    `Cannot serve a directory on NFS: the workers need permission to read their source files. Add ${program} to --allow-read.`,
  );
}
