/**
 * Runs the lock table and the reference model in lockstep. Their effects must match after every command, and
 * must also satisfy invariants that do not depend on the model.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import type { Party } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { nameState } from "../../../server/lock/queries.ts";
import type { Effect } from "../../../server/lock/commands.ts";
import { LockFixture } from "./lock_fixture.ts";
import { LockModel } from "./lock_model.ts";
import { formatBlockers, type ModelLimits, type World } from "./lock_model_transitions.ts";
import { areCompatible, type ModelAcquire, type ModelRequest } from "./lock_model_state.ts";
import { formatEffect } from "./lock_scenario.ts";

const BLOCKERS_MAX = 8;

/** The table and the model, with checks on tokens and responses. */
export class LockPair {
  readonly world: World = { external: new Map(), broken: new Set() };
  readonly fixture: LockFixture;
  readonly model: LockModel;
  /** Counts of request and conversion outcomes. */
  readonly outcomes: Record<string, number> = {};
  readonly #ended = new Set<string>();
  readonly #grants = new Map<string, { mode: Mode; token: number }[]>();
  readonly #tokens = new Map<string, number>();
  readonly #responded = new Set<string>();
  /** Conversion ids, which an acquire may reuse after the conversion finishes. */
  readonly #converts = new Set<string>();
  /** A trace of commands and effects for failure messages. */
  readonly #trace: string[] = [];

  constructor(limits: ModelLimits) {
    this.fixture = new LockFixture(limits);
    this.model = new LockModel(this.world, limits);
    const { broken, external } = this.world;
    this.fixture.admitter.resultFor = ({ resource: { name }, mode }) => {
      if (broken.has(name)) return "STORE_UNAVAILABLE";
      return areCompatible(external.get(name) ?? "NL", mode) ? "yes" : "external";
    };
  }

  /** Applies a command to both, then compares effects and state. */
  step(what: string, act: (fixture: LockFixture, model: LockModel) => void): void {
    this.#trace.push(what);
    try {
      this.#step(act);
    } catch (cause) {
      throw new Error(this.#trace.join("\n"), { cause });
    }
  }

  open(session: string): void {
    // Session names are reused on purpose, to expose state left over from the previous session.
    for (const keys of [this.#ended, this.#responded, this.#converts]) {
      for (const key of keys) if (key.startsWith(session)) keys.delete(key);
    }
    for (const key of this.#tokens.keys()) if (key.startsWith(session)) this.#tokens.delete(key);
    this.fixture.open(session);
    this.model.open(session);
  }

  acquire(command: ModelAcquire): void {
    const { session, id, names, mode, wait, owner, ttl, maxHold, yields } = command;
    this.step(`acquire ${session}${id} ${names} ${mode} wait ${wait} owner ${owner}`, (fixture, model) => {
      const life = { ttlMs: ttl, maxHoldMs: maxHold, yieldNotice: yields };
      fixture.acquire(session, id, mode, { names, waitMs: wait, owner, ...life });
      model.acquire(command);
    });
  }

  convert(session: string, command: { id: number; lock: number; mode: Mode; wait: number }): void {
    const { id, lock, mode, wait } = command;
    this.#converts.add(`${session}${id}`);
    this.step(`convert ${session}${lock} to ${mode} as ${id}`, (fixture, model) => {
      fixture.convert(session, lock, mode, { request: id, waitMs: wait });
      model.convert(session, command);
    });
  }

  release(session: string, lock: number, request: number): void {
    this.step(`release ${session}${lock}`, (fixture, model) => {
      fixture.release(session, lock, request);
      model.release(session, request, lock);
    });
  }

  cancel(session: string, target: number): void {
    this.step(`cancel ${session}${target}`, (fixture, model) => {
      equal(fixture.cancel(session, target), model.cancel(session, target));
      if (!this.#converts.has(`${session}${target}`)) this.#ended.add(`${session}${target}`);
    });
  }

  expire(now: number): void {
    this.step(`expire ${now}`, (fixture, model) => {
      fixture.timers.run(fixture.now = now);
      model.expire(now);
    });
  }

  /** The token of a lock on one of its names. */
  tokenOf({ command: { session, id } }: ModelRequest, name: string): number {
    return this.#tokens.get(`${session}${id} ${name}`) ?? 0;
  }

  #step(act: (fixture: LockFixture, model: LockModel) => void): void {
    const { fixture, model } = this;
    // Keep deadlines distinct, because the order of ties is unspecified.
    fixture.now += 0.001;
    model.at(fixture.now);
    act(fixture, model);
    const { effects } = fixture;
    const formatted = effects.map(formatModelEffect).sort();
    this.#trace.push(`  -> ${formatted.join(", ")}`);
    deepEqual(formatted, model.takeEffects());
    for (const effect of effects) this.#checkEffect(effect);
    fixture.effects = [];
    fixture.check();
    this.#compareNames();
    deepEqual(model.deadlockedActors(), [], "[P-33] no owner is deadlocked");
  }

  /** Checks that holders and waiters match, and that multi-name locks are all-or-nothing. */
  #compareNames(): void {
    const { model, fixture } = this;
    const formatParty = ({ session, request, mode }: Party) => `${session}${request} ${mode}`;
    const heldNames = new Map<string, number>();
    for (const name of fixture.table.resources.keys()) {
      const { held, waiting } = nameState(fixture.table.resources, name, { holdersMax: Infinity }, 0);
      const known = model.requests.filter((one) => one.names.includes(name));
      const formatted = (list: ModelRequest[]) =>
        list.map(({ command, mode }) => `${command.session}${command.id} ${mode}`);
      const holders = known.filter(({ state }) => state === "held");
      const waiters = known.filter(({ state }) => state !== "held");
      deepEqual(held.map(formatParty).sort(), formatted(holders).sort(), `who holds ${name}`);
      deepEqual(waiting.map(formatParty), formatted(waiters), `who waits for ${name}`);
      for (const { session, request } of held) {
        heldNames.set(`${session}${request}`, (heldNames.get(`${session}${request}`) ?? 0) + 1);
      }
    }
    for (const { state, names, command: { session, id } } of model.requests) {
      equal(
        heldNames.get(`${session}${id}`) ?? 0,
        state === "held" ? names.length : 0,
        "[P-32] all names or none",
      );
    }
  }

  /** Checks the invariants of a single effect. */
  #checkEffect(effect: Effect): void {
    const { session } = effect;
    const outcome = effect.type === "refused" ? effect.code : effect.type;
    this.outcomes[outcome] = (this.outcomes[outcome] ?? 0) + 1;
    if (effect.type === "granted") {
      const key = `${session}${effect.request}`;
      ok(!this.#ended.has(key), `[P-27] ${key} is not granted after its end`);
      for (const { name, token } of effect.fenced) this.#checkToken(key, { name, token, mode: effect.mode });
      this.#responded.add(key);
    } else if (effect.type === "converted") {
      const [name = ""] = this.model.find(session, effect.lock)?.names ?? [];
      this.#checkToken(`${session}${effect.lock}`, { name, token: effect.token, mode: effect.mode });
    } else if (effect.type === "refused") this.#checkRefusal(effect);
    else if (effect.type === "released" || effect.type === "lost") {
      this.#ended.add(`${session}${effect.lock}`);
    }
  }

  #checkRefusal(effect: Effect & { type: "refused" }): void {
    const { session, request, code, cycle, blockedBy = [] } = effect;
    ok(blockedBy.length <= BLOCKERS_MAX, "[P-26] at most 8 blockers");
    if (code === "NOT_HELD" || code === "BAD_REQUEST" || code === "STALE_TOKEN") return;
    const key = `${session}${request}`;
    if (!this.#converts.has(key)) {
      ok(!this.#responded.has(key), `[P-8] ${key} gets only one response`);
      this.#responded.add(key);
      this.#ended.add(key);
    }
    if (code !== "DEADLOCK") return;
    ok(cycle && cycle.length > 0, "[P-33] the cycle is reported");
    const actors = cycle.map(({ session, request, owner }) =>
      owner === undefined ? `${session}#${request}` : `${session} ${owner}`
    );
    const graph = this.model.graphs.get(key);
    actors.forEach((actor, index) => {
      const next = actors[(index + 1) % actors.length] ?? "";
      ok(graph?.get(actor)?.has(next), `[P-33] ${actor} waits for ${next}`);
    });
    equal(new Set(actors).size, actors.length, "[P-33] no owner is in a cycle twice");
  }

  #checkToken(key: string, { name, token, mode }: { name: string; token: number; mode: Mode }): void {
    const entryKey = `${key} ${name}`;
    const known = this.#tokens.get(entryKey);
    if (known === token) return;
    const earlier = this.#grants.get(name) ?? [];
    for (const one of earlier) {
      ok(token >= one.token, "[P-24] tokens never go down");
      ok(
        areCompatible(one.mode, mode) || token > one.token,
        "[P-24] a conflicting grant has a greater token",
      );
    }
    this.#tokens.set(entryKey, token);
    this.#grants.set(name, [...earlier, { mode, token }]);
  }
}

function byKey(one: Party, other: Party): number {
  return `${one.session}${one.request}` < `${other.session}${other.request}` ? -1 : 1;
}

/** Formats an effect in the model's notation. */
function formatModelEffect(effect: Effect): string {
  const { session } = effect;
  if (effect.type === "released") return `=${session}${effect.request} of ${effect.lock}`;
  if (effect.type === "granted") {
    const names = effect.fenced.map(({ name }) => name).join();
    return formatEffect(effect).replace(/^\S+/, (grant) => `${grant} ${names}`);
  }
  if (effect.type === "broken") return formatEffect({ ...effect, parties: [...effect.parties].sort(byKey) });
  if (effect.type !== "refused") return formatEffect(effect);
  const formatted = `-${session}${effect.request} ${effect.code}`;
  if (!effect.blockedBy) return formatted;
  return `${formatted} ${
    formatBlockers(effect.blockedBy.map((party) => `${party.session}${party.request}`))
  }`;
}
