/**
 * Opens the etcd store of a daemon from its configuration, and examines the cluster every hour.
 *
 * @module
 */
import { X509Certificate } from "node:crypto";
import { type Libc, readKernelText } from "../../../ffi/libc.ts";
import { zeroMsOf } from "../../runtime/clock.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "../../runtime/log.ts";
import { randomText } from "../../runtime/random_text.ts";
import { orSay, TlsFilesError } from "../../runtime/system_error.ts";
import type { Config } from "../../config/config.ts";
import { examineCluster } from "../doctor/etcd.ts";
import { sentence } from "../doctor/finding.ts";
import { EtcdStore, type EtcdStoreOptions } from "./etcd_store.ts";
import { type ClusterOptions, GrpcCalls, type TlsTexts } from "./grpc_calls.ts";

/** What the store needs besides the configuration. */
export interface EtcdOpenOptions
  extends Pick<EtcdStoreOptions, "clock" | "log" | "daemon" | "wake" | "onBroken"> {
  readonly libc: Libc;
  readonly limits: Limits;
  readonly effects: EtcdStoreOptions["emit"];
}

/** Length of the random name of a run: no two runs of any daemons share one. */
const RUN_BYTES = 12;
/** Pause before the second attempt of a request, in milliseconds. */
const REST_MS = 50;
/** Delay of the first examination of the cluster, in milliseconds: the members may be starting as well. */
const FIRST_EXAMINATION_MS = 5_000;
const EXAMINATION_INTERVAL_MS = 3_600_000;

/**
 * Opens the store. It follows the cluster as soon as that is reachable. Everything that has to be closed
 * earlier is added to `resources`. Throws an error of the operating system when a file cannot be read.
 */
export function openEtcdStore(
  config: Config,
  { libc, limits, clock, log, daemon, effects: emit, wake, onBroken }: EtcdOpenOptions,
  resources: DisposableStack,
): EtcdStore {
  const { etcdLeaseMs: leaseMs, etcdCallMs: callMs } = limits;
  const prefix = config.etcdPrefix;
  const run = randomText(RUN_BYTES);
  const calls = openCluster(config, callMs, { log, tune: (port) => libc.tuneSocket(port, 0) });
  let isOver = false;
  const examine = async () => {
    const findings = await examineCluster(calls, prefix);
    if (isOver) return;
    for (const finding of findings) {
      if (finding.verdict === "fail") log.error("etcd.unfit", { finding: sentence(finding) });
      else if (finding.verdict === "warn") log.warn("etcd.doubtful", { finding: sentence(finding) });
    }
    timer = setTimeout(() => void examine(), EXAMINATION_INTERVAL_MS);
  };
  let timer = setTimeout(() => void examine(), FIRST_EXAMINATION_MS);
  resources.defer(() => {
    isOver = true;
    clearTimeout(timer);
  });
  // One clock for all daemons of this host, also for later ones. It stands while the host sleeps, as theirs.
  const boot = readKernelText(libc, "/proc/sys/kernel/random/boot_id")?.trim();
  const host = { clock: boot ?? run, zeroMs: zeroMsOf(clock, () => libc.monotonicMs()) };
  const times = { leaseMs, callMs, restMs: REST_MS };
  const events = { emit, wake, onBroken };
  // An outage of etcd concerns all sessions at once.
  const counted = throttledLog(
    log,
    resources.use(new Throttle()),
    (event) => event.startsWith("etcd.session_") || event === "etcd.refuses",
  );
  return new EtcdStore({ calls, prefix, clock, limits, times, run, host, daemon, log: counted, ...events });
}

/**
 * Opens calls to the configured cluster, and logs when that was replaced. Throws the errors of {@link
 * clusterOptions}.
 */
export function openCluster(
  config: Config,
  callMs: number,
  { log, ...more }: { readonly log?: Log } & Pick<ClusterOptions, "tune"> = {},
): GrpcCalls {
  return new GrpcCalls({ ...clusterOptions(config, callMs, log), ...more }, ({ message }) => {
    log?.error("etcd.unfit", { finding: message });
  });
}

/**
 * Reads the addresses and credentials of the configured cluster. Throws a {@link TlsFilesError}, or an error
 * of the operating system. The files are read again when their content is needed.
 */
export function clusterOptions(config: Config, callMs: number, log?: Log): ClusterOptions {
  const { etcd, etcdCa, etcdCert, etcdKey, etcdUser: name, etcdPasswordFile } = config;
  const texts = new Map<string, string>();
  const read = (path: string | null) => {
    if (path === null) return undefined;
    return orSay(`Cannot read ${JSON.stringify(path)} for etcd`, () => {
      // A pipe can be read only once.
      if (texts.has(path) && !Deno.statSync(path).isFile) return texts.get(path);
      const text = Deno.readTextFileSync(path).trimEnd();
      // It is being written.
      if (text === "") throw Object.assign(new Error("it is empty"), { code: "ENODATA" });
      texts.set(path, text);
      return text;
    });
  };
  const readTls = () => {
    const texts = { ca: read(etcdCa), cert: read(etcdCert), key: read(etcdKey) };
    checkTls(texts, [etcdCa, etcdCert, etcdKey].filter((path) => path !== null));
    return texts;
  };
  const tls = renewable(readTls, log);
  const password = renewable(() => read(etcdPasswordFile) ?? "", log);
  return { endpoints: etcd ?? [], callMs, tls, ...(name === null ? {} : { user: { name, password } }) };
}

/**
 * Reads credentials, now and with each call of the returned function. That returns the former ones, and logs
 * why, when the present ones cannot be read or used: a renewal may be half done.
 */
function renewable<T>(read: () => T, log: Log | undefined): () => T {
  let last = read();
  let problem: string | undefined;
  return () => {
    try {
      last = read();
      problem = undefined;
    } catch (error) {
      if (!(error instanceof Error)) throw error;
      const finding = `the former credentials for etcd are used: ${error.message}`;
      if (finding !== problem) log?.warn("etcd.doubtful", { finding });
      problem = finding;
    }
    return last;
  };
}

/** Throws for invalid PEM texts, and for a certificate that does not fit its key or is for servers only. */
function checkTls({ ca, cert, key }: TlsTexts, paths: readonly string[]): void {
  if (paths.length === 0) return;
  const shown = cert !== undefined && key !== undefined ? { cert, key } : {};
  try {
    // The runtime takes any other text for an empty list.
    if (ca && !ca.includes("-----BEGIN CERTIFICATE-----")) {
      throw new Error("the first has no certificate in PEM");
    }
    Deno.createHttpClient({ caCerts: ca === undefined ? [] : [ca], ...shown }).close();
    if (cert !== undefined && !isForClients(cert)) {
      throw new Error("the certificate is not for clients, want clientAuth in its extendedKeyUsage");
    }
  } catch (error) {
    throw error instanceof Error ? new TlsFilesError(paths, error) : error;
  }
}

/** Object identifiers in DER (RFC 5280 section 4.2.1.12). The runtime does not show this extension. */
const KEY_USAGE = { extension: "0603551d25", any: "0604551d2500", clientAuth: "06082b06010505070302" };

/** Whether a client may show the first certificate of a PEM text. Else etcd hangs up without a reason. */
function isForClients(pem: string): boolean {
  const { raw } = new X509Certificate(pem.slice(pem.indexOf("-----BEGIN CERTIFICATE-----")));
  const has = (identifier: string) => raw.includes(identifier, 0, "hex");
  return !has(KEY_USAGE.extension) || has(KEY_USAGE.any) || has(KEY_USAGE.clientAuth);
}
