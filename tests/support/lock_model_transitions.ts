/**
 * State transitions of the reference model: granting, requeueing, rejecting and removing requests.
 *
 * @module
 */
import type { Mode } from "../../client/protocol/modes.ts";
import { areCompatible, type ModelConversion, ModelRequest, ModelState } from "./lock_model_state.ts";

/** The simulated state outside the daemon, which determines claim results. */
export interface World {
  /** The mode that other processes hold on each name. NL or absent means none. */
  readonly external: Map<string, Mode>;
  /** Names whose admissions are deferred. */
  readonly delayed: Set<string>;
  /** Names whose admissions fail. */
  readonly broken: Set<string>;
}

/** The limits of [P-29]. */
export interface ModelLimits {
  readonly locksPerSessionMax: number;
  readonly waitersPerSessionMax: number;
  readonly queueLengthMax: number;
}

/** The result of a claim. */
export type Answer = "yes" | "external" | "broken";

/** Claims refused during the current step. */
interface Refused {
  readonly modes: Mode[];
  readonly request?: ModelRequest;
}

export class ModelTransitions extends ModelState {
  protected effects: string[] = [];
  protected now = 0;
  /** The wait-for graph at each DEADLOCK, keyed by victim. */
  readonly graphs = new Map<string, Map<string, Set<string>>>();
  readonly #world: World;
  readonly #tryMs: number;

  /** `tryMs` limits how long a `wait: 0` request waits for a deferred claim. */
  constructor(world: World, tryMs: number) {
    super();
    this.#world = world;
    this.#tryMs = tryMs;
  }

  protected say(request: ModelRequest, id: number, what: string): void {
    this.effects.push(`-${request.wish.session}${id} ${what}`);
  }

  protected sayGrant(request: ModelRequest): void {
    const { wish: { session, id }, names, ends } = request;
    this.effects.push(`+${session}${id} ${names.join()}${until(ends)}`);
    this.#notifyOfFirstWaiter(request);
  }

  /** The requests that wait for a name. */
  protected queue(name: string): ModelRequest[] {
    return this.requests.filter((one) => one.state === "waiting" && one.names.includes(name));
  }

  /** Formats the blockers for a BUSY or TIMEOUT. */
  protected by(waiter: ModelRequest | ModelConversion): string {
    const inTheWay = waiter instanceof ModelRequest
      ? this.requestBlockers(waiter)
      : this.conversionBlockers(waiter);
    const named = inTheWay.filter((one) => one instanceof ModelRequest);
    return formatBlockers(named.map(({ wish }) => `${wish.session}${wish.id}`));
  }

  /** Claims all names or none. On an immediate refusal, returns the refused name. */
  protected claimAll(
    request: ModelRequest,
  ): "yes" | "later" | { name: string; answer: "external" | "broken" } {
    for (const name of request.names) {
      const answer = this.#ask(name, request.mode);
      if (answer === "later") request.asked.push(name);
      else if (answer === "yes") request.given.push(name);
      else {
        this.#releaseClaims(request);
        return { name, answer };
      }
    }
    return request.asked.length > 0 ? "later" : "yes";
  }

  protected admitting(request: ModelRequest): void {
    this.#live(request);
    request.state = "admitting";
    if (request.wish.wait === 0) request.due = this.now + this.#tryMs;
  }

  protected grant(request: ModelRequest): void {
    this.#live(request);
    request.state = "held";
    request.since = this.now;
    request.live(this.now);
    this.sayGrant(request);
  }

  /** Sends a new holder a yield notice for its first waiter, if requested. Conversions come first. */
  #notifyOfFirstWaiter(holder: ModelRequest): void {
    const { wish } = holder;
    for (const name of wish.yields ? holder.names : []) {
      const waiters = [
        ...this.conversions,
        ...this.requests.map((request) => ({ request, mode: request.mode, state: request.state })),
      ];
      const first = waiters.find(({ request, mode, state }) =>
        state === "waiting" && request !== holder && request.names.includes(name) &&
        !areCompatible(holder.mode, mode)
      )?.request.wish;
      if (first) {
        return void this.effects.push(`%${wish.session}${wish.id} ${name} ${first.session}${first.id}`);
      }
    }
  }

  protected wait(request: ModelRequest): void {
    this.#live(request);
    request.state = "waiting";
    if (request.hasWaited) return;
    request.hasWaited = true;
    for (const name of request.names) this.notify(request, name, request.mode);
  }

  /** Sends yield notices for a new waiter to the holders that requested them. */
  protected notify({ wish: { session, id } }: ModelRequest, name: string, mode: Mode): void {
    for (const holder of this.requests.filter((one) => one.state === "held" && one.names.includes(name))) {
      const { wish } = holder;
      if (!wish.yields || (wish.session === session && wish.id === id) || areCompatible(holder.mode, mode)) {
        continue;
      }
      this.effects.push(`%${wish.session}${wish.id} ${name} ${session}${id}`);
    }
  }

  /** Removes a request. Its pending claims keep blocking others until they complete. */
  protected remove(request: ModelRequest): void {
    this.#releaseClaims(request);
    if (request.conversion) this.#dropConversion(request.conversion);
    this.requests = this.requests.filter((one) => one !== request);
  }

  /** Ends a request and grants any waiters that it blocked. */
  protected finish(request: ModelRequest): void {
    this.remove(request);
    for (const name of request.names) this.settle(name);
  }

  protected abort(request: ModelRequest): void {
    if (request.conversion) this.endConversion(request.conversion, "NOT_HELD");
  }

  protected loseAll(lost: ModelRequest[], reason: string): void {
    for (const one of lost) {
      this.abort(one);
      this.effects.push(`!${one.wish.session}${one.wish.id}${reason}`);
      this.remove(one);
    }
    for (const name of new Set(lost.flatMap(({ names }) => names))) this.settle(name);
  }

  /** Requeues or fails a request after one of its claims was refused. */
  protected setBack(request: ModelRequest, refusing: string, answer: "external" | "broken"): void {
    const { id, wait } = request.wish;
    const waits = answer === "external" && wait > 0;
    this.#releaseClaims(request);
    request.state = "waiting";
    if (waits) {
      this.wait(request);
      for (const name of request.names) {
        for (const one of this.conversions.filter((one) => one.request.names[0] === name)) {
          if (!areCompatible(one.mode, request.mode)) this.refuseCycle(one);
        }
      }
    } else {
      this.say(request, id, answer === "broken" ? "STORE_UNAVAILABLE" : `BUSY ${this.by(request)}`);
      this.remove(request);
    }
    for (const name of request.names) {
      this.settle(name, { modes: waits && name === refusing ? [request.mode] : [], request });
    }
  }

  /**
   * Grants every waiter on the name that is not blocked by a holder, an earlier waiter or another process.
   */
  protected settle(name: string, refused: Refused = { modes: [] }): void {
    this.#convertAll(name, [...refused.modes]);
    const modes = [...refused.modes];
    const tried = [refused.request];
    for (;;) {
      const next = this.queue(name).find((one) =>
        !modes.includes(one.mode) && !tried.includes(one) && this.requestBlockers(one).length === 0
      );
      if (!next) return;
      const answer = this.claimAll(next);
      if (answer === "later") this.admitting(next);
      else if (answer === "yes") this.grant(next);
      else if (answer.answer === "external") {
        tried.push(next);
        if (next.names.length === 1) modes.push(next.mode);
      } else {
        this.say(next, next.wish.id, "STORE_UNAVAILABLE");
        this.remove(next);
        for (const other of next.names.filter((one) => one !== name)) this.settle(other);
      }
    }
  }

  /** Claims the mode for a conversion that has no local blockers. */
  protected claimConversion({ request, mode }: ModelConversion): Answer | "later" {
    return this.#ask(request.names[0] ?? "", mode);
  }

  protected decideConversion(conversion: ModelConversion, answer: Answer | "later"): void {
    const { request, id, mode, wait } = conversion;
    if (answer === "later") {
      conversion.state = "admitting";
      if (wait === 0) conversion.due = this.now + this.#tryMs;
    } else if (answer === "yes") {
      this.#dropConversion(conversion);
      this.sayConverted(request, id, mode);
      this.#notifyOfFirstWaiter(request);
    } else if (answer === "broken") this.endConversion(conversion, "STORE_UNAVAILABLE");
    else if (wait === 0) this.endConversion(conversion, `BUSY ${this.by(conversion)}`);
  }

  protected sayConverted(request: ModelRequest, id: number, mode: Mode): void {
    request.mode = mode;
    this.effects.push(`~${request.wish.session}${id} ${mode}`);
  }

  protected endConversion(conversion: ModelConversion, code: string): void {
    this.say(conversion.request, conversion.id, code);
    this.#dropConversion(conversion);
  }

  /** Rejects a conversion that would deadlock. */
  protected refuseCycle(conversion: ModelConversion): boolean {
    if (!this.isInCycle(conversion.request.actor)) return false;
    this.graphs.set(`${conversion.request.wish.session}${conversion.id}`, this.graph());
    this.endConversion(conversion, "DEADLOCK");
    return true;
  }

  #convertAll(name: string, modes: Mode[]): void {
    for (;;) {
      const next = this.conversions.find((one) =>
        one.request.names[0] === name && one.state === "waiting" && !modes.includes(one.mode) &&
        this.conversionBlockers(one).length === 0
      );
      if (!next) return;
      const answer = this.claimConversion(next);
      if (answer === "external") modes.push(next.mode);
      this.decideConversion(next, answer);
    }
  }

  #ask(name: string, mode: Mode): Answer | "later" {
    if (this.#world.delayed.has(name)) return "later";
    if (this.#world.broken.has(name)) return "broken";
    return areCompatible(this.#world.external.get(name) ?? "NL", mode) ? "yes" : "external";
  }

  #live(request: ModelRequest): void {
    if (!this.requests.includes(request)) this.requests.push(request);
  }

  #releaseClaims(request: ModelRequest): void {
    const { wish: { session, id }, mode } = request;
    for (const name of request.asked) this.orphans.push({ key: `${session}${id}`, name, mode });
    request.asked = [];
    request.given = [];
  }

  #dropConversion(conversion: ModelConversion): void {
    conversion.request.conversion = undefined;
    this.conversions = this.conversions.filter((one) => one !== conversion);
  }
}

/** Formats blockers. Beyond the number that a response lists, only notes that there are more. */
export function formatBlockers(keys: string[]): string {
  const named = [...new Set(keys)].sort();
  return named.length < 8 ? ["by", ...named].join(" ") : "by many";
}

/** Formats an expiry time. */
export function until(ends: number): string {
  return ends === Infinity ? "" : ` until ${Math.round(ends)}`;
}
