/**
 * Connects to the peer port of the daemon that a term has published.
 *
 * @module
 */
import { connectToHost } from "../../client/typescript/transport/resolver.ts";
import { PENDING_LOOKUPS } from "../../client/typescript/transport/transport.ts";
import { closeQuietly, mayUseUnixSocket, type Socket, unixSocket } from "../net/socket.ts";
import { TlsSocket } from "../net/tls_socket.ts";
import { within } from "../runtime/within.ts";
import type { ActiveDaemon } from "../store/election.ts";
import type { PeerReport } from "../store/kv/failover/peers.ts";
import type { Exchange } from "../store/postgres/messenger.ts";
import { type Hello, MessageReader, writeJson } from "./wire.ts";

/** The time for connecting, and again for the response. */
const REPORT_TIMEOUT_MS = 1_000;

/** Resolves to a connection on which `hello` was sent. Rejects with an OS error, or a TimedOut. */
export async function dial(
  active: ActiveDaemon,
  hello: Hello,
  timeoutMs: number,
  closed: AbortSignal,
): Promise<Socket> {
  const controller = new AbortController();
  const abort = () => {
    const from = PENDING_LOOKUPS.has(active.host) ? " from DNS" : "";
    controller.abort(new Deno.errors.TimedOut(`no response${from} within ${Math.round(timeoutMs)} ms`));
  };
  const timer = setTimeout(abort, timeoutMs);
  const { signal } = controller;
  closed.addEventListener("abort", abort, { signal });
  let socket: Socket | undefined;
  try {
    socket = await connectUnix(active) ?? await connectTcp(active, signal);
    signal.throwIfAborted();
    // The write includes the TLS handshake, which a frozen daemon never completes.
    const aborted = new Promise((_, reject) => signal.addEventListener("abort", () => reject(signal.reason)));
    await Promise.race([writeJson(socket, hello), aborted]);
    return socket;
  } catch (error) {
    if (socket) closeQuietly(socket);
    throw error;
  } finally {
    clearTimeout(timer);
    closed.removeEventListener("abort", abort);
  }
}

/** See {@link Exchange}. */
export const exchangeReports: Exchange = async (peer, report, signal) => {
  if (signal.aborted) return "absent";
  using cleanup = new DisposableStack();
  try {
    const hello = { key: peer.key, kind: "report", report } as const;
    const socket = cleanup.adopt(await dial(peer, hello, REPORT_TIMEOUT_MS, signal), closeQuietly);
    const close = () => closeQuietly(socket);
    signal.addEventListener("abort", close);
    cleanup.defer(() => signal.removeEventListener("abort", close));
    if (signal.aborted) return "absent";
    return await within(new MessageReader(socket).nextJson<PeerReport>(), REPORT_TIMEOUT_MS) ?? "silent";
  } catch (error) {
    return error instanceof Deno.errors.TimedOut ? "silent" : "absent";
  }
};

/**
 * Resolves to undefined if the active daemon has no Unix socket that this daemon can use, for example because
 * its path is too long.
 */
async function connectUnix({ socket: path }: ActiveDaemon): Promise<Socket | undefined> {
  if (path === undefined || !mayUseUnixSocket(path)) return undefined;
  return await Deno.connect({ transport: "unix", path }).then(unixSocket, () => undefined);
}

async function connectTcp({ host, port, tls }: ActiveDaemon, signal: AbortSignal): Promise<Socket> {
  const tcp = await connectToHost(
    host,
    signal,
    (hostname, signal) => Deno.connect({ hostname, port, signal }),
  );
  try {
    tcp.setNoDelay(true);
    return tls ? TlsSocket.connect(tcp, tls.hostname, tls.certificate) : tcp;
  } catch (error) {
    closeQuietly(tcp);
    throw error;
  }
}
