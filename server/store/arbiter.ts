/**
 * The interface between a `TableStore` and the source of its tokens, values and external locks.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Guarantee, Party } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { Admission, Admitter, Candidate } from "../lock/admission.ts";
import type { Break, SessionId, SetValue } from "../lock/commands.ts";
import { displayName } from "../lock/paths.ts";
import type { LockRequest, QueueEntry } from "../lock/request.ts";
import type { TakenSession } from "./directory/takeover.ts";

/** A holder as shown to other daemons. */
export interface HolderNote extends Party {
  /** The lock's token in this file, if it differs from `token`. */
  readonly fileToken?: number;
}

/** The locks of other daemons and programs on a name. */
export interface ExternalLocks {
  /** The strongest mode held, or null if there is no lock. */
  readonly mode: Mode | null;
  /** One of the holders, if its daemon has written a holder note. */
  readonly holder: Party | undefined;
  /** Set if the locks could not be read. */
  readonly fault?: Fault;
}

/** Returns other processes' locks on one of the queried names. */
export type ExternalLookup = (name: string) => ExternalLocks;

/** No other process holds the name. */
export const NO_EXTERNAL_LOCKS: ExternalLocks = { mode: null, holder: undefined };

/** Returns the result for a name whose file could not be read. */
export function unknownExternalLocks(name: string, why: string): ExternalLocks {
  const message = `Cannot determine who holds lock "${displayName(name)}": ${why}.`;
  return { ...NO_EXTERNAL_LOCKS, fault: { code: "STORE_UNAVAILABLE", message } };
}

/** Whether a lock is still held, or the fault that prevented the check. */
export type Verdict = boolean | Fault;

/** Receives the holders whose locks were broken, or a fault. */
export type OnBroken = (abandoned: readonly Party[] | Fault, now: number) => void;

/** The callbacks through which an arbiter reports to the lock table. */
export interface ArbiterHost {
  /** Other processes' locks on the name may have changed. */
  retry(name: string, now: number): void;
  /** The kernel lock on the name was lost. */
  lose(name: string, now: number): void;
  /** Delivers the result of an admission that returned `"later"`. */
  admitted(candidate: Candidate, result: Exclude<Admission, "later">, now: number): void;
  /** Calls back, possibly synchronously, once the journal no longer contradicts a grant to the request. */
  beforeResponding(request: LockRequest, respond: () => void): void;
  /** Delivers the result of a value write that returned `"later"`. */
  valueSet(command: SetValue, refusal: Fault | undefined): void;
  /** Whether a session is still open. */
  hasSession(session: SessionId): boolean;
  /** Returns a local holder of the name, for the holder note. */
  holderOf(name: string): HolderNote | undefined;
  /** Reports that a request on another daemon is waiting for the name in `mode`. NL means no waiter. */
  awaited(name: string, mode: Mode, now: number): void;
}

/**
 * Decides the lock table's admissions, and so excludes other daemons, running or dead. The arbiters of a
 * local directory and of the in-memory store are synchronous, while NFS goes through workers, so callbacks
 * may run synchronously or later. Times are monotonic milliseconds.
 */
export interface Arbiter extends Admitter {
  /** What enforces exclusion. */
  readonly guarantee: Guarantee;
  /** See {@link Store.problem}. */
  readonly problem?: string | undefined;
  /** Checks that the daemon still holds the lock, with its mode and token. */
  verify(name: string, lock: QueueEntry, now: number, done: (verdict: Verdict, now: number) => void): void;
  /**
   * Breaks dead daemons' locks with the given name and token. Their clients receive the reason when they
   * resume.
   */
  break(command: Break, now: number, done: OnBroken): void;
  /** See {@link LocalArbiter.resendYieldNotice}. Absent if yield notices do not work across daemons. */
  resendYieldNotice?(name: string): void;
  /** Reads other processes' locks on the names, and calls `done` within one second. */
  inspect(
    names: readonly string[],
    now: number,
    done: (external: ExternalLookup) => void,
    session: SessionId,
  ): void;
  /** See {@link Store.backlogOf}. */
  backlogOf?(session: SessionId): Promise<void> | undefined;
  /**
   * Returns how long the kernel locks on these names, and any later grants, stay valid if the NFS server
   * stops responding now. Returns Infinity on a local directory.
   */
  validForMs(names: Iterable<string>, now: number): number;
  /**
   * When {@link tick} has something to do, or Infinity. Absent if the arbiter uses only the timers of the
   * daemon.
   */
  readonly nextDueMs?: number;
  /** Does all work that is due. */
  tick?(now: number): void;
  /**
   * Acquires the kernel locks for a session that is being restored, and calls `done` once {@link readmit} can
   * return synchronously. `done` returns the ids of the requests that were not restored. Absent on a local
   * directory.
   */
  prepare?(id: string, session: TakenSession, done: () => readonly number[]): void;
  /** See {@link LocalArbiter.clearPredecessorMarks}. Absent where {@link prepare} does that. */
  clearPredecessorMarks?(name: string): void;
  /**
   * Releases all kernel locks ahead of {@link close}, keeping the grace marks of held locks. Absent on NFS,
   * where a worker also closes the journal.
   */
  unlockAll?(): void;
  /** Releases all kernel locks. Resolves when all descriptors are closed, or cannot be. */
  close(): Promise<void>;
}
