/**
 * The routes of the HTTP port: one table of handlers for each section of `docs/internals/http.md`, and the checks that
 * apply to all. Those of DoubleDutch are in `double_dutch.ts`, those of Terraform in `terraform.ts`,
 * WebSockets in `server/net/http.ts`.
 *
 * @module
 */
import { RegExpRouter } from "hono/router/reg-exp-router";
import type { Fault } from "../../../client/protocol/codes.ts";
import { covers } from "../../lock/mode.ts";
import { type Check, describeChecks, isHealthy } from "../../observe/health.ts";
import { HISTORY_STEP_MS } from "../../observe/history.ts";
import { EXPOSITION_TYPE } from "../../observe/metrics.ts";
import type { AdministrationVerb, Administrator } from "../../session/administration.ts";
import type { Sessions } from "../../session/sessions.ts";
import { ASSETS } from "../../web/assets.ts";
import { dutchRoutes } from "../compat/double_dutch.ts";
import type { Handler, HttpParts, Routes } from "./context.ts";
import { EventStreams } from "./events.ts";
import { askOnce, type HttpLock, HttpLocks, restOfWait } from "./locks.ts";
import { openApiDocument } from "./openapi.ts";
import { badRequest, problemAnswer, Refusal } from "./problem.ts";
import {
  type Answerer,
  callerOf,
  type HttpRequest,
  percentDecoded,
  readRest,
  readRestAcquire,
  readRestWait,
} from "./request.ts";
import { type Answer, json } from "./response.ts";
import { terraformRoutes } from "../compat/terraform.ts";

/** Answers all requests that are not WebSocket upgrades. */
export interface HttpApp {
  readonly routes: readonly { readonly method: string; readonly path: string }[];
  readonly answer: Answerer;
}

/** Makes the application from all routes. */
export function createApp(parts: HttpParts): HttpApp {
  const locks = new HttpLocks(parts);
  const streams = new EventStreams(parts);
  const all: Routes = {
    ...lockRoutes(parts, locks),
    ...nameRoutes(parts),
    ...daemonRoutes(parts),
    "GET /v1/events": (request) => streams.answer(request),
    ...documentRoutes(),
    ...operationRoutes(parts),
    ...dutchRoutes(parts, locks),
    ...terraformRoutes(parts, locks),
  };
  const router = new RegExpRouter<Handler>();
  const routes = Object.entries(all).map(([line, handler]) => {
    const [method = "", path = ""] = line.split(" ");
    router.add(method, path.replace("*", ":name{.+}"), handler);
    return { method, path };
  });
  const find = (method: string, path: string) =>
    router.match(method, path) as [[Handler, Places][], string[]];
  const answer = async (request: HttpRequest): Promise<Answer> => {
    const { method, path } = request;
    try {
      if (path.startsWith("/v1/")) admit(request, parts.sessions);
      // A HEAD is handled as a GET, and answered without the body.
      const [[found], values] = find(method === "HEAD" ? "GET" : method, path);
      if (!found) return answerUnknown(request, METHODS.filter((one) => find(one, path)[0].length > 0));
      const [handler, places] = found;
      request.params = decodeParams(places, values);
      return await handler(request);
    } catch (error) {
      if (error instanceof Refusal) return problemAnswer(error.error, { status: error.status });
      parts.log.error("http.failed", { error });
      const message = "Cannot answer: the daemon broke one of its own rules, its log says which";
      return problemAnswer({ code: "INTERNAL", message });
    }
  };
  return { routes, answer };
}

/** Methods that a route can have; HEAD is handled as GET. */
const METHODS = ["GET", "POST", "PUT", "DELETE", "LOCK", "UNLOCK"];

/** The indices of the path's parameters in the values of the router. */
type Places = Readonly<Record<string, number>>;

function decodeParams(places: Places, values: readonly string[]): Record<string, string> {
  const params: Record<string, string> = {};
  for (const name in places) {
    const text = values[places[name] as number];
    if (text !== undefined) params[name] = percentDecoded(text);
  }
  return params;
}

/** Paths whose operation has its fields in the query, and checks them. */
const WITH_QUERY = ["/v1/events", "/v1/names", "/v1/sessions"];

/** Checks the parts that all requests below `/v1/` have in common. Throws a {@link Refusal}. */
function admit(request: HttpRequest, { gate }: Sessions): void {
  const { path, query, headers } = request;
  const accept = headers.get("accept");
  const type = path === "/v1/events" ? "text/event-stream" : "application/json";
  if (!accepts(accept, type)) {
    throw badRequest(`Cannot answer in ${accept}: want to be asked for ${type}`, 406);
  }
  // Refuses unknown parameters, above all a key, which must not be in a URL.
  const [field] = query === "" || WITH_QUERY.includes(path) ? [] : new URLSearchParams(query).keys();
  if (field !== undefined) throw badRequest(`Cannot read field ${field}: no such field`);
  callerOf(request, gate);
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

/** Answers a request without a route: the path may exist with another method. */
function answerUnknown({ method, path }: HttpRequest, methods: readonly string[]): Answer {
  if (methods.length === 0) {
    const message = `Cannot find ${path}: no such route`;
    return problemAnswer({ code: "BAD_REQUEST", message }, { status: 404 });
  }
  const allow = [...methods, ...(methods.includes("GET") ? ["HEAD"] : []), "OPTIONS"].join(", ");
  if (method === "OPTIONS") return { status: 204, headers: { allow } };
  const message = `Cannot ${method} ${path}: want one of ${allow}`;
  return problemAnswer({ code: "BAD_REQUEST", message }, { status: 405, headers: { allow } });
}

/**
 * Returns the handlers for locks (section 2): acquire, read, renew, convert, verify, store a value, release.
 */
function lockRoutes(parts: HttpParts, locks: HttpLocks): Routes {
  const find = (request: HttpRequest) => findLock(request, locks);
  return {
    "POST /v1/locks": (request) => acquire(request, parts, locks),
    "GET /v1/locks/:lock": async (request) => json(describe(await find(request))),
    "DELETE /v1/locks/:lock": async (request) => {
      const lock = await find(request);
      await locks.release(lock);
      return json({ lock: lock.id });
    },
    "POST /v1/locks/:lock/done": async (request) => {
      const lock = await find(request);
      readRest("verify", request.bodyFields(), { lock: lock.request });
      const marked = lock.session.ask("value-set", { op: "set", lock: lock.request, done: true });
      await marked.then(() => locks.release(lock));
      return json({ lock: lock.id });
    },
    "POST /v1/locks/:lock/renew": async (request) => {
      const lock = await find(request);
      const command = readRest("renew", request.bodyFields(), { lock: lock.request });
      const { expires, ttlMs } = await lock.session.ask("renewed", command);
      lock.ttlMs = ttlMs;
      return json({ lock: lock.id, ttl: ttlMs, expires, expiresIn: locks.expiresInMs(lock, expires) });
    },
    "POST /v1/locks/:lock/convert": (request) => convert(request, parts, locks),
    "POST /v1/locks/:lock/verify": async (request) => {
      const { id, session, request: lock } = await find(request);
      const command = readRest("verify", request.bodyFields(), { lock });
      const { token } = await session.ask("verified", command);
      return json({ lock: id, token });
    },
    "PUT /v1/locks/:lock/value": async (request) => {
      const lock = await find(request);
      const command = readRest("set", request.bodyFields(), { lock: lock.request });
      const remember = () => lock.value = { text: command.value ?? "", valid: true };
      await lock.session.ask("value-set", command, remember);
      return json({ lock: lock.id });
    },
  };
}

/** Returns the lock of the path. Its key is in a header, since URLs end up in logs. */
function findLock(request: HttpRequest, locks: HttpLocks, waitMs?: number): Promise<HttpLock> {
  const { params, headers, caller, signal } = request;
  return locks.find(params.lock ?? "", { key: headers.get("distrilock-key"), caller, signal, waitMs });
}

/** Returns a held lock as it is now. Throws a {@link Refusal} when it has ended. */
function describe({ id, session, request, value }: HttpLock) {
  const held = session.holding(request);
  if (held) {
    // When it was asked for is not for HTTP clients.
    return { ...held, asked: undefined, lock: id, session: session.id, value };
  }
  const message = `Cannot find the lock ${JSON.stringify(id)}: it has ended`;
  throw new Refusal({ code: "NOT_HELD", message });
}

/** Acquires a lock, and answers with its grant and its key. */
async function acquire(
  request: HttpRequest,
  { limits, sessions }: HttpParts,
  locks: HttpLocks,
): Promise<Answer> {
  const { headers, signal, client } = request;
  const idempotencyKey = headers.get("idempotency-key") ?? undefined;
  if (idempotencyKey !== undefined && !/^[!-~]{1,255}$/.test(idempotencyKey)) {
    throw badRequest("Cannot read Idempotency-Key: want 1 to 255 printable ASCII characters");
  }
  const asked = readRestAcquire(request.bodyFields(), limits.httpWaitMsMax);
  const key = headers.get("distrilock-key") ?? undefined;
  const lock = await locks.acquire(asked, { ...client, signal, idempotencyKey, key });
  request.onUnsent = () => locks.unsent(lock);
  const { fenced: all } = await lock.granted;
  // It may have been converted or renewed since its grant, when the request is a repetition.
  const held = describe(lock);
  return json(
    {
      ...held,
      key: locks.keyOf(lock),
      guarantee: sessions.store.guarantee,
      ttl: lock.ttlMs,
      expiresIn: locks.expiresInMs(lock, held.expires),
      all: all.length > 1 ? all : undefined,
    },
    201,
    { location: `/v1/locks/${lock.id}` },
  );
}

/** Converts a lock. The wait is withdrawn when the client disconnects. */
async function convert(
  request: HttpRequest,
  { limits, sessions: { clock } }: HttpParts,
  locks: HttpLocks,
): Promise<Answer> {
  // Read before the lock is known: the search for that is part of the wait.
  const command = readRest("convert", request.bodyFields(), { lock: 1 });
  const waitMs = readRestWait(command.wait, limits.httpWaitMsMax);
  const sinceMs = clock.now();
  const held = await findLock(request, locks, waitMs);
  const { id, session, request: lock } = held;
  const wait = restOfWait(waitMs, clock.now() - sinceMs);
  // Another request of the session may have come since the search.
  session.goOnAs(request.caller);
  const before = session.holding(lock)?.mode ?? "NL";
  const converted = session.ask("converted", { ...command, lock, wait }, ({ mode, token, value }) => {
    if (!covers(before, mode)) held.value = value;
    return { lock: id, mode, token, value: held.value };
  });
  const conversion = session.lastRequest;
  const withdraw = () => session.cancel(conversion);
  if (request.signal.aborted) withdraw();
  request.signal.addEventListener("abort", withdraw);
  try {
    return json(await converted);
  } finally {
    request.signal.removeEventListener("abort", withdraw);
  }
}

/**
 * Returns the handlers for lock names (section 3): list them, read one, explain its waits, and break its
 * locks.
 */
function nameRoutes(parts: HttpParts): Routes {
  return {
    "GET /v1/names": (request) => {
      const command = readRest("list", request.queryFields("limit"));
      return askOnce(parts, request.client, "listed", command, ({ names, next }) => json({ names, next }));
    },
    "GET /v1/names/*": ({ client, params }) =>
      askOnce(parts, client, "described", readRest("who", params), (described) => {
        const { state, outside, outsideHolder, paths, done } = described;
        const free = outside === null && state.held.every(({ mode }) => mode === "NL");
        return json({ ...state, free, outside, outsideHolder, paths, done });
      }),
    "GET /v1/explain/*": ({ client, params }) =>
      askOnce(parts, client, "explained", readRest("explain", params), ({ names }) => json({ names })),
    "POST /v1/break": async (request) => {
      const command = readRest("break", request.bodyFields());
      const { parties } = await askOnce(parts, request.client, "broken", command);
      return json({ broken: parties });
    },
  };
}

/** The daemon and its sessions (section 4). */
function daemonRoutes({ administration, history, sessions, batch }: HttpParts): Routes {
  const admitted = ({ client }: HttpRequest, verb: AdministrationVerb): Administrator => {
    const administrator = administration.admit({ access: client.caller, client: client.profile }, verb);
    if ("code" in administrator) throw new Refusal(administrator);
    return administrator;
  };
  return {
    "GET /v1/status": (request) => json(admitted(request, "status").status()),
    "GET /v1/history": (request) => {
      admitted(request, "status");
      return json({ step: HISTORY_STEP_MS, samples: history.samples });
    },
    "GET /v1/sessions": (request) => {
      const command = readRest("sessions", request.queryFields("limit"));
      return json(admitted(request, "sessions").list(command));
    },
    "POST /v1/kick": async (request) => {
      const { session, reason } = readRest("kick", request.bodyFields());
      const administrator = admitted(request, "kick");
      if (!sessions.find(session)) {
        const message = `Cannot kick ${session}: there is no such session at this daemon`;
        throw new Refusal({ code: "SESSION_GONE", message });
      }
      const fault = await new Promise<Fault | undefined | void>((resolve) => {
        batch(() => resolve(administrator.kick({ session, reason })));
      });
      if (fault) throw new Refusal(fault);
      return json({ session });
    },
    "POST /v1/drain": (request) => {
      readRest("drain", request.bodyFields());
      return json({ closesIn: admitted(request, "drain").drain() }, 202);
    },
  };
}

/**
 * Returns the handlers for health checks and metrics, for operators. `/livez` and `/readyz` are open to all:
 * they reveal no more than a connection attempt does, and probes send no credentials. `/metrics` has no lock
 * names, but shows how busy the daemon is: it is for callers with the right to read some name.
 */
function operationRoutes({ operation, sessions }: HttpParts): Routes {
  return {
    // An answer is enough: a restart would not repair the store.
    "GET /livez": (request) => answerHealth(request, [{ name: "ping", fault: undefined }]),
    "GET /readyz": (request) => answerHealth(request, operation.readiness()),
    "GET /metrics": (request) => {
      const caller = callerOf(request, sessions.gate);
      if (!caller.allowsBelow("read", "")) {
        const state = caller.ended ?? `${caller.subject} has the right read for no name`;
        throw new Refusal({ code: "DENIED", message: `Cannot read metrics: ${state}` });
      }
      const headers = { "content-type": EXPOSITION_TYPE, "cache-control": "no-store" };
      return { status: 200, headers, body: operation.metrics() };
    },
  };
}

/** Answers `ok`, or with each check if one has a fault or the query is `verbose`. */
function answerHealth({ path, query }: HttpRequest, checks: readonly Check[]): Answer {
  const isVerbose = new URLSearchParams(query).has("verbose");
  const isPerfect = checks.every(({ fault, warning }) => fault === undefined && warning === undefined);
  return {
    status: isHealthy(checks) ? 200 : 503,
    headers: { "content-type": "text/plain; charset=utf-8", "cache-control": "no-store" },
    body: isPerfect && !isVerbose ? "ok\n" : describeChecks(path.slice(1), checks),
  };
}

/**
 * What a browser lets the web page do: load its own files and send requests to its own daemon. No text
 * becomes markup or code, and no other page may frame it.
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
  // Cached, but validated for each request: another version of the daemon has another page.
  "cache-control": "no-cache",
};

/**
 * Returns the handlers for the OpenAPI document and the files of the web page. They reveal nothing about
 * locks.
 */
function documentRoutes(): Routes {
  const routes: Record<string, Handler> = {};
  const document = json(openApiDocument());
  routes["GET /v1/openapi.json"] = () => document;
  for (const [path, { type, text, tag }] of ASSETS) {
    const headers = { ...PAGE_HEADERS, etag: tag };
    routes[`GET ${path}`] = (request) => {
      const known = request.headers.get("if-none-match")?.split(",") ?? [];
      // Compression on the way turns the tag into a weak one (RFC 9110 section 13.1.2).
      const isKnown = known.some((each) => ["*", tag].includes(each.trim().replace(/^W\//, "")));
      if (isKnown) return { status: 304, headers };
      return { status: 200, headers: { ...headers, "content-type": type }, body: text };
    };
  }
  return routes;
}
