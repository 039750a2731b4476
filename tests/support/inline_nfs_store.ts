/**
 * The store on a directory on NFS, with its worker in this thread: the real one but for the way between the
 * threads.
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

/** What is needed beside what every directory store does. */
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
  /** What an operator is told. */
  readonly reports?: string[];
  /** Looks at a directory anew, which only a real mount needs. */
  readonly lookAt?: (path: string) => void;
}

const HOST_APART_MS = 3_600_000;
let hosts = 0;

/** Makes one, and what carries its operations. */
export function inlineNfsStore(options: InlineNfsStoreOptions): {
  readonly store: DirectoryStore;
  readonly courier: InlineCourier;
} {
  const { calls, directory, clock, timers, limits, leaseMs, reports = [], lookAt, lanes, daemon } = options;
  // No two hosts were started at the same time.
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

/** Makes a log that notes in a word what an operator is told of the file server. */
export function operatorLog(reports: string[]): Log {
  return {
    ...SILENT_LOG,
    warn: (event, { claims, message } = {}) =>
      void reports.push(`${message ?? (claims ? `lost ${claims}` : event)}`),
    error: () => void reports.push("down"),
    info: () => void reports.push("back"),
  };
}
