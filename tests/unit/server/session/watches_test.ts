/**
 * Watches, with simulated lock events, output buffers and time.
 *
 * @module
 */
import { ChurnMap } from "../../../../server/runtime/churn_map.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import fc from "fast-check";
import { deepEqual, equal } from "node:assert/strict";
import { type Access, OPEN_ACCESS } from "../../../../server/auth/access.ts";
import { CATCH_UP_INTERVAL_MS, type WatchEffect, Watches } from "../../../../server/session/watches.ts";
import type { LockEvent, Refused, SessionId } from "../../../../server/lock/commands.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";

const OUTPUT_BYTES_MAX = 1_600;
const A = "a" as SessionId;
const B = "b" as SessionId;

/** A `Watches` instance that records its effects as strings. */
class Fixture {
  readonly unsent = new Map<SessionId, number>();
  readonly accesses = new Map<SessionId, Pick<Access, "allows">>();
  readonly effects: string[] = [];
  /** Each time that the table was told to start or stop building events. */
  readonly tableCalls: ("start" | "stop")[] = [];
  readonly timers = new Timers();
  readonly watches: Watches;
  readonly #labels = new Map<number, string>();
  #lastId = 0;

  constructor(watchesPerSessionMax = 16) {
    this.watches = new Watches({
      timers: this.timers,
      limits: { watchesPerSessionMax, outputBytesMax: OUTPUT_BYTES_MAX },
      emit: (effect) => effect.type !== "yield" && this.effects.push(this.#summarize(effect)),
      unsentBytes: (session) => this.unsent.get(session) ?? 0,
      mayRead: (session, name) => (this.accesses.get(session) ?? OPEN_ACCESS).allows("read", name),
      clock: { now: () => 0, wallMs: () => 0 },
      table: {
        sessions: new ChurnMap(),
        lockOf: () => undefined,
        resendYieldNotices() {},
        watch: (watcher) => this.tableCalls.push(watcher ? "start" : "stop"),
      },
    });
  }

  /** Starts a watch, and returns its id. In effects, the watch appears as its session and prefix: `a:in/`. */
  begin(session: SessionId, prefix = ""): number {
    const id = ++this.#lastId;
    this.#labels.set(id, `${session}:${prefix}`);
    this.watches.begin(session, id, { prefix });
    equal(this.effects.pop(), `${session}:${prefix} watching`);
    return id;
  }

  publish(name: string, now = 0, reason?: string): void {
    this.watches.publish(lockEvent(name, reason), now);
    this.watches.checkInvariants();
    this.timers.run(now);
    this.watches.checkInvariants();
  }

  eventsOf(label: string): string[] {
    return this.effects.filter((line) => line.startsWith(`${label} `)).map((line) =>
      line.slice(label.length + 1)
    );
  }

  take(): string[] {
    return this.effects.splice(0);
  }

  #summarize(effect: WatchEffect | Refused): string {
    const id = "watch" in effect ? effect.watch : effect.request;
    const label = this.#labels.get(id) ?? `${effect.session}${id}`;
    switch (effect.type) {
      case "watching":
        return `${label} watching`;
      case "refused":
        return `${label} ${effect.code}`;
      case "resync":
        return `${label} #${effect.seq} resync`;
      case "event":
        return `${label} #${effect.seq} ${effect.event.name} ${effect.event.reason ?? ""}`.trimEnd();
    }
  }
}

function lockEvent(name: string, reason?: string): LockEvent {
  const party = { session: "x", request: 1, mode: "EX", since: 0 } as const;
  return { what: "granted", name, party, ...(reason === undefined ? {} : { reason }) };
}

Deno.test("[P-55] a watch receives only matching events, in order and numbered", () => {
  const fixture = new Fixture();
  fixture.begin(A, "in/");
  fixture.begin(A, "");
  fixture.begin(B, "in/1");

  fixture.publish("in/1");
  fixture.publish("in");
  fixture.publish("in/2");
  fixture.publish("in/11", 0, "why");

  deepEqual(fixture.eventsOf("a:in/"), ["#1 in/1", "#2 in/2", "#3 in/11 why"]);
  deepEqual(fixture.eventsOf("a:"), ["#1 in/1", "#2 in", "#3 in/2", "#4 in/11 why"]);
  deepEqual(fixture.eventsOf("b:in/1"), ["#1 in/1", "#2 in/11 why"]);
});

Deno.test("the lock table builds events only while there is a watch", () => {
  const fixture = new Fixture();
  fixture.begin(A, "x");
  const lastWatch = fixture.begin(B, "x");
  deepEqual(fixture.tableCalls, ["start"]);

  fixture.watches.endSession(A);
  fixture.watches.endSession("nobody" as SessionId);
  deepEqual(fixture.tableCalls, ["start"]);

  fixture.watches.end(B, lastWatch);
  deepEqual(fixture.tableCalls, ["start", "stop"]);
  fixture.publish("x");
  deepEqual(fixture.effects, []);
});

Deno.test("[P-62] a slow session's events are dropped, followed by a resync", () => {
  const fixture = new Fixture();
  const { timers, unsent } = fixture;
  fixture.begin(A);
  fixture.begin(B);

  // Events are dropped above a quarter of the output limit.
  unsent.set(A, OUTPUT_BYTES_MAX / 4);
  fixture.publish("at the limit");
  deepEqual(fixture.take(), ["a: #1 at the limit", "b: #1 at the limit"]);
  unsent.set(A, OUTPUT_BYTES_MAX / 4 + 1);
  equal(timers.nextMs(), Infinity);
  fixture.publish("over the limit", 1_000);
  deepEqual(fixture.take(), ["b: #2 over the limit"]);

  // No event is delivered between the gap and the resync.
  unsent.set(A, 0);
  fixture.publish("later", 1_001);
  deepEqual(fixture.take(), ["b: #3 later"]);
  equal(timers.nextMs(), 1_000 + CATCH_UP_INTERVAL_MS);

  // The resync waits until at most a sixteenth is unsent.
  unsent.set(A, OUTPUT_BYTES_MAX / 16 + 1);
  timers.run(timers.nextMs() - 1);
  timers.run(timers.nextMs());
  deepEqual(fixture.take(), []);
  equal(timers.nextMs(), 1_000 + 2 * CATCH_UP_INTERVAL_MS);
  unsent.set(A, OUTPUT_BYTES_MAX / 16);
  timers.run(timers.nextMs());
  fixture.publish("again", 1_200);
  deepEqual(fixture.take(), ["a: #2 resync", "b: #4 again", "a: #3 again"]);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-62] a detached session is not polled until it resumes", () => {
  const fixture = new Fixture();
  const { timers, watches, unsent } = fixture;
  fixture.begin(A);
  // A detached session reports an infinite backlog.
  unsent.set(A, Infinity);
  fixture.publish("missed", 10);
  equal(timers.nextMs(), Infinity);

  unsent.set(A, 0);
  watches.onResume(A, 20);

  equal(timers.nextMs(), 20);
  timers.run(20);
  deepEqual(fixture.take(), ["a: #1 resync"]);
});

Deno.test("[P-62] every watch gets a resync when the permissions change", () => {
  const fixture = new Fixture();
  const { timers, watches } = fixture;
  fixture.begin(A, "x");
  fixture.begin(B);

  watches.resyncAll(10);
  watches.checkInvariants();
  timers.run(timers.nextMs());
  fixture.publish("x", 100);

  deepEqual(fixture.take(), ["a:x #1 resync", "b: #1 resync", "b: #2 x", "a:x #2 x"]);
});

Deno.test("a watch that ends while behind gets no resync", () => {
  const fixture = new Fixture();
  const { timers, watches, unsent } = fixture;
  const watch = fixture.begin(A);
  unsent.set(A, OUTPUT_BYTES_MAX);
  fixture.publish("missed");

  watches.end(A, watch);
  watches.checkInvariants();
  unsent.set(A, 0);
  timers.run(1_000);

  deepEqual(fixture.effects, []);
});

Deno.test("[P-87] events are delivered before any later message to the session", () => {
  const fixture = new Fixture();
  const { timers, watches } = fixture;
  fixture.begin(A);
  fixture.begin(B);
  watches.publish(lockEvent("x"), 0);
  deepEqual(fixture.take(), ["a: #1 x", "b: #1 x"]);

  const brief = fixture.begin(A, "x");
  watches.publish(lockEvent("xy"), 0);
  watches.end(A, brief);
  deepEqual(fixture.take(), ["a: #2 xy", "b: #2 xy", "a:x #1 xy"]);
  timers.run(0);
  deepEqual(fixture.take(), []);
});

Deno.test("[P-82] a slow watch gets no resync for a name that it may not read", () => {
  const fixture = new Fixture();
  fixture.accesses.set(A, { allows: (_permission, name) => name !== "secret" });
  fixture.begin(A);
  fixture.begin(B);
  fixture.unsent.set(A, OUTPUT_BYTES_MAX);
  fixture.unsent.set(B, OUTPUT_BYTES_MAX);

  fixture.publish("secret");
  fixture.unsent.clear();
  fixture.timers.run(CATCH_UP_INTERVAL_MS);

  deepEqual(fixture.take(), ["b: #1 resync"]);
});

Deno.test("[P-55] prefix matching stays correct as watches are added and removed", () => {
  const text = fc.string({ unit: fc.constantFrom("a", "b", "/"), maxLength: 5 });
  const step = fc.record({ what: fc.constantFrom("begin", "end", "publish"), id: fc.nat(15), text });
  fc.assert(fc.property(fc.array(step, { size: "large", maxLength: 100 }), (steps) => {
    const fixture = new Fixture();
    const prefixes = new Map<SessionId, string>();
    for (const { what, id, text } of steps) {
      const session = `s${id}` as SessionId;
      if (what !== "publish" && prefixes.delete(session)) fixture.watches.endSession(session);
      if (what === "begin") {
        fixture.begin(session, text);
        prefixes.set(session, text);
      }
      fixture.publish(text);
      const notified = fixture.take().map((line) => line.split(":")[0]);
      const matching = [...prefixes.keys()].filter((session) => text.startsWith(prefixes.get(session)!));
      deepEqual(notified.sort(), matching.sort());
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
      if (what === "begin") watches.begin(session, id, { prefix });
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
    equal(fixture.tableCalls.at(-1) === "start", watches.size > 0);
  }));
});

const GRACE_MS = 10_000;

Deno.test("[P-62] every resume causes a resync, because events may have been lost", () => {
  using fixture = new SessionFixture();
  const watcher = fixture.connect({ graceMs: GRACE_MS });
  const holder = fixture.connect();
  watcher.watch("x");
  const firstLock = holder.acquire("x");
  watcher.dropConnection();
  equal(fixture.timers.nextMs(), fixture.nowMs + GRACE_MS, "a detached watch schedules no timer");
  holder.release(firstLock);
  fixture.pass(0);

  const afterMissedEvent = fixture.resume(watcher);
  fixture.pass(0);
  const secondLock = holder.acquire("x");
  deepEqual(watcher.outcomes, ["watching", "event"]);
  deepEqual(afterMissedEvent.outcomes, ["resync", "event"]);

  afterMissedEvent.dropConnection();
  const afterNoEvent = fixture.resume(watcher);
  fixture.pass(0);
  holder.release(secondLock);
  deepEqual(afterNoEvent.outcomes, ["resync", "event"]);
});

Deno.test("[P-56] a watch is removed however its session ends", () => {
  using fixture = new SessionFixture();
  const { watches } = fixture.sessions;
  const withoutGrace = fixture.connect();
  const closing = fixture.connect({ graceMs: GRACE_MS });
  const expiring = fixture.connect({ graceMs: GRACE_MS });
  for (const client of [withoutGrace, closing, expiring]) client.watch("");
  equal(watches.size, 3);

  withoutGrace.dropConnection();
  equal(watches.size, 2);
  closing.session.end();
  equal(watches.size, 1);
  expiring.dropConnection();
  equal(watches.size, 1);
  fixture.pass(GRACE_MS);
  equal(watches.size, 0);
  watches.checkInvariants();
});

Deno.test("[P-31] cancel ends both a watch and an acquire that share an id", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const id = client.watch("other names");
  // Sharing an id violates the protocol, but a confirmed cancel must still rule out a grant.
  client.acquire("x", { id });

  client.cancel(id);

  equal(fixture.sessions.watches.size, 0);
  equal(fixture.table.lockCount, 0);
  deepEqual(client.outcomes, ["watching", "granted", "cancelled"]);
});

Deno.test("[P-31] a repeated cancel of a watch succeeds", () => {
  using fixture = new SessionFixture();
  const client = fixture.connect();
  const watch = client.watch("");

  client.cancel(watch);
  client.cancel(watch);

  deepEqual(client.outcomes, ["watching", "cancelled", "cancelled"]);
});
