/**
 * Directory checks against a real directory, with stubbed system calls that simulate other file systems,
 * broken locks and failing writes.
 *
 * @module
 */
import { deepEqual, equal, match, throws } from "node:assert/strict";
import { mock } from "node:test";
import { ERRNO } from "../../../../../ffi/errno.ts";
import { type FileCalls, LOCK_READ, LOCK_UNLOCK } from "../../../../../ffi/file_calls.ts";
import { Libc, readStatfs } from "../../../../../ffi/libc.ts";
import { createLog, SILENT_LOG } from "../../../../../server/runtime/log.ts";
import { SYSTEM_CLOCK } from "../../../../../server/runtime/clock.ts";
import {
  type CheckCalls,
  checkDirectory,
  checkDirectoryAtStartup,
  type CheckOptions,
  probeDirectory,
  UnsupportedDirectoryError,
} from "../../../../../server/observe/checks/directory.ts";
import type { Finding } from "../../../../../server/observe/checks/finding.ts";
import { temporaryDirectory } from "../../../../support/daemon/daemon.ts";

const NOW_MS = Date.UTC(2026, 6, 1);

/** Returns the real system calls with some replaced by stubs. */
function stubbed(libc: Libc, stubs: Partial<CheckCalls>): CheckCalls {
  return new Proxy(libc, {
    get(target, key) {
      const stub = (stubs as Record<PropertyKey, unknown>)[key];
      if (stub !== undefined) return stub;
      const real = Reflect.get(target, key, target);
      return typeof real === "function" ? real.bind(target) : real;
    },
  });
}

function options(calls: CheckCalls, directory: string): CheckOptions {
  const rival: CheckOptions["rival"] = () => ({ result: "refused" });
  const limits = { connectionsMax: 100 };
  return { calls, directory, limits, wallMs: NOW_MS, rival };
}

function verdicts(findings: readonly Finding[]): Record<string, string> {
  return Object.fromEntries(findings.map(({ check, verdict }) => [check, verdict]));
}

const GOOD = {
  "file system": "ok",
  mount: "ok",
  "free space": "ok",
  writing: "ok",
  locks: "ok",
  "two processes": "ok",
  access: "ok",
  owners: "ok",
  "open files": "ok",
  clock: "ok",
};

Deno.test("checkDirectory passes a healthy directory and leaves no files behind", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  // Other tests in this process have descriptors open too.
  const open = new Set<number>();
  const track = (fd: number) => (open.add(fd), fd);
  const calls = stubbed(libc, {
    open: (path, mode) => track(libc.open(path, mode)),
    openForReading: (path) => track(libc.openForReading(path)),
    close: (fd) => (open.delete(fd), libc.close(fd)),
  });
  deepEqual(verdicts(checkDirectory(options(calls, directory.path))), GOOD);
  deepEqual([...Deno.readDirSync(directory.path)], []);
  deepEqual([...open].filter((fd) => fd >= 0), []);
  Deno.symlinkSync(directory.path, `${directory.path}/link`);
  deepEqual(verdicts(checkDirectory(options(libc, `${directory.path}/link`))), GOOD);
});

Deno.test("checkDirectory evaluates the file system information from the kernel", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const fakeStatfs = (type: bigint, flags = 0n) => () => {
    const words = new BigUint64Array(32);
    // Type, free blocks, inodes (total, free), block size, flags.
    for (const [at, value] of [[0, type], [4, 1n], [5, 9n], [6, 8n], [9, 4_096n], [10, flags]] as const) {
      words[at] = value;
    }
    return readStatfs(words);
  };
  // The mount table would reveal the real type. Without it, only the magic number counts.
  const openForReading = (path: string) =>
    path.startsWith("/proc") ? -ERRNO.ENOENT : libc.openForReading(path);
  const examine = (stubs: Partial<CheckCalls>) =>
    checkDirectory(options(stubbed(libc, stubs), directory.path));
  const nfs = examine({ fileSystem: fakeStatfs(0x6969n), openForReading });
  deepEqual(verdicts(nfs), { ...GOOD, "file system": "fail", mount: "skip", "free space": "warn" });
  // Some kernels sign-extend a 32-bit magic number into the wider field.
  match(
    examine({ fileSystem: fakeStatfs(0xffff_ffff_ff53_4d42n), openForReading })[0]!.text,
    /^cifs is a network/,
  );
  deepEqual(verdicts(examine({ fileSystem: fakeStatfs(0xef53n, 1n) })).mount, "fail");
  deepEqual(verdicts(examine({ fileSystem: () => -ERRNO.ENOSYS })), {
    ...Object.fromEntries(
      Object.entries(GOOD).filter(([check]) => check !== "mount" && check !== "free space"),
    ),
    "file system": "warn",
  });
});

Deno.test("checkDirectory stops if the path is not a directory", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const missing = checkDirectory(options(libc, `${directory.path}/none`));
  deepEqual(missing, [{
    check: "directory",
    verdict: "fail",
    text: `cannot open ${directory.path}/none: ENOENT`,
    advice: `create it: mkdir -p ${directory.path}/none`,
  }]);
  Deno.writeTextFileSync(`${directory.path}/file`, "");
  match(checkDirectory(options(libc, `${directory.path}/file`))[0]!.text, /not a directory/);
});

Deno.test("checkDirectory gives advice when the directory cannot be opened", () => {
  using libc = Libc.open();
  const adviceOn = (errno: number) => {
    const calls = stubbed(libc, { openForReading: () => -errno });
    return checkDirectory({ ...options(libc, "/locks"), calls })[0]!.advice!;
  };
  match(adviceOn(ERRNO.EIO), /kernel log/);
  match(adviceOn(ERRNO.EMFILE), /open file limit/);
  match(adviceOn(ERRNO.ESTALE), /remount it/);
  match(adviceOn(ERRNO.ELOOP), /--directory/);
});

Deno.test("probeDirectory detects each kind of broken locking", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const path = `${directory.path}/trial`;
  const probe = (
    stubs: Partial<FileCalls>,
    rival: Parameters<typeof probeDirectory>[2] = () => ({ result: "refused" }),
  ) => {
    const findings = probeDirectory(stubbed(libc, stubs), path, rival);
    deepEqual([...Deno.readDirSync(directory.path)], [], "the file is removed");
    return findings;
  };
  const locks = (stubs: Partial<FileCalls>) => probe(stubs).find(({ check }) => check === "locks");
  // Like classic record locks, locks within one process do not conflict.
  deepEqual(locks({ tryLock: () => 0 })?.text, "two descriptors were granted the same lock");
  match(locks({ tryLock: () => -ERRNO.ENOLCK })?.text ?? "", /cannot lock: ENOLCK/);
  match(locks({ tryLock: () => -ERRNO.EOPNOTSUPP })?.text ?? "", /cannot lock: EOPNOTSUPP/);
  match(locks({ conflicting: () => LOCK_UNLOCK })?.text ?? "", /does not report a held lock/);
  match(locks({ conflicting: () => LOCK_READ })?.text ?? "", /does not report a held lock/);
  // Unlock succeeds but has no effect.
  const tryLock: FileCalls["tryLock"] = (fd, type, start, length) =>
    type === LOCK_UNLOCK ? 0 : libc.tryLock(fd, type, start, length);
  match(locks({ tryLock })?.text ?? "", /released lock cannot be acquired again: EAGAIN/);
  const verdictFor = (response: ReturnType<Parameters<typeof probeDirectory>[2]>) =>
    probe({}, () => response).find(({ check }) => check === "two processes")?.verdict;
  equal(verdictFor({ result: "refused" }), "ok");
  equal(verdictFor({ result: "granted" }), "fail");
  equal(verdictFor({ result: "error", text: "ENOLCK" }), "fail");
  equal(verdictFor({ result: "nothing", text: "no permission" }), "skip");
});

Deno.test("probeDirectory holds the lock while the second process tries to take it", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  let attempts = 0;
  probeDirectory(libc, `${directory.path}/trial`, (path) => {
    attempts++;
    const fd = libc.open(path, "existing");
    equal(libc.tryLock(fd, 1, 0, 0), -ERRNO.EAGAIN);
    libc.close(fd);
    return { result: "refused" };
  });
  equal(attempts, 1);
});

Deno.test("probeDirectory reports which call failed", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const path = `${directory.path}/trial`;
  const failing = (stubs: Partial<FileCalls>) => {
    const findings = probeDirectory(stubbed(libc, stubs), path, () => ({ result: "refused" }));
    return findings.find(({ check }) => check === "writing")?.text;
  };
  equal(failing({ open: () => -ERRNO.EROFS }), "cannot create a file: EROFS");
  const open: FileCalls["open"] = (path, mode) => mode === "existing" ? -ERRNO.ESTALE : libc.open(path, mode);
  equal(failing({ open }), "cannot open a file: ESTALE");
  equal(failing({ write: () => -ERRNO.ENOSPC }), "cannot write a file: ENOSPC");
  equal(failing({ sync: () => -ERRNO.EIO }), "cannot sync a file: EIO");
  equal(failing({ read: () => -ERRNO.EIO }), "cannot read a file: EIO");
  deepEqual([...Deno.readDirSync(directory.path)], []);
});

Deno.test("checkDirectoryAtStartup throws on failures unless forced, and logs warnings", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const lines: string[] = [];
  const log = createLog({ level: "info", clock: SYSTEM_CLOCK, write: (line) => void lines.push(line) });
  const { rival: _rival, ...checkOptions } = options(libc, directory.path);
  checkDirectoryAtStartup({ ...checkOptions, log, force: false });
  deepEqual(lines, []);
  checkDirectoryAtStartup({ ...checkOptions, wallMs: 0, log, force: false });
  const [line = "", ...others] = lines.splice(0);
  deepEqual(others, []);
  const { event, verdict, check } = JSON.parse(line);
  deepEqual([event, verdict, check], ["directory.check_warning", "warn", "clock"]);
  const broken = stubbed(libc, { tryLock: () => 0 });
  throws(
    () => checkDirectoryAtStartup({ ...checkOptions, calls: broken, log: SILENT_LOG, force: false }),
    (error) =>
      error instanceof UnsupportedDirectoryError && error.message.includes("--force") &&
      error.message.includes("two descriptors"),
  );
  checkDirectoryAtStartup({ ...checkOptions, calls: broken, log, force: true });
  deepEqual(lines.map((each) => JSON.parse(each).verdict), ["fail"]);
});

Deno.test("checkDirectoryAtStartup does not suggest --force for an inaccessible directory", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const checkOptions = { ...options(libc, directory.path), log: SILENT_LOG, force: false };
  for (const call of ["openForReading", "open"]) {
    throws(
      () =>
        checkDirectoryAtStartup({ ...checkOptions, calls: stubbed(libc, { [call]: () => -ERRNO.EACCES }) }),
      ({ message }: Error) => message.includes("chown") && !message.includes("--force"),
    );
  }
});

Deno.test("checkDirectoryAtStartup only warns about a full disk, so that a daemon can restart", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const lines: string[] = [];
  const log = createLog({ level: "info", clock: SYSTEM_CLOCK, write: (line) => void lines.push(line) });
  const { rival: _rival, ...checkOptions } = options(libc, directory.path);
  const open: FileCalls["open"] = (path, mode) =>
    mode === "create-new" ? -ERRNO.ENOSPC : libc.open(path, mode);
  checkDirectoryAtStartup({ ...checkOptions, calls: stubbed(libc, { open }), log, force: false });
  deepEqual(lines.map((line) => JSON.parse(line).text), ["cannot create a file: ENOSPC"]);
});

Deno.test("[I-1] checkDirectory fails if the lock that elects a daemon excludes nobody", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const { mock: tryLock } = mock.method(Deno.FsFile.prototype, "tryLockSync", () => true);
  try {
    for (const variant of [{}, { hasLockFiles: false }, { calls: undefined }]) {
      equal(verdicts(checkDirectory({ ...options(libc, directory.path), ...variant })).election, "fail");
    }
  } finally {
    tryLock.restore();
  }
  deepEqual([...Deno.readDirSync(directory.path)], []);
});
