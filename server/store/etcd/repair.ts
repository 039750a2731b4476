/**
 * Inspects and changes a cluster's keys from outside the daemons.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Clock } from "../../runtime/clock.ts";
import { SILENT_LOG } from "../../runtime/log.ts";
import { randomString } from "../../runtime/random_string.ts";
import { TERM_BYTES } from "../election.ts";
import { decodeLines, JournalDamagedError } from "../journal/codec.ts";
import type { JournalRecord } from "../journal/records.ts";
import { Replay } from "../journal/replay.ts";
import { type Entry, type EtcdCalls, EtcdFault, get, put } from "./calls.ts";
import { type StoredHead, Terms } from "./terms.ts";
import { EtcdJournal } from "./journal.ts";
import {
  decodeChunk,
  decodeValue,
  encodeValue,
  type Head,
  type Keys,
  POSITION_MAX,
  weightOf,
} from "./keys.ts";

const REPAIR_TIMEOUT_MS = 10_000;

/**
 * Replaces a damaged journal by a snapshot of its intact lines, in a term of its own, and makes the tokens of
 * all later terms exceed `tokensAbove`. Resolves to the number of locks and waiters that it has kept, or to
 * undefined if the journal is not damaged. Rejects with an EtcdFault.
 */
export async function repairEtcd(
  calls: EtcdCalls,
  keys: Keys,
  clock: Clock,
  tokensAbove?: number,
): Promise<number | undefined> {
  const repair = new Repair(calls, keys, clock);
  const isNeeded = await repair.isNeeded();
  // The floor comes first, because a daemon takes over as soon as the journal is repaired.
  if (isNeeded || tokensAbove !== undefined) await repair.raiseFloor(tokensAbove ?? 0);
  return isNeeded ? await repair.run() : undefined;
}

/** Whether the next daemon would refuse the journal. Rejects with an EtcdFault. */
export function isEtcdDamaged(calls: EtcdCalls, keys: Keys, clock: Clock): Promise<boolean> {
  return new Repair(calls, keys, clock).isNeeded();
}

class Repair {
  readonly #calls: EtcdCalls;
  readonly #keys: Keys;
  readonly #clock: Clock;
  readonly #terms: Terms;

  constructor(calls: EtcdCalls, keys: Keys, clock: Clock) {
    this.#calls = calls;
    this.#keys = keys;
    this.#clock = clock;
    this.#terms = new Terms(calls, keys);
  }

  async isNeeded(): Promise<boolean> {
    try {
      const { stored, revision } = await this.#terms.read();
      // Chunks without a head are damage too.
      if (!stored) return (await this.#readChunks(undefined)).length > 0;
      return (await this.#terms.replay({ ...stored, revision })).hasConflict;
    } catch (error) {
      if (error instanceof JournalDamagedError) return true;
      throw error;
    }
  }

  /** Also replaces a damaged floor. */
  async raiseFloor(token: number): Promise<void> {
    const key = this.#keys.floor;
    const bytes = await this.#read(key);
    const floor = { token: Math.max(token, (bytes && decodeValue<{ token: number }>(bytes)?.token) ?? 0) };
    await this.#calls.transact({ when: [], then: [put(key, encodeValue(floor))], otherwise: [] });
  }

  async run(): Promise<number> {
    const [calls, keys, clock] = [this.#calls, this.#keys, this.#clock];
    const won = await this.#takeOver();
    // Read only now, because an active daemon that has not noticed the damage commits until it is fenced.
    const replay = replayIntactLines(await this.#readChunks(won.head));
    const times = { stepDownMs: REPAIR_TIMEOUT_MS, availableMs: REPAIR_TIMEOUT_MS };
    const journal = new EtcdJournal({ calls, keys, clock, log: SILENT_LOG, won, ...times });
    journal.beginCompaction([...replay.records()]);
    journal.finishCompaction();
    if (await journal.release() === "released") return [...replay.requests()].length;
    throw new EtcdFault("the repair was interrupted, so run it again", { ambiguous: true, reason: "failed" });
  }

  async #takeOver(): Promise<StoredHead> {
    const active = { term: randomString(TERM_BYTES), name: "distrilock repair", host: "", port: 0, key: "" };
    // This may take several attempts, because a daemon that has found the damage keeps writing heartbeats.
    for (;;) {
      const bytes = await this.#read(this.#keys.head);
      const head = (bytes && decodeValue<Head>(bytes)) ?? await this.#reconstructHead();
      const state = { stored: { head, bytes }, tokenFloor: 0 };
      const won = await this.#terms.takeOver(state, active, this.#clock.wallMs());
      if (won) return won;
    }
  }

  /** Replaces a missing or damaged head, using the lowest token counter and time that the locks prove. */
  async #reconstructHead(): Promise<Head> {
    const chunks = await this.#readChunks(undefined);
    const replay = replayIntactLines(chunks);
    let [token, atMs] = [0, 0];
    for (const { saved: { entries, sinceMs } } of replay.requests()) {
      token = Math.max(token, ...entries.map((entry) => entry.token));
      atMs = Math.max(atMs, sinceMs);
    }
    const last = chunks.at(-1);
    const end = last ? this.#keys.positionOf(last.key) + weightOf(decodeChunk(last.value)) : 0;
    return {
      term: "",
      sequence: 0,
      first: 0,
      end,
      snapshotWeight: 0,
      token,
      atMs: atMs || this.#clock.wallMs(),
    };
  }

  async #read(key: string): Promise<Uint8Array | undefined> {
    const { found: [entry] } = await this.#calls.transact({ when: [], then: [get(key)], otherwise: [] });
    return entry?.value;
  }

  /** Reads the committed chunks or, without a head, all of them. */
  async #readChunks(head: Head | undefined): Promise<Entry[]> {
    const pages = this.#terms.pages(head?.first ?? 0, head?.end ?? POSITION_MAX, 0);
    return (await Array.fromAsync(pages)).flat();
  }
}

function replayIntactLines(chunks: readonly Entry[]): Replay {
  const replay = new Replay();
  const bytes = Buffer.concat(chunks.map(({ value }) => decodeChunk(value)));
  for (const { records = [] } of decodeLines(bytes)) {
    for (const record of records) replay.apply(record as JournalRecord);
  }
  replay.reconcile();
  return replay;
}
