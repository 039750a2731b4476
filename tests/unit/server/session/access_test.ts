// Permission checks in the session layer, which all APIs share. See docs/internals/protocol.md, section 7.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Administration } from "../../../../server/session/administration.ts";
import { type Gate, OPEN_ACCESS } from "../../../../server/session/access.ts";
import type { WatchEvent } from "../../../../server/session/watches.ts";
import type { Session } from "../../../../server/session/session.ts";
import type { Effect } from "../../../../server/store/store.ts";
import { PartialAccess } from "../../../support/partial_access.ts";
import { RecordingListener, SessionBench } from "../../../support/session_bench.ts";

function refusals({ effects }: RecordingListener): string[] {
  return effects.map((effect) => effect.type === "refused" ? effect.code : effect.type);
}

function last<T extends Effect["type"]>(ear: RecordingListener, type: T): Effect & { readonly type: T } {
  const effect = ear.effects.at(-1);
  equal(effect?.type, type);
  return effect as Effect & { readonly type: T };
}

Deno.test("[P-81] a denied command never reaches the store", () => {
  using bench = new SessionBench();
  const ear = new RecordingListener();
  const session = bench.open(ear, 0, new PartialAccess("eve", "read:a*", "acquire:b*"));
  const other = bench.open(new RecordingListener());
  bench.acquire(other, 1, { name: "c" });
  const wishes: ((session: Session) => void)[] = [
    (session) => session.execute({ id: 1, op: "acquire", names: ["a1"], mode: "EX", wait: 0 }),
    (session) => session.execute({ id: 2, op: "acquire", names: ["b1", "a1"], mode: "EX", wait: 0 }),
    (session) => session.execute({ id: 3, op: "who", name: "c" }),
    (session) => session.execute({ id: 4, op: "explain", name: "c" }),
    (session) => session.execute({ id: 5, op: "break", name: "c", token: 1, reason: "mine now" }),
    (session) => session.execute({ id: 6, op: "list", prefix: "c", after: "", limit: 10 }),
    (session) => session.execute({ id: 7, op: "watch", prefix: "c" }),
  ];
  for (const wish of wishes) wish(session);
  deepEqual(refusals(ear), wishes.map(() => "DENIED"));
  match(
    (ear.effects[0] as { message: string }).message,
    /^Cannot lock "a1": eve lacks the acquire permission for this name\.$/,
  );
  equal(bench.store.lockCount, 1);
  deepEqual(bench.audited.map(([event]) => event), ["denied.break"]);
  session.execute({ id: 8, op: "acquire", names: ["b1"], mode: "EX", wait: 0 });
  session.execute({ id: 9, op: "list", prefix: "", after: "", limit: 10 });
  deepEqual(ear.effectTypes.slice(-2), ["granted", "listed"]);
});

Deno.test("[P-81] a path lock requires permission for the whole subtree", () => {
  using bench = new SessionBench();
  const ear = new RecordingListener();
  const rules = ["acquire:a", "acquire:b/*", "acquire:c*", "!acquire:c/d/e*", "acquire:c/d/e/f"];
  const session = bench.open(ear, 0, new PartialAccess("eve", ...rules));
  for (const [index, name] of ["a", "b", "c", "c/d", "b/1", "c/e", "c/d/f"].entries()) {
    session.execute({ id: index + 1, op: "acquire", names: [name], tree: true, mode: "EX", wait: 0 });
  }
  session.execute({ id: 8, op: "acquire", names: ["a"], mode: "EX", wait: 0 });
  deepEqual(refusals(ear), [...Array(4).fill("DENIED"), ...Array(4).fill("granted")]);
});

Deno.test("[P-82] list returns and paginates only readable names", () => {
  using bench = new SessionBench();
  const [ear, holder] = [new RecordingListener(), bench.open(new RecordingListener())];
  for (const [index, name] of ["a", "b", "a1", "b1", "a2", "z"].entries()) {
    bench.acquire(holder, index + 1, { name });
  }
  const session = bench.open(ear, 0, new PartialAccess("eve", "read:a*"));
  session.execute({ id: 1, op: "list", prefix: "", after: "", limit: 2 });
  const first = last(ear, "listed");
  deepEqual([first.names.map(({ name }) => name), first.next], [["a", "a1"], "a1"]);
  session.execute({ id: 2, op: "list", prefix: "", after: "a1", limit: 2 });
  const second = last(ear, "listed");
  deepEqual([second.names.map(({ name }) => name), second.next], [["a2"], null]);
});

Deno.test("[P-82] a watch sees only readable names, with no gaps in its sequence numbers", () => {
  using bench = new SessionBench();
  const [ear, holder] = [new RecordingListener(), bench.open(new RecordingListener())];
  const access = new PartialAccess("eve", "read:a*");
  bench.open(ear, 0, access).execute({ id: 1, op: "watch", prefix: "" });
  for (const [index, name] of ["a", "b", "a1"].entries()) bench.acquire(holder, index + 1, { name });
  bench.pass(0);
  access.change("read:b*");
  holder.execute({ id: 9, op: "releaseAll" });
  bench.pass(0);
  const events = ear.effects.slice(1) as unknown as WatchEvent[];
  deepEqual(events.map(({ event: { what, name }, seq }) => [what, name, seq]), [
    ["granted", "a", 1],
    ["granted", "a1", 2],
    ["released", "b", 3],
  ]);
});

Deno.test("[P-82] an error hides the blockers on unreadable names", () => {
  using bench = new SessionBench();
  const holder = bench.sessions.open(new RecordingListener(), { name: "top-secret" }, {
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
  const ear = new RecordingListener();
  const session = bench.open(ear, 0, new PartialAccess("eve", "acquire:*", "read:a*"));
  for (const [index, names] of [["b"], ["a", "b"], ["b", "a"]].entries()) {
    session.execute({ id: index + 1, op: "acquire", names: names as [string], mode: "EX", wait: 0 });
    const { code, ...told } = last(ear, "refused");
    equal(code, "BUSY");
    equal(JSON.stringify(told).includes("top-secret"), false);
  }
  session.execute({ id: 9, op: "acquire", names: ["a"], mode: "EX", wait: 0 });
  equal(last(ear, "refused").blockedBy?.[0]?.client?.name, "top-secret");
  match(last(ear, "refused").message, /top-secret/);
});

Deno.test("[P-82] a path lock's error shows a blocker whose path is readable", () => {
  using bench = new SessionBench();
  const [holder, ear] = [bench.open(new RecordingListener()), new RecordingListener()];
  const session = bench.open(ear, 0, new PartialAccess("eve", "read,acquire:shop/team/*"));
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
  const blockers = ear.effects.map((effect) => effect.type === "refused" && effect.blockedBy?.[0]?.path);
  deepEqual(blockers, ["shop/team/src", undefined]);
});

Deno.test("[P-82] explain omits unreadable names from the wait chain", () => {
  using bench = new SessionBench();
  const [one, two] = [bench.open(new RecordingListener()), bench.open(new RecordingListener())];
  const wish = { mode: "EX", wait: Infinity } as const;
  one.execute({ id: 1, op: "acquire", names: ["a"], ...wish, owner: "o" });
  two.execute({ id: 1, op: "acquire", names: ["secret"], ...wish, owner: "o" });
  one.execute({ id: 2, op: "acquire", names: ["secret"], ...wish, owner: "o" });
  const ear = new RecordingListener();
  bench.open(ear, 0, new PartialAccess("eve", "read:a*")).execute({ id: 1, op: "explain", name: "a" });
  deepEqual(last(ear, "explained").names.map(({ name }) => name), ["a"]);
  bench.open(ear).execute({ id: 1, op: "explain", name: "a" });
  deepEqual(last(ear, "explained").names.map(({ name }) => name), ["a", "secret"]);
});

Deno.test("[P-82] explain hides the holders of unreadable paths", () => {
  using bench = new SessionBench();
  const [holder, waiter, ear] = [
    bench.open(new RecordingListener()),
    bench.open(new RecordingListener()),
    new RecordingListener(),
  ];
  const wish = { mode: "EX", wait: Infinity, tree: true } as const;
  holder.execute({ id: 1, op: "acquire", names: ["shop"], ...wish, reason: "top-secret" });
  waiter.execute({ id: 1, op: "acquire", names: ["shop/a"], ...wish });
  const eve = bench.open(ear, 0, new PartialAccess("eve", "read:shop/*"));
  eve.execute({ id: 1, op: "explain", name: "shop/a" });
  const told = last(ear, "explained").names.flatMap(({ waiting }) => waiting);
  deepEqual(
    new Set(told.map(({ session, path }) => [session, path].join())),
    new Set([`${waiter.id},shop/a`]),
  );
  equal(JSON.stringify(ear.effects).includes("top-secret"), false);
  equal(JSON.stringify(ear.effects).includes(`"${holder.id}"`), false);
});

Deno.test("[P-82] explain does not leak an unreadable path through its subtree name", () => {
  using bench = new SessionBench();
  const [holder, waiter, ear] = [
    bench.open(new RecordingListener()),
    bench.open(new RecordingListener()),
    new RecordingListener(),
  ];
  holder.execute({ id: 1, op: "acquire", names: ["secret"], mode: "EX", tree: true });
  waiter.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX" });
  waiter.execute({ id: 2, op: "acquire", names: ["secret"], mode: "EX", tree: true });
  bench.open(ear, 0, new PartialAccess("eve", "read:*", "!read:secret")).execute({
    id: 1,
    op: "explain",
    name: "a",
  });
  deepEqual(last(ear, "explained").names.map(({ name }) => name), ["a"]);
});

Deno.test("[P-82] explain hides the holders of a waiter's other, unreadable names", () => {
  using bench = new SessionBench();
  const [holder, waiter, ear] = [
    bench.open(new RecordingListener()),
    bench.open(new RecordingListener()),
    new RecordingListener(),
  ];
  holder.execute({ id: 1, op: "acquire", names: ["secret"], mode: "EX" });
  waiter.execute({ id: 1, op: "acquire", names: ["a", "secret"], mode: "EX" });
  bench.open(ear).execute({ id: 1, op: "explain", name: "a" });
  bench.open(ear, 0, new PartialAccess("eve", "read:a*")).execute({ id: 1, op: "explain", name: "a" });
  const blockers = ear.effects.map((effect) =>
    effect.type === "explained" && effect.names[0]?.waiting[0]?.blockedBy.map(({ session }) => session)
  );
  deepEqual(blockers, [[holder.id], []]);
});

Deno.test("[P-82] a deadlock cycle omits the steps on unreadable names", () => {
  using bench = new SessionBench();
  const ear = new RecordingListener();
  const eve = bench.open(ear, 0, new PartialAccess("eve", "acquire:*", "read:a*"));
  const other = bench.open(new RecordingListener());
  const wish = { mode: "EX", wait: Infinity, owner: "o" } as const;
  eve.execute({ id: 1, op: "acquire", names: ["a"], ...wish });
  other.execute({ id: 1, op: "acquire", names: ["secret"], ...wish, reason: "top-secret" });
  other.execute({ id: 2, op: "acquire", names: ["a"], ...wish, reason: "seen" });
  eve.execute({ id: 2, op: "acquire", names: ["secret"], ...wish });
  const { code, cycle, message } = last(ear, "refused");
  equal(code, "DEADLOCK");
  deepEqual(cycle?.map(({ name, reason }) => [name, reason]), [["a", "seen"]]);
  equal(message.includes("secret"), false);
});

Deno.test("[P-82] a yield notice identifies the waiter only if the name is readable", () => {
  using bench = new SessionBench();
  for (const [rules, told] of [[["acquire:*"], undefined], [["acquire,read:*"], "why"]] as const) {
    const ear = new RecordingListener();
    const eve = bench.open(ear, 0, new PartialAccess("eve", ...rules));
    eve.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX", wait: 0, yield: true });
    const other = bench.open(new RecordingListener());
    other.execute({ id: 1, op: "acquire", names: ["a"], mode: "EX", reason: "why" });
    const { by } = last(ear, "yield");
    deepEqual([by.reason, by.session === "hidden", by.mode], [told, told === undefined, "EX"]);
    eve.end();
    other.end();
  }
});

Deno.test("[P-82] deadlock cycles and yield notices hide unreadable paths", () => {
  using bench = new SessionBench();
  const ear = new RecordingListener();
  const eve = bench.open(ear, 0, new PartialAccess("eve", "acquire:*", "read:*", "!read:a/secret"));
  const other = bench.open(new RecordingListener());
  const wish = { mode: "EX", wait: Infinity, owner: "o" } as const;
  eve.execute({ id: 1, op: "acquire", names: ["a"], ...wish, tree: true, yield: true });
  other.execute({ id: 1, op: "acquire", names: ["b"], ...wish });
  other.execute({ id: 2, op: "acquire", names: ["a/secret"], ...wish, tree: true });
  eve.execute({ id: 2, op: "acquire", names: ["b"], ...wish });
  deepEqual(ear.effectTypes, ["granted", "yield", "refused"]);
  equal(JSON.stringify(ear.effects).includes("secret"), false);
});

Deno.test("[P-83] a resume requires the same subject, and applies the new key's permissions", () => {
  using bench = new SessionBench();
  const [ear, old] = [new RecordingListener(), new PartialAccess("alice", "acquire:a*")];
  const session = bench.open(ear, 1_000, old);
  const resume = { session: session.id, secret: session.secret?.reveal() ?? "" };
  bench.acquire(session, 1, { name: "a" });
  session.detach(ear);
  const eve = new PartialAccess("eve", "read,acquire,break,admin:*");
  equal(
    bench.sessions.resume(new RecordingListener(), resume, { attempt: 1, access: eve, transport: "tcp" }),
    undefined,
  );
  equal(
    bench.sessions.resume(new RecordingListener(), resume, {
      attempt: 2,
      access: OPEN_ACCESS,
      transport: "tcp",
    }),
    undefined,
  );
  equal(session.stage, "detached");
  const newer = new PartialAccess("alice", "acquire:b*");
  const again = new RecordingListener();
  equal(bench.sessions.resume(again, resume, { attempt: 3, access: newer, transport: "tcp" }), session);
  bench.acquire(session, 2, { name: "a" });
  bench.acquire(session, 3, { name: "b" });
  deepEqual(refusals(again), ["DENIED", "granted"]);
  bench.check();
});

Deno.test("[P-84] revoking a key terminates its open and detached sessions, with a reason", () => {
  using bench = new SessionBench();
  const accesses = [new PartialAccess("a", "acquire:*"), new PartialAccess("b", "acquire:*")] as const;
  const ears = [new RecordingListener(), new RecordingListener(), new RecordingListener()] as const;
  const connected = bench.open(ears[0], 0, accesses[0]);
  const detached = bench.open(ears[1], 60_000, accesses[0]);
  const spared = bench.open(ears[2], 0, accesses[1]);
  for (const [session, name] of [[connected, "x"], [detached, "y"], [spared, "z"]] as const) {
    bench.acquire(session, 1, { name });
  }
  detached.detach(ears[1]);
  accesses[0].ended = "the key was revoked";
  bench.sessions.terminateRevoked();
  deepEqual([connected.stage, detached.stage, spared.stage], ["ended", "ended", "open"]);
  deepEqual(ears.map(({ hungUp }) => hungUp), ["the key was revoked", undefined, undefined]);
  equal(bench.store.lockCount, 1);
  deepEqual(bench.audited.map(([event]) => event), ["session.revoked", "session.revoked"]);
  bench.check();
});

Deno.test("[P-84] a session with a grace period survives key rotation, but must resume with the new key", () => {
  using bench = new SessionBench();
  const access = new PartialAccess("a", "acquire:*");
  const ears = [new RecordingListener(), new RecordingListener()] as const;
  const [brief, lasting] = [bench.open(ears[0], 0, access), bench.open(ears[1], 60_000, access)];
  bench.acquire(lasting, 1, { name: "x" });
  access.ended = "the key was revoked";
  access.isReplaced = true;
  for (let look = 0; look < 2; look++) {
    bench.sessions.terminateRevoked();
    deepEqual([brief.stage, lasting.stage, bench.store.lockCount], ["ended", "detached", 1]);
  }
  equal(ears[1].hungUp, null);
  bench.check();
});

Deno.test("[P-84] a session is terminated if its key was revoked during the resume", () => {
  using bench = new SessionBench();
  const access = new PartialAccess("a", "acquire:*");
  const [ear, again] = [new RecordingListener(), new RecordingListener()];
  const session = bench.open(ear, 60_000, access);
  const resume = { session: session.id, secret: session.secret?.reveal() ?? "" };
  session.detach(ear);
  access.ended = "the key was revoked";
  equal(bench.sessions.resume(again, resume, { attempt: 2, access, transport: "tcp" }), session);
  bench.pass(1);
  deepEqual([session.stage, again.hungUp], ["ended", "the key was revoked"]);
});

Deno.test("[P-84] key rotation closes an event stream, which cannot reauthenticate", () => {
  using bench = new SessionBench();
  const access = new PartialAccess("a", "acquire:*");
  const ears = [new RecordingListener(), new RecordingListener()] as const;
  const [stream, lock] = ears.map((ear) =>
    bench.sessions.open(ear, undefined, { access, transport: "http" })
  );
  if (lock) bench.acquire(lock, 1, { name: "x" });
  Object.assign(access, { ended: "the key was revoked", isReplaced: true });
  bench.sessions.terminateRevoked();
  deepEqual([stream?.stage, lock?.stage], ["ended", "open"]);
});

Deno.test("[P-84] a session is terminated automatically when its key expires", () => {
  const access = new PartialAccess("a", "acquire:*");
  const ends = { wallMs: Infinity };
  const gate: Gate = {
    allowsAnonymous: false,
    knows: () => true,
    get nextExpiryWallMs() {
      return ends.wallMs;
    },
    authenticate: () => access,
  };
  using probe = new SessionBench();
  ends.wallMs = probe.sessions.clock.wallMs() + 500;
  using bench = new SessionBench({}, gate);
  const session = bench.open(new RecordingListener(), 0, access);
  equal(bench.timers.nextMs(), bench.nowMs + 500);
  bench.pass(499);
  equal(session.stage, "open");
  access.ended = "its token has expired";
  ends.wallMs = Infinity;
  bench.pass(1);
  equal(session.stage, "ended");
  equal(bench.timers.nextMs(), Infinity);
});

Deno.test("[P-81] administration requires the admin permission, and denials are audited", () => {
  using bench = new SessionBench();
  const { sessions } = bench;
  const drains: number[] = [];
  const administration = new Administration({
    health: { check: () => Promise.reject(new Error("not used")), forget: () => Promise.resolve(false) },
    sessions,
    clock: sessions.clock,
    daemon: { version: "1", server: "s", store: "directory", directory: "d", limits: {} },
    connectionCount: () => 0,
    drain: () => drains.push(1),
    drainTimeoutMs: 1,
  });
  const eve = bench.open(new RecordingListener(), 0, new PartialAccess("eve", "read,acquire,break:*"));
  for (const verb of ["sessions", "kick", "status", "drain"] as const) {
    const denied = administration.authorize(eve, verb);
    ok("code" in denied);
    equal(denied.message, `Cannot run "${verb}": eve lacks the admin permission.`);
  }
  deepEqual(bench.audited.map(([event, fields]) => [event, (fields as { subject: string }).subject]), [
    ["denied.sessions", "eve"],
    ["denied.kick", "eve"],
    ["denied.status", "eve"],
    ["denied.drain", "eve"],
  ]);
  const ops = administration.authorize({ access: new PartialAccess("ops", "admin:*") }, "drain");
  ok(!("code" in ops));
  equal(ops.list({ after: "", limit: 1 }).sessions[0]?.subject, "eve");
  ops.drain();
  equal(drains.length, 1);
});
