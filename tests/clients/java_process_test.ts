// What only a whole JVM can show: its threads, its exit, its DNS cache and virtual threads.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "../../client/mod.ts";
import { startProcess } from "../support/daemon/command.ts";
import { startDaemonProcess } from "../support/daemon/daemon.ts";
import { NO_ETCD } from "../support/etcd/etcd_cluster.ts";
import { eventually, within } from "../support/eventually.ts";
import { NameServers } from "../support/faults/name_servers.ts";
import { NO_NAMESPACES } from "../support/faults/net_namespaces.ts";
import { compiledCore, JAVA, javac, JVM_FLAGS, run } from "./drivers/java.ts";
import { Stage, untilWaiting } from "./stage.ts";

/** Java 21 to 23 pin a virtual thread that blocks inside `synchronized`, and later versions do not. */
const JAVA_21 = Deno.env.get("TEST_JAVA_21") ?? "java";
const hasJava21 = /version "2[1-3]/.test(String(spawnSync(JAVA_21, ["-version"]).stderr));
if (!hasJava21) console.warn("skipped: set TEST_JAVA_21 to the java program of a JDK 21");

function test(title: string, body: (stage: Stage) => Promise<void>, { ignore = false } = {}): void {
  Deno.test(`Java: ${title}`, { ignore: ignore || !JAVA.isInstalled() }, async () => {
    await using stage = new Stage(JAVA);
    await body(stage);
  });
}

test("keeps 2,000 locks through a restart of 6 s, with one session and three threads", async (stage) => {
  const { driver, rival, server } = await stage.start();
  const locks = Array.from({ length: 2_000 }, (_, index) => driver.acquire(`a/${index}`));
  for (const lock of locks) await lock.succeeds();
  server.kill("SIGKILL");
  await server.status;
  await sleep(6_000);
  await stage.server(server);
  await driver.hold("after");

  const threads = String(spawnSync("sh", ["-c", `cat /proc/${driver.pid}/task/*/comm`]).stdout).match(
    /^distrilock-.*/gm,
  );
  deepEqual(threads?.sort(), ["distrilock-read", "distrilock-time", "distrilock-writ"]);
  const sessions = (await Array.fromAsync(rival.administrator.sessions())).filter(({ client }) =>
    client?.pid === driver.pid
  );
  deepEqual(sessions.map((session) => session.locks), [locks.length + 1]);
  equal(locks.filter(({ isLost }) => isLost).length, 0);
});

test("a thread takes a reentrant lock again after an outage has ended it", async (stage) => {
  const server = await stage.server();
  const classPath = await javac([`${import.meta.dirname}/java/Outage.java`], await compiledCore());
  const environment = { DISTRILOCK_SERVER: stage.address(server) };
  await using program = startProcess(["java", ...JVM_FLAGS, "-cp", classPath, "Outage"], { environment });
  await eventually("the lock is held", () => program.output.includes("held"), 30_000);
  server.kill("SIGKILL");
  await eventually("the lock is lost", () => program.output.includes("lost"));
  await stage.server(server);
  equal((await within("the program exits", program.status, 30_000)).code, 0, program.errors);
  equal(program.output, "held\nlost\ncount 1\n");
});

let exitProgram: Promise<string> | undefined;

async function exitCommand(how: string): Promise<string[]> {
  exitProgram ??= javac([`${import.meta.dirname}/java/Exit.java`], await compiledCore());
  return ["java", ...JVM_FLAGS, "-cp", await exitProgram, "Exit", how];
}

for (const [how, title] of [["return", "main returns"], ["exit", "its holder calls System.exit"]] as const) {
  test(`releases a lock when ${title}`, async (stage) => {
    const server = await stage.server();
    await run(await exitCommand(how), [`DISTRILOCK_SERVER=${stage.address(server)}`]);
    ok(await stage.rival(server).tryAcquire("a"));
  });
}

for (const [how, method] of [["work", "acquire"], ["async", "acquireAsync"]] as const) {
  test(`on SIGTERM, signals the holder of a lock from ${method}, and releases when it has finished`, async (stage) => {
    const server = await stage.server();
    const rival = stage.rival(server);
    await using program = startProcess([
      "env",
      `DISTRILOCK_SERVER=${stage.address(server)}`,
      ...await exitCommand(how),
    ]);
    await eventually("the lock is held", () => program.output.includes("held"), 30_000);
    program.kill("SIGTERM");
    await eventually("the holder is signalled", () => program.output.includes("lost"));
    await sleep(1_500);
    equal(await rival.tryAcquire("a"), null);
    await program.feed("");
    await within("the JVM exits", program.status, 5_000);
    ok(await rival.tryAcquire("a"));
  });
}

test("on SIGTERM, warns of a thread that stays inside try (lock)", async (stage) => {
  const server = await stage.server();
  const environment = { DISTRILOCK_SERVER: stage.address(server) };
  await using program = startProcess(await exitCommand("work"), { environment });
  await eventually("the lock is held", () => program.output.includes("held"), 30_000);
  program.kill("SIGTERM");
  await within("the JVM exits", program.status, 20_000);
  match(program.errors, /closed while these locks were in use, .* expire after the JVM has exited: \[a\]/);
});

test("does not pin virtual threads", async (stage) => {
  const oneCarrier = ["parallelism", "maxPoolSize"].map((name) => `-Djdk.virtualThreadScheduler.${name}=1`);
  const flags = [...JVM_FLAGS, ...oneCarrier, "-Djdk.tracePinnedThreads=short", "-cp", await compiledCore()];
  const command = [
    "timeout",
    "-sKILL",
    "60",
    JAVA_21,
    ...flags,
    `${import.meta.dirname}/java/VirtualThreads.java`,
  ];
  equal(await run(command, [`DISTRILOCK_SERVER=${stage.address(await stage.server())}`]), "counter: 300\n");
}, { ignore: !hasJava21 });

test("keeps a lock through restarts while DNS changes, fails or is slow", async (stage) => {
  await using dns = await NameServers.start(stage.directory);
  await using resolving = new Stage({ ...JAVA, build: async () => [...dns.through, ...await JAVA.build()] });
  await using server = await startDaemonProcess({ permissions: ["-A"] });
  dns.records.set("lock_server", ["127.0.0.3", "127.0.0.1"]);
  const driver = await resolving.driverWith({
    DISTRILOCK_SERVER: `distrilock://lock_server:${server.tcpPort}`,
  });
  const lock = await driver.hold("a");
  async function restart(name: string): Promise<void> {
    await server.restart([`--address=127.0.0.2:${server.tcpPort}`]);
    // This is less than a slow lookup, and far less than the JVM caches one.
    await within("the client has resumed", driver.hold(name), 4_000);
  }

  dns.records.set("lock_server", ["127.0.0.3", "127.0.0.2"]);
  await restart("changed");
  dns.state = "failing";
  await restart("failing");
  dns.state = "slow";
  await restart("slow");
  await driver.release(lock).succeeds();

  dns.state = "healthy";
  const unknown = await resolving.driverWith({ DISTRILOCK_SERVER: "distrilock://unknown.test" });
  match(JSON.stringify(await unknown.acquire("a", { waitMs: 0 }).response()), /the DNS lookup failed/);
}, { ignore: NO_NAMESPACES !== undefined });

test("refuses a certificate for another host name", async (stage) => {
  const variables = await stage.secureServer();
  const DISTRILOCK_SERVER = variables.DISTRILOCK_SERVER.replace("localhost", "other.test");
  const hosts = stage.file("hosts", "127.0.0.1 other.test\n");
  const JDK_JAVA_OPTIONS = `-Djdk.net.hosts.file=${hosts}`;
  const driver = await stage.driverWith({ ...variables, DISTRILOCK_SERVER, JDK_JAVA_OPTIONS });
  match(JSON.stringify(await driver.acquire("mine/a").response()), /No subject alternative DNS name/);
});

test("[P-51] releases a lease at a server that is draining", async (stage) => {
  const { driver, rival, server } = await stage.start();
  const { key } = await rival.lease("a", { ttl: "1m" });
  // The drain waits for this lock.
  await using plain = await connect(server.url, { grace: 0 });
  const last = await plain.acquire("last");
  await rival.administrator.drain();
  const lease = driver.send("restore", { name: "a", key });
  await lease.succeeds();
  await driver.release(lease).succeeds();
  await last.release();
  await within("the server exits", server.status, 10_000);
});

test("moves its locks and waits away from a frozen server", async (stage) => {
  const { active, standby } = await stage.cluster();
  const driver = await stage.driver([standby, active]);
  const rival = stage.rival(active);
  const lock = await driver.hold("held");
  const blocker = await rival.acquire("awaited");
  const waiter = driver.acquire("awaited");
  await untilWaiting(rival, "awaited", 1);
  standby.kill("SIGSTOP");
  try {
    await blocker.release();
    await within("the waiter has moved", waiter.succeeds(), 10_000);
    for (const call of [lock, waiter]) await driver.release(call).succeeds();
  } finally {
    standby.kill("SIGCONT");
  }
  ok(await rival.tryAcquire(["held", "awaited"]));
}, { ignore: NO_ETCD !== undefined });
