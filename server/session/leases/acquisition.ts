/**
 * Acquires a lease. A request either repeats an earlier call, joins a lease that its key already holds or
 * awaits, or begins a new lease. A lease that is free is granted within the request's batch.
 *
 * @module
 */
import { createHash } from "node:crypto";
import { WAIT_MS_MAX } from "../../../client/protocol/limits.ts";
import type { Checked } from "../../../client/protocol/messages.ts";
import { covers } from "../../../client/protocol/modes.ts";
import type { Access } from "../../auth/access.ts";
import { denialOf } from "../../auth/permissions.ts";
import type { SessionId } from "../../lock/commands.ts";
import { deferred } from "../../runtime/portable.ts";
import { inBatch, Refusal, REQUEST_CANCELLED, SHUTTING_DOWN } from "../../runtime/refusal.ts";
import { within } from "../../runtime/within.ts";
import type { SessionContext } from "../sessions.ts";
import { checkLockFields, type LockFields } from "../table_commands.ts";
import { type HeldLeases, requireToken } from "./held_leases.ts";
import { IdempotencyKeys, type SavedKey } from "./idempotency_keys.ts";
import { type KeyHolder, type Lease, type LeaseReport, type Pending, requestedNames } from "./lease.ts";
import { type KeyOrigin, type LeaseRegistry, notHeld } from "./registry.ts";

/** A retry usually has the deadline of the wait that it joins, whose error also names the blockers. */
const JOINED_WAIT_SLACK_MS = 100;
/** How long a new lease lasts if its client has to prove that it is still there [P-113]. */
const FIRST_RENEWAL_MS = 10_000;

/** What to acquire. */
export type LeaseCommand =
  & LockFields
  & { readonly op: "acquire" | "lease" }
  & Pick<Checked<"lease">, "ttl" | "attempt" | "attemptId" | "onlyNew">;

/** The caller of an acquire. */
export interface Requester extends KeyHolder, KeyOrigin {
  /** Identifies the retries of one call. */
  readonly idempotencyKey?: string | undefined;
  /** After a wait of at least this long, a new lease expires soon unless it is renewed [P-113]. */
  readonly mustRenewAfterMs?: number | undefined;
  /** Awaited after a wait, so that a client that has disconnected just before the grant is noticed. */
  readonly pollConnection?: (() => Promise<void>) | undefined;
}

export interface Grant extends LeaseReport {
  /** False if an earlier call has already reported the lease. */
  readonly isNew: boolean;
}

export interface AcquisitionOptions extends SessionContext {
  readonly limits: { readonly idempotencyKeysMax: number; readonly graceMsMax: number };
}

/** One request for a lease. */
interface Call {
  readonly command: LeaseCommand;
  readonly requester: Requester;
  readonly sessionId: SessionId;
  /** See {@link scopedKey}. */
  readonly idempotencyKey: string | undefined;
}

/** How a request has come to its lease. */
type Origin = "retry" | "joined" | "new";

export class Acquisition {
  readonly #options: AcquisitionOptions;
  readonly #registry: LeaseRegistry;
  readonly #held: HeldLeases;
  readonly #idempotencyKeys: IdempotencyKeys<Lease>;

  constructor(options: AcquisitionOptions, held: HeldLeases) {
    const { limits, sessions: { store, leaseRegistry } } = this.#options = options;
    this.#registry = leaseRegistry;
    this.#held = held;
    const saved = store.map<SavedKey>("idempotency");
    this.#idempotencyKeys = new IdempotencyKeys({ endedMax: limits.idempotencyKeysMax, saved });
    leaseRegistry.onLeaseEnd = (lease) => this.#onLeaseEnd(lease);
  }

  /** Loads the idempotency keys that the store has restored. */
  restore(pause: () => Promise<void>): Promise<void> {
    return this.#idempotencyKeys.restore(this.#now, (key, id) => {
      const lease = this.#registry.getById(id);
      if (lease) lease.idempotencyKey = lease.reportedTo = key;
      return lease;
    }, pause);
  }

  /** See `Leases.acquire`. */
  acquire(sessionId: SessionId, requester: Requester, command: LeaseCommand): Grant | Pending<Grant> {
    const { access } = requester;
    const denial = denialOf(access, command);
    if (denial) this.#refuse(command, denial);
    const idempotencyKey = requester.idempotencyKey && scopedKey(access, requester.idempotencyKey);
    const call = { command, requester, sessionId, idempotencyKey };
    const original = this.#findOriginal(call);
    if (original) return this.#await(original, call, "retry");
    const joined = this.#findSame(call);
    return joined ? this.#await(joined, call, "joined") : this.#await(this.#begin(call), call, "new");
  }

  /** See `Leases.hasEnded`. */
  hasEnded(access: Access, idempotencyKey: string): boolean {
    const record = this.#idempotencyKeys.find(scopedKey(access, idempotencyKey), this.#now);
    return record !== undefined && !record.active;
  }

  get #now(): number {
    return this.#options.sessions.clock.now();
  }

  #refuse(command: LeaseCommand, fault: Refusal["error"]): never {
    this.#options.sessions.store.table.reportRefusal(command, fault);
    throw new Refusal(fault);
  }

  /** Returns the lease of an earlier request with the same idempotency key. */
  #findOriginal(call: Call): Lease | undefined {
    const record = call.idempotencyKey && this.#idempotencyKeys.find(call.idempotencyKey, this.#now);
    if (!record) return undefined;
    if (record.fingerprint !== fingerprintOf(call)) {
      const message = "This idempotency key was already used for a different request.";
      throw new Refusal({ code: "BAD_REQUEST", message });
    }
    const lease = record.joined === undefined ? record.active : this.#registry.getById(record.joined);
    if (lease) return lease;
    const message = "The lock acquired with this idempotency key is no longer held. Use a new one.";
    throw new Refusal({ code: "NOT_HELD", message });
  }

  /** Returns the lease that the key already holds or awaits on the requested names. */
  #findSame({ sessionId, command, requester }: Call): Lease | undefined {
    const key = this.#registry.find(sessionId);
    if (!key) return undefined;
    for (const lease of this.#registry.leasesOn(key, command.names)) {
      const own = lease.names;
      const shared = command.names.filter((name) => own.includes(name));
      if (shared.length === 0) continue;
      // Only one call has a generated key, so the request is a retry, even without an idempotency key.
      if (command.onlyNew && !requester.isKeyGenerated) throw alreadyLeased(shared[0]!, lease);
      if (satisfies(lease, command, shared.length)) return lease;
      const why = "this key already has a lease on it with other names, slots or another mode. Use a new key";
      throw new Refusal({ code: "BAD_REQUEST", message: `Cannot lock "${shared[0]}": ${why}.` });
    }
    return undefined;
  }

  #begin(call: Call): Lease {
    const { sessionId, command, requester, idempotencyKey } = call;
    const { sessions: { drain }, limits } = this.#options;
    const fault = checkLockFields(command, limits) ?? (drain.acceptsLeases ? undefined : SHUTTING_DOWN);
    if (fault) this.#refuse(command, fault);
    const lease = this.#registry.begin(sessionId, requester, command);
    lease.idempotencyKey = idempotencyKey;
    if (idempotencyKey) this.#idempotencyKeys.begin(idempotencyKey, fingerprintOf(call), lease);
    return lease;
  }

  /** Reports a lease once it is held. A lease that its last request has left is abandoned. */
  #await(lease: Lease, call: Call, origin: Origin): Grant | Pending<Grant> {
    if (lease.state === "held") return this.#report(lease, call, origin, 0);
    const { command, requester } = call;
    const sinceMs = this.#now;
    const { promise: woken, resolve: wake } = deferred();
    const waiters = (lease.waiters ??= new Set()).add(wake);
    lease.access = requester.access;
    let cancellation: Refusal | undefined;
    const cancel = (refusal = new Refusal(REQUEST_CANCELLED)) => {
      if (!waiters.delete(wake)) return;
      cancellation = refusal;
      wake();
      // If no client will ever hear of the grant, it would block the name for its whole TTL.
      if (waiters.size === 0 && !lease.isKnown) this.#registry.abandon(lease);
    };
    const finish = () => {
      if (lease.state === "waiting") cancel(stillWaiting(lease, command));
      waiters.delete(wake);
      if (waiters.size === 0 && lease.waiters === waiters) lease.waiters = undefined;
      if (cancellation) throw cancellation;
      if (lease.state === "ended") throw lease.refusal ?? notHeld(lease.id);
      return this.#report(lease, call, origin, this.#now - sinceMs);
    };
    // The table ends the wait of the request that has begun the lease. Later requests have their own limits.
    const limitMs = origin === "new" ? Infinity : (command.wait ?? Infinity) + JOINED_WAIT_SLACK_MS;
    const result = (limitMs > WAIT_MS_MAX ? woken : within(woken, limitMs)).then(async () => {
      if (lease.state === "held" && !cancellation) await requester.pollConnection?.();
      return inBatch(this.#options.batch, finish);
    });
    return { result, cancel };
  }

  /** Completes a request whose lease is held. */
  #report(lease: Lease, call: Call, origin: Origin, waitedMs: number): Grant {
    const { command, requester, idempotencyKey } = call;
    const { ttl: ttlMs, atLeast: atLeastMs, attempt, attemptId } = command;
    // Once a worker has started an attempt, an acquire with the key alone must not get that worker's token.
    if (attempt === undefined) requireToken(lease, undefined);
    const isFirst = lease.responses === 0;
    const isNew = isFirst || (idempotencyKey !== undefined && idempotencyKey === lease.reportedTo);
    // A call without `onlyNew` can join this call's wait, and receive the grant first.
    if (command.onlyNew && !isNew && !requester.isKeyGenerated) throw alreadyLeased(command.names[0]!, lease);
    lease.responses++;
    if (isFirst) lease.reportedTo = idempotencyKey;
    // Another call's lease may have a shorter TTL, or little of it left.
    const times = origin === "joined" ? { ttlMs, atLeastMs } : undefined;
    if (attempt !== undefined) this.#held.startAttempt(lease, requester, { attempt, attemptId }, times);
    else if (times) this.#held.renew(lease, requester, { ...times, extendsOnly: true });
    // A late retry of this call must return the same lease, and not acquire a new one after it has ended.
    if (origin === "joined" && idempotencyKey) {
      const saved = { fingerprint: fingerprintOf(call), account: requester.access.account, joined: lease.id };
      this.#idempotencyKeys.join(idempotencyKey, saved, this.#now);
    }
    if (isNew && waitedMs >= (requester.mustRenewAfterMs ?? Infinity)) this.#requireRenewal(lease, requester);
    const { id, session, request, state } = this.#held.report(lease);
    return { id, session, request, state, isNew };
  }

  /** Does nothing if another request shares the grant, and may already have been promised the whole TTL. */
  #requireRenewal(lease: Lease, requester: Requester): void {
    const isShared = lease.responses !== 1 || lease.isPromised || lease.waiters !== undefined;
    if (isShared || lease.lock.ttlMs <= FIRST_RENEWAL_MS) return;
    this.#held.renew(lease, requester, { limitMs: FIRST_RENEWAL_MS });
  }

  #onLeaseEnd({ idempotencyKey, isKnown, account }: Lease): void {
    if (!idempotencyKey) return;
    // If a client has seen the grant, a late retry must not acquire the lock again. If none has, a retry may.
    if (isKnown) this.#idempotencyKeys.end(idempotencyKey, { account, now: this.#now });
    else this.#idempotencyKeys.forget(idempotencyKey);
  }
}

/** Whether a lease gives a request what it needs. The two have `sharedCount` names in common. */
function satisfies({ lock, state }: Lease, request: LeaseCommand, sharedCount: number): boolean {
  const { command } = lock;
  const { names, mode, tree = false, any = names.length, slots, take = 1 } = request;
  const isSameKind = (command.paths !== undefined) === tree &&
    (command.slots === undefined ? slots === undefined : slots !== undefined && take === (command.take ?? 1));
  // A wait for any of several names may be granted all the others first.
  const isAnyOf = command.slots === undefined && command.take !== undefined;
  const spareCount = state === "waiting" && isAnyOf ? command.names.length - command.take : 0;
  const ownMode = state === "held" ? lock.entry.mode : command.mode;
  return isSameKind && sharedCount - spareCount >= any && covers(ownMode, mode);
}

/**
 * Fingerprints a request. A retry may come from another process, which has its own `attemptId` and span, and
 * may have less time left to wait. Fingerprints are journaled, so the fields and their order must not change.
 */
function fingerprintOf({ command, sessionId }: Call): string {
  // Sort the labels, because many languages randomize map order per process.
  const labels = Object.entries(command.labels ?? {}).sort(([a], [b]) => a < b ? -1 : 1);
  const params = { ...command, op: "acquire", labels, ...NOT_FINGERPRINTED };
  return createHash("sha256").update(JSON.stringify([params, sessionId])).digest("base64");
}

/** A request of the native protocol also carries its keys. */
const NOT_FINGERPRINTED = {
  id: undefined,
  wait: undefined,
  attemptId: undefined,
  traceparent: undefined,
  key: undefined,
  keyGenerated: undefined,
  idempotencyKey: undefined,
};

/** Hashes an idempotency key with its subject. A lease key may be derived from it, so it is never stored. */
function scopedKey({ subject }: Access, key: string): string {
  return createHash("sha256").update(JSON.stringify([subject, key])).digest("base64");
}

function alreadyLeased(name: string, { state }: Lease): Refusal {
  const why = state === "held" ? "already has a lease on it" : "is already waiting for it";
  return new Refusal({ code: "BUSY", message: `Cannot get a new lease on "${name}": this key ${why}.` });
}

function stillWaiting({ lock }: Lease, { wait }: LeaseCommand): Refusal {
  const [name] = requestedNames(lock);
  const message = `Cannot lock "${name}": an earlier request with this key is still waiting for it.`;
  return new Refusal({ code: wait === 0 ? "BUSY" : "TIMEOUT", message });
}
