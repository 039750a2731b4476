/**
 * Locks when a daemon or client is killed or paused while the network and file server are healthy.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { startHolderProcess } from "../../../support/holder_process.ts";
import { Relay } from "../../../support/relay.ts";
import { codeOf, GuardedResource, HoldRecorder, twoHosts } from "./holds.ts";
import { exportedDirectory, NFS_LEASE_MS, pause, soon, startOn } from "./fixture.ts";

/** Shorter than the client and daemon heartbeat timeouts at this NFS lease time. */
const SHORT_MS = 2_000;

function stopwatch(): () => string {
  const startMs = performance.now();
  return () => `${(performance.now() - startMs).toFixed(0)} ms`;
}

Deno.test("[I-1] [I-3] [I-14] a paused daemon keeps its file locks while alive, its clients report them lost, and it reacquires nothing", async () => {
  const stoppedMs = NFS_LEASE_MS + 2_000;
  // The default connect timeout is shorter than the pause.
  await using hosts = await twoHosts({ connectTimeoutMs: 2 * stoppedMs });
  const { one, a, b, recorder } = hosts;
  const resource = new GuardedResource();
  const held = await recorder.acquire(a, "held");
  const elsewhere = await recorder.acquire(b, "elsewhere");
  ok(resource.write(held.lock.token));
  const waits = a.acquire("elsewhere");
  let taken = false;
  const next = recorder.acquire(b, "held").finally(() => taken = true);
  await pause(300);

  one.kill("SIGSTOP");
  await pause(SHORT_MS);
  one.kill("SIGCONT");
  equal(await held.lock.verify(), true, "a short pause loses no lock");
  ok(!taken);

  one.kill("SIGSTOP");
  const stopMs = performance.now();
  const sinceStop = stopwatch();
  await soon("the client reports the loss", () => held.lock.signal.aborted);
  const lost = sinceStop();
  await pause(stopMs + stoppedMs - performance.now());
  ok(!taken, "the paused daemon's kernel keeps renewing the NFS lease");
  one.kill("SIGCONT");
  const sinceResume = stopwatch();
  const { lock, hold } = await next;
  console.log(`daemon stopped: lost after ${lost}, held by the other host ${sinceResume()} after it resumed`);
  ok(resource.write(lock.token));
  ok(!resource.write(held.lock.token), "the old holder's write is refused");
  equal(
    await codeOf(a.acquire("held", { wait: 500 })),
    "TIMEOUT",
    "the old holder reconnects and has to wait",
  );
  await recorder.end(lock, hold);
  await recorder.end(elsewhere.lock, elsewhere.hold);
  await (await waits).release();

  const again = await recorder.acquire(a, "held");
  const last = recorder.acquire(b, "held");
  await pause(300);
  one.kill("SIGSTOP");
  await pause(300);
  // The hold ends at the kill, because the client's connection closes at the same moment.
  again.hold.toMs = performance.now();
  one.kill("SIGKILL");
  const sinceKill = stopwatch();
  const granted = await last;
  console.log(`daemon killed: held by the other host after ${sinceKill()}`);
  await soon("the client reports the loss", () => again.lock.signal.aborted);
  await recorder.end(granted.lock, granted.hold);
  await b.close();
  deepEqual(recorder.faults(), []);
});

Deno.test("[I-3] [I-14] a killed client's lock moves to the other host immediately, and a paused client's after the heartbeat timeout", async () => {
  await using hosts = await twoHosts();
  const { one, b, recorder } = hosts;
  const resource = new GuardedResource();
  {
    await using holder = await startHolderProcess(one.url, { name: "x" });
    const next = recorder.acquire(b, "x");
    await pause(300);
    holder.kill();
    const since = stopwatch();
    const { lock, hold } = await next;
    console.log(`client killed: held by the other host after ${since()}`);
    ok(lock.token > holder.token);
    await recorder.end(lock, hold);
  }
  await using holder = await startHolderProcess(one.url, { name: "x" });
  ok(resource.write(holder.token));
  let taken = false;
  const next = recorder.acquire(b, "x").finally(() => taken = true);
  await pause(300);
  Deno.kill(holder.pid, "SIGSTOP");
  await pause(SHORT_MS);
  Deno.kill(holder.pid, "SIGCONT");
  await pause(SHORT_MS);
  ok(!taken, "a short pause loses no lock");
  Deno.kill(holder.pid, "SIGSTOP");
  const since = stopwatch();
  const { lock, hold } = await next;
  console.log(`client stopped: held by the other host after ${since()}`);
  ok(resource.write(lock.token));
  Deno.kill(holder.pid, "SIGCONT");
  ok(!resource.write(holder.token), "the resumed holder's write is refused");
  await recorder.end(lock, hold);
  deepEqual(recorder.faults(), []);
});

Deno.test("[I-12] after a daemon is killed, the other host gets a lock with a grace period only once its client gives it up", async () => {
  const graceMs = 3_000;
  const recorder = new HoldRecorder();
  const directory = exportedDirectory();
  await using one = await startOn("a", directory);
  await using other = await startOn("b", directory);
  using link = await Relay.open(Number(new URL(one.url).port));
  const url = `distrilock://127.0.0.1:${link.port}`;
  await using graced = await connect(url, { name: "graced", grace: graceMs, reconnect: false });
  await using b = await connect(other.url, { name: "b" });
  const held = await recorder.acquire(graced, "held");
  const released = await recorder.acquire(graced, "released");
  await recorder.end(released.lock, released.hold);
  const next = recorder.acquire(b, "held");
  await pause(300);
  // Hide the daemon's death, so that the client can rely only on its own clock.
  link.freeze();
  one.kill("SIGKILL");
  const since = stopwatch();
  held.lock.signal.addEventListener(
    "abort",
    () => console.log(`daemon killed, grace period of 3 s: lost after ${since()}`),
  );
  const free = await recorder.acquire(b, "released");
  await recorder.end(free.lock, free.hold);
  equal(held.lock.signal.aborted, false, "a released lock is free before the grace period ends");
  const { lock, hold } = await next;
  console.log(`daemon killed, grace period of 3 s: held by the other host after ${since()}`);
  await recorder.end(lock, hold);
  ok(held.lock.signal.aborted);
  deepEqual(recorder.faults(), []);
});
