/**
 * The lease operations of the native protocol, for one connection. A lease does not belong to the
 * connection's session, which only supplies the caller's identity. A wait ends with its connection.
 *
 * @module
 */
import { encodeMessage } from "../../client/protocol/codec.ts";
import type { Checked, CheckedRequest, ErrorBody } from "../../client/protocol/messages.ts";
import { assertNever } from "../runtime/assert.ts";
import { faultOf, Refusal } from "../runtime/refusal.ts";
import type { Grant, KeyHolder, LeaseReport, Leases, Pending } from "../session/leases/leases.ts";
import type { Session } from "../session/session.ts";
import type { Sessions } from "../session/sessions.ts";
import { type Channel, RESPONSE_TIMEOUT_MS, WAIT_SLACK_MS } from "./protocol_handler.ts";

/** A client may have vanished unnoticed during a longer wait, so it must renew its lease soon [P-113]. */
const LONG_WAIT_MS = 1_000;

type LeaseRequest = Extract<
  CheckedRequest,
  { readonly op: "lease" | "startAttempt" | "getLease" | "renewLease" | "releaseLease" }
>;

export interface NativeLeasesOptions {
  readonly sessions: Sessions;
  readonly leases: Leases;
  readonly limits: { readonly locksPerSessionMax: number };
}

/** Call every method in a batch. */
export class NativeLeases {
  readonly #options: NativeLeasesOptions;
  readonly #channel: Channel;
  /** The acquires that have no response yet, by id. */
  readonly #waits = new Map<number, Pending<Grant>>();
  #isClosed = false;

  constructor(options: NativeLeasesOptions, channel: Channel) {
    this.#options = options;
    this.#channel = channel;
  }

  /** Executes a request. Only an acquire that has to wait is responded to later. */
  execute({ access, client }: Session, request: LeaseRequest): void {
    const { id, key } = request;
    // A repeated id shares the response of the original.
    if (this.#waits.has(id)) return;
    try {
      if (request.op === "lease") this.#acquire({ access, client, key }, request);
      else this.#send(id, this.#change({ access, client, key }, request), RESPONSE_TIMEOUT_MS);
    } catch (error) {
      this.#send(
        id,
        errorFrame(id, faultOf(error)),
        request.op === "lease" ? WAIT_SLACK_MS : RESPONSE_TIMEOUT_MS,
      );
    }
  }

  /** Cancels an acquire, and returns whether it had no response yet. A reported grant remains. */
  cancel(id: number): boolean {
    this.#waits.get(id)?.cancel();
    return this.#waits.has(id);
  }

  /**
   * Cancels all waits, because the connection has closed. That happens in a later batch. Otherwise it could
   * grant a lock to the connection's own session, which is in the middle of ending or moving.
   */
  close(): void {
    this.#isClosed = true;
    if (this.#waits.size === 0) return;
    void this.#channel.defer(() => this.#waits.forEach((wait) => wait.cancel()));
  }

  #acquire({ access, client, key }: KeyHolder, request: Checked<"lease">): void {
    const { leases, limits: { locksPerSessionMax } } = this.#options;
    const { id, keyGenerated: isKeyGenerated, idempotencyKey } = request;
    const requester = { access, client, key, idempotencyKey, isKeyGenerated, mustRenewAfterMs: LONG_WAIT_MS };
    const outcome = leases.acquire(requester, request);
    if (!("result" in outcome)) return this.#sendGrant(id, outcome);
    if (this.#waits.size >= locksPerSessionMax) {
      const message = `Too many pending lease requests (--locks-per-session-max is ${locksPerSessionMax}).`;
      outcome.cancel(new Refusal({ code: "LIMIT", message }));
    }
    this.#waits.set(id, outcome);
    const respond = (send: () => void) =>
      this.#channel.defer(() => {
        this.#waits.delete(id);
        send();
      });
    outcome.result.then(
      (grant) => respond(() => this.#isClosed ? leases.withdraw(grant) : this.#sendGrant(id, grant)),
      (error) => respond(() => this.#send(id, errorFrame(id, faultOf(error)), WAIT_SLACK_MS)),
    );
  }

  /** Returns the response to a request about a held lease. */
  #change(caller: KeyHolder, request: Exclude<LeaseRequest, Checked<"lease">>): string {
    const { leases } = this.#options;
    switch (request.op) {
      case "releaseLease":
        leases.release(caller, request);
        return encodeMessage({ id: request.id, ok: true });
      case "renewLease":
        return stateFrame(request.id, leases.renew(caller, request));
      case "getLease":
        return stateFrame(request.id, leases.confirm(caller, request));
      case "startAttempt":
        return stateFrame(request.id, leases.startAttempt(caller, request));
      default:
        return assertNever(request, "request");
    }
  }

  #sendGrant(id: number, grant: Grant): void {
    this.#send(id, stateFrame(id, grant, grant.isNew), WAIT_SLACK_MS, grant);
  }

  /** A response that the journal has not confirmed after `timeoutMs` is replaced, and its grant undone. */
  #send(id: number, frame: string, timeoutMs: number, grant?: Grant): void {
    const { leases, sessions: { clock } } = this.#options;
    this.#channel.send(frame, {
      dueMs: clock.now() + timeoutMs,
      replace(fault) {
        if (grant) leases.withdraw(grant);
        return errorFrame(id, fault);
      },
    });
  }
}

function stateFrame(id: number, { state }: LeaseReport, isNew?: boolean): string {
  return encodeMessage(Object.assign({ id, ok: true as const, new: isNew }, state));
}

function errorFrame(id: number, { code, message, blockedBy, retryAfter, cycle, version }: ErrorBody): string {
  return encodeMessage({ id, ok: false, error: { code, message, blockedBy, retryAfter, cycle, version } });
}
