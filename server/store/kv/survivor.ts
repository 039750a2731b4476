/**
 * What a daemon keeps of its last term, and its own part of the proof that no other daemon has confirmed
 * anything since. See `docs/internals/design/postgres.md#the-proof`.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import { type DatabaseIdentity, hasIdentityChanged, isOtherCluster } from "./calls.ts";
import { DRIFT_FACTOR, graceSecondsFor } from "./guard.ts";
import type { JournalCopy } from "./journal_copy.ts";
import type { Guard, Head } from "./keys.ts";
import type { ConfirmedHead } from "./peer_report.ts";

/** The journal as of the last head whose output this daemon may have released. */
export interface Confirmed {
  readonly head: Head;
  readonly copy: JournalCopy;
}

/**
 * What a daemon knew when it first saw a later timeline: which standbys must answer for the proof to be
 * complete, or why no answer can complete it.
 */
export type Claim = { readonly standbys: readonly string[] } | { readonly obstacle: string };

/** Whether another daemon has begun a term that `confirmed` does not descend from. */
export function isOvertaken(confirmed: ConfirmedHead, head: Head | undefined): boolean {
  if (!head || head.daemon === confirmed.daemon) return false;
  return head.sequence >= confirmed.firstSequence || head.timeline! > confirmed.timeline!;
}

export class Survivor {
  readonly #clock: Clock;
  #confirmed: Confirmed | undefined;
  /** When the confirmed head, and the latest head, were first sent. */
  #confirmedAt = { ms: 0, wallMs: 0 };
  #sentAt = { ms: 0, wallMs: 0 };
  /** The guards of the confirmed head and of all that were sent after it. Undefined stands for none. */
  readonly #guards = new Set<Guard | undefined>();
  #sighting: { readonly identity: DatabaseIdentity; readonly claim: Claim } | undefined;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  get confirmed(): Confirmed | undefined {
    return this.#confirmed;
  }

  /** Call this before a head is first sent, including that of a takeover. */
  onSend(head: Head): void {
    this.#sentAt = { ms: this.#clock.now(), wallMs: this.#clock.wallMs() };
    if (this.#confirmed) this.#guards.add(guardOf(head));
  }

  /** Records that the last head sent was acknowledged, and that `copy` has all of its chunks. */
  onConfirmed(head: Head, copy: JournalCopy): void {
    copy.trim(head);
    this.#confirmed = { head, copy };
    this.#confirmedAt = this.#sentAt;
    this.#guards.clear();
    this.#guards.add(guardOf(head));
    this.#sighting = undefined;
  }

  /** Drops the copy once it is outdated, and notes the first sight of a later timeline. */
  onRead(identity: DatabaseIdentity, head: Head | undefined): void {
    const own = this.#confirmed?.head;
    if (!own) return;
    if (isOtherCluster(own, identity) || isOvertaken(own, head)) {
      this.#confirmed = this.#sighting = undefined;
      this.#guards.clear();
    } else if (!this.#sighting || hasIdentityChanged(this.#sighting.identity, identity)) {
      this.#sighting = identity.timeline! > own.timeline! ? { identity, claim: this.#judge() } : undefined;
    }
  }

  /** Returns the claim for a term in the database that was last read. */
  get claim(): Claim {
    if (!this.#confirmed) return { obstacle: "the last active server has stopped or restarted since" };
    return this.#sighting?.claim ?? { obstacle: "the database has lost commits without a promotion" };
  }

  /** Makes the next read the first sight, because the former primary still accepts writes. */
  forgetSighting(): void {
    this.#sighting = undefined;
  }

  /** Rules out a proof, because another daemon is known to have served. */
  distrust(): void {
    this.#guards.add(undefined);
    this.#sighting = undefined;
  }

  #judge(): Claim {
    const guards = [...this.#guards];
    if (!guards.every((guard) => guard !== undefined)) {
      return { obstacle: "no replica had been seen, or another server was free to take over" };
    }
    const guardMs = guards.reduce((shortestMs, { ms }) => Math.min(shortestMs, ms), Infinity);
    const { ms, wallMs } = this.#confirmedAt;
    // The monotonic clock stops while a virtual machine is suspended.
    const elapsedMs = Math.max(this.#clock.now() - ms, this.#clock.wallMs() - wallMs);
    if (elapsedMs < DRIFT_FACTOR * guardMs) {
      return { standbys: [...new Set(guards.flatMap(({ standbys }) => standbys))] };
    }
    const seconds = Math.ceil(elapsedMs / 1_000);
    return {
      obstacle: `it took ${seconds} s, which requires a --default-grace of ${
        graceSecondsFor(1_000 * seconds)
      } s`,
    };
  }
}

/** Any daemon replaces a released head at once. */
function guardOf({ guard, isReleased }: Head): Guard | undefined {
  return isReleased ? undefined : guard;
}
