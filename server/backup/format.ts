/**
 * The backup file: one JSON document, compressed with gzip (RFC 1952), whose checksum reveals damage.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { promisify } from "node:util";
import { constants, createGzip, gunzip, gunzipSync } from "node:zlib";
import { isFields, parseObject } from "../../client/protocol/codec.ts";
import { BACKUP_BYTES_MAX, FLOOR_MAX, VALUE_BYTES_MAX } from "../../client/protocol/limits.ts";
import { lockNameFault } from "../../client/protocol/names.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import type { SlotLimit } from "../lock/commands.ts";
import { Refusal } from "../runtime/refusal.ts";
import { ITEMS_PER_SLICE } from "../runtime/slices.ts";
import { isLockFileName } from "../store/directory/file_names.ts";
import type { StoredJob } from "../jobs/records.ts";
import { UNKNOWN_GRACE_MS } from "../store/recovery.ts";
import { floorAfterLoss } from "../store/token_floor.ts";
import type { ExportedValue } from "../store/values.ts";
import { areReservedLocks, type ReservedLock, reservedLockFor } from "./reserved.ts";

const FORMAT_PREFIX = "distrilock-backup-";
/**
 * Raise the number with every change to the content, including a new field. Every earlier format must stay
 * readable.
 */
export const FORMAT = 4;
/** How much of a file {@link checkHead} needs. It inflates to at most 4 MB. */
export const HEAD_BYTES = 4_096;
const FORMAT_FIELD = new RegExp(`"format"\\s*:\\s*"${FORMAT_PREFIX}`);

export interface Backup {
  /** The name of the server that took the backup. */
  readonly server: string;
  /** Unix milliseconds. */
  readonly created: number;
  /** No fencing token has exceeded this. */
  readonly token: number;
  /** The pause that covers the grace periods of its sessions. */
  readonly pauseMs?: number | undefined;
  /** The names that were locked. */
  readonly held: readonly string[];
  readonly reserved: readonly ReservedLock[];
  readonly values: readonly ExportedValue[];
  readonly jobs: readonly StoredJob[];
  readonly limits: readonly (readonly [name: string, limit: SlotLimit])[];
}

/** Rejects with a Refusal if the backup would be too large to restore. */
export async function encodeBackup(backup: Backup, pause: () => Promise<void>): Promise<Buffer> {
  async function* slices(): AsyncGenerator<string> {
    let bytes = 0;
    for (const text of jsonParts(backup)) {
      bytes += Buffer.byteLength(text);
      if (bytes > BACKUP_BYTES_MAX) {
        const message = `Cannot back up more than ${BACKUP_BYTES_MAX} bytes. Delete unused values.`;
        throw new Refusal({ code: "LIMIT", message });
      }
      yield text;
      await pause();
    }
  }
  return await pipeline(slices, createGzip(), buffer);
}

/** Serializes a backup in parts, because doing it at once would stall the other clients. */
function* jsonParts({ held, reserved, values, jobs, limits, ...header }: Backup): Generator<string> {
  yield JSON.stringify({ format: FORMAT_PREFIX + FORMAT, version: SOFTWARE_VERSION, ...header }).slice(0, -1);
  for (const [field, items] of Object.entries({ held, reserved, values, jobs, limits })) {
    yield `,"${field}":[`;
    for (let start = 0; start < items.length; start += ITEMS_PER_SLICE) {
      const text = JSON.stringify(items.slice(start, start + ITEMS_PER_SLICE)).slice(1, -1);
      yield start === 0 ? text : `,${text}`;
    }
    yield "]";
  }
  yield "}";
}

/**
 * Throws a Refusal unless the bytes start like a backup. Parsing another program's large file would take
 * more than 1 GB of memory.
 */
export function checkHead(bytes: Uint8Array): void {
  let head: string;
  try {
    head = gunzipSync(bytes.subarray(0, HEAD_BYTES), { finishFlush: constants.Z_SYNC_FLUSH }).toString();
  } catch (error) {
    throw damaged((error as Error).message);
  }
  if (!FORMAT_FIELD.test(head)) throw damaged(`expected the format ${FORMAT_PREFIX}${FORMAT}`);
}

/** Rejects with a Refusal unless the bytes are an intact backup. */
export async function decodeBackup(bytes: Uint8Array): Promise<Backup> {
  checkHead(bytes);
  const json = await promisify(gunzip)(bytes, { maxOutputLength: BACKUP_BYTES_MAX }).catch((error) => {
    throw damaged(error.message);
  });
  const fields = parseObject(json.toString()) ?? {};
  const { format, version, server, created, token, pauseMs = 0, ...lists } = fields;
  const { values, jobs, held, reserved, limits = [], ...unknown } = lists;
  const [, number] = new RegExp(`^${FORMAT_PREFIX}(\\d+)$`).exec(String(format)) ?? [];
  if (number === undefined) throw damaged(`expected the format ${FORMAT_PREFIX}${FORMAT}`);
  if (Number(number) > FORMAT || Object.keys(unknown).length > 0) {
    const message =
      `Cannot restore: the backup was written by a newer version: distrilock ${version}, in format ` +
      `${number}. This server is ${SOFTWARE_VERSION}, and reads formats up to ${FORMAT}. Nothing was ` +
      "changed. Upgrade it.";
    throw new Refusal({ code: "UNSUPPORTED", message });
  }
  const hasHeader = typeof server === "string" && [created, token, pauseMs].every(Number.isSafeInteger);
  if (!hasHeader || !isListOf(held, (name) => typeof name === "string")) throw damaged("invalid header");
  if (!isListOf(values, isValue)) throw damaged("invalid value");
  if (!isListOf(jobs, isJob)) throw damaged("invalid job");
  if (!isListOf(limits, isLimit)) throw damaged("invalid limit");
  const unknownMs = (pauseMs as number) || UNKNOWN_GRACE_MS;
  const locks = Number(number) >= 3
    ? reserved
    : (held as string[]).map((name) => reservedLockFor(name, unknownMs));
  if (!areReservedLocks(locks)) throw damaged("invalid lock");
  const backup = { ...fields, reserved: locks, limits } as unknown as Backup;
  const floor = floorAfterLoss(backup.token, backup.created, backup.created);
  if (floor > FLOOR_MAX) throw damaged("its fencing token is too high");
  return backup;
}

function isListOf(list: unknown, isItem: (item: unknown) => boolean): boolean {
  return Array.isArray(list) && list.every(isItem);
}

function isValue(entry: unknown): boolean {
  const [fileName, value] = Array.isArray(entry) ? entry : [];
  if (typeof fileName !== "string" || !fileName.isWellFormed() || !isLockFileName(fileName)) return false;
  if (!isFields(value) || typeof value.isReleased !== "boolean") return false;
  return typeof value.text === "string" && new TextEncoder().encode(value.text).length <= VALUE_BYTES_MAX;
}

function isJob(job: unknown): boolean {
  if (!isFields(job) || !isFields(job.record)) return false;
  const { name, token, schedule, expected, runs } = job.record;
  // The token becomes part of a file name.
  if (typeof name !== "string" || name !== job.name || !Number.isSafeInteger(token)) return false;
  return isFields(schedule) && isFields(expected) && isListOf(runs, isFields);
}

function isLimit(entry: unknown): boolean {
  const [name, limit] = Array.isArray(entry) ? entry : [];
  if (typeof name !== "string" || lockNameFault(name) !== undefined || !isFields(limit)) return false;
  const { slots, by, at } = limit;
  return [slots, at].every((number) => Number.isSafeInteger(number) && Number(number) >= 0) &&
    typeof by === "string";
}

function damaged(cause: string): Refusal {
  const message = `Cannot restore: the file is damaged or is not a backup (${cause}). Nothing was changed.`;
  return new Refusal({ code: "BAD_REQUEST", message });
}
