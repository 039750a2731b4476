/**
 * A naive reference model of the lock table, using arrays and linear search. Written from
 * `docs/internals/protocol.md` § 3, independently of the table, for differential testing.
 *
 * Effects use the notation of `lock_scenario.ts`, except that grants list their names (`+a1 x,y until 90`),
 * and BUSY and TIMEOUT list the blockers (`-a1 BUSY by b1 b2`).
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { type ModelLimits, ModelTransitions, until, type World } from "./lock_model_transitions.ts";
import { isNoStronger, type ModelAcquire, type ModelConversion, ModelRequest } from "./lock_model_state.ts";

/** The model's commands and timers. */
export class LockModel extends ModelTransitions {
  readonly #highest = new Map<string, number>();
  readonly #limits: ModelLimits;
  #arrivals = 0;

  constructor(world: World, limits: ModelLimits) {
    super(world);
    this.#limits = limits;
  }

  /** Sets the clock. */
  at(now: number): void {
    this.now = now;
  }

  /** Returns and clears the recorded effects. */
  takeEffects(): string[] {
    const effects = this.effects;
    this.effects = [];
    return effects.sort();
  }

  find(session: string, id: number): ModelRequest | undefined {
    return this.requests.find(({ command }) => command.session === session && command.id === id);
  }

  open(session: string): void {
    this.#highest.set(session, 0);
  }

  end(session: string): void {
    this.#highest.delete(session);
    const ended = this.requests.filter(({ command }) => command.session === session);
    for (const one of ended) this.remove(one);
    for (const name of new Set(ended.flatMap(({ names }) => names))) this.settle(name);
  }

  acquire(command: ModelAcquire): void {
    const { session, id, mode, wait } = command;
    const refuse = (code: string) => void this.effects.push(`-${session}${id} ${code}`);
    const highest = this.#highest.get(session);
    if (highest === undefined) return refuse("SESSION_GONE");
    this.#highest.set(session, Math.max(highest, id));
    const known = this.find(session, id);
    if (known) {
      const same = known.command.mode === mode && known.names.join() === [...command.names].sort().join();
      return same ? void (known.state === "held" && this.emitGrant(known)) : refuse("BAD_REQUEST");
    }
    if (this.#conversion(session, id)) return refuse("BAD_REQUEST");
    if (id <= highest) return refuse("NOT_HELD");
    const mine = this.requests.filter((one) => one.command.session === session);
    const { locksPerSessionMax } = this.#limits;
    const exceedsLimit = (counted: readonly ModelRequest[]) =>
      counted.flatMap(({ names }) => names).length + command.names.length > locksPerSessionMax;
    if (exceedsLimit(mine.filter(({ state }) => state === "held"))) return refuse("LIMIT");
    const request = new ModelRequest(command, ++this.#arrivals, this.now);
    const result = this.requestBlockers(request).length > 0 ? undefined : this.admitAll(request);
    if (result === "broken") return refuse("STORE_UNAVAILABLE");
    if (result === "yes") {
      this.grant(request);
      for (const name of request.names) if (this.queue(name).length > 0) this.settle(name);
    } else if (wait === 0) return refuse(`BUSY ${this.by(request)}`);
    else if (exceedsLimit(mine)) refuse("LIMIT");
    else if (this.#closesCycle(request)) refuse("DEADLOCK");
    else this.wait(request);
  }

  release(session: string, request: number, lock: number): void {
    const held = this.#held(session, request, lock);
    if (!held) return;
    this.abort(held);
    this.effects.push(`=${session}${request} of ${lock}`);
    this.finish(held);
  }

  convert(session: string, params: { id: number; lock: number; mode: Mode; wait: number }): void {
    const { id, lock, mode } = params;
    const refuse = (code: string) => void this.effects.push(`-${session}${id} ${code}`);
    const held = this.#held(session, id, lock);
    if (!held) return;
    if (held.conversion?.id === id && held.conversion.mode === mode) return;
    const inUse = this.find(session, id) || this.#conversion(session, id);
    if (held.names.length > 1 || held.conversion || inUse) return refuse("BAD_REQUEST");
    if (isNoStronger(mode, held.mode)) {
      const changes = held.mode !== mode;
      this.emitConverted(held, id, mode);
      return changes ? this.settle(held.names[0] ?? "") : undefined;
    }
    this.#convert(held, params);
  }

  renew(session: string, request: number, { lock, ttl }: { lock: number; ttl?: number | undefined }): void {
    const held = this.#held(session, request, lock);
    if (!held) return;
    held.ttl = ttl ?? held.ttl;
    held.live(this.now);
    this.effects.push(`^${session}${lock}${until(held.ends)}`);
  }

  /** Breaks the given holders' locks on a name. Does nothing if there are none. */
  break(name: string, targets: ModelRequest[]): void {
    const held = this.requests.filter((one) =>
      one.state === "held" && one.names.includes(name) && one.mode !== "NL"
    );
    if (targets.length === 0) {
      return void this.effects.push(`-z0 ${held.length > 0 ? "STALE_TOKEN" : "NOT_HELD"}`);
    }
    this.effects.push(
      `broke ${targets.map(({ command }) => `${command.session}${command.id}`).sort().join(" ")}`,
    );
    this.loseAll(targets, " broken why");
  }

  cancel(session: string, target: number): string {
    const conversion = this.#conversion(session, target);
    const request = this.find(session, target);
    if (conversion) {
      this.endConversion(conversion, "CANCELLED");
      this.settle(conversion.request.names[0] ?? "");
      return "waiting";
    }
    if (!request) {
      const highest = this.#highest.get(session);
      if (highest !== undefined) this.#highest.set(session, Math.max(highest, target));
      return "ended";
    }
    const was = request.state === "held" ? "held" : "waiting";
    if (was === "waiting") this.emitRefusal(request, target, "CANCELLED");
    else this.abort(request);
    this.finish(request);
    return was;
  }

  /** Processes expired deadlines in order. */
  expire(now: number): void {
    for (this.now = now;;) {
      const dues = [
        ...this.requests.map((one) => ({
          one,
          due: one.state !== "held" ? one.due : Math.min(one.warn, one.ends),
        })),
        ...this.conversions.map((one) => ({ one, due: one.due })),
      ];
      const [first] = dues.filter(({ due }) => due <= now).sort((a, b) => a.due - b.due);
      if (!first) return;
      this.#expireOne(first.one);
    }
  }

  retry(name: string): void {
    this.settle(name);
  }

  lose(name: string): void {
    this.loseAll(this.requests.filter((one) => one.holds(name)), "");
    this.settle(name);
  }

  drain(): void {
    for (const one of [...this.conversions]) this.endConversion(one, "DRAINING");
    for (const one of this.requests.filter(({ state }) => state !== "held")) {
      this.emitRefusal(one, one.command.id, "DRAINING");
      this.remove(one);
    }
  }

  #held(session: string, request: number, lock: number): ModelRequest | undefined {
    const held = this.find(session, lock);
    if (held?.state === "held") return held;
    this.effects.push(`-${session}${request} NOT_HELD`);
    return undefined;
  }

  #conversion(session: string, id: number): ModelConversion | undefined {
    return this.conversions.find((one) => one.request.command.session === session && one.id === id);
  }

  #convert(held: ModelRequest, { id, mode, wait }: { id: number; mode: Mode; wait: number }): void {
    const [name = ""] = held.names;
    const due = this.now + wait;
    const arrival = ++this.#arrivals;
    const conversion: ModelConversion = { request: held, id, mode, wait, due, arrival };
    const blocked = this.conversionBlockers(conversion).length > 0;
    if (blocked && wait === 0) return this.emitRefusal(held, id, `BUSY ${this.by(conversion)}`);
    held.conversion = conversion;
    this.conversions.push(conversion);
    if (this.refuseCycle(conversion)) return;
    if (blocked) return this.notify(held, name, mode);
    this.decideConversion(conversion, this.admitConversion(conversion));
    if (held.conversion !== conversion) this.settle(name);
  }

  /** Whether a new request would deadlock. Requests without an owner are exempt. */
  #closesCycle(newcomer: ModelRequest): boolean {
    this.requests.push(newcomer);
    const closes = newcomer.command.owner !== undefined && this.isInCycle(newcomer.actor);
    if (closes) this.graphs.set(`${newcomer.command.session}${newcomer.command.id}`, this.graph());
    this.requests.pop();
    return closes;
  }

  #expireOne(due: ModelRequest | ModelConversion): void {
    if (!(due instanceof ModelRequest)) {
      this.endConversion(due, `TIMEOUT ${this.by(due)}`);
      return this.settle(due.request.names[0] ?? "");
    }
    const { session, id, maxHold = Infinity } = due.command;
    if (due.state !== "held") {
      this.emitRefusal(due, id, `TIMEOUT ${this.by(due)}`);
      return this.finish(due);
    }
    if (due.warn < due.ends) {
      if (this.now < due.ends) this.effects.push(`?${session}${id} ${Math.round(due.ends - this.now)}`);
      due.warn = due.ends;
      return;
    }
    this.loseAll([due], due.ends === due.since + maxHold ? " max-hold" : " expired");
  }
}
