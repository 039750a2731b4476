/**
 * What plain and TLS sockets have in common.
 *
 * @module
 */
import { resolve } from "node:path";
import type { Forwarding } from "../session/session.ts";
import type { ConnectionLimiter } from "./limiter.ts";

/** A connected byte stream. `Deno.TcpConn` is one. */
export interface Socket {
  readonly remoteAddr: Deno.NetAddr;
  /** Set if a standby forwards the stream. `remoteAddr` is then the real client's address. */
  readonly forwarding?: Forwarding;
  /** See `Channel.isLocal`. */
  readonly isLocal?: boolean;
  /** See `Channel.presence`. */
  readonly presence?: Disposable | undefined;
  read(buffer: Uint8Array): Promise<number | null>;
  write(bytes: Uint8Array): Promise<number>;
  closeWrite(): Promise<void>;
  /** Closes the socket without sending buffered output. Call it only once. */
  close(): void;
}

/** Cap on the kernel's buffer for each direction of a socket, which would otherwise grow to megabytes. */
export const SOCKET_BUFFER_BYTES = 131_072;
/** Size of a read buffer. Every idle connection has one, so it is small. */
export const READ_BYTES = 4_096;
/**
 * How long input is read and discarded after we have closed our side. Closing a socket that has unread input
 * sends a reset, which can destroy our last response (RFC 9293 section 3.6.1).
 */
export const LINGER_MS = 1_000;
/** How long the peer of a closing connection has to read the remaining output. */
export const CLOSE_TIMEOUT_MS = 5_000;

/** Closes a socket that may already be closed. */
export function closeQuietly(socket: Socket): void {
  try {
    socket.close();
  } catch (error) {
    if (!(error instanceof Deno.errors.BadResource)) throw error;
  }
}

/** Runs `work` on a socket that nothing else owns yet. Meanwhile it can be evicted, and it times out. */
export async function whileIdle<T>(
  socket: Socket,
  limiter: ConnectionLimiter,
  timeoutMs: number,
  work: () => Promise<T>,
): Promise<T> {
  const idle = {
    peer: socket.remoteAddr.hostname,
    descriptors: 1,
    destroy() {
      limiter.remove(idle);
      closeQuietly(socket);
    },
  };
  limiter.add(idle);
  const timer = setTimeout(idle.destroy, timeoutMs);
  try {
    return await work();
  } finally {
    clearTimeout(timer);
    limiter.remove(idle);
  }
}

/** A socket whose first bytes have already been read, and are read again. */
export class PrefixedSocket implements Socket {
  readonly remoteAddr: Deno.NetAddr;
  readonly #socket: Socket;
  #prefix: Uint8Array;

  constructor(prefix: Uint8Array, socket: Socket) {
    this.remoteAddr = socket.remoteAddr;
    this.#prefix = prefix;
    this.#socket = socket;
  }

  read(buffer: Uint8Array): Promise<number | null> {
    const count = Math.min(this.#prefix.length, buffer.length);
    if (count === 0) return this.#socket.read(buffer);
    buffer.set(this.#prefix.subarray(0, count));
    this.#prefix = this.#prefix.subarray(count);
    return Promise.resolve(count);
  }

  write(bytes: Uint8Array): Promise<number> {
    return this.#socket.write(bytes);
  }

  closeWrite(): Promise<void> {
    return this.#socket.closeWrite();
  }

  close(): void {
    closeQuietly(this.#socket);
  }
}

/** Whether this process may use a Unix socket at this path. Trying it could prompt for the permission. */
export function mayUseUnixSocket(path: string): boolean {
  if (Deno.build.os === "windows") return false;
  return Deno.permissions.querySync({ name: "net", host: `unix:${resolve(path)}` }).state === "granted";
}

/** Presents a Unix socket as a connection from the loopback address. */
export function unixSocket(connection: Deno.UnixConn): Socket {
  return {
    remoteAddr: { transport: "tcp", hostname: "127.0.0.1", port: 0 },
    read: (buffer) => connection.read(buffer),
    write: (bytes) => connection.write(bytes),
    closeWrite: () => connection.closeWrite(),
    close: () => connection.close(),
  };
}

/** Whether an error is an ordinary disconnect, caused by the peer, the network or our own `close`. */
export function isDisconnect(error: unknown): boolean {
  const { errors } = Deno;
  return [
    errors.ConnectionReset,
    errors.ConnectionAborted,
    errors.BrokenPipe,
    errors.NotConnected,
    errors.TimedOut,
    errors.BadResource,
    errors.Interrupted,
    errors.UnexpectedEof,
  ].some((kind) => error instanceof kind);
}
