/**
 * WebSocket connections on `Deno.upgradeWebSocket`. Each text message is one JSON frame, or several
 * lines if the client has asked for that [P-2]. The original distrilock's protocol also has binary gob
 * messages.
 *
 * The runtime's WebSocket cannot pause its input and does not limit the size of a fragmented message, so both
 * are done by throttling the relay in front of it.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { GobEncoder, readGobRequest } from "../api/compat/gob.ts";
import { CLOSE, type CloseCode, type HandlerFactory, type ProtocolHandler } from "../api/protocol_handler.ts";
import { RELAY_DESCRIPTORS } from "../runtime/limits.ts";
import { within } from "../runtime/within.ts";
import type { Connections } from "./connections.ts";
import { FramedConnection } from "./framed_connection.ts";
import type { Relay } from "./relay.ts";

/** Confirmed if the client offers it. A browser has to offer it in order to send an access key. */
const SUBPROTOCOL = "distrilock";
/** Output stays in our outbox while the runtime has more than this buffered. */
const BUFFERED_BYTES_MAX = 65_536;
/** The runtime has no event for a drained buffer, so we poll with a backoff of up to this interval. */
const POLL_MS_MAX = 100;
/** How many polls the runtime gets to deliver a message before its input counts as oversized. */
const DELIVERY_POLLS = 12;
/** Allowance for pings, which add to the input without ever producing a message. */
const PING_BYTES_PER_MS = 0.2;

export interface WebSocketOptions {
  readonly connections: Connections;
  readonly relay: Relay;
  readonly createHandler: HandlerFactory;
  readonly acceptsGob: boolean;
}

/** Upgrades a request and serves the WebSocket. Throws a TypeError if the handshake is invalid. */
export function upgrade(request: Request, options: WebSocketOptions): Response {
  const offered = request.headers.get("sec-websocket-protocol")?.split(",").map((name) => name.trim());
  // No pings: clients of the original distrilock do not respond to them while they hold a lock.
  const { socket, response } = Deno.upgradeWebSocket(request, { idleTimeout: 0 });
  if (offered?.includes(SUBPROTOCOL)) response.headers.set("sec-websocket-protocol", SUBPROTOCOL);
  socket.onopen = () => void new WebSocketConnection(socket, options).serve();
  return response;
}

class WebSocketConnection extends FramedConnection {
  readonly handler: ProtocolHandler;
  readonly transport = "websocket";
  readonly descriptors = RELAY_DESCRIPTORS;
  readonly #socket: WebSocket;
  readonly #relay: Relay;
  readonly #acceptsGob: boolean;
  /** Responses use the encoding of the latest request. Undefined until the first, if there is a choice. */
  #encoding: "json" | "gob" | undefined;
  /** Whether a message can have several frames. The first message of a native client decides that. */
  #hasLines: boolean | undefined;
  #wakeWriter: (() => void) | undefined;
  #inbox: string[] = [];
  /** Invalid input that follows the frames in the inbox. */
  #fault: FramedConnection["inputFault"];
  #hasEnded = false;
  #wakeReader: (() => void) | undefined;
  #resumeRelay: (() => void) | undefined;
  /** Input that was relayed since the runtime last delivered a message, and when that was. */
  #undeliveredBytes = 0;
  #deliveredMs: number;

  constructor(socket: WebSocket, { connections, relay, createHandler, acceptsGob }: WebSocketOptions) {
    super(relay.peer, relay.forwarding, connections);
    this.#socket = socket;
    this.#relay = relay;
    this.#acceptsGob = acceptsGob;
    this.#encoding = acceptsGob ? undefined : "json";
    this.#deliveredMs = connections.clock.now();
    this.handler = createHandler(this);
    // This connection replaces the relay in the limiter, and has its own timeouts.
    connections.limiter.remove(relay);
    relay.setTimeout(Infinity);
    relay.throttle = (bytes) => this.#throttle(bytes);
    socket.binaryType = "arraybuffer";
    socket.onmessage = ({ data }) => this.#onMessage(data);
    socket.onclose = () => this.#onEnd();
    void relay.closed.then(() => this.#onEnd());
  }

  /** Includes the time for the first request to arrive. */
  protected override get closeTimeoutMs(): number {
    return super.closeTimeoutMs + (this.#encoding ? 0 : this.connections.limits.helloTimeoutMs);
  }

  protected async read(): Promise<readonly string[] | undefined> {
    while (this.#inbox.length === 0 && this.#fault === this.inputFault) {
      if (this.#hasEnded) return undefined;
      this.#resumeRelay?.();
      await new Promise<void>((resolve) => this.#wakeReader = resolve);
    }
    const frames = this.#inbox;
    this.#inbox = [];
    this.inputFault = this.#fault;
    return frames;
  }

  protected async write(frames: readonly string[]): Promise<void> {
    const socket = this.#socket;
    if (!this.#encoding) await this.#awaitFirstRequest();
    if (!this.#encoding) return;
    for (const frame of this.#hasLines ? joinLines(frames) : frames) {
      for (let polls = 0; socket.bufferedAmount > BUFFERED_BYTES_MAX && !this.#hasEnded; polls++) {
        await this.#backOff(polls);
      }
      if (this.#hasEnded || socket.readyState !== WebSocket.OPEN) return;
      socket.send(this.#encoding === "gob" ? new GobEncoder().encode(frame) : frame);
    }
  }

  /** Delays an error that precedes the first request, which shows what the client can read [L-18]. */
  async #awaitFirstRequest(): Promise<void> {
    if (this.#hasEnded) return;
    const woken = new Promise<void>((resolve) => this.#wakeWriter = resolve);
    await within(woken, this.connections.limits.helloTimeoutMs);
  }

  protected closeWrite(code: CloseCode): Promise<void> {
    this.#socket.close(code);
    return this.#relay.closed;
  }

  protected closeSocket(): void {
    this.#relay.destroy();
  }

  #onMessage(data: string | ArrayBuffer): void {
    this.#undeliveredBytes = 0;
    this.#deliveredMs = this.connections.clock.now();
    const usesGob = this.#acceptsGob && typeof data !== "string";
    const isIgnored = this.#fault || !this.isOpen;
    if (!isIgnored || !this.#encoding) this.#encoding = usesGob ? "gob" : "json";
    this.#wakeWriter?.();
    if (isIgnored) return;
    if (Buffer.byteLength(data) > this.connections.limits.frameBytesMax) return this.#rejectOversized();
    this.#hasLines ??= !this.#acceptsGob && typeof data === "string" && data.endsWith("\n\n");
    if (this.#hasLines && typeof data === "string") {
      for (const line of data.split("\n")) if (line !== "") this.#inbox.push(line);
      return this.#wakeReader?.();
    }
    let frame: string | undefined;
    if (typeof data === "string") frame = data;
    else if (usesGob) frame = readGobRequest(new Uint8Array(data));
    if (frame !== undefined) this.#inbox.push(frame);
    else {
      const message = `Invalid binary frame: expected ${usesGob ? "a gob request" : "a text frame"}.`;
      this.#fault = { code: "BAD_REQUEST", message, close: CLOSE.unsupportedData };
    }
    this.#wakeReader?.();
  }

  #onEnd(): void {
    this.#hasEnded = true;
    this.#wakeWriter?.();
    this.#wakeReader?.();
    this.#resumeRelay?.();
  }

  /** Pauses the relay while requests are waiting, and stops it when a message is too large [P-3]. */
  async #throttle(bytes: number): Promise<void> {
    this.#undeliveredBytes += bytes;
    for (let polls = 0; this.#isMessageOverdue && !this.#hasEnded; polls++) {
      if (polls === DELIVERY_POLLS) {
        this.#relay.discardInput();
        return this.#rejectOversized();
      }
      await this.#backOff(polls);
    }
    if (this.#inbox.length === 0 || this.#hasEnded) return;
    await new Promise<void>((resolve) => this.#resumeRelay = resolve);
  }

  /** Whether the relayed input should have produced a message. The factor leaves room for frame headers. */
  get #isMessageOverdue(): boolean {
    const { limits, clock } = this.connections;
    const excess = this.#undeliveredBytes - 2 * limits.frameBytesMax;
    return excess > 0 && excess > (clock.now() - this.#deliveredMs) * PING_BYTES_PER_MS;
  }

  #rejectOversized(): void {
    const { frameBytesMax } = this.connections.limits;
    const message = `Frame too large: the limit is ${frameBytesMax} bytes (frameBytesMax).`;
    // The runtime may never deliver the message. Gob requests are short, so it is probably text.
    this.#encoding ??= "json";
    this.#fault ??= { code: "LIMIT", message, close: CLOSE.tooBig };
    this.#wakeReader?.();
  }

  async #backOff(polls: number): Promise<void> {
    await this.connections.scheduler.nextPoll();
    if (polls > 0) await this.sleep(Math.min(2 ** polls, POLL_MS_MAX));
  }
}

/** Joins frames into messages that are about as large as the runtime's buffer may be. */
function* joinLines(frames: readonly string[]): Generator<string> {
  let text = "";
  for (const frame of frames) {
    text += `${frame}\n`;
    if (text.length < BUFFERED_BYTES_MAX) continue;
    yield text;
    text = "";
  }
  if (text !== "") yield text;
}
