/**
 * Operator commands that change a cluster's keys directly.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Clock } from "../../runtime/clock.ts";
import { SILENT_LOG } from "../../runtime/log.ts";
import { randomString } from "../../runtime/random_string.ts";
import { decodeLines, JournalDamagedError } from "../journal/codec.ts";
import type { JournalRecord } from "../journal/records.ts";
import { Replay } from "../journal/replay.ts";
import { type EtcdCalls, EtcdFault, get, put } from "./calls.ts";
import { Election } from "./election.ts";
import { EtcdJournal } from "./journal.ts";
import { decodeChunk, decodeValue, encodeValue, type Head, type Keys } from "./keys.ts";

const REPAIR_TIMEOUT_MS = 10_000;

/** Makes the tokens of all later terms exceed `token`. Resolves to the new floor. */
export async function raiseEtcdTokens(calls: EtcdCalls, keys: Keys, token: number): Promise<number> {
  const floor = Math.max(token, (await new Election(calls, keys).read()).tokenFloor);
  await calls.transact({ when: [], then: [put(keys.floor, encodeValue({ token: floor }))], otherwise: [] });
  return floor;
}

/**
 * Replaces a damaged journal by a snapshot of its intact lines, in a term of its own. Resolves to false if
 * the journal is not damaged. Rejects with an EtcdFault.
 */
export async function repairEtcd(calls: EtcdCalls, keys: Keys, clock: Clock): Promise<boolean> {
  const election = new Election(calls, keys);
  if (!await isDamaged(election, keys)) return false;
  const { replay, salvaged } = await salvage(calls, keys, election, clock);
  const name = "distrilock repair";
  const active = { term: randomString(12), name, host: "", port: 0, key: "" };
  for (;;) {
    const { found: [stored, floor] } = await calls.transact({
      when: [],
      then: [get(keys.head), get(keys.floor)],
      otherwise: [],
    });
    if (floor && !decodeValue(floor.value)) {
      await calls.transact({ when: [], then: [{ do: "delete", key: keys.floor }], otherwise: [] });
    }
    const head = { ...salvaged, ...stored && decodeValue<Head>(stored.value) };
    const won = await election.takeOver(
      { stored: { head, bytes: stored?.value!, revision: 0 }, active: undefined, tokenFloor: 0 },
      active,
      clock.wallMs(),
    );
    // A daemon that has found the damage keeps writing its heartbeats.
    if (!won) continue;
    const times = { stepDownMs: REPAIR_TIMEOUT_MS, availableMs: REPAIR_TIMEOUT_MS };
    const journal = new EtcdJournal({ calls, keys, clock, log: SILENT_LOG, won, ...times });
    journal.replace([...replay.records()]);
    if (await journal.release() === "released") return true;
    throw new EtcdFault("the repair was interrupted, so run it again", { ambiguous: true, reason: "failed" });
  }
}

async function isDamaged(election: Election, keys: Keys): Promise<boolean> {
  try {
    const { stored } = await election.read();
    if (stored) await election.replay(stored);
    else if (!(await election.pages(0, Number.MAX_SAFE_INTEGER, 0).next()).value?.[0]) return false;
    else throw keys.damaged("its head is missing");
    return false;
  } catch (error) {
    if (error instanceof JournalDamagedError) return true;
    throw error;
  }
}

/** Replays the intact lines, and reconstructs the head in case that is damaged too. */
async function salvage(calls: EtcdCalls, keys: Keys, election: Election, clock: Clock) {
  const { found: [stored] } = await calls.transact({ when: [], then: [get(keys.head)], otherwise: [] });
  const { first = 0, end = Number.MAX_SAFE_INTEGER } = (stored && decodeValue<Head>(stored.value)) ?? {};
  const chunks = (await Array.fromAsync(election.pages(first, end, 0))).flat();
  const replay = new Replay();
  for (const { records = [] } of decodeLines(Buffer.concat(chunks.map(({ value }) => decodeChunk(value))))) {
    for (const record of records) replay.apply(record as JournalRecord);
  }
  replay.reconcile();
  let [token, atMs] = [0, 0];
  for (const { saved: { places, sinceMs } } of replay.requests()) {
    token = Math.max(token, ...places.map((place) => place.token));
    atMs = Math.max(atMs, sinceMs);
  }
  const last = chunks.at(-1);
  const range = { first: 0, end: last ? keys.numberOf(last.key) + 1 : 0 };
  const salvaged: Head = { term: "", sequence: 0, ...range, token, atMs: atMs || clock.wallMs() };
  return { replay, salvaged };
}
