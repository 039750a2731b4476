/**
 * The real NFS store, with its worker jobs running on the calling thread.
 *
 * @module
 */
import type { FileCalls } from "../../ffi/file_calls.ts";
import { type Log, SILENT_LOG } from "../../server/runtime/log.ts";
import { DirectoryStore, type LocalStoreOptions } from "../../server/store/directory/directory_store.ts";
import type { TableStoreOptions } from "../../server/store/table_store.ts";
import { nfsLeaseTimingOf } from "../../server/store/directory/nfs/nfs_lease.ts";
import { NfsArbiter } from "../../server/store/directory/nfs/nfs_arbiter.ts";
import { InlineWorkerPool } from "./inline_worker_pool.ts";

/** NFS-specific additions to the directory store's options. */
export interface InlineNfsStoreOptions extends Omit<TableStoreOptions, "arbiter"> {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly limits: TableStoreOptions["limits"] & {
    readonly lockFilesMax: number;
    readonly idleFilesMax: number;
  };
  readonly nfsLeaseMs: number;
  readonly workerCount?: number | undefined;
  readonly saving?: LocalStoreOptions["saving"];
  /** Collects log events about the file server. */
  readonly reports?: string[];
  /** Revalidates a directory. Only needed on real NFS. */
  readonly revalidate?: (path: string) => void;
}

const HOST_APART_MS = 3_600_000;
let hosts = 0;

/** Creates the store and its inline worker pool. */
export function inlineNfsStore(options: InlineNfsStoreOptions): {
  readonly store: DirectoryStore;
  readonly pool: InlineWorkerPool;
} {
  const {
    calls,
    directory,
    clock,
    timers,
    limits,
    nfsLeaseMs,
    reports = [],
    revalidate,
    workerCount,
    daemon,
  } = options;
  // Give each host a different uptime.
  const upMs = HOST_APART_MS * hosts++;
  const bootMs = () => upMs + clock.now();
  const pool = new InlineWorkerPool({
    calls,
    directory,
    limits,
    bootMs,
    wallMs: () => clock.wallMs(),
    revalidate,
    workerCount,
  });
  const timing = nfsLeaseTimingOf(nfsLeaseMs);
  const entry = { text: () => JSON.stringify({ daemon }), checkPeers: () => {} };
  const log = operatorLog(reports);
  const store = DirectoryStore.remote(options, (host) => {
    return new NfsArbiter({
      pool: pool,
      validity: timing,
      clock,
      timers,
      bootMs,
      wake: () => {},
      log,
      entry,
    }, host);
  });
  return { store, pool };
}

/** Creates a log that appends a short form of each file server event to `reports`. */
export function operatorLog(reports: string[]): Log {
  return {
    ...SILENT_LOG,
    warn: (event, { names, message } = {}) =>
      void reports.push(`${message ?? (names ? `lost ${names}` : event)}`),
    error: () => void reports.push("down"),
    info: () => void reports.push("back"),
  };
}
