/**
 * The lock file cache: limits, removal, and interference from other programs.
 *
 * @module
 */
import fc from "fast-check";
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { lockNameFault } from "../../../../../client/protocol/names.ts";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { LOCK_TO_END, LOCK_WRITE } from "../../../../../ffi/file_calls.ts";
import {
  CLEANUP_INTERVAL_MS,
  IDLE_FILE_MS,
  SWEEP_INTERVAL_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { PRIVATE_DIRECTORY } from "../../../../../server/store/directory/private_directory.ts";
import {
  type ByteRange,
  FIELD,
  FIELD_END,
  FIELD_LENGTH,
  lockRange,
} from "../../../../../server/store/directory/lock_files.ts";
import {
  FILE_NAME_BYTES_MAX,
  lockFileName,
  lockNameOf,
} from "../../../../../server/store/directory/file_names.ts";
import { NOTE_TEXT_AT } from "../../../../../server/store/directory/notes.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { FaultyFiles } from "../../../../support/faulty_files.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";
import { ANY_NAME } from "../../../../support/any_text.ts";

/** The ledger uses one descriptor. */
const openFiles = (daemon: FixtureDaemon) => daemon.calls.openDescriptors.length - 1;

/** Longer than any idle file stays open. */
const LONG_MS = IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;

function refusalText(daemon: FixtureDaemon, request: number): string {
  const response = daemon.responseTo(request);
  ok(response?.type === "refused");
  return `${response.code}: ${response.message}`;
}

Deno.test("a lock file is created on demand, reused, and removed after the idle timeout", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  daemon.grant(1, "EX");
  deepEqual(fixture.lockFiles(), ["x.lck"]);
  fixture.pass(LONG_MS);
  equal(openFiles(daemon), 1, "a held file stays open");
  daemon.release(1);
  fixture.pass(IDLE_FILE_MS - CLEANUP_INTERVAL_MS);
  equal(openFiles(daemon), 1);
  fixture.pass(3 * CLEANUP_INTERVAL_MS);
  equal(openFiles(daemon), 0);
  deepEqual(fixture.lockFiles(), []);
  equal(daemon.nextDueMs, SWEEP_INTERVAL_MS, "nothing is due but the next sweep");
});

Deno.test("the sweep removes a killed daemon's files unless they are still needed", () => {
  using fixture = new StoreFixture();
  const killed = fixture.daemon();
  // Only "idle" can go at once. The others have a new holder, a value, a mark or foreign content.
  killed.grant(1, "EX", { name: "idle" });
  killed.release(1);
  killed.grant(2, "EX", { name: "held" });
  killed.grant(3, "EX", { name: "valued" });
  killed.setValue(3, "kept");
  killed.grant(4, "EX", { name: "a/graced", session: "g", graceMs: 60_000 });
  killed.kill();
  Deno.writeTextFileSync(fixture.path("foreign.lck"), "4711\n");
  const [next, other] = [fixture.daemon(), fixture.daemon()];
  other.grant(1, "CR", { name: "held" });
  fixture.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), ["a%2Fgraced.lck", "foreign.lck", "held.lck", "valued.lck"]);
  equal(next.refusal(1, "EX", { name: "a/graced" }), "BUSY");
  fixture.pass(60_000 + LONG_MS);
  deepEqual(fixture.lockFiles(), ["foreign.lck", "held.lck", "valued.lck"]);
  equal(openFiles(next), 0);
  equal(next.nextDueMs, SWEEP_INTERVAL_MS);
});

for (const isFull of [false, true]) {
  const when = isFull ? "when the disk is full" : "within an hour";
  Deno.test(`the sweep removes files whose clients never resumed: ${when}`, () => {
    using fixture = new StoreFixture();
    const killed = fixture.daemon({ saves: true });
    killed.grant(1, "EX", { graceMs: 5_000 });
    killed.kill();
    const next = fixture.daemon({ saves: true });
    fixture.pass(6_000);
    deepEqual(fixture.lockFiles(), ["x.lck"]);
    if (isFull) {
      next.calls.fail({ kind: "open", errno: ERRNO.ENOSPC });
      equal(next.refusal(1, "EX", { name: "new" }), "STORE_UNAVAILABLE");
      next.calls.heal();
    } else fixture.nowMs += SWEEP_INTERVAL_MS;
    fixture.pass(2 * CLEANUP_INTERVAL_MS);
    deepEqual(fixture.lockFiles(), []);
  });
}

Deno.test("the sweep removes a hashed file once its daemon's journal is gone", () => {
  using fixture = new StoreFixture();
  // Escaping the colons makes the file name too long, so it is hashed.
  const name = "a".padEnd(200, ":");
  const killed = fixture.daemon({ saves: true });
  killed.grant(1, "EX", { name, graceMs: 5_000 });
  killed.kill();
  fixture.daemon({ saves: true });
  fixture.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), [lockFileName(name)]);
  // The journal expires, and the next daemon to start deletes it.
  fixture.nowMs += 100_000;
  fixture.daemon({ saves: true });
  fixture.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), []);
});

Deno.test("the sweep reads a large directory in batches", () => {
  using fixture = new StoreFixture();
  const killed = fixture.daemon();
  for (let id = 1; id <= 700; id++) killed.grant(id, "EX", { name: `n${id}` });
  killed.kill();
  const list = fixture.libc.list.bind(fixture.libc);
  let entriesRead = 0;
  fixture.libc.list = function* (directory) {
    for (const name of list(directory)) yield (entriesRead++, name);
  };
  fixture.daemon();
  // Startup reads only the first batch.
  equal(entriesRead, 256);
  fixture.pass(LONG_MS);
  deepEqual(fixture.lockFiles(), []);
});

Deno.test("the sweep removes the files of overlong names", () => {
  using fixture = new StoreFixture();
  const killed = fixture.daemon();
  const overlongName = (suffix: string) => "@".repeat(190) + suffix;
  killed.grant(1, "EX", { name: overlongName("idle") });
  killed.grant(2, "EX", { name: overlongName("valued") });
  killed.setValue(2, "kept");
  killed.grant(3, "EX", { name: overlongName("graced"), session: "g", graceMs: 60_000 });
  killed.grant(4, "EX", { name: overlongName("held") });
  killed.kill();
  const next = fixture.daemon();
  next.grant(1, "EX", { name: overlongName("held") });
  fixture.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(
    fixture.lockFiles(),
    ["valued", "graced", "held"].map((suffix) => lockFileName(overlongName(suffix))).sort(),
  );
  equal(next.refusal(2, "EX", { name: overlongName("graced") }), "BUSY");
});

Deno.test("[P-59] a lock file can be removed again after its value is cleared", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  for (const [lock, value] of [[1, "kept"], [3, ""]] as const) {
    daemon.grant(lock, "EX");
    daemon.setValue(lock, value);
    daemon.release(lock);
    fixture.pass(LONG_MS);
    deepEqual(fixture.lockFiles(), value === "" ? [] : ["x.lck"]);
  }
});

/** Makes the creation of a file fail while the directory has `filesMax` lock files. */
function limitFiles(
  fixture: StoreFixture,
  { calls }: FixtureDaemon,
  filesMax: number,
  errno: number = ERRNO.ENOSPC,
): void {
  calls.open = (path, mode) =>
    mode !== "existing" && fixture.lockFiles().length >= filesMax
      ? -errno
      : FaultyFiles.prototype.open.call(calls, path, mode);
}

Deno.test("idle files are evicted when inodes run out", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(1);
  daemon.release(2);
  // The directory is full, but the idle files of a and b can make room.
  limitFiles(fixture, daemon, 3);
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(fixture.lockFiles(), ["c.lck", "d.lck"]);
  // With nothing left to evict, requests are refused and the store reports a problem.
  limitFiles(fixture, daemon, 0);
  daemon.refusal(5, "EX", { name: "e" });
  match(refusalText(daemon, 5), /^STORE_UNAVAILABLE: .*ENOSPC/);
  match(daemon.store.problem ?? "", /could not be written: .*ENOSPC/);
  limitFiles(fixture, daemon, 0, ERRNO.EROFS);
  daemon.refusal(6, "EX", { name: "e" });
  match(daemon.store.problem ?? "", /could not be written: .*EROFS/);
  limitFiles(fixture, daemon, Infinity);
  daemon.grant(7, "EX", { name: "e" });
  equal(daemon.store.problem, undefined);
});

Deno.test("idle files are evicted when disk space runs out", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(1);
  daemon.release(2);
  daemon.calls.fail({ kind: "write", errno: ERRNO.ENOSPC });
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(fixture.lockFiles(), ["c.lck", "d.lck"]);
});

for (const options of [{}, { keepFiles: true }, { over: "nfs" }] as const) {
  Deno.test(`a full disk causes a health warning while existing names still work (${JSON.stringify(options)})`, () => {
    for (const kind of ["open", "write"] as const) {
      using fixture = new StoreFixture();
      const daemon = fixture.daemon(options);
      daemon.grant(1, "CR");
      equal(daemon.store.problem, undefined);
      if (kind === "open") limitFiles(fixture, daemon, 0);
      else daemon.calls.fail({ kind, times: Infinity, errno: ERRNO.ENOSPC });
      equal(daemon.refusal(2, "EX", { name: "new" }), "STORE_UNAVAILABLE");
      daemon.calls.heal();
      limitFiles(fixture, daemon, Infinity);
      // A grant on a file that is already open does not clear the warning.
      daemon.grant(3, "CR");
      match(daemon.store.problem ?? "", /was refused.* its file could not be/, kind);
      daemon.grant(4, "EX", { name: "new" });
      fixture.nowMs += 60_000;
      equal(daemon.store.problem, undefined);
    }
  });
}

Deno.test("an inaccessible file causes a health warning until it is fixed", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  equal(daemon.store.problem, undefined);
  Deno.writeTextFileSync(fixture.path("x.lck"), "");
  daemon.calls.fail({ kind: "open", errno: ERRNO.EACCES, times: Infinity });
  daemon.refusal(1, "EX");
  match(refusalText(daemon, 1), /^STORE_UNAVAILABLE: .*EACCES/);
  match(daemon.store.problem ?? "", /^Permission denied for 1 lock file.*chown/);
  daemon.calls.heal();
  equal(daemon.store.problem, undefined);
  daemon.grant(2, "EX");
});

Deno.test("idle files above idleFilesMax are closed, least recently used first", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ idleFilesMax: 2 });
  ["a", "b", "c", "d"].forEach((name, index) => {
    daemon.grant(index + 1, "EX", { name });
    daemon.release(index + 1);
    fixture.pass(1);
  });
  fixture.pass(CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), ["c.lck", "d.lck"]);
});

Deno.test("keepFiles closes idle files without removing them", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ keepFiles: true });
  daemon.grant(1, "EX");
  daemon.release(1);
  fixture.pass(LONG_MS);
  equal(openFiles(daemon), 0);
  deepEqual(fixture.lockFiles(), ["x.lck"]);
  daemon.close();
  deepEqual(fixture.lockFiles(), ["x.lck"]);
});

Deno.test("[P-29] LIMIT at the lock file limit, without affecting existing locks", () => {
  using fixture = new StoreFixture();
  const [daemon, other] = [fixture.daemon({ lockFilesMax: 3 }), fixture.daemon()];
  // Two held names and one awaited name use all three files.
  daemon.grant(1, "EX", { name: "a" });
  daemon.grant(2, "EX", { name: "b" });
  other.grant(1, "EX", { name: "c" });
  daemon.wait(3, "EX", { name: "c" });
  equal(daemon.refusal(4, "EX", { name: "d" }), "LIMIT");
  equal(daemon.refusal(5, "EX", { name: "d", waitMs: Infinity }), "LIMIT");
  match(refusalText(daemon, 5), /lockFilesMax/);
  daemon.wait(6, "PR", { name: "a" });
  equal(other.refusal(2, "EX", { name: "a" }), "BUSY");
  other.release(1);
  fixture.until(() => daemon.holds(3), 100);
  daemon.release(2);
  daemon.grant(7, "EX", { name: "d" }); // the idle file of b makes room
  equal(openFiles(daemon), 3);
  deepEqual(fixture.lockFiles(), ["a.lck", "c.lck", "d.lck"]);
  daemon.check();
});

Deno.test("[P-29] LIMIT when the process has no descriptor left, and idle files are closed first", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(2);
  // Closing the idle file of b frees a descriptor.
  limitFiles(fixture, daemon, 3, ERRNO.EMFILE);
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(fixture.lockFiles(), ["a.lck", "c.lck", "d.lck"]);
  limitFiles(fixture, daemon, Infinity);
  // Now no idle file is left to close.
  daemon.calls.fail({ errno: ERRNO.EMFILE, kind: "open", times: Infinity });
  equal(daemon.refusal(5, "EX", { name: "e" }), "LIMIT");
  match(refusalText(daemon, 5), /too many open files \(EMFILE\)/);
  daemon.calls.heal();
  daemon.grant(6, "EX", { name: "e" });
});

Deno.test("after all stores are closed no lock file and no descriptor is left", () => {
  using fixture = new StoreFixture();
  const daemons = [fixture.daemon(), fixture.daemon(), fixture.daemon()];
  // Each daemon has a shared lock, an exclusive lock, a waiter and an idle file.
  daemons.forEach((daemon, index) => {
    daemon.grant(1, "PR", { name: "shared" });
    daemon.grant(2, "EX", { name: `own${index}` });
    daemon.acquire(3, "EX", { name: "own0", waitMs: Infinity });
    daemon.grant(4, "CR", { name: "idle" });
    daemon.release(4);
  });
  fixture.pass(30);
  for (const daemon of daemons) daemon.close();
  deepEqual(fixture.lockFiles(), []);
  deepEqual(daemons.map((daemon) => daemon.calls.openDescriptors), [[], [], []]);
});

Deno.test("a file created by one daemon and first used by another is eventually removed", () => {
  using fixture = new StoreFixture();
  const [creator, user] = [fixture.daemon(), fixture.daemon()];
  let used = false;
  // The other daemon runs between the file's creation and its first kernel lock.
  const { tryLock } = fixture.libc;
  fixture.libc.tryLock = (...args) => {
    fixture.libc.tryLock = tryLock;
    user.grant(1, "EX");
    used = true;
    return fixture.libc.tryLock(...args);
  };
  equal(creator.refusal(1, "EX"), "BUSY");
  ok(used);
  user.release(1);
  fixture.pass(LONG_MS);
  deepEqual(fixture.lockFiles(), []);
});

Deno.test("STORE_UNAVAILABLE for a name whose file is a directory, a link or a pipe, until it is gone", () => {
  for (const obstacle of ["directory", "link", "dangling link", "pipe"] as const) {
    using fixture = new StoreFixture();
    const path = fixture.path("x.lck");
    const target = fixture.path(".distrilock/target");
    if (obstacle === "directory") Deno.mkdirSync(path);
    else if (obstacle === "pipe") new Deno.Command("mkfifo", { args: [path] }).outputSync();
    else {
      if (obstacle === "link") Deno.writeTextFileSync(target, "precious");
      Deno.symlinkSync(target, path);
    }
    const daemon = fixture.daemon();
    equal(daemon.refusal(1, "EX"), "STORE_UNAVAILABLE", obstacle);
    match(refusalText(daemon, 1), /Cannot (open|use) .*x\.lck: /);
    equal(daemon.refusal(2, "EX", { waitMs: Infinity }), "STORE_UNAVAILABLE", obstacle);
    daemon.grant(3, "EX", { name: "y" });
    equal(openFiles(daemon), 1, "only the file of y is open");
    fixture.pass(LONG_MS);
    deepEqual(fixture.lockFiles(), ["x.lck", "y.lck"], "the obstacle is not removed");
    if (obstacle === "link") equal(Deno.readTextFileSync(target), "precious");
    Deno.removeSync(path);
    daemon.grant(4, "EX");
  }
});

Deno.test("[P-50] replacing a held lock file loses the lock and refuses its waiters", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon();
  daemon.grant(1, "EX");
  daemon.wait(2, "EX");
  Deno.removeSync(fixture.path("x.lck"));
  Deno.mkdirSync(fixture.path("x.lck"));
  fixture.pass(CLEANUP_INTERVAL_MS + 1);
  ok(daemon.effects.some((effect) => effect.type === "lost"));
  match(refusalText(daemon, 2), /^STORE_UNAVAILABLE: Cannot /);
  Deno.removeSync(fixture.path("x.lck"));
  daemon.grant(3, "EX");
  daemon.check();
});

Deno.test("a file with foreign content does not count as locked and is never removed", () => {
  for (
    const content of ["", "4711\n", "x".repeat(5_000), "\0".repeat(64), "T0000000000000001 EX d deadbeef\n"]
  ) {
    using fixture = new StoreFixture();
    Deno.writeTextFileSync(fixture.path("x.lck"), content);
    const [daemon, other] = [fixture.daemon({ idleFilesMax: 0 }), fixture.daemon({ idleFilesMax: 0 })];
    const token = daemon.grant(1, "EX");
    daemon.release(1);
    ok(other.grant(1, "PR") > token);
    other.release(1);
    fixture.pass(LONG_MS);
    deepEqual(fixture.lockFiles(), ["x.lck"], JSON.stringify(content));
    for (const one of [daemon, other]) one.close();
    deepEqual(fixture.lockFiles(), ["x.lck"]);
  }
});

Deno.test("a lock file that another program locks is not removed from under it", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ idleFilesMax: 0 });
  daemon.grant(1, "EX");
  daemon.release(1);
  const fd = fixture.libc.open(fixture.path("x.lck"), "existing");
  equal(fixture.libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  fixture.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), ["x.lck"]);
  fixture.libc.close(fd);
});

Deno.test("a hard-linked or replaced lock file is not removed", () => {
  for (const links of [1, 2]) {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon();
    daemon.grant(1, "EX");
    daemon.release(1);
    // The open file either has two links, or has one while another file has taken its path.
    Deno.linkSync(fixture.path("x.lck"), fixture.path("second"));
    if (links === 1) {
      Deno.removeSync(fixture.path("x.lck"));
      Deno.writeTextFileSync(fixture.path("x.lck"), "somebody else's");
    }
    daemon.close();
    deepEqual(fixture.lockFiles(), ["second", "x.lck"]);
  }
});

Deno.test("no holder note is written through the descriptor of a file that was closed", () => {
  using fixture = new StoreFixture();
  const [daemon, other] = [fixture.daemon({ lockFilesMax: 2 }), fixture.daemon()];
  const token = other.grant(1, "EX", { name: "z" });
  fixture.pass(100);
  daemon.grant(1, "EX");
  daemon.release(1);
  daemon.grant(2, "EX", { name: "y" });
  // This evicts x before its holder note is written, and reuses its descriptor.
  daemon.wait(3, "EX", { name: "z" });
  daemon.release(2);
  daemon.grant(4, "EX");
  fixture.pass(100);
  match(
    Deno.readTextFileSync(fixture.path("z.lck")).slice(NOTE_TEXT_AT),
    new RegExp(`^{.*"token":${token},`),
  );
});

/** Mapping lock names to file names. */
const CHARACTERS = "ABYZabyz0189._-:/@~+=";

/** Valid names of various lengths, similar to each other and rich in characters that need escaping. */
const names = fc.oneof(
  ANY_NAME,
  fc.string({ unit: fc.constantFrom(...CHARACTERS), minLength: 1, maxLength: 200 }),
  fc.string({ unit: fc.constantFrom(..."a/.=:"), minLength: 1, maxLength: 6 }),
  fc.string({ unit: fc.constantFrom(..."/:a"), minLength: 80, maxLength: 90 }),
  fc.constantFrom("2F", "a2F", "=", "a.lck", ".distrilock", ".distrilock/ledger", "-", "...", "..a", "a/..b"),
).filter((name) => lockNameFault(name) === undefined);

Deno.test("[P-20] lockFileName never escapes the directory or collides with internal files", () => {
  fc.assert(
    fc.property(names, (name) => {
      const file = lockFileName(name);
      match(file, /^[A-Za-z0-9._%=-]+\.lck$/);
      ok(new TextEncoder().encode(file).length <= FILE_NAME_BYTES_MAX, `${file} is not too long`);
      ok(file !== PRIVATE_DIRECTORY && file !== "." && file !== "..");
    }),
    { numRuns: 2_000 },
  );
});

Deno.test("lockNameOf inverts lockFileName, except for hashes and unrelated files", () => {
  fc.assert(fc.property(names, (name) => {
    const file = lockFileName(name);
    equal(lockNameOf(file), file.startsWith("=") ? undefined : name);
  }));
  for (
    const other of [
      PRIVATE_DIRECTORY,
      ".lck",
      "a",
      "a%2f.lck",
      "a%41.lck",
      "a b.lck",
      "a.lck~",
      "%FF.lck",
      "%.lck",
    ]
  ) {
    equal(lockNameOf(other), undefined, other);
  }
});

Deno.test("[P-20] lockFileName gives different names different files", () => {
  fc.assert(
    fc.property(fc.uniqueArray(names, { minLength: 20, maxLength: 60, size: "max" }), (names) => {
      equal(new Set(names.map(lockFileName)).size, names.length);
    }),
    { numRuns: 200 },
  );
});

Deno.test("[P-20] lockFileName gives every short name a file of its own", () => {
  const files = new Map<string, string>();
  for (const a of ["", ...CHARACTERS]) {
    for (const b of ["", ...CHARACTERS]) {
      for (const c of CHARACTERS) {
        const name = a + b + c;
        if (lockNameFault(name) !== undefined) continue;
        const file = lockFileName(name);
        ok((files.get(file) ?? name) === name, `${name} and ${files.get(file)} are both ${file}`);
        files.set(file, name);
      }
    }
  }
  ok(files.size > 8_000);
});

Deno.test("lockFileName leaves the names of the original distrilock as they are", () => {
  equal(lockFileName("backup.nightly-2"), "backup.nightly-2.lck");
  equal(lockFileName("a".repeat(200)), "a".repeat(200) + ".lck");
});

Deno.test("lockFileName hashes exactly the names that would exceed NAME_MAX", () => {
  const longest = "a" + ":".repeat(83) + "b";
  equal(lockFileName(longest), "a" + "%3A".repeat(83) + "b.lck");
  equal(lockFileName(longest).length, FILE_NAME_BYTES_MAX);
  match(lockFileName(longest + "c"), /^=[0-9a-f]{64}\.lck$/);
  // An unhashed name cannot imitate a hashed one.
  match(lockFileName("=" + "0".repeat(64)), /^%3D/);
});

/** A model of kernel locks as byte ranges. `between_daemons_test.ts` tests them against the kernel. */
type LockedMode = Exclude<Mode, "NL">;
const LOCKED_MODES = MODES.filter((mode): mode is LockedMode => mode !== "NL");

const endOf = ({ start, length }: ByteRange) => length === LOCK_TO_END ? Infinity : start + length;

/** As POSIX has it: two locks conflict where they overlap and one of them is a write lock. */
function collide(one: ByteRange, other: ByteRange): boolean {
  if (one.type !== LOCK_WRITE && other.type !== LOCK_WRITE) return false;
  return one.start < endOf(other) && other.start < endOf(one);
}

Deno.test("[P-22] lockRange: two kernel locks collide exactly when their modes conflict", () => {
  for (const one of LOCKED_MODES) {
    for (const other of LOCKED_MODES) {
      for (
        const [mine, theirs] of [[FIELD, FIELD + 1], [FIELD_END - 1, FIELD], [77, FIELD_END - 1]] as const
      ) {
        const hit = collide(lockRange(one, mine), lockRange(other, theirs));
        equal(hit, !areCompatible(one, other), `${one} beside ${other}`);
      }
    }
  }
});

Deno.test("lockRange stays within the kernel's offset range", () => {
  for (const mode of LOCKED_MODES) {
    const { start, length } = lockRange(mode, FIELD + FIELD_LENGTH - 1);
    ok(Number.isSafeInteger(start + length) && start >= 0);
  }
});

for (const kind of ["local", "left by a dead daemon"]) {
  Deno.test(`[I-6] on a slow disk, holder notes, releases and removals run in short batches (${kind})`, () => {
    using fixture = new StoreFixture();
    const isAbandoned = kind.startsWith("left");
    let daemon = fixture.daemon();
    for (let lock = 1; lock <= 300; lock++) {
      daemon.grant(lock, "EX", { name: `${lock}`, graceMs: isAbandoned ? 0 : 5_000 });
    }
    if (isAbandoned) {
      daemon.kill();
      daemon = fixture.daemon();
    }
    const { calls } = daemon;
    let callsInBatch = 0;
    for (const name of ["open", "write", "unlink"] as const) {
      const call: (...args: never[]) => number = calls[name].bind(calls);
      Object.assign(calls, { [name]: (...args: never[]) => (callsInBatch++, call(...args)) });
    }
    // Each call takes 10 ms.
    daemon.runningMs = () => fixture.nowMs + 10 * callsInBatch;
    for (let batch = 0; batch < 3_000; batch++, callsInBatch = 0) {
      if (batch === 100 && !isAbandoned) daemon.end();
      fixture.nowMs += 50;
      daemon.tick();
      ok(callsInBatch <= 10, `${callsInBatch} calls in batch ${batch}`);
    }
    deepEqual(fixture.lockFiles(), []);
  });
}

Deno.test("slow checks of held files do not slow down the sweep", () => {
  using fixture = new StoreFixture();
  const dead = fixture.daemon();
  for (let lock = 1; lock <= 50; lock++) dead.grant(lock, "EX", { name: `${lock}` });
  dead.kill();
  const daemon = fixture.daemon();
  daemon.grant(1, "EX");
  const [heldFds, links] = [daemon.calls.openDescriptors.slice(), daemon.calls.links.bind(daemon.calls)];
  let delayMs = 0;
  // Each check of a held file takes 100 ms.
  daemon.calls.links = (fd) => (delayMs += heldFds.includes(fd) ? 100 : 0, links(fd));
  daemon.runningMs = () => fixture.nowMs + delayMs;
  fixture.pass(IDLE_FILE_MS + 3 * CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), ["x.lck"]);
});
