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
import { type ConnectOptions, connectWith } from "../../../client/connect.ts";
import type { TransportEvents } from "../../../client/transport/transport.ts";
import {
  forgeCertificates,
  hasOpenssl,
  makeCertificates,
  startTlsDaemon,
} from "../../support/certificates.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { suiteForProcesses } from "./bundles.ts";
import { type Host, openHost } from "./host.ts";
import { checkOutcomes } from "./outcomes.ts";
import { installedProject, type Project } from "./project.ts";
import type { TransportName } from "./suite/fixture.ts";
import { EMBEDDED_CASE_NAMES, type Outcome, runEmbeddedCases, STANDALONE_CASE_NAMES } from "./suite/suite.ts";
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
    checkOutcomes(await play([deno, "run", "-A", "--quiet"], SOURCES_MAIN, host, transport));
  });

  Deno.test(`client: the suite passes against a standalone daemon without FFI (${transport})`, async () => {
    await using host = await openHost(undefined, { standalone: true });
    checkOutcomes(
      await play([deno, "run", "-A", "--quiet"], SOURCES_MAIN, host, transport),
      STANDALONE_CASE_NAMES,
    );
  });
}

Deno.test("client: the suite passes with an embedded daemon", async () => {
  using directory = temporaryDirectory();
  await using running = await startDaemon(directory.path);
  const dial = () =>
    Promise.resolve((events: TransportEvents) => Promise.resolve(running.daemon.join(events)));
  const open = (options: ConnectOptions) => connectWith("distrilock://in-process", options, { dial });
  checkOutcomes(await runEmbeddedCases(open, "suite"), EMBEDDED_CASE_NAMES);
});

for (const [name, words, transport, module] of RUNS) {
  const ignore = words[0] === undefined;
  if (ignore) console.warn(`skipped: the suite of the client on ${name}, which is not here`);
  const fn = async () => {
    await using host = await openHost();
    checkOutcomes(await play(words as Runtime, `${project!.path}/suite.mjs`, host, transport, module));
  };
  Deno.test({ name: `client: the suite passes from the tarball on ${name} (${transport})`, ignore, fn });
}

Deno.test({
  name: "the renewal worker starts regardless of Node's flags, including -e",
  ignore: node20 === undefined,
  async fn() {
    using directory = temporaryDirectory();
    await using running = await startDaemon(directory.path);
    const program = `import { connect } from "@distrilock/client";
      const client = await connect("${running.url}", { liveness: "process" });
      console.log((await client.acquire("a")).held);
      await client.close();`;
    await Deno.writeTextFile(`${project!.path}/flags.mjs`, program);
    for (const words of [["flags.mjs"], ["--input-type", "module", "-e", program]]) {
      const flags = ["--max-old-space-size=4096", "--expose-gc"];
      equal(await runProgram(node20!, [...flags, ...words], { cwd: project!.path }), "true\n");
    }
  },
});

Deno.test("a missing renewal worker gives an actionable error", async () => {
  const { path } = project!;
  await runProgram("cp", ["-rL", "node_modules/@distrilock/client", "shipped"], { cwd: path });
  await Deno.remove(`${path}/shipped/worker/distrilock_worker.js`);
  const text = `const shipped = await import("./shipped/mod.js");
    await shipped.connect("distrilock://127.0.0.1:9", { liveness: "process" })
      .catch(({ message }) => console.log(message));`;
  for (const run of onEveryRuntime("shipped", text)) {
    match(await run(), /Set the worker option to its path or URL/);
  }
});

/** Writes a program that imports `connect`, and returns a function for each runtime that runs it. */
function onEveryRuntime(name: string, text: string, env: Record<string, string> = {}) {
  const cwd = project!.path;
  Deno.writeTextFileSync(`${cwd}/${name}.mjs`, `import { connect } from "@distrilock/client";${text}`);
  const runtimes = [[deno, "run", "-A", "--quiet"], [node20], [node24], [bun]];
  return runtimes.flatMap(([program, ...words]) => {
    if (program === undefined) return [];
    const run = (...args: string[]) =>
      runProgram(program, [...words as string[], `${name}.mjs`, ...args], { cwd, env });
    return [(...args: string[]) => within(`the end of ${program}`, run(...args))];
  });
}

/** Script that waits for a lock, then finishes without closing its client. */
const LEAVING = `
const [url, ca] = process.argv.slice(2);
const client = await connect(url, { name: "leaving", unref: true, ...(ca && { ca }) });
const lock = await client.acquire("a");
console.log(lock.held);`;

const openssl = hasOpenssl();

for (const tls of [false, true]) {
  const name = "a process with an unref client waits for pending responses, then exits without closing it";
  Deno.test({ name: tls ? `${name}, over TLS` : name, ignore: tls && !openssl }, async () => {
    using files = temporaryDirectory();
    const made = tls ? makeCertificates(files.path, "right") : undefined;
    const flags = made ? ["--tls-cert", made.cert, "--tls-key", made.key] : [];
    await using running = await startDaemon(`${files.path}/locks`, flags);
    const url = made ? `distrilocks://localhost:${running.tcpPort}` : running.url;
    const ca = made && Deno.readTextFileSync(made.ca);
    await using holder = await connectWith(url, ca ? { ca } : {}, {});
    for (const run of onEveryRuntime("leaving", LEAVING)) {
      const lock = await holder.acquire("a");
      const leaving = run(url, ca ?? "");
      await eventually("it waits", async () => (await holder.who("a")).waitingCount === 1);
      await lock.release();
      equal(await leaving, "true\n");
    }
  });
}

/** Tries each address, and prints the errors. */
const TRYING = `
const [ca, ...urls] = process.argv.slice(2);
for (const url of urls) {
  await connect(url, { ca, accessKey: "secret", connectTimeoutMs: 1000 }).catch(({ message }) => console.log(message));
}`;

Deno.test({
  name:
    "a client sends nothing to a server with a forged or mismatched certificate, regardless of NODE_TLS_REJECT_UNAUTHORIZED",
  ignore: !openssl,
  async fn() {
    using files = temporaryDirectory();
    await using servers = new AsyncDisposableStack();
    const right = makeCertificates(files.path, "right");
    const [ca, key] = [Deno.readTextFileSync(right.ca), Deno.readTextFileSync(right.key)];
    const urls: string[] = [];
    let received = "";
    const impostors = [
      ...forgeCertificates(files.path, "right", right).map((cert) => [cert, "127.0.0.1", "localhost"]),
      [Deno.readTextFileSync(right.cert), "127.0.0.2", "127.0.0.2"],
    ];
    for (const [cert, address, host] of impostors) {
      const server = servers.use(createServer({ cert, key }, (socket) => {
        socket.on("error", () => {}).on("data", (bytes) => (received += bytes, socket.destroy()));
      }));
      await once(server.listen(0, address), "listening");
      urls.push(`distrilocks://${host}:${(server.address() as AddressInfo).port}`);
    }
    for (const run of onEveryRuntime("trying", TRYING, { NODE_TLS_REJECT_UNAUTHORIZED: "0" })) {
      const errors = (await run(ca, ...urls)).trim().split("\n");
      equal(received, "");
      equal(
        errors.filter((error) => /^Cannot connect to .*certificate/.test(error)).length,
        urls.length,
        `${errors}`,
      );
    }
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
const TRUSTING = `
import { Buffer } from "node:buffer";
const [url, text] = process.argv.slice(2);
for (const ca of [Buffer.from(text), "\\ufeff" + text, ""]) {
  console.log(await connect(url, { ca }).then((client) => client.close(), ({ message }) => message) ?? "ok");
}`;

Deno.test(
  { name: "every runtime accepts the same ca formats and rejects an empty string", ignore: !openssl },
  async () => {
    await using daemon = await startTlsDaemon();
    for (const run of onEveryRuntime("trusting", TRUSTING)) {
      match(
        await run(daemon.url, daemon.ca),
        /^ok\nok\nCannot connect to .* contains no PEM certificate\.\n$/,
      );
    }
  },
);

Deno.test("a process can exit after a TLS handshake times out", async () => {
  // The kernel accepts the connections.
  using listener = Deno.listen({ hostname: "127.0.0.1", port: 0 });
  const program =
    `await connect(process.argv[2], { connectTimeoutMs: 300 }).catch(({ code }) => console.log(code));`;
  for (const run of onEveryRuntime("hanging", program)) {
    equal(await run(`distrilocks://127.0.0.1:${listener.addr.port}`), "UNREACHABLE\n");
  }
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
async function play(
  [program, ...words]: Runtime,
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
    const running = runProgram(program, [...words, main, setting], { cwd, signal });
    return JSON.parse(await within("the end of the process", running, RUN_MS_MAX));
  } finally {
    hanging.abort();
  }
}

/** The major version of the machine's Node. */
async function nodeMajor(): Promise<number> {
  const version = await runProgram("node", ["--version"], { cwd: "." });
  return Number(/^v(\d+)/.exec(version)?.[1]);
}
