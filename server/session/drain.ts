/**
 * Winds a daemon's sessions down at shutdown, and likewise those of a standby that is shutting down.
 *
 * ```text
 *   SERVING ──▶ DRAINING ──▶ DISCONNECTED
 *      └──────────────────────────▲
 * ```
 *
 * - DRAINING [begin]: sessions that cannot outlive this daemon get no more locks, and are disconnected as
 *   soon as they hold none.
 * - DISCONNECTED [disconnect]: the sessions are left for the next daemon, or have ended. None is accepted.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import { SHUTTING_DOWN } from "../runtime/refusal.ts";
import type { Store } from "../store/store.ts";
import type { LeaseRegistry } from "./leases/registry.ts";
import type { Caller, Session, Standby } from "./session.ts";

/** Limits the average rate at which a drain scans sessions. */
const SCANNED_PER_MS = 100;
/**
 * How long a drain waits for the pending responses of a session without locks. It is longer than a job
 * request may take, but finite, because responses for a client that does not read are never built.
 */
const RESPONSE_TIMEOUT_MS = 7_000;

/** See the diagram above. */
type State =
  | { readonly name: "serving" }
  | { readonly name: "draining"; readonly endsMs: number; nextScanMs: number }
  | { readonly name: "disconnected"; readonly endsMs: number };

/** What a drain needs from `Sessions`. */
export interface DrainHost {
  readonly store: Store;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly leases: Pick<LeaseRegistry, "refuseWaits" | "endAll">;
  all(): Iterable<Session>;
  /** Disconnects a session, and either leaves it in the store for the next daemon or ends it. */
  handOver(session: Session, options: { readonly isLeft: boolean }): void;
}

/** The client of a session or request, which a standby may be forwarding. */
type Client = Pick<Caller, "forwarding">;

export class Drain {
  readonly #host: DrainHost;
  #state: State = { name: "serving" };
  /** Does nothing but wake the daemon, which scans for idle sessions after every batch. */
  readonly #wakeUp: Task = { dueMs: Infinity, heapIndex: -1, run: () => {} };

  constructor(host: DrainHost) {
    this.#host = host;
  }

  /** Whether this daemon has begun to drain. */
  get hasBegun(): boolean {
    return this.remainingMs() !== undefined;
  }

  /** Whether a session that is unknown here may have been left for another daemon. */
  get hasDisconnected(): boolean {
    return this.#state.name === "disconnected";
  }

  /** Whether a standby or the restarted daemon takes over, so that a drain concerns only some sessions. */
  get #hasSuccessor(): boolean {
    return this.#host.store.isJournaled;
  }

  /** The time until the drain of this daemon or of the client's standby times out. Undefined without one. */
  remainingMs(client?: Client): number | undefined {
    const ownEndsMs = this.#state.name === "serving" ? Infinity : this.#state.endsMs;
    const endsMs = Math.min(ownEndsMs, client?.forwarding?.standby.drainEndsMs ?? Infinity);
    return endsMs === Infinity ? undefined : Math.max(0, Math.round(endsMs - this.#host.clock.now()));
  }

  /** Whether a new session may be opened. It must be able to move, or need no locks. */
  accepts(
    client: Client,
    { graceMs, transport, isQueryOnly }: Pick<Session, "graceMs" | "transport"> & {
      readonly isQueryOnly: boolean;
    },
  ): boolean {
    if (this.hasDisconnected) return false;
    if (this.remainingMs(client) === undefined || (isQueryOnly && graceMs === 0)) return true;
    return this.#hasSuccessor && (graceMs > 0 || transport === "http");
  }

  /** Whether a lease may be granted or awaited now. It survives a shutdown, but its wait cannot. */
  get acceptsLeases(): boolean {
    return this.#state.name === "serving" || (this.#state.name === "draining" && this.#hasSuccessor);
  }

  /**
   * Whether the session will be resumed after the restart or at another daemon. Its client is not notified of
   * the drain, and may keep locking and waiting. A notified client would open a second session for new
   * requests, and deadlocks between the two sessions would go undetected.
   */
  spares(session: Session): boolean {
    // A proxy drains its client itself, when its own daemon shuts down.
    if (session.proxy !== undefined) return true;
    return this.#hasSuccessor &&
      (session.graceMs > 0 || session.transport === "http" || session.state === "detached");
  }

  /** Whether the session may lock and wait now. */
  mayWait(session: Session): boolean {
    return this.remainingMs(session) === undefined || this.spares(session);
  }

  /** → DRAINING. Sessions keep their locks for up to `timeoutMs`, or until the next daemon restores them. */
  begin(timeoutMs: number): void {
    assert(this.#state.name === "serving", "a drain begins once");
    this.#state = { name: "draining", endsMs: this.#host.clock.now() + timeoutMs, nextScanMs: -Infinity };
    // Announce the drain before refusing waits, so that clients know to retry them at another daemon.
    for (const session of [...this.#host.all()]) {
      if (!this.spares(session)) session.listener?.drain?.(timeoutMs);
    }
    if (!this.acceptsLeases) this.#host.leases.refuseWaits();
    this.#refuseWaits((session) => !this.mayWait(session));
  }

  /** Like {@link begin}, but only for the clients of one standby, whose drain deadline is already set. */
  beginStandby(standby: Standby): void {
    for (const session of this.#drainedBy(standby)) session.listener?.drain?.(this.remainingMs(session)!);
    this.#refuseWaits((session) => !this.mayWait(session));
  }

  /**
   * Disconnects idle sessions and returns whether the drain is complete. Call after every batch. Scans are
   * rate-limited, so with thousands of sessions most calls only set a timer.
   */
  isComplete(): boolean {
    const { clock, timers } = this.#host;
    const state = this.#state;
    assert(state.name === "draining", "only a running drain can complete");
    const now = clock.now();
    if (now < state.nextScanMs) {
      timers.set(this.#wakeUp, state.nextScanMs);
      return false;
    }
    const sessions = [...this.#host.all()];
    state.nextScanMs = now + Math.floor(sessions.length / SCANNED_PER_MS);
    return this.#disconnectIdle(sessions);
  }

  /** Disconnects a draining standby's idle sessions, and returns whether the others can all move. */
  isStandbyComplete(standby: Standby): boolean {
    return this.#disconnectIdle(this.#drainedBy(standby));
  }

  /**
   * → DISCONNECTED. Saved leases are still served until the HTTP port closes. Their waits are refused,
   * because such a wait cannot outlive its request.
   */
  disconnect(): void {
    const { leases } = this.#host;
    // Refuse waits before ending sessions, or the freed locks would go to requests that are about to fail.
    leases.refuseWaits();
    const endsMs = this.#state.name === "serving" ? Infinity : this.#state.endsMs;
    this.#state = { name: "disconnected", endsMs };
    for (const session of [...this.#host.all()]) this.#handOver(session);
    if (!this.#hasSuccessor) leases.endAll();
  }

  #refuseWaits(isSelected: (session: Session) => boolean): void {
    const { store, clock } = this.#host;
    const selected = [...this.#host.all()].filter(isSelected).map(({ locks }) => locks);
    store.table.refuseWaits(selected, SHUTTING_DOWN, clock.now());
  }

  #drainedBy(standby: Standby): Session[] {
    return [...this.#host.all()].filter((session) =>
      session.forwarding?.standby === standby && !this.spares(session)
    );
  }

  /** Returns whether all remaining sessions can move to another daemon. */
  #disconnectIdle(sessions: readonly Session[]): boolean {
    let isBusy = false;
    for (const session of sessions) {
      if (session.isVisitor || this.spares(session)) continue;
      if (this.#isDone(session, { isIdle: session.locks.isEmpty })) this.#handOver(session);
      else isBusy = true;
    }
    // A visitor's break or kick may have released the last lock, and still needs its response.
    const awaited = sessions.filter((session) =>
      session.isVisitor && !this.#isDone(session, { isIdle: !isBusy })
    );
    return !isBusy && awaited.length === 0;
  }

  /** Whether the drain can stop waiting for a session. `isIdle` means that only responses may be pending. */
  #isDone(session: Session, { isIdle }: { readonly isIdle: boolean }): boolean {
    if (!isIdle) {
      session.responseDeadlineMs = Infinity;
      return false;
    }
    const now = this.#host.clock.now();
    const untilMs = Math.min(session.responseDeadlineMs, now + RESPONSE_TIMEOUT_MS);
    session.responseDeadlineMs = untilMs;
    if (session.pendingResponses.size === 0 || now >= untilMs) return true;
    const wakeUp = this.#wakeUp;
    if (wakeUp.heapIndex === -1 || untilMs < wakeUp.dueMs) this.#host.timers.set(wakeUp, untilMs);
    return false;
  }

  /** A session stays in the store if its client can resume it elsewhere, or relies on its grace period. */
  #handOver(session: Session): void {
    const isRestored = this.#hasSuccessor || session.proxy !== undefined;
    const isLeft = isRestored ? this.spares(session) : session.graceMs > 0 && !session.locks.isEmpty;
    this.#host.handOver(session, { isLeft });
  }
}
