/**
 * Runs real etcd members on loopback or in network namespaces. Tests can kill, pause and restart them.
 *
 * @module
 */
import { KvFault } from "../../../server/store/kv/calls.ts";
import { GrpcCalls } from "../../../server/store/etcd/grpc_calls.ts";
import { eventually } from "../eventually.ts";
import { DIE_WITH_PARENT } from "../tools.ts";
import type { NetNamespace } from "../faults/net_namespaces.ts";
import { freePorts } from "../ports.ts";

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
export interface ClusterSpec {
  readonly members?: 1 | 3;
  readonly flags?: readonly string[];
  /** The client URL scheme. */
  readonly scheme?: "http" | "https";
  /** The network namespace of each member. Default: all members on loopback. */
  readonly spaces?: readonly NetNamespace[];
}

/** A running etcd cluster. */
export class EtcdCluster implements AsyncDisposable {
  readonly members: EtcdMember[];
  readonly #directory: string;

  private constructor(directory: string, members: EtcdMember[]) {
    this.#directory = directory;
    this.members = members;
  }

  /** Starts members, and waits until they have a leader. */
  static async start(
    { members: count = 3, flags = [], scheme = "http", spaces = [] }: ClusterSpec = {},
  ): Promise<EtcdCluster> {
    const directory = Deno.makeTempDirSync({ prefix: "distrilock-etcd-" });
    const ports = freePorts(2 * count);
    const plans = Array.from({ length: count }, (_, index) => {
      const { host, through } = spaces[index] ?? { host: "127.0.0.1", through: [] };
      const client = `${scheme}://${host}:${ports[2 * index]}`;
      return { name: `m${index}`, client, peer: `http://${host}:${ports[2 * index + 1]}`, through };
    });
    const peers = plans.map(({ name, peer }) => `${name}=${peer}`).join(",");
    const members = plans.map((plan) => new EtcdMember({ ...plan, directory, cluster: peers, flags }));
    const cluster = new EtcdCluster(directory, members);
    for (const member of members) member.start();
    if (scheme === "http") await cluster.ready();
    return cluster;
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
    return eventually("etcd has a leader", async () => {
      for (const member of this.members) {
        if (member.isRunning && await member.leads()) return member;
      }
      return undefined;
    }, ELECTION_MS);
  }

  async follower(): Promise<EtcdMember> {
    const leader = await this.leader();
    return this.members.find((member) => member !== leader && member.isRunning) as EtcdMember;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.members.map((member) => member.kill()));
    Deno.removeSync(this.#directory, { recursive: true });
  }
}

/** How a member is started. */
export interface MemberPlan {
  readonly name: string;
  /** The directory for the whole cluster. */
  readonly directory: string;
  /** The client and peer URLs. */
  readonly client: string;
  readonly peer: string;
  /** `NAME=PEER` of all members. */
  readonly cluster: string;
  /** Use `existing` to join a running cluster. */
  readonly state?: "new" | "existing";
  readonly flags?: readonly string[];
  /** A wrapper command. It must exec etcd so that signals reach the member. */
  readonly through?: readonly string[];
}

/** An etcd process that keeps its data across restarts. */
export class EtcdMember {
  readonly plan: MemberPlan;
  #child: Deno.ChildProcess | undefined;

  constructor(plan: MemberPlan) {
    this.plan = plan;
  }

  get url(): string {
    return this.plan.client;
  }

  get pid(): number | undefined {
    return this.#child?.pid;
  }

  get isRunning(): boolean {
    return this.#child !== undefined;
  }

  start(): void {
    const { name, directory, client, peer, cluster, state = "new", flags = [], through = [] } = this.plan;
    const [program = "", ...args] = [
      ...[...DIE_WITH_PARENT, ...through, "etcd", "--name", name, "--data-dir", `${directory}/${name}`],
      ...["--logger", "zap", "--log-level", "error"],
      ...["--listen-client-urls", client, "--advertise-client-urls", client],
      ...["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer],
      ...[
        "--initial-cluster",
        cluster,
        "--initial-cluster-state",
        state,
        "--initial-cluster-token",
        directory,
      ],
      // Use fast elections, because the tests measure the store rather than etcd.
      ...["--heartbeat-interval", "50", "--election-timeout", "500", ...flags],
    ];
    this.#child ??= new Deno.Command(program, { args, stdin: "null", stdout: "null", stderr: "null" })
      .spawn();
  }

  /** Sends SIGKILL and waits for exit. */
  async kill(): Promise<void> {
    const child = this.#child;
    this.#child = undefined;
    child?.kill("SIGKILL");
    await child?.status;
  }

  /** Sends SIGTERM and waits for exit. */
  async stop(): Promise<void> {
    const child = this.#child;
    this.#child = undefined;
    child?.kill("SIGTERM");
    await child?.status;
  }

  /** Pauses or resumes the member. */
  signal(signal: "SIGSTOP" | "SIGCONT"): void {
    this.#child?.kill(signal);
    if (!this.#child || signal !== "SIGSTOP") return;
    // Other threads keep serving until the main thread is scheduled and handles the signal.
    const path = `/proc/${this.#child.pid}/stat`;
    while (!/\) [TZ] /.test(Deno.readTextFileSync(path))) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
    }
  }

  /** Whether the member reports itself as leader on etcd's JSON gateway. */
  async leads(): Promise<boolean> {
    try {
      const response = await fetch(`${this.url}/v3/maintenance/status`, {
        method: "POST",
        body: "{}",
        signal: AbortSignal.timeout(500),
      });
      const { header, leader } = await response.json();
      return response.ok && header.member_id === leader;
    } catch {
      // The member is paused or still starting.
      return false;
    }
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
