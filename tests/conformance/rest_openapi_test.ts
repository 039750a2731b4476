// Checks that the OpenAPI document and the daemon have the same routes, and that responses match the schemas.
import { deepEqual, equal, ok } from "node:assert/strict";
import { Validator } from "@seriousme/openapi-schema-validator";
import { Ajv2020 } from "ajv/dist/2020.js";
import type { ErrorCode } from "../../client/protocol/codes.ts";
import {
  BODY_ERRORS,
  COMMON_ERRORS,
  openApiDocument,
  REST_OPERATIONS,
} from "../../server/api/rest/openapi.ts";
import { SYSTEM_CLOCK } from "../../server/runtime/clock.ts";
import { openHistory } from "../../server/history/open.ts";
import { STATUS_OF } from "../../server/api/rest/problem.ts";
import type { HttpContext } from "../../server/api/rest/context.ts";
import { createApp } from "../../server/api/rest/routes.ts";
import { startDaemon } from "../support/daemon/daemon.ts";
import {
  type RestBody,
  type RestGrant,
  type RestOptions,
  RestPeer,
  type RestResponse,
} from "../support/daemon/rest_peer.ts";
import { withLimit } from "../support/daemon/limits.ts";

// Round-trip through JSON to see the document as clients do.
const DOCUMENT: RestBody = JSON.parse(JSON.stringify(openApiDocument()));

/** Converts a route path to OpenAPI path syntax. */
function documented(path: string): string {
  return path.replace(/:(\w+)/g, "{$1}").replace(/\*$/, "{name}");
}

Deno.test("[H-19] routes and OpenAPI operations correspond one to one", () => {
  // Stubs suffice, because registering routes does not call into the daemon.
  const parts = {
    limits: {},
    keySecret: new Uint8Array(32),
    sessions: { clock: SYSTEM_CLOCK, store: { map: () => new Map() }, all: () => [] },
    batch: (work: () => void) => work(),
  } as unknown as HttpContext;
  const routes = createApp(parts).routes
    .filter(({ method, path }) => method !== "ALL" && path.startsWith("/v1/"))
    .map(({ method, path }) => `${method.toLowerCase()} ${documented(path)}`);
  const operations = Object.entries(DOCUMENT.paths).flatMap(([path, methods]) =>
    Object.keys(methods as object).map((method) => `${method} ${path}`)
  );
  deepEqual([...new Set(routes)].sort(), operations.sort());
  const ids = Object.values(DOCUMENT.paths).flatMap((methods) =>
    Object.values(methods as object).map(({ operationId }) => operationId)
  );
  equal(new Set(ids).size, ids.length);
});

Deno.test("[H-19] the document is valid OpenAPI 3.1", async () => {
  const validator = new Validator();
  const { valid, errors } = await validator.validate(structuredClone(DOCUMENT));
  ok(valid, JSON.stringify(errors));
  equal(validator.version, "3.1");
});

Deno.test("[H-19] generated clients can omit fields that have a default", () => {
  // Generators such as openapi-typescript treat a field with `default` as required.
  const withDefault = Object.entries<RestBody>(DOCUMENT.components.schemas).flatMap((
    [name, { properties }],
  ) =>
    Object.entries<RestBody>(properties ?? {}).filter(([, field]) => "default" in field).map(([field]) =>
      `${name}.${field}`
    )
  );
  deepEqual(withDefault, []);
});

const AJV = new Ajv2020({ strict: true, allErrors: true, allowUnionTypes: true, strictRequired: false });
AJV.addSchema({ $id: "distrilock", ...DOCUMENT }, "distrilock");
AJV.addVocabulary(["openapi", "info", "servers", "security", "paths", "components"]);

/** Validates a value against a schema in the document. */
function check(pointer: string, value: unknown): string {
  const validate = AJV.getSchema(`distrilock#${pointer}`);
  ok(validate, pointer);
  return validate(value) ? "" : AJV.errorsText(validate.errors);
}

function escaped(text: string): string {
  return encodeURIComponent(text.replaceAll("~", "~0").replaceAll("/", "~1"));
}

/** An operation as the document describes it. */
interface Operation {
  readonly pointer: string;
  readonly responses: Readonly<Record<string, { readonly content?: Readonly<Record<string, unknown>> }>>;
}

function operationOf(id: string): Operation {
  const { path, method } = REST_OPERATIONS.find((operation) => operation.id === id)!;
  const { responses } = DOCUMENT.paths[path][method];
  return { pointer: `/paths/${escaped(path)}/${method}`, responses };
}

/** Validates responses and records which statuses each operation returned. */
class ResponseValidator {
  readonly statuses = new Map<string, Set<number>>();
  readonly #peer: RestPeer;

  constructor(peer: RestPeer) {
    this.#peer = peer;
  }

  /** Calls a documented operation and validates the response. */
  async call(id: string, line: string, options: RestOptions = {}): Promise<RestResponse> {
    const result = await this.#peer.request(line, options);
    this.validate(id, result);
    return result;
  }

  validate(id: string, { status, headers, body }: RestResponse): void {
    const { pointer, responses } = operationOf(id);
    const response = responses[status];
    ok(response, `${id} is not documented to return ${status}: ${JSON.stringify(body)}`);
    const type = headers.get("content-type") ?? "";
    ok(response.content && Object.hasOwn(response.content, type), `${id} ${status} has the type ${type}`);
    equal(
      check(`${pointer}/responses/${status}/content/${escaped(type)}/schema`, body),
      "",
      `${id} ${status}: ${JSON.stringify(body)}`,
    );
    this.statuses.set(id, (this.statuses.get(id) ?? new Set()).add(status));
  }
}

Deno.test("[H-19] responses match the documented schemas and statuses", async () => {
  await using daemon = await startDaemon({
    requires: "one server",
    flags: [withLimit("httpWaitMsMax", 60_000), withLimit("frameBytesMax", 4_096)],
    openHistory,
  });
  const peer = new RestPeer(daemon);
  const validator = new ResponseValidator(peer);
  await exerciseLockRoutes(validator);
  await exerciseLimitRoutes(validator);
  await exerciseLeaseRoutes(validator, peer);
  await exerciseNameRoutes(validator, peer);
  await sendInvalidRequests(validator, await peer.acquire({ name: "bad" }));
  await requestMissingResources(validator);
  await exerciseDrain(validator, peer);
  await daemon.daemon.stopped;
  await using withoutHistory = await startDaemon({ directory: daemon.directory });
  const others = new ResponseValidator(new RestPeer(withoutHistory));
  for (
    const [id, line] of [
      ["getHistory", "GET /v1/history"],
      ["getTop", "GET /v1/top"],
      ["getOverview", "GET /v1/overview"],
    ] as const
  ) {
    validator.statuses.get(id)!.add((await others.call(id, line)).status);
  }
  checkStatusCoverage(validator);
});

async function exerciseLimitRoutes(validator: ResponseValidator): Promise<void> {
  for (const limit of [2, 0, -1]) {
    await validator.call("setLimit", "PUT /v1/limit", { body: { name: "pool", limit } });
  }
  await validator.call("listNames", "GET /v1/names?name=pool");
  await validator.call("clearLimit", "DELETE /v1/limit?name=pool");
  await validator.call("clearLimit", "DELETE /v1/limit");
}

async function exerciseLockRoutes(validator: ResponseValidator): Promise<void> {
  const body = {
    names: ["x", "a"],
    owner: "o",
    reason: "r",
    labels: { l: "v" },
    client: { name: "c", host: "h" },
  };
  const { body: several } = await validator.call("acquireLock", "POST /v1/locks", { body });
  await validator.call("getLock", `GET /v1/locks/${several.lock}`, { key: several.key });
  const refused = await validator.call("acquireLock", "POST /v1/locks", { body: { name: "x" } });
  equal(refused.status, 423);
  await validator.call("acquireLock", "POST /v1/locks", { body: { name: "x", wait: "10ms" } });
  await validator.call("releaseLock", `DELETE /v1/locks/${several.lock}`, { key: several.key });
  const { body: { lock, key, version: staleVersion } } = await validator.call(
    "acquireLock",
    "POST /v1/locks",
    {
      body: { name: "x" },
    },
  );
  const path = `/v1/locks/${lock}`;
  const change = async (id: string, line: string, fields: object) => {
    const { body: { version } } = await validator.call("getLock", `GET ${path}`, { key });
    await validator.call(id, line, { key, body: { ...fields, version } });
    await validator.call(id, line, { key, body: { ...fields, version: staleVersion } });
  };
  await change("convertLock", `POST ${path}/convert`, { mode: "PR", wait: "10ms" });
  const other = await validator.call("acquireLock", "POST /v1/locks", { body: { name: "x", mode: "PR" } });
  await change("convertLock", `POST ${path}/convert`, { mode: "EX" });
  await change("convertLock", `POST ${path}/convert`, { mode: "EX", wait: "10ms" });
  await validator.call("releaseLock", `DELETE /v1/locks/${other.body.lock}`, { key: other.body.key });
  await change("convertLock", `POST ${path}/convert`, { mode: "EX" });
  await change("renewLock", `POST ${path}/renew`, {});
  await validator.call("verifyLock", `POST ${path}/verify`, { key });
  await change("setLockValue", `PUT ${path}/value`, { value: "v" });
  await validator.call("releaseLock", `DELETE ${path}?version=${staleVersion}`, { key });
  await validator.call("getLock", `GET ${path}`, { key });
  const { body: work } = await validator.call("acquireLock", "POST /v1/locks", {
    body: { name: "w" },
  });
  const workPath = `/v1/locks/${work.lock}`;
  await validator.call("startJob", `POST ${workPath}/start`, { key: work.key, body: { every: "1h" } });
  await validator.call("removeJob", "DELETE /v1/jobs?name=w");
  await validator.call("finishJob", `POST ${workPath}/finish`, {
    key: work.key,
    body: { outcome: "succeeded" },
  });
  await validator.call("listJobs", "GET /v1/jobs");
  await validator.call("jobPeriod", "POST /v1/jobs/period", { body: { schedule: "@daily" } });
  await validator.call("jobPeriod", "POST /v1/jobs/period", { body: { schedule: "soon" } });
  await validator.call("pauseJob", "POST /v1/jobs/pause?name=w");
  await validator.call("pauseJob", "POST /v1/jobs/pause");
  await validator.call("listJobs", "GET /v1/jobs");
  await validator.call("resumeJob", "POST /v1/jobs/resume?name=w");
  await validator.call("resumeJob", "POST /v1/jobs/resume");
  await validator.call("listJobs", "GET /v1/jobs?color=red");
  await validator.call("removeJob", "DELETE /v1/jobs?name=w");
  await validator.call("releaseLock", `DELETE ${workPath}`, { key: work.key });
  for (const [id, line] of lockRoutes(lock)) {
    const body = id === "convertLock" ? { mode: "PR" } : id === "setLockValue" ? { value: "v" } : undefined;
    await validator.call(id, line, { key: "x", body });
    await validator.call(id, line.replace(lock, "gone.1"), { key: "x", body });
    await validator.call(id, line, { body });
  }
}

async function exerciseLeaseRoutes(validator: ResponseValidator, peer: RestPeer): Promise<void> {
  const { key, token } = await peer.acquire({ name: "leased" });
  const body = { name: "leased", wait: 60_000, supersede: true };
  const older = validator.call("acquireLock", "POST /v1/locks", { body });
  await peer.untilWaiting("leased", 1);
  const newer = validator.call("acquireLock", "POST /v1/locks", { body });
  equal((await older).status, 409);
  const [{ session }] = (await peer.request("GET /v1/who?name=leased")).body.waiting;
  await peer.request("POST /v1/kick", { body: { session, reason: "stuck" } });
  equal((await newer).status, 410);
  // A stale token, the right one, and the right one after the release.
  for (const each of [token - 1, token, token]) {
    await validator.call("getLease", `GET /v1/lease?name=leased&token=${each}`, { key });
    await validator.call("renewLease", "POST /v1/lease/renew", {
      key,
      body: { name: "leased", token: each },
    });
    await validator.call("releaseLease", `DELETE /v1/lease?name=leased&token=${each}`, { key });
  }
  const attempted = await peer.acquire({ name: "attempted" });
  for (const attempt of [2, 1]) {
    await validator.call("startAttempt", "POST /v1/lease/attempt", { key: attempted.key, body: { attempt } });
  }
  await validator.call("verifyLock", `POST /v1/locks/${attempted.lock}/verify`, { key: attempted.key });
  await validator.call("startAttempt", "POST /v1/lease/attempt", { key, body: { attempt: 1 } });
  const cancelled = await peer.acquire({ name: "leased" });
  await validator.call("cancelLease", `POST /v1/lease/cancel?token=${token}`, { key: cancelled.key });
  await validator.call("cancelLease", "POST /v1/lease/cancel", { key: cancelled.key });
  await validator.call("cancelLease", "POST /v1/lease/cancel", { key: cancelled.key });
}

function lockRoutes(lock: string): readonly [id: string, line: string][] {
  return [
    ["getLock", `GET /v1/locks/${lock}`],
    ["releaseLock", `DELETE /v1/locks/${lock}`],
    ["renewLock", `POST /v1/locks/${lock}/renew`],
    ["convertLock", `POST /v1/locks/${lock}/convert`],
    ["verifyLock", `POST /v1/locks/${lock}/verify`],
    ["startJob", `POST /v1/locks/${lock}/start`],
    ["finishJob", `POST /v1/locks/${lock}/finish`],
    ["setLockValue", `PUT /v1/locks/${lock}/value`],
  ];
}

async function exerciseNameRoutes(validator: ResponseValidator, peer: RestPeer): Promise<void> {
  const controller = new AbortController();
  const body = { name: "x", wait: 60_000, owner: "w" };
  const wait = peer.request("POST /v1/locks", { body, signal: controller.signal }).catch(() => undefined);
  await peer.untilWaiting("x", 1);
  await validator.call("getName", "GET /v1/who?name=x");
  await validator.call("explainName", "GET /v1/explain?name=x");
  await validator.call("listBlockers", "GET /v1/blockers");
  await validator.call("listNames", "GET /v1/names?prefix=x&limit=1");
  const { body: { sessions } } = await validator.call("listSessions", "GET /v1/sessions?limit=10");
  await validator.call("getHistory", "GET /v1/history?limit=1000");
  await validator.call("getTop", "GET /v1/top");
  await validator.call("getOverview", "GET /v1/overview");
  await validator.call("getStatus", "GET /v1/status");
  await validator.call("getStatistics", "GET /v1/statistics");
  await validator.call("getAccess", "GET /v1/access?name=x");
  await validator.call("getHealth", "GET /v1/health");
  await validator.call("getOpenApiDocument", "GET /v1/openapi.json");
  controller.abort();
  await wait;
  await peer.untilWaiting("x", 0);
  const reason = "stuck";
  const { token } = (await peer.request("GET /v1/who?name=x")).body.held[0];
  await validator.call("breakLock", "POST /v1/break", { body: { name: "x", token: token - 1, reason } });
  await validator.call("breakLock", "POST /v1/break", { body: { name: "x", token, reason } });
  await validator.call("breakLock", "POST /v1/break", { body: { name: "x", token, reason } });
  const { body: { session } } = await validator.call("acquireLock", "POST /v1/locks", {
    body: { name: "k" },
  });
  for (let twice = 0; twice < 2; twice++) {
    await validator.call("kickSession", "POST /v1/kick", { body: { session, reason } });
  }
  ok(sessions.length > 0);
}

/** Calls every operation in ways that cause HTTP-level errors. */
async function sendInvalidRequests(validator: ResponseValidator, { lock, key }: RestGrant): Promise<void> {
  for (const { id, method, path, body } of REST_OPERATIONS) {
    const line = `${method.toUpperCase()} ${path.replace("{lock}", lock).replace("{name}", "a")}`;
    const ways: RestOptions[] = [
      { headers: { accept: "image/png" } },
      { headers: { origin: "https://evil.example" } },
    ];
    if (body !== undefined) {
      ways.push({ key, body: "x", headers: { "content-type": "text/plain" } });
      ways.push({ key, body: " ".repeat(5_000) });
      ways.push({ key, body: { dance: 1 } });
    }
    for (const options of ways) await validator.call(id, line, options);
    await validator.call(id, `${line}?dance=1`, body === undefined ? {} : { key, body: {} });
  }
}

async function requestMissingResources(validator: ResponseValidator): Promise<void> {
  const idempotent = { headers: { "idempotency-key": "k" }, body: { name: "i" } };
  const { body: { lock, key } } = await validator.call("acquireLock", "POST /v1/locks", idempotent);
  await validator.call("releaseLock", `DELETE /v1/locks/${lock}`, { key });
  equal((await validator.call("acquireLock", "POST /v1/locks", idempotent)).status, 404);
  equal(
    (await validator.call("acquireLock", "POST /v1/locks", { body: { name: "i", wait: 60_001 } })).status,
    400,
  );
}

async function exerciseDrain(validator: ResponseValidator, peer: RestPeer): Promise<void> {
  await peer.acquire({ name: "last" });
  const waiting = validator.call("acquireLock", "POST /v1/locks", { body: { name: "last", wait: 60_000 } });
  await peer.untilWaiting("last", 1);
  await validator.call("drainServer", "POST /v1/drain");
  equal((await waiting).status, 503);
}

/** Statuses that this test does not trigger, with their causes. */
const UNTESTED_STATUSES: Readonly<Record<number, string>> = {
  401: "authentication, which no flag of this test turns on",
  499: "the client has disconnected, so it cannot see the response",
  500: "an internal error",
  503: "a draining daemon [H-15], or an unavailable store",
  429: "connectionsMax: [H-20] has a test of its own",
  408: "a body that does not come: [H-1] has a test of its own",
};
/** Errors that occur only in a race, or when a pending conversion is kicked. */
const RARE: Readonly<Record<string, readonly number[]>> = {
  convertLock: [409, 410],
};

function checkStatusCoverage({ statuses }: ResponseValidator): void {
  for (const { id, status, refusals, body } of REST_OPERATIONS) {
    const codes: ErrorCode[] = [...COMMON_ERRORS, ...refusals, ...(body === undefined ? [] : BODY_ERRORS)];
    const expected = new Set([status, 406, ...codes.map((code) => STATUS_OF[code])]);
    if (body !== undefined) { for (const one of [413, 415]) expected.add(one); }
    const missing = [...expected].filter((one) => !statuses.get(id)?.has(one));
    const unexplained = missing.filter((one) =>
      !Object.hasOwn(UNTESTED_STATUSES, one) && !RARE[id]?.includes(one)
    );
    deepEqual(unexplained, id === "streamEvents" ? [200] : [], id);
  }
}

Deno.test("[H-19] the request schemas accept valid requests and reject invalid ones", () => {
  const schema = "/components/schemas/AcquireRequest";
  for (const good of [{ name: "/ä b" }, { names: ["a", "b"], mode: "shared", wait: 0, ttl: "100ms" }]) {
    equal(check(schema, good), "", JSON.stringify(good));
  }
  for (const name of ["", "a\nb", "\x7f", "x".repeat(1_025)]) {
    ok(check(schema, { name }) !== "", name);
  }
  for (const bad of [{}, { name: "a", names: ["b"] }, { name: "a", tll: 1 }, { name: "a", mode: "ex" }]) {
    ok(check(schema, bad) !== "", JSON.stringify(bad));
  }
});
