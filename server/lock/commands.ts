/**
 * The commands of sessions to a store, and its effects, as values. The session layer passes each effect to
 * the connection of its session, which translates it into its dialect.
 *
 * @module
 */
import type { ErrorCode } from "../../client/protocol/codes.ts";
import type {
  CancelledState,
  CycleParty,
  Done,
  EventName,
  ExplainedName,
  Fenced,
  LossReason,
  NameState,
  Party,
  ValueBlock,
} from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";

/** The terms of a new session. */
export interface SessionTerms {
  /** How long the session outlives its connection, in milliseconds; 0 = not at all. */
  readonly graceMs: number;
  /** SHA-256 of the secret for resuming it, in hexadecimal digits; absent without a grace. */
  readonly digest?: string | undefined;
  /** The owner of the session: only the same subject may resume it. */
  readonly subject?: string | undefined;
  /** The account that its use of shared resources counts for. */
  readonly account?: string | undefined;
  /**
   * Whether its client counts the time to live of each lock itself, as over HTTP: after the death of the
   * daemon a lock is then kept until that is over, at most for the grace.
   */
  readonly countsTtl?: boolean | undefined;
}

/** Requests a lock. */
export interface Acquire {
  readonly session: SessionId;
  /** Rises with every acquire of the session; an equal one is a retry. */
  readonly request: number;
  /** One name, or several that are granted all or none; none twice. */
  readonly names: readonly string[];
  readonly mode: Mode;
  /** Of a path lock: the paths that it covers, for which it takes the names (`paths.ts`). */
  readonly paths?: readonly string[] | undefined;
  /** How many of the names are enough, whichever are free first; absent: all. */
  readonly take?: number | undefined;
  /** How many slots the first name has, of which `names` are all (`slots.ts`). */
  readonly slots?: number | undefined;
  /** 0 = try once; Infinity = wait without limit. */
  readonly waitMs: number;
  /** The flow of control that requests the lock, for deadlock detection. */
  readonly owner?: string | undefined;
  readonly reason?: string | undefined;
  readonly labels?: Readonly<Record<string, string>> | undefined;
  /** The lock ends this long after its grant or last renewal. Absent: never by itself. */
  readonly ttlMs?: number | undefined;
  /** The lock ends this long after its grant, renewed or not. Absent: never. */
  readonly maxHoldMs?: number | undefined;
  /** The holder is told when another request waits for the lock. */
  readonly yieldNotice?: boolean | undefined;
  /**
   * The names stay taken for this long after the grant, even if the holder releases the lock or ends. The
   * sessions ensure that, and the store when the daemon dies.
   */
  readonly atLeastMs?: number | undefined;
  /** The lock is for work that is due once in this time. The sessions check whether it is. */
  readonly everyMs?: number | undefined;
  /** With {@link everyMs}: when the lock was first asked for, in milliseconds since 1970. */
  readonly askedWallMs?: number | undefined;
}

/** A command of a session. Its answer has the same fields. */
export interface Command {
  readonly session: SessionId;
  /** The id of the command. */
  readonly request: number;
}

/** The id of the daemon's own commands to the store, whose answers go to no client. Clients begin at 1. */
export const OWN_REQUEST = 0;

/** A command about a lock of a session. */
export interface LockCommand extends Command {
  /** The id of the acquire that was granted. */
  readonly lock: number;
}

/** Releases a lock. */
export interface Release extends LockCommand {
  /** Its holder ended without a release: a value that it was still writing is marked as invalid. */
  readonly hasDied?: boolean;
  /**
   * Its names stay taken until another release. The store notes that the session has the lock no more, for
   * the daemon that continues it.
   */
  readonly isKept?: boolean;
}

/** What a release of all locks leaves. */
export interface Spared {
  /** Whether a lock stays: its session has it no more, but its minimum hold is not over. */
  readonly stays?: (lock: number) => boolean;
  /** How many of them count as released by the command. */
  readonly released?: number;
  /** The session has ended: all its other locks are lost, whatever their ids, and their values invalid. */
  readonly hasDied?: boolean;
}

/** Converts a held lock to another mode. */
export interface Convert extends LockCommand {
  readonly mode: Mode;
  /** 0 = try once; Infinity = wait without limit. */
  readonly waitMs: number;
}

/** Renews a lock. */
export interface Renew extends LockCommand {
  /** The new time to live, for this renewal and later ones; absent: the previous one. */
  readonly ttlMs?: number | undefined;
}

/** Stores a value on the name of a lock. */
export interface SetValue extends LockCommand {
  readonly value: string;
}

/** Breaks the locks of others, if they have the given token. */
export interface Break extends Command {
  readonly name: string;
  /** The fencing token of the lock to break, so that a later one is not hit by mistake. */
  readonly token: number;
  /** The slot whose token it is; absent: any. */
  readonly slot?: number | undefined;
  /** The reason, for the holder and the audit log. */
  readonly reason: string;
}

export type { Fenced } from "../../client/protocol/messages.ts";

/** Identifies a session at all daemons; public, grants no access. */
export type SessionId = string & { readonly brand: "SessionId" };

/** An acquire was granted, now or before its retry. */
export interface Granted extends Command {
  readonly type: "granted";
  readonly mode: Mode;
  /** All its names, sorted; of one that takes any of several, those that it has. */
  readonly fenced: readonly [Fenced, ...Fenced[]];
  /** When the lock ends by itself, in milliseconds since 1970; absent: never. */
  readonly expires?: number;
  /** See `HeldLock`. */
  readonly keptUntil?: number;
  readonly every?: number;
  readonly asked?: number;
}

/** A request was refused and changed nothing, or a wait ended without a grant. */
export interface Refused extends Command {
  readonly type: "refused";
  readonly code: ErrorCode;
  readonly message: string;
  readonly blockedBy?: readonly Party[];
  /**
   * The names at which those parties hold or wait: a client that may not read all of them must not see the
   * parties.
   */
  readonly blockedAt?: readonly string[];
  /** With DEADLOCK: the cycle of waiting parties, beginning with the refused one; at most 100. */
  readonly cycle?: readonly CycleParty[];
  /** With DONE: when the work was done, and by whom. */
  readonly done?: Done;
}

/** A lock has its new mode, now or before the retry. */
export interface Converted extends LockCommand {
  readonly type: "converted";
  readonly mode: Mode;
  readonly token: number;
  /** What was on the name at its last conversion upward, or else at its grant. */
  readonly value?: ValueBlock | undefined;
}

/** A lock was renewed. */
export interface Renewed extends LockCommand {
  readonly type: "renewed";
  /** When it ends now, in milliseconds since 1970; absent: never by itself. */
  readonly expires?: number;
  /** The same as a duration, in milliseconds. */
  readonly expiresInMs?: number;
  /** How long it lives after each renewal, in milliseconds; absent: it needs none. */
  readonly ttlMs?: number;
}

/** A lock is held, as the kernel or the server has confirmed. */
export interface Verified extends LockCommand {
  readonly type: "verified";
  readonly token: number;
}

/** A value was set. */
export interface ValueSet extends LockCommand {
  readonly type: "value-set";
}

/** A lock will end soon unless it is renewed, if that is possible. */
export interface Expiring {
  readonly type: "expiring";
  readonly session: SessionId;
  readonly lock: number;
  /** In milliseconds. */
  readonly expiresInMs: number;
}

/** Another request waits for a lock whose holder asked to be told. */
export interface YieldWish {
  readonly type: "yield";
  readonly session: SessionId;
  readonly lock: number;
  readonly name: string;
  readonly by: Party;
}

/** A break succeeded. */
export interface Broken extends Command {
  readonly type: "broken";
  /** The parties whose locks were broken. */
  readonly parties: readonly Party[];
}

/** A lock was released. */
export interface Released extends LockCommand {
  readonly type: "released";
}

/** The locks of a session were released. */
export interface ReleasedAll extends Command {
  readonly type: "released-all";
  /** The number of released locks. */
  readonly locks: number;
  /** The ids of the locks that this command has ended. The session may hold others. */
  readonly ended: readonly number[];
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
  /** The reason of a break. */
  readonly why?: string;
}

/** Answer to a who. */
export interface Described extends Command {
  readonly type: "described";
  readonly state: NameState;
  readonly outside: Mode | null;
  /** A holder at another daemon, if that has announced it. */
  readonly outsideHolder?: Party;
  /** See `NameReport`. */
  readonly paths?: readonly Party[];
  readonly done?: Done;
}

/** Answer to an explain. */
export interface Explained extends Command {
  readonly type: "explained";
  readonly names: readonly ExplainedName[];
}

/** Answer to a list. */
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
  | ReleasedAll
  | Cancelled
  | Converted
  | Renewed
  | Verified
  | ValueSet
  | Expiring
  | YieldWish
  | Broken
  | Lost
  | Described
  | Explained
  | Listed;

/** Takes effects in the order in which they happen. It must not call back into the caller. */
export type EffectSink = (effect: Effect) => void;

/** An event of a name, for watches. */
export interface Happening {
  readonly what: EventName;
  readonly name: string;
  readonly party: Party;
  /** The reason of a loss or of a break. */
  readonly reason?: string;
}
