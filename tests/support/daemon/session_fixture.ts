/**
 * The session layer without networking: an in-memory store, a manual clock and recording listeners.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { Timers } from "../../../server/runtime/deadlines.ts";
import {
  type Access,
  type Authenticator,
  NO_AUTHENTICATION,
  OPEN_ACCESS,
} from "../../../server/auth/access.ts";
import {
  type Observer,
  observers,
  Sessions,
  type SessionsOptions,
} from "../../../server/session/sessions.ts";
import type { Session, SessionListener } from "../../../server/session/session.ts";
import { LockCounters } from "../../../server/observe/counters.ts";
import { NameClasses } from "../../../server/observe/name_classes.ts";
import type { Effect } from "../../../server/lock/commands.ts";
import { checkInvariants } from "../../../server/lock/table_check.ts";
import { Store } from "../../../server/store/store.ts";
import { FIXTURE_START_MS } from "./store_fixture.ts";

/** Limits that no test reaches by accident. */
const HIGH_LIMITS = {
  graceMsMax: 60_000,
  detachedSessionsMax: 100,
  lossesPerSessionMax: 3,
  watchesPerSessionMax: 10,
  outputBytesMax: 1_048_576,
};

export class SessionFixture implements Disposable {
  /** The clock that advances within a batch. */
  runningMs = () => 0;
  readonly timers = new Timers(() => this.runningMs());
  readonly #storeTimers = new Timers();
  readonly sessions: Sessions;
  readonly store: Store;
  /** What was written to the audit log. */
  readonly audited: (readonly [event: string, fields: object])[] = [];
  /** Collects lock metrics. */
  readonly counters = new LockCounters(new NameClasses([{ prefix: "job/", className: "jobs" }]));
  nowMs = 1_000;
  /** The wall clock when `nowMs` is 0. */
  epochMs = FIXTURE_START_MS;
  #ids = 0;

  constructor(
    { locksMax, ...limits }: Partial<SessionsOptions["limits"] & { locksMax: number }> = {},
    readonly gate: Authenticator = NO_AUTHENTICATION,
    extraObservers: readonly Observer[] = [],
  ) {
    const clock = { now: () => this.nowMs, wallMs: () => this.epochMs + this.nowMs };
    this.store = new Store({
      effects: (effect) => this.sessions.deliver(effect),
      clock,
      timers: this.#storeTimers,
      limits: { locksPerSessionMax: 100, ...locksMax && { locksMax } },
    });
    this.sessions = new Sessions({
      store: this.store,
      clock,
      timers: this.timers,
      gate,
      newId: () => `s${++this.#ids}`,
      newSecret: () => `secret of s${this.#ids + 1}`,
      limits: { ...HIGH_LIMITS, ...limits },
      audit: (event, fields) => this.audited.push([event, fields]),
      observer: observers(this.counters, ...extraObservers),
    });
  }

  /** Opens a session and asserts success. */
  open(listener: SessionListener, graceMs = 0, access: Access = OPEN_ACCESS): Session {
    const session = this.sessions.open(listener, { name: "bench" }, { access, graceMs });
    if (!session) throw new Error("the session was refused");
    return session;
  }

  /** Returns why a session with these parameters cannot be opened, if that is the case. */
  refusal(graceMs = 0, account = OPEN_ACCESS.account): Fault | undefined {
    return this.sessions.refusal(new RecordingListener(), { access: { ...OPEN_ACCESS, account }, graceMs });
  }

  /** Requests `x` in EX mode. */
  acquire(
    session: Session,
    request: number,
    more: { waitMs?: number; ttlMs?: number; name?: string } = {},
  ): void {
    const { waitMs = Infinity, ttlMs, name = "x" } = more;
    session.execute({ id: request, op: "acquire", names: [name], mode: "EX", wait: waitMs, ttl: ttlMs });
  }

  /** Advances the clock and runs due timers. */
  pass(ms: number): void {
    this.nowMs += ms;
    this.#storeTimers.run(this.nowMs);
    this.timers.run(this.nowMs);
    this.check();
  }

  /** Checks the invariants of sessions and locks. */
  check(): void {
    this.sessions.checkInvariants();
    checkInvariants(this.store);
    this.counters.checkInvariants();
  }

  [Symbol.dispose](): void {
    this.store.close();
  }
}

/** A session listener that records what it receives. */
export class RecordingListener implements SessionListener {
  readonly effects: Effect[] = [];
  /** The disconnect reason: null if none was given, undefined while connected. */
  disconnectReason: string | null | undefined;
  drainedMs: number | undefined;
  /** Simulates output that the client has not read. */
  unsentBytes = 0;

  onEffect(effect: Effect): void {
    this.effects.push(effect);
  }

  drain(closesInMs: number): void {
    this.drainedMs = closesInMs;
  }

  disconnect(reason?: string): void {
    this.disconnectReason = reason ?? null;
  }

  /** The types of the recorded effects. */
  get effectTypes(): string[] {
    return this.effects.map(({ type }) => type);
  }
}
