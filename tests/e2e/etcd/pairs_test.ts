/**
 * Injects pairs of simultaneous faults and prints a table of measurements. Runs a random sample by default;
 * `deno task pairs` runs all pairs in about twelve minutes.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { temporaryDirectory } from "../../support/daemon.ts";
import { NO_ETCD } from "../../support/etcd_cluster.ts";
import { FaultCluster } from "../../support/fault_cluster.ts";
import {
  FAULTS,
  formatFault,
  type Pair,
  type PairResult,
  PAIRS,
  pairTable,
  parsePairs,
  samplePairs,
} from "../../support/faults.ts";
import { randomFrom } from "../../support/random.ts";

const SAMPLE = 8;

Deno.test({
  name:
    "[I-1] [I-2] [I-4] [I-6] [I-12] [I-14] [I-15] [I-16] no pair of leader, follower, quorum, daemon or client faults causes conflicting grants or loses a live client's lock",
  ignore: NO_ETCD !== undefined,
  async fn() {
    const seed = Number(Deno.env.get("PAIRS_SEED") ?? crypto.getRandomValues(new Uint32Array(1))[0]);
    const random = randomFrom(seed);
    const selection = Deno.env.get("PAIRS");
    let pairs: readonly Pair[] = PAIRS;
    if (selection === undefined) pairs = samplePairs(random, SAMPLE);
    else if (selection !== "all") pairs = parsePairs(selection);
    console.log(`${pairs.length} of ${PAIRS.length} pairs of ${FAULTS.length} faults, of seed ${seed}`);
    using directory = temporaryDirectory();
    await using fixture = await FaultCluster.open(directory.path, random);
    const results: [Pair, PairResult][] = [];
    for (const [one, other] of pairs) {
      const what = `${formatFault(one)}, then ${formatFault(other)}`;
      const measure = await fixture.play(one, other);
      results.push([[one, other], measure]);
      const { locks, gapMs, nextMs, lost } = measure;
      const next = nextMs === undefined ? "" : `, next holder after ${Math.round(nextMs)} ms`;
      console.log(`${what}: ${locks} locks, service gap ${gapMs} ms${next}, ${lost} lost`);
      equal(lost, 0, what);
    }
    deepEqual(await fixture.end(), []);
    const { holds } = fixture.workload.history;
    ok(holds.length > pairs.length, "enough locks were granted for a meaningful check");
    console.log(`${holds.length} locks; failures`, Object.fromEntries(fixture.workload.failures));
    if (selection === "all") console.log(pairTable(results));
  },
});
