// The scenario from M. Kleppmann, "How to do distributed locking" (2016): a holder is paused between checking
// its lock and writing.
import { equal, ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { SqliteFence } from "../../../../examples/fencing/sqlite.ts";
import { connect } from "../../../../mod.ts";
import { startDaemon, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { within } from "../../../support/eventually.ts";
import { openValue, readValue } from "../../../support/fencing/sqlite_value.ts";

const PROGRAM = fileURLToPath(new URL("../../../support/fencing/late_writer.ts", import.meta.url));
const TTL_MS = 1_000;

/** Runs the scenario with or without fencing, and returns the outcome of the late write. */
async function runScenario(
  way: "fenced" | "unguarded",
): Promise<{ output: string; value: string | undefined }> {
  using directory = temporaryDirectory();
  await using daemon = await startDaemon();
  const path = `${directory.path}/invoices.db`;
  using database = openValue(path);
  database.exec("INSERT INTO invoice (total) VALUES ('before')");
  const child = new Deno.Command(Deno.execPath(), {
    args: ["run", "--no-prompt", "--quiet", "-A", PROGRAM, daemon.url, path, String(TTL_MS), way],
    stdin: "piped",
    stdout: "piped",
    stderr: "inherit",
  }).spawn();
  await using _end = {
    async [Symbol.asyncDispose]() {
      try {
        child.kill("SIGKILL");
      } catch (error) {
        // The process has already exited.
        if (!(error instanceof TypeError)) throw error;
      }
      await child.status;
      await stdout.cancel();
    },
  };
  const stdout = child.stdout.pipeThrough(new TextDecoderStream()).getReader();
  const token = Number((await within("the late writer has the lock", stdout.read())).value);
  child.kill("SIGSTOP");

  await using client = await connect(daemon.url, { name: "next" });
  const lock = await within("the paused holder's lock expires", client.acquire("invoice/42"));
  ok(lock.token > token);
  new SqliteFence(database).transaction(lock, () => database.exec("UPDATE invoice SET total = 'next'"));
  await lock.release();

  child.kill("SIGCONT");
  const stdin = child.stdin.getWriter();
  await stdin.write(new Uint8Array(1));
  await stdin.close();
  let text = "";
  for (let part = await stdout.read(); !part.done; part = await stdout.read()) text += part.value;
  equal((await child.status).code, 0);
  return { output: text, value: readValue(database) };
}

Deno.test("[I-3] an unfenced resource accepts a paused holder's late write", async () => {
  const { output, value } = await runScenario("unguarded");
  equal(output, "written\nlost\n");
  equal(value, "late");
});

Deno.test("[I-3] a fenced resource rejects a paused holder's late write", async () => {
  const { output, value } = await runScenario("fenced");
  equal(output, "refused\nlost\n");
  equal(value, "next");
});
