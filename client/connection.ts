/**
 * One connection of a session, and the requests, which outlive it.
 *
 * ```text
 * OPENING → OPEN    [open]
 * OPENING → ENDED   [open]             the transport could not be opened
 * OPEN    → CLOSING [close, #break]    input is ignored; queued frames are still sent
 * CLOSING → ENDED   [onClose]          the transport has ended
 * ```
 *
 * The listener is told only of an end that it did not request: the server or the network closed the
 * connection, the server sent a final error, or it was silent.
 *
 * @module
 */
import { onAbort } from "./abort.ts";
import type { Clock } from "./clock.ts";
import { ConnectionError, errorFrom, LockError } from "./errors.ts";
import { checkRequest, decodeServerMessage, encodeRequest, isAnswerTo } from "./protocol/codec.ts";
import type { ErrorCode } from "./protocol/codes.ts";
import { SILENT_BEATS_MAX } from "./protocol/limits.ts";
import type {
  Answer,
  AnswerByOperation,
  CancelAnswer,
  Operation,
  ServerMessage,
} from "./protocol/messages.ts";
import type { OpenTransport, Renewer, Transport, TransportEvents } from "./transport/transport.ts";

/** How the error of a connection that failed begins. */
export const BROKEN = "Cannot go on with the connection";

/** Listens to a connection. Neither method may throw. */
export interface ConnectionListener {
  /** Handles a message. */
  onMessage(connection: Connection, message: ServerMessage): void;
  /** Called once, as the last call, when the connection has failed and was not closed here. */
  onBroken(connection: Connection, error: ConnectionError): void;
}

/** Reads and writes the messages of one connection, and detects a dead server. */
export class Connection implements TransportEvents {
  readonly #listener: ConnectionListener;
  #transport: Transport | undefined;
  #isOver = false;
  /** Why the connection failed; undefined while it works, and after it was closed here. */
  error: ConnectionError | undefined;
  #wasHeard = true;
  #silentBeats = 0;
  #stopBeats = () => {};
  #resolveEnded!: () => void;

  /** Resolves when the transport is closed. Never rejects. */
  readonly ended: Promise<void> = new Promise((resolve) => this.#resolveEnded = resolve);

  constructor(listener: ConnectionListener) {
    this.#listener = listener;
  }

  /** Opens the transport. Throws the error of a failed attempt. */
  async open(openTransport: OpenTransport): Promise<void> {
    try {
      this.#transport = await openTransport(this);
    } catch (error) {
      this.#isOver = true;
      this.#resolveEnded();
      throw error;
    }
    if (this.#isOver) this.#transport.close();
  }

  /** Whether it has failed because nothing was heard of the server. */
  get wasSilent(): boolean {
    return this.#silentBeats === SILENT_BEATS_MAX;
  }

  /** Renews leases while the program is busy; undefined without `liveness: "process"`. */
  get renewer(): Renewer | undefined {
    return this.#transport?.renewer;
  }

  /** Sends a frame; returns false when the connection has ended. */
  send(frame: string): boolean {
    if (this.#isOver) return false;
    this.#transport!.send(frame);
    return true;
  }

  /**
   * Closes the connection when the server was silent for three heartbeats; after one, calls `ask` to request
   * a sign of life (`docs/internals/protocol.md` [P-17]). Heartbeats are counted, not milliseconds: a client that was
   * suspended itself first reads what arrived meanwhile, and then counts the next one.
   */
  watch(clock: Clock, beatMs: number, ask: () => void): void {
    if (this.#isOver) return;
    // What a worker hears may wait behind the timers of a busy thread.
    const confirmedMs = this.renewer?.confirmedMs("session");
    this.#stopBeats = clock.after(beatMs, () => {
      this.#silentBeats = this.#wasHeard || confirmedMs !== this.renewer?.confirmedMs("session")
        ? 0
        : this.#silentBeats + 1;
      this.#wasHeard = false;
      if (this.#silentBeats === SILENT_BEATS_MAX) {
        return this.#break(`nothing was heard of the server for ${SILENT_BEATS_MAX * beatMs} ms`);
      }
      this.watch(clock, beatMs, ask);
      if (this.#silentBeats === 1) ask();
    });
  }

  /** Ends the {@link watch}. */
  unwatch(): void {
    this.#stopBeats();
  }

  /** Closes the connection after sending what is queued. Idempotent; its listener is not called any more. */
  close(): void {
    this.#isOver = true;
    this.#stopBeats();
    this.#transport?.close();
  }

  /** Called by the transport alone. */
  onMessage(text: string): void {
    if (this.#isOver) return;
    this.#wasHeard = true;
    const message = decodeServerMessage(text);
    if (message === undefined) {
      // A proxy says so while the server is away (RFC 9110, 15.6).
      const status = /^HTTP\/1\.[01] (50[234])\b/.exec(text)?.[1];
      if (status) {
        return this.#break(`a proxy answers with the HTTP status ${status}`, { code: "UNREACHABLE" });
      }
      return this.#break("the server does not speak this protocol", { code: "UNSUPPORTED" });
    }
    if (message === "ignored") return;
    if (!("push" in message) && !message.ok && message.id === null) {
      // An error that answers no request is final: the server closes the connection.
      return this.#break(message.error.message, { code: message.error.code });
    }
    this.#listener.onMessage(this, message);
  }

  /** Called by the transport alone. */
  onClose(cause: Error | undefined): void {
    this.#break(cause?.message ?? "the server closed the connection", { cause });
    this.#resolveEnded();
  }

  #break(why: string, more: { readonly code?: ErrorCode; readonly cause?: unknown } = {}): void {
    if (this.#isOver) return;
    this.error = new ConnectionError(`${BROKEN}: ${why}`, more);
    this.close();
    this.#listener.onBroken(this, this.error);
  }
}

/** A request that was sent. */
export interface Asked<T> {
  readonly id: number;
  /** The result of its answer. */
  readonly answer: Promise<T>;
}

/**
 * How many requests the server may have unread. It reads them in order, so the heartbeats and renewals of a
 * client would else wait behind thousands of others.
 */
const UNREAD_MAX = 500;
/**
 * What the client also asks for by itself. All other requests keep the process alive until they are answered;
 * with these, whoever waits for the answer does that.
 */
const OWN: ReadonlySet<Operation> = new Set(["hello", "ping", "acquire", "convert", "renew", "cancel"]);
const TIMES = ["wait", "ttl", "maxHold", "atLeast", "every", "grace"];

interface Pending {
  readonly op: Operation;
  /** How many requests had been sent with this one; undefined while it is still to be sent. */
  place: number | undefined;
  /** Whether it was ever given to a connection: a server may have it. */
  wasWritten?: boolean;
  isWithdrawn?: boolean;
  /** Whether it is an acquire of which the server knew nothing at the last resume. */
  isNew?: boolean;
  /** What to repeat over another connection; undefined for a request that belongs to one connection. */
  readonly frame: string | undefined;
  /** What it changes, if a later request can change that again: the mode, `ttl` or value of a lock. */
  readonly subject: string | undefined;
  /** When it was made, in monotonic milliseconds. */
  readonly madeMs: number;
  /** An error made by the caller, for its stack. */
  readonly call: Error;
  /** Handles the answer; returns false when the answer does not fit the request. */
  accept(answer: Answer): boolean;
  reject(error: unknown): void;
}

/**
 * The requests of one session: numbers them, and passes each answer to its caller at the moment that it
 * arrives. They outlive a connection: unanswered requests are repeated over the next one under the same id,
 * which the protocol makes harmless ([P-25], [P-30], [P-42] of `docs/internals/protocol.md`).
 */
export class Requests {
  readonly #clock: Clock;
  readonly #write: (frame: string) => boolean;
  readonly #pending = new Map<number, Pending>();
  /** The ids of renewals that are still to be sent, and of other requests, which go after them. */
  readonly #renewals = new Set<number>();
  readonly #others = new Set<number>();
  #sentCount = 0;
  /** How many of these the server has read, as its answers show. */
  #readCount = 0;
  #isAskingForRead = false;
  #lastId: number;
  #end: ConnectionError | undefined;

  /**
   * @param write Sends one frame, or returns false while there is no connection.
   * @param lastId The ids begin after it: those of a session must rise.
   */
  constructor(clock: Clock, write: (frame: string) => boolean, lastId: number = 0) {
    this.#lastId = lastId;
    this.#clock = clock;
    this.#write = write;
  }

  /**
   * Sends a request, over one given connection alone or over any. `read` sees its answer before any later
   * message. After the end, or with an invalid request, the answer is rejected and nothing is sent.
   */
  send<O extends Operation, T>(
    op: O,
    fields: object,
    read: (answer: AnswerByOperation[O]) => T,
    connection?: Connection,
  ): Asked<T> {
    const id = ++this.#lastId;
    const call = new Error();
    if (this.#end !== undefined) return { id, answer: Promise.reject(errorFrom(this.#end, call)) };
    const request = checkRequest(inWholeMs({ id, op, ...fields }));
    if ("fault" in request) return { id, answer: Promise.reject(new LockError(request)) };
    const frame = encodeRequest(request);
    const letGo = OWN.has(op) ? undefined : this.#clock.hold?.();
    const answer = new Promise<T>((resolve, reject) => {
      this.#pending.set(id, {
        op,
        place: undefined,
        frame: connection === undefined ? frame : undefined,
        subject: subjectOf(op, fields),
        madeMs: this.#clock.now(),
        call,
        accept(answer) {
          if (!isAnswerTo(op, answer)) return false;
          letGo?.();
          resolve(read(answer));
          return true;
        },
        reject(error) {
          letGo?.();
          // One error ends all requests of a session: each caller gets it with its own stack.
          reject(error instanceof ConnectionError ? errorFrom(error, call) : error);
        },
      });
    });
    if (connection === undefined) this.#pass(id);
    else connection.send(frame);
    return { id, answer };
  }

  /** Sends a request, or queues it. */
  #pass(id: number): void {
    const { op } = this.#pending.get(id)!;
    if (op === "ping" || op === "bye") return this.#sendNow(id);
    (op === "renew" ? this.#renewals : this.#others).add(id);
    this.#sendQueued();
  }

  #sendQueued(): void {
    for (const queue of [this.#renewals, this.#others]) {
      for (const id of queue) {
        if (this.#sentCount - this.#readCount >= UNREAD_MAX) return this.#askForRead();
        queue.delete(id);
        this.#sendNow(id);
      }
    }
  }

  /** Sends a request, unless it was given up. */
  #sendNow(id: number): void {
    const pending = this.#pending.get(id);
    if (pending === undefined) return;
    // It would be granted before its cancel, and a minimum hold would outlast that.
    if (pending.isNew && pending.isWithdrawn) return this.fail(id);
    pending.place = ++this.#sentCount;
    const lateMs = Math.floor(this.#clock.now() - pending.madeMs);
    const frame = lateMs > 0 ? sentLate(pending.frame!, lateMs) : pending.frame!;
    if (this.#write(frame)) pending.wasWritten = true;
  }

  /** Has the server show what it has read: it may have no other answer yet. */
  #askForRead(): void {
    if (this.#isAskingForRead) return;
    this.#isAskingForRead = true;
    void this.ask("ping", {}).catch(() => {}).then(() => {
      this.#isAskingForRead = false;
      this.#sendQueued();
    });
  }

  /** Sends a request, and resolves to its answer. */
  ask<O extends Operation>(op: O, fields: object): Promise<AnswerByOperation[O]> {
    return this.send(op, fields, (answer) => answer).answer;
  }

  /**
   * Cancels a request, so that it neither waits nor will be done. Resolves to both outcomes when the cancel
   * and the request have been answered; at once if it was never sent.
   */
  withdraw<T>(
    { id, answer }: Asked<T>,
  ): Promise<[PromiseSettledResult<CancelAnswer | void>, PromiseSettledResult<T>]> {
    const pending = this.#pending.get(id);
    if (pending) pending.isWithdrawn = true;
    const cancel = pending && !pending.wasWritten ? this.fail(id) : this.ask("cancel", { request: id });
    return Promise.allSettled([cancel, answer]);
  }

  /** Whether a request is unanswered that can be repeated over another connection. */
  get isWaiting(): boolean {
    return [...this.#pending.values()].some(({ frame, op }) => frame !== undefined && op !== "ping");
  }

  /** Returns how many requests the server has read; with an id, no more than up to that one. */
  readCount(id = 0): number {
    return Math.min(this.#readCount, this.#pending.get(id)?.place ?? Infinity);
  }

  /** Whether a request is not sent yet, since the server has {@link UNREAD_MAX} others to read. */
  isQueued(id = 0): boolean {
    return this.#others.has(id);
  }

  /** Tells the renewer of a new connection of the acquires that may be granted over it. */
  announceTo(renewer: Renewer): void {
    for (const { op, frame } of this.#pending.values()) if (op === "acquire") renewer.expect(frame!);
  }

  /** Whether any convert of a lock has no answer yet. */
  isConverting(lock: number): boolean {
    const wanted = subjectOf("convert", { lock });
    return [...this.#pending.values()].some(({ subject }) => subject === wanted);
  }

  /** Whether a request has no answer yet. */
  has(id: number): boolean {
    return this.#pending.has(id);
  }

  /**
   * Repeats the unanswered requests, in their original order, but those that the server still has: a refusal
   * may be on its way, and a convert that is sent again after that begins anew. Nor is one repeated that
   * could undo a later one, whose answer may come first: it is rejected. So is an acquire that is withdrawn
   * and not `held`.
   */
  repeat(waiting: ReadonlySet<number>, held: ReadonlySet<number>): void {
    this.#renewals.clear();
    this.#others.clear();
    this.#sentCount = this.#readCount;
    const all = [...this.#pending];
    const lastIds = new Map(all.map(([id, { subject }]) => [subject, id]));
    for (const [id, pending] of all) {
      const { op, frame, subject, call } = pending;
      pending.place = waiting.has(id) ? this.#readCount : undefined;
      if (frame === undefined || waiting.has(id)) continue;
      // Others may have set a value between two converts.
      const later = subject === undefined ? [] : [subject, subject.replace("set", "convert")];
      pending.isNew = op === "acquire" && !held.has(id);
      if (!later.some((each) => lastIds.get(each)! > id)) this.#pass(id);
      else {
        const message = `Cannot ${op}: a later one took its place`;
        this.fail(id, errorFrom({ code: "CANCELLED", message }, call));
      }
    }
  }

  /**
   * Handles an answer. Returns false when it does not fit the request that it names, which then still waits.
   */
  answered(answer: Answer): boolean {
    const id = answer.id!;
    const pending = this.#pending.get(id);
    if (pending === undefined) return true;
    if (answer.ok && !pending.accept(answer)) return false;
    this.#pending.delete(id);
    if (!answer.ok) pending.reject(errorFrom(answer.error, pending.call));
    this.#readCount = Math.max(this.#readCount, pending.place ?? 0);
    this.#sendQueued();
    return true;
  }

  /** Rejects a request that will not be answered. */
  fail(id: number, error?: unknown): void {
    this.#others.delete(id);
    this.#pending.get(id)?.reject(error);
    this.#pending.delete(id);
  }

  /** Rejects all unanswered requests, and all later ones. */
  end(error: ConnectionError): void {
    this.#end = error;
    for (const pending of this.#pending.values()) pending.reject(error);
    for (const ids of [this.#pending, this.#renewals, this.#others]) ids.clear();
  }
}

/** Rounds the times of a request up: programs compute them, and the protocol has no fractions. */
function inWholeMs(request: Record<string, unknown>): Record<string, unknown> {
  for (const field of TIMES) {
    const ms = request[field];
    if (typeof ms === "number") request[field] = Math.ceil(ms);
  }
  return request;
}

function subjectOf(
  op: Operation,
  fields: { lock?: number; ttl?: number; value?: string },
): string | undefined {
  const { lock, ttl, value } = fields;
  return lock !== undefined && (op === "convert" || (ttl ?? value) !== undefined) ? op + lock : undefined;
}

/** Returns the frame of a request that is sent `lateMs` after it was made: its times count from then. */
function sentLate(frame: string, lateMs: number): string {
  const request = JSON.parse(frame);
  // It stays a wait: a try would be answered by `BUSY`.
  if (request.wait > 0) request.wait = Math.max(1, request.wait - lateMs);
  if (request.every !== undefined) request.overdue = (request.overdue ?? 0) + lateMs;
  return JSON.stringify(request);
}

/** Resolves to true when the promise settles before one of the signals aborts. Never rejects. */
export async function isSettledFirst(
  promise: Promise<unknown>,
  ...signals: readonly (AbortSignal | undefined)[]
): Promise<boolean> {
  const present = signals.filter((signal) => !!signal);
  if (present.length === 0) return true;
  let tell!: () => void;
  const aborted = new Promise<void>((resolve) => tell = resolve);
  const unlisten = present.map((signal) => onAbort(signal, tell));
  try {
    if (!present.some(({ aborted }) => aborted)) await Promise.race([promise, aborted]);
  } catch {
    // The caller awaits the promise itself next.
  } finally {
    for (const each of unlisten) each();
  }
  return !present.some(({ aborted }) => aborted);
}
