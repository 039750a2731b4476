// Daemons in containers that share a local directory, and the host's cleaner of temporary files.
import { deepEqual, equal, ok } from "node:assert/strict";
import { existsSync, readdirSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { connect } from "../../../mod.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { eventually } from "../../support/eventually.ts";
import { NO_NAMESPACES } from "../../support/faults/net_namespaces.ts";
import { packagesDirectory } from "../../support/machines.ts";
import { hasTool } from "../../support/tools.ts";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const GROUP = 61_000;
const ignore = NO_NAMESPACES !== undefined;

function isActive({ log }: DaemonProcess): boolean {
  return log.some(({ event }) => event === "cluster.active");
}

/**
 * Starts a daemon as a user whose second group is {@link GROUP}. `mounts` is an empty directory, through
 * which that user can reach Deno and this project. The daemon cannot use the active daemon's peer port, as if
 * it had its own loopback interface.
 */
function startAs(uid: number, directory: string, mounts: string): Promise<DaemonProcess> {
  const script = `set -e
    mount -t tmpfs tmpfs "$0"
    cd "$0"
    mkdir project packages
    touch deno
    mount --bind "$1" project
    mount --bind "$2" packages
    mount --bind "$3" deno
    shift 3
    DENO_DIR="$0/packages" exec setpriv --pdeathsig KILL --reuid=${uid} --regid=${uid} --groups=${GROUP} ./deno "$@"`;
  const active = `${directory}/.distrilock/active`;
  const peerPort = existsSync(active) ? /"port":(\d+)/.exec(Deno.readTextFileSync(active))![1] : 1;
  return startDaemonProcess({
    directory,
    through: ["unshare", "--mount", "sh", "-c", script, mounts, ROOT, packagesDirectory()],
    main: `${mounts}/project/server/main.ts`,
    permissions: ["-A", `--deny-net=127.0.0.1:${peerPort}`],
  });
}

for (const mode of [0o2770, 0o770]) {
  Deno.test(`users of one group share a directory with mode ${mode.toString(8)}`, { ignore }, async () => {
    using directory = temporaryDirectory();
    using mounts = temporaryDirectory();
    Deno.chownSync(directory.path, 0, GROUP);
    Deno.chmodSync(directory.path, mode);
    await using active = await startAs(61_001, directory.path, mounts.path);
    await using standby = await startAs(61_002, directory.path, mounts.path);
    await new RestPeer(standby).acquire({ name: "leased", ttl: 30_000 });
    await using client = await connect(standby.url);
    const lock = await client.acquire("held");
    await client.history({ name: "held" });

    active.kill("SIGKILL");
    await eventually("the standby is active", () => isActive(standby));

    ok(await lock.verify());
    await lock.release();
    await using restarted = await startAs(61_001, directory.path, mounts.path);
    await using contender = await connect(restarted.url);
    equal(await contender.tryAcquire("leased"), null);
    ok(await contender.tryAcquire("held"));
    ok((await contender.history({ name: "held" })).entries.some(({ token }) => token === lock.token));
    deepEqual([...standby.log, ...restarted.log].filter(({ event }) => /failed$/.test(event)), []);
  });
}

/** Starts a daemon with its own boot id, as systemd-nspawn and LXC do. */
function startWithBootId(directory: string, file: string): Promise<DaemonProcess> {
  Deno.writeTextFileSync(file, `${crypto.randomUUID()}\n`);
  const script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"';
  return startDaemonProcess({ directory, through: ["unshare", "--mount", "sh", "-c", script, file] });
}

Deno.test("[I-6] kill -9 is no power failure to a container with another boot id", { ignore }, async () => {
  using directory = temporaryDirectory();
  using ids = temporaryDirectory();
  await using active = await startWithBootId(directory.path, `${ids.path}/active`);
  await using standby = await startWithBootId(directory.path, `${ids.path}/standby`);
  await using client = await connect(standby.url);
  const lock = await client.acquire("held");

  active.kill("SIGKILL");
  await eventually("the standby is active", () => isActive(standby));

  ok(await client.tryAcquire("free"));
  ok(await lock.verify());
});

Deno.test("systemd-tmpfiles deletes none of a running daemon's files", {
  ignore: !hasTool("systemd-tmpfiles"),
}, async () => {
  using parent = temporaryDirectory();
  using settings = temporaryDirectory();
  const directory = `${parent.path}/locks`;
  Deno.mkdirSync(directory);
  Deno.writeTextFileSync(`${parent.path}/old`, "");
  await using _active = await startDaemonProcess({ directory });
  await using standby = await startDaemonProcess({ directory });
  await using client = await connect(standby.url, { grace: 0 });
  const lock = await client.acquire("held");
  const files = readdirSync(`${directory}/.distrilock`);

  // With an age of 0, every file is old enough.
  Deno.writeTextFileSync(`${settings.path}/clean.conf`, `d ${parent.path} - - - 0\n`);
  await runProgram("systemd-tmpfiles", ["--clean", `${settings.path}/clean.conf`], { cwd: settings.path });

  equal(existsSync(`${parent.path}/old`), false);
  deepEqual(files.filter((name) => !existsSync(`${directory}/.distrilock/${name}`)), []);
  await eventually("the lock file exists", () => existsSync(`${directory}/held.lck`));
  ok(await lock.verify());
});

Deno.test("a standby keeps its clients if the active file is deleted", async () => {
  await using active = await startDaemonProcess();
  await using standby = await startDaemonProcess({ directory: active.directory });
  await using client = await connect(standby.url, { grace: 0 });
  const lock = await client.acquire("held");

  Deno.removeSync(`${active.directory}/.distrilock/active`);
  // The standby polls four times a second.
  await sleep(1_000);
  ok(await lock.verify());
});
