/**
 * HTTP requests: their fields, their authentication, and the protection against pages of other sites.
 *
 * @module
 */
import { Buffer, isUtf8 } from "node:buffer";
import { isIPv4, isIPv6 } from "node:net";
import { checkRequest, type Fields, isFields } from "../../../client/protocol/codec.ts";
import type { Checked, ClientProfile, Operation } from "../../../client/protocol/messages.ts";
import { PROTOCOL_VERSION } from "../../../client/protocol/version.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Access, accessOf, type Denial, type Gate, isAccess } from "../../session/access.ts";
import { badRequest, Refusal } from "./problem.ts";
import type { Answer } from "./response.ts";

export type Answerer = (request: HttpRequest) => Promise<Answer>;

export class HttpRequest {
  readonly method: string;
  /** Percent-encoded, as it was received. */
  readonly path: string;
  readonly query: string;
  readonly headers: Headers;
  readonly peer: string;
  /** The variable parts of the path, decoded. */
  params: Readonly<Record<string, string>> = {};
  /** The access of the client, from {@link callerOf} on: below `/v1/` before the route is called. */
  caller!: Access;
  /** Called when the answer did not reach the client. */
  onUnsent: (() => void) | undefined;
  readonly #body: Body;
  readonly #left = new AbortController();
  /** Aborted when the client has disconnected before its answer. */
  readonly signal = this.#left.signal;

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

  /** The client with its profile for others: the host is its address, unless a request names another one. */
  get client(): HttpClient {
    return { caller: this.caller, profile: { name: "http", host: this.peer }, signal: this.signal };
  }

  /** Records that its client has left. */
  abort(): void {
    // With a reason, since making the default one takes time.
    this.#left.abort("left");
  }

  /** Returns the parameters of the query: each may occur once, and `numbers` are converted. */
  queryFields(...numbers: readonly string[]): Fields {
    const fields: Record<string, unknown> = {};
    for (const [name, text] of new URLSearchParams(this.query)) {
      if (Object.hasOwn(fields, name)) {
        throw badRequest(`Cannot read parameter ${JSON.stringify(name)}: it comes twice`);
      }
      fields[name] = numbers.includes(name) && /^\d{1,16}$/.test(text) ? Number(text) : text;
    }
    return fields;
  }

  /**
   * Returns the fields of the body, a JSON object; none when there is no body. Throws a {@link Refusal}.
   *
   * Source: RFC 9110 sections 8.3 (Content-Type), 15.5.14 (413) and 15.5.16 (415).
   */
  bodyFields(): Fields {
    const bytes = this.#body;
    if (bytes instanceof Refusal) throw bytes;
    // The access key may have been revoked while the route was looking for the lock.
    const { ended } = this.caller;
    if (ended !== undefined) {
      throw new Refusal({ code: "UNAUTHENTICATED", message: `Cannot go on: ${ended}` });
    }
    if (!bytes?.length) return {};
    const [type = ""] = (this.headers.get("content-type") ?? "").split(";", 1);
    // Types that a page may send without a preflight request (forms, plain text) are refused, so no page of
    // another site can lock with a form.
    if (type.trim().toLowerCase() !== "application/json") {
      throw badRequest(`Cannot read a body of type ${JSON.stringify(type)}: want application/json`, 415);
    }
    const encoding = this.headers.get("content-encoding") ?? "identity";
    if (encoding.toLowerCase() !== "identity") {
      throw badRequest(`Cannot read a body in ${JSON.stringify(encoding)}: want it as it is`, 415);
    }
    let value: unknown;
    try {
      value = JSON.parse(UTF_8.decode(bytes));
    } catch (error) {
      if (!(error instanceof SyntaxError) && !(error instanceof TypeError)) throw error;
      throw badRequest("Cannot read the body: it is no JSON in UTF-8");
    }
    if (!isFields(value)) throw badRequest("Cannot read the body: it is no JSON object");
    return value;
  }
}

/** Matches each run of percent-encoded bytes. */
export const ESCAPES = /(?:%[0-9a-f]{2})+/gi;

/**
 * Decodes a part of a URL. Bytes that are not UTF-8 are Latin-1, as old programs send it; a `%` that begins
 * no escape stays.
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
export async function readBody(request: Request, { frameBytesMax, helloTimeoutMs }: Limits): Promise<Body> {
  const isChunked = request.headers.has("transfer-encoding");
  const length = Number(request.headers.get("content-length"));
  if (!isChunked && length === 0) return undefined;
  if (length > frameBytesMax) return tooLarge(frameBytesMax);
  const { promise, resolve } = Promise.withResolvers<Body>();
  const timer = setTimeout(() => {
    const message = `Cannot read the body: it did not come within ${helloTimeoutMs} ms`;
    resolve(new Refusal({ code: "TIMEOUT", message }));
  }, helloTimeoutMs);
  const reading = isChunked ? readChunks(request, frameBytesMax) : request.bytes();
  reading.then(resolve, () => resolve(badRequest("Cannot read the body: it was cut off")));
  return await promise.finally(() => clearTimeout(timer));
}

async function readChunks({ body }: Request, bytesMax: number): Promise<Body> {
  const bytes = new Uint8Array(bytesMax);
  let length = 0;
  for await (const chunk of body ?? []) {
    if (length + chunk.length > bytesMax) return tooLarge(bytesMax);
    bytes.set(chunk, length);
    length += chunk.length;
  }
  return bytes.slice(0, length);
}

function tooLarge(bytesMax: number): Refusal {
  return badRequest(`Cannot read the body: it is longer than frameBytesMax, ${bytesMax} bytes`, 413);
}

/** The client of a session over HTTP. */
export interface HttpClient {
  readonly caller: Access;
  /** Its profile for others. */
  readonly profile: ClientProfile | undefined;
  /** Aborted when it has disconnected. */
  readonly signal?: AbortSignal;
}

/** Returns the password of Basic authentication (RFC 7617), which only Terraform may use: it has no other. */
function basicPassword({ path, headers }: HttpRequest): string | undefined {
  if (!path.startsWith("/terraform/")) return undefined;
  const [, credentials] = /^basic +(\S+) *$/i.exec(headers.get("authorization") ?? "") ?? [];
  return credentials && Buffer.from(credentials, "base64").toString().replace(/^[^:]*:?/, "");
}

/** Authenticates a request by its access key. Throws a {@link Refusal} when that fails. */
export function callerOf(request: HttpRequest, gate: Gate): Access {
  const { peer } = request;
  const password = basicPassword(request);
  const access = password === undefined ? accessOf(request, gate, peer) : gate.identify(password, peer);
  if (!isAccess(access)) throw new Refusal(access);
  return request.caller = access;
}

export interface PageGuardOptions {
  /** Origins whose pages have access, as browsers write them. */
  readonly origins: readonly string[];
  /** The host that the port listens on, as configured. */
  readonly host: string;
  /** Whether it is reachable from this machine only. */
  readonly isLoopback: boolean;
  /** Whether clients without an access key have any rights now. */
  readonly admitsStrangers: () => boolean;
}

/** Headers of every answer to a page of another origin. */
const CORS_HEADERS = {
  "access-control-expose-headers": "location, retry-after, allow",
  "vary": "Origin",
  // Chromium repeats a request that gets 408 on a connection that was used before: a wait would begin anew.
  "connection": "close",
};

/** Tells a browser which requests pages of allowed origins may send. */
export const PREFLIGHT_ANSWER: Answer = {
  status: 204,
  headers: {
    "access-control-allow-methods": "GET, HEAD, POST, PUT, DELETE",
    "access-control-allow-headers":
      "authorization, content-type, distrilock-key, idempotency-key, last-event-id",
    "access-control-max-age": "600",
  },
};

/**
 * Refuses requests from pages of other sites, sent through the browser of a user who can reach the port. A
 * page in a browser on this machine can reach loopback like any program. This applies to every request, above
 * all to WebSocket upgrades, which browsers send to any site.
 *
 * - A request with an `Origin` is accepted when that origin is allowed, or is that of the requested host.
 * - One without is accepted unless the browser says that the page of another site would read the answer.
 * - On loopback, while anonymous clients have any rights, the requested host must be one of ours. Otherwise a
 *   page whose name was changed to our address (DNS rebinding) would be of the same origin. A daemon on other
 *   addresses that admits anonymous clients trusts all that can reach it, and they use names that it does not
 *   know. A numeric address cannot be redirected, and `localhost` is never looked up (RFC 6761 section 6.3).
 *
 * Sources: RFC 6454 (origins), RFC 6455 section 10.2, Fetch (WHATWG) section 3.2 (CORS), Fetch Metadata
 * (W3C).
 */
export class PageGuard {
  readonly #options: PageGuardOptions;
  readonly #hosts: ReadonlySet<string>;

  constructor(options: PageGuardOptions) {
    this.#options = options;
    // A proxy in front of the daemon forwards the host name of its pages.
    const origins = options.origins.filter((origin) => URL.canParse(origin));
    this.#hosts = new Set([
      "localhost",
      options.host.toLowerCase(),
      ...origins.map((origin) => new URL(origin).hostname),
    ]);
  }

  /** Returns why a request is refused; undefined when it is accepted. */
  refusal(headers: Headers): Denial | undefined {
    const { origins, isLoopback, admitsStrangers } = this.#options;
    const host = headers.get("host");
    if (host !== null && isLoopback && admitsStrangers() && !this.#isOurs(host)) {
      return denied(
        `a request to ${shown(host)}: want a numeric address, localhost, or the host of an --allow-origin`,
      );
    }
    const origin = headers.get("origin");
    if (origin !== null) {
      if (isSameOrigin(origin, host) || origins.includes(origin)) return undefined;
      return denied(`a page of ${shown(origin)}: its origin is not one of --allow-origin`);
    }
    // Images and scripts of another site have no origin. A link that a user followed is not a request by a
    // page.
    const isForeign = ["cross-site", "same-site"].includes(headers.get("sec-fetch-site") ?? "none");
    if (!isForeign || headers.get("sec-fetch-mode") === "navigate") return undefined;
    return denied("the page of another site");
  }

  /**
   * Returns the headers that let a page of another origin read the answer; undefined unless that origin is
   * allowed.
   */
  corsHeaders(headers: Headers): Answer["headers"] | undefined {
    const origin = headers.get("origin");
    if (origin === null || isSameOrigin(origin, headers.get("host"))) return undefined;
    return this.#options.origins.includes(origin)
      ? { ...CORS_HEADERS, "access-control-allow-origin": origin }
      : undefined;
  }

  #isOurs(host: string): boolean {
    const name = host.replace(/:\d*$/, "").toLowerCase();
    return this.#hosts.has(name) || name.endsWith(".localhost") || isIPv4(name) ||
      isIPv6(name.replace(/^\[|\]$/g, ""));
  }
}

function isSameOrigin(origin: string, host: string | null): boolean {
  return origin === `http://${host}` || origin === `https://${host}`;
}

function shown(text: string): string {
  return JSON.stringify(text.slice(0, 100));
}

function denied(what: string): Denial {
  return { code: "DENIED", message: `Cannot answer ${what}` };
}

/** Default `ttl` of a lock over HTTP, in milliseconds. */
export const TTL_MS_DEFAULT = 30_000;

/** Fields of native requests that are elsewhere in HTTP requests, or missing. */
export const NOT_IN_BODIES = ["id", "op", "lock", "yield", "done"];

/**
 * Checks the fields of a body or a query by the rules of a native operation (`docs/internals/http.md`). `own` are
 * fields from other parts of the request. Throws a {@link Refusal}.
 *
 * ```ts
 * import { deepEqual } from "node:assert/strict";
 *
 * const { mode, wait } = readRest("convert", { mode: "shared", wait: 50 }, { lock: 1 });
 * deepEqual([mode, wait], ["PR", 50]);
 * ```
 */
export function readRest<O extends Operation>(op: O, fields: Fields, own: Fields = {}): Checked<O> {
  for (const name of NOT_IN_BODIES) {
    if (Object.hasOwn(fields, name)) throw badRequest(`Cannot read field ${name}: no such field`);
  }
  const request = checkRequest({ ...fields, ...own, id: 1, op });
  if ("fault" in request) throw new Refusal({ code: request.code, message: request.message });
  return request as unknown as Checked<O>;
}

/** An acquire over HTTP. */
export interface RestAcquire {
  readonly command: Checked<"acquire"> & { readonly ttl: number };
  readonly client?: ClientProfile | undefined;
  /** The session of another lock of the client, in which this one shall be as well. */
  readonly session?: string | undefined;
}

/** Checks the body of an acquire. Throws a {@link Refusal}. */
export function readRestAcquire({ client, session, ...fields }: Fields, waitMsMax: number): RestAcquire {
  const acquire = readRest("acquire", fields);
  const hello = client === undefined
    ? undefined
    : readRest("hello", { client }, { version: PROTOCOL_VERSION });
  if (session !== undefined && typeof session !== "string") {
    throw badRequest("Cannot read field session: it is not a text");
  }
  const { wait, ttl = Math.max(TTL_MS_DEFAULT, acquire.atLeast ?? 0) } = acquire;
  return {
    command: { ...acquire, wait: readRestWait(wait, waitMsMax), ttl },
    client: hello?.client,
    session,
  };
}

/**
 * Returns how long a request waits, in milliseconds; default 0. Throws a {@link Refusal} when that is longer
 * than the daemon keeps a request open.
 */
export function readRestWait(waitMs = 0, waitMsMax: number): number {
  if (waitMs <= waitMsMax) return waitMs;
  const message = `Cannot wait for ${waitMs} ms: ${waitMsMax} are the most, which is httpWaitMsMax`;
  throw badRequest(message);
}
