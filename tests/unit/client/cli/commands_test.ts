/**
 * Checks the CLI reference and the help output against the command table.
 *
 * @module
 */
import { deepEqual, doesNotMatch, equal, match, ok } from "node:assert/strict";
import { EXIT_CODES, optionsOf } from "../../../../client/cli/command.ts";
import { COMMANDS, SERVER_OPTIONS } from "../../../../client/cli/commands.ts";
import { completion } from "../../../../client/cli/completion.ts";
import { commandHelp, DAEMON_COMMANDS, optionHead, programHelp } from "../../../../client/cli/main.ts";
import { OUTPUT_OPTION } from "../../../../client/cli/output.ts";

const MANUAL = Deno.readTextFileSync(new URL("../../../../docs/reference/cli.md", import.meta.url));
const ALL = [...COMMANDS, completion(COMMANDS)];

/** Returns the text under a heading, including its subsections. */
function section(heading: string): string {
  const [, rank = "", rest = ""] = new RegExp(`^(#+) ${heading}\n([^]*)`, "m").exec(MANUAL) ?? [];
  ok(rank !== "", `docs/reference/cli.md has no section ${heading}`);
  const end = rest.search(new RegExp(`^#{1,${rank.length}} `, "m"));
  return end < 0 ? rest : rest.slice(0, end);
}

/** Returns the long option names in the first column of a section's tables. */
function describedOptions(text: string): string[] {
  return [...text.matchAll(/^\| `(?:-\w, )?--([\w-]+)/gm)].map(([, name = ""]) => name);
}

Deno.test("docs/reference/cli.md has the expected sections in order", () => {
  const headings = [...MANUAL.matchAll(/^## (.*)$/gm)].map(([, heading]) => heading);
  deepEqual(headings, [
    "Patterns",
    "Commands",
    "Options",
    "Exit status",
    "Environment",
    "Nesting",
    "Signals",
    "Loss",
    "Windows and macOS",
    "Examples",
  ]);
});

Deno.test("docs/reference/cli.md documents exactly the existing commands, with their usage and options", () => {
  const common = new Set(["help", OUTPUT_OPTION.name, ...SERVER_OPTIONS.map(({ name }) => name)]);
  deepEqual(describedOptions(section("Options")).toSorted(), [...common, "version"].toSorted());
  for (const command of ALL) {
    const text = section(`distrilock ${command.name}`);
    equal(
      text.includes(`distrilock ${command.name} ${command.operands}`.trimEnd()),
      true,
      `usage of ${command.name}`,
    );
    const own = optionsOf(command).map(({ name }) => name).filter((name) => !common.has(name));
    const described = describedOptions(text);
    if (command.name === "lock") deepEqual(described.toSorted(), own.toSorted(), command.name);
    else for (const name of own) ok(new RegExp(`\`--${name}[ \`]`).test(text), `${command.name} --${name}`);
    for (const { name, short } of optionsOf(command)) {
      if (short !== undefined) {
        ok(MANUAL.includes(`\`-${short}, --${name}`), `-${short} of ${command.name}`);
      }
    }
  }
  const written = [...MANUAL.matchAll(/^### distrilock ([\w-]+)$/gm)].map(([, name]) => name);
  deepEqual(written.filter((name) => !DAEMON_COMMANDS.includes(name!)), ALL.map(({ name }) => name));
});

Deno.test("docs/reference/cli.md has every exit code and every variable", () => {
  const codes = section("Exit status");
  for (const code of Object.values(EXIT_CODES)) ok(codes.includes(`| ${code} |`), String(code));
  const sources = [...Deno.readDirSync(new URL("../../../../client/cli/", import.meta.url))].map(({ name }) =>
    Deno.readTextFileSync(new URL(`../../../../client/cli/${name}`, import.meta.url))
  ).join("\n");
  const variables = new Set([...sources.matchAll(/\bDISTRILOCK_[A-Z_]+\b/g)].map(([name]) => name));
  for (const name of variables) ok(new RegExp(`\`${name}\\b`).test(section("Environment")), name);
});

Deno.test("commandHelp has every option and fits a terminal", () => {
  for (const command of ALL) {
    const text = commandHelp(command);
    for (const option of optionsOf(command)) {
      ok(text.includes(optionHead(option)), `${command.name} ${option.name}`);
    }
    const lines = text.slice(0, text.indexOf("\nExamples")).split("\n");
    for (const line of lines) ok([...line].length <= 80, line);
    ok(command.examples.length > 0, `${command.name} has an example`);
  }
});

Deno.test("programHelp lists the commands and notes those missing from the client-only package", () => {
  const text = programHelp(ALL);
  for (const { name, summary } of ALL) ok(text.includes(name) && text.includes(summary));
  ok(text.includes("This client-only package omits serve"));
  const daemonCommands = DAEMON_COMMANDS.map((name) => ({ ...ALL[0]!, name }));
  equal(programHelp([...ALL, ...daemonCommands]).includes("client-only"), false);
  for (const line of text.split("\n")) ok([...line].length <= 80, line);
});

Deno.test("programHelp groups the commands by task and omits empty groups", () => {
  const text = programHelp(ALL);
  match(text, /^Intervene\n {2}break .*\n {2}limit .*\n {2}kick .*\n\n/m);
  doesNotMatch(text, /coding agents/);
});

Deno.test("the help of lock and once states each command's own default wait", () => {
  const helpOf = (name: string) => commandHelp(ALL.find((command) => command.name === name)!);
  match(helpOf("lock"), /\(default\s+unlimited\)/);
  match(helpOf("once"), /\(default\s+until\s+the\s+period\s+ends/);
});
