/**
 * Sends requests to a repository's claims daemon, and starts the daemon if it is not running.
 *
 * @module
 */
import { closeSync, mkdirSync, openSync } from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { dirname } from "node:path";
import type { Request, Response } from "./messages.ts";
import { readOptional, stateFile } from "./repository.ts";

/** Shorter than the agents' hook timeouts, so that the user sees our warning. */
const TIMEOUT_MS = 25_000;
const START_POLL_MS = 20;
const STARTS_MAX = 3;

/** The exit code of a claims daemon that finds another one running. */
export const ALREADY_RUNNING = 75;

/** Returns the program and arguments that run the full `distrilock` CLI. */
export type Launcher = () => readonly string[] | Promise<readonly string[]>;

/** The claims daemon could not be reached, or could not serve a request. */
export class ClaimsError extends Error {
  override readonly name = "ClaimsError";
}

/** Launches the running Deno program again: the compiled binary, the npm package's bundle or the source. */
export function denoLauncher(): string[] {
  if (Deno.build.standalone) return [Deno.execPath()];
  const flags = Deno.mainModule.endsWith(".js") ? ["--no-config", "--no-lock", "--no-npm"] : [];
  return [Deno.execPath(), "run", "-qA", "--deny-ffi", ...flags, Deno.mainModule];
}

/** Sends a request, and starts the daemon if none responds. Rejects with a {@link ClaimsError}. */
export async function send(
  repository: string,
  request: Request,
  launcher: Launcher = denoLauncher,
): Promise<Response> {
  const deadline = Date.now() + TIMEOUT_MS;
  let isStarting = false;
  let isRunningElsewhere = false;
  for (let starts = 0; Date.now() < deadline;) {
    const response = await exchange(repository, request);
    if (response && "error" in response) throw new ClaimsError(response.error);
    if (response) return response;
    if (!isStarting) {
      if (starts === STARTS_MAX) break;
      starts++;
      isStarting = true;
      await start(repository, await launcher(), (code) => {
        isStarting = false;
        isRunningElsewhere = code === ALREADY_RUNNING;
      });
    }
    await new Promise((resolve) => setTimeout(resolve, START_POLL_MS));
  }
  if (isRunningElsewhere) {
    throw new ClaimsError(
      "Cannot check claims: the claims daemon is running, but its loopback port is unreachable. " +
        "If this command runs in a sandbox, allow local network access or run it outside the sandbox.",
    );
  }
  throw new ClaimsError(`Cannot reach the claims daemon. See ${stateFile(repository, "log")}.`);
}

/** Resolves to undefined if no daemon responds. All requests are safe to repeat. */
async function exchange(
  repository: string,
  request: Request,
): Promise<Response | { error: string } | undefined> {
  const address = readOptional(stateFile(repository, "address.json"));
  if (address === "") return undefined;
  const { port, secret, proof } = JSON.parse(address);
  let text = "";
  await new Promise((resolve) => {
    const socket = connect(port, "127.0.0.1").setEncoding("utf8");
    socket.setTimeout(TIMEOUT_MS, () => socket.destroy());
    socket.on("data", (chunk) => text += chunk).on("error", resolve).on("close", resolve);
    socket.write(`${secret}${JSON.stringify(request)}\n`);
  });
  // After a crash, the port may belong to another program.
  return text.startsWith(proof) && text.endsWith("\n") ? JSON.parse(text.slice(proof.length)) : undefined;
}

async function start(
  repository: string,
  argv: readonly string[],
  onExit: (code: number | null) => void,
): Promise<void> {
  const { spawn } = await import("node:child_process");
  const path = stateFile(repository, "log");
  mkdirSync(dirname(path), { recursive: true, mode: 0o700 });
  const log = openSync(path, "a");
  spawn(argv[0]!, [...argv.slice(1), "agents", "--daemon", repository], {
    // Windows cannot delete a worktree that is the working directory of a process.
    cwd: tmpdir(),
    env: { ...globalThis.process.env, DENO_NO_UPDATE_CHECK: "1", DENO_NO_PACKAGE_JSON: "1" },
    stdio: ["ignore", "ignore", log],
    detached: true,
    windowsHide: true,
  }).on("exit", onExit).on("error", () => onExit(null)).unref();
  closeSync(log);
}
