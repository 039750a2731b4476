/**
 * Decides how a daemon that is not active serves a new client: through the active daemon, or by itself.
 *
 * @module
 */
import { isGob } from "../api/compat/gob.ts";
import { silenceTimeout } from "../api/native.ts";
import { WAIT_SLACK_MS } from "../api/protocol_handler.ts";
import {
  closeQuietly,
  LINGER_MS,
  PrefixedSocket,
  READ_BYTES,
  type Socket,
  whileIdle,
} from "../net/socket.ts";
import { nativeRefusal } from "../net/wrong_port.ts";
import type { Clock } from "../runtime/clock.ts";
import { within } from "../runtime/within.ts";
import { writeAll } from "../runtime/write_all.ts";
import type { Service } from "../service.ts";
import { CONNECT_TIMEOUT_MS, type Forwarder, isLocalRequest } from "./forwarder.ts";
import type { PortKind } from "./wire.ts";

const CONNECT_MS_MIN = 250;

export interface RoutingHost {
  readonly connections: Service["connections"];
  readonly clock: Clock;
  /**
   * Waits up to `timeoutMs` for a failover to end. Resolves to undefined if there is nobody to forward to.
   */
  findForwarder(timeoutMs: number): Promise<Forwarder | undefined>;
}

/** Forwards a client until its connection ends, or resolves to a socket that this daemon must serve. */
export async function forwardClient(
  kind: PortKind,
  accepted: Socket,
  host: RoutingHost,
): Promise<Socket | undefined> {
  const { limiter, limits } = host.connections;
  const routing = whileIdle(accepted, limiter, limits.requestTimeoutMs, () => route(kind, accepted, host));
  const routed = await routing.catch(() => closeQuietly(accepted));
  if (!routed) return undefined;
  const { client, forwarder, upstream } = routed;
  return forwarder && upstream ? await forwarder.forward(kind, client, upstream) : client;
}

async function route(
  kind: PortKind,
  client: Socket,
  { clock, connections: { limits }, findForwarder }: RoutingHost,
): Promise<{ client: Socket; forwarder?: Forwarder; upstream?: Socket } | undefined> {
  // The first bytes show whether this daemon serves the client itself, and then needs no tunnel.
  const reading = readFirst(client);
  const first = kind === "tcp" ? await within(reading, limits.helloTimeoutMs) : await reading;
  if (!first) return void await refuseSilent(client, limits.helloTimeoutMs);
  client = new PrefixedSocket(first, client);
  if (first.length === 0 || (kind === "tcp" ? isGob(first[1]) : isLocalRequest(first))) return { client };
  const endMs = clock.now() + WAIT_SLACK_MS;
  const forwarder = await findForwarder(WAIT_SLACK_MS);
  if (!forwarder) return { client };
  // Only the server can end an HTTP request's wait on time [I-17], whereas a native client has its own
  // timer. With the short timeout, it could not resume at any standby while the active host is slow.
  const timeoutMs = kind === "tcp" ? CONNECT_TIMEOUT_MS : Math.max(endMs - clock.now(), CONNECT_MS_MIN);
  const upstream = await forwarder.connect(kind, client.remoteAddr.hostname, timeoutMs);
  return upstream ? { client, forwarder, upstream } : { client };
}

/** Resolves to a client's first input, which is empty if the client disconnects first. */
async function readFirst(client: Socket): Promise<Uint8Array> {
  const buffer = new Uint8Array(READ_BYTES);
  // A copy, so that the connection does not keep the whole buffer.
  return buffer.slice(0, await client.read(buffer) ?? 0);
}

/** Disconnects a TCP client that has sent nothing, as the active daemon would [P-12]. */
async function refuseSilent(client: Socket, afterMs: number): Promise<void> {
  await within(writeAll(client, nativeRefusal(silenceTimeout("hello", afterMs))), LINGER_MS);
  closeQuietly(client);
}
