/**
 * A TCP proxy for injecting network faults between a client and a daemon, or a daemon and etcd.
 *
 * @module
 */
import { connect, createServer, type Server, type Socket } from "node:net";

/** Forwards a local port to the server's port. */
export class Relay implements Disposable {
  readonly #server: Server;
  readonly #sockets = new Set<Socket>();
  readonly #serverSockets = new Set<Socket>();
  /** The number of upcoming connections to blackhole. */
  #muted = 0;
  #dropTrigger: string | undefined;
  #partitionTrigger: { readonly word: string; readonly onSeen: () => void } | undefined;
  #connectDelayMs = 0;
  #hiddenField: string | undefined;
  /** The last 64 KB that clients have sent. */
  sent = "";

  /** `targetPort` applies to new connections. */
  private constructor(server: Server, public targetPort: number) {
    this.#server = server;
  }

  /** Starts a proxy to `targetPort`. Listens on a free port by default. */
  static open(targetPort: number, port = 0): Promise<Relay> {
    const server = createServer();
    const relay = new Relay(server, targetPort);
    server.on(
      "connection",
      (near) => {
        if (relay.#muted-- > 0) relay.#sockets.add(near.on("error", () => {}));
        else relay.#join(near, connect({ host: "127.0.0.1", port: relay.targetPort, noDelay: true }));
      },
    );
    return new Promise((resolve, reject) => {
      server.once("error", reject);
      server.listen({ host: "127.0.0.1", port }, () => resolve(relay));
    });
  }

  /** The port that clients connect to. */
  get port(): number {
    const address = this.#server.address();
    return address !== null && typeof address === "object" ? address.port : 0;
  }

  /** Discards what the server sends on existing connections. Resolves when it has sent something. */
  dropResponses(): Promise<void> {
    return new Promise((resolve) => {
      for (const socket of this.#serverSockets) socket.unpipe().on("data", () => resolve()).resume();
    });
  }

  /** Holds back what the server sends on existing connections, until the returned function is called. */
  delayResponses(): () => void {
    const sockets = [...this.#sockets].filter((socket) => !this.#serverSockets.has(socket));
    for (const socket of sockets) socket.cork();
    return () => sockets.forEach((socket) => socket.uncork());
  }

  /** Renames a field in the requests on new connections, which a server then rejects as unknown. */
  hideField(name: string): void {
    this.#hiddenField = name;
  }

  /** Holds back the first responses on new connections, which makes a TLS handshake slow. */
  delayConnections(ms: number): void {
    this.#connectDelayMs = ms;
  }

  /** Silently stops forwarding on existing connections, in both directions. */
  freeze(): void {
    for (const socket of this.#sockets) {
      socket.unpipe();
      socket.pause();
    }
  }

  /** Accepts the next `connections` connections but forwards nothing, like a hung server. */
  mute(connections = Infinity): void {
    this.#muted = connections;
  }

  /** Silently drops all traffic, including on new connections. */
  partition(): void {
    this.mute();
    this.freeze();
  }

  /** Ends a partition. Existing connections are closed, and new ones are forwarded. */
  heal(): void {
    this.mute(0);
    this.cut();
  }

  /** Drops a connection's responses once the client has sent `word`. */
  dropResponsesAfter(word: string): void {
    this.#dropTrigger = word;
  }

  /** Resolves once a client sends `word`. Loses that data, closes all connections and mutes new ones. */
  partitionAt(word: string): Promise<void> {
    return new Promise((onSeen) => this.#partitionTrigger = { word, onSeen });
  }

  /** Closes only the server's side, leaving the client with a half-open connection. */
  closeServerSide(): void {
    this.partition();
    for (const far of this.#serverSockets) {
      far.removeAllListeners("close");
      far.destroy();
    }
  }

  /** Closes existing connections. New connections are still forwarded. */
  cut(): void {
    for (const socket of this.#sockets) socket.destroy();
  }

  /** Closes all connections and stops listening. */
  [Symbol.dispose](): void {
    this.#server.close();
    for (const socket of this.#sockets) socket.destroy();
  }

  #join(near: Socket, far: Socket): void {
    near.setNoDelay(true);
    this.#serverSockets.add(far);
    if (this.#connectDelayMs > 0) {
      near.cork();
      const timer = setTimeout(() => near.uncork(), this.#connectDelayMs);
      near.on("close", () => clearTimeout(timer));
    }
    near.on("data", (bytes) => this.sent = (this.sent + bytes).slice(-65_536));
    const field = this.#hiddenField;
    // This listener runs before the pipe's, which forwards the same buffer.
    if (field) near.on("data", (bytes) => bytes.includes(field) && bytes.write("_", bytes.indexOf(field)));
    const word = this.#dropTrigger;
    if (word) near.on("data", (bytes) => bytes.includes(word) && far.unpipe(near));
    const trigger = this.#partitionTrigger;
    if (trigger) {
      near.on("data", (bytes) => {
        if (!bytes.includes(trigger.word)) return;
        this.#partitionTrigger = undefined;
        this.mute();
        this.cut();
        trigger.onSeen();
      });
    }
    for (const [one, other] of [[near, far], [far, near]] as const) {
      this.#sockets.add(one);
      one.pipe(other);
      // Closing either side closes the other.
      one.on("error", () => other.destroy());
      one.on("close", () => {
        this.#sockets.delete(one);
        this.#serverSockets.delete(one);
        other.destroy();
      });
    }
  }
}
