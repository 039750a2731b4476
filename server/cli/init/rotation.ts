/**
 * Replaces the CA and access keys in `init`'s directory. Each replacement has steps, so that the old and the
 * new credentials are both valid while the hosts are updated one at a time.
 *
 * @module
 */
import { createPrivateKey, X509Certificate } from "node:crypto";
import { UsageError } from "../../../client/cli/command.ts";
import type { ClientConfig } from "../../../client/typescript/client_config.ts";
import { accessKeyDigest, newAccessKey, parseAccessKeys } from "../../auth/access_keys.ts";
import { createCa, type Identity } from "../../net/certificates.ts";
import type { Directory } from "./directory.ts";

/** The key of a CA that is trusted, but does not sign yet. */
const NEXT_KEY = "next-ca.key";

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

/** Applies a step of `--replace-ca`. Repeating a step is harmless, and skipping one is a UsageError. */
export function replaceCa(directory: Directory, step: string): void {
  const trusted = trustedCas(directory);
  const { certificate } = signingCa(directory);
  const next = trusted.length === 1 ? "trust" : certificate === trusted[0] ? "switch" : "retire";
  const last = { trust: "retire", switch: "trust", retire: "switch" }[next];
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

/** Returns a new access key, which has the permissions of a client's current key. */
export function replaceAccessKey(directory: Directory, name: string, client: ClientConfig): string {
  const accessKey = newAccessKey();
  const line = currentLine(directory, name, client).replace(/sha256:\w+/, digestOf(accessKey));
  directory.write("access-keys", `${directory.read("access-keys").trimEnd()}\n${line}\n`);
  return accessKey;
}

/** Deletes every key of a client except the one in its file. */
export function revokeOldKeys(directory: Directory, name: string, client: ClientConfig): void {
  const current = currentLine(directory, name, client);
  const lines = directory.read("access-keys").split("\n");
  const kept = lines.filter((line) => line === current || parseAccessKeys(line)[0]?.subject !== name);
  directory.write("access-keys", kept.join("\n"));
}

function currentLine(directory: Directory, name: string, { accessKey = "" }: ClientConfig): string {
  const digest = accessKeyDigest(accessKey);
  const lines = directory.read("access-keys").split("\n");
  const line = lines.find((line) => parseAccessKeys(line)[0]?.digest?.equals(digest));
  if (line) return line;
  throw new UsageError(
    `The key of client "${name}" is not in access-keys. Delete the client's file, and add it with --clients.`,
  );
}

function digestOf(accessKey: string): string {
  return `sha256:${accessKeyDigest(accessKey).toString("hex")}`;
}
