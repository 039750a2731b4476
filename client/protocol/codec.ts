/**
 * Encodes and decodes the messages of the native protocol, one per frame (`docs/internals/protocol.md` sections 2 to
 * 4), by the tables in `operations.ts`: first requests, then answers and pushes. The check for each word of
 * the tables is here: in `CHECKS` for requests, in `SHAPES` for answers.
 *
 * Nothing here throws because of what a peer sent: an invalid request gives a fault to answer, an invalid
 * answer undefined.
 *
 * @module
 */
import { type ErrorCode, isErrorCode } from "./codes.ts";
import {
  ACCESS_KEY_BYTES_MAX,
  LABELS_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  LIST_NAMES_MAX,
  NAMES_PER_REQUEST_MAX,
  REQUEST_ID_MAX,
  SESSION_WORD_BYTES_MAX,
  SLOTS_MAX,
  VALUE_BYTES_MAX,
  WAIT_MS_MAX,
  WORD_BYTES_MAX,
} from "./limits.ts";
import type {
  Answer,
  AnswerByOperation,
  Checked,
  CheckedRequest,
  ClientProfile,
  CycleParty,
  Done,
  ErrorAnswer,
  Labels,
  Operation,
  Party,
  Push,
  Records,
  Resume,
  ServerMessage,
  Values,
} from "./messages.ts";
import { MODES, parseMode } from "./modes.ts";
import { lockNameFault, lockPrefixFault } from "./names.ts";
import { OPERATIONS, PUSHES, RECORDS, type Row, type Words } from "./operations.ts";
import { isAccessKeyText, textFault } from "./text.ts";
import { PROTOCOL_VERSION } from "./version.ts";

/**
 * Decodes one frame as a request ([P-5], [P-8], [P-9]), with its defaults filled in. A fault has the
 * request's id if that could be read.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * deepEqual(decodeRequest('{"id":3,"op":"release","lock":2}'), { id: 3, op: "release", lock: 2 });
 * deepEqual(decodeRequest('{"id":3,"op":"dance"}'), {
 *   fault: true,
 *   id: 3,
 *   code: "UNSUPPORTED",
 *   message: 'Cannot do "dance": no such operation',
 * });
 * ```
 */
export function decodeRequest(text: string): CheckedRequest | RequestFault {
  const fields = parseObject(text);
  if (fields === undefined) return badRequest(null, "Cannot read the frame: it is not a JSON object");
  return checkRequest(fields);
}

/** Parses a JSON object; returns undefined for any other text. */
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
 * Checks the fields of a request, and fills in its defaults. The object itself becomes the request, so pass
 * one that is not shared. A field that is undefined counts as absent.
 *
 * The server checks what it received, the client what its program requested: it sends nothing that would be
 * refused.
 *
 * ```ts
 * import { equal, ok } from "node:assert/strict";
 *
 * const request = checkRequest({ id: 2, op: "acquire", name: "a", mode: "shared" });
 * equal("mode" in request && request.mode, "PR");
 * ok("fault" in checkRequest({ id: 2, op: "acquire", name: "../a" }));
 * ```
 */
export function checkRequest(fields: Fields): CheckedRequest | RequestFault {
  const { id, op } = fields;
  if (!isWithin(id, 1, REQUEST_ID_MAX)) {
    const message = `Cannot read field id: ${shown(id)} is not an integer from 1 to ${REQUEST_ID_MAX}`;
    return badRequest(null, message);
  }
  if (typeof op !== "string") return badRequest(id, `Cannot read field op: ${shown(op)} is not a text`);
  const reader = READERS.get(op);
  if (reader === undefined) {
    return { fault: true, id, code: "UNSUPPORTED", message: `Cannot do ${shown(op)}: no such operation` };
  }
  try {
    return readRequest(reader, fields as Draft) as CheckedRequest;
  } catch (error) {
    if (error instanceof FieldFault) return badRequest(id, error.message);
    throw error;
  }
}

/** Why a request is invalid. Tell it from a {@link CheckedRequest} by `"fault" in result`. */
export interface RequestFault {
  readonly fault: true;
  /** The id to answer to: null when it could not be read. */
  readonly id: number | null;
  readonly code: ErrorCode;
  /** For people; names the invalid field. */
  readonly message: string;
}

function badRequest(id: number | null, message: string): RequestFault {
  return { fault: true, id, code: "BAD_REQUEST", message };
}

/** The fields of a JSON object that is not checked yet. */
export type Fields = { readonly [name: string]: unknown };

/** Encodes a checked request as one frame, without further checks. */
export function encodeRequest(request: CheckedRequest): string {
  if (request.op !== "acquire" || request.names.length > 1) return JSON.stringify(request);
  const { id, op, names: [name], ...rest } = request;
  return JSON.stringify({ id, op, name, ...rest });
}

/** How the fields of a request, or of an object within it, are read. */
interface Reader {
  readonly op: string;
  readonly checks: ReadonlyMap<string, { readonly check: Check; readonly isRequired: boolean }>;
  readonly requiredCount: number;
  readonly defaults: Fields;
}

function readerOf(op: string, fields: Words, defaults: Fields = {}): Reader {
  const checks = Object.entries(fields).map(([name, word]) => {
    const isRequired = !word.endsWith("?") && !(name in defaults);
    return [name, { check: CHECKS[word.replace("?", "") as keyof typeof CHECKS], isRequired }] as const;
  });
  const requiredCount = checks.filter(([, { isRequired }]) => isRequired).length;
  return { op, checks: new Map(checks), requiredCount, defaults };
}

/** Fields that are checked and completed in place. */
type Draft = Record<string, unknown>;

/** Checks a request, with the rules between its fields. */
function readRequest(reader: Reader, fields: Draft): object {
  switch (reader.op) {
    case "acquire":
      return readAcquire(reader, fields);
    case "hello": {
      const { id, op, version, client, grace, resume } = fields;
      // The fields of another version are not checked: its hello is refused as a whole [P-10].
      if (isVersion(version) && version !== PROTOCOL_VERSION) return { id, op, version };
      if (resume !== undefined && (client !== undefined || grace !== undefined)) {
        const field = client === undefined ? "grace" : "client";
        throw new FieldFault(field, "a session that is resumed keeps its own");
      }
      return readFields(reader, fields);
    }
    case "set":
      if (fields.done === undefined) readValue(fields.value);
      else if (fields.value !== undefined) readTrue(fields.value, "done");
      return readFields(reader, fields);
    default:
      readFields(reader, fields);
      for (const name in reader.defaults) fields[name] ??= reader.defaults[name];
      return fields;
  }
}

/** Checks the fields of a request, or of an object within it, whose name is then `path`. */
function readFields({ op, checks, requiredCount }: Reader, fields: Draft, path = ""): Draft {
  let missing = requiredCount;
  for (const name in fields) {
    if ((name === "id" || name === "op") && path === "") continue;
    const known = checks.get(name);
    if (known === undefined) throw new FieldFault(path + shownBare(name), "no such field");
    const value = fields[name];
    if (value === undefined) continue;
    if (known.isRequired) missing--;
    const read = known.check(value, path + name, op);
    if (read !== value) fields[name] = read;
  }
  if (missing === 0) return fields;
  for (const [name, { check, isRequired }] of checks) {
    if (isRequired && fields[name] === undefined) check(undefined, path + name, op);
  }
  return fields;
}

/** Checks an acquire, and sets all its fields, so that all have one shape: the engine then runs faster. */
function readAcquire(reader: Reader, fields: Draft): Required<Omit<Checked<"acquire">, "name">> {
  if (fields.name !== undefined && fields.names !== undefined) {
    throw new FieldFault("names", "there is a name too, and only one of both may be");
  }
  const read = readFields(reader, fields) as unknown as Checked<"acquire">;
  const { id, op, name, tree, any, slots, take, wait, owner, reason, labels } = read;
  const { ttl, maxHold, atLeast, every, overdue } = read;
  const { names = [name ?? readName(name, "name")], mode = OPERATIONS.acquire.defaults.mode } = read;
  if (atLeast !== undefined && atLeast > Math.min(ttl ?? Infinity, maxHold ?? Infinity)) {
    throw new FieldFault("atLeast", "the lock would end before, by its ttl or maxHold");
  }
  const isPlain = names.length === 1 && mode === "EX" && !tree;
  if (every !== undefined && (!isPlain || slots !== undefined)) {
    throw new FieldFault("every", "it is for a lock of one name in EX");
  }
  if (overdue !== undefined && every === undefined) {
    throw new FieldFault("overdue", "it is for work with every");
  }
  if (slots !== undefined && !isPlain) throw new FieldFault("slots", "they are for a lock of one name in EX");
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
    atLeast,
    every,
    overdue,
  };
}

/** Checks how many of `most` things a request wants. */
function checkCount(field: string, count: number, most: number, things: string): void {
  if (most === 0) throw new FieldFault(field, `it is for a lock with ${things} to choose from`);
  if (count > most) throw new FieldFault(field, `${count} are more than its ${most} ${things}`);
  if (count > NAMES_PER_REQUEST_MAX) {
    throw new FieldFault(field, `${count} are more than ${NAMES_PER_REQUEST_MAX}`);
  }
}

/** A field is invalid. Thrown, so that valid requests need no checks of intermediate results. */
class FieldFault extends Error {
  constructor(field: string, state: string) {
    super(`Cannot read field ${field}: ${state}`);
  }
}

/** Returns a value as the request has it, or throws a {@link FieldFault}. Undefined is refused. */
type Check<T = unknown> = (value: unknown, field: string, op: string) => T;

/** The checks of {@link OPERATIONS}. */
const CHECKS = {
  id: integer(1, REQUEST_ID_MAX),
  version(value, field) {
    if (isVersion(value)) return value;
    throw new FieldFault(field, `${shown(value)} is not a version number`);
  },
  accessKey(value, field) {
    if (typeof value === "string" && isAccessKeyText(value)) return value;
    // The value is never shown: messages end up in logs.
    const wanted = `1 to ${ACCESS_KEY_BYTES_MAX} printable ASCII characters without a space`;
    throw new FieldFault(field, `it is not a text of ${wanted}`);
  },
  profile: (value, field) => readObject<ClientProfile>(PROFILE, value, field),
  pid: integer(1, Number.MAX_SAFE_INTEGER),
  grace: integer(0, LIFE_MS_MAX, " (milliseconds)"),
  resume: (value, field) => readObject<Resume>(RESUME, value, field),
  session: text(SESSION_WORD_BYTES_MAX),
  secret(value, field) {
    if (typeof value === "string" && value.length <= SESSION_WORD_BYTES_MAX) return value;
    // The value is never shown, like an access key.
    throw new FieldFault(field, `it is not a text of at most ${SESSION_WORD_BYTES_MAX} bytes`);
  },
  name: readName,
  names(value, field) {
    if (!Array.isArray(value)) throw new FieldFault(field, `${shown(value)} is not an array`);
    if (value.length < 1 || value.length > NAMES_PER_REQUEST_MAX) {
      throw new FieldFault(field, `${value.length} are not from 1 to ${NAMES_PER_REQUEST_MAX}`);
    }
    const names = value.map((one) => readName(one, field));
    if (new Set(names).size < names.length) throw new FieldFault(field, "one of them is there twice");
    return names;
  },
  prefix(value, field) {
    const fault = typeof value === "string" ? lockPrefixFault(value) : "it is not a text";
    if (fault === undefined) return value as string;
    throw new FieldFault(field, `${shown(value)} begins no lock name, ${fault}`);
  },
  limit: integer(1, LIST_NAMES_MAX),
  slots: integer(1, SLOTS_MAX),
  slot: integer(0, SLOTS_MAX - 1),
  mode(value, field) {
    const mode = typeof value === "string" ? parseMode(value) : undefined;
    if (mode !== undefined) return mode;
    throw new FieldFault(field, `${shown(value)} is none of ${MODES.join(" ")} shared update exclusive`);
  },
  wait: integer(0, WAIT_MS_MAX, " (milliseconds)"),
  life: integer(LIFE_MS_MIN, LIFE_MS_MAX, " (milliseconds)"),
  owner(value, field) {
    if (value === "") throw new FieldFault(field, "it is empty");
    return readWord(value, field);
  },
  text: text(),
  reason(value, field, op) {
    if (value === undefined || value === "") throw new FieldFault(field, `a ${op} needs one`);
    return text()(value, field);
  },
  labels(value, field) {
    if (!isFields(value)) throw new FieldFault(field, `${shown(value)} is not an object`);
    const entries = Object.entries(value);
    if (entries.length > LABELS_MAX) {
      throw new FieldFault(field, `${entries.length} are more than ${LABELS_MAX}`);
    }
    for (const [name, label] of entries) {
      readWord(name, field);
      readWord(label, `${field}.${shownBare(name)}`);
    }
    return value as Labels;
  },
  flag(value, field) {
    if (typeof value === "boolean") return value;
    throw new FieldFault(field, `${shown(value)} is neither true nor false`);
  },
  value: readValue,
  true: readTrue,
} satisfies { readonly [W in keyof Values]?: Check<Values[W]> };

const readWord = text(WORD_BYTES_MAX);

function readName(value: unknown, field: string): string {
  const fault = typeof value === "string" ? lockNameFault(value) : "it is not a text";
  if (fault === undefined) return value as string;
  throw new FieldFault(field, `${shown(value)} is no lock name, ${fault}`);
}

/** Checks the text of a value block: any characters, since only programs read it. */
function readValue(value: unknown): string {
  if (typeof value !== "string" || !value.isWellFormed()) {
    throw new FieldFault("value", `${shown(value)} is not a text`);
  }
  const { length } = new TextEncoder().encode(value);
  if (length <= VALUE_BYTES_MAX) return value;
  throw new FieldFault("value", `it is ${length} bytes long, and ${VALUE_BYTES_MAX} are the most`);
}

function readTrue(value: unknown, field: string): true {
  if (value === true) return value;
  throw new FieldFault(field, "it is neither true nor absent");
}

function readObject<T>(reader: Reader, value: unknown, field: string): T {
  if (!isFields(value)) throw new FieldFault(field, `${shown(value)} is not an object`);
  readFields(reader, value as Draft, `${field}.`);
  return value as T;
}

function integer(min: number, max: number, unit = ""): (value: unknown, field: string) => number {
  return (value, field) => {
    if (isWithin(value, min, max)) return value;
    throw new FieldFault(field, `${shown(value)} is not an integer from ${min} to ${max}${unit}`);
  };
}

/** Makes the check for a free text. */
function text(bytesMax?: number): (value: unknown, field: string) => string {
  return (value, field) => {
    if (value === undefined) throw new FieldFault(field, "nothing is not a text");
    const fault = typeof value === "string" ? textFault(value, bytesMax) : "it is not a text";
    if (fault === undefined) return value as string;
    throw new FieldFault(field, `${shown(value)} is refused, ${fault}`);
  };
}

function isVersion(value: unknown): value is number {
  return isWithin(value, 0, Number.MAX_SAFE_INTEGER);
}

function isWithin(value: unknown, min: number, max: number): value is number {
  return Number.isSafeInteger(value) && (value as number) >= min && (value as number) <= max;
}

/** Whether a value is an object as JSON defines it. */
export function isFields(value: unknown): value is Fields {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

const SHOWN_CHARACTERS_MAX = 48;

/**
 * Formats a value for a message. Only the beginning of a plain one is shown, since it may be long or deep.
 */
export function shown(value: unknown): string {
  if (value === undefined) return "nothing";
  if (Array.isArray(value)) return "an array";
  if (typeof value === "object" && value !== null) return "an object";
  if (typeof value !== "string") return String(value);
  return JSON.stringify(
    value.length > SHOWN_CHARACTERS_MAX ? `${value.slice(0, SHOWN_CHARACTERS_MAX)}…` : value,
  );
}

function shownBare(name: string): string {
  return shown(name).slice(1, -1);
}

const PROFILE = readerOf("client", RECORDS.profile);
const RESUME = readerOf("resume", { session: "session", secret: "secret" });
const ROWS = Object.entries<Row>(OPERATIONS);
const READERS = new Map(ROWS.map(([op, row]) => [op, readerOf(op, row.fields, row.defaults)]));

/**
 * Encodes an answer or a push as one frame. Its values are the server's own, so they are not checked: a lock
 * name that passed [P-20] needs no escape.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(encodeMessage({ id: 3, ok: true, lock: 2 }), '{"id":3,"ok":true,"lock":2}');
 * ```
 */
export function encodeMessage(message: ServerMessage): string {
  // A busy server sends mostly grants and releases: built by hand they take a tenth of the time of
  // JSON.stringify.
  if (
    "guarantee" in message && "lock" in message && message.all === undefined && message.slot === undefined &&
    message.expires === undefined && message.value === undefined
  ) {
    const { id, lock, name, mode, token, guarantee } = message;
    return `{"id":${id},"ok":true,"lock":${lock},"name":"${name}","mode":"${mode}","token":${token},"guarantee":"${guarantee}"}`;
  }
  return JSON.stringify(message);
}

/**
 * Decodes one frame from a server: an answer, a push, `"ignored"` for a push that this version does not know
 * ([P-9]), or undefined for an invalid frame. Unknown fields are accepted. {@link isAnswerTo} checks whether
 * an answer fits its request.
 *
 * An unknown error code is read as `INTERNAL`, so that the request still gets its answer.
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
  return fields.ok === true && Number.isSafeInteger(fields.id) ? fields as unknown as Answer : undefined;
}

function readError({ id, error }: Fields): ErrorAnswer | undefined {
  if ((id !== null && !Number.isSafeInteger(id)) || !isFields(error)) return undefined;
  const { code, message, blockedBy, cycle, done } = error;
  if (typeof code !== "string" || typeof message !== "string") return undefined;
  return {
    id: id as number | null,
    ok: false,
    error: {
      code: isErrorCode(code) ? code : "INTERNAL",
      message,
      ...(isParties(blockedBy) ? { blockedBy } : {}),
      ...(isParties(cycle) ? { cycle: cycle as readonly CycleParty[] } : {}),
      ...(isDone(done) ? { done } : {}),
    },
  };
}

/** Whether an answer has the fields of a successful request. It may have more. */
export function isAnswerTo<O extends Operation>(
  operation: O,
  answer: Answer,
): answer is AnswerByOperation[O] {
  return answer.ok && ANSWERS.get(operation)!(answer);
}

/** Whether a value in an answer has the type that its word names. */
type Shape = (value: unknown) => boolean;

const isNumber: Shape = Number.isSafeInteger;
const isText: Shape = (value) => typeof value === "string";
const isFlag: Shape = (value) => typeof value === "boolean";

/**
 * The words of answers that do not stand for a text. (A later server may know more modes, states and
 * reasons.)
 */
const SHAPES: Readonly<Record<string, Shape>> = {
  id: isNumber,
  token: isNumber,
  time: isNumber,
  ms: isNumber,
  count: isNumber,
  pid: isNumber,
  flag: isFlag,
  true: isFlag,
  labels: isFields,
  numbers: isFields,
};

function shapeOf(word: string): Shape {
  if (word.endsWith("?")) {
    const is = shapeOf(word.slice(0, -1));
    return (value) => value === undefined || is(value);
  }
  if (word.endsWith("|null")) {
    const is = shapeOf(word.slice(0, -5));
    return (value) => value === null || is(value);
  }
  if (word.endsWith("[]")) {
    const is = shapeOf(word.slice(0, -2));
    return (value) => Array.isArray(value) && value.every(is);
  }
  if (word in RECORDS) return shapeOfFields(RECORDS[word as keyof Records]);
  return SHAPES[word] ?? isText;
}

function shapeOfFields(fields: Words): Shape {
  const shapes = Object.entries(fields).map(([name, word]) => [name, shapeOf(word)] as const);
  return (value) => isFields(value) && shapes.every(([name, is]) => is(value[name]));
}

const ANSWERS = new Map(ROWS.map(([op, { answer }]) => [op, shapeOfFields(answer)]));

/** The check for each of the {@link PUSHES}, by their names. */
const PUSH_SHAPES: ReadonlyMap<unknown, Shape> = new Map(
  Object.entries(PUSHES).map(([push, fields]) => [push, shapeOfFields(fields)]),
);

export const isParties = shapeOf("party[]") as (value: unknown) => value is readonly Party[];

/** Whether a value says when work was done. */
const isDone = shapeOf("done") as (value: unknown) => value is Done;
