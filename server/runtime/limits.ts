/**
 * Limits on the resources that clients can consume. Protocol limits shared with clients are in
 * `client/protocol/limits.ts`.
 *
 * @module
 */
import {
  FRAME_BYTES_MAX_DEFAULT,
  GRACE_MS_DEFAULT,
  LIFE_MS_MAX,
  WAIT_MS_MAX,
} from "../../client/protocol/limits.ts";

/** A configurable limit's default, range and `--help` text. */
type LimitRule = readonly [initial: number, min: number, max: number, help: string];

/** Upper bound for counts, so that they fit the 32-bit integers used by V8 and system calls. */
const COUNT_MAX = 2 ** 31 - 1;

/** Caps `heartbeatMs` so that detecting a dead server cannot take days. */
const HEARTBEAT_MS_MAX = 3_600_000;

/** The limits that have a flag. */
export const LIMIT_RULES = {
  /** Covers all transports. Excess connections are rejected with `LIMIT` [P-61]. */
  connectionsMax: [
    10_000,
    1,
    COUNT_MAX,
    "Maximum open connections; if unset, capped at one per MB of memory",
  ],
  /** Excess connections are rejected with `LIMIT` [P-61]. */
  connectionsPerAddressMax: [5_000, 1, COUNT_MAX, "Maximum open connections per client address"],
  /** Excess acquires fail with `LIMIT` [P-29]. */
  locksPerSessionMax: [10_000, 1, COUNT_MAX, "Maximum names that one session holds or waits for"],
  /** A peer is considered dead after three intervals of silence [P-17]. */
  heartbeatMs: [15_000, 0, HEARTBEAT_MS_MAX, "Idle time before a heartbeat is sent; 0 disables heartbeats"],
  /** Granted to a hello with `defaultGrace` [P-197]. A recovery pauses grants for at least this long. */
  defaultGraceMs: [
    GRACE_MS_DEFAULT,
    1_000,
    LIFE_MS_MAX,
    "Grace period of the clients that set none. On PostgreSQL, use twice your failover time plus 10 s",
  ],
  /**
   * Longer grace periods are clamped to this value, and 0 disables them [P-15]. A longer minimum hold fails
   * with `LIMIT` [P-100].
   */
  graceMsMax: [86_400_000, 0, LIFE_MS_MAX, "Maximum time that a session keeps its locks after a disconnect"],
  /**
   * Two quotas of this size bound the journal, so that a takeover can restore it: one for values, and one for
   * the names and metadata of locks [P-146]. Excess requests fail with `LIMIT`.
   */
  dataBytesMax: [
    100_000_000,
    0,
    COUNT_MAX,
    "Maximum bytes of all values, and likewise of all long lock names and metadata",
  ],
  /** Starting a further job fails with `LIMIT` [P-101]. */
  jobsMax: [1_000, 0, COUNT_MAX, "Maximum scheduled jobs in the store"],
  /** With 0, a drain does not wait for holders [P-51]. */
  drainTimeoutMs: [30_000, 0, WAIT_MS_MAX, "How long shutdown waits for locks to be released"],
  clusterValidityMs: [
    10_000,
    2_000,
    HEARTBEAT_MS_MAX,
    "How long locks without a grace period stay valid after the server loses contact with PostgreSQL, etcd or NFS",
  ],
} satisfies Record<string, LimitRule>;

/** The limits without a flag. */
const FIXED_LIMITS = {
  /** Watches per session [P-56]. */
  watchesPerSessionMax: 100,
  /** Size of a frame, including its line terminator, and of an HTTP body [P-3]. */
  frameBytesMax: FRAME_BYTES_MAX_DEFAULT,
  /** Base size from which a connection's output buffer thresholds are derived [P-60]. */
  outputBytesMax: 1_048_576,
  /** Lock files kept open after their last release, to speed up the next acquire. */
  idleFilesMax: 1_024,
  /** Time for a new connection to send its hello [P-12], and for an HTTP body to arrive. */
  helloTimeoutMs: 10_000,
  /** Idle timeout of an HTTP connection. Longer than the 60 to 90 s of common proxies and client pools. */
  requestTimeoutMs: 120_000,
  /** Delay before a wrong access key is rejected [P-80]. */
  refusalPauseMs: 500,
  /** Idle timeout of a GoDistLock connection without locks or pending requests [T-13]. */
  textSilenceMs: 300_000,
  /** Disconnected sessions [P-15], and also locks kept for a minimum hold [P-100]. */
  detachedSessionsMax: 10_000,
  /** Lost locks that a session remembers for its next resume [P-15]. */
  lossesPerSessionMax: 100,
  /** Longest wait of an HTTP request [H-7]. */
  httpWaitMsMax: 600_000,
  /** Idempotency keys remembered after their locks were released [H-9]. */
  idempotencyKeysMax: 10_000,
  /** Event streams, including disconnected ones that can be resumed [H-20]. */
  eventStreamsMax: 256,
  /** Events buffered per stream for a resume [H-16]. */
  eventReplayMax: 256,
  /** How long a disconnected event stream can be resumed [H-16]. */
  eventReplayMs: 10_000,
  /** Timeout of a call to the database, and how long a silent active daemon is left in place. */
  storeCallMs: 2_000,
};

export type ConfigurableLimit = keyof typeof LIMIT_RULES;

/** The limits of one daemon. */
export type Limits = { readonly [L in ConfigurableLimit | keyof typeof FIXED_LIMITS]: number };

/** Adds the limits without a flag. Two of them grow when a related flag is raised. */
export function completeLimits(configured: Pick<Limits, ConfigurableLimit>): Limits {
  return {
    ...configured,
    ...FIXED_LIMITS,
    detachedSessionsMax: Math.max(FIXED_LIMITS.detachedSessionsMax, configured.connectionsMax),
    storeCallMs: Math.max(FIXED_LIMITS.storeCallMs, Math.floor(configured.clusterValidityMs / 5)),
  };
}

/** The configurable limits, in documentation order. */
export const LIMIT_NAMES = Object.keys(LIMIT_RULES) as readonly ConfigurableLimit[];

export const DEFAULT_LIMITS: Limits = Object.freeze(
  completeLimits(Object.fromEntries(LIMIT_NAMES.map((name) => [name, LIMIT_RULES[name][0]])) as Limits),
);

/** The limits are more than the host can provide. */
export class LimitsError extends Error {
  override readonly name = "LimitsError";
}

/** How the file descriptor budget is split between connections and lock files. */
export interface DescriptorPlan {
  /** The process's soft limit. */
  readonly openFilesMax: number;
  /** Descriptors for active connections. */
  readonly connectionDescriptorsMax: number;
  /** Whether that is too few for `connectionsMax` connections of the most expensive kind. */
  readonly isLowered: boolean;
  /** Maximum open lock files, including idle ones, which are evicted first. */
  readonly lockFilesMax: number;
}

/** Reserved for standard streams, listeners, libc, the runtime, the access keys file and one `accept`. */
export const RESERVED_DESCRIPTORS = 48;

/**
 * Returns the headroom allowed above a connection limit. At the limit, these extra connections serve health
 * checks, renewals and releases, and give other clients a proper error.
 */
export function spareConnections(limit: number): number {
  return 16 + Math.floor(limit / 20);
}

/**
 * Heap budget per name held or waited for. A request with maximum-size metadata takes 6,000 bytes. The
 * remainder is headroom for the rest of the daemon.
 */
export const LOCK_BYTES = 8_192;
/** The part of V8's heap limit that is reserved for the young generation. */
const YOUNG_BYTES = 96 * 2 ** 20;
/** The largest fraction of memory that the heap may use. Connection buffers need the rest. */
const HEAP_PART_MAX = 2 / 3;
/**
 * The fraction of memory available to locks when V8's heap limit exceeds {@link HEAP_PART_MAX}. It is small
 * because V8 then lets the heap grow to four times the size of its live objects.
 */
const LIVE_PART = 1 / 8;

/**
 * Returns how many held or awaited names fit within the heap limit and the process's memory limit. Both
 * matter because Deno sizes the heap to the memory limit only with `DENO_USE_CGROUPS=1`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const MB = 2 ** 20;
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: Infinity }), 524_288);
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: 1_024 * MB }), 16_384);
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: 5_000 * MB }), 80_000);
 * equal(planLocks({ heapBytes: 536 * MB, memoryBytes: 1_024 * MB }), 56_320);
 * ```
 */
export function planLocks(
  { heapBytes, memoryBytes }: { readonly heapBytes: number; readonly memoryBytes: number },
): number {
  const bytes = heapBytes > memoryBytes * HEAP_PART_MAX ? memoryBytes * LIVE_PART : heapBytes - YOUNG_BYTES;
  return Math.max(1, Math.floor(bytes / LOCK_BYTES));
}

/**
 * Returns the process's memory limit in bytes: the smallest of the host's RAM and the limits of its cgroup
 * and ancestor cgroups, or Infinity if unknown. Reads files through `read`, because the runtime's API would
 * need another permission.
 *
 * Source: cgroups(7).
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const files: Record<string, string> = {
 *   "/proc/meminfo": "MemTotal:  4194304 kB\n",
 *   "/proc/self/cgroup": "0::/a.slice/b.service\n",
 *   "/sys/fs/cgroup/a.slice/memory.max": "1073741824\n",
 *   "/sys/fs/cgroup/a.slice/b.service/memory.max": "max\n",
 * };
 * equal(memoryLimit((path) => files[path]), 2 ** 30);
 * delete files["/proc/self/cgroup"];
 * equal(memoryLimit((path) => files[path]), 2 ** 32);
 * ```
 */
export function memoryLimit(read: (path: string) => string | undefined): number {
  const groups = read("/proc/self/cgroup") ?? "";
  const inVersion1 = /^\d+:memory:(.*)/m.exec(groups);
  const [top, file] = inVersion1 ? ["cgroup/memory", "memory.limit_in_bytes"] : ["cgroup", "memory.max"];
  const parts = (inVersion1 ?? /^0::(.*)/m.exec(groups))?.[1]?.split("/") ?? [];
  const paths = parts.map((_, depth) => `/sys/fs/${top}${parts.slice(0, depth + 1).join("/")}/${file}`);
  const hostBytes = Number(/^MemTotal: *(\d+)/m.exec(read("/proc/meminfo") ?? "")?.[1]) * 1_024;
  return Math.min(...[hostBytes, ...paths.map((path) => Number(read(path)))].filter((bytes) => bytes > 0));
}

/** The limits on the number of connections. */
export type ConnectionLimit = "connectionsMax" | "connectionsPerAddressMax";

/** Returns the default connection limits for this much memory. A slow reader buffers `outputBytesMax`. */
export function connectionLimitsFor(memoryBytes: number): Pick<Limits, ConnectionLimit> {
  const { connectionsMax: max, outputBytesMax } = DEFAULT_LIMITS;
  const connectionsMax = Math.min(max, Math.ceil(memoryBytes / outputBytesMax));
  return { connectionsMax, connectionsPerAddressMax: addressQuota(connectionsMax) };
}

/**
 * An HTTP or WebSocket connection uses the client's socket and both ends of the internal relay. A TCP
 * connection uses one descriptor, with or without TLS.
 */
export const RELAY_DESCRIPTORS = 3;

/** Like {@link spareConnections}, for a limit on the descriptors of connections. */
export function spareDescriptors(limit: number): number {
  return RELAY_DESCRIPTORS * spareConnections(Math.floor(limit / RELAY_DESCRIPTORS));
}

/** Returns the advice for a limit that follows from the open file limit, without a final period. */
export function openFileAdvice(openFilesMax: number): string {
  return `Raise the server's open file limit, which is ${openFilesMax} (ulimit -Hn, or LimitNOFILE= in systemd)`;
}

/** The daemon refuses to start with room for fewer connections or lock files than this. */
export const DESCRIPTORS_MIN = 16;

/**
 * Divides the file descriptors of the process between connections and lock files.
 *
 * `softLimit` is the soft RLIMIT_NOFILE, or `Infinity`. Connections get at most half of the unreserved
 * descriptors, because one connection may hold many locks. Lock files get what remains after the spare
 * connections. Throws a {@link LimitsError} if there is no room for {@link DESCRIPTORS_MIN} of each.
 *
 * Source: getrlimit(2), RLIMIT_NOFILE.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 * import { DEFAULT_LIMITS } from "./limits.ts";
 *
 * const { connectionDescriptorsMax, lockFilesMax } = planDescriptors(1_024, DEFAULT_LIMITS);
 * deepEqual([connectionDescriptorsMax, lockFilesMax], [464, 443]);
 * ```
 */
export function planDescriptors(softLimit: number, limits: Pick<Limits, "connectionsMax">): DescriptorPlan {
  const reserved = RESERVED_DESCRIPTORS + RELAY_DESCRIPTORS * spareConnections(0);
  const needed = reserved + 2 * RELAY_DESCRIPTORS * DESCRIPTORS_MIN;
  // The negated comparison also rejects NaN.
  if (!(softLimit >= needed)) {
    throw new LimitsError(
      `The open file limit of ${softLimit} is too low. Raise it to at least ${needed} (ulimit -n).`,
    );
  }
  const openFilesMax = Math.min(Math.floor(softLimit), COUNT_MAX);
  const wanted = RELAY_DESCRIPTORS * limits.connectionsMax;
  const connectionDescriptorsMax = Math.min(wanted, Math.floor((openFilesMax - reserved) / 2));
  const sockets = connectionDescriptorsMax + spareDescriptors(connectionDescriptorsMax);
  const lockFilesMax = openFilesMax - RESERVED_DESCRIPTORS - sockets;
  return {
    openFilesMax,
    connectionDescriptorsMax,
    isLowered: connectionDescriptorsMax < wanted,
    lockFilesMax,
  };
}

/** Returns the default per-address limit, which is at most three quarters of `connectionsMax`. */
export function addressQuota(connectionsMax: number): number {
  return Math.min(DEFAULT_LIMITS.connectionsPerAddressMax, Math.ceil(connectionsMax * 3 / 4));
}
