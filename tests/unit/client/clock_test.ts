import { equal, ok } from "node:assert/strict";
import { RUNTIME_CLOCK, suspendAwareClock } from "../../../client/typescript/clock.ts";

/** Manual monotonic and wall clocks, and the client clock derived from them. */
class Clocks {
  monotonicMs = 5_000;
  wallMs = 1_700_000_000_000;
  readonly now = suspendAwareClock(() => this.monotonicMs, () => this.wallMs);

  /** Advances both clocks and returns the time that elapsed on the client clock. */
  pass(monotonicMs: number, wallMs: number): number {
    const before = this.now();
    this.monotonicMs += monotonicMs;
    this.wallMs += wallMs;
    return this.now() - before;
  }
}

Deno.test("The client clock counts suspended time, minus 100 ms", () => {
  const clocks = new Clocks();
  equal(clocks.pass(1_000, 1_000), 1_000);
  equal(clocks.pass(5, 600_005), 599_905);
  equal(clocks.pass(1_000, 1_000), 1_000, "the suspend is counted only once");
  equal(clocks.pass(0, 20_000), 20_000, "the 100 ms tolerance is subtracted only once");
});

Deno.test("The client clock never runs slower than the monotonic clock", () => {
  const clocks = new Clocks();
  equal(clocks.pass(1_000, -3_600_000), 1_000);
  equal(clocks.pass(1_000, 0), 1_000);
  equal(clocks.pass(0, 60_000), 59_900, "a suspend still counts after the wall clock was set back");
});

Deno.test("The client clock does not mistake jitter for a suspend", () => {
  const clocks = new Clocks();
  for (let round = 0; round < 1_000; round++) {
    equal(clocks.pass(10, round % 2 === 0 ? 60 : -40), 10);
  }
});

Deno.test("RUNTIME_CLOCK.after never fires early, even if setTimeout does", async () => {
  const { setTimeout } = globalThis;
  globalThis.setTimeout = ((run: () => void, ms: number) => setTimeout(run, ms / 2)) as typeof setTimeout;
  try {
    const dueMs = RUNTIME_CLOCK.now() + 20;
    await new Promise<void>((resolve) => RUNTIME_CLOCK.after(20, resolve));
    ok(RUNTIME_CLOCK.now() >= dueMs);
  } finally {
    globalThis.setTimeout = setTimeout;
  }
});

Deno.test("The client clock counts a stall between readings only once", () => {
  for (let at = 3; at < 9; at++) {
    let [ms, count] = [0, 0];
    const read = () => ms += ++count === at ? 5_000 : 0;
    const now = suspendAwareClock(read, read);
    while (count < 12) now();
    equal(now(), 5_000, `before reading ${at}`);
  }
});
