// Grace marks: when they are written and cleared, and that they block conflicting grants after a crash.
import { deepEqual, equal, match, notDeepEqual, ok, throws } from "node:assert/strict";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { type FileCalls, LOCK_UNLOCK } from "../../../../../ffi/file_calls.ts";
import type { SessionId } from "../../../../../server/lock/commands.ts";
import {
  CLEANUP_INTERVAL_MS,
  IDLE_FILE_MS,
  RETRY_MS_MAX,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { NFS_RETRY_MS_MAX } from "../../../../../server/store/directory/nfs/worker_locks.ts";
import {
  GraceMarks,
  hasMarks,
  MARK_RETRY_MS,
  readMark,
} from "../../../../../server/store/directory/grace_marks.ts";
import { cellsOfJournals } from "../../../../../server/store/directory/journal.ts";
import { Ledger } from "../../../../../server/store/directory/ledger.ts";
import { LockFile } from "../../../../../server/store/directory/lock_files.ts";
import { cellAt, HEAD_BYTES, MARK_CELLS, writeLine } from "../../../../../server/store/format/record.ts";
import { forwarded } from "../../../../support/inline_worker_pool.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import {
  convert,
  GRACE_MS,
  isOneGracePeriod,
  marks,
  markSummaries,
  measureWaitMs,
  WITH_GRACE,
} from "../../../../support/mark_scenario.ts";
import { FIXTURE_START_MS, StoreFixture } from "../../../../support/store_fixture.ts";

for (const [over, retryMs] of [["local", RETRY_MS_MAX], ["nfs", NFS_RETRY_MS_MAX]] as const) {
  Deno.test(`[I-12] a killed daemon's locks are protected for their grace period, for all 36 mode pairs (${over})`, () => {
    for (const held of MODES) {
      for (const requested of MODES) {
        using fixture = new StoreFixture();
        const [crashed, other] = [fixture.daemon({ over }), fixture.daemon({ over })];
        crashed.grant(1, held, WITH_GRACE);
        fixture.pass(7);
        crashed.kill();
        const waitedMs = measureWaitMs(fixture, other, 1, requested);
        if (areCompatible(held, requested)) equal(waitedMs, 0, `${requested} after ${held}`);
        else ok(isOneGracePeriod(waitedMs, retryMs), `${requested} after ${held} came after ${waitedMs} ms`);
        // A conflicting grant clears the mark, and an NL lock never writes one.
        const markRemains = areCompatible(held, requested) && held !== "NL";
        deepEqual(
          markSummaries(fixture),
          markRemains ? [[held, GRACE_MS]] : [],
          `${requested} after ${held}`,
        );
      }
    }
  });

  Deno.test(`[I-14] cache pressure does not restart the grace period for try-locks (${over})`, () => {
    for (const limits of [{ idleFilesMax: 2 }, { lockFilesMax: 8 }]) {
      using fixture = new StoreFixture();
      const [crashed, other] = [fixture.daemon({ over }), fixture.daemon({ over, ...limits })];
      const names = ["x", "y", "z"];
      let id = 0;
      for (const name of names) crashed.grant(++id, "EX", { ...WITH_GRACE, name });
      crashed.kill();
      for (const name of names) equal(other.refusal(++id, "EX", { name }), "BUSY");
      // For two grace periods, other names compete with the marked files for the cache.
      for (let round = 0; round < 40; round++) {
        other.grant(++id, "EX", { name: `n${round}` });
        other.release(id);
        fixture.pass(GRACE_MS / 20);
      }
      for (const name of names) other.grant(++id, "EX", { name });
    }
  });

  Deno.test(`[I-14] a holder on a third daemon does not restart the grace period for try-locks (${over})`, () => {
    using fixture = new StoreFixture();
    const [crashed, other, third] = [
      fixture.daemon({ over }),
      fixture.daemon({ over }),
      fixture.daemon({ over }),
    ];
    crashed.grant(1, "PW", WITH_GRACE);
    third.grant(1, "CR");
    // From here on, each daemon has its own cell.
    other.grant(2, "EX", { name: "y" });
    crashed.kill();
    equal(other.refusal(3, "PW"), "BUSY");
    fixture.pass(60_000);
    other.grant(4, "PW");
  });

  Deno.test(`[I-14] closing an idle file does not restart the grace period for try-locks (${over})`, () => {
    using fixture = new StoreFixture();
    const [crashed, other] = [fixture.daemon({ over }), fixture.daemon({ over })];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    equal(other.acquire(1, "EX")?.type, "refused");
    // Longer than the idle file timeout.
    fixture.pass(60_000);
    equal(other.acquire(2, "EX")?.type, "granted");
  });

  Deno.test(`[I-12] an unexpired mark survives closing its file (${over})`, () => {
    using fixture = new StoreFixture();
    const [crashed, other] = [fixture.daemon({ over }), fixture.daemon({ over, idleFilesMax: 0 })];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    equal(other.acquire(1, "EX")?.type, "refused");
    fixture.pass(GRACE_MS - 1);
    deepEqual(markSummaries(fixture), [["EX", GRACE_MS]]);
    equal(fixture.daemon({ over }).acquire(1, "EX")?.type, "refused");
  });

  Deno.test(`a lock without a grace period, or a released lock, is available immediately (${over})`, () => {
    using fixture = new StoreFixture();
    const [crashed, other] = [fixture.daemon({ over }), fixture.daemon({ over })];
    crashed.grant(1, "EX", WITH_GRACE);
    deepEqual(markSummaries(fixture), [["EX", GRACE_MS]]);
    crashed.release(1, WITH_GRACE.session);
    deepEqual(markSummaries(fixture), []);
    crashed.grant(2, "PR", WITH_GRACE);
    deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
    crashed.end(WITH_GRACE.session);
    crashed.grant(1, "EX", { session: "without" });
    deepEqual(markSummaries(fixture), []);
    crashed.kill();
    equal(other.acquire(1, "EX")?.type, "granted");
  });
}

Deno.test("[I-15] when two daemons wait out a grace period, the first one's mark does not delay the second", () => {
  using fixture = new StoreFixture();
  const [crashed, early, late] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  early.wait(1, "EX");
  // The second waiter starts half a grace period late, and must not wait out a full one.
  fixture.pass(GRACE_MS / 2);
  late.wait(1, "EX");
  fixture.until(() => early.holds(1), GRACE_MS / 2 + RETRY_MS_MAX);
  early.release(1);
  fixture.until(() => late.holds(1), MARK_RETRY_MS + RETRY_MS_MAX);
});

Deno.test("[I-12] the grace period restarts if the waiting daemon is killed", () => {
  using fixture = new StoreFixture();
  const [crashed, other, third] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  other.wait(1, "EX", WITH_GRACE);
  fixture.pass(GRACE_MS - 1);
  other.kill();
  ok(isOneGracePeriod(measureWaitMs(fixture, third, 1, "PR")));
});

Deno.test("[I-12] a second crash starts a new grace period", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  ok(isOneGracePeriod(measureWaitMs(fixture, other, 1, "EX")));
  other.release(1);
  // Reuse the first daemon's cell.
  fixture.nowMs = Math.ceil(fixture.nowMs / MARK_CELLS) * MARK_CELLS - fixture.daemons.length;
  const successor = fixture.daemon();
  successor.grant(1, "EX", WITH_GRACE);
  successor.kill();
  ok(isOneGracePeriod(measureWaitMs(fixture, other, 2, "EX")));
});

Deno.test("[I-15] a mark that cannot be cleared because of shared locks is waited out only once", () => {
  using fixture = new StoreFixture();
  const [crashed, reader, other] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "CW", WITH_GRACE);
  reader.grant(1, "CR");
  crashed.kill();
  // A new daemon has the cell.
  fixture.nowMs = MARK_CELLS - fixture.daemons.length;
  fixture.daemon();
  ok(isOneGracePeriod(measureWaitMs(fixture, other, 1, "PR")));
  deepEqual(markSummaries(fixture), [["CW", GRACE_MS]], "the reader prevents clearing the mark");
  equal(other.external(), "CR");
  other.release(1);
  equal(other.acquire(2, "PW")?.type, "granted");
  other.release(2);
  // Once the reader is gone, the next grant can clear the mark.
  reader.release(1);
  equal(other.acquire(3, "PR")?.type, "granted");
  deepEqual(markSummaries(fixture), []);
  equal(reader.acquire(2, "PR")?.type, "granted", "the kernel lock is PR again");
  equal(reader.acquire(3, "CW")?.type, "refused");
});

Deno.test("[I-12] a daemon does not overwrite a dead daemon's valid mark in its cell", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon();
  crashed.grant(1, "PR", WITH_GRACE);
  crashed.kill();
  // The clock picks the dead daemon's cell.
  fixture.nowMs = MARK_CELLS - 1;
  const successor = fixture.daemon();
  // Locks that need no mark are granted. A lock that needs the cell waits out the old mark.
  successor.grant(1, "PR", { session: "without" });
  successor.grant(1, "NL", WITH_GRACE);
  successor.wait(2, "PR", WITH_GRACE);
  fixture.pass(GRACE_MS - 1);
  ok(!successor.holds(2, WITH_GRACE.session));
  deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
  fixture.until(() => successor.holds(2, WITH_GRACE.session), RETRY_MS_MAX);
  deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
  successor.kill();
  ok(isOneGracePeriod(measureWaitMs(fixture, fixture.daemon(), 1, "EX")));
});

Deno.test("[I-7] [I-12] an upgrade waits out a grace period while keeping its old mode", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "PW", WITH_GRACE);
  other.grant(1, "CR", WITH_GRACE);
  crashed.kill();
  convert(fixture, other, 1, "PR");
  // The last response is still the CR grant, so the conversion is waiting.
  equal(other.effects.at(-1)?.type, "granted");
  fixture.pass(GRACE_MS - 1);
  ok(!other.effects.some(({ type }) => type === "converted"));
  deepEqual(markSummaries(fixture).sort(), [["CR", GRACE_MS], ["PW", GRACE_MS]]);
  fixture.until(() => other.effects.some(({ type }) => type === "converted"), RETRY_MS_MAX);
  deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
});

Deno.test("[I-8] a multi-name request holds nothing while one name is in a grace period", () => {
  using fixture = new StoreFixture();
  const [crashed, other, third] = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "b" });
  crashed.kill();
  equal(other.acquireAll(1, ["a", "b"], Infinity, { graceMs: GRACE_MS }), undefined);
  deepEqual(markSummaries(fixture, "a.lck"), []);
  third.grant(1, "EX", { name: "a" });
  third.release(1);
  fixture.pass(GRACE_MS - 1);
  ok(!other.holds(1));
  fixture.until(() => other.holds(1), RETRY_MS_MAX);
});

Deno.test("[P-40] [P-44] an abandoned lock shows its expiry, and a break frees it", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  const token = crashed.grant(1, "EX", WITH_GRACE);
  // Let the holder note be written.
  fixture.pass(160);
  let id = 0;
  const breakLock = (token: number) => {
    const params = { session: "s" as SessionId, request: ++id, name: "x", token, reason: "burnt" };
    other.store.break(params, fixture.nowMs);
    const response = other.effects.at(-1);
    return response?.type === "refused" ? response.message : response?.type;
  };
  const keptUntil = () => {
    const response = other.acquire(++id, "EX");
    return response?.type === "refused" ? response.blockedBy?.[0]?.keptUntil : 0;
  };
  // While its daemon lives, the lock has no expiry and cannot be broken from another daemon.
  equal(keptUntil(), undefined);
  match(breakLock(token) ?? "", /: it is held by g through daemon-0\.$/);
  crashed.kill();
  // The first request after the crash starts the grace period.
  keptUntil();
  fixture.pass(1_000);
  const untilWallMs = keptUntil() ?? 0;
  const remainingMs = untilWallMs - fixture.wallOffsetMs - fixture.nowMs;
  ok(Math.abs(remainingMs - (GRACE_MS - 1_000)) < 5, `${remainingMs}`);
  ok(breakLock(token - 1)?.endsWith(`(minimum hold until ${new Date(untilWallMs).toISOString()}).`));
  equal(breakLock(token), "broken");
  other.grant(++id, "EX");
  other.release(id);
  deepEqual(markSummaries(fixture), []);
  deepEqual(other.adopt(WITH_GRACE.session)?.lost, [{
    lock: 1,
    name: "x",
    token,
    reason: "broken",
    why: "burnt",
  }]);
  equal(other.verified(1, WITH_GRACE.session), undefined);
});

Deno.test("[P-44] one break ends both a local lock and an abandoned lock", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  const token = crashed.grant(1, "PR", WITH_GRACE);
  equal(other.grant(1, "PR"), token);
  crashed.kill();
  const session = "s" as SessionId;
  other.store.break({ session, request: 9, name: "x", token, reason: "" }, fixture.nowMs);
  const response = other.effects.find(({ type }) => type === "broken");
  equal(response?.type === "broken" && response.parties.length, 2);
  other.grant(10, "EX");
});

Deno.test("[P-23] [P-40] a wait during a grace period times out, names the holder, and leaks nothing", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon(), fixture.daemon()];
  crashed.grant(1, "EX", WITH_GRACE);
  // Let the holder note be written.
  fixture.pass(160);
  crashed.kill();
  equal(other.external(), "EX");
  other.wait(1, "EX", { waitMs: 300 });
  fixture.pass(300);
  // Both the wait that timed out (1) and a new try-lock (2) name the dead holder.
  for (const id of [1, 2]) {
    const response = id === 1 ? other.responseTo(1) : other.acquire(id, "PR");
    ok(response?.type === "refused" && response.code === (id === 1 ? "TIMEOUT" : "BUSY"));
    deepEqual(response.blockedBy?.map((party) => [party.daemon, party.mode]), [["daemon-0", "EX"]]);
  }
  fixture.pass(RETRY_MS_MAX);
  equal(other.nextDueMs - fixture.nowMs <= CLEANUP_INTERVAL_MS, true);
  equal(other.refusal(3, "PR"), "BUSY");
  fixture.pass(GRACE_MS);
  equal(other.acquire(4, "PR")?.type, "granted");
  equal(fixture.daemon().external(), "PR");
});

Deno.test("[I-15] an occasional try-lock succeeds once the grace period has expired", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon(), fixture.daemon()];
  const graceMs = 6 * IDLE_FILE_MS;
  crashed.grant(1, "PW", { ...WITH_GRACE, graceMs });
  crashed.kill();
  const tries = 5;
  // The tries are further apart than the idle file timeout, and a compatible grant follows each.
  for (let id = 1; id < tries; id++) {
    equal(other.refusal(2 * id, "PR"), "BUSY");
    other.grant(2 * id + 1, "CR");
    other.release(2 * id + 1);
    fixture.pass(graceMs / (tries - 1));
  }
  other.grant(2 * tries, "PR");
});

Deno.test("truncating or deleting an unheld lock file blocks nobody", () => {
  for (const clean of [Deno.removeSync, (path: string) => Deno.truncateSync(path)]) {
    using fixture = new StoreFixture();
    const [crashed, other] = [fixture.daemon(), fixture.daemon()];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    other.wait(1, "EX");
    fixture.pass(10);
    clean(fixture.path("x.lck"));
    fixture.until(() => other.holds(1), MARK_RETRY_MS + RETRY_MS_MAX);
  }
});

Deno.test("[I-12] a mark is downgraded before its kernel lock, so a new holder never sees a conflicting mark", () => {
  using fixture = new StoreFixture();
  let afterUnlock: (() => void) | undefined;
  // The other daemon tries to acquire the name right after each kernel unlock.
  const wrap = (calls: FileCalls): FileCalls => ({
    ...forwarded(calls),
    tryLock: (fd, type, start, length) => {
      const response = calls.tryLock(fd, type, start, length);
      if (type === LOCK_UNLOCK) afterUnlock?.();
      return response;
    },
  });
  const [one, other] = [fixture.daemon({ wrap }), fixture.daemon()];
  const results: (string | undefined)[] = [];
  let id = 0;
  const tryAcquire = (mode: Mode) => () => results.push(other.acquire(++id, mode)?.type);
  one.grant(1, "EX", WITH_GRACE);
  afterUnlock = tryAcquire("PR");
  convert(fixture, one, 1, "PR");
  afterUnlock = undefined;
  deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
  other.end();
  afterUnlock = tryAcquire("EX");
  one.release(1, WITH_GRACE.session);
  // A conversion may unlock in several steps, of which only the last lets a PR in.
  deepEqual([results.at(-2), results.at(-1)], ["granted", "granted"]);
});

Deno.test("[I-12] a mark covers the modes and the longest grace period of all holders", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon();
  one.grant(1, "CR", WITH_GRACE);
  one.grant(1, "CR", { session: "longer", graceMs: 2 * GRACE_MS });
  one.grant(1, "PW", { session: "without" });
  deepEqual(markSummaries(fixture), [["CR", 2 * GRACE_MS]]);
  one.release(1, "without");
  const before = marks(fixture);
  one.grant(2, "CR", WITH_GRACE);
  deepEqual(marks(fixture), before, "a sufficient mark is not rewritten");
  one.grant(3, "PR", WITH_GRACE);
  deepEqual(markSummaries(fixture), [["PR", 2 * GRACE_MS]]);
  one.release(3, WITH_GRACE.session);
  deepEqual(markSummaries(fixture), [["CR", 2 * GRACE_MS]]);
  one.end(WITH_GRACE.session);
  one.end("longer");
  deepEqual(markSummaries(fixture), []);
  one.grant(4, "PW", { ...WITH_GRACE, session: "writer" });
  deepEqual(markSummaries(fixture), [["PW", GRACE_MS]]);
  one.grant(1, "CR", { session: "longer again", graceMs: 2 * GRACE_MS });
  deepEqual(markSummaries(fixture), [["PW", 2 * GRACE_MS]]);
});

Deno.test("a lock file is removed only if it has no mark", () => {
  using fixture = new StoreFixture();
  const [crashed, other] = [fixture.daemon(), fixture.daemon()];
  const longMs = GRACE_MS + IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;
  crashed.grant(1, "CR", WITH_GRACE);
  crashed.kill();
  // A compatible grant leaves the dead daemon's mark in place. Only the EX grant clears it.
  other.grant(1, "PR");
  other.release(1);
  fixture.pass(longMs);
  deepEqual(fixture.lockFiles(), ["x.lck"]);
  ok(isOneGracePeriod(measureWaitMs(fixture, other, 2, "EX")));
  other.release(2);
  fixture.pass(longMs);
  deepEqual(fixture.lockFiles(), []);
});

Deno.test("the mark in a recreated file reflects only its current holders", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon();
  one.grant(1, "EX", WITH_GRACE);
  one.wait(2, "PR", WITH_GRACE);
  // Deleting the file loses the EX lock, and the PR waiter is granted on a new file.
  Deno.removeSync(fixture.path("x.lck"));
  fixture.until(() => one.holds(2, WITH_GRACE.session), CLEANUP_INTERVAL_MS + 1);
  deepEqual(markSummaries(fixture), [["PR", GRACE_MS]]);
});

Deno.test("[I-12] shutdown keeps marks only for sessions that can be resumed", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  // Of these four sessions, only the first has both a grace period and a lock at shutdown.
  one.grant(1, "EX", { ...WITH_GRACE, name: "left" });
  one.grant(1, "EX", { name: "without" });
  one.grant(1, "EX", { ...WITH_GRACE, session: "ended", name: "ended" });
  one.wait(1, "EX", { ...WITH_GRACE, session: "waits", name: "left" });
  const leaves = (session: string) => one.store.leaveSession(session as SessionId);
  deepEqual([WITH_GRACE.session, "s", "waits", "nobody"].map(leaves), [true, false, false, false]);
  one.end("ended");
  one.close();
  deepEqual(["without", "ended"].map((name, id) => other.acquire(id + 1, "EX", { name })?.type), [
    "granted",
    "granted",
  ]);
  equal(other.refusal(3, "EX", { name: "left" }), "BUSY");
});

Deno.test("a grant fails with STORE_UNAVAILABLE and holds nothing if its mark cannot be written", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX");
  one.release(1);
  for (const effect of ["none", "done"] as const) {
    // EX writes its mark with the token, and PW after it.
    for (const [mode, from] of [["EX", 1], ["PW", 2]] as const) {
      one.calls.fail({ errno: ERRNO.ENOSPC, kind: "write", from, effect });
      equal(one.refusal(from + (effect === "none" ? 0 : 2), mode, WITH_GRACE), "STORE_UNAVAILABLE");
      one.calls.heal();
      one.check();
      deepEqual(markSummaries(fixture), [], effect);
    }
  }
  other.grant(1, "EX");
});

Deno.test("[I-12] a leftover mark delays other daemons once, never its owner, and is distinct from later marks", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "EX", WITH_GRACE);
  // The release cannot clear its mark, so the other daemon waits out a grace period.
  one.calls.fail({ errno: ERRNO.EIO, kind: "write", times: Infinity });
  one.release(1, WITH_GRACE.session);
  const [firstLeftover] = marks(fixture);
  equal(firstLeftover?.mode, "EX");
  ok(isOneGracePeriod(measureWaitMs(fixture, other, 1, "EX")));
  one.calls.heal();
  other.release(1);
  one.grant(2, "EX", WITH_GRACE);
  notDeepEqual(marks(fixture), [firstLeftover]);
  one.release(2, WITH_GRACE.session);
  one.grant(3, "EX", WITH_GRACE);
  // Leave a mark behind again. This time its owner acquires next, without waiting.
  one.calls.fail({ errno: ERRNO.EIO, kind: "write" });
  one.release(3, WITH_GRACE.session);
  one.calls.heal();
  const [secondLeftover] = marks(fixture);
  one.grant(4, "EX", WITH_GRACE);
  notDeepEqual(marks(fixture), [secondLeftover], "the new mark differs, so it starts a new grace period");
  one.release(4, WITH_GRACE.session);
  other.grant(2, "EX");
});

Deno.test("[I-12] a conversion between CW and PR updates the mark before the kernel lock", () => {
  for (const [from, to] of [["CW", "PR"], ["PR", "CW"]] as const) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(), fixture.daemon()];
    // The CR holder keeps the kernel lock alive while the name passes from one mode to the other.
    one.grant(1, "CR", { ...WITH_GRACE, session: "stays" });
    one.grant(1, from, WITH_GRACE);
    one.wait(1, to);
    one.release(1, WITH_GRACE.session);
    ok(one.holds(1));
    deepEqual(markSummaries(fixture), [["CR", GRACE_MS]]);
    equal(other.acquire(1, to)?.type, "granted");
    one.release(1);
    one.grant(2, from === "CW" ? "PR" : "CW", WITH_GRACE);
  }
});

Deno.test("[I-12] the kernel lock stays strong while its mark cannot be downgraded", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  one.grant(1, "CR", { ...WITH_GRACE, session: "stays" });
  one.grant(1, "PW", WITH_GRACE);
  one.calls.fail({ errno: ERRNO.EIO, kind: "write" });
  one.release(1, WITH_GRACE.session);
  deepEqual(markSummaries(fixture), [["PW", GRACE_MS]]);
  equal(other.refusal(1, "PR"), "BUSY");
  // The next grant and release rewrite the mark, which lets the kernel lock be downgraded.
  one.grant(2, "PR", WITH_GRACE);
  one.release(2, WITH_GRACE.session);
  deepEqual(markSummaries(fixture), [["CR", GRACE_MS]]);
  other.grant(2, "PR");
});

Deno.test("a leftover mark is cleared with the next lock", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon();
  one.grant(1, "EX", WITH_GRACE);
  one.calls.fail({ errno: ERRNO.EIO, kind: "write" });
  one.release(1, WITH_GRACE.session);
  equal(markSummaries(fixture).length, 1);
  one.grant(2, "EX");
  one.release(2);
  deepEqual(markSummaries(fixture), []);
});

/** A mark's number field, which stores the grace period above the low 32 bits. */
const MARK_NUMBER = GRACE_MS * 2 ** 32;

Deno.test("[I-12] GraceMarks keeps using an existing mark's cell after the ledger assigns another", () => {
  using fixture = new StoreFixture();
  const path = fixture.path("x.lck");
  const file = new LockFile(fixture.libc, "x", path, fixture.libc.open(path, "create-new"), true, 0);
  const ledger = { cell: 3, whileFree: () => {} };
  const marks = new GraceMarks(fixture.libc, { now: () => 0, wallMs: () => 0 }, ledger);
  file.convert("EX");
  // The ledger's cell changes from 3 to 5, but the file gets no second mark.
  for (const [cell, mode] of [[3, "PR"], [5, "EX"]] as const) {
    ledger.cell = cell;
    marks.ensureMark(file, new Uint8Array(HEAD_BYTES), { mode, graceMs: GRACE_MS });
    deepEqual(markSummaries(fixture), [[mode, GRACE_MS]]);
  }
  ok(marks.weaken(file, "NL"));
  deepEqual(markSummaries(fixture), []);
  marks.ensureMark(file, new Uint8Array(HEAD_BYTES), { mode: "EX", graceMs: GRACE_MS });
  equal(file.marks.cell, 5);
  fixture.libc.close(file.fd);
});

Deno.test("[I-12] GraceMarks honours a dead daemon's mark in a cell that it used to own", () => {
  using fixture = new StoreFixture();
  const path = fixture.path("x.lck");
  const file = new LockFile(fixture.libc, "x", path, fixture.libc.open(path, "create-new"), true, 0);
  const ledger = { cell: 3, whileFree: () => {} };
  const marks = new GraceMarks(fixture.libc, { now: () => 0, wallMs: () => 0 }, ledger);
  const head = new Uint8Array(HEAD_BYTES);
  const params = { mode: "EX", graceMs: GRACE_MS } as const;
  file.convert("EX");
  marks.ensureMark(file, head, params);
  ok(marks.weaken(file, "NL"));
  // This daemon moves to cell 5, and another daemon leaves a mark in cell 3.
  ledger.cell = 5;
  writeLine(head, cellAt(3), { letter: "G", number: MARK_NUMBER, mode: "EX", origin: "d" });
  equal(marks.strongest(file, head)?.mode, "EX");
  ok(marks.blocksGrant(file, head, params, 0));
  fixture.libc.close(file.fd);
});

Deno.test("[I-12] GraceMarks never moves a mark to a cell that invalidates it, or writes an unchecked cell", () => {
  using fixture = new StoreFixture();
  const path = fixture.path("x.lck");
  const file = new LockFile(fixture.libc, "x", path, fixture.libc.open(path, "create-new"), true, 0);
  // The ledger is opened again during the move.
  const ledger = { cell: 3, whileFree: (_: number, work: () => void) => (ledger.cell = 5, work()) };
  const marks = new GraceMarks(fixture.libc, { now: () => 0, wallMs: () => 0 }, ledger);
  marks.runs = { run: 2, isFinished: (cell) => cell === 0 };
  const head = new Uint8Array(HEAD_BYTES);
  for (const cell of [3, 5]) {
    writeLine(head, cellAt(cell), { letter: "G", number: MARK_NUMBER, mode: "PR", origin: "d" });
  }
  fixture.libc.write(file.fd, head, 0);
  file.convert("CR");
  throws(() => marks.takeOver(file, head, 1, { mode: "CR", graceMs: 1 }), /cell still protects another lock/);
  fixture.libc.read(file.fd, head, 0);
  // The mark from cell 3 has skipped cell 0, and the mark in cell 5 is intact.
  deepEqual([0, 1, 5].map((cell) => readMark(head, cell)?.mode), [undefined, "PR", "PR"]);
  fixture.libc.close(file.fd);
});

Deno.test("GraceMarks reports which call failed when it cannot move a mark", () => {
  using fixture = new StoreFixture();
  const path = fixture.path("x.lck");
  // With an invalid descriptor, reads return nothing and writes fail.
  const calls = { read: () => 0, write: () => -ERRNO.EIO } as unknown as FileCalls;
  const file = new LockFile(calls, "x", path, -1, true, 0);
  const ledger = { cell: 3, whileFree: (_: number, work: () => void) => work() };
  const marks = new GraceMarks(calls, { now: () => 0, wallMs: () => 0 }, ledger);
  const head = new Uint8Array(HEAD_BYTES);
  writeLine(head, cellAt(3), { letter: "G", number: MARK_NUMBER, mode: "PR", origin: "d" });
  const take = () => marks.takeOver(file, head, 1, { mode: "CR", graceMs: 1 });
  throws(take, /Cannot write .*EIO/);
  marks.runs = { run: 2, cellsOfJournals: () => cellsOfJournals(fixture.path("gone")) };
  throws(take, /Cannot list the journals: No such file/);
});

Deno.test("a corrupt mark is ignored", () => {
  for (let at = 0; at < 31; at += 3) {
    using fixture = new StoreFixture();
    const [crashed, other] = [fixture.daemon(), fixture.daemon()];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    const bytes = Deno.readFileSync(fixture.path("x.lck"));
    // Overwrite one byte of the mark, whose line starts with "G".
    const markStart = bytes.indexOf("G".charCodeAt(0), cellAt(0));
    bytes[markStart + at] = 0x7e;
    Deno.writeFileSync(fixture.path("x.lck"), bytes);
    equal(other.acquire(1, "EX")?.type, "granted", `byte ${at}`);
  }
});

Deno.test("Ledger assigns distinct cells per worker, preferring a daemon's previous cell", () => {
  using fixture = new StoreFixture();
  const path = fixture.path(".distrilock/ledger");
  const open = (worker: number, cell = -1) =>
    Ledger.open(fixture.libc, path, { wallMs: () => FIXTURE_START_MS, workerIndex: worker, cell });
  // Worker 0 uses up all its cells, so its next ledger gets none (-1). Worker 1 is unaffected.
  const ledgers = Array.from({ length: MARK_CELLS }, () => open(0));
  equal(new Set(ledgers.map(({ cell }) => cell)).size, MARK_CELLS);
  ok(ledgers.every(({ cell }) => cell >= 0 && cell < MARK_CELLS));
  const [other, late] = [open(1, 7), open(0)];
  deepEqual([other.cell, late.cell], [7, -1]);
  ledgers[5]?.close();
  const next = open(0, 7);
  equal(next.cell, ledgers[5]?.cell);
  for (const ledger of [...ledgers.filter((_, index) => index !== 5), other, late, next]) ledger.close();
});

Deno.test("a daemon without a free cell warns and runs without marks", () => {
  using fixture = new StoreFixture();
  const path = fixture.path(".distrilock/ledger");
  // Occupy every cell before the daemons start.
  const ledgers = Array.from(
    { length: MARK_CELLS },
    () => Ledger.open(fixture.libc, path, { wallMs: () => FIXTURE_START_MS }),
  );
  const [late, other] = [fixture.daemon(), fixture.daemon()];
  deepEqual([late.reports, other.reports], [["unmarked"], ["unmarked"]]);
  late.grant(1, "EX", WITH_GRACE);
  ok(!hasMarks(Deno.readFileSync(fixture.path("x.lck")).subarray(0, HEAD_BYTES)));
  late.kill();
  other.grant(1, "EX");
  for (const ledger of ledgers) ledger.close();
});
