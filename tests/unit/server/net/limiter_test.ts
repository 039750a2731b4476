// Connection limits and eviction.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { DescriptorBudget, type Evictable } from "../../../../server/net/descriptor_budget.ts";
import { ConnectionLimiter } from "../../../../server/net/limiter.ts";
import { DEFAULT_LIMITS, planDescriptors } from "../../../../server/runtime/limits.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";

/** Fills a limit of 2, and its 16 spare connections, with idle connections. */
function setUp() {
  const limits = { connectionsMax: 2, connectionsPerAddressMax: 2 };
  const limiter = new ConnectionLimiter({ limits, log: SILENT_LOG });
  const all: Evictable[] = [];
  const evicted: number[] = [];
  const open = () => {
    const destroy = () => {
      evicted.push(all.indexOf(connection));
      limiter.remove(connection);
    };
    const connection = { peer: "host", descriptors: 1, destroy };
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

Deno.test("[P-61] a limit that was lowered to fit the memory says so", () => {
  const limits = { connectionsMax: 0, connectionsPerAddressMax: 0 };
  const limiter = new ConnectionLimiter({ limits, loweredByMemory: ["connectionsMax"], log: SILENT_LOG });
  match(limiter.refusal()!.message, /--connections-max, lowered to fit the server's memory/);
});

/** 464 descriptors for connections, 69 spare ones, and 443 for lock files. */
function scarceBudget(): DescriptorBudget {
  return new DescriptorBudget(planDescriptors(1_024, DEFAULT_LIMITS));
}

function limiterOn(descriptors: DescriptorBudget) {
  const limiter = new ConnectionLimiter({ limits: DEFAULT_LIMITS, descriptors, log: SILENT_LOG });
  const open = (peer: string, descriptors: number) => {
    const connection: Evictable = { peer, descriptors, destroy: () => limiter.remove(connection) };
    limiter.add(connection);
    return connection;
  };
  /** Activates connections of 3 descriptors until one is refused, and returns how many were not. */
  const fill = (peerOf: (index: number) => string, subject?: string, isResume = false) => {
    for (let count = 0;; count++) {
      const connection = open(peerOf(count), 3);
      if (limiter.activate(connection, subject ?? connection.peer, isResume)) return count;
    }
  };
  return { limiter, open, fill };
}

Deno.test("[P-61] one address or subject leaves a tenth of scarce descriptors, and resumes use spare ones", () => {
  for (const subject of [undefined, "eve"]) {
    const { fill } = limiterOn(scarceBudget());
    equal(fill((index) => subject ? `host${index}` : "host", subject), 139);
    equal(fill(() => "other"), 15);
    equal(fill(() => "other", undefined, true), 12);
  }
});

Deno.test("[P-88] [I-11] the services of a daemon evict each other's idle connections", () => {
  const budget = scarceBudget();
  const [first, second] = [limiterOn(budget), limiterOn(budget)];
  for (let count = 0; count < 600; count++) first.open("host", 1);
  equal(first.limiter.size, 464 + 69);
  second.open("host", 3);
  equal(first.limiter.size, 464 + 69 - 3);
});

Deno.test("[I-11] forwarding uses the descriptors of lock files, and then those of connections", () => {
  const budget = scarceBudget();
  const { limiter, open, fill } = limiterOn(budget);
  for (let count = 0; count < 464 + 69; count++) open("host", 1);
  ok(budget.takeForForwarding(443, SILENT_LOG));
  equal(limiter.size, 464 + 69);
  ok(budget.takeForForwarding(434, SILENT_LOG));
  equal(limiter.size, 30 + 69);
  equal(fill(() => "host"), 10);
  equal(budget.takeForForwarding(35, SILENT_LOG), false);
});

Deno.test("[P-61] a closed connection no longer counts for the descriptors of its address and subject", () => {
  const { limiter, open } = limiterOn(scarceBudget());
  for (let count = 0; count < 1_000; count++) {
    const connection = open("host", 3);
    equal(limiter.activate(connection, "eve"), undefined);
    connection.destroy();
  }
});
