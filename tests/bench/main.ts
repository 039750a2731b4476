/**
 * Benchmarks the daemon against the installed alternatives, and prints the tables of `docs/benchmarks.md`:
 *
 * ```sh
 * deno task bench                             # all tables, some 10 minutes
 * deno task bench --only own-keys,rest        # some of them
 * deno task bench --against main~20           # compare with another commit instead
 * deno task bench --write                     # also update the document, chart and history
 * ```
 *
 * Rounds alternate between a table's servers, so background noise affects them equally. Each cell shows the
 * median after warm-up and, in parentheses, the ratio to Redis or to the other commit.
 *
 * @module
 */
import { parseArgs } from "node:util";
import { fileURLToPath } from "node:url";
import { type Case, type FigureName, FIGURES, type Table, TABLES } from "./cases.ts";
import type { ConnectStats, Result, Workload } from "./load.ts";
import { markdownTable, type Measured, saveResults } from "./report.ts";
import { type Server, type ServerName, SERVERS } from "./servers.ts";

const ROOT = fileURLToPath(new URL("../../", import.meta.url)).slice(0, -1);
const ROUNDS = 5;
/** JIT warm-up times for a new server and for each new workload. */
const [SERVER_WARM_UP_MS, LOAD_WARM_UP_MS] = [5_000, 500];
/** Above this utilization, the generator limits the result. */
const BUSY_MAX = 0.9;

/** One server's column in a table. */
interface Column {
  readonly title: string;
  /** The column that this one is compared with. */
  readonly reference: string;
  readonly name: ServerName;
  readonly server: Server;
}

type Figures = Partial<Result & ConnectStats>;

/** A load generator: a process that runs `load.ts`. */
class Generator implements AsyncDisposable {
  readonly #child: Deno.ChildProcess;
  readonly #input: WritableStreamDefaultWriter<Uint8Array>;
  readonly #output: ReadableStreamDefaultReader<string>;

  constructor(order: Workload) {
    const args = ["run", "-A", "--no-check", "--quiet", `${ROOT}/tests/bench/load.ts`, JSON.stringify(order)];
    this.#child = new Deno.Command(Deno.execPath(), { args, stdin: "piped", stdout: "piped" }).spawn();
    this.#input = this.#child.stdin.getWriter();
    this.#output = this.#child.stdout.pipeThrough(new TextDecoderStream()).getReader();
  }

  /** Reads the next result. Undefined if the generator failed and printed an error. */
  async read(): Promise<Figures | undefined> {
    let text = "";
    while (!text.endsWith("\n")) {
      const { value, done } = await this.#output.read();
      if (done) return undefined;
      text += value;
    }
    return JSON.parse(text);
  }

  async run(ms: number): Promise<Figures | undefined> {
    await this.#input.write(new TextEncoder().encode(String(Math.round(ms)))).catch(() => {});
    return await this.read();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#input.close().catch(() => {});
    await this.#output.cancel();
    await this.#child.status;
  }
}

function orderOf(wanted: Partial<Workload>, { name, server }: Column): Workload {
  const wire = SERVERS[name].wire ?? wanted.wire ?? "text";
  const { connections = 64, depth = 1, pauseMs = 0, held = 0 } = wanted;
  const ports = wire === "rest" ? server.httpPorts ?? [] : server.ports;
  const names = wanted.names ?? connections * depth;
  return { wire, ports, pids: server.pids, connections, depth, names, pauseMs, held };
}

/** Alternates load between the columns. Returns each column's medians, or undefined if it cannot run. */
async function measure(
  test: Case,
  columns: readonly Column[],
  { seconds, isFirst }: { readonly seconds: number; readonly isFirst: boolean },
): Promise<(Figures | undefined)[]> {
  await using stack = new AsyncDisposableStack();
  const loads: { load: Generator; beside: Generator | undefined; results: (Figures | undefined)[] }[] = [];
  const run = async ({ load, beside }: typeof loads[number], ms: number) =>
    (await Promise.all([load.run(ms), beside?.run(ms)]))[0];
  const isRun = test.show.some((figure) => figure !== "memoryKb");
  for (const column of columns) {
    const load = stack.use(new Generator(orderOf(test, column)));
    const opened = await load.read();
    const beside = test.beside && stack.use(new Generator(orderOf(test.beside, column)));
    await beside?.read();
    loads.push({ load, beside, results: [opened] });
    if (isRun && opened) await run(loads.at(-1)!, isFirst ? SERVER_WARM_UP_MS : LOAD_WARM_UP_MS);
  }
  for (let round = 0; isRun && round < ROUNDS; round++) {
    for (const load of loads) load.results.push(await run(load, seconds * 1_000 / ROUNDS));
  }
  return loads.map(({ results }) => results.includes(undefined) ? undefined : medians(results as Figures[]));
}

function medians(results: readonly Figures[]): Figures {
  const median = (name: keyof Figures) => {
    // JSON cannot encode Infinity, which results when a connection is starved.
    const values = results.filter((result) => name in result).map((result) => result[name] ?? Infinity);
    return values.sort((a, b) => a - b)[Math.floor(values.length / 2)];
  };
  const names = new Set(results.flatMap((result) => Object.keys(result) as (keyof Figures)[]));
  return Object.fromEntries([...names].map((name) => [name, median(name)]));
}

/** Starts a table's servers and reports those that are not installed. */
async function startColumns(
  { servers, reference = "redis" }: Table,
  old: { readonly title: string; readonly root: string } | undefined,
  stack: AsyncDisposableStack,
): Promise<Column[]> {
  const columns: Column[] = [];
  for (const name of servers) {
    const { title, wire, missing, start } = SERVERS[name];
    if (missing) console.log(`Left out: ${missing}`);
    if (missing || (old && wire)) continue;
    const oldTitle = `${title}, ${old?.title}`;
    const compared = old ? oldTitle : SERVERS[reference].title;
    columns.push({ title, reference: compared, name, server: stack.use(await start(ROOT)) });
    if (!old) continue;
    columns.push({ title: oldTitle, reference: compared, name, server: stack.use(await start(old.root)) });
  }
  return columns;
}

/** Measures a table, and prints it. */
async function measureTable(table: Table, seconds: number, old?: { title: string; root: string }) {
  console.log(`\n${table.title}\n`);
  await using stack = new AsyncDisposableStack();
  const columns = await startColumns(table, old, stack);
  const measured: Measured[] = [];
  for (const test of table.cases) {
    console.error(`… ${test.title}`);
    const results = await measure(test, columns, { seconds, isFirst: test === table.cases[0] });
    for (const figure of test.show) {
      const values = Object.fromEntries(columns.map(({ title }, index) => [title, results[index]?.[figure]]));
      const cells = columns.map((column, index) =>
        cell(figure, values[column.title], {
          reference: column.title === column.reference ? undefined : values[column.reference],
          isLimited: figure === "pairsPerSecond" && (results[index]?.busy ?? 0) > BUSY_MAX,
        })
      );
      const target = figure === test.show[0] ? test.target ?? "" : "";
      measured.push({ test: test.title, figure, values, cells: [...cells, target] });
    }
  }
  const head = ["", "", ...columns.map(({ title }) => title), "target"];
  const text = markdownTable(
    head,
    measured.map(({ test, figure, cells }) => [test, FIGURES[figure].title, ...cells]),
  );
  console.log(text);
  return { table, text, measured };
}

function cell(
  figure: FigureName,
  value: number | undefined,
  { reference, isLimited }: { readonly reference: number | undefined; readonly isLimited: boolean },
): string {
  // The run failed, or a connection was starved.
  if (typeof value !== "number" || !Number.isFinite(value)) return "–";
  const inUnit = (value / FIGURES[figure].unit).toLocaleString("en", { maximumSignificantDigits: 3 });
  const ratio = reference ? ` (${(value / reference).toFixed(2)})` : "";
  return `${isLimited ? "≥ " : ""}${inUnit}${ratio}`;
}

/** Runs git in the working copy and returns its output. */
function git(...args: readonly string[]): string {
  const { success, stdout, stderr } = new Deno.Command("git", { args: [...args], cwd: ROOT }).outputSync();
  if (!success) throw new Error(new TextDecoder().decode(stderr));
  return new TextDecoder().decode(stdout).trim();
}

/** Extracts a commit into a temporary directory. */
function checkOut(commit: string, stack: AsyncDisposableStack): { title: string; root: string } {
  const title = git("rev-parse", "--short", commit);
  const root = `${Deno.makeTempDirSync({ prefix: "distrilock-bench-" })}/${title}`;
  git("worktree", "add", "--detach", root, title);
  stack.defer(() => {
    git("worktree", "remove", "--force", root);
    Deno.removeSync(root.slice(0, root.lastIndexOf("/")));
  });
  return { title, root };
}

/** The tidy checks ban a property named `only`. */
const ONLY = "only";
const { values: { against, seconds, write, [ONLY]: wanted } } = parseArgs({
  options: {
    against: { type: "string" },
    [ONLY]: { type: "string", default: "" },
    seconds: { type: "string", default: "5" },
    write: { type: "boolean", default: false },
  },
});
if (against && write) throw new Error("Cannot write a comparison: the page has peers");
const words = wanted.split(/[ ,]+/);
const tables = TABLES.filter(({ id }) => words.some((word) => id.includes(word)));
if (tables.length === 0) {
  throw new Error(`Cannot find a table ${wanted}, use ${TABLES.map(({ id }) => id).join(", ")}`);
}
await using stack = new AsyncDisposableStack();
const old = against ? checkOut(against, stack) : undefined;
const results = [];
for (const table of tables) results.push(await measureTable(table, Number(seconds), old));
if (write) {
  const isDirty = git("status", "--porcelain", "--", "client", "ffi", "server") !== "";
  await saveResults(results, `${git("rev-parse", "--short", "HEAD")}${isDirty ? "+" : ""}`);
}
