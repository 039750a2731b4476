// The rules of docs/internals/protocol.md for `priority` and `supersede`, over real sockets.
import { deepEqual, equal } from "node:assert/strict";
import type { RawPeer } from "../support/daemon/raw_peer.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";

const ACQUIRE = { op: "acquire", name: "a" };

/** Returns the request ids of the waiters for "a", in queue order. */
async function queueOf(peer: RawPeer): Promise<number[]> {
  const { waiting } = await peer.request({ id: 100, op: "who", name: "a" });
  return waiting.map(({ request }: { request: number }) => request);
}

rule("[I-16] [P-110] waiters are granted by priority, and then in arrival order", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...ACQUIRE });
  const priorities = [0, -1, 5, undefined, 5, 1];
  for (const [index, priority] of priorities.entries()) {
    await peer.send({ id: 3 + index, ...ACQUIRE, priority });
  }
  const order = [5, 7, 8, 3, 6, 4];
  deepEqual(await queueOf(peer), order);
  const { waiting } = await peer.request({ id: 100, op: "who", name: "a" });
  deepEqual([waiting[0].priority, waiting[3].priority], [5, undefined]);
  let holder = 2;
  for (const next of order) {
    await peer.request({ id: 100, op: "release", lock: holder });
    holder = (await peer.response(next)).lock;
  }
});

rule("[P-110] a higher priority passes waiters, but never a holder", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...ACQUIRE, mode: "PR", priority: -1_000 });
  await peer.send({ id: 3, ...ACQUIRE });
  equal((await peer.request({ id: 4, ...ACQUIRE, mode: "PR", wait: 0 })).error.code, "BUSY");
  equal((await peer.request({ id: 5, ...ACQUIRE, mode: "PR", wait: 0, priority: 1 })).ok, true);
  equal((await peer.request({ id: 6, ...ACQUIRE, wait: 0, priority: 1_000 })).error.code, "BUSY");
});

rule(
  "[P-33] [P-110] a request that would close a cycle by passing a waiter is refused",
  async ({ connect }) => {
    const peer = await connect();
    await peer.request({ id: 2, ...ACQUIRE, mode: "PR", owner: "reader" });
    await peer.request({ id: 3, op: "acquire", name: "b", owner: "one" });
    await peer.send({ id: 4, ...ACQUIRE, owner: "one" });
    await peer.send({ id: 5, op: "acquire", name: "b", owner: "two" });
    // Owner "one" would then wait for "two", which already waits for "one".
    const passing = await peer.request({ id: 6, ...ACQUIRE, mode: "PR", owner: "two", priority: 1 });
    equal(passing.error.code, "DEADLOCK");
  },
);

rule("[P-111] supersede cancels only waiters for the same names that also set it", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...ACQUIRE, supersede: true });
  await peer.send({ id: 3, ...ACQUIRE, supersede: true });
  await peer.send({ id: 4, ...ACQUIRE });
  await peer.send({ id: 5, op: "acquire", names: ["a", "b"], supersede: true });
  deepEqual(await queueOf(peer), [3, 4, 5]);
  await peer.send({ id: 6, ...ACQUIRE, supersede: true });
  equal((await peer.response(3)).error.code, "SUPERSEDED");
  deepEqual(await queueOf(peer), [4, 5, 6]);
  equal((await peer.request({ id: 100, op: "verify", lock: 2 })).ok, true, "the holder is unaffected");
});

rule("[P-111] a request that is refused at once supersedes nothing", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...ACQUIRE });
  await peer.send({ id: 3, ...ACQUIRE, supersede: true });
  equal((await peer.request({ id: 4, ...ACQUIRE, supersede: true, wait: 0 })).error.code, "BUSY");
  deepEqual(await queueOf(peer), [3]);
});

rule("[P-111] superseding a writer lets the readers behind it in", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...ACQUIRE, mode: "PR" });
  await peer.send({ id: 3, ...ACQUIRE, supersede: true });
  await peer.send({ id: 4, ...ACQUIRE, mode: "PR" });
  await peer.send({ id: 5, ...ACQUIRE, supersede: true });
  equal((await peer.response(4)).ok, true);
  deepEqual(await queueOf(peer), [5]);
});
