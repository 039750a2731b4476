// The validity period for every supported NFS lease time.
import { equal, ok } from "node:assert/strict";
import {
  idleTimeoutMs,
  NFS_LEASE_MS_MIN,
  nfsLeaseTimingOf,
} from "../../../../../../server/store/directory/nfs/nfs_lease.ts";

/** The maximum clock drift (docs/internals/guarantees.md), which applies to either clock. */
const DRIFT_MAX = 0.01;
/** The time allowed for notifying a holder that its kernel lock has expired. Generous for a local network. */
const NOTIFICATION_MS = 500;

Deno.test("[I-12] a kernel lock expires before the NFS lease, allowing for clock drift and a late notification", () => {
  for (let nfsLeaseMs = NFS_LEASE_MS_MIN; nfsLeaseMs <= 600_000; nfsLeaseMs += 500) {
    const { validMs, heartbeatIntervalMs } = nfsLeaseTimingOf(nfsLeaseMs);
    ok(validMs * (1 + 2 * DRIFT_MAX) + NOTIFICATION_MS <= nfsLeaseMs, `${nfsLeaseMs} ms`);
    ok(heartbeatIntervalMs * 2 < validMs, "locks survive one missed heartbeat");
  }
});

Deno.test("[I-12] idleTimeoutMs elapses before a kernel lock expires, whenever its heartbeat fails", () => {
  for (let nfsLeaseMs = NFS_LEASE_MS_MIN; nfsLeaseMs <= 600_000; nfsLeaseMs += 500) {
    const timing = nfsLeaseTimingOf(nfsLeaseMs);
    // Worst case: at the daemon's last message, the proof is one heartbeat interval plus one check old.
    const proofAgeMs = timing.heartbeatIntervalMs + timing.heartbeatIntervalMs / 5;
    ok(proofAgeMs + idleTimeoutMs(timing) <= timing.validMs + 1e-6);
    ok(idleTimeoutMs(timing) > 0, `${nfsLeaseMs} ms`);
  }
  equal(nfsLeaseTimingOf(10_000).validMs, 8_500);
});
