/**
 * The journal's format, on every store. A line is a CRC-32 in hexadecimal, a space, and a JSON array of
 * records. A line is recovered completely or not at all. In a file, the array begins with the line's offset,
 * which reveals a missing line.
 *
 * ```text
 * 1c9f0a52 [9035,["SESSION",7,{"names":["a"],"mode":"EX","waitMs":0},4711,52,1780272000000],["SESSION",6]]
 * ```
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { crc32 } from "node:zlib";
import { type Entry, isEntry, type SavedRequest } from "./records.ts";

const CHECKSUM_BYTES = 8;
const NEWLINE = 0x0a;
/** Several times as fast as `Buffer.toString` in Deno, which matters in a takeover. */
const UTF_8 = new TextDecoder();
/** Bounds the lines of a snapshot, so that one damaged byte does not cost all of it. */
const RECORDS_PER_LINE = 32;

/** A request as it is stored. Trailing defaults are omitted, and a token stands for the one usual entry. */
type PackedRequest = [
  session: string,
  lock: number,
  command: SavedRequest["command"],
  entries: SavedRequest["entries"] | number,
  arrival: number,
  sinceMs: number,
  endsMs?: number | null,
  ttlMs?: number | null,
  version?: number,
];

const PACKED_LENGTHS = [6, 8, 9];

/** Encodes records as one line. Besides entries and rows, a store may write header objects of its own. */
export function encodeLine(records: readonly object[], offset?: number): Buffer<ArrayBuffer> {
  const items: unknown[] = offset === undefined ? [] : [offset];
  for (const record of records) items.push(pack(record));
  const body = ` ${JSON.stringify(items)}`;
  return Buffer.from(`${checksumOf(body)}${body}\n`);
}

/**
 * Encodes any number of records, for callers that do not need them to be recovered atomically. `offset` is
 * that of the first line.
 */
export function* encodeLines(records: Iterable<object>, offset?: number): Generator<Buffer<ArrayBuffer>> {
  let pending: object[] = [];
  for (const record of records) {
    pending.push(record);
    if (pending.length < RECORDS_PER_LINE) continue;
    const line = encodeLine(pending, offset);
    if (offset !== undefined) offset += line.length;
    pending = [];
    yield line;
  }
  if (pending.length > 0) yield encodeLine(pending, offset);
}

/** One line of a journal. */
export interface Line {
  /** Undefined if the line is damaged. */
  readonly records: readonly object[] | undefined;
  /** The offset in its file at which the line was written, if it says so. */
  readonly offset?: number;
  /** The offset after the line. */
  readonly end: number;
}

/**
 * Yields the lines in `bytes`. A final line without a newline is an interrupted write, and is left out.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * const line = encodeLine([["session", 7]]);
 * deepEqual([...decodeLines(line)], [{ records: [["session", 7]], end: line.length }]);
 * deepEqual([...decodeLines(line.subarray(0, -1))], []);
 * ```
 */
export function* decodeLines(bytes: Uint8Array): Generator<Line> {
  const buffer = Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
  let start = 0;
  for (;;) {
    // In Deno, `Buffer`'s own method is a slower loop in JavaScript.
    const newline = Uint8Array.prototype.indexOf.call(bytes, NEWLINE, start);
    if (newline < 0) break;
    yield { records: undefined, ...decode(buffer.subarray(start, newline)), end: newline + 1 };
    start = newline + 1;
  }
  // A write cannot be interrupted after its last byte, so here the newline itself has been overwritten.
  if (decode(buffer.subarray(start, -1))) yield { records: undefined, end: buffer.length };
}

function decode(line: Buffer): Omit<Line, "end"> | undefined {
  if (line.length <= CHECKSUM_BYTES) return undefined;
  if (line.toString("latin1", 0, CHECKSUM_BYTES) !== checksumOf(line.subarray(CHECKSUM_BYTES))) {
    return undefined;
  }
  const items = JSON.parse(UTF_8.decode(line.subarray(CHECKSUM_BYTES)));
  if (typeof items[0] !== "number") return { records: items.map(unpack) };
  return { offset: items[0], records: items.slice(1).map(unpack) };
}

/** `body` is the rest of the line after the checksum, without its newline. */
function checksumOf(body: Buffer | string): string {
  return crc32(body).toString(16).padStart(CHECKSUM_BYTES, "0");
}

function pack(record: object): object {
  if (!isEntry(record) || record[1] === null || !record[2]) return record;
  const { command, entries, arrival, sinceMs, endsMs, ttlMs, version } = record[2] as SavedRequest;
  const first = entries[0]!;
  const isUsual = entries.length === 1 && first.name === command.names[0] && first.mode === command.mode &&
    !first.valueOpen;
  const packed: PackedRequest = [
    record[0],
    record[1],
    command,
    isUsual ? first.token : entries,
    arrival,
    sinceMs,
  ];
  if (version !== undefined) packed.push(endsMs, ttlMs, version);
  else if (endsMs !== null || ttlMs !== null) packed.push(endsMs, ttlMs);
  return packed;
}

/** Returns a record of any other shape unchanged, for `checkRecord` to refuse. */
function unpack(record: object): object {
  if (!Array.isArray(record) || !PACKED_LENGTHS.includes(record.length) || !record[2]?.names) return record;
  const [session, lock, command, packed, arrival, sinceMs, endsMs = null, ttlMs = null, version] =
    record as PackedRequest;
  const entries = typeof packed === "number"
    ? [{ name: command.names[0]!, mode: command.mode, token: packed, valueOpen: false }]
    : packed;
  const saved: SavedRequest = { command, entries, arrival, sinceMs, endsMs, ttlMs };
  return [session, lock, version ? { ...saved, version } : saved] satisfies Entry;
}
