// Lease validity for every supported lease time.
import { equal, ok } from "node:assert/strict";
import {
  beliefOf,
  LEASE_MS_LEAST,
  silenceMsMax,
} from "../../../../../../server/store/directory/nfs/belief.ts";

/** The maximum clock drift (docs/internals/guarantees.md), which applies to either clock. */
const RATE_OFF = 0.01;
/** The time allowed for notifying a holder that its claim has expired. Generous for a local network. */
const NEWS_MS = 500;

Deno.test("[I-12] a claim expires before the lease, allowing for clock drift and a late notification", () => {
  for (let leaseMs = LEASE_MS_LEAST; leaseMs <= 600_000; leaseMs += 500) {
    const { believedMs, beatMs } = beliefOf(leaseMs);
    ok(believedMs * (1 + 2 * RATE_OFF) + NEWS_MS <= leaseMs, `${leaseMs} ms`);
    ok(beatMs * 2 < believedMs, "a proof that is late by a beat costs nothing");
  }
});

Deno.test("[I-12] silenceMsMax elapses before a claim expires, whenever its heartbeat fails", () => {
  for (let leaseMs = LEASE_MS_LEAST; leaseMs <= 600_000; leaseMs += 500) {
    const belief = beliefOf(leaseMs);
    // Worst case: at the daemon's last message, the proof is one heartbeat interval plus one check old.
    const oldMs = belief.beatMs + belief.beatMs / 5;
    ok(oldMs + silenceMsMax(belief) <= belief.believedMs + 1e-6);
    ok(silenceMsMax(belief) > 0, `${leaseMs} ms`);
  }
  equal(beliefOf(10_000).believedMs, 8_500);
});
