/**
 * Grants waiters that are no longer blocked. A release promotes the next waiters in its own transaction.
 * Where it could not, each daemon promotes its own waiters.
 *
 * @module
 */
import { requestOf, waitEntriesOf, type Waiter } from "../../lock/request.ts";
import { withoutSlot } from "../../lock/slots.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { currentValue } from "./describe.ts";
import { splitId } from "./entries.ts";
import { grantable, type Mirror } from "./mirror.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSession, LocalRequest } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Guard, Promotion, Transactions } from "./transactions.ts";

/** Operations that a release may spend on promotions, out of etcd's limit of 128 per transaction. */
const PROMOTION_OPERATIONS_MAX = 50;
/**
 * Maximum concurrent promotions. Thousands of waiters can become grantable at once, and each promotion is
 * checked against all that were granted before it.
 */
const PROMOTIONS_MAX = 64;

/** Owns the promotions in progress. */
export class Promotions {
  #inFlight = 0;
  /** Each session's waits with a promotion in progress, by id and create revision. */
  readonly #promoting = new WeakMap<EtcdSession, Set<string>>();
  /** Names with grantable waits that were skipped because {@link PROMOTIONS_MAX} was reached. */
  readonly #unpromoted = new Set<string>();
  readonly #work: BackgroundWork;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #requests: RequestTable;

  constructor(core: Core, parts: { requests: RequestTable }) {
    this.#work = core.work;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#requests = parts.requests;
  }

  /** Returns the waiters that can be granted in the same transaction that releases `lock`. */
  after(lock: LocalRequest): Promotion[] {
    const known = this.#mirror.requests.get(lock.key);
    // The mirror is behind, so leave the promotions to the waiters' own daemons.
    if (known?.state !== "held") return [];
    const found = new Map<Waiter, Promotion>();
    let operations = 0;
    for (const { resource: own, mode } of known.wanted.slots ? [known.place] : known.places) {
      const resource = own.slot === 0 ? own : this.#mirror.resources.get(withoutSlot(own.name));
      if (!resource || (resource.waiting === 0 && resource.conversions.size === 0)) continue;
      // At least two holders remain in this mode, so nobody is unblocked, even if one of them is converting.
      if (resource.countOf(mode) > 2 && !known.conversion) continue;
      for (const waiter of grantable(resource, known)) {
        const promotion = found.has(waiter) || this.#requests.isWithdrawing(waiter)
          ? undefined
          : this.#mirror.promotionOf(waiter, known);
        // Skip expired waits. A partitioned daemon may already have reported the timeout to the client.
        if (!promotion || this.#time.waitLeftMs(waiter, this.#mirror.waitOf(waiter)) === 0) continue;
        operations += promotion.names.length + promotion.value.names.length + 1;
        if (operations > PROMOTION_OPERATIONS_MAX) return [...found.values()];
        found.set(waiter, promotion);
      }
    }
    return [...found.values()];
  }

  /** Promotes this daemon's unblocked waiters on a name, where no release transaction has done so. */
  promoteAt(name: string): void {
    const resource = this.#mirror.resources.get(name);
    if (!resource) return;
    for (const waiter of grantable(resource)) {
      const session = this.#sessions.all.get(requestOf(waiter).session.id);
      if (session?.stage !== "active" || this.#requests.isWithdrawing(waiter)) continue;
      if (this.#inFlight >= PROMOTIONS_MAX) return void this.#unpromoted.add(name);
      let promotion = this.#mirror.promotionOf(waiter);
      const mark = promotion && `${promotion.key} ${promotion.created}`;
      const promoting = this.#promoting.getOrInsertComputed(session, () => new Set());
      if (mark === undefined || promoting.has(mark)) continue;
      promoting.add(mark);
      const promote = async () => {
        for (let attempt = 0; promotion && session.stage === "active" && !this.#work.isClosed; attempt++) {
          const isDone = await this.#promote(promotion, session);
          this.#promoteSkipped();
          if (isDone) break;
          // Give the mirror time to receive the change that made the promotion fail.
          await this.#work.backoff(attempt);
          // An any-of request may now be grantable on a different name.
          const isFirst = waitEntriesOf(waiter).some(({ resource }) =>
            grantable(resource).some((one) => one === waiter)
          );
          promotion = isFirst ? this.#mirror.promotionOf(waiter) : undefined;
        }
        promoting.delete(mark);
      };
      void this.#work.run(promote());
    }
  }

  #promoteSkipped(): void {
    for (const name of this.#unpromoted) {
      if (this.#inFlight >= PROMOTIONS_MAX) return;
      this.#unpromoted.delete(name);
      this.promoteAt(name);
    }
  }

  /** Tries to grant a wait. Resolves to false if the promotion should be retried. */
  async #promote(promotion: Promotion, session: EtcdSession): Promise<boolean> {
    this.#inFlight++;
    try {
      const build = (guard: Guard) => {
        const { converts, key } = promotion;
        const lock = converts && session.requests.get(splitId(key).request);
        // Use the local lock value. With frequent renewals, the mirror's copy could be stale on every
        // attempt.
        const present = lock &&
          { ...currentValue(lock, this.#time), converts: { ...converts, modified: undefined } };
        return this.#transactions.promote(guard, { ...promotion, ...present }, this.#time.moment);
      };
      const outcome = await this.#sessions.execute(session, build);
      // Wait for the mirror, which would otherwise offer the same waiter for promotion again.
      if (outcome?.succeeded) await this.#sync.reached(outcome.revision);
      return outcome?.succeeded ?? true;
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      return false;
    } finally {
      this.#inFlight--;
    }
  }
}
