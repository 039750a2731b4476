/**
 * Clients on two NFS hosts increment one counter under a lock.
 *
 * @module
 */
import { deepEqual, equal } from "node:assert/strict";
import { TwoHosts } from "./two_hosts.ts";

const COUNTS_EACH = 1_000;
const CLIENTS_EACH = 4;

Deno.test("[I-1] [I-2] two hosts increment a counter 1,000 times each without a lost update or a repeated token", async () => {
  await using hosts = await TwoHosts.start();
  let [counter, holders] = [0, 0];
  const tokens: number[] = [];
  const startMs = performance.now();
  await Promise.all((["a", "b"] as const).flatMap((host) =>
    Array.from({ length: CLIENTS_EACH }, async () => {
      const client = await hosts.connect(host, { grace: 0 });
      for (let count = 0; count < COUNTS_EACH / CLIENTS_EACH; count++) {
        const lock = await client.acquire("counter");
        equal(++holders, 1, "the lock has only one holder");
        const previous = counter;
        await Promise.resolve();
        counter = previous + 1;
        tokens.push(lock.token);
        holders--;
        await lock.release();
      }
    })
  ));
  console.log(
    `${2 * COUNTS_EACH} grants to two hosts in ${((performance.now() - startMs) / 1000).toFixed(1)} s`,
  );
  equal(counter, 2 * COUNTS_EACH);
  deepEqual(
    tokens,
    [...new Set(tokens)].sort((one, other) => one - other),
    "tokens strictly increase",
  );
});
