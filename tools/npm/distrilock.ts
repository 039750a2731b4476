#!/usr/bin/env node
/**
 * The `distrilock` command of the npm package. A coding agent's hook runs before every edit, so it loads
 * neither the CLI nor Deno.
 *
 * @module
 */
// This file runs only as a CommonJS bundle.
declare const require: (path: string) => unknown;

// Without a listener, SIGUSR1 makes Node open a debugger that any local user can connect to.
if (globalThis.process.platform !== "win32") globalThis.process.on("SIGUSR1", () => {});

const [command, action, tool, extra] = globalThis.process.argv.slice(2);
const isHook = command === "agents" && action === "hook" && extra === undefined;
if (isHook && (tool === "claude" || tool === "codex" || tool === "gemini")) {
  const launcher = async () => (await import("./runtime.ts")).denoCommand("main");
  import("../../agents/hook.ts").then(({ runHook }) => runHook(tool, launcher));
} else {
  // The launcher has a bundle of its own, so that a hook does not have to parse the CLI.
  require("./launcher.cjs");
}
