/**
 * Maps error codes to HTTP statuses and problem documents.
 *
 * Sources: RFC 9457 (problem details), RFC 9110 section 15 (status codes). 499 is the proxy convention for a
 * client that disconnected.
 *
 * @module
 */
import type { ErrorCode } from "../../../client/protocol/codes.ts";
import type { ErrorBody } from "../../../client/protocol/messages.ts";
import { Refusal } from "../../runtime/refusal.ts";
import type { HttpResponse } from "./response.ts";

export const STATUS_OF: Readonly<Record<ErrorCode, number>> = {
  TIMEOUT: 408,
  BUSY: 423,
  CANCELLED: 499,
  SUPERSEDED: 409,
  DEADLOCK: 409,
  NOT_HELD: 404,
  STALE_TOKEN: 412,
  STALE_VERSION: 412,
  SESSION_GONE: 410,
  LIMIT: 429,
  BAD_REQUEST: 400,
  UNAUTHENTICATED: 401,
  DENIED: 403,
  DRAINING: 503,
  STORE_UNAVAILABLE: 503,
  UNSUPPORTED: 501,
  UNREACHABLE: 503,
  STORE_MISMATCH: 503,
  INTERNAL: 500,
};

const TITLE_OF: Readonly<Record<number, string | undefined>> = {
  400: "Bad Request",
  401: "Unauthorized",
  403: "Forbidden",
  404: "Not Found",
  405: "Method Not Allowed",
  406: "Not Acceptable",
  408: "Request Timeout",
  409: "Conflict",
  410: "Gone",
  412: "Precondition Failed",
  413: "Content Too Large",
  415: "Unsupported Media Type",
  423: "Locked",
  426: "Upgrade Required",
  429: "Too Many Requests",
  499: "Client Closed Request",
  500: "Internal Server Error",
  501: "Not Implemented",
  503: "Service Unavailable",
};

/** Statuses for HTTP-level errors, which all have the code BAD_REQUEST. */
export type HttpStatus = 404 | 405 | 406 | 413 | 415 | 426;

/**
 * Builds a problem response. `type` is a stable URI for the error code, and `detail` is the human-readable
 * message. `status` overrides the code's default status.
 *
 * ```ts
 * import { equal } from "node:assert/strict";
 *
 * const busy = { code: "BUSY", message: "Cannot lock a in EX: held in EX by billing-1" } as const;
 * equal(problemResponse(busy).status, 423);
 * ```
 */
export function problemResponse(
  { code, message: detail, blockedBy, retryAfter: retryAfterMs, cycle, version }: ErrorBody,
  { status: own, headers }: {
    readonly status?: HttpStatus | undefined;
    readonly headers?: HttpResponse["headers"];
  } = {},
): HttpResponse {
  const type = `urn:distrilock:error:${code}`;
  const status = own ?? STATUS_OF[code];
  return {
    status,
    headers: {
      "content-type": "application/problem+json",
      "cache-control": "no-store",
      ...retryAfter(status, retryAfterMs),
      ...(status === 401 ? { "www-authenticate": "Bearer" } : {}),
      ...headers,
    },
    body: JSON.stringify({
      type,
      title: TITLE_OF[status],
      status,
      detail,
      code,
      blockedBy,
      retryAfter: retryAfterMs,
      cycle,
      version,
    }),
  };
}

/** Returns a Retry-After header if the time to retry is known, or the status is retryable. */
export function retryAfter(status: number, afterMs?: number): HttpResponse["headers"] {
  if (afterMs !== undefined) return { "retry-after": String(Math.ceil(afterMs / 1_000)) };
  return status === 503 || status === 429 ? { "retry-after": "1" } : {};
}

/** An HTTP-level error, whose status differs from that of its code. */
class HttpRefusal extends Refusal {
  constructor(message: string, readonly status: HttpStatus) {
    super({ code: "BAD_REQUEST", message });
  }
}

export function badRequest(message: string, status?: HttpStatus): Refusal {
  return status ? new HttpRefusal(message, status) : new Refusal({ code: "BAD_REQUEST", message });
}

/** Returns the status of an HTTP-level error, or undefined if the code determines the status. */
export function ownStatusOf(refusal: Refusal): HttpStatus | undefined {
  return refusal instanceof HttpRefusal ? refusal.status : undefined;
}
