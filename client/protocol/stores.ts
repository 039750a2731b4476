/**
 * The values in protocol messages that depend on the kinds of store.
 *
 * @module
 */

/** What enforces mutual exclusion: the local kernel, an NFSv4 server, etcd, or PostgreSQL. */
export const GUARANTEES = ["local", "nfs", "etcd", "postgres"] as const;

/**
 * Why acknowledged state may be missing. "quorum" means that etcd was forced to continue without one, and
 * "failover" that a replica of the database was promoted.
 */
export const RECOVERY_CAUSES = ["power", "repair", "restore", "rollback", "quorum", "failover"] as const;
