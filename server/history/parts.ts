/**
 * Packs the history into the rows of a database's table, and unpacks it. A row is compressed JSON.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { deflateSync, inflateSync } from "node:zlib";
import type { HistoryGap, ServerPeriod } from "../../client/protocol/messages.ts";
import type { Part } from "../store/history_table.ts";
import {
  ENTRY_BYTES,
  IMPORTANCE,
  type PeriodEnd,
  type RecordedEntry,
  type RequestRecord,
} from "./entries.ts";

/**
 * The version of a period's rows. Raise it with every change to them or to an entry. Rows of every earlier
 * release must stay readable.
 */
export const TABLE_FORMAT = 2;
/** What PostgreSQL adds to a row, with its index entry. */
const ROW_OVERHEAD_BYTES = 120;
/** Leaves room for the deleted rows that have not been vacuumed, and for pages that are partly empty. */
const BLOAT_FACTOR = 2;
/** A batch has a row for each importance. Their numbers are fixed by the stored format. */
const NUMBERS_PER_BATCH = 8;

/** What is stored once for each period. */
export interface Header {
  readonly format: number;
  readonly period: Omit<ServerPeriod, "state"> & { readonly state: PeriodEnd | "running" };
  readonly gaps: readonly HistoryGap[];
}

/** The changes to the table for one batch. */
export interface PackedBatch {
  readonly put: readonly Part[];
  readonly deleted: readonly number[];
}

export function encode(value: Header | readonly RequestRecord[]): string {
  return deflateSync(JSON.stringify(value)).toString("base64");
}

/** Throws if the row is damaged, which its checksum reveals. */
export function decode<T extends Header | RequestRecord[]>(data: string): T {
  return JSON.parse(inflateSync(Buffer.from(data, "base64")).toString());
}

/** Finished requests share a row by importance, so that a full table can drop the unimportant ones first. */
export function pack(records: readonly RequestRecord[], sequence: number): PackedBatch {
  const put: Part[] = [];
  const deleted: number[] = [];
  const finished: RequestRecord[] = [];
  for (const record of records) {
    const { key, entries: [first] } = record;
    if (first && first.ended === undefined) put.push(partOf(-key!, [record]));
    else if (key !== undefined) deleted.push(-key);
    if (first?.ended !== undefined) finished.push(record);
  }
  for (const [importance, group] of Map.groupBy(finished, ({ importance }) => importance)) {
    put.push(partOf(sequence * NUMBERS_PER_BATCH + importance, group));
  }
  return { put, deleted };
}

/** A row weighs at least as much as its entries do in SQLite, so that the whole table fits into the cache. */
function partOf(number: number, records: readonly RequestRecord[]): Part {
  const data = encode(records.map((record) => ({ ...record, key: undefined })));
  const entryCount = records.reduce((sum, { entries }) => sum + entries.length, 0);
  const storedBytes = Buffer.byteLength(data, "base64") + ROW_OVERHEAD_BYTES;
  const weight = Math.max(BLOAT_FACTOR * storedBytes, entryCount * ENTRY_BYTES);
  return { number, importance: records[0]?.importance ?? IMPORTANCE.routine, weight, data };
}

/** Returns the requests of a row. One that was unfinished ends with its period. Throws if it is damaged. */
export function unpack(data: string, { to, state }: ServerPeriod): RequestRecord[] {
  const outcome = state === "stopped" ? "server-stopped" : "unknown";
  const finish = (entry: RecordedEntry): RecordedEntry => {
    const { requested, granted = requested, restored = 0, ended } = entry;
    return ended === undefined ? { ...entry, outcome, ended: Math.max(granted, restored, to) } : entry;
  };
  return decode<RequestRecord[]>(data).map((record) => ({ ...record, entries: record.entries.map(finish) }));
}
