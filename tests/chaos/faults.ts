/**
 * The faults that a run injects.
 *
 * @module
 */
import type { Random } from "../support/model/environment.ts";
import type { PostgresPair } from "../support/postgres/pair.ts";
import { CLIENT_HOSTS, type Cluster, type Node, POSTGRES_HOSTS } from "./cluster.ts";

export interface Fault {
  readonly name: string;
  /** The processes that receive signals. Simultaneous faults must not share any. */
  readonly nodes: readonly (Node | PostgresPair)[];
  /** Whether it can separate a daemon from the others, or from the database. */
  readonly isolates?: boolean;
  /** Whether the daemons must reach each other and the database meanwhile, because they need a proof. */
  readonly needsProof?: boolean;
  /** Resolves once the fault is over, which takes at least `ms`. */
  inject(ms: number): Promise<unknown>;
}

/** Chooses a fault that spares the processes of `current`. It prefers the active daemon and etcd's leader. */
export function chooseFault(cluster: Cluster, random: Random, current?: Fault): Fault {
  const choose = (preferred: Node | undefined, nodes: readonly Node[]) => {
    const [any, isPreferred] = [random.pick(nodes), !random.oneIn(3)];
    return isPreferred ? preferred ?? any : any;
  };
  const daemon = choose(cluster.active, cluster.daemons);
  const host = random.pick(CLIENT_HOSTS);
  const daemons = cluster.daemons.map(({ name }) => name);
  const faults = [
    // Daemons are what is tested, so their faults count twice.
    ...processFaults(cluster, [daemon]),
    ...processFaults(cluster, [daemon]),
    cut(cluster, [daemon.name], "its clients", CLIENT_HOSTS),
    cut(cluster, [host], "the daemons", daemons),
    reset(cluster, daemon.name),
    ...cluster.store === "etcd" ? etcdFaults(cluster, daemon, choose(cluster.leader, cluster.members)) : [],
    ...cluster.postgres ? postgresFaults(cluster, cluster.postgres, daemon) : [],
  ];
  const start = random.below(faults.length);
  return [...faults.slice(start), ...faults].find(({ nodes, isolates, needsProof }) =>
    !nodes.some((node) => current?.nodes.includes(node)) &&
    !(isolates && current?.needsProof) && !(needsProof && current?.isolates)
  )!;
}

function etcdFaults(cluster: Cluster, daemon: Node, member: Node): Fault[] {
  const [daemons, members] = [cluster.daemons, cluster.members].map((nodes) => nodes.map(({ name }) => name));
  const host = [daemon.name, member.name];
  const rest = [...CLIENT_HOSTS, ...daemons!, ...members!].filter((name) => !host.includes(name));
  return [
    ...processFaults(cluster, [member]),
    // A host usually runs a daemon and a member.
    ...processFaults(cluster, [daemon, member]),
    cut(cluster, host, "everything else", rest),
    cut(cluster, [daemon.name], "etcd", members!),
    cut(cluster, [daemon.name], "the other daemons", daemons!),
    cut(cluster, [member.name], "the other members", members!),
  ];
}

function postgresFaults(cluster: Cluster, pair: PostgresPair, daemon: Node): Fault[] {
  const { world } = cluster;
  const daemons = cluster.daemons.map(({ name }) => name);
  const fault = (name: string, inject: Fault["inject"]): Fault => ({ name, nodes: [pair], inject });
  const restart = (role: "primary" | "other", how: "crash" | "stop") => async (ms: number) => {
    await Promise.all([pair[role][how](), world.sleep(ms)]);
    await pair[role].start();
  };
  const interruptCommits = async (how: "cancel" | "terminate", ms: number) => {
    for (const endMs = world.nowMs + ms; world.nowMs < endMs; await world.sleep(100)) {
      await pair.primary.query(
        `select pg_${how}_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'`,
      );
    }
  };
  // The daemons see commits that the replica never gets, and the former primary keeps answering them.
  const depose = (how: "cancel" | "terminate") => async (ms: number) => {
    await pair.stopReplication();
    await interruptCommits(how, ms / 2);
    await pair.promote();
    await world.sleep(ms / 2);
    await pair.rejoin();
  };
  return [
    fault("crash the primary", restart("primary", "crash")),
    fault("restart the primary", restart("primary", "stop")),
    fault("crash the replica", restart("other", "crash")),
    fault("freeze the primary", async (ms) => {
      pair.primary.signal("SIGSTOP");
      await world.sleep(ms);
      pair.primary.signal("SIGCONT");
    }),
    ...cluster.isAsynchronous ? asynchronousPromotions(cluster, pair) : [
      fault("crash the primary and fail over", async (ms) => {
        await Promise.all([pair.primary.crash(), world.sleep(ms)]);
        await pair.promote();
        await pair.rejoin();
      }),
      fault("cancel commits and fail over", depose("cancel")),
      fault("terminate commits and fail over", depose("terminate")),
    ],
    cut(cluster, [daemon.name], "everything else", [...CLIENT_HOSTS, ...daemons, ...POSTGRES_HOSTS]),
    cut(cluster, [daemon.name], "PostgreSQL", POSTGRES_HOSTS),
    cut(cluster, [daemon.name], "the other daemons", daemons),
  ];
}

/** Each lasts less than the guard, and spares the daemons. The simulator has those without a proof. */
function asynchronousPromotions({ world, daemons }: Cluster, pair: PostgresPair): Fault[] {
  const promote = async (how: "crash" | "stop", lagMs: number, downMs: number) => {
    if (lagMs > 0) await pair.stopReplication();
    await world.sleep(lagMs);
    await Promise.all([pair.primary[how](), world.sleep(downMs)]);
    await pair.promote();
    await pair.rejoin();
  };
  const faults: Record<string, Fault["inject"]> = {
    "switch over": (ms) => promote("stop", 0, ms / 2),
    "lose commits and fail over": (ms) => promote("crash", ms / 2, ms / 2),
    "lose commits and fail over twice": async (ms) => {
      await promote("crash", ms / 4, ms / 4);
      await promote("crash", ms / 4, ms / 4);
    },
  };
  const nodes = [pair, ...daemons];
  const all = Object.entries(faults).map(([name, inject]) => ({ name, nodes, needsProof: true, inject }));
  return [...all, ...all];
}

function processFaults({ world }: Cluster, nodes: readonly Node[]): Fault[] {
  const fault = (verb: string, inject: (node: Node, ms: number) => Promise<void>): Fault => ({
    name: `${verb} ${nodes.map(({ name }) => name).join(" and ")}`,
    nodes,
    inject: (ms) => Promise.all(nodes.map((node) => inject(node, ms))),
  });
  const restart = (signal: "SIGKILL" | "SIGTERM") => async (node: Node, ms: number) => {
    await Promise.all([node.stop(signal), world.sleep(ms)]);
    node.start();
  };
  const freeze = async (node: Node, ms: number) => {
    node.signal("SIGSTOP");
    await world.sleep(ms);
    node.signal("SIGCONT");
  };
  return [
    fault("kill", restart("SIGKILL")),
    fault("drain and restart", restart("SIGTERM")),
    fault("freeze", freeze),
  ];
}

function cut(
  { network, world }: Cluster,
  names: readonly string[],
  from: string,
  others: readonly string[],
): Fault {
  return {
    name: `cut ${names.join(" and ")} off from ${from}`,
    nodes: [],
    isolates: ![names, others].some((side) => side.every((name) => CLIENT_HOSTS.includes(name))),
    inject: (ms) => network.cut([names, others], world.sleep(ms)),
  };
}

function reset({ network, world, nodes }: Cluster, name: string): Fault {
  return {
    name: `reset the connections of ${name}`,
    nodes: [],
    isolates: true,
    async inject(ms) {
      for (const endMs = world.nowMs + ms; world.nowMs < endMs; await world.sleep(1_000)) {
        network.reset([[name], [...CLIENT_HOSTS, ...POSTGRES_HOSTS, ...nodes.map((node) => node.name)]]);
      }
    },
  };
}
