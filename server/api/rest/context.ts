/**
 * The types that all HTTP route modules share.
 *
 * @module
 */
import type { Visibility } from "../../auth/redaction.ts";
import type { Check } from "../../observe/health.ts";
import type { Statistics } from "../../observe/statistics.ts";
import type { Limits } from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import type { Leases } from "../../session/leases/leases.ts";
import type { SessionContext } from "../../session/sessions.ts";
import type { Dispatcher } from "../dispatcher.ts";
import type { HttpRequest } from "./request.ts";
import type { HttpResponse } from "./response.ts";

export interface HttpContext extends SessionContext {
  readonly leases: Leases;
  readonly dispatcher: Dispatcher;
  readonly statistics: Statistics;
  readonly serverName: string;
  readonly limits: Limits;
  readonly log: Log;
  readonly monitoring: Monitoring;
  /** The API key that DoubleDutch clients must send, or null if none is required. */
  readonly apiKey: string | null;
  /** Generates a unique, unguessable id. */
  readonly newStreamId: () => string;
}

/** Data sources for the health and metrics endpoints. */
export interface Monitoring {
  /** Runs the readiness checks. */
  readonly readiness: () => readonly Check[];
  /** Renders all metrics in the Prometheus text format, with those jobs that are visible. */
  readonly metrics: (isVisible: Visibility) => Promise<string>;
}

/** Handles a request for one route. Reports errors by throwing a `Refusal`. */
export type Handler = (request: HttpRequest) => HttpResponse | Promise<HttpResponse>;

/**
 * Handlers keyed by method and path, such as `GET /v1/locks/:lock`. A trailing `*` matches a lock name, which
 * may contain slashes.
 */
export type Routes = Readonly<Record<string, Handler>>;
