/**
 * The interface between the lock table and the world outside this daemon. A *claim* on a name is this
 * daemon's lock against all other processes; it is as strong as the union of what local sessions hold. The
 * table decides between sessions, and does no input or output. An implementation keeps the claims: kernel
 * locks on a local directory, the same on NFS through a worker, or only a counter when one daemon has the
 * directory to itself.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../client/protocol/messages.ts";
import type { Mode } from "../../client/protocol/modes.ts";
import type { SetValue } from "./commands.ts";
import type { Conversion, Place } from "./request.ts";

/** A request to admit: one name in one mode. A later answer refers to this same object. */
export type Candidate = Place | Conversion;

/**
 * Answer to {@link Claims.admit}: the fencing token of the grant; `"outside"` when another process holds the
 * name; `"later"` when `LockTable.admitted` will be called with the answer; or a refusal.
 */
export type Admission = number | "outside" | "later" | Fault;

/** Keeps the claims of this daemon. */
export interface Claims {
  /**
   * Admits `candidate` if the claim on its name can be at least as strong as `union` (of all modes that would
   * then be held). Unless the answer is a token or `"later"`, the claim is unchanged. The implementation
   * ensures that a grant stands for as long as a client of a session with a grace may rely on it.
   */
  admit(candidate: Candidate, union: Mode, now: number): Admission;

  /**
   * Continues the lock of a daemon that has ended: `place` has its mode and token, `run` is the number in the
   * grace marks of that daemon. Returns false when it is not held any more. Absent where locks end with their
   * daemon.
   */
  reclaim?(place: Place, run: number, union: Mode, now: number): boolean | Fault;

  /**
   * Ensures that the lock stands for its present grace, which a renewal may have prolonged. Absent where each
   * lock has the longest grace from the start.
   */
  prolong?(place: Place): Fault | undefined;

  /**
   * Weakens the claim on a name to exactly `union`; NL means none. Cannot fail. `isOneOfMany`: thousands of
   * names are released at once, so an unused claim may be given up a little later.
   */
  settle(name: string, union: Mode, now: number, isOneOfMany?: boolean): void;

  /** Returns the value block that the last grant of {@link admit} found on the name. */
  value(name: string): ValueBlock | undefined;

  /**
   * Stores a value on a name that is held in PW or EX. After `"later"` the implementation answers the command
   * itself.
   */
  setValue(command: SetValue, name: string): Fault | "later" | undefined;

  /** Closes the value of a name: its holder released the lock, or died. Called before the claim shrinks. */
  closeValue(name: string, how: "released" | "died"): void;

  /** Returns a holder of the name at another daemon, if that has announced it; for people. */
  outsideHolder(name: string): Party | undefined;

  /**
   * False while the server behind the claims does not answer: a request that hangs is then not refused as
   * blocked by others.
   */
  readonly available: boolean;

  /**
   * Whether others are known to block `candidate` until the next retry. Waiters are then not admitted: where
   * claims answer later, two waiters with compatible modes would otherwise ask in turn without end. A request
   * for several names then asks for none of them. The names that it got would have to be released, and their
   * waiters would ask for them at once, again and again.
   */
  keptOut(candidate: Candidate): boolean;

  /**
   * Registers that a request waits for a name that other processes hold: call `LockTable.retry` when trying
   * again makes sense.
   */
  awaitOutside(name: string, mode: Mode, now: number): void;
}

/** How long a request with `wait: 0` may wait for a claim that answers later, in milliseconds. */
export const TRY_ADMISSION_MS = 1_000;
