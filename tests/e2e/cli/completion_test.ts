// Shell completion scripts, tested in whichever shells are installed.
import { deepEqual, equal, ok } from "node:assert/strict";
import { runCommand } from "../../support/daemon/command.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { hasTool } from "../../support/tools.ts";

const NOWHERE = "distrilock://127.0.0.1:1";

async function script(shell: string): Promise<string> {
  const { code, output } = await runCommand(NOWHERE, ["completion", shell]);
  equal(code, 0);
  return output;
}

async function shellOutput(shell: string, args: readonly string[]): Promise<string[]> {
  const { stdout, stderr } = await new Deno.Command(shell, { args: [...args], stdin: "null" }).output();
  equal(new TextDecoder().decode(stderr), "");
  return new TextDecoder().decode(stdout).split("\n").filter((line) => line !== "");
}

Deno.test("completion bash completes commands, options, values, paths and the command after --", {
  ignore: !hasTool("bash"),
}, async () => {
  using directory = temporaryDirectory();
  Deno.writeTextFileSync(`${directory.path}/token-of-mine`, "");
  const text = await script("bash");
  const complete = async (...words: string[]) => {
    const quoted = ["distrilock", ...words].map((word) => `'${word}'`).join(" ");
    const completeScript =
      `COMP_WORDS=(${quoted}); COMP_CWORD=${words.length}; _distrilock 2>/dev/null; printf '%s\\n' "\${COMPREPLY[@]}"`;
    return await shellOutput("bash", ["--norc", "-c", `${text}\n${completeScript}`]);
  };
  deepEqual(await complete("lo"), ["lock"]);
  deepEqual(await complete("se"), ["sessions", "serve"]);
  deepEqual(await complete("lock", "job", "--k"), ["--kill-after"]);
  deepEqual(await complete("lock", "-m", "P"), ["PR", "PW"]);
  deepEqual(await complete("lock", "job", "--on-lost", "k"), ["kill"]);
  deepEqual(await complete("ls", "-o", "json"), ["json", "jsonl"]);
  deepEqual(await complete("who", "--kill"), []);
  deepEqual(await complete("completion", "z"), ["zsh"]);
  deepEqual(await complete("serve", "--drain"), ["--drain-timeout"]);
  const path = `${directory.path}/token-`;
  deepEqual(await complete("ls", "--access-key-file", path), [`${path}of-mine`]);
  // Arguments after -- belong to the child command, so our options are not offered.
  deepEqual(await complete("lock", "job", "--", "--k"), []);
});

Deno.test("completion zsh prints a valid script that covers every command", {
  ignore: !hasTool("zsh"),
}, async () => {
  const text = await script("zsh");
  const lines = await shellOutput("zsh", [
    "-f",
    "-c",
    `autoload -U compinit; compinit -u -D; ${text}\nprint $_comps[distrilock]`,
  ]);
  deepEqual(lines, ["_distrilock"]);
});

Deno.test(
  "completion fish completes commands, options and values",
  { ignore: !hasTool("fish") },
  async () => {
    const text = await script("fish");
    const complete = async (line: string) => {
      const lines = await shellOutput("fish", ["--no-config", "-c", `${text}\ncomplete -C '${line}'`]);
      return lines.map((line) => line.split("\t")[0]);
    };
    deepEqual(await complete("distrilock lo"), ["lock"]);
    ok((await complete("distrilock lock --k")).includes("--kill-after"));
    deepEqual(await complete("distrilock ls -o jsonl"), ["jsonl"]);
  },
);

Deno.test("completion supports only bash, zsh and fish", async () => {
  for (const words of [[], ["csh"], ["bash", "zsh"]]) {
    equal((await runCommand(NOWHERE, ["completion", ...words])).code, 64, words.join(" "));
  }
});
