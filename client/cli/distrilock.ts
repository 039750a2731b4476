#!/usr/bin/env node
/**
 * The program of the npm package: the commands of the client. The daemon is another program.
 *
 * @module
 */
import { closeSync } from "node:fs";
import { isatty } from "node:tty";
import { run } from "./main.ts";
import { process } from "./output.ts";

const terminals = [0, 1, 2].filter((fd) => isatty(fd));
const exitCode = await run(process.argv.slice(2));
// At its exit Node restores the terminal's settings, and aborts if that has hung up.
for (const fd of terminals) if (!isatty(fd)) closeSync(fd);
process.exit(exitCode);
