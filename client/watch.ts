/**
 * Streams of events: those of lock names, and those of a client's connections.
 *
 * A watch of names:
 *
 * ```text
 * OPENING → OPEN    the server answered: from here on a resync reports every gap
 * OPENING → ENDED   it refused, or as below
 * OPEN    → OPEN    the session ended, and the watch started again in the next one: a resync says so
 * OPEN    → ENDED   the consumer left it, its signal was aborted, the client was closed, or the next server
 *                   refused it
 * ```
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import type { ConnectionError, LockError } from "./errors.ts";
import type { EventName, EventPush, Party, ResyncPush } from "./protocol/messages.ts";

/** An event of a lock name. */
export interface NameEvent {
  readonly event: EventName;
  readonly name: string;
  /** The holder or waiter concerned. */
  readonly party: Party;
  /** Why the lock was lost or broken. */
  readonly reason?: string;
}

/**
 * Events are missing here: the consumer or the server was too slow, or the server was restarted, or another
 * one goes on. List the names again.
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
  /** True: the same session as before, with its locks. False: a new one without locks. */
  readonly resumed: boolean;
}

/** The connection has ended. */
export interface DisconnectedEvent {
  readonly type: "disconnected";
  readonly server: string;
  /** Id of the session. */
  readonly session: string;
  readonly error: ConnectionError;
  /** True: the session lives on for its grace, and is being resumed. False: its locks are lost. */
  readonly resumable: boolean;
}

/** No server could be reached, or all refused the client; they are tried again after the delay. */
export interface RetryingEvent {
  readonly type: "retrying";
  readonly error: ConnectionError;
  /** In milliseconds. */
  readonly delayMs: number;
}

/** A server leaves service: its locks stay until they are released, and new requests go to another server. */
export interface DrainingEvent {
  readonly type: "draining";
  readonly server: string;
  /** Id of the session. */
  readonly session: string;
  /** Milliseconds after which the server ends at the latest. */
  readonly closesInMs: number;
}

/**
 * The server could not be told of the release of a disposed lock, which ends with its session or its `ttl`.
 */
export interface ReleaseFailedEvent {
  readonly type: "release-failed";
  /** The lock name. */
  readonly name: string;
  readonly error: LockError;
}

/** The client has ended: closed by its program (null), or refused by every server for good. */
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

/**
 * Maximum of events that wait for the consumer of a watch. Later ones are dropped, and reported by a resync.
 */
export const WATCH_EVENTS_MAX = 10_000;
/**
 * Maximum of events that wait for the consumer of a status; the oldest are dropped, since only the newest
 * matter.
 */
export const STATUS_EVENTS_MAX = 1_000;

/**
 * Passes events to one consumer, which reads them in a loop. Leave the loop, or dispose of the stream, to end
 * it.
 */
export abstract class EventStream<T>
  implements AsyncIterator<T, undefined, undefined>, AsyncIterable<T>, AsyncDisposable {
  /** @internal Events that the consumer has not read yet. */
  protected values: T[] = [];
  #isEnded = false;
  #error: unknown;
  #tellNews!: () => void;
  #news = new Promise<void>((resolve) => this.#tellNews = resolve);

  /**
   * Resolves to the next event.
   *
   * @throws {LockError} when a watch was refused: `LIMIT`, `BAD_REQUEST` for a bad prefix, …
   * @throws {ConnectionError} when the client of a watch was closed, or could reach no server to start it
   *   at.
   */
  async next(): Promise<IteratorResult<T, undefined>> {
    for (;;) {
      if (this.values.length > 0) return { value: this.values.shift()!, done: false };
      if (this.#error !== undefined) throw this.#error;
      if (this.#isEnded) return { value: undefined, done: true };
      await this.#news;
    }
  }

  /** Ends the stream. Idempotent; never throws. */
  return(): Promise<IteratorResult<T, undefined>> {
    this.values = [];
    if (!this.#isEnded) {
      this.end();
      this.leave();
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

  /** @internal Ends the stream. Events that wait can still be read; then the error, if any, is thrown. */
  protected end(error?: unknown): void {
    if (this.#isEnded) return;
    this.#isEnded = true;
    this.#error = error;
    this.#wake();
  }

  /** @internal Tells the source that its consumer has left. */
  protected abstract leave(): void;

  #wake(): void {
    this.#tellNews();
    this.#news = new Promise((resolve) => this.#tellNews = resolve);
  }
}

/** Listens to a watch. */
export interface WatchListener {
  /** Handles an event, or a report of missing ones. */
  tell(push: EventPush | ResyncPush): void;
  /** Called when no more events will come. */
  end(error: LockError): void;
}

/** Starts a watch, and resolves to a function that stops it; rejected when the watch is refused. */
export type BeginWatch = (prefix: string, listener: WatchListener) => Promise<() => void>;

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
  readonly #begun: Promise<() => void>;
  readonly #unlisten: () => void;

  /**
   * Resolves when the watch has started: a list that is requested after that misses no event between the two.
   * Rejected as {@link next}.
   */
  readonly ready: Promise<void>;

  /** @internal Made by clients. */
  constructor(begin: BeginWatch, prefix: string, { signal }: WatchOptions = {}) {
    super();
    this.#unlisten = onAbort(signal, () => void this.return());
    this.#begun = begin(prefix, { tell: (push) => this.#tell(push), end: (error) => this.#over(error) });
    this.ready = this.#begun.then(() => {});
    // {@link next} reports the error, too.
    this.ready.catch((error) => this.#over(error));
    if (signal?.aborted) void this.return();
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  get [Symbol.toStringTag](): string {
    return "Watch";
  }

  /** @internal */
  protected override leave(): void {
    this.#unlisten();
    // Not awaited: the server may be away. {@link ready} reports the error of a watch that never started.
    this.#begun.then((stop) => stop(), () => {});
  }

  #tell(push: EventPush | ResyncPush): void {
    const { length } = this.values;
    if (length > WATCH_EVENTS_MAX) return;
    // The last event that is kept is a resync, which reports the dropped ones.
    if (length === WATCH_EVENTS_MAX || push.push === "resync") return this.push({ event: "resync" });
    const { event, name, party, reason } = push;
    this.push({ event, name, party, ...(reason === undefined ? {} : { reason }) });
  }

  #over(error: LockError): void {
    this.end(error);
    this.leave();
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

  /** @internal Made by clients. */
  constructor(streams: Set<StatusStream>) {
    super();
    this.#streams = streams.add(this);
  }

  /** Keeps frameworks that wrap plain objects in proxies, as Vue does, from doing so. */
  get [Symbol.toStringTag](): string {
    return "StatusStream";
  }

  /** @internal */
  tell(event: StatusEvent): void {
    if (this.values.length === STATUS_EVENTS_MAX) this.values.shift();
    this.push(event);
    if (event.type === "closed") this.end();
  }

  /** @internal */
  protected override leave(): void {
    this.#streams.delete(this);
  }
}

/** Passes events to all status streams of one client. */
export class StatusBoard {
  readonly #streams = new Set<StatusStream>();
  #last: ClosedEvent | undefined;

  /** Opens a stream of events from now on; for a closed client, only of its end. */
  open(): StatusStream {
    const stream = new StatusStream(this.#streams);
    if (this.#last !== undefined) this.tell(this.#last);
    return stream;
  }

  /** Passes an event to all streams. */
  tell(event: StatusEvent): void {
    for (const stream of this.#streams) stream.tell(event);
    if (event.type !== "closed") return;
    this.#last = event;
    this.#streams.clear();
  }
}
