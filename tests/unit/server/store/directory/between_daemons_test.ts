/**
 * Several daemons on one directory: the kernel arbitrates between their open file descriptions.
 *
 * @module
 */
// What comes of asking the kernel whether a lock is held, when it cannot be asked.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { LOCK_WRITE } from "../../../../../ffi/file_calls.ts";
import { Libc } from "../../../../../ffi/libc.ts";
import {
  LEAVE_MS,
  NFS_RETRY_MS_MAX,
  NOTE_FRESH_MS,
  RETRY_MS_MAX,
  TURN_MS,
} from "../../../../../server/store/directory/claims.ts";
import {
  NOTE_TEXT_AT,
  readHolderNote,
  VALUE_AT,
  writeHolderNote,
} from "../../../../../server/store/directory/notes.ts";
import { LINE_BYTES, writeLine } from "../../../../../server/store/directory/record.ts";
import type { SessionId } from "../../../../../server/store/store.ts";
import { temporaryDirectory } from "../../../../support/daemon.ts";
import type { CallKind } from "../../../../support/faulty_files.ts";
import { friends } from "../../../../support/lock_model_parts.ts";
// The suite of stores over the local arbiter, and over the one for NFS on local files, with its worker in
// this thread.
import { severalDaemonsSuite } from "../../../../support/several_daemons_suite.ts";
import { slowTest } from "../../../../support/short_run.ts";
import { type BenchDaemon, StoreBench } from "../../../../support/store_bench.ts";

/** Converts lock 1 without a wait; returns the type of the answer, or its code. */
function tryToConvert(bench: StoreBench, daemon: BenchDaemon, mode: Mode): string | undefined {
  const request = 100 + daemon.effects.length;
  daemon.store.convert({ session: "s" as SessionId, request, lock: 1, mode, waitMs: 0 }, bench.nowMs);
  daemon.work();
  const answer = daemon.effects.find((one) => "request" in one && one.request === request);
  return answer?.type === "refused" ? answer.code : answer?.type;
}

/** A new daemon's view on which modes it could be given now. */
function possible(daemon: BenchDaemon, firstId: number): Mode[] {
  return MODES.filter((mode, index) => {
    const granted = daemon.acquire(firstId + index, mode)?.type === "granted";
    if (granted) daemon.release(firstId + index);
    return granted;
  });
}

Deno.test("[P-101] whether work is due is known without a lock, so that who tries keeps nobody out", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  equal(other.store.knownValue("x"), undefined);
  one.grant(1, "EX");
  one.setValue(1, "done");
  deepEqual(other.store.knownValue("x"), { text: "done", valid: false });
  one.release(1);
  for (const { store } of [one, other]) deepEqual(store.knownValue("x"), { text: "done", valid: true });
  // Whoever deletes the file wants the work to be done again.
  Deno.removeSync(bench.path("x.lck"));
  for (const { store } of [one, other]) equal(store.knownValue("x"), undefined);
});

Deno.test("[P-22] two daemons hold all 36 pairs of modes as the matrix says", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  let id = 0;
  for (const held of MODES) {
    for (const wanted of MODES) {
      id++;
      one.grant(id, held);
      const answer = other.acquire(id, wanted);
      equal(answer?.type === "granted", friends(held, wanted), `${wanted} beside ${held}`);
      if (answer?.type === "granted") other.release(id);
      else deepEqual(answer?.type === "refused" && [answer.code, answer.blockedBy], ["BUSY", []]);
      one.release(id);
      [one, other].forEach((daemon) => daemon.check());
    }
  }
  equal(id, 36);
});

Deno.test("[P-13] the locks of a session that had very many are free at once here, and soon at other daemons", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  const names = Array.from({ length: 700 }, (_, index) => `n${index}`);
  names.forEach((name, index) => one.grant(index + 1, "EX", { name }));
  one.end();
  // A claim that was to be given up is not taken for one that is needed.
  one.grant(1, "PR", { name: "n699", session: "next" });
  other.grant(1, "PR", { name: "n699" });
  bench.pass(4);
  names.slice(0, 699).forEach((name, index) => other.grant(index + 2, "EX", { name }));
});

Deno.test("[P-22] a claim that moves between any two sets of modes keeps out exactly what is held", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  let id = 0;
  for (const first of MODES) {
    for (const second of MODES) {
      // Held one after the other (where they conflict the second waits), and together where they may.
      const [a, b] = [++id, ++id];
      one.grant(a, first, { session: "a" });
      const together = one.acquire(b, second, { session: "b", waitMs: Infinity })?.type === "granted";
      equal(together, friends(first, second));
      const both = together ? [first, second] : [first];
      deepEqual(possible(other, id), MODES.filter((mode) => both.every((held) => friends(held, mode))));
      one.release(a, "a");
      ok(one.holds(b, "b"));
      id += 10;
      deepEqual(
        possible(other, id),
        MODES.filter((mode) => friends(second, mode)),
        `${first} then ${second}`,
      );
      one.release(b, "b");
      id += 10;
      deepEqual(possible(other, id), MODES, `after ${first} and ${second}`);
      id += 10;
    }
  }
});

Deno.test("[P-22] a claim stays whole while the stronger of two locks goes and comes", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  let id = 0;
  one.grant(++id, "CR", { session: "reader" });
  for (const mode of ["CW", "PR", "PW", "CW", "PW", "PR"] as const) {
    one.grant(++id, mode, { session: "a" });
    deepEqual(possible(other, id * 100), MODES.filter((wanted) => friends(mode, wanted)), `CR with ${mode}`);
    one.release(id, "a");
    deepEqual(possible(other, id * 100 + 6), MODES.filter((wanted) => wanted !== "EX"), `CR after ${mode}`);
  }
});

Deno.test("[P-24] [P-22] a session waits for a lock of another daemon and gets it soon after its release", () => {
  for (const held of MODES) {
    for (const wanted of MODES.filter((mode) => !friends(held, mode))) {
      using bench = new StoreBench();
      const [one, other] = [bench.daemon(), bench.daemon()];
      const token = one.grant(1, held);
      other.wait(1, wanted);
      bench.pass(200);
      ok(!other.holds(1));
      one.release(1);
      ok(bench.until(() => other.holds(1), RETRY_MS_MAX + 1) <= RETRY_MS_MAX + 1);
      ok((other.grants()[0]?.token ?? 0) > token, `${wanted} after ${held}`);
      bench.pass(100);
      equal(one.nextDueMs - bench.nowMs <= 1_000, true, "nothing but tidying is due");
    }
  }
});

Deno.test("a session gets the lock of a daemon that was killed", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  const token = one.grant(1, "EX");
  other.wait(1, "PR");
  bench.pass(50);
  one.kill();
  bench.until(() => other.holds(1), RETRY_MS_MAX + 1);
  ok((other.grants()[0]?.token ?? 0) > token);
});

Deno.test("[P-23] [P-27] a wait for another daemon ends in time, and leaves nothing behind", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  equal(other.acquire(1, "EX", { waitMs: 300 }), undefined);
  other.wait(2, "PR");
  bench.pass(300);
  const answer = other.answer(1);
  ok(answer?.type === "refused" && answer.code === "TIMEOUT");
  deepEqual(answer.blockedBy?.map((party) => [party.daemon, party.mode]), [["daemon-0", "EX"]]);
  other.store.cancel("s" as never, 9, 2, bench.nowMs);
  one.release(1);
  bench.pass(100);
  deepEqual(other.grants(), []);
  equal(other.nextDueMs - bench.nowMs <= 1_000, true);
  one.grant(2, "EX");
});

Deno.test("[P-13] the end of a session lets another daemon in", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "PR");
  one.grant(2, "CR");
  other.wait(1, "EX");
  one.end();
  bench.until(() => other.holds(1), RETRY_MS_MAX + 1);
});

Deno.test("[P-40] who tells the strongest mode that other daemons hold", () => {
  using bench = new StoreBench();
  const [one, other, third, observer] = [bench.daemon(), bench.daemon(), bench.daemon(), bench.daemon()];
  equal(observer.outside(), null);
  deepEqual(bench.lockFiles(), [], "asking makes no file");
  MODES.forEach((mode, index) => {
    one.grant(index + 1, mode);
    equal(observer.outside(), mode === "NL" ? null : mode);
    equal(one.outside(), null, "a daemon's own locks are not outside of it");
    one.release(index + 1);
    equal(observer.outside(), null);
  });
  let id = 10;
  for (
    const [first, second] of [["CW", "CW"], ["CR", "CW"], ["CR", "PR"], ["PR", "PR"], ["PW", "CR"]] as const
  ) {
    one.grant(++id, first);
    other.grant(id, second);
    third.grant(id, "CR");
    equal(
      observer.outside(),
      MODES[Math.max(MODES.indexOf(first), MODES.indexOf(second))],
      `${first}, ${second}`,
    );
    equal(one.outside(), second, "without its own");
    for (const daemon of [one, other, third]) daemon.release(id);
  }
});

Deno.test("NL needs no lock of the kernel and is granted whatever others hold", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  other.grant(1, "NL");
  equal(one.store.lockCount + other.store.lockCount, 2);
  other.release(1);
});

Deno.test("a daemon that is stopped within a transaction of the ledger delays others, and costs them nothing", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  daemon.grant(1, "CR");
  const fd = bench.libc.open(bench.path(".distrilock/ledger"), "existing");
  equal(bench.libc.tryLock(fd, LOCK_WRITE, 0, 1), 0);
  equal(daemon.refusal(2, "EX", { name: "new" }), "BUSY");
  daemon.wait(3, "EX", { name: "new" });
  bench.pass(3);
  ok(!daemon.holds(3) && daemon.holds(1));
  bench.libc.close(fd);
  bench.until(() => daemon.holds(3), RETRY_MS_MAX + 1);
  daemon.check();
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`a try is told when a stopped daemon keeps the ledger, and does not block its own (${over})`, () => {
    using bench = new StoreBench();
    const daemon = bench.daemon({ over });
    daemon.grant(1, "CR");
    const fd = bench.libc.open(bench.path(".distrilock/ledger"), "existing");
    equal(bench.libc.tryLock(fd, LOCK_WRITE, 0, 1), 0);
    equal(daemon.refusal(2, "EX", { name: "new" }), "BUSY");
    bench.pass(1_000);
    daemon.wait(3, "EX", { name: "awaited" });
    const before = daemon.calls.calls;
    const answer = daemon.acquire(4, "EX", { name: "new" });
    ok(answer?.type === "refused");
    equal(answer.code, "STORE_UNAVAILABLE");
    ok(answer.message.endsWith("ledger locked; it may be paused or cut off"), answer.message);
    ok(daemon.calls.calls - before < 20, "the ledger is not waited for");
    bench.libc.close(fd);
    bench.until(() => daemon.holds(3), 1_000);
  });
}

/**
 * Daemons that want the same names all the time take turns.
 *
 * Sessions of one daemon that hold a lock for some ms, again and again, and always have a next request in the
 * queue.
 */
class Crowd {
  readonly #bench: StoreBench;
  readonly #daemon: BenchDaemon;
  readonly #mode: Mode;
  readonly #holdMs: number;
  readonly #people: { readonly session: string; id: number; sinceMs: number }[] = [];
  /** How many locks they had. */
  served = 0;

  constructor(bench: StoreBench, daemon: BenchDaemon, { mode, holdMs = 3, size = 3 }: {
    mode: Mode;
    holdMs?: number;
    size?: number;
  }) {
    [this.#bench, this.#daemon, this.#mode, this.#holdMs] = [bench, daemon, mode, holdMs];
    for (let index = 0; index < size; index++) {
      // Each begins at another moment: with shared locks one of them holds at any time.
      this.#people.push({ session: `${mode}${index}`, id: 0, sinceMs: index - holdMs });
    }
  }

  step(): void {
    for (const person of this.#people) {
      const { session } = person;
      const held = this.#daemon.holds(person.id, session);
      if (held && person.sinceMs < 0) {
        this.served++;
        person.sinceMs = this.#bench.nowMs;
      }
      if (held && this.#bench.nowMs - person.sinceMs >= this.#holdMs) {
        this.#daemon.release(person.id, session);
      }
      if (held && this.#daemon.holds(person.id, session) || this.#waits(person.id, session)) continue;
      this.#daemon.acquire(++person.id, this.#mode, { session, waitMs: Infinity });
      person.sinceMs = this.#daemon.holds(person.id, session) ? this.#bench.nowMs : -1;
      if (person.sinceMs >= 0) this.served++;
    }
  }

  #waits(id: number, session: string): boolean {
    return id > 0 && this.#daemon.answer(id, session) === undefined;
  }
}

function run(bench: StoreBench, crowds: Crowd[], ms: number): void {
  for (let step = 0; step < ms; step++) {
    for (const crowd of crowds) crowd.step();
    bench.pass(1);
  }
}

slowTest("two daemons with endless waiters both keep getting the lock", () => {
  for (const modes of [["EX", "EX"], ["EX", "PR"], ["CW", "PR"], ["PW", "PW"]] as const) {
    using bench = new StoreBench();
    const crowds = modes.map((mode) => new Crowd(bench, bench.daemon(), { mode }));
    for (let round = 0; round < 10; round++) {
      const before = crowds.map((crowd) => crowd.served);
      run(bench, crowds, 4 * (TURN_MS + LEAVE_MS));
      crowds.forEach((crowd, index) => {
        ok(crowd.served > (before[index] ?? 0), `${modes[index]} of ${modes} is served in round ${round}`);
      });
    }
  }
});

slowTest("three daemons with endless waiters all keep getting the lock", () => {
  using bench = new StoreBench();
  const crowds = (["EX", "PW", "EX"] as const).map((mode) => new Crowd(bench, bench.daemon(), { mode }));
  for (let round = 0; round < 5; round++) {
    const before = crowds.map((crowd) => crowd.served);
    run(bench, crowds, 15 * (TURN_MS + LEAVE_MS));
    crowds.forEach((crowd, index) =>
      ok(crowd.served > (before[index] ?? 0), `daemon ${index}, round ${round}`)
    );
  }
});

Deno.test("a client that locks a name again at once lets another daemon go first", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  other.wait(1, "EX");
  // By now it tries rarely.
  bench.pass(200);
  one.release(1);
  one.wait(2, "EX");
  bench.until(() => other.holds(1), RETRY_MS_MAX);
  other.release(1);
  bench.until(() => one.holds(2), LEAVE_MS);
});

Deno.test("readers of two daemons that relieve each other do not starve a writer of a third one", () => {
  using bench = new StoreBench();
  const readers = [bench.daemon(), bench.daemon()].map((daemon) =>
    new Crowd(bench, daemon, { mode: "PR", holdMs: 5 })
  );
  run(bench, readers, 100);
  const writer = bench.daemon();
  for (let id = 1; id <= 5; id++) {
    writer.wait(id, "EX");
    for (let ms = 0; !writer.holds(id); ms++) {
      ok(ms < 2_000, "the writer gets its turn");
      run(bench, readers, 1);
    }
    writer.release(id);
    const before = readers.map((crowd) => crowd.served);
    run(bench, readers, 300);
    readers.forEach((crowd, index) => ok(crowd.served > (before[index] ?? 0), "and the readers go on"));
  }
});

Deno.test("a daemon whose lasting lock is in nobody's way still gives up the rest of its claim in turn", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "CR", { session: "lasting" });
  const crowds = [new Crowd(bench, one, { mode: "PW" }), new Crowd(bench, other, { mode: "PW" })];
  for (let round = 0; round < 10; round++) {
    const before = crowds.map((crowd) => crowd.served);
    run(bench, crowds, 4 * (TURN_MS + LEAVE_MS));
    crowds.forEach((crowd, index) =>
      ok(crowd.served > (before[index] ?? 0), `daemon ${index}, round ${round}`)
    );
  }
  ok(one.holds(1, "lasting"));
});

Deno.test("[P-23] a daemon whose turn is over still grants what is in nobody's way", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "PW");
  bench.pass(2 * TURN_MS);
  other.wait(1, "PR");
  one.wait(2, "PW");
  one.grant(3, "CR", { session: "warm" }); // finds the note, which CR does not conflict with
  one.release(3, "warm");
  one.release(1); // its turn is over: request 2 has to wait
  ok(!one.holds(2));
  one.grant(4, "NL");
  one.grant(5, "CR", { session: "reader" });
  bench.until(() => other.holds(1), 2 * LEAVE_MS);
  other.release(1);
  bench.until(() => one.holds(2), 2 * LEAVE_MS);
});

Deno.test("[P-23] a daemon that must yield keeps granting compatible locks while its holders stay", () => {
  using bench = new StoreBench();
  const [one, other] = [bench.daemon(), bench.daemon()];
  one.grant(1, "CW", { session: "a" });
  bench.pass(2 * TURN_MS);
  other.wait(1, "PR");
  bench.pass(1);
  equal(one.refusal(1, "CW", { session: "b" }), "BUSY", "another CW would keep the PR out for longer");
  one.grant(2, "CR", { session: "b" });
  one.grant(3, "NL", { session: "b" });
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`[P-23] a reader does not join one at another daemon while a writer waits at a third (${over})`, () => {
    using bench = new StoreBench();
    const [one, other, writer] = [bench.daemon({ over }), bench.daemon({ over }), bench.daemon({ over })];
    one.grant(1, "PR");
    writer.wait(1, "EX");
    bench.pass(100);
    other.wait(1, "PR");
    bench.pass(3_000);
    ok(!other.holds(1));
    one.release(1);
    bench.until(() => writer.holds(1) || other.holds(1), 1_000);
    // There is no common queue.
    const [first, second] = writer.holds(1) ? [writer, other] : [other, writer];
    first.release(1);
    bench.until(() => second.holds(1), 1_000);
  });

  for (const reader of ["nowhere", "at its daemon", "at a third daemon"]) {
    for (const newcomers of [0, 1]) {
      Deno.test(`[P-39] a conversion goes before a wait elsewhere for its lock: a reader ${reader}, ${newcomers} behind (${over})`, () => {
        using bench = new StoreBench();
        const [one, writer, third] = [bench.daemon({ over }), bench.daemon({ over }), bench.daemon({ over })];
        one.grant(1, "CR");
        if (reader !== "nowhere") (reader === "at its daemon" ? one : third).grant(2, "PR");
        bench.pass(100);
        writer.wait(1, "EX");
        bench.pass(100);
        if (newcomers) one.wait(3, "PR");
        equal(tryToConvert(bench, one, "PR"), "converted");
        bench.pass(10);
        ok(!one.holds(3));
        one.end();
        third.end();
        bench.until(() => writer.holds(1), 1_000);
      });
    }
  }

  for (const [low, ...waits] of [["CR", "PW"], ["CW", "PR", "CR"], ["PR", "PW", "CR"]] as const) {
    Deno.test(`[P-39] a lock that converts to ${low} and up again leaves a turn to ${waits} elsewhere (${over})`, () => {
      using bench = new StoreBench();
      const [one, other] = [bench.daemon({ over }), bench.daemon({ over })];
      one.grant(1, "EX");
      waits.forEach((mode, index) => other.wait(index + 1, mode));
      bench.pass(100);
      equal(tryToConvert(bench, one, low), "converted");
      equal(tryToConvert(bench, one, "EX"), "BUSY");
      bench.until(() => other.holds(waits.length), 1_000);
    });
  }

  for (const end of ["gives up", "is killed", "leaves a weaker wait behind"]) {
    Deno.test(`[I-15] a daemon whose holder stays yields to a waiter elsewhere until that ${end} (${over})`, () => {
      using bench = new StoreBench();
      const [one, other] = [bench.daemon({ over }), bench.daemon({ over })];
      one.grant(1, "PW");
      bench.pass(100);
      other.wait(1, "EX");
      if (end === "leaves a weaker wait behind") other.wait(1, "PR", { session: "weaker" });
      bench.pass(100);
      one.wait(1, "CR", { session: "next" });
      bench.pass(4_000);
      ok(!one.holds(1, "next"));
      if (end === "is killed") other.kill();
      else other.end();
      bench.until(() => one.holds(1, "next"), over === "nfs" ? 4_000 : 1_000);
    });
  }
}

for (const mode of ["NL", "CR"] as const) {
  Deno.test(`[I-15] on NFS a try in ${mode} is not refused with a stronger one that is under way`, () => {
    using bench = new StoreBench();
    const [one, other] = [bench.daemon({ over: "nfs" }), bench.daemon({ over: "nfs" })];
    one.grant(1, "PW");
    other.grant(1, "EX", { name: "y" });
    const session = "s" as SessionId;
    other.store.acquire({ session, request: 2, names: ["x"], mode: "PR", waitMs: 0 }, bench.nowMs);
    other.grant(3, mode);
    equal(other.answer(2)?.type, "refused");
    equal(one.outside(), mode === "NL" ? null : mode);
  });
}

Deno.test("[P-53] a daemon that has yielded to a wait that is over tells others of its own waits", () => {
  using bench = new StoreBench();
  const [one, other, third] = [bench.daemon(), bench.daemon(), bench.daemon()];
  one.grant(1, "CR");
  bench.pass(2 * TURN_MS);
  third.wait(1, "EX");
  equal(one.refusal(2, "CR"), "BUSY");
  third.end();
  bench.pass(1_000);
  other.grant(1, "PW", { terms: { yieldNotice: true } });
  one.wait(3, "PR");
  bench.until(() => other.effects.some(({ type }) => type === "yield"), 1_000);
});

Deno.test("a note of a daemon that died keeps nobody away for long", () => {
  using bench = new StoreBench();
  const [one, dead] = [bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  dead.wait(1, "EX");
  dead.kill();
  one.release(1);
  one.wait(2, "EX"); // finds the note of somebody who seems to wait
  ok(bench.until(() => one.holds(2), NOTE_FRESH_MS) <= NOTE_FRESH_MS);
  one.release(2);
  bench.pass(NOTE_FRESH_MS);
  one.grant(3, "EX");
});

Deno.test("a wall clock that is set back while a writer waits does not leave it to the readers", () => {
  using bench = new StoreBench();
  const readers = new Crowd(bench, bench.daemon(), { mode: "PR", holdMs: 5 });
  const writer = bench.daemon();
  run(bench, [readers], 1);
  writer.wait(1, "EX"); // its note says when
  bench.wallOffsetMs -= 3_600_000;
  for (let ms = 0; !writer.holds(1); ms++) {
    ok(ms < 1_000, "the writer gets its turn");
    run(bench, [readers], 1);
  }
});

Deno.test("a note that is old keeps nobody away at all", () => {
  using bench = new StoreBench();
  const [one, dead, newcomer] = [bench.daemon(), bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  dead.wait(1, "EX");
  dead.kill();
  bench.pass(NOTE_FRESH_MS + 2);
  one.release(1);
  newcomer.grant(1, "EX");
});

Deno.test("[P-23] a newcomer that finds the note of a daemon that waits does not keep the lock from it", () => {
  using bench = new StoreBench();
  const [one, waiting, newcomer] = [bench.daemon(), bench.daemon(), bench.daemon()];
  one.grant(1, "EX");
  waiting.wait(1, "EX");
  bench.pass(1);
  one.release(1);
  equal(newcomer.refusal(1, "EX"), "BUSY");
  newcomer.grant(2, "NL");
  bench.until(() => waiting.holds(1), RETRY_MS_MAX + 1);
});

const HOLDER = { session: "s1", request: 2, mode: "PR", since: 1_700_000_000_000, token: 7 } as const;

/** A lock file whose record says that 7 was the last token. */
function withFile(check: (libc: Libc, fd: number) => void): void {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const fd = libc.open(`${directory.path}/x.lck`, "create-new");
  const record = new Uint8Array(VALUE_AT);
  writeLine(record.subarray(0, LINE_BYTES), 0, { letter: "T", number: 7, mode: "PR", origin: "d" });
  libc.write(fd, record, 0);
  check(libc, fd);
  libc.close(fd);
}

Deno.test("readHolderNote tells others than its writer who has the token that counts", () =>
  withFile((libc, fd) => {
    equal(readHolderNote(libc, fd, "other"), undefined);
    writeHolderNote(libc, fd, HOLDER, "writer");
    deepEqual(readHolderNote(libc, fd, "other"), HOLDER);
    equal(readHolderNote(libc, fd, "writer"), undefined);
    writeHolderNote(libc, fd, { ...HOLDER, token: 6 }, "writer");
    equal(readHolderNote(libc, fd, "other"), undefined);
  }));

Deno.test("readHolderNote tells the owner and the path of a holder whose texts are too long for the file", () =>
  withFile((libc, fd) => {
    const [owner, path, host] = ["agent 4194304.12345678901", "p".repeat(200), "h".repeat(64)];
    const texts = { client: { name: "first", host }, reason: "r".repeat(256), daemon: `${host}[4194304]` };
    writeHolderNote(libc, fd, { ...HOLDER, ...texts, owner, path }, crypto.randomUUID());
    const holder = readHolderNote(libc, fd, "other");
    deepEqual([holder?.owner, holder?.path], [owner, path]);
  }));

Deno.test("readHolderNote takes nothing for a holder that no client could be told of", () =>
  withFile((libc, fd) => {
    for (
      const text of [
        "{}",
        "{",
        "null",
        JSON.stringify({ ...HOLDER, since: "then" }),
        JSON.stringify([HOLDER]),
      ]
    ) {
      libc.write(fd, new TextEncoder().encode(`${text}\n`), NOTE_TEXT_AT);
      equal(readHolderNote(libc, fd, "other"), undefined, text);
    }
  }));

const FAULTS: readonly [CallKind, number][] = [
  ["open", ERRNO.EMFILE],
  ["open", ERRNO.ENFILE],
  ["open", ERRNO.EACCES],
  ["read", ERRNO.EIO],
  ["status", ERRNO.ENOMEM],
  ["conflicting", ERRNO.ENOLCK],
];

for (const [kind, errno] of FAULTS) {
  Deno.test(`[P-58] verify is refused, and the lock stays, when ${kind} fails with ${errno}`, () => {
    using bench = new StoreBench();
    const [daemon, other] = [bench.daemon(), bench.daemon()];
    const token = daemon.grant(1, "EX");
    daemon.calls.fail({ kind, errno, times: Infinity });
    equal(daemon.verified(1), undefined);
    const said = daemon.effects.at(-1);
    ok(said?.type === "refused");
    equal(said.code, "STORE_UNAVAILABLE");
    daemon.calls.heal();
    deepEqual([daemon.holds(1), other.refusal(1, "EX")], [true, "BUSY"]);
    equal(daemon.verified(1), token);
    deepEqual(daemon.calls.openDescriptors.length, 2, "the ledger and the lock file");
  });
}

severalDaemonsSuite({ title: "on a local directory", options: {}, handOverMs: RETRY_MS_MAX + 1 });
severalDaemonsSuite({
  title: "through workers, on a local directory",
  options: { over: "nfs" },
  handOverMs: NFS_RETRY_MS_MAX + 1,
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`[P-40] who and explain call no name free whose file cannot be read (${over})`, () => {
    for (const [kind, errno] of [["open", "EACCES"], ["read", "EIO"], ["conflicting", "ENOLCK"]] as const) {
      using bench = new StoreBench();
      const [holder, daemon] = [bench.daemon({ over }), bench.daemon({ over })];
      holder.grant(1, "EX");
      daemon.calls.fail({ kind, errno: ERRNO[errno], times: Infinity });
      daemon.store.who("s" as SessionId, 1, "x", bench.nowMs);
      daemon.store.explain("s" as SessionId, 2, "x", bench.nowMs);
      daemon.work();
      equal(daemon.effects.length, 2);
      for (const said of daemon.effects) {
        ok(said.type === "refused" && said.code === "STORE_UNAVAILABLE", `${kind}: ${JSON.stringify(said)}`);
        match(said.message, new RegExp(`^Cannot tell who holds x: its file cannot be read, .*${errno}`));
      }
      daemon.calls.heal();
      equal(daemon.outside(), "EX");
    }
  });
}
