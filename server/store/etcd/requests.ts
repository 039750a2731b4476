/**
 * The state of this daemon's own sessions and requests, the responses built from that state, and the order in
 * which requests are sent to etcd. Cluster-wide state is in `mirror.ts`.
 *
 * ```text
 *   PENDING ─▶ WAITING ──▶ HELD ──▶ ENDED
 *     │  └──────────────────▲ │
 *     └──────────┴────────────┴───▶ ENDED
 * ```
 *
 * - PENDING: the acquire transaction is in flight, or queued behind others on the same names.
 * - WAITING: the wait keys exist in etcd.
 * - HELD: the lock keys exist in etcd, and the grant has been sent to the client.
 * - ENDED: the client has been notified if necessary. Any leftover keys are in the session's `staleKeys`.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile, Fenced, HeldLock, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Timed } from "../../runtime/deadlines.ts";
import { type LockTableLimits, refuseQueues, refuseWaits, termsOf, wallTime } from "../../lock/responses.ts";
import type { Acquire, Command, Effect, Granted, Refused, SessionId } from "../../lock/commands.ts";
import { compatible, covers } from "../../lock/mode.ts";
import { modeAt, publicGrants, sortNames } from "../../lock/paths.ts";
import { publicName } from "../../lock/slots.ts";
import type { SessionTerms } from "../store.ts";
import { CallLimiter, OrderedMap, SESSION_CALLS_MAX } from "./background.ts";
import { type EtcdFault, TRANSACTION_LIMITS } from "./calls.ts";
import { requestId, type SessionValue } from "./entries.ts";
import type { Mirror } from "./mirror.ts";

/** Fraction of the lease reserved for clock drift and for the delay in notifying a holder. */
const LEASE_MARGIN = 0.05;

/** See the diagram in `sessions.ts`. */
export type SessionStage = "local" | "opening" | "active" | "suspended" | "over";

/** One session of this daemon. */
export class EtcdSession {
  stage: SessionStage = "local";
  /** Suppresses effects, because the client has disconnected or moved to another daemon. */
  isSilent = false;
  /**
   * Transactions wait for this promise while the session is OPENING, or `EtcdSessions.revokeSecret` is
   * running.
   */
  opened: Promise<void> | undefined;
  /** Resolves {@link opened} of a session that was taken over. */
  resolveOpened: (() => void) | undefined;
  /** The lease id, or 0 if there is no lease. */
  lease = 0;
  /** False once the session has ended and remains only for the minimum hold of its locks. */
  isResumable = true;
  /** The number of the latest resume attempt, or 0. */
  attempt = 0;
  /** Writes `attempt` to etcd. Resolves to a fault on failure. */
  recordResume: (() => Promise<Fault | undefined>) | undefined;
  epoch = 0;
  /** The latest epoch with a transaction whose response was lost, and which must be fenced off. */
  ambiguousEpoch = -1;
  /**
   * Monotonic time until which no other session can acquire this session's locks, including any granted while
   * OPENING.
   */
  validUntilMs = -Infinity;
  /** Pending, waiting and held acquires, by request id. */
  readonly requests = new Map<number, LocalRequest>();
  /** The total number of names in `requests`. */
  names = 0;
  /** Requests that were refused but not yet withdrawn from etcd. They only count towards limits. */
  readonly refused = new Set<LocalRequest>();
  /** The highest acquire id seen. */
  highestId = 0;
  /**
   * Acquires taken over from another daemon. Separate from `highestId`, because lower ids may never have
   * reached etcd.
   */
  readonly restoredIds = new Set<number>();
  /** Keys to delete as soon as etcd is reachable. */
  readonly staleKeys = new Set<string>();
  /** Deletes `staleKeys`. */
  deleteStaleKeys: (() => Promise<void>) | undefined;
  /** The keys of the session's loss notes, oldest first. */
  readonly notes: string[] = [];
  /** Resolves when all tasks started so far have finished. */
  pending: Promise<void> = Promise.resolve();
  /** Set by `EtcdSessions.end`. Resolves when the session has been removed from etcd. */
  ended: Promise<Fault | undefined> | undefined;
  /** Serializes the responses to reads that no longer wait for etcd. */
  reading: Promise<void> = Promise.resolve();
  /** Resolves when each `releaseAll` so far has released its locks. */
  releasingAll: Promise<void> = Promise.resolve();
  /** Commands awaiting a response, excluding those that are waiting for a lock. */
  readonly unanswered = new Set<Reply | LocalRequest>();
  /** Converts queued behind earlier commands on the same lock, indexed by request id and by lock id. */
  readonly queuedConverts = { byId: new Map<number, Set<Reply>>(), byLock: new Map<number, Set<Reply>>() };
  /** Conversions in progress, by the id of the convert request. */
  readonly converting = new Map<number, LocalConversion>();
  /** Set while backpressure applies to the client. Resolves when `unanswered` is empty. */
  backlog: PromiseWithResolvers<void> | undefined;
  /** Resolves when the deferred {@link end} runs. No client input is read until then. */
  deferred: Promise<void> | undefined;
  /** Set while the client's request to end the session waits for earlier commands. Ends the session. */
  end: (() => void) | undefined;
  /** Waits with a promotion in progress. */
  readonly promoting = new Set<string>();
  /** A counter that makes conversion keys unique within an epoch. */
  conversions = 0;
  /** Acquires have their own limit, so that the session's renewals and releases do not wait behind them. */
  readonly acquireCalls = new CallLimiter(SESSION_CALLS_MAX);
  readonly otherCalls = new CallLimiter(SESSION_CALLS_MAX);
  /** The number of `otherCalls` not yet sent. */
  queuedCalls = 0;

  constructor(
    readonly id: SessionId,
    readonly client: ClientProfile | undefined,
    readonly terms: SessionTerms & Pick<SessionValue, "sinceMs" | "leaseMs">,
  ) {}

  /** The account whose quotas the session uses. */
  get account(): string {
    return this.terms.account ?? this.id;
  }

  /** Returns the end of lease validity, given that the lease was alive at `sentMs`. */
  validityEndMs(sentMs: number): number {
    return sentMs + this.terms.leaseMs * (1 - LEASE_MARGIN);
  }

  /** Counts the names that requests with ids below `before` are waiting for, or may soon wait for. */
  countWaits(before: number): number {
    let count = 0;
    for (const { id, state, places, conversion } of this.requests.values()) {
      if (id < before && (state === "waiting" || state === "pending")) count += places.length;
      if (conversion && conversion.request < before) count++;
    }
    return count;
  }
}

/** One name of a request. */
export interface LocalEntry {
  readonly name: string;
  token: number;
  /** The create revision of the lock key. */
  created: number;
  value: ValueBlock | undefined;
}

/** One acquire of a session of this daemon. */
export class LocalRequest implements Timed {
  /** See the diagram above. */
  state: "pending" | "waiting" | "held" | "ended" = "pending";
  mode: Mode;
  /** The requested names, sorted. Once the request is granted, the names or slots that it holds. */
  places: readonly LocalEntry[] = [];
  /** The cluster-wide request id. */
  readonly key: string;
  /** Monotonic time of the next deadline: the wait timeout, the expiry warning or the expiry. */
  dueMs = Infinity;
  heapIndex = -1;
  readonly arrivedMs: number;
  sinceMs = 0;
  /** Monotonic time at which the lock expires. */
  endsMs = Infinity;
  ttlMs: number;
  #conversion: LocalConversion | undefined = undefined;
  /** The value set by the holder, for as long as the holder can still overwrite it. */
  openValue: string | undefined = undefined;
  /** Set while the request is queued in the {@link SendOrder}. */
  sending: SendTicket | undefined = undefined;
  /** Whether this daemon has sent the acquire transaction. */
  wasSent = false;
  /** Whether the response to the acquire has been sent. */
  isAnswered = false;
  /** Whether the lock was released, but stays in force until its minimum hold expires. */
  isKept = false;
  /** Whether a release or cancel has arrived. That command may still be queued or in flight. */
  isReleaseRequested = false;
  /** Set during a release or withdrawal, when cluster events for the request are ignored. */
  isLeaving = false;
  /** Whether a `releaseAll` in progress includes this lock. */
  isReleasedWithAll = false;
  /** The response to send if etcd does not confirm the withdrawal in time. */
  refusal: Effect | undefined = undefined;
  /** The create revision of the wait keys, or 0 if the request has not been queued in etcd. */
  waitCreated = 0;
  /** Resolves when all commands queued for this request have finished. */
  pending: Promise<void> = Promise.resolve();

  constructor(readonly session: EtcdSession, readonly wanted: Acquire, now: number) {
    this.mode = wanted.mode;
    this.key = requestId(session.id, wanted.request, wanted.slots);
    this.arrivedMs = now;
    this.ttlMs = wanted.ttlMs ?? Infinity;
    const names = sortNames(wanted);
    this.setNames(names);
    session.requests.set(this.id, this);
    session.names += names.length;
  }

  /** Replaces the request's entries with new entries that have no token yet. */
  setNames(names: readonly string[]): void {
    this.places = names.map((name) => ({ name, token: 0, created: 0, value: undefined }));
  }

  /** Whether the request needs only some of its names or slots. */
  get hasChoice(): boolean {
    return this.enough < (this.wanted.slots ?? this.wanted.names.length);
  }

  /** Whether the client is waiting for a response to the acquire or to a conversion. */
  get isAwaited(): boolean {
    return !this.isAnswered || this.conversion?.reply.isSent === false;
  }

  get conversion(): LocalConversion | undefined {
    return this.#conversion;
  }

  /** Also maintains the session's `converting` index. */
  set conversion(conversion: LocalConversion | undefined) {
    const { converting } = this.session;
    const before = this.#conversion;
    if (before && converting.get(before.request) === before) converting.delete(before.request);
    if (conversion && this.state !== "ended") converting.set(conversion.request, conversion);
    this.#conversion = conversion;
  }

  get id(): number {
    return this.wanted.request;
  }

  /** Whether a release is in progress. Another session may acquire the names before etcd responds. */
  get isReleasing(): boolean {
    return this.state === "held" && (this.isReleaseRequested || this.isLeaving);
  }

  /** Whether the request may have reached etcd. If not, its withdrawal need not delay other requests. */
  get mayHaveKeys(): boolean {
    return this.wasSent || this.state !== "pending";
  }

  /** The mode last reported to the client. The key in etcd may still have a stronger mode. */
  get reportedMode(): Mode {
    const { mode, conversion } = this;
    return conversion?.reply.isSent && covers(mode, conversion.mode) ? conversion.mode : mode;
  }

  get names(): string[] {
    return this.places.map(({ name }) => name);
  }

  /** See `Acquire`. */
  get paths(): readonly string[] | undefined {
    return this.wanted.paths;
  }

  /** How many of the names the request needs. */
  get enough(): number {
    return this.wanted.take ?? this.places.length;
  }

  /** The first name, the only one of most requests. */
  get place(): LocalEntry {
    return this.places[0] as LocalEntry;
  }

  /** Monotonic time at which the wait times out. */
  get waitEndsMs(): number {
    return this.arrivedMs + this.wanted.waitMs;
  }
}

/** Tracks a command until its response is sent. */
export interface Reply extends Timed, Command {
  /** The session object that issued the command. Moving to another daemon and back creates a new object. */
  readonly caller: EtcdSession | undefined;
  /** Describes the command for error messages, completing "Cannot …". */
  readonly what: string;
  /** The id of the lock that the command applies to. */
  readonly lock: number | undefined;
  readonly isConvert: boolean;
  readonly arrivedMs: number;
  isSent: boolean;
  /** Whether the command's task is unfinished. It can stay queued long after the command has timed out. */
  hasTask?: boolean;
}

/** A conversion in progress. */
export interface LocalConversion extends Timed {
  readonly lock: LocalRequest;
  /** The id of the convert request. */
  readonly request: number;
  readonly mode: Mode;
  readonly waitMs: number;
  /** Monotonic time at which the wait times out. */
  readonly waitEndsMs: number;
  readonly reply: Reply;
  /** The conversion key in etcd. */
  readonly key: string;
  /** Whether etcd has confirmed that the conversion is queued. */
  isWaiting: boolean;
  /** Whether the conversion is being withdrawn. */
  isLeaving: boolean;
  /** The response to send if etcd does not confirm the withdrawal in time. */
  refusal: Effect | undefined;
}

/** Builds an error response. */
export function refused({ session, request }: Command, code: ErrorCode, message: string): Refused {
  return { type: "refused", session, request, code, message };
}

/** Builds the response to a command on a lock that the session does not hold. */
export function notHeld(command: Command, what: string): Refused {
  return refused(command, "NOT_HELD", `Cannot ${what}: this session does not hold it.`);
}

/** Builds the response to a command that etcd rejected or did not respond to. */
export function unavailable(command: Command, what: string, fault?: EtcdFault): Refused {
  const why = fault?.reason === "no-space"
    ? "etcd's database is full"
    : fault?.message ?? "etcd is not responding";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}.`);
}

/** Builds the response to an acquire whose transaction exceeds one of etcd's limits. */
export function tooLarge(command: Command, what: string, { message }: EtcdFault): Refused {
  const flags = Object.entries(TRANSACTION_LIMITS).map(([flag, value]) => `--${flag}=${value}`).join(" ");
  const advice = `Request fewer names or slots at once, or start etcd with ${flags}`;
  return refused(
    command,
    "LIMIT",
    `Cannot ${what}: the request is too large for etcd (${message}). ${advice}.`,
  );
}

/** Builds the response to a command that timed out although etcd is responding to other calls. */
export function storeBusy(command: Command, what: string): Refused {
  const why = "etcd is slow or overloaded. Retry later";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}.`);
}

/** Builds the response to a granted acquire. `epochMs` is the wall clock at monotonic zero. */
export function granted(request: LocalRequest, epochMs: number): Granted {
  const { session, id, reportedMode: mode, places, endsMs, wanted, sinceMs } = request;
  const expires = wallTime(endsMs, epochMs);
  const fenced = places.map(({ name, token, value }) => {
    return { ...publicName(name, wanted), token, ...(value ? { value } : {}) };
  });
  return {
    type: "granted",
    session: session.id,
    request: id,
    mode,
    fenced: fenced as unknown as readonly [Fenced, ...Fenced[]],
    ...(expires === undefined ? {} : { expires }),
    ...termsOf(wanted, epochMs + sinceMs),
  };
}

/** Describes a lock for its own client. */
export function heldLock(request: LocalRequest, epochMs: number): HeldLock {
  const { id, reportedMode: mode, place, places, endsMs, wanted, sinceMs } = request;
  const expires = wallTime(endsMs, epochMs);
  const all = publicGrants(places.map(({ name, token }) => ({ ...publicName(name, wanted), token })));
  return {
    lock: id,
    ...publicName(place.name, wanted),
    mode,
    token: place.token,
    ...(expires === undefined ? {} : { expires }),
    ...(all ? { all } : {}),
    ...termsOf(wanted, epochMs + sinceMs),
  };
}

/**
 * Returns a fault if waiting for `count` more names would exceed the session's wait limit, or the queue
 * limits of `names`. Pending requests with ids below `request` count as waiting.
 */
export function refuseWait(
  session: EtcdSession,
  { names, count, request }: {
    readonly names: readonly string[];
    readonly count: number;
    readonly request: number;
  },
  { mirror, limits }: {
    readonly mirror: Mirror;
    readonly limits: LockTableLimits;
  },
): Fault | undefined {
  // Counting takes linear time, so skip it for sessions that cannot be at the limit.
  const hasMany = session.names + session.requests.size >= limits.waitersPerSessionMax;
  const waiting = hasMany ? session.countWaits(request) : 0;
  const account = mirror.sessions.get(session.id)?.locks.account ?? session.account;
  return refuseWaits({ waiting }, { subject: "Cannot wait", limits, names: count }) ??
    refuseQueues(names.flatMap((name) => mirror.resources.get(name) ?? []), account, limits);
}

/** A conversion with a shorter timeout may not have time to be queued in etcd and then promoted. */
const CHECKED_WAIT_MS_MIN = 1_000;

/**
 * Whether a conversion that overtakes waiters could deadlock with another wait of the same owner. Such a
 * conversion must be queued in etcd first, because deadlock detection runs only when a wait starts. With a
 * short timeout, only the owner's existing waits are considered, not later ones that could reach etcd first.
 */
export function mayDeadlock(lock: LocalRequest, waitMs: number): boolean {
  const { session, wanted: { owner } } = lock;
  if (owner === undefined) return false;
  return waitMs >= CHECKED_WAIT_MS_MIN || session.requests.values().some((other) => {
    return other !== lock && other.wanted.owner === owner && (other.state !== "held" || other.conversion);
  });
}

/** Returns a session's converts that are awaiting a response. */
export function convertsOf(session: EtcdSession | undefined): Reply[] {
  if (!session) return [];
  const begun = session.converting.values().map(({ reply }) => reply).filter(({ isSent }) => !isSent);
  return [...begun, ...queuedConvertsOf(session)];
}

/** Returns a session's converts that have not started yet. */
export function queuedConvertsOf({ queuedConverts }: EtcdSession): Reply[] {
  return [...queuedConverts.byId.values().flatMap((replies) => replies)];
}

/** A transaction in the {@link SendOrder}, either in flight or queued. */
export interface SendTicket {
  readonly names: readonly string[];
  /** Later transactions whose mode conflicts with this mode must wait. */
  readonly mode: Mode;
  /** The paths of a path lock. Their ancestor directories use intention modes, which can be shared. */
  readonly paths?: readonly string[] | undefined;
}

/** The transactions for one name and mode, in arrival order. */
interface ModeQueue {
  /** Maps each transaction to its sequence number. */
  readonly all: OrderedMap<SendTicket, number>;
  /** Wake-up callbacks of the transactions blocked on this name, by sequence number. */
  readonly waiting: OrderedMap<number, () => void>;
}

/**
 * Orders this daemon's transactions per name. An acquire is sent only after all earlier conflicting
 * transactions have completed. Otherwise it could reach etcd ahead of an earlier acquire or release. Tens of
 * thousands may be queued, so only the oldest transaction of each mode is inspected.
 */
export class SendOrder {
  readonly #queues = new Map<string, Map<Mode, ModeQueue>>();
  #count = 0;

  /** Queues an acquire. Resolves when it may be sent, or returns undefined if it may be sent immediately. */
  enter(sending: SendTicket): Promise<void> | undefined {
    this.join(sending);
    const lines = sending.names.flatMap((name) => {
      const [queue, mode] = [this.#queues.get(name)!, modeAt(sending, name)];
      return isFirst(queue, mode, this.#count) ? [] : [queue.get(mode)!];
    });
    let left = lines.length;
    if (left === 0) return undefined;
    return new Promise((resolve) => {
      for (const { waiting } of lines) waiting.set(this.#count, () => --left === 0 && resolve());
    });
  }

  /** Registers a transaction that is sent immediately, but that later acquires must wait for. */
  join(sending: SendTicket): void {
    this.#count++;
    for (const name of sending.names) {
      this.#queues.getOrInsertComputed(name, () => new Map())
        .getOrInsertComputed(
          modeAt(sending, name),
          () => ({ all: new OrderedMap(), waiting: new OrderedMap() }),
        )
        .all.set(sending, this.#count);
    }
  }

  /** Removes a transaction and wakes those that it blocked. If it was still queued, it is woken too. */
  leave(sending: SendTicket): void {
    for (const name of sending.names) {
      const [queue, ownMode] = [this.#queues.get(name), modeAt(sending, name)];
      const own = queue?.get(ownMode);
      const number = own?.all.get(sending);
      if (!queue || !own || number === undefined) continue;
      own.all.delete(sending);
      own.waiting.get(number)?.();
      own.waiting.delete(number);
      if (own.all.size === 0) queue.delete(ownMode);
      if (queue.size === 0) this.#queues.delete(name);
      for (const [mode, { waiting }] of queue) {
        while (waiting.size > 0 && isFirst(queue, mode, waiting.firstKey)) {
          waiting.get(waiting.firstKey)!();
          waiting.delete(waiting.firstKey);
        }
      }
    }
  }
}

/** Whether no transaction with a lower sequence number conflicts with `mode`. */
function isFirst(queue: ReadonlyMap<Mode, ModeQueue>, mode: Mode, number: number): boolean {
  return queue.entries().every(([other, { all }]) =>
    compatible(mode, other) || all.get(all.firstKey)! >= number
  );
}
