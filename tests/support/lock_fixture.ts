/**
 * A lock table with scripted claims and recorded effects. `lock_scenario.ts` runs scenarios on it.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { equal, ok } from "node:assert/strict";
import type { ErrorCode } from "../../client/protocol/codes.ts";
import type { CancelledState, Party, ValueBlock } from "../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import type { Admission, Candidate, Claims } from "../../server/lock/claims.ts";
import type { Acquire, Convert, Effect, LockEvent, SessionId } from "../../server/lock/commands.ts";
import { Conversion } from "../../server/lock/request.ts";
import { covers, MODE_BIT, union } from "../../server/lock/mode.ts";
import type { LockTableLimits } from "../../server/lock/responses.ts";
import { LockTable } from "../../server/lock/table.ts";
import { checkInvariants } from "../../server/lock/table_check.ts";

/** The scripted result of a claim. */
export type ScriptedAnswer = "yes" | "external" | "later" | ErrorCode;

/** A fake `Claims` that returns scripted results and validates its calls. */
export class ScriptedClaims implements Claims {
  available = true;
  /** Chooses the result of each admission. */
  answer: (candidate: Candidate) => ScriptedAnswer = () => "yes";
  /** The claimed mode per name, excluding NL. */
  readonly claimed = new Map<string, Mode>();
  /** Candidates with a deferred (`later`) result. */
  readonly pending: Candidate[] = [];
  /** Names awaiting a retry. */
  readonly awaited = new Set<string>();
  /** How often each method was called. */
  readonly count = { admit: 0, settle: 0, awaitExternal: 0 };
  readonly #asked = new WeakMap<Candidate, Mode>();
  #token = 0;

  admit(candidate: Candidate, mode: Mode): Admission {
    this.count.admit++;
    const modes = candidate.resource.heldModes | MODE_BIT[candidate.mode];
    for (const held of MODES.filter((one) => modes & MODE_BIT[one])) {
      ok(covers(mode, held), "the claim asked for covers the candidate and what is held");
    }
    this.#asked.set(candidate, mode);
    const answer = this.answer(candidate);
    if (answer !== "later") return this.toAdmission(candidate, answer);
    this.pending.push(candidate);
    return "later";
  }

  settle(name: string, mode: Mode): void {
    this.count.settle++;
    if (mode === "NL") this.claimed.delete(name);
    else this.claimed.set(name, mode);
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

  /** Converts a scripted result to an admission. `yes` raises the claim to the requested mode. */
  toAdmission(candidate: Candidate, answer: Exclude<ScriptedAnswer, "later">): Exclude<Admission, "later"> {
    if (answer === "external") return answer;
    if (answer !== "yes") return { code: answer, message: "Cannot claim: told so" };
    const { name } = candidate.resource;
    const mode = this.#asked.get(candidate) ?? "NL";
    if (!covers(this.claimed.get(name) ?? "NL", mode)) this.claimed.set(name, mode);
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

/** A lock table with scripted claims and a manual clock. */
export class LockFixture {
  readonly claims = new ScriptedClaims();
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
      claims: this.claims,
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
    let looks = 0;
    for (const { requests, conversions } of this.table.sessions.values()) {
      for (const one of [...requests.values().flatMap(({ entries }) => entries), ...conversions.values()]) {
        for (const [key, value] of Object.entries(one)) {
          if (key === "mode" || key === "resource") {
            Object.defineProperty(one, key, { get: () => (looks++, value) });
          }
        }
      }
    }
    work();
    return looks;
  }

  open(...sessions: string[]): void {
    for (const session of sessions) this.table.openSession(session as SessionId, { name: session });
  }

  acquire(session: string, request: number, mode: Mode, wish: AcquireOverrides = {}): void {
    const { name = "x", ...more } = wish;
    const asked = { session: session as SessionId, request, mode, names: [name], waitMs: Infinity, ...more };
    this.table.acquire(asked, this.now);
  }

  release(session: string, lock: number, request = lock): void {
    this.table.release({ session: session as SessionId, request, lock }, this.now);
  }

  /** Cancels a request or conversion, and returns its previous state. */
  cancel(session: string, target: number): CancelledState {
    this.table.cancel(session as SessionId, 0, target, this.now);
    const answer = this.effects.pop();
    ok(answer?.type === "cancelled", "a cancel is answered last");
    return answer.was;
  }

  convert(session: string, lock: number, mode: Mode, { request, waitMs = Infinity }: {
    request: number;
    waitMs?: number;
  }): void {
    const wanted: Convert = { session: session as SessionId, request, lock, mode, waitMs };
    this.table.convert(wanted, this.now);
  }

  /** Delivers a deferred admission result. */
  admitted(candidate: Candidate, answer: Exclude<ScriptedAnswer, "later">): void {
    const { pending } = this.claims;
    pending.splice(pending.indexOf(candidate), 1);
    this.table.admitted(candidate, this.claims.toAdmission(candidate, answer), this.now);
  }

  /** Finds the first pending candidate of a request or conversion, optionally for one name. */
  pendingOf(session: string, id: number, name?: string): Candidate | undefined {
    return this.claims.pending.find((one) => {
      const request = one instanceof Conversion ? one : one.request;
      return request.id === id && one.request.session.id === session &&
        (name === undefined || one.resource.name === name);
    });
  }

  /** Checks the table's invariants, and that each claim has the required mode. */
  check(): void {
    const { awaited, claimed, pending } = this.claims;
    checkInvariants(this.table, (name) => awaited.has(name));
    for (const [name, resource] of this.table.resources) {
      const claim = claimed.get(name) ?? "NL";
      for (const { mode, token } of resource.held) {
        ok(token === 0 || covers(claim, mode), `${name} is held in ${mode}, which its claim ${claim} covers`);
      }
      if (pending.some((candidate) => candidate.resource.name === name)) continue;
      equal(claim, union(resource.claimedModes), `the claim on ${name}`);
    }
    for (const name of claimed.keys()) ok(this.table.resources.has(name), `${name} is claimed in vain`);
  }
}
