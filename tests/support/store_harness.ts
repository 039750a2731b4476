/**
 * Fixtures for running the same scenarios against every kind of store. Sessions are distributed over a
 * fixture's stores, so a scenario also tests several daemons working together.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { SILENT_LOG } from "../../server/runtime/log.ts";
import type { EtcdCalls } from "../../server/store/etcd/calls.ts";
import { Terms } from "../../server/store/etcd/terms.ts";
import { EtcdJournal } from "../../server/store/etcd/journal.ts";
import { Keys } from "../../server/store/etcd/keys.ts";
import type { TableStore } from "../../server/store/table_store.ts";
import { MemoryStore } from "../../server/store/memory_store.ts";
import type { Effect, SessionId } from "../../server/lock/commands.ts";
import type { Store } from "../../server/store/store.ts";
import { FakeEtcd } from "./fake_etcd.ts";
import { FIXTURE_START_MS, StoreFixture } from "./store_fixture.ts";

const LIMITS = {
  locksPerSessionMax: 1_000,
  waitersPerSessionMax: 1_000,
  queueLengthMax: 1_000,
  locksMax: 2_000,
};

/** Stores with a manual clock and recorded effects. */
export abstract class StoreHarness implements AsyncDisposable {
  abstract readonly stores: readonly Store[];
  nowMs = 0;
  effects: Effect[] = [];
  readonly clock = { now: () => this.nowMs, wallMs: () => FIXTURE_START_MS + this.nowMs };
  readonly timers = new Timers();
  protected readonly sessionParams = { graceMs: 0 };
  /** The index of each session's store. */
  readonly #storeIndexes = new Map<string, number>();

  /** Resolves when no operation is in flight. */
  abstract settle(): Promise<void>;
  abstract [Symbol.asyncDispose](): Promise<void>;

  /** Returns a session's store, opening the session on first use. */
  storeOf(session: string): Store {
    const isNew = !this.#storeIndexes.has(session);
    const store = this
      .stores[this.#storeIndexes.getOrInsert(session, this.#storeIndexes.size % this.stores.length)]!;
    if (isNew) store.openSession(session as SessionId, { name: session }, this.nowMs, this.sessionParams);
    return store;
  }

  /** Records that a session has closed. */
  forget(session: string): void {
    this.#storeIndexes.delete(session);
  }

  /** Runs due timers. */
  tick(): void {
    this.timers.run(this.nowMs);
    for (const store of this.stores) store.tick(this.nowMs);
  }

  /** Sets the clock and runs due timers. */
  async at(ms: number): Promise<void> {
    this.nowMs = ms;
    this.tick();
    await this.settle();
  }
}

export interface DirectoryHarnessOptions {
  readonly limits?: Partial<typeof LIMITS>;
  /** The NFS mount point. Absent for a local directory. */
  readonly mount?: string;
  /** The kind of directory. Default: local. NFS jobs run on the calling thread. */
  readonly over?: "local" | "nfs";
  /** The number of daemons. Default: 1. Local only. */
  readonly daemons?: number;
  /** Also receives every effect. */
  readonly deliver?: (effect: Effect) => void;
}

/** Maximum time for daemons to notice each other's releases. */
const HAND_OVER_MS = 500;
/** Maximum polling interval while waiting for another daemon. */
const POLL_INTERVAL_MS = 25;

/** One store on a directory, or several. */
export class DirectoryHarness extends StoreHarness {
  readonly stores: readonly [TableStore, ...TableStore[]];
  readonly #fixture: StoreFixture;

  constructor({ mount, over = "local", daemons = 1, limits, deliver }: DirectoryHarnessOptions = {}) {
    super();
    this.#fixture = new StoreFixture(mount ? [mount] : undefined);
    const wiring = {
      effects: (effect: Effect) => {
        this.effects.push(effect);
        deliver?.(effect);
      },
      clock: this.clock,
      timers: this.timers,
      limits: { ...LIMITS, lockFilesMax: 100, idleFilesMax: 10, ...limits },
      daemon: "daemon-0",
    };
    const open = () => this.#fixture.daemon({ over, wiring }).store;
    this.stores = [open(), ...Array.from({ length: daemons - 1 }, open)];
  }

  settle(): Promise<void> {
    while (this.#fixture.daemons.some(({ pool }) => pool?.work())) this.tick();
    const endMs = this.nowMs + (this.stores.length > 1 ? HAND_OVER_MS : 0);
    while (this.nowMs < endMs) {
      this.nowMs += POLL_INTERVAL_MS;
      this.tick();
    }
    return Promise.resolve();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const store of this.stores) await store.close();
    this.#fixture[Symbol.dispose]();
  }
}

/** A store without persistence. */
export class MemoryHarness extends StoreHarness {
  readonly stores = [
    new MemoryStore({
      effects: (effect) => this.effects.push(effect),
      clock: this.clock,
      timers: this.timers,
      limits: LIMITS,
    }),
  ] as const;

  settle(): Promise<void> {
    return Promise.resolve();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stores[0].close();
  }
}

export interface EtcdHarnessOptions {
  /** Default: a fake etcd. */
  readonly calls?: EtcdCalls;
  readonly prefix?: string;
  readonly limits?: Partial<typeof LIMITS>;
  /** Whether {@link EtcdHarness.settle} also replaces the store by one that is restored from the journal. */
  readonly failsOver?: boolean;
}

/** The store of a cluster's active daemon, on a real or fake etcd. */
export class EtcdHarness extends StoreHarness {
  stores: readonly MemoryStore[] = [];
  protected override readonly sessionParams = { graceMs: 10_000 };
  readonly #calls: EtcdCalls;
  readonly #keys: Keys;
  readonly #options: EtcdHarnessOptions;
  #journal!: EtcdJournal;
  #onCommitted: { readonly mark: number; resolve(): void } = { mark: 0, resolve() {} };

  private constructor(options: EtcdHarnessOptions) {
    super();
    this.#calls = options.calls ?? new FakeEtcd().calls();
    this.#keys = new Keys(options.prefix ?? "t/");
    this.#options = options;
  }

  static async open(options: EtcdHarnessOptions = {}): Promise<EtcdHarness> {
    const harness = new EtcdHarness(options);
    await harness.#takeOver();
    return harness;
  }

  async #takeOver(): Promise<void> {
    const [calls, keys, { clock, timers }, log] = [this.#calls, this.#keys, this, SILENT_LOG];
    const terms = new Terms(calls, keys);
    const active = { term: crypto.randomUUID(), name: "active", host: "", port: 0, key: "" };
    const won = (await terms.takeOver(await terms.read(), active, clock.wallMs()))!;
    const times = { stepDownMs: Infinity, availableMs: Infinity };
    const journal = this.#journal = new EtcdJournal({ calls, keys, clock, log, won, ...times });
    const persistence = {
      guarantee: "quorum",
      log,
      journal,
      recovered: await terms.replay(won),
      damaged: (fault: string) => keys.damaged(fault),
      epochMs: journal.epochMs,
      validForMs: 10_000,
      outage: undefined,
      nextToken: () => journal.nextToken(),
      raiseTokens: (floor: number) => journal.raiseTokens(floor),
    } as const;
    // The effects of a restore, and of a store whose term has ended, reach no client.
    const effects = (effect: Effect) => void (this.stores.includes(store) && this.effects.push(effect));
    const limits = { ...LIMITS, ...this.#options.limits };
    const store: MemoryStore = new MemoryStore({ effects, clock, timers, limits, persistence });
    await store.restoreAll(() => Promise.resolve());
    this.stores = [store];
    const pending = () => this.#onCommitted;
    const gate = {
      get mark() {
        return pending().mark;
      },
      release: (mark: number) => void (mark === pending().mark && pending().resolve()),
      releasePongs() {},
    };
    journal.serve({
      commit: () => store.commit(),
      get hasChanges() {
        return store.hasChanges;
      },
      gate,
    });
  }

  async settle(): Promise<void> {
    await new Promise<void>((resolve) => {
      this.#onCommitted = { mark: this.#onCommitted.mark + 1, resolve };
      this.#journal.wake();
    });
    // Clients resend pending conversions and cancels, and tolerate repeated notices, so none are journaled.
    const hasUnsavedState = this.stores[0]!.resources.values().some(({ convertingModes, held }) =>
      convertingModes !== 0 ||
      [...held].some(({ request, valueOpen }) => request.command.yieldNotice || valueOpen)
    );
    const hasNotice = this.effects.some(({ type }) => type === "expiring" || type === "cancelled");
    if (!this.#options.failsOver || hasUnsavedState || hasNotice) return;
    await this.#handOver();
    await this.#takeOver();
  }

  async #handOver(): Promise<void> {
    await this.#journal.release();
    await this.stores[0]!.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#handOver();
    this.#calls.close();
  }
}

/** A fixture factory for each kind of store, keyed by the name used in test titles. */
export const STORE_HARNESSES: Readonly<Record<string, () => StoreHarness | Promise<StoreHarness>>> = {
  "a directory": () => new DirectoryHarness(),
  "two daemons of a directory": () => new DirectoryHarness({ daemons: 2 }),
  "a directory on NFS": () => new DirectoryHarness({ over: "nfs" }),
  "an in-memory store": () => new MemoryHarness(),
  "etcd with a failover after every step": () => EtcdHarness.open({ failsOver: true }),
};
