/**
 * The database operations of a takeover: reading who is active, winning a term, and reading the journal. The
 * decision when to take over is in `election.ts`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { RecoveryCause } from "../../../client/protocol/messages.ts";
import type { ActiveDaemon } from "../election.ts";
import { decodeLines } from "../journal/codec.ts";
import { checkFormat, EarlierFormatError, FORMAT, JournalDamagedError } from "../journal/format.ts";
import { Replay } from "../journal/replay.ts";
import { tokenFloorAt } from "../token_floor.ts";
import {
  type DatabaseIdentity,
  type Entry,
  get,
  hasIdentityChanged,
  identityOf,
  type KvCalls,
  KvFault,
  put,
} from "./calls.ts";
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
/**
 * How far the sequence jumps after a loss. Other daemons may have seen a little more of the lost writes, and
 * need not recover again.
 */
const LOSS_SEQUENCE_STEP = 2 ** 32;
/** The folders of the key layout in which every lock had its own keys. */
const OLD_FOLDERS = ["b", "c", "h", "j", "n", "s", "v", "w"];

/** A head as it is stored. */
export interface StoredHead {
  readonly head: Head;
  readonly bytes: Uint8Array;
  /** A revision at which it was current, and the database in which it was. */
  readonly revision: number;
  readonly identity: DatabaseIdentity;
}

/** The result of one read. */
export interface ClusterState {
  /** Undefined in a new installation. */
  readonly stored: StoredHead | undefined;
  readonly active: ActiveDaemon | undefined;
  readonly tokenFloor: number;
  readonly identity: DatabaseIdentity;
}

/** What a takeover starts from. */
export interface TakeoverBasis {
  /** A repair may have reconstructed the head, and then passes the damaged bytes. */
  readonly stored: { readonly head: Head; readonly bytes: Uint8Array | undefined } | undefined;
  readonly tokenFloor: number;
  /** The database in which `stored` was read. */
  readonly identity: DatabaseIdentity;
  readonly isRepair?: boolean;
  /** Set if acknowledged writes are missing. `sequence` is the highest that is known to have been written. */
  readonly loss?: { readonly cause: RecoveryCause; readonly sequence: number } | undefined;
}

/**
 * Reads and takes over the journal under one key prefix. Methods reject with a KvFault, a JournalError or
 * an EarlierFormatError.
 */
export class Terms {
  readonly #calls: KvCalls;
  readonly #keys: Keys;

  constructor(calls: KvCalls, keys: Keys) {
    this.#calls = calls;
    this.#keys = keys;
  }

  /** Reads the head, the active daemon and the token floor at one revision. */
  async read(timeoutMs?: number): Promise<ClusterState> {
    const keys = this.#keys;
    const then = [get(keys.head), get(keys.active), get(keys.floor)];
    const outcome = await this.#calls.transact({ when: [], then, otherwise: [] }, timeoutMs);
    const { found: [head, active, floor], revision } = outcome;
    const identity = identityOf(outcome);
    if (!head && active) throw keys.damaged("its head is missing");
    const stored = head && { head: this.#decode<Head>(head), bytes: head.value, revision, identity };
    if (stored) checkFormat(stored.head, keys.description);
    return {
      stored,
      active: active && this.#decode<ActiveDaemon>(active),
      tokenFloor: floor ? this.#decode<{ token: number }>(floor).token : 0,
      identity,
    };
  }

  #decode<T extends object>({ key, value }: Entry): T {
    const decoded = decodeValue<T>(value);
    if (!decoded) throw this.#keys.damaged(`bad checksum in the key "${key}"`);
    return decoded;
  }

  /**
   * Starts the term of `active`, unless the head has changed since `state` was read. If the outcome is
   * unknown, the next {@link read} shows it.
   */
  async takeOver(
    { stored, tokenFloor, identity, loss, isRepair }: TakeoverBasis,
    active: ActiveDaemon,
    wallMs: number,
  ): Promise<StoredHead | undefined> {
    const keys = this.#keys;
    await this.#calls.checkSolePrimary?.();
    if (!stored) await this.#checkIsEmpty();
    const { sequence = 0, first = 0, end = 0, snapshotWeight = 0, token = 0, atMs = wallMs } = stored?.head ??
      {};
    const floor = Math.max(token, tokenFloor, tokenFloorAt(wallMs));
    const firstSequence = loss ? Math.max(sequence, loss.sequence) + LOSS_SEQUENCE_STEP : sequence + 1;
    const head: Head = {
      ...FORMAT,
      clusterId: identity.clusterId ?? stored?.head.clusterId,
      timeline: identity.timeline,
      hasLosslessFailover: this.#calls.traits.hasLosslessFailover || undefined,
      term: active.term,
      sequence: firstSequence,
      firstSequence,
      loss: loss?.cause ?? stored?.head.loss,
      first,
      end,
      snapshotWeight,
      token: floor,
      atMs,
      writtenAtMs: Math.floor(wallMs),
      isRestoring: true,
      acknowledged: stored?.head.acknowledged,
      repairedAtMs: isRepair ? wallMs : stored?.head.repairedAtMs,
    };
    const bytes = encodeValue(head);
    // The last term may have staged chunks of a batch that it never committed.
    const dropStaged = { do: "delete", key: keys.chunk(end), end: keys.chunk(POSITION_MAX) } as const;
    const { succeeded, revision } = await this.#calls.transact({
      identity,
      when: [{ key: keys.head, value: stored?.bytes }],
      then: [put(keys.head, bytes), put(keys.active, encodeValue(active)), dropStaged],
      otherwise: [],
    });
    return succeeded ? { head, bytes, revision, identity } : undefined;
  }

  async #checkIsEmpty(): Promise<void> {
    const { prefix } = this.#keys;
    const hasKeys = async (folder: string) => {
      const range = { key: `${prefix}${folder}/`, end: `${prefix}${folder}0`, limit: 1 };
      return (await this.#calls.list(range)).entries.length > 0;
    };
    const [hasChunks, ...old] = await Promise.all(["log", ...OLD_FOLDERS].map(hasKeys));
    // Another daemon may have started the journal since the last read.
    if (hasChunks && !(await this.read()).stored) throw this.#keys.damaged("its head is missing");
    if (old.includes(true)) throw new EarlierFormatError(this.#keys.description);
  }

  /**
   * Replays the journal as of a head. It awaits `pause` before each page. Rejects with a "compacted" fault if
   * that state no longer exists.
   */
  async replay(stored: StoredHead, pause?: () => Promise<void>): Promise<Replay> {
    try {
      return await this.#replay(stored, pause);
    } catch (error) {
      if (!(error instanceof JournalDamagedError) || stored.revision > 0) throw error;
      // Without revisions, the chunks that a later snapshot has deleted look like damage.
      const latest = await this.read();
      throw latest.stored?.head.first === stored.head.first ? error : overtaken();
    }
  }

  async #replay(stored: StoredHead, pause?: () => Promise<void>): Promise<Replay> {
    const keys = this.#keys;
    const { first, end } = stored.head;
    const replay = new Replay();
    let next = first;
    let rest: Uint8Array = new Uint8Array();
    for await (const page of this.pages(first, end, stored)) {
      await pause?.();
      const chunks = [rest];
      for (const { key, value } of page) {
        if (key !== keys.chunk(next)) throw keys.damaged(`a chunk before ${key} is missing or has changed`);
        const chunk = decodeChunk(value);
        chunks.push(chunk);
        next += weightOf(chunk);
      }
      const bytes = rest = Buffer.concat(chunks);
      for (const { records, end } of decodeLines(bytes)) {
        if (!records) throw keys.damaged(`bad checksum before position ${next}`);
        for (const record of records) replay.apply(record);
        rest = bytes.subarray(end);
      }
    }
    if (next !== end || rest.length > 0) throw keys.damaged("its last chunk is missing or has changed");
    return replay;
  }

  /** Yields the chunks in a range of positions, by default from the latest state. */
  async *pages(
    first: number,
    end: number,
    source?: Pick<StoredHead, "revision" | "identity">,
  ): AsyncGenerator<readonly Entry[]> {
    const keys = this.#keys;
    const revision = source?.revision ?? 0;
    const list = async (from: number, to: number, limit: number) => {
      const page = await this.#calls.list({ key: keys.chunk(from), end: keys.chunk(to), revision, limit });
      // Another timeline can have other chunks, with valid checksums, at the same positions.
      if (source && hasIdentityChanged(source.identity, page)) throw overtaken();
      return page.entries;
    };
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

function overtaken(): KvFault {
  return new KvFault("the journal has changed while it was being read", {
    ambiguous: false,
    reason: "compacted",
  });
}
