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
import {
  type ByteRange,
  claimRange,
  FIELD,
  FIELD_END,
  FIELD_LENGTH,
  PRIVATE_DIRECTORY,
} from "../../../../../server/store/directory/lock_files.ts";
import { FILE_NAME_BYTES_MAX, lockFileName, lockNameOf } from "../../../../../server/store/file_names.ts";
import { NOTE_TEXT_AT } from "../../../../../server/store/directory/notes.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { FaultyFiles } from "../../../../support/faulty_files.ts";
import { type BenchDaemon, StoreBench } from "../../../../support/store_bench.ts";
import { ANY_NAME } from "../../../../support/any_text.ts";

/** The ledger uses one descriptor. */
const openFiles = (daemon: BenchDaemon) => daemon.calls.openDescriptors.length - 1;

/** Longer than any idle file stays open. */
const LONG_MS = IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;

function refusalText(daemon: BenchDaemon, request: number): string {
  const answer = daemon.answer(request);
  ok(answer?.type === "refused");
  return `${answer.code}: ${answer.message}`;
}

Deno.test("a lock file is created on demand, reused, and removed after the idle timeout", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  daemon.grant(1, "EX");
  deepEqual(bench.lockFiles(), ["x.lck"]);
  bench.pass(LONG_MS);
  equal(openFiles(daemon), 1, "a file in use stays");
  daemon.release(1);
  bench.pass(IDLE_FILE_MS - CLEANUP_INTERVAL_MS);
  equal(openFiles(daemon), 1);
  bench.pass(3 * CLEANUP_INTERVAL_MS);
  equal(openFiles(daemon), 0);
  deepEqual(bench.lockFiles(), []);
  equal(daemon.nextDueMs, SWEEP_INTERVAL_MS, "nothing is due but the next sweep");
});

Deno.test("the sweep removes a killed daemon's files unless they are still needed", () => {
  using bench = new StoreBench();
  const killed = bench.daemon();
  killed.grant(1, "EX", { name: "idle" });
  killed.release(1);
  killed.grant(2, "EX", { name: "held" });
  killed.grant(3, "EX", { name: "valued" });
  killed.setValue(3, "kept");
  killed.grant(4, "EX", { name: "a/graced", session: "g", graceMs: 60_000 });
  killed.kill();
  Deno.writeTextFileSync(bench.path("foreign.lck"), "4711\n");
  const [next, other] = [bench.daemon(), bench.daemon()];
  other.grant(1, "CR", { name: "held" });
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), ["a%2Fgraced.lck", "foreign.lck", "held.lck", "valued.lck"]);
  equal(next.refusal(1, "EX", { name: "a/graced" }), "BUSY");
  bench.pass(60_000 + LONG_MS);
  deepEqual(bench.lockFiles(), ["foreign.lck", "held.lck", "valued.lck"]);
  equal(openFiles(next), 0);
  equal(next.nextDueMs, SWEEP_INTERVAL_MS);
});

for (const isFull of [false, true]) {
  const when = isFull ? "when the disk is full" : "within an hour";
  Deno.test(`the sweep removes files whose clients never resumed: ${when}`, () => {
    using bench = new StoreBench();
    const killed = bench.daemon({ saves: true });
    killed.grant(1, "EX", { graceMs: 5_000 });
    killed.kill();
    const next = bench.daemon({ saves: true });
    bench.pass(6_000);
    deepEqual(bench.lockFiles(), ["x.lck"]);
    if (isFull) {
      next.calls.fail({ kind: "open", errno: ERRNO.ENOSPC });
      equal(next.refusal(1, "EX", { name: "new" }), "STORE_UNAVAILABLE");
      next.calls.heal();
    } else bench.nowMs += SWEEP_INTERVAL_MS;
    bench.pass(2 * CLEANUP_INTERVAL_MS);
    deepEqual(bench.lockFiles(), []);
  });
}

Deno.test("the sweep removes a hashed file once its daemon's journal is gone", () => {
  using bench = new StoreBench();
  const name = "a".padEnd(200, ":");
  const killed = bench.daemon({ saves: true });
  killed.grant(1, "EX", { name, graceMs: 5_000 });
  killed.kill();
  bench.daemon({ saves: true });
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), [lockFileName(name)]);
  bench.nowMs += 100_000;
  bench.daemon({ saves: true });
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), []);
});

Deno.test("the sweep reads a large directory in batches", () => {
  using bench = new StoreBench();
  const killed = bench.daemon();
  for (let id = 1; id <= 700; id++) killed.grant(id, "EX", { name: `n${id}` });
  killed.kill();
  const list = bench.libc.list.bind(bench.libc);
  let listed = 0;
  bench.libc.list = function* (directory) {
    for (const name of list(directory)) yield (listed++, name);
  };
  bench.daemon();
  equal(listed, 256);
  bench.pass(LONG_MS);
  deepEqual(bench.lockFiles(), []);
});

Deno.test("the sweep removes the files of overlong names", () => {
  using bench = new StoreBench();
  const killed = bench.daemon();
  const long = (what: string) => "@".repeat(190) + what;
  killed.grant(1, "EX", { name: long("idle") });
  killed.grant(2, "EX", { name: long("valued") });
  killed.setValue(2, "kept");
  killed.grant(3, "EX", { name: long("graced"), session: "g", graceMs: 60_000 });
  killed.grant(4, "EX", { name: long("held") });
  killed.kill();
  const next = bench.daemon();
  next.grant(1, "EX", { name: long("held") });
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), ["valued", "graced", "held"].map((what) => lockFileName(long(what))).sort());
  equal(next.refusal(2, "EX", { name: long("graced") }), "BUSY");
});

Deno.test("[P-59] a lock file can be removed again after its value is cleared", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  for (const [lock, value] of [[1, "kept"], [3, ""]] as const) {
    daemon.grant(lock, "EX");
    daemon.setValue(lock, value);
    daemon.release(lock);
    bench.pass(LONG_MS);
    deepEqual(bench.lockFiles(), value === "" ? [] : ["x.lck"]);
  }
});

/** Makes the creation of a file fail while the directory has `most` lock files. */
function limitFiles(
  bench: StoreBench,
  { calls }: BenchDaemon,
  most: number,
  errno: number = ERRNO.ENOSPC,
): void {
  calls.open = (path, mode) =>
    mode !== "existing" && bench.lockFiles().length >= most
      ? -errno
      : FaultyFiles.prototype.open.call(calls, path, mode);
}

Deno.test("idle files are evicted when inodes run out", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(1);
  daemon.release(2);
  limitFiles(bench, daemon, 3);
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(bench.lockFiles(), ["c.lck", "d.lck"]);
  limitFiles(bench, daemon, 0);
  match(refusalText(daemon, (daemon.refusal(5, "EX", { name: "e" }), 5)), /^STORE_UNAVAILABLE: .*ENOSPC/);
  match(daemon.store.trouble ?? "", /could not be written: .*ENOSPC/);
  limitFiles(bench, daemon, 0, ERRNO.EROFS);
  daemon.refusal(6, "EX", { name: "e" });
  match(daemon.store.trouble ?? "", /could not be written: .*EROFS/);
  limitFiles(bench, daemon, Infinity);
  daemon.grant(7, "EX", { name: "e" });
  equal(daemon.store.trouble, undefined);
});

Deno.test("idle files are evicted when disk space runs out", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(1);
  daemon.release(2);
  daemon.calls.fail({ kind: "write", errno: ERRNO.ENOSPC });
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(bench.lockFiles(), ["c.lck", "d.lck"]);
});

for (const options of [{}, { keepFiles: true }, { over: "nfs" }] as const) {
  Deno.test(`a full disk causes a health warning while existing names still work (${JSON.stringify(options)})`, () => {
    for (const kind of ["open", "write"] as const) {
      using bench = new StoreBench();
      const daemon = bench.daemon(options);
      daemon.grant(1, "CR");
      equal(daemon.store.trouble, undefined);
      if (kind === "open") limitFiles(bench, daemon, 0);
      else daemon.calls.fail({ kind, times: Infinity, errno: ERRNO.ENOSPC });
      equal(daemon.refusal(2, "EX", { name: "new" }), "STORE_UNAVAILABLE");
      daemon.calls.heal();
      limitFiles(bench, daemon, Infinity);
      daemon.grant(3, "CR");
      match(daemon.store.trouble ?? "", /was refused.* its file could not be/, kind);
      daemon.grant(4, "EX", { name: "new" });
      bench.nowMs += 60_000;
      equal(daemon.store.trouble, undefined);
    }
  });
}

Deno.test("an inaccessible file causes a health warning until it is fixed", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  equal(daemon.store.trouble, undefined);
  Deno.writeTextFileSync(bench.path("x.lck"), "");
  daemon.calls.fail({ kind: "open", errno: ERRNO.EACCES, times: Infinity });
  match(refusalText(daemon, (daemon.refusal(1, "EX"), 1)), /^STORE_UNAVAILABLE: .*EACCES/);
  match(daemon.store.trouble ?? "", /^Permission denied for 1 lock file.*chown/);
  daemon.calls.heal();
  equal(daemon.store.trouble, undefined);
  daemon.grant(2, "EX");
});

Deno.test("idle files above idleFilesMax are closed, least recently used first", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ idleFilesMax: 2 });
  ["a", "b", "c", "d"].forEach((name, index) => {
    daemon.grant(index + 1, "EX", { name });
    daemon.release(index + 1);
    bench.pass(1);
  });
  bench.pass(CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), ["c.lck", "d.lck"]);
});

Deno.test("keepFiles closes idle files without removing them", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ keepFiles: true });
  daemon.grant(1, "EX");
  daemon.release(1);
  bench.pass(LONG_MS);
  equal(openFiles(daemon), 0);
  deepEqual(bench.lockFiles(), ["x.lck"]);
  daemon.close();
  deepEqual(bench.lockFiles(), ["x.lck"]);
});

Deno.test("[P-29] LIMIT at the lock file limit, without affecting existing locks", () => {
  using bench = new StoreBench();
  const [daemon, other] = [bench.daemon({ lockFilesMax: 3 }), bench.daemon()];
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
  bench.until(() => daemon.holds(3), 100);
  daemon.release(2);
  daemon.grant(7, "EX", { name: "d" }); // the idle file of b makes room
  equal(openFiles(daemon), 3);
  deepEqual(bench.lockFiles(), ["a.lck", "c.lck", "d.lck"]);
  daemon.check();
});

Deno.test("[P-29] LIMIT when the process has no descriptor left, and idle files are closed first", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  for (const [index, name] of ["a", "b", "c"].entries()) daemon.grant(index + 1, "EX", { name });
  daemon.release(2);
  limitFiles(bench, daemon, 3, ERRNO.EMFILE);
  daemon.grant(4, "EX", { name: "d" });
  deepEqual(bench.lockFiles(), ["a.lck", "c.lck", "d.lck"]);
  limitFiles(bench, daemon, Infinity);
  daemon.calls.fail({ errno: 24, kind: "open", times: Infinity });
  equal(daemon.refusal(5, "EX", { name: "e" }), "LIMIT");
  match(refusalText(daemon, 5), /too many open files \(EMFILE\)/);
  daemon.calls.heal();
  daemon.grant(6, "EX", { name: "e" });
});

Deno.test("after all stores are closed no lock file and no descriptor is left", () => {
  using bench = new StoreBench();
  const daemons = [bench.daemon(), bench.daemon(), bench.daemon()];
  daemons.forEach((daemon, index) => {
    daemon.grant(1, "PR", { name: "shared" });
    daemon.grant(2, "EX", { name: `own${index}` });
    daemon.acquire(3, "EX", { name: "own0", waitMs: Infinity });
    daemon.grant(4, "CR", { name: "idle" });
    daemon.release(4);
  });
  bench.pass(30);
  for (const daemon of daemons) daemon.close();
  deepEqual(bench.lockFiles(), []);
  deepEqual(daemons.map((daemon) => daemon.calls.openDescriptors), [[], [], []]);
});

Deno.test("a file created by one daemon and first used by another is eventually removed", () => {
  using bench = new StoreBench();
  const [maker, user] = [bench.daemon(), bench.daemon()];
  let used = false;
  // The other daemon runs between the file's creation and its first claim.
  const { tryLock } = bench.libc;
  bench.libc.tryLock = (...args) => {
    bench.libc.tryLock = tryLock;
    user.grant(1, "EX");
    used = true;
    return bench.libc.tryLock(...args);
  };
  equal(maker.refusal(1, "EX"), "BUSY");
  ok(used);
  user.release(1);
  bench.pass(LONG_MS);
  deepEqual(bench.lockFiles(), []);
});

Deno.test("STORE_UNAVAILABLE for a name whose file is a directory, a link or a pipe, until it is gone", () => {
  for (const plant of ["directory", "link", "dangling link", "pipe"] as const) {
    using bench = new StoreBench();
    const path = bench.path("x.lck");
    const target = bench.path(".distrilock/target");
    if (plant === "directory") Deno.mkdirSync(path);
    else if (plant === "pipe") new Deno.Command("mkfifo", { args: [path] }).outputSync();
    else {
      if (plant === "link") Deno.writeTextFileSync(target, "precious");
      Deno.symlinkSync(target, path);
    }
    const daemon = bench.daemon();
    equal(daemon.refusal(1, "EX"), "STORE_UNAVAILABLE", plant);
    match(refusalText(daemon, 1), /Cannot (open|use) .*x\.lck: /);
    equal(daemon.refusal(2, "EX", { waitMs: Infinity }), "STORE_UNAVAILABLE", plant);
    daemon.grant(3, "EX", { name: "y" });
    equal(openFiles(daemon), 1, "nothing of it stays open");
    bench.pass(LONG_MS);
    deepEqual(bench.lockFiles(), ["x.lck", "y.lck"], "and it is not removed");
    if (plant === "link") equal(Deno.readTextFileSync(target), "precious");
    Deno.removeSync(path);
    daemon.grant(4, "EX");
  }
});

Deno.test("[P-50] replacing a held lock file loses the lock and refuses its waiters", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon();
  daemon.grant(1, "EX");
  daemon.wait(2, "EX");
  Deno.removeSync(bench.path("x.lck"));
  Deno.mkdirSync(bench.path("x.lck"));
  bench.pass(CLEANUP_INTERVAL_MS + 1);
  ok(daemon.effects.some((effect) => effect.type === "lost"));
  match(refusalText(daemon, 2), /^STORE_UNAVAILABLE: Cannot /);
  Deno.removeSync(bench.path("x.lck"));
  daemon.grant(3, "EX");
  daemon.check();
});

Deno.test("a file with foreign content does not count as locked and is never removed", () => {
  for (
    const content of ["", "4711\n", "x".repeat(5_000), "\0".repeat(64), "T0000000000000001 EX d deadbeef\n"]
  ) {
    using bench = new StoreBench();
    Deno.writeTextFileSync(bench.path("x.lck"), content);
    const [daemon, other] = [bench.daemon({ idleFilesMax: 0 }), bench.daemon({ idleFilesMax: 0 })];
    const token = daemon.grant(1, "EX");
    daemon.release(1);
    ok(other.grant(1, "PR") > token);
    other.release(1);
    bench.pass(LONG_MS);
    deepEqual(bench.lockFiles(), ["x.lck"], JSON.stringify(content));
    for (const one of [daemon, other]) one.close();
    deepEqual(bench.lockFiles(), ["x.lck"]);
  }
});

Deno.test("a lock file that another program locks is not removed from under it", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon({ idleFilesMax: 0 });
  daemon.grant(1, "EX");
  daemon.release(1);
  const fd = bench.libc.open(bench.path("x.lck"), "existing");
  equal(bench.libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), ["x.lck"]);
  bench.libc.close(fd);
});

Deno.test("a hard-linked or replaced lock file is not removed", () => {
  for (const links of [1, 2]) {
    using bench = new StoreBench();
    const daemon = bench.daemon();
    daemon.grant(1, "EX");
    daemon.release(1);
    Deno.linkSync(bench.path("x.lck"), bench.path("second"));
    if (links === 1) {
      Deno.removeSync(bench.path("x.lck"));
      Deno.writeTextFileSync(bench.path("x.lck"), "somebody else's");
    }
    daemon.close();
    deepEqual(bench.lockFiles(), ["second", "x.lck"]);
  }
});

Deno.test("no holder note is written through the descriptor of a file that was closed", () => {
  using bench = new StoreBench();
  const [daemon, other] = [bench.daemon({ lockFilesMax: 2 }), bench.daemon()];
  const token = other.grant(1, "EX", { name: "z" });
  bench.pass(100);
  daemon.grant(1, "EX");
  daemon.release(1);
  daemon.grant(2, "EX", { name: "y" });
  // This evicts x before its holder note is written, and reuses its descriptor.
  daemon.wait(3, "EX", { name: "z" });
  daemon.release(2);
  daemon.grant(4, "EX");
  bench.pass(100);
  match(Deno.readTextFileSync(bench.path("z.lck")).slice(NOTE_TEXT_AT), new RegExp(`^{.*"token":${token},`));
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
  const longest = "/".repeat(0) + "a" + ":".repeat(83) + "b";
  equal(lockFileName(longest), "a" + "%3A".repeat(83) + "b.lck");
  equal(lockFileName(longest).length, FILE_NAME_BYTES_MAX);
  match(lockFileName(longest + "c"), /^=[0-9a-f]{64}\.lck$/);
  // An unhashed name cannot imitate a hashed one.
  match(lockFileName("=" + "0".repeat(64)), /^%3D/);
});

/** A model of claims as byte ranges. `between_daemons_test.ts` tests them against the kernel. */
type Claimed = Exclude<Mode, "NL">;
const CLAIMED = MODES.filter((mode): mode is Claimed => mode !== "NL");

const endOf = ({ start, length }: ByteRange) => length === LOCK_TO_END ? Infinity : start + length;

/** As POSIX has it: two locks conflict where they overlap and one of them is a write lock. */
function collide(one: ByteRange, other: ByteRange): boolean {
  if (one.type !== LOCK_WRITE && other.type !== LOCK_WRITE) return false;
  return one.start < endOf(other) && other.start < endOf(one);
}

Deno.test("[P-22] claimRange: two claims collide exactly when their modes conflict", () => {
  for (const one of CLAIMED) {
    for (const other of CLAIMED) {
      for (
        const [mine, theirs] of [[FIELD, FIELD + 1], [FIELD_END - 1, FIELD], [77, FIELD_END - 1]] as const
      ) {
        const hit = collide(claimRange(one, mine), claimRange(other, theirs));
        equal(hit, !areCompatible(one, other), `${one} beside ${other}`);
      }
    }
  }
});

Deno.test("claimRange stays within the kernel's offset range", () => {
  for (const mode of CLAIMED) {
    const { start, length } = claimRange(mode, FIELD + FIELD_LENGTH - 1);
    ok(Number.isSafeInteger(start + length) && start >= 0);
  }
});

for (const kind of ["local", "left by a dead daemon"]) {
  Deno.test(`[I-6] on a slow disk, holder notes, releases and removals run in short batches (${kind})`, () => {
    using bench = new StoreBench();
    const isLeft = kind.startsWith("left");
    let daemon = bench.daemon();
    for (let lock = 1; lock <= 300; lock++) {
      daemon.grant(lock, "EX", { name: `${lock}`, graceMs: isLeft ? 0 : 5_000 });
    }
    if (isLeft) {
      daemon.kill();
      daemon = bench.daemon();
    }
    const { calls } = daemon;
    let count = 0;
    for (const name of ["open", "write", "unlink"] as const) {
      const call: (...args: never[]) => number = calls[name].bind(calls);
      Object.assign(calls, { [name]: (...args: never[]) => (count++, call(...args)) });
    }
    // Each call takes 10 ms.
    daemon.runningMs = () => bench.nowMs + 10 * count;
    for (let turn = 0; turn < 3_000; turn++, count = 0) {
      if (turn === 100 && !isLeft) daemon.end();
      bench.nowMs += 50;
      daemon.tick();
      ok(count <= 10, `${count} calls in turn ${turn}`);
    }
    deepEqual(bench.lockFiles(), []);
  });
}

Deno.test("slow checks of held files do not slow down the sweep", () => {
  using bench = new StoreBench();
  const dead = bench.daemon();
  for (let lock = 1; lock <= 50; lock++) dead.grant(lock, "EX", { name: `${lock}` });
  dead.kill();
  const daemon = bench.daemon();
  daemon.grant(1, "EX");
  const [held, links] = [daemon.calls.openDescriptors.slice(), daemon.calls.links.bind(daemon.calls)];
  let lateMs = 0;
  daemon.calls.links = (fd) => (lateMs += held.includes(fd) ? 100 : 0, links(fd));
  daemon.runningMs = () => bench.nowMs + lateMs;
  bench.pass(IDLE_FILE_MS + 3 * CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), ["x.lck"]);
});
