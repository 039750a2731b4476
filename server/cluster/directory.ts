/**
 * Joins the daemons of a directory, which is local or on NFS.
 *
 * @module
 */
import type { Libc } from "../../ffi/libc.ts";
import { type Config, peerAddressOf } from "../config/config.ts";
import { CountedCalls } from "../observe/counters.ts";
import type { Clock } from "../runtime/clock.ts";
import { type Log, Throttle, throttledLog } from "../runtime/log.ts";
import type { ServiceContext } from "../service.ts";
import { checkDirectoryAtStartup } from "../observe/checks/directory.ts";
import { SharingError } from "../store/directory/errors.ts";
import { LocalElection } from "../store/directory/local/election.ts";
import { bootOf } from "../store/directory/local/journal_time.ts";
import { makeDirectories, pathOf, protectFromCleanup } from "../store/directory/local/owner.ts";
import { checkSettings } from "../store/directory/local/settings.ts";
import { LocalLockFiles } from "../store/directory/lock_files/lock_files.ts";
import { NfsElection } from "../store/directory/nfs/election.ts";
import { NfsLockFiles } from "../store/directory/nfs/lock_files.ts";
import { detectNfs, isOnNfs, NFS_NEEDS_FFI, type NfsFacts } from "../store/directory/nfs/mount.ts";
import { NfsThreads } from "../store/directory/nfs/threads.ts";
import { ClusterNode, type NodeOptions, stepDownMsOf } from "./node.ts";

/** Where the standbys of a local directory connect if they cannot use its Unix socket. */
const LOCAL_PEER = { host: "127.0.0.1", listenHost: "127.0.0.1", port: 0 };
/** The Linux server's default, for a mount that does not report its NFS lease time. */
const NFS_LEASE_MS_DEFAULT = 90_000;

/** What differs between the kinds of directory. */
type Parts = NodeOptions & Required<Pick<ServiceContext, "openLockFiles">>;

/** A directory that this daemon may use. Disposal frees what the node has used. */
export class Directory implements AsyncDisposable {
  /** The real path. It is resolved once, because that call can hang on NFS. */
  readonly path: string;
  readonly hasLockFiles: boolean;
  readonly #libc: Libc | undefined;
  readonly #nfs: NfsFacts | undefined;
  readonly #resources = new AsyncDisposableStack();

  /**
   * Creates the directory if needed. Throws an UnsupportedDirectoryError, a SharingError or an OS error if it
   * cannot be used.
   */
  constructor(config: Config, libc: Libc | undefined, log: Log, clock: Clock) {
    const { directory, force, limits } = config;
    const failure = makeDirectories(directory, libc);
    const nfs = this.#nfs = libc && detectNfs(libc, directory);
    const hasLockFiles = this.hasLockFiles = libc !== undefined && !config.noLockFiles;
    // This comes before the checks, because --force must not override it.
    if (!libc && isOnNfs(directory, libc)) {
      throw new SharingError(`Cannot use ${directory}: ${NFS_NEEDS_FFI}.`);
    }
    const wallMs = clock.wallMs();
    checkDirectoryAtStartup({ calls: libc, directory, hasLockFiles, limits, wallMs, log, force });
    // The checks give better advice than this error.
    if (failure) throw failure;
    checkSettings(directory, { election: nfs ? "nfs" : "local", lockFiles: hasLockFiles });
    if (nfs) libc!.makeDirectory(pathOf(directory, "terms"));
    this.path = Deno.realPathSync(directory);
    this.#libc = libc;
  }

  /** See `ClusterNode.start`. */
  async join(context: ServiceContext, handOver: NodeOptions["handOver"]): Promise<ClusterNode> {
    const log = throttledLog(context.log, this.#resources.use(new Throttle()));
    const { openLockFiles, ...options } = this.#nfs
      ? await this.#openNfs(context, this.#nfs, log)
      : this.#openLocal(context, log);
    const withLockFiles = this.hasLockFiles ? { ...context, openLockFiles } : context;
    return await ClusterNode.start(withLockFiles, { ...options, handOver });
  }

  #openLocal(context: ServiceContext, log: Log): Parts {
    const { config: { directory, keepLockFiles }, clock, limits } = context;
    const libc = this.#libc;
    this.#resources.use(protectFromCleanup(directory));
    const openLockFiles: ServiceContext["openLockFiles"] = (host, { operations }) => {
      const calls = new CountedCalls(libc!, operations, clock.running);
      return new LocalLockFiles(host, {
        ...limits,
        calls,
        directory,
        keepLockFiles,
        entries: libc!.list(directory),
        log,
      });
    };
    const election = new LocalElection({ directory, clock, log, boot: bootOf(libc) });
    return { election, peer: LOCAL_PEER, openLockFiles };
  }

  async #openNfs(context: ServiceContext, { host, nfsLeaseMs }: NfsFacts, log: Log): Promise<Parts> {
    const { config, clock, limits, onBroken, compactionBytesMin } = context;
    const { path: directory, hasLockFiles } = this;
    const peer = peerAddressOf(config, ownAddress(host.address));
    const threads = this.#resources.use(new NfsThreads({ libc: this.#libc!.path, hasLockFiles, onBroken }));
    const tls = config.tlsCert === null
      ? undefined
      : (await import("../net/certificates.ts")).createPeerCertificate();
    const openLockFiles: ServiceContext["openLockFiles"] = (
      table,
      { term: { predecessor }, operations, wake },
    ) =>
      new NfsLockFiles(table, {
        ...limits,
        directory,
        threads: threads.locks,
        trustMs: (nfsLeaseMs ?? NFS_LEASE_MS_DEFAULT) / 2,
        record: (outcome, seconds) => operations.record({ operation: "lock", outcome, seconds }),
        predecessor,
        wake,
        log,
      });
    await threads.settled();
    const times = {
      validForMs: limits.clusterValidityMs,
      stepDownMs: stepDownMsOf(limits.clusterValidityMs),
    };
    const election = new NfsElection({ directory, threads, host, clock, log, compactionBytesMin, ...times });
    return { election, peer, tls, openLockFiles };
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.#resources.disposeAsync();
  }
}

/** Returns this host's address. In a container, the address that the NFS server knows is the outer host's. */
function ownAddress(nfsAddress: string): string {
  if (Deno.permissions.querySync({ name: "sys", kind: "networkInterfaces" }).state !== "granted") {
    return nfsAddress;
  }
  const interfaces = Deno.networkInterfaces();
  if (interfaces.some(({ address }) => address === nfsAddress)) return nfsAddress;
  return interfaces.find(({ name, family }) => name !== "lo" && family === "IPv4")?.address ?? nfsAddress;
}
