/**
 * The types of the fields in protocol messages. `operations.ts` refers to them by name, and `messages.ts`
 * re-exports them.
 *
 * @module
 */
import type { ErrorCode } from "./codes.ts";
import type { Mode } from "./modes.ts";

/** The words that a table may use for a field. */
export type Word = keyof Values | `${keyof Values}${"?" | "[]" | "[]?" | "|null"}`;

/** The words that stand for one value. */
export interface Values extends Records, Record<NumberWord, number>, Record<TextWord, string> {
  flag: boolean;
  true: true;
  mode: Mode;
  names: readonly string[];
  labels: Labels;
  numbers: Readonly<Record<string, number>>;
  resume: Resume;
  guarantee: Guarantee;
  connection: SessionState["state"];
  lossReason: LossReason;
  eventName: EventName;
  cancelledState: CancelledState;
}
type NumberWord =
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
  | "wait"
  | "life";
type TextWord =
  | "text"
  | "accessKey"
  | "session"
  | "secret"
  | "name"
  | "prefix"
  | "owner"
  | "reason"
  | "value";

/** The words that stand for an object, whose fields are listed in `operations.ts`. */
export interface Records {
  server: { readonly name: string; readonly version: string };
  connectionLimits: {
    readonly frameBytesMax: number;
    readonly locksPerSessionMax: number;
    readonly waitersPerSessionMax: number;
  };
  profile: ClientProfile;
  party: Party;
  cycleParty: CycleParty;
  nameState: NameState;
  valueBlock: ValueBlock;
  fenced: Fenced;
  done: Done;
  heldLock: HeldLock;
  lostLock: LostLock;
  partyRef: PartyRef;
  explainedHolder: ExplainedHolder;
  explainedWaiter: ExplainedWaiter;
  explainedName: ExplainedName;
  sessionState: SessionState;
  counts: DaemonStatus["counts"];
}

/** What enforces exclusion: one kernel, an NFSv4 server, or an etcd majority. */
export type Guarantee = "local" | "nfs" | "quorum";

/** Why a lock ended although its holder did not release it. */
export type LossReason = "store" | "broken" | "expired" | "max-hold" | "session";

/**
 * The state of a cancelled request when the cancel arrived: a wait, a lock (now released), a watch, or none
 * of them any more.
 */
export type CancelledState = "waiting" | "held" | "watching" | "ended";

/** The events of a request for a name, as a watch reports them. */
export type EventName = "waiting" | "granted" | "converted" | "released" | "lost" | "broken" | "gave-up";

/** Free labels that a client attaches to a lock, for people and their tools. */
export type Labels = Readonly<Record<string, string>>;

/** What a client says about itself; others see it when they wait for its locks. */
export interface ClientProfile {
  /** The name of the program, for people, e.g. `billing-1`. */
  readonly name?: string;
  /** The host of the program. */
  readonly host?: string;
  /** The process id on that host. */
  readonly pid?: number;
}

/** One lock or waiter as others see it. */
export interface Party {
  readonly session: string;
  /** The id of its acquire within that session. */
  readonly request: number;
  readonly mode: Mode;
  /** When the lock was granted, or the wait began. */
  readonly since: number;
  /** The fencing token; only for a lock. */
  readonly token?: number;
  readonly client?: ClientProfile;
  readonly owner?: string;
  readonly reason?: string;
  readonly labels?: Labels;
  /** When the lock ends by itself, if it does. */
  readonly expires?: number;
  /** The name stays taken until then, even if its holder releases it or ends: the lock has a minimum hold. */
  readonly keptUntil?: number;
  /**
   * Its client has lost its connection: the lock or the wait ends then, unless the client comes back. Told in
   * answers of the daemon of its session only, not in events.
   */
  readonly detachedUntil?: number;
  /** The daemon of the session, if it is not the one that answers. */
  readonly daemon?: string;
  /** The mode to which a held lock is being converted, while that waits. */
  readonly convertingTo?: Mode;
  /** Of a path lock: the path that it covers. Its mode and token are those of that path. */
  readonly path?: string;
  /** The number of the slot that it holds, counted from 0; for several slots, the first. */
  readonly slot?: number;
  /** Of a wait for slots, or for `any` of several names: how many it needs. */
  readonly take?: number;
}

/** One step of a cycle of waits: this party waits for `name`, which the next one holds or waits for. */
export interface CycleParty extends Party {
  readonly name: string;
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
  /** How many may hold the name at once; absent unless it is used with slots. */
  readonly slots?: number;
}

/** The holders and waiters of a name, here and in other processes. */
export interface NameReport extends NameState {
  /**
   * The strongest mode that other processes seem to hold, or null. `EX` if they exclude everybody, `PR` if
   * readers could still enter. The kernel reports this, but neither the holder nor the time.
   */
  readonly outside: Mode | null;
  /** A holder at another daemon, once that daemon has announced it. Never another program. */
  readonly outsideHolder?: Party;
  /** Holders of path locks above the name, and below it; absent when there are none. */
  readonly paths?: readonly Party[];
  /** When the work of `once` on the name was last done; absent without such a record. */
  readonly done?: Done;
}

/** A holder, with the parties that it waits for while it is being converted. */
export interface ExplainedHolder extends Party {
  readonly blockedBy?: readonly PartyRef[];
}

/** A waiter, with its place in the queue and the parties that it waits for. */
export interface ExplainedWaiter extends Party {
  /** 1 = the first in the queue of the name. */
  readonly position: number;
  /** The parties that block it at this name, holders first: at most {@link BLOCKED_BY_MAX}. */
  readonly blockedBy: readonly PartyRef[];
}

/**
 * One name with its holders and waiters, and whom they wait for: at most {@link EXPLAIN_PARTIES_MAX} of each.
 */
export interface ExplainedName extends Omit<NameReport, "done"> {
  readonly held: readonly ExplainedHolder[];
  readonly waiting: readonly ExplainedWaiter[];
}

/** The value that an earlier holder left on a name. */
export interface ValueBlock {
  readonly text: string;
  /**
   * False when its last writer died before it released the lock: check the guarded data before you trust the
   * value.
   */
  readonly valid: boolean;
}

/** When work that is due once per period was last done. Times are by the clocks of the daemons. */
export interface Done {
  readonly at: number;
  /**
   * When its lock was asked for: the period counts from then. Absent where it was not locked for a period.
   */
  readonly due?: number;
  /** The client and its host, for people. */
  readonly by: string;
}

/** One name of a lock, with its fencing token. */
export interface Fenced {
  readonly name: string;
  readonly token: number;
  /** The number of the slot, counted from 0; the token is of this slot. Absent without slots. */
  readonly slot?: number;
  /** Absent when none was ever set. */
  readonly value?: ValueBlock;
}

/** A lock as its own session sees it. */
export interface HeldLock {
  readonly lock: number;
  /** The lock name; for several names, the first. */
  readonly name: string;
  readonly mode: Mode;
  readonly token: number;
  /** As in {@link Fenced}. */
  readonly slot?: number;
  /** When the lock ends by itself; absent: never. */
  readonly expires?: number;
  /** All names with their tokens; only for a lock of several names. */
  readonly all?: readonly Fenced[];
  /** As in a {@link Party}. */
  readonly keptUntil?: number;
  /** As in its acquire. */
  readonly every?: number;
  /** With `every`: when the lock was asked for. */
  readonly asked?: number;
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

/** One session as others see it. */
export interface SessionState {
  readonly session: string;
  /** The owner of the access key: authenticated, unlike {@link client}. */
  readonly subject?: string;
  readonly client?: ClientProfile;
  /** Whether the session has a connection now. */
  readonly state: "connected" | "detached";
  /** The transport of its current or last connection: `tcp`, `websocket`, … */
  readonly transport: string;
  /** When the session was opened. */
  readonly since: number;
  /** How long the session outlives its connection, in milliseconds; absent: not at all. */
  readonly grace?: number;
  /** When the session ends unless it is resumed; only for a detached one. */
  readonly expires?: number;
  /** The number of its locks, and of its waiting requests. */
  readonly locks: number;
  readonly waits: number;
}

/** The status of a daemon. */
export interface DaemonStatus {
  readonly version: string;
  /** The name of the daemon. */
  readonly server: string;
  /** In milliseconds. */
  readonly uptime: number;
  readonly guarantee: Guarantee;
  /** The kind of store, e.g. `directory`. */
  readonly store: string;
  /** The directory of the store, if it has one. */
  readonly directory?: string;
  readonly draining: boolean;
  readonly counts: {
    readonly connections: number;
    /** The number of all sessions, including detached ones. */
    readonly sessions: number;
    readonly detached: number;
    readonly locks: number;
    readonly waiters: number;
  };
  /** Every limit of the daemon by its name. */
  readonly limits: Readonly<Record<string, number>>;
}

/** The details of an error. */
export interface ErrorBody {
  readonly code: ErrorCode;
  /** For people only. */
  readonly message: string;
  /** With `BUSY` and `TIMEOUT`: the parties that block the request, at most {@link BLOCKED_BY_MAX}. */
  readonly blockedBy?: readonly Party[] | undefined;
  /** With `DEADLOCK`: the cycle of waiting parties, beginning with the refused one; at most 100. */
  readonly cycle?: readonly CycleParty[] | undefined;
  /** With `DONE`: when the work was done, and by whom. */
  readonly done?: Done | undefined;
}

/** Answer to a refused request; `id` is null when it could not be read. */
export interface ErrorAnswer {
  readonly id: number | null;
  readonly ok: false;
  readonly error: ErrorBody;
}
