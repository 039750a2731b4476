/**
 * Interoperability with programs that use `lockf` on the same files: an exclusive whole-file lock acts as EX,
 * and a shared one roughly as PR.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { MODES } from "../../client/protocol/modes.ts";
import { CLEANUP_INTERVAL_MS, IDLE_FILE_MS } from "../../server/store/directory/local_arbiter.ts";
import { ForeignLocker, hasPython } from "../support/foreign_locker.ts";
import { WITH_GRACE } from "../support/mark_scenario.ts";
import { type FixtureDaemon, StoreFixture } from "../support/store_fixture.ts";

const python = hasPython();
if (!python) {
  console.warn("skipped: tests/e2e/store_foreign_test.ts needs python3, which is not installed");
}

/** Returns the modes that the daemon can currently acquire. */
function grantableModes(daemon: FixtureDaemon, firstId: number): string[] {
  return MODES.filter((mode, index) => {
    const granted = daemon.acquire(firstId + index, mode)?.type === "granted";
    if (granted) daemon.release(firstId + index);
    return granted;
  });
}

function foreignTest(
  name: string,
  body: (fixture: StoreFixture, foreign: ForeignLocker) => Promise<void>,
): void {
  Deno.test({
    name,
    ignore: !python,
    fn: async () => {
      using fixture = new StoreFixture();
      await using foreign = await ForeignLocker.open(fixture.path("x.lck"));
      await body(fixture, foreign);
    },
  });
}

foreignTest(
  "a foreign exclusive lock blocks all modes but NL, and a shared one admits readers",
  async (fixture, foreign) => {
    const daemon = fixture.daemon();
    deepEqual(grantableModes(daemon, 1), MODES);
    equal(await foreign.lock("exclusive"), "locked");
    deepEqual(grantableModes(daemon, 11), ["NL"]);
    equal(daemon.external(), "EX");
    equal(await foreign.lock("shared"), "locked");
    deepEqual(grantableModes(daemon, 21), ["NL", "CR", "PR"]);
    equal(daemon.external(), "PR");
    equal(await foreign.lock("none"), "locked");
    deepEqual(grantableModes(daemon, 31), MODES);
    equal(daemon.external(), null);
  },
);

foreignTest(
  "after a restart, only the lock whose file a foreign program took is lost",
  async (fixture, foreign) => {
    const one = fixture.daemon({ saves: true });
    const token = one.grant(1, "EX", WITH_GRACE);
    one.grant(2, "EX", { ...WITH_GRACE, name: "y" });
    one.kill();
    equal(await foreign.lock("shared"), "locked");
    const next = fixture.daemon({ saves: true });
    deepEqual(next.adopt("g")?.lost, [{ lock: 1, name: "x", token, reason: "store" }]);
    ok(next.holds(2, "g"));
  },
);

foreignTest(
  "each resume waits briefly for a foreign lock, even after an earlier resume timed out",
  async (fixture, foreign) => {
    const one = fixture.daemon({ saves: true });
    for (const session of ["first", "second"]) one.grant(1, "PR", { ...WITH_GRACE, session });
    one.kill();
    equal(await foreign.lock("exclusive"), "locked");
    const next = fixture.daemon({ saves: true });
    const { wait } = Atomics;
    using _ = { [Symbol.dispose]: () => void (Atomics.wait = wait) };
    for (const session of ["first", "second"]) {
      let hasWaited = false;
      Atomics.wait = () => {
        hasWaited = true;
        return "timed-out";
      };
      fixture.nowMs++;
      deepEqual([next.adopt(session)?.lost.length, hasWaited], [1, true]);
    }
  },
);

foreignTest("our modes block foreign locks as they would block EX and PR", async (fixture, foreign) => {
  const daemon = fixture.daemon();
  const expected = {
    NL: ["locked", "locked"],
    CR: ["locked", "busy"],
    CW: ["busy", "busy"],
    PR: ["locked", "busy"],
    PW: ["busy", "busy"],
    EX: ["busy", "busy"],
  };
  for (const [index, mode] of MODES.entries()) {
    daemon.grant(index + 1, mode);
    const responses = [
      await foreign.lock("shared"),
      await foreign.lock("none"),
      await foreign.lock("exclusive"),
    ];
    equal(responses[1], "locked");
    deepEqual([responses[0], responses[2]], expected[mode], mode);
    equal(await foreign.lock("none"), "locked");
    daemon.release(index + 1);
  }
});

foreignTest("a foreign program that waits gets the lock when we release it", async (fixture, foreign) => {
  const daemon = fixture.daemon();
  daemon.grant(1, "EX");
  const { locked } = await foreign.wait("exclusive");
  daemon.release(1);
  equal(await locked, "locked");
  equal(daemon.refusal(2, "PR"), "BUSY");
});

foreignTest("we get the lock when the foreign program that holds it is killed", async (fixture, foreign) => {
  const daemon = fixture.daemon();
  const before = daemon.grant(1, "EX");
  daemon.release(1);
  equal(await foreign.lock("exclusive"), "locked");
  daemon.wait(2, "EX");
  fixture.pass(100);
  ok(!daemon.holds(2));
  await foreign.kill();
  fixture.until(() => daemon.holds(2), 100);
  ok((daemon.grants().at(-1)?.token ?? 0) > before);
});

foreignTest("a file created by a foreign program is not removed while in use", async (fixture, foreign) => {
  const daemon = fixture.daemon();
  daemon.grant(1, "EX");
  daemon.release(1);
  fixture.nowMs += IDLE_FILE_MS + 2 * CLEANUP_INTERVAL_MS;
  fixture.pass(1);
  daemon.close();
  deepEqual(fixture.lockFiles(), ["x.lck"]);
  equal(await foreign.lock("exclusive"), "locked");
  equal(
    fixture.daemon().refusal(1, "EX"),
    "BUSY",
    "the daemon and the foreign program still lock the same file",
  );
});
