/**
 * When and how the supervisor terminates a command.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { checkWhenRead } from "../../../../client/typescript/abort.ts";
import { Supervisor } from "../../../../client/cli/supervisor.ts";
import { withoutMargin } from "../../../../client/typescript/expiry_timer.ts";
import { ManualClientClock } from "../manual_clock.ts";

const NOT_RENEWED = "The lock could not be renewed. The server is not responding. Terminating the command.";

/** Timing for a lock with a 10 s TTL. */
const LIFE_MS = 10_000;
const KILL_AFTER_MS = 5_000;
const LEAD_MS = 5_250;

interface Fixture {
  readonly supervisor: Supervisor;
  readonly clock: ManualClientClock;
  /** Recorded actions, with timestamps in milliseconds. */
  readonly actions: readonly string[];
  /** Makes the next read of the lock's signal detect a loss, as happens after a stall. */
  loseWhenRead(): void;
  /** Renews the lock from the current time. */
  renew(): void;
  lose(why: string): void;
  /** Simulates the exit of a process in the tree. */
  end(pid: number): void;
}

function setUp(
  {
    lifeMs = LIFE_MS,
    maxHoldMs = Infinity,
    killAfterMs = KILL_AFTER_MS,
    pids = [7],
    isUnkillable = false,
    watchdogSentTerm = false,
    scanMs = 0,
    feedStallsMs = [0],
  } = {},
): Fixture {
  const clock = new ManualClientClock();
  const controller = new AbortController();
  const alive = new Set(pids);
  const actions: string[] = [];
  let sinceMs = 0;
  const record = (action: string) => actions.push(`${clock.now()} ${action}`);
  const supervisor = new Supervisor({
    lock: { signal: controller.signal, remaining: () => Math.max(0, sinceMs + lifeMs - clock.now()) },
    child: {
      get processTree() {
        clock.stall(scanMs);
        return [...alive];
      },
      signalTree(signal) {
        clock.stall(scanMs);
        if (actions.at(-1)?.endsWith(signal) !== true) record(signal);
        if (signal === "SIGKILL" && !isUnkillable) alive.clear();
      },
    },
    clock,
    killAfterMs,
    maxHoldMs,
    leadMs: killAfterMs + LEAD_MS - KILL_AFTER_MS,
    report: (text) => record(text),
    watchdog: {
      feed: (ms) => {
        clock.stall(feedStallsMs.shift() ?? 0);
        record(`feed ${ms}`);
      },
      expire: (ms) => {
        record(`expire ${ms}`);
        return Promise.resolve(!watchdogSentTerm);
      },
    },
  });
  return {
    supervisor,
    clock,
    actions,
    loseWhenRead() {
      let isLost = false;
      checkWhenRead(controller.signal, () => {
        if (isLost) return;
        isLost = true;
        controller.abort(new Error("Expired."));
      });
    },
    renew: () => sinceMs = clock.now(),
    lose: (why) => controller.abort(new Error(why)),
    end: (pid) => alive.delete(pid),
  };
}

const actionsOf = ({ actions }: Fixture) => actions.filter((action) => !/^\S+ (feed|expire)/.test(action));

Deno.test("Supervisor reports a lost lock only once", () => {
  const fixture = setUp();
  fixture.loseWhenRead();
  fixture.supervisor.check();
  deepEqual(actionsOf(fixture), ["0 Expired. Terminating the command."]);
});

Deno.test("Supervisor leaves a command alone while its lock is renewed", async () => {
  const fixture = setUp();
  for (let second = 0; second < 60; second += 3) {
    fixture.renew();
    await fixture.clock.advance(3_000);
  }
  deepEqual([actionsOf(fixture), fixture.supervisor.hasTerminated], [[], false]);
  fixture.supervisor.stop();
  equal(fixture.clock.timers, 0);
});

Deno.test("Supervisor sends SIGTERM early enough to send SIGKILL before the lock expires", async () => {
  const fixture = setUp();
  await fixture.clock.advance(LIFE_MS);
  deepEqual(actionsOf(fixture), [
    `4750 ${NOT_RENEWED}`,
    "4750 SIGTERM",
    "4750 SIGCONT",
    "9750 SIGKILL",
  ]);
  await fixture.supervisor.terminated;
  equal(fixture.clock.timers, 0);
});

Deno.test("Supervisor spends only one process scan of the command's cleanup time", async () => {
  const fixture = setUp({ scanMs: 500 });
  await fixture.clock.advance(LIFE_MS);
  equal(actionsOf(fixture)[1], "5250 SIGTERM");
});

Deno.test("Supervisor skips SIGTERM if the watchdog sent it, but still sends SIGKILL", async () => {
  const fixture = setUp({ watchdogSentTerm: true });
  await fixture.clock.advance(LIFE_MS);
  deepEqual(actionsOf(fixture), [`4750 ${NOT_RENEWED}`, "9750 SIGKILL"]);
  await fixture.supervisor.terminated;
});

Deno.test("Supervisor finishes as soon as the last process exits", async () => {
  const fixture = setUp({ pids: [7, 8] });
  await fixture.clock.advance(4_750);
  fixture.end(7);
  await fixture.clock.advance(1_000);
  let isOver = false;
  const over = fixture.supervisor.terminated.then(() => isOver = true);
  equal(isOver, false);
  fixture.end(8);
  await fixture.clock.advance(20);
  await over;
  equal(actionsOf(fixture).some((action) => action.includes("SIGKILL")), false);
  equal(fixture.clock.timers, 0);
});

Deno.test("Supervisor kills remaining subprocesses after the command exits", async () => {
  const fixture = setUp({ pids: [7, 8] });
  await fixture.clock.advance(4_750);
  fixture.end(7);
  fixture.supervisor.stop();
  await fixture.clock.advance(KILL_AFTER_MS + 20);
  equal(actionsOf(fixture).at(-1), "9750 SIGKILL");
  await fixture.supervisor.terminated;
});

Deno.test("Supervisor sends SIGKILL immediately when there is no cleanup time", async () => {
  const fixture = setUp({ killAfterMs: 0 });
  await fixture.clock.advance(LIFE_MS);
  deepEqual(actionsOf(fixture), [`9750 ${NOT_RENEWED}`, "9750 SIGKILL"]);
  await fixture.supervisor.terminated;
});

Deno.test("Supervisor terminates the command after an unexpected lock loss", async () => {
  const fixture = setUp({ lifeMs: Infinity });
  await fixture.clock.advance(1_000_000);
  deepEqual([fixture.actions, fixture.clock.timers], [[], 0]);
  fixture.lose("Cannot keep job");
  // Let the watchdog decide who sends SIGTERM.
  await fixture.clock.advance(0);
  await fixture.clock.advance(KILL_AFTER_MS);
  deepEqual(actionsOf(fixture).map((action) => action.split(" ")[1]), [
    "Cannot",
    "SIGTERM",
    "SIGCONT",
    "SIGKILL",
  ]);
  await fixture.supervisor.terminated;
});

Deno.test("Supervisor terminates the command before a drain deadline", async () => {
  const fixture = setUp({ lifeMs: Infinity });
  fixture.supervisor.setDrainDeadline(30_000);
  await fixture.clock.advance(30_000);
  equal(actionsOf(fixture)[1], "24750 SIGTERM");
  equal(actionsOf(fixture)[3], "29750 SIGKILL");
});

Deno.test("Supervisor names --max-hold as the cause regardless of its length", async () => {
  for (const maxHoldMs of [10_000, 30_000, 3_600_000]) {
    const fixture = setUp({ lifeMs: withoutMargin(maxHoldMs), maxHoldMs });
    await fixture.clock.advance(maxHoldMs);
    match(actionsOf(fixture)[0]!, /--max-hold \d+[a-z]+ is almost reached/);
  }
});

Deno.test("Supervisor detects expiry immediately after a stall", async () => {
  const fixture = setUp();
  fixture.clock.stall(20_000);
  fixture.supervisor.check();
  equal(fixture.supervisor.hasTerminated, true);
  await fixture.clock.advance(KILL_AFTER_MS);
  await fixture.supervisor.terminated;
});

Deno.test("[I-13] a late SIGTERM does not delay SIGKILL", async () => {
  const fixture = setUp();
  fixture.clock.stall(7_000);
  fixture.supervisor.check();
  // Let the watchdog decide who sends SIGTERM.
  await fixture.clock.advance(0);
  await fixture.clock.advance(KILL_AFTER_MS);
  deepEqual(actionsOf(fixture).slice(1), ["7000 SIGTERM", "7000 SIGCONT", "9750 SIGKILL"]);
  await fixture.supervisor.terminated;
});

Deno.test("Supervisor reports unkillable processes and gives up", async () => {
  const fixture = setUp({ isUnkillable: true });
  await fixture.clock.advance(60_000);
  match(fixture.actions.at(-1) ?? "", /^14750 Cannot kill processes 7/);
  await fixture.supervisor.terminated;
  equal(fixture.clock.timers, 0);
});

Deno.test("the watchdog's deadline falls between the supervisor's deadline and the lock's expiry", async () => {
  const fixture = setUp();
  await fixture.clock.advance(LIFE_MS);
  ok(fixture.actions.includes("4750 expire 5125"));
  for (const feed of fixture.actions.filter((action) => action.includes("feed"))) {
    const [atMs, , ms] = feed.split(" ").map(Number);
    const endMs = atMs! + ms!;
    ok(endMs > LIFE_MS - LEAD_MS, feed);
    ok(endMs + KILL_AFTER_MS < LIFE_MS, feed);
  }
});

Deno.test("[I-13] Supervisor feeds the watchdog again after a stall within a check", async () => {
  const { clock, actions } = setUp({ feedStallsMs: [3_000] });
  await clock.advance(0);
  deepEqual(actions, ["3000 feed 4875", "3000 feed 1875"]);
});

Deno.test("the watchdog learns of each renewal soon, so a frozen CLI keeps its lock as long as promised", async () => {
  const { clock, actions, renew } = setUp({ lifeMs: 28_500 });
  for (let nowMs = 0; nowMs < 60_000; nowMs += 100) {
    if (nowMs % 3_000 === 0) renew();
    await clock.advance(100);
    const [atMs, , ms] = actions.at(-1)!.split(" ").map(Number);
    const survivedMs = atMs! + ms! - clock.now();
    ok(survivedMs > 28_500 - LEAD_MS - 3_000 - 1_500, `a freeze at ${nowMs} ms may last ${survivedMs} ms`);
  }
  ok(actions.length <= 21, `each feed starts two processes, and there were ${actions.length}`);
});
