/**
 * A client library in its own process, controlled through its driver (`tests/clients/README.md`).
 *
 * @module
 */
import { type Call, Driver, type ErrorKind, type Message } from "../../clients/driver.ts";
import { signalWithParent } from "../../support/service_process.ts";
import { type Arena, Contender, JOB_SCHEDULE, type Pace, type Plan, SHORT_TTL_MS } from "./contender.ts";

/** The errors that contention and faults explain. */
const EXPECTED_ERRORS: readonly ErrorKind[] = ["busy", "unavailable", "lost"];
const LEASE_TTL_MS = 3_000;
const FAILOVER_MS = 4_000;
/** How many requests a driver may answer, 100 ms apart, between noticing a loss and signalling it. */
const SIGNAL_ROUNDS_MAX = 100;

export class DriverContender extends Contender {
  readonly grantsPerMinuteMin = 15;
  readonly #driver: Driver;
  #isExitExpected = false;
  #isFrozen = false;

  constructor(name: string, arena: Arena, command: readonly string[], urls: readonly string[]) {
    super(name, arena);
    // In its own session, the driver does not receive the terminal's Ctrl-C.
    this.#driver = new Driver(["setsid", ...signalWithParent("KILL"), ...command], {
      DISTRILOCK_SERVER: urls.join(","),
    });
    void this.#driver.exitCode.then((code) => {
      const cause = code === null ? "a signal" : `status ${code}`;
      this.world.check(this.#isExitExpected, `The ${name} driver exited unexpectedly with ${cause}`);
    });
  }

  start(): void {
    this.repeat(200, (id) => this.#useAnything(id, "short"));
    for (let task = 0; task < 2; task++) this.repeat(200, (id) => this.#useAnything(id, "long"));
    this.repeat(3_000, (id) => this.runJob(id, (job) => this.#once(id, job)));
  }

  async close(): Promise<void> {
    this.#isExitExpected = true;
    await this.#driver.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#isExitExpected = true;
    await this.#driver[Symbol.asyncDispose]();
  }

  #useAnything(id: string, pace: Pace): Promise<void> {
    const plan = this.plan(id, pace);
    if (this.random.oneIn(6)) return this.#useLease({ ...plan, mode: "exclusive" });
    if (this.random.oneIn(10)) return this.#lead({ ...plan, mode: "exclusive" });
    return this.#useLock(this.perhapsForSlot(plan));
  }

  async #useLock(plan: Plan): Promise<void> {
    const { id, name, mode, slots, ttlMs, waitMs, pace } = plan;
    const recordGrant = this.arena.ledger.expectGrant(plan);
    const call = this.#send(id, "acquire", { names: [name], mode, slots, ttlMs, waitMs, reason: id });
    const { error, token } = await this.#responseOrCancel(id, call);
    if (error) return;
    this.grants++;
    const hold = recordGrant(token);
    // Few faults end a lock. After this freeze, the lock is about to expire or has just passed on.
    if (pace === "long" && ttlMs === SHORT_TTL_MS && this.random.oneIn(3)) {
      await this.#freeze(ttlMs - 250 + this.random.below(1_500));
    }
    if (!await this.keep(hold, pace, () => this.#isHeld(id, call))) {
      this.lost++;
      await this.#expectLossSignal(id, call);
    }
    await this.#release(id, call);
  }

  /** The library reads its clock to answer, so the answer is correct even right after a freeze. */
  async #isHeld(id: string, lock: Call): Promise<boolean> {
    const { held } = await this.#response(id, this.#driver.send("check", { target: lock.id }));
    return held;
  }

  /** Counts responses instead of time, because a slow driver also signals late. */
  async #expectLossSignal(id: string, lock: Call): Promise<void> {
    for (let round = 0; round < SIGNAL_ROUNDS_MAX && !lock.isLost; round++) {
      await this.world.sleep(100);
      this.world.check(!await this.#isHeld(id, lock), `[I-24] ${id} holds its lock again after losing it`);
    }
    this.world.check(lock.isLost, `[I-12] ${id} has lost its lock, but the library does not signal that`);
  }

  async #useLease(plan: Plan): Promise<void> {
    const { id, name, waitMs, pace } = plan;
    const recordGrant = this.arena.ledger.expectGrant(plan);
    const call = this.#send(id, "lease", { name, ttlMs: LEASE_TTL_MS, waitMs });
    const { error, token } = await this.#responseOrCancel(id, call);
    if (error) return;
    this.grants++;
    // A successful renewal tells the application that the lease is still its own.
    await this.keep(recordGrant(token), pace, async () => {
      const renewal = this.#send(id, "renew", { target: call.id, ttlMs: LEASE_TTL_MS });
      return (await this.#response(id, renewal)).error === undefined;
    });
    await this.#release(id, call);
  }

  /** A driver cannot be asked about a term, so a term is only compared with the holds of the others. */
  async #lead(plan: Plan): Promise<void> {
    const { id, name } = plan;
    const recordGrant = this.arena.ledger.expectGrant(plan);
    const call = this.#send(id, "lead", { name, value: id, failoverMs: FAILOVER_MS });
    await this.until(() => call.messages.length > 0);
    const election = call.messages.find(({ event }) => event === "elected");
    this.world.check(election, `${id} has stopped campaigning: ${JSON.stringify(call.messages)}`);
    if (!election) return;
    this.grants++;
    recordGrant(election.token);
    await this.world.sleep(this.random.ms(500));
    this.#send(id, "cancel", { target: call.id });
    await this.#response(id, call, [...EXPECTED_ERRORS, "cancelled"]);
  }

  async #once(id: string, name: string): Promise<boolean> {
    const { ran, error } = await this.#response(id, this.#send(id, "once", { name, schedule: JOB_SCHEDULE }));
    return error === undefined && ran;
  }

  async #release(id: string, lock: Call): Promise<void> {
    for (;; await this.world.sleep(500)) {
      const { error } = await this.#response(id, this.#send(id, "release", { target: lock.id }));
      if (error !== "unavailable") return;
    }
  }

  async #freeze(ms: number): Promise<void> {
    if (this.#isFrozen || this.isStopped) return;
    this.#isFrozen = true;
    this.world.log(`freeze the ${this.name} driver for ${ms} ms`);
    this.#driver.signal("SIGSTOP");
    await this.world.sleep(ms);
    this.#isFrozen = false;
    // A violation or Ctrl-C may have ended the run meanwhile, and the driver with it.
    if (!this.#isExitExpected) this.#driver.signal("SIGCONT");
  }

  #send(id: string, op: string, fields: object): Call {
    const call = this.#driver.send(op, fields);
    this.world.log(`${id} sends ${call.description}`);
    return call;
  }

  /** Cancels some requests, so that the cancellation races with the grant. */
  async #responseOrCancel(id: string, call: Call): Promise<Message> {
    if (!this.random.oneIn(5)) return await this.#response(id, call);
    await this.world.sleep(this.random.ms(500));
    if (call.isPending) this.#send(id, "cancel", { target: call.id });
    return await this.#response(id, call, [...EXPECTED_ERRORS, "cancelled"]);
  }

  async #response(id: string, call: Call, expectedErrors = EXPECTED_ERRORS): Promise<Message> {
    await this.until(() => !call.isPending);
    const response = await call.response();
    if (response.error === undefined) return response;
    const failure = `${id} gets ${JSON.stringify(response)} for ${call.description}`;
    this.world.log(failure);
    this.world.check(expectedErrors.includes(response.error), `Unexpected error: ${failure}`);
    return response;
  }
}
