/**
 * Applications that use the real client library at random, in the simulator and in the chaos test.
 *
 * @module
 */
import type { Client } from "../../../client/typescript/client.ts";
import { LockError, LockLostError } from "../../../client/typescript/errors.ts";
import type { Lock } from "../../../client/typescript/lock.ts";
import type { Party } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import { type Checker, conflict, type Hold, type Request } from "./checker.ts";
import type { Process, Random, World } from "./environment.ts";
import { HttpClient } from "./http_workload.ts";
import { useLease } from "./lease_workload.ts";
import { POOL_SLOTS_MAX } from "./limit_operator.ts";

export const GRACE_MS = 15_000;
/** The longest TTL that a renewal requests. */
export const TTL_MS_MAX = 300_000;
export const FEATURES = [
  ...["names", "any", "tree", "slots", "job", "ttl", "maxHold", "atLeast", "abort", "yield"],
  ...["convert", "value", "nest", "inspect", "revoke", "http"],
  ...["lease", "priority", "supersede", "limit"],
] as const;
export type Feature = typeof FEATURES[number];

export const NAMES = ["a", "b", "c"];
/** Well below the default of `--jobs-max`. */
const DAILY_JOBS = 500;
/** How long a caller waits for a job while clocks are wrong. */
const JOB_PATIENCE_MS = 60_000;
const ABORTED = new Error("aborted by the application");

export interface ApplicationOptions {
  readonly name: string;
  /** Opens a client whose grace period is `graceMs`. */
  readonly connect: () => Promise<Client>;
  readonly graceMs: number;
  readonly features: readonly Feature[];
  /** The lock names and modes to choose from. */
  readonly names: readonly string[];
  readonly modes: readonly Mode[];
  /** The source of choices and durations. Default: a fork of the process's. */
  readonly random?: Random | undefined;
}

export class Application<P extends Process = Process> {
  /** What each unfinished task is doing. */
  readonly tasks = new Map<string, string>();
  /** How many operations the tasks have attempted. */
  steps = 0;
  readonly #world: World;
  readonly #random: Random;
  #client!: Client;
  #connected: Promise<void> | undefined;
  #lastId = 0;
  #isStopped = false;

  constructor(readonly checker: Checker, readonly process: P, readonly options: ApplicationOptions) {
    this.#world = checker.cluster.world;
    this.#random = options.random ?? process.random.fork();
  }

  /** Starts a task that uses locks until `untilMs`, and then more slowly while a long fault lasts. */
  work(untilMs: number): void {
    this.#spawn(async (task) => {
      while (!this.#isStopped && this.#world.nowMs < Math.max(untilMs, this.checker.faultsUntilMs - 1_500)) {
        await this.#attempt(task, "lock", () => this.#useLock(task, false));
        if (this.#uses("http", 4)) await this.#useHttpLock(task);
        if (this.#uses("lease", 3)) await this.#attempt(task, "use a lease", () => this.#useLease(task));
        if (this.#uses("inspect", 12)) await this.#attempt(task, "inspect", () => this.#inspect());
        if (this.#uses("job", 3)) await this.#attempt(task, "run a job", () => this.#runJob());
        if (this.#uses("revoke", 12)) await this.#attempt(task, "revoke", () => this.#revoke());
        await this.#world.sleep(
          this.#world.nowMs < untilMs ? 20 + this.#random.ms(1_000) : this.#random.below(10_000),
        );
      }
    });
  }

  /** Makes the tasks of {@link work} end after their current round. */
  stop(): void {
    this.#isStopped = true;
  }

  /** Starts a task that takes every name exclusively, and so finishes only if no lock has leaked. */
  probe(): void {
    this.#spawn(async (task) => {
      const options = {
        a: {},
        b: {},
        c: {},
        t: { tree: true },
        pool: { slots: POOL_SLOTS_MAX, take: POOL_SLOTS_MAX },
      };
      for (const [name, more] of Object.entries(options)) {
        const { lock } = await this.#acquire(task, [name], { mode: "EX", ...more });
        await lock.release();
      }
      await this.#client.close();
    });
  }

  /** Starts a task that takes a lock. It stays held until {@link releaseAll}. */
  hold(name: string): void {
    this.#spawn(async (task) => void await this.#acquire(task, [name], { mode: "EX" }));
  }

  /** Starts a task that releases the locks of {@link hold}. */
  releaseAll(): void {
    this.#spawn(async (task) => {
      const own = [...this.checker.holds].filter(({ process }) => process === this.process);
      for (const { lock } of own) await this.#release(task, lock as Lock);
    });
  }

  /** Starts a task that checks that the idle client's session has no lock or waiter left. */
  audit(): void {
    this.#spawn(async (task) => {
      for (let polls = 0;; polls++) {
        let left: Party | undefined;
        await this.#attempt(task, "audit", async () => {
          const { held, pending } = await this.#client.query();
          left = [...held, ...pending].find(({ session }) => session === this.#client.session);
        });
        if (!left) return;
        this.#world.check(polls < 8, `[I-4] The client has given up ${JSON.stringify(left)}`);
        await this.#world.sleep(1_000);
      }
    });
  }

  close(): void {
    this.#spawn(() => this.#client.close());
  }

  #spawn(body: (task: string) => Promise<void>): void {
    const task = `${this.options.name}/${this.tasks.size}`;
    this.tasks.set(task, "connect");
    this.process.after(0, () => {
      (this.#connected ??= this.#connect()).then(() => body(task))
        .then(() => this.tasks.delete(task), (error) => this.#world.uncaught(error));
    });
  }

  async #connect(): Promise<void> {
    while (!this.#client) {
      await this.options.connect().then((client) => this.#client = client, (error) => this.#expect(error));
    }
  }

  #uses(feature: Feature, oneIn: number): boolean {
    return this.options.features.includes(feature) && this.#random.oneIn(oneIn);
  }

  /** Rethrows errors that no fault can explain. */
  #expect(error: unknown): Error {
    if (error === ABORTED) return ABORTED;
    if (!(error instanceof LockError) || ["INTERNAL", "BAD_REQUEST"].includes(error.code)) throw error;
    return error;
  }

  /** Runs one step of a task, and returns its error, if any. */
  async #attempt(task: string, step: string, run: () => Promise<unknown>): Promise<Error | undefined> {
    this.tasks.set(task, step);
    this.steps++;
    try {
      return void await run();
    } catch (error) {
      this.#world.log(`${task} fails to ${this.tasks.get(task)}: ${error}`);
      return this.#expect(error);
    }
  }

  /** `canDeadlock` forces a timeout unless the daemons are certain to detect the deadlock [I-9]. */
  #waitOptions(canDeadlock: boolean) {
    const { severity } = this.checker;
    const hasChoices = this.options.features.some((feature) => feature === "any" || feature === "slots");
    const needsTimeout = canDeadlock && (hasChoices || severity !== "none");
    const wait = this.#random.pick([0, this.#random.ms(3_000), 3_000, needsTimeout ? 1_000 : undefined]);
    if (!this.#uses("abort", 4)) return { wait };
    const controller = new AbortController();
    this.process.after(this.#random.ms(1_000), () => controller.abort(ABORTED));
    return { wait, signal: controller.signal };
  }

  #queueOptions(): Pick<Request["options"], "priority" | "supersede"> {
    return {
      ...this.#uses("priority", 2) && { priority: this.#random.pick([-1, 1, 2]) },
      ...this.#uses("supersede", 2) && { supersede: true },
    };
  }

  #chooseTarget(): [string[], Request["options"]] {
    const { pick } = this.#random;
    const mode = pick(this.options.modes);
    if (this.#uses("names", 5)) return [pick([["a", "b"], ["c", "b"], ["a", "b", "c"]]).slice(), { mode }];
    if (this.#uses("any", 6)) return [["a", "b", "c"], { mode, any: pick([1, 2]) }];
    if (this.#uses("tree", 4)) {
      return [[pick(["t", "t/x", "t/x/y", "t/z"])], { mode: pick(["EX", "PR"]), tree: true }];
    }
    if (this.#uses("slots", 3)) {
      const slots = pick([1, 2, 3, POOL_SLOTS_MAX, POOL_SLOTS_MAX]);
      return [["pool"], { mode: "EX", slots, take: pick([undefined, undefined, 1, Math.min(2, slots)]) }];
    }
    // Weak modes allow many holders, whose conversions then compete.
    return [[pick(this.options.names)], { mode: this.#uses("convert", 2) ? pick(["NL", "NL", "CR"]) : mode }];
  }

  async #useLock(task: string, isNested: boolean): Promise<void> {
    const { pick, below, ms, oneIn } = this.#random;
    const [names, target] = this.#chooseTarget();
    const ttl = this.#uses("ttl", 2) ? pick([2_000, 4_000, 30_000]) : undefined;
    let isYielding = false;
    const hold = await this.#acquire(task, names, {
      ...target,
      ...this.#waitOptions(isNested),
      ...this.#queueOptions(),
      ...ttl && { ttl, renew: !oneIn(3) },
      ...this.#uses("maxHold", 5)
        ? { maxHold: `${200 + below(2_000)}ms` }
        : this.#uses("atLeast", 6) && { atLeast: pick([1_000, ttl ? 2_000 : 5_000]) },
      ...this.#uses("yield", 3) && { onYield: () => isYielding = true },
      owner: task,
    }, isNested);
    for (let steps = below(5); steps > 0 && !isYielding && hold.lock.held; steps--) {
      const step = this.#step(task, hold, isNested);
      // The last step sometimes races with the release.
      if (steps > 1 || !oneIn(4)) await step;
      await this.#world.sleep(ms(300));
    }
    if (!isNested && this.#uses("nest", 4)) {
      await this.#attempt(task, "lock", () => this.#useLock(task, true));
    }
    // Some holders outlast the current faults, and with them the etcd or NFS leases that they depend on.
    const faultMs = this.checker.faultsUntilMs - this.#world.nowMs;
    if (oneIn(faultMs > 5_000 ? 2 : 8)) await this.#world.sleep(Math.max(0, faultMs) + ms(5_000));
    await this.#release(task, hold.lock);
  }

  async #useHttpLock(task: string): Promise<void> {
    const { checker, process, options: { names, modes } } = this;
    const id = `${task}#${++this.#lastId}`;
    this.tasks.set(task, `use ${id} over HTTP`);
    const [converts, setsValues] = [this.#uses("convert", 1), this.#uses("value", 1)];
    await new HttpClient(checker, process, {
      id,
      name: this.#random.pick(names),
      modes,
      converts,
      setsValues,
    }).run();
  }

  async #useLease(task: string): Promise<void> {
    const { checker, process, options: { names, modes } } = this;
    const { pick } = this.#random;
    const ttl = pick([2_000, 8_000, GRACE_MS]);
    await useLease(checker, this.#client, {
      id: `${task}#${++this.#lastId}`,
      process,
      hasGrace: true,
      isNested: false,
      names: [pick(names)],
      options: { mode: pick(modes), ttl, ...this.#waitOptions(false), ...this.#queueOptions() },
      sentAtMs: this.#world.nowMs,
    });
  }

  async #acquire(
    task: string,
    names: string[],
    options: Request["options"],
    isNested = false,
  ): Promise<Hold<Lock>> {
    const { process, checker } = this;
    const [id, sentAtMs] = [`${task}#${++this.#lastId}`, this.#world.nowMs];
    const hasGrace = this.options.graceMs > 0;
    const request: Request = { id, process, hasGrace, isNested, names, options, sentAtMs };
    this.tasks.set(task, `acquire ${names} as ${id}`);
    this.#world.log(`${id} requests ${names} ${JSON.stringify(options)}`);
    const acquiring = this.#client.acquire(names.length > 1 ? names : names[0]!, { ...options, reason: id });
    if (this.#uses("inspect", 3)) {
      this.#client.who(names[0]!).then(({ waiting }) => {
        const waiter = waiting.find(({ reason }) => reason === id);
        if (waiter) Object.assign(request, { queuedAtMs: this.#world.nowMs, queuedIn: waiter.session });
      }, (error) => this.#expect(error));
    }
    try {
      return checker.granted(request, await acquiring);
    } catch (error) {
      checker.rejected(request, error);
      throw error;
    }
  }

  async #step(task: string, hold: Hold<Lock>, isNested: boolean): Promise<unknown> {
    const { id, lock, names, options } = hold;
    const isPlain = names.length === 1 && NAMES.includes(lock.name);
    if (
      isPlain && !isNested && !options.atLeast && this.#uses("convert", 1) &&
      !this.#random.oneIn(3)
    ) {
      return await this.#convert(task, hold);
    }
    return await this.#attempt(task, `use ${id}`, async () => {
      if (
        isPlain && hold.modes.every((mode) => mode === "EX" || mode === "PW") &&
        this.#uses("value", options.ttl ? 3 : 1)
      ) {
        const value = this.checker.nextValue(hold);
        await lock.setValue(`${value}`);
        this.checker.valueSet(hold, value);
      } else if (options.ttl) await lock.renew(Number(options.ttl) * this.#random.pick([1, 2, 10]));
      else if (this.#random.oneIn(3)) await lock.verify();
    });
  }

  async #convert(task: string, hold: Hold<Lock>): Promise<void> {
    const { id, lock, modes } = hold;
    const to = this.#random.oneIn(5) ? "NL" : this.#random.pick(this.options.modes);
    const isUpgrade = modes.every((from) =>
      MODES.some((mode) => conflict(to, mode) && !conflict(from, mode))
    );
    this.checker.converting(hold);
    hold.modes = [...modes, to];
    const error = await this.#attempt(
      task,
      `convert ${id}`,
      () =>
        lock.convert(to, this.#waitOptions(true)).catch((error) => {
          // An earlier conversion that the client has given up may still be pending.
          throw modes.length > 1 && error.code === "BAD_REQUEST" ? ABORTED : error;
        }),
    );
    // Unless the server itself has rejected the conversion, it may still be applied.
    if (!error) hold.modes = [to];
    else if (error instanceof LockError && ["BUSY", "DEADLOCK", "STORE_UNAVAILABLE"].includes(error.code)) {
      hold.modes = [...new Set([...modes, lock.mode])];
    }
    this.checker.changed(hold, !error && isUpgrade);
  }

  /** Retries a failed release, as the client's documentation requires. */
  async #release(task: string, lock: Lock): Promise<void> {
    if (lock.held) this.checker.release(lock, "begun");
    for (;;) {
      const error = await this.#attempt(task, "release", () => lock.release());
      if (!error) this.checker.release(lock, "succeeded");
      if (!error || error instanceof LockLostError) return;
      await this.#world.sleep(500);
    }
  }

  /** Runs a job with periods so short that requests cross them, or one whose period spans clock steps. */
  async #runJob(): Promise<void> {
    const { checker } = this;
    const isDaily = this.#random.oneIn(2);
    const name = isDaily ? `daily${Math.floor(this.#world.nowMs / 5_000) % DAILY_JOBS}` : "frequent";
    // A clock step is never undone, and a server whose clock is wrong starts no job until then [P-164].
    const controller = new AbortController();
    this.process.after(JOB_PATIENCE_MS, () => checker.areClocksWrong && controller.abort(ABORTED));
    const options = { every: isDaily ? "1d" : "1s", tz: "UTC", signal: controller.signal };
    try {
      const outcome = await this.#client.once(name, options, async ({ token }, { due }) => {
        const run = checker.jobStarted({ name, due: Number(due), token });
        await this.#world.sleep(this.#random.ms(300));
        return run;
      });
      if (outcome.ran) checker.jobSucceeded(outcome.result);
    } catch (error) {
      // The server refuses a caller whose clock is far from its own [P-107].
      if (!checker.areClocksWrong || !(error instanceof LockError)) throw error;
    }
  }

  async #inspect(): Promise<void> {
    const controller = new AbortController();
    this.process.after(this.#random.ms(2_000), () => controller.abort(ABORTED));
    Array.fromAsync(this.#client.watch("", controller)).catch((error) => this.#expect(error));
    await (this.#random.oneIn(2) ? this.#client.query() : this.#client.explain("a"));
  }

  async #revoke(): Promise<void> {
    const { holds, revoked } = this.checker;
    if (holds.size === 0) return;
    const { name, token, slot, session } = this.#random.pick([...holds]).lock;
    const isKick = session !== "" && this.#random.oneIn(3);
    revoked.add(isKick ? session : token);
    if (isKick) await this.#client.administrator.kick(session, "test");
    else await this.#client.break(name, { token, slot, reason: "test" });
  }
}
