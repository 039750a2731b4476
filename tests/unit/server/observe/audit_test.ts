// The audit log on real files, on a full device, and on a device that cannot be synced.
import { deepEqual, equal, match, throws } from "node:assert/strict";
import { AuditFile, auditInLog, type AuditSink } from "../../../../server/observe/audit.ts";
import { createLog, type Log } from "../../../../server/runtime/log.ts";
import { Reloads } from "../../../../server/daemon.ts";
import { temporaryDirectory } from "../../../support/daemon/daemon.ts";

const CLOCK = { wallMs: () => 1_780_272_000_000 };

/** A log that records its lines as objects. */
function recordingLog(): { log: Log; lines: { event: string; [field: string]: unknown }[] } {
  const lines: { event: string; [field: string]: unknown }[] = [];
  return {
    lines,
    log: createLog({ level: "info", clock: CLOCK, write: (line) => lines.push(JSON.parse(line)) }),
  };
}

Deno.test("AuditFile appends one line per record, visible before close", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/audit`;
  Deno.writeTextFileSync(path, "before\n");
  const { log, lines } = recordingLog();
  await using audit = new AuditFile({ path, log, clock: CLOCK });
  audit.record("lock.break", { name: "x", reason: "line\nend" });
  const [first, second, rest] = Deno.readTextFileSync(path).split("\n");
  equal(first, "before");
  equal(
    second,
    '{"ts":"2026-06-01T00:00:00.000Z","level":"info","event":"lock.break","name":"x","reason":"line\\nend"}',
  );
  equal(rest, "");
  equal((Deno.statSync(path).mode ?? 0) & 0o007, 0o004, "an existing file keeps its mode");
  deepEqual([audit.counts, lines], [{ written: 1, failed: 0 }, []]);
});

Deno.test("AuditFile creates a file that is not world-readable", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/audit`;
  await using _audit = new AuditFile({ path, log: recordingLog().log, clock: CLOCK });
  equal((Deno.statSync(path).mode ?? 0) & 0o007, 0);
});

Deno.test("AuditFile logs the whole record and continues when the disk is full", async () => {
  const { log, lines } = recordingLog();
  await using audit = new AuditFile({ path: "/dev/full", log, clock: CLOCK });
  audit.record("lock.break", { name: "x" });
  audit.record("session.kick", { kicked: "s" });
  deepEqual(audit.counts, { written: 0, failed: 2 });
  deepEqual(lines.map(({ event, record }) => [event, record]), [
    ["audit.failed", { event: "lock.break", name: "x" }],
    ["audit.failed", { event: "session.kick", kicked: "s" }],
  ]);
  match(JSON.stringify(lines[0]?.error), /ENOSPC/);
});

Deno.test("AuditFile starts a new line after a partial write, and batches syncs", async () => {
  const { log } = recordingLog();
  let text = "";
  let room = 10;
  let syncs = 0;
  const sink: AuditSink = {
    writeSync(bytes) {
      const taken = bytes.subarray(0, room);
      if (taken.length === 0) throw Object.assign(new Error("No space left on device"), { code: "ENOSPC" });
      text += new TextDecoder().decode(taken);
      room -= taken.length;
      return taken.length;
    },
    syncData: () => Promise.resolve(void syncs++),
    close() {},
  };
  const audit = new AuditFile({ path: "x", log, clock: CLOCK, open: () => sink });
  audit.record("torn", {});
  room = Infinity;
  for (const event of ["one", "two", "three"]) audit.record(event, {});
  await audit.close();
  const [part, ...lines] = text.trimEnd().split("\n");
  deepEqual([part, lines.map((line) => JSON.parse(line).event)], ['{"ts":"202', ["one", "two", "three"]]);
  deepEqual([audit.counts, syncs], [{ written: 3, failed: 1 }, 2]);
});

Deno.test("AuditFile starts a new line after a partial write and a reopen", async () => {
  let [text, room] = ["", 10];
  const open = (): AuditSink => ({
    writeSync(bytes) {
      if (room === 0) throw Object.assign(new Error("No space left on device"), { code: "ENOSPC" });
      const taken = bytes.subarray(0, room);
      text += new TextDecoder().decode(taken);
      room -= taken.length;
      return taken.length;
    },
    syncData: () => Promise.resolve(),
    close() {},
  });
  await using audit = new AuditFile({ path: "x", log: recordingLog().log, clock: CLOCK, open });
  audit.record("torn", {});
  room = Infinity;
  audit.reopen();
  audit.record("next", {});
  equal(JSON.parse(text.trimEnd().split("\n").at(-1)!).event, "next");
});

Deno.test("AuditFile reopens without waiting for a sync, and closes the old file afterwards", async () => {
  const disk = Promise.withResolvers<void>();
  const files: string[][] = [];
  const open = (): AuditSink => {
    const calls = files[files.length] = [] as string[];
    return {
      writeSync: (bytes) => (calls.push("write"), bytes.length),
      syncData: () => disk.promise.then(() => void calls.push("synced")),
      close: () => void calls.push("close"),
    };
  };
  const audit = new AuditFile({ path: "x", log: recordingLog().log, clock: CLOCK, open });
  audit.record("one", {});
  audit.record("during the sync", {});
  audit.reopen();
  audit.reopen();
  audit.record("three", {});
  deepEqual(files.map(String), ["write,write", "close", "write"]);
  disk.resolve();
  await audit.close();
  deepEqual(files.map(String), ["write,write,synced,synced,close", "close", "write,synced,close"]);
});

Deno.test("AuditFile tolerates a device that cannot be synced", async () => {
  const { log, lines } = recordingLog();
  const audit = new AuditFile({ path: "/dev/null", log, clock: CLOCK });
  audit.record("lock.break", {});
  await audit.close();
  deepEqual(lines, []);
});

Deno.test("AuditFile never blocks on a full pipe, and logs the rejected records", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/pipe`;
  equal(new Deno.Command("mkfifo", { args: [path] }).outputSync().code, 0);
  const { log, lines } = recordingLog();
  await using audit = new AuditFile({ path, log, clock: CLOCK });
  const reader = Deno.openSync(path);
  const name = "x".repeat(1_000);
  while (audit.counts.failed === 0) audit.record("lock.break", { name });
  deepEqual(lines.map(({ event, record }) => [event, record]), [
    ["audit.failed", { event: "lock.break", name }],
  ]);
  const taken = new Uint8Array(2 ** 20);
  const text = new TextDecoder().decode(taken.subarray(0, reader.readSync(taken) ?? 0));
  equal(text.trimEnd().split("\n").length, audit.counts.written);
  audit.record("lock.break", { name });
  equal(audit.counts.failed, 1);
  reader.close();
});

Deno.test("AuditFile loses no records when it reopens", async () => {
  using directory = temporaryDirectory();
  const path = `${directory.path}/audit`;
  await using audit = new AuditFile({ path, log: recordingLog().log, clock: CLOCK });
  audit.record("one", {});
  Deno.renameSync(path, `${path}.1`);
  audit.record("two", {});
  audit.reopen();
  audit.record("three", {});
  const events = (file: string) =>
    Deno.readTextFileSync(file).trim().split("\n").map((line) => JSON.parse(line).event);
  deepEqual([events(`${path}.1`), events(path)], [["one", "two"], ["three"]]);
});

Deno.test("AuditFile keeps the old file if reopening fails", async () => {
  using directory = temporaryDirectory();
  Deno.mkdirSync(`${directory.path}/sub`);
  const path = `${directory.path}/sub/audit`;
  await using audit = new AuditFile({ path, log: recordingLog().log, clock: CLOCK });
  Deno.renameSync(`${directory.path}/sub`, `${directory.path}/moved`);
  throws(() => audit.reopen(), { code: "ENOENT", message: /^Cannot open the audit file / });
  audit.record("after", {});
  match(Deno.readTextFileSync(`${directory.path}/moved/audit`), /"after"/);
});

Deno.test("Reloads runs every component and reports each result", async () => {
  const reloads = new Reloads();
  const done: string[] = [];
  reloads.add("first", () => {
    throw new Deno.errors.NotFound("gone");
  });
  reloads.add("second", async () => void done.push(await Promise.resolve("second")));
  const { log, lines } = recordingLog();
  await reloads.run(log, auditInLog(log));
  deepEqual([done, reloads.counts], [["second"], { ok: 1, failed: 1 }]);
  deepEqual(lines.map(({ event, part, ok }) => [event, part, ok]), [
    ["server.reload_failed", "first", undefined],
    ["audit.config.reload", "first", false],
    ["server.reloaded", "second", undefined],
    ["audit.config.reload", "second", true],
  ]);
});
