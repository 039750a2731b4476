// Missing and unknown data, and the recovery rule, with real daemons in this process.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { DatabaseSync } from "node:sqlite";
import { gunzipSync, gzipSync } from "node:zlib";
import { connect } from "../../../../client/mod.ts";
import { runRepair } from "../../../../server/cli/repair.ts";
import { readConfig } from "../../../../server/config/config.ts";
import { Archive } from "../../../../server/history/archive.ts";
import { openHistory } from "../../../../server/history/open.ts";
import { SYSTEM_CLOCK } from "../../../../server/runtime/clock.ts";
import { RecordFile } from "../../../../server/store/directory/local/files.ts";
import { type LocalRecord, LocalReplay } from "../../../../server/store/directory/local/journal_time.ts";
import { pathOf } from "../../../../server/store/directory/local/owner.ts";
import { decodeValue, encodeValue, type Head, weightOf } from "../../../../server/store/kv/keys.ts";
import { repairKv } from "../../../../server/store/kv/repair.ts";
import { encodeLine } from "../../../../server/store/journal/codec.ts";
import { Replay } from "../../../../server/store/journal/replay.ts";
import { lastRecoveryOf, pauseMsFor, requestRecovery } from "../../../../server/store/recovery.ts";
import type { RepairOptions } from "../../../../server/store/repair.ts";
import { floorAfterLoss, tokenFloorAt, TOKENS_PER_SECOND } from "../../../../server/store/token_floor.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import { startDaemon, startOnEtcd, temporaryDirectory } from "../../../support/daemon/daemon.ts";
import { connectRaw } from "../../../support/daemon/raw_peer.ts";
import { RestPeer } from "../../../support/daemon/rest_peer.ts";
import { KEYS, TestCluster } from "../../../support/etcd/test_cluster.ts";
import { eventually, pause } from "../../../support/eventually.ts";

const HOUR_MS = 3_600_000;
const HIGH_TOKEN = 2 ** 50;

/** A local directory, whose daemons are stopped between the steps of a test. */
class Directory implements Disposable {
  readonly #directory = temporaryDirectory();
  readonly path = this.#directory.path;
  readonly journal = pathOf(this.path, "journal");

  async start() {
    const daemon = await startDaemon({ directory: this.path, requires: "one server" });
    return Object.assign(daemon, { rest: new RestPeer(daemon) });
  }

  /** Takes long leases on "a", "b" and "c", and resolves to the last token. */
  async fill(): Promise<number> {
    await using daemon = await this.start();
    await daemon.rest.acquire({ name: "a", ttl: HOUR_MS });
    await daemon.rest.acquire({ name: "b", ttl: HOUR_MS });
    return (await daemon.rest.acquire({ name: "c", ttl: HOUR_MS })).token;
  }

  repair(options?: RepairOptions): Promise<string> {
    return runRepair(readConfig([`--directory=${this.path}`], () => undefined, () => ""), options);
  }

  /** Edits the journal's lines. */
  edit(change: (lines: string[]) => string[]): void {
    Deno.writeTextFileSync(
      this.journal,
      change(Deno.readTextFileSync(this.journal).split(/(?<=\n)/)).join(""),
    );
  }

  [Symbol.dispose](): void {
    this.#directory[Symbol.dispose]();
  }
}

function tryLock(rest: RestPeer, name: string) {
  return rest.request("POST /v1/locks", { body: { name } });
}

function headOf({ etcd }: TestCluster): Head {
  return decodeValue<Head>(etcd.get(KEYS.head)!.value)!;
}

const UNKNOWN_RECORDS: Record<string, object> = {
  "type": { reservation: "a" },
  'mode "XX"': ["session", 1, { names: ["a"], mode: "XX", waitMs: 0 }, 7, 1, 0],
  'field "until"': ["session", 1, { names: ["a"], mode: "EX", waitMs: 0, until: 1 }, 7, 1, 0],
  'field "tenant"': ["session", null, { graceMs: 0, sinceMs: 0, tenant: "t" }],
  'map "quotas"': { map: "quotas", key: "a", value: 1 },
  'field "table"': { map: "values", key: "a", table: "values" },
};

/** Encodes a record as it is, even if it looks like a request. */
function rawLine(record: object): Buffer {
  return encodeLine([{ toJSON: () => record }]);
}

for (const [what, record] of Object.entries(UNKNOWN_RECORDS)) {
  Deno.test("[P-216] the locks that a repair ends count as losses, once", async () => {
    using directory = new Directory();
    await directory.fill();
    await directory.repair({ cause: "rollback" });
    for (let start = 0; start < 2; start++) {
      await using daemon = await startDaemon({
        directory: directory.path,
        requires: "one server",
        openHistory,
      });
      await using client = await connect(daemon.url);
      deepEqual((await client.top()).names.map(({ losses }) => losses), [1, 1, 1]);
      const [lost, reserved] = (await client.history({ name: "a" })).entries;
      deepEqual([lost!.outcome, lost!.why], ["revoked", "after a rollback or move of the store"]);
      ok(reserved!.kept && reserved!.granted! >= lost!.ended!, "the reservation follows the hold");
    }
  });

  Deno.test(`[I-23] a record with an unknown ${what} is refused by the daemon and by repair, and left intact`, async () => {
    using directory = new Directory();
    await directory.fill();
    directory.edit((lines) => [...lines, rawLine(record).toString(), "torn"]);
    const before = Deno.readFileSync(directory.journal);
    const error = new RegExp(`written by a newer version: a record has an unknown ${what}`);

    await rejects(directory.start(), error);
    await rejects(directory.repair(), error);
    deepEqual(Deno.readFileSync(directory.journal), before);

    directory.edit((lines) => lines.toSpliced(1, 1));
    await rejects(directory.repair(), error, "damage does not hide the record");
  });
}

const OTHER_HEADERS: Record<string, { header: object; error: RegExp }> = {
  newer: {
    header: { format: 99, version: "3.1.4" },
    error: /newer version: distrilock 3\.1\.4, in format 99/,
  },
  earlier: { header: { atMs: 0 }, error: /an earlier version, from before 0\.1\.0/ },
};

for (const [age, { header, error }] of Object.entries(OTHER_HEADERS)) {
  Deno.test(`[I-23] a local journal of a ${age} version is refused by name`, async () => {
    using directory = new Directory();
    await directory.fill();
    directory.edit(() => [encodeLine([header]).toString(), "a line in another syntax\n"]);
    const before = Deno.readFileSync(directory.journal);

    await rejects(directory.start(), error);
    await rejects(directory.repair(), error);
    deepEqual(Deno.readFileSync(directory.journal), before);
  });
}

Deno.test("[I-23] a daemon stays up and writes nothing if etcd's head is newer, and repair refuses it", async () => {
  await using cluster = new TestCluster();
  await (await cluster.start()).daemon.stop();
  cluster.etcd.set(KEYS.head, encodeValue({ ...headOf(cluster), format: 99, version: "3.1.4" }));
  const { revision } = cluster.etcd;

  const { rest } = await cluster.start();
  match((await tryLock(rest, "a")).body.detail, /newer version: distrilock 3\.1\.4, in format 99/);
  await cluster.logged("store.newer_format");
  await rejects(repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { tokensAbove: 1 }), /newer version/);
  equal(cluster.etcd.revision, revision);
});

Deno.test("[I-23] an unknown record in etcd stops all grants, and repair refuses it", async () => {
  await using cluster = new TestCluster();
  await (await cluster.start()).daemon.stop();
  const [head, line] = [headOf(cluster), rawLine({ reservation: "a" })];
  cluster.etcd.set(KEYS.chunk(head.end), line);
  cluster.etcd.set(KEYS.head, encodeValue({ ...head, end: head.end + weightOf(line) }));

  const { rest } = await cluster.start();
  match((await tryLock(rest, "a")).body.detail, /newer version: a record has an unknown type/);
  await rejects(repairKv(cluster.etcd.driver(), SYSTEM_CLOCK), /newer version/);
});

Deno.test("a standby with another link version says which server to upgrade, and does not depose it", async () => {
  await using cluster = new TestCluster();
  const active = await cluster.start();
  const { term } = cluster.active;
  cluster.etcd.set(KEYS.active, encodeValue({ ...cluster.active, link: 99, version: "3.1.4" }));

  const standby = await cluster.start();
  match((await tryLock(standby.rest, "a")).body.detail, /runs distrilock 3\.1\.4 .* Upgrade this one/);
  equal(cluster.active.term, term);
  equal((await tryLock(active.rest, "a")).status, 201);

  cluster.etcd.set(KEYS.active, encodeValue({ ...cluster.active, link: 1 }));
  const ahead = await cluster.start();
  match((await tryLock(ahead.rest, "b")).body.detail, /link version 1, .* Upgrade the active one/);
});

Deno.test("[P-10] the error for a client of another version names the server's version, and what to upgrade", async () => {
  await using daemon = await startDaemon();
  await using peer = await connectRaw(daemon, "tcp", { hello: false });
  const unknownField = await peer.request({ id: 1, op: "hello", version: 1, visit: true });
  match(
    unknownField.error.message,
    /"visit": no such field\. This server is distrilock [\d.]+ Upgrade it if/,
  );

  await using newer = await connectRaw(daemon, "tcp", { hello: false });
  match((await newer.request({ id: 1, op: "hello", version: 2 })).error.message, /Upgrade the server\.$/);
});

Deno.test("[I-23] a newer backup is refused by name", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  const backup = JSON.parse(gunzipSync((await client.administrator.backup()).file).toString());
  const restore = (changes: object) =>
    client.administrator.restore(gzipSync(JSON.stringify({ ...backup, version: "3.1.4", ...changes })));
  const refusal = { code: "UNSUPPORTED", message: /newer version: distrilock 3\.1\.4/ };

  await rejects(restore({ format: "distrilock-backup-1000" }), refusal);
  await rejects(restore({ leases: [] }), refusal);
});

Deno.test("[I-23] a newer history is left intact, and the daemon keeps its own in memory", () => {
  using directory = temporaryDirectory();
  const stem = `${directory.path}/history`;
  const database = new DatabaseSync(`${stem}.db`);
  database.exec("PRAGMA user_version = 1000; CREATE TABLE entries (other)");
  database.close();
  const before = Deno.readFileSync(`${stem}.db`);
  const warnings: string[] = [];

  new Archive({ stem, ageMsMax: HOUR_MS, bytesMax: 2 ** 20 }, (warning) => warnings.push(warning)).close();
  match(warnings.join(), /kept in memory: .* a newer version, in format 1000/);
  deepEqual(Deno.readFileSync(`${stem}.db`), before);
});

const LOSSES: Record<string, (directory: Directory) => void> = {
  "a removed line": (directory) => directory.edit((lines) => lines.filter((line) => !line.includes('["b"]'))),
  "a removed first line": (directory) => directory.edit((lines) => lines.slice(1)),
  "a removed end": (directory) => directory.edit((lines) => lines.slice(0, -2)),
  "a zeroed end": (directory) =>
    directory.edit((lines) => [...lines.slice(0, -2), "\0".repeat(lines.slice(-2).join("").length)]),
  "an emptied journal": ({ journal }) => Deno.truncateSync(journal),
  "a deleted journal": ({ journal }) => Deno.removeSync(journal),
  "a deleted journal and owner file": ({ path, journal }) => {
    Deno.removeSync(journal);
    Deno.removeSync(pathOf(path, "owner"));
  },
};

for (const [what, lose] of Object.entries(LOSSES)) {
  Deno.test(`[I-2] [I-21] ${what} is damage, and grants pause after the repair`, async () => {
    using directory = new Directory();
    const token = await directory.fill();
    lose(directory);

    await rejects(directory.start(), /is damaged/);
    await rejects(directory.start(), /is damaged/, "the first start has not hidden it");
    match(await directory.repair(), /^Rewrote /);

    await using daemon = await directory.start();
    match((await tryLock(daemon.rest, "new")).body.detail, /paused for 60 s.* after a repair/);
    await endPause(daemon.url);
    ok((await daemon.rest.acquire({ name: "new" })).token > token);
  });
}

Deno.test("[I-21] repair --rolled-back applies the recovery rule to an intact journal", async () => {
  using directory = new Directory();
  await directory.fill();
  match(await directory.repair({ cause: "rollback" }), /kept 3 of its locks reserved.* after a rollback/);

  await using daemon = await directory.start();
  match((await tryLock(daemon.rest, "new")).body.detail, /are paused/);
});

Deno.test("[I-2] tokens keep rising after the tokens file is deleted", async () => {
  using directory = new Directory();
  await directory.repair({ tokensAbove: HIGH_TOKEN });
  const token = await directory.fill();
  Deno.removeSync(pathOf(directory.path, "tokens"));

  await using daemon = await directory.start();
  ok((await daemon.rest.acquire({ name: "new" })).token > token);
});

Deno.test("[P-154] after a repair, a known lease is reserved but never confirmed, and values are invalid", async () => {
  using directory = new Directory();
  const lease = { key: "worker-1-with-a-long-key", ttl: HOUR_MS };
  {
    await using daemon = await directory.start();
    await using client = await connect(daemon.url, { grace: 90_000 });
    await client.request("value", (lock) => lock.setValue("old"));
    await client.lease("first", lease);
    await client.lease("second", lease);
    await using idle = await connectRaw(daemon, "tcp", { hello: false });
    await idle.request({ id: 1, op: "hello", version: 1, grace: 120_000 });
  }
  // The line of the first lease also has the session of both.
  directory.edit((lines) => lines.filter((line) => !line.includes('["first"]')));
  match(await directory.repair(), /grants pause for 120 s/);

  await using daemon = await directory.start();
  await using peer = await connectRaw(daemon, "tcp");
  const second = { name: "second", key: lease.key };
  equal((await peer.request({ id: 2, op: "getLease", ...second })).error.code, "NOT_HELD");
  equal((await daemon.rest.request("GET /readyz")).status, 200);

  await endPause(daemon.url);
  equal((await peer.request({ id: 3, op: "renewLease", ...second })).error.code, "NOT_HELD");
  const again = await peer.request({ id: 4, op: "lease", ...second, ttl: HOUR_MS, wait: 0 });
  equal(again.error.code, "BUSY");
  const { value } = await peer.request({ id: 5, op: "acquire", name: "value" });
  deepEqual(value, { text: "old", valid: false });
  const { token } = (await peer.request({ id: 6, op: "who", name: "second" })).held[0];
  await peer.request({ id: 7, op: "break", name: "second", token, reason: "its holder has stopped" });
  equal((await tryLock(daemon.rest, "second")).status, 201);
});

Deno.test("[I-20] [P-154] a repair keeps a TTL and a minimum hold whose session's record is damaged", async () => {
  using directory = new Directory();
  {
    const daemon = await directory.start();
    await using peer = await connectRaw(daemon, "tcp", { hello: false });
    await peer.request({ id: 1, op: "hello", version: 1, grace: 30_000 });
    await peer.request({ id: 2, op: "acquire", name: "minimum", atLeast: HOUR_MS });
    await peer.request({ id: 3, op: "acquire", name: "ttl", ttl: HOUR_MS });
    await peer.request({ id: 4, op: "acquire", name: "plain" });
    await daemon[Symbol.asyncDispose]();
  }
  directory.edit((lines) => lines.map((line) => line.replace('"graceMs"', '"damaged"')));
  await directory.repair();

  await using daemon = await directory.start();
  await endPause(daemon.url);
  const responses = await Promise.all(["minimum", "ttl", "plain"].map((name) => tryLock(daemon.rest, name)));
  deepEqual(responses.map(({ status }) => status), [423, 423, 201]);
});

Deno.test("[P-154] a reserved lease confirms neither the token nor the value of its former holder", async () => {
  using directory = new Directory();
  const request = [{ name: "a", ttl: HOUR_MS }, { headers: { "idempotency-key": "call-1" } }] as const;
  let token: number;
  {
    await using daemon = await directory.start();
    const { lock, version, key, ...grant } = await daemon.rest.acquire(...request);
    token = grant.token;
    const body = { value: "old", version };
    equal((await daemon.rest.request(`PUT /v1/locks/${lock}/value`, { key, body })).status, 200);
  }
  await directory.repair({ cause: "rollback" });

  await using daemon = await directory.start();
  await using client = await connect(daemon.url);
  const retry = await daemon.rest.request("POST /v1/locks", { body: request[0], ...request[1] });
  equal(retry.body.code, "BUSY");
  const reserved = (await client.who("a")).held[0]!.token!;
  ok(reserved > token);
  await endPause(daemon.url);
  await client.break("a", { token: reserved, reason: "its holder has stopped" });
  deepEqual((await daemon.rest.acquire({ name: "a" })).value, { text: "old", valid: false });
});

Deno.test("[I-20] [P-154] a reserved lease survives a power failure", async () => {
  using directory = new Directory();
  await directory.fill();
  await directory.repair({ cause: "rollback" });
  using file = new RecordFile<LocalRecord>(directory.journal);
  const replay = new LocalReplay();
  for (const record of file.read()) replay.apply(record);

  requestRecovery(replay.state, { cause: "power", pauseMs: 60_000 });
  equal([...replay.state.requests()].length, 3);
});

Deno.test("[P-18] [P-154] the pause covers the validity of a session without a grace period", () => {
  equal(pauseMsFor([{ graceMs: 0, validForMs: 120_000 }]), 120_000);
});

Deno.test("[P-154] a power failure during a recovery neither shortens nor weakens it", () => {
  const replay = new Replay();
  requestRecovery(replay, { cause: "restore", pauseMs: 90_000, tokenFloor: HIGH_TOKEN });
  requestRecovery(replay, { cause: "power", pauseMs: 1_000 });

  const { cause, pauseMs, tokenFloor } = lastRecoveryOf(replay)!;
  deepEqual([cause, pauseMs, tokenFloor], ["restore", 90_000, HIGH_TOKEN]);
});

Deno.test("[I-2] [I-21] daemons notice a rollback of etcd, recover once, and report it everywhere", async () => {
  await using cluster = new TestCluster();
  const posted: { event: string }[] = [];
  const options = {
    flags: ["--notify-url=http://127.0.0.1:1"],
    fetchWebhook(_url: string, { body }: RequestInit) {
      posted.push(JSON.parse(body as string));
      return Promise.resolve(new Response());
    },
  };
  const [active, standby] = [await cluster.start(options), await cluster.start(options)];
  await active.rest.acquire({ name: "known", ttl: HOUR_MS });
  const { revision } = cluster.etcd;
  const { token } = await active.rest.acquire({ name: "lost", ttl: 30_000 });

  cluster.etcd.rollBack(revision);
  await cluster.logged("store.recovery");
  const isPaused = async () => /after a rollback/.test((await tryLock(standby.rest, "lost")).body.detail);
  await eventually("a try is refused", isPaused);
  await using client = await connect(standby.url);
  const { recovery } = await client.administrator.status();
  deepEqual([recovery?.cause, recovery!.resumesIn > 50_000], ["rollback", true]);
  equal((await client.administrator.health()).state, "degraded");
  await eventually("the webhook is called", () => posted.some(({ event }) => event === "store.recovery"));

  const waiter = client.acquire("lost");
  ok(await client.administrator.resumeGrants());
  ok((await waiter).token > token);
  equal(await client.tryAcquire("known"), null);
  equal(cluster.log.filter(({ event }) => event === "store.recovery").length, 1);
});

Deno.test("[I-21] a daemon that has seen later writes deposes one that serves the rolled-back state", async () => {
  await using cluster = new TestCluster();
  const old = await cluster.start({ name: "old" });
  const { revision } = cluster.etcd;
  await old.rest.acquire({ name: "lost" });
  cluster.etcd.faultFor = (_transaction, client) => client === "old" ? "request-lost" : "fine";
  cluster.etcd.rollBack(revision);
  const unaware = await cluster.start();
  await eventually(
    "it has overtaken the lost writes",
    async () => (await tryLock(unaware.rest, "a")).status === 201,
  );
  for (const name of "bcdefghij") await unaware.rest.acquire({ name });

  cluster.etcd.faultFor = () => "fine";
  equal((await cluster.logged("store.recovery")).cause, "rollback");
});

Deno.test("[I-21] a recovery outlives the daemon that has requested it, and its pause outlives a failover", async () => {
  await using cluster = new TestCluster();
  await (await cluster.start()).daemon.stop();
  cluster.etcd.set(KEYS.head, encodeValue({ ...headOf(cluster), loss: "rollback" }));
  const first = await cluster.start();
  const second = await cluster.start();
  await first.daemon.drain();

  await eventually(
    "a try is refused",
    async () => /are paused/.test((await tryLock(second.rest, "a")).body.detail),
  );
  equal(cluster.log.filter(({ event }) => event === "store.recovery").length, 1);
});

Deno.test("[I-1] after a forced quorum, a session loses a lock that it may have changed since", async () => {
  await using cluster = new TestCluster();
  const { url } = await cluster.start();
  await using client = await connect(url);
  const lock = await client.acquire("a", { mode: "PR" });

  await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { cause: "quorum" });
  await eventually("the lock is lost", () => lock.signal.aborted);
  await rejects(client.tryAcquire("a"), /after a forced etcd quorum/);
});

Deno.test("[I-1] [I-20] a recovery takes a lock from its session, and keeps its minimum hold", async () => {
  await using cluster = new TestCluster();
  const { url } = await cluster.start();
  await using client = await connect(url);
  const lock = await client.acquire("a", { mode: "PR", atLeast: HOUR_MS });
  const [before] = (await client.who("a")).held;

  await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { cause: "quorum" });
  await eventually("the lock is lost", () => lock.signal.aborted);
  await endPause(url);
  equal(await client.tryAcquire("a"), null);
  const [after] = (await client.who("a")).held;
  ok(Math.abs(after!.expires! - before!.keptUntil!) < 5_000);
});

Deno.test("[I-20] a recovery restarts the TTL of a lease, and the next daemon keeps that", async () => {
  await using cluster = new TestCluster();
  const first = await cluster.start();
  await first.rest.acquire({ name: "a", ttl: HOUR_MS });
  await first.daemon.stop();
  const head = headOf(cluster);
  cluster.etcd.set(KEYS.head, encodeValue({ ...head, atMs: head.atMs + HOUR_MS / 2, loss: "rollback" }));
  await (await cluster.start()).daemon.stop();
  const later = headOf(cluster);
  cluster.etcd.set(KEYS.head, encodeValue({ ...later, atMs: later.atMs + HOUR_MS / 4 }));

  const { body: { held: [holder] } } = await (await cluster.start()).rest.request("GET /v1/who?name=a");
  equal(Math.round((holder.expires - Date.now()) / 60_000), 45);
});

Deno.test("[P-142] a restore pauses grants, marks the values invalid, and leaves a gap in the history", async () => {
  await using source = await startDaemon();
  await using writer = await connect(source.url, { grace: 90_000 });
  await writer.request("value", (lock) => lock.setValue("old"));
  const { file } = await writer.administrator.backup();

  await using target = await startDaemon({ openHistory });
  await using client = await connect(target.url);
  const { recovery } = await client.administrator.restore(file, { tokensAbove: HIGH_TOKEN });
  match(recovery.message, /pause for 90 s.* A missing lock/);
  equal(recovery.tokenFloor, HIGH_TOKEN);
  await rejects(client.tryAcquire("value"), /are paused/);
  ok((await client.history()).gaps.some(({ message }) => message === recovery.message));

  ok(await client.administrator.resumeGrants());
  equal(await client.administrator.resumeGrants(), false);
  await using lock = await client.acquire("value");
  deepEqual([lock.value, lock.token], [{ text: "old", valid: false }, HIGH_TOKEN + 1]);
});

Deno.test("a restore that is up to date leaves no gap in the history", async () => {
  await using source = await startDaemon();
  await using reader = await connect(source.url);
  await using target = await startDaemon({ openHistory });
  await using client = await connect(target.url);
  await client.administrator.restore((await reader.administrator.backup()).file, { upToDate: true });
  // On a busy machine, the latest entries are a gap until the history's worker has started.
  await eventually("the history has no gap", async () => (await client.history()).gaps.length === 0);
});

/** Restores a backup into a new store. Resolves to a token, and to a backup of that store. */
async function restoreAndGrant(file: Uint8Array | undefined) {
  await using daemon = await startOnEtcd();
  await using client = await connect(daemon.url);
  if (file) await client.administrator.restore(file, { upToDate: true });
  const token = await client.request("a", ({ token }) => token);
  // The floor follows the clock, which has a resolution of one millisecond.
  await pause(2);
  return { token, file: (await client.administrator.backup()).file };
}

Deno.test("[I-2] [P-142] tokens rise when an older backup is restored after a newer one", async () => {
  const original = await restoreAndGrant(undefined);
  const fromOlder = await restoreAndGrant(original.file);
  const fromNewer = await restoreAndGrant(fromOlder.file);
  const fromOlderAgain = await restoreAndGrant(original.file);

  ok(fromNewer.token > fromOlder.token);
  ok(fromOlderAgain.token > fromNewer.token);
});

/** A wall clock that advances only when the test says so. */
function manualWallClock() {
  let wallMs = Date.now();
  const clock = { now: SYSTEM_CLOCK.now, wallMs: () => wallMs };
  return { clock, pass: (ms: number) => wallMs += ms };
}

/**
 * Restores a backup into a new directory, and restarts its daemon once a second. Takes a backup after the
 * first restart, and resolves to that, and to the first and last token.
 */
async function restoreAndRestart(
  { clock, pass }: ReturnType<typeof manualWallClock>,
  { file, restarts }: { readonly file?: Uint8Array; readonly restarts: number },
) {
  using directory = temporaryDirectory();
  const [tokens, files] = [new Array<number>(), new Array<Uint8Array>()];
  for (let start = 0; start <= restarts; start++) {
    pass(1_000);
    await using daemon = await startDaemon({ directory: directory.path, requires: "one server", clock });
    await using client = await connect(daemon.url);
    if (file && start === 0) await client.administrator.restore(file, { upToDate: true });
    tokens.push(await client.request("a", ({ token }) => token));
    files.push((await client.administrator.backup()).file);
  }
  return { firstToken: tokens[0]!, lastToken: tokens.at(-1)!, file: files[1]! };
}

Deno.test("[I-2] [P-142] tokens rise when backups are restored into directories whose daemons restart", async () => {
  const time = manualWallClock();
  const original = await restoreAndRestart(time, { restarts: 20 });
  const fromOlder = await restoreAndRestart(time, { file: original.file, restarts: 1 });
  const fromNewer = await restoreAndRestart(time, { file: fromOlder.file, restarts: 1 });
  const fromOlderAgain = await restoreAndRestart(time, { file: original.file, restarts: 1 });

  ok(fromOlder.firstToken > original.lastToken);
  ok(fromNewer.firstToken > fromOlder.lastToken);
  ok(fromOlderAgain.firstToken > fromNewer.lastToken);
  ok(original.lastToken < tokenFloorAt(time.clock.wallMs()), "restarts do not outrun the clock");
});

Deno.test("[I-2] [P-142] a burst of grants after a restore does not earn a second margin", () => {
  const startMs = Date.now();
  const original = tokenFloorAt(startMs);
  const afterBurst = floorAfterLoss(original, startMs, startMs) + TOKENS_PER_SECOND;

  const fromNewer = floorAfterLoss(afterBurst, startMs, startMs + 10_000);
  ok(fromNewer > afterBurst + 10 * TOKENS_PER_SECOND);
  ok(floorAfterLoss(original, startMs, startMs + 20_000) > fromNewer);
});

Deno.test("[I-2] a store that is far ahead of the clock gets the full margin after a loss", () => {
  const wallMs = Date.now();
  equal(floorAfterLoss(HIGH_TOKEN, wallMs, wallMs), HIGH_TOKEN + 3_600 * TOKENS_PER_SECOND);
});

/** Leaves etcd as after a restore from a snapshot that lacks the lease "lost". Resolves to that token. */
async function restoreUnderNewId(cluster: TestCluster): Promise<number> {
  const { rest, daemon } = await cluster.start();
  await rest.acquire({ name: "known", ttl: HOUR_MS });
  const { revision } = cluster.etcd;
  const { token } = await rest.acquire({ name: "lost", ttl: 30_000 });
  await daemon.stop();
  cluster.etcd.rollBack(revision);
  cluster.etcd.clusterId = "restored";
  return token;
}

Deno.test("[I-2] [I-21] daemons that start on a snapshot in a new etcd cluster recover, once", async () => {
  await using cluster = new TestCluster();
  const token = await restoreUnderNewId(cluster);

  const [first, second] = [await cluster.start(), await cluster.start()];
  match((await tryLock(second.rest, "lost")).body.detail, /are paused .* after a rollback/);
  await endPause(first.url);
  await first.daemon.drain();
  const lock = await eventually("a failover starts no second pause", async () => {
    const { status, body } = await tryLock(second.rest, "lost");
    return status === 201 && body;
  });
  ok(lock.token > token + 3_000 * TOKENS_PER_SECOND);
  equal((await tryLock(second.rest, "known")).body.code, "BUSY");
  equal(cluster.log.filter(({ event }) => event === "store.recovery").length, 1);
});

Deno.test("[I-21] a repair records the id of a new etcd cluster, so that its pause is the only one", async () => {
  await using cluster = new TestCluster();
  await restoreUnderNewId(cluster);
  await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK, { cause: "quorum" });

  match((await tryLock((await cluster.start()).rest, "lost")).body.detail, /after a forced etcd quorum/);
});

Deno.test("[I-21] a proxy that hides etcd's cluster id neither starts a recovery nor erases the id", async () => {
  await using cluster = new TestCluster();
  await (await cluster.start()).daemon.stop();
  cluster.etcd.clusterId = undefined;
  const { rest, daemon } = await cluster.start();
  await rest.acquire({ name: "a" });
  await daemon.stop();

  cluster.etcd.clusterId = "restored";
  match((await tryLock((await cluster.start()).rest, "b")).body.detail, /are paused/);
});

Deno.test("[I-2] tokens rise after a restore, the loss of etcd's head and a repair", async () => {
  const { file } = await restoreAndGrant(undefined);
  await using cluster = new TestCluster();
  const first = await cluster.start();
  {
    await using client = await connect(first.url);
    await client.administrator.restore(file, { upToDate: true, tokensAbove: HIGH_TOKEN });
  }
  await first.daemon.stop();
  cluster.etcd.set(KEYS.head);

  const repaired = await repairKv(cluster.etcd.driver(), SYSTEM_CLOCK);
  ok(repaired!.tokenFloor > HIGH_TOKEN);
  const { url, rest } = await cluster.start();
  await endPause(url);
  ok((await rest.acquire({ name: "a" })).token > repaired!.tokenFloor);
});
