/**
 * `distrilock repair`: makes a store with a damaged journal usable again, and raises its fencing tokens after
 * its data was lost.
 *
 * @module
 */
import { UsageError } from "../../client/cli/command.ts";
import { Libc } from "../../ffi/libc.ts";
import type { Config } from "../config/config.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { repairEtcd } from "../store/etcd/repair.ts";
import { DirectoryError, SharingError } from "../store/directory/errors.ts";
import { decodeLines } from "../store/journal/codec.ts";
import { ifExists, openFile, RecordFile, syncDirectory } from "../store/directory/local/files.ts";
import { type LocalRecord, LocalReplay } from "../store/directory/local/journal_time.ts";
import {
  checkFormat,
  makeDirectories,
  ownDirectory,
  pathOf,
  privateDirectoryOf,
} from "../store/directory/local/owner.ts";
import { compareSettings } from "../store/directory/local/settings.ts";
import { readFloor, writeLimit } from "../store/directory/local/token_counter.ts";
import { isOnNfs, NFS_NEEDS_FFI } from "../store/directory/nfs/mount.ts";
import { isNfsDamaged, repairNfs } from "../store/directory/nfs/repair.ts";
import { NfsThreads } from "../store/directory/nfs/threads.ts";
import { FLOOR_MAX } from "../store/token_floor.ts";

/** Parses the value of `--tokens-above`. Throws a UsageError. */
export function parseToken(text: string | undefined): number | undefined {
  if (text === undefined) return undefined;
  if (/^\d+$/.test(text) && Number(text) <= FLOOR_MAX) return Number(text);
  throw new UsageError(
    `Invalid value ${JSON.stringify(text)} for --tokens-above: expected an integer from 0 to ${FLOOR_MAX}.`,
  );
}

/** Resolves to the text to print. Rejects with a DirectoryError, an EtcdFault or an OS error. */
export async function runRepair(config: Config, tokensAbove?: number): Promise<string> {
  const salvaged = await (config.etcd ? repairCluster : repairDirectory)(config, tokensAbove);
  if (tokensAbove === undefined) return `${salvaged ?? "The journal is not damaged. Nothing was changed."}\n`;
  const raised = config.etcd
    ? `All new fencing tokens will exceed ${tokensAbove} once you have restarted the active server.`
    : `All new fencing tokens in ${config.directory} will exceed ${tokensAbove}.`;
  return `${salvaged ?? "The journal is not damaged."}\n${raised}\n`;
}

/** Describes what was salvaged. `kept` is undefined if the journal was intact, and so is the result. */
function describeSalvage(what: string, kept: number | undefined): string | undefined {
  if (kept === undefined) return undefined;
  return `Rewrote ${what}, which now has ${kept} locks and waiters. Locks, values and sessions that were recorded ` +
    "in its damaged parts are lost, as are all locks of those sessions, and can be granted again. The keys of " +
    "the remaining leases may no longer work. Fencing tokens keep rising.";
}

async function repairCluster(config: Config, tokensAbove: number | undefined): Promise<string | undefined> {
  // Loading gRPC takes longer than a whole directory check by `doctor`.
  const { withEtcd } = await import("../cluster/etcd_client.ts");
  const kept = await withEtcd(config, (calls, keys) => repairEtcd(calls, keys, SYSTEM_CLOCK, tokensAbove));
  return describeSalvage("the journal in etcd", kept);
}

async function repairDirectory(config: Config, tokensAbove: number | undefined): Promise<string | undefined> {
  const { directory } = config;
  if (tokensAbove !== undefined) prepareDirectory(config);
  if (!ifExists(() => Deno.statSync(privateDirectoryOf(directory)))) {
    throw new DirectoryError(`Cannot repair ${directory}: it is not a lock directory. Check --directory.`);
  }
  checkFormat(directory);
  if (hasTerms(directory)) {
    await using threads = startThreads(config);
    const kept = await repairNfs(threads, directory, tokensAbove);
    return describeSalvage(`the journal in ${pathOf(directory, "terms")}`, kept);
  }
  const isDamaged = await isDirectoryDamaged(config);
  if (!isDamaged && tokensAbove === undefined) return undefined;
  using _owner = ownDirectory(directory);
  if (tokensAbove !== undefined) raiseLimit(directory, tokensAbove);
  if (!isDamaged) return undefined;
  const path = pathOf(directory, "journal");
  const copy = `${path}.damaged`;
  ifExists(() => Deno.removeSync(copy));
  // A link needs no disk space, and keeps the content because the file is replaced by a rename.
  Deno.linkSync(path, copy);
  return `${describeSalvage(path, salvage(path))} The damaged file is kept as ${copy}.`;
}

/** Lets an empty directory store a token floor. A missing one may be a typing error. */
function prepareDirectory({ directory, libc: path }: Config): void {
  if (!ifExists(() => Deno.statSync(directory))) {
    throw new DirectoryError(
      `Cannot repair ${directory}: it does not exist. Check --directory, or create it.`,
    );
  }
  using libc = Libc.openIfAvailable(path);
  const failure = makeDirectories(directory, libc);
  if (failure) throw failure;
  const isNfs = isOnNfs(directory, libc);
  if (isNfs && !libc) throw new SharingError(`Cannot use ${directory}: ${NFS_NEEDS_FFI}.`);
  compareSettings(directory, { election: isNfs ? "nfs" : "local" });
  if (isNfs) libc!.makeDirectory(pathOf(directory, "terms"));
}

/** Raises the token limit of a local directory, whose owner file must be locked. */
function raiseLimit(directory: string, token: number): void {
  const path = pathOf(directory, "tokens");
  using file = openFile(path);
  writeLimit(file, Math.max(token, readFloor(file, path, SYSTEM_CLOCK.wallMs())));
  for (const each of [privateDirectoryOf(directory), directory]) syncDirectory(each);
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
function startThreads({ directory, libc: path }: Config): NfsThreads {
  using libc = Libc.openIfAvailable(path);
  if (!libc) throw new SharingError(`Cannot use ${directory}: ${NFS_NEEDS_FFI}.`);
  if (!isOnNfs(directory, libc)) {
    throw new SharingError(`Cannot use ${directory}: its servers use it over NFS. Run this on an NFS mount.`);
  }
  return new NfsThreads({ libc: libc.path, hasLockFiles: false, onBroken: reportError });
}

/** Replaces a local journal by the state in its intact lines, and returns the number of requests. */
function salvage(path: string): number {
  using file = new RecordFile<LocalRecord>(path);
  const { state: replay, last } = new LocalReplay(file.recover(() => {}));
  replay.reconcile();
  file.beginCompaction([...last ? [last] : [], ...replay.records()]);
  file.finishCompaction();
  file.sync();
  return [...replay.requests()].length;
}
