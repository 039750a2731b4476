/**
 * Connection limits [P-61] [P-88].
 *
 * Every connection is accepted, and starts out *idle*. It becomes *active* with a successful hello, or for
 * the duration of an authenticated HTTP request. Only active connections count against the limits. A few
 * spare connections are allowed on top, and beyond those the oldest idle connection is evicted. Port scanners
 * and leaked sockets therefore keep nobody out, and a full daemon still serves health checks and renewals.
 * The same rules apply to the file descriptors of the connections (`descriptor_budget.ts`).
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { assert } from "../runtime/assert.ts";
import { type ConnectionLimit, type Limits, RELAY_DESCRIPTORS, spareConnections } from "../runtime/limits.ts";
import type { Log } from "../runtime/log.ts";
import { Quotas } from "../runtime/quotas.ts";
import type { DescriptorBudget, Evictable } from "./descriptor_budget.ts";

export interface LimiterOptions {
  readonly limits: Pick<Limits, ConnectionLimit>;
  /** The limits that the daemon has lowered to fit its memory. */
  readonly loweredByMemory?: readonly ConnectionLimit[] | undefined;
  /** Absent in the test server, which has no sockets. */
  readonly descriptors?: DescriptorBudget | undefined;
  readonly log: Log;
}

/** Stands for a client that has not connected yet, and needs the most descriptors. */
const ANY_CLIENT = { peer: "", descriptors: RELAY_DESCRIPTORS };

export class ConnectionLimiter {
  readonly #limits: LimiterOptions["limits"];
  /** How error messages refer to the limits. */
  readonly #names: Readonly<Record<ConnectionLimit, string>>;
  readonly #budget: DescriptorBudget | undefined;
  readonly #log: Log;
  /** Oldest first. */
  readonly #idle = new Set<Evictable>();
  /** The account of each active connection: its access key's subject, or else its address. */
  readonly #active = new Map<Evictable, string>();
  readonly #activeByAddress = new Map<string, number>();
  readonly #activeBySubject: Quotas;
  /** The descriptors that each active connection needs at the next active daemon, if any, and their sum. */
  readonly #afterFailover = new Map<Evictable, number>();
  #afterFailoverTotal = 0;
  /** The descriptors of the active connections of each address, and of each subject. */
  readonly #descriptorsByAccount = new Map<string, number>();

  constructor({ limits, loweredByMemory = [], descriptors, log }: LimiterOptions) {
    this.#limits = limits;
    this.#budget = descriptors;
    this.#log = log;
    const name = (limit: ConnectionLimit, flag: string) =>
      loweredByMemory.includes(limit) ? `the default of ${flag}, lowered to fit the server's memory` : flag;
    this.#names = {
      connectionsMax: name("connectionsMax", "--connections-max"),
      connectionsPerAddressMax: name("connectionsPerAddressMax", "--connections-per-address-max"),
    };
    this.#activeBySubject = new Quotas(this.#names.connectionsMax, limits.connectionsMax);
  }

  /** The number of idle and active connections. */
  get size(): number {
    return this.#idle.size + this.#active.size;
  }

  /** Adds an idle connection, evicting others if necessary. */
  add(connection: Evictable): void {
    assert(!this.#idle.has(connection) && !this.#active.has(connection), "a connection is added once");
    const { connectionsMax } = this.#limits;
    if (this.size >= connectionsMax + spareConnections(connectionsMax)) {
      const [oldest] = this.#idle;
      this.#log.warn("connection.dropped", { reason: "idle at the connection limit", peer: oldest?.peer });
      oldest?.destroy();
    }
    this.#budget?.add(connection, this.#log);
    this.#idle.add(connection);
  }

  /** Returns the limit that one more active connection would exceed, overall or for its peer and account. */
  refusal(
    { peer, descriptors }: Omit<Evictable, "destroy"> = ANY_CLIENT,
    account = peer,
  ): Fault<"LIMIT"> | undefined {
    return tooMany(this.#countRefusal(peer, account) ?? this.#descriptorRefusal(peer, account, descriptors));
  }

  #countRefusal(peer: string, account: string): string | undefined {
    const { connectionsMax, connectionsPerAddressMax: perAddress } = this.#limits;
    if (this.#active.size >= connectionsMax) {
      return `the limit is ${connectionsMax} (${this.#names.connectionsMax})`;
    }
    if ((this.#activeByAddress.get(peer) ?? 0) >= perAddress) {
      return `the limit is ${perAddress} per address (${this.#names.connectionsPerAddressMax})`;
    }
    return account === peer ? undefined : this.#activeBySubject.refusal(account);
  }

  #descriptorRefusal(peer: string, account: string, count: number): string | undefined {
    const budget = this.#budget;
    if (!budget) return undefined;
    const quotaRefusal = (owner: string) =>
      budget.quotaRefusal(owner, (this.#descriptorsByAccount.get(owner) ?? 0) + count);
    const { connectionsMax, connectionsPerAddressMax } = this.#limits;
    // Behind a proxy, the operator lets one address have all connections.
    const hasAddressQuota = connectionsPerAddressMax < connectionsMax;
    return budget.refusal(count) ?? (hasAddressQuota ? quotaRefusal(peer) : undefined) ??
      (account === peer ? undefined : quotaRefusal(account));
  }

  /**
   * Makes a connection active, or returns the limit that prevents it. A client that resumes a session would
   * lose its locks if refused, so resumes may exceed the limits by half of the spare connections.
   *
   * `afterFailover` is how many descriptors the client needs at the next active daemon. A standby's proxy
   * uses one here, but its WebSocket uses three once that standby is active. If those were not counted, the
   * standby would take over more sessions than it has room for, and refuse their resumes.
   */
  activate(
    connection: Evictable,
    account: string,
    isResume = false,
    afterFailover = 0,
  ): Fault<"LIMIT"> | undefined {
    this.deactivate(connection);
    const refusal = isResume && this.#fitsResume(connection)
      ? undefined
      : this.refusal(connection, account) ?? this.#failoverRefusal(afterFailover);
    if (refusal || !this.#idle.delete(connection)) return refusal;
    this.#active.set(connection, account);
    if (afterFailover > 0) this.#afterFailover.set(connection, afterFailover);
    this.#afterFailoverTotal += afterFailover;
    this.#budget?.activate(connection);
    this.#count(connection, account, 1);
    return undefined;
  }

  #failoverRefusal(count: number): Fault<"LIMIT"> | undefined {
    return count === 0 ? undefined : tooMany(this.#budget?.failoverRefusal(this.#afterFailoverTotal + count));
  }

  #fitsResume({ descriptors }: Evictable): boolean {
    const { connectionsMax } = this.#limits;
    return this.#active.size < connectionsMax + spareConnections(connectionsMax) / 2 &&
      this.#budget?.fitsResume(descriptors) !== false;
  }

  /** Makes an active connection the newest idle one. An idle connection keeps its position. */
  deactivate(connection: Evictable): void {
    const account = this.#active.get(connection);
    if (account === undefined) return;
    this.#active.delete(connection);
    this.#afterFailoverTotal -= this.#afterFailover.get(connection) ?? 0;
    this.#afterFailover.delete(connection);
    this.#budget?.deactivate(connection);
    this.#count(connection, account, -1);
    this.#idle.add(connection);
  }

  /** Closes all idle connections. */
  evictIdle(): void {
    for (const connection of this.#idle) connection.destroy();
  }

  /** Forgets a connection. Idempotent. */
  remove(connection: Evictable): void {
    this.deactivate(connection);
    if (this.#idle.delete(connection)) this.#budget?.remove(connection);
  }

  #count({ peer, descriptors }: Evictable, account: string, change: 1 | -1): void {
    addTo(this.#activeByAddress, peer, change);
    addTo(this.#descriptorsByAccount, peer, change * descriptors);
    if (account === peer) return;
    this.#activeBySubject.add(account, change);
    addTo(this.#descriptorsByAccount, account, change * descriptors);
  }
}

function tooMany(reason: string | undefined): Fault<"LIMIT"> | undefined {
  return reason ? { code: "LIMIT", message: `Too many connections: ${reason}.` } : undefined;
}

function addTo(counts: Map<string, number>, key: string, change: number): void {
  const count = (counts.get(key) ?? 0) + change;
  assert(count >= 0, "only an active connection is deactivated");
  if (count === 0) counts.delete(key);
  else counts.set(key, count);
}
