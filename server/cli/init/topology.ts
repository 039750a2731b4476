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
  /** The Helm release whose pods are the servers. Its values choose the store. */
  readonly kubernetes?: Release | undefined;
}

export interface Release {
  readonly namespace: string;
  /** The name of the StatefulSet and the Service, and the prefix of the Secrets. */
  readonly name: string;
}

/** The most pods that the chart runs. */
const REPLICAS_MAX = 5;

/**
 * Applies the options of `init` to the topology of its previous run, if any.
 *
 * @throws {UsageError} for an invalid option, or a change that would move the locks to an empty store.
 */
export function updateTopology(previous: Topology | undefined, args: ParsedArgs): Topology {
  const kubernetes = releaseOf(args, previous);
  const aliases = hostsOf(args, "aliases") ?? previous?.aliases ?? [];
  if (kubernetes) {
    const replicas = args.integer("replicas", REPLICAS_MAX) ?? previous?.servers.length;
    if (!replicas) {
      throw new UsageError(
        "Option --kubernetes requires --replicas: 2 with PostgreSQL, or 3 with managed etcd.",
      );
    }
    return { servers: podHosts(kubernetes, replicas), aliases, etcd: [], kubernetes };
  }
  const servers = hostsOf(args, "servers") ?? previous?.servers;
  if (!servers) {
    throw new UsageError("A new directory requires --servers, such as --servers lock1,lock2,lock3.");
  }
  const isNewStore = args.has("new-store");
  const topology = { servers, aliases, ...storeOptionsOf(args, isNewStore ? undefined : previous) };
  if (isManaged(topology) && servers.length % 2 === 0) {
    throw new UsageError(
      `Invalid --servers: ${servers.length} servers tolerate no more failures than ${servers.length - 1}. ` +
        "Use 1, 3 or 5, or pass --postgres.",
    );
  }
  if (previous && changesStore(previous, topology) && !isNewStore) {
    throw new UsageError(
      `Cannot change from ${storeOf(previous)} to ${
        storeOf(topology)
      }, because the new store would be empty. ` +
        'Stop the clients, run "distrilock backup", and then pass --new-store.',
    );
  }
  if (isNewStore && !changesStore(previous, topology)) {
    throw new UsageError(`Option --new-store requires a change of store, but it is ${storeOf(topology)}.`);
  }
  return topology;
}

type StoreOptions = Pick<Topology, "etcd" | "postgres" | "managedEtcd">;

function storeOptionsOf(args: ParsedArgs, previous: StoreOptions | undefined): StoreOptions {
  const urls = args.text("etcd");
  const etcd = urls === undefined ? previous?.etcd ?? [] : OPTIONS.etcd.form.parse(urls);
  if (!etcd) throw new UsageError(`Invalid --etcd: expected ${OPTIONS.etcd.form.expected}.`);
  const postgres = postgresOf(args) ?? previous?.postgres;
  const managedEtcd = args.has("managed-etcd") || previous?.managedEtcd;
  if (managedEtcd && etcd.length > 0) throw new UsageError("Cannot combine --etcd with --managed-etcd.");
  if (postgres && (managedEtcd || etcd.length > 0)) {
    throw new UsageError("Cannot combine --postgres with etcd.");
  }
  return { etcd, postgres, managedEtcd };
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

/** Whether the servers move to another kind of store, which does not have their data. */
export function changesStore(previous: Topology | undefined, topology: Topology): boolean {
  return previous !== undefined && storeOf(previous) !== storeOf(topology);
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
  const storeOption = ["postgres", "etcd"].find((name) => args.text(name) !== undefined) ??
    ["managed-etcd", "new-store"].find((name) => args.has(name));
  if (release && storeOption) {
    throw new UsageError(
      `Cannot combine --${storeOption} with --kubernetes. The chart's values choose the store, such as ` +
        "postgres.existingSecret.",
    );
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

/**
 * Returns the names in a server's certificate. All pods share one certificate, which also names the pods that
 * may be added, so that it need not reach the others before a new pod starts.
 */
export function certificateHosts({ aliases, kubernetes }: Topology, server: string): string[] {
  const own = kubernetes ? [...podHosts(kubernetes, REPLICAS_MAX), ...serviceHosts(kubernetes)] : [server];
  return [...new Set([...own, ...aliases, "localhost", "127.0.0.1", "::1"])];
}

function serviceHosts({ name, namespace }: Release): string[] {
  return [name, `${name}.${namespace}`, `${name}.${namespace}.svc`];
}

/** Returns a host as it is written in a URL. */
export function urlHost(host: string): string {
  return isIPv6(host) ? `[${host}]` : host;
}

/** Returns a server's options as an environment file for systemd. */
export function serverEnvironment(topology: Topology, server: string): string {
  const { servers, etcd, postgres } = topology;
  const lines = [
    '# Generated by "distrilock init". Put your own settings in server.env, which overrides this file.',
    `# Server: ${server}`,
    `# Store: ${storeOf(topology)}`,
    "DISTRILOCK_ADDRESS=:13123",
    "DISTRILOCK_HTTP_ADDRESS=:13124",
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
