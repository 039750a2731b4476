/**
 * The operations on leases: locks that belong to a secret key rather than to a connection, and last for their
 * TTL. The native protocol, REST, Terraform and DoubleDutch all use {@link Leases}, and none of them sees a
 * lease other than as a snapshot. See `docs/internals/design/request-path.md#leases`.
 *
 * | Operation | Needs | Effect |
 * |---|---|---|
 * | `acquire` | the acquire permission | Grants a lease, waits for it, or returns the one that the key has |
 * | `withdraw` | | Undoes an acquire whose response will not reach its client |
 * | `get`; `getCurrent` | nothing; token | Describes the lease |
 * | `confirm` | token | Raises the version, which rejects all earlier requests |
 * | `renew` | token; to shorten, the version | Restarts the TTL |
 * | `startAttempt` | a current attempt number | Replaces the tokens |
 * | `convert`, `setValue` | token and version | As for a session's lock |
 * | `verify` | token | Checks the lock against the kernel |
 * | `release`, `unlock` | token, or a key or id that identifies the grant | Ends the lease or its reservation |
 * | `cancel` | | Ends the key's wait |
 *
 * A token is optional until the lease has an attempt. Each operation completes within the call, unless it
 * returns a {@link Pending}. An operation that changes a lease must be called in a batch. All can throw a
 * {@link Refusal}.
 *
 * For the protocols that we emulate, `follow`, `hasEnded` and `derive` give information and change nothing.
 *
 * @module
 */
import type { Checked, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Access } from "../../auth/access.ts";
import { Refusal, refuse } from "../../runtime/refusal.ts";
import type { ReservationSelector } from "../../store/reservations.ts";
import type { Sessions } from "../sessions.ts";
import { convertDuringDrain } from "../table_commands.ts";
import {
  Acquisition,
  type AcquisitionOptions,
  type Grant,
  type LeaseCommand,
  type Requester,
} from "./acquisition.ts";
import { type AttemptRequest, isSameAttempt, superseded } from "./attempts.ts";
import { HeldLeases, type Precondition, requireToken, requireVersion, staleVersion } from "./held_leases.ts";
import { KeyDigests } from "./key_digests.ts";
import type { KeyHolder, Lease, LeaseReport, Pending } from "./lease.ts";
import { type LeaseRegistry, notHeld } from "./registry.ts";

export type { Grant, KeyHolder, LeaseCommand, LeaseReport, Pending, Precondition, Requester };

export interface LeasesOptions extends AcquisitionOptions {
  /** See {@link KeyDigests}. */
  readonly keySecret: Uint8Array;
}

/** Selects the lease that a key has on a name, or its only lease if there is no name. */
export interface ByName extends Precondition {
  readonly leaseId?: undefined;
  readonly name?: string | undefined;
}

/** Selects a lease by the id that a {@link LeaseReport} has given. */
export interface ById extends Precondition {
  readonly leaseId: string;
}

export type LeaseReference = ByName | ById;

export interface Converted {
  readonly mode: Mode;
  readonly token: number;
  readonly value: ValueBlock | undefined;
  readonly version: number;
}

export class Leases {
  readonly #sessions: Sessions;
  readonly #registry: LeaseRegistry;
  readonly #digests: KeyDigests;
  readonly #held: HeldLeases;
  readonly #acquisition: Acquisition;

  constructor(options: LeasesOptions) {
    this.#sessions = options.sessions;
    this.#registry = options.sessions.leaseRegistry;
    this.#digests = new KeyDigests(options.keySecret);
    this.#held = new HeldLeases(options.sessions, options.limits);
    this.#acquisition = new Acquisition(options, this.#held);
  }

  /**
   * Takes over the idempotency keys that the store has restored. Call once, after `Sessions.finishRestore`.
   */
  restore(pause: () => Promise<void>): Promise<void> {
    return this.#acquisition.restore(pause);
  }

  /** Derives an unguessable key from `parts`. Every daemon of the store derives the same one. */
  derive(...parts: readonly string[]): string {
    return this.#digests.derive(parts);
  }

  /** Gives the key the lock, for at least the command's TTL. Cancel a wait when its client disconnects. */
  acquire(requester: Requester, command: LeaseCommand): Grant | Pending<Grant> {
    return this.#acquisition.acquire(this.#digests.sessionIdOf(requester), requester, command);
  }

  /** Releases a lease whose grant will not reach the client, unless another response reports it. */
  withdraw({ id }: Grant): void {
    const lease = this.#registry.getById(id);
    if (!lease) return;
    lease.responses--;
    if (!lease.isKnown) this.#registry.abandon(lease);
  }

  get(caller: KeyHolder, reference: LeaseReference): LeaseReport {
    return this.#held.report(this.#find(caller, reference));
  }

  /** Like {@link get}, but refuses a caller that does not belong to the lease's current attempt. */
  getCurrent(caller: KeyHolder, reference: LeaseReference): LeaseReport {
    const lease = this.#find(caller, reference);
    requireToken(lease, reference.token);
    return this.#held.report(lease);
  }

  /** Raises the version for a caller that is going to rely on the lease. */
  confirm(caller: KeyHolder, reference: LeaseReference): LeaseReport {
    const lease = this.#find(caller, reference);
    requireToken(lease, reference.token);
    this.#held.renew(lease, caller, { changesNothing: true });
    return this.#held.report(lease);
  }

  /** Without a version the request may be an old one, and so it can only extend the lease. */
  renew(caller: KeyHolder, request: LeaseReference & Pick<Checked<"renew">, "ttl" | "atLeast">): LeaseReport {
    const lease = this.#find(caller, request);
    const extendsOnly = request.version === undefined;
    if (extendsOnly) requireToken(lease, request.token);
    else requireVersion(lease, request, "renew");
    this.#held.renew(lease, caller, { ttlMs: request.ttl, atLeastMs: request.atLeast, extendsOnly });
    return this.#held.report(lease);
  }

  /** Starts an attempt on the lease that a key has on a name [P-152]. */
  startAttempt(
    caller: KeyHolder,
    request: ByName & AttemptRequest & Pick<Checked<"startAttempt">, "ttl">,
  ): LeaseReport {
    const { name, token } = request;
    const found = this.#lookUp(caller, name);
    // The job still carries the token of the grant. A lower token belongs to an earlier lease of the key.
    const firstToken = found?.lock.command.attempt?.firstToken ?? Infinity;
    const lease = select(found, { name, token: (token ?? 0) >= firstToken ? undefined : token });
    this.#held.startAttempt(lease, caller, request, { ttlMs: request.ttl });
    return this.#held.report(lease);
  }

  convert(
    caller: KeyHolder,
    request: LeaseReference & { readonly mode: Mode; readonly wait: number },
  ): Pending<Converted> {
    const { store: { table }, drain } = this.#sessions;
    const lease = this.#find(caller, request);
    requireVersion(lease, request, "convert");
    const { lock } = lease;
    return this.#registry.submit({ lease, op: "convert", access: caller.access }, (command, now) => {
      const convert = { ...command, mode: request.mode, waitMs: request.wait };
      table.noteUse(lock, caller.client, now);
      if (drain.acceptsLeases) table.convert(convert, now);
      else convertDuringDrain(table, convert, now);
    }, () => ({ mode: lock.entry.mode, token: lock.entry.token, value: lease.value, version: lock.version }));
  }

  setValue(caller: KeyHolder, request: LeaseReference & Pick<Checked<"set">, "value">): LeaseReport {
    const { table } = this.#sessions.store;
    const lease = this.#find(caller, request);
    requireVersion(lease, request, "set the value of");
    this.#registry.execute(lease, caller.access, (command, now) => {
      table.noteUse(lease.lock, caller.client, now);
      table.setValue({ ...command, value: request.value });
    });
    lease.written = { text: request.value, valid: true };
    return this.#held.report(lease);
  }

  /** Resolves to the lease's token. On NFS, the response comes from a worker thread. */
  verify(caller: KeyHolder, reference: LeaseReference): Promise<number> {
    const { store } = this.#sessions;
    const lease = this.#find(caller, reference);
    requireToken(lease, reference.token);
    const { lock } = lease;
    // The equivalent of backpressure [P-86]. Nothing else bounds the commands of disconnected requests.
    if (store.backlogOf(lock.session.id) && [...lease.commands ?? []].some(({ op }) => op === "verify")) {
      const state = "the previous one is still pending and this client has too many requests in progress";
      refuse("LIMIT", `Cannot verify again: ${state}. Retry later.`);
    }
    const own = lock.command.attempt;
    const { result } = this.#registry.submit(
      { lease, op: "verify", access: caller.access },
      (command) => store.verify(command),
      () => ({ token: lock.entry.token, attempt: lock.command.attempt }),
    );
    return result.then(({ token, attempt }) => {
      // The caller would otherwise adopt the token of an attempt that has started since its request.
      if (attempt && !isSameAttempt(attempt, own)) throw superseded(attempt);
      return token;
    });
  }

  /**
   * Releases a lease, and returns its id. By name, a key that the caller chose needs the token too, because a
   * late release may be meant for an earlier lease of that key.
   */
  release(caller: KeyHolder, reference: LeaseReference): string {
    if (reference.leaseId !== undefined) return this.#releaseById(caller, reference);
    const found = this.#lookUp(caller, reference.name);
    if (found?.state !== "held" || reference.token !== undefined) this.#refuseIfReserved(caller, reference);
    return this.#releaseByName(caller, found, reference);
  }

  /**
   * Releases the lease on a name, or its reservation, for a protocol that has no tokens and uses each key for
   * one grant. Returns false if there is neither.
   */
  unlock(caller: KeyHolder, name: string): boolean {
    if (this.#endReservation(caller, { name, isExact: true })) return true;
    const lease = this.#lookUp(caller, name);
    if (!lease) return false;
    if (lease.state !== "held") throw notHeld(lease.id);
    this.#release(caller, lease, {});
    return true;
  }

  /**
   * Ends a key's wait, and returns the id of its lease. Requests that wait for the lease get `CANCELLED`. A
   * lease that has been granted is released as by {@link release}.
   */
  cancel(caller: KeyHolder, reference: ByName): string {
    const lease = this.#lookUp(caller, reference.name);
    if (!lease || reference.token !== undefined) this.#refuseIfReserved(caller, reference);
    if (!lease) refuse("NOT_HELD", "Nothing to cancel: this key neither holds nor awaits the lock.");
    // A cancel can arrive late. If it has a token, it refers to a grant, and must not end a later wait.
    if (lease.state !== "waiting" || reference.token !== undefined) {
      return this.#releaseByName(caller, lease, reference);
    }
    this.#registry.abandon(lease);
    return lease.id;
  }

  /** Whether the caller's lease for an idempotency key has been released or lost. */
  hasEnded(access: Access, idempotencyKey: string): boolean {
    return this.#acquisition.hasEnded(access, idempotencyKey);
  }

  /**
   * Follows a held lease without its key. `onEnd` must not use the lock table. Returns a function that gives
   * the remaining milliseconds, or undefined if the lease is not held.
   */
  follow(id: string, onEnd: () => void): (() => number) | undefined {
    const lease = this.#registry.getById(id);
    if (lease?.state !== "held") return undefined;
    lease.onEnd = onEnd;
    return () => lease.lock.endsMs - this.#sessions.clock.now();
  }

  /** Returns the held lease that a request refers to. */
  #find(caller: KeyHolder, reference: LeaseReference): Lease {
    const { leaseId } = reference;
    if (leaseId === undefined) return select(this.#lookUp(caller, reference.name), reference);
    const lease = this.#registry.getById(leaseId);
    if (lease?.state !== "held") throw notHeld(leaseId);
    if (lease.lock.session.id !== this.#digests.sessionIdOf(caller)) {
      refuse("DENIED", `The key does not match lock ${JSON.stringify(leaseId)}.`);
    }
    lease.isPromised = true;
    return lease;
  }

  /** Returns the lease that a key holds or awaits on a name, or its only lease if there is no name. */
  #lookUp(caller: KeyHolder, name: string | undefined): Lease | undefined {
    const key = this.#registry.find(this.#digests.sessionIdOf(caller));
    if (!key) return undefined;
    if (name !== undefined) {
      return this.#registry.leasesOn(key, [name]).find(({ names }) => names.includes(name));
    }
    if (key.requests.size > 1) refuse("BAD_REQUEST", "This key has several leases. Specify the name.");
    const [lock] = key.requests.values();
    return lock && this.#registry.leaseOf(lock);
  }

  #releaseById(caller: KeyHolder, reference: ById): string {
    const { leaseId, token, version } = reference;
    const [sessionId, request] = this.#registry.getById(leaseId) ? [] : leaseId.split(".");
    if (sessionId === this.#digests.sessionIdOf(caller)) {
      this.#refuseIfReserved(caller, { token, version, request: Number(request), isExact: true });
    }
    return this.#release(caller, this.#find(caller, reference), reference);
  }

  #releaseByName(caller: KeyHolder, found: Lease | undefined, reference: ByName): string {
    const lease = select(found, reference);
    if (reference.token === undefined && !lease.lock.command.isKeyGenerated) {
      const message = "The lease is held with a key that you chose, so releasing it requires its token. " +
        'Pass the "token" of the grant (--token in the CLI), which "distrilock who" and GET /v1/lease also show.';
      refuse("BAD_REQUEST", message);
    }
    return this.#release(caller, lease, reference);
  }

  #release({ access }: KeyHolder, lease: Lease, precondition: Precondition): string {
    if (precondition.version === undefined) requireToken(lease, precondition.token);
    else requireVersion(lease, precondition, "release");
    const { table } = this.#sessions.store;
    this.#registry.execute(lease, access, (command, now) => table.release(command, now));
    return lease.id;
  }

  /** Ends the reservation that a recovery has made of a key's lease, and returns whether there was one. */
  #endReservation(caller: KeyHolder, selector: ReservationSelector & Precondition): boolean {
    const { store, clock } = this.#sessions;
    const reservation = store.reservations.find(this.#digests.sessionIdOf(caller), selector);
    if (!reservation) return false;
    // A higher version than the journal's is from a change that the store has lost.
    const { version = Infinity } = selector;
    if (version < reservation.version) throw staleVersion("release", version, reservation.version);
    store.table.releaseReservation(reservation, clock.now());
    return true;
  }

  /**
   * Ends a reservation, but fails the release [P-198]. Success would tell the caller that the lease has
   * protected all of its work, although it may have passed on in the part that the store has lost.
   */
  #refuseIfReserved(caller: KeyHolder, selector: ReservationSelector & Precondition): void {
    if (!this.#endReservation(caller, selector)) return;
    const message = "The lease was lost when the server recovered from a failure of its store. " +
      "Its names stayed reserved until this request, which has released them.";
    refuse("NOT_HELD", message);
  }
}

/** Returns a lease that was looked up by name, if it is held and has the token that the request names. */
function select(lease: Lease | undefined, { name, token }: ByName): Lease {
  if (lease?.state !== "held") {
    const why = "It has expired or was released, or the key is wrong or belongs to another subject.";
    refuse("NOT_HELD", `${describe(name)} is not held with this key. ${why}`);
  }
  // The response tells this caller that the key holds the lease, even if it is a refusal of the token. So
  // the lease must stay although the client of its acquire may have gone.
  lease.isPromised = true;
  const { entries, entry, command: { attempt } } = lease.lock;
  const { token: current } = entries.find(({ resource }) => resource.name === name) ?? entry;
  if (token === undefined || token === current) return lease;
  if (attempt && token >= attempt.firstToken) throw superseded(attempt);
  const message = `${
    describe(name)
  } with token ${token} has ended. The key now holds it with token ${current}.`;
  throw new Refusal({ code: "STALE_TOKEN", message });
}

function describe(name: string | undefined): string {
  return name === undefined ? "The lease" : `The lease on "${name}"`;
}
