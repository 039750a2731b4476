/**
 * Prints the output of commands: data to the standard output, messages for people to the standard error
 * output.
 *
 * @module
 */
import { write as fsWrite } from "node:fs";
import { isatty } from "node:tty";
import { promisify } from "node:util";
import { isSettledFirst } from "../connection.ts";
import type { LockError } from "../errors.ts";
import { MS_BY_UNIT } from "../protocol/duration.ts";
import type { ExplainedName, NameReport, NameState, Party, PartyRef } from "../protocol/messages.ts";
import { clientText } from "../protocol/text.ts";
import { type OptionSpec, UsageError, type Words } from "./command.ts";

/**
 * The process, from the global object. An import of `node:process` has Node open the standard streams, which
 * makes their pipes non-blocking also for other programs: these then fail to write to them.
 */
export const process: NodeJS.Process = globalThis.process;

/** How long a command waits until people are told, in milliseconds: the reader may stand still. */
const TOLD_MS = 1_000;
/** A pipe takes so many bytes as a whole, or not at all (PIPE_BUF of pipe(7) on Linux). */
const PIPE_BUF = 4_096;
/** Time until the next try to write to a full pipe that does not block, in milliseconds. */
const FULL_MS = 20;

/** Resolves when all messages for people are written. */
let told: Promise<void> = Promise.resolve();

/**
 * Prints a message for people, on a line that begins with the program's name. The lock and its command never
 * wait for that, as the reader may stand still (Ctrl-S, `less`). They also go on where it cannot be written,
 * as on a full disk.
 */
export function tell(text: string): void {
  told = told.then(() => write(2, `distrilock: ${text}\n`)).catch(() => {});
}

/** Waits until all messages for people are written, with a time limit. */
export async function allTold(): Promise<void> {
  await isSettledFirst(told, AbortSignal.timeout(TOLD_MS));
}

/**
 * Prints data. Resolves to true when it is written, to false when its reader has ended (as in `distrilock ls
 * | head`).
 *
 * @throws {UsageError} when it cannot be written, as on a full disk.
 */
export async function printData(text: string): Promise<boolean> {
  // Both outputs may be the same terminal.
  await allTold();
  try {
    await write(1, text);
    return true;
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    if (code === "EPIPE") return false;
    throw new UsageError(`Cannot write to the standard output: ${code ?? message}`, { cause: error });
  }
}

/** Writes to the standard output (1) or the standard error output (2), without blocking this process. */
async function write(to: 1 | 2, text: string): Promise<void> {
  for (let bytes = new TextEncoder().encode(text); bytes.length > 0;) {
    try {
      bytes = bytes.subarray(await writeSome(to, bytes));
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EAGAIN") throw error;
      await new Promise((resolve) => setTimeout(resolve, FULL_MS));
    }
  }
}

/** Writes the first bytes, and resolves to their number. */
async function writeSome(to: 1 | 2, bytes: Uint8Array): Promise<number> {
  // Deno does not tell how much it has written when it fails: a full pipe takes all of a piece, or nothing.
  const piece = bytes.subarray(0, PIPE_BUF);
  // On Deno, the functions of `node:fs` block the process.
  if ("Deno" in globalThis) return await (to === 1 ? Deno.stdout : Deno.stderr).write(piece);
  return (await promisify(fsWrite)(to, piece)).bytesWritten;
}

export interface TableLook {
  /** Now by the clock of the daemon, in milliseconds since 1970: times are shown as ages. */
  readonly nowMs: number;
  /** Shows all columns, in full. */
  readonly isWide: boolean;
  /** Characters per line. */
  readonly width: number;
}

export const OUTPUT_OPTION: OptionSpec = {
  name: "output",
  short: "o",
  value: "FORM",
  choices: ["table", "wide", "json", "jsonl"],
  help: "table for people, wide with all columns, json for one document, jsonl for one a line (table)",
};

/** Prints the result of a command, as formatted by {@link resultText}. */
export async function printResult(
  words: Words,
  found: unknown,
  text: (look: TableLook) => string = () => "",
  nowMs?: number,
): Promise<void> {
  await printData(resultText(words, found, text, nowMs));
}

/**
 * Formats the result of a command as `-o` requires; `text` makes the form for people. An array is one
 * document in `json`, and one document per item in `jsonl`. `nowMs` is now by the clock of the daemon.
 */
export function resultText(
  words: Words,
  found: unknown,
  text: (look: TableLook) => string,
  nowMs: number = Date.now(),
): string {
  const form = words.text("output");
  if (form === "json") return `${JSON.stringify(found, null, 2)}\n`;
  if (form === "jsonl") {
    const documents = Array.isArray(found) ? found : [found];
    return documents.map((document) => `${JSON.stringify(document)}\n`).join("");
  }
  const isWide = form === "wide";
  // Output to another program is not truncated, nor that to a terminal that does not know its width: 0.
  const width = isWide || !isatty(1) ? Infinity : process.stdout.columns || Infinity;
  return text({ nowMs, isWide, width });
}

const PARTY_HEADINGS = [
  "NAME",
  "STATE",
  "MODE",
  "SLOT",
  "FOR",
  "TOKEN",
  "ENDS",
  "KEPT",
  "CLIENT",
  "DAEMON",
  "OWNER",
  "LABELS",
  "REASON",
] as const;

type PartyRow = { readonly [H in typeof PARTY_HEADINGS[number]]?: string | undefined };

/**
 * Formats names as a table with a row for each holder and waiter; empty when there are none. Tokens, which
 * `break` needs, are shown for a single name, and in a wide table.
 */
export function partyTable(states: readonly (NameState | NameReport)[], look: TableLook): string {
  const { nowMs, isWide } = look;
  const partyRow = (NAME: string, STATE: string, party: Party): PartyRow => ({
    NAME,
    STATE,
    MODE: party.convertingTo === undefined ? party.mode : `${party.mode}→${party.convertingTo}`,
    SLOT: party.slot?.toString(),
    FOR: age(nowMs - party.since),
    TOKEN: isWide || states.length === 1 ? party.token?.toString() : "",
    ENDS: isWide || party.detachedUntil !== undefined ? endText(party, nowMs) : "",
    KEPT: isKept(party, nowMs) ? `for ${age(party.keptUntil - nowMs)}` : "",
    CLIENT: clientText(party.client, party.session),
    DAEMON: party.daemon,
    REASON: party.reason,
    ...(isWide && {
      OWNER: party.owner,
      LABELS: Object.entries(party.labels ?? {}).map(([label, value]) => `${label}=${value}`).join(","),
    }),
  });
  const moreRow = (NAME: string, STATE: string, count: number): PartyRow[] =>
    count > 0 ? [{ NAME, STATE, CLIENT: `and ${count} more` }] : [];
  const rows = states.flatMap((state) => {
    const { name, held, waiting, heldCount, waitingCount } = state;
    const { outside = null, outsideHolder, paths = [] } = "outside" in state ? state : {};
    return [
      ...held.map((party) => partyRow(name, "held", party)),
      ...moreRow(name, "held", heldCount - held.length),
      ...(outsideHolder !== undefined
        ? [partyRow(name, "held", outsideHolder)]
        : outside !== null
        ? [{ NAME: name, STATE: "held", MODE: outside, CLIENT: "another process" }]
        : []),
      ...paths.map((party) => partyRow(party.path ?? name, "held", party)),
      ...waiting.map((party) => partyRow(name, "waiting", party)),
      ...moreRow(name, "waiting", waitingCount - waiting.length),
    ];
  });
  return table(PARTY_HEADINGS, rows, look);
}

/** Formats rows below their headings; a column without any text is left out. */
export function table<H extends string>(
  headings: readonly H[],
  rows: readonly { readonly [heading in H]?: string | undefined }[],
  { width }: TableLook,
): string {
  const columns = headings.map((heading) => [heading, ...rows.map((row) => row[heading] ?? "")]);
  return layOut(columns.filter(([_heading, ...cells]) => cells.some((cell) => cell !== "")), width);
}

/** Smallest width of the last column, which is for people, before others are truncated. */
const LAST_WIDTH_MIN = 8;

/**
 * Formats columns side by side, each as wide as its widest cell. All must have the same number of cells; the
 * result is empty when there are none. If a line has more than `widthMax` characters, the last column is
 * truncated, then the widest ones, but never a token: `break` wants a whole one.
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
  const widths = columns.map((column) => Math.max(...column.map((cell) => cell.length)));
  const shown = () => widths.reduce((sum, width) => sum + width, 2 * (widths.length - 1));
  for (let excess = shown() - widthMax; excess > 0; excess--) {
    const last = widths.length - 1;
    const others = widths.map((width, index) => columns[index]![0] === "TOKEN" ? 0 : width);
    const cut = others[last]! > LAST_WIDTH_MIN ? last : others.indexOf(Math.max(...others));
    widths[cut] = Math.max(1, widths[cut]! - 1);
  }
  const padded = columns.map((column, index) => {
    const width = widths[index]!;
    return column.map((cell) => (cell.length > width ? `${cell.slice(0, width - 1)}…` : cell).padEnd(width));
  });
  const lines = (padded[0] ?? []).map((_, line) => padded.map((column) => column[line]).join("  ").trimEnd());
  return lines.map((line) => `${line}\n`).join("");
}

/**
 * Formats the answer to an explain for people: each name with its holders and waiters. `nowMs` is now, in
 * milliseconds since 1970.
 *
 * ```text
 * invoice/42
 *   held  EX  billing-1@app3[4711]  since 3m12s, token 1805, expires in 20s  rebill
 *   1st   EX  cron@app4[12]         for 10s  ← billing-1@app3[4711]  nightly
 * ```
 */
export function explanationText(names: readonly ExplainedName[], nowMs: number): string {
  // Ids of sessions contain no space.
  const keyOf = ({ session, request }: PartyRef) => `${session} ${request}`;
  const clients = new Map(
    names.flatMap(({ held, waiting }) => [...held, ...waiting]).map((
      party,
    ) => [keyOf(party), ownerText(party)]),
  );
  const refsText = (refs: readonly PartyRef[] = []) => {
    const blockers = refs.map((ref) => clients.get(keyOf(ref)) ?? `session ${ref.session}`);
    return refs.length === 0 ? "" : ` ← ${[...new Set(blockers)].join(", ")}`;
  };
  const paths = names.flatMap(({ held, outsideHolder }) => [...held, outsideHolder])
    .flatMap((holder) => holder?.path ?? []);
  return names.map(({ name, held, waiting, heldCount, waitingCount, outside, outsideHolder }) => {
    // A path lock is listed at the directories above its path, too.
    const modeText = ({ mode, path = name }: Party) => path === name ? mode : `${mode} on ${path}`;
    const heldRow = (party: Party, ...more: (string | undefined)[]) => {
      return [
        "held",
        modeText(party),
        ownerText(party),
        joined(holdText(party, nowMs), ...more, party.reason),
      ];
    };
    const rows = [
      ...held.map((party) => {
        const wish = party.convertingTo && `wants ${party.convertingTo}${refsText(party.blockedBy)}`;
        return heldRow(party, wish);
      }),
      ...moreRow(heldCount - held.length),
      ...(outside === null ? [] : [
        outsideHolder
          ? heldRow(outsideHolder, outsideHolder.daemon && `at ${outsideHolder.daemon}`)
          : ["held", outside, "another process"],
      ]),
      ...waiting.map((party) => {
        const isOutside = party.blockedBy.length === 0 && outside !== null;
        const wait = `for ${age(nowMs - party.since)}`;
        const blockers = isOutside ? " ← another process" : refsText(party.blockedBy);
        const text = joined(wait + blockers, party.reason);
        return [ordinal(party.position), modeText(party), ownerText(party), text];
      }),
      ...moreRow(waitingCount - waiting.length),
    ];
    const lines = layOut([0, 1, 2, 3].map((column) => rows.map((row) => row[column] ?? "")));
    const title = name.endsWith("/*") ? `path locks on ${name.slice(0, -2)} and below` : name;
    const isCovered = paths.some((path) => path.startsWith(`${name}/`) || name.startsWith(`${path}/`));
    const text = lines || (isCovered ? "not held itself, but a path above or below it is" : "free");
    return `${title}\n${text.replaceAll(/^/gm, "  ").trimEnd()}\n`;
  }).join("\n");
}

function joined(...words: readonly (string | undefined)[]): string {
  return words.filter((word) => word).join("  ");
}

function moreRow(count: number): string[][] {
  return count > 0 ? [["", "", `and ${count} more`]] : [];
}

function holdText(party: Party, nowMs: number): string {
  return [
    `since ${age(nowMs - party.since)}`,
    ...(party.token === undefined ? [] : [`token ${party.token}`]),
    ...(party.slot === undefined ? [] : [`slot ${party.slot}`]),
    ...(party.detachedUntil !== undefined
      ? [`ends ${endText(party, nowMs)}`]
      : party.expires !== undefined
      ? [`expires ${endText(party, nowMs)}`]
      : []),
    ...(isKept(party, nowMs) ? [`kept for ${age(party.keptUntil - nowMs)}`] : []),
  ].join(", ");
}

/** Formats when a lock or a wait ends by itself; empty if it does not. */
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
 * Formats the holders of a name for the end of a sentence: `held by billing-1@app3[4711] for 3m12s (rebill)`;
 * without any, who is first in its queue. `nowMs` is now by the clock of the daemon, in milliseconds since
 * 1970.
 */
export function holderText(report: NameReport, nowMs: number = Date.now()): string {
  const { held, heldCount, waiting, outside, outsideHolder, paths } = report;
  const [holder = outsideHolder ?? paths?.[0]] = held;
  if (holder === undefined && outside !== null) return "held by another process";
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

function ownerText({ client, session, owner }: Party): string {
  const name = clientText(client, `session ${session}`);
  return owner === undefined ? name : `${name}/${owner}`;
}

/** Formats a refusal, with what to do where no daemon could be reached. */
export function describe({ code, message }: LockError): string {
  const hint = "is a daemon running there? --server names another one";
  return code === "UNREACHABLE" ? `${message}\ndistrilock: ${hint}` : message;
}

/**
 * Formats a duration in the greatest unit that divides it, as options take it.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(durationText(90_000), "90s");
 * equal(durationText(1_500), "1500ms");
 * ```
 */
export function durationText(ms: number): string {
  if (!Number.isInteger(ms / 1_000)) return `${Math.round(ms)}ms`;
  const unit = (["d", "h", "m"] as const).find((unit) => ms > 0 && ms % MS_BY_UNIT[unit] === 0) ?? "s";
  return `${ms / MS_BY_UNIT[unit]}${unit}`;
}

/**
 * Formats a time span in its two greatest units.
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
