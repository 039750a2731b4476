/**
 * An in-memory etcd with revision history and fault injection.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { EtcdDriver } from "../../../server/store/etcd/etcd_driver.ts";
import { ETCD, etcdKeys } from "../../../server/store/etcd/traits.ts";
import type {
  EtcdCalls,
  Operation,
  Outcome,
  Page,
  PageQuery,
  Transaction,
} from "../../../server/store/etcd/transactions.ts";
import { type Entry, type KvDriver, KvFault, type KvTraits } from "../../../server/store/kv/driver.ts";
import type { KvElectionOptions } from "../../../server/store/kv/election.ts";
import type { Keys } from "../../../server/store/kv/keys.ts";
import { yieldEventLoop } from "../event_loop.ts";

/** The fault to inject into a transaction. "denied" rejects it because of missing permissions. */
export type TransactionFault = "fine" | "response-lost" | "request-lost" | "denied";

/** etcd's default `--max-request-bytes`. */
const REQUEST_BYTES_MAX = 1.5 * 2 ** 20;

export const KEYS = etcdKeys("distrilock/");

/** The simulated cluster. */
export class FakeEtcd {
  traits: KvTraits = ETCD;
  revision = 1;
  clusterId: string | undefined = "cdf818194e3a8c32";
  /** Chooses the fault for each transaction. `client` is the argument of {@link calls}. */
  faultFor: (transaction: Transaction, client: string) => TransactionFault = () => "fine";
  /** Makes the cluster unavailable. */
  isDown = false;
  /** While "filling", the next put is applied but reported as failed. Then puts are rejected. */
  space: "free" | "filling" | "full" = "free";
  /** Every version of every key, oldest first. A deletion has no entry. */
  readonly #versions = new Map<string, { readonly revision: number; readonly entry?: Entry }[]>();
  #compacted = 0;
  #stall: { readonly client: string | undefined; readonly ended: Promise<void> } | undefined;

  /** Holds back the transactions of one client, or of all, before they are applied. Disposal ends that. */
  stall(client?: string): Disposable {
    const { promise: ended, resolve } = Promise.withResolvers<void>();
    this.#stall = { client, ended };
    return { [Symbol.dispose]: resolve };
  }

  driver(calls: EtcdCalls = this.calls(), keys: Keys = KEYS): KvDriver {
    return new EtcdDriver(calls, keys);
  }

  /** What a daemon joins through. */
  connection(calls?: EtcdCalls, keys?: Keys): Pick<KvElectionOptions, "driver" | "replication"> {
    return { driver: this.driver(calls, keys) };
  }

  /** Creates a client for one daemon. */
  calls(client = ""): EtcdCalls {
    return {
      transact: async (transaction) => {
        await this.#travel();
        if (this.#stall && (this.#stall.client ?? client) === client) await this.#stall.ended;
        const injected = this.faultFor(transaction, client);
        if (injected === "denied") throw fault("permission denied", { reason: "denied" });
        if (injected === "request-lost") throw fault(injected, { ambiguous: true });
        const outcome = this.transact(transaction);
        await this.#travel();
        if (injected === "response-lost") throw fault(injected, { ambiguous: true });
        return outcome;
      },
      list: async (query) => {
        await this.#travel();
        return this.list(query);
      },
      close() {},
    };
  }

  /** Applies a transaction. Throws a KvFault. */
  transact({ when, then, otherwise }: Transaction): Outcome {
    const puts = [...then, ...otherwise].filter((operation) => operation.do === "put");
    if (puts.reduce((sum, { value }) => sum + value.length, 0) > REQUEST_BYTES_MAX) {
      throw fault("request is too large", { reason: "invalid" });
    }
    const lacksSpace = puts.length > 0 && this.space !== "free";
    if (lacksSpace && this.space === "full") throw fault("space exceeded", { reason: "no-space" });
    const succeeded = when.every(({ key, value }) => {
      const current = this.get(key)?.value;
      return current && value ? Buffer.compare(current, value) === 0 : current === value;
    });
    const operations = succeeded ? then : otherwise;
    if (operations.some((operation) => operation.do !== "get")) this.revision++;
    const found = operations.map((operation) => this.#apply(operation));
    if (!lacksSpace) return { succeeded, found, revision: this.revision, clusterId: this.clusterId };
    this.space = "full";
    throw fault("space exceeded", { reason: "no-space" });
  }

  list({ key, end, revision, limit }: PageQuery): Page {
    revision ||= this.revision;
    if (revision < this.#compacted) throw fault("compacted", { reason: "compacted" });
    const found = this.#range(key, end, revision);
    return { entries: found.slice(0, limit), revision: this.revision };
  }

  get(key: string, revision = this.revision): Entry | undefined {
    return this.#versions.get(key)?.findLast((version) => version.revision <= revision)?.entry;
  }

  /** Writes a key, as an operator would. Without a value, deletes it. */
  set(key: string, value?: Uint8Array): void {
    const operation: Operation = value ? { do: "put", key, value } : { do: "delete", key };
    this.revision++;
    this.#apply(operation);
  }

  /** The keys below a prefix. */
  keys(prefix = ""): string[] {
    return this.#range(prefix, `${prefix}\uffff`).map(({ key }) => key);
  }

  /** Restores an earlier revision under a higher one, as `etcdutl snapshot restore --bump-revision` does. */
  rollBack(revision: number): void {
    const then: Operation[] = [...this.#versions.keys()].map((key) => {
      const entry = this.get(key, revision);
      return entry ? { do: "put", key, value: entry.value } : { do: "delete", key };
    });
    this.revision++;
    for (const operation of then) this.#apply(operation);
  }

  /** Whether {@link compact} has discarded a revision. */
  isCompacted(revision: number): boolean {
    return revision < this.#compacted;
  }

  /** Discards the revision history. */
  compact(): void {
    this.#compacted = this.revision;
    for (const [key, versions] of this.#versions) {
      versions.splice(0, versions.length - 1);
      if (!versions[0]!.entry) this.#versions.delete(key);
    }
  }

  async #travel(): Promise<void> {
    await yieldEventLoop(1);
    if (this.isDown) throw fault("down", { ambiguous: true });
  }

  #apply(operation: Operation): Entry | undefined {
    const { revision } = this;
    const { key } = operation;
    if (operation.do === "get") return this.get(key);
    if (operation.do === "put") {
      const entry = { key, value: operation.value };
      this.#versions.getOrInsert(key, []).push({ revision, entry });
    } else {
      for (const deleted of this.#range(key, operation.end ?? `${key}\0`)) {
        this.#versions.get(deleted.key)!.push({ revision });
      }
    }
    return undefined;
  }

  #range(first: string, end: string, revision = this.revision): Entry[] {
    const keys = this.#versions.keys().filter((key) => key >= first && key < end).toArray();
    return keys.sort().flatMap((key) => this.get(key, revision) ?? []);
  }
}

function fault(
  message: string,
  { ambiguous = false, reason = "failed" }: { ambiguous?: boolean; reason?: KvFault["reason"] },
): KvFault {
  return new KvFault(message, { ambiguous, reason });
}
