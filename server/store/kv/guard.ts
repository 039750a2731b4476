/**
 * The guard of a head: what the active daemon writes, and how long the other daemons then leave it in place.
 * See `docs/internals/design/postgres.md#the-guard`.
 *
 * @module
 */
import { hasIdentityChanged } from "./calls.ts";
import type { Guard, Head } from "./keys.ts";
import type { StoredHead } from "./terms.ts";

/** A replica that is being rebuilt or moved can still be promoted, or come back just before a promotion. */
export const REPLICA_MEMORY_MS = 86_400_000;

/** Returns the guard for a default grace period. Holders outlast a wait that long, with time to resume. */
export function guardMsOf(
  { defaultGraceMs, graceMsMax }: Record<"defaultGraceMs" | "graceMsMax", number>,
): number {
  return Math.floor(Math.min(defaultGraceMs, graceMsMax) / 2);
}

/** Allows for one daemon's clock being 1% slow while another's is 1% fast. */
export const DRIFT_FACTOR = 0.98;
/** A proof also has to cover the time since the last heartbeat, and the time to find the new primary. */
const PROOF_OVERHEAD_MS = 1_500;

/** Returns the longest failover that a guard is sure to cover, in whole seconds. */
export function failoverMsWithin({ ms }: Guard): number {
  return 1_000 * Math.max(0, Math.floor((DRIFT_FACTOR * ms - PROOF_OVERHEAD_MS) / 1_000));
}

/** Returns the default grace period whose guard is sure to cover a failover, in whole seconds. */
export function graceSecondsFor(failoverMs: number): number {
  return Math.ceil(2 * (failoverMs + PROOF_OVERHEAD_MS) / DRIFT_FACTOR / 1_000);
}

/** The fields that a daemon sets in each of its heads. */
export type Stamp = Pick<Head, "daemon" | "guard" | "replicaSeenAtMs">;

/** One daemon's use of guards. */
export class Guards {
  readonly #daemon: string;
  /** 0 if this daemon's heads are never guarded. */
  readonly #ms: number;
  #guard: Guard;
  #replicaSeenAtMs: number | undefined;
  /** The last head that was read, and when it first arrived. */
  #firstRead: { readonly id: string; readonly atMs: number } | undefined;

  constructor(daemon: string, ms: number) {
    this.#daemon = daemon;
    this.#ms = ms;
    this.#guard = { ms, standbys: [] };
  }

  stamp(wallMs: number): Stamp {
    const replicaSeenAtMs = this.#replicaSeenAtMs;
    const isGuarded = this.#ms > 0 && wallMs - (replicaSeenAtMs ?? -Infinity) < REPLICA_MEMORY_MS;
    return { daemon: this.#daemon, guard: isGuarded ? this.#guard : undefined, replicaSeenAtMs };
  }

  /** Lists these daemons in the next heads. Returns whether that is a change. */
  list(daemons: readonly string[]): boolean {
    const standbys = daemons.filter((daemon) => daemon !== this.#daemon);
    if (standbys.join() === this.#guard.standbys.join()) return false;
    this.#guard = { ms: this.#ms, standbys };
    return true;
  }

  onReplicaSeen(wallMs: number | undefined): void {
    if (wallMs !== undefined) {
      this.#replicaSeenAtMs = Math.max(this.#replicaSeenAtMs ?? 0, Math.floor(wallMs));
    }
  }

  onRead({ head: { term, sequence, replicaSeenAtMs }, identity }: StoredHead, nowMs: number): void {
    const id = `${identity.clusterId} ${identity.timeline} ${term} ${sequence}`;
    if (this.#firstRead?.id !== id) this.#firstRead = { id, atMs: nowMs };
    this.onReplicaSeen(replicaSeenAtMs);
  }

  /** Returns how much longer this daemon must leave the head that it has last read in place. */
  waitMs({ head, identity }: StoredHead, nowMs: number): number {
    const { guard, isReleased, daemon } = head;
    if (!guard || isReleased || hasIdentityChanged(head, identity)) return 0;
    if (daemon === this.#daemon || guard.standbys.includes(this.#daemon)) return 0;
    return Math.max(0, this.#firstRead!.atMs + guard.ms - nowMs);
  }
}
