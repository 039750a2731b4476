/**
 * Examines a directory of locks: reads the type of its file system, tries the operations of the daemon there,
 * and judges the results. The daemon does so before it serves, `distrilock doctor` on demand. It needs no
 * more permissions than the daemon has; it reports what it cannot check.
 *
 * Sources: fstatfs(2), fcntl_locking(2), nfs(5); Linux `include/uapi/linux/magic.h`; for FUSE
 * `fs/fuse/file.c`.
 *
 * @module
 */
import { ERRNO, type ErrnoClass, errnoClass, errnoName, lockRefused } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_READ,
  LOCK_TO_END,
  LOCK_UNLOCK,
  LOCK_WRITE,
} from "../../../ffi/file_calls.ts";
import { descriptorLimit, type KernelTextCalls, type Libc, type LimitCalls } from "../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../runtime/clock.ts";
import {
  DEFAULT_LIMITS,
  DESCRIPTORS_PER_CONNECTION,
  type Limits,
  LimitsError,
  planDescriptors,
} from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import { isOfSystem } from "../../runtime/system_error.ts";
import { ENDED } from "../directory/journal.ts";
import { CLOCK_START_MS, Ledger, ledgerClockMs, LedgerError } from "../directory/ledger.ts";
import { PRIVATE_DIRECTORY } from "../directory/lock_files.ts";
import { type Mount, mountOf, nfsFacts } from "../directory/nfs/mount.ts";
import { type Finding, findings, sentence } from "./finding.ts";
import { type DirectCalls, DirectFiles } from "../directory/nfs/direct_files.ts";
import { judgeNfs, tryNfs } from "./nfs.ts";

/** The calls of an examination. */
export type ExaminationCalls =
  & DirectCalls
  & KernelTextCalls
  & LimitCalls
  & Pick<Libc, "fileSystem" | "list">;

/** Options of an examination. */
export interface ExaminationOptions {
  readonly calls: ExaminationCalls;
  readonly directory: string;
  readonly limits: Pick<Limits, "connectionsMax">;
  /** The wall clock, in milliseconds since 1970. */
  readonly wallMs: number;
  readonly rival: Rival;
}

/**
 * Tries from another process to take a lock that this process holds, and returns the result: refused, as it
 * must be; granted; an error; or undefined, when no other process could be started.
 */
export type Rival = (path: string) => RivalAnswer;

/** See {@link Rival}. */
export type RivalAnswer =
  | { readonly told: "refused" | "granted" }
  | { readonly told: "error" | "nothing"; readonly text: string };

/** Locks may not exclude in the directory that the daemon was about to serve. */
export class UnfitDirectoryError extends Error {
  override readonly name = "UnfitDirectoryError";
  /** All results of the examination. */
  readonly findings: readonly Finding[];

  constructor(directory: string, found: readonly Finding[]) {
    const faults = found.filter(({ verdict }) => verdict === "fail");
    // No flag helps where the directory cannot be opened or written.
    const isClosed = faults.some(({ check }) => check === "directory" || check === "writing");
    const force = isClosed ? [] : ["or take the risk with --force"];
    super(`Cannot serve ${directory}: ${[...faults.map(sentence), ...force].join("; ")}`);
    this.findings = found;
  }
}

/**
 * Examines a directory before a daemon serves it, without the second process, which would take as long as the
 * whole start. Logs all problems. Throws an {@link UnfitDirectoryError} when locks may not exclude there,
 * unless `force` is true.
 */
export function admitDirectory(
  { log, force, ...options }: Omit<ExaminationOptions, "rival"> & {
    readonly log: Log;
    readonly force: boolean;
  },
): void {
  const rival = () => ({ told: "nothing", text: "the daemon leaves that to distrilock doctor" }) as const;
  const found = examineDirectory({ ...options, rival });
  const isUnfit = found.some(({ verdict }) => verdict === "fail");
  if (isUnfit && !force) throw new UnfitDirectoryError(options.directory, found);
  for (const { verdict, event = "directory.doubtful", ...finding } of found) {
    if (verdict === "warn" || verdict === "fail") log.warn(event, { verdict, ...finding });
  }
}

/** Examines a directory; returns the findings in the order of the report. Leaves no files behind. */
export function examineDirectory(options: ExaminationOptions): Finding[] {
  const { calls, directory, limits, wallMs, rival } = options;
  // The dot makes the kernel follow a symbolic link to the directory, as with every path into it.
  const fd = calls.openForReading(`${directory}/.`);
  if (fd < 0) return [cannotOpen(directory, -fd)];
  try {
    const link = findLink(directory);
    if (link) return [link];
    const trialPath = `${directory}/${PRIVATE_DIRECTORY}-trial-${crypto.randomUUID()}`;
    const facts = nfsFacts(calls, fd);
    // Done before any lock is tried: on a host that the server takes for another one, each call does harm.
    const onNfs = !facts ? [] : [
      ...judgeNfs(facts),
      ...tryNfs({
        calls,
        facts,
        trialPath,
        rosterPath: `${directory}/${PRIVATE_DIRECTORY}/roster`,
        wallMs: () => SYSTEM_CLOCK.wallMs(),
        sleep: (ms) => void Atomics.wait(SLEEPER, 0, 0, ms),
      }),
    ];
    const isUnfit = onNfs.some(({ verdict }) => verdict === "fail");
    const tried = isUnfit ? [] : tryDirectory(calls, trialPath, rival);
    // Advice on its files is for the owner that it has now, and would undo that on the directory.
    const isClosed = tried.some(({ check, verdict }) => check === "writing" && verdict === "fail");
    // On NFS a plain open would leave this host a delegation of a file that others need.
    const files = facts ? new DirectFiles(calls) : calls;
    const open = (path: string) => facts ? calls.openDirect(path, "existing") : calls.open(path, "existing");
    return [
      ...judgeKernel(calls, fd),
      ...onNfs,
      ...tried,
      ...isUnfit || isClosed ? [] : tryOwners(calls, directory, open),
      judgeDescriptors(descriptorLimit(calls).hard, limits),
      judgeClock(wallMs, ledgerClockMs(files, `${directory}/${PRIVATE_DIRECTORY}/ledger`)),
    ];
  } finally {
    calls.close(fd);
  }
}

/**
 * Finds why a daemon could not open the ledger, by a dry run of its start. Only `distrilock doctor` needs
 * this: a daemon learns it from the real one.
 */
export function examineLedger(calls: ExaminationCalls, directory: string, wallMs: number): Finding[] {
  const fd = calls.openForReading(`${directory}/.`);
  if (fd < 0) return [cannotOpen(directory, -fd)];
  const files = nfsFacts(calls, fd) ? new DirectFiles(calls) : calls;
  calls.close(fd);
  const path = `${directory}/${PRIVATE_DIRECTORY}/ledger`;
  // Without a lock, one run may read a new ledger both before and after its first write.
  const fault = findLedgerFault(files, path, wallMs) && findLedgerFault(files, path, wallMs);
  return fault ? [findings("ledger").fail(fault)] : [];
}

/** Opens a ledger with calls that create, lock and write nothing. Returns the reason if that fails. */
function findLedgerFault(files: FileCalls, path: string, wallMs: number): string | undefined {
  const fd = files.open(path, "existing");
  if (fd === -ERRNO.ENOENT) return undefined;
  const dry: FileCalls = {
    open: () => fd,
    close: files.close.bind(files),
    conflicting: files.conflicting.bind(files),
    status: files.status.bind(files),
    links: files.links.bind(files),
    read: files.read.bind(files),
    write: (_fd, bytes) => bytes.length,
    sync: () => 0,
    unlink: () => 0,
    // Only daemons that have started, and share the directory, count: they have a read lock.
    tryLock: (_fd, type, start, length) =>
      type === LOCK_WRITE && files.conflicting(fd, type, start, length) === LOCK_READ ? -ERRNO.EAGAIN : 0,
  };
  try {
    Ledger.open(dry, path, { wallMs: () => wallMs }).close();
    return undefined;
  } catch (error) {
    if (!(error instanceof LedgerError)) throw error;
    return error.message;
  }
}

const SLEEPER = new Int32Array(new SharedArrayBuffer(4));
const GIVE = "give it to the user that the daemon runs as";
const LET_IN =
  `${GIVE}: chown -R USER DIRECTORY/ && chmod u+rwx DIRECTORY; if a group shares it: usermod -aG GROUP USER`;
const ANOTHER = "name a directory with --directory";
const ADVICE: { readonly [C in ErrnoClass]?: string } = {
  permission: LET_IN,
  space: "make room: on the disk, in the quota, or among the inodes",
  gone: "make the directory, and leave it where it is",
  descriptors: "raise the limit of open files",
};

function adviceOn(errno: number): string {
  return ADVICE[errnoClass(errno)] ?? "see what the kernel log says of the disk";
}

function cannotOpen(directory: string, errno: number): Finding {
  const advice: Record<number, string> = {
    [ERRNO.ENOENT]: `make it: mkdir -p ${directory}`,
    [ERRNO.EACCES]: `${LET_IN}; that user must be able to enter the folders above it, too`,
    [ERRNO.ENOTDIR]: ANOTHER,
    [ERRNO.ELOOP]: ANOTHER,
    [ERRNO.ENAMETOOLONG]: ANOTHER,
    [ERRNO.ESTALE]: "mount it again: its server no longer knows it",
  };
  const why = errno === ERRNO.ENOTDIR ? "no directory" : errnoName(errno);
  return findings("directory").fail(`cannot open ${directory}: ${why}`, advice[errno] ?? adviceOn(errno));
}

/** Finds a link in place of one of the daemon's folders: root would make and delete files where it leads. */
function findLink(directory: string): Finding | undefined {
  for (const folder of [PRIVATE_DIRECTORY, `${PRIVATE_DIRECTORY}/${ENDED}`]) {
    try {
      if (!Deno.lstatSync(`${directory}/${folder}`).isSymlink) continue;
      return findings("directory").fail(`${folder} is a symbolic link`, "put a folder in its place");
    } catch (error) {
      // It is missing, or closed, which other checks find.
      if (!isOfSystem(error)) throw error;
    }
  }
  return undefined;
}

function judgeKernel(calls: ExaminationCalls, fd: number): Finding[] {
  const told = calls.fileSystem(fd);
  if (typeof told === "number") {
    const text = `not looked at: fstatfs ended with ${errnoName(-told)}`;
    return [findings("file system").warn(text, "make sure yourself that it is a local one")];
  }
  const mount = mountOf(calls, fd);
  return [
    judgeType(told.type, mount),
    judgeMount(mount, told.readOnly),
    judgeSpace(told.freeBytes, told.freeInodes),
  ];
}

/** The problems with locks on kinds of file systems; each is the second half of a sentence. */
const TROUBLES = {
  network:
    "is a network file system: a lock that its server forgets is lost without a word, and then two processes hold it",
  oldNfs: "is NFS without leases: what becomes of locks when a host is cut off or dies is not decided",
  shared:
    "is shared with another kernel, which need not know of the locks taken here: two processes may hold the same lock",
  fuse: "is a FUSE file system: whether its locks exclude, and last, is up to the program behind it",
  cluster:
    "is a cluster file system: whether locks of open file descriptions exclude between its hosts, and what becomes of them when a " +
    "host is cut off, is not known",
  kernel: "is made by the kernel and keeps no files",
  unknown: "is none that this program knows",
} as const;

type Judgement = "fine" | keyof typeof TROUBLES;

/**
 * File systems by the magic number of fstatfs(2). Required are locks of open file descriptions that exclude
 * between all processes with access to the directory, that end with their process, and that never end
 * otherwise. A local file system of one kernel has them.
 */
const BY_MAGIC: ReadonlyMap<number, readonly [name: string, judgement: Judgement]> = new Map([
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

/** Types that differ in the mount table, but not in the magic number. */
const BY_MOUNT_TYPE: ReadonlyMap<string | undefined, Judgement> = new Map([
  ["virtiofs", "shared"],
  ["nfs", "oldNfs"],
  // Whether this one is fit depends on its options and its server: see `nfs.ts`.
  ["nfs4", "fine"],
]);

/** Judges a file system by its magic number and, if known, its type in the mount table. */
export function judgeType(magic: number, mount: Mount | undefined): Finding {
  const { ok, warn, fail } = findings("file system");
  const [known, byMagic = "unknown"] = BY_MAGIC.get(magic) ?? [];
  const judgement = BY_MOUNT_TYPE.get(mount?.type) ?? byMagic;
  const name = mount?.type ?? known ?? `0x${magic.toString(16)}`;
  const where = mount === undefined ? "" : ` (${mount.source} on ${mount.point})`;
  if (judgement === "fine") return ok(`${name}${where}`);
  const text = `${name}${where} ${TROUBLES[judgement]}`;
  const advice =
    "put the directory on a local disk of the machine whose processes share it, or on NFSv4 (vers=4.2,hard) for several";
  return judgement === "unknown"
    ? warn(text, `unless you know that its locks exclude, ${advice}`)
    : fail(text, advice);
}

/** Options with which an fsync does not wait for the disk. */
const LAX_OPTIONS = [
  "nobarrier",
  "barrier=0",
  "volatile",
  "fsync=volatile",
  "fsync_mode=nobarrier",
  "fsync_mode=nosync",
];

/** Judges the mount options. */
export function judgeMount(mount: Mount | undefined, readOnly: boolean): Finding {
  const { ok, skip, warn, fail } = findings("mount");
  if (readOnly || mount?.options.includes("ro")) {
    return fail("mounted for reading only", `remount it: mount -o remount,rw ${mount?.point ?? "…"}`);
  }
  if (mount === undefined) return skip("not looked at: /proc does not tell how it is mounted");
  const lax = LAX_OPTIONS.filter((option) => mount.options.includes(option)).join(", ");
  if (lax === "") return ok([...new Set(mount.options)].join(","));
  const text = `mounted with ${lax}: what is synced may not be on the disk, and after a power failure an ` +
    "old fencing token may be given again";
  return warn(text, `mount it without ${lax}`);
}

/**
 * Warns below this free space, in bytes: a lock file takes a block, and a new one a directory entry as well.
 */
const FREE_BYTES_LOW = 16 * 1024 * 1024;
/** Warns below this number of free inodes: every name in use has a file. */
const FREE_INODES_LOW = 1_000;

/** Judges the free space. */
export function judgeSpace(freeBytes: number, freeInodes: number): Finding {
  const { ok, warn } = findings("free space");
  const mebibytes = Math.floor(freeBytes / 1024 / 1024);
  const shown = mebibytes < 10_240 ? `${mebibytes} MiB` : `${Math.floor(mebibytes / 1024)} GiB`;
  const inodes = `${freeInodes} inodes`;
  const low = [freeBytes < FREE_BYTES_LOW && shown, freeInodes < FREE_INODES_LOW && inodes].filter(Boolean);
  if (low.length === 0) return ok(freeInodes === Infinity ? shown : `${shown} and ${inodes}`);
  return warn(
    `only ${low.join(" and ")}`,
    "make room: without it new names are refused, while held locks stay",
  );
}

/** Warns if fewer than this share of the configured connections is possible. */
const ENOUGH = 0.9;

/** Judges the number of files that the process may open, compared with the limits of the daemon. */
export function judgeDescriptors(hard: number, limits: Pick<Limits, "connectionsMax">): Finding {
  const { ok, warn, fail } = findings("open files");
  try {
    const { connectionsMax, lockFilesMax } = planDescriptors(hard, limits);
    const text = `${hard}: enough for ${connectionsMax} connections and ${lockFilesMax} lock files`;
    // The default is a generous ceiling, not something the operator asked for.
    const isDefault = limits.connectionsMax === DEFAULT_LIMITS.connectionsMax;
    if (connectionsMax >= (isDefault ? 1_000 : limits.connectionsMax * ENOUGH)) return ok(text);
    const wanted = 2 * DESCRIPTORS_PER_CONNECTION * limits.connectionsMax + 100;
    const advice = `raise the hard limit to ${wanted} or more (LimitNOFILE=, ulimit -Hn), or lower ` +
      `--connections-max, which is ${limits.connectionsMax}`;
    return warn(text, advice);
  } catch (error) {
    if (!(error instanceof LimitsError)) throw error;
    return fail(`${hard} are too few to serve anybody`, "raise the hard limit (LimitNOFILE=, ulimit -Hn)");
  }
}

/**
 * Warns if the clock is behind the ledger by more than this, in milliseconds. Each start of a daemon puts the
 * ledger minutes ahead, so a small difference is normal.
 */
const CLOCK_BEHIND_MS = 24 * 3_600_000;

/**
 * Judges the wall clock, compared with the time of the directory's ledger; undefined when there is none that
 * can be read.
 */
export function judgeClock(wallMs: number, ledgerMs: number | undefined): Finding {
  const { ok, warn } = findings("clock");
  const advice = "set the clock, and keep it set (chrony, systemd-timesyncd)";
  if (wallMs < CLOCK_START_MS) {
    // The time may be outside of the range of a Date.
    const shown = Number.isFinite(wallMs) ? new Date(wallMs).toISOString() : String(wallMs);
    const text = `it says ${shown}, which is before this program was made: after the directory is wiped, ` +
      "old fencing tokens would be given again";
    return warn(text, advice);
  }
  if (ledgerMs === undefined) return ok("set; no readable ledger to compare it with");
  if (ledgerMs - wallMs <= CLOCK_BEHIND_MS) return ok("not behind the ledger");
  const hours = Math.round((ledgerMs - wallMs) / 3_600_000);
  const text = `${hours} hours behind the ledger of the directory: it was ahead once, ` +
    "or daemons were started very often; tokens go on above the old ones all the same, unless the directory is wiped";
  return warn(text, advice);
}

/** Locks beyond 4 GiB, as the modes CW, PR and PW take them. */
const FAR = 2 ** 32;
const MOVE = "put the directory on a file system whose locks exclude: a local disk";

/**
 * Tries the operations of the daemon on a file that only this trial uses: creates, writes, locks, unlocks and
 * removes it. A file system may not do what it promises.
 */
export function tryDirectory(calls: FileCalls, path: string, rival: Rival): Finding[] {
  const first = calls.open(path, "create-new");
  if (first < 0) return [judgeWriting({ verb: "make", errno: -first })];
  try {
    const second = calls.open(path, "existing");
    if (second < 0) return [judgeWriting({ verb: "open", errno: -second })];
    try {
      const fault = findLockFault(calls, { path, first, second });
      const { ok, fail } = findings("locks");
      return [
        tryWriting(calls, first),
        fault === undefined
          ? ok("one descriptor's lock keeps another one out, until it lets go")
          : fail(fault, MOVE),
        tryRival(calls, first, () => rival(path)),
      ];
    } finally {
      calls.close(second);
    }
  } finally {
    calls.close(first);
    calls.unlink(path);
  }
}

function tryWriting(calls: FileCalls, fd: number): Finding {
  const bytes = new TextEncoder().encode("trial");
  const steps = [
    ["write", () => calls.write(fd, bytes, 0)],
    ["sync", () => calls.sync(fd)],
    ["read", () => calls.read(fd, new Uint8Array(bytes.length), 0)],
  ] as const;
  for (const [verb, call] of steps) {
    const answer = call();
    if (answer < 0) return judgeWriting({ verb, errno: -answer });
  }
  return judgeWriting(undefined);
}

/**
 * Judges whether files can be created, written, synced and removed there; `errno` is the error of the call
 * `verb`.
 */
export function judgeWriting(
  failure: { readonly verb: string; readonly errno: number } | undefined,
): Finding {
  const { ok, warn, fail } = findings("writing");
  if (!failure) return ok("files can be made, written, synced and removed");
  const { verb, errno } = failure;
  // Names that have a file can be locked without room, and locks of before a restart go on.
  const judge = errnoClass(errno) === "space" ? warn : fail;
  return judge(`cannot ${verb} a file: ${errnoName(errno)}`, adviceOn(errno));
}

/** Tries two descriptors of one process, which these locks treat like two processes. */
function findLockFault(
  calls: FileCalls,
  { path, first, second }: { readonly path: string; readonly first: number; readonly second: number },
): string | undefined {
  const lock = (fd: number) => calls.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  const mine = lock(first);
  if (mine < 0) return `cannot lock: ${errnoName(-mine)}`;
  // Detects classic record locks: they would end when any descriptor of the file is closed.
  const third = calls.open(path, "existing");
  if (third >= 0) calls.close(third);
  const theirs = calls.tryLock(second, LOCK_WRITE, FAR, 1);
  if (theirs >= 0) return "two descriptors were given the same lock";
  if (!lockRefused(-theirs)) return `cannot lock: ${errnoName(-theirs)}`;
  const seen = calls.conflicting(second, LOCK_WRITE, FAR, 1);
  if (seen !== LOCK_WRITE) return "a lock that is held is not told of";
  const unlocked = calls.tryLock(first, LOCK_UNLOCK, 0, LOCK_TO_END);
  if (unlocked < 0) return `cannot unlock: ${errnoName(-unlocked)}`;
  const then = lock(second);
  if (then < 0) return `a lock that was let go cannot be taken: ${errnoName(-then)}`;
  calls.tryLock(second, LOCK_UNLOCK, 0, LOCK_TO_END);
  return undefined;
}

function tryRival(calls: FileCalls, fd: number, ask: () => RivalAnswer): Finding {
  const { ok, skip, fail } = findings("two processes");
  const mine = calls.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  if (mine < 0) return fail(`cannot lock: ${errnoName(-mine)}`, MOVE);
  const answer = ask();
  switch (answer.told) {
    case "refused":
      return ok("one process's lock keeps another one out");
    case "granted":
      return fail("two processes were given the same lock", MOVE);
    case "error":
      return fail(`the other process cannot lock: ${answer.text}`, MOVE);
    case "nothing":
      return skip(`not tried: ${answer.text}`);
  }
}

/** Most files that are opened: the daemon waits for this examination. */
const FILES_MAX = 1_000;
/** What no daemon can start without. */
const NEEDED = ["./", ...["ledger", "roster", "secret", ""].map((name) => `${PRIVATE_DIRECTORY}/${name}`)];

/**
 * Checks the owners of the directory and the files in it, and tries to open them. Root can open all files, so
 * for root it checks whether the owner of the directory could, or the group for which root has made it.
 */
function tryOwners(calls: ExaminationCalls, directory: string, open: (path: string) => number): Finding[] {
  const own = Deno.statSync(directory);
  const lockFiles = calls.list(directory).take(FILES_MAX).filter((name) => name.endsWith(".lck"));
  const paths = [...NEEDED, `${PRIVATE_DIRECTORY}/${ENDED}`, ...journalsIn(directory), ...lockFiles];
  const [status, irregular] = [emptyStatus(), new Array<string>()];
  const closed = paths.filter((path) => {
    const fd = open(`${directory}/${path}`);
    // EINVAL: a FIFO cannot be opened directly.
    const isNoFile = fd >= 0
      ? calls.status(fd, status) >= 0 && !status.regular
      : -fd === ERRNO.EISDIR || -fd === ERRNO.ELOOP || -fd === ERRNO.EINVAL;
    if (isNoFile && path.endsWith(".lck")) irregular.push(path);
    if (fd >= 0) calls.close(fd);
    else if (-fd !== ERRNO.EISDIR) return errnoClass(-fd) === "permission" && -fd !== ERRNO.EROFS;
    const isForGroup = own.gid !== 0 && ((own.mode ?? 0) & 0o022) === 0o020;
    return (own.uid !== 0 || isForGroup) && !isOpenTo(own, `${directory}/${path}`);
  });
  const isOutsider = closed.some((path) => isOpenTo(own, `${directory}/${path}`, { asOwner: false }));
  const found = judgeOwners(directory, own, { closed, isOutsider });
  if (irregular.length === 0) return found;
  const text = `${irregular.length} are no regular files, as ${irregular[0]}: their names cannot be locked`;
  return [...found, findings("lock files").warn(text, "move them out of the directory")];
}

/** Lists the journals of sessions; none if their folder cannot be read, which is found by itself. */
function journalsIn(directory: string): string[] {
  try {
    return [...Deno.readDirSync(`${directory}/${PRIVATE_DIRECTORY}`)]
      .filter(({ name }) => name.startsWith("journal-")).map(({ name }) => `${PRIVATE_DIRECTORY}/${name}`);
  } catch (error) {
    if (!isOfSystem(error)) throw error;
    return [];
  }
}

/**
 * Whether the owner of the directory can open the file, or its group if the directory is shared with that.
 * Without `asOwner`: whether any member of the group can.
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
    // Its folder is closed.
    if (error instanceof Deno.errors.PermissionDenied) return false;
    throw error;
  }
}

/**
 * Judges whether other users have access, and whether a daemon of the directory's user, or group, can open
 * all files. `isOutsider`: this user cannot open a file that the group can.
 */
function judgeOwners(
  directory: string,
  { mode, uid, gid }: Deno.FileInfo,
  { closed, isOutsider }: { readonly closed: readonly string[]; readonly isOutsider: boolean },
): Finding[] {
  const [access, owners] = [findings("access"), findings("owners")];
  const isForGroup = ((mode ?? 0) & 0o020) !== 0;
  const place = `'${directory.replaceAll("'", "'\\''")}'`;
  const isExposed = ((mode ?? 0) & 0o007) !== 0;
  // The slash follows a link to the directory. `-H` would also give away what links in it lead to.
  const tree = `${place}/`;
  const close = `chmod -R o-rwx ${place}`;
  // Where all may write, owner and group do not tell whom it is for. With the sticky bit it is as /tmp or
  // /run/lock: a command for all its files would break other programs.
  const forAll = ((mode ?? 0) & 0o002) === 0
    ? undefined
    : ((mode ?? 0) & 0o1000) === 0
    ? `${GIVE}: chown -R USER ${tree} && ${close}`
    : `use a directory of its own: --directory ${place}/distrilock`;
  const exposed = access.warn(
    "other users can enter or read it: they may see names and values of locks, and keep locks from all",
    forAll ?? close,
  );
  // The group of root would open much more than these files.
  const admit = gid
    ? `add this user to group ${gid}, also if it owns the directory: usermod -aG ${gid} USER`
    : `chown -R ${uid || "USER"} ${tree}`;
  const give = isOutsider
    ? admit
    : isForGroup
    ? `chgrp -R ${gid ?? 0} ${tree} && chmod -R ug+rwX ${tree}`
    : `chown -R ${uid ?? 0}:${gid ?? 0} ${tree} && chmod -R u+rwX ${tree}`;
  const [first] = closed;
  const forbidden = first === undefined ? undefined : owners[NEEDED.includes(first) ? "fail" : "warn"](
    `files cannot be opened by whom the directory is for, as ${first} (${closed.length} in all): their owner or their mode is wrong`,
    forAll ?? give,
  );
  return [
    isExposed
      ? { ...exposed, event: "directory.exposed" }
      : access.ok(`for its user${isForGroup ? " and group" : ""} only`),
    forbidden ? { ...forbidden, event: "directory.forbidden" } : owners.ok("all files can be opened"),
  ];
}
