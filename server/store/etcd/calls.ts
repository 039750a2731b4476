/**
 * The subset of the etcd API that the cluster uses. `grpc_calls.ts` implements it for a real etcd, and tests
 * use a fake that can drop and delay calls. Keys are ASCII strings, and revisions are safe integers.
 *
 * Source: etcd API reference, "Transaction" (https://etcd.io/docs/v3.5/learning/api/).
 *
 * @module
 */

/** The failure categories that callers handle differently. */
export type FaultReason =
  /**
   * The database is full. Puts fail but deletes succeed. The put that exceeded the quota was still applied.
   */
  | "no-space"
  /** The requested revision has been compacted. */
  | "compacted"
  /** etcd rejected the password or certificate, or the user lacks a permission. */
  | "denied"
  /** The request is invalid, for example too large. */
  | "invalid"
  /** The endpoints lead to another cluster than before. Every later call fails too. */
  | "replaced"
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
}

/** One page of a range read, sorted by key. */
export interface Page {
  readonly entries: readonly Entry[];
  readonly revision: number;
}

/** The parameters of a range read. */
export interface PageQuery {
  readonly key: string;
  readonly end: string;
  /** The revision to read at. Defaults to a linearizable read of the latest revision. */
  readonly revision?: number;
  readonly limit: number;
}

/** What any etcd user can learn about a member. */
export interface MemberHealth {
  readonly endpoint: string;
  /** The id of its cluster, in hexadecimal. */
  readonly clusterId: string;
  readonly hasLeader: boolean;
  /** In hexadecimal. A proxy may not report it. */
  readonly memberId?: string | undefined;
}

/** A member's `Status` response. Some etcd releases (3.5.30, 3.6.0 to 3.6.11) restrict this call to root. */
export interface MemberStatus extends MemberHealth {
  readonly version: string;
  readonly dbBytes: number;
  readonly dbBytesInUse: number;
  /** Reported from etcd 3.6. */
  readonly quotaBytes?: number | undefined;
  readonly isLeader?: boolean;
  /** Includes the alarms of the cluster, such as NOSPACE. */
  readonly errors: readonly string[];
}

/** The full status of an endpoint, only its health if `Status` is denied, or why it did not respond. */
export type EndpointStatus = MemberStatus | MemberHealth | {
  readonly endpoint: string;
  readonly fault: EtcdFault;
};

/** An etcd client. Every call resolves, or rejects with an {@link EtcdFault}, within its timeout. */
export interface EtcdCalls {
  /** Executes a transaction, without retrying. After a timeout, the next call goes to another member. */
  transact(transaction: Transaction, timeoutMs?: number): Promise<Outcome>;
  list(query: PageQuery): Promise<Page>;
  /** Aborts all calls. */
  close(): void;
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
  readonly when: readonly Comparison[];
  readonly then: readonly Operation[];
  readonly otherwise: readonly Operation[];
}

/** One key with its value. */
export interface Entry {
  readonly key: string;
  readonly value: Uint8Array;
  /** The revision of the latest put. */
  readonly modified: number;
}

/** The response to a transaction. */
export interface Outcome {
  readonly succeeded: boolean;
  /** One element per operation of the branch taken. It is defined for a get that has found its key. */
  readonly found: readonly (Entry | undefined)[];
  /** The revision of the transaction's writes, if it made any. */
  readonly revision: number;
  /** The id of the cluster, in hexadecimal. A proxy may not report it. */
  readonly clusterId: string | undefined;
}

/** Describes a failure to clients, who must not learn etcd's addresses. */
export function describeOutage(reason: FaultReason): string {
  switch (reason) {
    case "no-space":
      return "etcd's database is full.";
    case "denied":
      return "etcd rejects this server's credentials.";
    case "replaced":
      return "etcd was replaced or restored from a snapshot, and this server must be restarted.";
    case "compacted":
    case "invalid":
    case "failed":
      return "etcd is not responding.";
  }
}

/** Returns the operation that writes a key. */
export function put(key: string, value: Uint8Array): Operation {
  return { do: "put", key, value };
}

/** Returns the operation that reads a key. */
export function get(key: string): Operation {
  return { do: "get", key };
}

/** What to check if no member responds. One that rejects a certificate just closes the connection. */
export const UNREACHABLE_ADVICE =
  "check that etcd is running, the URL scheme (http or https), and --etcd-ca, --etcd-cert and --etcd-key";
