/**
 * Copies bytes between a client of the HTTP port and the inner `Deno.serve` listener, without parsing them.
 * Owning the client's socket lets us do what `Deno.serve` cannot: limit connections, time them out, pause
 * their input and reload certificates. See `docs/internals/design/request-path.md#the-http-relay`.
 *
 * @module
 */
import { Alarm } from "../runtime/alarm.ts";
import { assert } from "../runtime/assert.ts";
import { RELAY_DESCRIPTORS } from "../runtime/limits.ts";
import type { Forwarding } from "../session/session.ts";
import type { Evictable } from "./descriptor_budget.ts";
import type { Connections } from "./connections.ts";
import { writeAll } from "../runtime/write_all.ts";
import { isDisconnect, LINGER_MS, READ_BYTES, type Socket } from "./socket.ts";
import { DETECTION_BYTES } from "./wrong_port.ts";

/** How long the server gets to work off pipelined requests before their client is disconnected. */
const PIPELINE_PAUSE_MS = 1_000;

export class Relay implements Evictable {
  readonly peer: string;
  readonly descriptors = RELAY_DESCRIPTORS;
  readonly forwarding: Forwarding | undefined;
  /** Whether either side has ended the connection, so that no new response can reach the client. */
  hasHungUp = false;
  /** Called when {@link hasHungUp} becomes true. */
  onHangUp: (() => void) | undefined;
  /** Called after input was forwarded. No more is read until the returned promise resolves. */
  throttle: (bytes: number) => Promise<void> = (bytes) => this.#limitPipelining(bytes);
  /** Whether a response has had `Connection: close`. `Deno.serve` itself would keep serving requests. */
  hasSentLastResponse = false;
  /** Input that was forwarded but has not arrived as a request yet. */
  #pipelinedBytes = 0;
  readonly #closed = Promise.withResolvers<void>();
  readonly closed = this.#closed.promise;
  readonly #client: Socket;
  readonly #connections: Connections;
  #inner: Socket | undefined;
  /** "discarding": input is no longer forwarded, but output is. */
  #state: "open" | "discarding" | "closed" = "open";
  #output: Promise<void> | undefined;
  readonly #timeout = new Alarm(() => performance.now(), () => this.destroy());
  readonly #bodyTimeout = new Alarm(() => performance.now(), () => this.#onBodyTimeout?.());
  #onBodyTimeout: (() => void) | undefined;

  constructor(client: Socket, connections: Connections) {
    this.peer = client.remoteAddr.hostname;
    this.forwarding = client.forwarding;
    this.#client = client;
    this.#connections = connections;
  }

  /** Whether the connection to the inner listener is open. Once it is not, anyone may reuse its port. */
  get isConnected(): boolean {
    return this.#inner !== undefined;
  }

  /**
   * Relays until the connection is closed. Never rejects. `connect` receives the client's first bytes, and
   * returns either a socket to the inner listener or a final response.
   */
  async run(connect: (first: Uint8Array) => Promise<Socket | Uint8Array>): Promise<void> {
    const buffer = new Uint8Array(READ_BYTES);
    try {
      for (let count; (count = await this.#read(buffer)) !== null;) {
        const bytes = buffer.subarray(0, count);
        this.#output ??= this.#relayOutput(await connect(bytes)).catch((error) => this.#fail(error));
        if (this.#state !== "open" || !this.#inner) continue;
        // The server may respond and close without reading all input. Its response must still get through.
        await writeAll(this.#inner, bytes).catch(() => this.discardInput());
        await this.throttle(count);
      }
      await this.finish(this.#connections.limits.requestTimeoutMs);
    } catch (error) {
      this.#fail(error);
    }
  }

  /** Destroys the relay after `ms`, replacing any earlier timeout. Infinity only cancels. */
  setTimeout(ms: number): void {
    // Once the relay is closing, the timeout that bounds the close stays in force.
    if (this.hasHungUp) return;
    this.#timeout.set(performance.now() + ms);
  }

  /** Calls `onTimeout` after `ms`, unless the next call comes first. Infinity only cancels. */
  readonly setBodyTimeout = (ms: number, onTimeout?: () => void): void => {
    if (this.#state === "closed") return onTimeout?.();
    this.#onBodyTimeout = onTimeout;
    this.#bodyTimeout.set(performance.now() + ms);
  };

  /** Records that the server has parsed a request of about this size. */
  consumed(bytes: number): void {
    this.#pipelinedBytes = Math.max(0, this.#pipelinedBytes - bytes);
  }

  discardInput(): void {
    if (this.#state === "open") this.#state = "discarding";
  }

  /** Ends the input, relays the remaining output for at most `timeoutMs`, and closes. */
  async finish(timeoutMs: number): Promise<void> {
    if (this.#state === "closed") return;
    this.#timeout.set(performance.now() + timeoutMs);
    this.#hangUp();
    // This fails if the server has closed first, in which case the output ends by itself.
    await this.#inner?.closeWrite().catch(() => {});
    await this.#output;
    this.destroy();
  }

  destroy(): void {
    if (this.#state === "closed") return;
    this.#state = "closed";
    this.#timeout.stop();
    this.#bodyTimeout.stop();
    this.#onBodyTimeout?.();
    this.#client.close();
    this.#closeInner();
    this.#connections.limiter.remove(this);
    this.#closed.resolve();
    this.#hangUp();
  }

  /** While a response is pending, `Deno.serve` buffers pipelined requests without any limit [H-20]. */
  async #limitPipelining(bytes: number): Promise<void> {
    const bytesMax = 2 * this.#connections.limits.frameBytesMax;
    this.#pipelinedBytes += bytes;
    if (this.#pipelinedBytes <= bytesMax) return;
    await new Promise((resolve) => setTimeout(resolve, PIPELINE_PAUSE_MS));
    if (this.#pipelinedBytes > bytesMax) this.destroy();
  }

  /** Reads from the client. The first read returns enough bytes to recognise the protocol. */
  async #read(buffer: Uint8Array): Promise<number | null> {
    let length = 0;
    do {
      const count = await this.#client.read(buffer.subarray(length));
      if (count === null) return null;
      length += count;
    } while (!this.#output && length < DETECTION_BYTES);
    return length;
  }

  async #relayOutput(source: Socket | Uint8Array): Promise<void> {
    if (source instanceof Uint8Array) await writeAll(this.#client, source);
    else if (this.#state === "closed") return source.close();
    else {
      assert(this.#inner === undefined, "a relay connects to the inner listener once");
      this.#inner = source;
      let buffer = new Uint8Array(READ_BYTES);
      // A server that closes with unread input resets the connection, which is still an orderly end here.
      for (let count; (count = await source.read(buffer).catch(() => null)) !== null;) {
        await writeAll(this.#client, buffer.subarray(0, count));
        if (count === READ_BYTES) buffer = new Uint8Array(8 * READ_BYTES);
      }
    }
    this.#closeInner();
    this.setTimeout(LINGER_MS);
    this.#hangUp();
    await this.#client.closeWrite();
  }

  #closeInner(): void {
    this.#inner?.close();
    this.#inner = undefined;
  }

  #hangUp(): void {
    if (this.hasHungUp) return;
    this.hasHungUp = true;
    this.onHangUp?.();
  }

  #fail(error: unknown): void {
    if (!isDisconnect(error)) this.#connections.log.warn("connection.failed", { peer: this.peer, error });
    this.destroy();
  }
}
