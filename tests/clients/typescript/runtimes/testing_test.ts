// `@distrilock/client/testing` from the tarball, and the examples of docs/guides/testing.md.
import { equal, match } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { packed } from "../../../support/packed.ts";
import { codeBlocks } from "../../../support/document_code.ts";
import { suiteForProcesses } from "./bundles.ts";
import { checkOutcomes } from "./outcomes.ts";
import { installedProject, type Project } from "./project.ts";
import { EMBEDDED_CASE_NAMES } from "./suite/suite.ts";
import { openToolbox, runProgram } from "./toolbox.ts";

const ROOT = fileURLToPath(new URL("../../../../", import.meta.url));

const { node24, packages } = await openToolbox();

let project: Project;

Deno.test.beforeAll(async () => {
  project = await installedProject();
  const flags = ["--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"];
  await run("npm", "install", ...flags, await packed("server", project.home));
  Deno.symlinkSync(`${packages}/vitest`, `${project.path}/node_modules/vitest`);
  // esbuild keeps a worker open, which would count as a leak in a test.
  append("suite.js", suiteForProcesses("suite.ts"));
  const guide = Deno.readTextFileSync(`${ROOT}docs/guides/testing.md`);
  for (const { text } of codeBlocks(guide, "js")) append(fileNameIn(text), text);
  const frozen = Deno.readTextFileSync(`${ROOT}tests/fixtures/examples/test_runners.md`);
  for (const { text } of codeBlocks(frozen, "js")) append(`frozen.${fileNameIn(text)}`, text);
});

Deno.test.afterAll(async () => await project[Symbol.asyncDispose]());

/** Each example begins with a comment that names its file. */
function fileNameIn(example: string): string {
  return /^\S+ ([\w.]+)/.exec(example)![1]!;
}

function append(name: string, text: string): void {
  Deno.writeTextFileSync(`${project.path}/${name}`, `${text}\n`, { append: true });
}

function run(program: string, ...args: string[]): Promise<string> {
  const PATH = `${project.path}/node_modules/.bin:${Deno.env.get("PATH")}`;
  const env = { PATH, NO_COLOR: "1" };
  return runProgram(program, args, { cwd: project.path, env });
}

Deno.test("the client suite passes against the test server, which patches no globals", async (test) => {
  const program = `
    import { deepEqual } from "node:assert/strict";
    import { runEmbeddedCases } from "./suite.js";
    const iterator = Object.getPrototypeOf(Object.getPrototypeOf([].values()));
    const builtins = [globalThis, Promise, Symbol, Map.prototype, Uint8Array.prototype, iterator];
    const before = builtins.map(Object.getOwnPropertyNames);
    const server = (await import("@distrilock/client/testing")).createTestServer();
    const open = (options) => server.connect({ grace: 0, ...options });
    console.log(JSON.stringify(await runEmbeddedCases(open, "suite")));
    const client = await open();
    for (const options of [{ schedule: "@yearly" }, { every: "7d" }]) {
      const once = () => client.once(Object.keys(options)[0], { ...options, tz: "Europe/Berlin" }, () => {});
      deepEqual([(await once()).ran, (await once()).ran], [true, false]);
    }
    await client.close();
    deepEqual(builtins.map(Object.getOwnPropertyNames), before);`;
  append("main.js", program);
  for (const [name, node] of [["the installed Node", "node"], ["Node 24", node24]] as const) {
    await test.step({
      name: `on ${name}`,
      ignore: node === undefined,
      fn: async () => checkOutcomes(JSON.parse(await run(node!, "main.js")), EMBEDDED_CASE_NAMES),
    });
  }
});

Deno.test("the test server's modules use only built-ins that Node 20 has", async () => {
  // tsc cannot resolve Deno's imports. The client suite runs the bundled croner on Node 20.
  append("croner.d.ts", 'declare module "croner";');
  await run(
    "node",
    `${packages}/typescript7/bin/tsc`,
    ...["--strict", "--noEmit", "--skipLibCheck", "--allowImportingTsExtensions", "--module", "preserve"],
    ...["--exactOptionalPropertyTypes", "--allowJs"],
    ...["--lib", "es2023,es2024.string,dom", "--typeRoots", `${packages}/@types`, "--types", "node"],
    `${ROOT}server/testing/memory_daemon.ts`,
    "croner.d.ts",
  );
});

Deno.test("the test server's types compile in ES modules and CommonJS", async () => {
  const program = `import type { Client } from "@distrilock/client";
    import { createTestServer, type TestServer } from "@distrilock/client/testing";
    export async function main(): Promise<Client> {
      await using server: TestServer = createTestServer();
      // @ts-expect-error: the option does not exist.
      await server.connect({ nonsense: 1 });
      return await server.connect();
    }`;
  const files = ["typed.mts", "typed.cts"];
  for (const name of files) append(name, program);
  await run(
    "node",
    `${packages}/typescript7/bin/tsc`,
    "--strict",
    "--noEmit",
    "--module",
    "node16",
    ...files,
  );
});

Deno.test("the testing guide's Vitest examples pass, and so do the frozen ones", async () => {
  match(await run("node", `${packages}/vitest/vitest.mjs`, "run", ".test.js"), /Tests +8 passed/);
});

Deno.test("the testing guide's Jest example passes, and so does the frozen one", async () => {
  const report = await run("node", `${packages}/jest/bin/jest.js`, "--json", "locks.test.cjs");
  equal(JSON.parse(report).numPassedTests, 2);
});
