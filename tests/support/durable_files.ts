/**
 * Simulates power loss by snapshotting the directory at each fsync. A real fsync covers one file, and other
 * files may or may not reach the disk, so the test chooses which snapshot to restore for each file.
 *
 * @module
 */
import type { FileCalls } from "../../ffi/file_calls.ts";
import { forwarded } from "./inline_worker_pool.ts";

/** File contents by relative path. */
export type DiskSnapshot = ReadonlyMap<string, Uint8Array<ArrayBuffer>>;

/** Reads all files recursively. */
export function snapshotDirectory(directory: string, under = ""): Map<string, Uint8Array<ArrayBuffer>> {
  const snapshot = new Map<string, Uint8Array<ArrayBuffer>>();
  for (const { name, isDirectory } of Deno.readDirSync(`${directory}/${under}`)) {
    const path = `${under}${name}`;
    if (!isDirectory) snapshot.set(path, Deno.readFileSync(`${directory}/${path}`));
    else for (const [inner, bytes] of snapshotDirectory(directory, `${path}/`)) snapshot.set(inner, bytes);
  }
  return snapshot;
}

/** Replaces a directory's files with the snapshot. Subdirectories are kept. */
export function restoreDirectory(directory: string, snapshot: DiskSnapshot): void {
  for (const path of snapshotDirectory(directory).keys()) Deno.removeSync(`${directory}/${path}`);
  for (const [path, bytes] of snapshot) Deno.writeFileSync(`${directory}/${path}`, bytes);
}

/** Forwards file calls and takes a snapshot after each fsync. */
export class DurableFiles {
  /** The snapshot from the last successful fsync. */
  synced: DiskSnapshot = new Map();
  /** The number of fsyncs. */
  syncs = 0;
  readonly #directory: string;

  constructor(directory: string) {
    this.#directory = directory;
  }

  /** Intercepts a daemon's file calls. */
  wrap(calls: FileCalls): FileCalls {
    return {
      ...forwarded(calls),
      sync: (fd) => {
        const result = calls.sync(fd);
        if (result < 0) return result;
        this.synced = snapshotDirectory(this.#directory);
        this.syncs++;
        return result;
      },
    };
  }
}
