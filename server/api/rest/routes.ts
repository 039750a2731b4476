/**
 * The HTTP router, with one handler table per section of `docs/internals/http.md`. DoubleDutch and Terraform
 * routes are in `../compat/`, and WebSocket upgrades are in `server/net/http.ts`.
 *
 * @module
 */
import { RegExpRouter } from "hono/router/reg-exp-router";
import type { Fields } from "../../../client/protocol/codec.ts";
import type { HistoryRequest } from "../../history/queries.ts";
import type { JobRequest } from "../../jobs/jobs.ts";
import { publicExplanation } from "../../lock/paths.ts";
import { type Check, describeChecks, isHealthy } from "../../observe/health.ts";
import { STATISTICS_STEP_MS } from "../../observe/statistics.ts";
import { EXPOSITION_TYPE } from "../../observe/metrics.ts";
import { Refusal } from "../../runtime/refusal.ts";
import type { AdministrationVerb, Administrator } from "../../session/administration.ts";
import { executeOnce } from "../../session/async_session.ts";
import type { Lease } from "../../session/leases.ts";
import type { Sessions } from "../../session/sessions.ts";
import { ASSETS } from "../../web/assets.ts";
import { dutchRoutes } from "../compat/double_dutch.ts";
import type { Handler, HttpContext, Routes } from "./context.ts";
import { EventStreams } from "./events.ts";
import { findById, leaseRoutes } from "./leases.ts";
import { openApiDocument } from "./openapi.ts";
import { badRequest, ownStatusOf, problemResponse } from "./problem.ts";
import { authenticate, type HttpRequest, percentDecoded, readRest, type RequestHandler } from "./request.ts";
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
    ...nameRoutes(context),
    ...historyRoutes(context),
    ...jobRoutes(context),
    ...daemonRoutes(context),
    "GET /v1/events": (request) => streams.handle(request),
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
      context.log.error("http.failed", { error });
      const message = "Internal error. See the server log.";
      return problemResponse({ code: "INTERNAL", message });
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
  "/v1/events",
  "/v1/explain",
  "/v1/history",
  "/v1/jobs",
  "/v1/jobs/pause",
  "/v1/jobs/resume",
  "/v1/lease",
  "/v1/lease/cancel",
  "/v1/names",
  "/v1/sessions",
  "/v1/top",
  "/v1/who",
];

/** Validates and authenticates a `/v1/` request before routing. Throws a {@link Refusal}. */
function admit(request: HttpRequest, { gate }: Sessions): void {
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
  authenticate(request, gate);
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

/** Routes for inspecting names and breaking locks (section 3). */
function nameRoutes(context: HttpContext): Routes {
  const who = ({ client }: HttpRequest, fields: Fields) =>
    executeOnce(context, client, "described", readRest("who", fields), (described) => {
      const { state, external, paths } = described;
      const free = external === null && state.held.every(({ mode }) => mode === "NL");
      return json({ ...state, free, external, paths });
    });
  const explain = ({ client }: HttpRequest, fields: Fields) =>
    executeOnce(context, client, "explained", readRest("explain", fields), ({ names }) => {
      return json({ names: names.map(publicExplanation) });
    });
  return {
    "GET /v1/names": (request) => {
      const command = readRest("list", request.queryFields("limit"));
      return executeOnce(
        context,
        request.client,
        "listed",
        command,
        ({ names, next }) => json({ names, next }),
      );
    },
    // HTTP clients and proxies rewrite paths that contain `..` or `//`, but leave the query alone.
    "GET /v1/who": (request) => who(request, request.queryFields()),
    "GET /v1/explain": (request) => explain(request, request.queryFields()),
    "POST /v1/break": async (request) => {
      const command = readRest("break", request.bodyFields());
      const { parties } = await executeOnce(context, request.client, "broken", command);
      return json({ broken: parties });
    },
  };
}

/** Routes for the lock history. */
function historyRoutes({ history }: HttpContext): Routes {
  const fieldsOf = (request: HttpRequest) =>
    request.queryFields("since", "until", "limit", "token", "granted", "notable");
  const execute = async ({ caller }: HttpRequest, command: HistoryRequest) => {
    const result = await history.execute(caller, command);
    if ("code" in result) throw new Refusal(result);
    return json(result);
  };
  return {
    "GET /v1/history": (request) => execute(request, readRest("history", fieldsOf(request))),
    "GET /v1/top": (request) => execute(request, readRest("top", fieldsOf(request))),
  };
}

/** Routes for scheduled jobs [H-47] [H-60] [H-61]. */
function jobRoutes({ jobs, leases }: HttpContext): Routes {
  const execute = ({ client }: HttpRequest, command: JobRequest, lock?: Lease) => {
    const caller = { access: client.access, client: client.profile, ...lock && { id: lock.sessionId } };
    const result = jobs.execute(caller, command);
    if ("code" in result) throw new Refusal(result);
    return result;
  };
  return {
    "POST /v1/locks/:lock/start": (request) => {
      const lock = findById(request, leases);
      const command = readRest("startJob", request.bodyFields(), { lock: lock.request });
      return json(execute(request, command, lock));
    },
    "POST /v1/locks/:lock/finish": (request) => {
      const lock = findById(request, leases);
      execute(request, readRest("finishJob", request.bodyFields(), { lock: lock.request }), lock);
      return json({ lock: lock.id });
    },
    "GET /v1/jobs": (request) => json(execute(request, readRest("jobs", request.queryFields()))),
    "POST /v1/jobs/period": (request) => json(execute(request, readRest("jobPeriod", request.bodyFields()))),
    "POST /v1/jobs/pause": (request) => json(execute(request, readRest("pauseJob", request.queryFields()))),
    "POST /v1/jobs/resume": (request) => json(execute(request, readRest("resumeJob", request.queryFields()))),
    "DELETE /v1/jobs": (request) => json(execute(request, readRest("removeJob", request.queryFields()))),
  };
}

/** Administrative routes (section 4). */
function daemonRoutes({ administration, statistics, sessions, batch }: HttpContext): Routes {
  const requireAdmin = ({ client, forwarding }: HttpRequest, verb: AdministrationVerb): Administrator => {
    const administrator = administration.authorize({
      access: client.access,
      client: client.profile,
      forwarding,
    }, verb);
    if ("code" in administrator) throw new Refusal(administrator);
    return administrator;
  };
  return {
    "GET /v1/status": (request) => json(requireAdmin(request, "status").status()),
    "GET /v1/statistics": (request) => {
      requireAdmin(request, "status");
      return json({ step: STATISTICS_STEP_MS, samples: statistics.samples });
    },
    "GET /v1/health": async (request) => json(await requireAdmin(request, "health").health()),
    "GET /v1/sessions": (request) => {
      const command = readRest("sessions", request.queryFields("limit"));
      return json(requireAdmin(request, "sessions").list(command));
    },
    "POST /v1/kick": (request) => {
      const { session, reason } = readRest("kick", request.bodyFields());
      const administrator = requireAdmin(request, "kick");
      if (!sessions.find(session)) {
        const message = `Session "${session}" was not found.`;
        throw new Refusal({ code: "SESSION_GONE", message });
      }
      batch(() => administrator.kick({ session, reason }));
      return json({ session });
    },
    "POST /v1/drain": (request) => {
      readRest("drain", request.bodyFields());
      return json({ closesIn: requireAdmin(request, "drain").drain() }, 202);
    },
  };
}

/**
 * Routes for health checks and metrics. `/livez` and `/readyz` are unauthenticated, because probes send no
 * credentials and learn no more than a connection attempt would. `/metrics` reveals load, so it requires
 * read permission on at least one name, and it includes only the jobs that the caller may read.
 */
function monitoringRoutes({ monitoring, sessions }: HttpContext): Routes {
  return {
    // Liveness ignores the store, because restarting the daemon would not fix a store outage.
    "GET /livez": (request) => healthResponse(request, [{ name: "ping", fault: undefined }]),
    "GET /readyz": (request) => healthResponse(request, monitoring.readiness()),
    "GET /metrics": async (request) => {
      const caller = authenticate(request, sessions.gate);
      if (!caller.allowsUnderPrefix("read", "")) {
        const state = caller.ended ?? `${caller.subject} needs read permission on at least one name`;
        throw new Refusal({ code: "DENIED", message: `Cannot read metrics: ${state}.` });
      }
      const headers = { "content-type": EXPOSITION_TYPE, "cache-control": "no-store" };
      return { status: 200, headers, body: await monitoring.metrics(caller) };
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
