/**
 * Starts real daemons for tests: in-process for speed, or as killable subprocesses with the documented
 * minimal permissions.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { createHash } from "node:crypto";
import { dirname } from "node:path";
import { fileURLToPath } from "node:url";
import { Libc } from "../../../ffi/libc.ts";
import { type Clock, SYSTEM_CLOCK } from "../../../server/runtime/clock.ts";
import { SILENT_LOG } from "../../../server/runtime/log.ts";
import { Daemon, type DaemonOptions } from "../../../server/daemon.ts";
import { loadDatabase } from "../../../server/cluster/database.ts";
import { type DatabaseConnection, joinThrough } from "../../../server/cluster/join.ts";
import { peerAddressOf } from "../../../server/config/config.ts";
import { etcdKeys } from "../../../server/store/etcd/traits.ts";
import { createApp } from "../../../server/api/rest/routes.ts";
import type { Statistics } from "../../../server/observe/statistics.ts";
import { eventually } from "../eventually.ts";
import { FakeEtcd } from "../etcd/fake_etcd.ts";
import { writeAccessKeys } from "./access_keys.ts";
import { isOverride, readTestConfig, withLimit } from "./limits.ts";
import { MAIN } from "./program.ts";
import { DIE_WITH_PARENT } from "../tools.ts";
import { freePorts } from "../ports.ts";

const MAIN_WITH_OVERRIDES = fileURLToPath(new URL("./limits.ts", import.meta.url));
const PROGRAM = fileURLToPath(new URL("../../../", import.meta.url));
const ANY_PORTS = ["--address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"];

/** The default store of {@link startDaemon}. `tests/run.ts --store=NAME` sets it. */
export const TEST_STORE = (Deno.env.get("TEST_STORE") ?? "lone") as
  | "lone"
  | "directory-standby"
  | "etcd-standby"
  | "postgres-standby";

/** The `guarantee` that a daemon reports on {@link TEST_STORE}. */
export const GUARANTEE = ({
  "lone": "local",
  "directory-standby": "local",
  "etcd-standby": "etcd",
  "postgres-standby": "postgres",
} as const)[TEST_STORE];
/** Daemons that would share a directory share an etcd instead. */
const ETCD_BY_DIRECTORY = new Map<string, FakeEtcd>();

/** Creates a directory that is removed on disposal. */
export function temporaryDirectory(): Disposable & { readonly path: string } {
  const path = Deno.makeTempDirSync({ prefix: "distrilock-" });
  return { path, [Symbol.dispose]: () => Deno.removeSync(path, { recursive: true }) };
}

/** A daemon's addresses. */
export interface DaemonAddress {
  /** `distrilock://…` for the native protocol on TCP. */
  readonly url: string;
  /** `ws://…` for the same on WebSocket. */
  readonly webSocketUrl: string;
  readonly tcpPort: number;
  readonly httpPort: number;
}

/** Access rules by subject. See {@link writeAccessKeys}. */
type AccessRules = Readonly<Record<string, string>>;

/** The options of every test daemon. */
interface CommonOptions {
  readonly flags?: readonly string[];
  /**
   * The lock directory, which the caller removes. By default, the daemon has its own until it is disposed.
   */
  readonly directory?: string;
  /** Enables authentication, with the keys that `testAccessKey` returns for these subjects. */
  readonly accessKeys?: AccessRules | undefined;
}

/** Writes the access key file, if there are rules, and returns the flags that refer to it. */
function setUpAccessKeys(directory: string, rules: AccessRules | undefined): readonly string[] {
  if (!rules) return [];
  const path = `${directory}/access-keys`;
  writeAccessKeys(path, rules);
  return ["--access-keys", path];
}

/** Adds the lock directory to `flags`, if the store uses one. */
function storeFlags(directory: string, flags: readonly string[]): readonly string[] {
  const isOnDatabase = ["--etcd", "--etcd-managed", "--postgres"].some((flag) => flags.includes(flag));
  return isOnDatabase ? flags : ["--directory", directory, ...flags];
}

/** A daemon in this process. */
export interface StartedDaemon extends DaemonAddress, AsyncDisposable {
  readonly daemon: Daemon;
  /** The daemon's recent statistics. Each `sample()` adds a data point. */
  readonly statistics: Pick<Statistics, "sample">;
}

export interface DaemonFixtureOptions extends CommonOptions, Partial<DaemonOptions> {
  /**
   * Restricts {@link TEST_STORE}: "lock files" rules out databases, and "one server" also rules out a
   * standby.
   */
  readonly requires?: "lock files" | "one server" | undefined;
}

/** A daemon in this process, and its directory. */
export interface DaemonFixture extends StartedDaemon {
  readonly directory: string;
  /** Rewrites the file of the `accessKeys` option, and reloads it. */
  replaceAccessKeys(rules: AccessRules): Promise<void>;
}

/**
 * Starts an in-process daemon on the store that {@link TEST_STORE} selects, unless `flags` select one. A
 * failed assertion in the daemon fails the test as an uncaught error.
 */
export async function startDaemon(
  { directory, flags = [], accessKeys, ...options }: DaemonFixtureOptions = {},
): Promise<DaemonFixture> {
  await using stack = new AsyncDisposableStack();
  const path = directory ?? stack.use(temporaryDirectory()).path;
  // The pause after an invalid key would only slow the tests down.
  const pause = accessKeys ? [withLimit("refusalPauseMs", 1)] : [];
  const allFlags = [...setUpAccessKeys(path, accessKeys), ...pause, ...flags];
  const started = stack.use(await startOnTestStore(path, allFlags, options));
  const resources = stack.move();
  return {
    ...started,
    directory: path,
    async replaceAccessKeys(rules) {
      setUpAccessKeys(path, rules);
      await started.daemon.reloads.get("access-keys")!();
    },
    [Symbol.asyncDispose]: () => resources.disposeAsync(),
  };
}

async function startOnTestStore(
  directory: string,
  flags: readonly string[],
  { requires, ...options }: Omit<DaemonFixtureOptions, keyof CommonOptions>,
): Promise<StartedDaemon> {
  const start = () => startOne(directory, flags, options);
  const selectsDatabase = flags.some((flag) => /^--(etcd|postgres)/.test(flag));
  if (TEST_STORE === "lone" || requires === "one server" || selectsDatabase) return await start();
  if (TEST_STORE === "directory-standby" || requires === "lock files") return await startPair(start);
  if (TEST_STORE === "postgres-standby") {
    const url = await schemaFor(directory);
    return await startPair(() => startOne("", ["--postgres", url, ...flags], options));
  }
  const etcd = ETCD_BY_DIRECTORY.getOrInsert(directory, new FakeEtcd());
  return await startBehindStandby({ ...options, flags, etcd });
}

/**
 * Returns the URL of the schema that stands for a directory, on the server that `tests/run.ts` has started.
 */
async function schemaFor(directory: string): Promise<string> {
  const { runSql } = await import("../postgres/server.ts");
  const url = Deno.env.get("TEST_POSTGRES_URL")!;
  const schema = `test_${createHash("sha256").update(directory).digest("hex").slice(0, 16)}`;
  await runSql(url, `create schema if not exists ${schema}`);
  return `${url}?options=-csearch_path%3D${schema}`;
}

async function startOne(
  directory: string,
  flags: readonly string[],
  options: Partial<DaemonOptions>,
): Promise<StartedDaemon> {
  const config = readTestConfig([...ANY_PORTS, ...storeFlags(directory, flags)]);
  const allStatistics: Statistics[] = [];
  // With a real clock, short hello timeouts would be flaky under load.
  const clock = config.limits.helloTimeoutMs <= 200 ? steppingClock() : undefined;
  const database = options.joinCluster ? undefined : await loadDatabase(config);
  const daemon = await Daemon.start(config, {
    clock: clock ?? SYSTEM_CLOCK,
    createApp(parts) {
      allStatistics.push(parts.statistics);
      return createApp(parts);
    },
    ...database && { joinCluster: database.join },
    log: SILENT_LOG,
    onBroken: (error) => reportError(error),
    ...options,
  });
  const { tcp, http } = daemon.addresses;
  return {
    daemon,
    statistics: { sample: () => allStatistics.forEach((statistics) => statistics.sample()) },
    ...addressOf(tcp?.port ?? 0, http?.port ?? 0),
    [Symbol.asyncDispose]: () => daemon.stop().finally(clock?.[Symbol.dispose]),
  };
}

/** A clock driven by event loop iterations, so it does not advance while the process is stalled. */
export function steppingClock(): Clock & Disposable {
  const [stepMs, startMs] = [2, Date.now()];
  let nowMs = 0;
  const timer = setInterval(() => nowMs += stepMs, stepMs);
  return { now: () => nowMs, wallMs: () => startMs + nowMs, [Symbol.dispose]: () => clearInterval(timer) };
}

export interface FakeClusterOptions
  extends Partial<DaemonOptions>, Pick<DatabaseConnection, "sizes" | "monitor"> {
  readonly flags?: readonly string[];
  readonly etcd?: FakeEtcd;
  /** Identifies the daemon to {@link FakeEtcd.faultFor}. */
  readonly name?: string;
}

/** Starts a daemon on a fake etcd. The first one becomes active, and the others are standbys. */
export function startOnEtcd(
  { flags = [], etcd = new FakeEtcd(), name, sizes, monitor, ...options }: FakeClusterOptions = {},
): Promise<StartedDaemon> {
  return startOne("", ["--etcd", "http://127.0.0.1:1", ...flags], {
    ...options,
    joinCluster: (context) =>
      joinThrough(context, {
        ...etcd.connection(etcd.calls(name), etcdKeys(context.config.etcdPrefix)),
        peer: peerAddressOf(context.config),
        isEncrypted: false,
        sizes,
        monitor,
      }),
  });
}

/** Starts two daemons on a fake etcd, and returns the standby. */
export function startBehindStandby(options: FakeClusterOptions = {}): Promise<StartedDaemon> {
  const shared = { etcd: new FakeEtcd(), ...options };
  return startPair(() => startOnEtcd(shared));
}

/** Starts two daemons, and returns the standby. */
async function startPair(start: () => Promise<StartedDaemon>): Promise<StartedDaemon> {
  await using both = new AsyncDisposableStack();
  const active = both.use(await start());
  const standby = both.use(await start());
  // An operator changes the access keys on every host.
  const reloads = [...active.daemon.reloads].map(([name, reload]) => {
    const other = standby.daemon.reloads.get(name)!;
    return [name, () => Promise.all([reload(), other()]).then(() => {})] as const;
  });
  Object.defineProperty(standby.daemon, "reloads", { value: new Map(reloads) });
  const started = both.move();
  return { ...standby, statistics: active.statistics, [Symbol.asyncDispose]: () => started.disposeAsync() };
}

export interface DaemonProcessOptions extends CommonOptions {
  readonly environment?: Readonly<Record<string, string>>;
  /** Deno permissions to add to {@link daemonPermissions}. `-A` replaces those. */
  readonly permissions?: readonly string[];
  /** A wrapper such as `nsenter`, which must exec the daemon. */
  readonly through?: readonly string[];
  /** The path of another release's `server/main.ts`. */
  readonly main?: string;
}

/** One run of a daemon subprocess. Disposal kills it. */
interface DaemonRun extends DaemonAddress, AsyncDisposable {
  readonly pid: number;
  readonly status: Promise<Deno.CommandStatus>;
  /** The parsed log records so far. */
  readonly log: readonly { readonly event: string; readonly [field: string]: unknown }[];
  kill(signal: Deno.Signal): void;
}

/** A daemon subprocess, and its directory. */
export interface DaemonProcess extends DaemonRun {
  readonly directory: string;
  /**
   * Sends SIGKILL, unless the daemon has exited, and starts it again on the same directory and ports. `pid`,
   * `status` and `log` then belong to the new process. `flags` replace the original flags.
   */
  restart(flags?: readonly string[]): Promise<void>;
}

/** Permissions under which a daemon behaves as on macOS and Windows: no libc, and no access to /proc. */
export const WITHOUT_FFI = ["-A", "--deny-ffi"];

/** The documented minimal Deno permissions for a daemon. */
export function daemonPermissions(directory: string): string[] {
  using libc = Libc.open();
  return [
    `--allow-ffi=${libc.path}`,
    "--allow-net=127.0.0.1",
    // The daemon starts workers, which requires read access to their source.
    `--allow-read=${directory},${PROGRAM},${dirname(MAIN)}`,
    `--allow-write=${directory}`,
  ];
}

/** Starts a daemon subprocess and waits until it is ready. */
export async function startDaemonProcess(options: DaemonProcessOptions = {}): Promise<DaemonProcess> {
  await using stack = new AsyncDisposableStack();
  const directory = options.directory ?? stack.use(temporaryDirectory()).path;
  const [tcpPort, httpPort] = freePorts(2);
  const fixedFlags = [
    `--address=127.0.0.1:${tcpPort}`,
    `--http-address=127.0.0.1:${httpPort}`,
    ...setUpAccessKeys(directory, options.accessKeys),
  ];
  const start = (flags = options.flags ?? []) => spawnDaemon(directory, [...fixedFlags, ...flags], options);
  let run = await start();
  stack.defer(() => run[Symbol.asyncDispose]());
  const resources = stack.move();
  const daemon: DaemonProcess = {
    ...run,
    directory,
    async restart(flags) {
      await run[Symbol.asyncDispose]();
      run = await start(flags);
      Object.assign(daemon, { pid: run.pid, status: run.status, log: run.log, kill: run.kill });
    },
    [Symbol.asyncDispose]: () => resources.disposeAsync(),
  };
  return daemon;
}

async function spawnDaemon(
  directory: string,
  flags: readonly string[],
  { environment = {}, permissions = [], through = [], main = MAIN }: DaemonProcessOptions,
): Promise<DaemonRun> {
  const [program = "", ...before] = [...DIE_WITH_PARENT, ...through, Deno.execPath()];
  const child = new Deno.Command(program, {
    args: [
      ...before,
      "run",
      "--no-prompt",
      "--quiet",
      ...permissions.includes("-A") ? [] : daemonPermissions(directory),
      ...permissions,
      flags.some(isOverride) ? MAIN_WITH_OVERRIDES : main,
      ...storeFlags(directory, flags),
    ],
    // Deno's update check opens sockets, which would disturb tests that count them.
    env: { DENO_NO_UPDATE_CHECK: "1", ...environment },
    stdin: "null",
    stdout: "null",
    stderr: "piped",
  }).spawn();
  const log: { event: string; [field: string]: unknown }[] = [];
  const ready = Promise.withResolvers<void>();
  const reading = readLog(child.stderr, log, ready);
  await ready.promise;
  const { tcp, http } = log.find(({ event }) => event === "server.ready") as unknown as {
    tcp: string;
    http: string;
  };
  return {
    pid: child.pid,
    status: child.status,
    log,
    ...addressOf(portOf(tcp), portOf(http)),
    kill: (signal) => child.kill(signal),
    [Symbol.asyncDispose]: async () => {
      try {
        child.kill("SIGKILL");
      } catch (error) {
        // The process has already exited.
        if (!(error instanceof TypeError)) throw error;
      }
      await child.status;
      await reading;
    },
  };
}

/** A daemon subprocess whose disk can appear to be full. */
export interface FillableDaemon extends DaemonProcess {
  /** Makes all writes to files fail, or succeed again. */
  setDiskFull(isFull: boolean): void;
}

/** Starts a daemon subprocess whose writes fail when they exceed its file size limit. */
export async function startFillableDaemon(
  options: Omit<DaemonProcessOptions, "through"> = {},
): Promise<FillableDaemon> {
  const daemon = await startDaemonProcess({ ...options, through: ["env", "--ignore-signal=XFSZ"] });
  const setDiskFull = (isFull: boolean) => {
    const args = [`--pid=${daemon.pid}`, `--fsize=${isFull ? 0 : "unlimited"}:`];
    ok(new Deno.Command("prlimit", { args }).outputSync().success);
  };
  return Object.assign(daemon, { setDiskFull });
}

async function readLog(
  stderr: ReadableStream<Uint8Array<ArrayBuffer>>,
  log: { event: string; [field: string]: unknown }[],
  ready: PromiseWithResolvers<void>,
): Promise<void> {
  let rest = "";
  for await (const text of stderr.pipeThrough(new TextDecoderStream())) {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) {
      if (!line.startsWith("{")) console.error(`daemon: ${line}`);
      else log.push(JSON.parse(line));
      if (log.at(-1)?.event === "server.ready") ready.resolve();
    }
  }
  ready.reject(new Error(`the daemon ended before it was ready: ${rest || JSON.stringify(log)}`));
}

function portOf(address: string): number {
  return Number(address.slice(address.lastIndexOf(":") + 1));
}

function addressOf(tcpPort: number, httpPort: number): DaemonAddress {
  const url = `distrilock://127.0.0.1:${tcpPort}`;
  return { url, webSocketUrl: `ws://127.0.0.1:${httpPort}/v1/ws`, tcpPort, httpPort };
}

/** Returns the samples of `/metrics`, by name and labels. */
export async function scrape(httpPort: number): Promise<ReadonlyMap<string, number>> {
  const text = await (await fetch(`http://127.0.0.1:${httpPort}/metrics`)).text();
  const lines = text.split("\n").filter((line) => line !== "" && !line.startsWith("#"));
  return new Map(lines.map((line) => {
    const at = line.lastIndexOf(" ");
    return [line.slice(0, at), Number(line.slice(at + 1))];
  }));
}

/** Waits until `count` sessions have opened and closed, and returns how many locks they requested. */
export async function acquiresAfterSessions({ httpPort }: DaemonAddress, count: number): Promise<number> {
  const samples = await eventually(`${count} sessions have opened and closed`, async () => {
    const samples = await scrape(httpPort);
    const isOver = samples.get("distrilock_sessions_opened_total") === count &&
      !samples.get('distrilock_sessions{transport="tcp",state="connected"}');
    return isOver && samples;
  });
  return [...samples].filter(([name]) => name.startsWith("distrilock_acquires_total"))
    .reduce((sum, [, value]) => sum + value, 0);
}

/** Reads held and waiting counts by mode, and the number of lost locks, from `/metrics`. */
export async function scrapeLocks(httpPort: number): Promise<Readonly<Record<string, number>>> {
  const samples = [...await scrape(httpPort)].filter(([sample, value]) =>
    value > 0 && /^distrilock_(locks_held|waiters|losses_total)/.test(sample)
  );
  return Object.fromEntries(samples);
}
