/**
 * The limits on everything that clients can grow. Limits that client and server must agree on are in
 * `client/protocol/limits.ts`.
 *
 * @module
 */
import { FRAME_BYTES_MAX_DEFAULT, LIFE_MS_MAX, WAIT_MS_MAX } from "../../client/protocol/limits.ts";

/** The default of one limit, its smallest and greatest value, and what it limits, for `--help`. */
type LimitRule = readonly [initial: number, least: number, most: number, help: string];

/** Greatest count: no limit needs more, and 32-bit integers stay small in memory and in system calls. */
const COUNT_MAX = 2 ** 31 - 1;

/** Longest `heartbeatMs`: with more, a client would notice a dead server only after days. */
const HEARTBEAT_MS_MAX = 3_600_000;

/** The limits that have a flag; {@link checkLimits} adds the relations between them. */
export const LIMIT_RULES = {
  /** Open connections of all kinds; a further one is answered by `LIMIT` [P-61]. */
  connectionsMax: [10_000, 1, COUNT_MAX, "open connections; by default at most one for each MB of memory"],
  /** Open connections from one address; a further one is answered by `LIMIT` [P-61]. */
  connectionsPerAddressMax: [5_000, 1, COUNT_MAX, "open connections from one address"],
  /** Locks that one session holds at a time; a further acquire is answered by `LIMIT` [P-29]. */
  locksPerSessionMax: [10_000, 1, COUNT_MAX, "locks that one session holds"],
  /** Acquires of one session that wait at a time; a further one is answered by `LIMIT` [P-29]. */
  waitersPerSessionMax: [10_000, 1, COUNT_MAX, "waiting acquires of one session"],
  /** Acquires that wait for one name, of all sessions; a further one is answered by `QUEUE_FULL` [P-29]. */
  queueLengthMax: [20_000, 1, COUNT_MAX, "waiting acquires of one name"],
  /**
   * Silence after which a peer is asked for a sign of life, in milliseconds; 0 = never. After three times
   * that it counts as dead [P-17].
   */
  heartbeatMs: [15_000, 0, HEARTBEAT_MS_MAX, "silence after which a peer is asked for a sign of life"],
  /**
   * Longest time that a session outlives its connection, in milliseconds; a longer requested grace is
   * shortened to it. 0 = no session does [P-15]. A longer minimum hold is answered by `LIMIT` [P-100].
   */
  graceMsMax: [3_600_000, 0, LIFE_MS_MAX, "time that a session can outlive its connection"],
  /** Locks and waits of HTTP clients, of all sessions; a further acquire is answered by `LIMIT` [H-20]. */
  httpLocksMax: [10_000, 0, COUNT_MAX, "locks and waits of HTTP clients"],
  /**
   * How long holders may keep their locks after a drain has begun, in milliseconds; 0 = not at all [P-51].
   */
  drainTimeoutMs: [30_000, 0, WAIT_MS_MAX, "time that holders have when the daemon leaves"],
  /**
   * How long a daemon without a connection to its etcd cluster may rely on the locks of a session, in
   * milliseconds.
   */
  etcdLeaseMs: [10_000, 2_000, HEARTBEAT_MS_MAX, "time that locks outlive the last word of etcd"],
} satisfies Record<string, LimitRule>;

/** The limits without a flag. */
const FIXED_LIMITS = {
  /** Watches per session [P-56]. */
  watchesPerSessionMax: 100,
  /** Size of a frame, including its line terminator, and of an HTTP body [P-3]. */
  frameBytesMax: FRAME_BYTES_MAX_DEFAULT,
  /** The scale of the thresholds for a connection's unsent output [P-60]. */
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
  /** Timeout of one etcd call, after which another member is tried. */
  etcdCallMs: 2_000,
};

export type ConfigurableLimit = keyof typeof LIMIT_RULES;

/** The limits of one daemon. */
export type Limits = { readonly [L in ConfigurableLimit | keyof typeof FIXED_LIMITS]: number };

/** Adds the limits without a flag. Three of them grow when a related flag is raised. */
export function completeLimits(configured: Pick<Limits, ConfigurableLimit>): Limits {
  return {
    ...configured,
    ...FIXED_LIMITS,
    detachedSessionsMax: Math.max(FIXED_LIMITS.detachedSessionsMax, configured.connectionsMax),
    idempotencyKeysMax: Math.max(FIXED_LIMITS.idempotencyKeysMax, configured.httpLocksMax),
    etcdCallMs: Math.max(FIXED_LIMITS.etcdCallMs, Math.floor(configured.etcdLeaseMs / 5)),
  };
}

/** The names of the limits that have a flag, in the order of their documentation. */
export const LIMIT_NAMES = Object.keys(LIMIT_RULES) as readonly ConfigurableLimit[];

/** The defaults. */
export const DEFAULT_LIMITS: Limits = Object.freeze(
  completeLimits(Object.fromEntries(LIMIT_NAMES.map((name) => [name, LIMIT_RULES[name][0]])) as Limits),
);

/** Limits that contradict each other, or that this machine cannot provide. Its message says which. */
export class LimitsError extends Error {
  override readonly name = "LimitsError";
}

/**
 * Throws a {@link LimitsError} when a limit is not an integer in its range, or when two limits contradict
 * each other. `nameOf` returns the name of a limit for the message, where people know it by another one.
 *
 * ```ts
 * import { throws } from "node:assert/strict";
 *
 * checkLimits(DEFAULT_LIMITS);
 * throws(() => checkLimits({ ...DEFAULT_LIMITS, queueLengthMax: 1 }), LimitsError);
 * ```
 */
export function checkLimits(
  limits: Limits,
  nameOf: (limit: ConfigurableLimit) => string = (limit) => limit,
): void {
  for (const limit of LIMIT_NAMES) {
    const value = limits[limit];
    const [, least, most] = LIMIT_RULES[limit];
    if (Number.isSafeInteger(value) && value >= least && value <= most) continue;
    throw new LimitsError(
      `Cannot set ${nameOf(limit)} to ${value}: want an integer from ${least} to ${most}`,
    );
  }
  // The hello response promises a session this many waits, and they may all be for one name.
  const { queueLengthMax, waitersPerSessionMax } = limits;
  if (queueLengthMax >= waitersPerSessionMax) return;
  const state = `want at least ${nameOf("waitersPerSessionMax")}, which is ${waitersPerSessionMax}`;
  throw new LimitsError(`Cannot set ${nameOf("queueLengthMax")} to ${queueLengthMax}: ${state}`);
}

/** The numbers of file descriptors for connections and for lock files. */
export interface DescriptorPlan {
  /** Connections to accept: at most the configured limit. */
  readonly connectionsMax: number;
  /** Lock files to have open at a time, including idle ones, which are closed first. */
  readonly lockFilesMax: number;
}

/** Descriptors for the rest: standard streams, listeners, libc, the runtime, access keys, one `accept`. */
export const RESERVED_DESCRIPTORS = 48;

/**
 * Returns how many connections are accepted above a limit of connections. So health checks work, locks can be
 * renewed and released, and others are told why they are refused, when the daemon or an address is full.
 */
export function spareConnections(limit: number): number {
  return 16 + Math.floor(limit / 20);
}

/**
 * Heap for each name of a lock or wait, in bytes: 6,000 with all texts that a request may have, on etcd
 * 9,000, and room for the rest of the daemon.
 */
export const LOCK_BYTES = { directory: 8_192, etcd: 16_384 };
/** The part of V8's limit that only young objects can have, in bytes. */
const YOUNG_BYTES = 96 * 2 ** 20;
/** The greatest part of the memory that a heap may fill: connections need the rest. */
const HEAP_PART_MAX = 2 / 3;
/**
 * The part of the memory that locks may have if the heap can outgrow that. V8 then lets the heap grow to four
 * times its live objects.
 */
const LIVE_PART = 1 / 8;

/**
 * Returns for how many names of locks and waits there is memory, with these limits of the heap and of the
 * process. Deno fits the first to the second only with `DENO_USE_CGROUPS=1`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const MB = 2 ** 20;
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: Infinity }, "directory"), 524_288);
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: 1_024 * MB }, "directory"), 16_384);
 * equal(planLocks({ heapBytes: 4_192 * MB, memoryBytes: 5_000 * MB }, "directory"), 80_000);
 * equal(planLocks({ heapBytes: 536 * MB, memoryBytes: 1_024 * MB }, "directory"), 56_320);
 * ```
 */
export function planLocks(
  { heapBytes, memoryBytes }: { readonly heapBytes: number; readonly memoryBytes: number },
  store: keyof typeof LOCK_BYTES,
): number {
  const bytes = heapBytes > memoryBytes * HEAP_PART_MAX ? memoryBytes * LIVE_PART : heapBytes - YOUNG_BYTES;
  return Math.max(1, Math.floor(bytes / LOCK_BYTES[store]));
}

/**
 * Returns how many bytes of memory this process may have: those of the host, or the lowest limit of its
 * control group and those above it; Infinity: unknown. `read` returns the text of a file. Asking the runtime
 * would take one more permission.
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

/** Fits the default connection limit to the memory: a slow reader buffers about `outputBytesMax`. */
export function defaultConnectionsMax(memoryBytes: number): number {
  return Math.min(DEFAULT_LIMITS.connectionsMax, Math.ceil(memoryBytes / DEFAULT_LIMITS.outputBytesMax));
}

/** An HTTP or WebSocket connection has the client's socket and both ends of the inner connection. */
export const DESCRIPTORS_PER_CONNECTION = 3;

/** Fewest connections and fewest lock files with which a daemon is useful. */
export const DESCRIPTORS_LEAST = 16;

/**
 * Divides the file descriptors of the process between connections and lock files.
 *
 * `softLimit` is RLIMIT_NOFILE's soft limit (`Infinity` if there is none). After the reserve, connections get
 * the configured number but at most one half, and lock files what the spare ones leave: a connection without
 * a lock is useless, while one connection may hold many locks. Throws a {@link LimitsError} when the rest is
 * too small for {@link DESCRIPTORS_LEAST} of each.
 *
 * Source: getrlimit(2), RLIMIT_NOFILE.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 * import { DEFAULT_LIMITS } from "./limits.ts";
 *
 * deepEqual(planDescriptors(1_024, DEFAULT_LIMITS), { connectionsMax: 154, lockFilesMax: 445 });
 * deepEqual(planDescriptors(100_000, DEFAULT_LIMITS), { connectionsMax: 10_000, lockFilesMax: 68_404 });
 * ```
 */
export function planDescriptors(softLimit: number, limits: Pick<Limits, "connectionsMax">): DescriptorPlan {
  const reserved = RESERVED_DESCRIPTORS + DESCRIPTORS_PER_CONNECTION * spareConnections(0);
  const needed = reserved + 2 * DESCRIPTORS_PER_CONNECTION * DESCRIPTORS_LEAST;
  // This form refuses NaN as well.
  if (!(softLimit >= needed)) {
    throw new LimitsError(
      `Cannot serve with ${softLimit} open files: want at least ${needed}; raise the soft limit (ulimit -n)`,
    );
  }
  const all = Math.min(Math.floor(softLimit), COUNT_MAX);
  const connectionsMax = Math.min(
    limits.connectionsMax,
    Math.floor((all - reserved) / 2 / DESCRIPTORS_PER_CONNECTION),
  );
  const sockets = DESCRIPTORS_PER_CONNECTION * (connectionsMax + spareConnections(connectionsMax));
  const lockFilesMax = all - RESERVED_DESCRIPTORS - sockets;
  return { connectionsMax, lockFilesMax };
}

/** Returns a limit for one address that leaves a quarter of `connectionsMax` to others, up to `most`. */
export function addressShare(connectionsMax: number, most = DEFAULT_LIMITS.connectionsPerAddressMax): number {
  return Math.min(most, Math.ceil(connectionsMax * 3 / 4));
}

/**
 * Returns how many connections one address may have. Where `connectionsMax` was lowered, a limit
 * that kept one address from taking all still does.
 */
export function planAddress(
  { connectionsMax }: DescriptorPlan,
  asked: Pick<Limits, "connectionsMax" | "connectionsPerAddressMax">,
): number {
  const most = asked.connectionsPerAddressMax;
  const isLowered = connectionsMax < asked.connectionsMax && most < asked.connectionsMax;
  return isLowered ? addressShare(connectionsMax, most) : most;
}
