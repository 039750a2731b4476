/**
 * `distrilock acquire`, `renew` and `release`: hold a lock across separate invocations, such as CI steps or
 * service hooks.
 *
 * Between invocations the lock's session is detached [P-15]. The lock key consists of the session id and
 * secret, which a later invocation uses to resume the session. The TTL frees the lock if no invocation
 * follows.
 *
 * @module
 */
import { existsSync, lstatSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { childController, onAbort } from "../abort.ts";
import { dialer } from "../address.ts";
import type { Client } from "../client.ts";
import { RUNTIME_CLOCK } from "../clock.ts";
import { Connection, type ConnectionListener, isSettledFirst, Requests } from "../connection.ts";
import { ConnectionError, isDisconnect, LockError, LockLostError } from "../errors.ts";
import { backoffMs, connectError, HEAD_START_MS, pause, PERMANENT_CODES, ROUND_MS_MIN } from "../failover.ts";
import type { Lock } from "../lock.ts";
import { LIFE_MS_MAX } from "../protocol/limits.ts";
import type { HelloResponse, Resume, ServerMessage } from "../protocol/messages.ts";
import { PROTOCOL_VERSION } from "../protocol/version.ts";
import { EXIT_CODES, type ParsedArgs, UsageError } from "./command.ts";
import { acquireLock, withSignals } from "./lock.ts";
import { type LockPlan, readLockPlan } from "./lock_options.ts";
import { checkNesting } from "./nesting.ts";
import { durationText, printData, printMessage, process, quoteNames } from "./output.ts";
import {
  connectTo,
  LOCK_CONNECT_TIMEOUT_MS,
  readServers,
  reportIfSlow,
  type Servers,
  withCloseTimeout,
} from "./session.ts";

/** `--ttl` doubles as the grace period, so it has the same minimum. */
const TTL_MS_MIN = 1_000;
/**
 * The initial TTL, extended to `--ttl` after the grant. If the CLI is killed while waiting, its detached
 * session stays queued and may be granted a lock that nobody has the key to release.
 */
const INITIAL_TTL_MS = 10_000;

/** Waits for a lock and exits without releasing it. */
export async function acquire(args: ParsedArgs): Promise<number> {
  const ttlMs = args.duration("ttl", LIFE_MS_MAX) ?? 0;
  if (ttlMs < TTL_MS_MIN) {
    throw new UsageError(
      "Option --ttl is required and must be at least 1s.",
    );
  }
  const plan = readLockPlan(args, ["distrilock acquire"]);
  const servers = readServers(args);
  const keyFile = args.text("key-file");
  const { isQuiet } = plan;
  if (keyFile !== undefined) await reportIfSlow(createKeyFile(keyFile, servers), { ...servers, isQuiet });
  let isAcquired = false;
  try {
    return await withSignals(plan, async ({ waiting: signal }) => {
      const client = await connectTo(servers, {
        grace: ttlMs,
        reserve: true,
        reconnect: true,
        signal,
        isQuiet,
      });
      try {
        const text = keyText(client, await take(client, { plan, ttlMs, servers, signal }));
        if (keyFile === undefined && !await printData(text)) {
          throw new UsageError("Cannot print the lock key: standard output is closed.");
        }
        signal.throwIfAborted();
        if (keyFile !== undefined) writeKeyFile(keyFile, text);
        isAcquired = true;
        // Closing the client would release the lock. Exiting only drops the connection and detaches the
        // session.
        return EXIT_CODES.ok;
      } catch (error) {
        await withCloseTimeout(client.close());
        throw error;
      }
    });
  } finally {
    // Another command may have written its key meanwhile.
    if (keyFile !== undefined && !isAcquired && readKeyFile(keyFile) === "") removeKeyFile(keyFile);
  }
}

/** Acquires the lock with the short initial TTL, then renews it for the full `ttlMs`. */
async function take(
  client: Client,
  { plan, ttlMs, ...options }: {
    readonly plan: LockPlan;
    readonly ttlMs: number;
    readonly servers: Servers;
    readonly signal: AbortSignal;
  },
): Promise<Lock> {
  if (client.grace < ttlMs) {
    throw new UsageError(
      `Cannot use --ttl ${durationText(ttlMs)}: the server's maximum grace period is ` +
        `${durationText(client.grace)} (set by --grace-max).`,
    );
  }
  await checkNesting(client, plan);
  const times = { ...plan.times, ttlMs: Math.min(ttlMs, INITIAL_TTL_MS) };
  const lock = await acquireLock(client, { ...plan, times }, options);
  const renewed = lock.renew(ttlMs);
  // After a timeout or a signal, nothing awaits this promise, and it rejects when the client closes.
  renewed.catch(() => {});
  const timeout = AbortSignal.timeout(options.servers.connectTimeoutMs ?? LOCK_CONNECT_TIMEOUT_MS);
  if (await isSettledFirst(renewed, options.signal, timeout)) return await renewed.then(() => lock);
  options.signal.throwIfAborted();
  throw new ConnectionError(
    `Cannot confirm lock ${
      quoteNames(lock.names)
    }: no server is responding. The lock will expire within --ttl.`,
    { code: "UNREACHABLE" },
  );
}

/** Formats the lock key and details as `NAME=value` lines that shells, systemd and CI systems can load. */
function keyText(client: Client, lock: Lock): string {
  const { names, tokens, slots } = lock;
  const identity = client.sessionOf(lock)?.identity;
  if (identity === undefined) {
    throw new ConnectionError("The lock was lost: its session closed right after the grant.");
  }
  const variables = {
    DISTRILOCK_KEY: `${identity.session}.${identity.secret}`,
    DISTRILOCK_NAME: names.join("\t"),
    DISTRILOCK_TOKEN: names.map((name) => tokens.get(name)).join(" "),
    ...(slots.size === 0 ? {} : { DISTRILOCK_SLOT: [...slots.keys()].join(" ") }),
  };
  // Quote only when necessary, because some consumers treat quotes as part of the value.
  const quoted = (value: string) =>
    /^[\p{L}\p{N}_.,:/@%+=-]+$/u.test(value) ? value : `"${value.replace(/["$\\`]/g, "\\$&")}"`;
  return Object.entries(variables).map(([name, value]) => `${name}=${quoted(value)}\n`).join("");
}

/** Resets the lock's TTL. */
export async function renew(args: ParsedArgs): Promise<number> {
  const key = readKey(args);
  if (key === undefined) {
    printMessage(
      `Cannot renew the lock: ${noKeyText(args)}. The lock was never acquired or is already released.`,
    );
    return EXIT_CODES.lost;
  }
  const found = await withSession(key, readServers(args), async ({ requests, hello: { locks = [] } }) => {
    for (const { lock } of locks) await requests.ask("renew", { lock });
    return locks.length > 0;
  });
  return found === "held" ? EXIT_CODES.ok : EXIT_CODES.lost;
}

/** Releases the lock and deletes its key file. */
export async function release(args: ParsedArgs): Promise<number> {
  const key = readKey(args);
  if (key === undefined) {
    printMessage(`Nothing to release: ${noKeyText(args)}.`);
    return EXIT_CODES.ok;
  }
  let wasHeld = false;
  const releaseAll = async ({ requests, hello: { locks = [] } }: ResumedSession) => {
    // Remember across retries: if only the release response was lost, the retry finds no lock.
    wasHeld ||= locks.length > 0;
    // Unlike `bye`, `releaseAll` responds only once other clients can acquire the lock.
    await requests.ask("releaseAll", {});
    await requests.ask("bye", {}).catch((error) => {
      // The lock is already released. If the daemon or store is unavailable, the empty session just expires.
      if (!(error instanceof ConnectionError)) throw error;
    });
    return wasHeld;
  };
  const found = await withSession(key, readServers(args), releaseAll, { mayBeGone: () => wasHeld });
  const keyFile = args.text("key-file");
  // Keep an unrecognized key: its lock may be on other daemons or belong to another subject [P-83].
  if (keyFile !== undefined && found !== "unknown") removeKeyFile(keyFile);
  return found === "held" ? EXIT_CODES.ok : EXIT_CODES.lost;
}

/**
 * Resumes the key's session and runs `work`, which must be safe to retry and resolves to whether the lock was
 * held. Prints the reason if it was not. `mayBeGone` returns true once a missing session counts as success.
 */
async function withSession(
  key: Resume,
  servers: Servers,
  work: (session: ResumedSession) => Promise<boolean>,
  { mayBeGone = (): boolean => false } = {},
): Promise<"held" | "ended" | "unknown"> {
  let session: ResumedSession;
  for (let round = 0;; round++) {
    try {
      session = await reportIfSlow(resume(key, servers), servers);
    } catch (error) {
      if (!(error instanceof LockError) || error.code !== "SESSION_GONE") throw error;
      if (mayBeGone()) return "held";
      printMessage(UNKNOWN);
      return "unknown";
    }
    try {
      if (await work(session)) return "held";
      break;
    } catch (error) {
      // Another command with the same key took the session over.
      if (!isDisconnect(error) || round === TAKEOVERS_MAX) throw error;
    } finally {
      session.disconnect();
    }
    await pause(RUNTIME_CLOCK, backoffMs(round, Math.random()), undefined);
  }
  const isKnown = session.hello.session === key.session;
  const [loss] = session.hello.lost ?? [];
  printMessage(
    loss !== undefined ? new LockLostError(loss, loss.reason, loss).message : isKnown ? ENDED : UNKNOWN,
  );
  return isKnown ? "ended" : "unknown";
}

/**
 * Creates an empty key file with mode 0600, replacing a stale one.
 *
 * @throws {LockError} if the existing file's lock is still held or cannot be checked. Overwriting the key
 * would make that lock impossible to release.
 */
async function createKeyFile(path: string, servers: Servers): Promise<void> {
  const key = findKey(readKeyFile(path));
  if (key !== undefined && await isHeld(key, servers)) {
    const message = `Cannot replace --key-file ${path}: its lock is still held. Release it first.`;
    throw new LockError({ code: "BUSY", message });
  }
  try {
    if (isFile(path)) rmSync(path, { force: true });
    writeFileSync(path, "", { mode: 0o600, flag: "wx" });
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "EEXIST") throw keyFileError("write", path, error);
    throw new UsageError(
      `Cannot write --key-file ${path}: not a regular file. Omit the option to print the key instead.`,
    );
  }
}

/** Whether the key's session still holds a lock. */
async function isHeld(key: Resume, servers: Servers): Promise<boolean> {
  try {
    const session = await resume(key, servers);
    session.disconnect();
    return (session.hello.locks ?? []).length > 0;
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    if (error.code === "SESSION_GONE") return false;
    const message =
      `Cannot check whether the lock in the existing --key-file is still held. ${error.message}`;
    throw new LockError({ code: error.code, message, cause: error });
  }
}

function writeKeyFile(path: string, text: string): void {
  try {
    writeFileSync(path, text, { mode: 0o600 });
  } catch (error) {
    throw keyFileError("write", path, error);
  }
}

/** Deletes a key file, warning on failure. Leaves devices (`/dev/null`) and symlinks (`/dev/stdin`) alone. */
function removeKeyFile(path: string): void {
  try {
    if (isFile(path)) rmSync(path, { force: true });
  } catch (error) {
    printMessage(keyFileError("remove", path, error).message);
  }
}

/** Returns a key file's content, or "" if the path is missing or not a regular file. */
function readKeyFile(path: string): string {
  try {
    return isFile(path) ? readFileSync(path, "utf8") : "";
  } catch (error) {
    throw keyFileError("read", path, error);
  }
}

function isFile(path: string): boolean {
  return lstatSync(path, { throwIfNoEntry: false })?.isFile() ?? false;
}

/**
 * Reads the lock key from `--key-file`, or else from the environment. Returns undefined for a missing or
 * empty file, which is what a failed `acquire` leaves.
 */
function readKey(args: ParsedArgs): Resume | undefined {
  const path = args.text("key-file");
  // An empty path usually comes from an unset variable. Treating it as a missing file would silently leave
  // the lock held.
  if (path === "") throw new UsageError("Invalid --key-file: the path is empty.");
  let text = process.env.DISTRILOCK_KEY ?? "";
  if (path !== undefined) {
    try {
      text = readFileSync(path, "utf8");
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "ENOENT") throw keyFileError("read", path, error);
      return undefined;
    }
    if (text === "") return undefined;
  }
  const key = findKey(text);
  if (key !== undefined) return key;
  // Never echo the content: even a partial key is a secret.
  throw new UsageError(
    path === undefined
      ? 'No lock key found. Pass --key-file PATH, or export the DISTRILOCK_KEY printed by "distrilock acquire".'
      : `Invalid --key-file ${path}: the file was not written by "distrilock acquire".`,
  );
}

function noKeyText(args: ParsedArgs): string {
  const path = args.text("key-file") ?? "";
  return existsSync(path) ? `there is no key in ${path}` : `there is no file ${path}`;
}

/** Finds the key in the lines that `acquire` wrote. */
function findKey(text: string): Resume | undefined {
  const [, session, secret] = /^(?:DISTRILOCK_KEY=)?([\w-]+)\.([\w-]+)$/m.exec(text) ?? [];
  return session === undefined || secret === undefined ? undefined : { session, secret };
}

function keyFileError(verb: string, path: string, error: unknown): UsageError {
  const { code, message } = error as NodeJS.ErrnoException;
  return new UsageError(`Cannot ${verb} --key-file ${path}: ${code ?? message}.`, { cause: error });
}

const ENDED = "The lock is no longer held: it expired, was released, or its session was terminated.";
const UNKNOWN =
  `${ENDED} Alternatively, it was acquired on another server or with another subject's access key.`;

const TIMED_OUT = new ConnectionError("Timed out waiting for a response.", { code: "UNREACHABLE" });

/** Retry limit for when concurrent commands with the same key take the session from each other. */
const TAKEOVERS_MAX = 10;

/**
 * Resumes a session, trying each daemon until the connect timeout expires.
 *
 * @throws {LockError} `SESSION_GONE` if the daemons use the directory store and none has the session.
 */
async function resume(key: Resume, servers: Servers): Promise<ResumedSession> {
  const { addresses, connectTimeoutMs = LOCK_CONNECT_TIMEOUT_MS } = servers;
  const untilMs = RUNTIME_CLOCK.now() + connectTimeoutMs;
  let refused: LockError | undefined;
  for (let round = 0;; round++) {
    const failures: LockError[] = [];
    for (const address of addresses) {
      const leftMs = untilMs - RUNTIME_CLOCK.now();
      const timeout = childController(
        AbortSignal.timeout(Math.max(1, Math.round(leftMs / addresses.length))),
      );
      // The lock could expire while one daemon hangs, so move on quickly and double the timeout each round.
      const attemptMs = Math.min(HEAD_START_MS * 2 ** round, leftMs);
      const next = addresses.length > 1 ? setTimeout(() => timeout.abort(TIMED_OUT), attemptMs) : undefined;
      try {
        return await resumeAt(address, { key, servers, signal: timeout.signal });
      } catch (error) {
        failures.push(connectError(address, error));
      } finally {
        clearTimeout(next);
      }
    }
    // An authentication error is more useful to report than an unreachable daemon or an unknown session.
    refused = failures.find(({ code }) => code === "UNAUTHENTICATED") ?? refused;
    const transientError = failures.find(({ code }) => code !== "SESSION_GONE" && !PERMANENT_CODES.has(code));
    if (transientError === undefined) throw refused ?? failures[0];
    const leftMs = untilMs - RUNTIME_CLOCK.now();
    if (leftMs < ROUND_MS_MIN) throw refused ?? transientError;
    await pause(RUNTIME_CLOCK, Math.min(backoffMs(round, Math.random()), leftMs / 2), undefined);
  }
}

interface ResumeOptions {
  readonly key: Resume;
  readonly servers: Servers;
  readonly signal: AbortSignal;
}

/**
 * Resumes a session on one daemon. Hello ids must increase [P-16], and separate invocations share no counter,
 * so ids start at the current time. If another host's clock was ahead, the error carries the last id to retry
 * from.
 */
async function resumeAt(address: URL, options: ResumeOptions): Promise<ResumedSession> {
  for (let tries = 0, lastId = 0;; tries++) {
    const session = new ResumedSession(Math.max(Date.now(), lastId));
    try {
      await session.open(address, options);
      return session;
    } catch (error) {
      session.disconnect();
      const lastResumeId = error instanceof LockError ? error.lastResumeId : undefined;
      if (lastResumeId === undefined || tries === TAKEOVERS_MAX) throw error;
      lastId = lastResumeId;
    }
  }
}

/** A single connection to a session that another process opened. */
class ResumedSession implements ConnectionListener {
  readonly requests: Requests;
  readonly #connection = new Connection(this);
  /** Set by `open`. */
  hello!: HelloResponse;

  constructor(lastId: number) {
    this.requests = new Requests(RUNTIME_CLOCK, (frame) => this.#connection.send(frame), lastId);
  }

  /**
   * Connects and resumes the session. On etcd, a session unknown to one daemon is gone everywhere, so this
   * falls back to a new, empty session. Aborting `signal` closes the connection and rejects pending requests.
   */
  async open(address: URL, { key, servers: { accessKey, ca }, signal }: ResumeOptions): Promise<void> {
    onAbort(signal, () => {
      this.disconnect();
      this.requests.end(TIMED_OUT);
    });
    await this.#connection.open(await dialer({ ca })(address, signal));
    const hello = { version: PROTOCOL_VERSION, accessKey: accessKey() };
    try {
      this.hello = await this.requests.ask("hello", { ...hello, resume: key });
    } catch (error) {
      if (!(error instanceof LockError) || error.code !== "SESSION_GONE") throw error;
      const fresh = await this.requests.ask("hello", hello).catch(() => undefined);
      // With the directory store, another daemon may still have the session.
      if (fresh?.guarantee !== "quorum") throw error;
      this.hello = fresh;
    }
  }

  /** Closes the connection, leaving the session detached for its grace period. */
  disconnect(): void {
    this.#connection.close();
  }

  onMessage(_connection: Connection, message: ServerMessage): void {
    if (!("push" in message)) this.requests.onResponse(message);
  }

  onBroken(_connection: Connection, error: ConnectionError): void {
    this.requests.end(error);
  }
}
