/**
 * Runs optional system tools, and prints a skip notice if one is missing.
 *
 * @module
 */
import { spawnSync } from "node:child_process";

/**
 * A command prefix that signals the program when the test process dies, even by SIGKILL (prctl(2),
 * `PR_SET_PDEATHSIG`).
 */
export const DIE_WITH_PARENT: readonly string[] = ["setpriv", "--pdeathsig", "TERM"];

/** The result of running a tool. */
export interface ToolRun {
  readonly code: number;
  /** Standard output and error together. */
  readonly text: string;
}

/** Runs a program with `input` on stdin. Prints a notice and returns undefined if it is not installed. */
export async function runTool(
  program: string,
  args: readonly string[],
  input = "",
): Promise<ToolRun | undefined> {
  let child: Deno.ChildProcess;
  try {
    child = new Deno.Command(program, { args: [...args], stdin: "piped", stdout: "piped", stderr: "piped" })
      .spawn();
  } catch (error) {
    if (!(error instanceof Deno.errors.NotFound)) throw error;
    console.log(`skipped: ${program} is not installed`);
    return undefined;
  }
  const writer = child.stdin.getWriter();
  const written = writer.write(new TextEncoder().encode(input)).then(() => writer.close());
  const [{ code, stdout, stderr }] = await Promise.all([child.output(), written]);
  const decoder = new TextDecoder();
  return { code, text: decoder.decode(stdout) + decoder.decode(stderr) };
}

/** Whether a program is on the PATH. Use it in a test's `ignore` option. */
export function hasTool(program: string): boolean {
  return spawnSync("sh", ["-c", 'command -v "$0"', program]).status === 0;
}
