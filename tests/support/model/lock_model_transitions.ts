/**
 * State transitions of the reference model: granting, queueing, rejecting and removing requests.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { areCompatible, type ModelConversion, ModelRequest, ModelState } from "./lock_model_state.ts";

/** The simulated state outside the daemon, which determines admission results. */
export interface World {
  /** The mode that other processes hold on each name. NL or absent means none. */
  readonly external: Map<string, Mode>;
  /** Names whose admissions fail. */
  readonly broken: Set<string>;
}

/** The limits of [P-29]. */
export interface ModelLimits {
  readonly locksPerSessionMax: number;
}

/** The result of an admission. */
export type AdmissionResult = "yes" | "external" | "broken";

export class ModelTransitions extends ModelState {
  protected effects: string[] = [];
  protected now = 0;
  /** The wait-for graph at each DEADLOCK, keyed by victim. */
  readonly graphs = new Map<string, Map<string, Set<string>>>();
  readonly #world: World;

  constructor(world: World) {
    super();
    this.#world = world;
  }

  protected emitRefusal(request: ModelRequest, id: number, what: string): void {
    this.effects.push(`-${request.command.session}${id} ${what}`);
  }

  protected emitGrant(request: ModelRequest): void {
    const { command: { session, id }, names, ends } = request;
    this.effects.push(`+${session}${id} ${names.join()}${until(ends)}`);
    this.#notifyOfFirstWaiter(request);
  }

  /** The requests that wait for a name. */
  protected queue(name: string): ModelRequest[] {
    return this.requests.filter((one) => one.state === "waiting" && one.names.includes(name));
  }

  /** Formats the blockers for a BUSY or TIMEOUT. */
  protected by(waiter: ModelRequest | ModelConversion): string {
    const blockers = waiter instanceof ModelRequest
      ? this.requestBlockers(waiter)
      : this.conversionBlockers(waiter);
    return formatBlockers(blockers.map(({ command }) => `${command.session}${command.id}`));
  }

  /** Requests admission for all names, and returns the first refusal. */
  protected admitAll({ names, mode }: ModelRequest): AdmissionResult {
    return names.map((name) => this.#admit(name, mode)).find((result) => result !== "yes") ?? "yes";
  }

  protected grant(request: ModelRequest): void {
    this.#live(request);
    request.state = "held";
    request.since = this.now;
    request.live(this.now);
    this.emitGrant(request);
  }

  /** Sends a new holder a yield notice for its first waiter, if requested. Conversions come first. */
  #notifyOfFirstWaiter(holder: ModelRequest): void {
    const { command } = holder;
    for (const name of command.yields ? holder.names : []) {
      const waiters = [
        ...this.conversions.map((conversion) => ({ ...conversion, state: "waiting" })),
        ...this.requests.map((request) => ({ request, mode: request.mode, state: request.state })),
      ];
      const first = waiters.find(({ request, mode, state }) =>
        state === "waiting" && request !== holder && request.names.includes(name) &&
        !areCompatible(holder.mode, mode)
      )?.request.command;
      if (first) {
        return void this.effects.push(`%${command.session}${command.id} ${name} ${first.session}${first.id}`);
      }
    }
  }

  protected wait(request: ModelRequest): void {
    this.#live(request);
    for (const name of request.names) this.notify(request, name, request.mode);
  }

  /** Sends yield notices for a new waiter to the holders that requested them. */
  protected notify({ command: { session, id } }: ModelRequest, name: string, mode: Mode): void {
    for (const holder of this.requests.filter((one) => one.state === "held" && one.names.includes(name))) {
      const { command } = holder;
      if (
        !command.yields || (command.session === session && command.id === id) ||
        areCompatible(holder.mode, mode)
      ) {
        continue;
      }
      this.effects.push(`%${command.session}${command.id} ${name} ${session}${id}`);
    }
  }

  protected remove(request: ModelRequest): void {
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
      this.effects.push(`!${one.command.session}${one.command.id}${reason}`);
      this.remove(one);
    }
    for (const name of new Set(lost.flatMap(({ names }) => names))) this.settle(name);
  }

  /**
   * Grants every waiter on the name that is not blocked by a holder, an earlier waiter or another process.
   */
  protected settle(name: string): void {
    this.#convertAll(name);
    const modes: Mode[] = [];
    const tried: ModelRequest[] = [];
    for (;;) {
      const next = this.queue(name).find((one) =>
        !modes.includes(one.mode) && !tried.includes(one) && this.requestBlockers(one).length === 0
      );
      if (!next) return;
      const result = this.admitAll(next);
      if (result === "yes") this.grant(next);
      else if (result === "external") {
        tried.push(next);
        if (next.names.length === 1) modes.push(next.mode);
      } else {
        this.emitRefusal(next, next.command.id, "STORE_UNAVAILABLE");
        this.remove(next);
        for (const other of next.names.filter((one) => one !== name)) this.settle(other);
      }
    }
  }

  /** Requests admission for a conversion that has no local blockers. */
  protected admitConversion({ request, mode }: ModelConversion): AdmissionResult {
    return this.#admit(request.names[0] ?? "", mode);
  }

  protected decideConversion(conversion: ModelConversion, result: AdmissionResult): void {
    const { request, id, mode, wait } = conversion;
    if (result === "yes") {
      this.#dropConversion(conversion);
      this.emitConverted(request, id, mode);
      this.#notifyOfFirstWaiter(request);
    } else if (result === "broken") this.endConversion(conversion, "STORE_UNAVAILABLE");
    else if (wait === 0) this.endConversion(conversion, `BUSY ${this.by(conversion)}`);
  }

  protected emitConverted(request: ModelRequest, id: number, mode: Mode): void {
    request.mode = mode;
    this.effects.push(`~${request.command.session}${id} ${mode}`);
  }

  protected endConversion(conversion: ModelConversion, code: string): void {
    this.emitRefusal(conversion.request, conversion.id, code);
    this.#dropConversion(conversion);
  }

  /** Rejects a conversion that would deadlock. */
  protected refuseCycle(conversion: ModelConversion): boolean {
    if (!this.isInCycle(conversion.request.actor)) return false;
    this.graphs.set(`${conversion.request.command.session}${conversion.id}`, this.graph());
    this.endConversion(conversion, "DEADLOCK");
    return true;
  }

  #convertAll(name: string): void {
    const modes: Mode[] = [];
    for (;;) {
      const next = this.conversions.find((one) =>
        one.request.names[0] === name && !modes.includes(one.mode) &&
        this.conversionBlockers(one).length === 0
      );
      if (!next) return;
      const result = this.admitConversion(next);
      if (result === "external") modes.push(next.mode);
      this.decideConversion(next, result);
    }
  }

  #admit(name: string, mode: Mode): AdmissionResult {
    if (this.#world.broken.has(name)) return "broken";
    return areCompatible(this.#world.external.get(name) ?? "NL", mode) ? "yes" : "external";
  }

  #live(request: ModelRequest): void {
    if (!this.requests.includes(request)) this.requests.push(request);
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
