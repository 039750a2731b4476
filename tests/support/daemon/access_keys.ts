/**
 * Access key files for tests.
 *
 * @module
 */
import { accessKeyDigest } from "../../../server/auth/access_keys.ts";

const ACCESS_KEY_LENGTH = 32;

/** Returns the subject's name padded with "x" to 32 characters. */
export function testAccessKey(subject: string): string {
  return subject.padEnd(ACCESS_KEY_LENGTH, "x");
}

/**
 * Writes an owner-only access key file from a map of subject to rules. `anonymous` applies to clients without
 * a key, and `alice+2` is a second key for `alice`.
 */
export function writeAccessKeys(path: string, rulesOf: Readonly<Record<string, string>>): void {
  const lines = Object.entries(rulesOf).map(([subject, rules]) => {
    const digest = accessKeyDigest(testAccessKey(subject)).toString("hex");
    const proof = subject === "anonymous" ? "anonymous" : `sha256:${digest}`;
    return `${subject.replace(/\+.*/, "")} ${proof} ${rules}\n`;
  });
  Deno.writeTextFileSync(path, lines.join(""), { mode: 0o600 });
}
