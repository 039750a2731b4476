// The session lifecycle (see the table in server/session/sessions.ts), minimum holds and periodic jobs, on a
// simulated clock.
import { isKeptSession } from "../../../../server/lock/minimum_hold.ts";
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { inspect } from "node:util";
import { OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { type Command, type Session } from "../../../../server/session/session.ts";
import { CATCH_UP_INTERVAL_MS } from "../../../../server/session/watches.ts";
import { PartialAccess } from "../../../support/daemon/partial_access.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";

const GRACE_MS = 10_000;

Deno.test("[P-15] when the grace period expires, the session ends and its locks pass to waiters", () => {
  using fixture = new SessionFixture();
  const [listener, successor] = [new RecordingListener(), new RecordingListener()];
  const session = fixture.open(listener, GRACE_MS);
  fixture.acquire(session, 1);
  fixture.acquire(fixture.open(successor), 1);
  session.detach(listener);
  equal(fixture.timers.nextMs(), fixture.nowMs + GRACE_MS);
  fixture.pass(GRACE_MS - 1);
  deepEqual(successor.effectTypes, []);
  fixture.pass(1);
  deepEqual(successor.effectTypes, ["granted"]);
  deepEqual([session.state, fixture.sessions.size, fixture.timers.nextMs()], ["ended", 1, Infinity]);
});

Deno.test("[P-15] resume attaches a new listener and stops the grace period", () => {
  using fixture = new SessionFixture();
  const [listener, resumed] = [new RecordingListener(), new RecordingListener()];
  const session = fixture.open(listener, GRACE_MS);
  const secret = session.secret?.reveal() ?? "";
  fixture.acquire(session, 1);
  session.detach(listener);
  fixture.pass(GRACE_MS - 1);
  equal(
    fixture.sessions.resume(resumed, { session: session.id, secret }, {
      attempt: 1,
      access: OPEN_ACCESS,
      transport: "websocket",
    }),
    session,
  );
  deepEqual([session.state, session.transport, listener.disconnectReason], ["open", "websocket", undefined]);
  fixture.pass(2 * GRACE_MS);
  session.execute({ id: 2, op: "release", lock: 1 });
  deepEqual(resumed.effectTypes, ["released"]);
  // Every disconnect starts a new grace period.
  session.detach(resumed);
  fixture.pass(GRACE_MS - 1);
  equal(session.state, "detached");
});

Deno.test("[P-15] recent losses are remembered whether or not the client is connected", () => {
  using fixture = new SessionFixture({ lossesPerSessionMax: 2 });
  const listener = new RecordingListener();
  const [session, withoutGrace] = [fixture.open(listener, GRACE_MS), fixture.open(new RecordingListener())];
  for (const request of [1, 2]) {
    fixture.acquire(session, request, { name: `n${request}`, ttlMs: 900 + request });
  }
  fixture.acquire(session, 3, { name: "n3", ttlMs: 2_000 });
  fixture.acquire(withoutGrace, 1, { ttlMs: 1_000 });
  fixture.pass(1_000);
  deepEqual(session.lost.map(({ lock, reason }) => [lock, reason]), [[1, "expired"], [2, "expired"]]);
  // Lock 3 expires while the session is detached, and displaces the oldest of the two losses.
  session.detach(listener);
  fixture.pass(1_000);
  deepEqual(session.lost.map(({ lock }) => lock), [2, 3]);
  deepEqual(withoutGrace.lost, []);
});

Deno.test("[P-15] the detached session limit only refuses sessions that request a grace period", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 1 });
  const [first, second] = [new RecordingListener(), new RecordingListener()];
  const [session, late] = [fixture.open(first, GRACE_MS), fixture.open(second, GRACE_MS)];
  fixture.acquire(session, 1, { name: "a" });
  fixture.acquire(late, 1, { name: "b" });
  equal(fixture.refusal(GRACE_MS), undefined);
  session.detach(first);
  equal(fixture.refusal(GRACE_MS)?.code, "LIMIT");
  equal(fixture.refusal(0), undefined);
  // A grace period that was already granted is honored.
  late.detach(second);
  deepEqual([late.state, fixture.sessions.detachedCount], ["detached", 2]);
  fixture.pass(GRACE_MS);
  equal(fixture.refusal(GRACE_MS), undefined);
});

Deno.test("[P-90] idle detached sessions are evicted oldest first", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 2 });
  const openDetached = (name?: string) => {
    const listener = new RecordingListener();
    const session = fixture.open(listener, GRACE_MS);
    if (name) fixture.acquire(session, 1, { name });
    session.detach(listener);
    return session;
  };
  // Only the second session holds a lock, which protects it from eviction.
  const all = [openDetached(), openDetached("a"), openDetached(), openDetached()];
  deepEqual(all.map(({ state }) => state), ["ended", "detached", "ended", "detached"]);
  openDetached("b");
  equal(fixture.refusal(GRACE_MS)?.code, "LIMIT");
});

Deno.test("[P-90] evicting an idle detached session makes room for only one session", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  const eve = new PartialAccess("eve", "acquire:*");
  // Twenty sessions detach, far above eve's quota of seven. Only the last is idle.
  const sessions = Array.from({ length: 20 }, (_, index) => {
    const listener = new RecordingListener();
    const session = fixture.open(listener, GRACE_MS, eve);
    if (index < 19) session.execute({ id: 1, op: "acquire", names: ["x"], mode: "PR", ttl: 100 });
    return { listener, session };
  });
  for (const { listener, session } of sessions) session.detach(listener);
  equal(fixture.refusal(GRACE_MS, "eve")?.code, "LIMIT");
  // Sessions that became idle after detaching can be evicted too.
  fixture.pass(100);
  equal(fixture.refusal(GRACE_MS, "eve"), undefined);
  equal(fixture.sessions.detachedCount, 6);
});

Deno.test("[P-90] a session resumed from another address stays on its original account", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  const accessFrom = (account: string) =>
    Object.assign(new PartialAccess("anonymous", "acquire:*"), { account });
  for (let count = 0; count < 20; count++) {
    const listener = new RecordingListener();
    const session = fixture.open(new RecordingListener(), GRACE_MS, accessFrom("10.0.0.1"));
    const resume = { session: session.id, secret: session.secret?.reveal() ?? "" };
    equal(
      fixture.sessions.resume(listener, resume, {
        attempt: 1,
        access: accessFrom("10.0.0.2"),
        transport: "tcp",
      }),
      session,
    );
    session.detach(listener);
  }
  // One account's quota is seven of the eight detached sessions.
  equal(fixture.sessions.detachedCount, 7);
});

Deno.test("[P-90] the detached session quota leaves room for other subjects", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 8 });
  const [eve, ana] = [new PartialAccess("eve", "acquire:*"), new PartialAccess("ana", "acquire:*")];
  let count = 0;
  for (; !fixture.refusal(GRACE_MS, "eve"); count++) {
    const listener = new RecordingListener();
    const session = fixture.open(listener, GRACE_MS, eve);
    fixture.acquire(session, 1, { name: `n${count}` });
    session.detach(listener);
  }
  equal(count, 7);
  match(
    fixture.refusal(GRACE_MS, "eve")?.message ?? "",
    /eve has reached its quota \(7 of 8.*detachedSessionsMax/,
  );
  equal(fixture.open(new RecordingListener(), GRACE_MS, ana).state, "open");
});

Deno.test("[P-90] sessions that detach beyond their quota do not starve other clients", () => {
  using fixture = new SessionFixture({ detachedSessionsMax: 40 });
  // Two subjects open their sessions first and detach them together, which exceeds the limit.
  for (const subject of ["eve", "mal"]) {
    const sessions = Array.from({ length: 45 }, () => {
      const listener = new RecordingListener();
      const session = fixture.open(listener, GRACE_MS, new PartialAccess(subject, "acquire:*"));
      session.execute({ id: 1, op: "acquire", names: ["x"], mode: "PR" });
      return { listener, session };
    });
    for (const { listener, session } of sessions) session.detach(listener);
    equal(fixture.refusal(GRACE_MS, subject)?.code, "LIMIT");
  }
  equal(fixture.sessions.detachedCount, 90);
  equal(fixture.refusal(GRACE_MS, "ana"), undefined);
  fixture.pass(GRACE_MS);
  // One batch expires only some of the sessions.
  fixture.pass(0);
  equal(fixture.sessions.detachedCount, 0);
  equal(fixture.refusal(GRACE_MS, "eve"), undefined);
});

Deno.test("[P-15] the grace period is capped at graceMsMax", () => {
  using fixture = new SessionFixture({ graceMsMax: 5_000 });
  equal(fixture.open(new RecordingListener(), GRACE_MS).graceMs, 5_000);
  using graceDisabled = new SessionFixture({ graceMsMax: 0 });
  const session = graceDisabled.open(new RecordingListener(), GRACE_MS);
  deepEqual([session.graceMs, session.secret], [0, undefined]);
});

Deno.test("[P-51] a drain ends idle detached sessions and keeps the rest for their grace period", () => {
  using fixture = new SessionFixture();
  const [listener, resumed] = [new RecordingListener(), new RecordingListener()];
  const [holder, waiter] = [fixture.open(listener, GRACE_MS), fixture.open(listener, GRACE_MS)];
  const secret = holder.secret?.reveal() ?? "";
  fixture.acquire(holder, 1);
  fixture.acquire(waiter, 1);
  holder.detach(listener);
  waiter.detach(listener);
  fixture.sessions.drain.begin(30_000, { isFinal: false });
  equal(fixture.sessions.drain.isComplete(), false);
  deepEqual([holder.state, waiter.state], ["detached", "ended"]);
  equal(fixture.refusal()?.code, "DRAINING");
  fixture.pass(4_000);
  equal(fixture.sessions.drain.remainingMs(), 26_000);
  equal(
    fixture.sessions.resume(resumed, { session: holder.id, secret }, {
      attempt: 5,
      access: OPEN_ACCESS,
      transport: "tcp",
    }),
    holder,
  );
  holder.detach(resumed);
  fixture.pass(GRACE_MS);
  equal(fixture.sessions.drain.isComplete(), true);
});

Deno.test("[P-86] a drain does not scan thousands of sessions after every request", () => {
  using fixture = new SessionFixture();
  const holders = Array.from({ length: 500 }, () => fixture.open(new RecordingListener()));
  for (const holder of holders) holder.execute({ id: 1, op: "acquire", names: ["x"], mode: "PR" });
  fixture.sessions.drain.begin(30_000, { isFinal: false });
  const all = fixture.sessions.all.bind(fixture.sessions);
  let scans = 0;
  fixture.sessions.all = () => (scans++, all());
  for (const holder of holders) {
    equal(fixture.sessions.drain.isComplete(), false);
    holder.execute({ id: 2, op: "release", lock: 1 });
  }
  ok(scans <= 2, `the sessions were scanned ${scans} times`);
  // The daemon checks again when the timer fires.
  fixture.pass(fixture.timers.nextMs() - fixture.nowMs);
  deepEqual([fixture.sessions.drain.isComplete(), fixture.sessions.size], [true, 0]);
});

Deno.test("[P-53] a slow or detached holder later gets a yield notice for each lock", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const holder = fixture.open(listener, GRACE_MS);
  holder.execute({ id: 1, op: "acquire", names: ["x"], mode: "EX", yield: true });
  holder.execute({ id: 2, op: "acquire", names: ["y"], mode: "EX", yield: true });
  const waitFor = (name: string) => {
    const waiter = fixture.open(new RecordingListener());
    fixture.acquire(waiter, 1, { name });
    return waiter.id;
  };
  const takeYields = () =>
    listener.effects.splice(0).map((effect) => effect.type === "yield" && effect.by.session);
  takeYields();
  // While the holder is slow, only the latest notice for each lock is kept.
  listener.unsentBytes = 1_000_000;
  const firstForX = waitFor("x");
  const [latestForX, waiterForY] = [waitFor("x"), waitFor("y")];
  fixture.pass(1_000);
  deepEqual(takeYields(), []);
  listener.unsentBytes = 0;
  fixture.pass(CATCH_UP_INTERVAL_MS);
  deepEqual(takeYields(), [latestForX, waiterForY]);
  deepEqual(
    [waitFor("x"), waitFor("y")],
    takeYields(),
    "notices are immediate once the holder has caught up",
  );
  holder.detach(listener);
  waitFor("x");
  fixture.pass(1_000);
  const resume = { session: holder.id, secret: holder.secret?.reveal() ?? "" };
  fixture.sessions.resume(listener, resume, { attempt: 3, access: OPEN_ACCESS, transport: "tcp" });
  fixture.pass(0);
  deepEqual(takeYields(), [firstForX, waiterForY], "a resume repeats the notices, which may have been lost");
});

Deno.test("[P-53] [I-11] a slow holder's buffered yield notices are dropped once their locks end", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const [holder, waiter] = [fixture.open(listener), fixture.open(new RecordingListener())];
  listener.unsentBytes = 1_000_000;
  // Ten locks each get a buffered notice, and all but the last are released.
  for (let id = 1; id <= 10; id++) {
    holder.execute({ id: 2 * id, op: "acquire", names: [`x${id}`], mode: "EX", yield: true });
    fixture.acquire(waiter, id, { name: `x${id}` });
    if (id < 10) holder.execute({ id: 2 * id + 1, op: "release", lock: 2 * id });
  }
  const { table } = fixture.store;
  const lockOf = table.lockOf.bind(table);
  const lastLockId = 20;
  fixture.pass(CATCH_UP_INTERVAL_MS);
  // Any notice that is still buffered would be delivered now.
  table.lockOf = ({ session }) => lockOf({ session, lock: lastLockId });
  listener.effects.length = listener.unsentBytes = 0;
  fixture.pass(CATCH_UP_INTERVAL_MS);
  deepEqual(listener.effects.map((effect) => effect.type === "yield" && effect.name), ["x10"]);
});

Deno.test("[P-53] a resumed holder gets exactly one yield notice for each of many locks", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const holder = fixture.open(listener, GRACE_MS);
  const waiter = fixture.open(new RecordingListener());
  const names = Array.from({ length: 70 }, (_, index) => `x${index}`);
  for (const [index, name] of names.entries()) {
    holder.execute({ id: index + 1, op: "acquire", names: [name], mode: "EX", yield: true });
    fixture.acquire(waiter, index + 1, { name });
  }
  holder.detach(listener);
  const resumed = new RecordingListener();
  // Each message stays unread for a while.
  Object.defineProperty(resumed, "unsentBytes", { get: () => 10_000 * (resumed.effects.length - readCount) });
  let readCount = 0;
  const resume = { session: holder.id, secret: holder.secret?.reveal() ?? "" };
  fixture.sessions.resume(resumed, resume, { attempt: 1_000, access: OPEN_ACCESS, transport: "tcp" });
  for (let round = 0; round < 20; round++) {
    fixture.pass(CATCH_UP_INTERVAL_MS);
    ok(resumed.effects.length - readCount < 30, "the notices stay within the output buffer limit");
    readCount = resumed.effects.length;
  }
  deepEqual(resumed.effects.map((effect) => effect.type === "yield" && effect.name), names);
});

Deno.test("[P-26] errors for a slow reader omit the blockers", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener);
  fixture.acquire(fixture.open(new RecordingListener()), 1);
  const blockedBy = () => {
    const refused = listener.effects.at(-1);
    return refused?.type === "refused" && refused.code === "TIMEOUT" && refused.blockedBy?.length;
  };
  // A reader counts as slow once about half of its 1 MiB output buffer is unsent.
  for (const [unsentBytes, expected] of [[500_000, 1], [600_000, undefined], [0, 1]] as const) {
    listener.unsentBytes = unsentBytes;
    fixture.acquire(session, listener.effects.length + 1, { waitMs: 10 });
    fixture.pass(10);
    equal(blockedBy(), expected);
  }
});

Deno.test("the secret is revealed once and never appears when a session is printed", () => {
  using fixture = new SessionFixture();
  const session = fixture.open(new RecordingListener(), GRACE_MS);
  const shown = () => inspect(session, { depth: 9, showHidden: true }) + JSON.stringify(session.secret);
  ok(!shown().includes("secret of"));
  match(session.secret?.reveal() ?? "", /^secret of /);
  equal(session.secret?.reveal(), undefined);
  ok(!shown().includes("secret of"));
});

const MINIMUM_HOLD_MS = 60_000;

function acquire(
  session: Session,
  request: number,
  overrides: Partial<Extract<Command, { op: "acquire" }>> = {},
): void {
  session.execute({ id: request, op: "acquire", names: ["x"], mode: "EX", ...overrides });
}

/** Counts the sessions that exist only for a minimum hold. */
function keptCount({ store }: SessionFixture): number {
  return [...store.table.sessions.keys()].filter(isKeptSession).length;
}

/** Summarizes the last effect received. */
function last({ effects }: RecordingListener): string {
  const effect = effects.at(-1);
  return effect?.type === "refused" ? effect.code : effect?.type ?? "nothing";
}

/** The ways in which a holder can give up its lock. */
const ENDS: Readonly<Record<string, (session: Session, listener: RecordingListener) => void>> = {
  "releases it": (session) => session.execute({ id: 3, op: "release", lock: 1 }),
  "cancels its acquire": (session) => session.execute({ id: 3, op: "cancel", request: 1 }),
  "loses its connection": (session, listener) => session.detach(listener),
  "says bye": (session) => session.end(),
};

for (const [how, end] of Object.entries(ENDS)) {
  Deno.test(`[P-59] [P-100] the minimum hold applies when the holder ${how}, and the next holder gets the value`, () => {
    using fixture = new SessionFixture();
    const [listener, successor] = [new RecordingListener(), new RecordingListener()];
    const session = fixture.open(listener);
    acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
    session.execute({ id: 2, op: "set", lock: 1, value: "page 7" });
    end(session, listener);
    const isReleased = session.state === "open";
    session.end();
    acquire(fixture.open(successor), 1);
    fixture.pass(MINIMUM_HOLD_MS - 1);
    deepEqual(successor.effectTypes, []);
    fixture.pass(1);
    const [grant] = successor.effects;
    deepEqual(grant?.type === "granted" && grant.fenced[0].value, { text: "page 7", valid: isReleased });
    deepEqual([keptCount(fixture), fixture.store.table.lockCount], [0, 1]);
  });
}

Deno.test("[P-100] a lock is released immediately once its minimum hold has elapsed", () => {
  using fixture = new SessionFixture();
  const [listener, successor] = [new RecordingListener(), new RecordingListener()];
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  acquire(fixture.open(successor), 1);
  fixture.pass(MINIMUM_HOLD_MS);
  deepEqual(successor.effectTypes, []);
  session.execute({ id: 2, op: "release", lock: 1 });
  deepEqual([listener.effectTypes, successor.effectTypes], [["granted", "released"], ["granted"]]);
});

Deno.test("[P-100] a lock cannot be converted to NL during its minimum hold", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  session.execute({ id: 2, op: "convert", lock: 1, mode: "NL" });
  equal(last(listener), "BAD_REQUEST");
  session.execute({ id: 3, op: "convert", lock: 1, mode: "PR" });
  equal(last(listener), "converted");
  fixture.pass(MINIMUM_HOLD_MS);
  session.execute({ id: 4, op: "convert", lock: 1, mode: "NL" });
  equal(last(listener), "converted");
});

Deno.test("[P-100] a kept lock appears released to its former holder", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  session.execute({ id: 2, op: "release", lock: 1 });
  const commands: (() => void)[] = [
    () => session.execute({ id: 3, op: "release", lock: 1 }),
    () => session.execute({ id: 4, op: "renew", lock: 1, ttl: 1_000 }),
    () => session.execute({ id: 5, op: "convert", lock: 1, mode: "PR", wait: 0 }),
    () => session.execute({ id: 6, op: "verify", lock: 1 }),
    () => session.execute({ id: 7, op: "set", lock: 1, value: "late" }),
    () => acquire(session, 1, { atLeast: MINIMUM_HOLD_MS }),
  ];
  for (const send of commands) {
    send();
    equal(last(listener), "NOT_HELD");
  }
  fixture.pass(MINIMUM_HOLD_MS);
  equal(fixture.store.table.lockCount, 0);
  equal(listener.effects.length, 2 + commands.length);
});

for (const how of ["releases it", "cancels its acquire"]) {
  Deno.test(`[P-100] a pending conversion is cancelled when the holder ${how}, leaving the kept lock as is`, () => {
    using fixture = new SessionFixture();
    const [listener, other] = [new RecordingListener(), new RecordingListener()];
    const session = fixture.open(listener);
    const reader = fixture.open(other);
    acquire(session, 1, { mode: "CR", atLeast: MINIMUM_HOLD_MS });
    acquire(reader, 1, { mode: "CR" });
    session.execute({ id: 2, op: "convert", lock: 1, mode: "EX" });
    // Refused because a conversion is already pending.
    session.execute({ id: 3, op: "convert", lock: 1, mode: "PR" });
    if (how === "releases it") session.execute({ id: 4, op: "release", lock: 1 });
    else session.execute({ id: 4, op: "cancel", request: 1 });
    const refused = listener.effects.flatMap((effect) => effect.type === "refused" ? [effect.request] : []);
    deepEqual(refused, [3, 2]);
    reader.execute({ id: 2, op: "release", lock: 1 });
    acquire(reader, 3, { mode: "CR", wait: 0 });
    equal(last(other), "granted");
  });
}

Deno.test("[P-100] a session with a kept lock loses its other locks and waits when it ends, and its value is invalid", () => {
  using fixture = new SessionFixture();
  const [listener, other, successor] = [
    new RecordingListener(),
    new RecordingListener(),
    new RecordingListener(),
  ];
  const holder = fixture.open(other);
  acquire(holder, 1, { names: ["held"] });
  const session = fixture.open(listener);
  // The session has a minimum hold on x, a plain lock on y, and a wait.
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  acquire(session, 2, { names: ["y"] });
  acquire(session, 3, { names: ["held"] });
  session.execute({ id: 4, op: "set", lock: 1, value: "half" });
  session.detach(listener);
  acquire(holder, 5, { names: ["y"], wait: 0 });
  equal(last(other), "granted");
  deepEqual(fixture.store.table.waiterCount, 0);
  fixture.pass(MINIMUM_HOLD_MS);
  acquire(fixture.open(successor), 1);
  const [grant] = successor.effects;
  deepEqual(grant?.type === "granted" && grant.fenced[0].value, { text: "half", valid: false });
});

Deno.test("[P-100] a break overrides the minimum hold, but a renewal cannot shorten it", () => {
  using fixture = new SessionFixture();
  const [listener, successor] = [new RecordingListener(), new RecordingListener()];
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS, ttl: MINIMUM_HOLD_MS });
  session.execute({ id: 2, op: "renew", lock: 1, ttl: 100 });
  // Long after the renewed TTL of 100 ms, the lock still has its original minimum hold.
  fixture.pass(MINIMUM_HOLD_MS - 1);
  const [grant] = listener.effects;
  const token = grant?.type === "granted" ? grant.fenced[0].token : 0;
  session.execute({ id: 3, op: "release", lock: 1 });
  const next = fixture.open(successor);
  next.execute({ id: 1, op: "who", name: "x" });
  const [described] = successor.effects;
  const [party] = described?.type === "described" ? described.state.held : [];
  equal(party?.keptUntil, (party?.since ?? 0) + MINIMUM_HOLD_MS);
  next.execute({ id: 2, op: "break", name: "x", token, reason: "now" });
  acquire(next, 3, { wait: 0 });
  equal(last(successor), "granted");
  equal(last(listener), "released");
});

Deno.test("[P-100] a drain does not wait for kept locks", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener, 10_000);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  fixture.sessions.drain.begin(30_000, { isFinal: false });
  equal(fixture.sessions.drain.isComplete(), false);
  session.execute({ id: 2, op: "release", lock: 1 });
  equal(fixture.sessions.drain.isComplete(), true);
  equal(fixture.store.table.lockCount, 1);
});

Deno.test("[P-100] a drain still waits for a held lock after the session's kept lock is broken", () => {
  using fixture = new SessionFixture();
  const [listener, other] = [new RecordingListener(), new RecordingListener()];
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS });
  const [grant] = listener.effects;
  const token = grant?.type === "granted" ? grant.fenced[0].token : 0;
  session.execute({ id: 2, op: "release", lock: 1 });
  acquire(session, 3, { names: ["y"] });
  const breaker = fixture.open(other);
  breaker.execute({ id: 1, op: "break", name: "x", token, reason: "now" });
  breaker.end();
  fixture.sessions.drain.begin(30_000, { isFinal: false });
  equal(fixture.sessions.drain.isComplete(), false);
  deepEqual([keptCount(fixture), fixture.store.table.lockCount], [0, 1]);
});

Deno.test("[P-100] minimum holds are limited by graceMsMax, also in a renewal", () => {
  using fixture = new SessionFixture({ graceMsMax: MINIMUM_HOLD_MS });
  const listener = new RecordingListener();
  const session = fixture.open(listener);
  acquire(session, 1, { atLeast: MINIMUM_HOLD_MS + 1 });
  equal(last(listener), "LIMIT");
  acquire(session, 2, { atLeast: MINIMUM_HOLD_MS });
  session.execute({ id: 3, op: "renew", lock: 2, atLeast: MINIMUM_HOLD_MS + 1 });
  equal(last(listener), "LIMIT");
});

for (const atLeast of [0, 1_000, MINIMUM_HOLD_MS]) {
  Deno.test(`[P-100] a renewal replaces the minimum hold by one of ${atLeast} ms from now`, () => {
    using fixture = new SessionFixture();
    const session = fixture.open(new RecordingListener());
    acquire(session, 1, { atLeast: MINIMUM_HOLD_MS, ttl: MINIMUM_HOLD_MS });
    fixture.pass(5_000);
    session.execute({ id: 2, op: "renew", lock: 1, atLeast });
    session.execute({ id: 3, op: "release", lock: 1 });
    if (atLeast > 0) {
      fixture.pass(atLeast - 1);
      equal(fixture.store.table.lockCount, 1, "the name is locked until the new minimum hold ends");
      fixture.pass(1);
    }
    deepEqual([keptCount(fixture), fixture.store.table.lockCount], [0, 0]);
  });
}

Deno.test("[P-90] [P-100] kept locks count against their account's quota, and do not starve others", () => {
  using fixture = new SessionFixture({ locksMax: 20 });
  const [greedy, polite] = [new RecordingListener(), new RecordingListener()];
  const eve = fixture.open(greedy, 0, new PartialAccess("eve", "acquire:*"));
  // Eve releases each lock at once, but the minimum holds fill her quota.
  for (let id = 1; id < 50; id += 2) {
    acquire(eve, id, { mode: "PR", atLeast: MINIMUM_HOLD_MS });
    eve.execute({ id: id + 1, op: "release", lock: id });
  }
  acquire(eve, 52, { names: ["y"], atLeast: MINIMUM_HOLD_MS });
  equal(last(greedy), "LIMIT");
  acquire(fixture.open(polite, 0, new PartialAccess("ana", "acquire:*")), 1, {
    names: ["y"],
    atLeast: MINIMUM_HOLD_MS,
  });
  equal(last(polite), "granted");
  fixture.pass(MINIMUM_HOLD_MS);
  acquire(eve, 53, { names: ["z"], atLeast: MINIMUM_HOLD_MS });
  equal(last(greedy), "granted");
});

/** Delays the store's responses to `who`, as an NFS worker does. Returns a function that emits them. */
function delayQueries({ store }: SessionFixture): () => void {
  const who = store.who.bind(store);
  const delayed: Parameters<typeof who>[] = [];
  store.who = (...query) => void delayed.push(query);
  return () => delayed.splice(0).forEach((query) => who(...query));
}

for (const isQueryOnly of [false, true]) {
  Deno.test(`[P-51] a ${isQueryOnly ? "query session" : "client"} cannot prolong a drain with new requests`, () => {
    using fixture = new SessionFixture();
    const [{ sessions }, respond] = [fixture, delayQueries(fixture)];
    if (isQueryOnly) sessions.drain.begin(30_000, { isFinal: false });
    const session = sessions.open(new RecordingListener(), undefined, {
      access: OPEN_ACCESS,
      isQueryOnly,
    })!;
    // The drain waits for the first query, but not for the one sent later.
    session.execute({ id: 1, op: "who", name: "x" });
    sessions.drain.begin(30_000, { isFinal: false });
    equal(sessions.drain.isComplete(), false);
    respond();
    session.execute({ id: 2, op: "who", name: "x" });
    equal(sessions.drain.isComplete(), true);
  });

  Deno.test(`[P-51] a drain waits 7 s for a ${isQueryOnly ? "query session" : "client"} that does not read`, () => {
    using fixture = new SessionFixture();
    const { sessions, timers } = fixture;
    if (isQueryOnly) sessions.drain.begin(30_000, { isFinal: false });
    // The session has one response that is never delivered.
    sessions.open(new RecordingListener(), undefined, { access: OPEN_ACCESS, isQueryOnly })!
      .trackResponse(1);
    sessions.drain.begin(30_000, { isFinal: false });
    equal(sessions.drain.isComplete(), false);
    fixture.pass(6_999);
    deepEqual([sessions.drain.isComplete(), timers.nextMs()], [false, fixture.nowMs + 1]);
    fixture.pass(1);
    equal(sessions.drain.isComplete(), true);
  });
}

const FINAL_RESPONSES = {
  "releases it": "released",
  "cancels its acquire": "cancelled",
};
for (const [how, response] of Object.entries(FINAL_RESPONSES)) {
  Deno.test(`[P-51] a drain responds to the last holder when it ${how}`, () => {
    for (const params of [{}, { atLeast: 5_000 }]) {
      using fixture = new SessionFixture();
      const [listener, sessions] = [new RecordingListener(), fixture.sessions];
      const respond = delayQueries(fixture);
      const session = sessions.open(listener, undefined, { access: OPEN_ACCESS })!;
      acquire(session, 1, params);
      // A cancelled watch must not count as a pending response.
      session.execute({ id: 8, op: "watch", prefix: "y" });
      session.execute({ id: 9, op: "cancel", request: 8 });
      sessions.drain.begin(30_000, { isFinal: false });
      const before = listener.effects.length;
      ENDS[how]!(session, listener);
      session.execute({ id: 4, op: "who", name: "x" });
      equal(sessions.drain.isComplete(), false);
      respond();
      equal(sessions.drain.isComplete(), true);
      deepEqual(
        new Set(listener.effects.slice(before).map(({ type }) => type)),
        new Set([response, "described"]),
      );
    }
  });
}

Deno.test("[P-59] [P-100] a value is valid after the minimum hold if its writer released before exiting", () => {
  using fixture = new SessionFixture();
  const sessions = fixture.sessions;
  const [writer, listener] = [
    sessions.open(new RecordingListener(), undefined, { access: OPEN_ACCESS }),
    new RecordingListener(),
  ];
  // The writer sets a value on two locks, but releases only the first before it exits.
  for (const [index, name] of ["released", "not released"].entries()) {
    writer?.execute({ id: 3 * index + 1, op: "acquire", names: [name], mode: "EX", atLeast: 500 });
    writer?.execute({ id: 3 * index + 2, op: "set", lock: 3 * index + 1, value: name });
  }
  writer?.execute({ id: 9, op: "release", lock: 1 });
  writer?.end();
  fixture.pass(500);
  const successor = sessions.open(listener, undefined, { access: OPEN_ACCESS });
  successor?.execute({ id: 1, op: "acquire", names: ["released"], mode: "EX" });
  successor?.execute({ id: 2, op: "acquire", names: ["not released"], mode: "EX" });
  const values = listener.effects.map((effect) => effect.type === "granted" && effect.fenced[0].value);
  deepEqual(values, [{ text: "released", valid: true }, { text: "not released", valid: false }]);
});
