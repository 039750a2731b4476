/**
 * A lock table with scripted admissions and recorded effects. `lock_scenario.ts` runs scenarios on it.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { equal, ok } from "node:assert/strict";
import type { ErrorCode } from "../../client/protocol/codes.ts";
import type { CancelledState, Party, ValueBlock } from "../../client/protocol/messages.ts";
import { covers, type Mode, MODE_BIT, MODES } from "../../client/protocol/modes.ts";
import type { Admission, Admitter, Candidate } from "../../server/lock/admission.ts";
import type { Acquire, Convert, Effect, LockEvent, SessionId } from "../../server/lock/commands.ts";
import { Conversion } from "../../server/lock/request.ts";
import { union } from "../../server/lock/mode.ts";
import type { LockTableLimits } from "../../server/lock/responses.ts";
import { LockTable } from "../../server/lock/table.ts";
import { checkInvariants } from "../../server/lock/table_check.ts";

/** The scripted result of an admission. */
export type ScriptedResult = "yes" | "external" | "later" | ErrorCode;

/** A fake `Admitter` that returns scripted results and validates its calls. */
export class ScriptedAdmitter implements Admitter {
  available = true;
  /** Chooses the result of each admission. */
  resultFor: (candidate: Candidate) => ScriptedResult = () => "yes";
  /** The admitted mode per name, excluding NL. */
  readonly admitted = new Map<string, Mode>();
  /** Candidates with a deferred (`later`) result. */
  readonly pending: Candidate[] = [];
  /** Names awaiting a retry. */
  readonly awaited = new Set<string>();
  /** How often each method was called. */
  readonly count = { admit: 0, settle: 0, awaitExternal: 0 };
  readonly #requestedModes = new WeakMap<Candidate, Mode>();
  #token = 0;

  admit(candidate: Candidate, mode: Mode): Admission {
    this.count.admit++;
    const modes = candidate.resource.heldModes | MODE_BIT[candidate.mode];
    for (const held of MODES.filter((one) => modes & MODE_BIT[one])) {
      ok(covers(mode, held), "the requested admission covers the candidate and all holders");
    }
    this.#requestedModes.set(candidate, mode);
    const result = this.resultFor(candidate);
    if (result !== "later") return this.toAdmission(candidate, result);
    this.pending.push(candidate);
    return "later";
  }

  settle(name: string, mode: Mode): void {
    this.count.settle++;
    if (mode === "NL") this.admitted.delete(name);
    else this.admitted.set(name, mode);
  }

  isBlockedExternally(): boolean {
    return false;
  }

  value(): ValueBlock | undefined {
    return undefined;
  }

  setValue(): undefined {}

  closeValue(): void {}

  externalHolder(): Party | undefined {
    return undefined;
  }

  awaitExternal(name: string): void {
    this.count.awaitExternal++;
    this.awaited.add(name);
  }

  /** Converts a scripted result to an admission. `yes` raises the admission to the requested mode. */
  toAdmission(candidate: Candidate, result: Exclude<ScriptedResult, "later">): Exclude<Admission, "later"> {
    if (result === "external") return result;
    if (result !== "yes") return { code: result, message: "Cannot admit: scripted failure" };
    const { name } = candidate.resource;
    const mode = this.#requestedModes.get(candidate) ?? "NL";
    if (!covers(this.admitted.get(name) ?? "NL", mode)) this.admitted.set(name, mode);
    return ++this.#token;
  }
}

/** Limits that no test reaches by accident. */
export const HIGH_LIMITS: LockTableLimits = {
  locksPerSessionMax: 100_000,
  waitersPerSessionMax: 100_000,
  queueLengthMax: 100_000,
};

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
      for (const one of [...requests.values().flatMap(({ entries }) => entries), ...conversions.values()]) {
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

  convert(session: string, lock: number, mode: Mode, { request, waitMs = Infinity }: {
    request: number;
    waitMs?: number;
  }): void {
    const command: Convert = { session: session as SessionId, request, lock, mode, waitMs };
    this.table.convert(command, this.now);
  }

  /** Delivers a deferred admission result. */
  admitted(candidate: Candidate, result: Exclude<ScriptedResult, "later">): void {
    const { pending } = this.admitter;
    pending.splice(pending.indexOf(candidate), 1);
    this.table.admitted(candidate, this.admitter.toAdmission(candidate, result), this.now);
  }

  /** Finds the first pending candidate of a request or conversion, optionally for one name. */
  pendingOf(session: string, id: number, name?: string): Candidate | undefined {
    return this.admitter.pending.find((one) => {
      const request = one instanceof Conversion ? one : one.request;
      return request.id === id && one.request.session.id === session &&
        (name === undefined || one.resource.name === name);
    });
  }

  /** Checks the table's invariants, and that each admission has the required mode. */
  check(): void {
    const { awaited, admitted, pending } = this.admitter;
    checkInvariants(this.table, (name) => awaited.has(name));
    for (const [name, resource] of this.table.resources) {
      const admission = admitted.get(name) ?? "NL";
      for (const { mode, token } of resource.held) {
        ok(
          token === 0 || covers(admission, mode),
          `${name} is held in ${mode}, which its admission ${admission} covers`,
        );
      }
      if (pending.some((candidate) => candidate.resource.name === name)) continue;
      equal(admission, union(resource.admittedModes), `the admission on ${name}`);
    }
    for (const name of admitted.keys()) {
      ok(this.table.resources.has(name), `${name} has an admission, but no holder or waiter`);
    }
  }
}
