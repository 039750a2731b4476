/**
 * Creates the etcd client from the daemon's configuration.
 *
 * @module
 */
import { X509Certificate } from "node:crypto";
import { checkTlsRuntime } from "../../client/typescript/transport/tls.ts";
import type { Log } from "../runtime/log.ts";
import { TlsFilesError } from "../runtime/system_error.ts";
import type { Config } from "../config/config.ts";
import { KvFault } from "../store/kv/driver.ts";
import { type ClusterOptions, GrpcCalls } from "../store/etcd/grpc_calls.ts";
import { etcdKeys } from "../store/etcd/traits.ts";
import { EtcdDriver } from "../store/etcd/etcd_driver.ts";
import { lookUpMembers, type TlsCredentials } from "../store/etcd/member_socket.ts";
import { CredentialFiles } from "./credential_files.ts";

/**
 * Creates a client for the configured cluster, which logs an error if the cluster is replaced. Throws the
 * same errors as {@link clusterOptions}.
 */
export function openCluster(config: Config, callMs: number, log?: Log): GrpcCalls {
  return new GrpcCalls(clusterOptions(config, callMs, log), ({ message }) => {
    log?.error("etcd.replaced", { finding: message });
  });
}

/** Runs an operator's command against the configured cluster. */
export async function withEtcd<T>(
  config: Config,
  work: (driver: EtcdDriver) => Promise<T>,
): Promise<T> {
  const calls = openCluster(config, config.limits.storeCallMs);
  const keys = etcdKeys(config.etcdPrefix);
  try {
    await lookUpMembers(calls.options.endpoints);
    // A read finds a member that responds, because it is retried.
    await calls.list({ key: keys.head, end: `${keys.head}\0`, limit: 1 }).catch((error) => {
      throw error instanceof KvFault && error.ambiguous ? unreachable(config, error) : error;
    });
    return await work(new EtcdDriver(calls, keys));
  } finally {
    calls.close();
  }
}

/** Explains to an operator what to do when no etcd member responds. */
function unreachable({ etcdManaged }: Config, cause: KvFault): KvFault {
  const advice = etcdManaged
    ? "With --etcd-managed, etcd runs only while the servers do. Start a majority of the servers, and run this command again."
    : "Check --etcd, and that a majority of its members are running.";
  const message = `Cannot reach etcd (${cause.message}). Nothing was changed. ${advice}`;
  return new KvFault(message, { ambiguous: false, reason: cause.reason, cause });
}

/**
 * Loads the configured endpoints and credentials. Credential files are reread on each use, so they can be
 * rotated. Throws a {@link TlsFilesError} or an OS error.
 */
export function clusterOptions(config: Config, callMs: number, log?: Log): ClusterOptions {
  const { etcd, etcdCa, etcdCert, etcdKey, etcdUser: name, etcdPasswordFile } = config;
  if (etcd?.some((url) => url.startsWith("https:"))) checkTlsRuntime();
  const files = new CredentialFiles("etcd", log);
  const readTls = () => {
    const texts = { ca: files.read(etcdCa), cert: files.read(etcdCert), key: files.read(etcdKey) };
    checkTls(texts, [etcdCa, etcdCert, etcdKey].filter((path) => path !== null));
    return texts;
  };
  const tls = files.reloadable(readTls);
  const password = files.reloadable(() => files.read(etcdPasswordFile) ?? "");
  return { endpoints: etcd ?? [], callMs, tls, ...(name === null ? {} : { user: { name, password } }) };
}

/** Throws if the PEM data is invalid, or the certificate does not match its key or is server-only. */
function checkTls({ ca, cert, key }: TlsCredentials, paths: readonly string[]): void {
  if (paths.length === 0) return;
  const identity = cert !== undefined && key !== undefined ? { cert, key } : {};
  try {
    // Deno silently treats text without a certificate as an empty CA list.
    if (ca && !ca.includes("-----BEGIN CERTIFICATE-----")) {
      throw new Error("--etcd-ca contains no PEM certificate");
    }
    Deno.createHttpClient({ caCerts: ca === undefined ? [] : [ca], ...identity }).close();
    if (cert !== undefined && !allowsClientAuth(cert)) {
      throw new Error(
        "--etcd-cert is not a client certificate: its extendedKeyUsage must include clientAuth",
      );
    }
  } catch (error) {
    throw error instanceof Error ? new TlsFilesError(paths, error) : error;
  }
}

/** DER-encoded OIDs for extended key usage (RFC 5280 section 4.2.1.12), which Deno does not expose. */
const KEY_USAGE = { extension: "0603551d25", any: "0604551d2500", clientAuth: "06082b06010505070302" };

/**
 * Whether the first certificate allows client authentication. If not, etcd disconnects without an error
 * message.
 */
function allowsClientAuth(pem: string): boolean {
  const { raw } = new X509Certificate(pem.slice(pem.indexOf("-----BEGIN CERTIFICATE-----")));
  const has = (identifier: string) => raw.includes(identifier, 0, "hex");
  return !has(KEY_USAGE.extension) || has(KEY_USAGE.any) || has(KEY_USAGE.clientAuth);
}
