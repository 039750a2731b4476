/**
 * A client of the original distrilock, over gob on TCP, or JSON or gob on a WebSocket. It never reconnects.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { COMMAND } from "../../../server/api/compat/original.ts";
import { isDisconnect, type Socket } from "../../../server/net/socket.ts";
import { writeAll } from "../../../server/runtime/write_all.ts";
import { readVectors } from "../../conformance/vectors.ts";
import type { DaemonAddress } from "./daemon.ts";
import { OPCODE, RawWebSocket, webSocketBytes } from "./raw_web_socket.ts";

export type OriginalCommand = keyof typeof COMMAND;

const RESULTS = ["", "failed", "success", "bad request", "internal error"];

export abstract class OriginalPeer implements Disposable {
  abstract send(command: OriginalCommand, name: string): Promise<void>;
  /** Returns the next response as "result" or "result: reason", or "closed". */
  abstract receive(): Promise<string>;
  abstract [Symbol.dispose](): void;

  async request(command: OriginalCommand, name: string): Promise<string> {
    await this.send(command, name);
    return await this.receive();
  }
}

function describe(result: number, reason: string): string {
  return RESULTS[result] + (reason && `: ${reason}`);
}

export async function connectJson(daemon: DaemonAddress, accessKey?: string): Promise<OriginalPeer> {
  return new JsonPeer(await RawWebSocket.connect(daemon, "/distrilock", accessKey));
}

export async function connectGob({ tcpPort }: DaemonAddress): Promise<OriginalPeer> {
  return new GobPeer(await Deno.connect({ port: tcpPort }));
}

export async function connectGobWebSocket(daemon: DaemonAddress, accessKey?: string): Promise<OriginalPeer> {
  return new GobWebSocketPeer(await RawWebSocket.connect(daemon, "/distrilock", accessKey));
}

/** The original's three clients. */
export const ORIGINAL_CLIENTS = {
  "gob on TCP": connectGob,
  "JSON on a WebSocket": connectJson,
  "gob on a WebSocket": connectGobWebSocket,
};

class JsonPeer extends OriginalPeer {
  constructor(readonly socket: RawWebSocket) {
    super();
  }

  send(command: OriginalCommand, LockName: string): Promise<void> {
    return this.socket.sendText(JSON.stringify({ VersionMinor: 1, Command: COMMAND[command], LockName }));
  }

  async receive(): Promise<string> {
    const frame = await this.socket.receive();
    if (frame?.opcode !== OPCODE.text) return "closed";
    const { Result, Reason } = JSON.parse(new TextDecoder().decode(frame.payload));
    return describe(Result, Reason);
  }

  [Symbol.dispose](): void {
    this.socket[Symbol.dispose]();
  }
}

const STREAM = Buffer.from(
  readVectors<{ name: string; hex: string }>("original_gob.json")
    .find(({ name }) => name === "a connection from acquire to peek")!.hex,
  "hex",
);
/** Go's definition of the request type. */
const DEFINITION = STREAM.subarray(0, STREAM[0]! + 1);
const [REQUEST_TYPE, RESPONSE_TYPE] = [[0xff, 0x82], 0x84];

/** Supports only names of up to 100 characters. */
export class GobPeer extends OriginalPeer {
  #hasDefined = false;
  #isOpen = true;
  #unread = Buffer.alloc(0);

  constructor(readonly socket: Socket) {
    super();
  }

  async send(command: OriginalCommand, name: string): Promise<void> {
    const bytes = Uint8Array.of(...this.#hasDefined ? [] : DEFINITION, ...encodeRequest(command, name));
    this.#hasDefined = true;
    await writeAll(this.socket, bytes).catch(ignoreDisconnect);
  }

  async receive(): Promise<string> {
    for (;;) {
      const [start, end] = extentAt(this.#unread, 0);
      if (end <= this.#unread.length) {
        const message = this.#unread.subarray(start, end);
        this.#unread = this.#unread.subarray(end);
        if (message[1] === RESPONSE_TYPE) return decodeResponse(message);
        continue;
      }
      const buffer = new Uint8Array(1_024);
      const count = await this.socket.read(buffer).catch(ignoreDisconnect);
      if (count === null) return "closed";
      this.#unread = Buffer.concat([this.#unread, buffer.subarray(0, count)]);
    }
  }

  [Symbol.dispose](): void {
    if (this.#isOpen) this.socket.close();
    this.#isOpen = false;
  }
}

/** Each binary frame is a gob stream of its own. */
class GobWebSocketPeer extends OriginalPeer {
  constructor(readonly socket: RawWebSocket) {
    super();
  }

  send(command: OriginalCommand, name: string): Promise<void> {
    const payload = Uint8Array.of(...DEFINITION, ...encodeRequest(command, name));
    return this.socket.write(webSocketBytes({ opcode: OPCODE.binary, payload }));
  }

  async receive(): Promise<string> {
    const frame = await this.socket.receive();
    if (frame?.opcode === OPCODE.text) return "a text frame";
    if (frame?.opcode !== OPCODE.binary) return "closed";
    const stream = Buffer.from(frame.payload);
    let [start, end] = extentAt(stream, 0);
    while (end < stream.length) [start, end] = extentAt(stream, end);
    return decodeResponse(stream.subarray(start, end));
  }

  [Symbol.dispose](): void {
    this.socket[Symbol.dispose]();
  }
}

function encodeRequest(command: OriginalCommand, name: string): number[] {
  const body = [...REQUEST_TYPE, 2, 1, 1, COMMAND[command], 1, name.length, ...Buffer.from(name), 0];
  return [body.length, ...body];
}

function ignoreDisconnect(error: unknown): null {
  if (!isDisconnect(error)) throw error;
  return null;
}

/** Returns where the length-prefixed bytes at `at` start and end. */
function extentAt(bytes: Buffer, at: number): [start: number, end: number] {
  const first = bytes[at] ?? 0;
  const count = first < 0x80 ? 0 : 0x100 - first;
  const start = at + 1 + count;
  if (start > bytes.length) return [start, Infinity];
  return [start, start + (count === 0 ? first : bytes.readUIntBE(at + 1, count))];
}

function decodeResponse(message: Buffer): string {
  // The echoed request contains no zero byte but its terminator.
  const at = message.indexOf(0) + 1;
  const reason = message[at + 2] === 1 ? message.toString("utf8", ...extentAt(message, at + 3)) : "";
  return describe(message[at + 1]!, reason);
}
