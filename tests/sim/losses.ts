/**
 * What the faults share that make a store lose acknowledged state.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { JobRecord } from "../../server/jobs/records.ts";
import { decodeLines } from "../../server/store/journal/codec.ts";
import { Replay } from "../../server/store/journal/replay.ts";
import { decodeChunk } from "../../server/store/kv/keys.ts";
import type { Random } from "../support/model/environment.ts";
import type { SimulatedApplication } from "./application.ts";
import type { Cluster, Server } from "./cluster.ts";
import type { Database } from "./database.ts";

/** The randomly chosen targets and duration of a fault. */
export interface Context {
  readonly cluster: Cluster;
  readonly server: Server;
  readonly application: SimulatedApplication;
  readonly random: Random;
  readonly untilMs: number;
  /** When the earlier faults have ended, or will end. */
  readonly quietSinceMs: number;
}

/** Lets the daemons start a recovery. Only then does the checker learn what the database has lost. */
export function allowLoss({ cluster, application: { checker } }: Context): void {
  cluster.hasLostState = true;
  cluster.beforeRecovery = () => {
    checker.mayLoseValues = true;
    const jobs = intactJobs(chunksOf(cluster.database));
    checker.forgetJobs(({ name, due }) => (jobs.get(name)?.covered ?? 0) >= due);
  };
}

/** Waits until one of the cluster's counters shows that a daemon has reacted. */
export async function untilCounted(
  { world }: Cluster,
  isDone: () => boolean,
  violation: string,
): Promise<void> {
  for (const endMs = world.nowMs + 60_000; !isDone(); await world.sleep(200, world.root)) {
    world.check(world.nowMs < endMs, violation);
  }
}

export function chunksOf({ state, keys }: Database): Uint8Array {
  return Buffer.concat(state.keys(`${keys.prefix}log/`).map((key) => decodeChunk(state.get(key)!.value)));
}

/** Returns the job records in the lines of the journal that are not damaged. */
export function intactJobs(journal: Uint8Array): ReadonlyMap<string, JobRecord> {
  const replay = new Replay();
  for (const { records = [] } of decodeLines(journal)) {
    for (const record of records) if ("map" in record) replay.apply(record);
  }
  return replay.maps.get("jobs") as Map<string, JobRecord> ?? new Map();
}
