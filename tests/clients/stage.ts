/**
 * The servers, proxies and drivers of one scenario.
 *
 * @module
 */
import { deepEqual, ok } from "node:assert/strict";
import { type Client, createClient } from "../../client/mod.ts";
import { testAccessKey, writeAccessKeys } from "../support/daemon/access_keys.ts";
import { makeCertificates } from "../support/daemon/certificates.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../support/daemon/daemon.ts";
import { EtcdCluster } from "../support/etcd/etcd_cluster.ts";
import { eventually } from "../support/eventually.ts";
import { freePorts } from "../support/ports.ts";
import { Relay } from "../support/faults/relay.ts";
import { type Call, type ClientUnderTest, Driver } from "./driver.ts";

type Ports = Pick<DaemonProcess, "tcpPort" | "httpPort">;

const commands = new Map<ClientUnderTest, Promise<readonly string[]>>();

/** Returns ports on which nothing listens yet. */
export function unusedPorts(): Ports {
  const [tcpPort = 0, httpPort = 0] = freePorts(2);
  return { tcpPort, httpPort };
}

export async function untilWaiting(rival: Client, name: string, count: number): Promise<void> {
  await eventually(
    `${count} waiting for ${name}`,
    async () => (await rival.who(name)).waitingCount === count,
  );
}

/**
 * Checks that a client was told of its loss before the rival was granted `name`. It compares their times,
 * because on a busy machine the driver's message can arrive after the grant.
 */
export async function expectLostFirst(lost: Call, rival: Client, name: string): Promise<void> {
  const { since } = (await rival.who(name)).held[0]!;
  await lost.event("lost");
  ok(lost.lostAtMs! <= since, `the loss was signalled ${lost.lostAtMs! - since} ms after the next grant`);
}

/** Starts work in every form, and returns it by lock name. Unless renewed, the locks end after `lifeMs`. */
export async function enterEveryForm(driver: Driver, lifeMs: number): Promise<Map<string, Call>> {
  return new Map([
    ["block", await driver.enter("block")],
    ["ttl", await driver.enter("ttl", { ttlMs: lifeMs })],
    ["job", await driver.enter("job", { via: "once" })],
    ["leader", await driver.enter("leader", { via: "lead", failoverMs: lifeMs })],
  ]);
}

/** Expects that all `blocks` have their locks, and that each frees its lock sooner than it would expire. */
export async function expectHeldUntilStopped(
  driver: Driver,
  rival: Client,
  blocks: ReadonlyMap<string, Call>,
  lifeMs: number,
): Promise<void> {
  deepEqual((await rival.query()).held.map(({ name }) => name), [...blocks.keys()].sort());
  for (const [name, block] of blocks) {
    const successor = rival.acquire(name, { wait: lifeMs / 2 });
    driver.proceed(block);
    await successor;
  }
}

/** Disposal stops everything that the stage has started. */
export class Stage implements AsyncDisposable {
  readonly #resources = new AsyncDisposableStack();
  readonly #client: ClientUnderTest;
  readonly directory: string = this.#resources.use(temporaryDirectory()).path;

  constructor(client: ClientUnderTest) {
    this.#client = client;
  }

  /** Starts a server, a driver, and a client in this process that competes with the driver. */
  async start(): Promise<{ server: DaemonProcess; driver: Driver; rival: Client }> {
    const server = await this.server();
    return { server, driver: await this.driver([server]), rival: this.rival(server) };
  }

  /** Like {@link start}, but the driver connects through a proxy that can inject faults. */
  async startWithRelay(flags: string[] = []): Promise<{ relay: Relay; driver: Driver; rival: Client }> {
    const server = await this.server(unusedPorts(), ["--no-lock-files", ...flags]);
    const relay = this.#resources.use(await Relay.open(server.tcpPort));
    const driver = await this.driver([{ tcpPort: relay.port, httpPort: relay.port }]);
    return { relay, driver, rival: this.rival(server) };
  }

  /** Starts a server. To restart a server that has exited, pass it as `ports`. */
  async server(ports: Ports = unusedPorts(), flags = ["--no-lock-files"]): Promise<DaemonProcess> {
    const addresses = [`--address=127.0.0.1:${ports.tcpPort}`, `--http-address=127.0.0.1:${ports.httpPort}`];
    const permissions = [`--allow-read=${this.directory}`];
    return this.#resources.use(
      await startDaemonProcess({
        directory: `${this.directory}/locks`,
        flags: [...addresses, ...flags],
        permissions,
      }),
    );
  }

  /** Starts a server with TLS, and returns the variables of a client that may lock `mine/*`. */
  async secureServer() {
    const { ca, cert, key } = makeCertificates(this.directory, "server");
    const keys = `${this.directory}/access-keys`;
    writeAccessKeys(keys, { alice: "read,acquire:mine/*" });
    const flags = ["--no-lock-files", "--access-keys", keys, "--tls-cert", cert, "--tls-key", key];
    const server = await this.server(unusedPorts(), flags);
    return {
      DISTRILOCK_SERVER: this.address(server).replace("://127.0.0.1", "s://localhost"),
      DISTRILOCK_ACCESS_KEY_FILE: this.file("alice.key", `${testAccessKey("alice")}\n`),
      DISTRILOCK_CA_FILE: ca,
    };
  }

  async cluster(): Promise<{ active: DaemonProcess; standby: DaemonProcess }> {
    const etcd = this.#resources.use(await EtcdCluster.start({ members: 1 }));
    const start = () => this.server(unusedPorts(), ["--etcd", etcd.urls, "--cluster-validity", "3s"]);
    return { active: await start(), standby: await start() };
  }

  rival({ url }: DaemonProcess): Client {
    return this.#resources.use(createClient(url));
  }

  address({ tcpPort }: Ports): string {
    return `distrilock://127.0.0.1:${tcpPort}`;
  }

  async driver(servers: readonly Ports[]): Promise<Driver> {
    const addresses = servers.map((server) => this.address(server));
    const driver = await this.driverWith({ DISTRILOCK_SERVER: addresses.join(",") });
    await driver.startup.succeeds();
    return driver;
  }

  /** Starts a driver with environment variables, which its client may have rejected: see `startup`. */
  async driverWith(
    variables: Readonly<Record<string, string>>,
    through: readonly string[] = [],
  ): Promise<Driver> {
    const command = await commands.getOrInsertComputed(this.#client, () => this.#client.build());
    const driver = this.#resources.use(new Driver([...through, ...command], variables));
    await driver.startup.response();
    return driver;
  }

  /** Writes a temporary file and returns its path. */
  file(name: string, content: string): string {
    const path = `${this.directory}/${name}`;
    Deno.writeTextFileSync(path, content, { mode: 0o600 });
    return path;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#resources.disposeAsync();
  }
}
