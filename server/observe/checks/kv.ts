/**
 * The check of `doctor` that is the same on every database.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import { type FaultReason, type KvDriver, KvFault, orFault } from "../../store/kv/driver.ts";
import { type Finding, findings } from "./finding.ts";

/** Warning threshold for the write test. Slow writes delay every lock operation. */
const SLOW_MS = 500;

/** Writes and deletes a test key. `advice` has the remedies for each kind of failure. */
export async function checkWrites(
  driver: KvDriver,
  advice: Partial<Record<FaultReason | "slow", string>>,
): Promise<Finding> {
  const { ok, warn, fail } = findings("trial");
  const key = `${driver.keys.prefix}doctor`;
  const tookMs = await orFault(async () => {
    // Read first: etcd's reads are retried, so this selects a responsive member for the timed writes.
    await driver.list({ key, end: `${key}.` }, 1);
    const sinceMs = SYSTEM_CLOCK.now();
    await driver.set(key, new Uint8Array());
    await driver.set(key, undefined);
    return SYSTEM_CLOCK.now() - sinceMs;
  });
  if (tookMs instanceof KvFault) {
    return fail(`cannot write a test key: ${tookMs.message}`, advice[tookMs.reason]);
  }
  const text = `creating and deleting a key took ${Math.round(tookMs)} ms`;
  return tookMs > SLOW_MS ? warn(text, advice.slow) : ok(text);
}
