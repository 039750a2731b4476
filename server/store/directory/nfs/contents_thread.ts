/**
 * Runs {@link DirectoryContents} on NFS, where any call can hang. Backups are rare, so each call gets its own
 * worker.
 *
 * @module
 */
import { Libc } from "../../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../../runtime/clock.ts";
import type { Contents, ContentStore } from "../../contents.ts";
import type { ExportedValue } from "../../values.ts";
import { DirectoryContents } from "../contents.ts";
import { DirectFiles } from "./direct_files.ts";

const WORKER = new URL("./nfs_worker.ts", import.meta.url);

export interface ContentsCall {
  readonly libcPath: string;
  readonly directory: string;
  /** Undefined for a read. */
  readonly write: Parameters<ContentStore["write"]> | undefined;
}

type Reply = { readonly result: unknown } | { readonly error: string };

/** Executes a call in the worker. Never rejects. */
export async function serveContents({ libcPath, directory, write }: ContentsCall): Promise<Reply> {
  try {
    using libc = Libc.open(libcPath);
    using contents = new DirectoryContents(new DirectFiles(libc), Deno.realPathSync(directory), SYSTEM_CLOCK);
    return { result: await (write ? contents.write(...write) : contents.read()) };
  } catch (error) {
    return { error: String(error) };
  }
}

export class ContentsThread implements ContentStore {
  readonly #setup: Omit<ContentsCall, "write">;

  constructor(libcPath: string, directory: string) {
    this.#setup = { libcPath, directory };
  }

  read(): Promise<Contents> {
    return this.#call(undefined);
  }

  write(floor: number, values: readonly ExportedValue[]): Promise<boolean> {
    return this.#call([floor, values]);
  }

  async #call<T>(write: ContentsCall["write"]): Promise<T> {
    const worker = new Worker(WORKER.href, { type: "module" });
    worker.postMessage({ ...this.#setup, write } satisfies ContentsCall);
    const { data } = await new Promise<MessageEvent<Reply>>((resolve) => worker.onmessage = resolve);
    worker.terminate();
    if ("error" in data) throw new Error(data.error);
    return data.result as T;
  }
}
