/**
 * Opens a directory store, choosing the local or NFSv4 implementation by file system.
 *
 * @module
 */
import type { FileCalls } from "../../../ffi/file_calls.ts";
import type { Libc } from "../../../ffi/libc.ts";
import type { Limits } from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import { newRun } from "./grace_marks.ts";
import { DirectoryStore, type DirectoryStoreOptions, type LocalStoreOptions } from "./directory_store.ts";
import { cellsOfJournals } from "./journal.ts";
import { idleTimeoutMs, nfsLeaseTimingOf } from "./nfs/nfs_lease.ts";
import { type CallSample, checkWorkersAllowed, ThreadPool } from "./nfs/worker_pool.ts";
import { type NfsFacts, nfsFacts } from "./nfs/mount.ts";
import { NfsArbiter } from "./nfs/nfs_arbiter.ts";
import { Registration } from "./nfs/roster.ts";
import { MARK_CELLS } from "../format/record.ts";

/** Number of NFS workers, which bounds the concurrent calls to the server. */
const WORKER_COUNT = 4;
/** Number of missed heartbeats after which a client disconnects. */
const SILENT_HEARTBEATS = 4;

/** Options of {@link openStore}. */
export interface OpenStoreOptions extends DirectoryStoreOptions {
  readonly directory: string;
  readonly limits: Limits & { readonly lockFilesMax: number };
  /** The file calls of a local store. */
  readonly calls: FileCalls;
  /** Called for each file call of the workers on NFS. */
  readonly onCall: (note: CallSample) => void;
  /** The C library; each worker on NFS opens its own copy. */
  readonly libc: Pick<Libc, "path" | "bootMs" | "list" | "hasProcessLock">;
  readonly keepFiles: boolean;
  readonly saving?: LocalStoreOptions["saving"];
  readonly log: Log;
  /** Called when the store has pending work. The caller must then run `tick` in a batch. */
  readonly wake: () => void;
  /** Called on a fatal error: a worker has crashed or the disk has failed. */
  readonly onBroken: (error: unknown) => void;
}

/** Returns the properties of a directory's NFS mount, or undefined if it is not on NFS. */
export function detectNfs(libc: Libc, directory: string): NfsFacts | undefined {
  const fd = libc.openForReading(`${directory}/.`);
  if (fd < 0) return undefined;
  try {
    return nfsFacts(libc, fd);
  } finally {
    libc.close(fd);
  }
}

/**
 * Caps the heartbeat interval and grace period to fit the NFS lease. A client considers its locks lost once
 * its daemon has been silent for their guaranteed validity [P-18]. It should have started to fail over by
 * then, and a longer grace period would only block names that their holder has already given up.
 */
export function clientLimits(
  { heartbeatMs, graceMsMax }: Limits,
  nfsLeaseMs: number | undefined,
  log: Log,
): Pick<Limits, "heartbeatMs" | "graceMsMax"> {
  if (nfsLeaseMs === undefined) return { heartbeatMs, graceMsMax };
  const silenceMs = Math.floor(idleTimeoutMs(nfsLeaseTimingOf(nfsLeaseMs)));
  const limits = {
    heartbeatMs: Math.min(heartbeatMs, Math.floor(silenceMs / SILENT_HEARTBEATS)),
    graceMsMax: Math.min(graceMsMax, silenceMs),
  };
  const isLower = limits.heartbeatMs < heartbeatMs || limits.graceMsMax < graceMsMax;
  if (isLower) log.info("limits.lowered", { ...limits, nfsLeaseMs });
  return limits;
}

/**
 * Opens the store on a directory; `facts` has the properties of its NFS mount. Throws a LedgerError or
 * a `Deno.errors.NotCapable`.
 */
export function openStore(facts: NfsFacts | undefined, options: OpenStoreOptions): DirectoryStore {
  if (facts?.nfsLeaseMs === undefined) {
    const onCellsExhausted = () =>
      options.log.warn("store.grace_cells_exhausted", { daemonsMax: MARK_CELLS });
    return DirectoryStore.local({ ...options, onCellsExhausted });
  }
  checkWorkersAllowed();
  const { libc, limits, clock, daemon, onBroken, onCall } = options;
  const setup = {
    // Resolve symlinks now, because the workers do not follow one in the last path component.
    directory: Deno.realPathSync(options.directory),
    libc: libc.path,
    run: newRun(cellsOfJournals(options.directory)),
    limits: {
      lockFilesMax: Math.floor(limits.lockFilesMax / WORKER_COUNT),
      idleFilesMax: Math.floor(limits.idleFilesMax / WORKER_COUNT),
    },
  };
  const pool = new ThreadPool(setup, { workerCount: WORKER_COUNT, onBroken, onCall });
  const entry = new Registration({
    daemon,
    host: facts.host,
    wallMs: () => clock.wallMs(),
    onCollision: (peer) =>
      onBroken(
        new Error(
          `This host has the same NFS client identity as the host of ${peer.daemon}. Give each host a unique hostname.`,
        ),
      ),
  });
  const validity = nfsLeaseTimingOf(facts.nfsLeaseMs);
  const nfs = { ...options, pool, validity, entry, bootMs: () => libc.bootMs() };
  return DirectoryStore.remote(options, (host) => new NfsArbiter(nfs, host));
}
