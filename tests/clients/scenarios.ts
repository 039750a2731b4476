/**
 * The behaviour that all client libraries share. See `README.md`.
 *
 * @module
 */
import { deepEqual, doesNotMatch, equal, match, ok, rejects } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client } from "../../client/mod.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { endPause } from "../support/daemon/backup.ts";
import { hasOpenssl, makeCertificates } from "../support/daemon/certificates.ts";
import { restartWithRecovery } from "../support/daemon/recovery.ts";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { eventually, within } from "../support/eventually.ts";
import { NameServers } from "../support/faults/name_servers.ts";
import { NO_NAMESPACES } from "../support/faults/net_namespaces.ts";
import type { ClientUnderTest, Driver, Feature } from "./driver.ts";
import { FencedCounter } from "./fenced_counter.ts";
import { SLOW_SCENARIOS } from "./slow_scenarios.ts";
import {
  enterEveryForm,
  expectHeldUntilStopped,
  expectLostFirst,
  Stage,
  untilWaiting,
  unusedPorts,
} from "./stage.ts";

interface Conditions {
  readonly needs?: Feature;
  /** Whether a program that the scenario runs is missing. */
  readonly ignore?: boolean;
  readonly isSmoke?: boolean;
}

interface Scenario extends Conditions {
  readonly title: string;
  run(stage: Stage): Promise<void>;
}

const SCENARIOS: Scenario[] = [];
const WITH_TLS = { ignore: !hasOpenssl() };
const WITH_ETCD = { ignore: NO_ETCD !== undefined };
const SHORT_TTL_MS = 2_000;
const LONG_TTL_MS = 60_000;
/** A wait that ends before a leaked lock would expire by itself. */
const PROMPTLY = { wait: "5s" } as const;

function scenario(title: string, conditions: Conditions, run: Scenario["run"]): void {
  SCENARIOS.push({ title, ...conditions, run });
}

/** Registers a test for each scenario that the client has the features for. One of them gets `smokeTag`. */
export function registerScenarios(client: ClientUnderTest, smokeTag: string): void {
  const isInstalled = client.isInstalled();
  if (!isInstalled) console.warn(`skipped: the toolchain of the ${client.name} client is not installed`);
  for (const { title, needs, ignore = false, isSmoke, run } of SCENARIOS) {
    if (needs && !client.features.includes(needs)) continue;
    const name = `${client.name}: ${title}`;
    Deno.test(isSmoke ? `${smokeTag} ${name}` : name, { ignore: ignore || !isInstalled }, async () => {
      await using stage = new Stage(client);
      await run(stage);
    });
  }
  const slow = SLOW_SCENARIOS.filter(({ needs }) => client.features.includes(needs));
  if (slow.length === 0) return;
  Deno.test(`${client.name}: with the default timeouts`, { ignore: !isInstalled }, async (t) => {
    // Deno runs steps concurrently only without sanitizers.
    const concurrently = { sanitizeOps: false, sanitizeResources: false, sanitizeExit: false };
    await Promise.all(slow.map(({ title, run }) =>
      t.step({
        name: title,
        ...concurrently,
        async fn() {
          await using stage = new Stage(client);
          await run(stage);
        },
      })
    ));
  });
}

// Acquiring and waiting

scenario("waits for the holder, then excludes others until the release", { isSmoke: true }, async (stage) => {
  const { driver, rival } = await stage.start();
  const first = await rival.acquire("a");
  const second = driver.acquire("a");
  await untilWaiting(rival, "a", 1);
  await first.release();
  ok((await second.succeeds()).token > first.token);
  equal(await rival.tryAcquire("a"), null);
  await driver.release(second).succeeds();
  ok(await rival.tryAcquire("a"));
  await driver.close();
  equal(second.isLost, false);
});

scenario("sends names and reasons unchanged, and locks exclusively by default", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const [name, reason] = ["größe/a b+c&d=%2F?#🔒", 'a "quoted" reason, 理由'];
  const lock = await driver.hold(name, { reason });
  const { held } = await rival.who(name);
  deepEqual(held.map((party) => [party.token, party.mode, party.reason]), [[lock.token, "EX", reason]]);
  await driver.release(lock).succeeds();
  ok(await rival.tryAcquire(name));
});

scenario("[I-4] reports busy after the wait, and leaves the queue", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const lock = await rival.acquire("a");
  await driver.acquire("a", { waitMs: 0 }).fails("busy");
  const startMs = performance.now();
  await driver.acquire("a", { waitMs: 300 }).fails("busy");
  ok(performance.now() - startMs >= 290);
  await lock.release();
  ok(await rival.tryAcquire("a"));
});

scenario("[I-16] serves its own waiters in order, without blocking other names", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const holder = await driver.hold("a");
  const waiters = [];
  for (let count = 1; count <= 3; count++) {
    waiters.push(driver.acquire("a"));
    await untilWaiting(rival, "a", count);
  }
  await driver.hold("b");
  for (const call of [holder, ...waiters]) {
    await call.succeeds();
    await driver.release(call).succeeds();
  }
});

scenario("runs concurrent blocks one at a time", {}, async (stage) => {
  await using counter = new FencedCounter();
  const { driver } = await stage.start();
  const calls = Array.from({ length: 30 }, () => driver.send("increment", { name: "a", url: counter.url }));
  for (const call of calls) await call.succeeds();
  equal(counter.value, calls.length);
});

scenario("releases the lock of a block that fails, and returns the block's error", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  await driver.send("increment", { name: "a", url: `http://127.0.0.1:${unusedPorts().httpPort}/` }).fails(
    "other",
  );
  ok(await rival.tryAcquire("a"));
});

/** How long a block may take to return during an outage, with an allowance for a busy machine. */
const RETURN_MS = 4_000;

scenario(
  "a block returns during an outage, and is released afterwards",
  { needs: "closing" },
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    const blocks = [await driver.enter("a"), await driver.enter("b")];
    server.kill("SIGKILL");
    await server.status;
    for (const block of blocks) driver.proceed(block);
    await within("the blocks return", Promise.all(blocks.map((block) => block.succeeds())), RETURN_MS);
    const again = driver.acquire("a");
    await stage.server(server);
    const { token } = await again.succeeds();
    ok(token > blocks[0]!.token);
    await rival.acquire("b", PROMPTLY);
    deepEqual((await rival.who("a")).held.map((holder) => holder.token), [token]);
  },
);

scenario("a block returns during a partition, and its process exits", { needs: "closing" }, async (stage) => {
  const { driver, relay } = await stage.startWithRelay();
  const block = await driver.enter("a");
  relay.partition();
  driver.proceed(block);
  await within("the block returns", block.succeeds(), RETURN_MS);
  await within("the driver exits", driver.close(), RETURN_MS);
});

scenario("[I-5] a repeated release succeeds, and leaves a later lock alone", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const first = await driver.hold("a");
  await driver.release(first).succeeds();
  await driver.hold("a");
  await driver.release(first).succeeds();
  equal(await rival.tryAcquire("a"), null);
});

scenario("closing releases locks and withdraws waits", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  await driver.hold("held", { ttlMs: LONG_TTL_MS });
  const blocker = await rival.acquire("awaited");
  driver.acquire("awaited", { ttlMs: LONG_TTL_MS });
  await untilWaiting(rival, "awaited", 1);
  await driver.close();
  await blocker.release();
  await rival.acquire(["held", "awaited"], PROMPTLY);
});

for (const via of [undefined, "once", "lead"]) {
  const title = `closing signals the work of ${via ?? "a block"}, and releases its lock when it has stopped`;
  scenario(title, { needs: "closing" }, async (stage) => {
    const { driver, rival } = await stage.start();
    const [first, last] = [await driver.enter("first", { via }), await driver.enter("last", { via })];
    await driver.hold("idle");
    await rival.acquire("awaited");
    const waiter = driver.acquire("awaited");
    await untilWaiting(rival, "awaited", 1);

    const closing = driver.send("close", {});
    await Promise.all([first.event("lost"), last.event("lost"), waiter.fails("unavailable")]);
    await rival.acquire("idle", PROMPTLY);
    await untilWaiting(rival, "awaited", 0);
    equal(await rival.tryAcquire("first"), null);

    driver.proceed(first);
    await rival.acquire("first", PROMPTLY);
    equal(await rival.tryAcquire("last"), null);
    ok(closing.isPending);

    driver.proceed(last);
    await rival.acquire("last", PROMPTLY);
    await within("the client closes", closing.succeeds(), 5_000);
  });
}

for (const how of ["close", "close, then restart", "crash, then close", "cancel"]) {
  scenario(
    `[I-24] work that is still stopping keeps its lock (${how})`,
    { needs: "closing" },
    async (stage) => {
      const lifeMs = how.includes("then") ? 6_000 : 3_000;
      const flags = ["--no-lock-files", `--default-grace=${lifeMs}ms`];
      const server = await stage.server(unusedPorts(), flags);
      const driver = await stage.driver([server]);
      const blocks = await enterEveryForm(driver, lifeMs);
      const crash = async () => {
        server.kill("SIGKILL");
        await server.status;
      };

      if (how === "crash, then close") await crash();
      if (how === "cancel") { for (const block of blocks.values()) driver.cancel(block); }
      else {
        driver.send("close", {});
        for (const block of blocks.values()) await block.event("lost");
      }
      if (how === "close, then restart") await crash();
      if (how.includes("then")) await stage.server(server, flags);
      await sleep(lifeMs + 1_500);

      await expectHeldUntilStopped(driver, stage.rival(server), blocks, lifeMs);
    },
  );
}

scenario("readers share a lock and exclude a writer", { needs: "modes" }, async (stage) => {
  const { driver, rival } = await stage.start();
  await rival.acquire("a", { mode: "shared" });
  await driver.hold("a", { mode: "shared", waitMs: 0 });
  await driver.acquire("a", { mode: "exclusive", waitMs: 0 }).fails("busy");
});

scenario("a semaphore admits as many holders as it has slots", { needs: "semaphores" }, async (stage) => {
  const { driver } = await stage.start();
  const options = { slots: 2, waitMs: 0 };
  const first = await driver.hold("a", options);
  await driver.hold("a", options);
  await driver.acquire("a", options).fails("busy");
  await driver.release(first).succeeds();
  await driver.hold("a", options);
});

for (const [op, needs] of [["acquire", "semaphores"], ["lease", "leases"]] as const) {
  scenario(`a rate limit says when to retry (${op})`, { needs }, async (stage) => {
    const { driver, rival } = await stage.start();
    const request = (name: string, fields: object) =>
      driver.send(op, { ...op === "lease" ? { name } : { names: [name] }, ttlMs: LONG_TTL_MS, ...fields });
    const limit = { slots: 2, atLeastMs: 60_000 };
    for (const _slot of [0, 1]) {
      const call = request("api", limit);
      await call.succeeds();
      await driver.release(call).succeeds();
    }
    await rival.acquire("held");

    for (const waitMs of [0, 100]) {
      const { error, retryAfterMs = 0 } = await request("api", { ...limit, waitMs }).response();
      equal(error, "busy");
      ok(retryAfterMs > 30_000 && retryAfterMs <= 61_000, `retryAfter is ${retryAfterMs} ms`);
      const unknown = await request("held", { waitMs }).response();
      deepEqual([unknown.error, unknown.retryAfterMs], ["busy", undefined]);
    }
  });
}

scenario("a semaphore can have 10,000 slots", { needs: "semaphores" }, async (stage) => {
  const { driver, relay } = await stage.startWithRelay();
  await driver.hold("a", { slots: 10_000 });
  await driver.acquire("b", { slots: 10_001 }).fails("invalid");
  // An explicit `take` that equals `slots` would ignore an operator's limit.
  await driver.hold("c", { slots: 1 });
  doesNotMatch(relay.sent, /"take"/);
});

scenario("[I-8] acquires all of several names, or none", { needs: "names" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const names = ["a", "b"];
  const blocker = await rival.acquire("b");
  await driver.send("acquire", { names, waitMs: 0 }).fails("busy");
  deepEqual((await rival.who("a")).held, []);
  const both = driver.send("acquire", { names });
  await blocker.release();
  await both.succeeds();
  for (const name of names) equal(await rival.tryAcquire(name), null);
  await driver.release(both).succeeds();
  ok(await rival.tryAcquire(names));
});

scenario("a cancelled request leaves the queue", { needs: "cancel" }, async (stage) => {
  const { driver, rival } = await stage.start();
  await rival.acquire("a");
  const waiter = driver.acquire("a");
  await untilWaiting(rival, "a", 1);
  driver.cancel(waiter);
  await waiter.fails("cancelled");
  await untilWaiting(rival, "a", 0);
});

scenario("[I-4] a cancellation that races the grant leaks no lock", { needs: "cancel" }, async (stage) => {
  const { driver, rival } = await stage.start();
  let blocker = await rival.acquire("a");
  for (let round = 0; round < 20; round++) {
    const waiter = driver.acquire("a", { ttlMs: LONG_TTL_MS });
    await untilWaiting(rival, "a", 1);
    // When the driver resumes, the cancellation and the grant are both ready to be read.
    driver.signal("SIGSTOP");
    const cancellation = driver.cancel(waiter);
    await blocker.release();
    driver.signal("SIGCONT");
    await cancellation.succeeds();
    if ((await waiter.response()).error) await waiter.fails("cancelled");
    else await driver.release(waiter).succeeds();
    blocker = await rival.acquire("a", PROMPTLY);
  }
});

// Nesting

scenario(
  "a reader inside a reader passes a writer that waits for both",
  { needs: "nesting" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const block = await driver.enter("a", { mode: "shared", inner: { name: "a", mode: "shared" } });
    const writer = rival.acquire("a", { wait: "20s" });
    writer.catch(() => {}); // Its error must not hide that of an assertion.
    await untilWaiting(rival, "a", 1);
    driver.proceed(block);
    equal((await block.succeeds()).token, block.token);
    await writer;
  },
);

scenario(
  "a nested reader with a maximum hold gets it, and still passes a writer",
  { needs: "nesting" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const inner = { name: "a", mode: "shared", maxHoldMs: LONG_TTL_MS };
    const block = await driver.enter("a", { mode: "shared", inner });
    const writer = rival.acquire("a", { wait: "20s" });
    writer.catch(() => {}); // Its error must not hide that of an assertion.
    await untilWaiting(rival, "a", 1);
    const events = rival.watch("a");
    await events.ready;
    driver.proceed(block);
    await block.succeeds();
    for await (const event of events) {
      if (event.event !== "granted") continue;
      deepEqual([event.party.mode, event.party.atMaxHold], ["PR", true]);
      break;
    }
    await writer;
  },
);

scenario(
  "a nested request that could hang fails without contention",
  { needs: "deadlocks" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const pairs = [
      [{}, {}],
      [{}, { mode: "shared" }],
      [{ mode: "shared" }, {}],
      [{ slots: 2 }, { slots: 2 }],
      [{ via: "once" }, {}],
      [{ via: "lead" }, {}],
    ];
    for (const [index, [outer, inner]] of pairs.entries()) {
      const name = `name-${index}`;
      const block = await driver.enter(name, { ...outer, inner: { name, ...inner } });
      driver.proceed(block);
      await block.fails("deadlock");
      await rival.acquire(name, PROMPTLY);
    }
  },
);

scenario("a nested request that cannot hang is sent to the server", { needs: "nesting" }, async (stage) => {
  const { driver } = await stage.start();
  const run = async (options: object) => {
    const block = await driver.enter("a", options);
    driver.proceed(block);
    return block;
  };
  await (await run({ inner: { name: "b" } })).succeeds();
  await (await run({ inner: { name: "a", waitMs: 0 } })).fails("busy");
  await (await run({ slots: 2, inner: { name: "a", slots: 2, waitMs: 0 } })).succeeds();
});

scenario(
  "[P-195] of two programs that nest in opposite order, one fails",
  { needs: "cycles" },
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    const other = await stage.driver([server]);
    const first = await driver.enter("a", { inner: { name: "b" } });
    const second = await other.enter("b", { via: "once", inner: { name: "a" } });
    driver.proceed(first);
    await untilWaiting(rival, "b", 1);
    // The journal has to keep the first request's enclosing lock.
    server.kill("SIGKILL");
    await server.status;
    await stage.server(server);
    // A cycle through a detached session fails no request.
    await eventually(
      "all sessions have resumed",
      async () => (await rival.administrator.status()).counts.detached === 0,
      30_000,
    );
    other.proceed(second);
    await second.fails("deadlock");
    await first.succeeds();
  },
);

scenario("[P-195] explain shows which lock a request is nested in", { needs: "nesting" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const blocker = await rival.acquire("b");
  const block = await driver.enter("a", { inner: { name: "b" } });
  // This request is not nested, although its client holds "a".
  const unrelated = driver.acquire("b", { mode: "shared" });
  await untilWaiting(rival, "b", 1);
  driver.proceed(block);
  await untilWaiting(rival, "b", 2);
  const [outer, inner] = await rival.explain("a");
  const { session, request } = inner!.waiting[1]!;
  deepEqual(outer?.held[0]?.nested, [{ session, request }]);
  await blocker.release();
  await unrelated.succeeds();
  await driver.release(unrelated).succeeds();
  await block.succeeds();
});

scenario("parents that fill a semaphore and wait for children fail, or are reported", {
  needs: "nesting",
}, async (stage) => {
  const { driver, rival } = await stage.start();
  const options = { slots: 2, inner: { name: "pool", slots: 2 } };
  const parents = [await driver.enter("pool", options), await driver.enter("pool", options)];
  for (const parent of parents) driver.proceed(parent);
  const isReported = async () => Boolean((await rival.administrator.status()).cycles?.length);
  const haveEnded = () => parents.every(({ isPending }) => !isPending);
  await eventually("the deadlock is noticed", async () => haveEnded() || await isReported(), 20_000, 100);
  if (haveEnded()) { for (const parent of parents) await parent.fails("deadlock"); }
});

// Keeping and losing locks

scenario("[I-6] renews a lock, even one that it awaited for longer than the TTL", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const blocker = await rival.acquire("a");
  const lock = driver.acquire("a", { ttlMs: SHORT_TTL_MS });
  await sleep(1.2 * SHORT_TTL_MS);
  await blocker.release();
  await lock.succeeds();
  await sleep(1.2 * SHORT_TTL_MS);
  equal(await rival.tryAcquire("a"), null);
  equal(lock.isLost, false);
  await driver.release(lock).succeeds();
});

scenario("signals a lock that an operator breaks, and keeps the others", {}, async (stage) => {
  const { driver, rival } = await stage.start();
  const broken = await driver.hold("a", { ttlMs: SHORT_TTL_MS });
  const other = await driver.hold("b");
  await rival.break("a", { token: broken.token, reason: "test" });
  await broken.event("lost");
  await driver.release(broken).fails("lost");
  await driver.release(other).succeeds();
});

scenario(
  "[I-12] in a partition, signals the loss before the next grant, then recovers",
  {},
  async (stage) => {
    const { driver, rival, relay } = await stage.startWithRelay();
    // The client's margin is 5 % of the TTL, and a busy machine can stall a JVM for 250 ms.
    const lock = await driver.hold("a", { ttlMs: 10_000 });
    relay.partition();
    await rival.acquire("a", { wait: "30s" });
    await expectLostFirst(lock, rival, "a");
    relay.heal();
    await driver.release(lock).fails("lost");
    await driver.hold("b");
  },
);

scenario(
  "after a pause beyond the TTL, reports the loss and leaves the next holder alone",
  {},
  async (stage) => {
    const { driver, rival } = await stage.start();
    const lock = await driver.hold("a", { ttlMs: SHORT_TTL_MS });
    driver.signal("SIGSTOP");
    const next = await rival.acquire("a", { wait: "20s" });
    driver.signal("SIGCONT");
    await lock.event("lost");
    await driver.release(lock).fails("lost");
    ok(next.token > lock.token);
    await next.release();
  },
);

scenario(
  "[P-15] keeps its lock and queue position through a disconnect",
  { needs: "sessions" },
  async (stage) => {
    const { driver, rival, relay } = await stage.startWithRelay();
    const lock = await driver.hold("a");
    const waiter = driver.acquire("a");
    await untilWaiting(rival, "a", 1);
    // This request comes second, and is withdrawn when the stage closes.
    rival.acquire("a").catch(() => {});
    await untilWaiting(rival, "a", 2);
    relay.cut();
    await driver.release(lock).succeeds();
    await waiter.succeeds();
    await driver.release(waiter).succeeds();
  },
);

scenario("[I-5] recovers a grant whose response was dropped", {}, async (stage) => {
  const { driver, rival, relay } = await stage.startWithRelay();
  const blocker = await rival.acquire("a");
  const waiter = driver.acquire("a", { ttlMs: LONG_TTL_MS });
  await untilWaiting(rival, "a", 1);
  const dropped = relay.dropResponses();
  await blocker.release();
  const holder = await eventually("the grant", async () => (await rival.who("a")).held[0]);
  await dropped;
  relay.cut();
  equal((await waiter.succeeds()).token, holder.token);
  await driver.release(waiter).succeeds();
  ok(await rival.tryAcquire("a"));
});

for (const signal of ["SIGTERM", "SIGKILL"] as const) {
  scenario(`keeps locks and waits through a restart after ${signal}`, {}, async (stage) => {
    const { driver, rival, server } = await stage.start();
    await expectToSurvive(driver, rival, async () => {
      server.kill(signal);
      await server.status;
      await stage.server(server);
    });
  });

  scenario(`keeps locks and waits through a failover after ${signal}`, WITH_ETCD, async (stage) => {
    const { active, standby } = await stage.cluster();
    await expectToSurvive(await stage.driver([active, standby]), stage.rival(standby), async () => {
      active.kill(signal);
      equal((await active.status).success, signal === "SIGTERM");
    });
  });
}

async function expectToSurvive(driver: Driver, rival: Client, outage: () => Promise<void>): Promise<void> {
  const lock = await driver.hold("held");
  const blocker = await rival.acquire("awaited");
  const waiter = driver.acquire("awaited");
  await untilWaiting(rival, "awaited", 1);
  await outage();
  await blocker.release();
  ok((await waiter.succeeds()).token > blocker.token);
  deepEqual((await rival.who("held")).held.map(({ token }) => token), [lock.token]);
  equal(lock.isLost, false);
  await driver.release(lock).succeeds();
  ok(await rival.tryAcquire("held"));
  await rival.close();
}

// Connecting and errors

scenario("starts without a server, reports it as unavailable, and recovers", {}, async (stage) => {
  const ports = unusedPorts();
  const driver = await stage.driver([ports]);
  const startMs = performance.now();
  const calls = [{ waitMs: 0 }, { waitMs: 500 }, {}].map((options) => driver.acquire("a", options));
  for (const call of calls) await call.fails("unavailable");
  const elapsedMs = performance.now() - startMs;
  ok(elapsedMs > 8_000, `expected the default timeout of 10 s, got ${elapsedMs} ms`);
  const early = driver.acquire("a");
  await stage.server(ports);
  await early.succeeds();
});

scenario("skips a server that is down", {}, async (stage) => {
  const driver = await stage.driver([unusedPorts(), await stage.server()]);
  await driver.hold("a", { waitMs: 0 });
});

scenario("reports invalid requests, and keeps its locks", {}, async (stage) => {
  const { driver } = await stage.start();
  const lock = await driver.hold("a");
  for (const name of ["", "two\nlines", "x".repeat(5_000)]) await driver.acquire(name).fails("invalid");
  await driver.release(lock).succeeds();
});

scenario("uses TLS and an access key, and reports a missing permission", WITH_TLS, async (stage) => {
  const driver = await stage.driverWith(await stage.secureServer());
  const lock = await driver.hold("mine/a");
  await driver.acquire("theirs/a").fails("denied");
  await driver.release(lock).succeeds();
});

scenario("reports a wrong access key as denied", WITH_TLS, async (stage) => {
  const driver = await stage.driverWith({
    ...await stage.secureServer(),
    DISTRILOCK_ACCESS_KEY_FILE: stage.file("wrong.key", testAccessKey("mallory")),
  });
  await driver.acquire("mine/a").fails("denied");
});

scenario("refuses a certificate from another CA", WITH_TLS, async (stage) => {
  const driver = await stage.driverWith({
    ...await stage.secureServer(),
    DISTRILOCK_CA_FILE: makeCertificates(stage.directory, "other").ca,
  });
  await driver.acquire("mine/a", { waitMs: 0 }).fails("unavailable");
});

scenario("reads the client config file, which variables override", WITH_TLS, async (stage) => {
  const { DISTRILOCK_SERVER, DISTRILOCK_CA_FILE } = await stage.secureServer();
  const config = {
    servers: [DISTRILOCK_SERVER],
    accessKey: testAccessKey("alice"),
    ca: Deno.readTextFileSync(DISTRILOCK_CA_FILE),
    unknownKey: true,
  };
  const DISTRILOCK_CLIENT_CONFIG = stage.file("client.json", JSON.stringify(config));
  const configured = await stage.driverWith({ DISTRILOCK_CLIENT_CONFIG });
  await configured.hold("mine/a");
  const DISTRILOCK_ACCESS_KEY_FILE = stage.file("wrong.key", testAccessKey("mallory"));
  const overridden = await stage.driverWith({ DISTRILOCK_CLIENT_CONFIG, DISTRILOCK_ACCESS_KEY_FILE });
  await overridden.acquire("mine/b").fails("denied");
});

scenario("rejects invalid settings when it is created", {}, async (stage) => {
  const settings = [
    ["DISTRILOCK_SERVER", "redis://localhost"],
    ["DISTRILOCK_CLIENT_CONFIG", `${stage.directory}/missing.json`],
    ["DISTRILOCK_CLIENT_CONFIG", stage.file("empty.json", '{"servers":[]}')],
  ] as const;
  for (const [variable, value] of settings) {
    const driver = await stage.driverWith({ [variable]: value });
    await driver.startup.fails("invalid");
  }
});

// Leases, jobs and elections

scenario(
  "a lease outlives its process, and another one renews and releases it",
  { needs: "leases" },
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    const { key, token } = await driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS }).succeeds();
    await driver.close();
    const worker = await stage.driver([server]);
    await worker.send("restore", { name: "a", key: "not-the-key-of-this-lease" }).fails("lost");
    const lease = worker.send("restore", { name: "a", key });
    equal((await lease.succeeds()).token, token);
    await worker.send("renew", { target: lease.id, ttlMs: 10 * LONG_TTL_MS }).succeeds();
    ok((await rival.restoreLease("a", key)).remaining() > LONG_TTL_MS);
    await worker.release(lease).succeeds();
    ok(await rival.tryAcquire("a"));
  },
);

scenario("[P-198] releasing a lease that a recovery has taken frees its name", {
  needs: "leases",
}, async (stage) => {
  const { driver, rival, server } = await stage.start();
  const lease = driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS });
  await lease.succeeds();
  await restartWithRecovery(server);
  await endPause(server.url);
  await driver.send("renew", { target: lease.id, ttlMs: LONG_TTL_MS }).fails("lost");
  equal(await rival.tryAcquire("a"), null);
  await driver.release(lease).fails("lost");
  ok(await rival.tryAcquire("a"));
});

scenario("acquiring a lease with the caller's key is idempotent", { needs: "leases" }, async (stage) => {
  const { driver } = await stage.start();
  const lease = (key: string) => driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS, waitMs: 0, key });
  const { token } = await lease("the-key-of-the-first-job").succeeds();
  equal((await lease("the-key-of-the-first-job").succeeds()).token, token);
  await lease("the-key-of-the-second-job").fails("busy");
});

scenario(
  "[P-203] onlyNew refuses the key's lease, and does not extend it",
  { needs: "leases" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const lease = { name: "a", key: "shared", onlyNew: true };
    await driver.send("lease", { ...lease, ttlMs: LONG_TTL_MS }).succeeds();

    await driver.send("lease", { ...lease, ttlMs: 10 * LONG_TTL_MS, waitMs: 10 * LONG_TTL_MS }).fails("busy");

    ok((await rival.restoreLease("a", "shared")).remaining() <= LONG_TTL_MS);
  },
);

scenario(
  "[P-203] onlyNew gets its own lease although the response was lost",
  { needs: "leases" },
  async (stage) => {
    const { driver, rival, relay } = await stage.startWithRelay();
    await driver.hold("session");
    for (const [name, key] of [["chosen", "shared"], ["generated", undefined]] as const) {
      const dropped = relay.dropResponses();
      const request = driver.send("lease", { name, key, ttlMs: LONG_TTL_MS, onlyNew: true });
      const { token } = await eventually("the lease is granted", async () => (await rival.who(name)).held[0]);

      await dropped;
      relay.cut();

      const lease = await request.succeeds();
      deepEqual([lease.token, lease.isNew], [token, true]);
    }
  },
);

/** Makes the driver cancel a request for a lease on "a" that the server has already granted. */
async function cancelGrantedLease(stage: Stage, key: string | undefined, onlyNew?: true): Promise<Client> {
  const { driver, rival, relay } = await stage.startWithRelay();
  const blocker = await rival.acquire("a");
  const request = driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS, key, onlyNew });
  await untilWaiting(rival, "a", 1);
  const deliverResponses = relay.delayResponses();
  await blocker.release();
  await untilWaiting(rival, "a", 0);
  if (key) await rival.restoreLease("a", key);
  driver.cancel(request);
  await request.fails("cancelled");
  deliverResponses();
  // After one round trip the driver has read the grant, and after two the server has read any release.
  await driver.hold("b");
  await driver.hold("c");
  return rival;
}

scenario(
  "[P-203] [I-4] a cancelled onlyNew request releases its grant",
  { needs: "leases" },
  async (stage) => {
    const rival = await cancelGrantedLease(stage, "shared", true);
    equal((await rival.who("a")).heldCount, 0);
  },
);

scenario(
  "[I-1] a cancelled request keeps the lease of the caller's key, which another process is using",
  { needs: "leases" },
  async (stage) => {
    const rival = await cancelGrantedLease(stage, "the-key-of-the-job");
    equal(await rival.tryAcquire("a"), null);
  },
);

scenario(
  "[I-4] a cancelled request releases the lease of a generated key",
  { needs: "leases" },
  async (stage) => {
    const rival = await cancelGrantedLease(stage, undefined);
    await rival.acquire("a", PROMPTLY);
  },
);

scenario(
  "[P-148] only a generated key releases its lease without the token",
  { needs: "sessions" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const request = { name: "a", ttlMs: LONG_TTL_MS, waitMs: 0 };
    const generated = await driver.send("lease", request).succeeds();
    await rival.releaseLease("a", generated.key, undefined);
    await driver.send("lease", { ...request, key: "job-7" }).succeeds();
    await rejects(rival.releaseLease("a", "job-7", undefined), { code: "BAD_REQUEST" });
  },
);

scenario("[P-147] an up-to-date lease object shortens its lease", { needs: "leases" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const lease = driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS });
  const { key } = await lease.succeeds();
  await driver.send("renew", { target: lease.id, ttlMs: 10 * LONG_TTL_MS }).succeeds();
  await driver.send("renew", { target: lease.id, ttlMs: LONG_TTL_MS }).succeeds();
  ok((await rival.restoreLease("a", key)).remaining() <= LONG_TTL_MS);
});

scenario(
  "[P-147] [I-22] an outdated lease object extends and releases its lease, but does not shorten it",
  { needs: "leases" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const outdated = driver.send("lease", { name: "a", ttlMs: LONG_TTL_MS });
    const { key } = await outdated.succeeds();
    const renewElsewhere = async () => await (await rival.restoreLease("a", key)).renew(10 * LONG_TTL_MS);
    const remainingMs = async () => (await rival.restoreLease("a", key)).remaining();

    await renewElsewhere();
    await driver.send("renew", { target: outdated.id, ttlMs: LONG_TTL_MS }).succeeds();
    ok(await remainingMs() > 5 * LONG_TTL_MS, "the other process keeps the time that it has gained");

    await renewElsewhere();
    await driver.send("renew", { target: outdated.id, ttlMs: 100 * LONG_TTL_MS }).succeeds();
    ok(await remainingMs() > 50 * LONG_TTL_MS, "the lease is extended");

    await renewElsewhere();
    await driver.release(outdated).succeeds();
    ok(await rival.tryAcquire("a"));
  },
);

scenario("a lease expires unless the application renews it", { needs: "leases" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const lease = driver.send("lease", { name: "a", ttlMs: 1_000 });
  await lease.succeeds();
  await rival.acquire("a", PROMPTLY);
  await driver.send("renew", { target: lease.id, ttlMs: 1_000 }).fails("lost");
  await driver.release(lease).fails("lost");
});

scenario("[P-152] [P-153] an attempt fences the earlier ones", { needs: "attempts" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const { key, token } = await rival.lease("a", { ttl: LONG_TTL_MS });
  const waiter = rival.acquire("a", { wait: "20s" });
  waiter.catch(() => {}); // Its error must not hide that of an assertion.
  await untilWaiting(rival, "a", 1);
  const start = (attempt: number, fields = {}) =>
    driver.send("attempt", { name: "a", key, attempt, token, ...fields });

  const first = start(0);
  const firstToken = (await first.succeeds()).token;
  ok(firstToken > token);
  const second = start(1, { ttlMs: 10 * LONG_TTL_MS });
  const secondToken = (await second.succeeds()).token;
  ok(secondToken > firstToken);
  ok((await rival.restoreLease("a", key, { token: secondToken })).remaining() > LONG_TTL_MS);

  await start(0).fails("lost");
  await start(2, { token: token - 1 }).fails("lost");
  await driver.send("renew", { target: first.id, ttlMs: LONG_TTL_MS }).fails("lost");
  await driver.release(first).fails("lost");
  await driver.send("renew", { target: second.id, ttlMs: LONG_TTL_MS }).succeeds();
  await driver.release(second).succeeds();
  ok((await waiter).token > secondToken);
  await start(2).fails("lost");
});

scenario(
  "[P-152] acquiring with the caller's key starts an attempt",
  { needs: "attempts" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const fields = { name: "a", ttlMs: LONG_TTL_MS, key: "the-key-of-the-job" };
    const first = driver.send("lease", { ...fields, attempt: 0 });
    const { token } = await first.succeeds();
    await driver.send("lease", fields).fails("lost");
    const second = driver.send("lease", { ...fields, attempt: 1 });
    ok((await second.succeeds()).token > token);
    await driver.send("lease", { ...fields, attempt: 0 }).fails("lost");
    await driver.release(first).fails("lost");
    await driver.release(second).succeeds();
    ok(await rival.tryAcquire("a"));
  },
);

for (const op of ["attempt", "lease"]) {
  const fields = { name: "a", ttlMs: LONG_TTL_MS, key: "the-key-of-the-job", attempt: 0 };

  scenario(`[P-204] a redelivery with the same number fences the earlier one (${op})`, {
    needs: "attempts",
  }, async (stage) => {
    const { driver, rival } = await stage.start();
    await rival.lease("a", { ttl: LONG_TTL_MS, key: fields.key });
    const first = driver.send(op, fields);
    const { token } = await first.succeeds();
    const second = driver.send(op, fields);
    ok((await second.succeeds()).token > token);
    await driver.send("renew", { target: first.id, ttlMs: LONG_TTL_MS }).fails("lost");
    await driver.release(first).fails("lost");
    await driver.release(second).succeeds();
  });

  scenario(
    `[P-204] a call that is resent keeps its attempt (${op})`,
    { needs: "attempts" },
    async (stage) => {
      const { relay, driver, rival } = await stage.startWithRelay();
      const granted = await rival.lease("a", { ttl: LONG_TTL_MS, key: fields.key });
      await driver.send("acquire", { names: ["connected"] }).succeeds();
      void relay.dropResponses();
      const call = driver.send(op, fields);
      const currentToken = async () => (await rival.who("a")).held[0]!.token!;
      await eventually("the attempt has started", async () => await currentToken() > granted.token);
      const token = await currentToken();
      relay.cut();
      equal((await call.succeeds()).token, token);
    },
  );
}

scenario("[P-153] a failed attempt keeps the lease for its retry", { needs: "attempts" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const { key } = await rival.lease("a", { ttl: LONG_TTL_MS });
  await driver.send("consume", { name: "a", key, attempt: 0, fail: true }).fails("other");
  equal(await rival.tryAcquire("a"), null);
  await driver.send("consume", { name: "a", key, attempt: 1 }).succeeds();
  ok(await rival.tryAcquire("a"));
});

const YEARLY_JOB = { name: "job", schedule: "0 0 1 1 *" };

scenario("runs a job once per period", { needs: "jobs" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const results = await Promise.all([1, 2, 3].map(() => driver.send("once", YEARLY_JOB).succeeds()));
  deepEqual(results.map(({ ran }) => ran).sort(), [false, false, true]);
  ok(await rival.tryAcquire("job"));
});

scenario("[P-101] reports why a job was skipped", { needs: "jobs" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const outcomeOf = async (name: string) => {
    const { ran, skipped } = await driver.send("once", { ...YEARLY_JOB, name }).succeeds();
    return ran ? "ran" : skipped;
  };
  for (const _attempt of [1, 2, 3]) await driver.send("once", { ...YEARLY_JOB, fail: true }).fails("other");
  deepEqual(
    [await outcomeOf("job"), await outcomeOf("b"), await outcomeOf("b")],
    ["exhausted", "ran", "succeeded"],
  );
  await rival.pauseJob("b");
  equal(await outcomeOf("b"), "paused");
});

scenario("declares a job's wait as such", { needs: "jobs" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const blocker = await rival.acquire("job");
  const run = driver.send("once", YEARLY_JOB);
  await untilWaiting(rival, "job", 1);
  equal((await rival.who("job")).waiting[0]?.kind, "job");
  await blocker.release();
  await run.succeeds();
});

scenario(
  "records a failed job and repeats it, and rejects a bad schedule",
  { needs: "jobs" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    await driver.send("once", { ...YEARLY_JOB, schedule: "sometimes" }).fails("invalid");
    await driver.send("once", { ...YEARLY_JOB, fail: true }).fails("other");
    equal((await driver.send("once", YEARLY_JOB).succeeds()).ran, true);
    const [job] = await rival.jobs();
    deepEqual(job?.runs.map(({ outcome }) => outcome).sort(), ["failed", "succeeded"]);
  },
);

scenario(
  "a job that fails during an outage returns, and is recorded afterwards",
  { needs: "jobs" },
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    // The nested request fails during the outage, and so does the job.
    const run = await driver.enter("job", { via: "once", inner: { name: "inner", waitMs: 0 } });
    server.kill("SIGKILL");
    await server.status;
    driver.proceed(run);
    // The nested request, the record and the release can each wait for a response.
    await within("the job returns", run.fails("unavailable"), 2 * RETURN_MS);
    await stage.server(server);
    await rival.acquire("job", PROMPTLY);
    const [job] = await rival.jobs();
    deepEqual(job?.runs.map(({ outcome, errorType }) => [outcome, Boolean(errorType)]), [["failed", true]]);
  },
);

const ELECTION = { name: "leader", value: "first", failoverMs: 4_000 };

scenario(
  "a leader publishes its value, and hands over when it resigns",
  { needs: "elections" },
  async (stage) => {
    const { driver, rival } = await stage.start();
    const first = driver.send("lead", { ...ELECTION, failoverMs: LONG_TTL_MS });
    const { token } = await first.event("elected");
    const second = driver.send("lead", { ...ELECTION, value: "second" });
    await untilWaiting(rival, "leader", 1);
    const { held: [leader], waiting: [standby] } = await rival.who("leader");
    deepEqual([leader?.reason, leader?.kind, standby?.kind], ["first", "leader", "leader"]);
    driver.cancel(first);
    await first.response();
    ok((await second.event("elected")).token > token);
  },
);

/** Returns the grace period of the session that holds a name. */
async function graceOfHolder(rival: Client, name: string): Promise<number | undefined> {
  const { held: [holder] } = await rival.who(name);
  const sessions = await Array.fromAsync(rival.administrator.sessions());
  return sessions.find(({ session }) => session === holder!.session)!.grace;
}

scenario("[P-197] a client uses the server's default grace period, and times its loss by it", {
  needs: "sessions",
}, async (stage) => {
  const { driver, rival, relay } = await stage.startWithRelay(["--default-grace=3s"]);
  const lock = driver.acquire("a");
  await lock.succeeds();
  equal(await graceOfHolder(rival, "a"), 3_000);
  relay.partition();
  await rival.acquire("a", PROMPTLY);
  await expectLostFirst(lock, rival, "a");
});

scenario("[P-197] a leader's grace period does not depend on the server's default", {
  needs: "elections",
}, async (stage) => {
  const { driver, rival } = await stage.startWithRelay(["--default-grace=2m"]);
  await driver.send("lead", { ...ELECTION, failoverMs: 15_000 }).event("elected");
  equal(await graceOfHolder(rival, "leader"), 14_000);
});

scenario(
  "a leader that is cut off stops first, and campaigns again",
  { needs: "elections" },
  async (stage) => {
    const { driver, rival, relay } = await stage.startWithRelay();
    const candidate = driver.send("lead", ELECTION);
    await candidate.event("elected");
    relay.partition();
    const successor = await rival.acquire("leader", { wait: 2 * ELECTION.failoverMs });
    await expectLostFirst(candidate, rival, "leader");
    relay.heal();
    await successor.release();
    ok((await candidate.event("elected", 1)).token > successor.token);
  },
);

scenario("a preferred candidate is next, but deposes no leader", { needs: "elections" }, async (stage) => {
  const { driver, rival } = await stage.start();
  const campaign = (priority: number) =>
    driver.send("lead", { ...ELECTION, failoverMs: LONG_TTL_MS, priority });
  const leader = campaign(-1);
  await leader.event("elected");
  const ordinary = campaign(0);
  await untilWaiting(rival, "leader", 1);
  const preferred = campaign(5);
  await untilWaiting(rival, "leader", 2);
  deepEqual([leader.isLost, preferred.messages], [false, []]);
  driver.cancel(leader);
  await preferred.event("elected");
  deepEqual(ordinary.messages, []);
});

// Errors that name their cause

scenario("a loss names the maximum hold with its unit", {}, async (stage) => {
  const { driver } = await stage.start();
  const lock = await driver.hold("a", { maxHoldMs: 1_500, ttlMs: 1_200 });
  await lock.event("lost");
  match((await driver.release(lock).response()).message, /max.*hold.*\b(1500ms|1\.5s)\b/i);
});

scenario("after a pause, a loss names the limit that ended first", {}, async (stage) => {
  const { driver } = await stage.start();
  const lock = await driver.hold("a", { maxHoldMs: 3_000, ttlMs: 1_000 });
  driver.signal("SIGSTOP");
  await sleep(3_000);
  driver.signal("SIGCONT");
  await lock.event("lost");
  match((await driver.release(lock).response()).message, /\bttl\b/i);
});

scenario("a request that fails while DNS is slow says so", {
  ignore: NO_NAMESPACES !== undefined,
}, async (stage) => {
  const { tcpPort } = await stage.server();
  await using dns = await NameServers.start(stage.directory);
  dns.records.set("locks.example", ["127.0.0.1"]);
  dns.state = "slow";
  const driver = await stage.driverWith({ DISTRILOCK_SERVER: `locks.example:${tcpPort}` }, dns.through);
  const { error, message } = await driver.acquire("a", { waitMs: 0 }).response();
  equal(error, "unavailable");
  match(message, /DNS/);
});

scenario("a failed connection to another host mentions that the proxy is not used", {}, async (stage) => {
  const messageFor = async (host: string) => {
    const variables = {
      DISTRILOCK_SERVER: `${host}:${unusedPorts().tcpPort}`,
      HTTPS_PROXY: "http://proxy:3128",
    };
    const driver = await stage.driverWith(variables);
    return (await driver.acquire("a", { waitMs: 0 }).response()).message;
  };
  match(await messageFor("locks.invalid"), /HTTPS_PROXY is set, but distrilock connects directly/);
  doesNotMatch(await messageFor("127.0.0.1"), /proxy/i);
});
