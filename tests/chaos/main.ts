/**
 * The chaos test: real daemons, databases and clients under random faults, judged by the simulator's
 * checker. See `docs/internals/testing.md`.
 *
 * Source: etcd's robustness tests (`tests/robustness` in its repository).
 *
 * @module
 */
import { parseArgs } from "node:util";
import { durationMs } from "../../client/protocol/duration.ts";
import { Random } from "../support/model/environment.ts";
import { NO_POSTGRES } from "../support/postgres/server.ts";
import { hasTool } from "../support/tools.ts";
import { type Feature, FEATURES } from "../support/model/workload.ts";
import { BackgroundLocks } from "./background.ts";
import { CLIENT_NAMES, ClientLoad, missingToolOf } from "./clients/client_load.ts";
import { Cluster, type Store, STORES } from "./cluster.ts";
import { DeadWaiters } from "./dead_waiters.ts";
import { chooseFault, type Fault } from "./faults.ts";
import { Load, LOOPBACK, type Namespace } from "./load.ts";
import { RealWorld } from "./world.ts";

const USAGE = `Usage: deno task chaos [--store ${Object.keys(STORES).join("|")}] [--duration 1m]
                       [--locks N] [--seed N] [--clients all|${CLIENT_NAMES.join(",")}] [--asynchronous]`;
/** Mostly the default. The short ones end during long partitions and freezes, with the client connected. */
const GRACES_MS = [30_000, 30_000, 10_000, 3_000, 0];
/** The longest faults outlast the cluster's validity period of 10 s, and the short grace periods. */
const FAULT_MS_MAX = [1_000, 4_000, 4_000, 16_000];
const PROGRESS_MS = 10_000;
/** A run with fewer grants has tested too little to pass. */
const GRANTS_PER_SECOND_MIN = 5;

interface Options {
  readonly store: Store;
  /** Whether PostgreSQL replicates asynchronously. */
  readonly isAsynchronous: boolean;
  readonly durationMs: number;
  readonly locks: number;
  readonly seed: number;
  /** The clients that run in addition to the in-process workload. */
  readonly clients: readonly string[];
}

function readOptions(): Options {
  const string = { type: "string" } as const;
  try {
    const options = {
      store: string,
      duration: string,
      locks: string,
      seed: string,
      clients: string,
      asynchronous: { type: "boolean", default: false },
      help: { type: "boolean" },
    } as const;
    const { values } = parseArgs({ args: Deno.args, options });
    if (values.help) {
      console.log(USAGE);
      Deno.exit();
    }
    const { store = "etcd", duration = "1m", locks = "0", seed = `${Math.floor(Math.random() * 1e9)}` } =
      values;
    const ms = durationMs(duration);
    if (!Object.hasOwn(STORES, store)) throw new Error(`Invalid --store "${store}".`);
    if (typeof ms !== "number" || !(ms > 0)) throw new Error(`Invalid --duration "${duration}".`);
    if (!/^\d{1,7}$/.test(locks)) throw new Error(`Invalid --locks "${locks}".`);
    if (!/^\d{1,10}$/.test(seed)) throw new Error(`Invalid --seed "${seed}".`);
    const isAsynchronous = values.asynchronous;
    if (isAsynchronous && store !== "postgres") throw new Error("--asynchronous requires --store postgres.");
    const clients = chooseClients(values.clients);
    return {
      store: store as Store,
      isAsynchronous,
      durationMs: ms,
      locks: Number(locks),
      seed: Number(seed),
      clients,
    };
  } catch (error) {
    console.error(`${(error as Error).message}\n${USAGE}`);
    Deno.exit(64);
  }
}

/** Resolves `--clients`. Exits if a client that it names cannot run. */
function chooseClients(option: string | undefined): string[] {
  if (option === undefined) return [];
  const names = option === "all" ? CLIENT_NAMES : option.split(",");
  if (!names.every((name) => CLIENT_NAMES.includes(name))) throw new Error(`Invalid --clients "${option}".`);
  const clients = [];
  for (const name of new Set(names)) {
    const missingTool = missingToolOf(name);
    if (missingTool === undefined) {
      clients.push(name);
    } else if (option === "all") {
      console.log(`Leaving out the ${name} client: ${missingTool} is not on the PATH.`);
    } else {
      console.error(
        `Cannot run --clients ${name}: ${missingTool} is not on the PATH. Install it, or pass --clients all to use the clients that can run.`,
      );
      Deno.exit(69);
    }
  }
  return clients;
}

/** Different subsets of the features reach different states, as in the simulator. */
function chooseNamespaces({ oneIn }: Random): Namespace[] {
  const subset = (excluded: readonly Feature[]) =>
    FEATURES.filter((name) => !excluded.includes(name) && oneIn(2));
  return [
    { features: FEATURES },
    // Every job leaves a record, which counts against `--jobs-max`.
    ...Array.from({ length: 12 }, () => ({ features: subset(["job"]) })),
    // Abandoned leases and minimum holds would block the names for seconds.
    ...Array.from(
      { length: 3 },
      () => ({ features: subset(["job", "http", "lease", "atLeast"]), isFast: true }),
    ),
  ];
}

class Run {
  readonly #options;
  readonly #directory = Deno.makeTempDirSync({ prefix: "distrilock-chaos-" });
  readonly #world;
  readonly #cluster;
  readonly #background;
  readonly #clients;
  readonly #deadWaiters;
  #load: Load | undefined;
  #history = "";
  #faults = 0;

  constructor(options: Options) {
    this.#options = options;
    this.#world = new RealWorld(options.seed, (line) => this.#history += line);
    this.#cluster = new Cluster(this.#world, options.store, this.#directory, options.isAsynchronous);
    this.#background = new BackgroundLocks(this.#world, this.#cluster.routes, options.locks);
    this.#clients = new ClientLoad(this.#world, this.#cluster.routes, options.clients);
    this.#deadWaiters = new DeadWaiters(this.#world, this.#cluster.routes[0]!);
  }

  /** Runs until the end, the first violation or a signal, and returns the exit status. */
  async main(): Promise<number> {
    const world = this.#world;
    const interrupted = Promise.withResolvers<true>();
    for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"] as const) {
      Deno.addSignalListener(signal, () => interrupted.resolve(true));
    }
    for (const type of ["error", "unhandledrejection"]) {
      addEventListener(type, (event: Event & { reason?: unknown; error?: unknown }) => {
        event.preventDefault();
        world.uncaught(event.reason ?? event.error);
      });
    }
    const timers = [
      setInterval(() => this.#syncLogs(), 250),
      setInterval(() => this.#say(this.#counts()), PROGRESS_MS),
    ];
    const running = this.#run().catch((error) => world.uncaught(error));
    const isInterrupted = await Promise.race([running, world.violated, interrupted.promise]);
    timers.forEach(clearInterval);
    this.#syncLogs();
    // What clients observe while the cluster is being killed is of no interest.
    const violations = [...new Set(world.violations)];
    const counts = this.#counts();
    const shortfalls = this.#shortfalls();
    await this.#clients[Symbol.asyncDispose]();
    await this.#cluster.deployment.disposeAsync();
    for (const violation of violations.slice(0, 10)) console.log(`VIOLATION: ${violation}`);
    let [verdict, status] = ["ok", 0];
    if (violations.length > 0) [verdict, status] = ["FAILED", 1];
    else if (isInterrupted) [verdict, status] = ["interrupted", 130];
    else if (shortfalls.length > 0) [verdict, status] = [`FAILED: a run needs ${shortfalls.join(", ")}`, 1];
    if (status === 1) console.log(`The history, the logs and the data are in ${this.#directory}`);
    else Deno.removeSync(this.#directory, { recursive: true });
    if (this.#load?.lost) {
      console.log("A lost lock is no violation: its holder was notified before it passed on.");
    }
    for (const line of this.#clients.summary()) console.log(line);
    console.log(`${verdict} | ${counts} | ${violations.length} violations`);
    return status;
  }

  /** Describes what the run lacks to have tested enough. */
  #shortfalls(): string[] {
    const { durationMs } = this.#options;
    const grantsMin = Math.ceil(GRANTS_PER_SECOND_MIN * durationMs / 1_000);
    const shortfalls = [];
    if (this.#faults === 0) shortfalls.push("a fault");
    if ((this.#load?.grants ?? 0) < grantsMin) shortfalls.push(`${grantsMin} grants`);
    return [...shortfalls, ...this.#clients.shortfalls(durationMs)];
  }

  async #run(): Promise<void> {
    const { store, durationMs, locks, seed, clients, isAsynchronous } = this.#options;
    const [world, cluster] = [this.#world, this.#cluster];
    if (clients.length > 0) this.#say(`Preparing the clients: ${clients.join(", ")}`);
    await this.#clients.build();
    this.#say(`Starting ${STORES[store].servers} servers (--store ${store} --seed ${seed})`);
    await cluster.deployment.startStore();
    await cluster.deployment.startServers();
    await cluster.untilServing("The daemons do not start");
    await this.#background.start();
    if (locks > 0) this.#say(`Holding ${locks} locks in the background`);
    const namespaces = chooseNamespaces(world.random);
    const { routes } = cluster;
    const options = { routes, severity: "severe", namespaces, gracesMs: GRACES_MS, isAsynchronous } as const;
    this.#load = new Load(world, { ...options, store: store === "managed-etcd" ? "etcd" : store });
    this.#clients.start({ changesLimit: !isAsynchronous });
    // The pause of a recovery would cover the long grace period of a dead waiter.
    if (!isAsynchronous) this.#deadWaiters.start();
    await this.#injectFaults(world.nowMs + durationMs);
    this.#say("The faults are over. Checking that every request ends and no lock has leaked");
    await Promise.all([
      this.#load.finish(),
      this.#background.finish(),
      this.#clients.finish(),
      this.#deadWaiters.finish(),
    ]);
    this.#say(`Compared ${await this.#load.checkHistory()} history entries with what the clients saw`);
  }

  async #injectFaults(endMs: number): Promise<void> {
    const [world, cluster] = [this.#world, this.#cluster];
    // The workload's draws depend on timing, so the faults have their own generator.
    const random = new Random(this.#options.seed);
    const chooseMs = () => 100 + random.below(random.pick(FAULT_MS_MAX));
    for (await world.sleep(2_000); world.nowMs < endMs; await world.sleep(500 + random.below(2_500))) {
      await cluster.findLeader();
      const [fault, ms] = [chooseFault(cluster, random), chooseMs()];
      const injections = [this.#inject(fault, ms)];
      if (random.oneIn(4)) {
        await world.sleep(random.below(ms));
        await cluster.findLeader();
        injections.push(this.#inject(chooseFault(cluster, random, fault), chooseMs(), "meanwhile "));
      }
      await Promise.all(injections);
      await cluster.untilServing("[I-15] No recovery after the faults have ended");
      world.log("every daemon grants locks");
    }
  }

  async #inject(fault: Fault, ms: number, prefix = ""): Promise<void> {
    const { active, leader } = this.#cluster;
    const ofEtcd = leader ? `, ${leader.name} leads` : "";
    const roles = active ? ` (${active.name} is active${ofEtcd})` : "";
    this.#faults++;
    this.#say(`Fault: ${prefix}${fault.name} for ${(ms / 1_000).toFixed(1)} s${roles}`);
    this.#load?.expectFault(this.#world.nowMs + ms);
    this.#clients.expectFault(this.#world.nowMs + ms);
    await fault.inject(ms);
    this.#world.log(`End of fault: ${fault.name}`);
  }

  #counts(): string {
    const { operations = 0, grants = 0, lost = 0 } = this.#load ?? {};
    const { locks } = this.#options;
    return [
      `${operations} operations`,
      `${grants} grants`,
      `${this.#faults} faults`,
      `${Math.max(0, this.#cluster.terms - 1)} takeovers`,
      `${this.#deadWaiters.passedCount} dead waiters passed`,
      `${lost} locks lost`,
      ...locks > 0 ? [`${this.#background.lost} background locks lost`] : [],
    ].join(" | ");
  }

  #say(text: string): void {
    this.#world.log(text);
    console.log(`${(this.#world.nowMs / 1_000).toFixed(0).padStart(4)} s  ${text}`);
  }

  #syncLogs(): void {
    this.#cluster.readLogs();
    Deno.writeTextFileSync(`${this.#directory}/history.log`, this.#history, { append: true });
    this.#history = "";
  }
}

const options = readOptions();
if (options.store.endsWith("etcd") && !hasTool("etcd")) {
  console.error(
    `Cannot run --store ${options.store}: etcd is not on the PATH. Install etcd 3.5, or pass --store directory.`,
  );
  Deno.exit(69);
}
if (options.store === "postgres" && NO_POSTGRES) {
  console.error(`Cannot run --store postgres: ${NO_POSTGRES}.`);
  Deno.exit(69);
}
Deno.env.set("NO_PROXY", LOOPBACK);
Deno.exit(await new Run(options).main());
