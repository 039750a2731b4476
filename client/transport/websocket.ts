/**
 * WebSocket: one message per text frame (`docs/internals/protocol.md` [P-2]). Uses the global `WebSocket` of browsers,
 * Deno, Bun and Node 22, or a class that the program provides.
 *
 * @module
 */
import { type OpenTransport, type Transport, type TransportEvents, unsupported } from "./transport.ts";

/** Time limit for the server to confirm the close, in milliseconds. */
const CLOSE_MS_MAX = 1_000;

/** `readyState` of an open WebSocket: the same number in all implementations. */
const OPEN = 1;

/** The part of a WebSocket that the client needs. */
export interface WebSocketLike {
  readonly readyState: number;
  send(text: string): void;
  close(): void;
  addEventListener(type: "message", listener: (event: { readonly data: unknown }) => void): void;
  addEventListener(type: "open" | "close" | "error", listener: (event: object) => void): void;
}

/** A WebSocket class, such as the global `WebSocket`, or that of the package `ws`. */
export type WebSocketMaker = new (url: string) => WebSocketLike;

/**
 * Returns the function that opens a WebSocket to an address, by default with the runtime's class. The signal
 * aborts the attempt.
 */
export function webSocketOpener(url: URL, signal: AbortSignal, webSocket?: WebSocketMaker): OpenTransport {
  return (events) =>
    new Promise((resolve, reject) => {
      const socket = new (webSocket ?? globalMaker(url))(url.href);
      let isSettled = false;
      const fail = (error: unknown) => {
        if (isSettled) return;
        isSettled = true;
        signal.removeEventListener("abort", onAbort);
        socket.close();
        reject(error);
      };
      const onAbort = () => fail(signal.reason);
      // This listener is never removed: closing a socket that is still connecting is reported as an error,
      // which some implementations throw when there is no listener.
      socket.addEventListener("error", (event) => fail(errorOf(event)));
      socket.addEventListener("close", () => fail(new Error("the WebSocket was closed before it was open")));
      socket.addEventListener("open", () => {
        if (isSettled) return;
        isSettled = true;
        signal.removeEventListener("abort", onAbort);
        resolve(new WebSocketTransport(socket, events));
      });
      if (signal.aborted) onAbort();
      else signal.addEventListener("abort", onAbort);
    });
}

function globalMaker(url: URL): WebSocketMaker {
  if (typeof WebSocket !== "undefined") return WebSocket;
  const hint = "use distrilock://, Node 22, or the option webSocket";
  throw unsupported(`Cannot open ${url}: this runtime has no WebSocket, ${hint}`);
}

class WebSocketTransport implements Transport {
  readonly #socket: WebSocketLike;
  readonly #events: TransportEvents;
  #cause: Error | undefined;
  #closing: ReturnType<typeof setTimeout> | undefined;
  #ended = false;

  constructor(socket: WebSocketLike, events: TransportEvents) {
    this.#socket = socket;
    this.#events = events;
    socket.addEventListener("message", ({ data }) => {
      if (this.#ended) return;
      if (typeof data === "string") return events.onMessage(data);
      this.#cause = new Error("Cannot read a frame: it is binary");
      this.close();
    });
    socket.addEventListener("error", (event) => this.#cause ??= errorOf(event));
    socket.addEventListener("close", () => this.#end());
  }

  send(text: string): void {
    if (this.#socket.readyState === OPEN) this.#socket.send(text);
  }

  close(): void {
    if (this.#closing !== undefined || this.#ended) return;
    this.#socket.close();
    // A WebSocket cannot be cut off: if the peer is silent, the runtime may keep it open.
    this.#closing = setTimeout(() => this.#end(), CLOSE_MS_MAX);
  }

  #end(): void {
    if (this.#ended) return;
    this.#ended = true;
    clearTimeout(this.#closing);
    this.#events.onClose(this.#cause);
  }
}

/** Makes an error from an error event; in browsers the event has no details, also of a refusal. */
function errorOf(event: { readonly message?: unknown }): Error {
  const { message } = event;
  if (typeof message !== "string" || message === "") {
    return new Error("the WebSocket failed (--allow-origin? the port for HTTP? its certificate?)");
  }
  // Deno tries again with HTTP/2 when it does not trust a certificate, and tells only how that failed.
  if (message.includes("NoApplicationProtocol")) {
    return new Error(`${message}; is its certificate trusted (DENO_CERT)?`);
  }
  // No runtime passes on the text of a refusal, which names the right port.
  const hint = "is that its port for HTTP, and does it want ws:// or wss://?";
  return new Error(
    /\b(400|101)\b|h2 alpn|protocol.?version/i.test(message) ? `${message}; ${hint}` : message,
  );
}
