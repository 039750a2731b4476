import { deepEqual, equal, match, notEqual } from "node:assert/strict";
import { slowTest } from "../support/short_run.ts";

/** Runs a script in a new process, because the simulator replaces globals. Returns its output lines. */
async function run(...args: string[]): Promise<string[]> {
  const options = { args, cwd: new URL(".", import.meta.url), stderr: "inherit" } as const;
  const { code, stdout } = await new Deno.Command(Deno.execPath(), options).output();
  const text = new TextDecoder().decode(stdout);
  equal(code, 0, text);
  return text.trimEnd().split("\n");
}

slowTest("a seed gives the same trace on every store, alone or after other seeds", async () => {
  const seeds = [4, 5, 6, 7];
  const alone: string[] = [];
  for (const seed of seeds) alone.push((await run("run", "-A", "main.ts", `--seed=${seed}`)).at(-1)!);
  match(alone[0]!, /^[0-9a-f]{64}$/);
  notEqual(alone[0], alone[1]);
  const script = `import { simulate } from "./simulation.ts";
    for (const seed of [3, ${seeds}]) console.log((await simulate(seed)).hash);`;
  deepEqual((await run("eval", script)).slice(-seeds.length), alone);
});
