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
import { type Entry, type KvDriver, KvFault } from "./driver.ts";
import { firstHead } from "./failover/heads.ts";
import { type StoredHead, Terms } from "./terms.ts";
import { KvJournal } from "./journal.ts";
import { decodeChunk, decodeValue, encodeValue, type Head, POSITION_MAX, weightOf } from "./keys.ts";

const REPAIR_TIMEOUT_MS = 10_000;
const READ_ATTEMPTS_MAX = 5;

/**
 * Replaces a damaged journal by a snapshot of its intact lines, in a term of its own, and requests a
 * recovery. Resolves to undefined if that is not needed. Rejects with a KvFault, or if the format is not
 * ours.
 */
export async function repairKv(
  driver: KvDriver,
  clock: Clock,
  { cause, tokensAbove }: RepairOptions = {},
): Promise<Repaired | undefined> {
  const isNeeded = await isKvDamaged(driver) || cause !== undefined;
  if (!isNeeded && tokensAbove === undefined) return undefined;
  // This throws a NewerFormatError if the damage hides records that this version would drop.
  if (isNeeded) replayIntactLines(await readChunks(driver));
  // The floor comes first, because a daemon takes over as soon as the journal is repaired.
  const floor = await raiseFloor(driver, tokensAbove ?? 0);
  return isNeeded ? await replaceJournal(driver, clock, cause, floor) : undefined;
}

/** Whether the next daemon would refuse the journal. Rejects with a KvFault. */
export async function isKvDamaged(driver: KvDriver): Promise<boolean> {
  const terms = new Terms(driver);
  for (let attempt = 1;; attempt++) {
    try {
      const { stored } = await terms.read();
      // Chunks without a head are damage too.
      if (!stored) return (await readChunks(driver)).length > 0;
      return (await terms.replay(stored)).hasConflict;
    } catch (error) {
      if (error instanceof JournalDamagedError) return true;
      // The active daemon has finished a snapshot meanwhile.
      const isOvertaken = error instanceof KvFault && error.reason === "compacted";
      if (!isOvertaken || attempt === READ_ATTEMPTS_MAX) throw error;
    }
  }
}

/** Resolves to the new floor. Also replaces a damaged one. */
async function raiseFloor(driver: KvDriver, token: number): Promise<number> {
  const { floor: bytes } = await driver.read();
  const floor = { token: Math.max(token, (bytes && decodeValue<{ token: number }>(bytes)?.token) ?? 0) };
  await driver.set(driver.keys.floor, encodeValue(floor));
  return floor.token;
}

async function replaceJournal(
  driver: KvDriver,
  clock: Clock,
  cause: RepairOptions["cause"],
  floor: number,
): Promise<Repaired> {
  const { won, token } = await takeOver(driver, clock, cause ?? "repair", floor);
  // Read only now, because an active daemon that has not noticed the damage commits until it is fenced.
  const replay = replayIntactLines(await readChunks(driver, won));
  const repaired = requestRepair(replay, {
    cause,
    token,
    tokensAbove: won.head.token,
    wallMs: clock.wallMs(),
    pauseMsMin: won.head.lossPauseMs,
  });
  const times = { stepDownMs: REPAIR_TIMEOUT_MS, availableMs: REPAIR_TIMEOUT_MS };
  const journal = new KvJournal({ driver, clock, log: SILENT_LOG, won, ...times });
  journal.raiseTokens(repaired.tokenFloor);
  journal.beginCompaction();
  journal.appendRecovery([...replay.records()]);
  journal.finishCompaction();
  if (await journal.release() === "released") return repaired;
  throw new KvFault("the repair was interrupted, so run it again", { ambiguous: true, reason: "failed" });
}

/** The new head is marked, so that a daemon recovers even if the repair is interrupted. */
async function takeOver(
  driver: KvDriver,
  clock: Clock,
  cause: RecoveryCause,
  floor: number,
): Promise<{ won: StoredHead; token: number }> {
  const active = repairingDaemon();
  await driver.checkSolePrimary?.();
  // This may take several attempts, because a daemon that has found the damage keeps writing heartbeats.
  for (;;) {
    const { head: bytes, identity } = await driver.read();
    const head = (bytes && decodeValue<Head>(bytes)) ?? await reconstructHead(driver, clock);
    const [token, wallMs] = [Math.max(head.token, floor), Math.floor(clock.wallMs())];
    const loss = { cause, progress: { ...head, writtenAtMs: wallMs } };
    const first = firstHead({ head, identity, tokenFloor: floor, loss }, active.term, wallMs);
    const hasLosslessFailover = driver.traits.hasLosslessFailover || undefined;
    const marked = { ...first, hasLosslessFailover, repairedAtMs: wallMs };
    const won = await new Terms(driver).takeOver({ stored: bytes && { bytes }, identity }, marked, active);
    if (won) return { won, token };
  }
}

/** Replaces a missing or damaged head, using the lowest token counter and time that the locks prove. */
async function reconstructHead(driver: KvDriver, clock: Clock): Promise<Head> {
  const chunks = await readChunks(driver);
  const replay = replayIntactLines(chunks);
  let atMs = 0;
  for (const { saved: { sinceMs } } of replay.requests()) atMs = Math.max(atMs, sinceMs);
  const last = chunks.at(-1);
  const end = last ? driver.keys.positionOf(last.key) + weightOf(decodeChunk(last.value)) : 0;
  return {
    ...FORMAT,
    term: "",
    sequence: 0,
    firstSequence: 0,
    first: 0,
    end,
    snapshotWeight: 0,
    token: replay.highestToken,
    atMs: atMs || clock.wallMs(),
  };
}

/** Reads the committed chunks or, without a head, all of them. */
async function readChunks(driver: KvDriver, won?: StoredHead): Promise<Entry[]> {
  const pages = new Terms(driver).pages(won?.head.first ?? 0, won?.head.end ?? POSITION_MAX, won?.list);
  return (await Array.fromAsync(pages)).flat();
}

function replayIntactLines(chunks: readonly Entry[]): Replay {
  const replay = new Replay({ isSalvage: true });
  const bytes = Buffer.concat(chunks.map(({ value }) => decodeChunk(value)));
  for (const { records = [] } of decodeLines(bytes)) {
    for (const record of records) replay.apply(record);
  }
  return replay;
}
