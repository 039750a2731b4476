/**
 * The real daemons of a run, on their simulated hosts. A daemon that exits is restarted.
 *
 * @module
 */
import process from "node:process";
import { peerAddressOf, readConfig } from "../../server/config/config.ts";
import { Daemon } from "../../server/daemon.ts";
import type { HistoryStorage } from "../../server/history/entries.ts";
import { AssertionError } from "../../server/runtime/assert.ts";
import type { LogFields } from "../../server/runtime/log.ts";
import { createApp } from "../../server/api/rest/routes.ts";
import { joinThrough } from "../../server/cluster/join.ts";
import { JournalDamagedError } from "../../server/store/journal/format.ts";
import { Store } from "../../server/store/store.ts";
import type { Deployment } from "../support/model/environment.ts";
import { Database } from "./database.ts";
import { Disk } from "./disk.ts";
import { HTTP_PORT, httpRequest, replaceServe } from "./http.ts";
import { Network } from "./network.ts";
import { replaceSystem } from "./system.ts";
import { Channel, Host, Killed, Process, type World } from "./world.ts";

/** "local" is a local directory without lock files. */
export const STORES = ["directory", "nfs", "local", "etcd", "postgres"] as const;
export type StoreKind = typeof STORES[number];

const FLAGS = {
  directory: ["--directory=/locks"],
  nfs: ["--directory=/locks"],
  local: ["--directory=/locks", "--no-lock-files"],
  etcd: ["--etcd=http://127.0.0.1:2379"],
  postgres: ["--postgres=postgres://distrilock@postgres/locks"],
};

export class Cluster implements Deployment {
  readonly prefix = "";
  readonly httpRequest = httpRequest;
  readonly network: Network;
  readonly disk: Disk;
  readonly database: Database;
  readonly servers: readonly Server[];
  /** Small journal sizes make most runs split its batches and write snapshots. */
  readonly sizes;
  /** How long a restore can take. The default is three times the interval of the history's timer. */
  restoreMsMax = 1_500;
  /** The daemon that has last become active. */
  active: Server | undefined;
  /** Its process, when that has become active, and the term before. */
  term:
    | { readonly process: Process; readonly sinceMs: number; readonly previous: Cluster["term"] }
    | undefined;
  journal: Deployment["journal"] = "intact";
  /** Set by the faults that can lose acknowledged state. */
  hasLostState = false;
  /** How often a daemon has applied the recovery rule. */
  recoveries = 0;
  beforeRecovery = () => {};
  /** How often a daemon has taken over after a failover of PostgreSQL that was not declared lossless. */
  failovers = 0;
  wasLastFailoverProven = false;
  /** The process that has done so last. */
  lastFailoverBy: Process | undefined;
  /** Holders with the workload's usual grace period survive a restart that waits this long. */
  readonly guardMs = 5_000;
  /** The longer one lets a stopping daemon finish a failover. */
  readonly drainTimeoutMs: number;
  recoveredAtMs = -Infinity;
  drainTimedOutAtMs = -Infinity;

  constructor(readonly world: World, readonly store: StoreKind) {
    this.network = new Network(world);
    this.disk = new Disk(world);
    this.database = new Database(world, store === "postgres" ? store : "etcd");
    replaceSystem(world, this.disk, store === "nfs");
    replaceServe(world);
    slowDownRestores(this);
    // A job that is skipped because of a clock step emits a warning.
    world.replace(process, { emitWarning() {} });
    const { pick } = world.random;
    this.drainTimeoutMs = store === "postgres" ? pick([2_000, 15_000, 15_000]) : 2_000;
    this.sizes = {
      // Each chunk takes a round trip, so tiny chunks on a slow network would make a snapshot outlast a TTL.
      chunkBytesMax: pick([world.latencyMsMax > 20 ? 500 : 150, 1_000, 100_000]),
      snapshotWeightMin: pick([1, 8_000, 50_000, 2_000_000]),
    };
    const shared = this.isLocal ? new Host(world, "host") : undefined;
    const length = world.random.pick([1, 2, 2, 3]);
    this.servers = Array.from({ length }, (_, index) => {
      return new Server(this, `d${index}`, shared ?? new Host(world, `d${index}`));
    });
  }

  onDamageReported(): void {
    this.world.check(this.journal !== "intact", "[I-21] An intact journal is reported as damaged.");
    this.journal = "reported";
  }

  onRecovery(cause: unknown): void {
    this.world.check(this.hasLostState, `A daemon has paused its grants without a loss (${cause}).`);
    this.beforeRecovery();
    this.recoveries++;
    this.recoveredAtMs = this.world.nowMs;
  }

  isHalfOpen(process: Process): boolean {
    return this.network.isHalfOpen(process) || (this.isLocal && this.#isBehindFrozenStandby(process));
  }

  /**
   * Whether a failover has ended the forwarded connection of `process`, and its standby is frozen and cannot
   * close the client's side. On the other stores, `validFor` covers this case.
   */
  #isBehindFrozenStandby(process: Process): boolean {
    const { term, world, network } = this;
    return network.connections.values().some(({ client, server, openedAtMs }) =>
      client === process && server.pausedUntilMs >= world.nowMs && term !== undefined &&
      server !== term.process && openedAtMs < term.sinceMs
    );
  }

  get hasDiskFailed(): boolean {
    return this.disk.hasFailed;
  }

  /** Whether all daemons run on one kernel. */
  get isLocal(): boolean {
    return this.store === "directory" || this.store === "local";
  }
}

export class Server {
  process!: Process;
  /** No restart happens before this time. */
  downUntilMs = 0;
  #daemon: Daemon | undefined;

  constructor(readonly cluster: Cluster, readonly name: string, readonly host: Host) {
    this.#spawn();
  }

  /** Sends SIGTERM. `onStopped` runs just before the process exits. */
  terminate(onStopped = () => {}): void {
    const { process } = this;
    process.isTerminating = true;
    process.after(
      this.cluster.drainTimeoutMs,
      () => this.cluster.drainTimedOutAtMs = this.cluster.world.nowMs,
    );
    process.after(0, async () => {
      await this.#daemon?.drain();
      onStopped();
      process.kill();
    });
  }

  #spawn(): void {
    const { world, disk, store } = this.cluster;
    const process = this.process = new Process(this.host, this.name);
    this.#daemon = undefined;
    // A host that cannot reach its NFS server can neither close nor open files.
    const blockedUntilMs = () => store === "nfs" ? this.host.storeOfflineUntilMs : 0;
    process.exitHooks.push(() => {
      if (blockedUntilMs() <= world.nowMs) disk.closeAll(process);
      new Channel(world.root, blockedUntilMs).send(() => {
        disk.closeAll(process);
        world.root.after(process.random.ms(500), () => this.#spawn());
      });
    });
    new Channel(process, () => Math.max(blockedUntilMs(), this.downUntilMs)).send(() => {
      this.#start().catch((error) => this.#onFatalError(error));
    });
  }

  async #start(): Promise<void> {
    const { cluster, cluster: { world, store, database, sizes }, name } = this;
    const flags = [
      ...FLAGS[store],
      ...cluster.isLocal ? [] : [`--peer-address=${name}`],
      `--http-address=127.0.0.1:${HTTP_PORT}`,
      `--drain-timeout=${cluster.drainTimeoutMs}ms`,
      `--default-grace=${2 * cluster.guardMs}ms`,
      "--notify-url=http://webhook",
      `--server-name=${name}`,
    ];
    const write = (event: string, fields: LogFields = {}) => {
      if (event === "cluster.active") {
        cluster.active = this;
        cluster.term = { process: this.process, sinceMs: world.nowMs, previous: cluster.term };
      }
      if (event === "store.failover") {
        cluster.failovers++;
        cluster.lastFailoverBy = this.process;
        cluster.wasLastFailoverProven = fields.finding === undefined;
      }
      if (event === "store.recovery") cluster.onRecovery(fields.cause);
      if (event === "store.journal_damaged") cluster.onDamageReported();
      world.log(
        `${event} ${JSON.stringify(fields, (_, value) => value instanceof Error ? value.message : value)}`,
      );
    };
    this.#daemon = await Daemon.start(readConfig(flags, () => undefined, () => ""), {
      log: { debug: write, info: write, warn: write, error: write },
      createApp,
      compactionBytesMin: sizes.snapshotWeightMin,
      openHistory: () => discardingHistory(world),
      fetchWebhook: () => Promise.resolve(new Response()),
      jobWatchIntervalMs: 2_000,
      joinCluster: (context) =>
        joinThrough(context, {
          ...database.connect(context.limits.storeCallMs),
          peer: peerAddressOf(context.config),
          isEncrypted: false,
          sizes,
        }),
      onBroken: (error) => {
        this.#onFatalError(error);
        throw new Killed();
      },
    });
  }

  /** Only a failing disk and a damaged journal are valid reasons for a daemon to give up. */
  #onFatalError(error: unknown): void {
    const { world, disk } = this.cluster;
    const isBug = [AssertionError, TypeError, RangeError].some((kind) => error instanceof kind);
    world.log(`fatal: ${error}`);
    if (error instanceof JournalDamagedError) this.cluster.onDamageReported();
    else if (isBug || world.nowMs > Math.max(disk.flakyUntilMs, disk.fullUntilMs)) world.uncaught(error);
    world.current.kill();
  }
}

/** Stands in for the history's worker thread. The recorder on the daemon's own thread is the real one. */
function discardingHistory(world: World): HistoryStorage {
  return {
    write: () => world.sleep(world.current.random.ms(100)),
    endPeriod() {},
    query: () => Promise.resolve(undefined),
    close: () => Promise.resolve(),
  };
}

/**
 * Makes the restore of a few locks take as long as that of a large table, so that timers are due meanwhile.
 */
function slowDownRestores(cluster: Cluster): void {
  const { world } = cluster;
  const { restoreAll } = Store.prototype;
  world.replace(Store.prototype, {
    restoreAll(this: Store, pause: () => Promise<void>) {
      const { random } = world.current;
      const totalMs = random.oneIn(4) ? 0 : cluster.restoreMsMax;
      let leftMs = totalMs;
      const longPause = async () => {
        const ms = Math.min(leftMs, random.below(1 + totalMs / 3));
        leftMs -= ms;
        await world.sleep(ms);
        await pause();
      };
      return restoreAll.call(this, longPause, 1);
    },
  });
}
