/**
 * When and how the supervisor terminates a command.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { checkWhenRead } from "../../../../client/abort.ts";
import { Supervisor } from "../../../../client/cli/supervisor.ts";
import { withoutMargin } from "../../../../client/lease.ts";
import { HandClock } from "../hand_clock.ts";

const NOT_RENEWED = "The lock could not be renewed. The server is not responding. Terminating the command.";

/** Timing for a lock with a 10 s lease. */
const LIFE_MS = 10_000;
const KILL_AFTER_MS = 5_000;
const LEAD_MS = 5_250;

interface Stage {
  readonly supervisor: Supervisor;
  readonly clock: HandClock;
  /** Recorded actions, with timestamps in milliseconds. */
  readonly done: readonly string[];
  /** Makes the next read of the lock's signal detect a loss, as happens after a stall. */
  loseWhenRead(): void;
  /** Renews the lease from the current time. */
  renew(): void;
  lose(why: string): void;
  /** Simulates the exit of a process in the tree. */
  end(pid: number): void;
}

function stage(
  {
    lifeMs = LIFE_MS,
    maxHoldMs = Infinity,
    killAfterMs = KILL_AFTER_MS,
    family = [7],
    immortal = false,
    asked = false,
    searchMs = 0,
    feedStallsMs = [0],
  } = {},
): Stage {
  const clock = new HandClock();
  const controller = new AbortController();
  const alive = new Set(family);
  const done: string[] = [];
  let sinceMs = 0;
  const note = (what: string) => done.push(`${clock.now()} ${what}`);
  const supervisor = new Supervisor({
    lock: { signal: controller.signal, remaining: () => Math.max(0, sinceMs + lifeMs - clock.now()) },
    child: {
      get family() {
        clock.stall(searchMs);
        return [...alive];
      },
      signalFamily(signal) {
        clock.stall(searchMs);
        if (done.at(-1)?.endsWith(signal) !== true) note(signal);
        if (signal === "SIGKILL" && !immortal) alive.clear();
      },
    },
    clock,
    killAfterMs,
    maxHoldMs,
    leadMs: killAfterMs + LEAD_MS - KILL_AFTER_MS,
    tell: (text) => note(text),
    watchdog: {
      feed: (ms) => {
        clock.stall(feedStallsMs.shift() ?? 0);
        note(`feed ${ms}`);
      },
      expire: (ms) => {
        note(`expire ${ms}`);
        return Promise.resolve(!asked);
      },
    },
  });
  return {
    supervisor,
    clock,
    done,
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

const doneOf = ({ done }: Stage) => done.filter((what) => !/^\S+ (feed|expire)/.test(what));

Deno.test("Supervisor reports a lost lock only once", () => {
  const play = stage();
  play.loseWhenRead();
  play.supervisor.check();
  deepEqual(doneOf(play), ["0 Expired. Terminating the command."]);
});

Deno.test("Supervisor leaves a command alone while its lock is renewed", async () => {
  const play = stage();
  for (let second = 0; second < 60; second += 3) {
    play.renew();
    await play.clock.advance(3_000);
  }
  deepEqual([doneOf(play), play.supervisor.hasGivenUp], [[], false]);
  play.supervisor.stop();
  equal(play.clock.alarms, 0);
});

Deno.test("Supervisor sends SIGTERM early enough to send SIGKILL before the lease expires", async () => {
  const play = stage();
  await play.clock.advance(LIFE_MS);
  deepEqual(doneOf(play), [
    `4750 ${NOT_RENEWED}`,
    "4750 SIGTERM",
    "4750 SIGCONT",
    "9750 SIGKILL",
  ]);
  await play.supervisor.over;
  equal(play.clock.alarms, 0);
});

Deno.test("Supervisor spends only one process scan of the command's cleanup time", async () => {
  const play = stage({ searchMs: 500 });
  await play.clock.advance(LIFE_MS);
  equal(doneOf(play)[1], "5250 SIGTERM");
});

Deno.test("Supervisor skips SIGTERM if the watchdog sent it, but still sends SIGKILL", async () => {
  const play = stage({ asked: true });
  await play.clock.advance(LIFE_MS);
  deepEqual(doneOf(play), [`4750 ${NOT_RENEWED}`, "9750 SIGKILL"]);
  await play.supervisor.over;
});

Deno.test("Supervisor finishes as soon as the last process exits", async () => {
  const play = stage({ family: [7, 8] });
  await play.clock.advance(4_750);
  play.end(7);
  await play.clock.advance(1_000);
  let isOver = false;
  const over = play.supervisor.over.then(() => isOver = true);
  equal(isOver, false);
  play.end(8);
  await play.clock.advance(20);
  await over;
  equal(doneOf(play).some((what) => what.includes("SIGKILL")), false);
  equal(play.clock.alarms, 0);
});

Deno.test("Supervisor kills remaining subprocesses after the command exits", async () => {
  const play = stage({ family: [7, 8] });
  await play.clock.advance(4_750);
  play.end(7);
  play.supervisor.stop();
  await play.clock.advance(KILL_AFTER_MS + 20);
  equal(doneOf(play).at(-1), "9750 SIGKILL");
  await play.supervisor.over;
});

Deno.test("Supervisor sends SIGKILL immediately when there is no cleanup time", async () => {
  const play = stage({ killAfterMs: 0 });
  await play.clock.advance(LIFE_MS);
  deepEqual(doneOf(play), [`9750 ${NOT_RENEWED}`, "9750 SIGKILL"]);
  await play.supervisor.over;
});

Deno.test("Supervisor terminates the command after an unexpected lock loss", async () => {
  const play = stage({ lifeMs: Infinity });
  await play.clock.advance(1_000_000);
  deepEqual([play.done, play.clock.alarms], [[], 0]);
  play.lose("Cannot keep job");
  // Let the watchdog decide who sends SIGTERM.
  await play.clock.advance(0);
  await play.clock.advance(KILL_AFTER_MS);
  deepEqual(doneOf(play).map((what) => what.split(" ")[1]), ["Cannot", "SIGTERM", "SIGCONT", "SIGKILL"]);
  await play.supervisor.over;
});

Deno.test("Supervisor terminates the command before a drain deadline", async () => {
  const play = stage({ lifeMs: Infinity });
  play.supervisor.endsIn(30_000);
  await play.clock.advance(30_000);
  equal(doneOf(play)[1], "24750 SIGTERM");
  equal(doneOf(play)[3], "29750 SIGKILL");
});

Deno.test("Supervisor names --max-hold as the cause regardless of its length", async () => {
  for (const maxHoldMs of [10_000, 30_000, 3_600_000]) {
    const play = stage({ lifeMs: withoutMargin(maxHoldMs), maxHoldMs });
    await play.clock.advance(maxHoldMs);
    match(doneOf(play)[0]!, /--max-hold is almost reached/);
  }
});

Deno.test("Supervisor detects expiry immediately after a stall", async () => {
  const play = stage();
  play.clock.stall(20_000);
  play.supervisor.check();
  equal(play.supervisor.hasGivenUp, true);
  await play.clock.advance(KILL_AFTER_MS);
  await play.supervisor.over;
});

Deno.test("[I-13] a late SIGTERM does not delay SIGKILL", async () => {
  const play = stage();
  play.clock.stall(7_000);
  play.supervisor.check();
  // Let the watchdog decide who sends SIGTERM.
  await play.clock.advance(0);
  await play.clock.advance(KILL_AFTER_MS);
  deepEqual(doneOf(play).slice(1), ["7000 SIGTERM", "7000 SIGCONT", "9750 SIGKILL"]);
  await play.supervisor.over;
});

Deno.test("Supervisor reports unkillable processes and gives up", async () => {
  const play = stage({ immortal: true });
  await play.clock.advance(60_000);
  match(play.done.at(-1) ?? "", /^14750 Cannot kill processes 7/);
  await play.supervisor.over;
  equal(play.clock.alarms, 0);
});

Deno.test("the watchdog's deadline falls between the supervisor's deadline and lease expiry", async () => {
  const play = stage();
  await play.clock.advance(LIFE_MS);
  ok(play.done.includes("4750 expire 5125"));
  for (const feed of play.done.filter((what) => what.includes("feed"))) {
    const [atMs, , ms] = feed.split(" ").map(Number);
    const endMs = atMs! + ms!;
    ok(endMs > LIFE_MS - LEAD_MS, feed);
    ok(endMs + KILL_AFTER_MS < LIFE_MS, feed);
  }
});

Deno.test("[I-13] Supervisor feeds the watchdog again after a stall within a check", async () => {
  const { clock, done } = stage({ feedStallsMs: [3_000] });
  await clock.advance(0);
  deepEqual(done, ["3000 feed 4875", "3000 feed 1875"]);
});
