// Restoring sessions from the journal of a dead daemon.
import { encodeLine } from "../../../../../server/store/journal/codec.ts";
import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { existsSync } from "node:fs";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { emptyStatus, type FileCalls, LOCK_TO_END, LOCK_WRITE } from "../../../../../ffi/file_calls.ts";
import type { Fault } from "../../../../../client/protocol/codes.ts";
import { LIFE_MS_MAX } from "../../../../../client/protocol/limits.ts";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { nameState } from "../../../../../server/lock/responses.ts";
import type { Acquire, SessionId } from "../../../../../server/lock/commands.ts";
import { namesOfPaths } from "../../../../../server/lock/paths.ts";
import {
  IDLE_FILE_MS,
  STALE_MARKS_INTERVAL_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { MARK_RETRY_MS } from "../../../../../server/store/directory/grace_marks.ts";
import { PRIVATE_DIRECTORY } from "../../../../../server/store/directory/private_directory.ts";
import { SEARCHES_MAX } from "../../../../../server/store/directory/nfs/nfs_arbiter.ts";
import { secretOf } from "../../../../../server/store/directory/secret.ts";
import { cellAt, MARK_CELLS } from "../../../../../server/store/format/record.ts";
import type { Adopted } from "../../../../../server/store/store.ts";
import { type CallKind, FaultyFiles } from "../../../../support/faulty_files.ts";
import { forgetfulFiles } from "../../../../support/forgetful_files.ts";
import { forwarded } from "../../../../support/inline_worker_pool.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import {
  convert,
  GRACE_MS,
  markSummaries,
  measureWaitMs,
  WITH_GRACE,
} from "../../../../support/mark_scenario.ts";
import {
  FIXTURE_NFS_LEASE_MS,
  FIXTURE_START_MS,
  type FixtureAcquire,
  type FixtureDaemon,
  type FixtureOptions,
  StoreFixture,
} from "../../../../support/store_fixture.ts";
import { sampleOf, slowTest, STRIDE } from "../../../../support/short_run.ts";

/** The session that owns the locks acquired with `WITH_GRACE`. */
const GRACE_SESSION = WITH_GRACE.session as SessionId;
const HOUR_MS = 3_600_000;
/** A wall clock step that makes a daemon rewrite its journal. */
const CLOCK_STEP_MS = 5_000;
/** Long enough for a dead daemon's journal to expire, unless one of its locks has TTL left. */
const PAST_RETENTION_MS = 100_000;

function journals(fixture: StoreFixture): string[] {
  return [...Deno.readDirSync(fixture.path(PRIVATE_DIRECTORY))].map(({ name }) => name)
    .filter((name) => name.startsWith("journal-"));
}

type Trio = [FixtureDaemon, FixtureDaemon, FixtureDaemon];

/** The directory variants under test. */
const SAVES: Readonly<Record<string, FixtureOptions>> = {
  local: { saves: true },
  NFS: { saves: true, over: "nfs" },
};

/** Registers a multi-daemon test for both a local directory and NFS. */
function testLocalAndNfs(title: string, scenario: (saves: FixtureOptions) => void): void {
  for (const kind of ["local", "NFS"]) {
    Deno.test(`${title} (${kind})`, () => scenario(SAVES[kind] as FixtureOptions));
  }
}

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-18] a lock in any mode survives a crash with its token (${kind})`, () => {
    const pairs = MODES.flatMap((mode) => MODES.map((earlier) => [mode, earlier] as const));
    for (const [mode, earlier] of sampleOf(pairs)) {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon(saves);
      // Earlier grants leave their history in the lock file and the journal.
      for (let lock = 1; lock < 4; lock++) {
        crashed.grant(lock, earlier, WITH_GRACE);
        crashed.release(lock, GRACE_SESSION);
      }
      const token = crashed.grant(4, mode, WITH_GRACE);
      crashed.kill();
      fixture.pass(1);
      const successor = fixture.daemon(saves);
      deepEqual(successor.adopt(GRACE_SESSION)?.lost, [], mode);
      equal(successor.verified(4, GRACE_SESSION), token, mode);
      // The restored lock blocks exactly the modes that conflict with it.
      for (const requested of MODES) {
        const response = successor.acquire(10 + MODES.indexOf(requested), requested);
        equal(
          response?.type,
          areCompatible(mode, requested) ? "granted" : "refused",
          `${requested} beside ${mode}`,
        );
        if (response?.type === "granted") successor.release(10 + MODES.indexOf(requested));
      }
      successor.release(4, GRACE_SESSION);
      // On NFS, the dead daemon's other sessions may still resume a shared lock.
      const mayShare = kind === "NFS" && mode !== "EX" && mode !== "NL";
      successor.acquire(20, "EX", { waitMs: GRACE_MS + 1_000 });
      equal(fixture.until(() => successor.holds(20), GRACE_MS + 1_000) > 0, mayShare, `EX after ${mode}`);
      successor.check();
    }
  });
}

for (const [kind, saves] of Object.entries(SAVES).filter(([kind]) => kind !== "NFS")) {
  for (const [when, pauseMs] of [["at once", 0], ["after minutes", 100_000]] as const) {
    slowTest(`[I-18] a shared lock survives many restarts, ${when} (${kind})`, () => {
      using fixture = new StoreFixture();
      // Another daemon shares the lock throughout.
      if (kind === "local") fixture.daemon(saves).grant(1, "PR");
      let daemon = fixture.daemon(saves);
      daemon.grant(1, "PR", WITH_GRACE);
      for (let restart = 0; restart < MARK_CELLS + 6; restart++) {
        daemon.kill();
        // The clock picks the same cell each time.
        fixture.wallOffsetMs = FIXTURE_START_MS - fixture.nowMs - fixture.daemons.length;
        daemon = fixture.daemon(saves);
        deepEqual(daemon.adopt(GRACE_SESSION)?.lost, [], `restart ${restart}`);
        if (pauseMs === 0) continue;
        fixture.nowMs += pauseMs;
        fixture.pass(1);
        // Let the journal be written and expired journals be deleted.
        daemon.grant(2 + restart, "EX", { ...WITH_GRACE, name: "y" });
        daemon.release(2 + restart, GRACE_SESSION);
      }
    });
  }
}

for (const [kind, saves] of Object.entries(SAVES).filter(([kind]) => kind !== "NFS")) {
  Deno.test(`a lock that was held through several restarts leaves no file (${kind})`, () => {
    for (const [mode, pauseMs] of [["EX", 0], ["PR", 0], ["EX", 100_000], ["PR", 100_000]] as const) {
      using fixture = new StoreFixture();
      let daemon = fixture.daemon(saves);
      daemon.grant(1, mode, WITH_GRACE);
      for (let restart = 0; restart < 6; restart++) {
        daemon.kill();
        daemon = fixture.daemon(saves);
        deepEqual(daemon.adopt(GRACE_SESSION)?.lost, []);
        fixture.nowMs += pauseMs;
        fixture.pass(2_000);
      }
      // Each mark makes the next resume slower.
      const marks = Deno.readTextFileSync(fixture.path("x.lck")).match(/G\d/g)?.length;
      if (mode === "EX" && pauseMs > 0) equal(marks, 2, "only this daemon and its predecessor have marks");
      daemon.release(1, GRACE_SESSION);
      fixture.pass(2 * IDLE_FILE_MS);
      ok(!existsSync(fixture.path("x.lck")), `${mode}, ${pauseMs} ms between restarts`);
    }
  });

  Deno.test(`a lock that was contended before its resume leaves no file (${kind})`, () => {
    for (const mode of ["EX", "PR"] as const) {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon(saves);
      crashed.grant(1, mode, { ...WITH_GRACE, graceMs: HOUR_MS });
      crashed.kill();
      const successor = fixture.daemon(saves);
      // The refused request opens the lock file before the holder resumes.
      equal(successor.acquire(2, "EX")?.type, "refused");
      deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
      successor.release(1, GRACE_SESSION);
      fixture.pass(2 * IDLE_FILE_MS);
      deepEqual(fixture.lockFiles(), [], mode);
    }
  });

  Deno.test(`[I-1] [I-18] a detached reader keeps its lock when another reader's file is closed (${kind})`, () => {
    using fixture = new StoreFixture();
    let daemon = fixture.daemon(saves);
    daemon.grant(1, "PR", WITH_GRACE);
    daemon.grant(1, "PR", { session: "away", graceMs: HOUR_MS });
    // Only the first reader resumes after each restart. Session "away" stays detached.
    for (let restart = 0; restart < 2; restart++) {
      daemon.kill();
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt(GRACE_SESSION)?.lost, []);
      fixture.pass(1);
    }
    daemon.release(1, GRACE_SESSION);
    fixture.pass(2 * IDLE_FILE_MS);
    equal(daemon.acquire(2, "EX")?.type, "refused");
    deepEqual(daemon.adopt("away")?.lost, []);
    ok(daemon.verified(1, "away"));
  });
}

/** Acquires a lock with a one-year TTL in a new HTTP session. */
function holdLong(
  fixture: StoreFixture,
  daemon: FixtureDaemon,
  id: string,
  more: Partial<Acquire> = {},
): void {
  const session = id as SessionId;
  daemon.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
  const params = { session, request: 1, names: [id], mode: "PR", waitMs: 0, ttlMs: LIFE_MS_MAX } as const;
  daemon.store.acquire({ ...params, ...more }, fixture.nowMs);
  daemon.work();
  ok(daemon.holds(1, id));
}

for (const [kind, saves] of Object.entries(SAVES).filter(([kind]) => kind !== "NFS")) {
  slowTest(`[I-18] a shared lock is restored even if every cell has a journal with locks (${kind})`, () => {
    using fixture = new StoreFixture();
    let daemon = fixture.daemon(saves);
    daemon.grant(1, "PR", WITH_GRACE);
    // Each daemon dies with a long-lived lock of its own, so its journal keeps a cell in use.
    for (let restart = 0; restart <= MARK_CELLS; restart++) {
      holdLong(fixture, daemon, `http${restart}`, { names: ["x"] });
      daemon.kill();
      fixture.nowMs += 100;
      // The clock picks the cell of the daemon that has just ended.
      fixture.wallOffsetMs = FIXTURE_START_MS - fixture.nowMs - fixture.daemons.length + restart;
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt(GRACE_SESSION)?.lost, [], `restart ${restart}`);
    }
  });
}

Deno.test("[P-22] [I-15] after a crash, only modes that conflict with the remaining locks are blocked", () => {
  const pairs = MODES.flatMap((one) => MODES.map((other) => [one, other] as const));
  for (const [offset, stillHeld] of MODES.entries()) {
    for (const [released, requested] of sampleOf(pairs, offset)) {
      if (!areCompatible(stillHeld, released)) continue;
      using fixture = new StoreFixture();
      const crashed = fixture.daemon({ saves: true });
      crashed.grant(1, stillHeld, WITH_GRACE);
      crashed.grant(1, released, { session: "released", graceMs: GRACE_MS });
      crashed.kill();
      const successor = fixture.daemon({ saves: true });
      deepEqual(successor.adopt("released")?.lost, []);
      successor.release(1, "released");
      const label = `${requested} while ${stillHeld} is held, after releasing ${released}`;
      equal(
        successor.acquire(2, requested)?.type,
        areCompatible(stillHeld, requested) ? "granted" : "refused",
        label,
      );
      deepEqual(fixture.daemon({ saves: true }).adopt(GRACE_SESSION)?.lost, [], label);
    }
  }
});

testLocalAndNfs(
  "[I-12] several sessions' locks on one name are restored one by one, in any cell",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "CR", { session: "reader", graceMs: GRACE_MS });
    crashed.grant(1, "PR", { session: "guard", graceMs: GRACE_MS });
    crashed.kill();
    // The clock picks the cell: this daemon would get that of the dead one.
    fixture.wallOffsetMs += MARK_CELLS - 1;
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt("reader")?.lost, []);
    // PW is compatible with CR, so only the PR lock that is not yet restored can block it.
    equal(successor.acquire(1, "PW")?.type, "refused");
    deepEqual(successor.adopt("guard")?.lost, []);
  },
);

testLocalAndNfs(
  "[I-18] [P-91] locks and waits are restored even if the lock file limit has been reached",
  (saves) => {
    using fixture = new StoreFixture();
    const limited = { ...saves, lockFilesMax: 8 };
    const [crashed, neighbour] = [fixture.daemon(limited), fixture.daemon(saves)];
    // The session holds four names and waits for a fifth.
    for (let lock = 1; lock < 5; lock++) crashed.grant(lock, "EX", { ...WITH_GRACE, name: `a${lock}` });
    neighbour.grant(1, "EX", { name: "a5" });
    crashed.wait(5, "EX", { ...WITH_GRACE, name: "a5" });
    crashed.kill();
    const successor = fixture.daemon(limited);
    // Six new names and the five restored ones exceed the limit of eight files.
    for (let lock = 1; lock < 7; lock++) successor.grant(lock, "EX", { name: `b${lock}` });
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    neighbour.release(1);
    fixture.until(() => successor.holds(5, GRACE_SESSION), 1_000);
    for (let lock = 1; lock < 6; lock++) ok(successor.verified(lock, GRACE_SESSION), `lock ${lock}`);
    equal(successor.refusal(7, "EX", { name: "b7" }), "LIMIT");
    successor.check();
  },
);

testLocalAndNfs("[P-91] restored names above a client's quota leave capacity for other clients", (saves) => {
  using fixture = new StoreFixture();
  const limited = { ...saves, lockFilesMax: 8 };
  const crashed = fixture.daemon(limited);
  for (let lock = 1; lock <= 7; lock++) crashed.grant(lock, "EX", { ...WITH_GRACE, name: `a${lock}` });
  crashed.kill();
  const successor = fixture.daemon(limited);
  // Seven new and seven restored names put the default account far above its quota.
  for (let lock = 1; lock <= 7; lock++) successor.grant(lock, "EX", { name: `b${lock}` });
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  successor.grant(1, "EX", { session: "ana", account: "ana" });
});

/** Takes locks in a new session until that is refused, and returns their number. */
function acquireUntilRefused(daemon: FixtureDaemon, session: string, params: FixtureAcquire = {}): number {
  daemon.work();
  for (let count = 0;; count++) {
    const response = daemon.acquire(count + 1, "NL", { ...WITH_GRACE, account: "eve", session, ...params });
    if (response?.type === "granted") continue;
    match(response?.type === "refused" ? response.message : "", /its quota \(\d+ of \d+, limit: locksMax/);
    return count;
  }
}
const LONG_REASON = { params: { reason: "long".repeat(400) } };

testLocalAndNfs("[P-92] abandoned locks count towards their client's quota after every restart", (saves) => {
  using fixture = new StoreFixture();
  // One account fills its quota (31 of 40 locks), then tries again after each of two restarts.
  const counts = [0, 1, 2].map((restart) => {
    fixture.daemons.at(-1)?.kill();
    return acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), `e${restart}`, LONG_REASON);
  });
  deepEqual(counts, [31, 0, 0]);
  const daemon = fixture.daemons[2]!;
  match(JSON.stringify(daemon.responseTo(1, "e2")), /Sessions from before a restart still account for 31\./);
  // Another account still gets its quota of the remaining capacity.
  equal(acquireUntilRefused(daemon, "a", { account: "ana" }), 7);
  daemon.end("a");
  deepEqual(daemon.adopt("e0")?.lost, []);
  daemon.release(1, "e0");
  equal(acquireUntilRefused(daemon, "e3"), 1, "resumed locks count once");
});

testLocalAndNfs(
  "[P-92] a client that died with its daemon can reacquire most of its simple locks immediately",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ ...saves, locksMax: 40 });
    equal(acquireUntilRefused(crashed, "e0"), 31);
    crashed.kill();
    // The 31 abandoned locks have small records, so they count as only 11.
    equal(acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), "e1"), 20);
  },
);

testLocalAndNfs("[P-92] quota is freed when abandoned sessions expire or resume elsewhere", (saves) => {
  for (const how of ["expired", "expired beside a long TTL", "resumed"]) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ ...saves, locksMax: 40 });
    // Session "e0" fills the account's quota of 31 locks, and is then abandoned.
    acquireUntilRefused(crashed, "e0", LONG_REASON);
    const hasTtl = how === "expired beside a long TTL";
    if (hasTtl) crashed.grant(1, "EX", { ...WITH_GRACE, name: "y", params: { ttlMs: LIFE_MS_MAX } });
    crashed.kill();
    const next = fixture.daemon({ ...saves, locksMax: 40 });
    equal(acquireUntilRefused(next, "e1"), 0, how);
    if (how === "resumed") ok(fixture.daemon(saves).adopt("e0"));
    fixture.nowMs += how === "resumed" ? 5_000 : 60_000;
    fixture.pass(1);
    // The whole quota is available again, except for a lock that still has TTL left.
    equal(acquireUntilRefused(next, "e2"), hasTtl ? 30 : 31, how);
    deepEqual(["e0", GRACE_SESSION].filter((id) => next.adopt(id)), hasTtl ? [GRACE_SESSION] : [], how);
  }
});

testLocalAndNfs("[P-92] a standby daemon counts another daemon's abandoned locks", (saves) => {
  using fixture = new StoreFixture();
  const limited = { ...saves, locksMax: 40 };
  const [crashed, standby] = [fixture.daemon(limited), fixture.daemon(limited)];
  standby.work();
  acquireUntilRefused(crashed, "e0", LONG_REASON);
  crashed.kill();
  // Give the standby time to find the dead daemon's journal.
  fixture.pass(5_001);
  equal(acquireUntilRefused(standby, "e1", { graceMs: 0 }), 0);
});

testLocalAndNfs(
  "[P-92] one client's abandoned locks from a daemon with higher limits leave capacity for others",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ ...saves, locksMax: 100 });
    // One account abandons more locks than the next daemon allows in total.
    acquireUntilRefused(crashed, "e0", LONG_REASON);
    crashed.kill();
    equal(acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), "a", { account: "ana" }), 7);
  },
);

Deno.test("[I-12] a restored lock does not overwrite the mark of a daemon without a journal", () => {
  using fixture = new StoreFixture();
  const [one, two] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "PR", { session: "unjournaled", graceMs: 2 * GRACE_MS });
  two.grant(1, "CR", WITH_GRACE);
  // Delete the first daemon's journal, so that only a grace mark protects its PR lock.
  for (const name of journals(fixture).filter((name) => name.startsWith("journal-0-"))) {
    Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
  }
  one.kill();
  two.kill();
  // The clock picks the cell of the first one.
  fixture.wallOffsetMs += MARK_CELLS - 2;
  const next = fixture.daemon({ saves: true });
  deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
  next.kill();
  const writer = fixture.daemon({ saves: true });
  equal(writer.refusal(1, "PW"), "BUSY");
  fixture.pass(GRACE_MS + MARK_RETRY_MS);
  equal(writer.refusal(2, "PW"), "BUSY");
  equal(fixture.daemon({ saves: true }).refusal(1, "PW"), "BUSY");
});

Deno.test("[I-12] two daemons that relocate marks concurrently preserve both marks", () => {
  using fixture = new StoreFixture();
  const daemonAt = (cell: number) => {
    fixture.wallOffsetMs = FIXTURE_START_MS - fixture.daemons.length + cell;
    return fixture.daemon(SAVES.local);
  };
  // Four readers leave marks. Only the PR mark in cell 11 conflicts with the final PW request.
  for (const [cell, mode] of [[10, "CR"], [11, "PR"], [20, "CR"], [21, "CR"]] as const) {
    daemonAt(cell).grant(1, mode, { ...WITH_GRACE, session: `at${cell}` });
  }
  // Delete the journals of cells 10 and 11, so that new daemons can take those cells.
  for (const name of journals(fixture).filter((name) => name.startsWith("journal-1"))) {
    Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
  }
  for (const daemon of fixture.daemons) daemon.kill();
  const [one, other] = [daemonAt(10), daemonAt(11)];
  const write = one.calls.write.bind(one.calls);
  // The second daemon resumes its session just as the first moves a mark to cell 0.
  one.calls.write = (fd, from, offset) => {
    if (offset === cellAt(0)) other.adopt("at21");
    return write(fd, from, offset);
  };
  one.adopt("at20");
  ok(one.holds(1, "at20") && other.holds(1, "at21"));
  equal(daemonAt(30).refusal(1, "PW"), "BUSY");
});

testLocalAndNfs(
  "[I-18] readers on two daemons resume even if every cell of their file has a mark",
  (saves) => {
    using fixture = new StoreFixture();
    let daemons = [fixture.daemon(saves), fixture.daemon(saves)];
    daemons.forEach((daemon, index) => daemon.grant(1, "PR", { ...WITH_GRACE, session: `g${index}` }));
    // Each restart leaves two more marks in the file, and deletes the journals of their daemons.
    for (let restart = 0; restart < MARK_CELLS; restart++) {
      const earlier = journals(fixture);
      for (const daemon of daemons) daemon.kill();
      daemons = [fixture.daemon(saves), fixture.daemon(saves)];
      daemons.forEach((daemon, index) =>
        deepEqual(daemon.adopt(`g${index}`)?.lost, [], `restart ${restart}`)
      );
      for (const name of earlier) Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
    }
  },
);

/** Deletes journal tombstones, as startup does once they are a week old. */
function deleteTombstones(fixture: StoreFixture): void {
  const folder = fixture.path(`${PRIVATE_DIRECTORY}/ended`);
  if (existsSync(folder)) Deno.removeSync(folder, { recursive: true });
}

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-18] a lock is restored after its earlier daemons' tombstones are gone (${kind})`, () => {
    using fixture = new StoreFixture();
    let daemon = fixture.daemon(saves);
    for (const [lock, mode] of MODES.entries()) daemon.grant(lock + 1, mode, { ...WITH_GRACE, name: mode });
    for (let restart = 0; restart < MARK_CELLS + 6; restart++) {
      const earlier = journals(fixture);
      daemon.kill();
      // The clock picks the same cell each time.
      fixture.wallOffsetMs = FIXTURE_START_MS - fixture.nowMs - fixture.daemons.length;
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt(GRACE_SESSION)?.lost, [], `restart ${restart}`);
      for (const name of earlier) Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
    }
  });

  if (kind === "NFS") continue;
  Deno.test(`[I-15] a lock held across restarts weeks apart is free on release (${kind})`, () => {
    for (const mode of MODES) {
      using fixture = new StoreFixture();
      let daemon = fixture.daemon(saves);
      daemon.grant(1, mode, WITH_GRACE);
      for (let restart = 0; restart < 2; restart++) {
        // Let the daemon clear stale marks, as it would during weeks of uptime.
        for (let round = 0; round < 3; round++) {
          fixture.nowMs += STALE_MARKS_INTERVAL_MS;
          fixture.pass(2);
        }
        ok(daemon.verified(1, GRACE_SESSION));
        daemon.kill();
        deleteTombstones(fixture);
        daemon = fixture.daemon(saves);
        // The existing mark then covers the restored lock.
        if (mode === "PR") daemon.grant(1, mode, { ...WITH_GRACE, session: "new" });
        deepEqual(daemon.adopt(GRACE_SESSION)?.lost, []);
        daemon.end("new");
      }
      daemon.release(1, GRACE_SESSION);
      daemon.grant(1, "EX");
    }
  });
}

Deno.test("[P-55] [P-59] a refused resume emits no loss event and leaves the value block unchanged", () => {
  for (const resumes of [false, true]) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(SAVES.local);
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.setValue(1, "half done", GRACE_SESSION);
    crashed.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    crashed.kill();
    const next = fixture.daemon(SAVES.local);
    const events: string[] = [];
    next.store.watch(({ what }) => events.push(what));
    const open = next.calls.open.bind(next.calls);
    // The resume fails at its second lock, whose file cannot be opened.
    next.calls.open = (path, mode) => path.endsWith("/y.lck") ? -ERRNO.EIO : open(path, mode);
    deepEqual([next.adopt(GRACE_SESSION), next.adoptFault, events], [undefined, "STORE_UNAVAILABLE", []]);
    next.calls.open = open;
    if (resumes) {
      next.adopt(GRACE_SESSION);
      next.release(1, GRACE_SESSION);
    }
    // The next holder sees a valid value only if the writer resumed and released cleanly.
    measureWaitMs(fixture, next, 1, "EX");
    deepEqual(next.grants().at(-1)?.value, { text: "half done", valid: resumes });
  }
});

Deno.test("[I-12] the grace period applies even if rewriting the journal ran out of descriptors", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  crashed.store.commit();
  const open = crashed.calls.open.bind(crashed.calls);
  crashed.calls.open = (path, mode) => path.includes("journal-") ? -ERRNO.EMFILE : open(path, mode);
  // This triggers a journal rewrite.
  fixture.wallOffsetMs += CLOCK_STEP_MS;
  crashed.grant(2, "EX", WITH_GRACE);
  crashed.store.commit();
  deepEqual(crashed.reports, ["store.journal_write_failed"]);
  crashed.kill();
  equal(survivor.refusal(1, "EX"), "BUSY");
});

Deno.test("[I-1] [I-18] a resume without disk space or descriptors restores nothing, and succeeds later", () => {
  for (const failingCall of ["write", "open"] as const) {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.setValue(1, "draft", GRACE_SESSION);
    crashed.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    crashed.kill();
    const { calls } = survivor;
    const [write, open] = [calls.write.bind(calls), calls.open.bind(calls)];
    if (failingCall === "write") calls.write = () => -ERRNO.ENOSPC;
    // The second file cannot be opened.
    else calls.open = (path, mode) => path.endsWith("/y.lck") ? -ERRNO.EMFILE : open(path, mode);
    deepEqual([survivor.adopt(GRACE_SESSION), survivor.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
    for (const name of ["x", "y"]) equal(fixture.daemon({ saves: true }).refusal(1, "EX", { name }), "BUSY");
    // Once the calls work again, both locks and the value are restored.
    Object.assign(calls, { write, open });
    deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
    for (const lock of [1, 2]) ok(survivor.verified(lock, GRACE_SESSION));
    survivor.release(1, GRACE_SESSION);
    survivor.grant(3, "EX");
    deepEqual(survivor.grants().at(-1)?.value, { text: "draft", valid: true });
  }
});

testLocalAndNfs(
  "[I-18] a session resumes on a host that starts after others have detected the crash",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor, last] = [fixture.daemon(saves), fixture.daemon(saves), fixture.daemon(saves)];
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    // Looking up any session makes a daemon scan the journals and detect the crash.
    for (const daemon of [survivor, last, last]) equal(daemon.adopt("unknown"), undefined);
    deepEqual(last.adopt(GRACE_SESSION)?.lost, []);
  },
);

testLocalAndNfs(
  "[I-18] a lock is not restored after an intervening holder, even with a reader on a third daemon",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor, reader] = [fixture.daemon(saves), fixture.daemon(saves), fixture.daemon(saves)];
    reader.grant(1, "CR");
    crashed.grant(1, "PR", WITH_GRACE);
    crashed.kill();
    // After the grace period, a conflicting CW lock is granted and released.
    measureWaitMs(fixture, survivor, 1, "CW");
    survivor.release(1);
    const last = fixture.daemon(saves);
    last.adopt(GRACE_SESSION);
    equal(last.holds(1, GRACE_SESSION), false);
  },
);

Deno.test("[I-12] a dead daemon's names are free after one grace period, even across short-lived daemons", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.grant(1, "EX", { name: "y", session: "patient", graceMs: 60 * GRACE_MS });
  crashed.kill();
  // Each daemon lives for an instant, and must not restart the grace period.
  for (let elapsedMs = 0; elapsedMs <= GRACE_MS; elapsedMs += GRACE_MS / 4) {
    const shortLived = fixture.daemon({ saves: true });
    equal(shortLived.refusal(1, "EX"), "BUSY", `${elapsedMs}`);
    shortLived.kill();
    fixture.pass(GRACE_MS / 4);
  }
  fixture.daemon({ saves: true }).grant(1, "EX");
});

Deno.test("a session's age is correct after a clock step and a restart", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "EX", WITH_GRACE);
  // The wall clock jumps ahead, so the session's start time must move with it.
  fixture.wallOffsetMs += HOUR_MS;
  crashed.grant(2, "EX", { ...WITH_GRACE, name: "y" });
  crashed.kill();
  equal(fixture.daemon({ saves: true }).adopt(GRACE_SESSION)?.sinceWallMs, fixture.wallOffsetMs);
});

Deno.test("a daemon that cannot list journals keeps running and reports no session as gone", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", WITH_GRACE);
  survivor.grant(1, "EX", { ...WITH_GRACE, session: "h", name: "y" });
  crashed.kill();
  const [original, moved] = [fixture.path(PRIVATE_DIRECTORY), `${fixture.directory}-away`];
  // Moving the private directory makes every listing fail until it is moved back.
  Deno.renameSync(original, moved);
  fixture.nowMs += 61_000;
  survivor.release(1, "h");
  survivor.store.commit();
  deepEqual([survivor.adopt(GRACE_SESSION), survivor.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
  Deno.renameSync(moved, original);
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
});

Deno.test("a timeout on a journal's takeover lock does not report the session as gone", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  const token = crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  const tryLock = successor.calls.tryLock.bind(successor.calls);
  // Simulate another process that keeps the journal locked.
  successor.calls.tryLock = () => -ERRNO.EAGAIN;
  deepEqual([successor.adopt(GRACE_SESSION), successor.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
  successor.calls.tryLock = tryLock;
  fixture.nowMs += 1_000;
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  equal(successor.verified(1, GRACE_SESSION), token);
});

Deno.test("startup deletes week-old journal leftovers and nothing else", () => {
  using fixture = new StoreFixture();
  fixture.daemon({ saves: true });
  // Only the first two names are journal leftovers.
  const paths = ["journal-1-2-x.new", "ended/1-2", "other.new", "ended/other"].map((name) =>
    fixture.path(`${PRIVATE_DIRECTORY}/${name}`)
  );
  const daysAgo = (count: number) => new Date(FIXTURE_START_MS - count * 86_400_000);
  for (const [ageDays, expectedCount] of [[6, 4], [8, 2]] as const) {
    for (const path of paths) {
      Deno.writeTextFileSync(path, "");
      Deno.utimeSync(path, daysAgo(ageDays), daysAgo(ageDays));
    }
    fixture.daemon({ saves: true });
    equal(paths.filter((path) => existsSync(path)).length, expectedCount);
  }
});

Deno.test("[I-6] [I-12] a stall during a resume does not change a lock's expiry", () => {
  for (const params of [{ ttlMs: 15_000 }, { maxHoldMs: 15_000 }]) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ saves: true });
    crashed.grant(1, "EX", { ...WITH_GRACE, graceMs: 60_000, params });
    crashed.kill();
    const next = fixture.daemon({ saves: true });
    // The daemon stalls for 4 s during authentication, while its cached time stands at 0.
    next.clock.freeze(fixture.nowMs);
    next.store.adoptSession(GRACE_SESSION, { isAuthentic: () => (fixture.nowMs = 4_000, true) }, () => {});
    next.clock.freeze(undefined);
    // Check 10 ms before and after the original expiry at 15 s.
    fixture.pass(10_990);
    ok(next.holds(1, GRACE_SESSION));
    fixture.pass(20);
    ok(!next.holds(1, GRACE_SESSION));
  }
});

Deno.test("[I-12] a grace period starts at the crash, even if the observing daemon is stalled", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", WITH_GRACE);
  // The observer's cached time is a whole grace period old when the crash happens.
  survivor.clock.freeze(fixture.nowMs);
  fixture.nowMs += GRACE_MS;
  crashed.kill();
  equal(survivor.refusal(1, "EX"), "BUSY");
  survivor.clock.freeze(undefined);
  ok(measureWaitMs(fixture, survivor, 2, "EX") >= GRACE_MS);
});

Deno.test("[H-6] a renewal counts if it arrives while the restoring daemon is stalled", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  holdLong(fixture, crashed, "http", { ttlMs: 6_000 });
  survivor.runningMs = () => fixture.nowMs;
  // The restoring daemon's cached time stays at 0, while a renewal at 4 s moves the expiry to 10 s.
  survivor.clock.freeze(fixture.nowMs);
  fixture.nowMs += 4_000;
  crashed.store.renew({ session: "http" as SessionId, request: 2, lock: 1, ttlMs: 6_000 }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  survivor.adopt("http");
  survivor.clock.freeze(undefined);
  fixture.pass(5_990);
  ok(survivor.holds(1, "http"));
});

Deno.test("[P-34] [P-35] a lock that expired while no daemon had it is reported as lost", () => {
  const cases = [
    ["expired", { ttlMs: 1_000 }],
    ["expired", { ttlMs: 500, maxHoldMs: 1_000 }],
    ["max-hold", { maxHoldMs: 1_000 }],
  ] as const;
  for (const [reason, lifetime] of cases) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ saves: true });
    crashed.store.openSession(GRACE_SESSION, undefined, fixture.nowMs, { graceMs: GRACE_MS });
    const params = { names: ["x"], mode: "EX", waitMs: 0, ...lifetime } as const;
    crashed.store.acquire({ session: GRACE_SESSION, request: 1, ...params }, fixture.nowMs);
    crashed.work();
    crashed.kill();
    fixture.pass(1_001);
    const successor = fixture.daemon({ saves: true });
    equal(successor.adopt(GRACE_SESSION)?.lost[0]?.reason, reason);
    equal(successor.verified(1, GRACE_SESSION), undefined);
    successor.grant(2, "EX");
  }
});

Deno.test("[I-12] a grant that never reached its client is free immediately", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  // Without `work()`, the grant of x is not committed to the journal before the crash.
  crashed.store.acquire(
    { session: GRACE_SESSION, request: 2, names: ["x"], mode: "EX", waitMs: 0 },
    fixture.nowMs,
  );
  crashed.kill();
  survivor.grant(1, "EX");
  equal(survivor.refusal(2, "EX", { name: "y" }), "BUSY");
});

testLocalAndNfs(
  "[I-12] [H-6] a TTL-based lock is protected for as long as its last renewal promised",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
    const session = "http" as SessionId;
    crashed.store.openSession(session, undefined, fixture.nowMs, {
      graceMs: GRACE_MS,
      isConnectionless: true,
    });
    crashed.store.acquire(
      { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 100 },
      fixture.nowMs,
    );
    crashed.work();
    // The renewal raises the TTL from 100 ms to more than the grace period.
    crashed.store.renew({ session, request: 2, lock: 1, ttlMs: 60_000 }, fixture.nowMs);
    crashed.work();
    crashed.kill();
    ok(measureWaitMs(fixture, survivor, 1, "EX") >= GRACE_MS);
  },
);

testLocalAndNfs("[I-18] [H-6] an uncontended HTTP lock is restored even after its grace period", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  const session = "http" as SessionId;
  crashed.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
  const params = { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: HOUR_MS } as const;
  crashed.store.acquire(params, fixture.nowMs);
  crashed.work();
  crashed.kill();
  const successor = fixture.daemon(saves);
  // The daemon sweeps the existing files and closes them again.
  fixture.pass(GRACE_MS + 2 * IDLE_FILE_MS);
  deepEqual(successor.adopt("http")?.lost, []);
  ok(successor.verified(1, "http"));
});

testLocalAndNfs(
  "[I-12] a minimum hold survives a crash, even in a session without a grace period",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
    crashed.store.openSession("k" as SessionId, undefined, fixture.nowMs, {});
    const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: GRACE_MS } as const;
    crashed.store.acquire({ session: "k" as SessionId, request: 1, ...params }, fixture.nowMs);
    crashed.work();
    crashed.kill();
    equal(survivor.refusal(1, "EX"), "BUSY");
    equal(survivor.adopt("k"), undefined);
    fixture.pass(GRACE_MS);
    survivor.grant(2, "EX");
  },
);

for (const isResumed of [true, false]) {
  const title = isResumed ? "and the resumed session does not hold it" : "though its session is not resumed";
  Deno.test(`[P-100] a released lock's minimum hold expires on time after a crash, ${title}`, () => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    // The session keeps y, and releases x at the start of its 1 s minimum hold.
    crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const session = GRACE_SESSION;
    const params = { session, names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 1_000 } as const;
    const untilMs = fixture.wallOffsetMs + fixture.nowMs + 1_000;
    crashed.store.acquire({ ...params, request: 2 }, fixture.nowMs);
    crashed.work();
    crashed.store.release({ session, request: 3, lock: 2 }, fixture.nowMs);
    crashed.work();
    crashed.kill();
    if (isResumed) deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
    if (isResumed) deepEqual(survivor.store.holdingsOf(session).locks.map(({ lock }) => lock), [1]);
    fixture.pass(990);
    const response = survivor.acquire(1, "EX");
    ok(response?.type === "refused");
    deepEqual([response.code, response.blockedBy?.[0]?.keptUntil], ["BUSY", untilMs]);
    fixture.pass(10 + MARK_RETRY_MS);
    survivor.grant(2, "EX");
  });
}

Deno.test("[P-100] another session's long grace period does not restart a minimum hold after a crash", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", { name: "y", session: "long", graceMs: 100 * GRACE_MS });
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "z" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 6 * GRACE_MS } as const;
  crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
  crashed.work();
  // The crash comes with two of the minimum hold's six grace periods left.
  fixture.pass(4 * GRACE_MS);
  crashed.kill();
  equal(survivor.refusal(1, "EX"), "BUSY");
  fixture.pass(2 * GRACE_MS - MARK_RETRY_MS);
  equal(survivor.refusal(2, "EX"), "BUSY");
  fixture.pass(2 * MARK_RETRY_MS);
  survivor.grant(3, "EX");
});

Deno.test("[P-41] [P-44] after a crash, NL locks cannot be broken and expired minimum holds are not listed", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  // A PR and an NL lock share a token. A third lock has a minimum hold that expires after the crash.
  const token = crashed.grant(1, "PR", WITH_GRACE);
  equal(crashed.grant(2, "NL", WITH_GRACE), token);
  crashed.store.openSession("kept" as SessionId, undefined, fixture.nowMs);
  const params = { request: 1, names: ["x"], mode: "PR", waitMs: 0, atLeastMs: 100 } as const;
  crashed.store.acquire({ session: "kept" as SessionId, ...params }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  fixture.pass(200);
  const session = "s" as SessionId;
  successor.store.list(session, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
  const listed = successor.effects.at(-1);
  deepEqual(listed?.type === "listed" && listed.names[0]?.held.map(({ session }) => session), [
    GRACE_SESSION,
    GRACE_SESSION,
  ]);
  successor.store.break({ session, request: 2, name: "x", token, reason: "test" }, fixture.nowMs);
  deepEqual(successor.adopt(GRACE_SESSION)?.lost.map(({ lock }) => lock), [1]);
});

Deno.test("[P-100] after a crash, a lock is protected for its grace period or only the rest of its minimum hold", () => {
  for (const remainingMs of [0, 2 * GRACE_MS]) {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 10 * GRACE_MS } as const;
    crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
    crashed.work();
    // Crash with `remainingMs` of the minimum hold left.
    fixture.pass(10 * GRACE_MS - remainingMs);
    crashed.kill();
    equal(survivor.refusal(1, "EX"), "BUSY");
    fixture.pass(Math.max(GRACE_MS, remainingMs) - 10);
    equal(survivor.refusal(2, "EX"), "BUSY");
    fixture.pass(20 + MARK_RETRY_MS);
    survivor.grant(3, "EX");
  }
});

Deno.test("[I-21] an incomplete final journal line is skipped, and long lines are read", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const [name = ""] = journals(fixture);
  const path = fixture.path(`${PRIVATE_DIRECTORY}/${name}`);
  const text = Deno.readTextFileSync(path);
  // First the journal ends in a torn line, and then it is cut off within its header.
  Deno.writeTextFileSync(path, `${text}${encodeLine([["h", 1]])}0badf00d [["g",1,`);
  const successor = fixture.daemon({ saves: true });
  equal(successor.adopt("unknown"), undefined);
  Deno.writeTextFileSync(path, text.slice(0, 40));
  equal(successor.adopt("unknown"), undefined);
  // Both the journal and one of its lines exceed the read chunk size.
  const [header = "", ...lines] = text.split("\n");
  const padding = `${encodeLine([["h", 1]])}`.repeat(250_000) + encodeLine([["h".repeat(5_000_000), null]]);
  Deno.writeTextFileSync(path, `${header}\n${padding}${lines.join("\n")}`);
  deepEqual(fixture.daemon({ saves: true }).adopt(GRACE_SESSION)?.lost, []);
});

Deno.test("a failed journal rewrite leaves no data in the next attempt", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "EX", WITH_GRACE);
  for (let lock = 2; lock < 30; lock++) crashed.grant(lock, "EX", { ...WITH_GRACE, name: `n${lock}` });
  const write = crashed.calls.write.bind(crashed.calls);
  // Only part of the journal fits.
  crashed.calls.write = (fd, from, offset) =>
    from.length > 200 ? write(fd, from.subarray(0, from.length - 100), offset) : write(fd, from, offset);
  crashed.grant(30, "EX", { ...WITH_GRACE, name: "n30" });
  crashed.grant(31, "EX", { ...WITH_GRACE, name: "n31" });
  fixture.nowMs += 2_000;
  crashed.grant(32, "EX", { ...WITH_GRACE, name: "n32" });
  // Writes work again. With only lock 32 left, the next rewrite is shorter than the failed one.
  crashed.calls.write = write;
  fixture.nowMs += 2_000;
  for (let lock = 1; lock < 32; lock++) {
    crashed.store.release({ session: GRACE_SESSION, request: 100 + lock, lock }, fixture.nowMs);
  }
  crashed.store.commit();
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  deepEqual(successor.store.holdingsOf(GRACE_SESSION).locks.map(({ lock }) => lock), [32]);
});

testLocalAndNfs("a dead daemon's journal is deleted once no client can resume", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", WITH_GRACE);
  const session = "http" as SessionId;
  // This session's long grace period must not keep the journal, because its only lock expires.
  crashed.store.openSession(session, undefined, fixture.nowMs, { graceMs: HOUR_MS, isConnectionless: true });
  crashed.store.acquire(
    { session, request: 1, names: ["y"], mode: "EX", waitMs: 0, ttlMs: 100 },
    fixture.nowMs,
  );
  crashed.work();
  crashed.kill();
  const successor = fixture.daemon(saves);
  // Looking up any session scans the journals and deletes the expired ones.
  equal(successor.adopt("unknown"), undefined);
  equal(journals(fixture).length, 2);
  fixture.nowMs += PAST_RETENTION_MS;
  equal(successor.adopt("unknown"), undefined);
  equal(journals(fixture).length, 1);
  const next = fixture.daemon(saves);
  next.acquire(1, "EX", { waitMs: Infinity });
  fixture.until(() => next.holds(1), GRACE_MS + 1_000);
});

Deno.test("[I-2] a token is correct when its request triggers the deletion of an old journal", () => {
  using fixture = new StoreFixture();
  const saves = { saves: true };
  const [one, two, other] = [fixture.daemon(saves), fixture.daemon(saves), fixture.daemon(saves)];
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  equal(other.adopt("unknown"), undefined);
  let token = 0;
  for (let lock = 1; lock < 200; lock++) {
    token = two.grant(lock, "EX", { ...WITH_GRACE, name: "y" });
    two.release(lock, GRACE_SESSION);
  }
  // This grant never reaches its client.
  const params = { names: ["y"], mode: "EX", waitMs: 0 } as const;
  two.store.acquire({ session: GRACE_SESSION, request: 200, ...params }, fixture.nowMs);
  two.kill();
  // The first daemon's journal expires, and the next request deletes it.
  fixture.nowMs += PAST_RETENTION_MS;
  ok(other.grant(1, "EX", { name: "y" }) > token);
  equal(journals(fixture).length, 2);
});

Deno.test("[I-2] tokens do not decrease when a client resumes late on the only daemon", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const other = fixture.daemon({ saves: true });
  // After the grace period, the name is granted twice with newer tokens.
  other.wait(1, "EX");
  fixture.until(() => other.holds(1), GRACE_MS + 1_000);
  other.release(1);
  const newest = other.grant(2, "EX");
  other.close();
  const third = fixture.daemon({ saves: true });
  equal(third.adopt(GRACE_SESSION)?.lost.length, 1);
  ok(third.grant(1, "EX") > newest);
});

testLocalAndNfs("a dead daemon's journal is kept while any of its locks has TTL left", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, ttlMs: HOUR_MS } as const;
  crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  const successor = fixture.daemon(saves);
  equal(successor.adopt("unknown"), undefined);
  // Resume long after the grace period, with one second of TTL left.
  fixture.nowMs += HOUR_MS - 1_000;
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  fixture.pass(1_000);
  ok(!successor.holds(2, GRACE_SESSION));
});

testLocalAndNfs(
  "[H-6] only the newest 32 overdue journals are kept, and dropped locks are logged",
  (saves) => {
    using fixture = new StoreFixture();
    // Leave two journals more than the limit, each with a long-lived lock.
    for (let run = 0; run < 34; run++) {
      const daemon = fixture.daemon(saves);
      holdLong(fixture, daemon, `http${run}`);
      daemon.kill();
      fixture.nowMs += 1;
    }
    const next = fixture.daemon(saves);
    equal(next.adopt("unknown"), undefined);
    deepEqual(next.reports, []);
    passMinutes(fixture, next);
    fixture.pass(FIXTURE_NFS_LEASE_MS / 2);
    ok(next.reports.some((report) => report === "store.locks_dropped"), `${next.reports}`);
    const gone = Array.from({ length: 34 }, (_, run) => run).filter((run) => !next.adopt(`http${run}`));
    // On NFS, the time of a daemon's death is not recorded.
    if (saves.over === "nfs") equal(gone.length, 2);
    else deepEqual(gone, [0, 1]);
  },
);

Deno.test("[H-6] [I-12] a journal over 32 MiB is dropped after its grace periods, while smaller ones are kept", () => {
  using fixture = new StoreFixture();
  const [small, large] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  holdLong(fixture, small, "small");
  holdLong(fixture, large, "large");
  small.kill();
  large.kill();
  const path = fixture.path(`${PRIVATE_DIRECTORY}/${journals(fixture).sort()[1]}`);
  // One large tombstone is read faster than many locks.
  const line = encodeLine([["h".repeat(2 ** 19), null]]);
  for (let count = 0; count < 64; count++) Deno.writeFileSync(path, line, { append: true });
  const next = fixture.daemon({ saves: true });
  equal(next.refusal(1, "EX", { name: "large" }), "BUSY");
  passMinutes(fixture, next);
  deepEqual([next.adopt("large"), next.reports], [undefined, ["store.locks_dropped"]]);
  deepEqual(next.adopt("small")?.lost, []);
  next.grant(2, "EX", { name: "large" });
});

testLocalAndNfs(
  "[P-25] a grant replayed after a crash omits the value that its holder set later",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.setValue(1, "half", GRACE_SESSION);
    crashed.kill();
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    // Repeating request 1 replays its grant.
    const replayed = successor.acquire(1, "EX", { session: GRACE_SESSION });
    equal(replayed?.type === "granted" && replayed.fenced[0].value, undefined);
  },
);

Deno.test("a restored lock is free as soon as it is released", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
  // Let the dead daemon's journal expire, and trigger its deletion with a lookup.
  fixture.nowMs += PAST_RETENTION_MS;
  equal(survivor.adopt("unknown"), undefined);
  survivor.release(1, GRACE_SESSION);
  fixture.daemon({ saves: true }).grant(1, "EX");
});

/** Advances time until dead daemons' journals are deleted. */
function passMinutes(fixture: StoreFixture, daemon: FixtureDaemon): void {
  fixture.pass(1);
  fixture.nowMs += PAST_RETENTION_MS;
  equal(daemon.adopt("unknown"), undefined);
}

Deno.test("[I-12] a shared name is free once all holders release it, including one after a restart", () => {
  using fixture = new StoreFixture();
  const [one, neighbour] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "PR", WITH_GRACE);
  neighbour.grant(1, "PR", { ...WITH_GRACE, session: "h" });
  // One reader's daemon restarts. That reader releases minutes before the other does.
  one.close();
  const next = fixture.daemon({ saves: true });
  deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
  next.release(1, GRACE_SESSION);
  passMinutes(fixture, next);
  neighbour.release(1, "h");
  neighbour.grant(1, "EX");
});

for (const [kind, saves] of Object.entries(SAVES).filter(([kind]) => kind !== "NFS")) {
  Deno.test(`[I-12] a lock restored twice in quick succession is free on release (${kind})`, () => {
    using fixture = new StoreFixture();
    fixture.daemon(saves).grant(1, "EX", WITH_GRACE);
    let daemon = fixture.daemons[0] as FixtureDaemon;
    for (let restart = 0; restart < 2; restart++) {
      daemon.kill();
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt(GRACE_SESSION)?.lost, []);
    }
    daemon.release(1, GRACE_SESSION);
    passMinutes(fixture, daemon);
    daemon.close();
    fixture.daemon(saves).grant(1, "EX");
  });
}

Deno.test("[I-12] a shared name is free on its last release, even if another holder died long ago", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "PR", WITH_GRACE);
  const session = "http" as SessionId;
  other.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
  const params = { session, request: 1, names: ["x"], mode: "PR", waitMs: 0, ttlMs: HOUR_MS } as const;
  other.store.acquire(params, fixture.nowMs);
  other.work();
  // Both readers lose their daemons, and only the HTTP session resumes.
  one.kill();
  other.kill();
  const next = fixture.daemon({ saves: true });
  fixture.pass(2_000);
  fixture.nowMs += PAST_RETENTION_MS;
  deepEqual(next.adopt("http")?.lost, []);
  next.release(1, "http");
  next.grant(1, "EX");
});

Deno.test("[I-1] a lock restored during a bulk release still excludes others", () => {
  using fixture = new StoreFixture();
  const [one, other, third] = [1, 2, 3].map(() => fixture.daemon({ saves: true })) as Trio;
  one.grant(1, "PR", WITH_GRACE);
  // Session "m" has too many locks to release in one batch, and its last one is on x.
  for (let lock = 1; lock <= 400; lock++) {
    other.grant(lock, "PR", { name: lock === 400 ? "x" : `${lock}`, session: "m" });
  }
  one.kill();
  other.end("m");
  deepEqual(other.adopt(GRACE_SESSION)?.lost, []);
  fixture.pass(10);
  equal(third.refusal(1, "EX"), "BUSY");
});

Deno.test("[I-12] a name shared by a released lock and a session without a grace period is free long after a crash", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  // Two readers share x. The one with a grace period releases before the crash.
  crashed.grant(1, "PR", WITH_GRACE);
  crashed.grant(1, "PR");
  crashed.release(1, GRACE_SESSION);
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  successor.grant(1, "PR");
  // Keep x open for minutes, while other grants trigger the deletion of the old journal.
  for (let lock = 2; lock < 5; lock++) {
    fixture.nowMs += 61_000;
    successor.grant(lock, "EX", { ...WITH_GRACE, name: `${lock}` });
    fixture.pass(1);
  }
  equal(journals(fixture).length, 1);
  successor.release(1);
  successor.grant(5, "EX");
});

Deno.test("[I-12] the next daemon finds all names free after a bulk release", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  for (let lock = 1; lock <= 400; lock++) one.grant(lock, "EX", { ...WITH_GRACE, name: `${lock}` });
  // Shut down right after closing a session that has too many locks to release in one batch.
  one.end(GRACE_SESSION);
  one.close();
  const other = fixture.daemon({ saves: true });
  for (let lock = 1; lock <= 400; lock++) other.grant(lock, "EX", { name: `${lock}` });
});

Deno.test("[I-18] a lock survives a crash during a conversion to any mode", () => {
  const saves = SAVES.local;
  for (const [from, to] of MODES.flatMap((from) => MODES.map((to) => [from, to] as const))) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, from, WITH_GRACE);
    convert(fixture, crashed, 1, to);
    crashed.kill();
    deepEqual(fixture.daemon(saves).adopt(GRACE_SESSION)?.lost, [], `${from} to ${to}`);
  }
});

Deno.test("[I-6] [I-18] a resume can be retried while a paused daemon has one of its files locked", () => {
  using fixture = new StoreFixture();
  const [crashed, paused, next] = [1, 2, 3].map(() => fixture.daemon(SAVES.local)) as Trio;
  const tokens = [crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" }), crashed.grant(2, "EX", WITH_GRACE)];
  crashed.kill();
  const responses: unknown[] = [];
  const [tryLock, wait] = [paused.calls.tryLock.bind(paused.calls), Atomics.wait];
  using _ = { [Symbol.dispose]: () => void (Atomics.wait = wait) };
  // Attempt two resumes while `paused` is inside a lock call, and record whether each one blocked.
  paused.calls.tryLock = (...args) => {
    const result = tryLock(...args);
    while (responses.length < 2) {
      let hasBlocked = false;
      Atomics.wait = () => (hasBlocked = true, "timed-out");
      responses.push([next.adopt(GRACE_SESSION), next.adoptFault, hasBlocked]);
      fixture.nowMs += 100;
    }
    return result;
  };
  equal(paused.refusal(1, "EX"), "BUSY");
  // Only the first attempt blocks other clients.
  deepEqual(responses, [[undefined, "STORE_UNAVAILABLE", true], [undefined, "STORE_UNAVAILABLE", false]]);
  equal(paused.refusal(2, "EX", { name: "y" }), "BUSY");
  deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
  deepEqual([next.verified(1, GRACE_SESSION), next.verified(2, GRACE_SESSION)], tokens);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-6] [P-58] an NL lock can be verified, converted and restored after its file was closed (${kind})`, () => {
    for (const first of ["NL", "EX"] as const) {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon({ ...saves, workerCount: 1 });
      const token = crashed.grant(1, first, WITH_GRACE);
      convert(fixture, crashed, 1, "NL");
      crashed.grant(1, "NL");
      fixture.pass(4 * IDLE_FILE_MS);
      // On NFS, idle files are closed later, and only during other operations.
      crashed.grant(2, "EX", { name: "y" });
      equal(crashed.verified(1, GRACE_SESSION), token);
      ok(crashed.holds(1));
      crashed.kill();
      const next = fixture.daemon(saves);
      deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
      fixture.pass(4 * IDLE_FILE_MS);
      convert(fixture, next, 1, "EX");
      next.work();
      ok(next.verified(1, GRACE_SESSION)! > token);
    }
  });
}

Deno.test("[I-1] a late client and an intervening one never both get the lock, even if a weaker lock had a longer grace period", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "CR", { session: "long", graceMs: 100 * GRACE_MS });
  crashed.grant(1, "PW", WITH_GRACE);
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  equal(successor.refusal(1, "PW"), "BUSY");
  // Only the PW lock's grace period expires. Either client may then get the lock, but never both.
  fixture.pass(GRACE_MS + MARK_RETRY_MS);
  const isTaken = successor.acquire(2, "PW")?.type === "granted";
  const isResumed = successor.adopt(GRACE_SESSION)?.lost.length === 0;
  equal(isTaken && isResumed, false);
});

Deno.test("[I-18] a lock survives a crash during a conversion that others are waiting for", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.grant(1, "PR", WITH_GRACE);
  crashed.wait(1, "CW");
  // The downgrade would admit the CW waiter, but the daemon dies before committing it.
  crashed.store.convert(
    { session: GRACE_SESSION, request: 2, lock: 1, mode: "CR", waitMs: 0 },
    fixture.nowMs,
  );
  crashed.kill();
  deepEqual(fixture.daemon({ saves: true }).adopt(GRACE_SESSION)?.lost, []);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-40] a restored lock is not reported as external, and leaks nothing (${kind})`, () => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    fixture.pass(1);
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    equal(successor.external(), null);
    successor.release(1, GRACE_SESSION);
    equal(successor.external(), null);
    deepEqual(markSummaries(fixture), []);
  });
}

Deno.test("[P-41] [P-100] a dead daemon's minimum hold is listed with its client but no owner", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  const session = "job" as SessionId;
  crashed.store.openSession(session, { name: "rotate" }, fixture.nowMs);
  const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: GRACE_MS } as const;
  crashed.store.acquire({ session, request: 1, ...params, owner: "o" }, fixture.nowMs);
  crashed.store.release({ session, request: 2, lock: 1 }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  successor.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
  const response = successor.effects.at(-1);
  ok(response?.type === "listed");
  deepEqual(response.names[0]?.held.map(({ client, owner }) => [client, owner]), [[
    { name: "rotate" },
    undefined,
  ]]);
});

Deno.test("[P-41] an abandoned lock is listed for its own session's grace period, not the longest", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.store.openSession("long" as SessionId, undefined, fixture.nowMs, { graceMs: 100 * GRACE_MS });
  const params = { request: 1, names: ["y"], mode: "EX", waitMs: 0 } as const;
  crashed.store.acquire({ session: "long" as SessionId, ...params }, fixture.nowMs);
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  const listed = () => {
    successor.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
    const response = successor.effects.findLast(({ type }) => type === "listed");
    return response?.type === "listed" ? response.names.map(({ name }) => name) : [];
  };
  deepEqual(listed(), ["x", "y"]);
  fixture.pass(2 * GRACE_MS);
  deepEqual(listed(), ["y"]);
});

for (const how of ["its grace period ends before its TTL", "its file is deleted"]) {
  Deno.test(`[P-40] [P-41] an abandoned lock is hidden once its name is available: ${how}`, () => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ saves: true });
    const session = "http" as SessionId;
    crashed.store.openSession(session, undefined, fixture.nowMs, {
      graceMs: GRACE_MS,
      isConnectionless: true,
    });
    const params = { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: HOUR_MS } as const;
    crashed.store.acquire(params, fixture.nowMs);
    crashed.work();
    crashed.kill();
    const [next, last] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    const listed = () => {
      last.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
      const response = last.effects.at(-1);
      ok(response?.type === "listed");
      return response.names.map(({ held }) => held.map((party) => [party.session, party.detachedUntil]));
    };
    // The clock of the third daemon is 2 ms ahead.
    deepEqual(listed(), [[["http", FIXTURE_START_MS + 2 + GRACE_MS]]]);
    if (how === "its file is deleted") Deno.removeSync(fixture.path("x.lck"));
    else fixture.pass(GRACE_MS + 1);
    deepEqual(listed(), []);
    last.store.who("s" as SessionId, 2, "x", fixture.nowMs);
    const free = last.effects.at(-1);
    ok(free?.type === "described");
    equal(free.externalHolder, undefined);
    // After a second holder crashes, `who` reports that holder and not the first.
    const token = next.grant(1, "EX", WITH_GRACE);
    next.kill();
    last.store.who("s" as SessionId, 2, "x", fixture.nowMs);
    const response = last.effects.at(-1);
    equal(response?.type === "described" && response.externalHolder?.token, token);
  });
}

testLocalAndNfs("[P-40] other daemons see the holder of a downgraded lock", (saves) => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
  const session = "s" as SessionId;
  const token = one.grant(1, "EX");
  fixture.pass(1_000);
  for (const [index, mode] of (["PW", "PR", "CR"] as const).entries()) {
    one.store.convert({ session, request: 2 + index, lock: 1, mode, waitMs: 0 }, fixture.nowMs);
    fixture.pass(1_000);
    other.store.who(session, 1 + index, "x", fixture.nowMs);
    other.work();
    const response = other.effects.at(-1);
    ok(response?.type === "described");
    deepEqual([response.externalHolder?.mode, response.externalHolder?.token], [mode, token]);
  }
});

Deno.test("[I-11] session lookups are limited by a quota during an NFS outage", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(SAVES.NFS);
  let refused = 0;
  const search = (account: string, id: number) => {
    const requester = { account, isAuthentic: () => true, isConnected: () => false };
    daemon.store.adoptSession(`${id}` as SessionId, requester, (found) => refused += found ? 1 : 0);
  };
  // No worker runs, so lookups pile up until the account exceeds its quota.
  for (let id = 0; id <= SEARCHES_MAX; id++) search("greedy", id);
  equal(refused, SEARCHES_MAX / 4);
  // Another account is not refused, and neither is the first once its lookups have finished.
  search("polite", 0);
  daemon.work();
  search("greedy", 0);
  equal(refused, SEARCHES_MAX / 4);
});

Deno.test("an older NL lock does not hide the holder, whether its daemon is alive or dead", () => {
  for (const isKilled of [false, true]) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    one.grant(1, "NL", WITH_GRACE);
    const token = one.grant(2, "EX", WITH_GRACE);
    if (isKilled) one.kill();
    else fixture.pass(1_000);
    other.store.who("s" as SessionId, 1, "x", fixture.nowMs);
    const response = other.effects.at(-1);
    ok(response?.type === "described");
    deepEqual([response.externalHolder?.mode, response.externalHolder?.token], ["EX", token]);
  }
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-41] abandoned locks are listed as they were before the crash (${kind})`, () => {
    using fixture = new StoreFixture();
    const listed = (daemon: FixtureDaemon) => {
      const query = { prefix: "", after: "", isVisible: () => true, limit: 100 };
      daemon.store.list("s" as SessionId, 1, query);
      daemon.work();
      const response = daemon.effects.findLast(({ type }) => type === "listed");
      ok(response?.type === "listed");
      const ends = new Set(response.names.flatMap(({ held }) => held.map((party) => party.detachedUntil)));
      const names = response.names.map(({ held, ...state }) => {
        return { ...state, held: held.map(({ detachedUntil: _, ...party }) => party) };
      });
      return { names, ends: [...ends] };
    };
    const crashed = fixture.daemon(saves);
    const paths = ["repo/src"];
    // Hold a lock of each kind: shared, multi-name, semaphore and path.
    for (const session of [GRACE_SESSION, "h"]) crashed.grant(1, "PR", { ...WITH_GRACE, session });
    const params = { session: GRACE_SESSION, mode: "EX", waitMs: 0, reason: "nightly" } as const;
    crashed.store.acquire({ ...params, request: 2, names: ["a", "b"], ttlMs: 4_000 }, fixture.nowMs);
    crashed.store.acquire({ ...params, request: 3, names: ["t"], slots: 3, take: 2 }, fixture.nowMs);
    crashed.store.acquire({ ...params, request: 4, names: namesOfPaths(paths), paths }, fixture.nowMs);
    crashed.work();
    const before = listed(crashed);
    deepEqual(before.names.map(({ name, heldCount }) => `${name} ${heldCount}`), [
      "a 1",
      "b 1",
      "repo/src 1",
      "t 2",
      "x 2",
    ]);
    crashed.kill();
    const successor = fixture.daemon(saves);
    // The clocks of the daemons differ by a millisecond.
    deepEqual(listed(successor), { names: before.names, ends: [FIXTURE_START_MS + 1 + GRACE_MS] });
    // One session resumes and closes. The other stays listed until its grace period expires.
    ok(successor.adopt(GRACE_SESSION));
    deepEqual(listed(successor).names.map(({ name, heldCount }) => `${name} ${heldCount}`).at(-1), "x 2");
    successor.end(GRACE_SESSION);
    deepEqual(listed(successor).names.map(({ name, heldCount }) => `${name} ${heldCount}`), ["x 1"]);
    fixture.nowMs += GRACE_MS + 1;
    deepEqual(listed(successor).names, []);
  });
}

Deno.test("[P-56] breaking an abandoned lock emits a watch event", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  const token = crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const { store } = fixture.daemon({ saves: true });
  const events: unknown[] = [];
  store.watch(({ what, name, party, reason }) => events.push([what, name, party.session, reason]));
  const command = { session: "s" as SessionId, request: 1, name: "x", token, reason: "host is gone" };
  store.break(command, fixture.nowMs);
  deepEqual(events, [["broken", "x", GRACE_SESSION, "host is gone"]]);
});

/** Breaks a lock. Returns the sessions that had it, or the code of the refusal. */
function breakLock(
  fixture: StoreFixture,
  daemon: FixtureDaemon,
  name: string,
  token: number,
  slot?: number,
): unknown {
  const from = daemon.effects.length;
  const session = "s" as SessionId;
  daemon.store.break({ session, request: 99, name, token, slot, reason: "gone" }, fixture.nowMs);
  daemon.work();
  const response = () =>
    daemon.effects.slice(from).find((one) => one.type === "broken" || one.type === "refused");
  fixture.until(() => response() !== undefined, 1_001);
  const found = response()!;
  return found.type === "broken" ? found.parties.map(({ session }) => session) : found.code;
}

testLocalAndNfs(
  "[P-44] breaking an abandoned EX lock requires its token, and its holder receives the reason",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [
      fixture.daemon({ ...saves, workerCount: 4 }),
      fixture.daemon({ ...saves, workerCount: 4 }),
    ];
    // The session holds four names and a semaphore slot, which get broken, and x, which it keeps.
    const names = ["a", "b", "c", "d"];
    const tokens = names.map((name, index) => crashed.grant(1 + index, "EX", { ...WITH_GRACE, name }));
    const semaphore = { names: ["t"], slots: 2, take: 1, mode: "EX", waitMs: 0 } as const;
    crashed.store.acquire({ session: GRACE_SESSION, request: 5, ...semaphore }, fixture.nowMs);
    crashed.work();
    const keptToken = crashed.grant(6, "EX", WITH_GRACE);
    fixture.pass(300);
    equal(
      breakLock(fixture, survivor, "x", keptToken),
      "NOT_HELD",
      "the lock of a live daemon cannot be broken from another",
    );
    crashed.kill();
    equal(breakLock(fixture, survivor, "x", keptToken - 1), "NOT_HELD");
    const slot = crashed.responseTo(5, GRACE_SESSION);
    ok(slot?.type === "granted");
    deepEqual(breakLock(fixture, survivor, "t", slot.fenced[0].token), [GRACE_SESSION]);
    for (const [index, name] of names.entries()) {
      survivor.wait(1 + index, "EX", { name });
      deepEqual(breakLock(fixture, survivor, name, tokens[index]!), [GRACE_SESSION]);
      fixture.until(() => survivor.holds(1 + index), 2 * MARK_RETRY_MS);
      equal(breakLock(fixture, survivor, name, tokens[index]!), "STALE_TOKEN");
    }
    deepEqual(
      survivor.adopt(GRACE_SESSION)?.lost.map(({ reason, why }) => [reason, why]),
      Array(5).fill(["broken", "gone"]),
    );
    equal(survivor.verified(6, GRACE_SESSION), keptToken);
    survivor.check();
  },
);

testLocalAndNfs(
  "[P-44] a break after a crash frees a path and all names, even after a later NL grant",
  (saves) => {
    for (const target of [{ names: ["a", "b"] }, { names: namesOfPaths(["a"]), paths: ["a"] }]) {
      using fixture = new StoreFixture();
      const acquire = (daemon: FixtureDaemon, session: string) => {
        const params = { session: session as SessionId, request: 2, mode: "EX", waitMs: 0 } as const;
        daemon.grant(1, "NL", { ...WITH_GRACE, session, name: "z" });
        daemon.store.acquire({ ...params, ...target }, fixture.nowMs);
        daemon.work();
        ok(daemon.holds(2, session));
      };
      const crashed = fixture.daemon(saves);
      acquire(crashed, GRACE_SESSION);
      crashed.kill();
      const successor = fixture.daemon(saves);
      successor.grant(1, "NL", { name: "a" });
      deepEqual(breakLock(fixture, successor, "a", crashed.grants("a")[0]!.token), [GRACE_SESSION]);
      // Another session can now acquire the same names.
      acquire(successor, "h");
    }
  },
);

/**
 * Runs a scenario for each file call made after `begin`: once with only that call failing, and once with all
 * later calls failing too.
 */
function withEachFailure(
  saves: FixtureOptions,
  scenario: (
    fixture: StoreFixture,
    faulty: FixtureOptions,
    failure: { begin(kind?: CallKind): void; end(): void },
  ) => void,
): void {
  for (const times of sampleOf([1, Infinity])) {
    for (let from = 1, hasFailed = true; hasFailed; from += STRIDE) {
      using fixture = new StoreFixture();
      let files!: FaultyFiles;
      try {
        scenario(fixture, { ...saves, wrap: (calls) => files = new FaultyFiles(calls) }, {
          begin: (kind) => files.fail({ errno: ERRNO.ENOMEM, from, times, ...kind && { kind } }),
          end: () => files.heal(),
        });
      } catch (cause) {
        throw new Error(`${times} calls from number ${from} on have failed`, { cause });
      }
      hasFailed = files.failed > 0;
      ok(hasFailed || from > 1, "the scenario makes a call");
    }
  }
}

testLocalAndNfs("[P-44] whichever call fails, a break frees all names or can be retried", (saves) => {
  withEachFailure(saves, (fixture, faulty, failure) => {
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(faulty)];
    const names = ["a", "b"];
    // The NL lock only opens the session. Lock 2 covers both names, and is broken through one.
    crashed.grant(1, "NL", WITH_GRACE);
    crashed.store.acquire(
      { session: GRACE_SESSION, request: 2, names, mode: "EX", waitMs: 0 },
      fixture.nowMs,
    );
    crashed.work();
    crashed.kill();
    const { token } = crashed.grants("a")[0]!;
    failure.begin();
    const response = breakLock(fixture, survivor, "a", token);
    failure.end();
    fixture.pass(1_000);
    if (response === "STORE_UNAVAILABLE") breakLock(fixture, survivor, "a", token);
    else deepEqual(response, [GRACE_SESSION]);
    for (const [index, name] of names.entries()) survivor.grant(1 + index, "EX", { name });
    deepEqual(survivor.adopt(GRACE_SESSION)?.lost.map(({ lock }) => lock), [2]);
  });
});

testLocalAndNfs(
  "[P-58] whichever call fails, verify neither drops a lock nor confirms a deleted file",
  (saves) => {
    for (const isDeleted of [false, true]) {
      withEachFailure(saves, (fixture, faulty, failure) => {
        const daemon = fixture.daemon(faulty);
        const token = daemon.grant(1, "EX");
        if (isDeleted) Deno.removeSync(fixture.path("x.lck"));
        failure.begin();
        const response = daemon.verified(1);
        failure.end();
        equal(response ?? daemon.verified(1), isDeleted ? undefined : token);
      });
    }
  },
);

testLocalAndNfs(
  "[I-18] whichever call fails, a session resumes with its lock by the second attempt",
  (saves) => {
    withEachFailure(saves, (fixture, faulty, failure) => {
      const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(faulty)];
      const token = crashed.grant(1, "EX", WITH_GRACE);
      crashed.kill();
      let response: Adopted | Fault | undefined;
      failure.begin();
      survivor.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, (found) => response = found);
      survivor.work();
      failure.end();
      fixture.pass(1_001);
      deepEqual((response && "code" in response ? survivor.adopt(GRACE_SESSION) : response)?.lost, []);
      equal(survivor.verified(1, GRACE_SESSION), token);
    });
  },
);

testLocalAndNfs("[I-2] whichever call fails, a lock is not restored after an intervening holder", (saves) => {
  for (const [mode, next] of [["PR", "EX"], ["EX", "PR"]] as const) {
    withEachFailure(saves, (fixture, faulty, failure) => {
      const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
      one.grant(1, mode, WITH_GRACE);
      one.kill();
      // The first request detects the crash. The next, after the grace period, takes the name.
      equal(other.refusal(1, next), "BUSY");
      fixture.pass(GRACE_MS + 1);
      failure.begin();
      other.acquire(2, next);
      failure.end();
      if (!other.holds(2)) other.grant(3, next);
      other.kill();
      deepEqual(fixture.daemon(saves).adopt(GRACE_SESSION)?.lost.map(({ lock }) => lock), [1]);
    });
  }
});

testLocalAndNfs("[P-44] whichever call fails, a local shared lock can be broken", (saves) => {
  withEachFailure(saves, (fixture, faulty, failure) => {
    const daemon = fixture.daemon(faulty);
    const token = daemon.grant(1, "PR");
    failure.begin();
    deepEqual(breakLock(fixture, daemon, "x", token), ["s"]);
    failure.end();
  });
});

Deno.test("[I-15] whichever write fails during a resume, a release frees the lock", () => {
  withEachFailure({ saves: true }, (fixture, faulty, failure) => {
    const [one, other] = [fixture.daemon(SAVES.local), fixture.daemon(faulty)];
    one.grant(1, "EX", WITH_GRACE);
    one.kill();
    failure.begin("write");
    const adopted = other.adopt(GRACE_SESSION);
    failure.end();
    fixture.pass(1_001);
    ok(adopted ?? other.adopt(GRACE_SESSION));
    other.release(1, GRACE_SESSION);
    // A third daemon must not revive the released lock from the first journal.
    const third = fixture.daemon(SAVES.local);
    third.adopt(GRACE_SESSION);
    third.grant(1, "EX");
  });
});

Deno.test("[I-15] whichever write fails during a release or downgrade, others get the name afterwards", () => {
  // `remainder` is what the first daemon still holds after giving up EX.
  for (const remainder of ["nothing", "conversion", "reader"]) {
    withEachFailure({ saves: true }, (fixture, faulty, failure) => {
      const [one, other] = [fixture.daemon(faulty), fixture.daemon(SAVES.local)];
      one.grant(1, "EX", WITH_GRACE);
      failure.begin("write");
      if (remainder === "conversion") convert(fixture, one, 1, "PR");
      else one.release(1, GRACE_SESSION);
      if (remainder === "reader") one.grant(1, "CR");
      fixture.pass(1_001);
      failure.end();
      fixture.pass(1_001);
      other.grant(1, "PR");
      other.release(1);
      equal(other.acquire(2, "EX")?.type, remainder === "nothing" ? "granted" : "refused");
    });
  }
});

testLocalAndNfs("[P-59] whichever call fails, a refused write leaves the old value or none", (saves) => {
  for (const old of ["old", ""]) {
    withEachFailure(saves, (fixture, faulty, failure) => {
      const daemon = fixture.daemon(faulty);
      const trySetValue = (lock: number, value: string) => {
        daemon.store.setValue({ session: "s" as SessionId, request: lock + 1, lock, value });
        daemon.work();
        return daemon.effects.at(-1)?.type !== "refused";
      };
      // Lock 1 sets the old value, lock 3 tries to replace it, and lock 5 reads the result.
      daemon.grant(1, "EX");
      ok(trySetValue(1, old));
      daemon.release(1);
      daemon.grant(3, "EX");
      failure.begin();
      const text = trySetValue(3, "new") ? "new" : old;
      failure.end();
      daemon.release(3);
      daemon.grant(5, "EX");
      deepEqual(
        daemon.store.restoredRequestsOf("s" as SessionId).find((each) => each.request === 5)?.value,
        text ? { text, valid: true } : undefined,
      );
    });
  }
});

testLocalAndNfs("[P-40] whichever call fails, who reports another daemon's mode or an error", (saves) => {
  withEachFailure(saves, (fixture, faulty, failure) => {
    const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
    one.grant(1, "EX");
    failure.begin();
    other.store.who("s" as SessionId, 1, "x", fixture.nowMs);
    other.work();
    failure.end();
    const response = other.effects.pop();
    if (response?.type === "refused") equal(response.code, "STORE_UNAVAILABLE");
    else equal(response?.type === "described" && response.external, "EX");
  });
});

testLocalAndNfs("[P-59] whichever call fails, a grant includes the name's value", (saves) => {
  withEachFailure(saves, (fixture, faulty, failure) => {
    const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
    one.grant(1, "EX");
    one.store.setValue({ session: "s" as SessionId, request: 2, lock: 1, value: "done" });
    one.work();
    one.release(1);
    failure.begin();
    const response = other.acquire(1, "EX");
    failure.end();
    if (response?.type === "refused") {
      equal(response.code, "STORE_UNAVAILABLE");
    } else {
      const granted = other.store.restoredRequestsOf("s" as SessionId).find((each) => each.request === 1);
      deepEqual(granted?.value, { text: "done", valid: true });
    }
  });
});

testLocalAndNfs(
  "[P-40] [H-53] the holder of a lock with a long grace period is known after an immediate crash",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", { name: "earlier" });
    const token = crashed.grant(1, "EX", { session: GRACE_SESSION, graceMs: HOUR_MS });
    crashed.kill();
    const successor = fixture.daemon(saves);
    successor.store.who("s" as SessionId, 1, "x", fixture.nowMs);
    successor.work();
    const response = successor.effects.pop();
    equal(response?.type === "described" && response.externalHolder?.token, token);
  },
);

testLocalAndNfs(
  "[P-44] [P-104] breaking one semaphore slot leaves abandoned locks in other slots",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
    holdLong(fixture, crashed, GRACE_SESSION, { names: ["x"], mode: "EX", slots: 2, take: 1 });
    const { token } = crashed.store.holdingsOf(GRACE_SESSION).locks[0]!;
    fixture.pass(300);
    crashed.kill();
    // The lock is in slot 0, so its token breaks nothing in slot 1.
    deepEqual([1, 0].map((slot) => breakLock(fixture, survivor, "x", token, slot)), ["NOT_HELD", [
      GRACE_SESSION,
    ]]);
  },
);

Deno.test("[P-44] [I-12] on NFS, a break affects neither an abandoned shared lock nor a later lock", () => {
  using fixture = new StoreFixture();
  const [one, second, third] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  const supersededToken = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  // Session "h" takes x after the grace period and shares y. Then its daemon dies too.
  second.wait(1, "EX", { ...WITH_GRACE, session: "h" });
  fixture.until(() => second.holds(1, "h"), 2 * GRACE_MS);
  const sharedToken = second.grant(2, "PR", { ...WITH_GRACE, session: "h", name: "y" });
  second.kill();
  deepEqual([breakLock(fixture, third, "x", supersededToken), breakLock(fixture, third, "y", sharedToken)], [
    "NOT_HELD",
    "NOT_HELD",
  ]);
  deepEqual(third.adopt("h")?.lost, []);
});

Deno.test("[P-44] [I-17] only local locks can be broken during an NFS outage, and lost locks afterwards", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(SAVES.NFS);
  const [tokenOfX, tokenOfY] = [daemon.grant(1, "EX", WITH_GRACE), daemon.grant(2, "EX", { name: "y" })];
  fixture.pass(300);
  daemon.pool!.cutOff = true;
  deepEqual(breakLock(fixture, daemon, "y", tokenOfY), ["s"]);
  equal(breakLock(fixture, daemon, "z", 1), "STORE_UNAVAILABLE");
  // The NFS lease expires, so x is lost, but its grace mark still blocks the name.
  fixture.pass(FIXTURE_NFS_LEASE_MS);
  daemon.pool!.cutOff = false;
  fixture.pass(10);
  equal(daemon.refusal(3, "EX"), "BUSY");
  deepEqual(breakLock(fixture, daemon, "x", tokenOfX), [GRACE_SESSION]);
  daemon.grant(4, "EX");
});

testLocalAndNfs("restored waits keep their order, whichever client resumes first", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", WITH_GRACE);
  for (const session of ["a", "b", "c"]) {
    fixture.pass(1);
    crashed.wait(1, "EX", { session, graceMs: GRACE_MS });
  }
  crashed.kill();
  const successor = fixture.daemon(saves);
  for (const session of ["c", GRACE_SESSION, "a", "b"]) ok(successor.adopt(session));
  successor.check();
  successor.release(1, GRACE_SESSION);
  for (const session of ["a", "b", "c"]) {
    fixture.until(() => successor.holds(1, session), 100);
    successor.release(1, session);
  }
});

Deno.test("a daemon starts on a full disk and creates its journal once there is space", () => {
  using fixture = new StoreFixture();
  let isFull = true;
  // While the disk is full, the journal's temporary file cannot be created.
  const wrap = (calls: FileCalls): FileCalls => {
    const open: FileCalls["open"] = (path, mode) =>
      isFull && path.endsWith(".new") ? -ERRNO.ENOSPC : calls.open(path, mode);
    return new Proxy(calls, {
      get: (_, name) => name === "open" ? open : (calls[name as keyof FileCalls] as () => number).bind(calls),
    });
  };
  const crashed = fixture.daemon({ saves: true, wrap });
  deepEqual(crashed.reports, ["store.journal_write_failed"]);
  const token = crashed.grant(1, "EX", WITH_GRACE);
  isFull = false;
  fixture.pass(1_000);
  crashed.grant(2, "EX", { ...WITH_GRACE, name: "y" });
  crashed.kill();
  const successor = fixture.daemon({ saves: true });
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  equal(successor.verified(1, GRACE_SESSION), token);
});

/** Wraps file calls so that journals can grow by only `room.left` bytes in total. */
function withLimitedSpace(calls: FileCalls, room: { left: number }): FileCalls {
  const journals = new Set<number>();
  const status = emptyStatus();
  const open: FileCalls["open"] = (path, mode) => {
    const fd = calls.open(path, mode);
    if (path.includes("journal-")) journals.add(fd);
    else journals.delete(fd);
    return fd;
  };
  const write: FileCalls["write"] = (fd, from, offset) => {
    if (!journals.has(fd)) return calls.write(fd, from, offset);
    calls.status(fd, status);
    const limit = Math.max(0, status.size - offset) + room.left;
    if (limit === 0) return -ERRNO.ENOSPC;
    const written = calls.write(fd, from.subarray(0, limit), offset);
    room.left -= Math.max(0, offset + written - status.size);
    return written;
  };
  return new Proxy(calls, {
    get: (_, name) => {
      if (name === "open") return open;
      return name === "write" ? write : (calls[name as keyof FileCalls] as () => number).bind(calls);
    },
  });
}

testLocalAndNfs("[I-18] after a restart on a full disk, a session resumes once there is space", (saves) => {
  // Repeat with more and more free bytes, until the first resume succeeds.
  for (let left = 0, isResumed = false; !isResumed; left += 20 * STRIDE) {
    using fixture = new StoreFixture();
    const room = { left };
    const one = fixture.daemon(saves);
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    const other = fixture.daemon({ ...saves, wrap: (calls) => withLimitedSpace(calls, room) });
    isResumed = other.adopt(GRACE_SESSION) !== undefined;
    if (!isResumed) equal(other.adoptFault, "STORE_UNAVAILABLE");
    equal(other.refusal(1, "EX"), "BUSY");
    room.left = Infinity;
    fixture.pass(1_001);
    if (!isResumed) deepEqual(other.adopt(GRACE_SESSION)?.lost, []);
    other.kill();
    const next = fixture.daemon(saves);
    deepEqual(
      [next.adopt(GRACE_SESSION)?.lost, next.verified(1, GRACE_SESSION)],
      [[], token],
      `room for ${left} bytes`,
    );
  }
});

testLocalAndNfs(
  "[I-1] [I-12] after a crash on a full disk, locks are lost but their grace periods apply",
  (saves) => {
    // A clock step makes the daemon rewrite its journal instead of appending.
    for (const [left, stepMs] of [[0, 0], [100, 0], [100, 5_000]] as const) {
      using fixture = new StoreFixture();
      const room = { left: Infinity };
      const crashed = fixture.daemon({ ...saves, wrap: (calls) => withLimitedSpace(calls, room) });
      crashed.grant(1, "EX", { ...WITH_GRACE, name: "before" });
      crashed.grant(2, "EX", { ...WITH_GRACE, name: "released" });
      room.left = left;
      fixture.wallOffsetMs += stepMs;
      crashed.grant(3, "EX", WITH_GRACE);
      crashed.release(2, GRACE_SESSION);
      crashed.kill();
      const next = fixture.daemon(saves);
      deepEqual([next.adopt(GRACE_SESSION), next.adoptFault], [undefined, undefined]);
      next.grant(1, "EX", { name: "released" });
      equal(next.refusal(2, "EX", { name: "before" }), "BUSY");
      ok(measureWaitMs(fixture, next, 3, "EX") >= GRACE_MS);
    }
  },
);

slowTest("[I-18] [P-86] incremental compaction keeps the journal accurate after every step", () => {
  // Crash before, during and after a compaction, and once after it has run out of space.
  for (const [steps, isFull] of [[0, false], [2, false], [2, true], [9, false]] as const) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ saves: true });
    const isCompacting = () => journals(fixture).some((name) => name.endsWith(".new"));
    for (const session of [GRACE_SESSION, "idle"]) crashed.grant(1, "PR", { session, graceMs: GRACE_MS });
    crashed.release(1, "idle");
    const params = { session: GRACE_SESSION, names: ["x"], mode: "PR", waitMs: 0 } as const;
    let last = 1;
    // Grow the journal with large records until a compaction starts.
    while (!isCompacting() && last < 2_000) {
      crashed.store.acquire({ ...params, request: ++last, reason: "r".repeat(4_000) }, fixture.nowMs);
      crashed.work();
    }
    ok(isCompacting(), "the compaction is in progress");
    const held = new Set(Array.from({ length: last }, (_, index) => index + 1));
    for (let step = 1; step <= steps; step++) {
      if (isFull && step === steps) crashed.calls.fail({ kind: "write", errno: ERRNO.ENOSPC, from: 2 });
      fixture.pass(8);
      // Include both requests that compaction has copied and requests that it has not.
      for (const lock of [step, last - step]) {
        crashed.release(lock, GRACE_SESSION);
        held.delete(lock);
      }
      crashed.grant(1 + step, "PR", { session: "idle" });
    }
    equal(isCompacting(), steps < 9 && !isFull);
    if (isFull) fixture.pass(1_000);
    crashed.kill();
    const successor = fixture.daemon({ saves: true });
    for (const session of [GRACE_SESSION, "idle"]) deepEqual(successor.adopt(session)?.lost, []);
    const locksOf = (session: string) => successor.store.holdingsOf(session as SessionId).locks;
    deepEqual(new Set(locksOf(GRACE_SESSION).map(({ lock }) => lock)), held);
    equal(locksOf("idle").length, steps);
    // The new daemon's journal now needs compaction too.
    fixture.pass(80);
    fixture.nowMs += HOUR_MS;
    successor.adopt("nobody");
    equal(journals(fixture).length, 1, "the first daemon's journal is deleted");
  }
});

Deno.test("[I-18] a session resumes with all its locks while the previous daemon is still closing files", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  for (const lock of [1, 2, 3]) one.grant(lock, "EX", { ...WITH_GRACE, name: `n${lock}` });
  const close = one.calls.close.bind(one.calls);
  let adopted: ReturnType<typeof other.adopt>;
  // Simulate a busy machine, where the other daemon runs after each file.
  one.calls.close = (fd) => {
    const result = close(fd);
    adopted ??= other.adopt(GRACE_SESSION);
    return result;
  };
  one.close();
  deepEqual(adopted?.lost, []);
  for (const lock of [1, 2, 3]) ok(other.verified(lock, GRACE_SESSION));
  equal(fixture.daemon({ saves: true }).refusal(1, "EX", { name: "n3" }), "BUSY");
});

testLocalAndNfs("[I-18] a session that was empty during compaction keeps its next lock", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.release(1, GRACE_SESSION);
  // The journal is rewritten while the first session holds nothing.
  fixture.wallOffsetMs += CLOCK_STEP_MS;
  crashed.grant(1, "EX", { session: "h", name: "y", graceMs: GRACE_MS });
  const token = crashed.grant(2, "EX", WITH_GRACE);
  crashed.kill();
  const next = fixture.daemon(saves);
  deepEqual([next.adopt(GRACE_SESSION)?.lost, next.verified(2, GRACE_SESSION)], [[], token]);
});

testLocalAndNfs("a backward clock step during a restart does not extend a TTL", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, ttlMs: 2_000 } as const;
  crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  fixture.wallOffsetMs -= HOUR_MS;
  const successor = fixture.daemon(saves);
  deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
  ok(successor.holds(2, GRACE_SESSION));
  fixture.pass(2_000);
  ok(!successor.holds(2, GRACE_SESSION));
  ok(successor.holds(1, GRACE_SESSION));
});

for (const stepMs of [7_200_000, -7_200_000]) {
  testLocalAndNfs(
    `[I-18] [P-34] a clock step of ${stepMs} ms before a restart changes no TTL`,
    (saves) => {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon(saves);
      crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
      // On NFS the TTL restarts after a kill, capped by `maxHold`.
      const lifetime = saves.over === "nfs" ? { ttlMs: 2_000, maxHoldMs: 2_000 } : { ttlMs: 2_000 };
      const params = { names: ["x"], mode: "EX", waitMs: 0, ...lifetime } as const;
      crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
      crashed.work();
      fixture.wallOffsetMs += stepMs;
      fixture.pass(500);
      crashed.kill();
      const successor = fixture.daemon(saves);
      deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
      // 1.5 s of the lifetime is left. Check 100 ms before and after the expiry.
      fixture.pass(1_400);
      ok(successor.holds(2, GRACE_SESSION));
      fixture.pass(200);
      ok(!successor.holds(2, GRACE_SESSION));
    },
  );
}

for (
  const [when, boot, isExpired] of [
    ["as the daemon is restarted", "first", false],
    ["right after that", "first", false],
    ["as the machine is restarted", "second", true],
  ] as const
) {
  Deno.test(`[I-1] [I-18] a forward clock step ${when} ${isExpired ? "expires locks" : "expires nothing"}`, () => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon({ saves: true });
    // Set up a TTL, a maximum hold and a wait, all shorter than the clock step of 60 s.
    const http = "http" as SessionId;
    crashed.store.openSession(http, undefined, fixture.nowMs, { graceMs: HOUR_MS, isConnectionless: true });
    crashed.store.acquire(
      { session: http, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 30_000 },
      0,
    );
    crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { session: GRACE_SESSION, mode: "EX", waitMs: 0 } as const;
    crashed.store.acquire({ ...params, request: 2, names: ["job"], maxHoldMs: 45_000 }, fixture.nowMs);
    crashed.wait(1, "EX", { session: "waits", graceMs: GRACE_MS, name: "y", waitMs: 50_000 });
    crashed.kill();
    fixture.boot = boot;
    const successor = fixture.daemon({ saves: true });
    if (when === "right after that") equal(successor.refusal(1, "EX"), "BUSY");
    fixture.wallOffsetMs += 60_000;
    equal(successor.acquire(2, "EX")?.type, isExpired ? "granted" : "refused");
    deepEqual(successor.adopt(GRACE_SESSION)?.lost.map(({ name }) => name), isExpired ? ["job"] : []);
    ok(successor.adopt("waits"));
    fixture.pass(1);
    equal(successor.responseTo(1, "waits")?.type, isExpired ? "refused" : undefined);
    if (isExpired) return;
    deepEqual(successor.adopt("http")?.lost, []);
    fixture.pass(29_990);
    ok(successor.holds(1, "http"));
    fixture.pass(10);
    ok(!successor.holds(1, "http"));
  });
}

testLocalAndNfs("[P-27] waits that timed out while no daemon ran are not granted", (saves) => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(saves);
  crashed.grant(1, "EX", WITH_GRACE);
  const params = { session: "waits", graceMs: GRACE_MS };
  // Requests 1 and 2 time out between the crash and the restart. Request 3 has no timeout.
  for (const request of [1, 2]) crashed.wait(request, "EX", { ...params, waitMs: 300 });
  crashed.wait(3, "EX", params);
  fixture.pass(100);
  crashed.kill();
  fixture.pass(300);
  const successor = fixture.daemon(saves);
  ok(successor.adopt(GRACE_SESSION));
  successor.release(1, GRACE_SESSION);
  ok(successor.adopt("waits"));
  fixture.pass(100);
  const responses = [1, 2, 3].map((request) => successor.responseTo(request, "waits"));
  deepEqual(
    responses.map((response) => response?.type === "refused" ? response.code : response?.type),
    ["TIMEOUT", "TIMEOUT", "granted"],
  );
  const [first] = responses;
  equal(first?.type === "refused" && first.message, 'Cannot lock "x" in EX mode: the wait timed out.');
});

testLocalAndNfs(
  "[P-52] the expiry warning comes with a third of the lifetime left, also after a restart",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { session: GRACE_SESSION, mode: "EX", waitMs: 0 } as const;
    crashed.store.acquire({ ...params, request: 2, names: ["short"], maxHoldMs: 900 }, fixture.nowMs);
    crashed.store.acquire(
      { ...params, request: 3, names: ["both"], maxHoldMs: 900, ttlMs: 2_000 },
      fixture.nowMs,
    );
    crashed.work();
    crashed.kill();
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    const warningCount = () => successor.effects.filter(({ type }) => type === "expiring").length;
    // Both locks last 900 ms, so their warnings are due at 600 ms.
    fixture.pass(590);
    equal(warningCount(), 0);
    fixture.pass(20);
    equal(warningCount(), 2);
  },
);

testLocalAndNfs("[I-16] waits from two dead daemons are ordered when they resume on a third", (saves) => {
  using fixture = new StoreFixture();
  const dead = [fixture.daemon(saves), fixture.daemon(saves)];
  const third = fixture.daemon(saves);
  third.grant(1, "EX");
  // Each waiter is first in its own daemon's queue. `check` verifies the merged queue.
  dead.forEach((daemon, index) => daemon.wait(1, "EX", { session: `${index}`, graceMs: GRACE_MS }));
  for (const daemon of dead) daemon.kill();
  ok(third.adopt("0") && third.adopt("1"));
  third.check();
});

testLocalAndNfs(
  "[I-16] waits keep their order across two restarts, whenever their clients resume",
  (saves) => {
    using fixture = new StoreFixture();
    let daemon = fixture.daemon(saves);
    const restart = (...resuming: string[]) => {
      daemon.kill();
      daemon = fixture.daemon(saves);
      for (const client of resuming) ok(daemon.adopt(client), client);
    };
    // A daemon that has run for a while.
    for (let lock = 1; lock < 9; lock++) daemon.grant(lock, "EX", { name: "y" + lock });
    daemon.grant(1, "EX", WITH_GRACE);
    daemon.wait(1, "EX", { session: "first", graceMs: GRACE_MS });
    daemon.wait(1, "EX", { session: "second", graceMs: GRACE_MS });
    restart(GRACE_SESSION, "second");
    daemon.wait(1, "EX", { session: "third", graceMs: GRACE_MS });
    restart(GRACE_SESSION, "third", "second", "first");
    const { waiting } = nameState(daemon.store.resources, "x", 9, 0);
    deepEqual(waiting.map(({ session }) => session), ["first", "second", "third"]);
  },
);

testLocalAndNfs(
  "[P-40] [P-104] a semaphore is not reported free while a live or dead daemon holds a slot",
  (saves) => {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
    const params = { names: ["x"], slots: 3, take: 1 };
    const take = (request: number) =>
      crashed.grant(request, "EX", { session: GRACE_SESSION, graceMs: GRACE_MS, params });
    // Fill all three slots, then keep only slot 2.
    const [, , token] = [take(1), take(2), take(3)];
    for (const request of [1, 2]) crashed.release(request, GRACE_SESSION);
    fixture.pass(60_000);
    const externalHolders = () => {
      survivor.store.who("s" as SessionId, 1, "x", fixture.nowMs);
      survivor.store.explain("s" as SessionId, 2, "x", fixture.nowMs);
      survivor.work();
      const [who, explained] = survivor.effects.splice(-2);
      ok(who?.type === "described" && explained?.type === "explained");
      return [who, explained.names[0]!].map((
        { external, externalHolder },
      ) => [external, externalHolder?.slot]);
    };
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]]);
    equal(crashed.external(), null, "a daemon's own slots are not external");
    survivor.grant(9, "NL", { session: "here" });
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]], "a local NL lock does not hide the remote slot");
    survivor.release(9, "here");
    crashed.kill();
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]]);
    survivor.grant(10, "EX", { session: "here", params });
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]], "a local slot does not hide the remote slot");
    const broken = { session: "s" as SessionId, request: 3, name: "x", token, slot: 2, reason: "gone" };
    survivor.store.break(broken, fixture.nowMs);
    survivor.work();
    deepEqual(externalHolders(), [[null, undefined], [null, undefined]]);
  },
);

testLocalAndNfs(
  "[P-104] [P-44] a slot restored alongside a plain lock is listed and can be broken",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    const params = { names: ["x"], slots: 2, take: 1 };
    const take = (request: number) =>
      crashed.grant(request, "EX", { session: GRACE_SESSION, graceMs: GRACE_MS, params });
    // Fill both slots, then keep only slot 1.
    const [, token] = [take(1), take(2)];
    crashed.release(1, GRACE_SESSION);
    crashed.kill();
    const next = fixture.daemon(saves);
    next.grant(1, "NL");
    deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
    const session = "s" as SessionId;
    next.store.who(session, 2, "x", fixture.nowMs);
    next.store.list(session, 3, { prefix: "", after: "", isVisible: () => true, limit: 100 });
    next.work();
    const [who, list] = next.effects.slice(-2).toSorted((a, b) => a.type.localeCompare(b.type));
    ok(who?.type === "described" && list?.type === "listed");
    for (const { held } of [who.state, ...list.names]) {
      deepEqual(held.map(({ slot }) => slot), [
        undefined,
        1,
      ]);
    }
    next.store.break({ session, request: 4, name: "x", token, slot: 1, reason: "gone" }, fixture.nowMs);
    next.work();
    ok(next.effects.some(({ type }) => type === "broken"));
  },
);

Deno.test("[P-104] a slot lost in a restart is reported under the semaphore's name", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon({ saves: true });
  crashed.store.openSession(GRACE_SESSION, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  const params = { session: GRACE_SESSION, mode: "EX", waitMs: 0, ttlMs: 1_000 } as const;
  for (const request of [1, 2]) {
    crashed.store.acquire({ ...params, request, names: ["t"], slots: 2, take: 1 }, fixture.nowMs);
  }
  crashed.work();
  crashed.kill();
  fixture.pass(1_001);
  deepEqual(fixture.daemon({ saves: true }).adopt(GRACE_SESSION)?.lost.map(({ name }) => name), ["t", "t"]);
});

for (const others of [[], ["else"]]) {
  testLocalAndNfs(
    `[I-9] a restored wait ahead of other waiters can cause a deadlock (${others.length} more)`,
    (saves) => {
      using fixture = new StoreFixture();
      const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
      const send = (
        daemon: FixtureDaemon,
        session: string,
        request: number,
        mode: Mode,
        ...names: string[]
      ) => {
        const params = { request, names, mode, waitMs: Infinity, owner: "o" };
        daemon.store.acquire({ session: session as SessionId, ...params }, fixture.nowMs);
        daemon.work();
      };
      for (const session of ["a", "b", "c", "d"]) {
        crashed.store.openSession(session as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
      }
      // Sessions d, c and b hold z, x and y. Then a queues for x, and b queues behind a.
      send(crashed, "d", 1, "EX", "z", "else");
      send(crashed, "c", 1, "PR", "x");
      send(crashed, "b", 1, "EX", "y");
      for (const name of others) send(crashed, "a", 1, "EX", name);
      send(crashed, "a", 2, "EX", "x");
      send(crashed, "b", 2, "PR", "x", "z");
      crashed.kill();
      for (const session of ["d", "c", "b"]) ok(survivor.adopt(session));
      send(survivor, "c", 2, "EX", "y");
      // Now a waits for c, c for b, and b behind a.
      ok(survivor.adopt("a"));
      const refusals = survivor.effects.filter((effect) => effect.type === "refused");
      deepEqual(refusals.map(({ session, request, code }) => [session, request, code]), [[
        "a",
        2,
        "DEADLOCK",
      ]]);
    },
  );
}

Deno.test("[P-33] a wait is restored however long the queue ahead of it is", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  crashed.grant(1, "EX", WITH_GRACE);
  // A session may have a hundred waits.
  const sessions = Array.from({ length: 54 }, (_, index) => `w${index}` as SessionId);
  for (const session of sessions) {
    crashed.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS });
    const owner = session === sessions.at(-1) ? "o" : undefined;
    for (let request = 1; request <= (owner ? 1 : 100); request++) {
      const mode = request === 1 ? "PR" : "EX";
      crashed.store.acquire({ session, request, names: ["x"], mode, waitMs: Infinity, owner }, fixture.nowMs);
    }
  }
  crashed.work();
  crashed.kill();
  for (const session of [GRACE_SESSION, ...sessions]) ok(survivor.adopt(session));
  fixture.pass(1);
  // 53 sessions have 100 waits each, and the last has one.
  equal(survivor.store.waiterCount, 5_301);
});

testLocalAndNfs("[I-9] deadlocks from restored waits get one victim each, resolved in batches", (saves) => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
  const ids = Array.from({ length: 30 }, (_, index) => index + 1);
  const waiters = Array.from({ length: 10 }, (_, index) => `b${index}`);
  const waiterOf = (id: number) => waiters[id % waiters.length]!;
  const send = (daemon: FixtureDaemon, session: string, request: number, name: string) => {
    const params = { names: [name], mode: "EX", waitMs: Infinity, owner: `${request % 100}` } as const;
    daemon.store.acquire({ session: session as SessionId, request, ...params }, fixture.nowMs);
    daemon.work();
    return daemon.responseTo(request, session);
  };
  for (const session of ["a", ...waiters]) {
    crashed.store.openSession(session as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  }
  // In each of 30 pairs, both owners hold a name (request `id`) and request the other's (`100 + id`).
  for (const id of ids) {
    equal(send(crashed, "a", id, `of-a${id}`)?.type, "granted");
    equal(send(crashed, waiterOf(id), id, `of-b${id}`)?.type, "granted");
  }
  for (const id of ids) equal(send(crashed, waiterOf(id), 100 + id, `of-a${id}`), undefined);
  crashed.kill();
  ok(survivor.adopt("a"));
  // The daemon does not know this lock's owner yet.
  for (const id of ids) equal(send(survivor, "a", 100 + id, `of-b${id}`), undefined);
  let clockReads = 0;
  // Each clock read costs 0.7 ms, so deadlock detection soon uses up its time slice.
  survivor.runningMs = () => 0.7 * clockReads++;
  for (const session of waiters) ok(survivor.adopt(session));
  const refusals = () => {
    return ids.map((id) => survivor.responseTo(100 + id, waiterOf(id))).filter((response) =>
      response?.type === "refused"
    );
  };
  const { length } = refusals();
  survivor.timers.run(fixture.nowMs);
  const more = refusals().length - length;
  // On NFS the takeover spans several batches.
  ok(length > 0 && (survivor.pool || (more > 0 && more < waiters.length)), `${length}, then ${more}`);
  fixture.until(() => refusals().length === ids.length, 100);
  deepEqual(refusals().map(({ code }) => code), ids.map(() => "DEADLOCK"));
  for (const id of ids) survivor.release(id, waiterOf(id));
  fixture.until(() => ids.every((id) => survivor.holds(100 + id, "a")), 100);
  survivor.check();
});

testLocalAndNfs("[P-53] a resumed holder gets a yield notice for existing waiters", (saves) => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
  // Only lock 2 requests yield notices. It gets one, which names the first waiter.
  crashed.grant(1, "PR", WITH_GRACE);
  const params = { names: ["x"], mode: "PR", waitMs: 0, yieldNotice: true } as const;
  crashed.store.acquire({ session: GRACE_SESSION, request: 2, ...params }, fixture.nowMs);
  crashed.work();
  crashed.kill();
  survivor.wait(1, "EX");
  survivor.wait(2, "EX");
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
  survivor.store.resendYieldNotices(GRACE_SESSION);
  const notices = survivor.effects.filter((effect) => effect.type === "yield");
  deepEqual(notices.map(({ session, lock, by }) => [session, lock, by.session, by.request]), [[
    GRACE_SESSION,
    2,
    "s",
    1,
  ]]);
});

Deno.test("[P-53] a resumed holder gets a new yield notice for a waiter on another daemon", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.store.openSession(GRACE_SESSION, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  const params = { names: ["x"], mode: "EX", waitMs: 0, yieldNotice: true } as const;
  one.store.acquire({ session: GRACE_SESSION, request: 1, ...params }, fixture.nowMs);
  other.wait(1, "EX");
  const yields = () => one.effects.filter(({ type }) => type === "yield").length;
  fixture.until(() => yields() === 1, 2_000);
  one.store.resendYieldNotices(GRACE_SESSION);
  fixture.until(() => yields() === 2, 2_000);
  equal(yields(), 2);
});

Deno.test("startup fails if the secret does not fit on the disk", () => {
  using fixture = new StoreFixture();
  for (const kind of ["open", "write", "sync"] as const) {
    const calls = new FaultyFiles(fixture.libc);
    calls.fail({ kind, errno: ERRNO.ENOSPC });
    throws(() => secretOf(calls, fixture.directory), /Cannot write .*secret: ENOSPC/);
  }
});

Deno.test("a temporarily unreadable secret is not replaced", () => {
  using fixture = new StoreFixture();
  const secret = secretOf(fixture.libc, fixture.directory);
  for (const kind of ["open", "read"] as const) {
    const calls = new FaultyFiles(fixture.libc);
    calls.fail({ kind, errno: ERRNO.EIO });
    throws(() => secretOf(calls, fixture.directory), /Cannot read .*secret: EIO/);
    deepEqual(secretOf(calls, fixture.directory), secret);
  }
});

Deno.test("a truncated secret is replaced", () => {
  using fixture = new StoreFixture();
  Deno.writeFileSync(fixture.path(`${PRIVATE_DIRECTORY}/secret`), new Uint8Array());
  const secret = secretOf(fixture.libc, fixture.directory);
  equal(secret.length, 32);
  deepEqual(secretOf(fixture.libc, fixture.directory), secret);
});

Deno.test("a symlink in place of the secret is replaced without reading its target", () => {
  using fixture = new StoreFixture();
  const [target, targetBytes] = [fixture.path("of-root"), new Uint8Array(32).fill(7)];
  Deno.writeFileSync(target, targetBytes);
  Deno.symlinkSync(target, fixture.path(`${PRIVATE_DIRECTORY}/secret`));
  const secret = secretOf(fixture.libc, fixture.directory);
  ok(secret.some((byte) => byte !== 7));
  deepEqual([secretOf(fixture.libc, fixture.directory), Deno.readFileSync(target)], [secret, targetBytes]);
});

/** Forwards a limited number of calls, then closes all files as if the process had been killed. */
function crashAfterCalls(
  calls: FileCalls,
  limit: number,
): { readonly calls: FileCalls; readonly isDead: boolean } {
  const open = new Set<number>();
  let count = 0;
  const call = (name: keyof FileCalls) => (...args: [number]) => {
    if (++count > limit) {
      for (const fd of open) calls.close(fd);
      open.clear();
      throw new Error("killed");
    }
    const result = (calls[name] as (...args: [number]) => number)(...args);
    if (name === "open" && result >= 0) open.add(result);
    if (name === "close") open.delete(args[0]);
    return result;
  };
  return {
    calls: new Proxy(calls, { get: (_, name) => call(name as keyof FileCalls) }),
    get isDead() {
      return count > limit;
    },
  };
}

Deno.test("[I-1] [I-12] [I-18] a kill at any call during a takeover loses nothing", () => {
  let isComplete = false;
  // Kill the successor after more and more file calls, until its takeover completes.
  for (let limit = 0; !isComplete; limit += STRIDE) {
    using fixture = new StoreFixture();
    const [crashed, rival] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    const tokens = [crashed.grant(1, "EX", WITH_GRACE), crashed.grant(2, "PR", { ...WITH_GRACE, name: "y" })];
    crashed.grant(1, "PR", { name: "y", session: "other", graceMs: GRACE_MS });
    crashed.wait(3, "PW", { ...WITH_GRACE, name: "y" });
    crashed.kill();
    let lifetime: ReturnType<typeof crashAfterCalls> | undefined;
    try {
      const successor = fixture.daemon({
        saves: true,
        wrap: (calls) => (lifetime = crashAfterCalls(calls, limit)).calls,
      });
      successor.adopt(GRACE_SESSION);
      isComplete = true;
      successor.kill();
    } catch (error) {
      ok(lifetime?.isDead, `${error}`);
      fixture.daemons.length = 2;
    }
    // Both names are still protected, and another daemon can restore every lock and the wait.
    equal(rival.refusal(1 + limit, "EX"), "BUSY", `x after ${limit} calls`);
    equal(rival.refusal(1_000 + limit, "EX", { name: "y" }), "BUSY", `y after ${limit} calls`);
    const next = fixture.daemon({ saves: true });
    deepEqual(next.adopt(GRACE_SESSION)?.lost, [], `after ${limit} calls`);
    deepEqual(
      [next.verified(1, GRACE_SESSION), next.verified(2, GRACE_SESSION)],
      tokens,
      `after ${limit} calls`,
    );
    deepEqual(next.adopt("other")?.lost, [], `after ${limit} calls`);
    next.release(1, "other");
    next.release(2, GRACE_SESSION);
    ok(next.holds(3, GRACE_SESSION), `after ${limit} calls`);
    equal(next.adopt(GRACE_SESSION), undefined);
  }
});

Deno.test("[I-1] [I-12] a kill at any call leaves every acknowledged lock protected", () => {
  let isComplete = false;
  // Kill the daemon after `limit` file calls. In odd rounds, the disk also fills up midway.
  for (let round = 0; !isComplete; round += STRIDE) {
    const [limit, isFull] = [round >> 1, round % 2 === 1];
    const room = { left: Infinity };
    using fixture = new StoreFixture();
    const rival = fixture.daemon({ saves: true });
    /** The modes of the client's locks, by lock id. */
    let acknowledged: Readonly<Record<number, Mode>> = {};
    let lifetime: ReturnType<typeof crashAfterCalls> | undefined;
    const acknowledge = (response: typeof acknowledged) => {
      if (lifetime?.isDead) throw new Error("killed before the response");
      acknowledged = response;
    };
    try {
      const one = fixture.daemon({
        saves: true,
        wrap: (calls) => (lifetime = crashAfterCalls(withLimitedSpace(calls, room), limit)).calls,
      });
      one.grant(1, "EX", WITH_GRACE);
      acknowledge({ 1: "EX" });
      one.grant(2, "PR", { ...WITH_GRACE, name: "y" });
      acknowledge({ 1: "EX", 2: "PR" });
      if (isFull) room.left = 0;
      // Until the response arrives, the lock may be held in either mode.
      acknowledge({ 2: "PR" });
      convert(fixture, one, 1, "CR");
      one.work();
      acknowledge({ 1: "CR", 2: "PR" });
      convert(fixture, one, 2, "EX");
      one.work();
      acknowledge({ 1: "CR", 2: "EX" });
      acknowledge({ 1: "CR" });
      one.release(2, GRACE_SESSION);
      rival.grant(9_000, "EX", { name: "y" });
      rival.release(9_000);
      isComplete = isFull;
      one.kill();
    } catch (error) {
      ok(lifetime?.isDead, `${error}`);
      fixture.daemons.length = 1;
    }
    // Lock 1 is on x and lock 2 on y. Each acknowledged lock must block a conflicting mode.
    const names = ["", "x", "y"];
    for (const [lock, mode] of Object.entries(acknowledged)) {
      const name = names[Number(lock)]!;
      const conflicting = MODES.find((other) => !areCompatible(mode, other))!;
      equal(rival.refusal(10_000 + Number(lock), conflicting, { name }), "BUSY", `${name}, ${limit} calls`);
    }
    // A full disk costs the journal, so only the grace marks remain.
    if (room.left === 0) continue;
    const next = fixture.daemon({ saves: true });
    next.adopt(GRACE_SESSION);
    for (const lock of Object.keys(acknowledged)) {
      ok(next.holds(Number(lock), GRACE_SESSION), `${lock} after ${limit} calls`);
    }
  }
});

testLocalAndNfs(
  "only one of two daemons wins a concurrent resume, and the session can move on from there",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other, third] = [1, 2, 3].map(() => fixture.daemon(saves)) as Trio;
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    deepEqual(other.adopt(GRACE_SESSION)?.lost, []);
    equal(third.adopt(GRACE_SESSION), undefined);
    other.kill();
    deepEqual(third.adopt(GRACE_SESSION)?.lost, []);
    equal(third.verified(1, GRACE_SESSION), token);
  },
);

testLocalAndNfs(
  "[I-1] a client that resumes after its grace period loses the locks that others acquired",
  (saves) => {
    for (const [mode, requested] of [["EX", "EX"], ["EX", "CR"], ["PR", "CW"], ["PW", "PR"]] as const) {
      using fixture = new StoreFixture();
      const [one, other, third] = [1, 2, 3].map(() => fixture.daemon(saves)) as Trio;
      const token = one.grant(1, mode, WITH_GRACE);
      one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
      one.kill();
      // Another client takes x after the grace period. Nobody requests y.
      other.wait(1, requested);
      fixture.until(() => other.holds(1), GRACE_MS + 1_000);
      const lost = third.adopt(GRACE_SESSION)?.lost;
      deepEqual(lost, [{ lock: 1, name: "x", token, reason: "store" }], `${requested} after ${mode}`);
      ok(third.holds(2, GRACE_SESSION));
      ok(other.verified(1) !== undefined);
    }
  },
);

Deno.test("[I-1] a shared lock is not restored after an intervening exclusive holder", () => {
  for (const mode of ["CR", "CW", "PR", "PW"] as const) {
    for (const [kind, saves] of Object.entries(SAVES)) {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon(saves);
      const token = crashed.grant(1, mode, WITH_GRACE);
      crashed.kill();
      const successor = fixture.daemon(saves);
      // A writer comes and goes, and then a new session holds x in the original mode.
      successor.wait(1, "EX");
      fixture.until(() => successor.holds(1), GRACE_MS + 1_000);
      successor.release(1);
      successor.grant(2, mode, { session: "h", graceMs: GRACE_MS });
      deepEqual(
        successor.adopt(GRACE_SESSION)?.lost,
        [{ lock: 1, name: "x", token, reason: "store" }],
        `${mode} ${kind}`,
      );
    }
  }
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-18] an NL grant after a restart does not prevent restoring a lock (${kind})`, () => {
    for (const isBefore of [true, false]) {
      using fixture = new StoreFixture();
      const crashed = fixture.daemon(saves);
      const token = crashed.grant(1, "EX", WITH_GRACE);
      crashed.kill();
      fixture.pass(1_000);
      const successor = fixture.daemon(saves);
      if (isBefore) successor.grant(1, "NL");
      deepEqual(successor.adopt(GRACE_SESSION)?.lost, [], `NL before: ${isBefore}`);
      if (!isBefore) successor.grant(1, "NL");
      equal(successor.verified(1, GRACE_SESSION), token, `NL before: ${isBefore}`);
      successor.release(1, GRACE_SESSION);
      ok(successor.grant(2, "EX") > token);
    }
  });
}

Deno.test("[I-12] a name is not granted while a slow NFS server delays restoring its lock", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  const token = crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const responses: unknown[] = [];
  const send = () =>
    survivor.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, (found) => responses.push(found));
  send();
  // The session has been found, and its lock is still being restored.
  for (let step = 0; step < 2; step++) {
    survivor.pool?.work();
    survivor.store.tick(fixture.nowMs);
  }
  equal(survivor.refusal(1, "EX"), "BUSY");
  deepEqual(responses.length, 1);
  equal(survivor.verified(1, GRACE_SESSION), token);
});

Deno.test("[I-18] on NFS, a shared lock is restored while a local writer is requesting its name", () => {
  using fixture = new StoreFixture();
  const [one, third, other] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  third.grant(1, "PR");
  const token = one.grant(1, "PR", WITH_GRACE);
  one.kill();
  const session = "w" as SessionId;
  other.store.openSession(session, undefined, fixture.nowMs, {});
  other.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
  // The writer's request arrives between the session's lookup and its takeover.
  other.pool?.work();
  other.store.tick(fixture.nowMs);
  other.store.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: Infinity }, fixture.nowMs);
  other.work();
  equal(other.verified(1, GRACE_SESSION), token);
  other.release(1, GRACE_SESSION);
  third.release(1);
  fixture.until(() => other.holds(1, "w"), 2 * GRACE_MS);
});

Deno.test("[I-18] on NFS, a lock survives repeated crashes during takeover", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(SAVES.NFS);
  const token = crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  for (let deaths = 0; deaths < 2; deaths++) {
    const next = fixture.daemon(SAVES.NFS);
    next.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
    // The session has been found and copied to the new journal.
    for (let step = 0; step < 2; step++) {
      next.pool?.work();
      next.store.tick(fixture.nowMs);
    }
    next.kill();
  }
  const last = fixture.daemon(SAVES.NFS);
  deepEqual(last.adopt(GRACE_SESSION)?.lost, []);
  equal(last.verified(1, GRACE_SESSION), token);
});

/** Renews the first lock of the session that has a grace period. */
function renew(fixture: StoreFixture, daemon: FixtureDaemon, ttlMs: number): void {
  daemon.store.renew({ session: GRACE_SESSION, request: 2, lock: 1, ttlMs }, fixture.nowMs);
}

/** Single-steps a daemon's NFS worker, and kills the daemon at the first response of the given type. */
function killAt(fixture: StoreFixture, daemon: FixtureDaemon, type: string, send: () => void): void {
  const known = daemon.effects.length;
  send();
  for (let steps = 0; !daemon.effects.slice(known).some((effect) => effect.type === type); steps++) {
    ok(steps < 20, `the daemon responds with ${type} within 20 steps`);
    daemon.store.commit();
    daemon.pool?.work(1);
    daemon.store.tick(fixture.nowMs);
  }
  daemon.kill();
}

for (const hasWaited of [false, true]) {
  Deno.test(`[I-1] on NFS, a crash at a grant leaves no outdated record of the name (waited: ${hasWaited})`, () => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    const [first, next] = [GRACE_SESSION, "next"] as [SessionId, SessionId];
    one.grant(1, "EX", WITH_GRACE);
    one.grant(1, "EX", { ...WITH_GRACE, session: next, name: "y" });
    if (hasWaited) one.wait(2, "EX", { session: next });
    // Hand x from one session to the next, and crash before the journal records the new holder.
    killAt(fixture, one, "granted", () => {
      one.store.release({ session: first, request: 2, lock: 1 }, fixture.nowMs);
      if (hasWaited) return;
      one.store.acquire({ session: next, request: 2, names: ["x"], mode: "EX", waitMs: 0 }, fixture.nowMs);
    });
    for (const session of [first, next]) ok(other.adopt(session));
    // Only y is restored, but x is still protected for the grace period.
    deepEqual([other.store.lockCount, other.store.waiterCount], [1, 0]);
    other.store.endSession(first, fixture.nowMs);
    ok(measureWaitMs(fixture, other, 1, "EX") >= GRACE_MS);
  });
}

Deno.test("[I-5] on NFS, a restored waiter is not granted again after a crash at its grant", () => {
  using fixture = new StoreFixture();
  const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  // The holder has no grace period, so the name is free by the time that the waiter is restored.
  one.grant(1, "EX");
  one.wait(1, "EX", WITH_GRACE);
  one.kill();
  killAt(fixture, two, "granted", () => {
    two.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
  });
  ok(last.adopt(GRACE_SESSION));
  fixture.pass(2 * GRACE_MS);
  deepEqual([last.grants(), last.store.waiterCount], [[], 0]);
});

Deno.test("[I-1] on NFS, a lock is never restored with a superseded mode or TTL", () => {
  for (const change of ["NL", "CR", "PR", "PW", "ttl"] as const) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    one.grant(1, change === "ttl" ? "EX" : change, WITH_GRACE);
    renew(fixture, one, 1_000);
    one.work();
    // Crash as soon as the change is acknowledged, before the journal records the new state.
    if (change === "ttl") killAt(fixture, one, "renewed", () => renew(fixture, one, 60_000));
    else killAt(fixture, one, "converted", () => convert(fixture, one, 1, "EX"));
    ok(other.adopt(GRACE_SESSION));
    equal(other.store.lockCount, 0, change);
    ok(measureWaitMs(fixture, other, 1, "PR") >= GRACE_MS, change);
  }
});

Deno.test("[I-12] on NFS, a renewal during a partition survives a crash, but raising the TTL is refused", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  crashed.grant(1, "EX", WITH_GRACE);
  renew(fixture, crashed, 3_000);
  crashed.work();
  // Without the NFS server, a longer TTL cannot be saved. Renewing the same TTL needs no write.
  crashed.pool!.cutOff = true;
  renew(fixture, crashed, 60_000);
  fixture.pass(1_000);
  renew(fixture, crashed, 3_000);
  deepEqual(crashed.effects.slice(-2).map((effect) => "code" in effect ? effect.code : effect.type), [
    "STORE_UNAVAILABLE",
    "renewed",
  ]);
  crashed.kill();
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
  equal(measureWaitMs(fixture, survivor, 1, "EX"), 3_000);
});

Deno.test("[I-18] on NFS, a clean shutdown preserves a lock as last acknowledged", async () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  crashed.grant(1, "EX", WITH_GRACE);
  renew(fixture, crashed, 3_000);
  crashed.work();
  // No worker runs, so this renewal is never acknowledged and 1 s of the old TTL remains.
  renew(fixture, crashed, 60_000);
  fixture.nowMs += 2_000;
  await crashed.store.close();
  crashed.kill();
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
  // The clock of the second daemon is a millisecond ahead.
  equal(measureWaitMs(fixture, survivor, 1, "EX"), 999);
});

Deno.test("[I-1] on NFS, a reassigned lock is not restored alongside its successor", () => {
  using fixture = new StoreFixture();
  const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  two.wait(1, "EX", { ...WITH_GRACE, session: "next" });
  fixture.until(() => two.holds(1, "next"), 2 * GRACE_MS);
  two.kill();
  // Both journals record an EX lock on x, and both sessions resume concurrently.
  last.store.adoptSession("next" as SessionId, { isAuthentic: () => true }, () => {});
  deepEqual(last.adopt(GRACE_SESSION)?.lost?.map(({ reason }) => reason), ["store"]);
  ok(last.holds(1, "next"));
});

Deno.test("[I-18] on NFS, a session survives a shutdown during its takeover", async () => {
  for (const steps of [1, 2]) {
    using fixture = new StoreFixture();
    const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    two.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
    // Stop after the session's lookup (one step) or after its copy to the new journal (two).
    for (let step = 0; step < steps; step++) {
      two.pool?.work();
      two.store.tick(fixture.nowMs);
    }
    await two.store.close();
    two.kill();
    deepEqual(last.adopt(GRACE_SESSION)?.lost, []);
    equal(last.verified(1, GRACE_SESSION), token);
  }
});

Deno.test("on NFS, a daemon survives a ledger failure during a takeover", () => {
  using fixture = new StoreFixture();
  const crashed = fixture.daemon(SAVES.NFS);
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  // The next daemon can never open the ledger, so it reports the lock as lost.
  const wrap = (calls: FileCalls): FileCalls => ({
    ...forwarded(calls),
    open: (path, mode) => path.endsWith("/ledger") ? -ERRNO.EIO : calls.open(path, mode),
  });
  const successor = fixture.daemon({ ...SAVES.NFS, wrap });
  const reasons: string[] = [];
  successor.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, (adopted) => {
    if (adopted && "lost" in adopted) reasons.push(...adopted.lost?.map(({ reason }) => reason) ?? []);
  });
  fixture.pass(GRACE_MS);
  deepEqual(reasons, ["store"]);
  ok(measureWaitMs(fixture, fixture.daemon(SAVES.NFS), 1, "EX") >= GRACE_MS);
});

Deno.test("[I-18] on NFS, a lock is restored despite a briefly locked or failing file", () => {
  // At first, another process locks the file, or opening the given path fails.
  for (const fault of ["locked", "/x.lck", "/ledger"]) {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(SAVES.NFS);
    const token = crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    const fd = fixture.libc.open(fixture.path("x.lck"), "existing");
    if (fault === "locked") fixture.libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
    const wrap = (calls: FileCalls): FileCalls => ({
      ...forwarded(calls),
      open: (path, mode) => fixture.nowMs === 0 && path.endsWith(fault) ? -ERRNO.EIO : calls.open(path, mode),
    });
    const successor = fixture.daemon({ ...SAVES.NFS, wrap });
    successor.adopt(GRACE_SESSION);
    fixture.libc.close(fd);
    fixture.until(() => successor.holds(1, GRACE_SESSION), GRACE_MS);
    equal(successor.verified(1, GRACE_SESSION), token, fault);
  }
});

testLocalAndNfs(
  "[I-18] a journal replaced while being opened is not mistaken for a dead daemon's",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", WITH_GRACE);
    const wrap = (calls: FileCalls): FileCalls => ({
      ...forwarded(calls),
      open: (path, mode) => {
        const fd = calls.open(path, mode);
        if (path.includes("/journal-") && mode === "existing" && fixture.nowMs === 0) {
          // A clock step triggers a journal rewrite.
          fixture.wallOffsetMs += CLOCK_STEP_MS;
          crashed.work();
        }
        return fd;
      },
    });
    const successor = fixture.daemon({ ...saves, wrap });
    successor.store.list("s" as SessionId, 1, { prefix: "", after: "", limit: 1, isVisible: () => true });
    successor.pool?.work();
    fixture.pass(1);
    // These changes go only into the new journal, so reading the replaced file would miss them.
    crashed.release(1, GRACE_SESSION);
    const token = crashed.grant(1, "EX", { ...WITH_GRACE, session: "next" });
    crashed.kill();
    successor.adopt(GRACE_SESSION);
    ok(!successor.holds(1, GRACE_SESSION));
    successor.adopt("next");
    equal(successor.verified(1, "next"), token);
  },
);

testLocalAndNfs("[I-18] a session with a temporarily unreadable journal is not reported as gone", (saves) => {
  for (const kind of ["read", "status", "conflicting"] as const) {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
    fixture.pass(1);
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.kill();
    survivor.calls.fail({ kind, errno: ERRNO.EIO, times: Infinity });
    deepEqual([survivor.adopt(GRACE_SESSION), survivor.adoptFault], [undefined, "STORE_UNAVAILABLE"], kind);
    survivor.calls.heal();
    fixture.pass(1_000);
    deepEqual(survivor.adopt(GRACE_SESSION)?.lost, [], kind);
  }
});

Deno.test("[I-1] on NFS, an outdated journal that cannot be deleted does not revive a released lock", () => {
  for (const [outageMs, afterMs] of [[0, 0], [2_000, 2_000]] as const) {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    fixture.pass(1);
    crashed.grant(1, "PR", WITH_GRACE);
    // Every call fails during the release, so the journal still lists the lock.
    crashed.calls.fail({ errno: ERRNO.EACCES, times: Infinity });
    crashed.release(1, GRACE_SESSION);
    fixture.pass(outageMs);
    crashed.calls.heal();
    fixture.pass(afterMs);
    crashed.acquire(1, "EX", { ...WITH_GRACE, session: "next", waitMs: Infinity });
    fixture.until(() => crashed.holds(1, "next"), 2 * GRACE_MS + 2_000);
    crashed.kill();
    survivor.adopt(GRACE_SESSION);
    ok(!survivor.holds(1, GRACE_SESSION), `after ${outageMs} ms`);
  }
});

Deno.test("[I-1] on NFS, a reassigned lock is not restored after a second crash", () => {
  for (const mode of ["PR", "EX"] as const) {
    for (let steps = 1; steps < 8; steps++) {
      using fixture = new StoreFixture();
      const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
      one.grant(1, mode, WITH_GRACE);
      one.kill();
      two.wait(1, "EX", { ...WITH_GRACE, session: "next" });
      fixture.until(() => two.holds(1, "next"), 2 * GRACE_MS);
      // The old holder resumes too late, and the daemon dies `steps` into that takeover.
      two.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
      for (let step = 0; step < steps; step++) {
        two.pool?.work();
        two.store.tick(fixture.nowMs);
      }
      two.kill();
      const adopted = last.adopt(GRACE_SESSION);
      ok(!last.holds(1, GRACE_SESSION), `${mode} after ${steps} steps`);
      if (steps === 7) deepEqual(adopted?.lost, [], "no journal has the lost lock");
    }
  }
});

Deno.test("[I-18] on NFS, a journal rewrite keeps a session that is being taken over", () => {
  using fixture = new StoreFixture();
  const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  two.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, () => {});
  two.pool?.work();
  two.store.tick(fixture.nowMs);
  // The session has been found but not yet restored when the journal is rewritten.
  fixture.wallOffsetMs += CLOCK_STEP_MS;
  two.store.commit();
  two.pool?.work();
  two.kill();
  deepEqual(last.adopt(GRACE_SESSION)?.lost, []);
});

Deno.test("on NFS, a daemon survives a failure to list the directory", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(SAVES.NFS);
  Deno.renameSync(fixture.path(PRIVATE_DIRECTORY), fixture.path("moved"));
  equal(daemon.refusal(1, "EX"), "STORE_UNAVAILABLE");
  Deno.renameSync(fixture.path("moved"), fixture.path(PRIVATE_DIRECTORY));
  daemon.grant(2, "EX");
});

Deno.test("[P-59] on NFS, a grant waiting for the journal does not pass a stale value to later grants", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ ...SAVES.NFS, workerCount: 4 });
  const [{ store }, session] = [daemon, GRACE_SESSION];
  daemon.grant(1, "EX", { ...WITH_GRACE, name: "b" });
  daemon.setValue(1, "old", GRACE_SESSION);
  daemon.acquireAll(1, ["b", "f"], Infinity);
  // The NL request arrives while the value is "old". The multi-name waiter must still get "new".
  store.acquire({ session, request: 2, names: ["b"], mode: "NL", waitMs: 0 }, 0);
  store.setValue({ session, request: 3, lock: 1, value: "new" });
  store.release({ session, request: 4, lock: 1 }, 0);
  // This worker handles both names, but not the journal.
  for (let step = 0; step < 10; step++) {
    daemon.pool?.step(1);
    store.tick(0);
  }
  daemon.work();
  deepEqual(daemon.grants("b").at(-1)?.value, { text: "new", valid: true });
});

Deno.test("[I-6] on NFS, renewals waiting for the journal keep their lock and their order", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(SAVES.NFS);
  daemon.grant(1, "EX", WITH_GRACE);
  renew(fixture, daemon, 2_000);
  fixture.pass(1_500);
  // The first renewal waits past the old expiry. The second queues behind it and sets the final TTL.
  daemon.pool!.cutOff = true;
  renew(fixture, daemon, 60_000);
  fixture.pass(600);
  renew(fixture, daemon, 1_000);
  daemon.pool!.cutOff = false;
  equal(measureWaitMs(fixture, daemon, 1, "EX"), 1_000);
});

Deno.test("[I-18] on NFS, a multi-name wait is restored even if one name was free at the crash", () => {
  for (let steps = 0; steps < 8; steps++) {
    using fixture = new StoreFixture();
    const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    survivor.grant(1, "EX", WITH_GRACE);
    crashed.acquireAll(1, ["a", "x"], Infinity, WITH_GRACE);
    // The daemon retries the request, for which only "a" is free, and dies after `steps` rounds.
    for (let step = 0; step < steps; step++) {
      crashed.store.tick(fixture.nowMs += 100);
      crashed.store.commit();
      crashed.pool?.work();
    }
    crashed.kill();
    survivor.adopt();
    deepEqual(survivor.store.holdingsOf("s" as SessionId).waiting, [1]);
  }
});

Deno.test("[P-24] on NFS an EX lock keeps its token when an NL lock is granted before its other names", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  // This forces the request to try a third name.
  other.grant(1, "EX", { name: "y" });
  one.pool!.cutOff = true;
  one.acquireAll(1, ["x", "y", "z"], 0, { take: 2 });
  one.pool!.cutOff = false;
  one.grant(2, "NL");
  const token = one.verified(1);
  one.release(1);
  ok(token !== undefined && one.grant(3, "CR") > token);
});

for (const way of ["leave", "come to"]) {
  Deno.test(`[I-18] on NFS, locks can ${way} an idle daemon whose NFS lease had expired`, () => {
    using fixture = new StoreFixture();
    const { calls, forget } = forgetfulFiles(fixture.libc);
    const [forgotten, other] = [
      fixture.daemon({ ...SAVES.NFS, wrap: () => calls }),
      fixture.daemon(SAVES.NFS),
    ];
    fixture.pass(1);
    forget();
    // The other daemon mistakes the unlocked journal for a dead daemon's.
    equal(other.adopt("unknown"), undefined);
    fixture.pass(FIXTURE_NFS_LEASE_MS);
    const [from, to] = way === "leave" ? [forgotten, other] : [other, forgotten];
    const token = from.grant(1, "EX", WITH_GRACE);
    from.kill();
    deepEqual(to.adopt(GRACE_SESSION)?.lost, []);
    equal(to.verified(1, GRACE_SESSION), token);
  });
}

testLocalAndNfs("[I-18] an idle daemon warns once and repairs its journal when there is space", (saves) => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(saves), fixture.daemon(saves)];
  const token = crashed.grant(1, "EX", WITH_GRACE);
  crashed.calls.fail({ kind: "write", times: Infinity, errno: ERRNO.ENOSPC });
  // Saving this wait is the journal write that fails.
  crashed.wait(2, "EX", WITH_GRACE);
  fixture.pass(FIXTURE_NFS_LEASE_MS);
  crashed.calls.heal();
  fixture.pass(1_000);
  equal(crashed.reports.filter((event) => event === "store.journal_write_failed").length, 1);
  crashed.kill();
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
  equal(survivor.verified(1, GRACE_SESSION), token);
});

testLocalAndNfs("an unwritable journal causes a health warning until it is repaired", (saves) => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(saves);
  daemon.grant(1, "EX", WITH_GRACE);
  daemon.calls.fail({ kind: "write", times: Infinity, errno: ERRNO.ENOSPC });
  // Saving this wait is the journal write that fails.
  daemon.wait(2, "EX", WITH_GRACE);
  fixture.pass(2_000);
  ok(daemon.store.problem?.includes("journal"));
  daemon.calls.heal();
  fixture.pass(1_000);
  equal(daemon.store.problem, undefined);
});

Deno.test("[I-18] on NFS, a resume with a wrong secret does not block a valid resume", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  survivor.store.adoptSession(GRACE_SESSION, { isAuthentic: () => false }, () => {});
  deepEqual(survivor.adopt(GRACE_SESSION)?.lost, []);
});

Deno.test("on NFS, a session cannot be resumed twice concurrently", () => {
  using fixture = new StoreFixture();
  const [crashed, survivor] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  crashed.grant(1, "EX", WITH_GRACE);
  crashed.kill();
  const responses: ("code" | "adopted" | "none")[] = [];
  const send = () =>
    survivor.store.adoptSession(GRACE_SESSION, { isAuthentic: () => true }, (found) => {
      if (!found) responses.push("none");
      else responses.push("code" in found ? "code" : "adopted");
    });
  // The second resume is refused at once, before the first completes.
  send();
  send();
  survivor.work();
  deepEqual(responses, ["code", "adopted"]);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-25] [P-59] a grant replayed after a restart includes the name's value (${kind})`, () => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "EX", WITH_GRACE);
    crashed.setValue(1, "page 7", GRACE_SESSION);
    crashed.release(1, GRACE_SESSION);
    crashed.grant(2, "EX", WITH_GRACE);
    crashed.kill();
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    // Repeating request 2 replays its grant.
    const replayed = successor.acquire(2, "EX", { session: GRACE_SESSION });
    ok(replayed?.type === "granted");
    deepEqual(replayed.fenced[0].value, { text: "page 7", valid: true });
  });
}

testLocalAndNfs(
  "[P-59] a convert replayed after a restart returns the value that its holder set",
  (saves) => {
    using fixture = new StoreFixture();
    const crashed = fixture.daemon(saves);
    crashed.grant(1, "PW", WITH_GRACE);
    crashed.setValue(1, "own", GRACE_SESSION);
    const convert = { session: GRACE_SESSION, request: 2, lock: 1, mode: "EX", waitMs: 0 } as const;
    crashed.store.convert(convert, fixture.nowMs);
    crashed.work();
    crashed.kill();
    const successor = fixture.daemon(saves);
    deepEqual(successor.adopt(GRACE_SESSION)?.lost, []);
    successor.store.convert(convert, fixture.nowMs);
    successor.work();
    deepEqual(successor.effects.find((effect) => effect.type === "converted")?.value, {
      text: "own",
      valid: true,
    });
  },
);

/** The ways in which request 2 of session g can finish. Another session holds the name "taken". */
const ENDS: Readonly<Record<string, (daemon: FixtureDaemon, fixture: StoreFixture) => void>> = {
  released(daemon) {
    daemon.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    daemon.release(2, GRACE_SESSION);
  },
  "cancelled in the batch of its arrival"(daemon, { nowMs }) {
    const session = GRACE_SESSION;
    daemon.store.acquire({ session, request: 2, names: ["y"], mode: "EX", waitMs: 0 }, nowMs);
    daemon.store.cancel(session, 1_000, 2, nowMs);
    daemon.work();
  },
  "timed out"(daemon, fixture) {
    daemon.wait(2, "EX", { ...WITH_GRACE, name: "taken", waitMs: 5 });
    fixture.pass(5);
  },
};

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-25] [I-5] replaying a finished acquire after restarts creates no lock (${kind})`, () => {
    for (const [how, end] of Object.entries(ENDS)) {
      for (const restarts of [1, 2]) {
        for (const isRewritten of [false, true]) {
          using fixture = new StoreFixture();
          let daemon = fixture.daemon(saves);
          daemon.grant(1, "EX", { name: "taken" });
          daemon.grant(1, "EX", WITH_GRACE);
          end(daemon, fixture);
          for (let restart = 0; restart < restarts; restart++) {
            // A clock step triggers a journal rewrite.
            if (isRewritten) fixture.wallOffsetMs += CLOCK_STEP_MS;
            daemon.work();
            daemon.kill();
            daemon = fixture.daemon(saves);
            deepEqual(daemon.adopt(GRACE_SESSION)?.lost, []);
          }
          // Request 2 is recognized as finished, so y stays free for a new request.
          equal(daemon.refusal(2, "EX", { session: GRACE_SESSION, name: "y" }), "NOT_HELD", how);
          daemon.grant(3, "EX", { session: GRACE_SESSION, name: "y" });
        }
      }
    }
  });
}

testLocalAndNfs(
  "[I-18] a lock is restored even if a duplicate request was waiting on another daemon",
  (saves) => {
    // The session of a Terraform job has the same id at all daemons. Journals are found in any order.
    for (let round = 0; round < 16; round++) {
      using fixture = new StoreFixture();
      const daemons = [fixture.daemon(saves), fixture.daemon(saves)];
      const token = daemons[round % 2]!.grant(1, "EX", WITH_GRACE);
      daemons[1 - round % 2]!.wait(1, "EX", WITH_GRACE);
      for (const daemon of daemons) daemon.kill();
      const next = fixture.daemon(saves);
      deepEqual(next.adopt(GRACE_SESSION)?.lost, []);
      equal(next.verified(1, GRACE_SESSION), token);
    }
  },
);

Deno.test("[I-12] [I-18] a lock survives a fatal disk failure at any write of its resume", () => {
  for (let firstFailingWrite = 1, isDone = false; !isDone; firstFailingWrite++) {
    using fixture = new StoreFixture();
    const first = fixture.daemon({ saves: true });
    const token = first.grant(1, "EX", WITH_GRACE);
    first.kill();
    let [writes, isBroken] = [0, false];
    const second = fixture.daemon({ saves: true, onBroken: () => isBroken = true });
    const write = second.calls.write.bind(second.calls);
    const ownJournalFds = second.calls.openDescriptors.filter((fd) =>
      Deno.readLinkSync(`/proc/self/fd/${fd}`).includes("journal-") &&
      !Deno.readTextFileSync(`/proc/self/fd/${fd}`).includes('"g"')
    );
    // Writes to the daemon's own journal start to fail, and the journal cannot be deleted either.
    second.calls.write = (fd, ...rest) =>
      isBroken || (ownJournalFds.includes(fd) && ++writes >= firstFailingWrite)
        ? -ERRNO.EIO
        : write(fd, ...rest);
    second.calls.unlink = () => -ERRNO.EIO;
    second.adopt(GRACE_SESSION);
    second.kill();
    isDone = writes < firstFailingWrite;
    const third = fixture.daemon({ saves: true });
    equal(third.refusal(1, "EX"), "BUSY", `write ${firstFailingWrite}`);
    deepEqual(third.adopt(GRACE_SESSION)?.lost, []);
    equal(third.verified(1, GRACE_SESSION), token);
  }
});

/** File calls that allocate the lowest free descriptor, as in a separate process. */
function withOwnDescriptors(calls: FileCalls, before: (kind: string) => void): FileCalls {
  const fds: number[] = [];
  const own = Object.entries(forwarded(calls)).map(([kind, call]) => [kind, (fd: number, ...rest: []) => {
    before(kind);
    const result = call(typeof fd === "number" ? fds[fd] ?? -1 : fd, ...rest);
    if (kind === "close") delete fds[fd];
    if (kind !== "open" || result < 0) return result;
    const free = [...fds, undefined].indexOf(undefined);
    fds[free] = result;
    return free;
  }]);
  return Object.fromEntries(own);
}

for (const work of ["break", "resume"]) {
  Deno.test(`[I-12] a ${work} that stalls until its journal is deleted does not write to another journal`, () => {
    // Stall the slow daemon at each of its file calls in turn.
    for (let stallAt = 0, callCount = 1; stallAt < callCount; stallAt++) {
      using fixture = new StoreFixture();
      let beforeCall = () => {};
      const slow = fixture.daemon({
        saves: true,
        wrap: (calls) => withOwnDescriptors(calls, () => beforeCall()),
      });
      const [first, second] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
      const token = first.grant(1, "EX", { ...WITH_GRACE, name: work === "break" ? "x" : "y" });
      if (work === "resume") {
        second.grant(1, "EX");
        first.wait(2, "EX", WITH_GRACE);
        second.release(1);
      }
      first.kill();
      second.adopt("none");
      const names = ["a", "b", "c", "d", "x"];
      let held: string[] = [];
      callCount = 0;
      // During the stall, the first journal expires, and the second daemon takes locks and dies.
      beforeCall = () => {
        if (callCount++ !== stallAt) return;
        fixture.nowMs += 61_000;
        second.adopt("none");
        held = names.filter((name, at) =>
          second.acquire(1 + at, "EX", { ...WITH_GRACE, session: "h", name })?.type === "granted"
        );
        second.kill();
      };
      const session = "s" as SessionId;
      slow.store.openSession(session);
      if (work === "resume") slow.adopt(GRACE_SESSION);
      else slow.store.break({ session, request: 1, name: "x", token, reason: "stuck" }, fixture.nowMs);
      beforeCall = () => {};
      // A stray write to the second daemon's journal would have freed one of its names.
      const next = fixture.daemon({ saves: true });
      for (const [at, name] of held.entries()) {
        equal(next.acquire(1 + at, "EX", { name })?.type, "refused", `${name}, call ${stallAt}`);
      }
    }
  });
}

Deno.test("[I-18] a daemon stalled during startup avoids the cell of one that started and died meanwhile", () => {
  using fixture = new StoreFixture();
  // Runs once, during the first file call of the slow daemon's startup.
  const stall = () => {
    if (fixture.daemons.length > 0) return;
    const other = fixture.daemon({ saves: true });
    other.grant(1, "PR", WITH_GRACE);
    // The clock picks the same cell.
    fixture.nowMs += 100 * MARK_CELLS;
    other.kill();
  };
  const slow = fixture.daemon({ saves: true, wrap: (calls) => withOwnDescriptors(calls, stall) });
  deepEqual(slow.adopt(GRACE_SESSION)?.lost, []);
});
