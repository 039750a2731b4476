/**
 * Supervises a daemon's etcd member: bootstraps or joins a cluster, restarts etcd when it exits or its
 * connections have stalled, and stops it after the daemon has shut down.
 *
 * ```text
 *   start ──▶ STARTING ──▶ RUNNING ──▶ BACKOFF ──▶ STARTING        [supervise]
 *                 │            │ [stop]     │ [stop]
 *                 ▼            ▼            ▼
 *               throws      STOPPED ◀───────┘
 * ```
 *
 * The states are the steps of one loop. A disk can be lost at any time, so every start inspects the data
 * directory again.
 *
 * @module
 */
import { once } from "node:events";
import { createServer, type IncomingMessage, type RequestListener } from "node:http";
import { createServer as createHttpsServer } from "node:https";
import type { Duplex } from "node:stream";
import { setTimeout as sleep } from "node:timers/promises";
import { bindAddress } from "../../net/dual_stack.ts";
import { assert } from "../../runtime/assert.ts";
import type { Log } from "../../runtime/log.ts";
import { isRefused, isSystemError } from "../../runtime/system_error.ts";
import { within } from "../../runtime/within.ts";
import type { MemberHealth } from "../../store/etcd/member_status.ts";
import { KvFault } from "../../store/kv/driver.ts";
import type { ClusterMember, Membership } from "../../store/etcd/grpc_calls.ts";
import { getFromMember, lookUpMembers, type TlsCredentials } from "../../store/etcd/member_socket.ts";
import { checkPorts, EtcdProcess, type ExitStatus, type MemberDirectory } from "./etcd_process.ts";
import { Markers } from "./markers.ts";
import {
  bootstrapMembers,
  hostName,
  type InitialMember,
  listenHost,
  type ManagedCluster,
  memberArguments,
  MemberError,
  type MemberHost,
  otherHosts,
  peerUrl,
  type StartPlan,
} from "../../config/managed_cluster.ts";

/**
 * Attempts for the first start, and the delay between them. A start can fail because the other members do not
 * all know yet that this member was added.
 */
const STARTS_MAX = 3;
const BACKOFF_MS = 1_000;
/** Maximum backoff before a restart. */
const BACKOFF_MS_MAX = 5_000;
/** Uptime after which the backoff is reset. */
const STABLE_MS = 30_000;
/**
 * How long startup waits for the member to have a leader. The daemon then starts anyway, as there may be no
 * quorum yet.
 */
const STARTUP_TIMEOUT_MS = 10_000;
const POLL_MS = 100;
const RECOVERY_POLL_MS = 1_000;
const STALL_POLL_MS = 500;
/** How long a member may lack a leader before its connections are suspected. An election takes up to 2 s. */
const LEADERLESS_MS_MAX = 3_000;
/** The same for a process that has never had a leader, and so has probably never been connected. */
const NEVER_LED_MS_MAX = 30_000;

/** The dependencies of a {@link Member}. */
export interface MemberDependencies {
  readonly directory: MemberDirectory;
  readonly peers: Peers;
  /** Changes cluster membership through the other members. */
  readonly membership: Membership;
  /** The same, but tries this member first, so that a restart does not wait for a member that is down. */
  readonly ownMembership: Membership;
  /** Runs a requested recovery, if any. Called before the first start. */
  readonly recover: () => Promise<void>;
  /** Returns the status of this member. */
  readonly status: () => Promise<MemberHealth | undefined>;
  readonly log: Log;
  /** Called with internal errors. */
  readonly onBroken: (error: unknown) => void;
}

/** Runs a member until {@link stop}. */
export class Member {
  readonly #cluster: ManagedCluster;
  readonly #dependencies: MemberDependencies;
  readonly #markers: Markers;
  readonly #stopping = new AbortController();
  #process: EtcdProcess | undefined;
  #supervision = Promise.resolve();
  /** Resolves once the current process votes or has exited. */
  #promotion = Promise.resolve();
  /** Wait reasons logged since the last start. A set, because errors from different members alternate. */
  readonly #waitedFor = new Set<string>();

  private constructor(cluster: ManagedCluster, dependencies: MemberDependencies) {
    this.#cluster = cluster;
    this.#dependencies = dependencies;
    this.#markers = new Markers(cluster);
  }

  /**
   * Starts the member and waits until it is serving or lacks only a quorum. Throws a {@link MemberError} if
   * it cannot start.
   */
  static async start(cluster: ManagedCluster, dependencies: MemberDependencies): Promise<Member> {
    const member = new Member(cluster, dependencies);
    // Kill etcd on every exit path. Only killing the daemon leaves an orphan.
    globalThis.addEventListener("unload", () => member.#process?.kill());
    try {
      const orphan = await dependencies.directory.stopOrphan();
      if (orphan !== undefined) dependencies.log.warn("etcd.orphan_stopped", { pid: orphan });
      // A query that timed out during a lookup would pass the checks of this host and its cluster.
      await lookUpMembers(cluster.hosts.map((host) => peerUrl(cluster, host)));
      await dependencies.recover();
      const first = await member.#startFirst();
      await member.#checkCluster();
      member.#supervision = member.#supervise(first).catch(dependencies.onBroken);
      return member;
    } catch (error) {
      await member.stop();
      throw error;
    }
  }

  /** Lets `distrilock cluster bootstrap` and `recover` return, once the daemon can serve clients. */
  async reportWhenServing(canServe: () => boolean): Promise<void> {
    while (!canServe()) await sleep(POLL_MS, undefined, { ref: false });
    this.#markers.remove("starting");
  }

  /** Resolves once an operator has requested a recovery, which requires a restart of the daemon. */
  async untilRecoveryRequested(): Promise<void> {
    const isRequested = () => {
      try {
        return this.#markers.has("recover");
      } catch (error) {
        // A failing disk is reported when etcd exits.
        if (!isEnvironmentError(error)) throw error;
        return false;
      }
    };
    while (!isRequested()) await sleep(RECOVERY_POLL_MS, undefined, { ref: false });
  }

  async stop(): Promise<void> {
    this.#stopping.abort();
    const exit = await this.#process?.stop();
    await this.#supervision;
    assert(this.#process?.hasExited !== false, "a stopped member has not restarted etcd");
    if (exit) this.#dependencies.log.info("etcd.stopped", { code: exit.code, signal: exit.signal });
  }

  async #startFirst(): Promise<EtcdProcess> {
    for (let starts = 1;; starts++) {
      const process = await this.#spawn();
      const exit = await this.#awaitStartup(process);
      if (!exit) return process;
      if (process.wasRemoved) this.#markers.write("removed");
      this.#checkNotRemoved();
      if (starts === STARTS_MAX) {
        throw new MemberError(`Cannot run etcd: ${describeExit(exit)}.${this.#advice()}`);
      }
      await this.#sleep(BACKOFF_MS);
    }
  }

  async #supervise(first: EtcdProcess): Promise<void> {
    const { log } = this.#dependencies;
    let process: EtcdProcess | undefined = first;
    for (
      let backoffMs = BACKOFF_MS;
      !this.#stopping.signal.aborted;
      backoffMs = Math.min(2 * backoffMs, BACKOFF_MS_MAX)
    ) {
      const sinceMs = performance.now();
      const wasStalled = process && await this.#killIfStalled(process);
      const exit = await process?.exited;
      if (this.#stopping.signal.aborted) return;
      if (performance.now() - sinceMs > STABLE_MS) backoffMs = BACKOFF_MS;
      if (exit && !wasStalled) log.error("etcd.exited", { ...exit, retryInMs: backoffMs });
      try {
        if (process?.wasRemoved) this.#markers.write("removed");
        if (!wasStalled) await this.#sleep(backoffMs);
        process = await this.#spawn();
      } catch (error) {
        if (this.#stopping.signal.aborted) return;
        if (!isEnvironmentError(error)) throw error;
        log.error("etcd.exited", { error, retryInMs: backoffMs });
        process = undefined;
      }
    }
  }

  /**
   * Watches a process until it exits, and kills it if packet loss has left it without a leader. Resolves to
   * whether it did.
   *
   * etcd keeps its connections to the other members through any packet loss. Each then stays stalled until
   * its next TCP retransmission, so an interruption of 15 s would last for 26 s, and cost every holder its
   * lock. A new process keeps dialing, and connects as soon as the network is back.
   */
  async #killIfStalled(process: EtcdProcess): Promise<boolean> {
    const { status, log } = this.#dependencies;
    let sawLeaderMs = performance.now();
    let limitMs = NEVER_LED_MS_MAX;
    // Racing each poll against `process.exited` would leak memory, because a promise keeps its handlers
    // until it settles, and etcd runs for months.
    const exit = new AbortController();
    const onExit = () => exit.abort();
    process.exited.then(onExit, onExit);
    while (await sleep(STALL_POLL_MS, true, { signal: exit.signal }).catch(() => false)) {
      const health = await status();
      // A member that does not respond is starting or is short of resources. A restart would not help it.
      if (health?.hasLeader !== false) sawLeaderMs = performance.now();
      if (health?.hasLeader) limitMs = LEADERLESS_MS_MAX;
      const leaderlessMs = Math.round(performance.now() - sawLeaderMs);
      if (leaderlessMs < limitMs) continue;
      const unreachable = await this.#dependencies.peers.unreachable();
      if (unreachable.length === 0 || (await status())?.hasLeader !== false) continue;
      if (this.#stopping.signal.aborted || process.hasExited) break;
      log.warn("etcd.reconnecting", { leaderlessMs, unreachable });
      process.kill();
      return true;
    }
    return false;
  }

  async #spawn(): Promise<EtcdProcess> {
    const { directory, log } = this.#dependencies;
    assert(this.#process?.hasExited !== false, "a member runs one etcd process at a time");
    this.#checkNotRemoved();
    checkPorts(this.#cluster);
    await this.#checkSelf();
    const start = await this.#plan();
    this.#stopping.signal.throwIfAborted();
    this.#waitedFor.clear();
    const process = this.#process = new EtcdProcess(memberArguments(this.#cluster, start), log);
    try {
      directory.writePid(process.pid);
    } catch (error) {
      await process.stop();
      throw error;
    }
    log.info("etcd.started", { pid: process.pid, member: hostName(this.#cluster.self), state: start.state });
    this.#promotion = this.#promote(process).catch(this.#dependencies.onBroken);
    return process;
  }

  /**
   * Makes this member vote once it has caught up. A learner may have been restarted, so every start checks.
   */
  async #promote(process: EtcdProcess): Promise<void> {
    const { ownMembership: membership, status, log } = this.#dependencies;
    for (; !process.hasExited; await sleep(POLL_MS)) {
      const { hasLeader, memberId } = await status() ?? {};
      if (!hasLeader) continue;
      try {
        const member = (await membership.list()).find(({ id }) => id === memberId);
        if (!member) continue;
        if (member.isLearner) {
          await membership.promote(member.id);
          log.info("etcd.promoted");
        }
        return this.#markers.remove("learner");
      } catch (error) {
        if (!(error instanceof KvFault || isSystemError(error))) throw error;
        this.#logWaiting(`the cluster to confirm that this member votes: ${error.message}`);
        await sleep(JOIN_RETRY_MS);
      }
    }
  }

  /**
   * Throws if this member's data has ever been reported as removed. etcd forgets that when it exits, and a
   * majority of removed members would revive their old cluster as soon as the new one is out of reach.
   */
  #checkNotRemoved(): void {
    if (!this.#markers.has("removed")) return;
    const where = JSON.stringify(this.#cluster.directory);
    throw new MemberError(
      `Cannot run etcd: this server was removed from the cluster. To add it again, move the data in ${where} away, and run "distrilock cluster add".`,
    );
  }

  /** Chooses between restarting, bootstrapping and joining, from the data directory and the peers' state. */
  async #plan(): Promise<StartPlan> {
    const { directory, peers, membership } = this.#dependencies;
    const cluster = this.#cluster;
    const waiting = { onWait: (reason: string) => this.#logWaiting(reason), signal: this.#stopping.signal };
    const isRequested = () => cluster.bootstrap || this.#markers.has("bootstrap");
    if (!directory.hasHistory) directory.clear();
    const isNew = !directory.hasHistory && await mayBootstrap(cluster, { peers, isRequested, ...waiting });
    if (isNew) this.#markers.write("starting");
    // A request is valid once, or it would let empty disks form a new cluster years later.
    this.#markers.remove("bootstrap");
    if (isNew) return { state: "new", members: bootstrapMembers(cluster) };
    if (directory.hasHistory) return { state: "existing", members: bootstrapMembers(cluster) };
    this.#markers.write("learner");
    return { state: "existing", members: await join(cluster, { membership, ...waiting }) };
  }

  /**
   * Resolves to the exit status if etcd exits during startup. Resolves to undefined once etcd is serving and
   * votes, or has run for so long that it can only be waiting for a quorum or catching up.
   */
  async #awaitStartup(process: EtcdProcess): Promise<ExitStatus | undefined> {
    const isSettled = await within(this.#promotion.then(() => true), STARTUP_TIMEOUT_MS);
    if (process.hasExited) return await process.exited;
    if (!isSettled) this.#logWaiting("a majority of the members");
    return undefined;
  }

  /**
   * Throws if anything responds at this member's address. The local ports are free, so it must be another
   * host, whose member would be mistaken for our previous one and removed.
   */
  async #checkSelf(): Promise<void> {
    const { self } = this.#cluster;
    if (await this.#dependencies.peers.query(self) instanceof Error) return;
    const name = hostName(self);
    throw new MemberError(
      `Cannot run etcd: another host responds at ${name}. Set --etcd-self to this host's entry in --etcd-managed.`,
    );
  }

  /** Throws if a peer belongs to a different cluster, because both clusters would grant the same locks. */
  async #checkCluster(): Promise<void> {
    const { peers } = this.#dependencies;
    const { self, directory } = this.#cluster;
    const clusterOf = async (host: MemberHost) => {
      const state = await peers.query(host);
      return state instanceof Error ? undefined : state.clusterId;
    };
    const ours = await clusterOf(self);
    for (const host of otherHosts(this.#cluster)) {
      const theirs = await clusterOf(host);
      if (ours === undefined || theirs === undefined || theirs === ours) continue;
      const [where, name] = [JSON.stringify(directory), hostName(host)];
      throw new MemberError(
        `Cannot run etcd: the data in ${where} belongs to cluster ${ours}, but ${name} is in cluster ${theirs}. Move the data away to join that cluster.`,
      );
    }
  }

  /** Returns advice for the case that the cluster has moved on without this member's data. */
  #advice(): string {
    const where = JSON.stringify(this.#cluster.directory);
    return this.#dependencies.directory.hasHistory
      ? ` If the data in ${where} is outdated, move it away to join as a new member.`
      : "";
  }

  #sleep(ms: number): Promise<void> {
    return sleep(ms, undefined, { signal: this.#stopping.signal });
  }

  #logWaiting(reason: string): void {
    if (!this.#waitedFor.has(reason)) this.#dependencies.log.warn("etcd.waiting", { for: reason });
    this.#waitedFor.add(reason);
  }
}

function describeExit({ code, signal, output }: ExitStatus): string {
  return output || `it exited with ${signal ?? `code ${code}`}`;
}

/** Whether an error comes from the environment and may be temporary. Any other error is a bug. */
function isEnvironmentError(error: unknown): boolean {
  return error instanceof MemberError || isSystemError(error) ||
    Object.values(Deno.errors).some((kind) => error instanceof kind);
}

/** How often peers are polled before bootstrapping. */
const PEER_POLL_MS = 200;
/**
 * How many polls must show no client URLs before a peer is considered to have no history. A restarting member
 * also lists none for about 0.1 s, until it has replayed the start of its log.
 */
const STABLE_POLLS = 10;

/** Options of a wait for other members. */
export interface WaitOptions {
  /** Called with the reason of the wait, whenever that changes. */
  readonly onWait: (reason: string) => void;
  /** Aborts the wait. */
  readonly signal: AbortSignal;
}

/** How long a host keeps announcing after its decision, so that the others can poll it. */
const LINGER_MS = 1_000;

const NO_DATA_ADVICE =
  "data: no server has any. If this cluster has run before, mount its disks, because a new " +
  'cluster would grant held locks again. To create a new cluster, run "distrilock cluster bootstrap" on one server.';

export interface BootstrapOptions extends WaitOptions {
  readonly peers: Peers;
  /** Whether an operator has requested a new cluster on this host. */
  readonly isRequested: () => boolean;
}

/**
 * Resolves to true once no host has history and one has a request to bootstrap [P-166], or to false if a
 * cluster already exists. Throws a {@link MemberError} or the signal's abort reason.
 *
 * If the cluster has ever committed anything, a member without data must not bootstrap or vote as an initial
 * member, because it could contradict its own earlier votes. The hosts therefore wait for each other. Each
 * announces on its peer port that it has no history, until all others have done so or one reports a cluster.
 *
 * A host then keeps announcing until every other host has come as far. Hosts can reach each other at
 * different times, as while DNS caches have a pod's previous address. If the host with the request went
 * ahead, the others would never learn of the request, and its member would wait for them forever.
 */
export async function mayBootstrap(
  cluster: ManagedCluster,
  { peers, isRequested, onWait, signal }: BootstrapOptions,
): Promise<boolean> {
  const ours = bootstrapUrlsOf(cluster);
  /** For how many polls in a row each host's etcd has shown no history. */
  const polls = new Map<string, number>();
  /** Whether this host has seen the request, together with every other host. */
  let isReady = false;
  await using _announcement = await announceNoHistory(cluster, () => ({
    [BOOTSTRAP_HEADER]: ours,
    [REQUESTED_HEADER]: `${isRequested()}`,
    [READY_HEADER]: `${isReady}`,
  }));
  for (;; await sleep(PEER_POLL_MS, undefined, { signal })) {
    const states = await peers.queryOthers();
    const responses = [...states.values()].filter((state): state is PeerState => !(state instanceof Error));
    if (responses.some((state) => state.hasHistory)) return false;
    const isAllowed: boolean = isReady || isRequested() ||
      responses.some((state) => state.isBootstrapRequested);
    const silent: string[] = [];
    const behind: string[] = [];
    for (const [name, state] of states) {
      const isEtcd = !(state instanceof Error) && state.bootstrapUrls === undefined;
      polls.set(name, isEtcd ? (polls.get(name) ?? 0) + 1 : 0);
      if (state instanceof Error) silent.push(`${name} (${state.message})`);
      else if (isEtcd && polls.get(name)! < STABLE_POLLS) silent.push(`${name} (still starting)`);
      else if (!isEtcd && isAllowed && state.bootstrapUrls !== ours) {
        throw new MemberError(
          `Cannot bootstrap a cluster of ${ours}: ${name} is configured with ${state.bootstrapUrls}. Use the same --etcd-managed on all hosts.`,
        );
      } else if (!isEtcd && !state.isReadyToBootstrap) behind.push(name);
    }
    const wasReady = isReady;
    isReady ||= isAllowed && silent.length === 0;
    if (silent.length > 0) onWait(`${silent.sort().join(", ")}, because this server has no data`);
    else if (!isAllowed) onWait(NO_DATA_ADVICE);
    else if (behind.length === 0) break;
    else if (wasReady) onWait(`${behind.sort().join(", ")} to reach all other servers`);
  }
  if (cluster.hosts.length > 1) await sleep(LINGER_MS, undefined, { signal });
  return true;
}

function bootstrapUrlsOf(cluster: ManagedCluster): string {
  return bootstrapMembers(cluster).map((member) => member.peerUrl).sort().join(",");
}

/** Announces on the peer port that this member has no history, until disposed. */
async function announceNoHistory(
  cluster: ManagedCluster,
  headers: () => Record<string, string>,
): Promise<AsyncDisposable> {
  const { self, tls } = cluster;
  const respond: RequestListener = ({ url }, response) => {
    if (url === MEMBERS_PATH) response.writeHead(200, { ...headers(), connection: "close" }).end("[]");
    else response.writeHead(404).end();
  };
  // `Deno.serve` with TLS panics at a corrupt record.
  const files = tls && { cert: Deno.readTextFileSync(tls.cert), key: Deno.readTextFileSync(tls.key) };
  const server = files ? createHttpsServer(files, respond) : createServer(respond);
  // `closeAllConnections` would miss a connection whose TLS handshake has stalled.
  const sockets = new Set<Duplex>();
  server.on("connection", (socket) => sockets.add(socket.on("close", () => sockets.delete(socket))));
  await once(server.listen(self.port + 1, bindAddress(listenHost(self))), "listening");
  return {
    async [Symbol.asyncDispose]() {
      const closed = once(server.close(), "close");
      for (const socket of sockets) socket.destroy();
      await closed;
    },
  };
}

/** Delay between attempts to join. */
const JOIN_RETRY_MS = 500;

/**
 * Adds this member to an existing cluster as a learner [P-167], retrying until it succeeds or the signal
 * aborts. Resolves to all members.
 *
 * The cluster must have an entry for this host, from its previous member or from `distrilock cluster add`.
 * That entry is replaced, because a member that kept its identity but lost its data could contradict its own
 * earlier votes.
 */
export async function join(
  cluster: ManagedCluster,
  { membership, onWait, signal }: WaitOptions & { readonly membership: Membership },
): Promise<InitialMember[]> {
  const ours = peerUrl(cluster, cluster.self);
  let members: readonly ClusterMember[] = [];
  let isAdmitted = false;
  for (;;) {
    try {
      members = await membership.list();
      const former = members.find(({ peerUrls }) => peerUrls.includes(ours));
      isAdmitted ||= former !== undefined;
      if (former) await membership.remove(former.id);
      if (isAdmitted) {
        return (await membership.addLearner(ours)).flatMap((member) => initialMembers(cluster, member));
      }
      onWait(`an administrator to run "distrilock cluster add ${hostName(cluster.self)}"`);
    } catch (error) {
      if (!(error instanceof KvFault)) throw error;
      onWait(`the cluster to add this member: ${error.message}. ${adviceOn(error, cluster, members)}`);
    }
    await sleep(JOIN_RETRY_MS, undefined, { signal });
  }
}

function initialMembers(cluster: ManagedCluster, { id, name, peerUrls }: ClusterMember): InitialMember[] {
  const isOurs = peerUrls.includes(peerUrl(cluster, cluster.self));
  // A member that has not started yet has no name. Any unique one will do.
  const known = isOurs ? hostName(cluster.self) : name || `member-${id}`;
  return peerUrls.map((url) => ({ name: known, peerUrl: url }));
}

/** Returns advice for the operator on why joining is blocked. */
function adviceOn({ reason }: KvFault, cluster: ManagedCluster, members: readonly ClusterMember[]): string {
  if (reason === "denied") return "Joining requires an --etcd-user with the root role.";
  const expected = new Set(bootstrapMembers(cluster).map((member) => member.peerUrl));
  const unexpected = members.flatMap(({ peerUrls }) => peerUrls).filter((url) => !expected.has(url));
  if (unexpected.length > 0) {
    return `The cluster has members that are not in --etcd-managed: ${
      unexpected.join(", ")
    }. See "distrilock cluster remove".`;
  }
  return 'All other members must be up. Start any that are down. If they are gone, see "distrilock cluster --help".';
}

/**
 * The path on the peer port where etcd lists the members that it knows, even before it serves clients. A
 * daemon that is waiting to bootstrap responds there with an empty list.
 *
 * Source: etcd `server/etcdserver/api/etcdhttp/peer.go`. The response is a JSON array. A member has client
 * URLs once it has been part of a quorum. Before that, bootstrapping members have a name, whereas members
 * restored from a snapshot do not.
 */
export const MEMBERS_PATH = "/members";
/** Sent with the empty list. Contains the peer URLs that the daemon intends to bootstrap with. */
const BOOTSTRAP_HEADER = "distrilock-bootstrap";
/** Sent with the empty list. "true" if an operator has requested a new cluster on that host. */
const REQUESTED_HEADER = "distrilock-bootstrap-requested";
/** Sent with the empty list. "true" once that host knows of a request, and has seen that no host has data. */
const READY_HEADER = "distrilock-bootstrap-ready";
const CLUSTER_HEADER = "x-etcd-cluster-id";
const PEER_TIMEOUT_MS = 1_000;

/** The state of another host. */
export interface PeerState {
  /** Whether the peer's cluster has ever had a quorum, and so may have written data. */
  readonly hasHistory: boolean;
  readonly voterCount: number;
  /** Undefined if the peer has no cluster yet. */
  readonly clusterId: string | undefined;
  /** The peer URLs that the peer intends to bootstrap with. Undefined if it already has a cluster. */
  readonly bootstrapUrls: string | undefined;
  readonly isBootstrapRequested: boolean;
  readonly isReadyToBootstrap: boolean;
}

/** Reads the state of other hosts. */
export class Peers {
  readonly #cluster: ManagedCluster;

  constructor(cluster: ManagedCluster) {
    this.#cluster = cluster;
  }

  /** Queries all other hosts at once. The keys are their names. */
  async queryOthers(): Promise<Map<string, PeerState | Error>> {
    const queries = otherHosts(this.#cluster).map(async (host) =>
      [hostName(host), await this.query(host)] as const
    );
    return new Map(await Promise.all(queries));
  }

  /** Returns the names of the other hosts that are running with history. */
  async withHistory(): Promise<string[]> {
    const states = [...await this.queryOthers()];
    return states.filter(([, state]) => !(state instanceof Error) && state.hasHistory).map(([name]) => name);
  }

  /** Returns the names of the other hosts that neither respond nor refuse the connection. */
  async unreachable(): Promise<string[]> {
    const states = [...await this.queryOthers()];
    return states.filter(([, state]) => state instanceof Error && !isRefused(state)).map(([name]) => name);
  }

  /** Returns a host's state, or an error if there is no valid response. */
  async query(host: MemberHost): Promise<PeerState | Error> {
    const url = new URL(MEMBERS_PATH, peerUrl(this.#cluster, host));
    const options = { tls: () => this.#readCredentials(), callMs: PEER_TIMEOUT_MS };
    try {
      // Each query has its own connection, because the listener changes from the daemon to etcd.
      const { response, body } = await getFromMember(url, options);
      return peerStateOf(response, body);
    } catch (error) {
      // The caller retries if the host is down or slow, but retrying cannot fix a missing Deno permission.
      if (error instanceof Deno.errors.NotCapable || !(error instanceof Error)) throw error;
      return error;
    }
  }

  #readCredentials(): TlsCredentials {
    const { tls } = this.#cluster;
    const read = (path: string) => Deno.readTextFileSync(path);
    return tls ? { ca: read(tls.ca), cert: read(tls.cert), key: read(tls.key) } : {};
  }
}

/** Parses a response from {@link MEMBERS_PATH}. Throws if its body is not JSON. */
function peerStateOf({ statusCode, headers }: IncomingMessage, body: string): PeerState | Error {
  const members: unknown = statusCode === 200 && JSON.parse(body);
  if (!Array.isArray(members)) return new Error("the response is not from etcd or distrilock");
  return {
    hasHistory: members.some(({ name, clientURLs }) => !name || clientURLs?.length > 0),
    voterCount: members.filter(({ isLearner }) => !isLearner).length,
    clusterId: headers[CLUSTER_HEADER]?.toString(),
    bootstrapUrls: headers[BOOTSTRAP_HEADER]?.toString(),
    isBootstrapRequested: headers[REQUESTED_HEADER] === "true",
    isReadyToBootstrap: headers[READY_HEADER] === "true",
  };
}
