/**
 * Runs real etcd members on loopback or in network namespaces. Tests can kill, pause and restart them.
 *
 * @module
 */
import { KvFault } from "../../../server/store/kv/driver.ts";
import { GrpcCalls } from "../../../server/store/etcd/grpc_calls.ts";
import { eventually } from "../eventually.ts";
import type { NetNamespace } from "../faults/net_namespaces.ts";
import { freePorts } from "../ports.ts";
import type { Watchers } from "../service_process.ts";
import { EtcdMember, findLeader, routePeers } from "./etcd_member.ts";

/** Timeout for a leader election. */
const ELECTION_MS = 30_000;

/** The reason to skip etcd tests, if any. Printed once. */
export const NO_ETCD: string | undefined = missingReason();

function missingReason(): string | undefined {
  try {
    const { success } = new Deno.Command("etcd", { args: ["--version"], stdout: "null", stderr: "null" })
      .outputSync();
    if (success) return undefined;
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
  }
  const reason = "etcd is not installed (Debian: apt-get install etcd-server)";
  console.error(`skipped: tests against a real etcd cluster: ${reason}`);
  return reason;
}

/** Overrides for the cluster's defaults. */
export interface ClusterSpec extends Watchers {
  readonly members?: 1 | 3;
  readonly flags?: readonly string[];
  /** The client URL scheme. */
  readonly scheme?: "http" | "https";
  /** The network namespace of each member. Default: all members on loopback. */
  readonly spaces?: readonly NetNamespace[];
  /** Whether the members keep etcd's own election timeout and log level. */
  readonly hasDefaults?: boolean;
  /** Gets the data and the logs, and the caller removes it. Default: a directory of the cluster's own. */
  readonly directory?: string;
}

export class EtcdCluster implements AsyncDisposable {
  readonly members: EtcdMember[];
  readonly #ownDirectory: string | undefined;

  /** Starts nothing. With a `network`, the members reach each other through its relays. */
  constructor({ members: count = 3, scheme = "http", spaces = [], ...spec }: ClusterSpec) {
    const directory = spec.directory ??
      (this.#ownDirectory = Deno.makeTempDirSync({ prefix: "distrilock-etcd-" }));
    const places = Array.from({ length: count }, (_, index) => {
      const [port, peerPort] = freePorts(2) as [number, number];
      const { host, through } = spaces[index] ?? { host: "127.0.0.1", through: [] };
      return { name: `etcd${index}`, host, through, port, peerPort };
    });
    const relayPorts = spec.network && routePeers(spec.network, places);
    const plans = places.map(({ name, host, through, port, peerPort }, index) => ({
      name,
      through,
      client: `${scheme}://${host}:${port}`,
      peer: `http://${host}:${relayPorts?.[index] ?? peerPort}`,
      ownPeer: `http://${host}:${peerPort}`,
    }));
    const cluster = plans.map(({ name, peer }) => `${name}=${peer}`).join(",");
    this.members = plans.map((plan) => new EtcdMember({ ...spec, ...plan, directory, cluster }));
  }

  /** Starts a new cluster. */
  static async start(spec: ClusterSpec = {}): Promise<EtcdCluster> {
    const cluster = new EtcdCluster(spec);
    await cluster.start();
    return cluster;
  }

  /** Starts the members, and waits until they have a leader, unless they require TLS. */
  async start(): Promise<void> {
    await Promise.all(this.members.map((member) => member.start()));
    if (this.urls.startsWith("http:")) await this.ready();
  }

  /** The value for `--etcd`. */
  get urls(): string {
    return this.members.map(({ url }) => url).join(",");
  }

  /** Waits until every member serves quorum reads. */
  ready(): Promise<void> {
    return untilReady(this.urls);
  }

  leader(): Promise<EtcdMember> {
    return eventually("etcd has a leader", () => findLeader(this.members), ELECTION_MS, 20);
  }

  async follower(): Promise<EtcdMember> {
    const leader = await this.leader();
    return this.members.find((member) => member !== leader && member.isRunning) as EtcdMember;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.members.map((member) => member[Symbol.asyncDispose]()));
    if (this.#ownDirectory) Deno.removeSync(this.#ownDirectory, { recursive: true });
  }
}

/**
 * Waits until every member serves quorum reads. A new member votes before it serves clients, and killing the
 * leader in that window delays the member by several seconds.
 */
export async function untilReady(urls: string): Promise<void> {
  for (const url of urls.split(",")) await untilServing(url);
}

async function untilServing(url: string): Promise<void> {
  const calls = new GrpcCalls({ endpoints: [url], callMs: 1_000 });
  try {
    for (let attempt = 0;; attempt++) {
      try {
        await calls.list({ key: "x", end: "y", limit: 1 });
        return;
      } catch (error) {
        if (!(error instanceof KvFault) || attempt === 100) throw error;
        await new Promise((resolve) => setTimeout(resolve, 100));
      }
    }
  } finally {
    calls.close();
  }
}
