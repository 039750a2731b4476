/**
 * Runs one process of etcd, and manages the directory of its member, which belongs to one daemon at a time.
 * The process has a separate process group. So Ctrl-C in a terminal reaches only the daemon, which then stops
 * the process.
 *
 * When a daemon is killed, its etcd keeps running as a member, with its ports and data. So the process id is
 * stored in the directory, and the next daemon ends that process before it starts another one.
 *
 * Source: proc_pid_stat(5): the name in brackets, and field 22, the start time; together they identify a
 * process. Field 20 is its number of threads: the first one may have ended, as the state in field 3 says,
 * while others still have its ports.
 *
 * @module
 */
import { lstatSync } from "node:fs";
import { setTimeout as rest } from "node:timers/promises";
import { type KernelTextCalls, type Libc, readKernelText } from "../../../../ffi/libc.ts";
import { assert } from "../../../runtime/assert.ts";
import type { Log } from "../../../runtime/log.ts";
import { orSay } from "../../../runtime/system_error.ts";
import {
  dataDirectory,
  hostName,
  listenHost,
  logDirectory,
  type ManagedCluster,
  MemberError,
} from "./managed_cluster.ts";

const PROGRAM = "etcd";
/** The oldest supported version. */
const VERSION_LEAST = [3, 4] as const;
/** Number of its last messages that are kept. */
const MESSAGES_MAX = 5;
/** Log levels that are forwarded. Warnings about unreachable members would come every few seconds. */
const LOUD = new Set(["error", "dpanic", "panic", "fatal"]);
/** Log fields that are dropped. The others carry details, such as the name of a rejected variable. */
const LOG_METADATA = new Set(["ts", "caller", "logger", "stacktrace"]);
/** Time limit for a regular stop, in milliseconds: it may have to transfer its leadership. */
const STOP_MS = 5_000;

/** The end of a process. */
export interface End {
  readonly code: number;
  readonly signal: string | null;
  /** Its last messages. */
  readonly said: string;
}

/** A running process of etcd. */
export class EtcdProcess {
  readonly pid: number;
  /** Resolves when it has ended for any reason. */
  readonly ended: Promise<End>;
  readonly #child: Deno.ChildProcess;
  readonly #log: Log;
  readonly #said: string[] = [];
  #wasPlain = false;
  #isOver = false;

  /** Starts the process. Throws a {@link MemberError}. */
  constructor(args: readonly string[], log: Log) {
    this.#log = log;
    this.#child = spawn(args);
    this.pid = this.#child.pid;
    this.ended = this.#run();
  }

  /** Stops the process, and kills it after a time limit. */
  async stop(): Promise<End> {
    this.#signal("SIGTERM");
    const timer = setTimeout(() => this.kill(), STOP_MS);
    const end = await this.ended;
    clearTimeout(timer);
    return end;
  }

  /** Kills the process. */
  kill(): void {
    this.#signal("SIGKILL");
  }

  #signal(signal: Deno.Signal): void {
    if (!this.#isOver) this.#child.kill(signal);
  }

  async #run(): Promise<End> {
    const listening = this.#listen();
    const { code, signal } = await this.#child.status;
    this.#isOver = true;
    await listening;
    return { code, signal, said: this.#said.join("; ") };
  }

  async #listen(): Promise<void> {
    let rest = "";
    for await (const text of this.#child.stderr.pipeThrough(new TextDecoderStream())) {
      const lines = (rest + text).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) this.#hear(line);
    }
    if (rest !== "") this.#hear(rest);
  }

  #hear(line: string): void {
    const { level, said, isFault } = parseLine(line);
    const isLoud = level === undefined || LOUD.has(level);
    if (isLoud) this.#log.warn("etcd.says", { said });
    // Of lines that are no JSON, the first has the reason; later ones are its stack or the usage text.
    const isRest = level === undefined && this.#wasPlain;
    this.#wasPlain = level === undefined;
    if (isRest || (!isLoud && !isFault)) return;
    this.#said.push(said);
    if (this.#said.length > MESSAGES_MAX) this.#said.shift();
  }
}

/** Checks that there is a supported version of etcd. Throws a {@link MemberError}. */
export async function checkProgram(): Promise<void> {
  const text = await askVersion();
  const [, version = "", major, minor] = /^etcd Version: ((\d+)\.(\d+)\S*)/m.exec(text) ?? [];
  const [majorLeast, minorLeast] = VERSION_LEAST;
  if (Number(major) > majorLeast || (Number(major) === majorLeast && Number(minor) >= minorLeast)) return;
  const found = version === "" ? "that program does not tell its version" : `it has version ${version}`;
  throw new MemberError(`Cannot run etcd: ${found}, want ${majorLeast}.${minorLeast} or later`);
}

/**
 * Checks that the ports of this member are free. Another etcd there would answer instead of ours, which could
 * not even start. Throws a {@link MemberError}.
 */
export function checkPorts({ self }: Pick<ManagedCluster, "self">): void {
  for (const port of [self.port, self.port + 1]) {
    try {
      Deno.listen({ hostname: listenHost(self), port }).close();
    } catch (cause) {
      if (!(cause instanceof Error)) throw cause;
      const where = hostName({ host: listenHost(self), port });
      const advice = cause instanceof Deno.errors.AddrInUse
        ? "; is it an etcd of the system? Stop it, or choose other ports"
        : "";
      throw new MemberError(`Cannot run etcd: cannot listen on ${where}: ${cause.message}${advice}`, {
        cause,
      });
    }
  }
}

async function askVersion(): Promise<string> {
  try {
    const command = new Deno.Command(PROGRAM, { args: ["--version"], stdin: "null", stderr: "null" });
    return new TextDecoder().decode((await command.output()).stdout);
  } catch (error) {
    throw explained(error);
  }
}

function spawn(args: readonly string[]): Deno.ChildProcess {
  try {
    return new Deno.Command(PROGRAM, {
      args: [...args],
      // Only the daemon sends notifications to systemd.
      env: { NOTIFY_SOCKET: "" },
      stdin: "null",
      stdout: "null",
      stderr: "piped",
      detached: true,
    }).spawn();
  } catch (error) {
    throw explained(error);
  }
}

function explained(error: unknown): unknown {
  const { NotFound, NotCapable } = Deno.errors;
  if (error instanceof NotFound) {
    const advice = "want it in PATH (Debian: apt-get install etcd-server)";
    return new MemberError(`Cannot run etcd: it is not installed, ${advice}`, { cause: error });
  }
  if (error instanceof NotCapable) {
    return new MemberError("Cannot run etcd: no permission, want --allow-run=etcd", { cause: error });
  }
  return error;
}

/**
 * Parses a line of etcd's log. The lines are JSON, except before the log is set up, and after it was closed.
 */
function parseLine(
  line: string,
): { readonly level?: string; readonly said: string; readonly isFault: boolean } {
  try {
    const { level, msg, error, ...fields } = JSON.parse(line);
    const isFault = typeof error === "string";
    if (typeof msg === "string") {
      const details = Object.entries(fields).filter(([key]) => !LOG_METADATA.has(key))
        .map(([key, value]) => `${key}=${JSON.stringify(value)}`);
      return { level, said: [isFault ? `${msg}: ${error}` : msg, ...details].join(" "), isFault };
    }
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
  }
  return { said: line, isFault: false };
}

const SIGKILL = 9;
const SIGTERM = 15;
/** Interval of the checks whether a process has ended, and their number before it is killed. */
const LOOK_MS = 50;
const LOOKS_MAX = 100;
/** Indices of the fields after the name: the third field is the first of them. */
const STATE_AT = 3 - 3;
const THREADS_AT = 20 - 3;
const START_AT = 22 - 3;

/** The required system calls. */
export type ProcessCalls = KernelTextCalls & Pick<Libc, "kill">;

/** The locked directory of a member, until it is disposed. */
export class MemberDirectory implements Disposable {
  readonly #cluster: ManagedCluster;
  readonly #file: Deno.FsFile;
  readonly #calls: ProcessCalls;

  /**
   * Creates the directory if it is missing, and locks it. Throws a {@link MemberError}, or an error of the
   * operating system.
   */
  constructor(cluster: ManagedCluster, calls: ProcessCalls) {
    const { directory } = cluster;
    this.#cluster = cluster;
    this.#calls = calls;
    const path = `${directory}/etcd.pid`;
    // Accessible to this user only, as etcd requires.
    this.#file = orSay(`Cannot make the directory ${JSON.stringify(directory)}`, () => {
      // Data that is overlooked would let tokens begin anew.
      if (lstatSync(`${directory}/member`, { throwIfNoEntry: false })) {
        const wanted = `${dataDirectory(cluster)}/member`;
        throw new MemberError(
          `Cannot run a member of etcd: there is data in ${directory}/member, want it in ${wanted}`,
        );
      }
      Deno.mkdirSync(dataDirectory(cluster), { recursive: true, mode: 0o700 });
      // The owner of the directory could lead root to any file.
      if (lstatSync(path, { throwIfNoEntry: false })?.isSymbolicLink()) {
        throw new MemberError(`Cannot run a member of etcd: ${path} is a symbolic link, want a file`);
      }
      return Deno.openSync(path, { create: true, read: true, write: true });
    });
    if (this.#file.tryLockSync(true)) return;
    this.#file.close();
    throw new MemberError(`Cannot run a member of etcd in ${JSON.stringify(directory)}: another daemon does`);
  }

  /** Whether the member has taken part in decisions here; etcd checks the same sign: its log. */
  get hasPast(): boolean {
    try {
      return [...Deno.readDirSync(logDirectory(this.#cluster))].some(({ name }) => name.endsWith(".wal"));
    } catch (error) {
      if (error instanceof Deno.errors.NotFound) return false;
      throw error;
    }
  }

  /** Removes the remaining data of a member without its log, so that the next one does not use it. */
  clear(): void {
    assert(!this.hasPast, "only what is worth nothing is removed");
    try {
      Deno.removeSync(`${dataDirectory(this.#cluster)}/member`, { recursive: true });
    } catch (error) {
      if (!(error instanceof Deno.errors.NotFound)) throw error;
    }
  }

  /** Stores the id of the present process, whatever its name: just after its start it has its parent's. */
  note(pid: number): void {
    this.#file.truncateSync();
    this.#file.seekSync(0, Deno.SeekMode.Start);
    this.#file.writeSync(new TextEncoder().encode(`${pid} ${this.#describe(pid)?.start ?? ""}\n`));
  }

  /** Ends the process of a previous daemon, if there is one. Resolves to its id. */
  async endOrphan(): Promise<number | undefined> {
    const buffer = new Uint8Array(64);
    const length = this.#file.readSync(buffer) ?? 0;
    const [pid = 0, start] = new TextDecoder().decode(buffer.subarray(0, length)).split(" ").map(Number);
    const lives = () => {
      const found = this.#describe(pid);
      // A wrapper may have run `etcd-3.5`.
      return found?.name.includes(PROGRAM) && found.start === start;
    };
    if (!lives()) return undefined;
    for (let looks = 0; lives(); looks++) {
      if (looks === 0) this.#calls.kill(pid, SIGTERM);
      else if (looks === LOOKS_MAX) this.#calls.kill(pid, SIGKILL);
      await rest(LOOK_MS);
    }
    return pid;
  }

  [Symbol.dispose](): void {
    // A child process that is just starting has a copy of the descriptor, which would keep the lock.
    this.#file.unlockSync();
    this.#file.close();
  }

  /** Returns the name of a process and when it was started; undefined: it has ended. */
  #describe(pid: number): { readonly name: string; readonly start: number } | undefined {
    const text = readKernelText(this.#calls, `/proc/${pid}/stat`);
    const [, name, fields] = /^\d+ \((.*)\) (.*)$/s.exec(text ?? "") ?? [];
    const values = fields?.split(" ") ?? [];
    const hasEnded = values[STATE_AT] === "Z" && Number(values[THREADS_AT]) <= 1;
    return name === undefined || hasEnded ? undefined : { name, start: Number(values[START_AT]) };
  }
}
