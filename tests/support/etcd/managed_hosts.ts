/**
 * Simulated `--etcd-managed` hosts on loopback, each with its own ports and directory.
 *
 * @module
 */
import { GrpcMembership } from "../../../server/store/etcd/grpc_calls.ts";
import { type DaemonProcess, scrape, startDaemonProcess } from "../daemon/daemon.ts";
import { moveLeader } from "./etcd_operator.ts";
import { eventually, within } from "../eventually.ts";
import { freePortPairs } from "../ports.ts";
import { withLimit } from "../daemon/limits.ts";

/** Fast elections. Settings that the daemon does not manage are passed through etcd's own variables. */
const ENVIRONMENT = { ETCD_HEARTBEAT_INTERVAL: "50", ETCD_ELECTION_TIMEOUT: "500" };
const FLAGS = [
  "--cluster-validity",
  "3s",
  withLimit("storeCallMs", 1_000),
  "--heartbeat",
  "500ms",
  "--drain-timeout",
  "5s",
];

/** Startup timeout. */
const START_MS = 60_000;

/** A daemon and its managed etcd member. */
export class ManagedHost implements AsyncDisposable {
  readonly directory: string;
  /** The value for `--etcd-self`. */
  readonly self: string;
  readonly tcpPort: number;
  readonly #flags: readonly string[];
  /** Extra permissions to run etcd and read certificates. */
  readonly #permissions: readonly string[];
  #daemon: DaemonProcess | undefined;

  constructor(
    directory: string,
    self: string,
    tcpPort: number,
    flags: readonly string[],
    readonly isTuned = true,
  ) {
    this.directory = directory;
    this.self = self;
    this.tcpPort = tcpPort;
    this.#flags = [
      ...isTuned ? FLAGS : [],
      ...flags,
      "--etcd-self",
      self,
      "--etcd-data",
      `${directory}/data`,
    ];
    this.#permissions = ["--allow-run=etcd", `--allow-read=${directory}/..`];
    Deno.mkdirSync(directory);
  }

  /** The daemon's URL, which is stable across restarts. */
  get url(): string {
    return `distrilock://127.0.0.1:${this.tcpPort}`;
  }

  get daemon(): DaemonProcess {
    if (!this.#daemon) throw new Error("the host's daemon has not been started");
    return this.#daemon;
  }

  /** Starts the daemon with minimal permissions and waits until it is ready. */
  async start(...flags: readonly string[]): Promise<DaemonProcess> {
    await this.#daemon?.[Symbol.asyncDispose]();
    const all = [...this.#flags, "--address", `127.0.0.1:${this.tcpPort}`, ...flags];
    const starting = startDaemonProcess({
      directory: this.directory,
      flags: all,
      environment: this.isTuned ? ENVIRONMENT : {},
      permissions: this.#permissions,
    });
    return this.#daemon = await within(`${this.self} is ready`, starting, START_MS);
  }

  /** The member's pid, from the daemon's pid file. */
  get memberPid(): number {
    return Number(Deno.readTextFileSync(`${this.directory}/data/etcd.pid`).split(" ")[0]);
  }

  /** The member's process group. */
  get memberGroup(): number {
    const [, fields = ""] = Deno.readTextFileSync(`/proc/${this.memberPid}/stat`).split(") ");
    return Number(fields.split(" ")[2]);
  }

  /** Waits until the starting daemon reports, on its member's address, that it has no data. */
  async untilAwaitingBootstrap(): Promise<void> {
    const [host, port] = this.self.split(":");
    await eventually("the daemon waits for its peers to bootstrap the cluster", async () => {
      try {
        const members = await (await fetch(`http://${host}:${Number(port) + 1}/members`)).json();
        return Array.isArray(members) && members.length === 0;
      } catch (error) {
        if (!(error instanceof TypeError)) throw error;
        return false;
      }
    }, 30_000);
  }

  /** Kills the daemon and the member together, like a power failure. */
  async crash(): Promise<void> {
    const { memberPid } = this;
    this.daemon.kill("SIGKILL");
    kill(memberPid);
    await this.daemon.status;
  }

  killMember(): void {
    kill(this.memberPid);
  }

  /** Deletes the host's data. */
  loseDisk(): void {
    Deno.removeSync(`${this.directory}/data`, { recursive: true });
  }

  /** Looks up another host's id in the member list. */
  async memberId({ self }: ManagedHost): Promise<string | undefined> {
    using membership = new GrpcMembership({ endpoints: [`http://${self}`], callMs: 2_000 });
    const [host, port] = this.self.split(":");
    const ours = `http://${host}:${Number(port) + 1}`;
    return (await membership.list()).find(({ peerUrls }) => peerUrls.includes(ours))?.id;
  }

  /** The state logged for each start of the member. */
  get states(): unknown[] {
    return this.daemon.log.filter(({ event }) => event === "etcd.started").map(({ state }) => state);
  }

  /** Waits until the daemon has logged an event `count` times. */
  logged(event: string, count = 1): Promise<unknown> {
    return eventually(`${event} at ${this.self}`, () => {
      return this.daemon.log.filter((line) => line.event === event).length >= count;
    }, 30_000);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.#daemon) return;
    // A killed daemon leaves its member orphaned.
    kill(this.memberPid);
    await this.#daemon[Symbol.asyncDispose]();
    kill(this.memberPid);
  }
}

function kill(pid: number): void {
  // The file is empty when no member runs, and 0 would mean the process group of the tests.
  if (pid === 0) return;
  try {
    Deno.kill(pid, "SIGKILL");
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
  }
}

/** The hosts of one cluster. */
export class ManagedHosts implements AsyncDisposable {
  readonly hosts: readonly ManagedHost[];
  /** The value for `--etcd-managed`. */
  readonly members: string;

  /** Allocates ports and directories without starting anything. Tuned hosts have short timeouts. */
  constructor(directory: string, count: number, flags: readonly string[] = [], { isTuned = true } = {}) {
    const ports = freePortPairs(2 * count);
    const members = ports.slice(count).map((port) => `127.0.0.1:${port}`);
    this.members = members.join(",");
    const all = [...flags, "--etcd-managed", this.members];
    this.hosts = members.map((self, index) => {
      return new ManagedHost(`${directory}/host${index}`, self, ports[index]!, all, isTuned);
    });
  }

  get urls(): string[] {
    return this.hosts.map(({ url }) => url);
  }

  /** Makes the active daemon's member the etcd leader, and returns their host. */
  async colocateLeaders(): Promise<ManagedHost> {
    const active = await eventually("a daemon is active", async () => {
      const samples = await Promise.all(this.hosts.map(({ daemon }) => scrape(daemon.httpPort)));
      return this.hosts[samples.findIndex((sample) => sample.get("distrilock_active") === 1)];
    });
    moveLeader(this.hosts.map(({ self }) => `http://${self}`), `http://${active.self}`);
    return active;
  }

  /** Starts all daemons at once. */
  async start(...flags: readonly string[]): Promise<void> {
    await Promise.all(this.hosts.map((host) => host.start(...flags)));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const host of this.hosts) await host[Symbol.asyncDispose]();
  }
}
