/**
 * Checks whether an NFS mount is safe for locking, from its settings and a live test.
 *
 * Sources: nfs(5), mount.nfs(8), exports(5), RFC 8881 § 8.3, and our own experiments. Every setting rejected
 * here was seen to grant a lock to two hosts, or to leave a lock without a holder.
 *
 * @module
 */
import { NFS_LEASE_MS_MIN, nfsLeaseTimingOf } from "../directory/nfs/nfs_lease.ts";
import { type DirectCalls, DirectFiles } from "../directory/nfs/direct_files.ts";
import { type NfsFacts, optionOf } from "../directory/nfs/mount.ts";
import {
  type HostIdentity,
  identitiesCollide,
  parseRosterEntry,
  Roster,
  RosterError,
  type RosterText,
} from "../directory/nfs/roster.ts";
import { type Finding, findings } from "./finding.ts";

/** Warning threshold for the NFS lease time, which is how long a dead host's locks stay held. */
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
    `${text}: a crashed host's locks stay held for this long`,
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

/** Reports `twin`, if given: another host in the roster with the same NFS client identity as this host. */
export function assessDuplicateHost(thisHost: HostIdentity, twin: RosterText | undefined): Finding {
  const { ok, fail } = findings("other hosts");
  if (!twin) return ok("none has the same NFS client identity as this host");
  const text =
    `${twin.daemon} at ${twin.address} runs on another host that is also named ${thisHost.hostname}: ` +
    "the NFS server treats both as one client, so each destroys the other's locks";
  return fail(text, NAME_ADVICE);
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

/** Options of {@link probeNfs}. */
export interface NfsProbeOptions {
  readonly calls: DirectCalls;
  readonly rosterPath: string;
  /** A scratch file, which the test creates and removes. */
  readonly trialPath: string;
  readonly facts: NfsFacts;
  /** Returns the current time in Unix milliseconds. */
  readonly wallMs: () => number;
  /** Waits for `ms` milliseconds. */
  readonly sleep: (ms: number) => void;
}

/**
 * How many heartbeat intervals to watch a suspected duplicate host. A live daemon writes on every heartbeat,
 * but may first have to reacquire its roster entry.
 */
const WATCH_HEARTBEATS = 2.5;
const POLLS_PER_HEARTBEAT = 8;
/** A host whose last heartbeat is older than this is considered dead, even allowing for clock skew. */
const STALE_ENTRY_MS = 300_000;

interface RosterEntry {
  readonly text: string;
  readonly peer: RosterText;
  /** Whether the daemon's roster lock is visible from this host. */
  readonly isAlive: boolean;
}

/**
 * Tests a mount: whether other daemons' locks are visible, whether another host has the same NFS client
 * identity, and how far the server's clock is off.
 */
export function probeNfs(options: NfsProbeOptions): Finding[] {
  const roster = new Roster(new DirectFiles(options.calls), options.rosterPath);
  try {
    const entries = [...roster.read()].flatMap(([cell, text]) => {
      const peer = parseRosterEntry(text);
      return peer ? [{ text, peer, isAlive: roster.isAlive(cell) }] : [];
    });
    const twin = findDuplicateHost(roster, entries, options);
    const duplicateFinding = assessDuplicateHost(options.facts.host, twin);
    // Stop here: every call from either host makes the server drop the other host's locks.
    if (twin) return [duplicateFinding];
    const alive = entries.filter(({ isAlive }) => isAlive).map(({ peer }) => peer.daemon);
    const { ok, skip } = findings("two daemons");
    const peers = alive.length > 0
      ? ok(`the locks of ${alive.join(", ")} are visible from this host`)
      : skip("not checked: no other daemon is using the directory");
    return [duplicateFinding, peers, ...probeClock(options)];
  } catch (error) {
    if (!(error instanceof RosterError)) throw error;
    const advice = "give the daemon's user read and write permission on the roster file";
    return [findings("other hosts").fail(error.message, advice)];
  } finally {
    roster.close();
  }
}

/**
 * Finds a live daemon on another host with the same NFS client identity. The server may have dropped that
 * daemon's lock because of the clash, so a recent entry without a lock is watched for heartbeats.
 */
function findDuplicateHost(
  roster: Roster,
  entries: readonly RosterEntry[],
  { facts: { host, nfsLeaseMs = 0 }, wallMs, sleep }: NfsProbeOptions,
): RosterText | undefined {
  const twins = entries.filter(({ peer }) => identitiesCollide(host, peer));
  const alive = twins.find(({ isAlive }) => isAlive);
  if (alive) return alive.peer;
  const mayBeAlive = twins.some(({ peer }) => Math.abs(wallMs() - peer.written) < STALE_ENTRY_MS);
  const initialTexts = new Set(twins.map(({ text }) => text));
  for (let polls = mayBeAlive ? WATCH_HEARTBEATS * POLLS_PER_HEARTBEAT : 0; polls > 0; polls--) {
    sleep(nfsLeaseTimingOf(nfsLeaseMs).heartbeatIntervalMs / POLLS_PER_HEARTBEAT);
    for (const text of roster.read().values()) {
      const peer = initialTexts.has(text) ? undefined : parseRosterEntry(text);
      if (peer && identitiesCollide(host, peer)) return peer;
    }
  }
  return undefined;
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
