/**
 * Streams lock events as Server-Sent Events (`docs/internals/http.md` section 5).
 *
 * Source: WHATWG HTML section 9.2 (Server-sent events).
 *
 * @module
 */
import { MISSED_BEATS_MAX } from "../../../client/protocol/limits.ts";
import { denialOf } from "../../auth/permissions.ts";
import { visibleTo } from "../../auth/redaction.ts";
import { Quotas } from "../../runtime/quotas.ts";
import { Refusal } from "../../runtime/refusal.ts";
import { lockEventJson } from "../protocol_handler.ts";
import type { Access } from "../../auth/access.ts";
import type { Caller, Session, SessionEffect, SessionListener } from "../../session/session.ts";
import { isSameFilter, type NameFilter, type WatchEvent, type WatchResync } from "../../session/watches.ts";
import { type HttpRequest, readRest } from "./request.ts";
import { type HttpResponse, ResponseStream } from "./response.ts";
import type { HttpContext } from "./context.ts";

export class EventStreams {
  readonly #context: HttpContext;
  /** Keyed by stream id. */
  readonly #streams = new Map<string, EventStream>();
  readonly #quotas: Quotas;

  constructor(context: HttpContext) {
    this.#context = context;
    this.#quotas = new Quotas("eventStreamsMax", context.limits.eventStreamsMax);
  }

  /** Handles `GET /v1/events` by resuming the stream in `Last-Event-ID`, or else opening a new one. */
  handle(request: HttpRequest): HttpResponse {
    const { prefix, name } = readRest("watch", request.queryFields());
    const filter = { prefix, name };
    const headers = {
      "content-type": "text/event-stream",
      "cache-control": "no-store",
      // Proxies that buffer bodies would delay events.
      "x-accel-buffering": "no",
    };
    if (request.method === "HEAD") return { status: 200, headers };
    const { caller, access } = request;
    const last = request.headers.get("last-event-id");
    const [, streamId = "", seq] = /^([A-Za-z0-9_-]{1,64})\.(\d{1,15})$/.exec(last ?? "") ?? [];
    const known = this.#streams.get(streamId);
    if (known?.canResume(access, filter)) {
      return { status: 200, headers, body: known.body({ access, seq: Number(seq) }) };
    }
    const stream = this.#open(caller, filter);
    // A client whose previous stream no longer exists has missed events and needs a resync.
    const from = { access, seq: last === null ? undefined : UNKNOWN_SEQ };
    return { status: 200, headers, body: stream.body(from) };
  }

  #open(caller: Caller, filter: NameFilter): EventStream {
    const { account } = caller.access;
    const evicted = this.#pickEviction(account);
    const streamId = this.#context.newStreamId();
    const onEnd = () => {
      if (this.#streams.delete(streamId)) this.#quotas.add(account, -1);
    };
    const stream = new EventStream(this.#context, { caller, streamId, filter, onEnd });
    // Evict only after the watch succeeded, so that a rejected request cannot close another client's stream.
    evicted?.end();
    this.#streams.set(streamId, stream);
    this.#quotas.add(account, 1);
    return stream;
  }

  /**
   * Picks a disconnected stream to evict if the account needs room: preferably its own, or else the oldest
   * one when the global limit is reached. Throws a {@link Refusal} if the account would still exceed its
   * quota.
   */
  #pickEviction(account: string): EventStream | undefined {
    if (!this.#quotas.refusal(account)) return undefined;
    const detached = [...this.#streams.values()].filter(({ isAttached }) => !isAttached);
    const own = detached.find(({ caller }) => caller.access.account === account);
    if (own) return own;
    const other = this.#quotas.isFull ? detached[0] : undefined;
    // Check the quota as if the other stream had been evicted.
    if (other) this.#quotas.add(other.caller.access.account, -1);
    const refusal = this.#quotas.refusal(account);
    if (other) this.#quotas.add(other.caller.access.account, 1);
    if (!refusal) return other;
    this.#context.sessions.counts.streamsRefused++;
    throw new Refusal({ code: "LIMIT", message: `Too many event streams: ${refusal}.` });
  }
}

/** A sequence number that no event has. Resuming from it forces a resync. */
const UNKNOWN_SEQ = 999_999_999_999_999;

/** The request id of the session's only watch. */
const WATCH = 1;

/** A reader's permissions and the sequence number of the last event it received. */
interface Position {
  readonly access: Access;
  readonly seq: number | undefined;
}

interface EventStreamOptions {
  readonly caller: Caller;
  /** Must be unguessable. */
  readonly streamId: string;
  readonly filter: NameFilter;
  readonly onEnd: () => void;
}

/**
 * A resumable event stream: a watch in a dedicated session, and the response that currently reads it.
 *
 * ```text
 *   open ──▶ ATTACHED ◀──▶ DETACHED ──▶ CLOSED      [#attach, #detach; not resumed in time]
 *               └─────────────────────────▲         [disconnect, end]
 * ```
 *
 * - ATTACHED: events go to the reader and to the replay buffer.
 * - DETACHED: events go only to the replay buffer, which drops the oldest. The expiry timer is running.
 * - CLOSED: no session, reader or timer remains.
 *
 * Memory is bounded for a slow reader, because the watch drops events and sends a resync
 * (`server/session/watches.ts`). A stalled reader is disconnected.
 */
class EventStream implements SessionListener {
  readonly caller: Caller;
  readonly #context: HttpContext;
  readonly #options: EventStreamOptions;
  readonly #replayBuffer: StreamEvent[] = [];
  #session: Session | undefined;
  #reader: ResponseStream | undefined;
  #refusal: Refusal | undefined;
  #lastSeq = 0;
  /** The heartbeat timer while attached, or the expiry timer while detached. */
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** Starts the watch, or throws a {@link Refusal}. */
  constructor(context: HttpContext, options: EventStreamOptions) {
    this.#context = context;
    this.#options = options;
    this.caller = options.caller;
    const { sessions, batch } = context;
    const { access, client } = options.caller;
    const session = this.#session = sessions.open(this, client, { access, transport: "http" });
    batch(() => session.execute({ id: WATCH, op: "watch", ...options.filter }));
    if (!this.#refusal) return;
    batch(() => this.#session?.end());
    throw this.#refusal;
  }

  /** Whether a client with this access and filter may resume the stream. */
  canResume(access: Access, filter: NameFilter): boolean {
    return isSameFilter(this.#options.filter, filter) && this.caller.access.subject === access.subject &&
      !denialOf(access, { op: "watch", ...filter });
  }

  get isAttached(): boolean {
    return this.#reader !== undefined;
  }

  get unsentBytes(): number {
    return this.#reader?.unsentBytes ?? 0;
  }

  /** Attaches a new reader and returns it as a response body. */
  body(from: Position): ResponseStream {
    const reader = new ResponseStream();
    this.#attach(reader, from);
    return reader;
  }

  /**
   * Replaces the current reader and replays the events after `seq`, if given. The session takes on the new
   * reader's permissions, because the client may have changed access keys.
   */
  #attach(reader: ResponseStream, { access, seq }: Position): void {
    if (!this.#session) return reader.end();
    // Closing a lagging reader gracefully would keep its unsent events in memory.
    if (this.unsentBytes > 0) this.#reader?.abort();
    this.#closeReader();
    this.#session.access = access;
    this.#reader = reader;
    void reader.done.then(() => this.#detach(reader));
    this.#scheduleHeartbeat(reader);
    // Report the position before the replay, in case the connection drops before the replay arrives.
    reader.write(openingText({ streamId: this.#options.streamId, seq: seq ?? this.#lastSeq }));
    if (seq === undefined) return;
    const firstSeq = this.#replayBuffer[0]?.seq ?? this.#lastSeq + 1;
    const isKnown = seq <= this.#lastSeq && seq + 1 >= firstSeq;
    if (!isKnown) return this.#writeEvent({ type: "resync", seq: this.#lastSeq });
    for (const event of this.#replayBuffer) {
      const isFull = this.unsentBytes > this.#context.limits.outputBytesMax;
      if (isFull) return this.#writeEvent({ type: "resync", seq: this.#lastSeq });
      const mayRead = event.type === "resync" || visibleTo(access)(event.event.name);
      if (event.seq > seq && mayRead) this.#writeEvent(event);
    }
  }

  onEffect(effect: SessionEffect): void {
    if (effect.type === "refused") this.#refusal = new Refusal(effect);
    if (effect.type !== "event" && effect.type !== "resync") return;
    this.#lastSeq = effect.seq;
    this.#replayBuffer.push(effect);
    if (this.#replayBuffer.length > this.#context.limits.eventReplayMax) this.#replayBuffer.shift();
    this.#writeEvent(effect);
  }

  disconnect(reason?: string): void {
    this.#reader?.write(endText(reason));
    this.#cleanUp();
  }

  /** Closes the stream. Idempotent. */
  end(): void {
    const session = this.#session;
    this.#cleanUp();
    if (session) this.#context.batch(() => session.end());
  }

  #cleanUp(): void {
    this.#session = undefined;
    this.#closeReader();
    this.#options.onEnd();
  }

  #writeEvent(event: StreamEvent): void {
    this.#reader?.write(eventText(this.#options.streamId, event));
  }

  /**
   * Sends heartbeats to keep an idle stream open, and disconnects a reader that stalls for several of them.
   */
  #scheduleHeartbeat(reader: ResponseStream, stalledBeats = 0): void {
    const { heartbeatMs } = this.#context.limits;
    if (heartbeatMs === 0) return;
    const { chunksRead } = reader;
    this.#timer = setTimeout(() => {
      const stalled = reader.unsentBytes > 0 && reader.chunksRead === chunksRead ? stalledBeats + 1 : 0;
      if (stalled >= MISSED_BEATS_MAX) return reader.abort();
      if (reader.unsentBytes === 0) reader.write(HEARTBEAT_TEXT);
      this.#scheduleHeartbeat(reader, stalled);
    }, heartbeatMs);
  }

  #detach(reader: ResponseStream): void {
    if (this.#reader !== reader) return;
    clearTimeout(this.#timer);
    this.#reader = undefined;
    const { eventReplayMs } = this.#context.limits;
    if (eventReplayMs === 0) return this.end();
    this.#timer = setTimeout(() => this.end(), eventReplayMs);
  }

  #closeReader(): void {
    clearTimeout(this.#timer);
    const reader = this.#reader;
    this.#reader = undefined;
    reader?.end();
  }
}

/** An event of a stream, with its sequence number. */
export type StreamEvent = Omit<WatchEvent, "session" | "watch"> | Omit<WatchResync, "session" | "watch">;

/** An SSE comment, which clients ignore. */
export const HEARTBEAT_TEXT = ":\n\n";

/**
 * Formats the stream preamble: the reconnect delay in milliseconds, and an event id so that the client can
 * resume even if it disconnects before the first event.
 */
export function openingText({ streamId, seq }: { readonly streamId: string; readonly seq: number }): string {
  return `retry: 1000\nid: ${streamId}.${seq}\n\n`;
}

export function eventText(streamId: string, event: StreamEvent): string {
  const id = `id: ${streamId}.${event.seq}`;
  if (event.type === "resync") return `${id}\nevent: resync\ndata: {"event":"resync"}\n\n`;
  return `${id}\nevent: ${event.event.what}\ndata: ${lockEventJson(event.event)}\n\n`;
}

/** Formats the final event: `closing` if the session was closed for a reason, or else `draining`. */
export function endText(reason: string | undefined): string {
  const data = reason === undefined ? { event: "draining" } : { event: "closing", reason };
  return `event: ${data.event}\ndata: ${JSON.stringify(data)}\n\n`;
}
