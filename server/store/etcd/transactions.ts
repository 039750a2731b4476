/**
 * The part of etcd's API that holds the journal: conditional transactions and range reads. Tests use a fake
 * that can drop and delay calls. Revisions are safe integers.
 *
 * Source: etcd API reference, "Transaction" (https://etcd.io/docs/v3.5/learning/api/).
 *
 * @module
 */
import type { Entry, KeyRange } from "../kv/driver.ts";
import type { DatabaseIdentity } from "../kv/identity.ts";

/** A client. Every call resolves, or rejects with a KvFault, within its timeout. */
export interface EtcdCalls {
  /** Executes a transaction, without retrying. After a timeout, the next call may go to another member. */
  transact(transaction: Transaction, timeoutMs?: number): Promise<Outcome>;
  list(query: PageQuery): Promise<Page>;
  /** Aborts all calls. */
  close(): void;
}

/** The parameters of a range read. */
export interface PageQuery extends KeyRange {
  /** The revision to read at. The default is the latest. */
  readonly revision?: number;
  readonly limit: number;
}

/** One page of a range read, sorted by key. */
export interface Page {
  readonly entries: readonly Entry[];
  readonly revision: number;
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

/** The response to a transaction. */
export interface Outcome extends DatabaseIdentity {
  readonly succeeded: boolean;
  /** One element per operation of the branch taken. It is defined for a get that has found its key. */
  readonly found: readonly (Entry | undefined)[];
  /** The revision of the transaction's writes, or else of its reads. */
  readonly revision: number;
}

/** Returns the operation that writes a key. */
export function put(key: string, value: Uint8Array): Operation {
  return { do: "put", key, value };
}

/** Returns the operation that reads a key. */
export function get(key: string): Operation {
  return { do: "get", key };
}
