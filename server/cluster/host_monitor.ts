/**
 * Measures this host's network, and the disk of its managed etcd member, about once a second. It has its own
 * connections, so that a call that times out cannot disturb the journal.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import {
  HostCondition,
  type HostSample,
  type HostSpeed,
  type MemberSample,
  PeerPath,
  RoundTrip,
  SLOW_MS,
} from "../observe/host_condition.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Log } from "../runtime/log.ts";
import { isRefused } from "../runtime/system_error.ts";
import { KvFault } from "../store/kv/driver.ts";
import { type ClusterOptions, GrpcCalls } from "../store/etcd/grpc_calls.ts";
import { type MemberMetrics, readMemberMetrics } from "../store/etcd/member_metrics.ts";

const INTERVAL_MS = 1_000;
/** How often a member that does not work is checked. Clients behind a load balancer wait for its recovery. */
const RECHECK_MS = 250;
/** Long enough to set up a TLS connection on a slow network. */
const CALL_MS = 4_000;
/** Metrics are expensive for etcd to render, so they are read only for this long after a slow check. */
const SUSPICION_MS = 10_000;

export interface HostMonitorOptions {
  /** The journal's client. With managed etcd, its first endpoint is this host's member. */
  readonly calls: GrpcCalls;
  readonly isManaged: boolean;
  /** A key that this daemon may read. */
  readonly key: string;
  readonly clock: Clock;
  readonly log: Log;
}

export class HostMonitor implements Disposable {
  readonly #options: HostMonitorOptions;
  readonly #condition = new HostCondition();
  /** One per endpoint. */
  readonly #clients: readonly GrpcCalls[];
  readonly #paths: readonly PeerPath[];
  /** The client of the managed member. */
  readonly #own: GrpcCalls | undefined;
  readonly #closed = new AbortController();
  #slowCheckMs = -Infinity;
  #roundTripMs: number | undefined;
  #disk: { readonly metrics: MemberMetrics; readonly averageMs: number | undefined } | undefined;

  constructor(options: HostMonitorOptions) {
    this.#options = options;
    const cluster: ClusterOptions = { ...options.calls.options, callMs: CALL_MS };
    this.#clients = cluster.endpoints.map((url) => new GrpcCalls({ ...cluster, endpoints: [url] }));
    this.#paths = cluster.endpoints.map(() => new PeerPath());
    this.#own = options.isManaged ? this.#clients[0] : undefined;
  }

  get speed(): HostSpeed {
    return this.#condition.speed(this.#options.clock.now());
  }

  /** The latest round trip to a majority of etcd's members, or 0 if it could not be measured. */
  get roundTripMs(): number {
    return this.#roundTripMs ?? 0;
  }

  /** See `HostCondition.memberFault`. Undefined with an external etcd. */
  get memberFault(): string | undefined {
    return this.#own && this.#condition.memberFault(this.#options.clock.now());
  }

  /** The endpoints of the members to which the managed member's connections may be stalled. */
  get stalledPeers(): string[] {
    const { calls, clock, isManaged } = this.#options;
    if (!isManaged) return [];
    return calls.options.endpoints.filter((_, index) =>
      index > 0 && this.#paths[index]!.mayBeStalled(clock.now())
    );
  }

  /** Measures until disposed, and awaits `onSample` after each round. */
  async run(onSample: () => Promise<void>): Promise<void> {
    await Promise.all([this.#watchHost(onSample), this.#own && this.#watchMember(this.#own)]);
  }

  /** A separate loop, because readiness must not wait for calls to other hosts, which can hang. */
  async #watchMember(own: GrpcCalls): Promise<void> {
    const { calls, clock } = this.#options;
    const { signal } = this.#closed;
    while (!signal.aborted) {
      const sentMs = clock.now();
      const sample = await this.#checkMember(own);
      if (signal.aborted) return;
      // A slow disk delays the status or the read, whichever meets a commit first. If only the read counted,
      // a host could pass for fast, and receive the roles of one that is no slower.
      if (clock.now() - sentMs > SLOW_MS / 2) this.#slowCheckMs = clock.now();
      this.#condition.addMember(sample, clock.now());
      const isCurrent = sample.state === "current";
      // After a timeout, the journal's client may have settled on the member of a slow host.
      if (isCurrent && this.speed.state === "fast") calls.useFirstEndpoint();
      const nextMs = sentMs + (isCurrent ? INTERVAL_MS : RECHECK_MS);
      await sleep(Math.max(0, nextMs - clock.now()), undefined, { signal }).catch(() => {});
    }
  }

  async #watchHost(onSample: () => Promise<void>): Promise<void> {
    const { clock, log } = this.#options;
    const { signal } = this.#closed;
    while (!signal.aborted) {
      const nextMs = clock.now() + INTERVAL_MS;
      const wasSlow = this.speed.state === "slow";
      const sample = await this.#measure();
      if (signal.aborted) return;
      this.#condition.add(sample);
      const { speed } = this;
      if (speed.state === "slow" && !wasSlow) log.warn("cluster.host_slow", { part: speed.part });
      await onSample();
      await sleep(Math.max(0, nextMs - clock.now()), undefined, { signal }).catch(() => {});
    }
  }

  /** If the managed member is etcd's leader, asks it to transfer the leadership to another member. */
  async moveLeader(member: string | undefined): Promise<void> {
    if (!this.#own || member === undefined) return;
    const { log } = this.#options;
    const status = await this.#own.status();
    if (!("isLeader" in status && status.isLeader)) return;
    try {
      await this.#own.moveLeader(member);
      log.info("etcd.leader_moved", { member });
    } catch (error) {
      if (!(error instanceof KvFault)) throw error;
      log.warn("store.call_failed", { error: error.message });
    }
  }

  [Symbol.dispose](): void {
    this.#closed.abort();
    for (const client of this.#clients) client.close();
  }

  async #measure(): Promise<HostSample> {
    const own = this.#own;
    if (!own) return { networkMs: await this.#measureNetwork(), diskMs: 0 };
    const [networkMs, diskMs] = await Promise.all([this.#measureNetwork(), this.#measureDisk(own)]);
    return { networkMs, diskMs };
  }

  async #checkMember(own: GrpcCalls): Promise<MemberSample> {
    const status = await own.status();
    if ("fault" in status) return { state: "down" };
    const id = status.memberId;
    if (!status.hasLeader) return { state: "leaderless", id };
    return { state: await own.isCurrent(this.#options.key) ? "current" : "behind", id };
  }

  async #measureNetwork(): Promise<number | undefined> {
    const { clock } = this.#options;
    const roundTrip = new RoundTrip(clock.now());
    const timer = setInterval(() => roundTrip.tick(clock.now()), RoundTrip.TICK_MS);
    this.#condition.onProbeSent(clock.now());
    const isAnswered = await this.#probe().finally(() => clearInterval(timer));
    if (isAnswered) this.#condition.onProbeAnswered(clock.now());
    return this.#roundTripMs = isAnswered ? roundTrip.finish(clock.now()) : undefined;
  }

  /** Resolves to true as soon as a majority of the endpoints has served a call that needs no other member. */
  async #probe(): Promise<boolean> {
    const { clock } = this.#options;
    const sentMs = clock.now();
    const majority = Promise.withResolvers<boolean>();
    let responses = 0;
    const calls = this.#clients.map(async (client, index) => {
      const path = this.#paths[index]!;
      try {
        await client.members();
        path.onResponse(clock.now());
        responses++;
        if (responses > this.#clients.length / 2) majority.resolve(true);
      } catch (error) {
        if (!(error instanceof KvFault)) throw error;
        if (isRefused(error)) path.onRefused();
        else if (error.ambiguous) path.onFailure(sentMs);
      }
    });
    return await Promise.race([majority.promise, Promise.all(calls).then(() => false)]);
  }

  /** Resolves to the average time of the member's latest fsyncs, or to 0 if nothing suggests a slow disk. */
  async #measureDisk({ options }: GrpcCalls): Promise<number | undefined> {
    const before = this.#disk;
    this.#disk = undefined;
    if (this.#options.clock.now() > this.#slowCheckMs + SUSPICION_MS) return 0;
    const metrics = await readMemberMetrics(options.endpoints[0]!, options);
    if (!metrics) return undefined;
    let averageMs = before?.averageMs;
    if (before && metrics.syncCount > before.metrics.syncCount) {
      averageMs = (metrics.syncMs - before.metrics.syncMs) / (metrics.syncCount - before.metrics.syncCount);
    }
    this.#disk = { metrics, averageMs };
    return averageMs;
  }
}
