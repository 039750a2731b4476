/**
 * Connects to a daemon: turns addresses and options into a client.
 *
 * @module
 */
import { type Certificates, type Dial, dialer, parseAddress } from "./address.ts";
import { Client } from "./client.ts";
import { type Clock, IDLE_CLOCK, keepingAlive, RUNTIME_CLOCK } from "./clock.ts";
import { LockError } from "./errors.ts";
import { Failover } from "./failover.ts";
import { checkedOptions } from "./lock.ts";
import { LIFE_MS_MAX } from "./protocol/limits.ts";
import type { Labels } from "./protocol/messages.ts";
import type { AccessKey } from "./session.ts";
import type { WebSocketMaker } from "./transport/websocket.ts";

const CONNECT_MS_DEFAULT = 10_000;
const CONNECT_MS_MAX = 2 ** 31 - 1;
/** Shortest grace, in milliseconds: below it, network delays matter more than the clock. */
const GRACE_MS_MIN = 1_000;

/** Options of {@link connect}. Some describe the client to others who wait for its locks. */
export interface ConnectOptions {
  /** Names the program, e.g. `billing-1`. */
  readonly name?: string | undefined;
  /** The host of the program. Default: the address that the server sees. */
  readonly host?: string | undefined;
  /** The process id on that host. Default: that of this process, if there is one. */
  readonly pid?: number | undefined;
  /** Default `reason` of requests. */
  readonly reason?: string | undefined;
  /** Default `labels` of requests. */
  readonly labels?: Labels | undefined;
  /**
   * Authenticates the client: an access key, or, for keys that change, a function that is called before each
   * connection. White space around the key, as at the end of a file, is ignored.
   */
  readonly accessKey?: AccessKey | undefined;
  /**
   * How long the session outlives a lost connection, in milliseconds, 1,000 to 366 days (a server may allow
   * less). Within it the client resumes the session over another connection, with its locks and its places in
   * queues; if it has any, new requests for locks wait until then, too. After it, all locks are lost. The
   * client's own clock counts it from the last heartbeat request that was answered, less a margin. Absent or
   * 0: locks end with their connection, at once.
   */
  readonly grace?: number | undefined;
  /** Aborts the attempt to connect; has no effect later. */
  readonly signal?: AbortSignal | undefined;
  /**
   * How long the servers are tried, with exponential backoff, in milliseconds; default 10,000. Later, how
   * long a request waits for a server when there is none.
   */
  readonly connectTimeoutMs?: number | undefined;
  /**
   * True: the client does not keep the process alive, except while it waits for an answer; the next event
   * of `watch` or `leader` is none. A process that ends without `close` loses its locks. Only over TCP, and
   * not with `liveness: "process"`: a WebSocket and a worker keep their process alive.
   */
  readonly unref?: boolean | undefined;
  /** False: the client ends with its first session instead of opening another one. Default: true. */
  readonly reconnect?: boolean | undefined;
  /**
   * What renews the session and the locks with a `ttl`. With `event-loop` (the default) the main thread does,
   * and loses them when it is blocked for too long: a program that hangs should not hold locks. With
   * `process` a worker holds the connection and renews as long as the process runs, however busy its main
   * thread is. Only the main thread connects again: to survive a restart of the daemon, let `grace` be longer
   * than it is ever busy. Use `maxHold` to limit locks that must not be held for ever. A web page has to be
   * cross-origin isolated for that. In Firefox it does not help: a busy page holds up its workers' sockets.
   */
  readonly liveness?: "event-loop" | "process" | undefined;
  /**
   * The file of the worker for `liveness: "process"` (`@distrilock/client/worker`). Needed only if a bundler
   * did not include it. On Node a string is a path, unless it begins with `file:`.
   */
  readonly worker?: string | URL | undefined;
  /**
   * Certificates, in PEM, of the authorities to trust for `distrilocks://`; or, for those that change, a
   * function that is called before each connection. Default: those that the runtime trusts. For `wss://` the
   * runtime alone decides.
   */
  readonly ca?: Certificates | undefined;
  /**
   * Makes WebSockets, for a runtime that has none, such as Node 20: for example the class of the package
   * `ws`.
   */
  readonly webSocket?: WebSocketMaker | undefined;
}

/** What only the command line needs, and replacements for parts of the runtime, for tests. */
export interface ConnectParts {
  /** The client only asks, so a daemon that drains accepts it. */
  readonly visit: true | undefined;
  readonly dial: Dial;
  readonly clock: Clock;
  readonly random: () => number;
}

/**
 * Connects to a daemon, or to the first of several that answers, and opens a session there. Several are an
 * array, or one text with commas, as `DISTRILOCK_SERVER` has for the command line. When the session ends, the
 * client opens another one at the next server that answers, until it is closed. The locks of an ended session
 * are lost, and report it; the client never acquires them again by itself.
 *
 * ```ts ignore
 * const client = await connect("distrilock://127.0.0.1:13123", { name: "billing-1" });
 * await client.request("invoice/42", { wait: 30_000 }, async (lock) => {
 *   await fetch("https://example.com/rebill", { method: "POST", signal: lock.signal });
 * });
 * await client.close();
 * ```
 *
 * @throws {TypeError} for an invalid address, or an unknown option.
 * @throws {RangeError} for an invalid timeout or grace, and without any address.
 * @throws {ConnectionError} with the code `UNREACHABLE` when no server could be reached for
 *   `connectTimeoutMs`, or that of a refusal; at once when all refuse and will do so again:
 *   `UNAUTHENTICATED`, `DENIED`, `UNSUPPORTED`, `BAD_REQUEST`.
 * @throws the reason of `signal`.
 */
export function connect(
  urls: string | URL | readonly (string | URL)[],
  options: ConnectOptions = {},
): Promise<Client> {
  return connectWith(urls, options, {});
}

/** Connects like {@link connect}, with other parts than those of the runtime. */
export async function connectWith(
  urls: string | URL | readonly (string | URL)[],
  options: ConnectOptions,
  parts: Partial<ConnectParts>,
): Promise<Client> {
  // An array becomes a list with commas, too. An address may have others.
  const list = String(urls ?? "");
  if (list === "") throw new RangeError("Cannot connect: want distrilock://host:13123");
  const servers = list.split(/,(?= *\w+:)/).map(parseAddress);
  // A browser has no process, and its polyfill may say 0.
  const ownPid = (globalThis as { process?: { pid?: number } }).process?.pid || undefined;
  const { name, host, pid = ownPid, accessKey, grace, reason, labels, signal, ...more } = checkedOptions(
    options,
  );
  const { connectTimeoutMs = CONNECT_MS_DEFAULT, reconnect = true, ...ofDialer } = more;
  checkTime("within", connectTimeoutMs, 1, CONNECT_MS_MAX);
  if (grace !== undefined && grace !== 0) checkTime("with a grace of", grace, GRACE_MS_MIN, LIFE_MS_MAX);
  signal?.throwIfAborted();
  const clock = parts.clock ?? (options.unref ? IDLE_CLOCK : RUNTIME_CLOCK);
  const { dial, end } = await openDialer(ofDialer, clock);
  const opening = Failover.open({
    servers,
    dial: parts.dial ?? dial,
    clock,
    random: parts.random ?? Math.random,
    introduction: { client: { name, host, pid }, accessKey, graceMs: grace || undefined, visit: parts.visit },
    connectTimeoutMs,
    reconnect,
    onClosed: end,
  }, signal ?? new AbortController().signal);
  return new Client(await keepingAlive(clock, opening), { reason, labels });
}

/** Returns the function that dials servers, and the one to call when the client is closed. */
async function openDialer(
  { liveness = "event-loop", worker, webSocket, ca, unref, ...unknown }: ConnectOptions,
  clock: Clock,
): Promise<{ readonly dial: Dial; readonly end: () => void }> {
  const [option] = Object.keys(unknown);
  if (option) throw new TypeError(`Cannot connect with ${option}: there is no such option`);
  if (liveness === "event-loop") return { dial: dialer({ webSocket, ca, unref }), end() {} };
  if (liveness !== "process") {
    throw new TypeError(`Cannot connect with liveness ${liveness}: it is none of event-loop process`);
  }
  if (webSocket !== undefined) {
    throw new TypeError(
      "Cannot connect with webSocket and liveness process: a worker cannot be given a class",
    );
  }
  const { startWorker } = await import("./worker/start.ts");
  // The code says that trying again is useless.
  const failure = ({ message }: Error) =>
    new LockError({ code: "UNSUPPORTED", message: `Cannot go on without the worker: ${message}` });
  return startWorker(clock, { worker, ca, failure });
}

function checkTime(what: string, ms: number, min: number, max: number): void {
  if (typeof ms === "number" && ms >= min && ms <= max) return;
  const shown = typeof ms === "string" ? `"${ms}"` : ms;
  throw new RangeError(`Cannot connect ${what} ${shown} ms: not a number from ${min} to ${max}`);
}
