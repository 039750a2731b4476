/**
 * Runs some test files in one process of `deno test`.
 *
 * @module
 */
import { existsSync } from "node:fs";
import { ROOT } from "./files.ts";
import { type Outcome, readOutput } from "./output.ts";

/** Fails a test that hangs, and cancels the rest of its module. Deno has no limit for all tests of a run. */
const DEADLINE = `
let timer;
const fail = () => reportError(new Error("the first of the cancelled tests has hung for 10 minutes"));
Deno.test.beforeEach(() => Deno.unrefTimer(timer = setTimeout(fail, 600_000)));
Deno.test.afterEach(() => clearTimeout(timer));
`;

export interface Job {
  readonly files: readonly string[];
  /** See `--store` in `tests/run.ts`. */
  readonly store: string;
}

export interface JobOptions {
  /** The directory that all jobs of a run share. */
  readonly folder: string;
  readonly flags: readonly string[];
  readonly env: Readonly<Record<string, string>>;
  readonly isVerbose: boolean;
  readonly onPassed: () => void;
}

export interface JobResult extends Outcome {
  readonly ms: number;
}

/** Resolves when the process has exited. A crash, or a file that cannot be loaded, counts as a failure. */
export async function runJob({ files, store }: Job, options: JobOptions): Promise<JobResult> {
  const { folder, flags, env } = options;
  const own = Deno.makeTempDirSync({ dir: folder, prefix: "job-" });
  const [locationsPath, module] = [`${own}/locations`, `${own}/tests.js`];
  Deno.writeTextFileSync(locationsPath, "");
  Deno.writeTextFileSync(
    `${own}/setup.js`,
    `import { recordLocations } from "${import.meta.resolve("./output.ts")}";
    recordLocations(${JSON.stringify(locationsPath)});`,
  );
  const imports = ["./setup.js", ...files.map((file) => new URL(file, ROOT))];
  // Deno reports success if a module exits with 0 while it is loading.
  const markLoaded = `Deno.writeTextFileSync(${JSON.stringify(`${own}/loaded`)}, "");`;
  Deno.writeTextFileSync(module, imports.map((url) => `import "${url}";\n`).join("") + markLoaded + DEADLINE);
  const startMs = performance.now();
  const child = new Deno.Command(Deno.execPath(), {
    // With --parallel, Deno prints each test's name and result as one line.
    args: ["test", "-A", "--no-check", "--parallel", ...flags, module],
    cwd: ROOT,
    env: { ...env, TEST_STORE: store, XDG_STATE_HOME: own },
    stdout: "piped",
  }).spawn();
  const outcome = await readOutput(child.stdout, { ...options, locationsPath });
  const { success, code, signal } = await child.status;
  const failures = [...outcome.failures];
  if (failures.length === 0 && !(success && existsSync(`${own}/loaded`))) {
    failures.push(`deno test has exited with ${signal ?? code} => ${files.join(", ")}`);
  }
  if (existsSync(`${own}/distrilock`)) {
    failures.push(`A test used the default lock directory, so pass --directory => ${files.join(", ")}`);
  }
  return { ...outcome, failures, ms: performance.now() - startMs };
}
