/**
 * Runs the etcd member of a daemon: founds a cluster or joins one, restarts the process when it ends, and
 * stops it after the daemon.
 *
 * ```text
 *   start ──▶ STARTING ──▶ RUNNING ──▶ RESTING ──▶ STARTING        [supervise]
 *                 │            │ [stop]     │ [stop]
 *                 ▼            ▼            ▼
 *               throws      STOPPED ◀───────┘
 * ```
 *
 * Each start depends on the present content of the directory, not on the previous start: a disk may be lost
 * at any time.
 *
 * @module
 */
import { setTimeout as rest } from "node:timers/promises";
import type { Log } from "../../../runtime/log.ts";
import { isOfSystem } from "../../../runtime/system_error.ts";
import { EtcdFault, type MemberHealth } from "../calls.ts";
import type { ClusterMember, Membership } from "../grpc_calls.ts";
import { checkPorts, type End, EtcdProcess, type MemberDirectory } from "./etcd_process.ts";
import {
  founders,
  hostName,
  type InitialMember,
  listenHost,
  type ManagedCluster,
  memberArguments,
  MemberError,
  type MemberHost,
  otherHosts,
  peerUrl,
  type Start,
} from "./managed_cluster.ts";

/**
 * Number of tries for a first start, and the pause between them, in milliseconds: the other members may not
 * know yet that this one was added.
 */
const STARTS_MAX = 3;
const REST_MS = 1_000;
/** Longest pause before a restart, in milliseconds. */
const REST_MS_MAX = 5_000;
/** After running for this long, a member counts as stable, in milliseconds. */
const STEADY_MS = 30_000;
/**
 * How long a daemon waits for its member before it serves without it, in milliseconds: there may be no
 * majority.
 */
const UP_MS = 10_000;
const LOOK_MS = 100;

/** What a member needs. */
export interface MemberParts {
  readonly directory: MemberDirectory;
  readonly peers: Peers;
  /** Changes the members of the cluster, through the other ones. */
  readonly membership: Membership;
  /** Returns the status of this member. */
  readonly status: () => Promise<MemberHealth | undefined>;
  readonly log: Log;
  /** Called with internal errors. */
  readonly onBroken: (error: unknown) => void;
}

/** Runs a member until {@link stop}. */
export class Member {
  readonly #cluster: ManagedCluster;
  readonly #parts: MemberParts;
  readonly #ended = new AbortController();
  #process: EtcdProcess | undefined;
  #supervision = Promise.resolve();
  /** Messages since it last ran, each only once: the members that cannot help take turns. */
  readonly #waitedFor = new Set<string>();

  private constructor(cluster: ManagedCluster, parts: MemberParts) {
    this.#cluster = cluster;
    this.#parts = parts;
  }

  /**
   * Starts the member, and waits until it serves or only a majority is missing. Throws a {@link MemberError}
   * when it cannot start.
   */
  static async start(cluster: ManagedCluster, parts: MemberParts): Promise<Member> {
    const member = new Member(cluster, parts);
    // However this process ends, its etcd ends, too, unless this process is killed.
    globalThis.addEventListener("unload", () => member.#process?.kill());
    try {
      const orphan = await parts.directory.endOrphan();
      if (orphan !== undefined) parts.log.warn("etcd.orphan_ended", { pid: orphan });
      const first = await member.#startFirst();
      await member.#checkCluster();
      member.#supervision = member.#supervise(first).catch(parts.onBroken);
      return member;
    } catch (error) {
      await member.stop();
      throw error;
    }
  }

  /** Stops the member. */
  async stop(): Promise<void> {
    this.#ended.abort();
    const end = await this.#process?.stop();
    await this.#supervision;
    if (end) this.#parts.log.info("etcd.stopped", { code: end.code, signal: end.signal });
  }

  async #startFirst(): Promise<EtcdProcess> {
    for (let starts = 1;; starts++) {
      const process = await this.#spawn();
      const end = await this.#endBeforeUp(process);
      if (!end) return process;
      if (starts === STARTS_MAX) throw new MemberError(`Cannot run etcd: ${endWords(end)}${this.#advice()}`);
      await this.#rest(REST_MS);
    }
  }

  async #supervise(first: EtcdProcess): Promise<void> {
    const { log } = this.#parts;
    let process: EtcdProcess | undefined = first;
    for (let restMs = REST_MS; !this.#ended.signal.aborted; restMs = Math.min(2 * restMs, REST_MS_MAX)) {
      const sinceMs = performance.now();
      const end = await process?.ended;
      if (this.#ended.signal.aborted) return;
      if (performance.now() - sinceMs > STEADY_MS) restMs = REST_MS;
      if (end) log.error("etcd.ended", { ...end, againInMs: restMs });
      try {
        await this.#rest(restMs);
        process = await this.#spawn();
      } catch (error) {
        if (this.#ended.signal.aborted) return;
        if (!isOfWorld(error)) throw error;
        log.error("etcd.ended", { error, againInMs: restMs });
        process = undefined;
      }
    }
  }

  async #spawn(): Promise<EtcdProcess> {
    const { directory, log } = this.#parts;
    checkPorts(this.#cluster);
    await this.#checkSelf();
    const start = await this.#plan();
    this.#ended.signal.throwIfAborted();
    this.#waitedFor.clear();
    const process = this.#process = new EtcdProcess(memberArguments(this.#cluster, start), log);
    try {
      directory.note(process.pid);
    } catch (error) {
      await process.stop();
      throw error;
    }
    log.info("etcd.started", { pid: process.pid, member: hostName(this.#cluster.self), state: start.state });
    return process;
  }

  /** Decides how the member starts, by the content of its directory and the state of the other hosts. */
  async #plan(): Promise<Start> {
    const { directory, peers, membership } = this.#parts;
    const cluster = this.#cluster;
    const waiting = { waits: (reason: string) => this.#waits(reason), signal: this.#ended.signal };
    if (directory.hasPast) return { state: "existing", members: founders(cluster) };
    directory.clear();
    if (cluster.bootstrap && await mayFound(cluster, { peers, ...waiting })) {
      return { state: "new", members: founders(cluster) };
    }
    if (otherHosts(cluster).length === 0) {
      const where = JSON.stringify(cluster.directory);
      throw new MemberError(
        `Cannot run etcd: there is no data in ${where}, want --bootstrap for a first start`,
      );
    }
    return { state: "existing", members: await join(cluster, { membership, ...waiting }) };
  }

  /**
   * Resolves to the end of a process that ended before it served; to undefined when it serves, or has taken
   * so long that only a majority can be missing.
   */
  async #endBeforeUp(process: EtcdProcess): Promise<End | undefined> {
    let end: End | undefined;
    void process.ended.then((ended) => end = ended);
    const isUp = async () => (await this.#parts.status())?.hasLeader === true;
    for (const endMs = performance.now() + UP_MS; performance.now() < endMs;) {
      const serves = await Promise.race([isUp(), process.ended.then(() => false)]);
      if (end || serves) return end;
      await this.#rest(LOOK_MS);
    }
    this.#waits("a majority of the members");
    return undefined;
  }

  /**
   * Throws when another host answers at our name: our ports are free, and the member of that host must not be
   * removed like an old one of ours.
   */
  async #checkSelf(): Promise<void> {
    const { self } = this.#cluster;
    if (await this.#parts.peers.ask(self) instanceof Error) return;
    const name = hostName(self);
    throw new MemberError(
      `Cannot run etcd: another host answers at ${name}, want as --etcd-self which of --etcd-managed this host is`,
    );
  }

  /** Throws when another host is in another cluster: both would grant the same locks. */
  async #checkCluster(): Promise<void> {
    const { peers } = this.#parts;
    const { self, directory } = this.#cluster;
    const clusterOf = async (host: MemberHost) => {
      const word = await peers.ask(host);
      return word instanceof Error ? undefined : word.clusterId;
    };
    const ours = await clusterOf(self);
    for (const host of otherHosts(this.#cluster)) {
      const theirs = await clusterOf(host);
      if (ours === undefined || theirs === undefined || theirs === ours) continue;
      const [where, name] = [JSON.stringify(directory), hostName(host)];
      throw new MemberError(
        `Cannot run etcd: the data in ${where} is of cluster ${ours}, and ${name} is in ${theirs}; move it away to join that one`,
      );
    }
  }

  /** Returns the advice for a lost disk, without which the others have continued. */
  #advice(): string {
    const where = JSON.stringify(this.#cluster.directory);
    return this.#parts.directory.hasPast
      ? `; if the data in ${where} is old, move it away to join as a new member`
      : "";
  }

  #rest(ms: number): Promise<void> {
    return rest(ms, undefined, { signal: this.#ended.signal });
  }

  #waits(reason: string): void {
    if (!this.#waitedFor.has(reason)) this.#parts.log.warn("etcd.waiting", { for: reason });
    this.#waitedFor.add(reason);
  }
}

function endWords({ code, signal, said }: End): string {
  return said || `it ended with ${signal ?? `code ${code}`}`;
}

/** Whether an error may be temporary; any other is a mistake of this program. */
function isOfWorld(error: unknown): boolean {
  return error instanceof MemberError || isOfSystem(error) ||
    Object.values(Deno.errors).some((kind) => error instanceof kind);
}

/** Interval for requests to the other hosts, in milliseconds. */
const ASK_MS = 200;
/**
 * How often a member has to list no client URLs before it counts as one without a past. One that restarts
 * lists none for about 0.1 s, until it has read the beginning of its log.
 */
const STEADY_ASKS = 10;

/** Options of a wait for other members. */
export interface Waiting {
  /** Called with the reason of the wait, whenever that changes. */
  readonly waits: (reason: string) => void;
  /** Aborts the wait. */
  readonly signal: AbortSignal;
}

/**
 * Waits until it is known whether a cluster may be founded. True: no host has a past. False: there is a
 * cluster. Throws a {@link MemberError}, or the reason of the signal.
 *
 * A member without data must not found a cluster, or vote as a founder, if members have decided anything
 * before: it could contradict its own earlier votes. So the hosts wait for each other. Each reports at its
 * address that it has no past, until all others have done so, or one reports a cluster.
 */
export async function mayFound(
  cluster: ManagedCluster,
  { peers, waits, signal }: Waiting & { readonly peers: Peers },
): Promise<boolean> {
  const ours = foundersOf(cluster);
  const missing = new Map(otherHosts(cluster).map((host) => [hostName(host), host]));
  const words = new Map<string, PeerState>();
  const asks = new Map<string, number>();
  if (missing.size === 0) return true;
  await using _word = sayWithoutPast(cluster, ours);
  for (;;) {
    const silent: string[] = [];
    await Promise.all([...missing].map(async ([name, host]) => {
      const word = await peers.ask(host);
      const isSteady = () => asks.set(name, (asks.get(name) ?? 0) + 1).get(name)! >= STEADY_ASKS;
      if (word instanceof Error) silent.push(`${name} (${word.message})`);
      else if (word.hasPast || word.founders !== undefined || isSteady()) words.set(name, word);
      else silent.push(`${name} (it is starting)`);
    }));
    for (const [name, { hasPast, founders }] of words) {
      if (hasPast) return false;
      if (founders !== undefined && founders !== ours) {
        throw new MemberError(
          `Cannot found a cluster of ${ours}: ${name} was told of ${founders}, want the same --etcd-managed on all hosts`,
        );
      }
      // Permanently: a host without a past can have got one only together with this one, or while this one
      // had none.
      missing.delete(name);
    }
    if (missing.size === 0) {
      // Continues to answer until the others have received it as well: they would have to wait for this
      // member.
      await rest(2 * ASK_MS, undefined, { signal });
      return true;
    }
    waits(`${silent.sort().join(", ")} to found the cluster with`);
    await rest(ASK_MS, undefined, { signal });
  }
}

function foundersOf(cluster: ManagedCluster): string {
  return founders(cluster).map((member) => member.peerUrl).sort().join(",");
}

/** Answers at the address of this member until it is disposed. */
function sayWithoutPast(cluster: ManagedCluster, ours: string): AsyncDisposable {
  const { self, tls } = cluster;
  const [hostname, port] = [listenHost(self), self.port + 1];
  const abort = new AbortController();
  const answer = ({ url }: Request) =>
    new URL(url).pathname === MEMBERS_PATH
      ? Response.json([], { headers: { [FOUNDERS_HEADER]: ours, connection: "close" } })
      : new Response(null, { status: 404 });
  const options = { hostname, port, signal: abort.signal, onListen() {} };
  const files = tls && { cert: Deno.readTextFileSync(tls.cert), key: Deno.readTextFileSync(tls.key) };
  const server = Deno.serve(files ? { ...options, ...files } : options, answer);
  return {
    [Symbol.asyncDispose]() {
      abort.abort();
      return server.finished;
    },
  };
}

/** Pause before the other members are asked again, in milliseconds. */
const AGAIN_MS = 500;

/**
 * Makes the other members add this one, without a time limit. Resolves to all members. Throws the reason of
 * the signal. The member is added as a new one, and its former entry is removed first: an empty disk under an
 * old name could contradict its own earlier votes.
 */
export async function join(
  cluster: ManagedCluster,
  { membership, waits, signal }: Waiting & { readonly membership: Membership },
): Promise<InitialMember[]> {
  const ours = peerUrl(cluster, cluster.self);
  let members: readonly ClusterMember[] = [];
  for (;;) {
    try {
      members = await membership.list();
      const former = members.find(({ peerUrls }) => peerUrls.includes(ours));
      // The second of two that was added and never ran: without it there is no majority that could remove it.
      if (former?.name === "" && members.length === 2) {
        return members.flatMap((member) => initialMembers(cluster, member));
      }
      if (former) await membership.remove(former.id);
      return (await membership.add(ours)).flatMap((member) => initialMembers(cluster, member));
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      waits(`the other members to take this one in: ${error.message}${adviceOn(error, cluster, members)}`);
    }
    await rest(AGAIN_MS, undefined, { signal });
  }
}

function initialMembers(cluster: ManagedCluster, { id, name, peerUrls }: ClusterMember): InitialMember[] {
  const isOurs = peerUrls.includes(peerUrl(cluster, cluster.self));
  // A member that has not started yet has no name. Any unique one will do.
  const known = isOurs ? hostName(cluster.self) : name || `member-${id}`;
  return peerUrls.map((url) => ({ name: known, peerUrl: url }));
}

/** Returns what an operator can do about the wait. */
function adviceOn({ reason }: EtcdFault, cluster: ManagedCluster, members: readonly ClusterMember[]): string {
  if (reason === "denied") return "; for this start, want an --etcd-user that has the role root";
  if (members.length === 0) {
    return cluster.bootstrap
      ? "; a majority has to run with its data: start them, or restore a snapshot on every host"
      : "; if there has never been a cluster, and only then, start all hosts with --bootstrap";
  }
  const wanted = new Set(founders(cluster).map((member) => member.peerUrl));
  const strange = members.filter(({ peerUrls }) => !peerUrls.some((url) => wanted.has(url)));
  const removals = strange.map(({ id, peerUrls }) => `${peerUrls} (etcdctl member remove ${id})`);
  return removals.length === 0
    ? "; they do when all of them are up: start one that is down, or remove it (etcdctl member remove)"
    : `; it has members that --etcd-managed does not name: ${removals.join(", ")}`;
}

/**
 * The path at which a member lists the members that it knows, from its start on, long before it serves. A
 * daemon that is about to found a cluster answers there with an empty list.
 *
 * Source: etcd `server/etcdserver/api/etcdhttp/peer.go`: JSON, an array; a member has client URLs from when
 * it was in a majority. Until then founders have names, and members from a restored snapshot have none.
 */
export const MEMBERS_PATH = "/members";
/** The header that names, beside an empty list, the cluster that the daemon wants to found. */
export const FOUNDERS_HEADER = "distrilock-founders";
const CLUSTER_HEADER = "x-etcd-cluster-id";
const ANSWER_MS = 1_000;

/** The state of another host. */
export interface PeerState {
  /** Whether its cluster may have written data: there was a majority once. */
  readonly hasPast: boolean;
  /** The id of its cluster; undefined: it has none yet. */
  readonly clusterId: string | undefined;
  /** The hosts with which it wants to found a cluster; undefined: it has one. */
  readonly founders: string | undefined;
}

/** Reads the state of other hosts. */
export class Peers {
  readonly #cluster: ManagedCluster;

  constructor(cluster: ManagedCluster) {
    this.#cluster = cluster;
  }

  /** Returns the state of a host, or an error when it gives no useful answer. */
  async ask(host: MemberHost): Promise<PeerState | Error> {
    try {
      using client = this.#connect();
      const response = await fetch(peerUrl(this.#cluster, host) + MEMBERS_PATH, {
        client,
        signal: AbortSignal.timeout(ANSWER_MS),
      });
      const members: unknown = await response.json();
      if (!response.ok || !Array.isArray(members)) return new Error("something else answers there");
      return {
        hasPast: members.some(({ name, clientURLs }) => !name || clientURLs?.length > 0),
        clusterId: response.headers.get(CLUSTER_HEADER) ?? undefined,
        founders: response.headers.get(FOUNDERS_HEADER) ?? undefined,
      };
    } catch (error) {
      // The host is down, or too slow. A missing permission will not come by itself.
      if (error instanceof Deno.errors.NotCapable || !(error instanceof Error)) throw error;
      const { message } = error.cause instanceof Error ? error.cause : error;
      // The beginning of the message only repeats the request.
      return new Error(message.replace(/^.*: /, ""), { cause: error });
    }
  }

  /** Makes the client for one request, with the present PEM files. */
  #connect(): Deno.HttpClient {
    const { tls } = this.#cluster;
    const read = (path: string) => Deno.readTextFileSync(path);
    // Opens a new connection for each request: the program at an address changes from the daemon to etcd. And
    // etcd takes HTTP/2 over TLS there for gRPC.
    const way = { poolMaxIdlePerHost: 0, http2: false };
    return Deno.createHttpClient(
      tls ? { ...way, caCerts: [read(tls.ca)], cert: read(tls.cert), key: read(tls.key) } : way,
    );
  }
}
