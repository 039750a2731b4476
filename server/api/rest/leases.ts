/**
 * The routes for locks, which over HTTP are always leases (`docs/internals/http.md` section 2).
 *
 * @module
 */
import { waitWarning } from "../../../client/protocol/duration.ts";
import { type Fields, formatValue, isKeyText, KEY_FORMAT } from "../../../client/protocol/codec.ts";
import type { Checked } from "../../../client/protocol/messages.ts";
import { randomString } from "../../runtime/random_string.ts";
import { inBatch, Refusal, refusalOfAbort } from "../../runtime/refusal.ts";
import type {
  Grant,
  KeyHolder,
  LeaseCommand,
  LeaseReport,
  Pending,
  Precondition,
  Requester,
} from "../../session/leases/leases.ts";
import { WAIT_SLACK_MS } from "../protocol_handler.ts";
import type { HttpContext, Routes } from "./context.ts";
import { badRequest } from "./problem.ts";
import { type HttpRequest, readRest, readRestAcquire, readRestWait } from "./request.ts";
import { type HttpResponse, json, JSON_HEADERS } from "./response.ts";

/** Gives a generated key 32 characters. */
export const KEY_BYTES = 24;

export function leaseRoutes(context: HttpContext): Routes {
  const { leases, batch } = context;
  return {
    "POST /v1/locks": (request) => acquire(request, context),
    "GET /v1/locks/:lock": (request) => {
      const holder = keyHolderOf(request);
      const leaseId = leaseIdOf(request);
      return stateResponse(leases.get(holder, { leaseId }));
    },
    "DELETE /v1/locks/:lock": (request) => {
      const holder = keyHolderOf(request);
      const release = readById(request, "release", releaseFields);
      return json({ lock: inBatch(batch, () => leases.release(holder, release)) });
    },
    "POST /v1/locks/:lock/renew": (request) => {
      const holder = keyHolderOf(request);
      const renewal = readById(request, "renew");
      return stateResponse(inBatch(batch, () => leases.renew(holder, renewal)));
    },
    "POST /v1/locks/:lock/convert": (request) => convert(request, context),
    "POST /v1/locks/:lock/verify": async (request) => {
      const holder = keyHolderOf(request);
      const leaseId = leaseIdOf(request);
      const { token, ...fields } = request.bodyFields();
      // Rejects unknown fields.
      readRest("verify", fields, { lock: 1 });
      const reference = { leaseId, token: readPositive("token", token) };
      return json({ lock: leaseId, token: await inBatch(batch, () => leases.verify(holder, reference)) });
    },
    "PUT /v1/locks/:lock/value": (request) => {
      const holder = keyHolderOf(request);
      const change = readById(request, "set");
      const { id, state } = inBatch(batch, () => leases.setValue(holder, change));
      return json({ lock: id, version: state.version });
    },
    "GET /v1/lease": (request) => {
      const holder = keyHolderOf(request);
      const reference = readRest("getLease", request.queryFields("token"), { key: holder.key });
      return stateResponse(leases.get(holder, reference));
    },
    "DELETE /v1/lease": (request) => {
      const holder = keyHolderOf(request);
      const reference = readRest("releaseLease", releaseFields(request), { key: holder.key });
      return json({ lock: inBatch(batch, () => leases.release(holder, reference)) });
    },
    "POST /v1/lease/cancel": (request) => {
      const holder = keyHolderOf(request);
      const reference = readRest("releaseLease", releaseFields(request), { key: holder.key });
      return json({ lock: inBatch(batch, () => leases.cancel(holder, reference)) });
    },
    "POST /v1/lease/renew": (request) => {
      const holder = keyHolderOf(request);
      const renewal = readRest("renewLease", request.bodyFields(), { key: holder.key });
      return stateResponse(inBatch(batch, () => leases.renew(holder, renewal)));
    },
    "POST /v1/lease/attempt": (request) => {
      const holder = keyHolderOf(request);
      const attempt = readRest("startAttempt", request.bodyFields(), { key: holder.key });
      return stateResponse(inBatch(batch, () => leases.startAttempt(holder, attempt)));
    },
  };
}

/**
 * Returns the fields of a release. They belong in the query, but a precondition in the body must not be
 * ignored.
 */
function releaseFields(request: HttpRequest): Fields {
  return { ...request.bodyFields(), ...request.queryFields("token", "version") };
}

/** Validates a request about the lease in the path: a native operation's fields, and a precondition. */
function readById<O extends "release" | "renew" | "convert" | "set">(
  request: HttpRequest,
  op: O,
  readFields: (request: HttpRequest) => Fields = () => request.bodyFields(),
): Checked<O> & Precondition & { readonly leaseId: string } {
  const leaseId = leaseIdOf(request);
  const { version, token, ...fields } = readFields(request);
  const reference = {
    leaseId,
    version: readPositive("version", version),
    token: readPositive("token", token),
  };
  return Object.assign(readRest(op, fields, { lock: 1 }), reference);
}

function readPositive(field: string, value: unknown): number | undefined {
  if (value === undefined || (typeof value === "number" && Number.isSafeInteger(value) && value > 0)) {
    return value;
  }
  throw badRequest(`Invalid field "${field}": ${formatValue(value)} is not a positive integer.`);
}

/** Reads a header that holds a lease key or an idempotency key. Throws a {@link Refusal}. */
function readKeyHeader({ headers }: HttpRequest, name: string): string | undefined {
  const key = headers.get(name) ?? undefined;
  // Some HTTP helpers send an empty header when they have no lease key yet.
  if (key === "" && name === "Distrilock-Key") return undefined;
  if (key === undefined || isKeyText(key)) return key;
  throw badRequest(`Invalid ${name}: expected ${KEY_FORMAT}.`);
}

/** The key is passed in a header, because URLs end up in logs. */
export function keyHolderOf(request: HttpRequest): KeyHolder {
  const key = readKeyHeader(request, "Distrilock-Key");
  if (key === undefined) throw badRequest("Lease key required: pass it in the Distrilock-Key header.");
  return { access: request.access, client: request.client, key };
}

export function leaseIdOf(request: HttpRequest): string {
  const { lock: id = "" } = request.params;
  if (/\.\d+$/.test(id)) return id;
  const message = `Invalid lock id ${JSON.stringify(id)}: use the "lock" field of the acquire response.`;
  throw new Refusal({ code: "NOT_HELD", message });
}

/** `expiresIn` must be right when the response is sent. */
function stateResponse(
  { id, session, state }: LeaseReport,
  grant?: { key: string; new: boolean; warning?: string | undefined },
): HttpResponse {
  const bodyAfter = (ms: number) => {
    const expiresIn = Math.max(0, Math.floor(state.expiresIn - ms));
    return JSON.stringify(Object.assign({ lock: id, session }, grant, state, { expiresIn }));
  };
  if (!grant) return { status: 200, headers: JSON_HEADERS, bodyAfter };
  return { status: 201, headers: Object.assign({ location: `/v1/locks/${id}` }, JSON_HEADERS), bodyAfter };
}

/** Awaits an operation, and cancels it if the client disconnects. */
async function whileConnected<T>(
  { signal }: HttpRequest,
  { batch }: HttpContext,
  pending: Pending<T>,
): Promise<T> {
  const cancel = () => batch(() => pending.cancel(refusalOfAbort(signal)));
  if (signal.aborted) cancel();
  signal.addEventListener("abort", cancel);
  try {
    return await pending.result;
  } finally {
    signal.removeEventListener("abort", cancel);
  }
}

function pollConnection(): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, 0));
}

/**
 * Acquires a lease for a request of any HTTP API. The lease is withdrawn if the response is replaced by
 * "unavailable", or is not delivered although it has the only copy of the key.
 */
export async function acquireOverHttp(
  request: HttpRequest,
  context: HttpContext,
  command: LeaseCommand,
  keys: Omit<Requester, "access" | "pollConnection">,
): Promise<Grant> {
  const { leases, batch } = context;
  if (request.isAborted) throw refusalOfAbort(request.signal);
  request.confirmWithinMs = Math.min(request.confirmWithinMs, WAIT_SLACK_MS);
  const requester = {
    access: request.access,
    client: keys.client ?? request.client,
    key: keys.key,
    idempotencyKey: keys.idempotencyKey,
    isKeyNew: keys.isKeyNew,
    isKeyGenerated: keys.isKeyGenerated,
    mustRenewAfterMs: keys.mustRenewAfterMs,
    pollConnection,
  };
  const outcome = inBatch(batch, () => leases.acquire(requester, command));
  const grant = "result" in outcome ? await whileConnected(request, context, outcome) : outcome;
  request.onReplaced = () => batch(() => leases.withdraw(grant));
  if (keys.isKeyNew) request.onUndelivered = request.onReplaced;
  return grant;
}

async function acquire(request: HttpRequest, context: HttpContext): Promise<HttpResponse> {
  const { limits, leases } = context;
  const idempotencyKey = readKeyHeader(request, "Idempotency-Key");
  const givenKey = readKeyHeader(request, "Distrilock-Key");
  const { mustRenew = false, ...fields } = request.bodyFields();
  if (typeof mustRenew !== "boolean") {
    throw badRequest(`Invalid field "mustRenew": ${formatValue(mustRenew)} is not a boolean.`);
  }
  const { command, client } = readRestAcquire(fields, limits.httpWaitMsMax);
  // A retry must get the same key, although keys are not stored.
  const knownKey = givenKey ??
    (idempotencyKey && leases.derive("retry", request.access.subject, idempotencyKey));
  const key = knownKey ?? randomString(KEY_BYTES);
  const grant = await acquireOverHttp(request, context, command, {
    client,
    key,
    idempotencyKey,
    isKeyNew: knownKey === undefined,
    isKeyGenerated: !givenKey,
    mustRenewAfterMs: mustRenew ? 0 : undefined,
  });
  const isNew = grant.isNew || givenKey === undefined;
  return stateResponse(grant, { key, new: isNew, warning: waitWarning(fields.wait) });
}

/** Converts a lock. A pending conversion is cancelled if the client disconnects. */
async function convert(request: HttpRequest, context: HttpContext): Promise<HttpResponse> {
  const { limits, leases, batch } = context;
  const holder = keyHolderOf(request);
  const command = readById(request, "convert");
  const wait = readRestWait(command.wait, limits.httpWaitMsMax);
  request.confirmWithinMs = WAIT_SLACK_MS;
  const pending = inBatch(batch, () => leases.convert(holder, { ...command, wait }));
  const converted = await whileConnected(request, context, pending);
  // After an error, the client would assume that the lock is still in its old mode [P-109].
  request.confirmWithinMs = Infinity;
  return json({ lock: command.leaseId, ...converted });
}
