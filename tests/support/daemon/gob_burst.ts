/**
 * Builds and runs `../gob_burst/main.go`, whose clients are fast enough to arrive all at once.
 *
 * @module
 */
import { fileURLToPath } from "node:url";
import { runProgram } from "../../clients/typescript/runtimes/toolbox.ts";

export const BURST_CLIENTS = 2_000;

/** How often each response must occur. Result 1 is a failure, and 2 a success. */
export const BURST_COUNTS = {
  "acquire: 2 ": BURST_CLIENTS,
  "acquire: 1 resource acquired by different process": BURST_CLIENTS,
  "verify: 2 ": BURST_CLIENTS,
  "release: 2 ": BURST_CLIENTS,
};

export type Burst = (active: number, standby: number) => Promise<{ counts: object; slowestMs: number }>;

/** Compiles the program into `directory`. The result runs it against two ports. */
export async function buildBurst(directory: string): Promise<Burst> {
  const [path, source] = [`${directory}/gob_burst`, new URL("../gob_burst/main.go", import.meta.url)];
  await runProgram("go", ["build", "-o", path, fileURLToPath(source)], { cwd: directory });
  return async (...ports) => {
    const args = [...ports.map((port) => `127.0.0.1:${port}`), `${BURST_CLIENTS}`];
    return JSON.parse(await runProgram(path, args, { cwd: directory }));
  };
}
