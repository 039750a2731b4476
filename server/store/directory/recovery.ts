/**
 * Recovery from dead daemons' journals: finds them, hands their sessions to resuming clients, tells which
 * grace marks still protect a lock, and deletes journals that no client needs.
 *
 * See `docs/internals/design/0027-session-journal.md` for the rationale.
 *
 * @module
 */
import type { FileCalls } from "../../../ffi/file_calls.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import { LIST_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { minimumHoldEndMs } from "../../lock/minimum_hold.ts";
import { distinct } from "../../lock/responses.ts";
import { withoutSlot } from "../../lock/slot_names.ts";
import { isInSlot } from "../../lock/slots.ts";
import type { AbandonedName, AbandonedNames } from "../store.ts";
import { type AbandonedLocks, type BreakRequest, newRun, NOTHING_ABANDONED } from "./grace_marks.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { MARK_CELLS } from "../format/record.ts";
import {
  type Entry,
  holderAt,
  type SavedEntry,
  type SavedLock,
  type SavedRequest,
  type SavedSession,
  shiftTimes,
} from "../journal/records.ts";
import { type TakenSession, weightOf, type Weights } from "./takeover.ts";
import { cellsOfJournals, JOURNAL_NAME, type Run, TEMP_SUFFIX, TOMBSTONE_DIRECTORY } from "./journal.ts";
import { DeadJournal, type JournalReader } from "./dead_journal.ts";

/** Maximum wait for the takeover lock when deleting duplicates of a session that we have restored. */
const DUPLICATE_WAIT_MS = 2_000;
/**
 * Limits on the number and total size of journals that are retained past their grace periods because a lock's
 * TTL is still running. Each uses a cell, a descriptor, and memory in every daemon.
 */
const OVERDUE_MAX = MARK_CELLS / 2;
const OVERDUE_BYTES_MAX = 32 * 2 ** 20;
const TOMBSTONE_RETENTION_MS = 7 * 86_400_000;
/** Maximum attempts to pick a run number that has no tombstone. */
const TRIES_MAX = 100;
/** Maximum number of tombstones checked for expiry at startup. */
const TOMBSTONE_CHECKS_MAX = 1_000;

type IsAuthentic = (saved: SavedSession, id: string) => boolean;
type Proceed = (taken: ReadonlyMap<string, TakenSession>) => boolean;

/**
 * Picks the journal with the most complete copy of a session. There are two copies if a daemon died during a
 * takeover, in which case its own copy may be partial, or if a Terraform job sent its LOCK to two daemons and
 * is waiting for itself on the second.
 */
function bestCopy(journals: readonly DeadJournal[], id: string): DeadJournal | undefined {
  const requestsIn = ({ sessions }: DeadJournal) => [...sessions.get(id)?.requests.values() ?? []];
  const locksIn = (journal: DeadJournal) =>
    requestsIn(journal).filter(({ entries }) => entries[0]?.token !== 0);
  return journals.filter(({ sessions }) => sessions.has(id))
    .sort((one, other) =>
      requestsIn(other).length - requestsIn(one).length || locksIn(other).length - locksIn(one).length
    )[0];
}

/**
 * Whether a journal's session is obsolete now that `taken` has been restored. A lease key that was used at
 * two daemons has a different session in each, under one id, and the locks of both must stay protected.
 */
function isCopy({ sessions }: DeadJournal, id: string, taken: SavedSession): boolean {
  const other = sessions.get(id);
  if (!other) return false;
  const holdsLocks = other.requests.values().some(({ entries }) => entries[0]!.token > 0);
  // A clock step may have shifted the times of either journal, with some rounding.
  return !other.saved.isConnectionless || !holdsLocks || Math.abs(other.saved.sinceMs - taken.sinceMs) <= 2;
}

/** Options of {@link Recovery}. */
export interface RecoveryOptions extends JournalReader {
  readonly directory: string;
  /** Whether a name's file may still contain a run's grace mark. Absent on NFS, where checking is slow. */
  readonly mayHaveMark?: (name: string, run: number) => boolean;
  /** Called with the number of unexpired locks in a journal that had to be deleted. */
  readonly onDropped?: ((locks: number) => void) | undefined;
}

/** The journals of a directory's dead daemons. */
export class Recovery {
  readonly #options: RecoveryOptions;
  readonly #calls: FileCalls;
  readonly #directory: string;
  readonly #clock: Pick<Clock, "now" | "wallMs">;
  #generation: number | undefined;
  readonly #dead = new Map<string, DeadJournal>();
  /**
   * Takeovers in progress. No journal is closed during a takeover, because its descriptor could be reused.
   */
  #takeovers = 0;

  /**
   * Returns a penalty for each grace mark cell, where 0 is best. A new daemon avoids cells that have a
   * journal. If every cell has one, it avoids only those of dead daemons with remaining sessions, since the
   * other marks are obsolete. The most recent death has the highest penalty, because its clients are the most
   * likely to resume.
   */
  static cellsToAvoid(options: Omit<RecoveryOptions, "ownRun">): (cell: number) => number {
    const { directory } = options;
    if (cellsOfJournals(directory).size < MARK_CELLS) {
      // List again under the ledger's startup lock: another daemon may have started and exited by then.
      let cells: ReadonlySet<number> | undefined;
      return (cell) => Number((cells ??= cellsOfJournals(directory)).has(cell));
    }
    const recovery = new Recovery({ ...options, ownRun: () => ({ run: -1, cell: -1 }) });
    const journals = recovery.#loadDeadJournals() ?? [];
    recovery.close();
    // A death that has not been recorded yet is the most recent, even after a reboot.
    const deathMsOf = ({ run }: DeadJournal) => run?.deadMs ?? Number.MAX_VALUE;
    const byDeath = journals.filter(({ sessions }) => sessions.size > 0)
      .sort((one, other) => deathMsOf(one) - deathMsOf(other)).map(({ run }) => run?.cell);
    return (cell) => 1 + byDeath.lastIndexOf(cell);
  }

  /**
   * Picks a run number for a daemon in the given cell. Numbers with a tombstone are skipped, because reusing
   * one would revive the obsolete marks of the earlier run.
   */
  static newRun(calls: FileCalls, directory: string, cell: number): number {
    for (let tries = 1;; tries++) {
      const run = newRun();
      const fd = calls.open(
        `${directory}/${PRIVATE_DIRECTORY}/${TOMBSTONE_DIRECTORY}/${cell}-${run}`,
        "existing",
      );
      if (fd >= 0) calls.close(fd);
      if (fd < 0 || tries === TRIES_MAX) return run;
    }
  }

  constructor(options: RecoveryOptions) {
    this.#options = options;
    this.#calls = options.calls;
    this.#clock = options.clock;
    this.#directory = `${options.directory}/${PRIVATE_DIRECTORY}`;
  }

  /** Returns this daemon's {@link Run.generation}, which the first call determines. */
  generation(): number {
    return this.#generation ??= 1 +
      Math.max(0, ...this.#loadDeadJournals()?.map(({ run }) => run?.generation ?? 0) ?? []);
  }

  close(): void {
    for (const journal of this.#dead.values()) journal.close();
    this.#dead.clear();
  }

  /**
   * Reads all dead daemons' journals to the end. Returns undefined if some may be missing, for example after
   * EMFILE.
   */
  #loadDeadJournals(): DeadJournal[] | undefined {
    let names: ReadonlySet<string>;
    try {
      names = new Set([...Deno.readDirSync(this.#directory)].map(({ name }) => name));
    } catch {
      return undefined;
    }
    for (const [name, journal] of this.#dead) {
      if (names.has(name) || this.#takeovers > 0) continue;
      journal.close();
      this.#dead.delete(name);
    }
    const [recent, overdue]: [DeadJournal[], DeadJournal[]] = [[], []];
    for (const name of names) {
      const journal = JOURNAL_NAME.test(name) ? this.#dead.get(name) ?? this.#open(name) : undefined;
      if (journal === "unreadable") return undefined;
      if (!journal) continue;
      if (!journal.read() && !journal.isOverdue) return undefined;
      if (!journal.isOverdue) recent.push(journal);
      else if (journal.unexpiredLocks().next().done) this.#remove(journal);
      else {
        overdue.push(journal);
        // Enforce the limits before reading the next journal, since all of them may not fit in memory.
        this.#dropExcess(overdue);
      }
    }
    const journals = [...recent, ...overdue];
    for (const journal of journals) this.#recordDeath(journal);
    return journals;
  }

  /** Enforces the limits on overdue journals: deletes the largest for size, and the oldest for count. */
  #dropExcess(overdue: DeadJournal[]): void {
    const isLarge = () => overdue.reduce((sum, { bytes }) => sum + bytes, 0) > OVERDUE_BYTES_MAX;
    while (isLarge() || overdue.length > OVERDUE_MAX) {
      overdue.sort(isLarge() ? (a, b) => a.bytes - b.bytes : (a, b) => b.deadMs - a.deadMs);
      const journal = overdue.pop() as DeadJournal;
      const locks = [...journal.unexpiredLocks()].length;
      if (this.#remove(journal)) this.#options.onDropped?.(locks);
    }
  }

  /**
   * Deletes a journal, leaving a tombstone so that its run's grace marks stay invalid. Returns false if the
   * tombstone cannot be created.
   */
  #remove(journal: DeadJournal): boolean {
    const { run, path, graceMs } = journal;
    // A journal on NFS cannot prove that all marks have expired. Without a grace period there are no marks.
    if (run && !run.isOnNfs && graceMs > 0) {
      const fd = this.#calls.open(this.#tombstonePath(run), "open-or-create");
      if (fd < 0) return false;
      this.#calls.close(fd);
    }
    // The daemon may have died during a compaction.
    for (const filePath of [path + TEMP_SUFFIX, path]) this.#calls.unlink(filePath);
    journal.forgetSessions(journal.sessions.keys());
    return true;
  }

  #tombstonePath({ run, cell }: Run): string {
    return `${this.#directory}/${TOMBSTONE_DIRECTORY}/${cell}-${run}`;
  }

  /** Deletes old tombstones and temporary journals, and any tombstone with this run's number. */
  pruneTombstones(): void {
    this.#calls.unlink(this.#tombstonePath(this.#options.ownRun()));
    const directory = `${this.#directory}/${TOMBSTONE_DIRECTORY}`;
    try {
      Deno.mkdirSync(directory, { recursive: true });
      // Match only our own file names. If we run as root, the directory's owner could have replaced the
      // subdirectory with a symlink to any other.
      const filesIn = (folder: string, ours: RegExp) =>
        [...Deno.readDirSync(folder)].flatMap(({ name }) => ours.test(name) ? [`${folder}/${name}`] : []);
      const candidates = [
        ...filesIn(this.#directory, /^journal-.+\.new$/),
        ...filesIn(directory, /^\d+-\d+$/),
      ];
      for (const path of candidates.slice(0, TOMBSTONE_CHECKS_MAX)) {
        const { mtime } = Deno.statSync(path);
        const isOld = mtime !== null && this.#clock.wallMs() - mtime.getTime() > TOMBSTONE_RETENTION_MS;
        if (isOld) this.#calls.unlink(path);
      }
    } catch {
      // Another daemon is cleaning up concurrently, or the next daemon will.
    }
  }

  /**
   * Records when a journal's daemon was first seen dead, so that later daemons do not restart the grace
   * period. Skipped on NFS, where hosts share no boot clock.
   */
  #recordDeath(journal: DeadJournal): void {
    const { run, deadMs } = journal;
    const ownRun = this.#options.ownRun();
    if (!run || run.deadMs !== undefined || ownRun.isOnNfs || ownRun.cell < 0) return;
    this.#withTakeoverLock(journal, () => journal.append([{ ...run, deadMs }]));
  }

  #open(name: string): DeadJournal | "unreadable" | undefined {
    const journal = DeadJournal.open(this.#options, `${this.#directory}/${name}`);
    if (typeof journal === "object") this.#dead.set(name, journal);
    return journal;
  }

  /**
   * Returns what a dead run's clients still hold on `name`, or undefined if no complete journal is available.
   */
  abandonedOn({ run, cell }: Run, name: string): AbandonedLocks | undefined {
    const matchesRun = (journal: DeadJournal) => journal.run?.run === run && journal.run.cell === cell;
    const cached = [...this.#dead.values()].find(matchesRun);
    if (cached && !cached.read()) return undefined;
    const journal = cached ?? this.#loadDeadJournals()?.find(matchesRun);
    if (journal) return journal.run?.isOnNfs ? undefined : journal.abandonedOn(name);
    return this.isFinished({ run, cell }) ? NOTHING_ABANDONED : undefined;
  }

  /** Whether a run has a tombstone, which invalidates all its grace marks. */
  isFinished(run: Run): boolean {
    const fd = this.#calls.open(this.#tombstonePath(run), "existing");
    if (fd >= 0) this.#calls.close(fd);
    return fd >= 0;
  }

  /**
   * Returns a holder of `name` in a dead run. Checking the run's grace mark must already have loaded its
   * journal.
   */
  holderOf(name: string, run: number): Party | undefined {
    const matchesRun = (journal: DeadJournal) =>
      journal.run?.run === run && journal.abandonedOn(name).mode !== "NL";
    const journal = this.#dead.values().find(matchesRun);
    const savedLock = journal &&
      journal.locksOn(withoutSlot(name)).find(([entry]) => entry.name === name && entry.mode !== "NL");
    return savedLock && holderAt(...savedLock);
  }

  /**
   * Breaks dead daemons' locks with this token on a name or its semaphore slots, so that they cannot be
   * restored. Returns their holders.
   *
   * @param free Frees a lock's files before the break is journaled. If it returns false, the files did not
   * protect the lock, and the lock is skipped.
   */
  break(
    { name, token, slot, why }: BreakRequest,
    free: (entry: SavedEntry, lock: SavedRequest, run: number | undefined) => boolean | Fault,
  ): Party[] | Fault {
    const refusal = (state: string): Fault => {
      return { code: "STORE_UNAVAILABLE", message: `Cannot break lock "${name}": ${state}. Retry later.` };
    };
    const journals = this.#loadDeadJournals();
    if (!journals) return refusal("the session journals cannot be read");
    const broken: Party[] = [];
    let fault: Fault | undefined;
    for (const journal of journals) {
      const wasJournalRead = this.#withTakeoverLock(journal, () => {
        for (const [entry, savedLock] of journal.locksOn(name)) {
          if (fault || entry.token !== token || entry.mode === "NL" || !isInSlot(entry.name, slot)) continue;
          const freed = free(entry, savedLock.saved, journal.run?.run);
          if (typeof freed === "object") fault = freed;
          if (freed !== true) continue;
          const brokenRequest = shiftTimes({ ...savedLock.saved, brokenWhy: why }, -journal.clockShiftMs);
          if (!journal.append([[savedLock.id, savedLock.lock, brokenRequest]])) {
            fault = refusal("there is no disk space for the session journal");
          }
          broken.push(holderAt(entry, savedLock));
        }
      });
      if (!wasJournalRead) fault ??= refusal("a session journal is unreadable or locked by another server");
    }
    return fault ?? distinct(broken);
  }

  take(
    session: string,
    isAuthentic: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    let isFound = false;
    const faults = this.takeAll([session], isAuthentic, (taken) => {
      isFound = true;
      return proceed(taken.get(session));
    });
    if (!isFound) proceed(faults.get(session));
  }

  /**
   * Batch version of {@link take} that needs no more system calls than a single session. Calls `proceed` once
   * per journal with matches. Returns a fault for each session that cannot be taken now.
   */
  takeAll(ids: readonly string[], isAuthentic: IsAuthentic, proceed: Proceed): Map<string, Fault> {
    const journals = this.#loadDeadJournals();
    const faults = new Map<string, Fault>();
    const refuse = (refused: readonly string[], why: string) => {
      const fault: Fault = {
        code: "STORE_UNAVAILABLE",
        message: `Cannot resume the session: ${why}. Retry later.`,
      };
      for (const id of refused) faults.set(id, fault);
      return faults;
    };
    if (!journals) return refuse(ids, "the session journals cannot be read");
    for (const [journal, sessionIds] of Map.groupBy(ids, (id) => bestCopy(journals, id))) {
      const bestCopies = new Map(sessionIds.map((id) => [id, journal?.sessions.get(id)?.saved]));
      const taken = journal ? this.#takeFrom(journal, sessionIds, isAuthentic, proceed) : [];
      if (typeof taken === "string") {
        refuse(sessionIds, taken);
        continue;
      }
      for (const other of journals) {
        const copies = other === journal ? [] : taken.filter((id) => isCopy(other, id, bestCopies.get(id)!));
        if (copies.length > 0) this.#takeFrom(other, copies, () => true, () => true, DUPLICATE_WAIT_MS);
      }
    }
    return faults;
  }

  listAbandoned(done: (abandoned: AbandonedNames) => void): void {
    const journals = this.#loadDeadJournals() ?? [];
    // Evaluate lazily: a page shows only a few of possibly hundreds of thousands of names.
    done({
      keys: () => journals.values().flatMap((journal) => journal.names()),
      has: (name) => !this.#resumableOn(journals, name).next().done,
      get: (name) => describeAbandoned(this.#withMarks(this.#resumableOn(journals, name))),
    });
  }

  /**
   * Drops locks whose files were deleted from the result and the index. They are lost, and their names may
   * have new holders. Only the files of holders that a list displays are read.
   */
  #withMarks(locks: Iterable<ResumableLock>): ResumableLock[] {
    const { mayHaveMark = () => true } = this.#options;
    const marked = [];
    for (const lock of locks) {
      const { journal, entry } = lock;
      const isShown = marked.length < LIST_PARTIES_MAX;
      if (!isShown || mayHaveMark(entry.name, journal.run?.run ?? -1)) marked.push(lock);
      else journal.forgetEntry(entry);
    }
    return marked;
  }

  /** Yields the unexpired locks on a name or its semaphore slots. */
  *#resumableOn(journals: readonly DeadJournal[], name: string): Generator<ResumableLock> {
    const [epochMs, wallMs] = [epochMsOf(this.#clock), this.#clock.wallMs()];
    for (const journal of journals) {
      const abandonedBySlot = new Map<string, boolean>();
      const isAbandoned = (slot: string) => journal.abandonedOn(slot).mode !== "NL";
      for (const [entry, savedLock] of journal.locksOn(name)) {
        if (!abandonedBySlot.getOrInsertComputed(entry.name, isAbandoned)) continue;
        const { saved: { endsMs }, session: { graceMs, isConnectionless } } = savedLock;
        const graceEndsMs = Math.min(
          epochMs + journal.deadMs + graceMs,
          isConnectionless && endsMs || Infinity,
        );
        const detachedUntil = graceMs > 0 ? Math.round(graceEndsMs) : undefined;
        const untilMs = Math.max(detachedUntil ?? 0, minimumHoldEndMs(savedLock.saved));
        if (untilMs >= wallMs) yield { journal, entry, savedLock, detachedUntil };
      }
    }
  }

  tidy(done: (weights: Weights) => void): void {
    this.#loadDeadJournals();
    const weights = new Map<string, number>();
    for (const journal of this.#dead.values()) {
      const isOverdue = journal.isOverdue;
      for (const [id, session] of journal.sessions) {
        const { account = "" } = session.saved;
        // Free expired sessions now, since another session's TTL may keep the journal for a year.
        if (isOverdue && journal.unexpiredLocks([session]).next().done) {
          journal.forgetSessions([id]);
        } else weights.set(account, (weights.get(account) ?? 0) + (session.weight ??= weightOf(session)));
      }
    }
    done(weights);
  }

  /** Returns the ids of the sessions taken over, or the reason for failure. */
  #takeFrom(
    journal: DeadJournal,
    ids: readonly string[],
    isAuthentic: IsAuthentic,
    proceed: Proceed,
    waitMs?: number,
  ): string[] | string {
    let result: string[] | string = [];
    const wasJournalRead = this.#withTakeoverLock(journal, () => {
      const { run = -1, generation = 0 } = journal.run ?? {};
      // On NFS the journal lags behind the responses, so assume a renewal just before the daemon died.
      const mayLackRenewals = journal.run?.isOnNfs && !journal.run?.isClosed;
      const diedAtWallMs = Math.round(epochMsOf(this.#clock)) + Math.ceil(journal.deadMs);
      const taken = new Map<string, TakenSession>();
      for (const id of ids) {
        const session = journal.sessions.get(id);
        if (!session || !isAuthentic(session.saved, id)) continue;
        const requests = mayLackRenewals ? renewedAt(session.requests, diedAtWallMs) : session.requests;
        taken.set(id, {
          ...session,
          requests,
          run,
          generations: Math.max(1, this.generation() - generation),
        });
      }
      if (taken.size === 0) return;
      const tombstones = [...taken.keys()].map((id): Entry => [id, null]);
      // Without its tombstone, a session would be in two journals.
      if (!journal.reserve(tombstones)) {
        result = "there is no disk space for the session journal";
      } else if (proceed(taken)) {
        // If the tombstones cannot be written, apply them in memory so that a release still clears the old
        // marks.
        if (!journal.append(tombstones)) journal.forgetSessions(taken.keys());
        result = [...taken.keys()];
      }
    }, waitMs);
    return wasJournalRead ? result : "its journal is unreadable or locked by another server";
  }

  #withTakeoverLock(journal: DeadJournal, work: () => void, waitMs?: number): boolean {
    this.#takeovers++;
    try {
      return journal.withTakeoverLock(work, waitMs);
    } finally {
      this.#takeovers--;
    }
  }
}

/** Returns requests as if each lock with a `ttl` had been renewed at `wallMs`. */
function renewedAt(requests: TakenSession["requests"], wallMs: number): TakenSession["requests"] {
  return new Map(
    requests.entries().map(([lock, saved]) => {
      const { ttlMs, sinceMs, entries, command: { maxHoldMs } } = saved;
      if (ttlMs === null || entries[0]?.token === 0) return [lock, saved];
      return [lock, { ...saved, endsMs: Math.min(wallMs + ttlMs, sinceMs + (maxHoldMs ?? Infinity)) }];
    }),
  );
}

/** One name of an abandoned lock, and the deadline for its client to resume, if any. */
interface ResumableLock {
  readonly journal: DeadJournal;
  readonly entry: SavedEntry;
  readonly savedLock: SavedLock;
  readonly detachedUntil: number | undefined;
}

function describeAbandoned(locks: readonly ResumableLock[]): AbandonedName | undefined {
  const held = locks.slice(0, LIST_PARTIES_MAX).map(({ entry, savedLock, detachedUntil }) => {
    return { ...holderAt(entry, savedLock), ...detachedUntil === undefined ? {} : { detachedUntil } };
  });
  return locks[0] && { held, heldCount: locks.length, slots: locks[0].savedLock.saved.command.slots };
}
