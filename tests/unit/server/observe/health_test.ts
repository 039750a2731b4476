// Health checks and the statistics.
import { deepEqual, equal, match } from "node:assert/strict";
import { describeChecks, isHealthy, readinessChecks } from "../../../../server/observe/health.ts";
import { Statistics, STATISTICS_SAMPLES_MAX } from "../../../../server/observe/statistics.ts";

const HEALTHY = { store: { available: true }, isDraining: false, refusal: () => undefined };

Deno.test("each failed readiness check is reported with its reason", () => {
  const faults = (sources: Parameters<typeof readinessChecks>[0]) =>
    readinessChecks(sources).flatMap(({ name, fault }) => fault === undefined ? [] : [`${name}: ${fault}`]);
  deepEqual(faults(HEALTHY), []);
  deepEqual(faults({ ...HEALTHY, store: { available: false } }), ["store: the store is unavailable"]);
  deepEqual(faults({ ...HEALTHY, isDraining: true }), ["draining: the server is shutting down"]);
  deepEqual(faults({ ...HEALTHY, refusal: () => ({ message: "10 are open" }) }), ["accepting: 10 are open"]);
});

Deno.test("a degraded but available store is ready, with a warning", () => {
  const checks = readinessChecks({ ...HEALTHY, store: { available: true, problem: "a file is locked" } });
  equal(isHealthy(checks), true);
  match(describeChecks("readyz", checks), /^\[\+\]store ok, but a file is locked$/m);
});

Deno.test("a server is not ready if any check fails", () => {
  const checks = readinessChecks({ ...HEALTHY, store: { available: false } });
  equal(isHealthy(checks), false);
  equal(
    describeChecks("readyz", checks),
    "[+]draining ok\n[+]accepting ok\n[-]store failed: the store is unavailable\nreadyz check failed\n",
  );
});

Deno.test("the statistics have the grants per interval, for ten minutes", () => {
  let grants = 5;
  using statistics = new Statistics(() => ({ locks: 1, waiters: 2, grants }));
  equal(statistics.samples.length, 0);
  grants = 12;
  equal(statistics.current.grants, 7);
  statistics.sample();
  equal(statistics.current.grants, 0);
  statistics.sample();
  deepEqual(statistics.samples, [{ locks: 1, waiters: 2, grants: 7 }, { locks: 1, waiters: 2, grants: 0 }]);
  for (let step = 0; step < STATISTICS_SAMPLES_MAX; step++) statistics.sample();
  equal(statistics.samples.length, STATISTICS_SAMPLES_MAX);
  equal(statistics.samples[0]?.grants, 0);
});
