/**
 * The validity period: how long a daemon may rely on an NFSv4 lock. When a client has been silent for the NFS
 * lease time, the server may grant its locks to other clients without notice. A *proof* is a successful read
 * under the lock (RFC 8881 § 9.1.2). It is valid for the NFS lease time from when the read *started*, minus a
 * margin for clock drift, for notifying the holder, and for the holder to stop working.
 *
 * ```text
 *   proof starts     heartbeat        heartbeat fails …          proof expires  others may get the lock
 *   ├────────────────┼────────────────┼───────────────────────────┼─────────────┤
 *   0              lease/4          lease/2              lease - margin       lease
 * ```
 *
 * Sources: RFC 8881 § 8.3 and 8.4. In our measurements, the Linux 6.1 server never granted a lock to another
 * client less than one NFS lease time after its last response.
 *
 * @module
 */

/** The shortest supported NFS lease time. Anything shorter leaves too little after the margin. */
export const NFS_LEASE_MS_MIN = 5_000;

/** The timing derived from an NFS server's lease time. */
export interface NfsLeaseTiming {
  readonly nfsLeaseMs: number;
  /** How long a proof is valid. */
  readonly validMs: number;
  /** Age of a proof at which a new one is requested. */
  readonly heartbeatIntervalMs: number;
}

/** The fraction of the NFS lease time subtracted for clock drift and for notifying the holder. */
const MARGIN_FRACTION = 0.05;
/** The fixed part of the margin. */
const MARGIN_MS = 1_000;

/**
 * Computes the proof validity and heartbeat interval for an NFS lease time.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(nfsLeaseTimingOf(90_000), { nfsLeaseMs: 90_000, validMs: 84_500, heartbeatIntervalMs: 22_500 });
 * ```
 */
export function nfsLeaseTimingOf(nfsLeaseMs: number): NfsLeaseTiming {
  return {
    nfsLeaseMs,
    validMs: nfsLeaseMs - nfsLeaseMs * MARGIN_FRACTION - MARGIN_MS,
    heartbeatIntervalMs: nfsLeaseMs / 4,
  };
}

/**
 * Returns how long a client may keep its locks without hearing from its daemon. While the NFS server is
 * responsive, every kernel lock has at least this much validity left. A silent daemon may have lost the NFS
 * server at the same moment, so the client cannot assume more.
 */
export function idleTimeoutMs({ validMs, heartbeatIntervalMs }: NfsLeaseTiming): number {
  return validMs - 1.2 * heartbeatIntervalMs;
}
