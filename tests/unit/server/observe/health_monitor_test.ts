// What the health monitor remembers between its checks.
import { deepEqual, fail } from "node:assert/strict";
import { HealthMonitor, KEY_ROLLOUT_MS } from "../../../../server/observe/health_monitor.ts";
import { Timers } from "../../../../server/runtime/deadlines.ts";
import { SILENT_LOG } from "../../../../server/runtime/log.ts";

Deno.test("[P-164] access keys that still differ after an hour are a problem", async () => {
  let [nowMs, accessKeys] = [0, "old"];
  const monitor = new HealthMonitor({
    self: () => ({ name: "a", role: "active", accessKeys: "new" }),
    cluster: {
      role: "active",
      hostCount: undefined,
      standbys: () => Promise.resolve([{ name: "b", role: "standby", accessKeys }]),
      host: () => ({}),
      readDatabase: undefined,
    },
    saved: new Map(),
    clock: { now: () => nowMs, wallMs: () => nowMs },
    timers: new Timers(),
    batch: (work) => work(),
    log: SILENT_LOG,
    onBroken: (error) => fail(String(error)),
  });
  const check = async (laterMs: number) => {
    nowMs += laterMs;
    const { problems, warnings } = await monitor.check();
    return [problems.length, warnings.length];
  };
  deepEqual([await check(0), await check(KEY_ROLLOUT_MS - 1), await check(1)], [[0, 1], [0, 1], [1, 0]]);
  accessKeys = "new";
  deepEqual(await check(1), [0, 0]);
  accessKeys = "old";
  deepEqual(await check(1), [0, 1]);
});
