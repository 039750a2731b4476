/**
 * Controls a {@link MemoryDaemon} for tests: outages, lost locks and clients. Clients come from the public
 * `connect()`, with an in-memory WebSocket.
 *
 * @module
 */
import {
  type Client,
  connect,
  ConnectionError,
  type ConnectOptions,
  LockError,
  type WebSocketLike,
} from "@distrilock/client";
import {
  type Transport,
  type TransportEvents,
  unsupported,
} from "../../client/typescript/transport/transport.ts";
import { type MemoryDaemon, SERVER_NAME } from "./memory_daemon.ts";
import type { TestServer } from "./types.d.ts";

const READY_STATE = { connecting: 0, open: 1, closed: 3 };

export interface Controls {
  readonly server: TestServer;
  /** False during an outage, and once the server is closed. */
  isServing(): boolean;
}

export function control(daemon: MemoryDaemon): Controls {
  const clients = new Set<Client>();
  let state: "serving" | "outage" | "closed" = "serving";

  const open = async (options: ConnectOptions, ignoresOutage = false) => {
    const join = (events: TransportEvents) => {
      if (state === "closed") throw unsupported("the test server is closed");
      if (state === "outage" && !ignoresOutage) throw new Error("simulated outage");
      return daemon.join(events);
    };
    const webSocket = MemorySocket.bind(undefined, join);
    const client = await connect(`ws://${SERVER_NAME}`, { ...options, liveness: "event-loop", webSocket });
    if (state === "closed") {
      await client.close();
      throw new ConnectionError("Session ended: the test server is closed.");
    }
    clients.add(client);
    void client.closed.then(() => clients.delete(client));
    return client;
  };

  const close = async () => {
    state = "closed";
    await Promise.all([...clients].map((client) => client.abandon()));
    daemon.stop();
  };

  const server: TestServer = {
    connect: (options = {}) => open(options),
    async loseLock(name) {
      const client = await open({ name: SERVER_NAME, grace: 0 }, true);
      await breakHolders(client, name).finally(() => client.close());
    },
    startOutage() {
      if (state === "serving") state = "outage";
      daemon.disconnectAll();
      return Promise.resolve();
    },
    endOutage() {
      if (state === "outage") state = "serving";
    },
    close,
    [Symbol.asyncDispose]: close,
  };
  return { server, isServing: () => state === "serving" };
}

/** Breaks the current holders' locks, but not those of the waiters that succeed them. */
async function breakHolders(client: Client, name: string): Promise<void> {
  let { held } = await client.who(name);
  if (held.length === 0) {
    throw new LockError({ code: "NOT_HELD", message: `Cannot lose the lock "${name}": nobody holds it.` });
  }
  // `who` truncates a long list of holders, but always includes the newest.
  const newest = Math.max(...held.map(({ token }) => token!));
  for (let holder; (holder = held.find(({ token }) => token! <= newest));) {
    await client.break(name, { token: holder.token!, slot: holder.slot, reason: "simulated by loseLock()" });
    ({ held } = await client.who(name));
  }
}

type Listener = (event: { readonly data: unknown }) => void;

/** Presents an in-process connection as a WebSocket. */
class MemorySocket implements WebSocketLike {
  readyState = READY_STATE.connecting;
  readonly #listeners: (readonly [type: string, listener: Listener])[] = [];
  readonly #transport: Transport;

  constructor(join: (events: TransportEvents) => Transport) {
    void Promise.resolve().then(() => this.#enter(READY_STATE.open, "open"));
    this.#transport = join({
      onMessage: (text) => this.#emit("message", text),
      onClose: () => this.#enter(READY_STATE.closed, "close"),
    });
  }

  send(text: string): void {
    this.#transport.send(text);
  }

  close(): void {
    this.#transport.close();
  }

  addEventListener(type: string, listener: Listener): void {
    this.#listeners.push([type, listener]);
  }

  #enter(readyState: number, event: string): void {
    this.readyState = readyState;
    this.#emit(event);
  }

  #emit(event: string, data?: string): void {
    for (const [type, listener] of this.#listeners) if (type === event) listener({ data });
  }
}
