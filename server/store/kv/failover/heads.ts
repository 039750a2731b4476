/**
 * Builds the head with which a term begins, and the fields that a daemon sets in each of its heads.
 *
 * @module
 */
import { FORMAT } from "../../journal/format.ts";
import { floorAfterLoss, tokenFloorAt } from "../../token_floor.ts";
import type { DatabaseIdentity } from "../identity.ts";
import type { Head } from "../keys.ts";
import type { SuspectedLoss } from "./lineage.ts";
import type { State } from "./state.ts";

/** A replica that is being rebuilt or moved can still be promoted, or come back just before a promotion. */
export const REPLICA_MEMORY_MS = 86_400_000;
/**
 * How far the sequence jumps after a loss. Other daemons may have seen a little more of the lost writes, and
 * need not recover again.
 */
const LOSS_SEQUENCE_STEP = 2 ** 32;

/** What a takeover starts from. */
export interface TakeoverBasis {
  /** The head to replace, and the database in which it was read. */
  readonly head: Head | undefined;
  readonly identity: DatabaseIdentity;
  readonly tokenFloor: number;
  readonly loss?: SuspectedLoss | undefined;
  /** The default grace period of this daemon's clients, which the pause after a loss must cover. */
  readonly graceMs?: number;
  /** Whether this daemon has neither served nor seen another one write to the database. */
  readonly isFirstContact?: boolean;
}

export function firstHead(basis: TakeoverBasis, term: string, wallMs: number): Head {
  const { head: last, identity, loss, graceMs = 0 } = basis;
  const { sequence = 0, first = 0, end = 0, snapshotWeight = 0, atMs = wallMs } = last ?? {};
  const firstSequence = loss ? Math.max(sequence, loss.progress.sequence) + LOSS_SEQUENCE_STEP : sequence + 1;
  const cause = loss?.cause ?? last?.loss;
  const isNewEpoch = identity.timeline !== undefined && (loss || identity.timeline !== last?.timeline);
  return {
    ...FORMAT,
    clusterId: identity.clusterId ?? last?.clusterId,
    timeline: identity.timeline,
    term,
    sequence: firstSequence,
    firstSequence,
    loss: cause,
    lossPauseMs: cause && lossPauseMsAfter(last, graceMs),
    first,
    end,
    snapshotWeight,
    token: firstToken(basis, wallMs),
    atMs,
    writtenAtMs: wallMs,
    isRestoring: true,
    acknowledged: last?.acknowledged,
    repairedAtMs: last?.repairedAtMs,
    replicaSeenAtMs: last?.replicaSeenAtMs,
    epochSinceMs: isNewEpoch ? wallMs : last?.epochSinceMs,
  };
}

/** A takeover after a loss does not wait for the guard, so its pause has to. */
export function lossPauseMsAfter(last: Head | undefined, graceMs: number): number {
  return Math.max(graceMs, 2 * (last?.guard?.ms ?? 0), last?.lossPauseMs ?? 0);
}

function firstToken(
  { head, identity, tokenFloor, loss, isFirstContact }: TakeoverBasis,
  wallMs: number,
): number {
  // Lost writes may have issued tokens at the highest rate ever since the last known head was written.
  const above = (token: number, writtenAtMs = wallMs) =>
    floorAfterLoss(token, Math.min(writtenAtMs, wallMs), wallMs);
  const floors = [head?.token ?? 0, tokenFloor, tokenFloorAt(wallMs)];
  // The lost writes may have continued from an operator's floor.
  if (loss) floors.push(above(Math.max(loss.progress.token, tokenFloor), loss.progress.writtenAtMs));
  // Another replica may have been promoted too, and its recovery has put the tokens ahead of the clock. It
  // can have the same timeline as this one, so nothing else shows that.
  if (head && isFirstContact && (identity.timeline ?? 1) > 1) {
    floors.push(above(head.token, head.writtenAtMs));
  }
  return Math.max(...floors);
}

/**
 * Returns the fields of a head that only PostgreSQL needs. The guard's time is half of the default grace
 * period, so that holders outlast a wait that long, with time to resume.
 */
export function stampOf(
  { settings, standbys, replicaSeenAtMs, lineage }: State,
  wallMs: number,
): Partial<Head> {
  if (!settings.hasReplicas) return {};
  const ms = settings.hasLosslessFailover ? 0 : Math.floor(settings.graceMs / 2);
  const isGuarded = ms > 0 && wallMs - (replicaSeenAtMs ?? -Infinity) < REPLICA_MEMORY_MS;
  const guard = isGuarded ? { ms, standbys } : undefined;
  const last = lineage.acknowledged;
  const acknowledged = last && { term: last.term, sequence: last.sequence, token: last.token };
  return { daemon: settings.daemon, guard, replicaSeenAtMs, acknowledged };
}
