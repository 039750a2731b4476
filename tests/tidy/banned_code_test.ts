import { deepEqual, match } from "node:assert/strict";
import { plant } from "./planted.ts";
import { checkClocks, checkConsole, checkConstructs, checkPurity, checkUnfinished } from "./banned_code.ts";

/** One violation each. The test puts it on line 2 to verify the reported line number. */
const IMPURE: readonly [code: string, word: string][] = [
  ["async function f() {}", "async function"],
  ["const f = async () => {};", "async function"],
  ["class A { async m() {} }", "async function"],
  ["for await (const x of y);", "await …"],
  ["await f();", "await …"],
  ["const conn: Deno.Conn = c;", "Deno"],
  ["Deno.exit();", "Deno"],
  ["const now = Date.now();", "Date.now"],
  ["const now = new Date();", "new Date()"],
  ["performance.now();", "performance"],
  ["Math.random();", "Math.random"],
  ["crypto.randomUUID();", "crypto"],
  ["setTimeout(f, 1);", "setTimeout"],
  ["const timer = setInterval;", "setInterval"],
  ["setImmediate(f);", "setImmediate"],
  ["queueMicrotask(f);", "queueMicrotask"],
  ["globalThis.Deno;", "globalThis"],
  ["Temporal.Now.instant();", "Temporal"],
  ['import { readFileSync } from "node:fs";', "node:fs"],
];

Deno.test("checkPurity reports side effects in pure modules", async (t) => {
  for (const [code, word] of IMPURE) {
    await t.step(code, () => {
      const found = checkPurity(plant({ "server/lock/table.ts": `\n${code}` }));
      deepEqual(found.length, 1);
      match(
        found[0] ?? "",
        new RegExp(`^server/lock/table.ts:2: ${RegExp.escape(word)} in a pure file is not allowed; use .`),
      );
    });
  }
});

Deno.test("checkPurity ignores other modules, comments and strings", () => {
  const text = IMPURE.map(([code]) => code).join("\n");
  const where = (path: string) => checkPurity(plant({ [path]: text })).length > 0;
  const paths = [
    "client/protocol/a.ts",
    "server/lock/a.ts",
    "server/api/native.ts",
    "server/api/compat/original.ts",
    "client/typescript/errors.ts",
  ];
  deepEqual(paths.filter(where), paths);
  const edges = [
    "client/typescript/transport/sockets.ts",
    "server/daemon.ts",
    "server/store/store.ts",
    "ffi/libc.ts",
    "tests/unit/a_test.ts",
  ];
  deepEqual(edges.filter(where), []);
  const quiet =
    '// await Deno.x\nconst text = "Date.now()"; const a = b.crypto; const { performance: p } = c; new Date(5);';
  deepEqual(checkPurity(plant({ "server/lock/table.ts": quiet })), []);
});

Deno.test("checkConstructs reports banned constructs, including in tests", () => {
  const text =
    "const a: any = 1;\nenum B {}\nnamespace C {}\nexport default a;\nDeno.test.only(f);\n(x as any[]);" +
    '\nnew URL("a", import.meta.url).pathname;\nnew URL(url).pathname;';
  deepEqual(checkConstructs(plant({ "tests/unit/a_test.ts": text })), [
    "tests/unit/a_test.ts:1: the type any is not allowed; use unknown, or the type itself",
    "tests/unit/a_test.ts:2: enum is not allowed; use a string union, or a const object",
    "tests/unit/a_test.ts:3: declared namespace is not allowed; use a file",
    "tests/unit/a_test.ts:4: export default is not allowed; use a named export",
    "tests/unit/a_test.ts:5: .only is not allowed; use deno test --filter",
    "tests/unit/a_test.ts:6: the type any is not allowed; use unknown, or the type itself",
    "tests/unit/a_test.ts:7: the pathname of a file is not allowed; use fileURLToPath, since a path may have spaces",
  ]);
  deepEqual(
    checkConstructs(
      plant({
        "server/a.ts":
          'const text = "any enum"; // namespace\nconst b = Promise.any([]); const any = 1, namespace = any; if (any === namespace) f(any);',
      }),
    ),
    [],
  );
});

Deno.test("checkConsole allows console output only outside library code", () => {
  const found = (path: string) => checkConsole(plant({ [path]: '\nconsole.log("x");' }));
  for (const path of ["client/typescript/lock.ts", "server/daemon.ts", "server/runtime/log.ts"]) {
    deepEqual(found(path), [`${path}:2: console is not allowed; use the log, or a value for the caller`]);
  }
  for (const path of ["client/cli/inspect.ts", "server/main.ts", "tests/bench/main.ts"]) {
    deepEqual(found(path), []);
  }
});

Deno.test("checkUnfinished reports markers in any text file", () => {
  const marks = ["FIX" + "ME", "TO" + "DO", "XX" + "X"];
  for (const mark of marks) {
    for (const path of ["server/a.ts", "README.md", ".ci/run"]) {
      deepEqual(checkUnfinished(plant({ [path]: `\n# ${mark}: later` })), [
        `${path}:2: ${mark} is not allowed; use an issue, or do it now`,
      ]);
    }
  }
  deepEqual(checkUnfinished(plant({ ".ci/run": `mktemp ${"X".repeat(6)}; todo` })), []);
});

Deno.test("checkClocks reports wall clock reads in the client, except in the CLI", () => {
  const text = "const one = Date.now();\nconst other = new Date();";
  const found = checkClocks(
    plant({
      "client/typescript/expiry_timer.ts": text,
      "client/typescript/clock.ts": text,
      "client/cli/inspect.ts": text,
      "server/daemon.ts": text,
    }),
  );
  deepEqual(found.length, 2);
  match(found[1] ?? "", /^client\/typescript\/expiry_timer.ts:2: new Date\(\) in the client is not allowed/);
});
