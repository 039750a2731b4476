/**
 * Runs the simulator's applications against real daemons.
 *
 * The applications compete for a handful of names, which allows only a few grants per second. The load
 * therefore consists of several namespaces, each with its own applications, features and checker.
 *
 * @module
 */
import { connect, LockError, LockLostError } from "../../client/mod.ts";
import { MODES } from "../../client/protocol/modes.ts";
import {
  Checker,
  type Hold,
  type ObservedLock,
  type Request,
  type Severity,
} from "../support/model/checker.ts";
import { type Deployment, type HttpOptions, type HttpResult, Random } from "../support/model/environment.ts";
import { LimitOperator } from "../support/model/limit_operator.ts";
import { Application, type Feature, NAMES } from "../support/model/workload.ts";
import type { Ports } from "./cluster.ts";
import { compareHistory, readHistory, type Sighting, TOLERANCE_MS } from "./history_check.ts";
import type { RealWorld } from "./world.ts";

export const LOOPBACK = "127.0.0.1";
const PREFIX = "load/";

export interface Namespace {
  readonly features: readonly Feature[];
  /** Holds locks only briefly, even during faults, so that every fault finds requests in flight. */
  readonly isFast?: boolean;
}

export interface LoadOptions {
  readonly store: Deployment["store"];
  /** For each host of clients, where it reaches the daemons. */
  readonly routes: readonly (readonly Ports[])[];
  readonly severity: Severity;
  readonly namespaces: readonly Namespace[];
  /** The grace period of each application in a namespace. */
  readonly gracesMs: readonly number[];
  /** Whether a failover of the database can forget the change of a limit. */
  readonly isAsynchronous?: boolean;
}

/** Returns the addresses of all daemons, starting with the daemon at index `first`. */
export function urlsOf(route: readonly Ports[], first: number, isWebSocket = false): string[] {
  return route.map((_, index) => {
    const { tcpPort, httpPort } = route[(first + index) % route.length]!;
    return isWebSocket ? `ws://${LOOPBACK}:${httpPort}/v1/ws` : `distrilock://${LOOPBACK}:${tcpPort}`;
  });
}

/** Reports `violation` unless every daemon soon lists no holder or waiter below `prefix`. */
export async function awaitNoLocks(
  world: RealWorld,
  route: readonly Ports[],
  prefix: string,
  violation: string,
): Promise<void> {
  for (const url of urlsOf(route, 0)) {
    await world.awaitNone(violation, async () => {
      try {
        await using client = await connect(url, { prefix, grace: 0 });
        return await Array.fromAsync(client.list(), (entry) => JSON.stringify(entry));
      } catch (error) {
        if (!(error instanceof LockError)) throw error;
        return [error.message];
      }
    });
  }
}

export class Load {
  grants = 0;
  /** Locks that were lost, other than by the workload's own breaks, kicks and time limits. */
  lost = 0;
  /** By name and token. */
  readonly sightings = new Map<string, Sighting>();
  #httpRequests = 0;
  readonly #slowCheckers: Checker[] = [];
  readonly #applications: Application[] = [];
  readonly #operators: LimitOperator[] = [];

  /** Starts the applications. */
  constructor(readonly world: RealWorld, readonly options: LoadOptions) {
    const { routes, severity, namespaces, gracesMs } = options;
    const { below, oneIn, pick, sample } = world.random;
    for (const [index, { features, isFast }] of namespaces.entries()) {
      const prefix = `${PREFIX}${index}/`;
      const checker = new CountingChecker(this, this.#deployment(prefix, pick(routes)), severity);
      const choices = { features, names: NAMES, modes: ["EX" as const, ...sample(MODES, pick([2, 3, 6]))] };
      const random = isFast ? new FastRandom(below(2 ** 32)) : undefined;
      if (!isFast) this.#slowCheckers.push(checker);
      if (features.includes("slots") && features.includes("limit") && !options.isAsynchronous) {
        const open = () => connect(urlsOf(pick(routes), below(3)), { name: `${prefix}operator`, prefix });
        this.#operators.push(checker.limits = new LimitOperator(world, "pool", open));
      }
      for (const [number, graceMs] of gracesMs.entries()) {
        const name = `${prefix}client${number}`;
        const urls = urlsOf(pick(routes), below(3), oneIn(4));
        const open = () => connect(urls, { name, prefix, grace: graceMs });
        this.#applications.push(
          new Application(checker, world, { name, graceMs, connect: open, random, ...choices }),
        );
      }
    }
    // Each client runs two tasks at once.
    for (const application of [...this.#applications, ...this.#applications]) application.work(Infinity);
  }

  get operations(): number {
    return this.#applications.reduce((sum, { steps }) => sum + steps, this.#httpRequests);
  }

  /** Makes some holders keep their locks until a fault has ended. */
  expectFault(untilMs: number): void {
    for (const checker of this.#slowCheckers) {
      checker.faultsUntilMs = Math.max(checker.faultsUntilMs, untilMs);
    }
  }

  /** Stops the applications, and checks that every request ends and that no lock remains. */
  async finish(): Promise<void> {
    for (const operator of this.#operators) operator.stop();
    await this.world.awaitNone(
      "[I-15] No progress after the faults have stopped",
      () => this.#operators.filter(({ isRunning }) => isRunning).map(() => "an operator"),
    );
    const steps = [
      ["[I-15] No progress after the faults have stopped", (application: Application) => application.stop()],
      ["A client cannot list the locks", (application: Application) => application.audit()],
      ["A client cannot close", (application: Application) => application.close()],
    ] as const;
    for (const [violation, step] of steps) {
      this.#applications.forEach(step);
      await this.world.awaitNone(
        violation,
        () => this.#applications.flatMap(({ tasks }) => [...tasks].map((task) => task.join(": "))),
      );
    }
    await awaitNoLocks(
      this.world,
      this.options.routes[0]!,
      PREFIX,
      "[I-19] Left after all clients have closed",
    );
  }

  /** Compares the history with what the applications saw, and returns how many entries it has. */
  async checkHistory(): Promise<number> {
    await using client = await connect(urlsOf(this.options.routes[0]!, 0), { grace: 0 });
    const history = await readHistory(client, `${PREFIX}*`);
    for (const gap of history.gaps) this.world.log(`The history declares ${JSON.stringify(gap)}`);
    for (const difference of compareHistory(this.sightings.values(), history)) {
      this.world.check(false, `[P-134] In the history, ${difference}`);
    }
    return history.entries.length;
  }

  #deployment(prefix: string, route: readonly Ports[]): Deployment {
    const { world, options: { store } } = this;
    return {
      world,
      store,
      prefix,
      servers: route.map(({ httpPort }) => ({ name: `${LOOPBACK}:${httpPort}` })),
      journal: "intact",
      hasDiskFailed: false,
      // A disconnect may be waiting in a socket, so a lock without a grace period is never certain.
      isHalfOpen: () => true,
      httpRequest: (server, line, options) => this.#httpRequest(server, line, options),
    };
  }

  async #httpRequest(server: string, line: string, options: HttpOptions): Promise<HttpResult | undefined> {
    const { world } = this;
    const [method = "", path] = line.split(" ");
    const [id, earliestMs] = [++this.#httpRequests, world.nowMs];
    const body = options.body ? JSON.stringify(options.body) : null;
    world.log(`http#${id} to ${server}: ${line} ${JSON.stringify(options.headers)} ${body ?? ""}`);
    let response, text;
    try {
      const headers = { ...options.headers, "content-type": "application/json" };
      const signal = AbortSignal.timeout(options.timeoutMs);
      response = await fetch(`http://${server}${path}`, { method, headers, body, signal });
      text = await response.text();
    } catch (error) {
      world.log(`http#${id} fails: ${error}`);
      return undefined;
    }
    world.log(`http#${id} returns ${response.status} ${text.trim()}`);
    return { status: response.status, body: JSON.parse(text || "{}"), earliestMs, latestMs: world.nowMs };
  }
}

/** Shortens the applications' pauses and timeouts. */
class FastRandom extends Random {
  override ms = (maxMs: number): number => Math.round((maxMs / 50) ** this.fraction());
}

class CountingChecker extends Checker {
  /** When each lock that is being released would have expired, in Unix milliseconds. */
  readonly #deadlines = new WeakMap<ObservedLock, number>();
  /** When each release began, in Unix milliseconds. */
  readonly #releases = new WeakMap<ObservedLock, number>();
  /** Since when each converted lock has certainly had its mode, or Infinity. */
  readonly #modesSince = new WeakMap<ObservedLock, number>();

  constructor(readonly load: Load, deployment: Deployment, severity: Severity) {
    super(deployment, severity);
  }

  override granted<L extends ObservedLock>(request: Request, lock: L): Hold<L> {
    const { maxHold, renew } = request.options;
    this.load.grants++;
    lock.signal.addEventListener("abort", () => {
      const { reason: error } = lock.signal;
      if (error instanceof LockLostError) {
        for (const sighting of this.#sightingsOf(lock)) {
          sighting.lost = { at: Date.now(), reason: error.reason };
        }
      }
      if (maxHold === undefined && renew !== false && !this.isRevoked(lock)) this.load.lost++;
    });
    return super.granted(request, lock);
  }

  override changed(hold: Hold, isUpgrade: boolean): void {
    const { lock, options, sentAtMs } = hold;
    // The history has no locks in NL mode. A request for a lease can return an earlier grant.
    const from = lock.id === 0 ? 0 : wallMs(sentAtMs);
    for (const [name, token] of lock.mode === "NL" ? [] : this.#tokensOf(lock)) {
      const granted = [from, Date.now()] as const;
      const sighting = this.load.sightings.getOrInsert(`${name} ${token}`, { name, token, granted });
      if (hold.changedAtMs > 0 || lock.mode !== options.mode) sighting.isConverted = true;
      // The response to a conversion can arrive, with a new token, after the release was sent.
      const releasedMs = this.#releases.get(lock);
      if (releasedMs !== undefined) sighting.released ??= [releasedMs, Infinity];
    }
    if (this.#modesSince.has(lock)) {
      this.#modesSince.set(lock, hold.modes.length === 1 ? Date.now() : Infinity);
    }
    super.changed(hold, isUpgrade);
  }

  override converting({ lock }: Hold): void {
    this.#endMode(lock);
    this.#modesSince.set(lock, Infinity);
  }

  #endMode(lock: ObservedLock): void {
    for (const sighting of this.#sightingsOf(lock)) {
      const ms = lock.mode === "NL" ? 0 : Date.now() - (this.#modesSince.get(lock) ?? sighting.granted[1]);
      sighting.longestModeMs = Math.max(sighting.longestModeMs ?? 0, ms);
    }
  }

  override release(lock: ObservedLock, step: "begun" | "succeeded"): void {
    if (step === "begun" && this.#modesSince.has(lock)) this.#endMode(lock);
    if (step === "begun") this.#releases.set(lock, Date.now());
    if (step === "begun") this.#deadlines.set(lock, Date.now() + lock.remaining());
    // A disconnected client's release resolves when its session expires, without having reached a server.
    else if (Date.now() >= (this.#deadlines.get(lock) ?? Infinity) - TOLERANCE_MS) return;
    for (const sighting of this.#sightingsOf(lock)) {
      sighting.released = step === "begun"
        ? [Date.now(), Infinity]
        : [sighting.released?.[0] ?? 0, Date.now()];
    }
  }

  #tokensOf({ name, slots, tokens }: ObservedLock): (readonly [name: string, token: number])[] {
    const all = slots.size > 0 ? [...slots.values()].map((token) => [name, token] as const) : [...tokens];
    return all.map(([name, token]) => [this.cluster.prefix + name, token]);
  }

  #sightingsOf(lock: ObservedLock): Sighting[] {
    return this.#tokensOf(lock).flatMap(([name, token]) => this.load.sightings.get(`${name} ${token}`) ?? []);
  }
}

/** Converts a time of the world to Unix milliseconds. */
function wallMs(worldMs: number): number {
  return Math.round(Date.now() - performance.now() + worldMs);
}
