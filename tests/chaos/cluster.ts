/**
 * The daemons and database servers of a run: real processes with default options, connected through proxies.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { connect, LockError } from "../../client/mod.ts";
import { freePorts } from "../support/ports.ts";
import { PostgresPair } from "../support/postgres/pair.ts";
import { urlOf as postgresUrlOf } from "../support/postgres/server.ts";
import { hasTool } from "../support/tools.ts";
import { LOOPBACK, Network } from "./network.ts";
import type { RealWorld } from "./world.ts";

export const DAEMON_COUNTS = { etcd: 3, postgres: 3, local: 2, directory: 2 };
export type Store = keyof typeof DAEMON_COUNTS;
/** Clients are spread over these hosts, each of which has its own links to the daemons. */
export const CLIENT_HOSTS = ["clients0", "clients1", "clients2"];

/** The names of the servers of {@link Cluster.postgres} in the network. */
export const POSTGRES_HOSTS = ["postgres0", "postgres1"];

const MAIN = fileURLToPath(new URL("../../server/main.ts", import.meta.url));
const REDIRECT = fileURLToPath(new URL("./redirect.ts", import.meta.url));
/** On Linux, even a frozen child dies if this process is killed without a chance to clean up. */
export const KILL_WITH_PARENT = hasTool("setpriv") ? ["setpriv", "--pdeathsig", "KILL"] : [];

/** Where a client reaches one daemon. */
export interface Ports {
  readonly tcpPort: number;
  readonly httpPort: number;
}

/** A daemon or etcd member, which keeps its data and its log file across restarts. */
export class Node {
  #child: Deno.ChildProcess | undefined;
  /** The signal that was sent to stop the current process. */
  #stopSignal: "SIGKILL" | "SIGTERM" | undefined;
  readonly #log: Deno.FsFile;
  #partialLine = "";

  constructor(
    readonly cluster: Cluster,
    readonly name: string,
    readonly command: readonly string[],
    readonly environment: Record<string, string> = {},
  ) {
    this.#log = Deno.openSync(this.#logPath, { create: true, read: true, write: true });
  }

  get #logPath(): string {
    return `${this.cluster.directory}/${this.name}.log`;
  }

  start(): void {
    const { name, cluster: { world, network, isOver } } = this;
    // A fault may end, and restart its target, while the run is being cleaned up.
    if (isOver) return;
    const inherited = Object.entries(Deno.env.toObject()).filter(([key]) => !/^(DISTRILOCK|ETCD)_/.test(key));
    // The child writes to the file itself, so that it never waits for this process to read a pipe.
    this.#child = new Deno.Command("sh", {
      args: ["-c", 'exec "$@" >>"$0" 2>&1', this.#logPath, ...KILL_WITH_PARENT, ...this.command],
      clearEnv: true,
      env: { ...Object.fromEntries(inherited), ...this.environment },
      stdin: "null",
      // In its own session, the child does not receive the terminal's Ctrl-C.
      detached: true,
    }).spawn();
    this.#stopSignal = undefined;
    network.setRunning(name, true);
    void this.#child.status.then(({ code, signal }) => {
      this.#child = undefined;
      network.setRunning(name, false);
      const isExpected = this.#stopSignal !== undefined && (code === 0 || signal === this.#stopSignal);
      world.check(isExpected, `${name} exited unexpectedly with ${signal ?? `status ${code}`}`);
    });
  }

  signal(signal: Deno.Signal): void {
    this.#child?.kill(signal);
  }

  async stop(signal: "SIGKILL" | "SIGTERM"): Promise<void> {
    this.#stopSignal = signal;
    this.signal(signal);
    await this.cluster.world.awaitNone(`No exit after ${signal}`, () => this.#child ? [this.name] : []);
  }

  /** Returns what the process has logged since the last call, in whole lines. */
  readLog(): string {
    const buffer = new Uint8Array(65_536);
    let text = this.#partialLine;
    for (let count; (count = this.#log.readSync(buffer));) {
      text += new TextDecoder().decode(buffer.subarray(0, count));
    }
    const end = text.lastIndexOf("\n") + 1;
    this.#partialLine = text.slice(end);
    return text.slice(0, end);
  }
}

export class Cluster {
  readonly network = new Network();
  readonly members: readonly Node[];
  readonly daemons: readonly Node[];
  /** Each failover is lossless, or leaves the daemons a proof, so none may cost a lock. */
  readonly postgres: PostgresPair | undefined;
  /** For each of {@link CLIENT_HOSTS}, its proxies to the daemons. */
  readonly routes: readonly (readonly Ports[])[];
  /** The daemon that last became active and the member that last became leader, according to their logs. */
  active: Node | undefined;
  leader: Node | undefined;
  /** How often a daemon has become active. */
  terms = 0;
  isOver = false;
  readonly #daemonPorts;
  readonly #memberPorts;

  constructor(
    readonly world: RealWorld,
    readonly store: Store,
    readonly directory: string,
    readonly isAsynchronous = false,
  ) {
    const allocate = (kind: string, length: number) =>
      Array.from({ length }, (_, index) => {
        const [port, httpPort, peerPort] = freePorts(3) as [number, number, number];
        return { name: `${kind}${index}`, port, httpPort, peerPort };
      });
    this.#memberPorts = allocate("etcd", store === "etcd" ? 3 : 0);
    this.#daemonPorts = allocate("daemon", DAEMON_COUNTS[store]);
    this.postgres = store === "postgres" ? new PostgresPair({ isSynchronous: !isAsynchronous }) : undefined;
    this.members = this.#createMembers();
    this.daemons = this.#createDaemons();
    this.routes = CLIENT_HOSTS.map((host) =>
      this.#daemonPorts.map(({ name, port, httpPort }) => ({
        tcpPort: this.network.route(host, name, port),
        httpPort: this.network.route(host, name, httpPort),
      }))
    );
  }

  get nodes(): readonly Node[] {
    return [...this.members, ...this.daemons];
  }

  async start(): Promise<void> {
    await this.postgres?.start();
    for (const name of POSTGRES_HOSTS) this.network.setRunning(name, true);
    for (const node of this.nodes) node.start();
  }

  /** Kills all processes for good. */
  async kill(): Promise<void> {
    this.isOver = true;
    await Promise.all(this.nodes.map((node) => node.stop("SIGKILL")));
    await this.postgres?.disposeAsync();
  }

  readLogs(): void {
    for (const member of this.members) if (member.readLog().includes("became leader")) this.leader = member;
    for (const daemon of this.daemons) {
      const text = daemon.readLog();
      this.world.check(
        !text.includes("store.journal_damaged"),
        `[I-21] ${daemon.name} reports a damaged journal`,
      );
      this.world.check(
        !text.includes('"store.recovery"'),
        `${daemon.name} has paused its grants without a loss`,
      );
      if (!text.includes('"cluster.active"')) continue;
      this.active = daemon;
      this.terms++;
    }
  }

  /** Waits until a new client can acquire a lock at every daemon. */
  async untilServing(violation: string): Promise<void> {
    await Promise.all(this.#daemonPorts.map(({ name, port }) =>
      this.world.awaitNone(violation, async () => {
        try {
          await using client = await connect(`distrilock://${LOOPBACK}:${port}`, {
            grace: 0,
            connectTimeout: 2_000,
          });
          await using _lock = await client.acquire(`probe/${crypto.randomUUID()}`, { wait: 2_000 });
          return [];
        } catch (error) {
          if (!(error instanceof LockError)) throw error;
          return [`${name}: ${error.message}`];
        }
      })
    ));
  }

  #createMembers(): Node[] {
    // A member has one peer URL for all other members, which name their own in a header of each request.
    const senderOf = (request: string) => {
      const [, url] = /^X-PeerURLs: (\S+)/im.exec(request) ?? [];
      return members.find(({ peerUrl }) => peerUrl === url)?.name ?? "";
    };
    const members = this.#memberPorts.map((member): typeof member & { peerUrl: string } => {
      return { ...member, peerUrl: urlOf(this.network.route(senderOf, member.name, member.peerPort)) };
    });
    return members.map(({ name, port, peerPort, peerUrl }) =>
      new Node(this, name, [
        "etcd",
        `--name=${name}`,
        `--data-dir=${this.directory}/${name}`,
        `--listen-client-urls=${urlOf(port)}`,
        `--advertise-client-urls=${urlOf(port)}`,
        `--listen-peer-urls=${urlOf(peerPort)}`,
        `--initial-advertise-peer-urls=${peerUrl}`,
        `--initial-cluster=${members.map(({ name, peerUrl }) => `${name}=${peerUrl}`)}`,
      ])
    );
  }

  #createDaemons(): Node[] {
    const { store, network } = this;
    return this.#daemonPorts.map(({ name, port, httpPort, peerPort }) => {
      const serve = [
        ...[MAIN, "serve", `--server-name=${name}`],
        ...[`--address=${LOOPBACK}:${port}`, `--http-address=${LOOPBACK}:${httpPort}`],
      ];
      const deno = [Deno.execPath(), "run", "-A"];
      if (store === "local" || store === "directory") {
        const flags = [
          `--directory=${this.directory}/locks`,
          ...store === "local" ? ["--no-lock-files"] : [],
        ];
        return new Node(this, name, [...deno, ...serve, ...flags]);
      }
      const proxies = this.#daemonPorts.filter((other) => other.name !== name)
        .map((other) => [other.peerPort, network.route(name, other.name, other.peerPort)]);
      const flags = [
        ...this.#databaseFlags(name),
        `--peer-address=${LOOPBACK}:${peerPort}`,
        `--history-directory=${this.directory}/${name}-history`,
      ];
      return new Node(this, name, [...deno, `--preload=${REDIRECT}`, ...serve, ...flags], {
        CHAOS_PROXIES: JSON.stringify(Object.fromEntries(proxies)),
      });
    });
  }

  #databaseFlags(daemon: string): string[] {
    const { network, postgres } = this;
    if (!postgres) {
      return [
        `--etcd=${this.#memberPorts.map(({ name, port }) => urlOf(network.route(daemon, name, port)))}`,
      ];
    }
    const servers = postgres.servers.map(({ port }, index) => ({
      host: LOOPBACK,
      port: network.route(daemon, POSTGRES_HOSTS[index]!, port),
    }));
    return [
      `--postgres=${postgresUrlOf(servers)}`,
      ...this.isAsynchronous ? [] : ["--postgres-lossless-failover"],
    ];
  }
}

function urlOf(port: number): string {
  return `http://${LOOPBACK}:${port}`;
}
