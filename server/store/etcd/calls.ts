/**
 * The part of etcd that the store needs. `grpc_calls.ts` talks to real members. Tests have a fake that loses
 * and delays answers, and ends leases on demand.
 *
 * Keys are strings in which each character is one byte; leases and revisions are JavaScript-safe integers. A
 * comparison with an `end` applies to every key in [key, end), and is true when there is none.
 *
 * Source: etcd API reference, "Transaction" (https://etcd.io/docs/v3.4/learning/api/).
 *
 * @module
 */

/** Why a call failed, as far as callers distinguish that. */
export type FaultReason =
  /** The database is full: puts are refused, deletes are not. The put that filled it was carried out. */
  | "no-space"
  /** The lease does not exist any more. */
  | "lease-gone"
  /** The requested revision is older than the history of etcd. */
  | "compacted"
  /** The password, the certificate or the rights were refused. */
  | "denied"
  /** The call itself is at fault, say too large. */
  | "invalid"
  /** Anything else, such as overload. */
  | "failed";

/** A call that failed. */
export class EtcdFault extends Error {
  override readonly name = "EtcdFault";
  /**
   * False when etcd refused the call: it did nothing, unless the reason is "no-space". True when the answer
   * is lost: the call may have been carried out, or may still be.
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

  /** Whether it is handled like silence: the same call is tried again. */
  get isTransient(): boolean {
    return this.ambiguous || this.reason === "denied" || this.reason === "failed";
  }
}

/** Keys in their order, as of one revision. */
export interface Page {
  readonly entries: readonly Entry[];
  readonly revision: number;
  /** Whether more keys follow. */
  readonly more: boolean;
}

/** Selects the keys of a list. */
export interface PageQuery {
  readonly key: string;
  readonly end: string;
  /** As of that revision; absent: the newest one, as confirmed by a majority. */
  readonly revision?: number;
  readonly limit: number;
}

/** A stream that renews leases. */
export interface KeepAlives {
  /** Renews one lease. Answers come in the order of these calls. */
  ask(lease: number): void;
  close(): void;
  /** Closes the stream since it does not answer: another member is used from then on. */
  giveUp(): void;
}

/** Handles the answers of a {@link KeepAlives} stream. */
export interface KeepAliveListener {
  /** Called when the lease has `ttlS` seconds, counted from when etcd was asked; 0: it has ended. */
  renewed(lease: number, ttlS: number): void;
  /** Called when the stream has ended without being closed; once at most. */
  ended(fault: EtcdFault): void;
}

/** Handles changes of keys. */
export interface ChangeListener {
  /** Called when the watch has begun: every change from the next revision on is reported. */
  begun(revision: number): void;
  /** Called with changes in their order; all of one revision come in one call. */
  changed(changes: readonly Change[]): void;
  /** Called when the stream has ended without being closed; once at most. */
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
 * The calls of the store to etcd. Each ends within the call deadline, with an answer or an
 * {@link EtcdFault}.
 */
export interface EtcdCalls {
  /** Carries out a transaction, and never sends it twice. */
  transact(transaction: Transaction): Promise<Outcome>;
  list(query: PageQuery): Promise<Page>;
  /**
   * Makes a lease with a unique id. It may exist already, when an earlier call was not answered: then its
   * time is not extended.
   */
  grantLease(lease: number, ttlS: number): Promise<"made" | "there">;
  /** Ends a lease and deletes all its keys; does nothing when it has ended. */
  revokeLease(lease: number): Promise<void>;
  keepAlive(listener: KeepAliveListener): KeepAlives;
  /** Reports every change of the keys in [key, end), from revision `from` on (absent: from now on). */
  watch(
    range: { readonly key: string; readonly end: string; readonly from?: number },
    listener: ChangeListener,
  ): Disposable;
  /** Returns the status of the member behind each endpoint, or why it does not answer. */
  status(): Promise<readonly EndpointStatus[]>;
  /** Whether the cluster has raised the alarm for a full database. */
  isFull(): Promise<boolean>;
  /** Aborts all calls and streams. */
  close(): void;
}

/** One condition of a transaction. */
export interface Comparison {
  readonly key: string;
  /** The end of a range of keys, not included; absent: `key` alone. */
  readonly end?: string;
  /** Compares the revision of the key's first put, or of its last. A missing key has 0. */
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

/** A transaction: when all comparisons are true, `then` is done, else `otherwise`; all at one revision. */
export interface Transaction {
  readonly when: readonly Comparison[];
  readonly then: readonly Operation[];
  readonly otherwise: readonly Operation[];
}

/** Number of operations that etcd takes in one transaction, by default. */
export const OPERATIONS_MAX = 128;

/**
 * Returns the number of operations of a transaction, as etcd counts them: the longest list, and that of the
 * largest transaction in it. Source: `checkTxnRequest` in etcd's server/etcdserver/api/v3rpc/key.go.
 */
export function operationsOf({ when, then, otherwise }: Transaction): number {
  const nested = [...then, ...otherwise].map((each) => each.do === "try" ? operationsOf(each.txn) : 0);
  return Math.max(when.length, then.length, otherwise.length) + Math.max(0, ...nested);
}

/** One key with its value. */
export interface Entry {
  readonly key: string;
  readonly value: string;
  /** The revision of its first put. */
  readonly created: number;
  /** The revision of its last put. */
  readonly modified: number;
  /** Its lease; 0 = none. */
  readonly lease: number;
}

/**
 * The answer to one operation: the entries of a get, the branch of a try; of the others, whether they changed
 * a key.
 */
export interface Answered {
  readonly entries: readonly Entry[];
  readonly changed?: boolean;
  readonly branch?: Branch;
}

/** The branch that a transaction took, with the answers to its operations, in their order. */
export interface Branch {
  readonly succeeded: boolean;
  readonly answers: readonly Answered[];
}

/** The answer to a whole transaction. */
export interface Outcome extends Branch {
  /** The revision of its changes, if it made any. */
  readonly revision: number;
}

/** One change of one key. */
export type Change =
  | { readonly put: Entry }
  | { readonly deleted: string; readonly revision: number };

/** Whether a branch changed any key: if not, no watch ever reports its revision. */
export function hasChanged({ answers }: Branch): boolean {
  return answers.some(({ changed = false, branch }) => changed || (branch && hasChanged(branch)));
}

/** Compares that the key, or all keys of the range, do not exist. */
export function absent(key: string, end?: string): Comparison {
  return { key, ...(end === undefined ? {} : { end }), of: "created", is: "equal", revision: 0 };
}

/** Compares that the key exists. */
export function present(key: string): Comparison {
  return { key, of: "created", is: "not-equal", revision: 0 };
}

/** Compares that the key was created at that revision, and not deleted since. */
export function since(key: string, revision: number): Comparison {
  return { key, of: "created", is: "equal", revision };
}

/** Compares that the key was last put at that revision; 0: that it does not exist. */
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
