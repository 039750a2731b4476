/**
 * The Secrets and values for the Helm chart. They have the names and keys of the Secrets that the chart
 * would generate. No I/O.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { UsageError } from "../../../client/cli/command.ts";
import type { ClientConfig } from "../../../client/typescript/client_config.ts";
import type { Release, Topology } from "./topology.ts";

/** Certificates and keys are PEM. */
export interface Credentials {
  readonly ca: string;
  readonly certificate: string;
  readonly key: string;
  /** The content of the access keys file. */
  readonly accessKeys: string;
  readonly clients: ReadonlyMap<string, ClientConfig>;
}

/** Returns a manifest with the Secrets that authenticate the servers, and let them authenticate clients. */
export function serverSecrets(release: Release, { ca, certificate, key, accessKeys }: Credentials): object {
  const items = [
    secret(release, "tls", { "tls.crt": certificate, "tls.key": key, "ca.crt": ca }),
    secret(release, "access-keys", { "access-keys": accessKeys }),
  ];
  return { apiVersion: "v1", kind: "List", items };
}

/** Returns a manifest with each client's Secret. Throws a UsageError if a name does not fit a Secret. */
export function clientSecrets(release: Release, { ca, clients }: Credentials): object {
  const items = [];
  for (const [name, client] of clients) {
    if (!/^[a-z0-9-]*[a-z0-9]$/.test(name)) {
      throw new UsageError(`Invalid client "${name}": Kubernetes requires lowercase letters, digits and -.`);
    }
    const files = {
      "client.json": JSON.stringify(client),
      "access-key": client.accessKey ?? "",
      "ca.crt": ca,
    };
    items.push(secret(release, `client-${name}`, files));
  }
  return { apiVersion: "v1", kind: "List", items };
}

export function kubernetesValues({ name }: Release, { servers }: Topology): object {
  return {
    replicas: servers.length,
    tls: { existingSecret: `${name}-tls` },
    accessKeys: { existingSecret: `${name}-access-keys` },
  };
}

function secret({ namespace, name }: Release, suffix: string, files: Record<string, string>): object {
  const data = Object.entries(files).map(([file, text]) => [file, Buffer.from(text).toString("base64")]);
  const metadata = { name: `${name}-${suffix}`, namespace };
  return { apiVersion: "v1", kind: "Secret", metadata, data: Object.fromEntries(data) };
}
