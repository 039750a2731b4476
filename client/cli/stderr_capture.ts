/**
 * Keeps the end of a command's standard error, while passing all of it on.
 *
 * A separate tee(1) copies the output from a named pipe. Reading it in the CLI would change what the command
 * can do: Node gives a child a socket, on which `echo > /dev/stderr` fails, and a background process that
 * outlives the CLI would die of SIGPIPE.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { type ChildProcess, spawn } from "node:child_process";
import { resolve as resolvePath } from "node:path";
import { isatty } from "node:tty";
import { isSettledFirst } from "../typescript/connection.ts";
import { JOB_ERROR_BYTES_MAX } from "../protocol/limits.ts";
import { maskCredentials } from "../protocol/secrets.ts";
import { toolPath } from "./child.ts";
import { process } from "./output.ts";
import { IS_WINDOWS } from "./windows.ts";

/** How long to wait for the rest of the output, which never ends while a background process has the pipe. */
const DRAIN_TIMEOUT_MS = 500;
/** Much more than is recorded, because the password of a URL whose start was cut off would not be masked. */
const TAIL_BYTES = 16 * JOB_ERROR_BYTES_MAX;

/**
 * Creates the pipe at the first of its arguments that works, and prints that path. A background job copies
 * the pipe to both standard error and standard output, and outlives the reader of the latter. Descriptor 4
 * keeps the pipe from reaching its end until the CLI closes the script's standard input.
 */
const SCRIPT = `
trap '' HUP INT QUIT TERM TSTP USR1 USR2 PIPE
command -v tee >/dev/null || exit
for pipe do mkfifo -m 600 "$pipe" 2>/dev/null && break; done
[ -p "$pipe" ] || exit
exec 4<>"$pipe" 5<"$pipe"
echo "$pipe"
(exec 4<&-; tee /dev/fd/3 3>&1 >&2 2>/dev/null <&5 | cat 2>/dev/null) &
read -r line
rm -f "$pipe"
`;

export class StderrCapture {
  /** The pipe to give the command as its standard error. */
  readonly path: string;
  readonly #relay: ChildProcess;
  readonly #ended: Promise<unknown>;
  #tail: Uint8Array = new Uint8Array();
  #text: Promise<string> | undefined;

  private constructor(relay: ChildProcess, path: string) {
    this.path = path;
    this.#relay = relay;
    relay.stdout!.on("data", (bytes: Uint8Array) => {
      this.#tail = Buffer.concat([this.#tail, bytes]).subarray(-TAIL_BYTES);
    });
    this.#ended = new Promise((resolve) => relay.stdout!.once("close", resolve));
  }

  /**
   * Resolves to undefined if standard error is a terminal, which a command would stop treating as one, or if
   * the system cannot provide the pipe.
   */
  static async start(): Promise<StderrCapture | undefined> {
    if (IS_WINDOWS || isatty(2)) return undefined;
    // Only `once` should pay for loading this module.
    const { randomUUID } = await import("node:crypto");
    // A container with a read-only root file system still has /dev/shm.
    const folders = [resolvePath(process.env.TMPDIR || "/tmp"), "/dev/shm"];
    const paths = folders.map((folder) => `${folder}/distrilock-${randomUUID()}`);
    const relay = spawn("/bin/sh", ["-c", 'eval "$RELAY"', "distrilock-stderr", ...paths], {
      cwd: "/",
      env: { PATH: toolPath(), RELAY: SCRIPT },
      stdio: ["pipe", "pipe", "inherit"],
      // A separate session shields the relay from signals sent to the CLI's process group.
      detached: true,
    });
    // Writes fail only if the script has exited, which is handled below.
    relay.stdin?.on("error", () => {});
    const path = await new Promise<string | undefined>((resolve) => {
      relay.stdout?.once("data", (line) => resolve(String(line).trimEnd()));
      relay.once("error", () => resolve(undefined));
      relay.once("exit", () => resolve(undefined));
    });
    return path === undefined ? undefined : new StderrCapture(relay, path);
  }

  /** Call this once the command has exited. Resolves to the masked end of the output, once passed on. */
  finish(): Promise<string> {
    return this.#text ??= this.#drain();
  }

  async #drain(): Promise<string> {
    this.#relay.stdin!.end();
    await isSettledFirst(this.#ended, AbortSignal.timeout(DRAIN_TIMEOUT_MS));
    return maskCredentials(new TextDecoder().decode(this.#tail)).slice(-JOB_ERROR_BYTES_MAX).toWellFormed();
  }
}
