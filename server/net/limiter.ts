/**
 * Connection limits [P-61] [P-88].
 *
 * Every connection is accepted, and starts out *idle*. It becomes *active* with a successful hello, or for
 * the duration of an authenticated HTTP request. Only active connections count against the limits. A few
 * spare connections are allowed on top, and beyond those the oldest idle connection is evicted. Port scanners
 * and leaked sockets therefore keep nobody out, and a full daemon still serves health checks and renewals.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { assert } from "../runtime/assert.ts";
import { type Limits, spareConnections } from "../runtime/limits.ts";
import type { Log } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";

/** A connection of any protocol. */
export interface Evictable {
  /** The peer's IP address. */
  readonly peer: string;
  /** Closes the connection without sending buffered output, and calls {@link ConnectionLimiter.remove}. */
  destroy(): void;
}

type ConnectionLimits = Pick<Limits, "connectionsMax" | "connectionsPerAddressMax">;

export class ConnectionLimiter {
  readonly #limits: ConnectionLimits;
  readonly #log: Log;
  /** Oldest first. */
  readonly #idle = new Set<Evictable>();
  /** The account of each active connection: its access key's subject, or else its address. */
  readonly #active = new Map<Evictable, string>();
  readonly #activeByAddress = new Map<string, number>();
  readonly #activeBySubject: Quotas;

  constructor(limits: ConnectionLimits, log: Log) {
    this.#limits = limits;
    this.#log = log;
    this.#activeBySubject = new Quotas("--connections-max", limits.connectionsMax);
  }

  /** The number of idle and active connections. */
  get size(): number {
    return this.#idle.size + this.#active.size;
  }

  /** Adds an idle connection, evicting another if necessary. */
  add(connection: Evictable): void {
    assert(!this.#idle.has(connection) && !this.#active.has(connection), "a connection is added once");
    const { connectionsMax } = this.#limits;
    if (this.size >= connectionsMax + spareConnections(connectionsMax)) {
      const [oldest] = this.#idle;
      this.#log.warn("connection.dropped", { reason: "idle at the connection limit", peer: oldest?.peer });
      oldest?.destroy();
    }
    this.#idle.add(connection);
  }

  /** Returns the limit that one more active connection would exceed, overall or for this peer and account. */
  refusal(peer = "", account = peer): Fault<"LIMIT"> | undefined {
    const { connectionsMax, connectionsPerAddressMax: perAddress } = this.#limits;
    let reason: string | undefined;
    if (this.#active.size >= connectionsMax) reason = `the limit is ${connectionsMax} (--connections-max)`;
    else if ((this.#activeByAddress.get(peer) ?? 0) >= perAddress) {
      reason = `the limit is ${perAddress} per address (--connections-per-address-max)`;
    } else if (account !== peer) reason = this.#activeBySubject.refusal(account);
    return reason ? { code: "LIMIT", message: `Too many connections: ${reason}.` } : undefined;
  }

  /**
   * Makes a connection active, or returns the limit that prevents it. A client that resumes a session would
   * lose its locks if refused, so resumes may exceed the limits by half of the spare connections.
   */
  activate(connection: Evictable, account: string, isResume = false): Fault<"LIMIT"> | undefined {
    this.deactivate(connection);
    const { connectionsMax } = this.#limits;
    const isExempt = isResume && this.#active.size < connectionsMax + spareConnections(connectionsMax) / 2;
    const refusal = isExempt ? undefined : this.refusal(connection.peer, account);
    if (refusal || !this.#idle.delete(connection)) return refusal;
    this.#active.set(connection, account);
    this.#count(connection.peer, account, 1);
    return undefined;
  }

  /** Makes an active connection the newest idle one. An idle connection keeps its position. */
  deactivate(connection: Evictable): void {
    const account = this.#active.get(connection);
    if (account === undefined) return;
    this.#active.delete(connection);
    this.#count(connection.peer, account, -1);
    this.#idle.add(connection);
  }

  /** Closes all idle connections. */
  evictIdle(): void {
    for (const connection of this.#idle) connection.destroy();
  }

  /** Forgets a connection. Idempotent. */
  remove(connection: Evictable): void {
    this.deactivate(connection);
    this.#idle.delete(connection);
  }

  #count(peer: string, account: string, change: 1 | -1): void {
    const count = (this.#activeByAddress.get(peer) ?? 0) + change;
    assert(count >= 0, "only an active connection is deactivated");
    if (count === 0) this.#activeByAddress.delete(peer);
    else this.#activeByAddress.set(peer, count);
    if (account !== peer) this.#activeBySubject.add(account, change);
  }
}
