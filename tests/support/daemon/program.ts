/**
 * The program that the fixtures start as a subprocess.
 *
 * @module
 */
import { fileURLToPath } from "node:url";

/** The npm package's bundle if `tests/run.ts` has unpacked it, which starts faster, and else the source. */
export const MAIN: string = Deno.env.get("TEST_PROGRAM") ||
  fileURLToPath(new URL("../../../server/main.ts", import.meta.url));
