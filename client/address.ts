/**
 * The addresses of daemons.
 *
 * | address | what |
 * |---|---|
 * | `distrilock://host[:port]` | TCP; default port 13123 |
 * | `distrilocks://host[:port]` | the same over TLS; not from a browser |
 * | `ws://host[:port][/path]` | WebSocket; default port 80, path `/v1/ws` |
 * | `wss://host[:port][/path]` | the same over TLS; default port 443 |
 *
 * A daemon listens for WebSockets on port 13124 unless told otherwise.
 *
 * @module
 */
import { type OpenTransport, unsupported } from "./transport/transport.ts";
import { type WebSocketMaker, webSocketOpener } from "./transport/websocket.ts";

/** Port of a `distrilock://` address that names none. */
export const TCP_PORT_DEFAULT = 13_123;

const WEBSOCKET_PATH_DEFAULT = "/v1/ws";

/**
 * Opens a channel to an address. The signal aborts the attempt; the promise is then rejected with its reason.
 */
export type Dial = (address: URL, signal: AbortSignal) => Promise<OpenTransport>;

export interface DialOptions {
  /** Makes WebSockets. Default: those of the runtime. */
  readonly webSocket?: WebSocketMaker | undefined;
  /** See {@link ConnectOptions.ca}. */
  readonly ca?: Certificates | undefined;
  /** True: an open socket does not keep the process alive. */
  readonly unref?: boolean | undefined;
}

/** Returns a function that dials over the network. */
export function dialer({ webSocket, ca, unref }: DialOptions): Dial {
  return async (address, signal) => {
    if (!isTcp(address)) return webSocketOpener(address, signal, webSocket);
    const { socketOpener } = await import("./transport/sockets.ts").catch((cause) => {
      throw unsupported(`this runtime cannot open sockets: ${cause.message}`, cause);
    });
    return socketOpener(address, { ca: presentText(ca), unref, signal });
  };
}

/** Certificates in PEM, or a function that returns them. */
export type Certificates = string | (() => string);

/** Returns the certificates as they are now. */
export function presentText(certificates: Certificates | undefined): string | undefined {
  const text = typeof certificates === "function" ? certificates() : certificates;
  if (!Object(text).then) return text;
  Promise.resolve(text).catch(() => {});
  throw unsupported("ca gives a promise: want a text, as from readFileSync");
}

function isTcp({ protocol }: URL): boolean {
  return protocol === "distrilock:" || protocol === "distrilocks:";
}

/**
 * Parses the address of a daemon, and fills in its defaults.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(parseAddress("distrilock://app3").href, "distrilock://app3:13123");
 * equal(parseAddress("wss://locks.example").href, "wss://locks.example/v1/ws");
 * ```
 *
 * @throws {TypeError} when it is not the address of a daemon.
 */
export function parseAddress(url: string | URL): URL {
  if (!URL.canParse(String(url))) throw badAddress(url, "it is not a URL");
  const address = new URL(url);
  if (!isTcp(address) && address.protocol !== "ws:" && address.protocol !== "wss:") {
    throw badAddress(url, "it is not of distrilock://, distrilocks://, ws:// or wss://");
  }
  if (address.hostname === "") throw badAddress(url, "it names no host");
  if (address.username !== "" || address.password !== "") throw badAddress(url, "it has a user name");
  if (address.hash !== "") throw badAddress(url, "it has a # part");
  if (!isTcp(address)) {
    if (address.pathname === "/") address.pathname = WEBSOCKET_PATH_DEFAULT;
    return address;
  }
  if ((address.pathname !== "" && address.pathname !== "/") || address.search !== "") {
    throw badAddress(url, "it has a path");
  }
  if (address.port === "0") throw badAddress(url, "it has port 0");
  return new URL(`${address.protocol}//${address.hostname}:${address.port || TCP_PORT_DEFAULT}`);
}

function badAddress(url: string | URL, why: string): TypeError {
  return new TypeError(
    `Cannot connect to ${url}: ${why}; an address looks like distrilock://host:${TCP_PORT_DEFAULT}`,
  );
}
