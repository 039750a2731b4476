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
import { PRIVATE_DIRECTORY } from "../../../../../server/store/format/private_directory.ts";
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
      const one = fixture.daemon(saves);
      for (let lock = 1; lock < 4; lock++) {
        one.grant(lock, earlier, WITH_GRACE);
        one.release(lock, "g");
      }
      const token = one.grant(4, mode, WITH_GRACE);
      one.kill();
      fixture.pass(1);
      const other = fixture.daemon(saves);
      deepEqual(other.adopt("g")?.lost, [], mode);
      equal(other.verified(4, "g"), token, mode);
      for (const requested of MODES) {
        const response = other.acquire(10 + MODES.indexOf(requested), requested);
        equal(
          response?.type,
          areCompatible(mode, requested) ? "granted" : "refused",
          `${requested} beside ${mode}`,
        );
        if (response?.type === "granted") other.release(10 + MODES.indexOf(requested));
      }
      other.release(4, "g");
      // On NFS, the dead daemon's other sessions may still resume a shared lock.
      const mayShare = kind === "NFS" && mode !== "EX" && mode !== "NL";
      other.acquire(20, "EX", { waitMs: GRACE_MS + 1_000 });
      equal(fixture.until(() => other.holds(20), GRACE_MS + 1_000) > 0, mayShare, `EX after ${mode}`);
      other.check();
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
        deepEqual(daemon.adopt("g")?.lost, [], `restart ${restart}`);
        if (pauseMs === 0) continue;
        fixture.nowMs += pauseMs;
        fixture.pass(1);
        // Let the journal be written and expired journals be deleted.
        daemon.grant(2 + restart, "EX", { ...WITH_GRACE, name: "y" });
        daemon.release(2 + restart, "g");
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
        deepEqual(daemon.adopt("g")?.lost, []);
        fixture.nowMs += pauseMs;
        fixture.pass(2_000);
      }
      // Each mark makes the next resume slower.
      const marks = Deno.readTextFileSync(fixture.path("x.lck")).match(/G\d/g)?.length;
      if (mode === "EX" && pauseMs > 0) equal(marks, 2, "only this daemon and its predecessor have marks");
      daemon.release(1, "g");
      fixture.pass(2 * IDLE_FILE_MS);
      ok(!existsSync(fixture.path("x.lck")), `${mode}, ${pauseMs} ms between restarts`);
    }
  });

  Deno.test(`a lock that was contended before its resume leaves no file (${kind})`, () => {
    for (const mode of ["EX", "PR"] as const) {
      using fixture = new StoreFixture();
      const one = fixture.daemon(saves);
      one.grant(1, mode, { ...WITH_GRACE, graceMs: 3_600_000 });
      one.kill();
      const other = fixture.daemon(saves);
      equal(other.acquire(2, "EX")?.type, "refused");
      deepEqual(other.adopt("g")?.lost, []);
      other.release(1, "g");
      fixture.pass(2 * IDLE_FILE_MS);
      deepEqual(fixture.lockFiles(), [], mode);
    }
  });

  Deno.test(`[I-1] [I-18] a detached reader keeps its lock when another reader's file is closed (${kind})`, () => {
    using fixture = new StoreFixture();
    let daemon = fixture.daemon(saves);
    daemon.grant(1, "PR", WITH_GRACE);
    daemon.grant(1, "PR", { session: "away", graceMs: 3_600_000 });
    for (let restart = 0; restart < 2; restart++) {
      daemon.kill();
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt("g")?.lost, []);
      fixture.pass(1);
    }
    daemon.release(1, "g");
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
    for (let restart = 0; restart <= MARK_CELLS; restart++) {
      holdLong(fixture, daemon, `http${restart}`, { names: ["x"] });
      daemon.kill();
      fixture.nowMs += 100;
      // The clock picks the cell of the daemon that has just ended.
      fixture.wallOffsetMs = FIXTURE_START_MS - fixture.nowMs - fixture.daemons.length + restart;
      daemon = fixture.daemon(saves);
      deepEqual(daemon.adopt("g")?.lost, [], `restart ${restart}`);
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
      deepEqual(fixture.daemon({ saves: true }).adopt(WITH_GRACE.session)?.lost, [], label);
    }
  }
});

testLocalAndNfs(
  "[I-12] several sessions' locks on one name are restored one by one, in any cell",
  (saves) => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, "CR", { session: "reader", graceMs: GRACE_MS });
    one.grant(1, "PR", { session: "guard", graceMs: GRACE_MS });
    one.kill();
    // The clock picks the cell: this daemon would get that of the dead one.
    fixture.wallOffsetMs += MARK_CELLS - 1;
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("reader")?.lost, []);
    equal(other.acquire(1, "PW")?.type, "refused");
    deepEqual(other.adopt("guard")?.lost, []);
  },
);

testLocalAndNfs(
  "[I-18] [P-91] locks and waits are restored even if the lock file limit has been reached",
  (saves) => {
    using fixture = new StoreFixture();
    const limited = { ...saves, lockFilesMax: 8 };
    const [one, neighbour] = [fixture.daemon(limited), fixture.daemon(saves)];
    for (let lock = 1; lock < 5; lock++) one.grant(lock, "EX", { ...WITH_GRACE, name: `a${lock}` });
    neighbour.grant(1, "EX", { name: "a5" });
    one.wait(5, "EX", { ...WITH_GRACE, name: "a5" });
    one.kill();
    const other = fixture.daemon(limited);
    for (let lock = 1; lock < 7; lock++) other.grant(lock, "EX", { name: `b${lock}` });
    deepEqual(other.adopt("g")?.lost, []);
    neighbour.release(1);
    fixture.until(() => other.holds(5, "g"), 1_000);
    for (let lock = 1; lock < 6; lock++) ok(other.verified(lock, "g"), `lock ${lock}`);
    equal(other.refusal(7, "EX", { name: "b7" }), "LIMIT");
    other.check();
  },
);

testLocalAndNfs("[P-91] restored names above a client's quota leave capacity for other clients", (saves) => {
  using fixture = new StoreFixture();
  const limited = { ...saves, lockFilesMax: 8 };
  const one = fixture.daemon(limited);
  for (let lock = 1; lock <= 7; lock++) one.grant(lock, "EX", { ...WITH_GRACE, name: `a${lock}` });
  one.kill();
  const other = fixture.daemon(limited);
  for (let lock = 1; lock <= 7; lock++) other.grant(lock, "EX", { name: `b${lock}` });
  deepEqual(other.adopt("g")?.lost, []);
  other.grant(1, "EX", { session: "ana", account: "ana" });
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
const LONG = { params: { reason: "long".repeat(400) } };

testLocalAndNfs("[P-92] abandoned locks count towards their client's quota after every restart", (saves) => {
  using fixture = new StoreFixture();
  const counts = [0, 1, 2].map((restart) => {
    fixture.daemons.at(-1)?.kill();
    return acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), `e${restart}`, LONG);
  });
  deepEqual(counts, [31, 0, 0]);
  const daemon = fixture.daemons[2]!;
  match(JSON.stringify(daemon.responseTo(1, "e2")), /Sessions from before a restart still account for 31\./);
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
    const one = fixture.daemon({ ...saves, locksMax: 40 });
    equal(acquireUntilRefused(one, "e0"), 31);
    one.kill();
    equal(acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), "e1"), 20);
  },
);

testLocalAndNfs("[P-92] quota is freed when abandoned sessions expire or resume elsewhere", (saves) => {
  for (const how of ["expired", "expired beside a long TTL", "resumed"]) {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ ...saves, locksMax: 40 });
    acquireUntilRefused(one, "e0", LONG);
    const hasTtl = how === "expired beside a long TTL";
    if (hasTtl) one.grant(1, "EX", { ...WITH_GRACE, name: "y", params: { ttlMs: LIFE_MS_MAX } });
    one.kill();
    const next = fixture.daemon({ ...saves, locksMax: 40 });
    equal(acquireUntilRefused(next, "e1"), 0, how);
    if (how === "resumed") ok(fixture.daemon(saves).adopt("e0"));
    fixture.nowMs += how === "resumed" ? 5_000 : 60_000;
    fixture.pass(1);
    equal(acquireUntilRefused(next, "e2"), hasTtl ? 30 : 31, how);
    deepEqual(["e0", "g"].filter((id) => next.adopt(id)), hasTtl ? ["g"] : [], how);
  }
});

testLocalAndNfs("[P-92] a standby daemon counts another daemon's abandoned locks", (saves) => {
  using fixture = new StoreFixture();
  const limited = { ...saves, locksMax: 40 };
  const [one, standby] = [fixture.daemon(limited), fixture.daemon(limited)];
  standby.work();
  acquireUntilRefused(one, "e0", LONG);
  one.kill();
  fixture.pass(5_001);
  equal(acquireUntilRefused(standby, "e1", { graceMs: 0 }), 0);
});

testLocalAndNfs(
  "[P-92] one client's abandoned locks from a daemon with higher limits leave capacity for others",
  (saves) => {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ ...saves, locksMax: 100 });
    acquireUntilRefused(one, "e0", LONG);
    one.kill();
    equal(acquireUntilRefused(fixture.daemon({ ...saves, locksMax: 40 }), "a", { account: "ana" }), 7);
  },
);

Deno.test("[I-12] a restored lock does not overwrite the mark of a daemon without a journal", () => {
  using fixture = new StoreFixture();
  const [one, two] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "PR", { session: "unjournaled", graceMs: 2 * GRACE_MS });
  two.grant(1, "CR", WITH_GRACE);
  for (const name of journals(fixture).filter((name) => name.startsWith("journal-0-"))) {
    Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
  }
  one.kill();
  two.kill();
  // The clock picks the cell of the first one.
  fixture.wallOffsetMs += MARK_CELLS - 2;
  const next = fixture.daemon({ saves: true });
  deepEqual(next.adopt("g")?.lost, []);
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
  for (const [cell, mode] of [[10, "CR"], [11, "PR"], [20, "CR"], [21, "CR"]] as const) {
    daemonAt(cell).grant(1, mode, { ...WITH_GRACE, session: `at${cell}` });
  }
  for (const name of journals(fixture).filter((name) => name.startsWith("journal-1"))) {
    Deno.removeSync(fixture.path(`${PRIVATE_DIRECTORY}/${name}`));
  }
  for (const daemon of fixture.daemons) daemon.kill();
  const [one, other] = [daemonAt(10), daemonAt(11)];
  const write = one.calls.write.bind(one.calls);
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
      deepEqual(daemon.adopt("g")?.lost, [], `restart ${restart}`);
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
        for (let round = 0; round < 3; round++) {
          fixture.nowMs += STALE_MARKS_INTERVAL_MS;
          fixture.pass(2);
        }
        ok(daemon.verified(1, "g"));
        daemon.kill();
        deleteTombstones(fixture);
        daemon = fixture.daemon(saves);
        // The existing mark then covers the restored lock.
        if (mode === "PR") daemon.grant(1, mode, { ...WITH_GRACE, session: "new" });
        deepEqual(daemon.adopt("g")?.lost, []);
        daemon.end("new");
      }
      daemon.release(1, "g");
      daemon.grant(1, "EX");
    }
  });
}

Deno.test("[P-55] [P-59] a refused resume emits no loss event and leaves the value block unchanged", () => {
  for (const resumes of [false, true]) {
    using fixture = new StoreFixture();
    const one = fixture.daemon(SAVES.local);
    one.grant(1, "EX", WITH_GRACE);
    one.setValue(1, "half done", "g");
    one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    one.kill();
    const next = fixture.daemon(SAVES.local);
    const events: string[] = [];
    next.store.watch(({ what }) => events.push(what));
    const open = next.calls.open.bind(next.calls);
    next.calls.open = (path, mode) => path.endsWith("/y.lck") ? -ERRNO.EIO : open(path, mode);
    deepEqual([next.adopt("g"), next.adoptFault, events], [undefined, "STORE_UNAVAILABLE", []]);
    next.calls.open = open;
    if (resumes) {
      next.adopt("g");
      next.release(1, "g");
    }
    measureWaitMs(fixture, next, 1, "EX");
    deepEqual(next.grants().at(-1)?.value, { text: "half done", valid: resumes });
  }
});

Deno.test("[I-12] the grace period applies even if rewriting the journal ran out of descriptors", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  one.store.commit();
  const open = one.calls.open.bind(one.calls);
  one.calls.open = (path, mode) => path.includes("journal-") ? -ERRNO.EMFILE : open(path, mode);
  // This triggers a journal rewrite.
  fixture.wallOffsetMs += 5_000;
  one.grant(2, "EX", WITH_GRACE);
  one.store.commit();
  deepEqual(one.reports, ["store.journal_write_failed"]);
  one.kill();
  equal(other.refusal(1, "EX"), "BUSY");
});

Deno.test("[I-1] [I-18] a resume without disk space or descriptors restores nothing, and succeeds later", () => {
  for (const lacks of ["write", "open"] as const) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    one.grant(1, "EX", WITH_GRACE);
    one.setValue(1, "draft", "g");
    one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    one.kill();
    const { calls } = other;
    const [write, open] = [calls.write.bind(calls), calls.open.bind(calls)];
    if (lacks === "write") calls.write = () => -ERRNO.ENOSPC;
    // The second file cannot be opened.
    else calls.open = (path, mode) => path.endsWith("/y.lck") ? -ERRNO.EMFILE : open(path, mode);
    deepEqual([other.adopt("g"), other.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
    for (const name of ["x", "y"]) equal(fixture.daemon({ saves: true }).refusal(1, "EX", { name }), "BUSY");
    Object.assign(calls, { write, open });
    deepEqual(other.adopt("g")?.lost, []);
    for (const lock of [1, 2]) ok(other.verified(lock, "g"));
    other.release(1, "g");
    other.grant(3, "EX");
    deepEqual(other.grants().at(-1)?.value, { text: "draft", valid: true });
  }
});

testLocalAndNfs(
  "[I-18] a session resumes on a host that starts after others have detected the crash",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other, last] = [fixture.daemon(saves), fixture.daemon(saves), fixture.daemon(saves)];
    one.grant(1, "EX", WITH_GRACE);
    one.kill();
    for (const daemon of [other, last, last]) equal(daemon.adopt("unknown"), undefined);
    deepEqual(last.adopt("g")?.lost, []);
  },
);

testLocalAndNfs(
  "[I-18] a lock is not restored after an intervening holder, even with a reader on a third daemon",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other, reader] = [fixture.daemon(saves), fixture.daemon(saves), fixture.daemon(saves)];
    reader.grant(1, "CR");
    one.grant(1, "PR", WITH_GRACE);
    one.kill();
    measureWaitMs(fixture, other, 1, "CW");
    other.release(1);
    const last = fixture.daemon(saves);
    last.adopt("g");
    equal(last.holds(1, "g"), false);
  },
);

Deno.test("[I-12] a dead daemon's names are free after one grace period, even across short-lived daemons", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  one.grant(1, "EX", { name: "y", session: "patient", graceMs: 60 * GRACE_MS });
  one.kill();
  for (let passed = 0; passed <= GRACE_MS; passed += GRACE_MS / 4) {
    const short = fixture.daemon({ saves: true });
    equal(short.refusal(1, "EX"), "BUSY", `${passed}`);
    short.kill();
    fixture.pass(GRACE_MS / 4);
  }
  fixture.daemon({ saves: true }).grant(1, "EX");
});

Deno.test("a session's age is correct after a clock step and a restart", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  fixture.wallOffsetMs += 3_600_000;
  one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
  one.kill();
  equal(fixture.daemon({ saves: true }).adopt("g")?.sinceWallMs, fixture.wallOffsetMs);
});

Deno.test("a daemon that cannot list journals keeps running and reports no session as gone", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", WITH_GRACE);
  other.grant(1, "EX", { ...WITH_GRACE, session: "h", name: "y" });
  one.kill();
  const [there, away] = [fixture.path(PRIVATE_DIRECTORY), `${fixture.directory}-away`];
  Deno.renameSync(there, away);
  fixture.nowMs += 61_000;
  other.release(1, "h");
  other.store.commit();
  deepEqual([other.adopt("g"), other.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
  Deno.renameSync(away, there);
  deepEqual(other.adopt("g")?.lost, []);
});

Deno.test("a timeout on a journal's takeover lock does not report the session as gone", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  const token = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const other = fixture.daemon({ saves: true });
  const tryLock = other.calls.tryLock.bind(other.calls);
  other.calls.tryLock = () => -ERRNO.EAGAIN;
  deepEqual([other.adopt("g"), other.adoptFault], [undefined, "STORE_UNAVAILABLE"]);
  other.calls.tryLock = tryLock;
  fixture.nowMs += 1_000;
  deepEqual(other.adopt("g")?.lost, []);
  equal(other.verified(1, "g"), token);
});

Deno.test("startup deletes week-old journal leftovers and nothing else", () => {
  using fixture = new StoreFixture();
  fixture.daemon({ saves: true });
  const left = ["journal-1-2-x.new", "ended/1-2", "other.new", "ended/other"].map((name) =>
    fixture.path(`${PRIVATE_DIRECTORY}/${name}`)
  );
  const days = (count: number) => new Date(FIXTURE_START_MS - count * 86_400_000);
  for (const [age, stay] of [[6, 4], [8, 2]] as const) {
    for (const path of left) {
      Deno.writeTextFileSync(path, "");
      Deno.utimeSync(path, days(age), days(age));
    }
    fixture.daemon({ saves: true });
    equal(left.filter((path) => existsSync(path)).length, stay);
  }
});

Deno.test("[I-6] [I-12] a stall during a resume does not change a lock's expiry", () => {
  for (const params of [{ ttlMs: 15_000 }, { maxHoldMs: 15_000 }]) {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ saves: true });
    one.grant(1, "EX", { ...WITH_GRACE, graceMs: 60_000, params });
    one.kill();
    const next = fixture.daemon({ saves: true });
    next.clock.freeze(fixture.nowMs);
    next.store.adoptSession("g" as SessionId, { isAuthentic: () => (fixture.nowMs = 4_000, true) }, () => {});
    next.clock.freeze(undefined);
    fixture.pass(10_990);
    ok(next.holds(1, "g"));
    fixture.pass(20);
    ok(!next.holds(1, "g"));
  }
});

Deno.test("[I-12] a grace period starts at the crash, even if the observing daemon is stalled", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", WITH_GRACE);
  other.clock.freeze(fixture.nowMs);
  fixture.nowMs += GRACE_MS;
  one.kill();
  equal(other.refusal(1, "EX"), "BUSY");
  other.clock.freeze(undefined);
  ok(measureWaitMs(fixture, other, 2, "EX") >= GRACE_MS);
});

Deno.test("[H-6] a renewal counts if it arrives while the restoring daemon is stalled", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  holdLong(fixture, one, "http", { ttlMs: 6_000 });
  other.runningMs = () => fixture.nowMs;
  other.clock.freeze(fixture.nowMs);
  fixture.nowMs += 4_000;
  one.store.renew({ session: "http" as SessionId, request: 2, lock: 1, ttlMs: 6_000 }, fixture.nowMs);
  one.work();
  one.kill();
  other.adopt("http");
  other.clock.freeze(undefined);
  fixture.pass(5_990);
  ok(other.holds(1, "http"));
});

Deno.test("[P-34] [P-35] a lock that expired while no daemon had it is reported as lost", () => {
  const ends = [
    ["expired", { ttlMs: 1_000 }],
    ["expired", { ttlMs: 500, maxHoldMs: 1_000 }],
    ["max-hold", { maxHoldMs: 1_000 }],
  ] as const;
  for (const [reason, times] of ends) {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ saves: true });
    one.store.openSession("g" as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
    const params = { names: ["x"], mode: "EX", waitMs: 0, ...times } as const;
    one.store.acquire({ session: "g" as SessionId, request: 1, ...params }, fixture.nowMs);
    one.work();
    one.kill();
    fixture.pass(1_001);
    const other = fixture.daemon({ saves: true });
    equal(other.adopt("g")?.lost[0]?.reason, reason);
    equal(other.verified(1, "g"), undefined);
    other.grant(2, "EX");
  }
});

Deno.test("[I-12] a grant that never reached its client is free immediately", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  one.store.acquire(
    { session: "g" as SessionId, request: 2, names: ["x"], mode: "EX", waitMs: 0 },
    fixture.nowMs,
  );
  one.kill();
  other.grant(1, "EX");
  equal(other.refusal(2, "EX", { name: "y" }), "BUSY");
});

testLocalAndNfs(
  "[I-12] [H-6] a TTL-based lock is protected for as long as its last renewal promised",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
    const session = "http" as SessionId;
    one.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
    one.store.acquire(
      { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 100 },
      fixture.nowMs,
    );
    one.work();
    one.store.renew({ session, request: 2, lock: 1, ttlMs: 60_000 }, fixture.nowMs);
    one.work();
    one.kill();
    ok(measureWaitMs(fixture, other, 1, "EX") >= GRACE_MS);
  },
);

testLocalAndNfs("[I-18] [H-6] an uncontended HTTP lock is restored even after its grace period", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  const session = "http" as SessionId;
  one.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
  const params = { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 3_600_000 } as const;
  one.store.acquire(params, fixture.nowMs);
  one.work();
  one.kill();
  const other = fixture.daemon(saves);
  // The daemon sweeps the existing files and closes them again.
  fixture.pass(GRACE_MS + 2 * IDLE_FILE_MS);
  deepEqual(other.adopt("http")?.lost, []);
  ok(other.verified(1, "http"));
});

testLocalAndNfs(
  "[I-12] a minimum hold survives a crash, even in a session without a grace period",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
    one.store.openSession("k" as SessionId, undefined, fixture.nowMs, {});
    const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: GRACE_MS } as const;
    one.store.acquire({ session: "k" as SessionId, request: 1, ...params }, fixture.nowMs);
    one.work();
    one.kill();
    equal(other.refusal(1, "EX"), "BUSY");
    equal(other.adopt("k"), undefined);
    fixture.pass(GRACE_MS);
    other.grant(2, "EX");
  },
);

for (const isResumed of [true, false]) {
  const title = isResumed ? "and the resumed session does not hold it" : "though its session is not resumed";
  Deno.test(`[P-100] a released lock's minimum hold expires on time after a crash, ${title}`, () => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const session = "g" as SessionId;
    const params = { session, names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 1_000 } as const;
    const untilMs = fixture.wallOffsetMs + fixture.nowMs + 1_000;
    one.store.acquire({ ...params, request: 2 }, fixture.nowMs);
    one.work();
    one.store.release({ session, request: 3, lock: 2 }, fixture.nowMs);
    one.work();
    one.kill();
    if (isResumed) deepEqual(other.adopt("g")?.lost, []);
    if (isResumed) deepEqual(other.store.holdingsOf(session).locks.map(({ lock }) => lock), [1]);
    fixture.pass(990);
    const response = other.acquire(1, "EX");
    ok(response?.type === "refused");
    deepEqual([response.code, response.blockedBy?.[0]?.keptUntil], ["BUSY", untilMs]);
    fixture.pass(10 + MARK_RETRY_MS);
    other.grant(2, "EX");
  });
}

Deno.test("[P-100] another session's long grace period does not restart a minimum hold after a crash", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", { name: "y", session: "long", graceMs: 100 * GRACE_MS });
  one.grant(1, "EX", { ...WITH_GRACE, name: "z" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 6 * GRACE_MS } as const;
  one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
  one.work();
  fixture.pass(4 * GRACE_MS);
  one.kill();
  equal(other.refusal(1, "EX"), "BUSY");
  fixture.pass(2 * GRACE_MS - MARK_RETRY_MS);
  equal(other.refusal(2, "EX"), "BUSY");
  fixture.pass(2 * MARK_RETRY_MS);
  other.grant(3, "EX");
});

Deno.test("[P-41] [P-44] after a crash, NL locks cannot be broken and expired minimum holds are not listed", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  const token = one.grant(1, "PR", WITH_GRACE);
  equal(one.grant(2, "NL", WITH_GRACE), token);
  one.store.openSession("kept" as SessionId, undefined, fixture.nowMs);
  const params = { request: 1, names: ["x"], mode: "PR", waitMs: 0, atLeastMs: 100 } as const;
  one.store.acquire({ session: "kept" as SessionId, ...params }, fixture.nowMs);
  one.work();
  one.kill();
  const other = fixture.daemon({ saves: true });
  fixture.pass(200);
  const session = "s" as SessionId;
  other.store.list(session, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
  const listed = other.effects.at(-1);
  deepEqual(listed?.type === "listed" && listed.names[0]?.held.map(({ session }) => session), ["g", "g"]);
  other.store.break({ session, request: 2, name: "x", token, reason: "test" }, fixture.nowMs);
  deepEqual(other.adopt("g")?.lost.map(({ lock }) => lock), [1]);
});

Deno.test("[P-100] after a crash, a lock is protected for its grace period or only the rest of its minimum hold", () => {
  for (const remainingMs of [0, 2 * GRACE_MS]) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: 10 * GRACE_MS } as const;
    one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
    one.work();
    fixture.pass(10 * GRACE_MS - remainingMs);
    one.kill();
    equal(other.refusal(1, "EX"), "BUSY");
    fixture.pass(Math.max(GRACE_MS, remainingMs) - 10);
    equal(other.refusal(2, "EX"), "BUSY");
    fixture.pass(20 + MARK_RETRY_MS);
    other.grant(3, "EX");
  }
});

Deno.test("[I-21] an incomplete final journal line is skipped, and long lines are read", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const [name = ""] = journals(fixture);
  const path = fixture.path(`${PRIVATE_DIRECTORY}/${name}`);
  const text = Deno.readTextFileSync(path);
  Deno.writeTextFileSync(path, `${text}${encodeLine([["h", 1]])}0badf00d [["g",1,`);
  const other = fixture.daemon({ saves: true });
  equal(other.adopt("unknown"), undefined);
  Deno.writeTextFileSync(path, text.slice(0, 40));
  equal(other.adopt("unknown"), undefined);
  // Both the journal and one of its lines exceed the read chunk size.
  const [run = "", ...lines] = text.split("\n");
  const others = `${encodeLine([["h", 1]])}`.repeat(250_000) + encodeLine([["h".repeat(5_000_000), null]]);
  Deno.writeTextFileSync(path, `${run}\n${others}${lines.join("\n")}`);
  deepEqual(fixture.daemon({ saves: true }).adopt("g")?.lost, []);
});

Deno.test("a failed journal rewrite leaves no data in the next attempt", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  for (let lock = 2; lock < 30; lock++) one.grant(lock, "EX", { ...WITH_GRACE, name: `n${lock}` });
  const write = one.calls.write.bind(one.calls);
  // Only part of the journal fits.
  one.calls.write = (fd, from, offset) =>
    from.length > 200 ? write(fd, from.subarray(0, from.length - 100), offset) : write(fd, from, offset);
  one.grant(30, "EX", { ...WITH_GRACE, name: "n30" });
  one.grant(31, "EX", { ...WITH_GRACE, name: "n31" });
  fixture.nowMs += 2_000;
  one.grant(32, "EX", { ...WITH_GRACE, name: "n32" });
  one.calls.write = write;
  fixture.nowMs += 2_000;
  for (let lock = 1; lock < 32; lock++) {
    one.store.release({ session: "g" as SessionId, request: 100 + lock, lock }, fixture.nowMs);
  }
  one.store.commit();
  one.kill();
  const other = fixture.daemon({ saves: true });
  deepEqual(other.adopt("g")?.lost, []);
  deepEqual(other.store.holdingsOf("g" as SessionId).locks.map(({ lock }) => lock), [32]);
});

testLocalAndNfs("a dead daemon's journal is deleted once no client can resume", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  one.grant(1, "EX", WITH_GRACE);
  const session = "http" as SessionId;
  one.store.openSession(session, undefined, fixture.nowMs, { graceMs: 3_600_000, isConnectionless: true });
  one.store.acquire({ session, request: 1, names: ["y"], mode: "EX", waitMs: 0, ttlMs: 100 }, fixture.nowMs);
  one.work();
  one.kill();
  const other = fixture.daemon(saves);
  equal(other.adopt("unknown"), undefined);
  equal(journals(fixture).length, 2);
  fixture.nowMs += 100_000;
  equal(other.adopt("unknown"), undefined);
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
    two.release(lock, "g");
  }
  // This grant never reaches its client.
  const params = { names: ["y"], mode: "EX", waitMs: 0 } as const;
  two.store.acquire({ session: "g" as SessionId, request: 200, ...params }, fixture.nowMs);
  two.kill();
  fixture.nowMs += 100_000;
  ok(other.grant(1, "EX", { name: "y" }) > token);
  equal(journals(fixture).length, 2);
});

Deno.test("[I-2] tokens do not decrease when a client resumes late on the only daemon", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const other = fixture.daemon({ saves: true });
  other.wait(1, "EX");
  fixture.until(() => other.holds(1), GRACE_MS + 1_000);
  other.release(1);
  const newest = other.grant(2, "EX");
  other.close();
  const third = fixture.daemon({ saves: true });
  equal(third.adopt("g")?.lost.length, 1);
  ok(third.grant(1, "EX") > newest);
});

testLocalAndNfs("a dead daemon's journal is kept while any of its locks has TTL left", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  const hour = 3_600_000;
  one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, ttlMs: hour } as const;
  one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
  one.work();
  one.kill();
  const other = fixture.daemon(saves);
  equal(other.adopt("unknown"), undefined);
  fixture.nowMs += hour - 1_000;
  deepEqual(other.adopt("g")?.lost, []);
  fixture.pass(1_000);
  ok(!other.holds(2, "g"));
});

testLocalAndNfs(
  "[H-6] only the newest 32 overdue journals are kept, and dropped locks are logged",
  (saves) => {
    using fixture = new StoreFixture();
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
    const one = fixture.daemon(saves);
    one.grant(1, "EX", WITH_GRACE);
    one.setValue(1, "half", "g");
    one.kill();
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("g")?.lost, []);
    const again = other.acquire(1, "EX", { session: "g" });
    equal(again?.type === "granted" && again.fenced[0].value, undefined);
  },
);

Deno.test("a restored lock is free as soon as it is released", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  deepEqual(other.adopt("g")?.lost, []);
  fixture.nowMs += 100_000;
  equal(other.adopt("unknown"), undefined);
  other.release(1, "g");
  fixture.daemon({ saves: true }).grant(1, "EX");
});

/** Advances time until dead daemons' journals are deleted. */
function passMinutes(fixture: StoreFixture, daemon: FixtureDaemon): void {
  fixture.pass(1);
  fixture.nowMs += 100_000;
  equal(daemon.adopt("unknown"), undefined);
}

Deno.test("[I-12] a shared name is free once all holders release it, including one after a restart", () => {
  using fixture = new StoreFixture();
  const [one, neighbour] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "PR", WITH_GRACE);
  neighbour.grant(1, "PR", { ...WITH_GRACE, session: "h" });
  one.close();
  const next = fixture.daemon({ saves: true });
  deepEqual(next.adopt("g")?.lost, []);
  next.release(1, "g");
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
      deepEqual(daemon.adopt("g")?.lost, []);
    }
    daemon.release(1, "g");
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
  const params = { session, request: 1, names: ["x"], mode: "PR", waitMs: 0, ttlMs: 3_600_000 } as const;
  other.store.acquire(params, fixture.nowMs);
  other.work();
  one.kill();
  other.kill();
  const next = fixture.daemon({ saves: true });
  fixture.pass(2_000);
  fixture.nowMs += 100_000;
  deepEqual(next.adopt("http")?.lost, []);
  next.release(1, "http");
  next.grant(1, "EX");
});

Deno.test("[I-1] a lock restored during a bulk release still excludes others", () => {
  using fixture = new StoreFixture();
  const [one, other, third] = [1, 2, 3].map(() => fixture.daemon({ saves: true })) as Trio;
  one.grant(1, "PR", WITH_GRACE);
  for (let lock = 1; lock <= 400; lock++) {
    other.grant(lock, "PR", { name: lock === 400 ? "x" : `${lock}`, session: "m" });
  }
  one.kill();
  other.end("m");
  deepEqual(other.adopt("g")?.lost, []);
  fixture.pass(10);
  equal(third.refusal(1, "EX"), "BUSY");
});

Deno.test("[I-12] a name shared by a released lock and a session without a grace period is free long after a crash", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "PR", WITH_GRACE);
  one.grant(1, "PR");
  one.release(1, "g");
  one.kill();
  const other = fixture.daemon({ saves: true });
  other.grant(1, "PR");
  for (let lock = 2; lock < 5; lock++) {
    fixture.nowMs += 61_000;
    other.grant(lock, "EX", { ...WITH_GRACE, name: `${lock}` });
    fixture.pass(1);
  }
  equal(journals(fixture).length, 1);
  other.release(1);
  other.grant(5, "EX");
});

Deno.test("[I-12] the next daemon finds all names free after a bulk release", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  for (let lock = 1; lock <= 400; lock++) one.grant(lock, "EX", { ...WITH_GRACE, name: `${lock}` });
  one.end("g");
  one.close();
  const other = fixture.daemon({ saves: true });
  for (let lock = 1; lock <= 400; lock++) other.grant(lock, "EX", { name: `${lock}` });
});

Deno.test("[I-18] a lock survives a crash during a conversion to any mode", () => {
  const saves = SAVES.local;
  for (const [from, to] of MODES.flatMap((from) => MODES.map((to) => [from, to] as const))) {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, from, WITH_GRACE);
    convert(fixture, one, 1, to);
    one.kill();
    deepEqual(fixture.daemon(saves).adopt("g")?.lost, [], `${from} to ${to}`);
  }
});

Deno.test("[I-6] [I-18] a resume can be retried while a paused daemon has one of its files locked", () => {
  using fixture = new StoreFixture();
  const [one, paused, next] = [1, 2, 3].map(() => fixture.daemon(SAVES.local)) as Trio;
  const tokens = [one.grant(1, "EX", { ...WITH_GRACE, name: "y" }), one.grant(2, "EX", WITH_GRACE)];
  one.kill();
  const responses: unknown[] = [];
  const [tryLock, wait] = [paused.calls.tryLock.bind(paused.calls), Atomics.wait];
  using _ = { [Symbol.dispose]: () => void (Atomics.wait = wait) };
  paused.calls.tryLock = (...args) => {
    const result = tryLock(...args);
    while (responses.length < 2) {
      let hasBlocked = false;
      Atomics.wait = () => (hasBlocked = true, "timed-out");
      responses.push([next.adopt("g"), next.adoptFault, hasBlocked]);
      fixture.nowMs += 100;
    }
    return result;
  };
  equal(paused.refusal(1, "EX"), "BUSY");
  // Only the first attempt blocks other clients.
  deepEqual(responses, [[undefined, "STORE_UNAVAILABLE", true], [undefined, "STORE_UNAVAILABLE", false]]);
  equal(paused.refusal(2, "EX", { name: "y" }), "BUSY");
  deepEqual(next.adopt("g")?.lost, []);
  deepEqual([next.verified(1, "g"), next.verified(2, "g")], tokens);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-6] [P-58] an NL lock can be verified, converted and restored after its file was closed (${kind})`, () => {
    for (const first of ["NL", "EX"] as const) {
      using fixture = new StoreFixture();
      const one = fixture.daemon({ ...saves, workerCount: 1 });
      const token = one.grant(1, first, WITH_GRACE);
      convert(fixture, one, 1, "NL");
      one.grant(1, "NL");
      fixture.pass(4 * IDLE_FILE_MS);
      // On NFS, idle files are closed later, and only during other operations.
      one.grant(2, "EX", { name: "y" });
      equal(one.verified(1, "g"), token);
      ok(one.holds(1));
      one.kill();
      const next = fixture.daemon(saves);
      deepEqual(next.adopt("g")?.lost, []);
      fixture.pass(4 * IDLE_FILE_MS);
      convert(fixture, next, 1, "EX");
      next.work();
      ok(next.verified(1, "g")! > token);
    }
  });
}

Deno.test("[I-1] a late client loses its lock to an intervening holder, even if a weaker lock had a longer grace period", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "CR", { session: "long", graceMs: 100 * GRACE_MS });
  one.grant(1, "PW", WITH_GRACE);
  one.kill();
  const other = fixture.daemon({ saves: true });
  equal(other.refusal(1, "PW"), "BUSY");
  fixture.pass(GRACE_MS + MARK_RETRY_MS);
  const isTaken = other.acquire(2, "PW")?.type === "granted";
  const isResumed = other.adopt("g")?.lost.length === 0;
  equal(isTaken && isResumed, false);
});

Deno.test("[I-18] a lock survives a crash during a conversion that others are waiting for", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.grant(1, "PR", WITH_GRACE);
  one.wait(1, "CW");
  one.store.convert({ session: "g" as SessionId, request: 2, lock: 1, mode: "CR", waitMs: 0 }, fixture.nowMs);
  one.kill();
  deepEqual(fixture.daemon({ saves: true }).adopt("g")?.lost, []);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-40] a restored lock is not reported as external, and leaks nothing (${kind})`, () => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, "EX", WITH_GRACE);
    one.kill();
    fixture.pass(1);
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("g")?.lost, []);
    equal(other.external(), null);
    other.release(1, "g");
    equal(other.external(), null);
    deepEqual(markSummaries(fixture), []);
  });
}

Deno.test("[P-41] [P-100] a dead daemon's minimum hold is listed with its client but no owner", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  const session = "job" as SessionId;
  one.store.openSession(session, { name: "rotate" }, fixture.nowMs);
  const params = { names: ["x"], mode: "EX", waitMs: 0, atLeastMs: GRACE_MS } as const;
  one.store.acquire({ session, request: 1, ...params, owner: "o" }, fixture.nowMs);
  one.store.release({ session, request: 2, lock: 1 }, fixture.nowMs);
  one.work();
  one.kill();
  const other = fixture.daemon({ saves: true });
  other.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
  const response = other.effects.at(-1);
  ok(response?.type === "listed");
  deepEqual(response.names[0]?.held.map(({ client, owner }) => [client, owner]), [[
    { name: "rotate" },
    undefined,
  ]]);
});

Deno.test("[P-41] an abandoned lock is listed for its own session's grace period, not the longest", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  one.store.openSession("long" as SessionId, undefined, fixture.nowMs, { graceMs: 100 * GRACE_MS });
  const params = { request: 1, names: ["y"], mode: "EX", waitMs: 0 } as const;
  one.store.acquire({ session: "long" as SessionId, ...params }, fixture.nowMs);
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const other = fixture.daemon({ saves: true });
  const listed = () => {
    other.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
    const response = other.effects.findLast(({ type }) => type === "listed");
    return response?.type === "listed" ? response.names.map(({ name }) => name) : [];
  };
  deepEqual(listed(), ["x", "y"]);
  fixture.pass(2 * GRACE_MS);
  deepEqual(listed(), ["y"]);
});

for (const how of ["its grace period ends before its TTL", "its file is deleted"]) {
  Deno.test(`[P-40] [P-41] an abandoned lock is hidden once its name is available: ${how}`, () => {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ saves: true });
    const session = "http" as SessionId;
    one.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS, isConnectionless: true });
    const params = { session, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 3_600_000 } as const;
    one.store.acquire(params, fixture.nowMs);
    one.work();
    one.kill();
    const [next, last] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    const listed = () => {
      last.store.list("s" as SessionId, 1, { prefix: "", after: "", isVisible: () => true, limit: 100 });
      const response = last.effects.at(-1);
      ok(response?.type === "listed");
      return response.names.map(({ held }) => held.map((party) => [party.session, party.detachedUntil]));
    };
    deepEqual(listed(), [[["http", FIXTURE_START_MS + 2 + GRACE_MS]]]);
    if (how === "its file is deleted") Deno.removeSync(fixture.path("x.lck"));
    else fixture.pass(GRACE_MS + 1);
    deepEqual(listed(), []);
    last.store.who("s" as SessionId, 2, "x", fixture.nowMs);
    const free = last.effects.at(-1);
    ok(free?.type === "described");
    equal(free.externalHolder, undefined);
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
  for (let id = 0; id <= SEARCHES_MAX; id++) search("greedy", id);
  equal(refused, SEARCHES_MAX / 4);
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
    const one = fixture.daemon(saves);
    const paths = ["repo/src"];
    for (const session of ["g", "h"]) one.grant(1, "PR", { ...WITH_GRACE, session });
    const params = { session: "g" as SessionId, mode: "EX", waitMs: 0, reason: "nightly" } as const;
    one.store.acquire({ ...params, request: 2, names: ["a", "b"], ttlMs: 4_000 }, fixture.nowMs);
    one.store.acquire({ ...params, request: 3, names: ["t"], slots: 3, take: 2 }, fixture.nowMs);
    one.store.acquire({ ...params, request: 4, names: namesOfPaths(paths), paths }, fixture.nowMs);
    one.work();
    const before = listed(one);
    deepEqual(before.names.map(({ name, heldCount }) => `${name} ${heldCount}`), [
      "a 1",
      "b 1",
      "repo/src 1",
      "t 2",
      "x 2",
    ]);
    one.kill();
    const other = fixture.daemon(saves);
    // The clocks of the daemons differ by a millisecond.
    deepEqual(listed(other), { names: before.names, ends: [FIXTURE_START_MS + 1 + GRACE_MS] });
    ok(other.adopt("g"));
    deepEqual(listed(other).names.map(({ name, heldCount }) => `${name} ${heldCount}`).at(-1), "x 2");
    other.end("g");
    deepEqual(listed(other).names.map(({ name, heldCount }) => `${name} ${heldCount}`), ["x 1"]);
    fixture.nowMs += GRACE_MS + 1;
    deepEqual(listed(other).names, []);
  });
}

Deno.test("[P-56] breaking an abandoned lock emits a watch event", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon({ saves: true });
  const token = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const { store } = fixture.daemon({ saves: true });
  const events: unknown[] = [];
  store.watch(({ what, name, party, reason }) => events.push([what, name, party.session, reason]));
  const command = { session: "s" as SessionId, request: 1, name: "x", token, reason: "host is gone" };
  store.break(command, fixture.nowMs);
  deepEqual(events, [["broken", "x", "g", "host is gone"]]);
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
    const [one, other] = [
      fixture.daemon({ ...saves, workerCount: 4 }),
      fixture.daemon({ ...saves, workerCount: 4 }),
    ];
    const names = ["a", "b", "c", "d"];
    const tokens = names.map((name, index) => one.grant(1 + index, "EX", { ...WITH_GRACE, name }));
    const pool = { names: ["t"], slots: 2, take: 1, mode: "EX", waitMs: 0 } as const;
    one.store.acquire({ session: "g" as SessionId, request: 5, ...pool }, fixture.nowMs);
    one.work();
    const kept = one.grant(6, "EX", WITH_GRACE);
    fixture.pass(300);
    equal(
      breakLock(fixture, other, "x", kept),
      "NOT_HELD",
      "the lock of a live daemon cannot be broken from another",
    );
    one.kill();
    equal(breakLock(fixture, other, "x", kept - 1), "NOT_HELD");
    const slot = one.responseTo(5, "g");
    ok(slot?.type === "granted");
    deepEqual(breakLock(fixture, other, "t", slot.fenced[0].token), ["g"]);
    for (const [index, name] of names.entries()) {
      other.wait(1 + index, "EX", { name });
      deepEqual(breakLock(fixture, other, name, tokens[index]!), ["g"]);
      fixture.until(() => other.holds(1 + index), 2 * MARK_RETRY_MS);
      equal(breakLock(fixture, other, name, tokens[index]!), "STALE_TOKEN");
    }
    deepEqual(
      other.adopt("g")?.lost.map(({ reason, why }) => [reason, why]),
      Array(5).fill(["broken", "gone"]),
    );
    equal(other.verified(6, "g"), kept);
    other.check();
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
      const one = fixture.daemon(saves);
      acquire(one, "g");
      one.kill();
      const other = fixture.daemon(saves);
      other.grant(1, "NL", { name: "a" });
      deepEqual(breakLock(fixture, other, "a", one.grants("a")[0]!.token), ["g"]);
      acquire(other, "h");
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
    const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
    const names = ["a", "b"];
    one.grant(1, "NL", WITH_GRACE);
    one.store.acquire({ session: "g" as SessionId, request: 2, names, mode: "EX", waitMs: 0 }, fixture.nowMs);
    one.work();
    one.kill();
    const { token } = one.grants("a")[0]!;
    failure.begin();
    const response = breakLock(fixture, other, "a", token);
    failure.end();
    fixture.pass(1_000);
    if (response === "STORE_UNAVAILABLE") breakLock(fixture, other, "a", token);
    else deepEqual(response, ["g"]);
    for (const [index, name] of names.entries()) other.grant(1 + index, "EX", { name });
    deepEqual(other.adopt("g")?.lost.map(({ lock }) => lock), [2]);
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
      const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
      const token = one.grant(1, "EX", WITH_GRACE);
      one.kill();
      let response: Adopted | Fault | undefined;
      failure.begin();
      other.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, (found) => response = found);
      other.work();
      failure.end();
      fixture.pass(1_001);
      deepEqual((response && "code" in response ? other.adopt("g") : response)?.lost, []);
      equal(other.verified(1, "g"), token);
    });
  },
);

testLocalAndNfs("[I-2] whichever call fails, a lock is not restored after an intervening holder", (saves) => {
  for (const [mode, next] of [["PR", "EX"], ["EX", "PR"]] as const) {
    withEachFailure(saves, (fixture, faulty, failure) => {
      const [one, other] = [fixture.daemon(saves), fixture.daemon(faulty)];
      one.grant(1, mode, WITH_GRACE);
      one.kill();
      equal(other.refusal(1, next), "BUSY");
      fixture.pass(GRACE_MS + 1);
      failure.begin();
      other.acquire(2, next);
      failure.end();
      if (!other.holds(2)) other.grant(3, next);
      other.kill();
      deepEqual(fixture.daemon(saves).adopt("g")?.lost.map(({ lock }) => lock), [1]);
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
    const adopted = other.adopt("g");
    failure.end();
    fixture.pass(1_001);
    ok(adopted ?? other.adopt("g"));
    other.release(1, "g");
    const third = fixture.daemon(SAVES.local);
    third.adopt("g");
    third.grant(1, "EX");
  });
});

Deno.test("[I-15] whichever write fails during a release or downgrade, others get the name afterwards", () => {
  for (const next of ["nothing", "conversion", "reader"]) {
    withEachFailure({ saves: true }, (fixture, faulty, failure) => {
      const [one, other] = [fixture.daemon(faulty), fixture.daemon(SAVES.local)];
      one.grant(1, "EX", WITH_GRACE);
      failure.begin("write");
      if (next === "conversion") convert(fixture, one, 1, "PR");
      else one.release(1, "g");
      if (next === "reader") one.grant(1, "CR");
      fixture.pass(1_001);
      failure.end();
      fixture.pass(1_001);
      other.grant(1, "PR");
      other.release(1);
      equal(other.acquire(2, "EX")?.type, next === "nothing" ? "granted" : "refused");
    });
  }
});

testLocalAndNfs("[P-59] whichever call fails, a refused write leaves the old value or none", (saves) => {
  for (const old of ["old", ""]) {
    withEachFailure(saves, (fixture, faulty, failure) => {
      const daemon = fixture.daemon(faulty);
      const set = (lock: number, value: string) => {
        daemon.store.setValue({ session: "s" as SessionId, request: lock + 1, lock, value });
        daemon.work();
        return daemon.effects.at(-1)?.type !== "refused";
      };
      daemon.grant(1, "EX");
      ok(set(1, old));
      daemon.release(1);
      daemon.grant(3, "EX");
      failure.begin();
      const text = set(3, "new") ? "new" : old;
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
    const one = fixture.daemon(saves);
    one.grant(1, "EX", { name: "earlier" });
    const token = one.grant(1, "EX", { session: "g", graceMs: 3_600_000 });
    one.kill();
    const other = fixture.daemon(saves);
    other.store.who("s" as SessionId, 1, "x", fixture.nowMs);
    other.work();
    const response = other.effects.pop();
    equal(response?.type === "described" && response.externalHolder?.token, token);
  },
);

testLocalAndNfs(
  "[P-44] [P-104] breaking one semaphore slot leaves abandoned locks in other slots",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
    holdLong(fixture, one, "g", { names: ["x"], mode: "EX", slots: 2, take: 1 });
    const { token } = one.store.holdingsOf("g" as SessionId).locks[0]!;
    fixture.pass(300);
    one.kill();
    deepEqual([1, 0].map((slot) => breakLock(fixture, other, "x", token, slot)), ["NOT_HELD", ["g"]]);
  },
);

Deno.test("[P-44] [I-12] on NFS, a break affects neither an abandoned shared lock nor a later lock", () => {
  using fixture = new StoreFixture();
  const [one, second, third] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  const old = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  second.wait(1, "EX", { ...WITH_GRACE, session: "h" });
  fixture.until(() => second.holds(1, "h"), 2 * GRACE_MS);
  const shared = second.grant(2, "PR", { ...WITH_GRACE, session: "h", name: "y" });
  second.kill();
  deepEqual([breakLock(fixture, third, "x", old), breakLock(fixture, third, "y", shared)], [
    "NOT_HELD",
    "NOT_HELD",
  ]);
  deepEqual(third.adopt("h")?.lost, []);
});

Deno.test("[P-44] [I-17] only local locks can be broken during an NFS outage, and lost locks afterwards", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(SAVES.NFS);
  const [lost, held] = [daemon.grant(1, "EX", WITH_GRACE), daemon.grant(2, "EX", { name: "y" })];
  fixture.pass(300);
  daemon.pool!.cutOff = true;
  deepEqual(breakLock(fixture, daemon, "y", held), ["s"]);
  equal(breakLock(fixture, daemon, "z", 1), "STORE_UNAVAILABLE");
  fixture.pass(FIXTURE_NFS_LEASE_MS);
  daemon.pool!.cutOff = false;
  fixture.pass(10);
  equal(daemon.refusal(3, "EX"), "BUSY");
  deepEqual(breakLock(fixture, daemon, "x", lost), ["g"]);
  daemon.grant(4, "EX");
});

testLocalAndNfs("restored waits keep their order, whichever client resumes first", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  one.grant(1, "EX", WITH_GRACE);
  for (const session of ["a", "b", "c"]) {
    fixture.pass(1);
    one.wait(1, "EX", { session, graceMs: GRACE_MS });
  }
  one.kill();
  const other = fixture.daemon(saves);
  for (const session of ["c", "g", "a", "b"]) ok(other.adopt(session));
  other.check();
  other.release(1, "g");
  for (const session of ["a", "b", "c"]) {
    fixture.until(() => other.holds(1, session), 100);
    other.release(1, session);
  }
});

Deno.test("a daemon starts on a full disk and creates its journal once there is space", () => {
  using fixture = new StoreFixture();
  let isFull = true;
  const wrap = (calls: FileCalls): FileCalls => {
    const open: FileCalls["open"] = (path, mode) =>
      isFull && path.endsWith(".new") ? -ERRNO.ENOSPC : calls.open(path, mode);
    return new Proxy(calls, {
      get: (_, name) => name === "open" ? open : (calls[name as keyof FileCalls] as () => number).bind(calls),
    });
  };
  const one = fixture.daemon({ saves: true, wrap });
  deepEqual(one.reports, ["store.journal_write_failed"]);
  const token = one.grant(1, "EX", WITH_GRACE);
  isFull = false;
  fixture.pass(1_000);
  one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
  one.kill();
  const other = fixture.daemon({ saves: true });
  deepEqual(other.adopt("g")?.lost, []);
  equal(other.verified(1, "g"), token);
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
  for (let left = 0, isResumed = false; !isResumed; left += 20 * STRIDE) {
    using fixture = new StoreFixture();
    const room = { left };
    const one = fixture.daemon(saves);
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    const other = fixture.daemon({ ...saves, wrap: (calls) => withLimitedSpace(calls, room) });
    isResumed = other.adopt("g") !== undefined;
    if (!isResumed) equal(other.adoptFault, "STORE_UNAVAILABLE");
    equal(other.refusal(1, "EX"), "BUSY");
    room.left = Infinity;
    fixture.pass(1_001);
    if (!isResumed) deepEqual(other.adopt("g")?.lost, []);
    other.kill();
    const next = fixture.daemon(saves);
    deepEqual([next.adopt("g")?.lost, next.verified(1, "g")], [[], token], `room for ${left} bytes`);
  }
});

testLocalAndNfs(
  "[I-1] [I-12] after a crash on a full disk, locks are lost but their grace periods apply",
  (saves) => {
    // A clock step makes the daemon rewrite its journal instead of appending.
    for (const [left, stepMs] of [[0, 0], [100, 0], [100, 5_000]] as const) {
      using fixture = new StoreFixture();
      const room = { left: Infinity };
      const one = fixture.daemon({ ...saves, wrap: (calls) => withLimitedSpace(calls, room) });
      one.grant(1, "EX", { ...WITH_GRACE, name: "before" });
      one.grant(2, "EX", { ...WITH_GRACE, name: "released" });
      room.left = left;
      fixture.wallOffsetMs += stepMs;
      one.grant(3, "EX", WITH_GRACE);
      one.release(2, "g");
      one.kill();
      const next = fixture.daemon(saves);
      deepEqual([next.adopt("g"), next.adoptFault], [undefined, undefined]);
      next.grant(1, "EX", { name: "released" });
      equal(next.refusal(2, "EX", { name: "before" }), "BUSY");
      ok(measureWaitMs(fixture, next, 3, "EX") >= GRACE_MS);
    }
  },
);

slowTest("[I-18] [P-86] incremental compaction keeps the journal accurate after every step", () => {
  for (const [steps, isFull] of [[0, false], [2, false], [2, true], [9, false]] as const) {
    using fixture = new StoreFixture();
    const one = fixture.daemon({ saves: true });
    const isCompacting = () => journals(fixture).some((name) => name.endsWith(".new"));
    for (const session of ["g", "idle"]) one.grant(1, "PR", { session, graceMs: GRACE_MS });
    one.release(1, "idle");
    const params = { session: "g" as SessionId, names: ["x"], mode: "PR", waitMs: 0 } as const;
    let last = 1;
    while (!isCompacting() && last < 2_000) {
      one.store.acquire({ ...params, request: ++last, reason: "r".repeat(4_000) }, fixture.nowMs);
      one.work();
    }
    ok(isCompacting(), "the compaction is in progress");
    const held = new Set(Array.from({ length: last }, (_, index) => index + 1));
    for (let step = 1; step <= steps; step++) {
      if (isFull && step === steps) one.calls.fail({ kind: "write", errno: ERRNO.ENOSPC, from: 2 });
      fixture.pass(8);
      // Include both requests that compaction has copied and requests that it has not.
      for (const lock of [step, last - step]) {
        one.release(lock, "g");
        held.delete(lock);
      }
      one.grant(1 + step, "PR", { session: "idle" });
    }
    equal(isCompacting(), steps < 9 && !isFull);
    if (isFull) fixture.pass(1_000);
    one.kill();
    const other = fixture.daemon({ saves: true });
    for (const session of ["g", "idle"]) deepEqual(other.adopt(session)?.lost, []);
    const locksOf = (session: string) => other.store.holdingsOf(session as SessionId).locks;
    deepEqual(new Set(locksOf("g").map(({ lock }) => lock)), held);
    equal(locksOf("idle").length, steps);
    // The new daemon's journal now needs compaction too.
    fixture.pass(80);
    fixture.nowMs += 3_600_000;
    other.adopt("nobody");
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
    adopted ??= other.adopt("g");
    return result;
  };
  one.close();
  deepEqual(adopted?.lost, []);
  for (const lock of [1, 2, 3]) ok(other.verified(lock, "g"));
  equal(fixture.daemon({ saves: true }).refusal(1, "EX", { name: "n3" }), "BUSY");
});

testLocalAndNfs("[I-18] a session that was empty during compaction keeps its next lock", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  one.grant(1, "EX", WITH_GRACE);
  one.release(1, "g");
  fixture.wallOffsetMs += 5_000;
  one.grant(1, "EX", { session: "h", name: "y", graceMs: GRACE_MS });
  const token = one.grant(2, "EX", WITH_GRACE);
  one.kill();
  const next = fixture.daemon(saves);
  deepEqual([next.adopt("g")?.lost, next.verified(2, "g")], [[], token]);
});

testLocalAndNfs("a backward clock step during a restart does not extend a TTL", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
  const params = { names: ["x"], mode: "EX", waitMs: 0, ttlMs: 2_000 } as const;
  one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
  one.work();
  one.kill();
  fixture.wallOffsetMs -= 3_600_000;
  const other = fixture.daemon(saves);
  deepEqual(other.adopt("g")?.lost, []);
  ok(other.holds(2, "g"));
  fixture.pass(2_000);
  ok(!other.holds(2, "g"));
  ok(other.holds(1, "g"));
});

for (const stepMs of [7_200_000, -7_200_000]) {
  testLocalAndNfs(
    `[I-18] [P-34] a clock step of ${stepMs} ms before a restart changes no TTL`,
    (saves) => {
      using fixture = new StoreFixture();
      const one = fixture.daemon(saves);
      one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
      // On NFS the TTL restarts after a kill, capped by `maxHold`.
      const lifetime = saves.over === "nfs" ? { ttlMs: 2_000, maxHoldMs: 2_000 } : { ttlMs: 2_000 };
      const params = { names: ["x"], mode: "EX", waitMs: 0, ...lifetime } as const;
      one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
      one.work();
      fixture.wallOffsetMs += stepMs;
      fixture.pass(500);
      one.kill();
      const other = fixture.daemon(saves);
      deepEqual(other.adopt("g")?.lost, []);
      fixture.pass(1_400);
      ok(other.holds(2, "g"));
      fixture.pass(200);
      ok(!other.holds(2, "g"));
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
    const one = fixture.daemon({ saves: true });
    const http = "http" as SessionId;
    one.store.openSession(http, undefined, fixture.nowMs, { graceMs: 3_600_000, isConnectionless: true });
    one.store.acquire({ session: http, request: 1, names: ["x"], mode: "EX", waitMs: 0, ttlMs: 30_000 }, 0);
    one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { session: "g" as SessionId, mode: "EX", waitMs: 0 } as const;
    one.store.acquire({ ...params, request: 2, names: ["job"], maxHoldMs: 45_000 }, fixture.nowMs);
    one.wait(1, "EX", { session: "waits", graceMs: GRACE_MS, name: "y", waitMs: 50_000 });
    one.kill();
    fixture.boot = boot;
    const other = fixture.daemon({ saves: true });
    if (when === "right after that") equal(other.refusal(1, "EX"), "BUSY");
    fixture.wallOffsetMs += 60_000;
    equal(other.acquire(2, "EX")?.type, isExpired ? "granted" : "refused");
    deepEqual(other.adopt("g")?.lost.map(({ name }) => name), isExpired ? ["job"] : []);
    ok(other.adopt("waits"));
    fixture.pass(1);
    equal(other.responseTo(1, "waits")?.type, isExpired ? "refused" : undefined);
    if (isExpired) return;
    deepEqual(other.adopt("http")?.lost, []);
    fixture.pass(29_990);
    ok(other.holds(1, "http"));
    fixture.pass(10);
    ok(!other.holds(1, "http"));
  });
}

testLocalAndNfs("[P-27] waits that timed out while no daemon ran are not granted", (saves) => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(saves);
  one.grant(1, "EX", WITH_GRACE);
  const params = { session: "waits", graceMs: GRACE_MS };
  for (const request of [1, 2]) one.wait(request, "EX", { ...params, waitMs: 300 });
  one.wait(3, "EX", params);
  fixture.pass(100);
  one.kill();
  fixture.pass(300);
  const other = fixture.daemon(saves);
  ok(other.adopt("g"));
  other.release(1, "g");
  ok(other.adopt("waits"));
  fixture.pass(100);
  const responses = [1, 2, 3].map((request) => other.responseTo(request, "waits"));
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
    const one = fixture.daemon(saves);
    one.grant(1, "EX", { ...WITH_GRACE, name: "y" });
    const params = { session: "g" as SessionId, mode: "EX", waitMs: 0 } as const;
    one.store.acquire({ ...params, request: 2, names: ["short"], maxHoldMs: 900 }, fixture.nowMs);
    one.store.acquire(
      { ...params, request: 3, names: ["both"], maxHoldMs: 900, ttlMs: 2_000 },
      fixture.nowMs,
    );
    one.work();
    one.kill();
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("g")?.lost, []);
    const warned = () => other.effects.filter(({ type }) => type === "expiring").length;
    fixture.pass(590);
    equal(warned(), 0);
    fixture.pass(20);
    equal(warned(), 2);
  },
);

testLocalAndNfs("[I-16] waits from two dead daemons are ordered when they resume on a third", (saves) => {
  using fixture = new StoreFixture();
  const dead = [fixture.daemon(saves), fixture.daemon(saves)];
  const third = fixture.daemon(saves);
  third.grant(1, "EX");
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
    const restart = (...back: string[]) => {
      daemon.kill();
      daemon = fixture.daemon(saves);
      for (const client of back) ok(daemon.adopt(client), client);
    };
    // A daemon that has run for a while.
    for (let lock = 1; lock < 9; lock++) daemon.grant(lock, "EX", { name: "y" + lock });
    daemon.grant(1, "EX", WITH_GRACE);
    daemon.wait(1, "EX", { session: "first", graceMs: GRACE_MS });
    daemon.wait(1, "EX", { session: "second", graceMs: GRACE_MS });
    restart("g", "second");
    daemon.wait(1, "EX", { session: "third", graceMs: GRACE_MS });
    restart("g", "third", "second", "first");
    const { waiting } = nameState(daemon.store.resources, "x", 9, 0);
    deepEqual(waiting.map(({ session }) => session), ["first", "second", "third"]);
  },
);

testLocalAndNfs(
  "[P-40] [P-104] a semaphore is not reported free while a live or dead daemon holds a slot",
  (saves) => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
    const params = { names: ["x"], slots: 3, take: 1 };
    const take = (request: number) => one.grant(request, "EX", { session: "g", graceMs: GRACE_MS, params });
    const [, , token] = [take(1), take(2), take(3)];
    for (const request of [1, 2]) one.release(request, "g");
    fixture.pass(60_000);
    const externalHolders = () => {
      other.store.who("s" as SessionId, 1, "x", fixture.nowMs);
      other.store.explain("s" as SessionId, 2, "x", fixture.nowMs);
      other.work();
      const [who, explained] = other.effects.splice(-2);
      ok(who?.type === "described" && explained?.type === "explained");
      return [who, explained.names[0]!].map((
        { external, externalHolder },
      ) => [external, externalHolder?.slot]);
    };
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]]);
    equal(one.external(), null, "a daemon's own slots are not external");
    other.grant(9, "NL", { session: "here" });
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]], "a local NL lock does not hide the remote slot");
    other.release(9, "here");
    one.kill();
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]]);
    other.grant(10, "EX", { session: "here", params });
    deepEqual(externalHolders(), [["EX", 2], ["EX", 2]], "a local slot does not hide the remote slot");
    const broken = { session: "s" as SessionId, request: 3, name: "x", token, slot: 2, reason: "gone" };
    other.store.break(broken, fixture.nowMs);
    other.work();
    deepEqual(externalHolders(), [[null, undefined], [null, undefined]]);
  },
);

testLocalAndNfs(
  "[P-104] [P-44] a slot restored alongside a plain lock is listed and can be broken",
  (saves) => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    const params = { names: ["x"], slots: 2, take: 1 };
    const take = (request: number) => one.grant(request, "EX", { session: "g", graceMs: GRACE_MS, params });
    const [, token] = [take(1), take(2)];
    one.release(1, "g");
    one.kill();
    const next = fixture.daemon(saves);
    next.grant(1, "NL");
    deepEqual(next.adopt("g")?.lost, []);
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
  const one = fixture.daemon({ saves: true });
  one.store.openSession("g" as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  const params = { session: "g" as SessionId, mode: "EX", waitMs: 0, ttlMs: 1_000 } as const;
  for (const request of [1, 2]) {
    one.store.acquire({ ...params, request, names: ["t"], slots: 2, take: 1 }, fixture.nowMs);
  }
  one.work();
  one.kill();
  fixture.pass(1_001);
  deepEqual(fixture.daemon({ saves: true }).adopt("g")?.lost.map(({ name }) => name), ["t", "t"]);
});

for (const others of [[], ["else"]]) {
  testLocalAndNfs(
    `[I-9] a restored wait ahead of other waiters can cause a deadlock (${others.length} more)`,
    (saves) => {
      using fixture = new StoreFixture();
      const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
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
        one.store.openSession(session as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
      }
      send(one, "d", 1, "EX", "z", "else");
      send(one, "c", 1, "PR", "x");
      send(one, "b", 1, "EX", "y");
      for (const name of others) send(one, "a", 1, "EX", name);
      send(one, "a", 2, "EX", "x");
      send(one, "b", 2, "PR", "x", "z");
      one.kill();
      for (const session of ["d", "c", "b"]) ok(other.adopt(session));
      send(other, "c", 2, "EX", "y");
      // Now a waits for c, c for b, and b behind a.
      ok(other.adopt("a"));
      const refusals = other.effects.filter((effect) => effect.type === "refused");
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
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.grant(1, "EX", WITH_GRACE);
  // A session may have a hundred waits.
  const sessions = Array.from({ length: 54 }, (_, index) => `w${index}` as SessionId);
  for (const session of sessions) {
    one.store.openSession(session, undefined, fixture.nowMs, { graceMs: GRACE_MS });
    const owner = session === sessions.at(-1) ? "o" : undefined;
    for (let request = 1; request <= (owner ? 1 : 100); request++) {
      const mode = request === 1 ? "PR" : "EX";
      one.store.acquire({ session, request, names: ["x"], mode, waitMs: Infinity, owner }, fixture.nowMs);
    }
  }
  one.work();
  one.kill();
  for (const session of ["g", ...sessions]) ok(other.adopt(session));
  fixture.pass(1);
  equal(other.store.waiterCount, 5_301);
});

testLocalAndNfs("[I-9] deadlocks from restored waits get one victim each, resolved in batches", (saves) => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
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
    one.store.openSession(session as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  }
  for (const id of ids) {
    equal(send(one, "a", id, `of-a${id}`)?.type, "granted");
    equal(send(one, waiterOf(id), id, `of-b${id}`)?.type, "granted");
  }
  for (const id of ids) equal(send(one, waiterOf(id), 100 + id, `of-a${id}`), undefined);
  one.kill();
  ok(other.adopt("a"));
  // The daemon does not know this lock's owner yet.
  for (const id of ids) equal(send(other, "a", 100 + id, `of-b${id}`), undefined);
  let clockReads = 0;
  other.runningMs = () => 0.7 * clockReads++;
  for (const session of waiters) ok(other.adopt(session));
  const refusals = () => {
    return ids.map((id) => other.responseTo(100 + id, waiterOf(id))).filter((response) =>
      response?.type === "refused"
    );
  };
  const { length } = refusals();
  other.timers.run(fixture.nowMs);
  const more = refusals().length - length;
  // On NFS the takeover spans several batches.
  ok(length > 0 && (other.pool || (more > 0 && more < waiters.length)), `${length}, then ${more}`);
  fixture.until(() => refusals().length === ids.length, 100);
  deepEqual(refusals().map(({ code }) => code), ids.map(() => "DEADLOCK"));
  for (const id of ids) other.release(id, waiterOf(id));
  fixture.until(() => ids.every((id) => other.holds(100 + id, "a")), 100);
  other.check();
});

testLocalAndNfs("[P-53] a resumed holder gets a yield notice for existing waiters", (saves) => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
  one.grant(1, "PR", WITH_GRACE);
  const params = { names: ["x"], mode: "PR", waitMs: 0, yieldNotice: true } as const;
  one.store.acquire({ session: "g" as SessionId, request: 2, ...params }, fixture.nowMs);
  one.work();
  one.kill();
  other.wait(1, "EX");
  other.wait(2, "EX");
  deepEqual(other.adopt("g")?.lost, []);
  other.store.resendYieldNotices("g" as SessionId);
  const notices = other.effects.filter((effect) => effect.type === "yield");
  deepEqual(notices.map(({ session, lock, by }) => [session, lock, by.session, by.request]), [[
    "g",
    2,
    "s",
    1,
  ]]);
});

Deno.test("[P-53] a resumed holder gets a new yield notice for a waiter on another daemon", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
  one.store.openSession("g" as SessionId, undefined, fixture.nowMs, { graceMs: GRACE_MS });
  const params = { names: ["x"], mode: "EX", waitMs: 0, yieldNotice: true } as const;
  one.store.acquire({ session: "g" as SessionId, request: 1, ...params }, fixture.nowMs);
  other.wait(1, "EX");
  const yields = () => one.effects.filter(({ type }) => type === "yield").length;
  fixture.until(() => yields() === 1, 2_000);
  one.store.resendYieldNotices("g" as SessionId);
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
  const [target, other] = [fixture.path("of-root"), new Uint8Array(32).fill(7)];
  Deno.writeFileSync(target, other);
  Deno.symlinkSync(target, fixture.path(`${PRIVATE_DIRECTORY}/secret`));
  const secret = secretOf(fixture.libc, fixture.directory);
  ok(secret.some((byte) => byte !== 7));
  deepEqual([secretOf(fixture.libc, fixture.directory), Deno.readFileSync(target)], [secret, other]);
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
  for (let limit = 0; !isComplete; limit += STRIDE) {
    using fixture = new StoreFixture();
    const [one, rival] = [fixture.daemon({ saves: true }), fixture.daemon({ saves: true })];
    const tokens = [one.grant(1, "EX", WITH_GRACE), one.grant(2, "PR", { ...WITH_GRACE, name: "y" })];
    one.grant(1, "PR", { name: "y", session: "other", graceMs: GRACE_MS });
    one.wait(3, "PW", { ...WITH_GRACE, name: "y" });
    one.kill();
    let lifetime: ReturnType<typeof crashAfterCalls> | undefined;
    try {
      const successor = fixture.daemon({
        saves: true,
        wrap: (calls) => (lifetime = crashAfterCalls(calls, limit)).calls,
      });
      successor.adopt("g");
      isComplete = true;
      successor.kill();
    } catch (error) {
      ok(lifetime?.isDead, `${error}`);
      fixture.daemons.length = 2;
    }
    equal(rival.refusal(1 + limit, "EX"), "BUSY", `x after ${limit} calls`);
    equal(rival.refusal(1_000 + limit, "EX", { name: "y" }), "BUSY", `y after ${limit} calls`);
    const next = fixture.daemon({ saves: true });
    deepEqual(next.adopt("g")?.lost, [], `after ${limit} calls`);
    deepEqual([next.verified(1, "g"), next.verified(2, "g")], tokens, `after ${limit} calls`);
    deepEqual(next.adopt("other")?.lost, [], `after ${limit} calls`);
    next.release(1, "other");
    next.release(2, "g");
    ok(next.holds(3, "g"), `after ${limit} calls`);
    equal(next.adopt("g"), undefined);
  }
});

Deno.test("[I-1] [I-12] a kill at any call leaves every acknowledged lock protected", () => {
  let isComplete = false;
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
      one.release(2, "g");
      rival.grant(9_000, "EX", { name: "y" });
      rival.release(9_000);
      isComplete = isFull;
      one.kill();
    } catch (error) {
      ok(lifetime?.isDead, `${error}`);
      fixture.daemons.length = 1;
    }
    const names = ["", "x", "y"];
    for (const [lock, mode] of Object.entries(acknowledged)) {
      const name = names[Number(lock)]!;
      const conflicting = MODES.find((other) => !areCompatible(mode, other))!;
      equal(rival.refusal(10_000 + Number(lock), conflicting, { name }), "BUSY", `${name}, ${limit} calls`);
    }
    // A full disk costs the journal, so only the grace marks remain.
    if (room.left === 0) continue;
    const next = fixture.daemon({ saves: true });
    next.adopt("g");
    for (const lock of Object.keys(acknowledged)) {
      ok(next.holds(Number(lock), "g"), `${lock} after ${limit} calls`);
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
    deepEqual(other.adopt("g")?.lost, []);
    equal(third.adopt("g"), undefined);
    other.kill();
    deepEqual(third.adopt("g")?.lost, []);
    equal(third.verified(1, "g"), token);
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
      other.wait(1, requested);
      fixture.until(() => other.holds(1), GRACE_MS + 1_000);
      const lost = third.adopt("g")?.lost;
      deepEqual(lost, [{ lock: 1, name: "x", token, reason: "store" }], `${requested} after ${mode}`);
      ok(third.holds(2, "g"));
      ok(other.verified(1) !== undefined);
    }
  },
);

Deno.test("[I-1] a shared lock is not restored after an intervening exclusive holder", () => {
  for (const mode of ["CR", "CW", "PR", "PW"] as const) {
    for (const [kind, saves] of Object.entries(SAVES)) {
      using fixture = new StoreFixture();
      const one = fixture.daemon(saves);
      const token = one.grant(1, mode, WITH_GRACE);
      one.kill();
      const other = fixture.daemon(saves);
      other.wait(1, "EX");
      fixture.until(() => other.holds(1), GRACE_MS + 1_000);
      other.release(1);
      other.grant(2, mode, { session: "h", graceMs: GRACE_MS });
      deepEqual(other.adopt("g")?.lost, [{ lock: 1, name: "x", token, reason: "store" }], `${mode} ${kind}`);
    }
  }
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[I-18] an NL grant after a restart does not prevent restoring a lock (${kind})`, () => {
    for (const isBefore of [true, false]) {
      using fixture = new StoreFixture();
      const one = fixture.daemon(saves);
      const token = one.grant(1, "EX", WITH_GRACE);
      one.kill();
      fixture.pass(1_000);
      const other = fixture.daemon(saves);
      if (isBefore) other.grant(1, "NL");
      deepEqual(other.adopt("g")?.lost, [], `NL before: ${isBefore}`);
      if (!isBefore) other.grant(1, "NL");
      equal(other.verified(1, "g"), token, `NL before: ${isBefore}`);
      other.release(1, "g");
      ok(other.grant(2, "EX") > token);
    }
  });
}

Deno.test("[I-12] a name is not granted while a slow NFS server delays restoring its lock", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  const token = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const responses: unknown[] = [];
  const send = () =>
    other.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, (found) => responses.push(found));
  send();
  // The session has been found, and its lock is still being restored.
  for (let step = 0; step < 2; step++) {
    other.pool?.work();
    other.store.tick(fixture.nowMs);
  }
  equal(other.refusal(1, "EX"), "BUSY");
  deepEqual(responses.length, 1);
  equal(other.verified(1, "g"), token);
});

Deno.test("[I-18] on NFS, a shared lock is restored while a local writer is requesting its name", () => {
  using fixture = new StoreFixture();
  const [one, third, other] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  third.grant(1, "PR");
  const token = one.grant(1, "PR", WITH_GRACE);
  one.kill();
  const session = "w" as SessionId;
  other.store.openSession(session, undefined, fixture.nowMs, {});
  other.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
  // The writer's request arrives between the session's lookup and its takeover.
  other.pool?.work();
  other.store.tick(fixture.nowMs);
  other.store.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: Infinity }, fixture.nowMs);
  other.work();
  equal(other.verified(1, "g"), token);
  other.release(1, "g");
  third.release(1);
  fixture.until(() => other.holds(1, "w"), 2 * GRACE_MS);
});

Deno.test("[I-18] on NFS, a lock survives repeated crashes during takeover", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(SAVES.NFS);
  const token = one.grant(1, "EX", WITH_GRACE);
  one.kill();
  for (let deaths = 0; deaths < 2; deaths++) {
    const next = fixture.daemon(SAVES.NFS);
    next.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
    // The session has been found and copied to the new journal.
    for (let step = 0; step < 2; step++) {
      next.pool?.work();
      next.store.tick(fixture.nowMs);
    }
    next.kill();
  }
  const last = fixture.daemon(SAVES.NFS);
  deepEqual(last.adopt("g")?.lost, []);
  equal(last.verified(1, "g"), token);
});

/** Renews the first lock of the session that has a grace period. */
function renew(fixture: StoreFixture, daemon: FixtureDaemon, ttlMs: number): void {
  daemon.store.renew({ session: "g" as SessionId, request: 2, lock: 1, ttlMs }, fixture.nowMs);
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
    const [first, next] = ["g", "next"] as [SessionId, SessionId];
    one.grant(1, "EX", WITH_GRACE);
    one.grant(1, "EX", { ...WITH_GRACE, session: next, name: "y" });
    if (hasWaited) one.wait(2, "EX", { session: next });
    killAt(fixture, one, "granted", () => {
      one.store.release({ session: first, request: 2, lock: 1 }, fixture.nowMs);
      if (hasWaited) return;
      one.store.acquire({ session: next, request: 2, names: ["x"], mode: "EX", waitMs: 0 }, fixture.nowMs);
    });
    for (const session of [first, next]) ok(other.adopt(session));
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
    two.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
  });
  ok(last.adopt("g"));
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
    if (change === "ttl") killAt(fixture, one, "renewed", () => renew(fixture, one, 60_000));
    else killAt(fixture, one, "converted", () => convert(fixture, one, 1, "EX"));
    ok(other.adopt("g"));
    equal(other.store.lockCount, 0, change);
    ok(measureWaitMs(fixture, other, 1, "PR") >= GRACE_MS, change);
  }
});

Deno.test("[I-12] on NFS, a renewal during a partition survives a crash, but raising the TTL is refused", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  one.grant(1, "EX", WITH_GRACE);
  renew(fixture, one, 3_000);
  one.work();
  one.pool!.cutOff = true;
  renew(fixture, one, 60_000);
  fixture.pass(1_000);
  renew(fixture, one, 3_000);
  deepEqual(one.effects.slice(-2).map((effect) => "code" in effect ? effect.code : effect.type), [
    "STORE_UNAVAILABLE",
    "renewed",
  ]);
  one.kill();
  deepEqual(other.adopt("g")?.lost, []);
  equal(measureWaitMs(fixture, other, 1, "EX"), 3_000);
});

Deno.test("[I-18] on NFS, a clean shutdown preserves a lock as last acknowledged", async () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  one.grant(1, "EX", WITH_GRACE);
  renew(fixture, one, 3_000);
  one.work();
  renew(fixture, one, 60_000);
  fixture.nowMs += 2_000;
  await one.store.close();
  one.kill();
  deepEqual(other.adopt("g")?.lost, []);
  // The clock of the second daemon is a millisecond ahead.
  equal(measureWaitMs(fixture, other, 1, "EX"), 999);
});

Deno.test("[I-1] on NFS, a reassigned lock is not restored alongside its successor", () => {
  using fixture = new StoreFixture();
  const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  two.wait(1, "EX", { ...WITH_GRACE, session: "next" });
  fixture.until(() => two.holds(1, "next"), 2 * GRACE_MS);
  two.kill();
  last.store.adoptSession("next" as SessionId, { isAuthentic: () => true }, () => {});
  deepEqual(last.adopt("g")?.lost?.map(({ reason }) => reason), ["store"]);
  ok(last.holds(1, "next"));
});

Deno.test("[I-18] on NFS, a session survives a shutdown during its takeover", async () => {
  for (const steps of [1, 2]) {
    using fixture = new StoreFixture();
    const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    two.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
    for (let step = 0; step < steps; step++) {
      two.pool?.work();
      two.store.tick(fixture.nowMs);
    }
    await two.store.close();
    two.kill();
    deepEqual(last.adopt("g")?.lost, []);
    equal(last.verified(1, "g"), token);
  }
});

Deno.test("on NFS, a daemon survives a ledger failure during a takeover", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(SAVES.NFS);
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const wrap = (calls: FileCalls): FileCalls => ({
    ...forwarded(calls),
    open: (path, mode) => path.endsWith("/ledger") ? -ERRNO.EIO : calls.open(path, mode),
  });
  const other = fixture.daemon({ ...SAVES.NFS, wrap });
  const reasons: string[] = [];
  other.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, (adopted) => {
    if (adopted && "lost" in adopted) reasons.push(...adopted.lost?.map(({ reason }) => reason) ?? []);
  });
  fixture.pass(GRACE_MS);
  deepEqual(reasons, ["store"]);
  ok(measureWaitMs(fixture, fixture.daemon(SAVES.NFS), 1, "EX") >= GRACE_MS);
});

Deno.test("[I-18] on NFS, a lock is restored despite a briefly locked or failing file", () => {
  for (const fault of ["locked", "/x.lck", "/ledger"]) {
    using fixture = new StoreFixture();
    const one = fixture.daemon(SAVES.NFS);
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    const fd = fixture.libc.open(fixture.path("x.lck"), "existing");
    if (fault === "locked") fixture.libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
    const wrap = (calls: FileCalls): FileCalls => ({
      ...forwarded(calls),
      open: (path, mode) => fixture.nowMs === 0 && path.endsWith(fault) ? -ERRNO.EIO : calls.open(path, mode),
    });
    const other = fixture.daemon({ ...SAVES.NFS, wrap });
    other.adopt("g");
    fixture.libc.close(fd);
    fixture.until(() => other.holds(1, "g"), GRACE_MS);
    equal(other.verified(1, "g"), token, fault);
  }
});

testLocalAndNfs(
  "[I-18] a journal replaced while being opened is not mistaken for a dead daemon's",
  (saves) => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, "EX", WITH_GRACE);
    const wrap = (calls: FileCalls): FileCalls => ({
      ...forwarded(calls),
      open: (path, mode) => {
        const fd = calls.open(path, mode);
        if (path.includes("/journal-") && mode === "existing" && fixture.nowMs === 0) {
          // A clock step triggers a journal rewrite.
          fixture.wallOffsetMs += 5_000;
          one.work();
        }
        return fd;
      },
    });
    const other = fixture.daemon({ ...saves, wrap });
    other.store.list("s" as SessionId, 1, { prefix: "", after: "", limit: 1, isVisible: () => true });
    other.pool?.work();
    fixture.pass(1);
    one.release(1, "g");
    const token = one.grant(1, "EX", { ...WITH_GRACE, session: "next" });
    one.kill();
    other.adopt("g");
    ok(!other.holds(1, "g"));
    other.adopt("next");
    equal(other.verified(1, "next"), token);
  },
);

testLocalAndNfs("[I-18] a session with a temporarily unreadable journal is not reported as gone", (saves) => {
  for (const kind of ["read", "status", "conflicting"] as const) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
    fixture.pass(1);
    one.grant(1, "EX", WITH_GRACE);
    one.kill();
    other.calls.fail({ kind, errno: ERRNO.EIO, times: Infinity });
    deepEqual([other.adopt("g"), other.adoptFault], [undefined, "STORE_UNAVAILABLE"], kind);
    other.calls.heal();
    fixture.pass(1_000);
    deepEqual(other.adopt("g")?.lost, [], kind);
  }
});

Deno.test("[I-1] on NFS, an outdated journal that cannot be deleted does not revive a released lock", () => {
  for (const [outageMs, afterMs] of [[0, 0], [2_000, 2_000]] as const) {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    fixture.pass(1);
    one.grant(1, "PR", WITH_GRACE);
    one.calls.fail({ errno: ERRNO.EACCES, times: Infinity });
    one.release(1, "g");
    fixture.pass(outageMs);
    one.calls.heal();
    fixture.pass(afterMs);
    one.acquire(1, "EX", { ...WITH_GRACE, session: "next", waitMs: Infinity });
    fixture.until(() => one.holds(1, "next"), 2 * GRACE_MS + 2_000);
    one.kill();
    other.adopt("g");
    ok(!other.holds(1, "g"), `after ${outageMs} ms`);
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
      two.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
      for (let step = 0; step < steps; step++) {
        two.pool?.work();
        two.store.tick(fixture.nowMs);
      }
      two.kill();
      const adopted = last.adopt("g");
      ok(!last.holds(1, "g"), `${mode} after ${steps} steps`);
      if (steps === 7) deepEqual(adopted?.lost, [], "no journal has the lost lock");
    }
  }
});

Deno.test("[I-18] on NFS, a journal rewrite keeps a session that is being taken over", () => {
  using fixture = new StoreFixture();
  const [one, two, last] = [1, 2, 3].map(() => fixture.daemon(SAVES.NFS)) as Trio;
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  two.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, () => {});
  two.pool?.work();
  two.store.tick(fixture.nowMs);
  fixture.wallOffsetMs += 5_000;
  two.store.commit();
  two.pool?.work();
  two.kill();
  deepEqual(last.adopt("g")?.lost, []);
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
  const [{ store }, session] = [daemon, "g" as SessionId];
  daemon.grant(1, "EX", { ...WITH_GRACE, name: "b" });
  daemon.setValue(1, "old", "g");
  daemon.acquireAll(1, ["b", "f"], Infinity);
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
    const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
    other.grant(1, "EX", WITH_GRACE);
    one.acquireAll(1, ["a", "x"], Infinity, WITH_GRACE);
    for (let step = 0; step < steps; step++) {
      one.store.tick(fixture.nowMs += 100);
      one.store.commit();
      one.pool?.work();
    }
    one.kill();
    other.adopt();
    deepEqual(other.store.holdingsOf("s" as SessionId).waiting, [1]);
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
    deepEqual(to.adopt("g")?.lost, []);
    equal(to.verified(1, "g"), token);
  });
}

testLocalAndNfs("[I-18] an idle daemon warns once and repairs its journal when there is space", (saves) => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(saves), fixture.daemon(saves)];
  const token = one.grant(1, "EX", WITH_GRACE);
  one.calls.fail({ kind: "write", times: Infinity, errno: ERRNO.ENOSPC });
  one.wait(2, "EX", WITH_GRACE);
  fixture.pass(FIXTURE_NFS_LEASE_MS);
  one.calls.heal();
  fixture.pass(1_000);
  equal(one.reports.filter((event) => event === "store.journal_write_failed").length, 1);
  one.kill();
  deepEqual(other.adopt("g")?.lost, []);
  equal(other.verified(1, "g"), token);
});

testLocalAndNfs("an unwritable journal causes a health warning until it is repaired", (saves) => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(saves);
  daemon.grant(1, "EX", WITH_GRACE);
  daemon.calls.fail({ kind: "write", times: Infinity, errno: ERRNO.ENOSPC });
  daemon.wait(2, "EX", WITH_GRACE);
  fixture.pass(2_000);
  ok(daemon.store.problem?.includes("journal"));
  daemon.calls.heal();
  fixture.pass(1_000);
  equal(daemon.store.problem, undefined);
});

Deno.test("[I-18] on NFS, a resume with a wrong secret does not block a valid resume", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  other.store.adoptSession("g" as SessionId, { isAuthentic: () => false }, () => {});
  deepEqual(other.adopt("g")?.lost, []);
});

Deno.test("on NFS, a session cannot be resumed twice concurrently", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(SAVES.NFS), fixture.daemon(SAVES.NFS)];
  one.grant(1, "EX", WITH_GRACE);
  one.kill();
  const responses: ("code" | "adopted" | "none")[] = [];
  const send = () =>
    other.store.adoptSession("g" as SessionId, { isAuthentic: () => true }, (found) => {
      if (!found) responses.push("none");
      else responses.push("code" in found ? "code" : "adopted");
    });
  send();
  send();
  other.work();
  deepEqual(responses, ["code", "adopted"]);
});

for (const [kind, saves] of Object.entries(SAVES)) {
  Deno.test(`[P-25] [P-59] a grant replayed after a restart includes the name's value (${kind})`, () => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, "EX", WITH_GRACE);
    one.setValue(1, "page 7", "g");
    one.release(1, "g");
    one.grant(2, "EX", WITH_GRACE);
    one.kill();
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("g")?.lost, []);
    const again = other.acquire(2, "EX", { session: "g" });
    ok(again?.type === "granted");
    deepEqual(again.fenced[0].value, { text: "page 7", valid: true });
  });
}

testLocalAndNfs(
  "[P-59] a convert replayed after a restart returns the value that its holder set",
  (saves) => {
    using fixture = new StoreFixture();
    const one = fixture.daemon(saves);
    one.grant(1, "PW", WITH_GRACE);
    one.setValue(1, "own", "g");
    const convert = { session: "g" as SessionId, request: 2, lock: 1, mode: "EX", waitMs: 0 } as const;
    one.store.convert(convert, fixture.nowMs);
    one.work();
    one.kill();
    const other = fixture.daemon(saves);
    deepEqual(other.adopt("g")?.lost, []);
    other.store.convert(convert, fixture.nowMs);
    other.work();
    deepEqual(other.effects.find((effect) => effect.type === "converted")?.value, {
      text: "own",
      valid: true,
    });
  },
);

/** The ways in which request 2 of session g can finish. Another session holds the name "taken". */
const ENDS: Readonly<Record<string, (daemon: FixtureDaemon, fixture: StoreFixture) => void>> = {
  released(daemon) {
    daemon.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    daemon.release(2, "g");
  },
  "cancelled in the batch of its arrival"(daemon, { nowMs }) {
    const session = "g" as SessionId;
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
            if (isRewritten) fixture.wallOffsetMs += 5_000;
            daemon.work();
            daemon.kill();
            daemon = fixture.daemon(saves);
            deepEqual(daemon.adopt("g")?.lost, []);
          }
          equal(daemon.refusal(2, "EX", { session: "g", name: "y" }), "NOT_HELD", how);
          daemon.grant(3, "EX", { session: "g", name: "y" });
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
      deepEqual(next.adopt("g")?.lost, []);
      equal(next.verified(1, "g"), token);
    }
  },
);

Deno.test("[I-12] [I-18] a lock survives a fatal disk failure at any write of its resume", () => {
  for (let failing = 1, isDone = false; !isDone; failing++) {
    using fixture = new StoreFixture();
    const first = fixture.daemon({ saves: true });
    const token = first.grant(1, "EX", WITH_GRACE);
    first.kill();
    let [writes, hasEnded] = [0, false];
    const second = fixture.daemon({ saves: true, onBroken: () => hasEnded = true });
    const write = second.calls.write.bind(second.calls);
    const own = second.calls.openDescriptors.filter((fd) =>
      Deno.readLinkSync(`/proc/self/fd/${fd}`).includes("journal-") &&
      !Deno.readTextFileSync(`/proc/self/fd/${fd}`).includes('"g"')
    );
    second.calls.write = (fd, ...rest) =>
      hasEnded || (own.includes(fd) && ++writes >= failing) ? -ERRNO.EIO : write(fd, ...rest);
    second.calls.unlink = () => -ERRNO.EIO;
    second.adopt("g");
    second.kill();
    isDone = writes < failing;
    const third = fixture.daemon({ saves: true });
    equal(third.refusal(1, "EX"), "BUSY", `write ${failing}`);
    deepEqual(third.adopt("g")?.lost, []);
    equal(third.verified(1, "g"), token);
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
    for (let stallAt = 0, count = 1; stallAt < count; stallAt++) {
      using fixture = new StoreFixture();
      let before = () => {};
      const slow = fixture.daemon({
        saves: true,
        wrap: (calls) => withOwnDescriptors(calls, () => before()),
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
      count = 0;
      before = () => {
        if (count++ !== stallAt) return;
        fixture.nowMs += 61_000;
        second.adopt("none");
        held = names.filter((name, at) =>
          second.acquire(1 + at, "EX", { ...WITH_GRACE, session: "h", name })?.type === "granted"
        );
        second.kill();
      };
      const session = "s" as SessionId;
      slow.store.openSession(session);
      if (work === "resume") slow.adopt("g");
      else slow.store.break({ session, request: 1, name: "x", token, reason: "stuck" }, fixture.nowMs);
      before = () => {};
      const next = fixture.daemon({ saves: true });
      for (const [at, name] of held.entries()) {
        equal(next.acquire(1 + at, "EX", { name })?.type, "refused", `${name}, call ${stallAt}`);
      }
    }
  });
}

Deno.test("[I-18] a daemon stalled during startup avoids the cell of one that started and died meanwhile", () => {
  using fixture = new StoreFixture();
  const stall = () => {
    if (fixture.daemons.length > 0) return;
    const other = fixture.daemon({ saves: true });
    other.grant(1, "PR", WITH_GRACE);
    // The clock picks the same cell.
    fixture.nowMs += 100 * MARK_CELLS;
    other.kill();
  };
  const slow = fixture.daemon({ saves: true, wrap: (calls) => withOwnDescriptors(calls, stall) });
  deepEqual(slow.adopt("g")?.lost, []);
});
