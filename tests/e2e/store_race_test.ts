/**
 * Processes race for locks whose files are unlinked on every release, a classic way to lose mutual exclusion.
 * The test was seen to fail without the `links` check after a kernel lock, and with files unlinked without an
 * EX kernel lock.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { Libc } from "../../ffi/libc.ts";

const RACER = new URL("../support/store_racer.ts", import.meta.url);
const RACERS = 3;
const ROUNDS = 10_000;

function start(directory: string, racer: string): Promise<Deno.CommandOutput> {
  using libc = Libc.open();
  const permissions = [`--allow-ffi=${libc.path}`, `--allow-read=${directory}`, `--allow-write=${directory}`];
  return new Deno.Command(Deno.execPath(), {
    args: ["run", "--quiet", "--no-prompt", ...permissions, RACER.href, directory, racer, String(ROUNDS)],
    stdin: "null",
    env: { NO_COLOR: "1" },
  }).output();
}

Deno.test("[P-22] [P-24] three processes that keep unlinking lock files never hold a lock together, and tokens increase", async () => {
  const directory = Deno.makeTempDirSync({ prefix: "distrilock-race-" });
  try {
    Deno.mkdirSync(`${directory}/.distrilock`);
    const racers = Array.from({ length: RACERS }, (_, index) => start(directory, `racer${index}`));
    for (const { code, stderr } of await Promise.all(racers)) {
      equal(new TextDecoder().decode(stderr).slice(0, 500), "");
      equal(code, 0);
    }
    let held = 0;
    for (const name of ["a", "b"]) {
      const lines = Deno.readTextFileSync(`${directory}/.distrilock/tokens-${name}`).trim().split("\n");
      const tokens = lines.map((line) => Number(line.split(" ")[0]));
      let previous = 0;
      for (const token of tokens) {
        ok(token > previous, `[P-24] token ${token} of ${name} follows ${previous}`);
        previous = token;
      }
      const holders = lines.map((line) => line.split(" ")[1]);
      const changes = holders.filter((holder, index) => holder !== holders[index - 1]).length;
      ok(changes > 50, `too little contention: lock ${name} changed holders only ${changes} times`);
      held += lines.length;
    }
    equal(held, RACERS * ROUNDS);
    const left = [...Deno.readDirSync(directory)].map((entry) => entry.name);
    deepEqual(left, [".distrilock"], "no lock file is left");
  } finally {
    Deno.removeSync(directory, { recursive: true });
  }
});
