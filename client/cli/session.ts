/**
 * Resolves the CLI's connection settings (servers, access key, CA) and manages each command's client.
 *
 * @module
 */
import { existsSync, readFileSync, statSync } from "node:fs";
import { homedir, hostname, userInfo } from "node:os";
import { resolve } from "node:path";
import { isatty } from "node:tty";
import { parseAddress, SERVER_DEFAULT } from "../address.ts";
import type { ConnectedClient } from "../client.ts";
import { type ConnectOptions, connectWith } from "../connect.ts";
import { LockError } from "../errors.ts";
import { textFault } from "../protocol/text.ts";
import { type ParsedArgs, UsageError } from "./command.ts";
import { printMessage, process } from "./output.ts";

/** Connection defaults for one-off queries, which fail fast because a user is waiting. */
export const QUERY_DEFAULTS = { reconnect: false, connectTimeoutMs: 2_000, visit: true } as const;
/** Delay before a slow connection attempt is reported on a terminal. */
const SLOW_NOTICE_MS = 1_000;
/** The delay without a terminal, long enough that a daemon restart does not trigger cron mail. */
const UNATTENDED_SLOW_NOTICE_MS = 10_000;
/** Timeout for closing a connection, so that a network outage cannot keep the CLI from exiting. */
const CLOSE_TIMEOUT_MS = 1_000;

/**
 * Connects, runs `body` and always closes the client. A draining daemon accepts the connection unless `locks`
 * is set.
 */
export async function withClient<T>(
  args: ParsedArgs,
  body: (client: ConnectedClient) => Promise<T>,
  { locks = false } = {},
): Promise<T> {
  return await withClientOf(readServers(args), { ...QUERY_DEFAULTS, visit: !locks }, body);
}

/**
 * Default connect timeout for locking commands. It covers a daemon restart, including the wait for holders to
 * release their locks (`--drain-timeout`).
 */
export const LOCK_CONNECT_TIMEOUT_MS = 60_000;

/** Connection options chosen by the command rather than by the user. */
export type ClientOptions =
  & Pick<ConnectOptions, "name" | "grace" | "reconnect" | "signal" | "connectTimeoutMs">
  & {
    readonly visit?: boolean;
    /** See {@link reportIfSlow}. */
    readonly isQuiet?: boolean;
  };

/** Like {@link withClient}, but takes parsed server settings and explicit client options. */
export async function withClientOf<T>(
  servers: Servers,
  options: ClientOptions,
  body: (client: ConnectedClient) => Promise<T>,
): Promise<T> {
  const client = await connectTo(servers, options);
  try {
    return await body(client);
  } finally {
    await withCloseTimeout(client.close());
  }
}

/** Connects and identifies this process by user name, host and pid. */
export async function connectTo(
  { addresses, accessKey, ca, connectTimeoutMs }: Servers,
  { visit, isQuiet, ...options }: ClientOptions,
): Promise<ConnectedClient> {
  const host = hostname();
  // The user name shows waiters whom to contact about a lock.
  const name = process.env.USER || process.env.LOGNAME || lookUpUser(() => userInfo().username) ||
    "distrilock";
  const connecting = connectWith(addresses, {
    name: textFault(name) === undefined ? name : "distrilock",
    host: textFault(host) === undefined ? host : undefined,
    pid: process.pid,
    accessKey,
    ca,
    ...options,
    connectTimeoutMs: connectTimeoutMs ?? options.connectTimeoutMs ?? LOCK_CONNECT_TIMEOUT_MS,
  }, { visit: visit || undefined });
  return await (options.reconnect ? reportIfSlow(connecting, { addresses, isQuiet }) : connecting);
}

/** Awaits a connection attempt and prints a notice if it is slow. `isQuiet` limits that to terminals. */
function reportIfSlow<T>(
  connecting: Promise<T>,
  { addresses, isQuiet }: Pick<Servers, "addresses"> & { readonly isQuiet?: boolean | undefined },
): Promise<T> {
  if (isQuiet && !isatty(2)) return connecting;
  const where = addresses.map(({ href }) => href).join(" or ");
  const report = () => printMessage(`No response yet from ${where}. Still trying.`);
  const timer = setTimeout(report, isatty(2) ? SLOW_NOTICE_MS : UNATTENDED_SLOW_NOTICE_MS);
  return connecting.finally(() => clearTimeout(timer));
}

/** Runs a passwd lookup. Returns "" if the user has no entry, which is common in containers. */
function lookUpUser(find: () => string): string {
  try {
    return find();
  } catch {
    return "";
  }
}

/** Waits for a close or a release, but gives up silently after a short timeout. */
export async function withCloseTimeout(closing: PromiseLike<void>): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise<void>((resolve) => timer = setTimeout(resolve, CLOSE_TIMEOUT_MS));
  try {
    await Promise.race([closing, late]);
  } finally {
    clearTimeout(timer);
  }
}

/** The variables allowed in a `client.env` settings file, which has one `NAME=value` per line. */
const SETTINGS = ["DISTRILOCK_SERVER", "DISTRILOCK_ACCESS_KEY_FILE", "DISTRILOCK_CA_FILE"] as const;

type Settings = Partial<Record<typeof SETTINGS[number], string>>;

/** Matches a common size limit for HTTP headers. */
const ACCESS_KEY_BYTES_MAX = 4_096;

/** The daemons, and how to connect to them. */
export interface Servers {
  /** Non-empty, in failover order. */
  readonly addresses: readonly URL[];
  /** Returns the access key, if any. Rereads the file on each call to support key rotation. */
  readonly accessKey: () => string | undefined;
  /** Returns the trusted CA certificates as PEM. If undefined, the runtime's CAs are used. */
  readonly ca: (() => string) | undefined;
  /** The value of `--connect-timeout`, if specified. */
  readonly connectTimeoutMs: number | undefined;
  /** Environment variables that pass these settings on to nested commands. */
  readonly environment: Settings;
}

/**
 * Resolves connection settings from flags, the environment and the settings file, in that order of
 * precedence.
 *
 * @throws {UsageError} for an invalid address, or a file that is missing or invalid.
 * @throws {LockError} with the code `DENIED` for a file that this user may not read.
 */
export function readServers(args: ParsedArgs): Servers {
  const connectTimeoutMs = args.duration("connect-timeout");
  if (connectTimeoutMs === 0) {
    throw new UsageError("Invalid --connect-timeout 0: expected a positive duration.");
  }
  const server = args.text("server") ?? (process.env.DISTRILOCK_SERVER || undefined);
  // Ignore the settings file if a server was specified elsewhere, so that its access key is never sent there.
  const settings = server === undefined ? readSettings() : {};
  const path = (option: string, variable: keyof Settings) => {
    const path = args.text(option) ?? (process.env[variable] || settings[variable]);
    return path === undefined ? undefined : resolve(path);
  };
  const accessKeyFile = path("access-key-file", "DISTRILOCK_ACCESS_KEY_FILE");
  const caFile = path("ca-file", "DISTRILOCK_CA_FILE");
  const addresses = readAddresses(server ?? settings.DISTRILOCK_SERVER ?? SERVER_DEFAULT);
  const accessKey = accessKeyFile === undefined ? () => undefined : reader(readAccessKey, accessKeyFile);
  const ca = caFile === undefined ? undefined : reader(readCertificates, caFile);
  return {
    addresses,
    accessKey,
    ca,
    connectTimeoutMs,
    environment: {
      DISTRILOCK_SERVER: addresses.map(({ href }) => href).join(","),
      ...(accessKeyFile !== undefined && { DISTRILOCK_ACCESS_KEY_FILE: accessKeyFile }),
      ...(caFile !== undefined && { DISTRILOCK_CA_FILE: caFile }),
    },
  };
}

function readAddresses(text: string): readonly URL[] {
  try {
    return text.split(",").map((address) => parseAddress(address.trim()));
  } catch (error) {
    if (error instanceof TypeError) throw new UsageError(error.message, { cause: error });
    throw error;
  }
}

/** Reads the first settings file that exists. */
function readSettings(): Settings {
  // System services that run as root have no HOME.
  const home = process.env.HOME ?? lookUpUser(homedir);
  const paths = [`${home}/.config/distrilock/client.env`, "/etc/distrilock/client.env"];
  const path = paths.find(exists);
  if (path === undefined) return {};
  return Object.fromEntries(
    readText("the settings file", path).split("\n").flatMap((line, index) => {
      if (/^\s*(?:#|$)/.test(line)) return [];
      const [, name, value] = /^(\w+)=([^\s"']+)\s*$/.exec(line) ?? [];
      if (SETTINGS.some((known) => known === name)) return [[name, value]];
      // Do not echo the line, which could contain a secret.
      const expected = SETTINGS.map((known) => `${known}=…`).join(" or ");
      throw new UsageError(
        `Invalid setting in ${path}, line ${index + 1}: expected ${expected}, without quotes.`,
      );
    }),
  );
}

/** Whether a file exists. Also false if Deno's permissions deny reading it. */
function exists(path: string): boolean {
  try {
    return existsSync(path);
  } catch (error) {
    if ((error as Error).name !== "NotCapable") throw error;
    return false;
  }
}

/**
 * Reads a file now and returns a function that rereads it, to support rotation. The function returns the
 * previous content if the file was deleted or is a pipe, such as `<(…)`, which can be read only once.
 */
function reader(read: (path: string) => string, path: string): () => string {
  let last = read(path);
  return () => last = statSync(path, { throwIfNoEntry: false })?.isFile() ? read(path) : last;
}

function readText(what: string, path: string): string {
  try {
    return readFileSync(path, "utf8");
  } catch (error) {
    const { code, message } = error as NodeJS.ErrnoException;
    const problem = `Cannot read ${what} ${path}: ${code ?? message}.`;
    if (code !== "EACCES") throw new UsageError(problem, { cause: error });
    const remedy = "Configure a file that you can read in ~/.config/distrilock/client.env.";
    throw new LockError({ code: "DENIED", message: `${problem} ${remedy}`, cause: error });
  }
}

function readCertificates(path: string): string {
  const text = readText("the CA file", path);
  if (/-----BEGIN [A-Z0-9 ]*CERTIFICATE-----/.test(text)) return text;
  throw new UsageError(`Invalid CA file ${path}: no PEM certificate found.`);
}

function readAccessKey(path: string): string {
  const accessKey = readText("the access key", path).trim();
  // Never echo the content: even an invalid key may be a secret.
  const fault = accessKey === ""
    ? "the file is empty"
    : /\s/.test(accessKey)
    ? "expected a single key without whitespace"
    : accessKey.length > ACCESS_KEY_BYTES_MAX
    ? `expected at most ${ACCESS_KEY_BYTES_MAX} bytes`
    : undefined;
  if (fault !== undefined) throw new UsageError(`Invalid access key file ${path}: ${fault}.`);
  return accessKey;
}
