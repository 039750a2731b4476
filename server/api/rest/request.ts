/**
 * Parsing, authentication and cross-site protection for HTTP requests.
 *
 * @module
 */
import { Buffer, isUtf8 } from "node:buffer";
import { isIPv4, isIPv6 } from "node:net";
import { checkRequest, type Fields, formatValue, isFields } from "../../../client/protocol/codec.ts";
import { DURATION_FIELDS, durationMs, inMs, refuseSeconds } from "../../../client/protocol/duration.ts";
import type { Checked, ClientProfile, Operation } from "../../../client/protocol/messages.ts";
import { PROTOCOL_VERSION } from "../../../client/protocol/version.ts";
import type { Denial } from "../../auth/permissions.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Access, accessOf, type Authenticator } from "../../auth/access.ts";
import { Refusal } from "../../runtime/refusal.ts";
import type { LeaseCommand } from "../../session/leases/leases.ts";
import type { Caller, Forwarding } from "../../session/session.ts";
import { RESPONSE_TIMEOUT_MS } from "../protocol_handler.ts";
import { badRequest } from "./problem.ts";
import type { HttpResponse } from "./response.ts";

export type RequestHandler = (request: HttpRequest) => Promise<HttpResponse>;

export class HttpRequest {
  readonly method: string;
  /** Percent-encoded, as it was received. */
  readonly path: string;
  readonly query: string;
  readonly headers: Headers;
  readonly peer: string;
  /** Decoded path parameters. */
  params: Readonly<Record<string, string>> = {};
  /**
   * The client's permissions, set by {@link authenticate}. For `/v1/` routes that happens before the handler.
   */
  access!: Access;
  /** Called if the response could not be delivered. */
  onUndelivered: (() => void) | undefined;
  /** How long the response may wait for the journal before it is replaced by "unavailable". */
  confirmWithinMs = RESPONSE_TIMEOUT_MS;
  /** Called if that has happened. */
  onReplaced: (() => void) | undefined;
  /** Set if a standby has forwarded the request. */
  forwarding: Forwarding | undefined;
  readonly #body: Body;
  #disconnect: AbortController | undefined;

  constructor(
    { method, url: absolute, headers }: Pick<Request, "method" | "url" | "headers">,
    peer: string,
    body?: Body,
  ) {
    // Not `new URL`, which would resolve dot segments in lock names.
    const url = absolute.replace(/^[^/]*\/\/[^/?]*/, "");
    const at = url.indexOf("?");
    this.method = method;
    this.path = at < 0 ? url : url.slice(0, at);
    this.query = at < 0 ? "" : url.slice(at + 1);
    this.headers = headers;
    this.peer = peer;
    this.#body = body;
  }

  /** The default profile, whose host is the peer's address. */
  get client(): ClientProfile {
    return { name: "http", host: this.peer };
  }

  get caller(): Caller & { readonly signal: AbortSignal } {
    const { access, client, forwarding, signal } = this;
    return { access, client, forwarding, signal };
  }

  /** See {@link abort}. Created on demand, because most requests never wait. */
  get signal(): AbortSignal {
    return (this.#disconnect ??= new AbortController()).signal;
  }

  get isAborted(): boolean {
    return this.#disconnect?.signal.aborted ?? false;
  }

  /** Signals that the client has disconnected or, with a `refusal`, that a wait must end with that error. */
  abort(refusal?: Refusal): void {
    // Always pass a reason, because constructing the default DOMException is slow.
    (this.#disconnect ??= new AbortController()).abort(refusal ?? "left");
  }

  /** Parses the query string, rejecting duplicates. The `typed` parameters are integers or booleans. */
  queryFields(...typed: readonly string[]): Fields {
    const fields: Record<string, unknown> = {};
    if (this.query === "") return fields;
    for (const [name, text] of new URLSearchParams(this.query)) {
      if (Object.hasOwn(fields, name)) {
        throw badRequest(`Duplicate query parameter ${JSON.stringify(name)}.`);
      }
      fields[name] = typed.includes(name) ? parseScalar(text) : text;
    }
    return fields;
  }

  /**
   * Parses the body as a JSON object. An empty body has no fields. Throws a {@link Refusal}.
   *
   * Source: RFC 9110 sections 8.3 (Content-Type), 15.5.14 (413) and 15.5.16 (415).
   */
  bodyFields(): Fields {
    const bytes = this.#body;
    if (bytes instanceof Refusal) throw bytes;
    // The access key may have been revoked while the route was looking for the lock.
    const { ended } = this.access;
    if (ended !== undefined) {
      throw new Refusal({ code: "UNAUTHENTICATED", message: `Authentication failed: ${ended}.` });
    }
    if (!bytes?.length) return {};
    const [type = ""] = (this.headers.get("content-type") ?? "").split(";", 1);
    // Browsers send forms and plain text cross-site without a preflight. Requiring JSON prevents CSRF.
    if (type.trim().toLowerCase() !== "application/json") {
      throw badRequest(`Unsupported Content-Type ${JSON.stringify(type)}: expected application/json.`, 415);
    }
    const encoding = this.headers.get("content-encoding") ?? "identity";
    if (encoding.toLowerCase() !== "identity") {
      throw badRequest(`Unsupported Content-Encoding ${JSON.stringify(encoding)}: expected identity.`, 415);
    }
    let value: unknown;
    try {
      value = JSON.parse(UTF_8.decode(bytes));
    } catch (error) {
      if (!(error instanceof SyntaxError) && !(error instanceof TypeError)) throw error;
      throw badRequest("The request body is not valid UTF-8 JSON.");
    }
    if (!isFields(value)) throw badRequest("The request body must be a JSON object.");
    return value;
  }
}

function parseScalar(text: string): number | boolean | string {
  if (text === "true" || text === "false") return text === "true";
  return /^\d{1,16}$/.test(text) ? Number(text) : text;
}

/** Matches each run of percent-encoded bytes. */
export const ESCAPES = /(?:%[0-9a-f]{2})+/gi;

/**
 * Percent-decodes a URL component. Invalid UTF-8 is read as Latin-1, which older clients send. A stray `%` is
 * left unchanged.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * equal(percentDecoded("b%C3%BCro, b%FCro,%20100%"), "büro, büro, 100%");
 * ```
 */
export function percentDecoded(text: string): string {
  return text.replace(ESCAPES, (run) => {
    const bytes = Buffer.from(run.replaceAll("%", ""), "hex");
    return bytes.toString(isUtf8(bytes) ? "utf8" : "latin1");
  });
}

const UTF_8 = new TextDecoder("utf-8", { fatal: true });

/** A request body, or the error to report if a route needs the body. */
type Body = Uint8Array | Refusal | undefined;

/** Reads a request body within the limits on size and time [H-1]. Never rejects. */
export async function readBody(
  request: Request,
  { frameBytesMax, helloTimeoutMs }: Limits,
  setBodyTimeout: (ms: number, onTimeout?: () => void) => void,
): Promise<Body> {
  const isChunked = request.headers.has("transfer-encoding");
  const length = Number(request.headers.get("content-length"));
  if (!isChunked && length === 0) return undefined;
  if (length > frameBytesMax) return tooLarge(frameBytesMax);
  const { promise, resolve } = Promise.withResolvers<Body>();
  setBodyTimeout(helloTimeoutMs, () => {
    const message = `The request body was not received within ${helloTimeoutMs} ms.`;
    resolve(new Refusal({ code: "TIMEOUT", message }));
  });
  const reading = isChunked ? readChunks(request, frameBytesMax) : request.bytes();
  reading.then(resolve, () => resolve(badRequest("The request body was truncated.")));
  const body = await promise;
  setBodyTimeout(Infinity);
  return body;
}

async function readChunks({ body }: Request, bytesMax: number): Promise<Body> {
  let bytes = Buffer.alloc(0);
  let length = 0;
  for await (const chunk of body ?? []) {
    if (length + chunk.length > bytesMax) return tooLarge(bytesMax);
    if (length + chunk.length > bytes.length) bytes = Buffer.concat([bytes], 2 * (length + chunk.length));
    bytes.set(chunk, length);
    length += chunk.length;
  }
  return bytes.subarray(0, length);
}

function tooLarge(bytesMax: number): Refusal {
  return badRequest(`The request body exceeds the limit of ${bytesMax} bytes (frameBytesMax).`, 413);
}

/** Returns the Basic auth password (RFC 7617). Accepted only for Terraform, which has no bearer tokens. */
function basicPassword({ path, headers }: HttpRequest): string | undefined {
  if (!path.startsWith("/terraform/")) return undefined;
  const [, credentials] = /^basic +(\S+) *$/i.exec(headers.get("authorization") ?? "") ?? [];
  return credentials && Buffer.from(credentials, "base64").toString().replace(/^[^:]*:?/, "");
}

/** Authenticates a request by its access key. Throws a {@link Refusal} when that fails. */
export function authenticate(request: HttpRequest, authenticator: Authenticator): Access {
  const { peer } = request;
  const password = basicPassword(request);
  if (password === undefined) return request.access = accessOf(request, authenticator, peer);
  return request.access = authenticator.authenticate(password, peer);
}

export interface OriginGuardOptions {
  /** Allowed origins, in the format of the Origin header. */
  readonly origins: readonly string[];
  /** The host that the port listens on, as configured. */
  readonly host: string;
  /** Whether the port is bound to a loopback address. */
  readonly isLoopback: boolean;
  /** Whether anonymous clients currently have any permissions. */
  readonly allowsAnonymous: () => boolean;
}

/** Headers added to every cross-origin response. */
const CORS_HEADERS = {
  "access-control-expose-headers": "location, retry-after, allow",
  "vary": "Origin",
  // Chromium silently retries after a 408 on a reused connection, which would restart a timed-out wait.
  "connection": "close",
};

/** The response to a CORS preflight from an allowed origin. */
export const PREFLIGHT_RESPONSE: HttpResponse = {
  status: 204,
  headers: {
    "access-control-allow-methods": "GET, HEAD, POST, PUT, DELETE",
    "access-control-allow-headers":
      "authorization, content-type, distrilock-key, idempotency-key, last-event-id",
    "access-control-max-age": "600",
  },
};

/**
 * Blocks cross-site browser requests. Any web page can make a visitor's browser contact this port, even on
 * loopback. The check applies to every request, and matters most for WebSocket upgrades, which CORS does not
 * restrict.
 *
 * - A request with an `Origin` header must be same-origin or come from an allowed origin.
 * - A request without one is accepted unless Fetch Metadata marks it as a subresource of another site.
 * - On loopback, if anonymous clients have any permissions, `Host` must be a known name. Otherwise DNS
 *   rebinding would make an attacker's page same-origin. IP addresses cannot be rebound, and `localhost` is
 *   never resolved through DNS (RFC 6761 section 6.3). Other bind addresses skip this check: allowing
 *   anonymous clients there already trusts the network, and clients use host names that the daemon cannot
 *   know.
 *
 * Sources: RFC 6454 (origins), RFC 6455 section 10.2, Fetch (WHATWG) section 3.2 (CORS), Fetch Metadata
 * (W3C).
 */
export class OriginGuard {
  readonly #options: OriginGuardOptions;
  readonly #hosts: ReadonlySet<string>;

  constructor(options: OriginGuardOptions) {
    this.#options = options;
    // A reverse proxy forwards its own public host name, so accept the hosts of allowed origins.
    const origins = options.origins.filter((origin) => URL.canParse(origin));
    this.#hosts = new Set([
      "localhost",
      options.host.toLowerCase(),
      ...origins.map((origin) => new URL(origin).hostname),
    ]);
  }

  /** Returns the error if the request must be denied. */
  refusal(headers: Headers): Denial | undefined {
    const { origins, isLoopback, allowsAnonymous } = this.#options;
    const host = headers.get("host");
    if (host !== null && isLoopback && allowsAnonymous() && !this.#isKnownHost(host)) {
      return denied(
        `Host ${quote(host)} is not allowed. Use an IP address or localhost, or add it with --allow-origin.`,
      );
    }
    const origin = headers.get("origin");
    if (origin !== null) {
      if (isSameOrigin(origin, host) || origins.includes(origin)) return undefined;
      return denied(`Origin ${quote(origin)} is not allowed. Add it with --allow-origin.`);
    }
    // Cross-site images and scripts are requested without an Origin header. Following a link is allowed.
    const isForeign = ["cross-site", "same-site"].includes(headers.get("sec-fetch-site") ?? "none");
    if (!isForeign || headers.get("sec-fetch-mode") === "navigate") return undefined;
    return denied("Cross-site requests are not allowed.");
  }

  /** Returns the CORS response headers if the request is cross-origin and its origin is allowed. */
  corsHeaders(headers: Headers): HttpResponse["headers"] | undefined {
    const origin = headers.get("origin");
    if (origin === null || isSameOrigin(origin, headers.get("host"))) return undefined;
    return this.#options.origins.includes(origin)
      ? { ...CORS_HEADERS, "access-control-allow-origin": origin }
      : undefined;
  }

  #isKnownHost(host: string): boolean {
    const name = host.replace(/:\d*$/, "").toLowerCase();
    return this.#hosts.has(name) || name.endsWith(".localhost") || isIPv4(name) ||
      isIPv6(name.replace(/^\[|\]$/g, ""));
  }
}

function isSameOrigin(origin: string, host: string | null): boolean {
  return origin === `http://${host}` || origin === `https://${host}`;
}

function quote(text: string): string {
  return JSON.stringify(text.slice(0, 100));
}

function denied(message: string): Denial {
  return { code: "DENIED", message };
}

/** Default `ttl` of a lock over HTTP, in milliseconds. */
export const TTL_MS_DEFAULT = 30_000;

/** Native request fields that HTTP expresses in the URL or does not support. */
export const NOT_IN_BODIES = ["id", "op", "lock", "yield", "enclosing", "traceparent", "key"];

/**
 * Validates body or query fields against a native operation's schema (`docs/internals/http.md`). `own`
 * supplies fields from other parts of the request. Throws a {@link Refusal}.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * const { mode, wait } = readRest("convert", { mode: "shared", wait: "50ms" }, { lock: 1 });
 * deepEqual([mode, wait], ["PR", 50]);
 * ```
 */
export function readRest<O extends Operation>(op: O, fields: Fields, own: Fields = {}): Checked<O> {
  for (const name of NOT_IN_BODIES) {
    if (Object.hasOwn(fields, name)) throw badRequest(`Unknown field "${name}".`);
  }
  checkUnits(fields);
  const request = checkRequest(Object.assign(inMs(fields, badRequest), own, { id: 1, op }));
  if ("fault" in request) throw new Refusal({ code: request.code, message: request.message });
  return request as unknown as Checked<O>;
}

/** Smaller numbers were probably meant as seconds. */
const BARE_DURATION_MS_MIN = 1_000;
/** Waits of a few hundred milliseconds are common. */
const BARE_WAIT_MS_MIN = 100;
/** As a Unix time in milliseconds, this is in 1973. */
const BARE_TIME_MS_MIN = 1e11;

/** Rejects a duration such as `"ttl": 30`, whose lock would expire long before its holder expects [P-173]. */
function checkUnits(fields: Fields): void {
  for (const field of DURATION_FIELDS) {
    const value = fields[field];
    const minimum = field === "wait" ? BARE_WAIT_MS_MIN : BARE_DURATION_MS_MIN;
    // `waited` is a measurement, which is usually a few milliseconds.
    if (field === "waited" || typeof value !== "number" || value <= 0 || value >= minimum) {
      continue;
    }
    throw badRequest(
      `Invalid field "${field}": ${value} would mean ${value} milliseconds. ` +
        `Numbers below ${minimum} need a unit: use "${value}s" or "${value}ms".`,
    );
  }
  refuseSeconds(fields, badRequest);
}

/**
 * Copies `fields` with `since` and `until` in Unix milliseconds. A duration means that long before `nowMs`.
 */
export function withTimes(fields: Fields, nowMs: number): Fields {
  const copy = { ...fields };
  for (const field of ["since", "until"]) {
    const value = fields[field];
    if (value === undefined || value === 0 || (typeof value === "number" && value >= BARE_TIME_MS_MIN)) {
      continue;
    }
    const agoMs = durationMs(String(value));
    if (agoMs === undefined) {
      const expected = 'a Unix time in milliseconds, or a duration before now such as "1h30m"';
      throw badRequest(`Invalid field "${field}": expected ${expected}, got ${formatValue(value)}.`);
    }
    copy[field] = Math.max(0, Math.round(nowMs - agoMs));
  }
  return copy;
}

/** An acquire over HTTP. */
export interface RestAcquire {
  readonly command: LeaseCommand;
  readonly client?: ClientProfile | undefined;
}

/** Validates an acquire request body and applies the HTTP defaults. Throws a {@link Refusal}. */
export function readRestAcquire(
  { client, attempt, attemptId, onlyNew, ...fields }: Fields,
  waitMsMax: number,
): RestAcquire {
  const acquire = readRest("acquire", fields);
  const hello = client === undefined
    ? undefined
    : readRest("hello", { client }, { version: PROTOCOL_VERSION });
  const { wait, ttl = Math.max(TTL_MS_DEFAULT, acquire.atLeast ?? 0) } = acquire;
  const hasLeaseFields = attempt !== undefined || attemptId !== undefined || onlyNew !== undefined;
  const lease = hasLeaseFields &&
    readRest("lease", { attempt, attemptId, onlyNew }, { name: "-", key: "-", ttl });
  const leaseFields = lease && { attempt: lease.attempt, attemptId: lease.attemptId, onlyNew: lease.onlyNew };
  const command = Object.assign(acquire, leaseFields || undefined, {
    wait: readRestWait(wait, waitMsMax),
    ttl,
  });
  return { command, client: hello?.client };
}

/** Returns the wait time, which defaults to 0. Throws a {@link Refusal} if it exceeds the limit for HTTP. */
export function readRestWait(waitMs = 0, waitMsMax: number): number {
  if (waitMs <= waitMsMax) return waitMs;
  const message = `A wait of ${waitMs} ms exceeds the limit of ${waitMsMax} ms (httpWaitMsMax).`;
  throw badRequest(message);
}
