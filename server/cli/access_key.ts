/**
 * `distrilock access-key`: generates and hashes access keys, and validates an access keys file. Works
 * offline.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { readFileSync } from "node:fs";
import { UsageError } from "../../client/cli/command.ts";
import { printData } from "../../client/cli/output.ts";
import {
  accessKeyDigest,
  accessKeyFault,
  AccessKeysFileError,
  newAccessKey,
  parseAccessKeys,
} from "../auth/access_keys.ts";

/** Runs the `new`, `hash` or `check` subcommand. */
export async function accessKey([verb = "", ...args]: readonly string[]): Promise<void> {
  if (verb === "check") return void await printData(checkAccessKeys(args[0]));
  const accessKey = verb === "new" ? newAccessKey() : readFileSync(0, "utf8").trim();
  const line = accessKeyLine(accessKey, args);
  if (verb === "new") {
    // Omit the note when stderr is redirected: --access-key-file expects a file with only the key.
    const note = Deno.stderr.isTerminal()
      ? "Save this access key now. It is not stored and cannot be shown again.\n"
      : "";
    Deno.stderr.writeSync(new TextEncoder().encode(`${accessKey}\n${note}`));
  }
  await printData(line);
}

/**
 * Formats an entry for the access keys file: subject, key digest and permission rules.
 *
 * @throws {UsageError} if the key is too weak or the entry is invalid.
 */
export function accessKeyLine(accessKey: string, [subject = "", ...rules]: readonly string[]): string {
  const fault = accessKeyFault(accessKey);
  if (fault !== undefined) throw new UsageError(`Invalid access key: ${fault}.`);
  const digest = Buffer.from(accessKeyDigest(accessKey)).toString("hex");
  const line = [subject, `sha256:${digest}`, ...rules].join(" ");
  try {
    parseAccessKeys(line);
  } catch (error) {
    if (!(error instanceof AccessKeysFileError)) throw error;
    throw new UsageError(`Invalid access key entry: ${error.message}`, { cause: error });
  }
  return `${line}\n`;
}

/**
 * Validates an access keys file and returns a summary of its entries.
 *
 * @throws {UsageError} if the file is unreadable or invalid.
 */
export function checkAccessKeys(path: string | undefined): string {
  if (path === undefined) throw new UsageError("Missing argument: the access keys file to check.");
  try {
    return parseAccessKeys(readFileSync(path, "utf8")).map(({ subject, digest, expiresWallMs }) => {
      const proof = digest ? "access key" : "anonymous";
      const word = expiresWallMs <= Date.now() ? "expired at" : "until";
      const end = expiresWallMs === Infinity ? "" : `, ${word} ${new Date(expiresWallMs).toISOString()}`;
      return `${subject}: ${proof}${end}\n`;
    }).join("");
  } catch (error) {
    if (!(error instanceof Error)) throw error;
    throw new UsageError(`Cannot load the access keys file ${JSON.stringify(path)}: ${error.message}`, {
      cause: error,
    });
  }
}
