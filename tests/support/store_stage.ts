/**
 * Fixtures for running the same scenarios against every kind of store. Sessions are distributed over a
 * fixture's stores, so a scenario also tests several daemons working together.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { type Log, SILENT_LOG } from "../../server/runtime/log.ts";
import type { EtcdCalls } from "../../server/store/etcd/calls.ts";
import { EtcdStore } from "../../server/store/etcd/etcd_store.ts";
import type { DirectoryStore } from "../../server/store/directory/directory_store.ts";
import { StandaloneStore } from "../../server/store/standalone/standalone_store.ts";
import type { LockEvent } from "../../server/lock/commands.ts";
import type { SessionId, Store, StoreEffect } from "../../server/store/store.ts";
import { FakeEtcd } from "./fake_etcd.ts";
import { yieldEventLoop } from "./event_loop.ts";
import { BENCH_START_MS, StoreBench } from "./store_bench.ts";

const LIMITS = {
  locksPerSessionMax: 1_000,
  waitersPerSessionMax: 1_000,
  queueLengthMax: 1_000,
  locksMax: 2_000,
};
/** Wall clock skew between daemons on etcd. */
export const CLOCK_SKEW_MS = 120_000;

/** Stores with a manual clock and recorded effects. */
export abstract class StoreStage implements AsyncDisposable {
  abstract readonly stores: readonly Store[];
  nowMs = 0;
  effects: StoreEffect[] = [];
  happenings: LockEvent[] = [];
  readonly clock = { now: () => this.nowMs, wallMs: () => BENCH_START_MS + this.nowMs };
  readonly timers = new Timers();
  readonly #homes = new Map<string, Store>();

  /** Resolves when no operation is in flight. */
  abstract settle(): Promise<void>;
  abstract [Symbol.asyncDispose](): Promise<void>;

  /** Returns a session's store, opening the session on first use. */
  home(session: string): Store {
    let store = this.#homes.get(session);
    if (!store) {
      store = this.stores[this.#homes.size % this.stores.length] as Store;
      this.#homes.set(session, store);
      store.openSession(session as SessionId, { name: session }, this.nowMs);
    }
    return store;
  }

  /** Records that a session has closed or moved to another store. */
  move(session: string, store?: Store): void {
    if (store) this.#homes.set(session, store);
    else this.#homes.delete(session);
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

export interface DirectoryStageOptions {
  readonly limits?: Partial<typeof LIMITS>;
  /** The NFS mount point. Absent for a local directory. */
  readonly mount?: string;
  /** The kind of directory. Default: local. NFS jobs run on the calling thread. */
  readonly over?: "local" | "nfs";
  /** The number of daemons. Default: 1. Local only. */
  readonly daemons?: number;
}

/** Maximum time for daemons to notice each other's releases. */
const HAND_OVER_MS = 500;
/** Maximum polling interval while waiting for another daemon. */
const POLL_INTERVAL_MS = 25;

/** One store on a directory, or several. */
export class DirectoryStage extends StoreStage {
  readonly stores: readonly [DirectoryStore, ...DirectoryStore[]];
  readonly #bench: StoreBench;

  constructor({ mount, over = "local", daemons = 1, limits }: DirectoryStageOptions = {}) {
    super();
    this.#bench = new StoreBench(mount ? [mount] : undefined);
    const wiring = {
      effects: (effect: StoreEffect) => this.effects.push(effect),
      clock: this.clock,
      timers: this.timers,
      limits: { ...LIMITS, lockFilesMax: 100, idleFilesMax: 10, ...limits },
      daemon: "daemon-0",
    };
    const open = () => this.#bench.daemon({ over, wiring }).store;
    this.stores = [open(), ...Array.from({ length: daemons - 1 }, open)];
  }

  settle(): Promise<void> {
    while (this.#bench.daemons.some(({ pool }) => pool?.work())) this.tick();
    const endMs = this.nowMs + (this.stores.length > 1 ? HAND_OVER_MS : 0);
    while (this.nowMs < endMs) {
      this.nowMs += POLL_INTERVAL_MS;
      this.tick();
    }
    return Promise.resolve();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const store of this.stores) await store.close();
    this.#bench[Symbol.dispose]();
  }
}

/** A standalone store without persistence. */
export class StandaloneStage extends StoreStage {
  readonly stores = [
    new StandaloneStore({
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

export interface EtcdStageOptions {
  readonly prefix?: string;
  readonly daemons?: number;
  /** Creates each daemon's etcd client. */
  readonly calls: () => EtcdCalls;
  readonly leaseMs?: number;
  readonly limits?: Partial<typeof LIMITS>;
  readonly log?: Log;
  readonly wake?: () => void;
  /** Also receives every effect, with the store's index. */
  readonly deliver?: (effect: StoreEffect, store: number) => void;
}

/** Several stores on one real or fake etcd cluster. */
export class EtcdStage extends StoreStage {
  readonly stores: readonly EtcdStore[];
  /** Each daemon's simulated host, whose clock stops while the machine is stalled. */
  readonly hosts: { readonly clock: string; zeroMs: number }[];

  constructor(options: EtcdStageOptions) {
    const { prefix = "t/", daemons = 3, calls, leaseMs = 60_000, limits, wake = () => {}, deliver } = options;
    super();
    this.hosts = Array.from({ length: daemons }, (_, index) => {
      return { clock: `host-${index}`, zeroMs: index * 1_000_000 };
    });
    this.stores = this.hosts.map((host, index) =>
      new EtcdStore({
        calls: calls(),
        prefix,
        // Skew the hosts' wall clocks.
        clock: { ...this.clock, wallMs: () => this.clock.wallMs() + index * CLOCK_SKEW_MS },
        limits: { ...LIMITS, lossesPerSessionMax: 20, ...limits },
        times: { leaseMs, callMs: 2_000, backoffMs: 1 },
        run: `run-${index}`,
        host,
        daemon: `daemon-${index}`,
        log: options.log ?? SILENT_LOG,
        emit: (effect) => {
          this.effects.push(effect);
          deliver?.(effect, index);
        },
        wake,
        onBroken: (error) => reportError(error),
      })
    );
    this.stores[0]?.watch((happening) => this.happenings.push(happening));
  }

  override tick(): void {
    super.tick();
    for (const store of this.stores) store.checkInvariants();
  }

  async settle(): Promise<void> {
    for (let written = -1;;) {
      for (const store of this.stores) store.checkInvariants();
      await Promise.all(this.stores.map((store) => store.settled()));
      const newest = Math.max(...this.stores.map((store) => store.writtenRevision));
      await Promise.all(this.stores.map((store) => store.reached(newest)));
      if (newest === written && this.stores.every((store) => store.isIdle)) return;
      written = newest;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const store of this.stores) void store.close();
    await Promise.all(this.stores.map((store) => store.settled()));
    // Drain the fake etcd's pending callbacks.
    await yieldEventLoop(3);
  }
}

/** Three stores on a fake etcd. */
export class FakeEtcdStage extends EtcdStage {
  readonly etcd: FakeEtcd;

  constructor(options: Partial<EtcdStageOptions> = {}) {
    const etcd = new FakeEtcd();
    super({ calls: () => etcd.calls(), ...options });
    this.etcd = etcd;
  }
}

/** A fixture factory for each kind of store, keyed by the name used in test titles. */
export const STAGES: Readonly<Record<string, () => StoreStage>> = {
  "a directory": () => new DirectoryStage(),
  "two daemons of a directory": () => new DirectoryStage({ daemons: 2 }),
  "a directory on NFS": () => new DirectoryStage({ over: "nfs" }),
  "a standalone store": () => new StandaloneStage(),
  "three daemons on etcd": () => new FakeEtcdStage(),
};
