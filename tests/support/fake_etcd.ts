/**
 * An in-memory etcd with revision history and fault injection. Leases expire only when the test ends them.
 *
 * @module
 */
import {
  type Branch,
  type Change,
  type ChangeListener,
  type Comparison,
  countOperations,
  type Entry,
  type EtcdCalls,
  EtcdFault,
  type KeepAliveListener,
  type KeepAliveStream,
  type Operation,
  type OperationResult,
  OPERATIONS_MAX,
  type Outcome,
  type Page,
  type PageQuery,
  type Transaction,
} from "../../server/store/etcd/calls.ts";
import { yieldEventLoop } from "./event_loop.ts";

/**
 * The fault to inject into a transaction: none; response lost; request lost; delayed until {@link
 * FakeEtcd.deliver}; puts rejected because the database is full; applied but reported as failed because it
 * filled the database; or rejected because of overload or missing permissions.
 */
export type TransactionFault =
  | "fine"
  | "answer-lost"
  | "request-lost"
  | "late"
  | "full"
  | "fills"
  | "busy"
  | "denied";

interface Watcher {
  readonly key: string;
  readonly end: string;
  readonly listener: ChangeListener;
  /** Revisions not yet delivered to this watch. */
  readonly undelivered: (readonly Change[])[];
}

/** The simulated cluster. */
export class FakeEtcd {
  revision = 1;
  readonly #entries = new Map<string, Entry>();
  readonly entries: ReadonlyMap<string, Entry> = this.#entries;
  /** The keys of the entries, in order. */
  readonly #keys: string[] = [];
  readonly leases = new Map<number, number>();
  /** Chooses the fault for each transaction. */
  fate: (transaction: Transaction) => TransactionFault = () => "fine";
  /** Extra delay for each transaction, in event loop iterations. */
  turnsOf: (transaction: Transaction) => number = () => 0;
  /** Likewise for the response, after the transaction has been applied. */
  responseTurnsOf: (transaction: Transaction) => number = () => 0;
  /** etcd's `--max-txn-ops`. */
  operationsMax = OPERATIONS_MAX;
  /** Makes the cluster unavailable. */
  isDown = false;
  /** Whether lease renewals get a response. */
  renews = true;
  /** How many renewals fail with "lease not found", as can happen after a leader change. */
  notFound = 0;
  /** Delay before watch events are delivered. */
  lagMs = 0;
  /** Holds watch events until {@link deliverEvents} is called, so responses overtake them. */
  isHeldBack = false;
  /** While set, transactions wait for this promise before they are applied. */
  gate: Promise<void> | undefined;
  /** The number of a watch that receives no events until {@link cut} is called. */
  deaf: number | undefined;
  /** The number of applied transactions. */
  transactions = 0;
  readonly #history: Change[] = [];
  readonly #watchers = new Set<Watcher>();
  readonly #streams = new Set<KeepAliveListener>();
  readonly #late: Transaction[] = [];
  #compacted = 0;

  /** Creates a client for one daemon. */
  calls(): EtcdCalls {
    return {
      transact: async (transaction) => {
        const fate = this.fate(transaction);
        await yieldEventLoop(this.turnsOf(transaction));
        await this.#answer();
        if (countOperations(transaction) > this.operationsMax) {
          throw fault("too many operations", { reason: "invalid" });
        }
        if (fate === "busy") throw fault("too many requests", {});
        if (fate === "denied") throw fault("permission denied", { reason: "denied" });
        const lacksSpace = puts(transaction) && fault("space exceeded", { reason: "no-space" });
        if (fate === "full" && lacksSpace) throw lacksSpace;
        if (fate === "late") this.#late.push(transaction);
        if (fate === "late" || fate === "request-lost") throw fault(fate, { ambiguous: true });
        if (this.gate) await this.gate;
        const outcome = this.transact(transaction);
        const responseTurns = this.responseTurnsOf(transaction);
        if (responseTurns > 0) await yieldEventLoop(responseTurns);
        await this.#answer();
        if (fate === "answer-lost") throw fault(fate, { ambiguous: true });
        if (fate === "fills" && lacksSpace) throw lacksSpace;
        return outcome;
      },
      list: async (query) => {
        await this.#answer();
        return this.#list(query);
      },
      grantLease: async (lease, ttlS) => {
        await this.#answer();
        if (this.leases.has(lease)) return "existed";
        this.leases.set(lease, ttlS);
        return "created";
      },
      revokeLease: async (lease) => {
        await this.#answer();
        this.endLease(lease);
      },
      keepAlive: (listener) => this.#keepAlive(listener),
      watch: (range, listener) => this.#watch(range, listener),
      status: () => Promise.resolve([]),
      isFull: () => Promise.resolve(false),
      close() {},
    };
  }

  /** Applies a transaction. */
  transact(transaction: Transaction): Outcome {
    this.transactions++;
    const changes: Change[] = [];
    const next = this.revision + 1;
    const branch = this.#branch(transaction, next, changes);
    if (changes.length > 0) this.#commit(changes);
    return { ...branch, revision: this.revision };
  }

  /** Applies the delayed transactions. */
  deliver(): void {
    for (const transaction of this.#late.splice(0)) {
      try {
        this.transact(transaction);
      } catch (error) {
        // The caller has already given up on the response.
        if (!(error instanceof EtcdFault)) throw error;
      }
    }
  }

  /** Delivers up to `count()` held revisions to each watch, one at a time. */
  deliverEvents(count = () => Infinity): void {
    for (const { undelivered, listener } of this.#watchers) {
      for (const changes of undelivered.splice(0, count())) listener.changed(changes);
    }
  }

  /** Expires a lease and deletes its keys. */
  endLease(lease: number): void {
    if (!this.leases.delete(lease)) return;
    const revision = this.revision + 1;
    const keys = [...this.entries.values()].filter((entry) => entry.lease === lease).map(({ key }) => key);
    for (const key of keys) this.#delete(key);
    if (keys.length > 0) this.#commit(keys.map((deleted) => ({ deleted, revision })));
  }

  /** Discards the revision history. */
  compact(): void {
    this.#compacted = this.revision;
    this.#history.length = 0;
  }

  /** Ends all streams: watches and keep-alives. */
  cut(): void {
    for (const watcher of [...this.#watchers]) {
      this.#watchers.delete(watcher);
      watcher.listener.ended(fault("cut", { ambiguous: true }));
    }
    for (const stream of [...this.#streams]) {
      this.#streams.delete(stream);
      stream.ended(fault("cut", { ambiguous: true }));
    }
  }

  /** The keys below a prefix. */
  keys(prefix = ""): string[] {
    return this.#keys.filter((key) => key.startsWith(prefix));
  }

  async #answer(): Promise<void> {
    await yieldEventLoop(1);
    if (this.isDown) throw fault("down", { ambiguous: true });
  }

  #branch({ when, then, otherwise }: Transaction, next: number, changes: Change[]): Branch {
    const succeeded = when.every((comparison) => this.#holds(comparison));
    const answers = (succeeded ? then : otherwise).map((operation) => this.#do(operation, next, changes));
    return { succeeded, results: answers };
  }

  #do(operation: Operation, next: number, changes: Change[]): OperationResult {
    switch (operation.do) {
      case "put": {
        const { key, value, lease = 0 } = operation;
        if (lease > 0 && !this.leases.has(lease)) throw fault("lease not found", { reason: "lease-gone" });
        const known = this.entries.get(key);
        const entry = { key, value, created: known?.created ?? next, modified: next, lease };
        if (changes.some((change) => keyOf(change) === key)) throw new Error(`duplicate key ${key}`);
        if (!known) this.#keys.splice(this.#indexOf(key), 0, key);
        this.#entries.set(key, entry);
        changes.push({ put: entry });
        return { entries: [], changed: true };
      }
      case "delete": {
        const found = this.#range(operation.key, operation.end);
        for (const { key } of found) {
          if (changes.some((change) => keyOf(change) === key)) throw new Error(`duplicate key ${key}`);
          this.#delete(key);
          changes.push({ deleted: key, revision: next });
        }
        return { entries: [], changed: found.length > 0 };
      }
      case "get":
        return { entries: this.#range(operation.key, operation.end) };
      case "try":
        return { entries: [], branch: this.#branch(operation.txn, next, changes) };
    }
  }

  #holds({ key, end, of, is, revision }: Comparison): boolean {
    const found = this.#range(key, end);
    if (found.length === 0) return (revision === 0) === (is === "equal");
    return found.every((entry) => (entry[of] === revision) === (is === "equal"));
  }

  #range(key: string, end: string | undefined): Entry[] {
    if (end === undefined) return [this.entries.get(key)].filter((entry) => entry !== undefined);
    return this.#keys.slice(this.#indexOf(key), this.#indexOf(end)).map((one) => this.entries.get(one)!);
  }

  #delete(key: string): void {
    this.#keys.splice(this.#indexOf(key), 1);
    this.#entries.delete(key);
  }

  /** How many keys come before `key`. */
  #indexOf(key: string): number {
    let [low, high] = [0, this.#keys.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.#keys[middle]! < key) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  #list({ key, end, limit }: PageQuery): Page {
    const found = this.#range(key, end);
    return { entries: found.slice(0, limit), revision: this.revision, more: found.length > limit };
  }

  #commit(changes: readonly Change[]): void {
    this.revision++;
    this.#history.push(...changes);
    for (const [index, watcher] of [...this.#watchers].entries()) {
      if (index === this.deaf) continue;
      watcher.undelivered.push(changes.filter((change) => isIn(watcher, change)));
      const deliverEvents = () => {
        const seen = this.#watchers.has(watcher) && !this.isHeldBack
          ? watcher.undelivered.shift()
          : undefined;
        if (seen) watcher.listener.changed(seen);
      };
      if (this.lagMs > 0) setTimeout(deliverEvents, this.lagMs);
      else setImmediate(deliverEvents);
    }
  }

  #watch(
    { key, end, from }: { readonly key: string; readonly end: string; readonly from?: number },
    listener: ChangeListener,
  ): Disposable {
    const watcher = { key, end, listener, undelivered: [] };
    setImmediate(() => {
      if (this.isDown) return listener.ended(fault("down", { ambiguous: true }));
      // etcd 3.4 accepts the revision of the compaction itself, though its deletes are forgotten.
      if (from !== undefined && from < this.#compacted) {
        return listener.ended(fault("compacted", { reason: "compacted" }));
      }
      const missed = this.#history.filter((change) => from !== undefined && isIn(watcher, change))
        .filter((change) => ("put" in change ? change.put.modified : change.revision) >= (from ?? 0));
      this.#watchers.add(watcher);
      listener.started(this.revision);
      if (missed.length > 0) listener.changed(missed);
    });
    return { [Symbol.dispose]: () => void this.#watchers.delete(watcher) };
  }

  #keepAlive(listener: KeepAliveListener): KeepAliveStream {
    this.#streams.add(listener);
    const close = () => void this.#streams.delete(listener);
    return {
      renew: (lease) => {
        if (this.isDown || !this.renews) return;
        setImmediate(() => {
          const isFound = this.notFound === 0 || this.notFound-- === 0;
          if (this.#streams.has(listener) && !this.isDown) {
            listener.renewed(lease, isFound ? this.leases.get(lease) ?? 0 : 0);
          }
        });
      },
      close,
      abandon: close,
    };
  }
}

function fault(
  message: string,
  { ambiguous = false, reason = "failed" }: { ambiguous?: boolean; reason?: EtcdFault["reason"] },
): EtcdFault {
  return new EtcdFault(message, { ambiguous, reason });
}

function puts({ then }: Transaction): boolean {
  return then.some((operation) => operation.do === "put");
}

function keyOf(change: Change): string {
  return "put" in change ? change.put.key : change.deleted;
}

function isIn({ key, end }: { readonly key: string; readonly end: string }, change: Change): boolean {
  const changed = keyOf(change);
  return changed >= key && changed < end;
}
