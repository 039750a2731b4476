/**
 * Runs the in-memory etcd as a process behind an unreliable network.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { type EtcdCalls, EtcdFault, type Transaction } from "../../server/store/etcd/calls.ts";
import { decodeChunk } from "../../server/store/etcd/keys.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";
import { Channel, Host, Process, type World } from "./world.ts";

export class Etcd {
  readonly state = new FakeEtcd();
  readonly process: Process;
  /** Until then, some calls are rejected, lost, applied without a response, or applied late. */
  flakyUntilMs = 0;
  fullUntilMs = 0;

  constructor(readonly world: World) {
    this.process = new Process(new Host(world, "etcd"));
  }

  /** Returns a client for the current process. */
  connect(callMs: number): EtcdCalls {
    const { state } = this;
    return {
      ...state.calls(),
      transact: (transaction, timeoutMs = callMs) => this.#call(() => this.#transact(transaction), timeoutMs),
      list: (query) => this.#call(() => state.list(query), callMs),
    };
  }

  #transact(transaction: Transaction) {
    const { state, world } = this;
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
    const fault = nowMs < this.flakyUntilMs && random.oneIn(4) &&
      random.pick(["rejected", "lost", "unanswered", "late", "slow"]);
    if (fault) this.world.log(`etcd call is ${fault}`);
    const { promise, resolve, reject } = Promise.withResolvers<T>();
    const failMs = fault && fault !== "slow" ? random.ms(timeoutMs) : timeoutMs;
    const cancel = daemon.after(failMs, () => {
      reject(new EtcdFault(fault || "timeout", { ambiguous: fault !== "rejected", reason: "failed" }));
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
