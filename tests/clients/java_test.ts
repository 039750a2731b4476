import { equal, match, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { eventually } from "../support/eventually.ts";
import { compiled, JAVA, JVM_FLAGS, maven, run } from "./drivers/java.ts";
import { registerScenarios } from "./scenarios.ts";
import { Stage, untilWaiting, unusedPorts } from "./stage.ts";

registerScenarios(JAVA, "[smoke:java]");

function test(title: string, body: (stage: Stage) => Promise<void>, { ignore = false } = {}): void {
  Deno.test(`Java only: ${title}`, { ignore: ignore || !JAVA.isInstalled() }, async () => {
    await using stage = new Stage(JAVA);
    await body(stage);
  });
}

test("passes its JUnit tests, with ShedLock and Spring Integration", async (stage) => {
  const { project } = await compiled();
  const output = await maven(project, "test", [`DISTRILOCK_SERVER=${stage.address(await stage.server())}`]);
  match(output, /Tests run: [1-9]\d*, Failures: 0, Errors: 0, Skipped: 0$/m);
});

test("runs the first example of its guide", async (stage) => {
  const guide = Deno.readTextFileSync(new URL("../../docs/guides/java.md", import.meta.url));
  const example = stage.file("Rebill.java", /```java\n(.*?)```/s.exec(guide)![1]!);
  const command = ["java", ...JVM_FLAGS, "-cp", (await compiled()).classPath, example];
  const output = await run(command, [`DISTRILOCK_SERVER=${stage.address(await stage.server())}`]);
  match(output, /^working with token \d+$/m);
});

test("[H-66] an interrupt releases a grant whose response never arrives", async (stage) => {
  const { driver, rival, relay } = await stage.startWithRelay();
  const blocker = await rival.acquire("a");
  const waiter = driver.acquire("a");
  await untilWaiting(rival, "a", 1);
  relay.freeze();
  await blocker.release();
  await eventually("the grant", async () => (await rival.who("a")).held[0]);
  driver.cancel(waiter);
  await waiter.fails("cancelled");
  await rival.acquire("a", { wait: "5s" });
});

test("[H-6] finds a lease at another daemon of the directory", async (stage) => {
  const first = await stage.server(unusedPorts(), []);
  const second = await stage.server(unusedPorts(), []);
  const { key } = await stage.rival(second).lease("a", { ttl: "1m" });
  const driver = await stage.driver([first, second]);
  const lease = driver.send("restore", { name: "a", key });
  await lease.succeeds();
  await driver.send("renew", { target: lease.id, ttlMs: 60_000 }).succeeds();
  await driver.release(lease).succeeds();
  ok(await stage.rival(first).tryAcquire("a"));
});

test("moves its renewals and waits away from a frozen server", async (stage) => {
  const { active, standby } = await stage.cluster();
  const driver = await stage.driver([standby, active]);
  const rival = stage.rival(active);
  const ttlMs = 5_000;
  const lock = await driver.hold("held", { ttlMs });
  const blocker = await rival.acquire("awaited");
  const waiter = driver.acquire("awaited");
  await untilWaiting(rival, "awaited", 1);
  standby.kill("SIGSTOP");
  try {
    await blocker.release();
    await Promise.all([waiter.succeeds(), sleep(ttlMs)]);
    equal(lock.isLost, false);
    for (const call of [lock, waiter]) await driver.release(call).succeeds();
  } finally {
    standby.kill("SIGCONT");
  }
  ok(await rival.tryAcquire(["held", "awaited"]));
}, { ignore: NO_ETCD !== undefined });
