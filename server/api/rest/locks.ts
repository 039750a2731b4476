/**
 * The locks of HTTP clients. Instead of a connection, a client has a key. Each lock is in a separate session
 * (or, on request, in that of another lock), and lasts for its `ttl`. The key is needed to renew, convert and
 * release it. `docs/internals/design/0013-http-locks.md` gives the reasons.
 *
 * ```text
 *   acquire ──▶ WAITING ──▶ HELD ──▶ ENDED      [release, lost, session ended]
 *                  └──────────────────▲         [refused, or no request waits for it any more]
 * ```
 *
 * - WAITING: an open request waits for it.
 * - HELD: the store has granted it.
 * - ENDED: it is in no list; its session has ended if this was its last lock.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import { createHash, timingSafeEqual } from "node:crypto";
import type { HeldLock, ValueBlock } from "../../../client/protocol/messages.ts";
import { assert } from "../../runtime/assert.ts";
import { noOption } from "../../runtime/random_text.ts";
import { epochMsOf } from "../../runtime/clock.ts";
import { Shares } from "../../runtime/shares.ts";
import { TRY_ADMISSION_MS } from "../../lock/claims.ts";
import type { Access } from "../../session/access.ts";
import type { Command, Session, SessionListener } from "../../session/session.ts";
import { adoptSession, type Sessions } from "../../session/sessions.ts";
import type { WatchEffect } from "../../session/watches.ts";
import type { Effect, SessionId } from "../../store/store.ts";
import { badRequest, Refusal } from "./problem.ts";
import type { HttpClient, RestAcquire } from "./request.ts";

/** How long a request without a `wait` waits for the journals of ended daemons, in milliseconds. */
const SEARCH_MS = 10_000;

export interface HttpLocksParts extends HttpSessionParts {
  readonly limits: { readonly httpLocksMax: number; readonly idempotencyKeysMax: number };
  /** Bytes that cannot be guessed, for {@link LockKeys}. */
  readonly keySecret: Uint8Array;
}

/** A lock, or a wait for one. */
export interface HttpLock {
  /** The id of the lock in paths. */
  readonly id: string;
  readonly session: HttpSession;
  /** The id of its acquire in the session. */
  readonly request: number;
  readonly granted: Promise<EffectOf<"granted">>;
  /** The value on its name, as known to its holder. */
  value: ValueBlock | undefined;
  /** How long it lasts after a renewal, in milliseconds; undefined when another daemon was told. */
  ttlMs: number | undefined;
}

/** The caller of an acquire. */
export interface Asker extends HttpClient {
  readonly signal: AbortSignal;
  /** Identifies repetitions of the same request. */
  readonly idempotencyKey?: string | undefined;
  /** The key of the session that the lock shall be in. */
  readonly key?: string | undefined;
  readonly onEnd?: () => void;
  /**
   * By what the client finds the lock at the next daemon if it has no lock key, see {@link
   * HttpLocks.foundBy}; null: by nothing, so the lock ends with this one.
   */
  readonly foundBy?: string | null;
  /** How much of the wait is over already, in milliseconds. */
  readonly waitedMs?: number;
}

/** The caller of a request that may be about a lock of a daemon that has ended. */
interface Searcher {
  readonly caller: Access;
  readonly signal?: AbortSignal;
  /** The `wait` of an acquire or a convert, in milliseconds. */
  readonly waitMs?: number | undefined;
}

/** The requests that wait until the journals were searched for one session. */
type Search = Set<PromiseWithResolvers<void>>;

interface Entry extends HttpLock {
  /** The account that it counts for. */
  readonly account: string;
  readonly replay: string | undefined;
  readonly onEnd: (() => void) | undefined;
  /** Wakes the requests that wait for it. Waiting for `granted` would keep those whose clients have left. */
  readonly askers: Set<() => void>;
  wasGranted: boolean;
  /** Whether its grant stays for a repetition: it was answered, or a cancel would leave its names taken. */
  isForRepetition: boolean;
  /** How many releases are under way: others may have the lock before they are answered. */
  releases: number;
  hasEnded: boolean;
}

/** Returns what is left of a wait, in milliseconds. It never becomes a try, whose refusal is another. */
export function restOfWait(waitMs: number, waitedMs: number): number {
  return waitMs && Math.max(1, Math.ceil(waitMs - waitedMs));
}

/** The locks of HTTP clients at one daemon. */
export class HttpLocks {
  readonly #parts: HttpLocksParts;
  /** By the ids of their sessions, then by their own ids. */
  readonly #locks = new Map<string, Map<string, Entry>>();
  readonly #keys: LockKeys;
  /** Sessions of dead daemons that are being looked for, by their ids and the subjects of their callers. */
  readonly #continuing = new Map<string, Search>();
  readonly #replays: Replays<Entry>;
  readonly #shares: Shares;

  constructor(parts: HttpLocksParts) {
    this.#parts = parts;
    this.#keys = new LockKeys(parts.keySecret);
    this.#shares = new Shares("httpLocksMax", parts.limits.httpLocksMax);
    this.#replays = new Replays({ endedMax: parts.limits.idempotencyKeysMax });
  }

  /** The number of locks, including waits. */
  get size(): number {
    return [...this.#locks.values()].reduce((sum, { size }) => sum + size, 0);
  }

  /** Requests a lock; resolves when it is held. Rejects with a {@link Refusal}. */
  async acquire(asked: RestAcquire, asker: Asker): Promise<HttpLock> {
    const { signal, key, caller } = asker;
    if (asked.session !== undefined && key !== undefined) {
      const { clock } = this.#parts.sessions;
      const sinceMs = clock.now();
      await this.#continue(asked.session, key, { caller, signal, waitMs: asked.command.wait });
      asker = { ...asker, waitedMs: clock.now() - sinceMs };
    }
    const entry = this.#repeated(asked, asker) ?? this.#begin(asked, asker);
    const waits = entry.session.awaits(entry.request);
    const { promise: woken, resolve: wake } = Promise.withResolvers<void>();
    entry.askers.add(wake);
    const leave = () => {
      if (entry.askers.delete(wake)) this.#leave(entry);
      wake();
    };
    if (signal.aborted) leave();
    signal.addEventListener("abort", leave);
    try {
      if (waits) await woken;
      // It goes on for others, or until the store has cancelled it.
      if ((signal.aborted || !entry.hasEnded) && entry.session.awaits(entry.request)) {
        throw new Refusal({ code: "CANCELLED", message: "Stopped waiting: the client has left" });
      }
      await entry.granted;
      // If the client disconnected just before the grant, that is reported within the next turn of the event
      // loop.
      if (waits) await new Promise((resolve) => setTimeout(resolve, 0));
    } finally {
      signal.removeEventListener("abort", leave);
    }
    entry.askers.delete(wake);
    if (entry.hasEnded) throw entry.session.ending ?? notHeld(entry.id);
    entry.isForRepetition = true;
    return entry;
  }

  /** Releases a lock when the answer with its grant did not reach the client. */
  unsent(lock: HttpLock): void {
    const entry = this.#find(lock.id);
    if (!entry || entry.replay !== undefined) return;
    entry.session.cancel(entry.request);
    this.#forget(entry);
  }

  /** Returns the lock of a caller that has its key. Rejects with a {@link Refusal}. */
  async find(
    id: string,
    searcher: Searcher & { readonly key: string | null },
  ): Promise<HttpLock> {
    const { key, caller } = searcher;
    if (key === null) throw badRequest("Cannot find the lock's key: want the header Distrilock-Key");
    if (!this.#find(id)) await this.#continue(id, key, searcher);
    const entry = this.#find(id);
    if (!entry) throw this.#isAt(id);
    if (entry.session.awaits(entry.request)) throw notHeld(id);
    this.#checkKey(entry.session, { key, caller, id });
    return entry;
  }

  /** Returns the lock that the caller acquired, or waits for, with that idempotency key. */
  repeated(caller: Access, idempotencyKey: string): HttpLock | undefined {
    return this.#replays.find(replayKey(caller, idempotencyKey), this.#parts.sessions.clock.now())?.living;
  }

  /** Whether the caller had a lock with that idempotency key, which has ended. */
  hasEnded(caller: Access, idempotencyKey: string): boolean {
    const replay = this.#replays.find(replayKey(caller, idempotencyKey), this.#parts.sessions.clock.now());
    return replay !== undefined && !replay.living;
  }

  /** Returns the lock that the caller acquired with that {@link Asker.foundBy} at a daemon that has ended. */
  async foundBy(searcher: Searcher, text: string): Promise<HttpLock | undefined> {
    const { caller } = searcher;
    const id = this.#keys.sessionOf(replayKey(caller, text));
    await this.#continue(id, this.#keys.keyOf(id), searcher);
    const [entry] = this.#locks.get(id)?.values() ?? [];
    // Not one that a copy of the request has begun here meanwhile: that may be a wait.
    return entry?.session.belongsTo(caller) && entry.replay === undefined ? entry : undefined;
  }

  keyOf({ session }: HttpLock): string {
    return this.#keys.keyOf(session.id);
  }

  /**
   * Returns for how many ms the client may rely on a lock that ends at `expires`: at most as long as the
   * store guarantees it ([P-18] of `docs/internals/protocol.md`).
   */
  expiresInMs({ session }: HttpLock, expires = Infinity): number {
    const { clock } = this.#parts.sessions;
    const leftMs = expires - epochMsOf(clock) - clock.now();
    return Math.max(0, Math.floor(Math.min(leftMs, session.validForMs ?? Infinity)));
  }

  /** Releases a lock. Rejects with a {@link Refusal}. */
  async release(lock: HttpLock): Promise<void> {
    const entry = this.#find(lock.id);
    if (entry) entry.releases++;
    let isLeaving = true;
    try {
      await lock.session.ask("released", { op: "release", lock: lock.request });
    } catch (error) {
      // A store that did not answer in time releases it later.
      isLeaving = error instanceof Refusal && error.error.code === "STORE_UNAVAILABLE";
      throw error;
    } finally {
      if (entry) entry.releases--;
      if (entry && isLeaving) this.#forget(entry);
    }
  }

  /** Returns why a lock is not known here. */
  #isAt(id: string): Refusal {
    if (!/\.\d+$/.test(id)) {
      const shown = JSON.stringify(id);
      const message = `Cannot find the lock ${shown}: want its id, the field "lock" of its grant`;
      return new Refusal({ code: "NOT_HELD", message });
    }
    const [session = ""] = id.split(".", 1);
    const { store } = this.#parts.sessions;
    const daemon = store.daemonOf?.(session as SessionId);
    if (daemon === undefined) return notHeld(id, { isAlone: store.daemonOf !== undefined });
    return badRequest(`Cannot use the lock ${JSON.stringify(id)} here: it is at the daemon ${daemon}`);
  }

  #find(id: string): Entry | undefined {
    const [session = ""] = id.split(".", 1);
    return this.#locks.get(session)?.get(id);
  }

  /** Returns the lock of an earlier request with the same idempotency key. */
  #repeated(asked: RestAcquire, { caller, idempotencyKey }: Asker): Entry | undefined {
    if (idempotencyKey === undefined) return undefined;
    const replay = this.#replays.find(replayKey(caller, idempotencyKey), this.#parts.sessions.clock.now());
    if (!replay) return undefined;
    if (replay.asked !== digestOf(asked)) {
      throw badRequest("Cannot repeat the request: another one had that Idempotency-Key");
    }
    replay.living?.session.goOnAs(caller, replay.living.request);
    if (replay.living?.releases === 0) return replay.living;
    const message = "Cannot repeat the request: the lock that came of it has ended";
    throw new Refusal({ code: "NOT_HELD", message });
  }

  #begin(asked: RestAcquire, asker: Asker): Entry {
    const { caller, idempotencyKey, onEnd, waitedMs = 0 } = asker;
    const { account } = caller;
    const refusal = this.#shares.refusal(account);
    if (refusal) {
      this.#parts.sessions.counts.httpRefused++;
      throw new Refusal({ code: "LIMIT", message: `Cannot lock over HTTP: ${refusal}` });
    }
    const session = this.#sessionFor(asked, asker);
    const wait = asked.command.wait && restOfWait(asked.command.wait, waitedMs);
    const granted = session.ask("granted", { ...asked.command, wait });
    const entry = this.#add({
      session,
      request: session.lastRequest,
      granted,
      ttlMs: asked.command.ttl,
      account,
      replay: idempotencyKey === undefined ? undefined : replayKey(caller, idempotencyKey),
      onEnd,
    });
    entry.isForRepetition = (asked.command.atLeast ?? asked.command.every) !== undefined;
    if (entry.replay !== undefined) this.#replays.begin(entry.replay, digestOf(asked), entry);
    granted.then(({ fenced: [{ value }] }) => {
      entry.value = value;
      entry.wasGranted = true;
    }, () => this.#forget(entry)).then(() => entry.askers.forEach((wake) => wake()));
    return entry;
  }

  #add(
    parts: Pick<Entry, "session" | "request" | "granted" | "ttlMs" | "account" | "replay" | "onEnd">,
  ): Entry {
    const { session, request, account } = parts;
    const entry = {
      ...parts,
      id: `${session.id}.${request}`,
      value: undefined,
      askers: new Set<() => void>(),
      wasGranted: false,
      isForRepetition: false,
      releases: 0,
      hasEnded: false,
    };
    // Only those that go on after a restart are above the share.
    this.#shares.addPromised(account);
    const locks = this.#locks.get(session.id) ?? new Map<string, Entry>();
    this.#locks.set(session.id, locks.set(entry.id, entry));
    return entry;
  }

  /** Continues the locks of a session whose daemon has ended, for a caller that has their key. */
  async #continue(
    lock: string,
    key: string,
    { caller, signal, waitMs = SEARCH_MS }: Searcher,
  ): Promise<void> {
    const { sessions: { store } } = this.#parts;
    const [id = ""] = lock.split(".", 1);
    if (!store.savesSessions || this.#locks.has(id) || !this.#keys.fits(id, key)) return;
    // Several requests may come at once. Another subject finds nothing, whatever key it has.
    const name = `${id} ${caller.subject}`;
    const search = this.#continuing.getOrInsertComputed(name, () => this.#search(name, { id, caller }));
    const request = Promise.withResolvers<void>();
    const message = "Cannot look for locks of daemons that have ended: the file server has not answered yet";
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

  /** Begins a search. The store drops it if no request waits for it when its turn comes. */
  #search(name: string, { id, caller }: { readonly id: string; readonly caller: Access }): Search {
    const search: Search = new Set();
    const end = () => {
      if (this.#continuing.get(name) === search) this.#continuing.delete(name);
    };
    const isWanted = () => {
      // No later request may take its result for "not found".
      if (search.size === 0) end();
      return search.size > 0;
    };
    this.#goOn(caller, { id, isWanted }).finally(end).then(
      () => search.forEach(({ resolve }) => resolve()),
      (error) => search.forEach(({ reject }) => reject(error)),
    );
    return search;
  }

  async #goOn(caller: Access, before: FormerSession): Promise<void> {
    const { sessions: { store } } = this.#parts;
    const session = this.#newSession({ caller, profile: undefined }, { before });
    // The store may still have locks of a session that has ended here: their names are kept for a while.
    if (!await session.continued) return;
    const { locks } = store.holdingsOf(session.id as SessionId);
    if (locks.length === 0) return session.end();
    for (const { lock: request } of locks) {
      const granted = Promise.reject(new Error("the grant was told by another daemon"));
      granted.catch(() => {});
      const { account } = caller;
      const told = { ttlMs: undefined, replay: undefined, onEnd: undefined };
      const entry = this.#add({ session, request, granted, account, ...told });
      entry.value = store.blockOf?.(session.id as SessionId, request);
    }
  }

  #newSession(client: HttpClient, terms: HttpSessionTerms): HttpSession {
    const session = new HttpSession(this.#parts, client, (lost) => {
      const all = this.#locks.get(session.id);
      const ended = lost === "all" ? [...all?.values() ?? []] : [all?.get(`${session.id}.${lost}`)];
      for (const entry of ended) if (entry) this.#forget(entry);
    }, terms);
    return session;
  }

  /** Returns the session for a lock: a new one, or, on request, that of another lock. */
  #sessionFor(
    { client, command, session: id }: RestAcquire,
    { key, caller, profile, foundBy }: Asker,
  ): HttpSession {
    if (id === undefined) {
      // The longest there is, since each lock is kept until its own `ttl` is over.
      const graceMs = foundBy === null ? 0 : Infinity;
      const terms = foundBy
        ? { graceMs: command.ttl, neverRenews: true, id: this.#keys.sessionOf(replayKey(caller, foundBy)) }
        : { graceMs };
      return this.#newSession({ caller, profile: client ?? profile }, terms);
    }
    if (client !== undefined) {
      throw badRequest("Cannot read field client: a session that is there keeps its own");
    }
    if (key === undefined) throw badRequest("Cannot find the session's key: want the header Distrilock-Key");
    const [entry] = this.#locks.get(id)?.values() ?? [];
    if (!entry) {
      const message = `Cannot lock in the session ${JSON.stringify(id)}: no lock is in it`;
      throw new Refusal({ code: "SESSION_GONE", message });
    }
    this.#checkKey(entry.session, { key, caller, id });
    return entry.session;
  }

  /** Checks that a caller has the key of a session, and updates its rights. Throws a {@link Refusal}. */
  #checkKey(
    session: HttpSession,
    { key, caller, id }: { readonly key: string; readonly caller: Access; readonly id: string },
  ): void {
    // A session of another caller gets the same message: a leaked key is useless to others.
    if (!this.#keys.fits(session.id, key) || !session.belongsTo(caller)) {
      const message = `Cannot use ${JSON.stringify(id)}: the header Distrilock-Key has another key`;
      throw new Refusal({ code: "DENIED", message });
    }
    session.goOnAs(caller);
  }

  /** Handles the end of a request that waited for the lock. */
  #leave(entry: Entry): void {
    if (entry.askers.size > 0 || entry.hasEnded) return;
    if (entry.replay !== undefined) {
      if (entry.isForRepetition && !entry.session.awaits(entry.request)) return;
      // No client knows of a grant, so the request may be sent again.
      this.#replays.forget(entry.replay);
    }
    entry.session.cancel(entry.request);
    this.#forget(entry);
  }

  /**
   * Removes a lock that has ended. The session may call this from its listener, so `onEnd` is called later.
   */
  #forget(entry: Entry): void {
    if (entry.hasEnded) return;
    entry.hasEnded = true;
    const { session, id, replay, wasGranted, account } = entry;
    this.#shares.add(account, -1);
    const now = this.#parts.sessions.clock.now();
    if (replay !== undefined && wasGranted) this.#replays.end(replay, { account, now });
    // A request that has got no lock may be sent again.
    else if (replay !== undefined) this.#replays.forget(replay);
    entry.onEnd?.();
    const locks = this.#locks.get(session.id);
    locks?.delete(id);
    if (locks?.size !== 0) return;
    this.#locks.delete(session.id);
    queueMicrotask(() => entry.isForRepetition && !wasGranted ? session.endAfterReleases() : session.end());
  }
}

/** Returns a short digest that distinguishes requests. A repetition may come from another host or process. */
function digestOf({ command, session }: RestAcquire): string {
  // Many languages give the keys of a map another order in each process.
  const labels = Object.entries(command.labels ?? {}).sort(([a], [b]) => a < b ? -1 : 1);
  return createHash("sha256").update(JSON.stringify([{ ...command, labels }, session])).digest("base64");
}

/**
 * Makes the key for {@link Replays}: each idempotency key belongs to one caller, so guessing another one's
 * gives no lock.
 */
function replayKey({ subject }: Access, key: string): string {
  return JSON.stringify([subject, key]);
}

/** `isAlone`: it is known that no other daemon has the lock. */
function notHeld(id: string, { isAlone = true } = {}): Refusal {
  const others = isAlone ? "" : ", or another daemon of the directory has it";
  return new Refusal({
    code: "NOT_HELD",
    message: `Cannot find the lock ${JSON.stringify(id)}: it has ended${others}`,
  });
}

/** Makes the answer for a request about a lock that ended before it was carried out. */
function lockEnded(): Refusal {
  return new Refusal({ code: "NOT_HELD", message: "Cannot go on: the lock has ended" });
}

export interface HttpSessionParts {
  readonly sessions: Sessions;
  /**
   * Runs a batch, which every call to a session needs: see `server/net/connections.ts`. `work` must not
   * throw.
   */
  readonly batch: (work: () => void) => void;
}

export interface HttpSessionTerms {
  /** How long it outlives its daemon, in milliseconds, where the store saves sessions. */
  readonly graceMs?: number;
  /** Whether its client relies on its lock without asking: NFS does not shorten that grace. */
  readonly neverRenews?: boolean;
  /** The session to continue. */
  readonly before?: FormerSession;
  /** The id of a new session; absent: any. */
  readonly id?: string;
}

/** A session of a daemon that has ended. */
interface FormerSession {
  readonly id: string;
  /** Whether a request still waits for it. */
  readonly isWanted: () => boolean;
}

/** One kind of effect. */
export type EffectOf<T extends Effect["type"]> = Extract<Effect, { readonly type: T }>;

/** The types of effects that answer a request. */
type AnswerType = (Effect & { readonly request: number })["type"];

/** A command without its id, which the session assigns. */
type Question<C = Command> = C extends Command ? Omit<C, "id"> : never;

interface Asked {
  readonly wanted: AnswerType;
  access: Access;
  resolve(effect: Effect): void;
  reject(refusal: Refusal): void;
}

/** A session for HTTP requests: each command returns a promise of the effect that answers it. */
export class HttpSession implements SessionListener {
  readonly id: string;
  readonly #parts: HttpSessionParts;
  readonly #subject: string;
  readonly #onLoss: (lock: number | "all") => void;
  readonly #asked = new Map<number, Asked>();
  /** The id of the last command of each kind about each lock, while it is unanswered. */
  readonly #lastOf = new Map<string, number>();
  /** Resolves to whether a session of a dead daemon was found. Rejects with a {@link Refusal}. */
  readonly continued: Promise<boolean> | undefined;
  /** The id of the last command. */
  lastRequest = 0;
  #session: Session | undefined;
  /** Why another party has ended the session; undefined otherwise. */
  ending: Refusal | undefined;

  /**
   * Opens a session. Throws a {@link Refusal} when that is impossible. `onLoss` is called when a lock has
   * ended without a release, or all have with the session. It must not call back into the session.
   */
  constructor(
    parts: HttpSessionParts,
    { caller, profile }: HttpClient,
    onLoss: (lock: number | "all") => void = () => {},
    { before, ...saved }: HttpSessionTerms = {},
  ) {
    this.#parts = parts;
    this.#subject = caller.subject;
    this.#onLoss = onLoss;
    const { sessions, batch } = parts;
    if (before !== undefined) this.continued = this.#continue(before, caller);
    else {
      const refusal = sessions.refusal();
      if (refusal) throw new Refusal(refusal);
      batch(() => {
        const isSaved = sessions.store.savesSessions;
        const terms = { access: caller, transport: "http", ...(isSaved ? saved : {}) };
        this.#session = sessions.open(this, profile, terms);
      });
    }
    this.id = before?.id ?? this.#session?.id ?? "";
  }

  #continue({ id: session, isWanted }: FormerSession, access: Access): Promise<boolean> {
    const { sessions, batch } = this.#parts;
    const { promise, resolve, reject } = Promise.withResolvers<boolean>();
    // No client knows the secret: its locks are continued by their key alone.
    const resume = { session, secret: crypto.randomUUID() };
    const how = { attempt: 1, access, listener: this, transport: "http", isWanted, isProven: true };
    batch(() => {
      const isAsked = adoptSession(sessions, resume, how, (found) => {
        if (found && "code" in found) return reject(new Refusal(found));
        if (found) {
          this.#session = found;
          const { locks, waiting } = sessions.store.holdingsOf(found.id);
          // The last daemon has used more ids than those that are left, but not one a millisecond since 1970.
          const unused = Math.ceil(sessions.clock.wallMs());
          this.lastRequest = Math.max(unused, ...locks.map(({ lock }) => lock), ...waiting);
          // Their requests have ended with the daemon. Cancelled now, before one of them is granted.
          for (const request of waiting) found.do({ op: "cancel", id: ++this.lastRequest, request });
        }
        resolve(found !== undefined);
      });
      if (!isAsked) resolve(false);
    });
    return promise;
  }

  /** Whether the session belongs to a caller; its keys and secrets are useless to others. */
  belongsTo({ subject }: Access): boolean {
    return subject === this.#subject;
  }

  /**
   * Applies the present rights of its caller, which may have another access key by now: to the next commands,
   * and to one that is `repeated`.
   */
  goOnAs(caller: Access, repeated = 0): void {
    if (this.#session) this.#session.access = caller;
    const asked = this.#asked.get(repeated);
    if (asked) asked.access = caller;
  }

  accessOf(request: number): Access | undefined {
    return this.#asked.get(request)?.access;
  }

  /**
   * Sends a command with the next id. Resolves to the effect of the wanted type. Throws or rejects with a
   * {@link Refusal}. With `read` it resolves to the result of that, which runs before any later effect.
   */
  ask<T extends AnswerType, R = EffectOf<T>>(
    wanted: T,
    question: Question,
    read = (effect: EffectOf<T>) => effect as R,
  ): Promise<R> {
    if (!this.#session) throw this.ending ?? lockEnded();
    const kind = "lock" in question ? `${question.op} ${question.lock}` : undefined;
    // Where a connection would not be read [P-86]. Nothing else limits requests whose clients have left.
    if (kind && this.#lastOf.has(kind) && this.#session.backlog) {
      const state = "the last one is unanswered, and too many requests of this client wait for the store";
      throw new Refusal({ code: "LIMIT", message: `Cannot ${question.op} again: ${state}` });
    }
    const request = ++this.lastRequest;
    if (kind) this.#lastOf.set(kind, request);
    const { promise, resolve, reject } = Promise.withResolvers<R>();
    this.#asked.set(request, {
      wanted,
      access: this.#session.access,
      resolve: (effect) => resolve(read(effect as EffectOf<T>)),
      reject,
    });
    const answered = () => kind && this.#lastOf.get(kind) === request && this.#lastOf.delete(kind);
    // This also handles a refusal whose client has left.
    promise.then(answered, answered);
    this.#parts.batch(() => this.#session?.do({ ...question, id: request } as Command));
    return promise;
  }

  /** Whether a request is still unanswered. */
  awaits(request: number): boolean {
    return this.#asked.has(request);
  }

  /** Cancels the command with that id, so that it neither is nor becomes a grant. */
  cancel(target: number): void {
    if (this.#session) void this.ask("cancelled", { op: "cancel", request: target });
  }

  /** See {@link Session.validForMs}; 0 when it has ended. */
  get validForMs(): number | undefined {
    return this.#session ? this.#session.validForMs : 0;
  }

  /** Returns the lock with the id of its acquire; undefined when that has ended. */
  holding(request: number): HeldLock | undefined {
    const session = this.#session;
    return session && this.#parts.sessions.store.holdingOf(session.id, request);
  }

  /** Ends the session with all its locks and waits; does nothing when it has ended. */
  end(): void {
    const session = this.#session;
    if (!session) return;
    this.#session = undefined;
    this.#parts.batch(() => session.end());
    if (this.#asked.size === 0) return;
    this.#refuseAll(lockEnded());
  }

  /** Ends the session when the store has released a lock for work that was not due: that is not lost. */
  endAfterReleases(): void {
    const { sessions, batch } = this.#parts;
    batch(() => sessions.kept.letGo(sessions.clock.now()));
    const released = this.#session?.lastAnswers();
    if (released) void released.then(() => this.end());
    else this.end();
  }

  hear(effect: Effect | WatchEffect): void {
    if (effect.type === "lost") return this.#onLoss(effect.lock);
    if (!("request" in effect) || effect.type === "watching") return;
    const asked = this.#asked.get(effect.request);
    if (!asked) return;
    this.#asked.delete(effect.request);
    if (effect.type === "refused") return asked.reject(new Refusal(effect));
    assert(effect.type === asked.wanted, `an answer of type ${asked.wanted}`);
    asked.resolve(effect);
  }

  hangUp(reason?: string): void {
    this.#session = undefined;
    this.ending = new Refusal(
      reason === undefined
        ? { code: "DRAINING", message: "Cannot go on: the daemon leaves service" }
        : { code: "SESSION_GONE", message: `Cannot go on: ${reason}` },
    );
    this.#refuseAll(this.ending);
    this.#onLoss("all");
  }

  #refuseAll(refusal: Refusal): void {
    for (const { reject } of this.#asked.values()) reject(refusal);
    this.#asked.clear();
  }
}

/** Sends one command in a session that ends with the answer. Rejects with a {@link Refusal}. */
export async function askOnce<T extends AnswerType, R = EffectOf<T>>(
  parts: HttpSessionParts,
  client: HttpClient,
  ...asked: Parameters<typeof HttpSession.prototype.ask<T, R>>
): Promise<R> {
  const session = new HttpSession(parts, client);
  client.signal?.addEventListener("abort", () => session.end());
  if (client.signal?.aborted) session.end();
  try {
    return await session.ask(...asked);
  } finally {
    session.end();
  }
}

/** Length of a key in characters, the same as DoubleDutch's: 192 bits. */
const KEY_LENGTH = 32;

/**
 * The keys of HTTP locks. A key is a digest of its session's id with a secret, that of the directory where
 * there is one. So the next daemon knows it, a client that repeats a request gets it again, and there is no
 * list of keys that could leak.
 *
 * Sources: RFC 7693 (BLAKE2 has no length extension, so a digest with a secret prefix authenticates);
 * `timingSafeEqual` of node:crypto resists timing attacks.
 */
export class LockKeys {
  readonly #secret: Uint8Array;

  /** `secret`: bytes that cannot be guessed, at least 32. */
  constructor(secret: Uint8Array) {
    this.#secret = secret;
  }

  keyOf(session: string): string {
    const digest = createHash("blake2b512").update(this.#secret).update(session).digest("base64url");
    return digest.slice(0, KEY_LENGTH);
  }

  /** Returns the id of the session of a lock that is found by a text. No session id has a space. */
  sessionOf(text: string): string {
    return noOption(this.keyOf(`by ${text}`));
  }

  /** Whether a key is that for the locks of a session. Takes the same time for every wrong key. */
  fits(session: string, key: string): boolean {
    return isSameText(this.keyOf(session), key);
  }
}

/** Whether two texts are equal. The time reveals nothing about the secret one except its length. */
export function isSameText(secret: string, shown: string): boolean {
  const [one, other] = [Buffer.from(secret), Buffer.from(shown)];
  const isAsLong = one.length === other.length;
  return timingSafeEqual(one, isAsLong ? other : one) && isAsLong;
}

/** How long the idempotency key of an ended lock is remembered, in milliseconds. */
export const REMEMBERED_MS = 600_000;

/** The state of one idempotency key. */
export interface Replay<T> {
  /** The request: a key is valid for one only. */
  readonly asked: string;
  /** Its lock; undefined once that has ended. */
  readonly living: T | undefined;
}

/**
 * The results of requests with an `Idempotency-Key`: a repeated request gets its lock again, and never a
 * second one. Pure: time is an argument.
 *
 * ```text
 *   begin ──▶ LIVING ──▶ ENDED ──▶ forgotten      [end; later: after a time, or when there are too many]
 *                └──▶ forgotten                   [forget: there was no lock, so it may be tried again]
 * ```
 *
 * - LIVING: its lock is held or waited for; there are no more such keys than locks.
 * - ENDED: its lock has ended, so a late repetition is refused. Kept in the order of their ends.
 *
 * Source: draft-ietf-httpapi-idempotency-key-header.
 */
export class Replays<T> {
  readonly #endedMax: number;
  readonly #living = new Map<string, Replay<T>>();
  readonly #ended = new Map<string, {
    readonly replay: Replay<T>;
    readonly untilMs: number;
    readonly account: string;
  }>();
  /** How many of these each account has. */
  readonly #endedOf = new Map<string, number>();

  constructor({ endedMax }: { readonly endedMax: number }) {
    this.#endedMax = endedMax;
  }

  /** The number of known keys. */
  get size(): number {
    return this.#living.size + this.#ended.size;
  }

  find(key: string, now: number): Replay<T> | undefined {
    this.#purge(now);
    return this.#living.get(key) ?? this.#ended.get(key)?.replay;
  }

  /** Adds an unknown key, whose request has begun. */
  begin(key: string, asked: string, living: T): void {
    assert(!this.#living.has(key) && !this.#ended.has(key), "a key is for one request");
    this.#living.set(key, { asked, living });
  }

  /** Removes a key whose request has got no lock. */
  forget(key: string): void {
    this.#living.delete(key);
  }

  /** Marks a key whose lock has ended. When there are too many, who has most loses its oldest one. */
  end(key: string, { account, now }: { readonly account: string; readonly now: number }): void {
    const replay = this.#living.get(key);
    if (!replay) return;
    this.#living.delete(key);
    const untilMs = now + REMEMBERED_MS;
    this.#ended.set(key, { replay: { asked: replay.asked, living: undefined }, untilMs, account });
    this.#endedOf.set(account, (this.#endedOf.get(account) ?? 0) + 1);
    this.#purge(now);
    if (this.#ended.size <= this.#endedMax) return;
    const most = Math.max(...this.#endedOf.values());
    const [oldest] = this.#ended.entries().find(([, { account }]) => this.#endedOf.get(account) === most)!;
    this.#drop(oldest);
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
    const left = (this.#endedOf.get(account) ?? 0) - 1;
    if (left > 0) this.#endedOf.set(account, left);
    else this.#endedOf.delete(account);
  }
}
