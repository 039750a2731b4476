/**
 * Formats and prints CLI output. Data goes to stdout and diagnostics go to stderr.
 *
 * @module
 */
import { write as fsWrite } from "node:fs";
import { isatty } from "node:tty";
import { promisify } from "node:util";
import { isSettledFirst } from "../typescript/connection.ts";
import type { LockError } from "../typescript/errors.ts";
import { MS_BY_UNIT } from "../protocol/duration.ts";
import type {
  ExplainedHolder,
  ExplainedName,
  NameReport,
  NameState,
  Party,
  PartyRef,
} from "../protocol/messages.ts";
import { clientText, limitText } from "../protocol/text.ts";
import { type OptionSpec, type ParsedArgs, UsageError } from "./command.ts";

/**
 * The global `process`. Importing `node:process` makes Node open the standard streams and set their pipes to
 * non-blocking mode, which causes write errors in other programs that share those pipes.
 */
export const process: NodeJS.Process = globalThis.process;

/** Timeout for flushing stderr, whose reader may be stalled. */
const FLUSH_TIMEOUT_MS = 1_000;
/** Pipe writes up to this size are atomic on Linux. See pipe(7). */
const PIPE_BUF = 4_096;
/** Retry interval for writing to a full non-blocking pipe. */
const PIPE_RETRY_MS = 20;

/** Resolves when all queued diagnostics have been written. */
let pendingWrites: Promise<void> = Promise.resolve();

/**
 * Queues a diagnostic for stderr, prefixed with the program name. Never blocks or throws, so that a stalled
 * reader (Ctrl-S, `less`) or a full disk cannot disrupt lock renewal or supervision.
 */
export function printMessage(text: string): void {
  pendingWrites = pendingWrites.then(() => write(2, `distrilock: ${text}\n`)).catch(() => {});
}

/** Waits for queued diagnostics to be written, up to a timeout. */
export async function flushMessages(): Promise<void> {
  await isSettledFirst(pendingWrites, AbortSignal.timeout(FLUSH_TIMEOUT_MS));
}

/**
 * Writes to stdout. Resolves to false if the reader closed the pipe, as in `distrilock ls | head`.
 *
 * @throws {UsageError} on any other write error, such as a full disk.
 */
export async function printData(text: string): Promise<boolean> {
  // Preserve ordering when stdout and stderr are the same terminal.
  await flushMessages();
  try {
    await write(1, text);
    return true;
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    if (code === "EPIPE") return false;
    throw new UsageError(`Cannot write to standard output: ${code ?? message}.`, { cause: error });
  }
}

/** A listing shows its progress after this time, and then at this interval. */
const PROGRESS_MS = 1_000;

/** Collects a listing. If that takes long, a terminal shows how many `things` have been read so far. */
export async function collect<T>(items: AsyncIterable<T>, things: string): Promise<T[]> {
  const found: T[] = [];
  let isShown = false;
  const show = (text: string) => {
    isShown = true;
    pendingWrites = pendingWrites.then(() => write(2, `\r\x1b[K${text}`)).catch(() => {});
  };
  const showCount = () => show(`distrilock: Listing ${things}: ${found.length} so far.`);
  const timer = isatty(2) ? setInterval(showCount, PROGRESS_MS) : undefined;
  try {
    for await (const item of items) found.push(item);
    return found;
  } finally {
    clearInterval(timer);
    if (isShown) show("");
  }
}

/** Writes all of `text` to stdout (1) or stderr (2) without blocking the event loop. */
async function write(to: 1 | 2, text: string): Promise<void> {
  for (let bytes = new TextEncoder().encode(text); bytes.length > 0;) {
    try {
      bytes = bytes.subarray(await writeSome(to, bytes));
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EAGAIN") throw error;
      await new Promise((resolve) => setTimeout(resolve, PIPE_RETRY_MS));
    }
  }
}

/** Writes a prefix of `bytes` and resolves to the number of bytes written. */
async function writeSome(to: 1 | 2, bytes: Uint8Array): Promise<number> {
  // Deno does not report partial progress when a write fails, so keep each write atomic.
  const piece = bytes.subarray(0, PIPE_BUF);
  // On Deno, `node:fs` writes block the event loop.
  if ("Deno" in globalThis) return await (to === 1 ? Deno.stdout : Deno.stderr).write(piece);
  return (await promisify(fsWrite)(to, piece)).bytesWritten;
}

export interface TableOptions {
  /** The daemon's current Unix time, used to show timestamps as ages. */
  readonly nowMs: number;
  /** Show every column without truncation. */
  readonly isWide: boolean;
  /** Characters per line. */
  readonly width: number;
}

export const OUTPUT_OPTION: OptionSpec = {
  name: "output",
  short: "o",
  value: "FORMAT",
  choices: ["table", "wide", "json", "jsonl"],
  help: "Output format: table, wide (all columns), json or jsonl (one object per line) (default table)",
};

/** Prints the result of a command, as formatted by {@link resultText}. */
export async function printResult(
  args: ParsedArgs,
  result: unknown,
  text: (options: TableOptions) => string = () => "",
  nowMs?: number,
): Promise<void> {
  await printData(resultText(args, result, text, nowMs));
}

/**
 * Formats a result according to `--output`. `text` renders the human-readable formats. In `jsonl`, each array
 * element gets its own line. `nowMs` is the daemon's current time.
 */
export function resultText(
  args: ParsedArgs,
  result: unknown,
  text: (options: TableOptions) => string,
  nowMs: number = Date.now(),
): string {
  const form = args.text("output");
  if (form === "json") return `${JSON.stringify(result, null, 2)}\n`;
  if (form === "jsonl") {
    const documents = Array.isArray(result) ? result : [result];
    return documents.map((document) => `${JSON.stringify(document)}\n`).join("");
  }
  const isWide = form === "wide";
  // Truncate only for a terminal with a known width. An unknown width is reported as 0.
  const width = isWide || !isatty(1) ? Infinity : process.stdout.columns || Infinity;
  return text({ nowMs, isWide, width });
}

const PARTY_HEADINGS = [
  "NAME",
  "KIND",
  "STATE",
  "MODE",
  "SLOT",
  "FOR",
  "TOKEN",
  "ENDS",
  "KEPT",
  "CLIENT",
  "LAST USED",
  "CREATED BY",
  "OWNER",
  "LABELS",
  "REASON",
] as const;

type PartyRow = { readonly [H in typeof PARTY_HEADINGS[number]]?: string | undefined };

/**
 * Formats one row per limit, holder and waiter, or an empty string if there are none. Fencing tokens are
 * shown only for a single lock or in wide format.
 */
export function partyTable(states: readonly (NameState | NameReport)[], options: TableOptions): string {
  const { nowMs, isWide } = options;
  const hasKinds = states.some(({ held, waiting }) => [...held, ...waiting].some(({ kind }) => kind));
  const partyRow = (NAME: string, STATE: string, party: Party): PartyRow => ({
    NAME,
    KIND: hasKinds ? party.kind ?? "lock" : "",
    STATE: stateText(party, STATE),
    MODE: party.convertingTo === undefined ? party.mode : `${party.mode}→${party.convertingTo}`,
    SLOT: party.slot?.toString(),
    FOR: age(nowMs - party.since),
    TOKEN: isWide || states.length === 1 ? party.token?.toString() : "",
    ENDS: isWide || (party.detachedUntil ?? party.usedAt) !== undefined ? endText(party, nowMs) : "",
    KEPT: isKept(party, nowMs) ? `for ${age(party.keptUntil - nowMs)}` : "",
    CLIENT: clientText(party.client, party.session),
    "LAST USED": party.usedAt === undefined ? "" : `${age(nowMs - party.usedAt)} ago`,
    "CREATED BY": party.creator && (isWide || states.length === 1) ? clientText(party.creator) : "",
    REASON: party.reason,
    ...(isWide && {
      OWNER: party.owner,
      LABELS: Object.entries(party.labels ?? {}).map(([label, value]) => `${label}=${value}`).join(","),
    }),
  });
  const moreRow = (NAME: string, STATE: string, count: number): PartyRow[] =>
    count > 0 ? [{ NAME, STATE, CLIENT: `and ${count} more` }] : [];
  const externalRows = ({ name, external }: NameReport): PartyRow[] =>
    external === null ? [] : [{ NAME: name, STATE: "held", MODE: external, CLIENT: "another process" }];
  const limitRows = ({ name, limit, limitedAt = nowMs, limitedBy }: NameState): PartyRow[] => {
    if (limit === undefined) return [];
    const STATE = limit === 0 ? "paused" : `limit ${limit}`;
    return [{ NAME: name, STATE, FOR: age(nowMs - limitedAt), CLIENT: limitedBy }];
  };
  const rows = states.flatMap((state) => {
    const { name, held, waiting, heldCount, waitingCount } = state;
    const { paths = [] } = "external" in state ? state : {};
    return [
      ...limitRows(state),
      ...held.map((party) => partyRow(name, "held", party)),
      ...moreRow(name, "held", heldCount - held.length),
      ...("external" in state ? externalRows(state) : []),
      ...paths.map((party) => partyRow(party.path ?? name, "held", party)),
      ...waiting.map((party) => partyRow(name, "waiting", party)),
      ...moreRow(name, "waiting", waitingCount - waiting.length),
    ];
  });
  return table(PARTY_HEADINGS, rows, options);
}

/** Formats a name with its limit as a line, or returns an empty string if it has no limit. */
export function limitLine({ name, limit, limitedAt = 0, limitedBy }: NameState, nowMs: number): string {
  return limit === undefined
    ? ""
    : `${name} was ${limitText(limit, limitedBy)} ${age(nowMs - limitedAt)} ago\n`;
}

/** Says what a job's or a leader's request is doing, or else returns `state`. */
function stateText({ kind, token }: Party, state: string): string {
  if (kind === "leader") return token === undefined ? "standby" : "leading";
  return kind === "job" && token !== undefined ? "running" : state;
}

/** Formats a table with headings, omitting empty columns. */
export function table<H extends string>(
  headings: readonly H[],
  rows: readonly { readonly [heading in H]?: string | undefined }[],
  { width }: TableOptions,
): string {
  const used = headings.filter((heading) => rows.some((row) => row[heading]));
  return layOut(
    used.map((heading) => [heading as string].concat(rows.map((row) => row[heading] ?? ""))),
    width,
  );
}

/** The last column holds free text, and shrinks to this width before other columns are truncated. */
const LAST_WIDTH_MIN = 8;

/**
 * Aligns columns, which must all have the same number of cells. To fit `widthMax`, truncates the last column
 * first and then the widest ones. Tokens are never truncated because users copy them into `break`.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(layOut([["NAME", "a"], ["STATE", "held"]]), "NAME  STATE\na     held\n");
 * equal(layOut([["NAME", "a"], ["REASON", "rebill all"]], 14), "NAME  REASON\na     rebill …\n");
 * equal(layOut([["NAME", "a/b/c/d"], ["TOKEN", "1805234567"]], 16), "NAME  TOKEN\na/b…  1805234567\n");
 * ```
 */
export function layOut(columns: readonly (readonly string[])[], widthMax: number = Infinity): string {
  const widths = columns.map((column) => column.reduce((width, cell) => Math.max(width, cell.length), 0));
  const totalWidth = () => widths.reduce((sum, width) => sum + width, 2 * (widths.length - 1));
  for (let excess = totalWidth() - widthMax; excess > 0; excess--) {
    const last = widths.length - 1;
    const others = widths.map((width, index) => columns[index]![0] === "TOKEN" ? 0 : width);
    const shrinking = others[last]! > LAST_WIDTH_MIN ? last : others.indexOf(Math.max(...others));
    widths[shrinking] = Math.max(1, widths[shrinking]! - 1);
  }
  const padded = columns.map((column, index) => {
    const width = widths[index]!;
    return column.map((cell) => (cell.length > width ? `${cell.slice(0, width - 1)}…` : cell).padEnd(width));
  });
  const lines = (padded[0] ?? []).map((_, line) => padded.map((column) => column[line]).join("  ").trimEnd());
  return lines.map((line) => `${line}\n`).join("");
}

/**
 * Formats an `explain` response as a list of locks with their holders and waiters.
 *
 * ```text
 * invoice/42
 *   held  EX  billing-1@app3[4711]  since 3m12s, token 1805, expires in 20s  rebill
 *   1st   EX  cron@app4[12]         for 10s  ← billing-1@app3[4711]  nightly
 * ```
 */
export function explanationText(names: readonly ExplainedName[], nowMs: number): string {
  const parties = names.flatMap(({ held, waiting }) => [...held, ...waiting]);
  const clients = new Map(parties.map((party) => [keyOf(party), ownerText(party)]));
  const refsText = (refs: readonly PartyRef[] = []) => {
    const blockers = refs.map((ref) => clients.get(keyOf(ref)) ?? `session ${ref.session}`);
    return refs.length === 0 ? "" : ` ← ${[...new Set(blockers)].join(", ")}`;
  };
  const paths = names.flatMap(({ held }) => held).flatMap(({ path }) => path ?? []);
  return names.map((state) => {
    const { name, subtree, held, waiting, heldCount, waitingCount, external } = state;
    // A path lock is also listed under its ancestors, so show which path it is on.
    const modeText = ({ mode, path = name }: Party) =>
      path === name && !subtree ? mode : `${mode} on ${path}`;
    const heldRow = (party: Party, ...more: (string | undefined)[]) => {
      return [
        stateText(party, "held"),
        modeText(party),
        ownerText(party),
        joined(holdText(party, nowMs), ...more, party.reason),
      ];
    };
    const rows = [
      ...held.map((party) => {
        const conversion = party.convertingTo && `wants ${party.convertingTo}${refsText(party.blockedBy)}`;
        return heldRow(party, conversion);
      }),
      ...moreRow(heldCount - held.length),
      ...(external === null ? [] : [["held", external, "another process"]]),
      ...waiting.map((party) => {
        const isExternal = party.blockedBy.length === 0 && external !== null;
        const wait = `${party.kind === "leader" ? "standby " : ""}for ${age(nowMs - party.since)}`;
        const blockers = isExternal ? " ← another process" : refsText(party.blockedBy);
        const text = joined(wait + blockers, party.reason);
        return [ordinal(party.position), modeText(party), ownerText(party), text];
      }),
      ...moreRow(waitingCount - waiting.length),
    ];
    const lines = layOut([0, 1, 2, 3].map((column) => rows.map((row) => row[column] ?? "")));
    const title = subtree ? `path locks on ${name} and below` : limitLine(state, nowMs).trimEnd() || name;
    const isCovered = paths.some((path) => path.startsWith(`${name}/`) || name.startsWith(`${path}/`));
    const text = lines || (isCovered ? "not held itself, but a path above or below it is" : "free");
    return `${title}\n${text.replaceAll(/^/gm, "  ").trimEnd()}\n`;
  }).join("\n");
}

/** Identifies a request. A space is a safe separator because session ids never contain one. */
export function keyOf({ session, request }: PartyRef): string {
  return `${session} ${request}`;
}

/** A request or conversion that waits for `name`. */
interface Wait {
  readonly name: string;
  readonly party: ExplainedHolder;
}

/** Describes a cycle of waits in an explanation. Empty if there is none. */
export function cycleText(names: readonly ExplainedName[]): string {
  const cycle = findCycle(names);
  return cycle ? describeCycle(cycle) : "";
}

/** Describes a cycle in which each wait is blocked by the client of the next. */
export function describeCycle(cycle: readonly Wait[]): string {
  const lines = cycle.map(({ name, party }, index) => {
    return `  ${ownerText(party)} waits for ${name} ← ${
      ownerText(cycle[(index + 1) % cycle.length]!.party)
    }\n`;
  });
  return `\nCycle: a deadlock, unless one of these clients releases a lock or stops waiting\n${
    lines.join("")
  }`;
}

/**
 * Like the server's explanation, this assumes that a holder waits for the requests that are nested in its
 * lock, and for those of its owner or session.
 */
function findCycle(names: readonly ExplainedName[]): readonly Wait[] | undefined {
  const waits = names.flatMap(({ name, held, waiting }) => {
    return [...held, ...waiting].flatMap((party): Wait[] => party.blockedBy ? [{ name, party }] : []);
  });
  const holders = new Map(names.flatMap(({ held }) => held).map((party) => [keyOf(party), party]));
  const waitsOf = (blocker: PartyRef) => {
    const holder = holders.get(keyOf(blocker));
    const nested = holder?.nested?.map(keyOf) ?? [];
    return waits.filter(({ party }) => {
      if (nested.includes(keyOf(party))) return true;
      return party.session === blocker.session &&
        (holder ? party.owner === holder.owner : party.request === blocker.request);
    });
  };
  const visited = new Set<Wait>();
  const visit = (next: readonly Wait[], trail: readonly Wait[]): readonly Wait[] | undefined => {
    for (const wait of next) {
      if (trail.includes(wait)) return trail.slice(trail.indexOf(wait));
      if (visited.has(wait)) continue;
      visited.add(wait);
      const cycle = visit(wait.party.blockedBy!.flatMap(waitsOf), [...trail, wait]);
      if (cycle) return cycle;
    }
    return undefined;
  };
  return visit(waits, []);
}

function joined(...parts: readonly (string | undefined)[]): string {
  return parts.filter((part) => part).join("  ");
}

function moreRow(count: number): string[][] {
  return count > 0 ? [["", "", `and ${count} more`]] : [];
}

function holdText(party: Party, nowMs: number): string {
  const parts = [`${party.kind ? `${party.kind} ` : ""}since ${age(nowMs - party.since)}`];
  if (party.usedAt !== undefined) parts.push(`last used ${age(nowMs - party.usedAt)} ago`);
  if (party.creator) parts.push(`created by ${clientText(party.creator)}`);
  if (party.token !== undefined) parts.push(`token ${party.token}`);
  if (party.slot !== undefined) parts.push(`slot ${party.slot}`);
  if (party.detachedUntil !== undefined) parts.push(`ends ${endText(party, nowMs)}`);
  else if (party.expires !== undefined) parts.push(`expires ${endText(party, nowMs)}`);
  if (isKept(party, nowMs)) parts.push(`kept for ${age(party.keptUntil - nowMs)}`);
  return parts.join(", ");
}

/** Formats the time until a lock or a pending request expires. Empty if it has no expiry. */
function endText({ expires = Infinity, detachedUntil = Infinity }: Party, nowMs: number): string {
  const endsMs = Math.min(expires, detachedUntil);
  if (endsMs === Infinity) return "";
  return `in ${age(endsMs - nowMs)}${detachedUntil === Infinity ? "" : ", not connected"}`;
}

function isKept(party: Party, nowMs: number): party is Party & { readonly keptUntil: number } {
  return (party.keptUntil ?? 0) > nowMs;
}

function ordinal(position: number): string {
  const lastTwo = position % 100;
  const ending = lastTwo > 10 && lastTwo < 14 ? "th" : ["th", "st", "nd", "rd"][position % 10] ?? "th";
  return `${position}${ending}`;
}

/**
 * Describes a lock's holder as a sentence fragment, such as `held by billing-1@app3[4711] for 3m12s
 * (rebill)`. Falls back to the first waiter if there is no holder, and prefers a limit that lowers the size.
 * `nowMs` is the daemon's current Unix time.
 */
export function holderText(report: NameReport, nowMs: number = Date.now()): string {
  if (isLimited(report)) {
    return `${limitText(report.limit, report.limitedBy)}, with ${report.heldCount} in use`;
  }
  const { held, heldCount, waiting, external, paths } = report;
  const [holder = paths?.[0]] = held;
  if (holder === undefined && external !== null) return "held by another process";
  const party = holder ?? waiting[0];
  if (party === undefined) return "free";
  const { client, session, since, reason } = party;
  const who = clientText(client, `session ${session}`);
  return [
    holder === undefined ? `behind ${who}, which has waited` : `held by ${who}`,
    ` for ${age(nowMs - since)}`,
    reason === undefined ? "" : ` (${reason})`,
    party.detachedUntil === undefined ? "" : `, ends ${endText(party, nowMs)}`,
    isKept(party, nowMs) ? `, kept for another ${age(party.keptUntil - nowMs)}` : "",
    heldCount > 1 ? ` and ${heldCount - 1} more` : "",
  ].join("");
}

/** Whether an operator's limit is below the size that a semaphore's clients request. */
export function isLimited<S extends NameState>(state: S): state is S & { readonly limit: number } {
  return (state.limit ?? Infinity) < (state.slots ?? 0);
}

function ownerText({ client, session, owner }: Party): string {
  const name = clientText(client, `session ${session}`);
  return owner === undefined ? name : `${name}/${owner}`;
}

/** Formats lock names for a message: `"a", "b"`. */
export function quoteNames(names: readonly string[]): string {
  return names.map((name) => `"${name}"`).join(", ");
}

/** Returns the error's message, with a hint if the server is unreachable. */
export function describe({ code, message }: LockError): string {
  const hint = "Check that the server is running, or pass a different address with --server.";
  return code === "UNREACHABLE" ? `${message}\ndistrilock: ${hint}` : message;
}

/**
 * Formats a duration using its two most significant units.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(age(192_000), "3m12s");
 * equal(age(90_000_000), "1d1h");
 * equal(age(3_605_000), "1h");
 * equal(age(-5), "0s");
 * ```
 */
export function age(ms: number): string {
  let rest = Math.max(0, Math.round(ms / 1_000)) * 1_000;
  const counts = (["d", "h", "m", "s"] as const).map((unit) => {
    const count = Math.floor(rest / MS_BY_UNIT[unit]);
    rest -= count * MS_BY_UNIT[unit];
    return { count, text: count === 0 ? "" : `${count}${unit}` };
  });
  const first = counts.findIndex(({ count }) => count > 0);
  return first < 0 ? "0s" : counts.slice(first, first + 2).map(({ text }) => text).join("");
}
