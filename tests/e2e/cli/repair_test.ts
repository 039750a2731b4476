// A damaged journal file stops the server until an operator has run `distrilock repair`.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { decodeLines, encodeLine } from "../../../server/store/journal/codec.ts";
import { endPause } from "../../support/daemon/backup.ts";
import { runCommand } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { runbookBlock } from "../../support/guides.ts";

/** Returns the arguments of a `distrilock` command line. */
function argsOf(line: string): string[] {
  return line.split(" ").slice(1);
}

Deno.test("[I-21] a changed byte in a local journal is reported, and can be repaired", async () => {
  using directory = temporaryDirectory();
  const { path } = directory;
  const run = (...args: string[]) => runCommand("", [...args, "--directory", path]);
  const before = await startDaemonProcess({ directory: path });
  const tokens = [];
  for (const name of "abc") tokens.push((await new RestPeer(before).acquire({ name, ttl: 600_000 })).token);
  await before[Symbol.asyncDispose]();
  match((await run("repair")).output, /not damaged/);
  const file = `${path}/.distrilock/journal`;
  const bytes = Buffer.from(Deno.readFileSync(file));
  bytes.write("x", bytes.indexOf('["b"]') + 2);
  Deno.writeFileSync(file, bytes);

  const refused = await run("serve", "--address=127.0.0.1:0", "--http-address=off");
  equal(refused.code, 69);
  match(refused.errors, /is damaged: bad checksum .* Run "distrilock repair"/);
  await rejects(
    startDaemonProcess({ directory: path }),
    /ended before it was ready/,
    "a second start fails too",
  );

  match((await run("doctor")).output, /fail +journal +the journal is damaged/);

  match(
    (await run(...argsOf(runbookBlock("The journal is damaged")))).output,
    /grants pause for 60 s.* New fencing tokens exceed \d+\./,
  );
  deepEqual(Buffer.from(Deno.readFileSync(`${file}.damaged`)), bytes);
  await using after = await startDaemonProcess({ directory: path });
  const status = await runCommand(after.url, ["status", "--check"]);
  equal(status.code, 1);
  match(status.output, /Last recovery: .* \(repair\)\. Grants resume in/);
  match(
    (await runCommand(after.url, argsOf(runbookBlock("Grants are paused")))).errors,
    /grants locks again/,
  );
  equal((await runCommand(after.url, ["status", "--check"])).code, 0);
  const locked = [];
  for (const name of "abcd") {
    const { status, body } = await new RestPeer(after).request("POST /v1/locks", { body: { name } });
    if (status === 423) locked.push(name);
    else ok(body.token > Math.max(...tokens), JSON.stringify(body));
  }
  deepEqual(locked, ["a", "c"]);

  await after[Symbol.asyncDispose]();
  const rolledBack = await run(...argsOf(runbookBlock("The store was restored from a snapshot")));
  match(rolledBack.output, /after a rollback or move of the store/);
  deepEqual(Buffer.from(Deno.readFileSync(`${file}.damaged`)), bytes, "the first copy is kept");
});

Deno.test("[I-21] a local journal with conflicting locks is reported, and repair keeps the newer lock", async () => {
  using directory = temporaryDirectory();
  const run = (...args: string[]) => runCommand("", [...args, "--directory", directory.path]);
  const before = await startDaemonProcess({ directory: directory.path, flags: ["--no-lock-files"] });
  const older = await new RestPeer(before).acquire({ name: "a", ttl: "1h" });
  await new RestPeer(before).release(older);
  const newer = await new RestPeer(before).acquire({ name: "a", ttl: "1h" });
  await before[Symbol.asyncDispose]();
  const file = `${directory.path}/.distrilock/journal`;
  const lines = Deno.readTextFileSync(file).split(/(?<=\n)/);
  const endsOlderLock = (line: string) => new RegExp(`\\["${older.session}",(1|null)\\]`).test(line);
  // Renumber the lines, as if the writer had left those out.
  let offset = 0;
  const kept = decodeLines(Buffer.from(lines.filter((line) => !endsOlderLock(line)).join("")));
  const renumbered = [...kept].map(({ records }) => {
    const line = encodeLine(records!, offset);
    offset += line.length;
    return line;
  });
  Deno.writeFileSync(file, Buffer.concat(renumbered));
  Deno.removeSync(`${directory.path}/.distrilock/owner`);

  const refused = await run("serve", "--no-lock-files", "--address=127.0.0.1:0", "--http-address=off");
  equal(refused.code, 69);
  match(refused.errors, /is damaged: two of its locks conflict.* Run "distrilock repair"/);
  match((await run("doctor", "--no-lock-files")).output, /fail +journal +the journal is damaged/);
  equal((await run("repair", `--tokens-above=${2 ** 50}`)).code, 0);

  await using after = await startDaemonProcess({ directory: directory.path, flags: ["--no-lock-files"] });
  const { body: { held } } = await new RestPeer(after).request("GET /v1/who?name=a");
  deepEqual(held.map(({ session }: { session: string }) => session), [newer.lock.split(".")[0]]);
  await endPause(after.url);
  ok((await new RestPeer(after).acquire({ name: "b" })).token > 2 ** 50);
});

Deno.test("repair explains that managed etcd needs running servers", async () => {
  using directory = temporaryDirectory();
  // Nothing listens on port 1.
  const flags = ["--etcd-managed", "127.0.0.1:1", "--etcd-data", directory.path];
  const { code, errors } = await runCommand("", ["repair", ...flags]);
  equal(code, 69, errors);
  match(errors, /Cannot reach etcd .*ECONNREFUSED.* Start a majority of the servers/);
});
