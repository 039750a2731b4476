/**
 * A daemon: its store, its sessions, and the ports through which clients reach them.
 *
 * ```text
 *   start ──▶ SERVING ──▶ DRAINING ──▶ STOPPED
 *                 │  [drain]              ▲
 *                 └───────────────────────┘ [stop]
 * ```
 *
 * - SERVING: accepts connections, sessions and requests.
 * - DRAINING: accepts new sessions only for a visit, grants no new lock, and has ended all waits. Holders
 *   keep their locks until they release them, or the drain time is over.
 * - STOPPED: no port, connection, lock, timer or file descriptor is left.
 *
 * @module
 */
import { dirname } from "node:path";
import process from "node:process";
import { getHeapStatistics } from "node:v8";
import type { Fault } from "../client/protocol/codes.ts";
import { SILENT_BEATS_MAX } from "../client/protocol/limits.ts";
import type { Guarantee } from "../client/protocol/messages.ts";
import { SOFTWARE_VERSION } from "../client/protocol/version.ts";
import type { Transport, TransportEvents } from "../client/transport/transport.ts";
import { ERRNO } from "../ffi/errno.ts";
import { Libc, raiseDescriptorLimit, readKernelText } from "../ffi/libc.ts";
import { assert } from "./runtime/assert.ts";
import { type Clock, epochMsOf, SYSTEM_CLOCK, TurnClock } from "./runtime/clock.ts";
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
import { randomText } from "./runtime/random_text.ts";
import { orSay } from "./runtime/system_error.ts";
import { type Config, listeningWarnings } from "./config/config.ts";
import type { Dialects } from "./api/conversation.ts";
import { LegacyConversation } from "./api/compat/original.ts";
import { NativeConversation } from "./api/native.ts";
import { TextConversation } from "./api/compat/godistlock.ts";
import { admitDirectory } from "./store/doctor/directory.ts";
import type { Answerer } from "./api/rest/request.ts";
import type { HttpApp } from "./api/rest/routes.ts";
import type { HttpParts, OperationParts } from "./api/rest/context.ts";
import { type Audit, auditInLog } from "./observe/audit.ts";
import { isHealthy, readinessChecks } from "./observe/health.ts";
import { EventLoopLag, History } from "./observe/history.ts";
import { type MetricSources, type ProcessFigures, renderMetrics } from "./observe/metrics.ts";
import { NameClasses } from "./observe/name_classes.ts";
import { CountedCalls, LockTally, StoreTally } from "./observe/tallies.ts";
import { OPEN_GATE } from "./session/access.ts";
import { openAccessKeyGate } from "./session/access_keys.ts";
import { Administration } from "./session/administration.ts";
import { type Observer, observers, Sessions } from "./session/sessions.ts";
import { ENDED } from "./store/directory/journal.ts";
import { PRIVATE_DIRECTORY } from "./store/directory/lock_files.ts";
import { DirectFiles } from "./store/directory/nfs/direct_files.ts";
import { clientLimits, lookAtNfs, openStore } from "./store/directory/open_store.ts";
import { secretOf } from "./store/directory/saved_sessions.ts";
import type { EtcdStoreOptions } from "./store/etcd/etcd_store.ts";
import type { openEtcdStore } from "./store/etcd/open_store.ts";
import type { Store, StoreEffect } from "./store/store.ts";
import { joinInProcess } from "./net/in_process.ts";
import { Connections } from "./net/connections.ts";
import { type DaemonAddresses, Ports } from "./net/ports.ts";
import { SOCKET_BUFFER_BYTES } from "./net/socket.ts";
import { IoPoll } from "./runtime/io_poll.ts";
import { Scheduler } from "./runtime/scheduler.ts";

/** Longest delay of the daemon's single timer, in milliseconds. */
const TIMER_MS_MAX = 60_000;
/** Time limit for peers to close their side of a connection that the daemon ended, in milliseconds. */
const FAREWELL_MS = 2_000;
/** Length of a session id: no two sessions of any daemons ever share one. */
const SESSION_ID_BYTES = 12;
/** Length of a session's secret, which must not be guessed. */
const SECRET_BYTES = 16;
/** Length of a stream's name, and of a lock's key, which must not be guessed. */
const WORD_BYTES = 12;
const KEY_SECRET_BYTES = 32;

/** What a daemon needs besides its configuration. */
export interface DaemonOptions {
  readonly log: Log;
  /** Default: the audit log is part of the log. */
  readonly audit?: Audit & { reopen?(): void };
  /** Further observers of the sessions, such as traces; metrics are always collected. */
  readonly onlookers?: readonly Observer[] | undefined;
  readonly clock?: Clock;
  /**
   * Called after an internal error, or when the disk has failed. The process should end within the call: the
   * kernel then releases every lock.
   */
  readonly onBroken: (error: unknown) => void;
  /**
   * Opens the store on an etcd cluster, if one is configured. It is passed in, not imported, so that a
   * program with an embedded lock table loads no gRPC.
   */
  readonly openEtcdStore?: typeof openEtcdStore;
  /**
   * Makes the application for HTTP requests; without it the HTTP port accepts WebSockets only. Passed in for
   * the same reason.
   */
  readonly createApp?: (parts: HttpParts) => Pick<HttpApp, "answer">;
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
  readonly #ports: Ports;
  readonly #dialects: Dialects;
  readonly #poll = new IoPoll();
  readonly #reloads = new Reloads();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #timerDueMs = Infinity;
  /** Whether the timer waits for a look at the sockets. */
  #isResting = false;
  #isWoken = false;
  #drained: { readonly promise: Promise<void>; resolve(): void } | undefined;
  #stopped: Promise<void> | undefined;
  readonly #gone = Promise.withResolvers<void>();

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
    // Throttled, since clients can cause errors of their connections at will.
    const throttled = throttledLog(log, resources.use(new Throttle()));
    const afterBatch = () => this.#afterBatch();
    const commit = () => store.commit?.();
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
    this.#dialects = makeDialects(opened, administration);
    const app = options.createApp?.({
      sessions,
      administration,
      history: resources.use(
        new History(() => ({ locks: store.lockCount, waiters: store.waiterCount, grants: locks.grants })),
      ),
      serverName,
      limits,
      log: throttled,
      batch: (work) => this.#connections.batch(work),
      operation: this.#operation(),
      apiKey: config.apiKey,
      newWord: () => randomText(WORD_BYTES),
      keySecret: store.savesSessions
        ? secretOf(store.guarantee === "nfs" ? new DirectFiles(opened.libc) : opened.libc, config.directory)
        : crypto.getRandomValues(new Uint8Array(KEY_SECRET_BYTES)),
    });
    this.#ports = new Ports(config, {
      connections: this.#connections,
      dialects: this.#dialects,
      gate: sessions.gate,
      answer: app?.answer ?? NOT_FOUND,
    });
    this.#addReloads(config);
  }

  /** The addresses on which it listens. */
  get addresses(): DaemonAddresses {
    return this.#ports.addresses;
  }

  /**
   * Starts a daemon. Rejects with a LibcUnavailableError, UnsupportedPlatformError, UnfitDirectoryError,
   * LedgerError, LimitsError, AccessKeysFileError, TlsFilesError or an error of the operating system (the
   * directory cannot be created, an address is in use). Everything that was opened is then closed again.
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
      // Not sooner than by heartbeats: without them a program may stand still for as long as it likes.
      const deafMs = heartbeatMs && Math.max(60_000, SILENT_BEATS_MAX * heartbeatMs);
      const ports = started.#ports.numbers;
      for (const port of ports) opened.libc.tuneSocket(port, deafMs, SOCKET_BUFFER_BYTES);
      if (ports.length > 0) {
        await started.#poll.open().catch((error) => options.log.warn("daemon.unwatched", { error }));
      }
      started.#logReady(config);
      return started;
    } catch (error) {
      resources.dispose();
      throw error;
    }
  }

  /** Connects a client in this process, in the native protocol; `events` receives the daemon's messages. */
  join(events: TransportEvents): Transport {
    return joinInProcess(this.#connections, this.#dialects.native, events);
  }

  /**
   * The parts that can be reloaded, by name. Each throws, or rejects, when it fails and keeps its old state.
   */
  get reloads(): ReadonlyMap<string, () => void | Promise<void>> {
    return this.#reloads.parts;
  }

  /**
   * Reloads files that may have changed, and reopens the audit file. A part that fails keeps its old state.
   */
  async reload(): Promise<void> {
    await this.#reloads.run(this.#log, this.#opened.audit);
  }

  /**
   * Drains the daemon: it leaves service, and stops when no session is left, at the latest when the drain
   * time is over. Sessions with a grace continue at the next daemon of the directory; `isFinal`: there will
   * be none, so they may finish here as well. Resolves when it has stopped.
   */
  async drain(isFinal = false): Promise<void> {
    const { sessions, store, limits: { drainTimeoutMs } } = this.#opened;
    if (!this.#drained) {
      this.#drained = Promise.withResolvers<void>();
      const timer = setTimeout(this.#drained.resolve, drainTimeoutMs);
      this.#connections.batch(() => sessions.drain(drainTimeoutMs, isFinal));
      const ending = [...sessions.all()].filter((session) => !sessions.staysToTheEnd(session));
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
    return this.#gone.promise;
  }

  /** Stops the daemon: ends every session and releases everything. Resolves when that is done. */
  stop(): Promise<void> {
    return this.#stopped ??= this.#stop();
  }

  async #stop(): Promise<void> {
    const { sessions, store } = this.#opened;
    this.#log.info("daemon.stopping", { sessions: sessions.size, locks: store.lockCount });
    const empty = this.#connections.close();
    this.#connections.batch(() => sessions.hangUp("connected"));
    let patience: ReturnType<typeof setTimeout> | undefined;
    const late = new Promise<void>((resolve) => patience = setTimeout(resolve, FAREWELL_MS));
    let isSettled = !store.settled;
    const settled = store.settled?.().then(() => isSettled = true);
    await Promise.race([Promise.all([empty, this.#ports.settled(), settled]), late]);
    clearTimeout(patience);
    if (!isSettled) this.#log.warn("daemon.stop_incomplete", { waitedMs: FAREWELL_MS });
    // Not before: the next daemon at this address would tell clients that their sessions are gone.
    this.#ports.close();
    this.#connections.batch(() => this.#connections.destroyAll());
    await this.#ports.stop();
    this.#connections.batch(() => sessions.hangUp("all"));
    clearTimeout(this.#timer);
    this.#timer = undefined;
    await store.close();
    await this.#poll.close();
    // Ignores later wake-ups.
    this.#isWoken = true;
    this.#resources.dispose();
    this.#log.info("daemon.stopped");
    this.#gone.resolve();
  }

  /** Sets the single timer for the next deadline. The work itself is done in later turns. */
  #afterBatch(): void {
    const { store, timers, sessions } = this.#opened;
    if (this.#drained && sessions.isDrained()) this.#drained.resolve();
    if (this.#stopped || this.#isResting) return;
    const dueMs = Math.min(timers.nextMs(), store.nextDueMs);
    if (dueMs >= this.#timerDueMs) return;
    clearTimeout(this.#timer);
    this.#timerDueMs = dueMs;
    const delayMs = Math.min(Math.max(0, dueMs - this.#clock.now()), TIMER_MS_MAX);
    this.#timer = setTimeout(() => this.#onTimer(), delayMs);
    // Without ports the daemon is part of another program, whose client keeps it alive while it waits.
    if (!this.addresses.tcp && !this.addresses.http) Deno.unrefTimer(this.#timer);
  }

  /** Does what is due. The rest waits for the sockets, which get no turn between timers that are due. */
  async #onTimer(): Promise<void> {
    this.#connections.batch(() => this.#tick());
    if (this.#timerDueMs > this.#clock.now()) return;
    clearTimeout(this.#timer);
    this.#timerDueMs = Infinity;
    this.#isResting = true;
    await this.#poll.next();
    this.#isResting = false;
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

  /** Starts a turn soon for work of the store, once for any number of calls. */
  #wake(): void {
    if (this.#isWoken) return;
    this.#isWoken = true;
    queueMicrotask(() => {
      this.#isWoken = false;
      this.#connections.batch(() => this.#tick());
    });
  }

  #addReloads({ tlsCert }: Config): void {
    const { audit, reloadAccessKeys, sessions } = this.#opened;
    if (audit.reopen) this.#reloads.add("audit", () => audit.reopen?.());
    if (tlsCert !== null) this.#reloads.add("tls", () => this.#ports.reloadCertificate());
    if (!reloadAccessKeys) return;
    this.#reloads.add("access-keys", () => {
      const hasOtherRules = reloadAccessKeys();
      this.#connections.batch(() => {
        sessions.endWithdrawn();
        // Watches were told nothing of names that they may read now [P-62].
        if (hasOtherRules) sessions.watches.missed(sessions.clock.now());
      });
    });
  }

  /** Returns the parts for health checks and metrics. */
  #operation(): OperationParts {
    const { store, storeKind, sessions, limits, locks, operations, audit } = this.#opened;
    const readiness = () => {
      return readinessChecks({ store, sessions, refusal: () => this.#connections.refusal });
    };
    const sources: MetricSources = {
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
      process: () => processFigures(epochMsOf(this.#clock) / 1_000),
    };
    return { readiness, metrics: () => renderMetrics(sources) };
  }

  #administration({ directory }: Config): Administration {
    const { sessions, storeKind: store, serverName: server, limits } = this.#opened;
    const where = store === "directory" ? { directory: Deno.realPathSync(directory) } : {};
    return new Administration({
      sessions,
      clock: this.#clock,
      daemon: { version: SOFTWARE_VERSION, server, store, ...where, limits: { ...limits } },
      connectionCount: () => this.#connections.size,
      drain: () => {
        // Starts the drain after the turn of the request: it is a separate turn.
        queueMicrotask(() => void this.drain(true).catch(this.#options.onBroken));
        return sessions.drainsInMs ?? limits.drainTimeoutMs;
      },
    });
  }

  #logReady({ directory, etcd, etcdPrefix }: Config): void {
    this.#log.info("daemon.ready", {
      tcp: shownAddress(this.addresses.tcp),
      http: shownAddress(this.addresses.http),
      ...(etcd ? { etcd, etcdPrefix } : { directory: Deno.realPathSync(directory) }),
      guarantee: this.guarantee,
      version: SOFTWARE_VERSION,
      pid: Deno.pid,
      ...this.#opened.plan,
    });
  }
}

function shownAddress(address: Deno.NetAddr | null): string | null {
  if (!address) return null;
  const { hostname, port } = address;
  return hostname.includes(":") ? `[${hostname}]:${port}` : `${hostname}:${port}`;
}

function processFigures(startSeconds: number): ProcessFigures {
  const { user, system } = process.cpuUsage();
  return { cpuSeconds: (user + system) / 1_000_000, residentBytes: Deno.memoryUsage().rss, startSeconds };
}

/** Answers HTTP requests of a daemon without an application. */
const NOT_FOUND: Answerer = () => Promise.resolve({ status: 404, headers: {} });

/** The store of a daemon with its sessions, and what they need. */
interface OpenedStore {
  readonly libc: Libc;
  readonly clock: TurnClock;
  readonly serverName: string;
  /** As configured, but with at most as many connections as there are file descriptors for. */
  readonly limits: Limits;
  readonly plan: DescriptorPlan;
  /** All tasks of the daemon that are due at some time. */
  readonly timers: Timers;
  readonly store: Store;
  /** The kind of store, for people: `directory` or `etcd`. */
  readonly storeKind: string;
  readonly sessions: Sessions;
  readonly audit: NonNullable<DaemonOptions["audit"]>;
  /**
   * Throws an AccessKeysFileError, and then keeps the old access keys. Undefined when there is no such file.
   */
  readonly reloadAccessKeys: (() => boolean) | undefined;
  /** Counts the events of locks. */
  readonly locks: LockTally;
  /** Counts the operations of the store. */
  readonly operations: StoreTally;
}

/**
 * Opens the configured store; it calls `wake` when it has work or effects outside of a turn. Everything that
 * is opened is added to `resources`. Throws the errors of {@link Daemon.start}.
 */
function openStoreFor(
  config: Config,
  options: DaemonOptions & Pick<EtcdStoreOptions, "wake">,
  resources: DisposableStack,
): OpenedStore {
  const { log, onlookers = [], audit = auditInLog(log) } = options;
  const clock = new TurnClock(options.clock ?? SYSTEM_CLOCK);
  const { directory, etcd, accessKeys } = config;
  const libc = resources.use(Libc.open(config.libc ?? undefined));
  if (!etcd) prepareDirectory(config, libc, log, clock);
  const timers = new Timers(() => clock.running.now());
  const facts = etcd ? undefined : lookAtNfs(libc, directory);
  const { plan, limits: fitted } = fitLimits(config, libc);
  const limits = { ...fitted, ...clientLimits(config.limits, facts?.leaseMs, log) };
  // Reads the host name from the kernel, since asking the runtime takes one more permission.
  const host = readKernelText(libc, "/proc/sys/kernel/hostname")?.trim();
  const serverName = config.serverName ?? host ?? "distrilock";
  const keys = accessKeys === null ? undefined : openAccessKeyGate(accessKeys, { clock, log });
  const locks = new LockTally(new NameClasses(config.metricClasses ?? []));
  const operations = new StoreTally();
  const effects = (effect: StoreEffect) => sessions.deliver(effect);
  const parts = { ...options, effects, clock, timers, limits, daemon: `${serverName}[${Deno.pid}]`, libc };
  const open = (): Store => {
    if (etcd) {
      assert(options.openEtcdStore, "who may be told of a cluster can open it");
      return options.openEtcdStore(config, parts, resources);
    }
    const { keepFiles, sole } = config;
    const calls = new CountedCalls(libc, operations, clock.running);
    const report = failureReporter(directory, throttledLog(log, resources.use(new Throttle())));
    return openStore(facts, {
      ...parts,
      saving: {
        log,
        bootMs: () => libc.bootMs(),
        boot: readKernelText(libc, "/proc/sys/kernel/random/boot_id")?.trim(),
      },
      effects: (effect) => effects(effect.type === "refused" ? report(effect) : effect),
      report,
      directory,
      calls,
      onCall: operations.note.bind(operations),
      keepFiles,
      sole,
    });
  };
  const store = resources.adopt(open(), (opened) => void opened.close());
  const sessions = new Sessions({
    store,
    timers,
    clock,
    gate: keys?.gate ?? OPEN_GATE,
    newId: () => randomText(SESSION_ID_BYTES),
    newSecret: () => randomText(SECRET_BYTES),
    limits,
    keepMsMax: config.limits.graceMsMax,
    audit: throttledAudit(audit, resources.use(new Throttle())),
    observer: observers(locks, ...onlookers),
  });
  const reloadAccessKeys = keys && (() => keys.reload());
  const storeKind = etcd ? "etcd" : "directory";
  const told = { timers, store, storeKind, sessions, audit, reloadAccessKeys, locks, operations };
  return { libc, clock, serverName, limits, plan, ...told };
}

/** Lowers the configured limits to fit the memory and file descriptors of this process. */
function fitLimits(config: Config, libc: Libc) {
  const memoryBytes = memoryLimit((path) => readKernelText(libc, path));
  const connectionsMax = config.fitsConnectionsToMemory
    ? defaultConnectionsMax(memoryBytes)
    : config.limits.connectionsMax;
  const plan = planDescriptors(raiseDescriptorLimit(libc), { connectionsMax });
  const heapBytes = getHeapStatistics().heap_size_limit;
  const locksMax = planLocks({ heapBytes, memoryBytes }, config.etcd ? "etcd" : "directory");
  const connectionsPerAddressMax = planAddress(plan, config.limits);
  return { plan, limits: { ...config.limits, ...plan, connectionsPerAddressMax, locksMax } };
}

/** Creates the directory if it is missing, and refuses one that is unfit for locks. */
function prepareDirectory(config: Config, libc: Libc, log: Log, clock: Clock): void {
  const { directory, force, limits } = config;
  // Only its owner gets access: any process that can open a lock file can lock it. That is the owner of the
  // folder around it, also if root comes first. An existing directory keeps its permissions.
  const make = (path: string): number => {
    const failure = libc.makeDirectory(path);
    const isDeep = failure === -ERRNO.ENOENT && dirname(path) !== path;
    return isDeep && make(dirname(path)) === 0 ? libc.makeDirectory(path) : failure;
  };
  if (make(directory) < 0) {
    orSay(
      `Cannot make the directory ${JSON.stringify(directory)}`,
      () => Deno.mkdirSync(directory, { recursive: true, mode: 0o700 }),
    );
  }
  // It may exist already. The examination has better advice for most other problems, so it comes first.
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const failure = libc.makeDirectory(own);
  admitDirectory({ calls: libc, directory, limits, wallMs: clock.wallMs(), log, force });
  if (failure < 0 && failure !== -ERRNO.EEXIST) {
    orSay(`Cannot make the directory ${JSON.stringify(own)}`, () => Deno.mkdirSync(own, { mode: 0o700 }));
  }
  libc.makeDirectory(`${own}/${ENDED}`);
}

/** Logs the failures of a directory. Clients are told which file is at fault, but not its path. */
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

/**
 * Throttles denials in the audit log to one line a second, since clients without rights can cause them at
 * will.
 */
function throttledAudit(audit: Audit, throttle: Throttle): (event: string, fields: LogFields) => void {
  return (event, fields) => {
    if (!event.startsWith("denied.")) return audit.record(event, fields);
    const write = (repeated: LogFields) => audit.record(event, { ...fields, ...repeated });
    throttle.write(event, String(fields.subject), write);
  };
}

function makeDialects(
  { serverName, limits, sessions }: OpenedStore,
  administration: Administration,
): Dialects {
  const { frameBytesMax, locksPerSessionMax, waitersPerSessionMax, textSilenceMs, heartbeatMs } = limits;
  const options = {
    sessions,
    administration,
    server: { name: serverName, version: SOFTWARE_VERSION },
    limits: { frameBytesMax, locksPerSessionMax, waitersPerSessionMax },
    heartbeatMs,
  };
  return {
    native: (wire) => new NativeConversation(options, wire),
    text: (wire) => new TextConversation({ sessions, textSilenceMs }, wire),
    legacy: (wire, access) => new LegacyConversation({ sessions, access }, wire),
  };
}

/**
 * Parts of a daemon that are reloaded or reopened on SIGHUP, so that files can be changed or moved while it
 * runs. Each part is independent: one that fails keeps its old state.
 */
export class Reloads {
  /** Number of successful and failed reloads of parts. */
  readonly counts = { done: 0, failed: 0 };
  readonly parts = new Map<string, () => void | Promise<void>>();

  /** Adds a part; `reload` throws when it keeps its old state. */
  add(part: string, reload: () => void | Promise<void>): void {
    this.parts.set(part, reload);
  }

  /** Reloads every part, and logs each result. Never rejects because of a part. */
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
