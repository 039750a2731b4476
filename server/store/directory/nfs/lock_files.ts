/**
 * The lock files of a directory on NFS. Workers make the system calls, in *rounds*. A name counts as held
 * externally until a round has locked its file, so the lock table never waits for the NFS server.
 *
 * @module
 */
import { crc32 } from "node:zlib";
import type { Fault } from "../../../../client/protocol/codes.ts";
import { type Candidate, TRY_ADMISSION_MS } from "../../../lock/admission.ts";
import type { Log } from "../../../runtime/log.ts";
import { isPlainName } from "../file_names.ts";
import { type LockResult, type RivalLock, type Strength, UNLOCKED } from "../lock_files/kernel_locks.ts";
import {
  type ExternalMode,
  type FileAdmission,
  type LockFile,
  LockFiles,
  type LockFilesHost,
  STRENGTH,
} from "../lock_files/lock_files.ts";
import type { LockBatch } from "./calls.ts";
import type { NfsThread } from "./threads.ts";

/** How many files a round polls, and how many it checks. More would delay the requests for new names. */
const BACKGROUND_BATCH_SIZE = 16;
const NFS_POLL_MS = 50;
/** A daemon that hands over needs a moment to close its files, which is not worth reporting. */
const HANDOVER_MS = 2_000;
const NOT_RESPONDING: Fault = {
  code: "STORE_UNAVAILABLE",
  message: "Cannot check the lock file: the NFS server is not responding. Retry later.",
};

/** Options of {@link NfsLockFiles}. */
export interface NfsLockFilesOptions extends Readonly<LockBatch["options"]> {
  readonly threads: readonly NfsThread[];
  /** Schedules a batch, in which due timers run. */
  readonly wake: () => void;
  /** After this long without a response, the NFS server may have dropped this host's locks. */
  readonly trustMs: number;
  /** The name of the previous active daemon. */
  readonly predecessor: string | undefined;
  readonly log: Log;
  /** Counts a lock call in the metrics. */
  readonly record?: (outcome: "ok" | "refused" | "failed", seconds: number) => void;
}

/** A call of `inspect` or `verify`. */
interface Query {
  readonly name: string;
  readonly isInspection: boolean;
  readonly dueMs: number;
  readonly done: (result: RivalLock | Fault) => void;
}

/** The calls that the workers are making. */
interface Round {
  readonly startMs: number;
  readonly tries: ReadonlyMap<LockFile, Strength>;
  readonly queries: readonly Query[];
  readonly locks: Map<string, LockResult>;
  readonly inspected: Map<string, RivalLock | Fault>;
  isComplete: boolean;
  isOverdue: boolean;
}

let lastId = 0;

export class NfsLockFiles extends LockFiles {
  readonly #options: NfsLockFilesOptions;
  readonly #id = ++lastId;
  readonly #sinceMs: number;
  /** The locks that queued requests need. They stay here until a round has tried them. */
  readonly #wanted = new Map<LockFile, Strength>();
  /** The files that the next round must lock or unlock. */
  readonly #changed = new Set<LockFile>();
  /** The queries without a response, oldest first. */
  readonly #queries = new Set<Query>();
  #round: Round | undefined;
  /** The faults of the round whose results are being reported to the table. */
  #faults: Map<LockFile, Fault> | undefined;
  #isClosed = false;

  constructor(host: LockFilesHost, options: NfsLockFilesOptions) {
    super(host, options.log, NFS_POLL_MS);
    this.#options = options;
    this.#sinceMs = host.clock.now();
  }

  isPending(name: string): boolean {
    const file = this.files.get(name);
    return file !== undefined && this.#wanted.has(file);
  }

  inspect(name: string, done: (mode: ExternalMode) => void): void {
    this.#ask(name, true, (result) => done(this.externalMode(name, result)));
  }

  verify(name: string, done: (fault?: Fault) => void): void {
    this.#ask(name, false, (result) => done(result as Fault | undefined));
  }

  #ask(name: string, isInspection: boolean, done: Query["done"]): void {
    const now = this.host.clock.now();
    this.#queries.add({ name, isInspection, dueMs: now + TRY_ADMISSION_MS, done });
    this.schedule(now);
  }

  close(): void {
    this.#isClosed = true;
    this.host.timers.set(this.timer, Infinity);
    for (const thread of this.#options.threads) void thread.call("closeLockFiles", this.#id);
  }

  override get problem(): string | undefined {
    const files = [...this.polled, ...this.#round?.tries.keys() ?? []];
    const isBlocked = files.some(({ refusal }) => refusal?.by === "daemon");
    if (!isBlocked || this.host.clock.now() < this.#sinceMs + HANDOVER_MS) return super.problem;
    return `The previous active server, ${
      this.#options.predecessor ?? "unknown"
    }, still has lock files locked. ` +
      "Their names cannot pass to a new holder until that server exits or its NFS lease expires.";
  }

  protected raise(file: LockFile, strength: Strength, { request }: Candidate): FileAdmission {
    const fault = this.#faults?.get(file);
    if (fault) return fault;
    // Without waiters the file is not polled, so an earlier refusal may be outdated.
    const isRefusalCurrent = this.#faults !== undefined || this.host.isAwaited(file.name);
    if (file.isTaken || (isRefusalCurrent && file.refusal && strength >= file.refusal.strength)) {
      return "external";
    }
    if (!this.#want(file, strength)) return "external";
    // The request needs all its files at the same time, so they must be tried in one round.
    for (const { resource: { name }, mode } of request.entries) {
      if (mode !== "NL" && isPlainName(name)) this.#want(this.fileOf(name), STRENGTH[mode]);
    }
    return "external";
  }

  /** Returns false if the lock is wanted already. */
  #want(file: LockFile, strength: Strength): boolean {
    if (strength <= (this.#wanted.get(file) ?? UNLOCKED)) return false;
    this.#wanted.set(file, strength);
    this.schedule(this.host.clock.now());
    return true;
  }

  protected lower(file: LockFile): void {
    if (file.locked <= file.needed && (file.needed !== UNLOCKED || this.polled.has(file))) return;
    this.#changed.add(file);
    this.schedule(this.host.clock.now());
  }

  protected onTimer(now: number): void {
    if (this.#isClosed) return;
    const { trustMs } = this.#options;
    const round = this.#round;
    const hasProgressed = round?.isComplete === true && this.#finishRound(round, now);
    if (round && !round.isComplete && !round.isOverdue && now >= round.startMs + trustMs) {
      round.isOverdue = true;
      this.#distrust();
    }
    for (const query of this.#queries) {
      if (query.dueMs > now) break;
      this.#respond(query, NOT_RESPONDING);
    }
    if (!this.#round) this.#startRound(hasProgressed, now);
    const running = this.#round;
    const dueMs = !running ? this.nextDueMs : running.isOverdue ? Infinity : running.startMs + trustMs;
    this.host.timers.set(this.timer, Math.min(dueMs, this.#queries.values().next().value?.dueMs ?? Infinity));
  }

  /** Sends the next calls to the workers, if there are any. */
  #startRound(hasProgressed: boolean, now: number): void {
    const tries = hasProgressed || this.isPollDue(now)
      ? this.takePolled(BACKGROUND_BATCH_SIZE, now)
      : new Map<LockFile, Strength>();
    const unchecked = this.takeUnchecked(BACKGROUND_BATCH_SIZE, now);
    const queries = [...this.#queries];
    const verified = queries.flatMap(({ name, isInspection }) =>
      isInspection ? [] : this.files.get(name) ?? []
    );
    for (const file of [...this.#changed, ...this.#wanted.keys(), ...unchecked ?? [], ...verified]) {
      const strength = Math.max(tries.get(file) ?? UNLOCKED, this.#wanted.get(file) ?? UNLOCKED, file.needed);
      if (this.files.get(file.name) === file) tries.set(file, strength as Strength);
    }
    this.#changed.clear();
    if (tries.size === 0 && queries.length === 0 && !unchecked) return;
    // From now on, nothing may be granted under a lock that a worker is about to give up.
    for (const [file, strength] of tries) file.locked = Math.min(file.locked, strength) as Strength;
    const results = { locks: new Map(), inspected: new Map() };
    const round = this.#round = {
      startMs: now,
      tries,
      queries,
      ...results,
      isComplete: false,
      isOverdue: false,
    };
    void this.#runRound(round, unchecked !== undefined);
  }

  async #runRound(round: Round, isTidy: boolean): Promise<void> {
    const { threads, directory, lockFilesMax, idleFilesMax, wake } = this.#options;
    const share = (count: number) => Math.ceil(count / threads.length);
    const options = { directory, lockFilesMax: share(lockFilesMax), idleFilesMax: share(idleFilesMax) };
    const allLocks = [...round.tries].map(([{ name }, strength]) => [name, strength] as const);
    const allInspected = [
      ...new Set(round.queries.filter((query) => query.isInspection).map(({ name }) => name)),
    ];
    await Promise.all(threads.map(async (thread, index) => {
      // Each name belongs to one worker, which has its descriptor.
      const isOwn = (name: string) => crc32(name) % threads.length === index;
      const locks = allLocks.filter(([name]) => isOwn(name));
      const inspected = allInspected.filter(isOwn);
      if (locks.length === 0 && inspected.length === 0 && !isTidy) return;
      const results = await thread.call("lockFiles", {
        owner: this.#id,
        options,
        locks,
        inspected,
        isTidy,
      });
      for (const [index, [name]] of locks.entries()) round.locks.set(name, results.locks[index]!);
      for (const [index, name] of inspected.entries()) round.inspected.set(name, results.inspected[index]);
    }));
    if (this.#isClosed) return;
    round.isComplete = true;
    this.schedule(this.host.clock.now());
    wake();
  }

  /**
   * Reports a round's results to the table. Returns whether more files of holders are worth trying at once.
   */
  #finishRound({ startMs, tries, queries, locks, inspected }: Round, now: number): boolean {
    const faults = this.#faults = new Map<LockFile, Fault>();
    const retried: string[] = [];
    let hasProgressed = false;
    this.#round = undefined;
    for (const [file, strength] of tries) {
      const result = locks.get(file.name)!;
      hasProgressed ||= result === "lost" || (result === "locked" && file.locked < file.needed);
      this.record(file, strength, result);
      this.#options.record?.(outcomeOf(result), (now - startMs) / 1_000);
      if (typeof result === "object") faults.set(file, result);
      if ((this.#wanted.get(file) ?? Infinity) <= strength) {
        this.#wanted.delete(file);
        retried.push(file.name);
      }
    }
    if (now >= startMs + this.#options.trustMs) this.#distrust();
    for (const file of tries.keys()) this.report(file, now);
    for (const name of retried) this.host.retry(name, now);
    this.host.conclude(now);
    this.#faults = undefined;
    for (const query of queries) {
      this.#respond(query, query.isInspection ? inspected.get(query.name) : undefined);
    }
    for (const [file, strength] of tries) {
      const isUnused = strength === UNLOCKED && !this.#wanted.has(file) && !this.polled.has(file);
      if (isUnused) this.files.delete(file.name);
      else this.lower(file);
    }
    return hasProgressed;
  }

  #respond(query: Query, result: RivalLock | Fault): void {
    if (this.#queries.delete(query)) query.done(result);
  }

  /** Has every kernel lock checked before anything more is granted under it. */
  #distrust(): void {
    for (const file of this.files.values()) {
      if (file.locked === UNLOCKED) continue;
      file.locked = UNLOCKED;
      this.poll(file);
    }
  }
}

function outcomeOf(result: LockResult): "ok" | "refused" | "failed" {
  if (result === "locked") return "ok";
  return result === "program" || result === "daemon" ? "refused" : "failed";
}
