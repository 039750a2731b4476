// Access key administration: the CLI, the key file and reloading on SIGHUP.
import { equal, match, ok } from "node:assert/strict";
import { fileURLToPath } from "node:url";
import { connect } from "../../../client/mod.ts";
import { daemonPermissions, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { eventually } from "../../support/eventually.ts";

const MAIN = fileURLToPath(new URL("../../../server/main.ts", import.meta.url));

function accessKey(...args: string[]) {
  return run(["--allow-read"], ["access-key", ...args]);
}

async function run(permissions: readonly string[], args: readonly string[]) {
  const { code, stdout, stderr } = await new Deno.Command(Deno.execPath(), {
    args: ["run", "--no-prompt", "--quiet", ...permissions, MAIN, ...args],
    stdin: "null",
  }).output();
  const decoder = new TextDecoder();
  return { code, line: decoder.decode(stdout), errors: decoder.decode(stderr) };
}

Deno.test("a daemon accepts generated access keys at startup and after SIGHUP", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  const first = await accessKey("new", "alice", "acquire:a/*");
  equal(first.code, 0, first.errors);
  match(first.errors, /^\S+\n$/, "stderr contains only the key");
  Deno.writeTextFileSync(path, first.line, { mode: 0o600 });
  await using daemon = await startDaemonProcess({
    directory: directory.path,
    flags: ["--access-keys", path],
  });
  const accessKeyOf = ({ errors }: { errors: string }) => errors.split("\n")[0];
  await using alice = await connect(daemon.url, { accessKey: accessKeyOf(first) });
  await alice.acquire("a/1");
  const second = await accessKey("new", "bob", "acquire:a/*");
  Deno.writeTextFileSync(path, second.line, { append: true });
  daemon.kill("SIGHUP");
  await eventually(
    "the daemon reloads the access keys",
    () => daemon.log.some(({ event }) => event === "server.reloaded"),
  );
  await using bob = await connect(daemon.url, { accessKey: accessKeyOf(second) });
  equal(await bob.tryAcquire("a/1"), null);
  for (const { line, errors } of [first, second]) ok(!line.includes(accessKeyOf({ errors }) ?? ""));
});

Deno.test("the check command and the daemon both reject an invalid access key file, naming the line", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/access-keys`;
  Deno.writeTextFileSync(path, "# none yet\nalice sha256:00 read:*\n", { mode: 0o600 });
  const checked = await accessKey("check", path);
  equal(checked.code, 64);
  match(checked.errors, /line 2: field 2 must be/);
  const ports = ["--address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"];
  const served = await run(daemonPermissions(directory.path), [
    ...ports,
    "--directory",
    directory.path,
    "--access-keys",
    path,
  ]);
  equal(served.code, 69);
  match(served.errors, /Cannot load the access keys file ".*": line 2: field 2 must be/);
});
