/**
 * Decides which database is the right one, and whether it still has everything that it has acknowledged.
 *
 * @module
 */
import type { RecoveryCause } from "../../../../client/protocol/messages.ts";
import { type DatabaseIdentity, hasIdentityChanged, isEarlierTimeline, isOtherCluster } from "../identity.ts";
import type { Head, Progress } from "../keys.ts";

/** Acknowledged writes may be missing. `progress` is the last of them that is known, or else the head. */
export interface SuspectedLoss {
  readonly cause: RecoveryCause;
  readonly progress: Progress;
  /** Set if a daemon has served on a former primary after the current one had a head. */
  readonly isSplit?: true;
}

/** A timeline on which a head was written. Times are Unix milliseconds, or 0. */
export interface Epoch extends DatabaseIdentity {
  readonly repairedAtMs: number;
  /** See `Head.epochSinceMs`. */
  readonly sinceMs: number;
}

/** What one daemon has seen of its database since it started. */
export interface Lineage {
  readonly clusterId?: string | undefined;
  /** The clusters that this daemon has used before the current one. */
  readonly formerClusters: readonly (string | undefined)[];
  /** The latest timeline of the current cluster on which a head is known to have been written. */
  readonly epoch?: Epoch | undefined;
  /** When this daemon first knew of that epoch, on its monotonic clock. */
  readonly epochSeenMs: number;
  readonly repairedAtMs: number;
  /** The latest head that is known to have been acknowledged. */
  readonly acknowledged?: Progress | undefined;
  /** A split that no takeover has marked yet. */
  readonly split?: SuspectedLoss | undefined;
}

export function epochOf({ clusterId, timeline, repairedAtMs = 0, epochSinceMs = 0 }: Head): Epoch {
  return { clusterId, timeline, repairedAtMs, sinceMs: epochSinceMs };
}

/** Whether `one` has replaced `other`, and no operator has declared `other` the right database since. */
export function isLaterEpoch(one: Epoch, other: Epoch): boolean {
  if (isOtherCluster(one, other) || !isEarlierTimeline(other, one)) return false;
  return other.repairedAtMs <= Math.max(one.repairedAtMs, one.sinceMs);
}

/**
 * Makes a database the current one. Returns undefined if it is known to have been replaced.
 *
 * A deposed primary can come back at the database's address, with a head that fits its own timeline. Nothing
 * in it shows that its successor has granted locks since, and may still be granting them. Only an operator
 * can know that it is the right database again, and says so with a repair.
 */
export function accept(
  lineage: Lineage,
  identity: DatabaseIdentity,
  head: Head | undefined,
  nowMs: number,
): Lineage | undefined {
  const repairedAtMs = Math.max(lineage.repairedAtMs, head?.repairedAtMs ?? 0);
  const isFormer = wasReplaced(lineage, identity);
  if (head?.isSuperseded || (isFormer && repairedAtMs === lineage.repairedAtMs)) return undefined;
  const hasMoved = isOtherCluster(lineage, identity);
  const formerClusters = lineage.formerClusters.filter((clusterId) => clusterId !== identity.clusterId);
  if (hasMoved) formerClusters.push(lineage.clusterId);
  const known = hasMoved || isFormer ? undefined : lineage.epoch;
  const epoch = head && !hasIdentityChanged(head, identity) ? epochOf(head) : known;
  return { ...withEpoch(lineage, epoch, nowMs), clusterId: identity.clusterId, formerClusters, repairedAtMs };
}

export function withEpoch(lineage: Lineage, epoch: Epoch | undefined, nowMs: number): Lineage {
  const isSame = epoch?.timeline === lineage.epoch?.timeline && epoch?.sinceMs === lineage.epoch?.sinceMs;
  return { ...lineage, epoch, epochSeenMs: isSame ? lineage.epochSeenMs : nowMs };
}

export function wasReplaced({ formerClusters, epoch }: Lineage, identity: DatabaseIdentity): boolean {
  if (formerClusters.includes(identity.clusterId)) return true;
  return epoch !== undefined && !isOtherCluster(epoch, identity) && isEarlierTimeline(identity, epoch);
}

/** Whether `other`, which another daemon or server knows of, has replaced the current timeline. */
export function isNews({ clusterId, epoch }: Lineage, other: Epoch): boolean {
  return clusterId !== undefined &&
    isLaterEpoch(other, epoch ?? { clusterId, timeline: 0, repairedAtMs: 0, sinceMs: 0 });
}

export function withAcknowledged(lineage: Lineage, progress: Progress | undefined): Lineage {
  const isLater = progress && progress.sequence > (lineage.acknowledged?.sequence ?? 0);
  return isLater ? { ...lineage, acknowledged: progress } : lineage;
}

/** Returns why the current database may lack acknowledged writes, given its head. */
export function findLoss(
  { split, acknowledged }: Lineage,
  identity: DatabaseIdentity,
  head: Head | undefined,
  hasLosslessFailover: boolean,
): SuspectedLoss | undefined {
  if (split) return split;
  const isCopy = head !== undefined && isOtherCluster(head, identity);
  const hasFailedOver = head !== undefined && !isCopy && head.timeline !== identity.timeline;
  const cause = hasFailedOver ? "failover" : "rollback";
  if (acknowledged && isRolledBack(head, acknowledged)) return { cause, progress: acknowledged };
  if (!head) return undefined;
  // The head must have the option too, because an operator may enable it after the writes that were lost.
  const isLossless = hasLosslessFailover && head.hasLosslessFailover && !isEarlierTimeline(identity, head);
  // A snapshot lacks the locks that were granted after it, and so may a replica. That counts as a loss even
  // if this daemon has seen no later head, because it may have restarted, or been deposed in the lost part.
  return isCopy || (hasFailedOver && !isLossless) ? { cause, progress: head } : undefined;
}

/**
 * Whether `head` cannot descend from `earlier`, so that the database must have lost acknowledged writes. A
 * term that took over from a rolled-back head can overtake the lost sequence number, so for another term it
 * is the first sequence number that counts.
 */
function isRolledBack(head: Head | undefined, earlier: Progress): boolean {
  if (!head || head.token < earlier.token) return true;
  return head.term === earlier.term
    ? head.sequence < earlier.sequence
    : head.firstSequence <= earlier.sequence;
}

/** The last head that a daemon has written on a former primary. */
export interface FormerHead {
  readonly head: Progress & Pick<Head, "timeline">;
  /** When its daemon was last known to be serving there, on this daemon's monotonic clock. */
  readonly servedMs: number | undefined;
}

/**
 * Whether a former primary may have confirmed output that the current timeline does not allow for. `won`
 * began this daemon's term there.
 */
export function isSplit(
  { epoch, epochSeenMs }: Lineage,
  { head, servedMs }: FormerHead,
  won?: Head,
): boolean {
  if (!epoch || head.timeline === epoch.timeline) return false;
  // Without a mark, the failover was declared lossless, so the former primary must have nothing more.
  if (won && !won.loss) return isRolledBack(won, head);
  if (servedMs !== undefined && servedMs >= epochSeenMs) return true;
  // A daemon that has stopped since has left only the time in its head, and its clock may have been behind.
  return (head.writtenAtMs ?? 0) > epoch.sinceMs;
}
