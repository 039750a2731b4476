/**
 * The C library: finding and opening it, real files, limits, and what the kernel tells of itself.
 *
 * @module
 */
import { ERRNO } from "../../../ffi/errno.ts";
import { emptyStatus, LOCK_TO_END, LOCK_WRITE, sameFile } from "../../../ffi/file_calls.ts";
import {
  descriptorLimit,
  type KernelTextCalls,
  Libc,
  libcCandidates,
  LibcUnavailableError,
  type LimitCalls,
  platform,
  raiseDescriptorLimit,
  readKernelText,
  readStatfs,
  UnsupportedPlatformError,
} from "../../../ffi/libc.ts";
import { AssertionError } from "../../../server/runtime/assert.ts";
import { temporaryDirectory } from "../../support/daemon.ts";
import { Scratch } from "./scratch.ts";
import { deepEqual, equal, match, notEqual, ok, throws } from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { constants } from "node:fs";

const CHILD = new URL("./scoped_child.ts", import.meta.url);

/** Runs the child with permissions and no way to ask for more. */
async function runChild(
  permissions: string[],
  args: string[],
): Promise<{ code: number; stdout: string; stderr: string }> {
  const command = new Deno.Command(Deno.execPath(), {
    args: ["run", "--quiet", "--no-prompt", ...permissions, CHILD.href, ...args],
    stdin: "null",
    env: { NO_COLOR: "1" },
  });
  const { code, stdout, stderr } = await command.output();
  const decode = (bytes: Uint8Array) => new TextDecoder().decode(bytes);
  return { code, stdout: decode(stdout), stderr: decode(stderr) };
}

Deno.test("Libc.open finds the library of this system by itself", () => {
  using libc = Libc.open();
  ok(libcCandidates(platform().arch).includes(libc.path));
});

Deno.test("Libc.open takes the path that it is given and no other", () => {
  using found = Libc.open();
  using given = Libc.open(found.path);
  equal(given.path, found.path);
  throws(() => Libc.open("/nonexistent/libc.so"), (error) => {
    ok(error instanceof LibcUnavailableError);
    equal(error.tried.length, 1);
    equal(error.tried[0]?.path, "/nonexistent/libc.so");
    match(error.tried[0]?.state ?? "", /No such file/);
    equal(
      error.message,
      "Cannot open the C library: tried /nonexistent/libc.so, " +
        "start with --allow-ffi=PATH for the one of this system, as in --allow-ffi=/nonexistent/libc.so",
    );
    return true;
  });
});

Deno.test("Libc.open refuses a file that is no library", () => {
  const path = Deno.makeTempFileSync({ prefix: "distrilock-ffi-" });
  try {
    throws(() => Libc.open(path), LibcUnavailableError);
  } finally {
    Deno.removeSync(path);
  }
});

Deno.test("Libc opens, locks and writes with nothing but its own path and the directory allowed", async () => {
  using libc = Libc.open();
  const directory = Deno.makeTempDirSync({ prefix: "distrilock-ffi-" });
  try {
    const permissions = [
      `--allow-ffi=${libc.path}`,
      `--allow-read=${directory}`,
      `--allow-write=${directory}`,
    ];
    const { code, stdout, stderr } = await runChild(permissions, [directory]);
    equal(stderr, "");
    equal(code, 0);
    const told = JSON.parse(stdout);
    equal(told.path, libc.path);
    deepEqual(told.answers, { locked: 0, refused: -11, wrote: 5, missing: -2 });
    match(told.bootId, /^[0-9a-f-]{36}\n$/);
    equal(Deno.readTextFileSync(`${directory}/a.lck`), "hello");
  } finally {
    Deno.removeSync(directory, { recursive: true });
  }
});

Deno.test("Libc.open says in one sentence which flag it needs when nothing is allowed", async () => {
  const candidates = libcCandidates(platform().arch);
  const { code, stdout, stderr } = await runChild([], ["/nonexistent"]);
  equal(code, 3);
  equal(stdout, "");
  equal(
    stderr.trim(),
    `LibcUnavailableError: Cannot open the C library: no permission for ${candidates.join(", ")}, ` +
      `start with --allow-ffi=PATH for the one of this system, as in --allow-ffi=${candidates[0]}`,
  );
});

// Opening, reading, writing and describing real files.

/**
 * What makedev(3) makes of the two numbers of a device: the lower 8 bits of the minor one, the major one, the
 * rest of the minor one.
 */
function combinedDevice(major: number, minor: number): number {
  return ((minor & 0xff) | ((major & 0xfff) << 8) | ((minor & ~0xff) << 12)) >>> 0;
}

/** The flags of open(2) with which a descriptor is open, as the kernel tells them. */
function descriptorFlags(fd: number): number {
  const flags = /^flags:\s*([0-7]+)$/m.exec(Deno.readTextFileSync(`/proc/self/fdinfo/${fd}`))?.[1];
  return Number.parseInt(flags ?? "", 8);
}

const text = (content: string) => new TextEncoder().encode(content);

Deno.test("open makes or insists as its mode says", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  equal(libc.open(scratch.path("a"), "existing"), -ERRNO.ENOENT);
  scratch.open("a", "create-new");
  equal(libc.open(scratch.path("a"), "create-new"), -ERRNO.EEXIST);
  scratch.open("a", "existing");
  scratch.open("a", "open-or-create");
  scratch.open("b", "open-or-create");
});

Deno.test("open leaves old content alone", () => {
  using scratch = new Scratch();
  Deno.writeTextFileSync(scratch.path("old"), "anything");
  scratch.open("old");
  equal(Deno.readTextFileSync(scratch.path("old")), "anything");
});

Deno.test("open makes files for the owner of the directory, and for its group where that may make some", () => {
  using scratch = new Scratch();
  const modeOf = (name: string) => (Deno.statSync(scratch.path(name)).mode ?? 0) & 0o7777;
  for (const [directory, file] of [[0o755, 0o600], [0o777, 0o660], [0o2770, 0o660]] as const) {
    Deno.chmodSync(scratch.path("."), directory);
    scratch.open(`new-${directory}`, "create-new");
    scratch.open(`either-${directory}`, "open-or-create");
    deepEqual([modeOf(`new-${directory}`), modeOf(`either-${directory}`)], [file, file]);
  }
});

Deno.test("open answers what the world says", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  Deno.symlinkSync("/etc/passwd", scratch.path("link"));
  Deno.symlinkSync(scratch.path("nowhere"), scratch.path("dangling"));
  Deno.writeTextFileSync(scratch.path("file"), "");
  equal(libc.open(scratch.path("link"), "existing"), -ERRNO.ELOOP);
  equal(libc.open(scratch.path("dangling"), "open-or-create"), -ERRNO.ELOOP);
  equal(libc.open(scratch.path("dangling"), "create-new"), -ERRNO.EEXIST);
  equal(libc.open(scratch.directory, "existing"), -ERRNO.EISDIR);
  equal(libc.open(scratch.path("file/below"), "open-or-create"), -ERRNO.ENOTDIR);
  equal(libc.open(scratch.path("x".repeat(256)), "open-or-create"), -ERRNO.ENAMETOOLONG);
  throws(() => libc.open("/tmp/a\0b", "existing"), AssertionError);
});

Deno.test("open and unlink answer ENAMETOOLONG for a path that does not fit, and take the longest that does", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const padded = (bytes: number, end: string) =>
    scratch.directory + "/".repeat(bytes - scratch.directory.length - end.length) + end;
  for (const path of [padded(4096, "a"), padded(5000, "a"), padded(4095, "a") + "é"]) {
    equal(libc.open(path, "open-or-create"), -ERRNO.ENAMETOOLONG);
    equal(libc.unlink(path), -ERRNO.ENAMETOOLONG);
  }
  deepEqual([...Deno.readDirSync(scratch.directory)], []);
  const fd = libc.open(padded(4095, "a"), "create-new");
  ok(fd >= 0, `${fd}`);
  equal(libc.close(fd), 0);
  equal(libc.unlink(padded(4095, "a")), 0);
});

Deno.test("open takes names beyond ASCII and forgets the longer path before", () => {
  using scratch = new Scratch();
  scratch.open("long-name-of-a-file");
  scratch.open("ß→𝕏");
  scratch.open("s");
  deepEqual([...Deno.readDirSync(scratch.directory)].map((entry) => entry.name).toSorted(), [
    "long-name-of-a-file",
    "s",
    "ß→𝕏",
  ]);
});

Deno.test("open neither hangs on a planted pipe nor takes it for a regular file", () => {
  using scratch = new Scratch();
  execFileSync("mkfifo", [scratch.path("pipe")]);
  const fd = scratch.open("pipe", "existing");
  const status = emptyStatus();
  equal(scratch.libc.status(fd, status), 0);
  equal(status.regular, false);
  equal(scratch.libc.read(fd, new Uint8Array(1), 0) < 0, true);
  const nonBlocking = 0o4000;
  equal(descriptorFlags(fd) & nonBlocking, nonBlocking);
  scratch.close(fd);
  // Without that flag this would wait for somebody to open the other end.
  const reader = scratch.libc.openForReading(scratch.path("pipe"));
  ok(reader >= 0, `${reader}`);
  equal(scratch.libc.close(reader), 0);
});

Deno.test("open gives descriptors that a child process does not inherit", () => {
  using scratch = new Scratch();
  const fd = scratch.open("a.lck");
  const inherited = execFileSync("ls", ["-l", "/proc/self/fd"], { encoding: "utf8" });
  match(inherited, / 0 -> /, "the child could look");
  equal(inherited.includes(scratch.directory), false, inherited);
  const closeOnExec = 0o2000000;
  equal(descriptorFlags(fd) & closeOnExec, closeOnExec);
});

Deno.test("close answers EBADF for what is not open", () => {
  using libc = Libc.open();
  equal(libc.close(-1), -ERRNO.EBADF);
});

Deno.test("read and write move bytes at offsets, of a part of a buffer too", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const fd = scratch.open("a");
  equal(libc.write(fd, text("hello world"), 0), 11);
  equal(libc.write(fd, text("-----WORLD-----").subarray(5, 10), 6), 5);
  const into = new Uint8Array(20).fill(0x2e);
  equal(libc.read(fd, into.subarray(2, 18), 6), 5);
  equal(new TextDecoder().decode(into), "..WORLD.............");
  equal(libc.read(fd, into.subarray(0, 1), 0), 1, "no more than there is room for");
  equal(new TextDecoder().decode(into), "h.WORLD.............");
  equal(libc.read(fd, into, 11), 0, "at the end");
  equal(libc.read(fd, into, 2 ** 40), 0, "past the end");
  equal(libc.read(fd, new Uint8Array(0), 0), 0);
  equal(Deno.readTextFileSync(scratch.path("a")), "hello WORLD");
  equal(libc.sync(fd), 0);
});

Deno.test("write and read reach offsets beyond 2^32, where status agrees about the size", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const fd = scratch.open("sparse");
  const far = 3 * 2 ** 32 + 5;
  equal(libc.write(fd, text("far"), far), 3);
  const into = new Uint8Array(3);
  equal(libc.read(fd, into, far), 3);
  deepEqual(into, text("far"));
  equal(libc.read(fd, into, 5), 3);
  deepEqual(into, new Uint8Array(3), "the lower half of the offset alone is elsewhere");
  const status = emptyStatus();
  equal(libc.status(fd, status), 0);
  equal(status.size, far + 3);
});

Deno.test("read and write assert that offsets are safe integers from 0", () => {
  using scratch = new Scratch();
  const fd = scratch.open("a");
  for (const wrong of [-1, 0.5, 2 ** 53]) {
    throws(() => scratch.libc.read(fd, new Uint8Array(1), wrong), AssertionError);
    throws(() => scratch.libc.write(fd, new Uint8Array(1), wrong), AssertionError);
  }
});

Deno.test("read, write, sync, status and links answer the error number of the call", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const byte = new Uint8Array(1);
  const reading = libc.openForReading(scratch.directory);
  equal(libc.read(reading, byte, 0), -ERRNO.EISDIR);
  equal(libc.write(reading, byte, 0), -ERRNO.EBADF);
  equal(libc.close(reading), 0);
  equal(libc.sync(-1), -ERRNO.EBADF);
  equal(libc.status(-1, emptyStatus()), -ERRNO.EBADF);
  equal(libc.links(-1), -ERRNO.EBADF);
});

Deno.test("status tells what Deno tells", () => {
  using scratch = new Scratch();
  const fd = scratch.open("a");
  equal(scratch.libc.write(fd, text("four"), 0), 4);
  Deno.linkSync(scratch.path("a"), scratch.path("b"));
  const status = emptyStatus();
  equal(scratch.libc.status(fd, status), 0);
  const expected = Deno.statSync(scratch.path("a"));
  equal(status.regular, true);
  equal(status.links, expected.nlink);
  equal(status.links, 2);
  equal(status.size, 4);
  equal(status.inodeHigh * 2 ** 32 + status.inodeLow, expected.ino);
});

Deno.test("status tells the device that holds the file, not the one that the file is", () => {
  using libc = Libc.open();
  for (const path of ["/dev/null", "/proc/version", "/etc/passwd"]) {
    const fd = libc.openForReading(path);
    ok(fd >= 0, path);
    const status = emptyStatus();
    equal(libc.status(fd, status), 0);
    equal(libc.close(fd), 0);
    equal(status.regular, path !== "/dev/null", path);
    equal(combinedDevice(status.deviceMajor, status.deviceMinor), Deno.statSync(path).dev, path);
  }
});

Deno.test("sameFile tells files apart by all four numbers", () => {
  using scratch = new Scratch();
  const [first, again, other] = [emptyStatus(), emptyStatus(), emptyStatus()];
  equal(scratch.libc.status(scratch.open("a"), first), 0);
  equal(scratch.libc.status(scratch.open("a"), again), 0);
  equal(scratch.libc.status(scratch.open("b"), other), 0);
  equal(sameFile(first, again), true);
  equal(sameFile(first, other), false);
  for (const key of ["inodeHigh", "inodeLow", "deviceMajor", "deviceMinor"] as const) {
    equal(sameFile(first, { ...first, [key]: first[key] + 1 }), false, key);
  }
});

Deno.test("links goes to 0 when the file is unlinked, while its lock is still held", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const fd = scratch.open("a");
  equal(libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  equal(libc.links(fd), 1);
  equal(libc.unlink(scratch.path("a")), 0);
  equal(libc.links(fd), 0);
  equal(libc.unlink(scratch.path("a")), -ERRNO.ENOENT);
  // The race that unlinking makes: a new file of the same name is another file, and its lock is free.
  const successor = scratch.open("a");
  equal(libc.tryLock(successor, LOCK_WRITE, 0, LOCK_TO_END), 0);
  const [old, fresh] = [emptyStatus(), emptyStatus()];
  equal(libc.status(fd, old), 0);
  equal(libc.status(successor, fresh), 0);
  equal(sameFile(old, fresh), false);
  notEqual(fresh.links, old.links);
});

// The clock that all threads share, files past the cache, and when a file was changed.

Deno.test("Libc.bootMs is the time since the machine was started, and goes on", () => {
  using libc = Libc.open();
  const [uptime = ""] = Deno.readTextFileSync("/proc/uptime").split(" ");
  const first = libc.bootMs();
  ok(Math.abs(first - Number(uptime) * 1_000) < 60_000, `${first} is about ${uptime} s`);
  const end = performance.now() + 3;
  while (performance.now() < end);
  const passed = libc.bootMs() - first;
  ok(passed >= 2.9, `${passed} ms`);
});

Deno.test("Libc.openDirect opens past the cache, or says that the file system cannot", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  equal(libc.openDirect(`${directory.path}/none`, "existing"), -ERRNO.ENOENT);
  const fd = libc.openDirect(`${directory.path}/file`, "create-new");
  if (fd < 0) return equal(fd, -ERRNO.EINVAL);
  const [, octal = ""] = /^flags:\s*(\d+)$/m.exec(Deno.readTextFileSync(`/proc/self/fdinfo/${fd}`)) ?? [];
  ok(parseInt(octal, 8) & (Deno.build.arch === "aarch64" ? 0o200000 : 0o40000));
  equal(libc.close(fd), 0);
});

Deno.test("Libc.changedMs tells when a file was written", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const fd = libc.open(`${directory.path}/file`, "create-new");
  libc.write(fd, new Uint8Array(1), 0);
  const { mtime } = Deno.statSync(`${directory.path}/file`);
  equal(Math.floor(libc.changedMs(fd)), mtime?.getTime());
  libc.close(fd);
  equal(libc.changedMs(1_000_000), -ERRNO.EBADF);
});

// What the kernel tells of a file system, compared with what stat(1) prints of it.

Deno.test("Libc.fileSystem tells type, room and flags as stat does", () => {
  using scratch = new Scratch();
  for (const path of [scratch.directory, "/proc", "/dev/shm"]) {
    const { success, stdout } = new Deno.Command("stat", { args: ["-f", "-c", "%t %S %b %c", path] })
      .outputSync();
    if (!success) continue;
    const [type = "", blockBytes = "", blocks = "", inodes = ""] = new TextDecoder().decode(stdout).trim()
      .split(" ");
    const fd = scratch.libc.openForReading(path);
    ok(fd >= 0);
    const statfs = scratch.libc.fileSystem(fd);
    equal(scratch.libc.close(fd), 0);
    ok(typeof statfs === "object");
    equal(statfs.type, parseInt(type, 16), path);
    ok(statfs.freeBytes <= Number(blockBytes) * Number(blocks), "no more is free than there is");
    equal(statfs.freeBytes % Number(blockBytes), 0);
    if (inodes === "0") equal(statfs.freeInodes, Infinity);
    else ok(statfs.freeInodes <= Number(inodes));
    equal(statfs.readOnly, false);
  }
});

Deno.test("Libc.fileSystem answers the error number of a bad descriptor", () => {
  using scratch = new Scratch();
  equal(scratch.libc.fileSystem(-1), -ERRNO.EBADF);
});

Deno.test("readStatfs reads the words of the structure", () => {
  const words = new BigUint64Array(32);
  for (const [at, value] of [[0, 0x1_6969n], [4, 3n], [5, 9n], [6, 7n], [9, 4_096n], [10, 0x421n]] as const) {
    words[at] = value;
  }
  deepEqual(readStatfs(words), { type: 0x16969, freeBytes: 12_288, freeInodes: 7, readOnly: true });
  words[5] = 0n;
  words[10] = 0x420n;
  const { freeInodes, readOnly } = readStatfs(words);
  deepEqual([freeInodes, readOnly], [Infinity, false]);
});

// Reading what the kernel tells, from the kernel and from a fake that fails.

/** A file whose bytes are asked for in pieces of a size that the kernel chooses. */
function fakeFile(content: Uint8Array, pieceBytes: number, failAt = Infinity) {
  const state = { closed: 0 };
  const calls: KernelTextCalls = {
    openForReading: () => 7,
    read: (fd, into, offset) => {
      equal(fd, 7);
      if (offset >= failAt) return -ERRNO.EIO;
      const piece = content.subarray(offset, offset + Math.min(pieceBytes, into.length));
      into.set(piece);
      return piece.length;
    },
    close: (fd) => {
      equal(fd, 7);
      return state.closed++;
    },
  };
  return { calls, state };
}

Deno.test("readKernelText reads what the kernel tells", () => {
  using libc = Libc.open();
  match(readKernelText(libc, "/proc/sys/kernel/random/boot_id") ?? "", /^[0-9a-f-]{36}\n$/);
  match(readKernelText(libc, "/proc/self/mountinfo") ?? "", / \/ /);
});

Deno.test("readKernelText is undefined for what is missing or not readable as a file", () => {
  using libc = Libc.open();
  equal(readKernelText(libc, "/proc/no-such-thing"), undefined);
  equal(readKernelText(libc, "/proc/self"), undefined, "a link");
  equal(readKernelText(libc, "/proc/sys"), undefined, "a directory");
});

Deno.test("readKernelText reads a file longer than one piece, characters cut in two whole", () => {
  using scratch = new Scratch();
  const content = "aß→𝕏".repeat(20_000);
  Deno.writeTextFileSync(scratch.path("long"), content);
  equal(readKernelText(scratch.libc, scratch.path("long")), content);
  const { calls, state } = fakeFile(new TextEncoder().encode("aß→𝕏"), 1);
  equal(readKernelText(calls, "any"), "aß→𝕏");
  equal(state.closed, 1);
});

Deno.test("readKernelText is undefined, and closes the file, when a read fails or the file does not end", () => {
  const failing = fakeFile(new Uint8Array(100), 10, 50);
  equal(readKernelText(failing.calls, "any"), undefined);
  equal(failing.state.closed, 1);
  const endless = fakeFile(new Uint8Array(17 * 1024 * 1024), Infinity);
  equal(readKernelText(endless.calls, "any"), undefined);
  equal(endless.state.closed, 1);
});

// The limit on descriptors, in the kernel and in a fake that refuses.

const UNLIMITED = 2n ** 64n - 1n;
const RLIMIT_NOFILE = 7;

/** A kernel that keeps one limit, or refuses to change it. */
function fakeLimits(
  soft: bigint,
  hard: bigint,
  refuses?: "refuses",
): LimitCalls & { limit: [bigint, bigint]; writes: number } {
  return {
    limit: [soft, hard],
    writes: 0,
    readLimit(resource, into) {
      equal(resource, RLIMIT_NOFILE);
      into.set(this.limit);
      return 0;
    },
    writeLimit(resource, from) {
      equal(resource, RLIMIT_NOFILE);
      this.writes++;
      if (refuses) return -ERRNO.EPERM;
      this.limit = [from[0] ?? 0n, from[1] ?? 0n];
      return 0;
    },
  };
}

Deno.test("descriptorLimit tells what the kernel holds this process to", () => {
  using libc = Libc.open();
  const line = Deno.readTextFileSync("/proc/self/limits").split("\n").find((line) =>
    line.startsWith("Max open files")
  );
  const [soft, hard] = (line ?? "").split(/\s{2,}/).slice(1, 3).map((word) =>
    word === "unlimited" ? Infinity : Number(word)
  );
  deepEqual(descriptorLimit(libc), { soft, hard });
});

Deno.test("descriptorLimit says Infinity for no limit", () => {
  deepEqual(descriptorLimit(fakeLimits(1024n, UNLIMITED)), { soft: 1024, hard: Infinity });
});

Deno.test("raiseDescriptorLimit raises soft to hard in the kernel", () => {
  using libc = Libc.open();
  const before = new BigUint64Array(2);
  equal(libc.readLimit(RLIMIT_NOFILE, before), 0);
  try {
    const low = before.slice();
    low[0] = (before[1] as bigint) - 1n;
    equal(libc.writeLimit(RLIMIT_NOFILE, low), 0);
    equal(descriptorLimit(libc).soft, Number(low[0]));
    equal(raiseDescriptorLimit(libc), Number(before[1]));
    equal(descriptorLimit(libc).soft, Number(before[1]));
  } finally {
    equal(libc.writeLimit(RLIMIT_NOFILE, before), 0);
  }
});

Deno.test("raiseDescriptorLimit keeps the hard limit and does not ask when there is nothing to raise", () => {
  const limits = fakeLimits(1024n, 4096n);
  equal(raiseDescriptorLimit(limits), 4096);
  deepEqual(limits.limit, [4096n, 4096n]);
  equal(raiseDescriptorLimit(limits), 4096);
  equal(limits.writes, 1);
  equal(raiseDescriptorLimit(fakeLimits(1024n, UNLIMITED)), Infinity);
});

Deno.test("raiseDescriptorLimit goes on with the old limit when the kernel refuses", () => {
  const limits = fakeLimits(1024n, 4096n, "refuses");
  equal(raiseDescriptorLimit(limits), 1024);
  equal(limits.writes, 1);
});

Deno.test("Libc answers the error number of a limit that cannot be set", () => {
  using libc = Libc.open();
  equal(libc.readLimit(9999, new BigUint64Array(2)), -ERRNO.EINVAL);
  equal(libc.writeLimit(RLIMIT_NOFILE, BigUint64Array.of(2n, 1n)), -ERRNO.EINVAL);
  throws(() => libc.readLimit(RLIMIT_NOFILE, new BigUint64Array(1)), AssertionError);
  ok(descriptorLimit(libc).soft > 0);
});

// The bits of both architectures, and the refusal of every other.

Deno.test("platform has the bits of this system", () => {
  const { openDirect, openNoFollow } = platform();
  const { O_DIRECT, O_NOFOLLOW } = constants;
  equal(openNoFollow, O_NOFOLLOW);
  if (O_DIRECT !== undefined) equal(openDirect, O_DIRECT);
});

Deno.test("platform has the bits of linux x86_64 and aarch64", () => {
  deepEqual(platform("linux", "x86_64"), {
    arch: "x86_64",
    openDirect: 0x4000,
    openNoFollow: 0x20000,
  });
  deepEqual(platform("linux", "aarch64"), {
    arch: "aarch64",
    openDirect: 0x10000,
    openNoFollow: 0x8000,
  });
});

Deno.test("platform refuses every other system in one sentence", () => {
  for (
    const [os, arch] of [["darwin", "aarch64"], ["windows", "x86_64"], ["linux", "riscv64"], [
      "freebsd",
      "x86_64",
    ]] as const
  ) {
    throws(() => platform(os, arch), (error) => {
      ok(error instanceof UnsupportedPlatformError);
      deepEqual(error.found, { os, arch });
      equal(
        error.message,
        `Cannot lock files on ${os} ${arch}: the directory store runs on linux x86_64 and linux aarch64`,
      );
      return true;
    });
  }
});

Deno.test("libcCandidates are full paths, each once, of glibc and of musl", () => {
  for (const arch of ["x86_64", "aarch64"] as const) {
    const candidates = libcCandidates(arch);
    equal(new Set(candidates).size, candidates.length);
    for (const path of candidates) ok(path.startsWith("/"), path);
    ok(candidates.includes(`/usr/lib/${arch}-linux-gnu/libc.so.6`));
    ok(candidates.includes(`/lib/ld-musl-${arch}.so.1`));
  }
});

// What the kernel does too seldom to wait for: calls that a signal interrupts, and a file system that does
// not tell how many names a file has. A library of a few lines of C stands before the real one and plays
// them.

const COMPILER = spawnSync("cc", ["--version"]).status === 0 ? "cc" : undefined;
if (COMPILER === undefined) {
  console.log("skipped: calls that are interrupted, because there is no C compiler");
}

/** Every call is interrupted twice before it goes through. */
const INTERRUPTING = `
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
static int left = 2;
#define INTERRUPT if (left > 0) { left--; errno = EINTR; return -1; } left = 2;
int open(const char *path, int flags, int mode) { INTERRUPT return 40; }
int close(int fd) { errno = EINTR; return -1; }
int fcntl(int fd, int command, short *lock) { INTERRUPT if (command == 36) lock[0] = 1; return 0; }
long pread(int fd, void *into, unsigned long count, long offset) { INTERRUPT return count; }
long pwrite(int fd, const void *from, unsigned long count, long offset) { INTERRUPT return count; }
int fsync(int fd) { INTERRUPT return 0; }
int statx(int fd, const char *path, int flags, unsigned mask, unsigned *out) { memset(out, 0, 256); return 0; }
`;

Deno.test({
  name: "Libc makes an interrupted call again, but never a close, and believes no status that was not given",
  ignore: COMPILER === undefined,
  fn: () => {
    const directory = Deno.makeTempDirSync({ prefix: "distrilock-ffi-" });
    try {
      const source = `${directory}/interrupting.c`;
      const library = `${directory}/interrupting.so`;
      Deno.writeTextFileSync(source, INTERRUPTING);
      const built = spawnSync("cc", ["-shared", "-fPIC", "-fno-builtin", "-o", library, source], {
        encoding: "utf8",
      });
      equal(built.status, 0, built.stderr);
      using libc = Libc.open(library);
      const bytes = new Uint8Array(3);
      deepEqual({
        open: libc.open("/nowhere", "existing"),
        openForReading: libc.openForReading("/nowhere"),
        tryLock: libc.tryLock(40, LOCK_WRITE, 0, LOCK_TO_END),
        conflicting: libc.conflicting(40, LOCK_WRITE, 0, LOCK_TO_END),
        read: libc.read(40, bytes, 0),
        write: libc.write(40, bytes, 0),
        sync: libc.sync(40),
        close: libc.close(40),
        links: libc.links(40),
        status: libc.status(40, emptyStatus()),
      }, {
        open: 40,
        openForReading: 40,
        tryLock: 0,
        conflicting: LOCK_WRITE,
        read: 3,
        write: 3,
        sync: 0,
        close: -ERRNO.EINTR,
        links: -ERRNO.EOPNOTSUPP,
        status: -ERRNO.EOPNOTSUPP,
      });
    } finally {
      Deno.removeSync(directory, { recursive: true });
    }
  },
});
