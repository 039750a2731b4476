// System call budgets, which catch accidental slowdowns of the hot path.
import { Timers } from "../../../../../server/runtime/deadlines.ts";
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../../../../client/protocol/modes.ts";
import { Libc } from "../../../../../ffi/libc.ts";
import { SYSTEM_CLOCK } from "../../../../../server/runtime/clock.ts";
import { DEFAULT_LIMITS } from "../../../../../server/runtime/limits.ts";
import { DirectoryStore } from "../../../../../server/store/directory/directory_store.ts";
import type { Effect, SessionId } from "../../../../../server/lock/commands.ts";
import { temporaryDirectory } from "../../../../support/daemon.ts";
import { FaultyFiles } from "../../../../support/faulty_files.ts";
import { StoreFixture } from "../../../../support/store_fixture.ts";

const BUDGET: Readonly<Record<Mode, { acquire: number; release: number }>> = {
  NL: { acquire: 3, release: 0 },
  CR: { acquire: 3, release: 1 },
  CW: { acquire: 3, release: 1 },
  PR: { acquire: 3, release: 1 },
  PW: { acquire: 4, release: 1 },
  EX: { acquire: 4, release: 1 },
};

for (const graceMs of [0, 5_000]) {
  Deno.test(`DirectoryStore grants an uncontended lock on an open file synchronously, in at most four system calls plus one for a grace mark (grace period: ${graceMs} ms)`, () => {
    for (const mode of MODES) assertCallBudget(mode, graceMs);
  });
}

function assertCallBudget(mode: Mode, graceMs: number): void {
  using directory = temporaryDirectory();
  Deno.mkdirSync(`${directory.path}/.distrilock`);
  using libc = Libc.open();
  const calls = new FaultyFiles(libc);
  const effects: Effect[] = [];
  const store = DirectoryStore.local({
    timers: new Timers(),
    calls,
    libc,
    directory: directory.path,
    effects: (effect) => effects.push(effect),
    clock: SYSTEM_CLOCK,
    limits: { ...DEFAULT_LIMITS, lockFilesMax: 10 },
    keepFiles: false,
    daemon: "d",
  });
  const session = "s" as SessionId;
  store.openSession(session, undefined, 0, { graceMs });
  const markCalls = graceMs > 0 && mode !== "NL" ? 1 : 0;
  const acquire = (request: number) => {
    store.acquire({ session, request, names: ["a"], mode, waitMs: 0 }, 0);
  };
  // The first lock opens the file, and is not counted.
  acquire(1);
  store.release({ session, request: 2, lock: 1 }, 0);
  effects.length = 0;
  const callsAtStart = calls.calls;
  acquire(3);
  const callsAfterAcquire = calls.calls;
  // An EX grant writes its mark together with its token.
  equal(
    callsAfterAcquire - callsAtStart,
    BUDGET[mode].acquire + (mode === "EX" ? 0 : markCalls),
    `acquire in ${mode}`,
  );
  store.release({ session, request: 4, lock: 3 }, 0);
  equal(calls.calls - callsAfterAcquire, BUDGET[mode].release + markCalls, `release in ${mode}`);
  deepEqual(effects.map(({ type }) => type), ["granted", "released"]);
  void store.close();
}

Deno.test("a new name costs at most 18 file calls, from the creation of its file to its removal", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon({ lockFilesMax: 32 });
  const measureCallsPerName = (firstLock: number) => {
    const before = daemon.calls.calls;
    for (let lock = firstLock; lock < firstLock + 64; lock++) {
      daemon.grant(lock, "EX", { name: `order/${lock}`, graceMs: 5_000 });
      daemon.release(lock);
    }
    return Math.round((daemon.calls.calls - before) / 64);
  };
  // Fill the file cache first, so that each measured name also evicts a file.
  measureCallsPerName(1);
  const calls = measureCallsPerName(100);
  ok(calls <= 18, `${calls} calls`);
});

Deno.test("DirectoryStore.close closes each descriptor once, however often it is called", async () => {
  using directory = temporaryDirectory();
  Deno.mkdirSync(`${directory.path}/.distrilock`);
  using libc = Libc.open();
  const calls = new FaultyFiles(libc);
  const store = DirectoryStore.local({
    timers: new Timers(),
    calls,
    libc,
    directory: directory.path,
    effects: () => {},
    clock: SYSTEM_CLOCK,
    limits: { ...DEFAULT_LIMITS, lockFilesMax: 10 },
    keepFiles: false,
    daemon: "d",
  });
  await store.close();
  const before = calls.calls;
  await store.close();
  equal(calls.calls, before);
});

Deno.test("[P-86] multi-name waiters blocked by another daemon share a single retry", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(), fixture.daemon()];
  other.grant(1, "EX", { name: "z" });
  one.grant(1, "EX", { name: "a" });
  // Queue 500 waiters. Once "a" is released, only the other daemon's lock on "z" blocks them.
  for (let request = 2; request < 502; request++) {
    one.store.acquire({
      session: "s" as SessionId,
      request,
      names: ["a", "b", "z"],
      mode: "PR",
      waitMs: Infinity,
    }, 0);
  }
  const before = one.calls.trace.length;
  one.release(1);
  fixture.pass(100);
  const calls = one.calls.trace.length - before;
  ok(calls < 500, `${calls} calls`);
  other.release(1);
  fixture.until(() => one.grants("z").length === 500, 100);
});
