/**
 * What the clients of `--clients` have in common: their names, their random choices and their tasks.
 *
 * @module
 */
import type { Random } from "../../support/model/environment.ts";
import { POOL_SLOTS_MAX } from "../../support/model/limit_operator.ts";
import type { RealWorld } from "../world.ts";
import type { Hold, Ledger, Request } from "./ledger.ts";

export const PREFIX = "clients/";
export const POOL = `${PREFIX}pool`;
/** Short holds keep requests in flight during every fault. Long holds are there to be lost. */
export type Pace = "short" | "long";
const NAMES = { short: ["a", "b"], long: ["c", "d", "e", "f", "g", "h", "i", "j"] };
const HOLD_MS_MAX = { short: 100, long: 3_000 };
export const SHORT_TTL_MS = 2_000;
/** The pause between two questions to a holder. */
const CONFIRM_MS = 100;
const POLL_MS = 10;

/** A job has one period in a run, and all clients move on to the next job after this time. */
const JOB_MS = 4_000;
/** Together with the jobs of the in-process workload, below the default of `--jobs-max`. */
const JOBS = 300;
export const JOB_SCHEDULE = "@yearly";

/** The state that all contenders share. */
export interface Arena {
  readonly world: RealWorld;
  readonly ledger: Ledger;
  /** When the last fault so far ends. */
  faultsUntilMs: number;
}

export interface Plan extends Request {
  readonly pace: Pace;
  readonly ttlMs: number | undefined;
  readonly waitMs: number | undefined;
}

/** A client that competes with the other contenders for the names below {@link PREFIX}. */
export abstract class Contender implements AsyncDisposable {
  grants = 0;
  /** Locks that the client has reported as lost. */
  lost = 0;
  /** The requests that have not ended. */
  readonly pending = new Set<string>();
  /** A run in which the client gets fewer grants has tested it too little. */
  abstract readonly grantsPerMinuteMin: number;
  protected readonly world: RealWorld;
  protected readonly random: Random;
  protected isStopped = false;
  #lastId = 0;

  constructor(readonly name: string, protected readonly arena: Arena) {
    this.world = arena.world;
    this.random = arena.world.random.fork();
  }

  abstract start(): void;

  /** Shuts the client down in an orderly way, once nothing is {@link pending}. */
  abstract close(): Promise<void>;

  /** Kills the client's processes. */
  abstract [Symbol.asyncDispose](): Promise<void>;

  /** Makes the tasks end after their current request. */
  stop(): void {
    this.isStopped = true;
  }

  /** Starts a task that calls `round` with a new request id each time, and pauses in between. */
  protected repeat(pauseMsMax: number, round: (id: string) => Promise<void>): void {
    const run = async () => {
      while (!this.isStopped) {
        const id = `${this.name}#${++this.#lastId}`;
        this.pending.add(id);
        await round(id);
        this.pending.delete(id);
        await this.world.sleep(this.random.below(pauseMsMax));
      }
    };
    run().catch((error) => this.world.uncaught(error));
  }

  protected plan(id: string, pace: Pace): Plan {
    const { pick, ms } = this.random;
    return {
      id,
      pace,
      name: PREFIX + pick(NAMES[pace]),
      mode: pick(["exclusive", "shared"]),
      // No fault outlasts the default grace period, so it takes a TTL to lose a lock.
      ttlMs: pick([undefined, SHORT_TTL_MS, SHORT_TTL_MS, 2 * SHORT_TTL_MS]),
      waitMs: pick([0, ms(3_000), 3_000, undefined]),
    };
  }

  /** Turns some plans into requests for a semaphore, whose size the clients disagree about. */
  protected perhapsForSlot(plan: Plan): Plan {
    if (!this.random.oneIn(3)) return plan;
    return { ...plan, name: POOL, mode: "exclusive", slots: this.random.pick([2, 3, POOL_SLOTS_MAX]) };
  }

  /** Holds a lock for a while. Returns whether the holder has confirmed it whenever asked. */
  protected async keep(hold: Hold, pace: Pace, isHeld: () => boolean | Promise<boolean>): Promise<boolean> {
    const { world, arena } = this;
    const endMs = world.nowMs + this.random.below(HOLD_MS_MAX[pace]);
    const outlastsFaults = pace === "long" && this.random.oneIn(2);
    while (await arena.ledger.confirm(hold, isHeld)) {
      const leftMs = Math.max(endMs, outlastsFaults ? arena.faultsUntilMs : 0) - world.nowMs;
      if (leftMs <= 0 || this.isStopped) return true;
      await world.sleep(Math.min(leftMs, CONFIRM_MS));
    }
    return false;
  }

  /** Calls `once` for the job that all clients are running now. `once` returns whether its run succeeded. */
  protected async runJob(id: string, once: (job: string) => Promise<boolean>): Promise<void> {
    const job = `${PREFIX}job${Math.floor(this.world.nowMs / JOB_MS) % JOBS}`;
    const year = new Date().getFullYear();
    const hasRun = await once(job);
    // A call that spans the turn of the year may have run in either period.
    if (hasRun && new Date().getFullYear() === year) this.arena.ledger.jobSucceeded(id, job, year);
  }

  /** Has no timeout. A request that never ends is still {@link pending} at the end of the run. */
  protected async until(condition: () => boolean): Promise<void> {
    while (!condition()) await this.world.sleep(POLL_MS);
  }
}
