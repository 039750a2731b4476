// The standalone store's persistence, with a simulated clock.
import { deepEqual, equal, match, ok, throws } from "node:assert/strict";
import { existsSync } from "node:fs";
import { compatible, MODES } from "../../../../client/protocol/modes.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";
import { LIMIT_STEP } from "../../../../server/store/format/ledger.ts";
import { openFile } from "../../../../server/store/standalone/files.ts";
import { UNSYNCED_GRACE_MS_MAX } from "../../../../server/store/standalone/journal.ts";
import { exportLockFiles } from "../../../../server/store/standalone/migration.ts";
import { pathOf, shareDirectory } from "../../../../server/store/standalone/owner.ts";
import { readFloor, TokenCounter } from "../../../../server/store/standalone/token_counter.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { FixtureDaemon, LIBC, StoreFixture } from "../../../support/store_fixture.ts";

const GRACE_MS = 2_000;
const WITH_GRACE = { session: "g", graceMs: GRACE_MS };

function restart(fixture: StoreFixture, disk?: FaultyDisk): Promise<FixtureDaemon> {
  fixture.daemons.at(-1)?.kill();
  return fixture.standalone(disk && { openRecordFile: (path) => disk.open(path) });
}

function restartShared(fixture: StoreFixture): FixtureDaemon {
  fixture.daemons.at(-1)?.kill();
  using owner = shareDirectory(LIBC, fixture.directory);
  const clock = { now: () => fixture.nowMs, wallMs: () => fixture.wallOffsetMs + fixture.nowMs };
  const boot = { id: fixture.boot, uptimeMs: clock.now };
  exportLockFiles(LIBC, fixture.directory, { owner, clock, boot, log: SILENT_LOG, onBroken: reportError });
  return fixture.daemon({ saves: true });
}

/** Returns how long an EX request has to wait. */
function waitedMs(fixture: StoreFixture, daemon: FixtureDaemon, name = "x"): number {
  daemon.acquire(900, "EX", { name, waitMs: Infinity });
  return fixture.until(() => daemon.holds(900), 2 * GRACE_MS);
}

function valueOf(daemon: FixtureDaemon, request: number, name = "x") {
  daemon.grant(request, "NL", { name });
  return daemon.store.restoredRequestsOf("s" as SessionId).find((each) => each.request === request)?.value;
}

/** Opens real files, records their syncs, and fails their writes while it is full. */
class FaultyDisk {
  isFull = false;
  syncs = 0;
  /** Each file's content at its last sync, by inode, which a rename does not change. */
  readonly #synced = new Map<number | null, Uint8Array>();

  open(path: string): Deno.FsFile {
    const file = openFile(path);
    const write = file.writeSync.bind(file);
    file.writeSync = (bytes) => {
      if (this.isFull) throw new Error("ENOSPC");
      return write(bytes);
    };
    file.syncDataSync = () => {
      this.syncs++;
      this.#synced.set(file.statSync().ino, Deno.readFileSync(path));
    };
    return file;
  }

  /** Reverts a file to its last sync, as a power failure would. */
  loseUnsyncedWrites(path: string): void {
    Deno.writeFileSync(path, this.#synced.get(Deno.statSync(path).ino) ?? new Uint8Array());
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
  for (const file of ["values", "sessions"] as const) {
    Deno.writeTextFileSync(pathOf(fixture.directory, file), '["torn', { append: true });
  }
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
  first.kill();
  disk.loseUnsyncedWrites(pathOf(fixture.directory, "values"));
  fixture.boot = "second";
  equal(valueOf(await restart(fixture), 1)?.text, "two");
});

Deno.test("[I-12] after a power failure, nothing is granted until lost locks have run out", async () => {
  using fixture = new StoreFixture();
  const first = await restart(fixture);
  const path = pathOf(fixture.directory, "sessions");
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
  throws(() => restartShared(fixture), /Run the server with --standalone for 2 s first/);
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

Deno.test("[I-12] locks granted on a full disk stay exclusive after a kill, and resumable once there is space", async () => {
  for (const isRepaired of [false, true]) {
    using fixture = new StoreFixture();
    const disk = new FaultyDisk();
    const first = await restart(fixture, disk);
    first.grant(1, "EX", { ...WITH_GRACE, name: "released" });
    disk.isFull = true;
    first.grant(2, "EX", WITH_GRACE);
    first.release(1, "g");
    disk.isFull = false;
    if (isRepaired) fixture.pass(1_000);
    const daemon = await restart(fixture);
    if (!isRepaired) equal(waitedMs(fixture, daemon), GRACE_MS);
    daemon.resume("g");
    deepEqual([daemon.holds(1, "g"), daemon.holds(2, "g")], [false, isRepaired]);
  }
});

Deno.test("[I-12] the pause after a full disk covers the held and restored locks, but not released ones", async () => {
  for (const isRestored of [false, true]) {
    using fixture = new StoreFixture();
    const disk = new FaultyDisk();
    let daemon = await restart(fixture, disk);
    daemon.grant(1, "EX", WITH_GRACE);
    if (isRestored) daemon = await restart(fixture, disk);
    daemon.grant(1, "EX", { name: "released", graceMs: 86_400_000 });
    disk.isFull = true;
    daemon.release(1);
    fixture.pass(1_000);
    daemon.kill();
    equal(waitedMs(fixture, await restart(fixture)), GRACE_MS);
  }
});

Deno.test("[I-12] a daemon that fails before it has restored the locks leaves a pause that covers them", async () => {
  using fixture = new StoreFixture();
  const disk = new FaultyDisk();
  const first = await restart(fixture, disk);
  first.grant(1, "EX", WITH_GRACE);
  first.kill();
  disk.isFull = true;
  const failing = new FixtureDaemon(fixture, { openRecordFile: (path) => disk.open(path) }, true);
  failing.close();
  equal(waitedMs(fixture, await restart(fixture)), GRACE_MS);
});

for (const name of ["order/1", "@".repeat(190)]) {
  Deno.test(`[I-2] [I-12] switching kinds keeps values, token order and grace periods (${name.slice(0, 7)})`, async () => {
    using fixture = new StoreFixture();
    let token = 0;
    for (const [round, start] of [restartShared, restart, restartShared, restart].entries()) {
      const daemon = await start(fixture);
      if (round > 0) {
        ok(waitedMs(fixture, daemon, name) >= GRACE_MS);
        daemon.release(900);
        deepEqual(valueOf(daemon, 901, name), { text: `${round - 1}`, valid: true });
      }
      ok(daemon.grant(902, "EX", { name }) > token);
      daemon.setValue(902, `${round}`);
      daemon.release(902);
      token = daemon.grant(1, "EX", { ...WITH_GRACE, name });
    }
    deepEqual(fixture.lockFiles(), []);
  });
}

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
  for (const file of ["values", "sessions"] as const) {
    ok(Deno.statSync(pathOf(fixture.directory, file)).size < 20e6);
  }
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
  const next = `${pathOf(fixture.directory, "sessions")}.new`;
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

Deno.test("[I-2] the ledger stays ahead of the tokens when a block runs out", () => {
  using fixture = new StoreFixture();
  using ledger = openFile(pathOf(fixture.directory, "ledger"));
  const tokens = new TokenCounter(ledger, 0);
  for (let count = 0; count < LIMIT_STEP; count++) tokens.next();
  ok(tokens.next() <= readFloor(ledger, "ledger", 0));
});

Deno.test("[I-11] the number of values is limited", async () => {
  using fixture = new StoreFixture();
  const daemon = await fixture.standalone({ locksMax: 4 });
  for (let id = 1; id <= 5; id++) {
    daemon.grant(id, "EX", { name: `${id}` });
    daemon.store.setValue({ session: "s" as SessionId, request: 100 + id, lock: id, value: "v" });
    daemon.release(id);
  }
  deepEqual(daemon.effects.flatMap((one) => one.type === "refused" ? [one.request, one.code] : []), [
    105,
    "LIMIT",
  ]);
});

Deno.test("[I-1] a daemon stops when its owner file is deleted", async () => {
  using fixture = new StoreFixture();
  const daemon = await restart(fixture);
  fixture.pass(1_000);
  deepEqual(daemon.reports, []);
  Deno.removeSync(pathOf(fixture.directory, "owner"));
  fixture.pass(1_000);
  deepEqual(daemon.reports, ["broken"]);
});
