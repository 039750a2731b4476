/**
 * Reacts to changes in the mirror: publishes them to watches, and passes those that concern this daemon's
 * requests to their owners.
 *
 * @module
 */
import type { LockEvent } from "../../lock/commands.ts";
import type { Conversion, LockRequest, Waiter } from "../../lock/request.ts";
import type { Responder } from "../../lock/responses.ts";
import { withoutSlot } from "../../lock/slots.ts";
import type { YieldNotices } from "../../lock/yield_notices.ts";
import type { Acquires } from "./acquires.ts";
import type { Cleanup } from "./cleanup.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import type { Deadlocks } from "./deadlocks.ts";
import { refused, responderOf } from "./describe.ts";
import type { ClusterEvent, Mirror, MirrorUpdate } from "./mirror.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { Promotions } from "./promotions.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Timeouts } from "./timeouts.ts";

/** How far two daemons may disagree about when a minimum hold expires. */
const HOLD_SLACK_MS = 1_000;

/** Owns the store's watcher. */
export class ClusterEvents {
  /** Only publishes lock events. */
  readonly #responses: Responder;
  /** Called when watches have missed events. */
  #onMissed: (() => void) | undefined;
  readonly #run: string;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #yields: YieldNotices;
  readonly #requests: RequestTable;
  readonly #cleanup: Cleanup;
  readonly #promotions: Promotions;
  readonly #acquires: Acquires;
  readonly #conversions: Conversions;
  readonly #deadlocks: Deadlocks;

  constructor(
    core: Core,
    parts: {
      yields: YieldNotices;
      requests: RequestTable;
      cleanup: Cleanup;
      promotions: Promotions;
      acquires: Acquires;
      conversions: Conversions;
      deadlocks: Deadlocks;
    },
  ) {
    this.#run = core.run;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#yields = parts.yields;
    this.#requests = parts.requests;
    this.#cleanup = parts.cleanup;
    this.#promotions = parts.promotions;
    this.#acquires = parts.acquires;
    this.#conversions = parts.conversions;
    this.#deadlocks = parts.deadlocks;
    this.#responses = responderOf(core.time, core.emit);
  }

  watch(watcher: ((happening: LockEvent) => void) | undefined, missed?: () => void): void {
    this.#responses.onEvent = watcher;
    this.#onMissed = watcher && missed;
  }

  /** Handles changes in the cluster. */
  onUpdate({ events, touched, hasGap = false }: MirrorUpdate): void {
    if (hasGap) this.#onMissed?.();
    for (const event of events) this.#handleEvent(event);
    if (hasGap) this.#compareWithMirror();
    for (const name of touched) this.#promotions.promoteAt(name);
  }

  #handleEvent(event: ClusterEvent): void {
    switch (event.what) {
      case "waiting":
        this.#observe(event.request);
        this.#yields.onWait(event.request);
        this.#cleanup.watchWait(event.request);
        return this.#responses.publish("waiting", event.request);
      case "granted": {
        this.#observe(event.request);
        this.#timeouts.remove(event.request);
        this.#responses.publish("granted", event.request);
        const request = this.#requests.localOf(event.request);
        this.#requests.notifyNewHolder(request);
        return request ? this.#acquires.grantIfHeld(request) : this.#cleanup.releaseUnwanted(event.request);
      }
      case "aged":
        // The maximum hold counts from when the holder was sent the grant, which can be later than when this
        // daemon observed it.
        return this.#observe(event.request, event.heldMs);
      case "gave-up":
        return this.#onWaitRemoved(event.request, event.session);
      case "ended":
        return this.#onLockEnded(event);
      case "converting":
        this.#observe(event.conversion);
        this.#yields.onWait(event.conversion);
        this.#responses.publish("waiting", event.conversion.request);
        return this.#cleanup.watchWait(event.conversion);
      case "converted": {
        if (event.conversion) this.#timeouts.remove(event.conversion);
        this.#responses.publish("converted", event.request);
        const lock = this.#requests.localOf(event.request);
        this.#requests.notifyNewHolder(lock);
        return lock && this.#conversions.finishIfConverted(lock);
      }
      case "not-converted":
        return this.#onConversionRemoved(event.conversion);
      case "deadlock":
        return this.#deadlocks.resolve(event.waiter, event.cycle);
      case "unsearched":
        return this.#deadlocks.searchLater(event.id);
      case "session": {
        const session = this.#sessions.all.get(event.id);
        const { run, daemon } = event.session.value;
        if (session && run !== this.#run) this.#sessions.gone(session, daemon);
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
        return this.#sync.onClockReading(event.value);
    }
  }

  /** Records the age of a wait or grant, unless the event comes from a listing and may be old. */
  #observe(known: Waiter, ageMs = 0): void {
    this.#time.observe(known, this.#sync.follower.isFollowing ? ageMs : undefined);
  }

  /**
   * After a resync, finds the changes that comparing two listings cannot reveal: requests that both started
   * and ended during the gap, and locks that were converted back to their previous mode.
   */
  #compareWithMirror(): void {
    for (const { requests } of this.#sessions.all.values()) {
      for (const request of [...requests.values()]) {
        const { state, isPending, isEnded, isLeaving, place, key } = request;
        if (isPending || isEnded || isLeaving) continue;
        if (this.#mirror.revision < (state.is === "queued" ? state : place).created) continue;
        if (this.#mirror.requests.has(key)) this.#conversions.finishIfConverted(request);
        else {
          this.#requests.vanished(request);
          this.#cleanup.deleteKeys(request);
        }
      }
    }
  }

  /** Handles a wait that ended without a grant. */
  #onWaitRemoved(known: LockRequest, isSessionGone: boolean): void {
    this.#timeouts.remove(known);
    this.#responses.publish("gave-up", known, isSessionGone ? "session" : undefined);
    const request = this.#requests.localOf(known);
    if (!request?.isWaiting || isSessionGone) return;
    const message = `Cannot lock "${
      withoutSlot(request.place.name)
    }": the waiting request was deleted from etcd.`;
    this.#requests.refuse(request, refused(request.wanted, "CANCELLED", message));
    this.#cleanup.deleteKeys(request);
  }

  /** Handles a conversion whose key was deleted without a grant. */
  #onConversionRemoved(known: Conversion): void {
    this.#timeouts.remove(known);
    // The lock's "ended" event follows, and ends the conversion too.
    if (known.request.state === "ended") return;
    this.#responses.publish("gave-up", known.request);
    const conversion = this.#requests.localOf(known.request)?.conversion;
    if (conversion?.request !== known.id || conversion.state.is !== "queued" || conversion.isLeaving) return;
    const message =
      `Cannot convert "${conversion.lock.place.name}": the waiting request was deleted from etcd.`;
    this.#conversions.refuse(conversion, refused(conversion.reply, "CANCELLED", message));
  }

  #onLockEnded({ request, reason, why }: ClusterEvent & { readonly what: "ended" }): void {
    // A session that remained only for a minimum hold ends when the hold expires. Report that as a release.
    const { isKept, sinceMs, wanted: { atLeastMs = 0 } } = request;
    const isOver = isKept && this.#time.now + HOLD_SLACK_MS >= sinceMs + atLeastMs;
    if (reason === undefined || (isOver && reason === "session")) {
      this.#responses.publish("released", request);
    } else this.#responses.publish(reason === "broken" ? "broken" : "lost", request, why ?? reason);
    if (reason !== undefined && reason !== "session") this.#cleanup.addNote(request);
    const lock = this.#requests.localOf(request);
    // The end of a session is reported separately.
    if (!lock || lock.isLeaving || reason === "session") return;
    if (lock.isWaiting) {
      // The lock was granted and then ended before this daemon could deliver the grant.
      this.#requests.vanished(lock);
      return this.#cleanup.deleteKeys(lock);
    }
    if (!lock.isHeld) return;
    const { conversion, wanted: { names, slots } } = lock;
    this.#requests.lose(lock, reason ?? "store", why);
    // A break deletes all keys, but a manual delete may have left others.
    const hasOthers = reason === undefined && (conversion || slots !== undefined || names.length > 1);
    // A higher local token means that a retried acquire recreated the keys after its first attempt was
    // broken.
    if (hasOthers || request.place.token < lock.place.token) this.#cleanup.deleteKeys(lock);
  }
}
