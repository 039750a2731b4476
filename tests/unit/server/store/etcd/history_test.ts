/**
 * Random histories on an etcd in memory; `tests/support/moving_history.ts` tells what happens in them.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import { playHistory } from "../../../../support/moving_history.ts";
import { sampleOf } from "../../../../support/short_run.ts";

Deno.test("[I-1] [I-5] [I-15] EtcdStore: what etcd has is what sessions hold and wait for, however locks end while they are converted and moved", async () => {
  const seeds = sampleOf(Array.from({ length: 45 }, (_, index) => index + 1));
  const played = await Promise.all(seeds.map(async (seed) => {
    return (await playHistory(seed, { fills: seed > 30 })).map((fault) => `seed ${seed}: ${fault}`);
  }));
  deepEqual(played.flat(), []);
});
