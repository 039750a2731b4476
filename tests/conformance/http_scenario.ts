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
import { startDaemon, steppingClock, temporaryDirectory } from "../support/daemon.ts";
import { withLimits } from "../support/limits.ts";
import { RestPeer } from "../support/rest_peer.ts";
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
  using directory = temporaryDirectory();
  // Responses contain the remaining seconds, which a stalled process must not change.
  using clock = steppingClock();
  await using daemon = await startDaemon(directory.path, [...flags, withLimits(limits)], { clock });
  const peer = new RestPeer(daemon);
  const known = new Map<string, string>();
  for (const step of steps) {
    const [, request = "", status, wanted = ""] = /^(\S+ \S+) -> (\d+) (.*)$/.exec(step) ?? [];
    const response = await peer.request(
      request.replaceAll(/\{(\w+)\}/g, (hole, name) => known.get(name) ?? hole),
    );
    const shown = `${step}, received ${response.status} ${JSON.stringify(response.body)}`;
    equal(response.status, Number(status), shown);
    const isJson = wanted.startsWith('{"');
    compare(response.body ?? "", isJson ? JSON.parse(wanted) : wanted, { known, shown });
  }
}

interface Comparison {
  readonly known: Map<string, string>;
  readonly shown: string;
}

function compare(got: unknown, wanted: unknown, { known, shown }: Comparison): void {
  if (typeof wanted === "string") {
    if (wanted === "*") return;
    const [, hole] = /^\{(\w+)\}$/.exec(wanted) ?? [];
    ok(typeof got === "string", shown);
    if (hole !== undefined) {
      // Check the key's format, so that a response such as `false` is not captured as a key.
      ok(/^[A-Za-z0-9_-]{32}$/.test(got), shown);
      equal(got, known.get(hole) ?? got, shown);
      known.set(hole, got);
    } else if (wanted.endsWith("*")) ok(got.startsWith(wanted.slice(0, -1)), shown);
    else equal(got, wanted, shown);
    return;
  }
  if (typeof wanted !== "object" || wanted === null) return equal(got, wanted, shown);
  ok(typeof got === "object" && got !== null, shown);
  deepEqual(Object.keys(got), Object.keys(wanted), shown);
  for (const [field, value] of Object.entries(wanted)) {
    compare((got as Record<string, unknown>)[field], value, { known, shown });
  }
}
