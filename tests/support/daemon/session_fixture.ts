/**
 * The session layer without networking: an in-memory store, a manual clock and clients that record what they
 * receive.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import type { Checked } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { Dispatcher } from "../../../server/api/dispatcher.ts";
import { type Authenticator, NO_AUTHENTICATION, OPEN_ACCESS } from "../../../server/auth/access.ts";
import { Jobs } from "../../../server/jobs/jobs.ts";
import type { LockTable } from "../../../server/lock/table.ts";
import { checkInvariants } from "../../../server/lock/table_check.ts";
import { LockCounters } from "../../../server/observe/counters.ts";
import { NameClasses } from "../../../server/observe/name_classes.ts";
import { Timers } from "../../../server/runtime/deadlines.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { Administration } from "../../../server/session/administration.ts";
import { Leases } from "../../../server/session/leases/leases.ts";
import type { Command, Session, SessionEffect, SessionListener } from "../../../server/session/session.ts";
import { type OpenOptions, Sessions, type SessionsOptions } from "../../../server/session/sessions.ts";
import { type Persistence, Store } from "../../../server/store/store.ts";
import { FIXTURE_START_MS } from "./store_fixture.ts";

/** Limits that no test reaches by accident. */
const HIGH_LIMITS = {
  defaultGraceMs: 30_000,
  graceMsMax: 60_000,
  detachedSessionsMax: 100,
  lossesPerSessionMax: 3,
  watchesPerSessionMax: 10,
  outputBytesMax: 1_048_576,
  idempotencyKeysMax: 10,
  jobsMax: 10,
};

export class SessionFixture implements Disposable {
  readonly timers = new Timers();
  readonly administration: Administration;
  readonly #storeTimers = new Timers();
  readonly sessions: Sessions;
  readonly store: Store;
  readonly table: LockTable;
  /** What was written to the audit log. */
  readonly audited: { readonly event: string; readonly subject: unknown }[] = [];
  readonly leases: Leases;
  readonly dispatcher: Dispatcher;
  /** Collects lock metrics. */
  readonly counters: LockCounters;
  /** How often an administrator has requested a drain. */
  drainRequests = 0;
  nowMs = 1_000;
  #ids = 0;

  constructor(
    { locksMax, ...overrides }: Partial<SessionsOptions["limits"] & { locksMax: number }> = {},
    authenticator: Authenticator = NO_AUTHENTICATION,
    persistence?: Persistence,
  ) {
    const limits = { ...HIGH_LIMITS, ...overrides };
    const clock = { now: () => this.nowMs, wallMs: () => FIXTURE_START_MS + this.nowMs };
    this.store = new Store({
      effects: (effect) => this.sessions.deliver(effect),
      clock,
      timers: this.#storeTimers,
      limits: { locksPerSessionMax: 100, ...locksMax && { locksMax } },
      ...persistence && { persistence },
    });
    this.table = this.store.table;
    this.sessions = new Sessions({
      store: this.store,
      clock,
      timers: this.timers,
      authenticator,
      dispatch: (session, command) => this.dispatcher.execute(session, command),
      newId: () => `s${++this.#ids}`,
      newSecret: () => `secret of s${this.#ids + 1}`,
      limits,
      audit: (event, { subject }) => this.audited.push({ event, subject }),
    });
    const context = { sessions: this.sessions, batch: (work: () => void) => work(), limits };
    this.leases = new Leases({ ...context, keySecret: new Uint8Array(32).fill(7) });
    this.dispatcher = new Dispatcher({
      ...context,
      jobs: new Jobs({ ...context, timers: this.timers, log: SILENT_LOG }),
      administration: this.administration = new Administration({
        ...context,
        daemon: { version: "1", server: "test", store: "memory", limits },
        health: { check: () => Promise.reject(new Error("not used")), forget: () => Promise.resolve(false) },
        connectionCount: () => 0,
        drain: () => this.drainRequests++,
        drainTimeoutMs: 1,
      }),
    });
    this.counters = new LockCounters(clock, new NameClasses([{ prefix: "job/", className: "jobs" }]));
    this.table.observe(this.counters);
  }

  /** Opens a session, or throws a `Refusal`. By default it has every permission and no grace period. */
  connect({ name = "test", ...options }: Partial<OpenOptions> & { name?: string } = {}): TestClient {
    return new TestClient((listener) =>
      this.sessions.open(listener, { name }, { access: OPEN_ACCESS, ...options })
    );
  }

  /** Resumes a client's session on a new connection, or throws a `Refusal`. */
  resume({ session, secret }: TestClient, { access = OPEN_ACCESS, transport = "tcp" } = {}): TestClient {
    const options = { resumeId: ++lastRequestId, access, transport };
    const attach = (listener: SessionListener) =>
      this.sessions.resume(listener, { session: session.id, secret }, options);
    return new TestClient(attach, secret);
  }

  /** Begins a drain with a timeout of 30 s. */
  beginDrain(): void {
    this.sessions.drain.begin(30_000);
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
    checkInvariants(this.table);
  }

  [Symbol.dispose](): void {
    this.store.close();
  }
}

/** All clients share one sequence, so that ids also keep rising when a session is resumed. */
let lastRequestId = 0;

type WithoutId<C> = C extends Command ? Omit<C, "id"> : never;
type EffectOf<T> = Extract<SessionEffect, { readonly type: T }>;

/** One connection to a session. Each method that sends a request returns the request's id. */
export class TestClient implements SessionListener {
  readonly session: Session;
  readonly secret: string;
  readonly effects: SessionEffect[] = [];
  /** Why the server has closed the connection: null if it gave no reason, undefined if it has not. */
  disconnectReason: string | null | undefined;
  /** Simulates output that the client has not read. */
  unsentBytes = 0;
  drainNotices = 0;

  constructor(attach: (listener: SessionListener) => Session, secret?: string) {
    this.session = attach(this);
    this.secret = secret ?? this.session.secret?.reveal() ?? "";
  }

  send(command: WithoutId<Command>, id = ++lastRequestId): number {
    this.session.execute({ ...command, id } as Command);
    return id;
  }

  /** By default, waits for mode EX without a time limit. An `id` repeats an earlier request. */
  acquire(names: string | readonly string[], { id, ...options }: Partial<Checked<"acquire">> = {}): number {
    const list = [names].flat() as [string];
    return this.send({ op: "acquire", names: list, mode: "EX", ...options }, id);
  }

  release(lock: number): number {
    return this.send({ op: "release", lock });
  }

  convert(lock: number, mode: Mode, options: { readonly wait?: number } = {}): number {
    return this.send({ op: "convert", lock, mode, ...options });
  }

  renew(lock: number, options: { readonly ttl?: number; readonly atLeast?: number }): number {
    return this.send({ op: "renew", lock, ...options });
  }

  setValue(lock: number, value: string): number {
    return this.send({ op: "set", lock, value });
  }

  cancel(request: number): number {
    return this.send({ op: "cancel", request });
  }

  watch(prefix: string): number {
    return this.send({ op: "watch", prefix });
  }

  break(name: string, token: number): number {
    return this.send({ op: "break", name, token, reason: "test" });
  }

  /** Closes the connection without ending the session. */
  dropConnection(): void {
    this.session.detach(this);
  }

  /** Returns the error code or the effect type of the latest response to a request, or "pending". */
  outcomeOf(request: number): string {
    const response = this.#responseTo(request);
    return response ? outcome(response) : "pending";
  }

  /** Returns the latest response to a request, and asserts its type. */
  responseTo<T extends SessionEffect["type"]>(request: number, type: T): EffectOf<T> {
    const response = this.#responseTo(request);
    equal(response?.type, type, JSON.stringify(response));
    return response as EffectOf<T>;
  }

  /** Returns the token and the value with which a lock was granted. */
  grantOf(lock: number): EffectOf<"granted">["fenced"][0] {
    return this.responseTo(lock, "granted").fenced[0];
  }

  /** Forgets all effects, and returns those of one type. */
  take<T extends SessionEffect["type"]>(type: T): EffectOf<T>[] {
    return this.effects.splice(0).filter((effect): effect is EffectOf<T> => effect.type === type);
  }

  /** The error code or the type of each effect. */
  get outcomes(): string[] {
    return this.effects.map(outcome);
  }

  /** Asserts that no effect contains the text. */
  assertNeverSaw(text: string): void {
    const received = JSON.stringify(this.effects);
    ok(!received.includes(text), `${text} was revealed in ${received}`);
  }

  onEffect(effect: SessionEffect): void {
    this.effects.push(effect);
  }

  drain(): void {
    this.drainNotices++;
  }

  disconnect(reason?: string): void {
    this.disconnectReason = reason ?? null;
  }

  #responseTo(request: number): SessionEffect | undefined {
    return this.effects.findLast((effect) => "request" in effect && effect.request === request);
  }
}

function outcome(effect: SessionEffect): string {
  return effect.type === "refused" ? effect.code : effect.type;
}
