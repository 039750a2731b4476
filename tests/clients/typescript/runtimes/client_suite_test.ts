/**
 * Runs the client suite on every runtime and transport from the packed tarball, and on Deno also from source.
 *
 * @module
 */
import { equal, match } from "node:assert/strict";
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { createServer } from "node:tls";
import { fileURLToPath } from "node:url";
import { connectWith } from "../../../../client/typescript/connect.ts";
import { type ConnectedClient, type ConnectOptions, openDirectory } from "../../../../mod.ts";
import {
  forgeCertificates,
  hasOpenssl,
  makeCertificates,
  startTlsDaemon,
} from "../../../support/daemon/certificates.ts";
import { startDaemon, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { eventually, within } from "../../../support/eventually.ts";
import { helperDirectory } from "../../../support/daemon/helper_daemons.ts";
import { suiteForProcesses } from "./bundles.ts";
import { type Host, openHost } from "./host.ts";
import { checkOutcomes } from "./outcomes.ts";
import { installedProject, type Project } from "./project.ts";
import type { TransportName } from "./suite/fixture.ts";
import {
  EMBEDDED_CASE_NAMES,
  type Outcome,
  runEmbeddedCases,
  WITHOUT_FFI_CASE_NAMES,
} from "./suite/suite.ts";
import { openToolbox, runProgram } from "./toolbox.ts";

/** An executable and the arguments that precede the suite's own. */
type Runtime = readonly [string, ...string[]];

const SOURCES_MAIN = fileURLToPath(new URL("./suite/process_main.ts", import.meta.url));
/** Timeout for a whole run, in milliseconds. */
const RUN_MS_MAX = 60_000;

const { node24, bun, packages } = await openToolbox();
const node20 = (await nodeMajor()) === 20 ? "node" : undefined;
const deno = Deno.execPath();

const RUNS: readonly (readonly [string, readonly (string | undefined)[], TransportName, string?])[] = [
  ["Deno", [deno, "run", "-A", "--quiet"], "tcp"],
  ["Deno", [deno, "run", "-A", "--quiet"], "websocket"],
  ["Node 20", [node20], "tcp"],
  ["Node 20 with ws", [node20], "websocket", `${packages}/ws`],
  ["Node 20 with --experimental-websocket", [node20, "--experimental-websocket"], "websocket"],
  ["Node 24", [node24], "tcp"],
  ["Node 24", [node24], "websocket"],
  ["Bun", [bun, "run"], "tcp"],
  ["Bun", [bun, "run"], "websocket"],
];

let project: Project | undefined;

Deno.test.beforeAll(async () => {
  project = await installedProject();
  await Deno.writeTextFile(`${project.path}/suite.mjs`, suiteForProcesses());
});

Deno.test.afterAll(async () => {
  await project?.[Symbol.asyncDispose]();
});

for (const transport of ["tcp", "websocket"] as const) {
  Deno.test(`client: the suite passes from the sources on Deno (${transport})`, async () => {
    await using host = await openHost();
    checkOutcomes(await runSuiteProcess([deno, "run", "-A", "--quiet"], SOURCES_MAIN, host, transport));
  });

  Deno.test(`client: the suite passes against a daemon without FFI (${transport})`, async () => {
    await using host = await openHost(undefined, { withoutFfi: true });
    checkOutcomes(
      await runSuiteProcess([deno, "run", "-A", "--quiet"], SOURCES_MAIN, host, transport),
      WITHOUT_FFI_CASE_NAMES,
    );
  });
}

Deno.test("client: the suite passes with openDirectory", async () => {
  await using directory = helperDirectory();
  const open = async (options: ConnectOptions) =>
    await openDirectory(directory.path, { grace: 0, ...options }) as ConnectedClient;
  checkOutcomes(await runEmbeddedCases(open, "suite"), EMBEDDED_CASE_NAMES);
});

for (const [name, args, transport, module] of RUNS) {
  const ignore = args[0] === undefined;
  if (ignore) console.warn(`skipped: the suite of the client on ${name}, which is not installed`);
  const fn = async () => {
    await using host = await openHost();
    checkOutcomes(
      await runSuiteProcess(args as Runtime, `${project!.path}/suite.mjs`, host, transport, module),
    );
  };
  Deno.test({ name: `client: the suite passes from the tarball on ${name} (${transport})`, ignore, fn });
}

Deno.test({
  name: "the renewal worker starts regardless of Node's flags, including -e",
  ignore: node20 === undefined,
  async fn() {
    await using running = await startDaemon();
    const program = `import { connect } from "@distrilock/client";
      const client = await connect("${running.url}", { liveness: "process" });
      console.log((await client.acquire("a")).held);
      await client.close();`;
    await Deno.writeTextFile(`${project!.path}/flags.mjs`, program);
    for (const args of [["flags.mjs"], ["--input-type", "module", "-e", program]]) {
      const flags = ["--max-old-space-size=4096", "--expose-gc"];
      equal(await runProgram(node20!, [...flags, ...args], { cwd: project!.path }), "true\n");
    }
  },
});

Deno.test("a missing renewal worker gives an actionable error", async (test) => {
  const { path } = project!;
  await runProgram("cp", ["-rL", "node_modules/@distrilock/client", "shipped"], { cwd: path });
  await Deno.remove(`${path}/shipped/typescript/worker/distrilock_worker.js`);
  const text = `const shipped = await import("./shipped/mod.js");
    await shipped.connect("distrilock://127.0.0.1:9", { liveness: "process" })
      .catch(({ message }) => console.log(message));`;
  await onEveryRuntime(test, { name: "shipped", text }, async (run) => {
    match(await run(), /Set the worker option to its path or URL/);
  });
});

/** A program that can use `connect` without importing it. */
interface Script {
  readonly name: string;
  readonly text: string;
  readonly env?: Record<string, string>;
}

/** Calls `check` in one step per runtime. Its argument runs the script there, and returns the output. */
async function onEveryRuntime(
  test: Deno.TestContext,
  { name, text, env = {} }: Script,
  check: (run: (...args: string[]) => Promise<string>) => Promise<void>,
): Promise<void> {
  const cwd = project!.path;
  Deno.writeTextFileSync(`${cwd}/${name}.mjs`, `import { connect } from "@distrilock/client";${text}`);
  const runtimes = { "Deno": deno, "Node 20": node20, "Node 24": node24, "Bun": bun };
  for (const [runtime, program] of Object.entries(runtimes)) {
    const flags = runtime === "Deno" ? ["run", "-A", "--quiet"] : [];
    const run = (...args: string[]) =>
      within(`${runtime} exits`, runProgram(program!, [...flags, `${name}.mjs`, ...args], { cwd, env }));
    await test.step({ name: `on ${runtime}`, ignore: program === undefined, fn: () => check(run) });
  }
}

/** Script that waits for a lock, then finishes without closing its client. */
const UNREF_SCRIPT = `
const [url, ca] = process.argv.slice(2);
const client = await connect(url, { name: "leaving", unref: true, ...(ca && { ca }) });
const lock = await client.acquire("a");
console.log(lock.held);`;

const openssl = hasOpenssl();

for (const tls of [false, true]) {
  const name = "a process with an unref client waits for pending responses, then exits without closing it";
  Deno.test({ name: tls ? `${name}, over TLS` : name, ignore: tls && !openssl }, async (test) => {
    using files = temporaryDirectory();
    const certificates = tls ? makeCertificates(files.path, "right") : undefined;
    const flags = certificates ? ["--tls-cert", certificates.cert, "--tls-key", certificates.key] : [];
    await using running = await startDaemon({ flags });
    const url = certificates ? `distrilocks://localhost:${running.tcpPort}` : running.url;
    const ca = certificates && Deno.readTextFileSync(certificates.ca);
    await using holder = await connectWith(url, ca ? { ca } : {}, {});
    await onEveryRuntime(test, { name: "leaving", text: UNREF_SCRIPT }, async (run) => {
      const lock = await holder.acquire("a");
      const leaving = run(url, ca ?? "");
      await eventually("the request is queued", async () => (await holder.who("a")).waitingCount === 1);
      await lock.release();
      equal(await leaving, "true\n");
    });
  });
}

/** Tries each address, and prints the errors. */
const CONNECT_ERRORS_SCRIPT = `
const [ca, ...urls] = process.argv.slice(2);
for (const url of urls) {
  await connect(url, { ca, accessKey: "secret", connectTimeout: 1000 }).catch(({ message }) => console.log(message));
}`;

Deno.test({
  name:
    "a client sends nothing to a server with a forged or mismatched certificate, regardless of NODE_TLS_REJECT_UNAUTHORIZED",
  ignore: !openssl,
  async fn(test) {
    using files = temporaryDirectory();
    await using servers = new AsyncDisposableStack();
    const trusted = makeCertificates(files.path, "right");
    const [ca, key] = [Deno.readTextFileSync(trusted.ca), Deno.readTextFileSync(trusted.key)];
    const urls: string[] = [];
    let received = "";
    const impostors = [
      ...forgeCertificates(files.path, "right", trusted).map((cert) => [cert, "127.0.0.1", "localhost"]),
      [Deno.readTextFileSync(trusted.cert), "127.0.0.2", "127.0.0.2"],
    ];
    for (const [cert, address, host] of impostors) {
      const server = servers.use(createServer({ cert, key }, (socket) => {
        socket.on("error", () => {}).on("data", (bytes) => {
          received += bytes;
          socket.destroy();
        });
      }));
      await once(server.listen(0, address), "listening");
      urls.push(`distrilocks://${host}:${(server.address() as AddressInfo).port}`);
    }
    await onEveryRuntime(test, {
      name: "trying",
      text: CONNECT_ERRORS_SCRIPT,
      env: { NODE_TLS_REJECT_UNAUTHORIZED: "0" },
    }, async (run) => {
      const errors = (await run(ca, ...urls)).trim().split("\n");
      equal(received, "");
      equal(
        errors.filter((error) => /^Cannot connect to .*certificate/.test(error)).length,
        urls.length,
        `${errors}`,
      );
    });
  },
});

Deno.test({
  name: "a client requires a host name on Bun versions that accept any certificate for an IP address",
  ignore: !openssl || !bun,
  async fn() {
    await using daemon = await startTlsDaemon();
    const script = `
      import { connect } from "@distrilock/client";
      Object.defineProperty(process.versions, "bun", { value: "1.3.11" });
      for (const host of ["127.0.0.1", "localhost"]) {
        await connect("distrilocks://" + host + ":${daemon.tcpPort}", { ca: process.env.CA })
          .then((client) => client.close()).then(() => "ok", ({ message }) => message).then(console.log);
      }`;
    const output = await runProgram(bun!, ["-e", script], { cwd: project!.path, env: { CA: daemon.ca } });
    match(output, /^Cannot connect to .*Bun before 1\.4 .*host name.*\nok\n$/);
  },
});

/** Script that passes the CA as bytes, with a byte order mark, and as an empty string. */
const CA_FORMATS_SCRIPT = `
import { Buffer } from "node:buffer";
const [url, text] = process.argv.slice(2);
for (const ca of [Buffer.from(text), "\\ufeff" + text, ""]) {
  console.log(await connect(url, { ca }).then((client) => client.close(), ({ message }) => message) ?? "ok");
}`;

Deno.test(
  { name: "every runtime accepts the same ca formats and rejects an empty string", ignore: !openssl },
  async (test) => {
    await using daemon = await startTlsDaemon();
    await onEveryRuntime(test, { name: "trusting", text: CA_FORMATS_SCRIPT }, async (run) => {
      match(
        await run(daemon.url, daemon.ca),
        /^ok\nok\nCannot connect to .* contains no PEM certificate\.\n$/,
      );
    });
  },
);

Deno.test("a process can exit after a TLS handshake times out", async (test) => {
  // The kernel accepts the connections.
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const program =
    `await connect(process.argv[2], { connectTimeout: 300 }).catch(({ code }) => console.log(code));`;
  await onEveryRuntime(test, { name: "hanging", text: program }, async (run) => {
    equal(await run(`distrilocks://127.0.0.1:${listener.addr.port}`), "UNREACHABLE\n");
  });
});

Deno.test({
  name: "connect explains how to provide a WebSocket on Node 20",
  ignore: node20 === undefined,
  async fn() {
    const program = `import { connect } from "@distrilock/client";
      await connect("ws://127.0.0.1").catch(({ name, message }) => console.log(name, message));`;
    const output = await runProgram("node", ["--input-type=module", "--eval", program], {
      cwd: project!.path,
    });
    match(
      output,
      /^ConnectionError Cannot connect to ws:.* has no WebSocket\. .* Node 22 or later, or the webSocket option\.\n$/,
    );
  },
});

/** Runs the suite in a subprocess, which must exit by itself. */
async function runSuiteProcess(
  [program, ...args]: Runtime,
  main: string,
  host: Host,
  transport: TransportName,
  module?: string,
): Promise<readonly Outcome[]> {
  const setting = JSON.stringify({ ...host.setting(transport), run: "suite", module });
  const cwd = main.slice(0, main.lastIndexOf("/"));
  const hanging = new AbortController();
  const { signal } = hanging;
  try {
    const running = runProgram(program, [...args, main, setting], { cwd, signal });
    return JSON.parse(await within("the process exits", running, RUN_MS_MAX));
  } finally {
    hanging.abort();
  }
}

/** The major version of the machine's Node. */
async function nodeMajor(): Promise<number> {
  const version = await runProgram("node", ["--version"], { cwd: "." });
  return Number(/^v(\d+)/.exec(version)?.[1]);
}
