/**
 * The HTTP/1.1 server of a daemon, based on `node:http`, whose sockets can be counted and closed
 * (`docs/design/0021-http-server.md`). `#answer` handles a request in these steps:
 *
 * ```text
 *   request ──▶ wait for earlier ones ──▶ wait for the scheduler ──▶ check access ──▶ route ──▶ answer
 * ```
 *
 * @module
 */
import { AsyncLocalStorage } from "node:async_hooks";
import { Buffer } from "node:buffer";
import { createServer, type IncomingMessage, type Server, ServerResponse } from "node:http";
import { createServer as createTlsServer } from "node:https";
import type { Socket } from "node:net";
import type { SecureContext } from "node:tls";
import { WAIT_MS_MAX } from "../../client/protocol/limits.ts";
import type { Log } from "../runtime/log.ts";
import { Shares } from "../runtime/shares.ts";
import type { Converse, Dialects } from "../api/conversation.ts";
import { isGob } from "../api/compat/original.ts";
import { accessOf, type Gate, isAccess } from "../session/access.ts";
import {
  BACKLOG,
  CLOSE_MS,
  decrypt,
  listenError,
  secureContext,
  TLS_HANDSHAKE,
  TLS_REFUSAL,
  type TlsCredentials,
  wrongPortAnswer,
} from "./port.ts";
import {
  type Client,
  closeSignal,
  type Connections,
  endsShare,
  type HttpConnection,
  httpShare,
} from "./connections.ts";
import { acceptWebSocket, upgradeFault } from "./websocket.ts";
import { errorAsFalse } from "../api/compat/double_dutch.ts";
import { problemAnswer, Refusal } from "../api/rest/problem.ts";
import {
  accessFor,
  type Answer,
  HttpRequest,
  type PageGuard,
  PREFLIGHT_ANSWER,
  readBody,
} from "../api/rest/request.ts";

/** Interval for checking unfinished requests, and whether connections are accepted, in milliseconds. */
const CHECK_INTERVAL_MS = 1_000;
/**
 * How much a connection may send while an earlier request is being answered, in bytes. A client that exceeds
 * it is disconnected. A pause in reading instead would hide a disconnect.
 */
const PIPELINED_BYTES_MAX = 100_000;
/** The same while it waits for its turn. It is not read from then, but `node:http` reads on for a body. */
const UNPARSED_BYTES_MAX = 4 * PIPELINED_BYTES_MAX;
/** How much is parsed until others can have a turn, in bytes: a body may come in chunks of one byte. */
const PARSED_BYTES_MAX = 4_096;
/** Enough for the method of a request and the beginning of its path, in bytes. */
const BEGINNING_BYTES = 128;
/** Headers of a request, at most: each takes longer than the one before it, 1,000 take 4 ms. */
const HEADERS_MAX = 100;
/** Requests that wait for their turn although their clients have left, at most: each may have 80 KB. */
const ABANDONED_MAX = 256;
const HEAD_END = Buffer.from("\r\n\r\n");
const NOTHING = Buffer.alloc(0);
/**
 * Runs work outside the asynchronous context of a request. Each promise that waits in that context keeps the
 * request in memory, with its body and socket (seen with 2.9.6).
 */
const outsideRequest = AsyncLocalStorage.snapshot();

/** The dialect for each WebSocket path. */
const WEB_SOCKETS: ReadonlyMap<string, "native" | "legacy"> = new Map([
  ["/v1/ws", "native"],
  ["/distrilock", "legacy"],
]);
/** Answered even when there are too many connections, like `UNLOCK`. */
const VITAL_PATHS = /^\/(?:livez$|readyz$|metrics$|releaselock$|releaseLock\/|v1\/locks\/)/;

export interface HttpServerOptions {
  readonly hostname: string;
  readonly port: number;
  /** Undefined: no TLS. */
  readonly credentials: TlsCredentials | undefined;
  readonly connections: Connections;
  readonly dialects: Dialects;
  readonly gate: Gate;
  readonly pages: PageGuard;
  readonly limits: { readonly requestTimeoutMs: number };
  readonly log: Log;
  /** Answers all requests that are not WebSocket upgrades. Never rejects. */
  readonly answer: Answerer;
  /** The port for TCP clients, to tell those that connected to the wrong port. */
  readonly tcpPort: number | undefined;
}

export type Answerer = (request: HttpRequest) => Promise<Answer>;

export class HttpServer {
  readonly #options: HttpServerOptions;
  readonly #server: Server;
  #secureContext: SecureContext | undefined;
  readonly #connections = new Set<Connection>();
  /** The connection of a socket, or of the TLS stream on it. Two may have one remote address and port. */
  readonly #bySocket = new WeakMap<Socket, Connection>();
  readonly #abandoned = new Shares("abandoned requests", ABANDONED_MAX);

  /** Throws for invalid credentials. It accepts connections from {@link listen} on. */
  constructor(options: HttpServerOptions) {
    this.#options = options;
    const { credentials, limits: { requestTimeoutMs } } = options;
    const behaviour = {
      noDelay: true,
      // `node:http` must answer nothing by itself: that would be out of turn, and outside of all limits.
      requireHostHeader: false,
      headersTimeout: requestTimeoutMs,
      requestTimeout: requestTimeoutMs,
      keepAliveTimeout: requestTimeoutMs,
      connectionsCheckingInterval: Math.min(CHECK_INTERVAL_MS, requestTimeoutMs),
      // Others are offers that may be ignored (RFC 9110 section 7.8): Java's client offers h2c.
      shouldUpgradeCallback: ({ headers }: IncomingMessage) => /^websocket$/i.test(headers.upgrade ?? ""),
    };
    if (credentials) {
      this.#secureContext = secureContext(credentials);
      this.#server = createTlsServer({ ...behaviour, ...credentials });
      this.#takeOverTls();
    } else this.#server = createServer(behaviour);
    this.#server.on("connection", (socket: Socket) => {
      const connection = this.#take(socket);
      if (!credentials) connection.readFrom(socket);
    });
    this.#server.on("secureConnection", (socket: Socket) => {
      const connection = this.#bySocket.get(socket);
      // Else `node:http` would parse all that it has sent, in one piece.
      if (!connection) return void socket.destroy();
      connection.cutIn(Infinity);
      connection.readFrom(socket);
    });
    this.#server.on("request", (incoming, outgoing) => {
      // Runtimes before Deno 2.8 report a connection only with a request.
      const connection = this.#bySocket.get(incoming.socket) ?? this.#take(incoming.socket);
      // Its head was parsed together with the end of the last one.
      if (connection.last) return;
      if (!isFramedSurely(incoming)) [connection.last, outgoing.shouldKeepAlive] = [incoming, false];
      if (connection.requests.length === 0) connection.cutIn(Infinity);
      connection.response = outgoing;
      connection.answered = outsideRequest(() => this.#answer(connection, incoming, outgoing));
    });
    // An unknown `Expect` may be ignored (RFC 9110 section 10.1.1).
    this.#server.on(
      "checkExpectation",
      (incoming, outgoing) => this.#server.emit("request", incoming, outgoing),
    );
    this.#server.on("upgrade", (incoming, socket, early) => {
      this.#upgrade(incoming, socket as Socket, early).catch((error) => {
        options.log.error("http.failed", { error });
        socket.destroy();
      });
    });
    this.#server.on("clientError", (error, socket) => this.#refuse(error, socket as Socket));
  }

  /** Starts to listen. Rejects with an error of the operating system. */
  async listen(): Promise<Deno.NetAddr> {
    const { hostname, port, connections } = this.#options;
    const { promise, resolve, reject } = Promise.withResolvers<void>();
    this.#server.once("error", reject);
    this.#server.listen({ host: hostname, port, backlog: BACKLOG }, resolve);
    try {
      await promise;
    } catch (error) {
      throw listenError(error, { hostname, port });
    }
    this.#server.off("error", reject);
    this.#server.on("error", (error) => connections.acceptFailed("http", error));
    // An accept that finds no free descriptor ends the runtime's loop without an error (seen with 2.9.6).
    // Listening again on the same socket starts it again, and changes nothing while it runs.
    const server = this.#server as { readonly _handle?: { listen(backlog: number): number } | null };
    const timer = setInterval(() => server._handle?.listen(BACKLOG), CHECK_INTERVAL_MS);
    this.#server.on("close", () => clearInterval(timer));
    const address = this.#server.address() as { address: string; port: number };
    return { transport: "tcp", hostname: address.address, port: address.port };
  }

  /** Uses other credentials from the next handshake on. Throws for invalid ones. */
  renew(credentials: TlsCredentials): void {
    this.#secureContext = secureContext(credentials);
    (this.#server as ReturnType<typeof createTlsServer>).setSecureContext(credentials);
  }

  /** Resolves when every pending answer is sent, or cannot be. */
  async settled(): Promise<void> {
    await Promise.all([...this.#connections].map(({ answered }) => answered));
  }

  /** Closes all connections, and resolves when that is done. */
  async stop(): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#server.close(() => resolve());
    for (const connection of this.#connections) connection.socket.destroy();
    await promise;
  }

  #take(socket: Socket): Connection {
    const { credentials, limits: { requestTimeoutMs }, connections } = this.#options;
    const connection = new Connection(socket, connections);
    this.#connections.add(connection);
    this.#bySocket.set(socket, connection);
    connections.orphans?.followSocket(socket, requestTimeoutMs);
    if (credentials) connection.cutIn(requestTimeoutMs);
    socket.on("close", () => {
      connection.cutIn(Infinity);
      this.#connections.delete(connection);
      connections.leaveHttp(connection);
    });
    connections.enterHttp(connection);
    return connection;
  }

  /** Answers the requests of a connection one after the other, even if they arrive at once. Never rejects. */
  async #answer(connection: Connection, incoming: IncomingMessage, outgoing: ServerResponse): Promise<void> {
    const { connections, log, pages, limits: { requestTimeoutMs } } = this.#options;
    connection.requests.push(incoming);
    const hasBody = "content-length" in incoming.headers || "transfer-encoding" in incoming.headers;
    const body = hasBody ? readBody(incoming, connections.limits.frameBytesMax) : undefined;
    const request = readRequest(incoming, connection.peer, body);
    await connection.answered;
    if (incoming.socket.destroyed) return;
    const closed = new Promise<void>((resolve) => {
      outgoing.on("close", () => {
        // The time to begin the next request, and to send it. `node:http` has no limit for one who sends
        // empty lines, or more of a body.
        connection.cutIn(connection.requests.length > 1 ? Infinity : 2 * requestTimeoutMs);
        connections.setIdle(connection);
        connections.setUnsent(connection, 0);
        if (request instanceof HttpRequest) request.end({ isSent: outgoing.writableFinished });
        connection.goOn();
        resolve();
      });
    });
    try {
      const answer = request instanceof HttpRequest
        ? await this.#respond(request, connection)
        : errorAsFalse(incoming.url ?? "", request);
      // A turn also makes room for the answer.
      connections.turn(() => connections.commit());
      const more = request instanceof HttpRequest ? pages.corsHeaders(request.headers) : {};
      const caller = request instanceof HttpRequest ? request.caller : undefined;
      const setUnsent = (bytes: number) => connections.setUnsent(connection, bytes, caller?.account);
      const { body = "" } = answer;
      // A peer that does not read its answer can be closed to make room, and is closed in the end.
      const awaitReading = () => {
        if (outgoing.destroyed) return;
        connections.setIdle(connection);
        connection.cutIn(requestTimeoutMs);
      };
      if (typeof body === "function") {
        outgoing.once("prefinish", awaitReading);
        // A stream may begin with many events.
        await connection.inShare(() => send(answer, outgoing, { more, setUnsent }));
      } else {
        send(answer, outgoing, { more });
        if (!outgoing.destroyed) setUnsent(body.length);
        awaitReading();
      }
    } catch (error) {
      log.error("http.failed", { error });
      connection.cut();
    }
    await closed;
  }

  /** Answers a request when it is scheduled, whatever it asks for. */
  async #respond(request: HttpRequest, connection: Connection): Promise<Answer> {
    const { peer } = connection;
    // Who sends no access key may still ask whether the daemon is well.
    const hasKey = request.headers.has("authorization") || request.headers.has("sec-websocket-protocol");
    const access = hasKey ? accessFor(request, this.#options.gate) : undefined;
    const account = access && isAccess(access) ? access.account : peer;
    request.inShare = (work) =>
      this.#workFor(request, account, () => {
        if (!connection.isRefused) return work();
        throw new Refusal({ code: "CANCELLED", message: "Cannot answer: the connection was refused" });
      });
    connection.unanswered = request;
    if (connection.hasHungUp) request.abort();
    const answer = await request.inShare(() => this.#route(request, connection)).catch((error) => {
      if (!(error instanceof Refusal)) throw error;
      return problemAnswer(error.error);
    });
    connection.unanswered = undefined;
    return await this.#afterPause(errorAsFalse(request.path, answer));
  }

  /**
   * Does work for a request in the share of an account. What follows an `await` is in none, so all that a
   * peer can make expensive has to come through here again. Rejects with a {@link Refusal} when the client
   * has left before its turn. Some releases and renewals are done even then: a program may end with one.
   */
  async #workFor<T>(request: HttpRequest, account: string, work: () => T | Promise<T>): Promise<T> {
    const { method, path, signal } = request;
    const { scheduler } = this.#options.connections;
    // A conversion waits among the other work in any case.
    const isVital = VITAL_PATHS.test(path) && !/^\/metrics$|\/convert$/.test(path);
    const share = httpShare(account, { isVital });
    let result: Promise<T> | undefined;
    await scheduler.run(share, () => result = Promise.try(work), { signal });
    if (result) return await result;
    if ((!isVital && method !== "UNLOCK") || this.#abandoned.refusal(account)) {
      throw new Refusal({ code: "CANCELLED", message: "Cannot answer: the client has left" });
    }
    this.#abandoned.add(account, 1);
    await scheduler.run(share, () => result = Promise.try(work));
    this.#abandoned.add(account, -1);
    return await result!;
  }

  /** Refuses a web page of another site; undefined when the request may be answered. */
  #denied({ headers, peer }: HttpRequest): Answer | undefined {
    const { pages, connections } = this.#options;
    const denial = pages.refusal(headers);
    if (!denial) return undefined;
    connections.refusedPage(peer, denial.message);
    return problemAnswer(denial);
  }

  #route(request: HttpRequest, connection: Connection): Answer | Promise<Answer> {
    const { pages, connections, answer } = this.#options;
    const { method, path, headers } = request;
    const denied = this.#denied(request);
    if (denied) return denied;
    const isPreflight = method === "OPTIONS" && headers.has("access-control-request-method");
    if (isPreflight && pages.corsHeaders(headers)) return PREFLIGHT_ANSWER;
    if (WEB_SOCKETS.has(path)) return notUpgraded();
    const refusal = connections.refusalForRequest(connection);
    if (refusal && method !== "UNLOCK" && !VITAL_PATHS.test(path)) return problemAnswer(refusal);
    const answered = answer(request);
    // Strangers, who may read pages, must not keep others out, nor must clients above their limits.
    if (request.caller && !refusal) connections.setBusy(connection, request.caller.account);
    return answered;
  }

  /** Delays the answer to a wrong access key. Its connection may be closed meanwhile to make room. */
  async #afterPause(answer: Answer): Promise<Answer> {
    if (answer.status !== 401) return answer;
    const { refusalPauseMs } = this.#options.connections.limits;
    await new Promise((resolve) => setTimeout(resolve, refusalPauseMs));
    return answer;
  }

  async #upgrade(incoming: IncomingMessage, socket: Socket, early: Uint8Array): Promise<void> {
    // An error before the upgrade or its refusal needs no handling.
    socket.on("error", () => {});
    const connection = this.#bySocket.get(socket);
    // It is not read until its upgrade: an earlier request that waits would not notice a disconnect.
    if (!connection || connection.requests.length > 0) return void socket.destroy();
    const first = Buffer.concat([early, connection.leave(socket)]);
    const request = readRequest(incoming, connection.peer);
    // The parser has to return first.
    await connection.answered;
    socket.pause();
    const refusal = await connection.inShare(() => {
      if (socket.destroyed) return undefined;
      if (!(request instanceof HttpRequest)) return request;
      return this.#becomeWebSocket(request, connection, { socket, early: first });
    });
    if (!refusal) return;
    const outgoing = new ServerResponse(incoming);
    outgoing.assignSocket(socket);
    outgoing.shouldKeepAlive = false;
    send(await this.#afterPause(errorAsFalse(incoming.url ?? "", refusal)), outgoing);
    // Not `end`: the timers of the server ignore a connection after an upgrade request, so it could stay open
    // for ever.
    socket.destroySoon();
  }

  /** Upgrades a connection to a WebSocket, or answers why not. */
  #becomeWebSocket(
    request: HttpRequest,
    connection: Connection,
    { socket, early }: { readonly socket: Socket; readonly early: Uint8Array },
  ): Answer | undefined {
    const { connections, dialects, gate } = this.#options;
    const { headers, path, peer } = request;
    const denied = this.#denied(request);
    if (denied) return denied;
    const dialect = WEB_SOCKETS.get(path);
    if (!dialect) {
      const message = `Cannot upgrade ${path}: want one of ${[...WEB_SOCKETS.keys()].join(", ")}`;
      return problemAnswer({ code: "BAD_REQUEST", message }, { status: 404 });
    }
    if (headers.get("upgrade")?.toLowerCase() !== "websocket") return notUpgraded();
    const fault = upgradeFault(headers);
    if (fault) return problemAnswer({ code: "BAD_REQUEST", message: `Cannot upgrade: ${fault}` });
    let converse: Converse = dialects.native;
    const takesGob = dialect === "legacy";
    if (takesGob) {
      const access = accessOf(request, gate, peer);
      if (!isAccess(access)) return problemAnswer(access);
      converse = (wire) => dialects.legacy(wire, access);
    }
    connections.leaveHttp(connection);
    connection.cutIn(Infinity);
    acceptWebSocket({ socket, headers, early }, { connections, converse, takesGob, peer });
    return undefined;
  }

  /**
   * Begins TLS in place of `node:https`, which would read without a limit. It would also answer peers without
   * TLS with an alert only: here they are told that it is required.
   */
  #takeOverTls(): void {
    // Runtimes before Deno 2.8 have no listener for this.
    if (this.#server.listenerCount("connection") === 0) return;
    this.#server.removeAllListeners("connection");
    this.#server.on("connection", (socket: Socket) => {
      // An error before the TLS handshake needs no handling.
      socket.on("error", () => {});
      const onEnd = () => socket.destroy();
      socket.once("end", onEnd);
      socket.once("data", async (first: Uint8Array) => {
        socket.off("end", onEnd);
        socket.pause();
        if (first[0] === TLS_HANDSHAKE) {
          await this.#options.connections.timeForTls(socket.remoteAddress ?? "", socket);
          if (socket.destroyed) return;
          socket.unshift(first);
          return this.#beginTls(socket);
        }
        const peer = socket.remoteAddress ?? "";
        this.#options.connections.cameToWrongPort("http", { peer, speaks: "no TLS" });
        const message = "Cannot read the request: this is the port for HTTP " +
          "and speaks TLS, want https:// or wss://";
        socket.end(wrongPortAnswer(first, message));
      });
    });
  }

  #beginTls(socket: Socket): void {
    const { remoteAddress = "" } = socket;
    const { scheduler } = this.#options.connections;
    const stream = decrypt(socket, { secureContext: this.#secureContext!, scheduler, peer: remoteAddress });
    Object.defineProperty(stream, "remoteAddress", { value: remoteAddress });
    this.#bySocket.set(stream, this.#bySocket.get(socket)!);
    stream.on("error", () => stream.destroy());
    stream.once("secure", () => this.#server.emit("secureConnection", stream));
  }

  /** Answers bytes that are no HTTP, in a form that the sender may understand. */
  #refuse(error: Error & { readonly code?: string; readonly rawPacket?: Uint8Array }, socket: Socket): void {
    if (!socket.writable || error.code === "ECONNRESET") return void socket.destroy();
    const { tcpPort, connections } = this.#options;
    const first = error.rawPacket ?? new Uint8Array();
    const connection = this.#bySocket.get(socket);
    if (connection) connection.isRefused = true;
    // A proxy would take a second answer for that of its next request.
    if (connection?.response?.headersSent && !connection.response.req.complete) return socket.destroySoon();
    const earlier = connection?.beginning.trimStart();
    // Only the beginning of a request tells the protocol: a body may be anything.
    const [one, two] = earlier ? [] : first;
    const isNative = one === "{".charCodeAt(0);
    const isTls = one === TLS_HANDSHAKE;
    if (isNative || isTls || isGob(two)) {
      const peer = socket.remoteAddress ?? "";
      connections.cameToWrongPort("http", { peer, speaks: isTls ? "TLS" : "the protocol of TCP clients" });
    }
    if (isTls) return void socket.end(TLS_REFUSAL, () => socket.destroy());
    const isLate = error.code === "ERR_HTTP_REQUEST_TIMEOUT";
    if (isLate && !isNative) return void socket.destroy();
    const where = tcpPort === undefined ? "" : `; TCP clients are served on port ${tcpPort}`;
    const message = isLate
      ? "Cannot wait for the request"
      : error.code === "HPE_HEADER_OVERFLOW"
      ? "Cannot read the request: its address and headers are too long"
      : error.code === "HPE_INVALID_URL" ||
          /^[A-Z]+ \S* HTTP\/1/.test(new TextDecoder().decode(first.subarray(0, 4_096)))
      ? "Cannot read the request: its method is unknown, its address is not percent-encoded, or a header is not valid"
      : earlier && /^[A-Z]+ \//.test(earlier)
      ? "Cannot read the request: a header or chunk is not valid, or Content-Length is not the number of bytes"
      : `Cannot read the request: this port speaks HTTP${where}`;
    socket.end(wrongPortAnswer(first, message, earlier));
  }
}

/** One connection, until it is closed or becomes a WebSocket. */
class Connection implements HttpConnection, Client {
  readonly peer: string;
  workedMs = 0;
  /** Who sends a request is known only when it is parsed. */
  readonly conversation = { introduced: false };
  /** Resolves when its last request is answered, or it has ended. */
  answered: Promise<void> = Promise.resolve();
  /** The request that is being answered, and the next one if its head was parsed with the end of that. */
  readonly requests: IncomingMessage[] = [];
  /** The answer to its latest request. It may be sent before the body of that has come. */
  response: ServerResponse | undefined;
  /** Whether it was told that its bytes are no HTTP. That takes the place of any answer that it is owed. */
  isRefused = false;
  /** Whether its peer has closed or reset it. */
  hasHungUp = false;
  /** The request that is being carried out. */
  unanswered: HttpRequest | undefined;
  /** The request after which it is closed, and nothing is parsed. */
  last: IncomingMessage | undefined;
  /** The first bytes that were parsed since the last answer: they tell in which form to refuse a request. */
  beginning = "";
  /** What was received and not parsed yet. */
  #unread: Buffer = NOTHING;
  /** Whether it is being parsed, or waits for that. */
  #isParsing = false;
  /** Its socket, or the TLS stream on that, once a WebSocket has it. */
  #webSocket: Socket | undefined;
  /** Stops reading. */
  #leave = () => {};
  /** Reads on after a pause. */
  #resume = () => {};
  #parse = (_bytes: Uint8Array) => {};
  /**
   * Whether the parser is still that of this connection. After an error the runtime gives it to the next
   * connection, but leaves its listeners here: this peer could write into the requests of another one.
   */
  #hasParser = () => false;
  #cancelCut: (() => void) | undefined;
  readonly #closed: AbortSignal;
  readonly #connections: Connections;

  constructor(readonly socket: Socket, connections: Connections) {
    this.#closed = closeSignal(socket);
    this.peer = socket.remoteAddress ?? "";
    this.#connections = connections;
    // Below TLS, whose end may wait long for its turn. The listener of `node:http` has to stay the last.
    socket.prependListener("end", () => this.#hungUp());
    const destroy = socket.destroy.bind(socket);
    socket.destroy = (error?: Error & { readonly syscall?: string }) => {
      if (error?.syscall !== "read") return destroy(error);
      // A session ends in its own share of the time.
      this.#webSocket?.emit("reset");
      this.#hungUp();
      this.#endInTurn(() => destroy(error));
      return socket;
    };
  }

  /** Cancels its request at once: it must not be granted a lock while its end waits. */
  #hungUp(): void {
    this.hasHungUp = true;
    this.unanswered?.abort();
  }

  /** Handles the peer's end or reset in its share of the time: the runtime reports thousands in one piece. */
  #endInTurn(end: () => void): void {
    const options = { afterMs: CLOSE_MS, signal: this.#closed };
    void this.#connections.scheduler.run(endsShare(this.peer), end, options);
  }

  /**
   * Has the requests parsed one after the other. `node:http` would parse all that it has, thousands in one
   * piece, while nobody else is served.
   */
  readFrom(socket: Socket): void {
    const [parse] = socket.listeners("data") as ((bytes: Uint8Array) => void)[];
    const finish = socket.listeners("end").at(-1) as (() => void) | undefined;
    const parsing = socket as Socket & { readonly parser?: { unconsume(): void } | null };
    const { parser } = parsing;
    if (!parse || !finish || !parser) return;
    // Otherwise it reads from the system by itself.
    parser.unconsume();
    this.#parse = parse;
    this.#hasParser = () => parsing.parser === parser;
    socket.off("end", finish);
    const end = () => this.#hasParser() && finish();
    // The end of TLS has had its turn.
    socket.on("end", socket === this.socket ? () => this.#endInTurn(end) : end);
    const receive = (bytes: Buffer) => {
      this.#unread = this.#unread.length === 0 ? bytes : Buffer.concat([this.#unread, bytes]);
      void this.#parseNext();
      if (this.#isParsing) socket.pause();
      if (this.#unread.length > (this.#isParsing ? UNPARSED_BYTES_MAX : PIPELINED_BYTES_MAX)) this.cut();
    };
    socket.off("data", parse);
    socket.on("data", receive);
    this.#resume = () => socket.resume();
    this.#leave = () => {
      socket.off("data", receive);
      this.#resume = () => {};
    };
  }

  /** Does work in its share of the time; at once when it has closed, for then there is little to do. */
  async inShare<T>(work: () => T): Promise<T> {
    let result: Promise<T> | undefined;
    await this.#connections.scheduler.run(this, () => result = Promise.try(work), { signal: this.#closed });
    return await (result ?? work());
  }

  /** The first request was answered. */
  goOn(): void {
    this.requests.shift();
    this.beginning = "";
    void this.#parseNext();
  }

  /** Leaves the connection to a WebSocket. Returns what it has received already. */
  leave(socket: Socket): Uint8Array {
    this.#webSocket = socket;
    this.#leave();
    const unread = this.#unread;
    this.#unread = NOTHING;
    return unread;
  }

  /** Whether there is something to parse. The rest of a request that is being answered may be its body. */
  get #hasToParse(): boolean {
    if (this.requests[0]?.complete || this.last?.complete) return false;
    return this.#unread.length > 0 && !this.socket.destroyed && this.#hasParser();
  }

  /** Parses up to the end of the next request, in shares of the time like other work. */
  async #parseNext(): Promise<void> {
    if (this.#isParsing) return;
    this.#isParsing = true;
    const { scheduler } = this.#connections;
    while (this.#hasToParse) {
      const parsed = scheduler.run(this, () => {
        while (this.#hasToParse && scheduler.hasTime) {
          const first = this.#unread.subarray(0, PARSED_BYTES_MAX);
          const end = first.indexOf(HEAD_END);
          const next = end < 0 ? first : first.subarray(0, end + HEAD_END.length);
          const isLast = next.length === this.#unread.length;
          this.#unread = isLast ? NOTHING : this.#unread.subarray(next.length);
          this.#parse(next);
          this.beginning += next.toString("latin1", 0, BEGINNING_BYTES - this.beginning.length);
        }
      }, { signal: this.#closed });
      if (parsed) await parsed;
    }
    this.#isParsing = false;
    // Otherwise `node:http` resumes when the body is read.
    if (!this.requests.at(-1)?.readableLength) this.#resume();
  }

  /** Sets the time that the peer has for what it has to do next, in place of an earlier one. */
  cutIn(ms: number): void {
    this.#cancelCut?.();
    if (ms <= WAIT_MS_MAX && !this.socket.destroyed) this.#cancelCut = this.#connections.cutLater(this, ms);
  }

  cut(): void {
    this.socket.destroy();
    // At once, since new connections may need the room.
    this.#connections.leaveHttp(this);
  }
}

/**
 * Returns whether the parser and any proxy agree where the next request begins (RFC 9112 sections 6.1 and
 * 11.2). After an offer to upgrade the parser drops bytes, also if that is ignored.
 */
function isFramedSurely({ headers, rawHeaders, httpVersion }: IncomingMessage): boolean {
  // Of very many headers the last ones are not told.
  if ("upgrade" in headers || rawHeaders.length > 2 * HEADERS_MAX) return false;
  const coding = headers["transfer-encoding"];
  return coding === undefined || (httpVersion === "1.1" && coding.toLowerCase() === "chunked");
}

/** Parses the head of a request; returns an answer for one with an invalid address, or invalid headers. */
function readRequest(
  incoming: IncomingMessage,
  peer: string,
  body?: Promise<Uint8Array>,
): HttpRequest | Answer {
  const { method = "GET", rawHeaders } = incoming;
  if (rawHeaders.length > 2 * HEADERS_MAX) {
    const message = `Cannot read the request: it has more than ${HEADERS_MAX} headers`;
    return problemAnswer({ code: "BAD_REQUEST", message }, { status: 431 });
  }
  const headers = new Headers();
  try {
    for (let at = 0; at < rawHeaders.length; at += 2) {
      headers.append(rawHeaders[at] as string, rawHeaders[at + 1] as string);
    }
    let { url = "/" } = incoming;
    if (!url.startsWith("/")) {
      const { pathname, search } = new URL(url);
      url = pathname + search;
    }
    if (!headers.has("host") && incoming.httpVersion === "1.1") {
      return problemAnswer({ code: "BAD_REQUEST", message: "Cannot read the request: want a header Host" });
    }
    return new HttpRequest({ method, url, headers, peer, body });
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    const message = "Cannot read the request: its address or a header is not valid";
    return problemAnswer({ code: "BAD_REQUEST", message });
  }
}

function notUpgraded(): Answer {
  const message = "Cannot answer without a WebSocket upgrade: want a WebSocket client";
  return problemAnswer({ code: "BAD_REQUEST", message }, { status: 426, headers: { upgrade: "websocket" } });
}

/** Sends an answer, with `more` headers. */
function send(
  { status, headers, body = "" }: Answer,
  outgoing: ServerResponse,
  { more, setUnsent = () => {} }: {
    more?: Answer["headers"] | undefined;
    setUnsent?: (bytes: number) => void;
  } = {},
): void {
  if (typeof body === "function") {
    outgoing.writeHead(status, { ...headers, ...more });
    outgoing.flushHeaders();
    return body(outgoing, setUnsent);
  }
  const length = status === 204 || status === 304 ? {} : { "content-length": Buffer.byteLength(body) };
  outgoing.writeHead(status, { ...headers, ...more, ...length });
  // The answer to a HEAD has the length that the body would have.
  outgoing.end(outgoing.req.method === "HEAD" ? undefined : body);
}
