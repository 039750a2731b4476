import { deepEqual, match, throws } from "node:assert/strict";
import process from "node:process";
import { ParsedArgs } from "../../../../client/cli/command.ts";
import { COMMANDS } from "../../../../client/cli/commands.ts";
import { SERVER_DEFAULT } from "../../../../client/typescript/address.ts";
import { readServers } from "../../../../client/cli/session.ts";
import { commandArgv } from "../../../support/daemon/command.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";

const WHO = COMMANDS.find(({ name }) => name === "who")!;
const PEM = "-----BEGIN CERTIFICATE-----";

/** Calls `readServers` with the given client config content and arguments. */
function read(settings: string, ...args: readonly string[]) {
  using home = temporaryDirectory();
  Deno.mkdirSync(`${home.path}/.config/distrilock`, { recursive: true });
  Deno.writeTextFileSync(`${home.path}/.config/distrilock/client.json`, settings);
  // Leave the real environment alone, because tests in other threads pass it to subprocesses.
  const { env } = process;
  process.env = { HOME: home.path };
  try {
    const { addresses, accessKey, ca } = readServers(new ParsedArgs(["x", ...args], WHO));
    return { addresses: addresses.map(({ href }) => href), accessKey: accessKey(), ca: ca?.() };
  } finally {
    process.env = env;
  }
}

const SETTINGS = JSON.stringify({
  servers: ["distrilocks://locks", "distrilocks://more"],
  accessKey: "s3cret",
  ca: PEM,
});

Deno.test("readServers reads the servers, access key and CA from a client config", () => {
  deepEqual(read(SETTINGS), {
    addresses: ["distrilocks://locks:13123", "distrilocks://more:13123"],
    accessKey: "s3cret",
    ca: PEM,
  });
});

Deno.test("readServers does not use the client config's access key for other servers", () => {
  deepEqual(read(SETTINGS, "--server", SERVER_DEFAULT), {
    addresses: [SERVER_DEFAULT],
    accessKey: undefined,
    ca: undefined,
  });
});

Deno.test("readServers reads a piped access key and CA only once", async () => {
  using directory = temporaryDirectory();
  const [key, ca] = ["key", "ca"].map((name) => `${directory.path}/${name}`) as [string, string];
  new Deno.Command("mkfifo", { args: [key, ca] }).outputSync();
  const script = `echo s3cret >"$1" && echo ${PEM} >"$2"`;
  const writer = new Deno.Command("sh", { args: ["-c", script, "sh", key, ca] }).spawn();
  const args = ["x", "--server", SERVER_DEFAULT, "--access-key-file", key, "--ca-file", ca];
  const servers = readServers(new ParsedArgs(args, WHO));
  for (let time = 0; time < 2; time++) {
    deepEqual([servers.accessKey(), servers.ca?.()], ["s3cret", `${PEM}\n`]);
  }
  await writer.status;
});

Deno.test("readServers refuses a CA file without a certificate", () => {
  for (const path of ["/etc/passwd", "/dev/null"]) {
    throws(() => read(SETTINGS, "--ca-file", path), /Invalid CA file \S+: no PEM certificate/);
  }
});

Deno.test("--client-config overrides the environment, and is reread for a rotated key", () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/client.json`;
  Deno.writeTextFileSync(path, SETTINGS);
  const { env } = process;
  process.env = { DISTRILOCK_SERVER: SERVER_DEFAULT, DISTRILOCK_ACCESS_KEY_FILE: "/missing" };
  try {
    const { addresses, accessKey } = readServers(new ParsedArgs(["x", "--client-config", path], WHO));
    Deno.writeTextFileSync(path, SETTINGS.replace("s3cret", "rotated"));
    deepEqual([addresses[0]?.hostname, accessKey()], ["locks", "rotated"]);
  } finally {
    process.env = env;
  }
});

/** Runs a program as root in a private mount namespace. */
function runInNamespace(...args: readonly string[]): Deno.CommandOutput {
  return new Deno.Command("sh", { args: ["-c", 'exec unshare -rm "$@"', "sh", ...args] }).outputSync();
}

const hasMounts = runInNamespace("mount", "--bind", "/etc/hostname", "/etc/passwd").success;

Deno.test("the CLI finds the user's client config when HOME is unset", {
  ignore: !hasMounts,
}, () => {
  using home = temporaryDirectory();
  Deno.mkdirSync(`${home.path}/.config/distrilock`, { recursive: true });
  Deno.writeTextFileSync(`${home.path}/.config/distrilock/client.json`, '{"servers":["http://no"]}');
  Deno.writeTextFileSync(`${home.path}/passwd`, `root:x:0:0::${home.path}:/bin/sh\n`);
  const script = 'mount --bind "$0" /etc/passwd && exec env -u HOME -u DISTRILOCK_SERVER "$@"';
  const args = commandArgv(["who", "job"]);
  const { stderr } = runInNamespace("sh", "-c", script, `${home.path}/passwd`, ...args);
  match(new TextDecoder().decode(stderr), /http:\/\/no/);
});
