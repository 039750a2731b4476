/**
 * The test runner: `deno run -A tests/run.ts [--short | --smoke | --since=COMMIT] [--store=NAME]… [PATH…]`.
 *
 * - By default, runs every test except those of NFS, Kubernetes and heavy load, which need the machine.
 * - `--short` samples the exhaustive sweeps (`support/short_run.ts`) and leaves out the end-to-end tests,
 *   which are in `tests/e2e/` and `tests/clients/`.
 * - `--smoke` runs the smoke tests (`support/smoke.ts`), and fails if one is missing or skipped.
 * - `--since` runs the suites of the areas that differ from a commit (`runner/areas.ts`).
 * - `--store` replaces each in-process daemon (`lone`) by a standby on a directory (`directory-standby`),
 *   on a fake etcd (`etcd-standby`) or on a real PostgreSQL (`postgres-standby`).
 * - `--reporter=pretty` lists every test. By default, only progress, skips and failures are shown.
 * - Paths of files or folders replace the default selection. Other flags are passed to `deno test`.
 * - If `TEST_RESULTS` names a file, the runner records what passes there, and leaves out what it has.
 *
 * Each end-to-end file has a process of its own. Deno would load and compile the sources again for each of
 * the other files, which costs more than most of their tests do, so those share one process per job. They run
 * last, and keep the CPUs busy while the last end-to-end tests wait for their subprocesses.
 *
 * @module
 */
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import { changedSince, isCommit, selectForChange } from "./runner/areas.ts";
import {
  ALL_FILES,
  checksAllSources,
  filesUnder,
  isEndToEnd,
  runsAlone,
  sourceOf,
  usesStoreHarness,
} from "./runner/files.ts";
import { type Job, type JobResult, runJob } from "./runner/job.ts";
import { Results } from "./runner/results.ts";
import { splitIntoJobs } from "./runner/schedule.ts";
import { SMOKE_TAG, uncoveredAreas } from "./support/smoke.ts";

const STORES = ["lone", "directory-standby", "etcd-standby", "postgres-standby"];
const PROGRESS_INTERVAL_MS = 5_000;
/** With fewer end-to-end files, packing the server takes longer than its faster starts save. */
const PACKED_FILES_MIN = 10;
const SLOWEST_COUNT = Number(Deno.env.get("TEST_SLOWEST") ?? 10);

function exit(code: number, message: string): never {
  console.error(message);
  Deno.exit(code);
}

const isShort = Deno.args.includes("--short");
const isSmoke = Deno.args.includes("--smoke");
const namedStores = Deno.args.flatMap((arg) => /^--store=(.*)/.exec(arg)?.[1] ?? []);
const stores = namedStores.length > 0 ? namedStores : ["lone"];
const args = Deno.args.filter((arg) => !/^--(short$|smoke$|store=|since=)/.test(arg));
const isPath = (arg: string, index: number) => !arg.startsWith("-") && args[index - 1] !== "--filter";
const paths = args.filter(isPath);
const flags = [
  ...args.filter((arg, index) => !isPath(arg, index)),
  ...isSmoke ? [`--filter=${SMOKE_TAG}`] : [],
];
const isVerbose = flags.some((flag) => flag.startsWith("--reporter"));

for (const store of stores) {
  if (!STORES.includes(store)) exit(64, `Invalid --store=${store}: expected one of ${STORES.join(", ")}.`);
}
for (const path of paths) if (filesUnder(path).length === 0) exit(1, `No test files found in ${path}.`);

const since = Deno.args.find((arg) => arg.startsWith("--since="))?.slice("--since=".length);
if (since !== undefined && paths.length > 0) exit(64, "Pass either --since or paths.");
if (since !== undefined && !isCommit(since)) exit(64, `Invalid --since=${since}: expected a commit.`);
const changed = since === undefined ? undefined : changedSince(since);
if (changed?.length === 0) console.log(`No file differs from ${since}.`);
const change = changed && selectForChange(changed);
for (const reason of change?.reasons ?? []) console.log(`Testing ${reason}.`);

function selectFiles(store: string): string[] {
  if (change) return change.files;
  const isSelected = (file: string) => {
    if (isSmoke) return sourceOf(file).includes(SMOKE_TAG);
    return isShort ? !isEndToEnd(file) : !runsAlone(file);
  };
  const files = paths.length > 0 ? [...new Set(paths.flatMap(filesUnder))] : ALL_FILES.filter(isSelected);
  const relevant = files.filter((file) => store === "lone" || !usesStoreHarness(file));
  return relevant.length > 0 ? relevant : exit(1, `None of these tests depends on --store=${store}.`);
}

const resultsPath = Deno.env.get("TEST_RESULTS");
const results = resultsPath ? new Results<JobResult>(resultsPath) : undefined;

/** Names a file's run in {@link results}. A file that has been edited runs again. */
function keyOf(file: string, store: string): string {
  const digest = createHash("sha256").update(`${Deno.version.deno} ${isShort} ${flags} ${sourceOf(file)}`);
  return `${digest.digest("hex").slice(0, 12)} ${labelOf(file, store)}`;
}

function labelOf(file: string, store: string): string {
  return store === "lone" ? file : `${file} (${store})`;
}

const selected = stores.map((store) => {
  const isDue = (file: string) => checksAllSources(file) || !results?.take(keyOf(file, store));
  return { store, files: selectFiles(store).filter(isDue) };
});
const allFiles = selected.flatMap(({ files }) => files);

/** Tests wait for sockets and subprocesses, so there are more jobs than CPUs. */
const jobCount = Number(
  Deno.env.get("DENO_JOBS") ?? navigator.hardwareConcurrency + (allFiles.some(isEndToEnd) ? 1 : 4),
);
if (!(Number.isInteger(jobCount) && jobCount > 0)) {
  exit(64, "Invalid DENO_JOBS: expected a positive integer.");
}

function jobsOf({ store, files }: Job): Job[] {
  return splitIntoJobs(files, Math.ceil(jobCount / stores.length)).map((files) => ({ store, files }));
}

async function startPostgres() {
  const { NO_POSTGRES, PostgresServer } = await import("./support/postgres/server.ts");
  return NO_POSTGRES
    ? exit(69, `Cannot use --store=postgres-standby: ${NO_POSTGRES}.`)
    : await PostgresServer.create();
}

/** Returns the path of the npm package's program, which starts faster than the source. */
async function unpackProgram(folder: string): Promise<string> {
  const { packed } = await import("./support/packed.ts");
  execFileSync("tar", ["xzf", await packed("server", folder, folder)], { cwd: folder });
  return `${folder}/package/lib/main.js`;
}

const isDefault = isShort && Deno.args.length === 1;
console.log(
  `Running ${allFiles.length} test files.${isDefault ? " This takes about two minutes on two cores." : ""}`,
);
const folder = Deno.makeTempDirSync({ prefix: "distrilock-tests-" });
const postgres = stores.includes("postgres-standby") ? await startPostgres() : undefined;
const isPackingWorthwhile = !isSmoke && allFiles.filter(isEndToEnd).length >= PACKED_FILES_MIN;
const env = {
  TEST_PROGRAM: isPackingWorthwhile ? await unpackProgram(folder) : "",
  SHORT: isShort ? "1" : "0",
  TEST_POSTGRES_URL: postgres?.url ?? "",
  TEST_RUN_DIRECTORY: folder,
  // The runner's own test starts another runner.
  TEST_RESULTS: "",
};

let [passedCount, printedMs] = [0, performance.now()];
function onPassed(): void {
  passedCount++;
  if (isVerbose || performance.now() - printedMs < PROGRESS_INTERVAL_MS) return;
  printedMs = performance.now();
  console.log(`${passedCount} passed after ${Math.round(printedMs / 1_000)} s`);
}

// Ctrl-C reaches `deno test` too, which then names the tests that were running.
let isInterrupted = false;
Deno.addSignalListener("SIGINT", () => isInterrupted = true);

const finished: JobResult[] = [];
const times: [label: string, ms: number][] = [];

async function runAll(queue: Job[], concurrency: number): Promise<void> {
  await Promise.all(Array.from({ length: concurrency }, async () => {
    for (let job = queue.shift(); job && !isInterrupted; job = queue.shift()) {
      const { files, store } = job;
      const keys = files.map((file) => keyOf(file, store));
      const result = await runJob(job, { folder, flags, env, isVerbose, onPassed });
      finished.push(result);
      for (const file of files) {
        times.push([labelOf(file, store), files.length === 1 ? result.ms : result.msByFile[file] ?? 0]);
      }
      // A skipped test runs again, because its tool may have been installed since.
      if (result.failures.length + result.skipped.length === 0) results?.add(keys, result);
    }
  }));
}

const jobs = selected.flatMap(jobsOf);
// A smoke run has only the quickest test of NFS, which can share the machine.
const isAlone = ({ files }: Job) => !isSmoke && files.some(runsAlone);
await runAll(jobs.filter((job) => !isAlone(job)), jobCount);
await runAll(jobs.filter(isAlone), 1);
await postgres?.[Symbol.asyncDispose]();

const all = [...finished, ...results?.kept ?? []];
const failures = all.flatMap(({ failures }) => failures);
if (isInterrupted) failures.push("The run was interrupted.");
if (isSmoke && paths.length === 0 && failures.length === 0) {
  for (const area of uncoveredAreas(all.flatMap(({ tags }) => tags))) {
    failures.push(`The test tagged ${SMOKE_TAG}${area}] is missing or was skipped.`);
  }
}
Deno.removeSync(folder, { recursive: true });

if (times.length > 1) console.log("\nSlowest files:");
for (
  const [label, ms] of times.length > 1 ? times.sort(([, a], [, b]) => b - a).slice(0, SLOWEST_COUNT) : []
) {
  console.log(`${(ms / 1_000).toFixed(1).padStart(7)} s  ${label}`);
}
for (const line of results?.describeKept((key) => key.slice(key.indexOf(" ") + 1)) ?? []) console.log(line);
if (failures.length > 0) console.log(`\nFailed:\n${failures.join("\n")}`);
const passed = all.reduce((sum, { passed }) => sum + passed, 0);
const skippedCount = all.flatMap(({ skipped }) => skipped).length;
const counts = `${passed} passed | ${failures.length} failed${
  skippedCount > 0 ? ` | ${skippedCount} ignored` : ""
}`;
console.log(
  `\n${failures.length > 0 ? "FAILED" : "ok"} | ${counts} (${Math.round(performance.now() / 1_000)}s)`,
);
Deno.exit(failures.length > 0 ? 1 : 0);
