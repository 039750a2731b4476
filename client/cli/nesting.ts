/**
 * Detects a locking command that runs inside another. Each command passes its own lock and the locks that
 * enclose it to its child, as JSON in `DISTRILOCK_ENCLOSING`.
 *
 * @module
 */
import type { Client } from "../typescript/client.ts";
import { LockError } from "../typescript/errors.ts";
import type { Lock } from "../typescript/lock.ts";
import { canWaitFor, isCovered, type OuterLock, outerLock, WIDEN_ADVICE } from "../typescript/nesting.ts";
import { UsageError } from "./command.ts";
import type { LockPlan } from "./lock_options.ts";
import { process, quoteNames } from "./output.ts";

type Environment = Readonly<Record<string, string | undefined>>;

interface EnclosingLock extends OuterLock {
  readonly session: string;
  readonly pid: number;
  /** The variables that describe the lock to a command. */
  readonly environment: Environment;
}

/** Adds `DISTRILOCK_ENCLOSING` to the variables that describe `lock`. */
export function withEnclosing(environment: Environment, lock: Lock, { tree }: LockPlan): Environment {
  const own: EnclosingLock = {
    ...outerLock(lock, tree),
    session: lock.session,
    pid: process.pid,
    environment,
  };
  return { ...environment, DISTRILOCK_ENCLOSING: JSON.stringify([...enclosingLocks(), own]) };
}

/**
 * With `isReentrant`, returns the variables of an enclosing lock that covers the plan, if there is one.
 *
 * @throws {LockError} `DEADLOCK` if the plan would wait for an enclosing command.
 */
export async function checkNesting(
  client: Client,
  plan: LockPlan,
  isReentrant = false,
): Promise<Environment | undefined> {
  for (const outer of enclosingLocks()) {
    const isShared = isReentrant && isCovered(outer, plan);
    if (!(isShared || canWaitFor(outer, plan)) || !await isStillHeld(client, outer, isShared)) continue;
    // JSON drops undefined values, which clear the variables of a lock in between.
    if (isShared) return { DISTRILOCK_SLOT: undefined, DISTRILOCK_EXPIRES: undefined, ...outer.environment };
    const advice = isCovered(outer, plan)
      ? 'Use "distrilock lock --reentrant" to share the lock.'
      : WIDEN_ADVICE;
    const message = `Deadlock: an enclosing distrilock command holds ${quoteNames(outer.names)}. ${advice}`;
    throw new LockError({ code: "DEADLOCK", message });
  }
  return undefined;
}

/** A background process keeps its environment after the release, and `--server` may name another store. */
async function isStillHeld(
  client: Client,
  { names, session, pid }: EnclosingLock,
  isRequired: boolean,
): Promise<boolean> {
  try {
    const { held } = await client.who(names[0]!);
    const party = held.find((party) => party.session === session);
    // A lock in its minimum hold is listed even after its command has exited.
    return !!party && (party.keptUntil === undefined || isRunning(pid));
  } catch (error) {
    // Deadlock detection is best effort, because the query needs the `read` permission.
    if (isRequired || !(error instanceof LockError)) throw error;
    return false;
  }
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
