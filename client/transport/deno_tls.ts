/**
 * The client's side of TLS on Deno, with the runtime's own TLS in place of `node:tls`. That of Deno 2.9.6
 * accepts a forged certificate: see `docs/internals/design/0029-tls-on-deno.md`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { Duplex } from "node:stream";

/** The read buffer, in bytes: a TLS record has 16 KiB at most. */
const BUFFER_BYTES = 16_384;

/** A TLS connection of Deno as a stream of Node's API. Emits `connect` when the server is verified. */
export class DenoTlsStream extends Duplex {
  /** As in `node:net`; `node:http2` reads it. */
  connecting = true;
  readonly #abort = new AbortController();
  readonly #buffer = Buffer.alloc(BUFFER_BYTES);
  readonly #secured: Promise<Deno.TlsConn>;
  #connection: Deno.TlsConn | undefined;

  /** `connect` opens the connection; its signal aborts when the stream is destroyed. */
  constructor(connect: (signal: AbortSignal) => Promise<Deno.TlsConn>) {
    super({ allowHalfOpen: false });
    this.#secured = this.#secure(connect);
    this.#secured.catch((error) => this.destroy(error));
  }

  async #secure(connect: (signal: AbortSignal) => Promise<Deno.TlsConn>): Promise<Deno.TlsConn> {
    const connection = this.#connection = await connect(this.#abort.signal);
    if (this.destroyed) connection.close();
    await connection.handshake();
    this.connecting = false;
    if (!this.destroyed) this.emit("connect");
    return connection;
  }

  /** As in `node:net`, once it is connected. */
  ref(): void {
    this.#connection?.ref();
  }

  unref(): void {
    this.#connection?.unref();
  }

  override _read(): void {
    this.#secured.then((connection) => connection.read(this.#buffer)).then(
      (count) => this.push(count === null ? null : Buffer.from(this.#buffer.subarray(0, count))),
      (error) => this.destroy(error),
    );
  }

  override _writev(chunks: { chunk: Buffer }[], done: (error?: Error) => void): void {
    const bytes = Buffer.concat(chunks.map(({ chunk }) => chunk));
    this.#secured.then(async (connection) => {
      for (let sent = 0; sent < bytes.length;) sent += await connection.write(bytes.subarray(sent));
    }).then(() => done(), done);
  }

  override _final(done: (error?: Error) => void): void {
    // The handshake may never end.
    if (this.connecting) done();
    else this.#secured.then((connection) => connection.closeWrite()).then(() => done(), done);
  }

  override _destroy(error: Error | null, done: (error?: Error | null) => void): void {
    this.#abort.abort();
    this.#connection?.close();
    done(error);
  }
}
