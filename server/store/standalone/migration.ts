/**
 * Converts a directory between the two kinds of daemon. Values move, and names that are still within a grace
 * period stay reserved through grace marks, but sessions cannot be resumed. The new copy is synced before the
 * old one is deleted and before any client is served, so an interrupted conversion is simply repeated.
 *
 * @module
 */
import { VALUE_BYTES_MAX } from "../../../client/protocol/limits.ts";
import { type Mode, MODE_BIT } from "../../../client/protocol/modes.ts";
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { minimumHoldEndMs } from "../../lock/minimum_hold.ts";
import { union } from "../../lock/mode.ts";
import type { Log } from "../../runtime/log.ts";
import { graceOf, markNumber, readMark, runOf } from "../directory/grace_marks.ts";
import { Recovery } from "../directory/recovery.ts";
import { TOMBSTONE_DIRECTORY } from "../directory/journal.ts";
import { SharingError } from "../format/ledger.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { lockFileName, SUFFIX } from "../file_names.ts";
import { formatValueBlock, parseValueBlock, VALUE_AT } from "../directory/notes.ts";
import {
  cellAt,
  hasValue,
  HEAD_BYTES,
  LINE_BYTES,
  MARK_CELLS,
  type Origin,
  readNumber,
  readOrigin,
  writeLine,
} from "../format/record.ts";
import type { JournalRecord, SavedLock } from "../journal/records.ts";
import type { StoredValue } from "../values.ts";
import { ifExists, openFile, readAt, RecordFile, syncDirectory, writeAt } from "./files.ts";
import { graceMsOfSaved, Journal, type JournalOptions, type StandaloneRecord } from "./journal.ts";
import { pathOf } from "./owner.ts";
import { ValueFile } from "./value_file.ts";

/** The combined mode and longest grace period of the locks that the other kind of daemon left on a name. */
export interface Reservation {
  readonly mode: Mode;
  readonly graceMs: number;
}

function reserve(reserved: Map<string, Reservation>, fileName: string, { mode, graceMs }: Reservation): void {
  const known = reserved.get(fileName) ?? { mode, graceMs: 0 };
  reserved.set(fileName, {
    mode: union(MODE_BIT[mode] | MODE_BIT[known.mode]),
    graceMs: Math.max(graceMs, known.graceMs),
  });
}

/**
 * Moves the values of all lock files into `values`, and removes the files. Returns the files with grace
 * marks, which stay until the caller has waited for them and calls {@link removeLockFile}.
 */
export function importLockFiles(directory: string, values: ValueFile): Map<string, Reservation> {
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const namesIn = (path: string) =>
    [...Deno.readDirSync(path)].filter(({ isFile }) => isFile).map(({ name }) => name);
  const finished = new Set(ifExists(() => namesIn(`${own}/${TOMBSTONE_DIRECTORY}`)));
  const reserved = new Map<string, Reservation>();
  const imported: string[] = [];
  for (const fileName of namesIn(directory).filter((name) => name.endsWith(SUFFIX))) {
    using file = Deno.openSync(`${directory}/${fileName}`);
    const bytes = readAt(file, 0, VALUE_AT + LINE_BYTES + VALUE_BYTES_MAX);
    if (readNumber(bytes, 0, "T") < 0) continue;
    const value = hasValue(readOrigin(bytes, 0)) && parseValueBlock(bytes.subarray(VALUE_AT));
    if (value) values.import(fileName, { text: value.text, isReleased: value.state === "V" });
    for (let cell = 0; cell < MARK_CELLS; cell++) {
      const mark = readMark(bytes, cell);
      if (!mark || finished.has(`${cell}-${runOf(mark)}`)) continue;
      reserve(reserved, fileName, { mode: mark.mode, graceMs: graceOf(mark) });
    }
    imported.push(fileName);
  }
  values.sync();
  for (const name of namesIn(own)) if (name.startsWith("journal-")) Deno.removeSync(`${own}/${name}`);
  syncDirectory(own);
  for (const fileName of imported) {
    if (reserved.has(fileName)) truncate(`${directory}/${fileName}`, HEAD_BYTES);
    else removeLockFile(`${directory}/${fileName}`);
  }
  syncDirectory(directory);
  return reserved;
}

/** Removes a lock file. A file that another program created is only emptied. */
export function removeLockFile(path: string): void {
  if (readOrigin(Deno.readFileSync(path), 0).toLowerCase() === "d") Deno.removeSync(path);
  else truncate(path, 0);
}

function truncate(path: string, length: number): void {
  using file = openFile(path);
  file.truncateSync(length);
  file.syncDataSync();
}

/**
 * Turns the values and locks that a standalone daemon has left, if any, into lock files. The caller must
 * share the owner file. Throws a SharingError if the locks are unknown.
 */
export function exportLockFiles(
  calls: FileCalls,
  directory: string,
  options: Omit<JournalOptions, "file"> & { readonly log: Log },
): void {
  const [valuesPath, sessionsPath] = [pathOf(directory, "values"), pathOf(directory, "sessions")];
  using mutex = ifExists(() => Deno.openSync(valuesPath, { write: true }));
  // Daemons that start together wait here for the first one, which deletes the file.
  mutex?.lockSync(true);
  if (!mutex || !ifExists(() => Deno.statSync(valuesPath))) return;
  using file = new RecordFile<StandaloneRecord>(sessionsPath);
  const { recovered, epochMs, pauseMs } = new Journal({ ...options, file });
  if (pauseMs > 0) {
    throw new SharingError(
      `Cannot use ${directory}: its standalone server has not recovered from a power failure or disk error. ` +
        `Run the server with --standalone for ${Math.ceil(pauseMs / 1_000)} s first.`,
    );
  }
  using valueRecords = new RecordFile<JournalRecord>(valuesPath);
  const values = new Map(new ValueFile(valueRecords, options.log).export());
  const reserved = new Map<string, Reservation>();
  for (const lock of recovered.requests()) {
    const graceMs = remainingMs(lock, epochMs + options.clock.now());
    for (const { name, mode, token } of lock.saved.entries) {
      if (token > 0 && mode !== "NL" && graceMs > 0) reserve(reserved, lockFileName(name), { mode, graceMs });
    }
  }
  for (const fileName of new Set([...values.keys(), ...reserved.keys()])) {
    writeLockFile(calls, directory, fileName, {
      value: values.get(fileName),
      reservation: reserved.get(fileName),
    });
  }
  syncDirectory(directory);
  truncate(pathOf(directory, "owner"), 0);
  for (const path of [sessionsPath, valuesPath]) Deno.removeSync(path);
  syncDirectory(`${directory}/${PRIVATE_DIRECTORY}`);
}

/** Returns how much longer a lock's holder may rely on it, at the journal's time `nowMs`. */
function remainingMs(lock: SavedLock, nowMs: number): number {
  const { session: { detachedUntilMs = Infinity }, saved } = lock;
  const untilMs = Math.max(Math.min(saved.endsMs ?? Infinity, detachedUntilMs), minimumHoldEndMs(saved));
  return Math.min(graceMsOfSaved(lock), untilMs - nowMs);
}

function writeLockFile(
  calls: FileCalls,
  directory: string,
  fileName: string,
  { value, reservation }: {
    readonly value: StoredValue | undefined;
    readonly reservation: Reservation | undefined;
  },
): void {
  const path = `${directory}/${fileName}`;
  // Created through libc, the file inherits the directory's owner and permissions.
  const fd = calls.open(path, "create-new");
  if (fd >= 0) calls.close(fd);
  else if (ifExists(() => Deno.lstatSync(path))?.isSymlink) {
    throw new SharingError(`Cannot write ${path}: it is a symbolic link. Remove it.`);
  }
  using file = openFile(path);
  const head = new Uint8Array(HEAD_BYTES);
  head.set(readAt(file, 0, HEAD_BYTES));
  const creator = fd >= 0 ? "d" : readOrigin(head, 0);
  const origin = (value ? creator.toUpperCase() : creator.toLowerCase()) as Origin;
  // The number is below the ledger's floor, so the first grant replaces it.
  writeLine(head, 0, { letter: "T", number: 0, mode: "NL", origin });
  if (reservation) {
    let cell = 0;
    while (cell < MARK_CELLS - 1 && readMark(head, cell)) cell++;
    const number = markNumber(reservation.graceMs, Recovery.newRun(calls, directory, cell), 0);
    writeLine(head, cellAt(cell), { letter: "G", number, mode: reservation.mode, origin: "d" });
  }
  writeAt(file, 0, head);
  if (value) writeAt(file, VALUE_AT, formatValueBlock(value.text, value.isReleased ? "V" : "I"));
  file.syncDataSync();
}
