/**
 * An operator who keeps changing the limit of one semaphore, and can say which limits a grant may have had.
 *
 * @module
 */
import type { Client } from "../../../client/typescript/client.ts";
import { LockError } from "../../../client/typescript/errors.ts";
import type { Process, Random } from "./environment.ts";

/** The largest size that the workloads request. */
export const POOL_SLOTS_MAX = 4;
/** A request of a session that its client has left can be stuck in a frozen daemon for this long. */
const STRAY_MS = 120_000;

interface Change {
  /** Infinity clears the limit. */
  readonly limit: number;
  readonly sentAtMs: number;
  readonly session: string | undefined;
  /** When the change was certainly applied, if it ever is. */
  settledAtMs: number;
  /** Grants with a higher token were made after a later change had replaced this one. */
  lastToken: number;
}

export class LimitOperator {
  /** Whether the task has not finished yet. */
  isRunning = true;
  readonly #changes: Change[] = [
    { limit: Infinity, sentAtMs: -Infinity, session: undefined, settledAtMs: -Infinity, lastToken: Infinity },
  ];
  readonly #process: Process;
  readonly #random: Random;
  readonly #name: string;
  #isStopped = false;

  constructor(process: Process, name: string, connect: () => Promise<Client>) {
    this.#process = process;
    this.#random = process.random.fork();
    this.#name = name;
    const { world } = process;
    process.after(
      0,
      () => this.#run(connect).then(() => this.isRunning = false, (error) => world.uncaught(error)),
    );
  }

  /** Makes the task clear the limit and finish. */
  stop(): void {
    this.#isStopped = true;
  }

  /** Returns the highest limit that may have been in force at a grant, which has just been received. */
  highestAt(token: number): number {
    const possible = this.#changes.filter(({ lastToken }) => token < lastToken);
    return Math.max(...possible.map(({ limit }) => limit));
  }

  async #run(connect: () => Promise<Client>): Promise<void> {
    const { world } = this.#process;
    const { pick, ms } = this.#random;
    await using client = await this.#retry(connect);
    while (!this.#isStopped) {
      // Without a limit, even the requests that take the most slots make progress.
      for (const limit of [pick([0, 1, 2, 3]), pick([0, 1, 1, 2]), pick([1, 2]), Infinity]) {
        await this.#retry(() => this.#change(client, limit));
        if (!this.#isStopped) await world.sleep(100 + ms(2_000));
        await this.#retry(() => checkBlockers(client));
      }
    }
  }

  async #change(client: Client, limit: number): Promise<void> {
    const { world } = this.#process;
    const { nowMs: sentAtMs } = world;
    const change = { limit, sentAtMs, session: client.session, settledAtMs: Infinity, lastToken: Infinity };
    this.#changes.push(change);
    world.log(`the operator sets the limit of ${this.#name} to ${limit}`);
    try {
      await (limit === Infinity ? client.clearLimit(this.#name) : client.setLimit(this.#name, limit));
    } finally {
      change.settledAtMs = world.nowMs + STRAY_MS;
    }
    change.settledAtMs = world.nowMs;
    const isSameSession = client.session === change.session;
    // All names share one sequence of tokens, so this one dates the change among the grants.
    const token = await client.request(
      `${this.#name}-clock`,
      { mode: "shared", wait: 5_000 },
      (lock) => lock.token,
    );
    for (const earlier of this.#changes.slice(0, -1)) {
      // A session's requests are executed in order.
      const isReplaced = earlier.settledAtMs <= sentAtMs ||
        (isSameSession && earlier.session === change.session);
      if (isReplaced) earlier.lastToken = Math.min(earlier.lastToken, token);
    }
  }

  async #retry<T>(run: () => Promise<T>): Promise<T> {
    for (;; await this.#process.world.sleep(500)) {
      try {
        return await run();
      } catch (error) {
        if (!(error instanceof LockError) || ["INTERNAL", "BAD_REQUEST"].includes(error.code)) throw error;
      }
    }
  }
}

/** Checks that the server's summary counts no waiter twice [P-209]. */
async function checkBlockers(client: Client): Promise<void> {
  const { blockers = [], counts } = await client.administrator.status();
  const blockedCount = blockers.reduce((sum, { waitingCount }) => sum + waitingCount, 0);
  if (blockedCount > counts.waiters) throw new Error(`[P-209] ${blockedCount} of ${counts.waiters} wait`);
}
