/**
 * The file descriptors that a daemon's connections use [P-61] [I-11].
 *
 * All services of a daemon share one budget, because they share the process's open file limit. As in
 * `limiter.ts`, only active connections count against the limit, and idle ones are evicted to make room.
 *
 * A standby also needs descriptors to forward its clients. It has no lock files, and stops forwarding before
 * it takes over, so forwarding uses the descriptors of the lock files first.
 *
 * @module
 */
import { assert } from "../runtime/assert.ts";
import { type DescriptorPlan, openFileAdvice, spareDescriptors } from "../runtime/limits.ts";
import type { Log } from "../runtime/log.ts";

/** The fraction of scarce descriptors that one address or subject may use. */
const QUOTA_FRACTION = 0.9;

/** A connection of any protocol. */
export interface Evictable {
  /** The peer's IP address. */
  readonly peer: string;
  /** How many file descriptors the connection uses. */
  readonly descriptors: number;
  /** Closes the connection without sending buffered output, and calls `ConnectionLimiter.remove`. */
  destroy(): void;
}

export class DescriptorBudget {
  readonly #plan: DescriptorPlan;
  readonly #spare: number;
  /** Oldest first. */
  readonly #idle = new Set<Evictable>();
  /** The descriptors in use, by purpose. */
  readonly #used = { idle: 0, active: 0, forwarding: 0 };

  constructor(plan: DescriptorPlan) {
    this.#plan = plan;
    this.#spare = spareDescriptors(plan.connectionDescriptorsMax);
  }

  /** The fraction of the limit that is in use. With spare connections, it can exceed 1. */
  get usage(): number {
    return (this.#committed() + this.#used.idle) / this.#plan.connectionDescriptorsMax;
  }

  /** The descriptors that eviction cannot free, if `forwarding` more were used for forwarding. */
  #committed(forwarding = 0): number {
    return this.#used.active + Math.max(0, this.#used.forwarding + forwarding - this.#plan.lockFilesMax);
  }

  /** Adds an idle connection, evicting others if necessary. */
  add(connection: Evictable, log: Log): void {
    this.#used.idle += connection.descriptors;
    this.#evict(log);
    this.#idle.add(connection);
  }

  /** Forgets an idle connection. */
  remove(connection: Evictable): void {
    assert(this.#idle.delete(connection), "only an idle connection is removed");
    this.#used.idle -= connection.descriptors;
  }

  activate(connection: Evictable): void {
    this.remove(connection);
    this.#used.active += connection.descriptors;
  }

  deactivate(connection: Evictable): void {
    this.#used.active -= connection.descriptors;
    this.#used.idle += connection.descriptors;
    this.#idle.add(connection);
  }

  /** Returns a clause for an error message if `count` more active descriptors would exceed the limit. */
  refusal(count: number): string | undefined {
    const max = this.#plan.connectionDescriptorsMax;
    if (this.#committed() + count <= max) return undefined;
    return `they use all ${max} file descriptors that the server has for them. ${this.#advice}`;
  }

  /** Like {@link refusal}, for a standby with the same limits that would need `total` after a failover. */
  failoverRefusal(total: number): string | undefined {
    const max = this.#plan.connectionDescriptorsMax;
    if (total <= max) return undefined;
    return `after a failover, they would need more than ${max} file descriptors. ${this.#advice}`;
  }

  /** Like {@link refusal}, for an address or subject that would have `total` descriptors. */
  quotaRefusal(account: string, total: number): string | undefined {
    const { connectionDescriptorsMax: max, isLowered } = this.#plan;
    // With enough descriptors, the limits on the number of connections leave room for other accounts.
    if (!isLowered || total <= QUOTA_FRACTION * max) return undefined;
    return `${account} has reached its quota of the ${max} file descriptors for connections. ${this.#advice}`;
  }

  /** Whether a resume, which may use half of the spare descriptors, can have `count` more. */
  fitsResume(count: number): boolean {
    return this.#committed() + count <= this.#plan.connectionDescriptorsMax + this.#spare / 2;
  }

  /** Returns a sentence that explains why `count` more descriptors cannot be used for forwarding, if so. */
  forwardingRefusal(count: number): string | undefined {
    if (this.#committed(count) <= this.#plan.connectionDescriptorsMax + this.#spare / 2) return undefined;
    return `this server has no file descriptors left to forward clients. ${this.#advice}.`;
  }

  /** Takes descriptors for forwarding, evicting idle connections if necessary. Returns false if it cannot. */
  takeForForwarding(count: number, log: Log): boolean {
    if (this.forwardingRefusal(count) !== undefined) return false;
    this.#used.forwarding += count;
    this.#evict(log);
    return true;
  }

  returnFromForwarding(count: number): void {
    this.#used.forwarding -= count;
    assert(this.#used.forwarding >= 0, "only descriptors that were taken are returned");
  }

  get #advice(): string {
    const { isLowered, openFilesMax } = this.#plan;
    return isLowered ? openFileAdvice(openFilesMax) : "Raise --connections-max";
  }

  #evict(log: Log): void {
    const max = this.#plan.connectionDescriptorsMax + this.#spare;
    for (const oldest of this.#idle) {
      if (this.#committed() + this.#used.idle <= max) return;
      log.warn("connection.dropped", { reason: "idle at the file descriptor limit", peer: oldest.peer });
      oldest.destroy();
    }
  }
}
