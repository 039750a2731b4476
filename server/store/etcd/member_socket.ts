/**
 * Connects to etcd members. Connections are always direct, whatever `HTTP_PROXY` says, and host names go
 * through the client's resolver, so that slow DNS delays only the first connection.
 *
 * @module
 */
import { once } from "node:events";
import { get, type IncomingMessage } from "node:http";
import net from "node:net";
import type { Duplex } from "node:stream";
import { text } from "node:stream/consumers";
import { DenoTlsStream } from "../../../client/typescript/transport/deno_tls.ts";
import {
  addressesOf,
  connectToHost,
  isResolvedHere,
  lookupHost,
} from "../../../client/typescript/transport/resolver.ts";
import { PENDING_LOOKUPS } from "../../../client/typescript/transport/transport.ts";

/** PEM-encoded credentials. `cert` and `key` must be given together. */
export interface TlsCredentials {
  readonly ca?: string | undefined;
  readonly cert?: string | undefined;
  readonly key?: string | undefined;
}

/** The options of `https://` connections. */
export interface MemberSocketOptions {
  /** Returns the credentials for a new connection. */
  readonly tls?: () => TlsCredentials;
  /** Sets TCP_NODELAY on the TLS connection with this local port. Deno has no API for that. */
  readonly tune?: (port: number) => void;
}

/** Starts to connect. Failures are `error` events. `protocol` is offered in ALPN. */
export function connectToMember(
  url: URL,
  protocol: "h2" | "http/1.1",
  { tls, tune }: MemberSocketOptions,
): Duplex {
  const host = hostOf(url);
  if (url.protocol !== "https:") {
    const lookup = isResolvedHere(host) && { lookup: lookupHost };
    return net.connect({ host, port: Number(url.port || 80), noDelay: true, ...lookup });
  }
  return new DenoTlsStream(async (signal) => {
    const { ca, cert, key } = tls?.() ?? {};
    const connection = await connectToHost(host, signal, (address) =>
      Deno.connectTls({
        ...addressWithName(address, host),
        port: Number(url.port || 443),
        alpnProtocols: [protocol],
        caCerts: ca === undefined ? [] : [ca],
        ...(cert !== undefined && key !== undefined && { cert, key }),
      }));
    tune?.(connection.localAddr.port);
    return connection;
  });
}

/**
 * Sends a GET request on a connection of its own. It does not offer HTTP/2, which etcd treats as gRPC on a
 * TLS peer port. Rejects if the connection fails, or the response is incomplete after `callMs`.
 */
export async function getFromMember(
  url: URL,
  options: MemberSocketOptions & { readonly callMs: number },
): Promise<{ readonly response: IncomingMessage; readonly body: string }> {
  const { callMs } = options;
  const socket = connectToMember(url, "http/1.1", options);
  const timer = setTimeout(() => socket.destroy(new Error(timeoutText(url.href, callMs))), callMs);
  try {
    await once(socket, "connect");
    const request = get({ path: url.pathname, headers: { host: url.host }, createConnection: () => socket });
    // An error after the response has started also fails the reading of its body.
    request.on("error", () => {});
    const [response] = await once(request, "response") as [IncomingMessage];
    return { response, body: await text(response) };
  } finally {
    clearTimeout(timer);
    socket.destroy();
  }
}

/**
 * Returns the options with which `Deno.connectTls` dials `address`, and verifies the certificate for `name`.
 *
 * A runtime workaround: Deno 2.9 has only an internal option for this. The public way is `Deno.startTls`,
 * which cannot present a client certificate. Without the option, Deno looks up the name itself.
 */
function addressWithName(address: string, name: string): { readonly hostname: string } {
  const internals = Reflect.get(Deno, Reflect.get(Deno, "internal"));
  const option: unknown = internals?.serverNameSymbol;
  return typeof option === "symbol" ? { hostname: address, [option]: name } : { hostname: name };
}

/**
 * Waits for the first lookup of each URL's host, which can take longer than a call may. It is for callers
 * that do not retry. Never rejects, because the connection reports the error of a host that is needed.
 */
export async function lookUpMembers(urls: readonly string[]): Promise<void> {
  await Promise.allSettled(urls.map((url) => addressesOf(hostOf(new URL(url)))));
}

/** Describes the timeout of a call, and blames DNS if the member's address is not known yet. */
export function timeoutText(url: string, timeoutMs: number): string {
  const from = PENDING_LOOKUPS.has(new URL(url).hostname) ? " from DNS" : "";
  return `no response${from} within ${Math.round(timeoutMs)} ms`;
}

function hostOf({ hostname }: URL): string {
  return hostname.replace(/^\[|\]$/g, "");
}
