/**
 * One run: rounds of work under faults, each followed by a check of progress, and then a check for leaks.
 *
 * Each seed enables only a random subset of the features and faults, which reaches deeper states than
 * enabling them all (Groce et al., "Swarm Testing", 2012).
 *
 * @module
 */
import { createHash } from "node:crypto";
import { MODES } from "../../client/protocol/modes.ts";
import { Checker } from "../support/model/checker.ts";
import { FEATURES, GRACE_MS, NAMES, TTL_MS_MAX } from "../support/model/workload.ts";
import { createApplication, createOperator, type SimulatedApplication } from "./application.ts";
import { Cluster, type StoreKind, STORES } from "./cluster.ts";
import { ExternalProgram } from "./external_program.ts";
import { FAULTS } from "./faults.ts";
import { ForgottenReleases } from "./forgotten_releases.ts";
import { OriginalClients } from "./original_clients.ts";
import { World } from "./world.ts";

/** The total length of the rounds. */
const WORK_MS = 10_000;
const APPLICATIONS = 4;
/** Enough for heartbeats, etcd or NFS leases and grace periods to expire one after the other. */
const RECOVERY_MS = 150_000;

export interface Result {
  readonly failure: string | undefined;
  readonly trace: readonly string[];
  readonly hash: string;
  /** How often a client has resumed and found a lock that it had released [P-200]. */
  readonly forgottenReleases: number;
}

export function storeOf(seed: number): StoreKind {
  // The databases share their code, and so they share a quarter of the seeds.
  const store = STORES[seed % 4]!;
  return store === "etcd" && seed % 8 === 7 ? "postgres" : store;
}

/** Runs one seed. It replaces globals, so nothing else may run in this thread meanwhile. */
export async function simulate(seed: number): Promise<Result> {
  using world = new World(seed);
  let simulation: Simulation | undefined;
  await world.run(() => (simulation = new Simulation(world, storeOf(seed))).run());
  const { failure, trace } = world;
  const hash = createHash("sha256").update(trace.join("\n")).digest("hex");
  return { failure, trace, hash, forgottenReleases: simulation?.forgottenReleases.count ?? 0 };
}

/** Covers the successor's other requests, and the interval at which its progress is polled. */
const TIMEOUT_SLACK_MS = 3_000;
/** When a waiter that has stopped sending is no longer granted, and when it is passed [P-206]. */
const SILENT_MS_MAX = 6_000;
const PASSED_MS_MAX = 11_500;

class Simulation {
  readonly forgottenReleases;
  readonly #random;
  readonly #cluster;
  readonly #checker;
  readonly #workload;
  readonly #faultMsMax;
  readonly #faults;
  readonly #applications: SimulatedApplication[] = [];

  constructor(readonly world: World, store: StoreKind) {
    const { pick, oneIn, sample } = this.#random = world.random.fork();
    const severity = oneIn(12) ? "none" : pick(["mild", "severe"]);
    this.#cluster = new Cluster(world, store);
    this.forgottenReleases = new ForgottenReleases(this.#cluster);
    this.#checker = new Checker(this.#cluster, severity);
    const rarity = pick([2, 5, 10]);
    this.#workload = {
      features: FEATURES.filter((name) =>
        ["convert", "value", "ttl", "http", "lease", "job", "slots", "limit"].includes(name)
          ? !oneIn(3)
          : oneIn(rarity)
      ),
      names: sample(NAMES, 3),
      modes: ["EX" as const, ...sample(MODES, pick([2, 3, 6]))],
    };
    this.#faultMsMax = severity === "mild" ? 1_500 : pick([1_500, 8_000, 30_000, 60_000]);
    if (severity === "severe") {
      this.#cluster.disk.nfsLeaseMs = 10_000;
      this.#cluster.restoreMsMax = pick([1_500, 6_000]);
    }
    const faults = FAULTS.filter(({ stores = STORES, isSevere, appliesTo }) =>
      stores.includes(store) && appliesTo?.(this.#cluster) !== false &&
      (isSevere ? severity === "severe" : severity !== "none")
    ).flatMap((fault) => Array<typeof fault>(fault.weight ?? 1).fill(fault));
    this.#faults = sample(faults, pick([2, 4, 8]));
    world.log(
      `${store}, ${this.#cluster.servers.length} daemons, faults: ${severity}, ${
        JSON.stringify(this.#workload)
      }`,
    );
  }

  async run(): Promise<void> {
    const { world } = this;
    const original = this.#random.oneIn(2) ? new OriginalClients(this.#cluster) : undefined;
    original?.start();
    const hasLockFiles = this.#cluster.store === "directory" || this.#cluster.store === "nfs";
    const program = hasLockFiles && this.#random.oneIn(2)
      ? new ExternalProgram(this.#cluster, this.#checker)
      : undefined;
    const isLimited = this.#workload.features.includes("slots") && this.#workload.features.includes("limit");
    const operator = this.#checker.limits = isLimited ? createOperator(this.#cluster) : undefined;
    for (let leftMs = WORK_MS, roundMs; leftMs > 0; leftMs -= roundMs) {
      roundMs = this.#random.pick([700, 700, 1_500, 4_000]);
      while (this.#alive.length < APPLICATIONS) this.#addApplication();
      const untilMs = world.nowMs + roundMs;
      for (const application of [...this.#alive, ...this.#alive]) application.work(untilMs);
      await this.#injectFaults(untilMs);
      await world.sleep(Math.max(untilMs, this.#checker.faultsUntilMs) - world.nowMs);
      await this.#awaitTasks("[I-15] No progress after the faults have stopped", this.#alive);
      for (const application of this.#alive) application.audit();
      await this.#awaitTasks("A client cannot list the locks", this.#alive);
      await this.#awaitResponses();
    }
    program?.stop();
    operator?.stop();
    await this.#awaitNone("[I-15] No progress", () => operator?.isRunning ? ["the operator"] : []);
    if (original) await this.#finishOriginal(original);
    // The sessions are still open, so a lock that its client does not know about would block the probes.
    await world.sleep(10_000);
    for (const server of this.#cluster.servers) {
      const options = { name: `p${server.name}`, servers: [server], graceMs: 0, ...this.#workload };
      const prober = createApplication(this.#cluster, this.#checker, options);
      prober.probe();
      await this.#awaitTasks("[I-4] A name is not free although no client holds it", [prober]);
    }
    if (this.#random.oneIn(3)) await this.#checkTimeout();
    else if (this.#random.oneIn(2)) await this.#checkDeadWaiter();
    for (const application of this.#alive) application.close();
    await this.#awaitTasks("A client cannot close", this.#alive);
    await this.#checkLeaks();
  }

  /** Background pings can overlap forever [P-201], so those that are sent from now on are not awaited. */
  async #awaitResponses(): Promise<void> {
    const { network } = this.#cluster;
    const earlier = new Set(network.unanswered());
    const isAwaited = (request: string) => earlier.has(request) || !request.includes('"background":true');
    await this.#awaitNone("No response", () => network.unanswered().filter(isAwaited));
  }

  /** Freezes a holder. The checker finds a grant that comes too early, and this one that is late. */
  async #checkTimeout(): Promise<void> {
    const { world } = this;
    const [holder, successor] = [this.#createExtra("frozen"), this.#createExtra("successor")];
    holder.hold("a");
    await this.#awaitTasks("[I-15] A free name is not granted", [holder]);
    await world.sleep(this.#random.below(GRACE_MS));
    holder.process.pause(world.nowMs + 10 * GRACE_MS);
    const deadlineMs = world.nowMs + 1.02 * GRACE_MS + TIMEOUT_SLACK_MS;
    successor.probe();
    await this.#awaitTasks("[I-14] A frozen holder is not replaced", [successor]);
    world.check(world.nowMs < deadlineMs, "[I-14] [P-17] A frozen holder has outlasted its grace period");
    holder.process.kill();
  }

  /** Kills or freezes a waiter whose grace period outlasts the run. */
  async #checkDeadWaiter(): Promise<void> {
    const { world } = this;
    const [holder, successor] = [this.#createExtra("holder"), this.#createExtra("successor")];
    const victim = this.#createExtra("victim", 3_600_000);
    holder.hold("a");
    await this.#awaitTasks("[I-15] A free name is not granted", [holder]);
    victim.hold("a");
    await world.sleep(2_000);
    successor.probe();
    if (this.#random.oneIn(2)) victim.process.kill();
    else victim.process.pause(world.nowMs + 3_600_000);
    const deadlineMs = world.nowMs + PASSED_MS_MAX + TIMEOUT_SLACK_MS;
    await world.sleep(SILENT_MS_MAX);
    holder.releaseAll();
    await this.#awaitTasks("[I-14] A dead waiter has been granted", [successor]);
    world.check(world.nowMs < deadlineMs, "[I-14] [P-206] A dead waiter has held up the queue for too long");
    for (const { process } of [holder, victim]) if (process.isAlive) process.kill();
  }

  /** Creates an application that takes no part in the rounds. */
  #createExtra(name: string, graceMs = GRACE_MS): SimulatedApplication {
    const servers = [this.#random.pick(this.#cluster.servers)];
    return createApplication(this.#cluster, this.#checker, { name, servers, graceMs, ...this.#workload });
  }

  async #finishOriginal(original: OriginalClients): Promise<void> {
    original.stop();
    await this.#awaitNone("[L-17] No response", () => [...original.running]);
    original.probe();
    await this.#awaitNone(
      "[L-10] A name is not free although no client holds it",
      () => [...original.running],
    );
  }

  get #alive(): SimulatedApplication[] {
    return this.#applications.filter(({ process }) => process.isAlive);
  }

  #addApplication(): void {
    const { servers } = this.#cluster;
    const { length } = this.#applications;
    const shortMs = this.#checker.severity === "severe" ? 3_000 : GRACE_MS;
    this.#applications.push(
      createApplication(this.#cluster, this.#checker, {
        name: `c${length}`,
        servers: servers.map((_, index) => servers[(length + index) % servers.length]!),
        graceMs: this.#random.pick([0, shortMs, GRACE_MS, GRACE_MS]),
        ...this.#workload,
      }),
    );
  }

  async #injectFaults(endMs: number): Promise<void> {
    const [{ world }, cluster, checker, random] = [this, this.#cluster, this.#checker, this.#random];
    const isMild = checker.severity === "mild";
    // Ambiguous transactions matter most in combination with other faults.
    if (checker.severity !== "none" && random.oneIn(2)) cluster.database.flakyUntilMs = endMs;
    await world.sleep(random.below(600));
    while (this.#faults.length > 0 && world.nowMs < endMs) {
      const { name, inject, isSurvivable, isExclusive } = random.pick(this.#faults);
      // Faults do the most harm in the middle of a request.
      const op = random.pick(["acquire", "release", "convert", "convert", "cancel", "set", "renew"]);
      const target = await cluster.network.nextFrame(`"op":"${op}"`, 400);
      const serving = cluster.servers.find(({ process }) => process === target?.server);
      const server = (random.oneIn(2) ? cluster.active : undefined) ?? serving ??
        random.pick(cluster.servers);
      const application = this.#alive.find(({ process }) => process === target?.client) ??
        random.pick(this.#applications);
      const hasStandby = !cluster.isLocal && cluster.servers.length > 1;
      const msMax = isMild && isSurvivable && hasStandby ? 30_000 : this.#faultMsMax;
      const ms = random.below(random.pick([100, 1_500, msMax]));
      const untilMs = world.nowMs + ms;
      world.log(`FAULT ${name} (${server.name}, ${application.process.name}, ${ms} ms)`);
      const quietSinceMs = checker.faultsUntilMs;
      checker.faultsUntilMs = Math.max(quietSinceMs, untilMs);
      const injected = inject({ cluster, server, application, random, untilMs, quietSinceMs });
      if (isExclusive) await injected;
      await world.sleep(
        isMild ? checker.faultsUntilMs - world.nowMs + 1_000 : random.below(random.pick([300, 1_500])),
        world.root,
      );
    }
  }

  async #checkLeaks(): Promise<void> {
    const { world, disk, servers } = this.#cluster;
    await this.#awaitNone("[I-19] Left after all clients have closed", () => [
      ...disk.paths.entries().filter(([path, { locks }]) => path.endsWith(".lck") && locks.length > 0)
        .map(([path]) => `a lock on ${path}`),
      ...this.#alive.filter(({ process }) => process.timers.size > 0).map(({ process }) =>
        `a timer of ${process.name}`
      ),
    ]);
    const processes = servers.map((server) => {
      const { process } = server;
      server.downUntilMs = Infinity;
      server.terminate(() => {
        const open = disk.descriptors.values().find((descriptor) => descriptor.process === process);
        world.check(!open, `[I-19] ${server.name} has stopped without closing ${open?.path}`);
        world.check(process.timers.size === 0, `[I-19] ${server.name} has stopped with a timer running`);
      });
      return process;
    });
    await this.#awaitNone(
      "Cannot stop",
      () => processes.filter(({ isAlive }) => isAlive).map(({ name }) => name),
    );
  }

  #awaitTasks(violation: string, applications: readonly SimulatedApplication[]): Promise<void> {
    return this.#awaitNone(
      violation,
      () => applications.flatMap(({ tasks }) => [...tasks].map((it) => it.join(": "))),
    );
  }

  async #awaitNone(violation: string, remaining: () => readonly string[]): Promise<void> {
    const { world } = this;
    // A repair reserves the names of a lock that may be a lease for its whole TTL.
    const limitMs = RECOVERY_MS + (this.#cluster.journal === "intact" ? 0 : TTL_MS_MAX);
    for (const endMs = world.nowMs + limitMs; remaining().length > 0; await world.sleep(500)) {
      world.check(world.nowMs < endMs, `${violation}: ${remaining().join(", ")}`);
    }
  }
}
