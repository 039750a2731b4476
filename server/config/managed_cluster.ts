/**
 * Describes a managed etcd cluster, in which each daemon runs one member, and builds etcd's arguments. No
 * I/O.
 *
 * Source: https://etcd.io/docs/v3.5/op-guide/configuration/
 *
 * @module
 */
import { isIP, isIPv6 } from "node:net";

/** The address of one member. */
export interface MemberHost {
  /** A host name or IP address (IPv6 without brackets). */
  readonly host: string;
  /** The client port. The peer port is `port + 1`. */
  readonly port: number;
}

/** A cluster, and this daemon's member of it. */
export interface ManagedCluster {
  /** One host per member. Every daemon must be configured with the same list. */
  readonly hosts: readonly MemberHost[];
  /** This daemon's entry in `hosts`. */
  readonly self: MemberHost;
  /** Directory of the member; created if missing. */
  readonly directory: string;
  /** Whether a new cluster may be bootstrapped without `distrilock cluster bootstrap`. */
  readonly bootstrap: boolean;
  /** Paths of the PEM files for both client and peer connections. Undefined disables TLS. */
  readonly tls: { readonly ca: string; readonly cert: string; readonly key: string } | undefined;
}

/** The member cannot start now; the message says why, and what to do. */
export class MemberError extends Error {
  override readonly name = "MemberError";
}

/** One member in etcd's flag `--initial-cluster`. */
export interface InitialMember {
  readonly name: string;
  readonly peerUrl: string;
}

/** How a member starts. */
export interface StartPlan {
  /** `new` bootstraps the cluster. `existing` is for a member that has data or was added by its peers. */
  readonly state: "new" | "existing";
  readonly members: readonly InitialMember[];
  /** If set, the member drops all others, and serves clients only on this port. */
  readonly recoveryPort?: number;
}

/** The host of a listen address that stands for all interfaces, on IPv4 and IPv6. See `bindAddress`. */
export const ANY_HOST = "*";

/** Distinguishes the cluster from others that were bootstrapped by mistake at the same addresses. */
const TOKEN = "distrilock-managed";

/** Returns `host:port`, which also serves as the unique member name. */
export function hostName({ host, port }: MemberHost): string {
  return isIPv6(host) ? `[${host}]:${port}` : `${host}:${port}`;
}

/** Returns the URL at which daemons reach a member. */
export function clientUrl({ tls }: Pick<ManagedCluster, "tls">, host: MemberHost): string {
  return `${tls ? "https" : "http"}://${hostName(host)}`;
}

/** Returns the URL at which the other members reach a member. */
export function peerUrl({ tls }: Pick<ManagedCluster, "tls">, { host, port }: MemberHost): string {
  return clientUrl({ tls }, { host, port: port + 1 });
}

/** Returns all hosts but this one. */
export function otherHosts({ hosts, self }: ManagedCluster): MemberHost[] {
  return hosts.filter((host) => hostName(host) !== hostName(self));
}

/** Returns the `--initial-cluster` entries for bootstrapping, one per host. */
export function bootstrapMembers(cluster: ManagedCluster): InitialMember[] {
  return cluster.hosts.map((host) => ({ name: hostName(host), peerUrl: peerUrl(cluster, host) }));
}

/**
 * Returns the address to bind. A host name may resolve to an address that is not local, as behind NAT, so
 * names bind all interfaces.
 */
export function listenHost({ host }: MemberHost): string {
  if (isIP(host)) return host;
  return host === "localhost" ? "127.0.0.1" : ANY_HOST;
}

/** Returns the directory of a member's data. */
export function dataDirectory({ directory }: Pick<ManagedCluster, "directory">): string {
  return `${directory}/etcd`;
}

/** Returns the directory of a member's write-ahead log. */
export function logDirectory(cluster: Pick<ManagedCluster, "directory">): string {
  return `${dataDirectory(cluster)}/member/wal`;
}

/** More CAs than a cluster needs even during a rotation, but fewer than a public CA bundle contains. */
const CA_COUNT_MAX = 20;

/** Throws a {@link MemberError} if the PEM data looks like the system's bundle of public CAs. */
export function checkCaBundle(pem = ""): void {
  const count = pem.split("-----BEGIN CERTIFICATE-----").length - 1;
  if (count <= CA_COUNT_MAX) return;
  const why =
    `--etcd-ca contains ${count} CAs, and any certificate they issue would have access to all locks`;
  throw new MemberError(`Cannot run etcd: ${why}. Use a CA dedicated to this cluster.`);
}

/** Returns etcd's command-line arguments. */
export function memberArguments(
  cluster: ManagedCluster,
  { state, members, recoveryPort }: StartPlan,
): string[] {
  const { self, tls } = cluster;
  const [client, peer] = [clientUrl(cluster, self), peerUrl(cluster, self)];
  // In Go, 0.0.0.0 stands for IPv6 too, where the host has it.
  const listen = { host: listenHost(self) === ANY_HOST ? "0.0.0.0" : listenHost(self), port: self.port };
  const flags: Readonly<Record<string, string>> = {
    "name": hostName(self),
    "data-dir": dataDirectory(cluster),
    // Pin the default path, because the daemon looks there to decide whether the member has history.
    "wal-dir": logDirectory(cluster),
    "listen-client-urls": clientUrl(cluster, { ...listen, port: recoveryPort ?? self.port }),
    "advertise-client-urls": client,
    "listen-peer-urls": peerUrl(cluster, listen),
    "initial-advertise-peer-urls": peer,
    "initial-cluster": members.map((member) => `${member.name}=${member.peerUrl}`).join(","),
    "initial-cluster-state": state,
    "initial-cluster-token": TOKEN,
    // The default since etcd 3.5. Without pre-vote, a partitioned member forces an election when it
    // reconnects.
    "pre-vote": "true",
    // The journal leaves up to a few megabytes of unused history per second.
    "auto-compaction-mode": "periodic",
    "auto-compaction-retention": "1m",
    // The gateway would let any website opened in a browser on this host read and delete all locks.
    "enable-grpc-gateway": "false",
    "logger": "zap",
    // Unlike `stderr`, this path opens a new descriptor, so etcd survives the daemon's death. A Go program
    // exits on a broken pipe only for descriptors 1 and 2 (os/signal, "SIGPIPE").
    "log-outputs": "/dev/stderr",
    "log-level": "warn",
    ...(recoveryPort !== undefined && { "force-new-cluster": "true" }),
  };
  const secure = tls && {
    "cert-file": tls.cert,
    "key-file": tls.key,
    "trusted-ca-file": tls.ca,
    "client-cert-auth": "true",
  };
  return [
    ...Object.entries(flags).map(([flag, value]) => `--${flag}=${value}`),
    ...Object.entries(secure ?? {}).flatMap((
      [flag, value],
    ) => [`--${flag}=${value}`, `--peer-${flag}=${value}`]),
  ];
}
