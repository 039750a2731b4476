/**
 * A TCP proxy that simulates a network partition rather than a crash. While partitioned, it silently drops
 * traffic in both directions, including on new connections.
 *
 * @module
 */
import { connect, createServer, type Server, type Socket } from "node:net";

export class PartitionProxy implements AsyncDisposable {
  readonly #server: Server;
  readonly #targetPort: number;
  readonly #sockets = new Set<Socket>();
  #isCut = false;

  private constructor(server: Server, targetPort: number) {
    this.#server = server;
    this.#targetPort = targetPort;
  }

  /** Starts a proxy to a local port. */
  static async open(targetPort: number): Promise<PartitionProxy> {
    const server = createServer();
    const wire = new PartitionProxy(server, targetPort);
    server.on("connection", (near) => wire.#join(near));
    await new Promise<void>((resolve, reject) => {
      server.once("error", reject);
      server.listen({ host: "127.0.0.1", port: 0 }, resolve);
    });
    return wire;
  }

  /** The port that clients connect to. */
  get port(): number {
    const address = this.#server.address();
    return address !== null && typeof address === "object" ? address.port : 0;
  }

  cut(): void {
    this.#isCut = true;
    for (const socket of this.#sockets) {
      socket.unpipe();
      socket.pause();
    }
  }

  /** Heals the partition. Existing connections are closed, and new ones are forwarded. */
  heal(): void {
    this.#isCut = false;
    for (const socket of this.#sockets) socket.destroy();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const socket of this.#sockets) socket.destroy();
    await new Promise<void>((resolve) => this.#server.close(() => resolve()));
  }

  #join(near: Socket): void {
    this.#keep(near);
    if (this.#isCut) return void near.pause();
    const far = connect({ host: "127.0.0.1", port: this.#targetPort, noDelay: true });
    near.setNoDelay(true);
    this.#keep(far);
    near.pipe(far);
    far.pipe(near);
    near.on("close", () => far.destroy());
    far.on("close", () => near.destroy());
  }

  #keep(socket: Socket): void {
    this.#sockets.add(socket);
    // The "close" handler cleans up.
    socket.on("error", () => {});
    socket.on("close", () => this.#sockets.delete(socket));
  }
}
