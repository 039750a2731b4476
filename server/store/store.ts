/**
 * The interface between sessions and the stores that enforce exclusion. Commands are calls; all results are
 * effects, at once or later. A local directory answers within the call, one on NFS when its worker has
 * answered, etcd when the cluster has. `docs/internals/design/0001-store-seam.md` follows one lock through all three.
 *
 * Rules: every command is answered by exactly one effect (two for a cancel that finds a waiter: `refused`
 * with CANCELLED for the acquire, then `cancelled`). Effects of one session come in the order in which they
 * happened. The sink never calls back into the store. A store answers within a wait's time plus one second,
 * even when its files or its cluster hang.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { LIST_PAGE_PARTIES_MAX, LIST_PARTIES_MAX } from "../../client/protocol/limits.ts";
import type {
  ClientProfile,
  Guarantee,
  HeldLock,
  LostLock,
  NameState,
  ValueBlock,
} from "../../client/protocol/messages.ts";
import { stateOf } from "../lock/answers.ts";
import type {
  Acquire,
  Break,
  Convert,
  Effect,
  Happening,
  LockCommand,
  Release,
  Renew,
  SessionId,
  SessionTerms,
  SetValue,
  Spared,
} from "../lock/commands.ts";
import { isBelow } from "../lock/paths.ts";
import type { ContinuedRequest, Resource } from "../lock/request.ts";
import { resourcesOf, withoutSlot } from "../lock/slots.ts";

export type { Acquire, Break, Convert, LockCommand, Release, Renew, SetValue } from "../lock/commands.ts";
export type { Effect, EffectSink, Happening, Refused, SessionId, SessionTerms } from "../lock/commands.ts";

/** How often a delayed read checks {@link Store.isCongested} again, in milliseconds. */
export const CONGESTION_POLL_MS = 10;

/** The parameters of a list. */
export interface ListQuery {
  readonly prefix: string;
  /** Only names after this one, or "" for all. */
  readonly after: string;
  /** Only names for which this is true: to the caller the others do not exist. */
  readonly shows: (name: string) => boolean;
  /** Most names in the answer. */
  readonly limit: number;
}

/**
 * The store can no longer keep a session for this daemon: its lease has expired, another daemon has taken it
 * over, or this one is cut off.
 */
export interface SessionGone {
  readonly type: "session-gone";
  readonly session: SessionId;
  /** For people. */
  readonly message: string;
  /**
   * Whether the session lives on: its client is disconnected, and may resume it here or at another daemon.
   */
  readonly isResumable: boolean;
}

/** An effect of a store. */
export type StoreEffect = Effect | SessionGone;

/** A session that was taken over from another daemon. */
export interface Adopted {
  readonly client: ClientProfile | undefined;
  readonly graceMs: number;
  readonly sinceWallMs: number;
  readonly lost: readonly LostLock[];
  /** Its locks that it has released, and until when their names stay taken: monotonic milliseconds. */
  readonly kept?: ReadonlyMap<number, number>;
}

/** The locks and waiting requests of a session. */
export interface Holdings {
  readonly locks: readonly HeldLock[];
  /** The ids of acquires and converts that are not decided. */
  readonly waiting: readonly number[];
}

/** Stores locks and sessions. Times are monotonic milliseconds. */
export interface Store {
  /** What enforces the exclusion of this store's grants. */
  readonly guarantee: Guarantee;
  /** Whether it can decide requests now. */
  readonly available: boolean;
  /**
   * A problem, even if it still decides, for people, without lock names; undefined when there is
   * none. Not for the hot path.
   */
  readonly trouble?: string | undefined;
  /** When {@link tick} has something to do, or Infinity. */
  readonly nextDueMs: number;
  /** The number of locks of its sessions. */
  readonly lockCount: number;

  /** The number of waiting requests of its sessions, conversions too. */
  readonly waiterCount: number;

  /**
   * Set by the owner of the sessions. A store that completes reads asynchronously delays their responses
   * while this is true. Otherwise a batch of large responses would overflow the output buffer, and
   * disconnect a healthy client.
   */
  isCongested?: (session: SessionId) => boolean;

  /** Returns the number of locks and waits of a session. */
  locksOf(session: SessionId): number;
  /** Whether the session has a lock or wait with that id, so that an acquire with it is a retry. */
  repeats(session: SessionId, request: number): boolean;

  /** Returns the present locks and waiting requests of a session; no lock that is being released. */
  holdingsOf(session: SessionId): Holdings;
  /** Returns one of these locks, without a look at the others. */
  holdingOf(session: SessionId, lock: number): HeldLock | undefined;
  /** Returns the same with their times, for metrics. */
  continuedOf(session: SessionId): readonly ContinuedRequest[];
  /** Returns the ids of the converts of a lock that are not decided. */
  conversionsOf(session: SessionId, lock: number): readonly number[];
  /**
   * Returns the value block that a continued lock found at its grant, or that its holder has set since.
   * Absent in a store without {@link savesSessions}.
   */
  blockOf?(session: SessionId, lock: number): ValueBlock | undefined;
  /**
   * Returns what to wait for before more commands of a session are read, if too many are pending.
   * Callers check this after every command. Absent in a store that
   * answers nearly all commands within the call.
   */
  backlogOf?(session: SessionId): Promise<void> | undefined;
  /**
   * Calls `end` when the earlier commands of a session are answered: a value or a release that was sent
   * before a `bye`, or before the end of file, must not be dropped. Returns false when there are none.
   */
  deferEnd?(session: SessionId, end: () => void): boolean;
  /** Returns the name of the other daemon that has a session; absent where that cannot be known. */
  daemonOf?(session: SessionId): string | undefined;
  /** Returns the value of a name, if it is known at once and without a lock. */
  knownValue(name: string): ValueBlock | undefined;
  /** Returns their numbers. */
  countsOf(session: SessionId): { readonly locks: number; readonly waits: number };

  /**
   * Registers a session. Answered by no effect: a store that needs time for it queues the session's commands
   * meanwhile.
   */
  openSession(session: SessionId, client: ClientProfile | undefined, now: number, terms?: SessionTerms): void;
  /** Whether other daemons can take over sessions with a grace while this one still runs. */
  readonly isShared?: boolean;
  /** Whether the next daemon continues the sessions with a grace that are here when this one ends. */
  readonly savesSessions?: boolean;
  /**
   * Takes a session over from another daemon. The conditions: `isProven` accepts its digest and subject,
   * `isWanted` says that the caller is still connected, and there was no later `attempt`. Absent in a store
   * whose sessions end with their daemon. From then on the session counts for `account`. Calls `done` later:
   * with undefined when there is no such session, or it is not proven.
   */
  adoptSession?(
    session: SessionId,
    asker: {
      readonly attempt: number;
      readonly isProven: (digest: string, subject: string) => boolean;
      readonly isWanted: () => boolean;
      readonly account?: string;
    },
    done: (adopted: Adopted | undefined | Fault) => void,
  ): void;
  /**
   * Records that a session of this daemon is resumed here by that attempt, so that no other daemon carries
   * out an earlier one. Calls `done` afterwards, with a reason when the store cannot answer. If another
   * daemon has taken the session over, its `session-gone` comes before that. Absent where none could.
   */
  resumed?(session: SessionId, attempt: number, done: (fault: Fault | undefined) => void): void;
  /**
   * Returns how long the present and future locks of a session are safe if the store's server is never heard
   * from again, in milliseconds. Until then no other session gets one of them, unless this one is told of its
   * loss. Infinity in a store whose locks end with this kernel.
   */
  validForMs(session: SessionId, now: number): number;
  /**
   * Checks whether a session is still reliable, and emits `lost` or `session-gone` if not; absent in a store
   * where it always is.
   */
  checkSession?(session: SessionId, now: number): void;
  /**
   * Leaves a session in the store when the daemon ends: it can be resumed at another daemon, or at least its
   * client may rely on its locks for its grace. Returns false when neither is possible; then end it. {@link
   * close} follows, or, in a store that can {@link adoptSession}, no further call for the session.
   */
  leaveSession?(session: SessionId): boolean;
  /**
   * Makes sure that no daemon resumes a session that has ended, though some of its locks are kept. {@link
   * endSession} follows. Absent in a store whose sessions end with their daemon.
   */
  revokeSecret?(session: SessionId): ReturnType<Store["endSession"]>;
  /**
   * Ends a session, its locks and its waits. Answered by no effect. A promise resolves when others can have
   * the locks, or after some seconds to why they cannot yet.
   */
  endSession(session: SessionId, now: number): Promise<Fault | undefined> | void;
  /** Effect: `granted` or `refused`. */
  acquire(wanted: Acquire, now: number): void;
  /** Effect: `released`, or `refused` with NOT_HELD. */
  release(command: Release, now: number): void;
  /** Effect: `released-all`. Ends the locks whose acquires have lower ids. Waiting requests keep waiting. */
  releaseAll(session: SessionId, request: number, now: number, spared?: Spared): void;
  /** Effect: `converted` or `refused`; refused, the lock is held as before. */
  convert(command: Convert, now: number): void;
  /** Effect: `renewed`, or `refused` with NOT_HELD. */
  renew(command: Renew, now: number): void;
  /**
   * Effect: `verified`, or `refused` with NOT_HELD. Asks the kernel or the server; never acquires a lock
   * again.
   */
  verify(command: LockCommand, now: number): void;
  /** Effect: `value-set` or `refused`. */
  setValue(command: SetValue, now: number): void;
  /** Effect: `broken`, or `refused` with NOT_HELD or STALE_TOKEN; and `lost` for the holders. */
  break(command: Break, now: number): void;
  /** Effect: `cancelled`. Does not end a lock that is kept. */
  cancel(session: SessionId, request: number, target: number, now: number): void;
  /** Effect: `described`. */
  who(session: SessionId, request: number, name: string, now: number): void;
  /** Effect: `explained`. */
  explain(session: SessionId, request: number, name: string, now: number): void;
  /** Effects: a `yield` for each lock of a session whose holder is to be told that others wait for it. */
  tellOfWaiters(session: SessionId): void;
  /** Effect: `listed`. */
  list(session: SessionId, request: number, query: ListQuery, now: number): void;
  /**
   * Sets the only watcher, which is called with each event of a name; undefined removes it. `missed` is
   * called when the store does not know some events.
   */
  watch(watcher: ((happening: Happening) => void) | undefined, missed?: () => void): void;
  /**
   * Prepares for the end of the daemon: every wait is `refused` with DRAINING, except those of sessions that
   * `stays` is true of. Locks stay.
   */
  drain(now: number, stays?: (session: SessionId) => boolean): void;
  /** Does all work that is due. */
  tick(now: number): void;
  /** Resolves when no command is in progress; absent in a store that answers within the call. */
  settled?(): Promise<void>;
  /**
   * Writes down what has to outlive this daemon. To be called before answers are sent; absent in a store that
   * is elsewhere.
   */
  commit?(): void;
  /**
   * Closes the store, with all its locks. No effects follow. Resolves when everything is closed, or cannot
   * be.
   */
  close(): Promise<void>;
}

/**
 * Refuses a resume that comes too late; returns undefined when it may go on. A hello can wait in the socket
 * of a suspended daemon while its client has resumed the session elsewhere: later it would take the session
 * away from there. So each resume of a session has a greater id (`attempt`) than those before (`last`).
 */
export function overtaken(attempt: number, last: number): Fault | undefined {
  if (attempt > last) return undefined;
  const message =
    `Cannot resume the session: the id ${attempt} is not above ${last}, that of its last resume`;
  return { code: "BAD_REQUEST", message };
}

/** The locks on a name whose daemons have ended, and whose clients may come back to them. */
export type LeftName = Pick<NameState, "held" | "heldCount"> & { readonly slots?: number | undefined };

/** The same for all names. Among the keys may be names that it does not have any more; `get` is exact. */
export interface LeftNames {
  keys(): Iterable<string>;
  has(name: string): boolean;
  get(name: string): LeftName | undefined;
}

/**
 * Returns one page of a list, for every store: the names that a query selects, sorted, and the last one when
 * more follow. `epochMs` is the wall clock at monotonic zero, in milliseconds since 1970.
 */
export function listNames(
  resources: ReadonlyMap<string, Resource>,
  { prefix, after, limit, shows }: ListQuery,
  epochMs: number,
  left: LeftNames = new Map(),
): { readonly names: readonly NameState[]; readonly next: string | null } {
  // Sorting hundreds of thousands of names takes a second: only those are kept that may be on the page.
  const firstOf = (names: readonly string[]) => [...new Set(names)].sort().slice(0, limit + 1);
  let found: string[] = [];
  let last: string | undefined;
  // To look for the slots of every name would take longer than all else.
  const slotted = new Set<string>();
  for (const known of [resources, left]) {
    for (const key of known.keys()) {
      const name = withoutSlot(key);
      if (last !== undefined && name > last) continue;
      const isMeant = name > after && name.startsWith(prefix) && !isBelow(name) && shows(name);
      if (isMeant && known.has(key)) found.push(name);
      if (isMeant && key !== name) slotted.add(name);
      if (found.length < 4 * limit) continue;
      found = firstOf(found);
      last = found[limit];
    }
  }
  found = firstOf(found);
  const names: NameState[] = [];
  let parties = 0;
  for (const [index, name] of found.entries()) {
    if (index === limit || parties >= LIST_PAGE_PARTIES_MAX) return { names, next: found[index - 1] ?? null };
    const own = slotted.has(name) ? resourcesOf(resources, name) : [resources.get(name) ?? []].flat();
    const state = withLeft(stateOf(own, name, LIST_PARTIES_MAX, epochMs), left.get(name));
    parties += state.held.length + state.waiting.length;
    if (state.heldCount + state.waitingCount > 0) names.push(state);
  }
  return { names, next: null };
}

function withLeft(state: NameState, left: LeftName | undefined): NameState {
  if (!left) return state;
  const { held, heldCount, slots = left.slots } = state;
  return {
    ...state,
    held: [...held, ...left.held].slice(0, LIST_PARTIES_MAX),
    heldCount: heldCount + left.heldCount,
    ...(slots === undefined ? {} : { slots }),
  };
}
