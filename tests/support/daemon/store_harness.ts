/**
 * Fixtures for running the same scenarios against every kind of store.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import { Timers } from "../../../server/runtime/deadlines.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { LINK } from "../../../server/store/election.ts";
import type { KvDriver } from "../../../server/store/kv/driver.ts";
import { Terms } from "../../../server/store/kv/terms.ts";
import { KvJournal } from "../../../server/store/kv/journal.ts";
import { LocalLockFiles } from "../../../server/store/directory/lock_files/lock_files.ts";
import type { Effect, SessionId } from "../../../server/lock/commands.ts";
import type { JournalRecord } from "../../../server/store/journal/records.ts";
import { Replay } from "../../../server/store/journal/replay.ts";
import { type Persistence, Store } from "../../../server/store/store.ts";
import { FakeEtcd } from "../etcd/fake_etcd.ts";
import { takeOver } from "../etcd/take_over.ts";
import { FIXTURE_START_MS, LIBC, StoreFixture } from "./store_fixture.ts";

const LIMITS = {
  locksPerSessionMax: 1_000,
  locksMax: 2_000,
  lockFilesMax: 100,
  idleFilesMax: 10,
};

/** A store with a manual clock and recorded effects. */
export abstract class StoreHarness implements AsyncDisposable {
  abstract readonly store: Store;
  nowMs = 0;
  effects: Effect[] = [];
  readonly clock = { now: () => this.nowMs, wallMs: () => FIXTURE_START_MS + this.nowMs };
  readonly timers = new Timers();
  protected readonly sessionParams = { graceMs: 0 };
  readonly #sessions = new Set<string>();

  /** Resolves when all changes have been committed. */
  abstract settle(): Promise<void>;
  abstract [Symbol.asyncDispose](): Promise<void>;

  /** Returns the store, opening the session on first use. */
  storeOf(session: string): Store {
    if (!this.#sessions.has(session)) {
      this.store.table.openSession(session as SessionId, { name: session }, this.nowMs, this.sessionParams);
    }
    this.#sessions.add(session);
    return this.store;
  }

  /** Records that a session has closed. */
  forget(session: string): void {
    this.#sessions.delete(session);
  }

  /** Runs due timers. */
  tick(): void {
    this.timers.run(this.nowMs);
  }

  /** Sets the clock and runs due timers. */
  async at(ms: number): Promise<void> {
    this.nowMs = ms;
    this.tick();
    await this.settle();
  }
}

/** Returns an empty journal that appends to `records`, and issues the same `token` for every grant. */
export function inertPersistence(token: number | Fault = 1, records: JournalRecord[] = []): Persistence {
  return {
    guarantee: "local",
    outage: undefined,
    epochMs: 0,
    recovered: new Replay(),
    journal: {
      needsCompaction: false,
      append: (changes) => void records.push(...changes),
      beginCompaction() {},
      finishCompaction() {},
    },
    damaged: (fault) => new Error(fault),
    nextToken: () => token,
    raiseTokens: (floor) => floor,
  };
}

export interface MemoryHarnessOptions {
  readonly limits?: Partial<typeof LIMITS>;
  /** Whether plain names are locked in a temporary directory. */
  readonly hasLockFiles?: boolean;
  readonly persistence?: Persistence;
}

/** A store that has no journal by default. */
export class MemoryHarness extends StoreHarness {
  readonly store: Store;
  /** Where the lock files are, if there are any. */
  readonly directory: string | undefined;
  readonly #resources = new DisposableStack();

  constructor({ limits: overrides, hasLockFiles, persistence }: MemoryHarnessOptions = {}) {
    super();
    const limits = { ...LIMITS, ...overrides };
    const directory = hasLockFiles ? this.#resources.use(new StoreFixture()).directory : undefined;
    this.directory = directory;
    this.store = new Store({
      effects: (effect) => this.effects.push(effect),
      clock: this.clock,
      timers: this.timers,
      limits,
      ...persistence && { persistence },
      openLockFiles: directory === undefined ? undefined : (host) =>
        new LocalLockFiles(host, {
          ...limits,
          calls: LIBC,
          directory,
          keepLockFiles: false,
          log: SILENT_LOG,
        }),
    });
    this.#resources.defer(() => this.store.close());
  }

  settle(): Promise<void> {
    return Promise.resolve();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return Promise.resolve(this.#resources.dispose());
  }
}

export interface KvHarnessOptions {
  /** Default: a fake etcd. */
  readonly driver?: KvDriver;
  readonly limits?: Partial<typeof LIMITS>;
  /** Whether {@link KvHarness.settle} also replaces the store by one that is restored from the journal. */
  readonly failsOver?: boolean;
}

/** The store of a cluster's active daemon, on a real database or a fake etcd. */
export class KvHarness extends StoreHarness {
  store!: Store;
  protected override readonly sessionParams = { graceMs: 10_000 };
  readonly #driver: KvDriver;
  readonly #options: KvHarnessOptions;
  #journal!: KvJournal;
  #onCommitted: { readonly mark: number; resolve(): void } = { mark: 0, resolve() {} };

  private constructor(options: KvHarnessOptions) {
    super();
    this.#driver = options.driver ?? new FakeEtcd().driver();
    this.#options = options;
  }

  static async open(options: KvHarnessOptions = {}): Promise<KvHarness> {
    const harness = new KvHarness(options);
    await harness.#takeOver();
    return harness;
  }

  async #takeOver(): Promise<void> {
    const [driver, { clock, timers }, log] = [this.#driver, this, SILENT_LOG];
    const terms = new Terms(driver);
    const active = { ...LINK, term: crypto.randomUUID(), name: "active", host: "", port: 0, key: "" };
    const won = (await takeOver(terms, active, { wallMs: clock.wallMs() }))!;
    const times = { stepDownMs: Infinity, availableMs: Infinity };
    const journal = this.#journal = new KvJournal({ driver, clock, log, won, ...times });
    const persistence = {
      guarantee: driver.traits.guarantee,
      log,
      journal,
      recovered: await terms.replay(won),
      damaged: (fault: string) => driver.keys.damaged(fault),
      epochMs: journal.epochMs,
      validForMs: 10_000,
      outage: undefined,
      nextToken: () => journal.nextToken(),
      raiseTokens: (floor: number) => journal.raiseTokens(floor),
    } as const;
    // The effects of a restore, and of a store whose term has ended, reach no client.
    const effects = (effect: Effect) => void (this.store === store && this.effects.push(effect));
    const limits = { ...LIMITS, ...this.#options.limits };
    const store: Store = new Store({ effects, clock, timers, limits, persistence });
    await store.restoreAll(() => Promise.resolve());
    this.store = store;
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
    const hasUnsavedState = this.store.table.resources.values().some(({ convertingModes, held }) =>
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
    this.store.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#handOver();
    this.#driver.close();
  }
}

/** A fixture factory for each kind of store, keyed by the name used in test titles. */
export const STORE_HARNESSES: Readonly<Record<string, () => StoreHarness | Promise<StoreHarness>>> = {
  "a store with lock files": () => new MemoryHarness({ hasLockFiles: true }),
  "an in-memory store": () => new MemoryHarness(),
  "etcd with a failover after every step": () => KvHarness.open({ failsOver: true }),
};
