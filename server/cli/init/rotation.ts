/**
 * Replaces the CA and access keys in `init`'s directory. Each replacement has steps, so that the old and the
 * new credentials are both valid while the hosts are updated one at a time.
 *
 * @module
 */
import { createPrivateKey, X509Certificate } from "node:crypto";
import { UsageError } from "../../../client/cli/command.ts";
import { printMessage } from "../../../client/cli/output.ts";
import type { ClientConfig } from "../../../client/typescript/client_config.ts";
import { accessKeyDigest, newAccessKey, parseAccessKeys } from "../../auth/access_keys.ts";
import { createCa, type Identity } from "../../net/certificates.ts";
import type { Directory } from "./directory.ts";

/** The key of a CA that is trusted, but does not sign yet. */
const NEXT_KEY = "next-ca.key";
/**
 * The digests of all keys that each client has had, by the client's name. `access-keys` cannot identify a
 * client, because it has only subjects, which operators edit and clients may share.
 */
const ISSUED_KEYS = "issued-keys.json";

/** Returns the certificates in `ca.pem`, oldest first. There are two while the CA is being replaced. */
function trustedCas(directory: Directory): string[] {
  return directory.read("ca.pem").split(/(?=-----BEGIN CERTIFICATE-----)/);
}

/** Returns the CA that `ca.key` belongs to. */
export function signingCa(directory: Directory): Identity {
  const key = directory.parse("ca.key", createPrivateKey);
  const certificate = directory.parse(
    "ca.pem",
    () => trustedCas(directory).find((pem) => new X509Certificate(pem).checkPrivateKey(key)),
  );
  if (certificate) return { certificate, key: directory.read("ca.key") };
  throw new UsageError(`Cannot use ${directory.path("ca.key")}: it is not the key of ca.pem.`);
}

/** Applies a step of `--replace-ca`. Throws a UsageError if the step is out of order. */
export function replaceCa(directory: Directory, step: string): void {
  const trusted = trustedCas(directory);
  const { certificate } = signingCa(directory);
  const next = trusted.length === 1 ? "trust" : certificate === trusted[0] ? "switch" : "retire";
  // With one CA, "retire" may be a repetition, but may also be an attempt to revoke that CA in one step.
  const last = { trust: undefined, switch: "trust", retire: "switch" }[next];
  if (step === last) return;
  if (step !== next) throw new UsageError(`Cannot run --replace-ca ${step}: the next step is "${next}".`);
  if (step === "trust") {
    const ca = createCa(Date.now());
    directory.write(NEXT_KEY, ca.key);
    directory.write("ca.pem", certificate + ca.certificate);
  } else if (step === "switch") {
    directory.write("ca.key", directory.read(NEXT_KEY));
    directory.remove(NEXT_KEY);
  } else directory.write("ca.pem", certificate);
}

/** Remembers that a key belongs to a client, so that {@link revokeOldKeys} finds it. */
export function recordAccessKey(directory: Directory, name: string, accessKey: string): void {
  const issued = readIssuedKeys(directory);
  issued.set(name, [...new Set([...issued.get(name) ?? [], digestOf(accessKey)])]);
  directory.write(ISSUED_KEYS, `${JSON.stringify(Object.fromEntries(issued), null, 2)}\n`);
}

function readIssuedKeys(directory: Directory): Map<string, readonly string[]> {
  if (!directory.has(ISSUED_KEYS)) return new Map();
  return directory.parse(ISSUED_KEYS, (text) => new Map(Object.entries(JSON.parse(text))));
}

/** Returns a new access key, which has the subject and permissions of a client's current key. */
export function replaceAccessKey(directory: Directory, name: string, client: ClientConfig): string {
  const accessKey = newAccessKey();
  const line = currentLine(directory, name, client).replace(/sha256:\w+/, digestOf(accessKey));
  // The operator may have put the current key into the client's file by hand.
  recordAccessKey(directory, name, client.accessKey!);
  recordAccessKey(directory, name, accessKey);
  directory.write("access-keys", `${directory.read("access-keys").trimEnd()}\n${line}\n`);
  return accessKey;
}

/**
 * Deletes every key that the client `name` has had, except the one in its file. `clients` are all clients.
 *
 * @throws {UsageError} if there is no such key, or if another client's file contains one.
 */
export function revokeOldKeys(
  directory: Directory,
  name: string,
  clients: ReadonlyMap<string, ClientConfig>,
): void {
  const current = currentLine(directory, name, clients.get(name)!);
  const issued = readIssuedKeys(directory).get(name) ?? [];
  const lines = directory.read("access-keys").split("\n");
  const old = lines.filter((line) => line !== current && issued.includes(digestOfLine(line)));
  if (old.length === 0) {
    throw new UsageError(
      `Client "${name}" has no old keys, so nothing was changed. To replace its current key, use --new-key ` +
        `first. To revoke any other key, delete its line from ${directory.path("access-keys")}.`,
    );
  }
  for (const [other, { accessKey = "" }] of clients) {
    if (!old.map(digestOfLine).includes(digestOf(accessKey))) continue;
    throw new UsageError(
      `Cannot revoke the old keys of "${name}": client "${other}" still uses one. Give it a --new-key first.`,
    );
  }
  directory.write("access-keys", lines.filter((line) => !old.includes(line)).join("\n"));
  reportUnknownKeys(directory, parseAccessKeys(current)[0]!.subject, clients);
}

/** Warns of a subject's keys that belong to no known client, because the leaked key may be among them. */
function reportUnknownKeys(
  directory: Directory,
  subject: string,
  clients: ReadonlyMap<string, ClientConfig>,
): void {
  const inUse = [...clients.values()].map(({ accessKey = "" }) => digestOf(accessKey));
  const known = new Set(["", ...inUse, ...[...readIssuedKeys(directory).values()].flat()]);
  const unknown = directory.read("access-keys").split("\n")
    .filter((line) => parseAccessKeys(line)[0]?.subject === subject)
    .map(digestOfLine)
    .filter((digest) => !known.has(digest));
  if (unknown.length === 0) return;
  printMessage(
    `These keys of the subject "${subject}" belong to no known client, and are still valid: ` +
      `${unknown.join(", ")}. To revoke one, delete its line from ${directory.path("access-keys")}.`,
  );
}

function currentLine(directory: Directory, name: string, { accessKey = "" }: ClientConfig): string {
  const lines = directory.read("access-keys").split("\n");
  const line = lines.find((line) => digestOfLine(line) === digestOf(accessKey));
  if (line) return line;
  throw new UsageError(
    `The key of client "${name}" is not in access-keys. Delete the client's file, and add it with --clients.`,
  );
}

/** Returns "" if the line has no key. */
function digestOfLine(line: string): string {
  const digest = parseAccessKeys(line)[0]?.digest;
  return digest ? `sha256:${digest.toString("hex")}` : "";
}

function digestOf(accessKey: string): string {
  return `sha256:${accessKeyDigest(accessKey).toString("hex")}`;
}
