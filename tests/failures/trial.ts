/**
 * Runs one failure on one deployment, and judges what the holders and the contenders saw.
 *
 * @module
 */
import { deepEqual, equal, ok, rejects } from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import type { ErrorCode, LockError } from "../../client/mod.ts";
import type { LabDeployment, LabServer, Undo } from "../support/deployment/namespaces/lab_deployment.ts";
import { eventually } from "../support/eventually.ts";
import { Contenders } from "./contenders.ts";
import { checkFailover, checkHolds } from "./history.ts";
import type { Store } from "./stores.ts";
import { Applications, type Holder, type Kind, KINDS, LEASE_LEFT_MS, LEASE_TTL_MS } from "./holders.ts";

/** The longest interruption that each kind of holder is promised to survive, with default options. */
export const SURVIVED_MS: Readonly<Record<Kind, number>> = {
  lock: 20_000,
  leader: 8_000,
  lease: LEASE_TTL_MS / 2,
  job: 20_000,
};

/**
 * The earliest and latest time at which a silent holder's lock is freed. The server counts from the last ping
 * or renewal before the fault. A lease's holder knows its own deadline, which is checked like a warning.
 */
const FREED_MS: Readonly<Record<Kind, readonly [number, number]>> = {
  lock: [26_000, 30_000],
  leader: [12_000, 15_000],
  lease: [0, LEASE_LEFT_MS],
  job: [26_000, 30_000],
};
/** An allowance for a busy machine, on top of a promised time. */
const SLACK_MS = 2_000;
/** Faults on hosts take a moment to begin, and no renewal may slip in before them. */
const RENEWAL_DELAY_MS = 1_000;
/** Longer than any pause, including the one after a repair. */
const RESUME_MS_MAX = 120_000;
/** On NFS, a plain name can stay locked in the name of a failed host for one NFS lease. */
const HANDOVER_MS_MAX = 40_000;

/** What a fault can act on. */
export interface Scene {
  readonly deployment: LabDeployment;
  readonly active: LabServer;
  readonly standby: LabServer;
  readonly applications: Applications;
  /** Checks that a new request fails with one of these codes when its wait ends. */
  expectRefusal(codes: readonly ErrorCode[]): Promise<void>;
  /** Whether each contender has been granted a lock since a time of `performance.now()`. */
  hasResumed(sinceMs: number): boolean;
  /** Reports a figure of the trial's own. */
  note(text: string): void;
}

export interface Trial {
  readonly title: string;
  readonly stores: readonly Store[];
  /** The kinds of holder that must keep their locks. The others must be warned before theirs pass on. */
  readonly keeps: readonly Kind[];
  /**
   * What becomes of the holders, if the fault is their own. Their locks must then be freed in time. A dead
   * holder gets no warning, and a frozen one gets it when it thaws.
   */
  readonly holdersAre?: "dead" | "frozen" | "cut off";
  /** The kinds of holder that must lose their locks. */
  readonly loses?: readonly Kind[];
  /** The bounds of the pause. The lower one shows that the fault has had its effect. */
  readonly pauseMs?: { readonly min?: number; readonly max?: number };
  /** How many times a server must become active. */
  readonly takeovers?: number;
  /** Whether the fault is a failover of the database, which the history must then name. */
  readonly isFailover?: boolean;
  /** Whether requests may fail, although they could wait and no lock is lost. */
  readonly mayRefuse?: boolean;
  /** How soon after the fault has ended grants must resume. */
  readonly resumesWithinMs?: number;
  /** Whether the row's figures leave this trial out. */
  readonly isUntimed?: boolean;
  /** Whether the trial needs all CPUs, and a deployment of its own. */
  readonly runsAlone?: boolean;
  /** The stores on which `--quick` runs this trial. */
  readonly quickStores?: readonly Store[];
  /** Runs before the holders start. */
  prepare?(deployment: LabDeployment, note: Scene["note"]): Promise<Undo | void>;
  /** Causes the fault, and resolves when it has ended. */
  inject(scene: Scene): Promise<void>;
}

export interface Result {
  /** The longest time for which one of the contenders got no grant. */
  readonly pauseMs: number;
  /** The time from the end of the fault until each contender had a grant. */
  readonly resumeMs: number;
  /** The kinds of which some holder lost its lock. */
  readonly lost: readonly Kind[];
  readonly notes: readonly string[];
}

/** Returns the kinds of holder that are promised to survive an interruption. */
export function survivorsOf(outageMs: number): Kind[] {
  return KINDS.filter((kind) => SURVIVED_MS[kind] >= outageMs);
}

let trialCount = 0;

/** Rejects if a promise was broken. The deployment is then in an unknown state. */
export async function runTrial(trial: Trial, deployment: LabDeployment): Promise<Result> {
  const prefix = `trial${++trialCount}`;
  await using resources = new AsyncDisposableStack();
  await deployment.untilReady();
  const notes: string[] = [];
  const note = (text: string) => void notes.push(text);
  const undo = await trial.prepare?.(deployment, note);
  if (undo) resources.defer(async () => void await undo());
  const active = await deployment.prepareActive();
  const applications = resources.use(new Applications(deployment.lab.host("app1").space));
  await startHolders(applications, deployment, prefix);
  const contenders = resources.use(new Contenders(deployment, prefix));
  for (const holder of applications.holders) contenders.waitFor(holder);
  await eventually("the contenders run", () => contenders.resumedAfterMs(0), RESUME_MS_MAX);
  const termsBefore = await countTerms(deployment);
  await applications.ageLeases();

  const startMs = performance.now();
  const faultMs = Date.now() + RENEWAL_DELAY_MS;
  const fault = trial.inject({
    deployment,
    active,
    standby: deployment.servers.find((server) => server !== active)!,
    applications,
    expectRefusal: (codes) => expectRefusal(contenders, prefix, codes),
    hasResumed: (sinceMs) => contenders.resumedAfterMs(sinceMs) !== undefined,
    note,
  });
  await Promise.all([fault, sleep(RENEWAL_DELAY_MS).then(() => applications.startRenewing())]);
  const endMs = performance.now();

  if (trial.holdersAre) await expectFreed(trial, applications.holders, contenders, startMs);
  const resumeMs = await eventually(
    "grants resume",
    () => contenders.resumedAfterMs(endMs),
    RESUME_MS_MAX,
    50,
  );
  await deployment.untilReady();
  // A holder that has not reconnected yet could still lose its lock.
  await sleep(SLACK_MS);
  const pauseMs = contenders.longestPauseMs(startMs);
  const lost = await judge(trial, applications.holders, contenders);
  if (deployment.store === "postgres") {
    const passedOn = [...contenders.takeovers.keys()];
    const isKept = ({ kind }: Holder) => trial.keeps.includes(kind);
    const seen = { kept: passedOn.filter(isKept), lost: passedOn.filter((holder) => !isKept(holder)) };
    await checkHolds(contenders.rival, { ...seen, faultMs });
    if (trial.isFailover) await checkFailover(contenders.rival, faultMs);
  }
  deepEqual(await contenders.stop(), [], "the contenders' turns");
  const result = { pauseMs, resumeMs, lost, notes };
  checkRequests(trial, result, contenders.errors);
  if (trial.takeovers !== undefined) {
    const takeovers = await countTerms(deployment) - termsBefore;
    equal(takeovers, trial.takeovers, `there were ${takeovers} takeovers instead of ${trial.takeovers}`);
  }
  return result;
}

async function countTerms({ servers }: LabDeployment): Promise<number> {
  const logs = await Promise.all(servers.map((server) => server.log()));
  return logs.join().match(/"cluster\.active"/g)?.length ?? 0;
}

/** Checks what the table says about new requests. */
function checkRequests(trial: Trial, { pauseMs, resumeMs }: Result, errors: readonly LockError[]): void {
  const { min = 0, max = Infinity } = trial.pauseMs ?? {};
  ok(
    pauseMs >= min && pauseMs <= max,
    `grants paused for ${Math.round(pauseMs)} ms, not ${min} to ${max} ms`,
  );
  ok(resumeMs <= (trial.resumesWithinMs ?? Infinity), `grants resumed after ${Math.round(resumeMs)} ms`);
  if (trial.keeps.includes("lock") && !trial.mayRefuse) {
    ok(
      errors.length === 0,
      `a request has failed instead of waiting: ${errors[0]?.code}: ${errors[0]?.message}`,
    );
  }
}

/** Starts every client with the servers' addresses and, if there is a balancer, again with its address. */
async function startHolders(
  applications: Applications,
  { lab, servers, balancer }: LabDeployment,
  prefix: string,
): Promise<void> {
  const routes = { direct: servers.map(({ url }) => url).join(), balanced: balancer?.url };
  for (const [route, urls] of Object.entries(routes)) {
    if (urls === undefined) continue;
    const config = `${lab.secrets}/clients/app1.json`;
    await applications.start(`${prefix}.${route}`, {
      DISTRILOCK_CLIENT_CONFIG: config,
      DISTRILOCK_SERVER: urls,
    });
  }
}

async function expectRefusal(
  { rival }: Contenders,
  prefix: string,
  codes: readonly ErrorCode[],
): Promise<void> {
  const waitMs = 1_000;
  const sentMs = performance.now();
  await rejects(rival.acquire(`${prefix}/refused`, { wait: waitMs }), (error: LockError) => {
    ok(codes.includes(error.code), `${error.code}: ${error.message}`);
    return true;
  });
  const elapsedMs = Math.round(performance.now() - sentMs);
  ok(elapsedMs < waitMs + 1_000 + SLACK_MS, `a wait of ${waitMs} ms ended after ${elapsedMs} ms`);
}

/** Checks that the locks of silent holders have passed on neither too early nor too late. */
async function expectFreed(
  { holdersAre }: Trial,
  holders: readonly Holder[],
  { takeovers }: Contenders,
  silentSinceMs: number,
): Promise<void> {
  const silentMs = performance.now() - silentSinceMs;
  for (const holder of holders) {
    const { kind, name } = holder;
    const [earliestMs, latestMs] = FREED_MS[kind];
    if (!takeovers.has(holder) && silentMs < latestMs + SLACK_MS) continue;
    const heldMs = Math.round((takeovers.get(holder)?.atMs ?? Infinity) - silentSinceMs);
    ok(
      heldMs > earliestMs && heldMs < latestMs + SLACK_MS,
      `${name} was freed after ${heldMs} ms`,
    );
    if (holdersAre === "frozen") await eventually(`${name} is warned`, () => holder.isWarned, SLACK_MS);
  }
}

/** Has each holder that still has its lock release it. Returns the kinds that lost their locks. */
async function judge(trial: Trial, holders: readonly Holder[], { takeovers }: Contenders): Promise<Kind[]> {
  const isRunning = trial.holdersAre !== "dead" && trial.holdersAre !== "frozen";
  const canBeWarned = ({ kind }: Holder) => isRunning || kind === "lease";
  const lost = holders.filter((holder) => holder.isWarned || takeovers.has(holder));
  for (const [holder, { wasWarned, unixMs }] of takeovers) {
    if (wasWarned || !canBeWarned(holder)) continue;
    const lateMs = (holder.warnedAtMs ?? Infinity) - unixMs;
    ok(lateMs < 0, `${holder.name} passed on ${lateMs} ms before the holder was warned`);
  }
  const promised = lost.filter(({ kind }) => trial.keeps.includes(kind));
  expectNone(promised, "should have been kept, but was lost");
  const survivors = holders.filter((holder) => trial.loses?.includes(holder.kind) && !lost.includes(holder));
  expectNone(survivors, "should have been lost");

  // Only a confirmed release shows that the server has kept a lock too.
  const kept = holders.filter(({ kind }) => trial.keeps.includes(kind));
  await Promise.all(kept.map(async (holder) => {
    await holder.finish();
    await eventually(`${holder.name} passes on`, () => takeovers.has(holder), HANDOVER_MS_MAX, 50);
  }));
  for (const [{ name, token }, takeover] of takeovers) {
    ok(takeover.token > token, `the token of ${name} went from ${token} to ${takeover.token}`);
  }
  return KINDS.filter((kind) => lost.some((holder) => holder.kind === kind));
}

function expectNone(holders: readonly Holder[], violation: string): void {
  ok(holders.length === 0, holders.map(({ name }) => `${name} ${violation}`).join("\n"));
}
