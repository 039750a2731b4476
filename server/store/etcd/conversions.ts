/**
 * Converts held locks to other modes. While etcd's decision is unknown, the client sees the weaker of the
 * two modes, and etcd is updated to match afterwards.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import type { Convert, Effect, Refused } from "../../lock/commands.ts";
import { covers } from "../../lock/mode.ts";
import { Conversion } from "../../lock/request.ts";
import { refuseConversion } from "../../lock/responses.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault, type Outcome } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { lockValue, notHeld, refusalFrom, refused, unavailable } from "./describe.ts";
import { type Layout, parseBlock, parseConversion } from "./entries.ts";
import { mayHaveLiveWriter, type Mirror } from "./mirror.ts";
import { MIRROR_WAIT_MS, type MirrorSync } from "./mirror_sync.ts";
import type { Replies } from "./replies.ts";
import type { RequestTable } from "./request_table.ts";
import { LocalConversion, type LocalRequest, type Reply } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";
import { RESPONSE_SLACK_MS, type Timeouts } from "./timeouts.ts";
import type { Transactions } from "./transactions.ts";

/** Owns every {@link LocalConversion}, and the mode of each held lock. */
export class Conversions {
  /** Makes conversion keys unique within a session's epoch. */
  #count = 0;
  readonly #work: BackgroundWork;
  readonly #layout: Layout;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;
  readonly #replies: Replies;
  readonly #requests: RequestTable;

  constructor(core: Core, parts: { replies: Replies; requests: RequestTable }) {
    this.#work = core.work;
    this.#layout = core.layout;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
    this.#replies = parts.replies;
    this.#requests = parts.requests;
  }

  /** Converts a lock to another mode, waiting if necessary. The lock keeps its old mode in the meantime. */
  convert(command: Convert): void {
    const { request, lock: id, mode, waitMs } = command;
    const waitEndsMs = this.#time.now + waitMs;
    const refusalFor = (lock: LocalRequest) => {
      const { session } = lock;
      const isUsed = session.requests.has(request) || session.converting.has(request);
      return refuseConversion(lock, command, { isUsed });
    };
    const known = this.#requests.find(command.session, id);
    const isDone = known?.isHeld && !known.isLeaving && known.mode === mode &&
      !this.#replies.hasCommandOn(known);
    if (isDone && !refusalFor(known)) {
      // This may be a retry after a lost response. Respond synchronously, so that a following cancel cannot
      // report the completed conversion as cancelled.
      return this.#respondConverted(known, this.#replies.track(command, `convert lock ${id}`));
    }
    this.#requests.withLock(command, "convert", async (lock, reply) => {
      const { session, conversion } = lock;
      // A retry of the conversion in progress shares the original's response.
      if (conversion?.request === request && conversion.mode === mode) return this.#replies.finish(reply);
      const refusal = refusalFor(lock);
      if (refusal) return this.#replies.respond(reply, refused(command, refusal.code, refusal.message));
      if (lock.mode === mode) return this.#respondConverted(lock, reply);
      const key = this.#layout.request(
        "c",
        lock.place.name,
        mode,
        `${lock.key}.${session.epoch}.${++this.#count}`,
      );
      await this.#run(
        this.#attach(new LocalConversion(lock, reply, { mode, waitMs, waitEndsMs, key }), reply.dueMs),
      );
    }, { isOrdered: true, waitMs, isConvert: true, completeDowngrade: (pending) => this.send(pending) });
  }

  /** Restores a waiting conversion of a lock that was taken over from another daemon. */
  restore(lock: LocalRequest, known: Conversion): void {
    const { id: request, mode } = known;
    const entry = this.#mirror.waitOf(known);
    const value = parseConversion(entry?.value);
    if (!entry || !value) return;
    // The session is not registered yet, so pass it explicitly.
    const { id, session } = lock;
    const reply = this.#replies.track({ session: session.id, request }, `convert lock ${id} to ${mode}`, {
      caller: session,
      lock: id,
      isConvert: true,
    });
    const waitMs = Math.max(0, (value.waitMs ?? Infinity) - this.#time.ageMs(value, known));
    const waitEndsMs = this.#time.now + waitMs;
    const conversion = new LocalConversion(lock, reply, { mode, waitMs, waitEndsMs, key: entry.key });
    conversion.state = { is: "queued" };
    this.#attach(conversion, waitEndsMs);
  }

  #attach(conversion: LocalConversion, dueMs: number): LocalConversion {
    const { lock, reply } = conversion;
    assert(lock.isHeld && !lock.conversion, "a conversion begins on a held lock that has no other");
    this.#replies.handOver(reply);
    this.#timeouts.set(conversion, dueMs);
    return lock.conversion = conversion;
  }

  /** Sends a new conversion, and rolls it back if etcd rejects it or responds too late. */
  async #run(conversion: LocalConversion): Promise<void> {
    const { lock, mode, reply } = conversion;
    try {
      await this.send(conversion);
      if (reply.isSent) await this.rollBack(conversion);
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      // An earlier attempt may have been applied, or may be later. Report the downgrade as successful, so
      // that the client stops relying on the stronger mode.
      if (error.ambiguous && covers(lock.mode, mode)) this.#respondConverted(lock, reply, mode);
      await this.rollBack(conversion, unavailable(reply, reply.what, error));
    }
  }

  /** Sends a conversion's transaction, and handles the outcome. Must run as a task of the lock. */
  async send(conversion: LocalConversion): Promise<void> {
    const { lock, mode, request, waitMs, waitEndsMs, key, reply } = conversion;
    const { session, openValue, place } = lock;
    const isDowngrade = covers(lock.mode, mode);
    const limit = waitMs === 0
      ? undefined
      : this.#requests.refuseWait(session, { names: [], count: 1, request });
    const isTry = waitMs === 0 || limit !== undefined || isDowngrade;
    // Neither PR nor CW is weaker than the other, so no response is safe while a delayed attempt could still
    // be applied.
    const waitsForSpace = !isDowngrade && !covers(mode, lock.mode);
    const outcome = await this.#sessions.execute(session, (guard, isRetry) => {
      // The task that ended the lock has also handled the conversion.
      if (isRetry && lock.isEnded) return undefined;
      if (reply.isSent && !isDowngrade) return undefined;
      const now = this.#time.now;
      return this.#transactions.convert(guard, lock, {
        key,
        mode,
        isDowngrade,
        mayOvertake: !mayDeadlock(lock, isTry ? 0 : waitMs),
        value: lockValue(lock, this.#time, isDowngrade ? place.token : undefined),
        // Close the value block if the new mode does not allow writing.
        block: openValue !== undefined && !covers(mode, "PW") ? { text: openValue, valid: true } : undefined,
        waiting: isTry ? undefined : {
          from: lock.mode,
          lock: lock.id,
          request,
          ...this.#time.momentAt(now),
          waitMs: waitMs === Infinity ? undefined : Math.max(0, waitEndsMs - now),
        },
      });
    }, { fences: true, waitsForSpace });
    const block = outcome && !isDowngrade ? await this.#blockFor(conversion, outcome) : undefined;
    // If an upgrade was refused during the call, the caller rolls it back.
    if (!outcome || (reply.isSent && !isDowngrade)) return;
    const { succeeded, results, revision } = outcome;
    const [, old, next, queued] = succeeded ? [] : results;
    const created = succeeded ? revision : next?.entries[0]?.created;
    if (created !== undefined) return this.#finish(conversion, created, { isDowngrade, block });
    if (!old?.entries[0]) return this.refuse(conversion, notHeld(reply, reply.what));
    if (!queued?.branch?.succeeded) {
      const busy = () => this.#blocked(conversion, "BUSY");
      return this.refuse(conversion, limit ? refused(reply, limit.code, limit.message) : busy());
    }
    const { state } = conversion;
    conversion.state = state.is === "withdrawing" ? { ...state, progress: "queued" } : { is: "queued" };
    if (!lock.isHeld) return;
    if (!conversion.isLeaving) this.#timeouts.set(conversion, waitEndsMs);
    if (this.#mirror.revision >= revision) this.finishIfConverted(lock);
  }

  /** Completes a waiting conversion if the mirror shows the lock in the new mode. */
  finishIfConverted({ conversion, key, isHeld, place: own }: LocalRequest): void {
    const place = this.#mirror.requests.get(key)?.place;
    if (conversion?.progress !== "queued" || conversion.reply.isSent) return;
    if (!isHeld || place?.mode !== conversion.mode) return;
    const created = this.#mirror.known("h", place)?.created ?? place.token;
    // An older revision means that the mirror is behind, and shows an earlier period in the same mode.
    if (created > own.created) this.#finish(conversion, created);
  }

  /**
   * Resolves to the value block from etcd's response, or to undefined if the mirror's copy should be used.
   */
  async #blockFor(conversion: LocalConversion, { results, revision }: Outcome): Promise<string | undefined> {
    const text = results.at(-1)?.entries[0]?.value ?? "";
    const mayHaveWriter = mayHaveLiveWriter(parseBlock(text), conversion);
    return mayHaveWriter && await this.#sync.reached(revision, MIRROR_WAIT_MS) ? undefined : text;
  }

  /** Records a successful conversion and responds. `block` defaults to the mirror's value block. */
  #finish(conversion: LocalConversion, created: number, { isDowngrade, block }: {
    readonly isDowngrade?: boolean;
    readonly block?: string | undefined;
  } = {}): void {
    const { lock, mode, reply } = conversion;
    this.#timeouts.set(conversion, Infinity);
    lock.conversion = undefined;
    if (!covers(mode, "PW")) lock.openValue = undefined;
    lock.mode = mode;
    lock.place.created = created;
    if (!isDowngrade) {
      lock.place.token = created;
      lock.place.value = this.#mirror.valueFor(lock.place.name, lock, block);
    }
    this.#respondConverted(lock, reply);
    this.#requests.notifyNewHolder(lock);
  }

  #respondConverted(lock: LocalRequest, reply: Reply, mode = lock.mode): void {
    const { session, id, place, place: { token }, openValue: text } = lock;
    // This may be a retried upgrade after a takeover, when only the holder's own value is known.
    const value = place.value ?? (text === undefined ? undefined : { text, valid: true });
    const { request } = reply;
    this.#replies.respond(reply, {
      type: "converted",
      session: session.id,
      request,
      lock: id,
      mode,
      token,
      value,
    });
  }

  /** Ends a conversion that has no key in etcd. The lock keeps its mode. */
  refuse(conversion: LocalConversion, refusal: Effect): void {
    const { lock, reply } = conversion;
    this.#timeouts.set(conversion, Infinity);
    if (lock.conversion === conversion) lock.conversion = undefined;
    this.#replies.respond(reply, refusal);
  }

  /**
   * Withdraws a conversion and responds with `refusal`. Resolves to false if the conversion succeeded first,
   * the lock has ended, or a response was already sent, in which case a rollback is under way.
   */
  async withdraw(conversion: LocalConversion, refusal: Effect): Promise<boolean> {
    if (conversion.reply.isSent) return false;
    conversion.state = { is: "withdrawing", progress: conversion.progress, refusal };
    this.#timeouts.setResponseDeadline(conversion);
    let isWithdrawn = false;
    await this.#requests.queue(conversion.lock, async () => {
      isWithdrawn = await this.rollBack(conversion, refusal);
    }, { isOrdered: true });
    return isWithdrawn;
  }

  /** Removes a conversion from etcd. Resolves to false if it had already succeeded or the lock has ended. */
  async rollBack(conversion: LocalConversion, refusal?: Effect): Promise<boolean> {
    const { lock, mode, reply } = conversion;
    const isOver = () => lock.conversion !== conversion || lock.isEnded;
    if (isOver()) return false;
    let converted: number | undefined;
    let block: string | undefined;
    try {
      const outcome = await this.#sessions.execute(lock.session, (guard) => {
        return this.#transactions.withdrawConversion(guard, lock, conversion);
      });
      // An earlier attempt may have been granted, which shows only once the mirror catches up.
      if (outcome?.succeeded) await this.#sync.reached(outcome.revision, 1_000);
      else if (outcome) {
        converted = outcome.results[1]?.entries[0]?.created;
        block = await this.#blockFor(conversion, outcome);
      }
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      // Keep retrying, because the lock's mode is unknown until etcd responds.
      await this.#work.pause(RESPONSE_SLACK_MS);
      return this.rollBack(conversion, refusal);
    }
    if (isOver()) return false;
    const isDowngrade = covers(lock.mode, mode);
    if (reply.isSent && isDowngrade === (converted === undefined)) {
      await this.#downgrade(conversion, converted);
    } else if (converted !== undefined) this.#finish(conversion, converted, { isDowngrade, block });
    else this.refuse(conversion, refusal ?? unavailable(reply, reply.what));
    return converted === undefined;
  }

  /**
   * Downgrades a lock in etcd to the weaker mode that was already reported to the client. `converted` is set
   * if etcd applied an upgrade that the client saw refused, and is the revision of that upgrade.
   */
  async #downgrade(conversion: LocalConversion, converted: number | undefined): Promise<void> {
    const { lock, mode, reply, state } = conversion;
    let downgrade = conversion;
    this.#timeouts.set(conversion, Infinity);
    if (converted !== undefined) {
      downgrade = lock.conversion = new LocalConversion(lock, reply, { ...conversion, mode: lock.mode });
      if (state.is === "withdrawing") downgrade.state = { ...state, progress: "sent" };
      lock.mode = mode;
      lock.place.created = converted;
    }
    const isNeeded = () => lock.conversion === downgrade && lock.isHeld && !this.#work.isClosed;
    const tryDowngrade = async () => {
      try {
        if (isNeeded()) await this.send(downgrade);
      } catch (error) {
        if (!(error instanceof EtcdFault)) throw error;
      }
    };
    // Requeue each attempt so that other commands can run. A full database may reject the write for hours.
    const retry = async () => {
      for (let attempt = 0; isNeeded(); attempt++) {
        await this.#work.backoff(attempt);
        await this.#requests.queue(lock, tryDowngrade, { isOrdered: true });
      }
    };
    await tryDowngrade();
    void this.#work.run(retry());
  }

  /** Handles a conversion's wait timeout or response deadline. */
  onDue(conversion: LocalConversion, now: number): void {
    const { lock, mode, reply, waitMs, state, isLeaving } = conversion;
    if (state.is === "queued" && !isLeaving) {
      return void this.withdraw(conversion, this.#blocked(conversion, "TIMEOUT"));
    }
    if (!isLeaving && this.#timeouts.extend(conversion, waitMs, now)) return;
    // The lock may have either mode in etcd. Report the weaker mode, and apply it once etcd responds. Neither
    // PR nor CW is weaker than the other, so a conversion between them must wait for etcd.
    if (covers(lock.mode, mode)) this.#respondConverted(lock, reply, mode);
    else if (covers(mode, lock.mode)) this.#replies.respond(reply, this.#refusalOf(conversion));
  }

  /** Returns the response to an upgrade whose outcome etcd has not reported in time. */
  #refusalOf(conversion: LocalConversion): Effect {
    const { state, reply } = conversion;
    switch (state.is) {
      case "sent":
        return unavailable(reply, reply.what, this.#sessions.refusal);
      case "queued":
        return this.#blocked(conversion, "TIMEOUT");
      case "withdrawing":
        return state.refusal;
    }
  }

  /** Builds a refusal that lists the holders and waiters blocking a conversion. */
  #blocked({ lock, mode, request, waitMs }: LocalConversion, code: "BUSY" | "TIMEOUT"): Refused {
    const known = this.#mirror.requests.get(lock.key);
    if (known?.state === "held") {
      // A lagging mirror may show an earlier conversion, or none of the current blockers.
      const waiting = known.conversion?.id === request ? known.conversion : undefined;
      const waiter = waiting ?? new Conversion(known.place, request, mode, waitMs, Infinity, 0);
      const refusal = refusalFrom(this.#time, (responder) => responder.blocked(waiter, code));
      if (refusal.blockedBy?.length) return refusal;
    }
    const message =
      `Cannot convert "${lock.place.name}" to ${mode}: it was blocked by other holders or waiters.`;
    return refused({ session: lock.session.id, request }, code, message);
  }
}

/** A conversion with a shorter timeout may not have time to be queued in etcd and then promoted. */
const CHECKED_WAIT_MS_MIN = 1_000;

/**
 * Whether a conversion that overtakes waiters could deadlock with another wait of the same owner. Such a
 * conversion must be queued in etcd first, because deadlock detection runs only when a wait starts. With a
 * short timeout, only the owner's existing waits are considered, not later ones that could reach etcd first.
 */
function mayDeadlock(lock: LocalRequest, waitMs: number): boolean {
  const { session, wanted: { owner } } = lock;
  if (owner === undefined) return false;
  return waitMs >= CHECKED_WAIT_MS_MIN || session.requests.values().some((other) => {
    return other !== lock && other.wanted.owner === owner && (!other.isHeld || other.conversion);
  });
}
