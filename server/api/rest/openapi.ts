/**
 * Builds the OpenAPI document for the HTTP API. `docs/internals/http.md` is normative.
 *
 * Fields shared with the native protocol are derived from `client/protocol/operations.ts`. This file adds the
 * paths and descriptions.
 *
 * Source: OpenAPI Specification 3.1.1, JSON Schema 2020-12.
 *
 * @module
 */
import { DURATION_SYNTAX } from "../../../client/protocol/duration.ts";
import { ERROR_CODES, type ErrorCode } from "../../../client/protocol/codes.ts";
import { HISTORY_OUTCOMES, RANKING_ORDERS } from "../../../client/protocol/history.ts";
import { GUARANTEES, RECOVERY_CAUSES } from "../../../client/protocol/stores.ts";
import {
  JOB_ATTEMPTS_MAX,
  KEY_LENGTH_MAX,
  LABELS_MAX,
  LIFE_MS_MAX,
  LIFE_MS_MIN,
  LIST_NAMES_DEFAULT,
  LIST_NAMES_MAX,
  LOCK_NAME_BYTES_MAX,
  NAMES_PER_REQUEST_MAX,
  PRIORITY_MAX,
  SLOTS_MAX,
  TEXT_BYTES_MAX,
  VALUE_BYTES_MAX,
  WAIT_MS_MAX,
  WORD_BYTES_MAX,
} from "../../../client/protocol/limits.ts";
import type { Operation } from "../../../client/protocol/messages.ts";
import { MODE_ALIASES, MODES } from "../../../client/protocol/modes.ts";
import {
  type FieldSchema,
  OPERATIONS,
  type OperationSchema,
  RECORDS,
} from "../../../client/protocol/operations.ts";
import { SOFTWARE_VERSION } from "../../../client/protocol/version.ts";
import { PERMISSIONS } from "../../auth/access.ts";
import { STATUS_OF } from "./problem.ts";
import { NOT_IN_BODIES } from "./request.ts";

export interface RestOperation {
  readonly id: string;
  readonly method: string;
  readonly path: string;
  readonly summary: string;
  readonly description: string;
  readonly parameters: readonly (keyof typeof PARAMETERS)[];
  /** The schema name of the request body, if any. */
  readonly body?: string;
  /** The schema name of the response. Absent for the event stream and for this document. */
  readonly response?: string;
  /** The HTTP status on success. */
  readonly status: number;
  /** Possible errors in addition to {@link COMMON_ERRORS} and {@link BODY_ERRORS}. */
  readonly refusals: readonly ErrorCode[];
}

/** Errors that any operation can return. */
export const COMMON_ERRORS: readonly ErrorCode[] = [
  "BAD_REQUEST",
  "UNAUTHENTICATED",
  "DENIED",
  "LIMIT",
  "DRAINING",
  "INTERNAL",
];

/** Errors that any operation with a request body can return: reading the body may time out. */
export const BODY_ERRORS: readonly ErrorCode[] = ["TIMEOUT"];

const STORE: readonly ErrorCode[] = ["STORE_UNAVAILABLE"];
const OWN_LOCK: readonly ErrorCode[] = ["NOT_HELD", ...STORE];
const CHANGING: readonly ErrorCode[] = ["STALE_TOKEN", "STALE_VERSION", ...OWN_LOCK];
const WAITING: readonly ErrorCode[] = [
  "BUSY",
  "TIMEOUT",
  "CANCELLED",
  "DEADLOCK",
  "SESSION_GONE",
];

/** All operations of `/v1`. */
export const REST_OPERATIONS: readonly RestOperation[] = [
  operation("acquireLock", "POST /v1/locks", {
    summary: "Acquire a lock",
    description: "Locks one name, or several atomically. The lock expires after `ttl` unless you renew it. " +
      "Keep the returned `lock` and `key` for later requests.",
    parameters: ["idempotency", "ownKey"],
    body: "AcquireRequest",
    status: 201,
    response: "Grant",
    refusals: [...WAITING, "SUPERSEDED", ...OWN_LOCK],
  }),
  operation("getLock", "GET /v1/locks/{lock}", {
    summary: "Get a lock",
    description: "Returns the current mode, fencing token and expiry of a lock that you hold.",
    response: "HeldLock",
    refusals: OWN_LOCK,
  }),
  operation("releaseLock", "DELETE /v1/locks/{lock}", {
    summary: "Release a lock",
    description: "Frees the lock for the next waiter, once any minimum hold has elapsed.",
    parameters: ["lock", "key", "leaseToken", "leaseVersion"],
    response: "LockReference",
    refusals: CHANGING,
  }),
  operation("getLease", "GET /v1/lease", {
    summary: "Get a lock by its name and key",
    description: "Like `getLock`, for a caller that does not have the lock id.",
    parameters: ["key", "leaseName", "leaseToken"],
    response: "HeldLock",
    refusals: ["STALE_TOKEN", ...OWN_LOCK],
  }),
  operation("renewLease", "POST /v1/lease/renew", {
    summary: "Renew a lock by its name and key",
    description: "Like `renewLock`, for a caller that does not have the lock id.",
    parameters: ["key"],
    body: "RenewLeaseRequest",
    response: "HeldLock",
    refusals: CHANGING,
  }),
  operation("startAttempt", "POST /v1/lease/attempt", {
    summary: "Start an attempt on a lock",
    description: "Gives the lock a higher `token`, without letting a waiter in. From then on every change " +
      "requires that token, so earlier attempts can no longer renew, release or write a value.",
    parameters: ["key"],
    body: "StartAttemptRequest",
    response: "HeldLock",
    refusals: ["STALE_TOKEN", ...OWN_LOCK],
  }),
  operation("releaseLease", "DELETE /v1/lease", {
    summary: "Release a lock by its name and key",
    description: "Like `releaseLock`, for a caller that does not have the lock id. A key that you chose " +
      "requires `token`.",
    parameters: ["key", "leaseName", "leaseToken", "leaseVersion"],
    response: "LockReference",
    refusals: CHANGING,
  }),
  operation("cancelLease", "POST /v1/lease/cancel", {
    summary: "Cancel an acquire by its key",
    description:
      "Ends the wait of an acquire that supplied this key, or acts like `releaseLease` if it was granted.",
    parameters: ["key", "leaseName", "leaseToken", "leaseVersion"],
    response: "LockReference",
    refusals: CHANGING,
  }),
  operation("jobPeriod", "POST /v1/jobs/period", {
    summary: "Find the current period of a schedule",
    description: "Validates the schedule. Wait no longer than `wait` for the lock of the job.",
    body: "JobPeriodRequest",
    response: "JobPeriod",
    refusals: STORE,
  }),
  operation("startJob", "POST /v1/locks/{lock}/start", {
    summary: "Start a run of a scheduled job",
    description: "The job has the name of the lock. If `run` is false, `skipped` gives the reason.",
    body: "StartJobRequest",
    response: "StartJobResponse",
    refusals: OWN_LOCK,
  }),
  operation("finishJob", "POST /v1/locks/{lock}/finish", {
    summary: "Record the outcome of a run",
    description: "Responds once the outcome is durable. Release the lock afterwards.",
    body: "FinishJobRequest",
    response: "LockReference",
    refusals: OWN_LOCK,
  }),
  operation("listJobs", "GET /v1/jobs", {
    summary: "List scheduled jobs",
    description: "Returns one page of jobs, each with its status and its last ten runs.",
    parameters: ["pattern", "prefix", "after"],
    response: "JobList",
    refusals: STORE,
  }),
  operation("pauseJob", "POST /v1/jobs/pause", {
    summary: "Pause a job",
    description:
      "The job is skipped and raises no alerts until it is resumed. Requires the break permission.",
    parameters: ["name"],
    response: "PauseJobResponse",
    refusals: STORE,
  }),
  operation("resumeJob", "POST /v1/jobs/resume", {
    summary: "Resume a paused job",
    description: "The job is next expected at its next scheduled time. Requires the break permission.",
    parameters: ["name"],
    response: "PauseJobResponse",
    refusals: STORE,
  }),
  operation("removeJob", "DELETE /v1/jobs", {
    summary: "Remove a retired job",
    description: "Deletes the record of a job that is not running. Requires the break permission.",
    parameters: ["name"],
    response: "RemoveJobResponse",
    refusals: ["BUSY", ...STORE],
  }),
  operation("renewLock", "POST /v1/locks/{lock}/renew", {
    summary: "Renew a lock",
    description:
      "Restarts the TTL. Call this well before `expiresIn` elapses. Shortening requires `version`.",
    body: "RenewRequest",
    response: "HeldLock",
    refusals: CHANGING,
  }),
  operation("convertLock", "POST /v1/locks/{lock}/convert", {
    summary: "Change the mode of a lock",
    description: "The conversion is atomic. The lock stays held in its current mode while the request waits.",
    body: "ConvertRequest",
    response: "ConvertResponse",
    refusals: [...WAITING, ...CHANGING],
  }),
  operation("verifyLock", "POST /v1/locks/{lock}/verify", {
    summary: "Verify that a lock is still held",
    description: "Checks the lock against the store. A lost lock is never reacquired.",
    body: "VerifyRequest",
    response: "VerifyResponse",
    refusals: ["STALE_TOKEN", ...OWN_LOCK],
  }),
  operation("setLockValue", "PUT /v1/locks/{lock}/value", {
    summary: "Set the value of a lock",
    description: "Stores a string on the name. Later holders receive it with their grant.",
    body: "ValueRequest",
    response: "ValueResponse",
    refusals: CHANGING,
  }),
  operation("listNames", "GET /v1/names", {
    summary: "List locked names",
    description: "Returns one page of the names that have holders or waiters.",
    parameters: ["pattern", "prefix", "after", "limit"],
    response: "NameList",
    refusals: STORE,
  }),
  operation("getName", "GET /v1/who", {
    summary: "Get the state of a name",
    description: "Returns the holders and waiters of a name, and whether it is free.",
    parameters: ["name"],
    response: "NameDetails",
    refusals: STORE,
  }),
  operation("listBlockers", "GET /v1/blockers", {
    summary: "List who is in the way",
    description: "Returns the holders, limits and cycles behind which requests are stuck or keep giving up.",
    parameters: ["prefix"],
    response: "BlockerList",
  }),
  operation("explainName", "GET /v1/explain", {
    summary: "Explain why a name is blocked",
    description: "Follows the chain of holders and waiters that starts at a name.",
    parameters: ["name"],
    response: "Explanation",
    refusals: STORE,
  }),
  operation("getHistory", "GET /v1/history", {
    summary: "List past and present holds and waits",
    description: "Returns the latest matching entries, oldest first. `gaps` lists what may be missing.",
    parameters: [
      "pattern",
      "since",
      "until",
      "limit",
      "token",
      "client",
      "granted",
      "notable",
      "minWait",
      "minHold",
    ],
    response: "History",
    refusals: ["UNSUPPORTED", ...STORE],
  }),
  operation("getTop", "GET /v1/top", {
    summary: "Rank names by the time spent waiting",
    description: "Without `name`, groups names such as `order/123` as `order/*`.",
    parameters: ["pattern", "since", "until", "limit", "sort"],
    response: "Ranking",
    refusals: ["UNSUPPORTED", ...STORE],
  }),
  operation("getOverview", "GET /v1/overview", {
    summary: "Count holds, waits, failures and losses over time",
    description: "Returns at most `limit` intervals. The default range is the last 24 hours.",
    parameters: ["pattern", "since", "until", "limit"],
    response: "Overview",
    refusals: ["UNSUPPORTED", ...STORE],
  }),
  operation("breakLock", "POST /v1/break", {
    summary: "Break a lock",
    description:
      "Forcibly releases the locks with the given name and token. The holder may still be running.",
    body: "BreakRequest",
    response: "BreakResponse",
    refusals: ["STALE_TOKEN", ...OWN_LOCK],
  }),
  operation("setLimit", "PUT /v1/limit", {
    summary: "Limit a semaphore",
    description:
      "Lowers the size for all requests, including those that are waiting. 0 pauses the semaphore. Holders keep their slots. Requires the break permission.",
    body: "LimitRequest",
    response: "LimitResponse",
    refusals: ["LIMIT", ...STORE],
  }),
  operation("clearLimit", "DELETE /v1/limit", {
    summary: "Remove the limit of a semaphore",
    description: "Succeeds even if there is no limit. Requires the break permission.",
    parameters: ["name"],
    response: "LimitResponse",
    refusals: STORE,
  }),
  operation("listSessions", "GET /v1/sessions", {
    summary: "List sessions",
    description: "Returns one page of this server's sessions. Requires the admin permission.",
    parameters: ["after", "limit"],
    response: "SessionList",
  }),
  operation("kickSession", "POST /v1/kick", {
    summary: "Terminate a session",
    description: "Closes a session and releases its locks. Requires the admin permission.",
    body: "KickRequest",
    response: "KickResponse",
    refusals: ["SESSION_GONE", ...STORE],
  }),
  operation("getAccess", "GET /v1/access", {
    summary: "Get your identity and permissions",
    description: "Returns the subject of your access key, and what the key may do. Requires no permission.",
    parameters: ["accessName"],
    response: "Access",
  }),
  operation("getHealth", "GET /v1/health", {
    summary: "Check the health of the cluster",
    description: "Checks every server, and their database. Requires the monitor or admin permission.",
    response: "Health",
  }),
  operation("getStatus", "GET /v1/status", {
    summary: "Get the server status",
    description: "Returns the version, store, limits and usage. Requires the monitor or admin permission.",
    response: "Status",
  }),
  operation("getStatistics", "GET /v1/statistics", {
    summary: "Get recent lock statistics",
    description:
      "Returns samples for the last ten minutes, oldest first. Requires the monitor or admin permission.",
    response: "Statistics",
  }),
  operation("drainServer", "POST /v1/drain", {
    summary: "Shut the server down gracefully",
    description: "Stops the server as SIGTERM does. Leases pass to another server, or survive a restart. " +
      "Requires the admin permission.",
    body: "EmptyRequest",
    status: 202,
    response: "DrainResponse",
  }),
  operation("streamEvents", "GET /v1/events", {
    summary: "Stream lock events",
    description: "Sends lock events as Server-Sent Events. Use `Last-Event-ID` to resume after a disconnect.",
    parameters: ["pattern", "prefix", "lastEventId"],
  }),
  operation("getOpenApiDocument", "GET /v1/openapi.json", {
    summary: "Get the OpenAPI document",
    description: "Returns this API description in OpenAPI 3.1 format.",
  }),
];

function operation(
  id: string,
  rest: string,
  about: Pick<RestOperation, "summary" | "description"> & Partial<RestOperation>,
): RestOperation {
  const [method = "", path = ""] = rest.split(" ");
  const parameters = path.includes("{lock}") ? ["lock", "key"] as const : [];
  return { id, method: method.toLowerCase(), path, parameters, status: 200, refusals: [], ...about };
}

/** HTTP-level errors, which all have the code BAD_REQUEST. */
const HTTP_ERRORS = {
  406: "The Accept header does not allow the response's content type",
  413: "The request body exceeds the server's size limit (frameBytesMax)",
  415: "The request body is not application/json",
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
      summary: "HTTP API of the distrilock distributed lock manager",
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
  const { id, summary, description, parameters, body } = operation;
  return {
    operationId: id,
    summary,
    description,
    ...(parameters.length > 0 ? { parameters: parameters.map((name) => PARAMETERS[name]) } : {}),
    ...(body === undefined ? {} : {
      requestBody: {
        required: hasRequiredFields(body),
        content: { "application/json": { schema: ref(body), ...BODY_EXAMPLES[body] } },
      },
    }),
    responses: { [operation.status]: success(operation), ...refusals(operation) },
  };
}

/** Without these, API tools build an example from all fields, some of which exclude each other. */
const BODY_EXAMPLES: Readonly<Record<string, { readonly example: object }>> = {
  AcquireRequest: { example: { name: "invoice/42", ttl: "30s", reason: "rebill" } },
  JobPeriodRequest: { example: { schedule: "0 3 * * *" } },
  StartJobRequest: { example: { schedule: "0 3 * * *" } },
};

/** Whether a body has required fields. */
function hasRequiredFields(body: string): boolean {
  const { required, oneOf } = SCHEMAS[body]!;
  return required !== undefined || oneOf !== undefined;
}

function success({ response, id, status }: RestOperation): object {
  const description = status === 201 ? "Lock acquired" : status === 202 ? "Accepted" : "Success";
  if (id === "streamEvents") {
    return {
      description: "An event stream. The data of each event is an EventData object.",
      content: { "text/event-stream": { schema: TEXT } },
    };
  }
  const schema = response === undefined ? { type: "object" } : ref(response);
  const headers = status === 201 ? { headers: { Location: { schema: TEXT } } } : {};
  return { description, ...headers, content: { "application/json": { schema } } };
}

function refusals({ refusals: own, body }: RestOperation): Record<string, object> {
  const meanings = new Map<number, string[]>();
  const codes = new Set<ErrorCode>([...COMMON_ERRORS, ...own, ...(body === undefined ? [] : BODY_ERRORS)]);
  for (const code of codes) {
    const status = STATUS_OF[code];
    meanings.set(status, [...meanings.get(status) ?? [], `${code}: ${ERROR_CODES[code]}`]);
  }
  meanings.set(406, [HTTP_ERRORS[406]]);
  if (body !== undefined) meanings.set(413, [HTTP_ERRORS[413]]).set(415, [HTTP_ERRORS[415]]);
  const content = { "application/problem+json": { schema: ref("Problem") } };
  return Object.fromEntries(
    [...meanings].map(([status, texts]) => [status, { description: texts.join("\n\n"), content }]),
  );
}

type Schema = { readonly [keyword: string]: unknown };

/** Schemas keyed by field name or by field type. */
type Schemas = Readonly<Record<string, Schema>>;

const TEXT = { type: "string" };
const INTEGER = { type: "integer" };
const COUNT = { type: "integer", minimum: 0 };
const BOOLEAN = { type: "boolean" };
const TOKEN = { type: "integer", minimum: 0, maximum: Number.MAX_SAFE_INTEGER, description: "Fencing token" };
const VERSION = {
  type: "integer",
  minimum: 1,
  maximum: Number.MAX_SAFE_INTEGER,
  description: "The version of the lock, which rises with every renewal, conversion and value",
};
const KEY = { type: "string", minLength: 1, maxLength: KEY_LENGTH_MAX, pattern: "^[!-~]+$" };
const TIME = { type: "integer", description: "Unix time in milliseconds, by the server's clock" };
const DURATION = { type: "integer", minimum: LIFE_MS_MIN, maximum: LIFE_MS_MAX, description: "Milliseconds" };
/** Requests also accept a duration as a string with a unit. */
const MS_OR_STRING = {
  type: ["integer", "string"],
  description:
    "Milliseconds, or a string with units. A number from 1 to 999 (for `wait`, to 99) needs a unit.",
  pattern: DURATION_SYNTAX.source,
  examples: [30_000, "30s", "1h30m"],
};
const TIME_OR_AGE = {
  ...MS_OR_STRING,
  description: "Unix time in milliseconds, or a duration before now",
  examples: [1_763_725_200_000, "1h30m"],
};
const EXPIRES_IN = {
  ...COUNT,
  description: "Milliseconds for which the lock is guaranteed, from this response",
};

/** Schemas for the field types of requests. */
const REQUEST_TYPES: Schemas = {
  name: ref("LockName"),
  names: {
    type: "array",
    items: ref("LockName"),
    minItems: 1,
    description: `At most ${NAMES_PER_REQUEST_MAX} distinct names. Duplicates are ignored.`,
  },
  mode: { enum: [...MODES, ...Object.keys(MODE_ALIASES)] },
  wait: {
    ...MS_OR_STRING,
    minimum: 0,
    maximum: WAIT_MS_MAX,
    description:
      `Time to wait, up to the server's httpWaitMsMax. Default: 0 (try once). ${MS_OR_STRING.description}`,
  },
  life: { ...DURATION, ...MS_OR_STRING, minimum: 1 },
  minimumHold: { ...DURATION, ...MS_OR_STRING, minimum: 0 },
  period: { ...DURATION, ...MS_OR_STRING },
  priority: { type: "integer", minimum: -PRIORITY_MAX, maximum: PRIORITY_MAX },
  elapsed: { type: "integer", minimum: 0 },
  rankingOrder: { enum: RANKING_ORDERS },
  declaredKind: { enum: ["job", "leader"] },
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
  slotLimit: { type: "integer", minimum: 0, maximum: SLOTS_MAX },
  id: { ...TOKEN, minimum: 1 },
  flag: BOOLEAN,
  time: COUNT,
  count: COUNT,
  attempts: { type: "integer", minimum: 1, maximum: JOB_ATTEMPTS_MAX },
  outcome: { enum: ["succeeded", "failed", "interrupted", "timed-out"] },
  output: TEXT,
  session: TEXT,
};

/** Schemas for the field types of responses. */
const RESPONSE_TYPES: Schemas = {
  id: INTEGER,
  priority: INTEGER,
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
  guarantee: { enum: GUARANTEES },
  runState: { enum: ["running", "succeeded", "failed", "interrupted", "timed-out", "died"] },
  recoveryCause: { enum: RECOVERY_CAUSES },
  healthState: { enum: ["healthy", "degraded"] },
  serverRole: { enum: ["active", "standby", "down"] },
  etcdRole: { enum: ["leader", "follower", "voter", "learner", "down"] },
  jobStatus: { enum: ["ok", "pending", "running", "failed", "overdue", "paused", "postdated"] },
  skipReason: { enum: ["succeeded", "exhausted", "missed", "deferred", "paused", "postdated"] },
  blockerCause: {
    enum: ["holder", "slots", "minimum-hold", "reservation", "limit", "pause", "external", "cycle", "hidden"],
  },
  kind: { enum: ["lease", "job", "leader"] },
  historyOutcome: { enum: Object.keys(HISTORY_OUTCOMES) },
  periodState: { enum: ["running", "stopped", "crashed", "unknown"] },
  periodCause: { enum: ["failover", "outage"] },
  connection: { enum: ["connected", "detached"] },
  labels: { type: "object", additionalProperties: TEXT },
  numbers: { type: "object", additionalProperties: { type: "number" } },
};

const PARAMETERS = {
  lock: parameter("path", "lock", "The `lock` id from the acquire response"),
  name: { ...parameter("query", "name", "The lock name", ref("LockName")), required: true },
  accessName: parameter("query", "name", "List the permissions for this name", ref("LockName")),
  prefix: parameter("query", "prefix", "Include only names with this prefix"),
  pattern: parameter(
    "query",
    "name",
    "A name pattern: `*` matches any text, `\\` escapes `*`, `/` or itself, and a trailing `/` means `/*`",
  ),
  since: parameter("query", "since", "The start of the time range", TIME_OR_AGE),
  until: parameter("query", "until", "The end of the time range", TIME_OR_AGE),
  token: parameter("query", "token", "Only the holds with this fencing token", REQUEST_TYPES.id),
  client: parameter("query", "client", "Only clients whose `name@host` contains this text"),
  granted: parameter("query", "granted", "Only requests that were granted", BOOLEAN),
  minWait: parameter("query", "minWait", "Only requests that waited this many ms or more", {
    type: "integer",
    minimum: 0,
  }),
  minHold: parameter("query", "minHold", "Only holds of this many ms or more", {
    type: "integer",
    minimum: 0,
  }),
  sort: parameter("query", "sort", "The column to sort by. Default: `waited`.", { enum: RANKING_ORDERS }),
  notable: parameter(
    "query",
    "notable",
    "Only losses, failed waits, and requests of a second or more",
    BOOLEAN,
  ),
  after: parameter("query", "after", "Pagination cursor: the `next` value from the previous page"),
  limit: {
    name: "limit",
    in: "query",
    description: "Maximum number of results per page",
    schema: { type: "integer", minimum: 1, maximum: LIST_NAMES_MAX, default: LIST_NAMES_DEFAULT },
  },
  key: {
    ...parameter("header", "Distrilock-Key", "The `key` from the acquire response", KEY),
    required: true,
  },
  ownKey: parameter(
    "header",
    "Distrilock-Key",
    "A key of your own for the lock. If the key already has the lock, that is extended and `new` is false.",
    KEY,
  ),
  leaseName: parameter(
    "query",
    "name",
    "The lock name. Optional if the key has only one lock.",
    ref("LockName"),
  ),
  leaseToken: parameter("query", "token", "Fail unless the lock has this fencing token", TOKEN),
  leaseVersion: parameter("query", "version", "Fail if the lock has changed since this version", VERSION),
  idempotency: parameter(
    "header",
    "Idempotency-Key",
    "A unique, unguessable string such as a UUID. A retry with the same key never acquires a second lock.",
    KEY,
  ),
  lastEventId: parameter(
    "header",
    "Last-Event-ID",
    "Resume after this event id. If events were missed, the stream sends a `resync` event.",
  ),
};

function parameter(location: string, name: string, description: string, schema: Schema = TEXT): Schema {
  return { name, in: location, ...(location === "path" ? { required: true } : {}), schema, description };
}

/** Response records that become named schemas. All others are inlined. */
const NAMES: Readonly<Record<string, string>> = {
  party: "Party",
  cycleParty: "CycleParty",
  blocker: "Blocker",
  nameState: "NameState",
  fenced: "GrantedName",
  valueBlock: "Value",
  job: "Job",
  jobRun: "JobRun",
  historyEntry: "HistoryEntry",
};

function ref(name: string): Schema {
  return { $ref: `#/components/schemas/${name}` };
}

/** An object schema that allows unknown fields, because later versions may add fields to responses. */
function open(properties: Schemas, required: readonly string[] = Object.keys(properties)): Schema {
  return { type: "object", properties, ...(required.length > 0 ? { required } : {}) };
}

/**
 * An object schema that rejects unknown fields, for request bodies. Defaults are given in descriptions,
 * because client generators treat a field with `default` as required.
 */
function closed(properties: Schemas, required?: readonly string[]): Schema {
  return { ...open(properties, required), additionalProperties: false };
}

/** Builds the schema of a response or nested record. `own` adds or overrides fields for HTTP. */
function response(fields: FieldSchema, own: Schemas = {}): Schema {
  const properties = Object.entries(fields).map((
    [name, fieldType],
  ) => [name, responseType(fieldType.replace("?", ""))]);
  const required = Object.keys(fields).filter((name) => !fields[name]!.endsWith("?"));
  const all = [...new Set([...required, ...Object.keys(own)])];
  return open({ ...Object.fromEntries(properties), ...own }, all);
}

function responseType(fieldType: string): Schema {
  if (fieldType.endsWith("[]")) return { type: "array", items: responseType(fieldType.slice(0, -2)) };
  const name = NAMES[fieldType];
  if (name !== undefined) return ref(name);
  return RESPONSE_TYPES[fieldType] ?? response(RECORDS[fieldType as keyof typeof RECORDS]);
}

/** Builds a request body schema from the native request's fields, omitting those not allowed in a body. */
function body(operation: Operation, descriptions: Readonly<Record<string, string>> = {}): Schema {
  const { fields, defaults = {} }: OperationSchema = OPERATIONS[operation];
  const names = Object.keys(fields).filter((name) => !NOT_IN_BODIES.includes(name));
  const properties = names.map((name) => {
    const schema = REQUEST_TYPES[fields[name]!.replace("?", "")];
    const description = descriptions[name];
    return [name, description === undefined ? schema : { ...schema, description }];
  });
  const required = names.filter((name) => !fields[name]!.endsWith("?") && !(name in defaults));
  return closed(Object.fromEntries(properties), required);
}

const LEASE_TOKEN = {
  ...REQUEST_TYPES.id,
  description: "The fencing token. Required once the lock has an attempt.",
};

/** Like {@link body}, with the `version` that protects a lock from late requests. */
function versionedBody(operation: Operation, { isRequired }: { readonly isRequired: boolean }): Schema {
  const { properties, required = [] } = body(operation) as { properties: Schemas; required?: string[] };
  const description = isRequired
    ? "The `version` of the latest response about this lock"
    : "The `version` of the latest response about this lock. Without it, the renewal can only extend the lock.";
  const all = { ...properties, token: LEASE_TOKEN, version: { ...VERSION, description } };
  return closed(all, isRequired ? [...required, "version"] : required);
}

const LOCK = { lock: TEXT };
const HELD = {
  lock: { type: "string", description: "The lock id for use in URLs. It is not a secret." },
  session: TEXT,
  name: TEXT,
  mode: ref("Mode"),
  token: TOKEN,
  guarantee: RESPONSE_TYPES.guarantee!,
  ttl: DURATION,
  expires: TIME,
  expiresIn: EXPIRES_IN,
  version: VERSION,
};
const HELD_OPTIONAL = {
  slot: COUNT,
  attempt: COUNT,
  keptUntil: TIME,
  value: ref("Value"),
  all: responseType("fenced[]"),
};
const { properties: ACQUIRE } = body("acquire", {
  mode: "The lock mode. Default: EX (exclusive).",
  ttl: "Milliseconds until the lock expires unless renewed. Default: 30,000, or `atLeast` if longer.",
  any: "Acquire only this many of `names`, whichever are free first",
  slots: "Use the name as a semaphore with this many slots",
  take: "The number of semaphore slots to acquire. Default: 1. Taking all of them ignores a limit.",
  atLeast: "Minimum hold in milliseconds, even after a release. At most the server's graceMsMax.",
  priority: "Pass the waiters with a lower priority. Default: 0.",
  supersede: "Cancel your earlier waiting requests for the same names that also set this",
  kind: "Show the lock as that of a job or a leader, whose waiters are no sign of contention",
});

const PERIOD_DESCRIPTIONS = {
  schedule: "A cron expression such as `0 3 * * *`, or several that are separated by semicolons",
  every: "Instead of `schedule`: a fixed period below 28 days, aligned to the clock",
  tz: "An IANA time zone",
  cronTz: "The zone to use if neither `tz` nor `schedule` names one. Default: the zone that the job has.",
  localTz: "The zone of a new job for which no other field names one. Default: UTC.",
  now: "The caller's clock in Unix milliseconds, which selects the period. Default: the server's.",
  waited: "Milliseconds since the caller was invoked. Default: 0.",
};
const SCHEDULE_OR_EVERY = { oneOf: [{ required: ["schedule"] }, { required: ["every"] }] };

const SCHEMAS: Schemas = {
  Mode: { enum: MODES },
  LockName: {
    type: "string",
    minLength: 1,
    maxLength: LOCK_NAME_BYTES_MAX,
    description: `Up to ${LOCK_NAME_BYTES_MAX} bytes of UTF-8 without control characters`,
    pattern: "^[^\\u0000-\\u001f\\u007f-\\u009f\\u202a-\\u202e\\u2066-\\u2069]+$",
  },
  Reason: { type: "string", minLength: 1, maxLength: TEXT_BYTES_MAX },
  ...Object.fromEntries(
    Object.entries(NAMES).map((
      [fieldType, name],
    ) => [name, response(RECORDS[fieldType as keyof typeof RECORDS])]),
  ),
  AcquireRequest: {
    ...closed({
      ...ACQUIRE as Schemas,
      attempt: { ...COUNT, description: "Also start this attempt, as `startAttempt` does" },
      attemptId: { ...TEXT, description: "As in `startAttempt`" },
      onlyNew: {
        ...BOOLEAN,
        description: "Fail with 423 if the key already holds or awaits one of the names",
      },
      mustRenew: {
        ...BOOLEAN,
        description:
          "Expire after 10 s unless renewed, so that a grant to a frozen caller does not last a whole `ttl`",
      },
      client: { ...response(RECORDS.profile), additionalProperties: false },
    }, []),
    oneOf: [{ required: ["name"] }, { required: ["names"] }],
  },
  RenewRequest: versionedBody("renew", { isRequired: false }),
  RenewLeaseRequest: versionedBody("renewLease", { isRequired: false }),
  StartAttemptRequest: body("startAttempt", {
    attempt: "Your queue's attempt number. A lower one than the current is refused.",
    attemptId: "A new random string for each delivery, which then gets its own token even if its number is " +
      "the current one. Without it, the current number counts as a resend.",
    token: "The token that the lock had before its first attempt, or a later one",
    ttl: "Extend the lock to at least this many milliseconds. Default: its current `ttl`.",
  }),
  ConvertRequest: versionedBody("convert", { isRequired: true }),
  VerifyRequest: closed({ token: LEASE_TOKEN }, []),
  ValueRequest: versionedBody("set", { isRequired: true }),
  JobPeriodRequest: { ...body("jobPeriod", PERIOD_DESCRIPTIONS), ...SCHEDULE_OR_EVERY },
  JobPeriod: response(OPERATIONS.jobPeriod.response),
  StartJobRequest: {
    ...body("startJob", {
      ...PERIOD_DESCRIPTIONS,
      attempts: "The most runs in one period, on all hosts together. Default: 3.",
      startNext: "If the job is new, wait for its next scheduled time",
      force: "Run even if the job would be skipped",
    }),
    ...SCHEDULE_OR_EVERY,
  },
  StartJobResponse: response(OPERATIONS.startJob.response),
  FinishJobRequest: body("finishJob", {
    signal: "The name of the signal that has ended the command, such as `SIGKILL`",
    errorType: "The name of the exception's type",
    error: "The output or message of a failure. With `capture`, the last 2 KB are kept.",
    capture: "Store `error`, which everyone who may read the job then sees",
  }),
  PauseJobResponse: response(OPERATIONS.pauseJob.response),
  BlockerList: response(OPERATIONS.blockers.response),
  JobList: response(OPERATIONS.jobs.response),
  RemoveJobResponse: response(OPERATIONS.removeJob.response),
  BreakRequest: body("break"),
  LimitRequest: body("setLimit"),
  LimitResponse: response(OPERATIONS.setLimit.response),
  KickRequest: body("kick"),
  EmptyRequest: closed({}),
  Grant: open(
    {
      ...HELD,
      ...HELD_OPTIONAL,
      key: TEXT,
      new: { ...BOOLEAN, description: "False if the key that you supplied already had this lock" },
      warning: { ...TEXT, description: "Set if `wait` was probably meant as seconds" },
    },
    [...Object.keys(HELD), "key", "new"],
  ),
  HeldLock: open({ ...HELD, ...HELD_OPTIONAL }, Object.keys(HELD)),
  LockReference: open(LOCK),
  ConvertResponse: response(OPERATIONS.convert.response, { ...LOCK, version: VERSION }),
  ValueResponse: open({ ...LOCK, version: VERSION }),
  VerifyResponse: response(OPERATIONS.verify.response, LOCK),
  NameDetails: response(OPERATIONS.who.response, {
    free: { ...BOOLEAN, description: "True if the name has no holders other than in NL mode" },
  }),
  NameList: response(OPERATIONS.list.response),
  Explanation: response(OPERATIONS.explain.response),
  History: response(OPERATIONS.history.response),
  Ranking: response(OPERATIONS.top.response),
  Overview: response(OPERATIONS.overview.response),
  BreakResponse: response(OPERATIONS.break.response),
  SessionList: response(OPERATIONS.sessions.response),
  KickResponse: open({ session: TEXT }),
  Health: response(OPERATIONS.health.response),
  Status: response(OPERATIONS.status.response),
  Access: open({
    subject: { type: ["string", "null"], description: "Null if the server has no access keys" },
    anonymous: { ...BOOLEAN, description: "Whether the server has access keys, and you sent none" },
    permissions: {
      type: "array",
      items: { enum: [...PERMISSIONS] },
      description: "Your permissions for `name`, or else for at least one name",
    },
    readsAll: { ...BOOLEAN, description: "Whether you may read every name" },
    fingerprint: { ...TEXT, description: "Changes when your permissions change" },
  }),
  Statistics: open({
    step: { ...COUNT, description: "The sampling interval in milliseconds" },
    samples: { type: "array", items: open({ locks: COUNT, waiters: COUNT, grants: COUNT }) },
    current: open({ locks: COUNT, waiters: COUNT, grants: COUNT }),
  }),
  DrainResponse: response(OPERATIONS.drain.response),
  Problem: open({
    type: TEXT,
    title: TEXT,
    status: INTEGER,
    detail: { type: "string", description: "A human-readable message. Match on `code` instead of this." },
    code: { enum: Object.keys(ERROR_CODES) },
    blockedBy: responseType("party[]"),
    retryAfter: {
      ...COUNT,
      description: "With BUSY and TIMEOUT: the milliseconds until a retry can succeed, if known",
    },
    cycle: responseType("cycleParty[]"),
    version: { ...VERSION, description: "With STALE_VERSION: the current version of the lock" },
  }, ["type", "title", "status", "detail", "code"]),
  EventData: open({ event: TEXT, name: TEXT, party: ref("Party"), reason: TEXT }, ["event"]),
};
