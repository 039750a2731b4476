/**
 * Streams lock events as Server-Sent Events (`docs/internals/http.md` section 5).
 *
 * Source: WHATWG HTML section 9.2 (Server-sent events).
 *
 * @module
 */
import { SILENT_BEATS_MAX } from "../../../client/protocol/limits.ts";
import { Shares } from "../../runtime/shares.ts";
import { happeningText } from "../conversation.ts";
import type { Access } from "../../session/access.ts";
import type { Session, SessionListener } from "../../session/session.ts";
import type { WatchEffect, WatchEvent, WatchResync } from "../../session/watches.ts";
import type { Effect } from "../../store/store.ts";
import { Refusal } from "./problem.ts";
import { type HttpClient, type HttpRequest, readRest } from "./request.ts";
import { type Answer, ResponseStream } from "./response.ts";
import type { HttpParts } from "./context.ts";

export class EventStreams {
  readonly #parts: HttpParts;
  /** Keyed by stream id. */
  readonly #streams = new Map<string, EventStream>();
  readonly #shares: Shares;

  constructor(parts: HttpParts) {
    this.#parts = parts;
    this.#shares = new Shares("eventStreamsMax", parts.limits.eventStreamsMax);
  }

  /** Handles `GET /v1/events` by resuming the stream in `Last-Event-ID`, or else opening a new one. */
  answer(request: HttpRequest): Answer {
    const { prefix } = readRest("watch", request.queryFields());
    const headers = {
      "content-type": "text/event-stream",
      "cache-control": "no-store",
      // Proxies that buffer bodies would delay events.
      "x-accel-buffering": "no",
    };
    if (request.method === "HEAD") return { status: 200, headers };
    const { client } = request;
    const access = client.caller;
    const last = request.headers.get("last-event-id");
    const [, word = "", seq] = /^([A-Za-z0-9_-]{1,64})\.(\d{1,15})$/.exec(last ?? "") ?? [];
    const known = this.#streams.get(word);
    if (known?.isOf(access, prefix)) {
      return { status: 200, headers, body: known.body({ access, seq: Number(seq) }) };
    }
    const stream = this.#open(client, prefix);
    // A client whose previous stream no longer exists has missed events and needs a resync.
    const from = { access, seq: last === null ? undefined : UNKNOWN_SEQ };
    return { status: 200, headers, body: stream.body(from) };
  }

  #open(client: HttpClient, prefix: string): EventStream {
    const { account } = client.caller;
    const room = this.#roomFor(account);
    const word = this.#parts.newWord();
    const onEnd = () => {
      if (this.#streams.delete(word)) this.#shares.add(account, -1);
    };
    const stream = new EventStream(this.#parts, { client, word, prefix, onEnd });
    // Evict only after the watch succeeded, so that a rejected request cannot close another client's stream.
    room?.end();
    this.#streams.set(word, stream);
    this.#shares.add(account, 1);
    return stream;
  }

  /**
   * Picks a disconnected stream to evict if the account needs room: preferably its own, or else the oldest
   * one when the global limit is reached. Throws a {@link Refusal} if the account would still exceed its
   * quota.
   */
  #roomFor(account: string): EventStream | undefined {
    if (!this.#shares.refusal(account)) return undefined;
    const unread = [...this.#streams.values()].filter(({ isRead }) => !isRead);
    const own = unread.find(({ client }) => client.caller.account === account);
    if (own) return own;
    const other = this.#shares.isFull ? unread[0] : undefined;
    // Check the quota as if the other stream had been evicted.
    if (other) this.#shares.add(other.client.caller.account, -1);
    const refusal = this.#shares.refusal(account);
    if (other) this.#shares.add(other.client.caller.account, 1);
    if (!refusal) return other;
    this.#parts.sessions.counts.httpRefused++;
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
  readonly client: HttpClient;
  /** Must be unguessable. */
  readonly word: string;
  readonly prefix: string;
  readonly onEnd: () => void;
}

/**
 * A resumable event stream: a watch in a dedicated session, and the response that currently reads it.
 *
 * ```text
 *   open ──▶ ATTACHED ◀──▶ DETACHED ──▶ CLOSED      [#attach, #detach; not resumed in time]
 *               └─────────────────────────▲         [hangUp, end]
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
  readonly client: HttpClient;
  readonly #parts: HttpParts;
  readonly #options: EventStreamOptions;
  readonly #memory: Told[] = [];
  #session: Session | undefined;
  #reader: ResponseStream | undefined;
  #refusal: Refusal | undefined;
  #lastSeq = 0;
  /** The heartbeat timer while attached, or the expiry timer while detached. */
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** Starts the watch, or throws a {@link Refusal}. */
  constructor(parts: HttpParts, options: EventStreamOptions) {
    this.#parts = parts;
    this.#options = options;
    this.client = options.client;
    const { sessions, batch } = parts;
    const refusal = sessions.refusal();
    if (refusal) throw new Refusal(refusal);
    const { caller: access, profile } = options.client;
    batch(() => {
      this.#session = sessions.open(this, profile, { access, transport: "http" });
      this.#session?.do({ id: WATCH, op: "watch", prefix: options.prefix });
    });
    if (!this.#refusal) return;
    batch(() => this.#session?.end());
    throw this.#refusal;
  }

  /** Whether a client with this access and prefix may resume the stream. */
  isOf(access: Access, prefix: string): boolean {
    return this.#options.prefix === prefix && this.client.caller.subject === access.subject &&
      access.allowsBelow("read", prefix);
  }

  get isRead(): boolean {
    return this.#reader !== undefined;
  }

  get unsentBytes(): number {
    return this.#reader?.unsentBytes ?? 0;
  }

  /** Attaches a new reader and returns it as a response body. */
  body(from: Position): ResponseStream {
    const reader = new ResponseStream();
    this.#tell(reader, from);
    return reader;
  }

  /**
   * Replaces the current reader and replays the events after `seq`, if given. The session takes on the new
   * reader's permissions, because the client may have changed access keys.
   */
  #tell(reader: ResponseStream, { access, seq }: Position): void {
    if (!this.#session) return reader.end();
    // Closing a lagging reader gracefully would keep its unsent events in memory.
    if (this.unsentBytes > 0) this.#reader?.abort();
    this.#stopTelling();
    this.#session.access = access;
    this.#reader = reader;
    void reader.done.then(() => this.#detach(reader));
    this.#beatLater(reader);
    // Report the position before the replay, in case the connection drops before the replay arrives.
    reader.write(openingText({ word: this.#options.word, seq: seq ?? this.#lastSeq }));
    if (seq === undefined) return;
    const firstSeq = this.#memory[0]?.seq ?? this.#lastSeq + 1;
    const isKnown = seq <= this.#lastSeq && seq + 1 >= firstSeq;
    if (!isKnown) return this.#writeEvent({ type: "resync", seq: this.#lastSeq });
    for (const told of this.#memory) {
      const isFull = this.unsentBytes > this.#parts.limits.outputBytesMax;
      if (isFull) return this.#writeEvent({ type: "resync", seq: this.#lastSeq });
      const mayRead = told.type === "resync" || access.allows("read", told.happening.name);
      if (told.seq > seq && mayRead) this.#writeEvent(told);
    }
  }

  hear(effect: Effect | WatchEffect): void {
    if (effect.type === "refused") this.#refusal = new Refusal(effect);
    if (effect.type !== "event" && effect.type !== "resync") return;
    this.#lastSeq = effect.seq;
    this.#memory.push(effect);
    if (this.#memory.length > this.#parts.limits.eventReplayMax) this.#memory.shift();
    this.#writeEvent(effect);
  }

  hangUp(reason?: string): void {
    this.#reader?.write(endText(reason));
    this.#ended();
  }

  /** Closes the stream. Idempotent. */
  end(): void {
    const session = this.#session;
    this.#ended();
    if (session) this.#parts.batch(() => session.end());
  }

  #ended(): void {
    this.#session = undefined;
    this.#stopTelling();
    this.#options.onEnd();
  }

  #writeEvent(told: Told): void {
    this.#reader?.write(eventText(this.#options.word, told));
  }

  /**
   * Sends heartbeats to keep an idle stream open, and disconnects a reader that stalls for several of them.
   */
  #beatLater(reader: ResponseStream, stalledBeats = 0): void {
    const { heartbeatMs } = this.#parts.limits;
    if (heartbeatMs === 0) return;
    const { chunksRead } = reader;
    this.#timer = setTimeout(() => {
      const stalled = reader.unsentBytes > 0 && reader.chunksRead === chunksRead ? stalledBeats + 1 : 0;
      if (stalled >= SILENT_BEATS_MAX) return reader.abort();
      if (reader.unsentBytes === 0) reader.write(HEARTBEAT_TEXT);
      this.#beatLater(reader, stalled);
    }, heartbeatMs);
  }

  #detach(reader: ResponseStream): void {
    if (this.#reader !== reader) return;
    clearTimeout(this.#timer);
    this.#reader = undefined;
    const { eventReplayMs } = this.#parts.limits;
    if (eventReplayMs === 0) return this.end();
    this.#timer = setTimeout(() => this.end(), eventReplayMs);
  }

  #stopTelling(): void {
    clearTimeout(this.#timer);
    const reader = this.#reader;
    this.#reader = undefined;
    reader?.end();
  }
}

/** An event of a stream, with its sequence number. */
export type Told = Omit<WatchEvent, "session" | "watch"> | Omit<WatchResync, "session" | "watch">;

/** An SSE comment, which clients ignore. */
export const HEARTBEAT_TEXT = ":\n\n";

/**
 * Formats the stream preamble: the reconnect delay in milliseconds, and an event id so that the client can
 * resume even if it disconnects before the first event.
 */
export function openingText({ word, seq }: { readonly word: string; readonly seq: number }): string {
  return `retry: 1000\nid: ${word}.${seq}\n\n`;
}

export function eventText(word: string, told: Told): string {
  const id = `id: ${word}.${told.seq}`;
  if (told.type === "resync") return `${id}\nevent: resync\ndata: {"event":"resync"}\n\n`;
  return `${id}\nevent: ${told.happening.what}\ndata: ${happeningText(told.happening)}\n\n`;
}

/** Formats the final event: `closing` if the session was closed for a reason, or else `draining`. */
export function endText(reason: string | undefined): string {
  const data = reason === undefined ? { event: "draining" } : { event: "closing", reason };
  return `event: ${data.event}\ndata: ${JSON.stringify(data)}\n\n`;
}
