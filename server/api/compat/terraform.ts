/**
 * State locking for the `http` backend of Terraform and OpenTofu (`docs/internals/http.md` section 8). These
 * are leases identified by the `ID` in the lock info. Neither tool renews, so the TTL must last until
 * UNLOCK. The state itself is stored elsewhere.
 *
 * Sources: https://developer.hashicorp.com/terraform/language/backend/http, and the recorded requests of
 * Terraform 1.11 and OpenTofu 1.11 (`tests/conformance/terraform_test.ts`).
 *
 * @module
 */
import type { Party } from "../../../client/protocol/messages.ts";
import type { Access } from "../../auth/access.ts";
import { faultOf, inBatch, Refusal } from "../../runtime/refusal.ts";
import { executeOnce } from "../../session/single_request.ts";
import { acquireOverHttp } from "../rest/leases.ts";
import { badRequest } from "../rest/problem.ts";
import { authenticate, type HttpRequest, readRest, readRestAcquire } from "../rest/request.ts";
import { json } from "../rest/response.ts";
import type { HttpContext, Routes } from "../rest/context.ts";

/** The default TTL must outlast any apply, because Terraform never renews its lock. */
const STATE_TTL_MS_DEFAULT = 24 * 3_600_000;

/** Returns the handlers for `/terraform/NAME`, which locks the name `terraform/NAME`. */
export function terraformRoutes(context: HttpContext): Routes {
  const { limits, leases, sessions: { authenticator } } = context;
  return {
    "LOCK /terraform/*": async (request) => {
      authenticate(request, authenticator);
      const { ID, Operation: reason, Who, Version = "" } = request.bodyFields();
      if (typeof ID !== "string" || !/^[!-~]{1,64}$/.test(ID)) {
        throw badRequest('Invalid field "ID": expected 1 to 64 printable ASCII characters.');
      }
      const name = nameOf(request);
      const { command, client } = readRestAcquire({
        ttl: STATE_TTL_MS_DEFAULT,
        ...request.queryFields("ttl", "wait"),
        name,
        mode: "EX",
        reason,
        labels: { Version },
        client: { host: request.peer, ...clientOf(Who) },
      }, limits.httpWaitMsMax);
      const key = keyOf(name, ID);
      try {
        // As an idempotency key, it also keeps a late duplicate from locking again after the UNLOCK.
        await acquireOverHttp(request, context, command, { client, key, idempotencyKey: key });
        return json({ ID });
      } catch (error) {
        if (!(error instanceof Refusal) || !["BUSY", "TIMEOUT"].includes(error.error.code)) throw error;
        return json(lockInfoOf(error.error.blockedBy?.[0]), 423);
      }
    },
    "UNLOCK /terraform/*": async (request) => {
      const caller = authenticate(request, authenticator);
      const { ID } = request.bodyFields();
      if (ID !== undefined && typeof ID !== "string") {
        throw badRequest('Invalid field "ID": expected a string.');
      }
      const name = nameOf(request);
      const key = keyOf(name, String(ID));
      const holder = { ...request.caller, key };
      // Ending a reservation is a success. After an error, the tools would advise to force-unlock a free
      // state.
      if (inBatch(context.batch, () => leases.unlock(holder, name))) return json({});
      if (ID !== undefined && leases.hasEnded(caller, key)) {
        throw new Refusal({ code: "NOT_HELD", message: `Lock "${name}" is no longer held.` });
      }
      await forceUnlock(context, { caller, name, id: ID, signal: request.signal });
      return json({});
    },
  };
}

/**
 * Breaks another caller's lock, which requires the break permission. OpenTofu's `force-unlock` sends the ID
 * reported by a failed LOCK. Terraform's sends no ID.
 */
async function forceUnlock(
  context: HttpContext,
  { caller, name, id, signal }: {
    readonly signal: AbortSignal;
    readonly caller: Access;
    readonly name: string;
    readonly id: string | undefined;
  },
): Promise<void> {
  const client = { access: caller, signal, client: { name: "force-unlock" } };
  const { state } = await executeOnce(context, client, "described", { op: "who", name }).catch((error) => {
    // The break will not be attempted, so audit the denial here [P-81].
    if (faultOf(error).code === "DENIED") {
      context.sessions.audit("denied.break", { subject: caller.subject, name, reason: "force-unlock" });
    }
    throw error;
  });
  const holder = state.held.find((party) =>
    id === undefined ? party.mode !== "NL" : lockInfoOf(party).ID === id
  );
  if (holder?.token === undefined) {
    const idClause = id === undefined ? "" : ` with the ID ${JSON.stringify(id)}`;
    throw new Refusal({ code: "NOT_HELD", message: `Lock "${name}" is not held${idClause}.` });
  }
  const { token, slot } = holder;
  await executeOnce(context, client, "broken", { op: "break", name, token, slot, reason: "force-unlock" });
}

/**
 * Describes a holder as Terraform lock info. `holder` is undefined if unknown or hidden from the caller. The
 * ID deliberately differs from the one sent with LOCK, which would let others release the lock.
 */
function lockInfoOf(holder: Party | undefined): Readonly<Record<string, string>> {
  if (!holder) return { ID: "unknown" };
  const { session, request, labels, reason = "", client, since } = holder;
  return {
    ID: `${session}.${request}`,
    Operation: reason,
    Who: [client?.name, client?.host].filter((text) => text !== undefined).join("@"),
    Version: labels?.Version ?? "",
    Created: new Date(since).toISOString(),
  };
}

/** Splits `user@host`. Any other value is passed on as the client name and validated later. */
function clientOf(who: unknown): { readonly name: unknown; readonly host?: string } {
  if (typeof who !== "string" || !who.includes("@")) return { name: who };
  const at = who.lastIndexOf("@");
  return { name: who.slice(0, at), host: who.slice(at + 1) };
}

/** Returns the lock name for the request path. Throws a {@link Refusal} if it is invalid. */
function nameOf({ params }: HttpRequest): string {
  return readRest("who", { name: `terraform/${params.name}` }).name;
}

/** Returns the lease key of a LOCK. Neither lock names nor the keys of other clients can contain a tab. */
function keyOf(name: string, id: string): string {
  return `${name}\t${id}`;
}
