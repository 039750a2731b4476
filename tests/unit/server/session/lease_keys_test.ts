// What the key of a lease shares with a session, although it has none: operators see and kick it, revocations
// apply to it, and its journal records and fingerprints are those of earlier releases.
import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { decodeRequest } from "../../../../client/protocol/codec.ts";
import { NativeHandler } from "../../../../server/api/native.ts";
import { acquireOverHttp } from "../../../../server/api/rest/leases.ts";
import { HttpRequest, readRestAcquire } from "../../../../server/api/rest/request.ts";
import { NO_AUTHENTICATION, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import {
  type Grant,
  type LeaseCommand,
  Leases,
  type Pending,
  type Requester,
} from "../../../../server/session/leases/leases.ts";
import { countCalls } from "../../../support/count_calls.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";
import { refusedAs } from "../../../support/refusals.ts";

const ANA = { access: OPEN_ACCESS, key: "ana" };
const BOB = { access: OPEN_ACCESS, key: "bob" };

function request(
  { leases }: SessionFixture,
  holder: Requester,
  name: string,
  fields?: Partial<LeaseCommand>,
) {
  return leases.acquire(holder, { op: "acquire", names: [name], mode: "EX", ttl: 30_000, ...fields });
}

/** Asserts that the lease is granted within the call. */
function grant(...args: Parameters<typeof request>): Grant {
  const outcome = request(...args);
  ok(!("result" in outcome), "the lease is free");
  return outcome;
}

function wait(...args: Parameters<typeof request>): Pending<Grant> {
  const outcome = request(...args);
  ok("result" in outcome, "the lease is taken");
  return outcome;
}

async function listSessions({ dispatcher }: SessionFixture, fields: { after?: string; limit: number }) {
  const page = await dispatcher.call({ access: OPEN_ACCESS }, { id: 1, op: "sessions", ...fields });
  return page as { sessions: { session: string; transport: string; locks: number }[]; next: string | null };
}

Deno.test("[P-112] keys and sessions are listed together, in pages, in the order of their ids", async () => {
  using fixture = new SessionFixture();
  const expected = [fixture.connect(), fixture.connect()].map(({ session }) => `${session.id} tcp 0`);
  for (let index = 0; index < 20; index++) {
    const { session } = grant(fixture, { ...ANA, key: `${index}` }, `x${index}`);
    expected.push(`${session} lease 1`);
  }

  const listed = [];
  for (let after: string | null = ""; after !== null;) {
    const { sessions, next } = await listSessions(fixture, { after, limit: 3 });
    listed.push(...sessions.map(({ session, transport, locks }) => `${session} ${transport} ${locks}`));
    after = next;
  }

  deepEqual(listed, expected.sort());
  equal(fixture.sessions.size, 22);
});

Deno.test("kicking a key ends its leases, and gives its waits and conversions the reason", async () => {
  using fixture = new SessionFixture();
  grant(fixture, BOB, "taken");
  grant(fixture, BOB, "shared", { mode: "PR" });
  const { id: leaseId, session, state: { version } } = grant(fixture, ANA, "shared", { mode: "PR" });
  const pending = [
    wait(fixture, ANA, "taken"),
    fixture.leases.convert(ANA, { leaseId, version, mode: "EX", wait: 60_000 }),
  ];

  await fixture.dispatcher.call({ access: OPEN_ACCESS }, { id: 1, op: "kick", session, reason: "stuck" });

  for (const { result } of pending) await rejects(result, /Session closed: kicked: stuck/);
  throws(() => fixture.leases.get(ANA, { leaseId }), refusedAs("NOT_HELD"));
  deepEqual([fixture.sessions.size, fixture.table.lockCount, fixture.table.waiterCount], [1, 2, 0]);
  fixture.check();
});

Deno.test("[P-84] leases end with the last access key of their subject", () => {
  const subjects = new Set(["ana", "bob"]);
  using fixture = new SessionFixture({}, { ...NO_AUTHENTICATION, knows: (subject) => subjects.has(subject) });
  const [ana, bob] = [...subjects].map((subject) => ({
    access: new PartialAccess(subject, "acquire:*"),
    key: "k",
  }));
  grant(fixture, ana!, "a");
  grant(fixture, bob!, "b");

  subjects.delete("ana");
  fixture.sessions.terminateRevoked();

  deepEqual([...fixture.table.resources.keys()], ["b"]);
  deepEqual(fixture.audited, [{ event: "session.revoked", subject: "ana" }]);
  fixture.check();
});

Deno.test("[P-84] a wait or conversion ends with the access key of its own request", async () => {
  using fixture = new SessionFixture();
  const [old, current] = [1, 2].map(() => ({ access: new PartialAccess("ana", "acquire:*"), key: "k" }));
  for (const name of ["a", "b"]) grant(fixture, BOB, name);
  grant(fixture, BOB, "shared", { mode: "PR" });
  const { id: leaseId, state: { version } } = grant(fixture, old!, "shared", { mode: "PR" });
  const revoked = [
    wait(fixture, old!, "a"),
    fixture.leases.convert(old!, { leaseId, version, mode: "EX", wait: 60_000 }),
  ];
  const kept = wait(fixture, current!, "b");

  old!.access.ended = "the key was revoked";
  fixture.sessions.terminateRevoked();

  for (const { result } of revoked) await rejects(result, refusedAs("CANCELLED"));
  fixture.leases.unlock(BOB, "b");
  equal((await kept.result).state.name, "b");
  equal(fixture.leases.get(current!, { leaseId }).state.mode, "PR");
});

Deno.test("[I-10] a refusal hides the holder from a key that may not read the name, also after a wait", async () => {
  using fixture = new SessionFixture();
  grant(fixture, { ...BOB, client: { name: "payroll-secret" } }, "x");
  const eve = { access: new PartialAccess("eve", "acquire:*"), key: "k" };
  const isHidden = (error: { error: object }) => !JSON.stringify(error.error).includes("payroll-secret");

  throws(() => request(fixture, ANA, "x", { wait: 0 }), /payroll-secret/);
  throws(() => request(fixture, eve, "x", { wait: 0 }), isHidden);
  const { result } = wait(fixture, eve, "x", { wait: 1_000 });
  fixture.pass(1_000);
  await rejects(result, (error: never) => refusedAs("TIMEOUT")(error) && isHidden(error));
});

Deno.test("[I-9] two keys whose owners wait for each other are a deadlock", async () => {
  using fixture = new SessionFixture();
  grant(fixture, ANA, "a", { owner: "task" });
  grant(fixture, BOB, "b", { owner: "task" });
  const waiting = wait(fixture, ANA, "b", { owner: "task" });

  throws(() => request(fixture, BOB, "a", { owner: "task" }), refusedAs("DEADLOCK"));

  fixture.leases.unlock(BOB, "b");
  equal((await waiting.result).state.name, "b");
});

Deno.test("[P-147] a reused key starts above every version of its earlier lease, even if no time has passed", () => {
  using fixture = new SessionFixture();
  let { id: leaseId, state: { version } } = grant(fixture, ANA, "x");
  for (let count = 0; count < 5; count++) version = fixture.leases.renew(ANA, { leaseId }).state.version;
  fixture.leases.release(ANA, { leaseId });

  const next = grant(fixture, ANA, "x");

  ok(next.state.version > version);
  throws(() => fixture.leases.release(ANA, { leaseId }), refusedAs("NOT_HELD"));
});

Deno.test("[I-11] a long wrong key is not remembered", async () => {
  using fixture = new SessionFixture();
  const insertionsFor = (key: string) =>
    countCalls(Map.prototype, "set", () => Promise.resolve(fixture.leases.unlock({ ...ANA, key }, "x")));

  deepEqual([await insertionsFor("k".repeat(255)), await insertionsFor("k".repeat(256))], [1, 0]);
});

Deno.test("[H-8] a lease id has one spelling", () => {
  using fixture = new SessionFixture();
  const { session, request } = grant(fixture, ANA, "x");
  for (const leaseId of [`${session}.0${request}`, `${session}.${request}.1`]) {
    throws(() => fixture.leases.get(ANA, { leaseId }), refusedAs("NOT_HELD"));
  }
});

Deno.test("[I-19] a key is forgotten at once when it is refused, or releases its last lease", () => {
  using fixture = new SessionFixture();
  const held = ["x", "y"].map((name) => grant(fixture, ANA, name));
  throws(() => request(fixture, BOB, "x", { wait: 0 }), refusedAs("BUSY"));
  equal(fixture.table.sessions.size, 1);

  for (const { state: { name, token } } of held) fixture.leases.release(ANA, { name, token });

  equal(fixture.table.sessions.size, 0);
  fixture.check();
});

Deno.test("a key that acquires again just as its last lease has expired keeps the new lease", () => {
  using fixture = new SessionFixture();
  const first = grant(fixture, ANA, "x");
  fixture.connect().break("x", first.state.token);

  const { id: leaseId } = grant(fixture, ANA, "x");
  fixture.pass(1);

  equal(fixture.leases.get(ANA, { leaseId }).id, leaseId);
});

Deno.test("[P-59] a holder sees the value that it has set, until it reads the name's value again", async () => {
  using fixture = new SessionFixture();
  const { leases } = fixture;
  const { id: leaseId } = grant(fixture, ANA, "x");
  const versioned = () => ({ leaseId, version: leases.get(ANA, { leaseId }).state.version, wait: 0 });
  leases.setValue(ANA, { ...versioned(), value: "mine" });
  equal((await leases.convert(ANA, { ...versioned(), mode: "NL" }).result).value?.text, "mine");
  const other = fixture.connect();
  const lock = other.acquire("x");
  other.setValue(lock, "theirs");
  other.release(lock);

  equal(leases.get(ANA, { leaseId }).state.value?.text, "mine");
  equal((await leases.convert(ANA, { ...versioned(), mode: "EX" }).result).value?.text, "theirs");
});

Deno.test("[P-152] a slow verify does not reveal the token of an attempt that has started meanwhile", async () => {
  using fixture = new SessionFixture();
  const { store, leases } = fixture;
  const { id: leaseId } = grant(fixture, ANA, "x");
  // On NFS, the response comes from a worker thread.
  const verify = store.verify.bind(store);
  let respond = () => {};
  store.verify = (command) => respond = () => verify(command);
  const verified = leases.verify(ANA, { leaseId });

  leases.startAttempt(ANA, { name: "x", attempt: 1 });
  respond();

  await rejects(verified, refusedAs("STALE_TOKEN"));
});

Deno.test("[H-7] an HTTP client that has already disconnected gets no lease", async () => {
  using fixture = new SessionFixture();
  const http = new HttpRequest(new Request("http://localhost/v1/locks", { method: "POST" }), "127.0.0.1");
  http.access = OPEN_ACCESS;
  http.abort();
  const context = { leases: fixture.leases, batch: (work: () => void) => work() };
  const { command } = readRestAcquire({ name: "x" }, 0);

  await rejects(acquireOverHttp(http, context as never, command, { key: "k" }), refusedAs("CANCELLED"));

  equal(fixture.sessions.size, 0);
});

/** Opens a native connection whose deferred work runs only when the test says so. */
function connectNative({ sessions, leases }: SessionFixture) {
  const deferred: (() => void)[] = [];
  const channel = { peer: "test", admit() {}, send() {}, defer: (work: () => void) => deferred.push(work) };
  const limits = { frameBytesMax: 1_000, locksPerSessionMax: 10 };
  const options = { sessions, leases, server: { name: "test", version: "0" }, limits, heartbeatMs: 0 };
  const handler = new NativeHandler(options, channel as never);
  let id = 0;
  const send = (request: object) => handler.receive(JSON.stringify({ id: ++id, ...request }));
  send({ op: "hello", version: 1 });
  const runDeferred = async () => {
    do {
      await sleep(0);
      deferred.shift()?.();
    } while (deferred.length > 0);
  };
  return { handler, send, runDeferred };
}

Deno.test("[P-112] a connection can close while its session waits behind its own lease request", async () => {
  using fixture = new SessionFixture();
  grant(fixture, BOB, "x", { mode: "PR" });
  const { handler, send, runDeferred } = connectNative(fixture);
  send({ op: "lease", name: "x", key: "k", ttl: 1_000 });
  send({ op: "acquire", name: "x", mode: "PR" });

  handler.onClose();
  await runDeferred();

  deepEqual([fixture.table.lockCount, fixture.table.waiterCount], [1, 0]);
});

Deno.test("[P-112] a lease that is granted just as its connection closes is released", async () => {
  using fixture = new SessionFixture();
  const { handler, send, runDeferred } = connectNative(fixture);
  send({ op: "acquire", name: "x" });
  send({ op: "lease", name: "x", key: "k", ttl: 1_000 });

  handler.onClose();
  equal(fixture.table.lockCount, 1);
  await runDeferred();

  equal(fixture.table.lockCount, 0);
});

Deno.test("a server without a successor grants no lease once it drains", () => {
  using fixture = new SessionFixture();
  const { id: leaseId } = grant(fixture, ANA, "x");
  fixture.beginDrain();

  throws(() => request(fixture, BOB, "y"), refusedAs("DRAINING"));
  match(fixture.leases.renew(ANA, { leaseId }).id, /\.\d+$/);
});

/** What commit 968a7693 has journaled for these requests. The last is from commit 56489a42. */
const FINGERPRINTS: Record<string, object> = {
  "K7WSZVRn5kiwLNfcB4mJ+0VekH5PPsriNdP6XVSenxs=": { name: "a" },
  "24HKIKaJk/+3dyQfI29up//bTGZ6R2ZcF3jBjkMHsys=": { name: "a", slots: 3, take: 2 },
  "4TzHa0kik58C4OISZ7d5vTYSmiBfMLSDr/LS52ZYJ9A=": { name: "a/b", tree: true },
  "sypNZjZRquhT/XhrCVtDjOAZcpZ67s2HzLo4csHgS7w=": {
    ...{ names: ["a", "b"], any: 1, mode: "PR", wait: 1_000, maxHold: 9_000, atLeast: 1_000, owner: "o" },
    ...{ reason: "r", labels: { b: "2", a: "1" }, priority: 1, supersede: true, kind: "job", attempt: 3 },
  },
  "knKABSEhHC+QsN/rmGqMLCr4MysTYCx6vBrSW76H8Qc=": { name: "a", onlyNew: true, attempt: 1, attemptId: "call" },
};

Deno.test("[I-23] [H-9] requests have the fingerprints that earlier releases have journaled", () => {
  const keys = { key: "key", idempotencyKey: "call" };
  for (const [fingerprint, fields] of Object.entries(FINGERPRINTS)) {
    const traceparent = `00-${"1".repeat(32)}-${"2".repeat(16)}-01`;
    const native = { id: 7, op: "lease", ttl: 5_000, traceparent, ...keys, ...fields };
    const rest = readRestAcquire({ ttl: 5_000, ...fields }, 60_000).command;
    for (const command of [decodeRequest(JSON.stringify(native)) as LeaseCommand, rest]) {
      using fixture = new SessionFixture();
      const saved = new Map();
      fixture.store.map = () => saved;
      const leases = new Leases({
        sessions: fixture.sessions,
        batch: (work) => work(),
        keySecret: new Uint8Array(32).fill(7),
        limits: { idempotencyKeysMax: 1, graceMsMax: 60_000 },
      });

      leases.acquire({ access: OPEN_ACCESS, ...keys }, command);

      equal(saved.get("kSFZoLVtZU4/5elp5gVm5TNDrcyCEDdGPqAIjJgLaI0=").fingerprint, fingerprint);
    }
  }
});
