// Daemon processes that share a local directory. For lock files, see lock_files_test.ts.
import { deepEqual, equal, match, notEqual, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { readdirSync } from "node:fs";
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { connect, openDirectory } from "../../../mod.ts";
import type { LocalRecord } from "../../../server/store/directory/local/journal_time.ts";
import { decodeLines, encodeLine } from "../../../server/store/journal/codec.ts";
import { writeAccessKeys } from "../../support/daemon/access_keys.ts";
import { runCommand, startCommand } from "../../support/daemon/command.ts";
import {
  type DaemonProcess,
  startDaemon,
  startDaemonProcess,
  startFillableDaemon,
  temporaryDirectory,
  WITHOUT_FFI,
} from "../../support/daemon/daemon.ts";
import { eventually, within } from "../../support/eventually.ts";
import { helperDirectory } from "../../support/daemon/helper_daemons.ts";
import { rawHttp } from "../../support/daemon/raw_http.ts";
import { RestPeer } from "../../support/daemon/rest_peer.ts";

const NO_LOCK_FILES = ["--no-lock-files"];
const WEEK_MS = 7 * 24 * 3_600_000;

/** Starts a daemon whose minimal permissions rule out the Unix socket, unless `permissions` allow it. */
function start(directory: string, permissions: readonly string[] = []): Promise<DaemonProcess> {
  return startDaemonProcess({ directory, flags: NO_LOCK_FILES, permissions });
}

function isActive({ log }: DaemonProcess): boolean {
  return log.some(({ event }) => event === "cluster.active");
}

Deno.test("[smoke:local] [I-2] [I-20] a standby takes over locks, leases, values and the history after kill -9", async () => {
  using directory = temporaryDirectory();
  await using active = await start(directory.path, WITHOUT_FFI);
  await using standby = await start(directory.path, ["-A"]);
  await using client = await connect([active.url, standby.url], { grace: 30_000 });
  const lock = await client.acquire("held");
  await lock.setValue("kept");
  const lease = await new RestPeer(standby).acquire({ name: "leased", ttl: WEEK_MS });
  await client.history({ name: "held" });

  active.kill("SIGKILL");
  await eventually("the standby is active", () => isActive(standby));

  await using contender = await connect(standby.url);
  equal(await contender.tryAcquire("held"), null);
  equal(await contender.tryAcquire("leased"), null);
  await lock.release();
  await using next = await contender.acquire("held");
  ok(next.token > lease.token);
  deepEqual(next.value, { text: "kept", valid: true });
  const { entries, gaps } = await contender.history({ name: "held" });
  equal(entries[0]?.token, lock.token);
  ok(gaps.every(({ message }) => !message.includes("are missing")), JSON.stringify(gaps));
});

Deno.test("[I-16] waiters at two daemons are served in order", async () => {
  using directory = temporaryDirectory();
  await using active = await start(directory.path);
  await using standby = await start(directory.path);
  await using first = await connect(active.url);
  await using second = await connect(standby.url);
  await using holder = await connect(active.url);
  const lock = await holder.acquire("a");
  const served: number[] = [];
  const waits = [];
  for (const [index, client] of [first, second, second, first, second, first].entries()) {
    waits.push(client.request("a", () => served.push(index)));
    await client.who("a");
  }
  await lock.release();
  await Promise.all(waits);
  deepEqual(served, [0, 1, 2, 3, 4, 5]);
});

Deno.test("[I-20] a week's lease and a held slot are unchanged after a restart", async () => {
  using directory = temporaryDirectory();
  await using first = await start(directory.path);
  await using holder = await connect(first.url, { grace: 30_000 });
  const granted = await holder.lease("week", { ttl: WEEK_MS });
  const slot = await holder.acquire("pool", { slots: 2 });

  first.kill("SIGKILL");
  await first.status;
  await using second = await startDaemonProcess({
    directory: directory.path,
    flags: [...NO_LOCK_FILES, `--address=127.0.0.1:${first.tcpPort}`],
  });

  await using contender = await connect(second.url);
  const { counts } = await contender.administrator.status();
  equal(counts.locks, 2);
  const restored = await contender.restoreLease("week", granted.key);
  const differenceMs = Math.abs(restored.remaining() - granted.remaining());
  ok(differenceMs < 10_000, `the remaining time has changed by ${differenceMs} ms`);
  await rejects(contender.acquire("pool", { wait: 0 }), { code: "BAD_REQUEST", message: /slots/ });
  const otherSlot = await contender.acquire("pool", { slots: 2, wait: 0 });
  notEqual(otherSlot.slot, slot.slot);
  equal(await contender.tryAcquire("pool", { slots: 2 }), null);
  ok(await slot.verify());
});

// The shipped systemd unit runs a daemon with these default options.
Deno.test("[I-12] with default options, a lease that a power failure has erased is not granted again early", async () => {
  const ttlMs = 3_000;
  using directory = temporaryDirectory();
  const journal = `${directory.path}/.distrilock/journal`;
  await using first = await startDaemonProcess({ directory: directory.path });
  const linesBeforeLease = [...decodeLines(Deno.readFileSync(journal))];
  await using holder = await connect(first.url);
  const lease = await holder.lease("a", { ttl: ttlMs });

  first.kill("SIGKILL");
  await first.status;
  let bytes = Buffer.alloc(0);
  for (const line of linesBeforeLease) {
    const ofEarlierBoot = (line.records as LocalRecord[]).map((record) =>
      "bootId" in record ? { ...record, bootId: crypto.randomUUID() } : record
    );
    bytes = Buffer.concat([bytes, encodeLine(ofEarlierBoot, bytes.length)]);
  }
  Deno.writeFileSync(journal, bytes);
  await using second = await startDaemonProcess({ directory: directory.path });

  await using contender = await connect(second.url);
  const next = await contender.acquire("a", { wait: 3 * ttlMs });
  equal(lease.remaining(), 0);
  ok(next.token > lease.token);
});

for (const [here, there] of [["active", "standby"], ["standby", "active"]] as const) {
  Deno.test(`the ${here} daemon sees the ${there} daemon's locks in deadlocks, ls, break, history and leases`, async () => {
    using directory = temporaryDirectory();
    await using active = await start(directory.path);
    await using standby = await start(directory.path);
    const daemons = { active, standby };
    await using local = await connect(daemons[here].url);
    await using remote = await connect(daemons[there].url);
    const [localOwner, remoteOwner] = [local.owner("local"), remote.owner("remote")];
    const localLock = await localOwner.acquire("a");
    const remoteLock = await remoteOwner.acquire("b");

    const waiting = remoteOwner.acquire("a");
    // If an assertion fails first, an unhandled rejection would cancel the other tests.
    waiting.catch(() => {});
    await remote.who("a");
    await rejects(localOwner.acquire("b", { wait: 5_000 }), { code: "DEADLOCK" });
    const { held, pending } = await local.query();
    deepEqual(held.map(({ name }) => name), ["a", "b"]);
    deepEqual(pending.map(({ name }) => name), ["a"]);
    await localLock.release();
    await waiting;

    await local.break("b", { token: remoteLock.token, reason: "stuck" });
    await eventually("the holder is notified", () => remoteLock.signal.aborted);
    const { entries } = await local.history({ name: "b" });
    ok(entries.some(({ token }) => token === remoteLock.token));

    const { key } = await remote.lease("c", { ttl: WEEK_MS });
    const lease = await local.restoreLease("c", key);
    await lease.release();
    ok(await remote.tryAcquire("c"));
  });
}

Deno.test("[I-1] daemons that share no loopback interface connect through the directory", async () => {
  using directory = temporaryDirectory();
  await using active = await start(directory.path, ["-A"]);
  const activeFile = Deno.readTextFileSync(`${directory.path}/.distrilock/active`);
  const [, peerPort] = /"port":(\d+)/.exec(activeFile)!;
  await using standby = await start(directory.path, ["-A", `--deny-net=127.0.0.1:${peerPort}`]);
  await new RestPeer(standby).acquire({ name: "a" });
  equal((await new RestPeer(active).request("POST /v1/locks", { body: { name: "a" } })).status, 423);
});

Deno.test("daemons share a directory whose path is too long for a Unix socket", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/${"x".repeat(120)}`;
  await using active = await start(path, ["-A"]);
  await using standby = await start(path, ["-A"]);
  await new RestPeer(standby).acquire({ name: "a" });
  equal((await new RestPeer(active).request("POST /v1/locks", { body: { name: "a" } })).status, 423);
});

Deno.test("[I-6] a frozen standby keeps its clients' locks, and a killed one frees them at once", async () => {
  await using active = await startDaemonProcess({ flags: [...NO_LOCK_FILES, "--heartbeat=0s"] });
  await using standby = await start(active.directory);
  await using holder = await connect(standby.url, { grace: 0 });
  await using contender = await connect(active.url);
  await holder.acquire("a");

  standby.kill("SIGSTOP");
  // A cluster would give up on the standby after 10 s, and free the lock within another 10 s.
  await sleep(11_000);
  equal(await contender.tryAcquire("a"), null);

  standby.kill("SIGKILL");
  await contender.acquire("a", { wait: 2_000 });
});

Deno.test("[I-1] a standby does not take over beside a frozen daemon, even if the owner file is deleted", async () => {
  using directory = temporaryDirectory();
  await using active = await start(directory.path);
  await using standby = await start(directory.path);
  active.kill("SIGSTOP");
  Deno.removeSync(`${directory.path}/.distrilock/owner`);
  await sleep(3_000);
  equal((await new RestPeer(standby).request("POST /v1/locks", { body: { name: "a" } })).status, 503);

  active.kill("SIGKILL");
  equal((await standby.status).success, false);
  equal(isActive(standby), false);
});

Deno.test("[I-10] a standby with access keys does not forward to an active daemon without any", async () => {
  using directory = temporaryDirectory();
  const keys = `${directory.path}/access-keys`;
  writeAccessKeys(keys, { alice: "read,acquire:*" });
  await using _active = await start(directory.path);
  await using standby = await startDaemonProcess({
    directory: directory.path,
    flags: [...NO_LOCK_FILES, "--access-keys", keys],
  });

  const { status, body } = await new RestPeer(standby).request("POST /v1/locks", { body: { name: "a" } });
  equal(status, 503);
  match(body.detail, /the active server has no --access-keys/);
});

Deno.test("[I-10] a standby with an API key does not forward to an active daemon without one", async () => {
  using directory = temporaryDirectory();
  await using _active = await start(directory.path);
  await using standby = await startDaemonProcess({
    directory: directory.path,
    flags: [...NO_LOCK_FILES, "--api-key=secret"],
  });

  const { status } = await new RestPeer(standby).request("GET /getlock?lockname=a");
  ok(status >= 400);
  const ready = await new RestPeer(standby).request("GET /readyz");
  equal(ready.status, 503);
});

Deno.test("a standby's Host check applies although the active daemon has no HTTP port", async () => {
  await using active = await startDaemon({ flags: ["--http-address=off"] });
  await using standby = await startDaemon({ directory: active.directory });

  const { status } = await rawHttp(standby.httpPort, ["GET /v1/names HTTP/1.1", "Host: evil.example"]);
  equal(status, 403);
});

Deno.test("[I-6] [I-20] a server that cannot write refuses new locks, and keeps connected holders", async () => {
  await using daemon = await startFillableDaemon({ flags: NO_LOCK_FILES });
  await using client = await connect(daemon.url, { grace: 2_000 });
  const lock = await client.acquire("held");
  const rest = new RestPeer(daemon);

  daemon.setDiskFull(true);
  const refused = await rest.request("POST /v1/locks", { body: { name: "refused" } });
  equal(refused.status, 503);
  match(refused.body.detail, /cannot write its journal/);
  await sleep(4_000);
  equal(lock.signal.aborted, false);

  daemon.setDiskFull(false);
  await eventually("the server is ready", async () => (await rest.request("GET /readyz")).status === 200);
  await client.acquire("later");
  equal((await rest.request("POST /v1/locks", { body: { name: "held" } })).status, 423);
});

Deno.test("a directory in the old format is refused with instructions, and left intact", async () => {
  await using directory = helperDirectory();
  const ledger = `${directory.path}/.distrilock/ledger`;
  Deno.mkdirSync(dirname(ledger));
  Deno.writeTextFileSync(ledger, "old tokens");
  Deno.writeTextFileSync(`${directory.path}/a.lck`, "old value");
  const instructions = /an earlier version, .* "distrilock backup FILE" .* "distrilock restore FILE"/;
  const serve = ["serve", "--address=127.0.0.1:0", "--http-address=off"];

  for (const args of [serve, [...serve, ...NO_LOCK_FILES], ["repair"], ["repair", "--tokens-above=5"]]) {
    await using command = startCommand("", [...args, "--directory", directory.path]);
    const { success } = await within(`${args.join(" ")} exits`, command.status);
    equal(success, false);
    match(command.errors, instructions);
  }
  await rejects(openDirectory(directory.path), instructions);

  const files = readdirSync(directory.path, { recursive: true });
  deepEqual(files.sort(), [".distrilock", ".distrilock/ledger", "a.lck"]);
  equal(Deno.readTextFileSync(ledger), "old tokens");
  equal(Deno.readTextFileSync(`${directory.path}/a.lck`), "old value");
});

Deno.test("[I-1] a directory that other daemons use over NFS is refused as a local directory", async () => {
  using directory = temporaryDirectory();
  Deno.mkdirSync(`${directory.path}/.distrilock`);
  const settings = JSON.stringify({ election: "nfs", lockFiles: true });
  Deno.writeTextFileSync(`${directory.path}/.distrilock/settings`, settings);
  const flags = ["--directory", directory.path, "--address=127.0.0.1:0", "--http-address=off"];
  await using command = startCommand("", ["serve", ...flags]);
  await within("the daemon exits", command.status);
  match(command.errors, /its servers use it over NFS/);
});

Deno.test("openDirectory creates a directory that only its owner can enter", async () => {
  await using parent = helperDirectory();
  const path = `${parent.path}/new`;
  await using _locks = await openDirectory(path);
  equal(Deno.statSync(path).mode! & 0o777, 0o700);
});

Deno.test("[I-23] a directory of the other kind is refused and left intact", async () => {
  for (const hasLockFiles of [true, false]) {
    using directory = temporaryDirectory();
    const [own, other] = hasLockFiles ? [[], NO_LOCK_FILES] : [NO_LOCK_FILES, []];
    await (await startDaemonProcess({ directory: directory.path, flags: own }))[Symbol.asyncDispose]();
    const journal = Deno.readFileSync(`${directory.path}/.distrilock/journal`);
    const flags = ["--directory", directory.path, "--address=127.0.0.1:0", "--http-address=off", ...other];
    const { errors } = await runCommand("", ["serve", ...flags]);
    match(errors, hasLockFiles ? /its servers have lock files/ : /Pass --no-lock-files/);
    deepEqual(Deno.readFileSync(`${directory.path}/.distrilock/journal`), journal);
    await (await startDaemonProcess({ directory: directory.path, flags: own }))[Symbol.asyncDispose]();
  }
});

Deno.test("100,000 names leave five files, apart from the history", async () => {
  await using daemon = await startDaemonProcess({
    flags: ["--no-lock-files", "--history-size=off"],
    permissions: WITHOUT_FFI,
  });
  await using client = await connect(daemon.url, { grace: 30_000 });
  for (let batch = 0; batch < 100; batch++) {
    const locks = await Promise.all(
      Array.from({ length: 1_000 }, (_, n) => client.acquire(`order/${batch}/${n}`)),
    );
    await Promise.all(locks.map((lock) => lock.release()));
  }
  daemon.kill("SIGTERM");
  equal((await daemon.status).code, 0);
  const namesIn = (path: string) => [...Deno.readDirSync(path)].map(({ name }) => name).sort();
  deepEqual(namesIn(daemon.directory), [".distrilock"]);
  deepEqual(namesIn(`${daemon.directory}/.distrilock`), ["active", "journal", "owner", "settings", "tokens"]);
});

for (const noLockFiles of [false, true]) {
  Deno.test(`[I-2] repair --tokens-above never lowers tokens, and needs a stopped server (no lock files: ${noLockFiles})`, async () => {
    using directory = temporaryDirectory();
    const flags = ["--directory", directory.path, ...noLockFiles ? NO_LOCK_FILES : []];
    const raise = (token: number) => runCommand("", ["repair", `--tokens-above=${token}`, ...flags]);
    equal((await raise(1.5)).code, 64);
    for (const token of [1e15, 1]) equal((await raise(token)).code, 0);
    await using daemon = await startDaemonProcess({
      directory: directory.path,
      flags: noLockFiles ? NO_LOCK_FILES : [],
    });
    await using client = await connect(daemon.url);
    ok((await client.acquire("a", { mode: "CR" })).token > 1e15);
    match((await raise(3e15)).errors, /another server is using it/);
  });
}

Deno.test("doctor --no-lock-files passes on a new directory, and reports a corrupt token limit", async () => {
  using directory = temporaryDirectory();
  const doctor = () => runCommand("", ["doctor", "--no-lock-files", "--directory", directory.path]);
  equal((await doctor()).code, 0);
  deepEqual([...Deno.readDirSync(directory.path)], []);
  Deno.mkdirSync(`${directory.path}/.distrilock`);
  Deno.writeTextFileSync(`${directory.path}/.distrilock/tokens`, "damaged");
  const { code, output } = await doctor();
  equal(code, 1);
  match(output, /corrupt/);
});

Deno.test("[P-130] the history has a release that a stopping daemon has confirmed", async () => {
  await using daemon = await startDaemonProcess();
  const rest = new RestPeer(daemon);
  const lease = await rest.acquire({ name: "a", ttl: WEEK_MS });
  // The daemon keeps serving HTTP while it waits for the body of this request.
  using slow = await Deno.connect({ port: daemon.httpPort });
  const head = "POST /v1/locks HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n";
  await slow.write(Buffer.from(`${head}Content-Length: 12\r\nExpect: 100-continue\r\n\r\n`));
  await slow.read(new Uint8Array(1_024));

  daemon.kill("SIGTERM");
  await eventually("the daemon stops", () => daemon.log.some(({ event }) => event === "server.stopping"));
  await rest.release(lease);
  await slow.write(Buffer.from('{"name":"b"}'));
  await daemon.status;

  await daemon.restart();
  await using client = await connect(daemon.url);
  const { entries, gaps } = await client.history({ name: "a" });
  deepEqual([entries.map(({ outcome }) => outcome), gaps], [["released"], []]);
});
