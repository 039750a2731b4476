/**
 * Stores on which scenarios are played: whatever kind, they are asked the same and have to say the same.
 * Sessions are dealt out over the stores of a stage, so with several of them a scenario is one of several
 * daemons.
 *
 * @module
 */
import { Timers } from "../../server/runtime/deadlines.ts";
import { type Log, SILENT_LOG } from "../../server/runtime/log.ts";
import type { EtcdCalls } from "../../server/store/etcd/calls.ts";
import { EtcdStore } from "../../server/store/etcd/etcd_store.ts";
import { DirectoryStore } from "../../server/store/directory/directory_store.ts";
import { PRIVATE_DIRECTORY } from "../../server/store/directory/lock_files.ts";
import type { Happening } from "../../server/lock/commands.ts";
import type { SessionId, Store, StoreEffect } from "../../server/store/store.ts";
import { FakeEtcd } from "./fake_etcd.ts";
import { type InlineCourier, openedDirect } from "./inline_courier.ts";
import { inlineNfsStore } from "./inline_nfs_store.ts";
import { turnsPass } from "./event_loop.ts";
import { LIBC, UNSYNCED_LIBC } from "./store_bench.ts";

const LIMITS = {
  locksPerSessionMax: 1_000,
  waitersPerSessionMax: 1_000,
  queueLengthMax: 1_000,
  locksMax: 2_000,
};
/** The lease time of the file server of a stage on NFS. */
const LEASE_MS = 10_000;
/** By how much the wall clocks of daemons on etcd differ. */
export const CLOCKS_APART_MS = 120_000;
/** 2026-06-01T00:00:00Z. */
const EPOCH_MS = 1_780_272_000_000;

/** Stores, a clock that is moved by hand, and what was said. */
export abstract class StoreStage implements AsyncDisposable {
  abstract readonly stores: readonly Store[];
  nowMs = 0;
  effects: StoreEffect[] = [];
  happenings: Happening[] = [];
  readonly clock = { now: () => this.nowMs, wallMs: () => EPOCH_MS + this.nowMs };
  readonly timers = new Timers();
  readonly #homes = new Map<string, Store>();

  /** Resolves when nothing is under way. */
  abstract settle(): Promise<void>;
  abstract [Symbol.asyncDispose](): Promise<void>;

  /** The store of a session, which is opened when it is met first. */
  home(session: string): Store {
    let store = this.#homes.get(session);
    if (!store) {
      store = this.stores[this.#homes.size % this.stores.length] as Store;
      this.#homes.set(session, store);
      store.openSession(session as SessionId, { name: session }, this.nowMs);
    }
    return store;
  }

  /** A session has ended, or is at another store. */
  move(session: string, store?: Store): void {
    if (store) this.#homes.set(session, store);
    else this.#homes.delete(session);
  }

  /** Has everything done that is due. */
  tick(): void {
    this.timers.run(this.nowMs);
    for (const store of this.stores) store.tick(this.nowMs);
  }

  /** Moves the clock and has everything done that is due. */
  async at(ms: number): Promise<void> {
    this.nowMs = ms;
    this.tick();
    await this.settle();
  }
}

/** Whose directory a stage is on. */
export interface DirectoryStageOptions {
  readonly limits?: Partial<typeof LIMITS>;
  /** Where a host sees an NFS export; absent for a directory on this machine. */
  readonly mount?: string;
  /**
   * The arbiter: that of a local directory (the default), or of one on NFS, with its worker in this thread.
   */
  readonly over?: "local" | "nfs";
  /** The daemon has the directory alone. Local only. */
  readonly sole?: boolean;
  /** How many daemons share it: 1 unless given. Local only. */
  readonly daemons?: number;
}

/** How long daemons of a directory may take until each has found what the others let go, in milliseconds. */
const HAND_OVER_MS = 500;
/** Longest time between two looks of a daemon that waits for others, in milliseconds. */
const LOOK_MS = 25;

/** One store on a directory, or several. */
export class DirectoryStage extends StoreStage {
  readonly stores: readonly [DirectoryStore, ...DirectoryStore[]];
  readonly #courier: InlineCourier | undefined;
  readonly #directory: string;

  constructor({ mount, over = "local", sole = false, daemons = 1, limits }: DirectoryStageOptions = {}) {
    super();
    const prefix = "distrilock-stage-";
    this.#directory = Deno.makeTempDirSync(mount ? { prefix, dir: mount } : { prefix });
    Deno.mkdirSync(`${this.#directory}/${PRIVATE_DIRECTORY}`);
    const common = {
      directory: this.#directory,
      effects: (effect: StoreEffect) => this.effects.push(effect),
      clock: this.clock,
      timers: this.timers,
      limits: { ...LIMITS, lockFilesMax: 100, idleFilesMax: 10, ...limits },
      daemon: "daemon-0",
    };
    const calls = mount ? openedDirect(LIBC) : UNSYNCED_LIBC;
    if (over === "local") {
      const open = () => DirectoryStore.local({ ...common, calls, libc: LIBC, keepFiles: false, sole });
      this.stores = [open(), ...Array.from({ length: daemons - 1 }, open)];
      return;
    }
    const { store, courier } = inlineNfsStore({ ...common, calls, leaseMs: LEASE_MS });
    this.stores = [store];
    this.#courier = courier;
  }

  settle(): Promise<void> {
    while (this.#courier?.work()) this.tick();
    const endMs = this.nowMs + (this.stores.length > 1 ? HAND_OVER_MS : 0);
    while (this.nowMs < endMs) {
      this.nowMs += LOOK_MS;
      this.tick();
    }
    return Promise.resolve();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const store of this.stores) await store.close();
    Deno.removeSync(this.#directory, { recursive: true });
  }
}

/** How the stores of an etcd stage differ from the usual. */
export interface EtcdStageOptions {
  readonly prefix?: string;
  readonly daemons?: number;
  /** The calls of each daemon. */
  readonly calls: () => EtcdCalls;
  readonly leaseMs?: number;
  readonly limits?: Partial<typeof LIMITS>;
  readonly log?: Log;
  readonly wake?: () => void;
  /** Hears all effects as well, with the number of the store. */
  readonly deliver?: (effect: StoreEffect, store: number) => void;
}

/** Several stores on one etcd cluster, real or not. */
export class EtcdStage extends StoreStage {
  readonly stores: readonly EtcdStore[];
  /** The host of each daemon. Its clock stands still when the machine does. */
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
        // No two hosts agree on the time.
        clock: { ...this.clock, wallMs: () => this.clock.wallMs() + index * CLOCKS_APART_MS },
        limits: { ...LIMITS, lossesPerSessionMax: 20, ...limits },
        times: { leaseMs, callMs: 2_000, restMs: 1 },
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

  async settle(): Promise<void> {
    for (let written = -1;;) {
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
    // What the cluster in memory was about to say comes to nothing now.
    await turnsPass(3);
  }
}

/** Three stores on an etcd in memory. */
export class FakeEtcdStage extends EtcdStage {
  readonly etcd: FakeEtcd;

  constructor(options: Partial<EtcdStageOptions> = {}) {
    const etcd = new FakeEtcd();
    super({ calls: () => etcd.calls(), ...options });
    this.etcd = etcd;
  }
}

/** Every kind of store, by what a test calls it. */
export const STAGES: Readonly<Record<string, () => StoreStage>> = {
  "a directory": () => new DirectoryStage(),
  "two daemons of a directory": () => new DirectoryStage({ daemons: 2 }),
  "a directory on NFS": () => new DirectoryStage({ over: "nfs" }),
  "three daemons on etcd": () => new FakeEtcdStage(),
};
