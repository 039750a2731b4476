/**
 * Takes a held lock to its end, after a release or an expiry.
 *
 * @module
 */
import type { LossReason } from "../../../client/protocol/messages.ts";
import type { Release, ReleaseAllOptions, SessionId } from "../../lock/commands.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault } from "./calls.ts";
import { type Cleanup, DELETES_MAX } from "./cleanup.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { currentValue } from "./describe.ts";
import type { Layout, LossNote } from "./entries.ts";
import type { LockUpdates } from "./lock_updates.ts";
import type { Promotions } from "./promotions.ts";
import type { Replies } from "./replies.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSession, LocalRequest } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Transactions } from "./transactions.ts";

/** Maximum concurrent transactions per `releaseAll`. Each occupies etcd for milliseconds. */
const RELEASES_MAX = 4;

/** Owns the locks that are being released or kept, and each `releaseAll` in progress. */
export class Releases {
  /** The locks that a `releaseAll` has included. */
  readonly #inReleaseAll = new WeakSet<LocalRequest>();
  /** Resolves when each `releaseAll` of the session so far has released its locks. */
  readonly #releasingAll = new WeakMap<EtcdSession, Promise<void>>();
  readonly #work: BackgroundWork;
  readonly #layout: Layout;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #time: ClusterTime;
  readonly #replies: Replies;
  readonly #requests: RequestTable;
  readonly #cleanup: Cleanup;
  readonly #promotions: Promotions;
  readonly #updates: LockUpdates;

  constructor(
    core: Core,
    parts: {
      replies: Replies;
      requests: RequestTable;
      cleanup: Cleanup;
      promotions: Promotions;
      updates: LockUpdates;
    },
  ) {
    this.#work = core.work;
    this.#layout = core.layout;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#time = core.time;
    this.#replies = parts.replies;
    this.#requests = parts.requests;
    this.#cleanup = parts.cleanup;
    this.#promotions = parts.promotions;
    this.#updates = parts.updates;
  }

  /** Releases a lock, and responds once etcd has confirmed the release. */
  release(command: Release): void {
    const { session, request, lock: id, hasDied, isKept = false } = command;
    const known = this.#requests.find(session, id);
    if (known) markReleaseQueued(known);
    this.#requests.withLock(command, "release", async (lock, reply) => {
      // Leave a dead writer's value block open, so that the next holder sees it as invalid.
      if (hasDied) lock.openValue = undefined;
      await (isKept ? this.#keep(lock) : this.#releaseLock(lock));
      this.#replies.respondReleased(reply, { type: "released", session, request, lock: id });
    }, { isOrdered: true, runsAfterTimeout: true });
  }

  /**
   * Releases a lock whose acquire was cancelled, unless it is kept. Resolves to whether it was still held.
   */
  async cancel(lock: LocalRequest): Promise<boolean> {
    markReleaseQueued(lock);
    let wasHeld = false;
    await this.#requests.queue(lock, async () => {
      wasHeld = lock.isHeld;
      if (wasHeld && !lock.isKept) await this.#releaseLock(lock);
    }, { isOrdered: true });
    return wasHeld;
  }

  /** Marks a lock as kept for its minimum hold, and closes its value block. */
  async #keep(lock: LocalRequest): Promise<void> {
    if (!lock.isKept) lock.enter({ is: "kept" });
    const { openValue: text } = lock;
    const closed = text === undefined ? {} : { block: { text, valid: true } };
    await this.#updates.rewrite(lock, () => ({ ...currentValue(lock, this.#time), ...closed })).catch(
      (error) => {
        // Tolerate a full database: only a daemon that takes the session over needs the `isKept` mark.
        if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
      },
    );
  }

  /** Releases the locks with ids below `request`, so that a retry cannot release locks acquired later. */
  releaseAll(
    session: SessionId,
    request: number,
    { isRetained, released: kept = 0, hasDied = false }: ReleaseAllOptions = {},
  ): void {
    const reply = this.#replies.track({ session, request }, "release all locks");
    const holder = this.#sessions.all.get(session);
    const held: LocalRequest[] = [];
    // A client can pipeline thousands of these commands, so retain no memory for locks that are skipped. For
    // the same reason, no closure here may capture the predicate, which would then live as long as `release`.
    let [earlier, noted]: (Promise<unknown> | undefined)[] = [];
    for (const lock of holder?.requests.values() ?? []) {
      if (!lock.isHeld || (!hasDied && lock.id >= request)) continue;
      if (this.#inReleaseAll.has(lock)) earlier = this.#releasingAll.get(lock.session);
      // Wait for pending minimum-hold writes.
      else if (isRetained?.(lock.id)) noted = lock.session.pending;
      else held.push(lock);
    }
    const release = async () => {
      const groups: Promise<number>[] = [];
      for (const locks of this.#grouped(held)) {
        groups.push(this.#releaseBatch(locks, { last: groups.at(-RELEASES_MAX), hasDied }));
      }
      const released = await Promise.all(groups);
      await Promise.all([noted, earlier]);
      const count = released.reduce((sum, each) => sum + each, kept);
      const ended = held.map(({ id }) => id);
      this.#replies.respondReleased(reply, { type: "released-all", session, request, locks: count, ended });
    };
    const released = this.#work.run(release());
    this.#replies.countUntil(reply, released);
    if (!holder || held.length === 0) return;
    for (const lock of held) {
      markReleaseQueued(lock);
      this.#inReleaseAll.add(lock);
    }
    this.#releasingAll.set(holder, this.#releasingAll.get(holder)?.then(() => released) ?? released);
  }

  /** Divides locks into groups whose keys one transaction can delete. */
  #grouped(locks: readonly LocalRequest[]): LocalRequest[][] {
    const groups: LocalRequest[][] = [];
    let keys = Infinity;
    for (const lock of locks) {
      const { length } = this.#layout.allKeysOf("h", lock);
      keys += length;
      if (keys > DELETES_MAX) {
        groups.push([]);
        keys = length;
      }
      groups.at(-1)?.push(lock);
    }
    return groups;
  }

  /**
   * Releases a group of one session's locks, after `last` and all earlier commands on those locks. Locks with
   * no waiter to promote and nothing to write share one transaction. Resolves to the number that were still
   * held.
   */
  async #releaseBatch(
    locks: readonly LocalRequest[],
    { last, hasDied }: { readonly last: Promise<unknown> | undefined; readonly hasDied: boolean },
  ): Promise<number> {
    const earlier = Promise.all([last, ...locks.map(({ pending }) => pending)]);
    let count = 0;
    const free = async () => {
      await earlier;
      const held = locks.filter(({ isHeld }) => isHeld);
      count = held.length;
      if (hasDied) { for (const lock of held) lock.openValue = undefined; }
      const plain = held.filter((lock) => {
        return !lock.conversion && lock.openValue === undefined && this.#promotions.after(lock).length === 0;
      });
      for (const lock of plain) lock.enter({ is: "releasing" });
      const [first] = plain;
      try {
        const keys = plain.flatMap((lock) => this.#layout.allKeysOf("h", lock));
        if (first) await this.#cleanup.deleteNow(first.session, keys);
        for (const lock of plain) this.#requests.end(lock);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
      }
      await Promise.all(held.map((lock) => lock.isHeld ? this.#releaseLock(lock) : undefined));
    };
    const freed = free();
    await Promise.all(locks.map((lock) => this.#requests.queue(lock, () => freed, { isOrdered: true })));
    return count;
  }

  async #releaseLock(lock: LocalRequest): Promise<void> {
    if (!lock.isLeaving) lock.enter({ is: "releasing" });
    await this.#deleteLock(lock);
    this.#requests.end(lock);
  }

  /** Expires a lock. The holder is notified immediately; the names become free once etcd deletes the keys. */
  expire(lock: LocalRequest, reason: LossReason): void {
    const { name, token } = lock.place;
    this.#requests.lose(lock, reason);
    void this.#requests.queue(lock, () => this.#deleteLock(lock, { reason, name, token }), {
      isOrdered: true,
    });
  }

  /**
   * Deletes a lock's keys and its waiting conversion, and promotes the waiters that this unblocks. `note`
   * records the reason if the holder did not release the lock.
   */
  async #deleteLock(lock: LocalRequest, note?: LossNote): Promise<void> {
    const { openValue, place, conversion, session } = lock;
    const block = openValue === undefined || note ? undefined : { text: openValue, valid: true };
    for (let attempt = 0, isFull = false;; attempt++) {
      // Remember the mode that was sent, because a conversion can change `lock.mode` during the call.
      let { mode } = lock;
      try {
        const outcome = await this.#sessions.execute(session, (guard) => {
          mode = lock.mode;
          return this.#transactions.release(guard, lock, {
            // A full database refuses puts, but not the deletes that free a lock.
            ...isFull
              ? { promotions: [], block: undefined, note: undefined }
              : { promotions: this.#promotions.after(lock), block, note },
            conversion,
            moment: this.#time.moment,
          });
        });
        const releaseOnly = outcome?.results[1]?.branch;
        if (!outcome || outcome.succeeded || releaseOnly?.succeeded) return;
        const converted = releaseOnly?.results[0]?.entries[0];
        // Unless a conversion moved the lock to another key, someone else has already deleted it.
        if (!conversion || !converted || mode === conversion.mode) return;
        lock.mode = conversion.mode;
        place.created = converted.created;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        isFull = true;
        if (attempt > 0) await this.#work.backoff(attempt);
      }
    }
  }
}

/** Records that the client has given a lock up, so that a resume or a retry no longer reports it as held. */
function markReleaseQueued(lock: LocalRequest): void {
  if (lock.state.is === "held") lock.enter({ is: "release-queued" });
}
