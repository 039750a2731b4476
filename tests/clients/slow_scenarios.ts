/**
 * The shared scenarios that wait for a default timeout. They mostly sleep, so `scenarios.ts` runs them all at
 * the same time.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import type { Client } from "../../client/mod.ts";
import type { Driver, Feature } from "./driver.ts";
import {
  enterEveryForm,
  expectHeldUntilStopped,
  expectLostFirst,
  type Stage,
  untilWaiting,
} from "./stage.ts";

interface SlowScenario {
  readonly title: string;
  readonly needs: Feature;
  run(stage: Stage): Promise<void>;
}

export const SLOW_SCENARIOS: SlowScenario[] = [];

const GRACE_MS = 30_000;
const OUTAGE_MS = 20_000;
const STOP_WORK_MS = 10_000;
/** Longer than the connect timeout, and shorter than the outage that a session survives. */
const RESTART_MS = 15_000;

function scenario(title: string, needs: Feature, run: SlowScenario["run"]): void {
  SLOW_SCENARIOS.push({ title, needs, run });
}

/** Expects `rival` to get the lock one grace period after its holder fell silent, which must be just now. */
async function expectTakeover(rival: Client): Promise<void> {
  const startMs = performance.now();
  await rival.acquire("a", { wait: GRACE_MS + 2_000 });
  const elapsedMs = performance.now() - startMs;
  ok(elapsedMs > GRACE_MS - 4_000, `the holder was replaced after only ${elapsedMs} ms`);
}

scenario("[I-14] [P-17] a frozen holder is replaced within 32 s", "sessions", async (stage) => {
  const { driver, rival } = await stage.start();
  const lock = await driver.hold("a");
  driver.signal("SIGSTOP");
  await expectTakeover(rival);
  driver.signal("SIGCONT");
  await lock.event("lost");
  await driver.release(lock).fails("lost");
  equal((await rival.who("a")).heldCount, 1);
  await driver.hold("b");
});

scenario(
  "[I-14] 20 waiters of a frozen process block a name for one grace period",
  "sessions",
  async (stage) => {
    const { driver, rival } = await stage.start();
    const blocker = await rival.acquire("a");
    for (let count = 0; count < 20; count++) driver.acquire("a");
    await untilWaiting(rival, "a", 20);
    driver.signal("SIGSTOP");
    await blocker.release();
    await expectTakeover(rival);
  },
);

for (const fault of ["partition", "closeServerSide"] as const) {
  scenario(
    `[I-12] [I-14] a holder is signalled before it is replaced (${fault})`,
    "sessions",
    async (stage) => {
      const { driver, rival, relay } = await stage.startWithRelay();
      const lock = await driver.hold("a");
      relay[fault]();
      await expectTakeover(rival);
      await expectLostFirst(lock, rival, "a");
      relay.heal();
      await driver.hold("b");
    },
  );
}

/** Expects a lock to outlast `outage`, and also the grace period that began with it. */
async function expectToKeepLock(driver: Driver, rival: Client, outage: () => Promise<void>): Promise<void> {
  const lock = await driver.hold("a");
  await Promise.all([outage(), sleep(GRACE_MS + 2_000)]);
  equal(lock.isLost, false);
  deepEqual((await rival.who("a")).held.map(({ token }) => token), [lock.token]);
  await driver.release(lock).succeeds();
}

scenario("[I-6] a holder survives a server that is stopped for 20 s", "sessions", async (stage) => {
  const { driver, rival, server } = await stage.start();
  await expectToKeepLock(driver, rival, async () => {
    server.kill("SIGTERM");
    await Promise.all([server.status, sleep(OUTAGE_MS)]);
    await stage.server(server);
  });
});

scenario("[I-6] a holder survives a server that is frozen for 20 s", "sessions", async (stage) => {
  const { driver, rival, server } = await stage.start();
  await expectToKeepLock(driver, rival, async () => {
    server.kill("SIGSTOP");
    await sleep(OUTAGE_MS);
    server.kill("SIGCONT");
  });
});

scenario("[I-6] a holder survives a pause of 20 s", "sessions", async (stage) => {
  const { driver, rival } = await stage.start();
  await expectToKeepLock(driver, rival, async () => {
    driver.signal("SIGSTOP");
    await sleep(OUTAGE_MS);
    driver.signal("SIGCONT");
  });
});

for (const signal of ["SIGTERM", "SIGKILL"] as const) {
  scenario(`a job waits for a server that restarts for 15 s (${signal})`, "jobs", async (stage) => {
    const { driver, rival, server } = await stage.start();
    const running = await driver.enter("running", { via: "once" });
    const idleDriver = await stage.driver([server]);
    await idleDriver.release(await idleDriver.hold("a")).succeeds();
    server.kill(signal);
    await server.status;
    driver.proceed(running);
    const due = idleDriver.send("once", { name: "due", schedule: "@yearly" });
    await sleep(RESTART_MS);
    ok(running.isPending, "a success is not reported before it is recorded");
    await stage.server(server);
    equal((await due.succeeds()).ran, true);
    await running.succeeds();
    const outcomes = (await rival.jobs()).map(({ runs }) => runs.map(({ outcome }) => outcome));
    deepEqual(outcomes, [["succeeded"], ["succeeded"]]);
  });
}

scenario(
  "a leader survives a server that is frozen for 8 s, and is replaced within 15 s",
  "elections",
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    const leader = await driver.enter("a", { via: "lead" });
    server.kill("SIGSTOP");
    await sleep(8_000);
    server.kill("SIGCONT");
    await sleep(8_000);
    equal(leader.isLost, false);
    driver.signal("SIGSTOP");
    await rival.acquire("a", { wait: "15s" });
  },
);

scenario(
  "[I-24] work keeps its lock after closing has returned, also through a restart",
  "closing",
  async (stage) => {
    const { driver, rival, server } = await stage.start();
    const failoverMs = 15_000;
    const blocks = await enterEveryForm(driver, failoverMs);
    await driver.send("close", {}).succeeds();
    server.kill("SIGKILL");
    await server.status;
    await stage.server(server);
    await sleep(failoverMs + 2_000);
    await expectHeldUntilStopped(driver, rival, blocks, failoverMs);
    await driver.close();
  },
);

scenario(
  "a process exits although its work does not stop, and the lock expires",
  "closing",
  async (stage) => {
    const { driver, rival } = await stage.start();
    const block = await driver.enter("a", { endless: true });
    const startMs = performance.now();
    await driver.send("close", {}).succeeds();
    const closeMs = performance.now() - startMs;
    ok(closeMs > STOP_WORK_MS - 500, `closing took ${closeMs} ms`);
    ok(block.isLost);
    await driver.close();
    await rival.acquire("a", { wait: GRACE_MS + 2_000 });
    const heldMs = performance.now() - startMs;
    ok(heldMs > GRACE_MS - 4_000, `the lock was released after only ${heldMs} ms`);
  },
);
