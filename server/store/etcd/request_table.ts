/**
 * This daemon's requests. Every request is added, granted, refused and ended here, which keeps the counts,
 * deadlines and responses consistent with its state.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { LossReason } from "../../../client/protocol/messages.ts";
import { assert } from "../../runtime/assert.ts";
import { Quotas } from "../../runtime/quotas.ts";
import type { Acquire, Effect, LockCommand, SessionId } from "../../lock/commands.ts";
import type { Expiry } from "../../lock/expiry.ts";
import { Conversion, type LockRequest, requestOf, type Waiter } from "../../lock/request.ts";
import { refuseLock, refuseQueues, refuseWaits } from "../../lock/responses.ts";
import { withoutSlot } from "../../lock/slots.ts";
import type { YieldNotices } from "../../lock/yield_notices.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { granted, notHeld, refused, unavailable } from "./describe.ts";
import type { Mirror } from "./mirror.ts";
import type { Replies } from "./replies.ts";
import {
  type EtcdSession,
  type LocalConversion,
  LocalRequest,
  type Reply,
  type RequestState,
} from "./requests.ts";
import { SendOrder } from "./send_order.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Timeouts } from "./timeouts.ts";

/** Options of {@link RequestTable.withLock}. */
interface LockCommandOptions {
  /** Whether later acquires of the same names wait for this command. */
  readonly isOrdered?: boolean;
  /** The command's wait timeout. */
  readonly waitMs?: number;
  /** Whether to execute the command even if it timed out while queued. */
  readonly runsAfterTimeout?: boolean;
  readonly isConvert?: boolean;
  /** Runs first if etcd has yet to apply a downgrade that was already reported to the client. */
  readonly completeDowngrade?: (conversion: LocalConversion) => Promise<void>;
}

/** Owns each session's `requests`, the lock count and quotas, and the order in which tasks run. */
export class RequestTable {
  readonly order = new SendOrder();
  #lockCount = 0;
  /** Counts the names that each account holds or waits for. */
  readonly #used: Quotas;
  readonly #limits: Core["limits"];
  readonly #emit: Core["emit"];
  readonly #work: BackgroundWork;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #expiry: Expiry<LocalRequest>;
  readonly #yields: YieldNotices;
  readonly #replies: Replies;

  constructor(core: Core, parts: { expiry: Expiry<LocalRequest>; yields: YieldNotices; replies: Replies }) {
    this.#limits = core.limits;
    this.#emit = core.emit;
    this.#work = core.work;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#expiry = parts.expiry;
    this.#yields = parts.yields;
    this.#replies = parts.replies;
    this.#used = new Quotas("locksMax", core.limits.locksMax ?? Infinity);
  }

  get lockCount(): number {
    return this.#lockCount;
  }

  /** Looks up a request, first suspending its session if lease validity has run out. */
  find(id: SessionId, request: number): LocalRequest | undefined {
    const session = this.#sessions.all.get(id);
    if (session) this.#sessions.check(session, this.#time.now);
    return session?.requests.get(request);
  }

  /** Returns the local counterpart of a mirrored request, or undefined if another daemon serves it. */
  localOf({ session: { id }, id: request }: LockRequest): LocalRequest | undefined {
    return this.find(id, request);
  }

  /** Whether a wait is about to be withdrawn, as a deadlock victim or after a cancel or timeout. */
  isWithdrawing(waiter: Waiter): boolean {
    const { session, id } = requestOf(waiter);
    const request = this.#sessions.all.get(session.id)?.requests.get(id);
    const { isLeaving = false } = (waiter instanceof Conversion ? request?.conversion : request) ?? {};
    return isLeaving || this.#mirror.victims.has(waiter);
  }

  /** Returns a fault if a new request would exceed its session's limit or its account's quota. */
  refuseLock(session: EtcdSession, wanted: Acquire): Fault | undefined {
    return refuseLock(session, wanted, this.#limits, this.#used);
  }

  /**
   * Returns a fault if waiting for `count` more names would exceed the session's wait limit, or the queue
   * limits of `names`. Pending requests with ids below `request` count as waiting.
   */
  refuseWait(session: EtcdSession, { names, count, request }: {
    readonly names: readonly string[];
    readonly count: number;
    readonly request: number;
  }): Fault | undefined {
    const [mirror, limits] = [this.#mirror, this.#limits];
    // Counting takes linear time, so skip it for sessions that cannot be at the limit.
    const hasMany = session.names + session.requests.size >= limits.waitersPerSessionMax;
    const waiting = hasMany ? session.countWaits(request) : 0;
    const account = mirror.sessions.get(session.id)?.locks.account ?? session.account;
    return refuseWaits({ waiting }, { subject: "Cannot wait", limits, names: count }) ??
      refuseQueues(names.flatMap((name) => mirror.resources.get(name) ?? []), account, limits);
  }

  /** Adds a new request, or one that was taken over from another daemon in the given state. */
  add(session: EtcdSession, wanted: Acquire, now: number, state: RequestState): LocalRequest {
    assert(!session.requests.has(wanted.request), "a request id is in use only once");
    const request = new LocalRequest(session, wanted, now, state);
    session.requests.set(request.id, request);
    session.names += wanted.names.length;
    // New requests were already checked, so only those that were taken over can exceed the quota.
    this.#used.forceAdd(session.account, wanted.names.length);
    if (request.isHeld) this.#lockCount++;
    return request;
  }

  /** Delivers the grant for a request whose lock keys exist. */
  grant(request: LocalRequest): void {
    assert(request.session.stage === "active", "only a session with a valid lease is granted a lock");
    assert(request.place.token > 0, "a grant has a fencing token");
    request.enter({ is: "held" });
    this.#lockCount++;
    request.sinceMs = this.#time.now;
    this.#expiry.restart(request, this.#time.now);
    this.#respondToAcquire(request, granted(request, this.#time.epochMs));
    this.notifyNewHolder(request);
  }

  /** Copies the tokens and values of a lock from the mirror. */
  copyGrant(request: LocalRequest, known: LockRequest): void {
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

  /**
   * Sends yield notices for a newly granted or converted lock. Called both when the response is sent and when
   * the mirror shows the change. Only the later call has an effect.
   */
  notifyNewHolder(lock: LocalRequest | undefined): void {
    if (!lock?.wanted.yieldNotice || !lock.isHeld) return;
    const { key, mode, place: { token, created } } = lock;
    const known = this.#mirror.requests.get(key);
    // A token that differs from the create revision indicates a downgrade, which blocks no new waiters.
    if (known?.place.token !== token || known.place.mode !== mode || token !== created) return;
    this.#yields.onHold([known]);
  }

  /** Ends a request that was not granted, and sends the refusal unless the client already has one. */
  refuse(request: LocalRequest, refusal: Effect): void {
    const { isHeld, needsResponse } = request;
    assert(!isHeld, "a granted request is never refused");
    this.end(request);
    if (needsResponse) this.#respondToAcquire(request, refusal);
  }

  /** Sends the refusal of a request that is being withdrawn, without waiting for etcd any longer. */
  refuseEarly(request: LocalRequest): void {
    const { state, session } = request;
    assert(state.is === "withdrawing", "only a request that is being withdrawn is refused before it ends");
    request.enter({ is: "refused", progress: state.progress, refusal: state.refusal });
    session.refusedCount++;
    this.#timeouts.set(request, Infinity);
    this.#respondToAcquire(request, state.refusal);
  }

  #respondToAcquire(request: LocalRequest, effect: Effect): void {
    this.#replies.removeOutstanding(request.session, request);
    if (!request.session.isSilent) this.#emit(effect);
  }

  /** Handles a request that is missing from the mirror although the mirror has passed its create revision. */
  vanished(request: LocalRequest): void {
    const note = this.#mirror.note(request.key);
    if (request.isHeld) return this.lose(request, note?.reason ?? "store", note?.why);
    const message = `Lock "${
      withoutSlot(request.place.name)
    }" was lost before the grant could be delivered. Retry the request.`;
    this.refuse(request, refused(request.wanted, "CANCELLED", message));
  }

  /** Ends a lock that was not released, and notifies the holder of the loss. */
  lose(lock: LocalRequest, reason: LossReason, why?: string): void {
    const { session, id, place: { name, token } } = lock;
    assert(lock.isHeld, "only a held lock is lost");
    this.end(lock);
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
  end(request: LocalRequest): void {
    const { state, session, id, wanted, place: { name }, conversion } = request;
    if (state.is === "ended") return;
    if (request.isHeld) this.#lockCount--;
    if (state.is === "refused") session.refusedCount--;
    request.enter({ is: "ended" });
    this.#timeouts.set(request, Infinity);
    this.#replies.removeOutstanding(session, request);
    // The request no longer counts towards any limit, so leaving it queued would allow unbounded growth.
    if (request.sending) this.order.leave(request.sending);
    assert(session.requests.delete(id), "a request belongs to its session until it ends");
    session.names -= wanted.names.length;
    this.#used.add(session.account, -wanted.names.length);
    if (!conversion) return;
    session.converting.delete(conversion.request);
    this.#timeouts.set(conversion, Infinity);
    const message = `Cannot convert "${name}": lock ${id} is no longer held.`;
    this.#replies.respond(conversion.reply, refused(conversion.reply, "NOT_HELD", message));
  }

  endAll({ requests }: EtcdSession): void {
    for (const request of [...requests.values()]) this.end(request);
  }

  /** Runs a command on a lock, after all earlier commands on that lock. */
  withLock(
    command: LockCommand,
    verb: string,
    work: (lock: LocalRequest, reply: Reply) => Promise<void> | void,
    { isOrdered = false, waitMs = Infinity, runsAfterTimeout, isConvert = false, completeDowngrade }:
      LockCommandOptions = {},
  ): void {
    const lock = this.find(command.session, command.lock);
    const what = lock ? `${verb} lock "${withoutSlot(lock.place.name)}"` : `${verb} lock ${command.lock}`;
    // The session layer learns of a minimum hold from the grant, so a command sent before the grant would
    // bypass the hold [P-30].
    const isEarly = !lock?.isHeld && lock?.wanted.atLeastMs !== undefined;
    if (!lock || isEarly) return this.#emit(notHeld(command, what));
    const reply = this.#replies.track(command, what, { waitMs, lock: command.lock, isConvert });
    const task = this.queue(lock, async () => {
      try {
        if (completeDowngrade && !reply.isSent && lock.reportedMode !== lock.mode) {
          await completeDowngrade(lock.conversion!);
        }
        if (reply.isSent && !runsAfterTimeout) return;
        if (!lock.isHeld) return this.#replies.respond(reply, notHeld(command, what));
        await work(lock, reply);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        this.#replies.respond(reply, unavailable(command, what, error));
      }
    }, { isOrdered });
    this.#replies.countUntil(reply, task);
  }

  /** Runs a task after all earlier tasks of the same request. */
  queue(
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
    if (sending) this.order.join(sending);
    const task = request.pending.then(work).finally(() => sending && this.order.leave(sending));
    return request.pending = this.trackTask(request.session, task);
  }

  /** Adds a task to `session.pending`, so that the session's later reads wait for it. */
  trackTask(session: EtcdSession, work: Promise<void>): Promise<void> {
    const done = this.#work.run(work);
    session.pending = session.pending.then(() => done);
    return done;
  }
}
