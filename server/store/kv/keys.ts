/**
 * What a cluster stores in its database. All keys share a prefix.
 *
 * | key | content |
 * |---|---|
 * | `head` | the {@link Head}, which every write replaces |
 * | `active` | the {@link ActiveDaemon}, written once per term |
 * | `log/POSITION` | a chunk of the journal; the committed chunks, concatenated, are its lines |
 * | `floor` | a lower bound for fencing tokens, from `distrilock repair --tokens-above` |
 *
 * A chunk's position is the previous chunk's position plus that chunk's {@link weightOf weight}. A range of
 * positions therefore bounds the size of a read, which a limit on the number of keys does not.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { deflateRawSync, inflateRawSync } from "node:zlib";
import type { RecoveryCause } from "../../../client/protocol/messages.ts";
import { decodeLines, encodeLine } from "../journal/codec.ts";
import { type Format, JournalDamagedError } from "../journal/format.ts";
import type { DatabaseIdentity } from "./identity.ts";

/** A position after every chunk. */
export const POSITION_MAX = Number.MAX_SAFE_INTEGER;
/** Smaller chunks take longer to compress than to send. */
const COMPRESSED_BYTES_MIN = 2_048;
/** Starts a compressed chunk. It cannot occur in UTF-8. */
const COMPRESSED = 0xff;

/** What a key costs the database and a takeover, expressed in bytes of records. */
export const KEY_WEIGHT = 512;

/**
 * The state of the journal. No two writes produce the same head. Its identity is that of the database in
 * which the term was won, and a snapshot or a replica carries it into another.
 */
export interface Head extends Format, DatabaseIdentity {
  /** Whether the term's daemon has `KvTraits.hasLosslessFailover`. */
  readonly hasLosslessFailover?: true | undefined;
  /** A random id for the time that one daemon is active. */
  readonly term: string;
  /** Rises with every write. */
  readonly sequence: number;
  /** The sequence of the term's first write. */
  readonly firstSequence: number;
  /** The committed chunks have the positions from `first` to just before `end`. */
  readonly first: number;
  readonly end: number;
  /** The journal's weight when the last snapshot was completed, or 0. */
  readonly snapshotWeight: number;
  /** No fencing token has exceeded this. */
  readonly token: number;
  /** The journal's time, see `../journal/records.ts`. */
  readonly atMs: number;
  /** When the head was written, in Unix milliseconds. */
  readonly writtenAtMs?: number;
  /** Whether the daemon is still restoring the journal, during which it can stall for longer than usual. */
  readonly isRestoring?: true | undefined;
  /** Set after a loss, until the journal has the request for a recovery. */
  readonly loss?: RecoveryCause | undefined;
  /** Whether the daemon has handed over, so that a standby need not wait. */
  readonly isReleased?: true;
  /** On PostgreSQL, an earlier head whose write is known to have been acknowledged. */
  readonly acknowledged?: Progress | undefined;
  /** When an operator has last repaired the journal, in Unix milliseconds. */
  readonly repairedAtMs?: number | undefined;

  // Only PostgreSQL has the remaining fields. See `docs/internals/design/postgres.md`.

  /** The id of the term's process. */
  readonly daemon?: string | undefined;
  readonly guard?: Guard | undefined;
  /** When the database last had a replica, in Unix milliseconds. */
  readonly replicaSeenAtMs?: number | undefined;
  /** Accompanies `loss`: the default grace period of the missing sessions, which the pause must cover. */
  readonly lossPauseMs?: number | undefined;
  /** When this timeline got its first head, or last began a recovery, in Unix milliseconds. */
  readonly epochSinceMs?: number | undefined;
  /** Set on a former primary. Only a repair replaces such a head. */
  readonly isSuperseded?: true;
}

/** A daemon that is not among `standbys` replaces a head only `ms` after it has first read it. */
export interface Guard {
  readonly ms: number;
  readonly standbys: readonly string[];
}

/** The part of a head that shows how far the journal has come. */
export type Progress = Pick<Head, "term" | "sequence" | "token" | "writtenAtMs">;

/** The names of a cluster's keys under one prefix. */
export class Keys {
  readonly head: string;
  readonly active: string;
  readonly floor: string;

  /** `description` names the keys in error messages. */
  constructor(readonly prefix: string, readonly description: string) {
    this.head = `${prefix}head`;
    this.active = `${prefix}active`;
    this.floor = `${prefix}floor`;
  }

  /** Returns a chunk's key. The position is padded so that keys sort in numerical order. */
  chunk(position: number): string {
    return `${this.prefix}log/${String(position).padStart(16, "0")}`;
  }

  /** The inverse of {@link chunk}. */
  positionOf(chunkKey: string): number {
    return Number(chunkKey.slice(chunkKey.lastIndexOf("/") + 1));
  }

  damaged(fault: string): JournalDamagedError {
    return new JournalDamagedError(`in ${this.description}`, fault);
  }
}

/** Encodes the value of a key other than a chunk, with a checksum. */
export function encodeValue(value: object): Uint8Array {
  return encodeLine([value]);
}

/** Returns undefined if the value is damaged. */
export function decodeValue<T extends object>(bytes: Uint8Array): T | undefined {
  const [line] = decodeLines(bytes);
  return line?.records?.[0] as T | undefined;
}

/** Returns the number of positions that a chunk with these uncompressed bytes occupies. */
export function weightOf(bytes: Uint8Array): number {
  return bytes.length + KEY_WEIGHT;
}

/** Encodes journal lines as the value of a chunk, compressed if that is worthwhile. */
export function encodeChunk(bytes: Uint8Array): Uint8Array {
  if (bytes.length < COMPRESSED_BYTES_MIN) return bytes;
  return Buffer.concat([Uint8Array.of(COMPRESSED), deflateRawSync(bytes, { level: 1 })]);
}

/** A chunk that cannot be decompressed is returned unchanged, and then fails its checksum. */
export function decodeChunk(value: Uint8Array): Uint8Array {
  if (value[0] !== COMPRESSED) return value;
  try {
    return inflateRawSync(value.subarray(1));
  } catch {
    return value;
  }
}
