/**
 * Clients that cannot be notified: their daemon loses the file server, and they lose the daemon before the
 * NFS lease expires.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Client, connect, type Lock, LockLostError } from "../../../../client/mod.ts";
import { idleTimeoutMs, nfsLeaseTimingOf } from "../../../../server/store/directory/nfs/nfs_lease.ts";
import { Relay } from "../../../support/relay.ts";
import { HoldRecorder } from "./holds.ts";
import { exportedDirectory, NFS_LEASE_MS, partitionHost, pause, soon, startOn } from "./fixture.ts";

const VALIDITY = nfsLeaseTimingOf(NFS_LEASE_MS);

Deno.test("[P-18] [I-1] [I-12] a client that loses its partitioned daemon reports its lock lost before another host gets it", async () => {
  const recorder = new HoldRecorder();
  const directory = exportedDirectory();
  // Disable heartbeats, so that only the validity period can reveal the loss.
  await using one = await startOn("a", directory, ["--heartbeat", "0ms"]);
  await using other = await startOn("b", directory);
  using link = await Relay.open(Number(new URL(one.url).port));
  const url = `distrilock://127.0.0.1:${link.port}`;
  await using withoutGrace = await connect(url, { grace: 0, name: "bound", reconnect: false });
  await using graceful = await connect(url, { name: "graceful", grace: 60_000, reconnect: false });
  await using withWorker = await connect(url, {
    grace: 0,
    name: "piloted",
    liveness: "process",
    reconnect: false,
  });
  await using b = await connect(other.url, { name: "b" });
  const taken = async (client: Client, name: string, ttl?: number): Promise<Lock> => {
    const lock = await client.acquire(name, { ttl });
    recorder.begin(lock);
    return lock;
  };
  const locks = [
    await taken(withoutGrace, "x"),
    await taken(withoutGrace, "long", 10 * NFS_LEASE_MS),
    await taken(graceful, "y"),
    await taken(withWorker, "z"),
  ];
  const waiting = locks.map(({ name }) => recorder.acquire(b, name));
  await pause(300);

  await using _partition = await partitionHost("a");
  const partitionMs = performance.now();
  const since = () => (performance.now() - partitionMs).toFixed(0);
  for (const { name, signal } of locks) {
    signal.addEventListener("abort", () => console.log(`double partition: ${name} lost after ${since()} ms`));
  }
  // Wait until the daemon has reported a short remaining validity, but has not yet given up any lock.
  await pause(idleTimeoutMs(VALIDITY) - 800);
  ok(locks.every(({ signal }) => !signal.aborted), "no lock is lost yet");
  link.freeze();
  console.log(`double partition: daemon unreachable after ${since()} ms`);
  const granted = await Promise.all(waiting);
  console.log(`double partition: held by the other host after ${since()} ms`);
  for (const { lock, hold } of granted) await recorder.end(lock, hold);
  deepEqual(recorder.faults(), []);
  for (const { name, signal } of locks) {
    ok(signal.aborted, `${name} is lost`);
    // The grace period initially equals the validity period, so either may expire first.
    if (name !== "y") equal((signal.reason as LockLostError).reason, "store", name);
  }
});

Deno.test("[P-18] [I-6] clients keep their locks if their daemon is partitioned for less than an NFS lease", async () => {
  const directory = exportedDirectory();
  await using one = await startOn("a", directory, ["--heartbeat", "0ms"]);
  await using client = await connect(one.url, { grace: 0, name: "a" });
  const lock = await client.acquire("x");
  await pause(300);
  const partition = await partitionHost("a");
  await pause(NFS_LEASE_MS / 4);
  await partition.heal();
  await soon(
    "the file server responds",
    () => client.acquire("y", { wait: 500 }).then(() => true, () => false),
  );
  await pause(NFS_LEASE_MS);
  ok(!lock.signal.aborted);
  ok(lock.remaining() > 0 && lock.remaining() < VALIDITY.validMs, `${lock.remaining()}`);
});
