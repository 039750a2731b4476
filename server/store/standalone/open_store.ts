/**
 * Opens the standalone store on a directory. See `docs/internals/design/0032-standalone-store.md`.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { compatible, type Mode } from "../../../client/protocol/modes.ts";
import { assert } from "../../runtime/assert.ts";
import { Deadlines, type Task, type Timed } from "../../runtime/deadlines.ts";
import type { Log } from "../../runtime/log.ts";
import { type ExternalLocks, NO_EXTERNAL_LOCKS } from "../arbiter.ts";
import { lockFileName, lockNameOf } from "../file_names.ts";
import { SECRET_BYTES } from "../format/private_directory.ts";
import { JournalDamagedError } from "../journal/codec.ts";
import type { JournalRecord } from "../journal/records.ts";
import type { Replay } from "../journal/replay.ts";
import { MemoryStore, type MemoryStoreOptions, type Persistence } from "../memory_store.ts";
import { ifExists, openFile, readAt, RecordFile, writeAt } from "./files.ts";
import { Journal, type JournalOptions, type StandaloneRecord, TIMESTAMP_INTERVAL_MS } from "./journal.ts";
import { importLockFiles, removeLockFile, type Reservation } from "./migration.ts";
import { ownDirectory, pathOf } from "./owner.ts";
import { readFloor, TokenCounter } from "./token_counter.ts";
import { ValueFile } from "./value_file.ts";

/** Interval for checking that the owner file has not been deleted or moved. */
const OWNER_CHECK_MS = 1_000;

/** Options of {@link openStandaloneStore}. */
export interface OpenStandaloneOptions
  extends Omit<MemoryStoreOptions, "persistence">, Pick<JournalOptions, "boot" | "onBroken"> {
  /** The directory. Its private subdirectory must exist. */
  readonly directory: string;
  readonly log: Log;
  /** Opens the journal and the value file. Tests replace it to inject faults. Default: {@link openFile}. */
  readonly openRecordFile?: typeof openFile | undefined;
}

/** Opens the store. Throws a LedgerError, a SharingError, a JournalDamagedError or an OS error. */
export function openStandaloneStore(options: OpenStandaloneOptions): MemoryStore {
  const retry: Retry = (name, now) => {
    const names = name === undefined ? [...store.resources.keys()] : [name];
    for (const each of names) store.retry(each, now);
  };
  const persistence = new DirectoryPersistence(options, retry, () => store.lockCount > 0);
  const store: MemoryStore = new MemoryStore({ ...options, persistence });
  return store;
}

/** Returns the secret with which lease keys are hashed. The directory's store must be open. */
export function standaloneSecret(directory: string): Uint8Array {
  using file = openFile(pathOf(directory, "secret"));
  if (file.statSync().size < SECRET_BYTES) {
    writeAt(file, 0, crypto.getRandomValues(new Uint8Array(SECRET_BYTES)));
    file.syncDataSync();
  }
  return readAt(file, 0, SECRET_BYTES);
}

/** Re-evaluates the waiters of a name, or of all names. */
type Retry = (name: string | undefined, now: number) => void;

/** Owns the files of a standalone directory. */
class DirectoryPersistence implements Persistence {
  readonly guarantee = "local";
  readonly log: Log;
  readonly values: ValueFile;
  readonly journal: Journal;
  readonly recovered: Replay;
  readonly epochMs: number;
  readonly damaged: Persistence["damaged"];
  readonly #onBroken: (error: unknown) => void;
  readonly #tokens: TokenCounter;
  /** The locks that daemons of the directory store left behind, by file name. */
  readonly #reserved: Map<string, Reservation>;
  readonly #resources: DisposableStack;

  constructor(options: OpenStandaloneOptions, retry: Retry, hasLocks: () => boolean) {
    const { directory, clock, timers, log, openRecordFile } = options;
    using opening = new DisposableStack();
    const owner = opening.use(ownDirectory(directory));
    const ledgerPath = pathOf(directory, "ledger");
    const ledger = opening.use(openFile(ledgerPath));
    this.log = log;
    this.#tokens = new TokenCounter(ledger, readFloor(ledger, ledgerPath, clock.wallMs()));
    const values = opening.use(new RecordFile<JournalRecord>(pathOf(directory, "values"), openRecordFile));
    this.values = new ValueFile(values, log, options.limits.dataBytesMax);
    this.#reserved = importLockFiles(directory, this.values);
    const file = opening.use(new RecordFile<StandaloneRecord>(pathOf(directory, "sessions"), openRecordFile));
    this.journal = new Journal({ ...options, file, owner });
    this.recovered = this.journal.recovered;
    this.damaged = (fault) => new JournalDamagedError(pathOf(directory, "sessions"), fault);
    this.epochMs = this.journal.epochMs;
    this.#onBroken = options.onBroken;
    const tasks = [
      this.#watchOwner(owner, options),
      this.#expireReservations(options, retry),
      this.#schedulePauseEnd(options, retry),
      this.#recordTime(options, hasLocks),
    ];
    opening.defer(() => tasks.forEach((task) => timers.set(task, Infinity)));
    this.#resources = opening.move();
  }

  /** Stops the daemon if its directory disappears, because a second daemon could then start at that path. */
  #watchOwner(owner: Deno.FsFile, { directory, clock, timers, onBroken }: OpenStandaloneOptions): Task {
    const path = pathOf(directory, "owner");
    const { ino } = owner.statSync();
    const run = (now: number) => {
      if (ifExists(() => Deno.statSync(path))?.ino === ino) timers.set(task, now + OWNER_CHECK_MS);
      else onBroken(new Error(`${path} was deleted or moved while in use. Restart the server.`));
    };
    const task = { dueMs: Infinity, heapIndex: -1, run };
    timers.set(task, clock.now() + OWNER_CHECK_MS);
    return task;
  }

  #recordTime({ clock, timers }: OpenStandaloneOptions, hasLocks: () => boolean): Task {
    const run = (now: number) => {
      if (hasLocks()) this.journal.recordTime();
      timers.set(task, now + TIMESTAMP_INTERVAL_MS);
    };
    const task = { dueMs: Infinity, heapIndex: -1, run };
    timers.set(task, clock.now() + TIMESTAMP_INTERVAL_MS);
    return task;
  }

  /** Frees each name that the directory store left reserved, once its grace period has passed. */
  #expireReservations({ directory, clock, timers }: OpenStandaloneOptions, retry: Retry): Task {
    const deadlines = new Deadlines<Timed & { readonly fileName: string }>(timers, ({ fileName }, now) => {
      assert(this.#reserved.has(fileName), "a reservation expires once");
      this.#reserved.delete(fileName);
      this.#orWarn(() => removeLockFile(`${directory}/${fileName}`));
      retry(lockNameOf(fileName), now);
    });
    for (const [fileName, { graceMs }] of this.#reserved) {
      deadlines.add({ fileName, dueMs: clock.now() + graceMs, heapIndex: -1 });
    }
    return deadlines;
  }

  #schedulePauseEnd({ clock, timers, log }: OpenStandaloneOptions, retry: Retry): Task {
    const run = (now: number) => {
      this.journal.endPause();
      retry(undefined, now);
    };
    const task = { dueMs: Infinity, heapIndex: -1, run };
    if (this.outage === undefined) return task;
    log.warn("store.recovery_pause", { warning: this.outage });
    timers.set(task, clock.now() + this.journal.pauseMs);
    return task;
  }

  #orWarn(work: () => void): void {
    try {
      work();
    } catch (error) {
      this.log.warn("directory.failed", { error });
    }
  }

  get outage(): string | undefined {
    return this.journal.outage;
  }

  nextToken(): number | Fault {
    try {
      return this.#tokens.next();
    } catch (error) {
      this.log.warn("directory.failed", { error });
      return { code: "STORE_UNAVAILABLE", message: "Cannot issue a fencing token. See the server log." };
    }
  }

  raiseTokens(floor: number): number {
    return this.#tokens.raise(floor);
  }

  protect(graceMs: number): void {
    this.journal.protect(graceMs);
  }

  commit(): void {
    try {
      this.values.commit();
    } catch (error) {
      // The response that confirms the value is already queued, and must not be sent.
      this.#onBroken(error);
    }
  }

  blocks(name: string, mode: Mode): boolean {
    if (this.journal.pauseMs > 0) return true;
    if (this.#reserved.size === 0) return false;
    const reservation = this.#reserved.get(lockFileName(name));
    return reservation !== undefined && !compatible(reservation.mode, mode);
  }

  locksOn(name: string): ExternalLocks {
    const reservation = this.#reserved.size > 0 && this.#reserved.get(lockFileName(name));
    const found = reservation ? { mode: reservation.mode, holder: undefined } : NO_EXTERNAL_LOCKS;
    const message = this.outage;
    return message === undefined ? found : { ...found, fault: { code: "STORE_UNAVAILABLE", message } };
  }

  close(): void {
    this.#orWarn(() => this.values.sync());
    this.#resources.dispose();
  }
}
