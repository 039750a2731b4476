// A locking command inside another never waits for the enclosing lock.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { commandArgv, runCommand, startCommand } from "../../support/daemon/command.ts";
import { startDaemon } from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";

const LONG_MS = 30_000;

/** Returns the arguments that run the `inner` command line under the `outer` lock. */
function nested(outer: string, inner: string): string[] {
  return ["lock", ...outer.split(" "), "--", ...commandArgv(inner.split(" "))];
}

Deno.test("a request that could wait for its enclosing lock fails without contention", async () => {
  await using daemon = await startDaemon();
  const cases = [
    ["a -m shared", "lock a -- true"],
    ["a --slots 3", "lock a --slots 3 -- true"],
    ["a/b --tree", "lock a/c --tree -- true"],
    ["a", "once a --every 1h -- true"],
    ["a", "lead a -- true"],
    ["a -m shared", "acquire a -m shared --ttl 1m"],
    ["a -m CR", "value a text"],
  ] as const;
  for (const [outer, inner] of cases) {
    const { code, errors } = await within(inner, runCommand(daemon.url, nested(outer, inner)), LONG_MS);
    equal(code, 75, `${inner}: ${errors}`);
    match(errors, /Deadlock: an enclosing distrilock command holds "a/);
    ok(!errors.includes("--reentrant") || inner.startsWith("lock"), "only lock has that option");
  }
  equal((await runCommand(daemon.url, nested("a --slots 2", "lock a --slots 2 -n -- true"))).code, 0);
  equal((await runCommand(daemon.url, nested("a/b --tree", "lock c/d --tree -- true"))).code, 0);
});

Deno.test("nesting is detected without the read permission", async () => {
  await using daemon = await startDaemon({ accessKeys: { job: "acquire:*" } });
  const environment = { DISTRILOCK_ACCESS_KEY_FILE: `${daemon.directory}/key` };
  Deno.writeTextFileSync(environment.DISTRILOCK_ACCESS_KEY_FILE, testAccessKey("job"));
  const { errors } = await runCommand(daemon.url, nested("a", "lock a -w 2 -- true"), { environment });
  match(errors, /Deadlock/);
});

for (const [options, priority] of [["a", 0], ["a", 1_000], ["a/b --tree", 0]] as const) {
  Deno.test(`a shared lock on ${options} inside another passes a writer with priority ${priority}`, async () => {
    await using daemon = await startDaemon();
    await using client = await connect(daemon.url);
    const reader = ["lock", ...options.split(" "), "-m", "shared", "--"];
    const inner = commandArgv([...reader, "printenv", "DISTRILOCK_SESSION"]);
    const script = 'echo $DISTRILOCK_SESSION; read line; exec "$@"';
    await using command = startCommand(daemon.url, [...reader, "sh", "-c", script, "sh", ...inner]);
    await eventually("the outer lock is held", () => command.output !== "", LONG_MS);
    const writer = client.acquire(reader[1]!, { priority, tree: options.includes("--tree") });
    await eventually("the writer waits", async () => (await client.who(reader[1]!)).waitingCount === 1);
    await command.feed("\n");
    equal((await within("both commands exit", command.status, LONG_MS)).code, 0, command.errors);
    await writer;
    // Only a lock of its own protects a background command that outlives the enclosing one.
    equal(new Set(command.output.trim().split("\n")).size, priority === 0 ? 2 : 1);
  });
}

Deno.test("explain names a cycle, but not a chain", async () => {
  await using daemon = await startDaemon();
  await using reader = await connect(daemon.url, { name: "reader" });
  await using writer = await connect(daemon.url, { name: "writer" });
  const explainWith = async (waitingCount: number) => {
    await eventually("the request waits", async () => (await reader.who("a")).waitingCount === waitingCount);
    return (await runCommand(daemon.url, ["explain", "a"])).output;
  };
  await reader.acquire("a", { mode: "shared" });
  writer.acquire("a").catch(() => {});
  ok(!(await explainWith(1)).includes("Cycle"));
  reader.acquire("a", { mode: "shared" }).catch(() => {});
  match(
    await explainWith(2),
    /^Cycle: a deadlock.*\n {2}writer\S* waits for a ← reader\S*\n {2}reader\S* waits for a ← writer\S*\n$/m,
  );
});

Deno.test("[I-1] a background process does not share the minimum hold of a command that has exited", async () => {
  await using daemon = await startDaemon();
  const outer = await runCommand(daemon.url, ["lock", "a", "--at-least=1h", "--", "env", "-0"]);
  const inherited = outer.output.split("\0").filter((variable) => variable.startsWith("DISTRILOCK_"));
  const environment = Object.fromEntries(inherited.map((variable) => variable.split(/=(.*)/s)));

  const inner = await runCommand(daemon.url, ["lock", "a", "--reentrant", "-n", "--", "echo", "ran"], {
    environment,
  });
  deepEqual([inner.code, inner.output], [75, ""]);
});
