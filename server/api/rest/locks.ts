/**
 * Locks held over HTTP. There is no connection to tie them to, so a lock lasts for its TTL, and the client
 * proves ownership with a lock key to renew, convert or release it. Each lock gets its own session unless the
 * client joins an existing one. See `docs/internals/design/0013-http-locks.md`.
 *
 * ```text
 *   acquire ──▶ WAITING ──▶ HELD ──▶ ENDED      [release, lost, session ended]
 *                  └──────────────────▲         [refused, or no request waits for it any more]
 * ```
 *
 * - WAITING: at least one HTTP request is waiting for the grant.
 * - HELD: the store has granted the lock.
 * - ENDED: the lock is no longer tracked. A session closes with its last lock.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, timingSafeEqual } from "node:crypto";
import type { HeldLock, ValueBlock } from "../../../client/protocol/messages.ts";
import { assert } from "../../runtime/assert.ts";
import { withoutLeadingDash } from "../../runtime/random_string.ts";
import { epochMsOf } from "../../runtime/clock.ts";
import { Quotas } from "../../runtime/quotas.ts";
import { TRY_ADMISSION_MS } from "../../lock/claims.ts";
import type { Access } from "../../session/access.ts";
import type { Command, Session, SessionListener } from "../../session/session.ts";
import { adoptSession, type Sessions } from "../../session/sessions.ts";
import type { WatchEffect } from "../../session/watches.ts";
import type { Effect, SessionId } from "../../store/store.ts";
import { badRequest, Refusal } from "./problem.ts";
import type { HttpClient, RestAcquire } from "./request.ts";

/** How long a request without `wait` may spend searching the journals of exited daemons. */
const SEARCH_MS = 10_000;

export interface HttpLocksContext extends HttpSessionContext {
  readonly limits: { readonly httpLocksMax: number; readonly idempotencyKeysMax: number };
  /** The random secret for {@link LockKeys}. */
  readonly keySecret: Uint8Array;
}

/** A held lock or a pending acquire. */
export interface HttpLock {
  /** The lock id used in URLs. */
  readonly id: string;
  readonly session: HttpSession;
  /** The request id of the acquire within the session. */
  readonly request: number;
  /** Resolves to undefined for a lock that another daemon has granted. */
  readonly granted: Promise<EffectOf<"granted"> | undefined>;
  /** The name's value as the holder last saw it. */
  value: ValueBlock | undefined;
  ttlMs: number | undefined;
  /** Called when the lock is released or lost. */
  onEnd?: () => void;
}

/** The caller of an acquire. */
export interface Requester extends HttpClient {
  readonly signal: AbortSignal;
  /** Identifies retries of the same request. */
  readonly idempotencyKey?: string | undefined;
  /** The lock key of an existing session to join. */
  readonly key?: string | undefined;
  /**
   * Lets a client without a lock key recover the lock after a restart, see {@link HttpLocks.recoverByKey}. If
   * null, the lock survives this daemon only in a store that restores all sessions.
   */
  readonly recoveryKey?: string | null;
  /** How much of the wait time has already elapsed. */
  readonly waitedMs?: number;
}

/** The caller of a request that may have to recover a lock from an exited daemon's journal. */
interface RecoveryCaller {
  readonly caller: Access;
  readonly signal?: AbortSignal;
  /** The `wait` of an acquire or convert, which also limits the journal search. */
  readonly waitMs?: number | undefined;
}

/** The requests waiting on one journal search. */
type Search = Set<PromiseWithResolvers<void>>;

interface Entry extends HttpLock {
  /** The account whose quota the lock counts against. */
  readonly account: string;
  replay: string | undefined;
  /**
   * Wake-up callbacks of the waiting HTTP requests. Awaiting `granted` directly would keep disconnected
   * requests in memory.
   */
  readonly waiters: Set<() => void>;
  wasGranted: boolean;
  /**
   * Whether to keep the grant for a retry when the client disconnects. True once a response was sent, or if
   * cancelling would leave the names reserved anyway (`atLeast`).
   */
  keepForRetry: boolean;
  /** How many responses have reported the grant, or are about to. */
  responses: number;
  /** The number of pending releases. Another client may get the lock before they complete. */
  releases: number;
  hasEnded: boolean;
}

/** Returns the remaining wait time. A nonzero wait never drops to 0, which would turn TIMEOUT into BUSY. */
export function remainingWaitMs(waitMs: number, waitedMs: number): number {
  return waitMs && Math.max(1, Math.ceil(waitMs - waitedMs));
}

/** All HTTP locks on this daemon. */
export class HttpLocks {
  readonly #context: HttpLocksContext;
  /** Keyed by session id, then by lock id. */
  readonly #locks = new Map<string, Map<string, Entry>>();
  readonly #keys: LockKeys;
  /** Journal searches in progress, keyed by session id and subject. */
  readonly #searches = new Map<string, Search>();
  readonly #idempotencyKeys: IdempotencyKeys<Entry>;
  readonly #quotas: Quotas;

  constructor(parts: HttpLocksContext) {
    this.#context = parts;
    this.#keys = new LockKeys(parts.keySecret);
    this.#quotas = new Quotas("--http-locks-max", parts.limits.httpLocksMax);
    const { store, clock } = parts.sessions;
    const saved = store.table<SavedKey>("idempotency");
    this.#idempotencyKeys = new IdempotencyKeys({ endedMax: parts.limits.idempotencyKeysMax, saved });
    for (const restored of [...parts.sessions.all()].filter(({ transport }) => transport === "http")) {
      const { access: caller } = restored;
      this.#addRestored(this.#newSession({ caller, profile: undefined }, { restored }), caller.account);
    }
    this.#idempotencyKeys.restore(clock.now(), (key, id) => {
      const entry = this.#find(id);
      if (entry) entry.replay = key;
      return entry;
    });
  }

  /** Returns a held or pending lock by its id, without checking any key. */
  get(id: string): HttpLock | undefined {
    return this.#find(id);
  }

  /** The number of held locks and pending acquires. */
  get size(): number {
    return [...this.#locks.values()].reduce((sum, { size }) => sum + size, 0);
  }

  /** Requests a lock; resolves when it is held. Rejects with a {@link Refusal}. */
  async acquire(acquireRequest: RestAcquire, requester: Requester): Promise<HttpLock> {
    const { signal, key, caller } = requester;
    if (acquireRequest.session !== undefined && key !== undefined) {
      const { clock } = this.#context.sessions;
      const sinceMs = clock.now();
      await this.#recover(acquireRequest.session, key, {
        caller,
        signal,
        waitMs: acquireRequest.command.wait,
      });
      requester = { ...requester, waitedMs: clock.now() - sinceMs };
    }
    const entry = this.#findOriginal(acquireRequest, requester) ?? this.#begin(acquireRequest, requester);
    const waits = entry.session.isPending(entry.request);
    const { promise: woken, resolve: wake } = Promise.withResolvers<void>();
    entry.waiters.add(wake);
    const leave = () => {
      if (entry.waiters.delete(wake)) this.#onDisconnect(entry);
      wake();
    };
    if (signal.aborted) leave();
    signal.addEventListener("abort", leave);
    try {
      if (waits) await woken;
      if (signal.reason instanceof Refusal) throw signal.reason;
      // This request has disconnected. The acquire stays pending for other retries, or until it is cancelled.
      if ((signal.aborted || !entry.hasEnded) && entry.session.isPending(entry.request)) {
        throw new Refusal({ code: "CANCELLED", message: "The client disconnected." });
      }
      await entry.granted;
      // Yield to the event loop once, to detect a client that disconnected just before the grant.
      if (waits) await new Promise((resolve) => setTimeout(resolve, 0));
    } finally {
      signal.removeEventListener("abort", leave);
    }
    entry.waiters.delete(wake);
    if (signal.reason instanceof Refusal) throw signal.reason;
    if (entry.hasEnded) throw entry.session.closeError ?? notHeld(entry.id);
    entry.keepForRetry = true;
    entry.responses++;
    return entry;
  }

  /** Releases a lock whose grant response was replaced by "unavailable", unless another one reports it. */
  withdraw(lock: HttpLock): void {
    const entry = this.#find(lock.id);
    if (!entry || --entry.responses > 0) return;
    // No client has seen the grant, so a retry may use the idempotency key again.
    entry.wasGranted = false;
    entry.session.withdraw(entry.request);
    this.#forget(entry);
  }

  /** Releases a lock whose grant response was not delivered, unless an idempotent retry can still get it. */
  releaseUndelivered(lock: HttpLock): void {
    const entry = this.#find(lock.id);
    if (!entry || entry.replay !== undefined) return;
    entry.session.cancel(entry.request);
    this.#forget(entry);
  }

  /** Looks up a held lock and verifies the caller's key. Rejects with a {@link Refusal}. */
  async find(
    id: string,
    searcher: RecoveryCaller & { readonly key: string | null },
  ): Promise<HttpLock> {
    const { key, caller } = searcher;
    if (key === null) throw badRequest("Lock key required: pass it in the Distrilock-Key header.");
    if (!this.#find(id)) await this.#recover(id, key, searcher);
    const entry = this.#find(id);
    if (!entry) throw this.#notFoundError(id);
    if (entry.session.isPending(entry.request)) throw notHeld(id);
    this.#checkKey(entry.session, { key, caller, id });
    return entry;
  }

  /** Returns the caller's held or pending lock for an idempotency key. */
  findByIdempotencyKey(caller: Access, idempotencyKey: string): HttpLock | undefined {
    return this.#idempotencyKeys.find(scopedKey(caller, idempotencyKey), this.#context.sessions.clock.now())
      ?.active;
  }

  /** Whether the caller's lock for an idempotency key has been released or lost. */
  hasEnded(caller: Access, idempotencyKey: string): boolean {
    const replay = this.#idempotencyKeys.find(
      scopedKey(caller, idempotencyKey),
      this.#context.sessions.clock.now(),
    );
    return replay !== undefined && !replay.active;
  }

  /**
   * Recovers the lock that the caller acquired from an exited daemon with this {@link Requester.recoveryKey}.
   */
  async recoverByKey(searcher: RecoveryCaller, text: string): Promise<HttpLock | undefined> {
    const { caller } = searcher;
    const id = this.#keys.sessionOf(scopedKey(caller, text));
    await this.#recover(id, this.#keys.keyOf(id), searcher);
    const [entry] = this.#locks.get(id)?.values() ?? [];
    // Ignore an entry that a concurrent retry created meanwhile, because it may not be granted yet.
    return entry?.session.belongsTo(caller) && entry.replay === undefined ? entry : undefined;
  }

  keyOf({ session }: HttpLock): string {
    return this.#keys.keyOf(session.id);
  }

  /**
   * Returns how long the client may rely on a lock: the remaining TTL, capped by the lease validity [P-18].
   */
  expiresInMs({ session }: HttpLock, expires = Infinity): number {
    const { clock } = this.#context.sessions;
    const leftMs = expires - epochMsOf(clock) - clock.now();
    return Math.max(0, Math.floor(Math.min(leftMs, session.validForMs ?? Infinity)));
  }

  /** Releases a lock. Rejects with a {@link Refusal}. */
  async release(lock: HttpLock): Promise<void> {
    const entry = this.#find(lock.id);
    if (entry) entry.releases++;
    try {
      await lock.session.execute("released", { op: "release", lock: lock.request });
    } finally {
      if (entry) entry.releases--;
    }
    if (entry) this.#forget(entry);
  }

  /** Builds the most specific error for an unknown lock id. */
  #notFoundError(id: string): Refusal {
    if (!/\.\d+$/.test(id)) {
      const shown = JSON.stringify(id);
      const message = `Invalid lock id ${shown}: use the "lock" field of the acquire response.`;
      return new Refusal({ code: "NOT_HELD", message });
    }
    return notHeld(id, { isAlone: this.#context.sessions.store.restoresSessions });
  }

  #find(id: string): Entry | undefined {
    const [session = ""] = id.split(".", 1);
    return this.#locks.get(session)?.get(id);
  }

  /** Returns the lock of an earlier request with the same idempotency key. */
  #findOriginal(asked: RestAcquire, { caller, idempotencyKey }: Requester): Entry | undefined {
    if (idempotencyKey === undefined) return undefined;
    const replay = this.#idempotencyKeys.find(
      scopedKey(caller, idempotencyKey),
      this.#context.sessions.clock.now(),
    );
    if (!replay) return undefined;
    if (replay.fingerprint !== digestOf(asked)) {
      throw badRequest("This Idempotency-Key was already used for a different request.");
    }
    replay.active?.session.updateAccess(caller, replay.active.request);
    if (replay.active?.releases === 0) return replay.active;
    const message = "The lock acquired with this Idempotency-Key is no longer held. Use a new key.";
    throw new Refusal({ code: "NOT_HELD", message });
  }

  #begin(asked: RestAcquire, requester: Requester): Entry {
    const { caller, idempotencyKey, waitedMs = 0 } = requester;
    const { account } = caller;
    const refusal = this.#quotas.refusal(account);
    if (refusal) {
      this.#context.sessions.counts.httpRefused++;
      throw new Refusal({ code: "LIMIT", message: `Too many HTTP locks: ${refusal}.` });
    }
    const session = this.#sessionFor(asked, requester);
    const wait = asked.command.wait && remainingWaitMs(asked.command.wait, waitedMs);
    const granted = session.execute("granted", { ...asked.command, wait });
    const entry = this.#add({
      session,
      request: session.lastRequest,
      granted,
      ttlMs: asked.command.ttl,
      account,
      replay: idempotencyKey === undefined ? undefined : scopedKey(caller, idempotencyKey),
    });
    entry.keepForRetry = asked.command.atLeast !== undefined;
    if (entry.replay !== undefined) this.#idempotencyKeys.begin(entry.replay, digestOf(asked), entry);
    granted.then(({ fenced: [{ value }] }) => {
      entry.value = value;
      entry.wasGranted = true;
    }, () => this.#forget(entry)).then(() => entry.waiters.forEach((wake) => wake()));
    return entry;
  }

  #add(
    parts: Pick<Entry, "session" | "request" | "granted" | "ttlMs" | "account" | "replay">,
  ): Entry {
    const { session, request, account } = parts;
    const entry = {
      ...parts,
      id: `${session.id}.${request}`,
      value: undefined,
      waiters: new Set<() => void>(),
      wasGranted: false,
      keepForRetry: false,
      responses: 0,
      releases: 0,
      hasEnded: false,
    };
    // Only locks recovered after a restart can exceed the quota here.
    this.#quotas.forceAdd(account);
    const locks = this.#locks.get(session.id) ?? new Map<string, Entry>();
    this.#locks.set(session.id, locks.set(entry.id, entry));
    return entry;
  }

  /** Recovers a session and its locks from an exited daemon's journal, if the caller has the right key. */
  async #recover(
    lock: string,
    key: string,
    { caller, signal, waitMs = SEARCH_MS }: RecoveryCaller,
  ): Promise<void> {
    const { sessions: { store } } = this.#context;
    const [id = ""] = lock.split(".", 1);
    const mayBeElsewhere = store.savesSessions && !store.restoresSessions;
    if (!mayBeElsewhere || this.#locks.has(id) || !this.#keys.matches(id, key)) return;
    // Concurrent requests share a search, but only per subject: another subject must find nothing.
    const name = `${id} ${caller.subject}`;
    const search = this.#searches.getOrInsertComputed(name, () => this.#search(name, { id, caller }));
    const request = Promise.withResolvers<void>();
    const message = "Lock recovery timed out: the file server is not responding. Retry later.";
    const giveUp = () => request.reject(new Refusal({ code: "STORE_UNAVAILABLE", message }));
    const timer = setTimeout(giveUp, signal?.aborted ? 0 : Math.max(waitMs, TRY_ADMISSION_MS));
    signal?.addEventListener("abort", giveUp);
    search.add(request);
    try {
      await request.promise;
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", giveUp);
      search.delete(request);
    }
  }

  /** Queues a journal search. The store skips the search if no request is still waiting for it. */
  #search(name: string, { id, caller }: { readonly id: string; readonly caller: Access }): Search {
    const search: Search = new Set();
    const end = () => {
      if (this.#searches.get(name) === search) this.#searches.delete(name);
    };
    const isConnected = () => {
      // Unregister a skipped search now, or a later request could join it and conclude "not found".
      if (search.size === 0) end();
      return search.size > 0;
    };
    this.#adoptLocks(caller, { id, isConnected }).finally(end).then(
      () => search.forEach(({ resolve }) => resolve()),
      (error) => search.forEach(({ reject }) => reject(error)),
    );
    return search;
  }

  async #adoptLocks(caller: Access, before: FormerSession): Promise<void> {
    const session = this.#newSession({ caller, profile: undefined }, { before });
    // Rely on the recovery result, not on the holdings: a closed session can still have minimum holds.
    if (await session.recovered) this.#addRestored(session, caller.account);
  }

  /** Tracks the locks of a session that an earlier daemon opened. */
  #addRestored(session: HttpSession, account: string): void {
    const { store, kept } = this.#context.sessions;
    const id = session.id as SessionId;
    const locks = store.restoredRequestsOf(id).filter(({ isHeld, request }) =>
      isHeld && !kept.has(id, request)
    );
    if (locks.length === 0) return session.end();
    const granted = Promise.resolve(undefined);
    for (const { request, value, ttlMs } of locks) {
      const entry = this.#add({ session, request, granted, account, ttlMs, replay: undefined });
      // The previous daemon may have sent the response.
      Object.assign(entry, { value, wasGranted: true, keepForRetry: true, responses: 1 });
    }
  }

  #newSession(client: HttpClient, terms: HttpSessionOptions): HttpSession {
    const session = new HttpSession(this.#context, client, (lost) => {
      const all = this.#locks.get(session.id);
      const ended = lost === "all" ? [...all?.values() ?? []] : [all?.get(`${session.id}.${lost}`)];
      for (const entry of ended) if (entry) this.#forget(entry);
    }, terms);
    return session;
  }

  /** Opens a session for a new lock, or returns the existing session that the request names. */
  #sessionFor(
    { client, command, session: id }: RestAcquire,
    { key, caller, profile, recoveryKey }: Requester,
  ): HttpSession {
    if (id === undefined) {
      // Use the maximum grace period, because each lock is already limited by its own TTL.
      const graceMs = recoveryKey === null && !this.#context.sessions.store.restoresSessions ? 0 : Infinity;
      const terms = recoveryKey
        ? {
          graceMs: command.ttl,
          neverRenews: true,
          id: this.#keys.sessionOf(scopedKey(caller, recoveryKey)),
        }
        : { graceMs };
      return this.#newSession({ caller, profile: client ?? profile }, terms);
    }
    if (client !== undefined) {
      throw badRequest('Invalid field "client": an existing session keeps its original client.');
    }
    if (key === undefined) throw badRequest("Session key required: pass it in the Distrilock-Key header.");
    const [entry] = this.#locks.get(id)?.values() ?? [];
    if (!entry) {
      const message = `Session ${JSON.stringify(id)} was not found. A session closes with its last lock.`;
      throw new Refusal({ code: "SESSION_GONE", message });
    }
    this.#checkKey(entry.session, { key, caller, id });
    return entry.session;
  }

  /** Verifies the caller's key and updates the session's permissions. Throws a {@link Refusal}. */
  #checkKey(
    session: HttpSession,
    { key, caller, id }: { readonly key: string; readonly caller: Access; readonly id: string },
  ): void {
    // A wrong subject is treated like a wrong key, so a leaked key is useless to other subjects.
    if (!this.#keys.matches(session.id, key) || !session.belongsTo(caller)) {
      const message = `The Distrilock-Key header does not match ${JSON.stringify(id)}.`;
      throw new Refusal({ code: "DENIED", message });
    }
    session.updateAccess(caller);
  }

  /** Cancels an acquire once its last waiting request has disconnected. */
  #onDisconnect(entry: Entry): void {
    if (entry.waiters.size > 0 || entry.hasEnded) return;
    if (entry.replay !== undefined) {
      if (entry.keepForRetry && !entry.session.isPending(entry.request)) return;
      // No client has seen a grant, so the idempotency key can be reused.
      this.#idempotencyKeys.forget(entry.replay);
    }
    entry.session.cancel(entry.request);
    this.#forget(entry);
  }

  /**
   * Stops tracking a lock. This can run inside the session's listener, so closing the session is deferred.
   */
  #forget(entry: Entry): void {
    if (entry.hasEnded) return;
    entry.hasEnded = true;
    const { session, id, replay, wasGranted, account } = entry;
    this.#quotas.add(account, -1);
    const now = this.#context.sessions.clock.now();
    if (replay !== undefined && wasGranted) this.#idempotencyKeys.end(replay, { account, now });
    // The request was never granted, so its idempotency key can be reused.
    else if (replay !== undefined) this.#idempotencyKeys.forget(replay);
    entry.onEnd?.();
    const locks = this.#locks.get(session.id);
    locks?.delete(id);
    if (locks?.size !== 0) return;
    this.#locks.delete(session.id);
    queueMicrotask(() => session.end());
  }
}

/** Fingerprints a request. The client profile is excluded, because a retry may come from another process. */
function digestOf({ command, session }: RestAcquire): string {
  // Sort the labels, because many languages randomize map order per process.
  const labels = Object.entries(command.labels ?? {}).sort(([a], [b]) => a < b ? -1 : 1);
  return createHash("sha256").update(JSON.stringify([{ ...command, labels }, session])).digest("base64");
}

/** Scopes an idempotency key to its subject, so that guessing another subject's key yields no lock. */
function scopedKey({ subject }: Access, key: string): string {
  return JSON.stringify([subject, key]);
}

/** Pass `isAlone: false` if another daemon might hold the lock. */
function notHeld(id: string, { isAlone = true } = {}): Refusal {
  const others = isAlone ? "" : ", or is held on another server that shares the directory";
  return new Refusal({
    code: "NOT_HELD",
    message: `Lock ${JSON.stringify(id)} is no longer held${others}.`,
  });
}

/** The error for a request whose lock was released or lost before the request ran. */
function lockEnded(): Refusal {
  return new Refusal({ code: "NOT_HELD", message: "The lock is no longer held." });
}

export interface HttpSessionContext {
  readonly sessions: Sessions;
  /**
   * Runs `work`, which must not throw, in a batch. Every call into a session needs one, see
   * `server/net/connections.ts`.
   */
  readonly batch: (work: () => void) => void;
}

export interface HttpSessionOptions {
  /** How long the session survives its daemon, if the store persists sessions. */
  readonly graceMs?: number;
  /** Set for clients that never renew. Their grace period is not shortened on NFS. */
  readonly neverRenews?: boolean;
  /** The session to recover instead of opening a new one. */
  readonly before?: FormerSession;
  /** A session that the store has restored, to use instead of opening a new one. */
  readonly restored?: Session;
  /** The id for a new session. Default: random. */
  readonly id?: string;
}

/** A session left by a daemon that has exited. */
interface FormerSession {
  readonly id: string;
  /** Whether any request is still waiting for the recovery. */
  readonly isConnected: () => boolean;
}

export type EffectOf<T extends Effect["type"]> = Extract<Effect, { readonly type: T }>;

/** The effect types that are responses to a request. */
type ResponseEffectType = (Effect & { readonly request: number })["type"];

/** A command without its id, which the session assigns. */
type CommandWithoutId<C = Command> = C extends Command ? Omit<C, "id"> : never;

interface PendingCommand {
  readonly expectedType: ResponseEffectType;
  access: Access;
  resolve(effect: Effect): void;
  reject(refusal: Refusal): void;
}

/** A promise-based wrapper around a session: each command resolves to its response effect. */
export class HttpSession implements SessionListener {
  readonly id: string;
  readonly #context: HttpSessionContext;
  readonly #subject: string;
  readonly #onLoss: (lock: number | "all") => void;
  readonly #pending = new Map<number, PendingCommand>();
  /** The id of the latest pending command for each operation and lock. */
  readonly #lastOf = new Map<string, number>();
  /** When recovering, resolves to whether the session was found. Rejects with a {@link Refusal}. */
  readonly recovered: Promise<boolean> | undefined;
  /** The id of the last command. */
  lastRequest = 0;
  #session: Session | undefined;
  /** Set if the daemon closed the session, for example after a kick or during a drain. */
  closeError: Refusal | undefined;

  /**
   * Opens a session, or throws a {@link Refusal}. `onLoss` receives the id of a lost lock, or "all" when the
   * daemon closes the session. It must not call back into the session.
   */
  constructor(
    parts: HttpSessionContext,
    { caller, profile }: HttpClient,
    onLoss: (lock: number | "all") => void = () => {},
    { before, restored, ...saved }: HttpSessionOptions = {},
  ) {
    this.#context = parts;
    this.#subject = caller.subject;
    this.#onLoss = onLoss;
    const { sessions, batch } = parts;
    if (before !== undefined) this.recovered = this.#recover(before, caller);
    else if (restored) this.#attach(restored);
    else {
      const terms = { access: caller, transport: "http", ...(sessions.store.savesSessions ? saved : {}) };
      const refusal = sessions.refusal(this, terms);
      if (refusal) throw new Refusal(refusal);
      batch(() => this.#session = sessions.open(this, profile, terms));
    }
    this.id = before?.id ?? this.#session?.id ?? "";
  }

  #recover({ id: session, isConnected }: FormerSession, access: Access): Promise<boolean> {
    const { sessions, batch } = this.#context;
    const { promise, resolve, reject } = Promise.withResolvers<boolean>();
    // HTTP clients prove ownership with the lock key, so the session secret is only a placeholder.
    const resume = { session, secret: crypto.randomUUID() };
    const how = { attempt: 1, access, listener: this, transport: "http", isConnected, isVerified: true };
    batch(() => {
      const isLookupStarted = adoptSession(sessions, resume, how, (found) => {
        if (found && "code" in found) return reject(new Refusal(found));
        if (found) {
          this.#attach(found);
          const { waiting } = sessions.store.holdingsOf(found.id);
          // The HTTP requests behind these waits died with the daemon. Cancel them before any is granted.
          for (const request of waiting) found.execute({ op: "cancel", id: ++this.lastRequest, request });
        }
        resolve(found !== undefined);
      });
      if (!isLookupStarted) resolve(false);
    });
    return promise;
  }

  /** Takes over a session that an earlier daemon opened. */
  #attach(session: Session): void {
    const { store, clock } = this.#context.sessions;
    this.#session = session;
    session.listener = this;
    // Avoid reusing the previous daemon's request ids. A shared directory does not record them all, but they
    // are below the current Unix time in milliseconds.
    this.lastRequest = Math.max(Math.ceil(clock.wallMs()), store.highestIdOf(session.id));
  }

  /** Whether the caller has the subject that opened the session. */
  belongsTo({ subject }: Access): boolean {
    return subject === this.#subject;
  }

  /**
   * Applies the caller's current permissions to later commands, and to the pending request being retried, if
   * any. The caller may have changed access keys since the session opened.
   */
  updateAccess(caller: Access, repeated = 0): void {
    if (this.#session) this.#session.access = caller;
    const asked = this.#pending.get(repeated);
    if (asked) asked.access = caller;
  }

  accessOf(request: number): Access | undefined {
    return this.#pending.get(request)?.access;
  }

  /**
   * Sends a command and resolves to its response effect. Throws or rejects with a {@link Refusal}. If given,
   * `read` transforms the effect synchronously, before any later effect is delivered.
   */
  execute<T extends ResponseEffectType, R = EffectOf<T>>(
    expectedType: T,
    command: CommandWithoutId,
    read = (effect: EffectOf<T>) => effect as R,
  ): Promise<R> {
    if (!this.#session) throw this.closeError ?? lockEnded();
    const kind = "lock" in command ? `${command.op} ${command.lock}` : undefined;
    // The HTTP equivalent of backpressure [P-86]. Nothing else bounds commands from disconnected requests.
    if (kind && this.#lastOf.has(kind) && this.#session.backlog) {
      const state = "the previous one is still pending and this client has too many requests in progress";
      throw new Refusal({ code: "LIMIT", message: `Cannot ${command.op} again: ${state}. Retry later.` });
    }
    const request = ++this.lastRequest;
    if (kind) this.#lastOf.set(kind, request);
    const { promise, resolve, reject } = Promise.withResolvers<R>();
    this.#pending.set(request, {
      expectedType,
      access: this.#session.access,
      resolve: (effect) => resolve(read(effect as EffectOf<T>)),
      reject,
    });
    const answered = () => kind && this.#lastOf.get(kind) === request && this.#lastOf.delete(kind);
    // This also prevents an unhandled rejection if the client has disconnected.
    promise.then(answered, answered);
    this.#context.batch(() => this.#session?.execute({ ...command, id: request } as Command));
    return promise;
  }

  /** Whether a request is still awaiting its response. */
  isPending(request: number): boolean {
    return this.#pending.has(request);
  }

  /** Cancels a request, undoing its grant if it was already granted. */
  cancel(target: number): void {
    if (this.#session) void this.execute("cancelled", { op: "cancel", request: target });
  }

  /** See {@link Session.withdraw}. */
  withdraw(lock: number): void {
    this.#context.batch(() => this.#session?.withdraw(lock));
  }

  /** See {@link Session.validForMs}. 0 once the session has closed. */
  get validForMs(): number | undefined {
    return this.#session ? this.#session.validForMs : 0;
  }

  /** Returns the lock that a request acquired, or undefined if it is no longer held. */
  holding(request: number): HeldLock | undefined {
    const session = this.#session;
    return session && this.#context.sessions.store.holdingOf(session.id, request);
  }

  /** Closes the session, dropping all its locks and waits. Idempotent. */
  end(): void {
    const session = this.#session;
    if (!session) return;
    this.#session = undefined;
    this.#context.batch(() => session.end());
    if (this.#pending.size === 0) return;
    this.#refuseAll(lockEnded());
  }

  onEffect(effect: Effect | WatchEffect): void {
    if (effect.type === "lost") return this.#onLoss(effect.lock);
    if (!("request" in effect) || effect.type === "watching") return;
    const asked = this.#pending.get(effect.request);
    if (!asked) return;
    this.#pending.delete(effect.request);
    if (effect.type === "refused") return asked.reject(new Refusal(effect));
    assert(effect.type === asked.expectedType, `the response has type ${asked.expectedType}`);
    asked.resolve(effect);
  }

  disconnect(reason?: string): void {
    this.#session = undefined;
    this.closeError = new Refusal(
      reason === undefined
        ? { code: "DRAINING", message: "The server is shutting down. Retry, or use another server." }
        : { code: "SESSION_GONE", message: `Session closed: ${reason}.` },
    );
    this.#refuseAll(this.closeError);
    this.#onLoss("all");
  }

  #refuseAll(refusal: Refusal): void {
    for (const { reject } of this.#pending.values()) reject(refusal);
    this.#pending.clear();
  }
}

/** Runs one command in a temporary session. Rejects with a {@link Refusal}. */
export async function executeOnce<T extends ResponseEffectType, R = EffectOf<T>>(
  parts: HttpSessionContext,
  client: HttpClient,
  ...asked: Parameters<typeof HttpSession.prototype.execute<T, R>>
): Promise<R> {
  const session = new HttpSession(parts, client);
  client.signal?.addEventListener("abort", () => session.end());
  if (client.signal?.aborted) session.end();
  try {
    return await session.execute(...asked);
  } finally {
    session.end();
  }
}

/** 32 characters, as in DoubleDutch, which is 192 bits. */
const KEY_LENGTH = 32;

/**
 * Derives lock keys as a keyed hash of the session id. Every store persists the secret, so keys survive
 * a restart. Deriving keys also gives a retry the same key, and leaves no key table that could leak.
 *
 * Source: RFC 7693. BLAKE2 is immune to length extension, so hashing with a secret prefix is a secure MAC.
 */
export class LockKeys {
  readonly #secret: Uint8Array;

  /** `secret` must be at least 32 random bytes. */
  constructor(secret: Uint8Array) {
    this.#secret = secret;
  }

  keyOf(session: string): string {
    const digest = createHash("blake2b512").update(this.#secret).update(session).digest("base64url");
    return digest.slice(0, KEY_LENGTH);
  }

  /** Derives a session id from a recovery key. Session ids contain no spaces, so this is never a lock key. */
  sessionOf(text: string): string {
    return withoutLeadingDash(this.keyOf(`by ${text}`));
  }

  /** Checks a session's lock key in constant time. */
  matches(session: string, key: string): boolean {
    return constantTimeEqual(this.keyOf(session), key);
  }
}

/** Compares strings in constant time. Only the secret's length can leak. */
export function constantTimeEqual(secret: string, shown: string): boolean {
  const [one, other] = [Buffer.from(secret), Buffer.from(shown)];
  const isAsLong = one.length === other.length;
  return timingSafeEqual(one, isAsLong ? other : one) && isAsLong;
}

/** How long an idempotency key is remembered after its lock is released or lost. */
export const RETENTION_MS = 600_000;

/** The state of one idempotency key. */
export interface IdempotencyRecord<T> {
  /** The fingerprint of the only request that the key is valid for. */
  readonly fingerprint: string;
  /** The lock, or undefined once it is released or lost. */
  readonly active: T | undefined;
}

/** An idempotency key in the journal: with the id of its lock, or once that has ended, with its account. */
export type SavedKey =
  & { readonly fingerprint: string }
  & ({ readonly lock: string } | { readonly account: string });

/**
 * Tracks `Idempotency-Key` values, so that a retry gets the original lock and never a second one. Pure.
 *
 * ```text
 *   begin ──▶ ACTIVE ──▶ ENDED ──▶ forgotten      [end; then expiry or eviction]
 *                └──▶ forgotten                   [forget: never granted, so the key can be reused]
 * ```
 *
 * - ACTIVE: the lock is held or pending. The limit on locks bounds these keys.
 * - ENDED: the lock was released or lost, so a late retry is rejected. Kept oldest first.
 *
 * Source: draft-ietf-httpapi-idempotency-key-header.
 */
export class IdempotencyKeys<T extends { readonly id: string }> {
  readonly #saved: Map<string, SavedKey>;
  readonly #endedMax: number;
  readonly #active = new Map<string, IdempotencyRecord<T>>();
  readonly #ended = new Map<string, {
    readonly replay: IdempotencyRecord<T>;
    readonly untilMs: number;
    readonly account: string;
  }>();
  /** The number of ended keys per account. */
  readonly #endedOf = new Map<string, number>();

  /** All changes are mirrored in `saved`. */
  constructor(
    { endedMax, saved = new Map() }: { readonly endedMax: number; readonly saved?: Map<string, SavedKey> },
  ) {
    this.#endedMax = endedMax;
    this.#saved = saved;
  }

  /** Loads the saved keys. `findLock` returns undefined for a request that was still waiting. */
  restore(now: number, findLock: (key: string, id: string) => T | undefined): void {
    for (const [key, saved] of this.#saved) {
      const { fingerprint } = saved;
      const active = "lock" in saved ? findLock(key, saved.lock) : undefined;
      if (active) this.#active.set(key, { fingerprint, active });
      else if ("account" in saved) this.#addEnded(key, saved, now);
      else this.#saved.delete(key);
    }
  }

  /** The number of known keys. */
  get size(): number {
    return this.#active.size + this.#ended.size;
  }

  find(key: string, now: number): IdempotencyRecord<T> | undefined {
    this.#purge(now);
    return this.#active.get(key) ?? this.#ended.get(key)?.replay;
  }

  /** Registers a new key. */
  begin(key: string, fingerprint: string, active: T): void {
    assert(!this.#active.has(key) && !this.#ended.has(key), "the idempotency key is unused");
    this.#active.set(key, { fingerprint, active });
    this.#saved.set(key, { fingerprint, lock: active.id });
  }

  /** Removes a key whose request was never granted. */
  forget(key: string): void {
    if (this.#active.delete(key)) this.#saved.delete(key);
  }

  /** Marks a key as ended. Over the limit, evicts the oldest key of the account that has the most. */
  end(key: string, { account, now }: { readonly account: string; readonly now: number }): void {
    const replay = this.#active.get(key);
    if (!replay) return;
    this.#active.delete(key);
    const saved = { fingerprint: replay.fingerprint, account };
    this.#saved.set(key, saved);
    this.#addEnded(key, saved, now);
    this.#purge(now);
    if (this.#ended.size <= this.#endedMax) return;
    const maxCount = Math.max(...this.#endedOf.values());
    const [oldest] = this.#ended.entries().find(([, { account }]) =>
      this.#endedOf.get(account) === maxCount
    )!;
    this.#drop(oldest);
  }

  #addEnded(
    key: string,
    { fingerprint, account }: { fingerprint: string; account: string },
    now: number,
  ): void {
    this.#ended.set(key, {
      replay: { fingerprint, active: undefined },
      untilMs: now + RETENTION_MS,
      account,
    });
    this.#endedOf.set(account, (this.#endedOf.get(account) ?? 0) + 1);
  }

  #purge(now: number): void {
    for (const [key, { untilMs }] of this.#ended) {
      if (untilMs > now) return;
      this.#drop(key);
    }
  }

  #drop(key: string): void {
    const { account = "" } = this.#ended.get(key) ?? {};
    this.#ended.delete(key);
    this.#saved.delete(key);
    const left = (this.#endedOf.get(account) ?? 0) - 1;
    if (left > 0) this.#endedOf.set(account, left);
    else this.#endedOf.delete(account);
  }
}
