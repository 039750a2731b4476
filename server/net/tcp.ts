/**
 * Connections on the TCP port. The first two bytes select the protocol: `{` starts the native protocol, a
 * second byte that cannot occur in text starts the original distrilock's gob, and anything else is
 * GoDistLock's line protocol.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { LineFrames } from "../../client/protocol/frames.ts";
import { GobDecoder, GobEncoder, isGob } from "../api/compat/original.ts";
import { CLOSE, type ProtocolHandler, type Protocols } from "../api/protocol_handler.ts";
import type { Connections } from "./connections.ts";
import { FramedConnection } from "./framed_connection.ts";
import { READ_BYTES, type Socket, writeAll } from "./socket.ts";
import { detectProtocol, wrongPortResponse } from "./wrong_port.ts";

const OPENING_BRACE = 0x7b;
const ENCODER = new TextEncoder();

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
    super(socket.remoteAddr.hostname, options.connections);
    this.#socket = socket;
    this.#options = options;
    this.#decoder = new LineFrames(options.connections.limits.frameBytesMax);
    this.handler = options.protocols.native(this);
  }

  protected async read(): Promise<readonly string[] | undefined> {
    const count = await this.#socket.read(this.#buffer);
    if (count === null) return undefined;
    const bytes = this.#buffer.subarray(0, count);
    if (this.#prefix?.length === 0 && this.isOpen) await this.#rejectWrongPort(bytes);
    if (!this.isOpen) return [];
    if (this.#prefix) this.#selectProtocol(this.#prefix, bytes);
    const frames = this.#decoder.push(bytes);
    const { fault } = this.#decoder;
    if (fault) this.inputFault = { ...fault, close: CLOSE.protocol };
    return frames;
  }

  protected write(frames: readonly string[]): Promise<void> {
    const gob = this.#gob;
    const bytes = gob
      ? Buffer.concat(frames.map((frame) => gob.encode(frame)))
      : ENCODER.encode(frames.join("\n") + "\n");
    return writeAll(this.#socket, bytes);
  }

  protected closeWrite(): Promise<void> {
    return this.#socket.closeWrite();
  }

  protected closeSocket(): void {
    this.#socket.close();
  }

  async #rejectWrongPort(first: Uint8Array): Promise<void> {
    const speaks = detectProtocol(first);
    if (speaks !== "TLS" && speaks !== "HTTP" && speaks !== "HTTP/2") return;
    const { connections, httpPort } = this.#options;
    connections.log.warn("tcp.wrong_port", { peer: this.peer, speaks });
    const advice = httpPort === undefined ? "HTTP is off" : `HTTP is on port ${httpPort}`;
    await writeAll(this.#socket, wrongPortResponse(first, `This is the port for TCP clients. ${advice}.`));
    connections.batch(() => this.close(CLOSE.protocol));
  }

  #selectProtocol(prefix: readonly number[], bytes: Uint8Array): void {
    const { protocols, connections } = this.#options;
    const [first, second] = [...prefix, ...bytes.subarray(0, 2)];
    this.#prefix = first === OPENING_BRACE || second !== undefined ? undefined : [...bytes];
    if (first === OPENING_BRACE) return;
    if (isGob(second)) {
      this.handler = protocols.legacy(this);
      this.#decoder = new GobDecoder();
      this.#decoder.push(Uint8Array.from(prefix));
      this.#gob = new GobEncoder();
    } else if (prefix.length === 0) {
      this.handler = protocols.text(this);
      this.#decoder = new LineFrames(connections.limits.frameBytesMax, "with empty lines");
    }
  }
}
