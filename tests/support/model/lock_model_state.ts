/**
 * The reference model's state and wait-for graph. Written from `docs/internals/protocol.md`, independently of
 * the lock table.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { COMPATIBLE_MODES } from "./compatible_modes.ts";

export function areCompatible(one: Mode, other: Mode): boolean {
  return COMPATIBLE_MODES[one].includes(other);
}

/** Whether `mode` conflicts only with modes that `than` also conflicts with [P-38]. */
export function isNoStronger(mode: Mode, than: Mode): boolean {
  return COMPATIBLE_MODES[than].every((other) => areCompatible(mode, other));
}

/** Acquire parameters. Times are in ms; Infinity means no limit. */
export interface ModelAcquire {
  readonly session: string;
  readonly id: number;
  readonly names: readonly string[];
  readonly mode: Mode;
  readonly wait: number;
  readonly owner?: string | undefined;
  readonly ttl?: number | undefined;
  readonly maxHold?: number | undefined;
  readonly yields?: boolean;
}

/** An active acquire, waiting or granted. */
export class ModelRequest {
  readonly names: readonly string[];
  mode: Mode;
  state: "waiting" | "held" = "waiting";
  conversion: ModelConversion | undefined = undefined;
  due: number;
  ttl: number;
  since = 0;
  ends = Infinity;
  warn = Infinity;

  constructor(readonly command: ModelAcquire, readonly arrival: number, now: number) {
    this.names = [...command.names].sort();
    this.mode = command.mode;
    this.due = now + command.wait;
    this.ttl = command.ttl ?? Infinity;
  }

  /** The unit of deadlock detection: an owner, or the request alone. */
  get actor(): string {
    const { session, id, owner } = this.command;
    return owner === undefined ? `${session}#${id}` : `${session} ${owner}`;
  }

  holds(name: string): boolean {
    return this.state === "held" && this.names.includes(name);
  }

  /** Starts or restarts the TTL. */
  live(now: number): void {
    const { maxHold = Infinity } = this.command;
    this.ends = Math.min(now + this.ttl, this.since + maxHold);
    this.warn = Math.max(now, this.ends - Math.min(this.ttl, maxHold) / 3);
  }
}

/** A pending conversion. */
export interface ModelConversion {
  readonly request: ModelRequest;
  readonly id: number;
  readonly mode: Mode;
  readonly wait: number;
  readonly arrival: number;
  readonly due: number;
}

/** Active requests in arrival order, and their blocking relationships. */
export class ModelState {
  requests: ModelRequest[] = [];
  conversions: ModelConversion[] = [];

  /** Returns a request's blockers: holders, conversions and earlier waiters. */
  requestBlockers(request: ModelRequest): ModelRequest[] {
    const { names, mode, arrival } = request;
    return names.flatMap((name) => [
      ...this.#holders(name, mode).filter((one) => one !== request),
      ...this.#converting(name, mode, Infinity),
      ...this.requests.filter((one) =>
        one.state === "waiting" && one.arrival < arrival && one.names.includes(name) &&
        !areCompatible(one.mode, mode)
      ),
    ]);
  }

  /** Returns a conversion's blockers: other holders and earlier conversions. */
  conversionBlockers({ request, mode, arrival }: ModelConversion): ModelRequest[] {
    const [name = ""] = request.names;
    const holders = this.#holders(name, mode).filter((one) => one !== request);
    return [...holders, ...this.#converting(name, mode, arrival)];
  }

  /** Builds the wait-for graph between actors. */
  graph(): Map<string, Set<string>> {
    const graph = new Map<string, Set<string>>();
    const add = (from: string, to: ModelRequest[]) => {
      const known = graph.get(from) ?? new Set();
      for (const one of to) known.add(one.actor);
      graph.set(from, known);
    };
    for (const one of this.requests) if (one.state === "waiting") add(one.actor, this.requestBlockers(one));
    for (const one of this.conversions) add(one.request.actor, this.conversionBlockers(one));
    return graph;
  }

  /** Whether an actor transitively waits for itself. */
  isInCycle(actor: string, graph: Map<string, Set<string>> = this.graph()): boolean {
    const reached = new Set<string>();
    const open = [...graph.get(actor) ?? []];
    for (let next = open.pop(); next !== undefined; next = open.pop()) {
      if (reached.has(next)) continue;
      reached.add(next);
      open.push(...graph.get(next) ?? []);
    }
    return reached.has(actor);
  }

  /** Returns the deadlocked actors. */
  deadlockedActors(): string[] {
    const graph = this.graph();
    return [...graph.keys()].filter((actor) => this.isInCycle(actor, graph));
  }

  #holders(name: string, mode: Mode): ModelRequest[] {
    return this.requests.filter((one) => one.holds(name) && !areCompatible(one.mode, mode));
  }

  #converting(name: string, mode: Mode, before: number): ModelRequest[] {
    return this.conversions.filter((one) =>
      one.request.names[0] === name && one.arrival < before && !areCompatible(one.mode, mode)
    ).map((one) => one.request);
  }
}
