/**
 * Checks what applications observe against the invariants of `docs/internals/invariants.md`. It knows nothing
 * about the daemons' state.
 *
 * @module
 */
import { LockError, LockLostError } from "../../../client/typescript/errors.ts";
import type { AcquireOptions, Lock } from "../../../client/typescript/lock.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import { COMPATIBLE_MODES } from "./compatible_modes.ts";
import type { Deployment, Process, World } from "./environment.ts";
import type { LimitOperator } from "./limit_operator.ts";

/**
 * Mild faults are brief and come one at a time, so sessions with a grace period must keep their locks. Severe
 * faults overlap and outlast etcd and NFS leases, so only safety and eventual progress are required.
 */
export type Severity = "none" | "mild" | "severe";

export interface Request {
  readonly id: string;
  readonly process: Process;
  readonly hasGrace: boolean;
  /** Whether the request's owner has another lock. */
  readonly isNested: boolean;
  readonly names: readonly string[];
  readonly options: AcquireOptions & { readonly mode: Mode };
  readonly sentAtMs: number;
  /** When `who` showed the request in the queue. */
  queuedAtMs?: number;
  /** The session in which it waited then. If that is kicked, the client queues again in a new one. */
  queuedIn?: string;
}

/** What the checker needs to know about a lock of the client library or of the REST API. */
export type ObservedLock = Pick<
  Lock,
  | "id"
  | "session"
  | "name"
  | "names"
  | "mode"
  | "token"
  | "tokens"
  | "slot"
  | "slots"
  | "values"
  | "held"
  | "remaining"
  | "signal"
>;

export interface Hold<L extends ObservedLock = ObservedLock> extends Request {
  readonly lock: L;
  /** The modes that the lock may be in: several while the outcome of a conversion is unknown. */
  modes: readonly Mode[];
  /** Until when `lock.held` would be true if the client received nothing more. */
  heldUntilMs: number;
  changedAtMs: number;
}

/** A grant or upgrade of one name or semaphore slot. */
interface Grant {
  readonly hold: Hold;
  readonly token: number;
  readonly atMs: number;
}

/** One run of a job, as its callback has seen it. */
export interface JobRun {
  readonly name: string;
  readonly due: number;
  readonly token: number;
  /** "forgotten" means that a repair has dropped the record of the run. */
  state: "started" | "confirmed" | "forgotten";
}

export class Checker {
  readonly holds = new Set<Hold>();
  /** The tokens that an administrator has tried to break, and the sessions that one has tried to kick. */
  readonly revoked = new Set<number | string>();
  powerLostAtMs = -Infinity;
  /** Set after a rollback or a repair, which can lose acknowledged values. */
  mayLoseValues = false;
  /** When a wall clock was last stepped. */
  clockSteppedAtMs = -Infinity;
  /** When the last fault so far ends. */
  faultsUntilMs = 0;
  /** Set while the limit of the workload's semaphore changes, unless the store may forget a change. */
  limits: Pick<LimitOperator, "highestAt"> | undefined;
  readonly #world: World;
  /** For each hold of a semaphore, how many slots can have been in use after its grant. */
  readonly #sizes = new WeakMap<Hold, number>();
  /** The grants of the semaphore, oldest first. */
  readonly #slotGrants: Grant[] = [];
  /** By name, oldest first. */
  readonly #grants = new Map<string, Grant[]>();
  /** By name and mode, the grant with the highest token. */
  readonly #highest = new Map<string, Map<Mode, Grant>>();
  #atLeastMsMax = 0;
  /** By name, the last confirmed value. Values are increasing numbers. */
  readonly #values = new Map<string, number>();
  /** The hold that has set each value. */
  readonly #writers = new Map<string, Hold>();
  /** By job and due time, the runs that have started. */
  readonly #runs = new Map<string, JobRun[]>();
  /** By name, the mode that an external program holds. */
  readonly #external = new Map<string, Mode>();
  /** By name, until when a program has had the file during a failover, which revokes the holders. */
  readonly #stolenUntilMs = new Map<string, number>();
  readonly #sentAtMs = new WeakMap<ObservedLock, number>();

  constructor(readonly cluster: Deployment, readonly severity: Severity) {
    this.#world = cluster.world;
  }

  /** Records how long the current process considers its locks held. It cannot be queried while paused. */
  observe(): void {
    const { current, nowMs } = this.#world;
    for (const hold of this.holds) {
      if (hold.process !== current) continue;
      hold.heldUntilMs = nowMs + hold.lock.remaining() / current.host.rate;
      if (!hold.lock.held) this.holds.delete(hold);
    }
  }

  granted<L extends ObservedLock>(request: Request, lock: L): Hold<L> {
    const { id, names, options } = request;
    const hold = { ...request, lock, modes: [options.mode], heldUntilMs: 0, changedAtMs: 0 };
    this.holds.add(hold);
    this.#sentAtMs.set(lock, request.sentAtMs);
    this.#atLeastMsMax = Math.max(this.#atLeastMsMax, Number(options.atLeast ?? 0));
    lock.signal.addEventListener("abort", () => this.#lost(hold));
    const count = options.take ?? options.any ?? names.length;
    this.#world.check(tokensOf(lock).size === count, `[I-8] ${id} got only ${lock.names}`);
    this.changed(hold, true);
    if (options.slots !== undefined) this.#checkSizes(hold, options.slots);
    if (this.#isProtected(hold)) this.#checkOrder(hold);
    if (this.#isProtected(hold)) this.#checkMinimumHolds(hold);
    return hold;
  }

  /** A lock that is still held was also held at every grant with a higher token. */
  #checkSizes(granted: Hold, slots: number): void {
    const { lock: { token }, options: { take } } = granted;
    const isUnlimited = take === slots || this.mayHaveLostLocks;
    this.#sizes.set(granted, Math.min(slots, isUnlimited ? slots : this.limits?.highestAt(token) ?? slots));
    this.#slotGrants.push({ hold: granted, token, atMs: this.#world.nowMs });
    const holds = [...this.holds].filter((hold) => this.#sizes.has(hold) && this.#isProtected(hold));
    for (const hold of new Set([granted, ...holds])) {
      const earlier = holds.filter(({ lock }) => lock.token < hold.lock.token);
      const count = [hold, ...earlier].reduce((sum, { lock }) => sum + lock.slots.size, 0);
      const size = this.#sizes.get(hold)!;
      const others = earlier.map(({ id }) => id);
      this.#world.check(count <= size, `[I-27] ${hold.id} made ${count} of ${size} slots, beside ${others}`);
    }
  }

  /** If so, a job may be refused, but must still not repeat. */
  get areClocksWrong(): boolean {
    return this.clockSteppedAtMs > -Infinity;
  }

  /** Notes that a conversion is about to be sent. */
  converting(_hold: Hold): void {}

  /** Notes that a release begins, or has succeeded. */
  release(_lock: ObservedLock, _step: "begun" | "succeeded"): void {}

  rejected({ id, process, options, sentAtMs, isNested }: Request, error: unknown): void {
    const { world } = this.cluster;
    const { wait = Infinity, supersede = false } = options;
    const isSuperseded = error instanceof LockError && error.code === "SUPERSEDED";
    world.check(supersede || !isSuperseded, `[P-111] ${id} was superseded without opting in`);
    // A try has no fixed limit while its daemon keeps responding. A failover allows one more attempt.
    // So does a stall, and a client cannot tell a step of its wall clock from one.
    const isLate = wait !== 0 && world.nowMs > sentAtMs + Number(wait) + 4_100 &&
      Math.max(process.pausedUntilMs, this.clockSteppedAtMs) < sentAtMs;
    world.check(!isLate || error instanceof LockLostError, `[I-17] ${id} outlasted its wait of ${wait} ms`);
    if (this.severity !== "none" || !(error instanceof LockError) || error.code !== "DEADLOCK") return;
    // Passing a waiter can complete a cycle, too [P-110].
    const wouldPass = error.cycle.some(({ priority = 0 }) => priority < (options.priority ?? 0));
    world.check(isNested || wouldPass, `[I-9] ${id} holds nothing, but is a deadlock victim`);
  }

  /** Checks a hold after its grant or conversion. */
  changed(hold: Hold, isUpgrade: boolean): void {
    const { id, lock, lock: { mode } } = hold;
    this.#world.log(`${id} holds ${hold.modes} ${[...tokensOf(lock)].join(" ")} as lock ${lock.id}`);
    hold.changedAtMs = this.#world.nowMs;
    this.observe();
    if (!this.#isProtected(hold)) return;
    for (const other of this.holds) {
      if (other === hold || !this.#isProtected(other) || !overlap(hold, other)) continue;
      const isCompatible = hold.modes.some((one) => other.modes.some((two) => !conflict(one, two)));
      this.#world.check(
        isCompatible,
        `[I-1] ${id} holds ${hold.modes} while ${other.id} holds ${other.modes}`,
      );
    }
    this.#checkExternal(hold);
    if (!isUpgrade) return;
    for (const [name, token] of tokensOf(lock)) {
      const grant = { hold, token, atMs: this.#world.nowMs };
      this.#checkToken(name, mode, grant);
      this.#grants.getOrInsert(name, []).push(grant);
      if (this.#values.has(name)) this.#checkValue(hold, name);
    }
  }

  /** Records an external program's lock, and returns the function that records its end. */
  lockedExternally(name: string, mode: Mode, isFailover: boolean): () => void {
    this.#world.log(`a program holds ${name} in ${mode}${isFailover ? ", perhaps during a failover" : ""}`);
    if (isFailover) this.#stolenUntilMs.set(name, Infinity);
    this.#external.set(name, mode);
    for (const hold of this.holds) if (this.#isProtected(hold)) this.#checkExternal(hold);
    return () => {
      if (isFailover) this.#stolenUntilMs.set(name, this.#world.nowMs);
      this.#external.delete(name);
    };
  }

  #checkExternal({ id, lock, modes }: Hold): void {
    for (const [name, mode] of this.#external) {
      const isCompatible = !tokensOf(lock).has(name) || modes.some((own) => !conflict(own, mode));
      this.#world.check(isCompatible, `[I-1] ${id} holds ${modes} while a program holds ${name} in ${mode}`);
    }
  }

  /** Checks a lease whose promised time was extended, possibly after it had run out. */
  extended(hold: Hold): void {
    this.holds.add(hold);
    this.changed(hold, false);
  }

  /** Whether acknowledged locks may really be gone: after a power failure, a disk failure or a repair. */
  get mayHaveLostLocks(): boolean {
    return this.mayLoseValues || this.powerLostAtMs > -Infinity || this.cluster.hasDiskFailed;
  }

  jobStarted(run: Omit<JobRun, "state">): JobRun {
    const started: JobRun = { ...run, state: "started" };
    this.#runs.getOrInsert(`${run.name} ${run.due}`, []).push(started);
    this.#checkRuns(started);
    return started;
  }

  /** Records that the server has confirmed a run's success. */
  jobSucceeded(run: JobRun): void {
    if (run.state === "started") run.state = "confirmed";
    this.#checkRuns(run);
  }

  /** Allows the runs so far to repeat if the journal no longer shows their period as complete. */
  forgetJobs(isRecorded: (run: JobRun) => boolean): void {
    for (const run of [...this.#runs.values()].flat()) if (!isRecorded(run)) run.state = "forgotten";
  }

  #checkRuns({ name, due }: JobRun): void {
    const runs = this.#runs.get(`${name} ${due}`)!;
    const success = runs.find(({ state }) => state === "confirmed");
    const isRepeated = success && runs.some(({ token }) => token > success.token);
    this.#world.check(!isRepeated, `[P-101] ${name} runs again for ${due} after a success`);
  }

  /** Returns the value that a holder is about to set. */
  nextValue(hold: Hold): number {
    const value = this.#writers.size + 1;
    this.#writers.set(`${value}`, hold);
    return value;
  }

  valueSet(hold: Hold, value: number): void {
    hold.changedAtMs = this.#world.nowMs;
    this.#values.set(hold.lock.name, Math.max(value, this.#values.get(hold.lock.name) ?? 0));
  }

  #checkToken(name: string, mode: Mode, grant: Grant): void {
    const { hold, token } = grant;
    const highest = this.#highest.getOrInsert(name, new Map());
    for (const [earlierMode, earlier] of highest) {
      this.#world.check(
        earlier.hold === hold || !conflict(earlierMode, mode) || earlier.token < token,
        `[I-2] ${hold.id} got token ${token} after ${earlier.hold.id} got ${earlier.token}`,
      );
    }
    if (token >= (highest.get(mode)?.token ?? 0)) highest.set(mode, grant);
  }

  #grantsSince(name: string, sinceMs: number): readonly Grant[] {
    const grants = this.#grants.get(name) ?? [];
    return grants.slice(grants.findLastIndex(({ atMs }) => atMs < sinceMs) + 1);
  }

  #checkValue({ id, lock }: Hold, name: string): void {
    const [value, confirmed] = [lock.values.get(name), this.#values.get(name)!];
    if (this.mayLoseValues || (value?.valid === false && this.severity === "severe")) return;
    const writer = this.#writers.get(value?.text ?? "");
    if (writer && value?.valid === false) {
      const mayHaveDied = !writer.process.isAlive || this.#mayExpire(writer) || !this.#mustSurvive(writer);
      this.#world.check(
        mayHaveDied,
        `[P-59] ${id} read an invalid value, but ${writer.id} has not lost its lock`,
      );
    }
    const isCurrent = !conflict(lock.mode, "PW") || Number(value?.text ?? 0) >= confirmed;
    this.#world.check(isCurrent, `[P-59] ${id} read ${value?.text} from ${name} after ${confirmed} was set`);
  }

  #checkOrder(hold: Hold): void {
    if (this.severity === "severe") return;
    const { id, lock, options, queuedAtMs = Infinity } = hold;
    const { world } = this.cluster;
    // A grant can expire before its disconnected client receives it. The client then queues again.
    const survivesFaults = !this.#mayExpire(hold);
    const keepsPosition = !this.revoked.has(hold.queuedIn ?? "") && this.#mustSurvive(hold) &&
      (this.severity === "none" || survivesFaults);
    // Others pass a request that may have been above the limit.
    const takesAll = options.slots !== undefined && options.take === options.slots;
    const mayBeAboveLimit = (other: Hold) =>
      options.slots !== undefined && !takesAll && this.limits !== undefined &&
      (other.options.take === other.options.slots || (options.take ?? 1) > (other.options.take ?? 1));
    const grants = options.slots === undefined
      ? this.#grantsSince(lock.name, queuedAtMs)
      : this.#slotGrants.filter(({ atMs, token }) => atMs >= queuedAtMs && token < lock.token);
    for (const { hold: other } of grants) {
      if (mayBeAboveLimit(other)) continue;
      if (other === hold || !conflict(other.options.mode, options.mode)) continue;
      if ((other.options.priority ?? 0) > (options.priority ?? 0)) continue;
      const isOvertaken = keepsPosition && !options.any && other.sentAtMs > queuedAtMs;
      world.check(!isOvertaken, `[I-16] ${other.id} overtook ${id}`);
    }
  }

  #checkMinimumHolds({ id, lock, options }: Hold): void {
    const { world, store, journal } = this.cluster;
    const names = options.slots === undefined ? [lock.name] : [...tokensOf(lock).keys()];
    for (const { hold: other } of names.flatMap((name) =>
      this.#grantsSince(name, world.nowMs - this.#atLeastMsMax)
    )) {
      if (other.id === id || !conflict(other.options.mode, options.mode)) continue;
      const isEarly = world.nowMs < other.sentAtMs + 0.99 * Number(other.options.atLeast ?? 0);
      // On NFS and in a database every lock is journaled, with no exception for power loss.
      const isDurable = store !== "local" && store !== "directory" && journal === "intact" &&
        !this.isRevoked(other.lock);
      const isPromised = isDurable || this.#mustSurvive(other);
      world.check(!isEarly || !isPromised, `[I-20] ${id} cut the minimum hold of ${other.id} short`);
    }
  }

  #lost(hold: Hold): void {
    const { id, lock } = hold;
    this.#world.log(`${id}: ${lock.signal.reason}`);
    this.#world.check(
      this.#mayExpire(hold) || !this.#mustSurvive(hold),
      `[I-6] ${id}: ${lock.signal.reason}`,
    );
  }

  #mayExpire({ options: { maxHold, renew, ttl = Infinity } }: Hold): boolean {
    return maxHold !== undefined || renew === false || (this.severity !== "none" && Number(ttl) < 20_000);
  }

  #mustSurvive(hold: Hold): boolean {
    return !this.isRevoked(hold.lock) &&
      (this.severity === "none" || (this.severity === "mild" && hold.hasGrace));
  }

  /** Whether the application may rely on the lock now [I-12]. */
  #isProtected(hold: Hold): boolean {
    const { process, heldUntilMs, hasGrace, sentAtMs } = hold;
    if (!process.isAlive || heldUntilMs <= this.#world.nowMs || this.isRevoked(hold.lock)) return false;
    const { drainTimedOutAtMs = -Infinity } = this.cluster;
    return hasGrace || (!this.cluster.isHalfOpen(process) && sentAtMs > drainTimedOutAtMs);
  }

  isRevoked(lock: ObservedLock): boolean {
    const sentAtMs = this.#sentAtMs.get(lock) ?? Infinity;
    return [lock.session, ...tokensOf(lock).values()].some((key) => this.revoked.has(key)) ||
      tokensOf(lock).keys().some((name) => sentAtMs < (this.#stolenUntilMs.get(name) ?? 0));
  }
}

export function conflict(one: Mode, other: Mode): boolean {
  return !COMPATIBLE_MODES[one].includes(other);
}

function tokensOf({ name, slots, tokens }: ObservedLock): ReadonlyMap<string, number> {
  return slots.size > 0 ? new Map([...slots].map(([slot, token]) => [`${name}#${slot}`, token])) : tokens;
}

function overlap(one: Hold, other: Hold): boolean {
  const areTrees = one.options.tree && other.options.tree;
  return tokensOf(one.lock).keys().some((a) =>
    tokensOf(other.lock).keys().some((b) =>
      a === b || (areTrees && (a.startsWith(`${b}/`) || b.startsWith(`${a}/`)))
    )
  );
}
