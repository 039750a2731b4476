/**
 * The hosts of an installation, and the settings that follow from them. No I/O.
 *
 * @module
 */
import { isIPv6 } from "node:net";
import { type ParsedArgs, UsageError } from "../../../client/cli/command.ts";
import { OPTIONS } from "../../config/options.ts";
import { parsePostgresUrl } from "../../config/postgres_url.ts";

/** What `init` remembers between runs. */
export interface Topology {
  readonly servers: readonly string[];
  /** Additional names in every certificate, such as a load balancer's. */
  readonly aliases: readonly string[];
  /** The URLs of an external etcd, or empty. */
  readonly etcd: readonly string[];
  /** The URL of a PostgreSQL database, which may contain a password. */
  readonly postgres?: string | undefined;
  /** Whether even a single server runs etcd. */
  readonly managedEtcd?: boolean | undefined;
  /** The Helm release whose pods are the servers. */
  readonly kubernetes?: Release | undefined;
}

export interface Release {
  readonly namespace: string;
  /** The name of the StatefulSet and the Service, and the prefix of the Secrets. */
  readonly name: string;
}

/**
 * Applies the options of `init` to the topology of its previous run, if any.
 *
 * @throws {UsageError} for an invalid option, or a change that would move the locks to an empty store.
 */
export function updateTopology(previous: Topology | undefined, args: ParsedArgs): Topology {
  const kubernetes = releaseOf(args, previous);
  const servers = kubernetes
    ? podHosts(kubernetes, args.integer("replicas", 5) ?? previous?.servers.length ?? 3)
    : hostsOf(args, "servers") ?? previous?.servers;
  if (!servers) {
    throw new UsageError("A new directory requires --servers, such as --servers lock1,lock2,lock3.");
  }
  const urls = args.text("etcd");
  const etcd = urls === undefined ? previous?.etcd ?? [] : OPTIONS.etcd.form.parse(urls);
  if (!etcd) throw new UsageError(`Invalid --etcd: expected ${OPTIONS.etcd.form.expected}.`);
  const postgres = postgresOf(args) ?? previous?.postgres;
  if (!postgres && etcd.length === 0 && servers.length % 2 === 0) {
    const [option, count] = [kubernetes ? "--replicas" : "--servers", servers.length];
    throw new UsageError(
      `Invalid ${option}: ${count} servers tolerate no more failures than ${
        count - 1
      }. Use 1, 3 or 5, or pass --postgres.`,
    );
  }
  const aliases = hostsOf(args, "aliases") ?? previous?.aliases ?? [];
  const managedEtcd = args.has("managed-etcd") || previous?.managedEtcd;
  if (managedEtcd && etcd.length > 0) throw new UsageError("Cannot combine --etcd with --managed-etcd.");
  if (postgres && (managedEtcd || etcd.length > 0)) {
    throw new UsageError("Cannot combine --postgres with etcd.");
  }
  if (postgres && kubernetes) throw new UsageError("Cannot combine --postgres with --kubernetes.");
  const topology = { servers, aliases, etcd, postgres, managedEtcd, kubernetes };
  if (previous && storeOf(previous) !== storeOf(topology)) {
    throw new UsageError(
      `Cannot change from ${storeOf(previous)} to ${storeOf(topology)}. ` +
        'Use a new directory, and move the data with "distrilock backup" and "distrilock restore".',
    );
  }
  return topology;
}

function postgresOf(args: ParsedArgs): string | undefined {
  const url = args.text("postgres");
  if (url === undefined) return undefined;
  // The URL is written between single quotes.
  if (OPTIONS.postgres.form.parse(url) === undefined || /['\s]/.test(url)) {
    throw new UsageError(`Invalid --postgres: expected ${OPTIONS.postgres.form.expected}.`);
  }
  // The servers will not have this shell's environment.
  parsePostgresUrl(url, () => undefined);
  return url;
}

/** Whether a new URL has another database name than the previous one, or none of its hosts. */
export function mayBeOtherDatabase(previous: Topology | undefined, { postgres }: Topology): boolean {
  if (!previous?.postgres || !postgres) return false;
  const [before, after] = [previous.postgres, postgres].map((url) => parsePostgresUrl(url, () => undefined));
  const sharesHost = before!.hosts.some(({ host }) => after!.hosts.some((other) => other.host === host));
  return !sharesHost || before!.database !== after!.database;
}

/** Whether the servers run their own etcd. */
export function isManaged({ servers, etcd, postgres, managedEtcd }: Topology): boolean {
  return !postgres && etcd.length === 0 && (servers.length > 1 || managedEtcd === true);
}

function storeOf(topology: Topology): string {
  if (topology.postgres) return "PostgreSQL";
  if (topology.etcd.length > 0) return "an external etcd";
  return isManaged(topology) ? "managed etcd" : "a single server without etcd";
}

function releaseOf(args: ParsedArgs, previous: Topology | undefined): Release | undefined {
  const text = args.text("kubernetes");
  let release = previous?.kubernetes;
  if (text !== undefined) {
    const [, namespace, name] = /^([a-z0-9-]+)\/([a-z0-9-]+)$/.exec(text) ?? [];
    if (!namespace || !name) {
      throw new UsageError(`Invalid --kubernetes "${text}": expected NAMESPACE/RELEASE.`);
    }
    // The same rule as in the chart's _helpers.tpl.
    const fullName = name.includes("distrilock") ? name : `${name}-distrilock`;
    release = { namespace, name: fullName.slice(0, 52).replace(/-$/, "") };
    if (previous && JSON.stringify(previous.kubernetes) !== JSON.stringify(release)) {
      throw new UsageError("Cannot change --kubernetes. Use a new directory.");
    }
  }
  if (release && args.text("servers")) {
    throw new UsageError("With --kubernetes, use --replicas instead of --servers.");
  }
  if (!release && args.text("replicas")) throw new UsageError("Option --replicas requires --kubernetes.");
  return release;
}

function podHosts({ namespace, name }: Release, count: number): string[] {
  return Array.from({ length: count }, (_, index) => `${name}-${index}.${name}-pods.${namespace}.svc`);
}

/** Returns the hosts that clients connect to. The chart's `distrilock.servers` explains the single pod. */
export function clientHosts({ servers, kubernetes }: Topology): readonly string[] {
  return kubernetes && servers.length === 1 ? [`${kubernetes.name}.${kubernetes.namespace}.svc`] : servers;
}

function hostsOf(args: ParsedArgs, option: string): string[] | undefined {
  const hosts = args.text(option)?.split(",").map((host) => host.trim().toLowerCase());
  for (const [index, host] of hosts?.entries() ?? []) {
    // The daemon's parser would also accept a port, which then is missing from the result.
    if (OPTIONS.peerAddress.form.parse(host)?.host !== host) {
      throw new UsageError(
        `Invalid --${option} ${JSON.stringify(host)}: expected a host name or IP address, without a port.`,
      );
    }
    if (hosts?.indexOf(host) !== index) {
      throw new UsageError(`Invalid --${option}: "${host}" is listed twice.`);
    }
  }
  return hosts;
}

/** Returns the names in a server's certificate. All pods share one certificate. */
export function certificateHosts({ servers, aliases, kubernetes }: Topology, server: string): string[] {
  const { name, namespace } = kubernetes ?? {};
  const own = name ? [...servers, name, `${name}.${namespace}`, `${name}.${namespace}.svc`] : [server];
  return [...new Set([...own, ...aliases, "localhost", "127.0.0.1"])];
}

/** Returns a host as it is written in a URL. */
export function urlHost(host: string): string {
  return isIPv6(host) ? `[${host}]` : host;
}

/** Returns a server's options as an environment file for systemd. */
export function serverEnvironment(topology: Topology, server: string): string {
  const { servers, etcd, postgres } = topology;
  const anyAddress = isIPv6(server) ? "[::]" : "0.0.0.0";
  const lines = [
    '# Generated by "distrilock init". Put your own settings in daemon.env, which overrides this file.',
    `# Server: ${server}`,
    `DISTRILOCK_ADDRESS=${anyAddress}:13123`,
    `DISTRILOCK_HTTP_ADDRESS=${anyAddress}:13124`,
    "DISTRILOCK_ACCESS_KEYS=/etc/distrilock/access-keys",
    "DISTRILOCK_TLS_CERT=/etc/distrilock/cert.pem",
    "DISTRILOCK_TLS_KEY=/etc/distrilock/key.pem",
  ];
  if (postgres || etcd.length > 0) {
    lines.push(
      postgres ? `DISTRILOCK_POSTGRES='${postgres}'` : `DISTRILOCK_ETCD=${etcd.join()}`,
      `DISTRILOCK_PEER_ADDRESS=${server}`,
      "DISTRILOCK_HISTORY_DIRECTORY=/var/lib/distrilock/history",
    );
  } else if (isManaged(topology)) {
    lines.push(
      `DISTRILOCK_ETCD_MANAGED=${servers.join()}`,
      `DISTRILOCK_ETCD_SELF=${server}`,
      "DISTRILOCK_ETCD_CA=/etc/distrilock/ca.pem",
      "DISTRILOCK_ETCD_CERT=/etc/distrilock/cert.pem",
      "DISTRILOCK_ETCD_KEY=/etc/distrilock/key.pem",
      "DISTRILOCK_ETCD_DATA=/var/lib/distrilock/etcd",
    );
  }
  return `${lines.join("\n")}\n`;
}
