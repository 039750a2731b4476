/**
 * The keys and values of the store in etcd. All keys have one prefix; those of a session end with its lease.
 *
 * | key | meaning |
 * |---|---|
 * | `s/SESSION` | a session; the revision of its last put is its *epoch* |
 * | `h/NAME\0M SESSION.REQUEST` | a lock in mode digit M; there is no space before SESSION |
 * | `w/NAME\0M SESSION.REQUEST` | a waiting request |
 * | `c/NAME\0M SESSION.LOCK.EPOCH.N` | a waiting conversion of a lock to mode M |
 * | `c/NAME\04 *SLOTS.SESSION.REQUEST` | a lock or wait of a name with slots |
 * | `n/SESSION.REQUEST` | why a lock ended, when its holder did not release it |
 * | `b/` | the time of a daemon, or nothing; its revisions show a daemon how far its mirror has come |
 * | `v/NAME` | a value block; it has no lease |
 *
 * The revision of the first put of a lock is its fencing token, unless its value has another one. That of a
 * wait is its place in the queue of all daemons.
 *
 * The digits are chosen such that the modes that conflict with a mode are one range. So one comparison proves
 * that no conflicting lock is held, and no daemon can grant a wrong lock, however stale its mirror is.
 *
 * @module
 */
import type { ClientProfile, LossReason } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import type { Acquire, SessionId } from "../../lock/commands.ts";
import { CONFLICTS, MODE_BIT } from "../../lock/mode.ts";
import { modeAt, sortNames } from "../../lock/paths.ts";
import { withoutSlot } from "../../lock/slots.ts";
import { absent, type Comparison } from "./calls.ts";

/** In this order each set of conflicting modes is a range. */
const ORDER: readonly Mode[] = ["NL", "CR", "CW", "PW", "EX", "PR"];

/** The kinds of keys for a lock name: locks, waits, conversions. */
export type Section = "h" | "w" | "c";

/** The parts of a key. */
export type KeyParts =
  | { readonly section: Section; readonly name: string; readonly mode: Mode; readonly id: string }
  | { readonly section: "s" | "n"; readonly id: string }
  | { readonly section: "v"; readonly name: string }
  | { readonly section: "b" };

/** A request as its keys have it. */
export interface NamedRequest extends Pick<Acquire, "names" | "mode" | "paths"> {
  /** Names it in the cluster. */
  readonly key: string;
}

interface Bounds {
  readonly first: string;
  readonly end: string;
}

const BOUNDS: Readonly<Record<Mode, Bounds | undefined>> = Object.fromEntries(
  MODES.map((mode) => [mode, boundsOf(mode)]),
) as Record<Mode, Bounds | undefined>;

/** Builds and parses the keys with one prefix. */
export class Layout {
  readonly #prefix: string;

  constructor(prefix: string) {
    this.#prefix = prefix;
  }

  /** The range of all keys: from `key` to before `end`. */
  get all(): { readonly key: string; readonly end: string } {
    return { key: this.#prefix, end: after(this.#prefix) };
  }

  /** A key without meaning: a watch reports its revisions after all earlier ones. */
  get barrier(): string {
    return `${this.#prefix}b/`;
  }

  session(session: string): string {
    return `${this.#prefix}s/${session}`;
  }

  note(id: string): string {
    return `${this.#prefix}n/${id}`;
  }

  value(name: string): string {
    return `${this.#prefix}v/${name}`;
  }

  /** Returns the key of a lock, a wait or a conversion. */
  request(section: Section, name: string, mode: Mode, id: string): string {
    return `${this.#prefix}${section}/${name}\0${ORDER.indexOf(mode)}${id}`;
  }

  /** The keys of a request, in the order of its names. */
  keysOf(section: "h" | "w", request: NamedRequest): string[] {
    return request.names.map((name) => this.request(section, name, modeAt(request, name), request.key));
  }

  /** Returns the key that tells the number of slots of a request; none without slots. */
  slotsKeys({ names: [name = ""], key }: Pick<NamedRequest, "names" | "key">): string[] {
    return key.startsWith("*") ? [this.request("c", withoutSlot(name), "EX", key)] : [];
  }

  /** Returns all keys of a request that is held or waits. */
  allKeysOf(section: "h" | "w", request: NamedRequest): string[] {
    return [...this.keysOf(section, request), ...this.slotsKeys(request)];
  }

  /** Compares that no request uses a name with another number of slots. */
  sameSlots(name: string, slots: number | undefined): Comparison[] {
    if (slots === undefined) {
      const key = this.request("c", name, "EX", "*");
      return [absent(key, after(key))];
    }
    return (["h", "w", "c"] as const).flatMap((section) => {
      const { key, end } = this.named(section, name);
      const same = this.request(section, name, "EX", slotsMark(slots));
      return [absent(key, same), absent(after(same), end)];
    });
  }

  /** Returns the range of all keys of a section for a name. */
  named(section: Section, name: string): { readonly key: string; readonly end: string } {
    const key = `${this.#prefix}${section}/${name}\0`;
    return { key, end: after(key) };
  }

  /** Returns the range of all keys for conversions of a lock. */
  conversions(name: string, id: string): { readonly key: string; readonly end: string }[] {
    const waits = MODES.filter((mode) => BOUNDS[mode] !== undefined);
    return waits.map((mode) => {
      const key = this.request("c", name, mode, `${id}.`);
      return { key, end: after(key) };
    });
  }

  /** Compares that no key of the section has a mode that conflicts with `mode`, except the keys `own`. */
  free(section: Section, name: string, mode: Mode, own: readonly string[] = []): Comparison[] {
    const bounds = BOUNDS[mode];
    if (!bounds) return [];
    const base = `${this.#prefix}${section}/${name}\0`;
    const end = base + bounds.end;
    let from = base + bounds.first;
    const comparisons: Comparison[] = [];
    for (const key of own.filter((each) => each >= from && each < end).sort()) {
      if (key > from) comparisons.push(absent(from, key));
      from = `${key}\0`;
    }
    return [...comparisons, absent(from, end)];
  }

  /** Parses a key; undefined for a key of another program. */
  parse(key: string): KeyParts | undefined {
    if (!key.startsWith(this.#prefix)) return undefined;
    const section = key.slice(this.#prefix.length, this.#prefix.length + 2);
    const rest = key.slice(this.#prefix.length + 2);
    if (section === "s/") return { section: "s", id: rest };
    if (section === "n/") return { section: "n", id: rest };
    if (section === "v/") return { section: "v", name: rest };
    if (section === "b/") return { section: "b" };
    const at = rest.indexOf("\0");
    const mode = ORDER[Number(rest.charAt(at + 1))];
    if (at < 1 || mode === undefined || !["h/", "w/", "c/"].includes(section)) return undefined;
    return { section: section.charAt(0) as Section, name: rest.slice(0, at), mode, id: rest.slice(at + 2) };
  }
}

/** Returns the first string after all that begin with `prefix`. */
function after(prefix: string): string {
  const last = prefix.length - 1;
  return prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

function boundsOf(mode: Mode): Bounds | undefined {
  const digits = ORDER.flatMap((other, digit) => CONFLICTS[mode] & MODE_BIT[other] ? [digit] : []);
  const first = digits[0];
  if (first === undefined) return undefined;
  return { first: String(first), end: String(first + digits.length) };
}

/** The value of a session. All values are JSON. */
export interface SessionValue {
  /** The present run of its daemon. */
  readonly run: string;
  /** The name of that daemon, for people. */
  readonly daemon: string;
  readonly client?: ClientProfile | undefined;
  /** The `--etcd-lease` of the daemon that opened it: its lease lives for this and the grace. */
  readonly leaseMs: number;
  readonly graceMs: number;
  /** SHA-256 of its secret, in hexadecimal digits; absent without a grace. */
  readonly digest?: string | undefined;
  /** The subject that owns it. */
  readonly subject?: string | undefined;
  /** The account that its waits count for, at every daemon. */
  readonly account?: string | undefined;
  /** When it was opened, in milliseconds since 1970. */
  readonly sinceMs: number;
  /** The last attempt to resume it; absent: none. */
  readonly attempt?: number | undefined;
  /** Whether it has ended: its key stays for its kept locks. */
  readonly hasEnded?: boolean | undefined;
}

/**
 * A point in time by a clock of a host that is never set, for a daemon that takes over a session. Wall clocks
 * are for people only: those of two hosts may differ by minutes.
 */
export interface Stamp {
  /** Identifies the host, and its last start. */
  readonly clock: string;
  readonly atMs: number;
}

/**
 * A point in time, also in milliseconds since 1970: for people, where the clock of that host is not known.
 */
export interface Moment extends Stamp {
  readonly sinceMs: number;
}

/** The time that a daemon reports. */
export interface TimeValue extends Stamp {
  /** Whether other daemons are to report theirs. */
  readonly asks: boolean;
}

/**
 * The value of a lock or a wait: the request, with its names sorted. The key of its first name has it; those
 * of the others are empty. Its moment is when the wait began, or the lock was granted.
 */
export interface RequestValue extends Moment, Omit<Acquire, "session" | "request" | "mode" | "waitMs"> {
  /** After how long the lock ends by itself, counted from its moment; absent: never. */
  readonly lifeMs?: number | undefined;
  /** For how long a lock with a `maxHoldMs` had been held when its daemon wrote this. */
  readonly heldMs?: number | undefined;
  /** How long it waits, counted from its moment. */
  readonly waitMs?: number | undefined;
  /** Its token, if that is not the revision at which its key was created. */
  readonly token?: number | undefined;
  /** Its session has released it, though its names stay taken. */
  readonly isKept?: boolean | undefined;
}

/** The value of a conversion, which has been waiting since its moment. */
export interface ConversionValue extends Moment {
  readonly from: Mode;
  readonly lock: number;
  /** The id of the convert. */
  readonly request: number;
  /** How long it waits, counted from its moment. */
  readonly waitMs?: number | undefined;
}

/** Why a lock ended. */
export interface NoteValue {
  readonly reason: LossReason;
  /** The reason of a break. */
  readonly why?: string;
  readonly name: string;
  readonly token: number;
  /** Identifies the break. */
  readonly by?: string;
  /** Whether its holder had released it: then it is told of no loss. */
  readonly isKept?: boolean;
}

/** The value block of a name. */
export interface BlockValue {
  readonly text: string;
  /** False when its writer died. */
  readonly valid: boolean;
  /** The id of the request that set it and still holds its lock. */
  readonly open?: string;
}

/** Checks one field of a value. */
type Check = (value: unknown) => boolean;

const isText: Check = (value) => typeof value === "string";
const isNumber: Check = (value) => typeof value === "number";
const isFlag: Check = (value) => typeof value === "boolean";
const isMode: Check = (value) => MODES.some((mode) => mode === value);
const areTexts: Check = (value) => Array.isArray(value) && value.every(isText);
const areLabels: Check = (value) => isObject(value) && Object.values(value).every(isText);
const isClient = withFields<ClientProfile>({
  name: maybe(isText),
  host: maybe(isText),
  pid: maybe(isNumber),
});

function maybe(check: Check): Check {
  return (value) => value === undefined || check(value);
}

function isObject(value: unknown): value is Readonly<Record<string, unknown>> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Makes a check for objects with these fields. */
function withFields<T>(checks: Readonly<Record<keyof T, Check>>): (value: unknown) => value is T {
  const fields = Object.entries<Check>(checks);
  return (value): value is T => isObject(value) && fields.every(([field, check]) => check(value[field]));
}

/** Makes a parser for values with these fields; it returns undefined for a missing or invalid value. */
function parserOf<T>(checks: Readonly<Record<keyof T, Check>>): (text: string | undefined) => T | undefined {
  const isValid = withFields<T>(checks);
  return (text) => {
    if (!text) return undefined;
    try {
      const value: unknown = JSON.parse(text);
      return isValid(value) ? value : undefined;
    } catch (error) {
      if (error instanceof SyntaxError) return undefined;
      throw error;
    }
  };
}

const STAMP = { clock: isText, atMs: isNumber };
const MOMENT = { ...STAMP, sinceMs: isNumber };

export const parseSession = parserOf<SessionValue>({
  run: isText,
  daemon: isText,
  client: maybe(isClient),
  leaseMs: isNumber,
  graceMs: isNumber,
  digest: maybe(isText),
  subject: maybe(isText),
  account: maybe(isText),
  sinceMs: isNumber,
  attempt: maybe(isNumber),
  hasEnded: maybe(isFlag),
});
export const parseRequest = parserOf<RequestValue>({
  ...MOMENT,
  names: areTexts,
  paths: maybe(areTexts),
  take: maybe(isNumber),
  slots: maybe(isNumber),
  owner: maybe(isText),
  reason: maybe(isText),
  labels: maybe(areLabels),
  ttlMs: maybe(isNumber),
  maxHoldMs: maybe(isNumber),
  yieldNotice: maybe(isFlag),
  atLeastMs: maybe(isNumber),
  everyMs: maybe(isNumber),
  askedWallMs: maybe(isNumber),
  lifeMs: maybe(isNumber),
  heldMs: maybe(isNumber),
  waitMs: maybe(isNumber),
  token: maybe(isNumber),
  isKept: maybe(isFlag),
});
export const parseConversion = parserOf<ConversionValue>({
  ...MOMENT,
  from: isMode,
  lock: isNumber,
  request: isNumber,
  waitMs: maybe(isNumber),
});
export const parseTime = parserOf<TimeValue>({ ...STAMP, asks: isFlag });
export const parseNote = parserOf<NoteValue>({
  reason: isText,
  why: maybe(isText),
  name: isText,
  token: isNumber,
  by: maybe(isText),
  isKept: maybe(isFlag),
});
export const parseBlock = parserOf<BlockValue>({ text: isText, valid: isFlag, open: maybe(isText) });

/** Returns the value of a request. Undefined fields are not written. */
export function requestValue(
  wanted: Omit<Acquire, "session" | "request" | "mode" | "waitMs">,
  more: Moment & Pick<RequestValue, "lifeMs" | "heldMs" | "waitMs" | "token" | "isKept">,
): RequestValue {
  const { paths, take, slots, owner, reason, labels } = wanted;
  const { ttlMs, maxHoldMs, yieldNotice, atLeastMs, everyMs, askedWallMs } = wanted;
  const terms = { ttlMs, maxHoldMs, yieldNotice, atLeastMs, everyMs, askedWallMs };
  return { names: sortNames(wanted), paths, take, slots, owner, reason, labels, ...terms, ...more };
}

/** Returns the value of a waiting request for its grant, from which its times count. */
export function grantedValue(value: RequestValue, moment: Moment): RequestValue {
  const lifeMs = Math.min(value.ttlMs ?? Infinity, value.maxHoldMs ?? Infinity);
  return { ...value, ...moment, waitMs: undefined, lifeMs: lifeMs === Infinity ? undefined : lifeMs };
}

/** Returns the id of a request, unique among all sessions. */
export function requestId(session: string, request: number, slots?: number): string {
  return `${slots === undefined ? "" : slotsMark(slots)}${session}.${request}`;
}

/** Returns the beginning of the ids of all requests with that number of slots. */
function slotsMark(slots: number): string {
  return `*${slots}.`;
}

/** Splits the id of a request into its session and its number; for a conversion, into those of its lock. */
export function splitId(id: string): { readonly session: SessionId; readonly request: number } {
  const [session = "", request = "0"] = id.replace(/^\*\d+\./, "").split(".");
  return { session: session as SessionId, request: Number(request) };
}
