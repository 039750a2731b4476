/**
 * The one rule for acknowledged state that may be missing: keep what is known, pause new grants, raise the
 * token floor, mark doubtful values invalid, and report it. See `docs/internals/design/journal.md#recovery`.
 *
 * Whoever finds the loss writes a row into the journal with {@link requestRecovery}. The next active daemon
 * applies it, so the rule survives a crash at any point.
 *
 * ```text
 *   REQUESTED ──▶ PAUSED ──▶ JOBS-PAUSED ──▶ OVER      [the pause has passed, or an operator has ended it]
 *                    └────────────────────────▲
 * ```
 *
 * - PAUSED: nothing is granted.
 * - JOBS-PAUSED: a session that acquires only the locks of jobs had a longer grace period than all others.
 *   No job starts, and neither a job's lock nor the name of a known job is granted [P-199].
 *
 * Each new active daemon starts the current pause from the beginning.
 *
 * @module
 */
import type { RecoveryCause, RecoveryStatus } from "../../client/protocol/messages.ts";
import type { Ending, SessionId } from "../lock/commands.ts";
import { isKeptSession, keptSessionId } from "../lock/minimum_hold.ts";
import { graceMsOf } from "../lock/request.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Task, Timers } from "../runtime/deadlines.ts";
import type { JournalRecord, SavedLock, SavedSession } from "./journal/records.ts";
import type { Replay } from "./journal/replay.ts";
import { revokedRows } from "./revoked_locks.ts";

/** The pause if the grace periods of the missing sessions are unknown. */
export const UNKNOWN_GRACE_MS = 60_000;
/** The journal keeps only the last recovery. */
const KEY = "last";

const CAUSES: Readonly<Record<RecoveryCause, string>> = {
  power: "a power failure",
  repair: "a repair of the journal",
  restore: "a restore from a backup",
  rollback: "a rollback or move of the store",
  quorum: "a forced etcd quorum",
  failover: "a failover of the database",
};

/** What is known about a loss. */
export interface Loss {
  readonly cause: RecoveryCause;
  /** How long the holder of a missing lock may rely on it, as far as that is known. */
  readonly pauseMs: number;
  /** The same for the lock of a job, if that is longer. */
  readonly jobPauseMs?: number | undefined;
  /** A number above the tokens of the missing state. */
  readonly tokenFloor: number;
}

/** The journal's row. */
export interface SavedRecovery extends Loss {
  readonly state: "requested" | "paused" | "jobs-paused" | "over";
  /** When it was applied, in Unix milliseconds. */
  readonly at: number;
}

/** Returns the pause after a loss of unknown extent, given the sessions that are known. */
export function pauseMsFor(
  sessions: Iterable<Pick<SavedSession, "graceMs" | "isConnectionless" | "validForMs">>,
): number {
  let pauseMs = UNKNOWN_GRACE_MS;
  for (const { graceMs, isConnectionless, validForMs = 0 } of sessions) {
    if (!isConnectionless) pauseMs = Math.max(pauseMs, graceMs, validForMs);
  }
  return pauseMs;
}

/** Returns the pauses after a loss of unknown extent in a journal. */
function pausesFor({ sessions, maps }: Replay, pauseMsMin: number): Pick<Loss, "pauseMs" | "jobPauseMs"> {
  const all = [...sessions.values()];
  // Only a job's record keeps its name paused, and a job has none before its first run has started.
  const isKnownJob = (name: string) => maps.get("jobs")?.has(name) === true;
  const others = all.filter(({ saved, requests }) =>
    !saved.isJobsOnly || [...requests.values()].some(({ command }) => !command.names.every(isKnownJob))
  );
  const pauseMs = Math.max(pauseMsMin, pauseMsFor(others.map(({ saved }) => saved)));
  return { pauseMs, jobPauseMs: pauseMsFor(all.map(({ saved }) => saved)) };
}

/** Returns the last recovery in a journal. */
export function lastRecoveryOf({ maps }: Replay): SavedRecovery | undefined {
  return maps.get("recovery")?.get(KEY) as SavedRecovery | undefined;
}

/**
 * Changes `replay` so that the next active daemon applies the rule. Returns the changes, which must be
 * journaled atomically. By default the pause covers the journal's sessions, and is at least `pauseMsMin`.
 */
export function requestRecovery(
  replay: Replay,
  { cause, tokenFloor = 0, pauseMs, pauseMsMin = 0 }: Pick<Loss, "cause"> & Partial<Loss> & {
    readonly pauseMsMin?: number | undefined;
  },
): JournalRecord[] {
  const pauses = pauseMs === undefined ? pausesFor(replay, pauseMsMin) : { pauseMs };
  const records: JournalRecord[] = [];
  for (const lock of replay.requests()) {
    if (cause !== "power") records.push(...disown(lock, tokenFloor), ...revokedRows(lock));
    else if (!wasSynced(lock, pauses.pauseMs)) records.push([lock.id, lock.lock], ...revokedRows(lock));
  }
  records.push({
    map: "recovery",
    key: KEY,
    value: merge(lastRecoveryOf(replay), { cause, ...pauses, tokenFloor }),
  });
  for (const record of records) replay.apply(record);
  return records;
}

/**
 * Whether a power failure cannot have lost a change of this request. The others are dropped, or a client
 * could be told that it still has a lock that has ended. The pause reserves their names instead.
 */
function wasSynced({ session, saved }: SavedLock, pauseMs: number): boolean {
  return graceMsOf(session, saved.ttlMs ?? Infinity, saved.command.atLeastMs) > pauseMs;
}

/**
 * Takes a request from its holder for good, because it may have ended and passed on in the missing part. A
 * lease or minimum hold may outlast the pause, so a kept lock reserves its names (`minimum_hold.ts`). That
 * has another token and no open value, so that nothing confirms what the former holder believes. See
 * `reservations.ts` for how a lease's holder can still release it.
 */
function disown({ id, lock, session, saved }: SavedLock, tokenFloor: number): JournalRecord[] {
  if (isKeptSession(id)) return [];
  const { client, account, graceMs, isConnectionless, sinceMs } = session;
  const { atLeastMs = 0, atLeastFromMs = 0 } = saved.command;
  if (saved.entries[0]!.token === 0 || !(isConnectionless || atLeastMs > 0)) return [[id, lock]];
  const keptId = keptSessionId(id as SessionId, saved.arrival);
  const formerToken = isConnectionless ? Math.min(...saved.entries.map(({ token }) => token)) : undefined;
  const kept = {
    ...saved,
    command: { ...saved.command, owner: undefined, yieldNotice: undefined, formerToken },
    entries: saved.entries.map((entry) => ({
      ...entry,
      token: Math.max(entry.token, tokenFloor),
      valueOpen: false,
    })),
    // A renewal may be missing. The table ends a restored lock one TTL from then at the latest.
    ...isConnectionless
      ? { endsMs: null }
      : { endsMs: saved.sinceMs + atLeastFromMs + atLeastMs, ttlMs: null },
  };
  const keptSession = { client, account, graceMs: isConnectionless ? graceMs : 0, isConnectionless, sinceMs };
  return [[id, lock], [keptId, null, keptSession], [keptId, lock, kept]];
}

/** A second loss never shortens or weakens a recovery that is not over. */
function merge(last: SavedRecovery | undefined, loss: Loss): SavedRecovery {
  const running = last?.state === "over" ? undefined : last;
  const pauseMs = Math.max(loss.pauseMs, running?.state === "jobs-paused" ? 0 : running?.pauseMs ?? 0);
  const jobPauseMs = Math.max(loss.jobPauseMs ?? 0, running?.jobPauseMs ?? 0);
  return {
    state: "requested",
    at: 0,
    cause: running && loss.cause === "power" ? running.cause : loss.cause,
    pauseMs,
    jobPauseMs: jobPauseMs > pauseMs ? jobPauseMs : undefined,
    tokenFloor: Math.max(loss.tokenFloor, last?.tokenFloor ?? 0),
  };
}

/** Describes a recovery to the operator who has caused it, or has to deal with it. */
export function describeLoss({ cause, pauseMs, jobPauseMs, tokenFloor }: Loss): string {
  const tokens = `New fencing tokens exceed ${tokenFloor}.`;
  if (pauseMs === 0) return `Grants need no pause after ${CAUSES[cause]}. ${tokens}`;
  const jobs = jobPauseMs ? `, and jobs for ${seconds(jobPauseMs)}` : "";
  const pause =
    `Locks may be missing after ${CAUSES[cause]}, so grants pause for ${seconds(pauseMs)}${jobs}. ` +
    '"distrilock resume-grants" ends the pause.';
  if (cause === "power") return pause;
  // A lease's key is hashed with a secret of its store, so a new store does not recognise the holder.
  const release = cause === "restore" ? "" : "its holder releases it or ";
  return `${pause} Every holder has lost its lock, but a known lease stays reserved for its TTL unless ` +
    `${release}you break it. A missing lock with a longer TTL, grace period or minimum hold ` +
    "outlasts the pause, so stop its holder. All values are marked invalid, and recent jobs may run again. " +
    `${tokens} If your resources have seen a higher token, ` +
    'run "distrilock repair --tokens-above".';
}

/** Describes the end of the locks that a recovery has taken from their holders. */
export function endingAfter(cause: RecoveryCause): Ending {
  return { outcome: "revoked", why: `after ${CAUSES[cause]}` };
}

function seconds(ms: number): string {
  return `${Math.ceil(ms / 1_000)} s`;
}

/** Options of {@link Recovery}. */
export interface RecoveryOptions {
  /** The journal's "recovery" map. */
  readonly saved: Map<string, SavedRecovery>;
  readonly clock: Clock;
  readonly timers: Timers;
  /** The clients' default grace period, which the holder of a missing lock may have had. */
  readonly defaultGraceMs: number;
  /** Applies the parts of the rule that happen once. */
  readonly apply: (loss: Loss & { readonly isDoubtful: boolean }) => void;
  /** Called when a pause ends. */
  readonly onResume: (now: number) => void;
}

/** The active daemon's side of the rule. */
export class Recovery {
  readonly #options: RecoveryOptions;
  readonly #task: Task = { dueMs: Infinity, heapIndex: -1, run: (now) => this.#onPauseOver(now) };
  #last: SavedRecovery | undefined;
  /** When this daemon began the pause. */
  #sinceMs = 0;
  #report: (status: RecoveryStatus) => void = () => {};

  constructor(options: RecoveryOptions) {
    this.#options = options;
    this.#last = options.saved.get(KEY);
  }

  /** Whether any grant is paused. The locks of jobs are the last to resume. */
  get isPaused(): boolean {
    return this.#last !== undefined && this.#last.state !== "over";
  }

  /** Whether only jobs are still paused. */
  get isOnlyForJobs(): boolean {
    return this.#last?.state === "jobs-paused";
  }

  /** Why no job may start, if jobs have a pause of their own that is not over. */
  get jobPauseText(): string | undefined {
    return this.#last?.jobPauseMs === undefined ? undefined : this.pauseText;
  }

  /** Why grants are paused, if that is the case. The text does not change during a pause. */
  get pauseText(): string | undefined {
    if (!this.isPaused) return undefined;
    const { cause, pauseMs, jobPauseMs = 0 } = this.#last!;
    const reason = `because locks may be missing after ${CAUSES[cause]}`;
    if (this.isOnlyForJobs) return `Grants are paused for jobs for ${seconds(jobPauseMs)}, ${reason}.`;
    return `Grants are paused for ${seconds(pauseMs)}, ${reason}.`;
  }

  /** The last recovery, if there was one. */
  get status(): RecoveryStatus | undefined {
    if (!this.#last) return undefined;
    const { cause, at, tokenFloor, pauseMs, jobPauseMs } = this.#last;
    const leftOf = (ms: number) => Math.max(0, Math.ceil(this.#sinceMs + ms - this.#options.clock.now()));
    return {
      cause,
      at,
      tokenFloor,
      resumesIn: this.isPaused && !this.isOnlyForJobs ? leftOf(pauseMs) : 0,
      ...this.isPaused && jobPauseMs !== undefined && { jobsResumeIn: leftOf(jobPauseMs) },
      message: describeLoss(this.#last),
    };
  }

  /** Continues the journal's recovery, once the table is restored. `report` is called once per recovery. */
  start(report: (status: RecoveryStatus) => void): void {
    this.#report = report;
    if (this.isPaused) this.#pause();
  }

  /** Applies the rule to a running daemon that has no locks. */
  begin(loss: Loss): void {
    this.#last = merge(this.#last, loss);
    this.#pause();
  }

  #pause(): void {
    const { clock, timers } = this.#options;
    this.#sinceMs = clock.now();
    if (this.#last!.state === "requested") this.#apply(this.#last!);
    const { pauseMs, jobPauseMs } = this.#last!;
    timers.set(this.#task, this.#sinceMs + (this.isOnlyForJobs ? jobPauseMs! : pauseMs));
  }

  /** REQUESTED → PAUSED, or OVER if nothing is missing. */
  #apply(requested: SavedRecovery): void {
    const { clock, apply, defaultGraceMs } = this.#options;
    // A power failure loses only locks whose grace period its own pause is known to cover.
    const isDoubtful = requested.cause !== "power" && requested.pauseMs > 0;
    const loss = merge(requested, { ...requested, pauseMs: isDoubtful ? defaultGraceMs : 0 });
    apply({ ...loss, isDoubtful });
    const isMissing = loss.pauseMs > 0 || loss.jobPauseMs !== undefined;
    this.#save({ ...loss, state: isMissing ? "paused" : "over", at: Math.round(clock.wallMs()) });
    this.#report(this.status!);
  }

  #onPauseOver(now: number): void {
    const last = this.#last!;
    if (last.state !== "paused" || last.jobPauseMs === undefined) return this.resume(now);
    this.#options.timers.set(this.#task, this.#sinceMs + last.jobPauseMs);
    this.#save({ ...last, state: "jobs-paused" });
    this.#options.onResume(now);
  }

  /** Ends the pause, including that of jobs, if there is one. */
  resume(now: number): void {
    if (!this.isPaused) return;
    this.#options.timers.set(this.#task, Infinity);
    this.#save({ ...this.#last!, state: "over" });
    this.#options.onResume(now);
  }

  #save(recovery: SavedRecovery): void {
    this.#options.saved.set(KEY, this.#last = recovery);
  }
}
