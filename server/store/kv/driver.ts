/**
 * What the journal needs from a database: to read the head, take over, commit and read chunks. `../etcd/` and
 * `../postgres/` implement that. Keys are ASCII strings.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Guarantee } from "../../../client/protocol/messages.ts";
import { type DatabaseIdentity, hasIdentityChanged } from "./identity.ts";
import type { Keys } from "./keys.ts";

/**
 * A database. Every call resolves, or rejects with a {@link KvFault}, within its timeout. Writes are not
 * retried, and after a timeout the next call may go to another server.
 */
export interface KvDriver {
  readonly traits: KvTraits;
  readonly keys: Keys;
  /** Reads the keys that describe the journal, at one instant. */
  read(timeoutMs?: number): Promise<Reading>;
  /** Resolves to the reader of the journal that was taken over, or to undefined if nothing was written. */
  takeOver(takeover: Commit): Promise<ListKeys | undefined>;
  /** Resolves to "full" only if the driver has {@link confirm}. */
  commit(commit: Commit, timeoutMs: number): Promise<CommitOutcome | "full">;
  /**
   * Finds out without a write whether the head is still the expected one. Absent if a read proves nothing, as
   * on PostgreSQL, whose deposed primary still answers reads.
   */
  confirm?(commit: Commit, timeoutMs: number): Promise<CommitOutcome | "unchanged">;
  /** Reads the latest state. */
  readonly list: ListKeys;
  /** Writes or deletes a key, whatever the head is. Resolves to false if the database is not `identity`. */
  set(key: string, value: Uint8Array | undefined, identity?: DatabaseIdentity): Promise<boolean>;
  /** Rejects if another server of the database accepts writes too. etcd by itself has one leader. */
  checkSolePrimary?(): Promise<void>;
  /** Aborts all calls. */
  close(): void;
}

export interface Reading extends Readonly<Record<"head" | "active" | "floor", Uint8Array | undefined>> {
  readonly identity: DatabaseIdentity;
  /** Reads the chunks of that head. A snapshot may have deleted them meanwhile. */
  readonly list: ListKeys;
}

/** Resolves to the first entries of a range. Rejects with a "compacted" fault if its state is gone. */
export type ListKeys = (range: KeyRange, limit: number) => Promise<readonly Entry[]>;

/** `end` is exclusive. */
export interface KeyRange {
  readonly key: string;
  readonly end: string;
}

export interface Entry {
  readonly key: string;
  readonly value: Uint8Array;
}

/** If the database and head are as expected, atomically writes `head` and `entry`, and deletes `drop`. */
export interface Commit {
  readonly identity: DatabaseIdentity;
  /** Undefined if there must be no head. */
  readonly expected: Uint8Array | undefined;
  readonly head: Uint8Array;
  readonly entry?: Entry | undefined;
  readonly drop?: KeyRange | undefined;
}

export type CommitOutcome =
  | "acknowledged"
  /** An earlier attempt was applied, but a synchronous replica may lack it. */
  | "visible"
  /** Another daemon has written the head. */
  | "fenced"
  /** The database has failed over or was restored, so even the expected head may lack acknowledged writes. */
  | "replaced";

/** Returns the outcome of a commit that has found another database or head than it expected. */
export function outcomeOfMismatch(
  commit: Commit,
  identity: DatabaseIdentity,
  head: Uint8Array | undefined,
): CommitOutcome {
  if (hasIdentityChanged(commit.identity, identity)) return "replaced";
  return head && Buffer.compare(head, commit.head) === 0 ? "visible" : "fenced";
}

/** What differs between the kinds of database. */
export interface KvTraits {
  readonly guarantee: Guarantee;
  /** The operator's statement that a promoted replica has every acknowledged write. */
  readonly hasLosslessFailover?: boolean;
  /** The first timeout of a transaction. */
  readonly timeoutMsMin: number;
  /** Describes failures to clients, who must not learn the database's addresses. */
  readonly outages: Readonly<Partial<Record<FaultReason, string>> & { failed: string }>;
  /** What to check if the database has never responded. */
  readonly unreachableAdvice: string;
}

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

/** Returns the fault of a read whose journal has been replaced. */
export function overtaken(): KvFault {
  const message = "the journal has changed while it was being read";
  return new KvFault(message, { ambiguous: false, reason: "compacted" });
}

/** Describes a failure to clients. */
export function describeOutage({ outages }: KvTraits, reason: FaultReason): string {
  return outages[reason] ?? outages.failed;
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
