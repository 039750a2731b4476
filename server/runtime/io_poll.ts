/**
 * A runtime workaround: waiting until Deno has polled its sockets.
 *
 * In Deno 2.9, a read or write that can complete immediately does not return to the event loop, so a few
 * pipelining clients can starve all other connections. `setImmediate` does not force a poll, and a timer
 * leaves the process idle for a millisecond. Instead we send a byte to ourselves over loopback. The read
 * starts before the write, so it can only complete through a poll.
 *
 * @module
 */

const LOOPBACK = "127.0.0.1";

/** Waits for I/O polls. Uses a timer unless {@link open} has succeeded. */
export class IoPoll {
  #pair: { readonly sender: Deno.TcpConn; readonly receiver: Deno.TcpConn } | undefined;
  #pending: Promise<void> | undefined;
  readonly #byte = new Uint8Array(1);

  /** Opens the loopback connection, if permitted. Rejects with an operating system error. */
  async open(): Promise<void> {
    if (Deno.permissions.querySync({ name: "net", host: LOOPBACK }).state !== "granted") return;
    using listener = Deno.listen({ hostname: LOOPBACK, port: 0 });
    const sender = await Deno.connect({ hostname: LOOPBACK, port: listener.addr.port });
    sender.setNoDelay(true);
    let receiver = await listener.accept();
    // Another local process may have connected first.
    while (receiver.remoteAddr.port !== sender.localAddr.port) {
      receiver.close();
      receiver = await listener.accept();
    }
    this.#pair = { sender, receiver };
  }

  /** Resolves after the next poll. Never rejects. */
  next(): Promise<void> {
    return this.#pending ??= this.#roundTrip().then(() => this.#pending = undefined);
  }

  /** Closes the loopback connection, and resolves when no wait is pending. */
  async close(): Promise<void> {
    this.#closePair();
    await this.#pending;
  }

  async #roundTrip(): Promise<void> {
    if (!this.#pair) return await new Promise((resolve) => setTimeout(resolve, 0));
    const { sender, receiver } = this.#pair;
    const [count] = await Promise.all([receiver.read(this.#byte), sender.write(this.#byte)]).catch(() => []);
    // However the connection failed, the timer takes over.
    if (!count) this.#closePair();
  }

  #closePair(): void {
    this.#pair?.sender.close();
    this.#pair?.receiver.close();
    this.#pair = undefined;
  }
}
