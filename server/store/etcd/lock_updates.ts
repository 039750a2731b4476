/**
 * The commands that read or rewrite the keys of a held lock: `renew`, `set` and `verify`.
 *
 * @module
 */
import type { LockCommand, Renew, SetValue } from "../../lock/commands.ts";
import type { Expiry } from "../../lock/expiry.ts";
import { refuseValue, renewed } from "../../lock/responses.ts";
import { EtcdFault, get } from "./calls.ts";
import type { Cleanup } from "./cleanup.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import { currentValue, notHeld, refused } from "./describe.ts";
import { type BlockValue, type Layout, parseBlock, type RequestValue } from "./entries.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { Replies } from "./replies.ts";
import type { RequestTable } from "./request_table.ts";
import type { LocalRequest } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Transactions } from "./transactions.ts";

/** Owns the TTL and the open value of each held lock. */
export class LockUpdates {
  readonly #layout: Layout;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #expiry: Expiry<LocalRequest>;
  readonly #replies: Replies;
  readonly #requests: RequestTable;
  readonly #cleanup: Cleanup;
  readonly #conversions: Conversions;

  constructor(
    core: Core,
    parts: {
      expiry: Expiry<LocalRequest>;
      replies: Replies;
      requests: RequestTable;
      cleanup: Cleanup;
      conversions: Conversions;
    },
  ) {
    this.#layout = core.layout;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#expiry = parts.expiry;
    this.#replies = parts.replies;
    this.#requests = parts.requests;
    this.#cleanup = parts.cleanup;
    this.#conversions = parts.conversions;
  }

  renew(command: Renew): void {
    const { ttlMs } = command;
    this.#requests.withLock(command, "renew", async (lock, reply) => {
      const before = lock.ttlMs;
      if (ttlMs !== undefined) lock.ttlMs = ttlMs;
      this.#expiry.restart(lock, this.#time.now);
      const isHeld = await this.rewrite(lock, () => currentValue(lock, this.#time)).catch((error) => {
        if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
        // The stored expiry is only for display, so a full database need not fail the renewal. A longer TTL
        // must be stored, however, because a daemon that takes the session over enforces the stored TTL.
        if (lock.ttlMs <= before) return this.rewrite(lock, () => ({}));
        lock.ttlMs = before;
        if (lock.isHeld) this.#expiry.restart(lock, this.#time.now);
        throw error;
      });
      if (!isHeld || !lock.isHeld) return this.#replies.respond(reply, notHeld(command, reply.what));
      // The TTL counts from the response [P-43].
      const now = this.#time.now;
      this.#expiry.restart(lock, now);
      this.#replies.respond(reply, renewed(command, lock, { now, epochMs: this.#time.epochMs }));
    });
  }

  /** Stores a value for later holders. */
  setValue(command: SetValue): void {
    const { session, request, lock: id, value: text } = command;
    this.#requests.withLock(command, "set the value of", async (lock, reply) => {
      const refusal = refuseValue(lock, lock.mode);
      if (refusal) return this.#replies.respond(reply, refused(command, refusal.code, refusal.message));
      const block = { text, valid: true, open: lock.key };
      const isSet = await this.rewrite(lock, () => ({ block })).catch(async (error) => {
        // etcd reports an error for the write that exceeds its quota but still applies it, so read the value
        // back.
        if (!(error instanceof EtcdFault) || error.reason !== "no-space") throw error;
        const read = { when: [], then: [get(this.#layout.value(lock.place.name))], otherwise: [] };
        const outcome = await this.#sessions.execute(lock.session, () => read);
        const found = parseBlock(outcome?.results[0]?.entries[0]?.value ?? "");
        if (found?.open !== lock.key || found.text !== text) throw error;
        return lock.isHeld;
      });
      if (!isSet) return this.#replies.respond(reply, notHeld(command, reply.what));
      lock.openValue = text;
      this.#replies.respond(reply, { type: "value-set", session, request, lock: id });
    }, { completeDowngrade: (pending) => this.#conversions.send(pending) });
  }

  /** Checks with etcd whether a lock is held. */
  verify(command: LockCommand): void {
    const { session, request, lock: id } = command;
    this.#requests.withLock(command, "verify", async (lock, reply) => {
      const isHeld = await this.rewrite(lock, () => ({}));
      if (isHeld) {
        return this.#replies.respond(reply, {
          type: "verified",
          session,
          request,
          lock: id,
          token: lock.place.token,
        });
      }
      if (lock.isHeld) {
        this.#requests.lose(lock, "store");
        this.#cleanup.deleteKeys(lock);
      }
      const message = `Cannot verify lock ${id}: it is no longer held in etcd.`;
      this.#replies.respond(reply, refused(command, "NOT_HELD", message));
    });
  }

  /** Writes the given values if the lock is held. Resolves to whether it is held both locally and in etcd. */
  async rewrite(
    lock: LocalRequest,
    written: () => { readonly value?: RequestValue; readonly block?: BlockValue },
  ): Promise<boolean> {
    // Fence writes, because a delayed attempt could overwrite a newer value block, TTL or `isKept` mark.
    const fences = Object.keys(written()).length > 0;
    for (;;) {
      const { created } = lock.place;
      const outcome = await this.#sessions.execute(lock.session, (guard) => {
        return this.#transactions.rewrite(guard, lock, written());
      }, { fences });
      // The lock may have expired while the call was in flight.
      if (!outcome || outcome.succeeded) return outcome !== undefined && lock.isHeld;
      // A waiting conversion may have been granted, which moves the lock to another key.
      if (lock.conversion?.reply.isSent === false) await this.#sync.catchUp();
      this.#conversions.finishIfConverted(lock);
      if (lock.conversion?.reply.isSent) await this.#conversions.rollBack(lock.conversion);
      if (lock.place.created === created) return false;
    }
  }
}
