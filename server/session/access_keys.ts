/**
 * The gate of a daemon with a file of access keys. The entries are replaced as a whole while sessions live.
 * An access always checks the current entries, so a right that was removed is gone at once.
 *
 * Source: the lookup by HMAC (RFC 2104) under a random key resists timing attacks.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, createHmac, randomBytes } from "node:crypto";
import { ACCESS_KEY_BYTES_MAX } from "../../client/protocol/limits.ts";
import { lockNameFault } from "../../client/protocol/names.ts";
import { isAccessKeyText } from "../../client/protocol/text.ts";
import type { Clock } from "../runtime/clock.ts";
import type { Log } from "../runtime/log.ts";
import { isBelow } from "../lock/paths.ts";
import { type Access, type Gate, type Right, RIGHTS, type Unauthenticated } from "./access.ts";

/** Stands for the digest of clients without an access key. */
const STRANGER = "";
const BLINDING_KEY_BYTES = 32;
/** Interval in milliseconds in which at most one line of the log reports refused access keys. */
const COMPLAINT_INTERVAL_MS = 1_000;

export interface AccessKeyGateOptions {
  readonly clock: Clock;
  readonly log: Log;
}

/** Authenticates clients by the access keys of one file. */
export class AccessKeyGate implements Gate {
  readonly #clock: Clock;
  readonly #log: Log;
  /**
   * Entries are found by a hash under this random key, so the time of a search reveals nothing about the
   * file.
   */
  readonly #blindingKey = randomBytes(BLINDING_KEY_BYTES);
  #entries: ReadonlyMap<string, AccessKeyEntry> = new Map();
  /** By subject: when the last of its access keys expires. */
  readonly #lastWallMs = new Map<string, number>();
  #refusedCount = 0;
  #complainedMs = -Infinity;

  constructor(entries: readonly AccessKeyEntry[], { clock, log }: AccessKeyGateOptions) {
    this.#clock = clock;
    this.#log = log;
    this.load(entries);
  }

  /**
   * Replaces all entries, and returns whether an access key that stays has other rules. The caller ends the
   * sessions whose access is over.
   */
  load(entries: readonly AccessKeyEntry[]): boolean {
    const before = this.#entries;
    this.#entries = new Map(
      entries.map((entry) => [entry.digest ? this.#blind(entry.digest) : STRANGER, entry]),
    );
    this.#lastWallMs.clear();
    for (const { subject, expiresWallMs } of this.#entries.values()) {
      this.#lastWallMs.set(subject, Math.max(this.#lastWallMs.get(subject) ?? 0, expiresWallMs));
    }
    return before.entries().some(([key, { rules }]) => {
      return JSON.stringify(rules) !== JSON.stringify(this.#entries.get(key)?.rules ?? rules);
    });
  }

  get admitsStrangers(): boolean {
    return this.#find(STRANGER) !== undefined;
  }

  get nextEndWallMs(): number {
    const now = this.#clock.wallMs();
    // One that has expired does so again some day, if the clock is set back.
    const ends = this.#entries.values().map(({ expiresWallMs: end }) => end > now ? end : Number.MAX_VALUE);
    return Math.min(...ends);
  }

  identify(accessKey: string | undefined, peer?: string): Access | Unauthenticated {
    // A short access key may have been chosen by a person: it is refused even if the file has its digest.
    const isPlausible = accessKey === undefined || accessKey.length >= ACCESS_KEY_BYTES_MIN;
    const key = accessKey === undefined ? STRANGER : this.#blind(accessKeyDigest(accessKey));
    const entry = this.#find(key);
    if (entry && isPlausible) {
      const { subject } = entry;
      return this.#accessOf(key, { subject, account: accessKey === undefined ? peer ?? subject : subject });
    }
    this.#complain(peer);
    const fault = accessKey === undefined ? "want an access key" : "no such access key, or it has expired";
    return { code: "UNAUTHENTICATED", message: `Cannot tell who asks: ${fault}` };
  }

  /** Returns the valid entry under that key. */
  #find(key: string): AccessKeyEntry | undefined {
    const entry = this.#entries.get(key);
    return entry && entry.expiresWallMs > this.#clock.wallMs() ? entry : undefined;
  }

  #accessOf(key: string, owner: Pick<Access, "subject" | "account">): Access {
    /** An access key that now has another subject does not count. */
    const rules = () => {
      const entry = this.#find(key);
      return entry?.subject === owner.subject ? entry.rules : undefined;
    };
    const isValid = (subject: string) => (this.#lastWallMs.get(subject) ?? 0) > this.#clock.wallMs();
    return {
      ...owner,
      keyId: `${owner.subject} ${key}`,
      get ended() {
        return rules() ? undefined : "its access key was withdrawn or has expired";
      },
      get isReplaced() {
        return !rules() && isValid(owner.subject);
      },
      allows: (right, name) => allows(rules() ?? [], right, name),
      allowsBelow: (right, prefix) => allowsBelow(rules() ?? [], right, prefix),
    };
  }

  #blind(digest: Uint8Array): string {
    return createHmac("sha256", this.#blindingKey).update(digest).digest("base64");
  }

  /** Logs that a client was refused, with the number of refusals since the last line. */
  #complain(peer: string | undefined): void {
    this.#refusedCount++;
    const now = this.#clock.now();
    if (now < this.#complainedMs + COMPLAINT_INTERVAL_MS) return;
    this.#log.warn("access.refused", { peer, count: this.#refusedCount });
    this.#complainedMs = now;
    this.#refusedCount = 0;
  }
}

/** Permission bits (chmod(2)) of users who are neither the owner nor in the group. */
const OTHERS_READ_OR_WRITE = 0o006;
const GROUP_WRITES = 0o020;

export interface AccessKeysSource {
  readonly gate: AccessKeyGate;
  /**
   * Reloads the file, see {@link AccessKeyGate.load}. Throws an {@link AccessKeysFileError}, and then keeps
   * the old entries.
   */
  reload(): boolean;
}

/**
 * Opens the file of access keys of a daemon. It is reloaded on demand. Throws an {@link AccessKeysFileError}
 * that says what is wrong with it.
 */
export function openAccessKeyGate(path: string, options: AccessKeyGateOptions): AccessKeysSource {
  const gate = new AccessKeyGate(readAccessKeysFile(path, options.log), options);
  return { gate, reload: () => gate.load(readAccessKeysFile(path, options.log)) };
}

function readAccessKeysFile(path: string, log: Log): AccessKeyEntry[] {
  try {
    const { mode } = Deno.statSync(path);
    if (mode !== null && (mode & (OTHERS_READ_OR_WRITE | GROUP_WRITES)) !== 0) {
      log.warn("access_keys.exposed", { path, mode: (mode & 0o777).toString(8), want: "0640 or less" });
    }
    const entries = parseAccessKeys(Deno.readTextFileSync(path));
    const strangers = entries.some(({ digest }) => digest === null);
    log.info("access_keys.loaded", { path, accessKeys: entries.length - Number(strangers), strangers });
    return entries;
  } catch (error) {
    if (!(error instanceof Error)) throw error;
    const message = `Cannot use the file of access keys ${JSON.stringify(path)}: ${error.message}`;
    throw new AccessKeysFileError(message, { cause: error });
  }
}

/** One line of a file of access keys. */
export interface AccessKeyEntry {
  readonly subject: string;
  /** SHA-256 of the access key, or null: the entry for clients without an access key. */
  readonly digest: Buffer | null;
  readonly rules: readonly Rule[];
  /** When the access key expires, in milliseconds since 1970; Infinity: never. */
  readonly expiresWallMs: number;
}

/**
 * A file of access keys is invalid. The message names the line, never its content, which might be an access
 * key. The file has one access key per line, with its rights:
 *
 * ```text
 * # subject   access key           rules and conditions
 * billing     sha256:5e88…         read,acquire:invoice/*  expires:2027-07-01
 * ops         sha256:9f86…         read,acquire,break,admin:*
 * strangers   anonymous            read:status/*
 * ```
 *
 * `distrilock access-key new` makes such a line, and `printf %s "$ACCESS_KEY" | sha256sum` its digest.
 * Several lines may have the same subject: so an access key can be replaced without an interruption.
 */
export class AccessKeysFileError extends Error {
  override readonly name = "AccessKeysFileError";
}

const SUBJECT = /^[A-Za-z0-9][A-Za-z0-9._@-]{0,63}$/;
const DIGEST = /^sha256:([0-9a-fA-F]{64})$/;
const ANONYMOUS = "anonymous";
const EXPIRES = "expires:";
const DATE = /^\d{4}-\d\d-\d\d(T\d\d:\d\d(:\d\d)?Z)?$/;

/**
 * Parses a file of access keys.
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
  const seen = new Map<string, number>();
  for (const [index, line] of text.split(/\r?\n/).entries()) {
    const words = line.replace(/(^|\s)#.*$/, "").trim().split(/\s+/);
    if (words[0] === "") continue;
    const entry = parseLine(words, index + 1);
    const key = entry.digest?.toString("hex") ?? ANONYMOUS;
    const before = seen.get(key);
    if (before !== undefined) throw wrong(index + 1, `it has the access key of line ${before}`);
    seen.set(key, index + 1);
    entries.push(entry);
  }
  return entries;
}

function parseLine([subject = "", proof = "", ...words]: readonly string[], number: number): AccessKeyEntry {
  if (!SUBJECT.test(subject)) {
    throw wrong(number, "its first word, the subject, is not 1 to 64 letters, digits and . _ - @");
  }
  const digest = DIGEST.exec(proof)?.[1];
  if (digest === undefined && proof !== ANONYMOUS) {
    throw wrong(number, `its second word is neither sha256: with 64 hexadecimal digits nor ${ANONYMOUS}`);
  }
  const rules: Rule[] = [];
  let expiresWallMs = Infinity;
  for (const [index, word] of words.entries()) {
    if (word.startsWith(EXPIRES)) {
      if (expiresWallMs !== Infinity) throw wrong(number, `it has two words that begin with ${EXPIRES}`);
      expiresWallMs = parseDate(word.slice(EXPIRES.length), number);
      continue;
    }
    const parsed = parseRule(word);
    if ("fault" in parsed) throw wrong(number, `its word ${index + 3} is no rule, ${parsed.fault}`);
    rules.push(...parsed);
  }
  if (rules.length === 0) throw wrong(number, "it has no rule, so its access key could do nothing");
  return {
    subject,
    digest: digest === undefined ? null : Buffer.from(digest, "hex"),
    rules,
    expiresWallMs,
  };
}

/** A date without a time means its beginning, in UTC. */
function parseDate(text: string, number: number): number {
  const wallMs = DATE.test(text) ? Date.parse(text) : NaN;
  if (!Number.isNaN(wallMs)) return wallMs;
  throw wrong(number, `what follows ${EXPIRES} is not like 2027-07-01 or 2027-07-01T12:00Z`);
}

function wrong(line: number, fault: string): AccessKeysFileError {
  return new AccessKeysFileError(`line ${line}: ${fault}`);
}

/** Access keys of this project begin with this prefix, by which tools find secrets in source code. */
const ACCESS_KEY_PREFIX = "dlk_";
const ACCESS_KEY_RANDOM_BYTES = 32;

/** Shortest accepted access key, in characters: 128 bits take 22 in base64url. */
export const ACCESS_KEY_BYTES_MIN = 22;

/**
 * Makes an access key with 256 random bits.
 *
 * Such a key cannot be guessed, however fast the hash is. So one round of SHA-256 without a salt is enough
 * for storage, and a hello costs a microsecond. A slow hash (scrypt, RFC 7914) would help only with words
 * that people choose, and would let every client spend the daemon's time. Access keys that people choose are
 * therefore refused by their length.
 */
export function newAccessKey(): string {
  return ACCESS_KEY_PREFIX + randomBytes(ACCESS_KEY_RANDOM_BYTES).toString("base64url");
}

/**
 * Returns what is wrong with an access key that was made elsewhere, as the second half of a sentence;
 * undefined when it is valid.
 */
export function accessKeyFault(accessKey: string): string | undefined {
  if (accessKey.length < ACCESS_KEY_BYTES_MIN) {
    return `it is shorter than ${ACCESS_KEY_BYTES_MIN} characters, so it could be guessed`;
  }
  if (isAccessKeyText(accessKey)) return undefined;
  return `it is not at most ${ACCESS_KEY_BYTES_MAX} printable ASCII characters without a space`;
}

/** Returns the digest of an access key, the only part of it that is stored. */
export function accessKeyDigest(accessKey: string): Buffer {
  return createHash("sha256").update(accessKey).digest();
}

export interface Rule {
  readonly right: Right;
  readonly allows: boolean;
  /** A lock name, or its beginning. */
  readonly pattern: string;
  /** Whether the pattern is a whole name. */
  readonly whole: boolean;
}

/** Why a rule is invalid, as the second half of a sentence. */
export interface RuleFault {
  readonly fault: string;
}

/**
 * Parses a rule of a file of access keys, and returns one for each right that it names.
 *
 * | rule | meaning |
 * |---|---|
 * | `read,acquire:invoice/*` | may read and acquire all names that begin with `invoice/` |
 * | `acquire:deploy` | may acquire the name `deploy` and no other |
 * | `!acquire:invoice/closed/*` | may not acquire names that begin with `invoice/closed/` |
 * | `read,acquire,break,admin:*` | may do everything; `admin` goes with `*` alone |
 *
 * Each right is checked separately: of the rules that name it and match the lock name, the one with the
 * longest pattern wins. With equal lengths a whole name precedes a prefix, and `!` precedes its opposite.
 * Without a matching rule the right is denied.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(parseRule("!break:invoice/*"), [{ right: "break", allows: false, pattern: "invoice/", whole:
 * false }]);
 * ```
 */
export function parseRule(text: string): readonly Rule[] | RuleFault {
  const [, not = "", rights = "", shape = ""] = /^(!?)([^:]*):(.*)$/.exec(text) ?? [];
  if (shape === "") return { fault: "it is not like read,acquire:invoice/*" };
  const whole = !shape.endsWith("*");
  const pattern = whole ? shape : shape.slice(0, -1);
  // A prefix that no name can have would make a rule without effect, such as a denial on which people rely.
  const fault = lockNameFault(whole ? pattern : `${pattern}x`);
  if (fault !== undefined) {
    return { fault: `its pattern is no lock name, and no beginning of one with a *: ${fault}` };
  }
  const rules: Rule[] = [];
  for (const word of rights.split(",")) {
    const right = RIGHTS.find((known) => known === word);
    if (!right) return { fault: `${JSON.stringify(word)} is none of the rights ${RIGHTS.join(", ")}` };
    if (right === "admin" && shape !== "*") {
      return { fault: "admin is about the whole daemon, so its pattern is *" };
    }
    rules.push({ right, allows: not === "", pattern, whole });
  }
  return rules;
}

/**
 * Whether the rules allow a right for a name. `NAME/*` is everything below `NAME`: one refusal
 * there refuses it.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const rules = ["acquire:invoice/*", "!acquire:invoice/closed/*"].flatMap((text) => parseRule(text) as
 * Rule[]); equal(allows(rules, "acquire", "invoice/42"), true); equal(allows(rules, "acquire",
 * "invoice/closed/41"), false); equal(allows(rules, "read", "invoice/42"), false);
 * ```
 */
export function allows(rules: readonly Rule[], right: Right, name: string): boolean {
  const directory = isBelow(name) ? name.slice(0, -1) : undefined;
  return verdict(rules, right, ({ allows, pattern, whole }) => {
    if (!allows && directory !== undefined && pattern.startsWith(directory)) return true;
    return whole ? pattern === name : name.startsWith(pattern);
  });
}

/** Whether the rules may allow a right for some name that begins with `prefix`. */
export function allowsBelow(rules: readonly Rule[], right: Right, prefix: string): boolean {
  const below = rules.some((rule) => rule.right === right && rule.allows && rule.pattern.startsWith(prefix));
  return below || verdict(rules, right, ({ pattern, whole }) => !whole && prefix.startsWith(pattern));
}

function verdict(rules: readonly Rule[], right: Right, fits: (rule: Rule) => boolean): boolean {
  let [best, allowed] = [-1, false];
  for (const rule of rules) {
    if (rule.right !== right || !fits(rule)) continue;
    const rank = 2 * rule.pattern.length + Number(rule.whole);
    if (rank < best) continue;
    allowed = rule.allows && (rank > best || allowed);
    best = rank;
  }
  return allowed;
}
