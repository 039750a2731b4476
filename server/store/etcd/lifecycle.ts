/**
 * Updates a session's requests when the session is taken over, suspended, reactivated or ended. `sessions.ts`
 * manages the session's own key and lease.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { LostLock } from "../../../client/protocol/messages.ts";
import type { Log } from "../../runtime/log.ts";
import type { SessionId } from "../../lock/commands.ts";
import type { Expiry } from "../../lock/expiry.ts";
import { type LockRequest, requestOf } from "../../lock/request.ts";
import { withoutSlot } from "../../lock/slots.ts";
import { findCycle } from "../../lock/wait_graph.ts";
import type { Adopted } from "../store.ts";
import type { Acquires } from "./acquires.ts";
import type { BackgroundWork } from "./background.ts";
import { type Cleanup, DELETES_MAX } from "./cleanup.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import type { Deadlocks } from "./deadlocks.ts";
import { type Layout, parseRequest, splitId } from "./entries.ts";
import type { Mirror } from "./mirror.ts";
import { type MirrorSync, POLL_MS } from "./mirror_sync.ts";
import type { Promotions } from "./promotions.ts";
import type { Replies } from "./replies.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSession, LocalRequest, RequestState } from "./requests.ts";
import type { EtcdSessions, ResumeRequest } from "./sessions.ts";
import type { Timeouts } from "./timeouts.ts";

/** How long a resume waits for the watch. Kept short, so that the client has time to try another daemon. */
const RESUME_WAIT_MS = 500;

/** Adds and removes the requests of whole sessions. */
export class Lifecycle {
  readonly #log: Log;
  readonly #emit: Core["emit"];
  readonly #wake: () => void;
  readonly #work: BackgroundWork;
  readonly #layout: Layout;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #expiry: Expiry<LocalRequest>;
  readonly #replies: Replies;
  readonly #requests: RequestTable;
  readonly #cleanup: Cleanup;
  readonly #promotions: Promotions;
  readonly #acquires: Acquires;
  readonly #conversions: Conversions;
  readonly #deadlocks: Deadlocks;

  constructor(
    core: Core,
    parts: {
      expiry: Expiry<LocalRequest>;
      replies: Replies;
      requests: RequestTable;
      cleanup: Cleanup;
      promotions: Promotions;
      acquires: Acquires;
      conversions: Conversions;
      deadlocks: Deadlocks;
    },
  ) {
    this.#log = core.log;
    this.#emit = core.emit;
    this.#wake = core.wake;
    this.#work = core.work;
    this.#layout = core.layout;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#expiry = parts.expiry;
    this.#replies = parts.replies;
    this.#requests = parts.requests;
    this.#cleanup = parts.cleanup;
    this.#promotions = parts.promotions;
    this.#acquires = parts.acquires;
    this.#conversions = parts.conversions;
    this.#deadlocks = parts.deadlocks;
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
      if (session) this.onActive(session);
      this.#wake();
    };
    void this.#work.run(adopt());
  }

  async #adopt(id: SessionId, client: ResumeRequest): Promise<Adopted | undefined | Fault> {
    for (let waitedMs = 0; !this.#sync.available; waitedMs += POLL_MS) {
      if (waitedMs >= RESUME_WAIT_MS || this.#work.isClosed) return this.#sessions.cannotResume();
      await this.#work.pause(POLL_MS);
    }
    const session = await this.#sessions.takeOver(id, client);
    if (!session || "code" in session) return session;
    if (!await this.#sync.reached(session.epoch)) return this.#sessions.cannotResume();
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
      this.#cleanup.restoreNote(session, key);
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
    const ageMs = this.#time.ageMs(value, known);
    // Read the clock after computing the age, so that a stall in between cannot make the lock look older.
    const now = this.#time.now;
    const waitMs = section === "w" ? Math.max(0, (value.waitMs ?? Infinity) - ageMs) : Infinity;
    // A renewal may have changed the TTL.
    const wanted = { ...known.wanted, ttlMs: value.ttlMs, waitMs };
    const state: RequestState = section === "w"
      ? { is: "queued", created: entry.created }
      : { is: value.isKept ? "kept" : "held" };
    const request = this.#requests.add(session, wanted, now, state);
    session.restoredIds.add(request.id);
    request.mode = known.place.mode;
    if (section === "w") return this.#timeouts.set(request, request.waitEndsMs);
    request.sinceMs = now - ageMs;
    // The client may have missed the grant, so restore the value blocks too.
    this.#requests.copyGrant(request, known);
    // Restart the TTL, because the client could not renew during the failover.
    this.#expiry.restart(request, this.#time.now);
    const block = this.#mirror.blockOf(request.place.name);
    if (block?.open === request.key) {
      request.openValue = block.text;
      // The holder wrote this value itself, so it was not part of the grant.
      request.place.value = undefined;
    }
    if (known.conversion) this.#conversions.restore(request, known.conversion);
  }

  /** Records a local resume in etcd, so that other daemons reject earlier attempts. */
  resumed(id: SessionId, attempt: number, done: (fault: Fault | undefined) => void): void {
    const record = async () => {
      done(await this.#sessions.resumed(id, attempt));
      this.#wake();
    };
    void this.#work.run(record());
  }

  /**
   * Stops serving a session but leaves it in etcd for another daemon. Returns false without a grace period.
   */
  leaveSession(id: SessionId): boolean {
    const session = this.#sessions.all.get(id);
    if (!session || !this.#sessions.leave(session)) return false;
    this.#requests.endAll(session);
    return true;
  }

  endSession(id: SessionId): Promise<Fault | undefined> | void {
    const session = this.#sessions.all.get(id);
    if (!session) return;
    const keys = [...session.requests.values()].flatMap((request) => {
      const section = request.isHeld ? "h" : "w";
      return request.isPending ? [] : this.#layout.allKeysOf(section, request);
    });
    // Revoking the lease deletes the remaining keys.
    const ended = this.#sessions.end(session, keys.slice(0, DELETES_MAX));
    this.#requests.endAll(session);
    return ended;
  }

  /**
   * Handles a session whose lease validity has run out. A session with a grace period is handed off, so that
   * the client can resume it on a daemon that can reach etcd. Any other session loses its locks, but its
   * waiters stay queued.
   */
  onSuspended(session: EtcdSession): void {
    // The client has already asked to end the session, and will not resume it.
    if (this.#replies.runDeferredEnd(session)) return;
    if (session.terms.graceMs > 0) {
      const message =
        "This server could not renew the session's etcd lease in time. Resume the session on another server.";
      this.leaveSession(session.id);
      return this.#emit({ type: "session-gone", session: session.id, message, isResumable: true });
    }
    for (const request of [...session.requests.values()]) {
      if (!request.isHeld) continue;
      this.#requests.lose(request, "store");
      this.#cleanup.deleteKeys(request);
    }
  }

  /**
   * Catches up on a session's grants, deadlocks and cleanup after its lease is valid again or after a
   * takeover.
   */
  onActive(session: EtcdSession): void {
    this.#cleanup.deleteLater(session, []);
    for (const request of [...session.requests.values()]) this.#acquires.grantIfHeld(request);
    for (const waiter of this.#mirror.victims) {
      if (requestOf(waiter).session.id === session.id) {
        this.#deadlocks.resolve(waiter, findCycle(waiter) ?? []);
      }
    }
    this.#deadlocks.searchLater(session.id);
    const waits = [...session.requests.values()].filter((one) => one.isWaiting || one.conversion);
    for (const name of new Set(waits.flatMap(({ names }) => names))) this.#promotions.promoteAt(name);
  }

  /** Handles a session whose lease has expired or that another daemon has taken over. */
  onGone(session: EtcdSession, movedTo: string | undefined): void {
    const isMoved = movedTo !== undefined;
    const message = isMoved
      ? `The session was resumed on ${movedTo}.`
      : "The session's lease expired because etcd could not be reached in time.";
    if (isMoved) this.#log.info("etcd.session_moved", { session: session.id, to: movedTo });
    else this.#log.warn("etcd.session_gone", { session: session.id, message });
    for (const request of [...session.requests.values()]) {
      // A session that moved keeps its locks on the other daemon.
      if (request.isHeld && !isMoved) this.#requests.lose(request, "store");
    }
    // Waiters get no refusal: on learning that the session has ended, the client retries them in a new
    // session.
    this.#requests.endAll(session);
    this.#emit({ type: "session-gone", session: session.id, message, isResumable: isMoved });
  }
}
