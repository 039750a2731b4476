/**
 * A port with or without TLS. Its certificate can be replaced while connections are open: the new one is used
 * from the next handshake on.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { nextTick } from "node:process";
import { Duplex } from "node:stream";
import { createSecureContext, type SecureContext, TLSSocket } from "node:tls";
import { gobRefusal, isGob } from "../api/compat/original.ts";
import { closeSignal, type Connections, endsShare, LAST_WORDS_MS, type Scheduler } from "./connections.ts";

/** The credentials for TLS: PEM texts (RFC 7468). */
export interface TlsCredentials {
  readonly cert: string;
  readonly key: string;
}

/**
 * Pause after a failed accept, in milliseconds: without free descriptors, the next one has to wait until
 * connections end.
 */
const ACCEPT_PAUSE_MS = 10;
/** After so many accepts the other sockets have a turn: a flood of connections would keep them waiting. */
const ACCEPTS_MAX = 16;
/**
 * Connections that wait to be accepted, at most; the kernel lowers it to `somaxconn` (listen(2)). Beyond that
 * it drops attempts, which their senders repeat after 1, 2, 4, … seconds, without a place in line.
 */
export const BACKLOG = 65_535;

/** First byte of a TLS connection: a record with a part of the handshake (RFC 8446 section 5.1). */
export const TLS_HANDSHAKE = 0x16;
/**
 * The fatal alert "protocol_version" (RFC 8446 section 6), for a peer that speaks TLS on a port without it.
 */
export const TLS_REFUSAL = "\x15\x03\x01\x00\x02\x02\x46";

/**
 * Returns the answer for a peer that connected to the wrong port, in the protocol of its first bytes [P-89].
 * `earlier`: the beginning of its request, if that came before these.
 */
export function wrongPortAnswer(first: Uint8Array, message: string, earlier = ""): string | Uint8Array {
  if (first[0] === "{".charCodeAt(0) && earlier === "") {
    return JSON.stringify({ id: null, ok: false, error: { code: "BAD_REQUEST", message } }) + "\n";
  }
  if (isGob(first[1]) && earlier === "") return gobRefusal(message);
  const request = earlier + new TextDecoder().decode(first.subarray(0, 4_096));
  const [reason, body] = wantsFalse(request) ? [message, "false"] : ["Bad Request", `${message}\n`];
  return `HTTP/1.1 400 ${reason}\r\nConnection: close\r\nContent-Type: text/plain; charset=utf-8\r\n` +
    `Content-Length: ${body.length}\r\n\r\n${body}`;
}

/**
 * Tells whether a path, or the beginning of a request, is of DoubleDutch's old form. Its programs take any
 * body but `false` for the key of their lock [D-1].
 */
export function wantsFalse(request: string): boolean {
  // A program's base address may be wrong, as with a slash at its end. Below these two it names a lock.
  return !/^([A-Z]+ )?\/(v1|terraform)\//.test(request) && /\/(get|release)Lock([/? ]|$)/.test(request);
}

export class Port {
  readonly addr: Deno.NetAddr;
  readonly #listener: Deno.TcpListener;
  #context: SecureContext | undefined;
  #isOpen = true;

  private constructor(listener: Deno.TcpListener, context: SecureContext | undefined) {
    this.#listener = listener;
    this.#context = context;
    this.addr = listener.addr;
  }

  /**
   * Opens a port, with TLS if there are credentials. Throws an error of the operating system, or for invalid
   * credentials.
   */
  static open({ hostname, port }: { hostname: string; port: number }, credentials?: TlsCredentials): Port {
    const context = credentials && secureContext(credentials);
    try {
      return new Port(Deno.listen({ hostname, port, tcpBacklog: BACKLOG }), context);
    } catch (error) {
      throw listenError(error, { hostname, port });
    }
  }

  /** Accepts connections until the port is closed, and serves them until they end. `take` never rejects. */
  async serve(
    take: (socket: Socket) => Promise<void>,
    connections: Pick<Connections, "acceptFailed" | "cameToWrongPort" | "timeForTls" | "orphans"> & {
      readonly scheduler: Pick<Scheduler, "nextLook" | "run">;
    },
  ): Promise<void> {
    const served = new Set<Promise<void>>();
    for (let accepts = 1; this.#isOpen; accepts++) {
      try {
        if (accepts % ACCEPTS_MAX === 0) await connections.scheduler.nextLook();
        const connection = await this.#listener.accept();
        connection.setNoDelay(true);
        connection.setKeepAlive(true);
        connections.orphans?.followConn(connection, LAST_WORDS_MS);
        const { hostname } = connection.remoteAddr;
        const refuse: Refuse = async (first, stream) => {
          if (first[0] === TLS_HANDSHAKE) {
            await connections.timeForTls(hostname, stream);
            return undefined;
          }
          connections.cameToWrongPort("tcp", { peer: hostname, speaks: "no TLS" });
          const message = "Cannot read the request: this is the port for TCP clients";
          return wrongPortAnswer(first, `${message} and speaks TLS, want distrilocks://`);
        };
        const tls = this.#context &&
          { secureContext: this.#context, scheduler: connections.scheduler, peer: hostname };
        const taken = take(tls ? new TlsSocket(connection, tls, refuse) : connection);
        served.add(taken);
        void taken.finally(() => served.delete(taken));
      } catch (error) {
        if (error instanceof Deno.errors.BadResource || error instanceof Deno.errors.Interrupted) break;
        // The peer has disconnected already.
        if (isConnectionError(error)) continue;
        // There is no free descriptor: the listener still works.
        connections.acceptFailed("tcp", error);
        await new Promise((resolve) => setTimeout(resolve, ACCEPT_PAUSE_MS));
      }
    }
    await Promise.all(served);
  }

  /**
   * Uses other credentials from the next handshake on. Throws for invalid ones, and then keeps the old ones.
   */
  renew(credentials: TlsCredentials): void {
    this.#context = secureContext(credentials);
  }

  /** Stops accepting connections; does nothing when it is closed. */
  close(): void {
    if (this.#isOpen) this.#listener.close();
    this.#isOpen = false;
  }
}

/** Makes the context for TLS connections. Throws for invalid credentials. */
export function secureContext(credentials: TlsCredentials): SecureContext {
  checkCredentials(credentials);
  return createSecureContext(credentials);
}

/** Returns the error to throw for a failed listen: it names the address, and the flags that choose it. */
export function listenError(
  error: unknown,
  { hostname, port }: { readonly hostname: string; readonly port: number },
): unknown {
  if (!(error instanceof Error) || error instanceof Deno.errors.NotCapable) return error;
  const isTaken = error instanceof Deno.errors.AddrInUse || ("code" in error && error.code === "EADDRINUSE");
  const host = hostname.includes(":") ? `[${hostname}]` : hostname;
  const state = isTaken ? "another program listens there, a daemon perhaps" : error.message;
  const message = `Cannot listen on ${host}:${port}: ${state}; choose with --address and --http-address`;
  return new Deno.errors[isTaken ? "AddrInUse" : "AddrNotAvailable"](message, { cause: error });
}

/**
 * Throws for invalid credentials: only a listener of the runtime detects a key that does not fit its
 * certificate.
 */
export function checkCredentials(credentials: TlsCredentials): void {
  // Of several keys, that listener may check another one than `node:tls` takes.
  const keys = credentials.key.match(/-----BEGIN [A-Z ]*PRIVATE KEY-----/g)?.length ?? 0;
  if (keys > 1) throw new Error(`want one key, got ${keys}`);
  Deno.listenTls({ hostname: "127.0.0.1", port: 0, ...credentials }).close();
}

/** Whether an error is a normal end of a connection: by the peer, the network, or closing it here. */
export function isConnectionError(error: unknown): boolean {
  const { errors } = Deno;
  return [
    errors.ConnectionReset,
    errors.ConnectionAborted,
    errors.BrokenPipe,
    errors.NotConnected,
    errors.TimedOut,
    errors.BadResource,
    errors.Interrupted,
    errors.UnexpectedEof,
  ].some((kind) => error instanceof kind);
}

/** An accepted connection, with TLS or without. */
export interface Socket {
  readonly remoteAddr: Deno.NetAddr;
  read(buffer: Uint8Array): Promise<number | null>;
  write(bytes: Uint8Array): Promise<number>;
  closeWrite(): Promise<void>;
  /** Closes it at once, without sending what is queued. Throws a BadResource when it is closed. */
  close(): void;
}

/** The read buffer below TLS, in bytes: a TLS record has 16 KiB at most. */
const BUFFER_BYTES = 16_384 + 512;

/** What the server's side of a TLS connection needs. */
export interface TlsOptions {
  readonly secureContext: SecureContext;
  readonly scheduler: Pick<Scheduler, "run">;
  /** The address whose share of the time decryption takes. */
  readonly peer: string;
}

/** What the runtime takes to close a connection, about, in milliseconds. */
export const CLOSE_MS = 0.1;

/** Waits for the peer's turn to end a TLS connection, or for its close: thousands may end at once. */
async function turnToEnd(stream: Duplex, { scheduler, peer }: TlsOptions): Promise<void> {
  if (stream.destroyed) return;
  await scheduler.run(endsShare(peer), () => {}, { afterMs: CLOSE_MS, signal: closeSignal(stream) });
}

/**
 * Returns the server's side of a TLS connection on `raw`. Read it by its event `data`, and pause it.
 *
 * The runtime decrypts all that it gets at once, also while the stream is paused, and keeps it without a
 * limit (seen with 2.9.6). So it gets one piece at a time: when more is wanted, and in the peer's turn.
 */
export function decrypt(raw: Duplex, options: TlsOptions): TLSSocket {
  const { secureContext, scheduler, peer } = options;
  // Else it would close with the peer's end, before the last records have had their turn.
  raw.allowHalfOpen = true;
  const gate = new Duplex({
    allowHalfOpen: true,
    read() {},
    write: (chunk, _encoding, done) => void raw.write(chunk, done),
    final: (done) => void raw.end(done),
    destroy(error, done) {
      raw.destroy();
      done(error);
    },
  });
  const stream = new TLSSocket(gate, { isServer: true, secureContext });
  writeInPieces(stream);
  // The stream above reports the same errors.
  for (const each of [raw, gate]) each.on("error", () => {});
  raw.on("close", () => stream.destroy());
  // Only a stream that a server of `node:tls` has made reports a bad record as an `error`.
  stream.on("_tlsError", (error) => stream.destroy(error));
  let [isSecure, wake] = [false, () => {}];
  stream.on("secure", () => isSecure = true);
  for (const event of ["resume", "close"]) stream.on(event, () => wake());
  const client = { workedMs: 0, peer, conversation: { introduced: false } };
  const signal = closeSignal(stream);
  const feed = async () => {
    // The stream starts in the next tick. It would throw there, past all handlers, if it had failed before.
    await new Promise((resolve) => nextTick(resolve));
    for await (const bytes of raw.iterator({ destroyOnReturn: false })) {
      for (let at = 0; at < bytes.length && !stream.destroyed; at += BUFFER_BYTES) {
        while (isSecure && !stream.readableFlowing && !stream.destroyed) {
          await new Promise<void>((resolve) => wake = resolve);
        }
        // What follows the peer's close_notify would be kept, too.
        if (stream.readableEnded) break;
        await scheduler.run(client, () => gate.push(bytes.subarray(at, at + BUFFER_BYTES)), { signal });
      }
    }
    await turnToEnd(stream, options);
    // During the handshake the runtime would ignore the end.
    if (isSecure) gate.push(null);
    else stream.destroy();
  };
  feed().catch((error) => stream.destroy(error));
  return stream;
}

/** How much the runtime gets to write at a time, in bytes. */
const WRITE_BYTES_MAX = 65_536;

/**
 * Splits the long writes of a socket. The runtime keeps an unfinished write until the socket is collected as
 * garbage (seen with 2.9.6), and a closed one may wait long for its last turn. Without this, peers that were
 * cut for not reading would fill the memory.
 */
export function writeInPieces(socket: Duplex): void {
  const write = socket._write.bind(socket);
  const writeAll = (rest: Buffer, done: (error?: Error | null) => void) => {
    if (rest.length <= WRITE_BYTES_MAX) return write(rest, "buffer" as BufferEncoding, done);
    const goOn = (error?: Error | null) => {
      if (error || socket.destroyed || rest.length === 0) {
        rest = Buffer.alloc(0);
        return done(error);
      }
      // A copy: a view would keep the whole.
      const piece = Buffer.from(rest.subarray(0, WRITE_BYTES_MAX));
      rest = rest.subarray(piece.length);
      writeAll(piece, goOn);
    };
    goOn();
  };
  const bytesOf = (chunk: string | Buffer, encoding: BufferEncoding) =>
    typeof chunk === "string" ? Buffer.from(chunk, encoding) : chunk;
  socket._write = (chunk, encoding, done) => writeAll(bytesOf(chunk, encoding), done);
  socket._writev = (chunks, done) =>
    writeAll(Buffer.concat(chunks.map(({ chunk, encoding }) => bytesOf(chunk, encoding))), done);
}

/**
 * The server's side of a TLS connection, on an accepted TCP connection. The handshake starts by itself; reads
 * and writes wait for it.
 *
 * The runtime's own TLS (`Deno.listenTls`) takes a certificate only with the listener. It also never releases
 * the descriptor of a connection whose peer does not finish the handshake (seen with 2.9.6), so any client
 * could use all of them up. Here the TCP connection below can always be closed.
 *
 * Source: RFC 8446 section 6.1 (what ends a TLS connection).
 */
export class TlsSocket implements Socket {
  readonly remoteAddr: Deno.NetAddr;
  readonly #raw: Duplex;
  /** Made when the handshake has its turn: for a flood of silent peers that would take time and memory. */
  #stream: TLSSocket | undefined;
  /** Decrypted bytes that were not read yet. */
  #rest: Buffer | undefined;
  #state: "open" | "ended" | "failed" | "closed" = "open";
  #cause: unknown;
  #news = Promise.withResolvers<void>();
  #isGone = false;

  /** `refuse` takes the first bytes, and returns the answer for a peer that speaks no TLS. */
  constructor(connection: Deno.TcpConn, options: TlsOptions, refuse: Refuse) {
    this.remoteAddr = connection.remoteAddr;
    const raw = this.#raw = new ConnectionStream(connection, options, refuse);
    raw.once("readable", () => raw.readableLength > 0 ? this.#begin(options) : raw.destroy());
    // A failed stream is always closed as well.
    raw.on("error", () => {});
    raw.on("close", () => this.#stream || this.#end());
  }

  #begin(options: TlsOptions): void {
    const stream = this.#stream = decrypt(this.#raw, options);
    // A peer that has closed its side still receives the answers to its requests.
    stream.allowHalfOpen = true;
    stream.on("data", (chunk: Buffer) => {
      stream.pause();
      this.#rest = this.#rest ? Buffer.concat([this.#rest, chunk]) : chunk;
      this.#tell();
    });
    stream.on("end", () => this.#become("ended"));
    stream.on("error", (error) => this.#become("failed", error));
    stream.on("close", () => this.#end());
    this.#tell();
  }

  #end(): void {
    this.#raw.destroy();
    this.#isGone = true;
    this.#become("ended");
  }

  async read(buffer: Uint8Array): Promise<number | null> {
    for (;;) {
      if (this.#state === "closed") throw new Deno.errors.Interrupted("the connection was closed");
      if (this.#rest) return this.#take(this.#rest, buffer);
      if (this.#state === "ended") return null;
      if (this.#state === "failed") throw this.#failure();
      this.#stream?.resume();
      await this.#news.promise;
    }
  }

  async write(bytes: Uint8Array): Promise<number> {
    const stream = this.#stream ?? await this.#begun();
    // A copy, since the caller may reuse its buffer before all is encrypted.
    const piece = Buffer.from(bytes.subarray(0, WRITE_BYTES_MAX));
    return await new Promise((resolve, reject) => {
      stream.write(piece, (error) => error ? reject(this.#failure(error)) : resolve(piece.length));
    });
  }

  async closeWrite(): Promise<void> {
    if (this.#isGone) return;
    const stream = this.#stream ?? await this.#begun();
    await new Promise<void>((resolve, reject) => {
      stream.once("close", resolve);
      stream.end((error?: Error | null) => error ? reject(this.#failure(error)) : resolve());
    });
  }

  close(): void {
    if (this.#state === "closed") throw new Deno.errors.BadResource("the connection is closed");
    this.#become("closed");
    (this.#stream ?? this.#raw).destroy();
  }

  /** Waits for the beginning of the handshake. Rejects when the connection ends before. */
  async #begun(): Promise<TLSSocket> {
    while (!this.#stream && this.#state === "open") await this.#news.promise;
    if (!this.#stream) throw this.#failure();
    return this.#stream;
  }

  #take(chunk: Buffer, buffer: Uint8Array): number {
    const count = Math.min(chunk.length, buffer.length);
    buffer.set(chunk.subarray(0, count));
    this.#rest = count < chunk.length ? chunk.subarray(count) : undefined;
    return count;
  }

  #become(state: "ended" | "failed" | "closed", cause?: unknown): void {
    // The first end counts, except that closing it here has priority.
    if (this.#state === "open" || state === "closed") this.#state = state;
    this.#cause ??= cause;
    this.#tell();
  }

  #tell(): void {
    this.#news.resolve();
    this.#news = Promise.withResolvers();
  }

  /**
   * Returns the error that a connection without TLS would have: of the peer, the network, or closing it here.
   */
  #failure(cause: unknown = this.#cause): Error {
    if (this.#state === "closed") return new Deno.errors.Interrupted("the connection was closed", { cause });
    return new Deno.errors.ConnectionReset("the connection failed below or within TLS", { cause });
  }
}

type Refuse = (first: Uint8Array, stream: Duplex) => Promise<string | Uint8Array | undefined>;

/** A TCP connection as a stream of Node's API. */
class ConnectionStream extends Duplex {
  readonly #connection: Deno.TcpConn;
  readonly #options: TlsOptions;
  readonly #buffer = Buffer.alloc(BUFFER_BYTES);
  /** Set until the first bytes have arrived. */
  #refuse: Refuse | undefined;

  constructor(connection: Deno.TcpConn, options: TlsOptions, refuse: Refuse) {
    super({ allowHalfOpen: true });
    this.#options = options;
    this.#connection = connection;
    this.#refuse = refuse;
  }

  override _read(): void {
    this.#readOnce().then((bytes) => this.push(bytes), async (error) => {
      await turnToEnd(this, this.#options);
      this.destroy(error);
    });
  }

  async #readOnce(): Promise<Buffer | null> {
    const count = await this.#connection.read(this.#buffer);
    if (count === null) {
      // Already here: the end of this stream takes time, too.
      await turnToEnd(this, this.#options);
      return null;
    }
    const bytes = Buffer.from(this.#buffer.subarray(0, count));
    const refusal = await this.#refuse?.(bytes, this);
    this.#refuse = undefined;
    if (refusal === undefined) return bytes;
    await this.#writeAll(Buffer.from(refusal));
    await this.#connection.closeWrite();
    throw new Deno.errors.ConnectionReset("the peer speaks no TLS");
  }

  override _write(chunk: Buffer, _encoding: string, done: (error?: Error) => void): void {
    this.#writeAll(chunk).then(() => done(), done);
  }

  override _final(done: (error?: Error) => void): void {
    this.#connection.closeWrite().then(() => done(), done);
  }

  override _destroy(error: Error | null, done: (error?: Error | null) => void): void {
    // The stream calls this once, and nothing else closes the connection.
    this.#connection.close();
    done(error);
  }

  async #writeAll(bytes: Uint8Array): Promise<void> {
    for (let sent = 0; sent < bytes.length;) sent += await this.#connection.write(bytes.subarray(sent));
  }
}
