/**
 * The store's key layout and value formats in etcd. All keys share one prefix. A session's keys are attached
 * to its lease, so etcd deletes them when the lease expires.
 *
 * | key | meaning |
 * |---|---|
 * | `s/SESSION` | a session; the key's mod revision is the session's *epoch* |
 * | `h/NAME\0M SESSION.REQUEST` | a held lock in mode digit M (the space is not part of the key) |
 * | `w/NAME\0M SESSION.REQUEST` | a waiting request |
 * | `c/NAME\0M SESSION.LOCK.EPOCH.N` | a waiting conversion of a lock to mode M |
 * | `c/NAME\04 *SLOTS.SESSION.REQUEST` | a *semaphore key*, one per holder or waiter; lists the slots granted to a waiter |
 * | `n/SESSION.REQUEST` | a *loss note*: why a lock ended without being released |
 * | `b/` | the *barrier*, written to synchronize a mirror; empty, or a daemon's clock reading |
 * | `v/NAME` | a value block; not attached to a lease |
 *
 * A lock key's create revision is the fencing token, unless the key's value overrides it. A wait key's create
 * revision is the waiter's position in the cluster-wide queue.
 *
 * Mode digits are ordered so that the modes conflicting with any given mode form a contiguous key range. A
 * single range comparison therefore proves that no conflicting lock is held, and a daemon cannot grant a
 * conflicting lock however stale its mirror is.
 *
 * @module
 */
import { SLOTS_MAX } from "../../../client/protocol/limits.ts";
import type { ClientProfile, LossReason } from "../../../client/protocol/messages.ts";
import { type Mode, MODES } from "../../../client/protocol/modes.ts";
import type { Acquire, SessionId } from "../../lock/commands.ts";
import { CONFLICTS, MODE_BIT } from "../../lock/mode.ts";
import { modeAt, sortNames } from "../../lock/paths.ts";
import { slotOf, withoutSlot } from "../../lock/slots.ts";
import { absent, type Comparison } from "./calls.ts";

/** In this order, the modes that conflict with any given mode are contiguous. */
const ORDER: readonly Mode[] = ["NL", "CR", "CW", "PW", "EX", "PR"];

/** The key sections of a lock name: held locks, waits and conversions. */
export type Section = "h" | "w" | "c";

export type KeyParts =
  | { readonly section: Section; readonly name: string; readonly mode: Mode; readonly id: string }
  | { readonly section: "s" | "n"; readonly id: string }
  | { readonly section: "v"; readonly name: string }
  | { readonly section: "b" };

/** The fields of a request that determine its keys. */
export interface NamedRequest extends Pick<Acquire, "names" | "mode" | "paths"> {
  /** The cluster-wide request id, from {@link requestId}. */
  readonly key: string;
}

interface Bounds {
  readonly first: string;
  readonly end: string;
}

const BOUNDS: Readonly<Record<Mode, Bounds | undefined>> = Object.fromEntries(
  MODES.map((mode) => [mode, boundsOf(mode)]),
) as Record<Mode, Bounds | undefined>;

/** Builds and parses the keys under one prefix. */
export class Layout {
  readonly #prefix: string;

  constructor(prefix: string) {
    this.#prefix = prefix;
  }

  /** The half-open range [key, end) that covers every key of the store. */
  get all(): { readonly key: string; readonly end: string } {
    return { key: this.#prefix, end: prefixEnd(this.#prefix) };
  }

  /** The barrier key. Once a watch has delivered a write to this key, it has delivered all earlier writes. */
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

  /** The keys of a request, in the order of its names. A semaphore request has only one wait key. */
  keysOf(section: "h" | "w", request: NamedRequest): string[] {
    const isSlotWait = section === "w" && request.key.startsWith("*");
    const names = isSlotWait ? [withoutSlot(request.names[0]!)] : request.names;
    return names.map((name) => this.request(section, name, modeAt(request, name), request.key));
  }

  /** Returns a request's semaphore key, or no keys for an ordinary lock. */
  slotsKeys({ names: [name = ""], key }: Pick<NamedRequest, "names" | "key">): string[] {
    return key.startsWith("*") ? [this.request("c", withoutSlot(name), "EX", key)] : [];
  }

  /** Returns all keys of a held or waiting request, including the semaphore key. */
  allKeysOf(section: "h" | "w", request: NamedRequest): string[] {
    return [...this.keysOf(section, request), ...this.slotsKeys(request)];
  }

  /** Builds the conditions that `name` would not be both a semaphore and an ordinary lock. */
  sameKind(name: string, slots: number | undefined): Comparison[] {
    if (slots === undefined) {
      const key = this.request("c", name, "EX", "*");
      return [absent(key, prefixEnd(key))];
    }
    return (["h", "w", "c"] as const).flatMap((section) => {
      const { key, end } = this.nameRange(section, name);
      const same = this.request(section, name, "EX", "*");
      return [absent(key, same), absent(prefixEnd(same), end)];
    });
  }

  /** Builds the condition that no waiter competes for a slot, given by its internal name. */
  uncontested(slot: string): Comparison {
    const key = (id: string) => this.request("w", withoutSlot(slot), "EX", id);
    return absent(key(slotsPrefix(slotOf(slot) + 1)), prefixEnd(key("*")));
  }

  /** Returns the range of all keys of a section for a name. */
  nameRange(section: Section, name: string): { readonly key: string; readonly end: string } {
    const key = `${this.#prefix}${section}/${name}\0`;
    return { key, end: prefixEnd(key) };
  }

  /** Returns the key ranges that can contain a waiting conversion of lock `id`. */
  conversions(name: string, id: string): { readonly key: string; readonly end: string }[] {
    const waits = MODES.filter((mode) => BOUNDS[mode] !== undefined);
    return waits.map((mode) => {
      const key = this.request("c", name, mode, `${id}.`);
      return { key, end: prefixEnd(key) };
    });
  }

  /** Builds the conditions that no key in the section conflicts with `mode`, ignoring the keys in `own`. */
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

  /** Parses a key. Returns undefined if the key does not belong to this layout. */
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

/** Returns the exclusive end of the range of keys that start with `prefix`. */
function prefixEnd(prefix: string): string {
  const last = prefix.length - 1;
  return prefix.slice(0, last) + String.fromCharCode(prefix.charCodeAt(last) + 1);
}

function boundsOf(mode: Mode): Bounds | undefined {
  const digits = ORDER.flatMap((other, digit) => CONFLICTS[mode] & MODE_BIT[other] ? [digit] : []);
  const first = digits[0];
  if (first === undefined) return undefined;
  return { first: String(first), end: String(first + digits.length) };
}

/** The value of a session key. All values are stored as JSON. */
export interface SessionValue {
  /** The run id of the daemon process that currently serves the session. */
  readonly run: string;
  /** The display name of that daemon. */
  readonly daemon: string;
  readonly client?: ClientProfile | undefined;
  /** The `--etcd-lease` of the daemon that opened the session. The lease's TTL is `leaseMs + graceMs`. */
  readonly leaseMs: number;
  readonly graceMs: number;
  /** Hex SHA-256 of the session secret. Absent if the session has no grace period. */
  readonly digest?: string | undefined;
  /** The authenticated subject that owns the session. */
  readonly subject?: string | undefined;
  /** The account that every daemon charges for the session's waits. */
  readonly account?: string | undefined;
  /** When the session was opened, in Unix milliseconds. */
  readonly sinceMs: number;
  /** The number of the latest resume attempt, if any. */
  readonly attempt?: number | undefined;
  /** Set when the session has ended, but its key must stay until its locks' minimum holds expire. */
  readonly hasEnded?: boolean | undefined;
}

/**
 * A timestamp on a host's monotonic clock, from which a daemon that takes over a session computes ages. Wall
 * clocks can differ by minutes between hosts, so they are used only for display.
 */
export interface MonotonicStamp {
  /** Identifies the clock by the host's boot id. */
  readonly clock: string;
  readonly atMs: number;
}

/**
 * A monotonic timestamp plus Unix milliseconds, which are displayed if the host's clock offset is unknown.
 */
export interface Timestamp extends MonotonicStamp {
  readonly sinceMs: number;
}

/** A clock reading that a daemon publishes in the barrier key. */
export interface ClockReading extends MonotonicStamp {
  /** Whether the other daemons should respond with their own clock readings. */
  readonly asks: boolean;
}

/**
 * The value of a lock or wait key: the request, with its names sorted. Only the first name's key stores it;
 * the other keys are empty. The timestamp is the start of the wait, or the time of the grant.
 */
export interface RequestValue extends Timestamp, Omit<Acquire, "session" | "request" | "mode" | "waitMs"> {
  /** Time from the timestamp until the lock expires. Absent if the lock never expires. */
  readonly lifeMs?: number | undefined;
  /** How long the lock had been held when this value was written. Set only with `maxHoldMs`. */
  readonly heldMs?: number | undefined;
  /** The wait timeout, measured from the timestamp. */
  readonly waitMs?: number | undefined;
  /** The fencing token, if it differs from the key's create revision. */
  readonly token?: number | undefined;
  /** Set when the session has released the lock, but the minimum hold keeps its names locked. */
  readonly isKept?: boolean | undefined;
}

/** The value of a conversion key. The timestamp is the start of the wait. */
export interface ConversionValue extends Timestamp {
  readonly from: Mode;
  readonly lock: number;
  /** The id of the convert request. */
  readonly request: number;
  /** The wait timeout, measured from the timestamp. */
  readonly waitMs?: number | undefined;
}

/** A loss note, which records why a lock ended without being released. */
export interface LossNote {
  readonly reason: LossReason;
  /** The reason given in the break request. */
  readonly why?: string;
  readonly name: string;
  readonly token: number;
  /** The unique id of the break, so that a retry can recognize its own note. */
  readonly by?: string;
  /** Set if the holder had already released the lock, and so must not be notified of a loss. */
  readonly isKept?: boolean;
}

/** The value block of a name. */
export interface BlockValue {
  readonly text: string;
  /** False if the writer died without releasing its lock. */
  readonly valid: boolean;
  /** The writer's request id. The block stays *open* until the writer releases its lock. */
  readonly open?: string;
}

/** Validates one field of a stored value. */
type Check = (value: unknown) => boolean;

const isString: Check = (value) => typeof value === "string";
const isNumber: Check = (value) => typeof value === "number";
const isBoolean: Check = (value) => typeof value === "boolean";
const isMode: Check = (value) => MODES.some((mode) => mode === value);
const isStringArray: Check = (value) => Array.isArray(value) && value.every(isString);
const areLabels: Check = (value) => isObject(value) && Object.values(value).every(isString);
const isClient = withFields<ClientProfile>({
  name: optional(isString),
  host: optional(isString),
  pid: optional(isNumber),
});

function optional(check: Check): Check {
  return (value) => value === undefined || check(value);
}

function isObject(value: unknown): value is Readonly<Record<string, unknown>> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Builds a type guard from per-field checks. */
function withFields<T>(checks: Readonly<Record<keyof T, Check>>): (value: unknown) => value is T {
  const fields = Object.entries<Check>(checks);
  return (value): value is T => isObject(value) && fields.every(([field, check]) => check(value[field]));
}

/** Builds a JSON parser that returns undefined for a missing or invalid value. */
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

const STAMP = { clock: isString, atMs: isNumber };
const MOMENT = { ...STAMP, sinceMs: isNumber };

export const parseSession = parserOf<SessionValue>({
  run: isString,
  daemon: isString,
  client: optional(isClient),
  leaseMs: isNumber,
  graceMs: isNumber,
  digest: optional(isString),
  subject: optional(isString),
  account: optional(isString),
  sinceMs: isNumber,
  attempt: optional(isNumber),
  hasEnded: optional(isBoolean),
});
export const parseRequest = parserOf<RequestValue>({
  ...MOMENT,
  names: isStringArray,
  paths: optional(isStringArray),
  take: optional(isNumber),
  slots: optional(isNumber),
  owner: optional(isString),
  reason: optional(isString),
  labels: optional(areLabels),
  ttlMs: optional(isNumber),
  maxHoldMs: optional(isNumber),
  yieldNotice: optional(isBoolean),
  atLeastMs: optional(isNumber),
  lifeMs: optional(isNumber),
  heldMs: optional(isNumber),
  waitMs: optional(isNumber),
  token: optional(isNumber),
  isKept: optional(isBoolean),
});
export const parseConversion = parserOf<ConversionValue>({
  ...MOMENT,
  from: isMode,
  lock: isNumber,
  request: isNumber,
  waitMs: optional(isNumber),
});
export const parseTime = parserOf<ClockReading>({ ...STAMP, asks: isBoolean });
export const parseNote = parserOf<LossNote>({
  reason: isString,
  why: optional(isString),
  name: isString,
  token: isNumber,
  by: optional(isString),
  isKept: optional(isBoolean),
});
export const parseBlock = parserOf<BlockValue>({
  text: isString,
  valid: isBoolean,
  open: optional(isString),
});

/** Returns the value of a request. Undefined fields are not written. */
export function requestValue(
  request: Omit<Acquire, "session" | "request" | "mode" | "waitMs">,
  extra: Timestamp & Pick<RequestValue, "lifeMs" | "heldMs" | "waitMs" | "token" | "isKept">,
): RequestValue {
  const { paths, take, slots, owner, reason, labels } = request;
  const { ttlMs, maxHoldMs, yieldNotice, atLeastMs } = request;
  const terms = { ttlMs, maxHoldMs, yieldNotice, atLeastMs };
  return { names: sortNames(request), paths, take, slots, owner, reason, labels, ...terms, ...extra };
}

/** Converts a wait's value into that of a lock granted at `moment`, when its TTL and maximum hold start. */
export function grantedValue(value: RequestValue, moment: Timestamp): RequestValue {
  const lifeMs = Math.min(value.ttlMs ?? Infinity, value.maxHoldMs ?? Infinity);
  return { ...value, ...moment, waitMs: undefined, lifeMs: lifeMs === Infinity ? undefined : lifeMs };
}

/** Returns the cluster-wide id of a request. */
export function requestId(session: string, request: number, slots?: number): string {
  return `${slots === undefined ? "" : slotsPrefix(slots)}${session}.${request}`;
}

/** Returns the id prefix shared by all semaphore requests with this slot count. Prefixes sort by count. */
function slotsPrefix(slots: number): string {
  return `*${String(slots).padStart(String(SLOTS_MAX).length, "0")}.`;
}

/** Splits a cluster-wide id into session and request number. A conversion's id yields those of its lock. */
export function splitId(id: string): { readonly session: SessionId; readonly request: number } {
  const [session = "", request = "0"] = id.replace(/^\*\d+\./, "").split(".");
  return { session: session as SessionId, request: Number(request) };
}
