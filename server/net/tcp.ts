/**
 * Connections on the TCP port. The first two bytes select the protocol: `{` starts the native protocol, a
 * second byte that cannot occur in text starts the original distrilock's gob, and anything else is
 * GoDistLock's line protocol.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { LineFrames } from "../../client/protocol/frames.ts";
import { GobDecoder, GobEncoder, isGob } from "../api/compat/gob.ts";
import { CLOSE, type ProtocolHandler, type Protocols } from "../api/protocol_handler.ts";
import type { Connections } from "./connections.ts";
import { FramedConnection } from "./framed_connection.ts";
import { writeAll } from "../runtime/write_all.ts";
import { closeQuietly, READ_BYTES, type Socket } from "./socket.ts";
import { detectProtocol, wrongPortResponse } from "./wrong_port.ts";

const OPENING_BRACE = 0x7b;
const NEWLINE = 0x0a;

export interface TcpOptions {
  readonly connections: Connections;
  readonly protocols: Protocols;
  /** Named in the error for HTTP clients that connect to the TCP port. */
  readonly httpPort: number | undefined;
}

export class TcpConnection extends FramedConnection {
  /** Native until the first byte arrives, so a silent peer gets its timeout error in that protocol. */
  handler: ProtocolHandler;
  readonly transport = "tcp";
  readonly #socket: Socket;
  readonly #options: TcpOptions;
  readonly #buffer = new Uint8Array(READ_BYTES);
  #decoder: LineFrames | GobDecoder;
  #gob: GobEncoder | undefined;
  /** The bytes received so far (at most one), until the protocol is known. */
  #prefix: number[] | undefined = [];

  constructor(socket: Socket, options: TcpOptions) {
    super(socket.remoteAddr.hostname, socket.forwarding, options.connections);
    this.#socket = socket;
    this.#options = options;
    this.#decoder = new LineFrames(options.connections.limits.frameBytesMax);
    this.handler = options.protocols.native(this);
  }

  get isLocal(): boolean | undefined {
    return this.#socket.isLocal;
  }

  get presence(): Disposable | undefined {
    return this.#socket.presence;
  }

  /** The socket, and the file of a local client's {@link presence}. */
  get descriptors(): number {
    return this.presence ? 2 : 1;
  }

  protected override get isProtocolKnown(): boolean {
    return this.#prefix === undefined;
  }

  protected read(): Promise<readonly string[] | undefined> {
    return this.#socket.read(this.#buffer).then(this.#decode);
  }

  readonly #decode = (count: number | null): readonly string[] | undefined | Promise<[]> => {
    if (count === null) return undefined;
    if (!this.isOpen) return [];
    const bytes = this.#buffer.subarray(0, count);
    if (this.#prefix) {
      const speaks = this.#prefix.length === 0 ? detectProtocol(bytes) : undefined;
      if (speaks === "TLS" || speaks === "HTTP" || speaks === "HTTP/2") return this.#reject(bytes, speaks);
      this.#selectProtocol(this.#prefix, bytes);
    }
    const frames = this.#decoder.push(bytes);
    const { fault } = this.#decoder;
    if (fault) this.inputFault = { ...fault, close: CLOSE.protocol };
    return frames;
  };

  protected write(frames: readonly string[]): Promise<void> {
    const gob = this.#gob;
    // Buffer.from allocates from a pool, which takes half the time of TextEncoder.encode.
    const bytes = gob
      ? Buffer.concat(frames.map((frame) => gob.encode(frame)))
      : Buffer.from(frames.join("\n") + "\n");
    const socket = this.#socket;
    return socket.write(bytes).then((sent) =>
      sent < bytes.length ? writeAll(socket, bytes.subarray(sent)) : undefined
    );
  }

  protected closeWrite(): Promise<void> {
    return this.#socket.closeWrite();
  }

  protected closeSocket(): void {
    closeQuietly(this.#socket);
  }

  /** Rejects a client that has connected to the wrong port. */
  async #reject(first: Uint8Array, speaks: string): Promise<[]> {
    const { connections, httpPort } = this.#options;
    connections.log.warn("tcp.wrong_port", { peer: this.peer, speaks });
    const advice = httpPort === undefined ? "HTTP is off" : `HTTP is on port ${httpPort}`;
    await writeAll(this.#socket, wrongPortResponse(first, `This is the port for TCP clients. ${advice}.`));
    connections.batch(() => this.close(CLOSE.protocol));
    return [];
  }

  #selectProtocol(prefix: readonly number[], bytes: Uint8Array): void {
    const { protocols, connections } = this.#options;
    const [first, second] = [...prefix, ...bytes.subarray(0, 2)];
    const isKnown = first === OPENING_BRACE || first === NEWLINE || second !== undefined;
    this.#prefix = isKnown ? undefined : [...bytes];
    if (first === OPENING_BRACE) return;
    if (isGob(second)) {
      this.handler = protocols.original(this);
      this.#decoder = new GobDecoder();
      this.#decoder.push(Uint8Array.from(prefix));
      this.#gob = new GobEncoder();
    } else if (prefix.length === 0) {
      this.handler = protocols.text(this);
      this.#decoder = new LineFrames(connections.limits.frameBytesMax, "with empty lines");
    }
  }
}
