/**
 * Real daemons for tests: in this process, where a test wants to be quick, or as processes of their own with
 * the narrow permissions that the README names, where it wants to kill them.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { globSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { Libc } from "../../ffi/libc.ts";
import { type Clock, SYSTEM_CLOCK } from "../../server/runtime/clock.ts";
import { SILENT_LOG } from "../../server/runtime/log.ts";
import { Daemon, type DaemonOptions } from "../../server/daemon.ts";
import { openEtcdStore } from "../../server/store/etcd/open_store.ts";
import { createApp } from "../../server/api/rest/routes.ts";
import type { History } from "../../server/observe/history.ts";
import { EtcdStore } from "../../server/store/etcd/etcd_store.ts";
import type { StoreEffect } from "../../server/store/store.ts";
import { eventually } from "./eventually.ts";
import { FakeEtcd } from "./fake_etcd.ts";
import { isOverride, readTestConfig } from "./limits.ts";
import { BOUND } from "./tools.ts";
import { freePorts } from "./ports.ts";

const MAIN = fileURLToPath(new URL("../../server/main.ts", import.meta.url));
const MAIN_WITH_OVERRIDES = fileURLToPath(new URL("./limits.ts", import.meta.url));
const PROGRAM = fileURLToPath(new URL("../../", import.meta.url));
const ANY_PORTS = ["--address", "127.0.0.1:0", "--http-address", "127.0.0.1:0"];

/** A directory of its own for one test, removed at the end. */
export function temporaryDirectory(): Disposable & { readonly path: string } {
  const path = Deno.makeTempDirSync({ prefix: "distrilock-" });
  return { path, [Symbol.dispose]: () => Deno.removeSync(path, { recursive: true }) };
}

/** Where a test finds a daemon. */
export interface Place {
  /** `distrilock://…` for the native protocol on TCP. */
  readonly url: string;
  /** `ws://…` for the same on WebSocket. */
  readonly webSocketUrl: string;
  readonly tcpPort: number;
  readonly httpPort: number;
}

/** The flags, and the directory of the locks where they are in one. */
function storeFlags(directory: string, flags: readonly string[]): readonly string[] {
  const isOnEtcd = flags.includes("--etcd") || flags.includes("--etcd-managed");
  return isOnEtcd ? flags : ["--directory", directory, ...flags];
}

/** A daemon in this process. */
export interface StartedDaemon extends Place, AsyncDisposable {
  readonly daemon: Daemon;
  /** What it remembers of its last minutes: a sample is a step of that. */
  readonly history: Pick<History, "sample">;
}

/** Starts a daemon in this process. A rule that it breaks fails the test as an uncaught error. */
export async function startDaemon(
  directory: string,
  flags: readonly string[] = [],
  options: Partial<DaemonOptions> = {},
): Promise<StartedDaemon> {
  const config = readTestConfig([...ANY_PORTS, ...storeFlags(directory, flags)]);
  const remembered: History[] = [];
  // Else a test would have to send its bytes within so short a time, however busy the machine is.
  const clock = config.limits.helloTimeoutMs <= 200 ? steppingClock() : undefined;
  const daemon = await Daemon.start(config, {
    clock: clock ?? SYSTEM_CLOCK,
    createApp(parts) {
      remembered.push(parts.history);
      return createApp(parts);
    },
    openEtcdStore,
    log: SILENT_LOG,
    onBroken: (error) => reportError(error),
    ...options,
  });
  const { tcp, http } = daemon.addresses;
  return {
    daemon,
    history: { sample: () => remembered.forEach((history) => history.sample()) },
    ...place(tcp?.port ?? 0, http?.port ?? 0),
    [Symbol.asyncDispose]: () => daemon.stop().finally(clock?.[Symbol.dispose]),
  };
}

/** A clock that counts turns of the event loop, and so not the time for which this process stands still. */
export function steppingClock(): Clock & Disposable {
  const [stepMs, startMs] = [2, Date.now()];
  let nowMs = 0;
  const timer = setInterval(() => nowMs += stepMs, stepMs);
  return { now: () => nowMs, wallMs: () => startMs + nowMs, [Symbol.dispose]: () => clearInterval(timer) };
}

/** Starts a daemon on a cluster in memory; `onEffect` hears what its store says. */
export function startOnEtcd(
  {
    flags = [],
    etcd = new FakeEtcd(),
    run = "run",
    Store = EtcdStore,
    onEffect = () => {},
    log = SILENT_LOG,
  }: {
    readonly flags?: readonly string[];
    readonly etcd?: FakeEtcd;
    /** Tells it from other daemons of the cluster. */
    readonly run?: string;
    readonly Store?: typeof EtcdStore;
    readonly onEffect?: (effect: StoreEffect) => void;
    readonly log?: DaemonOptions["log"];
  },
): Promise<StartedDaemon> {
  return startDaemon("", ["--etcd", "http://127.0.0.1:1", ...flags], {
    log,
    openEtcdStore: (_config, { effects, ...parts }) => {
      const times = { leaseMs: 10_000, callMs: 2_000, restMs: 1 };
      const host = { clock: "host", zeroMs: 0 };
      const emit = (effect: StoreEffect) => {
        onEffect(effect);
        effects(effect);
      };
      return new Store({ ...parts, emit, times, host, calls: etcd.calls(), prefix: "t/", run });
    },
  });
}

/** A daemon as a process of its own. */
export interface DaemonProcess extends Place, AsyncDisposable {
  readonly pid: number;
  readonly status: Promise<Deno.CommandStatus>;
  /** What it logged so far, an object a line. */
  readonly log: readonly { readonly event: string; readonly [field: string]: unknown }[];
  /** Sends a signal. */
  kill(signal: Deno.Signal): void;
}

/** The permissions that a daemon needs, as the README names them. */
export function daemonPermissions(directory: string, hasWorkers = false): string[] {
  using libc = Libc.open();
  return [
    `--allow-ffi=${libc.path}`,
    "--allow-net=127.0.0.1",
    // A daemon on NFS has workers, which are read like files.
    `--allow-read=${directory}${hasWorkers ? `,${PROGRAM}` : ""}`,
    `--allow-write=${directory}`,
  ];
}

/**
 * Starts a daemon process and waits until it says that it is ready. `through` is a command that runs the one
 * that is given behind it, such as `nsenter`; it must become it; the daemon gets the permissions of one on
 * NFS then.
 */
export async function startDaemonProcess(
  directory: string,
  flags: readonly string[] = [],
  environment: Readonly<Record<string, string>> = {},
  morePermissions: readonly string[] = [],
  through: readonly string[] = [],
): Promise<DaemonProcess> {
  const [program = "", ...before] = [...BOUND, ...through, Deno.execPath()];
  const [tcpPort, httpPort] = freePorts(2);
  const ports = [`--address=127.0.0.1:${tcpPort}`, `--http-address=127.0.0.1:${httpPort}`];
  const child = new Deno.Command(program, {
    args: [
      ...before,
      "run",
      "--no-prompt",
      "--quiet",
      ...daemonPermissions(directory, through.length > 0),
      ...morePermissions,
      flags.some(isOverride) ? MAIN_WITH_OVERRIDES : MAIN,
      ...ports,
      ...storeFlags(directory, flags),
    ],
    // The runtime's search for a newer release has sockets for a moment, and tests count the daemon's.
    env: { DENO_NO_UPDATE_CHECK: "1", ...environment },
    stdin: "null",
    stdout: "null",
    stderr: "piped",
  }).spawn();
  const log: { event: string; [field: string]: unknown }[] = [];
  const ready = Promise.withResolvers<void>();
  const reading = readLog(child.stderr, log, ready);
  await ready.promise;
  const { tcp, http } = log.find(({ event }) => event === "daemon.ready") as unknown as {
    tcp: string;
    http: string;
  };
  return {
    pid: child.pid,
    status: child.status,
    log,
    ...place(portOf(tcp), portOf(http)),
    kill: (signal) => child.kill(signal),
    [Symbol.asyncDispose]: async () => {
      try {
        child.kill("SIGKILL");
      } catch (error) {
        // It has ended already.
        if (!(error instanceof TypeError)) throw error;
      }
      await child.status;
      await reading;
    },
  };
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
      if (log.at(-1)?.event === "daemon.ready") ready.resolve();
    }
  }
  ready.reject(new Error(`the daemon ended before it was ready: ${rest || JSON.stringify(log)}`));
}

function portOf(address: string): number {
  return Number(address.slice(address.lastIndexOf(":") + 1));
}

function place(tcpPort: number, httpPort: number): Place {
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

/** Waits until `count` sessions came to a daemon and ended. Returns how many locks they asked for. */
export async function locksOfVisitors({ httpPort }: Place, count: number): Promise<number> {
  const samples = await eventually(`${count} sessions, which have ended`, async () => {
    const samples = await scrape(httpPort);
    const isOver = samples.get("distrilock_sessions_opened_total") === count &&
      !samples.get('distrilock_sessions{transport="tcp",state="connected"}');
    return isOver && samples;
  });
  return [...samples].filter(([name]) => name.startsWith("distrilock_acquires_total"))
    .reduce((sum, [, value]) => sum + value, 0);
}

/** Returns how many locks and waits `/metrics` tells of, by mode, and how many were lost. */
export async function scrapeLocks(httpPort: number): Promise<Readonly<Record<string, number>>> {
  const samples = [...await scrape(httpPort)].filter(([sample, value]) =>
    value > 0 && /^distrilock_(locks_held|waiters|losses_total)/.test(sample)
  );
  return Object.fromEntries(samples);
}

/** Until it is disposed, a daemon can neither write a file nor delete its journal: as on a read-only disk. */
export function failDisk({ pid }: { readonly pid: number }, directory: string): Disposable {
  const [journal = ""] = globSync(`${directory}/.distrilock/journal-*`);
  ok(new Deno.Command("prlimit", { args: [`--pid=${pid}`, "--fsize=0"] }).outputSync().success);
  Deno.renameSync(journal, `${journal}.aside`);
  Deno.mkdirSync(journal);
  return {
    [Symbol.dispose]() {
      Deno.removeSync(journal);
      Deno.renameSync(`${journal}.aside`, journal);
    },
  };
}
