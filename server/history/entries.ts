/**
 * The data that passes between the recorder, the database and the queries. Times are Unix milliseconds.
 *
 * @module
 */
import type { RankingOrder } from "../../client/protocol/history.ts";
import type {
  HistoryBucket,
  HistoryEntry,
  HistoryGap,
  NameRanking,
  ServerPeriod,
} from "../../client/protocol/messages.ts";
import type { Rule } from "../auth/access.ts";
import type { HistoryTable } from "../store/history_table.ts";

/** The size of a history in a database, which suits a small one. A cache in memory is never larger. */
export const SHARED_BYTES_DEFAULT = 64 * 2 ** 20;
/** About the size of an entry in SQLite, with its indexes. */
export const ENTRY_BYTES = 330;
/** Gaps with one cause are merged if they are closer than this. */
export const GAP_MERGE_MS = 5_000;

/** Under load, and when the history is full, the less important entries are dropped first. */
export const IMPORTANCE = { routine: 0, contended: 1, notable: 2, failure: 3, loss: 4 } as const;
export type Importance = typeof IMPORTANCE[keyof typeof IMPORTANCE];

/** What may be missing once entries of each importance are dropped. */
export const DROPPED_ENTRIES: Readonly<Record<Importance, string>> = {
  [IMPORTANCE.routine]: "Short, uncontended holds",
  [IMPORTANCE.contended]: "Holds and waits of under a second",
  [IMPORTANCE.notable]: "Entries other than losses and failures",
  [IMPORTANCE.failure]: "Entries other than losses",
  [IMPORTANCE.loss]: "Entries of all kinds",
};

/** Declares that entries of this importance were deleted, up to the time `to`. */
export function prunedGap(importance: Importance, to: number): HistoryGap {
  return { from: 0, to, message: `${DROPPED_ENTRIES[importance]} were deleted to make room.` };
}

/** An entry without the fields that are derived from its times. */
export type RecordedEntry = Omit<HistoryEntry, "waited" | "held">;

/** The entries of one request, which has one for each of its names. */
export interface RequestRecord {
  readonly entries: readonly RecordedEntry[];
  readonly importance: Importance;
  /** Identifies a request that is written while unfinished. Each record replaces the one with its key. */
  readonly key: number | undefined;
}

/** What a recorder writes at once. */
export interface Batch {
  /** The recorder's life, as far as it is written completely with this batch. */
  readonly period: Omit<ServerPeriod, "state" | "cause">;
  readonly records: readonly RequestRecord[];
  readonly gaps: readonly HistoryGap[];
}

/** A part of an earlier period, from the table of a shared history. */
export interface EarlierRows {
  /** Undefined only if there are no rows. */
  readonly period?: ServerPeriod | undefined;
  readonly gaps: readonly HistoryGap[];
  /** See `parts.ts`. */
  readonly rows: readonly string[];
}

/** A request, as one daemon's database sees it. */
export interface Query {
  /** `parts` returns the entries that a restart or failover has begun or ended, for {@link requests}. */
  readonly op: "history" | "top" | "overview" | "parts";
  readonly requests?: readonly (readonly [name: string, session: string])[];
  /** For `overview`, the length of an interval. */
  readonly stepMs?: number;
  /** A name in which `*` matches any text. */
  readonly name: string;
  readonly since: number;
  readonly until: number;
  readonly now: number;
  readonly limit: number;
  readonly token?: number | undefined;
  readonly client?: string | undefined;
  readonly granted?: boolean | undefined;
  readonly notable?: boolean | undefined;
  readonly minWait?: number | undefined;
  readonly minHold?: number | undefined;
  readonly sort?: RankingOrder | undefined;
  /** The caller's permissions, or null if it may read every name. */
  readonly rules: readonly Rule[] | null;
}

/** One daemon's part of a response. */
export interface QueryResult {
  /** For `history` and `parts`: the latest requests first. */
  readonly entries?: readonly RecordedEntry[];
  /** For `top`. */
  readonly names?: readonly NameRanking[];
  /** For `overview`. */
  readonly buckets?: readonly HistoryBucket[];
  readonly periods: readonly ServerPeriod[];
  readonly gaps: readonly HistoryGap[];
}

export type PeriodEnd = "stopped" | "crashed";

/** A daemon's own history. No method blocks or fails. */
export interface HistoryStorage {
  /** Resolves when the batch has been written or dropped. */
  write(batch: Batch): Promise<void>;
  /** Ends the current period, with its unfinished requests. `crashed` means that its end is missing. */
  endPeriod(state: PeriodEnd): void;
  /** Resolves to undefined if the history cannot be read. */
  query(query: Query): Promise<QueryResult | undefined>;
  /** Makes later periods go to the store's database, so that every daemon can read them. */
  shareThrough?(openTable: () => HistoryTable): void;
  /** Queries the periods that are in the store's database. {@link query} leaves those out. */
  queryShared?(query: Query): Promise<QueryResult | undefined>;
  close(): Promise<void>;
}

/** A call to the worker, which is sent as JSON. */
export type WorkerCall =
  | { readonly method: "write"; readonly batch: Batch }
  | { readonly method: "writeAndPack"; readonly batch: Batch; readonly sequence: number }
  | { readonly method: "load"; readonly earlier: EarlierRows }
  | { readonly method: "query"; readonly query: Query }
  | { readonly method: "endPeriod"; readonly state: PeriodEnd }
  | { readonly method: "close" };

/** There is one result for each call, in order. */
export type WorkerMessage = { readonly result: unknown } | { readonly warning: string };
