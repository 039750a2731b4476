/**
 * The journals of a directory: each daemon writes down its sessions with a grace, with what they hold and
 * wait for. When it has ended, however it did, another daemon continues a session from there when its client
 * asks.
 *
 * The first line names the run of the daemon. Each other one is a JSON array of a session, a lock or null,
 * and the new value; without a value the session or lock has ended. Changes of many requests go into one
 * write, before their answers are sent, so a line that was cut off was never answered. Nothing is synced to
 * the disk: a journal survives its process, not a power failure.
 *
 * While there is no room, the lines of a journal are corrected in place, so what it has stays true. One that
 * lacks a lock says so: else it would say that no client was told of it. One that cannot be corrected is
 * deleted; if that fails too, a local daemon ends. The name of a journal has the slot of its daemon's grace
 * marks, which no other daemon takes while it is there.
 *
 * Bytes locked in a journal: 0 by its daemon for as long as that lives, 1 by a daemon that continues a
 * session.
 *
 * `docs/internals/design/0027-restarts.md` gives the reasons.
 *
 * @module
 */
import { ERRNO, errnoName } from "../../../ffi/errno.ts";
import {
  emptyStatus,
  type FileCalls,
  LOCK_UNLOCK,
  LOCK_WRITE,
  type OpenMode,
} from "../../../ffi/file_calls.ts";
import type { Fault } from "../../../client/protocol/codes.ts";
import { LIST_PARTIES_MAX } from "../../../client/protocol/limits.ts";
import type { ClientProfile, Party } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";
import { type Clock, epochMsOf } from "../../runtime/clock.ts";
import { LOCK_BYTES } from "../../runtime/limits.ts";
import type { Acquire } from "../../lock/commands.ts";
import { distinct, partyOf } from "../../lock/answers.ts";
import type { Continued } from "../../lock/table.ts";
import { MODE_BIT, union } from "../../lock/mode.ts";
import { isInSlot, withoutSlot } from "../../lock/slots.ts";
import type { LeftName, LeftNames } from "../store.ts";
import { type Breaking, type Left, newRun, NOTHING_LEFT } from "./grace_marks.ts";
import { tryFor } from "./ledger.ts";
import { PRIVATE_DIRECTORY } from "./lock_files.ts";
import { MARK_SLOTS } from "./record.ts";

/** Size from which on a journal is written anew with what is still true, in bytes. */
const BYTES_MAX = 4 * 2 ** 20;
/** How much of a journal is read or written at once, in bytes. */
const PIECE_BYTES = 2 ** 20;
const OWNER_BYTE = 0;
const TAKER_BYTE = 1;
/** How long to wait for another daemon that continues a session, in milliseconds: all clients wait, too. */
const TAKING_MS = 20;
/** The same to end the rest of a session that is continued here. */
const ENDING_MS_MAX = 2_000;
/** How long that other daemon is then left alone, in milliseconds. */
const BUSY_MS = 1_000;
/** How long a journal is kept at least once its daemon has ended, in milliseconds. */
const KEPT_MS_MIN = 60_000;
/**
 * How many journals stay for the `ttl` of a lock when their graces are over, and their size together in
 * bytes. Each takes a slot and a descriptor, and every daemon has its locks in memory.
 */
const OVERDUE_MAX = MARK_SLOTS / 2;
const OVERDUE_BYTES_MAX = 32 * 2 ** 20;
/** Most heap for each name of a request and each character of its line, here or resumed, in bytes. */
const NAME_BYTES = 2_048;
const CHARACTER_BYTES = 4;
/** Up to which difference a wall clock was not set, but read at another moment, in milliseconds. */
const CLOCK_READ_MS = 10;
/** The same for the clock of a file server, whose times of files go in steps. */
const SERVER_CLOCK_READ_MS = 50;
/** Blanks after the first line on NFS, which leave room for `serverEpochMs` and `isClosed`. */
const HEAD_ROOM = " ".repeat(48);
/** Most characters of the end, the `ttl`, the token and the flag of a lock together. See {@link lineOf}. */
const CHANGING_LENGTH_MAX = 13 + 11 + 16 + 5;
/** How a journal ends that is not whole yet. */
const NEW = ".new";
const NAME = /^journal-(\d+)-(\d+)-[^.]+$/;
/**
 * Where an empty file stays for each journal, and for how long, in milliseconds: the grace marks of its run
 * then count for nothing. A folder of its own, since that of the journals is read often.
 */
export const ENDED = "ended";
const ENDED_MS = 7 * 86_400_000;
/** How often a number of a run is drawn that is not among them. */
const TRIES_MAX = 100;
/** How many of these files a daemon looks at when it starts. */
const ENDED_LOOKS_MAX = 1_000;

/**
 * Returns the slots for grace marks of all daemons that have a journal in a directory, except those of the
 * run `own`.
 */
export function slotsOfJournals(directory: string, own?: number): ReadonlySet<number> {
  const names = [...Deno.readDirSync(`${directory}/${PRIVATE_DIRECTORY}`)].map(({ name }) => NAME.exec(name));
  return new Set(names.flatMap((match) => match && Number(match[2]) !== own ? Number(match[1]) : []));
}

/** The client that is trying to resume a session. */
export interface Asker {
  readonly id: string;
  readonly account: string;
  /** Returns false when the answer is of no use any more. */
  readonly isWanted?: (() => boolean) | undefined;
}

/** A session with a grace, as a journal has it. Times are milliseconds since 1970. */
export interface SavedSession {
  readonly client?: ClientProfile | undefined;
  readonly graceMs: number;
  readonly digest?: string | undefined;
  readonly subject?: string | undefined;
  readonly account?: string | undefined;
  readonly countsTtl?: boolean | undefined;
  /** On NFS, until its locks are continued: the runs that had it before, whose grace marks keep them. */
  readonly earlierRuns?: readonly number[];
  readonly sinceMs: number;
}

/** A lock or wait, as a journal has it. Times are milliseconds since 1970; null: never. */
export interface SavedRequest {
  readonly wanted: Omit<Acquire, "session" | "request">;
  /** Its names in their order; a token of 0: it waits. */
  readonly places: Continued["places"];
  readonly arrival: number;
  readonly sinceMs: number;
  /** When the wait is over, or the lock ends. */
  readonly endsMs: number | null;
  readonly ttlMs: number | null;
  /** The lock was broken since its daemon ended, for this reason. */
  readonly brokenWhy?: string;
}

/** One change: of a session, or of one of its locks. */
export type Entry = readonly [session: string, lock: number | null, value?: SavedSession | SavedRequest];

/** A session that another daemon had. */
export interface TakenSession {
  /** The number in that daemon's grace marks. */
  readonly run: number;
  /** See {@link Continued.generations}. */
  readonly generations: number;
  readonly saved: SavedSession;
  readonly requests: ReadonlyMap<number, SavedRequest>;
  /** The highest id of its acquires, including those that have ended; 0: none. */
  readonly highestId: number;
  /** See {@link weightOf}; absent if it was not counted. */
  readonly weight?: number;
}

/** For each account, how many locks its sessions in the journals of dead daemons count for. */
export type Weights = ReadonlyMap<string, number>;

/** Returns the changes that write a session down. */
export function entriesOf(id: string, { saved, requests, highestId }: TakenSession): Entry[] {
  const entries = [...requests].map(([lock, request]): Entry => [id, lock, request]);
  if (!requests.has(highestId)) entries.unshift([id, highestId]);
  return [[id, null, saved], ...entries];
}

/** Names a run of a daemon, as its grace marks do. */
export interface Run {
  readonly run: number;
  readonly slot: number;
  /** A lock that the journal lacks may have been told: it is written after the answers, or had no room. */
  readonly isLate?: boolean;
  /** Its daemon has closed it in order: though written late, it has all renewals. */
  readonly isClosed?: boolean;
  /** The boot of the machine. Absent where hosts share a directory: they go by the file server's clock. */
  readonly boot?: string | undefined;
  /** The wall clock at that boot by which the journal has its times, in milliseconds since 1970. */
  readonly epochMs?: number;
  /** The clock of the file server at that boot; absent until it was read. */
  readonly serverEpochMs?: number;
  /** When it was first seen that this daemon has ended: milliseconds since the boot. */
  readonly deadMs?: number;
  /** One more than that of each daemon that had ended when this one began. */
  readonly generation?: number;
}

/** What {@link SavedSessions} needs of the journals; on NFS a worker has them, which answers later. */
export interface SessionJournals {
  /** Whether it is time to {@link replace} the journal of this daemon, since most of it is out of date. */
  readonly isLong: boolean;
  /** Where a worker writes, this gets the errors that would be thrown; `isFirst`: the last write worked. */
  onFailed?: (error: Error, how: { readonly isFirst: boolean }) => void;
  /**
   * Adds changes to it. Throws an Error when it cannot grow: then new locks may be missing until it is
   * replaced, but all that it has is true.
   */
  append(entries: readonly Entry[]): void;
  /** Replaces its content, and creates it the first time. Throws an Error like {@link append}. */
  replace(entries: readonly Entry[]): void;
  /**
   * Begins the next journal with these entries. What is appended goes to both, until {@link finishNext} puts
   * it in place; a failure, or a {@link replace}, gives it up. Both throw an Error when there is no room.
   * Absent where a worker writes, which holds nobody up.
   */
  beginNext?(entries: readonly Entry[]): void;
  finishNext?(): void;
  /** Where a worker writes: calls `done` when it has dealt with all changes so far. */
  afterWrites?(done: () => void): void;
  /**
   * Finds a session that a dead daemon had, and calls `proceed` with it if `isProven` accepts it; else with
   * undefined, or with a fault when journals cannot be read now. The session is this daemon's from then on:
   * no other one finds it, unless `proceed` returns false.
   */
  take(
    session: string,
    isProven: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
    asker?: Asker,
  ): void;
  /**
   * Calls `done` with the locks of dead daemons to which clients may come back, within the call or a second:
   * without them if the journals cannot be read by then.
   */
  left(done: (left: LeftNames) => void): void;
  /**
   * Deletes the journals to which no client can come back. Calls `done` with what stays in memory, within the
   * call or later.
   */
  tidy(done: (weights: Weights) => void): void;
  /** Leaves the journal of this daemon to others; `isEmpty`: there is nothing in it for them. */
  close(isEmpty: boolean): void;
}

/** A journal of another daemon that has ended, as far as it was read. */
interface DeadJournal {
  readonly path: string;
  readonly fd: number;
  /** How much was read. */
  bytes: number;
  run: Run | undefined;
  /** How far the wall clock is ahead of its writer's, in milliseconds: the times here include that. */
  setMs: number;
  /** See {@link Run.deadMs}. */
  deadMs: number;
  /** The longest grace of a session or lock that was ever in it, in milliseconds. */
  graceMs: number;
  /** Its locks by their names, without slots; undefined until that is needed. See {@link indexOf}. */
  index: Map<string, IndexedName> | undefined;
  /** Until when another daemon works on it, as far as is known. */
  busyMs: number;
  readonly sessions: Map<string, DeadSession>;
}

/** A session in that journal; see {@link TakenSession}. */
interface DeadSession {
  saved: SavedSession;
  readonly requests: Map<number, SavedRequest>;
  highestId: number;
  weight?: number;
}

/**
 * Returns for how many locks of `locksMax` a session counts until it is resumed ([P-92]). Locks with short
 * texts count as a third: a client that died with its daemon needs room to take them anew.
 */
function weightOf({ requests }: DeadSession): number {
  let weight = 0;
  for (const request of requests.values()) {
    const names = request.wanted.names.length;
    const bytes = names * NAME_BYTES + JSON.stringify(request).length * CHARACTER_BYTES;
    weight += Math.min(names, bytes / LOCK_BYTES.directory);
  }
  return Math.ceil(weight);
}

type IsProven = (saved: SavedSession, id: string) => boolean;
type Proceed = (taken: ReadonlyMap<string, TakenSession>) => boolean;

/**
 * Returns the journal from which a session is continued. Two have it if a daemon died while it took it over:
 * its own copy may not be whole. Or a Terraform job has sent its LOCK to two daemons, and waits at the second
 * for itself.
 */
function bestCopy(journals: readonly DeadJournal[], id: string): DeadJournal | undefined {
  const all = ({ sessions }: DeadJournal) => [...sessions.get(id)?.requests.values() ?? []];
  const held = (journal: DeadJournal) => all(journal).filter(({ places }) => places[0]?.token !== 0);
  return journals.filter(({ sessions }) => sessions.has(id))
    .sort((one, other) => all(other).length - all(one).length || held(other).length - held(one).length)[0];
}

type SavedPlace = SavedRequest["places"][number];

/** A lock in a journal, with the ids of its session and its own. */
interface SavedLock {
  readonly id: string;
  readonly lock: number;
  readonly saved: SavedRequest;
  readonly session: SavedSession;
}

/** The locks on a name and its slots. */
interface IndexedName {
  readonly locks: Map<SavedPlace, SavedLock>;
  /** What they hold, for each slot; undefined when that has to be found out anew. */
  held: Map<string, HeldName> | undefined;
}

/** Until when a name is taken in each mode, and by least holds alone: in milliseconds since 1970. */
interface HeldName {
  /** Infinity: for as long as a client may come back. */
  readonly modes: Map<Mode, number>;
  keptMs: number;
  /** For how long after the death of their daemon its holders may come back, in milliseconds. */
  awaitedMs: number;
}

/** The journals of a directory: that of this daemon, and those of daemons that have ended. */
export class Journals implements SessionJournals {
  readonly #calls: FileCalls;
  readonly #directory: string;
  readonly #clock: Pick<Clock, "now" | "wallMs">;
  #run: Run;
  #generation = 0;
  /** The first line of the journal. */
  #head: Run | undefined;
  #path: string;
  /** Whether its file could be neither written nor deleted: the next daemon would trust it. */
  isOutdated = false;
  /** Called at that moment: nothing more may be answered, or written to other files. */
  onOutdated: ((error: Error) => void) | undefined;
  #fd = -1;
  #bytes = 0;
  #bytesMax = BYTES_MAX;
  /** The journal that is being written to replace this one. */
  #next: { readonly fd: number; readonly head: Run; bytes: number } | undefined;
  /** The lines of the journal, once there was no room for another. */
  #lines: Lines | undefined;
  readonly #dead = new Map<string, DeadJournal>();
  /** How many of them are worked on. None is closed meanwhile: another file would get its descriptor. */
  #takings = 0;
  readonly #status = emptyStatus();
  /** Whether the file of a name may still have a grace mark of a run. Not asked where that takes long. */
  mayHaveMark: (name: string, run: number) => boolean = () => true;
  /** Called with the number of locks whose `ttl` was not over when their journal had to be deleted. */
  onDropped: ((locks: number) => void) | undefined;

  /**
   * Returns how much a new daemon should avoid each slot; 0: not at all. It avoids those of all journals. If
   * these are all slots, only those of dead daemons whose journal has a session left: the marks of the others
   * count for nothing. The later a daemon has ended, the sooner its clients come back.
   */
  static slotsToAvoid(
    calls: FileCalls,
    directory: string,
    { clock, onDropped }: Partial<Pick<Journals, "onDropped">> & { readonly clock: Clock },
  ): (slot: number) => number {
    if (slotsOfJournals(directory).size < MARK_SLOTS) {
      // Listed again while no other daemon can start: one may have come and gone by then.
      let slots: ReadonlySet<number> | undefined;
      return (slot) => Number((slots ??= slotsOfJournals(directory)).has(slot));
    }
    const journals = new Journals(calls, directory, clock, { run: -1, slot: -1 });
    journals.onDropped = onDropped;
    const all = journals.#all() ?? [];
    journals.close(false);
    // A death that is not noted yet is the latest, also after a restart of the machine.
    const noted = ({ run }: DeadJournal) => run?.deadMs ?? Number.MAX_VALUE;
    const byDeath = all.filter(({ sessions }) => sessions.size > 0)
      .sort((one, other) => noted(one) - noted(other)).map(({ run }) => run?.slot);
    return (slot) => 1 + byDeath.lastIndexOf(slot);
  }

  /**
   * Returns a number for a run of a daemon with that slot. Not one of an earlier run whose marks may still be
   * there, and count for nothing: they would count for this one.
   */
  static newRun(calls: FileCalls, directory: string, slot: number): number {
    for (let tries = 1;; tries++) {
      const run = newRun();
      const fd = calls.open(`${directory}/${PRIVATE_DIRECTORY}/${ENDED}/${slot}-${run}`, "existing");
      if (fd >= 0) calls.close(fd);
      if (fd < 0 || tries === TRIES_MAX) return run;
    }
  }

  /** This daemon has no journal before the first {@link replace}. */
  constructor(calls: FileCalls, directory: string, clock: Pick<Clock, "now" | "wallMs">, run: Run) {
    this.#calls = calls;
    this.#clock = clock;
    this.#run = run;
    this.#directory = `${directory}/${PRIVATE_DIRECTORY}`;
    this.#path = this.#newPath();
  }

  #newPath(): string {
    return `${this.#directory}/journal-${this.#run.slot}-${this.#run.run}-${crypto.randomUUID()}`;
  }

  /** Whether this daemon has no journal, or the file server has forgotten its lock on it. */
  isLost(): boolean {
    return this.#fd < 0 || this.#calls.read(this.#fd, new Uint8Array(1), 0) < 0;
  }

  get isLong(): boolean {
    return this.#bytes > this.#bytesMax && !this.#next;
  }

  /**
   * Notes that the file server's clock showed `serverMs` at some moment since `sinceMs` (monotonic). Call it
   * regularly: that clock may drift, or be set.
   */
  noteServerClock(serverMs: number, sinceMs: number): void {
    const knownMs = this.#run.serverEpochMs ?? this.#epochMs;
    // The nearest that is possible: so a slow answer changes nothing.
    const nearestMs = Math.min(Math.max(knownMs, serverMs - this.#clock.now()), serverMs - sinceMs);
    const serverEpochMs = Math.abs(nearestMs - knownMs) < SERVER_CLOCK_READ_MS
      ? knownMs
      : Math.round(nearestMs);
    this.#run = { ...this.#run, serverEpochMs };
    if (this.#head?.serverEpochMs !== serverEpochMs) this.#changeHead({ serverEpochMs });
  }

  /** Writes over the first line, if that is possible. */
  #changeHead(change: Partial<Run>): void {
    if (this.#fd < 0 || !this.#head) return;
    const head = { ...this.#head, ...change };
    const line = new TextEncoder().encode(`${JSON.stringify(head)}\n`);
    if (this.#calls.write(this.#fd, line, 0) === line.length) this.#head = head;
  }

  append(entries: readonly Entry[]): void {
    try {
      if (this.#lines) throw new Error("Cannot write the journal: it has to be replaced first");
      this.#bytes += write(this.#calls, this.#fd, this.#bytes, entries);
      const next = this.#next;
      if (next) next.bytes += write(this.#calls, next.fd, next.bytes, entries);
    } catch (error) {
      this.#dropNext();
      this.#correct(entries);
      throw error;
    }
  }

  replace(entries: readonly Entry[]): void {
    // On NFS all marks count, so none of these files is made.
    if (this.#generation === 0 && !this.#run.isLate) this.#forgetEnded();
    this.#generation ||= 1 + Math.max(0, ...this.#all()?.map(({ run }) => run?.generation ?? 0) ?? []);
    if (this.#run.isLate && this.#head && this.isLost()) {
      // Others may have taken it for that of a dead daemon, and remember that by its name.
      this.#discard();
      if (this.isOutdated) throw new Error(`Cannot delete ${this.#path}, which is out of date`);
      this.#path = this.#newPath();
    }
    try {
      this.beginNext(entries);
      this.finishNext();
    } catch (error) {
      // From then on each change is noted at once; but a worker is told of some by this list alone, and the
      // times change when the clock is set.
      const isNews = this.#run.isLate || this.#head?.epochMs !== this.#epochMs;
      if (!this.#lines || isNews) this.#correct(entries, { isAll: true });
      throw error;
    }
  }

  /**
   * Notes changes without more room than there is: over the lines that they replace, or in what is left at
   * the end. `isAll`: nothing else is true any more.
   */
  #correct(entries: readonly Entry[], { isAll = false } = {}): void {
    if (this.#fd < 0) return;
    try {
      const lines = this.#lines ??= this.#findLines();
      for (const end of isAll ? endsIn(lines, entries) : []) this.#note(end, lines);
      const lacking = entries.filter((entry) => !this.#note(entry, lines));
      if (isAll && this.#head) this.#head = { ...this.#head, epochMs: this.#epochMs };
      if (lacking.length > 0 && this.#head) this.#head = { ...this.#head, isLate: true };
      this.#put(0, `${JSON.stringify(this.#head)}\n`);
      // What they were before is not true either.
      for (const [id, lock] of lacking) this.#note([id, lock], lines);
    } catch (error) {
      const result = this.#discard();
      if (!this.isOutdated) return;
      const state = `it can be neither written nor deleted (${errnoName(-result)})`;
      const reason = (error as Error).message;
      this.onOutdated?.(new Error(`Cannot go on without ${this.#path}: ${state}; mend the disk. ${reason}`));
    }
  }

  /** Deletes a journal that cannot be kept true. Returns the result of unlink(2). */
  #discard(): number {
    const result = this.#calls.unlink(this.#path);
    this.isOutdated = result < 0 && result !== -ERRNO.ENOENT;
    this.#closeOwn();
    return result;
  }

  /** Notes one change. Returns whether there was room. */
  #note(entry: Entry, lines: Lines): boolean {
    const [id, lock, value] = entry;
    const line = lines.get(id)?.get(lock);
    const text = JSON.stringify(entry);
    const length = new TextEncoder().encode(text).length;
    if (line && length <= line.length) {
      this.#put(line.at, text + " ".repeat(line.length - length));
      if (!value) placeLine(lines, entry, line);
      return true;
    }
    if (!value) return true;
    if (lock !== null && !lines.has(id)) return false;
    // There may be bytes enough, and no inode for the journal that is to replace this one.
    if (this.#bytes > 2 * this.#bytesMax) return false;
    const bytes = new TextEncoder().encode(lineOf(entry));
    const written = this.#calls.write(this.#fd, bytes, this.#bytes);
    if (written < bytes.length) {
      this.#put(this.#bytes, " ".repeat(Math.max(0, written)));
      return false;
    }
    placeLine(lines, entry, { at: this.#bytes, length: written - 1 });
    this.#bytes += written;
    return true;
  }

  /** Writes over a part of the journal, which takes no room. */
  #put(at: number, text: string): void {
    writePiece(this.#calls, this.#fd, at, text);
  }

  /** Finds the lines of this journal, and wipes those that were not written whole. */
  #findLines(): Lines {
    const lines: Lines = new Map();
    if (this.#calls.status(this.#fd, this.#status) < 0) throw new Error("Cannot read the journal");
    this.#put(this.#bytes, " ".repeat(Math.max(0, this.#status.size - this.#bytes)));
    const encoder = new TextEncoder();
    let at = 0;
    const isRead = this.#readPieces(this.#fd, 0, (text) => {
      for (const line of text.split("\n").slice(0, -1)) {
        const [entry, length] = [parse(line), encoder.encode(line).length];
        if (entry && !("run" in entry)) placeLine(lines, entry, { at, length });
        at += length + 1;
      }
    });
    if (!isRead) throw new Error("Cannot read the journal");
    return lines;
  }

  close(isEmpty: boolean): void {
    this.#dropNext();
    if (isEmpty || this.isOutdated) this.#calls.unlink(this.#path);
    else if (this.#run.isLate) this.#changeHead({ isClosed: true });
    this.#closeOwn();
    for (const { fd } of this.#dead.values()) this.#calls.close(fd);
    this.#dead.clear();
  }

  #closeOwn(): void {
    if (this.#fd >= 0) this.#calls.close(this.#fd);
    this.#fd = -1;
    this.#lines = undefined;
  }

  get #epochMs(): number {
    return Math.round(epochMsOf(this.#clock));
  }

  beginNext(entries: readonly Entry[]): void {
    this.#dropNext();
    const scratch = this.#path + NEW;
    const fd = this.#calls.open(scratch, "open-or-create" satisfies OpenMode);
    if (fd < 0) throw new Error(`Cannot write ${scratch}: ${errnoName(-fd)}`);
    // As long as any that may have to be written over it: with `true`, or after the clock was set.
    const [epochMs, generation] = [this.#epochMs, this.#generation];
    const head: Run = { ...this.#run, epochMs, generation, isLate: this.#run.isLate ?? false };
    const next = this.#next = { fd, head, bytes: 0 };
    try {
      const locked = this.#calls.tryLock(fd, LOCK_WRITE, OWNER_BYTE, 1);
      if (locked < 0) throw new Error(`Cannot lock ${scratch}: ${errnoName(-locked)}`);
      next.bytes = write(
        this.#calls,
        fd,
        0,
        entries,
        `${JSON.stringify(head)}${head.isLate ? HEAD_ROOM : ""}\n`,
      );
    } catch (error) {
      this.#dropNext();
      throw error;
    }
  }

  finishNext(): void {
    const next = this.#next;
    assert(next, "the next journal was begun");
    try {
      Deno.renameSync(this.#path + NEW, this.#path);
    } catch (error) {
      this.#dropNext();
      throw error;
    }
    this.#closeOwn();
    this.#next = undefined;
    this.isOutdated = false;
    this.#fd = next.fd;
    this.#head = next.head;
    this.#bytes = next.bytes;
    this.#bytesMax = Math.max(BYTES_MAX, 2 * next.bytes);
  }

  #dropNext(): void {
    if (!this.#next) return;
    this.#calls.close(this.#next.fd);
    this.#calls.unlink(this.#path + NEW);
    this.#next = undefined;
  }

  /**
   * Returns the journals of daemons that have ended, read to their ends; undefined if there may be others, as
   * without a free descriptor.
   */
  #all(): DeadJournal[] | undefined {
    let names: ReadonlySet<string>;
    try {
      names = new Set([...Deno.readDirSync(this.#directory)].map(({ name }) => name));
    } catch {
      return undefined;
    }
    for (const [name, { fd }] of this.#dead) {
      if (names.has(name) || this.#takings > 0) continue;
      this.#calls.close(fd);
      this.#dead.delete(name);
    }
    const [awaited, overdue]: [DeadJournal[], DeadJournal[]] = [[], []];
    for (const name of names) {
      const journal = NAME.test(name) ? this.#dead.get(name) ?? this.#open(name) : undefined;
      if (journal === "unreadable") return undefined;
      if (!journal) continue;
      if (!this.#read(journal) && !this.#isOverdue(journal)) return undefined;
      if (!this.#isOverdue(journal)) awaited.push(journal);
      else if (this.#living(journal.sessions.values()).next().done) this.#remove(journal);
      else {
        overdue.push(journal);
        // Before the next one is read: all together may not fit into the memory.
        this.#dropExcess(overdue);
      }
    }
    const journals = [...awaited, ...overdue];
    for (const journal of journals) this.#noteDeath(journal);
    return journals;
  }

  /** Deletes the largest journals while they are too large together, and the oldest of too many. */
  #dropExcess(overdue: DeadJournal[]): void {
    const isLarge = () => overdue.reduce((sum, { bytes }) => sum + bytes, 0) > OVERDUE_BYTES_MAX;
    while (isLarge() || overdue.length > OVERDUE_MAX) {
      overdue.sort(isLarge() ? (a, b) => a.bytes - b.bytes : (a, b) => b.deadMs - a.deadMs);
      const journal = overdue.pop() as DeadJournal;
      const locks = [...this.#living(journal.sessions.values())].length;
      if (this.#remove(journal)) this.onDropped?.(locks);
    }
  }

  /**
   * Deletes a journal. An empty file stays, so that the grace marks of its run do not count again. Returns
   * whether there was room for that.
   */
  #remove(journal: DeadJournal): boolean {
    const { run, path, graceMs } = journal;
    // One that lacks a lock does not know the grace of that either. Without a grace there is no mark.
    if (run && !run.isLate && graceMs > 0) {
      const fd = this.#calls.open(this.#endedPath(run), "open-or-create");
      if (fd < 0) return false;
      this.#calls.close(fd);
    }
    // Its daemon may have died while it wrote the next one.
    for (const each of [path + NEW, path]) this.#calls.unlink(each);
    journal.sessions.clear();
    journal.index = undefined;
    return true;
  }

  #endedPath({ run, slot }: Run): string {
    return `${this.#directory}/${ENDED}/${slot}-${run}`;
  }

  /** Deletes what stays of old journals, and of an earlier run with the number of this one. */
  #forgetEnded(): void {
    this.#calls.unlink(this.#endedPath(this.#run));
    const directory = `${this.#directory}/${ENDED}`;
    try {
      Deno.mkdirSync(directory, { recursive: true });
      // Only names of ours: while root works here, the directory's owner can link a folder to any other.
      const filesIn = (folder: string, ours: RegExp) =>
        [...Deno.readDirSync(folder)].flatMap(({ name }) => ours.test(name) ? [`${folder}/${name}`] : []);
      const left = [...filesIn(this.#directory, /^journal-.+\.new$/), ...filesIn(directory, /^\d+-\d+$/)];
      for (const path of left.slice(0, ENDED_LOOKS_MAX)) {
        const { mtime } = Deno.statSync(path);
        const isOld = mtime !== null && this.#clock.wallMs() - mtime.getTime() > ENDED_MS;
        if (isOld) this.#calls.unlink(path);
      }
    } catch {
      // Another daemon does the same now, or the next one will.
    }
  }

  /**
   * Notes when its daemon was seen dead, for those who look when this one has ended: otherwise each of them
   * would count a grace anew. Hosts that share a directory have no such clock in common.
   */
  #noteDeath(journal: DeadJournal): void {
    const { run, deadMs } = journal;
    if (!run || run.deadMs !== undefined || this.#run.isLate || this.#run.slot < 0) return;
    this.#whileTaking(journal, (write) => write([{ ...run, deadMs }]));
  }

  /** Opens a journal, if its daemon has ended. */
  #open(name: string): DeadJournal | "unreadable" | undefined {
    const path = `${this.#directory}/${name}`;
    const fd = this.#calls.open(path, "existing");
    // One that was deleted, or that belongs to another user, has nothing for this daemon.
    if (fd < 0) return ["ENOENT", "EACCES"].includes(errnoName(-fd)) ? undefined : "unreadable";
    const owner = this.#calls.conflicting(fd, LOCK_WRITE, OWNER_BYTE, 1);
    // A living daemon may have replaced it just now.
    const links = owner === LOCK_UNLOCK ? this.#calls.links(fd) : Math.min(owner, 0);
    if (links < 1) {
      this.#calls.close(fd);
      return links < 0 ? "unreadable" : undefined;
    }
    const deadMs = this.#clock.now();
    const unread = {
      bytes: 0,
      run: undefined,
      setMs: 0,
      graceMs: 0,
      index: undefined,
      busyMs: 0,
      sessions: new Map(),
    };
    const dead = { path, fd, deadMs, ...unread };
    this.#dead.set(name, dead);
    return dead;
  }

  /** Whether every client has given up, and no grace mark of that daemon can still count. */
  #isOverdue({ deadMs, graceMs }: DeadJournal): boolean {
    return this.#clock.now() >= deadMs + Math.max(2 * graceMs, KEPT_MS_MIN);
  }

  /** Yields the locks of sessions that have a `ttl` which is not over. */
  #living(sessions: Iterable<DeadSession>): IteratorObject<SavedRequest> {
    const wallMs = this.#clock.wallMs();
    const lives = ({ endsMs, places }: SavedRequest) =>
      places[0]?.token !== 0 && endsMs !== null && endsMs > wallMs;
    return Iterator.from(sessions).flatMap(({ requests }) => requests.values()).filter(lives);
  }

  /**
   * Returns what is left of the locks on `name` of a run of a daemon that has ended, and left a grace mark
   * there; undefined if that is not known.
   */
  leftOn({ run, slot }: Run, name: string): Left | undefined {
    const isIts = (journal: DeadJournal) => journal.run?.run === run && journal.run.slot === slot;
    const known = [...this.#dead.values()].find(isIts);
    if (known && !this.#read(known)) return undefined;
    const journal = known ?? this.#all()?.find(isIts);
    if (journal) return journal.run?.isLate ? undefined : this.#leftIn(journal, name);
    return this.isOver({ run, slot }) ? NOTHING_LEFT : undefined;
  }

  /** Whether the journal of a run was deleted, so that all its grace marks count for nothing. */
  isOver(run: Run): boolean {
    const fd = this.#calls.open(this.#endedPath(run), "existing");
    if (fd >= 0) this.#calls.close(fd);
    return fd >= 0;
  }

  #leftIn(journal: DeadJournal, name: string): Left {
    const now = this.#clock.now();
    const wallMs = epochMsOf(this.#clock) + now;
    let [modes, forMs] = [0, 0];
    const indexed = indexOf(journal).get(withoutSlot(name));
    const held = indexed && (indexed.held ??= heldIn(indexed)).get(name);
    const awaitedMs = Math.max(journal.deadMs + (held?.awaitedMs ?? 0) - now, (held?.keptMs ?? 0) - wallMs);
    for (const [mode, untilMs] of held?.modes ?? []) {
      // No holder comes back after the longest grace. The mark may go then, and all of it at once: as long as
      // it stands, a late client goes on.
      if (untilMs === Infinity && awaitedMs < 0) return NOTHING_LEFT;
      if (untilMs <= wallMs) continue;
      modes |= MODE_BIT[mode];
      forMs = Math.max(forMs, untilMs === Infinity ? awaitedMs : untilMs - wallMs);
    }
    return { mode: union(modes), forMs, deadForMs: now - journal.deadMs };
  }

  /** Returns a client that has a lock on `name` of the run whose grace mark was just looked at. */
  holderOf(name: string, run: number): Party | undefined {
    const isIts = (journal: DeadJournal) =>
      journal.run?.run === run && this.#leftIn(journal, name).mode !== "NL";
    const journal = this.#dead.values().find(isIts);
    const found = journal &&
      locksOn(journal, withoutSlot(name)).find(([place]) => place.name === name && place.mode !== "NL");
    return found && partyAt(...found);
  }

  /**
   * Ends the locks of dead daemons with this token on a name or its slots: these are free, and no daemon
   * continues the locks. Returns who had them.
   *
   * @param free Frees the files of a lock, before its end is written down. Returns false if they did not keep
   * it, and then it is left out.
   */
  break(
    { name, token, slot, why }: Breaking,
    free: (place: SavedPlace, lock: SavedRequest, run: number | undefined) => boolean | Fault,
  ): Party[] | Fault {
    const refusal = (state: string): Fault => {
      return { code: "STORE_UNAVAILABLE", message: `Cannot break ${name} now: ${state}` };
    };
    const journals = this.#all();
    if (!journals) return refusal("the journals of other daemons cannot be read");
    const broken: Party[] = [];
    let fault: Fault | undefined;
    for (const journal of journals) {
      const isRead = this.#whileTaking(journal, (write) => {
        for (const [place, found] of locksOn(journal, name)) {
          if (fault || place.token !== token || place.mode === "NL" || !isInSlot(place.name, slot)) continue;
          const freed = free(place, found.saved, journal.run?.run);
          if (typeof freed === "object") fault = freed;
          if (freed !== true) continue;
          const entry = moved({ ...found.saved, brokenWhy: why }, -journal.setMs);
          if (!write([[found.id, found.lock, entry]])) fault = refusal("there is no room to write it down");
          broken.push(partyAt(place, found));
        }
      });
      if (!isRead) fault ??= refusal("a journal cannot be read, or another daemon writes it");
    }
    return fault ?? distinct(broken);
  }

  take(
    session: string,
    isProven: (saved: SavedSession) => boolean,
    proceed: (taken: TakenSession | Fault | undefined) => boolean,
  ): void {
    let isFound = false;
    const faults = this.takeAll([session], isProven, (taken) => {
      isFound = true;
      return proceed(taken.get(session));
    });
    if (!isFound) proceed(faults.get(session));
  }

  /**
   * Does as {@link take} for many sessions, with the file calls of one. Calls `proceed` once for each journal
   * that has some of them. Returns the faults of those that cannot be taken now.
   */
  takeAll(ids: readonly string[], isProven: IsProven, proceed: Proceed): Map<string, Fault> {
    const journals = this.#all();
    const faults = new Map<string, Fault>();
    const refuse = (refused: readonly string[], why: string) => {
      const fault: Fault = { code: "STORE_UNAVAILABLE", message: `Cannot resume the session: ${why}` };
      for (const id of refused) faults.set(id, fault);
      return faults;
    };
    if (!journals) return refuse(ids, "the journals of other daemons cannot be read now");
    for (const [journal, its] of Map.groupBy(ids, (id) => bestCopy(journals, id))) {
      const taken = journal ? this.#takeFrom(journal, its, isProven, proceed) : [];
      if (typeof taken === "string") {
        refuse(its, taken);
        continue;
      }
      const copies = journals.filter((other) =>
        other !== journal && taken.some((id) => other.sessions.has(id))
      );
      for (const copy of copies) this.#takeFrom(copy, taken, () => true, () => true, ENDING_MS_MAX);
    }
    return faults;
  }

  left(done: (left: LeftNames) => void): void {
    const journals = this.#all() ?? [];
    // A list shows a few of what may be hundreds of thousands: only those are looked at.
    done({
      keys: () => journals.values().flatMap((journal) => indexOf(journal).keys()),
      has: (name) => !this.#awaitedOn(journals, name).next().done,
      get: (name) => describeLeft(this.#withMarks(this.#awaitedOn(journals, name))),
    });
  }

  /**
   * Leaves out, and forgets, the locks whose files were deleted: these are lost, and their names may be
   * another's. Only as many files are read as a list shows holders.
   */
  #withMarks(locks: Iterable<AwaitedLock>): AwaitedLock[] {
    const marked = [];
    for (const awaited of locks) {
      const { journal, place } = awaited;
      const isShown = marked.length < LIST_PARTIES_MAX;
      if (!isShown || this.mayHaveMark(place.name, journal.run?.run ?? -1)) marked.push(awaited);
      else removeFromIndex(indexOf(journal), { places: [place] });
    }
    return marked;
  }

  /** Yields the locks on a name or its slots that are not over. */
  *#awaitedOn(journals: readonly DeadJournal[], name: string): Generator<AwaitedLock> {
    const [epochMs, wallMs] = [epochMsOf(this.#clock), this.#clock.wallMs()];
    for (const journal of journals) {
      const left = new Map<string, boolean>();
      const isLeft = (slot: string) => this.#leftIn(journal, slot).mode !== "NL";
      for (const [place, found] of locksOn(journal, name)) {
        if (!left.getOrInsertComputed(place.name, isLeft)) continue;
        const { saved: { wanted, sinceMs, endsMs }, session: { graceMs, countsTtl } } = found;
        const graceEndsMs = Math.min(epochMs + journal.deadMs + graceMs, countsTtl && endsMs || Infinity);
        const detachedUntil = graceMs > 0 ? Math.round(graceEndsMs) : undefined;
        const untilMs = Math.max(detachedUntil ?? 0, sinceMs + (wanted.atLeastMs ?? 0));
        if (untilMs >= wallMs) yield { journal, place, found, detachedUntil };
      }
    }
  }

  tidy(done: (weights: Weights) => void): void {
    this.#all();
    const weights = new Map<string, number>();
    for (const journal of this.#dead.values()) {
      const isOverdue = this.#isOverdue(journal);
      for (const [id, session] of journal.sessions) {
        const { account = "" } = session.saved;
        // The journal may stay for a year, for the `ttl` of another session.
        if (isOverdue && this.#living([session]).next().done) this.#readLines(journal, lineOf([id, null]));
        else weights.set(account, (weights.get(account) ?? 0) + (session.weight ??= weightOf(session)));
      }
    }
    done(weights);
  }

  /** Returns the sessions that were taken, or why none can be now. */
  #takeFrom(
    journal: DeadJournal,
    ids: readonly string[],
    isProven: IsProven,
    proceed: Proceed,
    waitMs?: number,
  ): string[] | string {
    let result: string[] | string = [];
    const isRead = this.#whileTaking(journal, (write, size) => {
      const { run = -1, generation = 0 } = journal.run ?? {};
      const mayLackRenewals = this.#run.isLate && !journal.run?.isClosed;
      const deadWallMs = this.#epochMs + Math.ceil(journal.deadMs);
      const taken = new Map<string, TakenSession>();
      for (const id of ids) {
        const session = journal.sessions.get(id);
        if (!session || !isProven(session.saved, id)) continue;
        const requests = mayLackRenewals ? renewedAt(session.requests, deadWallMs) : session.requests;
        taken.set(id, { ...session, requests, run, generations: Math.max(1, this.#generation - generation) });
      }
      if (taken.size === 0) return;
      const entries = [...taken].flatMap(([id, session]) => entriesOf(id, session));
      const ends = [...taken.keys()].map((id): Entry => [id, null]);
      // Else they might be in no journal afterwards, or in both.
      if (!this.#reserve(this.#fd, this.#bytes, entries) || !this.#reserve(journal.fd, size, ends)) {
        result = "there is no room to write down its locks here";
      } else if (proceed(taken)) {
        // If only this daemon knows of the ends, it still wipes the old grace marks at a release.
        if (!write(ends)) this.#readLines(journal, ends.map(lineOf).join(""));
        result = [...taken.keys()];
      }
    }, waitMs);
    return isRead ? result : "another daemon continues others of its daemon, try again";
  }

  /** Makes room for changes at the end of a journal, which are not written yet. Returns whether there is. */
  #reserve(fd: number, end: number, entries: readonly Entry[]): boolean {
    // Numbers may have more digits then. Without the end of a line nobody reads past these blanks.
    const blanks = new Uint8Array(2 * new TextEncoder().encode(JSON.stringify(entries)).length).fill(0x20);
    return this.#calls.write(fd, blanks, end) === blanks.length;
  }

  /**
   * Does work on a journal that only one daemon at a time may do: `write` adds entries, and returns whether
   * there was room. Returns false when another daemon works on it for too long, or it cannot be read.
   */
  #whileTaking(
    journal: DeadJournal,
    work: (write: (entries: readonly (Entry | Run)[]) => boolean, size: number) => void,
    waitMs = TAKING_MS,
  ): boolean {
    const { fd } = journal;
    if (this.#clock.now() < journal.busyMs && waitMs === TAKING_MS) return false;
    if (!tryFor(waitMs, () => this.#calls.tryLock(fd, LOCK_WRITE, TAKER_BYTE, 1) >= 0)) {
      journal.busyMs = this.#clock.now() + BUSY_MS;
      return false;
    }
    this.#takings++;
    try {
      if (!this.#read(journal)) return false;
      let { size } = this.#status;
      work((entries) => {
        // After an empty line, since the last one may not have been written whole.
        const lines = new TextEncoder().encode(`\n${entries.map((one) => JSON.stringify(one)).join("\n")}\n`);
        const written = this.#calls.write(fd, lines, size);
        size += Math.max(0, written);
        return written === lines.length;
      }, size);
      return true;
    } finally {
      this.#takings--;
      this.#calls.tryLock(fd, LOCK_UNLOCK, TAKER_BYTE, 1);
    }
  }

  /** Reads what was added since the last time. False after an error: the rest may undo what was read. */
  #read(journal: DeadJournal): boolean {
    this.#followClock(journal);
    return this.#readPieces(journal.fd, journal.bytes, (text, end) => {
      this.#readLines(journal, text);
      journal.bytes = end;
    });
  }

  /** Reads whole lines in pieces, since a journal may be too long for one string. False: an error. */
  #readPieces(fd: number, from: number, use: (text: string, end: number) => void): boolean {
    if (this.#calls.status(fd, this.#status) < 0) return false;
    const { size } = this.#status;
    for (let length = PIECE_BYTES; from < size;) {
      const bytes = new Uint8Array(Math.min(length, size - from));
      if (this.#calls.read(fd, bytes, from) < bytes.length) return false;
      const end = bytes.lastIndexOf(0x0a) + 1;
      if (end === 0 && bytes.length < length) break;
      // One line may be longer than a piece.
      if (end === 0) length *= 2;
      from += end;
      use(new TextDecoder().decode(bytes.subarray(0, end)), from);
    }
    return true;
  }

  /**
   * Moves the times of a journal as far as the wall clock was set since it was written: they are counted by
   * the time since the boot, and on NFS by the file server's clock. Else they count as they are.
   */
  #followClock(journal: DeadJournal): void {
    const { run, setMs, sessions } = journal;
    const apartMs = run && msBetweenBoots(run, this.#run);
    if (run?.epochMs === undefined || apartMs === undefined) return;
    const ms = epochMsOf(this.#clock) - apartMs - run.epochMs - setMs;
    if (Math.abs(ms) < CLOCK_READ_MS) return;
    journal.setMs += ms;
    journal.index = undefined;
    for (const session of sessions.values()) {
      session.saved = moved(session.saved, ms);
      for (const [lock, request] of session.requests) session.requests.set(lock, moved(request, ms));
    }
  }

  /** Takes over what some lines of a journal say. */
  #readLines(journal: DeadJournal, lines: string): void {
    for (const line of lines.split("\n")) {
      const entry = parse(line);
      if (entry && "run" in entry) {
        journal.run = entry;
        this.#followClock(journal);
        // After a restart of the machine it looks as if less time had passed.
        journal.deadMs = Math.min(journal.deadMs, entry.deadMs ?? Infinity);
      }
      if (!entry || "run" in entry) continue;
      const [id, lock, value] = entry;
      const session = journal.sessions.get(id);
      const { saved, requests } = session ?? {};
      const replaced = typeof lock === "number" ? [requests?.get(lock)] : requests?.values() ?? [];
      for (const request of replaced) if (request && journal.index) removeFromIndex(journal.index, request);
      if (typeof lock === "number") {
        if (session) session.highestId = Math.max(session.highestId, lock);
        const request = value && moved(value as SavedRequest, journal.setMs);
        if (request) requests?.set(lock, request);
        else requests?.delete(lock);
        if (request && saved && journal.index) {
          addToIndex(journal.index, { id, lock, saved: request, session: saved });
        }
        const ttlMs = saved?.countsTtl ? Math.min(request?.ttlMs ?? 0, saved.graceMs) : 0;
        journal.graceMs = Math.max(journal.graceMs, ttlMs, request?.wanted.atLeastMs ?? 0);
      } else if (value) {
        const saved = moved(value as SavedSession, journal.setMs);
        if (!saved.countsTtl) journal.graceMs = Math.max(journal.graceMs, saved.graceMs);
        journal.sessions.set(id, { saved, requests: new Map(), highestId: 0 });
      } else journal.sessions.delete(id);
    }
  }
}

/** Returns requests as if each lock with a `ttl` had been renewed at `wallMs`. */
function renewedAt(requests: TakenSession["requests"], wallMs: number): TakenSession["requests"] {
  return new Map(
    requests.entries().map(([lock, saved]) => {
      const { ttlMs, sinceMs, places, wanted: { maxHoldMs } } = saved;
      if (ttlMs === null || places[0]?.token === 0) return [lock, saved];
      return [lock, { ...saved, endsMs: Math.min(wallMs + ttlMs, sinceMs + (maxHoldMs ?? Infinity)) }];
    }),
  );
}

/** Returns how long after the host of one run that of another has booted; undefined: not known. */
function msBetweenBoots(one: Run, other: Run): number | undefined {
  if (one.boot !== undefined && one.boot === other.boot) return 0;
  if (one.serverEpochMs === undefined || other.serverEpochMs === undefined) return undefined;
  return other.serverEpochMs - one.serverEpochMs;
}

/** Returns a session or request with its times moved by `ms`. */
function moved<T extends SavedSession | SavedRequest>(saved: T, ms: number): T {
  const ends = "endsMs" in saved && saved.endsMs !== null ? { endsMs: saved.endsMs + ms } : {};
  return { ...saved, sinceMs: saved.sinceMs + ms, ...ends };
}

/** Where the last line about each session (null) and each of its locks is in a journal. */
type Lines = Map<string, Map<number | null, Line>>;

/** The place of a line, in bytes. */
interface Line {
  readonly at: number;
  readonly length: number;
}

/** Notes where an entry is. After the end of a session, and before its begin, none of its locks counts. */
function placeLine(lines: Lines, [id, lock, value]: Entry, line: Line): void {
  if (lock !== null) lines.get(id)?.set(lock, line);
  else if (value) lines.set(id, new Map([[lock, line]]));
  else lines.delete(id);
}

/** Returns the ends of all sessions and locks that are not among the entries. */
function endsIn(lines: Lines, entries: readonly Entry[]): Entry[] {
  const known = new Set(entries.map(([id, lock]) => `${id} ${lock}`));
  const all = [...lines].flatMap(([id, locks]) => [...locks.keys()].map((lock): Entry => [id, lock]));
  return all.filter(([id, lock]) => !known.has(`${id} ${lock}`));
}

/** Returns the index of a journal. Later lines change it: making it anew for each would stop the daemon. */
function indexOf(journal: DeadJournal): Map<string, IndexedName> {
  if (journal.index) return journal.index;
  const index = new Map<string, IndexedName>();
  for (const [id, { saved: session, requests }] of journal.sessions) {
    for (const [lock, saved] of requests) addToIndex(index, { id, lock, saved, session });
  }
  return journal.index = index;
}

/** Adds a request to an index, unless it waits or is broken. */
function addToIndex(index: Map<string, IndexedName>, found: SavedLock): void {
  if (found.saved.brokenWhy !== undefined) return;
  for (const place of found.saved.places) {
    if (place.token === 0) continue;
    const name = withoutSlot(place.name);
    const indexed = index.getOrInsertComputed(name, () => ({ locks: new Map(), held: undefined }));
    indexed.locks.set(place, found);
    indexed.held = undefined;
  }
}

function removeFromIndex(index: Map<string, IndexedName>, { places }: Pick<SavedRequest, "places">): void {
  for (const place of places) {
    const name = withoutSlot(place.name);
    const indexed = index.get(name);
    if (!indexed?.locks.delete(place)) continue;
    indexed.held = undefined;
    if (indexed.locks.size === 0) index.delete(name);
  }
}

/** Returns the locks in a journal on a name or its slots. */
function locksOn(journal: DeadJournal, name: string): IteratorObject<[SavedPlace, SavedLock]> {
  return indexOf(journal).get(name)?.locks.entries() ?? [].values();
}

/** Describes a lock at one of its places. */
function partyAt(place: SavedPlace, { id, lock, saved, session }: SavedLock): Party {
  const places = saved.places.map((each) => ({ ...each, resource: each }));
  const endsMs = saved.endsMs ?? Infinity;
  const request = { ...saved, id: lock, session: { id, client: session.client }, places, endsMs };
  return partyOf({ ...place, resource: place, request }, 0);
}

/** A lock at one of its places, and until when its client may come back, if it has one. */
interface AwaitedLock {
  readonly journal: DeadJournal;
  readonly place: SavedPlace;
  readonly found: SavedLock;
  readonly detachedUntil: number | undefined;
}

function describeLeft(locks: readonly AwaitedLock[]): LeftName | undefined {
  const held = locks.slice(0, LIST_PARTIES_MAX).map(({ place, found, detachedUntil }) => {
    return { ...partyAt(place, found), ...detachedUntil === undefined ? {} : { detachedUntil } };
  });
  return locks[0] && { held, heldCount: locks.length, slots: locks[0].found.saved.wanted.slots };
}

function heldIn({ locks }: IndexedName): Map<string, HeldName> {
  const held = new Map<string, HeldName>();
  for (const [{ name, mode }, { saved, session: { graceMs, countsTtl } }] of locks) {
    const { sinceMs, endsMs, ttlMs, wanted: { atLeastMs = 0 } } = saved;
    // No client comes back to a session without a grace: it is there for its minimum holds alone.
    const lifeMs = graceMs === 0 ? 0 : countsTtl ? endsMs ?? Infinity : Infinity;
    const known = held.getOrInsertComputed(name, () => ({ modes: new Map(), keptMs: 0, awaitedMs: 0 }));
    known.awaitedMs = Math.max(known.awaitedMs, countsTtl ? Math.min(ttlMs ?? graceMs, graceMs) : graceMs);
    known.modes.set(mode, Math.max(sinceMs + atLeastMs, lifeMs, known.modes.get(mode) ?? 0));
    if (atLeastMs > 0) known.keptMs = Math.max(known.keptMs, sinceMs + atLeastMs);
  }
  return held;
}

/** Returns the line of an entry. Blanks leave room for all that a held lock can become on a full disk. */
function lineOf(entry: Entry): string {
  const [text, [, , value]] = [JSON.stringify(entry), entry];
  if (!value || !("places" in value)) return `${text}\n`;
  const { endsMs, ttlMs, places: [first] } = value;
  const { length } = `${endsMs}${ttlMs}${first?.token}${first?.valueOpen}`;
  return `${text}${" ".repeat(Math.max(0, CHANGING_LENGTH_MAX - length))}\n`;
}

function write(
  calls: FileCalls,
  fd: number,
  offset: number,
  entries: readonly Entry[],
  start = "",
): number {
  let [text, size] = [start, 0];
  for (const entry of entries) {
    text += lineOf(entry);
    if (text.length < PIECE_BYTES) continue;
    size += writePiece(calls, fd, offset + size, text);
    text = "";
  }
  return size + writePiece(calls, fd, offset + size, text);
}

function writePiece(calls: FileCalls, fd: number, offset: number, text: string): number {
  const bytes = new TextEncoder().encode(text);
  const written = bytes.length === 0 ? 0 : calls.write(fd, bytes, offset);
  if (written === bytes.length) return written;
  throw new Error(`Cannot write the journal: ${written < 0 ? errnoName(-written) : "the disk is full"}`);
}

/** Parses a line; undefined for one that was not written whole, or by another program. */
function parse(line: string): Entry | Run | undefined {
  try {
    const entry = JSON.parse(line);
    const isMeant = Array.isArray(entry) ? typeof entry[0] === "string" : typeof entry?.run === "number";
    return isMeant ? entry : undefined;
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
}
