/**
 * Inspects and changes a cluster's keys from outside the daemons.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { RecoveryCause } from "../../../client/protocol/messages.ts";
import type { Clock } from "../../runtime/clock.ts";
import { SILENT_LOG } from "../../runtime/log.ts";
import { repairingDaemon } from "../election.ts";
import { decodeLines } from "../journal/codec.ts";
import { FORMAT, JournalDamagedError } from "../journal/format.ts";
import { Replay } from "../journal/replay.ts";
import { type Repaired, type RepairOptions, requestRepair } from "../repair.ts";
import { floorAfterLoss } from "../token_floor.ts";
import { type DatabaseIdentity, type Entry, get, identityOf, type KvCalls, KvFault, put } from "./calls.ts";
import { type StoredHead, Terms } from "./terms.ts";
import { checkSolePrimary } from "./rivals.ts";
import { KvJournal } from "./journal.ts";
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
const READ_ATTEMPTS_MAX = 5;

/**
 * Replaces a damaged journal by a snapshot of its intact lines, in a term of its own, and requests a
 * recovery. Resolves to undefined if that is not needed. Rejects with a KvFault, or if the format is not
 * ours.
 */
export async function repairKv(
  calls: KvCalls,
  keys: Keys,
  clock: Clock,
  { cause, tokensAbove }: RepairOptions = {},
): Promise<Repaired | undefined> {
  const repair = new Repair(calls, keys, clock);
  const isNeeded = await repair.isNeeded() || cause !== undefined;
  if (!isNeeded && tokensAbove === undefined) return undefined;
  if (isNeeded) await repair.checkRecords();
  // The floor comes first, because a daemon takes over as soon as the journal is repaired.
  const floor = await repair.raiseFloor(tokensAbove ?? 0);
  return isNeeded ? await repair.run(cause, floor) : undefined;
}

/** Whether the next daemon would refuse the journal. Rejects with a KvFault. */
export function isKvDamaged(calls: KvCalls, keys: Keys, clock: Clock): Promise<boolean> {
  return new Repair(calls, keys, clock).isNeeded();
}

class Repair {
  readonly #calls: KvCalls;
  readonly #keys: Keys;
  readonly #clock: Clock;
  readonly #terms: Terms;

  constructor(calls: KvCalls, keys: Keys, clock: Clock) {
    this.#calls = calls;
    this.#keys = keys;
    this.#clock = clock;
    this.#terms = new Terms(calls, keys);
  }

  async isNeeded(): Promise<boolean> {
    for (let attempt = 1;; attempt++) {
      try {
        const { stored } = await this.#terms.read();
        // Chunks without a head are damage too.
        if (!stored) return (await this.#readChunks(undefined)).length > 0;
        return (await this.#terms.replay(stored)).hasConflict;
      } catch (error) {
        if (error instanceof JournalDamagedError) return true;
        // The active daemon has finished a snapshot meanwhile.
        const isOvertaken = error instanceof KvFault && error.reason === "compacted";
        if (!isOvertaken || attempt === READ_ATTEMPTS_MAX) throw error;
      }
    }
  }

  /** Rejects with a NewerFormatError if the damage hides records that this version would drop. */
  async checkRecords(): Promise<void> {
    replayIntactLines(await this.#readChunks(undefined));
  }

  /** Resolves to the new floor. Also replaces a damaged one. */
  async raiseFloor(token: number): Promise<number> {
    const key = this.#keys.floor;
    const { bytes } = await this.#read(key);
    const floor = { token: Math.max(token, (bytes && decodeValue<{ token: number }>(bytes)?.token) ?? 0) };
    await this.#calls.transact({ when: [], then: [put(key, encodeValue(floor))], otherwise: [] });
    return floor.token;
  }

  async run(cause: RepairOptions["cause"], floor: number): Promise<Repaired> {
    const [calls, keys, clock] = [this.#calls, this.#keys, this.#clock];
    const { won, token } = await this.#takeOver(cause ?? "repair", floor);
    // Read only now, because an active daemon that has not noticed the damage commits until it is fenced.
    const replay = replayIntactLines(await this.#readChunks(won));
    const repaired = requestRepair(replay, {
      cause,
      token,
      tokensAbove: won.head.token,
      wallMs: clock.wallMs(),
      pauseMsMin: won.head.lossPauseMs,
    });
    const times = { stepDownMs: REPAIR_TIMEOUT_MS, availableMs: REPAIR_TIMEOUT_MS };
    const journal = new KvJournal({ calls, keys, clock, log: SILENT_LOG, won, ...times });
    journal.raiseTokens(repaired.tokenFloor);
    journal.beginCompaction();
    journal.appendRecovery([...replay.records()]);
    journal.finishCompaction();
    if (await journal.release() === "released") return repaired;
    throw new KvFault("the repair was interrupted, so run it again", { ambiguous: true, reason: "failed" });
  }

  /** The new head is marked, so that a daemon recovers even if the repair is interrupted. */
  async #takeOver(cause: RecoveryCause, floor: number): Promise<{ won: StoredHead; token: number }> {
    const active = repairingDaemon();
    await checkSolePrimary(this.#calls);
    // This may take several attempts, because a daemon that has found the damage keeps writing heartbeats.
    for (;;) {
      const { bytes, identity } = await this.#read(this.#keys.head);
      const head = (bytes && decodeValue<Head>(bytes)) ?? await this.#reconstructHead();
      const [token, wallMs] = [Math.max(head.token, floor), this.#clock.wallMs()];
      const tokenFloor = floorAfterLoss(token, wallMs, wallMs);
      const loss = { cause, sequence: head.sequence };
      const basis = { stored: { head, bytes }, tokenFloor, identity, loss, isRepair: true };
      const won = await this.#terms.takeOver(basis, active, wallMs);
      if (won) return { won, token };
    }
  }

  /** Replaces a missing or damaged head, using the lowest token counter and time that the locks prove. */
  async #reconstructHead(): Promise<Head> {
    const chunks = await this.#readChunks(undefined);
    const replay = replayIntactLines(chunks);
    let atMs = 0;
    for (const { saved: { sinceMs } } of replay.requests()) atMs = Math.max(atMs, sinceMs);
    const last = chunks.at(-1);
    const end = last ? this.#keys.positionOf(last.key) + weightOf(decodeChunk(last.value)) : 0;
    return {
      ...FORMAT,
      term: "",
      sequence: 0,
      firstSequence: 0,
      first: 0,
      end,
      snapshotWeight: 0,
      token: replay.highestToken,
      atMs: atMs || this.#clock.wallMs(),
    };
  }

  async #read(key: string): Promise<{ bytes: Uint8Array | undefined; identity: DatabaseIdentity }> {
    const outcome = await this.#calls.transact({ when: [], then: [get(key)], otherwise: [] });
    return { bytes: outcome.found[0]?.value, identity: identityOf(outcome) };
  }

  /** Reads the committed chunks or, without a head, all of them. */
  async #readChunks(won: StoredHead | undefined): Promise<Entry[]> {
    const pages = this.#terms.pages(won?.head.first ?? 0, won?.head.end ?? POSITION_MAX, won);
    return (await Array.fromAsync(pages)).flat();
  }
}

function replayIntactLines(chunks: readonly Entry[]): Replay {
  const replay = new Replay({ isSalvage: true });
  const bytes = Buffer.concat(chunks.map(({ value }) => decodeChunk(value)));
  for (const { records = [] } of decodeLines(bytes)) {
    for (const record of records) replay.apply(record);
  }
  return replay;
}
