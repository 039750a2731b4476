/**
 * Checks the health of a service on request and periodically, and announces lasting changes. See
 * `docs/internals/design/observability.md#health`.
 *
 * @module
 */
import type { Health } from "../../client/protocol/messages.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { Log } from "../runtime/log.ts";
import type { Notifier } from "./notifier.ts";
import {
  accessKeyDifferences,
  assessHealth,
  type DatabaseState,
  type HostReport,
  lastingFindings,
  missingServers,
  type ServerReport,
  WINDOW_CHECKS,
  wrongClocks,
} from "./health_report.ts";

/** A daemon or etcd member that takes longer to respond counts as down. */
export const PROBE_TIMEOUT_MS = 1_500;
const INTERVAL_MS = 5_000;
/** Longer than a rolling deployment runs additional servers. */
const SURGE_MS = 600_000;
/**
 * Keys in variables change with one restart after another, and each restart waits for a healthy cluster. Keys
 * that still differ afterwards are a problem, because a revoked key could work again after a failover.
 */
export const KEY_ROLLOUT_MS = 3_600_000;

/** What a service can find out about its cluster. */
export type ClusterView =
  | {
    readonly role: "active";
    /** See `Observation`. */
    readonly hostCount: number | undefined;
    /** Resolves to the standbys that respond. */
    standbys(): Promise<readonly ServerReport[]>;
    host(): HostReport;
    /** Undefined on a directory. */
    readonly readDatabase: (() => Promise<DatabaseState>) | undefined;
  }
  | {
    /** It reports only its own outage, which matters when no daemon is active to report anything. */
    readonly role: "standby";
    outage(): string | undefined;
  };

export interface HealthMonitorOptions {
  /** Describes this daemon. */
  readonly self: () => ServerReport;
  readonly cluster: ClusterView;
  /** A map of the store, so that the known `servers` and the `announced` findings survive a failover. */
  readonly saved: Map<string, readonly string[]>;
  /** Checks the lock table, and returns its warnings. */
  readonly checkLocks?: (() => readonly string[]) | undefined;
  /** Returns sentences for an alert. Unlike findings, they may name locks, and they trigger no alert. */
  readonly describeLocks?: (() => readonly string[]) | undefined;
  readonly clock: Clock;
  readonly timers: Timers;
  readonly batch: (work: () => void) => void;
  readonly log: Log;
  readonly notifier?: Pick<Notifier, "notify"> | undefined;
  readonly healthIntervalMs?: number | undefined;
  readonly onBroken: (error: unknown) => void;
}

export class HealthMonitor {
  readonly #options: HealthMonitorOptions;
  readonly #task: Task = {
    dueMs: Infinity,
    heapIndex: -1,
    run: () => void this.#watch().catch(this.#options.onBroken),
  };
  #checking: Promise<Health> | undefined;
  /** The findings of the last periodic checks. */
  #recent: (readonly string[])[] = [];
  #isStopped = false;
  /** Since when more servers have been running than are expected. */
  #surgeSinceMs: number | undefined;
  #keysDifferSinceMs = Infinity;
  /** The result of the last check. Undefined on a standby, and before the first check. */
  latest: Health | undefined;
  /** Whether the last check found that this server's clock may be wrong. */
  isClockWrong = false;

  constructor(options: HealthMonitorOptions) {
    this.#options = options;
  }

  /** Checks now. Concurrent callers share one check, which bounds the load on the cluster. */
  check(): Promise<Health> {
    return this.#checking ??= this.#check().finally(() => this.#checking = undefined);
  }

  /** Stops expecting a server. Resolves to false unless it is down. */
  async forget(server: string): Promise<boolean> {
    const { servers } = await this.check();
    const kept = servers.filter(({ name, role }) => name !== server || role !== "down");
    if (kept.length === servers.length) return false;
    return this.#save("servers", kept.map(({ name }) => name));
  }

  /** Schedules the next periodic check. Call it outside a batch. */
  schedule(): void {
    const { timers, clock, batch, healthIntervalMs = INTERVAL_MS } = this.#options;
    if (this.#isStopped) return;
    batch(() => timers.set(this.#task, clock.now() + healthIntervalMs));
  }

  /** Keeps a check in progress from saving or announcing its result. */
  stop(): void {
    this.#isStopped = true;
  }

  async #check(): Promise<Health> {
    const { self, cluster, saved, clock } = this.#options;
    const wallMs = clock.wallMs();
    if (cluster.role !== "active") return assessHealth({ servers: [self()], wallMs });
    const own = { ...self(), ...cluster.host() };
    const [standbys, database] = await Promise.all([cluster.standbys(), cluster.readDatabase?.()]);
    const servers: ServerReport[] = [own, ...standbys];
    this.isClockWrong = wrongClocks(servers).includes(own);
    const members = cluster.hostCount ? database?.etcd?.members.map(({ name }) => name) : undefined;
    const missing = missingServers(saved.get("servers") ?? [], servers.map(({ name }) => name), members);
    for (const name of missing) servers.push({ name, role: "down" });
    const names = servers.map(({ name }) => name);
    this.#save("servers", database?.postgres ? this.#withoutSurge(names) : names);
    const doKeysDiffer = accessKeyDifferences(servers).length > 0;
    this.#keysDifferSinceMs = doKeysDiffer ? Math.min(this.#keysDifferSinceMs, clock.now()) : Infinity;
    const areKeysOverdue = clock.now() - this.#keysDifferSinceMs >= KEY_ROLLOUT_MS;
    const health = assessHealth({
      servers,
      ...database,
      hostCount: cluster.hostCount,
      wallMs,
      areKeysOverdue,
    });
    return this.latest = { ...health, warnings: [...health.warnings, ...this.#options.checkLocks?.() ?? []] };
  }

  /**
   * Servers without disks are usually redeployed by starting a new one, under a new name, before an old one
   * stops. If that raised the expected number, the old one would be reported as down for good.
   */
  #withoutSurge(names: readonly string[]): readonly string[] {
    const { saved, clock } = this.#options;
    const expected = Math.max(saved.get("servers")?.length ?? 0, 2);
    this.#surgeSinceMs = names.length > expected ? this.#surgeSinceMs ?? clock.now() : undefined;
    const isSurging = this.#surgeSinceMs !== undefined && clock.now() < this.#surgeSinceMs + SURGE_MS;
    return isSurging ? names.slice(0, expected) : names;
  }

  async #watch(): Promise<void> {
    const findings = await this.#findings();
    this.#recent = [...this.#recent, findings].slice(-WINDOW_CHECKS);
    const lasting = lastingFindings(this.#options.saved.get("announced") ?? [], this.#recent);
    if (this.#save("announced", lasting)) this.#announce(lasting);
    this.schedule();
  }

  async #findings(): Promise<readonly string[]> {
    const { cluster, self } = this.#options;
    if (cluster.role === "standby") {
      return cluster.outage() === undefined ? [] : [`Server ${self().name} cannot serve clients.`];
    }
    const { problems, warnings } = await this.check();
    return [...problems, ...warnings];
  }

  #announce(findings: readonly string[]): void {
    const { cluster, self, log, notifier, clock, describeLocks } = this.#options;
    const notify = (type: string, text: string) =>
      notifier?.notify({
        id: `${type}:${self().name}:${Math.round(clock.wallMs())}`,
        type,
        text,
        fields: { findings },
      });
    const isStandby = cluster.role === "standby";
    if (findings.length === 0) {
      log.info("health.recovered");
      if (isStandby) notify("server.available", `Server ${self().name} serves clients again.`);
      else notify("health.recovered", "distrilock is healthy again.");
      return;
    }
    log.warn("health.alert", { findings });
    if (isStandby) notify("server.unavailable", `${findings.join(" ")} Cause: ${cluster.outage()}`);
    else {
      notify(
        "health.alert",
        ["distrilock needs attention.", ...findings, ...describeLocks?.() ?? []].join(" "),
      );
    }
  }

  /** Saves a list, and returns whether it has changed in any way but its order. */
  #save(key: "servers" | "announced", list: readonly string[]): boolean {
    const { saved, batch } = this.#options;
    const sorted = list.toSorted();
    if (this.#isStopped || JSON.stringify(sorted) === JSON.stringify(saved.get(key) ?? [])) return false;
    batch(() => saved.set(key, sorted));
    return true;
  }
}
