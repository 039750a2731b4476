/**
 * An application of the workload, in a simulated process on its own host.
 *
 * @module
 */
import { suspendAwareClock } from "../../client/typescript/clock.ts";
import { connectWith } from "../../client/typescript/connect.ts";
import type { Checker } from "../support/model/checker.ts";
import { Application, type ApplicationOptions } from "../support/model/workload.ts";
import type { Cluster, Server } from "./cluster.ts";
import { Host, Process } from "./world.ts";

export type SimulatedApplication = Application<Process>;

export function createApplication(
  { world, network: { dial } }: Cluster,
  checker: Checker,
  { servers, ...options }: Omit<ApplicationOptions, "connect"> & { readonly servers: readonly Server[] },
): SimulatedApplication {
  const { name, graceMs } = options;
  const process = new Process(new Host(world, name));
  const clock = { now: suspendAwareClock(process.now, process.host.wallMs), after };
  const urls = servers.map((server) => `distrilock://${server.name}`);
  const connect = () => connectWith(urls, { name, pid: 1, grace: graceMs }, { clock, dial });
  const application = new Application(checker, process, { ...options, connect });
  process.afterEvent = () => checker.observe();
  process.exitHooks.push(() => application.tasks.clear());
  return application;
}

function after(ms: number, run: () => void): () => void {
  const timer = setTimeout(run, ms + 0.01);
  return () => clearTimeout(timer);
}
