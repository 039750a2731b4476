/**
 * Decides whether a failover keeps the locks.
 *
 * A daemon responds to clients only once a head of its own is acknowledged, and a former primary acknowledges
 * nothing after the promotion. So the survivor's journal is complete, unless another daemon has replaced one
 * of its heads in the commits that the replica lacks. The heads in question are the last acknowledged one,
 * and all that the survivor has sent since.
 *
 * A head's _guard_ limits who can do that unnoticed. It lists the standbys, which may take over at once. Any
 * other daemon first waits for the guard's time ({@link guardWaitMs}). **There is a proof if all of this
 * holds:**
 *
 * 1. The survivor has seen no later head of another daemon ({@link afterRead}).
 * 2. All of the heads are guarded, and none is released, so no daemon was free to take over
 *    ({@link guardOf}).
 * 3. The survivor has seen the new timeline before the shortest guard had passed, so no unlisted daemon can
 *    have taken over ({@link judge}).
 * 4. Every listed standby reports that it has not taken over, and no longer can ({@link prove}). A takeover
 *    counts from when it is sent, unless the database has certainly refused it.
 *
 * `repair`, and a takeover after a loss, do not wait for the guard. Their recovery pauses grants for longer,
 * so a proof must also be complete before such a pause can have ended.
 *
 * @module
 */
import { UNKNOWN_GRACE_MS } from "../../recovery.ts";
import { type DatabaseIdentity, hasIdentityChanged, isEarlierTimeline, isOtherCluster } from "../identity.ts";
import type { JournalCopy } from "../journal_copy.ts";
import type { Guard, Head } from "../keys.ts";
import { type ConfirmedHead, type Peers, reportFrom } from "./peers.ts";

/** Allows for one daemon's clock being 1% slow while another's is 1% fast. */
const DRIFT_FACTOR = 0.98;
/** A proof also has to cover the time since the last heartbeat, and the time to find the new primary. */
const PROOF_OVERHEAD_MS = 1_500;

/** An instant on this daemon's monotonic clock and on its wall clock. */
export interface Now {
  readonly ms: number;
  readonly wallMs: number;
}

export interface Survivor {
  /** The last acknowledged head, and when it was first sent. */
  readonly head: Head;
  readonly sentAt: Now;
  /** Undefined while its term is reading the journal. Such a survivor needs a database that has its head. */
  readonly copy: JournalCopy | undefined;
  /** Combines the guards of that head and all later ones. Undefined if any of them has none. */
  readonly guard: Guard | undefined;
  /** The first sight of a later timeline, and what conditions 2 and 3 said then. */
  readonly sighting?: { readonly identity: DatabaseIdentity; readonly claim: Claim } | undefined;
}

/** The guard whose standbys must answer, or why no answer can complete a proof. */
export type Claim = Guard | { readonly obstacle: string };

export type Verdict = { readonly proven: true } | { readonly proven: false; readonly obstacle: string };

/** Returns how much longer `daemon` must leave a head in place, `sinceMs` after it has first read it. */
export function guardWaitMs(daemon: string, head: Head, identity: DatabaseIdentity, sinceMs: number): number {
  const guard = guardOf(head);
  if (!guard || hasIdentityChanged(head, identity)) return 0;
  if (head.daemon === daemon || guard.standbys.includes(daemon)) return 0;
  return Math.max(0, guard.ms - sinceMs);
}

/** Any daemon replaces a released head at once. */
function guardOf({ guard, isReleased }: Head): Guard | undefined {
  return isReleased ? undefined : guard;
}

export function survivorOf(head: Head, sentAt: Now, copy: JournalCopy | undefined): Survivor {
  return { head, sentAt, copy, guard: guardOf(head) };
}

/** Adds a head that may have been written, even if no response says so. */
export function afterSend(survivor: Survivor, head: Head): Survivor {
  const [earlier, later] = [survivor.guard, guardOf(head)];
  if (!earlier || !later) return { ...survivor, guard: undefined };
  const standbys = [...new Set([...earlier.standbys, ...later.standbys])];
  return { ...survivor, guard: { ms: Math.min(earlier.ms, later.ms), standbys } };
}

/** Rules out a proof, because another daemon may have served where the conditions cannot show it. */
export function distrust(survivor: Survivor | undefined): Survivor | undefined {
  return survivor && { ...survivor, guard: undefined, sighting: undefined };
}

/** Returns undefined once the copy is outdated. Otherwise notes the first sight of a later timeline. */
export function afterRead(
  survivor: Survivor,
  identity: DatabaseIdentity,
  head: Head | undefined,
  now: Now,
): Survivor | undefined {
  if (isOtherCluster(survivor.head, identity) || isOvertaken(survivor.head, head)) return undefined;
  const hasOwnHead = head && head.daemon === survivor.head.daemon && head.sequence >= survivor.head.sequence;
  if (!survivor.copy && !hasOwnHead) return undefined;
  if (survivor.sighting && !hasIdentityChanged(survivor.sighting.identity, identity)) return survivor;
  const isPromoted = isEarlierTimeline(survivor.head, identity);
  return { ...survivor, sighting: isPromoted ? { identity, claim: judge(survivor, now) } : undefined };
}

/** Whether `head` is another daemon's, and is not from before the term of `confirmed` began. */
export function isOvertaken(confirmed: ConfirmedHead, head: Head | undefined): boolean {
  if (!head || head.daemon === confirmed.daemon) return false;
  return head.sequence >= confirmed.firstSequence || isEarlierTimeline(confirmed, head);
}

/** The monotonic clock stops while a virtual machine is suspended. */
function elapsedMs({ sentAt }: Survivor, now: Now): number {
  return Math.max(now.ms - sentAt.ms, now.wallMs - sentAt.wallMs);
}

function judge(survivor: Survivor, now: Now): Claim {
  const { guard } = survivor;
  if (!guard) return { obstacle: "no replica had been seen, or another server was free to take over" };
  if (elapsedMs(survivor, now) < DRIFT_FACTOR * guard.ms) return guard;
  const seconds = Math.ceil(elapsedMs(survivor, now) / 1_000);
  const graceSeconds = Math.ceil(2 * (seconds + PROOF_OVERHEAD_MS / 1_000) / DRIFT_FACTOR);
  return { obstacle: `it took ${seconds} s, which requires a --default-grace of ${graceSeconds} s` };
}

/** Returns what conditions 1 to 3 say about the database that was last read. */
export function claimOf(survivor: Survivor | undefined): Claim {
  if (!survivor) return { obstacle: "the last active server has stopped or restarted since" };
  return survivor.sighting?.claim ?? { obstacle: "the database has lost commits without a promotion" };
}

/** Returns the verdict for a term on `timeline`, or "unanswered" while a listed standby has not answered. */
export function prove(
  survivor: Survivor | undefined,
  peers: Peers,
  timeline: number,
  now: Now,
): Verdict | "unanswered" {
  const claim = claimOf(survivor);
  if ("obstacle" in claim) return { proven: false, obstacle: claim.obstacle };
  // Another daemon may have begun a recovery since the sighting, on a replica that got the same timeline.
  const pauseMs = Math.max(UNKNOWN_GRACE_MS, 2 * claim.ms);
  if (elapsedMs(survivor!, now) >= DRIFT_FACTOR * pauseMs) {
    return { proven: false, obstacle: "the takeover has taken too long" };
  }
  // A standby could still take over on the former primary, until it has left or knows of the new timeline.
  const answers = claim.standbys.flatMap((standby) => reportFrom(peers, standby)?.report ?? [])
    .filter(({ hasLeft, epoch }) => hasLeft || (epoch?.timeline ?? 0) >= timeline);
  const rival = answers.find(({ triedSequence }) => triedSequence >= survivor!.head.sequence);
  if (rival) return { proven: false, obstacle: `the standby ${rival.name} has tried to take over meanwhile` };
  return answers.length === claim.standbys.length ? { proven: true } : "unanswered";
}

/** Returns the longest failover that a guard is sure to cover, in whole seconds. */
export function failoverMsWithin({ ms }: Guard): number {
  return 1_000 * Math.max(0, Math.floor((DRIFT_FACTOR * ms - PROOF_OVERHEAD_MS) / 1_000));
}
