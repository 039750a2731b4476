/**
 * Checks whether an NFS mount is safe for locking, from its settings and a live test.
 *
 * Sources: nfs(5), mount.nfs(8), exports(5), RFC 8881 § 8.3, and our own experiments. Every setting rejected
 * here was seen to grant a lock to two hosts, or to leave a lock without a holder.
 *
 * @module
 */
import type { Libc } from "../../../ffi/libc.ts";
import { pathOf } from "../../store/directory/local/owner.ts";
import { type DirectCalls, openUncached } from "../../store/directory/nfs/calls.ts";
import { HEARTBEAT_MS } from "../../store/directory/nfs/journal.ts";
import { describeTwin, identitiesCollide, type NfsFacts, optionOf } from "../../store/directory/nfs/mount.ts";
import {
  latestTermOf,
  parseTermFile,
  type Status,
  TERM_FILE_BYTES,
} from "../../store/directory/nfs/terms.ts";
import { type Finding, findings } from "./finding.ts";

/** With a shorter NFS lease, a busy host could lose its kernel locks. */
export const NFS_LEASE_MS_MIN = 5_000;
/** Warning threshold for the NFS lease time, which is how long a dead host's lock files stay locked. */
const NFS_LEASE_MS_LONG = 180_000;
/** Warning threshold for clock skew between this host and the NFS server. */
const CLOCK_SKEW_MS_MAX = 2_000;

const REMOUNT = "mount it with vers=4.2,hard";
const NAME_ADVICE =
  "before mounting, give each host a unique host name, or a unique id in /sys/fs/nfs/net/nfs_client/identifier (nfs.nfs4_unique_id=)";

/** Checks the settings of a mount. */
export function assessNfs(facts: NfsFacts): Finding[] {
  return [
    assessVersion(facts),
    assessOptions(facts),
    assessLostLocks(facts),
    assessNfsLease(facts),
    assessHostName(facts),
  ];
}

function assessVersion({ mount }: NfsFacts): Finding {
  const { ok, fail } = findings("NFS version");
  const version = optionOf(mount, "vers") ?? "unknown";
  if (version === "4.1" || version === "4.2") return ok(version);
  const problem = version.startsWith("4")
    ? "has no sessions: a request sent before a network partition may still be executed after it"
    : "has no leases: a crashed host's locks are never released, and locks may be local to each host";
  return fail(`${version} ${problem}`, REMOUNT);
}

function assessOptions({ mount }: NfsFacts): Finding {
  const { ok, fail } = findings("NFS options");
  const soft = ["soft", "softerr"].find((option) => mount.options.includes(option));
  if (soft) {
    const text =
      `${soft}: a call that times out may still succeed on the server, leaving a lock with no known holder`;
    return fail(text, REMOUNT);
  }
  const local = optionOf(mount, "local_lock") ?? "none";
  if (local === "none" && !mount.options.includes("nolock")) return ok("hard, locks go to the server");
  const badOption = local === "none" ? "nolock" : `local_lock=${local}`;
  return fail(
    `${badOption}: locks are local to this host and do not exclude other hosts`,
    `${REMOUNT}, without nolock and local_lock`,
  );
}

function assessLostLocks({ recoversLostLocks }: NfsFacts): Finding {
  const { ok, warn, fail } = findings("lost locks");
  const parameter = "/sys/module/nfs/parameters/recover_lost_locks";
  if (recoversLostLocks === undefined) {
    return warn(`not checked: ${parameter} cannot be read`, "verify that it is set to N");
  }
  if (!recoversLostLocks) return ok("recover_lost_locks is off");
  return fail(
    "the kernel silently reacquires lost locks, even if another host held them in between",
    `run echo N > ${parameter}, and add "options nfs recover_lost_locks=0" to a file in /etc/modprobe.d`,
  );
}

function assessNfsLease({ nfsLeaseMs }: NfsFacts): Finding {
  const { ok, warn, fail } = findings("lease time");
  if (nfsLeaseMs === undefined) return fail("unknown: not listed in /proc/self/mountstats", REMOUNT);
  const text = `${nfsLeaseMs / 1000} s`;
  const where = "lease-time= and grace-time= under [nfsd] in /etc/nfs.conf";
  if (nfsLeaseMs < NFS_LEASE_MS_MIN) {
    return fail(`${text} is too short to notify holders of a lost lock`, `on the NFS server, raise ${where}`);
  }
  if (nfsLeaseMs <= NFS_LEASE_MS_LONG) return ok(text);
  return warn(
    `${text}: a crashed host's lock files stay locked for this long`,
    `on the NFS server, lower ${where}`,
  );
}

function assessHostName({ host: { hostname, identifier } }: NfsFacts): Finding {
  const { ok, fail } = findings("host name");
  const isCommon = ["", "localhost", "(none)", "localhost.localdomain"].includes(hostname);
  if (identifier !== "") return ok(`${hostname} (${identifier})`);
  if (!isCommon) return ok(hostname);
  const name = JSON.stringify(hostname);
  return fail(
    `${name} is not unique: the NFS server treats hosts with the same name as one client, and drops their locks`,
    NAME_ADVICE,
  );
}

/** Checks clock skew. `offsetMs` is how far this host is ahead of the NFS server. */
export function assessServerClock(offsetMs: number): Finding {
  const { ok, warn } = findings("server clock");
  const text = `${Math.abs(Math.round(offsetMs))} ms ${offsetMs < 0 ? "ahead of" : "behind"} this host`;
  if (Math.abs(offsetMs) <= CLOCK_SKEW_MS_MAX) return ok(text);
  return warn(
    text,
    "synchronize the clocks of all hosts (chrony, systemd-timesyncd): `once` and displayed times depend on them",
  );
}

/** The system calls of {@link probeNfs}. */
export type NfsProbeCalls = DirectCalls & Pick<Libc, "changedMs" | "list">;

/** Options of {@link probeNfs}. */
export interface NfsProbeOptions {
  readonly calls: NfsProbeCalls;
  readonly directory: string;
  /** A scratch file, which the test creates and removes. */
  readonly trialPath: string;
  readonly facts: NfsFacts;
  /** Returns the current time in Unix milliseconds. */
  readonly wallMs: () => number;
  /** Waits for `ms` milliseconds. */
  readonly sleep: (ms: number) => void;
}

/** How many heartbeats to wait for from a host with this host's identity. */
const WATCH_HEARTBEATS = 4;

/** Tests whether the active daemon's host has this host's NFS client identity, and the server's clock. */
export function probeNfs(options: NfsProbeOptions): Finding[] {
  const { ok, fail } = findings("other hosts");
  const before = readStatus(options);
  const isTwin = before && !before.isReleased && identitiesCollide(options.facts.host, before.host);
  // Without heartbeats, the other host may be this one before a reboot.
  for (let beats = 0; isTwin && beats < WATCH_HEARTBEATS; beats++) {
    options.sleep(HEARTBEAT_MS);
    const status = readStatus(options);
    const isAlive = status && status.beat !== before.beat &&
      identitiesCollide(options.facts.host, status.host);
    // Stop here: every call from either host makes the server drop the other host's locks.
    if (isAlive) return [fail(describeTwin(status.host), NAME_ADVICE)];
  }
  return [ok("no active server has the same NFS client identity as this host"), ...probeClock(options)];
}

/** Returns the status in the latest term, if it can be read. */
export function readStatus(
  { calls, directory }: Pick<NfsProbeOptions, "calls" | "directory">,
): Status | undefined {
  const folder = pathOf(directory, "terms");
  const fd = openUncached(calls, `${folder}/${latestTermOf(calls.list(folder))}`, "existing");
  if (fd < 0) return undefined;
  const bytes = new Uint8Array(TERM_FILE_BYTES);
  const count = calls.read(fd, bytes, 0);
  calls.close(fd);
  return count < 0 ? undefined : parseTermFile(bytes).status;
}

function probeClock({ calls, trialPath, wallMs }: NfsProbeOptions): Finding[] {
  const fd = calls.openDirect(trialPath, "create-new");
  if (fd < 0) return [];
  try {
    const beforeMs = wallMs();
    const written = calls.write(fd, new Uint8Array(32), 0);
    const middleMs = (beforeMs + wallMs()) / 2;
    const changedMs = calls.changedMs(fd);
    return written < 0 || changedMs < 0 ? [] : [assessServerClock(middleMs - changedMs)];
  } finally {
    calls.close(fd);
    calls.unlink(trialPath);
  }
}
