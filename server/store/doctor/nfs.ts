/**
 * Examines whether locks on an NFS mount are reliable: judges the properties of the mount, and makes a trial.
 *
 * Sources: nfs(5), mount.nfs(8), exports(5), RFC 8881 § 8.3, and measurements in which each refused setting
 * granted one lock to two hosts, or kept one that had no holder.
 *
 * @module
 */
import { beliefOf, LEASE_MS_LEAST } from "../directory/nfs/belief.ts";
import { type DirectCalls, DirectFiles } from "../directory/nfs/direct_files.ts";
import { type NfsFacts, optionOf } from "../directory/nfs/mount.ts";
import {
  areTwins,
  type HostIdentity,
  parseRosterText,
  Roster,
  RosterError,
  type RosterText,
} from "../directory/nfs/roster.ts";
import { type Finding, findings } from "./finding.ts";

/** Warns above this lease time, in milliseconds: the lock of a dead host is kept for as long. */
const LEASE_MS_LONG = 180_000;
/** Warns above this difference to the clock of the server, in milliseconds. */
const CLOCK_OFF_MS = 2_000;

const REMOUNT = "mount it with vers=4.2,hard";
const NAME_ADVICE =
  "give each host a name of its own before it mounts, or a text of its own in /sys/fs/nfs/net/nfs_client/identifier (nfs.nfs4_unique_id=)";

/** Judges the properties of a mount. */
export function judgeNfs(facts: NfsFacts): Finding[] {
  return [
    judgeVersion(facts),
    judgeOptions(facts),
    judgeLostLocks(facts),
    judgeLease(facts),
    judgeName(facts),
  ];
}

function judgeVersion({ mount }: NfsFacts): Finding {
  const { ok, fail } = findings("NFS version");
  const version = optionOf(mount, "vers") ?? "unknown";
  if (version === "4.1" || version === "4.2") return ok(version);
  const trouble = version.startsWith("4")
    ? "has no sessions: what a host that was cut off sent before may still be carried out after"
    : "has no lease: the locks of a host that died stay, and others are decided by each host alone";
  return fail(`${version} ${trouble}`, REMOUNT);
}

function judgeOptions({ mount }: NfsFacts): Finding {
  const { ok, fail } = findings("NFS options");
  const soft = ["soft", "softerr"].find((option) => mount.options.includes(option));
  if (soft) {
    const text =
      `${soft}: a call that gives up says nothing of whether the server did it, so a lock may be held that nobody knows of`;
    return fail(text, REMOUNT);
  }
  const local = optionOf(mount, "local_lock") ?? "none";
  if (local === "none" && !mount.options.includes("nolock")) return ok("hard, locks go to the server");
  const found = local === "none" ? "nolock" : `local_lock=${local}`;
  return fail(
    `${found}: locks stay on this host, and every host has its own`,
    `${REMOUNT}, without nolock and local_lock`,
  );
}

function judgeLostLocks({ recoversLostLocks }: NfsFacts): Finding {
  const { ok, warn, fail } = findings("lost locks");
  const parameter = "/sys/module/nfs/parameters/recover_lost_locks";
  if (recoversLostLocks === undefined) {
    return warn(`not looked at: ${parameter} cannot be read`, "make sure that it says N");
  }
  if (!recoversLostLocks) return ok("stay lost");
  return fail(
    "the kernel takes lost locks again and tells nobody, though another host had them meanwhile",
    `set it: echo N > ${parameter}, and options nfs recover_lost_locks=0 in /etc/modprobe.d`,
  );
}

function judgeLease({ leaseMs }: NfsFacts): Finding {
  const { ok, warn, fail } = findings("lease time");
  if (leaseMs === undefined) return fail("not known: /proc/self/mountstats does not tell it", REMOUNT);
  const text = `${leaseMs / 1000} s`;
  const where = "lease-time= and grace-time= under [nfsd] in /etc/nfs.conf";
  if (leaseMs < LEASE_MS_LEAST) {
    return fail(`${text} leave no time to tell holders of a loss`, `raise it at the server: ${where}`);
  }
  if (leaseMs <= LEASE_MS_LONG) return ok(text);
  return warn(
    `${text}: so long others wait for the locks of a host that died`,
    `lower ${where} at the server`,
  );
}

function judgeName({ host: { hostname, identifier } }: NfsFacts): Finding {
  const { ok, fail } = findings("host name");
  const isCommon = ["", "localhost", "(none)", "localhost.localdomain"].includes(hostname);
  if (identifier !== "") return ok(`${hostname} (${identifier})`);
  if (!isCommon) return ok(hostname);
  const name = JSON.stringify(hostname);
  return fail(
    `${name} is what other hosts are called too: the server takes them for this one, and frees its locks`,
    NAME_ADVICE,
  );
}

/** Judges a host in the roster that the server confuses with this one; undefined when there is none. */
export function judgeTwin(me: HostIdentity, twin: RosterText | undefined): Finding {
  const { ok, fail } = findings("other hosts");
  if (!twin) return ok("none that the server would take for this one");
  const text = `${twin.daemon} at ${twin.address} runs on another host that is called ${me.hostname} too: ` +
    "the server takes the two for one, and each frees the locks of the other";
  return fail(text, NAME_ADVICE);
}

/** Judges the clock, compared with that of the server; `offMs` is how far this one is ahead. */
export function judgeServerClock(offMs: number): Finding {
  const { ok, warn } = findings("server clock");
  const text = `${Math.abs(Math.round(offMs))} ms ${offMs < 0 ? "ahead of" : "behind"} this one`;
  if (Math.abs(offMs) <= CLOCK_OFF_MS) return ok(text);
  return warn(
    text,
    "keep the clocks of all hosts set (chrony, systemd-timesyncd): `once` and shown times go by them",
  );
}

/** Options of a trial. */
export interface NfsTrialOptions {
  readonly calls: DirectCalls;
  /** The path of the roster. */
  readonly rosterPath: string;
  /** The path of a file that only this trial uses; it is removed. */
  readonly trialPath: string;
  readonly facts: NfsFacts;
  /** The wall clock, in milliseconds since 1970. */
  readonly wallMs: () => number;
  /** Waits for `ms` milliseconds. */
  readonly sleep: (ms: number) => void;
}

/**
 * Number of heartbeats for which a suspicious host is watched: it writes with each, but may have to take its
 * place again first.
 */
const DOUBT_BEATS = 2.5;
/** Number of checks in each heartbeat. */
const LOOKS_A_BEAT = 8;
/** A host whose last entry is older than this by any clock is dead, in milliseconds. */
const LONG_AGO_MS = 300_000;

interface RosterEntry {
  readonly text: string;
  readonly peer: RosterText;
  /** Whether its lock is seen. */
  readonly lives: boolean;
}

/**
 * Tries a mount: whether the locks of other daemons are seen, whether the server confuses another host with
 * this one, and what time the server has.
 */
export function tryNfs(options: NfsTrialOptions): Finding[] {
  const roster = new Roster(new DirectFiles(options.calls), options.rosterPath);
  try {
    const entries = [...roster.read()].flatMap(([place, text]) => {
      const peer = parseRosterText(text);
      return peer ? [{ text, peer, lives: roster.lives(place) }] : [];
    });
    const twin = findTwin(roster, entries, options);
    const found = judgeTwin(options.facts.host, twin);
    // With every call of one of the two hosts the server forgets the locks of the other: make no more.
    if (twin) return [found];
    const living = entries.filter(({ lives }) => lives).map(({ peer }) => peer.daemon);
    const { ok, skip } = findings("two daemons");
    const peers = living.length > 0
      ? ok(`the locks of ${living.join(", ")} are seen from here`)
      : skip("not tried: no other daemon uses the directory now");
    return [found, peers, ...tryClock(options)];
  } catch (error) {
    if (!(error instanceof RosterError)) throw error;
    const advice = "give the user that the daemon runs as the right to read and write there";
    return [findings("other hosts").fail(error.message, advice)];
  } finally {
    roster.close();
  }
}

/**
 * Finds a living daemon on a host that the server confuses with this one. Even without a visible lock it may
 * live, since the server may have released its lock. So it is watched until it writes.
 */
function findTwin(
  roster: Roster,
  entries: readonly RosterEntry[],
  { facts: { host, leaseMs = 0 }, wallMs, sleep }: NfsTrialOptions,
): RosterText | undefined {
  const twins = entries.filter(({ peer }) => areTwins(host, peer));
  const living = twins.find(({ lives }) => lives);
  if (living) return living.peer;
  const isDoubtful = twins.some(({ peer }) => Math.abs(wallMs() - peer.written) < LONG_AGO_MS);
  const known = new Set(twins.map(({ text }) => text));
  for (let looks = isDoubtful ? DOUBT_BEATS * LOOKS_A_BEAT : 0; looks > 0; looks--) {
    sleep(beliefOf(leaseMs).beatMs / LOOKS_A_BEAT);
    for (const text of roster.read().values()) {
      const peer = known.has(text) ? undefined : parseRosterText(text);
      if (peer && areTwins(host, peer)) return peer;
    }
  }
  return undefined;
}

function tryClock({ calls, trialPath, wallMs }: NfsTrialOptions): Finding[] {
  const fd = calls.openDirect(trialPath, "create-new");
  if (fd < 0) return [];
  try {
    const beforeMs = wallMs();
    const written = calls.write(fd, new Uint8Array(32), 0);
    const middleMs = (beforeMs + wallMs()) / 2;
    const changedMs = calls.changedMs(fd);
    return written < 0 || changedMs < 0 ? [] : [judgeServerClock(middleMs - changedMs)];
  } finally {
    calls.close(fd);
    calls.unlink(trialPath);
  }
}
