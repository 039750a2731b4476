/**
 * A DSL for lock table scenarios. Each line has a command and its expected effects:
 *
 * ```text
 * a 1 EX             -> +a1            session a acquires x in EX as request 1, waiting for ever
 * b 1 PR y wait 50   ->                another name, a time limit (0 = try once)
 * b 2 EX y,z owner o -> -b2 DEADLOCK: b2 y   several names and an owner; the error lists the cycle
 * b 3 EX z in b1,c1? ->                nested in the lock b1 for certain, and probably in c1
 * a off 1            -> =a1, +b1       release; off 1 7: as request 7 -> =a7 of 1
 * a cancel 1         -> -a1 CANCELLED, was waiting
 * a conv 1 PR as 7   -> ~a7 PR         converts lock 1 as request 7; wait as above
 * a 3 EX ttl 90      -> +a3 until 90   ttl, hold (maxHold), and yield, which has no value
 * a renew 3 ttl 60   -> ^a3 until 150  ?a3 20: it expires in 20 ms
 * c break x 1 why    -> broke a1, !a1 broken why   the lock of x with token 1
 * a end              ->                %b1 x a2: lock b1 should yield x to a2
 * a 4 EX slots 8 take 2                a semaphore
 * limit x 3                            sets an operator's limit; limit x none clears it
 * a absent | passed | present          changes the session's presence
 * at 100             -> -b1 TIMEOUT    sets the clock and processes deadlines
 * world external     ->                admission: yes, external, pending or a code; world y external: y only
 * retry | lose | drain                 calls that table method for x, or for another name: lose y
 * ```
 *
 * `!a1` means the lock was lost with reason `store`; other reasons are spelled out. After each command, the
 * runner checks the table's invariants and that the admissions match the held locks.
 *
 * @module
 */
import { deepEqual } from "node:assert/strict";
import type { CycleParty, EnclosingLock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Effect, LockEvent, SessionId } from "../../../server/lock/commands.ts";
import type { LockTableLimits } from "../../../server/lock/refusals.ts";
import { LockFixture, type ScriptedResult } from "./lock_fixture.ts";

/** Runs a scenario on a new table. */
export function runScenario(scenario: string, limits: Partial<LockTableLimits> = {}): LockFixture {
  const fixture = new LockFixture(limits);
  runScenarioOn(fixture, scenario);
  return fixture;
}

/** Runs a scenario on an existing table. */
export function runScenarioOn(fixture: LockFixture, scenario: string): void {
  const lines = scenario.split("\n").map((line) => line.replace(/#.*/, "").trim()).filter(Boolean);
  for (const line of lines) {
    const [command = "", expected = ""] = line.split("->").map((part) => part.trim());
    const results = run(fixture, command.split(/\s+/));
    const formatted = [...takeFormattedEffects(fixture), ...results].join(", ");
    deepEqual(formatted, expected, line);
    fixture.check();
  }
}

/** Returns and clears the recorded effects, in scenario notation. */
export function takeFormattedEffects(fixture: LockFixture): string[] {
  const formatted = fixture.effects.map(formatEffect);
  fixture.effects = [];
  return formatted;
}

/** Returns and clears the recorded lock events, such as `granted a1 x`. */
export function takeLockEvents(fixture: LockFixture): string[] {
  const formatted = fixture.lockEvents.map(({ what, name, party, reason }: LockEvent) =>
    `${what} ${party.session}${party.request} ${name}${reason === undefined ? "" : ` ${reason}`}`
  );
  fixture.lockEvents = [];
  return formatted;
}

/** Formats a deadlock cycle. */
export function formatCycle(cycle: readonly CycleParty[]): string {
  return cycle.map(({ session, request, name }) => `${session}${request} ${name}`).join(" ");
}

function run(fixture: LockFixture, [who = "", verb = "", ...rest]: string[]): string[] {
  const { table } = fixture;
  if (who === "at") fixture.timers.run(fixture.now = Number(verb));
  else if (who === "world") {
    scriptResult(fixture, rest.length > 0 ? verb : undefined, (rest[0] ?? verb) as ScriptedResult);
  } else if (who === "retry") fixture.retry(verb || "x");
  else if (who === "lose") table.lose(verb || "x", fixture.now);
  else if (who === "drain") fixture.drain();
  else if (who === "limit") {
    const slots = rest[0] === "none" ? undefined : Number(rest[0]);
    const refusal = table.changeLimit({ name: verb, slots, by: "ana", session: "", request: 1 }, fixture.now);
    return refusal ? [refusal.code] : [];
  } else return runFor(fixture, who as SessionId, [verb, ...rest]);
  return [];
}

function scriptResult(fixture: LockFixture, name: string | undefined, result: ScriptedResult): void {
  const before = fixture.admitter.resultFor;
  fixture.admitter.resultFor = (candidate) =>
    name === undefined || candidate.resource.name === name ? result : before(candidate);
}

function runFor(fixture: LockFixture, session: SessionId, args: string[]): string[] {
  const { table, now } = fixture;
  const [verb = "", ...rest] = args;
  const lock = Number(rest[0]);
  if (verb === "end") table.endSession(session, now);
  else if (verb === "absent") table.suspendWaits(table.sessions.get(session)!);
  else if (verb === "passed") table.passWaits(table.sessions.get(session)!, now);
  else if (verb === "present") table.resumeWaits(table.sessions.get(session)!, now);
  else if (verb === "off") fixture.release(session, lock, Number(rest[1] ?? lock));
  else if (verb === "cancel") return [`was ${fixture.cancel(session, lock)}`];
  else if (verb === "conv") {
    const request = Number(optionValue(rest, "as") ?? lock);
    fixture.convert(session, lock, rest[1] as Mode, {
      request,
      waitMs: Number(optionValue(rest, "wait") ?? Infinity),
      enclosing: parseEnclosing(rest),
    });
  } else if (verb === "renew") {
    const ttl = optionValue(rest, "ttl");
    table.renew({ session, request: lock, lock, ttlMs: ttl === undefined ? undefined : Number(ttl) }, now);
  } else if (verb === "break") {
    const [name = "", token, reason = ""] = rest;
    table.break({ session, request: 0, name, token: Number(token), reason }, now);
  } else {
    if (!table.sessions.has(session) && Number(verb) === 1) fixture.open(session);
    fixture.acquire(session, Number(verb), rest[0] as Mode, parseAcquire(rest.slice(1)));
  }
  return [];
}

const OPTIONS = ["wait", "owner", "ttl", "hold", "yield", "reason", "in", "slots", "take"];

/** Parses an acquire's names and options. */
export function parseAcquire(rest: string[]) {
  const names = rest[0] === undefined || OPTIONS.includes(rest[0]) ? "x" : rest[0];
  return {
    names: names.split(","),
    waitMs: Number(optionValue(rest, "wait") ?? Infinity),
    owner: optionValue(rest, "owner"),
    reason: optionValue(rest, "reason"),
    ttlMs: rest.includes("ttl") ? Number(optionValue(rest, "ttl")) : undefined,
    maxHoldMs: rest.includes("hold") ? Number(optionValue(rest, "hold")) : undefined,
    yieldNotice: rest.includes("yield"),
    enclosing: parseEnclosing(rest),
    ...rest.includes("slots") && { slots: Number(optionValue(rest, "slots")) },
    ...rest.includes("take") && { take: Number(optionValue(rest, "take")) },
  };
}

function parseEnclosing(args: string[]): EnclosingLock[] | undefined {
  return optionValue(args, "in")?.split(",").map((outer) => {
    return { session: outer[0]!, lock: parseInt(outer.slice(1)), proven: !outer.endsWith("?") };
  });
}

/** Returns the argument that follows `key`, if any. */
export function optionValue(args: string[], key: string): string | undefined {
  const at = args.indexOf(key);
  return at < 0 ? undefined : args[at + 1];
}

/** Formats an effect in scenario notation. */
export function formatEffect(effect: Effect): string {
  const { session } = effect;
  switch (effect.type) {
    case "granted":
      return `+${session}${effect.request}${until(effect.expires)}`;
    case "refused":
      return `-${session}${effect.request} ${effect.code}${
        effect.cycle ? `: ${formatCycle(effect.cycle)}` : ""
      }`;
    case "released":
      return effect.request === effect.lock
        ? `=${session}${effect.lock}`
        : `=${session}${effect.request} of ${effect.lock}`;
    case "converted":
      return `~${session}${effect.request} ${effect.mode}`;
    case "renewed":
      return `^${session}${effect.lock}${until(effect.expires)}`;
    case "expiring":
      return `?${session}${effect.lock} ${effect.expiresInMs}`;
    case "yield":
      return `%${session}${effect.lock} ${effect.name} ${effect.by.session}${effect.by.request}`;
    case "broken":
      return `broke ${effect.parties.map((party) => `${party.session}${party.request}`).join(" ")}`;
    case "lost":
      return [`!${session}${effect.lock}`, effect.reason === "store" ? "" : effect.reason, effect.why ?? ""]
        .join(" ").trimEnd();
    default:
      throw new Error(`Unexpected effect from a lock table: ${effect.type}`);
  }
}

function until(expires: number | undefined): string {
  return expires === undefined ? "" : ` until ${expires}`;
}
