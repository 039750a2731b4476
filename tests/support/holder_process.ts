/**
 * Runs a lock holder as a subprocess that tests can kill.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { DIE_WITH_PARENT } from "./tools.ts";

const PROGRAM = fileURLToPath(new URL("./holder_program.ts", import.meta.url));

/** A process that holds a lock. */
export interface HolderProcess extends AsyncDisposable {
  readonly token: number;
  readonly pid: number;
  /** Simulates a crash. */
  kill(): void;
}

/** Starts a process that takes a lock, at a daemon or in a directory, and waits until it has it. */
export async function startHolderProcess(
  place: string,
  { name, mode = "EX" }: { readonly name: string; readonly mode?: string },
): Promise<HolderProcess> {
  const [program = "", ...before] = DIE_WITH_PARENT;
  const child = new Deno.Command(program, {
    args: [...before, Deno.execPath(), "run", "--no-prompt", "--quiet", "-A", PROGRAM, place, name, mode],
    stdin: "null",
    stdout: "piped",
    stderr: "inherit",
  }).spawn();
  const reader = child.stdout.getReader();
  const { value } = await reader.read();
  const token = Number(new TextDecoder().decode(value));
  if (!Number.isSafeInteger(token) || token === 0) throw new Error("the holder process got no lock");
  const kill = () => {
    try {
      child.kill("SIGKILL");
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
      await reader.cancel();
    },
  };
}
