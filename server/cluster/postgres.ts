/**
 * PostgreSQL as the database of a cluster.
 *
 * @module
 */
import { createPrivateKey, X509Certificate } from "node:crypto";
import { checkTlsRuntime } from "../../client/typescript/transport/tls.ts";
import { type Config, peerAddressNear, peerAddressOf } from "../config/config.ts";
import { checkPostgres } from "../observe/checks/postgres.ts";
import { assert } from "../runtime/assert.ts";
import { type Log, Throttle, throttledLog } from "../runtime/log.ts";
import { TlsFilesError } from "../runtime/system_error.ts";
import type { ServiceContext } from "../service.ts";
import { type FaultReason, KvFault, orFault } from "../store/kv/driver.ts";
import { Denials } from "../store/postgres/denials.ts";
import { PostgresHistoryTable } from "../store/postgres/history_table.ts";
import { PostgresCalls, type PostgresOptions } from "../store/postgres/postgres_calls.ts";
import { replicationOn } from "../store/postgres/replication.ts";
import { CredentialFiles } from "./credential_files.ts";
import { exchangeReports } from "./dial.ts";
import { type Database, joinThrough } from "./join.ts";
import type { ClusterNode } from "./node.ts";

/** A daemon that meets these at its start has wrong options. Any other failure may be a failover. */
const PERMANENT: readonly FaultReason[] = ["denied", "untrusted", "unsupported"];

export const POSTGRES_DATABASE: Database = {
  name: "PostgreSQL",
  join,
  async examine(config) {
    const options = postgresOptions(config);
    using calls = new PostgresCalls(options);
    using history = config.historySize === 0 ? undefined : new PostgresHistoryTable(options);
    return await checkPostgres(calls, history);
  },
  async withJournal(config, work, { mayCreate } = { mayCreate: false }) {
    using calls = new PostgresCalls(postgresOptions(config));
    await calls.connect();
    const { name, isInstalled } = await calls.readInstallation();
    if (!isInstalled && !mayCreate) {
      const message = `PostgreSQL at ${name}: no server has used this database and schema. Check --postgres.`;
      throw new KvFault(message, { ambiguous: false, reason: "unsupported" });
    }
    return await work(calls);
  },
};

async function join(context: ServiceContext): Promise<ClusterNode> {
  const { config, log } = context;
  let ownAddress: string | undefined;
  const options = postgresOptions(config, log);
  using failing = new DisposableStack();
  const calls = failing.use(
    new PostgresCalls({ ...options, onConnect: (address) => ownAddress ??= address }),
  );
  using throttle = new Throttle();
  // Without a peer address, the daemon cannot join until a server has accepted its connection.
  do await checkAccess(calls, throttledLog(log, throttle)); while (!config.peerAddress && !ownAddress);
  const peer = config.peerAddress
    ? peerAddressOf(config)
    : peerAddressNear(config, ownAddress!, hostAddresses());
  context.history?.shareThrough?.(() => new PostgresHistoryTable(options));
  failing.move();
  return await joinThrough(context, {
    driver: calls,
    replication: (host) => replicationOn(calls, calls.servers, exchangeReports, host),
    peer,
    isEncrypted: options.sslMode === "require" || options.sslMode === "verify-full",
    readDatabase: async () => ({ postgres: await orFault(() => calls.readState()) }),
  });
}

/** Returns this host's IPv4 addresses, or none without the permission to find out. */
function hostAddresses(): string[] {
  if (Deno.permissions.querySync({ name: "sys", kind: "networkInterfaces" }).state !== "granted") return [];
  return Deno.networkInterfaces().filter(({ family }) => family === "IPv4").map(({ address }) => address);
}

/** Rejects if the options are wrong. The election retries after other failures, which are only logged. */
async function checkAccess(calls: PostgresCalls, log: Log): Promise<void> {
  const result = await orFault(async () => {
    await calls.connect();
    return await calls.read();
  });
  if (!(result instanceof KvFault)) return;
  if (PERMANENT.includes(result.reason)) throw result;
  const advice = result.reason === "failed" ? calls.traits.unreachableAdvice : undefined;
  log.warn("store.call_failed", { error: result.message, advice });
}

/** Throws a {@link TlsFilesError} or an OS error if a credential file cannot be used. */
export function postgresOptions(config: Config, log?: Log): PostgresOptions {
  const { postgresSettings: settings, postgresPasswordFile, postgresLosslessFailover, force, limits } =
    config;
  assert(settings, "the store is PostgreSQL");
  if (settings.sslMode === "verify-full") checkTlsRuntime();
  const files = new CredentialFiles("PostgreSQL", log);
  const readCa = () => {
    const { caFile } = settings;
    const pem = config.postgresCa ?? files.read(caFile ?? null);
    // Deno silently treats text without a certificate as an empty CA list.
    if (pem === undefined || pem.includes("-----BEGIN CERTIFICATE-----")) return pem;
    throw new TlsFilesError([caFile!], new Error("sslrootcert contains no PEM certificate."));
  };
  const readClientCertificate = () => {
    const { clientFiles } = settings;
    if (!clientFiles) return undefined;
    const pair = { cert: files.read(clientFiles.cert)!, key: files.read(clientFiles.key)! };
    try {
      if (new X509Certificate(pair.cert).checkPrivateKey(createPrivateKey(pair.key))) return pair;
    } catch (cause) {
      const message = "sslcert and sslkey must be PEM files, and the key must not be encrypted.";
      throw new TlsFilesError(Object.values(clientFiles), new Error(message, { cause }));
    }
    throw new TlsFilesError(Object.values(clientFiles), new Error("sslkey does not belong to sslcert."));
  };
  return {
    ...settings,
    denials: new Denials(),
    clientCertificate: files.reloadable(readClientCertificate),
    password: files.reloadable(() => files.read(postgresPasswordFile) ?? settings.password),
    ca: files.reloadable(readCa),
    hasLosslessFailover: postgresLosslessFailover,
    force,
    callMs: limits.storeCallMs,
  };
}
