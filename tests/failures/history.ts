/**
 * Compares the history of a trial with what its holders saw [P-215] [P-216].
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Client } from "../../client/mod.ts";
import { severityOf } from "../../client/protocol/history.ts";
import { eventually } from "../support/eventually.ts";
import type { Holder } from "./holders.ts";

const LOAD_MS_MAX = 30_000;

/** What the clients saw. Times are Unix milliseconds. */
export interface Seen {
  /** The holders that have released their locks after the fault. */
  readonly kept: readonly Holder[];
  /** The holders whose locks have passed on without that. */
  readonly lost: readonly Holder[];
  /** A time during the fault, at which every holder could still rely on its lock. */
  readonly faultMs: number;
}

/** Checks that each hold is one entry, which covers the fault and ends as its holder saw it end. */
export async function checkHolds(client: Client, { kept, lost, faultMs }: Seen): Promise<void> {
  for (const holder of [...kept, ...lost]) {
    const { name, token, kind } = holder;
    const { entries } = await loadedHistory(client, { name, token, since: faultMs, until: faultMs });
    equal(entries.length, 1, `the history has ${entries.length} entries of ${name} during the fault`);
    const severity = severityOf(entries[0]!);
    // A job that is warned in time reports its run as failed.
    const isLost = severity === "loss" || (kind === "job" && severity === "failure");
    const isTrue = lost.includes(holder) ? isLost : ["released", "closed"].includes(entries[0]!.outcome);
    ok(isTrue, `${name} was ${lost.includes(holder) ? "lost" : "kept"}, but is "${entries[0]!.outcome}"`);
  }
}

/** Checks that the history blames the database for the interruption, and no server. */
export async function checkFailover(client: Client, faultMs: number): Promise<void> {
  const { gaps } = await loadedHistory(client, { name: "none", since: faultMs });
  const messages = gaps.map(({ message }) => message);
  ok(messages.some((text) => /The database failed over/.test(text)), `no failover in: ${messages}`);
  deepEqual(messages.filter((text) => /crashed/.test(text)), []);
}

function loadedHistory(client: Client, query: Parameters<Client["history"]>[0]) {
  return eventually("the history is loaded", async () => {
    const page = await client.history(query);
    return !/still being loaded|not been written/.test(JSON.stringify(page.gaps)) && page;
  }, LOAD_MS_MAX);
}
