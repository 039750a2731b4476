/**
 * `distrilock lock` and `lead`: run a command while holding a lock. `once` builds on this.
 *
 * ```text
 * WAITING → RUNNING  lock granted; signals are now forwarded to the command
 * WAITING → exit     request rejected, or cancelled by a signal
 * RUNNING → LOST     lock lost or about to expire; the command is terminated unless --on-lost is ignore
 * RUNNING → exit     the command exited and the lock is released
 * LOST    → exit     the command's whole process tree has exited
 * ```
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { isatty } from "node:tty";
import { onAbort } from "../typescript/abort.ts";
import type { ConnectedClient } from "../typescript/client.ts";
import { RUNTIME_CLOCK } from "../typescript/clock.ts";
import { isSettledFirst } from "../typescript/connection.ts";
import { isDisconnect, LockBusyError, LockError, LockLostError } from "../typescript/errors.ts";
import { formatAddress, PERMANENT_CODES } from "../typescript/failover.ts";
import { withoutMargin } from "../typescript/expiry_timer.ts";
import type { Lock, LockField, LockParams } from "../typescript/lock.ts";
import { giveUp, markFailed, releaseQuietly } from "../typescript/session_lock.ts";
import { PRIORITY_MAX } from "../protocol/limits.ts";
import { textFault } from "../protocol/text.ts";
import type { StatusStream } from "../typescript/watch.ts";
import {
  Child,
  type ChildOptions,
  readRawInvocation,
  WAIT_NOTICE_MS,
  watchSignals,
  withExactBytes,
} from "./child.ts";
import { EXIT_CODE_BY_ERROR, EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import {
  fitTimes,
  fitToGuarantee,
  type LockPlan,
  type LockTimes,
  readLeadPlan,
  readLockPlan,
} from "./lock_options.ts";
import { checkNesting, describeEnclosing, findShared, withEnclosing } from "./nesting.ts";
import { durationText } from "../protocol/duration.ts";
import { describe, holderText, isLimited, printMessage, quoteNames } from "./output.ts";
import {
  type ClientOptions,
  LOCK_CONNECT_TIMEOUT_MS,
  readServers,
  type Servers,
  withClientOf,
  withCloseTimeout,
} from "./session.ts";
import { exitCodeOfSignal, prepareSpawn, prepareSpawnEarly } from "./spawn.ts";
import { startWatchdog, Supervisor } from "./supervisor.ts";

/** Default connect timeout of `once`. It is long because nobody is there to retry a scheduled job. */
const ONCE_CONNECT_TIMEOUT_MS = 3_600_000;
/** Retry interval while the store is unavailable. */
const STORE_RETRY_MS = 2_000;
/** A daemon whose store is unavailable rejects new requests within this time. */
const REFUSAL_MS_MAX = 10_000;

/** Runs a command while holding a lock. */
export async function lock(args: ParsedArgs): Promise<number> {
  const plan = readLockPlan(args);
  const command = withExactBytes(plan.command, readRawInvocation());
  const servers = readServers(args);
  prepareSpawnEarly();
  return await withSignals(
    plan,
    (signals) =>
      withClientOf(servers, connectOptions(plan, signals), async (client) => {
        const isReentrant = args.has("reentrant");
        const shared = await findShared(client, plan, isReentrant);
        if (!shared) await checkNesting(client, plan, 'Use "distrilock lock --reentrant" to share the lock.');
        signals.waiting.throwIfAborted();
        const acquire = (plan: LockPlan) =>
          acquireWith(client, plan, { servers, signal: signals.waiting }, (params) => {
            return requestLock(client, plan.names, params, signals.waiting);
          });
        const runShared = async () => {
          await prepareSpawn();
          signals.waiting.throwIfAborted();
          // The enclosing command supervises its whole process tree, which includes this child.
          const markerName = markerNameOf(client.session);
          const environment = { ...servers.environment, ...shared, [markerName]: "1" };
          const child = new Child(command, {
            environment,
            marker: `${markerName}=1`,
            ignored: signals.ignored,
          });
          signals.forwardTo(child);
          return await child.exited;
        };
        if (shared && isReentrant) return await runShared();
        // A command in the background can outlive the enclosing lock. It therefore gets a compatible lock of
        // its own, ahead of the requests that wait for the enclosing one, and shares only if that fails.
        const lock = shared
          ? await acquire({ ...plan, wait: 0, priority: PRIORITY_MAX }).catch(ignoreBusy)
          : await acquire(plan);
        if (!lock) return await runShared();
        const run = { client, lock, plan, command, servers, signals, endsSession: true };
        return await runHolding(run) ?? EXIT_CODES.unreachable;
      }),
  );
}

function ignoreBusy(error: unknown): undefined {
  if (!(error instanceof LockBusyError)) throw error;
}

/** Runs a command whenever this host is the leader. */
export async function lead(args: ParsedArgs): Promise<number> {
  const value = args.text("value");
  const fault = value === undefined ? undefined : textFault(value);
  if (fault !== undefined) throw new UsageError(`Invalid --value: ${fault}.`);
  const { plan, failover } = readLeadPlan(args);
  const command = withExactBytes(plan.command, readRawInvocation());
  const servers = readServers(args);
  const { names: [name = ""], labels, priority } = plan;
  const ending = new AbortController();
  let exitCode: number = EXIT_CODES.ok;
  prepareSpawnEarly();
  return await withSignals(plan, async (signals) => {
    await withClientOf(servers, connectOptions(plan, signals), async (client) => {
      await checkNesting(client, plan);
      signals.waiting.throwIfAborted();
      const noticeTimer = setTimeout(() => void reportHolder(client, [name]), WAIT_NOTICE_MS);
      let isLeading = false;
      const resignIfSignalled = () => {
        // Do not resign while leading: subprocesses may still need the lock after the command has exited.
        if (isLeading || !signals.waiting.aborted) return;
        ending.abort();
        // Closing the client withdraws the request without waiting for a cancel response.
        void client.close();
      };
      onAbort(signals.waiting, resignIfSignalled);
      void reportConnectErrors(client.status());
      const options = { value, labels, priority, failover, signal: ending.signal };
      await client.lead(name, options, async ({ lock }) => {
        clearTimeout(noticeTimer);
        isLeading = true;
        const code = await runHolding({ client, lock, plan, command, servers, signals }).finally(() => {
          isLeading = false;
          resignIfSignalled();
        });
        exitCode = code ?? EXIT_CODES.unreachable;
        if (code === undefined || signals.requestedExit(code) || NOT_RUN.has(code)) return ending.abort();
        // Omit code 76, which may mean that the supervisor has terminated the command.
        const how = code === EXIT_CODES.lost ? "exited" : `exited with ${code}`;
        printMessage(`The command ${how}. It will restart when this host is re-elected.`);
      }).finally(() => clearTimeout(noticeTimer));
    });
    signals.waiting.throwIfAborted();
    return exitCode;
  });
}

/**
 * Reports a persistent connection error, such as a revoked access key, once per outage. Otherwise a standby
 * that can never take over would retry silently.
 */
async function reportConnectErrors(status: StatusStream): Promise<void> {
  let isReported = false;
  for await (const event of status) {
    if (event.type === "connected") isReported = false;
    if (event.type !== "retrying" || isReported || !PERMANENT_CODES.has(event.error.code)) continue;
    isReported = true;
    printMessage(`${event.error.message} Still trying.`);
  }
}

/**
 * Runs `work` with signal handling, and maps a lock error or an interrupted wait to an exit code. The
 * handlers stay until the process exits, so that a late signal cannot replace that exit code.
 */
export async function withSignals(
  plan: LockPlan,
  work: (signals: CommandSignals) => Promise<number>,
): Promise<number> {
  const signals = new CommandSignals();
  try {
    return await work(signals);
  } catch (error) {
    if (error instanceof SignalDuringWait) return exitCodeOfSignal(error.signal);
    if (!(error instanceof LockError)) throw error;
    return reportNotAcquired(error, plan);
  }
}

/** Exit codes meaning that the command cannot be started, so `lead` should not retry it. */
const NOT_RUN: ReadonlySet<number> = new Set([EXIT_CODES.notExecutable, EXIT_CODES.notFound]);

/** Returns the client options of a command that runs a child under a lock. */
export function connectOptions(
  { givenTimes, everyMs, isQuiet }: LockPlan,
  { waiting }: CommandSignals,
): ClientOptions {
  const connectTimeout = defaultConnectTimeout(everyMs);
  // `once` is expected to wait out a daemon outage. Stay quiet, because cron mails any output.
  isQuiet ||= everyMs !== undefined;
  const defaultGrace = givenTimes.graceMs === undefined;
  // Leave out the usual default, because the server's may be shorter.
  const grace = fitTimes(givenTimes, 0).graceMs;
  return { grace, defaultGrace, reconnect: true, signal: waiting, connectTimeout, isQuiet };
}

const EXIT_SIGNALS: readonly NodeJS.Signals[] = ["SIGINT", "SIGTERM", "SIGQUIT", "SIGBREAK"];

/** Forwards signals to the running command. If no command is running, a signal aborts `waiting`. */
class CommandSignals {
  readonly #waiting = new AbortController();
  readonly #received = new Set<NodeJS.Signals>();
  #child: Child | undefined;
  /** Aborts when a signal arrives while no command is running. */
  readonly waiting = this.#waiting.signal;
  /** Signals that the command should inherit as ignored. */
  readonly ignored = watchSignals((signal) => this.#receive(signal));
  /** The first termination signal that arrived while a command was running. */
  interruption: NodeJS.Signals | undefined;

  /** Forwards signals to `child` until it exits. */
  forwardTo(child: Child): void {
    this.#child = child;
    void child.exited.then(() => this.#child = undefined);
  }

  /**
   * Whether a signal requested termination. SIGHUP counts only if the command's exit `code` shows that it
   * died of the signal, because many programs reload on SIGHUP.
   */
  requestedExit(code: number): boolean {
    return EXIT_SIGNALS.some((signal) => this.#received.has(signal)) ||
      (this.#received.has("SIGHUP") && code === exitCodeOfSignal("SIGHUP"));
  }

  #receive(signal: NodeJS.Signals): void {
    this.#received.add(signal);
    if (this.#child && (EXIT_SIGNALS.includes(signal) || signal === "SIGHUP")) this.interruption ??= signal;
    if (this.#child === undefined) this.#waiting.abort(new SignalDuringWait(signal));
    else void this.#child.forward(signal);
  }
}

/** A granted lock and the command to run under it. */
export interface HeldRun {
  readonly client: ConnectedClient;
  readonly lock: Lock;
  readonly plan: LockPlan;
  readonly command: LockPlan["command"];
  readonly servers: Servers;
  readonly signals: CommandSignals;
  /** Whether to end the session after the release, which the server may answer before its commit. */
  readonly endsSession?: boolean;
  readonly recorder?: RunRecorder;
}

/** What `once` adds to a run. */
export interface RunRecorder {
  readonly environment: ChildOptions["environment"];
  readonly stderrPath: string | undefined;
  /** Records the outcome, before the lock is released. */
  record(end: CommandEnd): Promise<void>;
}

export interface CommandEnd {
  readonly code: number;
  /** The signal that has terminated the command, unless the CLI has. */
  readonly signal?: NodeJS.Signals | undefined;
  /** Why the CLI has terminated the command. */
  readonly termination?: "max-hold" | "lost";
}

/**
 * Runs the command and releases the lock. Resolves to the exit code, or to undefined if the lock's validity
 * is too short to run the command safely.
 */
export async function runHolding(run: HeldRun): Promise<number | undefined> {
  const { client, lock, plan, command, servers, signals, recorder } = run;
  await prepareSpawn();
  // A signal may have arrived between the grant and this point.
  signals.waiting.throwIfAborted();
  // Use the full validity period. `lock.remaining()` also shrinks when this process is paused.
  const { ttlMs = Infinity, maxHoldMs = Infinity } = plan.times;
  const lifeMs = Math.min(client.sessionOf(lock)?.guaranteedMs ?? Infinity, ttlMs, maxHoldMs);
  const guaranteedMs = withoutMargin(lifeMs);
  const times = fittedTimes(run, guaranteedMs);
  if (plan.onLost !== "ignore" && !isValidLongEnough(run, times, guaranteedMs)) {
    await releaseQuietly(lock);
    return undefined;
  }
  const markerName = markerNameOf(lock.session);
  const marker = `${markerName}=1`;
  const environment = {
    ...servers.environment,
    ...withEnclosing(environmentOf(lock), lock, plan),
    ...recorder?.environment,
    [markerName]: "1",
  };
  const start = () => {
    const child = new Child(command, {
      environment,
      marker,
      ignored: signals.ignored,
      stderrPath: recorder?.stderrPath,
    });
    signals.forwardTo(child);
    const check = setTimeout(() => warnOfOtherStores(run), CHECKED_AFTER_MS);
    void child.exited.then(() => clearTimeout(check));
    return child;
  };
  return plan.onLost === "ignore"
    ? await runUnsupervised(run, start())
    : await runSupervised(run, { times, marker, start });
}

/** The name includes the session, so nested `lock` commands do not overwrite each other's markers. */
function markerNameOf(session: string): string {
  return `DISTRILOCK_IN_${Buffer.from(session).toString("hex")}`;
}

/** How long the command runs before the CLI checks that all `--server` addresses share a store. */
const CHECKED_AFTER_MS = 1_000;
/** Connect timeout per daemon for the shared-store check. */
const CHECK_MS = 10_000;

/**
 * Warns about each `--server` address that uses a different store and could therefore grant the same lock
 * again. Runs in the background.
 */
function warnOfOtherStores({ lock, servers }: HeldRun): void {
  const { addresses } = servers;
  if (addresses.length === 1) return;
  // The client does not expose which daemon granted the lock, so query all of them.
  for (const address of addresses) {
    const server = { ...servers, addresses: [address], connectTimeoutMs: CHECK_MS };
    withClientOf(server, { reconnect: false }, async (client) => {
      // Verify afterwards, to rule out that the lock was released before the query.
      if (await isKnownAt(client, lock.name, lock.session) || !await lock.verify()) return;
      printMessage(
        `${formatAddress(address)} cannot see this lock and could grant it to another client. ` +
          "All servers in --server must share a store.",
      );
      // The check is best effort: ignore daemons that are unreachable or deny the query.
    }).catch(() => {});
  }
}

/**
 * Whether a daemon sees the lock held by `session`. Rejects if the query fails. Compares sessions because
 * independent stores can issue the same token.
 */
async function isKnownAt(client: ConnectedClient, name: string, session: string): Promise<boolean> {
  const { held, heldCount, external } = await client.who(name);
  return external !== null || heldCount > held.length || held.some((party) => party.session === session);
}

/** A signal arrived before the lock was granted. */
class SignalDuringWait extends Error {
  constructor(readonly signal: NodeJS.Signals) {
    super(`Interrupted by ${signal} while waiting for the lock.`);
  }
}

/** Returns the default timeout for reaching a daemon and its store, in milliseconds. */
function defaultConnectTimeout(everyMs: number | undefined): number {
  return everyMs === undefined ? LOCK_CONNECT_TIMEOUT_MS : Math.min(everyMs, ONCE_CONNECT_TIMEOUT_MS);
}

/** Repeats `request` for the plan's lock while the store is unavailable, until `signal` aborts. */
export async function acquireWith<T>(
  client: ConnectedClient,
  plan: LockPlan,
  { servers, signal }: {
    readonly servers: Servers;
    readonly signal: AbortSignal;
  },
  request: (params: LockParams) => Promise<T>,
): Promise<T> {
  const { wait: waitMs = Infinity, everyMs } = plan;
  const connectTimeoutMs = servers.connectTimeoutMs ?? defaultConnectTimeout(everyMs);
  // `once` routinely waits while another host runs the job. Stay quiet, because cron mails any output.
  const isQuiet = plan.isQuiet || (everyMs !== undefined && !isatty(2));
  let transientError: LockError | undefined;
  let outageStartMs = RUNTIME_CLOCK.now();
  const reportWait = () =>
    transientError?.code === "STORE_UNAVAILABLE"
      ? printMessage(`${transientError.message} Still trying.`)
      : void reportHolder(client, plan.names);
  const noticeTimer = isQuiet ? undefined : setTimeout(reportWait, WAIT_NOTICE_MS);
  try {
    const requestedMs = RUNTIME_CLOCK.now();
    for (;;) {
      const nowMs = RUNTIME_CLOCK.now();
      const requestSession = client.session;
      const wait = waitMs === Infinity ? undefined : Math.max(0, Math.round(requestedMs + waitMs - nowMs));
      try {
        return await request(lockParamsOf({ ...plan, wait }));
      } catch (error) {
        if (!(error instanceof LockError)) throw error;
        throwIfBlockedByItself(error, transientError, { current: client.session, requested: requestSession });
        // Retry a grant that expired in transit only once, since `--ttl` may be shorter than the round trip.
        const wasLate = hasExpired(error) && !(transientError instanceof LockLostError);
        const refusedMs = RUNTIME_CLOCK.now();
        // Time spent in the queue does not count towards the outage timeout.
        if (waitMs > 0 && (!transientError || refusedMs - nowMs > REFUSAL_MS_MAX)) outageStartMs = refusedMs;
        // `--no-wait` still waits for the store to recover, because the lock may be free.
        const untilMs = Math.min(outageStartMs + connectTimeoutMs, requestedMs + (waitMs || Infinity));
        const mayRetry = wasLate || (isTransient(error, waitMs) && refusedMs < untilMs);
        if (!mayRetry) throw error;
        transientError = error;
      }
      await isSettledFirst(new Promise((resolve) => setTimeout(resolve, STORE_RETRY_MS)), signal);
      signal.throwIfAborted();
    }
  } finally {
    clearTimeout(noticeTimer);
  }
}

/** Throws a better error than "busy" if the blocker is an earlier request of this command. */
function throwIfBlockedByItself(
  error: LockError,
  earlierError: LockError | undefined,
  sessions: { readonly current: string; readonly requested: string },
): void {
  const blockers = error.blockedBy.map(({ session }) => session);
  // An earlier request that was granted late and kept for `--at-least` is not contention.
  if (earlierError && blockers.includes(sessions.current)) throw earlierError;
  if (sessions.requested !== sessions.current && blockers.includes(sessions.requested)) {
    const message =
      `${error.message} The blocker is this command's previous session, which closed during the request.`;
    throw new LockError({ code: "SESSION_GONE", message });
  }
}

function hasExpired(error: LockError): boolean {
  return error instanceof LockLostError && error.reason === "expired";
}

/** The client itself retries at another server, unless the request does not wait. */
function isTransient({ code }: LockError, waitMs: number): boolean {
  return code === "STORE_UNAVAILABLE" || (waitMs === 0 && ["UNREACHABLE", "DRAINING"].includes(code));
}

/** Returns the plan's request. An option of the protocol that is missing here is a type error. */
function lockParamsOf(plan: LockPlan): Required<Pick<LockParams, Exclude<LockField, "kind">>> {
  const { mode, tree, any, slots, take, wait, reason, labels, priority, supersede } = plan;
  const { ttlMs: ttl, maxHoldMs: maxHold, atLeastMs: atLeast } = plan.times;
  const choice = { mode, tree, any, slots, take };
  return { ...choice, wait, priority, supersede, owner: "command", reason, labels, ttl, maxHold, atLeast };
}

/**
 * Sends one acquire request. If `signal` aborts, throws without sending a cancel: the caller closes the
 * client, which withdraws the request.
 */
export async function requestLock(
  client: ConnectedClient,
  names: readonly string[],
  params: LockParams,
  signal: AbortSignal,
): Promise<Lock> {
  const acquired = client.acquire(names, { ...params, enclosing: describeEnclosing() });
  // After a signal, nothing awaits this promise, and it rejects when the client closes.
  acquired.catch(() => {});
  await isSettledFirst(acquired, signal);
  signal.throwIfAborted();
  return await acquired;
}

async function reportHolder(client: ConnectedClient, names: readonly string[]): Promise<void> {
  try {
    const reports = await Promise.all(names.map((name) => client.who(name)));
    // After an outage, the response can arrive when the lock has already been granted.
    if (reports.some(({ held }) => held.some(({ session }) => session === client.session))) return;
    const held = reports.find(({ heldCount, external, paths }) =>
      heldCount > 0 || external !== null || paths
    );
    const queued = reports.find(({ waiting: [first] }) => first && first.session !== client.session);
    const report = reports.find(isLimited) ?? held ?? queued;
    const what = report === undefined
      ? quoteNames(names)
      : `"${report.name}", ${holderText(report, client.now())}`;
    printMessage(`Waiting for ${what}.`);
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    // The lookup can fail (no read permission, or an outage) without affecting the pending acquire.
    const isStoreUnavailable = error.code === "STORE_UNAVAILABLE";
    printMessage(isStoreUnavailable ? `${error.message} Still trying.` : `Waiting for ${quoteNames(names)}.`);
  }
}

/** Reports why the lock was not acquired, and returns the exit code. */
function reportNotAcquired(error: LockError, { notAcquiredCode, isQuiet }: LockPlan): number {
  const known = EXIT_CODE_BY_ERROR[error.code];
  const isRefused = known === EXIT_CODES.notAcquired;
  const code = isRefused ? notAcquiredCode : known;
  // A skipped run (`-E 0`) is a success. Print nothing, or cron would send mail from every host.
  const isExpected = (code === EXIT_CODES.ok && !isatty(2)) || (isQuiet && isRefused);
  // A deadlock is a mistake in the script, whose command would otherwise silently never run.
  if (!isExpected || error.code === "DEADLOCK") printMessage(describe(error));
  return code;
}

/** Fits the plan's timing to the lock's validity, and warns if that shortens the cleanup time. */
function fittedTimes({ client, lock, plan }: HeldRun, guaranteedMs: number): LockTimes {
  const planned = fitTimes(plan.givenTimes, client.sessionOf(lock)?.hello.grace);
  const times = fitToGuarantee(planned, { guarantee: lock.guarantee, guaranteedMs });
  if (times.killAfterMs < planned.killAfterMs && plan.onLost !== "ignore") {
    const cleanupTime = durationText(times.killAfterMs);
    printMessage(`With --grace 0, the command has only ${cleanupTime} to exit if the connection is lost.`);
  }
  return times;
}

/** Whether the lock stays valid long enough to terminate the command. Servers may shorten a grace period. */
function isValidLongEnough(
  { client, lock }: HeldRun,
  { graceMs, killAfterMs, leadMs }: LockTimes,
  guaranteedMs: number,
): boolean {
  if (client.grace === 0 && graceMs > 0) {
    printMessage(
      "The server allows no grace period. After a disconnect, the lock may be released before the command has exited.",
    );
  }
  if (guaranteedMs > leadMs) return true;
  const names = quoteNames(lock.names);
  const validity = durationText(Math.floor(guaranteedMs));
  printMessage(
    `The server guarantees lock ${names} for only ${validity}, too short to stop the command. ` +
      `Set --kill-after below ${durationText(killAfterMs)}, or raise the server's --grace-max.`,
  );
  return false;
}

/** Describes the lock in environment variables. `undefined` clears a value set by an enclosing lock. */
function environmentOf(lock: Lock): Record<string, string | undefined> {
  return {
    DISTRILOCK_NAME: lock.names.join("\t"),
    DISTRILOCK_TOKEN: lock.names.map((name) => lock.tokens.get(name)).join(" "),
    DISTRILOCK_MODE: lock.mode,
    DISTRILOCK_SESSION: lock.session,
    // The slot of an enclosing semaphore is still the command's to use.
    ...lock.slot !== undefined && { DISTRILOCK_SLOT: [...lock.slots.keys()].join(" ") },
    DISTRILOCK_EXPIRES: lock.expires?.toString(),
  };
}

/**
 * How long to retry a release, unless a signal interrupts. It is longer than in the libraries, and covers a
 * failover, because nothing can release the lock once this process has exited.
 */
export const RELEASE_MS = 5_000;
/** A healthy daemon responds within this time. */
const RESPONSE_MS = 1_000;

/** Implements `--on-lost ignore`: reports a lost lock but lets the command finish. */
async function runUnsupervised(run: HeldRun, child: Child): Promise<number> {
  const { lock } = run;
  const reportLoss = () => printMessage((lock.signal.reason as Error).message);
  if (lock.signal.aborted) reportLoss();
  const unlisten = onAbort(lock.signal, reportLoss);
  const code = await child.exited;
  unlisten();
  if (lock.held) await release(run, { code, signal: child.fatalSignal });
  return code;
}

/**
 * Runs the command under a supervisor that terminates it before another client can acquire the lock. `marker`
 * is the environment variable that identifies the command's process tree.
 */
async function runSupervised(
  run: HeldRun,
  { times, marker, start }: {
    readonly times: LockTimes;
    readonly marker: string;
    readonly start: () => Child;
  },
): Promise<number> {
  const { client, lock, signals } = run;
  const watchdog = startWatchdog({ marker, killAfterMs: times.killAfterMs });
  const status = client.status();
  try {
    // Arm the watchdog first, because the CLI could be suspended right after starting the command.
    const leftMs = lock.remaining() - times.leadMs;
    if (leftMs !== Infinity) await watchdog.arm(leftMs);
    signals.waiting.throwIfAborted();
    // The CLI may also have been suspended since the grant.
    if (lock.remaining() <= times.leadMs) {
      printMessage(`The lock may have expired, so "${run.plan.command[0]}" was not started.`);
      await Promise.all([watchdog.stop(), withCloseTimeout(releaseQuietly(lock))]);
      return EXIT_CODES.lost;
    }
    const child = start();
    watchdog.watch(child);
    const supervisor = new Supervisor({
      lock,
      child,
      watchdog,
      clock: RUNTIME_CLOCK,
      report: printMessage,
      ...times,
    });
    void followConnection(status, lock, supervisor);
    const code = await child.exited;
    // This process may have been suspended, and the watchdog may have ended the command.
    supervisor.check();
    supervisor.stop();
    if (!supervisor.hasTerminated && !watchdog.hasActed) {
      // Stop the watchdog now, so that it does not kill background processes during a slow release.
      const [isReleased] = await Promise.all([
        release(run, { code, signal: child.fatalSignal }),
        watchdog.stop(),
      ]);
      return isReleased ? code : EXIT_CODES.lost;
    }
    if (supervisor.hasTerminated) await supervisor.terminated;
    // Wait for the watchdog: only it can still track processes whose parents it killed.
    await watchdog.stop();
    // If the lock is already lost, the server shows the run's holder as dead instead.
    const termination = supervisor.hasReachedMaxHold ? "max-hold" : "lost";
    if (run.recorder) await withCloseTimeout(run.recorder.record({ code, termination }));
    // The daemon may still count the lock as held: release it, so that the next client need not wait.
    giveUp(lock);
    await withCloseTimeout(releaseQuietly(lock));
    return EXIT_CODES.lost;
  } finally {
    await status.return();
    await watchdog.stop();
  }
}

/** Reports connection events until the stream ends. Never rejects. */
async function followConnection(
  status: StatusStream,
  lock: Lock,
  supervisor: Supervisor,
): Promise<void> {
  let isKnown = true;
  for await (const event of status) {
    // After a drain, the client opens a second session that holds no locks.
    if ("session" in event && event.session !== lock.session) continue;
    if (event.type === "disconnected" && event.resumable) {
      printMessage(`Lost the connection to ${event.server}. Reconnecting.`);
    } else if (event.type === "retrying" && event.error.code !== "SESSION_GONE") {
      const { code, message } = event.error;
      supervisor.refusal = code === "UNREACHABLE" ? undefined : message;
    } else if (event.type === "retrying" && isKnown) {
      // An unknown session may mean that the daemons do not share a store, which the operator needs to know.
      isKnown = false;
      printMessage(event.error.message);
    } else if (event.type === "connected" && event.resumed) {
      supervisor.refusal = undefined;
      printMessage(`Reconnected to ${event.server}.${lock.signal.aborted ? "" : " The lock is still held."}`);
    } else if (event.type === "draining") {
      const soon = durationText(Math.ceil(event.closesIn / 1_000) * 1_000);
      printMessage(
        `${event.server} is shutting down. The command will be terminated and its lock released within ${soon}.`,
      );
      supervisor.setDrainDeadline(event.closesIn);
    }
  }
}

/**
 * Releases the lock after the command has exited, first recording the outcome for `once`. Resolves
 * to false if the lock was already lost and so may not have covered the whole run.
 */
async function release(run: HeldRun, end: CommandEnd): Promise<boolean> {
  const { lock, signals, recorder } = run;
  const names = quoteNames(lock.names);
  let isRecorded = recorder === undefined;
  let isReleased = false;
  const timeout = new AbortController();
  const startTimeout = () => onAbort(AbortSignal.timeout(RELEASE_MS), () => timeout.abort());
  // Whoever has interrupted the command is waiting for this process to exit.
  if (signals.interruption) startTimeout();
  const released = (async () => {
    // An unrecorded run would be repeated, so otherwise keep trying for as long as the lock is held.
    if (recorder) await recorder.record(end);
    else if (end.code !== 0 && !signals.interruption) markFailed(lock);
    isRecorded = true;
    startTimeout();
    await lock.release();
    isReleased = true;
    if (run.endsSession) await endSession(run);
  })();
  // After a timeout or a signal, the CLI exits without awaiting this promise.
  released.catch(() => {});
  try {
    // Ignore signals briefly, so that a healthy daemon always gets to record the run.
    const isQuick = await isSettledFirst(released, AbortSignal.timeout(RESPONSE_MS));
    if (isQuick || await isSettledFirst(released, signals.waiting, timeout.signal)) {
      await released;
    } else if (!isReleased) {
      printMessage(
        `Cannot release ${names}: no server is responding. The lock will expire after the grace period.`,
      );
    }
    return true;
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    const isLost = error instanceof LockLostError;
    // Closing the session, which happens next, also releases the lock.
    printMessage(
      isLost ? error.message : `${error.message} Lock ${names} will be released when its session closes.`,
    );
    return !isLost;
  } finally {
    if (!isRecorded) {
      printMessage(`Could not confirm that the run of job ${names} was recorded. The job may run again.`);
    }
  }
}

/**
 * Ends the session with a `bye` that is repeated after a failover, unlike that of `close`. Its commit carries
 * the release, which nothing could repeat once this process has exited [P-200].
 */
async function endSession({ client, lock }: HeldRun): Promise<void> {
  // Close at once, or the client would take the server's disconnect for a failure.
  await client.sessionOf(lock)?.requests.send("bye", {}, () => void client.close()).response.catch(
    (error) => {
      if (!isDisconnect(error)) throw error;
    },
  );
}
