/**
 * Decides whether a database still has everything that it has acknowledged. The safety argument is in
 * `docs/internals/design/postgres.md`. Pure.
 *
 * @module
 */
import type { RecoveryCause } from "../../../client/protocol/messages.ts";
import { type DatabaseIdentity, hasIdentityChanged, isOtherCluster, type KvTraits } from "./calls.ts";
import type { Head, Progress } from "./keys.ts";

/** Acknowledged writes may be missing. `progress` is the last of them that is known, or else the head. */
export interface SuspectedLoss {
  readonly cause: RecoveryCause;
  readonly progress: Progress & Pick<Head, "writtenAtMs">;
  /** Set if a daemon has served on a former primary after the current one had a head. */
  readonly isSplit?: true;
}

/** A timeline on which a head was written. Times are Unix milliseconds, or 0. */
export interface Epoch extends DatabaseIdentity {
  readonly repairedAtMs: number;
  /** See `Head.epochSinceMs`. */
  readonly sinceMs: number;
}

export function epochOf({ clusterId, timeline, repairedAtMs = 0, epochSinceMs = 0 }: Head): Epoch {
  return { clusterId, timeline, repairedAtMs, sinceMs: epochSinceMs };
}

/** Whether `one` has replaced `other`, and no operator has declared `other` the right database since. */
export function isLaterEpoch(one: Epoch, other: Epoch): boolean {
  if (isOtherCluster(one, other) || !isEarlierTimeline(other, one)) return false;
  return other.repairedAtMs <= Math.max(one.repairedAtMs, one.sinceMs);
}

/** What one daemon has seen of its database since it started. */
export class Lineage {
  readonly #traits: KvTraits;
  /** The latest head that is known to have been acknowledged. */
  #acknowledged: Progress | undefined;
  #clusterId: string | undefined;
  #epoch: Epoch | undefined;
  /** The clusters that this daemon has used before the current one. */
  readonly #formerClusters = new Set<string | undefined>();
  #repairedAtMs = 0;
  #split: SuspectedLoss | undefined;

  constructor(traits: KvTraits) {
    this.#traits = traits;
  }

  /** The latest timeline of the current cluster on which a head is known to have been written. */
  get epoch(): Epoch | undefined {
    return this.#epoch;
  }

  /**
   * Makes a database the current one, and returns true, unless it is known to have been replaced.
   *
   * A deposed primary can come back at the database's address, with a head that fits its own timeline.
   * Nothing in it shows that its successor has granted locks since, and may still be granting them. Only an
   * operator can know that it is the right database again, and says so with a repair.
   */
  accept(identity: DatabaseIdentity, head: Head | undefined): boolean {
    const repairedAtMs = head?.repairedAtMs ?? 0;
    if (head?.isSuperseded || (this.wasReplaced(identity) && repairedAtMs <= this.#repairedAtMs)) {
      return false;
    }
    if (isOtherCluster({ clusterId: this.#clusterId }, identity)) {
      this.#formerClusters.add(this.#clusterId);
      this.#epoch = undefined;
    }
    this.#formerClusters.delete(identity.clusterId);
    this.#clusterId = identity.clusterId;
    if (head && !hasIdentityChanged(head, identity)) this.#epoch = epochOf(head);
    else if (this.wasReplaced(identity)) this.#epoch = undefined;
    this.#repairedAtMs = Math.max(this.#repairedAtMs, repairedAtMs);
    return true;
  }

  wasReplaced(identity: DatabaseIdentity): boolean {
    if (this.#formerClusters.has(identity.clusterId)) return true;
    const epoch = this.#epoch ?? {};
    return !isOtherCluster(epoch, identity) && isEarlierTimeline(identity, epoch);
  }

  /** Whether another daemon or server knows of a timeline that has replaced the current one. */
  isNews(epoch: Epoch): boolean {
    const current = this.#epoch ?? { clusterId: this.#clusterId, timeline: 0, repairedAtMs: 0, sinceMs: 0 };
    return this.#clusterId !== undefined && isLaterEpoch(epoch, current);
  }

  /** Refuses the timelines before `epoch` from now on. Returns whether that is news. */
  learn(epoch: Epoch): boolean {
    const isNews = this.isNews(epoch);
    if (isNews) this.#epoch = epoch;
    return isNews;
  }

  /** Returns why the current database may lack acknowledged writes, given its head. */
  findLoss(identity: DatabaseIdentity, head: Head | undefined): SuspectedLoss | undefined {
    if (this.#split) return this.#split;
    const acknowledged = this.#acknowledged;
    const isCopy = head !== undefined && isOtherCluster(head, identity);
    const hasFailedOver = head !== undefined && !isCopy && head.timeline !== identity.timeline;
    const cause = hasFailedOver ? "failover" : "rollback";
    if (acknowledged && isRolledBack(head, acknowledged)) return { cause, progress: acknowledged };
    // A snapshot lacks the locks that were granted after it, and so may a replica. That counts as a loss even
    // if this daemon has seen no later head, because it may have restarted, or been deposed in the lost part.
    const mayLackWrites = isCopy || (hasFailedOver && !this.#wasFailoverLossless(identity, head));
    return mayLackWrites ? { cause, progress: head } : undefined;
  }

  /**
   * Both this daemon and the head must have `--postgres-lossless-failover`. An operator may enable it
   * together with synchronous replication, after the writes that were lost.
   */
  #wasFailoverLossless(identity: DatabaseIdentity, head: Head): boolean {
    const isDeclared = this.#traits.hasLosslessFailover === true && head.hasLosslessFailover === true;
    return isDeclared && !isEarlierTimeline(identity, head);
  }

  /** Makes {@link findLoss} report the writes of a daemon that has kept serving on a former primary. */
  onSplit(progress: SuspectedLoss["progress"]): void {
    this.#split = { cause: "failover", progress, isSplit: true };
  }

  get hasSplit(): boolean {
    return this.#split !== undefined;
  }

  /** Records that a takeover has marked `loss`. */
  onMarked(loss: SuspectedLoss | undefined): void {
    if (loss === this.#split) this.#split = undefined;
  }

  /**
   * Records a head that was read. PostgreSQL shows a commit whose wait for the replica was interrupted. A
   * lossless failover may drop such a head, so its absence must not count as a rollback.
   */
  onRead(head: Head): void {
    this.onAcknowledged(this.#traits.hasLinearizableReads ? head : head.acknowledged);
  }

  onAcknowledged(progress: Progress | undefined): void {
    if (progress && progress.sequence > (this.#acknowledged?.sequence ?? 0)) this.#acknowledged = progress;
  }
}

function isEarlierTimeline(
  { timeline: one }: DatabaseIdentity,
  { timeline: other }: DatabaseIdentity,
): boolean {
  return one !== undefined && other !== undefined && one < other;
}

/**
 * Whether `head` cannot descend from `earlier`, so that the database must have lost acknowledged writes. A
 * term that took over from a rolled-back head can overtake the lost sequence number, so for another term it
 * is the first sequence number that counts.
 */
export function isRolledBack(head: Head | undefined, earlier: Progress): boolean {
  if (!head || head.token < earlier.token) return true;
  return head.term === earlier.term
    ? head.sequence < earlier.sequence
    : head.firstSequence <= earlier.sequence;
}
