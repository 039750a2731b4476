/**
 * Finds and stops the helper daemons that `openDirectory` starts. They are detached, so Linux's /proc is the
 * only complete record of them.
 *
 * @module
 */
import { temporaryDirectory } from "./daemon.ts";
import { eventually } from "../eventually.ts";

/** Returns the pids of the helpers that run on a directory or below it. */
export function helpersOf(directory: string): number[] {
  const isHelper = (pid: number) => {
    try {
      const command = Deno.readTextFileSync(`/proc/${pid}/cmdline`);
      return command.includes(`helper.ts\0--directory=${directory}`) &&
        !command.includes("helper_launcher.ts");
    } catch {
      // The process has exited.
      return false;
    }
  };
  return [...Deno.readDirSync("/proc")].map(({ name }) => Number(name)).filter((pid) => pid && isHelper(pid));
}

/** Kills the helpers of a directory, and resolves once they are gone. */
export async function killHelpers(directory: string): Promise<void> {
  const pids = helpersOf(directory);
  if (pids.length > 0) new Deno.Command("sh", { args: ["-c", `kill -9 ${pids.join(" ")}`] }).outputSync();
  await eventually("the helpers have exited", () => !helpersOf(directory).some((pid) => pids.includes(pid)));
}

/** A temporary directory whose disposal also kills its helpers. */
export function helperDirectory(): AsyncDisposable & { readonly path: string } {
  const directory = temporaryDirectory();
  return {
    path: directory.path,
    async [Symbol.asyncDispose]() {
      await killHelpers(directory.path);
      directory[Symbol.dispose]();
    },
  };
}
