/**
 * Watches, with simulated lock events, output buffers and time.
 *
 * @module
 */
import { Timers } from "../../../../server/runtime/deadlines.ts";
import fc from "fast-check";
import { deepEqual, equal } from "node:assert/strict";
import { type Access, OPEN_ACCESS } from "../../../../server/session/access.ts";
import { CATCH_UP_INTERVAL_MS, type WatchEffect, Watches } from "../../../../server/session/watches.ts";
import type { Happening, SessionId } from "../../../../server/store/store.ts";
import { RecordingListener, SessionBench } from "../../../support/session_bench.ts";

const OUTPUT_BYTES_MAX = 1_600;
const A = "a" as SessionId;
const B = "b" as SessionId;

/** A `Watches` instance that records its effects as strings. */
class Bench {
  readonly unsent = new Map<SessionId, number>();
  readonly accesses = new Map<SessionId, Pick<Access, "allows">>();
  readonly said: string[] = [];
  readonly listens: boolean[] = [];
  readonly timers = new Timers();
  readonly watches: Watches;

  constructor(watchesPerSessionMax = 16) {
    this.watches = new Watches({
      timers: this.timers,
      limits: { watchesPerSessionMax, outputBytesMax: OUTPUT_BYTES_MAX },
      emit: (effect) => effect.type !== "yield" && this.said.push(summarize(effect)),
      unsentBytes: (session) => this.unsent.get(session) ?? 0,
      accessOf: (session) => this.accesses.get(session) ?? OPEN_ACCESS,
      resendYieldNotices: () => {},
      store: { holdingOf: () => undefined, locksOf: () => 0 },
      listen: (isWanted) => this.listens.push(isWanted),
    });
  }

  happen(name: string, now = 0, reason?: string): void {
    this.watches.publish(lockEvent(name, reason), now);
    this.watches.checkInvariants();
    this.timers.run(now);
    this.watches.checkInvariants();
  }

  take(): string[] {
    return this.said.splice(0);
  }
}

function lockEvent(name: string, reason?: string): Happening {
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
  const bench = new Bench();
  bench.watches.begin(A, 1, "in/");
  bench.watches.begin(A, 2, "");
  bench.watches.begin(B, 1, "in/1");
  bench.take();
  for (const name of ["in/1", "in", "in/2"]) bench.happen(name);
  bench.happen("in/11", 0, "why");
  deepEqual(bench.said.filter((word) => word.startsWith("a1")), [
    "a1 #1 in/1",
    "a1 #2 in/2",
    "a1 #3 in/11 why",
  ]);
  deepEqual(bench.said.filter((word) => word.startsWith("a2")), [
    "a2 #1 in/1",
    "a2 #2 in",
    "a2 #3 in/2",
    "a2 #4 in/11 why",
  ]);
  deepEqual(bench.said.filter((word) => word.startsWith("b1")), ["b1 #1 in/1", "b1 #2 in/11 why"]);
});

Deno.test("store events are enabled only while there is a watch", () => {
  const bench = new Bench();
  const { watches } = bench;
  watches.begin(A, 1, "x");
  watches.begin(B, 1, "x");
  deepEqual(bench.listens, [true]);
  watches.endSession(A);
  watches.endSession("nobody" as SessionId);
  deepEqual(bench.listens, [true]);
  watches.end(B, 1);
  deepEqual(bench.listens, [true, false]);
  bench.take();
  bench.happen("x");
  deepEqual(bench.said, []);
});

Deno.test("[P-62] a slow session's events are dropped, followed by a resync", () => {
  const bench = new Bench();
  const { timers, watches, unsent } = bench;
  for (const session of [A, B]) watches.begin(session, 1, "");
  bench.take();
  unsent.set(A, OUTPUT_BYTES_MAX / 4);
  bench.happen("just so much");
  unsent.set(A, OUTPUT_BYTES_MAX / 4 + 1);
  equal(timers.nextMs(), Infinity);
  bench.happen("too much", 1_000);
  unsent.set(A, 0);
  // No event is delivered between the gap and the resync.
  bench.happen("later", 1_001);
  deepEqual(bench.take(), ["a1 #1 just so much", "b1 #1 just so much", "b1 #2 too much", "b1 #3 later"]);
  equal(timers.nextMs(), 1_000 + CATCH_UP_INTERVAL_MS);
  unsent.set(A, OUTPUT_BYTES_MAX / 16 + 1);
  timers.run(timers.nextMs() - 1);
  timers.run(timers.nextMs());
  deepEqual(bench.take(), [], "some of it is still unsent");
  equal(timers.nextMs(), 1_000 + 2 * CATCH_UP_INTERVAL_MS);
  unsent.set(A, OUTPUT_BYTES_MAX / 16);
  timers.run(timers.nextMs());
  bench.happen("again", 1_200);
  deepEqual(bench.take(), ["a1 #2 resync", "b1 #4 again", "a1 #3 again"]);
  equal(timers.nextMs(), Infinity);
});

Deno.test("[P-62] a detached session is not polled until it resumes", () => {
  const bench = new Bench();
  const { timers, watches, unsent } = bench;
  watches.begin(A, 1, "");
  bench.take();
  unsent.set(A, Infinity);
  bench.happen("missed", 10);
  equal(timers.nextMs(), Infinity);
  unsent.set(A, 0);
  watches.onResume(A, 20);
  equal(timers.nextMs(), 20);
  timers.run(20);
  deepEqual(bench.take(), ["a1 #1 resync"]);
});

Deno.test("[P-62] every watch gets a resync when the store misses events", () => {
  const bench = new Bench();
  const { timers, watches } = bench;
  watches.begin(A, 1, "one");
  watches.begin(B, 1, "");
  bench.take();
  watches.missed(10);
  watches.checkInvariants();
  timers.run(timers.nextMs());
  bench.happen("one", 100);
  deepEqual(bench.take(), ["a1 #1 resync", "b1 #1 resync", "b1 #2 one", "a1 #2 one"]);
});

Deno.test("a watch that ends while behind gets no resync", () => {
  const bench = new Bench();
  const { timers, watches, unsent } = bench;
  watches.begin(A, 1, "");
  unsent.set(A, OUTPUT_BYTES_MAX);
  bench.happen("missed", 0);
  watches.end(A, 1);
  watches.checkInvariants();
  unsent.set(A, 0);
  bench.take();
  timers.run(1_000);
  deepEqual(bench.said, []);
});

Deno.test("[P-87] events are delivered before any later message to the session", () => {
  const bench = new Bench();
  const { timers, watches } = bench;
  watches.begin(A, 1, "");
  watches.begin(B, 1, "");
  bench.take();
  watches.publish(lockEvent("x"), 0);
  deepEqual(bench.take(), ["a1 #1 x", "b1 #1 x"]);
  watches.begin(A, 2, "x");
  watches.publish(lockEvent("xy"), 0);
  watches.end(A, 2);
  deepEqual(bench.take(), ["a2 watching", "a1 #2 xy", "b1 #2 xy", "a2 #1 xy"]);
  timers.run(0);
  deepEqual(bench.take(), []);
});

Deno.test("[P-55] prefix matching stays correct as watches are added and removed", () => {
  const text = fc.string({ unit: fc.constantFrom("a", "b", "/"), maxLength: 5 });
  const step = fc.record({ what: fc.constantFrom("begin", "end", "happen"), id: fc.nat(15), text });
  fc.assert(fc.property(fc.array(step, { size: "large", maxLength: 100 }), (steps) => {
    const bench = new Bench();
    const prefixes = new Map<string, string>();
    for (const { what, id, text } of steps) {
      const session = `s${id}:` as SessionId;
      if (what !== "happen" && prefixes.delete(session)) bench.watches.endSession(session);
      if (what === "begin") {
        bench.watches.begin(session, 1, text);
        prefixes.set(session, text);
      }
      bench.take();
      bench.happen(text);
      const wanted = [...prefixes].filter(([, prefix]) => text.startsWith(prefix)).map(([session]) =>
        session
      );
      deepEqual(bench.take().map((word) => `${word.split(":")[0]}:`).sort(), wanted.sort());
    }
  }));
});

Deno.test("the indexes stay consistent and sequence numbers have no gaps", () => {
  const sessions = [A, B, "c" as SessionId];
  const prefixes = ["", "a", "ab", "b", "abc"];
  const step = fc.record({
    what: fc.constantFrom("begin", "end", "endSession", "happen", "slow", "fast", "tick"),
    session: fc.constantFrom(...sessions),
    id: fc.integer({ min: 1, max: 4 }),
    prefix: fc.constantFrom(...prefixes),
  });
  fc.assert(fc.property(fc.array(step, { maxLength: 60 }), (steps) => {
    const bench = new Bench(3);
    const { timers, watches, unsent } = bench;
    let now = 0;
    const seqs = new Map<string, number>();
    for (const { what, session, id, prefix } of steps) {
      const ended: string[] = [];
      if (what === "begin") watches.begin(session, id, prefix);
      else if (what === "end") watches.end(session, id) && ended.push(`${session}${id}`);
      else if (what === "endSession") {
        watches.endSession(session);
        for (let each = 1; each <= 4; each++) ended.push(`${session}${each}`);
      } else if (what === "happen") watches.publish(lockEvent(`${prefix}x`), now);
      else if (what === "slow") unsent.set(session, OUTPUT_BYTES_MAX);
      else if (what === "fast") unsent.set(session, 0);
      else timers.run(now = Math.min(timers.nextMs(), now + 1_000));
      watches.checkInvariants();
      for (const word of bench.take()) {
        const [watch = "", seq = ""] = word.split(" ");
        if (!seq.startsWith("#")) continue;
        equal(Number(seq.slice(1)), (seqs.get(watch) ?? 0) + 1);
        seqs.set(watch, Number(seq.slice(1)));
      }
      for (const watch of ended) seqs.delete(watch);
    }
    equal(bench.listens.at(-1) ?? false, watches.size > 0);
  }));
});

const GRACE_MS = 10_000;

Deno.test("[P-62] a resumed session gets a resync", () => {
  using bench = new SessionBench();
  const [ear, again, third] = [new RecordingListener(), new RecordingListener(), new RecordingListener()];
  const session = bench.open(ear, GRACE_MS);
  const other = bench.open(new RecordingListener());
  const secret = session.secret?.reveal() ?? "";
  session.execute({ id: 1, op: "watch", prefix: "x" });
  bench.acquire(other, 1);
  bench.pass(0);
  session.detach(ear);
  equal(bench.timers.nextMs(), bench.nowMs + GRACE_MS, "nothing is to be done for it meanwhile");
  other.execute({ id: 2, op: "release", lock: 1 });
  bench.pass(0);
  bench.sessions.resume(again, { session: session.id, secret }, {
    attempt: 1,
    access: OPEN_ACCESS,
    transport: "tcp",
  });
  bench.pass(0);
  bench.acquire(other, 3);
  bench.pass(0);
  deepEqual([ear.effectTypes, again.effectTypes], [["watching", "event"], ["resync", "event"]]);
  session.detach(again);
  bench.sessions.resume(third, { session: session.id, secret }, {
    attempt: 2,
    access: OPEN_ACCESS,
    transport: "tcp",
  });
  bench.pass(0);
  other.execute({ id: 4, op: "release", lock: 3 });
  bench.pass(0);
  deepEqual(third.effectTypes, ["resync", "event"], "what was written to the last connection may be lost");
});

Deno.test("[P-56] a watch is removed however its session ends", () => {
  using bench = new SessionBench();
  const { sessions } = bench;
  const ears = [new RecordingListener(), new RecordingListener(), new RecordingListener()] as const;
  const [plain, graced, ended] = [
    bench.open(ears[0]),
    bench.open(ears[1], GRACE_MS),
    bench.open(ears[2], GRACE_MS),
  ];
  for (const session of [plain, graced, ended]) session.execute({ id: 1, op: "watch", prefix: "" });
  equal(sessions.watches.size, 3);
  plain.detach(ears[0]);
  equal(sessions.watches.size, 2);
  ended.end();
  equal(sessions.watches.size, 1);
  graced.detach(ears[1]);
  equal(sessions.watches.size, 1);
  bench.pass(GRACE_MS);
  equal(sessions.watches.size, 0);
  sessions.watches.checkInvariants();
});

Deno.test("[P-31] cancel ends both a watch and an acquire that share an id", () => {
  using bench = new SessionBench();
  const ear = new RecordingListener();
  const session = bench.open(ear);
  session.execute({ id: 5, op: "watch", prefix: "none of these" });
  // Sharing an id violates the protocol, but a confirmed cancel must still rule out a grant.
  bench.acquire(session, 5);
  session.execute({ id: 6, op: "cancel", request: 5 });
  deepEqual([bench.sessions.watches.size, bench.store.lockCount], [0, 0]);
  session.execute({ id: 7, op: "watch", prefix: "" });
  session.execute({ id: 8, op: "cancel", request: 7 });
  session.execute({ id: 9, op: "cancel", request: 7 });
  deepEqual(ear.effectTypes, ["watching", "granted", "cancelled", "watching", "cancelled", "cancelled"]);
});

Deno.test("[P-82] a slow watch gets no resync for a name that it may not read", () => {
  const bench = new Bench();
  bench.accesses.set(A, { allows: (_right, name) => name !== "secret" });
  for (const session of [A, B]) {
    bench.watches.begin(session, 1, "");
    bench.unsent.set(session, OUTPUT_BYTES_MAX);
  }
  bench.take();
  bench.happen("secret");
  bench.unsent.clear();
  bench.timers.run(CATCH_UP_INTERVAL_MS);
  deepEqual(bench.take(), ["b1 #1 resync"]);
});
