// The limits that a daemon lowers at startup, and how it explains them.
import { deepEqual, equal, match } from "node:assert/strict";
import { fitLimits, type Resources } from "../../../server/config/fitted_limits.ts";
import { readTestConfig } from "../../support/daemon/limits.ts";

const AMPLE = { memoryBytes: Infinity, heapBytes: 2 ** 32, openFilesMax: Infinity };
const ONE_GB = { memoryBytes: 2 ** 30 };

function fit(resources: Partial<Resources>, ...flags: string[]) {
  const fitted = fitLimits(readTestConfig(["--directory=/locks", ...flags]), { ...AMPLE, ...resources });
  return { ...fitted, counts: [fitted.limits.connectionsMax, fitted.limits.connectionsPerAddressMax] };
}

Deno.test("[P-61] little memory lowers only the connection limits that no option sets", () => {
  deepEqual(fit({}).explanations, []);
  const { counts, explanations, loweredByMemory } = fit(ONE_GB);
  deepEqual(counts, [1_024, 768]);
  deepEqual(loweredByMemory, ["connectionsMax", "connectionsPerAddressMax"]);
  match(
    explanations.join("\n"),
    /^--connections-max is 1024 .*1024 MB.*\n--connections-per-address-max is 768/,
  );
  deepEqual(fit(ONE_GB, "--connections-per-address-max=1000").counts, [1_024, 1_000]);
  deepEqual(fit(ONE_GB, "--connections-max=4000").counts, [4_000, 3_000]);
});

Deno.test("[P-61] a low open file limit is explained without naming an option", () => {
  const { counts, explanations } = fit({ openFilesMax: 20_000 });
  deepEqual(counts, [10_000, 5_000]);
  equal(explanations.length, 1);
  match(explanations[0]!, /^Connections have 9952 file descriptors\.[^-]*which is 20000 \(ulimit -Hn/);
});

Deno.test("ample memory allows no more locks by default than a takeover can restore in time", () => {
  const locksMaxOf = (...flags: string[]) =>
    fitLimits(readTestConfig(["--directory=/locks", ...flags]), AMPLE).limits.locksMax;
  deepEqual([locksMaxOf(), locksMaxOf("--locks-max=2000000")], [200_000, 2_000_000]);
});
