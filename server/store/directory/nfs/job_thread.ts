/**
 * Accesses the job records on NFS from a worker. Deno's asynchronous file API still resolves paths and closes
 * files on the calling thread, and both can wait indefinitely for the file server.
 *
 * @module
 */
import { JobFiles } from "../../job_files.ts";
import type { DamagedJob, JobNotes, JobRecord, JobStore, StoredJob } from "../../job_store.ts";

const WORKER = new URL("./nfs_worker.ts", import.meta.url);

interface Call {
  readonly id: number;
  readonly method: keyof JobStore;
  readonly args: readonly unknown[];
}

interface Reply {
  readonly id: number;
  readonly result?: unknown;
  readonly error?: string;
}

/** Returns the worker's message handler. */
export function serveJobFiles(
  folder: string,
  post: (reply: Reply) => void,
): (event: MessageEvent<Call>) => void {
  const files = new JobFiles(folder);
  return ({ data: { id, method, args } }) =>
    void (files[method] as (...args: unknown[]) => Promise<unknown>)(...args).then(
      (result) => post({ id, result }),
      (error) => post({ id, error: String(error) }),
    );
}

export class JobThread implements JobStore, Disposable {
  readonly #pending = new Map<number, (reply: Reply) => void>();
  /** Starts with the daemon, so that its startup does not count against the first request's timeout. */
  readonly #worker = new Worker(WORKER.href, { type: "module" });
  #lastId = 0;

  constructor(folder: string) {
    this.#worker.onmessage = ({ data }: MessageEvent<Reply>) => this.#pending.get(data.id)?.(data);
    this.#worker.postMessage({ jobFolder: folder });
  }

  read(name: string): Promise<StoredJob | DamagedJob | undefined> {
    return this.#call("read", name);
  }

  list(): Promise<readonly (StoredJob | DamagedJob)[]> {
    return this.#call("list");
  }

  write(record: JobRecord): Promise<void> {
    return this.#call("write", record);
  }

  writeNotes(name: string, notes: JobNotes): Promise<void> {
    return this.#call("writeNotes", name, notes);
  }

  remove(name: string): Promise<void> {
    return this.#call("remove", name);
  }

  [Symbol.dispose](): void {
    this.#worker.terminate();
  }

  async #call<T>(method: keyof JobStore, ...args: unknown[]): Promise<T> {
    const id = ++this.#lastId;
    this.#worker.postMessage({ id, method, args } satisfies Call);
    const { result, error } = await new Promise<Reply>((resolve) => this.#pending.set(id, resolve));
    this.#pending.delete(id);
    if (error !== undefined) throw new Error(error);
    return result as T;
  }
}
