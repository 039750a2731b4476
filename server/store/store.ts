/**
 * The interface between sessions and the store that enforces mutual exclusion. Commands are method calls, and
 * all results are emitted as effects. Only queries of lock files on NFS respond asynchronously.
 * `docs/internals/design/0025-code-organisation.md` has the rationale.
 *
 * - Every command gets exactly one effect in response. Cancelling a waiter emits two: `refused` (CANCELLED)
 *   for the acquire, then `cancelled`.
 * - A session's effects are emitted in the order in which they happened.
 * - The effect sink never re-enters the store.
 * - A store responds within the wait timeout plus one second, even if its file server hangs.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { LIST_PAGE_PARTIES_MAX, LIST_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type { ClientProfile, Guarantee, HeldLock, NameState } from "../../client/protocol/messages.ts";
import { stateOf } from "../lock/responses.ts";
import type {
  Acquire,
  Break,
  Convert,
  Ending,
  LockCommand,
  LockEvent,
  Release,
  Renew,
  SessionId,
  SessionParams,
  SetValue,
} from "../lock/commands.ts";
import { isSubtreeName } from "../lock/paths.ts";
import type { Resources, RestoredRequest } from "../lock/request.ts";
import { withoutSlot } from "../lock/slot_names.ts";
import type { SessionStatus } from "./journal/writer.ts";

/** The parameters of a `list` command. */
export interface ListQuery {
  readonly prefix: string;
  /** The pagination cursor: only names that sort after it are listed. "" for the first page. */
  readonly after: string;
  /** The permission filter. Rejected names are treated as if they did not exist. */
  readonly isVisible: (name: string) => boolean;
  /** The maximum number of names per page. */
  readonly limit: number;
}

/** A session that a store has restored at startup or takeover. */
export interface RestoredSession extends SessionParams, Partial<SessionStatus> {
  readonly id: SessionId;
  readonly client: ClientProfile | undefined;
  readonly sinceMs: number;
  readonly validForMs?: number | undefined;
}

/** The locks and waiting requests of a session. */
export interface Holdings {
  readonly locks: readonly HeldLock[];
  /** The ids of pending acquires and converts. */
  readonly waiting: readonly number[];
}

/**
 * Stores locks and sessions. Times are monotonic milliseconds.
 *
 * `MemoryStore` is the only implementation. This interface hides what that class inherits from the lock
 * table, such as its mutable queues and the callbacks of its lock files, from the session layer.
 */
export interface Store {
  /** The mechanism that enforces mutual exclusion. */
  readonly guarantee: Guarantee;
  /** Whether the store can currently process requests. */
  readonly available: boolean;
  /**
   * A human-readable description of a current problem, which may be set even while the store is available.
   * Never contains lock names. Too slow for the hot path.
   */
  readonly problem: string | undefined;
  /** The number of locks that are held. */
  readonly lockCount: number;

  /** The number of waiting acquires and conversions. */
  readonly waiterCount: number;

  /**
   * Set by the owner of the sessions. A store that completes reads asynchronously delays their responses
   * while this is true. Otherwise a batch of large responses would overflow the output buffer, and
   * disconnect a healthy client.
   */
  isCongested?: (session: SessionId) => boolean;

  /** Returns the number of locks and waits of a session. */
  locksOf(session: SessionId): number;
  /** Returns the highest id of any acquire of a session, or 0. */
  highestIdOf(session: SessionId): number;
  /** Whether the session has a lock or wait with that id, so that an acquire with it is a retry. */
  hasRequest(session: SessionId, request: number): boolean;

  /** Returns a session's locks and pending requests, excluding locks that are being released. */
  holdingsOf(session: SessionId): Holdings;
  /** Looks up one lock of {@link holdingsOf} without building the whole list. */
  holdingOf(session: SessionId, lock: number): HeldLock | undefined;
  /** How many values were refused because of a limit. */
  readonly valuesRefused: number;
  /** Returns what protects a held lease from late requests. */
  versioningOf(session: SessionId, lock: number): LeaseVersioning | undefined;
  /** Returns a session's locks and waits with their start times, after a restore. */
  restoredRequestsOf(session: SessionId): readonly RestoredRequest[];
  /** Returns the request ids of a lock's pending conversions. */
  conversionsOf(session: SessionId, lock: number): readonly number[];
  /**
   * Applies backpressure. If the session has too many pending commands, returns a promise to await before
   * reading more. Callers check after every command.
   */
  backlogOf(session: SessionId): Promise<void> | undefined;
  /** Counts a session's locks and waits separately. */
  countsOf(session: SessionId): { readonly locks: number; readonly waits: number };

  /** Registers a session. Emits no effect. */
  openSession(
    session: SessionId,
    client: ClientProfile | undefined,
    now: number,
    params?: SessionParams,
  ): void;
  /** Whether sessions are journaled, so that the next active daemon restores them. */
  readonly restoresSessions: boolean;
  /** Saves a session's status, if the store {@link restoresSessions}. */
  updateSession(session: SessionId, status: SessionStatus): void;
  /**
   * Returns the map with this name. It is saved with the locks if the store {@link restoresSessions}, so its
   * values must be immutable and serializable as JSON.
   */
  table<T>(name: string): Map<string, T>;
  /**
   * Returns the remaining validity period: how long the session's current and future locks stay safe if the
   * store's server never responds again. Until then, none is granted elsewhere unless this session is
   * notified of the loss. Infinity if they are safe for as long as the session lasts.
   */
  validForMs(session: SessionId): number;
  /** Removes a session with its locks and waits, except for minimum holds. Emits no response. */
  endSession(session: SessionId, now: number, how?: { readonly ending: Ending }): void;
  /** Effect: `granted` or `refused`. */
  acquire(command: Acquire, now: number): void;
  /** Effect: `released`, or `refused` with NOT_HELD. */
  release(command: Release, now: number): void;
  /** Effect: `converted`, or `refused`, in which case the lock keeps its old mode. */
  convert(command: Convert, now: number): void;
  /** Effect: `renewed`, or `refused` with NOT_HELD. */
  renew(command: Renew, now: number): void;
  /** Effect: `verified`, or `refused` with NOT_HELD. Queries the kernel, and never reacquires. */
  verify(command: LockCommand): void;
  /** Effect: `value-set` or `refused`. */
  setValue(command: SetValue): void;
  /** Effect: `broken`, or `refused` with NOT_HELD or STALE_TOKEN; and `lost` for the holders. */
  break(command: Break, now: number): void;
  /** Effect: `cancelled`. */
  cancel(session: SessionId, request: number, target: number, now: number): void;
  /** Effect: `described`. */
  who(session: SessionId, request: number, name: string): void;
  /** Effect: `explained`. */
  explain(session: SessionId, request: number, name: string): void;
  /** Effects: a `yield` for each of the session's locks that has opted in and blocks a waiter. */
  resendYieldNotices(session: SessionId): void;
  /** Effect: `listed`. */
  list(session: SessionId, request: number, query: ListQuery): void;
  /** Sets the single callback for lock events, or removes it if undefined. */
  watch(watcher: ((event: LockEvent) => void) | undefined): void;
  /**
   * Prepares for shutdown by refusing every wait with DRAINING, except in sessions selected by `isExempt`.
   * Held locks are not affected.
   */
  drain(now: number, isExempt?: (session: SessionId) => boolean): void;
}

/**
 * Rejects a stale resume. A hello can sit in the socket buffer of a suspended daemon while the client resumes
 * elsewhere, and would steal the session back once processed. To prevent this, the id of each resume
 * (`attempt`) must be greater than the previous id (`last`).
 */
export function refuseStaleResume(attempt: number, last: number): Fault | undefined {
  if (attempt > last) return undefined;
  const message =
    `Cannot resume the session: request id ${attempt} must be greater than ${last}, the last resume id.`;
  return { code: "BAD_REQUEST", message, lastResumeId: last };
}

/**
 * Implements `list`. Returns one sorted page of names, and a cursor if more follow. `epochMs`
 * is the Unix time in milliseconds at monotonic zero.
 */
export function listNames(
  resources: Resources,
  { prefix, after, limit, isVisible }: ListQuery,
  epochMs: number,
): { readonly names: readonly NameState[]; readonly next: string | null } {
  // Sorting hundreds of thousands of names takes a second, so keep only the candidates for this page.
  const firstOf = (names: readonly string[]) => [...new Set(names)].sort().slice(0, limit + 1);
  let found: string[] = [];
  let last: string | undefined;
  for (const key of resources.keys()) {
    const name = withoutSlot(key);
    if (last !== undefined && name > last) continue;
    if (name > after && name.startsWith(prefix) && !isSubtreeName(name) && isVisible(name)) found.push(name);
    if (found.length < 4 * limit) continue;
    found = firstOf(found);
    last = found[limit];
  }
  found = firstOf(found);
  const names: NameState[] = [];
  let parties = 0;
  for (const [index, name] of found.entries()) {
    if (index === limit || parties >= LIST_PAGE_PARTIES_MAX) return { names, next: found[index - 1] ?? null };
    const state = stateOf(resources.withSlots(name), name, LIST_PARTIES_MAX, epochMs);
    parties += state.held.length + state.waiting.length;
    names.push(state);
  }
  return { names, next: null };
}

/** See `LockRequest.version` and `Acquire.isKeyGenerated`. */
export interface LeaseVersioning {
  readonly version: number;
  readonly isKeyGenerated: boolean;
}
