/**
 * `distrilock backup`, `restore` and `resume-grants`. The server produces and checks the file's content.
 *
 * @module
 */
import {
  closeSync,
  fsyncSync,
  lstatSync,
  openSync,
  readFileSync,
  renameSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import { BACKUP_BYTES_MAX, FLOOR_MAX } from "../protocol/limits.ts";
import type { BackupSummary } from "../protocol/messages.ts";
import { type ParsedArgs, typedPath, UsageError } from "./command.ts";
import { printMessage, printResult, process } from "./output.ts";
import { withClient } from "./session.ts";

const RESERVED_ADVICE = 'Their names stay reserved. "distrilock who NAME" shows for how long, and ' +
  '"distrilock break" frees one earlier.';

/** Saves the server's data to a file. */
export async function backup(args: ParsedArgs): Promise<void> {
  const path = typedPath("backup file", args.operands[0]!);
  const { file, ...summary } = await withClient(args, ({ administrator }) => administrator.backup());
  accessFile("write", path, () => replaceFile(path, file));
  await printResult(args, summary, () => `Saved ${contentText(summary)} to ${path}.\n${heldText(summary)}`);
}

/** Loads a backup file into the server. */
export async function restore(args: ParsedArgs): Promise<void> {
  const path = typedPath("backup file", args.operands[0]!);
  const file = accessFile("read", path, () => readBackup(path));
  const options = {
    force: args.has("force"),
    upToDate: args.has("up-to-date"),
    tokensAbove: parseTokenFloor(args.text("tokens-above")),
  };
  const summary = await withClient(args, ({ administrator }) => administrator.restore(file, options));
  const source = `${summary.server} as of ${new Date(summary.created).toISOString()}`;
  const advice = summary.heldCount > 0 && options.upToDate ? `${RESERVED_ADVICE}\n` : "";
  await printResult(
    args,
    summary,
    () =>
      `Restored ${contentText(summary)} of ${source}.\n${
        heldText(summary)
      }${advice}${summary.recovery.message}\n`,
  );
}

/** Ends the pause after a recovery. */
export async function resumeGrants(args: ParsedArgs): Promise<void> {
  const wasPaused = await withClient(args, ({ administrator }) => administrator.resumeGrants());
  printMessage(wasPaused ? "The server grants locks again." : "Grants were not paused.");
}

/** Parses the value of `--tokens-above`. Throws a UsageError. */
export function parseTokenFloor(text: string | undefined): number | undefined {
  if (text === undefined) return undefined;
  if (/^\d+$/.test(text) && Number(text) <= FLOOR_MAX) return Number(text);
  throw new UsageError(
    `Invalid value ${JSON.stringify(text)} for --tokens-above: expected an integer from 0 to ${FLOOR_MAX}.`,
  );
}

function readBackup(path: string): Uint8Array {
  if (statSync(path).size <= BACKUP_BYTES_MAX) return readFileSync(path);
  throw new Error(`it is not a backup, which has at most ${BACKUP_BYTES_MAX} bytes`);
}

/** Replaces a file atomically, so that a failure leaves the previous backup intact. */
function replaceFile(path: string, bytes: Uint8Array): void {
  // Renaming would replace a link or device such as /dev/stdout, instead of writing to it.
  if (path === "-" || lstatSync(path, { throwIfNoEntry: false })?.isFile() === false) {
    throw new Error("it is not a regular file");
  }
  const temporary = `${path}.${process.pid}-${Date.now()}.tmp`;
  const fd = openSync(temporary, "wx", 0o600);
  try {
    try {
      writeFileSync(fd, bytes);
      fsyncSync(fd);
    } finally {
      closeSync(fd);
    }
    renameSync(temporary, path);
  } finally {
    rmSync(temporary, { force: true });
  }
}

function accessFile<T>(verb: "read" | "write", path: string, work: () => T): T {
  try {
    return work();
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    throw new UsageError(`Cannot ${verb} the backup ${path}: ${code ?? message}.`, { cause: error });
  }
}

function contentText({ values, jobs, limits }: BackupSummary): string {
  const count = (number: number, noun: string) => `${number} ${noun}${number === 1 ? "" : "s"}`;
  return `${count(values, "value")}, ${count(jobs, "job")}${
    limits ? `, ${count(limits, "limit")}` : ""
  } and the token floor`;
}

function heldText({ held, heldCount }: BackupSummary): string {
  if (heldCount === 0) return "";
  const lines = heldCount > held.length ? [...held, `and ${heldCount - held.length} more`] : held;
  return `These locks were held. A restore does not return them to their holders:\n  ${lines.join("\n  ")}\n`;
}
