/**
 * One daemon's history in SQLite. Every method blocks, so only the history's worker uses this module. All
 * methods throw SQLite's errors.
 *
 * @module
 */
import { DatabaseSync, type SQLInputValue, type StatementSync } from "node:sqlite";
import { isLimitChange, LOSS_OUTCOMES, RANKING_ORDERS } from "../../client/protocol/history.ts";
import { LIST_NAMES_MAX } from "../../client/protocol/limits.ts";
import type { HistoryBucket, HistoryGap, NameRanking, ServerPeriod } from "../../client/protocol/messages.ts";
import { escapeName, NamePattern } from "../../client/protocol/pattern.js";
import { ancestors } from "../lock/paths.ts";
import { allows } from "../auth/access_keys.ts";
import {
  type Batch,
  ENTRY_BYTES,
  GAP_MERGE_MS,
  IMPORTANCE,
  type Importance,
  type PeriodEnd,
  prunedGap,
  type Query,
  type QueryResult,
  type RecordedEntry,
  type RequestRecord,
} from "./entries.ts";
import { FORMAT, upgradeHistory } from "./format.ts";
import { groupOf, Ranking } from "./ranking.ts";

/** The end of an unfinished entry. It lets one comparison select the entries of a time range. */
const NOT_ENDED = Number.MAX_SAFE_INTEGER;
/** How many entries one statement deletes. It bounds SQLite's memory and its log. */
const PRUNE_CHUNK = 500;
/** This fraction of a full history is reserved for the latest entries, however unimportant. */
const RECENT_FRACTION = 0.1;
const PERIODS_MAX = 100;
/** More than a page, because a name has a row for each of its kinds. */
const RANKED_NAMES_MAX = 4 * LIST_NAMES_MAX;

/** Selects the parts of the requests that a restart or failover has interrupted. */
const IS_PART = "(restored IS NOT NULL OR outcome IN ('server-stopped', 'unknown'))";
const IS_INCIDENT = `importance >= ${IMPORTANCE.failure}`;
const IS_IN_RANGE = "(requested <= :until AND ended >= :since)";

/**
 * How `top` and `overview` count a row. The other rows continue a hold or a wait that is counted elsewhere.
 */
const COUNTS_AS = { nothing: 0, grant: 1, refusal: 2 } as const;

// The large indexes cover the filters, so a search reads no entry. `by_group` also covers a ranking, and has
// the order of its groups, so that nothing is sorted.
const SCHEMA = `
  PRAGMA auto_vacuum = INCREMENTAL;
  PRAGMA journal_mode = WAL;
  PRAGMA journal_size_limit = 4194304;
  PRAGMA synchronous = NORMAL;
  PRAGMA temp_store = MEMORY;
  PRAGMA user_version = ${FORMAT};
  CREATE TABLE IF NOT EXISTS entries (
    id INTEGER PRIMARY KEY, unfinished_key INTEGER, importance INTEGER, name TEXT, name_group TEXT,
    kind TEXT, token INTEGER, requested INTEGER, granted INTEGER, restored INTEGER, ended INTEGER,
    counts_as INTEGER, waiting_since INTEGER, is_loss INTEGER, tree INTEGER, outcome TEXT, details TEXT
  );
  CREATE INDEX IF NOT EXISTS by_name ON entries (name, requested, ended, importance, token);
  CREATE INDEX IF NOT EXISTS by_time ON entries (requested, ended, importance, token);
  CREATE INDEX IF NOT EXISTS trees ON entries (name, requested) WHERE tree;
  CREATE INDEX IF NOT EXISTS by_group
    ON entries (name_group, kind, name, requested, ended, granted, counts_as, waiting_since, is_loss);
  CREATE INDEX IF NOT EXISTS parts ON entries (name) WHERE ${IS_PART};
  CREATE INDEX IF NOT EXISTS incidents ON entries (importance, ended) WHERE ${IS_INCIDENT};
  CREATE INDEX IF NOT EXISTS unfinished ON entries (unfinished_key) WHERE unfinished_key IS NOT NULL;
  CREATE TABLE IF NOT EXISTS periods ("from" INTEGER PRIMARY KEY, "to" INTEGER, server TEXT, state TEXT);
  CREATE TABLE IF NOT EXISTS gaps (message TEXT, "from" INTEGER, "to" INTEGER);
  CREATE INDEX IF NOT EXISTS gaps_by_end ON gaps ("to");
`;

const RANKING_COLUMNS = `
  total(max(0, min(coalesce(granted, ended), :until) - max(waiting_since, :since)))
    FILTER (WHERE waiting_since) AS waited,
  max(0, coalesce(max(min(coalesce(granted, ended), :now) - requested) FILTER (WHERE waiting_since), 0))
    AS longestWait,
  count(*) FILTER (WHERE counts_as = ${COUNTS_AS.grant} AND granted BETWEEN :since AND :until) AS grants,
  count(*) FILTER (WHERE counts_as = ${COUNTS_AS.refusal} AND ended <= :until) AS notGranted,
  count(*) FILTER (WHERE is_loss AND ended <= :until) AS losses,
  max(0, coalesce(max(min(ended, :now) - granted), 0)) AS longestHold
`;

type Period = Batch["period"] | Omit<ServerPeriod, "cause">;
type Parameters = Record<string, SQLInputValue>;

export class HistoryDatabase {
  readonly #database: DatabaseSync;
  readonly #statements = new Map<string, StatementSync>();
  /** For each importance, the id up to which pruning has already searched. */
  readonly #prunedIds = new Map<Importance, number>();
  /** The permissions of the running query. */
  #rules: Query["rules"] = [];

  /** Opens or creates the file at `path`, which may be `:memory:`. */
  constructor(path: string) {
    this.#database = new DatabaseSync(path);
    try {
      // Exclusive locking lets the write-ahead log work without a memory-mapped file, which would kill the
      // whole process with SIGBUS on a disk error.
      this.#database.exec("PRAGMA locking_mode = EXCLUSIVE");
      upgradeHistory(this.#database);
      this.#database.exec(SCHEMA);
      this.#database.function("readable", (name) => Number(this.#mayRead(name as string)));
      this.#database.function("escape_name", (name) => escapeName(name as string));
      this.endPeriod("crashed");
    } catch (error) {
      this.close();
      throw error;
    }
  }

  /** The size of the data, without free pages and the log. */
  get bytes(): number {
    return this.#all<{ bytes: number }>(`
      SELECT (page_count - freelist_count) * page_size AS bytes
      FROM pragma_page_count, pragma_freelist_count, pragma_page_size`)[0]!.bytes;
  }

  /** Writes a batch atomically. Its period is the running one, unless it has another state. */
  write({ period, records, gaps }: Omit<Batch, "period"> & { readonly period?: Period | undefined }): void {
    this.#transaction(() => {
      const replace = "REPLACE INTO periods VALUES (:from, :to, :server, :state)";
      if (period) this.#run(replace, { state: "running", ...period });
      for (const gap of gaps) this.#addGap(gap);
      for (const record of records) {
        const { key, entries } = record;
        if (key !== undefined) this.#run("DELETE FROM entries WHERE unfinished_key = :key", { key });
        for (const index of entries.keys()) this.#insert(record, index);
      }
    });
  }

  /** Ends the running period, if any, and its unfinished entries. */
  endPeriod(state: PeriodEnd): void {
    this.#transaction(() => {
      this.#run(
        `UPDATE entries SET unfinished_key = NULL, outcome = :outcome,
          ended = max(coalesce(granted, requested), coalesce(restored, 0), (SELECT max("to") FROM periods))
        WHERE unfinished_key IS NOT NULL`,
        { outcome: state === "stopped" ? "server-stopped" : "unknown" },
      );
      this.#run("UPDATE periods SET state = :state WHERE state = 'running'", { state });
    });
  }

  /** Forgets the unfinished entries, because a batch that may have finished them was lost. */
  deleteUnfinished(): void {
    this.#run("DELETE FROM entries WHERE unfinished_key IS NOT NULL");
  }

  /** Deletes what ended before `cutoff`, in Unix milliseconds. */
  pruneByAge(cutoff: number): void {
    const expired =
      `SELECT id FROM entries WHERE requested < :cutoff AND ended < :cutoff LIMIT ${PRUNE_CHUNK}`;
    while (this.#run(`DELETE FROM entries WHERE id IN (${expired})`, { cutoff }) > 0);
    this.#run(`DELETE FROM gaps WHERE "to" < :cutoff`, { cutoff });
    this.#run(`DELETE FROM periods WHERE "to" < :cutoff AND state != 'running'`, { cutoff });
  }

  /** Deletes the least important entries, oldest first, until the data fits. */
  pruneBySize(bytesMax: number): void {
    if (this.bytes <= bytesMax) return;
    const { lastId } = this.#all<{ lastId: number }>("SELECT max(id) AS lastId FROM entries")[0]!;
    const recentId = lastId - Math.ceil(RECENT_FRACTION * bytesMax / ENTRY_BYTES);
    for (const importance of Object.values(IMPORTANCE)) {
      while (this.bytes > bytesMax && this.#pruneChunk(importance, recentId));
    }
    while (this.bytes > bytesMax && this.#pruneChunk(IMPORTANCE.loss, lastId));
    this.#database.exec("PRAGMA incremental_vacuum");
  }

  /** Returns the space of the log and of deleted entries to the file system. */
  checkpoint(): void {
    this.#database.exec("PRAGMA wal_checkpoint(TRUNCATE)");
  }

  query(query: Query): QueryResult {
    const { op, since, until, rules } = query;
    this.#rules = rules;
    const overlaps = `"to" >= :since AND "from" <= :until`;
    const gaps = this.#all<HistoryGap>(
      `SELECT min("from") AS "from", max("to") AS "to", message FROM gaps WHERE ${overlaps} GROUP BY message`,
      { since, until },
    );
    const periods = this.#all<ServerPeriod>(
      `SELECT * FROM periods ORDER BY "from" DESC LIMIT ${PERIODS_MAX}`,
    );
    if (op === "history") return { entries: this.#search(query), periods, gaps };
    if (op === "parts") return { entries: this.#parts(query), periods, gaps };
    if (op === "overview") return { buckets: this.#buckets(query), periods, gaps };
    const ranking = this.#rank(query);
    if (ranking.isTrimmed) {
      gaps.push({ from: since, to: until, message: "There are too many names to add up all their entries." });
    }
    return { names: ranking.rows().slice(0, LIST_NAMES_MAX + 1), periods, gaps };
  }

  close(): void {
    this.#database.close();
  }

  #insert({ entries, importance, key }: RequestRecord, index: number): void {
    const entry = entries[index]!;
    const {
      name,
      kind = null,
      token = null,
      requested,
      granted,
      restored,
      ended,
      tree,
      outcome,
      ...details
    } = entry;
    const isExtraSlot = entries[index - 1]?.name === name;
    const hasWaited = !isExtraSlot && isContending(entry) && (granted ?? Infinity) > (restored ?? requested);
    this.#prepare("INSERT INTO entries VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)").run(
      ended === undefined ? key! : null,
      importance,
      name,
      groupOf(name),
      kind,
      token,
      requested,
      granted ?? null,
      restored ?? null,
      ended ?? NOT_ENDED,
      isExtraSlot ? COUNTS_AS.nothing : countOf(entry),
      hasWaited && ended !== requested ? restored ?? requested : null,
      !isExtraSlot && granted !== undefined && LOSS_OUTCOMES.includes(outcome) ? 1 : 0,
      tree ? 1 : 0,
      outcome,
      JSON.stringify(details),
    );
  }

  #addGap(gap: HistoryGap): void {
    const extend = `UPDATE gaps SET "from" = min("from", :from), "to" = max("to", :to)
      WHERE message = :message AND "to" >= :from - ${GAP_MERGE_MS} AND "from" <= :to + ${GAP_MERGE_MS}`;
    if (this.#run(extend, { ...gap }) === 0) {
      this.#run("INSERT INTO gaps VALUES (:message, :from, :to)", { ...gap });
    }
  }

  /** Deletes the oldest entries of at most this importance. Returns false if there is none below `endId`. */
  #pruneChunk(importance: Importance, endId: number): boolean {
    const deleted = this.#all<{ id: number; ended: number }>(
      `DELETE FROM entries WHERE id IN (
        SELECT id FROM entries
        WHERE id >= :startId AND id < :endId AND importance <= :importance AND unfinished_key IS NULL
        ORDER BY id LIMIT ${PRUNE_CHUNK}
      ) RETURNING id, ended`,
      { startId: this.#prunedIds.get(importance) ?? 0, endId, importance },
    );
    if (deleted.length === 0) {
      this.#prunedIds.set(importance, endId);
      return false;
    }
    this.#prunedIds.set(importance, Math.max(...deleted.map(({ id }) => id)));
    this.#addGap(prunedGap(importance, Math.max(...deleted.map(({ ended }) => ended))));
    return true;
  }

  #search(query: Query): RecordedEntry[] {
    const entries = this.#select(query, `entries WHERE ${IS_IN_RANGE}`);
    const { exactName } = new NamePattern(query.name);
    for (const name of exactName === undefined ? [] : ancestors(exactName).map(escapeName)) {
      entries.push(
        ...this.#select({ ...query, name }, `entries INDEXED BY trees WHERE tree AND ${IS_IN_RANGE}`),
      );
    }
    if (!query.notable) return entries;
    const incidents = `entries INDEXED BY incidents WHERE ${IS_INCIDENT} AND ${IS_IN_RANGE}`;
    return [...entries, ...this.#select(query, incidents, "importance DESC, ended")];
  }

  /** Returns the latest entries that match. `source` is a table with the start of a WHERE clause. */
  #select(query: Query, source: string, order = "requested"): RecordedEntry[] {
    const { where, parameters } = filterOf(query);
    return this.#read(
      `SELECT id FROM ${source} AND ${where} ORDER BY ${order} DESC, id DESC LIMIT :limit`,
      { ...parameters, limit: query.limit },
    );
  }

  #parts({ requests = [] }: Query): RecordedEntry[] {
    const ids = `SELECT id FROM entries INDEXED BY parts
      WHERE ${IS_PART} AND name = :name AND details ->> '$.session' = :session`;
    return requests.flatMap(([name, session]) => this.#read(ids, { name, session }));
  }

  /** Returns the entries whose ids a statement selects, the latest first. */
  #read(ids: string, parameters: Parameters): RecordedEntry[] {
    const rows = this.#all<{ details: string; tree: number }>(
      `SELECT name, kind, token, requested, granted, restored, nullif(ended, ${NOT_ENDED}) AS ended, outcome,
        tree, details
      FROM entries WHERE id IN (${ids}) ORDER BY requested DESC, id DESC`,
      parameters,
    );
    return rows.map(({ details, tree, ...columns }) => {
      const present = Object.entries(columns).filter(([, value]) => value !== null);
      const entry = { ...Object.fromEntries(present), ...JSON.parse(details) };
      if (tree) entry.tree = true;
      if (entry.blocker && !this.#mayRead(entry.blocker.name)) delete entry.blocker;
      return entry;
    });
  }

  #rank(query: Query): Ranking {
    const { where, parameters } = filterOf(query);
    const { now, name } = query;
    // A query can come from another daemon, so its text must not reach the SQL.
    const order = RANKING_ORDERS.find((each) => each === query.sort) ?? "waited";
    const groups = name === "*" ? "name_group, kind" : `name_group, kind, entries.name
        ORDER BY ${order} DESC, waited DESC, losses DESC, notGranted DESC, grants DESC LIMIT ${RANKED_NAMES_MAX}`;
    const rows = this.#prepare(
      `SELECT iif(min(name) = max(name), escape_name(name), name_group) AS name, kind, ${RANKING_COLUMNS}
      FROM entries INDEXED BY by_group WHERE ${IS_IN_RANGE} AND ${where} GROUP BY ${groups}`,
    ).iterate({ ...parameters, now }) as Iterable<NameRanking>;
    const ranking = new Ranking(name, order);
    for (const row of rows) ranking.add({ ...row, kind: row.kind ?? undefined });
    return ranking;
  }

  /** One statement for each interval reads the indexes in order, whereas GROUP BY would sort all entries. */
  #buckets(query: Query): HistoryBucket[] {
    const { where, parameters } = filterOf(query);
    const count = (importance: Importance) => `(SELECT count(*) FROM entries INDEXED BY incidents
        WHERE ${IS_INCIDENT} AND importance = ${importance} AND ended BETWEEN :since AND :until AND ${where})`;
    const sql = `
      SELECT :since AS "from", count(*) FILTER (WHERE counts_as = ${COUNTS_AS.grant}) AS holds,
        count(*) FILTER (WHERE waiting_since = requested) AS waits,
        ${count(IMPORTANCE.failure)} AS failures, ${count(IMPORTANCE.loss)} AS losses
      FROM entries INDEXED BY by_time WHERE requested BETWEEN :since AND :until AND ${where}`;
    const buckets: HistoryBucket[] = [];
    for (let since = query.since; since <= query.until; since += query.stepMs!) {
      buckets.push(
        ...this.#all<HistoryBucket>(sql, { ...parameters, since, until: since + query.stepMs! - 1 }),
      );
    }
    return buckets;
  }

  #mayRead(name: string): boolean {
    return this.#rules === null || allows(this.#rules, "read", name);
  }

  #transaction(work: () => void): void {
    this.#database.exec("BEGIN");
    try {
      work();
      this.#database.exec("COMMIT");
    } finally {
      if (this.#database.isTransaction) this.#database.exec("ROLLBACK");
    }
  }

  /** Executes a statement, and returns the number of changed rows. */
  #run(sql: string, parameters: Parameters = {}): number {
    return Number(this.#prepare(sql).run(parameters).changes);
  }

  #all<Row>(sql: string, parameters: Parameters = {}): Row[] {
    return this.#prepare(sql).all(parameters) as Row[];
  }

  #prepare(sql: string): StatementSync {
    return this.#statements.getOrInsertComputed(sql, () => this.#database.prepare(sql));
  }
}

/** A standby and a job's other callers are meant to wait. */
function isContending({ kind }: RecordedEntry): boolean {
  return kind !== "leader" && kind !== "job";
}

function countOf(entry: RecordedEntry): number {
  const { granted, restored = 0, kept, outcome } = entry;
  if (granted !== undefined) return kept || granted < restored ? COUNTS_AS.nothing : COUNTS_AS.grant;
  if (isLimitChange(entry)) return COUNTS_AS.nothing;
  const isRefusal = isContending(entry) && outcome !== "waiting" && outcome !== "server-stopped";
  return isRefusal ? COUNTS_AS.refusal : COUNTS_AS.nothing;
}

/** Translates a query's filters, other than its time range, into SQL. */
function filterOf(query: Query): { where: string; parameters: Parameters } {
  const { name, since, until, token, client, granted, notable, minWait, minHold, now, rules } = query;
  const conditions = ["true"];
  const parameters: Parameters = { since, until };
  const add = (condition: string, values: Parameters = {}) => {
    conditions.push(condition);
    Object.assign(parameters, values);
  };
  const { exactName, literals } = new NamePattern(name);
  const glob = literals.map((literal) => literal.replace(/[*?[]/g, "[$&]")).join("*");
  if (exactName !== undefined) add("name = :name", { name: exactName });
  else if (glob !== "*") add("name GLOB :name", { name: glob });
  if (token !== undefined) add("token = :token", { token });
  if (granted) add("token IS NOT NULL");
  if (notable) add(`importance >= ${IMPORTANCE.notable}`);
  if (minWait) add("min(coalesce(granted, ended), :now) - requested >= :minWait", { minWait, now });
  if (minHold) add("min(ended, :now) - granted >= :minHold", { minHold, now });
  if (client !== undefined) {
    const has = (field: string) =>
      `instr(concat(details ->> '$.${field}.name', '@', details ->> '$.${field}.host'), :client)`;
    add(`(${has("client")} OR ${has("creator")} OR instr(details ->> '$.by', :client))`, { client });
  }
  if (rules) add("readable(name)");
  return { where: conditions.join(" AND "), parameters };
}
