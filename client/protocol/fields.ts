/**
 * The types of the fields in protocol messages. `operations.ts` refers to them by name, and `messages.ts`
 * re-exports them.
 *
 * @module
 */
import type { ErrorCode } from "./codes.ts";
import type { HistoryOutcome, RankingOrder } from "./history.ts";
import type { Mode } from "./modes.ts";
import type { GUARANTEES, RECOVERY_CAUSES } from "./stores.ts";

/** A type name in a schema, with an optional modifier. */
export type FieldType = keyof Values | `${keyof Values}${"?" | "[]" | "[]?" | "|null"}`;

/** Maps schema type names to TypeScript types. */
export interface Values extends Records, Record<NumberType, number>, Record<StringType, string> {
  flag: boolean;
  true: true;
  mode: Mode;
  names: readonly string[];
  labels: Labels;
  numbers: Readonly<Record<string, number>>;
  resume: Resume;
  enclosing: readonly EnclosingLock[];
  guarantee: Guarantee;
  connection: SessionState["state"];
  lossReason: LossReason;
  eventName: EventName;
  cancelledState: CancelledState;
  outcome: JobOutcome;
  runState: JobRun["outcome"];
  blockerCause: BlockerCause;
  jobStatus: Job["status"];
  recoveryCause: RecoveryCause;
  healthState: Health["state"];
  serverRole: ServerHealth["role"];
  etcdRole: EtcdMemberHealth["role"];
  skipReason: JobSkipReason;
  historyOutcome: HistoryOutcome;
  kind: LockKind;
  elapsed: number;
  rankingOrder: RankingOrder;
  declaredKind: Exclude<LockKind, "lease">;
  periodState: ServerPeriod["state"];
  periodCause: NonNullable<ServerPeriod["cause"]>;
}
type NumberType =
  | "id"
  | "token"
  | "time"
  | "ms"
  | "count"
  | "version"
  | "grace"
  | "pid"
  | "limit"
  | "slots"
  | "slot"
  | "slotLimit"
  | "wait"
  | "life"
  | "minimumHold"
  | "period"
  | "attempts"
  | "priority";
type StringType =
  | "text"
  | "accessKey"
  | "session"
  | "secret"
  | "key"
  | "name"
  | "prefix"
  | "pattern"
  | "owner"
  | "reason"
  | "output"
  | "base64"
  | "traceparent"
  | "value";

/** The nested object types. Their schemas are in `operations.ts`. */
export interface Records {
  server: { readonly name: string; readonly version: string };
  connectionLimits: {
    readonly frameBytesMax: number;
    readonly locksPerSessionMax: number;
    readonly enclosingMax?: number;
  };
  profile: ClientProfile;
  party: Party;
  cycleParty: CycleParty;
  waitCycle: WaitCycle;
  blocker: Blocker;
  blockedRequest: BlockedRequest;
  nameState: NameState;
  valueBlock: ValueBlock;
  fenced: Fenced;
  job: Job;
  jobRun: JobRun;
  historyEntry: HistoryEntry;
  historyBlocker: HistoryBlocker;
  historyGap: HistoryGap;
  serverPeriod: ServerPeriod;
  nameRanking: NameRanking;
  historyBucket: HistoryBucket;
  heldLock: HeldLock;
  lostLock: LostLock;
  partyRef: PartyRef;
  explainedHolder: ExplainedHolder;
  explainedWaiter: ExplainedWaiter;
  explainedName: ExplainedName;
  sessionState: SessionState;
  backupSummary: BackupSummary;
  recovery: RecoveryStatus;
  serverHealth: ServerHealth;
  etcdMemberHealth: EtcdMemberHealth;
  postgresHealth: PostgresHealth;
  counts: ServerStatus["counts"];
}

/** What enforces mutual exclusion: the local kernel, an NFSv4 server, an etcd quorum, or PostgreSQL. */
export type Guarantee = typeof GUARANTEES[number];

/** Why a lock ended although its holder did not release it. */
export type LossReason = "store" | "broken" | "expired" | "max-hold" | "session";

/** The state of a request when its cancel arrived. `held` means that the cancel released the lock. */
export type CancelledState = "waiting" | "held" | "watching" | "ended";

/** The lock event types that a watch reports. */
export type EventName = "waiting" | "granted" | "converted" | "released" | "lost" | "broken" | "abandoned";

/**
 * What a lock is used as, unless it is an ordinary lock. A waiter of the kind `leader` is a standby, and one
 * of the kind `job` waits for another client's run. Neither counts as contention.
 */
export type LockKind = "lease" | "job" | "leader";

/** Arbitrary key-value metadata attached to a lock. */
export type Labels = Readonly<Record<string, string>>;

/** A client's self-reported identity, shown to other clients and operators. */
export interface ClientProfile {
  /** Display name, such as `billing-1`. */
  readonly name?: string;
  /** The client's host name or address. */
  readonly host?: string;
  /** The process id on that host. */
  readonly pid?: number;
}

/** A holder or waiter. Timestamps are Unix milliseconds on the server's clock. */
export interface Party {
  readonly session: string;
  /** The id of the acquire request within `session`. */
  readonly request: number;
  readonly mode: Mode;
  /** When the lock was granted, or the wait began. */
  readonly since: number;
  /** The fencing token. Absent for waiters. */
  readonly token?: number;
  readonly kind?: LockKind;
  /** For a lease, the client that has used it last. */
  readonly client?: ClientProfile;
  /** For a held lease, when it was last acquired, renewed, fetched or changed. */
  readonly usedAt?: number;
  /** For a lease that has passed to another client, the client that has created it. */
  readonly creator?: ClientProfile;
  readonly owner?: string;
  readonly reason?: string;
  readonly labels?: Labels;
  /** Expiry time. Absent if the lock does not expire. */
  readonly expires?: number;
  /** Set if `expires` is the end of the maximum hold, which renewals do not extend. */
  readonly atMaxHold?: boolean;
  /** End of the minimum hold. The name stays locked until then, even if the holder releases it or dies. */
  readonly keptUntil?: number;
  /** End of the grace period, if the client is disconnected. Not reported in events. */
  readonly detachedUntil?: number;
  /** The target mode of a pending conversion. */
  readonly convertingTo?: Mode;
  /** For a tree lock: the locked path, to which `mode` and `token` refer. */
  readonly path?: string;
  /** The zero-based semaphore slot (the first, if several are held). */
  readonly slot?: number;
  /** For a waiter with `slots` or `any`: the number of slots or names that it needs. */
  readonly take?: number;
  /** For a waiter: its priority, unless that is 0. */
  readonly priority?: number;
}

/**
 * One edge of a deadlock cycle: this request waits for `name`, which the next entry holds or is queued for.
 */
export interface CycleParty extends Party {
  readonly name: string;
}

/** Requests that have waited for each other for a while, and are probably deadlocked. */
export interface WaitCycle {
  readonly waiters: readonly CycleParty[];
}

/**
 * What is in the way. `slots` is a full semaphore, `limit` an operator's limit that a request exceeds,
 * `pause` a recovery's pause, and `external` another program's lock file. `hidden` is on a name that you may
 * not read.
 */
export type BlockerCause =
  | "holder"
  | "slots"
  | "minimum-hold"
  | "reservation"
  | "limit"
  | "pause"
  | "external"
  | "cycle"
  | "hidden";

/** What requests are stuck behind, directly or through other waiters. Times are Unix milliseconds. */
export interface Blocker {
  readonly cause: BlockerCause;
  /** Up to 8 of the names that are in the way. Empty for a cycle. */
  readonly names: readonly string[];
  /** The holder of the first name. For a semaphore, one of its holders. */
  readonly holder?: Party;
  /** The size of a semaphore. */
  readonly slots?: number;
  /** An operator's limit, if that is in the way. */
  readonly limit?: number;
  readonly limitedAt?: number;
  readonly limitedBy?: string;
  /** The waits of a cycle that you may read. */
  readonly cycle?: readonly CycleParty[];
  /** When the first of the requests began to wait. */
  readonly since: number;
  readonly waitingCount: number;
  /** How many requests have failed as busy or timed out. A client that retries counts each time. */
  readonly refusedCount: number;
  /** Up to 8 requests. Each waiter is followed by those that it blocks, and the refused ones come last. */
  readonly requests: readonly BlockedRequest[];
}

/** A request behind a {@link Blocker}. */
export interface BlockedRequest extends Party {
  readonly name: string;
  /** How many other waiters are between the request and the blocker. */
  readonly depth: number;
  /** When the request was turned away. Absent while it waits. */
  readonly refusedAt?: number;
}

/** A lock whose holder waits for a nested request before it releases the lock. */
export interface EnclosingLock {
  readonly session: string;
  readonly lock: number;
  /** Set if that is certain. An inherited async context only makes it likely. */
  readonly proven?: boolean | undefined;
}

/** Identifies one request of a session. */
export interface PartyRef {
  readonly session: string;
  readonly request: number;
}

/** One lock name with its holders and waiters, in the order of their arrival. */
export interface NameState {
  readonly name: string;
  /** Holders ([P-40]): at most {@link WHO_PARTIES_MAX} in a who, {@link LIST_PARTIES_MAX} in a list. */
  readonly held: readonly Party[];
  /** The first waiters, with the same limits. */
  readonly waiting: readonly Party[];
  /** The total number of holders; with slots, the number of slots that are held. */
  readonly heldCount: number;
  readonly waitingCount: number;
  /** The largest size that a holder or waiter has requested. Absent if the name is not a semaphore. */
  readonly slots?: number;
  /** An operator's limit on the slots in use. With 0, the semaphore is paused. */
  readonly limit?: number;
  /** When the limit was set, in Unix milliseconds, and by whom. */
  readonly limitedAt?: number;
  readonly limitedBy?: string;
}

/** The holders and waiters of a name, including external programs. */
export interface NameReport extends NameState {
  /**
   * The mode of another program's lock on the name's lock file, or null: `EX` for a write lock, and `PR` for
   * a read lock. This comes from the kernel, which reports neither the holder nor the time.
   */
  readonly external: Mode | null;
  /** Holders of tree locks on ancestors or descendants of the name, if any. */
  readonly paths?: readonly Party[];
}

/** A holder, with the requests that block its pending conversion, if any. */
export interface ExplainedHolder extends Party {
  readonly blockedBy?: readonly PartyRef[];
  /** Up to {@link BLOCKED_BY_MAX} waiting requests that are nested in this lock. */
  readonly nested?: readonly PartyRef[];
}

/** A waiter, with its queue position and the requests that block it. */
export interface ExplainedWaiter extends Party {
  /** Queue position, starting at 1. */
  readonly position: number;
  /** Up to {@link BLOCKED_BY_MAX} blocking requests on this name, holders first. */
  readonly blockedBy: readonly PartyRef[];
}

/** A name with up to {@link EXPLAIN_PARTIES_MAX} holders and waiters each, and what blocks them. */
export interface ExplainedName extends NameReport {
  /** Set if this entry describes the path locks on `name` and its descendants, not the name itself. */
  readonly subtree?: true;
  readonly held: readonly ExplainedHolder[];
  readonly waiting: readonly ExplainedWaiter[];
}

/** A value that a previous holder stored on a name. */
export interface ValueBlock {
  readonly text: string;
  /**
   * False if its last writer died before it released the lock, or the store has lost data since:
   * check the guarded data before you trust the value.
   */
  readonly valid: boolean;
}

/** How a run ended, as reported by its client. */
export type JobOutcome = "succeeded" | "failed" | "interrupted" | "timed-out";

/**
 * Why a job was not run:
 *
 * - `succeeded`: it has already succeeded in this period.
 * - `exhausted`: the attempts of this period are used up.
 * - `missed`: the period ended while the caller waited for another run.
 * - `deferred`: it starts with the next period, because it is new or its schedule has changed.
 * - `paused`: an operator has paused it.
 * - `postdated`: its record is dated in the future, because the server's clock is or was wrong.
 */
export type JobSkipReason = "succeeded" | "exhausted" | "missed" | "deferred" | "paused" | "postdated";

/** When a job is due. Has either `schedule` or `every`. */
export interface JobSchedule {
  /** A cron expression, such as `0 3 * * *`, or several that are separated by semicolons. */
  readonly schedule?: string;
  /** The length of a fixed period, in milliseconds. */
  readonly every?: number;
  /** An IANA time zone, such as `Europe/Berlin`. */
  readonly tz: string;
}

/** One run of a job. Timestamps are Unix milliseconds. */
export interface JobRun {
  /** `died` means that the lock ended before its holder reported an outcome. */
  readonly outcome: JobOutcome | "running" | "died";
  /** The start of the period to which the run belongs. */
  readonly due: number;
  /** Counts the runs of that period, from 1. */
  readonly attempt: number;
  readonly start: number;
  /** In milliseconds. Absent while running, and if the holder died. */
  readonly duration?: number | undefined;
  readonly exitCode?: number | undefined;
  /** The signal that has ended or interrupted the command, such as `SIGKILL`. */
  readonly signal?: string | undefined;
  /** The type of the exception that has ended the run, such as `TypeError`. */
  readonly errorType?: string | undefined;
  /** Only with `capture`: the exception's message, or the last 2 KB of the command's standard error. */
  readonly error?: string | undefined;
  /** The client's name, host and process id. */
  readonly by: string;
  readonly host?: string | undefined;
}

/** A scheduled job with its recent runs. */
export interface Job extends JobSchedule {
  readonly name: string;
  /**
   * `ok` only if the latest run has succeeded, and `failed` if it ended without success. `pending` if the job
   * has not run yet, or was resumed after a failure. `overdue` if the next run has not started in time, and
   * `postdated` if the job's record is dated in the future.
   */
  readonly status: "ok" | "pending" | "running" | "failed" | "overdue" | "paused" | "postdated";
  /** The scheduled time that follows the latest run, in Unix milliseconds. Absent if paused. */
  readonly nextDue?: number;
  /** When the job was paused, in Unix milliseconds, and by whom. */
  readonly pausedAt?: number;
  readonly pausedBy?: string;
  readonly lastSuccess?: JobRun | undefined;
  /** The last ten runs, newest first. */
  readonly runs: readonly JobRun[];
}

/** The server's decision whether to run a job in the period from `due` to `next`. */
export interface JobStart {
  readonly run: boolean;
  readonly due: number;
  readonly next: number;
  /** Set if `run` is true. */
  readonly attempt?: number | undefined;
  /** Set if `run` is false. */
  readonly skipped?: JobSkipReason | undefined;
  /** Set if the skipped call was just before `next`, and by how many ms. The caller then repeats it. */
  readonly early?: number | undefined;
  readonly lastSuccess?: JobRun | undefined;
  /** A problem to show to the user, such as a postdated job or a previous caller with another schedule. */
  readonly warning?: string | undefined;
}

/**
 * A hold, a wait or a change of a limit in the history. Timestamps are Unix milliseconds, and durations are
 * milliseconds.
 */
export interface HistoryEntry extends PartyRef {
  readonly name: string;
  readonly mode: Mode;
  /** The fencing token. Like `granted` and `held`, it is absent if the lock was not granted. */
  readonly token?: number | undefined;
  readonly slot?: number | undefined;
  readonly kind?: LockKind | undefined;
  /** This and `creator` are as in a {@link Party}. */
  readonly client?: ClientProfile | undefined;
  readonly creator?: ClientProfile | undefined;
  readonly reason?: string | undefined;
  readonly labels?: Labels | undefined;
  readonly requested: number;
  readonly granted?: number | undefined;
  /** When the request was last restored after a restart or failover. */
  readonly restored?: number | undefined;
  /** Absent while the lock is held or awaited. With the outcome `unknown`, the earliest possible time. */
  readonly ended?: number | undefined;
  readonly waited: number;
  readonly held?: number | undefined;
  /** Set for a path lock, which also covers the names below `name`. */
  readonly tree?: boolean | undefined;
  /** Set for the rest of a minimum hold, after the holder has gone. */
  readonly kept?: boolean | undefined;
  /** Who blocked the request when it arrived. */
  readonly blocker?: HistoryBlocker | undefined;
  readonly outcome: HistoryOutcome;
  /** With the outcome `limit-set`, the new limit. */
  readonly limit?: number | undefined;
  /** Who broke the lock, terminated the session or changed the limit. */
  readonly by?: string | undefined;
  /** The reason that `by` gave, or details of another outcome. */
  readonly why?: string | undefined;
}

/** A holder or, without a token, an earlier waiter. `session` is empty if only a limit was in the way. */
export interface HistoryBlocker {
  readonly name: string;
  readonly session: string;
  readonly client?: ClientProfile | undefined;
  readonly token?: number | undefined;
  /** Set if an operator's limit has lowered the size of the request's semaphore. */
  readonly limit?: number | undefined;
  readonly limitedBy?: string | undefined;
}

/** A time range, in Unix milliseconds, for which a result may lack entries. */
export interface HistoryGap {
  readonly from: number;
  readonly to: number;
  /** What is missing, and why. */
  readonly message: string;
}

/** A time range, in Unix milliseconds, in which a server was granting locks. */
export interface ServerPeriod {
  readonly server: string;
  readonly from: number;
  /** After a crash, the last time at which the server is known to have run. */
  readonly to: number;
  /** `crashed` includes a server that was replaced. `unknown` means that its history is unavailable. */
  readonly state: "running" | "stopped" | "crashed" | "unknown";
  /**
   * Set if the store has ended a `crashed` period: the database has failed over, or the server has lost
   * contact with its store and later continued ([P-215]).
   */
  readonly cause?: "failover" | "outage" | undefined;
}

/** What the history knows about the time range of a query. Without gaps, the result is complete. */
export interface HistoryCoverage {
  readonly periods: readonly ServerPeriod[];
  readonly gaps: readonly HistoryGap[];
}

/** The latest matching entries, in the order of their requests. */
export interface HistoryPage extends HistoryCoverage {
  readonly entries: readonly HistoryEntry[];
  /** Whether earlier entries match too. */
  readonly more: boolean;
}

/** The totals of a name or of a group, as a pattern such as `order/*`. Durations are milliseconds. */
export interface NameRanking {
  readonly name: string;
  /** Set if all its requests were of this kind. */
  readonly kind?: LockKind | undefined;
  /** The sum of all waits, except those of standbys and jobs. */
  readonly waited: number;
  readonly longestWait: number;
  readonly grants: number;
  /** The number of requests that ended without a grant. */
  readonly notGranted: number;
  /** The number of holders that lost their lock. */
  readonly losses: number;
  readonly longestHold: number;
}

/** The most contended names first. */
export interface TopPage extends HistoryCoverage {
  readonly names: readonly NameRanking[];
  /** Whether there are further names. */
  readonly more: boolean;
}

/** The totals of one interval, which starts at the Unix time `from`, in milliseconds. */
export interface HistoryBucket {
  readonly from: number;
  /** The requests of this interval that were granted, and those that had to wait. */
  readonly holds: number;
  readonly waits: number;
  /** The waits and jobs that failed in this interval, and the locks that were lost. */
  readonly failures: number;
  readonly losses: number;
}

/** The history's totals over time, in consecutive intervals of `step` milliseconds. */
export interface HistoryOverview extends HistoryCoverage {
  readonly step: number;
  readonly buckets: readonly HistoryBucket[];
}

/** One name of a lock, with its fencing token. */
export interface Fenced {
  readonly name: string;
  readonly token: number;
  /** The zero-based semaphore slot to which `token` belongs, if any. */
  readonly slot?: number;
  /** The value stored on the name, if any. */
  readonly value?: ValueBlock;
}

/** A held lock, as reported to its own session. */
export interface HeldLock {
  readonly lock: number;
  /** The lock name; for several names, the first. */
  readonly name: string;
  readonly mode: Mode;
  readonly token: number;
  /** As in {@link Fenced}. */
  readonly slot?: number;
  /** Expiry time. Absent if the lock does not expire. */
  readonly expires?: number;
  /** All names with their tokens; only for a lock of several names. */
  readonly all?: readonly Fenced[];
  /** As in a {@link Party}. */
  readonly keptUntil?: number;
}

/** A lock that ended although its holder did not release it, as in a `lost` push. */
export interface LostLock {
  readonly lock: number;
  readonly name: string;
  readonly token: number;
  readonly reason: LossReason;
  /** The reason given by whoever broke the lock. */
  readonly why?: string | undefined;
}

/** The credentials to resume a session. */
export interface Resume {
  readonly session: string;
  readonly secret: string;
}

/** A session as listed for administrators. Timestamps are Unix milliseconds on the server's clock. */
export interface SessionState {
  readonly session: string;
  /** The authenticated subject of the access key. In contrast, {@link client} is self-reported. */
  readonly subject?: string;
  /** The first 8 hex digits of the access key's SHA-256 digest, as in the server's access keys. */
  readonly keyId?: string;
  readonly client?: ClientProfile;
  /** Whether the session has a connection now. */
  readonly state: "connected" | "detached";
  /** The transport of its current or last connection: `tcp`, `websocket`, … */
  readonly transport: string;
  /** When the session was opened. */
  readonly since: number;
  /** Grace period in milliseconds, if any. */
  readonly grace?: number;
  /** For a detached session: when it expires unless resumed. */
  readonly expires?: number;
  /** Number of held locks and of pending requests. */
  readonly locks: number;
  readonly waits: number;
}

/** The status of a daemon. */
export interface ServerStatus {
  readonly version: string;
  /** The name of the active daemon. */
  readonly server: string;
  /** The name of the standby that has forwarded the request, if any. */
  readonly via?: string | undefined;
  /** In milliseconds. */
  readonly uptime: number;
  readonly guarantee: Guarantee;
  /** The kind of store, e.g. `directory`. */
  readonly store: string;
  /** The directory of the store, if it has one. */
  readonly directory?: string;
  readonly draining: boolean;
  /** Absent if the store has never needed one. */
  readonly recovery?: RecoveryStatus | undefined;
  /** Absent if there are none. */
  readonly cycles?: readonly WaitCycle[] | undefined;
  /** The first 32 blockers of the names that the caller may read. Absent if there are none. */
  readonly blockers?: readonly Blocker[] | undefined;
  readonly blockerCount?: number | undefined;
  readonly counts: {
    readonly connections: number;
    /** The number of all sessions, including detached ones. */
    readonly sessions: number;
    readonly detached: number;
    readonly locks: number;
    readonly waiters: number;
  };
  /** The daemon's configured limits, by name. */
  readonly limits: Readonly<Record<string, number>>;
}

/** The details of an error. */
export interface ErrorBody {
  readonly code: ErrorCode;
  /** Human-readable description. Do not parse it. */
  readonly message: string;
  /** With `BUSY` and `TIMEOUT`: up to {@link BLOCKED_BY_MAX} conflicting holders and waiters. */
  readonly blockedBy?: readonly Party[] | undefined;
  /** With `BUSY` and `TIMEOUT`: the milliseconds until the blocking minimum holds have ended ([P-208]). */
  readonly retryAfter?: number | undefined;
  /** With `DEADLOCK`: the wait cycle, starting with the rejected request. At most 100 entries. */
  readonly cycle?: readonly CycleParty[] | undefined;
  /** With `BAD_REQUEST` on a resume: the id of the latest resume. Retry with a greater id ([P-16]). */
  readonly lastResumeId?: number | undefined;
  /** With `STALE_VERSION`: the current version of the lease ([P-147]). */
  readonly version?: number | undefined;
}

/** An error response. `id` is null if the request id could not be parsed. */
export interface ErrorResponse {
  readonly id: number | null;
  readonly ok: false;
  readonly error: ErrorBody;
}

/** Why acknowledged state may be missing. */
export type RecoveryCause = typeof RECOVERY_CAUSES[number];

/** The last time that a store may have lost acknowledged state. */
export interface RecoveryStatus {
  readonly cause: RecoveryCause;
  /** Unix milliseconds. */
  readonly at: number;
  /** All later fencing tokens exceed this. It is 0 after a power failure, which loses no token. */
  readonly tokenFloor: number;
  /** For how many more milliseconds grants are paused, or 0. */
  readonly resumesIn: number;
  /** For how many more milliseconds jobs are paused, if their pause is longer. */
  readonly jobsResumeIn?: number;
  /** Up to 100 of the readable names that are still reserved for leases from before a recovery. */
  readonly reserved?: readonly string[];
  /** The number of those names, if there are any. */
  readonly reservedCount?: number;
  /** What has happened, and what to do. */
  readonly message: string;
}

/** What a backup contains. */
export interface BackupSummary {
  /** The name of the server that took the backup. */
  readonly server: string;
  /** When the backup was taken, in Unix milliseconds. */
  readonly created: number;
  /** The number of values. */
  readonly values: number;
  /** The number of job records. */
  readonly jobs: number;
  /** The number of operators' limits. Absent if there are none. */
  readonly limits?: number | undefined;
  /** The first 100 of the `heldCount` names that were locked. A restore only reserves them. */
  readonly held: readonly string[];
  readonly heldCount: number;
}

/** The health of a cluster, or of a single server. */
export interface Health {
  /** `degraded` if there are problems. */
  readonly state: "healthy" | "degraded";
  /** What has failed, as sentences. */
  readonly problems: readonly string[];
  /** What needs attention before it fails, as sentences. */
  readonly warnings: readonly string[];
  /** How many more hosts can fail without stopping the service. Present only with etcd. */
  readonly failuresTolerated?: number | undefined;
  readonly servers: readonly ServerHealth[];
  readonly etcdMembers: readonly EtcdMemberHealth[];
  /** Present if the store is PostgreSQL, and it has responded. */
  readonly postgres?: PostgresHealth | undefined;
}

/** PostgreSQL's primary in a {@link Health} report. */
export interface PostgresHealth {
  /** Its host and port. */
  readonly name: string;
  readonly version: string;
  /** Rises with each failover. Some managed services do not show it. */
  readonly timeline?: number | undefined;
  /** Whether commits wait for a replica. */
  readonly synchronous: boolean;
  /** Whether the active server has `--postgres-lossless-failover`, so that a failover keeps all locks. */
  readonly lossless: boolean;
  /** Why the active server is active, such as the outcome of a failover. A clause that follows "because". */
  readonly reason?: string | undefined;
  /** What the next failover will cost, and why. */
  readonly failover?: string | undefined;
  /** Without `lossless`, the longest failover that keeps the locks, in milliseconds. Absent if none does. */
  readonly failoverMax?: number | undefined;
  /** The size of distrilock's table. */
  readonly tableBytes: number;
}

/** One daemon in a {@link Health} report. */
export interface ServerHealth {
  readonly name: string;
  readonly role: "active" | "standby" | "down";
  readonly version?: string | undefined;
  /** When the first of its certificates expires, in Unix milliseconds. */
  readonly certificateExpires?: number | undefined;
  /** Why a running server cannot be relied on. */
  readonly error?: string | undefined;
}

/** One etcd member in a {@link Health} report. Some releases show the details only to etcd's root user. */
export interface EtcdMemberHealth {
  readonly name: string;
  /** `voter` is a leader or follower whose details are hidden. A `learner` is never `down`. */
  readonly role: "leader" | "follower" | "voter" | "learner" | "down";
  readonly version?: string | undefined;
  readonly dbBytes?: number | undefined;
  /** The limit on `dbBytes`. etcd reports it from version 3.6. */
  readonly quotaBytes?: number | undefined;
  /** Why the member is down, or the alarms that it reports. */
  readonly error?: string | undefined;
}
