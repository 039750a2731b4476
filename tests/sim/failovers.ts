/**
 * The faults that promote a replica of PostgreSQL.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../server/runtime/clock.ts";
import { repairKv } from "../../server/store/kv/repair.ts";
import type { FakePostgres } from "../support/postgres/fake_postgres.ts";
import type { Cluster } from "./cluster.ts";
import { allowLoss, type Context, untilCounted } from "./losses.ts";
import { Host, Process } from "./world.ts";

/** Promotes PostgreSQL's replica. Some daemons keep reaching the former primary until `untilMs`. */
function promote(
  { cluster: { world, database, servers }, random }: Context,
  untilMs: number,
  revision?: number,
): void {
  const postgres = database.state as FakePostgres;
  world.log(
    `a replica is promoted at revision ${revision ?? postgres.acknowledgedRevision} of ${postgres.revision}`,
  );
  const hosts = servers.map(({ host }) => host).filter(() => random.oneIn(2));
  database.deposed = { state: postgres.promote(revision), hosts, untilMs };
}

/** The replica has every acknowledged commit, but lacks those whose wait for it was cancelled. */
export async function failOverLosslessly(context: Context): Promise<void> {
  const { cluster, cluster: { world, database }, random, untilMs } = context;
  const stallMs = random.below(1 + Math.floor(untilMs - world.nowMs));
  database.cancelsUntilMs = world.nowMs + stallMs;
  await world.sleep(stallMs, world.root);
  // The replica would lack the damage that was injected behind the database's back.
  if (cluster.journal === "intact") promote(context, untilMs);
}

function isQuiet({ cluster, quietSinceMs }: Context): boolean {
  return quietSinceMs <= cluster.world.nowMs && cluster.active !== undefined && cluster.journal === "intact";
}

/**
 * Promotes a replica that lags, while nothing else goes wrong, apart from planned maintenance. No
 * daemon may start a recovery, and the checker allows no loss.
 */
export async function switchOver(context: Context): Promise<void> {
  const { cluster, application: { checker }, random } = context;
  const { world, database, servers } = cluster;
  if (!isQuiet(context) || !(database.state as FakePostgres).hasReplica || world.latencyMsMax > 100) return;
  database.flakyUntilMs = 0;
  const { revision } = database.state;
  const [processes, { term }] = [servers.map(({ process }) => process), cluster];
  // The next heads list only the standbys that are running.
  await world.sleep(3_000, world.root);
  const areRunning = processes.every(({ isAlive, isTerminating }) => isAlive && !isTerminating);
  if (!areRunning || cluster.term !== term || !term?.process.isAlive) return;
  const standby = servers.find((server) => server !== cluster.active);
  const plan = random.pick([
    ...["nothing", "standby stops"],
    // Leaders and short TTLs do not survive these.
    ...checker.severity === "severe" ? ["read-only", "read-only"] : [],
    ...checker.severity === "severe" && cluster.drainTimeoutMs > 10_000
      ? ["node drain", "node drain", "node drain"]
      : [],
  ]);
  world.log(`before the switchover: ${plan}`);
  const outageMs = random.pick(plan === "read-only" ? [0, 300] : [0, 300, 1_500]);
  const restoresMs = cluster.restoreMsMax * (plan === "node drain" ? 2 : 1);
  const allowOutage = (ms: number) =>
    checker.faultsUntilMs = Math.max(checker.faultsUntilMs, world.nowMs + ms + restoresMs + 1_000);
  if (plan === "read-only") {
    allowOutage(3_000);
    (database.state as FakePostgres).isReadOnly = true;
    await world.sleep(3_000, world.root);
  }
  if (plan === "node drain") {
    allowOutage(1_000);
    cluster.active!.terminate();
    // A lone daemon hands over to nobody if the database is still there.
    if (standby) await world.sleep(random.below(random.pick([10, 100, 1_000])), world.root);
  }
  database.downUntilMs = world.nowMs + outageMs;
  allowOutage(outageMs);
  if (plan === "standby stops") standby?.terminate();
  const { failovers } = cluster;
  // A primary that stops in good order leaves its replica the standby's takeover.
  promote(
    context,
    0,
    random.pick([plan === "node drain" ? database.state.revision : revision, database.state.revision]),
  );
  await untilCounted(
    cluster,
    () => cluster.failovers > failovers,
    "[P-176] No daemon has noticed a switchover.",
  );
  world.check(cluster.wasLastFailoverProven, "[P-176] A switchover has ended the locks.");
}

/** The new primary's address reaches the active daemon long after the others, which must wait for it. */
export async function failOverWithSlowSurvivor(context: Context): Promise<void> {
  const { cluster, application: { checker }, random } = context;
  const { world, database, servers } = cluster;
  if (!isQuiet(context) || world.latencyMsMax > 100) return;
  database.flakyUntilMs = 0;
  const [{ revision }, { term, failovers }, survivor] = [database.state, cluster, cluster.active!];
  await world.sleep(1_500, world.root);
  const areRunning = servers.every(({ process: { isAlive, isTerminating } }) => isAlive && !isTerminating);
  if (!areRunning || cluster.term !== term || term?.process !== survivor.process) return;
  allowLoss(context);
  survivor.host.storeOfflineUntilMs = world.nowMs + random.pick([10_000, 20_000, 50_000]);
  checker.faultsUntilMs = Math.max(checker.faultsUntilMs, survivor.host.storeOfflineUntilMs + 8_000);
  promote(context, 0, revision);
  await world.sleep(survivor.host.storeOfflineUntilMs - world.nowMs, world.root);
  await untilCounted(
    cluster,
    () => cluster.failovers > failovers,
    "[P-176] No daemon has noticed a failover.",
  );
  world.check(cluster.lastFailoverBy === term.process, "[P-176] A survivor that responds was not awaited.");
}

/**
 * Promotes a replica that lacks the last seconds, in which anything may have happened. A daemon that skips
 * the recovery although another one has confirmed something then fails the checker, which allows no loss
 * until there is a recovery.
 */
export async function failOverAsynchronously(context: Context): Promise<void> {
  const { cluster, application: { checker }, random } = context;
  const { world, database, servers } = cluster;
  if (!isQuiet(context)) return;
  database.flakyUntilMs = 0;
  allowLoss(context);
  const [survivor, { term }] = [cluster.active!.process, cluster];
  const lagMs = random.pick([0, 50, 1_500, 2_500, 4_000, cluster.guardMs + 3_000]);
  checker.faultsUntilMs = Math.max(checker.faultsUntilMs, world.nowMs + lagMs + 3_000);
  const revision = await runLostPart(context, lagMs);
  const { failovers, recoveries } = cluster;
  promote(context, world.nowMs + random.pick([0, 0, 3_000]), revision);
  // Only the proof's conditions then keep the survivor from missing what its successor has confirmed.
  const wasReplaced = cluster.term !== term && cluster.term!.process !== survivor;
  const after = wasReplaced && !random.oneIn(3)
    ? "others crash"
    : random.pick(["nothing", "others crash", "all crash", "survivor crashes", "second promotion"]);
  world.log(`after the promotion: ${after}`);
  for (const { process } of servers) {
    if (after === "all crash" || (after === "others crash" && process !== survivor)) process.kill();
  }
  if (after === "survivor crashes") survivor.callsLeft = random.below(random.pick([6, 20]));
  if (after === "second promotion") {
    // This falls into the survivor's takeover, its put-back or its wait for the standbys, or just after them.
    const promoted = database.state.revision;
    for (let left = 100; database.state.revision === promoted && left > 0; left--) {
      await world.sleep(20, world.root);
    }
    await world.sleep(random.below(random.pick([20, 200, 2_000])), world.root);
    const written = promoted + random.below(1 + database.state.revision - promoted);
    promote(context, 0, random.pick([revision, written, database.state.revision]));
  }
  const isNoticed = () => cluster.failovers > failovers || cluster.recoveries > recoveries;
  await untilCounted(cluster, isNoticed, "[I-21] No daemon has noticed that the database has lost commits.");
  const isFalseProof = wasReplaced && after === "others crash" && cluster.recoveries === recoveries &&
    cluster.wasLastFailoverProven;
  world.check(!isFalseProof, "[P-176] A daemon that was replaced in the lost part has found a proof.");
  // The crash must not fall into a later fault that counts on this daemon.
  if (after === "survivor crashes") survivor.kill();
}

/** Lets time pass, in which the active daemon may be replaced. Resolves to the replica's revision. */
async function runLostPart({ cluster, application, random }: Context, lagMs: number): Promise<number> {
  const { world, database, servers } = cluster;
  const active = cluster.active!;
  // Only right clocks keep the tokens rising if an earlier recovery, or a new process's takeover, is lost.
  const areClocksRight = !application.checker.areClocksWrong &&
    servers.every(({ host }) => host.wallOffsetMs === 0);
  const isFirst = (database.state as FakePostgres).timeline === 1;
  const event = random.pick([
    ...["nothing", "freeze", "freeze", "repair"],
    ...areClocksRight || isFirst ? ["new standbys", "new standbys"] : [],
    ...areClocksRight ? ["upgrade"] : [],
  ]);
  world.log(`in the lost part: ${event}`);
  if (event === "new standbys") {
    for (const { process } of servers) if (process !== active.process) process.kill();
    // The head must stop listing the killed ones, or their silence alone would prevent the proof.
    for (const server of servers) if (server !== active) server.downUntilMs = world.nowMs + 2_500;
    await world.sleep(2_300, world.root);
  }
  if (event !== "nothing" && event !== "upgrade") {
    active.process.pause(world.nowMs + lagMs + 200);
    await world.sleep(100, world.root);
  }
  const { revision } = database.state;
  const operator = event === "repair" ? repair(cluster) : undefined;
  await world.sleep(lagMs, world.root);
  operator?.kill();
  return event === "upgrade" ? database.formatOneRevision ?? revision : revision;
}

function repair({ world, database }: Cluster): Process {
  const operator = new Process(new Host(world, "ops"), "ops");
  operator.after(
    0,
    () =>
      repairKv(database.connect(2_000).driver, SYSTEM_CLOCK, { cause: "rollback" })
        .catch((error) => world.log(`repair fails: ${error}`)),
  );
  return operator;
}
