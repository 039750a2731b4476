/**
 * Runs the in-memory etcd as a process behind an unreliable network, and expires its leases in virtual time.
 *
 * @module
 */
import { type Change, type EtcdCalls, EtcdFault } from "../../server/store/etcd/calls.ts";
import { FakeEtcd } from "../support/fake_etcd.ts";
import { Channel, Host, Process, type World } from "./world.ts";

export class Etcd {
  readonly state = new FakeEtcd();
  readonly process: Process;
  /** Until then, some calls are rejected, lost, applied without a response, or applied late. */
  flakyUntilMs = 0;
  fullUntilMs = 0;
  /** Until then, a host receives responses but no watch events. */
  readonly watchLagUntilMs = new Map<Host, number>();
  readonly #server = this.state.calls();
  readonly #streams = new Set<(fault: EtcdFault) => void>();
  readonly #cancelExpiry = new Map<number, () => void>();

  constructor(readonly world: World) {
    this.process = new Process(new Host(world, "etcd"));
    let hasAlarm = false;
    this.state.fate = ({ then }) => {
      if (world.nowMs >= this.fullUntilMs) return hasAlarm = false, "fine";
      if (hasAlarm) return "full";
      hasAlarm = then.some((operation) => operation.do === "put");
      return "fills";
    };
    this.#server.watch({ key: "", end: "\uffff" }, {
      started() {},
      ended() {},
      changed: (changes) => changes.forEach((change) => world.log(JSON.stringify(change))),
    });
  }

  /** Returns a client for the current process. */
  connect(timeoutMs: number): EtcdCalls {
    const server = this.#server;
    const call = <T>(work: () => Promise<T>) => this.#call(work, timeoutMs);
    return {
      ...server,
      transact: (transaction) => call(() => server.transact(transaction)),
      list: (query) => call(() => server.list(query)),
      grantLease: (lease, ttlS) =>
        call(async () => {
          const result = await server.grantLease(lease, ttlS);
          if (result === "created") this.#extend(lease, ttlS);
          return result;
        }),
      revokeLease: (lease) => call(() => server.revokeLease(lease)),
      isFull: () => call(() => Promise.resolve(this.world.nowMs < this.fullUntilMs)),
      keepAlive: (listener) => {
        const { up, down, close } = this.#stream((fault) => listener.ended(fault));
        const renew = (lease: number) =>
          up(() => {
            const ttlS = this.state.leases.get(lease) ?? 0;
            this.#extend(lease, ttlS);
            down(() => listener.renewed(lease, ttlS));
          });
        return { renew, close, abandon: close };
      },
      watch: (range, listener) => {
        const { host, random } = this.world.current;
        let batch: Change[] = [];
        const lagUntilMs = () => this.watchLagUntilMs.get(host) ?? 0;
        const { up, down, close, end } = this.#stream((fault) => listener.ended(fault), lagUntilMs);
        up(() =>
          server.watch(range, {
            started: (revision) => down(() => listener.started(revision)),
            changed(changes) {
              // Like etcd, delivers several revisions at once to a watch that is behind.
              if (batch.length > 0 && !random.oneIn(2)) return void batch.push(...changes);
              const next = batch = [...changes];
              if (next.length > 0) down(() => listener.changed(next.splice(0)));
            },
            ended: end,
          })
        );
        return { [Symbol.dispose]: close };
      },
    };
  }

  /** Breaks every stream, which loses the messages in flight. */
  disconnect(): void {
    for (const end of this.#streams) {
      end(new EtcdFault("disconnected", { ambiguous: true, reason: "failed" }));
    }
  }

  #stream(onEnd: (fault: EtcdFault) => void, lagUntilMs = () => 0) {
    const daemon = this.world.current;
    const up = new Channel(this.process, () => daemon.host.storeOfflineUntilMs);
    const down = new Channel(
      daemon,
      () => Math.max(daemon.host.storeOfflineUntilMs, lagUntilMs()),
      daemon.random.pick([2, 60, 600]),
    );
    const close = () => this.#streams.delete(end);
    const isOpen = () => this.#streams.has(end) && daemon.isAlive;
    const end = (fault: EtcdFault): void => void daemon.after(0, () => close() && onEnd(fault));
    this.#streams.add(end);
    return {
      up: (run: () => void) => isOpen() && up.send(run),
      down: (run: () => void) => isOpen() && down.send(() => isOpen() && run()),
      close,
      end,
    };
  }

  #call<T>(work: () => Promise<T>, timeoutMs: number): Promise<T> {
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
      // A documented limit: a full database cannot fence off a transaction that has timed out.
      if (this.fullUntilMs > nowMs && this.world.nowMs > nowMs + failMs) return;
      const result = work();
      await Promise.allSettled([result]);
      if (fault === "unanswered") return;
      channel(daemon, fault === "slow" ? random.below(timeoutMs) : 0).send(() => {
        cancel();
        result.then(resolve, reject);
      });
    });
    return promise;
  }

  #extend(lease: number, ttlS: number): void {
    this.#cancelExpiry.get(lease)?.();
    this.#cancelExpiry.set(lease, this.process.after(ttlS * 1_000, () => this.state.endLease(lease)));
  }
}
