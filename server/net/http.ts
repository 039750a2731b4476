/**
 * The HTTP port. `Deno.serve` handles HTTP and WebSocket on a private loopback listener, and each client
 * reaches it through a {@link Relay}:
 *
 * ```text
 *   client ──▶ Listener (TLS) ──▶ Relay ──▶ Deno.serve ──▶ origin check ──▶ routes, or WebSocket upgrade
 * ```
 *
 * A request is matched to its relay by the source address of the inner connection, never by a header. Local
 * processes that connect to the inner listener directly match no relay, and are refused.
 *
 * @module
 */
import { AsyncLocalStorage } from "node:async_hooks";
import { Buffer } from "node:buffer";
import { errorAsFalse } from "../api/compat/double_dutch.ts";
import type { HandlerFactory, Protocols } from "../api/protocol_handler.ts";
import { problemResponse } from "../api/rest/problem.ts";
import {
  HttpRequest,
  type OriginGuard,
  PREFLIGHT_RESPONSE,
  readBody,
  type RequestHandler,
} from "../api/rest/request.ts";
import { type HttpResponse, ResponseStream } from "../api/rest/response.ts";
import { faultOf, Refusal, SHUTTING_DOWN } from "../runtime/refusal.ts";
import type { OutputGate } from "./output_gate.ts";
import { accessKeyOf, accessOf, type Authenticator } from "../auth/access.ts";
import type { Standby } from "../session/session.ts";
import type { Connections } from "./connections.ts";
import { BACKLOG } from "./listener.ts";
import { Relay } from "./relay.ts";
import { CLOSE_TIMEOUT_MS, LINGER_MS, type Socket } from "./socket.ts";
import { upgrade } from "./websocket.ts";
import { detectProtocol, wrongPortResponse } from "./wrong_port.ts";

const LOOPBACK = "127.0.0.1";
/** See {@link hideH2cOffer}. It has the same length as "upgrade". */
const HIDDEN_UPGRADE = "x-offer";
const CHUNK_HEADERS_BYTES = 256;
/** The endpoint of the original distrilock, whose clients a standby serves itself. */
export const ORIGINAL_PATH = "/distrilock";
const WEBSOCKET_PATHS: ReadonlyMap<string, "native" | "original"> = new Map([
  ["/v1/ws", "native"],
  [ORIGINAL_PATH, "original"],
]);
/** Health checks and requests about held locks, which are served even at the connection limit [H-23]. */
const EXEMPT_PATHS =
  /^\/(?:livez$|readyz$|metrics$|releaselock$|releaseLock\/|v1\/locks\/|v1\/lease(?:$|\/))/;

const WEB_UI_PATHS = /^\/(?:$|web\/)/;
/** What each daemon of a cluster reports about itself. */
export const LOCAL_PATHS = /^\/(?:livez|readyz|metrics)$/;

export interface HttpServerOptions {
  readonly connections: Connections;
  readonly protocols: Protocols;
  readonly authenticator: Authenticator;
  readonly originGuard: OriginGuard;
  /** Handles every request that is not a WebSocket upgrade. Never rejects. */
  readonly handleRequest: RequestHandler;
  readonly isTraced: boolean;
  /** Returns the port to name in the error for TCP clients that connect to the HTTP port. */
  readonly tcpPort: () => number | undefined;
}

export class HttpServer {
  readonly #options: HttpServerOptions;
  #inner: Deno.HttpServer<Deno.NetAddr> | undefined;
  #isStopped = false;
  readonly #relays = new Set<Relay>();
  readonly #relayBySourcePort = new Map<number, Relay>();
  /** The completion of the latest response on each relay. */
  readonly #responses = new Map<Relay, Promise<void>>();
  readonly #executing = new Set<HttpRequest>();
  /** See {@link #endOfTurn}. */
  #turn: Promise<void> | undefined;

  /** Throws if the inner listener cannot be opened. */
  constructor(options: HttpServerOptions) {
    this.#options = options;
    this.#inner = this.#startInner();
  }

  /** Returns the port of the inner listener, restarting the listener if it has failed. */
  innerPort(): number {
    return (this.#inner ??= this.#startInner()).addr.port;
  }

  /** Resolves when the requests in progress have been responded to. */
  async settled(): Promise<void> {
    await Promise.all(this.#responses.values());
  }

  /** Ends the waits that a standby has forwarded, because it is about to exit. */
  refuseWaitsOf(standby: Standby): void {
    for (const request of this.#executing) {
      if (request.forwarding?.standby === standby) request.abort(new Refusal(SHUTTING_DOWN));
    }
  }

  /** Closes all connections. */
  async stop(): Promise<void> {
    this.#isStopped = true;
    await Promise.all([...this.#relays].map((relay) => relay.finish(LINGER_MS)));
    await this.#inner?.shutdown();
  }

  #startInner(): Deno.HttpServer<Deno.NetAddr> {
    const { connections } = this.#options;
    const server = Deno.serve({
      hostname: LOOPBACK,
      port: 0,
      tcpBacklog: BACKLOG,
      onListen() {},
      onError(error) {
        connections.log.error("http.internal_error", { error });
        return new Response(null, { status: 500, headers: { connection: "close" } });
      },
    }, (request, info) => this.#handle(request, info));
    // One failed accept, for example without a free descriptor, stops `Deno.serve`. WebSockets survive that.
    server.finished.catch((error) => {
      connections.counts.failedAccepts++;
      connections.log.warn("http.accept_failed", { error });
      this.#inner = undefined;
    });
    return server;
  }

  /** Serves a client until its connection is closed. Never rejects. */
  async serve(client: Socket): Promise<void> {
    if (this.#isStopped) return client.close();
    const { connections } = this.#options;
    const relay = new Relay(client, connections);
    this.#relays.add(relay);
    connections.batch(() => connections.limiter.add(relay));
    relay.setTimeout(connections.limits.requestTimeoutMs);
    await relay.run(async (first) => {
      hideH2cOffer(first);
      return this.#wrongPort(first, relay) ?? await this.#connectInner(relay);
    });
    this.#relays.delete(relay);
    this.#responses.delete(relay);
  }

  async #connectInner(relay: Relay): Promise<Socket> {
    const inner = await Deno.connect({ hostname: LOOPBACK, port: this.innerPort() });
    inner.setNoDelay(true);
    const { port } = inner.localAddr;
    this.#relayBySourcePort.set(port, relay);
    void relay.closed.then(() => {
      // A newer relay may have been given the port while this one lingered.
      if (this.#relayBySourcePort.get(port) === relay) this.#relayBySourcePort.delete(port);
    });
    return inner;
  }

  /** Returns the response for a client that does not speak HTTP/1. */
  #wrongPort(first: Uint8Array, { peer }: Relay): Uint8Array | undefined {
    const { connections } = this.#options;
    const tcpPort = this.#options.tcpPort();
    const speaks = detectProtocol(first);
    if (speaks === undefined || speaks === "HTTP") return undefined;
    connections.log.warn("http.wrong_port", { peer, speaks });
    const advice = tcpPort === undefined ? "" : ` TCP clients are served on port ${tcpPort}.`;
    return wrongPortResponse(first, `This port speaks HTTP/1.1.${advice}`);
  }

  async #handle(incoming: Request, info: Deno.ServeHandlerInfo<Deno.NetAddr>): Promise<Response> {
    const { connections } = this.#options;
    const { hostname, port } = info.remoteAddr;
    const relay = hostname === LOOPBACK ? this.#relayBySourcePort.get(port) : undefined;
    if (!relay?.isConnected) return new Response(null, { status: 403, headers: { connection: "close" } });
    if (relay.hasSentLastResponse) return await relay.finish(CLOSE_TIMEOUT_MS).then(() => new Response());
    relay.consumed(headBytes(incoming));
    // A failed delivery is handled through the relay.
    this.#responses.set(relay, info.completed.catch(() => {}));
    const payload = await readBody(incoming, connections.limits, relay.setBodyTimeout);
    if (payload instanceof Uint8Array) relay.consumed(payload.length);
    const request = new HttpRequest(incoming, relay.peer, payload);
    request.forwarding = relay.forwarding;
    const isUpgrade = request.headers.get("upgrade")?.toLowerCase() === "websocket";
    const result = this.#screen(request) ??
      (isUpgrade ? this.#upgrade(incoming, request, relay) : await this.#execute(request, relay));
    return result instanceof Response ? result : await this.#respond(request, result, relay);
  }

  async #respond(request: HttpRequest, response: HttpResponse, relay: Relay): Promise<Response> {
    const { connections, originGuard } = this.#options;
    const { status, headers, body } = errorAsFalse(request.path, response);
    if (status === 401) {
      await new Promise((resolve) => setTimeout(resolve, connections.limits.refusalPauseMs));
    }
    // Behind a proxy, an ignored upgrade or unusual framing could desynchronise the connection (RFC 9112
    // section 11.2), so such a request is its last.
    const coding = request.headers.get("transfer-encoding") ?? "chunked";
    const hasOffer = request.headers.has("upgrade") || request.headers.has(HIDDEN_UPGRADE);
    // A standby must get a new connection in order to forward the next request.
    const isLast = hasOffer || coding !== "chunked" || connections.outputGate?.isClosed === true;
    relay.hasSentLastResponse = isLast;
    const cors = originGuard.corsHeaders(request.headers);
    const all = cors || isLast ? { ...headers, ...cors, ...isLast && { connection: "close" } } : headers;
    if (body instanceof ResponseStream) this.#stream(body, relay);
    else this.#awaitNextRequest(relay);
    const content = body instanceof ResponseStream ? body.readable : body || null;
    return new Response(content, { status, headers: all });
  }

  /** Responds to invalid hosts, foreign web pages and CORS preflights. */
  #screen({ method, headers, peer }: HttpRequest): HttpResponse | undefined {
    const { originGuard, connections } = this.#options;
    // The runtime builds the URL from this header, so these characters would change the path.
    if (/[/?#]/.test(headers.get("host") ?? "")) {
      return problemResponse({ code: "BAD_REQUEST", message: "The Host header is invalid." });
    }
    const denial = originGuard.refusal(headers);
    if (denial) {
      // Browsers hide the response from the page, so the log is where a developer finds the reason.
      connections.log.warn("http.origin_refused", { peer, reason: denial.message });
      return problemResponse(denial);
    }
    const isPreflight = method === "OPTIONS" && headers.has("access-control-request-method");
    return isPreflight && originGuard.corsHeaders(headers) ? PREFLIGHT_RESPONSE : undefined;
  }

  /** Runs a request through the fair queue, and cancels it if the client disconnects. */
  async #execute(request: HttpRequest, relay: Relay): Promise<HttpResponse> {
    const { connections } = this.#options;
    relay.setTimeout(Infinity);
    relay.onHangUp = () => request.abort();
    if (relay.hasHungUp) request.abort();
    this.#executing.add(request);
    if (this.#relays.size > 1) await this.#endOfTurn();
    let response = await new Promise<HttpResponse>((resolve) => {
      const route = () => resolve(this.#route(request, relay));
      // Queued work stays in the trace of its request only if it is bound to the async context.
      void connections.scheduler.run(this.#options.isTraced ? AsyncLocalStorage.bind(route) : route);
    });
    this.#executing.delete(request);
    const { outputGate } = connections;
    if (outputGate && !isUngated(request.path)) {
      response = await this.#confirm(outputGate, request, response);
    }
    relay.onHangUp = undefined;
    if (relay.hasHungUp) {
      // A half-closed client can still read, and must not see a grant that is being rolled back.
      relay.destroy();
      request.onUndelivered?.();
    }
    return response;
  }

  /**
   * Resolves once the runtime has delivered all requests that have arrived together. They then share one
   * commit, and run back to back while the CPU's caches are warm.
   */
  #endOfTurn(): Promise<void> {
    return this.#turn ??= new Promise((resolve) =>
      setImmediate(() => {
        this.#turn = undefined;
        resolve();
      })
    );
  }

  /** Holds a response until the journal has confirmed it, or replaces it by "unavailable". */
  async #confirm(gate: OutputGate, request: HttpRequest, response: HttpResponse): Promise<HttpResponse> {
    const { clock } = this.#options.connections;
    const sinceMs = clock.now();
    const { status, headers, body, bodyAfter } = response;
    if (body instanceof ResponseStream) body.confirm = async () => !await gate.confirmed(Infinity);
    const fault = await gate.confirmed(request.confirmWithinMs);
    if (!fault) return bodyAfter ? { status, headers, body: bodyAfter(clock.now() - sinceMs) } : response;
    if (body instanceof ResponseStream) body.abort();
    request.onReplaced?.();
    request.onUndelivered = undefined;
    return problemResponse(fault);
  }

  #route(request: HttpRequest, relay: Relay): HttpResponse | Promise<HttpResponse> {
    const { connections: { limiter, outputGate }, handleRequest } = this.#options;
    const { method, path } = request;
    if (outputGate?.isClosed && !isUngated(path)) return problemResponse(outputGate.fault);
    if (WEBSOCKET_PATHS.has(path)) {
      const error = { code: "BAD_REQUEST", message: `${path} requires a WebSocket client.` } as const;
      return problemResponse(error, { status: 426, headers: { upgrade: "websocket" } });
    }
    if (method !== "UNLOCK" && !EXEMPT_PATHS.test(path)) {
      // A program may exit right after sending a release, but must not acquire a lock that way.
      if (relay.hasHungUp) return problemResponse({ code: "CANCELLED", message: "The client disconnected." });
      const refusal = limiter.refusal(relay);
      if (refusal) return problemResponse(refusal);
    }
    const response = handleRequest(request);
    // An unauthenticated request, or one above a limit, leaves its connection open to eviction.
    if (request.access) limiter.activate(relay, request.access.account);
    return response;
  }

  #upgrade(incoming: Request, request: HttpRequest, relay: Relay): HttpResponse | Response {
    const { connections, protocols, authenticator } = this.#options;
    const protocol = WEBSOCKET_PATHS.get(request.path);
    if (!protocol) {
      const paths = [...WEBSOCKET_PATHS.keys()].join(" or ");
      const message = `No WebSocket endpoint at ${request.path}. Use ${paths}.`;
      return problemResponse({ code: "BAD_REQUEST", message }, { status: 404 });
    }
    try {
      let createHandler: HandlerFactory = protocols.native;
      if (protocol === "original") {
        const access = accessOf(request, authenticator, relay.peer);
        const accessKey = accessKeyOf(request.headers);
        createHandler = (channel) => protocols.original(channel, { access, accessKey });
      }
      return upgrade(incoming, { connections, relay, createHandler, acceptsGob: protocol === "original" });
    } catch (error) {
      if (!(error instanceof TypeError)) return problemResponse(faultOf(error));
      return problemResponse({
        code: "BAD_REQUEST",
        message: `Invalid WebSocket handshake: ${error.message}`,
      });
    }
  }

  /** Ties the lifetime of a streamed response to its connection. */
  #stream(body: ResponseStream, relay: Relay): void {
    relay.onHangUp = () => body.abort();
    if (relay.hasHungUp) body.abort();
    void body.done.then((how) => how === "aborted" ? relay.destroy() : this.#awaitNextRequest(relay));
  }

  /** Starts the time in which the client has to read its response and send another request. */
  #awaitNextRequest(relay: Relay): void {
    const { limiter, limits } = this.#options.connections;
    limiter.deactivate(relay);
    relay.setTimeout(relay.hasSentLastResponse ? CLOSE_TIMEOUT_MS : limits.requestTimeoutMs);
  }
}

/** Whether a response says nothing about locks, and so is available during an outage. */
function isUngated(path: string): boolean {
  return LOCAL_PATHS.test(path) || WEB_UI_PATHS.test(path) || path === ORIGINAL_PATH;
}

/** Bounds the overestimate for a single line with many separators. */
const REPEATED_HEADERS_BYTES_MAX = 4_096;

/** Estimates the size of a request line and its headers on the wire. */
function headBytes({ method, url, headers }: Request): number {
  const origin = `http://${headers.get("host") ?? ""}`;
  let bytes = `${method} ${url} HTTP/1.1\r\n\r\n`.length - origin.length;
  let repeatedBytes = 0;
  headers.forEach((value, name) => {
    bytes += name.length + value.length + ": \r\n".length;
    // The runtime joins the lines of a repeated header, so each separator may stand for another line.
    const separator = name === "cookie" ? "; " : ", ";
    if (!value.includes(separator)) return;
    repeatedBytes += (value.split(separator).length - 1) * (name.length + "\r\n".length);
  });
  bytes += Math.min(repeatedBytes, REPEATED_HEADERS_BYTES_MAX);
  // A chunked body also has chunk headers, which the runtime does not show us.
  return headers.has("transfer-encoding") ? bytes + CHUNK_HEADERS_BYTES : bytes;
}

/**
 * Renames an `Upgrade: h2c` header in the first bytes of a connection, in place. Java's HTTP client sends it
 * by default, and `Deno.serve` (2.9.6) rejects it on a request with a body. The response closes the
 * connection, so the client's next offer is again at the start of one.
 */
function hideH2cOffer(first: Uint8Array): void {
  const bytes = Buffer.from(first.buffer, first.byteOffset, first.length);
  const [head = ""] = bytes.toString("latin1").split("\r\n\r\n", 1);
  const index = head.search(/^upgrade: *h2c$/im);
  if (index > 0) bytes.write(HIDDEN_UPGRADE, index);
}
