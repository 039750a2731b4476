// A directory whose locks do not exclude other mounts, under every option that changes how it is checked.
import { equal, match, ok, rejects } from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { openDirectory } from "../../../mod.ts";
import { startProcess } from "../../support/daemon/command.ts";
import { startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { killHelpers } from "../../support/daemon/helper_daemons.ts";
import { within } from "../../support/eventually.ts";
import { hasTool } from "../../support/tools.ts";

const MAIN = fileURLToPath(new URL("../../../server/main.ts", import.meta.url));
const NO_FUSE = !hasTool("bindfs") || !existsSync("/dev/fuse");
const PORTS = ["--address=127.0.0.1:0", "--http-address=off"];

const WAYS_TO_RUN = {
  "with default options": { permissions: ["-A"], flags: [] },
  "with --no-lock-files": { permissions: ["-A"], flags: ["--no-lock-files"] },
  "without FFI": { permissions: ["-A", "--deny-ffi"], flags: [] },
};

/** Mounts a new directory through FUSE. The kernel keeps such a mount's locks to itself. */
function fuseDirectory(): Disposable & { readonly path: string } {
  using stack = new DisposableStack();
  const [share, { path }] = [stack.use(temporaryDirectory()), stack.use(temporaryDirectory())];
  const { status, stderr } = spawnSync("bindfs", ["--no-allow-other", share.path, path]);
  equal(status, 0, String(stderr));
  stack.defer(() => spawnSync("fusermount", ["-uz", path]));
  return Object.assign(stack.move(), { path });
}

for (const [how, { permissions, flags }] of Object.entries(WAYS_TO_RUN)) {
  const run = async (args: readonly string[]) => {
    const argv = [Deno.execPath(), "run", "--quiet", ...permissions, MAIN, ...args, ...flags];
    await using command = startProcess(argv);
    const { code } = await within("the command exits", command.status);
    return { code, text: command.output + command.errors };
  };

  Deno.test(`[I-1] serve and doctor refuse a FUSE mount ${how}`, { ignore: NO_FUSE }, async () => {
    using directory = fuseDirectory();

    const served = await run(["serve", "--directory", directory.path, ...PORTS]);
    equal(served.code, 69);
    match(served.text, /is a FUSE file system.*--force/);
    const examined = await run(["doctor", "--directory", directory.path]);
    equal(examined.code, 1);
    match(examined.text, /fail +file system .* is a FUSE file system/);

    await using forced = await startDaemonProcess({
      directory: directory.path,
      flags: [...flags, "--force"],
      permissions,
    });
    ok(forced.log.some(({ check, verdict }) => check === "file system" && verdict === "fail"));
  });

  Deno.test(`a symbolic link in place of the private directory is refused ${how}`, async () => {
    using directory = temporaryDirectory();
    using target = temporaryDirectory();
    Deno.symlinkSync(target.path, `${directory.path}/.distrilock`);

    match((await run(["serve", "--directory", directory.path, ...PORTS])).text, /is a symbolic link/);
    equal([...Deno.readDirSync(target.path)].length, 0);
  });
}

Deno.test("[I-1] openDirectory refuses a FUSE mount without lock files", { ignore: NO_FUSE }, async () => {
  using directory = fuseDirectory();
  await using _helpers = { [Symbol.asyncDispose]: () => killHelpers(directory.path) };
  await rejects(async () => {
    await using _locks = await openDirectory(directory.path, { noLockFiles: true });
  }, /is a FUSE file system/);
});
