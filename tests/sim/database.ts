/**
 * Runs the in-memory etcd or PostgreSQL as a process behind an unreliable network.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Transaction } from "../../server/store/etcd/transactions.ts";
import { KvFault } from "../../server/store/kv/driver.ts";
import { etcdKeys } from "../../server/store/etcd/traits.ts";
import { decodeChunk, type Keys } from "../../server/store/kv/keys.ts";
import { POSTGRES, POSTGRES_KEYS } from "../../server/store/postgres/traits.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";
import { FakePostgres } from "../support/postgres/fake_postgres.ts";
import { startFormatOne } from "./format_one.ts";
import { Channel, EPOCH_MS, Host, Process, type World } from "./world.ts";

export class Database {
  readonly state: FakeEtcd;
  readonly keys: Keys;
  readonly process: Process;
  /** Until then, some calls are rejected, lost, applied without a response, or applied late. */
  flakyUntilMs = 0;
  fullUntilMs = 0;
  /** Until then, the database refuses connections. */
  downUntilMs = 0;
  /** The last revision before the servers left journal format 1, if the run begins with that. */
  readonly formatOneRevision: number | undefined;
  readonly #pollFormatOne: (() => void) | undefined;
  /** Until then, PostgreSQL cancels most waits for its synchronous replica. */
  cancelsUntilMs = 0;
  /** A former primary of PostgreSQL, which answers some of the calls of `hosts` until `untilMs`. */
  deposed:
    | { readonly state: FakePostgres; readonly hosts: readonly Host[]; readonly untilMs: number }
    | undefined;

  constructor(readonly world: World, kind: "etcd" | "postgres") {
    this.process = new Process(new Host(world, kind));
    this.state = kind === "etcd" ? new FakeEtcd() : new FakePostgres();
    this.keys = kind === "etcd" ? etcdKeys("distrilock/") : POSTGRES_KEYS;
    if (!(this.state instanceof FakePostgres)) return;
    this.state.traits = { ...POSTGRES, hasLosslessFailover: world.random.oneIn(3) };
    this.state.hasReplica = !world.random.oneIn(6);
    if (!world.random.oneIn(4) || this.state.traits.hasLosslessFailover) return;
    this.#pollFormatOne = startFormatOne(
      this.state as FakePostgres,
      this.keys,
      { log: (text) => this.world.log(text), wallMs: () => Math.floor(EPOCH_MS + this.world.nowMs) },
    );
    this.formatOneRevision = this.state.revision;
  }

  /** Returns a client for the current process. */
  connect(callMs: number): ReturnType<FakeEtcd["connection"]> {
    const { host } = this.world.current;
    return this.state.connection({
      close() {},
      transact: (transaction, timeoutMs = callMs) =>
        this.#call(() => this.#transact(this.#serverFor(host), transaction), timeoutMs),
      list: (query) => this.#call(() => this.#serverFor(host).list(query), callMs),
    }, this.keys);
  }

  /** A pooler can send any call to either server. */
  #serverFor(host: Host): FakeEtcd {
    const { deposed, world, process: { random } } = this;
    const isMisled = deposed && world.nowMs < deposed.untilMs && deposed.hosts.includes(host);
    return isMisled && !random.oneIn(6) ? deposed.state : this.state;
  }

  #transact(state: FakeEtcd, transaction: Transaction) {
    const { world } = this;
    if (this.#pollFormatOne && this.process.random.oneIn(8)) this.#pollFormatOne();
    if (state !== this.state) world.log("the former primary answers");
    else if (state instanceof FakePostgres) {
      state.cancelsCommits = world.nowMs < this.cancelsUntilMs && !this.process.random.oneIn(4);
    }
    if (world.nowMs >= this.fullUntilMs) state.space = "free";
    else if (state.space === "free") state.space = "filling";
    const outcome = state.transact(transaction);
    // Heartbeats, which only replace the head, would drown the trace.
    for (const operation of outcome.succeeded && transaction.then.length > 1 ? transaction.then : []) {
      if (operation.do === "delete") world.log(`delete ${operation.key} to ${operation.end}`);
      if (operation.do !== "put") continue;
      world.log(`put ${operation.key} ${Buffer.from(decodeChunk(operation.value)).toString().trimEnd()}`);
    }
    return outcome;
  }

  #call<T>(work: () => T, timeoutMs: number): Promise<T> {
    const { current: daemon, current: { random, host }, nowMs } = this.world;
    if (daemon.callsLeft-- <= 0) daemon.kill();
    const isDown = nowMs < this.downUntilMs;
    const fault = isDown ? "rejected" : nowMs < this.flakyUntilMs && random.oneIn(4) &&
      random.pick(["rejected", "lost", "unanswered", "late", "slow"]);
    if (fault) this.world.log(`database call is ${fault}`);
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    const failMs = fault && fault !== "slow" ? random.ms(isDown ? 100 : timeoutMs) : timeoutMs;
    const cancel = daemon.after(failMs, () => {
      reject(new KvFault(fault || "timeout", { ambiguous: fault !== "rejected", reason: "failed" }));
    });
    if (fault === "rejected" || fault === "lost" || !daemon.isAlive) return promise;
    // Calls are independent, so each has its own channels and can overtake the others.
    const channel = (to: Process, delayMs: number) =>
      new Channel(to, () => Math.max(host.storeOfflineUntilMs, nowMs + delayMs));
    channel(this.process, fault === "late" ? failMs + random.ms(5_000) : 0).send(async () => {
      const result = Promise.try(work);
      await Promise.allSettled([result]);
      if (fault === "unanswered") return;
      channel(daemon, fault === "slow" ? random.below(Math.ceil(timeoutMs)) : 0).send(() => {
        cancel();
        result.then(resolve, reject);
      });
    });
    return promise;
  }
}
