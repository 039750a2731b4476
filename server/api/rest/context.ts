/**
 * The types that all HTTP route modules share.
 *
 * @module
 */
import type { Check } from "../../observe/health.ts";
import type { History } from "../../observe/history.ts";
import type { Limits } from "../../runtime/limits.ts";
import type { Log } from "../../runtime/log.ts";
import type { Administration } from "../../session/administration.ts";
import type { HttpLocksParts } from "./locks.ts";
import type { HttpRequest } from "./request.ts";
import type { Answer } from "./response.ts";

export interface HttpParts extends HttpLocksParts {
  readonly administration: Administration;
  readonly history: History;
  readonly serverName: string;
  readonly limits: Limits;
  readonly log: Log;
  readonly operation: OperationParts;
  /** The API key that DoubleDutch clients must send; null: none. */
  readonly apiKey: string | null;
  /** Returns a text that was never used and cannot be guessed. */
  readonly newWord: () => string;
}

/** The functions for health checks and metrics. */
export interface OperationParts {
  /** Returns the present checks of readiness. */
  readonly readiness: () => readonly Check[];
  /** Returns all metrics, in the text format of Prometheus. */
  readonly metrics: () => string;
}

/** Answers a request for one route. Throws, or rejects with, a `Refusal`. */
export type Handler = (request: HttpRequest) => Answer | Promise<Answer>;

/**
 * Handlers by method and path, `GET /v1/locks/:lock`. A `*` is the rest of a path: a lock name, which may
 * contain `/`.
 */
export type Routes = Readonly<Record<string, Handler>>;
