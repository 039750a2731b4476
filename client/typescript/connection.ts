/**
 * A single connection to a server, and the request queue that outlives individual connections.
 *
 * ```text
 * OPENING → OPEN           [open]
 * OPENING → ENDED          [open]          the transport could not be opened
 * OPENING, OPEN → CLOSING  [close, #fail]  input is ignored; queued frames are still sent
 * CLOSING → ENDED          [onClose]       the transport has ended
 * ```
 *
 * The listener is notified only of unexpected disconnects: a close by the server or network, a fatal protocol
 * error, or a heartbeat timeout.
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import { assert } from "./assert.ts";
import type { Clock } from "./clock.ts";
import { ConnectionError, errorFrom, rejection, sentence } from "./errors.ts";
import { addPrefix } from "./prefix.ts";
import { TransientMap } from "./transient_map.ts";
import { checkRequest, decodeServerMessage, isResponseTo } from "../protocol/codec.ts";
import type { ErrorCode } from "../protocol/codes.ts";
import { DURATION_FIELDS } from "../protocol/duration.ts";
import { MISSED_BEATS_MAX } from "../protocol/limits.ts";
import type {
  CancelResponse,
  Operation,
  ResponseByOperation,
  ServerMessage,
  ServerResponse,
} from "../protocol/messages.ts";
import type { OpenTransport, Renewer, Transport, TransportEvents } from "./transport/transport.ts";

/** Message prefix for connection failures. */
export const CONNECTION_LOST = "Connection lost";

/** Why a request with `supersede` is not retried. */
export const QUEUE_POSITION_LOST =
  "The request lost its place in the queue during an outage. It was not repeated, because it could supersede a newer one.";

/** Limits the system calls that {@link Connection.confirmOpen} adds to a busy client. */
const OPEN_CHECK_INTERVAL_MS = 10;

/** Connection callbacks. They must not throw. */
export interface ConnectionListener {
  onMessage(connection: Connection, message: ServerMessage): void;
  /** Called at most once, as the last callback, if the connection fails. Not called after `close`. */
  onBroken(connection: Connection, error: ConnectionError): void;
}

/** Reads and writes the messages of one connection, and detects a dead server. */
export class Connection implements TransportEvents {
  readonly #listener: ConnectionListener;
  #state: "opening" | "open" | "closing" | "ended" = "opening";
  /** Outlives OPEN, because the session collects the worker's renewals after a failure. */
  #transport: Transport | undefined;
  /** Why the connection failed. Undefined while it is healthy and after a deliberate `close`. */
  error: ConnectionError | undefined;
  #hasReceived = true;
  #silentBeats = 0;
  /** See {@link confirmOpen}. */
  #openAtMs = -Infinity;
  #stopBeats = () => {};
  #resolveEnded!: () => void;

  /** Resolves when the transport is closed. Never rejects. */
  readonly ended: Promise<void> = new Promise((resolve) => this.#resolveEnded = resolve);

  constructor(listener: ConnectionListener) {
    this.#listener = listener;
  }

  /** Opens the transport. Throws the error of a failed attempt. */
  async open(openTransport: OpenTransport): Promise<void> {
    assert(this.#state === "opening", "a connection is opened once");
    try {
      this.#transport = await openTransport(this);
    } catch (error) {
      this.#state = "ended";
      this.#resolveEnded();
      throw error;
    }
    if (this.#isClosed) this.#transport.close();
    else this.#state = "open";
  }

  get #isClosed(): boolean {
    return this.#state === "closing" || this.#state === "ended";
  }

  /** Whether the connection failed because of a heartbeat timeout. */
  get wasSilent(): boolean {
    return this.#silentBeats === MISSED_BEATS_MAX;
  }

  /** The renewal worker. Defined only with `liveness: "process"`. */
  get renewer(): Renewer | undefined {
    return this.#transport?.renewer;
  }

  /** See `Transport.isOpenAtServer`. */
  get isLocal(): boolean {
    return this.#transport?.isOpenAtServer !== undefined;
  }

  /**
   * Returns the latest time at which the server is known to have had a local connection open, or -Infinity.
   * That no disconnect has been reported proves nothing: a blocked thread does not read its socket, while a
   * restarted server counts down the grace period.
   */
  confirmOpen(clock: Clock): number {
    const nowMs = clock.now();
    const isDue = nowMs >= this.#openAtMs + OPEN_CHECK_INTERVAL_MS;
    if (isDue && this.#transport?.isOpenAtServer?.()) this.#openAtMs = nowMs;
    return this.#openAtMs;
  }

  /** Sends a frame; returns false when the connection has ended. */
  send(frame: string): boolean {
    if (this.#isClosed) return false;
    assert(this.#transport, "the connection is open");
    this.#transport.send(frame);
    return true;
  }

  /** Writes batched frames now. */
  flush(): void {
    this.#transport?.flush?.();
  }

  /** Stops the connection from keeping the process alive. Returns false if its transport cannot do that. */
  unref(): boolean {
    this.#transport?.unref?.();
    return this.#transport?.unref !== undefined;
  }

  /**
   * Monitors the server: pings after one silent interval, and fails the connection after three ([P-17]).
   * Counting intervals instead of elapsed time lets a client that was suspended read its buffered input
   * before it blames the server.
   */
  startHeartbeat(clock: Clock, beatMs: number, ping: () => void): void {
    if (this.#isClosed) return;
    // Worker renewals also count as traffic, because a busy thread may run timers before the worker's
    // messages.
    const confirmedMs = this.renewer?.confirmedMs("session");
    this.#stopBeats = clock.after(beatMs, () => {
      const hadTraffic = this.#hasReceived || confirmedMs !== this.renewer?.confirmedMs("session");
      this.#silentBeats = hadTraffic ? 0 : this.#silentBeats + 1;
      this.#hasReceived = false;
      if (this.#silentBeats === MISSED_BEATS_MAX) {
        return this.#fail(`no response from the server for ${MISSED_BEATS_MAX * beatMs} ms`);
      }
      this.startHeartbeat(clock, beatMs, ping);
      if (this.#silentBeats === 1) ping();
    });
  }

  stopHeartbeat(): void {
    this.#stopBeats();
  }

  /** Flushes queued frames and closes the connection, with no further listener calls. Idempotent. */
  close(): void {
    if (this.#state !== "ended") this.#state = "closing";
    this.#stopBeats();
    this.#transport?.close();
  }

  onMessage(text: string): void {
    if (this.#isClosed) return;
    const message = decodeServerMessage(text);
    // A server that is cut off from its store still sends these errors, but confirms no session [P-17].
    const isOutage = typeof message === "object" && "ok" in message && !message.ok &&
      message.error.code === "STORE_UNAVAILABLE";
    this.#hasReceived ||= !isOutage;
    if (message === undefined) {
      // Proxies return these statuses while the server is down (RFC 9110, 15.6), so the error is retryable.
      const status = /^HTTP\/1\.[01] (50[234])\b/.exec(text)?.[1];
      if (status) {
        return this.#fail(`a proxy responded with HTTP status ${status}`, { code: "UNREACHABLE" });
      }
      return this.#fail("the server does not speak this protocol", { code: "UNSUPPORTED" });
    }
    if (message === "ignored") return;
    if (!("push" in message) && !message.ok && message.id === null) {
      // An error without a request id is fatal, and the server closes the connection next.
      return this.#fail(message.error.message, { code: message.error.code });
    }
    this.#listener.onMessage(this, message);
  }

  onClose(cause: Error | undefined): void {
    this.#fail(cause?.message ?? "the server closed the connection", { cause });
    this.#state = "ended";
    this.#resolveEnded();
  }

  #fail(why: string, more: { readonly code?: ErrorCode; readonly cause?: unknown } = {}): void {
    if (this.#isClosed) return;
    this.error = new ConnectionError(sentence(`${CONNECTION_LOST}: ${why}`), { ...more, detail: why });
    this.close();
    this.#listener.onBroken(this, this.error);
  }
}

/** A request that was sent. */
export interface SentRequest<T> {
  readonly id: number;
  /** Resolves to the value that the `read` callback derives from the response. */
  readonly response: Promise<T>;
}

/**
 * Flow-control window: the maximum number of sent requests that the server has not yet read. Without it,
 * heartbeats and renewals could queue behind thousands of other requests.
 */
const UNREAD_MAX = 500;
/**
 * Operations that the client may also run in the background. They keep the process alive only if a caller
 * awaits them with `keepingAlive`, whereas other requests always do.
 */
const BACKGROUND_OPERATIONS: ReadonlySet<Operation> = new Set([
  "hello",
  "ping",
  "acquire",
  "convert",
  "renew",
  "cancel",
]);

/** What a closing session needs to keep its locks. */
const UPKEEP_OPERATIONS: ReadonlySet<Operation> = new Set(["hello", "ping", "renew"]);

/** See {@link Pending.call}. */
const UNTRACED_OPERATIONS: ReadonlySet<Operation> = new Set(["acquire", "release", "lease", "releaseLease"]);

interface Pending {
  readonly op: Operation;
  /** Position in the send order, or undefined while the request is queued. */
  position: number | undefined;
  /** Whether the request was ever written to a connection, so that a server may have received it. */
  wasWritten: boolean;
  /** Whether the caller has cancelled the request. */
  isWithdrawn?: boolean;
  /** Whether this is an acquire that the server did not know about at the last resume. */
  isNew?: boolean;
  /** The frame to resend after a resume. Undefined for a request that is tied to one connection. */
  readonly frame: string | undefined;
  /**
   * Identifies the lock property (mode, TTL or value) that the request sets and a later request may
   * overwrite.
   */
  readonly conflictKey: string | undefined;
  /** Creation time on the monotonic clock. */
  readonly createdMs: number;
  /**
   * The caller's stack trace. Capturing it costs more than the rest of a request, so the most frequent
   * operations omit it, and use `withCallerStack` if they fail.
   */
  readonly call: Error | undefined;
  /** Stops the request from keeping the process alive. Idempotent. */
  readonly releaseHold: (() => void) | undefined;
  /** Resolves the request. Returns false if the response is malformed. */
  accept(response: ServerResponse): boolean;
  reject(error: unknown): void;
}

/**
 * Assigns request ids and dispatches responses synchronously for one session. After a resume, pending
 * requests are resent with their original ids, which the protocol makes idempotent ([P-25], [P-30], [P-42] in
 * `docs/internals/protocol.md`).
 */
export class Requests {
  readonly #clock: Clock;
  readonly #write: (frame: string) => boolean;
  readonly #prefix: string;
  readonly #pending = new TransientMap<number, Pending>();
  /** Ids of unsent requests. Renewals have priority over other requests. */
  readonly #renewals = new Set<number>();
  readonly #others = new Set<number>();
  #sentCount = 0;
  /** Number of sent requests that the server has read, inferred from its responses. */
  #readCount = 0;
  #isProbing = false;
  #lastId = 0;
  #end: ConnectionError | undefined;
  /** See {@link endAllButUpkeep}. */
  #closing: ConnectionError | undefined;

  /**
   * @param write Sends one frame, or returns false while there is no connection.
   * @param prefix Prepended to every lock name.
   */
  constructor(clock: Clock, write: (frame: string) => boolean, prefix: string = "") {
    this.#prefix = prefix;
    this.#clock = clock;
    this.#write = write;
  }

  /**
   * Sends a request. If `connection` is given, the request uses only that connection and is never resent.
   * `read` processes the response before any later message. Rejects without sending if the request is invalid
   * or the session has ended.
   */
  send<O extends Operation, T>(
    op: O,
    fields: object,
    read: (response: ResponseByOperation[O]) => T | Promise<T>,
    connection?: Connection,
  ): SentRequest<T> {
    const id = ++this.#lastId;
    const call = UNTRACED_OPERATIONS.has(op) ? undefined : new Error();
    const refusal = this.#end ?? (this.#closing && !UPKEEP_OPERATIONS.has(op) ? this.#closing : undefined);
    if (refusal !== undefined) return { id, response: Promise.reject(errorFrom(refusal, call)) };
    const request = inWholeMs({ id, op, ...fields });
    let checked = checkRequest(request);
    // Validate both forms: the prefix would hide an empty name, and can make a name too long.
    if (this.#prefix !== "" && !("fault" in checked)) {
      checked = checkRequest(addPrefix(this.#prefix, request));
    }
    if ("fault" in checked) return { id, response: Promise.reject(rejection(checked)) };
    // Validation has normalized `request`, which is much faster to encode than `checked` with all its fields.
    const frame = JSON.stringify(request);
    const releaseHold = BACKGROUND_OPERATIONS.has(op) ? undefined : this.#clock.hold?.();
    const response = new Promise<T>((resolve, reject) => {
      this.#pending.set(id, {
        op,
        position: undefined,
        wasWritten: false,
        frame: connection === undefined ? frame : undefined,
        conflictKey: conflictKeyOf(op, fields),
        createdMs: this.#clock.now(),
        call,
        releaseHold,
        accept(response) {
          if (!isResponseTo(op, response)) return false;
          releaseHold?.();
          resolve(read(response));
          return true;
        },
        reject(error) {
          releaseHold?.();
          // All requests share the error that ended the session, so copy it with this caller's stack trace.
          reject(error instanceof ConnectionError ? errorFrom(error, call) : error);
        },
      });
    });
    if (connection === undefined) this.#enqueue(id, op);
    else connection.send(frame);
    return { id, response };
  }

  /** Sends a request, or queues it. */
  #enqueue(id: number, op: Operation): void {
    const hasRoom = !this.#hasQueued && this.#sentCount - this.#readCount < UNREAD_MAX;
    if (hasRoom || op === "ping" || op === "bye") return this.#sendNow(id);
    (op === "renew" ? this.#renewals : this.#others).add(id);
    this.#sendQueued();
  }

  get #hasQueued(): boolean {
    return this.#renewals.size + this.#others.size > 0;
  }

  #sendQueued(): void {
    if (!this.#hasQueued) return;
    for (const queue of [this.#renewals, this.#others]) {
      for (const id of queue) {
        if (this.#sentCount - this.#readCount >= UNREAD_MAX) return this.#probeProgress();
        queue.delete(id);
        this.#sendNow(id);
      }
    }
  }

  /** Writes a request to the connection, unless it was cancelled. */
  #sendNow(id: number): void {
    const pending = this.#pending.get(id);
    if (pending === undefined) return;
    // Do not resend a cancelled acquire: it could be granted, and a minimum hold would outlast the cancel.
    if (pending.isNew && pending.isWithdrawn) return this.fail(id);
    const { frame, position } = pending;
    assert(frame !== undefined && position === undefined, "a request is sent once per connection");
    pending.position = ++this.#sentCount;
    const lateMs = Math.floor(this.#clock.now() - pending.createdMs);
    if (this.#write(lateMs > 0 ? adjustForDelay(frame, lateMs) : frame)) pending.wasWritten = true;
  }

  /** Pings to learn how far the server has read, since blocked acquires produce no responses. */
  #probeProgress(): void {
    if (this.#isProbing) return;
    this.#isProbing = true;
    void this.request("ping", {}).catch(() => {}).then(() => {
      this.#isProbing = false;
      this.#sendQueued();
    });
  }

  /** Sends a request and resolves to its response. */
  request<O extends Operation>(op: O, fields: object): Promise<ResponseByOperation[O]> {
    return this.send(op, fields, (response) => response).response;
  }

  /**
   * Cancels a request. Resolves to the outcomes of the cancel and of the original request once both have
   * settled, which is immediate if the request was never sent.
   */
  withdraw<T>(
    { id, response }: SentRequest<T>,
  ): Promise<[PromiseSettledResult<CancelResponse | void>, PromiseSettledResult<T>]> {
    const pending = this.#pending.get(id);
    if (pending) pending.isWithdrawn = true;
    const cancel = pending && !pending.wasWritten ? this.fail(id) : this.request("cancel", { request: id });
    return Promise.allSettled([cancel, response]);
  }

  /** Whether any resendable request other than a ping is pending. */
  get isWaiting(): boolean {
    return [...this.#pending.values()].some(({ frame, op }) => frame !== undefined && op !== "ping");
  }

  /** Returns how many requests the server has read, capped at the position of request `id` if given. */
  readCount(id = 0): number {
    return Math.min(this.#readCount, this.#pending.get(id)?.position ?? Infinity);
  }

  /** Whether flow control is holding a request back. See {@link UNREAD_MAX}. */
  isQueued(id = 0): boolean {
    return this.#others.has(id);
  }

  /** Registers pending acquires with a new connection's renewer, since their grants may arrive there. */
  announceTo(renewer: Renewer): void {
    for (const { op, frame } of this.#pending.values()) if (op === "acquire" && frame) renewer.expect(frame);
  }

  /** Whether a conversion of this lock is pending. */
  isConverting(lock: number): boolean {
    const convertKey = conflictKeyOf("convert", { lock });
    return [...this.#pending.values()].some(({ conflictKey }) => conflictKey === convertKey);
  }

  /** Returns the ids of the pending requests that may be waiting for a lock. */
  waitIds(): number[] {
    return [...this.#pending].filter(([, { op }]) => ["acquire", "convert", "lease"].includes(op)).map((
      [id],
    ) => id);
  }

  /** Whether a request is still pending. */
  has(id: number): boolean {
    return this.#pending.has(id);
  }

  /**
   * Resends pending requests in their original order after a resume, with four exceptions:
   *
   * - Requests still `waiting` on the server are skipped. A rejection may be in flight, and resending a
   *   convert would then start a second conversion.
   * - A request that could overwrite the effect of a later request is rejected.
   * - A `lease` with `supersede` is rejected. Its wait has ended with the connection.
   * - A cancelled acquire is rejected unless it is `held`.
   */
  resend(waiting: ReadonlySet<number>, held: ReadonlySet<number>): void {
    assert(this.#end === undefined, "the session has not ended");
    this.#renewals.clear();
    this.#others.clear();
    this.#sentCount = this.#readCount;
    const all = [...this.#pending];
    const lastIds = new Map(all.map(([id, { conflictKey }]) => [conflictKey, id]));
    for (const [id, pending] of all) {
      const { op, frame, conflictKey, call } = pending;
      pending.position = waiting.has(id) ? this.#readCount : undefined;
      if (frame === undefined || waiting.has(id)) continue;
      if (op === "lease" && pending.wasWritten && JSON.parse(frame).supersede) {
        this.fail(id, new ConnectionError(QUEUE_POSITION_LOST, { code: "UNREACHABLE" }));
        continue;
      }
      // A later convert also supersedes a set, because another client may have written between two
      // conversions.
      const later = conflictKey === undefined ? [] : [conflictKey, conflictKey.replace("set", "convert")];
      pending.isNew = op === "acquire" && !held.has(id);
      const isSuperseded = later.some((key) => (lastIds.get(key) ?? 0) > id);
      if (!isSuperseded) this.#enqueue(id, op);
      else {
        const message = `The ${op} request was superseded by a later request.`;
        this.fail(id, errorFrom({ code: "CANCELLED", message }, call));
      }
    }
  }

  /** Dispatches a response. Returns false, leaving the request pending, if the response is malformed. */
  onResponse(id: number, response: ServerResponse): boolean {
    const pending = this.#pending.get(id);
    if (pending === undefined) return true;
    if (response.ok && !pending.accept(response)) return false;
    this.#pending.delete(id);
    if (!response.ok) pending.reject(errorFrom(response.error, pending.call));
    this.#readCount = Math.max(this.#readCount, pending.position ?? 0);
    assert(this.#readCount <= this.#sentCount, "the request was sent");
    this.#sendQueued();
    return true;
  }

  /** Lets the process exit although a request is pending. The request is still resent after a resume. */
  moveToBackground(id: number): void {
    this.#pending.get(id)?.releaseHold?.();
  }

  /** Rejects a pending request locally. */
  fail(id: number, error?: unknown): void {
    this.#others.delete(id);
    this.#pending.get(id)?.reject(error);
    this.#pending.delete(id);
  }

  /** Rejects the pending and future requests, except for those that keep the session and its locks alive. */
  endAllButUpkeep(error: ConnectionError): void {
    this.#closing = error;
    for (const [id, { op }] of [...this.#pending]) if (!UPKEEP_OPERATIONS.has(op)) this.fail(id, error);
  }

  /** Rejects all pending and future requests. */
  end(error: ConnectionError): void {
    this.#end = error;
    for (const pending of this.#pending.values()) pending.reject(error);
    for (const ids of [this.#pending, this.#renewals, this.#others]) ids.clear();
  }
}

/** Rounds durations up, because callers may compute fractions and the protocol requires integers. */
export function inWholeMs(request: Record<string, unknown>): Record<string, unknown> {
  for (const field in request) {
    const ms = request[field];
    const isFraction = typeof ms === "number" && !Number.isInteger(ms);
    if (isFraction && (DURATION_FIELDS as readonly string[]).includes(field)) request[field] = Math.ceil(ms);
  }
  return request;
}

/** See {@link Pending.conflictKey}. */
function conflictKeyOf(
  op: Operation,
  fields: { lock?: number; ttl?: number; value?: string },
): string | undefined {
  const { lock, ttl, value } = fields;
  const changesLock = op === "convert" || ttl !== undefined || value !== undefined;
  return lock !== undefined && changesLock ? op + lock : undefined;
}

/** Adjusts the times in a request that is sent `lateMs` after the call. */
function adjustForDelay(frame: string, lateMs: number): string {
  const request = JSON.parse(frame);
  // Keep `wait` above 0, so that the request fails with `TIMEOUT` rather than `BUSY`.
  if (request.wait > 0) request.wait = Math.max(1, request.wait - lateMs);
  if (request.now !== undefined) {
    request.now += lateMs;
    request.waited += lateMs;
  }
  return JSON.stringify(request);
}

/** Resolves to true when the promise settles before one of the signals aborts. Never rejects. */
export async function isSettledFirst(
  promise: Promise<unknown>,
  ...signals: readonly (AbortSignal | undefined)[]
): Promise<boolean> {
  const present = signals.filter((signal) => !!signal);
  if (present.length === 0) return true;
  let notify!: () => void;
  const aborted = new Promise<void>((resolve) => notify = resolve);
  const unlisten = present.map((signal) => onAbort(signal, notify));
  try {
    if (!present.some(({ aborted }) => aborted)) await Promise.race([promise, aborted]);
  } catch {
    // The caller awaits the promise itself next.
  } finally {
    for (const each of unlisten) each();
  }
  return !present.some(({ aborted }) => aborted);
}
