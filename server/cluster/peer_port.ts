/**
 * The port at which other daemons reach this one. See `wire.ts`.
 *
 * @module
 */
import { createSecureContext } from "node:tls";
import { checkTlsRuntime } from "../../client/typescript/transport/tls.ts";
import type { PeerAddress } from "../config/config.ts";
import { Listener } from "../net/listener.ts";
import { closeQuietly, isDisconnect, mayUseUnixSocket, type Socket, whileIdle } from "../net/socket.ts";
import type { Log } from "../runtime/log.ts";
import type { Service } from "../service.ts";
import { inheritOwner } from "../store/directory/local/files.ts";
import type { Election } from "../store/election.ts";
import type { Standbys } from "./standbys.ts";
import { type Hello, MessageReader, writeJson } from "./wire.ts";

/** What serves the connections of the peer port. */
export interface PeerHost {
  readonly connections: Service["connections"];
  readonly election: Election;
  readonly log: Log;
  /** Returns undefined while this daemon has no term. */
  standbys(): Standbys | undefined;
}

/** Throws an OS error. */
export function listenForPeers(
  { listenHost: host, port, isPortOptional }: PeerAddress,
  pair: { readonly certificate: string; readonly key: string } | undefined,
): Listener {
  // A standby that could not dial the active daemon would take it for dead.
  if (pair) checkTlsRuntime();
  const tls = pair && createSecureContext({ cert: pair.certificate, key: pair.key });
  try {
    return new Listener("peer", { host, port }, tls);
  } catch (error) {
    // Another daemon runs on this host. Any port will do, because the store publishes it.
    if (isPortOptional && error instanceof Deno.errors.AddrInUse) {
      return new Listener("peer", { host, port: 0 }, tls);
    }
    throw error;
  }
}

/** Listens on a Unix socket too, because containers can share a volume but no loopback interface. */
export function listenAt(path: string | undefined, log: Log): Listener | undefined {
  if (path === undefined || !mayUseUnixSocket(path)) return undefined;
  try {
    const listener = new Listener("peer", { path });
    // Connecting requires write permission, which the umask denies to a standby of another user.
    inheritOwner(path, 0o660);
    return listener;
  } catch (error) {
    // The path may be too long, or the file system may not support sockets. Standbys then use the port.
    log.debug("directory.failed", { error });
    return undefined;
  }
}

/** Serves a connection to the peer port until it is closed. Never rejects. */
export async function acceptPeer(
  socket: Socket,
  { connections, election, log, standbys }: PeerHost,
): Promise<void> {
  if (!standbys() && !election.receive) return closeQuietly(socket);
  const { limiter, limits } = connections;
  const reader = new MessageReader(socket);
  try {
    const hello = await whileIdle(
      socket,
      limiter,
      limits.helloTimeoutMs,
      () => reader.nextJson<Hello | null>(),
    );
    if (typeof hello?.key !== "string") {
      log.warn("cluster.peer_refused", { peer: socket.remoteAddr.hostname });
    } else if (hello.kind === "report") {
      const response = await election.receive?.(hello.key, hello.report);
      if (response) await writeJson(socket, response);
    } else if (standbys()) return await standbys()!.accept(hello, socket, reader);
  } catch (error) {
    if (!isDisconnect(error) && !(error instanceof SyntaxError)) {
      log.warn("connection.failed", { error });
    }
  }
  closeQuietly(socket);
}
