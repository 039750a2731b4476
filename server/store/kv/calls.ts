/**
 * What the journal needs from a key-value database: conditional transactions and range reads. They are a
 * subset of etcd's API. `../etcd/` and `../postgres/` implement them, and tests use fakes that can drop and
 * delay calls. Keys are ASCII strings, and revisions are safe integers.
 *
 * Source: etcd API reference, "Transaction" (https://etcd.io/docs/v3.5/learning/api/).
 *
 * @module
 */
import type { Guarantee } from "../../../client/protocol/messages.ts";

/** The failure categories that callers handle differently, or describe differently to clients. */
export type FaultReason =
  /**
   * The database is full. On etcd, deletes still succeed, and the put that exceeded the quota was applied.
   */
  | "no-space"
  /** The state that was being read no longer exists. */
  | "compacted"
  /** The database rejected the password or certificate, or the user lacks a permission. */
  | "denied"
  /** The database's certificate is not trusted, or it does not offer the required TLS. */
  | "untrusted"
  /** The request is invalid, for example too large. */
  | "invalid"
  /** The database does not exist, or its version or settings are not safe for locks. */
  | "unsupported"
  /** The addresses lead to another database than they should. An operator must step in. */
  | "replaced"
  | "read-only"
  | "too-many-connections"
  | "two-primaries"
  /** A commit waits for a synchronous replica, or has given up waiting. */
  | "unreplicated"
  /** The daemon has not sent its takeover, because it is exiting or has learnt of a later timeline. */
  | "withdrawn"
  /** Anything else, such as overload. */
  | "failed";

/** A failed call. */
export class KvFault extends Error {
  override readonly name = "KvFault";
  /**
   * True if the response was lost, so the call may have been applied, or may be applied later. False if the
   * database rejected the call, which then had no effect unless the reason is "no-space".
   */
  readonly ambiguous: boolean;
  readonly reason: FaultReason;

  constructor(
    message: string,
    { ambiguous, reason, cause }: {
      readonly ambiguous: boolean;
      readonly reason: FaultReason;
      readonly cause?: unknown;
    },
  ) {
    super(message, { cause });
    this.ambiguous = ambiguous;
    this.reason = reason;
  }
}

/** Identifies the database that has answered a call. */
export interface DatabaseIdentity {
  /** Changes when the keys are copied into another database. A proxy for etcd may not report it. */
  readonly clusterId?: string | undefined;
  /** Rises when a replica of the database is promoted. etcd has none. */
  readonly timeline?: number | undefined;
}

/** Copies the identity out of a head or a response. */
export function identityOf({ clusterId, timeline }: DatabaseIdentity): DatabaseIdentity {
  return { clusterId, timeline };
}

/** Whether two identities are known to belong to different clusters. */
export function isOtherCluster(
  { clusterId: one }: DatabaseIdentity,
  { clusterId: other }: DatabaseIdentity,
): boolean {
  return one !== undefined && other !== undefined && one !== other;
}

/** Whether the database was replaced, or has failed over, between two calls. */
export function hasIdentityChanged(earlier: DatabaseIdentity, later: DatabaseIdentity): boolean {
  return isOtherCluster(earlier, later) || earlier.timeline !== later.timeline;
}

/** One page of a range read, sorted by key. */
export interface Page extends DatabaseIdentity {
  readonly entries: readonly Entry[];
  readonly revision: number;
}

/** The parameters of a range read. */
export interface PageQuery {
  readonly key: string;
  readonly end: string;
  /** The revision to read at. The default is the latest, which is all that PostgreSQL has. */
  readonly revision?: number;
  readonly limit: number;
}

/** What differs between the kinds of database. */
export interface KvTraits {
  readonly guarantee: Guarantee;
  /**
   * Whether everything that a read returns is current and durable. PostgreSQL's reads are neither: a deposed
   * primary still answers them, and they show commits that its synchronous replica has not received.
   */
  readonly hasLinearizableReads: boolean;
  /** The operator's statement that a promoted replica has every acknowledged write. */
  readonly hasLosslessFailover?: boolean;
  /** The first timeout of a transaction. */
  readonly timeoutMsMin: number;
  /** Describes failures to clients, who must not learn the database's addresses. */
  readonly outages: Readonly<Partial<Record<FaultReason, string>> & { failed: string }>;
  /** What to check if the database has never responded. */
  readonly unreachableAdvice: string;
}

/** A database client. Every call resolves, or rejects with a {@link KvFault}, within its timeout. */
export interface KvCalls {
  readonly traits: KvTraits;
  /** Executes a transaction, without retrying. After a timeout, the next call may go to another server. */
  transact(transaction: Transaction, timeoutMs?: number): Promise<Outcome>;
  list(query: PageQuery): Promise<Page>;
  /** Absent for etcd, which by itself has one leader and never loses a write. */
  readonly servers?: DatabaseServers;
  /** Aborts all calls. */
  close(): void;
}

/** The servers of a database whose replicas are promoted from outside. Addresses are `HOST:PORT`. */
export interface DatabaseServers {
  /** The address to which calls last went. */
  readonly address: string | undefined;
  /**
   * Resolves to the addresses of the other servers that the options lead to now. It leaves out local ones,
   * which mean another server on each host. Never rejects.
   */
  otherAddresses(): Promise<readonly string[]>;
  /** Whether a replica is streaming. Rejects with a KvFault. */
  hasReplica(): Promise<boolean>;
  /**
   * Calls `visit` for each other server that accepts writes. Resolves to the results by address, which are
   * "silent" for servers that do not say whether they do. Rejects with a KvFault.
   */
  survey<T>(
    options: SurveyOptions,
    visit: (other: Pick<KvCalls, "transact">) => Promise<T>,
  ): Promise<ReadonlyMap<string, T | "silent">>;
  /** Sends the next call to another server, if another one accepts writes. */
  leave(): void;
}

/** Options of {@link DatabaseServers.survey}. */
export interface SurveyOptions {
  /** The time for a login. Default: that of any other connection. */
  readonly timeoutMs?: number;
  /** Whether to connect to the current address again, which may lead to another server by now. */
  readonly includesCurrent?: boolean;
}

/** A condition: the key has this value or, if that is undefined, does not exist. */
export interface Comparison {
  readonly key: string;
  readonly value: Uint8Array | undefined;
}

/** One operation of a transaction. `end` is the exclusive end of a key range. */
export type Operation =
  | { readonly do: "put"; readonly key: string; readonly value: Uint8Array }
  | { readonly do: "delete"; readonly key: string; readonly end?: string }
  | { readonly do: "get"; readonly key: string };

/**
 * Atomically executes `then` if all comparisons hold, and `otherwise` if not. It is linearizable only if it
 * has at least one operation: etcd serves an empty transaction from the member's own, possibly stale, state.
 */
export interface Transaction {
  /** One more condition. The etcd client need not test it, because it refuses any other cluster. */
  readonly identity?: DatabaseIdentity;
  readonly when: readonly Comparison[];
  readonly then: readonly Operation[];
  readonly otherwise: readonly Operation[];
}

/** One key with its value. */
export interface Entry {
  readonly key: string;
  readonly value: Uint8Array;
}

/** The response to a transaction. */
export interface Outcome extends DatabaseIdentity {
  readonly succeeded: boolean;
  /** One element per operation of the branch taken. It is defined for a get that has found its key. */
  readonly found: readonly (Entry | undefined)[];
  /** The revision of the transaction's writes, or else of its reads. It is 0 on PostgreSQL. */
  readonly revision: number;
}

/** Describes a failure to clients. */
export function describeOutage({ outages }: KvTraits, reason: FaultReason): string {
  return outages[reason] ?? outages.failed;
}

/** Returns the operation that writes a key. */
export function put(key: string, value: Uint8Array): Operation {
  return { do: "put", key, value };
}

/** Returns the operation that reads a key. */
export function get(key: string): Operation {
  return { do: "get", key };
}

/** Resolves to the result of `work`, or to its {@link KvFault}. */
export async function orFault<T>(work: () => Promise<T>): Promise<T | KvFault> {
  try {
    return await work();
  } catch (error) {
    if (error instanceof KvFault) return error;
    throw error;
  }
}
