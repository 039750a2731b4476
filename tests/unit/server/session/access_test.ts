// Permission checks in the session layer, which all APIs share. See docs/internals/protocol.md, section 7.
import { deepEqual, equal, match, rejects, throws } from "node:assert/strict";
import { type Authenticator, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import type { WatchEvent } from "../../../../server/session/watches.ts";
import type { Session } from "../../../../server/session/session.ts";
import type { Effect } from "../../../../server/lock/commands.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";

function outcomes({ effects }: RecordingListener): string[] {
  return effects.map((effect) => effect.type === "refused" ? effect.code : effect.type);
}

function last<T extends Effect["type"]>(listener: RecordingListener, type: T): Effect & { readonly type: T } {
  const effect = listener.effects.at(-1);
  equal(effect?.type, type);
  return effect as Effect & { readonly type: T };
}

Deno.test("[P-81] a denied command never reaches the store", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener, 0, new PartialAccess("eve", "read:a*", "acquire:b*"));
  const other = fixture.open(new RecordingListener());
  fixture.acquire(other, 1, { name: "c" });
  const deniedCommands: ((session: Session) => void)[] = [
    (session) => session.execute({ id: 1, op: "acquire", names: ["a1"], mode: "EX", wait: 0 }),
    (session) => session.execute({ id: 2, op: "acquire", names: ["b1", "a1"], mode: "EX", wait: 0 }),
    (session) => session.execute({ id: 3, op: "who", name: "c" }),
    (session) => session.execute({ id: 4, op: "explain", name: "c" }),
    (session) => session.execute({ id: 5, op: "break", name: "c", token: 1, reason: "mine now" }),
    (session) => session.execute({ id: 6, op: "list", prefix: "c", after: "", limit: 10 }),
    (session) => session.execute({ id: 7, op: "watch", prefix: "c" }),
  ];
  for (const send of deniedCommands) send(session);
  deepEqual(outcomes(listener), deniedCommands.map(() => "DENIED"));
  match(
    (listener.effects[0] as { message: string }).message,
    /^Cannot lock "a1": eve lacks the acquire permission for this name\.$/,
  );
  equal(fixture.store.table.lockCount, 1);
  deepEqual(fixture.audited.map(([event]) => event), ["denied.break"]);
  session.execute({ id: 8, op: "acquire", names: ["b1"], mode: "EX", wait: 0 });
  session.execute({ id: 9, op: "list", prefix: "", after: "", limit: 10 });
  deepEqual(listener.effectTypes.slice(-2), ["granted", "listed"]);
});

Deno.test("[P-81] a path lock requires permission for the whole subtree", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const rules = ["acquire:a", "acquire:b/*", "acquire:c*", "!acquire:c/d/e*", "acquire:c/d/e/f"];
  const session = fixture.open(listener, 0, new PartialAccess("eve", ...rules));
  // The first four subtrees each contain a name that eve may not lock. The last three do not.
  for (const [index, name] of ["a", "b", "c", "c/d", "b/1", "c/e", "c/d/f"].entries()) {
    session.execute({ id: index + 1, op: "acquire", names: [name], tree: true, mode: "EX", wait: 0 });
  }
  session.execute({ id: 8, op: "acquire", names: ["a"], mode: "EX", wait: 0 });
  deepEqual(outcomes(listener), [...Array(4).fill("DENIED"), ...Array(4).fill("granted")]);
});

Deno.test("[P-82] list returns and paginates only readable names", () => {
  using fixture = new SessionFixture();
  const [listener, holder] = [new RecordingListener(), fixture.open(new RecordingListener())];
  for (const [index, name] of ["a", "b", "a1", "b1", "a2", "z"].entries()) {
    fixture.acquire(holder, index + 1, { name });
  }
  const session = fixture.open(listener, 0, new PartialAccess("eve", "read:a*"));
  session.execute({ id: 1, op: "list", prefix: "", after: "", limit: 2 });
  const first = last(listener, "listed");
  deepEqual([first.names.map(({ name }) => name), first.next], [["a", "a1"], "a1"]);
  session.execute({ id: 2, op: "list", prefix: "", after: "a1", limit: 2 });
  const second = last(listener, "listed");
  deepEqual([second.names.map(({ name }) => name), second.next], [["a2"], null]);
});

Deno.test("[P-82] a watch sees only readable names, with no gaps in its sequence numbers", () => {
  using fixture = new SessionFixture();
  const [listener, holder] = [new RecordingListener(), fixture.open(new RecordingListener())];
  const access = new PartialAccess("eve", "read:a*");
  fixture.open(listener, 0, access).execute({ id: 1, op: "watch", prefix: "" });
  for (const [index, name] of ["a", "b", "a1"].entries()) fixture.acquire(holder, index + 1, { name });
  fixture.pass(0);
  // The permissions change while the watch is open, so only the release of b is visible.
  access.change("read:b*");
  for (const lock of [1, 2, 3]) holder.execute({ id: 10 + lock, op: "release", lock });
  fixture.pass(0);
  const events = listener.effects.slice(1) as unknown as WatchEvent[];
  deepEqual(events.map(({ event: { what, name }, seq }) => [what, name, seq]), [
    ["granted", "a", 1],
    ["granted", "a1", 2],
    ["released", "b", 3],
  ]);
});

Deno.test("[P-82] an error hides the blockers on unreadable names", () => {
  using fixture = new SessionFixture();
  const holder = fixture.sessions.open(new RecordingListener(), { name: "top-secret" }, {
    access: OPEN_ACCESS,
  });
  for (const [index, name] of ["a", "b"].entries()) {
    holder?.execute({
      id: index + 1,
      op: "acquire",
      names: [name],
      mode: "EX",
      wait: 0,
      reason: "top-secret",
    });
  }
  const listener = new RecordingListener();
  const session = fixture.open(listener, 0, new PartialAccess("eve", "acquire:*", "read:a*"));
  // Eve cannot read b, so every request that includes b gets an error without details.
  for (const [index, names] of [["b"], ["a", "b"], ["b", "a"]].entries()) {
    session.execute({ id: index + 1, op: "acquire", names: names as [string], mode: "EX", wait: 0 });
    const { code, ...details } = last(listener, "refused");
    equal(code, "BUSY");
    equal(JSON.stringify(details).includes("top-secret"), false);
  }
  session.execute({ id: 9, op: "acquire", names: ["a"], mode: "EX", wait: 0 });
  equal(last(listener, "refused").blockedBy?.[0]?.client?.name, "top-secret");
  match(last(listener, "refused").message, /top-secret/);
});

Deno.test("[P-82] a path lock's error shows a blocker whose path is readable", () => {
  using fixture = new SessionFixture();
  const [holder, listener] = [fixture.open(new RecordingListener()), new RecordingListener()];
  const session = fixture.open(listener, 0, new PartialAccess("eve", "read,acquire:shop/team/*"));
  // Eve can read the first blocker's path, but not the second's.
  for (const [index, path] of ["shop/team/src", "shop"].entries()) {
    holder.execute({ id: index + 1, op: "acquire", names: [path], tree: true, mode: "EX", wait: 0 });
    session.execute({
      id: index + 1,
      op: "acquire",
      names: ["shop/team/src/a"],
      tree: true,
      mode: "EX",
      wait: 0,
    });
    holder.execute({ id: index + 10, op: "release", lock: index + 1 });
  }
  const blockers = listener.effects.map((effect) => effect.type === "refused" && effect.blockedBy?.[0]?.path);
  deepEqual(blockers, ["shop/team/src", undefined]);
});

Deno.test("[P-82] explain omits unreadable names from the wait chain", () => {
  using fixture = new SessionFixture();
  const [one, two] = [fixture.open(new RecordingListener()), fixture.open(new RecordingListener())];
  const params = { mode: "EX", wait: Infinity } as const;
  // The holder of "a" waits for "secret", so the full wait chain has both names.
  one.execute({ id: 1, op: "acquire", names: ["a"], ...params, owner: "o" });
  two.execute({ id: 1, op: "acquire", names: ["secret"], ...params, owner: "o" });
  one.execute({ id: 2, op: "acquire", names: ["secret"], ...params, owner: "o" });
  const listener = new RecordingListener();
  fixture.open(listener, 0, new PartialAccess("eve", "read:a*")).execute({ id: 1, op: "explain", name: "a" });
  deepEqual(last(listener, "explained").names.map(({ name }) => name), ["a"]);
  fixture.open(listener).execute({ id: 1, op: "explain", name: "a" });
  deepEqual(last(listener, "explained").names.map(({ name }) => name), ["a", "secret"]);
});

Deno.test("[P-82] explain hides the holders of unreadable paths", () => {
  using fixture = new SessionFixture();
  const [holder, waiter, listener] = [
    fixture.open(new RecordingListener()),
    fixture.open(new RecordingListener()),
    new RecordingListener(),
  ];
  const params = { mode: "EX", wait: Infinity, tree: true } as const;
  holder.execute({ id: 1, op: "acquire", names: ["shop"], ...params, reason: "top-secret" });
  waiter.execute({ id: 1, op: "acquire", names: ["shop/a"], ...params });
  const eve = fixture.open(listener, 0, new PartialAccess("eve", "read:shop/*"));
  eve.execute({ id: 1, op: "explain", name: "shop/a" });
  const waiters = last(listener, "explained").names.flatMap(({ waiting }) => waiting);
  deepEqual(
    new Set(waiters.map(({ session, path }) => [session, path].join())),
    new Set([`${waiter.id},shop/a`]),
  );
  equal(JSON.stringify(listener.effects).includes("top-secret"), false);
  equal(JSON.stringify(listener.effects).includes(`"${holder.id}"`), false);
});

Deno.test("[P-82] explain does not leak an unreadable path through its subtree name", () => {
  using fixture = new SessionFixture();
  const [holder, waiter, listener] = [
    fixture.open(new RecordingListener()),
    fixture.open(new RecordingListener()),
    new RecordingListener(),
  ];
  holder.execute({ id: 1, op: "acquire", names: ["secret"], mode: "EX", tree: true });
  waiter.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX" });
  waiter.execute({ id: 2, op: "acquire", names: ["secret"], mode: "EX", tree: true });
  fixture.open(listener, 0, new PartialAccess("eve", "read:*", "!read:secret")).execute({
    id: 1,
    op: "explain",
    name: "a",
  });
  deepEqual(last(listener, "explained").names.map(({ name }) => name), ["a"]);
});

Deno.test("[P-82] explain hides the holders of a waiter's other, unreadable names", () => {
  using fixture = new SessionFixture();
  const [holder, waiter, listener] = [
    fixture.open(new RecordingListener()),
    fixture.open(new RecordingListener()),
    new RecordingListener(),
  ];
  holder.execute({ id: 1, op: "acquire", names: ["secret"], mode: "EX" });
  waiter.execute({ id: 1, op: "acquire", names: ["a", "secret"], mode: "EX" });
  // Explain the same name with full access, and then as eve.
  fixture.open(listener).execute({ id: 1, op: "explain", name: "a" });
  fixture.open(listener, 0, new PartialAccess("eve", "read:a*")).execute({ id: 1, op: "explain", name: "a" });
  const blockers = listener.effects.map((effect) =>
    effect.type === "explained" && effect.names[0]?.waiting[0]?.blockedBy.map(({ session }) => session)
  );
  deepEqual(blockers, [[holder.id], []]);
});

Deno.test("[P-82] a deadlock cycle omits the steps on unreadable names", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const eve = fixture.open(listener, 0, new PartialAccess("eve", "acquire:*", "read:a*"));
  const other = fixture.open(new RecordingListener());
  const params = { mode: "EX", wait: Infinity, owner: "o" } as const;
  // Each session holds one name and requests the other's. Eve closes the cycle.
  eve.execute({ id: 1, op: "acquire", names: ["a"], ...params });
  other.execute({ id: 1, op: "acquire", names: ["secret"], ...params, reason: "top-secret" });
  other.execute({ id: 2, op: "acquire", names: ["a"], ...params, reason: "seen" });
  eve.execute({ id: 2, op: "acquire", names: ["secret"], ...params });
  const { code, cycle, message } = last(listener, "refused");
  equal(code, "DEADLOCK");
  deepEqual(cycle?.map(({ name, reason }) => [name, reason]), [["a", "seen"]]);
  equal(message.includes("secret"), false);
});

Deno.test("[P-82] a yield notice identifies the waiter only if the name is readable", () => {
  using fixture = new SessionFixture();
  for (const [rules, expectedReason] of [[["acquire:*"], undefined], [["acquire,read:*"], "why"]] as const) {
    const listener = new RecordingListener();
    const eve = fixture.open(listener, 0, new PartialAccess("eve", ...rules));
    eve.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX", wait: 0, yield: true });
    const other = fixture.open(new RecordingListener());
    other.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX", reason: "why" });
    const { by } = last(listener, "yield");
    deepEqual([by.reason, by.session === "hidden", by.mode], [
      expectedReason,
      expectedReason === undefined,
      "EX",
    ]);
    eve.end();
    other.end();
  }
});

Deno.test("[P-82] deadlock cycles and yield notices hide unreadable paths", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const eve = fixture.open(listener, 0, new PartialAccess("eve", "acquire:*", "read:*", "!read:a/secret"));
  const other = fixture.open(new RecordingListener());
  const params = { mode: "EX", wait: Infinity, owner: "o" } as const;
  eve.execute({ id: 1, op: "acquire", names: ["a"], ...params, tree: true, yield: true });
  other.execute({ id: 1, op: "acquire", names: ["b"], ...params });
  // This wait for an unreadable path triggers a yield notice, and is part of the cycle below.
  other.execute({ id: 2, op: "acquire", names: ["a/secret"], ...params, tree: true });
  eve.execute({ id: 2, op: "acquire", names: ["b"], ...params });
  deepEqual(listener.effectTypes, ["granted", "yield", "refused"]);
  equal(JSON.stringify(listener.effects).includes("secret"), false);
});

Deno.test("[P-83] a resume requires the same subject, and applies the new key's permissions", () => {
  using fixture = new SessionFixture();
  const [listener, oldAccess] = [new RecordingListener(), new PartialAccess("alice", "acquire:a*")];
  const session = fixture.open(listener, 1_000, oldAccess);
  const resume = { session: session.id, secret: session.secret?.reveal() ?? "" };
  fixture.acquire(session, 1, { name: "a" });
  session.detach(listener);
  // Other subjects cannot resume, even with the secret and every permission.
  const eve = new PartialAccess("eve", "read,acquire,break,admin:*");
  throws(
    () =>
      fixture.sessions.resume(new RecordingListener(), resume, { attempt: 1, access: eve, transport: "tcp" }),
    /Session not found/,
  );
  throws(() =>
    fixture.sessions.resume(new RecordingListener(), resume, {
      attempt: 2,
      access: OPEN_ACCESS,
      transport: "tcp",
    }), /Session not found/);
  equal(session.state, "detached");
  const newAccess = new PartialAccess("alice", "acquire:b*");
  const resumed = new RecordingListener();
  equal(
    fixture.sessions.resume(resumed, resume, { attempt: 3, access: newAccess, transport: "tcp" }),
    session,
  );
  fixture.acquire(session, 2, { name: "a" });
  fixture.acquire(session, 3, { name: "b" });
  deepEqual(outcomes(resumed), ["DENIED", "granted"]);
  fixture.check();
});

Deno.test("[P-84] revoking a key terminates its open and detached sessions, with a reason", () => {
  using fixture = new SessionFixture();
  const accesses = [new PartialAccess("a", "acquire:*"), new PartialAccess("b", "acquire:*")] as const;
  const listeners = [new RecordingListener(), new RecordingListener(), new RecordingListener()] as const;
  const connected = fixture.open(listeners[0], 0, accesses[0]);
  const detached = fixture.open(listeners[1], 60_000, accesses[0]);
  const spared = fixture.open(listeners[2], 0, accesses[1]);
  for (const [session, name] of [[connected, "x"], [detached, "y"], [spared, "z"]] as const) {
    fixture.acquire(session, 1, { name });
  }
  detached.detach(listeners[1]);
  accesses[0].ended = "the key was revoked";
  fixture.sessions.terminateRevoked();
  deepEqual([connected.state, detached.state, spared.state], ["ended", "ended", "open"]);
  deepEqual(listeners.map(({ disconnectReason }) => disconnectReason), [
    "the key was revoked",
    undefined,
    undefined,
  ]);
  equal(fixture.store.table.lockCount, 1);
  deepEqual(fixture.audited.map(([event]) => event), ["session.revoked", "session.revoked"]);
  fixture.check();
});

Deno.test("[P-84] a session with a grace period survives key rotation, but must resume with the new key", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("a", "acquire:*");
  const listeners = [new RecordingListener(), new RecordingListener()] as const;
  const [withoutGrace, withGrace] = [
    fixture.open(listeners[0], 0, access),
    fixture.open(listeners[1], 60_000, access),
  ];
  fixture.acquire(withGrace, 1, { name: "x" });
  access.ended = "the key was revoked";
  access.isReplaced = true;
  // A second pass must not terminate the session that the first one detached.
  for (let round = 0; round < 2; round++) {
    fixture.sessions.terminateRevoked();
    deepEqual([withoutGrace.state, withGrace.state, fixture.store.table.lockCount], ["ended", "detached", 1]);
  }
  equal(listeners[1].disconnectReason, null);
  fixture.check();
});

Deno.test("[P-84] key rotation closes an event stream, which cannot reauthenticate", () => {
  using fixture = new SessionFixture();
  const access = new PartialAccess("a", "acquire:*");
  const listeners = [new RecordingListener(), new RecordingListener()] as const;
  const [stream, lock] = listeners.map((listener) =>
    fixture.sessions.open(listener, undefined, { access, transport: "http" })
  );
  if (lock) fixture.acquire(lock, 1, { name: "x" });
  Object.assign(access, { ended: "the key was revoked", isReplaced: true });
  fixture.sessions.terminateRevoked();
  deepEqual([stream?.state, lock?.state], ["ended", "open"]);
});

Deno.test("[P-84] a session is terminated automatically when its key expires", () => {
  const access = new PartialAccess("a", "acquire:*");
  const expiry = { wallMs: Infinity };
  const authenticator: Authenticator = {
    allowsAnonymous: false,
    knows: () => true,
    get nextExpiryWallMs() {
      return expiry.wallMs;
    },
    authenticate: () => access,
  };
  // A throwaway fixture supplies the start time, because the expiry must be set in advance.
  using probe = new SessionFixture();
  expiry.wallMs = probe.sessions.clock.wallMs() + 500;
  using fixture = new SessionFixture({}, authenticator);
  const session = fixture.open(new RecordingListener(), 0, access);
  equal(fixture.timers.nextMs(), fixture.nowMs + 500);
  fixture.pass(499);
  equal(session.state, "open");
  access.ended = "its token has expired";
  expiry.wallMs = Infinity;
  fixture.pass(1);
  equal(session.state, "ended");
  equal(fixture.timers.nextMs(), Infinity);
});

Deno.test("[P-81] administration requires the admin permission, and denials are audited", async () => {
  using fixture = new SessionFixture();
  const { dispatcher } = fixture;
  const eve = fixture.open(new RecordingListener(), 0, new PartialAccess("eve", "read,acquire,break:*"));
  const requests = [
    { id: 1, op: "sessions", limit: 1 },
    { id: 1, op: "kick", session: eve.id, reason: "test" },
    { id: 1, op: "status" },
    { id: 1, op: "drain" },
  ] as const;
  for (const request of requests) {
    const message = `Cannot run "${request.op}": eve lacks the admin permission.`;
    await rejects(dispatcher.call(eve, request), { message });
  }
  deepEqual(fixture.audited.map(([event, fields]) => [event, (fields as { subject: string }).subject]), [
    ["denied.sessions", "eve"],
    ["denied.kick", "eve"],
    ["denied.status", "eve"],
    ["denied.drain", "eve"],
  ]);
  const ops = { access: new PartialAccess("ops", "admin:*") };
  match(JSON.stringify(await dispatcher.call(ops, requests[0])), /"subject":"eve"/);
  await dispatcher.call(ops, { id: 1, op: "drain" });
  equal(fixture.drainRequests, 1);
});
