/**
 * Encodes, decodes and validates native protocol messages (`docs/internals/protocol.md`), driven by the
 * schemas in `operations.ts`. Each field type has a validator: in `VALIDATORS` for requests, and in `SHAPES`
 * for responses and pushes.
 *
 * Invalid input from a peer never throws. An invalid request decodes to a fault that the server sends back,
 * and an invalid response decodes to undefined.
 *
 * @module
 */
import { type ErrorCode, isErrorCode } from "./codes.ts";
import { RANKING_ORDERS } from "./history.ts";
import {
  ACCESS_KEY_BYTES_MAX,
  ENCLOSING_MAX,
  JOB_ATTEMPTS_MAX,
  KEY_LENGTH_MAX,
  LABELS_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  LIST_NAMES_MAX,
  NAMES_PER_REQUEST_MAX,
  PRIORITY_MAX,
  REQUEST_ID_MAX,
  SESSION_WORD_BYTES_MAX,
  SLOTS_MAX,
  VALUE_BYTES_MAX,
  WAIT_MS_MAX,
  WORD_BYTES_MAX,
} from "./limits.ts";
import type {
  Checked,
  CheckedRequest,
  ClientProfile,
  CycleParty,
  EnclosingLock,
  ErrorResponse,
  Labels,
  Operation,
  Party,
  Push,
  Records,
  ResponseByOperation,
  Resume,
  ServerMessage,
  ServerResponse,
  Values,
} from "./messages.ts";
import { MODES, parseMode } from "./modes.ts";
import { lockNameFault, lockPrefixFault, namePatternFault } from "./names.ts";
import { type FieldSchema, OPERATIONS, type OperationSchema, PUSHES, RECORDS } from "./operations.ts";
import { isAccessKeyText, textFault } from "./text.ts";
import { isSupportedVersion } from "./version.ts";

/**
 * Decodes a request frame and applies defaults ([P-5], [P-8], [P-9]). Returns a fault if the request is
 * invalid.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(decodeRequest('{"id":3,"op":"release","lock":2}'), { id: 3, op: "release", lock: 2 });
 * deepEqual(decodeRequest('{"id":3,"op":"dance"}'), {
 *   fault: true,
 *   id: 3,
 *   code: "UNSUPPORTED",
 *   message: 'Unknown operation "dance".',
 * });
 * ```
 */
export function decodeRequest(text: string): CheckedRequest | RequestFault {
  const fields = parseObject(text);
  if (fields === undefined) return badRequest(null, "Invalid frame: expected a JSON object.");
  return checkRequest(fields);
}

/** Parses a JSON object. Returns undefined for invalid JSON and for other JSON values. */
export function parseObject(text: string): Fields | undefined {
  let value: unknown;
  try {
    value = JSON.parse(text);
  } catch (error) {
    if (error instanceof SyntaxError) return undefined;
    throw error;
  }
  return isFields(value) ? value : undefined;
}

/**
 * Validates a request and applies defaults. Normalizes `fields` in place, so do not pass a shared
 * object. Undefined fields count as absent.
 *
 * The client runs the same validation as the server, so it never sends a malformed request.
 *
 * ```ts
 * import { equal, ok } from "node:assert/strict";
 *
 * const request = checkRequest({ id: 2, op: "acquire", name: "a", mode: "shared" });
 * equal("mode" in request && request.mode, "PR");
 * ok("fault" in checkRequest({ id: 2, op: "acquire", name: "" }));
 * ```
 */
export function checkRequest(fields: Fields): CheckedRequest | RequestFault {
  const { id, op } = fields;
  if (!isWithin(id, 1, REQUEST_ID_MAX)) {
    const message = `Invalid field "id": ${formatValue(id)} is not an integer from 1 to ${REQUEST_ID_MAX}.`;
    return badRequest(null, message);
  }
  if (typeof op !== "string") {
    return badRequest(id, `Invalid field "op": ${formatValue(op)} is not a string.`);
  }
  const reader = READERS.get(op);
  if (reader === undefined) {
    return { fault: true, id, code: "UNSUPPORTED", message: `Unknown operation ${formatValue(op)}.` };
  }
  try {
    return readRequest(reader, fields as Draft) as CheckedRequest;
  } catch (error) {
    if (error instanceof UnknownFieldFault) return { ...badRequest(id, error.message), isUnknownField: true };
    if (error instanceof FieldFault) return badRequest(id, error.message);
    throw error;
  }
}

/** A validation failure. Use `"fault" in result` to distinguish it from a {@link CheckedRequest}. */
export interface RequestFault {
  readonly fault: true;
  /** The request id, or null if it could not be parsed. */
  readonly id: number | null;
  readonly code: ErrorCode;
  /** Human-readable message that names the invalid field. */
  readonly message: string;
  /** Set for an unknown field, which may come from another version. */
  readonly isUnknownField?: true;
}

function badRequest(id: number | null, message: string): RequestFault {
  return { fault: true, id, code: "BAD_REQUEST", message };
}

/** A JSON object that has not been validated. */
export type Fields = { readonly [name: string]: unknown };

/** The compiled schema of a request or of a nested object. */
interface Reader {
  readonly op: string;
  readonly checks: ReadonlyMap<string, Validator>;
  readonly required: readonly string[];
  readonly defaults: Fields;
}

function readerOf(op: string, fields: FieldSchema, defaults: Fields = {}): Reader {
  const checks = new Map<string, Validator>();
  for (const [name, typeName] of Object.entries(fields)) {
    checks.set(name, VALIDATORS[typeName.replace("?", "") as keyof typeof VALIDATORS]);
  }
  const required = Object.keys(fields).filter((name) => !fields[name]?.endsWith("?") && !(name in defaults));
  return { op, checks, required, defaults };
}

/** An object that is being validated and normalized in place. */
type Draft = Record<string, unknown>;

/** Validates a request, including constraints that span several fields. */
function readRequest(reader: Reader, fields: Draft): object {
  switch (reader.op) {
    case "acquire":
      return readAcquire(reader, fields);
    case "lease": {
      const request = readAcquire(reader, fields);
      const { key, keyGenerated, idempotencyKey, attempt, attemptId, onlyNew } = fields;
      if (attemptId !== undefined && attempt === undefined) {
        throw new FieldFault("attemptId", 'requires "attempt"');
      }
      return Object.assign(request, { key, keyGenerated, idempotencyKey, attempt, attemptId, onlyNew });
    }
    case "renew":
    case "renewLease":
      checkMinimumHold(readFields(reader, fields));
      return fields;
    case "hello": {
      const { id, op, version, resume } = fields;
      // Another protocol version may have different fields. Skip them, since the hello is rejected anyway
      // [P-10].
      if (isVersion(version) && !isSupportedVersion(version)) return { id, op, version };
      const fixed = ["client", "grace", "defaultGrace", "jobsOnly"].find((field) =>
        fields[field] !== undefined
      );
      if (resume !== undefined && fixed) {
        throw new FieldFault(fixed, "cannot be changed when resuming a session");
      }
      return readFields(reader, fields);
    }
    case "jobPeriod":
    case "registerJob":
    case "startJob":
      if ((fields.schedule === undefined) === (fields.every === undefined)) {
        throw new FieldFault("schedule", 'expected either "schedule" or "every"');
      }
      return readFields(reader, fields);
    default:
      readFields(reader, fields);
      for (const name in reader.defaults) fields[name] ??= reader.defaults[name];
      return fields;
  }
}

/** Validates each field. For a nested object, `path` is the prefix of field names in error messages. */
function readFields({ op, checks, required }: Reader, fields: Draft, path = ""): Draft {
  for (const name in fields) {
    if ((name === "id" || name === "op") && path === "") continue;
    const check = checks.get(name);
    if (check === undefined) throw unknownField(op, path + formatUnquoted(name));
    const value = fields[name];
    if (value === undefined) continue;
    const read = check(value, path + name, op);
    if (read !== value) fields[name] = read;
  }
  for (const name of required) if (fields[name] === undefined) checks.get(name)?.(undefined, path + name, op);
  return fields;
}

/**
 * Validates an acquire. The result always has every property, which keeps V8's property access monomorphic.
 */
function readAcquire(reader: Reader, fields: Draft): Required<Omit<Checked<"acquire">, "name">> {
  if (fields.name !== undefined && fields.names !== undefined) {
    throw new FieldFault("names", 'cannot be combined with "name"');
  }
  const read = readFields(reader, fields) as unknown as Checked<"acquire">;
  const { id, op, name, tree, any, slots, take, wait, owner, reason, labels } = read;
  const { ttl, maxHold, atLeast, priority, supersede, kind } = read;
  const { names = [name ?? readName(name, "name")], mode = OPERATIONS.acquire.defaults.mode } = read;
  checkMinimumHold(read);
  const isPlain = names.length === 1 && mode === "EX" && !tree;
  if (slots !== undefined && !isPlain) {
    const advice = names.length > 1 ? ". To combine two limits, nest one request in the other" : "";
    throw new FieldFault("slots", `requires a single name in mode EX, without "tree"${advice}`);
  }
  if (take !== undefined) checkCount("take", take, slots ?? 0, "slots");
  if (any !== undefined) checkCount("any", any, tree || slots !== undefined ? 0 : names.length, "names");
  return {
    id,
    op,
    names,
    mode,
    tree,
    any,
    slots,
    take,
    wait,
    owner,
    reason,
    labels,
    ttl,
    maxHold,
    yield: read.yield,
    enclosing: read.enclosing,
    traceparent: read.traceparent,
    atLeast,
    priority,
    supersede,
    kind,
  };
}

function checkMinimumHold(
  { atLeast = 0, ttl = Infinity, maxHold = Infinity }: Pick<
    Checked<"acquire">,
    "atLeast" | "ttl" | "maxHold"
  >,
): void {
  if (atLeast > Math.min(ttl, maxHold)) throw new FieldFault("atLeast", 'must not exceed "ttl" or "maxHold"');
}

/** Validates `take` or `any` against the number of slots or names available. */
function checkCount(field: string, count: number, available: number, noun: string): void {
  if (available === 0) throw new FieldFault(field, `requires a lock with ${noun} to choose from`);
  if (count > available) throw new FieldFault(field, `${count} exceeds the number of ${noun} (${available})`);
  if (count > NAMES_PER_REQUEST_MAX) {
    throw new FieldFault(field, `${count} exceeds the maximum of ${NAMES_PER_REQUEST_MAX}`);
  }
}

/**
 * An invalid field. Thrown rather than returned, so the success path has no intermediate results to check.
 */
class FieldFault extends Error {
  constructor(field: string, state: string) {
    super(`Invalid field "${field}": ${state}.`);
  }
}

class UnknownFieldFault extends FieldFault {}

const WAIT_ADVICE = 'A request waits in a queue. Limit that with "wait"';
const LIMIT_ADVICE = 'Use "maxHold" to limit how long the lock is held, or "wait" to limit the wait for it';
/** What replaces the options of Redis locks. */
const ADVICE_BY_FIELD: ReadonlyMap<string, string> = new Map([
  ...["retryCount", "retryDelay", "retryJitter", "acquireTimeout"].map((name) =>
    [name, WAIT_ADVICE] as const
  ),
  ...["timeout", "duration", "lockTimeout", "leaseTime"].map((name) => [name, LIMIT_ADVICE] as const),
]);

function unknownField(op: string, name: string): FieldFault {
  const advice = op === "acquire" || op === "lease" ? ADVICE_BY_FIELD.get(name) : undefined;
  return advice
    ? new FieldFault(name, `no such field. ${advice}`)
    : new UnknownFieldFault(name, "no such field");
}

/** Returns the normalized value, or throws a {@link FieldFault}. Undefined is always invalid. */
type Validator<T = unknown> = (value: unknown, field: string, op: string) => T;

/** Validators for the request field types in {@link OPERATIONS}. */
const VALIDATORS = {
  id: integer(1, REQUEST_ID_MAX),
  version(value, field) {
    if (isVersion(value)) return value;
    throw new FieldFault(field, `${formatValue(value)} is not a version number`);
  },
  accessKey(value, field) {
    if (typeof value === "string" && isAccessKeyText(value)) return value;
    // Never include the key in the message, because messages end up in logs.
    const expected = `1 to ${ACCESS_KEY_BYTES_MAX} printable ASCII characters without spaces`;
    throw new FieldFault(field, `expected ${expected}`);
  },
  profile: (value, field) => readObject<ClientProfile>(PROFILE, value, field),
  pid: integer(1, Number.MAX_SAFE_INTEGER),
  grace: integer(0, LIFE_MS_MAX, " (milliseconds)"),
  resume: (value, field) => readObject<Resume>(RESUME, value, field),
  enclosing(value, field) {
    if (!Array.isArray(value) || value.length > ENCLOSING_MAX) {
      throw new FieldFault(field, `expected an array of at most ${ENCLOSING_MAX} locks`);
    }
    return value.map((outer) => readObject<EnclosingLock>(ENCLOSING, outer, field));
  },
  session: text(SESSION_WORD_BYTES_MAX),
  secret(value, field) {
    if (typeof value === "string" && value.length <= SESSION_WORD_BYTES_MAX) return value;
    // Never include the secret in the message, because messages end up in logs.
    throw new FieldFault(field, `expected a string of at most ${SESSION_WORD_BYTES_MAX} bytes`);
  },
  key(value, field) {
    if (isKeyText(value)) return value;
    // Never include the key in the message, because messages end up in logs.
    throw new FieldFault(field, `expected ${KEY_FORMAT}`);
  },
  name: readName,
  names(value, field) {
    if (!Array.isArray(value)) throw new FieldFault(field, `${formatValue(value)} is not an array`);
    const names = [...new Set(value)];
    if (names.length < 1 || names.length > NAMES_PER_REQUEST_MAX) {
      throw new FieldFault(field, `expected 1 to ${NAMES_PER_REQUEST_MAX} names, got ${names.length}`);
    }
    return names.map((one) => readName(one, field));
  },
  prefix(value, field) {
    const fault = typeof value === "string" ? lockPrefixFault(value) : "it is not a string";
    if (fault === undefined) return value as string;
    throw new FieldFault(field, `${formatValue(value)} is not a valid name prefix: ${fault}`);
  },
  pattern(value, field) {
    const fault = typeof value === "string" ? namePatternFault(value) : "it is not a string";
    if (fault === undefined) return value as string;
    throw new FieldFault(field, `${formatValue(value)} is not a valid name pattern: ${fault}`);
  },
  limit: integer(1, LIST_NAMES_MAX),
  slots: integer(1, SLOTS_MAX),
  slot: integer(0, SLOTS_MAX - 1),
  slotLimit: integer(0, SLOTS_MAX),
  mode(value, field) {
    const mode = typeof value === "string" ? parseMode(value) : undefined;
    if (mode !== undefined) return mode;
    throw new FieldFault(
      field,
      `expected ${MODES.join(", ")}, shared, update or exclusive, got ${formatValue(value)}`,
    );
  },
  wait: integer(0, WAIT_MS_MAX, " (milliseconds)"),
  life: (value, field) => Math.max(readPositiveMs(value, field), LIFE_MS_MIN),
  minimumHold: integer(0, LIFE_MS_MAX, " (milliseconds)"),
  period: integer(LIFE_MS_MIN, LIFE_MS_MAX, " (milliseconds)"),
  priority: integer(-PRIORITY_MAX, PRIORITY_MAX),
  rankingOrder(value, field) {
    const order = RANKING_ORDERS.find((each) => each === value);
    if (order) return order;
    throw new FieldFault(field, `expected one of ${RANKING_ORDERS.join(", ")}, got ${formatValue(value)}`);
  },
  declaredKind(value, field) {
    if (value === "job" || value === "leader") return value;
    throw new FieldFault(field, `expected job or leader, got ${formatValue(value)}`);
  },
  owner(value, field) {
    if (value === "") throw new FieldFault(field, "must not be empty");
    return readWord(value, field);
  },
  text: text(),
  reason(value, field, op) {
    if (value === undefined || value === "") throw new FieldFault(field, `a ${op} requires a reason`);
    return text()(value, field);
  },
  labels(value, field) {
    if (!isFields(value)) throw new FieldFault(field, `${formatValue(value)} is not an object`);
    const entries = Object.entries(value);
    if (entries.length > LABELS_MAX) {
      throw new FieldFault(field, `expected at most ${LABELS_MAX} labels, got ${entries.length}`);
    }
    for (const [name, label] of entries) {
      readWord(name, field);
      readWord(label, `${field}.${formatUnquoted(name)}`);
    }
    return value as Labels;
  },
  flag(value, field) {
    if (typeof value === "boolean") return value;
    throw new FieldFault(field, `${formatValue(value)} is not a boolean`);
  },
  value: readValue,
  base64(value, field) {
    if (typeof value === "string" && /^[A-Za-z0-9+/]*={0,2}$/.test(value)) return value;
    throw new FieldFault(field, "expected a string in base64");
  },
  // W3C Trace Context requires an invalid value to be ignored, so it must not fail the request.
  traceparent: (value) => typeof value === "string" ? value : "",
  elapsed: integer(0, Number.MAX_SAFE_INTEGER, " (milliseconds)"),
  time: integer(0, Number.MAX_SAFE_INTEGER, " (Unix milliseconds)"),
  count: integer(0, Number.MAX_SAFE_INTEGER),
  attempts: integer(1, JOB_ATTEMPTS_MAX),
  outcome(value, field) {
    const outcomes = ["succeeded", "failed", "interrupted", "timed-out"] as const;
    const outcome = outcomes.find((known) => known === value);
    if (outcome !== undefined) return outcome;
    throw new FieldFault(field, `expected one of ${outcomes.join(", ")}, got ${formatValue(value)}`);
  },
  // The server cleans and shortens a program's output, so that an outcome is never refused because of it.
  output(value, field) {
    if (typeof value === "string") return value;
    throw new FieldFault(field, `${formatValue(value)} is not a string`);
  },
} satisfies { readonly [W in keyof Values]?: Validator<Values[W]> };

const readWord = text(WORD_BYTES_MAX);
const readPositiveMs = integer(1, LIFE_MS_MAX, " (milliseconds)");

/** Describes the strings that {@link isKeyText} accepts. */
export const KEY_FORMAT: string = `1 to ${KEY_LENGTH_MAX} printable ASCII characters without spaces`;

/** Whether a value can be a lease key or an idempotency key, both of which must fit into an HTTP header. */
export function isKeyText(value: unknown): value is string {
  return typeof value === "string" && value.length <= KEY_LENGTH_MAX && /^[!-~]+$/.test(value);
}

function readName(value: unknown, field: string): string {
  const fault = typeof value === "string" ? lockNameFault(value) : "it is not a string";
  if (fault === undefined) return value as string;
  throw new FieldFault(field, `${formatValue(value)} is not a valid lock name: ${fault}`);
}

/** Validates a lock value. Control characters are allowed, because values are not meant for display. */
function readValue(value: unknown): string {
  if (typeof value !== "string" || !value.isWellFormed()) {
    throw new FieldFault("value", `${formatValue(value)} is not a string`);
  }
  const { length } = new TextEncoder().encode(value);
  if (length <= VALUE_BYTES_MAX) return value;
  throw new FieldFault("value", `${length} bytes exceeds the maximum of ${VALUE_BYTES_MAX}`);
}

function readObject<T>(reader: Reader, value: unknown, field: string): T {
  if (!isFields(value)) throw new FieldFault(field, `${formatValue(value)} is not an object`);
  readFields(reader, value as Draft, `${field}.`);
  return value as T;
}

function integer(min: number, max: number, unit = ""): (value: unknown, field: string) => number {
  return (value, field) => {
    if (isWithin(value, min, max)) return value;
    throw new FieldFault(field, `${formatValue(value)} is not an integer from ${min} to ${max}${unit}`);
  };
}

/** Creates a validator for free-form text. */
function text(bytesMax?: number): (value: unknown, field: string) => string {
  return (value, field) => {
    if (value === undefined) throw new FieldFault(field, "a string is required");
    const fault = typeof value === "string" ? textFault(value, bytesMax) : "it is not a string";
    if (fault === undefined) return value as string;
    throw new FieldFault(field, `${formatValue(value)} is not allowed: ${fault}`);
  };
}

function isVersion(value: unknown): value is number {
  return isWithin(value, 0, Number.MAX_SAFE_INTEGER);
}

function isWithin(value: unknown, min: number, max: number): value is number {
  return Number.isSafeInteger(value) && (value as number) >= min && (value as number) <= max;
}

/** Whether a value is a JSON object, which excludes arrays and null. */
export function isFields(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

const SHOWN_CHARACTERS_MAX = 48;

/** Formats an untrusted value for an error message. Truncates strings and omits the contents of objects. */
export function formatValue(value: unknown): string {
  if (value === undefined) return "undefined";
  if (Array.isArray(value)) return "an array";
  if (typeof value === "object" && value !== null) return "an object";
  if (typeof value !== "string") return String(value);
  return JSON.stringify(
    value.length > SHOWN_CHARACTERS_MAX ? `${value.slice(0, SHOWN_CHARACTERS_MAX)}…` : value,
  );
}

function formatUnquoted(name: string): string {
  return formatValue(name).slice(1, -1);
}

const PROFILE = readerOf("client", RECORDS.profile);
const RESUME = readerOf("resume", { session: "session", secret: "secret" });
const ENCLOSING = readerOf("enclosing", { session: "session", lock: "id", proven: "flag?" });
const ROWS = Object.entries<OperationSchema>(OPERATIONS);
const READERS = new Map(ROWS.map(([op, row]) => [op, readerOf(op, row.fields, row.defaults)]));

/**
 * Encodes a response or push as one frame. The values come from the server, so they are not validated.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(encodeMessage({ id: 3, ok: true, lock: 2 }), '{"id":3,"ok":true,"lock":2}');
 * ```
 */
export function encodeMessage(message: ServerMessage): string {
  // Fast path for simple grants, which dominate on a busy server.
  if (
    "guarantee" in message && "lock" in message && message.all === undefined && message.slot === undefined &&
    message.expires === undefined && message.value === undefined
  ) {
    const { id, lock, name, mode, token, guarantee } = message;
    const quoted = JSON.stringify(name);
    return `{"id":${id},"ok":true,"lock":${lock},"name":${quoted},"mode":"${mode}","token":${token},"guarantee":"${guarantee}"}`;
  }
  return JSON.stringify(message);
}

/**
 * Decodes a frame from the server. Returns the response or push, `"ignored"` for an unknown push type
 * ([P-9]), or undefined for an invalid frame. Unknown fields are allowed. Use {@link isResponseTo} to
 * validate a response against its request.
 *
 * Unknown error codes become `INTERNAL`, so that the request still settles.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(decodeServerMessage('{"push":"weather"}'), "ignored");
 * equal(decodeServerMessage("HTTP/1.1 400 Bad Request"), undefined);
 * ```
 */
export function decodeServerMessage(text: string): ServerMessage | "ignored" | undefined {
  const fields = parseObject(text);
  if (fields === undefined) return undefined;
  if (fields.push !== undefined) {
    const isPush = PUSH_SHAPES.get(fields.push);
    if (isPush === undefined) return "ignored";
    return isPush(fields) ? fields as unknown as Push : undefined;
  }
  if (fields.ok === false) return readError(fields);
  return fields.ok === true && Number.isSafeInteger(fields.id)
    ? fields as unknown as ServerResponse
    : undefined;
}

function readError({ id, error }: Fields): ErrorResponse | undefined {
  if ((id !== null && !Number.isSafeInteger(id)) || !isFields(error)) return undefined;
  const { code, message, blockedBy, retryAfter, cycle, lastResumeId, version } = error;
  if (typeof code !== "string" || typeof message !== "string") return undefined;
  return {
    id: id as number | null,
    ok: false,
    error: {
      code: isErrorCode(code) ? code : "INTERNAL",
      message,
      ...(isParties(blockedBy) ? { blockedBy } : {}),
      ...(isWithin(retryAfter, 1, Number.MAX_SAFE_INTEGER) ? { retryAfter } : {}),
      ...(isParties(cycle) ? { cycle: cycle as readonly CycleParty[] } : {}),
      ...(isWithin(lastResumeId, 0, REQUEST_ID_MAX) ? { lastResumeId } : {}),
      ...(isWithin(version, 1, REQUEST_ID_MAX) ? { version } : {}),
    },
  };
}

/** Whether a response is a well-formed success response to `operation`. Extra fields are allowed. */
export function isResponseTo<O extends Operation>(
  operation: O,
  response: ServerResponse,
): response is ResponseByOperation[O] {
  return response.ok && RESPONSE_SHAPES.get(operation)!(response);
}

/** A type check for one response field. */
type Shape = (value: unknown) => boolean;

const isNumber: Shape = Number.isSafeInteger;
const isText: Shape = (value) => typeof value === "string";
const isFlag: Shape = (value) => typeof value === "boolean";

/**
 * Checks for the non-string field types. Enums are checked only as strings, because a newer server may add
 * modes, states and reasons.
 */
const SHAPES: Readonly<Record<string, Shape>> = {
  id: isNumber,
  token: isNumber,
  time: isNumber,
  ms: isNumber,
  count: isNumber,
  pid: isNumber,
  priority: isNumber,
  flag: isFlag,
  true: isFlag,
  labels: isFields,
  numbers: isFields,
};

function shapeOf(typeName: string): Shape {
  if (typeName.endsWith("?")) {
    const is = shapeOf(typeName.slice(0, -1));
    return (value) => value === undefined || is(value);
  }
  if (typeName.endsWith("|null")) {
    const is = shapeOf(typeName.slice(0, -5));
    return (value) => value === null || is(value);
  }
  if (typeName.endsWith("[]")) {
    const is = shapeOf(typeName.slice(0, -2));
    return (value) => Array.isArray(value) && value.every(is);
  }
  if (typeName in RECORDS) return shapeOfFields(RECORDS[typeName as keyof Records]);
  return SHAPES[typeName] ?? isText;
}

function shapeOfFields(fields: FieldSchema): Shape {
  const shapes = Object.entries(fields).map(([name, typeName]) => [name, shapeOf(typeName)] as const);
  return (value) => isFields(value) && shapes.every(([name, is]) => is(value[name]));
}

const RESPONSE_SHAPES = new Map(ROWS.map(([op, { response }]) => [op, shapeOfFields(response)]));

/** Type checks for {@link PUSHES}, keyed by push type. */
const PUSH_SHAPES: ReadonlyMap<unknown, Shape> = new Map(
  Object.entries(PUSHES).map(([push, fields]) => [push, shapeOfFields(fields)]),
);

export const isParties = shapeOf("party[]") as (value: unknown) => value is readonly Party[];
