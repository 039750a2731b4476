/**
 * `distrilock access-key`: makes an access key, or the line for an existing one in a file of access keys. It
 * needs no daemon.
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
} from "../session/access_keys.ts";

/** Runs `access-key` with these words after it. */
export async function accessKey([verb = "", ...words]: readonly string[]): Promise<void> {
  if (verb === "check") return void await printData(checkAccessKeys(words[0]));
  const accessKey = verb === "new" ? newAccessKey() : readFileSync(0, "utf8").trim();
  const line = accessKeyLine(accessKey, words);
  if (verb === "new") {
    // In a file the key must stand alone, as --access-key-file requires.
    const note = Deno.stderr.isTerminal() ? "This access key is shown once, and kept nowhere.\n" : "";
    Deno.stderr.writeSync(new TextEncoder().encode(`${accessKey}\n${note}`));
  }
  await printData(line);
}

/**
 * Returns the line for an access key: its subject, its digest and its rules.
 *
 * @throws {UsageError} for an access key that is too weak, or a line that a daemon would refuse.
 */
export function accessKeyLine(accessKey: string, [subject = "", ...rules]: readonly string[]): string {
  const fault = accessKeyFault(accessKey);
  if (fault !== undefined) throw new UsageError(`Cannot use the access key: ${fault}`);
  const digest = Buffer.from(accessKeyDigest(accessKey)).toString("hex");
  const line = [subject, `sha256:${digest}`, ...rules].join(" ");
  try {
    parseAccessKeys(line);
  } catch (error) {
    if (!(error instanceof AccessKeysFileError)) throw error;
    throw new UsageError(`Cannot make ${error.message}`, { cause: error });
  }
  return `${line}\n`;
}

/**
 * Lists the entries of a file of access keys.
 *
 * @throws {UsageError} for a file that a daemon would refuse.
 */
export function checkAccessKeys(path: string | undefined): string {
  if (path === undefined) throw new UsageError("Cannot check: want the file of access keys");
  try {
    return parseAccessKeys(readFileSync(path, "utf8")).map(({ subject, digest, expiresWallMs }) => {
      const proof = digest ? "access key" : "anonymous";
      const word = expiresWallMs <= Date.now() ? "expired at" : "until";
      const end = expiresWallMs === Infinity ? "" : `, ${word} ${new Date(expiresWallMs).toISOString()}`;
      return `${subject}: ${proof}${end}\n`;
    }).join("");
  } catch (error) {
    if (!(error instanceof Error)) throw error;
    throw new UsageError(`Cannot use the file of access keys ${JSON.stringify(path)}: ${error.message}`, {
      cause: error,
    });
  }
}
