/**
 * Starts the renewal worker and provides main-thread proxies for the connections that it owns.
 *
 * @module
 */
import { type Certificates, type Dial, resolveCertificates } from "../address.ts";
import type { Clock } from "../clock.ts";
import type {
  OpenTransport,
  RenewalId,
  Renewer,
  Transport,
  TransportEvents,
} from "../transport/transport.ts";
import type { ConnectionId, PlainError, Port, WorkerCommand, WorkerReport } from "./messages.ts";
import { startThread } from "./thread.ts";

export interface WorkerStart {
  /** Location of the worker script. Defaults to the bundled script. */
  readonly worker: string | URL | undefined;
  /** See `DialOptions`. */
  readonly ca: Certificates | undefined;
  /** Creates the error that connections report if the worker exits. */
  readonly failure: (cause: Error) => Error;
}

export function startWorker(
  clock: Clock,
  { worker, ca, failure }: WorkerStart,
): { readonly dial: Dial; readonly end: () => void } {
  const thread = startThread(worker);
  const connections = new WorkerConnections(thread, clock, ca);
  thread.onFailure((error) => connections.fail(failure(error)));
  return {
    dial: (address, signal) => Promise.resolve(connections.opener(address, signal)),
    end: () => thread.end(),
  };
}

/**
 * Number of shared-memory slots for renewal timestamps. Additional leases fall back to messages, which a
 * blocked main thread cannot read.
 */
const SLOTS = 4_096;
/** Sentinel for a slot with no renewal yet. Slots hold timestamps in microseconds. */
const NEVER = -(2n ** 62n);

/** Opens connections through a renewal worker. */
export class WorkerConnections {
  readonly #port: Port<WorkerReport, WorkerCommand>;
  readonly #clock: Clock;
  readonly #ca: Certificates | undefined;
  readonly #transports = new Map<ConnectionId, WorkerTransport>();
  readonly #memory: BigInt64Array | undefined;
  readonly #freeSlots: number[] = [];
  #lastId = 0;
  #failure: Error | undefined;

  constructor(port: Port<WorkerReport, WorkerCommand>, clock: Clock, ca?: Certificates) {
    this.#port = port;
    this.#clock = clock;
    this.#ca = ca;
    port.listen((report) => this.#onReport(report));
    // Absent in pages that are not cross-origin isolated.
    if (typeof SharedArrayBuffer === "undefined") return;
    const memory = new SharedArrayBuffer(SLOTS * BigInt64Array.BYTES_PER_ELEMENT);
    this.#memory = new BigInt64Array(memory);
    this.#freeSlots = Array.from({ length: SLOTS }, (_, index) => SLOTS - 1 - index);
    port.post({ do: "share", memory });
  }

  /** Returns the function that opens a channel to an address. */
  opener(address: URL, signal: AbortSignal): OpenTransport {
    return (events) =>
      new Promise((resolve, reject) => {
        signal.throwIfAborted();
        if (this.#failure !== undefined) throw this.#failure;
        const ca = resolveCertificates(this.#ca);
        const id = ++this.#lastId;
        const onAbort = () => {
          // Do not wait for the worker to confirm, since the worker itself may be unresponsive.
          transport.close();
          this.#transports.delete(id);
          reject(signal.reason);
        };
        const transport: WorkerTransport = new WorkerTransport(this, id, events, (error) => {
          signal.removeEventListener("abort", onAbort);
          if (error === undefined) resolve(transport);
          else reject(error);
        });
        this.#transports.set(id, transport);
        signal.addEventListener("abort", onAbort);
        this.post({ do: "open", id, url: address.href, ca });
      });
  }

  /** Fails all connections after the worker has exited. */
  fail(error: Error): void {
    this.#failure ??= error;
    for (const transport of this.#transports.values()) transport.fail(this.#failure);
    this.#transports.clear();
  }

  post(command: WorkerCommand): void {
    this.#port.post(command);
  }

  send(id: ConnectionId, frame: string): void {
    this.post({ do: "send", id, frame, nowMs: this.#clock.now() });
  }

  /** Starts renewing a lease. Returns its shared-memory slot, or undefined if none is available. */
  keep(id: ConnectionId, lease: RenewalId, lifeMs: number): number | undefined {
    const slot = this.#freeSlots.pop();
    if (slot !== undefined) Atomics.store(this.#memory!, slot, NEVER);
    this.post({ do: "keep", id, lease, lifeMs, nowMs: this.#clock.now(), slot });
    return slot;
  }

  /** Returns the renewal timestamp in a slot, in milliseconds. */
  read(slot: number): number {
    const micros = Atomics.load(this.#memory!, slot);
    return micros === NEVER ? -Infinity : Number(micros) / 1_000;
  }

  #onReport(report: WorkerReport): void {
    // Reuse a slot only after the worker confirms that it has stopped writing to it.
    if (report.is === "dropped") return void this.#freeSlots.push(report.slot);
    const transport = this.#transports.get(report.id);
    if (report.is === "failed" || report.is === "closed") this.#transports.delete(report.id);
    transport?.onReport(report);
  }
}

class WorkerTransport implements Transport, Renewer {
  readonly renewer: Renewer = this;
  readonly #connections: WorkerConnections;
  readonly #id: ConnectionId;
  readonly #events: TransportEvents;
  readonly #onSettled: (error?: Error) => void;
  readonly #slots = new Map<RenewalId, number | undefined>();
  readonly #confirmedMs = new Map<RenewalId, number>();
  #isOpen = false;

  /** @param onSettled Called when the transport is open, or with the error of a failed attempt. */
  constructor(
    connections: WorkerConnections,
    id: ConnectionId,
    events: TransportEvents,
    onSettled: (error?: Error) => void,
  ) {
    this.#connections = connections;
    this.#id = id;
    this.#events = events;
    this.#onSettled = onSettled;
  }

  send(frame: string): void {
    this.#connections.send(this.#id, frame);
  }

  close(): void {
    this.#connections.post({ do: "close", id: this.#id });
  }

  expect(frame: string): void {
    this.#connections.post({ do: "expect", id: this.#id, frame });
  }

  keep(lease: RenewalId, lifeMs: number): void {
    if (this.#slots.has(lease)) this.drop(lease);
    this.#slots.set(lease, this.#connections.keep(this.#id, lease, lifeMs));
  }

  drop(lease: RenewalId): void {
    this.#slots.delete(lease);
    this.#confirmedMs.delete(lease);
    this.#connections.post({ do: "drop", id: this.#id, lease });
  }

  confirmedMs(lease: RenewalId): number {
    const slot = this.#slots.get(lease);
    return slot === undefined ? this.#confirmedMs.get(lease) ?? -Infinity : this.#connections.read(slot);
  }

  /** Ends the transport, because its worker has ended. */
  fail(error: Error): void {
    if (this.#isOpen) this.#events.onClose(error);
    else this.#onSettled(error);
  }

  /** Handles a message of the worker about this connection. */
  onReport(report: Exclude<WorkerReport, { is: "dropped" }>): void {
    switch (report.is) {
      case "opened":
        this.#isOpen = true;
        return this.#onSettled();
      case "failed":
        return this.#onSettled(errorOf(report.error));
      case "message":
        // Acknowledge first, because the lock's listeners may block this thread.
        if (report.isLoss) this.#connections.post({ do: "ackLoss", id: this.#id });
        return this.#events.onMessage(report.frame);
      case "closed":
        this.#events.onClose(report.error && errorOf(report.error));
        return this.#slots.clear();
      case "confirmed":
        if (this.#slots.has(report.lease)) this.#confirmedMs.set(report.lease, report.sentMs);
    }
  }
}

function errorOf({ message, code }: PlainError): Error {
  return Object.assign(new Error(message), code === undefined ? {} : { code });
}
