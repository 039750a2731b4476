/**
 * Turns a lock table's requests into history entries, and passes them to the storage twice a second. A
 * request that is still unfinished by then is written too, so that it can be found now and after a crash.
 *
 * This is the only part of the history on the path of a lock. A token bucket bounds its cost.
 *
 * @module
 */
import { type HistoryOutcome, severityOf } from "../../client/protocol/history.ts";
import type { HistoryBlocker, HistoryGap } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Ending, LimitChange } from "../lock/commands.ts";
import type { TableObserver } from "../lock/observer.ts";
import { Conversion, type LockRequest, requestOf, type Waiter } from "../lock/request.ts";
import { isSubtreeName, withoutSlot } from "../lock/internal_names.ts";
import { ChurnMap } from "../runtime/churn_map.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { RevokedLock } from "../store/revoked_locks.ts";
import {
  DROPPED_ENTRIES,
  type HistoryStorage,
  IMPORTANCE,
  type Importance,
  type RecordedEntry,
  type RequestRecord,
} from "./entries.ts";

/** A request that takes this long, from its arrival to its end, is notable. */
export const NOTABLE_MS = 1_000;
export const ORDINARY_OUTCOMES: readonly HistoryOutcome[] = [
  "released",
  "converted",
  "closed",
  "elapsed",
  "busy",
  "cancelled",
];

const FLUSH_INTERVAL_MS = 500;
/** How often an idle daemon records that it is running, which dates a crash. */
export const HEARTBEAT_MS = 2_000;
/** The token bucket, in entries. */
const ENTRIES_PER_SECOND = 1_200;
const BUCKET_SIZE = 12_000;
/** How much of the bucket an entry must leave for more important ones. */
const BUCKET_HEADROOM: Readonly<Record<Importance, number>> = {
  [IMPORTANCE.routine]: 9_000,
  [IMPORTANCE.contended]: 6_000,
  [IMPORTANCE.notable]: 2_000,
  [IMPORTANCE.failure]: 1_000,
  [IMPORTANCE.loss]: 0,
};
/** These bound the time that one flush takes. The remaining requests wait for the next one. */
const FINISHED_PER_FLUSH_MAX = 4_000;
const UNFINISHED_PER_FLUSH_MAX = 1_000;
/** With this many batches unwritten the storage counts as stalled, and the bucket is not refilled. */
const PENDING_BATCHES_MAX = 8;

export interface HistoryRecorderOptions {
  readonly storage: Pick<HistoryStorage, "write" | "endPeriod">;
  readonly clock: Clock;
  readonly serverName: string;
  /**
   * Calls `write` once everything so far is known to have happened. That is after the next
   * commit, or never: a deposed daemon must not record that it has expired a lock that is still held.
   */
  readonly whenConfirmed: (write: () => void) => void;
}

/** What the table does not remember about an unfinished request. Times are monotonic. */
interface Progress {
  readonly requestedMs: number;
  grantedMs: number | undefined;
  restoredMs: number | undefined;
  wasBlocked: boolean;
  blocker: HistoryBlocker | undefined;
  /** Set once the request has been written. See {@link RequestRecord.key}. */
  key: number | undefined;
}

export class HistoryRecorder implements TableObserver {
  /** The Unix time in milliseconds at which this recorder's period began. */
  readonly sinceWallMs: number;
  readonly #options: HistoryRecorderOptions;
  /** Each unfinished request is in one of these maps, depending on whether its state has been written. */
  readonly #unwritten = new ChurnMap<Waiter, Progress>();
  readonly #written = new Map<Waiter, Progress>();
  readonly #finished: RequestRecord[] = [];
  readonly #timer: ReturnType<typeof setInterval>;
  #bucket = BUCKET_SIZE;
  /** The highest importance and the earliest request that were dropped since the last flush. */
  #dropped: { importance: Importance; sinceMs: number } | undefined;
  readonly #gaps: HistoryGap[] = [];
  #flushedMs: number;
  /** Everything before this time has been put into a batch. */
  #completeMs: number;
  /** Whether the storage has received everything before {@link finish}. */
  #isFinished = false;
  #heartbeatDueMs = 0;
  #pendingBatches = 0;
  #lastWrite = Promise.resolve();
  #lastKey = 0;
  #isClosed = false;

  constructor(options: HistoryRecorderOptions) {
    this.#options = options;
    this.#flushedMs = this.#completeMs = options.clock.now();
    this.sinceWallMs = this.#wallMs(this.#flushedMs);
    this.#timer = setInterval(() => this.#hasWork() && this.flush(), FLUSH_INTERVAL_MS);
  }

  /** Whether some entries are waiting for a later flush. */
  get isBehind(): boolean {
    return this.#finished.length + this.#unwritten.size > 0;
  }

  onBlocked(waiter: Waiter, blocker: HistoryBlocker | undefined): void {
    const progress = this.#update(waiter, waiter.sinceMs);
    progress.wasBlocked = true;
    progress.blocker ??= blocker;
  }

  onGrant(lock: LockRequest): void {
    const now = this.#options.clock.now();
    this.#update(lock, now).grantedMs = now;
  }

  onRestore(request: LockRequest): void {
    const sinceMs = request.sinceMs + (request.command.changedAfterMs ?? 0);
    const progress = this.#update(request, sinceMs);
    progress.restoredMs = this.#options.clock.now();
    if (request.state === "held") progress.grantedMs = sinceMs;
  }

  onConvert(lock: LockRequest, _mode: Mode, conversion?: Conversion): void {
    this.onEnd(lock, { outcome: "converted" });
    const wait = conversion && this.#take(conversion);
    if (wait) this.#unwritten.set(lock, wait);
    this.onGrant(lock);
  }

  onAttempt(lock: LockRequest): void {
    this.onEnd(lock, { outcome: "replaced", why: "a new attempt has started" });
    this.onGrant(lock);
  }

  onPassed(lock: LockRequest): void {
    this.#update(lock, lock.sinceMs);
  }

  onEnd(waiter: Waiter, ending: Ending): void {
    const now = this.#options.clock.now();
    const progress = this.#take(waiter) ?? newProgress(waiter.sinceMs);
    const { key, requestedMs } = progress;
    const importance = importanceOf(progress, { outcome: ending.outcome, kind: requestOf(waiter).kind }, now);
    // A request that was written as unfinished must be completed, whatever the load.
    if (key === undefined && this.#bucket <= BUCKET_HEADROOM[importance]) {
      const dropped = this.#dropped ??= { importance, sinceMs: requestedMs };
      if (importance > dropped.importance) dropped.importance = importance;
      dropped.sinceMs = Math.min(dropped.sinceMs, requestedMs);
      return;
    }
    const entries = this.#entriesOf(waiter, progress, ending, now);
    this.#bucket = Math.max(0, this.#bucket - entries.length);
    if (entries.length > 0) this.#finished.push({ entries, importance, key });
  }

  /** Records a lock that a recovery has ended, as the last part of its hold. No load may drop it. */
  onRevoked({ sinceMs, entries, ...holder }: RevokedLock, ending: Ending): void {
    const restored = this.sinceWallMs;
    // A part that is granted as it is restored would count as another grant.
    const granted = Math.min(this.#wallMs(sinceMs), restored - 1);
    const times = { requested: granted, granted, restored, ended: this.#wallMs(this.#options.clock.now()) };
    const recorded = entries.filter(({ mode }) => mode !== "NL")
      .map((entry) => ({ ...entry, ...holder, ...times, ...ending }));
    if (recorded.length === 0) return;
    this.#finished.push({ entries: recorded, importance: IMPORTANCE.loss, key: undefined });
  }

  onLimit({ name, slots: limit, by, session, request }: LimitChange): void {
    const at = this.#wallMs(this.#options.clock.now());
    const outcome = limit === undefined ? "limit-cleared" : "limit-set";
    const entry = {
      name,
      mode: "EX",
      session,
      request,
      requested: at,
      ended: at,
      outcome,
      limit,
      by,
    } as const;
    this.#finished.push({ entries: [entry], importance: IMPORTANCE.notable, key: undefined });
  }

  /** Writes the pending entries. The result stays pending while the storage or the cluster is stalled. */
  flush(): Promise<void> {
    if (this.#isClosed || this.#pendingBatches >= PENDING_BATCHES_MAX) return this.#lastWrite;
    const { clock, storage, serverName: server, whenConfirmed } = this.#options;
    const now = clock.now();
    const records = this.#finished.splice(0, FINISHED_PER_FLUSH_MAX);
    if (this.#finished.length === 0) records.push(...this.#takeUnfinished());
    if (!this.isBehind) this.#completeMs = now;
    const period = { server, from: this.sinceWallMs, to: this.#wallMs(this.#completeMs) };
    const batch = { period, records, gaps: this.#takeGaps(now) };
    this.#bucket = Math.min(BUCKET_SIZE, this.#bucket + (now - this.#flushedMs) * ENTRIES_PER_SECOND / 1_000);
    this.#flushedMs = now;
    this.#heartbeatDueMs = now + HEARTBEAT_MS;
    this.#pendingBatches++;
    const written = new Promise<void>((resolve) => whenConfirmed(() => resolve(storage.write(batch))));
    return this.#lastWrite = written.finally(() => this.#pendingBatches--);
  }

  /** Writes everything, because the daemon is stopping. Otherwise the period ends like a crash. */
  finish(): void {
    void this.flush();
    this.catchUp();
    this.#options.whenConfirmed(() => this.#isFinished = true);
  }

  /**
   * Writes the entries that are waiting, if any. After {@link finish}, call it at the end of every batch: the
   * daemon can stop before the next interval, and the history would then contradict a response.
   */
  catchUp(): void {
    while (this.#hasEntries && !this.#isClosed && this.#pendingBatches < PENDING_BATCHES_MAX) {
      void this.flush();
    }
  }

  /** Ends the period. Idempotent. */
  close(): void {
    if (this.#isClosed) return;
    this.#isClosed = true;
    clearInterval(this.#timer);
    this.#options.storage.endPeriod(this.#isFinished && !this.#hasEntries ? "stopped" : "crashed");
  }

  /** Whether there are entries to write, or dropped ones to declare as a gap. */
  get #hasEntries(): boolean {
    return this.isBehind || this.#dropped !== undefined;
  }

  #hasWork(): boolean {
    return this.#hasEntries || this.#options.clock.now() >= this.#heartbeatDueMs;
  }

  /** Returns a request's progress for modification, and schedules it to be written. */
  #update(waiter: Waiter, requestedMs: number): Progress {
    const progress = this.#take(waiter) ?? newProgress(requestedMs);
    this.#unwritten.set(waiter, progress);
    return progress;
  }

  #take(waiter: Waiter): Progress | undefined {
    const progress = this.#unwritten.get(waiter) ?? this.#written.get(waiter);
    if (progress && !this.#unwritten.delete(waiter)) this.#written.delete(waiter);
    return progress;
  }

  #takeUnfinished(): RequestRecord[] {
    const records: RequestRecord[] = [];
    for (const [waiter, progress] of this.#unwritten) {
      if (records.length === UNFINISHED_PER_FLUSH_MAX) break;
      this.#unwritten.delete(waiter);
      this.#written.set(waiter, progress);
      const outcome = progress.grantedMs === undefined ? "waiting" : "held";
      const entries = this.#entriesOf(waiter, progress, { outcome }, undefined);
      const key = progress.key ??= ++this.#lastKey;
      records.push({
        entries,
        importance: IMPORTANCE.notable,
        key,
      });
    }
    return records;
  }

  /** Declares a period in which the history may lack holders. */
  addGap(gap: HistoryGap): void {
    this.#gaps.push(gap);
  }

  #takeGaps(now: number): HistoryGap[] {
    const gaps = this.#gaps.splice(0);
    if (this.#dropped === undefined) return gaps;
    const { importance, sinceMs } = this.#dropped;
    const message = `${DROPPED_ENTRIES[importance]} were only partly recorded, because of the load.`;
    this.#dropped = undefined;
    return [...gaps, { from: this.#wallMs(sinceMs), to: this.#wallMs(now), message }];
  }

  /** Returns an entry for each name that the client requested. NL locks have none: they block nobody. */
  #entriesOf(
    waiter: Waiter,
    progress: Progress,
    ending: Ending,
    endedMs: number | undefined,
  ): RecordedEntry[] {
    const { session, id, command, entries, isKept, kind, client, creator } = requestOf(waiter);
    const { requestedMs, grantedMs, restoredMs, blocker } = progress;
    const isGranted = grantedMs !== undefined;
    const optionalTime = (ms: number | undefined) => ms === undefined ? undefined : this.#wallMs(ms);
    const recorded: RecordedEntry[] = [];
    for (const entry of entries) {
      const mode = waiter instanceof Conversion ? waiter.mode : entry.mode;
      if (mode === "NL" || isSubtreeName(entry.resource.name)) continue;
      recorded.push({
        name: withoutSlot(entry.resource.name),
        mode,
        token: isGranted ? entry.token : undefined,
        slot: isGranted && command.slots !== undefined ? entry.resource.slot : undefined,
        session: session.publicId,
        request: id,
        kind,
        client,
        creator: command.user && creator,
        reason: command.reason,
        labels: command.labels,
        requested: this.#wallMs(requestedMs),
        granted: optionalTime(grantedMs),
        restored: optionalTime(restoredMs),
        ended: optionalTime(endedMs),
        tree: command.paths && true,
        kept: isKept || undefined,
        blocker,
        outcome: ending.outcome,
        by: ending.by,
        why: ending.why,
      });
    }
    return recorded;
  }

  #wallMs(monotonicMs: number): number {
    return Math.round(epochMsOf(this.#options.clock) + monotonicMs);
  }
}

function newProgress(requestedMs: number): Progress {
  return {
    requestedMs,
    grantedMs: undefined,
    restoredMs: undefined,
    wasBlocked: false,
    blocker: undefined,
    key: undefined,
  };
}

function importanceOf(
  progress: Progress,
  { outcome, kind }: Pick<RecordedEntry, "outcome" | "kind">,
  now: number,
): Importance {
  const { requestedMs, grantedMs, restoredMs, wasBlocked } = progress;
  const severity = severityOf({ granted: grantedMs, outcome, kind });
  if (severity) return IMPORTANCE[severity];
  // The part before a restart was written as unfinished, and so is notable too.
  const isLong = now - requestedMs >= NOTABLE_MS || restoredMs !== undefined;
  if (isLong || !ORDINARY_OUTCOMES.includes(outcome)) return IMPORTANCE.notable;
  return wasBlocked ? IMPORTANCE.contended : IMPORTANCE.routine;
}
