/**
 * A session that sends commands straight to a store, and numbers its requests.
 *
 * @module
 */
import type { Mode } from "../../../../client/protocol/modes.ts";
import type { Acquire, Effect, SessionId, SessionParams } from "../../../../server/lock/commands.ts";
import type { SessionLocks } from "../../../../server/lock/request.ts";
import type { LockTable } from "../../../../server/lock/table.ts";
import type { StoreHarness } from "../../../support/daemon/store_harness.ts";

/** Each method that sends a request returns the request's id. */
export class StoreClient {
  readonly locks: SessionLocks;
  readonly #harness: StoreHarness;
  readonly #table: LockTable;
  #lastId = 0;

  constructor(harness: StoreHarness, account: string, params: Partial<SessionParams> = {}) {
    this.#harness = harness;
    this.#table = harness.store.table;
    this.locks = this.#table.openSession(crypto.randomUUID() as SessionId, undefined, 0, {
      account,
      ...params,
    });
  }

  /** By default, waits for mode EX without a time limit. */
  acquire(names: readonly string[], options: Partial<Acquire> = {}): number {
    const command = { ...this.#next(), names, mode: "EX", waitMs: Infinity, ...options } as const;
    this.#table.acquire(command, this.#harness.nowMs);
    return this.#lastId;
  }

  release(lock: number): void {
    this.#table.release({ ...this.#next(), lock }, this.#harness.nowMs);
  }

  convert(lock: number, mode: Mode, { waitMs = Infinity } = {}): number {
    this.#table.convert({ ...this.#next(), lock, mode, waitMs }, this.#harness.nowMs);
    return this.#lastId;
  }

  renew(lock: number, ttlMs?: number): number {
    this.#table.renew({ ...this.#next(), lock, ttlMs }, this.#harness.nowMs);
    return this.#lastId;
  }

  cancel(target: number): void {
    this.#table.cancel(this.locks.id, ++this.#lastId, target, this.#harness.nowMs);
  }

  break(name: string, token: number): void {
    this.#harness.store.break({ ...this.#next(), name, token, reason: "test" }, this.#harness.nowMs);
  }

  end(): void {
    this.#table.endSession(this.locks.id, this.#harness.nowMs);
  }

  responsesTo(request: number): Effect[] {
    return this.#harness.effects.filter((effect) =>
      effect.session === this.locks.id && "request" in effect && effect.request === request
    );
  }

  /** Returns the error code or the effect type of each response to a request, separated by commas. */
  outcomeOf(request: number): string {
    return this.responsesTo(request).map((effect) => "code" in effect ? effect.code : effect.type).join();
  }

  #next(): { session: SessionId; request: number } {
    return { session: this.locks.id, request: ++this.#lastId };
  }
}
