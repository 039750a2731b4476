/**
 * The lifecycle of the connections that carry sessions (TCP, WebSocket and in-process), and the batching of
 * their output.
 *
 * All work on sessions happens in a *batch*, such as the frames of one read or the timers that are due.
 * Frames sent during a batch are buffered, and each connection writes them together when the batch ends.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { CLOSE, type ProtocolHandler } from "../api/protocol_handler.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Timers } from "../runtime/deadlines.ts";
import { type Limits, RELAY_DESCRIPTORS } from "../runtime/limits.ts";
import type { Log } from "../runtime/log.ts";
import { SHUTTING_DOWN } from "../runtime/refusal.ts";
import type { OutputGate } from "./output_gate.ts";
import type { Scheduler } from "../runtime/scheduler.ts";
import { type Deferred, deferred } from "../runtime/portable.ts";
import type { Evictable } from "./descriptor_budget.ts";
import { ConnectionLimiter, type LimiterOptions } from "./limiter.ts";
import { type Liveness, LivenessMonitor } from "./liveness.ts";

export interface Connection extends Evictable {
  readonly handler: ProtocolHandler;
  readonly liveness: Liveness;
  /** Starts writing the frames that were buffered during the batch. */
  flush(): void;
  /** Reports why the connection gets no session, and closes it. Absent for in-process connections. */
  refuse?(fault: Fault): void;
  /** Drops held output, reports the error at once, and closes. Absent for in-process connections. */
  abort?(fault: Fault): void;
}

export interface ConnectionsOptions extends LimiterOptions {
  readonly clock: Clock;
  readonly timers: Timers;
  readonly scheduler: Scheduler;
  /** Must be throttled, because peers can trigger warnings at will. */
  readonly log: Log;
  readonly limits: Limits;
  /** Called at the end of each batch. Frames that it sends are flushed too. */
  readonly afterBatch: () => void;
  /** The gate that all output must pass. Absent in the test server. */
  readonly outputGate?: OutputGate | undefined;
  /** Called when a batch throws, after which no state can be trusted. */
  readonly onBroken: (error: unknown) => void;
}

export class Connections {
  readonly limits: Limits;
  readonly log: Log;
  readonly clock: Clock;
  readonly scheduler: Scheduler;
  readonly limiter: ConnectionLimiter;
  readonly outputGate: OutputGate | undefined;
  /** Counters for metrics. */
  readonly counts = { accepted: 0, refused: 0, slowReaders: 0, longFrames: 0, failedAccepts: 0 };
  readonly #options: ConnectionsOptions;
  readonly #monitor: LivenessMonitor;
  /** A closing connection has no protocol handler any more, but still has its socket. */
  readonly #states = new Map<Connection, "open" | "closing">();
  #unflushed: Connection[] = [];
  #shutdown: Deferred | undefined;
  readonly #onRemoved = new Map<Connection, Deferred>();

  constructor(options: ConnectionsOptions) {
    this.#options = options;
    this.limits = options.limits;
    this.log = options.log;
    this.clock = options.clock;
    this.scheduler = options.scheduler;
    this.outputGate = options.outputGate;
    this.limiter = new ConnectionLimiter(options);
    this.#monitor = new LivenessMonitor(options.timers, options.limits.helloTimeoutMs);
  }

  /** The number of connections, including HTTP and closing ones. */
  get size(): number {
    return this.limiter.size;
  }

  /** Why new clients are currently refused, if they are [P-61]. */
  get refusal(): Fault<"LIMIT" | "DRAINING"> | undefined {
    return this.#shutdown ? SHUTTING_DOWN : this.limiter.refusal();
  }

  /** Registers a new connection and starts its hello timeout. */
  add(connection: Connection): void {
    this.limiter.add(connection);
    this.#states.set(connection, "open");
    if (this.#shutdown) {
      this.counts.refused++;
      if (connection.refuse) return connection.refuse(SHUTTING_DOWN);
      return connection.handler.fail(SHUTTING_DOWN, CLOSE.policy);
    }
    this.counts.accepted++;
    this.#monitor.add(connection.liveness, this.clock.now());
    connection.handler.onOpen?.();
  }

  /** Implements `Channel.admit`. */
  admit(
    connection: Connection,
    account: string,
    isResume?: boolean,
    resumesOver?: string,
  ): Fault | undefined {
    const afterFailover = resumesOver === undefined ? 0 : descriptorsOf(resumesOver);
    const refusal = this.limiter.activate(connection, account, isResume, afterFailover);
    if (refusal) this.counts.refused++;
    return refusal;
  }

  /** Records that the protocol handler has processed frames from the peer. */
  received(connection: Connection): void {
    this.#monitor.received(connection.liveness, this.clock.now());
  }

  /** Stops the protocol handler, which ends or detaches its session. Idempotent. */
  beginClose(connection: Connection): void {
    if (this.#states.get(connection) !== "open") return;
    this.#states.set(connection, "closing");
    this.limiter.deactivate(connection);
    this.#monitor.remove(connection.liveness);
    connection.handler.onClose();
  }

  /** Forgets a connection whose socket is closed. */
  remove(connection: Connection): void {
    this.beginClose(connection);
    this.#states.delete(connection);
    this.limiter.remove(connection);
    this.#onRemoved.get(connection)?.resolve();
    this.#onRemoved.delete(connection);
    if (this.#states.size === 0) this.#shutdown?.resolve();
  }

  /** Refuses new connections, and resolves when the existing ones have closed. */
  close(): Promise<void> {
    this.#shutdown ??= deferred();
    if (this.#states.size === 0) this.#shutdown.resolve();
    return this.#shutdown.promise;
  }

  /** Resolves when the connections that are closing now have sent their last frames. */
  async flushed(): Promise<void> {
    for (const [connection, state] of this.#states) {
      if (state === "closing" && !this.#onRemoved.has(connection)) {
        this.#onRemoved.set(connection, deferred());
      }
    }
    await Promise.all([...this.#onRemoved.values()].map(({ promise }) => promise));
  }

  /** Fails all connections, because the daemon is no longer active. */
  abortAll(fault: Fault): void {
    for (const connection of this.#states.keys()) connection.abort?.(fault);
  }

  /** Closes all connections without sending their buffered output. */
  destroyAll(): void {
    for (const connection of this.#states.keys()) connection.destroy();
  }

  /** Has the connection flushed at the end of the current batch. */
  requestFlush(connection: Connection): void {
    this.#unflushed.push(connection);
  }

  /** Runs a batch through the fair queue. See {@link Scheduler.run}. */
  schedule(work: () => void): Promise<void> | undefined {
    return this.scheduler.run(() => this.batch(work));
  }

  /** Runs a batch immediately. */
  batch(work: () => void): void {
    try {
      work();
      do {
        this.#flush();
        this.#options.afterBatch();
      } while (this.#unflushed.length > 0);
    } catch (error) {
      this.#options.onBroken(error);
    }
  }

  #flush(): void {
    // A flush can close a connection, whose locks then go to other connections, which need a flush in turn.
    while (this.#unflushed.length > 0) {
      const connections = this.#unflushed;
      const now = this.clock.now();
      this.#unflushed = [];
      for (const connection of connections) {
        connection.flush();
        this.#monitor.sent(connection.liveness, now);
      }
    }
  }
}

function descriptorsOf(transport: string): number {
  return transport === "websocket" ? RELAY_DESCRIPTORS : 1;
}
