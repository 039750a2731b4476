/**
 * The environment for a scenario: a temporary directory, daemons and clients, all cleaned up on disposal.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { type Client, connect, type ConnectOptions } from "../../mod.ts";

const MAIN = fileURLToPath(new URL("../../server/main.ts", import.meta.url));
const HOLDER = fileURLToPath(new URL("./holder.ts", import.meta.url));

/** A child process. */
export interface Subprocess {
  readonly pid: number;
  readonly ended: Promise<Deno.CommandStatus>;
  /** Reads the next line of output. */
  nextLine(): Promise<string>;
  kill(signal: Deno.Signal): void;
}

/** A daemon process. */
export interface DaemonProcess extends Subprocess {
  readonly url: string;
}

/** Owns the resources of one scenario. */
export class Fixture implements AsyncDisposable {
  readonly directory = Deno.makeTempDirSync({ prefix: "distrilock-scenario-" });
  readonly #cleanup = new AsyncDisposableStack();
  readonly #start = performance.now();

  /** Prints a message with the elapsed time. */
  log(text: string): void {
    console.log(`  ${Math.round(performance.now() - this.#start).toString().padStart(6)} ms  ${text}`);
  }

  /** Fails the scenario if the condition is false. */
  expect(condition: boolean, what: string): void {
    if (!condition) throw new Error(`expected that ${what}`);
  }

  /** Starts a daemon on the scenario's directory. */
  async daemon(...flags: string[]): Promise<DaemonProcess> {
    const subprocess = this.#spawn([
      MAIN,
      "--directory",
      this.directory,
      "--address",
      "127.0.0.1:0",
      "--http-address",
      "off",
      ...flags,
    ], "stderr");
    for (;;) {
      const { event, tcp } = JSON.parse(await subprocess.nextLine());
      if (event === "server.ready") return { ...subprocess, url: `distrilock://${tcp}` };
    }
  }

  /** Connects a client whose locks are bound to its connection. */
  async client(daemon: DaemonProcess, options: ConnectOptions): Promise<Client> {
    return this.#cleanup.use(await connect(daemon.url, { grace: 0, ...options }));
  }

  /** Starts a process that acquires and holds a lock. The process prints a line if it loses the lock. */
  async holder(
    daemon: DaemonProcess,
    name: string,
    ttl?: number,
  ): Promise<{ readonly subprocess: Subprocess; readonly token: number }> {
    const subprocess = this.#spawn(
      [HOLDER, daemon.url, name, ...(ttl === undefined ? [] : [String(ttl)])],
      "stdout",
    );
    return { subprocess, token: Number(await subprocess.nextLine()) };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#cleanup.disposeAsync();
    Deno.removeSync(this.directory, { recursive: true });
  }

  #spawn(args: string[], from: "stdout" | "stderr"): Subprocess {
    const child = new Deno.Command(Deno.execPath(), {
      args: ["run", "--quiet", "-A", ...args],
      stdin: "null",
      stdout: from === "stdout" ? "piped" : "null",
      stderr: from === "stderr" ? "piped" : "inherit",
    }).spawn();
    const lines = linesOf(child[from]);
    const kill = (signal: Deno.Signal) => {
      try {
        child.kill(signal);
      } catch (error) {
        // The process has already exited.
        if (!(error instanceof TypeError)) throw error;
      }
    };
    this.#cleanup.defer(async () => {
      kill("SIGKILL");
      await child.status;
      await lines.return();
    });
    const nextLine = async () => (await lines.next()).value ?? "";
    return { pid: child.pid, ended: child.status, nextLine, kill };
  }
}

async function* linesOf(stream: ReadableStream<Uint8Array<ArrayBuffer>>): AsyncGenerator<string, void> {
  let rest = "";
  for await (const text of stream.pipeThrough(new TextDecoderStream())) {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    yield* lines;
  }
}
