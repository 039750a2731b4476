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
import { floorAfterLoss, tokenFloorAt } from "../token_floor.ts";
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
  /** The default grace period of this daemon's clients, which the pause after a loss must cover. */
  readonly defaultGraceMs?: number;
  /** Whether this daemon has neither served nor seen another one write to the database. */
  readonly isFirstContact?: boolean;
  /** Replaces fields of the new head. */
  readonly fields?: Partial<Head>;
  /** Called just before the new head is sent. Throws to prevent that. */
  readonly beforeSend?: (head: Head) => void;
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
    basis: TakeoverBasis,
    active: ActiveDaemon,
    wallMs: number,
  ): Promise<StoredHead | undefined> {
    const keys = this.#keys;
    const { stored, identity } = basis;
    if (!stored) await this.#checkIsEmpty();
    const hasLosslessFailover = this.#calls.traits.hasLosslessFailover || undefined;
    const head = {
      ...firstHead(basis, active.term, Math.floor(wallMs)),
      hasLosslessFailover,
      ...basis.fields,
    };
    basis.beforeSend?.(head);
    const bytes = encodeValue(head);
    // The last term may have staged chunks of a batch that it never committed.
    const dropStaged = { do: "delete", key: keys.chunk(head.end), end: keys.chunk(POSITION_MAX) } as const;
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
   * Replays the journal as of a head. Rejects with a "compacted" fault if that state no longer exists.
   */
  async replay(stored: StoredHead, options: ReplayOptions = {}): Promise<Replay> {
    try {
      return await this.#replay(stored, options);
    } catch (error) {
      if (!(error instanceof JournalDamagedError) || stored.revision > 0) throw error;
      // Without revisions, the chunks that a later snapshot has deleted look like damage.
      const latest = await this.read();
      throw latest.stored?.head.first === stored.head.first ? error : overtaken();
    }
  }

  async #replay(stored: StoredHead, { pause, copy }: ReplayOptions): Promise<Replay> {
    const keys = this.#keys;
    const { first, end } = stored.head;
    const replay = new ChunkReplay(keys);
    let next = first;
    for await (const page of this.pages(first, end, stored)) {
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

/** Returns the head with which a term begins. */
function firstHead(basis: TakeoverBasis, term: string, wallMs: number): Head {
  const { stored, tokenFloor, identity, loss, isRepair, defaultGraceMs = 0 } = basis;
  const last = stored?.head;
  const { sequence = 0, first = 0, end = 0, snapshotWeight = 0, token = 0, atMs = wallMs } = last ?? {};
  const firstSequence = loss ? Math.max(sequence, loss.sequence) + LOSS_SEQUENCE_STEP : sequence + 1;
  const cause = loss?.cause ?? last?.loss;
  const isNewEpoch = identity.timeline !== undefined && (loss || identity.timeline !== last?.timeline);
  // Another replica may have been promoted too, and its recovery has put the tokens ahead of the clock. It
  // can have the same timeline as this one, so nothing else shows that.
  const mayHaveTwin = basis.isFirstContact && last !== undefined && (identity.timeline ?? 1) > 1;
  const twinFloor = mayHaveTwin
    ? floorAfterLoss(token, Math.min(last.writtenAtMs ?? wallMs, wallMs), wallMs)
    : 0;
  return {
    ...FORMAT,
    clusterId: identity.clusterId ?? last?.clusterId,
    timeline: identity.timeline,
    term,
    sequence: firstSequence,
    firstSequence,
    loss: cause,
    // A takeover after a loss does not wait for the guard, so its pause has to.
    lossPauseMs: cause && Math.max(defaultGraceMs, 2 * (last?.guard?.ms ?? 0), last?.lossPauseMs ?? 0),
    first,
    end,
    snapshotWeight,
    token: Math.max(token, tokenFloor, tokenFloorAt(wallMs), twinFloor),
    atMs,
    writtenAtMs: wallMs,
    isRestoring: true,
    acknowledged: last?.acknowledged,
    repairedAtMs: isRepair ? wallMs : last?.repairedAtMs,
    replicaSeenAtMs: last?.replicaSeenAtMs,
    epochSinceMs: isNewEpoch ? wallMs : last?.epochSinceMs,
  };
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

function overtaken(): KvFault {
  return new KvFault("the journal has changed while it was being read", {
    ambiguous: false,
    reason: "compacted",
  });
}
