/**
 * Runs all tests but those of NFS. With `--short` it makes a short run (`support/short_run.ts`) of those that
 * need no other program. Other arguments go to `deno test`.
 *
 * Deno loads and compiles the sources anew for each file of tests, which is a third of the cost of those that
 * need no other program. So these are imported by a few modules, one for each job.
 *
 * @module
 */
import { globSync } from "node:fs";

const ROOT = new URL("../", import.meta.url);
const NEEDS_NO_PROGRAM = /^tests\/(tidy|unit|conformance)/;

const isShort = Deno.args.includes("--short");
// Tests wait for sockets and programs, so there are more jobs than processors.
const jobs = Number(Deno.env.get("DENO_JOBS") ?? navigator.hardwareConcurrency + (isShort ? 2 : 1));
const files = globSync("tests/**/*_test.ts", { cwd: ROOT }).filter((path) => !path.startsWith("tests/nfs/"));
const plain = files.filter((path) => NEEDS_NO_PROGRAM.test(path)).sort();
const others = isShort ? [] : files.filter((path) => !plain.includes(path)).sort();

const folder = Deno.makeTempDirSync({ prefix: "distrilock-tests-" });
const parts = Array.from({ length: jobs }, (_, job) => {
  const path = `${folder}/part_${job + 1}.js`;
  const own = plain.filter((_, index) => index % jobs === job);
  Deno.writeTextFileSync(path, own.map((file) => `import "${new URL(file, ROOT)}";\n`).join(""));
  return path;
});

// Ctrl-C reaches `deno test` too, which then names the tests that were running.
Deno.addSignalListener("SIGINT", () => {});
const flags = ["-A", "--no-check", "--parallel", ...Deno.args.filter((arg) => arg !== "--short")];
const { code } = await new Deno.Command(Deno.execPath(), {
  args: ["test", ...flags, ...parts, ...others],
  cwd: ROOT,
  env: { DENO_JOBS: `${jobs}`, SHORT: isShort ? "1" : "0" },
}).spawn().status;
Deno.removeSync(folder, { recursive: true });
Deno.exit(code);
