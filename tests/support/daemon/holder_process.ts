/**
 * Runs a lock holder as a subprocess that tests can kill or pause.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { eventually } from "../eventually.ts";
import { DIE_WITH_PARENT } from "../tools.ts";

const PROGRAM = fileURLToPath(new URL("./holder_program.ts", import.meta.url));

/** A process that holds a lock. */
export interface HolderProcess extends AsyncDisposable {
  readonly token: number;
  readonly pid: number;
  /** Sends a signal. Default: SIGKILL. */
  kill(signal?: Deno.Signal): void;
}

/** Starts a process that takes a lock, at a daemon or in a directory, and waits until it has it. */
export async function startHolderProcess(target: string, { name }: { name: string }): Promise<HolderProcess> {
  const [program = "", ...before] = [...DIE_WITH_PARENT, Deno.execPath()];
  const child = new Deno.Command(program, {
    args: [...before, "run", "--no-prompt", "--quiet", "-A", PROGRAM, target, name],
    stdin: "null",
    stdout: "piped",
    stderr: "inherit",
  }).spawn();
  let output = "";
  const reading = child.stdout.pipeThrough(new TextDecoderStream())
    .pipeTo(new WritableStream({ write: (text) => void (output += text) }));
  const printed = () => output.split("\n").slice(0, -1).map(Number);
  const token = await eventually("the holder process has its lock", () => printed()[0], 30_000);
  const kill = (signal: Deno.Signal = "SIGKILL") => {
    try {
      child.kill(signal);
    } catch (error) {
      // The process has already exited.
      if (!(error instanceof TypeError)) throw error;
    }
  };
  return {
    token,
    pid: child.pid,
    kill,
    [Symbol.asyncDispose]: async () => {
      kill();
      await child.status;
      await reading;
    },
  };
}
