/**
 * The HTTP router, with one handler table per section of `docs/internals/http.md`. DoubleDutch and Terraform
 * routes are in `../compat/`, and WebSocket upgrades are in `server/net/http.ts`.
 *
 * @module
 */
import { createHash } from "node:crypto";
import { RegExpRouter } from "hono/router/reg-exp-router";
import type { Fields } from "../../../client/protocol/codec.ts";
import { type Access, OPEN_ACCESS, type Permission, PERMISSIONS } from "../../auth/access.ts";
import { allowsOnDaemon, denialOfScrape } from "../../auth/permissions.ts";
import { visibilityRules, visibleTo } from "../../auth/redaction.ts";
import { publicExplanation } from "../../lock/paths.ts";
import { type Check, describeChecks, isHealthy } from "../../observe/health.ts";
import { STATISTICS_STEP_MS } from "../../observe/statistics.ts";
import { EXPOSITION_TYPE } from "../../observe/metrics.ts";
import { INTERNAL_ERROR, Refusal } from "../../runtime/refusal.ts";
import { executeOnce } from "../../session/single_request.ts";
import type { Caller } from "../../session/session.ts";
import type { Sessions } from "../../session/sessions.ts";
import { ASSETS } from "../../web/assets.ts";
import { dutchRoutes } from "../compat/double_dutch.ts";
import type { Call } from "../dispatcher.ts";
import type { Handler, HttpContext, Routes } from "./context.ts";
import { EventStreams } from "./events.ts";
import { jobRunRoutes } from "./jobs.ts";
import { leaseRoutes } from "./leases.ts";
import { openApiDocument } from "./openapi.ts";
import { badRequest, ownStatusOf, problemResponse } from "./problem.ts";
import {
  authenticate,
  type HttpRequest,
  percentDecoded,
  readRest,
  type RequestHandler,
  withTimes,
} from "./request.ts";
import { type HttpResponse, json } from "./response.ts";
import { terraformRoutes } from "../compat/terraform.ts";

/** Handles all HTTP requests except WebSocket upgrades. */
export interface HttpApp {
  readonly routes: readonly { readonly method: string; readonly path: string }[];
  readonly handle: RequestHandler;
}

export function createApp(context: HttpContext): HttpApp {
  const streams = new EventStreams(context);
  const all: Routes = {
    ...leaseRoutes(context),
    ...jobRunRoutes(context),
    ...nameRoutes(context),
    ...callRoutes(context),
    "GET /v1/events": (request) => streams.handle(request),
    "GET /v1/access": accessResponse,
    ...staticRoutes(),
    ...monitoringRoutes(context),
    ...dutchRoutes(context),
    ...terraformRoutes(context),
  };
  const router = new RegExpRouter<Handler>();
  const routes = Object.entries(all).map(([line, handler]) => {
    const [method = "", path = ""] = line.split(" ");
    router.add(method, path.replace("*", ":name{.+}"), handler);
    return { method, path };
  });
  const find = (method: string, path: string) =>
    router.match(method, path) as [[Handler, ParamIndexes][], string[]];
  const handle = async (request: HttpRequest): Promise<HttpResponse> => {
    const { method, path } = request;
    try {
      if (path.startsWith("/v1/")) admit(request, context.sessions);
      // HEAD runs the GET handler. The HTTP server omits the body.
      const [[found], values] = find(method === "HEAD" ? "GET" : method, path);
      if (!found) return unmatchedResponse(request, METHODS.filter((one) => find(one, path)[0].length > 0));
      const [handler, indexes] = found;
      request.params = decodeParams(indexes, values);
      return await handler(request);
    } catch (error) {
      if (error instanceof Refusal) return problemResponse(error.error, { status: ownStatusOf(error) });
      context.log.error("http.internal_error", { error });
      return problemResponse(INTERNAL_ERROR);
    }
  };
  return { routes, handle };
}

/** Methods that a route can have; HEAD is handled as GET. */
const METHODS = ["GET", "POST", "PUT", "DELETE", "LOCK", "UNLOCK"];

/** Maps each path parameter to its index in the router's match array. */
type ParamIndexes = Readonly<Record<string, number>>;

function decodeParams(indexes: ParamIndexes, values: readonly string[]): Record<string, string> {
  const params: Record<string, string> = {};
  for (const name in indexes) {
    const text = values[indexes[name] as number];
    if (text !== undefined) params[name] = percentDecoded(text);
  }
  return params;
}

/** The paths that accept query parameters. Their handlers validate them. */
const WITH_QUERY = [
  "/v1/access",
  "/v1/blockers",
  "/v1/events",
  "/v1/explain",
  "/v1/history",
  "/v1/overview",
  "/v1/jobs",
  "/v1/jobs/pause",
  "/v1/jobs/resume",
  "/v1/lease",
  "/v1/lease/cancel",
  "/v1/limit",
  "/v1/names",
  "/v1/sessions",
  "/v1/top",
  "/v1/who",
];

/** Validates and authenticates a `/v1/` request before routing. Throws a {@link Refusal}. */
function admit(request: HttpRequest, { authenticator }: Sessions): void {
  const { method, path, query, headers } = request;
  const accept = headers.get("accept");
  const type = path === "/v1/events" ? "text/event-stream" : "application/json";
  if (!accepts(accept, type)) {
    throw badRequest(`The Accept header must allow ${type}, but is ${JSON.stringify(accept)}.`, 406);
  }
  // Reject unknown parameters, in particular keys, which must never appear in a URL.
  const hasQuery = WITH_QUERY.includes(path) || (method === "DELETE" && path.startsWith("/v1/locks/"));
  const [field] = query === "" || hasQuery ? [] : new URLSearchParams(query).keys();
  if (field !== undefined) throw badRequest(`Unknown field "${field}" in the query string.`);
  authenticate(request, authenticator);
}

/**
 * Whether an `Accept` header allows the type; without a header every type is allowed.
 *
 * Source: RFC 9110 section 12.5.1.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(accepts("text/html, application/*;q=0.5", "application/json"), true);
 * equal(accepts("text/html, application/json;q=0", "application/json"), false);
 * ```
 */
export function accepts(header: string | null, type: string): boolean {
  if (header === null || header === "*/*" || header.trim() === "") return true;
  const ranges = new Map(
    header.toLowerCase().split(",").map((range) => {
      const [name = "", ...parameters] = range.split(";").map((part) => part.trim());
      const quality = parameters.find((parameter) => parameter.startsWith("q="));
      return [name, quality === undefined || Number(quality.slice(2)) > 0];
    }),
  );
  // The most specific range that matches the type decides.
  return ranges.get(type) ?? ranges.get(type.replace(/\/.*/, "/*")) ?? ranges.get("*/*") ?? false;
}

/** Handles an unmatched request. `methods` lists the methods that the path does support. */
function unmatchedResponse({ method, path }: HttpRequest, methods: readonly string[]): HttpResponse {
  if (methods.length === 0) {
    const message = `No route matches ${path}.`;
    return problemResponse({ code: "BAD_REQUEST", message }, { status: 404 });
  }
  const allow = [...methods, ...(methods.includes("GET") ? ["HEAD"] : []), "OPTIONS"].join(", ");
  if (method === "OPTIONS") return { status: 204, headers: { allow } };
  const message = `Method ${method} is not allowed for ${path}. Use one of ${allow}.`;
  return problemResponse({ code: "BAD_REQUEST", message }, { status: 405, headers: { allow } });
}

/** Describes the caller's access: to one name, or else to at least one name [H-70]. */
function accessResponse(request: HttpRequest): HttpResponse {
  const { access } = request.caller;
  const fields = request.queryFields();
  // The only field is the same as that of `who`, but optional.
  const name = Object.keys(fields).length > 0 ? readRest("who", fields).name : undefined;
  const hasKeys = access.allows !== OPEN_ACCESS.allows;
  return json({
    subject: hasKeys ? access.subject : null,
    anonymous: hasKeys && !request.headers.has("authorization"),
    permissions: PERMISSIONS.filter((permission) => hasPermission(access, permission, name)),
    readsAll: visibilityRules(access) === null,
    // The rules themselves can mention names that the caller may not read.
    fingerprint: createHash("sha256").update(JSON.stringify(access.rules ?? [])).digest("base64url"),
  });
}

function hasPermission(access: Access, permission: Permission, name: string | undefined): boolean {
  if (permission === "admin" || permission === "monitor") return allowsOnDaemon(access, permission);
  return name === undefined ? access.allowsUnderPrefix(permission, "") : access.allows(permission, name);
}

/** Routes for inspecting names and breaking locks (section 3). */
function nameRoutes(context: HttpContext): Routes {
  return {
    "GET /v1/names": async (request) => {
      const command = readRest("list", request.queryFields("limit"));
      const { names, next } = await executeOnce(context, request.caller, "listed", command);
      return json({ names, next });
    },
    // HTTP clients and proxies rewrite paths that contain `..` or `//`, but leave the query alone.
    "GET /v1/who": async (request) => {
      const command = readRest("who", request.queryFields());
      const { state, external, paths } = await executeOnce(context, request.caller, "described", command);
      const free = external === null && state.held.every(({ mode }) => mode === "NL");
      return json({ ...state, free, external, paths });
    },
    "GET /v1/explain": async (request) => {
      const command = readRest("explain", request.queryFields());
      const { names } = await executeOnce(context, request.caller, "explained", command);
      return json({ names: names.map(publicExplanation) });
    },
    "POST /v1/break": async (request) => {
      const command = readRest("break", request.bodyFields());
      const { parties } = await executeOnce(context, request.caller, "broken", command);
      return json({ broken: parties });
    },
  };
}

/** Routes for the history, scheduled jobs [H-60] [H-61], limits and administration (section 4). */
function callRoutes({ dispatcher, sessions, statistics }: HttpContext): Routes {
  const call = (caller: Caller, op: Call["op"], fields: Fields) =>
    dispatcher.call(caller, readRest(op, fields) as Call);
  /** Handles an operation whose fields are in the query. The `typed` ones are integers or booleans. */
  const fromQuery = (op: Call["op"], ...typed: string[]): Handler => async (request) => {
    const nowMs = sessions.store.epochMs + sessions.clock.now();
    return json(await call(request.caller, op, withTimes(request.queryFields(...typed), nowMs)));
  };
  const fromBody = (op: Call["op"], status?: number): Handler => async (request) =>
    json(await call(request.caller, op, request.bodyFields()), status);
  const typedInHistory = ["since", "until", "limit", "token", "granted", "notable", "minWait", "minHold"];
  return {
    "GET /v1/history": fromQuery("history", ...typedInHistory),
    "GET /v1/overview": fromQuery("overview", ...typedInHistory),
    "GET /v1/top": fromQuery("top", ...typedInHistory),
    "GET /v1/blockers": fromQuery("blockers"),
    "GET /v1/jobs": fromQuery("jobs"),
    "POST /v1/jobs/period": fromBody("jobPeriod"),
    "POST /v1/jobs/pause": fromQuery("pauseJob"),
    "POST /v1/jobs/resume": fromQuery("resumeJob"),
    "DELETE /v1/jobs": fromQuery("removeJob"),
    "PUT /v1/limit": fromBody("setLimit"),
    "DELETE /v1/limit": fromQuery("clearLimit"),
    "GET /v1/status": fromQuery("status"),
    "GET /v1/statistics": (request) => {
      dispatcher.authorize(request.caller, readRest("status", {}));
      return json({ step: STATISTICS_STEP_MS, samples: statistics.samples, current: statistics.current });
    },
    "GET /v1/health": fromQuery("health"),
    "GET /v1/sessions": fromQuery("sessions", "limit"),
    "POST /v1/kick": async (request) => {
      const fields = request.bodyFields();
      await call(request.caller, "kick", fields);
      return json({ session: fields.session });
    },
    "POST /v1/drain": fromBody("drain", 202),
  };
}

/**
 * Routes for health checks and metrics. `/livez` and `/readyz` are unauthenticated, because probes send no
 * credentials and learn no more than a connection attempt would. Without the monitor permission, `/metrics`
 * includes only the jobs that the caller may read.
 */
function monitoringRoutes({ monitoring, sessions }: HttpContext): Routes {
  return {
    // Liveness ignores the store, because restarting the daemon would not fix a store outage.
    "GET /livez": (request) => healthResponse(request, [{ name: "ping", fault: undefined }]),
    "GET /readyz": (request) => healthResponse(request, monitoring.readiness()),
    "GET /metrics": async (request) => {
      const access = authenticate(request, sessions.authenticator);
      const denial = denialOfScrape(access);
      if (denial) throw new Refusal(denial);
      const headers = { "content-type": EXPOSITION_TYPE, "cache-control": "no-store" };
      const isVisible = allowsOnDaemon(access, "monitor") ? () => true : visibleTo(access);
      return { status: 200, headers, body: await monitoring.metrics(isVisible) };
    },
  };
}

/** Responds with `ok`, or lists every check if there is a failure, a warning or a `verbose` parameter. */
function healthResponse({ path, query }: HttpRequest, checks: readonly Check[]): HttpResponse {
  const isVerbose = new URLSearchParams(query).has("verbose");
  const isPerfect = checks.every(({ fault, warning }) => fault === undefined && warning === undefined);
  return {
    status: isHealthy(checks) ? 200 : 503,
    headers: { "content-type": "text/plain; charset=utf-8", "cache-control": "no-store" },
    body: isPerfect && !isVerbose ? "ok\n" : describeChecks(path.slice(1), checks),
  };
}

/**
 * Security headers for the web UI. The UI may only contact its own origin, cannot turn strings into markup or
 * code, and cannot be framed.
 *
 * Source: Content Security Policy Level 3, Trusted Types (W3C).
 */
const PAGE_HEADERS = {
  "content-security-policy":
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; " +
    "require-trusted-types-for 'script'; trusted-types 'none'",
  "cross-origin-opener-policy": "same-origin",
  "cross-origin-resource-policy": "same-origin",
  "referrer-policy": "no-referrer",
  "x-content-type-options": "nosniff",
  // Revalidate on every request, because upgrading the daemon changes the assets.
  "cache-control": "no-cache",
};

/** Routes for static content: the OpenAPI document and the web UI's assets. */
function staticRoutes(): Routes {
  const routes: Record<string, Handler> = {};
  const document = json(openApiDocument());
  routes["GET /v1/openapi.json"] = () => document;
  for (const [path, { type, text, tag }] of ASSETS) {
    const headers = { ...PAGE_HEADERS, etag: tag };
    routes[`GET ${path}`] = (request) => {
      const known = request.headers.get("if-none-match")?.split(",") ?? [];
      // A compressing proxy turns the ETag into a weak one (RFC 9110 section 13.1.2).
      const isKnown = known.some((each) => ["*", tag].includes(each.trim().replace(/^W\//, "")));
      if (isKnown) return { status: 304, headers };
      return { status: 200, headers: { ...headers, "content-type": type }, body: text };
    };
  }
  return routes;
}
