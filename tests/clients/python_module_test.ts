// Runs client/python/tests against real daemons, and kills daemons and drops connections on their behalf.
// Arguments after `--` go to unittest, for example `-- -k watch`.
import { equal } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { hasOpenssl, makeCertificates } from "../support/daemon/certificates.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon/daemon.ts";
import { hasPython } from "../support/faults/foreign_locker.ts";
import { Relay } from "../support/faults/relay.ts";
import { DIE_WITH_PARENT } from "../support/tools.ts";

const CLIENT = fileURLToPath(new URL("../../client/python/", import.meta.url));

const python = hasPython();
if (!python) {
  console.warn("skipped: tests/clients/python_module_test.ts needs python3, which is not installed");
}

Deno.test({
  name: "the Python client passes its tests against real daemons",
  ignore: !python || !hasOpenssl(),
  fn: runPython,
});

async function runPython(): Promise<void> {
  using directory = temporaryDirectory();
  using files = temporaryDirectory();
  await using first = await startDaemonProcess();
  await using second = await startDaemonProcess();
  await using third = await startDaemonProcess({ directory: second.directory });
  await using fourth = await startDaemonProcess({ directory: second.directory });
  await using besidesFirst = await startDaemonProcess({ directory: first.directory });
  const tls = makeCertificates(files.path, "server");
  const flags = ["--tls-cert", tls.cert, "--tls-key", tls.key];
  const mayRead = `--allow-read=${files.path}`;
  await using guarded = await startDaemonProcess({
    flags,
    accessKeys: { alice: "read,acquire:a/*" },
    permissions: [mayRead],
  });
  using relay = await Relay.open(first.tcpPort);
  const daemons = [first, second, third, fourth, besidesFirst];
  const [program = "", ...before] = [...DIE_WITH_PARENT, Deno.env.get("TEST_PYTHON") ?? "python3"];
  const child = new Deno.Command(program, {
    args: [...before, "-W", "error", "tests", ...Deno.args],
    cwd: CLIENT,
    env: {
      TEST_SERVERS: daemons.map(({ url }) => url).join(","),
      TEST_RELAY: `distrilock://127.0.0.1:${relay.port}`,
      TEST_GUARDED: `distrilocks://localhost:${guarded.tcpPort}`,
      TEST_CA: tls.ca,
      TEST_ACCESS_KEY: testAccessKey("alice"),
      TEST_DIRECTORY: directory.path,
      TEST_VERSION: SOFTWARE_VERSION,
      PYTHONPATH: CLIENT,
      PYTHONDONTWRITEBYTECODE: "1",
    },
    stdin: "piped",
    stdout: "piped",
  }).spawn();
  const responses = child.stdin.getWriter();
  let rest = "";
  for await (const text of child.stdout.pipeThrough(new TextDecoderStream())) {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) {
      if (line === "!cut") relay.cut();
      else if (line === "!freeze") relay.freeze();
      else if (line.startsWith("!kill ")) daemons[Number(line.slice(6))]?.kill("SIGKILL");
      else throw new Error(`Unknown command from the Python tests: ${line}`);
      await responses.write(new TextEncoder().encode("done\n"));
    }
  }
  await responses.close();
  equal((await child.status).code, 0);
}
