// Plays the next release against this one, as `docs/deployment/upgrades.md` describes. The next release is a
// copy of this source tree in which every format and protocol number has been raised.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { cpSync } from "node:fs";
import { fileURLToPath, pathToFileURL } from "node:url";
import { connect, openDirectory } from "../../../mod.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import { type DaemonProcess, startDaemonProcess, temporaryDirectory } from "../../support/daemon/daemon.ts";
import { helperDirectory } from "../../support/daemon/helper_daemons.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";
import { EtcdCluster, NO_ETCD } from "../../support/etcd/etcd_cluster.ts";
import { eventually, within } from "../../support/eventually.ts";
import { FakeNfs, FakeTerm } from "../../support/faults/fake_nfs.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));
const NEXT_VERSION = "99.0.0";
const NEWER = /newer version: distrilock 99\.0\.0/;
const HOUR_MS = 3_600_000;
const LONG_MS = 30_000;

/** The text before each number that a release can raise, by file. */
const NUMBERS = {
  "server/store/journal/format.ts": "FORMAT: Format = { format: ",
  "server/store/election.ts": "LINK = { link: ",
  "server/backup/format.ts": "const FORMAT = ",
  "server/history/format.ts": "const FORMAT = ",
  "client/protocol/version.ts": "PROTOCOL_VERSION = ",
};

/** Copies the source tree, and raises every number by `step`. */
function makeRelease(step = 1): Disposable & { readonly path: string; readonly main: string } {
  const tree = temporaryDirectory();
  const parts = [
    "server",
    "agents",
    "ffi",
    "client/cli",
    "client/protocol",
    "client/typescript",
    "client/mod.ts",
  ];
  for (const part of [...parts, "client/deno.json", "deno.json", "deno.lock", "tests/support/faults"]) {
    cpSync(ROOT + part, `${tree.path}/${part}`, { recursive: true });
  }
  const edit = (file: string, pattern: RegExp, replace: (found: string) => string) => {
    const text = Deno.readTextFileSync(`${tree.path}/${file}`);
    match(text, pattern);
    Deno.writeTextFileSync(`${tree.path}/${file}`, text.replace(pattern, replace));
  };
  for (const [file, before] of Object.entries(NUMBERS)) {
    edit(file, new RegExp(`(?<=${RegExp.escape(before)})\\d+`), (number) => `${Number(number) + step}`);
  }
  edit("client/protocol/version.ts", /(?<=SOFTWARE_VERSION = ")[^"]+/, () => NEXT_VERSION);
  return { ...tree, main: `${tree.path}/server/main.ts` };
}

function isActive({ log }: DaemonProcess): boolean {
  return log.some(({ event }) => event === "cluster.active");
}

async function stop(daemon: DaemonProcess): Promise<void> {
  daemon.kill("SIGTERM");
  equal((await daemon.status).code, 0);
}

/** Returns why a daemon refuses to grant a lock. */
async function refusalOf(daemon: DaemonProcess): Promise<string> {
  return (await new RestPeer(daemon).request("POST /v1/locks", { body: { name: "free" } })).body.detail;
}

for (const store of ["a directory", "etcd"]) {
  Deno.test(`[I-18] [I-23] a rolling upgrade on ${store} keeps every lock, and a rollback is refused`, {
    ignore: store === "etcd" && NO_ETCD !== undefined,
  }, async () => {
    using release = makeRelease();
    using directory = temporaryDirectory();
    await using etcd = store === "etcd" ? await EtcdCluster.start({ members: 1 }) : undefined;
    const flags = etcd ? ["--etcd", etcd.urls, "--history-size=off"] : [];
    const options = { directory: directory.path, flags, permissions: ["-A"] };

    await using old = await startDaemonProcess(options);
    await using next = await startDaemonProcess({ ...options, main: release.main });
    await using client = await connect(next.url);
    const lock = await client.acquire("held");
    await lock.setValue("kept");
    const lease = await new RestPeer(next).acquire({ name: "leased", ttl: HOUR_MS });
    equal(isActive(next), false, "the new standby forwards to the old active server");

    await stop(old);
    await eventually("the new server is active", () => isActive(next), LONG_MS);
    ok(await lock.verify());
    equal(await client.tryAcquire("leased"), null);
    await lock.release();
    const again = await client.acquire("held");
    deepEqual([again.value, again.token > lease.token], [{ text: "kept", valid: true }, true]);

    await old.restart();
    match(await refusalOf(old), /distrilock 99\.0\.0.* Upgrade this/);
    await stop(old);
    await stop(next);
    if (etcd) {
      await old.restart();
      match(await refusalOf(old), NEWER);
    } else {
      const ports = ["--address=127.0.0.1:0", "--http-address=off"];
      await using server = startCommand("", ["serve", "--directory", directory.path, ...ports]);
      await within("the old release exits", server.status);
      match(server.errors, NEWER);
    }
    const storeFlags = etcd ? flags : ["--directory", directory.path];
    match((await runCommand("", ["repair", "--rolled-back", ...storeFlags])).errors, NEWER);

    await next.restart();
    await eventually("the holder has resumed", () => again.verify().catch(() => false), LONG_MS);
    equal(await client.tryAcquire("leased"), null);
    await client.close();
  });
}

Deno.test("[I-23] the next release takes over the journal on NFS, and this one then refuses it", async () => {
  using release = makeRelease();
  const { FakeTerm: NextTerm }: { FakeTerm: typeof FakeTerm } = await import(
    new URL("./tests/support/faults/fake_nfs.ts", pathToFileURL(`${release.path}/`)).href
  );
  const nfs = new FakeNfs();
  using old = new FakeTerm(nfs, 1);
  await old.takeOver();
  await old.write("kept");

  using next = new NextTerm(nfs, 2);
  ok(await next.takeOver());
  match(new TextDecoder().decode(nfs.files.get("2.1")!.bytes), /"kept"/);
  await rejects(nfs.inspect(), NEWER);
});

Deno.test("[I-23] the next release reads this one's history and backups, but not the reverse", async () => {
  using release = makeRelease();
  await using old = await startDaemonProcess();
  await using oldClient = await connect(old.url);
  await oldClient.request("past", (lock) => lock.setValue("kept"));
  const { file } = await oldClient.administrator.backup();
  await oldClient.close();
  await stop(old);

  const options = { main: release.main, permissions: ["-A"] };
  await using upgraded = await startDaemonProcess({ ...options, directory: old.directory });
  await using client = await connect(upgraded.url);
  deepEqual((await client.history({ name: "past" })).entries.map(({ outcome }) => outcome), ["released"]);

  await using empty = await startDaemonProcess(options);
  await using emptyClient = await connect(empty.url);
  equal((await emptyClient.administrator.restore(file)).values, 1);

  await using rolledBack = await startDaemonProcess();
  await using rollbackClient = await connect(rolledBack.url);
  await rejects(rollbackClient.administrator.restore((await client.administrator.backup()).file), NEWER);
});

Deno.test("a server that skips a release cannot be a standby, but takes over and serves old clients", async () => {
  using release = makeRelease(2);
  await using directory = helperDirectory();
  const options = { directory: directory.path, permissions: ["-A"] };
  await using old = await startDaemonProcess(options);
  await using locks = await openDirectory(directory.path);
  const lock = await locks.acquire("a");

  await using later = await startDaemonProcess({ ...options, main: release.main });
  match(await refusalOf(later), /Upgrade the active one/);
  await old[Symbol.asyncDispose]();
  await eventually("the later release is active", () => isActive(later), LONG_MS);
  ok(await lock.verify());
});
