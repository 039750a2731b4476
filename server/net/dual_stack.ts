/**
 * Listening on all interfaces, whether a host has IPv4, IPv6 or both.
 *
 * Source: RFC 3493 section 3.7, and `IPV6_V6ONLY` in ipv6(7).
 *
 * @module
 */
import { ANY_HOST } from "../config/managed_cluster.ts";
import type { Socket } from "./socket.ts";

/** The prefix that an IPv6 socket puts before the address of an IPv4 peer. */
const MAPPED_PREFIX = /^::ffff:(?=\d+\.)/;

/** Returns the address to pass to `Deno.listen`, which differs from `host` only for {@link ANY_HOST}. */
export function bindAddress(host: string): string {
  if (host !== ANY_HOST) return host;
  return hasDualStackSockets() ? "::" : "0.0.0.0";
}

/**
 * Whether a socket on `::` also accepts IPv4. It does not on Windows or with `net.ipv6.bindv6only`, and Deno
 * cannot change that. A socket that accepts both occupies its port on `0.0.0.0` too.
 */
function hasDualStackSockets(): boolean {
  let ipv6: Deno.TcpListener | undefined;
  try {
    ipv6 = Deno.listen({ hostname: "::", port: 0 });
    Deno.listen({ hostname: "0.0.0.0", port: ipv6.addr.port }).close();
    return false;
  } catch (error) {
    // Any other error means that the kernel has no IPv6, or that Deno's permissions do not cover it.
    return ipv6 !== undefined && error instanceof Deno.errors.AddrInUse;
  } finally {
    ipv6?.close();
  }
}

/**
 * Gives an IPv4 client of an IPv6 socket its ordinary address. Otherwise the client would have two addresses
 * in a cluster whose servers listen differently, and so two quotas.
 */
export function withUnmappedAddress(socket: Deno.TcpConn): Socket {
  const { remoteAddr } = socket;
  if (!MAPPED_PREFIX.test(remoteAddr.hostname)) return socket;
  return {
    remoteAddr: { ...remoteAddr, hostname: remoteAddr.hostname.replace(MAPPED_PREFIX, "") },
    read: (buffer) => socket.read(buffer),
    write: (bytes) => socket.write(bytes),
    closeWrite: () => socket.closeWrite(),
    close: () => socket.close(),
  };
}
