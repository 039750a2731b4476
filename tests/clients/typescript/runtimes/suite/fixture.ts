/**
 * Per-case fixtures: clients, unique lock names and access to the control server.
 *
 * @module
 */
import { type Client, connect, type ConnectedClient, type ConnectOptions } from "@distrilock/client";
import { eventually } from "./check.ts";

/** Test cases by title. A case fails by throwing. */
export type Cases<S extends Fixture = Fixture> = Readonly<Record<string, (fixture: S) => Promise<void>>>;

/** Opens a client. */
export type Open = (options: ConnectOptions) => Promise<ConnectedClient>;

/** How clients reach the daemon. */
export type TransportName = "tcp" | "websocket";

/** Suite configuration. All fields except `webSocket` are JSON-serializable. */
export interface Setting {
  readonly transport: TransportName;
  /** Address of the daemon. */
  readonly url: string;
  /** Address of a port that accepts connections and never responds. */
  readonly muteUrl: string;
  /** URL of the control server. */
  readonly hostUrl: string;
  /** Whether the daemon runs without FFI, and therefore without lock files. */
  readonly withoutFfi?: boolean;
  /** The `worker` connect option, needed when the client is bundled. */
  readonly worker?: string;
  /** The `webSocket` connect option, to replace the runtime's implementation. */
  readonly webSocket?: ConnectOptions["webSocket"];
}

/** Provides a test case with clients and unique lock names. */
export class Fixture implements AsyncDisposable {
  readonly #open: Open;
  readonly #prefix: string;
  readonly #clients: Client[] = [];

  /** @param prefix Prefix of the case's lock names. */
  constructor(open: Open, prefix: string) {
    this.#open = open;
    this.#prefix = prefix;
  }

  /** A lock name that no other case has. */
  name(part = "a"): string {
    return `${this.#prefix}/${part}`;
  }

  /** Prefix of this case's lock names. */
  get prefix(): string {
    return `${this.#prefix}/`;
  }

  /** Opens a client, which is closed after the case. */
  async open(name = "case", options: ConnectOptions = {}): Promise<ConnectedClient> {
    return this.closing(await this.#open({ name, ...options }));
  }

  /** Registers a client to be closed after the case, and returns it. */
  closing<T extends Client>(client: T): T {
    this.#clients.push(client);
    return client;
  }

  /** Resolves once `name` has `count` waiters. */
  async waiters(client: Client, name: string, count: number): Promise<void> {
    await eventually(
      `${name} has ${count} waiters`,
      async () => (await client.who(name)).waitingCount === count,
    );
  }

  /** Closes its clients. */
  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#clients.map((client) => client.close()));
  }
}

/** A relay to the daemon, or another daemon on the same directory. */
export interface CaseResource {
  readonly id: number;
  /** Address for clients to connect to. */
  readonly url: string;
}

/** Fixture for cases that involve connection or server failures. */
export class ConnectionFixture extends Fixture {
  readonly setting: Setting;

  constructor(setting: Setting, prefix: string) {
    super((options) => connect(setting.url, { grace: 0, webSocket: setting.webSocket, ...options }), prefix);
    this.setting = setting;
  }

  /** Opens a client at one of several addresses. */
  async openAt(urls: readonly string[], options: ConnectOptions = {}): Promise<ConnectedClient> {
    return this.closing(await connect(urls, { grace: 0, webSocket: this.setting.webSocket, ...options }));
  }

  /** Starts a relay or another daemon. */
  async start(kind: "relays" | "daemons"): Promise<CaseResource> {
    const response = await this.#control("POST", `/${kind}?transport=${this.setting.transport}`);
    return await response.json();
  }

  /** Drops a relay's current connections. */
  async disconnect({ id }: CaseResource): Promise<void> {
    await this.#control("POST", `/relays/${id}/cut`);
  }

  /** Stops a relay or a daemon permanently. */
  async stop(kind: "relays" | "daemons", { id }: CaseResource): Promise<void> {
    await this.#control("DELETE", `/${kind}/${id}`);
  }

  async #control(method: string, path: string): Promise<Response> {
    const response = await fetch(new URL(path, this.setting.hostUrl), { method });
    if (!response.ok) throw new Error(`${method} ${path} failed with status ${response.status}`);
    return response;
  }
}
