/**
 * The database operations of a takeover: reading who is active, winning a term, and reading the journal. The
 * decision when to take over is in `failover/`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { ActiveDaemon } from "../election.ts";
import { decodeLines } from "../journal/codec.ts";
import { checkFormat, EarlierFormatError, JournalDamagedError } from "../journal/format.ts";
import { Replay } from "../journal/replay.ts";
import { type Entry, type KvDriver, type ListKeys, overtaken } from "./driver.ts";
import type { DatabaseIdentity } from "./identity.ts";
import type { JournalCopy } from "./journal_copy.ts";
import {
  decodeChunk,
  decodeValue,
  encodeValue,
  type Head,
  KEY_WEIGHT,
  type Keys,
  POSITION_MAX,
  weightOf,
} from "./keys.ts";

/** The positions that one read covers, so that it stays well within the timeout of a call. */
const PAGE_WEIGHT = 2 ** 20;
/** The folders of the key layout in which every lock had its own keys. */
const OLD_FOLDERS = ["b", "c", "h", "j", "n", "s", "v", "w"];

/** A head as it is stored. */
export interface StoredHead {
  readonly head: Head;
  readonly bytes: Uint8Array;
  readonly list: ListKeys;
}

/** The result of one read. */
export interface ClusterState {
  /** Undefined in a new installation. */
  readonly stored: StoredHead | undefined;
  readonly active: ActiveDaemon | undefined;
  readonly tokenFloor: number;
  readonly identity: DatabaseIdentity;
}

/** Options of {@link Terms.replay}. */
export interface ReplayOptions {
  /** Awaited before each page. */
  readonly pause?: () => Promise<void>;
  /** Receives the chunks. */
  readonly copy?: JournalCopy | undefined;
}

/**
 * Reads and takes over the journal under one key prefix. Methods reject with a KvFault, a JournalError or
 * an EarlierFormatError.
 */
export class Terms {
  readonly #driver: KvDriver;
  readonly #keys: Keys;

  constructor(driver: KvDriver) {
    this.#driver = driver;
    this.#keys = driver.keys;
  }

  /** Reads the head, the active daemon and the token floor at one instant. */
  async read(timeoutMs?: number): Promise<ClusterState> {
    const keys = this.#keys;
    const { head, active, floor, identity, list } = await this.#driver.read(timeoutMs);
    if (!head && active) throw keys.damaged("its head is missing");
    const stored = head && { head: this.#decode<Head>(keys.head, head), bytes: head, list };
    if (stored) checkFormat(stored.head, keys.description);
    return {
      stored,
      active: active && this.#decode<ActiveDaemon>(keys.active, active),
      tokenFloor: floor ? this.#decode<{ token: number }>(keys.floor, floor).token : 0,
      identity,
    };
  }

  #decode<T extends object>(key: string, value: Uint8Array): T {
    const decoded = decodeValue<T>(value);
    if (!decoded) throw this.#keys.damaged(`bad checksum in the key "${key}"`);
    return decoded;
  }

  /**
   * Starts the term of `active` with `head`, unless the stored head has changed since it was read. If the
   * outcome is unknown, the next {@link read} shows it.
   */
  async takeOver(
    { stored, identity }: {
      readonly stored: Pick<StoredHead, "bytes"> | undefined;
      readonly identity: DatabaseIdentity;
    },
    head: Head,
    active: ActiveDaemon,
  ): Promise<StoredHead | undefined> {
    const [keys, bytes] = [this.#keys, encodeValue(head)];
    const entry = { key: keys.active, value: encodeValue(active) };
    // The last term may have staged chunks of a batch that it never committed.
    const drop = { key: keys.chunk(head.end), end: keys.chunk(POSITION_MAX) };
    const list = await this.#driver.takeOver({ identity, expected: stored?.bytes, head: bytes, entry, drop });
    return list && { head, bytes, list };
  }

  /** Rejects if a database without a head is not a new installation. */
  async checkIsEmpty(): Promise<void> {
    const { prefix } = this.#keys;
    const hasKeys = async (folder: string) => {
      const range = { key: `${prefix}${folder}/`, end: `${prefix}${folder}0` };
      return (await this.#driver.list(range, 1)).length > 0;
    };
    const [hasChunks, ...old] = await Promise.all(["log", ...OLD_FOLDERS].map(hasKeys));
    // Another daemon may have started the journal since the last read.
    if (hasChunks && !(await this.read()).stored) throw this.#keys.damaged("its head is missing");
    if (old.includes(true)) throw new EarlierFormatError(this.#keys.description);
  }

  /**
   * Replays the journal as of a head. Rejects with a "compacted" fault if that state no longer exists.
   */
  async replay(stored: StoredHead, options: ReplayOptions = {}): Promise<Replay> {
    try {
      return await this.#replay(stored, options);
    } catch (error) {
      if (!(error instanceof JournalDamagedError)) throw error;
      // The chunks that a later snapshot has deleted look like damage.
      const latest = await this.read();
      throw latest.stored?.head.first === stored.head.first ? error : overtaken();
    }
  }

  async #replay(stored: StoredHead, { pause, copy }: ReplayOptions): Promise<Replay> {
    const keys = this.#keys;
    const { first, end } = stored.head;
    const replay = new ChunkReplay(keys);
    let next = first;
    for await (const page of this.pages(first, end, stored.list)) {
      await pause?.();
      const chunks: Uint8Array[] = [];
      for (const { key, value } of page) {
        if (key !== keys.chunk(next)) throw keys.damaged(`a chunk before ${key} is missing or has changed`);
        copy?.add(next, value);
        chunks.push(decodeChunk(value));
        next += weightOf(chunks.at(-1)!);
      }
      replay.add(chunks, `before position ${next}`);
    }
    if (next !== end) throw keys.damaged("its last chunk is missing or has changed");
    return replay.finish();
  }

  /** Yields the chunks in a range of positions, by default from the latest state. */
  async *pages(first: number, end: number, source = this.#driver.list): AsyncGenerator<readonly Entry[]> {
    const keys = this.#keys;
    const list = (from: number, to: number, limit: number) =>
      source({ key: keys.chunk(from), end: keys.chunk(to) }, limit);
    const readPage = async (position: number) => {
      const pageEnd = Math.min(position + PAGE_WEIGHT, end);
      const page = await list(position, pageEnd, PAGE_WEIGHT / KEY_WEIGHT);
      if (page.length > 0 || pageEnd === end) return { page, next: pageEnd };
      // Only a damaged journal has gaps, and they can be of any length.
      const [afterGap] = await list(pageEnd, end, 1);
      return { page, next: afterGap ? keys.positionOf(afterGap.key) : end };
    };
    let reading = first < end ? readPage(first) : undefined;
    while (reading) {
      const { page, next } = await reading;
      // The database prepares the next page while the caller replays this one, which shortens a takeover.
      reading = next < end ? readPage(next) : undefined;
      // If the caller stops early, nothing awaits that page.
      reading?.catch(() => {});
      yield page;
    }
  }
}

/** Replays chunks, whose lines can continue in the next one. Its methods throw a JournalError. */
export class ChunkReplay {
  readonly #keys: Keys;
  readonly #replay = new Replay();
  #rest: Uint8Array = new Uint8Array();

  constructor(keys: Keys) {
    this.#keys = keys;
  }

  /** Takes decoded chunks. `where` locates them in an error message. */
  add(chunks: readonly Uint8Array[], where = "in this server's copy"): void {
    const bytes = this.#rest = Buffer.concat([this.#rest, ...chunks]);
    for (const { records, end } of decodeLines(bytes)) {
      if (!records) throw this.#keys.damaged(`bad checksum ${where}`);
      for (const record of records) this.#replay.apply(record);
      this.#rest = bytes.subarray(end);
    }
  }

  finish(): Replay {
    if (this.#rest.length > 0) throw this.#keys.damaged("its last chunk is missing or has changed");
    return this.#replay;
  }
}
