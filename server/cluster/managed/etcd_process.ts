/**
 * Runs an etcd child process and manages the member's directory, which one daemon locks at a time. etcd runs
 * in its own process group, so Ctrl-C in a terminal reaches only the daemon, which then stops etcd.
 *
 * If the daemon is killed, etcd keeps running and holds on to its ports and data. Its pid is therefore stored
 * in the directory, and the next daemon terminates the orphan before starting a new process.
 *
 * Source: proc_pid_stat(5). The name in parentheses and the start time (field 22) guard against pid reuse.
 * The thread count (field 20) matters because the state (field 3) can show a zombie main thread while other
 * threads still hold the ports.
 *
 * @module
 */
import { lstatSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { type KernelTextCalls, type Libc, readKernelText } from "../../../ffi/libc.ts";
import { bindAddress } from "../../net/dual_stack.ts";
import { assert } from "../../runtime/assert.ts";
import type { Log } from "../../runtime/log.ts";
import { withErrorContext } from "../../runtime/system_error.ts";
import {
  dataDirectory,
  hostName,
  listenHost,
  logDirectory,
  type ManagedCluster,
  MemberError,
} from "../../config/managed_cluster.ts";

const PROGRAM = "etcd";
/** The oldest supported version. */
const VERSION_MIN = [3, 4] as const;
/** How many recent error messages are kept to explain an exit. */
const MESSAGES_MAX = 5;
/** Log levels that are forwarded. Warnings about unreachable members would come every few seconds. */
const FORWARDED_LEVELS = new Set(["error", "dpanic", "panic", "fatal"]);
/** Log fields that are dropped. The others carry details, such as the name of a rejected variable. */
const LOG_METADATA = new Set(["ts", "caller", "logger", "stacktrace"]);
/** etcd reports its removal only in its log. */
const REMOVAL_MESSAGE = "the member has been permanently removed from the cluster";
/** Timeout for a graceful shutdown, which may include a leadership transfer. */
const STOP_MS = 5_000;

const ENVIRONMENT = {
  // Prevent etcd from sending its own readiness notification to systemd.
  NOTIFY_SOCKET: "",
  // etcd would reach the other members through HTTP_PROXY or HTTPS_PROXY.
  NO_PROXY: "*",
  no_proxy: "*",
};

/** How an etcd process exited. */
export interface ExitStatus {
  readonly code: number;
  readonly signal: string | null;
  /** The last error messages that etcd logged. */
  readonly output: string;
}

/** A running etcd process. */
export class EtcdProcess {
  readonly pid: number;
  /** Resolves when the process exits. */
  readonly exited: Promise<ExitStatus>;
  readonly #child: Deno.ChildProcess;
  readonly #log: Log;
  readonly #output: string[] = [];
  #wasPlain = false;
  #hasExited = false;
  #wasRemoved = false;

  /** Starts the process. Throws a {@link MemberError}. */
  constructor(args: readonly string[], log: Log) {
    this.#log = log;
    this.#child = spawn(args);
    this.pid = this.#child.pid;
    this.exited = this.#run();
  }

  get hasExited(): boolean {
    return this.#hasExited;
  }

  /** Whether the process has learned that it is no longer a member of its cluster. It then exits. */
  get wasRemoved(): boolean {
    return this.#wasRemoved;
  }

  /** Sends SIGTERM, then SIGKILL after a timeout. */
  async stop(): Promise<ExitStatus> {
    this.#signal("SIGTERM");
    const timer = setTimeout(() => this.kill(), STOP_MS);
    const end = await this.exited;
    clearTimeout(timer);
    return end;
  }

  kill(): void {
    this.#signal("SIGKILL");
  }

  #signal(signal: Deno.Signal): void {
    if (!this.#hasExited) this.#child.kill(signal);
  }

  async #run(): Promise<ExitStatus> {
    const listening = this.#readLog();
    const { code, signal } = await this.#child.status;
    this.#hasExited = true;
    await listening;
    return { code, signal, output: this.#output.join("; ") };
  }

  async #readLog(): Promise<void> {
    let rest = "";
    for await (const text of this.#child.stderr.pipeThrough(new TextDecoderStream())) {
      const lines = (rest + text).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) this.#handleLine(line);
    }
    if (rest !== "") this.#handleLine(rest);
  }

  #handleLine(line: string): void {
    const { level, output, isFault } = parseLine(line);
    if (output.includes(REMOVAL_MESSAGE)) this.#wasRemoved = true;
    const isForwarded = level === undefined || FORWARDED_LEVELS.has(level);
    if (isForwarded) this.#log.warn("etcd.output", { output });
    // In a run of non-JSON lines, only the first gives the cause. The rest is a stack trace or usage text.
    const isContinuation = level === undefined && this.#wasPlain;
    this.#wasPlain = level === undefined;
    if (isContinuation || (!isForwarded && !isFault)) return;
    this.#output.push(output);
    if (this.#output.length > MESSAGES_MAX) this.#output.shift();
  }
}

/** Throws a {@link MemberError} unless a supported etcd version is installed. */
export async function checkEtcdVersion(): Promise<void> {
  const text = await readVersion();
  const [, version = "", major, minor] = /^etcd Version: ((\d+)\.(\d+)\S*)/m.exec(text) ?? [];
  const [majorMin, minorMin] = VERSION_MIN;
  if (Number(major) > majorMin || (Number(major) === majorMin && Number(minor) >= minorMin)) return;
  const found = version === "" ? "`etcd --version` printed no version" : `found version ${version}`;
  throw new MemberError(`Cannot run etcd: ${found}. Install etcd ${majorMin}.${minorMin} or later.`);
}

/**
 * Throws a {@link MemberError} unless this member's ports are free. Otherwise our etcd would fail to start,
 * and another etcd on those ports could be mistaken for it.
 */
export function checkPorts({ self }: Pick<ManagedCluster, "self">): void {
  const host = bindAddress(listenHost(self));
  for (const port of [self.port, self.port + 1]) {
    try {
      Deno.listen({ hostname: host, port }).close();
    } catch (cause) {
      if (!(cause instanceof Error)) throw cause;
      const where = hostName({ host, port });
      const advice = cause instanceof Deno.errors.AddrInUse
        ? " If a system etcd service is running, stop it or choose other ports in --etcd-managed."
        : "";
      throw new MemberError(`Cannot run etcd: cannot listen on ${where}: ${cause.message}.${advice}`, {
        cause,
      });
    }
  }
}

async function readVersion(): Promise<string> {
  try {
    const command = new Deno.Command(PROGRAM, { args: ["--version"], stdin: "null", stderr: "null" });
    return new TextDecoder().decode((await command.output()).stdout);
  } catch (error) {
    throw toMemberError(error);
  }
}

function spawn(args: readonly string[]): Deno.ChildProcess {
  try {
    return new Deno.Command(PROGRAM, {
      args: [...args],
      env: ENVIRONMENT,
      stdin: "null",
      stdout: "null",
      stderr: "piped",
      detached: true,
    }).spawn();
  } catch (error) {
    throw toMemberError(error);
  }
}

function toMemberError(error: unknown): unknown {
  const { NotFound, NotCapable } = Deno.errors;
  if (error instanceof NotFound) {
    const advice = "Install it (on Debian: apt-get install etcd-server).";
    return new MemberError(`Cannot run etcd: it was not found in PATH. ${advice}`, { cause: error });
  }
  if (error instanceof NotCapable) {
    return new MemberError("Cannot run etcd: permission denied. Run Deno with --allow-run=etcd.", {
      cause: error,
    });
  }
  return error;
}

/** Parses an etcd log line. Lines are JSON, except before the logger is set up and after it is closed. */
function parseLine(
  line: string,
): { readonly level?: string; readonly output: string; readonly isFault: boolean } {
  try {
    const { level, msg, error, ...fields } = JSON.parse(line);
    const isFault = typeof error === "string";
    if (typeof msg === "string") {
      const details = Object.entries(fields).filter(([key]) => !LOG_METADATA.has(key))
        .map(([key, value]) => `${key}=${JSON.stringify(value)}`);
      return { level, output: [isFault ? `${msg}: ${error}` : msg, ...details].join(" "), isFault };
    }
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
  }
  return { output: line, isFault: false };
}

const SIGKILL = 9;
const SIGTERM = 15;
/** The polling interval while an orphan shuts down, and the number of polls before SIGKILL. */
const POLL_MS = 50;
const POLLS_MAX = 100;
/** Indices into the /proc/PID/stat fields after the name, which start with field 3. */
const STATE_AT = 3 - 3;
const THREADS_AT = 20 - 3;
const START_AT = 22 - 3;

/** The required system calls. */
export type ProcessCalls = KernelTextCalls & Pick<Libc, "kill">;

/** Whether the member has Raft history. Like etcd, this checks for a write-ahead log. */
export function hasHistory(cluster: Pick<ManagedCluster, "directory">): boolean {
  try {
    return [...Deno.readDirSync(logDirectory(cluster))].some(({ name }) => name.endsWith(".wal"));
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return false;
    throw error;
  }
}

/** A member's directory, locked until this object is disposed. */
export class MemberDirectory implements Disposable {
  readonly #cluster: ManagedCluster;
  readonly #file: Deno.FsFile;
  readonly #calls: ProcessCalls;

  /** Creates the directory if necessary and locks it. Throws a {@link MemberError} or an OS error. */
  constructor(cluster: ManagedCluster, calls: ProcessCalls) {
    const { directory } = cluster;
    this.#cluster = cluster;
    this.#calls = calls;
    const path = `${directory}/etcd.pid`;
    // Accessible to this user only, as etcd requires.
    this.#file = withErrorContext(`Cannot create the directory ${JSON.stringify(directory)}`, () => {
      // Ignoring data that was put in the wrong place would reset the fencing tokens.
      if (lstatSync(`${directory}/member`, { throwIfNoEntry: false })) {
        const expected = `${dataDirectory(cluster)}/member`;
        throw new MemberError(
          `Cannot run etcd: found misplaced data in ${directory}/member. Move it to ${expected}.`,
        );
      }
      Deno.mkdirSync(dataDirectory(cluster), { recursive: true, mode: 0o700 });
      // With a symlink, the directory's owner could make a daemon running as root overwrite any file.
      if (lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink()) {
        throw new MemberError(`Cannot run etcd: ${path} is a symbolic link. Remove it.`);
      }
      return Deno.openSync(path, { create: true, read: true, write: true });
    });
    if (this.#file.tryLockSync(true)) return;
    this.#file.close();
    throw new MemberError(
      `Cannot run etcd: another daemon is using ${
        JSON.stringify(directory)
      }. Stop it, or use another directory.`,
    );
  }

  get hasHistory(): boolean {
    return hasHistory(this.#cluster);
  }

  /** Removes the leftover data of a member that has no write-ahead log, so that a new member starts clean. */
  clear(): void {
    assert(!this.hasHistory, "data with a write-ahead log is never removed");
    try {
      Deno.removeSync(`${dataDirectory(this.#cluster)}/member`, { recursive: true });
    } catch (error) {
      if (!(error instanceof Deno.errors.NotFound)) throw error;
    }
  }

  /** Writes the pid file. The process name is not checked, because it is still the parent's until exec. */
  writePid(pid: number): void {
    this.#file.truncateSync();
    this.#file.seekSync(0, Deno.SeekMode.Start);
    this.#file.writeSync(new TextEncoder().encode(`${pid} ${this.#describe(pid)?.start ?? ""}\n`));
  }

  /** Terminates an etcd process left behind by a previous daemon. Resolves to its pid, if there was one. */
  async stopOrphan(): Promise<number | undefined> {
    const buffer = new Uint8Array(64);
    const length = this.#file.readSync(buffer) ?? 0;
    const [pid = 0, start] = new TextDecoder().decode(buffer.subarray(0, length)).split(" ").map(Number);
    const isAlive = () => {
      const found = this.#describe(pid);
      // Match a substring, because a wrapper script may exec a name such as `etcd-3.5`.
      return found?.name.includes(PROGRAM) && found.start === start;
    };
    if (!isAlive()) return undefined;
    for (let polls = 0; isAlive(); polls++) {
      if (polls === 0) this.#calls.kill(pid, SIGTERM);
      else if (polls === POLLS_MAX) this.#calls.kill(pid, SIGKILL);
      await sleep(POLL_MS);
    }
    return pid;
  }

  [Symbol.dispose](): void {
    // Unlock explicitly: a child between fork and exec shares the descriptor, and would keep the lock.
    this.#file.unlockSync();
    this.#file.close();
  }

  /** Returns a process's name and start time, or undefined if it has exited. */
  #describe(pid: number): { readonly name: string; readonly start: number } | undefined {
    const text = readKernelText(this.#calls, `/proc/${pid}/stat`);
    const [, name, fields] = /^\d+ \((.*)\) (.*)$/s.exec(text ?? "") ?? [];
    const values = fields?.split(" ") ?? [];
    const hasEnded = values[STATE_AT] === "Z" && Number(values[THREADS_AT]) <= 1;
    return name === undefined || hasEnded ? undefined : { name, start: Number(values[START_AT]) };
  }
}
