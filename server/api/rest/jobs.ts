/**
 * The routes with which the holder of a lease starts and finishes a job's run [H-47].
 *
 * @module
 */
import type { Fields } from "../../../client/protocol/codec.ts";
import type { JobStart } from "../../../client/protocol/messages.ts";
import { deferred } from "../../runtime/portable.ts";
import { refusalOfAbort } from "../../runtime/refusal.ts";
import { within } from "../../runtime/within.ts";
import type { Call } from "../dispatcher.ts";
import type { HttpContext, Routes } from "./context.ts";
import { keyHolderOf, leaseIdOf } from "./leases.ts";
import { type HttpRequest, readRest } from "./request.ts";
import { json } from "./response.ts";

export function jobRunRoutes({ dispatcher, leases }: HttpContext): Routes {
  const asHolder = async <O extends "startJob" | "finishJob">(request: HttpRequest, op: O, own?: Fields) => {
    // These requests have no token, so they cannot be used with attempts.
    const lease = leases.getCurrent(keyHolderOf(request), { leaseId: leaseIdOf(request) });
    const caller = { ...request.caller, id: lease.session };
    const command = readRest(op, request.bodyFields(), { ...own, lock: lease.request });
    const response = await dispatcher.call(caller, command as unknown as Call);
    return { lease, command, response };
  };
  return {
    "POST /v1/locks/:lock/start": async (request) => {
      const { command: { waited = 0 }, response } = await asHolder(request, "startJob");
      const { early, next, warning } = response as JobStart;
      if (early === undefined) return json(response);
      // An HTTP caller has no library that would repeat the request when the job is due [P-205].
      await sleep(early - waited, request.signal);
      const lateMs = Math.max(0, waited - early);
      const repeated = await asHolder(request, "startJob", { now: next + lateMs, waited: lateMs });
      return json({ ...repeated.response, ...warning && { warning } });
    },
    "POST /v1/locks/:lock/finish": async (request) => {
      const { lease } = await asHolder(request, "finishJob");
      return json({ lock: lease.id });
    },
  };
}

/** Throws if the request is aborted, because a run that nobody performs would use up an attempt. */
async function sleep(ms: number, signal: AbortSignal): Promise<void> {
  const { promise: aborted, resolve } = deferred();
  const wake = () => resolve();
  signal.addEventListener("abort", wake);
  if (!signal.aborted) await within(aborted, ms);
  signal.removeEventListener("abort", wake);
  if (signal.aborted) throw refusalOfAbort(signal);
}
