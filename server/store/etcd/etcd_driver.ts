/**
 * The journal's operations as transactions of etcd. None compares the database's identity, because the client
 * refuses any other cluster than the first that it has met.
 *
 * @module
 */
import {
  type Commit,
  type CommitOutcome,
  type KvDriver,
  KvFault,
  type ListKeys,
  outcomeOfMismatch,
  type Reading,
} from "../kv/driver.ts";
import type { Keys } from "../kv/keys.ts";
import { ETCD } from "./traits.ts";
import { type EtcdCalls, get, type Operation, type Outcome, put } from "./transactions.ts";

export class EtcdDriver implements KvDriver {
  readonly traits = ETCD;
  readonly keys: Keys;
  readonly list: ListKeys = this.#listAt(0);
  readonly #calls: EtcdCalls;

  constructor(calls: EtcdCalls, keys: Keys) {
    this.#calls = calls;
    this.keys = keys;
  }

  async read(timeoutMs?: number): Promise<Reading> {
    const then = [this.keys.head, this.keys.active, this.keys.floor].map(get);
    const { found, clusterId, revision } = await this.#calls.transact(
      { when: [], then, otherwise: [] },
      timeoutMs,
    );
    const [head, active, floor] = found.map((entry) => entry?.value);
    return { identity: { clusterId }, head, active, floor, list: this.#listAt(revision) };
  }

  async takeOver(takeover: Commit): Promise<ListKeys | undefined> {
    const { succeeded, revision } = await this.#transact(takeover, this.#writesOf(takeover));
    return succeeded ? this.#listAt(revision) : undefined;
  }

  async commit(commit: Commit, timeoutMs: number): Promise<CommitOutcome | "full"> {
    try {
      const outcome = await this.#transact(commit, this.#writesOf(commit), timeoutMs);
      return outcome.succeeded ? "acknowledged" : explainMismatch(commit, outcome);
    } catch (error) {
      if (error instanceof KvFault && error.reason === "no-space") return "full";
      throw error;
    }
  }

  async confirm(commit: Commit, timeoutMs: number): Promise<CommitOutcome | "unchanged"> {
    const outcome = await this.#transact(commit, [get(this.keys.head)], timeoutMs);
    return outcome.succeeded ? "unchanged" : explainMismatch(commit, outcome);
  }

  async set(key: string, value: Uint8Array | undefined): Promise<boolean> {
    const then: Operation[] = [value ? put(key, value) : { do: "delete", key }];
    return (await this.#calls.transact({ when: [], then, otherwise: [] })).succeeded;
  }

  close(): void {
    this.#calls.close();
  }

  #writesOf({ head, entry, drop }: Commit): Operation[] {
    const operations = entry ? [put(entry.key, entry.value)] : [];
    if (drop) operations.push({ do: "delete", ...drop });
    return [...operations, put(this.keys.head, head)];
  }

  #transact({ expected }: Commit, then: readonly Operation[], timeoutMs?: number): Promise<Outcome> {
    const key = this.keys.head;
    return this.#calls.transact({ when: [{ key, value: expected }], then, otherwise: [get(key)] }, timeoutMs);
  }

  /** Revision 0 is the latest. */
  #listAt(revision: number): ListKeys {
    return async (range, limit) => (await this.#calls.list({ ...range, revision, limit })).entries;
  }
}

/** Whatever a read of etcd shows is durable, so a commit that is visible counts as acknowledged. */
function explainMismatch(commit: Commit, { clusterId, found: [head] }: Outcome): CommitOutcome {
  const outcome = outcomeOfMismatch(commit, { clusterId }, head?.value);
  return outcome === "visible" ? "acknowledged" : outcome;
}
