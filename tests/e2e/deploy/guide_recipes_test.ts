// Runs the recipes of the HTTP, migration and TLS guides from their own text.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { type Client, connect, type Lock, LockBusyError, LockLostError } from "../../../client/mod.ts";
import { PACKING_DENO } from "../../../tools/pack.ts";
import { compiledCore, JAVA } from "../../clients/drivers/java.ts";
import { hasOpenssl, makeCertificates } from "../../support/daemon/certificates.ts";
import { startProcess } from "../../support/daemon/command.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { codeBlocks } from "../../support/document_code.ts";
import { eventually, within } from "../../support/eventually.ts";
import { findProgram, requiringProgram, startServer } from "../../support/fencing/program.ts";
import { hasGo } from "../../support/go.ts";
import { sectionOf } from "../../support/guides.ts";
import { freePorts } from "../../support/ports.ts";
import { hasTool } from "../../support/tools.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const PYTHON = { PYTHONDONTWRITEBYTECODE: "1", PYTHONPATH: `${ROOT}client/python` };

/** Runs a program that must succeed, and returns its output. */
async function outputOf(
  argv: readonly string[],
  environment: Readonly<Record<string, string>>,
): Promise<string> {
  await using program = startProcess(argv, { environment });
  equal((await program.status).code, 0, program.errors);
  return program.output;
}

Deno.test("[H-69] with the HTTP guide's request, a frozen waiter blocks others for only 10 s", async () => {
  await using daemon = await startDaemon();
  await using rival = await connect(daemon.url);
  const [, body = ""] = /`(\{"name".*?\})`/.exec(sectionOf("reference/http-api", "Hold a lock")) ?? [];
  const send = async (key: string, method: string, path: string, body: string | null = null) => {
    const headers = { "Distrilock-Key": key, "content-type": "application/json" };
    const response = await fetch(`http://127.0.0.1:${daemon.httpPort}/v1/${path}`, { method, headers, body });
    return { status: response.status, ...await response.json() };
  };
  const { token } = await send("healthy", "POST", "locks", body);
  ok((await send("healthy", "POST", "lease/renew")).expiresIn > 25_000);
  const frozen = send("frozen", "POST", "locks", body);
  await eventually("the second caller waits", async () => (await rival.who("invoice/42")).waitingCount === 1);
  equal((await send("healthy", "DELETE", `lease?token=${token}`)).status, 200);
  equal((await frozen).status, 201);
  await rival.acquire("invoice/42", { wait: 15_000 });
  equal((await send("frozen", "POST", "lease/renew")).status, 404);
});

/** Returns the code that replaces `before` in the Redis table, with 30 s shortened to 3 s. */
function replacementOf(before: string): string {
  const row = sectionOf("guides/migration", "Redis").split("\n").find((line) =>
    line.split("|")[1]?.includes(before)
  );
  return row!.split("|")[2]!.trim().slice(1, -1).replaceAll("30_000", "3_000");
}

function migrated<T = Lock>(
  before: string,
  client: Client,
  body?: (signal: AbortSignal) => unknown,
): Promise<T> {
  const call = new Function("client", "name", "names", "body", `return ${replacementOf(before)}`);
  return call(client, "a", ["a", "b"], body);
}

Deno.test("the replacements in the Redis table behave as it says", async (test) => {
  const step = (title: string, run: (one: Client, two: Client, url: string) => Promise<void>) =>
    test.step(title, async () => {
      await using daemon = await startDaemon();
      await using one = await connect(daemon.url);
      await using two = await connect(daemon.url);
      await run(one, two, daemon.url);
    });

  await step("SET NX PX excludes others until the release or its time", async (one, two) => {
    await (await migrated("then `DEL`", one)).release();
    const hung = await migrated("then `DEL`", one);
    equal(await migrated("then `DEL`", two), null);
    await two.acquire("a", { wait: 5_000 });
    ok(hung.signal.aborted);
  });

  for (const ending of ["Deno.exit(0)", 'throw new Error("failed")', 'Deno.kill(Deno.pid, "SIGTERM")']) {
    await step(`SET NX PX deduplicates for its time after ${ending}`, async (_one, two, url) => {
      const script = `import { connect } from "${ROOT}client/mod.ts";
        const [client, name] = [await connect("${url}"), "a"];
        console.log(await ${replacementOf("deduplicate")} !== null);
        ${ending}`;
      await using program = startProcess([Deno.execPath(), "eval", script]);
      await program.status;
      equal(program.output, "true\n");
      equal(await migrated("deduplicate", two), null);
      await eventually("the name is free again", () => migrated("deduplicate", two));
    });
  }

  await step("SET NX PX deduplicates after a release too", async (one, two) => {
    await (await migrated("deduplicate", one)).release();
    equal(await migrated("deduplicate", two), null);
    await eventually("the name is free again", async () => (await two.who("a")).heldCount === 0);
  });

  await step("the body of redlock.using gets a signal, and its wait is limited", async (one, two) => {
    await rejects(migrated("redlock.using", one, () => Promise.reject(new RangeError())), RangeError);
    const lost = migrated("redlock.using", one, async (signal) => {
      await rejects(migrated("redlock.using", two, () => ok(false)), LockBusyError);
      await two.break("a", { token: (await two.who("a")).held[0]!.token!, reason: "test" });
      await eventually("the signal aborts", () => signal.aborted);
      throw signal.reason;
    });
    await rejects(within("the body stops", lost, 10_000), LockLostError);
  });

  await step("retries end", async (one, two) => {
    await migrated("retryCount", one);
    await rejects(migrated("retryCount", two), LockBusyError);
  });

  await step("a semaphore has five holders", async (one, two) => {
    const locks = await Promise.all(Array.from({ length: 5 }, () => migrated("Semaphore", one)));
    deepEqual(locks.map(({ slot }) => slot).sort(), [0, 1, 2, 3, 4]);
    await rejects(migrated("Semaphore", two), LockBusyError);
  });

  await step("a long name is refused", async (one) => {
    await one.acquire("a".repeat(1_024));
    await rejects(one.acquire("a".repeat(1_025)), { code: "BAD_REQUEST" });
  });
});

Deno.test("the replacement of redis-py's lock releases after a failure, and times out", {
  ignore: !hasTool("python3"),
}, async () => {
  await using daemon = await startDaemon();
  await using rival = await connect(daemon.url);
  await rival.acquire("busy");
  const script = `import distrilock
with distrilock.connect() as client:
    for name in ["free", "free", "busy"]:
        try:
            with ${replacementOf("redis-py")}:
                raise KeyError
        except Exception as error:
            print(type(error).__name__)`;
  const output = await outputOf(["python3", "-c", script], { ...PYTHON, DISTRILOCK_SERVER: daemon.url });
  equal(output, "KeyError\nKeyError\nLockBusyError\n");
});

const hasClients = hasGo() && hasTool("python3") && hasTool("node") && JAVA.isInstalled() && hasOpenssl();
const NGINX = findProgram("nginx", ["/usr/sbin"]);
const requirement = requiringProgram(
  NGINX,
  "the TLS guide's proxy serves the npm CLI, Go, Python and Java",
  "nginx-light",
);

Deno.test({ ...requirement, ignore: requirement.ignore || !hasClients }, async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  await using daemon = await startDaemon();
  const { ca, cert, key } = makeCertificates(path, "proxy");
  const guide = sectionOf("deployment/tls", "Use a reverse proxy")
    .replaceAll("14123", `${freePorts(1)[0]}`).replaceAll(":13123", `:${daemon.tcpPort}`)
    .replace("/etc/nginx/locks.pem", cert).replace("/etc/nginx/locks.key", key)
    .replaceAll("locks.example.com", "localhost");
  const preamble = `include /etc/nginx/modules-enabled/*.conf; daemon off; pid ${path}/pid; events {}`;
  Deno.writeTextFileSync(`${path}/nginx.conf`, `${preamble}\n${codeBlocks(guide, "nginx")[1]!.text}`);
  const args = ["-c", `${path}/nginx.conf`, "-e", "stderr", "-g", "error_log stderr notice;"];
  await using _nginx = await startServer(NGINX!, args, { ready: /start worker process/, signal: "SIGTERM" });
  const [address = ""] = /distrilocks:[^`]+/.exec(guide) ?? [];
  const environment = { ...PYTHON, DISTRILOCK_SERVER: address, DISTRILOCK_CA_FILE: ca };

  const example = (page: string, heading: string, language: string) =>
    codeBlocks(sectionOf(page, heading), language)[0]!.text;
  Deno.writeTextFileSync(`${path}/main.go`, example("guides/go", "Go", "go"));
  Deno.writeTextFileSync(`${path}/main.py`, 'import distrilock\nwith distrilock.lock("a"): print("working")');
  Deno.writeTextFileSync(`${path}/Rebill.java`, example("guides/java", "Java", "java"));
  const scripts = [
    `cd "$1/client"; npx --yes "$2" pack --allow-dirty --output "$0/client.tgz" >&2
      cd "$0"; tar xzf client.tgz; node package/cli/distrilock.js lock a -- echo working`,
    `cd "$0"; go mod init example; module=$(go list -C "$1/client/go" -m)
      go mod edit -require $module@v0.0.0 -replace "$module=$1/client/go"
      go mod tidy; go run .`,
    'python3 "$0/main.py"',
    `java -cp "${await compiledCore()}" "$0/Rebill.java"`,
  ];
  for (const script of scripts) {
    match(await outputOf(["sh", "-ec", script, path, ROOT, PACKING_DENO], environment), /^working/);
  }
});

/** Returns the TypeScript example of a section of the guide to limits, as a function of `parameters`. */
function limitsRecipe(heading: string, ...parameters: string[]): (...values: unknown[]) => Promise<void> {
  const text = codeBlocks(sectionOf("guides/limits", heading), "ts")[0]!.text.replace(/^import .*/, "");
  return new Function(...parameters, `return (async () => { ${text} })()`) as never;
}

Deno.test("with the guide's recipe, a large tenant's backlog does not delay a small tenant (L8)", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const recipe = limitsRecipe("Limit each tenant and the total", "client", "tenant", "runExport");
  const [running, started]: string[][] = [[], []];
  let runningMax = 0;
  const runExport = async (tenant: string) => {
    started!.push(tenant);
    runningMax = Math.max(runningMax, running!.push(tenant));
    ok(running!.filter((other) => other === tenant).length <= 2);
    await new Promise((resolve) => setTimeout(resolve, 20));
    running!.splice(running!.indexOf(tenant), 1);
  };
  // Together, the large tenants want more than the ten shared slots.
  const backlog = Array.from({ length: 600 }, (_, task) => recipe(client, `large${task % 6}`, runExport));
  await eventually("the backlog is moving", () => started!.length >= 20);
  const startedBefore = started!.length;
  await recipe(client, "small", runExport);
  const waitedFor = started!.indexOf("small") - startedBefore;
  ok(waitedFor <= 24, `${waitedFor} tasks started first`);
  await Promise.all(backlog);
  equal(runningMax, 10);
});

Deno.test("[P-208] with the guide's recipe, a refused task is scheduled for the end of the window (L4)", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const recipe = limitsRecipe(
    "Retry later instead of waiting",
    "client",
    "LockBusyError",
    "callPartner",
    "retryIn",
  );
  let calls = 0;
  const delays: number[] = [];
  for (let task = 0; task < 30; task++) {
    await recipe(client, LockBusyError, () => calls++, (ms: number) => delays.push(ms));
  }
  deepEqual([calls, delays.length], [20, 10]);
  ok(delays.every((ms) => ms > 50_000 && ms <= 65_000), `${delays}`);
});
