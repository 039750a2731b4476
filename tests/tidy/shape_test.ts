import { deepEqual, match } from "node:assert/strict";
import { plant } from "./planted.ts";
import { checkCommentWidths, checkFileNames, checkFunctionLengths, checkModuleComments } from "./shape.ts";

Deno.test("checkCommentWidths allows 110 columns, and exempts code blocks and tables", () => {
  const found = (text: string) => checkCommentWidths(plant({ "server/a.ts": `x;\n${text}\nx;\n` }));
  const words = (width: number) => "ö".repeat(width);
  for (
    const [before, after] of [["// ", ""], ["/** ", " */"], ["/**\n * ", "\n */"], ["  // ", ""]] as const
  ) {
    const room = 110 - before.split("\n").at(-1)!.length - after.split("\n")[0]!.length;
    deepEqual(found(before + words(room) + after), []);
    const [message = "", ...others] = found(before + words(room + 1) + after);
    match(message, /^server\/a.ts:\d: a comment of 111 columns is not allowed; use at most 110$/);
    deepEqual(others, []);
  }
  const wide = words(200);
  deepEqual(found(`const text = "// ${wide}";`), []);
  deepEqual(found(`/**\n * | ${wide} |\n *\n * \`\`\`text\n * ${wide}\n * \`\`\`\n */`), []);
  deepEqual(found(`/**\n * \`\`\`text\n * x\n * \`\`\`\n * ${wide}\n */`).length, 1);
  deepEqual(found(`/**\n * \`\`\`text\n */\n// ${wide}`).length, 1);
});

Deno.test("checkFunctionLengths limits every kind of function to 70 lines", () => {
  const body = (lines: number) => `{\n${"x;\n".repeat(lines - 2)}}`;
  const found = (text: string) => checkFunctionLengths(plant({ "server/a.ts": text }));
  const heads = ["function f() ", "const f = async () => ", "class A { get f() ", "run(1, function () "];
  const tails = ["", ";", " }", ");"];
  for (const [index, head] of heads.entries()) {
    deepEqual(found(`\n${head}${body(70)}${tails[index]}`), []);
    const [message = "", ...others] = found(`\n${head}${body(71)}${tails[index]}`);
    match(
      message,
      /^server\/a.ts:2: a function of 71 lines is not allowed; use functions of at most 70: .+\{$/,
    );
    deepEqual(others, []);
  }
});

Deno.test("checkFileNames refuses names that are not in snake case", () => {
  const found = (path: string) => checkFileNames(plant({ [path]: "" }));
  for (const path of ["server/lockTable.ts", "server/Lock.ts", "server/lock-table.ts", "server/lock_.ts"]) {
    deepEqual(found(path), [`${path}: invalid file name; use snake_case.ts`]);
  }
  for (
    const path of [
      "mod.ts",
      "server/lock/wait_graph.ts",
      "tests/a_test.ts",
      "a/x.d.ts",
      "server/retype.ts",
      "server/indexed.ts",
    ]
  ) {
    deepEqual(found(path), []);
  }
});

Deno.test("checkModuleComments requires a @module header, except in tests", () => {
  const found = (path: string, text: string) => checkModuleComments(plant({ [path]: text }));
  const good = "/**\n * What it is for.\n *\n * @module\n */\nexport {};\n";
  deepEqual(found("server/a.ts", good), []);
  deepEqual(found("server/a.ts", `#!/usr/bin/env -S deno run\n${good}`), []);
  deepEqual(found("tests/a_test.ts", "export {};"), []);
  const bad = [
    "export {};",
    `import "x";\n${good}`,
    good.replace("@module", ""),
    good.replace("/**", "/*"),
    "/** One. */\n" + good,
  ];
  for (const text of bad) {
    deepEqual(found("tests/support/a.ts", text), [
      "tests/support/a.ts:1: missing module comment; add /** … @module */",
    ]);
  }
});
