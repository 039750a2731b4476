/**
 * A lock holder subprocess with a grace period, for tests that kill, pause or partition it.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { Libc } from "../../ffi/libc.ts";
import { eventually } from "./eventually.ts";
import { DIE_WITH_PARENT } from "./tools.ts";

const PROGRAM = fileURLToPath(new URL("./victim_program.ts", import.meta.url));

/** A status line printed by the subprocess. */
interface StatusLine {
  readonly what: "held" | "lost";
  readonly token: number;
  readonly bootMs: number;
}

export class Victim implements AsyncDisposable {
  readonly token: number;
  readonly #child: Deno.ChildProcess;
  readonly #statusLines: readonly StatusLine[];
  readonly #reading: Promise<void>;

  private constructor(
    child: Deno.ChildProcess,
    { words, reading, token }: {
      readonly words: readonly StatusLine[];
      readonly reading: Promise<void>;
      readonly token: number;
    },
  ) {
    this.#child = child;
    this.#statusLines = words;
    this.#reading = reading;
    this.token = token;
  }

  /** Starts the process and waits until it holds the lock. */
  static async start({ servers, name, graceMs, through }: {
    readonly servers: readonly string[];
    readonly name: string;
    readonly graceMs: number;
    /** A wrapper command that execs the process. */
    readonly through: readonly string[];
  }): Promise<Victim> {
    const [program = "", ...before] = [...DIE_WITH_PARENT, ...through, Deno.execPath()];
    const words: StatusLine[] = [];
    const child = new Deno.Command(program, {
      args: [
        ...before,
        ...["run", "--no-prompt", "--quiet", "-A", PROGRAM, servers.join(","), name, `${graceMs}`],
      ],
      stdin: "null",
      stdout: "piped",
      stderr: "inherit",
    }).spawn();
    const reading = read(child.stdout, words);
    const { token } = await eventually("the victim has its lock", () => words[0], 30_000);
    return new Victim(child, { words, reading, token });
  }

  /** When the process reported losing the lock, on this process's `performance.now()` clock. */
  get lostMs(): number | undefined {
    const word = this.#statusLines.find(({ what }) => what === "lost");
    if (!word) return undefined;
    using libc = Libc.open();
    return word.bootMs - libc.bootMs() + performance.now();
  }

  signal(signal: "SIGSTOP" | "SIGCONT" | "SIGKILL"): void {
    this.#child.kill(signal);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    try {
      this.#child.kill("SIGKILL");
    } catch (error) {
      // The process has already exited.
      if (!(error instanceof TypeError)) throw error;
    }
    await this.#child.status;
    await this.#reading;
  }
}

async function read(stream: ReadableStream<Uint8Array<ArrayBuffer>>, words: StatusLine[]): Promise<void> {
  let rest = "";
  for await (const text of stream.pipeThrough(new TextDecoderStream())) {
    const lines = (rest + text).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) words.push(JSON.parse(line));
  }
}
