/**
 * An in-memory connection to a daemon, for a client in the same process or for a proxy.
 *
 * ```text
 *   OPEN ──▶ CLOSING ──▶ CLOSED
 * ```
 *
 * - OPEN: frames flow in both directions.
 * - CLOSING: `close` still delivers the daemon's buffered frames, and `destroy` drops them.
 * - CLOSED: the protocol handler has stopped. The client is notified in the next microtask.
 *
 * Delivery is asynchronous, so neither side is ever called from inside the other. Frames have no size limit,
 * because the client shares this process's memory anyway. Promises stand in for `queueMicrotask`, which
 * Jest's fake timers replace.
 *
 * @module
 */
import { setImmediate } from "node:timers/promises";
import type { Fault } from "../../client/protocol/codes.ts";
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import { assert } from "../runtime/assert.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import {
  type Channel,
  type CloseCode,
  type Delivery,
  type HandlerFactory,
  type ProtocolHandler,
  RESPONSE_TIMEOUT_MS,
} from "../api/protocol_handler.ts";
import type { Connection, Connections } from "./connections.ts";
import { Liveness } from "./liveness.ts";
import type { Output } from "./output_gate.ts";

/** How long to serve the client before yielding to the event loop. */
const BUSY_MS_MAX = 25;
/** Captured before the host program's tests can replace it with a fake timer. */
const yieldToEventLoop = setImmediate;

/**
 * Connects a client in this process; `events` receives the daemon's frames. `shouldYield` is called before
 * each batch of requests, with the time since the connection last yielded to the event loop. `peer` is the
 * address that the connection limits apply to. With `isQueued`, requests take turns with those of the
 * sockets.
 */
export function connectInProcess(
  connections: Connections,
  createHandler: HandlerFactory,
  events: TransportEvents,
  {
    shouldYield = (busyMs: number): boolean => busyMs > BUSY_MS_MAX,
    peer = "this process",
    isQueued = false,
  } = {},
): Transport {
  const connection = new InProcessConnection(
    connections,
    createHandler,
    events,
    isQueued ? undefined : shouldYield,
    peer,
  );
  return { send: (text) => connection.enqueue(text), close: () => connection.disconnect() };
}

class InProcessConnection implements Connection, Channel {
  readonly liveness = new Liveness(this);
  readonly handler: ProtocolHandler;
  readonly transport = "in-process";
  readonly descriptors = 0;
  readonly #connections: Connections;
  readonly #events: TransportEvents;
  /** Undefined if the scheduler decides when to yield. */
  readonly #shouldYield: ((busyMs: number) => boolean) | undefined;
  #inbox: string[] = [];
  #outbox: string[] = [];
  /** When to give up on the outbox at the gate, and whether it has only pongs. */
  #dueMs = Infinity;
  #isPong = true;
  #yieldedAtMs = SYSTEM_CLOCK.now();
  #state: "open" | "closing" | "closed" = "open";

  constructor(
    connections: Connections,
    createHandler: HandlerFactory,
    events: TransportEvents,
    shouldYield: ((busyMs: number) => boolean) | undefined,
    readonly peer: string,
  ) {
    this.#connections = connections;
    this.#events = events;
    this.#shouldYield = shouldYield;
    this.handler = createHandler(this);
    connections.batch(() => connections.add(this));
  }

  /** Always 0, because output is delivered at the end of each batch. */
  get unsentBytes(): number {
    return 0;
  }

  /** Queues a frame from the client. */
  enqueue(frame: string): void {
    if (this.#state !== "open") return;
    if (this.#inbox.length === 0) void this.#receiveSoon();
    this.#inbox.push(frame);
  }

  /** Closes the connection from the client's side. */
  disconnect(): void {
    void Promise.resolve().then(() => this.#connections.batch(() => this.destroy()));
  }

  send(frame: string, delivery?: Delivery): void {
    if (this.#state !== "open") return;
    const dueMs = delivery?.dueMs ?? this.#connections.clock.now() + RESPONSE_TIMEOUT_MS;
    this.#dueMs = Math.min(this.#dueMs, dueMs);
    this.#isPong &&= delivery?.isPong === true;
    if (this.#outbox.length === 0) this.#connections.requestFlush(this);
    this.#outbox.push(frame);
  }

  admit(account: string, isResume?: boolean, resumesOver?: string): Fault | undefined {
    return this.#connections.admit(this, account, isResume, resumesOver);
  }

  async defer(work: () => void): Promise<void> {
    await undefined;
    this.#connections.batch(work);
  }

  close(_code: CloseCode): void {
    if (this.#state !== "open") return;
    this.#state = "closing";
    this.#connections.requestFlush(this);
  }

  closeLater(frame: string, code: CloseCode): void {
    // No delay: guessing access keys within the same process is no threat.
    this.send(frame);
    this.close(code);
  }

  flush(): void {
    this.liveness.hasWritten = true;
    const written = this.#outbox;
    this.#outbox = [];
    const deliver = () =>
      void Promise.resolve().then(() => {
        for (const frame of written) this.#events.onMessage(frame);
      });
    const output = { dueMs: this.#dueMs, isPong: this.#isPong, deliver, giveUp: () => this.destroy() };
    [this.#dueMs, this.#isPong] = [Infinity, true];
    if (written.length > 0) this.#hold(output);
    if (this.#state === "closing") this.#end();
  }

  destroy(): void {
    this.#outbox = [];
    if (this.#state !== "closed") this.#end();
  }

  async #receiveSoon(): Promise<void> {
    // The sender may be inside a batch, and may have more frames.
    await undefined;
    // A proxy has no policy of its own, and takes turns with the other connections.
    if (!this.#shouldYield) return void this.#connections.schedule(() => this.#receive());
    // Otherwise a client in a tight loop would run on microtasks alone and starve all timers, including those
    // that renew its locks.
    if (this.#shouldYield(SYSTEM_CLOCK.now() - this.#yieldedAtMs)) {
      await yieldToEventLoop();
      this.#yieldedAtMs = SYSTEM_CLOCK.now();
    }
    this.#connections.batch(() => this.#receive());
  }

  #receive(): void {
    const frames = this.#inbox;
    this.#inbox = [];
    for (const [index, frame] of frames.entries()) {
      if (this.#state !== "open") return;
      const { backlog } = this.handler;
      if (backlog) {
        this.#inbox = frames.slice(index);
        return void backlog.then(() => this.#connections.batch(() => this.#receive()));
      }
      this.handler.receive(frame);
      this.#connections.received(this);
    }
  }

  #end(): void {
    assert(this.#state !== "closed", "a connection closes once");
    this.#state = "closed";
    this.#connections.beginClose(this);
    const notify = () =>
      void Promise.resolve().then(() => {
        this.#connections.batch(() => this.#connections.remove(this));
        this.#events.onClose(undefined);
      });
    this.#hold({
      dueMs: this.#connections.clock.now() + RESPONSE_TIMEOUT_MS,
      deliver: notify,
      giveUp: notify,
    });
  }

  #hold(output: Output): void {
    const { outputGate } = this.#connections;
    if (outputGate) outputGate.hold(output);
    else output.deliver();
  }
}
