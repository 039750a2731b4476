// The npm package `distrilock`, installed from its tarball without scripts, on a host that has only Node.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { existsSync, readdirSync } from "node:fs";
import { setTimeout as delay } from "node:timers/promises";
import { pathToFileURL } from "node:url";
import { connect } from "../../../../client/mod.ts";
import { SOFTWARE_VERSION } from "../../../../client/protocol/version.ts";
import { Libc } from "../../../../ffi/libc.ts";
import { ASSETS } from "../../../../server/web/assets.ts";
import { packed } from "../../../support/packed.ts";
import { hasOpenssl, makeCertificates } from "../../../support/daemon/certificates.ts";
import { BareHost } from "../../../support/daemon/compiled_program.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { codeBlocks } from "../../../support/document_code.ts";
import { EtcdCluster, NO_ETCD } from "../../../support/etcd/etcd_cluster.ts";
import { NO_POSTGRES, PostgresServer } from "../../../support/postgres/server.ts";
import { within } from "../../../support/eventually.ts";
import { openToolbox, runProgram } from "./toolbox.ts";

const INSTALL = ["install", "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund"];
const FREE_PORTS = "--address 127.0.0.1:0 --http-address 127.0.0.1:0";

let root: string;
let host: BareHost;
let tarballs: string[];
/** The globally installed command. */
let distrilock: string;
/** A project that depends on both packages. */
let app: string;

Deno.test.beforeAll(async () => {
  root = Deno.makeTempDirSync({ prefix: "distrilock package " });
  [distrilock, app] = [`${root}/bin/distrilock`, `${root}/app`];
  host = new BareHost(root);
  for (const name of ["node", "npm", "npx"]) {
    const path = await runProgram("sh", ["-c", `command -v ${name}`], { cwd: root });
    Deno.symlinkSync(path.trim(), `${root}/bin/${name}`);
  }
  tarballs = [await packed("server", root), await packed("client", root)];
  await runProgram("npm", [...INSTALL, "--global", "--prefix", root, ...tarballs], { cwd: root });
  Deno.mkdirSync(app);
  const serve = `distrilock serve ${FREE_PORTS}`;
  const scripts = { locks: serve, background: `${serve} & read line <gate` };
  Deno.writeTextFileSync(`${app}/package.json`, JSON.stringify({ private: true, scripts }));
  Deno.writeTextFileSync(`${app}/deno.json`, "The server must not read the project's configuration.");
  await runProgram("npm", [...INSTALL, ...tarballs], { cwd: app });
});

Deno.test.afterAll(() => Deno.removeSync(root, { recursive: true }));

async function checkLock(server: string, env: Readonly<Record<string, string>> = {}): Promise<void> {
  const args = ["lock", "job", "--server", server, "--", "sh", "-c", "echo $DISTRILOCK_TOKEN; exit 7"];
  const { code, output, errors } = await host.run(distrilock, args, env);
  deepEqual([code, errors], [7, ""]);
  match(output, /^[1-9]\d*\n$/);
}

/** Runs a script in the project and returns its output. */
async function runScript(name: string, script: string, env?: Record<string, string>): Promise<string> {
  Deno.writeTextFileSync(`${app}/${name}`, script);
  const { code, output, errors } = await host.run("node", [`${app}/${name}`], env);
  deepEqual([code, errors], [0, ""]);
  return output;
}

/** Starts a daemon through a command line in the project. The log closes when the daemon has exited. */
async function launch(command: string) {
  const child = host.start("sh", ["-c", `cd "${app}" && exec ${command}`]);
  const ready = Promise.withResolvers<{ pid: number; tcp: string }>();
  let [log, isClosed] = ["", false];
  const closed = (async () => {
    for await (const text of child.stderr.pipeThrough(new TextDecoderStream())) {
      const [line] = /^.*"server\.ready".*\n/m.exec(log += text) ?? [];
      if (line) ready.resolve(JSON.parse(line));
    }
    isClosed = true;
    ready.reject(new Error(log));
    await Promise.all([child.status, child.stdout.cancel()]);
    return log;
  })();
  const { pid, tcp } = await ready.promise;
  return {
    child,
    closed,
    url: `distrilock://${tcp}`,
    async [Symbol.asyncDispose]() {
      if (!isClosed) Deno.kill(pid, "SIGKILL");
      await closed;
    },
  };
}

Deno.test("the server package serves the CLI, the web UI and WebSocket clients", async () => {
  using directory = temporaryDirectory();
  await using daemon = await host.serve(distrilock, ["--directory", directory.path], "127.0.0.1:0");
  await checkLock(daemon.server);
  for (const [path, { text }] of ASSETS) equal(await (await fetch(new URL(path, daemon.page))).text(), text);
  await using client = await connect(`ws://${new URL(daemon.page).host}`);
  ok(await client.request("job", (lock) => lock.verify()));
});

/** What Node's main thread has loaded and started by the time that it exits. */
interface Startup {
  readonly modules: readonly string[];
  readonly programCount: number;
  /** For each thread, the names of the package's files that had been loaded before it. */
  readonly threads: readonly (readonly string[])[];
}

const STARTUP_RECORDER = `
  const { subscribe } = require("node:diagnostics_channel");
  const { basename } = require("node:path");
  const startup = { programCount: 0, threads: [] };
  const files = () => Object.keys(require.cache).filter((path) => path !== __filename);
  subscribe("child_process", () => startup.programCount++);
  subscribe("worker_threads", () => startup.threads.push(files().map((path) => basename(path))));
  process.on("exit", () => {
    const modules = process.moduleLoadList.map((entry) => entry.replace("NativeModule ", ""));
    require("node:fs").writeFileSync(__filename + ".json", JSON.stringify({ ...startup, modules }));
  });`;

/** Runs an installed command, which must succeed. */
async function startupOf(program: string, args: readonly string[], server = ""): Promise<Startup> {
  const recorder = `${root}/recorder.cjs`;
  Deno.writeTextFileSync(recorder, STARTUP_RECORDER);
  const { code, errors } = await host.run("node", ["--require", recorder, program, ...args], {
    DISTRILOCK_SERVER: server,
  });
  equal(code, 0, errors);
  return JSON.parse(Deno.readTextFileSync(`${recorder}.json`));
}

function slowModules({ modules }: Startup): string[] {
  return ["tls", "crypto", "internal/modules/esm/module_job"].filter((name) => modules.includes(name));
}

Deno.test("the commands of both packages load and start only what they need", async () => {
  using directory = temporaryDirectory();
  await using daemon = await host.serve(distrilock, ["--directory", directory.path]);
  for (const program of [distrilock, `${distrilock}-client`]) {
    const ls = await startupOf(program, ["ls"], daemon.server);
    deepEqual([slowModules(ls), ls.programCount, ls.threads], [[], 0, []]);
    // The programs are the watchdog and two signal probes. The thread starts the command.
    const lock = await startupOf(program, ["lock", "x", "--", "sh", "-c", ":"], daemon.server);
    deepEqual([slowModules(lock), lock.programCount, lock.threads.length], [[], 3, 1]);
    const job = ["once", "job", "--every", "1h", "--force", "--", "sh", "-c", ":"];
    const once = await startupOf(program, job, daemon.server);
    deepEqual([slowModules(once), once.programCount, once.threads.length], [[], 3, 1]);
    const capturing = await startupOf(program, job.toSpliced(2, 0, "--capture"), daemon.server);
    deepEqual([slowModules(capturing), capturing.programCount, capturing.threads.length], [["crypto"], 4, 1]);
  }
});

Deno.test("the thread for a command starts before the CLI loads, and detects a real-time signal", async () => {
  using directory = temporaryDirectory();
  await using daemon = await host.serve(distrilock, ["--directory", directory.path]);
  for (const command of ["lock", "once", "lead"]) {
    deepEqual((await startupOf(distrilock, [command, "--help"])).threads, [["distrilock.cjs"]]);
  }
  const args = ["lock", "x", "--server", daemon.server, "--", "sh", "-c", "kill -35 $$"];
  deepEqual(await host.run(distrilock, args), { code: 128 + 35, output: "", errors: "" });
});

Deno.test("on Node 24, the CLI caches its code only in a directory of its user, and works without one", async () => {
  const [{ node24 }, temporary] = [await openToolbox(), Deno.makeTempDirSync({ dir: root })];
  const run = async (env: Record<string, string>) => {
    const { code, errors } = await host.run(node24!, [distrilock, "ls", "--help"], {
      TMPDIR: temporary,
      ...env,
    });
    deepEqual([code, errors], [0, ""]);
  };
  for (const name of ["ana", "caches"]) Deno.mkdirSync(`${root}/${name}`);
  Deno.chmodSync(temporary, 0o1777);
  for (const HOME of ["", "/dev/null", `${temporary}/missing`, temporary]) await run({ HOME });
  if (Deno.uid() === 0) {
    Deno.chmodSync(temporary, 0o755);
    Deno.chownSync(temporary, 65_534, 65_534);
    await run({ HOME: temporary });
  }
  await run({ HOME: `${root}/ana`, XDG_CACHE_HOME: "~/.cache" });
  await run({ XDG_CACHE_HOME: `${root}/caches` });

  for (const cache of [`${root}/ana/.cache/distrilock`, `${root}/caches/distrilock`]) {
    equal(
      readdirSync(cache, { recursive: true, withFileTypes: true }).filter((each) => each.isFile()).length,
      1,
    );
  }
  deepEqual(readdirSync(temporary), []);
});

Deno.test("a thread that cannot start is reported only if there is a command to run", async () => {
  using directory = temporaryDirectory();
  await using daemon = await host.serve(distrilock, ["--directory", directory.path]);
  const preload = `${root}/no_threads.cjs`;
  Deno.writeTextFileSync(preload, 'require("worker_threads").Worker = function () { throw Error("EAGAIN") }');
  const lock = ["lock", "x", "--no-wait", "--quiet", "--server", daemon.server, "--", "sh", "-c", "echo ran"];
  const args = ["--require", preload, distrilock, ...lock];
  deepEqual(await host.run("node", args), {
    code: 0,
    output: "ran\n",
    errors: "distrilock: Cannot start a thread, so a real-time signal would go unnoticed: EAGAIN\n",
  });
  await using client = await connect(daemon.server);
  await using _lock = await client.acquire("x");
  deepEqual(await host.run("node", args), { code: 75, output: "", errors: "" });
});

Deno.test("the version is printed without Deno, and a failed write is reported", async () => {
  for (const word of ["--version", "-v", "version"]) {
    equal((await host.run(distrilock, [word])).output, `distrilock ${SOFTWARE_VERSION}\n`);
    equal((await startupOf(distrilock, [word])).programCount, 0);
  }
  equal((await startupOf(distrilock, ["--version"])).modules.includes("child_process"), false);
  const { code, errors } = await host.run("sh", ["-c", "distrilock --version >/dev/full"]);
  equal(code, 64);
  match(errors, /^distrilock: Cannot write to standard output: ENOSPC/);
});

Deno.test("the cron guide works with a Node that is outside cron's PATH", async () => {
  using directory = temporaryDirectory();
  await using daemon = await host.serve(distrilock, ["--directory", directory.path]);
  const guide = Deno.readTextFileSync(new URL("../../../../docs/guides/cron.md", import.meta.url));
  const [printPath = "", entry = "", register = ""] = codeBlocks(guide, "sh").map(({ text }) => text);
  const shell = (script: string, env = {}) =>
    host.run("/bin/sh", ["-c", script], { DISTRILOCK_SERVER: daemon.server, ...env });
  equal((await shell(register)).code, 0);
  match((await shell("distrilock jobs")).output, /nightly +pending +never/);

  const command = entry.replace(/^(\S+ +){5}/, "").replace(/\S+nightly-job/, "sh -c 'echo ran'");
  const cronEnvironment = { PATH: directory.path };
  equal((await shell(command, cronEnvironment)).code, 127);
  const [name, value] = (await shell(printPath)).output.trim().split("=");
  deepEqual(await shell(command, { ...cronEnvironment, [name!]: value }), {
    code: 0,
    output: "ran\n",
    errors: "",
  });
});

Deno.test("the server package serves TLS on both ports", { ignore: !hasOpenssl() }, async () => {
  using directory = temporaryDirectory();
  const { ca, cert, key } = makeCertificates(directory.path, "server");
  const flags = ["--directory", `${directory.path}/locks`, "--tls-cert", cert, "--tls-key", key];
  await using daemon = await host.serve(distrilock, flags, "127.0.0.1:0");
  await checkLock(daemon.server.replace("://", "s://"), { DISTRILOCK_CA_FILE: ca });
  using client = Deno.createHttpClient({ caCerts: [Deno.readTextFileSync(ca)] });
  equal(await (await fetch(daemon.page.replace("://", "s://"), { client })).text(), ASSETS.get("/")!.text);
});

Deno.test("the server package joins a cluster with TLS", {
  ignore: NO_ETCD !== undefined || !hasOpenssl(),
}, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  using directory = temporaryDirectory();
  const { cert, key } = makeCertificates(directory.path, "test");
  await using daemon = await host.serve(distrilock, [
    "--etcd",
    cluster.urls,
    "--tls-cert",
    cert,
    "--tls-key",
    key,
  ]);
  match(daemon.log, /"cluster\.active"/);
});

Deno.test("the server package stores locks in etcd", { ignore: NO_ETCD !== undefined }, async () => {
  await using cluster = await EtcdCluster.start({ members: 1 });
  await using daemon = await host.serve(distrilock, ["--etcd", cluster.urls]);
  await checkLock(daemon.server);
});

Deno.test(
  "the server package stores locks in PostgreSQL",
  { ignore: NO_POSTGRES !== undefined },
  async () => {
    await using server = await PostgresServer.create();
    await using daemon = await host.serve(distrilock, ["--postgres", server.url]);
    await checkLock(daemon.server);
  },
);

Deno.test("the server package runs doctor's second process inside a project", async () => {
  const { output, errors } = await host.run("sh", [
    "-c",
    `cd "${app}" && node_modules/.bin/distrilock doctor`,
  ]);
  match(output, /^ok +two processes/m, output + errors);
});

Deno.test("the server package's NFS worker runs a job", async () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  using stack = new DisposableStack();
  const script = pathToFileURL(`${app}/node_modules/distrilock/lib/nfs_worker.js`);
  const worker = stack.adopt(new Worker(script, { type: "module" }), (worker) => worker.terminate());
  Deno.writeTextFileSync(`${directory.path}/file`, "");
  worker.postMessage(libc.path);
  worker.postMessage(["list", directory.path]);
  const { data } = await new Promise<MessageEvent>((resolve) => worker.onmessage = resolve);
  deepEqual(data, ["file"]);
});

Deno.test("the server package runs the MCP server, lists its claims and checks shell commands", async () => {
  using repository = temporaryDirectory();
  const cwd = repository.path;
  Deno.mkdirSync(`${cwd}/.git`);
  const mcp = new Deno.Command(distrilock, { args: ["mcp"], cwd, stdin: "piped", stdout: "piped" }).spawn();
  await using stack = new AsyncDisposableStack();
  stack.defer(async () => equal((await mcp.status).code, 0));
  const responses = stack.adopt(mcp.stdout.getReader(), (reader) => reader.cancel());
  const requests = stack.adopt(mcp.stdin.getWriter(), (writer) => writer.close());
  const params = { name: "claim", arguments: { paths: ["a.ts"], reason: "edit" } };
  const request = JSON.stringify({ jsonrpc: "2.0", id: 1, method: "tools/call", params });
  await requests.write(new TextEncoder().encode(`${request}\n`));
  await responses.read();
  match(await runProgram(distrilock, ["claims"], { cwd }), /^a\.ts +held/m);
  const tool = { tool_name: "Bash", tool_input: { command: "rm a.ts" } };
  const payload = JSON.stringify({ hook_event_name: "PreToolUse", session_id: "other", ...tool });
  const script = `echo '${payload}' | '${distrilock}' agents hook codex`;
  match(await runProgram("sh", ["-c", script], { cwd }), /"deny".*a\.ts: claimed/);
});

for (
  const [command, signal] of [
    [`distrilock serve ${FREE_PORTS}`, "SIGKILL"],
    [`npx --offline distrilock serve ${FREE_PORTS}`, "SIGTERM"],
    ["npm run locks", "SIGTERM"],
  ] as const
) {
  Deno.test(`${signal} to ${command.split(" ")[0]} leaves no orphaned daemon`, async () => {
    await using daemon = await launch(command);
    daemon.child.kill(signal);
    const log = await within("the daemon exits", daemon.closed);
    equal(log.includes('"server.signal"'), signal === "SIGTERM", log);
  });
}

Deno.test("the launcher survives SIGUSR1, and opens no debugger", async () => {
  await using daemon = await launch(`distrilock serve ${FREE_PORTS}`);
  daemon.child.kill("SIGUSR1");
  await checkLock(daemon.url);
  daemon.child.kill("SIGTERM");
  const log = await within("the daemon exits", daemon.closed);
  equal(/debugger|inspector/i.test(log), false, log);
  match(log, /"server.signal"/);
});

Deno.test("a daemon that an npm script starts in the background outlives the script", async () => {
  await runProgram("mkfifo", ["gate"], { cwd: app });
  await using daemon = await launch("npm run background");
  await runProgram("sh", ["-c", "echo >gate"], { cwd: app });
  await daemon.child.status;
  // Allow the launcher several polls of its parent.
  await delay(1_000);
  await checkLock(daemon.url);
});

Deno.test("without Deno, the server package explains the problem and still prints help", async () => {
  using directory = temporaryDirectory();
  await runProgram("tar", ["xzf", tarballs[0]!], { cwd: directory.path });
  const launcher = `${directory.path}/package/node/distrilock.cjs`;
  const { code, errors } = await host.run("node", [launcher, "serve"]);
  equal(code, 69);
  match(errors, /^distrilock: Cannot run the server: @deno\/\S+ is missing.*\n$/);
  match((await host.run("node", [launcher, "--help"])).output, /^ {2}lock /m);
});

Deno.test("the startServer example in the server package's README runs unmodified", async () => {
  const readme = Deno.readTextFileSync(`${app}/node_modules/distrilock/README.md`);
  match(await runScript("example.mjs", /^```js\n([^]*?)^```/m.exec(readme)![1]!), /^token \d+\n$/);
});

Deno.test("startServer starts independent servers, reports startup errors, and cleans up", async () => {
  using temporary = temporaryDirectory();
  const script = `
    const { equal, ok, rejects } = require("node:assert/strict");
    const { connect } = require("@distrilock/client");
    const { startServer } = require("distrilock");
    (async () => {
      const servers = await Promise.all([startServer(), startServer({ args: ["--log-level", "error"] })]);
      for (const { url, httpUrl } of servers) {
        ok(await (await connect(url, { grace: 0 })).tryAcquire("job"));
        equal((await fetch(httpUrl + "/readyz")).status, 200);
      }
      await Promise.all([servers[0].stop(), servers[0].stop(), servers[1][Symbol.asyncDispose]()]);
      for (const { httpUrl } of servers) await rejects(fetch(httpUrl));
      await rejects(startServer({ args: ["--nonsense"] }), { code: "START_FAILED", message: /--nonsense/ });
      console.log("done");
      process.exit();
    })();`;
  const env = { TMPDIR: temporary.path, DISTRILOCK_CONFIG: "missing.json" };
  equal(await runScript("servers.cjs", script, env), "done\n");
  deepEqual(readdirSync(temporary.path), []);
});

Deno.test("the types of startServer compile in ES modules and CommonJS", async () => {
  const program = `import { type Server, startServer } from "distrilock";
    export async function main(): Promise<string> {
      await using server: Server = await startServer({ args: [] });
      // @ts-expect-error: args is an array.
      await startServer({ args: "" });
      return server.url + server.httpUrl;
    }`;
  const files = ["typed.mts", "typed.cts"];
  for (const name of files) Deno.writeTextFileSync(`${app}/${name}`, program);
  const tsc = `${(await openToolbox()).packages}/typescript52/bin/tsc`;
  const flags = ["--strict", "--noEmit", "--module", "node16", "--lib", "es2022"];
  await runProgram("node", [tsc, ...flags, ...files], { cwd: app });
});

Deno.test("the server package pins the tested Deno and includes third-party licences", () => {
  const installed = `${app}/node_modules/distrilock`;
  const { optionalDependencies } = JSON.parse(Deno.readTextFileSync(`${installed}/package.json`));
  deepEqual(new Set(Object.values(optionalDependencies)), new Set([Deno.version.deno]));
  ok(existsSync(`${installed}/LICENSE`));
  match(Deno.readTextFileSync(`${installed}/THIRD_PARTY_NOTICES.txt`), /^=+ hono .*\n\nMIT License/m);
});
