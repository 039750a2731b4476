/**
 * The renewal worker. It owns the client's connections, relays frames in both directions, and sends renewals,
 * so that locks survive a blocked main thread.
 *
 * @module
 */
import type { Dial, DialOptions } from "../address.ts";
import type { Clock } from "../clock.ts";
import { decodeServerMessage } from "../../protocol/codec.ts";
import type { PingResponse, ResponseByOperation } from "../../protocol/messages.ts";
import type { RenewalId, Transport } from "../transport/transport.ts";
import type { ConnectionId, PlainError, Port, WorkerCommand, WorkerReport } from "./messages.ts";

/** Runtime-specific dependencies of the worker. */
export interface WorkerOptions {
  readonly port: Port<WorkerCommand, WorkerReport>;
  readonly dialWith: (options: DialOptions) => Dial;
  /**
   * Must not count suspended time. If only the worker detected a suspend, its timestamps would overstate
   * the remaining time.
   */
  readonly clock: Clock;
}

/** One connection of the worker. */
interface WorkerConnection {
  readonly abort: AbortController;
  readonly renewals: Renewals;
  readonly cells: Map<RenewalId, number>;
  transport: Transport | undefined;
}

/** Executes commands from the main thread. */
export class RenewalWorker {
  readonly #options: WorkerOptions;
  readonly #connections = new Map<ConnectionId, WorkerConnection>();
  #memory: BigInt64Array | undefined;
  /** A lower bound on the main thread's clock minus the worker's clock. */
  #offsetMs = -Infinity;

  constructor(options: WorkerOptions) {
    this.#options = options;
    options.port.listen((command) => this.#execute(command));
  }

  #execute(command: WorkerCommand): void {
    // Message latency can only make the measured offset too small, so keep the maximum.
    if ("nowMs" in command) {
      this.#offsetMs = Math.max(this.#offsetMs, command.nowMs - this.#options.clock.now());
    }
    switch (command.do) {
      case "share":
        this.#memory = new BigInt64Array(command.memory);
        break;
      case "open":
        void this.#open(command);
        break;
      case "close":
        this.#close(command.id);
        break;
      case "send": {
        const connection = this.#connections.get(command.id);
        connection?.renewals.expect(command.frame);
        connection?.transport?.send(command.frame);
        break;
      }
      case "expect":
        this.#connections.get(command.id)?.renewals.expect(command.frame);
        break;
      case "keep":
        this.#keep(command);
        break;
      case "drop":
        this.#drop(command.id, command.target);
        break;
      case "ackLoss": {
        const connection = this.#connections.get(command.id);
        if (connection) connection.renewals.unacknowledgedLosses--;
        break;
      }
    }
  }

  async #open({ id, url, ca }: WorkerCommand & { do: "open" }): Promise<void> {
    const { clock, dialWith, port } = this.#options;
    const connection: WorkerConnection = {
      abort: new AbortController(),
      renewals: new Renewals({
        // Convert to main-thread time immediately, because a later offset may include a suspend.
        clock: { now: () => clock.now() + this.#offsetMs, after: (ms, run) => clock.after(ms, run) },
        send: (frame) => connection.transport?.send(frame),
        confirm: (target, sentMs) => this.#confirm(id, target, sentMs),
      }),
      cells: new Map(),
      transport: undefined,
    };
    this.#connections.set(id, connection);
    try {
      const openTransport = await dialWith({ ca })(new URL(url), connection.abort.signal);
      connection.transport = await openTransport({
        onMessage: (frame) => {
          const { unacknowledgedLosses } = connection.renewals;
          if (connection.renewals.onFrame(frame)) return;
          port.post({
            is: "message",
            id,
            frame,
            isLoss: connection.renewals.unacknowledgedLosses > unacknowledgedLosses,
          });
        },
        onClose: (cause) => this.#ended(id, connection, cause),
      });
      port.post({ is: "opened", id });
      if (connection.abort.signal.aborted) connection.transport.close();
    } catch (error) {
      this.#connections.delete(id);
      port.post({ is: "failed", id, error: serializeError(error) });
    }
  }

  #close(id: ConnectionId): void {
    const connection = this.#connections.get(id);
    connection?.abort.abort(new Error("The connection attempt was aborted."));
    connection?.renewals.end();
    connection?.transport?.close();
  }

  #ended(id: ConnectionId, connection: WorkerConnection, cause: Error | undefined): void {
    connection.renewals.end();
    // Report the close first, so that the main thread stops reading the cells before they are reused.
    this.#options.port.post({ is: "closed", id, error: cause && serializeError(cause) });
    for (const target of [...connection.cells.keys()]) this.#drop(id, target);
    this.#connections.delete(id);
  }

  #keep({ id, target, lifeMs, cell }: WorkerCommand & { do: "keep" }): void {
    const connection = this.#connections.get(id);
    if (cell !== undefined) {
      if (connection === undefined) this.#options.port.post({ is: "dropped", cell });
      else connection.cells.set(target, cell);
    }
    connection?.renewals.keep(target, lifeMs);
  }

  #drop(id: ConnectionId, target: RenewalId): void {
    const connection = this.#connections.get(id);
    connection?.renewals.drop(target);
    const cell = connection?.cells.get(target);
    if (cell === undefined) return;
    connection?.cells.delete(target);
    this.#options.port.post({ is: "dropped", cell });
  }

  #confirm(id: ConnectionId, target: RenewalId, sentMs: number): void {
    const cell = this.#connections.get(id)?.cells.get(target);
    if (cell === undefined || this.#memory === undefined) {
      return this.#options.port.post({ is: "confirmed", id, target, sentMs });
    }
    Atomics.store(this.#memory, cell, BigInt(Math.floor(sentMs * 1_000)));
  }
}

function serializeError(error: unknown): PlainError {
  const { code, message } = error as { readonly code?: unknown; readonly message?: unknown };
  return { message: String(message ?? error), code: typeof code === "string" ? code : undefined };
}

/** The worker's request ids start here, so that they never collide with the main thread's ids ([P-25]). */
const FIRST_ID = 2 ** 52;
/** Lower bound on `validFor` when scheduling pings, which limits the ping rate as validity runs out. */
const VALID_MS_MIN = 400;

export interface RenewalsOptions {
  readonly clock: Clock;
  readonly send: (frame: string) => void;
  /** Called after a successful renewal, which was sent at `sentMs` by the clock. */
  readonly confirm: (target: RenewalId, sentMs: number) => void;
}

interface Renewal {
  readonly lifeMs: number;
  stop: () => void;
  /** For a lock: `pending` while a renewal is in flight, and `overdue` if the next is already due. */
  state: "idle" | "pending" | "overdue";
}

/** Sends renewals on one connection by interleaving its own requests with the main thread's. */
export class Renewals {
  /**
   * Number of `lost` pushes that the main thread has not processed. Pings confirm nothing while this
   * is nonzero, because they do not cover locks that the server has already reported as lost ([P-18]).
   */
  unacknowledgedLosses = 0;
  readonly #options: RenewalsOptions;
  readonly #renewals = new Map<RenewalId, Renewal>();
  readonly #sent = new Map<number, { readonly target: RenewalId; readonly sentMs: number }>();
  /** TTLs of pending acquires, by request id. */
  readonly #ttls = new Map<number, number>();
  #lastId = FIRST_ID;
  /** How long the server may delay a background ping, or 0 if it does not support them ([P-201]). */
  #pingDelayMs = 0;

  constructor(options: RenewalsOptions) {
    this.#options = options;
  }

  /**
   * Inspects an outgoing request, so that renewal can start at the grant even if the main thread is blocked.
   * The main thread later calls {@link keep} or {@link drop}.
   */
  expect(frame: string): void {
    const { id, op, ttl } = JSON.parse(frame);
    if (op === "acquire" && ttl !== undefined) this.#ttls.set(id, ttl);
  }

  /** Renews a target whenever a quarter of its duration has passed. */
  keep(target: RenewalId, lifeMs: number): void {
    this.drop(target);
    const renewal: Renewal = { lifeMs, stop: () => {}, state: "idle" };
    this.#renewals.set(target, renewal);
    this.#arm(target, renewal);
  }

  /** Stops renewing a target and ignores any response still in flight. */
  drop(target: RenewalId): void {
    this.#renewals.get(target)?.stop();
    this.#renewals.delete(target);
    for (const [id, sent] of this.#sent) if (sent.target === target) this.#sent.delete(id);
  }

  /** Stops all renewals: the connection has ended. */
  end(): void {
    for (const { stop } of this.#renewals.values()) stop();
    this.#renewals.clear();
    this.#sent.clear();
  }

  /** Processes a server frame. Returns true if it was consumed, or false if it must go to the main thread. */
  onFrame(frame: string): boolean {
    const message = decodeServerMessage(frame);
    // The client handles invalid messages.
    if (message === undefined || message === "ignored") return false;
    if ("push" in message) {
      // The main thread detects expiry on its own clock, so only other losses count.
      if (message.push === "lost" && !["expired", "max-hold"].includes(message.reason)) {
        this.unacknowledgedLosses++;
      }
      if (message.push !== "ping") return false;
      this.#ping(++this.#lastId);
      return true;
    }
    if (message.id === null) return false;
    if (message.id <= FIRST_ID) {
      if ("pingDelay" in message) this.#pingDelayMs = Number(message.pingDelay);
      const ttlMs = this.#ttls.get(message.id);
      this.#ttls.delete(message.id);
      if (ttlMs !== undefined && message.ok) this.keep(message.id, ttlMs);
      return false;
    }
    const sent = this.#sent.get(message.id);
    this.#sent.delete(message.id);
    const renewal = sent && this.#renewals.get(sent.target);
    if (sent === undefined || renewal === undefined) return true;
    const { target, sentMs } = sent;
    const isOverdue = renewal.state === "overdue";
    renewal.state = "idle";
    if (isOverdue) this.#renew(target, renewal);
    if (!message.ok) return true;
    if (typeof target !== "number" && this.unacknowledgedLosses > 0) return true;
    const { validFor = 0, expiresIn = Infinity } = message as PingResponse & ResponseByOperation["renew"];
    // Backdate a renewal that grants less than the full duration.
    const leftMs = target === "validity" ? validFor : Math.min(expiresIn, renewal.lifeMs);
    this.#options.confirm(target, sentMs + leftMs - renewal.lifeMs);
    if (target === "validity" && validFor > 0) this.#arm(target, renewal, Math.max(validFor, VALID_MS_MIN));
    return true;
  }

  #arm(target: RenewalId, renewal: Renewal, leftMs = renewal.lifeMs): void {
    renewal.stop();
    const earlierMs = target === "session" ? this.#pingDelayMs : 0;
    renewal.stop = this.#options.clock.after(leftMs / 4 - earlierMs, () => {
      // Allow one renewal in flight per lock, to avoid adding load to a slow store.
      if (renewal.state === "pending") renewal.state = "overdue";
      else this.#renew(target, renewal);
    });
  }

  #renew(target: RenewalId, renewal: Renewal): void {
    this.#arm(target, renewal);
    const id = ++this.#lastId;
    this.#sent.set(id, { target, sentMs: this.#options.clock.now() });
    if (typeof target !== "number") return this.#ping(id);
    renewal.state = "pending";
    this.#options.send(JSON.stringify({ id, op: "renew", lock: target }));
  }

  #ping(id: number): void {
    this.#options.send(JSON.stringify({ id, op: "ping", background: this.#pingDelayMs > 0 || undefined }));
  }
}
