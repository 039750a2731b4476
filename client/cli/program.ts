/**
 * Runs the client commands as a program of their own, for both npm packages.
 *
 * @module
 */
import { closeSync } from "node:fs";
import { isatty } from "node:tty";
import { run } from "./main.ts";
import { process } from "./output.ts";

/** The exit code that Node uses when an ES module's top-level await never settles. */
const UNSETTLED_EXIT_CODE = 13;

/** Runs the command in this process's arguments, and exits with its code. */
export async function runAndExit(): Promise<never> {
  // Without a listener, SIGUSR1 makes Node open a debugger that any local user can connect to.
  if (process.platform !== "win32") process.on("SIGUSR1", () => {});
  // A CommonJS bundle cannot await this function, and a command that never settles must not exit with 0.
  process.exitCode = UNSETTLED_EXIT_CODE;
  const terminals = [0, 1, 2].filter((fd) => isatty(fd));
  const exitCode = await run(process.argv.slice(2));
  // Node restores terminal settings on exit and aborts if the terminal has hung up, so close it first.
  for (const fd of terminals) if (!isatty(fd)) closeSync(fd);
  process.exit(exitCode);
}
