/**
 * Saves benchmark results to `docs/benchmarks.md`, the chart and the history file.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import type { FigureName, Table } from "./cases.ts";

/** One line of a table. */
export interface Measured {
  /** Title of the case. */
  readonly test: string;
  readonly figure: FigureName;
  /** By the title of the server. */
  readonly values: Readonly<Record<string, number | undefined>>;
  readonly cells: readonly string[];
}

/** A table that was measured. */
export interface MeasuredTable {
  readonly table: Table;
  /** In Markdown. */
  readonly text: string;
  readonly measured: readonly Measured[];
}

const PAGE = new URL("../../docs/benchmarks.md", import.meta.url);
const PICTURE = new URL("../../docs/pictures/speed.svg", import.meta.url);
const HISTORY = new URL("history.jsonl", import.meta.url);

/** Updates the document, chart and history. Tables that were not measured are left unchanged. */
export async function saveResults(results: readonly MeasuredTable[], commit: string): Promise<void> {
  const [date, machine] = [new Date().toISOString().slice(0, 10), describeMachine()];
  let page = Deno.readTextFileSync(PAGE);
  for (const { table, text } of results) {
    const [begin, end] = [`<!-- bench ${table.id} -->`, "<!-- end -->"];
    const [start, stop] = [page.indexOf(begin), page.indexOf(end, page.indexOf(begin))];
    if (start < 0 || stop < 0) throw new Error(`Cannot write the table: ${PAGE} has no ${begin}`);
    const caption = `${commit}, ${date}, ${machine}`;
    page = `${page.slice(0, start)}${begin}\n\n${text}\n\n${caption}\n\n${page.slice(stop)}`;
  }
  Deno.writeTextFileSync(PAGE, page);
  const figures = Object.fromEntries(
    results.flatMap(({ table, measured }) =>
      measured.map(({ test, figure, values }) => [`${table.id}: ${test}: ${figure}`, rounded(values)])
    ),
  );
  const line = JSON.stringify({ commit, date, machine, figures });
  Deno.writeTextFileSync(HISTORY, `${line}\n`, { append: true });
  const connections = results.find(({ table }) => table.id === "connections");
  if (connections) Deno.writeTextFileSync(PICTURE, draw(connections.measured));
  const args = ["fmt", "--quiet", fileURLToPath(PAGE), fileURLToPath(PICTURE)];
  await new Deno.Command(Deno.execPath(), { args }).spawn().status;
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

function rounded(values: Measured["values"]): Record<string, number | undefined> {
  const entries = Object.entries(values);
  return Object.fromEntries(entries.map(([name, value]) => [name, value && Number(value.toPrecision(4))]));
}

function describeMachine(): string {
  const [, model = Deno.build.arch] = /^model name\s*: (.+)$/m.exec(Deno.readTextFileSync("/proc/cpuinfo")) ??
    [];
  return `${navigator.hardwareConcurrency} × ${model}, Linux ${Deno.osRelease()}, Deno ${Deno.version.deno}`;
}

const [WIDTH, HEIGHT, TOP, BOTTOM, LEFT, GAP] = [820, 300, 64, 40, 56, 64];
const PANEL_WIDTH = (WIDTH - LEFT - 2 * GAP) / 2 + GAP / 2 - 16;
/** A colour-blind-safe palette for light and dark backgrounds. */
const COLOURS = ["#2f81f7", "#d9730d", "#8a8f98"];
const STYLE = "svg{background:#fff}text{font:12px system-ui,sans-serif;fill:#1f2328}.grid{stroke:#d1d9e0}" +
  "@media(prefers-color-scheme:dark){svg{background:#0d1117}text{fill:#e6edf3}.grid{stroke:#30363d}}";

/** Plots pairs per second and p99 latency against connection count. */
function draw(measured: readonly Measured[]): string {
  const servers = Object.keys(measured[0]?.values ?? {});
  const legend = servers.map((server, index) =>
    `<path d="M${LEFT + index * 120} 16h20" stroke="${COLOURS[index]}" stroke-width="3"/>` +
    `<text x="${LEFT + index * 120 + 26}" y="20">${server.replaceAll("`", "")}</text>`
  );
  const panels = ([
    ["pairsPerSecond", "pairs a second, in thousands", 1_000],
    ["p99Ms", "99 of 100 locks come within, in ms", 1],
  ] as const).map(([figure, title, unit], panel) => {
    const left = LEFT + panel * (PANEL_WIDTH + GAP);
    return drawPanel(measured.filter((line) => line.figure === figure), { title, unit, left, servers });
  });
  return `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 ${WIDTH} ${HEIGHT}" role="img">
<title>Speed over connections</title><style>${STYLE}</style>
${[...legend, ...panels].join("\n")}
</svg>
`;
}

function drawPanel(
  lines: readonly Measured[],
  { title, unit, left, servers }: {
    readonly title: string;
    readonly unit: number;
    readonly left: number;
    readonly servers: readonly string[];
  },
): string {
  const values = lines.flatMap((line) => Object.values(line.values)).map((value) => (value ?? 0) / unit);
  const most = Math.max(...values);
  const step = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000].find((size) => size * 5 >= most) ?? most / 5;
  const top = Math.ceil(most / step) * step;
  const x = (index: number) => Math.round(left + index * PANEL_WIDTH / Math.max(1, lines.length - 1));
  const y = (value: number) => Math.round(HEIGHT - BOTTOM - value / top * (HEIGHT - BOTTOM - TOP));
  const grid = Array.from({ length: Math.round(top / step) + 1 }, (_, index) => index * step).map((value) =>
    `<path class="grid" d="M${left} ${y(value)}h${Math.round(PANEL_WIDTH)}"/>` +
    `<text x="${left - 8}" y="${y(value) + 4}" text-anchor="end">${value}</text>`
  );
  const labels = lines.map(({ test }, index) =>
    `<text x="${x(index)}" y="${HEIGHT - BOTTOM + 18}" text-anchor="middle">${test}</text>`
  );
  const curves = servers.map((server, index) => {
    const points = lines.flatMap(({ values }, at) =>
      values[server] === undefined ? [] : [`${x(at)},${y(values[server] / unit)}`]
    );
    return `<polyline points="${points.join(" ")}" fill="none" stroke="${
      COLOURS[index]
    }" stroke-width="2.5"/>`;
  });
  const middle = Math.round(left + PANEL_WIDTH / 2);
  return `<text x="${left}" y="${TOP - 18}" font-weight="600">${title}</text>` +
    `<text x="${middle}" y="${HEIGHT - 6}" text-anchor="middle">connections</text>` +
    [...grid, ...labels, ...curves].join("\n");
}
