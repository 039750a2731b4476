/**
 * Simulated TCP between the client's `Transport` and the daemon's `Deno.listen`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Dial } from "../../client/address.ts";
import type { Transport, TransportEvents } from "../../client/transport/transport.ts";
import { Channel, type Process, type World } from "./world.ts";

/** A queue with one asynchronous reader. */
class Inbox<T> {
  readonly items: T[] = [];
  #error: Error | undefined;
  #wake = () => {};

  push(item: T): void {
    this.items.push(item);
    this.#wake();
  }

  fail(error: Error): void {
    this.#error = error;
    this.#wake();
  }

  async take(): Promise<T> {
    if (this.items.length === 0 && !this.#error) await new Promise<void>((resolve) => this.#wake = resolve);
    if (this.#error) throw this.#error;
    return this.items.shift()!;
  }
}

function idOf(frame: string): string | undefined {
  return /^\{"id":(\d+)/.exec(frame)?.[1];
}

class Connection implements Transport {
  isClosedByServer = false;
  isClosedByClient = false;
  /** The requests without a response, by id. The client's own timeouts would hide a missing response. */
  readonly unanswered = new Map<string | undefined, string>();
  #isReset = false;
  readonly #input = new Inbox<Uint8Array | null>();
  readonly #up: Channel;
  readonly #down: Channel;

  constructor(
    readonly network: Network,
    readonly client: Process,
    readonly server: Process,
    readonly events: TransportEvents,
  ) {
    const blockedUntilMs = () => Math.max(client.host.offlineUntilMs, server.host.offlineUntilMs);
    this.#up = new Channel(server, blockedUntilMs);
    this.#down = new Channel(client, blockedUntilMs);
    client.exitHooks.push(() => this.close());
    server.exitHooks.push(() => this.#closeServerSide());
  }

  send(text: string): void {
    if (this.isClosedByClient) return;
    if (idOf(text)) this.unanswered.set(idOf(text), text);
    this.#up.send(() => {
      if (this.#isReset) return;
      this.server.world.log(`from ${this.client.name}: ${text}`);
      for (const listener of this.network.onFrame) listener(text, this);
      this.#input.push(Buffer.from(`${text}\n`));
    });
  }

  close(cause?: Error): void {
    if (this.isClosedByClient) return;
    this.isClosedByClient = true;
    this.#up.send(() => this.#input.push(null));
    this.client.after(0, () => this.events.onClose(cause));
  }

  /** Drops the data in flight. The server may notice much later than the client. */
  reset(): void {
    const error = new Deno.errors.ConnectionReset("connection reset");
    this.#isReset = this.isClosedByServer = true;
    this.#down.send(() => this.close(error));
    this.server.after(this.server.random.ms(1_000), () => this.#input.fail(error));
  }

  /** Returns the daemon's end, with the methods of `Deno.TcpConn` that it uses. */
  socket(): object {
    return {
      remoteAddr: { transport: "tcp", hostname: this.client.name, port: 1 },
      read: async (into: Uint8Array) => {
        const bytes = await this.#input.take();
        if (!bytes) return null;
        if (bytes.length > into.length) this.#input.items.unshift(bytes.subarray(into.length));
        into.set(bytes.subarray(0, into.length));
        return Math.min(bytes.length, into.length);
      },
      write: (bytes: Uint8Array) => Promise.try(() => this.#write(bytes)),
      closeWrite: () => Promise.resolve(this.#closeServerSide()),
      close: () => {
        this.#input.fail(new Deno.errors.BadResource());
        this.#closeServerSide();
      },
      setNoDelay() {},
      setKeepAlive() {},
    };
  }

  #write(bytes: Uint8Array): number {
    this.server.systemCall();
    const frames = Buffer.from(bytes).toString().trimEnd().split("\n");
    for (const frame of frames) {
      this.server.world.log(`to ${this.client.name}: ${frame}`);
      this.unanswered.delete(idOf(frame));
    }
    this.#down.send(() => {
      for (const frame of frames) if (!this.#isReset && !this.isClosedByClient) this.events.onMessage(frame);
    });
    return bytes.length;
  }

  #closeServerSide(): void {
    if (!this.isClosedByServer) this.#down.send(() => this.close());
    this.isClosedByServer = true;
  }
}

export class Network {
  /** The connections whose clients have not seen them close. */
  readonly connections = new Set<Connection>();
  /** Called just before a daemon reads a frame. */
  readonly onFrame = new Set<(frame: string, connection: Connection) => void>();
  readonly #listeners = new Map<string, { readonly server: Process; readonly backlog: Inbox<object> }>();

  constructor(readonly world: World) {
    world.replace(Deno, { listen: ({ port }: Deno.ListenOptions) => this.#listen(port) });
  }

  /** Connects to the daemon whose process has the address's host name. */
  readonly dial: Dial = ({ hostname }, signal) =>
    Promise.resolve(async (events) => {
      const client = this.world.current;
      await this.world.sleep(client.random.ms(this.world.latencyMsMax));
      signal.throwIfAborted();
      const listener = this.#listeners.get(hostname);
      if (!listener?.server.isAlive) throw Object.assign(new Error("refused"), { code: "ECONNREFUSED" });
      const connection: Connection = new Connection(this, client, listener.server, {
        onMessage: (text) => events.onMessage(text),
        onClose: (cause) => {
          this.world.log(`disconnected from ${hostname}`);
          this.connections.delete(connection);
          events.onClose(cause);
        },
      });
      this.connections.add(connection);
      listener.server.after(0, () => listener.backlog.push(connection.socket()));
      return connection;
    });

  /** Resolves just before a daemon reads a frame that contains `text`, or to undefined after `timeoutMs`. */
  nextFrame(text: string, timeoutMs: number): Promise<Connection | undefined> {
    return new Promise((resolve) => {
      const listener = (frame: string, connection: Connection) => frame.includes(text) && resolve(connection);
      this.onFrame.add(listener);
      this.world.root.after(timeoutMs, () => resolve(void this.onFrame.delete(listener)));
    });
  }

  unanswered(): string[] {
    return [...this.connections].flatMap(({ client, unanswered }) =>
      client.isAlive ? [...unanswered.values()].map((frame) => `${client.name} ${frame}`) : []
    );
  }

  /** Whether a daemon has closed a connection that the client still believes to be open. */
  isHalfOpen(process: Process): boolean {
    return this.connections.values().some(({ client, isClosedByServer }) =>
      client === process && isClosedByServer
    );
  }

  #listen(port: number | undefined): object {
    // Makes `IoPoll` fall back to a timer.
    if (port === 0) throw new Deno.errors.AddrNotAvailable("no loopback in the simulator");
    const [server, backlog] = [this.world.current, new Inbox<object>()];
    this.#listeners.set(server.name, { server, backlog });
    return {
      addr: { transport: "tcp", hostname: server.name, port },
      accept: () => backlog.take(),
      close: () => {
        this.#listeners.delete(server.name);
        backlog.fail(new Deno.errors.BadResource());
      },
    };
  }
}
