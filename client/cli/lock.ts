/**
 * `distrilock lock`, `once` and `lead`: run a command while holding a lock.
 *
 * ```text
 * WAITING → RUNNING  the lock was granted; from here on signals go to the command
 * WAITING → ended    refused, or a signal arrived: the wait is withdrawn
 * RUNNING → LOST     the lock is lost, or will be soon; the command is ended, unless --on-lost says ignore
 * RUNNING → ended    the command ended: the lock is released
 * LOST    → ended    all processes of the command have ended
 * ```
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { isatty } from "node:tty";
import { onAbort } from "../abort.ts";
import type { Client } from "../client.ts";
import { RUNTIME_CLOCK, STEADY_CLOCK } from "../clock.ts";
import { isSettledFirst } from "../connection.ts";
import { ConnectionError, LockError, LockLostError } from "../errors.ts";
import { LASTING_CODES, shownAddress } from "../failover.ts";
import { withoutMargin } from "../lease.ts";
import type { Lock } from "../lock.ts";
import { textFault } from "../protocol/text.ts";
import type { StatusStream } from "../watch.ts";
import {
  Child,
  exitCodeOfSignal,
  PATIENCE_MS,
  readStartBytes,
  SignalWatch,
  withExactBytes,
} from "./child.ts";
import { EXIT_CODE_BY_ERROR, EXIT_CODES, UsageError, type Words } from "./command.ts";
import { fitToGuarantee, type LockPlan, type LockTimes, readLockPlan } from "./lock_options.ts";
import { allTold, describe, durationText, holderText, tell } from "./output.ts";
import { inTime, REACH_MS, readServers, type Servers, withClientOf } from "./session.ts";
import { Supervisor, Watchdog } from "./supervisor.ts";

/**
 * How long a job that is due once per period tries to reach a daemon and its store, in milliseconds: nobody
 * is there to start it again.
 */
const ONCE_PATIENCE_MS = 3_600_000;
/** How often a store is asked that does not answer, in milliseconds. */
const STORE_PAUSE_MS = 2_000;
/** A daemon whose store is away refuses a new request within this time, in milliseconds. */
const REFUSAL_MS_MAX = 10_000;

/** Runs a command unless it was done before. */
export async function once(words: Words): Promise<number> {
  if (words.text("every") !== undefined) return await lock(words);
  throw new UsageError(
    "Cannot run a command once: want --every TIME, from one run to the next",
  );
}

/** Runs a command while holding a lock. */
export async function lock(words: Words): Promise<number> {
  const startMs = STEADY_CLOCK.now();
  const plan = readLockPlan(words);
  const command = withExactBytes(plan.command, readStartBytes());
  const servers = readServers(words);
  return await withSignals(
    plan,
    (signals) =>
      withClientOf(servers, connectOptions(plan, signals), async (client) => {
        const lock = await acquireLock(client, plan, { startMs, servers, signal: signals.waiting });
        return await runHolding({ client, lock, plan, command, servers, signals }) ?? EXIT_CODES.unreachable;
      }),
  );
}

/** Runs a command whenever this host leads. */
export async function lead(words: Words): Promise<number> {
  const value = words.text("value");
  const fault = value === undefined ? undefined : textFault(value);
  if (fault !== undefined) throw new UsageError(`Cannot use --value: ${fault}`);
  const plan = readLockPlan(words);
  const command = withExactBytes(plan.command, readStartBytes());
  const servers = readServers(words);
  const { names: [name = ""], labels } = plan;
  const ending = new AbortController();
  let exitCode: number = EXIT_CODES.ok;
  return await withSignals(plan, async (signals) => {
    await withClientOf(servers, connectOptions(plan, signals), async (client) => {
      signals.waiting.throwIfAborted();
      const patience = setTimeout(() => void tellHolder(client, [name]), PATIENCE_MS);
      let isLeading = false;
      const leaveIfTold = () => {
        // The command may have ended while its family still needs the lock.
        if (isLeading || !signals.waiting.aborted) return;
        ending.abort();
        // The daemon then needs no cancel, and no answer is awaited.
        void client.close();
      };
      onAbort(signals.waiting, leaveIfTold);
      void tellRefusals(client.status());
      await client.lead(name, { value, labels, signal: ending.signal }, async ({ lock }) => {
        clearTimeout(patience);
        isLeading = true;
        const code = await runHolding({ client, lock, plan, command, servers, signals }).finally(() => {
          isLeading = false;
          leaveIfTold();
        });
        exitCode = code ?? EXIT_CODES.unreachable;
        if (code === undefined || signals.haveEnded(code) || NOT_RUN.has(code)) return ending.abort();
        if (lock.signal.aborted) return;
        // That code is ours when the command was ended ahead of a loss.
        const how = code === EXIT_CODES.lost ? "has ended" : `ended with ${code}`;
        tell(`the command ${how}: it starts again when this host leads again`);
      }).finally(() => clearTimeout(patience));
    });
    signals.waiting.throwIfAborted();
    return exitCode;
  });
}

/** Says once when daemons begin to refuse a client, which goes on trying: it could never take over. */
async function tellRefusals(status: StatusStream): Promise<void> {
  let isTold = false;
  for await (const event of status) {
    if (event.type === "connected") isTold = false;
    if (event.type !== "retrying" || isTold || !LASTING_CODES.has(event.error.code)) continue;
    isTold = true;
    tell(`${event.error.message}: still trying`);
  }
}

/** Runs `work`, and turns a refusal of its lock, or a signal that ended the wait, into the exit code. */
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
    return tellRefusal(error, plan);
  } finally {
    // A signal that comes until then does not change the exit code.
    await allTold();
    signals.stop();
  }
}

/** The exit codes of a command that would not start the next time either. */
const NOT_RUN: ReadonlySet<number> = new Set([EXIT_CODES.notExecutable, EXIT_CODES.notFound]);

function connectOptions(
  { times, everyMs, isQuiet }: LockPlan,
  { waiting }: CommandSignals,
): Parameters<typeof withClientOf>[1] {
  const connectTimeoutMs = patienceOf(everyMs);
  // `once` waits for an hour so that a late daemon costs no night: cron should send no mail about that.
  isQuiet ||= everyMs !== undefined;
  return { grace: times.graceMs, reconnect: true, signal: waiting, connectTimeoutMs, isQuiet };
}

/** Passes signals to the command. While there is none, a signal ends the wait for it. */
export class CommandSignals {
  readonly #waiting = new AbortController();
  readonly #watch = new SignalWatch((signal) => this.#receive(signal));
  readonly #received = new Set<NodeJS.Signals>();
  #child: Child | undefined;
  /** Aborted by a signal that came while there was no command. */
  readonly waiting = this.#waiting.signal;
  /** Signals that the command has to ignore. */
  readonly ignored = this.#watch.ignored;

  /** Passes signals to this command from now on, until it has ended. */
  passTo(child: Child): void {
    this.#child = child;
    void child.ended.then(() => this.#child = undefined);
  }

  /**
   * Whether the command, which ended with `code`, was told to end by a signal. Many commands go on after a
   * HUP.
   */
  haveEnded(code: number): boolean {
    return ["SIGINT", "SIGTERM", "SIGQUIT"].some((signal) => this.#received.has(signal as NodeJS.Signals)) ||
      (this.#received.has("SIGHUP") && code === exitCodeOfSignal("SIGHUP"));
  }

  /** Restores the default effect of the signals. */
  stop(): void {
    this.#watch.stop();
  }

  #receive(signal: NodeJS.Signals): void {
    this.#received.add(signal);
    if (this.#child === undefined) this.#waiting.abort(new SignalDuringWait(signal));
    else void this.#child.forward(signal);
  }
}

interface HeldRun {
  readonly client: Client;
  readonly lock: Lock;
  readonly plan: LockPlan;
  readonly command: LockPlan["command"];
  readonly servers: Servers;
  readonly signals: CommandSignals;
}

/**
 * Runs the command under its lock, and releases that. Resolves to the exit code; undefined when the command
 * was not run, since the server guarantees the lock for too short a time.
 */
async function runHolding(run: HeldRun): Promise<number | undefined> {
  const { client, lock, plan, command, servers, signals } = run;
  // A signal may arrive after the grant, when there is no command yet to receive it.
  signals.waiting.throwIfAborted();
  // Not `lock.remaining()`: a pause of this process shortens that, whatever the server gives.
  const { ttlMs = Infinity, maxHoldMs = Infinity } = plan.times;
  const lifeMs = Math.min(client.sessionOf(lock)?.guaranteedMs ?? Infinity, ttlMs, maxHoldMs);
  const guaranteedMs = withoutMargin(lifeMs);
  const times = fittedTimes(run, guaranteedMs);
  if (plan.onLost !== "ignore" && !isCertainEnough(run, times, guaranteedMs)) {
    await lock[Symbol.asyncDispose]();
    return undefined;
  }
  // One for each lock, so that what runs under several is found by all of them.
  const family = `DISTRILOCK_IN_${Buffer.from(lock.session).toString("hex")}`;
  const mark = `${family}=1`;
  const environment = { ...servers.environment, ...environmentOf(lock), [family]: "1" };
  const start = () => {
    const child = new Child(command, { environment, mark, ignored: signals.ignored });
    signals.passTo(child);
    const check = setTimeout(() => warnOfOtherStores(run), CHECKED_AFTER_MS);
    void child.ended.then(() => clearTimeout(check));
    return child;
  };
  return plan.onLost === "ignore"
    ? await runToItsEnd(run, start())
    : await runGuarded(run, { times, mark, start });
}

/** How long a command runs before the named daemons are asked about its lock, in milliseconds. */
const CHECKED_AFTER_MS = 1_000;
/** How long each of them is tried, in milliseconds. */
const CHECK_MS = 10_000;

/**
 * Warns of each named daemon that would give the lock to others, since it has another store. The command does
 * not wait for that.
 */
function warnOfOtherStores({ lock, servers }: HeldRun): void {
  const { addresses } = servers;
  // Other daemons of a directory see neither an NL lock nor the slots after the first.
  if (addresses.length === 1 || lock.mode === "NL" || (lock.slot ?? 0) > 0) return;
  // The client does not tell which of them has the lock: that one is asked, too.
  for (const address of addresses) {
    const server = { ...servers, addresses: [address], connectTimeoutMs: CHECK_MS };
    withClientOf(server, { reconnect: false }, async (client) => {
      // A lock that is still held was also held when the daemon was asked.
      if (await isKnownAt(client, lock.name, lock.session) || !await lock.verify()) return;
      tell(
        `${shownAddress(address)} does not know of this lock, and would give it to others: ` +
          "name only daemons that share a directory or an etcd cluster",
      );
      // One that is away, or refuses to answer, is no reason to warn, nor to disturb the command.
    }).catch(() => {});
  }
}

/**
 * Whether a daemon sees the lock of a session. Rejects when it cannot tell. A token would prove nothing: two
 * stores can give the same one.
 */
async function isKnownAt(client: Client, name: string, session: string): Promise<boolean> {
  const isSeen = async () => {
    const { held, heldCount, outside } = await client.who(name);
    return outside !== null || heldCount > held.length || held.some((party) => party.session === session);
  };
  // A daemon of a cluster may be behind. Once it grants NL, which conflicts with no lock, it knows of all
  // earlier locks.
  return await isSeen() || await client.request(name, { mode: "NL", wait: 0, reason: "check" }, isSeen);
}

/** A signal arrived before the lock was granted. */
class SignalDuringWait extends Error {
  constructor(readonly signal: NodeJS.Signals) {
    super(`Cannot wait for the lock: ended by ${signal}`);
  }
}

/** For how long a command tries to reach a daemon and its store, in milliseconds. */
function patienceOf(everyMs: number | undefined): number {
  return everyMs === undefined ? REACH_MS : Math.min(everyMs, ONCE_PATIENCE_MS);
}

/**
 * Waits for the lock until a signal arrives, also while the store is away. Work that is due once per period
 * has been due since `startMs`, by the steady clock: a host that boots may set its wall clock meanwhile.
 */
export async function acquireLock(
  client: Client,
  plan: LockPlan,
  { startMs = STEADY_CLOCK.now(), servers, signal }: {
    readonly startMs?: number;
    readonly servers: Servers;
    readonly signal: AbortSignal;
  },
): Promise<Lock> {
  const { wait: waitMs = Infinity, everyMs } = plan;
  const reachMs = servers.connectTimeoutMs ?? patienceOf(everyMs);
  // While another host does the work of `once`, waiting is normal: cron should send no mail about it.
  const isQuiet = plan.isQuiet || (everyMs !== undefined && !isatty(2));
  let passing: LockError | undefined;
  let awaySinceMs = RUNTIME_CLOCK.now();
  const tellWhy = () =>
    passing?.code === "STORE_UNAVAILABLE"
      ? tell(`${passing.message}: still trying`)
      : void tellHolder(client, plan.names);
  const patience = isQuiet ? undefined : setTimeout(tellWhy, PATIENCE_MS);
  try {
    for (const askedMs = RUNTIME_CLOCK.now();;) {
      const [nowMs, asker] = [RUNTIME_CLOCK.now(), client.session];
      const wait = waitMs === Infinity ? undefined : Math.max(0, Math.round(askedMs + waitMs - nowMs));
      try {
        const overdue = everyMs === undefined ? undefined : Math.round(STEADY_CLOCK.now() - startMs);
        return await askForLock(client, { ...plan, wait }, { signal, overdue });
      } catch (thrown) {
        if (!(thrown instanceof LockError)) throw thrown;
        // No other holder is the reason then, so `-E 0` must not hide it.
        const error = thrown.code === "TIMEOUT" && thrown.cause instanceof ConnectionError
          ? thrown.cause
          : thrown;
        // Nor is it when the daemon granted an earlier try too late, and keeps the name for `--at-least`.
        if (passing && error.blockedBy.some(({ session }) => session === client.session)) throw passing;
        if (asker !== client.session && error.blockedBy.some(({ session }) => session === asker)) {
          const message =
            `${error.message}, which is this command's earlier session: that ended while it asked`;
          throw new LockError({ code: "SESSION_GONE", message });
        }
        // Only once: a `--ttl` may be shorter than the way to the daemon.
        const wasLate = error instanceof LockLostError && error.reason === "expired" &&
          !(passing instanceof LockLostError);
        const isPassing = error.code === "STORE_UNAVAILABLE" ||
          (error.code === "UNREACHABLE" && waitMs === 0);
        const refusedMs = RUNTIME_CLOCK.now();
        // Time in the queue is no part of an outage.
        if (waitMs > 0 && (!passing || refusedMs - nowMs > REFUSAL_MS_MAX)) awaySinceMs = refusedMs;
        // One that does not wait for others waits for the store, as for a daemon: the name may be free.
        const untilMs = Math.min(awaySinceMs + reachMs, askedMs + (waitMs || Infinity));
        if (!wasLate && (!isPassing || refusedMs >= untilMs)) throw error;
        passing = error;
      }
      await isSettledFirst(new Promise((resolve) => setTimeout(resolve, STORE_PAUSE_MS)), signal);
      signal.throwIfAborted();
    }
  } finally {
    clearTimeout(patience);
  }
}

/**
 * Asks for the lock. When a signal arrives, the wait ends with the connection, which is closed next, so the
 * daemon needs no cancel and no answer is awaited.
 */
async function askForLock(
  client: Client,
  plan: LockPlan,
  { signal, overdue }: { readonly signal: AbortSignal; readonly overdue: number | undefined },
): Promise<Lock> {
  const { names, mode, tree, any, slots, take, wait, reason, labels, everyMs: every, times } = plan;
  const { ttlMs: ttl, maxHoldMs: maxHold, atLeastMs: atLeast } = times;
  const choice = { mode, tree, any, slots, take };
  const terms = { ttl, maxHold, atLeast, every, overdue };
  const acquired = client.owner("command").acquire(names, { ...choice, wait, reason, labels, ...terms });
  // After a signal it is not awaited: it fails when the connection is closed.
  acquired.catch(() => {});
  await isSettledFirst(acquired, signal);
  signal.throwIfAborted();
  return await acquired;
}

async function tellHolder(client: Client, names: readonly string[]): Promise<void> {
  try {
    const reports = await Promise.all(names.map((name) => client.who(name)));
    // A daemon that was away answers after the grant.
    if (reports.some(({ held }) => held.some(({ session }) => session === client.session))) return;
    const report = reports.find(({ heldCount, outside, paths }) =>
      heldCount > 0 || outside !== null || paths
    ) ?? reports.find(({ waiting: [first] }) => first && first.session !== client.session);
    const what = report === undefined
      ? names.join(" ")
      : `${report.name}, ${holderText(report, client.now())}`;
    const { DISTRILOCK_SESSION: own } = process.env;
    const isOwn = own !== undefined && report?.held.some(({ session }) => session === own);
    tell(`waiting for ${what}${isOwn ? ", the lock of a command around this one: a deadlock" : ""}`);
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    // Without the right to read names, or without a daemon just now, the wait itself goes on.
    const isStoreAway = error.code === "STORE_UNAVAILABLE";
    tell(isStoreAway ? `${error.message}: still trying` : `waiting for ${names.join(" ")}`);
  }
}

/** Reports why the lock was not acquired, and returns the exit code. */
function tellRefusal(error: LockError, { notAcquiredCode, isQuiet }: LockPlan): number {
  const known = EXIT_CODE_BY_ERROR[error.code];
  const isRefused = known === EXIT_CODES.notAcquired;
  const code = isRefused ? notAcquiredCode : known;
  // `-E 0` makes this a success: cron would mail any output, every night, from every host.
  const isExpected = code === EXIT_CODES.ok && !isatty(2);
  if (!isExpected && !(isQuiet && isRefused)) tell(describe(error));
  return code;
}

/** Shortens the times of the plan to the time for which the server guarantees the lock. */
function fittedTimes({ lock: { guarantee }, plan }: HeldRun, guaranteedMs: number): LockTimes {
  const times = fitToGuarantee(plan.times, { guarantee, guaranteedMs });
  if (times.killAfterMs < plan.times.killAfterMs && plan.onLost !== "ignore") {
    tell(
      `without a grace the lock is certain for a short time only: if the connection is lost, the command has ${
        durationText(times.killAfterMs)
      } to end`,
    );
  }
  return times;
}

/**
 * Whether the command can be ended while the lock is still guaranteed: a server may grant less time than
 * requested.
 */
function isCertainEnough(
  { client, lock }: HeldRun,
  { graceMs, killAfterMs, leadMs }: LockTimes,
  guaranteedMs: number,
): boolean {
  if (client.grace === 0 && graceMs > 0) {
    tell(
      "the server gives no grace: when the connection is lost, the lock is free while the command is still being ended",
    );
  }
  if (guaranteedMs > leadMs) return true;
  const certain = durationText(Math.floor(guaranteedMs));
  tell(
    `Cannot keep ${lock.names.join(" ")}: the server guarantees it for ${certain} only, ` +
      `want --kill-after below ${durationText(killAfterMs)}, or a server with a greater --grace-max`,
  );
  return false;
}

/** Returns the variables that describe the lock to the command; undefined removes that of an outer lock. */
function environmentOf(lock: Lock): Record<string, string | undefined> {
  return {
    DISTRILOCK_NAME: lock.names.join(" "),
    DISTRILOCK_TOKEN: lock.names.map((name) => lock.tokens.get(name)).join(" "),
    DISTRILOCK_MODE: lock.mode,
    DISTRILOCK_SESSION: lock.session,
    DISTRILOCK_SLOT: lock.slot === undefined ? undefined : [...lock.slots.keys()].join(" "),
    DISTRILOCK_EXPIRES: lock.expires?.toString(),
  };
}

/**
 * How long the release of a lock is tried when its daemon is away, in milliseconds: a restart should be over.
 * A signal ends it.
 */
const RELEASE_MS = 10_000;
/** In a cluster a silent daemon is left for another one within half of the grace, and within this time. */
const LEAVE_MS_MAX = 60_000;
/** In that time a daemon that is there has answered, in milliseconds. */
const ANSWER_MS = 1_000;

/** Runs a command that goes on when its lock is lost: the loss is only reported. */
async function runToItsEnd(run: HeldRun, child: Child): Promise<number> {
  const { lock } = run;
  const tellLoss = () => tell((lock.signal.reason as Error).message);
  if (lock.signal.aborted) tellLoss();
  const unlisten = onAbort(lock.signal, tellLoss);
  const code = await child.ended;
  unlisten();
  if (lock.held) await release(run, code);
  return code;
}

/**
 * Runs a command that must have ended before another client can get the lock. `mark` is the variable that
 * identifies all of its processes.
 */
async function runGuarded(
  run: HeldRun,
  { times, mark, start }: {
    readonly times: LockTimes;
    readonly mark: string;
    readonly start: () => Child;
  },
): Promise<number> {
  const { client, lock, signals } = run;
  const watchdog = new Watchdog({ mark, killAfterMs: times.killAfterMs });
  const status = client.status();
  try {
    // This process may be suspended as soon as the command runs, so the watchdog needs its time limit before.
    const leftMs = lock.remaining() - times.leadMs;
    if (leftMs !== Infinity) await watchdog.arm(leftMs);
    signals.waiting.throwIfAborted();
    // It may have been suspended since the grant, too.
    if (lock.remaining() <= times.leadMs) {
      tell(`Cannot be sure of the lock any longer: ${run.plan.command[0]} is not started`);
      await Promise.all([watchdog.stop(), inTime(lock[Symbol.asyncDispose]())]);
      return EXIT_CODES.lost;
    }
    const child = start();
    watchdog.watch(child);
    const supervisor = new Supervisor({ lock, child, watchdog, clock: RUNTIME_CLOCK, tell, ...times });
    void followConnection(status, lock, supervisor);
    const code = await child.ended;
    // This process may have been suspended, and the watchdog may have ended the command.
    supervisor.check();
    supervisor.stop();
    if (!supervisor.hasGivenUp && !watchdog.hasActed) {
      // Processes that the command left in the background go on during the release.
      const [isReleased] = await Promise.all([release(run, code), watchdog.stop()]);
      return isReleased ? code : EXIT_CODES.lost;
    }
    if (supervisor.hasGivenUp) await supervisor.over;
    // If it has ended their parents, only the watchdog knows of some processes.
    await watchdog.stop();
    // The daemon may still count the lock as held: release it, so that the next client need not wait.
    await inTime(lock[Symbol.asyncDispose]());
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
  // Of the present connection, which may say so before it is reported.
  let isDraining = false;
  for await (const event of status) {
    // After a drain the client has a second session, which holds nothing.
    if ("session" in event && event.session !== lock.session) continue;
    if (event.type === "disconnected" && event.resumable) {
      isDraining = false;
      tell(`lost the connection to ${event.server}, trying to come back`);
    } else if (event.type === "retrying" && event.error.code !== "SESSION_GONE") {
      const { code, message } = event.error;
      supervisor.refusal = code === "UNREACHABLE" ? undefined : message;
    } else if (event.type === "retrying" && isKnown) {
      // Daemons that share no store exclude nobody: whoever set them up should hear of it.
      isKnown = false;
      tell(event.error.message);
    } else if (event.type === "connected" && event.resumed) {
      supervisor.refusal = undefined;
      if (!isDraining) supervisor.goesOn();
      tell(`came back to ${event.server}${lock.signal.aborted ? "" : ", with the lock"}`);
    } else if (event.type === "draining") {
      const soon = durationText(Math.ceil(event.closesInMs / 1_000) * 1_000);
      tell(`${event.server} leaves service: the lock ends within ${soon}, and the command with it`);
      isDraining = true;
      supervisor.endsIn(event.closesInMs);
    }
  }
}

/**
 * Releases the lock of a command that ended with `code`, and first records that its work is done, if it is.
 * Resolves to false when the lock was lost before, so that it did not cover the whole run of the command.
 */
async function release({ client, lock, plan, signals }: HeldRun, code: number): Promise<boolean> {
  const doneForMs = code === 0 ? plan.everyMs : undefined;
  const leaveMs = lock.guarantee === "quorum" ? Math.min(Math.ceil(client.grace / 2), LEAVE_MS_MAX) : 0;
  const names = lock.names.join(" ");
  const isDone = doneForMs !== undefined;
  let isRecorded = !isDone;
  const impatient = new AbortController();
  const released = (async () => {
    // Work that was not recorded would be done again: this is tried for as long as the lock is held.
    if (isDone) await lock.markDone();
    isRecorded = true;
    onAbort(AbortSignal.timeout(leaveMs + RELEASE_MS), () => impatient.abort());
    await lock.release();
  })();
  // When it is given up, this process ends.
  released.catch(() => {});
  try {
    // A signal that comes while the daemon is there does not keep the work from being recorded.
    const isQuick = await isSettledFirst(released, AbortSignal.timeout(ANSWER_MS));
    if (isQuick || await isSettledFirst(released, signals.waiting, impatient.signal)) {
      await released;
      // Who repairs a job by hand should know that the next run may be left out.
      if (isDone && isatty(2)) {
        tell(`${names} counts as done for ${durationText(doneForMs)}: to run it all the same, use lock`);
      }
    } else tell(`Cannot release ${names}: no daemon answers; it is free when the time of --grace is over`);
    return true;
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    const isLost = error instanceof LockLostError;
    // A lock that cannot be released ends with its session, which is closed next.
    tell(isLost ? error.message : `${error.message}; ${names} is free when its session has ended`);
    return !isLost;
  } finally {
    if (!isRecorded) {
      tell(`Cannot make sure that the work of ${names} counts as done: the next run may do it again`);
    }
  }
}
