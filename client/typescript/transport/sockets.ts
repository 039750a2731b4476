/**
 * TCP and TLS transport, with one message per line (`docs/internals/protocol.md` [P-1]). It depends on Node
 * APIs, so it is imported lazily for `distrilock://` and `distrilocks://` addresses.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { connect, type Socket, type TcpNetConnectOpts } from "node:net";
import type { Duplex } from "node:stream";
import { LineFrames } from "../../protocol/frames.ts";
import { FrameBatch } from "./frame_batch.ts";
import { isResolvedHere, lookupHost } from "./resolver.ts";
import { destroyWhenEnded, verifyingOptions } from "./tls.ts";
import { type OpenTransport, type Transport, type TransportEvents, unsupported } from "./transport.ts";

/** How long to wait for the server to close its side before destroying the socket. */
const CLOSE_MS_MAX = 1_000;
/** Idle time before the kernel starts sending TCP keepalive probes. */
const KEEP_ALIVE_MS = 15_000;
/** Maximum response size. Large enough for a list of 1,000 names, while still bounding memory use. */
const RESPONSE_BYTES_MAX = 64 * 2 ** 20;
const READ_BYTES = 64 * 2 ** 10;

const SOCKET_OPTIONS = { noDelay: true, keepAlive: true, keepAliveInitialDelay: KEEP_ALIVE_MS } as const;

export interface SocketOptions {
  /** CA certificates in PEM format. They replace the runtime's trust store. */
  readonly ca?: string | undefined;
  /** If true, an open socket does not keep the process alive. */
  readonly unref?: boolean | undefined;
  /** Aborts the attempt. */
  readonly signal: AbortSignal;
}

/**
 * Returns a transport opener for a `distrilock://` or `distrilocks://` address. Certificate verification
 * cannot be disabled.
 */
export function socketOpener(
  { protocol, hostname, port }: URL,
  { ca: given, unref, signal }: SocketOptions,
): OpenTransport {
  const host = hostname.replace(/^\[|\]$/g, "");
  const address = {
    host,
    port: Number(port),
    ...SOCKET_OPTIONS,
    ...isResolvedHere(host) && { lookup: lookupHost },
  };
  const applyUnref = (socket: Socket) => unref ? socket.unref() : socket;
  if (protocol === "distrilock:") {
    return (events) => open(applyUnref(connectPlain(address)), "connect", events, signal);
  }
  // Unlike Node, Deno accepts neither a Buffer nor a byte order mark. Also reject an empty string, which Node
  // treats as "trust all public CAs".
  const ca = given === undefined ? undefined : new TextDecoder().decode(Buffer.from(given));
  if (ca?.includes("-----BEGIN ") === false) throw unsupported("ca (--ca-file) contains no PEM certificate");
  const tlsOptions = { ...address, ...verifyingOptions(host, ca) };
  return async (events) => {
    // Loading TLS takes longer than connecting without it.
    const tls = await import("node:tls");
    // `tls.connect` ignores the socket's options.
    const socket = tls.connect(tlsOptions).setNoDelay(true).setKeepAlive(true, KEEP_ALIVE_MS);
    return await open(applyUnref(socket), "secureConnect", events, signal);
  };
}

/** On Node, reads into a reused buffer, which saves an allocation and the stream layer on every read. */
function connectPlain(address: TcpNetConnectOpts): Socket {
  if ("Deno" in globalThis || "Bun" in globalThis) return connect(address);
  const buffer = new Uint8Array(READ_BYTES);
  const callback = (length: number) => socket.emit("data", buffer.subarray(0, length));
  const socket: Socket = connect({ ...address, onread: { buffer, callback } });
  return socket;
}

/** Waits for a socket to connect and wraps it in a transport. See {@link OpenTransport}. */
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
    const onError = (error: Error) =>
      fail(isTransient(error) ? error : unsupported(describeError(error), error));
    socket.once("error", onError);
    // A no-op once the promise has settled.
    socket.once("close", () => fail(new Error("the socket closed while connecting")));
    socket.once(ready, () => {
      signal.removeEventListener("abort", onAbort);
      socket.off("error", onError);
      resolve(new TcpTransport(socket, events));
    });
    if (signal.aborted) onAbort();
    else signal.addEventListener("abort", onAbort);
  });
}

/** Whether an error is a transient network failure, as opposed to a TLS or runtime permission error. */
function isTransient({ code }: Error & { readonly code?: string }): boolean {
  return code !== undefined && /^E(?:AI_)?[A-Z0-9]+$/.test(code);
}

/** Returns the message of a permanent connection error, with a hint for common TLS mistakes. */
function describeError({ code = "", message }: Error & { readonly code?: string }): string {
  if (/VERIFY|ISSUER|SELF_SIGNED|CERT_SIGNATURE/.test(code)) {
    return `${message}; provide the CA certificate (--ca-file, ca)`;
  }
  // The errors for a server that does not speak TLS.
  const isPlain = /ALERT_PROTOCOL_VERSION|WRONG_VERSION_NUMBER/.test(`${code} ${message}`);
  return isPlain ? "TLS is disabled or incompatible on the server; use distrilock:// for plain TCP" : message;
}

/** A connected socket. */
export class TcpTransport implements Transport {
  readonly #socket: Duplex;
  readonly #frames = new LineFrames(RESPONSE_BYTES_MAX);
  readonly #batch = new FrameBatch((frames) => {
    if (this.#socket.writable) this.#socket.write(`${frames.join("\n")}\n`);
  });
  #closing: ReturnType<typeof setTimeout> | undefined;

  constructor(socket: Duplex, events: TransportEvents) {
    this.#socket = socket;
    let cause: Error | undefined;
    socket.on("data", (bytes: Uint8Array) => {
      const lines = this.#frames.push(bytes);
      this.#batch.onRead(lines.length);
      for (const line of lines) events.onMessage(line);
      if (this.#frames.fault !== undefined) socket.destroy(new Error(this.#frames.fault.message));
    });
    socket.on("error", (error) => cause = error);
    // A half-close by the server ends the session [P-13].
    destroyWhenEnded(socket);
    socket.on("close", () => {
      clearTimeout(this.#closing);
      events.onClose(cause);
    });
  }

  send(text: string): void {
    this.#batch.add(text);
  }

  flush(): void {
    this.#batch.flush();
  }

  unref(): void {
    (this.#socket as Partial<Socket>).unref?.();
  }

  close(): void {
    if (this.#closing !== undefined || this.#socket.destroyed) return;
    this.flush();
    this.#socket.end();
    this.#closing = setTimeout(() => this.#socket.destroy(), CLOSE_MS_MAX);
  }
}
