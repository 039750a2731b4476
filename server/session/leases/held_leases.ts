/**
 * Checks, changes and describes a lease that is held.
 *
 * The requests for a lease use separate connections, so they can arrive late, twice and out of order. A
 * request that takes something away must therefore prove that it is current, with the lease's version or
 * token. A worker can start an *attempt*, which gives the lease new tokens. The key alone then changes
 * nothing any more, and the holders of earlier tokens are revoked [P-152].
 *
 * @module
 */
import type { Renew } from "../../lock/commands.ts";
import { publicGrants } from "../../lock/paths.ts";
import { keptUntilOf, toFenced } from "../../lock/responses.ts";
import { publicName } from "../../lock/slots.ts";
import { assert } from "../../runtime/assert.ts";
import { Refusal } from "../../runtime/refusal.ts";
import type { Sessions } from "../sessions.ts";
import { checkMinimumHold } from "../table_commands.ts";
import { type AttemptRequest, nextAttempt, superseded } from "./attempts.ts";
import type { KeyHolder, Lease, LeaseReport } from "./lease.ts";

/** What the caller knows about a lease, as far as it has sent it. */
export interface Precondition {
  /** The latest version that it has seen. */
  readonly version?: number | undefined;
  /** The fencing token of one of the lease's names. */
  readonly token?: number | undefined;
}

type Renewal = Omit<Renew, "session" | "request" | "lock">;

export class HeldLeases {
  readonly #sessions: Sessions;
  readonly #limits: { readonly graceMsMax: number };

  constructor(sessions: Sessions, limits: { readonly graceMsMax: number }) {
    this.#sessions = sessions;
    this.#limits = limits;
  }

  renew(lease: Lease, { access, client }: KeyHolder, renewal: Renewal): void {
    const fault = checkMinimumHold(renewal.atLeastMs, this.#limits);
    if (fault) throw new Refusal(fault);
    const { leaseRegistry, store: { table } } = this.#sessions;
    leaseRegistry.execute(lease, access, (command, now) => {
      table.renew(Object.assign(command, renewal), now);
      // After the renewal, because the attempt that it ends was another client's.
      table.noteUse(lease.lock, client, now);
    });
  }

  /** Starts an attempt, and extends the lease to the given times. */
  startAttempt(
    lease: Lease,
    caller: KeyHolder,
    request: AttemptRequest,
    times: Pick<Renewal, "ttlMs" | "atLeastMs"> | undefined,
  ): void {
    const current = lease.lock.command.attempt;
    const next = nextAttempt(current, request);
    // A worker that has lost the response sends its request again. New tokens would revoke its own attempt.
    const attempt = next === current ? undefined : next;
    this.renew(lease, caller, { ...times, extendsOnly: true, attempt });
  }

  report(lease: Lease): LeaseReport {
    const { store: { epochMs, guarantee }, clock } = this.#sessions;
    const { lock } = lease;
    const { entry, entries, command, endsMs } = lock;
    assert(lock.state === "held" && endsMs !== Infinity, "a reported lease is held, and expires");
    const { name, slot } = publicName(entry.resource.name, command);
    const expires = Math.round(epochMs + endsMs);
    const state = {
      name,
      slot,
      mode: entry.mode,
      token: entry.token,
      keptUntil: keptUntilOf(lock, epochMs),
      guarantee,
      value: lease.value,
      all: entries.length > 1 ? publicGrants(entries.map(toFenced)) : undefined,
      ttl: lock.ttlMs,
      expires,
      expiresIn: Math.max(0, Math.floor(expires - epochMs - clock.now())),
      version: lock.version,
      attempt: command.attempt?.number,
    };
    return { id: lease.id, session: lock.session.id, request: lock.id, state };
  }
}

/** Throws if `token` is not current, or is missing although the lease has an attempt [P-153]. */
export function requireToken({ lock }: Lease, token: number | undefined): void {
  const { entries, command: { attempt } } = lock;
  const isCurrent = token === undefined ? !attempt : entries.some((entry) => entry.token === token);
  if (isCurrent) return;
  if (attempt) throw superseded(attempt);
  throw new Refusal({ code: "STALE_TOKEN", message: `The lease does not have token ${token}.` });
}

/** Throws unless the version [P-147] and the token are current. `verb` names the change in the error. */
export function requireVersion(lease: Lease, { version, token }: Precondition, verb: string): void {
  requireToken(lease, token);
  if (version !== lease.lock.version) throw staleVersion(verb, version, lease.lock.version);
}

export function staleVersion(verb: string, version: number | undefined, current: number): Refusal {
  const why = version === undefined
    ? `the request has no "version". Send the current one, ${current}`
    : `it has changed since version ${version}. If the request still applies, send it with version ${current}`;
  return new Refusal({
    code: "STALE_VERSION",
    message: `Cannot ${verb} the lease: ${why}.`,
    version: current,
  });
}
