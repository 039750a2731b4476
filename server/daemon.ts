/**
 * Assembles a daemon from its store, sessions and ports, and manages its lifecycle.
 *
 * ```text
 *   start ──▶ SERVING ──▶ DRAINING ──▶ STOPPED
 *                 │  [drain]              ▲
 *                 └───────────────────────┘ [stop]
 * ```
 *
 * - SERVING: accepts connections, sessions and requests.
 * - DRAINING: all waits are cancelled, no locks are granted, and only `visit` sessions can be opened. Holders
 *   keep their locks until they release them or the drain timeout expires.
 * - STOPPED: no port, connection, lock, timer or file descriptor is left.
 *
 * @module
 */
import { dirname } from "node:path";
import process from "node:process";
import { getHeapStatistics } from "node:v8";
import type { Fault } from "../client/protocol/codes.ts";
import { MISSED_BEATS_MAX } from "../client/protocol/limits.ts";
import type { Guarantee } from "../client/protocol/messages.ts";
import { SOFTWARE_VERSION } from "../client/protocol/version.ts";
import type { Transport, TransportEvents } from "../client/transport/transport.ts";
import { ERRNO } from "../ffi/errno.ts";
import { Libc, raiseDescriptorLimit, readKernelText } from "../ffi/libc.ts";
import { assert } from "./runtime/assert.ts";
import { BatchClock, type Clock, epochMsOf, SYSTEM_CLOCK } from "./runtime/clock.ts";
import { Timers } from "./runtime/deadlines.ts";
import {
  defaultConnectionsMax,
  type DescriptorPlan,
  type Limits,
  memoryLimit,
  planAddress,
  planDescriptors,
  planLocks,
} from "./runtime/limits.ts";
import { type Log, type LogFields, Throttle, throttledLog } from "./runtime/log.ts";
import { randomString } from "./runtime/random_string.ts";
import { withErrorContext } from "./runtime/system_error.ts";
import { type Config, listeningWarnings } from "./config/config.ts";
import type { Protocols } from "./api/protocol_handler.ts";
import { LegacyHandler } from "./api/compat/original.ts";
import { NativeHandler } from "./api/native.ts";
import { TextHandler } from "./api/compat/godistlock.ts";
import { checkDirectoryAtStartup } from "./store/doctor/directory.ts";
import type { RequestHandler } from "./api/rest/request.ts";
import type { HttpApp } from "./api/rest/routes.ts";
import type { HttpContext, Monitoring } from "./api/rest/context.ts";
import { Jobs } from "./jobs/jobs.ts";
import { type Audit, auditInLog } from "./observe/audit.ts";
import { isHealthy, readinessChecks } from "./observe/health.ts";
import { EventLoopLag, History } from "./observe/history.ts";
import { type MetricSources, type ProcessStats, renderMetrics } from "./observe/metrics.ts";
import { NameClasses } from "./observe/name_classes.ts";
import { CountedCalls, LockCounters, StoreCounters } from "./observe/counters.ts";
import { OPEN_GATE } from "./session/access.ts";
import { openAccessKeyGate } from "./session/access_keys.ts";
import { Administration } from "./session/administration.ts";
import { type Observer, observers, Sessions } from "./session/sessions.ts";
import { TOMBSTONE_DIRECTORY } from "./store/directory/journal.ts";
import { PRIVATE_DIRECTORY } from "./store/directory/lock_files.ts";
import { DirectFiles } from "./store/directory/nfs/direct_files.ts";
import { JobThread } from "./store/directory/nfs/job_thread.ts";
import { clientLimits, detectNfs, openStore } from "./store/directory/open_store.ts";
import { secretOf } from "./store/directory/secret.ts";
import { SharingError } from "./store/directory/ledger.ts";
import { isOnNfs } from "./store/doctor/standalone.ts";
import type { Boot } from "./store/standalone/journal.ts";
import { exportLockFiles } from "./store/standalone/migration.ts";
import { openStandaloneStore, standaloneSecret } from "./store/standalone/open_store.ts";
import { shareDirectory } from "./store/standalone/owner.ts";
import type { EtcdStoreOptions } from "./store/etcd/etcd_store.ts";
import type { openEtcdStore } from "./store/etcd/open_store.ts";
import { JobFiles } from "./store/job_files.ts";
import type { JobStore } from "./store/job_store.ts";
import type { Store, StoreEffect } from "./store/store.ts";
import { connectInProcess } from "./net/in_process.ts";
import { Connections } from "./net/connections.ts";
import { type DaemonAddresses, Ports } from "./net/ports.ts";
import { SOCKET_BUFFER_BYTES } from "./net/socket.ts";
import { IoPoll } from "./runtime/io_poll.ts";
import { Scheduler } from "./runtime/scheduler.ts";

/** Longest delay of the daemon's single timer, in milliseconds. */
const TIMER_MS_MAX = 60_000;
/** How long shutdown waits for peers to disconnect and for the store to finish pending work. */
const STOP_TIMEOUT_MS = 2_000;
/** Long enough for random session ids to be unique across all daemons. */
const SESSION_ID_BYTES = 12;
/** Long enough for session secrets to be unguessable. */
const SECRET_BYTES = 16;
/** Likewise for event stream ids, and for the secret that HTTP lock keys are derived from. */
const STREAM_ID_BYTES = 12;
const KEY_SECRET_BYTES = 32;
/** The open file limit to assume without libc. Deno raises the limit at startup; macOS has `OPEN_MAX`. */
const ASSUMED_DESCRIPTORS = Deno.build.os === "darwin" ? 10_240 : Infinity;

/** A daemon's injected dependencies. */
export interface DaemonOptions {
  readonly log: Log;
  /** By default, audit records go to the main log. */
  readonly audit?: Audit & { reopen?(): void };
  /** Additional session observers, such as tracing. Metrics are always collected. */
  readonly extraObservers?: readonly Observer[] | undefined;
  readonly clock?: Clock;
  /**
   * Called on an internal error or a disk failure. The callback should exit the process without returning, so
   * that the kernel releases every lock.
   */
  readonly onBroken: (error: unknown) => void;
  /** Opens the etcd store. Injected so that programs that embed the daemon do not load gRPC. */
  readonly openEtcdStore?: typeof openEtcdStore;
  /** Creates the HTTP routes, and is injected for the same reason. Without it, only WebSockets are served. */
  readonly createApp?: (parts: HttpContext) => Pick<HttpApp, "handle">;
}

/** A running daemon. */
export class Daemon {
  readonly guarantee: Guarantee;
  readonly #opened: OpenedStore;
  readonly #options: DaemonOptions;
  readonly #log: Log;
  readonly #clock: Clock;
  readonly #resources: DisposableStack;
  readonly #connections: Connections;
  readonly #jobs: Jobs;
  readonly #ports: Ports;
  readonly #protocols: Protocols;
  readonly #poll = new IoPoll();
  readonly #reloads = new Reloads();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #timerDueMs = Infinity;
  /** Whether the timer is suspended until the event loop has polled for I/O. */
  #isAwaitingPoll = false;
  #isWakeScheduled = false;
  #drained: { readonly promise: Promise<void>; resolve(): void } | undefined;
  #stopped: Promise<void> | undefined;
  readonly #stopCompleted = Promise.withResolvers<void>();

  private constructor(
    config: Config,
    options: DaemonOptions,
    opened: OpenedStore,
    resources: DisposableStack,
  ) {
    const { log, onBroken } = options;
    const { clock, sessions, store, limits, serverName, timers, locks } = opened;
    this.#options = options;
    this.#opened = opened;
    this.#resources = resources;
    this.#log = log;
    this.#clock = clock;
    this.guarantee = store.guarantee;
    // Throttled so that clients cannot flood the log with connection errors.
    const throttled = throttledLog(log, resources.use(new Throttle()));
    const afterBatch = () => this.#afterBatch();
    const commit = () => store.commit();
    this.#connections = new Connections({
      clock,
      timers,
      log: throttled,
      limits,
      scheduler: new Scheduler(clock, () => this.#poll.next()),
      afterBatch,
      commit,
      onBroken,
    });
    const administration = this.#administration(config);
    const batch = (work: () => void) => this.#connections.batch(work);
    const jobLog = throttledLog(log, resources.use(new Throttle()), (event) => event === "job.store_failed");
    const jobs = this.#jobs = new Jobs({ ...opened, records: opened.jobRecords, log: jobLog, batch });
    this.#protocols = createProtocols(opened, administration, jobs);
    const app = options.createApp?.({
      sessions,
      administration,
      history: resources.use(
        new History(() => ({ locks: store.lockCount, waiters: store.waiterCount, grants: locks.grants })),
      ),
      serverName,
      limits,
      log: throttled,
      batch,
      jobs,
      monitoring: this.#monitoring(),
      apiKey: config.apiKey,
      newStreamId: () => randomString(STREAM_ID_BYTES),
      keySecret: keySecretOf(opened, config),
    });
    this.#ports = new Ports(config, {
      connections: this.#connections,
      protocols: this.#protocols,
      gate: sessions.gate,
      answer: app?.handle ?? NOT_FOUND,
    });
    this.#addReloads(config);
  }

  /** The listening addresses. */
  get addresses(): DaemonAddresses {
    return this.#ports.addresses;
  }

  /**
   * Starts a daemon. On failure, closes everything opened so far and rejects with an error about the
   * platform, libc, the directory, the ledger, the limits, the access keys or the TLS files, or with a system
   * error such as an address in use.
   */
  static async start(config: Config, options: DaemonOptions): Promise<Daemon> {
    using opening = new DisposableStack();
    for (const warning of listeningWarnings(config)) options.log.warn("listen.exposed", { warning });
    let started: Daemon | undefined;
    const wake = () => started && started.#wake();
    const opened = openStoreFor(config, { ...options, wake }, opening);
    const resources = opening.move();
    try {
      started = new Daemon(config, options, opened, resources);
      started.#afterBatch();
      const { heartbeatMs } = opened.limits;
      // The kernel must not drop an unresponsive peer before heartbeats would. With heartbeats disabled, a
      // client may stall indefinitely.
      const peerTimeoutMs = heartbeatMs && Math.max(60_000, MISSED_BEATS_MAX * heartbeatMs);
      const ports = started.#ports.numbers;
      for (const port of ports) opened.libc?.tuneSocket(port, peerTimeoutMs, SOCKET_BUFFER_BYTES);
      if (ports.length > 0) {
        await started.#poll.open().catch((error) => options.log.warn("daemon.io_poll_failed", { error }));
      }
      started.#logReady(config);
      return started;
    } catch (error) {
      resources.dispose();
      throw error;
    }
  }

  /** Connects an in-process client over the native protocol. `events` receives the daemon's messages. */
  join(events: TransportEvents): Transport {
    return connectInProcess(this.#connections, this.#protocols.native, events);
  }

  /** The reload function of each component, by name. On failure it throws and keeps the previous state. */
  get reloads(): ReadonlyMap<string, () => void | Promise<void>> {
    return this.#reloads.parts;
  }

  /** Reloads the access keys and the TLS certificate, and reopens the audit log. */
  async reload(): Promise<void> {
    await this.#reloads.run(this.#log, this.#opened.audit);
  }

  /**
   * Shuts down gracefully, and resolves once the daemon has stopped: when no session is left or the drain
   * timeout expires. Sessions with a grace period are left for the directory's next daemon to resume.
   * `isFinal` means that there will be no next daemon, so the drain waits for those sessions too.
   */
  async drain(isFinal = false): Promise<void> {
    const { sessions, store, limits: { drainTimeoutMs } } = this.#opened;
    if (!this.#drained) {
      this.#drained = Promise.withResolvers<void>();
      const timer = setTimeout(this.#drained.resolve, drainTimeoutMs);
      this.#connections.batch(() => sessions.drain(drainTimeoutMs, isFinal));
      const ending = [...sessions.all()].filter((session) => !sessions.survivesDrain(session));
      const locks = ending.reduce((sum, { id }) => sum + store.countsOf(id).locks, 0);
      this.#log.info("daemon.draining", { sessions: ending.length, locks, drainTimeoutMs });
      await this.#drained.promise;
      clearTimeout(timer);
    } else if (isFinal && !this.#stopped) {
      this.#connections.batch(() => sessions.drain(sessions.drainsInMs ?? 0, isFinal));
    }
    await this.#drained.promise;
    await this.stop();
  }

  /** Resolves when the daemon has stopped, for any reason. */
  get stopped(): Promise<void> {
    return this.#stopCompleted.promise;
  }

  /** Stops without draining: closes every session and frees all resources. Idempotent. */
  stop(): Promise<void> {
    return this.#stopped ??= this.#stop();
  }

  async #stop(): Promise<void> {
    const { sessions, store } = this.#opened;
    this.#log.info("daemon.stopping", { sessions: sessions.size, locks: store.lockCount });
    const empty = this.#connections.close();
    this.#connections.batch(() => sessions.disconnect("connected"));
    let timer: ReturnType<typeof setTimeout> | undefined;
    const timedOut = new Promise<void>((resolve) => timer = setTimeout(resolve, STOP_TIMEOUT_MS));
    let isSettled = !store.cluster;
    const settled = store.cluster?.settled().then(() => isSettled = true);
    await Promise.race([
      Promise.all([empty, this.#ports.settled(), this.#jobs.settled(), settled]),
      timedOut,
    ]);
    clearTimeout(timer);
    if (!isSettled) this.#log.warn("daemon.stop_incomplete", { waitedMs: STOP_TIMEOUT_MS });
    // Keep the ports bound until now. A replacement daemon that started earlier would tell resuming clients
    // that their sessions are gone.
    this.#ports.close();
    this.#connections.batch(() => this.#connections.destroyAll());
    await this.#ports.stop();
    this.#connections.batch(() => sessions.disconnect("all"));
    clearTimeout(this.#timer);
    this.#timer = undefined;
    await store.close();
    await this.#poll.close();
    // Ignores later wake-ups.
    this.#isWakeScheduled = true;
    this.#resources.dispose();
    this.#log.info("daemon.stopped");
    this.#stopCompleted.resolve();
  }

  /** Completes a finished drain, and arms the daemon's single timer for the next deadline. */
  #afterBatch(): void {
    const { store, timers, sessions } = this.#opened;
    if (this.#drained && sessions.isDrained()) this.#drained.resolve();
    if (this.#stopped || this.#isAwaitingPoll) return;
    const dueMs = Math.min(timers.nextMs(), store.nextDueMs);
    if (dueMs >= this.#timerDueMs) return;
    clearTimeout(this.#timer);
    this.#timerDueMs = dueMs;
    const delayMs = Math.min(Math.max(0, dueMs - this.#clock.now()), TIMER_MS_MAX);
    this.#timer = setTimeout(() => this.#onTimer(), delayMs);
    // An embedded daemon must not keep the host process alive. Its client does that while a request is
    // pending.
    if (!this.addresses.tcp && !this.addresses.http) Deno.unrefTimer(this.#timer);
  }

  /**
   * Runs due work. If more is already due, waits for an I/O poll first, because the runtime would otherwise
   * run due timers back to back and starve the sockets.
   */
  async #onTimer(): Promise<void> {
    this.#connections.batch(() => this.#tick());
    if (this.#timerDueMs > this.#clock.now()) return;
    clearTimeout(this.#timer);
    this.#timerDueMs = Infinity;
    this.#isAwaitingPoll = true;
    await this.#poll.next();
    this.#isAwaitingPoll = false;
    this.#afterBatch();
  }

  #tick(): void {
    this.#timerDueMs = Infinity;
    const now = this.#clock.now();
    const { timers, store, sessions } = this.#opened;
    timers.run(now);
    store.tick(now);
    sessions.endCommand();
  }

  /** Schedules a batch for the store's pending work. Multiple calls are coalesced. */
  #wake(): void {
    if (this.#isWakeScheduled) return;
    this.#isWakeScheduled = true;
    queueMicrotask(() => {
      this.#isWakeScheduled = false;
      this.#connections.batch(() => this.#tick());
    });
  }

  #addReloads({ tlsCert }: Config): void {
    const { audit, reloadAccessKeys, sessions } = this.#opened;
    if (audit.reopen) this.#reloads.add("audit", () => audit.reopen?.());
    if (tlsCert !== null) this.#reloads.add("tls", () => this.#ports.reloadCertificate());
    if (!reloadAccessKeys) return;
    this.#reloads.add("access-keys", () => {
      const haveRulesChanged = reloadAccessKeys();
      this.#connections.batch(() => {
        sessions.terminateRevoked();
        // Watchers need a resync, because they missed events for names that have just become readable [P-62].
        if (haveRulesChanged) sessions.watches.missed(sessions.clock.now());
      });
    });
  }

  /** Builds the data sources for the health and metrics endpoints. */
  #monitoring(): Monitoring {
    const { store, storeKind, sessions, limits, locks, operations, audit } = this.#opened;
    const readiness = () => {
      return readinessChecks({ store, sessions, refusal: () => this.#connections.refusal });
    };
    const sources: Omit<MetricSources, "jobs"> = {
      jobRuns: this.#jobs.counts,
      build: { version: SOFTWARE_VERSION, store: storeKind, guarantee: store.guarantee },
      limits,
      locks,
      operations,
      sessions,
      connections: this.#connections,
      lags: this.#resources.use(new EventLoopLag(this.#clock)).lags,
      audit: audit.counts,
      reloads: this.#reloads.counts,
      ready: () => isHealthy(readiness()),
      process: () => processStats(epochMsOf(this.#clock) / 1_000),
    };
    return {
      readiness,
      metrics: async (scraper) => renderMetrics({ ...sources, jobs: await this.#jobs.forMetrics(scraper) }),
    };
  }

  #administration({ directory }: Config): Administration {
    const { sessions, storeKind: store, serverName: server, limits } = this.#opened;
    const where = store !== "etcd" ? { directory: Deno.realPathSync(directory) } : {};
    return new Administration({
      sessions,
      clock: this.#clock,
      daemon: { version: SOFTWARE_VERSION, server, store, ...where, limits: { ...limits } },
      connectionCount: () => this.#connections.size,
      drain: () => {
        // Draining runs its own batch, so it must start after the request's batch.
        queueMicrotask(() => void this.drain(true).catch(this.#options.onBroken));
        return sessions.drainsInMs ?? limits.drainTimeoutMs;
      },
    });
  }

  #logReady({ directory, etcd, etcdPrefix, standalone }: Config): void {
    const { storeKind: store } = this.#opened;
    this.#log.info("daemon.ready", {
      tcp: formatAddress(this.addresses.tcp),
      http: formatAddress(this.addresses.http),
      ...(etcd ? { etcd, etcdPrefix } : { directory: Deno.realPathSync(directory) }),
      store,
      ...store === "standalone" && !standalone && { reason: "sharing a directory requires Linux and FFI" },
      guarantee: this.guarantee,
      version: SOFTWARE_VERSION,
      pid: Deno.pid,
      ...this.#opened.plan,
    });
  }
}

function formatAddress(address: Deno.NetAddr | null): string | null {
  if (!address) return null;
  const { hostname, port } = address;
  return hostname.includes(":") ? `[${hostname}]:${port}` : `${hostname}:${port}`;
}

function processStats(startSeconds: number): ProcessStats {
  const { user, system } = process.cpuUsage();
  return { cpuSeconds: (user + system) / 1_000_000, residentBytes: Deno.memoryUsage().rss, startSeconds };
}

/** The HTTP handler used when `createApp` is not given. */
const NOT_FOUND: RequestHandler = () => Promise.resolve({ status: 404, headers: {} });

/** An open store with its sessions and their dependencies. */
interface OpenedStore {
  /** Undefined without FFI. */
  readonly libc: Libc | undefined;
  readonly clock: BatchClock;
  readonly serverName: string;
  /** The configured limits, lowered to fit the available memory and file descriptors. */
  readonly limits: Limits;
  readonly plan: DescriptorPlan;
  readonly timers: Timers;
  readonly store: Store;
  readonly jobRecords: JobStore;
  readonly storeKind: "directory" | "standalone" | "etcd";
  readonly sessions: Sessions;
  readonly audit: NonNullable<DaemonOptions["audit"]>;
  /** Undefined without an access key file. On an AccessKeysFileError the previous keys stay in effect. */
  readonly reloadAccessKeys: (() => boolean) | undefined;
  readonly locks: LockCounters;
  readonly operations: StoreCounters;
}

/**
 * Opens the configured store, which calls `wake` when it has work to do outside a batch. Registers everything
 * it opens with `resources`. Throws the errors listed at {@link Daemon.start}.
 */
function openStoreFor(
  config: Config,
  options: DaemonOptions & Pick<EtcdStoreOptions, "wake">,
  resources: DisposableStack,
): OpenedStore {
  const { log, extraObservers = [], audit = auditInLog(log) } = options;
  const clock = new BatchClock(options.clock ?? SYSTEM_CLOCK);
  const { directory, etcd, accessKeys } = config;
  const libc = resources.use(Libc.openIfAvailable(config.libc));
  const isShared = libc !== undefined && !etcd && !config.standalone;
  if (isShared) prepareDirectory(config, libc, log, clock);
  const timers = new Timers(() => clock.running.now());
  const facts = isShared ? detectNfs(libc, directory) : undefined;
  const { plan, limits: fitted } = fitLimits(config, libc);
  const limits = { ...fitted, ...clientLimits(config.limits, facts?.leaseMs, log) };
  const serverName = config.serverName ?? hostName(libc) ?? "distrilock";
  const keys = accessKeys === null ? undefined : openAccessKeyGate(accessKeys, { clock, log });
  const locks = new LockCounters(new NameClasses(config.metricClasses ?? []));
  const operations = new StoreCounters();
  const effects = (effect: StoreEffect) => sessions.deliver(effect);
  const parts = { ...options, effects, clock, timers, limits, daemon: `${serverName}[${Deno.pid}]`, libc };
  const open = (): Store & { readonly jobRecords?: JobStore } => {
    if (etcd) {
      assert(options.openEtcdStore, "openEtcdStore is provided when etcd is configured");
      return options.openEtcdStore(config, parts, resources);
    }
    const [boot, throttled] = [bootOf(libc), throttledLog(log, resources.use(new Throttle()))];
    if (!isShared) {
      prepareStandalone(directory, libc);
      return openStandaloneStore({ ...parts, directory, boot, log: throttled });
    }
    const ownership = resources.use(new DisposableStack());
    exportLockFiles(libc, directory, {
      ...parts,
      boot,
      owner: ownership.use(shareDirectory(libc, directory)),
    });
    // Standalone daemons refuse NFS, and closing the file later could hang while the file server is down.
    if (facts) ownership.dispose();
    const report = failureReporter(directory, throttled);
    return openStore(facts, {
      ...parts,
      libc,
      saving: { log, bootMs: boot.uptimeMs, boot: boot.id },
      effects: (effect) => effects(effect.type === "refused" ? report(effect) : effect),
      report,
      directory,
      calls: new CountedCalls(libc, operations, clock.running),
      onCall: operations.record.bind(operations),
      keepFiles: config.keepFiles,
    });
  };
  const store = resources.adopt(open(), (opened) => void opened.close());
  const sessions = new Sessions({
    store,
    timers,
    clock,
    gate: keys?.gate ?? OPEN_GATE,
    newId: () => randomString(SESSION_ID_BYTES),
    newSecret: () => randomString(SECRET_BYTES),
    limits,
    keepMsMax: config.limits.graceMsMax,
    audit: throttledAudit(audit, resources.use(new Throttle())),
    observer: observers(locks, ...extraObservers),
  });
  const jobRecords = store.jobRecords ?? openJobFiles(directory, store, resources);
  const storeKind = etcd ? "etcd" : isShared ? "directory" : "standalone";
  const components = { timers, store, sessions, audit, jobRecords, locks, operations };
  return { libc, clock, serverName, limits, plan, storeKind, reloadAccessKeys: keys?.reload, ...components };
}

function openJobFiles(directory: string, { guarantee }: Store, resources: DisposableStack): JobStore {
  const folder = `${directory}/${PRIVATE_DIRECTORY}/jobs`;
  return guarantee === "nfs" ? resources.use(new JobThread(folder)) : new JobFiles(folder);
}

/** Returns the host name. Prefers libc, because `Deno.hostname()` requires an additional permission. */
function hostName(libc: Libc | undefined): string | undefined {
  if (libc) return readKernelText(libc, "/proc/sys/kernel/hostname")?.trim();
  return Deno.permissions.querySync({ name: "sys", kind: "hostname" }).state === "granted"
    ? Deno.hostname()
    : undefined;
}

function bootOf(libc: Libc | undefined): Boot {
  if (!libc) return { id: undefined, uptimeMs: () => Deno.osUptime() * 1_000 };
  return {
    id: readKernelText(libc, "/proc/sys/kernel/random/boot_id")?.trim(),
    uptimeMs: () => libc.bootMs(),
  };
}

/** Returns the secret from which HTTP lock keys are derived. It is persistent if sessions are. */
function keySecretOf({ store, storeKind, libc }: OpenedStore, { directory }: Config): Uint8Array {
  if (storeKind === "standalone") return standaloneSecret(directory);
  if (!store.savesSessions || !libc) return crypto.getRandomValues(new Uint8Array(KEY_SECRET_BYTES));
  return secretOf(store.guarantee === "nfs" ? new DirectFiles(libc) : libc, directory);
}

/** Creates a standalone daemon's directory if needed, and throws if it is on NFS. */
function prepareStandalone(directory: string, libc: Libc | undefined): void {
  withErrorContext(
    `Cannot create the directory ${JSON.stringify(directory)}`,
    () => Deno.mkdirSync(`${directory}/${PRIVATE_DIRECTORY}`, { recursive: true, mode: 0o700 }),
  );
  if (!isOnNfs(directory, libc)) return;
  throw new SharingError(
    `Cannot use ${directory}: the standalone store does not support NFS. Use a local disk, or run with FFI and without --standalone.`,
  );
}

/** Lowers the configured limits to fit the memory and file descriptors of this process. */
function fitLimits(config: Config, libc: Libc | undefined) {
  const memoryBytes = memoryLimit((path) => libc && readKernelText(libc, path));
  const connectionsMax = config.fitsConnectionsToMemory
    ? defaultConnectionsMax(memoryBytes)
    : config.limits.connectionsMax;
  const plan = planDescriptors(libc ? raiseDescriptorLimit(libc) : ASSUMED_DESCRIPTORS, { connectionsMax });
  const heapBytes = getHeapStatistics().heap_size_limit;
  const locksMax = config.locksMax ??
    planLocks({ heapBytes, memoryBytes }, config.etcd ? "etcd" : "directory");
  const connectionsPerAddressMax = planAddress(plan, config.limits);
  return { plan, limits: { ...config.limits, ...plan, connectionsPerAddressMax, locksMax } };
}

/** Creates the lock directory if needed, and throws if it does not support reliable locking. */
function prepareDirectory(config: Config, libc: Libc, log: Log, clock: Clock): void {
  const { directory, force, limits } = config;
  // A new directory is private to its owner, because anyone who can open a lock file can lock it. It inherits
  // its parent's owner even when root creates it. An existing directory keeps its permissions.
  const make = (path: string): number => {
    const failure = libc.makeDirectory(path);
    const isDeep = failure === -ERRNO.ENOENT && dirname(path) !== path;
    return isDeep && make(dirname(path)) === 0 ? libc.makeDirectory(path) : failure;
  };
  if (make(directory) < 0) {
    withErrorContext(
      `Cannot create the directory ${JSON.stringify(directory)}`,
      () => Deno.mkdirSync(directory, { recursive: true, mode: 0o700 }),
    );
  }
  // Report a failure to create the subdirectory only after the directory checks, which give better advice.
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const failure = libc.makeDirectory(own);
  checkDirectoryAtStartup({ calls: libc, directory, limits, wallMs: clock.wallMs(), log, force });
  if (failure < 0 && failure !== -ERRNO.EEXIST) {
    withErrorContext(
      `Cannot create the directory ${JSON.stringify(own)}`,
      () => Deno.mkdirSync(own, { mode: 0o700 }),
    );
  }
  libc.makeDirectory(`${own}/${TOMBSTONE_DIRECTORY}`);
}

/** Logs directory failures, and strips the directory's path from the error that clients receive. */
function failureReporter(directory: string, log: Log): <T extends Fault>(fault: T) => T {
  const folders = [`${directory}/`, `${Deno.realPathSync(directory)}/`];
  return (fault) => {
    if (fault.code === "STORE_UNAVAILABLE") log.warn("directory.failed", { error: fault.message });
    return {
      ...fault,
      message: folders.reduce((text, folder) => text.replaceAll(folder, ""), fault.message),
    };
  };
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
  { serverName, limits, sessions }: OpenedStore,
  administration: Administration,
  jobs: Jobs,
): Protocols {
  const { frameBytesMax, locksPerSessionMax, waitersPerSessionMax, textSilenceMs, heartbeatMs } = limits;
  const options = {
    sessions,
    administration,
    jobs,
    server: { name: serverName, version: SOFTWARE_VERSION },
    limits: { frameBytesMax, locksPerSessionMax, waitersPerSessionMax },
    heartbeatMs,
  };
  return {
    native: (channel) => new NativeHandler(options, channel),
    text: (channel) => new TextHandler({ sessions, textSilenceMs }, channel),
    legacy: (channel, access) => new LegacyHandler({ sessions, access }, channel),
  };
}

/**
 * The components that reload their files on SIGHUP. A component that fails keeps its previous state and does
 * not affect the others.
 */
export class Reloads {
  readonly counts = { done: 0, failed: 0 };
  readonly parts = new Map<string, () => void | Promise<void>>();

  /** Registers a component. On failure, `reload` must throw and keep the previous state. */
  add(part: string, reload: () => void | Promise<void>): void {
    this.parts.set(part, reload);
  }

  /** Reloads every component. Failures are logged, not thrown. */
  async run(log: Log, audit: Audit): Promise<void> {
    for (const [part, reload] of this.parts) {
      try {
        await reload();
        this.counts.done++;
        log.info("daemon.reloaded", { part });
        audit.record("config.reload", { part, done: true });
      } catch (error) {
        this.counts.failed++;
        log.error("daemon.reload_failed", { part, error });
        audit.record("config.reload", { part, done: false });
      }
    }
  }
}
