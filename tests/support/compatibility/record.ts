/**
 * Records the fixtures of this version: `deno run -A tests/support/compatibility/record.ts`. It needs
 * PostgreSQL. Add new operations and records to `scenario.ts` first. Never change an existing folder.
 *
 * @module
 */
import { cpSync, existsSync } from "node:fs";
import { temporaryDirectory } from "../daemon/daemon.ts";
import { CURRENT_FIXTURE, FIXTURES } from "./fixtures.ts";
import { recordDirectory, recordEtcd, recordNfs, recordPostgres } from "./recorder.ts";

const folder = `${FIXTURES}/${CURRENT_FIXTURE}`;
if (existsSync(folder)) {
  console.error(
    `Cannot record version ${CURRENT_FIXTURE}: ${folder} exists, and later versions must read it unchanged.`,
  );
  Deno.exit(1);
}
using scratch = temporaryDirectory();
for (const record of [recordDirectory, recordEtcd, recordNfs, recordPostgres]) await record(scratch.path);
cpSync(scratch.path, folder, { recursive: true });
