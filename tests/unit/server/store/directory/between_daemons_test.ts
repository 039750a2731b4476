/**
 * Several daemons on one directory: the kernel arbitrates between their open file descriptions.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { LOCK_WRITE } from "../../../../../ffi/file_calls.ts";
import { Libc } from "../../../../../ffi/libc.ts";
import {
  NOTE_FRESH_MS,
  RETRY_MS_MAX,
  TIME_SLICE_MS,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { NFS_RETRY_MS_MAX } from "../../../../../server/store/directory/nfs/worker_locks.ts";
import {
  NOTE_TEXT_AT,
  readHolderNote,
  VALUE_AT,
  writeHolderNote,
} from "../../../../../server/store/directory/notes.ts";
import { LINE_BYTES, writeLine } from "../../../../../server/store/format/record.ts";
import type { SessionId } from "../../../../../server/lock/commands.ts";
import { temporaryDirectory } from "../../../../support/daemon.ts";
import type { CallKind } from "../../../../support/faulty_files.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { severalDaemonsSuite } from "../../../../support/several_daemons_suite.ts";
import { slowTest } from "../../../../support/short_run.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";

/** Converts lock 1 without waiting, and returns the response type or error code. */
function tryToConvert(fixture: StoreFixture, daemon: FixtureDaemon, mode: Mode): string | undefined {
  const request = 100 + daemon.effects.length;
  daemon.store.convert({ session: "s" as SessionId, request, lock: 1, mode, waitMs: 0 }, fixture.nowMs);
  daemon.work();
  const response = daemon.effects.find((one) => "request" in one && one.request === request);
  return response?.type === "refused" ? response.code : response?.type;
}

/** Returns the modes that a new daemon could acquire now. */
function grantableModes(daemon: FixtureDaemon, firstId: number): Mode[] {
  return MODES.filter((mode, index) => {
    const granted = daemon.acquire(firstId + index, mode)?.type === "granted";
    if (granted) daemon.release(firstId + index);
    return granted;
  });
}

Deno.test("[P-13] a bulk release takes effect immediately on its daemon, and soon on others", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  const names = Array.from({ length: 700 }, (_, index) => `n${index}`);
  names.forEach((name, index) => one.grant(index + 1, "EX", { name }));
  one.end();
  // A kernel lock queued for release must not be mistaken for one in use.
  one.grant(1, "PR", { name: "n699", session: "next" });
  other.grant(1, "PR", { name: "n699" });
  fixture.pass(4);
  names.slice(0, 699).forEach((name, index) => other.grant(index + 2, "EX", { name }));
});

Deno.test("[P-22] a kernel lock has no gap while the stronger of two locks is released and reacquired", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  let id = 0;
  one.grant(++id, "CR", { session: "reader" });
  // The CR lock stays while stronger locks come and go. The other daemon probes each state.
  for (const mode of ["CW", "PR", "PW", "CW", "PW", "PR"] as const) {
    one.grant(++id, mode, { session: "a" });
    deepEqual(
      grantableModes(other, id * 100),
      MODES.filter((requested) => areCompatible(mode, requested)),
      `CR with ${mode}`,
    );
    one.release(id, "a");
    deepEqual(
      grantableModes(other, id * 100 + 6),
      MODES.filter((requested) => requested !== "EX"),
      `CR after ${mode}`,
    );
  }
});

Deno.test("[P-13] closing a session frees its locks for other daemons", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "PR");
  one.grant(2, "CR");
  other.wait(1, "EX");
  one.end();
  fixture.until(() => other.holds(1), RETRY_MS_MAX + 1);
});

Deno.test("[P-40] who reports the strongest mode held on other daemons", () => {
  using fixture = new StoreFixture();
  const [one, other, third, observer] = [
    fixture.daemon(),
    fixture.daemon(),
    fixture.daemon(),
    fixture.daemon(),
  ];
  equal(observer.external(), null);
  deepEqual(fixture.lockFiles(), [], "a query creates no file");
  MODES.forEach((mode, index) => {
    one.grant(index + 1, mode);
    equal(observer.external(), mode === "NL" ? null : mode);
    equal(one.external(), null, "a daemon's own locks are not external");
    one.release(index + 1);
    equal(observer.external(), null);
  });
  // With several holders, the strongest mode is reported.
  let id = 10;
  for (
    const [first, second] of [["CW", "CW"], ["CR", "CW"], ["CR", "PR"], ["PR", "PR"], ["PW", "CR"]] as const
  ) {
    one.grant(++id, first);
    other.grant(id, second);
    third.grant(id, "CR");
    equal(
      observer.external(),
      MODES[Math.max(MODES.indexOf(first), MODES.indexOf(second))],
      `${first}, ${second}`,
    );
    equal(one.external(), second, "a daemon does not count its own mode");
    for (const daemon of [one, other, third]) daemon.release(id);
  }
});

Deno.test("a daemon paused in a ledger transaction only delays other daemons", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  daemon.grant(1, "CR");
  // Hold the ledger's transaction lock, as a paused daemon would. Only new names need the ledger.
  const fd = fixture.libc.open(fixture.path(".distrilock/ledger"), "existing");
  equal(fixture.libc.tryLock(fd, LOCK_WRITE, 0, 1), 0);
  equal(daemon.refusal(2, "EX", { name: "new" }), "BUSY");
  daemon.wait(3, "EX", { name: "new" });
  fixture.pass(3);
  ok(!daemon.holds(3) && daemon.holds(1));
  fixture.libc.close(fd);
  fixture.until(() => daemon.holds(3), RETRY_MS_MAX + 1);
  daemon.check();
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`a try-lock reports a stuck ledger without blocking its daemon (${over})`, () => {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon({ over });
    daemon.grant(1, "CR");
    // Hold the ledger's transaction lock. This counts as contention at first, and later as a failure.
    const fd = fixture.libc.open(fixture.path(".distrilock/ledger"), "existing");
    equal(fixture.libc.tryLock(fd, LOCK_WRITE, 0, 1), 0);
    equal(daemon.refusal(2, "EX", { name: "new" }), "BUSY");
    fixture.pass(1_000);
    daemon.wait(3, "EX", { name: "awaited" });
    const before = daemon.calls.calls;
    const response = daemon.acquire(4, "EX", { name: "new" });
    ok(response?.type === "refused");
    equal(response.code, "STORE_UNAVAILABLE");
    ok(response.message.endsWith("ledger locked. It may be paused or disconnected."), response.message);
    ok(daemon.calls.calls - before < 20, "the daemon does not spin on the ledger");
    fixture.libc.close(fd);
    fixture.until(() => daemon.holds(3), 1_000);
  });
}

/**
 * Generates constant load for fairness tests: sessions of one daemon that repeatedly hold a lock for a few
 * milliseconds, with the next request always queued.
 */
class LoadGenerator {
  readonly #fixture: StoreFixture;
  readonly #daemon: FixtureDaemon;
  readonly #mode: Mode;
  readonly #holdMs: number;
  readonly #clients: { readonly session: string; id: number; sinceMs: number }[] = [];
  /** The number of grants so far. */
  served = 0;

  constructor(fixture: StoreFixture, daemon: FixtureDaemon, { mode, holdMs = 3, size = 3 }: {
    mode: Mode;
    holdMs?: number;
    size?: number;
  }) {
    [this.#fixture, this.#daemon, this.#mode, this.#holdMs] = [fixture, daemon, mode, holdMs];
    for (let index = 0; index < size; index++) {
      // Stagger the sessions, so that a shared lock always has a holder.
      this.#clients.push({ session: `${mode}${index}`, id: 0, sinceMs: index - holdMs });
    }
  }

  step(): void {
    for (const client of this.#clients) {
      const { session } = client;
      const held = this.#daemon.holds(client.id, session);
      if (held && client.sinceMs < 0) {
        this.served++;
        client.sinceMs = this.#fixture.nowMs;
      }
      if (held && this.#fixture.nowMs - client.sinceMs >= this.#holdMs) {
        this.#daemon.release(client.id, session);
      }
      if (held && this.#daemon.holds(client.id, session) || this.#waits(client.id, session)) continue;
      this.#daemon.acquire(++client.id, this.#mode, { session, waitMs: Infinity });
      client.sinceMs = this.#daemon.holds(client.id, session) ? this.#fixture.nowMs : -1;
      if (client.sinceMs >= 0) this.served++;
    }
  }

  #waits(id: number, session: string): boolean {
    return id > 0 && this.#daemon.responseTo(id, session) === undefined;
  }
}

function run(fixture: StoreFixture, loads: LoadGenerator[], ms: number): void {
  for (let step = 0; step < ms; step++) {
    for (const load of loads) load.step();
    fixture.pass(1);
  }
}

slowTest("two daemons with endless waiters both keep getting the lock", () => {
  for (const modes of [["EX", "EX"], ["EX", "PR"], ["CW", "PR"], ["PW", "PW"]] as const) {
    using fixture = new StoreFixture();
    const loads = modes.map((mode) => new LoadGenerator(fixture, fixture.daemon(), { mode }));
    for (let round = 0; round < 10; round++) {
      const before = loads.map((load) => load.served);
      run(fixture, loads, 4 * (TIME_SLICE_MS + YIELD_BACKOFF_MS));
      loads.forEach((load, index) => {
        ok(load.served > (before[index] ?? 0), `${modes[index]} of ${modes} is served in round ${round}`);
      });
    }
  }
});

slowTest("three daemons with endless waiters all keep getting the lock", () => {
  using fixture = new StoreFixture();
  const loads = (["EX", "PW", "EX"] as const).map((mode) =>
    new LoadGenerator(fixture, fixture.daemon(), { mode })
  );
  for (let round = 0; round < 5; round++) {
    const before = loads.map((load) => load.served);
    run(fixture, loads, 15 * (TIME_SLICE_MS + YIELD_BACKOFF_MS));
    loads.forEach((load, index) => ok(load.served > (before[index] ?? 0), `daemon ${index}, round ${round}`));
  }
});

Deno.test("a client that relocks immediately yields to a waiting daemon", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX");
  other.wait(1, "EX");
  // The waiter's backoff has grown by now.
  fixture.pass(200);
  one.release(1);
  one.wait(2, "EX");
  fixture.until(() => other.holds(1), RETRY_MS_MAX);
  other.release(1);
  fixture.until(() => one.holds(2), YIELD_BACKOFF_MS);
});

Deno.test("overlapping readers on two daemons do not starve a writer on a third", () => {
  using fixture = new StoreFixture();
  const readers = [fixture.daemon(), fixture.daemon()].map((daemon) =>
    new LoadGenerator(fixture, daemon, { mode: "PR", holdMs: 5 })
  );
  run(fixture, readers, 100);
  const writer = fixture.daemon();
  for (let id = 1; id <= 5; id++) {
    writer.wait(id, "EX");
    for (let ms = 0; !writer.holds(id); ms++) {
      ok(ms < 2_000, "the writer is granted within 2 s");
      run(fixture, readers, 1);
    }
    writer.release(id);
    const before = readers.map((load) => load.served);
    run(fixture, readers, 300);
    readers.forEach((load, index) =>
      ok(load.served > (before[index] ?? 0), "the readers are served after the writer")
    );
  }
});

Deno.test("a daemon with a long-lived compatible lock still yields the rest of its kernel lock", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "CR", { session: "lasting" });
  const loads = [
    new LoadGenerator(fixture, one, { mode: "PW" }),
    new LoadGenerator(fixture, other, { mode: "PW" }),
  ];
  for (let round = 0; round < 10; round++) {
    const before = loads.map((load) => load.served);
    run(fixture, loads, 4 * (TIME_SLICE_MS + YIELD_BACKOFF_MS));
    loads.forEach((load, index) => ok(load.served > (before[index] ?? 0), `daemon ${index}, round ${round}`));
  }
  ok(one.holds(1, "lasting"));
});

Deno.test("[P-23] a daemon past its time slice still grants locks that block no waiter", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "PW");
  fixture.pass(2 * TIME_SLICE_MS);
  other.wait(1, "PR");
  one.wait(2, "PW");
  one.grant(3, "CR", { session: "warm" }); // Reads the wait note, which does not conflict with CR.
  one.release(3, "warm");
  one.release(1); // The time slice has ended, so request 2 must wait.
  ok(!one.holds(2));
  one.grant(4, "NL");
  one.grant(5, "CR", { session: "reader" });
  fixture.until(() => other.holds(1), 2 * YIELD_BACKOFF_MS);
  other.release(1);
  fixture.until(() => one.holds(2), 2 * YIELD_BACKOFF_MS);
});

Deno.test("[P-23] a daemon that must yield keeps granting compatible locks while its holders stay", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "CW", { session: "a" });
  // The daemon's time slice is over when the remote waiter arrives.
  fixture.pass(2 * TIME_SLICE_MS);
  other.wait(1, "PR");
  fixture.pass(1);
  equal(one.refusal(1, "CW", { session: "b" }), "BUSY", "another CW would delay the remote PR");
  one.grant(2, "CR", { session: "b" });
  one.grant(3, "NL", { session: "b" });
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`[P-23] a reader does not join another daemon's reader while a third daemon's writer waits (${over})`, () => {
    using fixture = new StoreFixture();
    const [one, other, writer] = [
      fixture.daemon({ over }),
      fixture.daemon({ over }),
      fixture.daemon({ over }),
    ];
    one.grant(1, "PR");
    writer.wait(1, "EX");
    fixture.pass(100);
    other.wait(1, "PR");
    fixture.pass(3_000);
    ok(!other.holds(1));
    one.release(1);
    fixture.until(() => writer.holds(1) || other.holds(1), 1_000);
    // Daemons do not share a queue.
    const [first, second] = writer.holds(1) ? [writer, other] : [other, writer];
    first.release(1);
    fixture.until(() => second.holds(1), 1_000);
  });

  for (const reader of ["nowhere", "at its daemon", "at a third daemon"]) {
    for (const newcomers of [0, 1]) {
      Deno.test(`[P-39] a conversion overtakes a remote waiter for its lock: a reader ${reader}, ${newcomers} behind (${over})`, () => {
        using fixture = new StoreFixture();
        const [one, writer, third] = [
          fixture.daemon({ over }),
          fixture.daemon({ over }),
          fixture.daemon({ over }),
        ];
        one.grant(1, "CR");
        if (reader !== "nowhere") (reader === "at its daemon" ? one : third).grant(2, "PR");
        fixture.pass(100);
        // The writer waits for the CR lock, so making its conversion wait for the writer would deadlock.
        writer.wait(1, "EX");
        fixture.pass(100);
        if (newcomers) one.wait(3, "PR");
        equal(tryToConvert(fixture, one, "PR"), "converted");
        fixture.pass(10);
        ok(!one.holds(3));
        one.end();
        third.end();
        fixture.until(() => writer.holds(1), 1_000);
      });
    }
  }

  for (const [low, ...waits] of [["CR", "PW"], ["CW", "PR", "CR"], ["PR", "PW", "CR"]] as const) {
    Deno.test(`[P-39] a downgrade to ${low} admits a remote ${waits} before the next upgrade (${over})`, () => {
      using fixture = new StoreFixture();
      const [one, other] = [fixture.daemon({ over }), fixture.daemon({ over })];
      one.grant(1, "EX");
      waits.forEach((mode, index) => other.wait(index + 1, mode));
      fixture.pass(100);
      equal(tryToConvert(fixture, one, low), "converted");
      equal(tryToConvert(fixture, one, "EX"), "BUSY");
      fixture.until(() => other.holds(waits.length), 1_000);
    });
  }

  for (const end of ["gives up", "is killed", "leaves a weaker wait behind"]) {
    Deno.test(`[I-15] a daemon with a remaining holder yields until the remote waiter ${end} (${over})`, () => {
      using fixture = new StoreFixture();
      const [one, other] = [fixture.daemon({ over }), fixture.daemon({ over })];
      one.grant(1, "PW");
      fixture.pass(100);
      other.wait(1, "EX");
      if (end === "leaves a weaker wait behind") other.wait(1, "PR", { session: "weaker" });
      fixture.pass(100);
      // CR is compatible with the local holder, but would delay the remote EX waiter.
      one.wait(1, "CR", { session: "next" });
      fixture.pass(4_000);
      ok(!one.holds(1, "next"));
      if (end === "is killed") other.kill();
      else other.end();
      fixture.until(() => one.holds(1, "next"), over === "nfs" ? 4_000 : 1_000);
    });
  }
}

for (const mode of ["NL", "CR"] as const) {
  Deno.test(`[I-15] on NFS, a try-lock in ${mode} does not fail with a stronger concurrent request`, () => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon({ over: "nfs" }), fixture.daemon({ over: "nfs" })];
    one.grant(1, "PW");
    other.grant(1, "EX", { name: "y" });
    const session = "s" as SessionId;
    // The PR request conflicts with PW, and is still in flight when the weaker request arrives.
    other.store.acquire({ session, request: 2, names: ["x"], mode: "PR", waitMs: 0 }, fixture.nowMs);
    other.grant(3, mode);
    equal(other.responseTo(2)?.type, "refused");
    equal(one.external(), mode === "NL" ? null : mode);
  });
}

Deno.test("[P-53] a daemon writes wait notes again once the waiter it yielded to is gone", () => {
  using fixture = new StoreFixture();
  const [one, other, third] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  one.grant(1, "CR");
  fixture.pass(2 * TIME_SLICE_MS);
  // The first daemon yields to a writer, which then gives up.
  third.wait(1, "EX");
  equal(one.refusal(2, "CR"), "BUSY");
  third.end();
  fixture.pass(1_000);
  // The holder gets a yield notice only if the first daemon writes a wait note.
  other.grant(1, "PW", { params: { yieldNotice: true } });
  one.wait(3, "PR");
  fixture.until(() => other.effects.some(({ type }) => type === "yield"), 1_000);
});

Deno.test("a dead daemon's wait note expires quickly", () => {
  using fixture = new StoreFixture();
  const [one, dead] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX");
  dead.wait(1, "EX");
  dead.kill();
  one.release(1);
  one.wait(2, "EX"); // Defers to the dead daemon's wait note.
  ok(fixture.until(() => one.holds(2), NOTE_FRESH_MS) <= NOTE_FRESH_MS);
  one.release(2);
  fixture.pass(NOTE_FRESH_MS);
  one.grant(3, "EX");
});

Deno.test("a backward clock step does not let readers starve a writer", () => {
  using fixture = new StoreFixture();
  const readers = new LoadGenerator(fixture, fixture.daemon(), { mode: "PR", holdMs: 5 });
  const writer = fixture.daemon();
  run(fixture, [readers], 1);
  writer.wait(1, "EX"); // Writes a wait note with the time before the step.
  fixture.wallOffsetMs -= 3_600_000;
  for (let ms = 0; !writer.holds(1); ms++) {
    ok(ms < 1_000, "the writer is granted within 1 s");
    run(fixture, [readers], 1);
  }
});

Deno.test("a stale wait note is ignored", () => {
  using fixture = new StoreFixture();
  const [one, dead, newcomer] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX");
  dead.wait(1, "EX");
  dead.kill();
  fixture.pass(NOTE_FRESH_MS + 2);
  one.release(1);
  newcomer.grant(1, "EX");
});

Deno.test("[P-23] a new request defers to a daemon that has left a wait note", () => {
  using fixture = new StoreFixture();
  const [one, waiting, newcomer] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX");
  waiting.wait(1, "EX");
  fixture.pass(1);
  one.release(1);
  equal(newcomer.refusal(1, "EX"), "BUSY");
  newcomer.grant(2, "NL");
  fixture.until(() => waiting.holds(1), RETRY_MS_MAX + 1);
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

Deno.test("readHolderNote returns the current token's holder, except to the note's writer", () =>
  withFile((libc, fd) => {
    equal(readHolderNote(libc, fd, "other"), undefined);
    writeHolderNote(libc, fd, HOLDER, "writer");
    deepEqual(readHolderNote(libc, fd, "other"), HOLDER);
    equal(readHolderNote(libc, fd, "writer"), undefined);
    writeHolderNote(libc, fd, { ...HOLDER, token: 6 }, "writer");
    equal(readHolderNote(libc, fd, "other"), undefined);
  }));

Deno.test("readHolderNote returns the owner and path when the metadata does not fit", () =>
  withFile((libc, fd) => {
    // Quotes double in size as JSON, so this path leaves no room for the metadata.
    const [owner, path, host] = ["agent 4194304.12345678901", '"'.repeat(1_024), "h".repeat(64)];
    const metadata = { client: { name: "first", host }, reason: "r".repeat(256), daemon: `${host}[4194304]` };
    writeHolderNote(libc, fd, { ...HOLDER, ...metadata, owner, path }, crypto.randomUUID());
    const holder = readHolderNote(libc, fd, "other");
    deepEqual([holder?.owner, holder?.path], [owner, path]);
  }));

Deno.test("readHolderNote rejects notes that would be invalid on the wire", () =>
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
    using fixture = new StoreFixture();
    const [daemon, other] = [fixture.daemon(), fixture.daemon()];
    const token = daemon.grant(1, "EX");
    daemon.calls.fail({ kind, errno, times: Infinity });
    equal(daemon.verified(1), undefined);
    const response = daemon.effects.at(-1);
    ok(response?.type === "refused");
    equal(response.code, "STORE_UNAVAILABLE");
    daemon.calls.heal();
    deepEqual([daemon.holds(1), other.refusal(1, "EX")], [true, "BUSY"]);
    equal(daemon.verified(1), token);
    deepEqual(daemon.calls.openDescriptors.length, 2, "only the ledger and the lock file are open");
  });
}

// The suite runs with the local arbiter, and with the NFS arbiter on local files with an in-thread worker.
severalDaemonsSuite({ title: "on a local directory", options: {}, handOverMs: RETRY_MS_MAX + 1 });
severalDaemonsSuite({
  title: "through workers, on a local directory",
  options: { over: "nfs" },
  handOverMs: NFS_RETRY_MS_MAX + 1,
});

for (const over of ["local", "nfs"] as const) {
  Deno.test(`[P-40] who and explain do not report a name as free if its file is unreadable (${over})`, () => {
    for (const [kind, errno] of [["open", "EACCES"], ["read", "EIO"], ["conflicting", "ENOLCK"]] as const) {
      using fixture = new StoreFixture();
      const [holder, daemon] = [fixture.daemon({ over }), fixture.daemon({ over })];
      holder.grant(1, "EX");
      daemon.calls.fail({ kind, errno: ERRNO[errno], times: Infinity });
      daemon.store.who("s" as SessionId, 1, "x", fixture.nowMs);
      daemon.store.explain("s" as SessionId, 2, "x", fixture.nowMs);
      daemon.work();
      equal(daemon.effects.length, 2);
      for (const response of daemon.effects) {
        ok(
          response.type === "refused" && response.code === "STORE_UNAVAILABLE",
          `${kind}: ${JSON.stringify(response)}`,
        );
        match(
          response.message,
          new RegExp(`^Cannot determine who holds lock "x": reading its file failed: .*${errno}`),
        );
      }
      daemon.calls.heal();
      equal(daemon.external(), "EX");
    }
  });
}
