// The journal in a local directory, with a simulated clock.
import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { existsSync } from "node:fs";
import { compatible, MODES } from "../../../../client/protocol/modes.ts";
import { openFile } from "../../../../server/store/directory/local/files.ts";
import { UNSYNCED_GRACE_MS_MAX } from "../../../../server/store/directory/local/journal.ts";
import { JobStore } from "../../../../server/jobs/records.ts";
import { pathOf } from "../../../../server/store/directory/local/owner.ts";
import {
  LIMIT_STEP,
  readFloor,
  TokenCounter,
  writeLimit,
} from "../../../../server/store/directory/local/token_counter.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { type FixtureDaemon, StoreFixture } from "../../../support/daemon/store_fixture.ts";

const GRACE_MS = 2_000;
const WITH_GRACE = { session: "g", graceMs: GRACE_MS };

function restart(fixture: StoreFixture, disk?: FaultyDisk): Promise<FixtureDaemon> {
  return fixture.restart(disk && { openRecordFile: (path) => disk.open(path) });
}

/** Returns how long an EX request has to wait. */
function waitedMs(fixture: StoreFixture, daemon: FixtureDaemon, name = "x"): number {
  daemon.acquire(900, "EX", { name, waitMs: Infinity });
  return fixture.until(() => daemon.holds(900), 2 * GRACE_MS);
}

function valueOf(daemon: FixtureDaemon, request: number, name = "x") {
  daemon.grant(request, "NL", { name });
  return daemon.store.table.lockOf({ session: "s" as SessionId, lock: request })?.entry.value;
}

function systemError(code: string): Error {
  return Object.assign(new Error(code), { code });
}

/** Opens real files, records their syncs, and fails their writes while it is full. */
class FaultyDisk {
  /** Writes fail for the files whose paths end like this. */
  fullFor: string | undefined;
  failsSyncs = false;
  syncs = 0;
  /** Each file's content at its last sync, by inode, which a rename does not change. */
  readonly #synced = new Map<number | null, Uint8Array>();

  open(path: string): Deno.FsFile {
    const file = openFile(path);
    const write = file.writeSync.bind(file);
    file.writeSync = (bytes) => {
      if (this.fullFor === undefined || !path.endsWith(this.fullFor)) return write(bytes);
      write(bytes.subarray(0, bytes.length >> 1));
      throw systemError("ENOSPC");
    };
    file.syncDataSync = () => {
      if (this.failsSyncs) throw systemError("EIO");
      this.syncs++;
      this.#synced.set(file.statSync().ino, Deno.readFileSync(path));
    };
    return file;
  }

  /** Kills the daemon, reverts the journal to its last sync, and starts a new boot. */
  losePower(fixture: StoreFixture): void {
    const path = pathOf(fixture.directory, "journal");
    // The fixture's kill closes the journal, which syncs it.
    const synced = this.#synced.get(Deno.statSync(path).ino) ?? new Uint8Array();
    fixture.daemons.at(-1)?.kill();
    Deno.writeFileSync(path, synced);
    fixture.boot = "second";
  }
}

Deno.test("[I-1] [I-2] a killed daemon's locks block exactly the conflicting modes, and can be resumed", async () => {
  using fixture = new StoreFixture();
  const first = await restart(fixture);
  const tokens = MODES.map((mode, index) => first.grant(index + 1, mode, { ...WITH_GRACE, name: mode }));
  await restart(fixture);
  const daemon = await restart(fixture);
  let id = 0;
  for (const [name, mode] of MODES.flatMap((held) => MODES.map((mode) => [held, mode] as const))) {
    if (!compatible(name, mode)) equal(daemon.refusal(++id, mode, { name }), "BUSY");
    else {
      ok(daemon.grant(++id, mode, { name }) > Math.max(...tokens));
      daemon.release(id);
    }
  }
  ok(daemon.resume("g"));
  deepEqual(MODES.map((_, index) => daemon.verified(index + 1, "g")), tokens);
  daemon.end("g");
  equal(waitedMs(fixture, await restart(fixture), "EX"), 0);
});

Deno.test("[I-12] a lock is reserved for one grace period despite restarts and clock steps, and then stays lost", async () => {
  using fixture = new StoreFixture();
  (await restart(fixture)).grant(1, "EX", WITH_GRACE);
  await restart(fixture);
  fixture.pass(500);
  fixture.wallOffsetMs += 3_600_000;
  equal(waitedMs(fixture, await restart(fixture)), GRACE_MS - 500);
  fixture.daemons.at(-1)?.close();
  fixture.boot = "second";
  fixture.wallOffsetMs -= 7_200_000;
  equal((await restart(fixture)).resume("g"), false);
});

Deno.test("[P-59] values survive a kill, and an unreleased value is valid only while its writer can resume", async () => {
  using fixture = new StoreFixture();
  const first = await restart(fixture);
  first.grant(1, "EX", WITH_GRACE);
  first.setValue(1, "open", "g");
  for (const [id, name] of [[1, "done"], [2, "dead"]] as const) {
    first.grant(id, "EX", { name });
    first.setValue(id, name);
  }
  first.release(1);
  first.kill();
  Deno.writeTextFileSync(pathOf(fixture.directory, "journal"), '["torn', { append: true });
  const daemon = await restart(fixture);
  deepEqual(valueOf(daemon, 1, "done"), { text: "done", valid: true });
  deepEqual(valueOf(daemon, 2, "dead"), { text: "dead", valid: false });
  deepEqual(valueOf(daemon, 3), { text: "open", valid: true });
  fixture.pass(GRACE_MS);
  deepEqual(valueOf(daemon, 4), { text: "open", valid: false });
});

Deno.test("[P-59] an acknowledged value survives a power failure", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  for (const [index, text] of ["one", "two"].entries()) {
    first.grant(index + 1, "EX");
    first.setValue(index + 1, text);
    first.release(index + 1);
  }
  disk.losePower(fixture);
  equal(valueOf(await restart(fixture), 1)?.text, "two");
});

Deno.test("[I-12] after a power failure, nothing is granted until lost locks have run out", async () => {
  using fixture = new StoreFixture();
  const first = await restart(fixture);
  const path = pathOf(fixture.directory, "journal");
  const synced = Deno.readFileSync(path);
  first.grant(1, "EX", WITH_GRACE);
  first.kill();
  Deno.writeFileSync(path, synced);
  fixture.boot = "second";
  // The volume has moved to a host that has been up for a long time.
  fixture.nowMs = 86_400_000;
  const paused = await restart(fixture);
  equal(paused.refusal(1, "EX"), "STORE_UNAVAILABLE");
  match(JSON.stringify(paused.responseTo(1)), /grants no locks for 2 s after starting/);
  equal(waitedMs(fixture, await restart(fixture)), GRACE_MS);
  equal(waitedMs(fixture, await restart(fixture)), 0);
});

Deno.test("[I-12] only locks that could outlast the recovery pause are synced", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await restart(fixture, disk);
  disk.syncs = 0;
  daemon.grant(1, "PR", { graceMs: UNSYNCED_GRACE_MS_MAX });
  equal(disk.syncs, 0);
  daemon.grant(1, "PR", { session: "long", graceMs: UNSYNCED_GRACE_MS_MAX + 1 });
  equal(disk.syncs, 1);
});

Deno.test("[I-20] a long lock is synced although a timestamp is written between its grant and its record", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await restart(fixture, disk);
  const session = "long" as SessionId;
  daemon.serve();
  daemon.store.table.openSession(session, undefined, fixture.nowMs, { graceMs: 3_600_000, digest: "00" });
  daemon.store.table.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0 }, fixture.nowMs);
  fixture.nowMs += 1_000;
  daemon.tick();
  disk.losePower(fixture);

  const next = await restart(fixture);
  ok(next.holds(1, session));
});

Deno.test("[I-12] a lock that a power failure may have ended stays dropped after the next restart", async () => {
  using fixture = new StoreFixture();
  (await restart(fixture)).grant(1, "EX", WITH_GRACE);
  fixture.boot = "second";
  await restart(fixture);
  const daemon = await restart(fixture);
  ok(daemon.resume("g"));
  equal(daemon.holds(1, "g"), false);
  equal(waitedMs(fixture, daemon), GRACE_MS);
});

Deno.test("[I-12] the pause after a power failure covers a lease that the last daemon only restored", async () => {
  using fixture = new StoreFixture();
  const first = await restart(fixture);
  const session = "lease" as SessionId;
  first.store.table.openSession(session, undefined, fixture.nowMs, {
    graceMs: GRACE_MS,
    isConnectionless: true,
  });
  first.store.table.acquire({ session, request: 1, names: ["x"], mode: "EX", waitMs: 0 }, fixture.nowMs);
  first.store.commit();
  (await restart(fixture)).grant(1, "EX", { name: "short", session: "short", graceMs: GRACE_MS / 2 });
  fixture.boot = "second";
  equal(waitedMs(fixture, await restart(fixture)), GRACE_MS);
});

Deno.test("[I-20] a daemon syncs what it restores, because its predecessor may have died before a sync", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture);
  first.grant(1, "EX");
  first.setValue(1, "unsynced");
  await restart(fixture, disk);
  disk.losePower(fixture);
  equal(valueOf(await restart(fixture), 1)?.text, "unsynced");
});

Deno.test("a reboot after a clean stop needs no pause, and keeps the locks", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  first.grant(1, "EX", WITH_GRACE);
  first.close();
  disk.losePower(fixture);
  const daemon = await restart(fixture);
  equal(waitedMs(fixture, daemon, "another name"), 0);
  equal(daemon.refusal(901, "EX"), "BUSY");
});

Deno.test("a job's record survives a power failure", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  new JobStore(first.store).writeNotes("nightly", { pause: { state: "paused", at: 1, by: "ops" } });
  first.store.commit();
  disk.losePower(fixture);
  ok((await restart(fixture)).store.map("job-notes").has("nightly"));
});

Deno.test("[I-20] a full disk stops new grants, and a restart then restores every earlier lock", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  first.grant(1, "EX", WITH_GRACE);
  disk.fullFor = "";
  first.setValue(1, "never confirmed", "g");
  equal(first.refusal(1, "EX", { name: "new" }), "STORE_UNAVAILABLE");

  const daemon = await restart(fixture);
  ok(daemon.resume("g"));
  ok(daemon.holds(1, "g"));
  equal(valueOf(daemon, 1), undefined);
  equal(waitedMs(fixture, daemon, "new"), 0);
});

Deno.test("[I-20] the changes that a full disk has delayed are written in order once there is space", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  first.grant(1, "EX", WITH_GRACE);
  first.grant(2, "EX", { ...WITH_GRACE, name: "first" });
  disk.fullFor = "";
  first.setValue(2, "first", "g");
  first.setValue(1, "older", "g");
  first.setValue(1, "newer", "g");
  disk.fullFor = undefined;
  fixture.until(() => first.store.available, 1_000);
  disk.losePower(fixture);

  const daemon = await restart(fixture);
  fixture.pass(GRACE_MS);
  equal(valueOf(daemon, 1)?.text, "newer");
  equal(valueOf(daemon, 2, "first")?.text, "first");
});

Deno.test("a snapshot that does not fit is given up, and the journal continues", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await restart(fixture, disk);
  daemon.grant(1, "EX", WITH_GRACE);
  disk.fullFor = "journal.new";
  for (let id = 2; id < 20; id++) {
    daemon.grant(id, "EX", { ...WITH_GRACE, name: "big", params: { reason: "x".repeat(1_000_000) } });
    daemon.release(id, "g");
    fixture.pass(10);
  }
  deepEqual(daemon.reports, ["directory.failed"]);
  ok(!existsSync(`${pathOf(fixture.directory, "journal")}.new`));
  equal((await restart(fixture)).refusal(1, "EX"), "BUSY");
});

Deno.test("[P-59] a failed fsync is fatal", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await restart(fixture, disk);
  daemon.grant(1, "EX");
  disk.failsSyncs = true;
  throws(() => daemon.setValue(1, "value"), /EIO/);
  equal(daemon.store.available, false);
});

Deno.test("compaction keeps values, held locks and restored locks", async () => {
  using fixture = new StoreFixture();
  (await restart(fixture)).grant(1, "EX", WITH_GRACE);
  const daemon = await restart(fixture);
  daemon.grant(1, "EX", { name: "held", graceMs: GRACE_MS });
  daemon.setValue(1, "kept");
  const text = "x".repeat(1_500_000);
  for (let id = 2; id < 16; id++) {
    daemon.grant(id, "EX", { name: "big", params: { reason: text } });
    daemon.setValue(id, text);
    daemon.release(id);
    fixture.pass(2);
  }
  ok(Deno.statSync(pathOf(fixture.directory, "journal")).size < 20e6);
  const next = await restart(fixture);
  for (const session of ["g", "s"]) ok(next.resume(session) && next.holds(1, session));
  deepEqual(valueOf(next, 99, "held"), { text: "kept", valid: true });
});

Deno.test("[I-1] a snapshot does not erase a lock that reuses the ids of an ended request", async () => {
  using fixture = new StoreFixture();
  const daemon = await restart(fixture);
  const retrying = { session: "terraform", graceMs: GRACE_MS };
  for (let id = 1; id <= 1_000; id++) daemon.grant(id, "EX", { ...WITH_GRACE, name: `${id}` });
  daemon.wait(1, "EX", { ...retrying, name: "1" });
  const next = `${pathOf(fixture.directory, "journal")}.new`;
  for (let id = 1_001; !existsSync(next); id++) {
    daemon.grant(id, "EX", { ...WITH_GRACE, params: { reason: "x".repeat(1_000_000) } });
    daemon.release(id, "g");
  }
  fixture.pass(1);
  daemon.end("terraform");
  daemon.grant(1, "EX", { ...retrying, name: "state" });
  fixture.until(() => !existsSync(next), 1_000);
  equal((await restart(fixture)).refusal(1, "EX", { name: "state" }), "BUSY");
});

Deno.test("[I-2] the token limit stays ahead of the tokens when a block runs out", () => {
  using fixture = new StoreFixture();
  using file = openFile(pathOf(fixture.directory, "tokens"));
  const tokens = new TokenCounter(file, 0);
  for (let count = 0; count < LIMIT_STEP; count++) tokens.next();
  ok(tokens.next() <= readFloor(file, "tokens", 0));
});

Deno.test("[I-2] a torn write of the token limit leaves the previous limit", () => {
  using fixture = new StoreFixture();
  const path = pathOf(fixture.directory, "tokens");
  using file = openFile(path);
  writeLimit(file, 200);
  file.syncDataSync = () => {
    throw systemError("EIO");
  };
  throws(() => writeLimit(file, 300));
  Deno.writeTextFileSync(path, Deno.readTextFileSync(path).replace(":300", ":3xx"));
  equal(readFloor(file, path, 0), 200);
});

Deno.test("[I-2] damage to one copy of the token limit does not lower it", () => {
  using fixture = new StoreFixture();
  const path = pathOf(fixture.directory, "tokens");
  using file = openFile(path);
  for (const limit of [100, 200, 300]) writeLimit(file, limit);
  Deno.writeTextFileSync(path, Deno.readTextFileSync(path).replace(":300", ":3xx"));
  equal(readFloor(file, path, 0), 300);
});

Deno.test("[I-11] the number of values is limited", async () => {
  using fixture = new StoreFixture();
  const daemon = await fixture.restart({ locksMax: 4 });
  for (let id = 1; id <= 5; id++) {
    daemon.grant(id, "EX", { name: `${id}` });
    daemon.store.table.setValue({ session: "s" as SessionId, request: 100 + id, lock: id, value: "v" });
    daemon.release(id);
  }
  deepEqual(daemon.effects.flatMap((one) => one.type === "refused" ? [one.request, one.code] : []), [
    105,
    "LIMIT",
  ]);
});

Deno.test("[I-1] a daemon stops when its owner file is deleted", async () => {
  using fixture = new StoreFixture();
  await restart(fixture);
  fixture.pass(1_000);
  Deno.removeSync(pathOf(fixture.directory, "owner"));
  throws(() => fixture.pass(1_000), /was deleted or moved while in use/);
});
