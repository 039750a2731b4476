// A CR reader and a writer do not exclude each other, so their system calls can interleave arbitrarily.
import { deepEqual, equal, notDeepEqual } from "node:assert/strict";
import type { FileCalls } from "../../../../../ffi/file_calls.ts";
import type { SessionId } from "../../../../../server/lock/commands.ts";
import { forwarded } from "../../../../support/inline_worker_pool.ts";
import { type FixtureDaemon, StoreFixture } from "../../../../support/store_fixture.ts";
import { STRIDE } from "../../../../support/short_run.ts";

const WITH_GRACE = { session: "g", graceMs: 3_000 };

interface StallControls {
  readonly start: () => FixtureDaemon;
  /** Runs `meanwhile` before one of the file calls of `work`, or after the last. */
  readonly stall: (work: () => void, meanwhile: () => void) => void;
}

/** Runs a scenario once for each file call at which it can stall. */
function testStalls(title: string, scenario: (controls: StallControls) => void): void {
  for (const over of ["local", "nfs"] as const) {
    // On NFS, a stall can make the other daemon wait for the ledger in real time.
    const stride = over === "nfs" ? STRIDE : 1;
    Deno.test(`${title} (${over})`, () => {
      for (let stallAt = 0, callCount = 1; stallAt < callCount; stallAt += stride) {
        using fixture = new StoreFixture();
        let beforeCall = () => {};
        const wrap = (calls: FileCalls): FileCalls =>
          Object.fromEntries(
            Object.entries(forwarded(calls)).map(([kind, call]) => [kind, (...all: []) => {
              beforeCall();
              return call(...all);
            }]),
          ) as unknown as FileCalls;
        scenario({
          start: () => {
            const daemon = fixture.daemon({ saves: true, over, wrap });
            // On NFS the first grant opens the ledger, for which others would wait.
            daemon.grant(1, "CR", { session: "first", name: "other" });
            return daemon;
          },
          stall: (work, meanwhile) => {
            callCount = 0;
            beforeCall = () => {
              if (callCount++ === stallAt) meanwhile();
            };
            work();
            beforeCall = () => {};
            if (callCount <= stallAt) meanwhile();
            else callCount = Infinity;
          },
        });
      }
    });
  }
}

/** Returns two daemons after a full restart. The first has restored a PW lock. */
function restarted(start: StallControls["start"]): [FixtureDaemon, FixtureDaemon] {
  const first = start();
  first.grant(1, "PW", WITH_GRACE);
  first.kill();
  const [writer, reader] = [start(), start()];
  deepEqual(writer.adopt("g")?.lost, []);
  return [writer, reader];
}

testStalls("[P-59] a value survives the first CR grant after a restart", ({ start, stall }) => {
  const [writer, reader] = restarted(start);
  stall(() => reader.grant(1, "CR"), () => {
    writer.store.setValue({ session: "g" as SessionId, request: 2, lock: 1, value: "new" });
    writer.work();
  });
  // The stalled reader may have made the write fail, in which case the writer retries.
  if (writer.responseTo(2, "g")?.type === "refused") writer.setValue(1, "new", "g");
  writer.release(1, "g");
  writer.grant(1, "CR");
  deepEqual(writer.grants().at(-1)?.value, { text: "new", valid: true });
});

testStalls("[I-6] a CR lock survives the first value write after a restart", ({ start, stall }) => {
  const [writer, reader] = restarted(start);
  stall(() => writer.setValue(1, "new", "g"), () => reader.acquire(1, "CR"));
  equal(reader.verified(1), reader.grants()[0]?.token);
});

testStalls("[P-59] a value that is released during a CR grant is valid", ({ start, stall }) => {
  const [writer, reader] = [start(), start()];
  writer.grant(1, "PW");
  writer.setValue(1, "good");
  stall(() => reader.grant(1, "CR"), () => writer.release(1));
  deepEqual(reader.grants()[0]?.value, { text: "good", valid: true });
});

testStalls(
  "[P-59] a writer arriving during a CR grant does not validate a dead writer's value",
  ({ start, stall }) => {
    const [dead, writer, reader] = [start(), start(), start()];
    dead.grant(1, "PW");
    dead.setValue(1, "half");
    dead.kill();
    stall(() => reader.grant(1, "CR"), () => {
      if (writer.acquire(1, "PW")?.type === "granted") writer.setValue(1, "new");
    });
    notDeepEqual(reader.grants()[0]?.value, { text: "half", valid: true });
  },
);
