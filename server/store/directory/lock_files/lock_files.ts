/**
 * Keeps the kernel locks on lock files in step with the lock table, so that external programs and our clients
 * exclude each other. Only the table decides between our own clients. See
 * `docs/internals/design/directories.md#lock-files`.
 *
 * @module
 */
import type { Fault } from "../../../../client/protocol/codes.ts";
import type { Mode } from "../../../../client/protocol/modes.ts";
import type { Candidate } from "../../../lock/admission.ts";
import { ChurnMap } from "../../../runtime/churn_map.ts";
import type { Clock } from "../../../runtime/clock.ts";
import type { Task, Timers } from "../../../runtime/deadlines.ts";
import type { Log } from "../../../runtime/log.ts";
import { take } from "../../../runtime/portable.ts";
import { isPlainName } from "../file_names.ts";
import {
  EXCLUSIVE,
  KernelLocks,
  type KernelLocksOptions,
  type LockResult,
  type Rival,
  type RivalLock,
  SHARED,
  type Strength,
  UNLOCKED,
} from "./kernel_locks.ts";

/** How often a file is tried while another process has it locked. A blocking call could not be cancelled. */
export const POLL_MS = 25;
/** How often idle files are closed, and some of the kernel locks are checked. */
export const TIDY_MS = 1_000;

/** To a program, every mode that may write is exclusive. */
export const STRENGTH: Readonly<Record<Mode, Strength>> = {
  NL: UNLOCKED,
  CR: SHARED,
  PR: SHARED,
  CW: EXCLUSIVE,
  PW: EXCLUSIVE,
  EX: EXCLUSIVE,
};

/** The lock table, as its lock files see it. Methods other than `isAwaited` are called in a batch. */
export interface LockFilesHost {
  readonly clock: Clock;
  readonly timers: Timers;
  /** Whether a request or conversion is waiting for the name. */
  isAwaited(name: string): boolean;
  /** Evaluates the name's waiters again. */
  retry(name: string, now: number): void;
  /** Revokes the name's holders. */
  lose(name: string, now: number): void;
  /** Concludes the requests whose files are no longer pending. */
  conclude(now: number): void;
}

/** Whether the kernel allows a grant. */
export type FileAdmission = true | "external" | Fault;

/** The strongest mode that another process holds, or why that is unknown. */
export type ExternalMode = Mode | null | Fault;

/** What is known about the file of a plain name that is held or awaited. */
export class LockFile {
  /** The kernel lock that we are known to have. */
  locked: Strength = UNLOCKED;
  /** What the table's holders require. It exceeds {@link locked} until a restored lock has its file. */
  needed: Strength = UNLOCKED;
  /** The weakest lock that has been refused since the last poll. */
  refusal: { readonly strength: Strength; readonly by: Rival | Fault } | undefined;
  /** When we last found that the file was deleted, or that the NFS server had dropped our lock. */
  lapsedMs = -Infinity;
  /** Whether a program has taken the file from its holders, who are about to be revoked. */
  isTaken = false;

  constructor(readonly name: string) {}
}

/** What local and NFS directories have in common. They differ in where the system calls run. */
export abstract class LockFiles {
  protected readonly host: LockFilesHost;
  protected readonly files = new ChurnMap<string, LockFile>();
  /**
   * The files that were refused, restored or found unlocked, and must be tried again. The next one is first.
   */
  protected readonly polled = new Set<LockFile>();
  protected readonly timer: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.onTimer(now) };
  readonly #log: Log;
  /** The files that the current round of checks has not reached. */
  #unchecked: LockFile[] = [];
  readonly #pollIntervalMs: number;
  /** When to poll and to tidy next. */
  #pollMs = 0;
  #tidyMs: number;

  /** `log` must be throttled. */
  constructor(host: LockFilesHost, log: Log, pollIntervalMs = POLL_MS) {
    this.#pollIntervalMs = pollIntervalMs;
    this.host = host;
    this.#log = log;
    this.#tidyMs = host.clock.now() + TIDY_MS;
    host.timers.set(this.timer, host.clock.now());
  }

  /** Raises the kernel lock to cover `union`, the modes that are held once `candidate` is granted. */
  admit(candidate: Candidate, union: Mode): FileAdmission {
    const { mode, resource: { name } } = candidate;
    if (mode === "NL" || !isPlainName(name)) return true;
    const file = this.fileOf(name);
    const strength = STRENGTH[union];
    const admission = file.locked >= strength || this.raise(file, strength, candidate);
    // If the name is passing to a weaker holder, `settle` follows and lowers the kernel lock.
    if (admission === true && strength > file.needed) file.needed = strength;
    return admission;
  }

  /** Lowers the kernel lock to what `union` requires. */
  settle(name: string, union: Mode): void {
    const file = this.files.get(name);
    if (!file || STRENGTH[union] >= file.needed) return;
    file.needed = STRENGTH[union];
    this.lower(file);
  }

  /** Locks the file of a restored lock as soon as possible. Its holder keeps the lock meanwhile. */
  restore(name: string, union: Mode): void {
    if (union === "NL" || !isPlainName(name)) return;
    const file = this.fileOf(name);
    file.needed = STRENGTH[union];
    this.poll(file);
  }

  /** Whether this term's kernel lock on a held name is known to have been missing at some time since then. */
  hasLapsedSince(name: string, sinceMs: number): boolean {
    return (this.files.get(name)?.lapsedMs ?? -Infinity) > sinceMs;
  }

  /** Whether a worker is about to report on the name's file. */
  abstract isPending(name: string): boolean;
  /** Asks the kernel about a plain name's other holders. Calls `done` within a second. */
  abstract inspect(name: string, done: (mode: ExternalMode) => void): void;
  /** Asks the kernel about our own lock, and so updates {@link hasLapsedSince}. Calls `done` likewise. */
  abstract verify(name: string, done: (fault?: Fault) => void): void;
  /** Releases all kernel locks. */
  abstract close(): void;
  /** Tries to lock a file for a new grant. */
  protected abstract raise(file: LockFile, strength: Strength, candidate: Candidate): FileAdmission;
  /** Gives up what exceeds `file.needed`, and forgets a file that is no longer in use. */
  protected abstract lower(file: LockFile): void;
  protected abstract onTimer(now: number): void;

  /** Describes held names whose files cannot be locked. Too slow for the hot path. */
  get problem(): string | undefined {
    const refusals = [...this.polled].flatMap(({ locked, needed, refusal }) =>
      locked < needed && typeof refusal?.by === "object" ? refusal.by : []
    );
    if (refusals.length === 0) return undefined;
    return `${refusals.length} held names lack their lock files. See directory.failed in the log.`;
  }

  protected fileOf(name: string): LockFile {
    let file = this.files.get(name);
    if (!file) this.files.set(name, file = new LockFile(name));
    return file;
  }

  protected poll(file: LockFile): void {
    this.polled.add(file);
    this.schedule(this.host.clock.now() + this.#pollIntervalMs);
  }

  /** Makes the timer run by `dueMs`. */
  protected schedule(dueMs: number): void {
    const { timer } = this;
    if (timer.heapIndex === -1 || dueMs < timer.dueMs) this.host.timers.set(timer, dueMs);
  }

  /** When the timer must run next. */
  protected get nextDueMs(): number {
    return this.polled.size > 0 ? Math.min(this.#pollMs, this.#tidyMs) : this.#tidyMs;
  }

  protected isPollDue(now: number): boolean {
    return now >= this.#pollMs;
  }

  /** Removes up to `count` files from those that are polled, and returns the lock to try on each. */
  protected takePolled(count: number, now: number): Map<LockFile, Strength> {
    this.#pollMs = now + this.#pollIntervalMs;
    const tries = new Map<LockFile, Strength>();
    for (const file of take(this.polled, count)) {
      this.polled.delete(file);
      const isAwaited = file.refusal !== undefined && this.host.isAwaited(file.name);
      if (!isAwaited && file.locked >= file.needed) file.refusal = undefined;
      // A restored holder comes first, because only a refusal of its own lock can revoke it.
      tries.set(file, isAwaited && file.locked >= file.needed ? file.refusal!.strength : file.needed);
    }
    return tries;
  }

  /** Returns undefined unless it is time to tidy, and then up to `count` locked files to check. */
  protected takeUnchecked(count: number, now: number): LockFile[] | undefined {
    if (now < this.#tidyMs) return undefined;
    this.#tidyMs = now + TIDY_MS;
    if (this.#unchecked.length === 0) this.#unchecked = [...this.files.values()];
    return this.#unchecked.splice(-count).filter(({ locked }) => locked !== UNLOCKED);
  }

  /** Notes the result of a lock call, without calling the table. */
  protected record(file: LockFile, strength: Strength, result: LockResult): void {
    if (result === "locked") {
      file.locked = strength;
      return;
    }
    if (typeof result === "object") this.#log.warn("directory.failed", { error: result.message });
    // A request that meets a fault is refused, so only holders need another try.
    if (typeof result === "object" && strength > file.needed) return;
    if (result === "lost") {
      // Lock the file again, as after a failover. Revoking would not reach the holder of a lease.
      file.locked = UNLOCKED;
      file.lapsedMs = this.host.clock.now();
    } else if (strength <= (file.refusal?.strength ?? EXCLUSIVE)) file.refusal = { strength, by: result };
    file.isTaken ||= result === "program" && strength <= file.needed;
    this.poll(file);
  }

  /** Tells the table what a call in the background has changed. */
  protected report(file: LockFile, now: number): void {
    const { name, refusal } = file;
    if (file.isTaken) {
      file.isTaken = false;
      file.needed = UNLOCKED;
      this.host.lose(name, now);
    } else if (refusal && file.locked >= refusal.strength) {
      file.refusal = undefined;
      this.host.retry(name, now);
    }
    if (file.refusal || file.locked < file.needed) this.poll(file);
  }

  /** A previous daemon's lock on a name that we hold belongs to our own holders. */
  protected externalMode(name: string, lock: RivalLock | Fault): ExternalMode {
    if (lock && "code" in lock) return lock;
    if (!lock || (lock.rival === "daemon" && this.files.get(name)?.needed)) return null;
    return lock.isShared ? "PR" : "EX";
  }
}

/** How many files one run of the timer polls, and how many it checks. */
const LOCAL_BATCH_SIZE = 500;

/** The lock files of a local directory, whose system calls are fast enough for the main thread. */
export class LocalLockFiles extends LockFiles {
  readonly #kernel: KernelLocks;

  constructor(host: LockFilesHost, options: KernelLocksOptions & { readonly log: Log }) {
    super(host, options.log);
    this.#kernel = new KernelLocks(options);
  }

  override restore(name: string, union: Mode): void {
    super.restore(name, union);
    const file = this.files.get(name);
    // A taken file must stay polled, or its loss would be reported later, and revoke other holders.
    if (!file || file.isTaken || file.locked >= file.needed) return;
    // Lock at once, because a program can take the file for as long as it is unlocked.
    if (this.#lock(file, file.needed) === "locked") this.polled.delete(file);
  }

  isPending(): boolean {
    return false;
  }

  inspect(name: string, done: (mode: ExternalMode) => void): void {
    done(this.externalMode(name, this.#kernel.inspect(name)));
  }

  verify(name: string, done: (fault?: Fault) => void): void {
    const file = this.files.get(name);
    if (file) this.#try(file, file.needed, this.host.clock.now());
    done();
  }

  close(): void {
    this.host.timers.set(this.timer, Infinity);
    this.#kernel.close();
  }

  protected raise(file: LockFile, strength: Strength): FileAdmission {
    const result = file.isTaken ? "program" : this.#lock(file, strength);
    if (typeof result === "string") return result === "locked" || "external";
    this.lower(file);
    return result;
  }

  protected lower(file: LockFile): void {
    if (file.locked > file.needed) this.#lock(file, file.needed);
    if (file.needed === UNLOCKED && !this.polled.has(file)) this.files.delete(file.name);
  }

  protected onTimer(now: number): void {
    for (const [file, strength] of this.takePolled(LOCAL_BATCH_SIZE, now)) this.#try(file, strength, now);
    const unchecked = this.takeUnchecked(LOCAL_BATCH_SIZE, now);
    for (const file of unchecked ?? []) this.#try(file, file.needed, now);
    if (unchecked) this.#kernel.tidy();
    this.schedule(this.nextDueMs);
  }

  #lock(file: LockFile, strength: Strength): LockResult {
    const result = this.#kernel.lock(file.name, strength);
    this.record(file, strength, result);
    return result === "lost" ? this.#lock(file, strength) : result;
  }

  #try(file: LockFile, strength: Strength, now: number): void {
    // Granting another name may have changed or replaced this file since it was listed.
    if (this.files.get(file.name) !== file) return;
    if (!file.isTaken) this.#lock(file, Math.max(strength, file.needed) as Strength);
    this.report(file, now);
    if (this.files.get(file.name) === file) this.lower(file);
  }
}
