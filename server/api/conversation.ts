/**
 * The interface between transports and dialects: a transport moves text frames, and a dialect interprets
 * them.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ClientProfile } from "../../client/protocol/messages.ts";
import type { Access } from "../session/access.ts";
import type { Happening } from "../store/store.ts";

/** Why a connection is closed: the status codes of RFC 6455 section 7.4.1. TCP cannot transmit them. */
export const CLOSE = {
  /** The conversation is complete. */
  normal: 1000,
  /** The daemon leaves service. */
  goingAway: 1001,
  /** The peer violates the protocol, or uses another one. */
  protocol: 1002,
  /** Unsupported kind of data: binary frames. */
  unsupportedData: 1003,
  /** A limit without its own status. */
  policy: 1008,
  /** A frame is too long. */
  tooBig: 1009,
} as const;

export type CloseCode = typeof CLOSE[keyof typeof CLOSE];

/** The connection of a conversation. */
export interface Wire {
  /** The transport of the frames. */
  readonly transport: "tcp" | "websocket" | "in-process";
  /** The address of the peer, for people. */
  readonly peer: string;
  /** The approximate size of the buffered output, excluding a write in progress. */
  readonly unsentBytes: number;
  /** Counts the connection against the limits of [P-61], or returns the limit that it would exceed. */
  admit(account: string, isResume?: boolean): Fault | undefined;
  /** Sends one frame. Does nothing once the connection is closing. */
  send(frame: string): void;
  /** Runs work in a later batch, never within this call. Resolves when the work is done. */
  defer(work: () => void): Promise<void>;
  /** Sends what is queued, then closes. `ended` is called in any case. */
  close(code: CloseCode): void;
  /**
   * Does the same with a last frame, which is delayed; frames of the peer are ignored meanwhile. So each
   * guess of an access key takes time.
   */
  closeLater(frame: string, code: CloseCode): void;
}

/**
 * Returns the profile of the peer, for others who wait for its locks ([P-14] of `docs/internals/protocol.md`). The host
 * is its address, unless it names another one.
 */
export function profileAt({ transport, peer }: Wire, client?: ClientProfile): ClientProfile | undefined {
  return transport === "in-process" ? client : { host: peer, ...client };
}

/** One side of a connection: interprets the frames of the peer, and handles the end of the connection. */
export interface Conversation {
  /** Whether the peer has introduced itself. */
  readonly introduced: boolean;
  /** What to wait for before more frames of the peer are handled; absent: nothing. */
  readonly backlog?: Promise<void> | undefined;
  /** Called when the connection was accepted, before any frame. */
  begin?(): void;
  /** Handles a frame of the peer. */
  receive(frame: string): void;
  /**
   * How long an introduced peer may be silent after the last frame that was sent to it, in ms; absent:
   * without limit.
   */
  readonly silenceMsMax?: number;
  /** After this many ms of silence an introduced peer is asked for a sign of life; absent or 0: never. */
  readonly heartbeatMs?: number;
  /** The same for a peer that has to hear from this server more often; never above `heartbeatMs`. */
  readonly askMs?: number;
  /** Asks the peer for a sign of life: any frame is one. */
  ping?(): void;
  /**
   * Ends a connection that cannot continue, for example after invalid bytes: the peer is told, and the
   * connection closed.
   */
  fail(fault: Fault, close: CloseCode): void;
  /** Called when the peer has not introduced itself for `afterMs`, or was silent for too long. */
  timeOut(afterMs: number): void;
  /**
   * Called when the peer has sent its last frame, and may still read. Returns what to wait for before
   * {@link ended}, so that its requests are answered; absent: nothing.
   */
  lastAnswers?(): Promise<void> | undefined;
  /** Called exactly once, when the connection has ended: nothing can be sent any more. */
  ended(): void;
}

/** Starts a conversation on a new connection. */
export type Converse = (wire: Wire) => Conversation;

export interface Dialects {
  /** JSON of the native protocol. */
  readonly native: Converse;
  readonly text: Converse;
  /**
   * JSON of the original distrilock, also translated from its gob. The peer may have been authenticated
   * before.
   */
  readonly legacy: (wire: Wire, access?: Access) => Conversation;
}

const texts = new WeakMap<Happening, string>();

/**
 * Returns an event as text for native watches and event streams: a JSON object with `event`, `name`, `party`
 * and perhaps `reason`. It is made once for all watches.
 */
export function happeningText(happening: Happening): string {
  let text = texts.get(happening);
  if (text === undefined) {
    const { what: event, name, party, reason } = happening;
    text = JSON.stringify({ event, name, party, reason });
    texts.set(happening, text);
  }
  return text;
}
