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
import { Dispatcher } from "../../../server/api/dispatcher.ts";
import { Jobs } from "../../../server/jobs/jobs.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { faultOf } from "../../../server/runtime/refusal.ts";
import { Administration } from "../../../server/session/administration.ts";
import { Leases } from "../../../server/session/leases.ts";
import { Sessions, type SessionsOptions } from "../../../server/session/sessions.ts";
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
  idempotencyKeysMax: 10,
  jobsMax: 10,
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
  readonly leases: Leases;
  readonly dispatcher: Dispatcher;
  /** Collects lock metrics. */
  readonly counters: LockCounters;
  /** How often an administrator has requested a drain. */
  drainRequests = 0;
  nowMs = 1_000;
  /** The wall clock when `nowMs` is 0. */
  epochMs = FIXTURE_START_MS;
  #ids = 0;

  constructor(
    { locksMax, ...overrides }: Partial<SessionsOptions["limits"] & { locksMax: number }> = {},
    authenticator: Authenticator = NO_AUTHENTICATION,
  ) {
    const limits = { ...HIGH_LIMITS, ...overrides };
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
      authenticator,
      dispatch: (session, command) => this.dispatcher.execute(session, command),
      newId: () => `s${++this.#ids}`,
      newSecret: () => `secret of s${this.#ids + 1}`,
      limits,
      audit: (event, fields) => this.audited.push([event, fields]),
    });
    const context = { sessions: this.sessions, batch: (work: () => void) => work(), limits };
    this.leases = new Leases({ ...context, keySecret: new Uint8Array(32).fill(7) });
    this.dispatcher = new Dispatcher({
      ...context,
      leases: this.leases,
      jobs: new Jobs({ ...context, timers: this.timers, log: SILENT_LOG }),
      administration: new Administration({
        ...context,
        daemon: { version: "1", server: "test", store: "memory", limits },
        health: { check: () => Promise.reject(new Error("not used")), forget: () => Promise.resolve(false) },
        connectionCount: () => 0,
        drain: () => this.drainRequests++,
        drainTimeoutMs: 1,
      }),
    });
    this.counters = new LockCounters(clock, new NameClasses([{ prefix: "job/", className: "jobs" }]));
    this.store.table.observe(this.counters);
  }

  /** Opens a session, or throws a `Refusal`. */
  open(listener: SessionListener, graceMs = 0, access: Access = OPEN_ACCESS): Session {
    return this.sessions.open(listener, { name: "bench" }, { access, graceMs });
  }

  /** Returns why a session with these parameters cannot be opened, if that is the case. */
  refusal(graceMs = 0, account = OPEN_ACCESS.account): Fault | undefined {
    try {
      this.open(new RecordingListener(), graceMs, { ...OPEN_ACCESS, account }).end();
      return undefined;
    } catch (error) {
      return faultOf(error);
    }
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
    checkInvariants(this.store.table);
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
