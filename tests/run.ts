/**
 * Runs all tests but those of NFS. With `--short` it makes a short run (`support/short_run.ts`) of those that
 * need no other program. Other arguments go to `deno test`.
 *
 * Deno loads and compiles the sources anew for each file of tests, which is a third of the cost of those that
 * need no other program. So these are imported by a few modules, one for each job. They come last: they keep
 * the processors busy while the last of the others wait for their programs.
 *
 * @module
 */
import { globSync } from "node:fs";

const ROOT = new URL("../", import.meta.url);
const NEEDS_NO_PROGRAM = /^tests\/(tidy|unit|conformance)/;
/** Fails a test that hangs, and cancels the rest of its module. Deno has no limit for all tests of a run. */
const DEADLINE = `
let timer;
const fail = () => reportError(new Error("the first of the cancelled tests has hung for 10 minutes"));
Deno.test.beforeEach(() => Deno.unrefTimer(timer = setTimeout(fail, 600_000)));
Deno.test.afterEach(() => clearTimeout(timer));
`;

const isShort = Deno.args.includes("--short");
// Tests wait for sockets and programs, so there are more jobs than processors.
const jobs = Number(Deno.env.get("DENO_JOBS") ?? navigator.hardwareConcurrency + (isShort ? 4 : 1));
const files = globSync("tests/**/*_test.ts", { cwd: ROOT }).filter((path) =>
  !path.startsWith("tests/e2e/nfs/")
);
const plain = files.filter((path) => NEEDS_NO_PROGRAM.test(path)).sort();
const others = isShort ? [] : files.filter((path) => !plain.includes(path)).sort();

const folder = Deno.makeTempDirSync({ prefix: "distrilock-tests-" });
/** Writes a module that imports files of tests. Deno keeps the order of modules only within one folder. */
function moduleOf(name: string, files: readonly string[]): string {
  const path = `${folder}/${name}.js`;
  Deno.writeTextFileSync(path, files.map((file) => `import "${new URL(file, ROOT)}";\n`).join("") + DEADLINE);
  return path;
}
const modules = others.map((file) => moduleOf(file.replaceAll("/", "-"), [file]));
for (let job = 0; job < jobs; job++) {
  modules.push(moduleOf(`part_${job + 1}`, plain.filter((_, index) => index % jobs === job)));
}

// Ctrl-C reaches `deno test` too, which then names the tests that were running.
Deno.addSignalListener("SIGINT", () => {});
const flags = ["-A", "--no-check", "--parallel", ...Deno.args.filter((arg) => arg !== "--short")];
const { code } = await new Deno.Command(Deno.execPath(), {
  args: ["test", ...flags, ...modules],
  cwd: ROOT,
  env: { DENO_JOBS: `${jobs}`, SHORT: isShort ? "1" : "0" },
}).spawn().status;
Deno.removeSync(folder, { recursive: true });
Deno.exit(code);
