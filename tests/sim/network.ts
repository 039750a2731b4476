/**
 * Simulated TCP to a daemon's `Deno.listen`, from the client's `Transport` and from `Deno.connect`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Dial } from "../../client/typescript/address.ts";
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import { Channel, type Process, type World } from "./world.ts";

const LOOPBACK = "127.0.0.1";
export const TCP_PORT = 13123;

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

async function readFrom(input: Inbox<Uint8Array | null>, into: Uint8Array): Promise<number | null> {
  const bytes = await input.take();
  if (!bytes || bytes.length > into.length) input.items.unshift(bytes && bytes.subarray(into.length));
  if (!bytes) return null;
  into.set(bytes.subarray(0, into.length));
  return Math.min(bytes.length, into.length);
}

/** One end of a byte stream between two processes, with the methods of `Deno.TcpConn` that are in use. */
export class Endpoint {
  other!: Endpoint;
  /** Whether this end has finished writing, and whether the connection was reset. */
  hasEnded = false;
  isReset = false;
  readonly input = new Inbox<Uint8Array | null>();
  readonly #incoming: Channel;
  #state: "open" | "reset" | "closed" = "open";

  constructor(
    readonly network: Network,
    readonly process: Process,
    readonly localAddr: Deno.NetAddr,
    blockedUntilMs: () => number,
  ) {
    const isLoopback = localAddr.hostname === LOOPBACK;
    this.#incoming = isLoopback ? new Channel(process, () => 0, 0.1) : new Channel(process, blockedUntilMs);
    if (!isLoopback) network.endpoints.add(this);
    process.exitHooks.push(() => this.close());
  }

  get remoteAddr(): Deno.NetAddr {
    return this.other.localAddr;
  }

  read(into: Uint8Array): Promise<number | null> {
    return readFrom(this.input, into);
  }

  write(bytes: Uint8Array): Promise<number> {
    if (this.#state !== "open") return Promise.reject(new Deno.errors.BrokenPipe());
    this.#send(Uint8Array.from(bytes));
    return Promise.resolve(bytes.length);
  }

  closeWrite(): Promise<void> {
    return Promise.resolve(this.#send(null));
  }

  close(): void {
    this.#send(null);
    this.#state = "closed";
    // Waking the reader of a dead process would run its code in the process that has killed it.
    if (this.process.isAlive) this.input.fail(new Deno.errors.BadResource());
    this.network.endpoints.delete(this);
  }

  /** Drops the data in flight. Each side notices at its own time. */
  reset(): void {
    for (const end of [this, this.other]) {
      end.isReset = true;
      if (end.#state === "open") end.#state = "reset";
      end.process.after(
        end.process.random.ms(1_000),
        () => end.input.fail(new Deno.errors.ConnectionReset()),
      );
    }
  }

  setNoDelay(): void {}
  setKeepAlive(): void {}

  #send(bytes: Uint8Array | null): void {
    const { other } = this;
    this.hasEnded ||= bytes === null;
    if (this.#state === "open") {
      other.#incoming.send(() => other.#state === "open" && other.input.push(bytes));
    }
  }
}

function idOf(frame: string): string | undefined {
  return /^\{"id":(\d+)/.exec(frame)?.[1];
}

export class Connection implements Transport {
  isClosedByServer = false;
  isClosedByClient = false;
  readonly openedAtMs: number;
  /** The requests without a response, by id. The client's own timeouts would hide a missing response. */
  readonly unanswered = new Map<string | undefined, string>();
  #isReset = false;
  /** The start of a frame whose end the daemon has not written yet. */
  #partial = "";
  readonly #input = new Inbox<Uint8Array | null>();
  readonly #up: Channel;
  readonly #down: Channel;

  constructor(
    readonly network: Network,
    readonly client: Process,
    readonly server: Process,
    readonly events: TransportEvents,
  ) {
    this.openedAtMs = network.world.nowMs;
    const blockedUntilMs = () => Math.max(client.host.offlineUntilMs, server.host.offlineUntilMs);
    this.#up = new Channel(server, blockedUntilMs);
    this.#down = new Channel(client, blockedUntilMs);
    client.exitHooks.push(() => this.close());
    server.exitHooks.push(() => this.#closeServerSide());
  }

  send(text: string): void {
    if (this.isClosedByClient) return;
    this.#observe(text);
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
  socket() {
    return {
      remoteAddr: { transport: "tcp", hostname: this.client.name, port: 1 },
      read: (into: Uint8Array) => readFrom(this.#input, into),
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
    const frames = (this.#partial + Buffer.from(bytes)).split("\n");
    this.#partial = frames.pop()!;
    for (const frame of frames) {
      this.server.world.log(`to ${this.client.name}: ${frame}`);
      const request = this.unanswered.get(idOf(frame));
      if (request) this.network.onAnswer.forEach((listener) => listener(request, this));
      this.unanswered.delete(idOf(frame));
    }
    this.#down.send(() => {
      for (const frame of frames) {
        if (this.#isReset || this.isClosedByClient) return;
        this.#observe(frame);
        this.events.onMessage(frame);
      }
    });
    return bytes.length;
  }

  #observe(frame: string): void {
    for (const listener of this.network.onClientFrame) listener(frame, this);
  }

  #closeServerSide(): void {
    if (!this.isClosedByServer) this.#down.send(() => this.close());
    this.isClosedByServer = true;
  }
}

type FrameListener = (frame: string, connection: Connection) => void;

export class Network {
  /** The connections whose clients have not seen them close. */
  readonly connections = new Set<Connection>();
  /** The ends of the other connections between hosts. */
  readonly endpoints = new Set<Endpoint>();
  #lastPort = 20_000;
  /** Called just before a daemon reads a frame. */
  readonly onFrame = new Set<FrameListener>();
  /** Called with a request when a daemon writes its response. */
  readonly onAnswer = new Set<FrameListener>();
  /** Called when a client sends a frame, and just before it reads one. */
  readonly onClientFrame = new Set<FrameListener>();
  readonly #listeners = new Map<
    string,
    { readonly server: Process; readonly backlog: Inbox<{ close(): void }> }
  >();

  constructor(readonly world: World) {
    world.replace(Deno, {
      listen: (options: Deno.TcpListenOptions | Deno.UnixListenOptions) => this.#listen(options),
      connect: (options: Deno.ConnectOptions | Deno.UnixConnectOptions) =>
        "path" in options ? this.#connect({ port: 0 }, options.path) : this.#connect(options),
    });
    // Without the permission for all hosts, the resolver passes host names on to `Deno.connect`.
    world.replace(Deno.permissions, {
      querySync: (request: Deno.PermissionDescriptor) => ({
        state: request.name === "net" && request.host === undefined ? "prompt" : "granted",
      }),
    });
  }

  /**
   * Each process has its own loopback interface, like a container, so daemons need the Unix socket's `path`.
   */
  async #connect(
    { hostname = LOOPBACK, port, signal }: Deno.ConnectOptions,
    path?: string,
  ): Promise<Endpoint> {
    const { world, world: { current: client } } = this;
    const isLoopback = hostname === LOOPBACK;
    const find = () => this.#listeners.get(path ?? `${isLoopback ? client.name : hostname}:${port}`);
    const blockedUntilMs = () =>
      isLoopback ? 0 : Math.max(client.host.offlineUntilMs, find()?.server.host.offlineUntilMs ?? 0);
    await new Promise<void>((resolve, reject) => {
      signal?.addEventListener("abort", () => reject(signal.reason));
      new Channel(client, blockedUntilMs, isLoopback ? 0.1 : world.latencyMsMax).send(resolve);
    });
    const listener = find();
    if (!listener?.server.isAlive) throw new Deno.errors.ConnectionRefused("refused");
    const { server, backlog } = listener;
    const open = (process: Process, port: number) => {
      const address = { transport: "tcp", hostname: isLoopback ? LOOPBACK : process.name, port } as const;
      return new Endpoint(
        this,
        process,
        address,
        () => Math.max(client.host.offlineUntilMs, server.host.offlineUntilMs),
      );
    };
    const [near, far] = [open(client, ++this.#lastPort), open(server, port)];
    [near.other, far.other] = [far, near];
    server.after(0, () => find() === listener ? backlog.push(far) : far.close());
    return near;
  }

  /** Connects to the daemon whose process has the address's host name. */
  readonly dial: Dial = ({ hostname }, signal) =>
    Promise.resolve(async (events) => {
      const client = this.world.current;
      await this.world.sleep(client.random.ms(this.world.latencyMsMax));
      signal.throwIfAborted();
      const listener = this.#listeners.get(`${hostname}:${TCP_PORT}`);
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
      const isListening = () => this.#listeners.get(`${hostname}:${TCP_PORT}`) === listener;
      const socket = connection.socket();
      listener.server.after(0, () => isListening() ? listener.backlog.push(socket) : socket.close());
      return connection;
    });

  /** Resolves just before a daemon reads a frame that contains `text`, or to undefined after `timeoutMs`. */
  nextFrame(text: string, timeoutMs: number): Promise<Connection | undefined> {
    return this.#next(this.onFrame, text, timeoutMs);
  }

  /** Like {@link nextFrame}, but resolves when a daemon has written the response to such a frame. */
  nextAnswer(text: string, timeoutMs: number): Promise<Connection | undefined> {
    return this.#next(this.onAnswer, text, timeoutMs);
  }

  #next(listeners: Set<FrameListener>, text: string, timeoutMs: number): Promise<Connection | undefined> {
    return new Promise((resolve) => {
      const listener = (frame: string, connection: Connection) => frame.includes(text) && resolve(connection);
      listeners.add(listener);
      this.world.root.after(timeoutMs, () => resolve(void listeners.delete(listener)));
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

  #listen(options: Deno.TcpListenOptions | Deno.UnixListenOptions): object {
    // Makes `IoPoll` fall back to a timer.
    if ("port" in options && options.port === 0 && !options.tcpBacklog) {
      throw new Deno.errors.AddrNotAvailable("not in the simulator");
    }
    const [server, backlog] = [this.world.current, new Inbox<{ close(): void }>()];
    const port = "port" in options && options.port || ++this.#lastPort;
    const address = "path" in options ? options.path : `${server.name}:${port}`;
    this.#listeners.set(address, { server, backlog });
    return {
      addr: { transport: "tcp", hostname: server.name, port },
      accept: () => backlog.take(),
      close: () => {
        this.#listeners.delete(address);
        for (const socket of backlog.items.splice(0)) socket.close();
        backlog.fail(new Deno.errors.BadResource());
      },
    };
  }
}
