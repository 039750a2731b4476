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
 * Number of shared-memory cells for renewal timestamps. Additional targets fall back to messages, which a
 * blocked main thread cannot read.
 */
const CELLS = 4_096;
/** Sentinel for a cell with no renewal yet. Cells hold timestamps in microseconds. */
const NEVER = -(2n ** 62n);

/** Opens connections through a renewal worker. */
export class WorkerConnections {
  readonly #port: Port<WorkerReport, WorkerCommand>;
  readonly #clock: Clock;
  readonly #ca: Certificates | undefined;
  readonly #transports = new Map<ConnectionId, WorkerTransport>();
  readonly #memory: BigInt64Array | undefined;
  readonly #freeCells: number[] = [];
  #lastId = 0;
  #failure: Error | undefined;

  constructor(port: Port<WorkerReport, WorkerCommand>, clock: Clock, ca?: Certificates) {
    this.#port = port;
    this.#clock = clock;
    this.#ca = ca;
    port.listen((report) => this.#onReport(report));
    // Absent in pages that are not cross-origin isolated.
    if (typeof SharedArrayBuffer === "undefined") return;
    const memory = new SharedArrayBuffer(CELLS * BigInt64Array.BYTES_PER_ELEMENT);
    this.#memory = new BigInt64Array(memory);
    this.#freeCells = Array.from({ length: CELLS }, (_, index) => CELLS - 1 - index);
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

  unref(): void {
    this.#port.unref?.();
  }

  send(id: ConnectionId, frame: string): void {
    this.post({ do: "send", id, frame, nowMs: this.#clock.now() });
  }

  /** Starts renewing a target. Returns its shared-memory cell, or undefined if none is available. */
  keep(id: ConnectionId, target: RenewalId, lifeMs: number): number | undefined {
    const cell = this.#freeCells.pop();
    if (cell !== undefined) Atomics.store(this.#memory!, cell, NEVER);
    this.post({ do: "keep", id, target, lifeMs, nowMs: this.#clock.now(), cell });
    return cell;
  }

  /** Returns the renewal timestamp in a cell, in milliseconds. */
  read(cell: number): number {
    const micros = Atomics.load(this.#memory!, cell);
    return micros === NEVER ? -Infinity : Number(micros) / 1_000;
  }

  #onReport(report: WorkerReport): void {
    // Reuse a cell only after the worker confirms that it has stopped writing to it.
    if (report.is === "dropped") return void this.#freeCells.push(report.cell);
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
  readonly #cells = new Map<RenewalId, number | undefined>();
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

  unref(): void {
    this.#connections.unref();
  }

  expect(frame: string): void {
    this.#connections.post({ do: "expect", id: this.#id, frame });
  }

  keep(target: RenewalId, lifeMs: number): void {
    if (this.#cells.has(target)) this.drop(target);
    this.#cells.set(target, this.#connections.keep(this.#id, target, lifeMs));
  }

  drop(target: RenewalId): void {
    this.#cells.delete(target);
    this.#confirmedMs.delete(target);
    this.#connections.post({ do: "drop", id: this.#id, target });
  }

  confirmedMs(target: RenewalId): number {
    const cell = this.#cells.get(target);
    return cell === undefined ? this.#confirmedMs.get(target) ?? -Infinity : this.#connections.read(cell);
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
        return this.#cells.clear();
      case "confirmed":
        if (this.#cells.has(report.target)) this.#confirmedMs.set(report.target, report.sentMs);
    }
  }
}

function errorOf({ message, code }: PlainError): Error {
  return Object.assign(new Error(message), code === undefined ? {} : { code });
}
