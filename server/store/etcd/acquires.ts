/**
 * Takes a request from its arrival to its grant or refusal. `requests.ts` describes the states.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { assert } from "../../runtime/assert.ts";
import type { Acquire, Effect, Refused } from "../../lock/commands.ts";
import { modeAt } from "../../lock/paths.ts";
import { LockRequest, QueueEntry, Resource, SessionLocks } from "../../lock/request.ts";
import { describeRequest, refuseRepeat } from "../../lock/responses.ts";
import { firstUncontestedSlot, freeSlots, refuseSlots, slotName, slotNames } from "../../lock/slots.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault, type Outcome } from "./calls.ts";
import { type Cleanup, DELETES_MAX } from "./cleanup.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { granted, refusalFrom, refused, storeBusy, tooLarge, unavailable } from "./describe.ts";
import { grantedValue, parseBlock, requestValue } from "./entries.ts";
import { mayHaveLiveWriter, type Mirror } from "./mirror.ts";
import { MIRROR_WAIT_MS, type MirrorSync } from "./mirror_sync.ts";
import type { Replies } from "./replies.ts";
import type { RequestTable } from "./request_table.ts";
import type { LocalRequest, Progress } from "./requests.ts";
import { type EtcdSessions, RESPONSE_TIMEOUT_MS } from "./sessions.ts";
import { RESPONSE_SLACK_MS, type Timeouts } from "./timeouts.ts";
import type { Guard, Transactions } from "./transactions.ts";

/** Owns the requests that have not been granted yet. */
export class Acquires {
  readonly #emit: Core["emit"];
  readonly #work: BackgroundWork;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #replies: Replies;
  readonly #requests: RequestTable;
  readonly #cleanup: Cleanup;

  constructor(core: Core, parts: { replies: Replies; requests: RequestTable; cleanup: Cleanup }) {
    this.#emit = core.emit;
    this.#work = core.work;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#replies = parts.replies;
    this.#requests = parts.requests;
    this.#cleanup = parts.cleanup;
  }

  /** Requests a lock, which is granted, queued or refused. */
  acquire(wanted: Acquire, now: number): void {
    const { session: id, request: number } = wanted;
    const session = this.#sessions.all.get(id);
    if (!session) {
      return this.#emit(
        refused(wanted, "SESSION_GONE", "Cannot lock: the session has ended. Open a new session."),
      );
    }
    this.#sessions.check(session, now);
    // The check may have handed the session over, in which case the client retries on another daemon.
    if (session.stage === "over") return;
    const found = session.requests.get(number);
    const known = found?.isHeld && found.state.is !== "held" ? undefined : found;
    const converts = session.converting.has(number);
    const wasUsed = number <= session.highestId || converts || session.restoredIds.has(number) ||
      this.#mirror.sessions.get(id)?.ended.has(number);
    const refusal = wasUsed
      ? refuseRepeat(wanted, known, { isConversionId: converts })
      : this.#requests.refuseLock(session, wanted);
    session.highestId = Math.max(session.highestId, number);
    if (refusal) return this.#emit(refused(wanted, refusal.code, refusal.message));
    if (known) this.#repeatResponse(known);
    else this.#begin(this.#requests.add(session, wanted, now, { is: "unsent" }));
  }

  /** Handles a retry, whose client has missed any response that was already sent. */
  #repeatResponse(request: LocalRequest): void {
    const { state } = request;
    if (state.is === "refused") this.#emit(state.refusal);
    if (state.is !== "held") return;
    this.#emit(granted(request, this.#time.epochMs));
    // Repeat the yield notices: the client ignored any that arrived before it knew of the lock.
    this.#requests.notifyNewHolder(request);
  }

  /** Sends a new request, after this daemon's earlier conflicting transactions. */
  #begin(request: LocalRequest): void {
    const { session, arrivedMs, wanted, wanted: { mode, waitMs } } = request;
    this.#timeouts.set(request, arrivedMs + Math.min(RESPONSE_TIMEOUT_MS, waitMs + RESPONSE_SLACK_MS));
    // Requests that may wait are bounded by the wait limits instead.
    if (waitMs === 0) this.#replies.addOutstanding(session, request);
    // Requests that will wait are ordered as if exclusive, so that they queue in arrival order even if
    // compatible.
    const willWait = waitMs > 0 && this.#freeNames(request).length < request.enough;
    const sending = { names: request.names, mode: willWait ? "EX" : mode, paths: wanted.paths } as const;
    const ready = this.#requests.order.enter(sending);
    this.#sessions.begin(session);
    request.pending = Promise.resolve(ready);
    if (ready) request.sending = sending;
    void this.#requests.queue(request, async () => {
      request.sending = undefined;
      try {
        // Return early: a session that ends can leave thousands of queued requests behind.
        if (request.isEnded) return;
        // A try-lock never joins the queue, so later requests need not wait for its response.
        if (waitMs === 0) this.#requests.order.leave(sending);
        if (request.hasChoice) await this.#acquireAny(request);
        else await this.#sendAcquire(request, this.#choose(request));
      } finally {
        this.#requests.order.leave(sending);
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
    while (request.isPending) {
      // Keep waiting even if the request has timed out, because only the mirror shows which keys to withdraw.
      while (!await this.#sync.reached(revision)) if (this.#work.isClosed || session.stage === "over") return;
      if (request.isEnded) return;
      const known = this.#mirror.requests.get(key);
      if (known) return this.#onQueued(request, this.#mirror.waitOf(known)?.created, revision);
      // The transaction covers only the chosen names, so check the others for semaphore use here.
      const slotted = wanted.slots ? undefined : refuseSlots(this.#mirror.resources, wanted);
      if (slotted) return this.#requests.refuse(request, refused(wanted, slotted.code, slotted.message));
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
    { enqueueOnly = false } = {},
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
          limit = this.#requests.refuseWait(session, { names, count: names.length, request: id });
        }
        if (limit) isTry = true;
        if (!request.mayHaveKeys) request.advance({ is: "sent" });
        const waiting = requestValue(wanted, {
          ...this.#time.momentAt(request.arrivedMs),
          waitMs: waitMs === Infinity ? undefined : waitMs,
        });
        const values = { waiting, granted: grantedValue(waiting, this.#time.moment) };
        return this.#transactions.acquire(guard, request, { taken, ...values, isTry, isRetry, enqueueOnly });
      };
      const outcome = await this.#sessions.execute(session, build, { fences: true, isNew });
      if (isAmbiguous) return session.epoch;
      if (!outcome || request.isEnded) return undefined;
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
      if (!isTry && !queued) return await this.#sendAcquire(request, taken, { enqueueOnly: true });
      if (hasChoice || !this.#blocked(request, "BUSY").blockedBy?.length) {
        // The revision may belong to a write outside our prefix, which the watch never delivers.
        if (!await this.#sync.reached(revision, MIRROR_WAIT_MS) && hasChoice) await this.#sync.catchUp();
      }
      const others = refuseSlots(this.#mirror.resources, wanted);
      if (others) return void this.#requests.refuse(request, refused(wanted, others.code, others.message));
      const isFree = hasChoice && !request.isLeaving && this.#freeNames(request).length >= taken.length;
      if (isFree) return this.#mirror.revision;
      if (limit) return void this.#requests.refuse(request, refused(wanted, limit.code, limit.message));
      // Queueing failed on a clash between a semaphore and an ordinary lock that has since disappeared.
      if (!isTry) return await this.#sendAcquire(request, taken);
      this.#requests.refuse(request, this.#blocked(request, "BUSY"));
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      // The transaction may have been applied despite the error.
      if (error.ambiguous || error.reason === "no-space") this.#cleanup.deleteKeys(request, taken);
      const describe = error.reason === "invalid" ? tooLarge : unavailable;
      this.#requests.refuse(request, describe(wanted, `lock ${describeRequest(request)}`, error));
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
    const isMirrored = mayHaveWriter && await this.#sync.reached(created, MIRROR_WAIT_MS);
    if (request.wanted.take !== undefined) request.setNames(taken);
    request.places.forEach((place, index) => {
      place.created = place.token = created;
      place.value = this.#mirror.valueFor(place.name, request, isMirrored ? undefined : texts[index]);
    });
  }

  /** Handles etcd's confirmation that the request's lock keys exist at `revision`. */
  #onAcquired(request: LocalRequest, revision: number): void {
    const { session, isLeaving, key } = request;
    const canHold = this.#sessions.canHold(session, this.#time.now);
    if (session.stage === "over") return;
    // The withdrawal will delete the lock keys.
    if (isLeaving) return request.advance({ is: "locked" });
    if (!canHold) {
      // `Lifecycle.onActive` delivers the grant once the lease has been renewed.
      request.advance({ is: "locked" });
      return this.#timeouts.set(request, Math.max(request.waitEndsMs, request.arrivedMs + RESPONSE_SLACK_MS));
    }
    this.#requests.grant(request);
    // The watch was faster than the response, and shows that the lock has already been broken.
    if (this.#mirror.revision >= revision && !this.#mirror.requests.has(key)) {
      this.#requests.vanished(request);
    }
  }

  /** Handles a request that etcd has queued. `created` is undefined if it has been promoted since. */
  #onQueued(request: LocalRequest, created: number | undefined, revision: number): void {
    request.advance(created === undefined ? { is: "locked" } : { is: "queued", created });
    if (!request.isLeaving) this.#timeouts.set(request, request.waitEndsMs);
    if (this.#mirror.revision < revision) return;
    if (this.#mirror.requests.has(request.key)) this.grantIfHeld(request);
    else this.#requests.vanished(request);
  }

  /** Delivers the grant for a waiting request, if its lock keys exist and its session's lease is valid. */
  grantIfHeld(request: LocalRequest): void {
    if (request.isWaiting) this.#tryGrant(request);
  }

  #tryGrant(request: LocalRequest): void {
    const { session, progress, key, place: { created } } = request;
    if (!this.#sessions.canHold(session, this.#time.now)) return;
    const waitCreated = progress?.is === "queued" ? progress.created : 0;
    const known = this.#mirror.requests.get(key);
    // A lock older than the wait came from an earlier attempt of this request, and has been broken.
    if (known?.state === "held" && known.place.token > waitCreated) this.#requests.copyGrant(request, known);
    else if (waitCreated > 0) return;
    else if (this.#mirror.revision >= created) return this.#requests.vanished(request);
    this.#requests.grant(request);
  }

  /**
   * Withdraws a pending or waiting request and responds with `refusal`. If etcd granted the request first,
   * the grant is delivered when `acceptsGrant` is set, and released otherwise.
   */
  withdraw(
    request: LocalRequest,
    refusal: Effect,
    { acceptsGrant }: { readonly acceptsGrant: boolean },
  ): void {
    const { state, progress } = request;
    assert(progress, "only a request that has not been granted is withdrawn");
    // A cancel overrides a timeout or deadlock that has not been reported yet [P-31].
    if (state.is === "withdrawing" && !acceptsGrant) request.enter({ ...state, refusal, acceptsGrant });
    if (request.isLeaving) return;
    request.enter({ is: "withdrawing", progress, refusal, acceptsGrant });
    this.#timeouts.setResponseDeadline(request);
    void this.#requests.queue(request, () => this.#completeWithdrawal(request), {
      isOrdered: request.mayHaveKeys,
    });
  }

  /** Runs once the acquire transaction has completed. */
  async #completeWithdrawal(request: LocalRequest): Promise<void> {
    if (request.progress && !request.isPending) await this.#removeFromEtcd(request, request.progress);
    if ("refusal" in request.state) this.#requests.refuse(request, request.state.refusal);
  }

  /** Deletes the keys of a request that is being withdrawn, unless it accepts a grant that came first. */
  async #removeFromEtcd(request: LocalRequest, progress: Progress): Promise<void> {
    const { session } = request;
    const acceptsGrant = () => request.state.is === "withdrawing" && request.state.acceptsGrant;
    try {
      const grantedAt = progress.is === "queued" && await this.#deleteWait(request, progress.created);
      // Delivering the grant requires the tokens and values from the mirror.
      if (grantedAt && acceptsGrant()) await this.#sync.reached(grantedAt, RESPONSE_SLACK_MS);
      if (grantedAt && acceptsGrant()) this.#tryGrant(request);
      if (!request.isLeaving) return;
      const keys = grantedAt || progress.is === "locked" ? this.#cleanup.keysOf(request) : [];
      while (keys.length > 0) await this.#cleanup.deleteNow(session, keys.splice(0, DELETES_MAX));
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      this.#cleanup.deleteKeys(request);
    }
  }

  /** Deletes a request's wait keys. If the wait was already granted, resolves to the grant's revision. */
  async #deleteWait(request: LocalRequest, waitCreated: number): Promise<number | undefined> {
    const outcome = await this.#sessions.execute(request.session, (guard) => {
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

  /** Handles an acquire's wait timeout or response deadline. */
  onDue(request: LocalRequest, now: number): void {
    const { state, wanted, session } = request;
    switch (state.is) {
      case "unsent":
      case "sent":
        if (this.#timeouts.extend(request, wanted.waitMs, now)) return;
        this.withdraw(request, this.#undecided(request, now), { acceptsGrant: false });
        this.#requests.refuseEarly(request);
        if (!this.#sync.available) this.#sessions.abandon(session, now);
        return;
      case "queued":
        return this.withdraw(request, this.#blocked(request, "TIMEOUT"), { acceptsGrant: true });
      case "locked": {
        const refusal = unavailable(wanted, `lock ${describeRequest(request)}`, this.#sessions.refusal);
        return this.withdraw(request, refusal, { acceptsGrant: false });
      }
      default:
        return this.#requests.refuseEarly(request);
    }
  }

  /** Builds the refusal of a request whose outcome etcd has not reported in time. */
  #undecided(request: LocalRequest, now: number): Refused {
    const { wanted, waitEndsMs } = request;
    const { available } = this.#sync;
    const { refusal, noSpace } = this.#sessions;
    // Report TIMEOUT only if there are known blockers and the mirror is current. Otherwise the cause is that
    // etcd is not responding or is rejecting the new session.
    if (wanted.waitMs > 0 && now >= waitEndsMs && available) {
      const timeout = this.#blocked(request, "TIMEOUT");
      if (timeout.blockedBy?.length) return timeout;
    }
    const what = `lock ${describeRequest(request)}`;
    const isBusy = now < this.#timeouts.unresponsiveAtMs && available && !noSpace;
    return isBusy ? storeBusy(wanted, what) : unavailable(wanted, what, refusal ?? noSpace);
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
    return refusalFrom(
      this.#time,
      (responder) => responder.blocked(waiter, code, { mayBeFree: code === "TIMEOUT" }),
    );
  }
}
