/**
 * The parts of a daemon that need no I/O: the store in memory, sessions and the native protocol.
 *
 * @module
 */
import { randomBytes, randomUUID } from "node:crypto";
import { suspendAwareClock } from "../../client/typescript/clock.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import { Dispatcher } from "../api/dispatcher.ts";
import { NativeHandler } from "../api/native.ts";
import type { HandlerFactory } from "../api/protocol_handler.ts";
import { Jobs } from "../jobs/jobs.ts";
import { Connections } from "../net/connections.ts";
import { connectInProcess } from "../net/in_process.ts";
import { BatchClock, SYSTEM_CLOCK } from "../runtime/clock.ts";
import { Timers } from "../runtime/deadlines.ts";
import { DEFAULT_LIMITS as limits } from "../runtime/limits.ts";
import { SILENT_LOG } from "../runtime/log.ts";
import { Scheduler } from "../runtime/scheduler.ts";
import { NO_AUTHENTICATION } from "../auth/access.ts";
import { Administration } from "../session/administration.ts";
import { Leases } from "../session/leases/leases.ts";
import { Sessions } from "../session/sessions.ts";
import { INTERNAL_REQUEST_ID } from "../lock/commands.ts";
import { Store } from "../store/store.ts";

export const SERVER_NAME = "test-server";
/** The longest delay that `setTimeout` supports. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** Connections yield to the event loop by count, because fake time does not show how busy they are. */
const BATCHES_PER_YIELD = 500;

const HEALTH = {
  state: "healthy",
  problems: [],
  warnings: [],
  servers: [{ name: SERVER_NAME, role: "active", version: SOFTWARE_VERSION }],
  etcdMembers: [],
} as const;

export class MemoryDaemon {
  /** Works like the client's clock, so both agree under fake timers that replace only `Date`. */
  readonly #systemNow = suspendAwareClock(SYSTEM_CLOCK.now, SYSTEM_CLOCK.wallMs);
  #advancedMs = 0;
  /** How far the wall clock of the latest job's caller was ahead of the system's. */
  #callerAheadMs = 0;
  readonly #clock = new BatchClock({
    now: () => this.#systemNow() + this.#advancedMs,
    wallMs: () => SYSTEM_CLOCK.wallMs() + this.#callerAheadMs + this.#advancedMs,
  });
  readonly #timers = new Timers();
  readonly #sessions: Sessions;
  readonly #connections: Connections;
  readonly #createHandler: HandlerFactory;
  #timer: ReturnType<typeof setTimeout> | undefined;
  /** -Infinity once stopped, so that no deadline arms the timer again. */
  #timerDueMs = Infinity;

  constructor() {
    const parts = { clock: this.#clock, timers: this.#timers, limits };
    const store = new Store({ ...parts, effects: (effect) => sessions.deliver(effect) });
    const ids = { newId: randomUUID, newSecret: randomUUID };
    const sessions: Sessions = this.#sessions = new Sessions({
      ...parts,
      ...ids,
      store,
      authenticator: NO_AUTHENTICATION,
      dispatch: (session, command) => dispatcher.execute(session, command),
      audit() {},
    });
    this.#connections = new Connections({
      ...parts,
      log: SILENT_LOG,
      scheduler: new Scheduler(this.#clock, () => Promise.resolve()),
      afterBatch: () => this.#armTimer(),
      // Test runners report the uncaught error.
      onBroken: (error) => {
        throw error;
      },
    });
    const { frameBytesMax, locksPerSessionMax, heartbeatMs } = limits;
    const batch = this.#batch;
    const jobs = new Jobs({ ...parts, sessions, log: SILENT_LOG, batch });
    store.table.observe(jobs);
    const leases = new Leases({ sessions, batch, limits, keySecret: randomBytes(32) });
    const dispatcher = new Dispatcher({
      sessions,
      batch,
      limits,
      jobs,
      administration: this.#administration(),
    });
    const options = {
      sessions,
      leases,
      server: { name: SERVER_NAME, version: SOFTWARE_VERSION },
      limits: { frameBytesMax, locksPerSessionMax },
      heartbeatMs,
    };
    this.#createHandler = (channel) => new NativeHandler(options, channel);
  }

  /** Connects a client. `events` receives the daemon's frames. */
  join(events: TransportEvents): Transport {
    let batches = 0;
    const shouldYield = () => ++batches % BATCHES_PER_YIELD === 0;
    return connectInProcess(this.#connections, this.#createHandler, events, { shouldYield });
  }

  /** Drops every connection. The clients are notified in the next microtask. */
  disconnectAll(): void {
    this.#batch(() => this.#connections.destroyAll());
  }

  /** Moves both clocks forward, and renews the locks of connected clients, as the clients would have. */
  advance(ms: number): void {
    this.#batch(() => {
      this.#advancedMs += ms;
      const now = this.#clock.now();
      for (const { id: session, listener, locks } of this.#sessions.all()) {
        if (!listener) continue;
        for (const { id: lock, state } of locks.requests.values()) {
          if (state !== "held") continue;
          this.#sessions.store.table.renew({ session, request: INTERNAL_REQUEST_ID, lock }, now);
        }
      }
      clearTimeout(this.#timer);
      this.#tick();
    });
  }

  /** Sets the wall clock to a caller's, which may be fake, plus the advanced time. Returns that sum. */
  followWallClock(callerWallMs: number): number {
    this.#callerAheadMs = callerWallMs - SYSTEM_CLOCK.wallMs();
    return callerWallMs + this.#advancedMs;
  }

  stop(): void {
    clearTimeout(this.#timer);
    this.#timerDueMs = -Infinity;
    this.disconnectAll();
  }

  readonly #batch = (work: () => void): void => this.#connections.batch(work);

  #administration(): Administration {
    const sessions = this.#sessions;
    const drain = () => {
      if (!sessions.drain.hasBegun) this.#batch(() => sessions.drain.begin(limits.drainTimeoutMs));
    };
    return new Administration({
      sessions,
      batch: this.#batch,
      daemon: { version: SOFTWARE_VERSION, server: SERVER_NAME, store: "memory", limits },
      health: { check: () => Promise.resolve(HEALTH), forget: () => Promise.resolve(false) },
      connectionCount: () => this.#connections.size,
      // Draining runs its own batch, so it must start after the request's batch.
      drain: () => void Promise.resolve().then(drain),
      drainTimeoutMs: limits.drainTimeoutMs,
    });
  }

  #armTimer(): void {
    const dueMs = this.#timers.nextMs();
    if (dueMs >= this.#timerDueMs) return;
    clearTimeout(this.#timer);
    this.#timerDueMs = dueMs;
    const delayMs = Math.min(Math.max(0, Math.ceil(dueMs - this.#clock.now())), TIMER_MS_MAX);
    this.#timer = setTimeout(() => this.#batch(() => this.#tick()), delayMs);
    // Only clients keep the process alive.
    (this.#timer as { unref?(): void }).unref?.();
  }

  #tick(): void {
    this.#timerDueMs = Infinity;
    this.#timers.run(this.#clock.now());
  }
}
