/**
 * Connects the client of one command: finds the daemons and the access key, and closes the connection.
 *
 * @module
 */
import { existsSync, readFileSync, statSync } from "node:fs";
import { homedir, hostname, userInfo } from "node:os";
import { resolve } from "node:path";
import { isatty } from "node:tty";
import { parseAddress } from "../address.ts";
import type { Client } from "../client.ts";
import { type ConnectOptions, connectWith } from "../connect.ts";
import { LockError } from "../errors.ts";
import { textFault } from "../protocol/text.ts";
import { UsageError, type Words } from "./command.ts";
import { process, tell } from "./output.ts";

/** How a command with a single request connects by default: a person waits for the answer. */
export const ASKING = { reconnect: false, connectTimeoutMs: 2_000, visit: true } as const;
/** Silence after which a command that tries for longer says so at a terminal, in milliseconds. */
const SILENCE_MS = 1_000;
/** The same without a terminal: cron would mail it, and a daemon that restarts is back before. */
const UNATTENDED_SILENCE_MS = 10_000;
/**
 * Time limit for closing a connection, in milliseconds: a dead network must not keep a command from ending.
 */
const FAREWELL_MS = 1_000;

/**
 * Connects with the common options, runs `body`, and closes the connection in any case. Unless it `locks`,
 * a daemon that drains will do.
 */
export async function withClient<T>(
  words: Words,
  body: (client: Client) => Promise<T>,
  { locks = false } = {},
): Promise<T> {
  return await withClientOf(readServers(words), { ...ASKING, visit: !locks }, body);
}

/**
 * How long commands that hold a lock try to reach a daemon, in milliseconds: one that restarts may wait for
 * others to release theirs (`--drain-timeout`).
 */
export const REACH_MS = 60_000;

/** How a command connects, beside what its user has chosen. */
export type ClientOptions =
  & Pick<ConnectOptions, "name" | "grace" | "reconnect" | "signal" | "connectTimeoutMs">
  & {
    readonly visit?: boolean;
    /** See {@link tellIfSlow}. */
    readonly isQuiet?: boolean;
  };

/** Does the same with parsed options, and further ones of the client. */
export async function withClientOf<T>(
  servers: Servers,
  options: ClientOptions,
  body: (client: Client) => Promise<T>,
): Promise<T> {
  const client = await connectTo(servers, options);
  try {
    return await body(client);
  } finally {
    await inTime(client.close());
  }
}

/** Connects, and tells the daemon about this process. */
export async function connectTo(
  { addresses, accessKey, ca, connectTimeoutMs }: Servers,
  { visit, isQuiet, ...options }: ClientOptions,
): Promise<Client> {
  const host = hostname();
  // Others are told whom to ask.
  const name = process.env.USER || process.env.LOGNAME || ofUser(() => userInfo().username) || "distrilock";
  const connecting = connectWith(addresses, {
    name: textFault(name) === undefined ? name : "distrilock",
    host: textFault(host) === undefined ? host : undefined,
    pid: process.pid,
    accessKey,
    ca,
    ...options,
    connectTimeoutMs: connectTimeoutMs ?? options.connectTimeoutMs ?? REACH_MS,
  }, { visit: visit || undefined });
  return await (options.reconnect ? tellIfSlow(connecting, { addresses, isQuiet }) : connecting);
}

/** Waits until a daemon is reached, and says so if that takes long; with `isQuiet` only at a terminal. */
export function tellIfSlow<T>(
  reaching: Promise<T>,
  { addresses, isQuiet }: Pick<Servers, "addresses"> & { readonly isQuiet?: boolean | undefined },
): Promise<T> {
  if (isQuiet && !isatty(2)) return reaching;
  const where = addresses.map(({ href }) => href).join(" or ");
  const tellSilence = () => tell(`no daemon answers yet at ${where}, still trying`);
  const silence = setTimeout(tellSilence, isatty(2) ? SILENCE_MS : UNATTENDED_SILENCE_MS);
  return reaching.finally(() => clearTimeout(silence));
}

/** Returns what the system knows of the user; "" when that has no entry there, as in a container. */
function ofUser(find: () => string): string {
  try {
    return find();
  } catch {
    return "";
  }
}

/** Waits for the end of a connection or a release, with a time limit. */
export async function inTime(farewell: PromiseLike<void>): Promise<void> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const late = new Promise<void>((resolve) => timer = setTimeout(resolve, FAREWELL_MS));
  try {
    await Promise.race([farewell, late]);
  } finally {
    clearTimeout(timer);
  }
}

export const SERVER_DEFAULT = "distrilock://127.0.0.1:13123";

/**
 * The settings that a file may have, one `NAME=value` per line. It is for shells, cron and services alike, in
 * the user's home directory or else for the whole host.
 */
const SETTINGS = ["DISTRILOCK_SERVER", "DISTRILOCK_ACCESS_KEY_FILE", "DISTRILOCK_CA_FILE"] as const;

type Settings = Partial<Record<typeof SETTINGS[number], string>>;

/** Longest access key, in bytes: the usual limit of an HTTP header. */
const ACCESS_KEY_BYTES_MAX = 4_096;

/** The daemons, and how to connect to them. */
export interface Servers {
  /** At least one, in the order in which they are tried. */
  readonly addresses: readonly URL[];
  /** Reads the access key, again each time since it may have been replaced; undefined: there is none. */
  readonly accessKey: () => string | undefined;
  /** Certificates, in PEM, of the authorities to trust; undefined: those that the runtime trusts. */
  readonly ca: (() => string) | undefined;
  /** Milliseconds; undefined: not given. */
  readonly connectTimeoutMs: number | undefined;
  /** Variables with which another command connects to the same daemons in the same way. */
  readonly environment: Settings;
}

/**
 * Reads the common options, then the environment, then the settings files, and the files that they name.
 *
 * @throws {UsageError} for an invalid address, or a file that is missing or invalid.
 * @throws {LockError} with the code `DENIED` for a file that this user may not read.
 */
export function readServers(words: Words): Servers {
  const connectTimeoutMs = words.duration("connect-timeout");
  if (connectTimeoutMs === 0) throw new UsageError("Cannot use --connect-timeout 0: want more");
  const server = words.text("server") ?? (process.env.DISTRILOCK_SERVER || undefined);
  // An access key is used only for the servers in the same source.
  const settings = server === undefined ? readSettings() : {};
  const path = (option: string, variable: keyof Settings) => {
    const path = words.text(option) ?? (process.env[variable] || settings[variable]);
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
  // A service of root has no HOME.
  const home = process.env.HOME ?? ofUser(homedir);
  const paths = [`${home}/.config/distrilock/client.env`, "/etc/distrilock/client.env"];
  const path = paths.find(isThere);
  if (path === undefined) return {};
  return Object.fromEntries(
    readText("the settings", path).split("\n").flatMap((line, index) => {
      if (/^\s*(?:#|$)/.test(line)) return [];
      const [, name, value] = /^(\w+)=([^\s"']+)\s*$/.exec(line) ?? [];
      if (SETTINGS.some((known) => known === name)) return [[name, value]];
      // Does not show the line itself: it could be a secret.
      const wanted = SETTINGS.map((known) => `${known}=…`).join(" or ");
      throw new UsageError(`Cannot use ${path}, line ${index + 1}: want ${wanted}, without quotes`);
    }),
  );
}

/** Whether a file exists; on Deno, false also when the program may not read it. */
function isThere(path: string): boolean {
  try {
    return existsSync(path);
  } catch (error) {
    if ((error as Error).name !== "NotCapable") throw error;
    return false;
  }
}

/**
 * Reads a file, and returns a function that reads it again, since it may have been replaced. A pipe, as of
 * the shell's `<(…)`, can be read only once. What was read last also stands in for a file that is gone.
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
    const told = `Cannot read ${what} ${path}: ${code ?? message}`;
    if (code !== "EACCES") throw new UsageError(told, { cause: error });
    const remedy = "Name one of your own in ~/.config/distrilock/client.env";
    throw new LockError({ code: "DENIED", message: `${told}. ${remedy}`, cause: error });
  }
}

function readCertificates(path: string): string {
  const text = readText("the CA file", path);
  if (/-----BEGIN [A-Z0-9 ]*CERTIFICATE-----/.test(text)) return text;
  throw new UsageError(`Cannot use the CA file ${path}: it has no certificate, want one in PEM`);
}

function readAccessKey(path: string): string {
  const accessKey = readText("the access key", path).trim();
  // Never shows the text itself: even an invalid key is a secret.
  const fault = accessKey === ""
    ? "it is empty"
    : /\s/.test(accessKey)
    ? "want one access key in it"
    : accessKey.length > ACCESS_KEY_BYTES_MAX
    ? `want at most ${ACCESS_KEY_BYTES_MAX} bytes`
    : undefined;
  if (fault !== undefined) throw new UsageError(`Cannot use the access key ${path}: ${fault}`);
  return accessKey;
}
