/**
 * The interface between the client and its transports: text frames in both directions, in order.
 *
 * @module
 */

/** Transport callbacks. They must not throw. */
export interface TransportEvents {
  /** Handles one frame, without a line end. */
  onMessage(text: string): void;
  /** Called once, as the last call, when the transport has ended for any reason. */
  onClose(cause: Error | undefined): void;
}

/** An open channel to a server. */
export interface Transport {
  /** Sends a frame, given without a line terminator. Never blocks or throws, and is a no-op once closed. */
  send(text: string): void;
  /** Writes batched frames now. Absent if the transport does not batch. */
  flush?(): void;
  /** Flushes queued frames and closes. `onClose` follows even if the peer is unresponsive. Idempotent. */
  close(): void;
  /** Stops the transport from keeping the process alive. Absent for a WebSocket, which has no such API. */
  unref?(): void;
  /** The renewal worker. Defined only with `liveness: "process"`. */
  readonly renewer?: Renewer;
  /**
   * Returns true if the server is certain to have this connection open now. Set by `openDirectory` on a local
   * directory, where a session needs no heartbeats and lasts as long as its connection ([P-160]).
   */
  isOpenAtServer?(): boolean;
}

/** The target of a renewal: a lock id, the session, or the validity of its locks. See `session.ts`. */
export type RenewalId = number | "session" | "validity";

/** Renews locks and the session over one connection, in another thread. */
export interface Renewer {
  /**
   * Renews a target whenever a quarter of its duration has passed, until {@link drop} or the end of the
   * transport.
   */
  keep(target: RenewalId, lifeMs: number): void;
  /** Registers an acquire sent on an earlier connection, so that renewal starts as soon as it is granted. */
  expect(frame: string): void;
  /** Stops renewing a target. */
  drop(target: RenewalId): void;
  /**
   * Returns a lower bound, on the client's clock, for when the last successful renewal was sent, or -Infinity
   * if there was none. A renewal for less than the full duration is backdated by the shortfall.
   */
  confirmedMs(target: RenewalId): number;
}

/**
 * Opens a transport. Rejects if connecting fails, or if the signal given to `Dial` aborts. Later failures are
 * reported through `onClose`.
 */
export type OpenTransport = (events: TransportEvents) => Promise<Transport>;

/** The hosts that cannot be dialled until their DNS lookup has finished. */
export const PENDING_LOOKUPS: Set<string> = new Set();

/** Creates a permanent connection error, with the code `UNSUPPORTED`. */
export function unsupported(message: string, cause?: unknown): Error {
  return Object.assign(new Error(message, { cause }), { code: "UNSUPPORTED" });
}
