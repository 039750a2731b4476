/**
 * Executes `history` and `top`: queries this daemon and its standbys, and merges the
 * results. See `docs/internals/design/observability.md#the-history`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type {
  Checked,
  HistoryCoverage,
  HistoryEntry,
  HistoryGap,
  HistoryPage,
  ServerPeriod,
  TopPage,
} from "../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import { refuse } from "../runtime/refusal.ts";
import { within } from "../runtime/within.ts";
import type { HistoryStorage, Query, QueryResult, RecordedEntry } from "./entries.ts";
import { Ranking } from "./ranking.ts";
import { HEARTBEAT_MS, type HistoryRecorder } from "./recorder.ts";

/** How long a query waits for the latest entries to be written, and for its results. */
const FLUSH_TIMEOUT_MS = 1_000;
const QUERY_TIMEOUT_MS = 10_000;
const CONCURRENT_QUERIES_MAX = 16;
/** Keeps a response well within a connection's output buffer. */
const RESPONSE_BYTES_MAX = 400_000;
const TERMS_MAX = 100;

export type HistoryRequest = Checked<"history"> | Checked<"top">;

/** The start of a period in which a daemon of the cluster was active. */
export type PeriodStart = Pick<ServerPeriod, "server" | "from">;

/** Resolves to the results of the standbys that respond in time. */
export type QueryStandbys = (query: Query, timeoutMs: number) => Promise<QueryResult[]>;

export interface HistoryQueriesOptions {
  readonly storage: HistoryStorage;
  readonly recorder: HistoryRecorder;
  readonly clock: Clock;
  readonly serverName: string;
  readonly ageMsMax: number;
  readonly queryStandbys: QueryStandbys | undefined;
  /**
   * When the recent terms began. The map is journaled, so the active daemon knows whose history is missing.
   */
  readonly terms: Map<string, PeriodStart>;
}

export class HistoryQueries {
  readonly #options: HistoryQueriesOptions;
  #running = 0;

  constructor(options: HistoryQueriesOptions) {
    const { terms, serverName: server, recorder: { sinceWallMs: from } } = this.#options = options;
    terms.set(String(from), { server, from });
    for (const key of [...terms.keys()].slice(0, -TERMS_MAX)) terms.delete(key);
  }

  /** Resolves to the response, or rejects with a `Refusal`. */
  async execute(request: HistoryRequest, rules: Query["rules"]): Promise<HistoryPage | TopPage> {
    const { since = 0, until = Infinity } = request;
    if (since > until) refuse("BAD_REQUEST", 'Invalid field "since": it is after "until".');
    if (this.#running >= CONCURRENT_QUERIES_MAX) {
      refuse("LIMIT", "Too many history queries are running. Retry later.");
    }
    this.#running++;
    try {
      return await this.#execute(request, rules);
    } finally {
      this.#running--;
    }
  }

  async #execute(request: HistoryRequest, rules: Query["rules"]): Promise<HistoryPage | TopPage> {
    const { recorder, clock } = this.#options;
    const { op, name, since = 0, until = Infinity, limit } = request;
    const flushed = recorder.flush().then(() => true);
    const isBehind = recorder.isBehind;
    const isFlushed = await within(flushed, FLUSH_TIMEOUT_MS);
    const now = Math.round(epochMsOf(clock) + clock.now());
    // Entries from before and after a restart are merged, so fetch more than the limit.
    const query = {
      ...request,
      since,
      until: Math.min(until, now),
      now,
      limit: 2 * limit + 1,
      rules,
    };
    const results = await this.#collect(query);
    const { periods, gaps } = this.#coverage(results, query);
    const late = { from: now, to: now, message: "The latest entries have not been written yet." };
    const coverage = { periods, gaps: isBehind || !isFlushed ? [...gaps, late] : gaps };
    if (op === "top") {
      const ranking = new Ranking(name);
      for (const row of results.flatMap(({ names }) => names)) ranking.add(row);
      const all = ranking.rows();
      const names = firstPage(all, limit);
      return { names, more: names.length < all.length, ...coverage };
    }
    const parts = results.flatMap(({ entries, fragments }) => [...entries.toReversed(), ...fragments]);
    const all = joinRestored(parts)
      .filter(({ requested, ended = Infinity }) => requested <= until && ended >= since);
    const newestFirst = all.toReversed().map((entry) => withDurations(entry, now));
    const entries = firstPage(newestFirst, limit).reverse();
    const more = entries.length < all.length || results.some(({ entries }) => entries.length >= query.limit);
    return { entries, more, ...coverage };
  }

  /** Returns the results of the daemons that respond in time. */
  async #collect(query: Query): Promise<QueryResult[]> {
    const { storage, queryStandbys } = this.#options;
    const [own, others = []] = await Promise.all([
      within(storage.query(query), QUERY_TIMEOUT_MS),
      queryStandbys?.(query, QUERY_TIMEOUT_MS),
    ]);
    return own ? [own, ...others] : others;
  }

  /** Works out when a server was running during the query's range, and what the results lack. */
  #coverage(results: readonly QueryResult[], { since, until, now }: Query): HistoryCoverage {
    const periods = results.flatMap(({ periods }) => periods)
      .map((period) => period.state === "running" ? { ...period, to: now } : period);
    const gaps: HistoryGap[] = results.flatMap(({ gaps }) => gaps);
    for (const { server, to } of periods.filter(({ state }) => state === "crashed")) {
      const message = `Server ${server} crashed, so its last entries may be missing.`;
      gaps.push({ from: to, to: to + HEARTBEAT_MS, message });
    }
    const terms = [...this.#options.terms.values()];
    const oldestKept = now - this.#options.ageMsMax;
    for (const [index, { server, from }] of terms.entries()) {
      const to = terms[index + 1]?.from ?? now;
      if (to < oldestKept || periods.some((period) => period.from === from)) continue;
      periods.push({ server, from, to, state: "unknown" });
      const message = `The entries of server ${server} are missing. It is down, cannot read its history, ` +
        "or has restarted with its history in memory (see --history-directory).";
      gaps.push({ from, to, message });
    }
    periods.sort((a, b) => a.from - b.from);
    const start = Math.max(oldestKept, periods[0]?.from ?? now);
    if (since > 0 && since < start) {
      gaps.push({ from: 0, to: start, message: "The history does not go back that far." });
    }
    const overlaps = ({ from, to }: Pick<HistoryGap, "from" | "to">) => to >= since && from <= until;
    return { periods: periods.filter(overlaps), gaps: gaps.filter(overlaps) };
  }
}

/**
 * Joins each entry that a restart or failover interrupted with the entry of the restored request. Returns
 * the entries in the order of their requests.
 */
function joinRestored(entries: RecordedEntry[]): RecordedEntry[] {
  const joined = new Set<RecordedEntry>();
  const interrupted = new Map<string, RecordedEntry>();
  for (let entry of entries.sort((a, b) => (a.restored ?? a.requested) - (b.restored ?? b.requested))) {
    const keyOf = (token?: number, slot?: number) =>
      JSON.stringify([entry.session, entry.request, entry.name, token, slot]);
    // A request that was still waiting had no token yet.
    const earlier = interrupted.get(keyOf(entry.token, entry.slot)) ?? interrupted.get(keyOf());
    if (earlier && entry.restored !== undefined) {
      const { requested, granted = entry.granted, behind } = earlier;
      entry = { ...entry, requested, granted, behind };
      joined.delete(earlier);
    }
    if (entry.outcome === "server-stopped") interrupted.set(keyOf(entry.token, entry.slot), entry);
    joined.add(entry);
  }
  return [...joined].sort((a, b) => a.requested - b.requested);
}

function withDurations(entry: RecordedEntry, now: number): HistoryEntry {
  const { requested, granted } = entry;
  // Another server's clock may be ahead.
  const ended = Math.min(entry.ended ?? now, now);
  const held = granted === undefined ? undefined : Math.max(0, ended - granted);
  return { ...entry, waited: Math.max(0, (granted ?? ended) - requested), held };
}

/** Returns as many of the first `limit` rows as fit into a response. */
function firstPage<Row>(rows: readonly Row[], limit: number): Row[] {
  const page: Row[] = [];
  let bytes = 0;
  for (const row of rows.slice(0, limit)) {
    bytes += Buffer.byteLength(JSON.stringify(row));
    if (bytes > RESPONSE_BYTES_MAX) break;
    page.push(row);
  }
  return page;
}
