/**
 * Formats benchmark results, and saves them to `docs/benchmarks.md` and the README's chart.
 *
 * @module
 */
import { execFileSync } from "node:child_process";
import { cpus } from "node:os";
import { fileURLToPath } from "node:url";

/** The result of one system on one workload. CPU times are per lock. */
export interface Row {
  readonly workload: string;
  readonly system: string;
  /** The locks per second of each round. */
  readonly rates: readonly number[];
  readonly worstMs: number;
  readonly clientMicros: number;
  readonly serverMicros: number;
  /** The database's commits per lock, or NaN if they are not counted. */
  readonly commits: number;
}

const ROOT = fileURLToPath(new URL("../../", import.meta.url));
const PAGE = `${ROOT}docs/benchmarks.md`;
const PICTURES = `${ROOT}docs/pictures`;

/** Two runs agree in two digits at best. */
export function format(value: number): string {
  return value.toLocaleString("en", { maximumSignificantDigits: 2 });
}

/** Returns the value that `fraction` of the others are below. */
export function quantile(values: readonly number[], fraction: number): number {
  return values.toSorted((a, b) => a - b)[Math.round(fraction * (values.length - 1))]!;
}

/** The median round's locks per second. */
export function perSecond({ rates }: Row): number {
  return quantile(rates, 0.5);
}

/** Formats the median of `values`, and the range of their middle half. */
export function withSpread(values: readonly number[], text: (value: number) => string = format): string {
  const [low, median, high] = [0.25, 0.5, 0.75].map((fraction) => text(quantile(values, fraction)));
  return `${median} (${low}–${high})`;
}

/** Formats a ratio, in steps of 0.05 from 1 on, and of 0.1 from 2 on. */
export function formatRatio(ratio: number): string {
  return ratio < 1 || ratio >= 2 ? ratio.toPrecision(2) : (Math.round(ratio * 20) / 20).toFixed(2);
}

/** Formats a Markdown table that is also readable in a terminal. */
export function markdownTable(head: readonly string[], rows: readonly (readonly string[])[]): string {
  const widths = head.map((_, column) => Math.max(3, ...[head, ...rows].map((row) => row[column]!.length)));
  const line = (cells: readonly string[]) =>
    `| ${
      cells.map((cell, column) => column < 2 ? cell.padEnd(widths[column]!) : cell.padStart(widths[column]!))
        .join(" | ")
    } |`;
  const rule = widths.map((width, column) => column < 2 ? "-".repeat(width) : `${"-".repeat(width - 1)}:`);
  return [line(head), line(rule), ...rows.map(line)].join("\n");
}

/**
 * Formats rows, of which the first of each workload is ours, as one line per workload. Ratios compare our
 * rounds with the neighbouring rounds of a peer. The costs are ours, and then those of the fastest peer.
 */
export function comparisonTable(rows: readonly Row[]): string {
  const hasCommits = rows.some(({ commits }) => !Number.isNaN(commits));
  const peerNames = [...new Set(rows.map(({ system }) => system))].slice(1);
  const cells = [...Map.groupBy(rows, ({ workload }) => workload).values()].map((group) => {
    const [ours, ...peers] = group as [Row, ...Row[]];
    const [fastest] = peers.toSorted((one, other) => perSecond(other) - perSecond(one));
    const both = (text: (row: Row) => string) => `${text(ours)} / ${text(fastest!)}`;
    const ratioTo = (name: string) => {
      const peer = peers.find(({ system }) => system === name);
      return peer ? withSpread(ratios(ours, peer), formatRatio) : "";
    };
    return [
      ours.workload,
      format(perSecond(ours)),
      ...peerNames.map(ratioTo),
      ...hasCommits ? [ours.commits.toFixed(2)] : [],
      both(({ worstMs }) => format(worstMs)),
      both(({ clientMicros, serverMicros }) => `${format(clientMicros)}+${format(serverMicros)}`),
    ];
  });
  const costs = [...hasCommits ? ["Commits"] : [], "Worst wait, ms", "CPU, µs"];
  return markdownTable(["Workload", "Locks/s", ...peerNames.map((name) => `÷ ${name}`), ...costs], cells);
}

/** Returns the ratio of two systems' rates in each round. */
export function ratios(ours: Row, peer: Row): number[] {
  return ours.rates.map((rate, round) => rate / peer.rates[round]!);
}

/** Replaces one section's table on the benchmark page, and the sentence that describes the latest run. */
export async function saveSection(name: string, table: string, roundMs: number): Promise<void> {
  await replaceSection(PAGE, `bench ${name}`, table);
  await replaceSection(PAGE, "bench run", `${describeRun()} Rounds of ${roundMs} ms.`);
}

/** Returns a sentence with the commit, the date and the machine. */
export function describeRun(): string {
  const isDirty = run("git", "status", "--porcelain", "--", "agents", "client", "ffi", "server") !== "";
  const facts = [
    `Commit ${run("git", "rev-parse", "--short", "HEAD")}${isDirty ? " with local changes" : ""}`,
    new Date().toISOString().slice(0, 10),
    `${cpus().length} × ${cpus()[0]?.model}`,
    `Node ${run("node", "--version").slice(1)}`,
    `Deno ${Deno.version.deno}`,
  ];
  return `${facts.join(", ")}.`;
}

/** Replaces what a page has between the comments `marker` and `end`. */
export async function replaceSection(path: string, marker: string, text: string): Promise<void> {
  const page = await Deno.readTextFile(path);
  const section = new RegExp(`(?<=<!-- ${marker} -->)[^]*?(?=<!-- end -->)`);
  if (!section.test(page)) throw new Error(`${path} has no marker "${marker}".`);
  await save(path, page.replace(section, `\n\n${text}\n\n`));
}

const [LABEL_WIDTH, PANEL_WIDTH, BAR_WIDTH, PANEL_HEIGHT, ROW_HEIGHT] = [140, 275, 200, 180, 21];
const STYLE = "text{font-family:system-ui,sans-serif;font-size:14px;fill:#1f2328}.page{fill:#fff}" +
  "@media(prefers-color-scheme:dark){text{fill:#e6edf3}.page{fill:#0d1117}}";

/**
 * Draws the throughput of every workload, the worst wait under contention, and the CPU cost of new names.
 * Under contention, the CPU cost of the polling libraries would depend on the retry delay that we chose.
 */
export async function saveChart(rows: readonly Row[]): Promise<void> {
  const groups = [...Map.groupBy(rows, ({ workload }) => workload).values()];
  const [newNames, contended] = [groups[1]!, groups.at(-1)!];
  const panels = [
    ...groups.map((group) => drawPanel(group, "Locks/s (higher is better)", perSecond)),
    drawPanel(contended, "Worst wait, ms (lower is better)", (row) => row.worstMs),
    drawPanel(newNames, "CPU per lock, µs (lower is better)", (row) => row.clientMicros + row.serverMicros),
  ];
  const labels = contended.map(({ system }, index) =>
    `<text x="-10" y="${66 + index * ROW_HEIGHT}" text-anchor="end">${system}</text>`
  ).join("\n");
  await save(`${PICTURES}/speed.svg`, layOut(panels, labels, 2));
  await save(`${PICTURES}/speed-phone.svg`, layOut(panels, labels, 1));
}

/** Returns an SVG document with the panels in columns, and the labels beside each row. */
function layOut(panels: readonly string[], labels: string, columns: number): string {
  const placed = panels.map((panel, index) => {
    const [x, y] = [LABEL_WIDTH + index % columns * PANEL_WIDTH, Math.floor(index / columns) * PANEL_HEIGHT];
    return `<g transform="translate(${x} ${y})">\n${index % columns === 0 ? labels : ""}\n${panel}\n</g>`;
  });
  const [width, height] = [LABEL_WIDTH + columns * PANEL_WIDTH, panels.length / columns * PANEL_HEIGHT];
  return `<svg xmlns="http://www.w3.org/2000/svg" width="${width}" viewBox="0 0 ${width} ${height}" role="img">
<title>Lock performance in a Node application</title><style>${STYLE}</style>
<rect class="page" width="100%" height="100%"/>
${placed.join("\n")}
</svg>`;
}

function drawPanel(rows: readonly Row[], unit: string, valueOf: (row: Row) => number): string {
  const bars = rows.map((row, index) => {
    const width = Math.ceil(BAR_WIDTH * valueOf(row) / Math.max(...rows.map(valueOf)));
    const y = 54 + index * ROW_HEIGHT;
    const colour = row.system.startsWith("distrilock") ? "#2f81f7" : "#8a8f98";
    return `<rect y="${y}" width="${width}" height="15" rx="2" fill="${colour}"/>
<text x="${width + 6}" y="${y + 12}">${format(valueOf(row))}</text>`;
  });
  return `<text y="26" font-weight="600">${rows[0]!.workload}</text>
<text y="43" opacity="0.7">${unit}</text>
${bars.join("\n")}`;
}

async function save(path: string, text: string): Promise<void> {
  await Deno.writeTextFile(path, text);
  run(Deno.execPath(), "fmt", "--quiet", path);
}

function run(program: string, ...args: string[]): string {
  return execFileSync(program, args, { cwd: ROOT, encoding: "utf8" }).trim();
}
