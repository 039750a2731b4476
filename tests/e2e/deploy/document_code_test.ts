// Checks the code in the documentation: TypeScript is type-checked, and CLI options are compared with the
// help.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { runCommand, startProcess } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { codeBlocks } from "../../support/document_code.ts";
import { within } from "../../support/eventually.ts";
import { checkTypes, rooted } from "../../support/snippets.ts";
import { hasTool, runTool } from "../../support/tools.ts";

const ROOT = new URL("../../../", import.meta.url);
const DOCUMENTS = [
  "README.md",
  ...["docs/", "docs/guides/", "docs/deployment/", "docs/reference/"].flatMap((folder) =>
    [...Deno.readDirSync(new URL(folder, ROOT))].map(({ name }) => folder + name)
  ).filter((path) => path.endsWith(".md")),
];

function read(document: string): string {
  return Deno.readTextFileSync(new URL(document, ROOT));
}

Deno.test("TypeScript snippets in the documentation type-check", async () => {
  // The frameworks guide imports third-party packages, so tests/clients/typescript/frameworks/ compiles it.
  const snippets = DOCUMENTS.filter((document) => document !== "docs/guides/frameworks.md").flatMap((
    document,
  ) =>
    codeBlocks(read(document), "ts").map(({ line, text }) => ({ title: `${document} line ${line}`, text }))
  );
  ok(snippets.length > 8, `${snippets.length} fragments`);
  await checkTypes(snippets);
});

Deno.test("documented options of distrilock lock appear in its help", async () => {
  const { output, errors } = await runCommand("", ["lock", "--help"]);
  const help = output + errors;
  let commandCount = 0;
  for (const document of DOCUMENTS) {
    for (const { line, text } of codeBlocks(read(document), "sh")) {
      for (const [, args = ""] of text.matchAll(/^(?:.* )?distrilock lock (.*?) -- /gm)) {
        commandCount++;
        for (const [option] of args.matchAll(/(?<= )--?[a-z-]+/g)) {
          ok(new RegExp(`(^|[ ,])${option}[ ,=]`, "m").test(help), `${document}:${line}: ${option}`);
        }
      }
    }
  }
  ok(commandCount >= 3, `${commandCount} commands`);
});

/** Stand-ins for the application in the first TypeScript example of a page. */
const APPLICATION = `
const [rebill, save, fetch] = Array(3).fill(async () => {}), db = { query: save }, sql = "", url = "";
`;

for (
  const document of [
    "README.md",
    "client/README.md",
    "docs/concepts.md",
    "docs/guides/node.md",
    "docs/reference/javascript.md",
    "docs/reference/web-locks.md",
  ]
) {
  Deno.test(`the first TypeScript example in ${document} exits and leaves no lock`, async () => {
    await using daemon = await startDaemon();
    const [example] = codeBlocks(read(document).replaceAll("```ts ignore", "```ts"), "ts");
    const text = rooted(example!.text).replace("13123", `${daemon.tcpPort}`).replace('"make"', '"true"');
    await using program = startProcess([Deno.execPath(), "run", "-qA", "-"], {
      environment: { DISTRILOCK_SERVER: daemon.url },
    });
    await program.feed(APPLICATION + text);
    equal((await within("the example exits", program.status)).code, 0, program.errors);
    deepEqual((await new RestPeer(daemon).request("GET /v1/names")).body, { names: [], next: null });
  });
}

/** Runnable examples, with their requirements and expected output. */
const EXAMPLES = [
  { document: "README.md", language: "python", tool: "python3", expected: /^working with token \d+$/ },
  {
    document: "docs/internals/http.md",
    language: "sh",
    tool: "jq",
    expected: /"expiresIn":\d+,"version":2\}\{"lock":"\S+"\}$/,
  },
  {
    document: "docs/internals/http.md",
    language: "python",
    tool: "python3",
    expected: /^working with token \d+$/,
  },
  {
    document: "docs/reference/http-api.md",
    language: "sh",
    tool: "jq",
    expected: /"expiresIn":\d+,"version":\d+\}\{"lock":"\S+"\}$/,
  },
  {
    document: "docs/internals/protocol.md",
    language: "sh",
    tool: "nc",
    expected: /\n\{"id":3,"ok":true,"lock":2\}$/,
  },
];

for (const { document, language, tool, expected } of EXAMPLES) {
  Deno.test(`the first ${language} example in ${document} runs unmodified and leaves no lock`, {
    ignore: !hasTool(tool),
  }, async () => {
    await using daemon = await startDaemon();
    const text = codeBlocks(read(document), language)[0]?.text
      .replaceAll("13123", `${daemon.tcpPort}`).replaceAll("13124", `${daemon.httpPort}`);
    const runners: Readonly<Record<string, readonly string[]>> = {
      sh: ["sh"],
      python: ["PYTHONDONTWRITEBYTECODE=1", `PYTHONPATH=${fileURLToPath(ROOT)}client/python`, "python3"],
    };
    const run = await runTool("env", [`DISTRILOCK_SERVER=${daemon.url}`, ...runners[language] ?? []], text);
    match(run?.text.trim() ?? "", expected);
    const left = await (await fetch(`http://127.0.0.1:${daemon.httpPort}/v1/names`)).json();
    deepEqual(left, { names: [], next: null });
  });
}
