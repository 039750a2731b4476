#!/usr/bin/env node
/**
 * The `distrilock` command of the npm package. A coding agent's hook runs before every edit, so it loads
 * neither the CLI nor Deno.
 *
 * @module
 */
import { statSync, writeSync } from "node:fs";
import { isAbsolute } from "node:path";
import { needsWorker, startWorker } from "../../client/cli/spawn_thread.ts";
import { VERSION_LINE } from "../../client/cli/version.ts";

// This file runs only as a CommonJS bundle.
declare function require(path: "node:worker_threads"): typeof import("node:worker_threads");
declare function require(path: "node:module"): { enableCompileCache?(directory: string): unknown };
declare function require(path: "./launcher.cjs"): typeof import("./launcher.ts");

const WRITABLE_BY_OTHERS = 0o002;

// Without a listener, SIGUSR1 makes Node open a debugger that any local user can connect to.
if (globalThis.process.platform !== "win32") globalThis.process.on("SIGUSR1", () => {});

const [command, action, tool, extra] = globalThis.process.argv.slice(2);
const isHook = command === "agents" && action === "hook" && extra === undefined;
if (isHook && (tool === "claude" || tool === "codex" || tool === "gemini")) {
  const launcher = async () => (await import("./runtime.ts")).denoCommand("main");
  import("../../agents/hook.ts").then(({ runHook }) => runHook(tool, launcher));
} else if (command === "--version") {
  printVersion();
} else {
  // The thread starts on another core while this one loads the CLI and connects.
  const startsProgram = command === "lock" || command === "once" || command === "lead";
  const worker = startsProgram && needsWorker() ? startWorker(require("node:worker_threads")) : undefined;
  cacheCompiledCode();
  // The launcher has a bundle of its own, so that a hook does not have to parse the CLI.
  void require("./launcher.cjs").launch(worker);
}

/**
 * Has Node 22.8 or later keep the CLI's bytecode in the user's cache directory. Node's default is under /tmp,
 * where another user could plant code. Node ignores a directory that it cannot use.
 */
function cacheCompiledCode(): void {
  const { XDG_CACHE_HOME = "", LOCALAPPDATA = "", HOME = "" } = globalThis.process.env;
  const base = [XDG_CACHE_HOME, LOCALAPPDATA, HOME].find((path) => isAbsolute(path));
  if (base === undefined || !isOwnDirectory(base)) return;
  require("node:module").enableCompileCache?.(
    base === HOME ? `${HOME}/.cache/distrilock` : `${base}/distrilock`,
  );
}

/** False under `sudo -E`, which keeps another user's home, and in a container with `HOME=/tmp`. */
function isOwnDirectory(path: string): boolean {
  const user = globalThis.process.geteuid?.();
  try {
    const { uid, mode } = statSync(path);
    return user === undefined || (uid === user && (mode & WRITABLE_BY_OTHERS) === 0);
  } catch {
    // The CLI works without a cache.
    return false;
  }
}

function printVersion(): void {
  try {
    writeSync(1, VERSION_LINE);
  } catch {
    // The CLI knows how to handle a full pipe, a closed pipe and a full disk.
    void require("./launcher.cjs").launch();
  }
}
