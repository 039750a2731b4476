/**
 * The interface between the client and its transports: text frames in both directions, in order.
 *
 * @module
 */

/** Listens to a transport. Neither method may throw. */
export interface TransportEvents {
  /** Handles one frame, without a line end. */
  onMessage(text: string): void;
  /** Called once, as the last call, when the transport has ended for any reason. */
  onClose(cause: Error | undefined): void;
}

/** An open channel to a server. */
export interface Transport {
  /** Sends one frame, without a line end. Never waits and never throws; does nothing after the end. */
  send(text: string): void;
  /**
   * Closes the channel after sending what is queued. `onClose` follows soon, even if the peer is silent.
   * Idempotent.
   */
  close(): void;
  /** Renews leases while the program is busy; absent without `liveness: "process"`. */
  readonly renewer?: Renewer;
}

/**
 * The lease to renew: that of a lock, by its id, of the session, or of the server's guarantee for its locks.
 */
export type LeaseId = number | "session" | "validity";

/** Renews leases over one connection, in another thread. */
export interface Renewer {
  /**
   * Renews a lease whenever a quarter of its duration has passed, until {@link drop} or the end of the
   * transport.
   */
  keep(lease: LeaseId, lifeMs: number): void;
  /** Renews the lock of an acquire from its grant on. Only needed for one that is not sent from here. */
  expect(frame: string): void;
  /** Stops renewing a lease. */
  drop(lease: LeaseId): void;
  /**
   * Returns when the last successful renewal was sent, by the client's clock or earlier; -Infinity when there
   * was none. For a renewal that gave less than the whole duration, the time is earlier by the difference.
   */
  confirmedMs(lease: LeaseId): number;
}

/**
 * Opens a channel. A failure before it is open rejects the promise; later ones are reported by `onClose`. An
 * abort of the signal that the maker of this function was given rejects the promise with the signal's reason.
 */
export type OpenTransport = (events: TransportEvents) => Promise<Transport>;

/** Makes the error for an address that can never be opened from here. */
export function unsupported(message: string, cause?: unknown): Error {
  return Object.assign(new Error(message, { cause }), { code: "UNSUPPORTED" });
}
