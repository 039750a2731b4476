/**
 * `distrilock acquire`, `renew` and `release`: hold a lock from one command to another, as the steps of a CI
 * job and the hooks of a service manager need it.
 *
 * Between the commands the session of the lock has no connection: it is _detached_ ([P-15] of
 * `docs/internals/protocol.md`). Its id and secret are the key with which a later command resumes it. The lock has a
 * `ttl`, so it ends by itself when no later command comes.
 *
 * @module
 */
import { existsSync, lstatSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { abortingWith, onAbort } from "../abort.ts";
import { dialer } from "../address.ts";
import type { Client } from "../client.ts";
import { RUNTIME_CLOCK } from "../clock.ts";
import { Connection, type ConnectionListener, isSettledFirst, Requests } from "../connection.ts";
import { ConnectionError, LockError, LockLostError } from "../errors.ts";
import { backoffMs, LASTING_CODES, NEXT_MS, pause, refusal, ROUND_MS_MIN } from "../failover.ts";
import type { Lock } from "../lock.ts";
import { LIFE_MS_MAX } from "../protocol/limits.ts";
import type { HelloAnswer, Resume, ServerMessage } from "../protocol/messages.ts";
import { PROTOCOL_VERSION } from "../protocol/version.ts";
import { EXIT_CODES, UsageError, type Words } from "./command.ts";
import { acquireLock, withSignals } from "./lock.ts";
import { type LockPlan, readLockPlan } from "./lock_options.ts";
import { durationText, printData, process, tell } from "./output.ts";
import { connectTo, inTime, REACH_MS, readServers, type Servers, tellIfSlow } from "./session.ts";

/** Shortest `--ttl`: that of a grace, in milliseconds. */
const TTL_MS_MIN = 1_000;
/**
 * How long a lock lives until its key is written, in milliseconds. When this process is killed while it
 * waits, its session goes on waiting: nobody would have the key of what it is granted.
 */
const UNCLAIMED_MS = 10_000;

/** Waits for a lock, and ends without releasing it. */
export async function acquire(words: Words): Promise<number> {
  const ttlMs = words.duration("ttl", LIFE_MS_MAX) ?? 0;
  if (ttlMs < TTL_MS_MIN) {
    throw new UsageError(
      "Cannot acquire a lock: want --ttl TIME, 1s at least, after which it ends by itself",
    );
  }
  const plan = readLockPlan(words, ["distrilock acquire"]);
  const servers = readServers(words);
  const keyFile = words.text("key-file");
  const { isQuiet } = plan;
  if (keyFile !== undefined) await tellIfSlow(beginKeyFile(keyFile, servers), { ...servers, isQuiet });
  let isAcquired = false;
  try {
    return await withSignals(plan, async ({ waiting: signal }) => {
      const client = await connectTo(servers, { grace: ttlMs, reconnect: true, signal, isQuiet });
      try {
        const text = keyText(client, await take(client, { plan, ttlMs, servers, signal }));
        if (keyFile === undefined && !await printData(text)) {
          throw new UsageError("Cannot print the key: its reader has ended");
        }
        signal.throwIfAborted();
        if (keyFile !== undefined) writeKeyFile(keyFile, text);
        isAcquired = true;
        // The client is not closed, which would end the session: only its connection ends, with this process.
        return EXIT_CODES.ok;
      } catch (error) {
        await inTime(client.close());
        throw error;
      }
    });
  } finally {
    // Another command may have written its key meanwhile.
    if (keyFile !== undefined && !isAcquired && readKeyFile(keyFile) === "") removeKeyFile(keyFile);
  }
}

/** Acquires the lock, and makes it live for its `ttl` from now on. */
async function take(
  client: Client,
  { plan, ttlMs, ...how }: {
    readonly plan: LockPlan;
    readonly ttlMs: number;
    readonly servers: Servers;
    readonly signal: AbortSignal;
  },
): Promise<Lock> {
  if (client.grace < ttlMs) {
    const most = client.grace === 0 ? "not at all" : `for ${durationText(client.grace)} at most`;
    throw new UsageError(
      `Cannot use --ttl ${
        durationText(ttlMs)
      }: the daemon keeps a lock without a connection ${most} (its --grace-max, or less on NFS)`,
    );
  }
  const times = { ...plan.times, ttlMs: Math.min(ttlMs, UNCLAIMED_MS) };
  const lock = await acquireLock(client, { ...plan, times }, how);
  const renewed = lock.renew(ttlMs);
  // When it is given up, it fails with the client's end.
  renewed.catch(() => {});
  const silence = AbortSignal.timeout(how.servers.connectTimeoutMs ?? REACH_MS);
  if (await isSettledFirst(renewed, how.signal, silence)) return await renewed.then(() => lock);
  how.signal.throwIfAborted();
  throw new ConnectionError(
    `Cannot keep ${lock.names.join(" ")}: no daemon answers; it is free after --ttl at the latest`,
    { code: "UNREACHABLE" },
  );
}

/** Formats the key and the lock as variables, for shells, systemd and CI systems alike. */
function keyText(client: Client, lock: Lock): string {
  const { names, tokens, slots } = lock;
  const identity = client.sessionOf(lock)?.identity;
  if (identity === undefined) throw new ConnectionError("Cannot keep the lock: its session has just ended");
  const variables = {
    DISTRILOCK_KEY: `${identity.session}.${identity.secret}`,
    DISTRILOCK_NAME: names.join(" "),
    DISTRILOCK_TOKEN: names.map((name) => tokens.get(name)).join(" "),
    ...(slots.size === 0 ? {} : { DISTRILOCK_SLOT: [...slots.keys()].join(" ") }),
  };
  // Some readers take quotes as a part of the value.
  const quoted = (value: string) => /[ ~]/.test(value) ? `"${value}"` : value;
  return Object.entries(variables).map(([name, value]) => `${name}=${quoted(value)}\n`).join("");
}

/** Makes the lock live for its `ttl` again, from now on. */
export async function renew(words: Words): Promise<number> {
  const key = readKey(words);
  if (key === undefined) {
    tell(`Cannot renew the lock: ${noKeyText(words)}, so it was not acquired, or was released`);
    return EXIT_CODES.lost;
  }
  const found = await withSession(key, readServers(words), async ({ requests, hello: { locks = [] } }) => {
    for (const { lock } of locks) await requests.ask("renew", { lock });
    return locks.length > 0;
  });
  return found === "held" ? EXIT_CODES.ok : EXIT_CODES.lost;
}

/** Releases the lock, and removes the file with its key. */
export async function release(words: Words): Promise<number> {
  const key = readKey(words);
  if (key === undefined) {
    tell(`${noKeyText(words)}: nothing to release`);
    return EXIT_CODES.ok;
  }
  let wasHeld = false;
  const giveBack = async ({ requests, hello: { locks = [] } }: ResumedSession) => {
    // A repetition finds no lock when only the answer to the release was lost.
    wasHeld ||= locks.length > 0;
    // Answered when the lock is free for others, which the end of a session is not.
    await requests.ask("releaseAll", {});
    await requests.ask("bye", {}).catch((error) => {
      // The lock is released: without a connection, or the store, the rest of the session ends by itself.
      const isPassing = error instanceof LockError && error.code === "STORE_UNAVAILABLE";
      if (!isPassing && !(error instanceof ConnectionError)) throw error;
    });
    return wasHeld;
  };
  const found = await withSession(key, readServers(words), giveBack, { mayBeGone: () => wasHeld });
  const keyFile = words.text("key-file");
  // An unknown key may be that of a lock at other daemons, or of another subject ([P-83]).
  if (keyFile !== undefined && found !== "unknown") removeKeyFile(keyFile);
  return found === "held" ? EXIT_CODES.ok : EXIT_CODES.lost;
}

/**
 * Resumes the session of a key for `work`, which may be repeated and resolves to whether the lock was held.
 * Resolves to what became of the lock, and says why if it was not held. `mayBeGone` returns whether the end
 * of the session is a success by now.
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
      session = await tellIfSlow(resume(key, servers), servers);
    } catch (error) {
      if (!(error instanceof LockError) || error.code !== "SESSION_GONE") throw error;
      if (mayBeGone()) return "held";
      tell(UNKNOWN);
      return "unknown";
    }
    try {
      if (await work(session)) return "held";
      break;
    } catch (error) {
      // Another command with the same key took the session over.
      if (!(error instanceof ConnectionError) || round === TAKEOVERS_MAX) throw error;
    } finally {
      session.leave();
    }
    await pause(RUNTIME_CLOCK, backoffMs(round, Math.random()), undefined);
  }
  const isKnown = session.hello.session === key.session;
  const [loss] = session.hello.lost ?? [];
  tell(loss !== undefined ? new LockLostError(loss, loss.reason, loss).message : isKnown ? ENDED : UNKNOWN);
  return isKnown ? "ended" : "unknown";
}

/**
 * Creates an empty key file, which only its owner can read. It replaces an old one whose lock has ended.
 *
 * @throws {LockError} when that is still held, or its daemon is away: only the key can release it.
 */
async function beginKeyFile(path: string, servers: Servers): Promise<void> {
  const key = findKey(readKeyFile(path));
  if (key !== undefined && await isHeld(key, servers)) {
    const message =
      `Cannot replace --key-file ${path}: it has the key of a lock that is still held, release it first`;
    throw new LockError({ code: "BUSY", message });
  }
  try {
    if (isFile(path)) rmSync(path, { force: true });
    writeFileSync(path, "", { mode: 0o600, flag: "wx" });
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== "EEXIST") throw keyFileError("write", path, error);
    throw new UsageError(
      `Cannot write --key-file ${path}: it is a directory, a device or a link, want a file; without it the key is printed`,
    );
  }
}

/** Whether the session of a key still has a lock. */
async function isHeld(key: Resume, servers: Servers): Promise<boolean> {
  try {
    const session = await resume(key, servers);
    session.leave();
    return (session.hello.locks ?? []).length > 0;
  } catch (error) {
    if (!(error instanceof LockError)) throw error;
    if (error.code === "SESSION_GONE") return false;
    const message = `Cannot find out whether the lock of the old --key-file is still held: ${error.message}`;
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

/**
 * Removes a key file that is of no more use, or says why not. A device such as `/dev/null`, or a link such as
 * `/dev/stdin`, stays.
 */
function removeKeyFile(path: string): void {
  try {
    if (isFile(path)) rmSync(path, { force: true });
  } catch (error) {
    tell(keyFileError("remove", path, error).message);
  }
}

/** Returns the text of a key file; none when there is no file, or a device or a link in its place. */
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
 * Returns the key from the file, or else from the environment; undefined when the file has none, since
 * `acquire` did not get the lock.
 */
function readKey(words: Words): Resume | undefined {
  const path = words.text("key-file");
  // As from a variable that is not set: to find no key there would leave the lock held, without an error.
  if (path === "") throw new UsageError("Cannot use --key-file: it is empty, want a path");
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
  // Never shows the text itself: even a part of a key is a secret.
  throw new UsageError(
    path === undefined
      ? "Cannot find the lock: want --key-file PATH, or DISTRILOCK_KEY exported as distrilock acquire printed it"
      : `Cannot use --key-file ${path}: distrilock acquire did not write it`,
  );
}

function noKeyText(words: Words): string {
  const path = words.text("key-file") ?? "";
  return existsSync(path) ? `there is no key in ${path}` : `there is no file ${path}`;
}

/** Finds the key in the lines that `acquire` wrote. */
function findKey(text: string): Resume | undefined {
  const [, session, secret] = /^(?:DISTRILOCK_KEY=)?([\w-]+)\.([\w-]+)$/m.exec(text) ?? [];
  return session === undefined || secret === undefined ? undefined : { session, secret };
}

function keyFileError(verb: string, path: string, error: unknown): UsageError {
  const { code, message } = error as NodeJS.ErrnoException;
  return new UsageError(`Cannot ${verb} --key-file ${path}: ${code ?? message}`, { cause: error });
}

const ENDED = "the lock had ended before: its time was over, it was released, or its session was kicked";
const UNKNOWN = `${ENDED}; or it was acquired at other daemons, or with the access key of another subject`;

const SILENT = new ConnectionError("no answer in time", { code: "UNREACHABLE" });

/** How often a command resumes a session again that other commands took over. */
const TAKEOVERS_MAX = 10;

/**
 * Resumes a session at the daemon that has it.
 *
 * @throws {LockError} `SESSION_GONE` when no daemon of a directory has it.
 */
async function resume(key: Resume, servers: Servers): Promise<ResumedSession> {
  const { addresses, connectTimeoutMs = REACH_MS } = servers;
  const untilMs = RUNTIME_CLOCK.now() + connectTimeoutMs;
  let refused: LockError | undefined;
  for (let round = 0;; round++) {
    const failures: LockError[] = [];
    for (const address of addresses) {
      const leftMs = untilMs - RUNTIME_CLOCK.now();
      const silence = abortingWith(AbortSignal.timeout(Math.max(1, Math.round(leftMs / addresses.length))));
      // The lock may end while one is silent: the next is tried soon, and each has more time in each round.
      const aloneMs = Math.min(NEXT_MS * 2 ** round, leftMs);
      const next = addresses.length > 1 ? setTimeout(() => silence.abort(SILENT), aloneMs) : undefined;
      try {
        return await resumeAt(address, { key, servers, signal: silence.signal });
      } catch (error) {
        failures.push(refusal(address, error));
      } finally {
        clearTimeout(next);
      }
    }
    // Says more than that others are away, or do not know the session.
    refused = failures.find(({ code }) => code === "UNAUTHENTICATED") ?? refused;
    const passing = failures.find(({ code }) => code !== "SESSION_GONE" && !LASTING_CODES.has(code));
    if (passing === undefined) throw refused ?? failures[0];
    const leftMs = untilMs - RUNTIME_CLOCK.now();
    if (leftMs < ROUND_MS_MIN) throw refused ?? passing;
    await pause(RUNTIME_CLOCK, Math.min(backoffMs(round, Math.random()), leftMs / 2), undefined);
  }
}

interface ResumeOptions {
  readonly key: Resume;
  readonly servers: Servers;
  readonly signal: AbortSignal;
}

/**
 * Resumes a session at one daemon. The ids of its hellos must rise ([P-16]), and the commands have nothing in
 * common but the time. If another host's clock is ahead, the refusal tells the id to go on from.
 */
async function resumeAt(address: URL, options: ResumeOptions): Promise<ResumedSession> {
  for (let tries = 0, lastId = 0;; tries++) {
    const session = new ResumedSession(Math.max(Date.now(), lastId));
    try {
      await session.open(address, options);
      return session;
    } catch (error) {
      session.leave();
      const [, told] = error instanceof LockError && /is not above (\d+)/.exec(error.message) || [];
      if (told === undefined || tries === TAKEOVERS_MAX) throw error;
      lastId = Number(told);
    }
  }
}

/** A session that another process opened, on one connection. */
class ResumedSession implements ConnectionListener {
  readonly requests: Requests;
  readonly #connection = new Connection(this);
  /** The server's answer. */
  hello!: HelloAnswer;

  constructor(lastId: number) {
    this.requests = new Requests(RUNTIME_CLOCK, (frame) => this.#connection.send(frame), lastId);
  }

  /**
   * Connects and resumes. A session that a daemon of a cluster does not know has ended: a new one, which has
   * no locks, takes its place. When the signal aborts, the connection and all its requests end.
   */
  async open(address: URL, { key, servers: { accessKey, ca }, signal }: ResumeOptions): Promise<void> {
    onAbort(signal, () => {
      this.leave();
      this.requests.end(SILENT);
    });
    await this.#connection.open(await dialer({ ca })(address, signal));
    const hello = { version: PROTOCOL_VERSION, accessKey: accessKey() };
    try {
      this.hello = await this.requests.ask("hello", { ...hello, resume: key });
    } catch (error) {
      if (!(error instanceof LockError) || error.code !== "SESSION_GONE") throw error;
      const fresh = await this.requests.ask("hello", hello).catch(() => undefined);
      // Another daemon of a directory may have the session.
      if (fresh?.guarantee !== "quorum") throw error;
      this.hello = fresh;
    }
  }

  /** Closes the connection. The session lives on for its grace. */
  leave(): void {
    this.#connection.close();
  }

  /** Called by the connection alone. */
  onMessage(_connection: Connection, message: ServerMessage): void {
    if (!("push" in message)) this.requests.answered(message);
  }

  /** Called by the connection alone. */
  onBroken(_connection: Connection, error: ConnectionError): void {
    this.requests.end(error);
  }
}
