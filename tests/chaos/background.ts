/**
 * The locks of `--locks`, which are held throughout a run while a rival keeps trying to take them.
 *
 * @module
 */
import { type Client, createClient, type Lock, LockError } from "../../client/mod.ts";
import type { Ports } from "./cluster.ts";
import { urlsOf } from "./load.ts";
import type { RealWorld } from "./world.ts";

/** The default of `--locks-per-session-max`. */
const LOCKS_PER_SESSION = 10_000;
/** Longer than any fault, so that every takeover has to restore all the locks. */
const GRACE = "60s";
/** How many requests are sent at once. */
const BATCH = 500;
const RIVAL_TRIES_PER_SECOND = 100;

export class BackgroundLocks {
  lost = 0;
  readonly #world: RealWorld;
  readonly #holders: readonly Client[];
  readonly #rival: Client;
  readonly #locks: (Lock | undefined)[];
  readonly #heldUntilMs: number[];
  #isOver = false;
  #running: Promise<unknown> | undefined;

  constructor(world: RealWorld, routes: readonly (readonly Ports[])[], count: number) {
    const open = (name: string, index: number, grace: string | 0) =>
      createClient(urlsOf(routes[index % routes.length]!, index), { name, grace, prefix: "background/" });
    this.#world = world;
    this.#locks = Array(count).fill(undefined);
    this.#heldUntilMs = Array(count).fill(0);
    const length = Math.ceil(count / LOCKS_PER_SESSION);
    this.#holders = Array.from({ length }, (_, index) => open(`holder${index}`, index, GRACE));
    this.#rival = open("rival", 1, 0);
  }

  /** Resolves once all locks are held. From then on, lost locks are counted and acquired again. */
  async start(): Promise<void> {
    const { length } = this.#locks;
    if (length === 0) return;
    await this.#world.awaitNone("Cannot acquire the background locks", () => this.#acquireMissing());
    const random = this.#world.random.fork();
    const sample = () => Array.from({ length: RIVAL_TRIES_PER_SECOND / 10 }, () => random.below(length));
    this.#running = Promise.all([
      this.#repeat(2_000, () => this.#acquireMissing()),
      this.#repeat(100, () => inBatches(sample(), (index) => this.#challenge(index))),
    ]);
  }

  /** Checks that every lock is held, and is refused to the rival. */
  async finish(): Promise<void> {
    this.#isOver = true;
    await this.#running;
    await this.#world.awaitNone("Cannot acquire the background locks again", () => this.#acquireMissing());
    const unverified = new Set(this.#locks.keys());
    await this.#world.awaitNone(
      "Cannot verify the background locks",
      () =>
        inBatches([...unverified], async (index) => {
          await this.#challenge(index);
          unverified.delete(index);
        }),
    );
    this.#observe();
  }

  async #repeat(pauseMs: number, run: () => Promise<unknown>): Promise<void> {
    for (; !this.#isOver; await this.#world.sleep(pauseMs)) await run();
  }

  /** Records how long the holders rely on their locks, and checks the locks that have been lost. */
  #observe(): void {
    const { nowMs } = this.#world;
    for (const [index, lock] of this.#locks.entries()) {
      if (!lock) continue;
      const remainingMs = lock.remaining();
      if (remainingMs > 0) {
        this.#heldUntilMs[index] = nowMs + remainingMs;
        continue;
      }
      const loss = `background/${index} with token ${lock.token}: ${lock.signal.reason}`;
      this.#world.log(loss);
      // If a daemon forgets a lock, the holder usually finds out before the rival does. The lock was free
      // nevertheless. A delay cannot cause this violation, but only hide it.
      const earlyMs = Math.floor(this.#heldUntilMs[index]! - this.#world.nowMs);
      this.#world.check(earlyMs < 1_000, `[I-6] The holder relied for another ${earlyMs} ms on ${loss}`);
      this.#locks[index] = undefined;
      this.lost++;
    }
  }

  #acquireMissing(): Promise<string[]> {
    this.#observe();
    const missing = [...this.#locks.keys()].filter((index) => !this.#locks[index]);
    return inBatches(missing, async (index) => {
      const holder = this.#holders[Math.floor(index / LOCKS_PER_SESSION)]!;
      this.#locks[index] = await holder.acquire(`${index}`, { wait: 2_000 });
    });
  }

  async #challenge(index: number): Promise<void> {
    const lock = this.#locks[index];
    if (!lock?.held) return;
    await using taken = await this.#rival.tryAcquire(`${index}`);
    // The holder relied on its lock before the try was sent and still does, however slow this process is.
    this.#world.check(
      !taken || !lock.held,
      `[I-1] A rival got background/${index} with token ${taken?.token} while its holder has ${lock.token}`,
    );
  }
}

/** Stops after the first batch in which requests fail, and returns their errors. */
async function inBatches(
  indexes: readonly number[],
  send: (index: number) => Promise<void>,
): Promise<string[]> {
  const errors = new Set<string>();
  for (let start = 0; start < indexes.length && errors.size === 0; start += BATCH) {
    await Promise.all(
      indexes.slice(start, start + BATCH).map((index) =>
        send(index).catch((error) => {
          if (!(error instanceof LockError)) throw error;
          errors.add(error.message);
        })
      ),
    );
  }
  return [...errors];
}
