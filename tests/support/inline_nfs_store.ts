/**
 * The real NFS store, with its worker jobs running on the calling thread.
 *
 * @module
 */
import type { FileCalls } from "../../ffi/file_calls.ts";
import { type Log, SILENT_LOG } from "../../server/runtime/log.ts";
import { DirectoryStore, type LocalStoreOptions } from "../../server/store/directory/directory_store.ts";
import type { TableStoreOptions } from "../../server/store/table_store.ts";
import { leaseValidityOf } from "../../server/store/directory/nfs/lease_validity.ts";
import { NfsClaims } from "../../server/store/directory/nfs/nfs_claims.ts";
import { InlineWorkerPool } from "./inline_worker_pool.ts";

/** NFS-specific additions to the directory store's options. */
export interface InlineNfsStoreOptions extends Omit<TableStoreOptions, "arbiter"> {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly limits: TableStoreOptions["limits"] & {
    readonly lockFilesMax: number;
    readonly idleFilesMax: number;
  };
  readonly leaseMs: number;
  readonly lanes?: number | undefined;
  readonly saving?: LocalStoreOptions["saving"];
  /** Collects log events about the file server. */
  readonly reports?: string[];
  /** Revalidates a directory. Only needed on real NFS. */
  readonly lookAt?: (path: string) => void;
}

const HOST_APART_MS = 3_600_000;
let hosts = 0;

/** Creates the store and its inline worker pool. */
export function inlineNfsStore(options: InlineNfsStoreOptions): {
  readonly store: DirectoryStore;
  readonly courier: InlineWorkerPool;
} {
  const { calls, directory, clock, timers, limits, leaseMs, reports = [], lookAt, lanes, daemon } = options;
  // Give each host a different uptime.
  const upMs = HOST_APART_MS * hosts++;
  const bootMs = () => upMs + clock.now();
  const courier = new InlineWorkerPool({
    calls,
    directory,
    limits,
    bootMs,
    wallMs: () => clock.wallMs(),
    lookAt,
    lanes,
  });
  const belief = leaseValidityOf(leaseMs);
  const entry = { text: () => JSON.stringify({ daemon }), checkPeers: () => {} };
  const log = operatorLog(reports);
  const store = DirectoryStore.remote(options, (host) => {
    return new NfsClaims({
      pool: courier,
      validity: belief,
      clock,
      timers,
      bootMs,
      wake: () => {},
      log,
      entry,
    }, host);
  });
  return { store, courier };
}

/** Creates a log that appends a short form of each file server event to `reports`. */
export function operatorLog(reports: string[]): Log {
  return {
    ...SILENT_LOG,
    warn: (event, { claims, message } = {}) =>
      void reports.push(`${message ?? (claims ? `lost ${claims}` : event)}`),
    error: () => void reports.push("down"),
    info: () => void reports.push("back"),
  };
}
