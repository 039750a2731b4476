/**
 * A Python process that locks whole files with `fcntl.lockf`, standing in for programs unaware of distrilock.
 * Controlled through a line-based protocol.
 *
 * @module
 */
import { equal } from "node:assert/strict";

const PROGRAM = `
import errno, fcntl, sys
file = open(sys.argv[1], "a+")
kinds = {"exclusive": fcntl.LOCK_EX, "shared": fcntl.LOCK_SH, "none": fcntl.LOCK_UN}
print("ready", flush=True)
for line in sys.stdin:
    kind, how = line.split()
    try:
        fcntl.lockf(file, kinds[kind] | (fcntl.LOCK_NB if how == "now" and kind != "none" else 0))
        print("locked", flush=True)
    except OSError as error:
        print("busy" if error.errno in (errno.EAGAIN, errno.EACCES) else error, flush=True)
`;

const SILENCE_MS_MAX = 20_000;

/** The interpreter's path, once known. Version managers put a slow shell script on PATH instead. */
let interpreter: string | undefined;

/** Whether python3 is installed. */
export function hasPython(): boolean {
  if (interpreter !== undefined) return true;
  try {
    const args = ["-c", "import fcntl, sys; print(sys.executable)"];
    const { success, stdout } = new Deno.Command("python3", { args }).outputSync();
    if (success) interpreter = new TextDecoder().decode(stdout).trim();
    return success;
  } catch (error) {
    if (error instanceof Deno.errors.NotFound) return false;
    throw error;
  }
}

/** A running locker of one file. */
export class ForeignLocker implements AsyncDisposable {
  readonly #child: Deno.ChildProcess;
  readonly #input: WritableStreamDefaultWriter<Uint8Array>;
  readonly #output: ReadableStreamDefaultReader<string>;
  #text = "";

  private constructor(child: Deno.ChildProcess) {
    this.#child = child;
    this.#input = child.stdin.getWriter();
    this.#output = child.stdout.pipeThrough(new TextDecoderStream()).getReader();
  }

  /** Opens the file, making it if it is missing. */
  static async open(path: string): Promise<ForeignLocker> {
    const args = ["-S", "-c", PROGRAM, path];
    const locker = new ForeignLocker(
      new Deno.Command(interpreter ?? "python3", { args, stdin: "piped", stdout: "piped", stderr: "inherit" })
        .spawn(),
    );
    equal(await locker.#line(), "ready");
    return locker;
  }

  /** Locks or unlocks without blocking. Returns `locked` or `busy`. */
  async lock(kind: "exclusive" | "shared" | "none"): Promise<string> {
    await this.#send(`${kind} now`);
    return this.#line();
  }

  /** Starts a blocking lock call. The inner promise resolves once the lock is acquired. */
  async wait(kind: "exclusive" | "shared"): Promise<{ locked: Promise<string> }> {
    await this.#send(`${kind} wait`);
    return { locked: this.#line() };
  }

  /** Sends SIGKILL. */
  async kill(): Promise<void> {
    this.#child.kill("SIGKILL");
    await this.#end();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      this.#child.kill("SIGKILL");
    } catch (error) {
      // The process was already killed.
      if (!(error instanceof TypeError || error instanceof Deno.errors.NotFound)) throw error;
    }
    await this.#end();
  }

  async #end(): Promise<void> {
    await this.#child.status;
    await this.#input.close().catch(() => undefined); // The process is gone, so the pipe is broken.
    while (!(await this.#output.read()).done);
  }

  async #send(line: string): Promise<void> {
    await this.#input.write(new TextEncoder().encode(`${line}\n`));
  }

  /** Reads a line, or `ended` after exit. Kills an unresponsive process so the test cannot hang. */
  async #line(): Promise<string> {
    const guard = setTimeout(() => this.#child.kill("SIGKILL"), SILENCE_MS_MAX);
    try {
      return await this.#nextLine();
    } finally {
      clearTimeout(guard);
    }
  }

  async #nextLine(): Promise<string> {
    while (!this.#text.includes("\n")) {
      const { value, done } = await this.#output.read();
      if (done) return "ended";
      this.#text += value;
    }
    const [line = "", ...rest] = this.#text.split("\n");
    this.#text = rest.join("\n");
    return line;
  }
}
