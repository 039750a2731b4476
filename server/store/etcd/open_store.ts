/**
 * Opens the etcd store from the daemon's configuration, and runs hourly health checks on the cluster.
 *
 * @module
 */
import { X509Certificate } from "node:crypto";
import { type Libc, readKernelText } from "../../../ffi/libc.ts";
import { zeroMsOf } from "../../runtime/clock.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "../../runtime/log.ts";
import { randomString } from "../../runtime/random_string.ts";
import { TlsFilesError, withErrorContext } from "../../runtime/system_error.ts";
import type { Config } from "../../config/config.ts";
import { checkCluster } from "../doctor/etcd.ts";
import { formatFinding } from "../doctor/finding.ts";
import type { EtcdCalls } from "./calls.ts";
import { EtcdStore, type EtcdStoreOptions } from "./etcd_store.ts";
import { type ClusterOptions, GrpcCalls, type TlsCredentials } from "./grpc_calls.ts";

/** What the store needs besides the configuration. */
export interface EtcdOpenOptions
  extends Pick<EtcdStoreOptions, "clock" | "log" | "daemon" | "wake" | "onBroken"> {
  readonly libc: Libc | undefined;
  readonly limits: Limits;
  readonly effects: EtcdStoreOptions["emit"];
}

/** Length of the random run id, which must be unique across all daemon processes. */
const RUN_BYTES = 12;
/** Initial backoff between retries. */
const BACKOFF_MS = 50;
/** The first health check is delayed because the etcd members may still be starting. */
const FIRST_CHECK_MS = 5_000;
const CHECK_INTERVAL_MS = 3_600_000;

/**
 * Opens the store, which connects in the background once the cluster is reachable. Anything that must be
 * disposed before the store is added to `resources`. Throws an OS error if a file cannot be read.
 */
export function openEtcdStore(
  config: Config,
  { libc, limits, clock, log, daemon, effects: emit, wake, onBroken }: EtcdOpenOptions,
  resources: DisposableStack,
  connect: (...args: Parameters<typeof openCluster>) => EtcdCalls = openCluster,
): EtcdStore {
  const { etcdLeaseMs: leaseMs, etcdCallMs: callMs } = limits;
  const prefix = config.etcdPrefix;
  const run = randomString(RUN_BYTES);
  const calls = connect(config, callMs, { log, tune: (port) => libc?.tuneSocket(port, 0) });
  let isClosed = false;
  const runChecks = async () => {
    const findings = await checkCluster(calls, prefix);
    if (isClosed) return;
    for (const finding of findings) {
      if (finding.verdict === "fail") log.error("etcd.check_failed", { finding: formatFinding(finding) });
      else if (finding.verdict === "warn") {
        log.warn("etcd.check_warning", { finding: formatFinding(finding) });
      }
    }
    timer = setTimeout(() => void runChecks(), CHECK_INTERVAL_MS);
  };
  let timer = setTimeout(() => void runChecks(), FIRST_CHECK_MS);
  resources.defer(() => {
    isClosed = true;
    clearTimeout(timer);
  });
  // The kernel's monotonic clock is shared by all daemons on this host, across daemon restarts. Like their
  // own clocks, it stops while the host is suspended.
  const boot = libc && readKernelText(libc, "/proc/sys/kernel/random/boot_id")?.trim();
  const host = { clock: boot ?? run, zeroMs: libc ? zeroMsOf(clock, () => libc.monotonicMs()) : 0 };
  const times: EtcdStoreOptions["times"] = { leaseMs, callMs, backoffMs: BACKOFF_MS };
  const events = { emit, wake, onBroken };
  // An etcd outage affects all sessions at once, so throttle the per-session log events.
  const throttled = throttledLog(
    log,
    resources.use(new Throttle()),
    (event) => event.startsWith("etcd.session_") || event === "etcd.request_rejected",
  );
  return new EtcdStore({ calls, prefix, clock, limits, times, run, host, daemon, log: throttled, ...events });
}

/**
 * Creates a client for the configured cluster, which logs an error if the cluster is replaced. Throws the
 * same errors as {@link clusterOptions}.
 */
export function openCluster(
  config: Config,
  callMs: number,
  { log, ...more }: { readonly log?: Log } & Pick<ClusterOptions, "tune"> = {},
): GrpcCalls {
  return new GrpcCalls({ ...clusterOptions(config, callMs, log), ...more }, ({ message }) => {
    log?.error("etcd.check_failed", { finding: message });
  });
}

/**
 * Loads the configured endpoints and credentials. Credential files are reread on each use, so they can be
 * rotated. Throws a {@link TlsFilesError} or an OS error.
 */
export function clusterOptions(config: Config, callMs: number, log?: Log): ClusterOptions {
  const { etcd, etcdCa, etcdCert, etcdKey, etcdUser: name, etcdPasswordFile } = config;
  const texts = new Map<string, string>();
  const read = (path: string | null) => {
    if (path === null) return undefined;
    return withErrorContext(`Cannot read ${JSON.stringify(path)} for etcd`, () => {
      // A pipe can be read only once.
      if (texts.has(path) && !Deno.statSync(path).isFile) return texts.get(path);
      const text = Deno.readTextFileSync(path).trimEnd();
      // An empty file is probably being rewritten.
      if (text === "") throw Object.assign(new Error("the file is empty"), { code: "ENODATA" });
      texts.set(path, text);
      return text;
    });
  };
  const readTls = () => {
    const texts = { ca: read(etcdCa), cert: read(etcdCert), key: read(etcdKey) };
    checkTls(texts, [etcdCa, etcdCert, etcdKey].filter((path) => path !== null));
    return texts;
  };
  const tls = reloadable(readTls, log);
  const password = reloadable(() => read(etcdPasswordFile) ?? "", log);
  return { endpoints: etcd ?? [], callMs, tls, ...(name === null ? {} : { user: { name, password } }) };
}

/**
 * Reads credentials now, and returns a function that reloads them. If a reload fails, as it can halfway
 * through a rotation, the function logs a warning and returns the last valid credentials.
 */
function reloadable<T>(read: () => T, log: Log | undefined): () => T {
  let last = read();
  let problem: string | undefined;
  return () => {
    try {
      last = read();
      problem = undefined;
    } catch (error) {
      if (!(error instanceof Error)) throw error;
      const finding =
        `Cannot reload the etcd credentials, so the previous ones stay in use. ${error.message}`;
      if (finding !== problem) log?.warn("etcd.check_warning", { finding });
      problem = finding;
    }
    return last;
  };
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
