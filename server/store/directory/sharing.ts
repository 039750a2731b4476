/**
 * Keeps the daemons with lock files apart from those without, and lets `raise-tokens` change the ledger.
 *
 * @module
 */
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { floorOf, LIMITS_AT, SharingError } from "../format/ledger.ts";
import { LINE_BYTES, readNumber, writeLine } from "../format/record.ts";
import { openFile, readAt, writeAt } from "../local/files.ts";
import { hasLocalJournal, OwnerFile, pathOf } from "../local/owner.ts";

/**
 * Excludes daemons without lock files until the result is disposed. Throws a SharingError if one has used the
 * directory.
 */
export function shareDirectory(calls: FileCalls, directory: string): Disposable {
  // Created through libc, the file inherits the directory's owner and permissions.
  const fd = calls.open(pathOf(directory, "owner"), "open-or-create");
  if (fd >= 0) calls.close(fd);
  const owner = new OwnerFile(directory);
  if (owner.tryLock({ isShared: true }) && !hasLocalJournal(directory)) return owner;
  owner[Symbol.dispose]();
  throw new SharingError(
    `Cannot use ${directory}: it belongs to servers without lock files. Pass --no-lock-files, or use a different directory.`,
  );
}

/** Makes later tokens exceed `token`, and returns the new floor. No daemon may be running. */
export function raiseLedger(directory: string, token: number, wallMs: number): number {
  const path = pathOf(directory, "ledger");
  using ledger = openFile(path);
  const [first = -1, second = -1] = LIMITS_AT.map((at) => readNumber(readAt(ledger, at, LINE_BYTES), 0, "L"));
  const found = { highest: Math.max(first, second), isEmpty: ledger.statSync().size === 0, wallMs };
  const number = Math.max(token, floorOf(path, found));
  const line = new Uint8Array(LINE_BYTES);
  writeLine(line, 0, { letter: "L", number, mode: "NL", origin: "d" });
  writeAt(ledger, LIMITS_AT[first <= second ? 0 : 1], line);
  ledger.syncDataSync();
  return number;
}
