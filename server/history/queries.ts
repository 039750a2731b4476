/**
 * Executes `history`, `top` and `overview`: queries this daemon and its standbys, and merges the
 * results. See `docs/internals/design/observability.md#the-history`.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { MS_BY_UNIT } from "../../client/protocol/duration.ts";
import { severityOf } from "../../client/protocol/history.ts";
import type {
  Checked,
  HistoryCoverage,
  HistoryEntry,
  HistoryGap,
  HistoryOverview,
  HistoryPage,
  TopPage,
} from "../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import { refuse } from "../runtime/refusal.ts";
import { within } from "../runtime/within.ts";
import type { HistoryStorage, Query, QueryResult, RecordedEntry } from "./entries.ts";
import { Ranking } from "./ranking.ts";
import { HEARTBEAT_MS, type HistoryRecorder, NOTABLE_MS, ORDINARY_OUTCOMES } from "./recorder.ts";
import { interruptionText, TERMS_MAX, type TermStart, withCause } from "./terms.ts";

/** How long a query waits for the latest entries to be written, and for its results. */
const FLUSH_TIMEOUT_MS = 1_000;
const QUERY_TIMEOUT_MS = 10_000;
const CONCURRENT_QUERIES_MAX = 16;
/** Keeps a response well within a connection's output buffer. */
const RESPONSE_BYTES_MAX = 400_000;
const { s: SECOND_MS, m: MINUTE_MS, h: HOUR_MS, d: DAY_MS } = MS_BY_UNIT;
/** The intervals of an overview. Longer ones are whole days. */
const STEPS_MS = [
  ...[1, 2, 5, 10, 30].map((count) => count * SECOND_MS),
  ...[1, 2, 5, 10, 15, 30].map((count) => count * MINUTE_MS),
  ...[1, 2, 3, 6, 12].map((count) => count * HOUR_MS),
];

export type HistoryRequest = Checked<"history"> | Checked<"top"> | Checked<"overview">;
type HistoryResponse = HistoryPage | TopPage | HistoryOverview;

/** Resolves to the results of the standbys that respond in time. */
export type QueryStandbys = (query: Query, timeoutMs: number) => Promise<QueryResult[]>;

export interface HistoryQueriesOptions {
  readonly storage: HistoryStorage;
  readonly recorder: HistoryRecorder;
  readonly clock: Clock;
  readonly ageMsMax: number;
  readonly queryStandbys: QueryStandbys | undefined;
  readonly terms: ReadonlyMap<string, TermStart>;
}

export class HistoryQueries {
  readonly #options: HistoryQueriesOptions;
  #running = 0;

  constructor(options: HistoryQueriesOptions) {
    this.#options = options;
  }

  /** Resolves to the response, or rejects with a `Refusal`. */
  async execute(request: HistoryRequest, rules: Query["rules"]): Promise<HistoryResponse> {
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

  async #execute(request: HistoryRequest, rules: Query["rules"]): Promise<HistoryResponse> {
    const { recorder, clock, terms } = this.#options;
    const flushed = recorder.flush().then(() => true);
    const isBehind = recorder.isBehind;
    const isFlushed = await within(flushed, FLUSH_TIMEOUT_MS);
    const now = Math.round(epochMsOf(clock) + clock.now());
    const query = queryOf(request, { now, rules, firstTermMs: [...terms.values()][0]?.from ?? 0 });
    const results = await this.#collect(query);
    const { periods, gaps } = this.#coverage(results, query, request.since !== undefined);
    const late = { from: now, to: now, message: "The latest entries have not been written yet." };
    const coverage = { periods, gaps: isBehind || !isFlushed ? [...gaps, late] : gaps };
    if (request.op === "top") return { ...rank(results, request), ...coverage };
    if (request.op === "overview") return { step: query.stepMs!, buckets: addUp(results), ...coverage };
    return { ...await this.#page(await this.#bridgeOutage(results, query), query, request), ...coverage };
  }

  /**
   * Repeats a query that begins between two periods, from the end of the earlier one. The journal's time can
   * stall meanwhile, so a request that has outlasted the outage may have no part that covers it.
   */
  async #bridgeOutage(results: QueryResult[], query: Query): Promise<QueryResult[]> {
    const last = results.flatMap(({ periods }) => periods).filter(({ from }) => from <= query.since)
      .sort((a, b) => a.from - b.from).at(-1);
    if (!last || last.state === "running" || last.to >= query.since) return results;
    return await this.#collect({ ...query, since: last.to });
  }

  /** Completes the requests that a restart or failover has interrupted, and chooses the latest entries. */
  async #page(
    results: readonly QueryResult[],
    query: Query,
    { since = 0, until = Infinity, limit, notable }: Checked<"history">,
  ): Promise<Pick<HistoryPage, "entries" | "more">> {
    const entriesOf = (results: readonly QueryResult[]) =>
      results.flatMap(({ entries = [] }) => entries.toReversed());
    const found = distinct(entriesOf(results));
    const requests = distinct(found.filter(isPart).map(({ name, session }) => [name, session] as const));
    const parts = requests.length > 0
      ? entriesOf(await this.#collect({ ...query, op: "parts", requests }))
      : [];
    const all = joinParts(found, parts)
      .filter(({ requested, ended = Infinity }) => requested <= until && ended >= since)
      .map((entry) => withDurations(entry, query.now))
      // A restored request was stored as notable, because its length was not known yet.
      .filter(({ waited, held = 0, outcome }) =>
        !notable || waited + held >= NOTABLE_MS || !ORDINARY_OUTCOMES.includes(outcome)
      );
    const latestOf = (severity: string) =>
      notable
        ? all.filter((entry) => severityOf(entry) === severity).sort((a, b) => b.ended! - a.ended!)
        : [];
    const chosen = new Set(
      firstPage([...new Set([...latestOf("loss"), ...latestOf("failure"), ...all.toReversed()])], limit),
    );
    const entries = all.filter((entry) => chosen.has(entry));
    const isCut = results.some(({ entries = [] }) => distinct(entries).length >= query.limit);
    return { entries, more: entries.length < all.length || isCut };
  }

  /** Returns the results of the daemons that respond in time. */
  async #collect(query: Query): Promise<QueryResult[]> {
    const { storage, queryStandbys } = this.#options;
    const [own, shared, others = []] = await Promise.all([
      within(storage.query(query), QUERY_TIMEOUT_MS),
      storage.queryShared && within(storage.queryShared(query), QUERY_TIMEOUT_MS),
      queryStandbys?.(query, QUERY_TIMEOUT_MS),
    ]);
    return [own, shared, ...others].filter((result) => result !== undefined);
  }

  /** Works out when a server was running during the query's range, and what the results lack. */
  #coverage(
    results: readonly QueryResult[],
    { since, until, now }: Query,
    hasStart: boolean,
  ): HistoryCoverage {
    const { storage, recorder, ageMsMax } = this.#options;
    const terms = [...this.#options.terms.values()];
    const periods = results.flatMap(({ periods }) => periods)
      .map((period) =>
        period.from === recorder.sinceWallMs ? { ...period, to: now } : withCause(period, terms)
      );
    const gaps: HistoryGap[] = results.flatMap(({ gaps }) => gaps);
    const oldestKept = now - ageMsMax;
    for (const [index, { server, from }] of terms.entries()) {
      const to = terms[index + 1]?.from ?? now;
      if (to < oldestKept || periods.some((period) => period.from === from)) continue;
      periods.push({ server, from, to, state: "unknown" });
      const message = storage.queryShared
        ? "The entries are missing from the database. They were deleted, or their server could not write them."
        : `The entries of server ${server} are missing. It is down, cannot read its history, ` +
          "has it turned off, or has restarted with its history in memory (see --history-directory).";
      const last = gaps.at(-1);
      if (last?.message === message && last.to === from) gaps[gaps.length - 1] = { ...last, to };
      else gaps.push({ from, to, message });
    }
    periods.sort((a, b) => a.from - b.from);
    for (const [index, period] of periods.slice(0, -1).entries()) {
      const { to, state } = period;
      if (state === "stopped" || state === "unknown") continue;
      const message = interruptionText(period);
      // The next server's clock may be behind.
      gaps.push({ from: to, to: Math.max(to + HEARTBEAT_MS, periods[index + 1]!.from), message });
    }
    // Nothing is missing before a store's first term.
    const firstFrom = Math.min(terms[0]?.from ?? now, periods[0]?.from ?? now);
    const start = terms.length < TERMS_MAX ? oldestKept : Math.max(oldestKept, firstFrom);
    if (hasStart && since < start && firstFrom <= start) {
      gaps.push({ from: 0, to: start, message: "The history does not go back that far." });
    }
    const overlaps = ({ from, to }: Pick<HistoryGap, "from" | "to">) => to >= since && from <= until;
    return { periods: periods.filter(overlaps), gaps: gaps.filter(overlaps) };
  }
}

function queryOf(
  request: HistoryRequest,
  { now, rules, firstTermMs }: Pick<Query, "now" | "rules"> & { readonly firstTermMs: number },
): Query {
  const { op, limit } = request;
  const until = Math.min(request.until ?? now, now);
  // The parts of a restored request are joined, so fetch more than the limit.
  const query = { ...request, since: request.since ?? 0, until, now, limit: 2 * limit + 1, rules };
  if (op !== "overview") return query;
  const { since = Math.min(until, Math.max(until - DAY_MS, firstTermMs)) } = request;
  const fits = (stepMs: number) => Math.floor(until / stepMs) - Math.floor(since / stepMs) < limit;
  let stepMs = STEPS_MS.find(fits) ?? DAY_MS;
  while (!fits(stepMs)) stepMs *= 2;
  return { ...query, since: since - since % stepMs, stepMs };
}

function rank(
  results: readonly QueryResult[],
  { name, limit, sort }: Checked<"top">,
): Pick<TopPage, "names" | "more"> {
  const ranking = new Ranking(name, sort);
  for (const row of results.flatMap(({ names = [] }) => names)) ranking.add(row);
  const all = ranking.rows();
  const names = firstPage(all, limit);
  return { names, more: names.length < all.length };
}

function addUp(results: readonly QueryResult[]): HistoryOverview["buckets"] {
  const totals = new Map<number, HistoryOverview["buckets"][number]>();
  for (const bucket of results.flatMap(({ buckets = [] }) => buckets)) {
    const { from } = bucket;
    const sum = (field: "holds" | "waits" | "failures" | "losses") =>
      (totals.get(from)?.[field] ?? 0) + bucket[field];
    totals.set(from, {
      from,
      holds: sum("holds"),
      waits: sum("waits"),
      failures: sum("failures"),
      losses: sum("losses"),
    });
  }
  return [...totals.values()];
}

function distinct<T>(values: readonly T[]): T[] {
  return [...new Map(values.map((value) => [JSON.stringify(value), value])).values()];
}

function isInterrupted({ outcome }: RecordedEntry): boolean {
  return outcome === "server-stopped" || outcome === "unknown";
}

function isRevoked({ outcome, restored }: RecordedEntry): boolean {
  return outcome === "revoked" && restored !== undefined;
}

function isPart(entry: RecordedEntry): boolean {
  return entry.restored !== undefined || isInterrupted(entry);
}

/**
 * Joins each entry that a restart or failover interrupted with the entry of the restored request. Returns the
 * entries that have a part among those `found`, in the order of their requests.
 */
function joinParts(found: readonly RecordedEntry[], parts: readonly RecordedEntry[]): RecordedEntry[] {
  const foundTexts = new Set(found.map((entry) => JSON.stringify(entry)));
  const joined = new Set<RecordedEntry>();
  // One wait can continue as several entries, one for each slot.
  const continued = new Set<RecordedEntry>();
  const interrupted = new Map<string, RecordedEntry>();
  const startOf = ({ restored, requested }: RecordedEntry) => restored ?? requested;
  // A lock that a recovery has revoked comes before its reservation, which is restored at the same time.
  const byStart = (a: RecordedEntry, b: RecordedEntry) =>
    startOf(a) - startOf(b) || Number(isRevoked(b)) - Number(isRevoked(a));
  for (const part of distinct([...found, ...parts]).sort(byStart)) {
    const keyOf = (slot?: number) => JSON.stringify([part.session, part.request, part.name, slot]);
    const key = keyOf(part.granted === undefined ? undefined : part.slot ?? 0);
    // A request that was still waiting had no slot yet.
    const earlier = part.restored === undefined
      ? undefined
      : interrupted.get(key) ?? interrupted.get(keyOf());
    let [entry, isFound] = [part, foundTexts.has(JSON.stringify(part))];
    if (earlier && (earlier.token ?? part.token) === part.token && earlier.mode === part.mode) {
      const { requested, granted = part.granted, blocker } = earlier;
      entry = { ...part, requested, granted, blocker };
      isFound ||= joined.has(earlier);
      continued.add(earlier);
    } else if (earlier) {
      // The lock was converted, or got a new attempt, after the last entry that its server could write.
      const changed = Math.max(earlier.ended!, part.requested);
      entry = { ...part, requested: changed, granted: changed };
    }
    if (isInterrupted(entry) || isRevoked(entry)) interrupted.set(key, entry);
    if (isFound) joined.add(entry);
  }
  return [...joined].filter((entry) => !continued.has(entry)).sort((a, b) => a.requested - b.requested);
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
