// The journal in a local directory, with a simulated clock.
import { deepEqual, equal, match, ok, rejects, throws } from "node:assert/strict";
import { existsSync } from "node:fs";
import { compatible, MODES } from "../../../../client/protocol/modes.ts";
import { isDirectoryDamaged, runRepair } from "../../../../server/cli/repair.ts";
import { readConfig } from "../../../../server/config/config.ts";
import { openFile, RecordFile } from "../../../../server/store/directory/local/files.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { UNSYNCED_GRACE_MS_MAX } from "../../../../server/store/directory/local/journal.ts";
import { JobStore } from "../../../../server/jobs/records.ts";
import { pathOf } from "../../../../server/store/directory/local/owner.ts";
import {
  BLOCK_TOKENS_MAX,
  readFloor,
  TokenCounter,
  writeLimit,
} from "../../../../server/store/directory/local/token_counter.ts";
import { type FixtureDaemon, StoreFixture } from "../../../support/daemon/store_fixture.ts";

const GRACE_MS = 2_000;
const RESUMABLE = { id: "resumable", graceMs: GRACE_MS };

/** Requests a name, and returns how long the request has to wait. */
function waitedMs(fixture: StoreFixture, daemon: FixtureDaemon, name: string): number {
  const request = daemon.submit(name, { waitMs: Infinity });
  daemon.store.commit();
  return fixture.until(() => daemon.holds(request), 2 * GRACE_MS);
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

  /** Makes this an option for `StoreFixture.restart`. */
  readonly openRecordFile = (path: string): Deno.FsFile => {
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
  };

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
  const first = await fixture.restart();
  // Each lock is named after its mode.
  const locks = MODES.map((mode) => first.grant(mode, { mode, session: RESUMABLE }));
  const highestToken = Math.max(...locks.map(({ token }) => token));
  await fixture.restart();
  const daemon = await fixture.restart();

  for (const held of MODES) {
    for (const mode of MODES) {
      if (!compatible(held, mode)) {
        equal(daemon.refusal(held, { mode }).code, "BUSY");
        continue;
      }
      const sharing = daemon.grant(held, { mode });
      ok(sharing.token > highestToken);
      daemon.release(sharing);
    }
  }

  ok(daemon.resume(RESUMABLE));
  for (const lock of locks) equal(daemon.verify(lock), lock.token);
  daemon.end(RESUMABLE);
  const last = await fixture.restart();
  equal(waitedMs(fixture, last, "EX"), 0);
});

Deno.test("[I-12] a lock is reserved for one grace period despite restarts and clock steps, and then stays lost", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  first.grant("x", { session: RESUMABLE });
  await fixture.restart();
  fixture.pass(500);
  fixture.wallOffsetMs += 3_600_000;
  const third = await fixture.restart();
  equal(waitedMs(fixture, third, "x"), GRACE_MS - 500);

  third.close();
  fixture.boot = "second";
  fixture.wallOffsetMs -= 7_200_000;
  const afterReboot = await fixture.restart();
  equal(afterReboot.resume(RESUMABLE), false);
});

Deno.test("[P-59] values survive a kill, and an unreleased value is valid only while its writer can resume", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const resumable = first.grant("resumable", { session: RESUMABLE });
  const released = first.grant("released");
  const abandoned = first.grant("abandoned");
  first.setValue(resumable, "open");
  first.setValue(released, "done");
  first.setValue(abandoned, "dead");
  first.release(released);
  first.kill();
  Deno.writeTextFileSync(pathOf(fixture.directory, "journal"), '["torn', { append: true });

  const daemon = await fixture.restart();
  deepEqual(daemon.readValue("released"), { text: "done", valid: true });
  deepEqual(daemon.readValue("abandoned"), { text: "dead", valid: false });
  deepEqual(daemon.readValue("resumable"), { text: "open", valid: true });
  fixture.pass(GRACE_MS);
  deepEqual(daemon.readValue("resumable"), { text: "open", valid: false });
});

Deno.test("[P-59] an acknowledged value survives a power failure", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  for (const text of ["older", "newer"]) {
    const lock = first.grant("x");
    first.setValue(lock, text);
    first.release(lock);
  }
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  deepEqual(daemon.readValue("x"), { text: "newer", valid: true });
});

/** Kills a daemon that has synced the value "synced", and then written the locks "torn" and "intact". */
async function killWithUnsyncedLines(fixture: StoreFixture): Promise<void> {
  const daemon = await fixture.restart();
  const lock = daemon.grant("value");
  daemon.setValue(lock, "synced");
  daemon.release(lock);
  for (const name of ["torn", "intact"]) daemon.grant(name, { session: RESUMABLE });
  daemon.kill();
}

/** Overwrites the first occurrence of a text in the journal with zeros. */
function zero(fixture: StoreFixture, text: string): void {
  const path = pathOf(fixture.directory, "journal");
  Deno.writeTextFileSync(path, Deno.readTextFileSync(path).replace(text, "\0".repeat(text.length)));
}

function configOf({ directory }: StoreFixture) {
  return readConfig([`--directory=${directory}`], () => undefined, () => "");
}

Deno.test("[I-12] [I-21] a power failure may tear the unsynced lines, which is not damage", async () => {
  using fixture = new StoreFixture();
  await killWithUnsyncedLines(fixture);
  zero(fixture, "torn");
  fixture.boot = "second";

  equal(await isDirectoryDamaged(configOf(fixture)), false);
  match(await runRepair(configOf(fixture), { tokensAbove: 1 }), /^The journal is not damaged/);
  const daemon = await fixture.restart();
  match(daemon.refusal("torn").message, /paused for 2 s, because .* after a power failure/);
  equal(waitedMs(fixture, daemon, "torn"), GRACE_MS);
  deepEqual((await fixture.restart()).readValue("value"), { text: "synced", valid: true });
});

Deno.test("[I-12] a daemon drops a torn tail by itself, even if it is the first to use the directory", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  for (const name of ["torn", "intact"]) first.grant(name, { session: RESUMABLE });
  first.kill();
  zero(fixture, "torn");
  fixture.boot = "second";

  equal(waitedMs(fixture, await fixture.restart(), "torn"), GRACE_MS);
  equal(waitedMs(fixture, await fixture.restart(), "intact"), 0);
});

Deno.test("[I-21] a bad line among the synced ones is damage, also after a power failure", async () => {
  using fixture = new StoreFixture();
  await killWithUnsyncedLines(fixture);
  zero(fixture, "synced");
  fixture.boot = "second";

  equal(await isDirectoryDamaged(configOf(fixture)), true);
  await rejects(fixture.restart(), /is damaged/);
});

Deno.test("[I-21] a bad unsynced line is damage without a reboot", async () => {
  using fixture = new StoreFixture();
  fixture.boot = Deno.readTextFileSync("/proc/sys/kernel/random/boot_id").trim();
  await killWithUnsyncedLines(fixture);
  zero(fixture, "torn");

  equal(await isDirectoryDamaged(configOf(fixture)), true);
  await rejects(fixture.restart(), /is damaged/);
});

Deno.test("[I-21] a bad first line of a boot is damage, although the lines before it are of another boot", async () => {
  using fixture = new StoreFixture();
  (await fixture.restart()).close();
  fixture.boot = "second";
  (await fixture.restart()).kill();
  zero(fixture, "second");

  await rejects(fixture.restart(), /is damaged/);
});

Deno.test("[I-12] after a power failure, nothing is granted until lost locks have run out", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const path = pathOf(fixture.directory, "journal");
  const synced = Deno.readFileSync(path);
  first.grant("x", { session: RESUMABLE });
  first.kill();
  Deno.writeFileSync(path, synced);
  fixture.boot = "second";
  // The volume has moved to a host that has been up for a long time.
  fixture.nowMs = 86_400_000;

  const paused = await fixture.restart();
  const refusal = paused.refusal("x");
  equal(refusal.code, "STORE_UNAVAILABLE");
  match(refusal.message, /Grants are paused for 2 s, because locks may be missing after a power failure/);
  const restartedInPause = await fixture.restart();
  equal(waitedMs(fixture, restartedInPause, "x"), GRACE_MS);
  const restartedAfterPause = await fixture.restart();
  equal(waitedMs(fixture, restartedAfterPause, "x"), 0);
});

Deno.test("[I-21] unsynced lines that are missing without a reboot count as a power failure", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const journal = pathOf(fixture.directory, "journal");
  const beforeGrant = Deno.readFileSync(journal);
  first.grant("x", { session: RESUMABLE });
  fixture.pass(1_100);
  first.kill();
  Deno.writeFileSync(journal, beforeGrant);

  equal(waitedMs(fixture, await fixture.restart(), "x"), GRACE_MS);
  equal(waitedMs(fixture, await fixture.restart(), "x"), 0);
});

Deno.test("a power failure that needs no pause is not mistaken for a second one at the next restart", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  // While a lock without a grace period is held, timestamps make the journal longer.
  first.serve();
  first.grant("held");
  fixture.pass(10_000);
  disk.losePower(fixture);
  const lock = (await fixture.restart()).grant("x", { session: RESUMABLE });

  const daemon = await fixture.restart();
  ok(daemon.resume(RESUMABLE));
  ok(daemon.holds(lock));
});

Deno.test("[I-12] only locks that could outlast the recovery pause are synced", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await fixture.restart(disk);
  disk.syncs = 0;

  daemon.grant("x", { mode: "PR", session: { id: "short", graceMs: UNSYNCED_GRACE_MS_MAX } });
  equal(disk.syncs, 0);
  daemon.grant("x", { mode: "PR", session: { id: "long", graceMs: UNSYNCED_GRACE_MS_MAX + 1 } });
  equal(disk.syncs, 1);
});

Deno.test("[I-20] a long lock is synced although a timestamp is written between its grant and its record", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  first.serve();
  const lock = first.submit("x", { session: { id: "long", graceMs: 3_600_000 } });
  fixture.nowMs += 1_000;
  first.tick();
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  ok(daemon.holds(lock));
});

Deno.test("[I-12] a lock that a power failure may have ended stays dropped after the next restart", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const lock = first.grant("x", { session: RESUMABLE });
  fixture.boot = "second";
  await fixture.restart();

  const daemon = await fixture.restart();
  ok(daemon.resume(RESUMABLE));
  equal(daemon.holds(lock), false);
  equal(waitedMs(fixture, daemon, "x"), GRACE_MS);
});

Deno.test("[I-12] the pause after a power failure covers a lease that the last daemon only restored", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  first.grant("x", { session: { id: "lease", graceMs: GRACE_MS, isConnectionless: true } });
  const second = await fixture.restart();
  second.grant("short", { session: { id: "short", graceMs: GRACE_MS / 2 } });
  fixture.boot = "second";

  const daemon = await fixture.restart();
  equal(waitedMs(fixture, daemon, "x"), GRACE_MS);
});

Deno.test("[I-20] a daemon syncs what it restores, because its predecessor may have died before a sync", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart();
  const lock = first.grant("x");
  first.setValue(lock, "unsynced");
  await fixture.restart(disk);
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  equal(daemon.readValue("x")?.text, "unsynced");
});

Deno.test("a reboot after a clean stop needs no pause, and keeps the locks", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  first.grant("held", { session: RESUMABLE });
  first.close();
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  equal(waitedMs(fixture, daemon, "free"), 0);
  equal(daemon.refusal("held").code, "BUSY");
});

Deno.test("a job's record survives a power failure", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  new JobStore(first.store).writeNotes("nightly", { pause: { state: "paused", at: 1, by: "ops" } });
  first.store.commit();
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  ok(daemon.store.map("job-notes").has("nightly"));
});

Deno.test("[I-20] a full disk stops new grants, and a restart then restores every earlier lock", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  const lock = first.grant("x", { session: RESUMABLE });
  disk.fullFor = "";
  first.setValue(lock, "never confirmed");
  equal(first.refusal("new").code, "STORE_UNAVAILABLE");

  const daemon = await fixture.restart();
  ok(daemon.resume(RESUMABLE));
  ok(daemon.holds(lock));
  equal(daemon.readValue("x"), undefined);
  equal(waitedMs(fixture, daemon, "new"), 0);
});

Deno.test("[I-20] the changes that a full disk has delayed are written in order once there is space", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  const x = first.grant("x", { session: RESUMABLE });
  const y = first.grant("y", { session: RESUMABLE });
  disk.fullFor = "";
  first.setValue(y, "first");
  first.setValue(x, "older");
  first.setValue(x, "newer");
  disk.fullFor = undefined;
  fixture.until(() => first.store.available, 1_000);
  disk.losePower(fixture);

  const daemon = await fixture.restart();
  fixture.pass(GRACE_MS);
  equal(daemon.readValue("x")?.text, "newer");
  equal(daemon.readValue("y")?.text, "first");
});

/** Adds a megabyte of obsolete records to the journal. */
function growJournal(daemon: FixtureDaemon): void {
  const lock = daemon.grant("big", { session: RESUMABLE, reason: "x".repeat(1_000_000) });
  daemon.release(lock);
}

Deno.test("a snapshot that does not fit is given up, and the journal continues", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await fixture.restart(disk);
  first.grant("x", { session: RESUMABLE });
  disk.fullFor = "journal.new";
  for (let count = 0; count < 18; count++) {
    growJournal(first);
    fixture.pass(10);
  }
  deepEqual(first.reports, ["directory.failed"]);
  ok(!existsSync(`${pathOf(fixture.directory, "journal")}.new`));

  const daemon = await fixture.restart();
  equal(daemon.refusal("x").code, "BUSY");
});

Deno.test("[P-59] a failed fsync is fatal", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const daemon = await fixture.restart(disk);
  const lock = daemon.grant("x");
  disk.failsSyncs = true;

  throws(() => daemon.setValue(lock, "value"), /EIO/);
  equal(daemon.store.available, false);
});

Deno.test("compaction keeps values, held locks and restored locks", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const restored = first.grant("restored", { session: RESUMABLE });
  const second = await fixture.restart();
  const session = { id: "writer", graceMs: GRACE_MS };
  const held = second.grant("held", { session });
  second.setValue(held, "kept");
  const text = "x".repeat(1_500_000);
  for (let count = 0; count < 14; count++) {
    const big = second.grant("big", { session, reason: text });
    second.setValue(big, text);
    second.release(big);
    fixture.pass(2);
  }
  ok(Deno.statSync(pathOf(fixture.directory, "journal")).size < 20e6);

  const daemon = await fixture.restart();
  ok(daemon.resume(RESUMABLE));
  ok(daemon.holds(restored));
  ok(daemon.resume(session));
  ok(daemon.holds(held));
  deepEqual(daemon.readValue("held"), { text: "kept", valid: true });
});

Deno.test("[I-23] a compaction copies many sessions in batches, and keeps what changes meanwhile", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const sessions = Array.from({ length: 700 }, (_, index) => ({ id: `s${index}`, graceMs: GRACE_MS }));
  const locks = sessions.map((session) => first.grant(session.id, { session }));
  const next = `${pathOf(fixture.directory, "journal")}.new`;
  const reason = "x".repeat(1_500_000);
  while (!existsSync(next)) first.release(first.grant("big", { session: RESUMABLE, reason }));
  ok(Deno.statSync(next).size < 1_000, "the compaction has begun without the sessions");

  // The first session has been copied by now, and the last ones have not.
  fixture.pass(1);
  const [copied, changed, ended] = [sessions[0]!, sessions.at(-2)!, sessions.at(-1)!];
  const released = [locks.shift()!, ...locks.splice(-2)];
  first.release(released[0]!);
  first.release(released[1]!);
  first.end(ended);
  locks.push(first.grant("a", { session: copied }), first.grant("b", { session: changed }));
  fixture.until(() => !existsSync(next), 1_000);

  const second = await fixture.restart();
  deepEqual(locks.filter((lock) => !second.holds(lock)), []);
  deepEqual(released.filter((lock) => second.holds(lock)), []);
  deepEqual([second.resume(changed), second.resume(ended)], [true, false]);
});

Deno.test("[I-23] a compaction that a kill interrupts has added only real changes to the journal", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const sessions = Array.from({ length: 700 }, (_, index) => ({ id: `s${index}`, graceMs: GRACE_MS }));
  const locks = sessions.map((session) => first.grant(session.id, { session }));
  const path = pathOf(fixture.directory, "journal");
  const reason = "x".repeat(1_500_000);
  while (!existsSync(`${path}.new`)) first.release(first.grant("big", { session: RESUMABLE, reason }));
  const bytes = Deno.statSync(path).size;

  // This change is still uncommitted when the first copies are made, as when a lock expires just then.
  first.store.table.endSession(sessions[0]!.id as SessionId, 0);
  fixture.pass(1);

  ok(Deno.statSync(`${path}.new`).size > 10_000);
  ok(Deno.statSync(path).size < bytes + 1_000);
  const second = await fixture.restart();
  deepEqual(locks.filter((lock) => !second.holds(lock)), [locks[0]]);
});

Deno.test("[I-20] an idempotency key needs no sync of its own, unlike the rows of other maps", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const { store } = await fixture.restart(disk);
  const syncsFor = (map: "idempotency" | "doubledutch") => {
    const before = disk.syncs;
    store.map(map).set("key", {});
    store.commit();
    return disk.syncs - before;
  };

  deepEqual([syncsFor("idempotency"), syncsFor("doubledutch")], [0, 1]);
});

Deno.test("[I-21] a line that a power failure tears just after a compaction is not damage", async () => {
  using fixture = new StoreFixture();
  const [journal, owner] = [pathOf(fixture.directory, "journal"), pathOf(fixture.directory, "owner")];
  const { syncDataSync } = Deno.FsFile.prototype;
  using _restore = { [Symbol.dispose]: () => Deno.FsFile.prototype.syncDataSync = syncDataSync };
  let syncedStatus = new Uint8Array();
  Deno.FsFile.prototype.syncDataSync = function () {
    if (this.statSync().ino === Deno.statSync(owner).ino) syncedStatus = Deno.readFileSync(owner);
  };
  const daemon = await fixture.restart();
  for (const { ino } = Deno.statSync(journal); Deno.statSync(journal).ino === ino; fixture.pass(10)) {
    growJournal(daemon);
  }
  daemon.grant("torn", { session: RESUMABLE });
  const status = syncedStatus;
  daemon.kill();
  Deno.writeFileSync(owner, status);
  zero(fixture, "torn");
  fixture.boot = "second";

  equal(waitedMs(fixture, await fixture.restart(), "torn"), GRACE_MS);
});

Deno.test("[I-21] a journal that is cut short just after a compaction is damaged", async () => {
  using fixture = new StoreFixture();
  const daemon = await fixture.restart();
  const path = pathOf(fixture.directory, "journal");
  const { ino } = Deno.statSync(path);
  daemon.grant("kept", { session: RESUMABLE });
  while (Deno.statSync(path).ino === ino) {
    daemon.release(daemon.grant("big", { session: RESUMABLE, reason: "x".repeat(1_500_000) }));
    fixture.pass(2);
  }
  daemon.kill();
  Deno.truncateSync(path, Deno.readFileSync(path).indexOf(0x0a) + 1);

  ok(await isDirectoryDamaged(readConfig([`--directory=${fixture.directory}`], () => undefined, () => "")));
});

Deno.test("[I-1] a snapshot does not erase a lock that reuses the ids of an ended request", async () => {
  using fixture = new StoreFixture();
  const first = await fixture.restart();
  const snapshot = `${pathOf(fixture.directory, "journal")}.new`;
  const terraform = { id: "terraform", graceMs: GRACE_MS };
  // With this many locks, a snapshot takes several batches.
  for (let index = 0; index < 1_000; index++) first.grant(`n${index}`, { session: RESUMABLE });
  const wait = first.wait("n0", { session: terraform });
  while (!existsSync(snapshot)) growJournal(first);
  fixture.pass(1);
  first.end(terraform);
  first.grant("state", { session: terraform, id: wait.lock });
  fixture.until(() => !existsSync(snapshot), 1_000);

  const daemon = await fixture.restart();
  equal(daemon.refusal("state").code, "BUSY");
});

Deno.test("[I-2] the token limit stays ahead of the tokens when a block runs out", () => {
  using fixture = new StoreFixture();
  using file = openFile(pathOf(fixture.directory, "tokens"));
  const tokens = new TokenCounter(file, 0);
  for (let count = 0; count < 4 * BLOCK_TOKENS_MAX; count++) tokens.next();
  const skipped = readFloor(file, "tokens", 0) - tokens.next();
  ok(skipped >= 0 && skipped < BLOCK_TOKENS_MAX, `${skipped}`);
});

Deno.test("[I-2] a crash skips hardly more tokens than were issued since the start or the last raise", () => {
  using fixture = new StoreFixture();
  using file = openFile(pathOf(fixture.directory, "tokens"));
  const tokens = new TokenCounter(file, 0);
  for (const floor of [0, 2 ** 40]) {
    tokens.raise(floor);
    for (let issued = 1; issued <= 100_000; issued++) {
      const token = tokens.next();
      const skipped = tokens.limit - token;
      ok(skipped >= 0 && skipped <= issued + 256, `${skipped} after ${issued}`);
    }
    equal(readFloor(file, "tokens", 0), tokens.limit);
  }
});

Deno.test("[I-21] a short read is not the end of a local journal", () => {
  using fixture = new StoreFixture();
  const path = `${fixture.directory}/records`;
  const records = [{ key: "one" }, { key: "two" }];
  using written = new RecordFile(path);
  written.prepare();
  for (const record of records) written.append([record]);

  using read = new RecordFile(path, () => {
    const file = openFile(path);
    const readSync = file.readSync.bind(file);
    return Object.assign(file, { readSync: (into: Uint8Array) => readSync(into.subarray(0, 7)) });
  });
  deepEqual([...read.read()], records);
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
  for (const name of ["a", "b", "c", "d"]) {
    const lock = daemon.grant(name);
    daemon.setValue(lock, "value");
    daemon.release(lock);
  }

  const fifth = daemon.grant("e");
  daemon.setValue(fifth, "value", { expected: "LIMIT" });
});

Deno.test("[I-1] a daemon stops when its owner file is deleted", async () => {
  using fixture = new StoreFixture();
  await fixture.restart();
  fixture.pass(1_000);
  Deno.removeSync(pathOf(fixture.directory, "owner"));
  throws(() => fixture.pass(1_000), /was deleted or moved while in use/);
});
