/**
 * Runs random commands against the lock table and the reference model (`tests/support/model/lock_model.ts`),
 * and compares them after each command. A failure prints the seed and a minimal failing sequence.
 *
 * @module
 */
import { equal, ok } from "node:assert/strict";
import fc from "fast-check";
import { MODES } from "../../../../client/protocol/modes.ts";
import type { SessionId } from "../../../../server/lock/commands.ts";
import { areCompatible, type ModelRequest } from "../../../support/model/lock_model_state.ts";
import { LockPair } from "../../../support/model/lock_pair.ts";
import { IS_SHORT } from "../../../support/short_run.ts";

const RUNS = IS_SHORT ? 150 : 4_000;
const COMMANDS_MAX = 90;
const SESSIONS = ["a", "b", "c", "d"];
const LIMITS = { locksPerSessionMax: 7 };

const VERBS = [
  ...Array(24).fill("acquire"),
  ...Array(10).fill("convert"),
  ...Array(6).fill("release"),
  ...Array(3).fill("world"),
  ...["cancel", "cancel", "cancelAny", "expire", "expire", "again", "again", "renew", "break"],
  ...["retry", "end", "lose", "drain"],
] as const;

const command = fc.record({
  verb: fc.constantFrom(...VERBS),
  session: fc.constantFrom(...SESSIONS),
  names: fc.constantFrom(["x"], ["x"], ["y"], ["y"], ["z"], ["x", "y"], ["z", "y"], ["y", "z", "x"]),
  mode: fc.constantFrom(...MODES),
  wait: fc.constantFrom(0, 5, 20, 200, Infinity, Infinity, Infinity),
  owner: fc.constantFrom(undefined, "o", "o", "p"),
  ttl: fc.constantFrom(undefined, undefined, undefined, 30, 90),
  maxHold: fc.constantFrom(undefined, undefined, undefined, 40, 120),
  yields: fc.boolean(),
  pick: fc.nat(1_000),
});
type Command = typeof command extends fc.Arbitrary<infer T> ? T : never;

/** Executes commands on both the table and the model. */
class Run {
  readonly pair = new LockPair(LIMITS);
  readonly #nextId = new Map<string, number>();
  #step = 0;

  constructor() {
    for (const session of SESSIONS) this.#open(session);
  }

  run(command: Command): void {
    this.#step++;
    const { names: [name = "x"], mode, pick, ttl } = command;
    const { pair } = this;
    const { session, id: target } = this.#target(command);
    switch (command.verb) {
      case "acquire":
        return pair.acquire({ ...command, ...this.#lifetimes(command), id: this.#newId(session, pick) });
      case "again": {
        const known = this.#pick(session, pick)?.command;
        return pair.acquire({ ...command, ...(known && pick % 4 ? known : { id: target }) });
      }
      case "convert":
        return this.#convert({ ...command, session }, target);
      case "release":
        return pair.release(session, target, 1_000_000 + this.#step);
      case "cancel":
        return pair.cancel(session, target);
      case "cancelAny":
        return pair.cancel(session, this.#conversionId(session) ?? pick % 12);
      case "expire":
        return pair.expire(pair.fixture.now + pick % 60);
      case "end":
        return this.#end(session);
      case "world":
        return this.#changeWorld(name, mode, pick);
      case "retry":
        return this.#retry(name);
      case "lose":
        return pair.step(`lose ${name}`, (fixture, model) => {
          fixture.table.lose(name, fixture.now);
          model.lose(name);
        });
      case "drain":
        return pair.step("drain", (fixture, model) => {
          fixture.drain();
          model.drain();
        });
      case "renew":
        return pair.step(`renew ${session}${target}`, (fixture, model) => {
          const request = 1_000_000 + this.#step;
          fixture.table.renew(
            { session: session as SessionId, request, lock: target, ttlMs: ttl },
            fixture.now,
          );
          model.renew(session, request, { lock: target, ttl });
        });
      case "break":
        return this.#break(name, pick);
    }
  }

  /** Ends the run and checks that no state has leaked. */
  finish(): void {
    const { fixture } = this.pair;
    for (const session of SESSIONS) this.#end(session);
    for (const session of SESSIONS) fixture.table.endSession(session as SessionId, fixture.now);
    equal(fixture.table.resources.size, 0);
    equal(fixture.table.deadlineCount, 0);
    equal(fixture.table.lockCount, 0);
    equal(fixture.admitter.admitted.size, 0);
  }

  #convert({ session, mode, wait, pick }: Command, lock: number): void {
    const pendingConversion = this.pair.model.conversions.find(({ request }) =>
      request.command.session === session
    );
    const isRetry = pendingConversion && pick % 3 === 0;
    const id = isRetry ? pendingConversion.id : this.#newId(session, pick);
    const target = isRetry && pick % 2 ? pendingConversion.request.command.id : lock;
    this.pair.convert(session, {
      id,
      lock: target,
      mode: isRetry && pick % 5 ? pendingConversion.mode : mode,
      wait,
    });
  }

  /** Lifetimes are unique, so that locks granted together expire in a defined order. */
  #lifetimes({ ttl, maxHold }: Command): { ttl: number | undefined; maxHold: number | undefined } {
    const offsetMs = this.#step / 64;
    return { ttl: ttl && ttl + offsetMs, maxHold: maxHold && maxHold + offsetMs };
  }

  #end(session: string): void {
    this.pair.step(`end ${session}`, (fixture, model) => {
      fixture.table.endSession(session as SessionId, fixture.now);
      model.end(session);
    });
    this.#open(session);
  }

  #open(session: string): void {
    this.pair.open(session);
    this.#nextId.set(session, 0);
  }

  #newId(session: string, pick: number): number {
    const id = (this.#nextId.get(session) ?? 0) + 1 + (pick % 10 === 0 ? 2 : 0);
    this.#nextId.set(session, id);
    return id;
  }

  /** Picks a command's target, usually a lock that some session holds. */
  #target({ verb, session, pick }: Command): { session: string; id: number } {
    const held = this.pair.model.requests.filter(({ state }) => state === "held");
    const targetsHeldLock = ["release", "convert", "renew"].includes(verb) && pick % 8 > 0;
    const one = targetsHeldLock ? held[pick % Math.max(held.length, 1)] : this.#pick(session, pick);
    return one?.command ?? { session, id: pick % 9 };
  }

  #pick(session: string, pick: number): ModelRequest | undefined {
    const mine = this.pair.model.requests.filter(({ command }) => command.session === session);
    return mine[pick % Math.max(mine.length, 1)];
  }

  #conversionId(session: string): number | undefined {
    return this.pair.model.conversions.find(({ request }) => request.command.session === session)?.id;
  }

  /**
   * Simulates an external process, which only locks a name if no local holder conflicts. Its release triggers
   * a retry.
   */
  #changeWorld(name: string, mode: Command["mode"], pick: number): void {
    const { world: { external, broken }, model } = this.pair;
    const holders = model.requests.filter((one) => one.holds(name));
    if (pick % 10 === 1) void (broken.delete(name) || broken.add(name));
    else if (holders.every((one) => areCompatible(one.mode, mode))) external.set(name, mode);
    this.#retry(name);
  }

  #retry(name: string): void {
    this.pair.step(`retry ${name}`, (fixture, model) => {
      fixture.retry(name);
      model.retry(name);
    });
  }

  #break(name: string, pick: number): void {
    const { model } = this.pair;
    const held = model.requests.filter((one) => one.state === "held" && one.names.includes(name));
    const chosen = pick % 4 === 0 ? undefined : held[pick % Math.max(held.length, 1)];
    const token = chosen ? this.pair.tokenOf(chosen, name) : -1;
    // Grants that are compatible may share a token.
    const expectedBroken = held.filter((one) => one.mode !== "NL" && this.pair.tokenOf(one, name) === token);
    this.pair.step(`break ${name} ${token}`, (fixture) => {
      const params = { session: "z" as SessionId, request: 0, name, token, reason: "why" };
      fixture.table.break(params, fixture.now);
      model.break(name, expectedBroken);
    });
  }
}

Deno.test("[I-9] [P-22] [P-23] [P-24] [P-25] [P-27] [P-32] [P-33] [P-34] [P-38] [P-39] [P-44] LockTable matches the reference model on random commands", () => {
  const totals: Record<string, number> = {};
  fc.assert(
    fc.property(fc.array(command, { minLength: 20, maxLength: COMMANDS_MAX, size: "max" }), (commands) => {
      const run = new Run();
      for (const one of commands) run.run(one);
      run.finish();
      for (const [outcome, count] of Object.entries(run.pair.outcomes)) {
        totals[outcome] = (totals[outcome] ?? 0) + count;
      }
    }),
    // A few random runs could miss the coverage thresholds below by chance.
    { numRuns: RUNS, ...IS_SHORT && { seed: 1 } },
  );
  // The random commands must have produced every outcome often enough to test it.
  const effectTypes = ["granted", "converted", "released", "lost", "renewed", "expiring", "yield", "broken"];
  const codes = [
    "BUSY",
    "TIMEOUT",
    "CANCELLED",
    "DEADLOCK",
    "LIMIT",
    "BAD_REQUEST",
    "NOT_HELD",
  ];
  for (const outcome of [...effectTypes, ...codes, "STALE_TOKEN", "STORE_UNAVAILABLE", "DRAINING"]) {
    ok((totals[outcome] ?? 0) > RUNS / 20, `${outcome} occurred only ${totals[outcome]} times`);
  }
});
