/**
 * This daemon's own sessions, requests and conversions, and their states. They share a file because they
 * refer to each other. Cluster-wide state is in `mirror.ts`.
 *
 * ```text
 *   unsent ─▶ sent ─▶ queued or locked ─▶ held ─▶ release-queued ─▶ kept ─▶ releasing ─▶ ended
 *     │        │            │              ▲
 *     └────────┴────────────┴─▶ withdrawing ─▶ refused ─▶ ended
 * ```
 *
 * Most requests skip some states. {@link TRANSITIONS} has the exact rules.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { ClientProfile, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { AssertionError } from "../../runtime/assert.ts";
import type { Timed } from "../../runtime/deadlines.ts";
import type { Acquire, Command, Effect, SessionId } from "../../lock/commands.ts";
import { covers } from "../../lock/mode.ts";
import { sortNames } from "../../lock/paths.ts";
import type { SessionTerms } from "../store.ts";
import { CallLimiter, SESSION_CALLS_MAX } from "./background.ts";
import { requestId, type SessionValue } from "./entries.ts";
import type { SendTicket } from "./send_order.ts";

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
  /** The number of `requests` in the "refused" state. They only count towards limits. */
  refusedCount = 0;
  /** The highest acquire id seen. */
  highestId = 0;
  /**
   * Acquires taken over from another daemon. Separate from `highestId`, because lower ids may never have
   * reached etcd.
   */
  readonly restoredIds = new Set<number>();
  /** Resolves when all tasks started so far have finished. */
  pending: Promise<void> = Promise.resolve();
  /** Set by `EtcdSessions.end`. Resolves when the session has been removed from etcd. */
  ended: Promise<Fault | undefined> | undefined;
  /** Conversions in progress, by the id of the convert request. */
  readonly converting = new Map<number, LocalConversion>();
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
    for (const { id, isHeld, places, conversion } of this.requests.values()) {
      if (id < before && !isHeld) count += places.length;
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

/** How far an acquire has got in etcd. */
export type Progress =
  /** Behind other transactions of this daemon. No key exists. */
  | { readonly is: "unsent" }
  /** The transaction has been sent, so any of the request's keys may exist. */
  | { readonly is: "sent" }
  /** The wait keys were written at revision `created`. */
  | { readonly is: "queued"; readonly created: number }
  /** The lock keys exist, but the grant cannot be delivered until the session's lease is renewed. */
  | { readonly is: "locked" };

/** The state of a request. */
export type RequestState =
  | Progress
  /**
   * The client gets `refusal` once the keys are deleted. If etcd granted the request first, the grant is
   * delivered when `acceptsGrant` is set, and released otherwise.
   */
  | {
    readonly is: "withdrawing";
    readonly progress: Progress;
    readonly refusal: Effect;
    readonly acceptsGrant: boolean;
  }
  /** The withdrawal continues, but etcd was slow, so the client already has its refusal. */
  | { readonly is: "refused"; readonly progress: Progress; readonly refusal: Effect }
  /** The client has been sent the grant. */
  | { readonly is: "held" }
  /** A release or cancel has arrived, and waits for earlier commands on the lock. */
  | { readonly is: "release-queued" }
  /** The client has released the lock, which stays in force until its minimum hold expires. */
  | { readonly is: "kept" }
  /** The keys are being deleted. Another session may acquire the names before etcd responds. */
  | { readonly is: "releasing" }
  /** Removed from its session. `cleanup.ts` deletes any leftover keys. */
  | { readonly is: "ended" };

/** The states that can follow each state. */
const TRANSITIONS: Readonly<Record<RequestState["is"], readonly RequestState["is"][]>> = {
  "unsent": ["sent", "queued", "locked", "withdrawing", "ended"],
  "sent": ["queued", "locked", "held", "withdrawing", "ended"],
  "queued": ["held", "withdrawing", "ended"],
  "locked": ["held", "withdrawing", "ended"],
  "withdrawing": ["withdrawing", "refused", "held", "ended"],
  "refused": ["refused", "ended"],
  "held": ["release-queued", "kept", "releasing", "ended"],
  "release-queued": ["kept", "releasing", "ended"],
  "kept": ["releasing", "ended"],
  "releasing": ["ended"],
  "ended": [],
};

/** One acquire of a session of this daemon. */
export class LocalRequest implements Timed {
  #state: RequestState;
  mode: Mode;
  /** The requested names, sorted. Once the request is granted, the names or slots that it holds. */
  places: readonly LocalEntry[] = [];
  /** The cluster-wide request id. */
  readonly key: string;
  /** Monotonic time of the next deadline: the wait timeout, the expiry warning or the expiry. */
  dueMs = Infinity;
  heapIndex = -1;
  readonly arrivedMs: number;
  /** Monotonic time of the grant. */
  sinceMs = 0;
  /** Monotonic time at which the lock expires. */
  endsMs = Infinity;
  ttlMs: number;
  #conversion: LocalConversion | undefined = undefined;
  /** The value set by the holder, for as long as the holder can still overwrite it. */
  openValue: string | undefined = undefined;
  /** Set while the request is queued in the `SendOrder`. */
  sending: SendTicket | undefined = undefined;
  /** Resolves when all commands queued for this request have finished. */
  pending: Promise<void> = Promise.resolve();

  constructor(readonly session: EtcdSession, readonly wanted: Acquire, now: number, state: RequestState) {
    this.#state = state;
    this.mode = wanted.mode;
    this.key = requestId(session.id, wanted.request, wanted.slots);
    this.arrivedMs = now;
    this.ttlMs = wanted.ttlMs ?? Infinity;
    this.setNames(sortNames(wanted));
  }

  get state(): RequestState {
    return this.#state;
  }

  /** Changes the state. Only `RequestTable` may enter "held", "refused" and "ended", which it counts. */
  enter(next: RequestState): void {
    assertTransition(this.#state, next);
    this.#state = next;
  }

  /** Records progress in etcd, which continues during a withdrawal until the transaction completes. */
  advance(progress: Progress): void {
    const state = this.#state;
    if (!("progress" in state)) return this.enter(progress);
    assertTransition(state.progress, progress);
    this.enter({ ...state, progress });
  }

  /** How far the acquire has got in etcd. Undefined once the request has been granted or has ended. */
  get progress(): Progress | undefined {
    const state = this.#state;
    switch (state.is) {
      case "unsent":
      case "sent":
      case "queued":
      case "locked":
        return state;
      case "withdrawing":
      case "refused":
        return state.progress;
    }
    return undefined;
  }

  /** Whether etcd has yet to report the outcome of the acquire. */
  get isPending(): boolean {
    return this.progress?.is === "unsent" || this.progress?.is === "sent";
  }

  /** Whether the request has keys in etcd, and is waiting for its grant. */
  get isWaiting(): boolean {
    return this.#state.is === "queued" || this.#state.is === "locked";
  }

  /** Whether the request has been granted and has not ended, even if its release has begun. */
  get isHeld(): boolean {
    return !this.progress && !this.isEnded;
  }

  get isKept(): boolean {
    return this.#state.is === "kept";
  }

  get isEnded(): boolean {
    return this.#state.is === "ended";
  }

  /** Whether this daemon is deleting the request's keys, and therefore ignores cluster events for it. */
  get isLeaving(): boolean {
    const { is } = this.#state;
    return is === "withdrawing" || is === "refused" || is === "releasing";
  }

  /** Whether the client has yet to get the response to the acquire. */
  get needsResponse(): boolean {
    return this.progress !== undefined && this.#state.is !== "refused";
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
    return this.needsResponse || this.conversion?.reply.isSent === false;
  }

  get conversion(): LocalConversion | undefined {
    return this.#conversion;
  }

  /** Also maintains the session's `converting` index. */
  set conversion(conversion: LocalConversion | undefined) {
    const { converting } = this.session;
    const before = this.#conversion;
    if (before && converting.get(before.request) === before) converting.delete(before.request);
    if (conversion && !this.isEnded) converting.set(conversion.request, conversion);
    this.#conversion = conversion;
  }

  get id(): number {
    return this.wanted.request;
  }

  /** Whether the request may have reached etcd. If not, its withdrawal need not delay other requests. */
  get mayHaveKeys(): boolean {
    return this.progress?.is !== "unsent";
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

function assertTransition({ is: from }: RequestState, { is: to }: RequestState): void {
  if (!TRANSITIONS[from].includes(to)) throw new AssertionError(`a request never goes from ${from} to ${to}`);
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
  hasTask: boolean;
}

/** The state of a conversion. Its client may get a response in any state, if etcd is slow. */
export type ConversionState =
  /** The transaction is in flight, or is about to be. */
  | { readonly is: "sent" }
  /** The conversion key exists in etcd. */
  | { readonly is: "queued" }
  /** `refusal` is sent if etcd does not confirm the withdrawal in time. */
  | { readonly is: "withdrawing"; readonly progress: "sent" | "queued"; readonly refusal: Effect };

/** A conversion in progress. Only `conversions.ts` changes its state. */
export class LocalConversion implements Timed {
  state: ConversionState = { is: "sent" };
  dueMs = Infinity;
  heapIndex = -1;
  readonly mode: Mode;
  readonly waitMs: number;
  /** Monotonic time at which the wait times out. */
  readonly waitEndsMs: number;
  /** The conversion key in etcd. */
  readonly key: string;

  constructor(
    readonly lock: LocalRequest,
    readonly reply: Reply,
    terms: Pick<LocalConversion, "mode" | "waitMs" | "waitEndsMs" | "key">,
  ) {
    this.mode = terms.mode;
    this.waitMs = terms.waitMs;
    this.waitEndsMs = terms.waitEndsMs;
    this.key = terms.key;
  }

  /** The id of the convert request. */
  get request(): number {
    return this.reply.request;
  }

  /** How far the conversion has got in etcd. */
  get progress(): "sent" | "queued" {
    return this.state.is === "withdrawing" ? this.state.progress : this.state.is;
  }

  /** Whether the conversion is being removed, by itself or with its lock. */
  get isLeaving(): boolean {
    return this.state.is === "withdrawing" || this.lock.isLeaving;
  }
}
