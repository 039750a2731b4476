/**
 * Messages between the main thread and the renewal worker, which owns the connections.
 *
 * @module
 */
import type { RenewalId } from "../transport/transport.ts";

export type ConnectionId = number;

/** The messages to the worker. */
export type WorkerCommand =
  /** Open a connection to an address; `ca` as in `DialOptions`. */
  | { readonly do: "open"; readonly id: ConnectionId; readonly url: string; readonly ca: string | undefined }
  /** Abort the opening, or close the connection after sending what is queued. */
  | { readonly do: "close"; readonly id: ConnectionId }
  /** Send a frame. `nowMs` is the main thread's current time. */
  | { readonly do: "send"; readonly id: ConnectionId; readonly frame: string; readonly nowMs: number }
  /** An acquire was sent over an earlier connection, and may be granted over this one. */
  | { readonly do: "expect"; readonly id: ConnectionId; readonly frame: string }
  /**
   * Renew a target every quarter of its duration. `nowMs` is the main thread's current time, and `cell` is
   * the shared-memory index for confirmations.
   */
  | {
    readonly do: "keep";
    readonly id: ConnectionId;
    readonly target: RenewalId;
    readonly lifeMs: number;
    readonly nowMs: number;
    readonly cell: number | undefined;
  }
  | { readonly do: "drop"; readonly id: ConnectionId; readonly target: RenewalId }
  /** The main thread has processed a `lost` push. */
  | { readonly do: "ackLoss"; readonly id: ConnectionId }
  /** Write confirmations into this memory. */
  | { readonly do: "share"; readonly memory: SharedArrayBuffer };

/** The messages from the worker. */
export type WorkerReport =
  | { readonly is: "opened"; readonly id: ConnectionId }
  | { readonly is: "failed"; readonly id: ConnectionId; readonly error: PlainError }
  | { readonly is: "message"; readonly id: ConnectionId; readonly frame: string; readonly isLoss: boolean }
  | { readonly is: "closed"; readonly id: ConnectionId; readonly error: PlainError | undefined }
  /**
   * A renewal sent at `sentMs` (main thread's clock) succeeded. Used when the target has no shared-memory
   * cell.
   */
  | {
    readonly is: "confirmed";
    readonly id: ConnectionId;
    readonly target: RenewalId;
    readonly sentMs: number;
  }
  /** The worker has stopped writing to the cell, so it can be reused. */
  | { readonly is: "dropped"; readonly cell: number };

/** An error serialized for `postMessage`. */
export interface PlainError {
  readonly message: string;
  readonly code: string | undefined;
}

/** One end of the channel between client and worker. */
export interface Port<In, Out> {
  post(message: Out): void;
  /** Called once, before any message is sent. */
  listen(onMessage: (message: In) => void): void;
  /** Stops the other end from keeping the process alive. Absent in browsers. */
  unref?(): void;
}

/** The thread of a renewal worker. */
export interface Thread extends Port<WorkerReport, WorkerCommand> {
  /** Calls `onError` when the thread has ended, or could not start. */
  onFailure(onError: (error: Error) => void): void;
  /** Ends the thread. */
  end(): void;
}
