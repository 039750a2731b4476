/**
 * Tells one database from its copies and its promoted replicas.
 *
 * @module
 */

/** Identifies the database that has answered a call. */
export interface DatabaseIdentity {
  /** Changes when the keys are copied into another database. A proxy for etcd may not report it. */
  readonly clusterId?: string | undefined;
  /** Rises when a replica of the database is promoted. etcd has none. */
  readonly timeline?: number | undefined;
}

/** Whether two identities are known to belong to different clusters. */
export function isOtherCluster(one: DatabaseIdentity, other: DatabaseIdentity): boolean {
  return one.clusterId !== undefined && other.clusterId !== undefined && one.clusterId !== other.clusterId;
}

/** Whether the database was replaced, or has failed over, between two calls. */
export function hasIdentityChanged(earlier: DatabaseIdentity, later: DatabaseIdentity): boolean {
  return isOtherCluster(earlier, later) || earlier.timeline !== later.timeline;
}

export function isEarlierTimeline(one: DatabaseIdentity, other: DatabaseIdentity): boolean {
  return one.timeline !== undefined && other.timeline !== undefined && one.timeline < other.timeline;
}
