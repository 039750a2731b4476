/**
 * The commands of the lock table and its store, and the effects that they emit. The session layer routes
 * each effect to the session's connection, whose protocol handler encodes it.
 *
 * - Every command gets exactly one effect in response. Cancelling a waiter emits two: `refused` (CANCELLED)
 *   for the acquire, then `cancelled`.
 * - A session's effects are emitted in the order in which they happened.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../client/protocol/codes.ts";
import type { HistoryOutcome } from "../../client/protocol/history.ts";
import type {
  CancelledState,
  ClientProfile,
  CycleParty,
  EnclosingLock,
  EventName,
  ExplainedName,
  Fenced,
  LockKind,
  LossReason,
  NameState,
  Party,
  ValueBlock,
} from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";

/** The parameters of a new session. */
export interface SessionParams {
  /** How long the session survives a disconnect. With 0, it ends with its connection. */
  readonly graceMs: number;
  /** Hex-encoded SHA-256 of the resume secret. Absent if there is no grace period. */
  readonly digest?: string | undefined;
  /** The authenticated subject. No other subject may resume the session. */
  readonly subject?: string | undefined;
  /** The account whose quotas the session uses. */
  readonly account?: string | undefined;
  /**
   * Whether the session belongs to a lease key, or to a reservation. Its client tracks each lock's TTL
   * itself, so it is never detached.
   */
  readonly isConnectionless?: boolean | undefined;
  /** For a proxied session, the id of the daemon that has the client's connection. */
  readonly proxy?: string | undefined;
  /** Whether the session acquires only the locks of jobs [P-199]. */
  readonly isJobsOnly?: boolean | undefined;
}

/** What the tools show about a lock. It affects no decision of the table. */
export interface Notes {
  /** A lease needs none. See `LockRequest.kind`. */
  readonly kind?: LockKind | undefined;
  /** For a lease, the client that has requested it, unless that is the client of its key's session. */
  readonly creator?: ClientProfile | undefined;
  /** For a lease, the client that has used it last, unless that is its creator. */
  readonly user?: ClientProfile | undefined;
  /** How long after the grant a lease was last used. */
  readonly usedAfterMs?: number | undefined;
  /** How long after the grant the lock was last converted, got a new attempt, or became a kept lock. */
  readonly changedAfterMs?: number | undefined;
  /**
   * What a release of the lock is reported as: a job's skipped or failed run, or an expiry that its holder
   * has seen.
   */
  readonly reportedAs?: Ending | undefined;
}

/** Requests a lock. */
export interface Acquire extends Notes {
  readonly session: SessionId;
  /** Increases with every acquire in the session. A repeated id marks a retry. */
  readonly request: number;
  /** One or more distinct names, granted atomically. */
  readonly names: readonly string[];
  readonly mode: Mode;
  /** For a path lock, the requested paths. `names` is derived from them (see `paths.ts`). */
  readonly paths?: readonly string[] | undefined;
  /**
   * For an any-of request, how many of the names to take, whichever are free first. Defaults to all. For a
   * semaphore, how many slots to take. Defaults to one, which unlike `take: 1` never means "all slots".
   */
  readonly take?: number | undefined;
  /** For a semaphore, the number of slots. `names` then has one element (see `slots.ts`). */
  readonly slots?: number | undefined;
  /** 0 = try once; Infinity = wait without limit. */
  readonly waitMs: number;
  /** Identifies the requesting thread or task, for deadlock detection. */
  readonly owner?: string | undefined;
  /** The locks around a nested request (see `nested_waits.ts`). The grant removes them. */
  readonly enclosing?: readonly EnclosingLock[] | undefined;
  readonly reason?: string | undefined;
  readonly labels?: Readonly<Record<string, string>> | undefined;
  /** If set, the lock expires this long after its grant or last renewal. */
  readonly ttlMs?: number | undefined;
  /** If set, the lock expires this long after its grant, regardless of renewals. */
  readonly maxHoldMs?: number | undefined;
  /** Whether to notify the holder when another request waits for the lock. */
  readonly yieldNotice?: boolean | undefined;
  /**
   * The minimum hold: the names stay locked this long, even if the holder releases the lock or dies. See
   * `minimum_hold.ts`.
   */
  readonly atLeastMs?: number | undefined;
  /** How long after the grant the minimum hold begins. Only a renewal sets this. */
  readonly atLeastFromMs?: number | undefined;
  /** The request is queued ahead of waiters with a lower priority. Defaults to 0. */
  readonly priority?: number | undefined;
  /** Whether to cancel the subject's earlier waiters for the same names that also set this. */
  readonly supersedes?: boolean | undefined;
  /** For a lease, whether its key was generated for it, and so identifies it without a token [P-148]. */
  readonly isKeyGenerated?: true | undefined;
  /** For a lease, its current attempt [P-152]. Only a renewal sets this. */
  readonly attempt?: CurrentAttempt | undefined;
  /** Marks a reservation (`store/reservations.ts`), and is the lowest token of the lease that it replaces. */
  readonly formerToken?: number | undefined;
}

/** One delivery of a queued job, which has taken a lease over [P-152]. */
export interface Attempt {
  readonly number: number;
  /** Digests of the ids of the calls that have started this number. The last is the current one [P-204]. */
  readonly calls?: readonly string[] | undefined;
}

interface CurrentAttempt extends Attempt {
  /** The lowest token of the original grant. */
  readonly firstToken: number;
}

/** The fields that identify a command and its response. */
export interface Command {
  readonly session: SessionId;
  /** The request id. */
  readonly request: number;
}

/** The request id of the daemon's internal commands, whose responses are dropped. Client ids start at 1. */
export const INTERNAL_REQUEST_ID = 0;

/** A command that operates on a held lock. */
export interface LockCommand extends Command {
  /** The id of the acquire that was granted. */
  readonly lock: number;
}

/** Releases a lock. */
export interface Release extends LockCommand {
  /** The grant never reached the client, so no minimum hold applies. Otherwise a job would run on no host. */
  readonly isWithdrawn?: boolean;
  /** The holder has lost the lock by its own clock. Only observers see a difference. */
  readonly hasExpired?: boolean | undefined;
}

/** Converts a held lock to another mode. */
export interface Convert extends LockCommand {
  readonly mode: Mode;
  /** 0 = try once; Infinity = wait without limit. */
  readonly waitMs: number;
  /** If set, the conversion fails with this error instead of waiting for other holders. */
  readonly ifBlocked?: Fault;
  /** See {@link Acquire.enclosing}. */
  readonly enclosing?: readonly EnclosingLock[] | undefined;
}

/** Renews a lock. */
export interface Renew extends LockCommand {
  /** The TTL for this and later renewals. Defaults to the current TTL. */
  readonly ttlMs?: number | undefined;
  /** Replaces the minimum hold by one that begins now. */
  readonly atLeastMs?: number | undefined;
  /** Makes the lock expire after at most this long, without changing the TTL of later renewals. */
  readonly limitMs?: number | undefined;
  /** Ignores a TTL or minimum hold that would end sooner than the current one [P-147]. */
  readonly extendsOnly?: boolean | undefined;
  /** Only raises the version. */
  readonly changesNothing?: boolean | undefined;
  /** Starts this attempt, which gives the lock new tokens. */
  readonly attempt?: Attempt | undefined;
}

/** Stores a value on the name of a lock. */
export interface SetValue extends LockCommand {
  readonly value: string;
}

/** Forcibly releases the locks that have the given token, whoever holds them. */
export interface Break extends Command {
  readonly name: string;
  /** The fencing token of the lock to break, so that a later one is not hit by mistake. */
  readonly token: number;
  /** Restricts the break to one semaphore slot. */
  readonly slot?: number | undefined;
  /** The reason, for the holder and the audit log. */
  readonly reason: string;
  /** The caller, for the history. */
  readonly by?: string | undefined;
}

/** An operator's limit on the slots of a semaphore [P-207]. It is also the limit's row in the journal. */
export interface SlotLimit {
  readonly slots: number;
  /** Who has set it, and when, in Unix milliseconds. */
  readonly by: string;
  readonly at: number;
}

/** Sets or clears the limit of a semaphore. */
export interface LimitChange {
  readonly name: string;
  /** Undefined clears the limit. */
  readonly slots: number | undefined;
  /** The caller, and the session and id of its request, for the history. */
  readonly by: string;
  readonly session: string;
  readonly request: number;
}

/** How a lock or a wait ends. See `HistoryEntry` for the fields. */
export interface Ending {
  readonly outcome: HistoryOutcome;
  readonly by?: string | undefined;
  readonly why?: string | undefined;
}

/** Identifies a session across all daemons. Not a secret: knowing the id grants no access. */
export type SessionId = string & { readonly brand: "SessionId" };

/** An acquire was granted. Emitted again if the acquire is retried. */
export interface Granted extends Command {
  readonly type: "granted";
  readonly mode: Mode;
  /** The granted names, sorted. For an any-of request, only the chosen names. */
  readonly fenced: readonly [Fenced, ...Fenced[]];
  /** Expiry time in Unix milliseconds. Absent if the lock does not expire. */
  readonly expires?: number;
  /** Whether the lock was granted earlier, and this is the response to a retry. */
  readonly isRepeat?: true;
}

/** A request was refused and changed nothing, or a wait ended without a grant. */
export interface Refused extends Command {
  readonly type: "refused";
  readonly code: ErrorCode;
  readonly message: string;
  readonly blockedBy?: readonly Party[];
  /** The contended names. `blockedBy` must be hidden from a client that may not read all of them. */
  readonly blockedAt?: readonly string[];
  /** The operator's limit that applies to the request. The message names it, and who has set it. */
  readonly limit?: number | undefined;
  /** See `ErrorBody`. */
  readonly retryAfter?: number | undefined;
  /** For DEADLOCK, up to 100 waiters of the cycle, starting with the refused request. */
  readonly cycle?: readonly CycleParty[];
}

/** A conversion succeeded. Emitted again if the request is retried. */
export interface Converted extends LockCommand {
  readonly type: "converted";
  readonly mode: Mode;
  readonly token: number;
  /** The value as of the last upward conversion, or of the grant if there was none. */
  readonly value?: ValueBlock | undefined;
}

/** A lock was renewed. */
export interface Renewed extends LockCommand {
  readonly type: "renewed";
  /** The new expiry time in Unix milliseconds. Absent if the lock does not expire. */
  readonly expires?: number;
  /** The time remaining until `expires`. */
  readonly expiresInMs?: number;
}

/** The store has confirmed that the lock is still held. */
export interface Verified extends LockCommand {
  readonly type: "verified";
  readonly token: number;
}

/** A value was set. */
export interface ValueSet extends LockCommand {
  readonly type: "value-set";
}

/** Warns that a lock is about to reach its TTL or maximum hold. */
export interface Expiring {
  readonly type: "expiring";
  readonly session: SessionId;
  readonly lock: number;
  readonly expiresInMs: number;
}

/** Notifies a holder that has opted in that another request is waiting for its lock. */
export interface YieldNotice {
  readonly type: "yield";
  readonly session: SessionId;
  readonly lock: number;
  readonly name: string;
  readonly by: Party;
}

/** A break succeeded. */
export interface Broken extends Command {
  readonly type: "broken";
  /** The holders whose locks were broken. */
  readonly parties: readonly Party[];
}

/** A lock was released. */
export interface Released extends LockCommand {
  readonly type: "released";
}

/** A cancel succeeded. */
export interface Cancelled extends Command {
  readonly type: "cancelled";
  /** The id of the cancelled acquire or convert. */
  readonly target: number;
  readonly was: CancelledState;
}

/** A lock ended although its holder did not release it. */
export interface Lost {
  readonly type: "lost";
  readonly session: SessionId;
  readonly lock: number;
  readonly name: string;
  readonly token: number;
  readonly reason: LossReason;
  /** For a broken lock, the reason that the caller of `break` gave. */
  readonly why?: string;
}

/** The response to `who`. */
export interface Described extends Command {
  readonly type: "described";
  readonly state: NameState;
  readonly external: Mode | null;
  /** See `NameReport`. */
  readonly paths?: readonly Party[];
}

/** The response to `explain`. */
export interface Explained extends Command {
  readonly type: "explained";
  readonly names: readonly ExplainedName[];
}

/** The response to `list`. */
export interface Listed extends Command {
  readonly type: "listed";
  readonly names: readonly NameState[];
  readonly next: string | null;
}

/** Any effect for a session. */
export type Effect =
  | Granted
  | Refused
  | Released
  | Cancelled
  | Converted
  | Renewed
  | Verified
  | ValueSet
  | Expiring
  | YieldNotice
  | Broken
  | Lost
  | Described
  | Explained
  | Listed;

/** Receives effects in order. Must not re-enter the store that emits them. */
export type EffectSink = (effect: Effect) => void;

/** A change to the holders or waiters of a name, delivered to watches. */
export interface LockEvent {
  readonly what: EventName;
  readonly name: string;
  readonly party: Party;
  /** Why the lock was lost or broken. */
  readonly reason?: string;
}
