/**
 * Authentication against an access keys file. A reload replaces all entries atomically. Every permission
 * check uses the current entries, so a revocation applies to open sessions immediately.
 *
 * Source: the lookup by HMAC (RFC 2104) under a random key resists timing attacks.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, createHmac, randomBytes } from "node:crypto";
import { ACCESS_KEY_BYTES_MAX } from "../../client/protocol/limits.ts";
import { durationMs } from "../../client/protocol/duration.ts";
import { lockNameFault } from "../../client/protocol/names.ts";
import { isMisdecoded, withoutQuotes } from "../../client/protocol/settings_text.ts";
import { isAccessKeyText } from "../../client/protocol/text.ts";
import { parseDate } from "../../client/protocol/time.ts";
import { isSubtreeName } from "../lock/internal_names.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Log } from "../runtime/log.ts";
import { refuse } from "../runtime/refusal.ts";
import { nameOfInput, readInput, type TextInput } from "../runtime/text_input.ts";
import {
  type Access,
  type Authenticator,
  KEY_REVOKED,
  type Permission,
  PERMISSIONS,
  type Rule,
} from "./access.ts";
import { strayCharacterAdvice } from "./stray_characters.ts";

/** The map key of the entry for anonymous clients. */
const ANONYMOUS_KEY = "";
const BLINDING_KEY_BYTES = 32;
/** Enough of a digest to find its line among the access keys. */
const KEY_ID_BYTES = 4;
/** Authentication failures are logged at most once per interval. */
const FAILURE_LOG_INTERVAL_MS = 1_000;

export interface KeyAuthenticatorOptions {
  readonly clock: Clock;
  readonly log: Log;
}

/** Authenticates clients by the access keys of one file. */
export class KeyAuthenticator implements Authenticator {
  readonly #clock: Clock;
  readonly #log: Log;
  /** Entries are indexed by an HMAC under this random key, so lookup timing reveals nothing about them. */
  readonly #blindingKey = randomBytes(BLINDING_KEY_BYTES);
  #entries: ReadonlyMap<string, AccessKeyEntry> = new Map();
  /** The latest expiry time among each subject's keys. */
  readonly #lastWallMs = new Map<string, number>();
  /** The blinded digests that the file has only in comments. */
  #commented: ReadonlySet<string> = new Set();
  #refusedCount = 0;
  #loggedMs = -Infinity;

  constructor(entries: readonly AccessKeyEntry[], { clock, log }: KeyAuthenticatorOptions) {
    this.#clock = clock;
    this.#log = log;
    this.load(entries);
  }

  /**
   * Replaces all entries, and returns whether the rules of any remaining key have changed. The caller must
   * terminate the sessions of revoked keys. `commented` has the digests in the file's comments.
   */
  load(entries: readonly AccessKeyEntry[], commented: readonly Buffer[] = []): boolean {
    this.#commented = new Set(commented.map((digest) => this.#blind(digest)));
    const before = this.#entries;
    this.#entries = new Map(
      entries.map((entry) => [entry.digest ? this.#blind(entry.digest) : ANONYMOUS_KEY, entry]),
    );
    this.#lastWallMs.clear();
    for (const { subject, expiresWallMs } of this.#entries.values()) {
      this.#lastWallMs.set(subject, Math.max(this.#lastWallMs.get(subject) ?? 0, expiresWallMs));
    }
    return before.entries().some(([key, { rules }]) => {
      return JSON.stringify(rules) !== JSON.stringify(this.#entries.get(key)?.rules ?? rules);
    });
  }

  get fingerprint(): string {
    const lines = [...this.#entries.values()].map((entry) => JSON.stringify(entry));
    return createHash("sha256").update(lines.sort().join("\n")).digest("base64");
  }

  get allowsAnonymous(): boolean {
    return this.#find(ANONYMOUS_KEY) !== undefined;
  }

  get nextExpiryWallMs(): number {
    const now = this.#clock.wallMs();
    // An expired key becomes valid again if the clock is stepped back, so a finite value keeps checks going.
    const ends = this.#entries.values().map(({ expiresWallMs: end }) => end > now ? end : Number.MAX_VALUE);
    return Math.min(...ends);
  }

  knows(subject: string): boolean {
    return (this.#lastWallMs.get(subject) ?? 0) > this.#clock.wallMs();
  }

  authenticate(presented: string | undefined, peer?: string): Access {
    const presentedKey = presented === undefined ? ANONYMOUS_KEY : this.#blind(accessKeyDigest(presented));
    // Quotes are ignored here instead of in each client, because they can also be part of a chosen key.
    const unquoted = presented === undefined || this.#entries.has(presentedKey)
      ? undefined
      : withoutQuotes(presented);
    const accessKey = unquoted ?? presented;
    // A short key is probably a guessable password, so reject it even if its digest is in the file.
    const isPlausible = accessKey === undefined || accessKey.length >= ACCESS_KEY_BYTES_MIN;
    const key = unquoted === undefined ? presentedKey : this.#blind(accessKeyDigest(unquoted));
    const entry = this.#find(key);
    if (entry && isPlausible) {
      const { subject, digest } = entry;
      const account = accessKey === undefined ? peer ?? subject : subject;
      return this.#accessOf(key, { subject, account, keyId: digest?.toString("hex", 0, KEY_ID_BYTES) });
    }
    this.#logFailure(peer);
    if (accessKey === undefined) refuse("UNAUTHENTICATED", "Authentication required: provide an access key.");
    refuse("UNAUTHENTICATED", this.#failureMessage(accessKey, key));
  }

  #failureMessage(accessKey: string, key: string): string {
    if (!this.#entries.has(key) && this.#commented.has(key)) {
      return "Authentication failed: the access key is in a comment in the server's access keys. " +
        "Unless it was revoked, give its entry a line of its own.";
    }
    const [generated = accessKey] = GENERATED_KEY.exec(accessKey) ?? [];
    if (generated !== accessKey) {
      return "Authentication failed: there are other characters around the access key. Remove them.";
    }
    return "Authentication failed: the access key is unknown or has expired.";
  }

  /** Returns the entry for a blinded digest, unless it has expired. */
  #find(key: string): AccessKeyEntry | undefined {
    const entry = this.#entries.get(key);
    return entry && entry.expiresWallMs > this.#clock.wallMs() ? entry : undefined;
  }

  #accessOf(key: string, owner: Pick<Access, "subject" | "account" | "keyId">): Access {
    /** A key that was reassigned to another subject counts as revoked. */
    const rules = () => {
      const entry = this.#find(key);
      return entry?.subject === owner.subject ? entry.rules : undefined;
    };
    const hasKey = () => this.knows(owner.subject);
    return {
      ...owner,
      get ended() {
        return rules() ? undefined : KEY_REVOKED;
      },
      get rules() {
        return rules();
      },
      get isReplaced() {
        return !rules() && hasKey();
      },
      allows: (permission, name) => allows(rules() ?? [], permission, name),
      allowsUnderPrefix: (permission, prefix) => allowsUnderPrefix(rules() ?? [], permission, prefix),
    };
  }

  #blind(digest: Uint8Array): string {
    return createHmac("sha256", this.#blindingKey).update(digest).digest("base64");
  }

  /** Logs an authentication failure, rate-limited, with the number of failures since the last log line. */
  #logFailure(peer: string | undefined): void {
    this.#refusedCount++;
    const now = this.#clock.now();
    if (now < this.#loggedMs + FAILURE_LOG_INTERVAL_MS) return;
    this.#log.warn("access.refused", { peer, count: this.#refusedCount });
    this.#loggedMs = now;
    this.#refusedCount = 0;
  }
}

/** Permission bits (chmod(2)) of users who are neither the owner nor in the group. */
const OTHERS_READ_OR_WRITE = 0o006;
const GROUP_WRITES = 0o020;

export interface AccessKeysSource {
  readonly authenticator: KeyAuthenticator;
  /**
   * Reloads the file (see {@link KeyAuthenticator.load}). On failure, throws an {@link AccessKeysFileError}
   * and keeps the old entries.
   */
  reload(): boolean;
}

/** Loads the access keys. Throws an {@link AccessKeysFileError} if they are unreadable or invalid. */
export function openAccessKeys(input: TextInput, options: KeyAuthenticatorOptions): AccessKeysSource {
  const authenticator = new KeyAuthenticator([], options);
  const reload = () => {
    const { entries, commented } = readAccessKeys(input, options.log);
    return authenticator.load(entries, commented);
  };
  reload();
  return { authenticator, reload };
}

function readAccessKeys(
  input: TextInput,
  log: Log,
): { readonly entries: AccessKeyEntry[]; readonly commented: Buffer[] } {
  const path = nameOfInput(input);
  try {
    const mode = typeof input === "string" ? Deno.statSync(input).mode : null;
    // Windows uses access control lists, and reports every writable file as 0666.
    if (
      Deno.build.os !== "windows" && mode !== null && (mode & (OTHERS_READ_OR_WRITE | GROUP_WRITES)) !== 0
    ) {
      log.warn("access_keys.exposed", {
        path,
        mode: (mode & 0o777).toString(8),
        expected: "0640 or stricter",
      });
    }
    const text = readInput(input);
    const entries = parseAccessKeys(text);
    for (const warning of accessKeysWarnings(text)) log.warn("access_keys.narrow_rule", { path, warning });
    const anonymous = entries.some(({ digest }) => digest === null);
    log.info("access_keys.loaded", { path, accessKeys: entries.length - Number(anonymous), anonymous });
    return { entries, commented: text.split(LINE_BREAK).flatMap(commentedDigests) };
  } catch (error) {
    if (!(error instanceof Error)) throw error;
    const source = typeof input === "string" ? `file ${JSON.stringify(path)}` : `in ${path}`;
    const message = `Cannot load the access keys ${source}: ${error.message}`;
    throw new AccessKeysFileError(message, { cause: error });
  }
}

/** One line of an access keys file. */
export interface AccessKeyEntry {
  readonly subject: string;
  /** The SHA-256 of the access key, or null in the entry for anonymous clients. */
  readonly digest: Buffer | null;
  readonly rules: readonly Rule[];
  /** The expiry time in Unix milliseconds, or Infinity. */
  readonly expiresWallMs: number;
}

/**
 * The access keys file is invalid. The message gives the line number but does not quote the line, which might
 * contain a key. The file lists one key per line, with its permissions:
 *
 * ```text
 * # subject   access key           rules and conditions
 * billing     sha256:5e88…         read,acquire:invoice/*  expires:2027-07-01
 * ops         sha256:9f86…         read,acquire,break,admin:*
 * public      anonymous            read:status/*
 * ```
 *
 * `distrilock access-key new` generates a line, and `printf %s "$ACCESS_KEY" | sha256sum` computes a digest.
 * Several lines may share a subject, which allows key rotation without downtime.
 */
export class AccessKeysFileError extends Error {
  override readonly name = "AccessKeysFileError";
}

const LINE_BREAK = /\r\n?|\n/;
/** Fields are separated by whitespace, unless a backslash precedes it. */
const FIELD_OR_COMMENT = /#.*|(?:\\.|\S)+/gs;
/** A rule's pattern: literal text with backslash escapes, and an optional wildcard at the end. */
const PATTERN = /^((?:\\[^\p{L}\p{N}]|\\\p{Default_Ignorable_Code_Point}|[^\s*"\\])*)(\*?)$/u;
export const SUBJECT = /^[A-Za-z0-9][A-Za-z0-9._@-]{0,63}$/;
const DIGEST = /^sha256:([0-9a-fA-F]{64})$/;
/** The start of an entry that somebody has disabled on purpose. */
const DISABLED_ENTRY = /^[\s#]*\S+\s+sha256:/;
const ANONYMOUS = "anonymous";
const EXPIRES = "expires:";
/** Servers can be in different time zones, so a time must name its own. */
const ZONED_TIME = /:.*(?:Z|[+-][\d:]+)$/;

/**
 * Parses an access keys file.
 *
 * ```ts
 * import { equal, throws } from "node:assert/strict";
 *
 * const digest = "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
 * const [entry] = parseAccessKeys(`billing sha256:${digest} read,acquire:invoice/*  # until the move`);
 * equal(entry?.subject, "billing");
 * throws(() => parseAccessKeys("billing hunter2 read:*"), /line 1/);
 * ```
 *
 * @throws {AccessKeysFileError} for the first invalid line.
 */
export function parseAccessKeys(text: string): AccessKeyEntry[] {
  const entries: AccessKeyEntry[] = [];
  const lineByKey = new Map<string, number>();
  for (const [index, line] of text.split(LINE_BREAK).entries()) {
    const fields = fieldsOf(line);
    if (fields.length === 0) continue;
    // A denial in another encoding would match no name, and so protect nothing.
    if (fields.some(isMisdecoded)) throw lineError(index + 1, "it is not UTF-8 text. Save the file as UTF-8");
    const entry = parseLine(fields, index + 1);
    const key = entry.digest?.toString("hex") ?? ANONYMOUS;
    const before = lineByKey.get(key);
    if (before !== undefined) throw lineError(index + 1, `duplicate of the access key on line ${before}`);
    lineByKey.set(key, index + 1);
    entries.push(entry);
  }
  return entries;
}

function fieldsOf(line: string): string[] {
  return line.match(FIELD_OR_COMMENT)?.filter((field) => !field.startsWith("#")) ?? [];
}

/** An entry lands in a comment if it is appended to a file whose final comment has no line break. */
function commentedDigests(line: string): Buffer[] {
  const comment = line.match(FIELD_OR_COMMENT)?.find((field) => field.startsWith("#")) ?? "";
  return comment.split(/\s/).flatMap((word) => DIGEST.exec(word)?.[1] ?? []).map((hex) =>
    Buffer.from(hex, "hex")
  );
}

function parseLine(
  [subject = "", credential = "", ...fields]: readonly string[],
  number: number,
): AccessKeyEntry {
  if (!SUBJECT.test(subject)) {
    throw lineError(number, "field 1 (subject) must be 1 to 64 letters, digits or . _ - @ characters");
  }
  const digest = DIGEST.exec(credential)?.[1];
  if (digest === undefined && credential !== ANONYMOUS) {
    throw lineError(number, `field 2 must be "sha256:" followed by 64 hex digits, or "${ANONYMOUS}"`);
  }
  if (fields.some((field) => DIGEST.test(field))) {
    throw lineError(number, "it has two entries. Insert a line break before the second subject");
  }
  const rules: Rule[] = [];
  let expiresWallMs = Infinity;
  for (const [index, field] of fields.entries()) {
    if (field.startsWith(EXPIRES)) {
      if (expiresWallMs !== Infinity) throw lineError(number, `"${EXPIRES}" may appear only once`);
      expiresWallMs = parseExpiry(field.slice(EXPIRES.length), number);
      continue;
    }
    const parsed = parseRule(field);
    if ("fault" in parsed) throw lineError(number, `invalid rule in field ${index + 3}: ${parsed.fault}`);
    rules.push(...parsed);
  }
  if (rules.length === 0) throw lineError(number, 'at least one rule is required, such as "read,acquire:*"');
  return {
    subject,
    digest: digest === undefined ? null : Buffer.from(digest, "hex"),
    rules,
    expiresWallMs,
  };
}

/** A date without a time means 00:00 UTC. */
function parseExpiry(text: string, number: number): number {
  if (durationMs(text) !== undefined) {
    throw lineError(number, `a duration after "${EXPIRES}" would start again with each load. Write a date`);
  }
  const time = parseDate(ZONED_TIME.test(text) ? text : `${text}T00:00Z`);
  if (time) return time.wallMs;
  throw lineError(
    number,
    `"${EXPIRES}" requires a date such as 2027-07-01 that exists. A time needs its zone, as in 2027-07-01T12:00Z`,
  );
}

/** Replaces the duration in a field such as `expires:90d` with its end. Returns other fields unchanged. */
export function withAbsoluteExpiry(field: string, wallMs: number): string {
  const lifeMs = field.startsWith(EXPIRES) ? durationMs(field.slice(EXPIRES.length)) : undefined;
  // `toJSON` returns null beyond the range of dates, which the parser then refuses.
  return lifeMs === undefined ? field : EXPIRES + new Date(wallMs + lifeMs).toJSON()?.replace(/\.\d+/, "");
}

function lineError(line: number, fault: string): AccessKeysFileError {
  return new AccessKeysFileError(`line ${line}: ${fault}.`);
}

/** Lets secret scanners recognize generated keys. */
const ACCESS_KEY_PREFIX = "dlk_";
const ACCESS_KEY_RANDOM_BYTES = 32;
const GENERATED_KEY = /dlk_[\w-]{43}/;

/** The minimum key length. 22 base64url characters hold 128 bits. */
export const ACCESS_KEY_BYTES_MIN = 22;

/**
 * Generates an access key with 256 random bits.
 *
 * Such a key cannot be brute-forced, so unsalted SHA-256 is enough for storage, and verification takes a
 * microsecond. A slow hash (scrypt, RFC 7914) would only help with human-chosen passwords, and would let any
 * peer consume the daemon's CPU. The minimum length rejects such passwords instead.
 */
export function newAccessKey(): string {
  return ACCESS_KEY_PREFIX + randomBytes(ACCESS_KEY_RANDOM_BYTES).toString("base64url");
}

/** Validates a user-supplied access key. Returns a clause for an error message, or undefined if valid. */
export function accessKeyFault(accessKey: string): string | undefined {
  if (accessKey.length < ACCESS_KEY_BYTES_MIN) {
    return `it is shorter than ${ACCESS_KEY_BYTES_MIN} characters, so it could be guessed`;
  }
  if (isAccessKeyText(accessKey)) return undefined;
  return `it must be at most ${ACCESS_KEY_BYTES_MAX} printable ASCII characters, without spaces`;
}

/** Returns the digest of an access key, the only part of it that is stored. */
export function accessKeyDigest(accessKey: string): Buffer {
  return createHash("sha256").update(accessKey).digest();
}

/** Why a rule is invalid, as a clause for an error message. */
export interface RuleFault {
  readonly fault: string;
}

/**
 * Parses a rule from an access keys file into one {@link Rule} per permission.
 *
 * | rule | meaning |
 * |---|---|
 * | `read,acquire:invoice/*` | may read and acquire all names that begin with `invoice/` |
 * | `acquire:deploy` | may acquire the name `deploy` and no other |
 * | `!acquire:invoice/closed/*` | may not acquire names that begin with `invoice/closed/` |
 * | `!acquire:invoice/closed/` | the same, but a grant needs the `*` |
 * | `acquire:Q3\ report` | a backslash escapes any character but a letter or digit |
 * | `read,acquire,break,admin:*` | may do everything; `admin` requires the pattern `*` |
 *
 * Each permission is evaluated separately, and the longest matching pattern wins. On a tie, an exact name
 * beats a prefix, and deny (`!`) beats allow. If no rule matches, the permission is denied.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * const rule = { permission: "break", allows: false, pattern: "invoice/", whole: false };
 * deepEqual(parseRule("!break:invoice/*"), [rule]);
 * ```
 */
export function parseRule(text: string): readonly Rule[] | RuleFault {
  const [, not = "", permissions = "", shape = ""] = /^(!?)([^:]*):(.*)$/s.exec(text) ?? [];
  if (shape === "") return { fault: 'expected PERMISSIONS:PATTERN, such as "read,acquire:invoice/*"' };
  const [, literal, wildcard] = PATTERN.exec(shape) ?? [];
  // A mistyped grant permits too little, which its client notices. A mistyped denial protects nothing.
  const advice = not !== "" || literal === undefined ? strayCharacterAdvice(text) : undefined;
  if (advice !== undefined) return { fault: advice };
  if (literal === undefined) {
    return { fault: '* is a wildcard only at the end, and a literal space, *, " or \\ needs a backslash' };
  }
  const whole = wildcard === "";
  const pattern = literal.replace(/\\(.)/gs, "$1");
  // Reject patterns that can never match, or a mistyped deny rule would silently protect nothing.
  const fault = lockNameFault(whole ? pattern : `${pattern}x`);
  if (fault !== undefined) {
    return { fault: `the pattern must be a lock name, or a prefix followed by * (${fault})` };
  }
  const rules: Rule[] = [];
  for (const field of permissions.split(",")) {
    const permission = PERMISSIONS.find((known) => known === field);
    if (!permission) {
      return { fault: `unknown permission ${JSON.stringify(field)} (expected ${PERMISSIONS.join(", ")})` };
    }
    if ((permission === "admin" || permission === "monitor") && shape !== "*") {
      return { fault: `${permission} applies to the whole server, so its pattern must be "*"` };
    }
    rules.push({ permission, allows: not === "", pattern, whole });
    if (not !== "" && endsWithSlash(shape)) rules.push({ permission, allows: false, pattern, whole: false });
  }
  return rules;
}

/** Whether a pattern ends with an unescaped slash, which commands such as `ls` read as everything below. */
function endsWithSlash(pattern: string): boolean {
  return pattern.match(/\\.|./gs)?.at(-1) === "/";
}

/**
 * Returns advice for each grant in a line that ends with a slash or has a stray character. The grant is
 * taken literally, because any other reading would widen the permissions in existing files.
 */
export function narrowGrants(line: string): string[] {
  const grants = fieldsOf(line).slice(2).filter((field) =>
    !field.startsWith("!") && !field.startsWith(EXPIRES)
  );
  return grants.flatMap((rule) => {
    const advice = strayCharacterAdvice(rule);
    if (advice !== undefined) return `In a grant, ${advice}.`;
    if (!endsWithSlash(rule)) return [];
    return `The rule "${rule}" covers only the one name that ends with a slash. Write "${rule}*" for everything ` +
      `below, or "${rule.slice(0, -1)}\\/" for that name.`;
  });
}

/** Returns advice for the lines of a valid access keys file that grant less than they seem to. */
export function accessKeysWarnings(text: string): string[] {
  return text.split(LINE_BREAK).flatMap((line, index) =>
    [...narrowGrants(line), ...swallowedEntries(line)].map((advice) => `Line ${index + 1}: ${advice}`)
  );
}

function swallowedEntries(line: string): string[] {
  const isDisabled = fieldsOf(line).length === 0 && DISABLED_ENTRY.test(line);
  if (commentedDigests(line).length <= Number(isDisabled)) return [];
  return [
    "The comment contains an entry, which is ignored. To use it, insert a line break before its subject.",
  ];
}

/**
 * Whether the rules grant a permission for a name. A subtree name (`NAME/*`) is denied if anything inside the
 * subtree is denied.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const texts = ["acquire:invoice/*", "!acquire:invoice/closed/*"];
 * const rules = texts.map(parseRule).flatMap((parsed) => "fault" in parsed ? [] : parsed);
 * equal(allows(rules, "acquire", "invoice/42"), true);
 * equal(allows(rules, "acquire", "invoice/closed/41"), false);
 * equal(allows(rules, "read", "invoice/42"), false);
 * ```
 */
export function allows(rules: readonly Rule[], permission: Permission, name: string): boolean {
  const directory = isSubtreeName(name) ? name.slice(0, -1) : undefined;
  return evaluate(rules, permission, ({ allows, pattern, whole }) => {
    if (!allows && directory !== undefined && pattern.startsWith(directory)) return true;
    return whole ? pattern === name : name.startsWith(pattern);
  });
}

/** Whether the rules could grant the permission for some name that starts with `prefix`. */
export function allowsUnderPrefix(rules: readonly Rule[], permission: Permission, prefix: string): boolean {
  const below = rules.some((rule) =>
    rule.permission === permission && rule.allows && rule.pattern.startsWith(prefix)
  );
  return below || evaluate(rules, permission, ({ pattern, whole }) => !whole && prefix.startsWith(pattern));
}

function evaluate(rules: readonly Rule[], permission: Permission, matches: (rule: Rule) => boolean): boolean {
  let [best, allowed] = [-1, false];
  for (const rule of rules) {
    if (rule.permission !== permission || !matches(rule)) continue;
    const rank = 2 * rule.pattern.length + Number(rule.whole);
    if (rank < best) continue;
    allowed = rule.allows && (rank > best || allowed);
    best = rank;
  }
  return allowed;
}
