/**
 * One daemon's role among those that share a store. An {@link Election}
 * decides the role. See `docs/internals/design/journal.md`.
 *
 * ```text
 *   STANDBY ──▶ RESTORING ──▶ ACTIVE
 *      ▲────────────┴───────────┘      [fenced, store unreachable, handover]
 * ```
 *
 * - STANDBY: polls the store, and forwards clients to the active daemon.
 * - RESTORING: has won a term and is reading the journal. New clients wait. A damaged journal ends it here.
 * - ACTIVE: runs a {@link Service}, which is discarded with the term.
 *
 * A second, idle service exists throughout. It serves health checks and metrics when this daemon is not
 * active, and reports "unavailable" in each client's own protocol when no daemon is. It also has the
 * connections of the {@link Proxies}, which therefore survive a change of role.
 *
 * @module
 */
import type { Transport, TransportEvents } from "../../client/typescript/transport/transport.ts";
import { ACTIVE_UNPROTECTED } from "../api/compat/original_proxied.ts";
import type { PeerAddress } from "../config/config.ts";
import type { Query } from "../history/entries.ts";
import type { QueryStandbys } from "../history/queries.ts";
import type { Listener } from "../net/listener.ts";
import type { Socket } from "../net/socket.ts";
import { type ClusterView, PROBE_TIMEOUT_MS } from "../observe/health_monitor.ts";
import type { DatabaseState, HostReport, ServerReport } from "../observe/health_report.ts";
import { type FastHost, Relief } from "../observe/host_condition.ts";
import { assert } from "../runtime/assert.ts";
import { type Log, Throttle, throttledLog } from "../runtime/log.ts";
import { randomString } from "../runtime/random_string.ts";
import { unavailable } from "../runtime/refusal.ts";
import { within } from "../runtime/within.ts";
import { Service, type ServiceContext, STOP_TIMEOUT_MS } from "../service.ts";
import type { EarlyRelease } from "../session/early_release.ts";
import {
  type ActiveDaemon,
  type ActiveState,
  type Candidate,
  type Election,
  LINK,
  linkMismatch,
  newDaemonId,
  type Term,
  TERM_BYTES,
} from "../store/election.ts";
import { JournalError } from "../store/journal/format.ts";
import { Store } from "../store/store.ts";
import { Forwarder, TUNNEL_DESCRIPTORS } from "./forwarder.ts";
import type { HostMonitor } from "./host_monitor.ts";
import { acceptPeer, listenAt, listenForPeers } from "./peer_port.ts";
import { Proxies } from "./proxy.ts";
import { forwardClient } from "./routing.ts";
import { Standbys } from "./standbys.ts";
import { TakeoverBackoff } from "./takeover_backoff.ts";
import type { PortKind } from "./wire.ts";

const PEER_KEY_BYTES = 24;
/** How often a standby polls the store while the active daemon is serving. */
const POLL_MS = 250;
/** How long a daemon may take at startup to find its role, before it reports that it has started. */
const SETTLE_MS = 3_000;
/** Connections are closed this early, as a fraction of `validFor`, to allow for drift and delivery. */
const STEP_DOWN_FRACTION = 0.9;
/** How long a stopping standby waits for the responses to forwarded HTTP requests, and to its proxies. */
const RESPONSE_WAIT_MS = 1_000;
/** An ordinary handover takes less. */
const STAYING_NOTICE_MS = 3_000;
/** How long a slow daemon leaves a takeover to the others. It is limited, because none may be fast. */
const DEFER_MS = 2_000;
/** How often the active daemon tells its {@link TakeoverBackoff} that it is serving. */
const SERVING_CHECK_MS = 1_000;

const ACTIVE_SILENT = "the active server is not responding.";

/** Returns how long a cluster's clients stay connected while their locks cannot be confirmed. */
export function stepDownMsOf(validityMs: number): number {
  return STEP_DOWN_FRACTION * validityMs;
}

/** Options of {@link ClusterNode}. */
export interface NodeOptions {
  /** The node closes it when it stops. */
  readonly election: Election;
  /** This process's id, if the election already has one. */
  readonly id?: string;
  /** Where standbys connect while this daemon is active. */
  readonly peer: PeerAddress;
  readonly tls?: NonNullable<ActiveDaemon["tls"]> & { readonly key: string } | undefined;
  /** Checks the database for the health report. */
  readonly readDatabase?: (() => Promise<DatabaseState>) | undefined;
  /** Measures this host. The node runs it, and the election disposes of it. */
  readonly monitor?: Pick<HostMonitor, "speed" | "stalledPeers" | "run" | "moveLeader"> | undefined;
  /** If set, this daemon serves no standby. This is called when one joins, and must stop the daemon. */
  readonly handOver?: (() => void) | undefined;
}

/** This daemon's own term, and the standbys that follow it. */
interface OwnTerm {
  readonly term: Term;
  readonly standbys: Standbys;
}

/** See the diagram above. A standby has a forwarder while it knows of an active daemon. */
type Role =
  | { readonly name: "standby"; readonly forwarder?: Forwarder }
  | { readonly name: "restoring" } & OwnTerm
  | { readonly name: "active"; readonly service: Service } & OwnTerm;

const NEXT_ROLES: Readonly<Record<Role["name"], readonly Role["name"][]>> = {
  standby: ["standby", "restoring"],
  restoring: ["active", "standby"],
  active: ["standby"],
};

export class ClusterNode {
  readonly #context: ServiceContext;
  readonly #options: NodeOptions;
  readonly #log: Log;
  readonly #resources = new DisposableStack();
  /** Unfinished background work, which {@link stop} waits for. */
  readonly #tasks = new Set<Promise<unknown>>();
  /** Called whenever the role or the active daemon's status changes. */
  readonly #observers = new Set<() => void>();
  readonly #listener: Listener;
  /** What this daemon publishes when it takes over. */
  readonly #identity: Omit<ActiveDaemon, "term" | "key">;
  readonly #id: string;
  readonly #proxies: Proxies;
  readonly #backoff = new TakeoverBackoff();
  readonly #relief = new Relief();
  /** The releases that this daemon has answered in a term that has ended, until a later term has them. */
  readonly #owedReleases: EarlyRelease[] = [];
  #idle!: Service;
  #role: Role = { name: "standby" };
  /** Why the last poll failed, if it did. */
  #pollFailure: string | undefined;
  /** When a poll last succeeded. */
  #polledMs = -Infinity;
  /** When this daemon last knew of an active one, including itself. */
  #sawActiveMs = -Infinity;
  #drainEndsMs: number | undefined;
  #isStopping = false;
  /** The peer key of this daemon's last term. */
  #lastKey: string | undefined;

  private constructor(context: ServiceContext, options: NodeOptions) {
    const { config, serverName: name, log } = this.#context = context;
    const { peer, peer: { host }, tls } = this.#options = options;
    this.#id = options.id ?? newDaemonId();
    this.#listener = listenForPeers(peer, tls);
    // A peer on this host that stops reading is blocked, not gone. If the kernel dropped its connection, the
    // daemon would take that for its exit, and free locks that it still relies on [P-160].
    context.tunePort(this.#listener.addr.port, { keepsStalledPeers: this.#isLocal });
    const published = tls && { certificate: tls.certificate, hostname: tls.hostname };
    const hasAccessKeys = config.accessKeys !== null;
    const validityMs = context.limits.clusterValidityMs;
    const settings = { hasAccessKeys, hasApiKey: config.apiKey !== null, validityMs };
    this.#identity = { ...LINK, name, host, port: this.#listener.addr.port, tls: published, ...settings };
    this.#log = throttledLog(log, this.#resources.use(new Throttle()));
    this.#proxies = new Proxies({
      daemon: this.#id,
      hasAccessKeys,
      clock: context.clock,
      validForMs: this.#isLocal ? Infinity : stepDownMsOf(validityMs),
      validityMs,
      connect: (peer, events) => this.#connectProxy(peer, events),
      unavailable: () => {
        const outage = this.#role.name === "active" ? this.#role.term.outage : this.#outage;
        return unavailable(outage ?? ACTIVE_SILENT);
      },
      batch: (work) => this.#idle.connections.batch(work),
      onEmpty: () => this.#notify(),
    });
  }

  /**
   * Joins the other daemons, and resolves once this one can serve or has found that it cannot yet. Rejects
   * with an error of the election or of a local journal, or with an OS error for the peer port.
   */
  static async start(context: ServiceContext, options: NodeOptions): Promise<ClusterNode> {
    const node = new ClusterNode(context, options);
    node.#idle = await node.#openIdleService();
    node.#acceptStandbys(node.#listener);
    if (options.monitor) node.#background(options.monitor.run(() => node.#relieve()));
    const running = node.#run();
    try {
      await Promise.race([running, node.#settle()]);
    } catch (error) {
      await node.stop(() => {});
      throw error;
    }
    node.#background(running);
    return node;
  }

  #become(role: Role): void {
    const { name } = this.#role;
    assert(NEXT_ROLES[name].includes(role.name), `a daemon does not go from ${name} to ${role.name}`);
    this.#role = role;
  }

  /** Undefined on a standby. */
  get #own(): OwnTerm | undefined {
    return this.#role.name === "standby" ? undefined : this.#role;
  }

  get #activeService(): Service | undefined {
    return this.#role.name === "active" ? this.#role.service : undefined;
  }

  get #forwarder(): Forwarder | undefined {
    return this.#role.name === "standby" ? this.#role.forwarder : undefined;
  }

  /** Whether the kernel decides the role. It needs no timeouts, because it knows when a daemon has exited. */
  get #isLocal(): boolean {
    return this.#options.election.guarantee === "local";
  }

  /** Whether this daemon is active and no standby could take over. In a cluster, that is never certain. */
  get #isAlone(): boolean {
    return this.#isLocal && this.#own?.standbys.hasSuccessor === false;
  }

  #acceptStandbys(listener: Listener): void {
    const { connections } = this.#idle;
    const host = {
      connections,
      election: this.#options.election,
      log: this.#log,
      standbys: () => this.#own?.standbys,
    };
    this.#background(listener.serve(connections, (socket) => acceptPeer(socket, host)));
  }

  async #settle(): Promise<void> {
    // A local restore depends on no other process, so startup waits for its outcome.
    do await this.#until(() => this.#isSettled, SETTLE_MS); while (
      this.#isLocal && this.#own && !this.#isSettled
    );
  }

  /** Whether startup is over: this daemon can serve clients, or knows why it cannot. */
  get #isSettled(): boolean {
    return this.#isStopping || this.canServe || this.#pollFailure !== undefined ||
      !!this.#own?.standbys.damage;
  }

  /** Whether this daemon has restored the lock table, or can forward to a daemon that has. */
  get canServe(): boolean {
    return this.#role.name === "active" || this.#forwarder?.status?.isServing === true;
  }

  /**
   * Set if forwarding would let in clients that this daemon would refuse. The active daemon authenticates.
   */
  get #missingProtection(): string | undefined {
    const [own, active] = [this.#identity, this.#forwarder?.active];
    if (own.hasAccessKeys && !active?.hasAccessKeys) return ACTIVE_UNPROTECTED;
    if (own.hasApiKey && !active?.hasApiKey) return "the active server has no --api-key, but this one has.";
    return undefined;
  }

  get isActive(): boolean {
    return this.#role.name !== "standby";
  }

  /** The service that currently serves this daemon's own health checks. */
  get service(): Service {
    return this.#activeService ?? this.#idle;
  }

  /** The service that accounts for this daemon's listeners. */
  get idle(): Service {
    return this.#idle;
  }

  /** Serves or forwards a client until its connection is closed. Never rejects. */
  async serve(kind: PortKind, accepted: Socket): Promise<void> {
    if (this.#role.name === "active") return await this.#role.service.serve(kind, accepted);
    const local = await forwardClient(kind, accepted, {
      connections: this.#idle.connections,
      clock: this.#context.clock,
      findForwarder: async (timeoutMs) => {
        await this.#until(() => this.canServe || this.#isStopping, timeoutMs);
        const mayForward = this.#forwarder?.status?.isServing && !this.#isStopping &&
          !this.#missingProtection;
        return mayForward ? this.#forwarder : undefined;
      },
    });
    if (local) await this.service.serve(kind, local);
  }

  #connectProxy(peer: string, events: TransportEvents): Transport | undefined {
    if (!this.canServe) return undefined;
    // The active daemon frees the locks of a proxy whose daemon it does not see running.
    const isAnnounced = this.#options.election.announce?.(this.#id) ?? true;
    if (!isAnnounced) return undefined;
    return this.#activeService?.joinProxy(peer, events) ?? this.#forwarder?.connectProxy(peer, events);
  }

  /** Resolves once the clients that cannot move to another daemon have finished, or after the timeout. */
  async drain(): Promise<void> {
    const { clock, limits: { drainTimeoutMs } } = this.#context;
    this.#drainEndsMs ??= clock.now() + drainTimeoutMs;
    this.#proxies.drain();
    if (this.#role.name === "active") await this.#role.service.drain();
    else await this.#drainStandby(this.#drainEndsMs);
    await this.#until(() => this.#isStopping || this.#proxies.isEmpty, this.#drainEndsMs - clock.now());
    await this.#awaitSuccessor(this.#drainEndsMs);
  }

  /**
   * Stays until a failover of the database no longer depends on this daemon. If one is in progress, this
   * daemon first finishes it in a new term.
   */
  async #awaitSuccessor(endsMs: number): Promise<void> {
    const [{ election }, { clock, log }] = [this.#options, this.#context];
    const mustStay = () => election.mustStay === true && !this.#isStopping && !this.#own?.standbys.damage;
    const finding = "This server waits for the database before it exits, because a failover would end all " +
      "locks without it. Do not kill it, unless the database is meant to stay down.";
    const timer = setTimeout(() => log.warn("server.staying", { finding }), STAYING_NOTICE_MS);
    while (mustStay() && clock.now() < endsMs) {
      if (this.#role.name === "active") await this.#tryToYield(this.#role, endsMs);
      await this.#until(() => !mustStay(), election.eagerPollMs);
    }
    clearTimeout(timer);
    if (mustStay()) {
      log.warn("server.stop_incomplete", { finding: "--drain-timeout has passed without a handover." });
    }
  }

  /** Does nothing during an outage, in which the clients are better off staying connected. */
  async #tryToYield(role: Role & { name: "active" }, endsMs: number): Promise<void> {
    const { service, term } = role;
    const leftMs = () => endsMs - this.#context.clock.now();
    const outage = await service.gate.confirmed(Math.min(leftMs(), RESPONSE_WAIT_MS));
    if (outage || this.#isStopping || this.#role !== role) return;
    const finished = service.finish();
    await within(term.yield?.() ?? term.release(), leftMs());
    await finished;
  }

  async #drainStandby(endsMs: number): Promise<void> {
    const forwarder = this.#forwarder;
    await this.#idle.drain();
    forwarder?.report();
    const isDrained = () =>
      this.#isStopping || this.#forwarder !== forwarder || !forwarder?.connectionCount ||
      !!forwarder.status?.isDrained;
    await this.#until(isDrained, endsMs - this.#context.clock.now());
  }

  /** Hands over if this daemon is active, and frees everything. `closePorts` stops the client listeners. */
  async stop(closePorts: () => void): Promise<void> {
    this.#isStopping = true;
    this.#notify();
    this.#proxies.disconnect();
    if (!this.#proxies.isEmpty) await this.#until(() => this.#proxies.isEmpty, RESPONSE_WAIT_MS);
    this.#proxies.close();
    const term = this.#own?.term;
    const finished = this.#activeService?.finish();
    if (!term && this.#options.election.leave) await this.#options.election.leave();
    // No more output is confirmed after the handover, but a standby's clients must not wait for a slow
    // reader.
    if (this.#isAlone) await finished;
    const end = term && await within(term.release(), STOP_TIMEOUT_MS);
    if (term && end === undefined) {
      this.#context.log.warn("server.stop_incomplete", { waitedMs: STOP_TIMEOUT_MS });
      term.close();
    }
    await finished;
    closePorts();
    this.#listener.close();
    this.#options.election.close();
    await within(
      Promise.all([this.#forwarder?.responded(), this.#idle.connections.flushed()]),
      RESPONSE_WAIT_MS,
    );
    await this.#forwarder?.close();
    await this.#idle.close();
    this.#idle.connections.limiter.evictIdle();
    while (this.#tasks.size > 0) await Promise.all(this.#tasks);
    this.#resources.dispose();
  }

  async #run(): Promise<void> {
    while (!this.#isStopping) {
      const daemon = { ...this.#identity, term: randomString(TERM_BYTES), key: randomString(PEER_KEY_BYTES) };
      const term = await this.#standBy(daemon);
      if (term && !this.#isStopping) await this.#runTerm(term, daemon);
      else term?.close();
    }
  }

  /** Follows the active daemons until this one has won a term, or stops. */
  async #standBy(daemon: ActiveDaemon): Promise<Term | undefined> {
    const { election } = this.#options;
    const { clock } = this.#context;
    const isDeferring = () => this.#isSlow && clock.now() < this.#sawActiveMs + DEFER_MS;
    const isStaying = () => this.#drainEndsMs === undefined || election.mustStay === true;
    const isEligible = () => isStaying() && !this.#isStopping && !isDeferring();
    const candidate: Candidate = {
      daemon,
      get isEligible() {
        return isEligible();
      },
      delayFactor: () => this.#backoff.factor,
      follow: (active) => {
        this.#polledMs = clock.now();
        const mismatch = this.#pollFailure = active && linkMismatch(active);
        // The store may still name this daemon's own last term, which nobody serves any more.
        this.#follow(mismatch || active?.key === this.#lastKey ? undefined : active);
        if (!mismatch) return this.#activeState;
        this.#log.warn("cluster.version_mismatch", { finding: mismatch });
        // The store shows when that daemon has stopped.
        return "silent";
      },
      onOutage: (reason) => {
        this.#pollFailure = reason;
        this.#notify();
      },
    };
    while (!this.#isStopping) {
      const term = await election.poll(candidate);
      if (term) return term;
      const wasServing = this.canServe;
      await this.#until(
        () => this.#isStopping || (wasServing && !this.canServe),
        wasServing ? POLL_MS : election.eagerPollMs,
      );
    }
    return undefined;
  }

  get #isSlow(): boolean {
    return this.#options.monitor?.speed.state === "slow";
  }

  /** Another daemon's host that is fast, while this one is slow. */
  get #fasterHost(): FastHost | undefined {
    if (this.#isStopping || !this.#isSlow) return undefined;
    return this.#own?.standbys.fastHost ?? this.#forwarder?.status?.fastHost;
  }

  /** Gives up etcd's leadership and the term if this host is slow and another one is not [P-161]. */
  async #relieve(): Promise<void> {
    const faster = this.#fasterHost;
    const isDue = this.#relief.add(faster !== undefined);
    if (!faster || !isDue) return;
    // The leadership moves first, because a takeover needs several writes.
    await this.#options.monitor?.moveLeader(faster.member);
    if (this.#fasterHost && this.#role.name === "active") await this.#role.term.release();
  }

  get #activeState(): ActiveState {
    // There is no forwarder if the last term was released, or was this daemon's own.
    if (!this.#forwarder || this.#forwarder.isGone) return "gone";
    const { status } = this.#forwarder;
    if (!status) return "silent";
    return status.isConfirmed ? "confirmed" : "unconfirmed";
  }

  /** Links this standby to the daemon of the current term. */
  #follow(active: ActiveDaemon | undefined): void {
    const { clock, serverName: name, log, limits } = this.#context;
    if (this.#forwarder?.active.term === active?.term || this.#isStopping) return;
    // Connections of an earlier term must end, because their clients may believe that they hold locks.
    this.#unfollow();
    if (!active) return;
    log.info("cluster.standby", { active: active.name, term: active.term });
    this.#backoff.onTerm();
    const forwarder = new Forwarder({
      active,
      hasOwnAddress: active.host === this.#identity.host && active.port === this.#identity.port,
      isStoreDown: () => this.#pollFailure !== undefined,
      name,
      daemon: this.#id,
      clock,
      log: this.#log,
      descriptors: this.#context.descriptors,
      methods: {
        history: (query: Query) => this.#context.history?.query(query),
        health: () => this.#describeStandby(),
      },
      silenceMsMax: this.#isLocal ? Infinity : stepDownMsOf(active.validityMs ?? limits.clusterValidityMs),
      drainsInMs: () => this.#drainEndsMs && Math.max(0, this.#drainEndsMs - clock.now()),
      speed: () => this.#options.monitor?.speed,
      releases: this.#owedReleases,
      onChange: () => {
        const status = this.#forwarder?.status;
        if (status) this.#sawActiveMs = clock.now();
        if (status?.isServing && status.isConfirmed) this.#backoff.onServing(clock.now());
        if (status?.mustDrain && this.#drainEndsMs === undefined) this.#context.requestDrain();
        this.#proxies.tick();
        this.#notify();
      },
    });
    this.#become({ name: "standby", forwarder });
  }

  #unfollow(): void {
    assert(this.#role.name === "standby", "only a standby follows another daemon, or wins a term");
    if (this.#role.forwarder) this.#background(this.#role.forwarder.close());
    this.#become({ name: "standby" });
    this.#notify();
  }

  /** Serves as the active daemon until the term ends. Rejects if the daemon must exit. */
  async #runTerm(term: Term, { key, term: id }: ActiveDaemon): Promise<void> {
    const { clock, log, limits } = this.#context;
    this.#unfollow();
    this.#lastKey = key;
    this.#pollFailure = undefined;
    // A local standby that is frozen still has its clients, who have been promised no time limit.
    const silenceMsMax = this.#isLocal ? Infinity : limits.clusterValidityMs;
    const { handOver, monitor } = this.#options;
    const speed = () => monitor?.speed;
    const standbys = new Standbys({ key, term, clock, log: this.#log, silenceMsMax, speed, handOver });
    this.#become({ name: "restoring", term, standbys });
    const listener = listenAt(term.socket, this.#log);
    if (listener) this.#acceptStandbys(listener);
    const ending = new AbortController();
    const restoring = this.#restore(id, ending.signal);
    let service: Service | undefined;
    this.#backoff.onTerm();
    const watch = setInterval(() => {
      if (this.#activeService && term.isConfirmed) this.#backoff.onServing(clock.now());
    }, SERVING_CHECK_MS);
    try {
      const reason = await Promise.race([term.ended, restoring.then(() => term.ended)]);
      if (reason === "fenced") this.#backoff.onDeposed();
      if (reason === "released") log.info("cluster.handed_over", { term: id });
      else if (!this.#isStopping) log.warn("cluster.stepped_down", { term: id, reason });
    } finally {
      clearInterval(watch);
      term.close();
      this.#sawActiveMs = clock.now();
      service = this.#activeService;
      this.#become({ name: "standby" });
      ending.abort();
      service?.fence();
      for (const release of service?.unconfirmedReleases ?? []) this.#owedReleases.push(release);
      listener?.close();
      standbys.close();
    }
    assert(!term.isConfirmed && service?.gate.isClosed !== false, "an ended term confirms no output");
    this.#notify();
    this.#background(restoring.then(async () => {
      await service?.finish();
      await service?.close();
    }));
  }

  /** Builds the term's service from the journal. `signal` is aborted when the term ends. */
  async #restore(id: string, signal: AbortSignal): Promise<void> {
    const { clock, log } = this.#context;
    assert(this.#role.name === "restoring", "a term is restored once");
    const { term, standbys } = this.#role;
    const sinceMs = clock.now();
    try {
      const queryStandbys: QueryStandbys = (query, timeoutMs) => standbys.call("history", query, timeoutMs);
      const view = { queryStandbys, cluster: this.#viewThrough(standbys) };
      const options = { ...view, signal, daemonId: this.#id, releases: this.#owedReleases };
      const service = await Service.restore(this.#context, term, options);
      if (signal.aborted || this.#isStopping) return await service.close();
      term.serve(service);
      this.#become({ name: "active", term, standbys, service });
      service.repeatReleases(this.#owedReleases.splice(0));
      standbys.serve(service);
      this.#proxies.tick();
      const restoreMs = Math.round(clock.now() - sinceMs);
      log.info("cluster.active", { term: id, locks: service.lockCount, restoreMs });
    } catch (error) {
      if (error === signal.reason) return;
      // A local daemon exits, because `repair` needs the directory to itself.
      if (!(error instanceof JournalError) || this.#isLocal) throw error;
      // Keep the term, so that no other daemon tries, and managed etcd stays up for the repair.
      standbys.damage = error.message;
      log.error(error.event, { finding: error.message });
    }
    this.#notify();
  }

  #viewThrough(standbys: Standbys): ClusterView {
    return {
      role: "active",
      hostCount: this.#context.config.etcdManaged?.length,
      standbys: () => reportsOf(standbys),
      host: () => this.#describeHost(),
      readDatabase: this.#options.readDatabase,
    };
  }

  /** A standby that cannot reach the store still forwards its clients, but could not take over. */
  #describeStandby(): ServerReport {
    const { clock, limits } = this.#context;
    const server = this.#idle.describeServer();
    // Polls have a short timeout, so single ones fail on every standby when another host slows etcd down.
    const isCutOff = clock.now() > this.#polledMs + limits.storeCallMs;
    const error = server.error ?? (isCutOff ? this.#pollFailure : undefined);
    return { ...server, error, ...this.#describeHost() };
  }

  #describeHost(): HostReport {
    const { speed, stalledPeers } = this.#options.monitor ?? {};
    return { speed, stalledPeers };
  }

  async #openIdleService(): Promise<Service> {
    const { clock, limits } = this.#context;
    const outage = () => this.#outage;
    const replication = {
      wake() {},
      get outage() {
        return outage();
      },
    };
    const service = await Service.open({ ...this.#context, history: undefined }, (parts) => ({
      store: new Store({
        ...parts,
        clock,
        limits,
        standby: { guarantee: this.#options.election.guarantee, outage },
      }),
      keySecret: new Uint8Array(),
      replication,
      cluster: { role: "standby", outage: () => this.#role.name === "active" ? undefined : outage() },
      createProxy: (channel, upgrade) => this.#proxies.create(channel, upgrade),
      forwardedCount: () => this.#forwarder?.connectionCount ?? 0,
    }));
    service.fence();
    return service;
  }

  /** Why this daemon's clients cannot be served, unless it is active. */
  get #outage(): string | undefined {
    if (this.#own) return this.#own.standbys.damage ?? "a failover is in progress.";
    const status = this.#forwarder?.status;
    if (status && this.#missingProtection) return this.#missingProtection;
    if (status?.outage !== undefined) return status.outage;
    if (status?.isServing) return this.#context.descriptors.forwardingRefusal(TUNNEL_DESCRIPTORS);
    if (status) return "a failover is in progress.";
    if (this.#pollFailure !== undefined) return this.#pollFailure;
    return this.#forwarder ? ACTIVE_SILENT : "no server is active.";
  }

  /** Resolves when `isDone` holds after a change, or after `timeoutMs`. */
  async #until(isDone: () => boolean, timeoutMs: number): Promise<void> {
    if (isDone()) return;
    const { promise, resolve } = Promise.withResolvers<void>();
    const check = () => isDone() && resolve();
    this.#observers.add(check);
    await within(promise, timeoutMs);
    this.#observers.delete(check);
  }

  #notify(): void {
    for (const check of this.#observers) check();
  }

  #background(work: Promise<unknown>): void {
    const task: Promise<unknown> = work.catch(this.#context.onBroken).finally(() => this.#tasks.delete(task));
    this.#tasks.add(task);
  }
}

/** Asks the standbys for their health. One that is too slow to respond is known from its link. */
async function reportsOf(standbys: Standbys): Promise<ServerReport[]> {
  const reports = await standbys.call<ServerReport>("health", null, PROBE_TIMEOUT_MS);
  for (const { name, speed } of standbys.hosts) {
    const isMissing = !reports.some((report) => report.name === name);
    if (isMissing && speed?.state === "slow") reports.push({ name, role: "standby", speed });
  }
  return reports;
}
