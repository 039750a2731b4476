/**
 * TCP and TLS: one message per line (`docs/internals/protocol.md` [P-1]). It needs Node's API, and is loaded only
 * when a `distrilock://` or `distrilocks://` address is used, so never in browsers.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { connect, isIP, type Socket } from "node:net";
import type { Duplex } from "node:stream";
import { connect as connectTls } from "node:tls";
import { LineFrames } from "../protocol/frames.ts";
import { DenoTlsStream } from "./deno_tls.ts";
import { type OpenTransport, type Transport, type TransportEvents, unsupported } from "./transport.ts";

/** Time limit for the server to close its side after the client closed its own, in milliseconds. */
const CLOSE_MS_MAX = 1_000;
/** After this silence the kernel checks that the server is still there, in milliseconds. */
const KEEP_ALIVE_MS = 15_000;
/**
 * Longest line of a server, in bytes: a list of a thousand names may be long, an endless line is an error.
 */
const ANSWER_BYTES_MAX = 64 * 2 ** 20;

const SOCKET_OPTIONS = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS } as const;

export interface SocketOptions {
  /**
   * Certificates (PEM) of the authorities to trust over TLS. Default: those that the runtime trusts. Deno
   * trusts both.
   */
  readonly ca?: string | undefined;
  /** True: an open socket does not keep the process alive. */
  readonly unref?: boolean | undefined;
  /** Aborts the attempt. */
  readonly signal: AbortSignal;
}

/**
 * Returns the function that opens a channel to a `distrilock://` or `distrilocks://` address. A certificate
 * that does not fit the host is always an error; there is no option to ignore it.
 */
export function socketOpener(
  { protocol, hostname, port }: URL,
  { ca: given, unref, signal }: SocketOptions,
): OpenTransport {
  const host = hostname.replace(/^\[|\]$/g, "");
  const address = { host, port: Number(port), ...SOCKET_OPTIONS };
  const held = (socket: Socket) => unref ? socket.unref() : socket;
  if (protocol === "distrilock:") return (events) => open(held(connect(address)), "connect", events, signal);
  // Deno takes no bytes and no byte order mark, as Node does. Node takes an empty text for "all public ones".
  const ca = given === undefined ? undefined : new TextDecoder().decode(Buffer.from(given));
  if (ca?.includes("-----BEGIN ") === false) throw unsupported("ca (--ca-file) has no certificate in PEM");
  if ("Deno" in globalThis) {
    const secure = async (signal: AbortSignal) => {
      const tcp = await Deno.connect({ hostname: host, port: address.port, signal });
      tcp.setNoDelay(true);
      tcp.setKeepAlive(true);
      const connection = await Deno.startTls(tcp, { hostname: host, caCerts: ca === undefined ? [] : [ca] });
      if (unref) connection.unref();
      return connection;
    };
    return (events) => open(new DenoTlsStream(secure), "connect", events, signal);
  }
  // `process` is not imported: that would make the standard streams of Node non-blocking.
  if (isIP(host) !== 0 && /^1\.[0-3]\./.test(globalThis.process?.versions?.bun ?? "")) {
    throw unsupported("Bun before 1.4 may take any host's certificate for an IP address; want a host name");
  }
  // An IP address is no server name (RFC 6066 section 3): the certificate is checked against the address
  // itself.
  const name = isIP(host) === 0 ? { servername: host } : {};
  // Without `rejectUnauthorized`, NODE_TLS_REJECT_UNAUTHORIZED=0 would switch the check off.
  const how = { ...address, ...name, ...(ca === undefined ? {} : { ca }), rejectUnauthorized: true };
  return (events) => open(held(connectTls(how)), "secureConnect", events, signal);
}

/** Opens a channel on a socket that is connecting; see {@link OpenTransport}. */
function open(
  socket: Duplex,
  ready: "connect" | "secureConnect",
  events: TransportEvents,
  signal: AbortSignal,
): Promise<Transport> {
  return new Promise((resolve, reject) => {
    const fail = (error: unknown) => {
      signal.removeEventListener("abort", onAbort);
      socket.destroy();
      reject(error);
    };
    const onAbort = () => fail(signal.reason);
    const onError = (error: Error) => fail(isPassing(error) ? error : unsupported(judgement(error), error));
    socket.once("error", onError);
    // Has no effect when the channel is open, or has failed.
    socket.once("close", () => fail(new Error("the socket was closed before it was open")));
    socket.once(ready, () => {
      signal.removeEventListener("abort", onAbort);
      socket.off("error", onError);
      resolve(new TcpTransport(socket, events));
    });
    if (signal.aborted) onAbort();
    else signal.addEventListener("abort", onAbort);
  });
}

/**
 * Whether an error is temporary, as those of the network are. False for errors of the TLS check, and of this
 * program's permissions.
 */
function isPassing({ code, name, message }: Error & { readonly code?: string }): boolean {
  // Deno has no codes for a name that is not found, and for an end in the handshake.
  if (/^(UnexpectedEof|Connection\w+|TimedOut)$/.test(name) || /^failed to lookup/.test(message)) return true;
  return code !== undefined && /^E(?:AI_)?[A-Z0-9]+$/.test(code);
}

/** Formats an error of the TLS check or of this program's permissions, with advice. */
function judgement({ code = "", message }: Error & { readonly code?: string }): string {
  // Node and Bun have codes; Deno has the names of rustls in its messages.
  const words = `${code} ${message}`;
  if (/VERIFY|ISSUER|SELF_SIGNED|UnknownIssuer|BadSignature/.test(words)) {
    return `${message}; want the certificate of its authority (--ca-file, ca)`;
  }
  if (/CaUsedAsEndEntity|UnsupportedCertVersion/.test(words)) {
    return `${message}; want a certificate with subjectAltName and basicConstraints=CA:FALSE`;
  }
  // The errors for a server that does not speak TLS.
  const isPlain = /ALERT_PROTOCOL_VERSION|WRONG_VERSION_NUMBER|ProtocolVersion|corrupt message/.test(words);
  return isPlain ? "it speaks no TLS, or another version; without TLS want distrilock://" : message;
}

class TcpTransport implements Transport {
  readonly #socket: Duplex;
  readonly #frames = new LineFrames(ANSWER_BYTES_MAX);
  #closing: ReturnType<typeof setTimeout> | undefined;

  constructor(socket: Duplex, events: TransportEvents) {
    this.#socket = socket;
    let cause: Error | undefined;
    socket.on("data", (bytes: Uint8Array) => {
      for (const line of this.#frames.push(bytes)) events.onMessage(line);
      if (this.#frames.fault !== undefined) socket.destroy(new Error(this.#frames.fault.message));
    });
    socket.on("error", (error) => cause = error);
    // An end of the server's side ends the session [P-13]; Node then ends ours, since half-open was not asked
    // for.
    socket.on("close", () => {
      clearTimeout(this.#closing);
      events.onClose(cause);
    });
  }

  send(text: string): void {
    if (this.#socket.writable) this.#socket.write(`${text}\n`);
  }

  close(): void {
    if (this.#closing !== undefined || this.#socket.destroyed) return;
    this.#socket.end();
    this.#closing = setTimeout(() => this.#socket.destroy(), CLOSE_MS_MAX);
  }
}
