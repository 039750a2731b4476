/**
 * The subset of the etcd API that the store uses. `grpc_calls.ts` implements it for a real cluster. Tests use
 * a fake that can drop and delay responses, and expire leases on demand.
 *
 * Keys are strings with one byte per character. Lease ids and revisions are safe integers. A comparison with
 * an `end` applies to every key in [key, end), and is true for an empty range.
 *
 * Source: etcd API reference, "Transaction" (https://etcd.io/docs/v3.4/learning/api/).
 *
 * @module
 */

/** The failure categories that callers handle differently. */
export type FaultReason =
  /**
   * The database is full. Puts fail but deletes succeed. The put that exceeded the quota was still applied.
   */
  | "no-space"
  /** The lease has expired or was revoked. */
  | "lease-gone"
  /** The requested revision has been compacted. */
  | "compacted"
  /** etcd rejected the password or certificate, or the user lacks a permission. */
  | "denied"
  /** The request is invalid, for example too large. */
  | "invalid"
  /** Anything else, such as overload. */
  | "failed";

/** A failed etcd call. */
export class EtcdFault extends Error {
  override readonly name = "EtcdFault";
  /**
   * True if the response was lost, so the call may have been applied, or may be applied later. False if etcd
   * rejected the call, which then had no effect unless the reason is "no-space".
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

  /** Whether the same call should be retried, as after a timeout. */
  get isTransient(): boolean {
    return this.ambiguous || this.reason === "denied" || this.reason === "failed";
  }
}

/** One page of a range read, sorted by key. */
export interface Page {
  readonly entries: readonly Entry[];
  readonly revision: number;
  /** Whether more keys follow. */
  readonly more: boolean;
}

/** The parameters of a range read. */
export interface PageQuery {
  readonly key: string;
  readonly end: string;
  /** The revision to read at. Defaults to a linearizable read of the latest revision. */
  readonly revision?: number;
  readonly limit: number;
}

/** A stream that renews leases. */
export interface KeepAliveStream {
  /** Requests a lease renewal. Responses arrive in request order. */
  renew(lease: number): void;
  close(): void;
  /** Closes an unresponsive stream and fails over to another member. */
  abandon(): void;
}

/** Receives the responses of a {@link KeepAliveStream} stream. */
export interface KeepAliveListener {
  /** Reports that the lease lasts `ttlS` seconds from the renewal request. 0 means that it was not found. */
  renewed(lease: number, ttlS: number): void;
  /** Called at most once, if the stream terminates without being closed by the caller. */
  ended(fault: EtcdFault): void;
}

/** Receives the events of a watch. */
export interface ChangeListener {
  /** Called once the watch is established. Every change after `revision` will be delivered. */
  started(revision: number): void;
  /** Delivers changes in order. A revision is never split across calls. */
  changed(changes: readonly Change[]): void;
  /** Called at most once, if the stream terminates without being closed by the caller. */
  ended(fault: EtcdFault): void;
}

/** What any etcd user can learn about a member. */
export interface MemberHealth {
  readonly endpoint: string;
  /** The id of its cluster, in hexadecimal. */
  readonly clusterId: string;
  readonly hasLeader: boolean;
}

/** A member's `Status` response. Some etcd releases (3.5.30, 3.6.0 to 3.6.11) restrict this call to root. */
export interface MemberStatus extends MemberHealth {
  readonly version: string;
  readonly dbBytes: number;
  readonly dbBytesInUse: number;
  readonly revision: number;
  readonly errors: readonly string[];
}

/** The full status of an endpoint, only its health if `Status` is denied, or why it did not respond. */
export type EndpointStatus = MemberStatus | MemberHealth | {
  readonly endpoint: string;
  readonly fault: EtcdFault;
};

/**
 * The store's etcd client. Every call resolves, or rejects with an {@link EtcdFault}, within the call
 * timeout.
 */
export interface EtcdCalls {
  /** Executes a transaction. Never retries, because transactions need not be idempotent. */
  transact(transaction: Transaction): Promise<Outcome>;
  list(query: PageQuery): Promise<Page>;
  /**
   * Creates a lease with a unique, caller-chosen id. If an earlier attempt whose response was lost has
   * already created the lease, its TTL is not refreshed.
   */
  grantLease(lease: number, ttlS: number): Promise<"created" | "existed">;
  /** Revokes a lease, which deletes its keys. Does nothing if the lease no longer exists. */
  revokeLease(lease: number): Promise<void>;
  keepAlive(listener: KeepAliveListener): KeepAliveStream;
  /** Watches the keys in [key, end), starting at revision `from` or, by default, now. */
  watch(
    range: { readonly key: string; readonly end: string; readonly from?: number },
    listener: ChangeListener,
  ): Disposable;
  /** Returns the member status, or the error, for each endpoint. */
  status(): Promise<readonly EndpointStatus[]>;
  /** Whether the cluster has raised the NOSPACE alarm. */
  isFull(): Promise<boolean>;
  /** Aborts all calls and streams. */
  close(): void;
}

/** One condition of a transaction. */
export interface Comparison {
  readonly key: string;
  /** The exclusive end of a key range. If absent, only `key` is compared. */
  readonly end?: string;
  /** Selects the create revision or the mod revision. Both are 0 for a missing key. */
  readonly of: "created" | "modified";
  readonly is: "equal" | "not-equal";
  readonly revision: number;
}

/** One operation of a transaction. */
export type Operation =
  | { readonly do: "put"; readonly key: string; readonly value: string; readonly lease?: number }
  | { readonly do: "delete"; readonly key: string; readonly end?: string }
  | { readonly do: "get"; readonly key: string; readonly end?: string }
  | { readonly do: "try"; readonly txn: Transaction };

/** Atomically executes `then` if all comparisons hold, and `otherwise` if not. */
export interface Transaction {
  readonly when: readonly Comparison[];
  readonly then: readonly Operation[];
  readonly otherwise: readonly Operation[];
}

/** The default of etcd's `--max-txn-ops`. */
export const OPERATIONS_MAX = 128;

/** The etcd settings that the largest acquire needs: 256 names of 1,024 bytes each. */
export const TRANSACTION_LIMITS = { "max-txn-ops": "1024", "max-request-bytes": "8388608" } as const;

/**
 * Counts a transaction's operations as etcd does: the longest of its three lists, plus the count of its
 * largest nested transaction. Source: `checkTxnRequest` in etcd's server/etcdserver/api/v3rpc/key.go.
 */
export function countOperations({ when, then, otherwise }: Transaction): number {
  const nested = [...then, ...otherwise].map((each) => each.do === "try" ? countOperations(each.txn) : 0);
  return Math.max(when.length, then.length, otherwise.length) + Math.max(0, ...nested);
}

/** One key with its value. */
export interface Entry {
  readonly key: string;
  readonly value: string;
  /** The create revision. */
  readonly created: number;
  /** The mod revision: the revision of the latest put. */
  readonly modified: number;
  /** The lease id, or 0 if the key has no lease. */
  readonly lease: number;
}

/**
 * The result of one operation: `entries` for a get, `branch` for a nested transaction, and `changed` for a
 * put or delete.
 */
export interface OperationResult {
  readonly entries: readonly Entry[];
  readonly changed?: boolean;
  readonly branch?: Branch;
}

/** The branch that a transaction took, with one result per operation. */
export interface Branch {
  readonly succeeded: boolean;
  readonly results: readonly OperationResult[];
}

/** The response to a top-level transaction. */
export interface Outcome extends Branch {
  /** The revision of the transaction's writes, if it made any. */
  readonly revision: number;
}

/** A watch event. */
export type Change =
  | { readonly put: Entry }
  | { readonly deleted: string; readonly revision: number };

/** Whether a branch changed any key. If not, the watch will not deliver an event for its revision. */
export function hasChanged({ results }: Branch): boolean {
  return results.some(({ changed = false, branch }) => changed || (branch && hasChanged(branch)));
}

/** Condition: the key does not exist, or the range is empty. */
export function absent(key: string, end?: string): Comparison {
  return { key, ...(end === undefined ? {} : { end }), of: "created", is: "equal", revision: 0 };
}

/** Condition: the key exists. */
export function present(key: string): Comparison {
  return { key, of: "created", is: "not-equal", revision: 0 };
}

/** Condition: the key was created at `revision` and has not been deleted since. */
export function createdAt(key: string, revision: number): Comparison {
  return { key, of: "created", is: "equal", revision };
}

/** Condition: the key was last written at `revision`. Revision 0 means that the key does not exist. */
export function unchanged(key: string, revision: number): Comparison {
  return { key, of: "modified", is: "equal", revision };
}

/** Puts a key, with a lease if one is given. */
export function put(key: string, value: string, lease?: number): Operation {
  return { do: "put", key, value, ...(lease === undefined ? {} : { lease }) };
}

/** Deletes a key. */
export function remove(key: string): Operation {
  return { do: "delete", key };
}

/** Reads a key, or a range. */
export function get(key: string, end?: string): Operation {
  return { do: "get", key, ...(end === undefined ? {} : { end }) };
}
