// Connection limits and eviction.
import { deepEqual, equal } from "node:assert/strict";
import { ConnectionLimiter, type Evictable } from "../../../../server/net/limiter.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";

/** Fills a limit of 2, and its 16 spare connections, with idle connections. */
function setUp() {
  const limiter = new ConnectionLimiter({ connectionsMax: 2, connectionsPerAddressMax: 2 }, SILENT_LOG);
  const all: Evictable[] = [];
  const evicted: number[] = [];
  const open = () => {
    const destroy = () => {
      evicted.push(all.indexOf(connection));
      limiter.remove(connection);
    };
    const connection = { peer: "host", destroy };
    all.push(connection);
    limiter.add(connection);
  };
  while (all.length < 18) open();
  return { limiter, all, evicted, open };
}

Deno.test("[P-88] the connection that has been idle longest is evicted, never an active one", () => {
  const { limiter, all, evicted, open } = setUp();
  for (const index of [0, 1]) limiter.activate(all[index]!, "host");
  for (const index of [1, 2]) limiter.deactivate(all[index]!);
  open();
  open();
  deepEqual([evicted, limiter.size], [[2, 3], 18]);
});

Deno.test("[P-61] [I-11] resumes take at most half of the spare connections", () => {
  const { limiter, all } = setUp();
  equal(all.filter((connection) => !limiter.activate(connection, "host", true)).length, 2 + 8);
});
