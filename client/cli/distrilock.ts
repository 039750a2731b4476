#!/usr/bin/env node
/**
 * Entry point of the npm package's CLI, which has only the client commands.
 *
 * @module
 */
import { closeSync } from "node:fs";
import { isatty } from "node:tty";
import { run } from "./main.ts";
import { process } from "./output.ts";

// Without a listener, SIGUSR1 makes Node open a debugger that any local user can connect to.
if (process.platform !== "win32") process.on("SIGUSR1", () => {});

const terminals = [0, 1, 2].filter((fd) => isatty(fd));
// The packages bundle this file as CommonJS, which has no top-level await. A command that never settles must
// still not look like a success, so preset the code that Node uses for an unsettled top-level await.
process.exitCode = 13;
void run(process.argv.slice(2)).then((exitCode) => {
  // Node restores terminal settings on exit and aborts if the terminal has hung up, so close it first.
  for (const fd of terminals) if (!isatty(fd)) closeSync(fd);
  process.exit(exitCode);
});
