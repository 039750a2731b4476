/**
 * The options of the daemon, one row each: the form of the value, the default, the help. The key of a row is
 * that of the JSON file (`httpAddress`). The flag (`--http-address`), the environment variable
 * (`DISTRILOCK_HTTP_ADDRESS`), the type of the configuration, help and completion are derived from it.
 *
 * @module
 */
import { isIPv4, isIPv6 } from "node:net";
import type { OptionSpec } from "../../client/cli/command.ts";
import { parseDuration } from "../../client/protocol/duration.ts";
import { TEXT_BYTES_MAX } from "../../client/protocol/limits.ts";
import { type ConfigurableLimit, LIMIT_NAMES, LIMIT_RULES } from "../runtime/limits.ts";
import { LOG_LEVELS, type LogLevel } from "../runtime/log.ts";
import { NAME_CLASSES_MAX, type NameClassRule, parseNameClasses } from "../observe/name_classes.ts";

export interface Form<T> {
  /** The placeholder for the value in the help text; empty for a switch. */
  readonly placeholder: string;
  /** A description of valid values, as the end of "want …". */
  readonly wanted: string;
  /** The type in a JSON file; a time may be a string or a number. Default: a string. */
  readonly json?: "number" | "boolean" | "time";
  /** True for a list with commas: its flag may be given several times, and a JSON file may have an array. */
  readonly isList?: true;
  /** Parses the value; returns undefined for an invalid text. */
  parse(text: string): T | undefined;
}

export interface Option<T> {
  readonly form: Form<T>;
  /** The default, in the form of a flag. */
  readonly initial?: string;
  readonly help: string;
}

export interface ListenAddress {
  /** An IPv4 or IPv6 address (without brackets), or a host name. */
  readonly host: string;
  /** 0 = any free port. */
  readonly port: number;
}

const ADDRESS: Form<ListenAddress | null> = {
  placeholder: "HOST:PORT",
  wanted: "HOST:PORT, [IPV6]:PORT or off",
  parse: (text) => text === "off" ? null : parseAddress(text),
};

const PATH: Form<string> = {
  placeholder: "PATH",
  wanted: "a path",
  parse: (text) => text === "" || text.includes("\0") ? undefined : text,
};

const SWITCH: Form<boolean> = {
  placeholder: "",
  wanted: "true or false",
  json: "boolean",
  parse: (text) => text === "true" ? true : text === "false" ? false : undefined,
};

/** A short text for people, as defined by [P-14]. */
const TEXT: Form<string> = {
  placeholder: "TEXT",
  wanted: `1 to ${TEXT_BYTES_MAX} bytes without control characters`,
  parse(text) {
    const { length } = new TextEncoder().encode(text);
    return /^\P{Cc}+$/u.test(text) && length <= TEXT_BYTES_MAX ? text : undefined;
  },
};

const LEVEL: Form<LogLevel> = {
  placeholder: "LEVEL",
  wanted: `one of ${LOG_LEVELS.join(", ")}`,
  parse: (text) => LOG_LEVELS.find((level) => level === text),
};

const NAME_CLASSES: Form<readonly NameClassRule[]> = {
  placeholder: "PREFIX=CLASS,…",
  wanted: `PREFIX=CLASS,… with no prefix twice and at most ${NAME_CLASSES_MAX} classes, of a-z, 0-9, - and _`,
  isList: true,
  parse: parseNameClasses,
};

/** Origins as browsers write them; `null` is that of pages without one. */
const ORIGINS: Form<readonly string[]> = {
  placeholder: "ORIGIN",
  wanted: "origins like https://app.example or http://localhost:8080, with commas between them",
  isList: true,
  parse(text) {
    const origins = text === "" ? [] : text.split(",").map((origin) => origin.trim());
    // Patterns like https://*.example are refused: they would match nothing.
    const isOrigin = (origin: string) =>
      origin === "null" || (/^https?:\/\/[^*]+$/.test(origin) && isUrlOf(origin));
    return origins.every(isOrigin) ? origins : undefined;
  },
};

const URLS: Form<readonly string[]> = {
  placeholder: "URL,…",
  wanted: "http://HOST:PORT or https://HOST:PORT, several separated by commas and all alike",
  isList: true,
  parse(text) {
    const urls = text.split(",").map((url) => url.trim().replace(/\/$/, ""));
    const [scheme = "http:"] = /^https?:/.exec(urls[0] ?? "") ?? [];
    const isMember = (url: string) => url.startsWith(scheme) && isUrlOf(url.toLowerCase());
    return urls.every(isMember) ? urls : undefined;
  },
};

const MEMBER_HOST: Form<ListenAddress> = {
  placeholder: "HOST",
  wanted: "HOST or HOST:PORT",
  parse: parseMemberHost,
};

const MEMBER_HOSTS: Form<readonly ListenAddress[]> = {
  placeholder: "HOST,…",
  wanted: "HOST or HOST:PORT, several separated by commas and none twice",
  isList: true,
  parse(text) {
    const hosts = text.split(",").flatMap((host) => parseMemberHost(host.trim()) ?? []);
    const names = new Set(hosts.map((host) => JSON.stringify(host)));
    return names.size === text.split(",").length ? hosts : undefined;
  },
};

const PREFIX: Form<string> = {
  placeholder: "TEXT",
  wanted: "1 to 100 of A–Z a–z 0–9 . _ - /, with / at the end",
  parse: (text) => /^[A-Za-z0-9._/-]{0,99}\/$/.test(text) ? text : undefined,
};

/** All options except the limits. Comments add what the help text of a row does not say. */
export const OPTIONS = {
  /** Null: TCP is off. */
  address: { form: ADDRESS, initial: "127.0.0.1:13123", help: "where to listen for TCP; off = nowhere" },
  /** For HTTP and WebSocket; null: both are off. */
  httpAddress: { form: ADDRESS, initial: "127.0.0.1:13124", help: "where to listen for HTTP; off = nowhere" },
  serverName: { form: TEXT, help: "name that the server tells clients (default: the host name)" },
  apiKey: {
    form: TEXT,
    help:
      "what DoubleDutch clients have to show as auth (default: nothing); do not give it on the command line: other users can read that",
  },
  logLevel: { form: LEVEL, initial: "info", help: `least level to log: ${LOG_LEVELS.join(", ")}` },
  auditLog: { form: PATH, help: "file of the audit stream; - = standard output (default: the log)" },
  metricClasses: { form: NAME_CLASSES, help: "classes of lock names, for metrics" },
  libc: { form: PATH, help: "the C library (default: looked for)" },
  accessKeys: { form: PATH, help: "file of access keys: who may do what (default: everybody everything)" },
  tlsCert: { form: PATH, help: "PEM file of the certificates for TLS on both ports" },
  tlsKey: { form: PATH, help: "PEM file of their key" },
  /** Besides the origins of the daemon itself. */
  allowOrigin: { form: ORIGINS, initial: "", help: "origins whose web pages may ask; may be repeated" },
  insecure: { form: SWITCH, initial: "false", help: "listen beyond loopback without authentication" },
  /** Absolute, or relative to the working directory. */
  directory: { form: PATH, initial: "./locks", help: "directory of the lock files, made if missing" },
  keepFiles: { form: SWITCH, initial: "false", help: "never remove unused lock files" },
  sole: {
    form: SWITCH,
    initial: "false",
    help: "use the directory alone: faster, but does not exclude other programs",
  },
  force: { form: SWITCH, initial: "false", help: "serve a directory that distrilock doctor finds unfit" },
  /** The daemon's own member comes first if it runs one; null: the directory store is used. */
  etcd: { form: URLS, help: "members of an etcd cluster, which then has the locks" },
  etcdManaged: {
    form: MEMBER_HOSTS,
    help: "hosts of an etcd cluster whose members the daemons run, one each",
  },
  /** Null: the only one. */
  etcdSelf: { form: MEMBER_HOST, help: "which of these hosts this one is" },
  etcdData: {
    form: PATH,
    help: "directory of the member that this daemon runs, made if missing (default: ./etcd)",
  },
  bootstrap: { form: SWITCH, initial: "false", help: "found that cluster, when none of its hosts has data" },
  etcdPrefix: { form: PREFIX, initial: "distrilock/", help: "what all keys in etcd begin with" },
  etcdCa: { form: PATH, help: "PEM file of the authorities to trust for etcd, beside public ones" },
  etcdCert: { form: PATH, help: "PEM file of the certificate to show to etcd" },
  etcdKey: { form: PATH, help: "PEM file of its key" },
  etcdUser: { form: TEXT, help: "user of etcd" },
  etcdPasswordFile: { form: PATH, help: "file with the password of that user" },
} as const satisfies Record<string, Option<unknown>>;

/** The option that names the JSON file; the file itself cannot have it. */
const CONFIG: Option<string> = {
  form: PATH,
  help: "JSON file with these options, in camelCase",
};

/** The key of the option for each limit: a time is written with its unit, so its key has none. */
export const LIMIT_KEYS = Object.fromEntries(
  LIMIT_NAMES.map((limit) => [limit, limit.replace(/Ms(?=(Max)?$)/, "")]),
) as Readonly<Record<ConfigurableLimit, string>>;

/** The options of all limits, by their keys. */
export const LIMIT_OPTIONS: Readonly<Record<string, Option<number>>> = Object.fromEntries(
  LIMIT_NAMES.map((limit) => {
    const [initial, least, most, help] = LIMIT_RULES[limit];
    const isTime = LIMIT_KEYS[limit] !== limit;
    const form = isTime ? duration(least, most) : count(least, most);
    const shown = !isTime ? `${initial}` : initial % 1_000 === 0 ? `${initial / 1_000}s` : `${initial}ms`;
    return [LIMIT_KEYS[limit], { form, initial: shown, help }];
  }),
);

/** Returns the options for the command line, with their defaults in their help texts. */
export function configOptions(): readonly OptionSpec[] {
  return Object.entries({ ...OPTIONS, ...LIMIT_OPTIONS, config: CONFIG }).map(([key, option]) => {
    const { form, initial, help }: Option<unknown> = option;
    const isSwitch = form.json === "boolean";
    return {
      name: flagOf(key).slice(2),
      ...(!isSwitch && { value: form.placeholder }),
      ...(form === PATH && { isPath: true }),
      help: help + (!initial || isSwitch ? "" : ` (default ${initial})`),
      // Of several values the last one counts, so that a script can append to a command line.
      repeats: true,
    };
  });
}

/** Returns the flag of an option: `--http-address` for `httpAddress`. */
export function flagOf(key: string): string {
  return `--${key.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
}

/** Whether only programs of this machine can reach the address. */
export function isLoopback({ host }: ListenAddress): boolean {
  return host === "localhost" || host === "::1" || (isIPv4(host) && host.startsWith("127."));
}

function count(least: number, most: number): Form<number> {
  return {
    placeholder: "N",
    wanted: `an integer from ${least} to ${most}`,
    json: "number",
    parse: (text) => within(/^\d{1,15}$/.test(text) ? Number(text) : undefined, least, most),
  };
}

function duration(leastMs: number, mostMs: number): Form<number> {
  return {
    placeholder: "TIME",
    wanted: `a time like 30, 500ms, 30s, 5m or 2h, from ${leastMs}ms to ${mostMs}ms`,
    json: "time",
    parse: (text) => within(parseDuration(text, mostMs), leastMs, mostMs),
  };
}

function within(value: number | undefined, least: number, most: number): number | undefined {
  return value !== undefined && value >= least && value <= most ? value : undefined;
}

/** Whether a text is a URL of a scheme, a host and a port only, in its normal form. */
function isUrlOf(text: string): boolean {
  return URL.canParse(text) && new URL(text).origin === text;
}

function parseAddress(text: string): ListenAddress | undefined {
  const [, bracketed, plain = "", digits] = /^(?:\[([^\]]+)\]|([^:[\]]+)):(\d{1,5})$/.exec(text) ?? [];
  const port = Number(digits ?? NaN);
  if (!(port <= 65_535)) return undefined;
  if (bracketed !== undefined) return isIPv6(bracketed) ? { host: bracketed, port } : undefined;
  // A host that ends in a number is an IPv4 address or a mistake, never a name (RFC 1123 section 2.1).
  const isHost = /(^|\.)\d+$/.test(plain)
    ? isIPv4(plain)
    : /^[A-Za-z0-9]([A-Za-z0-9._-]{0,252})$/.test(plain);
  return isHost ? { host: plain, port } : undefined;
}

/** etcd's own port for clients. The other members use the one above. */
const MEMBER_PORT = 2379;

function parseMemberHost(text: string): ListenAddress | undefined {
  const address = parseAddress(text) ?? parseAddress(`${isIPv6(text) ? `[${text}]` : text}:${MEMBER_PORT}`);
  return address && address.port > 0 && address.port < 65_535 ? address : undefined;
}
