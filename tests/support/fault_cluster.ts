/**
 * Injects two overlapping faults into a loaded cluster of three etcd members, three daemons and two client
 * processes, each in its own network namespace if possible.
 *
 * Targets are chosen among the healthy processes when the fault starts. "Majority" means the current leader
 * and one other member. A second fault can therefore remove the quorum or affect all members.
 *
 * @module
 */
import { type Client, connect, type Lock, LockError } from "../../client/mod.ts";
import { EtcdCluster } from "./etcd_cluster.ts";
import { eventually, within } from "./eventually.ts";
import {
  DaemonMachine,
  heal,
  injectFault,
  type Machine,
  MemberMachine,
  VictimMachine,
} from "./fault_machines.ts";
import type { Fault, PairResult } from "./faults.ts";
import type { Hold } from "./history.ts";
import { type NetNamespace, NetNamespaces } from "./net_namespaces.ts";
import type { Random } from "./random.ts";
import { pause, StormWorkload } from "./storm_workload.ts";
import { freePorts } from "./ports.ts";
import { withLimit } from "./limits.ts";

const PLAYERS = 6;
const RELAYS = 2;
const KEEPERS = 3;
/** Grace period for healthy clients, longer than any injected fault. */
const GRACE_MS = 15_000;
/** Grace period for faulted clients. It is short because the test waits for it to expire. */
const VICTIM_GRACE_MS = 3_000;
const FLAGS = [
  ...["--cluster-validity", "3000ms", withLimit("etcdCallMs", 1_000)],
  ...["--heartbeat", "500ms", "--drain-timeout", "5s"],
];
/** Durations of the three phases: first fault only, both faults, second fault only. */
const [ALONE_MS, TOGETHER_MS, REST_MS] = [600, 1_400, 600];
/** Timeout for recovery. */
const RECOVERY_TIMEOUT_MS = 60_000;

/** A holder to be faulted, and the client waiting for its lock. */
interface Succession {
  readonly machine: VictimMachine;
  readonly hold: Hold;
  readonly next: Promise<Lock>;
}

/** The cluster, its workload and the fault injector. */
export class FaultCluster implements AsyncDisposable {
  readonly workload: StormWorkload;
  readonly #members: readonly MemberMachine[];
  readonly #daemons: readonly DaemonMachine[];
  readonly #victims: readonly VictimMachine[];
  readonly #stack = new AsyncDisposableStack();
  readonly #faulted = new Set<Machine>();
  readonly #watching = new AbortController();
  #successions: readonly Succession[] = [];
  #kept: readonly Lock[] = [];
  #successors: readonly Client[] = [];
  #running: Promise<unknown> = Promise.resolve();

  private constructor(
    directory: string,
    random: Random,
    spaces: readonly NetNamespace[],
    cluster: EtcdCluster,
  ) {
    this.workload = new StormWorkload(random);
    this.#members = cluster.members.map((member, index) => new MemberMachine(member, spaces[index]!));
    const hosts = spaces.slice(0, 6).map(({ host }) => host);
    const daemonPorts = freePorts(3);
    this.#daemons = spaces.slice(3, 6).map((space, index) => {
      const port = daemonPorts[index] ?? 0;
      return new DaemonMachine(space, { directory, port, hosts, flags: ["--etcd", cluster.urls, ...FLAGS] });
    });
    this.#victims = spaces.slice(6).map((space, index) => {
      const servers = this.#servers(0);
      return new VictimMachine(space, `victim/${index}`, { servers, graceMs: VICTIM_GRACE_MS });
    });
  }

  static async open(directory: string, random: Random): Promise<FaultCluster> {
    await using stack = new AsyncDisposableStack();
    const spaces = stack.use(new NetNamespaces(8)).all;
    const faultCluster = new FaultCluster(
      directory,
      random,
      spaces,
      stack.use(await EtcdCluster.start({ spaces })),
    );
    faultCluster.#stack.use(stack.move());
    try {
      await faultCluster.#start();
      return faultCluster;
    } catch (error) {
      await faultCluster[Symbol.asyncDispose]();
      throw error;
    }
  }

  /** Injects two faults. The second starts during the first and outlasts it. */
  async play(one: Fault, other: Fault): Promise<PairResult> {
    const { workload, workload: { history } } = this;
    const clients = [one, other].filter(({ who }) => who === "client").length;
    this.#successions = await Promise.all(
      this.#victims.slice(0, clients).map((machine, index) =>
        this.#succession(machine, this.#successors[index]!)
      ),
    );
    const fromMs = performance.now();
    const before = history.holds.length;
    const nextMs = await workload.duringFault(async () => {
      const first = this.#inject(one, ALONE_MS + TOGETHER_MS);
      await pause(ALONE_MS);
      const second = this.#inject(other, TOGETHER_MS + REST_MS);
      const times = await within("the faults are over", Promise.all([first, second]), RECOVERY_TIMEOUT_MS);
      await this.#settle();
      return times.filter((ms) => ms !== undefined);
    });
    const holds = history.holds.slice(before);
    const lost = holds.filter(({ lost, lives }) => lost && lives.length === 0).length;
    return {
      locks: holds.length,
      gapMs: workload.gapMs(fromMs, performance.now()),
      lost: lost + this.#kept.filter(({ signal }) => signal.aborted).length,
      nextMs: nextMs.length === 0 ? undefined : Math.max(...nextMs),
    };
  }

  /** Stops all clients and returns the violations found. */
  async end(): Promise<string[]> {
    this.workload.isOver = true;
    await this.#withDiagnostics(within("the workload stops", this.#running, RECOVERY_TIMEOUT_MS));
    this.#watching.abort();
    for (const lock of this.#kept) await lock.release();
    await using client = await connect(this.#servers(0), { name: "last" });
    await eventually(
      "no lock or waiter is left",
      async () => (await Array.fromAsync(client.list())).length === 0,
    );
    return this.workload.faults();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.workload.isOver = true;
    this.#watching.abort();
    for (const victim of this.#victims) await victim[Symbol.asyncDispose]();
    for (const daemon of this.#daemons) await daemon[Symbol.asyncDispose]();
    await this.#stack[Symbol.asyncDispose]();
  }

  async #start(): Promise<void> {
    await Promise.all(this.#daemons.map((daemon) => daemon.start()));
    const open = async (name: string, index: number) => {
      return this.#stack.use(
        await connect(this.#servers(index), { name: `${name}-${index}`, grace: GRACE_MS }),
      );
    };
    const { workload } = this;
    const observer = await open("observer", 2);
    const observing = workload.observe(observer, this.#watching.signal);
    const running = [];
    for (let index = 0; index < PLAYERS; index++) running.push(workload.play(await open("player", index)));
    for (let index = 0; index < RELAYS; index++) {
      const [one, other] = [await open("runner", index), await open("runner", index + 1)];
      running.push(workload.relay(one, other, `relay/${index}`));
    }
    this.#running = Promise.all(running);
    // The error surfaces when the promise is awaited later.
    this.#running.catch(() => {});
    observing.catch(() => {});
    const kept: Lock[] = [];
    for (let index = 0; index < KEEPERS; index++) {
      kept.push(await (await open("keeper", index)).acquire(`kept/${index}`));
    }
    this.#kept = kept;
    this.#successors = [await open("heir", 0), await open("heir", 1)];
    await this.#settle();
  }

  #servers(first: number): string[] {
    return [0, 1, 2].map((index) => this.#daemons[(first + index) % 3]!.url);
  }

  /** Injects a fault for `ms`. For a client fault, returns the time until the next holder got the lock. */
  async #inject({ how, who }: Fault, ms: number): Promise<number | undefined> {
    const machines = await this.#targets(who);
    for (const machine of machines) this.#faulted.add(machine);
    const fromMs = performance.now();
    await injectFault(machines, how);
    let nextMs: number | undefined;
    const succession = this.#successions.find(({ machine }) => machines.includes(machine));
    if (succession) nextMs = await this.#faultHolder(succession, { how, who }, fromMs);
    else {
      await pause(ms);
      await heal(machines, how);
    }
    for (const machine of machines) this.#faulted.delete(machine);
    return nextMs;
  }

  async #targets(who: Fault["who"]): Promise<Machine[]> {
    const healthy = <T extends Machine>(all: readonly T[]) => all.filter((one) => !this.#faulted.has(one));
    if (who === "daemon") return healthy(this.#daemons).slice(0, 1);
    if (who === "client") return healthy(this.#victims).slice(0, 1);
    const members = healthy(this.#members);
    const leader = members.length < 2 ? members[0] : await eventually("etcd has a leader", async () => {
      for (const each of members) if (await each.member.leads()) return each;
      return undefined;
    });
    const followers = members.filter((member) => member !== leader);
    if (who === "leader") return [leader!];
    if (who === "follower") return [followers[0] ?? leader!];
    return [leader!, ...followers.slice(0, 1)];
  }

  /**
   * Faults a holder until its successor has the lock. The hold counts until the holder reports the loss or,
   * if it cannot report, until its grace period expires.
   */
  async #faultHolder(succession: Succession, { how }: Fault, fromMs: number): Promise<number> {
    const { machine, hold, next } = succession;
    const { victim } = machine;
    // If the machine stalled, the lock may have been lost earlier.
    hold.lives[0]!.endedMs = hold.toMs = Math.min(fromMs + VICTIM_GRACE_MS, victim.lostMs ?? Infinity);
    hold.lost = true;
    const lock = await within("the faulted client's lock passes to its successor", next, RECOVERY_TIMEOUT_MS);
    const nextHold: Hold = {
      name: lock.name,
      mode: lock.mode,
      token: lock.token,
      lives: [],
      fromMs: performance.now(),
      toMs: Infinity,
      lost: false,
    };
    this.workload.history.holds.push(nextHold);
    if (how !== "kill -9") {
      await heal([machine], how);
      const lostMs = await eventually(
        "the faulted client reports its lost lock",
        () => victim.lostMs,
        RECOVERY_TIMEOUT_MS,
      );
      // A partitioned holder keeps running and reports when it gave up the lock.
      if (how === "cut") hold.lives[0]!.endedMs = hold.toMs = lostMs;
    }
    nextHold.toMs = performance.now();
    await retryUntilSuccess(() => lock.release());
    await machine[Symbol.asyncDispose]();
    return nextHold.fromMs - fromMs;
  }

  /** Starts a holder and queues its successor. */
  async #succession(machine: VictimMachine, successor: Client): Promise<Succession> {
    await machine.start();
    const hold: Hold = {
      name: machine.name,
      mode: "EX" as const,
      token: machine.victim.token,
      lives: [{ what: machine.name, endedMs: Infinity }],
      fromMs: performance.now(),
      toMs: Infinity,
      lost: false,
    };
    this.workload.history.holds.push(hold);
    const next = retryUntilSuccess(() => successor.acquire(machine.name));
    next.catch(() => {});
    return { machine, hold, next };
  }

  /** Adds diagnostics if the promise rejects. */
  async #withDiagnostics<T>(promise: Promise<T>): Promise<T> {
    try {
      return await promise;
    } catch (error) {
      console.error(this.workload.faults().join("\n"));
      for (const { url } of this.#daemons) {
        await using client = await connect(url, { grace: 0, reconnect: false });
        for await (const { name, held, waiting } of client.list()) {
          const requests = held.map(({ reason }) =>
            this.workload.queues.requests.find(({ id }) => id === reason)
          );
          console.error(url, name, held, waiting, requests);
        }
      }
      throw error;
    }
  }

  /** Waits until every daemon grants locks. */
  async #settle(): Promise<void> {
    const serve = (daemon: DaemonMachine, index: number) =>
      retryUntilSuccess(() => daemon.serve(`probe/${index}`));
    await within("every daemon grants locks", Promise.all(this.#daemons.map(serve)), RECOVERY_TIMEOUT_MS);
    const pending = this.workload.queues.requests.filter(({ respondedMs }) => respondedMs === Infinity);
    const haveResponses = () => pending.every(({ respondedMs }) => respondedMs < Infinity);
    await this.#withDiagnostics(
      eventually("every pending request has a response", haveResponses, RECOVERY_TIMEOUT_MS),
    );
  }
}

/** Retries a request that may fail during a fault. */
async function retryUntilSuccess<T>(send: () => Promise<T>): Promise<T> {
  for (;;) {
    try {
      return await send();
    } catch (error) {
      if (!(error instanceof LockError)) throw error;
      await pause(50);
    }
  }
}
