/**
 * Clients of the original distrilock, which poll for two names of their own over gob. They know nothing about
 * validity periods, so they rely on a lock for as long as their daemon keeps the connection open.
 *
 * @module
 */
import { GobPeer, type OriginalCommand } from "../support/daemon/original_peer.ts";
import type { Cluster, Server } from "./cluster.ts";
import { type Endpoint, TCP_PORT } from "./network.ts";
import { Host, Process } from "./world.ts";

const NAMES = ["original-a", "original-b"];
const EXPECTED_ERROR = /^closed$|^internal error: (STORE_UNAVAILABLE|DRAINING)/;

interface Connection {
  readonly peer: GobPeer;
  /** The daemon's end. */
  readonly far: Endpoint;
  /** When each held name was requested. */
  readonly held: Map<string, number>;
}

export class OriginalClients {
  /** The clients that have not finished. */
  readonly running = new Set<string>();
  readonly #connections = new Set<Connection>();
  #isStopped = false;

  constructor(readonly cluster: Cluster) {}

  /** Starts a client at each daemon. */
  start(): void {
    for (const server of this.cluster.servers) {
      this.#spawn(`l${server.name}`, async () => {
        while (!this.#isStopped) await this.#connect(server, (connection) => this.#work(connection));
      });
    }
  }

  stop(): void {
    this.#isStopped = true;
  }

  /** Starts a client that finishes only if no lock has leaked. */
  probe(): void {
    this.#spawn("lp", async () => {
      const left = new Set(NAMES);
      while (left.size > 0) {
        await this.#connect(this.cluster.servers[0]!, async ({ peer }) => {
          for (const name of left) if (await peer.request("acquire", name) === "success") left.delete(name);
        });
      }
    });
  }

  #spawn(name: string, body: () => Promise<void>): void {
    const { world } = this.cluster;
    this.running.add(name);
    new Process(new Host(world, name)).after(0, () => {
      body().then(() => this.running.delete(name), (error) => world.uncaught(error));
    });
  }

  async #connect(server: Server, use: (connection: Connection) => Promise<void>): Promise<void> {
    const { world } = this.cluster;
    await world.sleep(100 + world.current.random.below(400));
    const socket = await Deno.connect({ hostname: server.name, port: TCP_PORT }).catch(() => undefined);
    if (!socket) return;
    using peer = new GobPeer(socket);
    const connection = { peer, far: (socket as unknown as Endpoint).other, held: new Map() };
    this.#connections.add(connection);
    await use(connection);
    this.#connections.delete(connection);
  }

  async #work(connection: Connection): Promise<void> {
    const { world, world: { current: { random } } } = this.cluster;
    while (!this.#isStopped && !random.oneIn(30)) {
      const name = random.pick(NAMES);
      const command = connection.held.has(name) ? random.pick(["release", "release", "verify"]) : "acquire";
      if (!await this.#request(connection, command, name)) return;
      await world.sleep(random.ms(random.oneIn(20) ? 30_000 : 1_000));
    }
  }

  /** Sends a request and checks its response. Returns whether the connection is still open. */
  async #request(connection: Connection, command: OriginalCommand, name: string): Promise<boolean> {
    const { world, isLocal, disk, journal } = this.cluster;
    const { peer, far, held } = connection;
    const sentAtMs = world.nowMs;
    if (command === "release") held.delete(name);
    const response = await peer.request(command, name);
    const text = `${world.current.name}: ${command} ${name}: ${response}`;
    world.log(text);
    const mayBeLost = !isLocal || disk.hasFailed || journal !== "intact";
    const isExpected = response === "success" || EXPECTED_ERROR.test(response) ||
      (command === "acquire" && response.startsWith("failed: resource acquired")) ||
      (command === "acquire" && disk.hasFailed && response.includes("EMFILE")) ||
      (mayBeLost && /NOT_HELD|lock not found/.test(response));
    world.check(isExpected, `[L-17] Unexpected response to ${text}`);
    if (response === "closed") {
      const isExcused = mayBeLost || far.isReset || !far.process.isAlive || far.process.isTerminating;
      world.check(isExcused || held.size === 0, `[L-17] A holder was disconnected at ${text}`);
      return false;
    }
    if (command !== "acquire" || response !== "success") return true;
    held.set(name, sentAtMs);
    const holders = [...this.#connections].filter((each) => this.#isProtected(each, name));
    world.check(holders.length <= 1, `[I-1] Two clients hold the name after ${text}`);
    return true;
  }

  #isProtected({ far, held }: Connection, name: string): boolean {
    const { isLocal, journal } = this.cluster;
    if (!held.has(name) || far.hasEnded || far.isReset || journal !== "intact") return false;
    // Where daemons have timeouts, a paused daemon cannot disconnect its clients in time.
    return isLocal || far.process.pausedUntilMs < held.get(name)!;
  }
}
