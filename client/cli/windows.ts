/**
 * Starts and terminates commands on Windows, which has no signals, process groups or `#!` lines.
 *
 * Sources: Microsoft's references for `cmd` and `taskkill`, and "Parsing C command-line arguments".
 *
 * @module
 */
import { type ChildProcess, spawn, spawnSync } from "node:child_process";
import { existsSync } from "node:fs";
import { join, resolve } from "node:path";
import { process } from "./output.ts";

export const IS_WINDOWS: boolean = process.platform === "win32";

/** The extensions of runnable files, in the order in which cmd.exe tries them. */
const EXTENSIONS = [".com", ".exe", ".bat", ".cmd"];

/** Starts a program or a batch file, such as `npm.cmd`, in the CLI's console. Throws like `spawn`. */
export function spawnOnWindows(
  [program, ...args]: readonly [string, ...string[]],
  env: NodeJS.ProcessEnv,
): ChildProcess {
  const path = findProgram(program);
  if (path === undefined) throw spawnError("command not found", "ENOENT");
  if (!/\.(bat|cmd)$/i.test(path)) return spawn(path, args, { stdio: "inherit", env });
  if (args.some((arg) => /[\r\n]/.test(arg))) {
    throw spawnError("the arguments of a batch file cannot contain line breaks");
  }
  // Quotes do not protect "%", but cmd.exe expands variables only once, so pass the line in a variable.
  return spawn(systemProgram("cmd.exe"), ["/d", "/v:off", "/s", "/c", '"%DISTRILOCK_BATCH%"'], {
    stdio: "inherit",
    env: { ...env, DISTRILOCK_BATCH: [path, ...args].map(quoteForBatch).join(" ") },
    windowsVerbatimArguments: true,
  });
}

/** Forcibly terminates a process and its descendants. */
export function killTreeOnWindows(pid: number): void {
  // The supervisor retries, and reports a process that survives.
  spawnSync(systemProgram("taskkill.exe"), ["/f", "/t", "/pid", `${pid}`], { stdio: "ignore" });
}

/** Searches the working directory and then `PATH`, as cmd.exe does. `spawn` would not find batch files. */
function findProgram(program: string): string | undefined {
  const hasExtension = EXTENSIONS.some((extension) => program.toLowerCase().endsWith(extension));
  const names = hasExtension ? [program] : EXTENSIONS.map((extension) => program + extension);
  const searched = /[\\/]/.test(program) ? [] : (process.env.PATH ?? "").replaceAll('"', "").split(";");
  return [".", ...searched].flatMap((directory) => names.map((name) => resolve(directory, name)))
    .find((path) => existsSync(path));
}

/** Quotes an argument for both cmd.exe and the program to which a batch file passes it. */
function quoteForBatch(arg: string): string {
  if (/^[\w+./:@\\-]+$/.test(arg)) return arg;
  // Backslashes are special only before a quote. Unlike \", a doubled quote keeps cmd.exe inside the string.
  return `"${arg.replace(/\\+(?="|$)/g, "$&$&").replaceAll('"', '""')}"`;
}

function systemProgram(name: string): string {
  return join(process.env.SystemRoot ?? "C:\\Windows", "System32", name);
}

function spawnError(message: string, code?: string): Error {
  return Object.assign(new Error(message), { code, syscall: "spawn" });
}
