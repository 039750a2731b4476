// The rules of docs/internals/protocol.md for leases, over real sockets.
import { deepEqual, equal, ok } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { GUARANTEE, startDaemon } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { connectRaw, type RawPeer } from "../support/daemon/raw_peer.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";

const KEY = "key-of-the-export";
const LEASE = { op: "lease", name: "a", ttl: 60_000, key: KEY };

async function untilWaiting(peer: RawPeer, count: number): Promise<void> {
  const who = () => peer.request({ id: 100, op: "who", name: "a" });
  await eventually(`${count} waiters`, async () => (await who()).waitingCount === count);
}

rule("[P-112] a lease survives its connection, and works by key on another", async ({ connect }) => {
  const [first, second] = [await connect(), await connect()];
  const { token, expires, expiresIn, version, ...grant } = await first.request({ id: 2, ...LEASE });
  deepEqual(grant, { id: 2, ok: true, name: "a", mode: "EX", guarantee: GUARANTEE, ttl: 60_000, new: true });
  ok(expiresIn > 50_000 && expiresIn <= 60_000, `${expiresIn}`);
  ok(Number.isSafeInteger(version), `${version}`);
  await first.request({ id: 3, op: "bye" });
  equal((await second.request({ id: 2, op: "acquire", name: "a", wait: 0 })).error.code, "BUSY");
  equal((await second.request({ id: 3, op: "getLease", key: KEY })).token, token);
  const renewed = await second.request({ id: 4, op: "renewLease", key: KEY, name: "a", token, ttl: 90_000 });
  ok(renewed.ttl === 90_000 && renewed.expires > expires, JSON.stringify(renewed));
  const release = { op: "releaseLease", key: KEY, name: "a", token };
  deepEqual(await second.request({ id: 5, ...release }), { id: 5, ok: true });
  equal((await second.request({ id: 6, ...release })).error.code, "NOT_HELD");
  ok((await second.request({ id: 7, op: "acquire", name: "a", wait: 0 })).token > token);
});

rule("[P-112] a repeated lease keeps its token, and is new only to the first call", async ({ connect }) => {
  const peer = await connect();
  const first = await peer.request({ id: 2, ...LEASE, idempotencyKey: "call-1" });
  const retry = await peer.request({ id: 3, ...LEASE, idempotencyKey: "call-1" });
  const other = await peer.request({ id: 4, ...LEASE, ttl: 5_000, idempotencyKey: "call-2" });
  deepEqual([first.new, retry.new, other.new], [true, true, false]);
  deepEqual([other.token, other.ttl], [first.token, 60_000]);
});

rule("[P-112] a key can have several leases, but not overlapping ones", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...LEASE, mode: "PR" });
  equal((await peer.request({ id: 3, ...LEASE, mode: "EX" })).error.code, "BAD_REQUEST");
  const { new: isNew, token } = await peer.request({ id: 4, ...LEASE, name: "b" });
  equal(isNew, true);
  equal((await peer.request({ id: 5, op: "releaseLease", key: KEY, token })).error.code, "BAD_REQUEST");
  equal((await peer.request({ id: 6, op: "releaseLease", key: KEY, name: "b", token })).ok, true);
  equal((await peer.request({ id: 7, op: "getLease", key: KEY })).name, "a");
});

rule("[P-104] [P-112] a repeated lease never gets fewer slots than it asks for", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...LEASE, slots: 3 });
  equal((await peer.request({ id: 3, ...LEASE, slots: 3 })).new, false);
  equal((await peer.request({ id: 4, ...LEASE, slots: 3, take: 3 })).error.code, "BAD_REQUEST");
  equal((await peer.request({ id: 5, ...LEASE })).error.code, "BAD_REQUEST");
});

rule("[P-112] a stale token cannot renew or release the key's later lease", async ({ connect }) => {
  const peer = await connect();
  const { token } = await peer.request({ id: 2, ...LEASE });
  await peer.request({ id: 3, op: "releaseLease", key: KEY, token });
  await peer.request({ id: 4, ...LEASE });
  for (const op of ["getLease", "renewLease", "releaseLease"]) {
    equal((await peer.request({ id: 5, op, key: KEY, token })).error.code, "STALE_TOKEN", op);
  }
  equal((await peer.request({ id: 6, op: "who", name: "a" })).heldCount, 1);
});

rule("[P-112] the wait for a lease ends with a cancel or a disconnect", async ({ connect }) => {
  const [holder, waiter] = [await connect(), await connect()];
  await holder.request({ id: 2, op: "acquire", name: "a" });
  await waiter.send({ id: 2, ...LEASE });
  await untilWaiting(holder, 1);
  equal((await waiter.request({ id: 3, op: "cancel", request: 2 })).was, "waiting");
  equal((await waiter.response(2)).error.code, "CANCELLED");
  await untilWaiting(holder, 0);
  await waiter.send({ id: 4, ...LEASE });
  await untilWaiting(holder, 1);
  waiter.end();
  await untilWaiting(holder, 0);
});

rule("[P-113] after a long wait, a lease gets its whole TTL only by a renewal", async ({ connect }) => {
  const [holder, waiter] = [await connect(), await connect()];
  await holder.request({ id: 2, op: "acquire", name: "a" });
  await waiter.send({ id: 2, ...LEASE });
  await untilWaiting(holder, 1);
  await sleep(1_100);
  await holder.request({ id: 3, op: "release", lock: 2 });
  const { ttl, expiresIn } = await waiter.response(2);
  ok(ttl === 60_000 && expiresIn <= 10_000, `${expiresIn} of ${ttl} ms`);
  ok((await waiter.request({ id: 3, op: "renewLease", key: KEY })).expiresIn > 50_000);
});

rule("[P-112] leases count towards locksMax", async ({ connect }) => {
  const peer = await connect();
  equal((await peer.request({ id: 2, ...LEASE })).ok, true);
  equal((await peer.request({ id: 3, ...LEASE, name: "b" })).error.code, "LIMIT");
  equal((await peer.request({ id: 4, ...LEASE })).ok, true, "a repeated request needs no capacity");
}, { flags: ["--locks-max", "1"] });

rule("[P-112] a key is neither listed nor stored", async ({ connect, directory }) => {
  const peer = await connect();
  await peer.request({ id: 2, ...LEASE, idempotencyKey: KEY });
  for (const op of ["list", "sessions"]) {
    ok(!JSON.stringify(await peer.request({ id: 3, op })).includes(KEY), op);
  }
  const { code } = await new Deno.Command("grep", { args: ["-rqF", KEY, directory] }).output();
  equal(code, 1, "grep finds the key in no file");
});

rule("[P-112] another daemon on the directory serves the lease", async (fixture) => {
  await using other = await startDaemon({ directory: fixture.directory });
  await using elsewhere = await connectRaw(other, "tcp");
  const { token } = await (await fixture.connect()).request({ id: 2, ...LEASE });
  equal((await elsewhere.request({ id: 2, op: "releaseLease", key: KEY, token })).ok, true);
  equal((await elsewhere.request({ id: 3, op: "getLease", key: KEY })).error.code, "NOT_HELD");
});

Deno.test("[P-81] [P-111] [P-112] permissions and subjects apply to leases and to supersede", async () => {
  await using daemon = await startDaemon({ accessKeys: { ana: "read,acquire:*", bob: "read,acquire:a" } });
  await using ana = await connectRaw(daemon, "tcp", { hello: false });
  await using bob = await connectRaw(daemon, "tcp", { hello: false });
  await ana.request({ id: 1, op: "hello", version: 1, accessKey: testAccessKey("ana") });
  await bob.request({ id: 1, op: "hello", version: 1, accessKey: testAccessKey("bob") });
  await ana.request({ id: 2, ...LEASE });
  equal((await bob.request({ id: 2, ...LEASE, name: "b" })).error.code, "DENIED");
  equal((await bob.request({ id: 3, ...LEASE, wait: 0 })).error.code, "BUSY");
  equal((await bob.request({ id: 4, op: "releaseLease", key: KEY })).error.code, "NOT_HELD");
  await ana.send({ id: 3, op: "acquire", name: "a", supersede: true });
  await untilWaiting(ana, 1);
  await bob.send({ id: 5, op: "acquire", name: "a", supersede: true });
  await untilWaiting(bob, 2);
});
