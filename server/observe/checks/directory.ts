/**
 * Health checks for a lock directory: identifies the file system and tests the operations that the daemon
 * relies on. The daemon runs them at startup, and `distrilock doctor` on demand. They need no permissions
 * beyond the daemon's, and report whatever could not be checked.
 *
 * Sources: fstatfs(2), fcntl_locking(2), nfs(5); Linux `include/uapi/linux/magic.h`; for FUSE
 * `fs/fuse/file.c`.
 *
 * @module
 */
import { statfsSync } from "node:fs";
import { ERRNO, type ErrnoClass, errnoClass, errnoName, lockRefused } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_TO_END,
  LOCK_UNLOCK,
  LOCK_WRITE,
} from "../../../ffi/file_calls.ts";
import { descriptorLimit, type KernelTextCalls, type Libc, type LimitCalls } from "../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import {
  DEFAULT_LIMITS,
  type Limits,
  LimitsError,
  planDescriptors,
  RELAY_DESCRIPTORS,
} from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { CLOCK_START_MS } from "../../store/token_floor.ts";
import { writeAt } from "../../store/directory/local/files.ts";
import { PRIVATE_DIRECTORY } from "../../store/directory/local/owner.ts";
import { isOnNfs, type Mount, mountOf, NFS_NEEDS_FFI, nfsFacts } from "../../store/directory/nfs/mount.ts";
import { type Finding, findings, formatFinding } from "./finding.ts";
import { assessNfs, type NfsProbeCalls, probeNfs } from "./nfs.ts";

/** The system calls that the checks use. */
export type CheckCalls =
  & NfsProbeCalls
  & KernelTextCalls
  & LimitCalls
  & Pick<Libc, "fileSystem">;

/** Options of {@link checkDirectory}. */
export interface CheckOptions {
  /** Undefined without FFI. */
  readonly calls: CheckCalls | undefined;
  readonly directory: string;
  /** Default: true. Only lock files need `fcntl` locks, but every daemon needs a supported file system. */
  readonly hasLockFiles?: boolean;
  readonly limits: Pick<Limits, "connectionsMax">;
  /** The current time in Unix milliseconds. */
  readonly wallMs: number;
  readonly rival: SecondProcess;
}

/**
 * Tries, from a second process, to lock a file that this process has locked. The expected result is
 * "refused". "nothing" means that no second process was started.
 */
export type SecondProcess = (path: string) => SecondProcessResult;

/** See {@link SecondProcess}. */
export type SecondProcessResult =
  | { readonly result: "refused" | "granted" }
  | { readonly result: "error" | "nothing"; readonly text: string };

/** The lock directory is unusable, or may not provide mutual exclusion. */
export class UnsupportedDirectoryError extends Error {
  override readonly name = "UnsupportedDirectoryError";

  constructor(directory: string, results: readonly Finding[]) {
    const faults = results.filter(({ verdict }) => verdict === "fail");
    // --force cannot help if the directory cannot be opened or written.
    const isInaccessible = faults.some(({ check }) => check === "directory" || check === "writing");
    const force = isInaccessible ? "" : " To accept the risk and start anyway, pass --force.";
    super(`Cannot serve ${directory}: ${faults.map(formatFinding).join("; ")}.${force}`);
  }
}

/**
 * Runs the startup checks and logs any problems. Skips the two-process test, which would double the startup
 * time. Throws an {@link UnsupportedDirectoryError} if a check fails, unless `force` is set.
 */
export function checkDirectoryAtStartup(
  { log, force, ...options }: Omit<CheckOptions, "rival"> & {
    readonly log: Log;
    readonly force: boolean;
  },
): void {
  const rival = (): SecondProcessResult => ({
    result: "nothing",
    text: "only distrilock doctor runs this check",
  });
  const results = checkDirectory({ ...options, rival });
  const hasFailed = results.some(({ verdict }) => verdict === "fail");
  if (hasFailed && !force) throw new UnsupportedDirectoryError(options.directory, results);
  for (const { verdict, event = "directory.check_warning", ...finding } of results) {
    if (verdict === "warn" || verdict === "fail") log.warn(event, { verdict, ...finding });
  }
}

/** Checks a directory and returns the findings in report order. Leaves no files behind. */
export function checkDirectory(options: CheckOptions): Finding[] {
  const { calls, directory, hasLockFiles = true, limits, wallMs, rival } = options;
  const trialPath = `${directory}/${PRIVATE_DIRECTORY}-trial-${crypto.randomUUID()}`;
  if (!calls) return checkWithoutFfi(directory, trialPath, wallMs);
  // The trailing dot makes the kernel follow a symlink to the directory, as it does for any path inside it.
  const fd = calls.openForReading(`${directory}/.`);
  if (fd < 0) return [cannotOpen(directory, -fd)];
  try {
    const link = findLink(directory);
    if (link) return [link];
    const facts = nfsFacts(calls, fd);
    // Check NFS before taking any lock. If the server confuses this host with another, every call can destroy
    // the other host's locks.
    const nfsFindings = !facts ? [] : [
      ...assessNfs(facts),
      ...probeNfs({
        calls,
        facts,
        trialPath,
        directory,
        wallMs: () => SYSTEM_CLOCK.wallMs(),
        sleep: (ms) => void Atomics.wait(SLEEPER, 0, 0, ms),
      }),
    ];
    const hasFailed = nfsFindings.some(({ verdict }) => verdict === "fail");
    const probe = () => {
      if (facts) return probeDirectory(calls, trialPath, rival);
      if (!hasLockFiles) return probeElection(trialPath);
      const electionFaults = probeElection(trialPath).filter(({ check, verdict }) =>
        check === "election" && verdict === "fail"
      );
      return [...probeDirectory(calls, trialPath, rival), ...electionFaults];
    };
    const probeFindings = hasFailed ? [] : probe();
    // Skip the ownership checks for an unwritable directory. Their advice assumes the current owner, and
    // would contradict the advice to change the owner.
    const isInaccessible = probeFindings.some(({ check, verdict }) =>
      check === "writing" && verdict === "fail"
    );
    // On NFS, a plain open would give this host a delegation on a file that other hosts need. Opening the
    // settings for writing would wait for the delegation of a dead host.
    const open = (path: string) => {
      if (path.endsWith(`/${PRIVATE_DIRECTORY}/settings`)) return calls.openForReading(path);
      return facts ? calls.openDirect(path, "existing") : calls.open(path, "existing");
    };
    return [
      ...checkFileSystem(calls, fd),
      ...nfsFindings,
      ...probeFindings,
      ...hasFailed || isInaccessible ? [] : probeOwners(calls, directory, open),
      assessDescriptors(descriptorLimit(calls).hard, limits),
      assessClock(wallMs),
    ];
  } finally {
    calls.close(fd);
  }
}

/** The part of {@link checkDirectory} that Deno's own API allows. */
function checkWithoutFfi(directory: string, trialPath: string, wallMs: number): Finding[] {
  const link = findLink(directory);
  if (link) return [link];
  try {
    if (isOnNfs(directory, undefined)) return [findings("directory").fail(NFS_NEEDS_FFI)];
    // Other systems have no fixed numbers for their types of file system.
    const fileSystem = Deno.build.os === "linux"
      ? assessFileSystem(statfsSync(directory).type, undefined)
      : unidentifiedFileSystem("that requires Linux");
    const skipped = findings("other checks").skip(
      "not checked without FFI: mount options, free space, file owners and the open file limit",
    );
    return [fileSystem, ...probeElection(trialPath), assessClock(wallMs), skipped];
  } catch (error) {
    return [cannotOpen(directory, errnoOf(error))];
  }
}

/** Returns the errno of an error from Deno's API, or EIO if it has no name here. Rethrows other errors. */
function errnoOf(error: unknown): number {
  if (!isSystemError(error)) throw error;
  const { code } = error as Error & { readonly code: keyof typeof ERRNO };
  return ERRNO[code] ?? ERRNO.EIO;
}

const SLEEPER = new Int32Array(new SharedArrayBuffer(4));
const CHOWN_ADVICE = "make the server's user its owner";
const PERMISSION_ADVICE =
  `${CHOWN_ADVICE}: chown -R USER DIRECTORY/ && chmod u+rwx DIRECTORY; if a group shares it: usermod -aG GROUP USER`;
const PATH_ADVICE = "pass a valid directory to --directory";
const ADVICE: Readonly<Record<ErrnoClass, string>> = {
  permission: PERMISSION_ADVICE,
  space: "free up disk space or inodes, or raise the disk quota",
  gone: "create the directory, and do not move or delete it while it is in use",
  descriptors: "raise the open file limit",
};

function adviceOn(errno: number): string {
  const kind = errnoClass(errno);
  return kind ? ADVICE[kind] : "check the kernel log for disk errors";
}

function cannotOpen(directory: string, errno: number): Finding {
  const advice: Record<number, string> = {
    [ERRNO.ENOENT]: `create it: mkdir -p ${directory}`,
    [ERRNO.EACCES]: `${PERMISSION_ADVICE}; the user also needs execute permission on all parent directories`,
    [ERRNO.ENOTDIR]: PATH_ADVICE,
    [ERRNO.ELOOP]: PATH_ADVICE,
    [ERRNO.ENAMETOOLONG]: PATH_ADVICE,
    [ERRNO.ESTALE]: "remount it: the NFS file handle is stale",
  };
  const why = errno === ERRNO.ENOTDIR ? "not a directory" : errnoName(errno);
  return findings("directory").fail(`cannot open ${directory}: ${why}`, advice[errno] ?? adviceOn(errno));
}

/**
 * Detects a symlink in place of a private subdirectory. A daemon running as root would create and delete
 * files at its target.
 */
function findLink(directory: string): Finding | undefined {
  for (const folder of [PRIVATE_DIRECTORY, `${PRIVATE_DIRECTORY}/terms`]) {
    try {
      if (!Deno.lstatSync(`${directory}/${folder}`).isSymlink) continue;
      return findings("directory").fail(`${folder} is a symbolic link`, "replace it with a real directory");
    } catch (error) {
      // Other checks report a missing or inaccessible directory.
      if (!isSystemError(error)) throw error;
    }
  }
  return undefined;
}

function checkFileSystem(calls: CheckCalls, fd: number): Finding[] {
  const result = calls.fileSystem(fd);
  if (typeof result === "number") {
    return [unidentifiedFileSystem(`fstatfs failed with ${errnoName(-result)}`)];
  }
  const mount = mountOf(calls, fd);
  return [
    assessFileSystem(result.type, mount),
    assessMount(mount, result.readOnly),
    assessSpace(result.freeBytes, result.freeInodes),
  ];
}

function unidentifiedFileSystem(reason: string): Finding {
  return findings("file system").warn(
    `not identified: ${reason}`,
    "verify that the directory is on a local disk, because two servers on a network, shared or FUSE " +
      "file system may grant the same lock",
  );
}

/** Why each class of file system is unsafe. Each text follows the file system's name in a finding. */
const PROBLEMS = {
  network:
    "is a network file system: its server can silently drop a lock, which two processes may then hold at once",
  oldNfs: "is NFS without leases: lock behaviour is undefined when a host crashes or is partitioned",
  shared:
    "is shared with another kernel that may not see this host's locks: two processes may hold the same lock",
  fuse: "is a FUSE file system: whether its locks are reliable depends on the FUSE driver",
  cluster:
    "is a cluster file system: its open file description locks are not known to be safe across hosts " +
    "or during a network partition",
  kernel: "is a virtual file system that cannot store files",
  unknown: "is not a recognized file system",
} as const;

type FileSystemClass = "fine" | keyof typeof PROBLEMS;

/**
 * File systems by fstatfs(2) magic number. We require open file description (OFD) locks that exclude every
 * process with access to the directory, are released when their process exits, and are never lost otherwise.
 * A local file system used by a single kernel provides that.
 */
const BY_MAGIC: ReadonlyMap<number, readonly [name: string, judgement: FileSystemClass]> = new Map([
  [0xef51, ["ext2", "fine"]],
  [0xef53, ["ext2, ext3 or ext4", "fine"]],
  [0x58465342, ["xfs", "fine"]],
  [0x9123683e, ["btrfs", "fine"]],
  [0x2fc12fc1, ["zfs", "fine"]],
  [0x01021994, ["tmpfs", "fine"]],
  [0x858458f6, ["ramfs", "fine"]],
  [0x794c7630, ["overlayfs", "fine"]],
  [0xf2f52010, ["f2fs", "fine"]],
  [0xca451a4e, ["bcachefs", "fine"]],
  [0x3153464a, ["jfs", "fine"]],
  [0x6969, ["nfs", "network"]],
  [0x517b, ["smb", "network"]],
  [0xff534d42, ["cifs", "network"]],
  [0xfe534d42, ["smb2 or smb3", "network"]],
  [0x5346414f, ["afs", "network"]],
  [0x6b414653, ["afs", "network"]],
  [0x73757245, ["coda", "network"]],
  [0x564c, ["ncp", "network"]],
  [0x01021997, ["9p", "shared"]],
  [0x786f4256, ["vboxsf", "shared"]],
  [0xbacbacbc, ["vmhgfs", "shared"]],
  [0x65735546, ["fuse", "fuse"]],
  [0x00c36400, ["ceph", "cluster"]],
  [0x01161970, ["gfs2", "cluster"]],
  [0x7461636f, ["ocfs2", "cluster"]],
  [0x0bd00bd0, ["lustre", "cluster"]],
  [0x47504653, ["gpfs", "cluster"]],
  [0x19830326, ["beegfs", "cluster"]],
  [0x9fa0, ["proc", "kernel"]],
  [0x62656572, ["sysfs", "kernel"]],
]);

/** Types that share a magic number and can be told apart only in the mount table. */
const BY_MOUNT_TYPE: ReadonlyMap<string | undefined, FileSystemClass> = new Map([
  ["virtiofs", "shared"],
  ["nfs", "oldNfs"],
  // Whether NFSv4 is safe depends on the mount options and the server, which `nfs.ts` checks.
  ["nfs4", "fine"],
]);

/** Classifies a file system by its magic number and, if known, its type in the mount table. */
export function assessFileSystem(magic: number, mount: Mount | undefined): Finding {
  const { ok, warn, fail } = findings("file system");
  const [nameByMagic, byMagic = "unknown"] = BY_MAGIC.get(magic) ?? [];
  const category = BY_MOUNT_TYPE.get(mount?.type) ?? byMagic;
  const name = mount?.type ?? nameByMagic ?? `0x${magic.toString(16)}`;
  const where = mount === undefined ? "" : ` (${mount.source} on ${mount.point})`;
  if (category === "fine") return ok(`${name}${where}`);
  const text = `${name}${where} ${PROBLEMS[category]}`;
  const advice = "put the directory on a local disk, or on NFSv4 (vers=4.2,hard) to share it between hosts";
  return category === "unknown"
    ? warn(text, `unless you know that its locks are reliable, ${advice}`)
    : fail(text, advice);
}

/** Mount options that let fsync return before the data is durable. */
const UNSAFE_SYNC_OPTIONS = [
  "nobarrier",
  "barrier=0",
  "volatile",
  "fsync=volatile",
  "fsync_mode=nobarrier",
  "fsync_mode=nosync",
];

/** Checks that the mount is writable and honours fsync. */
export function assessMount(mount: Mount | undefined, readOnly: boolean): Finding {
  const { ok, skip, warn, fail } = findings("mount");
  if (readOnly || mount?.options.includes("ro")) {
    return fail("mounted read-only", `remount it: mount -o remount,rw ${mount?.point ?? "…"}`);
  }
  if (mount === undefined) return skip("not checked: the mount options are not available in /proc");
  const unsafeOptions = UNSAFE_SYNC_OPTIONS.filter((option) => mount.options.includes(option)).join(", ");
  if (unsafeOptions === "") return ok([...new Set(mount.options)].join(","));
  const text =
    `mounted with ${unsafeOptions}: synced data may not reach the disk, so fencing tokens may be ` +
    "reused after a power failure";
  return warn(text, `mount it without ${unsafeOptions}`);
}

/** Warning threshold for free space. The journal needs room for a snapshot. */
const FREE_BYTES_LOW = 16 * 1024 * 1024;
/** Warning threshold for free inodes. Each plain name in use has a file. */
const FREE_INODES_LOW = 1_000;

/** Warns if disk space or inodes are running low. */
export function assessSpace(freeBytes: number, freeInodes: number): Finding {
  const { ok, warn } = findings("free space");
  const mebibytes = Math.floor(freeBytes / 1024 / 1024);
  const shown = mebibytes < 10_240 ? `${mebibytes} MiB` : `${Math.floor(mebibytes / 1024)} GiB`;
  const inodes = `${freeInodes} inodes`;
  const low = [freeBytes < FREE_BYTES_LOW && shown, freeInodes < FREE_INODES_LOW && inodes].filter(Boolean);
  if (low.length === 0) return ok(freeInodes === Infinity ? shown : `${shown} and ${inodes}`);
  return warn(
    `only ${low.join(" and ")}`,
    "free up space: on a full disk, held locks are kept but none is granted",
  );
}

/** Warn if the descriptor limit allows less than this fraction of `--connections-max`. */
const CONNECTIONS_FRACTION_MIN = 0.9;

/** Checks that the hard limit on open files is enough for the configured connections. */
export function assessDescriptors(hard: number, limits: Pick<Limits, "connectionsMax">): Finding {
  const { ok, warn, fail } = findings("open files");
  try {
    const { connectionDescriptorsMax, lockFilesMax } = planDescriptors(hard, limits);
    const connectionsMax = Math.floor(connectionDescriptorsMax / RELAY_DESCRIPTORS);
    const tcpMax = Math.min(connectionDescriptorsMax, limits.connectionsMax);
    const text = `${hard}: enough for ${tcpMax} TCP or ${connectionsMax} HTTP connections, ` +
      `and ${lockFilesMax} lock files`;
    // The default is a generous ceiling, not something the operator asked for.
    const isDefault = limits.connectionsMax === DEFAULT_LIMITS.connectionsMax;
    if (connectionsMax >= (isDefault ? 1_000 : limits.connectionsMax * CONNECTIONS_FRACTION_MIN)) {
      return ok(text);
    }
    const recommended = 2 * RELAY_DESCRIPTORS * limits.connectionsMax + 100;
    const advice = `raise the hard limit to ${recommended} or more (LimitNOFILE=, ulimit -Hn), or lower ` +
      `--connections-max, which is ${limits.connectionsMax}`;
    return warn(text, advice);
  } catch (error) {
    if (!(error instanceof LimitsError)) throw error;
    return fail(
      `a limit of ${hard} is too low to serve any clients`,
      "raise the hard limit (LimitNOFILE=, ulimit -Hn)",
    );
  }
}

/** Checks that the wall clock can provide a floor for fencing tokens. */
export function assessClock(wallMs: number): Finding {
  const { ok, warn } = findings("clock");
  const advice = "set the clock and keep it synchronized (chrony, systemd-timesyncd)";
  if (wallMs < CLOCK_START_MS) {
    // The time may be outside of the range of a Date.
    const shown = Number.isFinite(wallMs) ? new Date(wallMs).toISOString() : String(wallMs);
    const text = `the clock reads ${shown}, which is in the past: if the directory is wiped, ` +
      "fencing tokens will be reused";
    return warn(text, advice);
  }
  return ok("plausible");
}

/** A daemon locks bytes beyond 4 GiB, so the test does too. */
const HIGH_OFFSET = 2 ** 32;
const MOVE_ADVICE = "put the directory on a file system with working locks, such as a local disk";

/**
 * Creates, writes, locks, unlocks and removes a scratch file, because a file system may not behave as its
 * type suggests.
 */
export function probeDirectory(calls: FileCalls, path: string, rival: SecondProcess): Finding[] {
  const first = calls.open(path, "create-new");
  if (first < 0) return [assessWriting({ verb: "create", errno: -first })];
  try {
    const second = calls.open(path, "existing");
    if (second < 0) return [assessWriting({ verb: "open", errno: -second })];
    try {
      const fault = findLockFault(calls, { path, first, second });
      const { ok, fail } = findings("locks");
      return [
        probeWriting(calls, first),
        fault === undefined
          ? ok("a lock on one file descriptor blocks another until it is released")
          : fail(fault, MOVE_ADVICE),
        probeSecondProcess(calls, first, () => rival(path)),
      ];
    } finally {
      calls.close(second);
    }
  } finally {
    calls.close(first);
    calls.unlink(path);
  }
}

/**
 * Like {@link probeDirectory}, but tests the runtime's lock, which elects the active daemon of a local
 * directory. A file system can support `fcntl` locks and not that one, or the reverse.
 */
function probeElection(path: string): Finding[] {
  const { ok, fail } = findings("election");
  using stack = new DisposableStack();
  let verb = "create";
  try {
    const first = Deno.openSync(path, { write: true, createNew: true, mode: 0o600 });
    stack.defer(() => Deno.removeSync(path));
    stack.use(first);
    verb = "write";
    writeAt(first, 0, new Uint8Array(1));
    verb = "sync";
    first.syncDataSync();
    verb = "lock";
    const second = stack.use(Deno.openSync(path));
    const isExclusive = first.tryLockSync(true) && !second.tryLockSync(false);
    return [
      assessWriting(undefined),
      isExclusive
        ? ok("a server's lock on a file excludes other servers")
        : fail("two descriptors were granted the same lock", MOVE_ADVICE),
    ];
  } catch (error) {
    if (verb === "lock") return [fail(`cannot lock: ${(error as Error).message}`, MOVE_ADVICE)];
    return [assessWriting({ verb, errno: errnoOf(error) })];
  }
}

function probeWriting(calls: FileCalls, fd: number): Finding {
  const bytes = new TextEncoder().encode("trial");
  const steps = [
    ["write", () => calls.write(fd, bytes, 0)],
    ["sync", () => calls.sync(fd)],
    ["read", () => calls.read(fd, new Uint8Array(bytes.length), 0)],
  ] as const;
  for (const [verb, call] of steps) {
    const outcome = call();
    if (outcome < 0) return assessWriting({ verb, errno: -outcome });
  }
  return assessWriting(undefined);
}

/** Reports the result of the write test. `failure` gives the operation that failed and its errno. */
export function assessWriting(
  failure: { readonly verb: string; readonly errno: number } | undefined,
): Finding {
  const { ok, warn, fail } = findings("writing");
  if (!failure) return ok("files can be created, written, synced and removed");
  const { verb, errno } = failure;
  // A full disk is only a warning: existing lock files still work.
  const report = errnoClass(errno) === "space" ? warn : fail;
  return report(`cannot ${verb} a file: ${errnoName(errno)}`, adviceOn(errno));
}

/** Tests mutual exclusion between two descriptors, which OFD locks treat like two processes. */
function findLockFault(
  calls: FileCalls,
  { path, first, second }: { readonly path: string; readonly first: number; readonly second: number },
): string | undefined {
  const lock = (fd: number) => calls.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  const lockResult = lock(first);
  if (lockResult < 0) return `cannot lock: ${errnoName(-lockResult)}`;
  // Detect classic POSIX record locks, which are released when any descriptor of the file is closed.
  const third = calls.open(path, "existing");
  if (third >= 0) calls.close(third);
  const secondResult = calls.tryLock(second, LOCK_WRITE, HIGH_OFFSET, 1);
  if (secondResult >= 0) return "two descriptors were granted the same lock";
  if (!lockRefused(-secondResult)) return `cannot lock: ${errnoName(-secondResult)}`;
  const conflict = calls.conflicting(second, LOCK_WRITE, HIGH_OFFSET, 1);
  if (conflict !== LOCK_WRITE) return "F_OFD_GETLK does not report a held lock";
  const unlocked = calls.tryLock(first, LOCK_UNLOCK, 0, LOCK_TO_END);
  if (unlocked < 0) return `cannot unlock: ${errnoName(-unlocked)}`;
  const relockResult = lock(second);
  if (relockResult < 0) return `a released lock cannot be acquired again: ${errnoName(-relockResult)}`;
  calls.tryLock(second, LOCK_UNLOCK, 0, LOCK_TO_END);
  return undefined;
}

function probeSecondProcess(calls: FileCalls, fd: number, runProbe: () => SecondProcessResult): Finding {
  const { ok, skip, fail } = findings("two processes");
  const lockResult = calls.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  if (lockResult < 0) return fail(`cannot lock: ${errnoName(-lockResult)}`, MOVE_ADVICE);
  const outcome = runProbe();
  switch (outcome.result) {
    case "refused":
      return ok("a lock held by one process blocks another");
    case "granted":
      return fail("two processes were granted the same lock", MOVE_ADVICE);
    case "error":
      return fail(`the other process cannot lock: ${outcome.text}`, MOVE_ADVICE);
    case "nothing":
      return skip(`not checked: ${outcome.text}`);
  }
}

/** Limits the number of files checked, because the checks delay startup. */
const FILES_MAX = 1_000;
/** The paths that a daemon must be able to open in order to start. */
const REQUIRED_PATHS = [
  "./",
  ...["", "settings", "owner", "active", "tokens", "journal", "terms"].map((name) =>
    `${PRIVATE_DIRECTORY}/${name}`
  ),
];

/**
 * Checks the ownership of the directory and its files, and tries to open them. Root can open anything, so the
 * permission bits are also checked against the directory's owner, or its group if root created it for a
 * group.
 */
function probeOwners(calls: CheckCalls, directory: string, open: (path: string) => number): Finding[] {
  const directoryInfo = Deno.statSync(directory);
  const lockFiles = calls.list(directory).take(FILES_MAX).filter((name) => name.endsWith(".lck"));
  const paths = [...REQUIRED_PATHS, ...lockFiles];
  const [status, irregular] = [emptyStatus(), new Array<string>()];
  const inaccessible = paths.filter((path) => {
    const fd = open(`${directory}/${path}`);
    // Opening a FIFO with O_DIRECT fails with EINVAL.
    const isNoFile = fd >= 0
      ? calls.status(fd, status) >= 0 && !status.regular
      : -fd === ERRNO.EISDIR || -fd === ERRNO.ELOOP || -fd === ERRNO.EINVAL;
    if (isNoFile && path.endsWith(".lck")) irregular.push(path);
    if (fd >= 0) calls.close(fd);
    else if (-fd !== ERRNO.EISDIR) return errnoClass(-fd) === "permission" && -fd !== ERRNO.EROFS;
    const isForGroup = directoryInfo.gid !== 0 && ((directoryInfo.mode ?? 0) & 0o022) === 0o020;
    return (directoryInfo.uid !== 0 || isForGroup) && !isOpenTo(directoryInfo, `${directory}/${path}`);
  });
  const isOutsider = inaccessible.some((path) =>
    isOpenTo(directoryInfo, `${directory}/${path}`, { asOwner: false })
  );
  const results = assessOwners(directory, directoryInfo, { inaccessible, isOutsider });
  if (irregular.length === 0) return results;
  const text = `not regular files, so their names cannot be locked: ${
    irregular[0]
  } (${irregular.length} in total)`;
  return [...results, findings("lock files").warn(text, "move them out of the directory")];
}

/**
 * Whether the directory's owner, or the group that shares the directory, can open the file. With `asOwner:
 * false`, whether every member of the group can.
 */
function isOpenTo(directory: Deno.FileInfo, path: string, { asOwner = true } = {}): boolean {
  try {
    const { uid, gid, mode, isDirectory } = Deno.statSync(path);
    const allows = (bits: number) => (~(mode ?? 0) & bits & (isDirectory ? 0o777 : 0o666)) === 0;
    if (asOwner && uid !== 0 && uid === directory.uid) return allows(0o700);
    return (gid === directory.gid && allows(0o070)) || allows(0o007);
  } catch (error) {
    // The file was removed meanwhile.
    if (error instanceof Deno.errors.NotFound) return asOwner;
    // The parent directory is inaccessible.
    if (error instanceof Deno.errors.PermissionDenied) return false;
    throw error;
  }
}

/**
 * Reports whether other users have access, and whether a daemon running as the directory's user or group can
 * open every file. `isOutsider` means that the current user cannot open a file that the group can.
 */
function assessOwners(
  directory: string,
  { mode, uid, gid }: Deno.FileInfo,
  { inaccessible, isOutsider }: { readonly inaccessible: readonly string[]; readonly isOutsider: boolean },
): Finding[] {
  const [access, owners] = [findings("access"), findings("owners")];
  const isForGroup = ((mode ?? 0) & 0o020) !== 0;
  const quoted = `'${directory.replaceAll("'", "'\\''")}'`;
  const isExposed = ((mode ?? 0) & 0o007) !== 0;
  // The trailing slash follows a symlink to the directory. `chown -H` would also change the targets of
  // symlinks inside it.
  const tree = `${quoted}/`;
  const restrictCommand = `chmod -R o-rwx ${quoted}`;
  // A world-writable directory's owner and group do not reveal its intended user. With the sticky bit it is a
  // shared directory such as /run/lock, where a recursive chown would break other programs.
  const isWorldWritable = ((mode ?? 0) & 0o002) !== 0;
  const isSticky = ((mode ?? 0) & 0o1000) !== 0;
  let worldWritableAdvice: string | undefined;
  if (isWorldWritable) {
    worldWritableAdvice = isSticky
      ? `use a dedicated directory: --directory ${quoted}/distrilock`
      : `${CHOWN_ADVICE}: chown -R USER ${tree} && ${restrictCommand}`;
  }
  const exposed = access.warn(
    "other users can access the directory: they may read lock names and values, and block any lock",
    worldWritableAdvice ?? restrictCommand,
  );
  // Never suggest joining group 0, which grants access to far more than these files.
  const groupAdvice = gid
    ? `add this user to group ${gid}, even if it owns the directory: usermod -aG ${gid} USER`
    : `chown -R ${uid || "USER"} ${tree}`;
  const repairCommand = isForGroup
    ? `chgrp -R ${gid ?? 0} ${tree} && chmod -R ug+rwX ${tree}`
    : `chown -R ${uid ?? 0}:${gid ?? 0} ${tree} && chmod -R u+rwX ${tree}`;
  const ownerAdvice = isOutsider ? groupAdvice : repairCommand;
  const [first] = inaccessible;
  const forbidden = first === undefined
    ? undefined
    : owners[REQUIRED_PATHS.includes(first) ? "fail" : "warn"](
      `the server's user or group cannot open some files, such as ${first} (${inaccessible.length} in total): wrong owner or mode`,
      worldWritableAdvice ?? ownerAdvice,
    );
  return [
    isExposed
      ? { ...exposed, event: "directory.exposed" }
      : access.ok(`restricted to its owner${isForGroup ? " and group" : ""}`),
    forbidden ? { ...forbidden, event: "directory.permission_denied" } : owners.ok("all files can be opened"),
  ];
}
