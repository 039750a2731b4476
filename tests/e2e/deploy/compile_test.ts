// The binary from `deno task compile` is self-contained: it needs no runtime, home directory or network.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { connect } from "../../../client/mod.ts";
import { makeCertificates } from "../../support/daemon/certificates.ts";
import {
  BareHost,
  canFetchDenort,
  compileArgs,
  compileProgram,
} from "../../support/daemon/compiled_program.ts";
import { temporaryDirectory } from "../../support/daemon/daemon.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { NO_POSTGRES, PostgresServer } from "../../support/postgres/server.ts";
import { DEFAULT_TIMEOUT_MS } from "../../support/eventually.ts";
import { openToolbox, runProgram } from "../../clients/typescript/runtimes/toolbox.ts";
import { PACKAGES } from "../../tidy/imports.ts";

const ROOT = new URL("../../../", import.meta.url);

function* sources(path: string): Generator<string> {
  for (const { name, isDirectory } of Deno.readDirSync(new URL(path, ROOT))) {
    if (isDirectory) yield* sources(`${path}${name}/`);
    else if (name.endsWith(".ts")) yield path + name;
  }
}

/** Fetches the web UI, its assets and the metrics. */
async function checkPage(url: string): Promise<void> {
  const get = (path: string) =>
    fetch(new URL(path, url), { signal: AbortSignal.timeout(DEFAULT_TIMEOUT_MS) });
  const page = await (await get("")).text();
  const parts = [...page.matchAll(/(?:src|href)="([^"#:]+)"/g)].map(([, path = ""]) => path);
  ok(parts.length >= 3, page);
  for (const path of [...parts, "metrics"]) {
    const response = await get(path);
    const text = await response.text();
    deepEqual([response.status, text.length > 0], [200, true], path);
  }
}

async function checkClaims(host: BareHost, program: string, directory: string): Promise<void> {
  Deno.mkdirSync(`${directory}/project/.git`, { recursive: true });
  const { output, errors } = await host.run(program, ["claims", `${directory}/project`]);
  equal(output, "Nothing is claimed.\n", errors);

  const hook = async (fields: object) => {
    const payload = JSON.stringify({ hook_event_name: "PreToolUse", cwd: `${directory}/project`, ...fields });
    const script = `echo '${payload}' | TMPDIR='${directory}' '${program}' agents hook claude`;
    return (await host.run("/bin/sh", ["-c", script])).output;
  };
  equal(await hook({ session_id: "a", tool_name: "Write", tool_input: { file_path: "a.ts" } }), "{}\n");
  match(await hook({ session_id: "b", tool_name: "Bash", tool_input: { command: "rm a.ts" } }), /"deny"/);
}

function checkEmbedded(files: string): void {
  match(files, /^.*\bhono\//m);
  const others = Object.keys(PACKAGES).filter((name) =>
    // The MCP SDK depends on ajv.
    name !== "ajv" && PACKAGES[name]?.every((path) => /^(?:tests|examples|tools)\//.test(path))
  );
  deepEqual(others.filter((name) => files.includes(` ${name}/`)), []);
}

async function checkTls(host: BareHost, program: string, directory: string): Promise<void> {
  const { ca, cert, key } = makeCertificates(directory, "server");
  const serveAndLock = async () => {
    const flags = ["--directory", `${directory}/locks`, "--tls-cert", cert, "--tls-key", key];
    await using daemon = await host.serve(program, flags);
    const env = { DISTRILOCK_SERVER: daemon.server.replace(":", "s:"), DISTRILOCK_CA_FILE: ca };
    const { code, errors } = await host.run(program, ["lock", "job", "--", "sh", "-c", "exit 7"], env);
    equal(code, 7, errors);
  };
  if (await canFetchDenort()) await serveAndLock();
  else await rejects(serveAndLock, /Cannot set up TLS.*found 2\.7\.11.*Use the npm package/);
}

async function checkExample(host: BareHost, program: string): Promise<void> {
  const [example, directory] = [`${program}-example`, `${program}-locks`];
  await compileProgram(example, "examples/without_daemon.ts");
  const { errors } = await host.run(example, [directory]);
  match(errors, /a compiled program cannot start one\. Run "distrilock serve"/);
  await using _daemon = await host.serve(program, ["--directory", directory]);
  const served = await host.run(example, [directory]);
  match(served.output, /^holding nightly/, served.errors);
}

Deno.test("the compile task includes every Deno worker script", () => {
  const task = compileArgs();
  const included = task.filter((_, index) => task[index - 1] === "--include");
  const workers = [...sources("client/"), ...sources("server/")].filter((path) =>
    /[_/]worker\.ts$/.test(path)
  );
  // These modules are not workers, but are loaded the same way.
  const lazy = ["agents/mcp.ts", "agents/changes.ts", "agents/init.ts"];
  const loaded = [...workers.filter((path) => !path.includes("/browser/")), ...lazy];
  deepEqual(loaded.toSorted(), included.toSorted());
  for (const path of included) ok(Deno.statSync(new URL(path, ROOT)).isFile);
});

async function checkStore(host: BareHost, program: string, flags: string[]): Promise<void> {
  await using daemon = await host.serve(program, flags);
  const env = { DISTRILOCK_SERVER: daemon.server };
  const { code, errors } = await host.run(program, ["lock", "job", "--", "sh", "-c", "exit 7"], env);
  equal(code, 7, errors);
}

async function checkDatabases(test: Deno.TestContext, host: BareHost, program: string): Promise<void> {
  await test.step({
    name: "works with an etcd cluster",
    ignore: NO_ETCD !== undefined,
    async fn() {
      await using cluster = await EtcdCluster.start({ members: 1 });
      await checkStore(host, program, ["--etcd", cluster.urls]);
    },
  });

  await test.step({
    name: "works with PostgreSQL",
    ignore: NO_POSTGRES !== undefined,
    async fn() {
      await using server = await PostgresServer.create();
      await checkStore(host, program, ["--postgres", server.url]);
    },
  });
}

Deno.test("[smoke:binary] the compiled binary contains both daemon and client", async (test) => {
  using directory = temporaryDirectory();
  const program = `${directory.path}/distrilock`;
  const files = await compileProgram(program);
  const host = new BareHost(directory.path);
  const locks = ["--directory", `${directory.path}/locks`];

  await test.step("excludes test and example dependencies", () => checkEmbedded(files));

  await test.step("prints usage", async () => {
    const { code, output } = await host.run(program, ["--help"]);
    deepEqual([code, output.includes("serve")], [0, true]);
  });

  await test.step("runs a command under a lock", async () => {
    await using daemon = await host.serve(program, locks);
    const env = { DISTRILOCK_SERVER: daemon.server };
    const script = 'echo "$DISTRILOCK_NAME $DISTRILOCK_MODE $DISTRILOCK_TOKEN"; exit 7';
    const { code, output, errors } = await host.run(program, ["lock", "job", "--", "sh", "-c", script], env);
    equal(code, 7, errors);
    match(output, /^job EX [1-9]\d*\n$/);
    equal(daemon.log.includes('"server.old_runtime"'), !await canFetchDenort(), daemon.log);
  });

  await test.step("serves the web UI, its assets and metrics", async () => {
    await using daemon = await host.serve(program, locks, "127.0.0.1:0");
    await checkPage(daemon.page);
  });

  await test.step("serves a WebSocket client", async () => {
    await using daemon = await host.serve(program, locks, "127.0.0.1:0");
    await using client = await connect(`ws://${new URL(daemon.page).host}/v1/ws`);
    equal(await client.request("job", (lock) => lock.verify()), true);
  });

  await test.step("serves TLS, or refuses it on an old runtime", () =>
    checkTls(host, program, directory.path));
  await test.step("runs the claims daemon and the hooks", () => checkClaims(host, program, directory.path));
  await test.step("serves a compiled program that uses openDirectory", () => checkExample(host, program));

  await test.step("runs doctor, which spawns the binary again", async () => {
    const { code, output, errors } = await host.run(program, ["doctor", ...locks]);
    equal(code, 0, output + errors);
  });

  await checkDatabases(test, host, program);

  await test.step("a program compiled with the same options includes all workers", async () => {
    const workers = `${directory.path}/workers`;
    await compileProgram(workers, "tests/support/workers_program.ts");
    await using daemon = await host.serve(program, locks);
    const { code, output, errors } = await host.run(workers, [daemon.server]);
    deepEqual([code, output], [0, "renewed\ndone\n"], errors);
  });
});

const oldDeno = (await openToolbox()).compiler?.deno;
if (!oldDeno) console.warn("skipped: the start on an old Deno, since there is none for this machine");

Deno.test("running from source reports an unsupported Deno version", { ignore: !oldDeno }, async () => {
  using directory = temporaryDirectory();
  const run = (...args: string[]) => runProgram(oldDeno!, args, { cwd: directory.path });
  const config = ["--quiet", "--frozen", "--config", fileURLToPath(new URL("deno.json", ROOT))];
  await rejects(
    run("run", "-A", ...config, `${ROOT}server/main.ts`),
    /ended with 69\s+distrilock: Cannot run: Deno 2\.9 or later is required \(found 2\.7\.11\)\.\n$/,
  );
  await rejects(
    run("eval", ...config, `import { openDirectory } from "${ROOT}mod.ts"; await openDirectory("locks");`),
    /Cannot open locks: Deno 2\.9 or later is required \(found 2\.7\.11\)/,
  );
});

/** Returns the packages that a Deno command downloads into an empty cache. */
async function fetchedBy(args: readonly string[]): Promise<(string | undefined)[]> {
  using directory = temporaryDirectory();
  const { success, stderr } = await new Deno.Command(Deno.execPath(), {
    args: [...args],
    cwd: ROOT,
    env: { DENO_DIR: directory.path, NO_COLOR: "1" },
    stdout: "null",
    stderr: "piped",
  }).output();
  const text = new TextDecoder().decode(stderr);
  ok(success, text);
  const downloads = text.matchAll(/^Download \S+?\/\/[^/]+\/(\S+)\/-\/\S+\.tgz$/gm);
  return [...downloads].map(([, name]) => name).toSorted();
}

// Any `deno task` fetches all packages of the project, so the quick start in a clone uses `deno run`.
Deno.test("running from source downloads only the packages that the daemon needs", async () => {
  deepEqual(await fetchedBy(["run", "-A", "server/main.ts", "--version"]), [
    "@bufbuild/protobuf",
    "@opentelemetry/api",
    "croner",
    "hono",
    "node-forge",
    // The PostgreSQL driver, and its dependencies.
    ...[
      "pg",
      "pg-cloudflare",
      "pg-connection-string",
      "pg-int8",
      "pg-pool",
      "pg-protocol",
      "pg-types",
      "pgpass",
    ],
    ...["postgres-array", "postgres-bytea", "postgres-date", "postgres-interval", "split2", "xtend"],
  ]);
});
