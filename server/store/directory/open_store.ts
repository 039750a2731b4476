/**
 * Opens the store on a directory, in the variant for its file system: local, or NFSv4.
 *
 * @module
 */
import type { FileCalls } from "../../../ffi/file_calls.ts";
import type { Libc } from "../../../ffi/libc.ts";
import type { Limits } from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import { newRun } from "./grace_marks.ts";
import { DirectoryStore, type DirectoryStoreOptions, type LocalStoreOptions } from "./directory_store.ts";
import { slotsOfJournals } from "./journal.ts";
import { SharingError } from "./ledger.ts";
import { beliefOf, silenceMsMax } from "./nfs/belief.ts";
import { type CallNote, checkWorkersAllowed, WorkerCourier } from "./nfs/calls.ts";
import { type NfsFacts, nfsFacts } from "./nfs/mount.ts";
import { NfsClaims } from "./nfs/nfs_claims.ts";
import { Registration } from "./nfs/roster.ts";
import { MARK_SLOTS } from "./record.ts";

/** Number of workers of a store on NFS, and so of concurrent calls to the file server. */
const LANES = 4;
/** Number of silent heartbeats after which a client closes its connection. */
const SILENT_HEARTBEATS = 4;

/** Options of {@link openStore}. */
export interface OpenStoreOptions extends Omit<DirectoryStoreOptions, "arbiter"> {
  readonly directory: string;
  readonly limits: Limits & { readonly lockFilesMax: number };
  /** The file calls of a local store. */
  readonly calls: FileCalls;
  /** Called for each file call of the workers on NFS. */
  readonly onCall: (note: CallNote) => void;
  /** The C library; each worker on NFS opens its own copy. */
  readonly libc: Pick<Libc, "path" | "bootMs" | "list" | "hasProcessLock">;
  readonly keepFiles: boolean;
  readonly saving?: LocalStoreOptions["saving"];
  readonly sole: boolean;
  readonly log: Log;
  /** Called when the store has work to do: call its `tick` in a turn. */
  readonly wake: () => void;
  /** Called after an internal error in a part that runs separately, or when the disk has failed. */
  readonly onBroken: (error: unknown) => void;
}

/** Reads the NFS mount of a directory; undefined when it is on none. */
export function lookAtNfs(libc: Libc, directory: string): NfsFacts | undefined {
  const fd = libc.openForReading(`${directory}/.`);
  if (fd < 0) return undefined;
  try {
    return nfsFacts(libc, fd);
  } finally {
    libc.close(fd);
  }
}

/**
 * Lowers the limits of clients on NFS. A client has lost its locks when it has not heard from its daemon for
 * the time that it guarantees them ([P-18] of `docs/internals/protocol.md`). By then it should be looking for another
 * daemon, and a longer grace would keep locks from others that their holder has given up. So heartbeats and
 * graces are limited to what that time allows.
 */
export function clientLimits(
  { heartbeatMs, graceMsMax }: Limits,
  leaseMs: number | undefined,
  log: Log,
): Pick<Limits, "heartbeatMs" | "graceMsMax"> {
  if (leaseMs === undefined) return { heartbeatMs, graceMsMax };
  const silenceMs = Math.floor(silenceMsMax(beliefOf(leaseMs)));
  const limits = {
    heartbeatMs: Math.min(heartbeatMs, Math.floor(silenceMs / SILENT_HEARTBEATS)),
    graceMsMax: Math.min(graceMsMax, silenceMs),
  };
  const isLower = limits.heartbeatMs < heartbeatMs || limits.graceMsMax < graceMsMax;
  if (isLower) log.info("limits.lowered", { ...limits, leaseMs });
  return limits;
}

/**
 * Opens the store on a directory; `facts` has the properties of its NFS mount. Throws a LedgerError, a
 * SharingError or a `Deno.errors.NotCapable`.
 */
export function openStore(facts: NfsFacts | undefined, options: OpenStoreOptions): DirectoryStore {
  if (facts?.leaseMs === undefined) {
    const onUnmarked = () => options.log.warn("store.graces_unmarked", { daemonsMax: MARK_SLOTS });
    return DirectoryStore.local({ ...options, onUnmarked });
  }
  if (options.sole) {
    throw new SharingError(
      `Cannot have ${options.directory} alone (--sole): it is on NFS, whose server may give its locks away`,
    );
  }
  checkWorkersAllowed();
  const { libc, limits, clock, daemon, onBroken, onCall } = options;
  const setup = {
    // Resolves links: on NFS one at the end of the path would not be followed.
    directory: Deno.realPathSync(options.directory),
    libc: libc.path,
    run: newRun(slotsOfJournals(options.directory)),
    limits: {
      lockFilesMax: Math.floor(limits.lockFilesMax / LANES),
      idleFilesMax: Math.floor(limits.idleFilesMax / LANES),
    },
  };
  const courier = new WorkerCourier(setup, { lanes: LANES, onBroken, onCall });
  const entry = new Registration({
    daemon,
    host: facts.host,
    wallMs: () => clock.wallMs(),
    onTwin: (twin) =>
      onBroken(new Error(`the file server takes this host for that of ${twin.daemon}, which it is not`)),
  });
  const belief = beliefOf(facts.leaseMs);
  const nfs = { ...options, courier, belief, entry, bootMs: () => libc.bootMs() };
  return DirectoryStore.remote(options, (host) => new NfsClaims(nfs, host));
}
