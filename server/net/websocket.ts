/**
 * JSON dialects on WebSocket (RFC 6455): one message per text frame, or, in the original distrilock's gob,
 * per binary frame.
 *
 * ```text
 *   OPEN ──▶ CLOSING ──▶ GONE
 * ```
 *
 * - OPEN: messages go to the conversation, and its answers to the peer.
 * - CLOSING [close frame sent]: the conversation has ended. The peer may answer with a close frame; after a
 *   time limit the connection is closed.
 * - GONE [cut, or the socket was closed]: the descriptor is released.
 *
 * No pings are sent: a client of the original distrilock does not answer them while it works, and must not
 * lose its lock for that. TCP detects a dead host (`Libc.tuneSocket`), and so do the heartbeats of a native
 * client.
 *
 * @module
 */
import { createHash } from "node:crypto";
import type { Socket } from "node:net";
import type { Fault } from "../../client/protocol/codes.ts";
import { CLOSE, type CloseCode, type Conversation, type Converse, type Wire } from "../api/conversation.ts";
import type { Seat } from "../session/session.ts";
import { GobAnswers, readGobRequest } from "../api/compat/original.ts";
import { Connection, type Connections, LAST_WORDS_MS, PIECE_BYTES } from "./connections.ts";
import { writeInPieces } from "./port.ts";

/**
 * The subprotocol that is accepted when a client names it. It must name one to send an access key, see
 * `server/session/access.ts`.
 */
const SUBPROTOCOL = "distrilock";
/** RFC 6455 section 1.3. */
const ACCEPT_SUFFIX = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/** Time limit for the answer to a close frame, in milliseconds. */
const CLOSE_MS = 1_000;
const ENCODER = new TextEncoder();

export interface UpgradeOptions {
  readonly connections: Connections;
  readonly converse: Converse;
  /** Whether binary frames are accepted, as gob. They are answered with binary ones. */
  readonly takesGob: boolean;
  /** The address of the client. */
  readonly peer: string;
}

/** Returns what is wrong with a request for a WebSocket; undefined when it is valid. */
export function upgradeFault(headers: Headers): string | undefined {
  if (headers.get("sec-websocket-version") !== "13") return "want Sec-WebSocket-Version 13";
  const key = headers.get("sec-websocket-key") ?? "";
  return /^[A-Za-z0-9+/]{22}==$/.test(key) ? undefined : "want a Sec-WebSocket-Key of 16 bytes in base64";
}

/** Accepts a valid request for a WebSocket. `early`: the bytes that followed it. */
export function acceptWebSocket(
  { socket, headers, early }: {
    readonly socket: Socket;
    readonly headers: Headers;
    readonly early: Uint8Array;
  },
  options: UpgradeOptions,
): void {
  const named = headers.get("sec-websocket-protocol")?.split(",").map((word) => word.trim()) ?? [];
  const accept = createHash("sha1").update(headers.get("sec-websocket-key") + ACCEPT_SUFFIX).digest("base64");
  socket.write(
    "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n" +
      `Sec-WebSocket-Accept: ${accept}\r\n` +
      (named.includes(SUBPROTOCOL) ? `Sec-WebSocket-Protocol: ${SUBPROTOCOL}\r\n` : "") + "\r\n",
  );
  writeInPieces(socket);
  new WebSocketConnection(socket, options).begin(early);
}

class WebSocketConnection extends Connection implements Wire {
  readonly conversation: Conversation;
  readonly transport = "websocket";
  readonly peer: string;
  readonly #socket: Socket;
  readonly #connections: Connections;
  readonly #takesGob: boolean;
  readonly #frames: WebSocketFrames;
  /** The next message of the last read, and those after it. */
  #next: WebSocketMessage | undefined;
  #messages: Iterator<WebSocketMessage, undefined> | undefined;
  /** Whether the last frame was gob. */
  #speaksGob = false;
  /** The payload of the last ping, until it is answered. */
  #pong: Uint8Array | undefined;
  /** Frames for the socket. They wait here while it is full: there a short one takes many times its size. */
  #written: string[] = [];
  #writtenLength = 0;
  /** The length of those of them that are of earlier turns. */
  #waiting = 0;
  /** The status with which the connection is being closed; undefined while it is open. */
  #closing: CloseCode | undefined;
  #isCloseSent = false;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #cancelCut: (() => void) | undefined;

  constructor(socket: Socket, { connections, converse, takesGob, peer }: UpgradeOptions) {
    super();
    this.#socket = socket;
    this.peer = peer;
    this.#connections = connections;
    this.#takesGob = takesGob;
    this.#frames = new WebSocketFrames(connections.limits.frameBytesMax);
    this.conversation = converse(this);
  }

  /** Adds the connection, and starts to read. */
  begin(early: Uint8Array): void {
    const [socket, connections] = [this.#socket, this.#connections];
    connections.turn(() => connections.accept(this));
    let reading = Promise.resolve();
    socket.on("data", (bytes: Uint8Array) => reading = this.#read(bytes));
    socket.on("drain", () => {
      this.#tellUnsent();
      if (this.#waiting === 0 && !this.#pong) return;
      void connections.serveOpen(this, () => this.#closing === undefined && connections.hasToSend(this));
    });
    // A failed connection is always closed as well.
    socket.on("error", () => {});
    // In its share of the time: thousands of locks may end with it, and many connections at once.
    const cut = () => connections.serveOpen(this, () => this.cut());
    // The HTTP server tells of a reset at once, but closes the socket only in the turn of its address.
    socket.on("reset", cut).on("close", cut);
    // Also a paused socket tells its end, while the last requests still wait for their turn [P-13].
    socket.allowHalfOpen = true;
    socket.on("end", () => reading.then(cut));
    socket.resume();
    if (early.length > 0) reading = this.#read(early);
    // It may have ended while its upgrade waited for its turn.
    if (socket.readableEnded) void reading.then(cut);
  }

  get unsentBytes(): number {
    return (this.#socket.writableLength + this.#writtenLength) * this.#connections.unsentWeight;
  }

  countFor(account: string, before?: Seat): Fault | undefined {
    return this.#connections.countFor(this, account, before);
  }

  keepSeat(account: string): Seat | undefined {
    return this.#connections.keepSeat(this, account);
  }

  send(frame: string): void {
    if (this.#closing !== undefined) return;
    if (this.#writtenLength === this.#waiting) this.#connections.hasToSend(this);
    this.#written.push(frame);
    this.#writtenLength += frame.length;
  }

  async answer(work: () => void): Promise<void> {
    await this.#drained();
    await this.#connections.serve(this, work);
  }

  inTurns(work: () => boolean): Promise<void> {
    return this.#connections.serveAll(this, work);
  }

  close(code: CloseCode): void {
    if (this.#closing !== undefined) return;
    this.#closing = code;
    this.#connections.hasToSend(this);
  }

  closeLater(frame: string, code: CloseCode): void {
    if (this.#closing !== undefined) return;
    this.#closing = code;
    this.#timer = setTimeout(() => {
      this.#written.push(frame);
      this.#connections.turn(() => this.#connections.hasToSend(this));
    }, this.#connections.limits.refusalPauseMs);
  }

  flush(): void {
    if (this.#socket.destroyed || this.#isCloseSent) return this.#forgetWritten();
    // Read before the write: the output of one turn, however long, proves no slow reader.
    if (this.#connections.cutSlow(this, this.#socket.writableLength + this.#waiting)) return;
    if (!this.#socket.writableNeedDrain || this.#closing !== undefined) this.#writeAll();
    this.#waiting = this.#writtenLength;
    this.#tellUnsent();
  }

  #writeAll(): void {
    const written = this.#written;
    this.#forgetWritten();
    this.#connections.commit();
    this.pulse.hasWritten = true;
    // Joins all frames of a turn into one write.
    this.#socket.cork();
    if (this.#pong) this.#socket.write(frameBytes(OPCODE.pong, this.#pong));
    this.#pong = undefined;
    for (const frame of written) this.#socket.write(this.#encode(frame));
    if (this.#closing !== undefined) this.#sayClose(this.#closing);
    this.#socket.uncork();
  }

  #forgetWritten(): void {
    this.#written = [];
    this.#writtenLength = this.#waiting = 0;
  }

  #tellUnsent(): void {
    // Only then is there an event for its end.
    const writing = this.#socket.writableNeedDrain ? this.#socket.writableLength : 0;
    this.#connections.setUnsent(this, writing + this.#waiting, this.conversation.account);
  }

  cut(): void {
    clearTimeout(this.#timer);
    this.#cancelCut?.();
    this.#closing ??= CLOSE.policy;
    this.#forgetWritten();
    this.#socket.destroy();
    this.#connections.gone(this);
  }

  #encode(frame: string): Uint8Array {
    if (this.#speaksGob) return frameBytes(OPCODE.binary, new GobAnswers().encode(frame));
    return frameBytes(OPCODE.text, ENCODER.encode(frame));
  }

  #sayClose(code: number): void {
    this.#isCloseSent = true;
    this.#connections.leave(this);
    this.#cutIn(LAST_WORDS_MS);
    const frame = frameBytes(OPCODE.close, Uint8Array.of(code >> 8, code & 0xff));
    this.#socket.write(frame, () => this.#cutIn(CLOSE_MS));
  }

  #cutIn(delayMs: number): void {
    this.#cancelCut?.();
    if (!this.#socket.destroyed) this.#cancelCut = this.#connections.cutLater(this, delayMs);
  }

  async #read(bytes: Uint8Array): Promise<void> {
    let [unread, isWelcome] = [bytes, true];
    do {
      const served = this.#connections.serveOpen(this, () => {
        const before = unread.length;
        if (!this.#next) {
          // Parsing counts as part of its work: one read may have thousands of frames without a message.
          const end = this.conversation.introduced ? before : PIECE_BYTES;
          this.#messages = this.#frames.push(unread.subarray(0, end));
          this.#next = this.#messages.next().value;
          unread = unread.subarray(end);
        }
        const heard = { bytes: before - unread.length, requests: this.#receiveSome() };
        // Of one that has said bye, the close frame is still to be read.
        isWelcome = this.#closing === CLOSE.normal || this.#connections.heardStranger(this, heard);
      });
      if (served) {
        this.#socket.pause();
        await served;
        if (this.closed.signal.aborted) return;
      }
      // A peer that sends more requests than it reads answers has to wait; its output must not fill memory.
      if (this.#isBehind) {
        this.#socket.pause();
        await this.#drained();
      }
      // Nor must its requests, while the store has not answered earlier ones.
      const backlog = this.#backlog;
      if (backlog) {
        this.#socket.pause();
        await backlog;
      }
    } while (isWelcome && (this.#next || unread.length > 0));
    // What else a stranger sends is not even read until the connection is closed.
    if (!isWelcome) this.#socket.pause();
    else if (this.#socket.isPaused()) this.#socket.resume();
  }

  /** What to wait for before reading on. Behind a resume, the end of the connection has to be noticed. */
  get #backlog(): Promise<void> | undefined {
    const { backlog, introduced } = this.conversation;
    return introduced || (this.#next && this.#next.opcode !== OPCODE.close) ? backlog : undefined;
  }

  /** Whether requests wait for the peer to read. Events stop sooner, so they hold up no renewal [P-62]. */
  get #isBehind(): boolean {
    return this.#socket.writableNeedDrain &&
      this.#writtenLength >= this.#connections.limits.outputBytesMax / 2;
  }

  /** Resolves when the peer has read enough, or is gone. */
  async #drained(): Promise<void> {
    const socket = this.#socket;
    if (!this.#isBehind || socket.destroyed) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    socket.once("drain", resolve).once("close", resolve);
    await promise;
    socket.off("drain", resolve).off("close", resolve);
  }

  /**
   * Carries out messages, until their answers are enough for one write, or others have their turn. Returns
   * their number.
   */
  #receiveSome(): number {
    const { limits, scheduler } = this.#connections;
    let count = 0;
    for (; this.#next; this.#next = this.#messages?.next().value, count++) {
      const isEnough = this.#writtenLength >= limits.outputBytesMax / 2 || !this.conversation.introduced;
      if (this.#backlog || (count > 0 && (isEnough || !scheduler.hasTime))) return count;
      this.#receive(this.#next);
    }
    const { fault } = this.#frames;
    if (!fault || this.#closing !== undefined) return count;
    if (fault.code === "LIMIT") this.#connections.counts.longFrames++;
    this.conversation.fail(fault, fault.close);
    return count;
  }

  #receive({ opcode, payload }: WebSocketMessage): void {
    if (opcode === OPCODE.close) return this.#hearClose(payload);
    if (this.#closing !== undefined) return;
    if (opcode === OPCODE.ping) {
      // Only the last ping of a turn is answered (RFC 6455 section 5.5.3).
      if (!this.#pong) this.#connections.hasToSend(this);
      this.#pong = payload;
    }
    if (opcode >= OPCODE.close) return;
    this.#speaksGob = this.#takesGob && opcode === OPCODE.binary;
    if (opcode === OPCODE.binary && !this.#takesGob) {
      const message = "Cannot read the frame: it is binary, and frames are text";
      return this.conversation.fail({ code: "BAD_REQUEST", message }, CLOSE.unsupportedData);
    }
    const frame = this.#speaksGob ? readGobRequest(payload) : textOf(payload);
    if (frame === undefined) {
      const message = `Cannot read the frame: it is no ${this.#speaksGob ? "gob" : "UTF-8"}`;
      const code = this.#speaksGob ? CLOSE.unsupportedData : CLOSE.invalidText;
      return this.conversation.fail({ code: "BAD_REQUEST", message }, code);
    }
    this.conversation.receive(frame);
    this.#connections.heard(this);
  }

  /**
   * Handles a close frame of the peer, or its answer to ours: the server closes the connection (RFC 6455
   * section 7.1.1).
   */
  #hearClose(payload: Uint8Array): void {
    // The answers of this turn are sent before the end.
    this.flush();
    if (this.#socket.destroyed) return;
    if (!this.#isCloseSent) {
      this.#writeAll();
      this.#closing = CLOSE.normal;
      this.#sayClose(closeAnswer(payload));
    }
    this.#socket.end();
  }
}

export const OPCODE = { continuation: 0, text: 1, binary: 2, close: 8, ping: 9, pong: 10 } as const;

const CONTROL_BYTES_MAX = 125;
const FINAL = 0x80;
const RESERVED = 0x70;
const MASKED = 0x80;
const NO_BYTES = new Uint8Array(0);
const STRICT = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });

/** A message, or a control frame. */
export interface WebSocketMessage {
  readonly opcode: number;
  readonly payload: Uint8Array<ArrayBuffer>;
}

/** Why a stream cannot be read further. */
export interface WebSocketFault extends Fault {
  readonly close: CloseCode;
}

interface Head {
  readonly opcode: number;
  readonly isFinal: boolean;
  /** The offset of the mask, 4 bytes before the payload. */
  readonly maskAt: number;
  readonly length: number;
}

/**
 * Parses the messages of one stream, as a server reads them, without extensions. The parser is pushed: it
 * never waits, and keeps at most `frameBytesMax` bytes of a message. After a fault it returns no more
 * messages.
 *
 * Source: RFC 6455 sections 5.2 (frames), 5.4 (fragments), 5.5 (control frames) and 7.4.1 (status codes).
 */
export class WebSocketFrames {
  readonly #frameBytesMax: number;
  /** The received part of an unfinished frame: the first `#restLength` bytes. */
  #rest: Uint8Array<ArrayBuffer> = NO_BYTES;
  #restLength = 0;
  /** The received part of an unfinished message: the first `#fragmentsLength` bytes, and its opcode. */
  #fragments: Uint8Array<ArrayBuffer> = NO_BYTES;
  #fragmentsLength = 0;
  #fragmentsOpcode: number | undefined;
  /** Why reading has stopped; undefined while it works. */
  fault: WebSocketFault | undefined;

  constructor(frameBytesMax: number) {
    this.#frameBytesMax = frameBytesMax;
  }

  /**
   * Takes the next bytes, and yields the messages that they complete: one at a time, since an empty one takes
   * fifty times its bytes as an object. After the last one it keeps no reference to `bytes`.
   */
  *push(bytes: Uint8Array): Generator<WebSocketMessage, undefined> {
    const data = this.#joined(bytes);
    let at = 0;
    while (!this.fault) {
      const head = this.#head(data, at);
      const start = head && head.maskAt + 4;
      if (!head || !start || data.length < start + head.length) break;
      at = start + head.length;
      const message = this.#take(head, unmasked(data, head));
      if (message) yield message;
    }
    this.#keep(this.fault ? NO_BYTES : data.subarray(at));
  }

  #head(data: Uint8Array, at: number): Head | undefined {
    const [first, second] = [data[at], data[at + 1]];
    if (first === undefined || second === undefined) return undefined;
    const short = second & ~MASKED;
    const lengthBytes = short < 126 ? 0 : short === 126 ? 2 : 8;
    const maskAt = at + 2 + lengthBytes;
    if (data.length < maskAt) return undefined;
    const length = short < 126 ? short : bigEndian(data.subarray(at + 2, maskAt));
    const opcode = first & 0x0f;
    const isFinal = (first & FINAL) !== 0;
    if ((first & RESERVED) !== 0 || (second & MASKED) === 0 || !this.#isExpected(opcode, isFinal, length)) {
      this.#fail("BAD_REQUEST", CLOSE.protocol, "it breaks RFC 6455");
      return undefined;
    }
    if (opcode < OPCODE.close && this.#fragmentsLength + length > this.#frameBytesMax) {
      this.#fail("LIMIT", CLOSE.tooBig, `it is longer than frameBytesMax, ${this.#frameBytesMax} bytes`);
      return undefined;
    }
    return { opcode, isFinal, maskAt, length };
  }

  #isExpected(opcode: number, isFinal: boolean, length: number): boolean {
    if (opcode >= OPCODE.close) return opcode <= OPCODE.pong && isFinal && length <= CONTROL_BYTES_MAX;
    return opcode <= OPCODE.binary &&
      (opcode === OPCODE.continuation) === (this.#fragmentsOpcode !== undefined);
  }

  #take({ opcode, isFinal }: Head, payload: Uint8Array<ArrayBuffer>): WebSocketMessage | undefined {
    if (opcode >= OPCODE.close || (isFinal && opcode !== OPCODE.continuation)) return { opcode, payload };
    this.#fragmentsOpcode ??= opcode;
    // Copied, so that thousands of tiny fragments take no more memory than their content.
    const length = this.#fragmentsLength + payload.length;
    this.#fragments = withRoom(this.#fragments, this.#fragmentsLength, length);
    this.#fragments.set(payload, this.#fragmentsLength);
    this.#fragmentsLength = length;
    if (!isFinal) return undefined;
    const message = { opcode: this.#fragmentsOpcode, payload: this.#fragments.slice(0, length) };
    this.#fragments = NO_BYTES;
    this.#fragmentsLength = 0;
    this.#fragmentsOpcode = undefined;
    return message;
  }

  #fail(code: Fault["code"], close: CloseCode, state: string): void {
    this.fault = { code, close, message: `Cannot read the frame: ${state}` };
    this.#fragments = NO_BYTES;
  }

  /** Joins the rest and the new bytes, in the buffer of the rest. */
  #joined(bytes: Uint8Array): Uint8Array {
    if (this.#restLength === 0) return bytes;
    const length = this.#restLength + bytes.length;
    this.#rest = withRoom(this.#rest, this.#restLength, length);
    this.#rest.set(bytes, this.#restLength);
    return this.#rest.subarray(0, length);
  }

  #keep(left: Uint8Array): void {
    if (left.length === 0) this.#rest = NO_BYTES;
    else if (left.buffer === this.#rest.buffer) {
      // Bytes that stay in place cost nothing, however slowly a long frame arrives.
      if (left.byteOffset > 0) this.#rest.copyWithin(0, left.byteOffset, left.byteOffset + left.length);
    } else this.#rest = new Uint8Array(left);
    this.#restLength = left.length;
  }
}

/** Decodes the text of a payload; undefined when it is not UTF-8. */
export function textOf(payload: Uint8Array): string | undefined {
  try {
    return STRICT.decode(payload);
  } catch (error) {
    if (!(error instanceof TypeError)) throw error;
    return undefined;
  }
}

/** Encodes a whole frame of a server: it is not masked. */
function frameBytes(opcode: number, payload: Uint8Array): Uint8Array<ArrayBuffer> {
  const { length } = payload;
  const headLength = length < 126 ? 2 : length < 65_536 ? 4 : 10;
  const bytes = new Uint8Array(headLength + length);
  const view = new DataView(bytes.buffer);
  view.setUint8(0, FINAL | opcode);
  view.setUint8(1, length < 126 ? length : length < 65_536 ? 126 : 127);
  if (headLength === 4) view.setUint16(2, length);
  if (headLength === 10) view.setBigUint64(2, BigInt(length));
  bytes.set(payload, headLength);
  return bytes;
}

/**
 * Returns the status that answers a close frame: the same, unless no peer may send it (RFC 6455 section 7.4).
 */
export function closeAnswer(payload: Uint8Array): number {
  if (payload.length === 0) return CLOSE.normal;
  const code = payload.length < 2 ? 0 : bigEndian(payload.subarray(0, 2));
  const isDefined = code >= 1_000 && code <= 1_014 && ![1_004, 1_005, 1_006].includes(code);
  if (!isDefined && (code < 3_000 || code > 4_999)) return CLOSE.protocol;
  return textOf(payload.subarray(2)) === undefined ? CLOSE.invalidText : code;
}

function unmasked(data: Uint8Array, { maskAt, length }: Head): Uint8Array<ArrayBuffer> {
  const start = maskAt + 4;
  const payload = new Uint8Array(length);
  for (let index = 0; index < length; index++) {
    payload[index] = (data[start + index] as number) ^ (data[maskAt + (index & 3)] as number);
  }
  return payload;
}

/** Returns the same bytes in a buffer with room for `length`: if it is too small, one of twice that size. */
function withRoom(bytes: Uint8Array<ArrayBuffer>, used: number, length: number): Uint8Array<ArrayBuffer> {
  if (length <= bytes.length) return bytes;
  const grown = new Uint8Array(2 * length);
  grown.set(bytes.subarray(0, used));
  return grown;
}

function bigEndian(bytes: Uint8Array): number {
  return bytes.reduce((sum, byte) => 256 * sum + byte, 0);
}
