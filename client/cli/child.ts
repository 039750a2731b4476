/**
 * Runs the command under a lock, with all processes that it starts: its family. Also handles the signals that
 * this process receives for it.
 *
 * With a terminal, the command stays in the process group of its parent, so that the terminal's job control
 * (Ctrl-C, Ctrl-Z, password prompts) reaches both. Without one, it leads a session, which can be ended as a
 * whole. `docs/internals/design/0011` says why.
 *
 * Sources: proc_pid_stat(5), proc_pid_environ(5), signal(7), nohup(1).
 *
 * @module
 */
import { Buffer, isUtf8 } from "node:buffer";
import { type ChildProcess, spawn } from "node:child_process";
import { closeSync, existsSync, openSync, readdirSync, readFileSync, readSync, statSync } from "node:fs";
import { constants } from "node:os";
import { setTimeout as delay } from "node:timers/promises";
import { isatty } from "node:tty";
import { RUNTIME_CLOCK } from "../clock.ts";
import { EXIT_CODES, UsageError } from "./command.ts";
import { process, tell } from "./output.ts";

/** A program and its arguments. */
type CommandLine = readonly [string, ...string[]];

export interface ChildOptions {
  /** Variables that are added to those of this process, or removed where undefined. */
  readonly environment: Readonly<Record<string, string | undefined>>;
  /** One of these variables, as `NAME=value`, that identifies the family, also in other sessions. */
  readonly mark: string;
  /** Signals that the command ignores from its start, as its parent did. */
  readonly ignored: readonly NodeJS.Signals[];
}

/** How often the steps of a command that has ended are checked, in milliseconds. */
const STEPS_MS = 50;
/** After this time a wait is reported to people, in milliseconds. */
export const PATIENCE_MS = 2_000;

/** A running command. */
export class Child {
  /** Undefined when it could not be started. */
  #process: ChildProcess | undefined;
  readonly #mark: string;
  readonly #hasOwnSession = !hasTerminal();
  readonly #groupProbe = new SignalProbe(false);
  readonly #sessionProbe = this.#hasOwnSession ? new SignalProbe(true) : undefined;
  /** Signals for which it is not known yet whether the command received them, too. */
  readonly #undecided = new Set<NodeJS.Signals>();
  /** The other signals that this process received, and for whom the last of each was. */
  readonly #received = new Map<NodeJS.Signals, "all" | "group" | "self">();
  /** Those for which the command had a handler: it may have passed them on itself. */
  readonly #handled = new Set<NodeJS.Signals>();
  #steps: readonly ProcessRow[] = [];
  #hasEnded = false;
  #endedBy: NodeJS.Signals | undefined;
  /** The family at the last search, with the start of each: it includes orphans that have lost the mark. */
  #known = new Map<number, number>();

  /**
   * Resolves to the exit code when the command has ended or could not be started. If a signal for this
   * process ended it, its steps have ended, too. Never rejects.
   */
  readonly ended: Promise<number>;

  /** Starts a command with the parent's input, output and environment. */
  constructor(command: CommandLine, { environment, mark, ignored }: ChildOptions) {
    // Without PATH, Deno searches nowhere. A shell has a default, as execvp(3) does.
    const PATH = searchPath();
    const needsShell = ignored.length > 0 || PATH === undefined;
    const [program, ...args] = needsShell ? ignoring(ignored, command) : command;
    this.#mark = mark;
    this.ended = new Promise((resolve) => {
      const end = async (exitCode: number) => {
        this.#hasEnded = true;
        this.#endedBy = WATCHED_SIGNALS.find((signal) => exitCodeOfSignal(signal) === exitCode);
        if (this.#endedBy) await this.#awaitSteps(this.#endedBy);
        this.#groupProbe.stop();
        this.#sessionProbe?.stop();
        resolve(exitCode);
      };
      const fail = (error: NodeJS.ErrnoException) => {
        tell(`Cannot run ${command[0]}: ${directoryFault() ?? startFault(command[0], error)}`);
        void end(error.code === "ENOENT" ? EXIT_CODES.notFound : EXIT_CODES.notExecutable);
      };
      try {
        this.#process = spawn(program, args, {
          stdio: "inherit",
          env: { ...process.env, PATH, ...environment },
          detached: this.#hasOwnSession,
        });
      } catch (error) {
        // Node emits some errors of the system, and throws the others, such as ENOTDIR and E2BIG.
        if ((error as NodeJS.ErrnoException).syscall === undefined) throw error;
        return fail(error as NodeJS.ErrnoException);
      }
      this.#process.once("error", fail);
      this.#process.once("exit", (code, signal) => end(code ?? exitCodeOfSignal(signal!)));
    });
  }

  /** Undefined when it could not be started. */
  get pid(): number | undefined {
    return this.#process?.pid;
  }

  /**
   * The session that the command leads; undefined when it shares that of its parent, or could not be started.
   */
  get session(): number | undefined {
    return this.#hasOwnSession ? this.#process?.pid : undefined;
  }

  /**
   * Forwards a signal that this process received, unless the command received it as well: many programs take
   * a second signal as an order to quit without cleaning up.
   */
  async forward(signal: NodeJS.Signals): Promise<void> {
    if (this.#undecided.has(signal)) return;
    this.#undecided.add(signal);
    const probes = [this.#sessionProbe, this.#groupProbe];
    const [isForAll, isForGroup] = await Promise.all(probes.map((probe) => probe?.hasSpread(signal)));
    this.#received.set(signal, isForAll ? "all" : isForGroup ? "group" : "self");
    this.#undecided.delete(signal);
    const { pid, session } = this;
    if (pid === undefined || (this.#hasEnded && this.#steps.length === 0)) return;
    if (signalsOf(pid, "SigCgt").includes(signal)) this.#handled.add(signal);
    // Under flock(1) the command and its steps would be in this group.
    if (session !== undefined && this.#received.get(signal) === "group") {
      send(-session, signal);
      // As timeout(1) does: a stopped step would never end.
      if (!signal.startsWith("SIGUSR")) send(-session, "SIGCONT");
    }
    if (this.#hasEnded) this.#passToSteps(signal);
    else if (this.#hasMissed(session ?? readProcess(`${pid}`)?.group, signal)) send(pid, signal);
  }

  /** Whether a signal has not reached a process group. Some make their own, as timeout(1) does. */
  #hasMissed(group: number | undefined, signal: NodeJS.Signals): boolean {
    const whom = this.#received.get(signal);
    return whom === "self" || (whom === "group" && group !== (this.session ?? readProcess("self")?.group));
  }

  #passToSteps(signal: NodeJS.Signals): void {
    const missed = this.#findSteps().filter(({ group }) => this.#hasMissed(group, signal));
    // No new process escapes a signal to its group.
    for (const target of new Set(missed.map(({ pid, group }) => this.#hasOwnSession ? -group : pid))) {
      send(target, signal);
      send(target, "SIGCONT");
    }
  }

  /** A shell dies of a signal at once, while the step that it runs goes on, or cleans up. */
  async #awaitSteps(signal: NodeJS.Signals): Promise<void> {
    if (this.#findSteps().length === 0) return;
    // The end of the command may be reported before a signal that both received.
    if (!this.#received.has(signal)) await delay(SPREAD_MS);
    else if (!this.#handled.has(signal)) this.#passToSteps(signal);
    if (!this.#received.has(signal) && !this.#undecided.has(signal)) return;
    const patience = setTimeout(() => {
      const pids = this.#steps.map(({ pid }) => pid).join(" ");
      tell(`the command has ended, waiting for its processes ${pids}: further signals go to them`);
    }, PATIENCE_MS);
    for (let [step] = this.#steps; step; [step] = this.#steps) {
      await delay(STEPS_MS);
      const now = readProcess(`${step.pid}`);
      if (now?.session !== step.session || now.isZombie) this.#findSteps();
    }
    clearTimeout(patience);
  }

  /**
   * Finds what a command that a signal ended has left in its session, except for what runs in the background:
   * `&` in a script ignores INT and QUIT, nohup(1) ignores HUP.
   */
  #findSteps(): readonly ProcessRow[] {
    const signal = this.#endedBy;
    if (signal === undefined) return [];
    const own = this.session ?? readProcess("self")?.session;
    const isBackground = (pid: number) => {
      // A step may begin to ignore signals while it cleans up.
      if (signal === "SIGTERM" || this.#steps.some((step) => step.pid === pid)) return false;
      const ignored = signalsOf(pid, "SigIgn");
      return ignored.includes(signal) && (signal !== "SIGINT" || ignored.includes("SIGQUIT"));
    };
    const rows = this.family.flatMap((pid) => readProcess(`${pid}`) ?? []);
    return this.#steps = rows.filter(({ pid, session }) => session === own && !isBackground(pid));
  }

  /** Sends a signal to the command and all that it started. */
  signalFamily(signal: NodeJS.Signals): void {
    const { session } = this;
    // Children are found by their parents, so these live until after the search. KILL cannot wait for it.
    if (session !== undefined && signal === "SIGKILL") send(-session, "SIGSTOP");
    const family = this.#family();
    // Signals the group first, in a single step: no new process can escape that.
    if (session !== undefined) send(-session, signal);
    for (const { pid, group } of family) if (group !== session) send(pid, signal);
  }

  /** The remaining processes of the command and all that it started. */
  get family(): readonly number[] {
    return this.#family().map(({ pid }) => pid);
  }

  #family(): readonly Pick<ProcessRow, "pid" | "group">[] {
    const child = this.#process?.pid;
    if (child === undefined) return [];
    const rows = allProcesses();
    if (rows === undefined) {
      // Without a list of processes, a single signal has to show whether any is left.
      const isLeft = this.#hasOwnSession ? send(-child, 0) : !this.#hasEnded;
      return isLeft ? [{ pid: child, group: this.#hasOwnSession ? child : 0 }] : [];
    }
    // Older processes cannot have inherited the mark, and reading their variables is half of a search.
    const ownStart = rows.find(({ pid }) => pid === process.pid)?.startedAt ?? 0;
    const isRoot = ({ pid, session, startedAt }: ProcessRow) =>
      (pid === child && !this.#hasEnded) || session === this.session || this.#known.get(pid) === startedAt ||
      (startedAt >= ownStart && hasVariable(pid, this.#mark));
    const family = familyOf(rows, isRoot).filter(({ pid }) => pid !== process.pid);
    this.#known = new Map(family.map(({ pid, startedAt }) => [pid, startedAt]));
    return family;
  }
}

/** Whether this process has a terminal, which could prompt or stop its children. */
function hasTerminal(): boolean {
  const own = readProcess("self");
  if (own !== undefined) return own.terminal !== 0;
  return [0, 1, 2].some((stream) => isatty(stream));
}

/**
 * Returns a message when this user may not enter the working directory, as after `sudo -u`. Deno enters it
 * again for each child, and can then start none.
 */
function directoryFault(): string | undefined {
  try {
    statSync("./.");
    return undefined;
  } catch {
    return `this user may not enter the working directory ${process.cwd()}, want another one (cd /)`;
  }
}

/** Returns `PATH`; undefined when this process got none, and Deno has made one for its own `node`. */
function searchPath(): string | undefined {
  const { PATH } = process.env;
  return /^[^:]*\/node_compat_bin$/.test(PATH ?? "") ? undefined : PATH;
}

/** Returns the `PATH` for the system's tools: that of a service may have only its own programs. */
export function toolPath(): string {
  return [searchPath() || [], "/usr/bin:/bin"].flat().join(":");
}

function startFault(program: string, { code, message }: NodeJS.ErrnoException): string {
  if (code !== "ENOENT") return code ?? message;
  if (/\s/.test(program)) return "it is not found; for several words or commands use sh -c '…'";
  const isThere = program.includes("/") && existsSync(program);
  return isThere ? "the program in its first line (#!) is not found" : "it is not found";
}

/**
 * Returns the exit code that a shell reports for a process that a signal ended: 128 plus the signal's number.
 */
export function exitCodeOfSignal(signal: NodeJS.Signals): number {
  return 128 + constants.signals[signal];
}

/**
 * Sends a signal; returns false when the process has ended, or belongs to another user. Does not use the
 * `kill` method of a child. On Deno that works only once, and any later end of the command is reported as a
 * death by that signal.
 */
export function send(pid: number | undefined, signal: NodeJS.Signals | 0): boolean {
  if (pid === undefined) return false;
  try {
    process.kill(pid, signal);
    return true;
  } catch (error) {
    const { code } = error as NodeJS.ErrnoException;
    if (code === "ESRCH" || code === "EPERM") return false;
    throw error;
  }
}

/**
 * Returns the same command with signals ignored from its start. Neither Node nor Deno can start a child in
 * this way, but a shell can that replaces itself with the command. It does not interpret the words of the
 * command.
 */
function ignoring(signals: readonly NodeJS.Signals[], command: CommandLine): CommandLine {
  const traps = signals.map((signal) => `trap '' ${signal.slice("SIG".length)}; `).join("");
  return ["/bin/sh", "-c", `${traps}exec "$@"`, "sh", ...lostVariables(command[0]), ...command];
}

/**
 * Returns the words that set the variables again which a shell drops, since they have no names for it:
 * functions of bash, `discovery.type`. They go before the program.
 */
function lostVariables(program: string): string[] {
  const lost = Object.entries(process.env).filter(([name]) => !SHELL_NAME.test(name));
  // env(1) would take such a program for a variable.
  return lost.length === 0 || program.includes("=") ? [] : ["env", ...lost.map((pair) => pair.join("="))];
}

const SHELL_NAME = /^[A-Za-z_]\w*$/;

/**
 * What Linux stores about the start of a process: texts that each end with a zero, with one character for
 * each byte.
 */
export interface StartBytes {
  readonly cmdline: string;
  readonly environ: string;
}

/** Reads the arguments and the environment of this process; undefined if the system does not show them. */
export function readStartBytes(): StartBytes | undefined {
  try {
    const read = (file: string) => readFileSync(`/proc/self/${file}`, "latin1");
    return { cmdline: read("cmdline"), environ: read("environ") };
  } catch {
    return undefined;
  }
}

/**
 * Returns the command with the exact bytes that this process received, in its words and its variables. The
 * runtimes read all text as UTF-8, and change or drop other bytes (`caf\xe9.txt`). For such text a shell
 * creates the bytes again, and replaces itself with the command.
 *
 * @param command The last words of this process.
 * @throws {UsageError} when a word was changed and its bytes are not available.
 */
export function withExactBytes(command: CommandLine, start: StartBytes | undefined): CommandLine {
  const isChanged = command.some((word) => word.includes("\ufffd"));
  if (start === undefined) {
    if (!isChanged) return command;
    throw new UsageError(`Cannot run ${command[0]}: want words in UTF-8, others cannot be passed on here`);
  }
  const isPlain = (bytes: string) => isUtf8(Buffer.from(bytes, "latin1"));
  const variables = splitAtZeros(start.environ).flatMap((bytes) => {
    const [, name = "", value = ""] = /^(.*?)=(.*)$/s.exec(bytes) ?? [];
    return isPlain(value) || !SHELL_NAME.test(name) ? [] : [{ name, value }];
  });
  if (!isChanged && variables.length === 0) return command;
  const script = [
    // A command substitution drops line ends at the end of its text.
    'word() { distrilock_word=$(printf %b "$1."); distrilock_word=${distrilock_word%.}; }',
    ...variables.map(({ name, value }) => `word '${escaped(value)}'; export ${name}="$distrilock_word"`),
  ];
  const words = splitAtZeros(start.cmdline).slice(-command.length).map((bytes, index) => {
    if (isPlain(bytes)) return quoted(command[index] ?? "");
    script.push(`word '${escaped(bytes)}'; distrilock_${index}="$distrilock_word"`);
    return `"$distrilock_${index}"`;
  });
  script.push(["exec", ...lostVariables(command[0]).map(quoted), ...words].join(" "));
  // A single word can have 128 KiB, all together much more (execve(2)).
  const parts = script.join("\n").match(/.{1,30000}/gsu) ?? [];
  return ["/bin/sh", "-c", 'IFS=; eval "$*"', "sh", ...parts];
}

function quoted(text: string): string {
  return `'${text.replaceAll("'", "'\\''")}'`;
}

function splitAtZeros(text: string): readonly string[] {
  return text.split("\0").slice(0, -1);
}

/** Escapes bytes for the `%b` of printf(1). */
function escaped(bytes: string): string {
  return bytes.replace(
    /[^A-Za-z0-9 ._/:=-]/g,
    (byte) => `\\0${byte.charCodeAt(0).toString(8).padStart(3, "0")}`,
  );
}

/** One running process, as `/proc` shows it. */
export interface ProcessRow {
  readonly pid: number;
  /** The name of its program, at most 15 bytes. */
  readonly program: string;
  readonly parent: number;
  readonly group: number;
  readonly session: number;
  /** Number of its controlling terminal; 0: none. */
  readonly terminal: number;
  /** In clock ticks since the boot. */
  readonly startedAt: number;
  /** The process has ended, but its parent has not waited for it yet. */
  readonly isZombie: boolean;
}

/** Returns all processes; undefined if the system does not show them. */
export function allProcesses(): readonly ProcessRow[] | undefined {
  let names: readonly string[];
  try {
    names = readdirSync("/proc");
  } catch {
    return undefined;
  }
  const rows = names.filter((name) => /^\d+$/.test(name)).flatMap((name) => readProcess(name) ?? []);
  return rows.length === 0 ? undefined : rows;
}

/** Has room for the 52 fields of `/proc/PID/stat`. */
const STAT_LINE = Buffer.alloc(2_048);

/** Returns the process with that id, or this one for `self`; undefined if the system does not show it. */
export function readProcess(name: string): ProcessRow | undefined {
  try {
    // On Deno, `readFileSync` takes twice as long.
    const fd = openSync(`/proc/${name}/stat`, "r");
    try {
      return parseStat(STAT_LINE.toString("utf8", 0, readSync(fd, STAT_LINE)));
    } finally {
      closeSync(fd);
    }
  } catch {
    // The process has ended since the directory was read, or there is no /proc.
    return undefined;
  }
}

/**
 * Parses a line of `/proc/PID/stat`; undefined for an invalid one.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * // The name of a program may have anything in it.
 * equal(parseStat("42 (a ) b) S 7 40 39 34816 40 4194304 0")?.parent, 7);
 * ```
 */
export function parseStat(line: string): ProcessRow | undefined {
  const [, pid, program = "", state = "", numbers = ""] = /^(\d+) \((.*)\) (\S) (.*)$/s.exec(line) ?? [];
  if (pid === undefined) return undefined;
  const [parent = 0, group = 0, session = 0, terminal = 0, ...more] = numbers.split(" ").map(Number);
  // The state is that of the first thread: others may go on after its pthread_exit(3).
  const isZombie = "ZX".includes(state) && (more[12] ?? 1) <= 1;
  return { pid: Number(pid), program, parent, group, session, terminal, startedAt: more[14] ?? 0, isZombie };
}

/** Whether a process started with `NAME=value` in its environment; false if this user may not read that. */
export function hasVariable(pid: number, variable: string): boolean {
  try {
    return `\0${readFileSync(`/proc/${pid}/environ`, "latin1")}`.includes(`\0${variable}\0`);
  } catch {
    // The process has ended, or belongs to another user.
    return false;
  }
}

/** Returns the running processes for which `isRoot` is true, their descendants and the sessions they lead. */
export function familyOf(
  rows: readonly ProcessRow[],
  isRoot: (row: ProcessRow) => boolean,
): readonly ProcessRow[] {
  const family = new Set(rows.filter(isRoot).map(({ pid }) => pid));
  for (let before = -1; before < family.size;) {
    before = family.size;
    for (const { pid, parent, session } of rows) {
      if (family.has(parent) || family.has(session)) family.add(pid);
    }
  }
  return rows.filter(({ pid, isZombie }) => family.has(pid) && !isZombie);
}

const WATCHED_SIGNALS = ["SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"] as const;

/** Keeps signals from ending this process before its lock is released, until {@link stop}. */
export class SignalWatch {
  readonly #listeners = new Map<NodeJS.Signals, () => void>();

  /**
   * Signals that were ignored when the process started, as under nohup or in the background of a script.
   * `onSignal` is not called for them.
   */
  readonly ignored: readonly NodeJS.Signals[] = signalsOf("self", "SigIgn");

  /** @param onSignal Called for each signal. */
  constructor(onSignal: (signal: NodeJS.Signals) => void) {
    for (const signal of WATCHED_SIGNALS) {
      // Ignored signals need a listener, too: Deno restores the default effect of some of them as soon as any
      // signal has a listener.
      const listener = this.ignored.includes(signal) ? () => {} : () => onSignal(signal);
      this.#listeners.set(signal, listener);
      process.on(signal, listener);
    }
  }

  /** Restores the default effect of the signals. */
  stop(): void {
    for (const [signal, listener] of this.#listeners) process.off(signal, listener);
  }
}

/** Returns the signals that a process ignores or catches now, if the system shows them (Linux does). */
function signalsOf(pid: number | "self", field: "SigIgn" | "SigCgt"): readonly NodeJS.Signals[] {
  let status: string;
  try {
    status = readFileSync(`/proc/${pid}/status`, "utf8");
  } catch {
    return [];
  }
  const [, digits = "0"] = new RegExp(`^${field}:\\s*([0-9a-f]+)$`, "m").exec(status) ?? [];
  const mask = BigInt(`0x${digits}`);
  return WATCHED_SIGNALS.filter((signal) => (mask >> BigInt(constants.signals[signal] - 1)) & 1n);
}

/**
 * How long after a signal the probe checks which other processes received it, in milliseconds: a service
 * manager signals the processes of a unit one after the other.
 */
const SPREAD_MS = 100;
/** How much earlier the end of the probe may be reported than the signal that ended it, in milliseconds. */
const EARLY_MS = 1_000;

/**
 * Distinguishes a signal to this process alone from one that others received as well. A terminal signals its
 * foreground group, `timeout` its own group, systemd all processes of a unit. No runtime reports the target
 * of a signal. So an idle `cat` runs in the group of this process, or in a session of its own: a signal that
 * ended it was for that group, or for all.
 */
export class SignalProbe {
  readonly #hasOwnSession: boolean;
  #process: ChildProcess;
  /** The signal that ended the last probe, and the time, until that signal is checked. */
  #end: { readonly signal: NodeJS.Signals; readonly atMs: number } | undefined;
  #isStopped = false;

  /** @param hasOwnSession Whether the probe leads a session. */
  constructor(hasOwnSession: boolean) {
    this.#hasOwnSession = hasOwnSession;
    this.#process = this.#start();
  }

  /** Resolves to whether a signal that has just arrived has reached the probe, too. */
  async hasSpread(signal: NodeJS.Signals): Promise<boolean> {
    const probe = this.#process;
    const isKnown = this.#end?.signal === signal && RUNTIME_CLOCK.now() - this.#end.atMs < EARLY_MS;
    if (!isKnown) {
      await delay(SPREAD_MS);
      if (probe.exitCode === null && probe.signalCode === null && probe.pid !== undefined) {
        // Waits for an answer: an earlier signal ends the probe before it can send one.
        await new Promise<void>((resolve) => {
          probe.stdout?.once("data", () => resolve());
          probe.once("exit", () => resolve());
          // It may have been stopped with its group.
          send(probe.pid, "SIGCONT");
          probe.stdin?.write("?");
        });
      }
      if (probe.signalCode !== signal) return false;
    }
    this.#end = undefined;
    return true;
  }

  /** Ends the probe. */
  stop(): void {
    this.#isStopped = true;
    this.#process.stdin?.end();
  }

  #start(): ChildProcess {
    // By the marks of outer locks, their guards find the probe as they find the command.
    const marks = Object.entries(process.env).filter(([name]) => name.startsWith("DISTRILOCK_IN_"));
    const probe = spawn("/bin/sh", ["-c", "ulimit -c 0; exec cat"], {
      cwd: "/",
      env: { PATH: toolPath(), ...Object.fromEntries(marks) },
      stdio: ["pipe", "pipe", "ignore"],
      detached: this.#hasOwnSession,
    });
    // Without the probe, signals are forwarded as if no other process had received them.
    probe.once("error", () => {});
    probe.stdin?.on("error", () => {});
    probe.once("exit", (_code, signal) => {
      if (signal === null || this.#isStopped) return;
      this.#end = { signal, atMs: RUNTIME_CLOCK.now() };
      this.#process = this.#start();
    });
    return probe;
  }
}
