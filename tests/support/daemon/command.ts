/**
 * Runs the CLI as a subprocess.
 *
 * @module
 */

import { MAIN } from "./program.ts";

/** A running CLI process. */
export interface Command extends AsyncDisposable {
  readonly pid: number;
  /** Standard output so far. */
  readonly output: string;
  /** Standard error so far. */
  readonly errors: string;
  /** Resolves once the process has exited and its output has been read. */
  readonly status: Promise<Deno.CommandStatus>;
  /** Writes to stdin and closes it. */
  feed(text: string): Promise<void>;
  kill(signal: Deno.Signal): void;
}

export interface StartOptions {
  /** A wrapper command, such as `nohup`. */
  readonly before?: readonly string[];
  /** Additional environment variables. */
  readonly environment?: Readonly<Record<string, string>>;
}

/** Returns the full argv that runs the CLI with the given arguments. */
export function commandArgv(args: readonly string[]): readonly [string, ...string[]] {
  return [Deno.execPath(), "run", "--no-prompt", "--quiet", "-A", MAIN, ...args];
}

/** Starts the CLI without a terminal, passing `server` through the environment. */
export function startCommand(server: string, args: readonly string[], options: StartOptions = {}): Command {
  const environment = { DISTRILOCK_SERVER: server, ...options.environment };
  return startProcess(commandArgv(args), { ...options, environment });
}

/** Starts any program without a terminal. */
export function startProcess(
  argv: readonly string[],
  { before = [], environment }: StartOptions = {},
): Command {
  const [program, ...args] = [...before, ...argv];
  const child = new Deno.Command(program!, {
    args,
    env: { NO_COLOR: "1", ...environment },
    stdin: "piped",
    stdout: "piped",
    stderr: "piped",
    // Detach from the test runner's terminal, if there is one.
    detached: true,
  }).spawn();
  const texts = { output: "", errors: "" };
  const reading = Promise.all([read(child.stdout, "output"), read(child.stderr, "errors")]);
  const status = reading.then(() => child.status);
  let isOpen = true;
  const endInput = async () => {
    if (isOpen) await child.stdin.close().catch(() => {});
    isOpen = false;
  };

  function kill(signal: Deno.Signal): void {
    try {
      child.kill(signal);
    } catch (error) {
      // The process has already exited.
      if (!(error instanceof TypeError)) throw error;
    }
  }

  async function read(
    stream: ReadableStream<Uint8Array<ArrayBuffer>>,
    to: keyof typeof texts,
  ): Promise<void> {
    for await (const text of stream.pipeThrough(new TextDecoderStream())) texts[to] += text;
  }

  return {
    pid: child.pid,
    get output() {
      return texts.output;
    },
    get errors() {
      return texts.errors;
    },
    status,
    async feed(text) {
      const writer = child.stdin.getWriter();
      await writer.write(new TextEncoder().encode(text));
      writer.releaseLock();
      await endInput();
    },
    kill,
    async [Symbol.asyncDispose]() {
      await endInput();
      kill("SIGKILL");
      await status;
    },
  };
}

/** Runs the CLI to completion with empty input. */
export async function runCommand(
  server: string,
  args: readonly string[],
  options?: StartOptions,
): Promise<{ readonly code: number; readonly output: string; readonly errors: string }> {
  await using command = startCommand(server, args, options);
  const { code } = await command.status;
  return { code, output: command.output, errors: command.errors };
}
