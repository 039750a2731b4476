/**
 * Opens a byte stream to a PostgreSQL server, with TLS as `sslmode` asks. The driver could do that too, but
 * it has no `prefer`, and would check the certificate against the address instead of the host name.
 *
 * Source: PostgreSQL manual, "SSL Session Encryption" in the frontend/backend protocol.
 *
 * @module
 */
import { once } from "node:events";
import net from "node:net";
import type { Duplex } from "node:stream";
import tls from "node:tls";
import { addressesOf } from "../../../client/typescript/transport/resolver.ts";
import { destroyWhenEnded, verifyingOptions } from "../../../client/typescript/transport/tls.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { KvFault } from "../kv/driver.ts";

const SSL_REQUEST = Uint8Array.of(0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f);
const SSL_ACCEPTED = "S".charCodeAt(0);
const SSL_DECLINED = "N".charCodeAt(0);

/** A server. A `host` that starts with a slash is the directory of its Unix socket. */
export interface PostgresHost {
  readonly host: string;
  readonly port: number;
  /** One of the host's IP addresses. A certificate is still checked against `host`. */
  readonly address?: string;
}

/** Returns a server for each address of a host. Rejects with an error that names DNS. */
export async function serversOf(server: PostgresHost): Promise<PostgresHost[]> {
  if (server.host.startsWith("/")) return [server];
  return (await addressesOf(server.host)).map((address) => ({ ...server, address }));
}

/** Identifies a server, whatever its name. */
export function addressText({ host, port, address = host }: PostgresHost): string {
  return hostText({ host: address, port });
}

/** Whether a resolved server is on loopback, or on a Unix socket. */
export function isLocal({ host, address = host }: PostgresHost): boolean {
  return /^(\/|127\.|::1$)/.test(address);
}

export interface SocketOptions {
  /** Only "verify-full" authenticates the server. A Unix socket never uses TLS. */
  readonly sslMode: "disable" | "prefer" | "require" | "verify-full";
  /** Returns the CA certificates (PEM) to trust instead of the public ones. */
  readonly ca?: () => string | undefined;
  /** Returns the certificate and key (PEM) with which to log in. */
  readonly clientCertificate?: () => { readonly cert: string; readonly key: string } | undefined;
  /** Receives this host's address as soon as a server has accepted the connection. */
  readonly onConnect?: (localAddress: string) => void;
}

/** Names a server in messages. */
export function hostText({ host, port }: PostgresHost): string {
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}

/**
 * Rejects with a KvFault if TLS cannot be used as required, or with an OS error. `signal` ends the stream.
 */
export async function openSocket(
  server: PostgresHost,
  options: SocketOptions,
  signal: AbortSignal,
): Promise<Duplex> {
  const { host, port } = server;
  const isUnix = host.startsWith("/");
  const address = isUnix
    ? { path: `${host}/.s.PGSQL.${port}` }
    : { host: server.address ?? host, port, noDelay: true };
  const socket = endOnAbort(net.connect(address), signal);
  await once(socket, "connect", { signal });
  options.onConnect?.(isUnix ? "127.0.0.1" : socket.localAddress!);
  if (isUnix || options.sslMode === "disable") return socket;
  socket.write(SSL_REQUEST);
  const response = await firstByteOf(socket);
  if (response === SSL_DECLINED && options.sslMode === "prefer") return socket;
  checkSslResponse(response);
  return await startTls(socket, host, options, signal);
}

async function startTls(
  socket: net.Socket,
  host: string,
  { sslMode, ca, clientCertificate }: SocketOptions,
  signal: AbortSignal,
): Promise<Duplex> {
  const verification = sslMode === "verify-full"
    ? verifyingOptions(host, ca?.())
    : { rejectUnauthorized: false, ...net.isIP(host) === 0 && { servername: host } };
  const secured = endOnAbort(tls.connect({ socket, ...verification, ...clientCertificate?.() }), signal);
  try {
    await once(secured, "secureConnect", { signal });
  } catch (cause) {
    // OpenSSL's many codes for a bad certificate have no common prefix, but those of other failures do.
    const { code = "ERR_SSL_" } = cause as { readonly code?: string };
    if (signal.aborted || isSystemError(cause) || code.startsWith("ERR_SSL_")) throw cause;
    const message =
      `the server's certificate is not trusted: ${(cause as Error).message}. Pass the server's CA as ` +
      "sslrootcert, and use a host name that the certificate lists. To go without this check, use " +
      "sslmode=require without sslrootcert and channel_binding";
    throw new KvFault(message, { ambiguous: false, reason: "untrusted", cause });
  }
  return secured;
}

function checkSslResponse(response: number | undefined): void {
  if (response === SSL_ACCEPTED) return;
  if (response === SSL_DECLINED) {
    const message = "the server does not support TLS, which the sslmode requires";
    throw new KvFault(message, { ambiguous: false, reason: "untrusted" });
  }
  throw new KvFault("the server has closed the connection, or is not PostgreSQL", {
    ambiguous: false,
    reason: "failed",
  });
}

function endOnAbort<T extends Duplex>(stream: T, signal: AbortSignal): T {
  signal.addEventListener("abort", () => stream.destroy());
  return destroyWhenEnded(stream);
}

/** Resolves to undefined if the socket is closed first, as a balancer does that has no server. */
function firstByteOf(socket: net.Socket): Promise<number | undefined> {
  return new Promise((resolve) => {
    socket.once("data", (bytes: Uint8Array) => resolve(bytes[0]));
    socket.once("close", () => resolve(undefined));
  });
}
