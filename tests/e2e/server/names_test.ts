// Path traversal through lock names, in every protocol.
import { deepEqual, equal, ok } from "node:assert/strict";
import { connect } from "../../../client/mod.ts";
import { startDaemon, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { sendOverTcp } from "../../support/faults/hostile_input.ts";
import { rawHttp } from "../../support/daemon/raw_http.ts";
import { connectRaw } from "../../support/daemon/raw_peer.ts";
import { OPCODE, RawWebSocket } from "../../support/daemon/raw_web_socket.ts";
import { commandArgv, runCommand } from "../../support/daemon/command.ts";

const NAMES = [
  "..",
  ".",
  "../x",
  "../../x",
  "/x",
  "/etc/passwd",
  "a/../../x",
  "a/./x",
  "a/..",
  "..%2fx",
  "%2e%2e%2fx",
  "%2e%2e/x",
  "..\\x",
  "a\0b",
  "x\0/../..",
  "\u2025/x",
  "\uff0e\uff0e/x",
  "a\u0000",
  "a\nb",
  "~root/../x",
  ".distrilock/owner",
  ".distrilock",
  "a//..//x",
  "x".repeat(1_024),
  "x".repeat(1_025),
  "../".repeat(60) + "x",
  "a".repeat(4_000),
  "CON",
  "x.lck",
  "x.lck/../y",
];

/** All paths below a folder. */
function below(folder: string): string[] {
  return [...Deno.readDirSync(folder)].flatMap(({ name, isDirectory }) => {
    const path = `${folder}/${name}`;
    return isDirectory ? [path, ...below(path)] : [path];
  });
}

Deno.test("no lock name creates or modifies a file outside the directory, in any protocol", async () => {
  using root = temporaryDirectory();
  const directory = `${root.path}/a/b/locks`;
  Deno.mkdirSync(directory, { recursive: true });
  await using daemon = await startDaemon({ directory });
  const owner = () => Deno.statSync(`${directory}/.distrilock/owner`).ino;
  const before = {
    paths: below(root.path).filter((path) => !path.startsWith(directory)),
    owner: owner(),
  };
  await using peer = await connectRaw(daemon, "tcp");
  using original = await RawWebSocket.connect(daemon, "/distrilock");
  let id = 2;
  for (const name of NAMES) {
    const response = await peer.request({ id: id++, op: "acquire", name });
    if (response.ok) await peer.request({ id: id++, op: "release", lock: response.lock });
    else equal(response.error.code, "BAD_REQUEST", name);
    for (
      const line of (await sendOverTcp(daemon, [new TextEncoder().encode(`TRY ${name} 1000 n\n`)])).split(
        "\n",
      )
    ) {
      ok(/^(ERR .* BAD_REQUEST .*|GIVE n \d+|)$/.test(line), JSON.stringify(line));
    }
    await original.sendText(JSON.stringify({ VersionMajor: 0, VersionMinor: 1, Command: 2, LockName: name }));
    const frame = await original.receive();
    equal(frame?.opcode, OPCODE.text, name);
    for (const path of [name, encodeURIComponent(name), encodeURIComponent(encodeURIComponent(name))]) {
      if (/[\0\n\\ ]/.test(path) || /[^ -~]/.test(path)) continue;
      const { status } = await rawHttp(daemon.httpPort, [
        `GET /v1/who?name=${path} HTTP/1.1`,
        "Host: localhost",
      ]);
      ok(status >= 200 && status < 500, `${status} ${path}`);
    }
  }
  deepEqual(below(root.path).filter((path) => !path.startsWith(directory)), before.paths);
  equal(owner(), before.owner);
  deepEqual(
    [...Deno.readDirSync(directory)].filter(({ name, isFile }) =>
      isFile && !/^[A-Za-z0-9._%=-]+\.lck$/.test(name)
    ),
    [],
  );
  await using client = await connect(daemon.url);
  await (await client.acquire("goes/on")).release();
});

Deno.test("the CLI passes any name to its command, and quotes it for the shell", async () => {
  await using daemon = await startDaemon();
  const names = ["-42", "Q3 \"Büro\" $(id) `id` 'x' \\"];
  const print = 'printf %s "$DISTRILOCK_NAME"';
  const script = ["sh", "-c", `"$@" >&2 && ${print}`, "sh", ...commandArgv(["verify"])];
  const locked = await runCommand(daemon.url, ["lock", "--", ...names, "--", ...script]);
  equal(locked.output, names.join("\t"), locked.errors);
  const { output, errors } = await runCommand(daemon.url, ["acquire", "--ttl", "30", "--", ...names]);
  const { stdout } = await new Deno.Command("sh", { args: ["-c", output + print] }).output();
  equal(new TextDecoder().decode(stdout), names.join("\t"), errors);
});
