import fc from "fast-check";
import { deepEqual, equal, ok, throws } from "node:assert/strict";
import { assert, AssertionError, assertNever } from "../../../../server/runtime/assert.ts";
import {
  DEFAULT_LIMITS,
  DESCRIPTORS_MIN,
  LimitsError,
  planDescriptors,
  RESERVED_DESCRIPTORS,
  spareDescriptors,
} from "../../../../server/runtime/limits.ts";

Deno.test("DEFAULT_LIMITS match the documentation", () => {
  deepEqual(DEFAULT_LIMITS, {
    connectionsMax: 10_000,
    connectionsPerAddressMax: 5_000,
    locksPerSessionMax: 10_000,
    watchesPerSessionMax: 100,
    frameBytesMax: 1_048_576,
    outputBytesMax: 1_048_576,
    idleFilesMax: 1_024,
    helloTimeoutMs: 10_000,
    requestTimeoutMs: 120_000,
    refusalPauseMs: 500,
    textSilenceMs: 300_000,
    heartbeatMs: 15_000,
    defaultGraceMs: 30_000,
    graceMsMax: 86_400_000,
    detachedSessionsMax: 10_000,
    lossesPerSessionMax: 100,
    jobsMax: 1_000,
    dataBytesMax: 100_000_000,
    httpWaitMsMax: 600_000,
    idempotencyKeysMax: 10_000,
    eventStreamsMax: 256,
    eventReplayMax: 256,
    eventReplayMs: 10_000,
    drainTimeoutMs: 30_000,
    clusterValidityMs: 10_000,
    storeCallMs: 2_000,
  });
});

const PLANS: readonly [softLimit: number, requested: number, connections: number, lockFiles: number][] = [
  [192, 10_000, 48, 48],
  [1_024, 10_000, 464, 443],
  [1_024, 100, 300, 613],
  [1_024, 1, 3, 925],
  [1_048_576, 10_000, 30_000, 1_016_980],
  [Infinity, 10_000, 30_000, 2 ** 31 - 1 - 31_596],
];

Deno.test("planDescriptors divides the soft limit between connections and lock files", async (t) => {
  for (const [softLimit, requested, ...expected] of PLANS) {
    await t.step(`${requested} connections of ${softLimit} descriptors`, () => {
      const plan = planDescriptors(softLimit, { connectionsMax: requested });
      deepEqual([plan.connectionDescriptorsMax, plan.lockFilesMax], expected);
    });
  }
});

Deno.test("planDescriptors rejects a soft limit that is too low", () => {
  for (const softLimit of [191, 64, 0, -1, NaN]) {
    throws(() => planDescriptors(softLimit, DEFAULT_LIMITS), (error) => {
      ok(error instanceof LimitsError);
      equal(
        error.message,
        `The open file limit of ${softLimit} is too low. Raise it to at least 192 (ulimit -n).`,
      );
      return true;
    });
  }
});

Deno.test("planDescriptors stays between the minimum and the soft limit", () => {
  fc.assert(
    fc.property(
      fc.integer({ min: 192, max: 2 ** 31 - 1 }),
      fc.integer({ min: 1, max: 2 ** 31 - 1 }),
      (soft, requested) => {
        const plan = planDescriptors(soft, { connectionsMax: requested });
        const { connectionDescriptorsMax: max } = plan;
        equal(max + spareDescriptors(max) + plan.lockFilesMax, soft - RESERVED_DESCRIPTORS);
        ok(max <= 3 * requested);
        ok(max >= 3 * Math.min(requested, DESCRIPTORS_MIN));
        ok(plan.lockFilesMax >= DESCRIPTORS_MIN);
      },
    ),
  );
});

Deno.test("assert throws an AssertionError with its message for everything falsy", () => {
  for (const falsy of [false, 0, "", null, undefined, NaN]) {
    throws(() => assert(falsy, "what should be true"), (error) => {
      equal(error instanceof AssertionError, true);
      equal((error as AssertionError).name, "AssertionError");
      equal((error as AssertionError).message, "what should be true");
      return true;
    });
  }
});

Deno.test("assert passes for everything truthy and narrows the type", () => {
  for (const truthy of [true, 1, "x", {}, []]) assert(truthy, "never thrown");
  const maybe: string | undefined = ["text"].at(0);
  assert(maybe !== undefined, "it is there");
  equal(maybe.length, 4);
});

Deno.test("assertNever reports the unexpected value", () => {
  throws(() => assertNever("surprise" as never, "mode"), {
    name: "AssertionError",
    message: 'unexpected mode: "surprise"',
  });
});
