/**
 * Decides whether a database still has everything that it has acknowledged. The safety argument is in
 * `docs/internals/design/postgres.md`. Pure.
 *
 * @module
 */
import type { RecoveryCause } from "../../../client/protocol/messages.ts";
import { type DatabaseIdentity, identityOf, isOtherCluster, type KvTraits } from "./calls.ts";
import type { Head, Progress } from "./keys.ts";

/** Acknowledged writes may be missing. `progress` is the last of them that is known, or else the head. */
export interface SuspectedLoss {
  readonly cause: RecoveryCause;
  readonly progress: Progress & Pick<Head, "writtenAtMs">;
}

/** What one daemon has seen of its database since it started. */
export class Lineage {
  readonly #traits: KvTraits;
  /** The latest head that is known to have been acknowledged. */
  #acknowledged: Progress | undefined;
  #identity: DatabaseIdentity = {};
  /** The clusters that this daemon has used before the current one. */
  readonly #formerClusters = new Set<string | undefined>();
  #repairedAtMs = 0;

  constructor(traits: KvTraits) {
    this.#traits = traits;
  }

  /**
   * Makes a database the current one, and returns true, unless this daemon has seen it being replaced.
   *
   * A deposed primary can come back at the database's address, with a head that fits its own timeline.
   * Nothing in it shows that its successor has granted locks since, and may still be granting them. Only an
   * operator can know that it is the right database again, and says so with a repair.
   */
  accept(identity: DatabaseIdentity, head: Head | undefined): boolean {
    const repairedAtMs = head?.repairedAtMs ?? 0;
    if (this.#wasReplaced(identity) && repairedAtMs <= this.#repairedAtMs) return false;
    if (isOtherCluster(this.#identity, identity)) this.#formerClusters.add(this.#identity.clusterId);
    this.#formerClusters.delete(identity.clusterId);
    this.#identity = identityOf(identity);
    this.#repairedAtMs = Math.max(this.#repairedAtMs, repairedAtMs);
    return true;
  }

  #wasReplaced(identity: DatabaseIdentity): boolean {
    if (isOtherCluster(this.#identity, identity)) return this.#formerClusters.has(identity.clusterId);
    return isEarlierTimeline(identity, this.#identity);
  }

  /** Returns why the current database may lack acknowledged writes, given its head. */
  findLoss(head: Head | undefined): SuspectedLoss | undefined {
    const [identity, acknowledged] = [this.#identity, this.#acknowledged];
    const isCopy = head !== undefined && isOtherCluster(head, identity);
    const hasFailedOver = head !== undefined && !isCopy && head.timeline !== identity.timeline;
    const cause = hasFailedOver ? "failover" : "rollback";
    if (acknowledged && isRolledBack(head, acknowledged)) return { cause, progress: acknowledged };
    // A snapshot lacks the locks that were granted after it, and so may a replica. That counts as a loss even
    // if this daemon has seen no later head, because it may have restarted, or been deposed in the lost part.
    const mayLackWrites = isCopy || (hasFailedOver && !this.#wasFailoverLossless(head));
    return mayLackWrites ? { cause, progress: head } : undefined;
  }

  /**
   * Both this daemon and the head must have `--postgres-lossless-failover`. An operator may enable it
   * together with synchronous replication, after the writes that were lost.
   */
  #wasFailoverLossless(head: Head): boolean {
    const isDeclared = this.#traits.hasLosslessFailover === true && head.hasLosslessFailover === true;
    return isDeclared && !isEarlierTimeline(this.#identity, head);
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
function isRolledBack(head: Head | undefined, earlier: Progress): boolean {
  if (!head || head.token < earlier.token) return true;
  return head.term === earlier.term
    ? head.sequence < earlier.sequence
    : head.firstSequence <= earlier.sequence;
}
