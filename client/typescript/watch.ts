/**
 * Async iterators for lock events (`Watch`) and connection events (`StatusStream`).
 *
 * States of a watch:
 *
 * ```text
 * OPENING → OPEN    the server confirmed the watch; from now on, every gap produces a resync event
 * OPENING → ENDED   the server rejected the watch, or as below
 * OPEN    → OPEN    the watch was restarted in a new session, which produces a resync event
 * OPEN    → ENDED   the consumer stopped, the signal aborted, the client closed, or a restart was rejected
 * ```
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import type { ConnectionError, LockError } from "./errors.ts";
import type { EventName, EventPush, Party, ResyncPush } from "../protocol/messages.ts";

/** A state change of a holder or waiter. */
export interface NameEvent {
  readonly event: EventName;
  readonly name: string;
  /** The holder or waiter concerned. */
  readonly party: Party;
  /** Why the lock was lost or broken. */
  readonly reason?: string;
}

/**
 * Events were dropped because of a slow consumer or server, a restart, or a failover. Call `list` to reload
 * the current state.
 */
export interface MissedEvents {
  readonly event: "resync";
}

/** An event of a {@link Watch}. */
export type WatchedEvent = NameEvent | MissedEvents;

/** Options of a watch. */
export interface WatchOptions {
  /** Ends the watch; its stream then ends without an error. */
  readonly signal?: AbortSignal | undefined;
}

/** A session was opened or resumed. */
export interface ConnectedEvent {
  readonly type: "connected";
  /** The address of the server, without secrets. */
  readonly server: string;
  /** Id of the session. */
  readonly session: string;
  /** True if the previous session was resumed with its locks, and false for a new session. */
  readonly resumed: boolean;
}

/** The connection has ended. */
export interface DisconnectedEvent {
  readonly type: "disconnected";
  readonly server: string;
  /** Id of the session. */
  readonly session: string;
  readonly error: ConnectionError;
  /**
   * True if the client is trying to resume within the grace period. If false, the session's locks are lost.
   */
  readonly resumable: boolean;
}

/** Connecting failed on every server. The client retries after `delay` milliseconds. */
export interface RetryingEvent {
  readonly type: "retrying";
  readonly error: ConnectionError;
  /** In milliseconds. */
  readonly delay: number;
}

/** A server is shutting down. Existing locks remain held, and new requests go to another server. */
export interface DrainingEvent {
  readonly type: "draining";
  readonly server: string;
  /** Id of the session. */
  readonly session: string;
  /** Maximum milliseconds until the server exits. */
  readonly closesIn: number;
}

/** Releasing a disposed lock failed. The server frees the lock when its session ends or its TTL expires. */
export interface ReleaseFailedEvent {
  readonly type: "release-failed";
  /** The lock name. */
  readonly name: string;
  readonly error: LockError;
}

/** The client has shut down. `error` is null after `close()`, and otherwise gives the permanent failure. */
export interface ClosedEvent {
  readonly type: "closed";
  readonly error: ConnectionError | null;
}

/** An event of a {@link StatusStream}. */
export type StatusEvent =
  | ConnectedEvent
  | DisconnectedEvent
  | RetryingEvent
  | DrainingEvent
  | ReleaseFailedEvent
  | ClosedEvent;

/** Buffer size of a watch. On overflow, new events are dropped and replaced by a resync event. */
export const WATCH_EVENTS_MAX = 10_000;
/** Buffer size of a status stream. On overflow, the oldest events are dropped, since they matter least. */
export const STATUS_EVENTS_MAX = 1_000;

/** A buffered, single-consumer async iterator. Break out of the loop or dispose of the stream to close it. */
export abstract class EventStream<T>
  implements AsyncIterator<T, undefined, undefined>, AsyncIterable<T>, AsyncDisposable {
  /** @internal Events that the consumer has not read yet. */
  protected values: T[] = [];
  #isEnded = false;
  #error: unknown;
  #notify!: () => void;
  #changed = new Promise<void>((resolve) => this.#notify = resolve);

  /**
   * Resolves to the next event.
   *
   * @throws {LockError} if the watch was rejected, for example with `LIMIT` or `BAD_REQUEST`.
   * @throws {ConnectionError} if the client was closed, or no server was reachable to start the watch.
   */
  async next(): Promise<IteratorResult<T, undefined>> {
    for (;;) {
      if (this.values.length > 0) return { value: this.values.shift()!, done: false };
      if (this.#error !== undefined) throw this.#error;
      if (this.#isEnded) return { value: undefined, done: true };
      await this.#changed;
    }
  }

  /** Ends the stream. Idempotent; never throws. */
  return(): Promise<IteratorResult<T, undefined>> {
    this.values = [];
    if (!this.#isEnded) {
      this.end();
      this.unsubscribe();
    }
    return Promise.resolve({ value: undefined, done: true });
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  /** Ends the stream, like {@link return}. */
  async [Symbol.asyncDispose](): Promise<void> {
    await this.return();
  }

  /** @internal Adds an event, unless the stream has ended. */
  protected push(value: T): void {
    if (this.#isEnded) return;
    this.values.push(value);
    this.#wake();
  }

  /** @internal Ends the stream. The consumer receives the buffered events first, then `error` if given. */
  protected end(error?: unknown): void {
    if (this.#isEnded) return;
    this.#isEnded = true;
    this.#error = error;
    this.#wake();
  }

  /** @internal Unsubscribes from the event source. */
  protected abstract unsubscribe(): void;

  #wake(): void {
    this.#notify();
    this.#changed = new Promise((resolve) => this.#notify = resolve);
  }
}

/** Listens to a watch. */
export interface WatchListener {
  /** Handles a lock event or a resync notice. */
  onPush(push: EventPush | ResyncPush): void;
  /** Called when no more events will come. */
  end(error: LockError): void;
}

/** Starts a watch, and resolves to a function that stops it; rejected when the watch is refused. */
export type StartWatch = (prefix: string, listener: WatchListener) => Promise<() => void>;

/**
 * Streams the events of all names that begin with a prefix, in the order in which they happened.
 *
 * ```ts ignore
 * for await (const event of client.watch("invoice/")) {
 *   if (event.event === "resync") continue;
 *   console.log(event.name, event.event, event.party.client?.name);
 * }
 * ```
 */
export class Watch extends EventStream<WatchedEvent> {
  readonly #started: Promise<() => void>;
  readonly #unlisten: () => void;

  /**
   * Resolves once the watch is active. Await it before calling `list`, so that no change falls between the
   * listing and the first event. Rejects with the same errors as {@link next}.
   */
  readonly ready: Promise<void>;

  /** @internal */
  constructor(begin: StartWatch, prefix: string, { signal }: WatchOptions = {}) {
    super();
    this.#unlisten = onAbort(signal, () => void this.return());
    this.#started = begin(prefix, {
      onPush: (push) => this.#onPush(push),
      end: (error) => this.#fail(error),
    });
    this.ready = this.#started.then(() => {});
    // {@link next} reports the error, too.
    this.ready.catch((error) => this.#fail(error));
    if (signal?.aborted) void this.return();
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  get [Symbol.toStringTag](): string {
    return "Watch";
  }

  /** @internal */
  protected override unsubscribe(): void {
    this.#unlisten();
    // Do not await, since the server may be unreachable. `ready` already reports startup errors.
    this.#started.then((stop) => stop(), () => {});
  }

  #onPush(push: EventPush | ResyncPush): void {
    const { length } = this.values;
    if (length > WATCH_EVENTS_MAX) return;
    // A full buffer ends with one resync event that stands for all dropped events.
    if (length === WATCH_EVENTS_MAX || push.push === "resync") return this.push({ event: "resync" });
    const { event, name, party, reason } = push;
    this.push({ event, name, party, ...(reason === undefined ? {} : { reason }) });
  }

  #fail(error: LockError): void {
    this.end(error);
    this.unsubscribe();
  }
}

/**
 * Streams the connection events of one client, from now on until it is closed.
 *
 * ```ts ignore
 * for await (const event of client.status()) console.log(event.type);
 * ```
 */
export class StatusStream extends EventStream<StatusEvent> {
  readonly #streams: Set<StatusStream>;

  /** @internal */
  constructor(streams: Set<StatusStream>) {
    super();
    this.#streams = streams.add(this);
  }

  /** Stops Vue and similar frameworks from proxying this object, which would break its private fields. */
  get [Symbol.toStringTag](): string {
    return "StatusStream";
  }

  /** @internal */
  emit(event: StatusEvent): void {
    if (this.values.length === STATUS_EVENTS_MAX) this.values.shift();
    this.push(event);
    if (event.type === "closed") this.end();
  }

  /** @internal */
  protected override unsubscribe(): void {
    this.#streams.delete(this);
  }
}

/** Broadcasts connection events to all status streams of a client. */
export class StatusEmitter {
  readonly #streams = new Set<StatusStream>();
  #last: ClosedEvent | undefined;

  /** Opens a stream of future events. If the client is closed, the stream yields only the `closed` event. */
  open(): StatusStream {
    const stream = new StatusStream(this.#streams);
    if (this.#last !== undefined) this.emit(this.#last);
    return stream;
  }

  emit(event: StatusEvent): void {
    for (const stream of this.#streams) stream.emit(event);
    if (event.type !== "closed") return;
    this.#last = event;
    this.#streams.clear();
  }
}
