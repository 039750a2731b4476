/**
 * Clients that cannot be notified: their daemon loses the file server, and they lose the daemon before the
 * lease expires.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Client, connect, type Lock, LockLostError } from "../../../../client/mod.ts";
import { idleTimeoutMs, leaseValidityOf } from "../../../../server/store/directory/nfs/lease_validity.ts";
import { Relay } from "../../../support/relay.ts";
import { HoldRecorder } from "./holds.ts";
import { exportedDirectory, LEASE_MS, partitionHost, pause, soon, startOn } from "./fixture.ts";

const BELIEF = leaseValidityOf(LEASE_MS);

Deno.test("[P-18] [I-1] [I-12] a client that loses its partitioned daemon reports its lock lost before another host gets it", async () => {
  const beliefs = new HoldRecorder();
  const directory = exportedDirectory();
  // Disable heartbeats, so that only the lease validity can reveal the loss.
  await using one = await startOn("a", directory, ["--heartbeat", "0ms"]);
  await using other = await startOn("b", directory);
  using link = await Relay.open(Number(new URL(one.url).port));
  const url = `distrilock://127.0.0.1:${link.port}`;
  await using bound = await connect(url, { grace: 0, name: "bound", reconnect: false });
  await using graceful = await connect(url, { name: "graceful", grace: 60_000, reconnect: false });
  await using piloted = await connect(url, {
    grace: 0,
    name: "piloted",
    liveness: "process",
    reconnect: false,
  });
  await using b = await connect(other.url, { name: "b" });
  const taken = async (client: Client, name: string, ttl?: number): Promise<Lock> => {
    const lock = await client.acquire(name, { ttl });
    beliefs.begin(lock);
    return lock;
  };
  const locks = [
    await taken(bound, "x"),
    await taken(bound, "long", 10 * LEASE_MS),
    await taken(graceful, "y"),
    await taken(piloted, "z"),
  ];
  const waiting = locks.map(({ name }) => beliefs.acquire(b, name));
  await pause(300);

  await using _cut = await partitionHost("a");
  const cutMs = performance.now();
  const since = () => (performance.now() - cutMs).toFixed(0);
  for (const { name, signal } of locks) {
    signal.addEventListener("abort", () => console.log(`cut twice: ${name} lost after ${since()} ms`));
  }
  // Wait until the daemon has reported a short remaining validity, but has not yet given up any lock.
  await pause(idleTimeoutMs(BELIEF) - 800);
  ok(locks.every(({ signal }) => !signal.aborted), "the daemon vouches for all of them");
  link.freeze();
  console.log(`cut twice: the way to the daemon too after ${since()} ms`);
  const got = await Promise.all(waiting);
  console.log(`cut twice: held by the other host after ${since()} ms`);
  for (const { lock, hold } of got) await beliefs.end(lock, hold);
  deepEqual(beliefs.faults(), []);
  for (const { name, signal } of locks) {
    ok(signal.aborted, `${name} is lost`);
    // The grace period initially equals the lease validity, so either may expire first.
    if (name !== "y") equal((signal.reason as LockLostError).reason, "store", name);
  }
});

Deno.test("[P-18] [I-6] clients keep their locks if their daemon is partitioned for less than a lease", async () => {
  const directory = exportedDirectory();
  await using one = await startOn("a", directory, ["--heartbeat", "0ms"]);
  await using client = await connect(one.url, { grace: 0, name: "a" });
  const lock = await client.acquire("x");
  await pause(300);
  const cut = await partitionHost("a");
  await pause(LEASE_MS / 4);
  await cut.heal();
  await soon("the server answers", () => client.acquire("y", { wait: 500 }).then(() => true, () => false));
  await pause(LEASE_MS);
  ok(!lock.signal.aborted);
  ok(lock.remaining() > 0 && lock.remaining() < BELIEF.validMs, `${lock.remaining()}`);
});
