/**
 * Watches, with simulated lock events, output buffers and time.
 *
 * @module
 */
import { Timers } from "../../../../server/runtime/deadlines.ts";
import fc from "fast-check";
import { deepEqual, equal } from "node:assert/strict";
import { type Access, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { CATCH_UP_INTERVAL_MS, type WatchEffect, Watches } from "../../../../server/session/watches.ts";
import type { LockEvent, SessionId } from "../../../../server/lock/commands.ts";
import { RecordingListener, SessionFixture } from "../../../support/daemon/session_fixture.ts";

const OUTPUT_BYTES_MAX = 1_600;
const A = "a" as SessionId;
const B = "b" as SessionId;

/** A `Watches` instance that records its effects as strings. */
class Fixture {
  readonly unsent = new Map<SessionId, number>();
  readonly accesses = new Map<SessionId, Pick<Access, "allows">>();
  readonly effects: string[] = [];
  readonly listenCalls: boolean[] = [];
  readonly timers = new Timers();
  readonly watches: Watches;

  constructor(watchesPerSessionMax = 16) {
    this.watches = new Watches({
      timers: this.timers,
      limits: { watchesPerSessionMax, outputBytesMax: OUTPUT_BYTES_MAX },
      emit: (effect) => effect.type !== "yield" && this.effects.push(summarize(effect)),
      unsentBytes: (session) => this.unsent.get(session) ?? 0,
      mayRead: (session, name) => (this.accesses.get(session) ?? OPEN_ACCESS).allows("read", name),
      clock: { now: () => 0, wallMs: () => 0 },
      table: {
        sessions: new Map(),
        lockOf: () => undefined,
        resendYieldNotices() {},
        watch: (watcher) => this.listenCalls.push(watcher !== undefined),
      },
    });
  }

  publish(name: string, now = 0, reason?: string): void {
    this.watches.publish(lockEvent(name, reason), now);
    this.watches.checkInvariants();
    this.timers.run(now);
    this.watches.checkInvariants();
  }

  take(): string[] {
    return this.effects.splice(0);
  }
}

function lockEvent(name: string, reason?: string): LockEvent {
  const party = { session: "x", request: 1, mode: "EX", since: 0 } as const;
  return { what: "granted", name, party, ...(reason === undefined ? {} : { reason }) };
}

function summarize(
  effect: WatchEffect | { type: "refused"; session: string; request: number; code: string },
) {
  switch (effect.type) {
    case "watching":
      return `${effect.session}${effect.request} watching`;
    case "refused":
      return `${effect.session}${effect.request} ${effect.code}`;
    case "resync":
      return `${effect.session}${effect.watch} #${effect.seq} resync`;
    case "event": {
      const { session, watch, seq, event: { name, reason = "" } } = effect;
      return `${session}${watch} #${seq} ${name} ${reason}`.trimEnd();
    }
  }
}

Deno.test("[P-55] a watch receives only matching events, in order and numbered", () => {
  const fixture = new Fixture();
  fixture.watches.begin(A, 1, "in/");
  fixture.watches.begin(A, 2, "");
  fixture.watches.begin(B, 1, "in/1");
  fixture.take();
  for (const name of ["in/1", "in", "in/2"]) fixture.publish(name);
  fixture.publish("in/11", 0, "why");
  deepEqual(fixture.effects.filter((line) => line.startsWith("a1")), [
    "a1 #1 in/1",
    "a1 #2 in/2",
    "a1 #3 in/11 why",
  ]);
  deepEqual(fixture.effects.filter((line) => line.startsWith("a2")), [
    "a2 #1 in/1",
    "a2 #2 in",
    "a2 #3 in/2",
    "a2 #4 in/11 why",
  ]);
  deepEqual(fixture.effects.filter((line) => line.startsWith("b1")), ["b1 #1 in/1", "b1 #2 in/11 why"]);
});

Deno.test("store events are enabled only while there is a watch", () => {
  const fixture = new Fixture();
  const { watches } = fixture;
  watches.begin(A, 1, "x");
  watches.begin(B, 1, "x");
  deepEqual(fixture.listenCalls, [true]);
  watches.endSession(A);
  watches.endSession("nobody" as SessionId);
  deepEqual(fixture.listenCalls, [true]);
  watches.end(B, 1);
  deepEqual(fixture.listenCalls, [true, false]);
  fixture.take();
  fixture.publish("x");
  deepEqual(fixture.effects, []);
});

Deno.test("[P-62] a slow session's events are dropped, followed by a resync", () => {
  const fixture = new Fixture();
  const { timers, watches, unsent } = fixture;
  for (const session of [A, B]) watches.begin(session, 1, "");
  fixture.take();
  // Events are dropped above a quarter of the output limit, and resume at a sixteenth.
  unsent.set(A, OUTPUT_BYTES_MAX / 4);
  fixture.publish("at the limit");
  unsent.set(A, OUTPUT_BYTES_MAX / 4 + 1);
  equal(timers.nextMs(), Infinity);
  fixture.publish("over the limit", 1_000);
  unsent.set(A, 0);
  // No event is delivered between the gap and the resync.
  fixture.publish("later", 1_001);
  deepEqual(fixture.take(), [
    "a1 #1 at the limit",
    "b1 #1 at the limit",
    "b1 #2 over the limit",
    "b1 #3 later",
  ]);
  equal(timers.nextMs(), 1_000 + CATCH_UP_INTERVAL_MS);
  unsent.set(A, OUTPUT_BYTES_MAX / 16 + 1);
  timers.run(timers.nextMs() - 1);
  timers.run(timers.nextMs());
  deepEqual(fixture.take(), [], "no resync is sent until the output buffer has drained");
  equal(timers.nextMs(), 1_000 + 2 * CATCH_UP_INTERVAL_MS);
  unsent.set(A, OUTPUT_BYTES_MAX / 16);
  timers.run(timers.nextMs());
  fixture.publish("again", 1_200);
  deepEqual(fixture.take(), ["a1 #2 resync", "b1 #4 again", "a1 #3 again"]);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-62] a detached session is not polled until it resumes", () => {
  const fixture = new Fixture();
  const { timers, watches, unsent } = fixture;
  watches.begin(A, 1, "");
  fixture.take();
  // A detached session reports an infinite backlog.
  unsent.set(A, Infinity);
  fixture.publish("missed", 10);
  equal(timers.nextMs(), Infinity);
  unsent.set(A, 0);
  watches.onResume(A, 20);
  equal(timers.nextMs(), 20);
  timers.run(20);
  deepEqual(fixture.take(), ["a1 #1 resync"]);
});

Deno.test("[P-62] every watch gets a resync when the store misses events", () => {
  const fixture = new Fixture();
  const { timers, watches } = fixture;
  watches.begin(A, 1, "one");
  watches.begin(B, 1, "");
  fixture.take();
  watches.resyncAll(10);
  watches.checkInvariants();
  timers.run(timers.nextMs());
  fixture.publish("one", 100);
  deepEqual(fixture.take(), ["a1 #1 resync", "b1 #1 resync", "b1 #2 one", "a1 #2 one"]);
});

Deno.test("a watch that ends while behind gets no resync", () => {
  const fixture = new Fixture();
  const { timers, watches, unsent } = fixture;
  watches.begin(A, 1, "");
  unsent.set(A, OUTPUT_BYTES_MAX);
  fixture.publish("missed", 0);
  watches.end(A, 1);
  watches.checkInvariants();
  unsent.set(A, 0);
  fixture.take();
  timers.run(1_000);
  deepEqual(fixture.effects, []);
});

Deno.test("[P-87] events are delivered before any later message to the session", () => {
  const fixture = new Fixture();
  const { timers, watches } = fixture;
  watches.begin(A, 1, "");
  watches.begin(B, 1, "");
  fixture.take();
  watches.publish(lockEvent("x"), 0);
  deepEqual(fixture.take(), ["a1 #1 x", "b1 #1 x"]);
  watches.begin(A, 2, "x");
  watches.publish(lockEvent("xy"), 0);
  watches.end(A, 2);
  deepEqual(fixture.take(), ["a2 watching", "a1 #2 xy", "b1 #2 xy", "a2 #1 xy"]);
  timers.run(0);
  deepEqual(fixture.take(), []);
});

Deno.test("[P-55] prefix matching stays correct as watches are added and removed", () => {
  const text = fc.string({ unit: fc.constantFrom("a", "b", "/"), maxLength: 5 });
  const step = fc.record({ what: fc.constantFrom("begin", "end", "publish"), id: fc.nat(15), text });
  fc.assert(fc.property(fc.array(step, { size: "large", maxLength: 100 }), (steps) => {
    const fixture = new Fixture();
    const prefixes = new Map<string, string>();
    for (const { what, id, text } of steps) {
      const session = `s${id}:` as SessionId;
      if (what !== "publish" && prefixes.delete(session)) fixture.watches.endSession(session);
      if (what === "begin") {
        fixture.watches.begin(session, 1, text);
        prefixes.set(session, text);
      }
      fixture.take();
      fixture.publish(text);
      const expected = [...prefixes].filter(([, prefix]) => text.startsWith(prefix)).map(([session]) =>
        session
      );
      deepEqual(fixture.take().map((line) => `${line.split(":")[0]}:`).sort(), expected.sort());
    }
  }));
});

Deno.test("the indexes stay consistent and sequence numbers have no gaps", () => {
  const sessions = [A, B, "c" as SessionId];
  const prefixes = ["", "a", "ab", "b", "abc"];
  const step = fc.record({
    what: fc.constantFrom("begin", "end", "endSession", "publish", "slow", "fast", "tick"),
    session: fc.constantFrom(...sessions),
    id: fc.integer({ min: 1, max: 4 }),
    prefix: fc.constantFrom(...prefixes),
  });
  fc.assert(fc.property(fc.array(step, { maxLength: 60 }), (steps) => {
    const fixture = new Fixture(3);
    const { timers, watches, unsent } = fixture;
    let now = 0;
    const lastSeqByWatch = new Map<string, number>();
    for (const { what, session, id, prefix } of steps) {
      const ended: string[] = [];
      if (what === "begin") watches.begin(session, id, prefix);
      else if (what === "end") watches.end(session, id) && ended.push(`${session}${id}`);
      else if (what === "endSession") {
        watches.endSession(session);
        for (let each = 1; each <= 4; each++) ended.push(`${session}${each}`);
      } else if (what === "publish") watches.publish(lockEvent(`${prefix}x`), now);
      else if (what === "slow") unsent.set(session, OUTPUT_BYTES_MAX);
      else if (what === "fast") unsent.set(session, 0);
      else timers.run(now = Math.min(timers.nextMs(), now + 1_000));
      watches.checkInvariants();
      for (const line of fixture.take()) {
        const [watch = "", seq = ""] = line.split(" ");
        if (!seq.startsWith("#")) continue;
        equal(Number(seq.slice(1)), (lastSeqByWatch.get(watch) ?? 0) + 1);
        lastSeqByWatch.set(watch, Number(seq.slice(1)));
      }
      for (const watch of ended) lastSeqByWatch.delete(watch);
    }
    equal(fixture.listenCalls.at(-1) ?? false, watches.size > 0);
  }));
});

const GRACE_MS = 10_000;

Deno.test("[P-62] a resumed session gets a resync", () => {
  using fixture = new SessionFixture();
  const [listener, firstResume, secondResume] = [
    new RecordingListener(),
    new RecordingListener(),
    new RecordingListener(),
  ];
  const session = fixture.open(listener, GRACE_MS);
  const other = fixture.open(new RecordingListener());
  const secret = session.secret?.reveal() ?? "";
  session.execute({ id: 1, op: "watch", prefix: "x" });
  fixture.acquire(other, 1);
  fixture.pass(0);
  session.detach(listener);
  equal(fixture.timers.nextMs(), fixture.nowMs + GRACE_MS, "a detached watch schedules no timer");
  // The detached watch misses this release.
  other.execute({ id: 2, op: "release", lock: 1 });
  fixture.pass(0);
  fixture.sessions.resume(firstResume, { session: session.id, secret }, {
    attempt: 1,
    access: OPEN_ACCESS,
    transport: "tcp",
  });
  fixture.pass(0);
  fixture.acquire(other, 3);
  fixture.pass(0);
  deepEqual([listener.effectTypes, firstResume.effectTypes], [["watching", "event"], ["resync", "event"]]);
  session.detach(firstResume);
  fixture.sessions.resume(secondResume, { session: session.id, secret }, {
    attempt: 2,
    access: OPEN_ACCESS,
    transport: "tcp",
  });
  fixture.pass(0);
  other.execute({ id: 4, op: "release", lock: 3 });
  fixture.pass(0);
  deepEqual(
    secondResume.effectTypes,
    ["resync", "event"],
    "every resume causes a resync, since events may have been lost",
  );
});

Deno.test("[P-56] a watch is removed however its session ends", () => {
  using fixture = new SessionFixture();
  const { sessions } = fixture;
  const listeners = [new RecordingListener(), new RecordingListener(), new RecordingListener()] as const;
  const [plain, graced, ended] = [
    fixture.open(listeners[0]),
    fixture.open(listeners[1], GRACE_MS),
    fixture.open(listeners[2], GRACE_MS),
  ];
  for (const session of [plain, graced, ended]) session.execute({ id: 1, op: "watch", prefix: "" });
  equal(sessions.watches.size, 3);
  plain.detach(listeners[0]);
  equal(sessions.watches.size, 2);
  ended.end();
  equal(sessions.watches.size, 1);
  graced.detach(listeners[1]);
  equal(sessions.watches.size, 1);
  fixture.pass(GRACE_MS);
  equal(sessions.watches.size, 0);
  sessions.watches.checkInvariants();
});

Deno.test("[P-31] cancel ends both a watch and an acquire that share an id", () => {
  using fixture = new SessionFixture();
  const listener = new RecordingListener();
  const session = fixture.open(listener);
  session.execute({ id: 5, op: "watch", prefix: "none of these" });
  // Sharing an id violates the protocol, but a confirmed cancel must still rule out a grant.
  fixture.acquire(session, 5);
  session.execute({ id: 6, op: "cancel", request: 5 });
  deepEqual([fixture.sessions.watches.size, fixture.store.table.lockCount], [0, 0]);
  session.execute({ id: 7, op: "watch", prefix: "" });
  session.execute({ id: 8, op: "cancel", request: 7 });
  session.execute({ id: 9, op: "cancel", request: 7 });
  deepEqual(listener.effectTypes, ["watching", "granted", "cancelled", "watching", "cancelled", "cancelled"]);
});

Deno.test("[P-82] a slow watch gets no resync for a name that it may not read", () => {
  const fixture = new Fixture();
  // Both sessions are slow, but only B may read the name and so misses an event.
  fixture.accesses.set(A, { allows: (_permission, name) => name !== "secret" });
  for (const session of [A, B]) {
    fixture.watches.begin(session, 1, "");
    fixture.unsent.set(session, OUTPUT_BYTES_MAX);
  }
  fixture.take();
  fixture.publish("secret");
  fixture.unsent.clear();
  fixture.timers.run(CATCH_UP_INTERVAL_MS);
  deepEqual(fixture.take(), ["b1 #1 resync"]);
});
