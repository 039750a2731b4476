// Lease validity for every supported lease time.
import { equal, ok } from "node:assert/strict";
import {
  idleTimeoutMs,
  LEASE_MS_MIN,
  leaseValidityOf,
} from "../../../../../../server/store/directory/nfs/lease_validity.ts";

/** The maximum clock drift (docs/internals/guarantees.md), which applies to either clock. */
const RATE_OFF = 0.01;
/** The time allowed for notifying a holder that its claim has expired. Generous for a local network. */
const NEWS_MS = 500;

Deno.test("[I-12] a claim expires before the lease, allowing for clock drift and a late notification", () => {
  for (let leaseMs = LEASE_MS_MIN; leaseMs <= 600_000; leaseMs += 500) {
    const { validMs, heartbeatIntervalMs } = leaseValidityOf(leaseMs);
    ok(validMs * (1 + 2 * RATE_OFF) + NEWS_MS <= leaseMs, `${leaseMs} ms`);
    ok(heartbeatIntervalMs * 2 < validMs, "a proof that is late by a beat costs nothing");
  }
});

Deno.test("[I-12] idleTimeoutMs elapses before a claim expires, whenever its heartbeat fails", () => {
  for (let leaseMs = LEASE_MS_MIN; leaseMs <= 600_000; leaseMs += 500) {
    const belief = leaseValidityOf(leaseMs);
    // Worst case: at the daemon's last message, the proof is one heartbeat interval plus one check old.
    const oldMs = belief.heartbeatIntervalMs + belief.heartbeatIntervalMs / 5;
    ok(oldMs + idleTimeoutMs(belief) <= belief.validMs + 1e-6);
    ok(idleTimeoutMs(belief) > 0, `${leaseMs} ms`);
  }
  equal(leaseValidityOf(10_000).validMs, 8_500);
});
