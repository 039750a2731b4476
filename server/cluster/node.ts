/**
 * One daemon's role in a cluster, and the routing of its clients. See
 * `docs/internals/design/0017-etcd-store.md`.
 *
 * ```text
 *   STANDBY ──▶ RESTORING ──▶ ACTIVE
 *      ▲────────────┴───────────┘      [fenced, etcd unreachable, handover]
 * ```
 *
 * - STANDBY: polls etcd, and forwards clients to the active daemon.
 * - RESTORING: has won a term and is reading the journal. New clients wait. A damaged journal ends it here.
 * - ACTIVE: runs a {@link Service}, which is discarded with the term.
 *
 * A second, idle service exists throughout. It serves health checks and metrics when this daemon is not
 * active, and reports "unavailable" in each client's own protocol when no daemon is.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createSecureContext } from "node:tls";
import type { ServerHealth } from "../../client/protocol/messages.ts";
import { type Config, peerAddressOf } from "../config/config.ts";
import { isLoopback } from "../config/options.ts";
import { Listener } from "../net/listener.ts";
import { closeQuietly, PrefixedSocket, READ_BYTES, type Socket, whileIdle } from "../net/socket.ts";
import { type ClusterView, PROBE_TIMEOUT_MS } from "../observe/health_monitor.ts";
import { assert } from "../runtime/assert.ts";
import { type Log, Throttle, throttledLog } from "../runtime/log.ts";
import { WAIT_SLACK_MS } from "../runtime/output_gate.ts";
import { randomString } from "../runtime/random_string.ts";
import { within } from "../runtime/within.ts";
import { KEY_SECRET_BYTES, Service, type ServiceContext, STOP_TIMEOUT_MS } from "../service.ts";
import { memoryContents } from "../store/contents.ts";
import { watchCluster } from "../store/doctor/etcd.ts";
import { type EtcdCalls, EtcdFault } from "../store/etcd/calls.ts";
import { type ClusterState, Election, type StoredHead } from "../store/etcd/election.ts";
import { EtcdJournal, type EtcdJournalOptions, HEARTBEAT_MS } from "../store/etcd/journal.ts";
import { type ActiveDaemon, Keys, TERM_BYTES } from "../store/etcd/keys.ts";
import type { MemberProbe } from "../store/etcd/member_probe.ts";
import { jobTables } from "../store/job_store.ts";
import { JournalDamagedError } from "../store/journal/codec.ts";
import type { Replay } from "../store/journal/replay.ts";
import { MemoryStore } from "../store/memory_store.ts";
import { Forwarder, isLocalRequest } from "./forwarder.ts";
import { Standbys } from "./standbys.ts";
import type { PortKind } from "./wire.ts";

const PEER_KEY_BYTES = 24;
/** How often a standby reads the head while the active daemon is serving, and otherwise. */
const POLL_MS = 250;
const EAGER_POLL_MS = 50;
/** A poll that takes longer may have spanned an etcd election, during which no daemon could write. */
const SLOW_POLL_MS = 500;
/** How long a daemon may take at startup to find its role, before it reports that it has started. */
const SETTLE_MS = 3_000;
/**
 * A restore may stall for 1 ms per this many bytes of journal, which is longer than it usually takes in all.
 */
const RESTORED_WEIGHT_PER_MS = 5_000;
/** Connections are closed this early, as a fraction of `validFor`, to allow for drift and delivery. */
const STEP_DOWN_FRACTION = 0.9;
/** How long a stopping standby waits for the responses to forwarded HTTP requests. */
const RESPONSE_WAIT_MS = 1_000;

/** The connection to etcd, which the node closes when it stops. */
export interface ClusterOptions extends Pick<EtcdJournalOptions, "sizes"> {
  readonly calls: EtcdCalls;
  /** Absent with a simulated etcd, which has no members. */
  readonly probe?: MemberProbe;
}

/** The state of this daemon's own term. */
interface Term {
  readonly journal: EtcdJournal;
  readonly standbys: Standbys;
  /** Aborted when the term ends, which cancels an unfinished restore. */
  readonly signal: AbortSignal;
  /** Undefined while RESTORING. */
  service?: Service;
}

export class ClusterNode {
  readonly #context: ServiceContext;
  readonly #options: ClusterOptions;
  readonly #keys: Keys;
  readonly #election: Election;
  readonly #log: Log;
  readonly #resources = new DisposableStack();
  /** Unfinished background work, which {@link stop} waits for. */
  readonly #tasks = new Set<Promise<unknown>>();
  /** Called whenever the role or the active daemon's status changes. */
  readonly #observers = new Set<() => void>();
  readonly #listener: Listener;
  /** What this daemon publishes when it takes over. */
  readonly #identity: Omit<ActiveDaemon, "term" | "key">;
  #idle!: Service;
  #term: Term | undefined;
  #forwarder: Forwarder | undefined;
  /** Why the last poll failed, if it did. */
  #pollFailure: string | undefined;
  #drainEndsMs: number | undefined;
  #isStopping = false;
  /** The peer key of this daemon's last term. */
  #lastKey: string | undefined;

  private constructor(context: ServiceContext, options: ClusterOptions, tls: PeerTls | undefined) {
    const { config, serverName: name, log } = context;
    const certificateExpires = () =>
      Math.min(context.certificateExpires(), options.probe?.certificateExpires() ?? Infinity);
    this.#context = { ...context, certificateExpires };
    this.#options = options;
    this.#keys = new Keys(config.etcdPrefix);
    this.#election = new Election(options.calls, this.#keys);
    const { host, listenHost, port } = peerAddressOf(config);
    const secureContext = tls && createSecureContext({ cert: tls.certificate, key: tls.key });
    this.#listener = new Listener("peer", { host: listenHost, port }, secureContext);
    context.tunePort(this.#listener.addr.port);
    const published = tls && { certificate: tls.certificate, hostname: tls.hostname };
    this.#identity = { name, host, port: this.#listener.addr.port, tls: published };
    this.#log = throttledLog(log, this.#resources.use(new Throttle()));
  }

  /**
   * Joins the cluster, and resolves once this daemon can serve or has found that it cannot yet. Rejects with
   * a KeyLayoutError, or an OS error for the peer port.
   */
  static async start(context: ServiceContext, options: ClusterOptions): Promise<ClusterNode> {
    const tls = usesTls(context.config)
      ? (await import("../net/certificates.ts")).createPeerCertificate()
      : undefined;
    const node = new ClusterNode(context, options, tls);
    node.#idle = await node.#openIdleService();
    const { connections } = node.#idle;
    node.#background(node.#listener.serve(connections, async (socket) => {
      if (node.#term) await node.#term.standbys.accept(socket, connections);
      else closeQuietly(socket);
    }));
    const running = node.#run();
    try {
      await Promise.race([running, node.#until(() => node.#isSettled, SETTLE_MS)]);
    } catch (error) {
      await node.stop(() => {});
      throw error;
    }
    node.#background(running);
    node.#resources.use(watchCluster(options.calls, node.#keys.prefix, context.log));
    return node;
  }

  /** Whether startup is over: this daemon can serve clients, or knows why it cannot. */
  get #isSettled(): boolean {
    return this.#isStopping || this.#canServe || this.#pollFailure !== undefined ||
      !!this.#term?.standbys.damage;
  }

  get #canServe(): boolean {
    return this.#term?.service !== undefined || this.#forwarder?.status?.isServing === true;
  }

  /** The service that currently serves this daemon's own health checks. */
  get service(): Service {
    return this.#term?.service ?? this.#idle;
  }

  /** The service that accounts for this daemon's listeners. */
  get idle(): Service {
    return this.#idle;
  }

  /** Serves or forwards a client until its connection is closed. Never rejects. */
  async serve(kind: PortKind, accepted: Socket): Promise<void> {
    if (this.#term?.service) return await this.#term.service.serve(kind, accepted);
    const { connections: { limiter, limits } } = this.#idle;
    const routing = whileIdle(
      accepted,
      limiter,
      limits.requestTimeoutMs,
      () => this.#route(kind, accepted),
    );
    const routed = await routing.catch(() => closeQuietly(accepted));
    if (!routed) return;
    const { client, forwarder, upstream } = routed;
    const local = forwarder && upstream ? await forwarder.forward(kind, client, upstream) : client;
    if (local) await this.service.serve(kind, local);
  }

  /** Connects a client to the active daemon, if that is another one. Waits briefly during a failover. */
  async #route(
    kind: PortKind,
    client: Socket,
  ): Promise<{ client: Socket; forwarder?: Forwarder; upstream?: Socket }> {
    const { clock } = this.#context;
    if (kind === "http") {
      const buffer = new Uint8Array(READ_BYTES);
      const first = buffer.subarray(0, await client.read(buffer) ?? 0);
      client = new PrefixedSocket(first, client);
      if (first.length === 0 || isLocalRequest(first)) return { client };
    }
    const endMs = clock.now() + WAIT_SLACK_MS;
    await this.#until(() => this.#canServe || this.#isStopping, WAIT_SLACK_MS);
    const forwarder = this.#forwarder;
    if (!forwarder?.status?.isServing || this.#isStopping) return { client };
    const timeoutMs = Math.max(endMs - clock.now(), POLL_MS);
    const upstream = await forwarder.connect(kind, client.remoteAddr.hostname, timeoutMs);
    return upstream ? { client, forwarder, upstream } : { client };
  }

  /** Resolves once the clients that cannot move to another daemon have finished, or after the timeout. */
  async drain(): Promise<void> {
    const { clock, limits: { drainTimeoutMs } } = this.#context;
    this.#drainEndsMs ??= clock.now() + drainTimeoutMs;
    const [term, forwarder] = [this.#term, this.#forwarder];
    if (term?.service) return await term.service.drain(false);
    await this.#idle.drain(false);
    forwarder?.report();
    const isDrained = () =>
      this.#isStopping || this.#forwarder !== forwarder || !forwarder?.connectionCount ||
      !!forwarder.status?.isDrained;
    await this.#until(isDrained, this.#drainEndsMs - clock.now());
  }

  /** Hands over if this daemon is active, and frees everything. `closePorts` stops the client listeners. */
  async stop(closePorts: () => void): Promise<void> {
    this.#isStopping = true;
    this.#notify();
    const term = this.#term;
    const finished = term?.service?.finish();
    if (term && await within(term.journal.release(), STOP_TIMEOUT_MS) === undefined) {
      this.#context.log.warn("daemon.stop_incomplete", { waitedMs: STOP_TIMEOUT_MS });
      term.journal.close();
    }
    await finished;
    closePorts();
    this.#listener.close();
    this.#options.calls.close();
    this.#options.probe?.close();
    if (this.#forwarder) await within(this.#forwarder.responded(), RESPONSE_WAIT_MS);
    await this.#forwarder?.close();
    await this.#idle.close();
    this.#idle.connections.limiter.evictIdle();
    while (this.#tasks.size > 0) await Promise.all(this.#tasks);
    this.#resources.dispose();
  }

  async #run(): Promise<void> {
    while (!this.#isStopping) {
      const candidate = {
        ...this.#identity,
        term: randomString(TERM_BYTES),
        key: randomString(PEER_KEY_BYTES),
      };
      const won = await this.#standBy(candidate);
      if (won && !this.#isStopping) await this.#runTerm(won, candidate);
    }
  }

  /** Follows the active daemons until this one has won a term, or stops. */
  async #standBy(candidate: ActiveDaemon): Promise<StoredHead | undefined> {
    const { clock, limits: { etcdCallMs } } = this.#context;
    /** The last head, and since when it is known to have been unchanged while etcd was working. */
    let lastHead: { readonly revision: number | undefined; readonly sinceMs: number } | undefined;
    for (let timeoutMs = SLOW_POLL_MS; !this.#isStopping;) {
      const sentMs = clock.now();
      try {
        const state = await this.#election.read(timeoutMs);
        const { stored } = state;
        // An earlier takeover with an unknown outcome has succeeded.
        if (stored?.head.term === candidate.term) return stored;
        this.#pollFailure = undefined;
        this.#follow(state);
        const isSlow = clock.now() - sentMs > SLOW_POLL_MS;
        if (!lastHead || lastHead.revision !== stored?.revision || isSlow) {
          lastHead = { revision: stored?.revision, sinceMs: clock.now() };
        }
        if (!isSlow) timeoutMs = SLOW_POLL_MS;
        if (this.#mayTakeOver(state, Math.max(0, sentMs - lastHead.sinceMs))) {
          const won = await this.#election.takeOver(state, candidate, clock.wallMs());
          if (won) return won;
          continue;
        }
      } catch (error) {
        if (!(error instanceof EtcdFault || error instanceof JournalDamagedError)) throw error;
        lastHead = undefined;
        timeoutMs = Math.min(1.25 * timeoutMs, etcdCallMs);
        this.#onPollFailed(error);
      }
      const wasServing = this.#canServe;
      await this.#until(
        () => this.#isStopping || (wasServing && !this.#canServe),
        wasServing ? POLL_MS : EAGER_POLL_MS,
      );
    }
    return undefined;
  }

  /** Decides whether to replace the active daemon, whose head has been unchanged for `unchangedMs`. */
  #mayTakeOver({ stored }: ClusterState, unchangedMs: number): boolean {
    if (this.#drainEndsMs !== undefined || this.#isStopping) return false;
    const forwarder = this.#forwarder;
    // There is no forwarder if the last term was this daemon's own.
    if (!stored || stored.head.isReleased || !forwarder || forwarder.isGone) return true;
    const { status, active: { host, port } } = forwarder;
    // This process could not listen at that address if its predecessor were still running.
    if (host === this.#identity.host && port === this.#identity.port && !isLoopback({ host, port })) {
      return true;
    }
    if (status?.isConfirmed) return false;
    const { etcdCallMs } = this.#context.limits;
    // A daemon that still responds may be failing over to another etcd member.
    const timeoutMs = status ? etcdCallMs : Math.max(etcdCallMs / 2, 2 * HEARTBEAT_MS);
    // Replacing a daemon that is busy with a large journal would only make the next one start again.
    const { isRestoring, first, end } = stored.head;
    return unchangedMs >= timeoutMs + (isRestoring ? (end - first) / RESTORED_WEIGHT_PER_MS : 0);
  }

  /** Links this standby to the daemon of the current term. */
  #follow({ stored, active }: ClusterState): void {
    const { clock, serverName: name, log } = this.#context;
    const isOther = active && !stored?.head.isReleased && active.key !== this.#lastKey;
    if (this.#forwarder?.active.term === (isOther ? active.term : undefined) || this.#isStopping) return;
    // Connections of an earlier term must end, because their clients may believe that they hold locks.
    this.#unfollow();
    if (!isOther) return;
    assert(!this.#term, "an active daemon forwards no clients");
    log.info("cluster.standby", { active: active.name, term: active.term });
    this.#forwarder = new Forwarder({
      active,
      name,
      clock,
      log: this.#log,
      methods: { ...this.#context.standbyMethods, health: () => this.#describeStandby() },
      silenceMsMax: this.#stepDownMs,
      drainsInMs: () => this.#drainEndsMs && Math.max(0, this.#drainEndsMs - clock.now()),
      onChange: () => {
        if (this.#forwarder?.status?.mustDrain && this.#drainEndsMs === undefined) {
          this.#context.requestDrain();
        }
        this.#notify();
      },
    });
  }

  #unfollow(): void {
    if (this.#forwarder) this.#background(this.#forwarder.close());
    this.#forwarder = undefined;
    this.#notify();
  }

  #onPollFailed(error: EtcdFault | JournalDamagedError): void {
    if (this.#isStopping) return;
    if (error instanceof JournalDamagedError) {
      const isNew = this.#pollFailure !== error.message;
      if (isNew) this.#context.log.error("store.journal_damaged", { finding: error.message });
      this.#pollFailure = error.message;
    } else {
      this.#log.warn("etcd.call_failed", { error: error.message });
      this.#pollFailure = describeFault(error);
    }
    this.#notify();
  }

  /** Serves as the active daemon until the term ends. */
  async #runTerm(won: StoredHead, { key, term: id }: ActiveDaemon): Promise<void> {
    const { clock, log, limits } = this.#context;
    this.#unfollow();
    assert(this.#term === undefined, "the previous term has ended");
    assert(won.head.term === id, "a daemon serves only a term that it has won");
    this.#lastKey = key;
    const times = { stepDownMs: this.#stepDownMs, availableMs: limits.etcdCallMs };
    const journal = new EtcdJournal({
      ...this.#options,
      keys: this.#keys,
      clock,
      log: this.#log,
      won,
      ...times,
    });
    const standbys = new Standbys({
      key,
      journal,
      clock,
      log: this.#log,
      silenceMsMax: limits.clusterValidityMs,
    });
    const ending = new AbortController();
    const term: Term = this.#term = { journal, standbys, signal: ending.signal };
    const restoring = this.#restore(term, won);
    const reason = await journal.ended;
    this.#term = undefined;
    ending.abort();
    term.service?.fence();
    standbys.close();
    assert(!journal.isConfirmed && term.service?.gate.isClosed !== false, "an ended term confirms no output");
    if (reason === "released") log.info("cluster.handed_over", { term: id });
    else if (!this.#isStopping) log.warn("cluster.stepped_down", { term: id, reason });
    this.#notify();
    this.#background(restoring.then(async () => {
      await term.service?.finish();
      await term.service?.close();
    }));
  }

  /** Builds the term's service from the journal. */
  async #restore(term: Term, won: StoredHead): Promise<void> {
    const { clock, log, onBroken } = this.#context;
    const { journal, standbys, signal } = term;
    const sinceMs = clock.now();
    try {
      const service = await this.#openService(term, await this.#election.replay(won, signal));
      if (this.#term !== term || this.#isStopping) return await service.close();
      assert(!term.service, "a term is restored once");
      journal.serve(service);
      term.service = service;
      standbys.serve(service);
      log.info("cluster.active", {
        term: won.head.term,
        locks: service.lockCount,
        restoreMs: Math.round(clock.now() - sinceMs),
      });
    } catch (error) {
      if (error instanceof JournalDamagedError) {
        // Keep the term, so that no other daemon tries, and managed etcd stays up for the repair.
        standbys.damage = error.message;
        log.error("store.journal_damaged", { finding: error.message });
      } else if (error instanceof EtcdFault) {
        this.#log.warn("etcd.call_failed", { error: error.message });
        journal.close();
      } else if (error !== signal.reason) onBroken(error);
    }
    this.#notify();
  }

  #openService({ journal, standbys, signal }: Term, recovered: Replay): Promise<Service> {
    const { clock, limits, log } = this.#context;
    const persistence = {
      guarantee: "quorum",
      log,
      journal,
      recovered,
      damaged: (fault: string) => this.#keys.damaged(fault),
      epochMs: journal.epochMs,
      validForMs: limits.clusterValidityMs,
      get outage() {
        return journal.outage;
      },
      nextToken: () => journal.nextToken(),
      raiseTokens: (floor: number) => journal.raiseTokens(floor),
    } as const;
    return Service.open(this.#context, (parts) => {
      const store = new MemoryStore({ ...parts, clock, limits, persistence });
      const secrets = store.table<string>("secrets");
      if (!secrets.has("lock-keys")) secrets.set("lock-keys", randomString(KEY_SECRET_BYTES));
      const keySecret = Buffer.from(secrets.get("lock-keys")!);
      return {
        store,
        jobRecords: jobTables(store),
        contents: memoryContents(store),
        keySecret,
        replication: journal,
        callStandbys: standbys.call,
        cluster: this.#viewThrough(standbys),
      };
    }, signal);
  }

  #viewThrough(standbys: Standbys): ClusterView {
    return {
      role: "active",
      hostCount: this.#context.config.etcdManaged?.length,
      async standbys() {
        const responses = await standbys.call<ServerHealth>("health", null, PROBE_TIMEOUT_MS);
        return responses.flatMap(({ result }) => result ?? []);
      },
      etcdMembers: async () => await this.#options.probe?.members() ?? [],
    };
  }

  /** A standby that cannot reach etcd still forwards its clients, but could not take over. */
  #describeStandby(): ServerHealth {
    const server = this.#idle.describeServer();
    return { ...server, error: server.error ?? this.#pollFailure };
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
      store: new StandbyStore({ ...parts, clock, limits }, outage),
      jobRecords: jobTables(),
      keySecret: new Uint8Array(),
      replication,
      cluster: { role: "standby", outage: () => this.#term?.service ? undefined : outage() },
      forwardedCount: () => this.#forwarder?.connectionCount ?? 0,
    }));
    service.fence();
    return service;
  }

  /** Why this daemon's clients cannot be served, unless it is active. */
  get #outage(): string | undefined {
    if (this.#term) return this.#term.standbys.damage ?? "a failover is in progress.";
    const status = this.#forwarder?.status;
    if (status?.outage !== undefined) return status.outage;
    if (status) return status.isServing ? undefined : "a failover is in progress.";
    if (this.#pollFailure !== undefined) return this.#pollFailure;
    return this.#forwarder ? "the active server is not responding." : "no server is active.";
  }

  /** How long clients stay connected while their locks cannot be confirmed. */
  get #stepDownMs(): number {
    return STEP_DOWN_FRACTION * this.#context.limits.clusterValidityMs;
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

type PeerTls = NonNullable<ActiveDaemon["tls"]> & { readonly key: string };

/** Forwarded traffic is encrypted if the traffic to clients or to etcd is. */
function usesTls({ tlsCert, etcd }: Config): boolean {
  return tlsCert !== null || (etcd ?? []).some((url) => url.startsWith("https:"));
}

/** Describes a failed call to clients, who must not learn etcd's addresses. */
function describeFault({ reason }: EtcdFault): string {
  if (reason === "denied") return "etcd rejects this server's credentials.";
  return reason === "no-space" ? "etcd's database is full." : "etcd is not responding.";
}

/** The store of the idle service. It stays empty, and reports the health of the cluster. */
class StandbyStore extends MemoryStore {
  override readonly guarantee = "quorum";
  readonly #outage: () => string | undefined;

  constructor(options: ConstructorParameters<typeof MemoryStore>[0], outage: () => string | undefined) {
    super(options);
    this.#outage = outage;
  }

  override get available(): boolean {
    return this.#outage() === undefined;
  }

  override get problem(): string | undefined {
    return this.#outage();
  }
}
