/**
 * The check of `doctor` that is the same on every database.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import { type FaultReason, type KvCalls, KvFault, orFault, put } from "../../store/kv/calls.ts";
import { type Finding, findings } from "./finding.ts";

/** Warning threshold for the write test. Slow writes delay every lock operation. */
const SLOW_MS = 500;

/** Writes and deletes `key`. `advice` has the remedies for each kind of failure. */
export async function checkWrites(
  calls: KvCalls,
  key: string,
  advice: Partial<Record<FaultReason | "slow", string>>,
): Promise<Finding> {
  const { ok, warn, fail } = findings("trial");
  const tookMs = await orFault(async () => {
    // Read first: etcd's reads are retried, so this selects a responsive member for the timed writes.
    await calls.list({ key, end: `${key}.`, limit: 1 });
    const sinceMs = SYSTEM_CLOCK.now();
    await calls.transact({ when: [], then: [put(key, new Uint8Array())], otherwise: [] });
    await calls.transact({ when: [], then: [{ do: "delete", key }], otherwise: [] });
    return SYSTEM_CLOCK.now() - sinceMs;
  });
  if (tookMs instanceof KvFault) {
    return fail(`cannot write a test key: ${tookMs.message}`, advice[tookMs.reason]);
  }
  const text = `creating and deleting a key took ${Math.round(tookMs)} ms`;
  return tookMs > SLOW_MS ? warn(text, advice.slow) : ok(text);
}
