/**
 * `distrilock repair`: makes a store with a damaged journal usable again.
 *
 * @module
 */
import { Libc } from "../../ffi/libc.ts";
import type { Config } from "../config/config.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { repairEtcd } from "../store/etcd/repair.ts";
import { DirectoryError, SharingError } from "../store/directory/errors.ts";
import { decodeLines } from "../store/journal/codec.ts";
import { ifExists, RecordFile } from "../store/directory/local/files.ts";
import { type LocalRecord, LocalReplay } from "../store/directory/local/journal_time.ts";
import { checkFormat, ownDirectory, pathOf, privateDirectoryOf } from "../store/directory/local/owner.ts";
import { isOnNfs, NFS_NEEDS_FFI } from "../store/directory/nfs/mount.ts";
import { isNfsDamaged, repairNfs } from "../store/directory/nfs/repair.ts";
import { NfsThreads } from "../store/directory/nfs/threads.ts";

const INTACT = "The journal is not damaged. Nothing was changed.\n";

function describeSalvage(what: string, kept: number): string {
  return `Rewrote ${what}, which now has ${kept} locks and waiters. Locks, values and sessions that were recorded ` +
    "in its damaged parts are lost, as are all locks of those sessions, and can be granted again. The keys of " +
    "the remaining leases may no longer work. Fencing tokens keep rising.";
}

/** Resolves to the text to print. Rejects with a DirectoryError, an EtcdFault or an OS error. */
export async function runRepair(config: Config): Promise<string> {
  if (config.etcd) {
    // Loading gRPC takes longer than a whole directory check by `doctor`.
    const { withEtcd } = await import("../cluster/etcd_client.ts");
    const kept = await withEtcd(config, (calls, keys) => repairEtcd(calls, keys, SYSTEM_CLOCK));
    return kept === undefined ? INTACT : `${describeSalvage("the journal in etcd", kept)}\n`;
  }
  const { directory } = config;
  if (!ifExists(() => Deno.statSync(privateDirectoryOf(directory)))) {
    throw new DirectoryError(`Cannot repair ${directory}: it is not a lock directory. Check --directory.`);
  }
  checkFormat(directory);
  if (hasTerms(directory)) {
    await using threads = startThreads(config);
    const kept = await repairNfs(threads, directory);
    return kept === undefined
      ? INTACT
      : `${describeSalvage(`the journal in ${pathOf(directory, "terms")}`, kept)}\n`;
  }
  if (!await isDirectoryDamaged(config)) return INTACT;
  using _owner = ownDirectory(directory);
  const path = pathOf(directory, "journal");
  const copy = `${path}.damaged`;
  ifExists(() => Deno.removeSync(copy));
  // A link needs no disk space, and keeps the content because the file is replaced by a rename.
  Deno.linkSync(path, copy);
  return `${describeSalvage(path, salvage(path))} The damaged file is kept as ${copy}.\n`;
}

/** Whether the next daemon would refuse a directory's journal. Rejects with an OS error or a SharingError. */
export async function isDirectoryDamaged(config: Config): Promise<boolean> {
  if (hasTerms(config.directory)) {
    await using threads = startThreads(config);
    return await isNfsDamaged(threads, config.directory);
  }
  const bytes = ifExists(() => Deno.readFileSync(pathOf(config.directory, "journal")));
  const lines = bytes ? [...decodeLines(bytes)] : [];
  if (lines.some(({ records }) => !records)) return true;
  return new LocalReplay(lines.flatMap(({ records }) => records as readonly LocalRecord[])).state.hasConflict;
}

/** Whether daemons have used the directory over NFS. */
function hasTerms(directory: string): boolean {
  return ifExists(() => Deno.statSync(pathOf(directory, "terms"))) !== undefined;
}

/** Starts the workers for a command on an NFS directory. Throws a SharingError if it is not one. */
export function startThreads({ directory, libc: path }: Config): NfsThreads {
  using libc = Libc.openIfAvailable(path);
  if (!libc) throw new SharingError(`Cannot use ${directory}: ${NFS_NEEDS_FFI}.`);
  if (!isOnNfs(directory, libc)) {
    throw new SharingError(`Cannot use ${directory}: its servers use it over NFS. Run this on an NFS mount.`);
  }
  return new NfsThreads({ libc: libc.path, hasLockFiles: false, onBroken: reportError });
}

/**
 * Replaces a local journal by the state in its intact lines, and returns the number of
 * requests.
 */
function salvage(path: string): number {
  using file = new RecordFile<LocalRecord>(path);
  const { state: replay, last } = new LocalReplay(file.recover(() => {}));
  replay.reconcile();
  file.beginCompaction([...last ? [last] : [], ...replay.records()]);
  file.finishCompaction();
  file.sync();
  return [...replay.requests()].length;
}
