/**
 * The lock service: a store, its sessions, and the protocols that serve them on accepted sockets. The active
 * daemon has one per term, so that no state outlives its term.
 *
 * ```text
 *   open ──▶ STARTING ──▶ SERVING ──▶ DRAINING ──▶ FINISHING ──▶ CLOSED
 *                            └───────────────────────▲
 * ```
 *
 * A service is constructed only after its store has been restored. Until then no timer, connection or
 * observer exists that could run a lock table in which some locks are still missing.
 *
 * - STARTING: the restored sessions and leases are being registered, in slices. No timer runs yet, because it
 *   could end a lock whose session would not learn of that.
 * - DRAINING [drain]: sessions that cannot outlive this daemon get no more locks, and keep theirs until they
 *   release them or the drain timeout expires.
 * - FINISHING [finish]: clients are being disconnected.
 * - CLOSED [close]: no connection, lock, timer or file descriptor is left.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import process from "node:process";
import type { Guarantee, RecoveryStatus } from "../client/protocol/messages.ts";
import { SOFTWARE_VERSION } from "../client/protocol/version.ts";
import type { Transport, TransportEvents } from "../client/typescript/transport/transport.ts";
import { TextHandler } from "./api/compat/godistlock.ts";
import { OriginalHandler } from "./api/compat/original.ts";
import { ProxiedHandler } from "./api/compat/original_proxied.ts";
import { Dispatcher } from "./api/dispatcher.ts";
import { NativeHandler, type NativeOptions, type RequestTracing } from "./api/native.ts";
import { type HandlerFactory, type Protocols, RESPONSE_TIMEOUT_MS } from "./api/protocol_handler.ts";
import type { HttpContext, Monitoring } from "./api/rest/context.ts";
import { OriginGuard } from "./api/rest/request.ts";
import type { HttpApp } from "./api/rest/routes.ts";
import { Backups } from "./backup/backups.ts";
import type { Config } from "./config/config.ts";
import { isLoopback } from "./config/options.ts";
import type { HistoryStorage } from "./history/entries.ts";
import { LossLog } from "./history/loss_log.ts";
import { HistoryQueries, type QueryStandbys } from "./history/queries.ts";
import { HistoryRecorder } from "./history/recorder.ts";
import { recordTerm, type TermStart } from "./history/terms.ts";
import { Jobs } from "./jobs/jobs.ts";
import type { Effect } from "./lock/commands.ts";
import { SERVER_STOPPED, type TableObserver } from "./lock/observer.ts";
import { Connections } from "./net/connections.ts";
import type { DescriptorBudget } from "./net/descriptor_budget.ts";
import { HttpServer } from "./net/http.ts";
import { connectInProcess } from "./net/in_process.ts";
import type { DaemonAddresses } from "./net/ports.ts";
import { closeQuietly, type Socket } from "./net/socket.ts";
import { TcpConnection } from "./net/tcp.ts";
import type { Audit } from "./observe/audit.ts";
import { LockCounters, StoreCounters } from "./observe/counters.ts";
import { isHealthy, readinessChecks } from "./observe/health.ts";
import { EventLoopLag, Statistics } from "./observe/statistics.ts";
import { type ClusterView, HealthMonitor } from "./observe/health_monitor.ts";
import { WaitCycleMonitor } from "./observe/wait_cycles.ts";
import type { ServerReport } from "./observe/health_report.ts";
import { type MetricSources, type ProcessStats, renderMetrics } from "./observe/metrics.ts";
import { reservationNotes, reservationWarnings } from "./observe/reservation_health.ts";
import { NameClasses } from "./observe/name_classes.ts";
import { assert } from "./runtime/assert.ts";
import { type BatchClock, epochMsOf } from "./runtime/clock.ts";
import { Timers } from "./runtime/deadlines.ts";
import type { IoPoll } from "./runtime/io_poll.ts";
import type { ConnectionLimit, Limits } from "./runtime/limits.ts";
import { type Log, type LogFields, Throttle, throttledLog } from "./runtime/log.ts";
import type { Notifier } from "./observe/notifier.ts";
import { OutputGate } from "./net/output_gate.ts";
import { randomString } from "./runtime/random_string.ts";
import { Scheduler } from "./runtime/scheduler.ts";
import { forEachInSlices } from "./runtime/slices.ts";
import { TimerLoop } from "./runtime/timer_loop.ts";
import { within } from "./runtime/within.ts";
import type { Authenticator } from "./auth/access.ts";
import { Administration, type Roster } from "./session/administration.ts";
import type { EarlyRelease } from "./session/early_release.ts";
import { Leases } from "./session/leases/leases.ts";
import type { Standby } from "./session/session.ts";
import { type Daemons, Sessions } from "./session/sessions.ts";
import type { Term } from "./store/election.ts";
import type { LockFiles, LockFilesHost } from "./store/directory/lock_files/lock_files.ts";
import { endingAfter } from "./store/recovery.ts";
import { type RestoredSession, Store } from "./store/store.ts";
import { storeIdOf } from "./store/store_id.ts";

/** How long shutdown waits for peers to disconnect and for the store to finish pending work. */
export const STOP_TIMEOUT_MS = 2_000;
/** Long enough for random session ids to be unique across all daemons. */
export const SESSION_ID_BYTES = 12;
/** Long enough for session secrets to be unguessable. */
const SECRET_BYTES = 16;
/** Likewise for event stream ids, and for the secret with which lease keys are hashed. */
const STREAM_ID_BYTES = 12;
export const KEY_SECRET_BYTES = 32;

/** What a daemon provides to its services. */
export interface ServiceContext {
  readonly config: Config;
  /** The real path of the directory, if the store is one. */
  readonly directory: string | undefined;
  readonly serverName: string;
  /** The configured limits, lowered to fit the available memory and file descriptors. */
  readonly limits: Limits & { readonly lockFilesMax: number };
  /** See `LimiterOptions`. */
  readonly loweredByMemory: readonly ConnectionLimit[];
  readonly descriptors: DescriptorBudget;
  readonly clock: BatchClock;
  readonly poll: IoPoll;
  readonly log: Log;
  readonly audit: Audit;
  /** Set with `--notify-url`. It belongs to the daemon, so that its queue outlives a term. */
  readonly notifier?: Notifier | undefined;
  /** Undefined if the history is off. */
  readonly history: HistoryStorage | undefined;
  /** Lets tests find overdue jobs sooner. */
  readonly jobWatchIntervalMs?: number | undefined;
  /** Lets tests check the health more often. */
  readonly healthIntervalMs?: number | undefined;
  /** Lets tests compact the journal on NFS more often. */
  readonly compactionBytesMin?: number | undefined;
  /** Opens a term's lock files. Absent if there are none. */
  readonly openLockFiles?: ((host: LockFilesHost, parts: TermParts) => LockFiles) | undefined;
  /** Present with managed etcd. */
  readonly roster?: Roster | undefined;
  readonly authenticator: Authenticator;
  readonly reloads: MetricSources["reloads"];
  readonly tracing?: (TableObserver & RequestTracing) | undefined;
  /** Creates the HTTP routes. A helper daemon has none, and serves no HTTP. */
  readonly createApp?: (parts: HttpContext) => Pick<HttpApp, "handle">;
  /** Returns the daemon's addresses. Clients are served only once they are known. */
  addresses(): DaemonAddresses | undefined;
  /** Returns when the first of the daemon's certificates expires, in Unix milliseconds, or Infinity. */
  certificateExpires(): number;
  /** See `HealthSources`. */
  readonly memberFault?: () => string | undefined;
  /** Applies the daemon's socket options to the connections of a listening port. */
  tunePort(port: number, options?: { readonly keepsStalledPeers: boolean }): void;
  /** Starts shutting the daemon down, at an administrator's request. */
  requestDrain(): void;
  /** See `DaemonOptions.onBroken`. */
  onBroken(error: unknown): void;
}

/** What a service provides to its store. */
export interface StoreParts {
  readonly effects: (effect: Effect) => void;
  readonly timers: Timers;
  /** Schedules a batch for work that the store has completed asynchronously. */
  readonly wake: () => void;
  /** Lets other work run during a restore. Rejects if the restore has been cancelled. */
  readonly pause: () => Promise<void>;
  readonly operations: StoreCounters;
  /** Disposed when the service closes. */
  readonly resources: DisposableStack;
}

/** What the lock files of a term are opened with. */
export type TermParts = Pick<StoreParts, "operations" | "wake"> & { readonly term: Term };

/** A store, and what it keeps besides locks. */
export interface OpenedStore {
  readonly store: Store;
  /** The secret with which lease keys are hashed. */
  readonly keySecret: Uint8Array;
  /** The journal that confirms all output. */
  readonly replication: Pick<Term, "wake" | "outage" | "heartbeat" | "timeline">;
  readonly cluster: ClusterView;
  /** Set on the active daemon. */
  readonly queryStandbys?: QueryStandbys;
  readonly daemons?: Daemons;
  /** On a standby, replaces the handler of the original distrilock's protocol. */
  readonly createProxy?: Protocols["original"];
  /** Returns the number of connections that this daemon forwards. */
  readonly forwardedCount?: () => number;
}

/** Options of {@link Service.restore}. */
interface RestoreOptions extends Pick<OpenedStore, "queryStandbys" | "cluster"> {
  readonly signal: AbortSignal;
  /** See `Standby.daemon`. */
  readonly daemonId: string;
  /** See {@link Service.unconfirmedReleases}. A recovery must not report these locks as lost. */
  readonly releases?: readonly EarlyRelease[];
}

/** A restored store, with the parts that it was opened with. */
interface RestoredStore extends Pick<StoreParts, "timers" | "operations" | "resources"> {
  readonly opened: OpenedStore;
}

/** See the diagram above. `drained` resolves when the drain has no session left to wait for. */
type State =
  | { readonly name: "starting" }
  | { readonly name: "serving" }
  | { readonly name: "draining"; readonly drained: PromiseWithResolvers<void> }
  | { readonly name: "finishing"; readonly finished: Promise<void> }
  | { readonly name: "closed" };

export class Service {
  readonly connections: Connections;
  readonly #context: ServiceContext;
  readonly #opened: OpenedStore;
  readonly #resources: DisposableStack;
  readonly #timers: Timers;
  readonly #timerLoop: TimerLoop;
  readonly #sessions: Sessions;
  readonly #locks: LockCounters;
  readonly #administration: Administration;
  readonly #operations: StoreCounters;
  /** See `JournalHost`. */
  readonly gate: OutputGate;
  readonly #jobs: Jobs;
  readonly #health: HealthMonitor;
  readonly #leases: Leases;
  readonly #dispatcher: Dispatcher;
  readonly #protocols: Protocols;
  /** Disposed when the term ends, because a deposed daemon must not record that locks have ended. */
  readonly #recording = new DisposableStack();
  readonly #lossLog: LossLog;
  #state: State = { name: "starting" };
  #recorder: HistoryRecorder | undefined;
  #http: HttpServer | undefined;

  private constructor(context: ServiceContext, { opened, timers, operations, resources }: RestoredStore) {
    const { config, clock, limits, log, onBroken } = this.#context = context;
    const { store, replication, keySecret } = this.#opened = opened;
    this.#timers = timers;
    this.#operations = operations;
    this.#resources = resources;
    resources.use(this.#recording);
    this.#lossLog = this.#recording.use(new LossLog(log));
    this.#locks = new LockCounters(clock, new NameClasses(config.metricClasses ?? []));
    const sessions = this.#sessions = new Sessions({
      store,
      timers,
      clock,
      authenticator: context.authenticator,
      dispatch: (session, command) => this.#dispatcher.execute(session, command),
      newId: () => randomString(SESSION_ID_BYTES),
      newSecret: () => randomString(SECRET_BYTES),
      limits,
      daemons: opened.daemons,
      audit: throttledAudit(context.audit, resources.use(new Throttle())),
    });
    const batch = this.#batch;
    const pause = () => context.poll.next();
    this.#timerLoop = new TimerLoop({ clock, timers, poll: context.poll, batch });
    this.gate = new OutputGate({ clock, timers, batch, term: replication });
    this.connections = new Connections({
      clock,
      timers,
      // Throttled so that clients cannot flood the log with connection errors.
      log: throttledLog(log, resources.use(new Throttle())),
      limits,
      loweredByMemory: context.loweredByMemory,
      descriptors: context.descriptors,
      scheduler: new Scheduler(clock, pause),
      afterBatch: () => this.#afterBatch(),
      outputGate: this.gate,
      onBroken,
    });
    const jobs = this.#jobs = this.#createJobs();
    const leases = this.#leases = new Leases({ sessions, batch, limits, keySecret });
    this.#health = this.#createHealthMonitor();
    for (const observer of [this.#locks, jobs, context.tracing]) if (observer) store.table.observe(observer);
    this.#dispatcher = new Dispatcher({
      sessions,
      batch,
      limits,
      jobs,
      administration: this.#administration = this.#createAdministration(),
      history: this.#startHistory(),
      backups: new Backups({
        sessions,
        records: jobs.records,
        serverName: context.serverName,
        log,
        batch,
        pause,
      }),
    });
    const protocols = createProtocols(context, {
      sessions,
      leases,
      storeId: storeIdOf(keySecret),
      pingDelayMs: replication.heartbeat?.intervalMs,
    });
    this.#protocols = { ...protocols, original: opened.createProxy ?? protocols.original };
  }

  /**
   * Opens a store and restores its sessions. On failure, closes the store and rejects with its error, or with
   * the reason of `signal`, which cancels the restore.
   */
  static async open(
    context: ServiceContext,
    openStore: (parts: StoreParts) => OpenedStore | Promise<OpenedStore>,
    signal?: AbortSignal,
  ): Promise<Service> {
    const { clock, poll } = context;
    const resources = new DisposableStack();
    const parts = {
      timers: new Timers(() => clock.running.now()),
      operations: new StoreCounters(),
      resources,
    };
    let service: Service | undefined;
    const effects = (effect: Effect) => {
      if (service) return service.#sessions.deliver(effect);
      // A yield notice can be dropped, because it is sent again when its session is resumed.
      assert(effect.type === "yield", "a restore grants, refuses and expires nothing");
    };
    const wake = () => {
      assert(service, "a store completes no work before its service exists");
      service.#wake();
    };
    const pause = () => poll.next().then(() => signal?.throwIfAborted());
    try {
      const opened = await openStore({ ...parts, effects, wake, pause });
      const { store } = opened;
      const restored = store.isJournaled ? await store.restoreAll(pause) : [];
      signal?.throwIfAborted();
      service = new Service(context, { ...parts, opened });
      await service.#start(restored, pause);
      return service;
    } catch (error) {
      resources.dispose();
      throw error;
    }
  }

  /** Restores the journal of a term. The caller must pass the service to `term.serve`. See {@link open}. */
  static restore(
    context: ServiceContext,
    term: Term,
    { signal, daemonId, releases = [], ...standbys }: RestoreOptions,
  ): Promise<Service> {
    const { clock, limits, openLockFiles: open } = context;
    return Service.open(context, async (parts) => {
      const persistence = await term.recover(parts);
      const openLockFiles = open && ((host: LockFilesHost) => open(host, { ...parts, term }));
      const store = new Store({ ...parts, clock, limits, persistence, openLockFiles });
      parts.resources.defer(() => store.close());
      for (const [session, lock] of releases) store.forgetRevoked(session, lock);
      const secrets = store.map<string>("secrets");
      if (!secrets.has("lease-keys")) secrets.set("lease-keys", randomString(KEY_SECRET_BYTES));
      return {
        store,
        keySecret: Buffer.from(secrets.get("lease-keys")!),
        replication: term,
        daemons: { ownId: daemonId, isRunning: term.isRunning },
        ...standbys,
      };
    }, signal);
  }

  /** STARTING → SERVING. Done at once, this would stop the heartbeats for long enough to lose the term. */
  async #start(restored: readonly RestoredSession[], pause: () => Promise<void>): Promise<void> {
    await forEachInSlices(restored, (session) => this.#sessions.restore(session), pause);
    await this.#sessions.leaseRegistry.restore(pause);
    this.#batch(() => {
      this.#opened.store.recovery.start((recovery) => this.#reportRecovery(recovery));
      this.#sessions.finishRestore();
    });
    await this.#leases.restore(pause);
    this.#state = { name: "serving" };
    // This arms the timer, and runs the work that the store has completed meanwhile.
    this.#wake();
    this.#jobs.start();
    this.#health.schedule();
    this.#startHttp();
    void this.#recorder?.flush();
  }

  #reportRecovery({ cause, at, tokenFloor, resumesIn, message }: RecoveryStatus): void {
    const { log, notifier } = this.#context;
    const fields = { cause, tokenFloor, pauseMs: resumesIn };
    log.warn("store.recovery", { ...fields, warning: message });
    notifier?.notify({ id: `store.recovery:${at}`, type: "store.recovery", text: message, fields });
    if (resumesIn > 0) this.#recorder?.addGap({ from: at, to: at + resumesIn, message });
    const ending = endingAfter(cause);
    for (const lock of this.#opened.store.takeRevoked()) {
      this.#lossLog.onRevoked(lock, ending);
      this.#locks.onRevoked(lock.kind);
      this.#recorder?.onRevoked(lock, ending);
    }
  }

  get guarantee(): Guarantee {
    return this.#opened.store.guarantee;
  }

  get lockCount(): number {
    return this.#opened.store.table.lockCount;
  }

  get sessionCount(): number {
    return this.#sessions.size;
  }

  /** See `Sessions.hasClients`. */
  get hasClients(): boolean {
    return this.#sessions.hasClients;
  }

  /** See `JournalHost`. */
  disconnect(): void {
    this.#batch(() => this.connections.abortAll(this.gate.fault));
  }

  /** See `JournalHost`. */
  commit(): void {
    const { store } = this.#opened;
    // The end of a batch can change the table again, because a drain then disconnects idle sessions.
    do this.#batch(() => store.commit()); while (store.hasChanges);
    this.gate.onCommit();
    this.#sessions.earlyReleases.onCommit();
  }

  /** The releases that were answered early, and that the next term may not find in the journal [P-200]. */
  get unconfirmedReleases(): EarlyRelease[] {
    return this.#sessions.earlyReleases.unconfirmed;
  }

  repeatReleases(releases: readonly EarlyRelease[]): void {
    this.#batch(() => this.#sessions.earlyReleases.repeat(releases, this.#context.clock.now()));
  }

  /** See `JournalHost`. */
  get hasChanges(): boolean {
    return this.#opened.store.hasChanges;
  }

  /** See `JournalHost`. */
  record(outcome: "ok" | "failed", seconds: number): void {
    this.#operations.record({ operation: "transaction", outcome, seconds });
  }

  /** Describes this daemon for the health report. */
  describeServer(): ServerReport {
    const { serverName: name, certificateExpires, clock, authenticator } = this.#context;
    const { store, cluster } = this.#opened;
    const expires = certificateExpires();
    return {
      name,
      role: cluster.role,
      version: SOFTWARE_VERSION,
      certificateExpires: Number.isFinite(expires) ? expires : undefined,
      error: this.#sessions.drain.hasBegun ? "it is shutting down." : store.problem,
      wallMs: clock.wallMs(),
      accessKeys: authenticator.fingerprint,
    };
  }

  /** Serves a client until its connection is closed. Never rejects. */
  async serve(kind: "tcp" | "http", socket: Socket): Promise<void> {
    if (this.#state.name === "closed" || (kind === "http" && !this.#http)) return closeQuietly(socket);
    if (kind === "http") return await this.#http!.serve(socket);
    const httpPort = this.#context.addresses()?.http?.port;
    await new TcpConnection(socket, { connections: this.connections, protocols: this.#protocols, httpPort })
      .serve();
  }

  /** Connects a proxy of this daemon or of a standby, whose client is at `peer`. */
  joinProxy(peer: string, events: TransportEvents): Transport {
    return connectInProcess(this.connections, this.#proxied, events, { peer, isQueued: true });
  }

  readonly #proxied: HandlerFactory = (channel) => new ProxiedHandler(this.#sessions, channel);

  /** Applies reloaded access keys to the open sessions. */
  onAccessKeysReloaded(haveRulesChanged: boolean): void {
    const sessions = this.#sessions;
    this.#batch(() => {
      sessions.terminateRevoked();
      // Watchers need a resync, because they missed events for names that have just become readable [P-62].
      if (haveRulesChanged) sessions.watches.resyncAll(sessions.clock.now());
    });
  }

  /** Resolves when only sessions that the next daemon can restore are left, or the drain timeout expires. */
  async drain(): Promise<void> {
    const { limits: { drainTimeoutMs }, log } = this.#context;
    const { drain } = this.#sessions;
    if (this.#state.name === "serving") {
      this.#batch(() => {
        this.#state = { name: "draining", drained: Promise.withResolvers() };
        drain.begin(drainTimeoutMs);
      });
      const ending = [...this.#sessions.all()].filter((session) => !drain.spares(session));
      const locks = ending.reduce((sum, { locks }) => sum + locks.lockCount, 0);
      log.info("server.draining", { sessions: ending.length, locks, drainTimeoutMs });
    }
    if (this.#state.name === "draining") await within(this.#state.drained.promise, drain.remainingMs()!);
  }

  /** Starts draining the clients of a standby that is shutting down. */
  drainStandby(standby: Standby): void {
    this.#batch(() => this.#sessions.drain.beginStandby(standby));
  }

  /**
   * Resolves to whether a draining standby has only clients left that can move to another daemon. The others
   * have then been sent their last responses.
   */
  async isStandbyDrained(standby: Standby): Promise<boolean> {
    let isDrained = false;
    this.#batch(() => isDrained = this.#sessions.drain.isStandbyComplete(standby));
    if (!isDrained) return false;
    this.#http?.refuseWaitsOf(standby);
    return !await this.gate.confirmed(RESPONSE_TIMEOUT_MS);
  }

  /** Drops all unconfirmed output, and responds "unavailable" from now on. */
  fence(): void {
    this.gate.close();
    this.#opened.store.close();
    this.#recording.dispose();
    this.disconnect();
  }

  /** Disconnects the clients, and waits a limited time for them to receive their last responses. */
  finish(): Promise<void> {
    const state = this.#state;
    if (state.name === "finishing") return state.finished;
    if (state.name === "closed") return Promise.resolve();
    if (state.name === "draining") state.drained.resolve();
    this.#health.stop();
    this.#jobs.stop();
    const settled = Promise.all([this.connections.close(), this.#http?.settled()]);
    const finished = within(settled, STOP_TIMEOUT_MS).then(() => {});
    this.#state = { name: "finishing", finished };
    this.#batch(() => this.#sessions.drain.disconnect());
    // Nothing is confirmed after the handover, which may follow at once.
    this.#recorder?.finish();
    return finished;
  }

  /** Closes all connections and the store. */
  async close(): Promise<void> {
    assert(this.#state.name !== "closed", "a service is closed once");
    if (this.#state.name === "draining") this.#state.drained.resolve();
    this.#state = { name: "closed" };
    this.#health.stop();
    this.gate.close();
    this.#batch(() => this.connections.destroyAll());
    await this.#http?.stop();
    this.#batch(() => this.#sessions.drain.disconnect());
    this.#endSpans();
    this.#timerLoop.stop();
    this.#resources.dispose();
  }

  /** The locks that are left for the next daemon never end in this table. */
  #endSpans(): void {
    const { tracing } = this.#context;
    if (!tracing) return;
    for (const request of this.#opened.store.table.allRequests()) tracing.onEnd?.(request, SERVER_STOPPED);
  }

  readonly #batch = (work: () => void): void => this.connections.batch(work);

  /** Completes a finished drain, wakes the journal, and arms the single timer for the next deadline. */
  #afterBatch(): void {
    const state = this.#state;
    if (state.name === "draining" && this.#sessions.drain.isComplete()) state.drained.resolve();
    const hasTimers = state.name === "serving" || state.name === "draining";
    if (this.hasChanges && hasTimers) this.gate.requestCommit();
    else if (this.hasChanges) this.#opened.replication.wake();
    // Leases are served until the pending HTTP requests have finished.
    if (state.name === "finishing") this.#recorder?.catchUp();
    if (hasTimers) this.#timerLoop.arm();
  }

  /** Schedules a batch for the store's pending work. */
  #wake(): void {
    if (this.#state.name !== "starting") this.#timerLoop.wake();
  }

  /** Starts logging losses and recording the history. Returns the handler for queries, unless it is off. */
  #startHistory(): HistoryQueries | undefined {
    const { history: storage, config, clock, serverName } = this.#context;
    const { store, queryStandbys, daemons, replication } = this.#opened;
    const recording = this.#recording;
    recording.defer(store.table.observe(this.#lossLog));
    const terms = store.map<TermStart>("terms");
    const term = { server: serverName, daemon: daemons?.ownId, timeline: replication.timeline };
    if (!storage) {
      recordTerm(terms, { ...term, from: Math.round(clock.wallMs()) });
      return undefined;
    }
    const whenConfirmed = (deliver: () => void) =>
      this.#batch(() => this.gate.hold({ dueMs: Infinity, deliver, giveUp() {} }));
    const common = { storage, clock };
    const recorder = this.#recorder = new HistoryRecorder({ ...common, serverName, whenConfirmed });
    recording.defer(() => recorder.close());
    recording.defer(store.table.observe(recorder));
    recordTerm(terms, { ...term, from: recorder.sinceWallMs });
    return new HistoryQueries({ ...common, recorder, queryStandbys, terms, ageMsMax: config.historyAge });
  }

  /** Creates the routes and the HTTP server. Standbys may forward to it even if the HTTP port is off. */
  #startHttp(): void {
    const { config, authenticator, serverName, limits, createApp, addresses, tunePort } = this.#context;
    if (!createApp) return;
    const { store } = this.#opened;
    const { connections } = this;
    const sample = () => ({
      locks: store.table.lockCount,
      waiters: store.table.waiterCount - store.table.standbyCount,
      grants: this.#locks.grants,
    });
    const app = createApp({
      sessions: this.#sessions,
      dispatcher: this.#dispatcher,
      statistics: this.#resources.use(new Statistics(sample)),
      serverName,
      limits,
      log: connections.log,
      batch: this.#batch,
      monitoring: this.#monitoring(),
      apiKey: config.apiKey,
      newStreamId: () => randomString(STREAM_ID_BYTES),
      leases: this.#leases,
    });
    const { httpAddress, allowOrigin: origins } = config;
    const originGuard = new OriginGuard({
      origins,
      host: httpAddress?.host ?? "",
      // Without a port of its own, this daemon serves only standbys, whose ports may be on loopback.
      isLoopback: !httpAddress || isLoopback(httpAddress),
      allowsAnonymous: () => authenticator.allowsAnonymous,
    });
    const tcpPort = () => addresses()?.tcp?.port;
    this.#http = new HttpServer({
      connections,
      protocols: this.#protocols,
      authenticator,
      handleRequest: app.handle,
      isTraced: this.#context.tracing !== undefined,
      originGuard,
      tcpPort,
    });
    tunePort(this.#http.innerPort());
  }

  /** Builds the data sources for the health and metrics endpoints. */
  #monitoring(): Monitoring {
    const { config: { storeKind }, limits, audit, clock, reloads } = this.#context;
    const { store, forwardedCount = () => 0 } = this.#opened;
    const { connections } = this;
    const sessions = this.#sessions;
    const readiness = () =>
      readinessChecks({
        store,
        isDraining: sessions.drain.hasBegun,
        refusal: () => connections.refusal,
        memberFault: this.#context.memberFault,
      });
    const sources: Omit<MetricSources, "jobs" | "health" | "census"> = {
      jobRuns: this.#jobs.counts,
      build: { version: SOFTWARE_VERSION, store: storeKind, guarantee: store.guarantee },
      limits,
      locks: this.#locks,
      operations: this.#operations,
      sessions,
      connections,
      descriptors: this.#context.descriptors,
      forwardedCount,
      isActive: () => !this.gate.isClosed,
      lags: this.#resources.use(new EventLoopLag(clock)).lags,
      audit: audit.counts,
      reloads,
      ready: () => isHealthy(readiness()),
      process: () => processStats(epochMsOf(clock) / 1_000),
    };
    return {
      readiness,
      metrics: async (isVisible) => {
        const census = this.#locks.census(this.#administration.blockers.streaks());
        await forEachInSlices(store.table.allRequests(), census.count, () => this.#context.poll.next());
        const jobs = this.#jobs.forMetrics(isVisible);
        return renderMetrics({ ...sources, health: this.#health.latest, jobs, census });
      },
    };
  }

  #createJobs(): Jobs {
    const { log, limits, notifier, jobWatchIntervalMs } = this.#context;
    const isThrottled = (event: string) => event === "job.internal_error";
    return new Jobs({
      sessions: this.#sessions,
      timers: this.#timers,
      limits,
      log: throttledLog(log, this.#resources.use(new Throttle()), isThrottled),
      notifier,
      serverWithWrongClock: () => this.#health.isClockWrong ? this.#context.serverName : undefined,
      watchIntervalMs: jobWatchIntervalMs,
      batch: this.#batch,
    });
  }

  #createHealthMonitor(): HealthMonitor {
    const { store, cluster } = this.#opened;
    const { clock, log } = this.#context;
    const cycles = new WaitCycleMonitor(() => store.table.lastingCycles(clock.now()), log);
    return new HealthMonitor({
      ...this.#context,
      self: () => this.describeServer(),
      cluster,
      saved: store.map("health"),
      checkLocks: () => [...cycles.check(), ...reservationWarnings(store.reservations.names())],
      describeLocks: () => reservationNotes(store.reservations.names()),
      timers: this.#timers,
      batch: this.#batch,
    });
  }

  #createAdministration(): Administration {
    const { directory, config: { storeKind: store }, serverName: server, limits, requestDrain } =
      this.#context;
    const where = directory === undefined ? {} : { directory };
    return new Administration({
      sessions: this.#sessions,
      batch: this.#batch,
      daemon: { version: SOFTWARE_VERSION, server, store, ...where, limits: { ...limits } },
      health: this.#health,
      roster: this.#context.roster,
      connectionCount: () => this.connections.size,
      // Draining runs its own batch, so it must start after the request's batch.
      drain: () => queueMicrotask(requestDrain),
      drainTimeoutMs: limits.drainTimeoutMs,
    });
  }
}

function processStats(startSeconds: number): ProcessStats {
  const { user, system } = process.cpuUsage();
  return { cpuSeconds: (user + system) / 1_000_000, residentBytes: Deno.memoryUsage().rss, startSeconds };
}

/** Limits repeated denials to one audit record per second, so that clients cannot flood the audit log. */
function throttledAudit(audit: Audit, throttle: Throttle): (event: string, fields: LogFields) => void {
  return (event, fields) => {
    if (!event.startsWith("denied.")) return audit.record(event, fields);
    const write = (repeated: LogFields) => audit.record(event, { ...fields, ...repeated });
    throttle.write(event, String(fields.subject), write);
  };
}

function createProtocols(
  { serverName, limits, tracing }: ServiceContext,
  parts: Pick<NativeOptions, "sessions" | "leases" | "storeId" | "pingDelayMs">,
): Protocols {
  const { sessions } = parts;
  const { frameBytesMax, locksPerSessionMax, textSilenceMs, heartbeatMs } = limits;
  const options = {
    ...parts,
    server: { name: serverName, version: SOFTWARE_VERSION },
    limits: { frameBytesMax, locksPerSessionMax },
    heartbeatMs,
    tracing,
  };
  return {
    native: (channel) => new NativeHandler(options, channel),
    text: (channel) => new TextHandler({ sessions, textSilenceMs }, channel),
    original: (channel, upgrade) => new OriginalHandler({ sessions, access: upgrade?.access }, channel),
  };
}
