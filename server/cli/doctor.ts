/**
 * `distrilock doctor`: checks a lock directory or a database. Accepts the options of `serve`, so that it
 * checks the same store that the daemon would use.
 *
 * @module
 */
import { dirname } from "node:path";
import { ParsedArgs } from "../../client/cli/command.ts";
import { SERVER_OPTIONS } from "../../client/cli/commands.ts";
import { OUTPUT_OPTION, resultText } from "../../client/cli/output.ts";
import { errnoName, lockRefused } from "../../ffi/errno.ts";
import { LOCK_TO_END, LOCK_WRITE } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import { EarlierFormatError, NewerFormatError } from "../store/journal/format.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { isSystemError } from "../runtime/system_error.ts";
import { loadDatabase } from "../cluster/database.ts";
import type { Database } from "../cluster/join.ts";
import { type Config, locationOf } from "../config/config.ts";
import { configOptions } from "../config/options.ts";
import { checkDirectory, type SecondProcessResult } from "../observe/checks/directory.ts";
import { type Finding, formatReport, worstOf } from "../observe/checks/finding.ts";
import { checkContents } from "../observe/checks/local.ts";
import { KvFault } from "../store/kv/driver.ts";
import { isKvDamaged } from "../store/kv/repair.ts";
import { SharingError } from "../store/directory/errors.ts";
import { checkServers } from "./doctor_servers.ts";
import { processConfig } from "./process_config.ts";
import { isDirectoryDamaged } from "./repair.ts";

/**
 * Runs `doctor`. Resolves to the text to print, and the exit code.
 *
 * @throws {UsageError} for an invalid option; also the errors of `Libc.open`.
 */
export async function runDoctor(
  argv: readonly string[],
): Promise<{ readonly text: string; readonly exitCode: number }> {
  const options = [OUTPUT_OPTION, ...SERVER_OPTIONS, ...configOptions()];
  const args = new ParsedArgs(argv, { name: "doctor", operands: "", options });
  const config = processConfig(args);
  const database = await loadDatabase(config);
  const ofStore = database
    ? await examineDatabase(database, config)
    : [...examine(config), ...await checkJournal(() => isDirectoryDamaged(config))];
  const findings = [...ofStore, ...await checkServers(args)];
  const verdict = worstOf(findings);
  const report = { ...locationOf(config), verdict, findings };
  return {
    text: resultText(args, report, () => formatReport(findings)),
    exitCode: verdict === "fail" ? 1 : 0,
  };
}

async function examineDatabase(database: Database, config: Config): Promise<readonly Finding[]> {
  const { findings, isEmpty } = await database.examine(config);
  if (isEmpty || worstOf(findings) === "fail") return findings;
  const isDamaged = () => database.withJournal(config, isKvDamaged);
  return [...findings, ...await checkJournal(isDamaged)];
}

/** Returns a finding only if the journal is damaged. The other checks report a store that cannot be read. */
async function checkJournal(isDamaged: () => boolean | Promise<boolean>): Promise<Finding[]> {
  try {
    if (!await isDamaged()) return [];
  } catch (error) {
    if (error instanceof NewerFormatError || error instanceof EarlierFormatError) {
      return [{ check: "journal", verdict: "fail", text: error.message }];
    }
    if (error instanceof KvFault || error instanceof SharingError || isSystemError(error)) return [];
    throw error;
  }
  const text = "the journal is damaged, so the next server to read it will grant no locks";
  return [{ check: "journal", verdict: "fail", text, advice: 'see "distrilock repair --help"' }];
}

/** Checks a lock directory, creating it temporarily if it does not exist. */
function examine({ directory, limits, noLockFiles, libc: path }: Config): readonly Finding[] {
  using libc = Libc.openIfAvailable(path);
  const created = makeDirectories(directory);
  try {
    const wallMs = SYSTEM_CLOCK.wallMs();
    const hasLockFiles = libc !== undefined && !noLockFiles;
    const rival = (path: string) => runLockProbe(path, libc!.path);
    const findings = checkDirectory({ calls: libc, directory, hasLockFiles, limits, wallMs, rival });
    if (worstOf(findings) !== "fail") findings.push(...checkContents(directory, libc, hasLockFiles, wallMs));
    const text = `${directory} does not exist yet; the server will create it`;
    return created.length > 0 ? [{ check: "directory", verdict: "ok", text }, ...findings] : findings;
  } finally {
    for (const path of created) Deno.removeSync(path);
  }
}

/**
 * Like `mkdir -p`, but returns the created directories, innermost first. Returns an empty list if the
 * directory already exists or cannot be created, which the subsequent checks report.
 */
function makeDirectories(path: string, parents?: readonly string[]): readonly string[] {
  try {
    Deno.mkdirSync(path, { mode: 0o700 });
    return [path, ...parents ?? []];
  } catch (error) {
    if (!isSystemError(error) && !(error instanceof Deno.errors.NotCapable)) throw error;
    const isParentMissing = error instanceof Deno.errors.NotFound && !parents && dirname(path) !== path;
    if (isParentMissing) return makeDirectories(path, makeDirectories(dirname(path)));
    for (const parent of parents ?? []) Deno.removeSync(parent);
    return [];
  }
}

/**
 * Tests mutual exclusion by having a second process try to lock a file that this process holds. A missing
 * `--allow-run` permission is reported in the result instead of prompting.
 */
function runLockProbe(path: string, libcPath: string): SecondProcessResult {
  if (Deno.permissions.querySync({ name: "run" }).state !== "granted") {
    return { result: "nothing", text: "no permission to start another process (--allow-run)" };
  }
  const main = new URL("../main.ts", import.meta.url).href;
  const program = Deno.build.standalone
    ? []
    : ["run", "--quiet", "--no-prompt", "--no-config", `--allow-ffi=${libcPath}`, main];
  const { stdout } = new Deno.Command(Deno.execPath(), {
    args: [...program, "doctor", "--rival", path, libcPath],
    stdin: "null",
    stdout: "piped",
    stderr: "null",
  }).outputSync();
  try {
    return JSON.parse(new TextDecoder().decode(stdout)) as SecondProcessResult;
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
    return { result: "nothing", text: "the other process could not be started" };
  }
}

/** Entry point of the second process in the mutual exclusion test: tries to lock the whole file. */
export function probeLock([path = "", libcPath]: readonly string[]): SecondProcessResult {
  using calls = Libc.open(libcPath);
  const fd = calls.open(path, "existing");
  if (fd < 0) return { result: "error", text: `open: ${errnoName(-fd)}` };
  const result = calls.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  calls.close(fd);
  if (result >= 0) return { result: "granted" };
  return lockRefused(-result) ? { result: "refused" } : { result: "error", text: errnoName(-result) };
}
