/**
 * Keeps secrets out of messages. Users put a key where its file's path belongs, or a password into an
 * address, and the resulting error ends up in logs that many people can read.
 *
 * The Python, Go and Java clients have the same rules. `paths.json` and `credentials.json` in
 * `tests/conformance/vectors/` hold the examples on which all of them must agree.
 *
 * @module
 */

const MASK = "***";

/** Stands in a message for a value that is not plainly a path or an address. */
export const NOT_SHOWN = "(not shown, because it may be a secret)";

/** Excludes what PEM, JSON, URLs and padded base64 need: line breaks, quotes, `:`, `+` and `=`. */
const PATH_CHARACTERS = /^(?:[A-Za-z]:[\\/])?[\p{L}\p{N}_ .\\/~@-]{1,1024}$/u;
/** A bare word can be a password, so a path needs a root, a leading dot or a well-known extension. */
const PATH_SHAPE = /^(?:[A-Za-z]:|~|\.\.?)?[\\/]|\.(?:pem|crt|cer|key|keys|json|txt|conf)$/;
/** One of our access keys, or a run of characters that is too long for a word. */
const RANDOM_PART = /dlk_|[A-Za-z0-9]{24}/;
/** Base64 can start with a slash. Unlike `/run/secrets/key`, it has capitals in the middle of words. */
const BASE64 = /^(?=.*[^/][A-Z])[A-Za-z0-9/]+$/;

/**
 * Whether the value of a setting is plainly a file's path, so that a message may repeat it. Pass the value as
 * the user gave it, because a resolved key looks like an absolute path.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(isPlainPath("/run/secrets/access-key"), true);
 * equal(isPlainPath("ca.pem"), true);
 * equal(isPlainPath("hunter2"), false);
 * equal(isPlainPath("/k3Jq/8ZpXw1vTn5Rb0aLc"), false);
 * ```
 */
export function isPlainPath(value: string): boolean {
  if (!PATH_CHARACTERS.test(value) || !PATH_SHAPE.test(value)) return false;
  return !RANDOM_PART.test(value) && !BASE64.test(value);
}

/** Returns the value of a setting that should be a path, as a message may show it. */
export function shownPath(value: string): string {
  return isPlainPath(value) ? value : NOT_SHOWN;
}

/** A scheme, a host and numbers, but no credentials, path or query. */
const PLAIN_ADDRESS = /^(?:[a-z]+:\/\/)?[\w.[-]*(?::[\d\]]{0,6})*\/?$/i;

/** Returns an invalid server address, as a message may show it. */
export function shownAddress(value: string): string {
  return PLAIN_ADDRESS.test(value) && !RANDOM_PART.test(value) ? `"${value}"` : NOT_SHOWN;
}

/** The rest of a word from its first `://`. It can hold several URLs, in a list or in a query. */
const URLS = /:\/\/[^\s"<>`]*/g;
const PARAMETER = /([?&;#][\w.-]+=)([^?&;#]*)/g;
const SECRET_NAME = /(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|auth|sig(?:nature)?|credentials?)=$/i;

/** The second branch consumes a word without an address, which would otherwise be scanned from each colon. */
const MYSQL_PASSWORD = /:(?:[^\s"]*(@(?:tcp[46]?|unix)\()|[^\s"]*)/g;
/** An HTTP bearer token (RFC 6750), or one of our access keys. */
const PREFIXED_SECRET = /(\bbearer +|dlk_)[\w.~+/=-]*[\w~+/=-]/gi;

const ASSIGNED_NAME = "(?:password|passwd|pwd|secret|token|api[_-]?key)=";
/** In quotes, escaped quotes or ODBC's braces. The end is optional, because the text may be truncated. */
const QUOTED = String.raw`"(?:[^"\\\n]|\\.)*"?|'(?:[^'\\\n]|\\.)*'?|\\"[^"\n]*"?|\{[^}\n]*\}?`;
/** Only in a query do `&` and `#` end a value. Elsewhere they can be part of a password. */
const ASSIGNMENT = new RegExp(
  String.raw`[?&#][\w.-]*${ASSIGNED_NAME}(?:${QUOTED}|[^\s;"'&#]+)|${ASSIGNED_NAME}(?:${QUOTED}|[^\s;"']+)`,
  "gi",
);
/** Our fencing tokens are no secret, and explain many failures. */
const FENCING_TOKEN = /^[?&#]?[\w.-]*token=\d+[.,:)\]}]*$/i;

/**
 * Masks the credentials in `text`, in linear time:
 *
 * - In a URL, the password, a user name that has no password and may therefore be a token, and query
 *   parameters such as `password`, `api_key` and `auth`.
 * - The value in `NAME=VALUE`, if the name ends in `password`, `passwd`, `pwd`, `secret`, `token` or
 *   `api_key`. A numeric token stays readable.
 * - The password in Go's MySQL form `USER:PASSWORD@tcp(HOST)`, a bearer token, and our access keys.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(maskCredentials("at postgres://app:hunter2@db/app"), "at postgres://app:***@db/app");
 * equal(maskCredentials("https://t0ken@host/?a=1&api_key=k"), "https://***@host/?a=1&api_key=***");
 * equal(maskCredentials("PGPASSWORD=hunter2 token=17"), "PGPASSWORD=*** token=17");
 * ```
 */
export function maskCredentials(text: string): string {
  return text
    .replace(URLS, (urls) => maskParameters(urls.split("://").map(maskUserInfo).join("://")))
    .replace(MYSQL_PASSWORD, (word, address?: string) => address ? `:${MASK}${address}` : word)
    .replace(PREFIXED_SECRET, `$1${MASK}`)
    .replace(ASSIGNMENT, maskAssignment);
}

function maskAssignment(assignment: string): string {
  if (FENCING_TOKEN.test(assignment)) return assignment;
  return assignment.slice(0, assignment.indexOf("=") + 1) + MASK;
}

/** Takes a URL without its scheme. */
function maskUserInfo(url: string): string {
  const [authority = ""] = url.split(/[/?#]/, 1);
  const at = authority.lastIndexOf("@");
  const colon = authority.indexOf(":");
  if (at >= 0 && (colon < 0 || colon > at)) return MASK + url.slice(at);
  const isHostAndPort = at < 0 && /^\[|^[^:]*:\d+(?:,|$)/.test(authority);
  // People leave "/", "?", "#" and "@" in a password unescaped, so it can extend beyond the authority.
  const passwordEnd = url.lastIndexOf("@");
  if (colon < 0 || isHostAndPort || passwordEnd < 0) return url;
  return url.slice(0, colon + 1) + MASK + url.slice(passwordEnd);
}

function maskParameters(urls: string): string {
  return urls.replace(
    PARAMETER,
    (parameter, name: string) => SECRET_NAME.test(name) ? name + MASK : parameter,
  );
}
