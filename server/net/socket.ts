/**
 * What plain and TLS sockets have in common.
 *
 * @module
 */

/** A connected byte stream. `Deno.TcpConn` is one. */
export interface Socket {
  readonly remoteAddr: Deno.NetAddr;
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

export async function writeAll(socket: Socket, bytes: Uint8Array): Promise<void> {
  for (let sent = 0; sent < bytes.length;) sent += await socket.write(bytes.subarray(sent));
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
