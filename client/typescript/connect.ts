/**
 * `createClient` and `connect`: validate addresses and options, and create a client.
 *
 * @module
 */
import { type Certificates, type Dial, dialer, parseAddress, SERVER_DEFAULT } from "./address.ts";
import { Client, type ConnectedClient } from "./client.ts";
import { loadClientConfig } from "./client_config.ts";
import { type Clock, IDLE_CLOCK, keepingAlive, unrefableClock } from "./clock.ts";
import { parseAccessKey, parseCertificates, parsePastedCertificates } from "./credentials.ts";
import { ConnectionError, LockError, sentence } from "./errors.ts";
import { Failover, type FailoverOptions } from "./failover.ts";
import {
  builtin,
  environmentVariable,
  fileReader,
  hostName,
  onExit,
  parsedVariable,
  programName,
} from "./host.ts";
import { checkedOptions } from "./option_checks.ts";
import { type Duration, durationMs, refuseSeconds } from "../protocol/duration.ts";
import { LIFE_MS_MAX } from "../protocol/limits.ts";
import type { Labels } from "../protocol/messages.ts";
import { lockNameFault } from "../protocol/names.ts";
import type { AccessKey } from "./session.ts";
import type { WebSocketConstructor } from "./transport/websocket.ts";

const CONNECT_MS_DEFAULT = 10_000;
const CONNECT_MS_MAX = 2 ** 31 - 1;
/** Minimum grace period. A shorter period would be dominated by network latency. */
const GRACE_MS_MIN = 1_000;
/** How long an exiting process gives its renewal worker to send the `bye`. */
const WORKER_EXIT_MS = 100;

/** An address, an array of addresses, or a comma-separated list as in `DISTRILOCK_SERVER`. */
type Addresses = string | URL | readonly (string | URL)[];

/** Options for {@link createClient}. `name`, `host` and `pid` are visible to other clients and operators. */
export interface ClientOptions {
  /** Display name of this client, such as `billing-1`. Default: the file name of the main script. */
  readonly name?: string | undefined;
  /** Host name to display. Default: this machine's name, where available. */
  readonly host?: string | undefined;
  /** Process id to display. Default: `process.pid`, where available. */
  readonly pid?: number | undefined;
  /**
   * A namespace such as `billing/`. It is prepended to every lock name that you pass and removed from the
   * names that you receive, and it limits `list` and `watch` to that namespace.
   */
  readonly prefix?: string | undefined;
  /** Default `reason` of requests. */
  readonly reason?: string | undefined;
  /** Default `labels` of requests. */
  readonly labels?: Labels | undefined;
  /**
   * Access key for authentication. To rotate keys, pass a function, which is called before each connection
   * attempt. Surrounding whitespace is ignored. Default: the file in `DISTRILOCK_ACCESS_KEY_FILE`, or
   * else `DISTRILOCK_ACCESS_KEY`.
   */
  readonly accessKey?: AccessKey | undefined;
  /**
   * Grace period (1 s to 366 days; the server may lower it). The session ends this long after the server last
   * heard from the client, connected or not. Until then it keeps its locks and queue positions, and new lock
   * requests wait for the reconnect. The client signals the loss shortly before that.
   *
   * Default: the server's `--default-grace`, normally 30 s. With 0, locks are lost as soon as the connection
   * drops.
   */
  readonly grace?: Duration | undefined;
  /**
   * How long a request, or `connect`, waits for a server to become reachable. Default: 10 s.
   */
  readonly connectTimeout?: Duration | undefined;
  /**
   * If true, the client keeps the process alive only while a request is pending. Waiting for a `watch` or
   * `leader` event does not count. A process that exits without `close()` loses its locks. Has no effect over
   * WebSocket or with `liveness: "process"`.
   */
  readonly unref?: boolean | undefined;
  /** Whether to open a new session when the current one ends. If false, the client closes. Default: true. */
  readonly reconnect?: boolean | undefined;
  /**
   * Selects the thread that renews the session and lock TTLs.
   *
   * - `"event-loop"` (default): the main thread, so an application that hangs loses its locks.
   * - `"process"`: a worker thread, so locks survive a blocked event loop. Use `maxHold` to bound them.
   *   Reconnecting still needs the main thread, so set `grace` above your longest blocking operation to
   *   survive server restarts. Web pages must be cross-origin isolated. This mode does not help in Firefox,
   *   where a busy page also blocks its workers' sockets.
   */
  readonly liveness?: "event-loop" | "process" | undefined;
  /**
   * Location of the worker script (`@distrilock/client/worker`) for `liveness: "process"`. Needed only if
   * your bundler omits it. On Node, a string is a path unless it starts with `file:`.
   */
  readonly worker?: string | URL | undefined;
  /**
   * CA certificates in PEM format for `distrilocks://`, or a synchronous function that returns them before
   * each connection attempt. Default: the file in `DISTRILOCK_CA_FILE`, `DISTRILOCK_CA`, or else the
   * runtime's trust store, which `wss://` always uses.
   */
  readonly ca?: Certificates | undefined;
  /** A WebSocket class, such as the one from the `ws` package, for runtimes that lack one (Node 20). */
  readonly webSocket?: WebSocketConstructor | undefined;
}

/** Options for {@link connect}. */
export interface ConnectOptions extends ClientOptions {
  /** Cancels the initial connection attempt. Has no effect once connected. */
  readonly signal?: AbortSignal | undefined;
}

/** Internal options for the CLI, and dependencies that tests replace. */
export interface ConnectInternals {
  /** Declares that the client will not acquire locks, so a draining daemon still accepts it. */
  readonly queryOnly: true | undefined;
  /** Raises `grace` to the server's default. */
  readonly defaultGrace: true | undefined;
  /** Declares that the client acquires only the locks of jobs. */
  readonly jobsOnly: true | undefined;
  /** Keeps advice about the library's options out of loss messages, and accepts computed durations. */
  readonly omitsAdvice: boolean;
  /** Ends the session when the process exits. The CLI does not, because its command may still be running. */
  readonly releaseOnExit: boolean;
  readonly dial: Dial;
  readonly clock: Clock;
  readonly random: () => number;
}

/**
 * Creates a client for `DISTRILOCK_SERVER`, the servers in the client config file, or else
 * `distrilock://127.0.0.1:13123`. The file also supplies defaults for `accessKey` and `ca`. Its path is
 * `DISTRILOCK_CLIENT_CONFIG`, `~/.config/distrilock/client.json` or `/etc/distrilock/client.json`. See the
 * other overload.
 */
export function createClient(options?: ClientOptions): Client;
/**
 * Creates a client without connecting, so it is safe to call when a module loads. It connects on first
 * use. While no server is reachable, its calls fail with a `ConnectionError`, and it recovers by itself.
 * `urls` is an address, an array of addresses, or a comma-separated list as in `DISTRILOCK_SERVER`.
 *
 * If the session ends, the client automatically opens a new one on the next reachable server. The old
 * session's locks are reported as lost and are never reacquired automatically.
 *
 * Locks are released when the process exits. If their work is still running (see `Client.close`), or a signal
 * kills the process, they remain for the grace period.
 * Once connected, the client keeps the process alive until you close it, unless you set `unref`.
 *
 * ```ts ignore
 * const client = createClient("distrilock://127.0.0.1:13123", { name: "billing-1" });
 * await client.request("invoice/42", { wait: 30_000 }, async (lock) => {
 *   await fetch("https://example.com/rebill", { method: "POST", signal: lock.signal });
 * });
 * await client.close();
 * ```
 *
 * @throws {TypeError} for an invalid address or client config file, or an unknown option.
 * @throws {RangeError} if `urls` is empty, or `connectTimeout` or `grace` is out of range.
 */
export function createClient(urls: Addresses | undefined, options?: ClientOptions): Client;
export function createClient(first?: Addresses | ClientOptions, second?: ClientOptions): Client {
  const [urls, options, internals] = withDefaults(first, second);
  return clientOf(new Failover(failoverOptions(urls, options, internals)), options, internals);
}

/** Connects to the default servers of {@link createClient}. See the other overload. */
export function connect(options?: ConnectOptions): Promise<ConnectedClient>;
/**
 * Like {@link createClient}, but connects first, for programs that want to fail early.
 *
 * ```ts ignore
 * await using client = await connect("distrilock://127.0.0.1:13123", { connectTimeout: "2s" });
 * ```
 *
 * @throws {TypeError} for an invalid address or client config file, or an unknown option.
 * @throws {RangeError} if `urls` is empty, or `connectTimeout` or `grace` is out of range.
 * @throws {ConnectionError} after `connectTimeout`, with `UNREACHABLE` or the code that a server returned.
 * Thrown immediately if every server fails with `UNSUPPORTED` or `BAD_REQUEST`.
 * @throws {AccessDeniedError} if the access key is rejected: immediately, if every server rejects it.
 * @throws `signal.reason` if `signal` aborts.
 */
export function connect(urls: Addresses | undefined, options?: ConnectOptions): Promise<ConnectedClient>;
export async function connect(
  first?: Addresses | ConnectOptions,
  second?: ConnectOptions,
): Promise<ConnectedClient> {
  return await connectWith(...withDefaults(first, second));
}

/** Sorts out the optional first argument, and adds the defaults that come from the process. */
function withDefaults(
  first: Addresses | ConnectOptions | undefined,
  second: ConnectOptions = {},
): [Addresses, ConnectOptions, Partial<ConnectInternals>] {
  const isOptions = Object.prototype.toString.call(first) === "[object Object]";
  const urls = isOptions ? undefined : first as Addresses | undefined;
  const options = checkedOptions(isOptions ? first as ConnectOptions : second);
  const servers = urls ?? environmentVariable("DISTRILOCK_SERVER");
  const config = loadClientConfig(servers !== undefined);
  return [
    servers ?? config?.servers ?? SERVER_DEFAULT,
    {
      ...options,
      name: options.name ?? programName(),
      host: options.host ?? hostName(),
      accessKey: options.accessKey ?? fileReader("DISTRILOCK_ACCESS_KEY_FILE", parseAccessKey) ??
        parsedVariable("DISTRILOCK_ACCESS_KEY", parseAccessKey) ?? config?.accessKey,
      ca: options.ca ?? fileReader("DISTRILOCK_CA_FILE", parseCertificates) ??
        parsedVariable("DISTRILOCK_CA", parsePastedCertificates) ?? config?.ca,
    },
    { releaseOnExit: true, defaultGrace: options.grace === undefined || undefined },
  ];
}

/**
 * Like {@link connect}, with internal options and injected dependencies. Ignores the environment, and has no
 * grace period by default.
 */
export async function connectWith(
  urls: Addresses,
  options: ConnectOptions,
  internals: Partial<ConnectInternals>,
): Promise<ConnectedClient> {
  const { signal = new AbortController().signal, ...others } = checkedOptions(options);
  const settings = failoverOptions(urls, others, internals);
  signal?.throwIfAborted();
  const failover = await keepingAlive(settings.clock, Failover.open(settings, signal));
  return clientOf(failover, options, internals) as ConnectedClient;
}

function clientOf(
  failover: Failover,
  { reason, labels }: ClientOptions,
  internals: Partial<ConnectInternals>,
): Client {
  if (internals.releaseOnExit && failover.graceMs !== 0) {
    void failover.closed.then(onExit(() => endSessions(failover)));
  }
  return new Client(failover, { reason, labels });
}

/** Validates the addresses and options. */
function failoverOptions(
  urls: Addresses,
  options: ClientOptions,
  internals: Partial<ConnectInternals>,
): FailoverOptions {
  if (String(urls) === "") {
    throw new RangeError("A server address is required, such as distrilock://host:13123.");
  }
  const servers = [urls].flat().flatMap<string | URL>((url) => typeof url === "string" ? url.split(",") : url)
    .map(parseAddress);
  // Browsers have no `process`, and polyfills may report a pid of 0.
  const ownPid = (globalThis as { process?: { pid?: number } }).process?.pid || undefined;
  const { name, host, pid = ownPid, accessKey, grace, reason: _reason, labels: _labels, ...more } = options;
  const { connectTimeout: timeout = CONNECT_MS_DEFAULT, reconnect = true, prefix = "", ...dialerOptions } =
    more;
  if (!internals.omitsAdvice) refuseSeconds({ grace, connectTimeout: timeout }, RangeError);
  const connectTimeoutMs = checkedDuration("connectTimeout", timeout, 1, CONNECT_MS_MAX);
  const graceMs = durationMs(grace ?? 0) === 0
    ? undefined
    : Math.ceil(checkedDuration("grace", grace!, GRACE_MS_MIN, LIFE_MS_MAX));
  const prefixFault = typeof prefix === "string" ? lockNameFault(`${prefix}x`) : "it is not a string";
  if (prefixFault) throw new TypeError(`Invalid prefix ${JSON.stringify(prefix)}: ${prefixFault}.`);
  const clock = internals.clock ?? (options.unref ? IDLE_CLOCK : unrefableClock());
  const { dial, end } = createDialer(dialerOptions, clock);
  return {
    servers,
    dial: internals.dial ?? dial,
    clock,
    random: internals.random ?? Math.random,
    helloFields: {
      client: { name, host, pid },
      accessKey,
      graceMs,
      defaultGrace: internals.defaultGrace,
      jobsOnly: internals.jobsOnly,
      queryOnly: internals.queryOnly,
      omitsAdvice: internals.omitsAdvice,
    },
    connectTimeoutMs,
    reconnect,
    prefix,
    onClosed: end,
  };
}

/**
 * Sends `bye` synchronously, so that the locks do not outlive the process by the grace period. The client
 * stays open, because a browser may restore the page.
 */
function endSessions({ sessions }: Failover): void {
  const hasWorker = sessions.some(({ renewer }) => renewer);
  for (const session of sessions) {
    // Work can outlive a process, in a child process or a database, but it ends with a page.
    const { inUse } = session.locks;
    if (!builtin("os")) inUse.clear();
    // A process warning would be emitted too late.
    for (const { name } of inUse.values()) {
      const message = `Exiting while lock "${name}" is in use, so the lock ends as after a crash.`;
      builtin("process")?.stderr.write(`distrilock: ${message}\n`);
    }
    void session.close(new ConnectionError("Session ended: the program is exiting."));
  }
  // Browsers, which have no built-in modules, do not allow blocking.
  if (hasWorker && builtin("os")) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, WORKER_EXIT_MS);
  }
}

/** Returns the dial function, and a cleanup function to call when the client closes. */
function createDialer(
  { liveness = "event-loop", worker, webSocket, ca, unref, ...unknown }: ClientOptions,
  clock: Clock,
): { readonly dial: Dial; readonly end: () => void } {
  const [option] = Object.keys(unknown);
  if (option) throw new TypeError(`Unknown option "${option}".`);
  if (liveness === "event-loop") {
    // A socket keeps the process alive only as long as the client's timers do.
    const dial: Dial = (...target) => dialer({ webSocket, ca, unref: unref || !!clock.hold })(...target);
    return { dial, end() {} };
  }
  if (liveness !== "process") {
    throw new TypeError(`Invalid liveness: expected "event-loop" or "process", got "${liveness}".`);
  }
  if (webSocket !== undefined) {
    throw new TypeError(
      'Cannot combine webSocket with liveness: "process", because a class cannot be passed to a worker.',
    );
  }
  // `UNSUPPORTED` marks the failure as permanent, so the client does not retry.
  const failure = ({ message }: Error) =>
    new LockError({ code: "UNSUPPORTED", message: sentence(`The renewal worker failed: ${message}`) });
  let started: Promise<{ readonly dial: Dial; readonly end: () => void }> | undefined;
  const start = async () => (await import("./worker/start.ts")).startWorker(clock, { worker, ca, failure });
  return {
    dial: async (address, signal) => (await (started ??= start())).dial(address, signal),
    // A failure to start was already reported by `dial`.
    end: () => void started?.then(({ end }) => end(), () => {}),
  };
}

function checkedDuration(option: string, duration: Duration, min: number, max: number): number {
  const ms = durationMs(duration);
  if (typeof ms === "number" && ms >= min && ms <= max) return ms;
  const shown = typeof duration === "string" ? `"${duration}"` : duration;
  throw new RangeError(
    `Invalid ${option}: expected a number or a string such as "10s", from ${min} to ${max} ms, got ${shown}.`,
  );
}
