/**
 * This daemon's sessions and their requests, the reasons for refusing some at once, and the order in which
 * they are sent to etcd. `mirror.ts` has the locks and waits of the whole cluster.
 *
 * ```text
 *   ASKING ──▶ WAITING ──▶ HELD ──▶ ENDED
 *     │  └──────────────────▲ │
 *     └──────────┴────────────┴───▶ ENDED
 * ```
 *
 * - ASKING: its transaction was not answered, or has to wait for others on the same names.
 * - WAITING: its waits are in etcd.
 * - HELD: its locks are in etcd, and its client was told.
 * - ENDED: its client was told, or need not be. Keys that may be left are among the stale keys of its
 *   session.
 *
 * @module
 */
import type { ErrorCode, Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile, Fenced, HeldLock, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Timed } from "../../runtime/deadlines.ts";
import { type LockTableLimits, refuseQueues, refuseWaits, termsOf, wallTime } from "../../lock/answers.ts";
import type { Acquire, Command, Effect, Granted, Refused, SessionId } from "../../lock/commands.ts";
import { compatible, covers } from "../../lock/mode.ts";
import { modeAt, sortNames } from "../../lock/paths.ts";
import { WARNING_SHARE } from "../../lock/request.ts";
import { named } from "../../lock/slots.ts";
import type { SessionTerms } from "../store.ts";
import { CallLimiter, OrderedMap, SESSION_CALLS_MAX } from "./background.ts";
import type { EtcdFault } from "./calls.ts";
import { requestId, type SessionValue } from "./entries.ts";
import type { Mirror } from "./mirror.ts";

/** Share of a lease that is not used: clocks may differ, and a holder is told late. */
const MARGIN = 0.05;

/** See the diagram in `sessions.ts`. */
export type SessionStage = "local" | "opening" | "active" | "suspended" | "over";

/** One session of this daemon. */
export class EtcdSession {
  stage: SessionStage = "local";
  /** Whether its client gets no more effects from here: it has disconnected, or another daemon serves it. */
  isSilent = false;
  /** Resolves when it is no longer OPENING, or its end is recorded: see `EtcdSessions.revokeSecret`. */
  opened: Promise<void> | undefined;
  /** Resolves {@link opened} of a session that was taken over. */
  proven: (() => void) | undefined;
  /** 0: it has none. */
  lease = 0;
  /** Whether other daemons may resume it: not after its end, while some of its locks are kept. */
  isResumable = true;
  /** The last attempt to resume it; 0: none. */
  attempt = 0;
  /** Tells etcd of that attempt; resolves to why that failed. */
  record: (() => Promise<Fault | undefined>) | undefined;
  epoch = 0;
  /** The last epoch of a transaction whose answer was lost, and that must not be carried out later. */
  doubtfulEpoch = -1;
  /** Until when no other session can get its present locks, or those granted while OPENING: monotonic ms. */
  validUntilMs = -Infinity;
  /** Its acquires that have not ended. */
  readonly requests = new Map<number, LocalRequest>();
  /** The number of their names. */
  names = 0;
  /** Those of them that were refused. They stay until etcd has withdrawn them, and count for limits only. */
  readonly refused = new Set<LocalRequest>();
  /** The greatest id of its acquires. */
  highestId = 0;
  /** The ids of the acquires that it has brought from another daemon. Lower ones may be new to etcd. */
  readonly restoredIds = new Set<number>();
  /** Keys to delete as soon as etcd is reachable. */
  readonly staleKeys = new Set<string>();
  /** Deletes them. */
  clean: (() => Promise<void>) | undefined;
  /** The keys of its notes, which say why locks ended. */
  readonly notes: string[] = [];
  /** Resolves when all its tasks so far are done. */
  pending: Promise<void> = Promise.resolve();
  /** Set by `EtcdSessions.end`; resolves when etcd has ended it. */
  ended: Promise<Fault | undefined> | undefined;
  /** Resolves when all its reads are answered that etcd let through so far. */
  reading: Promise<void> = Promise.resolve();
  /** Resolves when each `releaseAll` so far has released its locks. */
  releasingAll: Promise<void> = Promise.resolve();
  /** Its commands that are neither answered nor wait for locks of others. */
  readonly unanswered = new Set<Reply | LocalRequest>();
  /** The converts among them, by their ids and by their locks: earlier commands for these come first. */
  readonly queuedConverts = { byId: new Map<number, Set<Reply>>(), byLock: new Map<number, Set<Reply>>() };
  /** The present conversions of its locks, by the ids of their converts. */
  readonly converting = new Map<number, LocalConversion>();
  /** Resolves when all its commands are answered; set while its client is held up. */
  backlog: PromiseWithResolvers<void> | undefined;
  /** Resolves when its {@link end} waits no longer: no more is read before. */
  deferred: Promise<void> | undefined;
  /** Ends it as its client has asked; set while that waits for earlier commands. */
  end: (() => void) | undefined;
  /** Those of its waits that are being granted. */
  readonly promoting = new Set<string>();
  /** Counts its conversions within an epoch. */
  conversions = 0;
  /** Acquires have their own limit, so that the session's renewals and releases do not wait behind them. */
  readonly acquireCalls = new CallLimiter(SESSION_CALLS_MAX);
  readonly otherCalls = new CallLimiter(SESSION_CALLS_MAX);
  /** How many of those other calls have not been sent yet. */
  queuedCalls = 0;

  constructor(
    readonly id: SessionId,
    readonly client: ClientProfile | undefined,
    readonly terms: SessionTerms & Pick<SessionValue, "sinceMs" | "leaseMs">,
  ) {}

  /** What its use of shared resources counts for. */
  get account(): string {
    return this.terms.account ?? this.id;
  }

  /** Returns until when its lease is reliable, if that was alive at `sentMs`. */
  reliedUntil(sentMs: number): number {
    return sentMs + this.terms.leaseMs * (1 - MARGIN);
  }

  /**
   * Returns the number of names for which it waits, as far as known; only for requests with lower ids than
   * `before`.
   */
  waits(before: number): number {
    let count = 0;
    for (const { id, state, places, conversion } of this.requests.values()) {
      if (id < before && (state === "waiting" || state === "asking")) count += places.length;
      if (conversion && conversion.request < before) count++;
    }
    return count;
  }
}

/** One name of a request. */
export interface LocalPlace {
  readonly name: string;
  token: number;
  /** The revision at which its key was created. */
  created: number;
  value: ValueBlock | undefined;
}

/** One acquire of a session of this daemon. */
export class LocalRequest implements Timed {
  /** See the diagram above. */
  state: "asking" | "waiting" | "held" | "ended" = "asking";
  mode: Mode;
  /** Its names in their order; of one that takes any of several, once it is held, those that it has. */
  places: readonly LocalPlace[];
  /** Its id in the cluster. */
  readonly key: string;
  /** When the wait ends, the holder is to be warned, or the lock ends: monotonic milliseconds. */
  dueMs = Infinity;
  heapIndex = -1;
  readonly arrivedMs: number;
  grantedMs = 0;
  /** When the lock ends by itself: monotonic milliseconds. */
  endsMs = Infinity;
  ttlMs: number;
  #conversion: LocalConversion | undefined = undefined;
  /** The value that its holder has set, while it may set another one. */
  openValue: string | undefined = undefined;
  /** Its place in the {@link SendOrder}, while it waits there. */
  sending: Sending | undefined = undefined;
  /** Whether this daemon has sent it. */
  wasSent = false;
  /** Whether the client was told the result of the acquire. */
  isAnswered = false;
  /** Whether its session has released it, though its names stay taken. */
  isKept = false;
  /** Whether a release or a cancel has come for it, which may wait for its turn or for etcd. */
  isGivenUp = false;
  /** Whether it is being released or withdrawn: changes in the cluster are then ignored. */
  isLeaving = false;
  /** Whether a `releaseAll` releases it. */
  isReleasedWithAll = false;
  /** The answer if etcd does not say in time whether the request was withdrawn. */
  refusal: Effect | undefined = undefined;
  /** The revision at which its waits were created. */
  waitCreated = 0;
  /** Resolves when all commands for it are done. */
  pending: Promise<void> = Promise.resolve();

  constructor(readonly session: EtcdSession, readonly wanted: Acquire, now: number) {
    this.mode = wanted.mode;
    this.key = requestId(session.id, wanted.request, wanted.slots);
    this.arrivedMs = now;
    this.ttlMs = wanted.ttlMs ?? Infinity;
    const names = sortNames(wanted);
    this.places = names.map((name) => ({ name, token: 0, created: 0, value: undefined }));
    session.requests.set(this.id, this);
    session.names += names.length;
  }

  /** Whether its client waits for the answer to it, or to its conversion. */
  get isAwaited(): boolean {
    return !this.isAnswered || this.conversion?.reply.isGiven === false;
  }

  get conversion(): LocalConversion | undefined {
    return this.#conversion;
  }

  /** Keeps the session's index of conversions, too. */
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

  /** Whether it is a lock whose end is under way: others may have its names before etcd answers. */
  get isReleasing(): boolean {
    return this.state === "held" && (this.isGivenUp || this.isLeaving);
  }

  /** Whether etcd may know it. If not, and it is withdrawn, it is in the way of no other. */
  get mayHaveKeys(): boolean {
    return this.wasSent || this.state !== "asking";
  }

  /** The mode that the client was told of; etcd may still have a stronger one. */
  get toldMode(): Mode {
    const { mode, conversion } = this;
    return conversion?.reply.isGiven && covers(mode, conversion.mode) ? conversion.mode : mode;
  }

  get names(): string[] {
    return this.places.map(({ name }) => name);
  }

  /** See `Acquire`. */
  get paths(): readonly string[] | undefined {
    return this.wanted.paths;
  }

  /** How many of its places are enough. */
  get enough(): number {
    return this.wanted.take ?? this.places.length;
  }

  /** The first name, the only one of most requests. */
  get place(): LocalPlace {
    return this.places[0] as LocalPlace;
  }

  /** When the wait ends, in monotonic milliseconds. */
  get waitEndsMs(): number {
    return this.arrivedMs + this.wanted.waitMs;
  }

  /**
   * Sets when the lock ends, and when its holder is warned, for a grant or renewal now. It must be in no
   * heap.
   */
  startLife(now: number): void {
    const { ttlMs, grantedMs, wanted: { maxHoldMs = Infinity } } = this;
    this.endsMs = Math.min(now + ttlMs, grantedMs + maxHoldMs);
    this.dueMs = this.endsMs === Infinity
      ? Infinity
      : Math.max(now, this.endsMs - Math.min(ttlMs, maxHoldMs) * WARNING_SHARE);
  }
}

/** An unanswered command. */
export interface Reply extends Timed, Command {
  /** The session at the time of the command: it may have left since, and returned. */
  readonly asker: EtcdSession | undefined;
  /** The command, as the end of "Cannot …". */
  readonly what: string;
  /** The lock that it is about. */
  readonly lock: number | undefined;
  readonly isConvert: boolean;
  readonly arrivedMs: number;
  isGiven: boolean;
  /** Whether its task has not ended. That of a refused command may wait behind others for long. */
  hasTask?: boolean;
}

/** The present conversion of a lock. */
export interface LocalConversion extends Timed {
  readonly lock: LocalRequest;
  /** The id of the convert. */
  readonly request: number;
  readonly mode: Mode;
  readonly waitMs: number;
  /** When the wait ends, in monotonic milliseconds. */
  readonly waitEndsMs: number;
  readonly reply: Reply;
  /** The key of its wait. */
  readonly key: string;
  /** Whether it is known to wait. */
  isWaiting: boolean;
  /** Whether it is being withdrawn. */
  isLeaving: boolean;
  /** The answer if etcd does not say in time whether it was withdrawn. */
  refusal: Effect | undefined;
}

/** Makes the answer to a refused command. */
export function refused({ session, request }: Command, code: ErrorCode, message: string): Refused {
  return { type: "refused", session, request, code, message };
}

/** Makes the answer to a command for a lock that is not held. */
export function notHeld(command: Command, what: string): Refused {
  return refused(command, "NOT_HELD", `Cannot ${what}: the session holds no such lock`);
}

/** Makes the answer for a command that etcd did not decide. */
export function unavailable(command: Command, what: string, fault?: EtcdFault): Refused {
  const why = fault?.reason === "no-space"
    ? "etcd's database is full"
    : fault?.message ?? "etcd does not answer";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}`);
}

/** The same while etcd answers others. */
export function tooLate(command: Command, what: string): Refused {
  const why = "etcd has not decided in time; it is slow, or many requests came first";
  return refused(command, "STORE_UNAVAILABLE", `Cannot ${what}: ${why}`);
}

/** Makes the answer to a granted acquire. `epochMs` is the wall clock at monotonic zero. */
export function granted(request: LocalRequest, epochMs: number): Granted {
  const { session, id, toldMode: mode, places, endsMs, wanted, grantedMs } = request;
  const expires = wallTime(endsMs, epochMs);
  const fenced = places.map(({ name, token, value }) => {
    return { ...named(name, wanted), token, ...(value ? { value } : {}) };
  });
  return {
    type: "granted",
    session: session.id,
    request: id,
    mode,
    fenced: fenced as unknown as readonly [Fenced, ...Fenced[]],
    ...(expires === undefined ? {} : { expires }),
    ...termsOf(wanted, epochMs + grantedMs),
  };
}

/** Describes a lock for its own client. */
export function heldLock(request: LocalRequest, epochMs: number): HeldLock {
  const { id, toldMode: mode, place, places, endsMs, wanted, grantedMs } = request;
  const expires = wallTime(endsMs, epochMs);
  return {
    lock: id,
    ...named(place.name, wanted),
    mode,
    token: place.token,
    ...(expires === undefined ? {} : { expires }),
    ...(places.length > 1
      ? { all: places.map(({ name, token }) => ({ ...named(name, wanted), token })) }
      : {}),
    ...termsOf(wanted, epochMs + grantedMs),
  };
}

/**
 * Refuses to let a session wait for `count` more names, in the queues of `names`. Unanswered requests with
 * lower ids than `request` count as waiting.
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
  // Counted exactly only for sessions with that many requests.
  const hasMany = session.names + session.requests.size >= limits.waitersPerSessionMax;
  const waiting = hasMany ? session.waits(request) : 0;
  const account = mirror.sessions.get(session.id)?.locks.account ?? session.account;
  return refuseWaits({ waiting }, { subject: "Cannot wait", limits, names: count }) ??
    refuseQueues(names.flatMap((name) => mirror.resources.get(name) ?? []), account, limits);
}

/** A conversion with a shorter wait, in milliseconds, may not have the time to wait in etcd first. */
const CHECKED_WAIT_MS_MIN = 1_000;

/**
 * Whether a conversion that passes waiting requests might close a circle with another wait of its owner. It
 * then has to wait in etcd first, since daemons search for circles when a wait begins. One with a short wait
 * is held back only by waits that the owner has now, not by those that may overtake it on the way.
 */
export function mayCloseCircle(lock: LocalRequest, waitMs: number): boolean {
  const { session, wanted: { owner } } = lock;
  if (owner === undefined) return false;
  return waitMs >= CHECKED_WAIT_MS_MIN || session.requests.values().some((other) => {
    return other !== lock && other.wanted.owner === owner && (other.state !== "held" || other.conversion);
  });
}

/** Returns all converts of a session that are not answered. */
export function convertsOf(session: EtcdSession | undefined): Reply[] {
  if (!session) return [];
  const begun = session.converting.values().map(({ reply }) => reply).filter(({ isGiven }) => !isGiven);
  return [...begun, ...queuedConvertsOf(session)];
}

/** Returns those of them that have not begun. */
export function queuedConvertsOf({ queuedConverts }: EtcdSession): Reply[] {
  return [...queuedConverts.byId.values().flatMap((replies) => replies)];
}

/** A transaction for some names that was sent, or has to wait for others. */
export interface Sending {
  readonly names: readonly string[];
  /** No transaction with a conflicting mode overtakes it. */
  readonly mode: Mode;
  /** Those of a path lock: at the directories above them it has an intention, which others share. */
  readonly paths?: readonly string[] | undefined;
}

/** The transactions for one name in one mode, in their order. */
interface Line {
  /** All, each with its number. */
  readonly all: OrderedMap<Sending, number>;
  /** Those that wait at this name, each with what to call when that is over. */
  readonly waiting: OrderedMap<number, () => void>;
}

/**
 * The order in which this daemon sends requests for a name to etcd. An acquire is sent when no earlier one
 * that conflicts with it is unanswered: otherwise it could overtake that one in the queue of the cluster, or
 * a release. Only the first of each mode is looked at, since tens of thousands may wait.
 */
export class SendOrder {
  readonly #queues = new Map<string, Map<Mode, Line>>();
  #count = 0;

  /** Queues an acquire, and resolves when it may be sent; undefined: at once. */
  enter(sending: Sending): Promise<void> | undefined {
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

  /** Adds a transaction that does not wait itself, but for which later acquires have to wait. */
  join(sending: Sending): void {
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

  /** Removes a transaction, and sends those that waited for it. If it waits itself, that is over, too. */
  leave(sending: Sending): void {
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

/** Whether no transaction before that with this number conflicts with its mode. */
function isFirst(queue: ReadonlyMap<Mode, Line>, mode: Mode, number: number): boolean {
  return queue.entries().every(([other, { all }]) =>
    compatible(mode, other) || all.get(all.firstKey)! >= number
  );
}
