/**
 * The etcd store. Locks and waits are keys attached to their session's lease, so any daemon can serve any
 * session, all daemons share one queue, and every grant is decided by a quorum. See
 * `docs/internals/design/0017-etcd-store.md` for the rationale.
 *
 * An uncontended acquire takes one transaction, and so does a release. Each operation starts at the public
 * method of the same name. The methods appear in this order:
 *
 * | task | methods |
 * |---|---|
 * | acquire and end locks | `acquire`, `release`, `releaseAll`, `cancel`, `break` |
 * | change locks | `convert`, `renew`, `setValue`, `verify` |
 * | sessions | `openSession`, `adoptSession`, `leaveSession`, `endSession` |
 * | read locks | `who`, `explain`, `list`, `watch` |
 * | react to the cluster | `#handleUpdate` for watch events, `#promote` for unblocked waiters |
 * | lifecycle | `tick`, `drain`, `settled`, `close` |
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { EXPLAIN_NAMES_MAX, WHO_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type {
  ClientProfile,
  Guarantee,
  HeldLock,
  LossReason,
  LostLock,
  Party,
  ValueBlock,
} from "../../../client/protocol/messages.ts";
import { epochMsOf, runningOf } from "../../runtime/clock.ts";
import { Heap, WORK_BUDGET_MS } from "../../runtime/deadlines.ts";
import { Quotas } from "../../runtime/quotas.ts";
import {
  describeRequest,
  explain,
  type LockTableLimits,
  nameState,
  partyOf,
  pathHolders,
  refuseConversion,
  refuseLock,
  refuseRepeat,
  refuseValue,
  renewed,
  Responder,
} from "../../lock/responses.ts";
import {
  type Acquire,
  type Break,
  type Command,
  type Convert,
  type Effect,
  INTERNAL_REQUEST_ID,
  type LockCommand,
  type LockEvent,
  type Refused,
  type Release,
  type ReleaseAllOptions,
  type Renew,
  type SessionId,
  type SetValue,
} from "../../lock/commands.ts";
import { Expiry } from "../../lock/expiry.ts";
import { YieldNotices } from "../../lock/yield_notices.ts";
import { covers } from "../../lock/mode.ts";
import { modeAt } from "../../lock/paths.ts";
import {
  addTo,
  Conversion,
  LockRequest,
  QueueEntry,
  removeFrom,
  requestOf,
  Resource,
  type RestoredRequest,
  SessionLocks,
  waitEntriesOf,
  type Waiter,
} from "../../lock/request.ts";
import {
  describeBreak,
  findBreakTargets,
  firstUncontestedSlot,
  freeSlots,
  isCompound,
  refuseSlots,
  slotName,
  slotNames,
  withoutSlot,
} from "../../lock/slots.ts";
import { type Cycle, findCycle } from "../../lock/wait_graph.ts";
import {
  type Adopted,
  type Cluster,
  CONGESTION_POLL_MS,
  type Holdings,
  listNames,
  type ListQuery,
  type SessionTerms,
  type Store,
  type StoreEffect,
} from "../store.ts";
import { BackgroundWork, batched, CallLimiter, SESSION_CALLS_MAX } from "./background.ts";
import { EtcdFault, get, type Outcome, put, remove, unchanged } from "./calls.ts";
import {
  type BlockValue,
  type ClockReading,
  grantedValue,
  Layout,
  type LossNote,
  type MonotonicStamp,
  parseBlock,
  parseConversion,
  parseRequest,
  requestId,
  type RequestValue,
  requestValue,
  splitId,
  type Timestamp,
} from "./entries.ts";
import { JobKeys } from "./job_keys.ts";
import {
  type ClusterEvent,
  Follower,
  grantable,
  mayHaveLiveWriter,
  Mirror,
  type MirrorUpdate,
} from "./mirror.ts";
import {
  convertsOf,
  type EtcdSession,
  granted,
  heldLock,
  type LocalConversion,
  LocalRequest,
  mayDeadlock,
  notHeld,
  queuedConvertsOf,
  refused,
  refuseWait,
  type Reply,
  SendOrder,
  storeBusy,
  tooLarge,
  unavailable,
} from "./requests.ts";
import {
  EtcdSessions,
  type EtcdSessionsOptions,
  RESPONSE_TIMEOUT_MS,
  type ResumeRequest,
} from "./sessions.ts";
import { type Guard, type Promotion, Transactions } from "./transactions.ts";

/** Options of an etcd store. */
export interface EtcdStoreOptions extends EtcdSessionsOptions {
  /** The prefix of all keys. */
  readonly prefix: string;
  readonly limits: LockTableLimits & { readonly lossesPerSessionMax: number };
  /** The host's monotonic clock: its id, and its reading when this daemon's clock was zero. */
  readonly host: { readonly clock: string; readonly zeroMs: number };
  readonly emit: (effect: StoreEffect) => void;
  readonly onBroken: (error: unknown) => void;
}

/**
 * If etcd is unresponsive, a request gets its response at most this long after its wait timeout, even with
 * `wait: 0`.
 */
const RESPONSE_SLACK_MS = 900;
/**
 * How long a response may wait for the mirror to catch up, in order to name the blockers or to tell whether a
 * value's writer still holds its lock.
 */
const MIRROR_WAIT_MS = 200;
/** How often reads and resumes poll for the watch to be restored. */
const POLL_MS = 50;
/** How long a resume waits for the watch. Kept short, so that the client has time to try another daemon. */
const RESUME_WAIT_MS = 500;
/** How far two daemons may disagree about when a minimum hold expires. */
const HOLD_SLACK_MS = 1_000;
/** Minimum loss notes retained per session, because a break reads its own note back. */
const NOTES_MIN = 10;
/** Maximum keys deleted per transaction. */
const DELETES_MAX = 60;
/** Maximum concurrent transactions per `releaseAll`. Each occupies etcd for milliseconds. */
const RELEASES_MAX = 4;
/** Operations that a release may spend on promotions, out of etcd's limit of 128 per transaction. */
const PROMOTION_OPERATIONS_MAX = 50;
/**
 * Maximum concurrent promotions. Thousands of waiters can become grantable at once, and each promotion is
 * checked against all that were granted before it.
 */
const PROMOTIONS_MAX = 64;
/**
 * Total outstanding commands at which backpressure applies to the heaviest accounts. A single account can use
 * three quarters, enough for a session to renew its default maximum of locks at once.
 */
const UNANSWERED_MAX = 40_000;
/**
 * How long a command on a lock may be queued behind the session's other calls. Bounds how long later tasks
 * are retained.
 */
const QUEUED_MS_MAX = 60_000;

/**
 * The locks that a break has sent a transaction for, by cluster-wide id. `isDone` marks confirmed successes.
 */
type BreakAttempts = Map<string, { readonly party: Party; isDone: boolean }>;

/** The store on an etcd cluster. */
export class EtcdStore implements Store, Cluster {
  readonly guarantee: Guarantee = "quorum";
  readonly cluster: Cluster = this;
  readonly savesSessions = false;
  readonly jobRecords: JobKeys;
  readonly #expiry: Expiry<LocalRequest>;
  readonly #yields = new YieldNotices(
    (effect) => this.#emit(effect),
    () => this.#epochMs,
    (lock) => !!this.#localOf(lock),
  );
  isCongested?: (session: SessionId) => boolean;
  readonly #options: EtcdStoreOptions;
  readonly #work: BackgroundWork;
  readonly #layout: Layout;
  readonly #transactions: Transactions;
  readonly #mirror: Mirror;
  readonly #follower: Follower;
  readonly #sessions: EtcdSessions;
  readonly #order = new SendOrder();
  /**
   * Local deadlines, plus every wait in the cluster that has a timeout: see {@link EtcdStore.#deleteOverdue}.
   */
  readonly #deadlines: Heap<LocalRequest | LocalConversion | Reply | Waiter>;
  /**
   * Requests whose deadline was extended because etcd is busy. They expire as soon as etcd stops responding.
   */
  readonly #undecided = new Set<LocalRequest | LocalConversion | Waiter>();
  /** Keeps the cleanup after a dead daemon from filling the shared queue ahead of renewals. */
  readonly #overdueCalls = new CallLimiter(SESSION_CALLS_MAX);
  /** Set while due deadlines wait for the event loop, because they have spent the work budget. */
  #isYielding = false;
  /** Sessions whose waits are being searched for deadlocks. */
  readonly #searching = new Set<EtcdSession>();
  /** Builds effects from the mirror's data, and leaves the latest in `#lastEffect`. */
  readonly #responses: Responder;
  #lastEffect: Effect | undefined;
  /** Called when watches have missed events. */
  #onMissed: (() => void) | undefined;
  #lockCount = 0;
  /** A counter for unique break ids. */
  #breaks = 0;
  readonly #awaitedRevisions = new Set<{ readonly revision: number; readonly resolve: () => void }>();
  readonly #unanswered = new Quotas("unanswered commands", UNANSWERED_MAX);
  /** Counts the names that each account holds or waits for. */
  readonly #used: Quotas;
  readonly #probe = batched(() => this.#isCurrent());
  readonly #writeBarrier = batched(() => {
    const write = { when: [], then: [put(this.#layout.barrier, "")], otherwise: [] };
    return this.#sessions.transact(write);
  });
  /** The number of promotions in flight. */
  #promotions = 0;
  /** Names with grantable waits that were skipped because {@link PROMOTIONS_MAX} was reached. */
  readonly #unpromoted = new Set<string>();
  /** For each known host clock, its reading when this daemon's clock was zero. */
  readonly #clocks = new Map<string, number>();
  /** The local start time of each wait or grant that was observed live. Its age needs no remote clock. */
  readonly #observedMs = new WeakMap<Waiter, number>();

  constructor(options: EtcdStoreOptions) {
    const { calls, prefix, times, host, run, log, wake, onBroken } = options;
    this.#options = options;
    this.jobRecords = new JobKeys(options);
    this.#used = new Quotas("locksMax", options.limits.locksMax ?? Infinity);
    // etcd responses arrive outside batches, so a new deadline must wake the daemon.
    this.#deadlines = new Heap(wake);
    this.#expiry = new Expiry<LocalRequest>({
      deadlines: this.#deadlines,
      emit: (effect) => this.#emit(effect),
      release: (command) => this.release(command),
      lose: (lock, reason) => this.#expire(lock, reason),
    });
    this.#clocks.set(host.clock, host.zeroMs);
    const work = this.#work = new BackgroundWork(runningOf(options.clock), times.backoffMs, onBroken);
    const layout = this.#layout = new Layout(prefix);
    this.#transactions = new Transactions(layout);
    const mirror = this.#mirror = new Mirror(layout, run, (moment) => this.#monotonic(moment));
    this.#responses = new Responder((effect) => this.#lastEffect = effect, {
      epochMs: () => this.#epochMs,
      claims: { available: true, outsideHolder: () => undefined },
    });
    const listener = {
      suspended: (session: EtcdSession) => this.#onSessionSuspended(session),
      active: (session: EtcdSession) => this.#onSessionActive(session),
      gone: (session: EtcdSession, movedTo: string | undefined) => this.#onSessionGone(session, movedTo),
    };
    this.#sessions = new EtcdSessions(options, { layout, work, listener });
    this.#follower = new Follower(calls, mirror, {
      updated: (news) => this.#handleUpdate(news),
      following: (isFollowing, fault) => {
        if (isFollowing) {
          log.info("etcd.connected", { revision: mirror.revision });
          void work.run(this.#publishClock(true));
        } else {
          log.warn("etcd.disconnected", { error: fault?.message });
          this.#sessions.noSpace = undefined;
        }
        wake();
      },
      internalError: onBroken,
    });
    this.#follower.start();
  }

  /** Requests a lock, which is granted, queued or refused. `requests.ts` has the states of a request. */
  acquire(wanted: Acquire, now: number): void {
    const { session: id, request: number, mode, waitMs } = wanted;
    const session = this.#sessions.all.get(id);
    if (!session) {
      return this.#emit(
        refused(wanted, "SESSION_GONE", "Cannot lock: the session has ended. Open a new session."),
      );
    }
    this.#sessions.check(session, now);
    const found = session.requests.get(number);
    const known = found?.isReleasing ? undefined : found;
    const converts = session.converting.has(number);
    const wasUsed = number <= session.highestId || converts || session.restoredIds.has(number) ||
      this.#mirror.sessions.get(id)?.ended.has(number);
    const refusal = wasUsed
      ? refuseRepeat(wanted, known, { isConversionId: converts })
      : refuseLock(session, wanted, this.#options.limits, this.#used);
    session.highestId = Math.max(session.highestId, number);
    if (refusal) return this.#emit(refused(wanted, refusal.code, refusal.message));
    if (known?.state === "held") {
      this.#emit(granted(known, this.#epochMs));
      // Repeat the yield notices: the client ignored any that arrived before it knew of the lock.
      return this.#notifyNewHolder(known);
    }
    // If the request was refused and is still being withdrawn, the client missed the refusal, so resend it.
    if (known) return known.isAnswered && known.refusal ? this.#emit(known.refusal) : undefined;

    const request = new LocalRequest(session, wanted, now);
    this.#used.add(session.account, wanted.names.length);
    this.#setDue(request, now + Math.min(RESPONSE_TIMEOUT_MS, waitMs + RESPONSE_SLACK_MS));
    // Requests that may wait are bounded by the wait limits instead.
    if (waitMs === 0) this.#addOutstanding(session, request);
    // Requests that will wait are ordered as if exclusive, so that they queue in arrival order even if
    // compatible.
    const willWait = waitMs > 0 && this.#freeNames(request).length < request.enough;
    const sending = { names: request.names, mode: willWait ? "EX" : mode, paths: wanted.paths } as const;
    const ready = this.#order.enter(sending);
    this.#sessions.begin(session);
    request.pending = Promise.resolve(ready);
    if (ready) request.sending = sending;
    void this.#queue(request, async () => {
      request.sending = undefined;
      try {
        // Return early: a session that ends can leave thousands of queued requests behind.
        if (request.state === "ended") return;
        // A try-lock never joins the queue, so later requests need not wait for its response.
        if (waitMs === 0) this.#order.leave(sending);
        if (request.hasChoice) await this.#acquireAny(request);
        else await this.#sendAcquire(request, this.#choose(request));
      } finally {
        this.#order.leave(sending);
      }
    });
  }

  /** Returns the request's names, or as many slots as it needs, that are unblocked in the mirror. */
  #freeNames({ names, wanted, enough }: LocalRequest): string[] {
    const { resources } = this.#mirror;
    if (wanted.slots === undefined) {
      return names.filter((name) => !resources.get(name)?.blocks(modeAt(wanted, name)));
    }
    const from = firstUncontestedSlot(resources.get(names[0]!));
    return freeSlots(resources, wanted, { from }).take(enough).toArray();
  }

  /** Chooses the names or slots to lock. If too few are free, tries the first: the mirror may be behind. */
  #choose(request: LocalRequest): string[] {
    const { names, enough, hasChoice, wanted: { slots } } = request;
    if (!hasChoice && slots === undefined) return names;
    const free = this.#freeNames(request);
    if (slots !== undefined) return free.length === enough ? free : slotNames(names[0]!, enough);
    const chosen = new Set(new Set([...free, ...names]).values().take(enough));
    return names.filter((name) => chosen.has(name));
  }

  /**
   * Acquires any of several names or slots, preferring those that are free in the mirror. Retries if they
   * were taken but others are free. After a lost response, retries only once the mirror shows that the
   * transaction was not applied.
   */
  async #acquireAny(request: LocalRequest): Promise<void> {
    const { session, wanted, key } = request;
    let revision = this.#sessions.writtenRevision;
    while (request.state === "pending") {
      // Keep waiting even if the request has timed out, because only the mirror shows which keys to withdraw.
      while (!await this.reached(revision)) if (this.#work.isClosed || session.stage === "over") return;
      const known = this.#mirror.requests.get(key);
      if (known) return this.#onQueued(request, this.#mirror.waitOf(known)?.created ?? 0, revision);
      // The transaction covers only the chosen names, so check the others for semaphore use here.
      const slotted = wanted.slots ? undefined : refuseSlots(this.#mirror.resources, wanted);
      if (slotted) return this.#refuse(request, refused(wanted, slotted.code, slotted.message));
      const next = await this.#sendAcquire(request, this.#choose(request));
      if (next === undefined) return;
      revision = next;
    }
  }

  /**
   * Tries to lock `taken`, an ordered subset of the request's names, and otherwise queues the request on all
   * of its names. Resolves to a revision if the caller should choose names again once the mirror has reached
   * it. For `enqueueOnly`, see {@link Transactions.acquire}.
   */
  async #sendAcquire(
    request: LocalRequest,
    taken: readonly string[],
    { onlyWaits: enqueueOnly = false } = {},
  ): Promise<number | undefined> {
    const { session, wanted, wanted: { waitMs }, names, id, hasChoice } = request;
    let limit: Fault | undefined;
    let isTry = waitMs === 0;
    // A client that already queued to open its session does not go to the back of the queue again.
    const isNew = session.opened === undefined;
    let isAmbiguous = false;
    try {
      const build = (guard: Guard, isRetry: boolean) => {
        // The request was withdrawn before it was sent.
        if (request.isLeaving && !isRetry) return undefined;
        // The lost attempt may have queued the request, and another daemon may have granted it different
        // names.
        if (isRetry && hasChoice) isAmbiguous = true;
        if (isAmbiguous) return undefined;
        if (!isTry && !isRetry) {
          limit = this.#refuseWait(session, { names, count: names.length, request: id });
        }
        if (limit) isTry = true;
        request.wasSent = true;
        const waiting = requestValue(wanted, {
          ...this.#momentAt(request.arrivedMs),
          waitMs: waitMs === Infinity ? undefined : waitMs,
        });
        const values = { waiting, granted: grantedValue(waiting, this.#moment) };
        return this.#transactions.acquire(guard, request, { taken, ...values, isTry, isRetry, enqueueOnly });
      };
      const outcome = await this.#sessions.execute(session, build, { fences: true, isNew });
      if (isAmbiguous) return session.epoch;
      if (!outcome || request.state === "ended") return undefined;
      const { succeeded, results, revision } = outcome;
      const [, hold, wait, ...rest] = succeeded ? [] : results;
      const queued = rest.find(({ branch }) => branch);
      const held = succeeded ? results.at(-1)?.entries[0] : hold?.entries[0];
      if (succeeded || held) {
        // Use the value blocks from the response, one per name, because the mirror may be behind.
        const values = succeeded ? results.slice(-1 - taken.length, -1) : rest;
        await this.#recordGrant(request, { taken, created: held?.created ?? revision, values });
        return void this.#onAcquired(request, revision);
      }
      const waits = wait?.entries[0]?.created ?? (queued?.branch?.succeeded ? revision : undefined);
      if (waits !== undefined) return void this.#onQueued(request, waits, revision);
      if (!isTry && !queued) return await this.#sendAcquire(request, taken, { onlyWaits: true });
      if (hasChoice || !this.#blocked(request, "BUSY").blockedBy?.length) {
        // The revision may belong to a write outside our prefix, which the watch never delivers.
        if (!await this.reached(revision, MIRROR_WAIT_MS) && hasChoice) await this.#catchUp();
      }
      const others = refuseSlots(this.#mirror.resources, wanted);
      if (others) return void this.#refuse(request, refused(wanted, others.code, others.message));
      const isFree = hasChoice && !request.isLeaving && this.#freeNames(request).length >= taken.length;
      if (isFree) return this.#mirror.revision;
      if (limit) return void this.#refuse(request, refused(wanted, limit.code, limit.message));
      // Queueing failed on a clash between a semaphore and an ordinary lock that has since disappeared.
      if (!isTry) return await this.#sendAcquire(request, taken);
      this.#refuse(request, this.#blocked(request, "BUSY"));
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      // The transaction may have been applied despite the error.
      if (error.ambiguous || error.reason === "no-space") this.#deleteKeys(request);
      const describe = error.reason === "invalid" ? tooLarge : unavailable;
      this.#refuse(request, describe(wanted, `lock ${describeRequest(request)}`, error));
    }
    return undefined;
  }

  /** Records the granted names on the request, with their tokens and the value blocks that etcd returned. */
  async #recordGrant(request: LocalRequest, { taken, created, values }: {
    readonly taken: readonly string[];
    readonly created: number;
    readonly values: Outcome["results"];
  }): Promise<void> {
    const texts = taken.map((_name, index) => values[index]?.entries[0]?.value ?? "");
    // Only the mirror knows whether an open block's writer still holds its lock. Take the block from the
    // mirror too, because the writer may have released since etcd responded.
    const mayHaveWriter = texts.some((text) => mayHaveLiveWriter(parseBlock(text), request));
    const isMirrored = mayHaveWriter && await this.reached(created, MIRROR_WAIT_MS);
    if (request.wanted.take !== undefined) request.setNames(taken);
    request.places.forEach((place, index) => {
      place.created = place.token = created;
      place.value = this.#mirror.valueFor(place.name, request, isMirrored ? undefined : texts[index]);
    });
  }

  /** Handles etcd's confirmation that the request's lock keys exist at `revision`. */
  #onAcquired(request: LocalRequest, revision: number): void {
    const { session, isLeaving, key } = request;
    const canHold = this.#sessions.canHold(session, this.#now);
    if (session.stage === "over") return;
    // #withdraw will delete the lock keys.
    if (isLeaving) return void (request.state = "waiting");
    if (!canHold) {
      // #onSessionActive delivers the grant once the lease has been renewed.
      request.state = "waiting";
      return this.#setDue(request, Math.max(request.waitEndsMs, request.arrivedMs + RESPONSE_SLACK_MS));
    }
    this.#grant(request);
    // The watch was faster than the response, and shows that the lock has already been broken.
    if (this.#mirror.revision >= revision && !this.#mirror.requests.has(key)) this.#vanished(request);
  }

  /** Handles etcd's confirmation that the request is queued. */
  #onQueued(request: LocalRequest, created: number, revision: number): void {
    request.state = "waiting";
    request.waitCreated = created;
    if (!request.isLeaving) this.#setDue(request, request.waitEndsMs);
    if (this.#mirror.revision < revision) return;
    if (this.#mirror.requests.has(request.key)) this.#grantIfHeld(request);
    else this.#vanished(request);
  }

  /** Delivers the grant for a waiting request, if its lock keys exist and its session's lease is valid. */
  #grantIfHeld(request: LocalRequest): void {
    const { session, state, isLeaving, key, waitCreated, place: { created } } = request;
    if (state !== "waiting" || isLeaving || !this.#sessions.canHold(session, this.#now)) return;
    const known = this.#mirror.requests.get(key);
    // A lock older than the wait came from an earlier attempt of this request, and has been broken.
    if (known?.state === "held" && known.place.token > waitCreated) this.#copyGrant(request, known);
    else if (waitCreated > 0) return;
    else if (this.#mirror.revision >= created) return this.#vanished(request);
    this.#grant(request);
  }

  #grant(request: LocalRequest): void {
    request.state = "held";
    this.#lockCount++;
    request.sinceMs = this.#now;
    this.#resetExpiry(request);
    this.#respondToAcquire(request, granted(request, this.#epochMs));
    this.#notifyNewHolder(request);
  }

  /** Copies the tokens and values of a lock from the mirror. */
  #copyGrant(request: LocalRequest, known: LockRequest): void {
    if (request.wanted.take !== undefined) {
      request.setNames(known.places.map(({ resource }) => resource.name));
    }
    for (const place of known.places) {
      const own = request.places.find(({ name }) => name === place.resource.name);
      if (!own) continue;
      own.created = this.#mirror.known("h", place)?.created ?? place.token;
      own.token = place.token;
      own.value = this.#mirror.valueFor(own.name, request);
    }
  }

  /** Handles a request that is missing from the mirror although the mirror has passed its create revision. */
  #vanished(request: LocalRequest): void {
    const note = this.#mirror.note(request.key);
    if (request.state === "held") return this.#lose(request, note?.reason ?? "store", note?.why);
    const message = `Lock "${
      withoutSlot(request.place.name)
    }" was lost before the grant could be delivered. Retry the request.`;
    this.#refuse(request, refused(request.wanted, "CANCELLED", message));
  }

  /**
   * Withdraws a pending or waiting request and responds with `refusal`. If etcd granted the request first,
   * the grant is delivered when `acceptsGrant` is set, and released otherwise.
   */
  #withdraw(
    request: LocalRequest,
    refusal: Effect,
    { acceptsGrant }: { readonly acceptsGrant: boolean },
  ): void {
    request.isLeaving = true;
    request.refusal = refusal;
    this.#setResponseDeadline(request);
    void this.#queue(request, async () => {
      if (request.state === "pending") return this.#refuse(request, refusal);
      if (request.state !== "waiting") return;
      try {
        const created = await this.#deleteWait(request);
        // Delivering the grant requires the tokens and values from the mirror.
        if (
          created && acceptsGrant && await this.reached(created, RESPONSE_SLACK_MS) && !request.isAnswered
        ) {
          request.isLeaving = false;
          this.#grantIfHeld(request);
          if (request.state !== "waiting") return;
          request.isLeaving = true;
        }
        const keys = created || request.waitCreated === 0 ? this.#keysOf(request) : [];
        while (keys.length > 0) await this.#deleteNow(request.session, keys.splice(0, DELETES_MAX));
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        this.#deleteKeys(request);
      }
      if (request.session.stage !== "over") this.#refuse(request, refusal);
    }, { isOrdered: request.mayHaveKeys });
  }

  /**
   * Deletes a request's wait keys, if any. If the wait was already granted, resolves to the grant's revision.
   */
  async #deleteWait(request: LocalRequest): Promise<number | undefined> {
    const { session, waitCreated } = request;
    if (waitCreated === 0) return undefined;
    const outcome = await this.#sessions.execute(session, (guard) => {
      return this.#transactions.withdraw(guard, request, waitCreated);
    });
    if (!outcome || outcome.succeeded) return undefined;
    const [entry] = outcome.results.slice(1).flatMap(({ entries }) => entries);
    const { names: [name = ""], slots } = request.wanted;
    if (slots === undefined || !entry?.value) return entry?.created;
    // Only the semaphore key shows which slots to release, because the mirror may be behind.
    request.setNames(entry.value.split(",").map((slot) => slotName(name, Number(slot))));
    return entry.modified;
  }

  /** Builds a refusal that lists the holders and waiters blocking a request. */
  #blocked(request: LocalRequest, code: "BUSY" | "TIMEOUT"): Refused {
    const { session: { id, client }, wanted, names, key, arrivedMs } = request;
    let waiter = this.#mirror.requests.get(key);
    // Nothing blocks the request: etcd granted it, but the response is late.
    if (waiter?.state === "held") return storeBusy(wanted, `lock ${describeRequest(request)}`);
    if (waiter?.state !== "waiting") {
      // Describe the request with a temporary waiter that is not added to the mirror.
      const newcomer = waiter = new LockRequest(new SessionLocks(id, client), wanted, Infinity, arrivedMs);
      newcomer.places = names.map((name) => {
        const resource = this.#mirror.resources.get(name) ?? new Resource(name, "", this.#mirror.resources);
        return new QueueEntry(newcomer, resource, modeAt(wanted, name));
      });
    }
    this.#responses.blocked(waiter, code, { mayBeFree: code === "TIMEOUT" });
    return this.#lastEffect as Refused;
  }

  /** Releases a lock, and responds once etcd has confirmed the release. */
  release(command: Release): void {
    const { session, request, lock: id, hasDied, isKept = false } = command;
    const known = this.#find(session, id);
    if (known?.state === "held") known.isReleaseRequested = true;
    this.#withLock(command, "release", async (lock, reply) => {
      // Leave a dead writer's value block open, so that the next holder sees it as invalid.
      if (hasDied) lock.openValue = undefined;
      lock.isKept = isKept;
      if (!isKept) await this.#releaseLock(lock);
      else {
        const { openValue: text } = lock;
        const closed = text === undefined ? {} : { block: { text, valid: true } };
        await this.#rewrite(lock, () => ({ ...this.#currentValue(lock), ...closed })).catch((error) => {
          // Tolerate a full database: only a daemon that takes the session over needs the `isKept` mark.
          if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
        });
      }
      this.#respondReleased(reply, { type: "released", session, request, lock: id });
    }, { isOrdered: true, isVital: true });
  }

  /** Releases the locks with ids below `request`, so that a retry cannot release locks acquired later. */
  releaseAll(
    session: SessionId,
    request: number,
    _now = 0,
    { isRetained, released: kept = 0, hasDied = false }: ReleaseAllOptions = {},
  ): void {
    const reply = this.#trackCommand({ session, request }, "release all locks");
    const holder = this.#sessions.all.get(session);
    const held: LocalRequest[] = [];
    // A client can pipeline thousands of these commands, so retain no memory for locks that are skipped. For
    // the same reason, no closure here may capture the predicate, which would then live as long as `release`.
    let [earlier, noted]: (Promise<unknown> | undefined)[] = [];
    for (const lock of holder?.requests.values() ?? []) {
      if (lock.state !== "held" || (!hasDied && lock.id >= request)) continue;
      if (lock.isReleasedWithAll) earlier = lock.session.releasingAll;
      // Wait for pending minimum-hold writes.
      else if (isRetained?.(lock.id)) noted = lock.session.pending;
      else held.push(lock);
    }
    const release = async () => {
      const groups: Promise<number>[] = [];
      for (const locks of this.#grouped(held)) {
        groups.push(this.#releaseBatch(locks, { last: groups.at(-RELEASES_MAX), hasDied }));
      }
      const released = await Promise.all(groups);
      await Promise.all([noted, earlier]);
      const count = released.reduce((sum, each) => sum + each, kept);
      const ended = held.map(({ id }) => id);
      this.#respondReleased(reply, { type: "released-all", session, request, locks: count, ended });
    };
    const released = this.#work.run(release());
    this.#countUntil(reply, released);
    for (const lock of held) lock.isReleasedWithAll = lock.isReleaseRequested = true;
    if (holder && held.length > 0) holder.releasingAll = holder.releasingAll.then(() => released);
  }

  /** Divides locks into groups whose keys one transaction can delete. */
  #grouped(locks: readonly LocalRequest[]): LocalRequest[][] {
    const groups: LocalRequest[][] = [];
    let keys = Infinity;
    for (const lock of locks) {
      const { length } = this.#layout.allKeysOf("h", lock);
      keys += length;
      if (keys > DELETES_MAX) {
        groups.push([]);
        keys = length;
      }
      groups.at(-1)?.push(lock);
    }
    return groups;
  }

  /**
   * Releases a group of one session's locks, after `last` and all earlier commands on those locks. Locks with
   * no waiter to promote and nothing to write share one transaction. Resolves to the number that were still
   * held.
   */
  async #releaseBatch(
    locks: readonly LocalRequest[],
    { last, hasDied }: { readonly last: Promise<unknown> | undefined; readonly hasDied: boolean },
  ): Promise<number> {
    const earlier = Promise.all([last, ...locks.map(({ pending }) => pending)]);
    let count = 0;
    const free = async () => {
      await earlier;
      const held = locks.filter(({ state }) => state === "held");
      count = held.length;
      if (hasDied) { for (const lock of held) lock.openValue = undefined; }
      const plain = held.filter((lock) => {
        return !lock.conversion && lock.openValue === undefined && this.#promotionsAfter(lock).length === 0;
      });
      for (const lock of plain) lock.isLeaving = true;
      const [first] = plain;
      try {
        const keys = plain.flatMap((lock) => this.#layout.allKeysOf("h", lock));
        if (first) await this.#deleteNow(first.session, keys);
        for (const lock of plain) this.#end(lock);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
      }
      await Promise.all(held.map((lock) => lock.state === "held" ? this.#releaseLock(lock) : undefined));
    };
    const freed = free();
    await Promise.all(locks.map((lock) => this.#queue(lock, () => freed, { isOrdered: true })));
    return count;
  }

  async #releaseLock(lock: LocalRequest): Promise<void> {
    lock.isLeaving = true;
    if (lock.conversion) lock.conversion.isLeaving = true;
    await this.#deleteLock(lock);
    this.#end(lock);
  }

  /** Expires a lock. The holder is notified immediately; the names become free once etcd deletes the keys. */
  #expire(lock: LocalRequest, reason: LossReason): void {
    const { name, token } = lock.place;
    this.#lose(lock, reason);
    void this.#queue(lock, () => this.#deleteLock(lock, { reason, name, token }), { isOrdered: true });
  }

  /**
   * Deletes a lock's keys and its waiting conversion, and promotes the waiters that this unblocks. `note`
   * records the reason if the holder did not release the lock.
   */
  async #deleteLock(lock: LocalRequest, note?: LossNote): Promise<void> {
    const { openValue, place, conversion, session } = lock;
    const block = openValue === undefined || note ? undefined : { text: openValue, valid: true };
    for (let attempt = 0, isFull = false;; attempt++) {
      // Remember the mode that was sent, because a conversion can change `lock.mode` during the call.
      let { mode } = lock;
      try {
        const outcome = await this.#sessions.execute(session, (guard) => {
          mode = lock.mode;
          return this.#transactions.release(guard, lock, {
            // A full database refuses puts, but not the deletes that free a lock.
            ...isFull
              ? { promotions: [], block: undefined, note: undefined }
              : { promotions: this.#promotionsAfter(lock), block, note },
            conversion,
            moment: this.#moment,
          });
        });
        const releaseOnly = outcome?.results[1]?.branch;
        if (!outcome || outcome.succeeded || releaseOnly?.succeeded) return;
        const converted = releaseOnly?.results[0]?.entries[0];
        // Unless a conversion moved the lock to another key, someone else has already deleted it.
        if (!conversion || !converted || mode === conversion.mode) return;
        lock.mode = conversion.mode;
        place.created = converted.created;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        isFull = true;
        if (attempt > 0) await this.#work.backoff(attempt);
      }
    }
  }

  /** Cancels an acquire, whether it waits or is held, or a waiting conversion. */
  cancel(session: SessionId, request: number, target: number): void {
    const reply = this.#trackCommand({ session, request }, `cancel request ${target}`);
    const cancel = async () => {
      const was = await this.#cancel(this.#sessions.all.get(session), target);
      this.#respondReleased(reply, { type: "cancelled", session, request, target, was });
    };
    this.#countUntil(reply, this.#work.run(cancel()));
  }

  async #cancel(session: EtcdSession | undefined, target: number): Promise<"waiting" | "held" | "ended"> {
    if (!session) return "ended";
    const command = { session: session.id, request: target };
    // Responding is enough to cancel a queued convert, because its task then skips the work.
    const queued = [...session.queuedConverts.byId.get(target) ?? []];
    for (const reply of queued) {
      this.#respond(reply, refused(command, "CANCELLED", `Cannot ${reply.what}: the request was cancelled.`));
    }
    const conversion = session.converting.get(target);
    if (conversion) {
      const message = `The conversion of "${conversion.lock.place.name}" was cancelled.`;
      const isWithdrawn = await this.#withdrawConversion(conversion, refused(command, "CANCELLED", message));
      return isWithdrawn ? "waiting" : "ended";
    }
    if (queued.length > 0) return "waiting";
    const request = session.requests.get(target);
    // Mark the id as used, so that an acquire that arrives after its own cancel is refused.
    if (!request) session.highestId = Math.max(session.highestId, target);
    if (!request) return "ended";
    request.isReleaseRequested = true;
    let was: "waiting" | "held" | "ended" = request.state === "held" ? "ended" : "waiting";
    if (was === "waiting") {
      this.#withdraw(request, refused(command, "CANCELLED", "The request was cancelled."), {
        acceptsGrant: false,
      });
    }
    // Needed for a waiting request too: a concurrent timeout may find it granted and deliver the grant.
    await this.#queue(request, async () => {
      if (request.state !== "held") return;
      was = "held";
      if (!request.isKept) await this.#releaseLock(request);
    }, { isOrdered: request.mayHaveKeys });
    return was;
  }

  /** Breaks the locks on a name that match a token, whichever daemon serves their sessions. */
  break(command: Break): void {
    const { name, token, reason: why } = command;
    const by = `${this.#options.run}.${++this.#breaks}`;
    const note: LossNote = { reason: "broken", why, name, token, by };
    const reply = this.#trackCommand(command, `break lock "${name}"`);
    const tried: BreakAttempts = new Map();
    const isNeeded = () => !reply.isSent && !reply.caller?.isSilent && !this.#work.isClosed;
    const breakLocks = async () => {
      for (let attempt = 0; isNeeded(); attempt++) {
        try {
          const effect = await this.#break(command, { note, tried, isNeeded, caller: reply.caller });
          if (effect) return this.#respond(reply, effect);
        } catch (error) {
          if (!(error instanceof EtcdFault)) throw error;
          if (!error.isTransient) return this.#respond(reply, unavailable(command, reply.what, error));
          await this.#work.backoff(attempt);
        }
      }
    };
    this.#countUntil(reply, this.#work.run(breakLocks()));
  }

  /**
   * Makes one break attempt. Resolves to undefined if a lock changed concurrently and the caller must retry.
   */
  async #break(command: Break, { note, tried, isNeeded, caller }: {
    readonly note: LossNote;
    readonly caller: EtcdSession | undefined;
    readonly tried: BreakAttempts;
    readonly isNeeded: () => boolean;
  }): Promise<Effect | undefined> {
    const { session, request } = command;
    await this.#catchUp();
    if (!isNeeded()) return undefined;
    const { targets, other } = findBreakTargets(this.#mirror.resources, command);
    for (const place of targets) {
      const { request: { session: { id }, places }, mode } = place;
      const { paths, slots } = place.request.wanted;
      const key = requestId(id, place.request.id, slots);
      if (place.request.state === "ended" || tried.get(key)?.isDone) continue;
      const attempt = { party: partyOf(place, this.#epochMs), isDone: false };
      tried.set(key, attempt);
      const created = places.map((each) => {
        return { name: each.resource.name, created: this.#mirror.known("h", each)?.created ?? 0 };
      });
      const names = created.map(({ name }) => name);
      const lease = this.#mirror.sessions.get(id)?.lease ?? 0;
      const noted = place.request.isKept ? { ...note, isKept: true } : note;
      const plan = this.#transactions.break({ key, mode, names, paths, places: created }, lease, noted);
      if (!(await this.#sessions.transactIf(isNeeded, plan, caller))?.succeeded) return undefined;
      attempt.isDone = true;
    }
    if (targets.length > 0) await this.#catchUp();
    // After a lost response, the loss note shows whether this break succeeded. The note alone is not enough,
    // because it disappears with the holder's session.
    const parties = [...tried].filter(([key, { isDone }]) => isDone || this.#mirror.note(key)?.by === note.by)
      .map(([, { party }]) => party);
    if (parties.length > 0) return { type: "broken", session, request, parties };
    const state = other ? `it is held with token ${other.token}` : "nobody holds it";
    const message = `Cannot break ${describeBreak(command)}: ${state}.`;
    return refused(command, other ? "STALE_TOKEN" : "NOT_HELD", message);
  }

  /**
   * Brings the mirror up to date by writing the barrier key and waiting for the watch to deliver that write.
   */
  async #catchUp(): Promise<void> {
    const { revision } = await this.#writeBarrier();
    await this.reached(revision);
  }

  /** Converts a lock to another mode, waiting if necessary. The lock keeps its old mode in the meantime. */
  convert(command: Convert): void {
    const { request, lock: id, mode, waitMs } = command;
    const waitEndsMs = this.#now + waitMs;
    const refusalFor = (lock: LocalRequest) => {
      const { session } = lock;
      const isUsed = session.requests.has(request) || session.converting.has(request);
      return refuseConversion(lock, command, { isUsed });
    };
    const known = this.#find(command.session, id);
    const isDone = known?.state === "held" && !known.isLeaving && known.mode === mode &&
      !known.session.unanswered.values().some((one) => "lock" in one && one.lock === id && !one.isSent);
    if (isDone && !refusalFor(known)) {
      // This may be a retry after a lost response. Respond synchronously, so that a following cancel cannot
      // report the completed conversion as cancelled.
      return this.#respondConverted(known, this.#trackCommand(command, `convert lock ${id}`));
    }
    this.#withLock(command, "convert", async (lock, reply) => {
      const { session, conversion } = lock;
      // A retry of the conversion in progress shares the original's response.
      if (conversion?.request === request && conversion.mode === mode) return this.#finishReply(reply);
      const refusal = refusalFor(lock);
      if (refusal) return this.#respond(reply, refused(command, refusal.code, refusal.message));
      if (lock.mode === mode) return this.#respondConverted(lock, reply);
      const key = `${lock.key}.${session.epoch}.${++session.conversions}`;
      const begun: LocalConversion = lock.conversion = {
        lock,
        request,
        mode,
        waitMs,
        waitEndsMs,
        reply,
        key: this.#layout.request("c", lock.place.name, mode, key),
        isWaiting: false,
        isLeaving: false,
        refusal: undefined,
        dueMs: Infinity,
        heapIndex: -1,
      };
      this.#deadlines.remove(reply);
      this.#removeOutstanding(session, reply);
      this.#setDue(begun, reply.dueMs);
      await this.#convert(begun);
      if (reply.isSent) await this.#rollBackConversion(begun);
    }, { isOrdered: true, waitMs, isConvert: true, needsMode: true });
  }

  async #convert(conversion: LocalConversion): Promise<void> {
    const { lock, mode, request, waitMs, waitEndsMs, key, reply } = conversion;
    const { session, openValue, place } = lock;
    const isDowngrade = covers(lock.mode, mode);
    const limit = waitMs === 0 ? undefined : this.#refuseWait(session, { names: [], count: 1, request });
    const isTry = waitMs === 0 || limit !== undefined || isDowngrade;
    // Neither PR nor CW is weaker than the other, so no response is safe while a delayed attempt could still
    // be applied.
    const waitsForSpace = !isDowngrade && !covers(mode, lock.mode);
    const outcome = await this.#sessions.execute(session, (guard, isRetry) => {
      // The task that ended the lock has also handled the conversion.
      if (isRetry && lock.state === "ended") return undefined;
      if (reply.isSent && !isDowngrade) return undefined;
      const now = this.#now;
      return this.#transactions.convert(guard, lock, {
        key,
        mode,
        isDowngrade,
        mayOvertake: !mayDeadlock(lock, isTry ? 0 : waitMs),
        value: this.#valueOf(lock, isDowngrade ? place.token : undefined),
        // Close the value block if the new mode does not allow writing.
        block: openValue !== undefined && !covers(mode, "PW") ? { text: openValue, valid: true } : undefined,
        waiting: isTry ? undefined : {
          from: lock.mode,
          lock: lock.id,
          request,
          ...this.#momentAt(now),
          waitMs: waitMs === Infinity ? undefined : Math.max(0, waitEndsMs - now),
        },
      });
    }, { fences: true, needsRoom: waitsForSpace });
    const block = outcome && !isDowngrade ? await this.#blockFor(conversion, outcome) : undefined;
    // If an upgrade was refused during the call, the caller rolls it back.
    if (!outcome || (reply.isSent && !isDowngrade)) return;
    const { succeeded, results, revision } = outcome;
    const [, old, next, queued] = succeeded ? [] : results;
    const created = succeeded ? revision : next?.entries[0]?.created;
    if (created !== undefined) return this.#finishConversion(conversion, created, { isDowngrade, block });
    if (!old?.entries[0]) return this.#endConversion(conversion, notHeld(reply, reply.what));
    if (!queued?.branch?.succeeded) {
      const busy = () => this.#blockedConversion(conversion, "BUSY");
      return this.#endConversion(conversion, limit ? refused(reply, limit.code, limit.message) : busy());
    }
    conversion.isWaiting = true;
    if (lock.state !== "held") return;
    if (!conversion.isLeaving) this.#setDue(conversion, waitEndsMs);
    if (this.#mirror.revision >= revision) this.#finishIfConverted(lock);
  }

  /** Completes a waiting conversion if the mirror shows the lock in the new mode. */
  #finishIfConverted({ conversion, key, state, place: own }: LocalRequest): void {
    const place = this.#mirror.requests.get(key)?.place;
    if (!conversion?.isWaiting || conversion.reply.isSent) return;
    if (state !== "held" || place?.mode !== conversion.mode) return;
    const created = this.#mirror.known("h", place)?.created ?? place.token;
    // An older revision means that the mirror is behind, and shows an earlier period in the same mode.
    if (created > own.created) this.#finishConversion(conversion, created);
  }

  /**
   * Resolves to the value block from etcd's response, or to undefined if the mirror's copy should be used.
   */
  async #blockFor(conversion: LocalConversion, { results, revision }: Outcome): Promise<string | undefined> {
    const text = results.at(-1)?.entries[0]?.value ?? "";
    const mayHaveWriter = mayHaveLiveWriter(parseBlock(text), conversion);
    return mayHaveWriter && await this.reached(revision, MIRROR_WAIT_MS) ? undefined : text;
  }

  /** Records a successful conversion and responds. `block` defaults to the mirror's value block. */
  #finishConversion(conversion: LocalConversion, created: number, { isDowngrade, block }: {
    readonly isDowngrade?: boolean;
    readonly block?: string | undefined;
  } = {}): void {
    const { lock, mode, reply } = conversion;
    this.#setDue(conversion, Infinity);
    lock.conversion = undefined;
    if (!covers(mode, "PW")) lock.openValue = undefined;
    lock.mode = mode;
    lock.place.created = created;
    if (!isDowngrade) {
      lock.place.token = created;
      lock.place.value = this.#mirror.valueFor(lock.place.name, lock, block);
    }
    this.#respondConverted(lock, reply);
    this.#notifyNewHolder(lock);
  }

  #respondConverted(lock: LocalRequest, reply: Reply, mode = lock.mode): void {
    const { session, id, place, place: { token }, openValue: text } = lock;
    // This may be a retried upgrade after a takeover, when only the holder's own value is known.
    const value = place.value ?? (text === undefined ? undefined : { text, valid: true });
    const { request } = reply;
    this.#respond(reply, { type: "converted", session: session.id, request, lock: id, mode, token, value });
  }

  #endConversion(conversion: LocalConversion, refusal: Effect): void {
    const { lock, reply } = conversion;
    this.#setDue(conversion, Infinity);
    if (lock.conversion === conversion) lock.conversion = undefined;
    this.#respond(reply, refusal);
  }

  /**
   * Withdraws a conversion and responds with `refusal`. Resolves to false if the conversion succeeded first,
   * the lock has ended, or a response was already sent, in which case a rollback is under way.
   */
  async #withdrawConversion(conversion: LocalConversion, refusal: Effect): Promise<boolean> {
    if (conversion.reply.isSent) return false;
    conversion.isLeaving = true;
    conversion.refusal = refusal;
    this.#setResponseDeadline(conversion);
    let isWithdrawn = false;
    await this.#queue(conversion.lock, async () => {
      isWithdrawn = await this.#rollBackConversion(conversion, refusal);
    }, { isOrdered: true });
    return isWithdrawn;
  }

  /** Removes a conversion from etcd. Resolves to false if it had already succeeded or the lock has ended. */
  async #rollBackConversion(conversion: LocalConversion, refusal?: Effect): Promise<boolean> {
    const { lock, mode, reply } = conversion;
    const isOver = () => lock.conversion !== conversion || lock.state === "ended";
    if (isOver()) return false;
    let converted: number | undefined;
    let block: string | undefined;
    try {
      const outcome = await this.#sessions.execute(lock.session, (guard) => {
        return this.#transactions.withdrawConversion(guard, lock, conversion);
      });
      // An earlier attempt may have been granted, which shows only once the mirror catches up.
      if (outcome?.succeeded) await this.reached(outcome.revision, 1_000);
      else if (outcome) {
        converted = outcome.results[1]?.entries[0]?.created;
        block = await this.#blockFor(conversion, outcome);
      }
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      // Keep retrying, because the lock's mode is unknown until etcd responds.
      await this.#work.pause(RESPONSE_SLACK_MS);
      return this.#rollBackConversion(conversion, refusal);
    }
    if (isOver()) return false;
    const isDowngrade = covers(lock.mode, mode);
    if (reply.isSent && isDowngrade === (converted === undefined)) {
      await this.#downgrade(conversion, converted);
    } else if (converted !== undefined) this.#finishConversion(conversion, converted, { isDowngrade, block });
    else this.#endConversion(conversion, refusal ?? unavailable(reply, reply.what));
    return converted === undefined;
  }

  /**
   * Downgrades a lock in etcd to the weaker mode that was already reported to the client. `converted` is set
   * if etcd applied an upgrade that the client saw refused, and is the revision of that upgrade.
   */
  async #downgrade(conversion: LocalConversion, converted: number | undefined): Promise<void> {
    const { lock, mode } = conversion;
    let downgrade = conversion;
    // Remove the conversion from the heap first, so that the copy does not inherit its heap index.
    this.#setDue(conversion, Infinity);
    if (converted !== undefined) {
      downgrade = lock.conversion = { ...conversion, mode: lock.mode, isWaiting: false };
      lock.mode = mode;
      lock.place.created = converted;
    }
    const isNeeded = () => lock.conversion === downgrade && lock.state === "held" && !this.#work.isClosed;
    const tryDowngrade = async () => {
      try {
        if (isNeeded()) await this.#convert(downgrade);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
      }
    };
    // Requeue each attempt so that other commands can run. A full database may reject the write for hours.
    const retry = async () => {
      for (let attempt = 0; isNeeded(); attempt++) {
        await this.#work.backoff(attempt);
        await this.#queue(lock, tryDowngrade, { isOrdered: true });
      }
    };
    await tryDowngrade();
    void this.#work.run(retry());
  }

  /** Builds a refusal that lists the holders and waiters blocking a conversion. */
  #blockedConversion({ lock, mode, request, waitMs }: LocalConversion, code: "BUSY" | "TIMEOUT"): Refused {
    const known = this.#mirror.requests.get(lock.key);
    if (known?.state === "held") {
      // A lagging mirror may show an earlier conversion, or none of the current blockers.
      const waiting = known.conversion?.id === request ? known.conversion : undefined;
      this.#responses.blocked(
        waiting ?? new Conversion(known.place, request, mode, waitMs, Infinity, 0),
        code,
      );
      const refusal = this.#lastEffect as Refused;
      if (refusal.blockedBy?.length) return refusal;
    }
    const message =
      `Cannot convert "${lock.place.name}" to ${mode}: it was blocked by other holders or waiters.`;
    return refused({ session: lock.session.id, request }, code, message);
  }

  renew(command: Renew): void {
    const { ttlMs } = command;
    this.#withLock(command, "renew", async (lock, reply) => {
      const before = lock.ttlMs;
      if (ttlMs !== undefined) lock.ttlMs = ttlMs;
      this.#resetExpiry(lock);
      const isHeld = await this.#rewrite(lock, () => this.#currentValue(lock)).catch((error) => {
        if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
        // The stored expiry is only for display, so a full database need not fail the renewal. A longer TTL
        // must be stored, however, because a daemon that takes the session over enforces the stored TTL.
        if (lock.ttlMs <= before) return this.#rewrite(lock, () => ({}));
        lock.ttlMs = before;
        this.#resetExpiry(lock);
        throw error;
      });
      if (!isHeld) return this.#respond(reply, notHeld(command, reply.what));
      // The TTL counts from the response [P-43].
      const now = this.#now;
      this.#resetExpiry(lock, now);
      this.#respond(reply, renewed(command, lock, { now, epochMs: this.#epochMs }));
    });
  }

  /** Stores a value for later holders. */
  setValue(command: SetValue): void {
    const { session, request, lock: id, value: text } = command;
    this.#withLock(command, "set the value of", async (lock, reply) => {
      const refusal = refuseValue(lock, lock.mode);
      if (refusal) return this.#respond(reply, refused(command, refusal.code, refusal.message));
      const block = { text, valid: true, open: lock.key };
      const isSet = await this.#rewrite(lock, () => ({ block })).catch(async (error) => {
        // etcd reports an error for the write that exceeds its quota but still applies it, so read the value
        // back.
        if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
        const read = { when: [], then: [get(this.#layout.value(lock.place.name))], otherwise: [] };
        const outcome = await this.#sessions.execute(lock.session, () => read);
        const found = parseBlock(outcome?.results[0]?.entries[0]?.value ?? "");
        if (found?.open !== lock.key || found.text !== text) throw error;
        return lock.state === "held";
      });
      if (!isSet) return this.#respond(reply, notHeld(command, reply.what));
      lock.openValue = text;
      this.#respond(reply, { type: "value-set", session, request, lock: id });
    }, { needsMode: true });
  }

  /** Checks with etcd whether a lock is held. */
  verify(command: LockCommand): void {
    const { session, request, lock: id } = command;
    this.#withLock(command, "verify", async (lock, reply) => {
      const isHeld = await this.#rewrite(lock, () => ({}));
      if (isHeld) {
        return this.#respond(reply, {
          type: "verified",
          session,
          request,
          lock: id,
          token: lock.place.token,
        });
      }
      if (lock.state === "held") {
        this.#lose(lock, "store");
        this.#deleteKeys(lock);
      }
      const message = `Cannot verify lock ${id}: it is no longer held in etcd.`;
      this.#respond(reply, refused(command, "NOT_HELD", message));
    });
  }

  /** Writes the given values if the lock is held. Resolves to whether it is held both locally and in etcd. */
  async #rewrite(
    lock: LocalRequest,
    written: () => { readonly value?: RequestValue; readonly block?: BlockValue },
  ): Promise<boolean> {
    // Fence writes, because a delayed attempt could overwrite a newer value block, TTL or `isKept` mark.
    const fences = Object.keys(written()).length > 0;
    for (;;) {
      const { created } = lock.place;
      const outcome = await this.#sessions.execute(lock.session, (guard) => {
        return this.#transactions.rewrite(guard, lock, written());
      }, { fences });
      // The lock may have expired while the call was in flight.
      if (!outcome || outcome.succeeded) return outcome !== undefined && lock.state === "held";
      // A waiting conversion may have been granted, which moves the lock to another key.
      if (lock.conversion?.reply.isSent === false) await this.#catchUp();
      this.#finishIfConverted(lock);
      if (lock.conversion?.reply.isSent) await this.#rollBackConversion(lock.conversion);
      if (lock.place.created === created) return false;
    }
  }

  /** Returns the up-to-date value of a lock's key. */
  #currentValue(lock: LocalRequest): { readonly value: RequestValue } {
    const { token, created } = lock.place;
    return { value: this.#valueOf(lock, token === created ? undefined : token) };
  }

  /** Builds the value of a lock's key. Pass `token` only if it differs from the key's create revision. */
  #valueOf(lock: LocalRequest, token: number | undefined): RequestValue {
    const { wanted, ttlMs, sinceMs, endsMs, isKept } = lock;
    return requestValue({ ...wanted, ttlMs: ttlMs === Infinity ? undefined : ttlMs }, {
      ...this.#momentAt(sinceMs),
      lifeMs: endsMs === Infinity ? undefined : endsMs - sinceMs,
      heldMs: wanted.maxHoldMs === undefined ? undefined : Math.floor(this.#now - sinceMs),
      token,
      isKept: isKept || undefined,
    });
  }

  /**
   * Runs a command on a lock, after all earlier commands on that lock.
   *
   * - `isOrdered`: later acquires of the same names wait for this command.
   * - `waitMs`: the command's wait timeout.
   * - `runsAfterTimeout`: execute the command even if it timed out while queued.
   * - `needsMode`: first complete any outstanding downgrade. See {@link EtcdStore.#lower}.
   */
  #withLock(
    command: LockCommand,
    verb: string,
    work: (lock: LocalRequest, reply: Reply) => Promise<void> | void,
    {
      isOrdered = false,
      waitMs = Infinity,
      isVital: runsAfterTimeout = false,
      isConvert = false,
      needsMode = false,
    } = {},
  ): void {
    const lock = this.#find(command.session, command.lock);
    const what = lock ? `${verb} lock "${withoutSlot(lock.place.name)}"` : `${verb} lock ${command.lock}`;
    // The session layer learns of a minimum hold from the grant, so a command sent before the grant would
    // bypass the hold [P-30].
    const isEarly = lock?.state !== "held" && lock?.wanted.atLeastMs !== undefined;
    if (!lock || isEarly) return this.#emit(notHeld(command, what));
    const reply = this.#trackCommand(command, what, { waitMs, lock: command.lock, isConvert });
    const task = this.#queue(lock, async () => {
      try {
        if (needsMode && !reply.isSent && lock.reportedMode !== lock.mode) {
          await this.#convert(lock.conversion!);
        }
        if (reply.isSent && !runsAfterTimeout) return;
        if (lock.state !== "held") return this.#respond(reply, notHeld(command, what));
        await work(lock, reply);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        const refusal = unavailable(command, what, error);
        const { conversion, mode } = lock;
        if (conversion?.reply !== reply) return this.#respond(reply, refusal);
        // An earlier attempt may have been applied, or may be later. Report the downgrade as successful, so
        // that the client stops relying on the stronger mode.
        if (error.ambiguous && covers(mode, conversion.mode)) {
          this.#respondConverted(lock, reply, conversion.mode);
        }
        await this.#rollBackConversion(conversion, refusal);
      }
    }, { isOrdered });
    this.#countUntil(reply, task);
  }

  /** Runs a task after all earlier tasks of the same request. */
  #queue(
    request: LocalRequest,
    work: () => Promise<void>,
    { isOrdered = false } = {},
  ): Promise<void> {
    const sending = isOrdered
      ? {
        names: request.wanted.slots ? request.wanted.names : request.names,
        mode: "EX",
        paths: request.paths,
      } as const
      : undefined;
    if (sending) this.#order.join(sending);
    const task = request.pending.then(work).finally(() => sending && this.#order.leave(sending));
    return request.pending = this.#trackTask(request.session, task);
  }

  /** Adds a task to `session.pending`, so that the session's later reads wait for it. */
  #trackTask(session: EtcdSession, work: Promise<void>): Promise<void> {
    const done = this.#work.run(work);
    session.pending = session.pending.then(() => done);
    return done;
  }

  #refuseWait(session: EtcdSession, wait: Parameters<typeof refuseWait>[1]) {
    return refuseWait(session, wait, { mirror: this.#mirror, limits: this.#options.limits });
  }

  /** Looks up a request, first suspending its session if lease validity has run out. */
  #find(id: SessionId, request: number): LocalRequest | undefined {
    const session = this.#sessions.all.get(id);
    if (session) this.#sessions.check(session, this.#now);
    return session?.requests.get(request);
  }

  /** Refuses a request, and ends it. */
  #refuse(request: LocalRequest, refusal: Effect): void {
    this.#end(request);
    this.#respondToAcquire(request, refusal);
  }

  /** Sends the response to an acquire, at most once. */
  #respondToAcquire(request: LocalRequest, effect: Effect): void {
    if (request.isAnswered) return;
    request.isAnswered = true;
    if (request.state !== "held" && request.state !== "ended") request.session.refused.add(request);
    this.#removeOutstanding(request.session, request);
    if (!request.session.isSilent) this.#emit(effect);
  }

  /** Ends a lock that was not released, and notifies the holder of the loss. */
  #lose(lock: LocalRequest, reason: LossReason, why?: string): void {
    const { session, id, place: { name, token } } = lock;
    this.#end(lock);
    const loss = {
      type: "lost",
      session: session.id,
      lock: id,
      name: withoutSlot(name),
      token,
      reason,
    } as const;
    this.#emit(why === undefined ? loss : { ...loss, why });
  }

  /** Removes a request and its conversion from local state. Every request ends here. Does not delete keys. */
  #end(request: LocalRequest): void {
    const { state, session, id, wanted, place: { name }, conversion } = request;
    if (state === "ended") return;
    if (state === "held") this.#lockCount--;
    request.state = "ended";
    this.#setDue(request, Infinity);
    this.#removeOutstanding(session, request);
    // The request no longer counts towards any limit, so leaving it queued would allow unbounded growth.
    if (request.sending) this.#order.leave(request.sending);
    session.refused.delete(request);
    if (session.requests.delete(id)) {
      session.names -= wanted.names.length;
      this.#used.add(session.account, -wanted.names.length);
    }
    if (!conversion) return;
    session.converting.delete(conversion.request);
    this.#setDue(conversion, Infinity);
    conversion.isLeaving = true;
    const message = `Cannot convert "${name}": lock ${id} is no longer held.`;
    this.#respond(conversion.reply, refused(conversion.reply, "NOT_HELD", message));
  }

  /** Deletes all keys that an ended request may have, as soon as etcd is reachable. */
  #deleteKeys(request: LocalRequest): void {
    this.#deleteLater(request.session, this.#keysOf(request));
  }

  /** Returns all keys that a request may have, except for slots that {@link #releaseUnwanted} will find. */
  #keysOf({ mode, key, paths, wanted, conversion, names: own }: LocalRequest): string[] {
    const mirrored = this.#mirror.requests.get(key)?.places.map(({ resource }) => resource.name) ?? [];
    const names = wanted.slots === undefined ? wanted.names : [...own, ...mirrored];
    const keyOf = (section: "h" | "w", in_: typeof mode) => {
      return this.#layout.allKeysOf(section, { names, mode: in_, key, paths });
    };
    const converted = conversion ? [conversion.key, ...keyOf("h", conversion.mode)] : [];
    return [
      ...new Set([...keyOf("h", mode), ...keyOf("h", wanted.mode), ...keyOf("w", wanted.mode), ...converted]),
    ];
  }

  /** Deletes keys of a session in one transaction; resolves to undefined when the session has ended. */
  #deleteNow(session: EtcdSession, keys: readonly string[]): Promise<Outcome | undefined> {
    const own = this.#layout.session(session.id);
    return this.#sessions.execute(session, ({ epoch }) => {
      return { when: [unchanged(own, epoch)], then: keys.map(remove), otherwise: [get(own)] };
    });
  }

  #deleteLater(session: EtcdSession, keys: readonly string[]): void {
    const { staleKeys } = session;
    for (const key of keys) staleKeys.add(key);
    if (staleKeys.size === 0) return;
    // Send all batches concurrently. Each waits behind the session's other calls, which produce more stale
    // keys, so sequential deletes could fall behind.
    session.deleteStaleKeys ??= batched(() => {
      const [all, deletes] = [[...staleKeys], [] as Promise<void>[]];
      while (all.length > 0) deletes.push(this.#deleteStale(session, all.splice(-DELETES_MAX)));
      return Promise.all(deletes).then(() => {});
    });
    void this.#trackTask(session, session.deleteStaleKeys());
  }

  async #deleteStale(session: EtcdSession, keys: readonly string[]): Promise<void> {
    for (;;) {
      try {
        if (await this.#deleteNow(session, keys)) keys.forEach((key) => session.staleKeys.delete(key));
        return;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (error.reason === "invalid" && keys.length > 1) break;
        await this.#work.pause(RESPONSE_SLACK_MS);
      }
    }
    // The batch exceeds this cluster's transaction limit, so split it.
    const half = Math.ceil(keys.length / 2);
    for (const part of [keys.slice(0, half), keys.slice(half)]) await this.#deleteStale(session, part);
  }

  openSession(
    session: SessionId,
    client: ClientProfile | undefined,
    _now: number,
    terms: SessionTerms = { graceMs: 0 },
  ): void {
    this.#sessions.open(session, client, terms);
  }

  /** Takes a session over from another daemon, and restores its locks and waits from the mirror. */
  adoptSession(
    id: SessionId,
    client: ResumeRequest,
    done: (adopted: Adopted | undefined | Fault) => void,
  ): void {
    const adopt = async () => {
      done(await this.#adopt(id, client));
      const session = this.#sessions.all.get(id);
      if (session) this.#onSessionActive(session);
      this.#options.wake();
    };
    void this.#work.run(adopt());
  }

  async #adopt(id: SessionId, client: ResumeRequest): Promise<Adopted | undefined | Fault> {
    for (let waitedMs = 0; !this.available; waitedMs += POLL_MS) {
      if (waitedMs >= RESUME_WAIT_MS || this.#work.isClosed) return this.#sessions.cannotResume();
      await this.#work.pause(POLL_MS);
    }
    const session = await this.#sessions.takeOver(id, client);
    if (!session || "code" in session) return session;
    if (!await this.reached(session.epoch)) return this.#sessions.cannotResume();
    // A concurrent resume may have finished first.
    if (this.#sessions.all.has(id)) return this.#sessions.cannotResume();
    const known = this.#mirror.sessions.get(id);
    if (!known) return undefined;
    // The session was taken over again, by another daemon or by a later resume on this daemon.
    if (known.epoch !== session.epoch) return this.#sessions.cannotResume();
    for (const request of known.locks.requests.values()) this.#restore(session, request);
    const stage = await this.#sessions.admit(session);
    if (stage !== "active") {
      return stage === "over" && !session.isSilent ? undefined : this.#sessions.cannotResume();
    }
    // Report the locks that were lost while no daemon served the session, from their loss notes.
    const lost: LostLock[] = [];
    for (const key of this.#mirror.notes.get(id) ?? []) {
      session.notes.push(this.#layout.note(key));
      const note = this.#mirror.note(key);
      if (!note || note.isKept) continue;
      const { name, token, reason, why } = note;
      const loss = { lock: splitId(key).request, name: withoutSlot(name), token, reason };
      lost.push(why === undefined ? loss : { ...loss, why });
    }
    const { terms: { graceMs, sinceMs } } = session;
    const kept = [...session.requests.values()].filter(({ isKept }) => isKept)
      .map(({ id, sinceMs, wanted: { atLeastMs = 0 } }) => [id, sinceMs + atLeastMs] as const);
    return { client: session.client, graceMs, sinceWallMs: sinceMs, lost, kept: new Map(kept) };
  }

  /** Restores a lock or wait of a session from the mirror. */
  #restore(session: EtcdSession, known: LockRequest): void {
    const section = known.state === "held" ? "h" : "w";
    const entry = this.#mirror.known(section, known.place);
    const value = parseRequest(entry?.value);
    if (!entry || !value) return;
    const ageMs = this.#ageMs(value, known);
    // Read the clock after computing the age, so that a stall in between cannot make the lock look older.
    const now = this.#now;
    const waitMs = section === "w" ? Math.max(0, (value.waitMs ?? Infinity) - ageMs) : Infinity;
    // A renewal may have changed the TTL.
    const wanted = { ...known.wanted, ttlMs: value.ttlMs, waitMs };
    const request = new LocalRequest(session, wanted, now);
    session.restoredIds.add(request.id);
    this.#used.forceAdd(session.account, wanted.names.length);
    request.mode = known.place.mode;
    if (section === "w") {
      request.state = "waiting";
      request.waitCreated = entry.created;
      return this.#setDue(request, request.waitEndsMs);
    }
    request.state = "held";
    request.isKept = value.isKept ?? false;
    request.isAnswered = true;
    this.#lockCount++;
    request.sinceMs = now - ageMs;
    // The client may have missed the grant, so restore the value blocks too.
    this.#copyGrant(request, known);
    // Restart the TTL, because the client could not renew during the failover.
    this.#resetExpiry(request);
    const block = this.#mirror.blockOf(request.place.name);
    if (block?.open === request.key) {
      request.openValue = block.text;
      // The holder wrote this value itself, so it was not part of the grant.
      request.place.value = undefined;
    }
    if (known.conversion) this.#restoreConversion(request, known.conversion);
  }

  #restoreConversion(lock: LocalRequest, known: Conversion): void {
    const { id: request, mode } = known;
    const entry = this.#mirror.waitOf(known);
    const value = parseConversion(entry?.value);
    if (!entry || !value) return;
    // The session is not registered yet, so pass it explicitly.
    const { id, session } = lock;
    const reply = this.#trackCommand({ session: session.id, request }, `convert lock ${id} to ${mode}`, {
      asker: session,
      lock: id,
      isConvert: true,
    });
    // The conversion's wait timeout replaces the response deadline.
    this.#deadlines.remove(reply);
    this.#removeOutstanding(session, reply);
    const waitMs = Math.max(0, (value.waitMs ?? Infinity) - this.#ageMs(value, known));
    const waitEndsMs = this.#now + waitMs;
    const states = { isWaiting: true, isLeaving: false, refusal: undefined, dueMs: Infinity, heapIndex: -1 };
    lock.conversion = { lock, request, mode, waitMs, waitEndsMs, reply, key: entry.key, ...states };
    this.#setDue(lock.conversion, waitEndsMs);
  }

  /** Records a local resume in etcd, so that other daemons reject earlier attempts. */
  resumed(id: SessionId, attempt: number, done: (fault: Fault | undefined) => void): void {
    const record = async () => {
      done(await this.#sessions.resumed(id, attempt));
      this.#options.wake();
    };
    void this.#work.run(record());
  }

  validForMs(id: SessionId, now: number): number {
    const session = this.#sessions.all.get(id);
    return session ? this.#sessions.validForMs(session, now) : 0;
  }

  checkSession(id: SessionId, now: number): void {
    const session = this.#sessions.all.get(id);
    if (session) this.#sessions.check(session, now);
  }

  /**
   * Stops serving a session but leaves it in etcd for another daemon. Returns false without a grace period.
   */
  leaveSession(id: SessionId): boolean {
    const session = this.#sessions.all.get(id);
    if (!session || !this.#sessions.leave(session)) return false;
    this.#endAll(session);
    return true;
  }

  revokeSecret(id: SessionId): Promise<Fault | undefined> | void {
    const session = this.#sessions.all.get(id);
    if (session) return this.#sessions.revokeSecret(session);
  }

  endSession(id: SessionId): Promise<Fault | undefined> | void {
    const session = this.#sessions.all.get(id);
    if (!session) return;
    const keys = [...session.requests.values()].flatMap((request) => {
      const section = request.state === "held" ? "h" : "w";
      return request.state === "pending" ? [] : this.#layout.allKeysOf(section, request);
    });
    // Revoking the lease deletes the remaining keys.
    const ended = this.#sessions.end(session, keys.slice(0, DELETES_MAX));
    this.#endAll(session);
    return ended;
  }

  #endAll({ requests }: EtcdSession): void {
    for (const request of [...requests.values()]) this.#end(request);
  }

  /**
   * Handles a session whose lease validity has run out. A session with a grace period is handed off, so that
   * the client can resume it on a daemon that can reach etcd. Any other session loses its locks, but its
   * waiters stay queued.
   */
  #onSessionSuspended(session: EtcdSession): void {
    // The client has already asked to end the session, and will not resume it.
    if (session.end) return session.end();
    if (session.terms.graceMs > 0) {
      const message =
        "This server could not renew the session's etcd lease in time. Resume the session on another server.";
      this.leaveSession(session.id);
      return this.#emit({ type: "session-gone", session: session.id, message, isResumable: true });
    }
    for (const request of [...session.requests.values()]) {
      if (request.state !== "held") continue;
      this.#lose(request, "store");
      this.#deleteKeys(request);
    }
  }

  /**
   * Catches up on a session's grants, deadlocks and cleanup after its lease is valid again or after a
   * takeover.
   */
  #onSessionActive(session: EtcdSession): void {
    this.#deleteLater(session, []);
    for (const request of [...session.requests.values()]) this.#grantIfHeld(request);
    for (const waiter of this.#mirror.victims) {
      if (requestOf(waiter).session.id === session.id) this.#resolveDeadlock(waiter, findCycle(waiter) ?? []);
    }
    this.#searchLater(session.id);
    const waits = [...session.requests.values()].filter((one) => one.state === "waiting" || one.conversion);
    for (const name of new Set(waits.flatMap(({ names }) => names))) this.#promoteAt(name);
  }

  /** Handles a session whose lease has expired or that another daemon has taken over. */
  #onSessionGone(session: EtcdSession, movedTo: string | undefined): void {
    const { log } = this.#options;
    const isMoved = movedTo !== undefined;
    const message = isMoved
      ? `The session was resumed on ${movedTo}.`
      : "The session's lease expired because etcd could not be reached in time.";
    if (isMoved) log.info("etcd.session_moved", { session: session.id, to: movedTo });
    else log.warn("etcd.session_gone", { session: session.id, message });
    for (const request of [...session.requests.values()]) {
      // A session that moved keeps its locks on the other daemon.
      if (request.state === "held" && !isMoved) this.#lose(request, "store");
    }
    // Waiters get no refusal: on learning that the session has ended, the client retries them in a new
    // session.
    this.#endAll(session);
    this.#emit({ type: "session-gone", session: session.id, message, isResumable: isMoved });
  }

  locksOf(id: SessionId): number {
    const session = this.#sessions.all.get(id);
    return session ? session.requests.size - session.refused.size : 0;
  }

  hasRequest(session: SessionId, request: number): boolean {
    return this.#sessions.all.get(session)?.requests.has(request) ?? false;
  }

  holdingsOf(id: SessionId): Holdings {
    this.checkSession(id, this.#now);
    const session = this.#sessions.all.get(id);
    const requests = [...session?.requests.values() ?? []];
    const held = requests.filter(({ state, isReleasing }) => state === "held" && !isReleasing)
      .sort((one, other) => one.id - other.id);
    const undecided = requests.filter(({ state, isAnswered }) => state !== "held" && !isAnswered);
    const waiting = undecided.map((request) => request.id);
    const converting = convertsOf(session).map(({ request }) => request);
    return {
      locks: held.map((lock) => heldLock(lock, this.#epochMs)),
      waiting: [...new Set([...waiting, ...converting])].sort((one, other) => one - other),
    };
  }

  holdingOf(id: SessionId, lock: number): HeldLock | undefined {
    this.checkSession(id, this.#now);
    const request = this.#find(id, lock);
    if (request?.state !== "held" || request.isReleasing) return undefined;
    const held = heldLock(request, this.#epochMs);
    // Report a pending downgrade as done, because others may be granted the name before etcd responds.
    const next = request.conversion?.mode;
    return next && covers(held.mode, next) ? { ...held, mode: next } : held;
  }

  restoredRequestsOf(id: SessionId): RestoredRequest[] {
    return this.#mirror.sessions.get(id)?.locks.restoredRequests() ?? [];
  }

  conversionsOf(id: SessionId, lock: number): number[] {
    const session = this.#sessions.all.get(id);
    if (!session) return [];
    const { reply } = session.requests.get(lock)?.conversion ?? {};
    const queued = session.queuedConverts.byLock.get(lock) ?? [];
    return [...(reply?.isSent === false ? [reply] : []), ...queued].map(({ request }) => request);
  }

  deferEnd(id: SessionId, end: () => void): boolean {
    const session = this.#sessions.all.get(id);
    if (!session || (session.stage === "local" && session.unanswered.size === 0)) return false;
    const backlog = session.unanswered.size > 0
      ? session.backlog ??= Promise.withResolvers<void>()
      : undefined;
    session.end = () => {
      session.end = undefined;
      end();
    };
    const done = Promise.all([session.pending, backlog?.promise]);
    // `backlogOf` returns this promise, which pauses reading from the client.
    session.deferred = this.#work.run(
      Promise.race([done, this.#work.pause(RESPONSE_SLACK_MS)]).then(() => {
        session.deferred = undefined;
        session.end?.();
      }),
    );
    return true;
  }

  daemonOf(session: SessionId): string | undefined {
    return this.#mirror.sessions.get(session)?.locks.daemon;
  }

  countsOf(id: SessionId): { readonly locks: number; readonly waits: number } {
    let [locks, waits] = [0, 0];
    for (const request of this.#sessions.all.get(id)?.requests.values() ?? []) {
      if (request.state === "held") locks++;
      if (request.isAwaited) waits++;
    }
    return { locks, waits };
  }

  get lockCount(): number {
    return this.#lockCount;
  }

  get waiterCount(): number {
    let count = 0;
    for (const id of this.#sessions.all.keys()) count += this.countsOf(id).waits;
    return count;
  }

  who(session: SessionId, request: number, name: string): void {
    this.#read({ session, request }, `inspect lock "${name}"`, () => {
      const state = nameState(this.#mirror.resources, name, WHO_PARTIES_MAX, this.#epochMs);
      const about = { limit: WHO_PARTIES_MAX, epochMs: this.#epochMs };
      const paths = pathHolders(this.#mirror.resources, name, about);
      const described = { type: "described", session, request, state, outside: null } as const;
      return { ...described, ...(paths.length > 0 ? { paths } : {}) };
    });
  }

  explain(session: SessionId, request: number, name: string): void {
    const { resources } = this.#mirror;
    const outside = () => ({ mode: null, holder: undefined });
    this.#read({ session, request }, `explain lock "${name}"`, () => {
      const about = { resources, epochMs: this.#epochMs, namesMax: EXPLAIN_NAMES_MAX, outside };
      const names = explain(name, about);
      return { type: "explained", session, request, names };
    });
  }

  list(session: SessionId, request: number, query: ListQuery): void {
    this.#read({ session, request }, "list locks", () => {
      const page = listNames(this.#mirror.resources, query, this.#epochMs);
      return { type: "listed", session, request, ...page };
    });
  }

  /**
   * Serves a read from the mirror, once the mirror reflects this daemon's writes and the session's earlier
   * commands. A session's reads are served one at a time.
   */
  #read(command: Command, what: string, describe: () => Effect): void {
    const reply = this.#trackCommand(command, what);
    const { caller } = reply;
    const isOver = () => reply.isSent || caller?.isSilent || this.#work.isClosed;
    const answer = async () => {
      while (!isOver() && this.isCongested?.(command.session)) await this.#work.pause(CONGESTION_POLL_MS);
      await this.#work.compute(() => {
        if (!isOver()) this.#respond(reply, describe());
      });
    };
    // A full etcd accepts no new sessions, so their tasks can block indefinitely. Requests that were refused
    // before the session opened wrote nothing, and the read need not wait for them.
    const isUnknown = caller?.stage === "opening" &&
      [...caller.requests.values()].every(({ isAnswered }) => isAnswered);
    const earlier = isUnknown ? undefined : caller?.pending;
    const read = async () => {
      await earlier;
      while (!isOver() && !await this.#probe());
      // The response no longer depends on etcd.
      this.#deadlines.remove(reply);
      if (!caller) return await answer();
      await (caller.reading = caller.reading.then(answer));
      // No response was sent because the client has disconnected.
      if (!reply.isSent) this.#finishReply(reply);
    };
    this.#countUntil(reply, this.#work.run(read()));
  }

  /**
   * Resolves to whether etcd is responding and the mirror reflects this daemon's writes. The read doubles as
   * a probe: if the watched member has stalled, the timeout moves the watch to another member.
   */
  async #isCurrent(): Promise<boolean> {
    try {
      const read = { when: [], then: [get(this.#layout.barrier)], otherwise: [] };
      await this.#sessions.transact(read);
      await this.reached(this.#sessions.writtenRevision);
      if (this.available) return true;
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
    }
    await this.#work.pause(POLL_MS);
    return false;
  }

  watch(watcher: ((happening: LockEvent) => void) | undefined, missed?: () => void): void {
    this.#responses.onEvent = watcher;
    this.#onMissed = watcher && missed;
  }

  /** Handles changes in the cluster. */
  #handleUpdate({ events, touched, hasGap = false }: MirrorUpdate): void {
    if (hasGap) this.#onMissed?.();
    for (const event of events) this.#handleEvent(event);
    if (hasGap) this.#compareWithMirror();
    for (const name of touched) this.#promoteAt(name);
    for (const awaited of this.#awaitedRevisions) {
      if (awaited.revision <= this.#mirror.revision) awaited.resolve();
    }
    this.#options.wake();
  }

  /**
   * After a resync, finds the changes that comparing two listings cannot reveal: requests that both started
   * and ended during the gap, and locks that were converted back to their previous mode.
   */
  #compareWithMirror(): void {
    for (const { requests } of this.#sessions.all.values()) {
      for (const request of [...requests.values()]) {
        const { state, isLeaving, waitCreated, place, key } = request;
        if (state === "pending" || state === "ended" || isLeaving) continue;
        if (this.#mirror.revision < Math.max(waitCreated, place.created)) continue;
        if (this.#mirror.requests.has(key)) this.#finishIfConverted(request);
        else {
          this.#vanished(request);
          this.#deleteKeys(request);
        }
      }
    }
  }

  /** Handles a conversion whose key was deleted without a grant. */
  #onConversionRemoved(known: Conversion): void {
    this.#deadlines.remove(known);
    // The lock's "ended" event follows, and ends the conversion too.
    if (known.request.state === "ended") return;
    this.#responses.publish("gave-up", known.request);
    const conversion = this.#localOf(known.request)?.conversion;
    if (conversion?.request !== known.id || !conversion.isWaiting || conversion.isLeaving) return;
    const message =
      `Cannot convert "${conversion.lock.place.name}": the waiting request was deleted from etcd.`;
    this.#endConversion(conversion, refused(conversion.reply, "CANCELLED", message));
  }

  #handleEvent(event: ClusterEvent): void {
    const begun = event.what === "converting"
      ? event.conversion
      : event.what === "waiting" || event.what === "granted"
      ? event.request
      : undefined;
    if (begun && this.#follower.isFollowing) this.#observedMs.set(begun, this.#now);
    else if (begun) this.#observedMs.delete(begun);
    switch (event.what) {
      case "waiting":
        this.#yields.onWait(event.request);
        this.#scheduleOverdueCleanup(event.request);
        return this.#responses.publish("waiting", event.request);
      case "granted": {
        this.#deadlines.remove(event.request);
        this.#responses.publish("granted", event.request);
        const request = this.#localOf(event.request);
        this.#notifyNewHolder(request);
        return request ? this.#grantIfHeld(request) : this.#releaseUnwanted(event.request);
      }
      case "aged":
        // The maximum hold counts from when the holder was sent the grant, which can be later than when this
        // daemon observed it.
        if (this.#follower.isFollowing) this.#observedMs.set(event.request, this.#now - event.heldMs);
        else this.#observedMs.delete(event.request);
        return;
      case "gave-up":
        return this.#onWaitRemoved(event.request, event.session);
      case "ended":
        return this.#onLockEnded(event);
      case "converting":
        this.#yields.onWait(event.conversion);
        this.#responses.publish("waiting", event.conversion.request);
        return this.#scheduleOverdueCleanup(event.conversion);
      case "converted": {
        if (event.conversion) this.#deadlines.remove(event.conversion);
        this.#responses.publish("converted", event.request);
        const lock = this.#localOf(event.request);
        this.#notifyNewHolder(lock);
        return lock && this.#finishIfConverted(lock);
      }
      case "not-converted":
        return this.#onConversionRemoved(event.conversion);
      case "deadlock":
        return this.#resolveDeadlock(event.waiter, event.cycle);
      case "unsearched":
        return this.#searchLater(event.id);
      case "session": {
        const session = this.#sessions.all.get(event.id);
        const { run, daemon } = event.session.value;
        if (session && run !== this.#options.run) this.#sessions.gone(session, daemon);
        return;
      }
      case "session-gone": {
        const session = this.#sessions.all.get(event.id);
        if (!session) return;
        const isLeft = [...session.requests.values()].some(({ key }) => this.#mirror.requests.has(key));
        this.#sessions.gone(session);
        // If someone deleted only the session key, revoke the lease so that the other keys do not linger.
        return isLeft ? void this.#sessions.end(session, []) : undefined;
      }
      case "time":
        return this.#onClockReading(event.value);
    }
  }

  /**
   * Releases a grant to a local request that has already ended. {@link #deleteKeys} can miss such a grant,
   * because it cannot know which slots were chosen, and needs several transactions for many names.
   */
  #releaseUnwanted({ session: { id }, id: request, wanted, state, places }: LockRequest): void {
    const session = this.#sessions.all.get(id);
    if (!session || state !== "held" || !isCompound(wanted)) return;
    const names = places.map(({ resource }) => resource.name);
    const keys = this.#layout.allKeysOf("h", { ...wanted, names, key: requestId(id, request, wanted.slots) });
    void this.#trackTask(session, this.#deleteStale(session, keys));
  }

  /** Schedules the cleanup of a wait, in case its own daemon fails to withdraw it after the timeout. */
  #scheduleOverdueCleanup(known: Waiter): void {
    const leftMs = this.#waitLeftMs(known);
    if (leftMs !== Infinity) this.#setDue(known, this.#now + leftMs + RESPONSE_TIMEOUT_MS);
  }

  #waitLeftMs(known: Waiter): number {
    const text = this.#mirror.waitOf(known)?.value;
    const value = known instanceof Conversion ? parseConversion(text) : parseRequest(text);
    return value?.waitMs === undefined ? Infinity : Math.max(0, value.waitMs - this.#ageMs(value, known));
  }

  /**
   * Deletes a timed-out wait that its daemon has not withdrawn, because it blocks others. Retries until it is
   * gone.
   */
  async #deleteOverdue(known: Waiter): Promise<void> {
    if (known.state !== "waiting" || this.#work.isClosed) return;
    const { id } = requestOf(known).session;
    const session = this.#mirror.sessions.get(id);
    const wait = this.#mirror.promotionOf(known);
    if (!session || !wait) return;
    const guard = { session: id, epoch: session.epoch, lease: session.lease };
    const request = { ...wait, names: wait.value.names, places: [] };
    const { converts, mode, created } = wait;
    try {
      await this.#sessions.transact(
        converts
          ? this.#transactions.withdrawConversion(guard, request, { key: converts.key, mode })
          : this.#transactions.withdraw(guard, request, created),
      );
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
    }
    if (known.state === "waiting") this.#setDue(known, this.#now + RESPONSE_TIMEOUT_MS);
  }

  /** Handles a wait that ended without a grant. */
  #onWaitRemoved(known: LockRequest, isSessionGone: boolean): void {
    this.#deadlines.remove(known);
    this.#responses.publish("gave-up", known, isSessionGone ? "session" : undefined);
    const request = this.#localOf(known);
    if (request?.state !== "waiting" || request.isLeaving || isSessionGone) return;
    const message = `Cannot lock "${
      withoutSlot(request.place.name)
    }": the waiting request was deleted from etcd.`;
    this.#refuse(request, refused(request.wanted, "CANCELLED", message));
    this.#deleteKeys(request);
  }

  #onLockEnded({ request, reason, why }: ClusterEvent & { readonly what: "ended" }): void {
    // A session that remained only for a minimum hold ends when the hold expires. Report that as a release.
    const { isKept, sinceMs, wanted: { atLeastMs = 0 } } = request;
    const isOver = isKept && this.#now + HOLD_SLACK_MS >= sinceMs + atLeastMs;
    if (reason === undefined || (isOver && reason === "session")) {
      this.#responses.publish("released", request);
    } else this.#responses.publish(reason === "broken" ? "broken" : "lost", request, why ?? reason);
    if (reason !== undefined && reason !== "session") this.#dropOldNote(request);
    const lock = this.#localOf(request);
    // The end of a session is reported separately.
    if (!lock || lock.isLeaving || reason === "session") return;
    if (lock.state === "waiting") {
      // The lock was granted and then ended before this daemon could deliver the grant.
      this.#vanished(lock);
      return this.#deleteKeys(lock);
    }
    if (lock.state !== "held") return;
    const { conversion, wanted: { names, slots } } = lock;
    this.#lose(lock, reason ?? "store", why);
    // A break deletes all keys, but a manual delete may have left others.
    const hasOthers = reason === undefined && (conversion || slots !== undefined || names.length > 1);
    // A higher local token means that a retried acquire recreated the keys after its first attempt was
    // broken.
    if (hasOthers || request.place.token < lock.place.token) this.#deleteKeys(lock);
  }

  /** Tracks a local session's new loss note, and deletes the oldest if there are too many. */
  #dropOldNote({ session: { id }, id: lock, wanted }: LockRequest): void {
    const session = this.#sessions.all.get(id);
    if (!session) return;
    session.notes.push(this.#layout.note(requestId(id, lock, wanted.slots)));
    const notesMax = Math.max(NOTES_MIN, this.#options.limits.lossesPerSessionMax);
    if (session.notes.length > notesMax) this.#deleteLater(session, session.notes.splice(0, 1));
  }

  /** Runs a session's deferred deadlock searches in the background, within the work budget. */
  #searchLater(id: SessionId): void {
    const session = this.#sessions.all.get(id);
    const next = () => {
      const isHere = this.#sessions.all.get(id) === session && !this.#work.isClosed;
      return isHere ? this.#mirror.unsearched.get(id)?.values().next().value : undefined;
    };
    if (!session || this.#searching.has(session) || !next()) return;
    const searchNext = () => {
      const waiter = next();
      const cycle = waiter && this.#mirror.search(waiter, (other) => this.#isWithdrawing(other));
      if (cycle) this.#resolveDeadlock(waiter, cycle);
    };
    const search = async () => {
      while (next()) await this.#work.compute(searchNext);
      this.#searching.delete(session);
    };
    this.#searching.add(session);
    void this.#work.run(search());
  }

  /** Withdraws a deadlock victim, if this daemon serves its session. */
  #resolveDeadlock(waiter: Waiter, cycle: Cycle): void {
    const request = this.#localOf(requestOf(waiter));
    if (!request) return;
    this.#responses.deadlocked(waiter, cycle);
    const refusal = this.#lastEffect as Refused;
    // If the mirror is behind, the victim may already have ended, and the lock may have a newer conversion.
    const { state, conversion } = request;
    if (waiter instanceof Conversion) {
      if (conversion?.request === waiter.id) void this.#withdrawConversion(conversion, refusal);
    } else if (state !== "held") this.#withdraw(request, refusal, { acceptsGrant: true });
  }

  resendYieldNotices(id: SessionId): void {
    const locks = this.#mirror.sessions.get(id)?.locks.requests.values();
    this.#yields.onHold(locks);
  }

  /**
   * Sends yield notices for a newly granted or converted lock. Called both when the response is sent and when
   * the mirror shows the change. Only the later call has an effect.
   */
  #notifyNewHolder(lock: LocalRequest | undefined): void {
    if (!lock?.wanted.yieldNotice || lock.state !== "held") return;
    const { key, mode, place: { token, created } } = lock;
    const known = this.#mirror.requests.get(key);
    // A token that differs from the create revision indicates a downgrade, which blocks no new waiters.
    if (known?.place.token !== token || known.place.mode !== mode || token !== created) return;
    this.#yields.onHold([known]);
  }

  /** Returns the local counterpart of a mirrored request, or undefined if another daemon serves it. */
  #localOf({ session: { id }, id: request }: LockRequest): LocalRequest | undefined {
    return this.#find(id, request);
  }

  /** Returns the waiters that can be granted in the same transaction that releases `lock`. */
  #promotionsAfter(lock: LocalRequest): Promotion[] {
    const known = this.#mirror.requests.get(lock.key);
    // The mirror is behind, so leave the promotions to the waiters' own daemons.
    if (known?.state !== "held") return [];
    const found = new Map<Waiter, Promotion>();
    let operations = 0;
    for (const { resource: own, mode } of known.wanted.slots ? [known.place] : known.places) {
      const resource = own.slot === 0 ? own : this.#mirror.resources.get(withoutSlot(own.name));
      if (!resource || (resource.waiting === 0 && resource.conversions.size === 0)) continue;
      // At least two holders remain in this mode, so nobody is unblocked, even if one of them is converting.
      if (resource.countOf(mode) > 2 && !known.conversion) continue;
      for (const waiter of grantable(resource, known)) {
        const promotion = found.has(waiter) || this.#isWithdrawing(waiter)
          ? undefined
          : this.#mirror.promotionOf(waiter, known);
        // Skip expired waits. A partitioned daemon may already have reported the timeout to the client.
        if (!promotion || this.#waitLeftMs(waiter) === 0) continue;
        operations += promotion.names.length + promotion.value.names.length + 1;
        if (operations > PROMOTION_OPERATIONS_MAX) return [...found.values()];
        found.set(waiter, promotion);
      }
    }
    return [...found.values()];
  }

  /** Promotes this daemon's unblocked waiters on a name, where no release transaction has done so. */
  #promoteAt(name: string): void {
    const resource = this.#mirror.resources.get(name);
    if (!resource) return;
    for (const waiter of grantable(resource)) {
      const session = this.#sessions.all.get(requestOf(waiter).session.id);
      if (session?.stage !== "active" || this.#isWithdrawing(waiter)) continue;
      if (this.#promotions >= PROMOTIONS_MAX) return void this.#unpromoted.add(name);
      let promotion = this.#mirror.promotionOf(waiter);
      const mark = promotion && `${promotion.key} ${promotion.created}`;
      if (mark === undefined || session.promoting.has(mark)) continue;
      session.promoting.add(mark);
      const promote = async () => {
        for (let attempt = 0; promotion && session.stage === "active" && !this.#work.isClosed; attempt++) {
          const isDone = await this.#promote(promotion, session);
          this.#promoteSkipped();
          if (isDone) break;
          // Give the mirror time to receive the change that made the promotion fail.
          await this.#work.backoff(attempt);
          // An any-of request may now be grantable on a different name.
          const isFirst = waitEntriesOf(waiter).some(({ resource }) =>
            grantable(resource).some((one) => one === waiter)
          );
          promotion = isFirst ? this.#mirror.promotionOf(waiter) : undefined;
        }
        session.promoting.delete(mark);
      };
      void this.#work.run(promote());
    }
  }

  #promoteSkipped(): void {
    for (const name of this.#unpromoted) {
      if (this.#promotions >= PROMOTIONS_MAX) return;
      this.#unpromoted.delete(name);
      this.#promoteAt(name);
    }
  }

  /** Tries to grant a wait. Resolves to false if the promotion should be retried. */
  async #promote(promotion: Promotion, session: EtcdSession): Promise<boolean> {
    this.#promotions++;
    try {
      const build = (guard: Guard) => {
        const { converts, key } = promotion;
        const lock = converts && session.requests.get(splitId(key).request);
        // Use the local lock value. With frequent renewals, the mirror's copy could be stale on every
        // attempt.
        const present = lock &&
          { ...this.#currentValue(lock), converts: { ...converts, modified: undefined } };
        return this.#transactions.promote(guard, { ...promotion, ...present }, this.#moment);
      };
      const outcome = await this.#sessions.execute(session, build);
      // Wait for the mirror, which would otherwise offer the same waiter for promotion again.
      if (outcome?.succeeded) await this.reached(outcome.revision);
      return outcome?.succeeded ?? true;
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      return false;
    } finally {
      this.#promotions--;
    }
  }

  /** Whether a wait is about to be withdrawn, as a deadlock victim or after a cancel or timeout. */
  #isWithdrawing(waiter: Waiter): boolean {
    const { session, id } = requestOf(waiter);
    const request = this.#sessions.all.get(session.id)?.requests.get(id);
    const { isLeaving = false } = (waiter instanceof Conversion ? request?.conversion : request) ?? {};
    return isLeaving || this.#mirror.victims.has(waiter);
  }

  /** Whether the watch is up and etcd accepts our user. An open watch survives the loss of permissions. */
  get available(): boolean {
    return this.#follower.isFollowing && !this.#sessions.denied;
  }

  get trouble(): string | undefined {
    const { denied, noSpace } = this.#sessions;
    return denied?.message ?? (noSpace && "etcd rejected the last write because its database is full");
  }

  get nextDueMs(): number {
    if (this.#isYielding) return this.#sessions.nextDueMs;
    const silentMs = this.#undecided.size > 0 ? this.#unresponsiveAtMs : Infinity;
    return Math.min(this.#sessions.nextDueMs, this.#deadlines.nextMs(), silentMs);
  }

  tick(now: number): void {
    this.#sessions.tick(now);
    if (this.#isYielding) return;
    if (now >= this.#unresponsiveAtMs) { for (const request of this.#undecided) this.#setDue(request, now); }
    const clock = runningOf(this.#options.clock);
    const endMs = clock.now() + WORK_BUDGET_MS;
    for (let due = this.#deadlines.takeDue(now); due; due = this.#deadlines.takeDue(now)) {
      if (due instanceof LockRequest || due instanceof Conversion) {
        void this.#work.run(this.#overdueCalls.run(() => this.#deleteOverdue(due)));
      } else if ("what" in due) this.#replyDue(due, now);
      else if ("lock" in due) this.#conversionDue(due, now);
      else if (due.state === "held") this.#lockDue(due, now);
      else this.#waitDue(due, now);
      if (clock.now() >= endMs) return void this.#work.run(this.#yield());
    }
  }

  /** Returning from {@link tick} is not enough to yield: every effect causes another tick in a microtask. */
  async #yield(): Promise<void> {
    this.#isYielding = true;
    await this.#work.pause(0);
    this.#isYielding = false;
    this.#options.wake();
  }

  /** The time at which etcd is considered unresponsive, unless a response arrives first. */
  get #unresponsiveAtMs(): number {
    return this.#sessions.lastResponseMs + RESPONSE_SLACK_MS;
  }

  /**
   * Times out a command. A command on a lock gets an extension while etcd is responding and the session still
   * has queued calls. Otherwise a burst of thousands of renewals would each fail just before completing.
   */
  #replyDue(reply: Reply, now: number): void {
    const { caller, lock, isConvert, what, arrivedMs } = reply;
    const untilMs = Math.min(this.#unresponsiveAtMs, arrivedMs + QUEUED_MS_MAX);
    const mayWait = caller && lock !== undefined && !isConvert && now < untilMs;
    if (!mayWait || caller.queuedCalls === 0) {
      return this.#respond(reply, unavailable(reply, what, this.#sessions.refusal));
    }
    reply.dueMs = now + RESPONSE_SLACK_MS;
    this.#deadlines.add(reply);
  }

  /** Handles an acquire's wait timeout or response deadline. */
  #waitDue(request: LocalRequest, now: number): void {
    const { state, wanted, waitEndsMs, isLeaving } = request;
    if (state === "waiting" && !isLeaving) {
      // A request that was never queued already has its lock keys, and was waiting for a lease renewal.
      const refusal = request.waitCreated === 0
        ? unavailable(wanted, `lock ${describeRequest(request)}`, this.#sessions.refusal)
        : this.#blocked(request, "TIMEOUT");
      return this.#withdraw(request, refusal, { acceptsGrant: true });
    }
    if (!isLeaving && this.#extendDeadline(request, wanted.waitMs, now)) return;
    // Report TIMEOUT only if there are known blockers and the mirror is current. Otherwise the cause is that
    // etcd is not responding or is rejecting the new session.
    const isOver = wanted.waitMs > 0 && now >= waitEndsMs && this.available;
    const timeout = isOver ? this.#blocked(request, "TIMEOUT") : undefined;
    const refusal = isLeaving && request.refusal
      ? request.refusal
      : timeout?.blockedBy?.length
      ? timeout
      : now < this.#unresponsiveAtMs && this.available && !this.#sessions.noSpace
      ? storeBusy(wanted, `lock ${describeRequest(request)}`)
      : unavailable(
        wanted,
        `lock ${describeRequest(request)}`,
        this.#sessions.refusal ?? this.#sessions.noSpace,
      );
    this.#respondToAcquire(request, refusal);
    if (isLeaving) return;
    this.#withdraw(request, refusal, { acceptsGrant: false });
    if (!this.available) this.#sessions.abandon(request.session, now);
  }

  /** Handles a conversion's wait timeout or response deadline. */
  #conversionDue(conversion: LocalConversion, now: number): void {
    const { lock, mode, reply, waitMs, isWaiting, isLeaving, refusal } = conversion;
    if (isWaiting && !isLeaving) {
      return void this.#withdrawConversion(conversion, this.#blockedConversion(conversion, "TIMEOUT"));
    }
    if (!isLeaving && this.#extendDeadline(conversion, waitMs, now)) return;
    // The lock may have either mode in etcd. Report the weaker mode, and apply it once etcd responds. Neither
    // PR nor CW is weaker than the other, so a conversion between them must wait for etcd.
    if (covers(lock.mode, mode)) this.#respondConverted(lock, reply, mode);
    else if (covers(mode, lock.mode)) {
      // A waiting conversion lacks a stored refusal only while its lock is being released.
      const own = () =>
        isWaiting
          ? this.#blockedConversion(conversion, "TIMEOUT")
          : unavailable(reply, reply.what, this.#sessions.refusal);
      this.#respond(reply, refusal ?? own());
    }
  }

  /**
   * Extends a pending request's deadline, even with `wait: 0`, as long as etcd is responding to other calls.
   * Returns false if the request must get its response now.
   */
  #extendDeadline(request: LocalRequest | LocalConversion, waitMs: number, now: number): boolean {
    const endMs = request.waitEndsMs + (waitMs === 0 ? RESPONSE_TIMEOUT_MS : RESPONSE_SLACK_MS);
    if (now >= Math.min(endMs, this.#unresponsiveAtMs)) return false;
    this.#setDue(request, endMs);
    this.#undecided.add(request);
    return true;
  }

  /** Expires a lock, or warns the holder that it is about to expire. */
  #lockDue(lock: LocalRequest, now: number): void {
    // A release is already in progress.
    if (lock.isLeaving) return;
    this.#expiry.onDue(lock, now);
  }

  /**
   * Refuses all waiters, except in sessions with a grace period. Those stay queued, because the session can
   * be resumed on another daemon.
   */
  drain(_now?: number, stays?: (session: SessionId) => boolean): void {
    const message = "The server is shutting down. Retry, or use another server.";
    for (const session of this.#sessions.all.values()) {
      if (session.terms.graceMs > 0 || stays?.(session.id)) continue;
      for (const reply of queuedConvertsOf(session)) {
        this.#respond(reply, refused(reply, "DRAINING", message));
      }
      for (const request of session.requests.values()) {
        const { conversion, state, isLeaving, wanted } = request;
        if (conversion && !conversion.isLeaving) {
          void this.#withdrawConversion(conversion, refused(conversion.reply, "DRAINING", message));
        }
        if (state === "held" || isLeaving) continue;
        this.#withdraw(request, refused(wanted, "DRAINING", message), { acceptsGrant: false });
      }
    }
  }

  /** Does nothing, because etcd has persisted every change before its effect is emitted. */
  commit(): void {}

  settled(): Promise<void> {
    return this.#work.settled();
  }

  /** Whether no task is running. */
  get isIdle(): boolean {
    return this.#work.isIdle;
  }

  close(): Promise<void> {
    if (this.#work.isClosed) return Promise.resolve();
    this.#work.close();
    this.#follower.close();
    this.#sessions.close();
    this.#options.calls.close();
    return Promise.resolve();
  }

  /** The newest revision of this daemon's own writes. */
  get writtenRevision(): number {
    return this.#sessions.writtenRevision;
  }

  /** Waits up to `ms` for the mirror to reach a revision. Resolves to false on timeout. */
  async reached(revision: number, ms = RESPONSE_TIMEOUT_MS): Promise<boolean> {
    if (this.#mirror.revision >= revision) return true;
    const { promise, resolve } = Promise.withResolvers<void>();
    const awaited = { revision, resolve };
    this.#awaitedRevisions.add(awaited);
    await Promise.race([promise, this.#work.pause(ms)]);
    this.#awaitedRevisions.delete(awaited);
    return this.#mirror.revision >= revision;
  }

  #emit(effect: StoreEffect): void {
    this.#options.emit(effect);
    this.#options.wake();
  }

  /** Registers a command that must get a response by a deadline, even if etcd is unresponsive. */
  #trackCommand(
    { session, request }: Command,
    what: string,
    {
      waitMs = Infinity,
      asker: caller = this.#sessions.all.get(session),
      lock = undefined as Reply["lock"],
      isConvert = false,
    } = {},
  ): Reply {
    const arrivedMs = this.#now;
    const reply: Reply = {
      session,
      request,
      caller,
      what,
      lock,
      isConvert,
      arrivedMs,
      isSent: false,
      dueMs: arrivedMs + Math.min(RESPONSE_TIMEOUT_MS, waitMs + RESPONSE_SLACK_MS),
      heapIndex: -1,
    };
    this.#deadlines.add(reply);
    this.#addOutstanding(caller, reply);
    return reply;
  }

  /** Sends the response to a command, at most once. */
  #respond(reply: Reply, effect: Effect): void {
    if (reply.isSent) return;
    this.#finishReply(reply);
    if (!reply.caller?.isSilent) this.#emit(effect);
  }

  /**
   * Responds to a command that released locks. After a timeout, emits the effect only for metrics and traces.
   */
  #respondReleased(reply: Reply, effect: Extract<Effect, Command>): void {
    if (!reply.isSent) this.#respond(reply, effect);
    else if (!reply.caller?.isSilent) this.#emit({ ...effect, request: INTERNAL_REQUEST_ID });
  }

  #finishReply(reply: Reply): void {
    reply.isSent = true;
    this.#deadlines.remove(reply);
    if (reply.hasTask) this.#unqueue(reply.caller, reply);
    else this.#removeOutstanding(reply.caller, reply);
  }

  /** Keeps a command counted as outstanding until its task finishes, because the task is what uses memory. */
  #countUntil(reply: Reply, task: Promise<unknown>): void {
    reply.hasTask = true;
    void task.then(() => {
      reply.hasTask = false;
      if (reply.isSent) this.#removeOutstanding(reply.caller, reply);
    });
  }

  #unqueue(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session || !("what" in command && command.isConvert)) return;
    removeFrom(session.queuedConverts.byId, command.request, command);
    removeFrom(session.queuedConverts.byLock, command.lock, command);
  }

  /** Counts a command as outstanding, for backpressure. */
  #addOutstanding(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session) return;
    session.unanswered.add(command);
    this.#unanswered.add(session.account, 1);
    if (!("what" in command && command.isConvert)) return;
    addTo(session.queuedConverts.byId, command.request, command);
    addTo(session.queuedConverts.byLock, command.lock, command);
  }

  /** Stops counting a command as outstanding, because it has a response or is now waiting for a lock. */
  #removeOutstanding(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session?.unanswered.delete(command)) return;
    this.#unqueue(session, command);
    this.#unanswered.add(session.account, -1);
    if (session.unanswered.size > 0) return;
    session.backlog?.resolve();
    session.backlog = undefined;
  }

  backlogOf(id: SessionId): Promise<void> | undefined {
    const session = this.#sessions.all.get(id);
    if (session?.deferred) return session.deferred;
    if (!session || session.unanswered.size === 0) return undefined;
    // Backpressure waits only for this session's responses, never for other sessions of the account.
    if (this.#unanswered.refusal(session.account)) session.backlog ??= Promise.withResolvers<void>();
    return session.backlog?.promise;
  }

  #setDue(request: LocalRequest | LocalConversion | Waiter, dueMs: number): void {
    this.#deadlines.remove(request);
    this.#undecided.delete(request);
    request.dueMs = dueMs;
    if (dueMs !== Infinity) this.#deadlines.add(request);
  }

  /**
   * Sets the response deadline of a request being withdrawn, without extending an earlier deadline [I-17].
   */
  #setResponseDeadline(request: LocalRequest | LocalConversion): void {
    const now = this.#now;
    // The wait timeout does not count as a response deadline.
    const hasDeadline = request.dueMs > now && request.dueMs !== request.waitEndsMs;
    this.#setDue(request, Math.min(now + RESPONSE_SLACK_MS, hasDeadline ? request.dueMs : Infinity));
  }

  #resetExpiry(lock: LocalRequest, now = this.#now): void {
    this.#setDue(lock, Infinity);
    this.#expiry.restart(lock, now);
  }

  get #now(): number {
    return this.#options.clock.now();
  }

  /** The wall clock at monotonic zero, for displaying times. */
  get #epochMs(): number {
    return epochMsOf(this.#options.clock);
  }

  /** The current time, in the format stored in etcd. */
  get #moment(): Timestamp {
    return this.#momentAt(this.#now);
  }

  #momentAt(ms: number): Timestamp {
    return { ...this.#stamp(ms), sinceMs: Math.round(this.#epochMs + ms) };
  }

  /** Converts a timestamp stored by any daemon to this daemon's monotonic clock. */
  #monotonic({ clock, atMs, sinceMs }: Timestamp): number {
    const zeroMs = this.#clocks.get(clock);
    return zeroMs === undefined ? sinceMs - this.#epochMs : atMs - zeroMs;
  }

  /** Converts a local monotonic time to a timestamp that other daemons can interpret. */
  #stamp(ms: number): MonotonicStamp {
    const { clock, zeroMs } = this.#options.host;
    return { clock, atMs: Math.round(zeroMs + ms) };
  }

  /**
   * Returns the age of a timestamp. If its host has not published a clock reading since this daemon started,
   * returns 0 so that nothing expires early.
   */
  #ageMs({ clock, atMs }: MonotonicStamp, known: Waiter): number {
    const observedMs = this.#observedMs.get(known);
    if (observedMs !== undefined) return this.#now - observedMs;
    const zeroMs = this.#clocks.get(clock);
    return zeroMs === undefined ? 0 : Math.max(0, zeroMs + this.#now - atMs);
  }

  /** Publishes this host's clock reading. If `asks` is set, the other daemons respond with theirs. */
  async #publishClock(asks: boolean): Promise<void> {
    for (let attempt = 0; !this.#work.isClosed; attempt++) {
      const time: ClockReading = { ...this.#stamp(this.#now), asks };
      const write = put(this.#layout.barrier, JSON.stringify(time));
      try {
        await this.#sessions.transact({ when: [], then: [write], otherwise: [] });
        return;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        // Give up if the database is full. No timestamps that need this reading can be written either.
        if (!error.isTransient) return;
        await this.#work.backoff(attempt);
      }
    }
  }

  #onClockReading({ clock, atMs, asks }: ClockReading): void {
    if (clock === this.#options.host.clock) return;
    const isNew = !this.#clocks.has(clock);
    this.#clocks.set(clock, atMs - this.#now);
    if (isNew) this.#mirror.recomputeTimes();
    if (asks) void this.#work.run(this.#publishClock(false));
  }
}
