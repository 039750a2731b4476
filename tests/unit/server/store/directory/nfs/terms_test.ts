import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { setImmediate } from "node:timers/promises";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { type DirectCalls, NfsCalls } from "../../../../../../server/store/directory/nfs/calls.ts";
import { encodeLine } from "../../../../../../server/store/journal/codec.ts";
import { JournalDamagedError } from "../../../../../../server/store/journal/format.ts";
import { repairNfs } from "../../../../../../server/store/directory/nfs/repair.ts";
import { DIRECTORY, FakeNfs, FakeTerm } from "../../../../../support/faults/fake_nfs.ts";

/** Enough for a takeover and two compactions. */
const CALLS_MAX = 50;
const BATCHES = ["a", "b", "c", "d", "e", "f"].map((key) => key.repeat(100));

/** Starts a term that takes over and writes, but blocks after this many calls. */
async function runUntilCall(term: FakeTerm, calls: number): Promise<{ readonly done: Promise<void> }> {
  let isDone = false;
  term.callsLeft = calls;
  const run = async () => {
    if (await term.takeOver()) await term.write(...BATCHES.map((key) => `${term.term}${key}`));
  };
  const done = run().finally(() => isDone = true);
  while (!isDone && !term.isBlocked) await setImmediate();
  return { done };
}

async function assertNothingLost(nfs: FakeNfs, terms: readonly FakeTerm[], schedule: string): Promise<void> {
  const kept = await nfs.keys();
  const lost = terms.flatMap(({ confirmed }) => confirmed).filter((key) => !kept.includes(key));
  deepEqual(lost, [], schedule);
}

Deno.test("[I-22] no confirmed record is lost, wherever a daemon and its successor are interrupted", async () => {
  for (let oldCalls = 1; oldCalls < CALLS_MAX; oldCalls++) {
    for (let newCalls = 1; newCalls < CALLS_MAX / 2; newCalls++) {
      const nfs = new FakeNfs();
      using old = new FakeTerm(nfs, 1);
      using successor = new FakeTerm(nfs, 2);
      const oldRun = await runUntilCall(old, oldCalls);
      const newRun = await runUntilCall(successor, newCalls);

      old.callsLeft = Infinity;
      await oldRun.done;
      successor.callsLeft = Infinity;
      await newRun.done;

      equal(successor.confirmed.length, BATCHES.length);
      await assertNothingLost(nfs, [old, successor], `blocked after ${oldCalls} and ${newCalls} calls`);
    }
  }
});

Deno.test("[I-22] a successor also fences the daemon before a takeover that was abandoned", async () => {
  for (let abandonedCalls = 1; abandonedCalls < CALLS_MAX / 2; abandonedCalls++) {
    const nfs = new FakeNfs();
    using first = new FakeTerm(nfs, 1);
    using abandoned = new FakeTerm(nfs, 2);
    using third = new FakeTerm(nfs, 3);
    await first.takeOver();
    const abandonedRun = await runUntilCall(abandoned, abandonedCalls);
    // Deleting the older segments would stop the first daemon too.
    nfs.unlink = () => 0;
    await third.takeOver();

    await first.write("late");
    abandoned.callsLeft = Infinity;
    await abandonedRun.done;

    await assertNothingLost(nfs, [first, abandoned, third], `abandoned after ${abandonedCalls} calls`);
  }
});

Deno.test("compactions and takeovers leave one segment, and every term file", async () => {
  const nfs = new FakeNfs();
  for (const number of [1, 2]) {
    using term = new FakeTerm(nfs, number);
    await term.takeOver();
    await term.write(...BATCHES.map((key) => number + key.repeat(number ** 2)));
    await setImmediate();
  }
  // The next segment may have been created already.
  const written = nfs.list().filter((name) => nfs.files.get(name)!.bytes.length > 0);
  match(written.join(" "), /^1 2 2\.[2-9]$/);
});

Deno.test("[I-22] a snapshot that could not be written does not become the journal", async () => {
  const nfs = new FakeNfs();
  const [open, write] = [nfs.open.bind(nfs), nfs.write.bind(nfs)];
  const paths = new Map<number, string>();
  let failures = 0;
  nfs.open = (path, mode) => {
    const fd = open(path, mode);
    paths.set(fd, path);
    return fd;
  };
  nfs.write = (fd, offset, bytes) => {
    if (!paths.get(fd)?.endsWith("/1.2")) return write(fd, offset, bytes);
    failures++;
    return -ERRNO.ENOSPC;
  };
  // Keeps the failed segment, as when its deletion fails too.
  nfs.unlink = () => 0;
  using term = new FakeTerm(nfs, 1);
  await term.takeOver();

  for (const key of BATCHES) {
    await term.write(key);
    await assertNothingLost(nfs, [term], `after ${key}`);
  }

  deepEqual([failures, term.confirmed], [1, BATCHES]);
});

/**
 * Returns a directory whose only segment has a snapshot with "old", and then the batches "one" and `last`.
 */
async function writeJournal(last: string): Promise<{ nfs: FakeNfs; segment: { bytes: Uint8Array } }> {
  const nfs = new FakeNfs();
  using first = new FakeTerm(nfs, 1);
  await first.takeOver();
  await first.write("old".padEnd(10_000));
  using second = new FakeTerm(nfs, 2);
  await second.takeOver();
  await second.write("one".padEnd(2_000));
  // No heartbeat has followed the last batch.
  const termFile = nfs.files.get("2")!.bytes.slice();
  await second.write(last);
  nfs.files.get("2")!.bytes = termFile;
  return { nfs, segment: nfs.files.get("2.1")! };
}

async function trimmedKeys(nfs: FakeNfs): Promise<string[]> {
  return (await nfs.keys()).map((key) => key.trim());
}

/** Zeroes the second sector after the start of a key, as if that part of a write had not arrived. */
function punchHole({ bytes }: { bytes: Uint8Array }, key: string): void {
  const start = Math.ceil(new TextDecoder().decode(bytes).indexOf(`"${key}`) / 512) * 512;
  bytes.fill(0, start, start + 512);
}

Deno.test("[I-21] a final batch that is cut short or has a hole is not damage", async () => {
  const short = await writeJournal("two");
  short.segment.bytes = short.segment.bytes.slice(0, -3);
  deepEqual(await trimmedKeys(short.nfs), ["old", "one"]);

  const holed = await writeJournal("two".padEnd(2_000));
  punchHole(holed.segment, "two");
  deepEqual(await trimmedKeys(holed.nfs), ["old", "one"]);
});

/** Makes reads use the worker's real code, on a kernel whose reads of a segment stop at `badByte`. */
function interruptReads(nfs: FakeNfs, badByte: number, nextResult?: number): void {
  const readFile = nfs.read.bind(nfs);
  const read = (fd: number, into: Uint8Array, offset: number) => {
    const length = offset < badByte ? Math.min(into.length, badByte - offset) : into.length;
    if (offset === badByte && nextResult !== undefined) return nextResult;
    const bytes = readFile(fd, offset, length) as Uint8Array;
    into.set(bytes);
    return bytes.length;
  };
  const calls = new NfsCalls({ read } as unknown as DirectCalls);
  nfs.read = (fd, offset, length) => calls.read(fd, offset, length);
}

Deno.test("[I-21] [I-22] a read that an I/O error cuts short is not the end of the journal", async () => {
  const recovering = await writeJournal("two");
  interruptReads(recovering.nfs, recovering.segment.bytes.length - 10);
  deepEqual(await trimmedKeys(recovering.nfs), ["old", "one", "two"]);

  const failing = await writeJournal("two");
  interruptReads(failing.nfs, failing.segment.bytes.length - 10, -ERRNO.EIO);
  await rejects(failing.nfs.inspect(), { code: "EIO" });
});

const DAMAGE: Readonly<Record<string, (nfs: FakeNfs, segment: { bytes: Uint8Array }) => void>> = {
  "a hole in an earlier batch": (_, segment) => punchHole(segment, "one"),
  "a changed byte in the final batch": (_, { bytes }) => bytes[bytes.length - 5]!++,
  "a truncated snapshot": (_, segment) => segment.bytes = segment.bytes.slice(0, 5_000),
  "a removed batch": (_, segment) => {
    const lines = new TextDecoder().decode(segment.bytes).split(/(?<=\n)/);
    segment.bytes = new TextEncoder().encode(lines.filter((line) => !line.includes('"one')).join(""));
  },
  "emptied term files": (nfs) => {
    for (const name of ["1", "2"]) nfs.files.get(name)!.bytes = new Uint8Array();
  },
  "a missing segment": (nfs) => nfs.files.delete("2.1"),
  "a missing term file": (nfs) => nfs.files.delete("2"),
  "a damaged pointer": (nfs) => nfs.files.get("2")!.bytes[4_096 + 12]!++,
};

for (const [what, damage] of Object.entries(DAMAGE)) {
  Deno.test(`[I-2] [I-21] ${what} is reported, and tokens rise after the repair`, async () => {
    const { nfs, segment } = await writeJournal("two");
    const { token } = await nfs.inspect();
    damage(nfs, segment);
    await rejects(nfs.inspect(), JournalDamagedError);

    ok(await repairNfs(nfs.threads(), DIRECTORY) !== undefined);
    ok((await nfs.inspect()).token > token);
  });
}

Deno.test("[I-21] a segment that is shorter than the last heartbeat says is damaged", async () => {
  const { nfs, segment } = await writeJournal("two");
  const text = new TextDecoder().decode(segment.bytes);
  segment.bytes = segment.bytes.slice(0, text.lastIndexOf("\n", text.indexOf('"one')) + 1);

  await rejects(nfs.inspect(), /is damaged: missing data/);
});

Deno.test("[I-23] a newer format is refused, and repair takes no term", async () => {
  const { nfs } = await writeJournal("two");
  nfs.files.get("2")!.bytes.set(encodeLine([{ format: 99, version: "3.1.4" }]), 4_096);

  await rejects(nfs.inspect(), /newer version: distrilock 3\.1\.4/);
  await rejects(repairNfs(nfs.threads(), DIRECTORY, { tokensAbove: 1 }), /newer version/);
  equal(nfs.files.has("3"), false);
});

Deno.test("repair keeps the intact batches, and leaves an intact journal alone", async () => {
  const { nfs, segment } = await writeJournal("two");
  equal(await repairNfs(nfs.threads(), DIRECTORY), undefined);
  equal(nfs.files.has("3"), false);

  punchHole(segment, "one");
  await repairNfs(nfs.threads(), DIRECTORY);
  deepEqual(await trimmedKeys(nfs), ["old", "two"]);
});

Deno.test("[I-2] repair --tokens-above keeps the journal, and fences the running daemon", async () => {
  const nfs = new FakeNfs();
  using running = new FakeTerm(nfs, 1);
  await running.takeOver();
  await running.write("before");
  const floor = 2 ** 52;

  await repairNfs(nfs.threads(), DIRECTORY, { tokensAbove: floor });
  await running.write("after");

  deepEqual(running.confirmed, ["before"]);
  deepEqual(await nfs.keys(), ["before"]);
  ok((await nfs.inspect()).token >= floor);
});

Deno.test("[I-2] repair --tokens-above works on an empty directory and on a damaged journal", async () => {
  const floor = 2 ** 52;
  const empty = new FakeNfs();
  equal(await repairNfs(empty.threads(), DIRECTORY, { tokensAbove: floor }), undefined);
  ok((await empty.inspect()).token >= floor);

  const { nfs: damaged, segment } = await writeJournal("two");
  punchHole(segment, "one");
  await repairNfs(damaged.threads(), DIRECTORY, { tokensAbove: floor });
  deepEqual(await trimmedKeys(damaged), ["old", "two"]);
  ok((await damaged.inspect()).token >= floor);
});
