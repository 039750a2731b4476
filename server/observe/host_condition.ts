/**
 * Decides from a daemon's own measurements whether its host is slow [P-161], and whether its managed etcd
 * member works [P-162] [P-163]. Pure. See `docs/internals/design/cluster.md#slow-hosts`.
 *
 * @module
 */

/** A host is slow if an fsync, or a round trip to a majority of etcd's members, takes longer. */
export const SLOW_MS = 250;
/** How many consecutive samples must agree. */
const AGREEING_SAMPLES = 3;
/** Longer than an etcd election, during which no member serves reads. */
const READ_GAP_MS_MAX = 5_000;
/** Longer than the backoff before a restart, so that a member in a crash loop never counts as working. */
const CRASH_MEMORY_MS = 8_000;
/** The longest time between two TCP retransmissions on Linux (`TCP_RTO_MAX`). */
const RETRANSMISSION_MS_MAX = 120_000;

export type SlowPart = "disk" | "network";

/** What a daemon knows about its host. `member` is the id of its managed etcd member. */
export type HostSpeed =
  | FastHost
  | { readonly state: "slow"; readonly part: SlowPart }
  | { readonly state: "unknown" };

export interface FastHost {
  readonly state: "fast";
  readonly member?: string | undefined;
}

/** One round of measurements. A time is undefined if it could not be measured. */
export interface HostSample {
  readonly networkMs: number | undefined;
  readonly diskMs: number | undefined;
}

/** One check of the managed member. */
export type MemberSample =
  | { readonly state: "down" }
  | { readonly state: "leaderless" | "behind" | "current"; readonly id: string | undefined };

export class HostCondition {
  #samples: readonly HostSample[] = [];
  /** The managed member's last response, or else the first sample. Undefined with an external etcd. */
  #member: MemberSample | undefined;
  /** When the managed member last served a read, and when it last failed to respond after that. */
  #readMs = -Infinity;
  #downMs = -Infinity;
  /** When the running sample's network probe was sent, unless it was answered in time. */
  #probeSentMs = Infinity;

  onProbeSent(nowMs: number): void {
    this.#probeSentMs = nowMs;
  }

  onProbeAnswered(nowMs: number): void {
    if (nowMs <= this.#probeSentMs + SLOW_MS) this.#probeSentMs = Infinity;
  }

  add(sample: HostSample): void {
    this.#probeSentMs = Infinity;
    this.#samples = [...this.#samples, sample].slice(-AGREEING_SAMPLES);
  }

  addMember(sample: MemberSample, nowMs: number): void {
    if (sample.state === "current") this.#readMs = nowMs;
    if (sample.state !== "down" || !this.#member) this.#member = sample;
    // After a packet loss, every daemon restarts its leaderless member. If that counted as a crash, a load
    // balancer would have no server left when the network is back.
    else if (this.#member.state !== "leaderless" && this.#readMs > -Infinity) this.#downMs = nowMs;
  }

  speed(nowMs: number): HostSpeed {
    const samples = this.#samples;
    if (samples.length < AGREEING_SAMPLES) return { state: "unknown" };
    if (samples.every(({ networkMs = 0 }) => networkMs > SLOW_MS)) return { state: "slow", part: "network" };
    if (samples.every(({ diskMs = 0 }) => diskMs > SLOW_MS)) return { state: "slow", part: "disk" };
    // On a slow network, a sample can take seconds. If this host stayed fast until then, a host that has
    // noticed the same slowness sooner would hand over to it.
    if (nowMs > this.#probeSentMs + SLOW_MS) return { state: "unknown" };
    const member = this.#member;
    if (member && this.memberFault(nowMs) !== undefined) return { state: "unknown" };
    const isFast = samples.every(({ networkMs = Infinity, diskMs = Infinity }) =>
      Math.max(networkMs, diskMs) <= SLOW_MS
    );
    if (!isFast || member?.state === "down") return { state: "unknown" };
    return { state: "fast", member: member?.id };
  }

  /** Returns why the managed member does not count towards etcd's quorum, if that is the case. */
  memberFault(nowMs: number): string | undefined {
    if (nowMs < this.#downMs + CRASH_MEMORY_MS) return "this server's etcd member is down, or just was";
    if (nowMs > this.#readMs + READ_GAP_MS_MAX) {
      return "this server's etcd member is behind, or has no leader";
    }
    return undefined;
  }
}

/**
 * Decides when a slow host gives up its roles. Another host's verdict arrives late, and hosts that slow down
 * or recover together finish their samples at different times. For a moment, one is then slow and another
 * fast. So the slow host confirms the difference with a sample that it begins after seeing it. It takes only
 * one, because its samples last for seconds, and leaders cannot renew meanwhile.
 */
export class Relief {
  #wasAnotherFaster = false;

  /** Called after each sample. Returns whether another host has been faster for long enough. */
  add(isAnotherFaster: boolean): boolean {
    const isConfirmed = isAnotherFaster && this.#wasAnotherFaster;
    this.#wasAnotherFaster = isAnotherFaster;
    return isConfirmed;
  }
}

/**
 * Times a round trip, and separates the network's share from this process's own delay. A daemon that is busy,
 * or short of CPU, reads a response long after it has arrived. Its timers are then late too.
 */
export class RoundTrip {
  /** How often {@link tick} must be called. */
  static readonly TICK_MS = 10;
  readonly #sentMs: number;
  #tickMs: number;
  #stalledMs = 0;

  constructor(sentMs: number) {
    this.#sentMs = this.#tickMs = sentMs;
  }

  tick(nowMs: number): void {
    const lateMs = nowMs - this.#tickMs - RoundTrip.TICK_MS;
    // An idle process's timers are slightly late as well.
    if (lateMs > RoundTrip.TICK_MS) this.#stalledMs += lateMs;
    this.#tickMs = nowMs;
  }

  /** Returns the time, or undefined if it is unknown whether the network or this process was slow. */
  finish(nowMs: number): number | undefined {
    this.tick(nowMs);
    const elapsedMs = nowMs - this.#sentMs;
    return elapsedMs <= SLOW_MS || elapsedMs - this.#stalledMs > SLOW_MS ? elapsedMs : undefined;
  }
}

/**
 * Whether etcd's connections to another host can be trusted.
 *
 * etcd keeps its connections through a partition, and lists them as active. Afterwards, each stays stalled
 * until its next TCP retransmission. The interval doubles each time, so that can take as long again as the
 * partition.
 */
export class PeerPath {
  #hasResponded = false;
  #failingSinceMs: number | undefined;
  #stalledUntilMs = -Infinity;

  onResponse(nowMs: number): void {
    this.#hasResponded = true;
    if (this.#failingSinceMs === undefined) return;
    const stallMs = Math.min(nowMs - this.#failingSinceMs, RETRANSMISSION_MS_MAX);
    this.#stalledUntilMs = Math.max(this.#stalledUntilMs, nowMs + stallMs);
    this.#failingSinceMs = undefined;
  }

  onFailure(sentMs: number): void {
    if (this.#hasResponded) this.#failingSinceMs ??= sentMs;
  }

  /** The other member is not running, so all its connections will be new. */
  onRefused(): void {
    this.#hasResponded = false;
    this.#failingSinceMs = undefined;
    this.#stalledUntilMs = -Infinity;
  }

  mayBeStalled(nowMs: number): boolean {
    return this.#failingSinceMs !== undefined || nowMs < this.#stalledUntilMs;
  }
}
