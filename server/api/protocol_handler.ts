/**
 * The interface between transports, which carry text frames, and protocol handlers, which interpret them.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ClientProfile } from "../../client/protocol/messages.ts";
import type { Access } from "../auth/access.ts";
import { Refusal } from "../runtime/refusal.ts";
import type { Forwarding, Session, SessionListener } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import type { LockEvent } from "../lock/commands.ts";

/**
 * How long the output gate may hold a response after its wait has ended. With its sweep, that is under 1 s.
 */
export const WAIT_SLACK_MS = 800;
/**
 * How long it may hold other responses. Longer than an etcd election, so that most clients just see a pause.
 */
export const RESPONSE_TIMEOUT_MS = 5_000;
/** Longer than a commit takes on a busy etcd. */
const GRANT_TIMEOUT_MS_MIN = 250;

/** WebSocket close codes (RFC 6455 section 7.4.1). TCP connections ignore them. */
export const CLOSE = {
  normal: 1000,
  /** The daemon is shutting down. */
  goingAway: 1001,
  /** The peer violated the protocol or speaks a different one. */
  protocol: 1002,
  /** The peer sent an unexpected binary frame. */
  unsupportedData: 1003,
  /** A limit or policy violation that has no more specific code. */
  policy: 1008,
  /** A frame is too long. */
  tooBig: 1009,
} as const;

export type CloseCode = typeof CLOSE[keyof typeof CLOSE];

/** How to treat a frame that the output gate holds back until the journal has confirmed it. */
export interface Delivery {
  /** The monotonic time at which to give up. */
  readonly dueMs: number;
  /** See `Output`. */
  readonly isPong?: boolean;
  readonly isBackground?: boolean;
  /** Whether a failover may forget what the frame reports, so it need not wait for its commit [P-200]. */
  readonly mayBeEarly?: boolean;
  readonly onSent?: () => void;
  /** Returns the "unavailable" frame to send instead. Without it, the connection fails with that error. */
  readonly replace?: (fault: Fault) => string | undefined;
}

/** A connection as its protocol handler sees it. */
export interface Channel {
  readonly transport: "tcp" | "websocket" | "in-process";
  /** The peer's address. */
  readonly peer: string;
  /** Set if a standby forwards the connection. */
  readonly forwarding?: Forwarding | undefined;
  /**
   * Set for a client of `openDirectory` on this host. No network lies between, so silence is harmless, and a
   * disconnect proves that the client has exited [P-160].
   */
  readonly isLocal?: boolean | undefined;
  /**
   * The file lock that shows a local client that its connection is open. The client counts its grace period
   * from when it last saw that lock. So dispose of it when the session leaves the connection, which can be
   * seconds before the socket closes. Disposal is idempotent.
   */
  readonly presence?: Disposable | undefined;
  /** Whether the daemon has closed the connection because the peer did not read. */
  readonly wasDropped?: boolean;
  /**
   * Whether frames are held back until the journal has confirmed them. Only the test server sends at once.
   */
  readonly isGated?: boolean;
  /** The approximate size of the buffered output, excluding a write in progress. */
  readonly unsentBytes: number;
  /**
   * Counts the connection against the limits of [P-61], or returns the limit that it would exceed. If the
   * session can outlive this daemon, `resumesOver` is the transport that its client uses.
   */
  admit(account: string, isResume?: boolean, resumesOver?: string): Fault | undefined;
  /**
   * Sends one frame. Does nothing once the connection is closing. A frame without a `delivery`
   * is held for as long as the daemon stays active.
   */
  send(frame: string, delivery?: Delivery): void;
  /** Exempts the connection from the output gate. Drops the frames that are held there. */
  leaveGate?(): void;
  /** Runs work in a later batch, never within this call. Resolves when the work is done. */
  defer(work: () => void): Promise<void>;
  /** Flushes buffered output and closes the connection. The handler's `onClose` is always called. */
  close(code: CloseCode): void;
  /**
   * Sends a final frame after a delay and then closes, ignoring input meanwhile. The delay slows down
   * attempts to guess access keys.
   */
  closeLater(frame: string, code: CloseCode): void;
}

/**
 * Returns the {@link Delivery} of a response in the older protocols. They cannot withdraw a response, so the
 * connection fails instead. That is done early only if the client has no lock to lose by it.
 */
export function originalDelivery(
  { sessions, hasLocks, ttlMs = Infinity }: {
    sessions: Sessions;
    hasLocks: boolean;
    ttlMs?: number | undefined;
  },
): Delivery {
  // The client counts a lock's timeout from the response, which therefore must not be much older.
  const timeoutMs = Math.min(hasLocks ? RESPONSE_TIMEOUT_MS : WAIT_SLACK_MS, grantTimeoutMs(ttlMs));
  return { dueMs: sessions.clock.now() + timeoutMs };
}

/** How long a grant may be held back if its response cannot tell the client how much of the TTL is left. */
export function grantTimeoutMs(ttlMs: number): number {
  return Math.max(ttlMs / 2, GRANT_TIMEOUT_MS_MIN);
}

/** Returns the client profile that other clients see [P-14]. The host defaults to the peer's address. */
export function clientProfile(
  { transport, peer }: Channel,
  client?: ClientProfile,
): ClientProfile | undefined {
  return transport === "in-process" ? client : { host: peer, ...client };
}

/** Opens the session of a client of the older protocols, within the connection limits. Throws a `Refusal`. */
export function openSession(
  sessions: Sessions,
  { listener, channel, client, access }: {
    readonly listener: SessionListener;
    readonly channel: Channel;
    readonly client: ClientProfile;
    readonly access: Access;
  },
): Session {
  const limitError = channel.admit(access.account);
  if (limitError) throw new Refusal(limitError);
  return sessions.open(listener, clientProfile(channel, client), { access, transport: channel.transport });
}

/** Sends the `frame` that tells a client why it gets no session, and closes the connection. */
export function sendAndClose(channel: Channel, frame: string, { code }: Fault): void {
  if (code === "UNAUTHENTICATED") return channel.closeLater(frame, CLOSE.policy);
  channel.send(frame);
  channel.close(code === "DRAINING" ? CLOSE.goingAway : CLOSE.policy);
}

/** The server side of one protocol on one connection. */
export interface ProtocolHandler {
  /** Whether the peer has completed the protocol's handshake. */
  readonly isHandshakeDone: boolean;
  /** Backpressure: while set, the transport waits for this promise before delivering more frames. */
  readonly backlog?: Promise<void> | undefined;
  /** Called when the connection was accepted, before any frame. */
  onOpen?(): void;
  /** Handles an incoming frame. */
  receive(frame: string): void;
  /** The idle timeout after the handshake, measured from the last frame sent to the peer. Default: none. */
  readonly idleTimeoutMs?: number;
  /** After how much silence the peer is pinged, and disconnected. Absent if there are no pings. */
  readonly heartbeat?: Heartbeat | undefined;
  /** Sends a ping. Any incoming frame counts as the reply. */
  ping?(): void;
  /** Reports a fatal error, such as malformed input, to the peer and closes the connection. */
  fail(fault: Fault, close: CloseCode): void;
  /** Called when the handshake, heartbeat or idle timeout expires. */
  onTimeout(afterMs: number): void;
  /** Called exactly once, after the connection has closed. */
  onClose(): void;
}

/** Both times count from the peer's last frame. */
export interface Heartbeat {
  readonly pingMs: number;
  readonly timeoutMs: number;
}

/** Creates the protocol handler for a new connection. */
export type HandlerFactory = (channel: Channel) => ProtocolHandler;

/** The credentials of a WebSocket upgrade request, which this daemon has accepted. */
export interface Upgrade {
  readonly access: Access;
  readonly accessKey: string | undefined;
}

export interface Protocols {
  readonly native: HandlerFactory;
  readonly text: HandlerFactory;
  /** The original distrilock protocol. `upgrade` is undefined on TCP. */
  readonly original: (channel: Channel, upgrade?: Upgrade) => ProtocolHandler;
}

const jsonCache = new WeakMap<LockEvent, string>();

/**
 * Serializes a lock event as JSON for native watches and event streams. The result is cached, so each event
 * is serialized once however many watchers receive it.
 */
export function lockEventJson(lockEvent: LockEvent): string {
  let text = jsonCache.get(lockEvent);
  if (text === undefined) {
    const { what: event, name, party, reason } = lockEvent;
    text = JSON.stringify({ event, name, party, reason });
    jsonCache.set(lockEvent, text);
  }
  return text;
}
