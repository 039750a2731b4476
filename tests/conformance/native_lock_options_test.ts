// Lock options other than the mode: minimum hold (`atLeast`) and semaphores. Tests
// run against real daemons, over both transports or with one and two daemons.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { LOCK_NAME_BYTES_MAX, WHO_PARTIES_MAX } from "../../client/protocol/limits.ts";
import { startDaemon, startOnEtcd } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";
import { connectRaw, type RawMessage, type RawPeer } from "../support/daemon/raw_peer.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";

rule("[P-100] a minimum hold keeps the name locked, and others see its deadline", async ({ connect }) => {
  const [holder, other] = [await connect(), await connect()];
  await holder.request({ id: 2, op: "acquire", name: "a", atLeast: 600_000 });
  deepEqual(await holder.request({ id: 3, op: "release", lock: 2 }), { id: 3, ok: true, lock: 2 });
  const { error } = await other.request({ id: 2, op: "acquire", name: "a", wait: 0 });
  equal(error.code, "BUSY");
  const { since, token, keptUntil } = error.blockedBy[0];
  equal(keptUntil, since + 600_000);
  await other.request({ id: 3, op: "break", name: "a", token, reason: "now" });
  ok((await other.request({ id: 4, op: "acquire", name: "a", wait: 0 })).ok);
});

/** Runs a test with two peers on one daemon, and with one peer on each of two etcd daemons. */
function testTwoPeers(title: string, run: (one: RawPeer, other: RawPeer) => Promise<void>): void {
  Deno.test(`${title} (one daemon)`, async () => {
    await using daemon = await startDaemon();
    await using one = await connectRaw(daemon, "tcp");
    await using other = await connectRaw(daemon, "tcp");
    await run(one, other);
  });
  Deno.test(`${title} (two daemons of a cluster)`, async () => {
    const etcd = new FakeEtcd();
    await using first = await startOnEtcd({ etcd });
    await using second = await startOnEtcd({ etcd });
    await using one = await connectRaw(first, "tcp");
    await using other = await connectRaw(second, "tcp");
    await run(one, other);
  });
}

/** Polls `who` until the name's state satisfies the predicate. */
async function pollWho(peer: RawPeer, name: string, fits: (state: RawMessage) => unknown) {
  let state: RawMessage;
  await eventually(
    `${fits} of ${name}`,
    async () => fits(state = await peer.request({ id: ++lastId, op: "who", name })),
  );
  return state;
}
let lastId = 100;

for (const [kind, params] of Object.entries({ name: {}, path: { tree: true }, slot: { slots: 1 } })) {
  testTwoPeers(
    `[P-100] [P-33] a released ${kind} in its minimum hold is not part of its owner's deadlock cycles`,
    (one, other) => waitForMinimumHold(one, other, params),
  );
}

/** Queues the former owner for a lock in its minimum hold, then a second owner that the first waits for. */
async function waitForMinimumHold(one: RawPeer, other: RawPeer, params: object): Promise<void> {
  const [a, b] = [{ op: "acquire", name: "a", ...params }, { op: "acquire", name: "b" }];
  await one.request({ id: 2, ...a, owner: "x", atLeast: 600_000 });
  await other.request({ id: 2, ...b, owner: "y" });
  equal((await one.request({ id: 3, ...a, owner: "x" })).error.code, "DEADLOCK");
  await one.request({ id: 4, op: "release", lock: 2 });
  equal((await one.request({ id: 5, ...a, owner: "x", wait: 50 })).error.code, "TIMEOUT");
  const forB = one.request({ id: 6, ...b, owner: "x" });
  await pollWho(one, "b", ({ waitingCount }) => waitingCount === 1);
  const forA = other.request({ id: 3, ...a, owner: "y" });
  const [{ token, owner }] = (await pollWho(one, "a", ({ waitingCount }) => waitingCount === 1)).held;
  equal(owner, undefined);
  await one.request({ id: 7, op: "break", name: "a", token, reason: "now" });
  ok((await forA).ok);
  await other.request({ id: 4, op: "release", lock: 2 });
  ok((await forB).ok);
}

testTwoPeers(
  "[P-100] a session that closes during a minimum hold has none of its waits granted",
  async (one, other) => {
    await other.request({ id: 2, op: "acquire", name: "a", mode: "PR" });
    await one.request({ id: 2, op: "acquire", name: "a", mode: "CR", atLeast: 600_000 });
    await one.send({ id: 3, op: "convert", lock: 2, mode: "EX" });
    await pollWho(other, "a", ({ held }) => held[1]?.convertingTo);
    for (const [index, mode] of ["PR", "EX", "PR"].entries()) {
      await one.send({ id: 4 + index, op: "acquire", name: "a", mode });
      await pollWho(other, "a", ({ waitingCount }) => waitingCount === index + 1);
    }
    await other.request({ id: 3, op: "watch", prefix: "a" });
    one.end();
    for (let count = 0; count < 3; count++) equal((await other.receive()).event, "abandoned");
    const { held } = await other.request({ id: 4, op: "who", name: "a" });
    deepEqual(held.map(({ mode, convertingTo }: RawMessage) => [mode, convertingTo]), [
      ["PR", undefined],
      ["CR", undefined],
    ]);
  },
);

testTwoPeers(
  "[P-100] [P-59] a dead writer's value is invalid during its minimum hold",
  async (one, other) => {
    await one.request({ id: 2, op: "acquire", name: "a", mode: "PW", atLeast: 600_000, owner: "x" });
    await one.request({ id: 3, op: "set", lock: 2, value: "half" });
    one.end();
    await pollWho(other, "a", ({ held }) => held.length === 1 && held[0].owner === undefined);
    const { value } = await other.request({ id: 2, op: "acquire", name: "a", mode: "CR" });
    deepEqual(value, { text: "half", valid: false });
  },
);

testTwoPeers(
  "[P-100] [P-50] a released lock is not reported lost when it or its session expires with the minimum hold",
  async (one, other) => {
    const atLeast = 2_000;
    await one.request({ id: 2, op: "watch", prefix: "" });
    const locks = [[one, { ttl: atLeast }], [one, { maxHold: atLeast }], [other, {}]] as const;
    for (const [index, [peer, params]] of locks.entries()) {
      const id = 3 + 2 * index;
      await peer.request({ id, op: "acquire", name: `a${index}`, atLeast, ...params });
      ok((await peer.request({ id: id + 1, op: "release", lock: id })).ok);
    }
    other.end();
    const received = await Array.fromAsync({ length: 6 }, async () => (await one.receive()).event);
    deepEqual(received.sort(), [...Array(3).fill("granted"), ...Array(3).fill("released")]);
  },
);

testTwoPeers("[P-100] bye grants no conversion of a lock in its minimum hold", async (one, other) => {
  await other.request({ id: 2, op: "acquire", name: "a", mode: "PR" });
  for (const id of [2, 3, 4]) {
    await one.request({ id, op: "acquire", name: "a", mode: "CR", atLeast: 600_000 });
  }
  for (const [id, lock, mode] of [[5, 3, "CW"], [6, 2, "PR"], [7, 4, "PR"]] as const) {
    await one.send({ id, op: "convert", lock, mode });
    await pollWho(other, "a", ({ held }) => held[lock - 1]?.convertingTo);
  }
  ok((await one.request({ id: 8, op: "bye" })).ok);
  const { held } = await pollWho(
    other,
    "a",
    ({ held }) => !held.some((each: RawMessage) => each.convertingTo),
  );
  deepEqual(held.map(({ mode }: RawMessage) => mode), ["PR", "CR", "CR", "CR"]);
});

testTwoPeers(
  "[P-55] [P-100] a session that ends during a minimum hold loses its other locks",
  async (one, other) => {
    await one.request({ id: 2, op: "acquire", name: "kept", atLeast: 600_000 });
    await one.request({ id: 3, op: "acquire", name: "a" });
    await one.request({ id: 4, op: "set", lock: 3, value: "half" });
    await pollWho(other, "a", ({ heldCount }) => heldCount === 1);
    await other.request({ id: 2, op: "watch", prefix: "a" });
    one.end();
    const { event, reason } = await other.receive();
    deepEqual([event, reason], ["lost", "session"]);
    deepEqual((await other.request({ id: 3, op: "acquire", name: "a" })).value, {
      text: "half",
      valid: false,
    });
  },
);

testTwoPeers("[P-40] many NL locks do not hide a holder", async (one, other) => {
  const ids = Array.from({ length: WHO_PARTIES_MAX + 1 }, (_, index) => index + 2);
  await Promise.all(ids.map((id) => one.request({ id, op: "acquire", name: "a", mode: "NL" })));
  const { token } = await other.request({ id: 2, op: "acquire", name: "a" });
  const { held } = await pollWho(other, "a", ({ heldCount }) => heldCount === ids.length + 1);
  deepEqual([held.length, held.at(-1).mode, held.at(-1).token], [WHO_PARTIES_MAX, "EX", token]);
  for (const requested of [{ id: 3, op: "list" }, { id: 4, op: "explain", name: "a" }]) {
    equal((await other.request(requested)).names[0].held.at(-1).token, token, requested.op);
  }
});

testTwoPeers("[P-103] many NL locks do not hide the holder of a path", async (one, other) => {
  const ids = Array.from({ length: WHO_PARTIES_MAX }, (_, index) => index + 2);
  await Promise.all(
    ids.map((id) => one.request({ id, op: "acquire", name: `a/${id}`, mode: "NL", tree: true })),
  );
  await other.request({ id: 2, op: "acquire", name: "a/z", tree: true });
  await pollWho(other, "a/z", ({ heldCount }) => heldCount === 1);
  const { paths } = await other.request({ id: 3, op: "who", name: "a" });
  deepEqual([paths.length, paths[0].path], [WHO_PARTIES_MAX, "a/z"]);
});

rule("[P-104] each slot has a number and a token, and others see who holds it", async ({ connect }) => {
  const [one, other] = [await connect(), await connect()];
  const first = await one.request({ id: 2, op: "acquire", name: "api", slots: 3 });
  deepEqual([first.name, first.slot, first.all], ["api", 0, undefined]);
  const both = await other.request({ id: 2, op: "acquire", name: "api", slots: 3, take: 2 });
  deepEqual(both.all.map(({ name, slot }: { name: string; slot: number }) => [name, slot]), [
    ["api", 1],
    ["api", 2],
  ]);
  const { slots, heldCount, held } = await one.request({ id: 3, op: "who", name: "api" });
  deepEqual([slots, heldCount, held.map(({ slot }: { slot: number }) => slot)], [3, 3, [0, 1, 2]]);
  const { names } = await one.request({ id: 4, op: "list" });
  deepEqual(names.map(({ name }: { name: string }) => name), ["api"]);
  equal((await one.request({ id: 5, op: "convert", lock: 2, mode: "PR" })).error.code, "BAD_REQUEST");
  equal((await one.request({ id: 5, op: "set", lock: 2, value: "x" })).error.code, "BAD_REQUEST");
  const { token } = both.all[1];
  const { broken } = await one.request({ id: 6, op: "break", name: "api", token, reason: "test" });
  deepEqual(broken.map(({ slot }: { slot: number }) => slot), [2]);
  deepEqual(
    (await one.request({ id: 7, op: "who", name: "api" })).heldCount,
    1,
    "the break releases both slots of the lock",
  );
});

testTwoPeers("[P-32] duplicate names are ignored, and 40 names fit", async (one) => {
  const names = Array.from({ length: 40 }, (_, index) => `account/${10 + index}`);
  const { all } = await one.request({ id: 2, op: "acquire", names: [...names, ...names] });
  deepEqual(all.map(({ name }: RawMessage) => name), names);
});

testTwoPeers(
  "[P-53] [P-104] a semaphore waiter is blocked by the holders of all slots",
  async (one, other) => {
    const acquire = { op: "acquire", name: "api" } as const;
    for (const id of [2, 3, 4]) await one.request({ id, ...acquire, slots: 3, yield: id === 3 });
    equal((await other.request({ id: 2, op: "who", name: "api" })).slots, 3);
    const { error } = await other.request({ id: 3, ...acquire, slots: 2, wait: 0 });
    deepEqual(error.blockedBy.map(({ slot }: RawMessage) => slot), [0, 1, 2]);
    await other.send({ id: 4, ...acquire, slots: 2 });
    const { push, lock } = await one.receive();
    deepEqual([push, lock], ["yield", 3]);
  },
);

rule("[P-29] [P-104] a request for one of 1,000 slots counts once towards limits", async ({ connect }) => {
  const peer = await connect();
  const acquire = { op: "acquire", name: "api", slots: 1_000 } as const;
  for (const id of [2, 3, 4, 5]) ok((await peer.request({ id, ...acquire, take: 250 })).ok);
  equal((await peer.request({ id: 6, ...acquire, wait: 1 })).error.code, "TIMEOUT");
  equal((await peer.request({ id: 7, op: "who", name: "api" })).held.length, 1_000);
}, { flags: ["--locks-per-session-max", "5"] });

rule("[P-3] [P-32] a request can have 256 names of the maximum length", async ({ connect }) => {
  const names = Array.from({ length: 256 }, (_, index) => `${index}`.padEnd(LOCK_NAME_BYTES_MAX, "n"));
  equal((await (await connect()).request({ id: 2, op: "acquire", names })).all.length, 256);
});

testTwoPeers("[P-44] [P-104] breaking a slot does not affect the holders of other slots", async (one) => {
  const { token } = await one.request({ id: 2, op: "acquire", name: "api", slots: 3 });
  const second = await one.request({ id: 3, op: "acquire", name: "api", slots: 3 });
  const breakIn = (slot: number) =>
    one.request({ id: 4, op: "break", name: "api", token, slot, reason: "test" });
  const { code, message } = (await breakIn(1)).error;
  equal(code, "STALE_TOKEN");
  equal(message, `Cannot break slot 1 of "api" with token ${token}: it is held with token ${second.token}.`);
  equal((await breakIn(2)).error.code, "NOT_HELD");
  equal((await breakIn(10_000)).error.code, "BAD_REQUEST");
  deepEqual((await breakIn(0)).broken.map(({ request }: { request: number }) => request), [2]);
});

testTwoPeers("[P-104] status counts a semaphore wait or a conversion once", async (one) => {
  await one.request({ id: 2, op: "acquire", name: "api", slots: 3, take: 3 });
  for (const id of [3, 4]) await one.request({ id, op: "acquire", name: "a", mode: "PR" });
  const waits = [
    one.request({ id: 5, op: "acquire", name: "api", slots: 3, wait: 60_000 }),
    one.request({ id: 6, op: "convert", lock: 4, mode: "EX", wait: 60_000 }),
  ];
  const waiters = async () => (await one.request({ id: 7, op: "status" })).counts.waiters;
  await eventually("both requests are waiting", async () => await waiters() === 2);
  for (const lock of [2, 3]) await one.request({ id: 8, op: "release", lock });
  await Promise.all(waits);
  equal(await waiters(), 0);
});

rule(
  "[P-104] [P-105] invalid combinations of slots and names are rejected, naming the field",
  async ({ connect }) => {
    const peer = await connect();
    const cases: [object, RegExp][] = [
      [{ name: "a", slots: 10_001 }, /field "slots": 10001 is not/],
      [{ name: "a", slots: 2, mode: "PR" }, /field "slots": requires a single name in mode EX/],
      [{ names: ["a", "b"], slots: 2 }, /field "slots": requires a single/],
      [{ name: "a", take: 1 }, /field "take": requires a lock with slots/],
      [{ name: "a", slots: 2, take: 3 }, /field "take": 3 exceeds the number of slots \(2\)/],
      [{ name: "a", slots: 300, take: 257 }, /field "take": 257 exceeds the maximum of 256/],
      [{ names: ["a", "b"], any: 3 }, /field "any": 3 exceeds the number of names \(2\)/],
      [{ name: "a", slots: 2, any: 1 }, /field "any": requires a lock with names/],
    ];
    for (const [index, [params, message]] of cases.entries()) {
      const { error } = await peer.request({ id: index + 2, op: "acquire", ...params });
      equal(error?.code, "BAD_REQUEST", JSON.stringify(params));
      match(error.message, message);
    }
    const { name } = await peer.request({ id: 20, op: "acquire", names: ["b", "a"], any: 1 });
    equal(name, "b");
  },
);
