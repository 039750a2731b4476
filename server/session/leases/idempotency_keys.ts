/**
 * Remembers which call has acquired a lease, also for a while after the lease has ended.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import { forEachInSlices } from "../../runtime/slices.ts";
import { getOrCreate } from "../../runtime/portable.ts";

/** How long an idempotency key is remembered after its lock is released or lost. */
export const RETENTION_MS = 600_000;

/** The state of one idempotency key. */
export interface IdempotencyRecord<T> {
  /** The fingerprint of the only request that the key is valid for. */
  readonly fingerprint: string;
  /** The lock, or undefined once it is released or lost. */
  readonly active: T | undefined;
  /** Instead of `active`, the id of another call's lock that this call has returned. It may have ended. */
  readonly joined?: string | undefined;
}

/** An idempotency key in the journal: with the id of its lock, or once that has ended, with its account. */
export type SavedKey = { readonly fingerprint: string; readonly lock: string } | EndedKey;

interface EndedKey extends Pick<IdempotencyRecord<never>, "fingerprint" | "joined"> {
  readonly account: string;
}

/**
 * Tracks idempotency keys, so that a retry gets the original lock and never a second one. Pure.
 *
 * ```text
 *   begin ──▶ ACTIVE ──▶ ENDED ──▶ forgotten      [end; then expiry or eviction]
 *                └──▶ forgotten                   [forget: never granted, so the key can be reused]
 *   join ─────────────────▶ ENDED
 * ```
 *
 * - ACTIVE: the lock is held or pending. The limit on locks bounds these keys.
 * - ENDED: the lock was released or lost, or belongs to another call, so a late retry must not acquire a new
 *   one. Kept oldest first.
 *
 * Source: draft-ietf-httpapi-idempotency-key-header.
 */
export class IdempotencyKeys<T extends { readonly id: string }> {
  readonly #saved: Map<string, SavedKey>;
  readonly #endedMax: number;
  readonly #active = new Map<string, IdempotencyRecord<T>>();
  readonly #ended = new Map<string, {
    readonly replay: IdempotencyRecord<T>;
    readonly untilMs: number;
    readonly account: string;
  }>();
  /** The ended keys of each account, oldest first. */
  readonly #endedOf = new Map<string, string[]>();
  /**
   * No ended key expires before this time. Finding the first entry of a `Map` is slow after many deletions,
   * so it must not happen on every request.
   */
  #purgeAtMs = Infinity;

  /** All changes are mirrored in `saved`. */
  constructor(
    { endedMax, saved = new Map() }: { readonly endedMax: number; readonly saved?: Map<string, SavedKey> },
  ) {
    this.#endedMax = endedMax;
    this.#saved = saved;
  }

  /** Loads the saved keys. `findLock` returns undefined for a request that was still waiting. */
  restore(
    now: number,
    findLock: (key: string, id: string) => T | undefined,
    pause: () => Promise<void>,
  ): Promise<void> {
    return forEachInSlices(this.#saved, ([key, saved]) => {
      const { fingerprint } = saved;
      const active = "lock" in saved ? findLock(key, saved.lock) : undefined;
      if (active) this.#active.set(key, { fingerprint, active });
      else if ("account" in saved) this.#addEnded(key, saved, now);
      else this.#saved.delete(key);
    }, pause);
  }

  /** The number of known keys. */
  get size(): number {
    return this.#active.size + this.#ended.size;
  }

  find(key: string, now: number): IdempotencyRecord<T> | undefined {
    this.#purge(now);
    return this.#active.get(key) ?? this.#ended.get(key)?.replay;
  }

  /** Registers a new key. */
  begin(key: string, fingerprint: string, active: T): void {
    assert(!this.#active.has(key) && !this.#ended.has(key), "the idempotency key is unused");
    this.#active.set(key, { fingerprint, active });
    this.#saved.set(key, { fingerprint, lock: active.id });
  }

  /** Removes a key whose request was never granted. */
  forget(key: string): void {
    if (!this.#active.has(key)) return;
    this.#active.delete(key);
    this.#saved.delete(key);
  }

  /** Marks a key as ended. */
  end(key: string, { account, now }: { readonly account: string; readonly now: number }): void {
    const replay = this.#active.get(key);
    if (!replay) return;
    this.#active.delete(key);
    this.#retain(key, { fingerprint: replay.fingerprint, account }, now);
  }

  /** Registers the key of a call that has returned another call's lock. A known key stays as it is. */
  join(key: string, saved: EndedKey & { readonly joined: string }, now: number): void {
    if (!this.find(key, now)) this.#retain(key, saved, now);
  }

  /** Adds an ENDED key. Over the limit, evicts the oldest key of the account that has the most. */
  #retain(key: string, saved: EndedKey, now: number): void {
    this.#saved.set(key, saved);
    this.#addEnded(key, saved, now);
    this.#purge(now);
    if (this.#ended.size <= this.#endedMax) return;
    const untilMs = ([oldest]: readonly string[]) => this.#ended.get(oldest!)!.untilMs;
    const largest = [...this.#endedOf.values()].reduce((best, keys) => {
      const isTie = keys.length === best.length;
      return (isTie ? untilMs(keys) < untilMs(best) : keys.length > best.length) ? keys : best;
    });
    this.#drop(largest[0]!);
  }

  #addEnded(
    key: string,
    { fingerprint, account, joined }: EndedKey,
    now: number,
  ): void {
    this.#ended.set(key, {
      replay: { fingerprint, active: undefined, ...joined && { joined } },
      untilMs: now + RETENTION_MS,
      account,
    });
    getOrCreate(this.#endedOf, account, () => []).push(key);
    this.#purgeAtMs = Math.min(this.#purgeAtMs, now + RETENTION_MS);
  }

  #purge(now: number): void {
    if (now < this.#purgeAtMs) return;
    for (const [key, { untilMs }] of this.#ended) {
      this.#purgeAtMs = untilMs;
      if (untilMs > now) return;
      this.#drop(key);
    }
    this.#purgeAtMs = Infinity;
  }

  /** Forgets the oldest ended key of an account. */
  #drop(key: string): void {
    const { account } = this.#ended.get(key)!;
    const keys = this.#endedOf.get(account)!;
    const oldest = keys.shift();
    assert(oldest === key, "the keys of an account are forgotten in order");
    if (keys.length === 0) this.#endedOf.delete(account);
    this.#ended.delete(key);
    this.#saved.delete(key);
  }
}
