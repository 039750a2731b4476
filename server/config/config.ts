/**
 * Reads the configuration of the daemon from flags, the environment and a JSON file, and checks it as a
 * whole. A flag precedes the environment, that precedes the file, and that the default. The options are in
 * `options.ts`. Pure except for two callbacks.
 *
 * @module
 */
import { UsageError, Words } from "../../client/cli/command.ts";
import {
  addressShare,
  checkLimits,
  completeLimits,
  LIMIT_NAMES,
  type Limits,
  LimitsError,
} from "../runtime/limits.ts";
import {
  clientUrl,
  hostName,
  type ManagedCluster,
  otherHosts,
} from "../store/etcd/managed/managed_cluster.ts";
import {
  configOptions,
  flagOf,
  type Form,
  isLoopback,
  LIMIT_KEYS,
  LIMIT_OPTIONS,
  type Option,
  OPTIONS,
} from "./options.ts";

type Value<O> = O extends { readonly form: Form<infer T> }
  ? T | (O extends { readonly initial: string } ? never : null)
  : never;

/** The complete and checked configuration. An option without a value is null. */
export type Config =
  & { readonly [K in keyof typeof OPTIONS]: Value<(typeof OPTIONS)[K]> }
  & {
    readonly limits: Limits;
    /** False if `--connections-max` was given. Otherwise the daemon lowers that limit to fit its memory. */
    readonly fitsConnectionsToMemory: boolean;
  };

/** Looks up an environment variable. */
export type ReadVariable = (name: string) => string | undefined;

/**
 * Reads the configuration of `distrilock serve`. `argv` are the words after the subcommand, `env` looks up an
 * environment variable (an empty one counts as absent), `readText` reads the file of `--config`.
 *
 * ```ts
 * import { deepEqual, equal } from "node:assert/strict";
 *
 * const config = readConfig(["--address", "[::1]:0", "--drain-timeout=5s"], () => undefined, () => "");
 * deepEqual(config.address, { host: "::1", port: 0 });
 * equal(config.limits.drainTimeoutMs, 5_000);
 * ```
 *
 * @throws {UsageError} for an invalid value; the message names the option, the value and the wanted form.
 */
export function readConfig(
  argv: readonly string[],
  env: ReadVariable,
  readText: (path: string) => string,
): Config {
  return configOf(new Words(argv, { name: "serve", operands: "", options: configOptions() }), env, readText);
}

/** Does the same with parsed words. */
export function configOf(words: Words, env: ReadVariable, readText: (path: string) => string): Config {
  const variable = (key: string) => `DISTRILOCK_${flagOf(key).slice(2).replaceAll("-", "_").toUpperCase()}`;
  const path = words.text("config") ?? (env(variable("config")) || undefined);
  const file = path === undefined ? undefined : readFile(path, readText);
  const given = (key: string): Given | undefined => {
    const flags = words.texts(flagOf(key).slice(2));
    if (flags.length > 0) return { source: flagOf(key), texts: flags };
    const text = env(variable(key));
    return text ? { source: variable(key), texts: [text] } : file?.get(key);
  };
  const read = (options: Readonly<Record<string, Option<unknown>>>) =>
    Object.fromEntries(Object.entries(options).map(([key, option]) => [key, valueOf(option, given(key))]));
  const limits = read(LIMIT_OPTIONS);
  if (given("connectionsPerAddressMax") === undefined) {
    limits.connectionsPerAddressMax = addressShare(limits.connectionsMax as number);
  }
  const config = {
    ...read(OPTIONS),
    limits: completeLimits(
      Object.fromEntries(LIMIT_NAMES.map((limit) => [limit, limits[LIMIT_KEYS[limit]]])) as Limits,
    ),
    fitsConnectionsToMemory: given("connectionsMax") === undefined,
    // Sound, because the entries come from the tables from which the type is derived.
  } as unknown as Config;
  checkPairs(config);
  checkStore(config);
  checkListening(config);
  checkRelations(config.limits);
  const cluster = managedCluster(config);
  if (!cluster) return config;
  return { ...config, etcd: [cluster.self, ...otherHosts(cluster)].map((host) => clientUrl(cluster, host)) };
}

/** The values of one option, with their source for an error message. */
interface Given {
  readonly source: string;
  readonly texts: readonly string[];
}

function valueOf({ form, initial }: Option<unknown>, given: Given | undefined): unknown {
  if (given === undefined) return initial === undefined ? null : form.parse(initial);
  const text = form.isList ? given.texts.join(",") : given.texts.at(-1) ?? "";
  const value = form.parse(text);
  if (value === undefined) throw unusable(given.source, text, form);
  return value;
}

function unusable(source: string, value: unknown, { wanted }: Form<unknown>): UsageError {
  return new UsageError(`Cannot use ${source} ${JSON.stringify(value)}: want ${wanted}`);
}

function readFile(path: string, readText: (path: string) => string): ReadonlyMap<string, Given> {
  const where = `the file ${JSON.stringify(path)} of --config`;
  let parsed: unknown;
  try {
    parsed = JSON.parse(readText(path));
  } catch (cause) {
    throw new UsageError(`Cannot read ${where}: ${cause instanceof Error ? cause.message : cause}`, {
      cause,
    });
  }
  if (typeof parsed !== "object" || parsed === null || Array.isArray(parsed)) {
    throw new UsageError(`Cannot use ${where}: want one JSON object`);
  }
  const table = new Map<string, Option<unknown>>(Object.entries({ ...OPTIONS, ...LIMIT_OPTIONS }));
  return new Map(
    Object.entries(parsed).map(([key, value]) => {
      const source = `${JSON.stringify(key)} in ${where}`;
      const form = table.get(key)?.form;
      if (form === undefined) throw new UsageError(`Cannot use ${source}: no such key`);
      const { json = "string", isList } = form;
      const isArray = isList && Array.isArray(value) && value.every((item) => typeof item === "string");
      const isTime = json === "time" && ["string", "number"].includes(typeof value);
      if (typeof value !== json && !isArray && !isTime) throw unusable(source, value, form);
      return [key, { source, texts: isArray ? value : [String(value)] }];
    }),
  );
}

/** Options that must be given together. */
const PAIRS = [["tlsCert", "tlsKey"], ["etcdCert", "etcdKey"], ["etcdUser", "etcdPasswordFile"]] as const;

function checkPairs(config: Config): void {
  for (const pair of PAIRS) {
    const given = pair.filter((key) => config[key] !== null);
    if (given.length !== 1) continue;
    throw new UsageError(`Cannot use ${flagOf(given[0]!)} alone: want ${pair.map(flagOf).join(" and ")}`);
  }
}

/** Checks that options of different stores are not mixed. */
function checkStore(config: Config): void {
  const { etcd, etcdManaged: hosts } = config;
  const stray = (...keys: (keyof typeof OPTIONS)[]) =>
    keys.find((key) => JSON.stringify(config[key]) !== JSON.stringify(valueOf(OPTIONS[key], undefined)));
  if (etcd && hosts) throw new UsageError("Cannot use --etcd and --etcd-managed: want one of both");
  const ofMember = hosts ? undefined : stray("etcdSelf", "etcdData", "bootstrap");
  if (ofMember) throw new UsageError(`Cannot use ${flagOf(ofMember)} without --etcd-managed`);
  const ofCluster = etcd || hosts ? undefined : stray("etcdCert", "etcdUser");
  if (ofCluster) throw new UsageError(`Cannot use ${flagOf(ofCluster)} without --etcd`);
  const ofDirectory = etcd || hosts ? stray("directory", "keepFiles", "sole", "force") : undefined;
  if (ofDirectory) {
    throw new UsageError(`Cannot use ${flagOf(ofDirectory)} with --etcd: it is for a directory`);
  }
  if (hosts) checkMember(config, hosts.map(hostName));
}

function checkMember(config: Config, names: readonly string[]): void {
  const { etcdSelf, etcdCa, etcdCert, insecure } = config;
  const self = etcdSelf ?? config.etcdManaged?.[0];
  if (!self || (!etcdSelf && names.length > 1)) {
    throw new UsageError(
      `Cannot use --etcd-managed without --etcd-self: want which of ${names} this host is`,
    );
  }
  if (!names.includes(hostName(self))) {
    throw new UsageError(`Cannot use --etcd-self ${JSON.stringify(hostName(self))}: want one of ${names}`);
  }
  if ((etcdCa === null) !== (etcdCert === null)) {
    throw new UsageError(
      "Cannot use --etcd-ca or --etcd-cert alone: members want --etcd-ca, --etcd-cert and --etcd-key",
    );
  }
  if (etcdCert === null && !insecure && !isLoopback(self)) {
    throw new UsageError(
      `Cannot run a member of etcd on ${JSON.stringify(self.host)}: anybody who reaches it could lock; ` +
        "want --etcd-ca, --etcd-cert and --etcd-key, or --insecure",
    );
  }
}

/** Checks that the daemon is not open to strangers, unless that is configured explicitly. */
function checkListening({ address, httpAddress, insecure, accessKeys }: Config): void {
  if (address === null && httpAddress === null) {
    throw new UsageError("Cannot listen: --address and --http-address are both off, want at least one");
  }
  for (const [flag, listen] of [["--address", address], ["--http-address", httpAddress]] as const) {
    if (listen === null || insecure || accessKeys !== null || isLoopback(listen)) continue;
    throw new UsageError(
      `Cannot listen on ${flag} ${JSON.stringify(listen.host)}: anybody who reaches it could lock; want ` +
        "--access-keys, a loopback address (127.0.0.1, [::1], localhost) or --insecure",
    );
  }
  if (
    address && address.port !== 0 && address.host === httpAddress?.host && address.port === httpAddress.port
  ) {
    throw new UsageError(
      `Cannot listen on --http-address: want another port than --address, which is ${address.port}`,
    );
  }
}

function checkRelations(limits: Limits): void {
  try {
    checkLimits(limits, (limit) => flagOf(LIMIT_KEYS[limit]));
  } catch (cause) {
    if (!(cause instanceof LimitsError)) throw cause;
    throw new UsageError(cause.message, { cause });
  }
}

/** Returns warnings about a valid configuration, one sentence each. */
export function listeningWarnings(config: Config): string[] {
  const { address, httpAddress, accessKeys, tlsCert } = config;
  const isReachable = [address, httpAddress].some((listen) => listen !== null && !isLoopback(listen));
  const cluster = managedCluster(config);
  const isMemberOpen = cluster && !cluster.tls && !isLoopback(cluster.self);
  return [
    ...(isReachable && accessKeys === null
      ? ["anybody who reaches it can lock: there is no --access-keys"]
      : []),
    ...(isReachable && accessKeys !== null && tlsCert === null
      ? ["access keys and locks can be read on the network: there is no --tls-cert"]
      : []),
    ...(isMemberOpen
      ? ["anybody who reaches the member of etcd can lock, whatever the access keys: there is no --etcd-cert"]
      : []),
  ];
}

/** Returns the cluster whose member the daemon runs; undefined: it runs none. */
export function managedCluster(config: Config): ManagedCluster | undefined {
  const { etcdManaged: hosts, etcdSelf, etcdData, bootstrap } = config;
  const { etcdCa: ca, etcdCert: cert, etcdKey: key } = config;
  const self = etcdSelf ?? hosts?.[0];
  if (!hosts || !self) return undefined;
  const tls = ca !== null && cert !== null && key !== null ? { ca, cert, key } : undefined;
  return { hosts, self, directory: etcdData ?? "./etcd", bootstrap, tls };
}
