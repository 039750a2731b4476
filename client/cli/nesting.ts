/**
 * Detects a locking command that runs inside another. Each command passes its own lock and the locks that
 * enclose it to its child, as JSON in `DISTRILOCK_ENCLOSING`.
 *
 * @module
 */
import type { Client } from "../typescript/client.ts";
import { LockError } from "../typescript/errors.ts";
import type { AcquireOptions, Lock } from "../typescript/lock.ts";
import {
  canWaitFor,
  type InnerRequest,
  isCovered,
  isShared,
  type OuterLock,
  outerLock,
  WIDEN_ADVICE,
} from "../typescript/nesting.ts";
import { UsageError } from "./command.ts";
import type { LockPlan } from "./lock_options.ts";
import { process, quoteNames } from "./output.ts";

type Environment = Readonly<Record<string, string | undefined>>;

interface EnclosingLock extends OuterLock {
  readonly session: string;
  /** The lock's id within its session. */
  readonly id: number;
  readonly pid: number;
  readonly parentPid: number;
  /** The variables that describe the lock to a command. */
  readonly environment: Environment;
}

/** Adds `DISTRILOCK_ENCLOSING` to the variables that describe `lock`. */
export function withEnclosing(environment: Environment, lock: Lock, { tree }: LockPlan): Environment {
  const own: EnclosingLock = {
    ...outerLock(lock, tree),
    session: lock.session,
    id: lock.id,
    pid: process.pid,
    parentPid: process.ppid,
    environment,
  };
  return { ...environment, DISTRILOCK_ENCLOSING: JSON.stringify([...enclosingLocks(), own]) };
}

/**
 * Lists the enclosing locks for the server's deadlock detection, innermost first [P-195]. A lock is proven
 * only if its command has started this one directly, or through other such commands. A script in between may
 * have left this process in the background.
 */
export function describeEnclosing(): AcquireOptions["enclosing"] {
  let awaitingPid: number | undefined = process.ppid;
  return enclosingLocks().filter(({ id }) => id !== undefined).reverse().map(
    ({ session, id, pid, parentPid }) => {
      // Process 1 also adopts orphans, for which it does not wait.
      const proven = pid === awaitingPid && pid !== 1;
      awaitingPid = proven ? parentPid : undefined;
      return { session, lock: id, proven };
    },
  );
}

/**
 * Returns the variables of an enclosing lock that `distrilock lock` may share, if there is one. The other
 * commands always need a lock of their own.
 */
export async function findShared(
  client: Client,
  plan: LockPlan,
  isReentrant: boolean,
): Promise<Environment | undefined> {
  for (const outer of enclosingLocks()) {
    if (!isShared(outer, plan, isReentrant)) continue;
    const isHeld = await isStillHeld(client, outer).catch((error) => {
      if (isReentrant || !(error instanceof LockError)) throw error;
      return false;
    });
    // JSON drops undefined values, which clear the variables of a lock in between.
    if (isHeld) return { DISTRILOCK_EXPIRES: undefined, ...outer.environment };
  }
  return undefined;
}

/**
 * Throws `DEADLOCK` if a request could wait for an enclosing command, whether or not there is contention.
 * `coveredAdvice` applies if the enclosing lock provides everything that is requested.
 */
export async function checkNesting(
  client: Client,
  inner: InnerRequest & Pick<LockPlan, "wait">,
  coveredAdvice = "Run this command outside of that lock, or use another name.",
): Promise<void> {
  if (inner.wait === 0) return;
  for (const outer of enclosingLocks()) {
    if (!canWaitFor(outer, inner)) continue;
    const isHeld = await isStillHeld(client, outer).catch((error) => {
      if (!(error instanceof LockError)) throw error;
      return isRunning(outer.pid);
    });
    if (!isHeld) continue;
    const advice = isCovered(outer, inner) ? coveredAdvice : WIDEN_ADVICE;
    const message = `Deadlock: an enclosing distrilock command holds ${quoteNames(outer.names)}. ${advice}`;
    throw new LockError({ code: "DEADLOCK", message });
  }
}

/**
 * A background process keeps its environment after the release, and `--server` may name another store.
 * Rejects without the `read` permission.
 */
async function isStillHeld(client: Client, { names, session, pid }: EnclosingLock): Promise<boolean> {
  const { held } = await client.who(names[0]!);
  const party = held.find((party) => party.session === session);
  // A lock in its minimum hold is listed even after its command has exited.
  return !!party && (party.keptUntil === undefined || isRunning(pid));
}

function isRunning(pid: number): boolean {
  try {
    return process.kill(pid, 0);
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === "EPERM";
  }
}

function enclosingLocks(): readonly EnclosingLock[] {
  try {
    return [...JSON.parse(process.env.DISTRILOCK_ENCLOSING || "[]")];
  } catch (cause) {
    throw new UsageError("Invalid DISTRILOCK_ENCLOSING: only distrilock may set this variable.", { cause });
  }
}
