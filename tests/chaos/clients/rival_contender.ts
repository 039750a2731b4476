/**
 * A TypeScript client in this process. Its grants reach the ledger without delay, and so expose a stale
 * holder quickly, even if only one other client is selected.
 *
 * @module
 */
import {
  type Client,
  ConnectionError,
  createClient,
  LockBusyError,
  LockLostError,
} from "../../../client/mod.ts";
import { type Arena, Contender, type Plan } from "./contender.ts";

export class RivalContender extends Contender {
  readonly grantsPerMinuteMin = 15;
  readonly #client: Client;

  constructor(name: string, arena: Arena, urls: readonly string[]) {
    super(name, arena);
    this.#client = createClient([...urls], { name });
  }

  start(): void {
    this.repeat(200, (id) => this.#useLock(this.plan(id, "short")));
    // These tasks wait for the names of the long holds, and leave them to the others again soon.
    for (let task = 0; task < 3; task++) {
      this.repeat(500, (id) => this.#useLock({ ...this.plan(id, "long"), mode: "exclusive", pace: "short" }));
    }
  }

  close(): Promise<void> {
    return this.#client.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return Promise.resolve();
  }

  async #useLock(plan: Plan): Promise<void> {
    const { id, name, mode, waitMs, pace } = plan;
    const recordGrant = this.arena.ledger.expectGrant(plan);
    try {
      await using lock = await this.#client.acquire(name, { mode, wait: waitMs, reason: id });
      this.grants++;
      if (!await this.keep(recordGrant(lock.token), pace, () => lock.held)) this.lost++;
    } catch (error) {
      if (![LockBusyError, ConnectionError, LockLostError].some((kind) => error instanceof kind)) throw error;
      this.world.log(`${id} fails: ${error}`);
    }
  }
}
