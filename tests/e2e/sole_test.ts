// A daemon process with exclusive use of its directory (`--sole`).
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { connect } from "../../client/mod.ts";
import { runCommand } from "../support/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../support/daemon.ts";
import { lockedFiles } from "../support/kernel_locks.ts";

Deno.test("[I-1] serve --sole excludes other daemons; after kill -9, others can start and tokens keep increasing", async () => {
  using directory = temporaryDirectory();
  const serve = (...flags: string[]) => {
    const ports = ["--address", "127.0.0.1:0", "--http-address", "off"];
    return runCommand("", ["serve", ...ports, "--directory", directory.path, ...flags]);
  };
  let token: number;
  {
    await using daemon = await startDaemonProcess(directory.path, ["--sole"]);
    await using client = await connect(daemon.url, { grace: 0 });
    await using lock = await client.acquire("a");
    // A sole daemon takes no kernel lock on the file, because there is no other daemon to exclude.
    deepEqual(lockedFiles(directory.path), []);
    equal(await client.tryAcquire("a"), null);
    equal(await lock.verify(), true);
    token = lock.token;
    const late = await serve();
    equal(late.code, 69);
    match(late.errors, /^distrilock: Cannot use .*: another daemon is running with --sole\. Stop it/m);
    daemon.kill("SIGKILL");
    await daemon.status;
  }
  await using shared = await startDaemonProcess(directory.path);
  await using client = await connect(shared.url);
  await using lock = await client.acquire("a");
  ok(lock.token > token);
  const sole = await serve("--sole");
  equal(sole.code, 69);
  match(
    sole.errors,
    /^distrilock: Cannot use --sole: other daemons are using .*\. Stop them, or remove --sole\.$/m,
  );
});
