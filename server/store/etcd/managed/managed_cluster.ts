/**
 * An etcd cluster whose members are run by the daemons: its hosts, and the arguments of etcd. Pure.
 *
 * Source: https://etcd.io/docs/v3.5/op-guide/configuration/
 *
 * @module
 */
import { isIP, isIPv6 } from "node:net";

/** The address of one member. */
export interface MemberHost {
  /** An address (IPv6 without brackets) or a name. */
  readonly host: string;
  /** The port for daemons. The other members use the next one. */
  readonly port: number;
}

/** A cluster, and this daemon's member of it. */
export interface ManagedCluster {
  /** One host for each member, the same on all of them. */
  readonly hosts: readonly MemberHost[];
  /** One of them. */
  readonly self: MemberHost;
  /** Directory of the member; created if missing. */
  readonly directory: string;
  /** Whether a new cluster may be founded. */
  readonly bootstrap: boolean;
  /** Paths of PEM files, for members and daemons alike; undefined: no TLS. */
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
export interface Start {
  /** `new`: founds the cluster. `existing`: has data, or was added by the other members. */
  readonly state: "new" | "existing";
  readonly members: readonly InitialMember[];
}

/** Distinguishes the cluster from others that were founded by mistake at the same addresses. */
const TOKEN = "distrilock-managed";

/** Returns the name of a host, unique among all hosts. */
export function hostName({ host, port }: MemberHost): string {
  return isIPv6(host) ? `[${host}]:${port}` : `${host}:${port}`;
}

/** Returns the URL of a member for daemons. */
export function clientUrl({ tls }: Pick<ManagedCluster, "tls">, host: MemberHost): string {
  return `${tls ? "https" : "http"}://${hostName(host)}`;
}

/** Returns the URL of a member for the other members. */
export function peerUrl({ tls }: Pick<ManagedCluster, "tls">, { host, port }: MemberHost): string {
  return clientUrl({ tls }, { host, port: port + 1 });
}

/** Returns all hosts but this one. */
export function otherHosts({ hosts, self }: ManagedCluster): MemberHost[] {
  return hosts.filter((host) => hostName(host) !== hostName(self));
}

/** Returns all hosts as founders of the cluster. */
export function founders(cluster: ManagedCluster): InitialMember[] {
  return cluster.hosts.map((host) => ({ name: hostName(host), peerUrl: peerUrl(cluster, host) }));
}

/**
 * Returns the address on which to listen. A name may stand for an address that only others see, so then it is
 * all addresses.
 */
export function listenHost({ host }: MemberHost): string {
  if (isIP(host)) return host;
  return host === "localhost" ? "127.0.0.1" : "0.0.0.0";
}

/** Returns the directory of a member's data. */
export function dataDirectory({ directory }: Pick<ManagedCluster, "directory">): string {
  return `${directory}/etcd`;
}

/** Returns the directory of a member's write-ahead log. */
export function logDirectory(cluster: Pick<ManagedCluster, "directory">): string {
  return `${dataDirectory(cluster)}/member/wal`;
}

/** More authorities than a cluster has, also while they are replaced, and fewer than the public ones. */
const AUTHORITIES_MAX = 20;

/** Throws a {@link MemberError} for a PEM text that seems to be the system's bundle of public authorities. */
export function checkAuthorities(pem = ""): void {
  const count = pem.split("-----BEGIN CERTIFICATE-----").length - 1;
  if (count <= AUTHORITIES_MAX) return;
  const why = `--etcd-ca has ${count} authorities, and every certificate of theirs would open all locks`;
  throw new MemberError(`Cannot run etcd: ${why}; want one for this cluster alone`);
}

/** Returns the arguments of etcd. */
export function memberArguments(cluster: ManagedCluster, { state, members }: Start): string[] {
  const { self, tls } = cluster;
  const [client, peer] = [clientUrl(cluster, self), peerUrl(cluster, self)];
  const listen = { host: listenHost(self), port: self.port };
  const flags: Readonly<Record<string, string>> = {
    "name": hostName(self),
    "data-dir": dataDirectory(cluster),
    // The default path, since its log shows whether a member has a past.
    "wal-dir": logDirectory(cluster),
    "listen-client-urls": clientUrl(cluster, listen),
    "advertise-client-urls": client,
    "listen-peer-urls": peerUrl(cluster, listen),
    "initial-advertise-peer-urls": peer,
    "initial-cluster": members.map((member) => `${member.name}=${member.peerUrl}`).join(","),
    "initial-cluster-state": state,
    "initial-cluster-token": TOKEN,
    // The default from etcd 3.5 on. Without it a member that was cut off forces an election when it is back,
    // and each election renews all leases: while a link flaps, the locks of the dead would stay.
    "pre-vote": "true",
    // Every lock leaves history, which is never read: 200 bytes, but one client can leave megabytes a second.
    "auto-compaction-mode": "periodic",
    "auto-compaction-retention": "1m",
    // It would let a web page of any site, in a browser on this host, read and delete all locks.
    "enable-grpc-gateway": "false",
    "logger": "zap",
    // Not by the name `stderr`: once the daemon is dead, and nobody reads that, the next line would end a
    // program in Go, but for lines on a descriptor above 2 (os/signal, "SIGPIPE").
    "log-outputs": "/dev/stderr",
    "log-level": "warn",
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
