// Programs that follow an earlier version's documentation keep working. See tests/fixtures/examples/.
import { fileURLToPath } from "node:url";
import { adapterClassPath, JAVA, JAVA_CLIENT, javac, JVM_FLAGS } from "../../clients/drivers/java.ts";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { type Example, readExamples, runExamples } from "../../support/frozen_examples.ts";
import { hasGo } from "../../support/go.ts";
import { checkTypes, rooted } from "../../support/snippets.ts";
import { hasTool, runTool } from "../../support/tools.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const PYTHON = Deno.env.get("TEST_PYTHON") ?? "python3";
const hasPytest = (await runTool(PYTHON, ["-c", "import pytest"]))?.code === 0;

function test(language: string, isInstalled: boolean, body: () => Promise<void>): void {
  Deno.test(`[smoke:examples] the frozen examples work: ${language}`, { ignore: !isInstalled }, body);
}

/** Imports of frameworks and of the reader's own modules, for which there are global stand-ins. */
const FOREIGN_IMPORT = /^import .* from "(?!node:|@distrilock\/|\.\/examples\/).*";$/gm;

test("TypeScript", true, async () => {
  const { standIns, examples } = readExamples("typescript", "ts");
  await runExamples(examples, ({ before, text, after }, write) => {
    const path = write("example.ts", rooted(text.replace(FOREIGN_IMPORT, "")));
    const main = [
      standIns,
      before,
      `const example = await import("${path}");`,
      after,
      "await client.close();",
    ];
    const config = `--config=${ROOT}deno.json`;
    return [Deno.execPath(), "run", "-qA", config, write("main.js", rooted(main.join("\n")))];
  });
  await checkTypes(
    examples.filter(({ title, text }) => title.includes(" ts ") && !text.match(FOREIGN_IMPORT)),
  );
});

test("Python", hasPytest, async () => {
  const { standIns, examples } = readExamples("python", "python");
  await runExamples(examples, ({ before, text, after }, write) => {
    const body = [before, text, after].join("\n");
    const isAsync = /^async with/m.test(body);
    const main = isAsync ? `async def main():\n${body.replace(/^/gm, "    ")}\nasyncio.run(main())` : body;
    return [`PYTHONPATH=${ROOT}client/python`, PYTHON, "-B", write("example.py", `${standIns}\n${main}`)];
  });
});

test("Go", hasGo(), async () => {
  using directory = temporaryDirectory();
  const { standIns, examples } = readExamples("go", "go");
  const isProgram = ({ text }: Example) => text.startsWith("package main");
  const build = async (name: string, source: string) => {
    const path = `${directory.path}/${name}`;
    Deno.writeTextFileSync(`${path}.go`, source);
    // This module requires both the client and gocron.
    await runProgram("go", ["build", "-o", path, `${path}.go`], { cwd: `${ROOT}client/go/gocronlock` });
  };
  const signature = "func(ctx context.Context, client *distrilock.Client) error";
  const fragments = examples.filter((example) => !isProgram(example))
    .map(({ id, before, text, after }) => `"${id}": ${signature} {\n${before}\n${text}\n${after}\n},\n`);
  await build("fragments", `${standIns}\nvar examples = map[string]${signature}{\n${fragments.join("")}}\n`);
  for (const { id, text } of examples.filter(isProgram)) await build(id, text);
  await runExamples(
    examples,
    (each) => [`${directory.path}/${isProgram(each) ? each.id : "fragments"}`, each.id],
  );
});

const JAVA_IMPORTS = "import distrilock.*; import java.time.*; import java.util.concurrent.*;";
const SPRING_IMPORTS = "import distrilock.spring.*; import org.springframework.stereotype.Service; " +
  "import org.springframework.transaction.annotation.Transactional;";

/** An example is a whole program, an annotated class for Spring, or statements. */
function javaSource({ id, before, text, after }: Example, standIns: string): string {
  if (text.startsWith("import ")) return text;
  if (text.startsWith("@")) return `${JAVA_IMPORTS} ${SPRING_IMPORTS} class ${id} {\n${standIns}\n${text}\n}`;
  const main = `public static void main(String[] args) throws Exception {\n${before}\n${text}\n${after}\n}`;
  return `${JAVA_IMPORTS} class ${id} {\n${standIns}\n${main}\n}`;
}

test("Java", JAVA.isInstalled() && hasTool("mvn"), async () => {
  using directory = temporaryDirectory();
  const { standIns, examples } = readExamples("java", "java");
  for (const example of examples) {
    Deno.writeTextFileSync(`${directory.path}/${example.id}.java`, javaSource(example, standIns));
  }
  const sources = [`${directory.path}/*.java`, `${JAVA_CLIENT}/src/main/java/**/*.java`];
  // The programs run without the adapters' libraries.
  const [classes = ""] = (await javac(sources, await adapterClassPath())).split(":");
  await runExamples(examples, ({ id, text }) => {
    const [, name = id] = /^class (\w+)/m.exec(text) ?? [];
    return ["java", ...JVM_FLAGS, "-cp", classes, name];
  });
});

/** Drops a crontab's schedule, and moves system directories into the working directory. */
function localScript(text: string): string {
  return text.replace(/^0 3 \* \* \* +/, "").replaceAll(/\/usr\/local\/bin\/|\/var\/lock\//g, "./");
}

for (const [name, tools] of [["shell", ["flock"]], ["http", ["curl", "jq", "openssl"]]] as const) {
  test(name, tools.every(hasTool), async () => {
    const { standIns, examples } = readExamples(name, "sh");
    await runExamples(examples, ({ before, text, after }, write) => [
      "sh",
      write("example", ["set -e", standIns, before, localScript(text), after].join("\n")),
    ]);
  });
}
