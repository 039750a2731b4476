/**
 * Reads and runs the examples in `tests/fixtures/examples/`, whose README describes their format.
 *
 * @module
 */
import { deepEqual, ok } from "node:assert/strict";
import { commandArgv, startProcess } from "./daemon/command.ts";
import { startDaemon, startDaemonProcess, temporaryDirectory } from "./daemon/daemon.ts";
import { codeBlocks } from "./document_code.ts";
import { within } from "./eventually.ts";

const CONCURRENCY = 3;

export interface Example {
  readonly title: string;
  /** Distinguishes the examples of a file, and is valid in identifiers. */
  readonly id: string;
  readonly before: string;
  readonly text: string;
  readonly after: string;
  /** Undefined if the example is only compiled. */
  readonly output: RegExp | undefined;
}

/** Reads a file whose stand-ins are in `language`. */
export function readExamples(name: string, language: string): { standIns: string; examples: Example[] } {
  const document = Deno.readTextFileSync(new URL(`../fixtures/examples/${name}.md`, import.meta.url));
  const [, standIns = "", ...sections] = document.split(/^## /m);
  const block = (section: string, mark: string) => codeBlocks(section, mark)[0]?.text ?? "";
  const examples = sections.map((section, index) => {
    const [title = "", mark = ""] = /^.*, (\w+) block \d+/.exec(section) ?? [];
    const [text, output] = [block(section, mark), block(section, "regex")];
    ok(text !== "", `section ${index + 1} of ${name}.md has an example`);
    const [before, after] = [block(section, `${language} before`), block(section, `${language} after`)];
    return {
      title,
      id: `Example${index}`,
      before,
      text,
      after,
      output: output ? RegExp(output, "s") : undefined,
    };
  });
  ok(examples.length > 0, `${name}.md has examples`);
  return { standIns: block(standIns, language), examples };
}

/** Writes a file into an example's working directory, with the default ports replaced by its server's. */
export type WriteFile = (name: string, text: string) => string;

/** Writes an example's files, and returns its command line. */
export type Prepare = (example: Example, write: WriteFile) => readonly string[];

/** Runs each example against a server of its own, and rejects with the list of those that fail. */
export async function runExamples(examples: readonly Example[], prepare: Prepare): Promise<void> {
  const queue = examples.filter(({ output }) => output !== undefined);
  const failures: string[] = [];
  await Promise.all(Array.from({ length: CONCURRENCY }, async () => {
    for (let example = queue.shift(); example; example = queue.shift()) {
      const { title } = example;
      await runExample(example, prepare).catch((error) => failures.push(`${title}: ${error.message}`));
    }
  }));
  deepEqual(failures, [], failures.join("\n\n"));
}

async function runExample(example: Example, prepare: Prepare): Promise<void> {
  using directory = temporaryDirectory();
  const { path } = directory;
  // A daemon in this process starts faster, but keeps no history.
  await using daemon = await (example.text.includes("history") ? startDaemonProcess() : startDaemon());
  const write: WriteFile = (name, text) => {
    const local = text.replaceAll(":13123", `:${daemon.tcpPort}`).replaceAll(":13124", `:${daemon.httpPort}`);
    Deno.writeTextFileSync(`${path}/${name}`, `${local}\n`, { mode: 0o755 });
    return `${path}/${name}`;
  };
  write("distrilock", `#!/bin/sh\nexec '${commandArgv([]).join("' '")}' "$@"`);
  write("make", "#!/bin/sh\necho make ran >ran");
  await using program = startProcess(prepare(example, write), {
    before: ["env", "--default-signal", `--chdir=${path}`],
    environment: { DISTRILOCK_SERVER: daemon.url, PATH: `${path}:${Deno.env.get("PATH")}` },
  });
  const { code } = await within("the example exits", program.status, 60_000).catch((error) => {
    // A surviving child of a script would keep the output open.
    Deno.kill(-program.pid, "SIGKILL");
    throw error;
  });
  const report = `exit code ${code}, expected ${example.output} in:\n${program.output}${program.errors}`;
  ok(code === 0 && example.output!.test(program.output), report);
}
