/**
 * A lock table with scripted admissions and recorded effects. `lock_scenario.ts` runs scenarios on it.
 *
 * @module
 */
import { Timers } from "../../../server/runtime/deadlines.ts";
import { equal, ok } from "node:assert/strict";
import type { ErrorCode } from "../../../client/protocol/codes.ts";
import type { CancelledState } from "../../../client/protocol/messages.ts";
import { covers, type Mode, MODE_BIT, MODES } from "../../../client/protocol/modes.ts";
import type { Admission, Admitter, Candidate, ValueStore } from "../../../server/lock/admission.ts";
import type { Acquire, Convert, Effect, LockEvent, SessionId } from "../../../server/lock/commands.ts";
import { union } from "../../../server/lock/mode.ts";
import type { LockTableLimits } from "../../../server/lock/refusals.ts";
import { LockTable } from "../../../server/lock/table.ts";
import { checkInvariants } from "../../../server/lock/table_check.ts";
import { SHUTTING_DOWN } from "../../../server/runtime/refusal.ts";

/** The scripted result of an admission. "pending" is "external" while an NFS worker has not reported. */
export type ScriptedResult = "yes" | "external" | "pending" | ErrorCode;

/** A fake `Admitter` that returns scripted results and validates its calls. */
export class ScriptedAdmitter implements Admitter {
  readonly outage = undefined;
  readonly values: ValueStore = { get: () => undefined, set: () => undefined, close() {} };
  /** Chooses the result of each admission. */
  resultFor: (candidate: Candidate) => ScriptedResult = () => "yes";
  /** The admitted mode per name, excluding NL. */
  readonly admitted = new Map<string, Mode>();
  /** Names awaiting a retry, and why. */
  readonly awaited = new Map<string, "external" | "pending">();
  /** How often each method was called. */
  readonly count = { admit: 0, settle: 0 };
  #token = 0;

  admit(candidate: Candidate, mode: Mode): Admission {
    this.count.admit++;
    const { name, heldModes } = candidate.resource;
    for (const held of MODES.filter((one) => (heldModes | MODE_BIT[candidate.mode]) & MODE_BIT[one])) {
      ok(covers(mode, held), "the requested admission covers the candidate and all holders");
    }
    const result = this.resultFor(candidate);
    if (result === "external" || result === "pending") {
      this.awaited.set(name, result);
      return "external";
    }
    if (result !== "yes") return { code: result, message: "Cannot admit: scripted failure" };
    if (!covers(this.admitted.get(name) ?? "NL", mode)) this.admitted.set(name, mode);
    return this.nextToken();
  }

  nextToken(): number {
    return ++this.#token;
  }

  readmit(): void {}

  settle(name: string, mode: Mode): void {
    this.count.settle++;
    if (mode === "NL") this.admitted.delete(name);
    else this.admitted.set(name, mode);
  }

  hasLockFile(): boolean {
    return true;
  }

  isPending(name: string): boolean {
    return this.awaited.get(name) === "pending";
  }
}

/** Limits that no test reaches by accident. */
export const HIGH_LIMITS: LockTableLimits = { locksPerSessionMax: 100_000 };

/** Overrides for the default acquire: name `x`, no timeout. */
export type AcquireOverrides = Partial<Omit<Acquire, "session" | "request" | "mode">> & {
  readonly name?: string;
};

/** A lock table with scripted admissions and a manual clock. */
export class LockFixture {
  readonly admitter = new ScriptedAdmitter();
  readonly timers = new Timers(() => this.runningMs());
  readonly table: LockTable;
  /** Effects that the test has not consumed yet. */
  effects: Effect[] = [];
  /** Unconsumed lock events. Recording starts with {@link watch}. */
  lockEvents: LockEvent[] = [];
  now = 0;
  /** The clock that advances within a command. */
  runningMs = () => 0;

  constructor(limits: Partial<LockTableLimits> = {}) {
    this.table = new LockTable({
      admitter: this.admitter,
      timers: this.timers,
      effects: (effect) => this.effects.push(effect),
      limits: { ...HIGH_LIMITS, ...limits },
      epochMs: () => 0,
    });
  }

  watch(): void {
    this.table.watch((event) => this.lockEvents.push(event));
  }

  /** Counts accesses to locks, waits and conversions during `work`, as a deterministic measure of cost. */
  countAccesses(work: () => void): number {
    let accesses = 0;
    for (const { requests, conversions } of this.table.sessions.values()) {
      for (
        const one of [...[...requests.values()].flatMap(({ entries }) => entries), ...conversions.values()]
      ) {
        for (const [key, value] of Object.entries(one)) {
          if (key === "mode" || key === "resource") {
            Object.defineProperty(one, key, { get: () => (accesses++, value) });
          }
        }
      }
    }
    work();
    return accesses;
  }

  open(...sessions: string[]): void {
    for (const session of sessions) this.table.openSession(session as SessionId, { name: session });
  }

  acquire(session: string, request: number, mode: Mode, overrides: AcquireOverrides = {}): void {
    const { name = "x", ...more } = overrides;
    const command = {
      session: session as SessionId,
      request,
      mode,
      names: [name],
      waitMs: Infinity,
      ...more,
    };
    this.table.acquire(command, this.now);
  }

  release(session: string, lock: number, request = lock): void {
    this.table.release({ session: session as SessionId, request, lock }, this.now);
  }

  /** Cancels a request or conversion, and returns its previous state. */
  cancel(session: string, target: number): CancelledState {
    this.table.cancel(session as SessionId, 0, target, this.now);
    const result = this.effects.pop();
    ok(result?.type === "cancelled", "the response to a cancel is its last effect");
    return result.was;
  }

  convert(session: string, lock: number, mode: Mode, { request, waitMs = Infinity, enclosing }: {
    request: number;
    waitMs?: number;
    enclosing?: Convert["enclosing"];
  }): void {
    const command: Convert = { session: session as SessionId, request, lock, mode, waitMs, enclosing };
    this.table.convert(command, this.now);
  }

  /** Refuses every wait, as a shutdown does. */
  drain(): void {
    this.table.refuseWaits(this.table.sessions.values(), SHUTTING_DOWN, this.now);
  }

  /** Tells the table that the state of a name's lock file may have changed. */
  retry(name: string): void {
    this.admitter.awaited.delete(name);
    this.table.retry(name, this.now);
    this.table.conclude(this.now);
  }

  /** Checks the table's invariants, and that each admission has the required mode. */
  check(): void {
    const { awaited, admitted } = this.admitter;
    checkInvariants(this.table, (name) => awaited.has(name));
    for (const [name, resource] of this.table.resources) {
      equal(admitted.get(name) ?? "NL", union(resource.heldModes), `the admission on ${name}`);
    }
    for (const name of admitted.keys()) {
      ok(this.table.resources.has(name), `${name} has an admission, but no holder or waiter`);
    }
  }
}
