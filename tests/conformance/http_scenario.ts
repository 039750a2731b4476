/**
 * Runs HTTP scenarios step by step against a real daemon. The vectors use this step syntax:
 *
 * ```text
 * GET /getLock/a -> 200 {k}              expected status and body; {k} is captured, then compared
 * GET /releaseLock/a/{k} -> 200 released requests can use captured values
 * GET /status -> 200 {"locks":[],…}      JSON is compared by value: all fields, in this order
 * GET /x -> 400 {"error":"LIMIT: *"}     * matches any text
 * ```
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { startDaemon, steppingClock } from "../support/daemon/daemon.ts";
import { withLimits } from "../support/daemon/limits.ts";
import { RestPeer } from "../support/daemon/rest_peer.ts";
import { readVectors } from "./vectors.ts";

/** An HTTP scenario from a vector file. */
export interface HttpVector {
  /** Test title, including the ids of the rules that it covers. */
  readonly name: string;
  /** Daemon flags. */
  readonly flags?: readonly string[];
  /** Overrides for limits that have no flag. */
  readonly limits?: Readonly<Record<string, number>>;
  readonly steps: readonly string[];
}

/** Registers a test for each scenario in a vector file. */
export function testHttpScenarios(file: string): void {
  for (const vector of readVectors<HttpVector>(file)) Deno.test(vector.name, () => runScenario(vector));
}

async function runScenario({ flags = [], limits, steps }: HttpVector): Promise<void> {
  // Responses contain the remaining seconds, which a stalled process must not change.
  using clock = steppingClock();
  await using daemon = await startDaemon({ flags: [...flags, withLimits(limits)], clock });
  const peer = new RestPeer(daemon);
  const known = new Map<string, string>();
  for (const step of steps) {
    const [, request = "", status, expected = ""] = /^(\S+ \S+) -> (\d+) (.*)$/.exec(step) ?? [];
    const response = await peer.request(
      request.replaceAll(/\{(\w+)\}/g, (hole, name) => known.get(name) ?? hole),
    );
    const label = `${step}, received ${response.status} ${JSON.stringify(response.body)}`;
    equal(response.status, Number(status), label);
    const isJson = expected.startsWith('{"');
    compare(response.body ?? "", isJson ? JSON.parse(expected) : expected, { known, label });
  }
}

interface Comparison {
  readonly known: Map<string, string>;
  readonly label: string;
}

function compare(actual: unknown, expected: unknown, { known, label }: Comparison): void {
  if (typeof expected === "string") {
    if (expected === "*") return;
    const [, hole] = /^\{(\w+)\}$/.exec(expected) ?? [];
    ok(typeof actual === "string", label);
    if (hole !== undefined) {
      // Check the key's format, so that a response such as `false` is not captured as a key.
      ok(/^[A-Za-z0-9_-]{32}$/.test(actual), label);
      equal(actual, known.get(hole) ?? actual, label);
      known.set(hole, actual);
    } else if (expected.endsWith("*")) ok(actual.startsWith(expected.slice(0, -1)), label);
    else equal(actual, expected, label);
    return;
  }
  if (typeof expected !== "object" || expected === null) return equal(actual, expected, label);
  ok(typeof actual === "object" && actual !== null, label);
  deepEqual(Object.keys(actual), Object.keys(expected), label);
  for (const [field, value] of Object.entries(expected)) {
    compare((actual as Record<string, unknown>)[field], value, { known, label });
  }
}
