/**
 * Carries the connections of all of a standby's proxies on one socket, so that a burst of clients costs no
 * further sockets, and their messages share system calls. Each line starts with a sign and a stream's id:
 *
 * ```text
 * +7 10.0.0.3     the standby opens a stream for the client at this address
 * =7 {"op":…}     a message, in either direction
 * -7              either side closes the stream
 * ~               a heartbeat, in either direction
 * ```
 *
 * Streams need no flow control, because a proxy has one request at a time.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { LineFrames } from "../../client/protocol/frames.ts";
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import { closeQuietly, READ_BYTES, type Socket } from "../net/socket.ts";

/** After this many ticks without input, the socket counts as dropped. */
const SILENT_TICKS_MAX = 8;

export interface MultiplexerOptions {
  /** Resolves to undefined if there is no connection, which closes all streams. */
  readonly socket: Promise<Socket | undefined>;
  readonly write: (socket: Socket, bytes: Buffer) => Promise<void>;
  /** On the active daemon, connects a new stream to the service. */
  readonly accept?: (peer: string, events: TransportEvents) => Transport;
}

export class Multiplexer {
  /** Settles when the socket and all streams are closed. Rejects with the socket's error. */
  readonly ended: Promise<void>;
  readonly #options: MultiplexerOptions;
  readonly #streams = new Map<string, TransportEvents>();
  #lastId = 0;
  #output = "";
  #isWriting = false;
  #isClosed = false;
  #silentTicks = 0;

  constructor(options: MultiplexerOptions) {
    this.#options = options;
    this.ended = this.#run();
  }

  /** The number of open streams. */
  get size(): number {
    return this.#streams.size;
  }

  get isClosed(): boolean {
    return this.#isClosed;
  }

  /**
   * Sends a heartbeat, and closes a socket that stays silent although the peer is heard on its link. A
   * firewall may have dropped this one connection, and every proxy would be stuck on it.
   */
  tick({ isPeerHeard }: { readonly isPeerHeard: boolean }): void {
    if (this.#isClosed) return;
    if (!this.#isWriting) this.#send("~ ");
    this.#silentTicks = isPeerHeard ? this.#silentTicks + 1 : 0;
    if (this.#silentTicks >= SILENT_TICKS_MAX) this.close();
  }

  /** Opens a stream for the client at `peer`. The multiplexer must not be closed. */
  open(peer: string, events: TransportEvents): Transport {
    const id = String(++this.#lastId);
    this.#streams.set(id, events);
    this.#send(`+${id} ${peer}`);
    return this.#transportOf(id);
  }

  close(): void {
    this.#isClosed = true;
    void this.#options.socket.then((socket) => socket && closeQuietly(socket));
  }

  #transportOf(id: string): Transport {
    return {
      send: (text) => this.#streams.has(id) && this.#send(`=${id} ${text}`),
      close: () => this.#streams.delete(id) && this.#send(`-${id} `),
    };
  }

  #send(line: string): void {
    this.#output += `${line}\n`;
    // The read loop reports the failure.
    if (!this.#isWriting) this.#writeLoop().catch(() => this.close());
  }

  async #writeLoop(): Promise<void> {
    this.#isWriting = true;
    // This also lets the current batch finish, so that one write covers all its messages.
    const socket = await this.#options.socket;
    while (socket && this.#output !== "") {
      const bytes = Buffer.from(this.#output);
      this.#output = "";
      await this.#options.write(socket, bytes);
    }
    this.#isWriting = false;
  }

  async #run(): Promise<void> {
    const socket = await this.#options.socket;
    const [buffer, lines] = [new Uint8Array(READ_BYTES), new LineFrames(Infinity)];
    try {
      while (socket && !this.#isClosed) {
        const count = await socket.read(buffer);
        if (count === null) break;
        this.#silentTicks = 0;
        for (const line of lines.push(buffer.subarray(0, count))) this.#receive(line);
      }
    } finally {
      this.close();
      const streams = [...this.#streams.values()];
      this.#streams.clear();
      for (const stream of streams) stream.onClose(undefined);
    }
  }

  #receive(line: string): void {
    const space = line.indexOf(" ");
    const [id, text] = [line.slice(1, space), line.slice(space + 1)];
    if (line[0] === "~") return;
    if (line[0] === "+") return this.#accept(id, text);
    const stream = this.#streams.get(id);
    if (line[0] === "=") return stream?.onMessage(text);
    this.#streams.delete(id);
    stream?.onClose(undefined);
  }

  #accept(id: string, peer: string): void {
    const { send, close } = this.#transportOf(id);
    const served = this.#options.accept!(peer, { onMessage: send, onClose: close });
    this.#streams.set(id, { onMessage: (text) => served.send(text), onClose: () => served.close() });
  }
}
