/**
 * A daemon: its ports, its configuration and its lifecycle. It serves clients through a {@link Service} on
 * its own store, or through a `ClusterNode`.
 *
 * @module
 */
import { dirname } from "node:path";
import { getHeapStatistics } from "node:v8";
import type { Fault } from "../client/protocol/codes.ts";
import { MISSED_BEATS_MAX } from "../client/protocol/limits.ts";
import type { Guarantee } from "../client/protocol/messages.ts";
import { SOFTWARE_VERSION } from "../client/protocol/version.ts";
import { ERRNO } from "../ffi/errno.ts";
import { Libc, raiseDescriptorLimit, readKernelText } from "../ffi/libc.ts";
import { ClusterNode, type NodeOptions } from "./cluster/node.ts";
import { type Config, listeningWarnings } from "./config/config.ts";
import type { HistoryStorage, Query } from "./history/entries.ts";
import { type DaemonAddresses, Ports } from "./net/ports.ts";
import { type Socket, SOCKET_BUFFER_BYTES } from "./net/socket.ts";
import { type Audit, auditInLog } from "./observe/audit.ts";
import { CountedCalls } from "./observe/counters.ts";
import { assert } from "./runtime/assert.ts";
import { BatchClock, type Clock, SYSTEM_CLOCK } from "./runtime/clock.ts";
import { IoPoll } from "./runtime/io_poll.ts";
import {
  defaultConnectionsMax,
  type DescriptorPlan,
  memoryLimit,
  planAddress,
  planDescriptors,
  planLocks,
} from "./runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "./runtime/log.ts";
import { Notifier, type NotifierOptions } from "./runtime/notifier.ts";
import { withErrorContext } from "./runtime/system_error.ts";
import {
  KEY_SECRET_BYTES,
  type OpenedStore,
  Service,
  type ServiceContext,
  type StoreParts,
} from "./service.ts";
import { OPEN_GATE } from "./session/access.ts";
import { openAccessKeyGate } from "./session/access_keys.ts";
import { DirectoryContents } from "./store/directory/contents.ts";
import { TOMBSTONE_DIRECTORY } from "./store/directory/journal.ts";
import { SharingError } from "./store/format/ledger.ts";
import { PRIVATE_DIRECTORY } from "./store/format/private_directory.ts";
import { ContentsThread } from "./store/directory/nfs/contents_thread.ts";
import { DirectFiles } from "./store/directory/nfs/direct_files.ts";
import { JobThread } from "./store/directory/nfs/job_thread.ts";
import type { NfsFacts } from "./store/directory/nfs/mount.ts";
import { clientLimits, detectNfs, openStore } from "./store/directory/open_store.ts";
import { secretOf } from "./store/directory/secret.ts";
import { shareDirectory } from "./store/directory/sharing.ts";
import { checkDirectoryAtStartup } from "./store/doctor/directory.ts";
import { isOnNfs } from "./store/doctor/local.ts";
import { JobFiles } from "./store/job_files.ts";
import type { JobStore } from "./store/job_store.ts";
import { LocalElection, type LocalElectionOptions } from "./store/local/election.ts";
import type { Boot } from "./store/local/journal_time.ts";
import { checkSettings } from "./store/local/settings.ts";
import { LocalLockFiles } from "./store/lock_files/lock_files.ts";
import type { Store } from "./store/store.ts";

/** The open file limit to assume without libc. Deno raises the limit at startup; macOS has `OPEN_MAX`. */
const ASSUMED_DESCRIPTORS = Deno.build.os === "darwin" ? 10_240 : Infinity;

/** Where the standbys of a local directory connect if they cannot use its Unix socket. */
const LOCAL_PEER = { host: "127.0.0.1", listenHost: "127.0.0.1", port: 0 };

/** A daemon's injected dependencies. */
export interface DaemonOptions
  extends
    Pick<ServiceContext, "log" | "extraObservers" | "createApp" | "jobWatchIntervalMs" | "healthIntervalMs">,
    Pick<NodeOptions, "handOver"> {
  /** By default, audit records go to the main log. */
  readonly audit?: Audit & { reopen?(): void };
  readonly clock?: Clock;
  /** Sends the requests of `--notify-url`. */
  readonly fetchWebhook?: NotifierOptions["fetch"];
  /**
   * Called on an internal error or a disk failure. The callback should exit the process without returning, so
   * that the kernel releases every lock.
   */
  readonly onBroken: (error: unknown) => void;
  /**
   * Joins the etcd cluster. Injected, like `createApp`, so that a helper daemon does not load the code.
   */
  readonly joinCluster?: (context: ServiceContext, libc: Libc | undefined) => Promise<ClusterNode>;
  /** Starts the lock history. A helper daemon has none. */
  readonly openHistory?: (config: Config, libc: Libc | undefined, log: Log) => HistoryStorage | undefined;
}

/** A running daemon. */
export class Daemon {
  readonly #context: ServiceContext & Pick<DaemonOptions, "audit">;
  readonly #libc: Libc | undefined;
  readonly #nfs: NfsFacts | undefined;
  readonly #plan: DescriptorPlan;
  readonly #reloads = new Reloads();
  readonly #resources = new DisposableStack();
  /** Exactly one of these is set once the daemon has started. */
  #localService: Service | undefined;
  #cluster: ClusterNode | undefined;
  #ports: Ports | undefined;
  #stopped: Promise<void> | undefined;
  readonly #stopCompleted = Promise.withResolvers<void>();

  private constructor(config: Config, options: DaemonOptions, libc: Libc | undefined) {
    const { log, audit = auditInLog(log), onBroken, fetchWebhook: fetch } = options;
    const { directory, etcd, accessKeys, tlsCert, notifyUrl } = config;
    const clock = new BatchClock(options.clock ?? SYSTEM_CLOCK);
    const hasLockFiles = libc !== undefined && !etcd && !config.noLockFiles;
    if (hasLockFiles) prepareDirectory(config, libc, log, clock);
    else if (!etcd) prepareLocalDirectory(directory, libc);
    this.#libc = libc;
    this.#nfs = hasLockFiles ? detectNfs(libc, directory) : undefined;
    if (!etcd && !this.#nfs) checkSettings(directory, { election: "local", lockFiles: hasLockFiles });
    const { plan, limits: fitted } = fitLimits(config, libc);
    this.#plan = plan;
    const limits = { ...fitted, ...clientLimits(config.limits, this.#nfs?.nfsLeaseMs, log) };
    const keys = accessKeys === null ? undefined : openAccessKeyGate(accessKeys, { clock, log });
    // The kernel must not drop an unresponsive peer before heartbeats would. With heartbeats disabled, a
    // client may stall indefinitely.
    const peerTimeoutMs = limits.heartbeatMs && Math.max(60_000, MISSED_BEATS_MAX * limits.heartbeatMs);
    const serverName = config.serverName ?? hostName(libc) ?? "distrilock";
    const history = options.openHistory?.(config, libc, log);
    this.#context = {
      ...options,
      config,
      storeKind: etcd ? "etcd" : "directory",
      serverName,
      limits,
      clock,
      poll: new IoPoll(),
      audit,
      notifier: notifyUrl === null ? undefined : new Notifier({ url: notifyUrl, serverName, log, fetch }),
      openLockFiles: hasLockFiles
        ? (host, { operations }) =>
          new LocalLockFiles(host, {
            ...limits,
            calls: new CountedCalls(libc, operations, clock.running),
            directory,
            keepFiles: config.keepFiles,
            entries: libc.list(directory),
            log: throttledLog(log, this.#resources.use(new Throttle())),
          })
        : undefined,
      gate: keys?.gate ?? OPEN_GATE,
      reloads: this.#reloads.counts,
      history,
      standbyMethods: { history: (query: Query) => history?.query(query) },
      certificateExpires: () => this.#ports?.certificateExpires ?? Infinity,
      addresses: () => this.#ports?.addresses,
      tunePort: (port) => void libc?.tuneSocket(port, peerTimeoutMs, SOCKET_BUFFER_BYTES),
      requestDrain: () => void this.drain(true).catch(onBroken),
    };
    if ("reopen" in audit) this.#reloads.add("audit", () => this.#context.audit.reopen?.());
    if (tlsCert !== null) this.#reloads.add("tls", () => this.#ports?.reloadCertificate());
    if (keys) this.#reloads.add("access-keys", () => this.#service.onAccessKeysReloaded(keys.reload()));
  }

  /**
   * Starts a daemon. On failure, closes everything opened so far and rejects with an error about the
   * platform, libc, the directory, the ledger, the journal, the limits, the access keys or the TLS files, or
   * with a system error such as an address in use.
   */
  static async start(config: Config, options: DaemonOptions): Promise<Daemon> {
    for (const warning of listeningWarnings(config)) options.log.warn("listen.exposed", { warning });
    using opening = new DisposableStack();
    const daemon = new Daemon(config, options, opening.use(Libc.openIfAvailable(config.libc)));
    try {
      await daemon.#start(options);
    } catch (error) {
      await daemon.#close();
      throw error;
    }
    opening.move();
    daemon.#logReady();
    return daemon;
  }

  async #start({ joinCluster, handOver }: DaemonOptions): Promise<void> {
    const context = this.#context;
    const { config, poll, log } = context;
    const libc = this.#libc;
    if (libc && this.#nfs) {
      this.#localService = await Service.open(
        context,
        (parts) => openLockFiles(context, parts, libc, this.#nfs),
      );
    }
    // Bind the ports before joining a cluster, so that a daemon that cannot start causes no failover.
    const ports = this.#ports = new Ports(config, log);
    for (const port of ports.numbers) context.tunePort(port);
    await poll.open().catch((error) => log.warn("daemon.io_poll_failed", { error }));
    if (config.etcd) {
      assert(joinCluster, "joinCluster is provided when etcd is configured");
      this.#cluster = await joinCluster(context, libc);
    } else if (!this.#localService) {
      const election = new LocalElection(this.#electionOptions());
      this.#cluster = await ClusterNode.start(context, { election, peer: LOCAL_PEER, handOver });
    }
    const handler: Pick<Service, "serve"> = this.#cluster ?? this.#service;
    const { connections } = this.#cluster?.idle ?? this.#service;
    ports.serve(connections, (kind, socket: Socket) => handler.serve(kind, socket));
  }

  #electionOptions(): LocalElectionOptions {
    const { config: { directory }, clock, log } = this.#context;
    const throttled = throttledLog(log, this.#resources.use(new Throttle()));
    return { directory, clock, log: throttled, boot: bootOf(this.#libc) };
  }

  get #hasLockFiles(): boolean {
    const { etcd, noLockFiles } = this.#context.config;
    return this.#libc !== undefined && !etcd && !noLockFiles;
  }

  get #service(): Service {
    const service = this.#localService ?? this.#cluster?.service;
    assert(service, "the daemon has started");
    return service;
  }

  get guarantee(): Guarantee {
    return this.#service.guarantee;
  }

  /** The listening addresses. */
  get addresses(): DaemonAddresses {
    return this.#ports!.addresses;
  }

  /** Whether this daemon has the lock table, as opposed to being a standby or having stopped. */
  get isActive(): boolean {
    return this.#cluster?.isActive === true;
  }

  /** See `Service.hasClients`. */
  get hasClients(): boolean {
    return this.#service.hasClients;
  }

  /** The reload function of each component, by name. On failure it throws and keeps the previous state. */
  get reloads(): ReadonlyMap<string, () => void | Promise<void>> {
    return this.#reloads.parts;
  }

  /** Reloads the access keys and the TLS certificate, and reopens the audit log, or does only one `part`. */
  async reload(part?: string): Promise<void> {
    await this.#reloads.run(this.#context.log, this.#context.audit, part);
  }

  /**
   * Shuts down gracefully, and resolves once the daemon has stopped: when no session is left or the drain
   * timeout expires. Sessions with a grace period are left for the next daemon. `isFinal` means that there
   * will be none on this directory, so the drain waits for those sessions too.
   */
  async drain(isFinal = false): Promise<void> {
    if (!this.#stopped) await (this.#cluster ?? this.#service).drain(isFinal);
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
    const { log } = this.#context;
    log.info("daemon.stopping", { sessions: this.#service.sessionCount, locks: this.#service.lockCount });
    // Keep the ports bound until the clients are disconnected. A replacement daemon that started earlier
    // would tell resuming clients that their sessions are gone.
    await this.#localService?.finish();
    await this.#close();
    this.#libc?.[Symbol.dispose]();
    log.info("daemon.stopped");
    this.#stopCompleted.resolve();
  }

  async #close(): Promise<void> {
    await this.#cluster?.stop(() => this.#ports?.close());
    this.#ports?.close();
    await this.#localService?.close();
    this.#resources.dispose();
    await this.#ports?.closed;
    await this.#context.history?.close();
    await this.#context.notifier?.close();
    await this.#context.poll.close();
  }

  #logReady(): void {
    const { config: { directory, etcd, etcdPrefix, noLockFiles }, storeKind: store, log } = this.#context;
    log.info("daemon.ready", {
      tcp: formatAddress(this.addresses.tcp),
      http: formatAddress(this.addresses.http),
      ...(etcd ? { etcd, etcdPrefix } : { directory: Deno.realPathSync(directory) }),
      store,
      ...!etcd && { lockFiles: this.#hasLockFiles },
      ...!etcd && !this.#libc && !noLockFiles && { reason: "they require Linux and FFI" },
      guarantee: this.guarantee,
      version: SOFTWARE_VERSION,
      pid: Deno.pid,
      ...this.#plan,
    });
  }
}

function formatAddress(address: Deno.NetAddr | null): string | null {
  if (!address) return null;
  const { hostname, port } = address;
  return hostname.includes(":") ? `[${hostname}]:${port}` : `${hostname}:${port}`;
}

/** Opens the store of a directory with lock files. Throws the errors listed at {@link Daemon.start}. */
function openLockFiles(
  { config: { directory, keepFiles }, serverName, clock, limits, log, onBroken }: ServiceContext,
  { effects, timers, wake, operations, resources }: StoreParts,
  libc: Libc,
  facts: NfsFacts | undefined,
): OpenedStore {
  const common = { directory, effects, clock, timers, limits, log, onBroken, boot: bootOf(libc) };
  const throttled = throttledLog(log, resources.use(new Throttle()));
  const ownership = resources.use(new DisposableStack());
  ownership.use(shareDirectory(libc, directory));
  // Daemons without lock files refuse NFS, and closing the file later could hang while the server is down.
  if (facts) ownership.dispose();
  const report = failureReporter(directory, throttled);
  const store = openStore(facts, {
    ...common,
    daemon: `${serverName}[${Deno.pid}]`,
    wake,
    libc,
    saving: { log, bootMs: common.boot.uptimeMs, boot: common.boot.id },
    effects: (effect) => effects(effect.type === "refused" ? report(effect) : effect),
    report,
    calls: new CountedCalls(libc, operations, clock.running),
    onCall: operations.record.bind(operations),
    keepFiles,
  });
  resources.defer(() => void store.close());
  // The secret is persistent if sessions are.
  const keySecret = store.savesSessions
    ? secretOf(store.guarantee === "nfs" ? new DirectFiles(libc) : libc, directory)
    : crypto.getRandomValues(new Uint8Array(KEY_SECRET_BYTES));
  const contents = store.guarantee === "nfs"
    ? new ContentsThread(libc.path, directory)
    : resources.use(new DirectoryContents(libc, directory, clock.running));
  return { store, contents, jobRecords: openJobFiles(directory, store, resources), keySecret };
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
  if (!libc) return { id: undefined, resolutionMs: 1_000, uptimeMs: () => Deno.osUptime() * 1_000 };
  return {
    id: readKernelText(libc, "/proc/sys/kernel/random/boot_id")?.trim(),
    uptimeMs: () => libc.bootMs(),
  };
}

/** Creates the directory of a daemon without lock files if needed, and throws if it is on NFS. */
function prepareLocalDirectory(directory: string, libc: Libc | undefined): void {
  withErrorContext(
    `Cannot create the directory ${JSON.stringify(directory)}`,
    () => Deno.mkdirSync(`${directory}/${PRIVATE_DIRECTORY}`, { recursive: true, mode: 0o700 }),
  );
  if (!isOnNfs(directory, libc)) return;
  throw new SharingError(
    `Cannot use ${directory}: NFS requires lock files. Use a local disk, or run with FFI and without --no-lock-files.`,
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
  const locksMax = config.locksMax ?? planLocks({ heapBytes, memoryBytes });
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
    const isParentMissing = failure === -ERRNO.ENOENT && dirname(path) !== path;
    return isParentMissing && make(dirname(path)) === 0 ? libc.makeDirectory(path) : failure;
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
  if (detectNfs(libc, directory)) libc.makeDirectory(`${own}/${TOMBSTONE_DIRECTORY}`);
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

/**
 * The components that can reload their files. A component that fails keeps its previous state and does
 * not affect the others.
 */
export class Reloads {
  readonly counts = { done: 0, failed: 0 };
  readonly parts = new Map<string, () => void | Promise<void>>();

  /** Registers a component. On failure, `reload` must throw and keep the previous state. */
  add(part: string, reload: () => void | Promise<void>): void {
    this.parts.set(part, reload);
  }

  /** Reloads every component, or `only` one. Failures are logged, not thrown. */
  async run(log: Log, audit: Audit, only?: string): Promise<void> {
    for (const [part, reload] of this.parts) {
      if (only !== undefined && part !== only) continue;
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
