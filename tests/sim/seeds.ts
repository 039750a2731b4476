/**
 * The seeds that `deno task sim` runs by default.
 *
 * @module
 */

/** Seeds that have found a bug. Changes to the code can alter what a seed does. */
const REGRESSIONS: readonly number[] = [
  15, // A lease request timed out, and its cleanup released the lease that the retry had returned.
  33, // After an NFS error, verify revoked a lock, which passed on before a partition let its holder know.
  541, // At 1fe33d63, with the NFS lease validity doubled, a restored waiter was granted again after a crash.
  162, // A power failure left zeros among the unsynced lines of a local journal, which was reported as damaged.
  189_273_974, // A daemon whose startup failed declared the journal void, without a recovery pause.
  287_707_111, // A client that was paused for 20 s while it reconnected failed with an internal error.
  642_032_179, // A client stayed with a daemon that was cut off from etcd, because its errors counted as traffic.
  989_080_836, // A program had a lock file during part of a restore, and later holders were revoked for it.
];

/** A few minutes of CPU time. */
export const FIXED_SEEDS = [...new Set([...REGRESSIONS, ...Array(130).keys()])];
