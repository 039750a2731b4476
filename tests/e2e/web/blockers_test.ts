// The web UI and `status` name the same blockers, because both read the server's summary [P-209].
import { doesNotMatch, equal, match } from "node:assert/strict";
import { testAccessKey } from "../../support/daemon/access_keys.ts";
import { commandArgv, runCommand, startCommand, startProcess } from "../../support/daemon/command.ts";
import { eventually } from "../../support/eventually.ts";
import { browserTests } from "./fixture.ts";

const test = browserTests();

/** Runs a command again and again, until it is disposed of. */
function repeat(url: string, args: readonly string[]): AsyncDisposable {
  let isStopped = false;
  const running = (async () => {
    while (!isStopped) await runCommand(url, args);
  })();
  return {
    async [Symbol.asyncDispose]() {
      isStopped = true;
      await running;
    },
  };
}

test("names a tree lock and another program behind which commands retry (U1)", async ({ daemon, client, visit }) => {
  await client.acquire("site", { tree: true });
  const script =
    `import fcntl, sys; file = open(sys.argv[1], "w"); fcntl.lockf(file, fcntl.LOCK_EX); input()`;
  await using _other = startProcess(["python3", "-c", script, `${daemon.directory}/backup.lck`]);
  await eventually("the program has the file", async () => (await client.who("backup")).external !== null);
  await using _skips = repeat(daemon.url, ["lock", "-n", "--tree", "site/a", "--", "true"]);
  await using _waits = repeat(daemon.url, ["lock", "-w", "2s", "backup", "--", "true"]);
  const tab = await visit();
  await tab.shows(
    "#summary-list",
    /shop at app1 has turned away \d+ requests? holds site .* gave up on site\/a/,
  );
  await tab.shows("#summary-list", /Another process .*has turned away \d+ requests? holds backup/);
  equal(await tab.page.isVisible("#well"), false);
  await tab.checkAccessibility();
  const { output } = await runCommand(daemon.url, ["status"]);
  match(output, /^Blocked: shop@app1\S* holds "site"\. Requests: 0 waiting and \d+ turned away in /m);
  match(output, /^Blocked: another process holds "backup"\. /m);
  await tab.check();
});

test(
  "draws the cycle of nested commands, also for a key that reads one name (U2)",
  async ({ daemon, visit }) => {
    const environment = { DISTRILOCK_ACCESS_KEY: testAccessKey("admin") };
    const start = (outer: string, inner: string) => {
      // A script that does not replace itself leaves the nesting unproven, so neither command is refused.
      const script = 'echo ready; read -r line; "$@"; exit $?';
      const nested = commandArgv(["lock", inner, "-w", "1m", "--", "true"]);
      return startCommand(daemon.url, ["lock", outer, "--", "sh", "-c", script, "sh", ...nested], {
        environment,
      });
    };
    await using first = start("db", "cache");
    await using second = start("cache", "db");
    await eventually("both hold their outer lock", () => first.output !== "" && second.output !== "", 30_000);
    await Promise.all([first.feed("\n"), second.feed("\n")]);
    const tab = await visit();
    await tab.signIn("admin");
    await tab.shows("#summary-list", /are deadlocked Each holds .* waits for (db .* cache|cache .* db)$/);
    await tab.page.click("#access-key-open");
    await tab.signIn("dba");
    await tab.shows("#summary-list", /is deadlocked Each holds .* waits for db$/);
    doesNotMatch(await tab.text("#summary"), /cache/);
    await tab.check();
  },
  { accessKeys: { admin: "admin,read,acquire:*", dba: "read:db" } },
);
