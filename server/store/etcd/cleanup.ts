/**
 * Deletes keys that no request needs any more: leftovers of ended requests, old loss notes, and timed-out
 * waits whose daemon has died.
 *
 * @module
 */
import { type LockRequest, requestOf, type Waiter } from "../../lock/request.ts";
import { isCompound } from "../../lock/slots.ts";
import { type BackgroundWork, batched, CallLimiter, SESSION_CALLS_MAX } from "./background.ts";
import { EtcdFault, get, type Outcome, remove, unchanged } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { type Layout, requestId } from "./entries.ts";
import type { Mirror } from "./mirror.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSession, LocalRequest } from "./requests.ts";
import { type EtcdSessions, RESPONSE_TIMEOUT_MS } from "./sessions.ts";
import { RESPONSE_SLACK_MS, type Timeouts } from "./timeouts.ts";
import type { Transactions } from "./transactions.ts";

/** Minimum loss notes retained per session, because a break reads its own note back. */
const NOTES_MIN = 10;
/** Maximum keys deleted per transaction. */
export const DELETES_MAX = 60;

/** The keys that one session has yet to delete. */
interface Leftovers {
  readonly staleKeys: Set<string>;
  /** Deletes `staleKeys` as soon as etcd is reachable. */
  readonly flush: () => Promise<void>;
  /** The keys of the session's loss notes, oldest first. */
  readonly notes: string[];
}

/** Owns each session's stale keys and loss notes. */
export class Cleanup {
  readonly #leftovers = new WeakMap<EtcdSession, Leftovers>();
  /** Keeps the cleanup after a dead daemon from filling the shared queue ahead of renewals. */
  readonly #overdueCalls = new CallLimiter(SESSION_CALLS_MAX);
  readonly #limits: Core["limits"];
  readonly #work: BackgroundWork;
  readonly #layout: Layout;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #requests: RequestTable;

  constructor(core: Core, parts: { requests: RequestTable }) {
    this.#limits = core.limits;
    this.#work = core.work;
    this.#layout = core.layout;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#requests = parts.requests;
  }

  /**
   * Deletes all keys that an ended request may have, as soon as etcd is reachable. `attempted` has the slots
   * that a failed transaction may have locked.
   */
  deleteKeys(request: LocalRequest, attempted: readonly string[] = []): void {
    this.deleteLater(request.session, this.keysOf(request, attempted));
  }

  /** Returns all keys that a request may have, except for slots that {@link releaseUnwanted} will find. */
  keysOf(
    { mode, key, paths, wanted, conversion, names: own }: LocalRequest,
    attempted: readonly string[] = [],
  ): string[] {
    const mirrored = this.#mirror.requests.get(key)?.places.map(({ resource }) => resource.name) ?? [];
    const names = wanted.slots === undefined ? wanted.names : [...own, ...mirrored, ...attempted];
    const keyOf = (section: "h" | "w", in_: typeof mode) => {
      return this.#layout.allKeysOf(section, { names, mode: in_, key, paths });
    };
    const converted = conversion ? [conversion.key, ...keyOf("h", conversion.mode)] : [];
    return [
      ...new Set([...keyOf("h", mode), ...keyOf("h", wanted.mode), ...keyOf("w", wanted.mode), ...converted]),
    ];
  }

  /** Deletes keys of a session in one transaction; resolves to undefined when the session has ended. */
  deleteNow(session: EtcdSession, keys: readonly string[]): Promise<Outcome | undefined> {
    const own = this.#layout.session(session.id);
    return this.#sessions.execute(session, ({ epoch }) => {
      return { when: [unchanged(own, epoch)], then: keys.map(remove), otherwise: [get(own)] };
    });
  }

  /** Deletes `keys` and the session's other stale keys in the background. */
  deleteLater(session: EtcdSession, keys: readonly string[]): void {
    const { staleKeys, flush } = this.#of(session);
    for (const key of keys) staleKeys.add(key);
    if (staleKeys.size > 0) void this.#requests.trackTask(session, flush());
  }

  #of(session: EtcdSession): Leftovers {
    return this.#leftovers.getOrInsertComputed(session, () => {
      const staleKeys = new Set<string>();
      // Send all batches concurrently. Each waits behind the session's other calls, which produce more stale
      // keys, so sequential deletes could fall behind.
      const flush = batched(async () => {
        const [all, deletes] = [[...staleKeys], [] as Promise<void>[]];
        while (all.length > 0) deletes.push(this.#deleteStale(session, all.splice(-DELETES_MAX)));
        await Promise.all(deletes);
      });
      return { staleKeys, flush, notes: [] };
    });
  }

  async #deleteStale(session: EtcdSession, keys: readonly string[]): Promise<void> {
    const { staleKeys } = this.#of(session);
    for (;;) {
      try {
        if (await this.deleteNow(session, keys)) keys.forEach((key) => staleKeys.delete(key));
        return;
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
        if (error.reason === "invalid" && keys.length > 1) break;
        await this.#work.pause(RESPONSE_SLACK_MS);
      }
    }
    // The batch exceeds this cluster's transaction limit, so split it.
    const half = Math.ceil(keys.length / 2);
    for (const part of [keys.slice(0, half), keys.slice(half)]) await this.#deleteStale(session, part);
  }

  /**
   * Releases a grant to a local request that has already ended. {@link deleteKeys} can miss such a grant,
   * because it cannot know which slots were chosen, and needs several transactions for many names.
   */
  releaseUnwanted({ session: { id }, id: request, wanted, state, places }: LockRequest): void {
    const session = this.#sessions.all.get(id);
    if (!session || state !== "held" || !isCompound(wanted)) return;
    const names = places.map(({ resource }) => resource.name);
    const keys = this.#layout.allKeysOf("h", { ...wanted, names, key: requestId(id, request, wanted.slots) });
    void this.#requests.trackTask(session, this.#deleteStale(session, keys));
  }

  /** Tracks a loss note that a session had when it was taken over. `id` is the lock's cluster-wide id. */
  restoreNote(session: EtcdSession, id: string): void {
    this.#of(session).notes.push(this.#layout.note(id));
  }

  /** Tracks a local session's new loss note, and deletes the oldest if there are too many. */
  addNote({ session: { id }, id: lock, wanted }: LockRequest): void {
    const session = this.#sessions.all.get(id);
    if (!session) return;
    const { notes } = this.#of(session);
    notes.push(this.#layout.note(requestId(id, lock, wanted.slots)));
    const notesMax = Math.max(NOTES_MIN, this.#limits.lossesPerSessionMax);
    if (notes.length > notesMax) this.deleteLater(session, notes.splice(0, 1));
  }

  /** Schedules the cleanup of a wait, in case its own daemon fails to withdraw it after the timeout. */
  watchWait(known: Waiter): void {
    const leftMs = this.#time.waitLeftMs(known, this.#mirror.waitOf(known));
    if (leftMs !== Infinity) this.#timeouts.set(known, this.#time.now + leftMs + RESPONSE_TIMEOUT_MS);
  }

  /** Handles the deadline set by {@link watchWait}. */
  onDue(known: Waiter): void {
    void this.#work.run(this.#overdueCalls.run(() => this.#deleteOverdue(known)));
  }

  /**
   * Deletes a timed-out wait that its daemon has not withdrawn, because it blocks others. Retries until it is
   * gone.
   */
  async #deleteOverdue(known: Waiter): Promise<void> {
    if (known.state !== "waiting" || this.#work.isClosed) return;
    const { id } = requestOf(known).session;
    const session = this.#mirror.sessions.get(id);
    const wait = this.#mirror.promotionOf(known);
    if (!session || !wait) return;
    const guard = { session: id, epoch: session.epoch, lease: session.lease };
    const request = { ...wait, names: wait.value.names, places: [] };
    const { converts, mode, created } = wait;
    try {
      await this.#sessions.transact(
        converts
          ? this.#transactions.withdrawConversion(guard, request, { key: converts.key, mode })
          : this.#transactions.withdraw(guard, request, created),
      );
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
    }
    if (known.state === "waiting") this.#timeouts.set(known, this.#time.now + RESPONSE_TIMEOUT_MS);
  }
}
