/**
 * The lease operations of the native protocol, for one connection. A lease does not belong to the
 * connection's session, which only supplies the caller's identity. A wait ends with its connection.
 *
 * @module
 */
import { encodeMessage } from "../../client/protocol/codec.ts";
import type { Checked, CheckedRequest, ErrorBody } from "../../client/protocol/messages.ts";
import { Refusal } from "../runtime/refusal.ts";
import type { KeyHolder, Lease, Leases } from "../session/leases.ts";
import type { Session } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import { type Channel, RESPONSE_TIMEOUT_MS, WAIT_SLACK_MS } from "./protocol_handler.ts";

/**
 * A client may have vanished unnoticed during a longer wait than this. It must then renew its lease within
 * {@link FIRST_RENEWAL_MS} [P-113], or the name would be blocked for a whole TTL.
 */
const LONG_WAIT_MS = 1_000;
const FIRST_RENEWAL_MS = 10_000;

export type LeaseRequest = Extract<
  CheckedRequest,
  { op: "lease" | "getLease" | "renewLease" | "releaseLease" }
>;

/** A successful request. `fields` builds the response when it is sent, and may throw a {@link Refusal}. */
interface Outcome {
  readonly fields: () => object;
  /** The lease to withdraw if a cluster has to replace the response by "unavailable". */
  readonly granted?: Lease;
}

export interface NativeLeasesOptions {
  readonly sessions: Sessions;
  readonly leases: Leases;
  readonly limits: { readonly locksPerSessionMax: number };
}

export class NativeLeases {
  readonly #options: NativeLeasesOptions;
  readonly #channel: Channel;
  /** The requests in progress, by id. */
  readonly #pending = new Map<number, AbortController>();

  constructor(options: NativeLeasesOptions, channel: Channel) {
    this.#options = options;
    this.#channel = channel;
  }

  /** Executes a request and sends its response later. */
  execute(session: Session, request: LeaseRequest): void {
    const { id, op, key } = request;
    // A repeated id shares the response of the original.
    if (this.#pending.has(id)) return;
    const { locksPerSessionMax } = this.#options.limits;
    if (op === "lease" && this.#pending.size >= locksPerSessionMax) {
      const message = `Too many pending lease requests (--locks-per-session-max is ${locksPerSessionMax}).`;
      return this.#channel.send(errorFrame(id, { code: "LIMIT", message }));
    }
    const controller = new AbortController();
    this.#pending.set(id, controller);
    // A drain refuses waits itself.
    if (op !== "lease") session.trackResponse(id);
    const caller = { access: session.access, profile: session.client, signal: controller.signal, key };
    // Leases run their own batches, so start after the current one.
    void Promise.resolve().then(() => this.#run(caller, request)).catch(toOutcome).then((outcome) =>
      this.#channel.defer(() => {
        this.#pending.delete(id);
        session.pendingResponses.delete(id);
        this.#respond(request, outcome);
      })
    );
  }

  /** Cancels a request, and returns whether it was in progress. A lease that is already granted remains. */
  cancel(id: number): boolean {
    const controller = this.#pending.get(id);
    void Promise.resolve().then(() => controller?.abort("cancelled"));
    return controller !== undefined;
  }

  /** Cancels all requests, because the connection has closed. */
  close(): void {
    for (const id of this.#pending.keys()) this.cancel(id);
  }

  async #run(caller: KeyHolder & { readonly signal: AbortSignal }, request: LeaseRequest): Promise<Outcome> {
    if (request.op === "lease") return await this.#acquire(caller, request);
    const { leases } = this.#options;
    if (request.op === "releaseLease") {
      await leases.releaseByKey(caller, request);
      return { fields: () => ({}) };
    }
    const lease = leases.find(caller, request);
    if (request.op === "renewLease") await leases.renew(lease, request);
    else await leases.confirm(lease);
    return { fields: () => leases.describe(lease) };
  }

  async #acquire(
    caller: KeyHolder & { readonly signal: AbortSignal },
    { key: _key, keyGenerated, idempotencyKey, ...params }: Checked<"lease">,
  ): Promise<Outcome> {
    const { leases, sessions: { clock } } = this.#options;
    const sinceMs = clock.now();
    const { lease, isNew } = await leases.acquire({ ...params, op: "acquire" }, {
      ...caller,
      idempotencyKey,
      isKeyGenerated: keyGenerated,
    });
    if (isNew && clock.now() - sinceMs > LONG_WAIT_MS) await leases.requireRenewal(lease, FIRST_RENEWAL_MS);
    return { fields: () => ({ ...leases.describe(lease), new: isNew }), granted: lease };
  }

  #respond({ id, op }: LeaseRequest, { fields, granted }: Outcome): void {
    const { leases, sessions: { clock } } = this.#options;
    let frame: string;
    try {
      frame = encodeMessage({ id, ok: true, ...fields() });
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      frame = errorFrame(id, error.error);
    }
    this.#channel.send(frame, {
      dueMs: clock.now() + (op === "lease" ? WAIT_SLACK_MS : RESPONSE_TIMEOUT_MS),
      replace(fault) {
        if (granted) void Promise.resolve().then(() => leases.withdraw(granted));
        return errorFrame(id, fault);
      },
    });
  }
}

/** Defers an error to the response's batch, which also reports an unexpected one. */
function toOutcome(error: unknown): Outcome {
  return {
    fields() {
      throw error;
    },
  };
}

function errorFrame(
  id: number,
  { code, message, blockedBy, cycle, version }: ErrorBody,
): string {
  return encodeMessage({
    id,
    ok: false,
    error: { code, message, blockedBy, cycle, version },
  });
}
