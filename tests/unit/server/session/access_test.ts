// Permission checks in the dispatcher and the session layer, which all APIs share. See
// docs/internals/protocol.md, section 7.
import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { NO_AUTHENTICATION, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { SessionFixture, type TestClient } from "../../../support/daemon/session_fixture.ts";
import { FIXTURE_START_MS } from "../../../support/daemon/store_fixture.ts";
import { refusedAs } from "../../../support/refusals.ts";

const TRY = { wait: 0 };
const TRY_PATH = { wait: 0, tree: true };
/** Deadlocks are detected between owners. */
const OWNED = { owner: "task" };

function connectEve(fixture: SessionFixture, ...rules: string[]): TestClient {
  return fixture.connect({ access: new PartialAccess("eve", ...rules) });
}

function explain(client: TestClient, name: string) {
  return client.responseTo(client.send({ op: "explain", name }), "explained").names;
}

function namesOf(states: readonly { readonly name: string }[]): string[] {
  return states.map(({ name }) => name);
}

function auditedEvents({ audited }: SessionFixture): string[] {
  return audited.map(({ event }) => event);
}

Deno.test("[P-81] a denied command never reaches the store, and only a denied break is audited", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "read:a*", "acquire:b*");
  const holder = fixture.connect();
  const lock = holder.acquire("c");

  const acquire = eve.acquire("a1", TRY);
  eve.acquire(["b1", "a1"], TRY);
  eve.send({ op: "who", name: "c" });
  eve.send({ op: "explain", name: "c" });
  eve.break("c", holder.grantOf(lock).token);
  eve.send({ op: "list", prefix: "c", limit: 10 });
  eve.watch("c");

  deepEqual(eve.outcomes, Array(7).fill("DENIED"));
  const { message } = eve.responseTo(acquire, "refused");
  equal(message, 'Cannot lock "a1": eve lacks the acquire permission for this name.');
  equal(fixture.table.lockCount, 1);
  deepEqual(auditedEvents(fixture), ["denied.break"]);
  equal(eve.outcomeOf(eve.acquire("b1", TRY)), "granted");
  equal(eve.outcomeOf(eve.send({ op: "list", prefix: "", limit: 10 })), "listed");
});

Deno.test("[P-81] a path lock requires permission for the whole subtree", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(
    fixture,
    "acquire:a",
    "acquire:b/*",
    "acquire:c*",
    "!acquire:c/d/e*",
    "acquire:c/d/e/f",
  );
  const lockPath = (path: string) => eve.outcomeOf(eve.acquire(path, TRY_PATH));

  equal(lockPath("a"), "DENIED", "the names under a are not allowed");
  equal(lockPath("b"), "DENIED", "b itself is not allowed");
  equal(lockPath("c"), "DENIED", "c/d/e is excluded");
  equal(lockPath("c/d"), "DENIED", "c/d/e is excluded");
  equal(lockPath("b/1"), "granted");
  equal(lockPath("c/e"), "granted");
  equal(lockPath("c/d/f"), "granted");
  equal(eve.outcomeOf(eve.acquire("a", TRY)), "granted");
});

Deno.test("[P-81] administration requires the admin permission, and denials are audited", async () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "read,acquire,break:*");
  const requests = [
    { op: "sessions", limit: 1 },
    { op: "kick", session: eve.session.id, reason: "test" },
    { op: "status" },
    { op: "drain" },
  ] as const;
  for (const request of requests) {
    const permission = request.op === "status" ? "monitor" : "admin";
    const message = `Cannot run "${request.op}": eve lacks the ${permission} permission.`;
    await rejects(fixture.dispatcher.call(eve.session, { id: 1, ...request }), { message });
  }
  deepEqual(fixture.audited, requests.map(({ op }) => ({ event: `denied.${op}`, subject: "eve" })));

  const operator = fixture.connect({ access: new PartialAccess("ops", "admin:*") });
  const list = operator.send({ op: "sessions", limit: 1 });
  match(JSON.stringify(operator.responseTo(list, "result").fields), /"subject":"eve"/);
  operator.send({ op: "drain" });
  equal(fixture.drainRequests, 1);
});

Deno.test("[P-82] list returns and paginates only readable names", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const eve = connectEve(fixture, "read:a*");
  for (const name of ["a", "b", "a1", "b1", "a2", "z"]) holder.acquire(name);
  const listAfter = (after: string) =>
    eve.responseTo(eve.send({ op: "list", prefix: "", after, limit: 2 }), "listed");

  const firstPage = listAfter("");
  deepEqual(namesOf(firstPage.names), ["a", "a1"]);
  equal(firstPage.next, "a1");
  const lastPage = listAfter("a1");
  deepEqual(namesOf(lastPage.names), ["a2"]);
  equal(lastPage.next, null);
});

Deno.test("[P-82] a watch sees only readable names, with no gaps in its sequence numbers", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("eve", "read:a*");
  const eve = fixture.connect({ access });
  const holder = fixture.connect();
  eve.watch("");

  const locks = ["a", "b", "a1"].map((name) => holder.acquire(name));
  access.change("read:b*");
  for (const lock of locks) holder.release(lock);
  fixture.pass(0);

  deepEqual(eve.outcomes, ["watching", "event", "event", "event"]);
  const events = eve.take("event").map(({ seq, event }) => `#${seq} ${event.what} ${event.name}`);
  deepEqual(events, ["#1 granted a", "#2 granted a1", "#3 released b"]);
});

Deno.test("[P-82] an error hides the blockers unless all requested names are readable", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect({ name: "top-secret" });
  const eve = connectEve(fixture, "acquire:*", "read:a*");
  holder.acquire("a", { reason: "top-secret" });
  holder.acquire("b", { reason: "top-secret" });

  eve.acquire("b", TRY);
  eve.acquire(["a", "b"], TRY);
  eve.acquire(["b", "a"], TRY);
  deepEqual(eve.outcomes, ["BUSY", "BUSY", "BUSY"]);
  eve.assertNeverSaw("top-secret");

  const readable = eve.acquire("a", TRY);
  const { blockedBy, message } = eve.responseTo(readable, "refused");
  equal(blockedBy?.[0]?.client?.name, "top-secret");
  match(message, /top-secret/);
});

Deno.test("[P-82] a path lock's error shows a blocker only if its path is readable", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const eve = connectEve(fixture, "read,acquire:shop/team/*");

  const readable = holder.acquire("shop/team/src", TRY_PATH);
  const behindReadable = eve.acquire("shop/team/src/a", TRY_PATH);
  equal(eve.responseTo(behindReadable, "refused").blockedBy?.[0]?.path, "shop/team/src");
  holder.release(readable);

  holder.acquire("shop", TRY_PATH);
  const behindUnreadable = eve.acquire("shop/team/src/a", TRY_PATH);
  equal(eve.responseTo(behindUnreadable, "refused").blockedBy, undefined);
});

Deno.test("[P-82] explain omits unreadable names from the wait chain", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "read:a*");
  const holder = fixture.connect();
  const blocker = fixture.connect();
  holder.acquire("a", OWNED);
  blocker.acquire("secret", OWNED);
  holder.acquire("secret", OWNED);

  deepEqual(namesOf(explain(eve, "a")), ["a"]);
  deepEqual(namesOf(explain(holder, "a")), ["a", "secret"]);
});

Deno.test("[P-82] explain hides the holders of unreadable paths", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  const eve = connectEve(fixture, "read:shop/*");
  holder.acquire("shop", { tree: true, reason: "top-secret" });
  waiter.acquire("shop/a", { tree: true });

  const waiters = explain(eve, "shop/a").flatMap(({ waiting }) => waiting);

  ok(waiters.length > 0);
  for (const { session, path } of waiters) {
    equal(session, waiter.session.id);
    equal(path, "shop/a");
  }
  eve.assertNeverSaw("top-secret");
  eve.assertNeverSaw(`"${holder.session.id}"`);
});

Deno.test("[P-82] explain does not leak an unreadable path through its subtree name", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  const eve = connectEve(fixture, "read:*", "!read:secret");
  holder.acquire("secret", { tree: true });
  waiter.acquire("a");
  waiter.acquire("secret", { tree: true });

  deepEqual(namesOf(explain(eve, "a")), ["a"]);
});

Deno.test("[P-82] explain hides the holders of a waiter's other, unreadable names", () => {
  using fixture = new SessionFixture();
  const holder = fixture.connect();
  const waiter = fixture.connect();
  const eve = connectEve(fixture, "read:a*");
  const request = holder.acquire("secret");
  waiter.acquire(["a", "secret"]);
  const blockersSeenBy = (client: TestClient) => explain(client, "a")[0]?.waiting[0]?.blockedBy;

  deepEqual(blockersSeenBy(waiter), [{ session: holder.session.id, request }]);
  deepEqual(blockersSeenBy(eve), []);
});

Deno.test("[P-82] a deadlock cycle omits the steps on unreadable names", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "acquire:*", "read:a*");
  const other = fixture.connect();
  eve.acquire("a", OWNED);
  other.acquire("secret", { ...OWNED, reason: "top-secret" });
  other.acquire("a", { ...OWNED, reason: "visible" });

  const closesCycle = eve.acquire("secret", OWNED);

  const { code, cycle } = eve.responseTo(closesCycle, "refused");
  equal(code, "DEADLOCK");
  deepEqual(cycle?.map(({ name, reason }) => ({ name, reason })), [{ name: "a", reason: "visible" }]);
  eve.assertNeverSaw("secret");
});

Deno.test("[P-82] a yield notice identifies the waiter only if the name is readable", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "acquire:*", "read:readable");
  const waiter = fixture.connect();
  eve.acquire("readable", { yield: true });
  eve.acquire("unreadable", { yield: true });
  const takeWaiters = () =>
    eve.take("yield").map(({ by: { session, mode, reason } }) => ({ session, mode, reason }));

  waiter.acquire("readable", { reason: "deploy" });
  deepEqual(takeWaiters(), [{ session: waiter.session.id, mode: "EX", reason: "deploy" }]);
  waiter.acquire("unreadable", { reason: "deploy" });
  deepEqual(takeWaiters(), [{ session: "hidden", mode: "EX", reason: undefined }]);
});

Deno.test("[P-82] deadlock cycles and yield notices hide unreadable paths", () => {
  using fixture = new SessionFixture();
  const eve = connectEve(fixture, "acquire:*", "read:*", "!read:a/secret");
  const other = fixture.connect();
  eve.acquire("a", { ...OWNED, tree: true, yield: true });
  other.acquire("b", OWNED);

  // This wait for an unreadable path triggers a yield notice, and is part of the cycle that eve closes.
  other.acquire("a/secret", { ...OWNED, tree: true });
  eve.acquire("b", OWNED);

  deepEqual(eve.outcomes, ["granted", "yield", "DEADLOCK"]);
  eve.assertNeverSaw("secret");
});

Deno.test("[P-83] a resume requires the same subject, and applies the new key's permissions", () => {
  using fixture = new SessionFixture();
  const alice = fixture.connect({ graceMs: 1_000, access: new PartialAccess("alice", "acquire:a*") });
  alice.acquire("a");
  alice.dropConnection();

  // Other subjects cannot resume, even with the secret and every permission.
  const eve = new PartialAccess("eve", "read,acquire,break,admin:*");
  throws(() => fixture.resume(alice, { access: eve }), refusedAs("SESSION_GONE"));
  throws(() => fixture.resume(alice, { access: OPEN_ACCESS }), refusedAs("SESSION_GONE"));
  equal(alice.session.state, "detached");

  const resumed = fixture.resume(alice, { access: new PartialAccess("alice", "acquire:b*") });
  equal(resumed.session, alice.session);
  resumed.acquire("a");
  resumed.acquire("b");
  deepEqual(resumed.outcomes, ["DENIED", "granted"]);
  fixture.check();
});

Deno.test("[P-84] revoking a key terminates its open and detached sessions, with a reason", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("alice", "acquire:*");
  const connected = fixture.connect({ access });
  const detached = fixture.connect({ access, graceMs: 60_000 });
  const eve = connectEve(fixture, "acquire:*");
  connected.acquire("x");
  detached.acquire("y");
  eve.acquire("z");
  detached.dropConnection();

  access.ended = "the key was revoked";
  fixture.sessions.terminateRevoked();

  equal(connected.session.state, "ended");
  equal(connected.disconnectReason, "the key was revoked");
  equal(detached.session.state, "ended");
  equal(detached.disconnectReason, undefined);
  equal(eve.session.state, "open");
  equal(eve.disconnectReason, undefined);
  equal(fixture.table.lockCount, 1);
  deepEqual(auditedEvents(fixture), ["session.revoked", "session.revoked"]);
  fixture.check();
});

Deno.test("[P-84] a session with a grace period survives key rotation, but must resume with the new key", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("alice", "acquire:*");
  const withoutGrace = fixture.connect({ access });
  const withGrace = fixture.connect({ access, graceMs: 60_000 });
  withGrace.acquire("x");

  access.ended = "the key was revoked";
  access.isReplaced = true;
  // A second pass must not terminate the session that the first one detached.
  for (let pass = 0; pass < 2; pass++) {
    fixture.sessions.terminateRevoked();
    equal(withoutGrace.session.state, "ended");
    equal(withGrace.session.state, "detached");
    equal(fixture.table.lockCount, 1);
  }
  equal(withGrace.disconnectReason, null);
  fixture.check();
});

Deno.test("[P-84] key rotation closes an event stream, which cannot reauthenticate", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("alice", "acquire:*");
  const stream = fixture.connect({ access, transport: "http" });
  fixture.leases.acquire({ access, key: "key" }, { op: "acquire", names: ["x"], mode: "EX", ttl: 1_000 });

  access.ended = "the key was revoked";
  access.isReplaced = true;
  fixture.sessions.terminateRevoked();

  equal(stream.session.state, "ended");
  equal(fixture.table.lockCount, 1);
});

Deno.test("[P-84] a session is terminated automatically when its key expires", () => {
  const expiresMs = 1_500;
  const authenticator = { ...NO_AUTHENTICATION, nextExpiryWallMs: FIXTURE_START_MS + expiresMs };
  using fixture = new SessionFixture({}, authenticator);
  const access = new PartialAccess("alice", "acquire:*");
  const { session } = fixture.connect({ access });
  equal(fixture.timers.nextMs(), expiresMs);
  fixture.pass(expiresMs - fixture.nowMs - 1);
  equal(session.state, "open");

  access.ended = "the key has expired";
  authenticator.nextExpiryWallMs = Infinity;
  fixture.pass(1);

  equal(session.state, "ended");
  equal(fixture.timers.nextMs(), Infinity);
});
