/**
 * The real NFS store, with its worker jobs running on the calling thread.
 *
 * @module
 */
import type { FileCalls } from "../../ffi/file_calls.ts";
import { type Log, SILENT_LOG } from "../../server/runtime/log.ts";
import {
  DirectoryStore,
  type DirectoryStoreOptions,
  type LocalStoreOptions,
} from "../../server/store/directory/directory_store.ts";
import { beliefOf } from "../../server/store/directory/nfs/belief.ts";
import { NfsClaims } from "../../server/store/directory/nfs/nfs_claims.ts";
import { InlineCourier } from "./inline_courier.ts";

/** NFS-specific additions to the directory store's options. */
export interface InlineNfsStoreOptions extends Omit<DirectoryStoreOptions, "arbiter"> {
  readonly calls: FileCalls;
  readonly directory: string;
  readonly limits: DirectoryStoreOptions["limits"] & {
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
  readonly courier: InlineCourier;
} {
  const { calls, directory, clock, timers, limits, leaseMs, reports = [], lookAt, lanes, daemon } = options;
  // Give each host a different uptime.
  const upMs = HOST_APART_MS * hosts++;
  const bootMs = () => upMs + clock.now();
  const courier = new InlineCourier({
    calls,
    directory,
    limits,
    bootMs,
    wallMs: () => clock.wallMs(),
    lookAt,
    lanes,
  });
  const belief = beliefOf(leaseMs);
  const entry = { text: () => JSON.stringify({ daemon }), onTexts: () => {} };
  const log = operatorLog(reports);
  const store = DirectoryStore.remote(options, (host) => {
    return new NfsClaims({ courier, belief, clock, timers, bootMs, wake: () => {}, log, entry }, host);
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
