/**
 * TCP: frames are lines. The first byte of a connection selects the dialect: `{` is the native protocol
 * (`docs/protocol.md` section 2), all others are text lines (`docs/dialects.md` section 1). If the second
 * byte never occurs in text, it is the original distrilock's gob (section 2).
 *
 * ```text
 *   OPEN ──▶ CLOSING ──▶ CLOSED
 * ```
 *
 * - OPEN: frames go to the conversation, and its answers to the peer.
 * - CLOSING [close, closeLater]: the conversation has ended. Queued frames are still sent, then the end of
 *   file. Further input is read and dropped, since closing a socket with unread bytes can destroy the last
 *   answer (RFC 9293 section 3.6.1). A peer that does not read is disconnected.
 * - CLOSED [cut, or both directions have ended]: the descriptor is released.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { LineFrames } from "../../client/protocol/frames.ts";
import { CLOSE, type Conversation, type Dialects, type Wire } from "../api/conversation.ts";
import type { Seat } from "../session/session.ts";
import { GobAnswers, GobRequests, isGob } from "../api/compat/original.ts";
import { Connection, type Connections, LAST_WORDS_MS, PIECE_BYTES } from "./connections.ts";
import {
  CLOSE_MS,
  isConnectionError,
  type Port,
  type Socket,
  TLS_HANDSHAKE,
  TLS_REFUSAL,
  wrongPortAnswer,
} from "./port.ts";

/** Largest read buffer of a connection, in bytes: it grows up to that when reads fill it. */
const READ_BYTES_MAX = 65_536;
/** How long a peer may continue to send after it was told that the connection ends, in milliseconds. */
const LINGER_MS = 1_000;
const OPENING_BRACE = 0x7b;
/** Second byte of every TLS connection. */
const TLS_MAJOR_VERSION = 3;
const ENCODER = new TextEncoder();

/** Its version may be behind a long address. */
const HTTP_REQUEST = /^(?:[A-Z]+ [^ ]+ HTTP\/[12]|(?:GET|POST|PUT|DELETE) \/)/;

/**
 * Accepts connections until the port is closed, and serves them until they end. HTTP clients are told to use
 * `httpPort`.
 */
export function serveTcp(
  port: Port,
  { connections, dialects, httpPort }: {
    readonly connections: Connections;
    readonly dialects: Dialects;
    readonly httpPort: number | undefined;
  },
): Promise<void> {
  const take = (socket: Socket) => new TcpConnection(socket, connections, dialects, httpPort).serve();
  return port.serve(take, connections);
}

class TcpConnection extends Connection implements Wire {
  /** Native until the first byte arrives: that dialect sends an error to a silent peer. */
  conversation: Conversation;
  readonly transport = "tcp";
  readonly peer: string;
  readonly #socket: Socket;
  readonly #connections: Connections;
  readonly #dialects: Dialects;
  readonly #httpPort: number | undefined;
  #frames: LineFrames | GobRequests;
  #gob: GobAnswers | undefined;
  #state: "open" | "closing" | "closed" = "open";
  /** The first byte that was read. */
  #first: number | undefined;
  #isDialectKnown = false;
  /** Frames that were not written yet: lines, or gob in hexadecimal. */
  #written = "";
  /** Their number of characters at the end of the last turn. */
  #waiting = 0;
  /** The number of bytes of the write in progress. */
  #writing = 0;
  /** Whether this connection is registered to be flushed at the end of the turn. */
  #isListed = false;
  #sending: Promise<void> | undefined;
  #cancelCut: (() => void) | undefined;
  /** Set while the last frame is delayed. */
  #pause: { readonly over: Promise<void>; forget(): void } | undefined;

  constructor(socket: Socket, connections: Connections, dialects: Dialects, httpPort: number | undefined) {
    super();
    this.#httpPort = httpPort;
    this.#socket = socket;
    this.peer = socket.remoteAddr.hostname;
    this.#connections = connections;
    this.#dialects = dialects;
    this.#frames = new LineFrames(connections.limits.frameBytesMax);
    this.conversation = dialects.native(this);
  }

  /** Serves the connection until it ends; never rejects. */
  async serve(): Promise<void> {
    const connections = this.#connections;
    try {
      connections.turn(() => connections.accept(this));
      await this.#readToEnd();
      // A peer that has closed only its side still receives the answers that take time.
      await this.conversation.lastAnswers?.();
      await this.#pause?.over;
    } catch (error) {
      if (!isConnectionError(error)) connections.log.warn("tcp.failed", { error });
    }
    // In its share of the time: thousands of locks may end with it, and many connections at once.
    await connections.serveOpen(this, () => connections.leave(this), CLOSE_MS);
    this.#cutIn(LAST_WORDS_MS);
    await this.#sending;
    // TLS has a final message, without which its peer cannot distinguish a regular end from a cut.
    if (this.#state !== "closed") await this.#socket.closeWrite().catch(() => {});
    this.cut();
  }

  get unsentBytes(): number {
    return this.#written.length * this.#connections.unsentWeight;
  }

  countFor(account: string, before?: Seat): Fault | undefined {
    return this.#connections.countFor(this, account, before);
  }

  keepSeat(account: string): Seat | undefined {
    return this.#connections.keepSeat(this, account);
  }

  send(frame: string): void {
    if (this.#state !== "open") return;
    if (!this.#isListed) this.#connections.hasToSend(this);
    this.#isListed = true;
    this.#add(frame);
  }

  /** Gob is encoded here, in the peer's share of the time: {@link #sendAll} runs outside of it. */
  #add(frame: string): void {
    this.#written += this.#gob ? this.#gob.encode(frame).toHex() : frame + "\n";
  }

  async answer(work: () => void): Promise<void> {
    // In any case: the store may be the caller, and must not be called back.
    await (this.#written.length >= this.#enough ? this.#sending : undefined);
    await this.#connections.serve(this, work);
  }

  inTurns(work: () => boolean): Promise<void> {
    return this.#connections.serveAll(this, work);
  }

  close(): void {
    if (this.#state !== "open") return;
    this.#state = "closing";
    this.#connections.hasToSend(this);
  }

  closeLater(frame: string): void {
    if (this.#state !== "open") return;
    this.#state = "closing";
    const { promise, resolve } = Promise.withResolvers<void>();
    const say = () => {
      this.#pause = undefined;
      this.#add(frame);
      this.#connections.turn(() => this.#connections.hasToSend(this));
      resolve();
    };
    const timer = setTimeout(say, this.#connections.limits.refusalPauseMs);
    const forget = () => {
      clearTimeout(timer);
      resolve();
    };
    this.#pause = { over: promise, forget };
  }

  flush(): void {
    this.#isListed = false;
    if (this.#state === "closed") return;
    if (this.#state === "closing") {
      this.#connections.leave(this);
      this.#cutIn(LAST_WORDS_MS);
    }
    if (!this.#sending) this.#sending = this.#sendAll();
    // The output of one turn, however long, proves no slow reader.
    else if (this.#connections.cutSlow(this, this.#waiting)) return;
    this.#waiting = this.#written.length;
    this.#tellUnsent();
  }

  #tellUnsent(): void {
    if (this.#state === "closed") return;
    this.#connections.setUnsent(this, this.#writing + this.#waiting, this.conversation.account);
  }

  cut(): void {
    this.#cancelCut?.();
    this.#pause?.forget();
    if (this.#state === "closed") return;
    this.#state = "closed";
    this.#written = "";
    this.#socket.close();
    this.#connections.gone(this);
  }

  async #readToEnd(): Promise<void> {
    let buffer = new Uint8Array(PIECE_BYTES);
    for (;;) {
      const turn = this.#connections.scheduler.turnToRead();
      if (turn) await turn;
      const count = await this.#socket.read(buffer);
      if (count === null) return;
      let lines: readonly string[] = [];
      let [next, at] = [0, 0];
      do {
        const served = this.#connections.serveOpen(this, () => {
          if (this.#state !== "open") return;
          // In pieces: short lines that wait for their turn take many times their bytes as strings.
          const bytes = next < lines.length ? 0 : Math.min(count - at, PIECE_BYTES);
          if (bytes > 0) [lines, next] = [this.#cutIntoLines(buffer.subarray(at, at += bytes)), 0];
          const first = next;
          next = this.#receive(lines, next);
          this.#connections.heardStranger(this, { bytes, requests: next - first });
        });
        if (served) await served;
        // A peer that sends more requests than it reads answers has to wait; its output does not fill the
        // memory.
        if (this.#written.length >= this.#enough) await this.#sending;
        // Nor do its requests, while the store has not answered earlier ones. Behind a resume only a request
        // waits: the end of the connection has to be noticed.
        const { backlog, introduced } = this.conversation;
        if (backlog && (introduced || next < lines.length)) await backlog;
      } while (this.#state === "open" && (next < lines.length || at < count));
      if (count === buffer.length && count < READ_BYTES_MAX) buffer = new Uint8Array(2 * count);
    }
  }

  /** When this many characters wait to be sent, no more requests are carried out. */
  get #enough(): number {
    return this.#connections.limits.outputBytesMax / 2;
  }

  #cutIntoLines(bytes: Uint8Array): readonly string[] {
    if (this.#first === undefined) {
      // Text begins with no control character, and gob with a length whose second byte is different.
      const isTls = bytes[0] === TLS_HANDSHAKE && bytes[1] === TLS_MAJOR_VERSION;
      const isHttp = HTTP_REQUEST.test(new TextDecoder().decode(bytes.subarray(0, 1_024)));
      if (isTls || isHttp) {
        this.#refuse(bytes, isTls ? "TLS" : "HTTP");
        return [];
      }
    }
    if (!this.#isDialectKnown) this.#chooseDialect(bytes);
    return this.#frames.push(bytes);
  }

  /** Tells a peer that it connected to the wrong port. */
  #refuse(first: Uint8Array, speaks: "TLS" | "HTTP"): void {
    const where = this.#httpPort === undefined ? "HTTP is off" : `HTTP is on port ${this.#httpPort}`;
    const message = `Cannot answer HTTP on the port of TCP clients: ${where}`;
    this.#connections.cameToWrongPort("tcp", { peer: this.peer, speaks });
    this.#connections.turn(() => {
      // Not by `send`, which adds a line end.
      this.#written += speaks === "TLS" ? TLS_REFUSAL : wrongPortAnswer(first, message);
      this.close();
    });
  }

  #chooseDialect(bytes: Uint8Array): void {
    const second = this.#first === undefined ? bytes[1] : bytes[0];
    const early = this.#first === undefined ? [] : [this.#first];
    this.#first ??= bytes[0];
    this.#isDialectKnown = this.#first === OPENING_BRACE || second !== undefined;
    if (this.#first === OPENING_BRACE) return;
    if (isGob(second)) {
      this.conversation = this.#dialects.legacy(this);
      this.#frames = new GobRequests();
      this.#frames.push(Uint8Array.from(early));
      this.#gob = new GobAnswers();
    } else if (early.length === 0) {
      this.conversation = this.#dialects.text(this);
      this.#frames = new LineFrames(this.#connections.limits.frameBytesMax, "with empty lines");
    }
  }

  /**
   * Carries out the lines from `next` on, until their answers are enough for one write, or others have their
   * turn. Returns the index of the first remaining line.
   */
  #receive(lines: readonly string[], next: number): number {
    const first = next;
    const { scheduler } = this.#connections;
    while (next < lines.length && this.#state === "open" && this.#written.length < this.#enough) {
      if (this.conversation.backlog) break;
      // A stranger may have no more than a few requests, see `heardStranger`.
      if (next > first && (!scheduler.hasTime || !this.conversation.introduced)) break;
      this.conversation.receive(lines[next] as string);
      next++;
    }
    if (next > first) this.#connections.heard(this);
    const { fault } = this.#frames;
    if (fault && next === lines.length && this.#state === "open") {
      if (fault.code === "LIMIT") this.#connections.counts.longFrames++;
      this.conversation.fail(fault, fault.code === "LIMIT" ? CLOSE.tooBig : CLOSE.invalidText);
    }
    return next;
  }

  async #sendAll(): Promise<void> {
    // Requests that arrived together are all carried out before the first answer is written. One write after
    // the other is cheaper than writes with work between them: the peers are awake by then.
    await undefined;
    try {
      while (this.#written !== "") {
        this.#connections.commit();
        const bytes = this.#gob ? Uint8Array.fromHex(this.#written) : ENCODER.encode(this.#written);
        this.#written = "";
        this.#waiting = 0;
        this.#writing = bytes.length;
        this.pulse.hasWritten = true;
        this.#tellUnsent();
        for (let sent = 0; sent < bytes.length;) sent += await this.#socket.write(bytes.subarray(sent));
        this.#writing = 0;
        this.#tellUnsent();
      }
      this.#sending = undefined;
      if (this.#state !== "closing") return;
      this.#cutIn(LINGER_MS);
      await this.#socket.closeWrite();
    } catch (error) {
      this.#sending = undefined;
      if (!isConnectionError(error)) this.#connections.log.warn("tcp.send_failed", { error });
      // Not `await`, which would keep the bytes until the peer's turn.
      return this.#connections.serveOpen(this, () => this.cut());
    }
  }

  #cutIn(delayMs: number): void {
    this.#cancelCut?.();
    if (this.#state !== "closed") this.#cancelCut = this.#connections.cutLater(this, delayMs);
  }
}
