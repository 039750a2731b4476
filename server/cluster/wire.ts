/**
 * The protocol between a standby and the active daemon, on the active daemon's `--peer-address` or Unix
 * socket.
 *
 * A standby opens one *link*, and one more connection for each client. Every connection starts with a {@link
 * Hello}. A message is a 16-bit length and that many bytes.
 *
 * - On the link, both sides send their status as JSON messages, several times a second.
 * - For a client, the standby sends the client's bytes as messages, and an empty message when the client has
 *   disconnected. A connection that ends without one has failed on the way. Responses are sent unframed.
 * - All proxies (`proxy.ts`) share one such connection (`multiplexer.ts`).
 * - To call a standby, the active daemon sends a {@link CallNotice} on the link. The standby then opens a
 *   connection for the request and its result, so that a large result cannot delay the link's heartbeats.
 * - On PostgreSQL, a hello can carry a {@link PeerReport}, also after the term has ended. The response is the
 *   receiver's own report.
 *
 * A client of `openDirectory` connects here too. The active daemon accepts its hello with {@link ACCEPTED},
 * and the connection then carries the native protocol, unframed. Clients work with every later release, so
 * this exchange stays the same when the link's version is raised.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { FastHost, HostSpeed } from "../observe/host_condition.ts";
import { writeAll } from "../runtime/write_all.ts";
import { READ_BYTES, type Socket } from "../net/socket.ts";
import type { EarlyRelease } from "../session/early_release.ts";
import type { PeerReport } from "../store/kv/failover/peers.ts";

export const LENGTH_BYTES = 2;
/** How often each side of a link sends its status. */
export const STATUS_INTERVAL_MS = 250;

/** The response to the hello of a client. */
export const ACCEPTED: Uint8Array = Uint8Array.of(0);

/** The client port through which a connection has arrived. */
export type PortKind = "tcp" | "http";

/**
 * The first message of a connection. `name` and `daemon` are the standby's name and id, and `peer` is its
 * client's address. A local client chooses a random `id` for `Term.announceConnection`.
 */
export type Hello =
  | Credentials & { readonly kind: "link"; readonly name: string; readonly daemon: string }
  | Credentials & { readonly kind: "proxies" }
  | Credentials & { readonly kind: "call"; readonly call: number }
  | Credentials & { readonly kind: PortKind; readonly peer: string }
  | Pick<Credentials, "key"> & { readonly kind: "report"; readonly report: PeerReport }
  | Pick<Credentials, "key"> & {
    readonly kind: "client";
    readonly isLocal: boolean;
    readonly id?: string | undefined;
  };

interface Credentials {
  /** See `ActiveDaemon.key`. */
  readonly key: string;
  /** A random id of the standby's link. */
  readonly link: string;
}

/** Announces a call by its id. */
export interface CallNotice {
  readonly call: number;
}

/** See `Standbys.call`. */
export interface CallRequest {
  readonly method: string;
  readonly params: unknown;
}

/** What a standby sends on its link. */
export interface StandbyStatus {
  /** The time left until its drain times out. Absent unless it is draining. */
  readonly drainsInMs?: number | undefined;
  /** Absent unless the store is etcd. */
  readonly speed?: HostSpeed | undefined;
  /** Releases that it has answered in a term of its own, and may not have committed. */
  readonly releases?: readonly EarlyRelease[] | undefined;
}

/** What the active daemon sends on a link. */
export interface ActiveStatus {
  /** Whether it has restored the lock table and accepts clients. */
  readonly isServing: boolean;
  /** Whether the store has recently confirmed its term. */
  readonly isConfirmed: boolean;
  /** Why it cannot commit changes, if that is the case. */
  readonly outage: string | undefined;
  /** Whether an administrator has asked the standby to shut down. */
  readonly mustDrain: boolean;
  /** Whether the draining standby has only clients left that can move to another daemon. */
  readonly isDrained: boolean;
  /** A host to which a slow one can move etcd's leadership. */
  readonly fastHost?: FastHost | undefined;
}

type Message = Hello | StandbyStatus | ActiveStatus | CallNotice | PeerReport;

export function writeJson(
  socket: Socket,
  message: Message,
): Promise<void> {
  return writeAll(socket, encodeJson(message));
}

export function encodeJson(message: Message): Buffer {
  return encodeMessage(Buffer.from(JSON.stringify(message)));
}

/** Writes JSON of any length as a series of messages, followed by an empty one. */
export async function writeLongJson(socket: Socket, value: unknown): Promise<void> {
  await writeMessages(socket, Buffer.from(JSON.stringify(value)));
  await writeMessage(socket, Buffer.alloc(0));
}

/** Writes bytes of any length as a series of messages. */
export async function writeMessages(socket: Socket, bytes: Buffer): Promise<void> {
  for (let start = 0; start < bytes.length; start += READ_BYTES) {
    await writeMessage(socket, bytes.subarray(start, start + READ_BYTES));
  }
}

function writeMessage(socket: Socket, body: Buffer): Promise<void> {
  return writeAll(socket, encodeMessage(body));
}

function encodeMessage(body: Buffer): Buffer {
  const bytes = Buffer.concat([Buffer.alloc(LENGTH_BYTES), body]);
  bytes.writeUInt16BE(body.length);
  return bytes;
}

/** Splits a socket's input into messages. */
export class MessageReader {
  readonly #socket: Socket;
  readonly #buffer = Buffer.allocUnsafeSlow(LENGTH_BYTES + READ_BYTES);
  #start = 0;
  #end = 0;

  constructor(socket: Socket) {
    this.#socket = socket;
  }

  /**
   * Resolves to the next message, which is valid until the next call. Rejects with a disconnect error at the
   * end of the input, and if the message exceeds {@link READ_BYTES}.
   */
  async next(): Promise<Buffer> {
    const buffer = this.#buffer;
    for (;;) {
      const body = this.#start + LENGTH_BYTES;
      const end = this.#end >= body ? body + buffer.readUInt16BE(this.#start) : Infinity;
      if (end <= this.#end) {
        this.#start = end;
        return buffer.subarray(body, end);
      }
      buffer.copyWithin(0, this.#start, this.#end);
      this.#end -= this.#start;
      this.#start = 0;
      const count = this.#end < buffer.length ? await this.#socket.read(buffer.subarray(this.#end)) : null;
      if (count === null) throw new Deno.errors.UnexpectedEof("the peer closed the connection");
      this.#end += count;
    }
  }

  /** Like {@link next}, and also rejects with a SyntaxError. */
  async nextJson<T>(): Promise<T> {
    return JSON.parse((await this.next()).toString());
  }

  /** Reads what {@link writeLongJson} has written. Rejects like {@link nextJson}. */
  async nextLongJson<T>(): Promise<T> {
    const parts: Buffer[] = [];
    for (let part = await this.next(); part.length > 0; part = await this.next()) {
      parts.push(Buffer.from(part));
    }
    return JSON.parse(Buffer.concat(parts).toString());
  }
}

/** The methods that a daemon serves while it is a standby, by name. Parameters and results must be JSON. */
export type StandbyMethods = Readonly<Record<string, (params: never) => unknown>>;
