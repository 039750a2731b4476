/**
 * One daemon's history in SQLite. Every method blocks, so only the history's worker uses this module. All
 * methods throw SQLite's errors.
 *
 * @module
 */
import { DatabaseSync, type SQLInputValue, type StatementSync } from "node:sqlite";
import { LOSS_OUTCOMES } from "../../client/protocol/history.ts";
import { LIST_NAMES_MAX } from "../../client/protocol/limits.ts";
import type { HistoryGap, NameRanking, ServerPeriod } from "../../client/protocol/messages.ts";
import { escapeName, NamePattern } from "../../client/protocol/pattern.js";
import { ancestors } from "../lock/paths.ts";
import { allows } from "../auth/access_keys.ts";
import {
  type Batch,
  DROPPED_ENTRIES,
  IMPORTANCE,
  type Importance,
  type Query,
  type QueryResult,
  type RecordedEntry,
  type RequestRecord,
} from "./entries.ts";
import { groupOf, Ranking } from "./ranking.ts";

/** The end of an unfinished entry. It lets one comparison select the entries of a time range. */
const NOT_ENDED = Number.MAX_SAFE_INTEGER;
/** How many entries one statement deletes or groups. It bounds SQLite's memory and its log. */
const PRUNE_CHUNK = 500;
const RANKING_CHUNK = 20_000;
/** About the size of an entry with its indexes. */
const ENTRY_BYTES = 300;
/** This fraction of a full history is reserved for the latest entries, however unimportant. */
const RECENT_FRACTION = 0.1;
/** Gaps with one cause are merged if they are closer than this. */
const GAP_MERGE_MS = 5_000;
const PERIODS_MAX = 100;

/** Selects the parts of the requests that a restart or failover has interrupted. */
const IS_FRAGMENT = "(restored IS NOT NULL OR outcome = 'server-stopped')";
const IS_IN_RANGE = "(requested <= :until AND ended >= :since)";

/** Raise it with every change to the tables or to what they contain. */
const FORMAT = 1;

// Both large indexes cover the filters, so a search reads no entry.
const SCHEMA = `
  PRAGMA auto_vacuum = INCREMENTAL;
  PRAGMA journal_mode = WAL;
  PRAGMA journal_size_limit = 4194304;
  PRAGMA synchronous = NORMAL;
  PRAGMA temp_store = MEMORY;
  PRAGMA user_version = ${FORMAT};
  CREATE TABLE IF NOT EXISTS entries (
    id INTEGER PRIMARY KEY, unfinished_key INTEGER, importance INTEGER, name TEXT, name_group TEXT,
    token INTEGER, requested INTEGER, granted INTEGER, restored INTEGER, ended INTEGER, kept INTEGER,
    tree INTEGER, is_extra_slot INTEGER, outcome TEXT, details TEXT
  );
  CREATE INDEX IF NOT EXISTS by_name ON entries (name, requested, ended, importance, token);
  CREATE INDEX IF NOT EXISTS by_time ON entries (requested, ended, importance, token);
  CREATE INDEX IF NOT EXISTS trees ON entries (name, requested) WHERE tree;
  CREATE INDEX IF NOT EXISTS fragments ON entries (name, requested) WHERE ${IS_FRAGMENT};
  CREATE INDEX IF NOT EXISTS unfinished ON entries (unfinished_key) WHERE unfinished_key IS NOT NULL;
  CREATE TABLE IF NOT EXISTS periods ("from" INTEGER PRIMARY KEY, "to" INTEGER, server TEXT, state TEXT);
  CREATE TABLE IF NOT EXISTS gaps (message TEXT, "from" INTEGER, "to" INTEGER);
  CREATE INDEX IF NOT EXISTS gaps_by_end ON gaps ("to");
`;

// A restored request has one entry before the restart and one after it, but must count only once.
const RANKING_COLUMNS = `
  total(max(0, min(coalesce(granted, ended), :until) - max(coalesce(restored, requested), :since))) AS waited,
  max(0, max(min(coalesce(granted, ended), :now) - requested)) AS longestWait,
  total(granted BETWEEN max(coalesce(restored, 0), :since) AND :until AND NOT kept) AS grants,
  total(granted IS NULL AND ended <= :until AND outcome NOT IN ('waiting', 'server-stopped')) AS failed,
  total(granted IS NOT NULL AND ended <= :until AND outcome IN ('${LOSS_OUTCOMES.join("', '")}')) AS losses,
  max(0, coalesce(max(min(ended, :now) - granted), 0)) AS longestHold
`;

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
      this.#checkFormat();
      this.#database.exec(SCHEMA);
      this.#database.function("readable", (name) => Number(this.#mayRead(name as string)));
      this.#database.function("escape_name", (name) => escapeName(name as string));
      this.endPeriod("crashed");
    } catch (error) {
      this.close();
      throw error;
    }
  }

  #checkFormat(): void {
    const { format, tables } = this.#all<{ format: number; tables: number }>(
      "SELECT user_version AS format, (SELECT count(*) FROM sqlite_schema) AS tables FROM pragma_user_version",
    )[0]!;
    if (format === FORMAT || (format === 0 && tables === 0)) return;
    throw new Error(
      `it was written by ${
        format > FORMAT ? "a newer" : "an earlier"
      } version, in format ${format}. This one ` +
        `reads format ${FORMAT}. The file was left intact. Use that version, or move the file away.`,
    );
  }

  /** The size of the data, without free pages and the log. */
  get bytes(): number {
    return this.#all<{ bytes: number }>(`
      SELECT (page_count - freelist_count) * page_size AS bytes
      FROM pragma_page_count, pragma_freelist_count, pragma_page_size`)[0]!.bytes;
  }

  /** Writes a batch atomically. */
  write({ period, records, gaps }: Batch): void {
    this.#transaction(() => {
      this.#run("REPLACE INTO periods VALUES (:from, :to, :server, 'running')", { ...period });
      for (const gap of gaps) this.#addGap(gap);
      for (const record of records) {
        const { key, entries } = record;
        if (key !== undefined) this.#run("DELETE FROM entries WHERE unfinished_key = :key", { key });
        for (const index of entries.keys()) this.#insert(record, index);
      }
    });
  }

  /** Ends the running period, if any, and its unfinished entries. */
  endPeriod(state: "stopped" | "crashed"): void {
    this.#transaction(() => {
      this.#run(`
        UPDATE entries SET unfinished_key = NULL, outcome = 'server-stopped',
          ended = (SELECT max("to") FROM periods WHERE state = 'running')
        WHERE unfinished_key IS NOT NULL`);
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
      const endId = importance === IMPORTANCE.notable ? lastId : recentId;
      while (this.bytes > bytesMax && this.#pruneChunk(importance, endId));
    }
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
    if (op === "history") return { ...this.#search(query), names: [], periods, gaps };
    const ranking = this.#rank(query);
    if (ranking.isTrimmed) {
      gaps.push({ from: since, to: until, message: "There are too many names to add up all their entries." });
    }
    return { entries: [], fragments: [], names: ranking.rows().slice(0, LIST_NAMES_MAX + 1), periods, gaps };
  }

  close(): void {
    this.#database.close();
  }

  #insert({ entries, importance, key }: RequestRecord, index: number): void {
    const { name, token = null, requested, granted, restored, ended, kept, tree, outcome, ...details } =
      entries[index]!;
    this.#prepare("INSERT INTO entries VALUES (NULL, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)").run(
      ended === undefined ? key! : null,
      importance,
      name,
      groupOf(name),
      token,
      requested,
      granted ?? null,
      restored ?? null,
      ended ?? NOT_ENDED,
      kept ? 1 : 0,
      tree ? 1 : 0,
      entries[index - 1]?.name === name ? 1 : 0,
      outcome,
      JSON.stringify(details),
    );
  }

  #addGap(gap: HistoryGap): void {
    const extend =
      `UPDATE gaps SET "to" = max("to", :to) WHERE message = :message AND "to" >= :from - ${GAP_MERGE_MS}`;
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
    const message = `${DROPPED_ENTRIES[importance]} were deleted to make room.`;
    this.#addGap({ from: 0, to: Math.max(...deleted.map(({ ended }) => ended)), message });
    return true;
  }

  #search(query: Query): Pick<QueryResult, "entries" | "fragments"> {
    const entries = this.#select(query, `entries WHERE ${IS_IN_RANGE}`);
    const { exactName } = new NamePattern(query.name);
    for (const name of exactName === undefined ? [] : ancestors(exactName).map(escapeName)) {
      entries.push(
        ...this.#select({ ...query, name }, `entries INDEXED BY trees WHERE tree AND ${IS_IN_RANGE}`),
      );
    }
    const outOfRange = `entries INDEXED BY fragments WHERE ${IS_FRAGMENT} AND NOT ${IS_IN_RANGE}`;
    return { entries, fragments: this.#select(query, outOfRange) };
  }

  /** Returns the latest entries that match. `source` is a table with the start of a WHERE clause. */
  #select(query: Query, source: string): RecordedEntry[] {
    const { where, parameters } = filterOf(query);
    const rows = this.#all<{ details: string; kept: number; tree: number }>(
      `SELECT name, token, requested, granted, restored, nullif(ended, ${NOT_ENDED}) AS ended, outcome,
        kept, tree, details
      FROM entries WHERE id IN (SELECT id FROM ${source} AND ${where} ORDER BY requested DESC, id DESC LIMIT :limit)
      ORDER BY requested DESC, id DESC`,
      { ...parameters, limit: query.limit },
    );
    return rows.map(({ details, kept, tree, ...columns }) => {
      const present = Object.entries(columns).filter(([, value]) => value !== null);
      const entry = { ...Object.fromEntries(present), ...JSON.parse(details) };
      if (kept) entry.kept = true;
      if (tree) entry.tree = true;
      if (entry.behind && !this.#mayRead(entry.behind.name)) delete entry.behind;
      return entry;
    });
  }

  #rank(query: Query): Ranking {
    const { where, parameters } = filterOf(query);
    const { since, until, now, name } = query;
    const chunks = this.#all<{ startId: number }>(
      `SELECT DISTINCT id - id % ${RANKING_CHUNK} AS startId FROM entries WHERE ${IS_IN_RANGE}`,
      { since, until },
    );
    const sql = `
      SELECT iif(min(name) = max(name), escape_name(name), name_group) AS name, ${RANKING_COLUMNS}
      FROM entries NOT INDEXED
      WHERE id >= :startId AND id < :startId + ${RANKING_CHUNK} AND ${IS_IN_RANGE} AND NOT is_extra_slot AND ${where}
      GROUP BY ${name === "*" ? "name_group" : "entries.name"}`;
    const ranking = new Ranking(name);
    for (const { startId } of chunks) {
      for (const row of this.#all<NameRanking>(sql, { ...parameters, now, startId })) ranking.add(row);
    }
    return ranking;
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

/** Translates a query's filters, other than its time range, into SQL. */
function filterOf(query: Query): { where: string; parameters: Parameters } {
  const { name, since, until, token, client, granted, notable, rules } = query;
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
  if (notable) add(`importance = ${IMPORTANCE.notable}`);
  if (client !== undefined) {
    add("instr(concat(details ->> '$.client.name', '@', details ->> '$.client.host'), :client)", { client });
  }
  if (rules) add("readable(name)");
  return { where: conditions.join(" AND "), parameters };
}
