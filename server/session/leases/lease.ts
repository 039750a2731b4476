/**
 * What the daemon knows about a lease besides its lock. None of it is journaled.
 *
 * A lease has the state of its {@link LockRequest}:
 *
 * ```text
 *   acquire ──▶ WAITING ──▶ HELD ──▶ ENDED      [released, lost, or its key's session was terminated]
 *                  └──────────────────▲         [refused, cancelled, or no request waits for it any more]
 * ```
 *
 * @module
 */
import type { LeaseResponse, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Access } from "../../auth/access.ts";
import type { SessionId } from "../../lock/commands.ts";
import { grantedNames, type LockRequest, type RequestState } from "../../lock/request.ts";
import type { Refusal } from "../../runtime/refusal.ts";
import type { Caller } from "../session.ts";

/** A caller that presents a key. */
export interface KeyHolder extends Pick<Caller, "access" | "client"> {
  readonly key: string;
}

/** A lease as its holder sees it, in the fields of the native protocol. */
export type LeaseState = Omit<LeaseResponse, "id" | "ok"> & { readonly keptUntil?: number | undefined };

/** A snapshot of a held lease, taken when an operation has completed. */
export interface LeaseReport {
  /** See {@link Lease.id}. */
  readonly id: string;
  readonly session: SessionId;
  readonly request: number;
  readonly state: LeaseState;
}

/** An operation that is still waiting. */
export interface Pending<T> {
  /** Rejects with a {@link Refusal}. */
  readonly result: Promise<T>;
  /** Makes {@link result} fail, by default with `CANCELLED`, unless it is decided. Call it in a batch. */
  cancel(refusal?: Refusal): void;
}

/** A conversion or verification whose response the table has not emitted yet. */
export interface PendingCommand {
  readonly id: number;
  readonly op: "convert" | "verify";
  readonly lease: Lease;
  readonly access: Access;
  resolve(): void;
  reject(refusal: Refusal): void;
}

/** Only the modules in this directory see this class. Protocols get a {@link LeaseReport}. */
export class Lease {
  /** How many responses to acquires have reported the grant, or are about to. */
  responses = 0;
  /** Whether any other request has found the lease by its key. Its response is a promise too. */
  isPromised = false;
  /** The value that the holder has set since it last read the name's value. */
  written: ValueBlock | undefined = undefined;
  /** The idempotency key of the request that began the lease, scoped to its subject. */
  idempotencyKey: string | undefined = undefined;
  /** The scoped idempotency key of the request whose response reported the lease as new. */
  reportedTo: string | undefined = undefined;
  /** While WAITING, the permissions of the latest request for it. Each request has its own access key. */
  access: Access | undefined = undefined;
  /**
   * The wake-up callbacks of the waiting requests. A shared promise would keep disconnected ones in memory.
   */
  waiters: Set<() => void> | undefined = undefined;
  commands: Set<PendingCommand> | undefined = undefined;
  /** Why the lease was not granted, or why its key's session was terminated. */
  refusal: Refusal | undefined = undefined;
  /** Called when the lease ends. It must not use the lock table. */
  onEnd: (() => void) | undefined = undefined;

  constructor(
    readonly lock: LockRequest,
    /** The account that the lease's idempotency key counts against once the lease has ended. */
    readonly account: string,
  ) {}

  /** The id of the key's session, a dot, and the id of the acquire. It is not a secret. */
  get id(): string {
    return `${this.lock.session.id}.${this.lock.id}`;
  }

  get state(): RequestState {
    return this.lock.state;
  }

  /** Whether a client may be relying on the grant. */
  get isKnown(): boolean {
    return this.responses > 0 || this.isPromised;
  }

  /** The awaited names, or the held ones, which with `any` are fewer. */
  get names(): readonly string[] {
    const names = requestedNames(this.lock);
    return names.length > 1 && this.state === "held" ? grantedNames(this.lock) : names;
  }

  /** The name's value as the holder last saw it. */
  get value(): ValueBlock | undefined {
    return this.written ?? this.lock.entry.value;
  }

  wakeWaiters(): void {
    this.waiters?.forEach((wake) => wake());
  }
}

/** Returns the names of a request as its client has sent them. */
export function requestedNames({ command }: LockRequest): readonly string[] {
  return command.paths ?? command.names;
}
