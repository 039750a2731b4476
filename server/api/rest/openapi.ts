/**
 * The OpenAPI document of the HTTP interface, for programs. `docs/internals/http.md` is normative.
 *
 * The parts that HTTP shares with the native protocol are derived from the table in
 * `client/protocol/operations.ts`: the fields of bodies, queries and answers. This file adds the paths and
 * the texts.
 *
 * Source: OpenAPI Specification 3.1.1, JSON Schema 2020-12.
 *
 * @module
 */
import { ERROR_CODES, type ErrorCode } from "../../../client/protocol/codes.ts";
import {
  LABELS_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  LIST_NAMES_DEFAULT,
  LIST_NAMES_MAX,
  LOCK_NAME_BYTES_MAX,
  NAMES_PER_REQUEST_MAX,
  SLOTS_MAX,
  TEXT_BYTES_MAX,
  VALUE_BYTES_MAX,
  WAIT_MS_MAX,
  WORD_BYTES_MAX,
} from "../../../client/protocol/limits.ts";
import type { Operation } from "../../../client/protocol/messages.ts";
import { MODE_ALIASES, MODES } from "../../../client/protocol/modes.ts";
import { OPERATIONS, RECORDS, type Row, type Words } from "../../../client/protocol/operations.ts";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { STATUS_OF } from "./problem.ts";
import { NOT_IN_BODIES } from "./request.ts";

export interface RestOperation {
  readonly id: string;
  readonly method: string;
  readonly path: string;
  readonly summary: string;
  readonly parameters: readonly (keyof typeof PARAMETERS)[];
  /** Name of the schema of its body; absent when it has none. */
  readonly body?: string;
  /** Name of the schema of the answer; absent for a stream of events and for this document. */
  readonly answer?: string;
  /** The status of a successful answer. */
  readonly status: number;
  /** The possible refusals, besides {@link ALWAYS} and, with a body, {@link WITH_BODY}. */
  readonly refusals: readonly ErrorCode[];
}

/**
 * Refusals that every operation can have: because of the caller, its rights or its origin, of connectionsMax,
 * a drain, or an internal error.
 */
export const ALWAYS: readonly ErrorCode[] = [
  "BAD_REQUEST",
  "UNAUTHENTICATED",
  "DENIED",
  "LIMIT",
  "DRAINING",
  "INTERNAL",
];

/** Refusals that every operation with a body can have: the body did not arrive in time. */
export const WITH_BODY: readonly ErrorCode[] = ["TIMEOUT"];

const STORE: readonly ErrorCode[] = ["STORE_UNAVAILABLE"];
const OWN_LOCK: readonly ErrorCode[] = ["NOT_HELD", ...STORE];
const WAITING: readonly ErrorCode[] = [
  "BUSY",
  "TIMEOUT",
  "CANCELLED",
  "DEADLOCK",
  "SESSION_GONE",
  "QUEUE_FULL",
];

/** All operations of `/v1`. */
export const REST_OPERATIONS: readonly RestOperation[] = [
  operation("acquire", "POST /v1/locks", {
    summary: "Acquires a lock of one name, or of several, all or none",
    parameters: ["idempotency", "keyIfSession"],
    body: "AcquireRequest",
    status: 201,
    answer: "Grant",
    refusals: [...WAITING, "DONE", ...OWN_LOCK],
  }),
  operation("look", "GET /v1/locks/{lock}", {
    summary: "Tells of a lock to whoever has its key",
    answer: "HeldLock",
    refusals: ["NOT_HELD"],
  }),
  operation("release", "DELETE /v1/locks/{lock}", {
    summary: "Gives a lock back",
    answer: "LockDone",
    refusals: OWN_LOCK,
  }),
  operation("done", "POST /v1/locks/{lock}/done", {
    summary:
      "Notes that the work of a lock is done, for those who acquire it with `every`, and gives it back",
    body: "Nothing",
    answer: "LockDone",
    refusals: OWN_LOCK,
  }),
  operation("renew", "POST /v1/locks/{lock}/renew", {
    summary: "Lets a lock live longer",
    body: "RenewRequest",
    answer: "Renewed",
    refusals: OWN_LOCK,
  }),
  operation("convert", "POST /v1/locks/{lock}/convert", {
    summary: "Changes the mode of a lock without letting it go",
    body: "ConvertRequest",
    answer: "Converted",
    refusals: [...WAITING, ...OWN_LOCK],
  }),
  operation("verify", "POST /v1/locks/{lock}/verify", {
    summary: "Asks the arbiter whether a lock is held; never takes it again",
    body: "Nothing",
    answer: "Verified",
    refusals: OWN_LOCK,
  }),
  operation("setValue", "PUT /v1/locks/{lock}/value", {
    summary: "Leaves a value on the name of a lock, for later holders",
    body: "ValueRequest",
    answer: "LockDone",
    refusals: OWN_LOCK,
  }),
  operation("list", "GET /v1/names", {
    summary: "Tells which names are held or waited for",
    parameters: ["prefix", "after", "limit"],
    answer: "NameList",
    refusals: STORE,
  }),
  operation("who", "GET /v1/names/{name}", {
    summary: "Tells who holds and who waits for a name, and whether it is free",
    answer: "Name",
    refusals: STORE,
  }),
  operation("explain", "GET /v1/explain/{name}", {
    summary: "Tells who waits for whom, beginning with a name",
    answer: "Explanation",
    refusals: STORE,
  }),
  operation("break", "POST /v1/break", {
    summary: "Ends the locks of a name that have that token, whoever holds them",
    body: "BreakRequest",
    answer: "Broken",
    refusals: ["STALE_TOKEN", ...OWN_LOCK],
  }),
  operation("sessions", "GET /v1/sessions", {
    summary: "Tells the sessions of the daemon",
    parameters: ["after", "limit"],
    answer: "SessionList",
  }),
  operation("kick", "POST /v1/kick", {
    summary: "Ends the session of another client",
    body: "KickRequest",
    answer: "Kicked",
    refusals: ["SESSION_GONE", ...STORE],
  }),
  operation("status", "GET /v1/status", { summary: "Tells how the daemon does", answer: "Status" }),
  operation("history", "GET /v1/history", {
    summary: "Tells how many locks there were in the last ten minutes",
    answer: "History",
  }),
  operation("drain", "POST /v1/drain", {
    summary: "Makes the daemon leave service",
    body: "Nothing",
    status: 202,
    answer: "Draining",
  }),
  operation("events", "GET /v1/events", {
    summary: "Tells what happens to names, as it happens (Server-Sent Events)",
    parameters: ["prefix", "lastEventId"],
  }),
  operation("openapi", "GET /v1/openapi.json", { summary: "Tells this document" }),
];

function operation(
  id: string,
  rest: string,
  about: Pick<RestOperation, "summary"> & Partial<RestOperation>,
): RestOperation {
  const [method = "", path = ""] = rest.split(" ");
  const parameters = path.includes("{lock}")
    ? ["lock", "key"] as const
    : path.includes("{name}")
    ? ["name"] as const
    : [];
  return { id, method: method.toLowerCase(), path, parameters, status: 200, refusals: [], ...about };
}

/** Statuses of HTTP itself, whose code is BAD_REQUEST. */
const OF_HTTP = {
  406: "The answer cannot be had in what Accept allows",
  413: "The body is longer than frameBytesMax",
  415: "The body is not application/json",
} as const;

export function openApiDocument(): object {
  const paths: Record<string, Record<string, object>> = {};
  for (const operation of REST_OPERATIONS) {
    (paths[operation.path] ??= {})[operation.method] = describe(operation);
  }
  return {
    openapi: "3.1.1",
    info: {
      title: "distrilock",
      version: SOFTWARE_VERSION,
      summary: "Locks between processes, hosts and languages",
      license: { name: "MIT", identifier: "MIT" },
    },
    servers: [{ url: "/" }],
    security: [{}, { bearer: [] }],
    paths,
    components: {
      schemas: SCHEMAS,
      securitySchemes: { bearer: { type: "http", scheme: "bearer" } },
    },
  };
}

function describe(operation: RestOperation): object {
  const { id, summary, parameters, body } = operation;
  return {
    operationId: id,
    summary,
    ...(parameters.length > 0 ? { parameters: parameters.map((name) => PARAMETERS[name]) } : {}),
    ...(body === undefined ? {} : {
      requestBody: { required: isNeeded(body), content: { "application/json": { schema: ref(body) } } },
    }),
    responses: { [operation.status]: success(operation), ...refusals(operation) },
  };
}

/** Whether a body has required fields. */
function isNeeded(body: string): boolean {
  const { required, oneOf } = SCHEMAS[body]!;
  return required !== undefined || oneOf !== undefined;
}

function success({ answer, id, status }: RestOperation): object {
  const description = status === 201 ? "Granted" : status === 202 ? "It has begun" : "Done";
  if (id === "events") {
    return {
      description: "A stream, each event with EventData",
      content: { "text/event-stream": { schema: TEXT } },
    };
  }
  const schema = answer === undefined ? { type: "object" } : ref(answer);
  const headers = status === 201 ? { headers: { Location: { schema: TEXT } } } : {};
  return { description, ...headers, content: { "application/json": { schema } } };
}

function refusals({ refusals: own, body }: RestOperation): Record<string, object> {
  const meanings = new Map<number, string[]>();
  const codes = new Set<ErrorCode>([...ALWAYS, ...own, ...(body === undefined ? [] : WITH_BODY)]);
  for (const code of codes) {
    const status = STATUS_OF[code];
    meanings.set(status, [...meanings.get(status) ?? [], `${code}: ${ERROR_CODES[code]}`]);
  }
  meanings.set(406, [OF_HTTP[406]]);
  if (body !== undefined) meanings.set(413, [OF_HTTP[413]]).set(415, [OF_HTTP[415]]);
  const content = { "application/problem+json": { schema: ref("Problem") } };
  return Object.fromEntries(
    [...meanings].map(([status, texts]) => [status, { description: texts.join("; "), content }]),
  );
}

type Schema = { readonly [keyword: string]: unknown };

/** Schemas by the names of fields, or by the words of the table. */
type Schemas = Readonly<Record<string, Schema>>;

const TEXT = { type: "string" };
const INTEGER = { type: "integer" };
const COUNT = { type: "integer", minimum: 0 };
const BOOLEAN = { type: "boolean" };
const TOKEN = { type: "integer", minimum: 0, maximum: Number.MAX_SAFE_INTEGER, description: "Fencing token" };
const TIME = { type: "integer", description: "Milliseconds since 1970-01-01 UTC by the server's clock" };
const LIFE = { type: "integer", minimum: LIFE_MS_MIN, maximum: LIFE_MS_MAX, description: "Milliseconds" };
const SURE = { ...COUNT, description: "How many ms the lock is surely the client's, from the answer on" };

/** The schemas for the words of requests. */
const ASKED: Schemas = {
  name: ref("LockName"),
  names: {
    type: "array",
    items: ref("LockName"),
    minItems: 1,
    maxItems: NAMES_PER_REQUEST_MAX,
    uniqueItems: true,
  },
  mode: { enum: [...MODES, ...Object.keys(MODE_ALIASES)] },
  wait: {
    type: "integer",
    minimum: 0,
    maximum: WAIT_MS_MAX,
    description: "Milliseconds; 0 = try once, also unless given; httpWaitMsMax of the daemon is the most",
  },
  life: LIFE,
  owner: { type: "string", minLength: 1, maxLength: WORD_BYTES_MAX },
  text: { type: "string", maxLength: TEXT_BYTES_MAX },
  reason: ref("Reason"),
  labels: {
    type: "object",
    maxProperties: LABELS_MAX,
    additionalProperties: { type: "string", maxLength: WORD_BYTES_MAX },
  },
  value: { type: "string", maxLength: VALUE_BYTES_MAX },
  slots: { type: "integer", minimum: 1, maximum: SLOTS_MAX },
  slot: { type: "integer", minimum: 0, maximum: SLOTS_MAX - 1 },
  id: { ...TOKEN, minimum: 1 },
  session: TEXT,
};

/** The schemas for the words of answers. */
const TOLD: Schemas = {
  id: INTEGER,
  token: TOKEN,
  time: TIME,
  ms: COUNT,
  count: COUNT,
  flag: BOOLEAN,
  text: TEXT,
  pid: { type: "integer", minimum: 1 },
  mode: ref("Mode"),
  "mode|null": {
    oneOf: [ref("Mode"), { type: "null" }],
    description: "Strongest mode that other processes hold",
  },
  "text|null": { type: ["string", "null"] },
  guarantee: { enum: ["local", "nfs", "quorum"] },
  connection: { enum: ["connected", "detached"] },
  labels: { type: "object", additionalProperties: TEXT },
  numbers: { type: "object", additionalProperties: { type: "number" } },
};

const PARAMETERS = {
  lock: parameter("path", "lock", "The lock of a grant"),
  name: parameter("path", "name", "A lock name; its / may be written as they are", ref("LockName")),
  prefix: parameter("query", "prefix", "Only names that begin so"),
  after: parameter("query", "after", "The next of the answer before"),
  limit: {
    name: "limit",
    in: "query",
    schema: { type: "integer", minimum: 1, maximum: LIST_NAMES_MAX, default: LIST_NAMES_DEFAULT },
  },
  key: { ...parameter("header", "Distrilock-Key", "The key of the grant"), required: true },
  keyIfSession: parameter(
    "header",
    "Distrilock-Key",
    "The key of the other lock, when the body has its session",
  ),
  idempotency: parameter(
    "header",
    "Idempotency-Key",
    "A text that was never used before, and that nobody can guess: a repeated request never takes a second lock",
    { type: "string", minLength: 1, maxLength: 255 },
  ),
  lastEventId: parameter(
    "header",
    "Last-Event-ID",
    "The id of the last event: goes on from there, or says by a resync that something is missing",
  ),
};

function parameter(place: string, name: string, description: string, schema: Schema = TEXT): Schema {
  return { name, in: place, ...(place === "path" ? { required: true } : {}), schema, description };
}

/** The records of answers that are named schemas in the document; others are inlined. */
const NAMES: Readonly<Record<string, string>> = {
  party: "Party",
  cycleParty: "CycleParty",
  nameState: "NameState",
  fenced: "Fenced",
  valueBlock: "Value",
};

function ref(name: string): Schema {
  return { $ref: `#/components/schemas/${name}` };
}

/** Makes the schema of an object that may have further fields in later versions, as answers may. */
function open(properties: Schemas, required: readonly string[] = Object.keys(properties)): Schema {
  return { type: "object", properties, ...(required.length > 0 ? { required } : {}) };
}

/**
 * Makes the schema of an object without further fields, as request bodies are. No field has a `default`,
 * since client generators would then make it required; its description gives the default.
 */
function closed(properties: Schemas, required?: readonly string[]): Schema {
  return { ...open(properties, required), additionalProperties: false };
}

/** Makes the schema of an answer, or of a record in it. `own` are fields that HTTP adds or replaces. */
function answer(fields: Words, own: Schemas = {}): Schema {
  const properties = Object.entries(fields).map(([name, word]) => [name, told(word.replace("?", ""))]);
  const required = Object.keys(fields).filter((name) => !fields[name]!.endsWith("?"));
  const all = [...new Set([...required, ...Object.keys(own)])];
  return open({ ...Object.fromEntries(properties), ...own }, all);
}

function told(word: string): Schema {
  if (word.endsWith("[]")) return { type: "array", items: told(word.slice(0, -2)) };
  const name = NAMES[word];
  if (name !== undefined) return ref(name);
  return TOLD[word] ?? answer(RECORDS[word as keyof typeof RECORDS]);
}

/**
 * Makes the schema of a request body: the fields of the native request, except those that HTTP has elsewhere,
 * or not at all.
 */
function body(operation: Operation, descriptions: Readonly<Record<string, string>> = {}): Schema {
  const { fields, defaults = {} }: Row = OPERATIONS[operation];
  const names = Object.keys(fields).filter((name) => !NOT_IN_BODIES.includes(name));
  const properties = names.map((name) => {
    const schema = ASKED[fields[name]!.replace("?", "")];
    const description = descriptions[name];
    return [name, description === undefined ? schema : { ...schema, description }];
  });
  const required = names.filter((name) => !fields[name]!.endsWith("?") && !(name in defaults));
  return closed(Object.fromEntries(properties), required);
}

const LOCK = { lock: TEXT };
const HELD = {
  lock: { type: "string", description: "Names the lock in paths; authorises nothing" },
  session: TEXT,
  name: TEXT,
  mode: ref("Mode"),
  token: TOKEN,
  expires: TIME,
};
const HELD_PERHAPS = {
  slot: COUNT,
  keptUntil: TIME,
  every: LIFE,
  value: ref("Value"),
  all: told("fenced[]"),
};
const { properties: ACQUIRE } = body("acquire", {
  mode: "EX unless given",
  ttl: "Milliseconds; 30,000 unless given",
  any: "Enough are this many of the names, whichever are free first",
  slots: "This many may hold the name at once, each in a slot of its own",
  take: "How many slots to take; 1 unless given",
  atLeast: "The name stays taken for this many ms; graceMsMax of the daemon is the most",
  every: "Refused with DONE when the work was done within this many ms",
  overdue: "The work of `every` was due this many ms ago",
});

const SCHEMAS: Schemas = {
  Mode: { enum: MODES },
  LockName: {
    type: "string",
    minLength: 1,
    maxLength: LOCK_NAME_BYTES_MAX,
    pattern: "^(?!/)(?!(?:.*/)?\\.{1,2}(?:/|$))[A-Za-z0-9._\\-:/@~+=]+$",
  },
  Reason: { type: "string", minLength: 1, maxLength: TEXT_BYTES_MAX },
  ...Object.fromEntries(
    Object.entries(NAMES).map(([word, name]) => [name, answer(RECORDS[word as keyof typeof RECORDS])]),
  ),
  AcquireRequest: {
    ...closed({
      ...ACQUIRE as Schemas,
      client: { ...answer(RECORDS.profile), additionalProperties: false },
      session: { type: "string", description: "Of another lock of the client, whose key goes with it" },
    }, []),
    oneOf: [{ required: ["name"] }, { required: ["names"] }],
  },
  RenewRequest: body("renew"),
  ConvertRequest: body("convert"),
  ValueRequest: { ...body("set"), required: ["value"] },
  BreakRequest: body("break"),
  KickRequest: body("kick"),
  Nothing: closed({}),
  Grant: open(
    { ...HELD, ...HELD_PERHAPS, key: TEXT, ttl: LIFE, expiresIn: SURE, guarantee: TOLD.guarantee! },
    [...Object.keys(HELD), "key", "ttl", "expiresIn", "guarantee"],
  ),
  HeldLock: open({ ...HELD, ...HELD_PERHAPS }, Object.keys(HELD)),
  LockDone: open(LOCK),
  Renewed: open({ ...LOCK, ttl: LIFE, expires: TIME, expiresIn: SURE }),
  Converted: answer(OPERATIONS.convert.answer, LOCK),
  Verified: answer(OPERATIONS.verify.answer, LOCK),
  Name: answer(OPERATIONS.who.answer, { free: { ...BOOLEAN, description: "Nobody holds it above NL" } }),
  NameList: answer(OPERATIONS.list.answer),
  Explanation: answer(OPERATIONS.explain.answer),
  Broken: answer(OPERATIONS.break.answer),
  SessionList: answer(OPERATIONS.sessions.answer),
  Kicked: open({ session: TEXT }),
  Status: answer(OPERATIONS.status.answer),
  History: open({
    step: { ...COUNT, description: "Milliseconds that one sample stands for" },
    samples: { type: "array", items: open({ locks: COUNT, waiters: COUNT, grants: COUNT }) },
  }),
  Draining: answer(OPERATIONS.drain.answer),
  Problem: open({
    type: TEXT,
    title: TEXT,
    status: INTEGER,
    detail: { type: "string", description: "For people; programs look at the code" },
    code: { enum: Object.keys(ERROR_CODES) },
    blockedBy: told("party[]"),
    cycle: told("cycleParty[]"),
    done: told("done"),
  }, ["type", "title", "status", "detail", "code"]),
  EventData: open({ event: TEXT, name: TEXT, party: ref("Party"), reason: TEXT }, ["event"]),
};
