/**
 * An application of the workload, in a simulated process on its own host.
 *
 * @module
 */
import { suspendAwareClock } from "../../client/typescript/clock.ts";
import { connectWith } from "../../client/typescript/connect.ts";
import type { Checker } from "../support/model/checker.ts";
import { LimitOperator } from "../support/model/limit_operator.ts";
import { Application, type ApplicationOptions, GRACE_MS } from "../support/model/workload.ts";
import type { Cluster, Server } from "./cluster.ts";
import { Host, Process } from "./world.ts";

export type SimulatedApplication = Application<Process>;

/** Starts a process on a new host, and returns it with a function that connects its client. */
function createProcess(
  { world, network: { dial } }: Cluster,
  { name, graceMs, servers }: {
    readonly name: string;
    readonly graceMs: number;
    readonly servers: readonly Server[];
  },
) {
  const process = new Process(new Host(world, name));
  const clock = { now: suspendAwareClock(process.now, process.host.wallMs), after };
  const urls = servers.map((server) => `distrilock://${server.name}`);
  return { process, connect: () => connectWith(urls, { name, pid: 1, grace: graceMs }, { clock, dial }) };
}

export function createApplication(
  cluster: Cluster,
  checker: Checker,
  options: Omit<ApplicationOptions, "connect"> & { readonly servers: readonly Server[] },
): SimulatedApplication {
  const { process, connect } = createProcess(cluster, options);
  const application = new Application(checker, process, { ...options, connect });
  process.afterEvent = () => checker.observe();
  process.exitHooks.push(() => application.tasks.clear());
  return application;
}

/** No fault kills the operator, who could leave the semaphore paused. */
export function createOperator(cluster: Cluster): LimitOperator {
  const { process, connect } = createProcess(cluster, {
    name: "operator",
    graceMs: GRACE_MS,
    servers: cluster.servers,
  });
  return new LimitOperator(process, "pool", connect);
}

function after(ms: number, run: () => void): () => void {
  const timer = setTimeout(run, ms + 0.01);
  return () => clearTimeout(timer);
}
