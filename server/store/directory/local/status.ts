/**
 * What a local directory knows about its journal, outside that file. It reveals a journal that is shorter
 * than it was. It is overwritten in place in the owner file, which needs no free space.
 *
 * @module
 */
import { assert } from "../../../runtime/assert.ts";
import { JournalDamagedError } from "../../journal/format.ts";
import { type Extent, ifExists, parseJson, readAt, writeAt } from "./files.ts";
import { pathOf } from "./owner.ts";

/** Less than a sector, so that a power failure cannot tear it. */
const STATUS_BYTES = 128;

export interface Status {
  /** An upper bound on the grace periods of locks whose changes are not synced. */
  readonly unsyncedMs: number;
  /** Lower bounds on how much of the journal was synced, and how much was written. */
  readonly synced: Extent;
  readonly written: Extent;
}

/** Returns undefined if the owner file is new. */
export function readStatus(owner: Deno.FsFile): Status | undefined {
  return parseJson<Status>(new TextDecoder().decode(readAt(owner, 0, STATUS_BYTES)));
}

/** Does not sync. */
export function writeStatus(owner: Deno.FsFile, status: Status): void {
  const bytes = new TextEncoder().encode(JSON.stringify(status).padEnd(STATUS_BYTES));
  assert(bytes.length === STATUS_BYTES, "a status overwrites exactly the previous one");
  writeAt(owner, 0, bytes);
}

/** Whether a journal ends before it has reached `expected`. */
export function isShorter([generation, bytes]: Extent, expected: Extent = [0, 0]): boolean {
  return generation === expected[0] ? bytes < expected[1] : generation < expected[0];
}

/**
 * Whether no sync is known to cover the line at this extent. A new file gets its status before its first
 * unsynced line, so the lines of another generation are all synced.
 */
export function isUnsynced([generation, bytes]: Extent, status: Status | undefined): boolean {
  return generation === status?.synced[0] && bytes >= status.synced[1];
}

/** Throws a JournalDamagedError if a journal of this extent lacks lines that no power failure can lose. */
export function checkExtent(directory: string, extent: Extent, status: Status | undefined): void {
  const path = pathOf(directory, "journal");
  // The journal's first line is synced before the first token limit is written.
  const hasTokens = () => ifExists(() => Deno.statSync(pathOf(directory, "tokens")))?.size;
  if (extent[1] === 0 && hasTokens()) throw new JournalDamagedError(path, "it is empty or missing");
  if (isShorter(extent, status?.synced)) throw new JournalDamagedError(path, "its synced end is missing");
}
