/**
 * `distrilock history` and `distrilock top`. Times are read and shown in the local time zone.
 *
 * @module
 */
import type { Client } from "../typescript/client.ts";
import { LockError } from "../typescript/errors.ts";
import { durationText, MS_BY_UNIT } from "../protocol/duration.ts";
import { HISTORY_OUTCOMES, isLimitChange, RANKING_ORDERS, type RankingOrder } from "../protocol/history.ts";
import { LIST_NAMES_MAX } from "../protocol/limits.ts";
import type {
  HistoryBlocker,
  HistoryCoverage,
  HistoryEntry,
  HistoryPage,
  NameRanking,
} from "../protocol/messages.ts";
import { escapeName, NamePattern } from "../protocol/pattern.js";
import { clientText, limitText } from "../protocol/text.ts";
import { isTimeOfDay, localDate, parsePastTime } from "../protocol/time.ts";
import { type ParsedArgs, UsageError } from "./command.ts";
import { age, printMessage, printResult, table, type TableOptions } from "./output.ts";
import { patternHint, shellWord } from "./pattern_hint.ts";
import { withClient } from "./session.ts";

const HISTORY_LIMIT = 50;
const TOP_LIMIT = 20;
const TOP_RANGE_MS = MS_BY_UNIT.d;

const INTERRUPTIONS = {
  failover: "interrupted by a database failover",
  outage: "lost contact with its store",
  crash: "last seen before it failed",
};

const HEADINGS = [
  "REQUESTED",
  "NAME",
  "KIND",
  "MODE",
  "TOKEN",
  "CLIENT",
  "CREATED BY",
  "WAITED",
  "BLOCKER",
  "HELD",
  "ENDED",
  "OUTCOME",
  "SESSION",
  "REASON",
] as const;
type Row = { readonly time: number } & { readonly [H in typeof HEADINGS[number]]?: string | undefined };

/** Shows past and present holds and waits. */
export async function history(args: ParsedArgs): Promise<void> {
  const [name] = args.operands;
  const filters = {
    token: args.integer("token"),
    client: args.text("client"),
    notable: args.has("notable"),
    minWait: args.duration("min-wait"),
    minHold: args.duration("min-hold"),
  };
  const limit = args.integer("limit", LIST_NAMES_MAX) ?? HISTORY_LIMIT;
  if (args.has("overview")) return await overview(args);
  await withClient(args, async (client) => {
    const range = readRange(args, serverTime(client));
    const page = await client.history({ name, ...filters, ...range, limit });
    const { exactName } = new NamePattern(name ?? "*");
    const result = args.text("output") === "jsonl" ? page.entries : page;
    await printResult(
      args,
      result,
      (options) => historyTable(page, exactName, options),
      serverTime(client),
    );
    if (page.entries.length === 0) {
      // Only a complete and unfiltered result shows that a lock was free.
      const isComplete = page.gaps.length === 0 && !Object.values(filters).some(Boolean);
      const wasFree = isComplete && exactName !== undefined && range.until !== undefined;
      const text = wasFree
        ? `"${exactName}" was free at that time: no client held it.`
        : "No holds or waits match.";
      printMessage(text + patternHint(name));
    }
    const failedJob = page.entries.findLast(({ kind, outcome }) => kind === "job" && outcome === "failed");
    if (failedJob) {
      printMessage(
        `For the cause of a failed job, run "distrilock jobs ${shellWord(escapeName(failedJob.name))}".`,
      );
    }
    if (filters.token !== undefined) printTokenHint(page.entries);
    if (page.more) {
      const options = `--overview, ${filters.notable ? "" : "--notable, "}--until or --limit`;
      printMessage(`Showing ${page.entries.length} entries. For others, use ${options}.`);
    }
    printGaps(page, serverTime(client));
  });
}

/** Counts holds, waits, failures and losses over time. Quiet intervals are left out. */
async function overview(args: ParsedArgs): Promise<void> {
  const unused = args.has("notable")
    ? "notable"
    : ["token", "client", "at", "min-wait", "min-hold"].find((option) => args.text(option) !== undefined);
  if (unused) throw new UsageError(`Cannot combine --overview with --${unused}.`);
  const [[name], limit] = [args.operands, args.integer("limit", LIST_NAMES_MAX) ?? HISTORY_LIMIT];
  await withClient(args, async (client) => {
    const nowMs = serverTime(client);
    const page = await client.overview({ name, ...readRange(args, nowMs), limit });
    const rows = page.buckets.filter(({ holds, waits, failures, losses }) =>
      holds + waits + failures + losses > 0
    ).map((
      bucket,
    ) => ({
      FROM: timeText(bucket.from, nowMs),
      HOLDS: String(bucket.holds),
      WAITS: String(bucket.waits),
      FAILURES: String(bucket.failures),
      LOSSES: String(bucket.losses),
    }));
    const result = args.text("output") === "jsonl" ? page.buckets : page;
    await printResult(
      args,
      result,
      (options) => table(["FROM", "HOLDS", "WAITS", "FAILURES", "LOSSES"], rows, options),
    );
    if (rows.length === 0) printMessage(`No holds or waits match.${patternHint(name)}`);
    else printMessage(`Each row covers ${durationText(page.step)}. To zoom in, use --since and --until.`);
    printGaps(page, nowMs);
  });
}

/** Ranks names, by default by the time spent waiting for them. */
export async function top(args: ParsedArgs): Promise<void> {
  const [name] = args.operands;
  const limit = args.integer("limit", LIST_NAMES_MAX) ?? TOP_LIMIT;
  const sort = readOrder(args);
  await withClient(args, async (client) => {
    const nowMs = serverTime(client);
    const { until, since = (until ?? nowMs) - TOP_RANGE_MS } = readRange(args, nowMs);
    const page = await client.top({ name, since, until, limit, sort });
    const result = args.text("output") === "jsonl" ? page.names : page;
    await printResult(args, result, (options) => topTable(page.names, options));
    if (page.names.length === 0) {
      const locks = name === undefined ? "locks" : "matching locks";
      printMessage(`No ${locks} were requested since ${timeText(since, nowMs)}.${patternHint(name)}`);
    }
    if (page.more) {
      const order = optionValueOf(sort ?? "waited");
      printMessage(
        `Showing the first ${page.names.length} names by ${order}. For others, use --sort or --limit.`,
      );
    }
    if (page.names[0]) printLongestHint(page.names[0], sort, { since, until });
    printGaps(page, nowMs);
  });
}

/** Returns `longest-wait` for `longestWait`. */
function optionValueOf(order: RankingOrder): string {
  return order.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
}

function readOrder(args: ParsedArgs): RankingOrder | undefined {
  const text = args.text("sort");
  const order = RANKING_ORDERS.find((each) => optionValueOf(each) === text);
  if (order || text === undefined) return order;
  throw new UsageError(
    `Invalid --sort ${text}: expected one of ${RANKING_ORDERS.map(optionValueOf).join(", ")}.`,
  );
}

/** Prints the command that finds the longest wait or hold of a ranking's first row. */
function printLongestHint(
  row: NameRanking,
  order: RankingOrder | undefined,
  { since, until }: { readonly since: number; readonly until: number | undefined },
): void {
  if ((order !== "longestWait" && order !== "longestHold") || row[order] === 0) return;
  const words = [
    `distrilock history '${row.name.replaceAll("'", `'\\''`)}'`,
    `--min-${order === "longestWait" ? "wait" : "hold"} ${row[order]}ms`,
    `--since ${new Date(since).toISOString()}`,
    ...until === undefined ? [] : [`--until ${new Date(until).toISOString()}`],
  ];
  printMessage(`To see the longest, run: ${words.join(" ")}`);
}

/** Finds the last recorded holder of a free name. Resolves to undefined if the server keeps no history. */
export async function lastHolder(client: Client, name: string): Promise<HistoryEntry | undefined> {
  try {
    const { entries, gaps } = await client.history({
      name: escapeName(name),
      granted: true,
      limit: HISTORY_LIMIT,
    });
    const last = entries.filter((entry) => entry.name === name).sort((a, b) =>
      (a.ended ?? 0) - (b.ended ?? 0)
    ).at(-1);
    printGaps({ gaps: gaps.filter(({ to }) => to >= (last?.ended ?? 0)) }, serverTime(client));
    return last;
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    if (error.code !== "UNSUPPORTED") printMessage(error.message);
    return undefined;
  }
}

/** Formats the result of {@link lastHolder} as a line of `explain`. */
export function lastHolderText(entry: HistoryEntry, nowMs: number): string {
  const { client, session, token, held = 0, ended = nowMs, reason } = entry;
  const who = `${clientText(client, session)}${reason === undefined ? "" : ` (${reason})`}`;
  const when = `for ${elapsedText(held)} until ${timeText(ended, nowMs)}`;
  return `  last held by ${who} ${when}, token ${token}: ${outcomeText(entry)}\n`;
}

function serverTime(client: Client): number {
  return Math.round(client.now() ?? Date.now());
}

function readRange(
  args: ParsedArgs,
  nowMs: number,
): { since: number | undefined; until: number | undefined } {
  const [from, to, at] = ["since", "until", "at"].map((option) => {
    const text = args.text(option);
    if (text === undefined) return undefined;
    const time = parsePastTime(text, nowMs);
    if (time !== undefined) return { ...time, wallMs: Math.max(0, time.wallMs) };
    throw new UsageError(
      `Invalid --${option} ${text}: expected a time such as 2h (ago), 03:00, "yesterday 03:00", "2027-01-31 03:00" or 2027-01-31T03:00:00Z.`,
    );
  });
  const [since, until] = [from?.wallMs, to?.wallMs];
  if (at === undefined) {
    if ((since ?? 0) <= (until ?? Infinity)) return { since, until };
    // At 15:30, "--since 15:00 --until 16:00" means today, and so has not ended yet.
    if (isTimeOfDay(args.text("until")!)) return { since, until: undefined };
    throw new UsageError("Invalid --since: it is after --until.");
  }
  if ((since ?? until) !== undefined) throw new UsageError("Cannot combine --at with --since or --until.");
  return { since: at.wallMs, until: at.wallMs + at.precisionMs - 1 };
}

function historyTable(page: HistoryPage, name: string | undefined, options: TableOptions): string {
  const { entries } = page;
  if (entries.length === 0) return "";
  const hasOtherNames = entries.some((entry) => entry.name !== name);
  const hasOtherModes = entries.some(({ mode, slot, tree }) => mode !== "EX" || tree || slot !== undefined);
  const hasKinds = entries.some(({ kind }) => kind);
  const timeOf = (ms: number) => timeText(ms, options.nowMs, options.isWide);
  const rows = entries.map((entry): Row => {
    const { requested, ended, waited, held, blocker, slot } = entry;
    const NAME = hasOtherNames ? entry.name : "";
    if (isLimitChange(entry)) {
      const OUTCOME = entry.limit === undefined ? "limit cleared" : `limit set to ${entry.limit}`;
      return { time: requested, NAME, CLIENT: entry.by, OUTCOME };
    }
    const mode = slot === undefined ? entry.mode + (entry.tree ? " tree" : "") : `slot ${slot}`;
    return {
      time: requested,
      NAME,
      KIND: hasKinds ? entry.kind ?? "lock" : "",
      MODE: hasOtherModes || options.isWide ? mode : "",
      TOKEN: entry.token?.toString(),
      CLIENT: clientText(entry.client, entry.session),
      "CREATED BY": entry.creator && clientText(entry.creator),
      WAITED: waited > 0 ? elapsedText(waited) : "",
      BLOCKER: blocker && blockerText(blocker, entry.name),
      HELD: held === undefined ? "" : elapsedText(held),
      ENDED: ended === undefined ? "" : timeText(ended, requested, options.isWide),
      OUTCOME: outcomeText(entry),
      SESSION: options.isWide ? entry.session : "",
      REASON: entry.reason,
    };
  });
  const restarts = serverRows(page).filter(({ time }) => time > entries[0]!.requested);
  const all = [...rows, ...restarts].sort((a, b) => a.time - b.time);
  // Every column is evidence, so long lines wrap instead of being truncated.
  return table(HEADINGS, all.map((row) => ({ ...row, REQUESTED: timeOf(row.time) })), {
    ...options,
    width: Infinity,
  });
}

function blockerText(
  { name, client, session, limit, limitedBy }: HistoryBlocker,
  blockedName: string,
): string {
  if (limit !== undefined) return limitText(limit, limitedBy);
  return clientText(client, session) + (name === blockedName ? "" : ` on ${name}`);
}

/** Returns a row for each end and start of a server between two periods. */
function serverRows({ periods }: HistoryCoverage): Row[] {
  return periods.slice(1).flatMap((next, index) => {
    const { server, to, state, cause } = periods[index]!;
    const start = { time: next.from, CLIENT: `(server ${next.server})`, OUTCOME: "started serving" };
    if (state === "unknown") return [start];
    const OUTCOME = state === "crashed" ? INTERRUPTIONS[cause ?? "crash"] : "stopped serving";
    return [{ time: to, CLIENT: `(server ${server})`, OUTCOME }, start];
  });
}

function outcomeText({ outcome, by, why, kept, kind }: HistoryEntry): string {
  if (kind === "leader" && outcome === "waiting") return "standby";
  return [
    kept ? "minimum hold, " : "",
    HISTORY_OUTCOMES[outcome] ?? outcome,
    by === undefined ? "" : ` by ${by}`,
    why === undefined ? "" : ` (${why})`,
  ].join("");
}

function topTable(names: readonly NameRanking[], options: TableOptions): string {
  const rows = names.map((row) => ({
    NAME: row.name,
    KIND: row.kind,
    WAITED: elapsedText(row.waited),
    "LONGEST WAIT": elapsedText(row.longestWait),
    GRANTS: String(row.grants),
    "NOT GRANTED": String(row.notGranted),
    LOSSES: String(row.losses),
    "LONGEST HOLD": elapsedText(row.longestHold),
  }));
  const headings = [
    "NAME",
    "KIND",
    "WAITED",
    "LONGEST WAIT",
    "GRANTS",
    "NOT GRANTED",
    "LOSSES",
    "LONGEST HOLD",
  ] as const;
  // Users copy the names into `history`, so they are never truncated.
  return table(headings, rows, { ...options, width: Infinity });
}

function printTokenHint([first, ...others]: readonly HistoryEntry[]): void {
  if (others.some(({ name }) => name !== first?.name)) {
    printMessage(
      "Each name has its own tokens, so several locks can have the same one. Pass a name to choose.",
    );
  } else if (first?.ended !== undefined) {
    printMessage(`To see who came next, replace --token by --since ${new Date(first.ended).toISOString()}.`);
  }
}

function printGaps({ gaps }: Pick<HistoryCoverage, "gaps">, nowMs: number): void {
  for (const { from, to, message } of gaps) {
    const start = from === 0 ? "before" : `from ${timeText(from, nowMs)} to`;
    printMessage(`Incomplete ${start} ${timeText(to, nowMs)}: ${message}`);
  }
}

/** Formats a time, with its date unless that is the date of `referenceMs`. */
function timeText(ms: number, referenceMs: number, hasMilliseconds = false): string {
  const date = localDate(ms) === localDate(referenceMs) ? "" : `${localDate(ms)} `;
  const fraction = hasMilliseconds ? `.${String(ms % 1_000).padStart(3, "0")}` : "";
  return date + new Date(ms).toLocaleTimeString("sv") + fraction;
}

function elapsedText(ms: number): string {
  if (ms < 1_000) return `${ms}ms`;
  return ms < MS_BY_UNIT.m ? `${(ms / 1_000).toFixed(1)}s` : age(ms);
}
