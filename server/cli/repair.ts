/**
 * `distrilock repair`: makes a store with a damaged journal usable again, and raises its fencing tokens after
 * its data was lost.
 *
 * @module
 */
import { Libc } from "../../ffi/libc.ts";
import { loadDatabase } from "../cluster/database.ts";
import type { Database } from "../cluster/join.ts";
import type { Config } from "../config/config.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { repairKv } from "../store/kv/repair.ts";
import { DirectoryError, SharingError } from "../store/directory/errors.ts";
import { ifExists, openFile, RecordFile, syncDirectory } from "../store/directory/local/files.ts";
import { type Boot, bootOf, type LocalRecord, LocalReplay } from "../store/directory/local/journal_time.ts";
import {
  checkLayout,
  makeDirectories,
  ownDirectory,
  pathOf,
  privateDirectoryOf,
} from "../store/directory/local/owner.ts";
import { compareSettings } from "../store/directory/local/settings.ts";
import { checkExtent, readStatus, type Status } from "../store/directory/local/status.ts";
import { readFloor, writeLimit } from "../store/directory/local/token_counter.ts";
import { isOnNfs, NFS_NEEDS_FFI } from "../store/directory/nfs/mount.ts";
import { isNfsDamaged, repairNfs } from "../store/directory/nfs/repair.ts";
import { NfsThreads } from "../store/directory/nfs/threads.ts";
import { JournalDamagedError } from "../store/journal/format.ts";
import { Replay } from "../store/journal/replay.ts";
import { describeRepair, type RepairOptions, requestRepair } from "../store/repair.ts";

/** Resolves to the text to print. Rejects with a DirectoryError, a KvFault or an OS error. */
export async function runRepair(config: Config, given: RepairOptions = {}): Promise<string> {
  const { tokensAbove } = given;
  const options = { ...given, pauseMsMin: Math.min(config.limits.defaultGraceMs, config.limits.graceMsMax) };
  const database = await loadDatabase(config);
  const salvaged =
    await (database ? repairDatabase(database, config, options) : repairDirectory(config, options));
  if (salvaged !== undefined) return `${salvaged}\n`;
  if (tokensAbove === undefined) return "The journal is not damaged. Nothing was changed.\n";
  const raised = database
    ? `All new fencing tokens will exceed ${tokensAbove} once you have restarted the active server.`
    : `All new fencing tokens in ${config.directory} will exceed ${tokensAbove}.`;
  return `The journal is not damaged.\n${raised}\n`;
}

async function repairDatabase(
  database: Database,
  config: Config,
  options: RepairOptions,
): Promise<string | undefined> {
  const repaired = await database.withJournal(
    config,
    (driver) => repairKv(driver, SYSTEM_CLOCK, options),
    { mayCreate: options.tokensAbove !== undefined || options.cause !== undefined },
  );
  return repaired && describeRepair(`the journal in ${database.name}`, repaired);
}

async function repairDirectory(config: Config, options: RepairOptions): Promise<string | undefined> {
  const { directory } = config;
  const { cause, tokensAbove } = options;
  if (tokensAbove !== undefined) prepareDirectory(config);
  if (!ifExists(() => Deno.statSync(privateDirectoryOf(directory)))) {
    throw new DirectoryError(`Cannot repair ${directory}: it is not a lock directory. Check --directory.`);
  }
  checkLayout(directory);
  if (hasTerms(directory)) {
    await using threads = startThreads(config);
    const repaired = await repairNfs(threads, directory, options);
    return repaired && describeRepair(`the journal in ${pathOf(directory, "terms")}`, repaired);
  }
  if (!await isDirectoryDamaged(config) && !cause && tokensAbove === undefined) return undefined;
  using owner = ownDirectory(directory);
  const status = readStatus(owner.file);
  using libc = Libc.openIfAvailable(config.libc);
  const boot = bootOf(libc);
  if (isLocalDamaged(directory, status, boot) || cause) return salvage(directory, status, options);
  using journal = new RecordFile<LocalRecord>(pathOf(directory, "journal"));
  for (const _step of new LocalReplay().read(journal, status, boot, SYSTEM_CLOCK));
  // A token limit beside an empty journal would be damage.
  journal.prepare();
  raiseLimit(directory, tokensAbove ?? 0);
  return undefined;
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
  using file = openFile(pathOf(directory, "tokens"));
  writeLimit(file, Math.max(token, readLimit(directory)));
  for (const each of [privateDirectoryOf(directory), directory]) syncDirectory(each);
}

/** Whether the next daemon would refuse a directory's journal. Rejects with an OS error or a SharingError. */
export async function isDirectoryDamaged(config: Config): Promise<boolean> {
  if (hasTerms(config.directory)) {
    await using threads = startThreads(config);
    return await isNfsDamaged(threads, config.directory);
  }
  using owner = ifExists(() => Deno.openSync(pathOf(config.directory, "owner")));
  // On Windows, a running daemon's lock keeps others from reading the file.
  const isReadable = owner && (Deno.build.os !== "windows" || owner.tryLockSync(false));
  using libc = Libc.openIfAvailable(config.libc);
  return isLocalDamaged(config.directory, isReadable ? readStatus(owner) : undefined, bootOf(libc));
}

function isLocalDamaged(directory: string, status: Status | undefined, boot: Boot): boolean {
  const path = pathOf(directory, "journal");
  using journal = new RecordFile<LocalRecord>(path, (path) => Deno.openSync(path));
  const replay = new LocalReplay();
  try {
    if (ifExists(() => Deno.statSync(path))) {
      for (const _step of replay.read(journal, status, boot, SYSTEM_CLOCK));
    }
    checkExtent(directory, journal.extent, status);
  } catch (error) {
    if (error instanceof JournalDamagedError) return true;
    throw error;
  }
  return replay.state.hasConflict;
}

function readLimit(directory: string): number {
  const path = pathOf(directory, "tokens");
  using file = openFile(path);
  return readFloor(file, path, SYSTEM_CLOCK.wallMs());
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

/** Replaces a local journal by the state in its intact lines, and describes the result. */
function salvage(directory: string, status: Status | undefined, options: RepairOptions): string {
  const path = pathOf(directory, "journal");
  using file = new RecordFile<LocalRecord>(path);
  const replay = new LocalReplay(new Replay({ isSalvage: true }));
  for (const record of file.read({ isSalvage: true })) replay.apply(record);
  const { state, last } = replay;
  const token = Math.max(readLimit(directory), last?.tokenLimit ?? 0);
  const repaired = requestRepair(state, { ...options, token, wallMs: SYSTEM_CLOCK.wallMs() });
  raiseLimit(directory, repaired.tokenFloor);
  let copy = `${path}.damaged`;
  for (let number = 2; ifExists(() => Deno.statSync(copy)); number++) copy = `${path}.damaged.${number}`;
  // A link needs no disk space, and keeps the content because the file is replaced by a rename.
  Deno.linkSync(path, copy);
  const generation = Math.max(file.extent[0], status?.written[0] ?? 0) + 1;
  file.replace(replay.records(), generation);
  return `${describeRepair(path, repaired)} The previous file is kept as ${copy}.`;
}
