/**
 * Starts the command, with workarounds for its termination by a real-time signal (34 to 64). The runtimes
 * have no names for those signals. Node then reports exit code 0, which `once` would record as a success, and
 * Deno throws an error that no caller can catch.
 *
 * On Node, the true status is only visible in `/proc`, until the parent thread's event loop reaps the
 * process. A worker thread therefore starts the command, and blocks its own loop until this thread has read
 * the status. A shell in between could report the status too, but would take the command's place as the
 * session leader and as the target of signals.
 *
 * Sources: signal(7), wait(2), proc_pid_stat(5).
 *
 * @module
 */
import { type ChildProcess, spawn, type SpawnOptions } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { constants } from "node:os";
import type { Worker } from "node:worker_threads";
import { printMessage, process } from "./output.ts";

/** How a command has ended: with the exit code that a shell would report, or before it has started. */
export type Ending = { readonly exitCode: number } | { readonly error: NodeJS.ErrnoException };

export interface Spawned {
  /** Undefined if the command has failed to start. */
  readonly pid: number | undefined;
  readonly ended: Promise<Ending>;
}

/** The shared word is first `STARTING`, then the pid or `NO_PID`, and then `MAY_REAP`. */
const STARTING = 0;
const NO_PID = -1;
const MAY_REAP = -2;
/** Guards against a missed SIGCHLD, which would keep the lock for ever. */
const POLL_MS = 1_000;

const WORKER_SOURCE = `
const { parentPort } = require("node:worker_threads");
const { spawn } = require("node:child_process");
const fail = ({ code, message, syscall }) => parentPort.postMessage({ error: { code, message, syscall } });
parentPort.on("message", ({ program, args, options, state }) => {
  let pid;
  try {
    const child = spawn(program, args, options);
    child.once("error", fail).once("exit", (code, signal) => parentPort.postMessage({ code, signal }));
    pid = child.pid;
  } catch (error) {
    fail(error);
  }
  Atomics.store(state, 0, pid ?? ${NO_PID});
  Atomics.notify(state, 0);
  if (pid !== undefined) Atomics.wait(state, 0, pid);
});
parentPort.postMessage("ready");`;

type WorkerReport =
  | { readonly error: NodeJS.ErrnoException }
  | { readonly code: number | null; readonly signal: NodeJS.Signals | null };

type WorkerStart = { readonly worker: Worker } | { readonly error: Error };

/** The start of the next worker, until {@link prepareSpawn} has taken its result. */
let startingWorker: Promise<WorkerStart> | undefined;
/** The idle worker. It starts one command. */
let preparedWorker: Worker | undefined;

/** Returns the shell's exit code for termination by a signal: 128 plus the signal number. */
export function exitCodeOfSignal(signal: NodeJS.Signals): number {
  return 128 + constants.signals[signal];
}

/**
 * Begins the work of {@link prepareSpawn} in the background. A thread takes longer to start than a free lock
 * takes to acquire, so call this before connecting.
 */
export function prepareSpawnEarly(): void {
  const isNode = process.versions.deno === undefined && process.versions.bun === undefined;
  if (isNode && process.platform === "linux" && !preparedWorker) startingWorker ??= startWorker();
}

/** Starts the worker for the next {@link spawnCommand}, if this runtime needs one and allows it. */
export async function prepareSpawn(): Promise<void> {
  prepareSpawnEarly();
  const start = await startingWorker;
  startingWorker = undefined;
  if (start === undefined) return;
  if ("worker" in start) preparedWorker = start.worker;
  else printMessage(`Cannot start a thread, so a real-time signal would go unnoticed: ${start.error.message}`);
}

async function startWorker(): Promise<WorkerStart> {
  const threads = await import("node:worker_threads");
  try {
    const worker = new threads.Worker(WORKER_SOURCE, {
      eval: true,
      // Without the options and the environment, the worker skips the application's `--require` scripts.
      execArgv: [],
      env: {},
      // Otherwise Node opens the CLI's standard streams, which makes their pipes non-blocking for all writers.
      stdout: true,
      stderr: true,
    });
    await once(worker, "message");
    worker.unref();
    return { worker };
  } catch (error) {
    // A limit on threads, or Node's permission model, should not keep the command from running.
    return { error: error as Error };
  }
}

/** Like `spawn`. Node emits some errors of the start and throws others, and this function does the same. */
export function spawnCommand(program: string, args: readonly string[], options: SpawnOptions): Spawned {
  const worker = preparedWorker;
  preparedWorker = undefined;
  return worker ? spawnInWorker(worker, program, args, options) : observe(spawn(program, args, options));
}

/** Follows a process that this thread has started. */
export function observe(child: ChildProcess): Spawned {
  const ended = new Promise<Ending>((resolve) => {
    child.once("error", (error) => resolve({ error }));
    child.once("exit", (code, signal) => resolve({ exitCode: code ?? exitCodeOfSignal(signal!) }));
    if (process.versions.deno === undefined) return;
    const onRejection = (reason: unknown) => {
      // The text is all that Deno reveals about the signal.
      const [, signal] = /^TypeError: Invalid signal: (\d+)$/.exec(String(reason)) ?? [];
      if (signal === undefined) throw reason;
      // The signal may have terminated another child, and the command must not outlive its lock.
      if (readStatus(child.pid) !== "unknown") return;
      process.off("unhandledRejection", onRejection);
      resolve({ exitCode: 128 + Number(signal) });
    };
    process.on("unhandledRejection", onRejection);
    child.once("close", () => process.off("unhandledRejection", onRejection));
  });
  return { pid: child.pid, ended };
}

function spawnInWorker(
  worker: Worker,
  program: string,
  args: readonly string[],
  options: SpawnOptions,
): Spawned {
  const state = new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
  let fatalSignal = 0;
  const check = () => {
    const status = readStatus(pid);
    if (status === "running") return;
    if (status !== "unknown") fatalSignal = status.signal;
    clearInterval(timer);
    process.off("SIGCHLD", check);
    Atomics.store(state, 0, MAY_REAP);
    Atomics.notify(state, 0);
  };
  process.on("SIGCHLD", check);
  const timer = setInterval(check, POLL_MS);
  const ended = new Promise<Ending>((resolve) => {
    worker.once("message", (report: WorkerReport) => {
      check();
      void worker.terminate();
      if ("error" in report) resolve(report);
      else if (fatalSignal > 0) resolve({ exitCode: 128 + fatalSignal });
      else resolve({ exitCode: report.code ?? exitCodeOfSignal(report.signal!) });
    });
  });
  worker.ref();
  worker.postMessage({ program, args, options, state });
  Atomics.wait(state, 0, STARTING);
  const pid = state[0] === NO_PID ? undefined : state[0];
  return { pid, ended };
}

/**
 * Reads the state of a child. For one that has exited but is not reaped, returns the signal that has
 * terminated it, or 0. Linux also reports 0 for a program of another user.
 */
function readStatus(pid: number | undefined): "running" | "unknown" | { readonly signal: number } {
  let line: string;
  try {
    line = readFileSync(`/proc/${pid}/stat`, "latin1");
  } catch {
    // The process has been reaped, or /proc does not show it.
    return "unknown";
  }
  // These begin with the third field, because the second is a name that can contain spaces.
  const fields = line.slice(line.lastIndexOf(")") + 2).split(" ");
  const [state, threadCount, waitStatus] = [fields[0], Number(fields[17]), Number(fields[49])];
  return state === "Z" && threadCount <= 1 ? { signal: waitStatus & 0x7f } : "running";
}
