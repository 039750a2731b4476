/**
 * A session without a connection, used through promises: for leases, and for single HTTP requests.
 *
 * @module
 */
import type { ClientProfile } from "../../client/protocol/messages.ts";
import type { LockRequest } from "../lock/request.ts";
import { assert } from "../runtime/assert.ts";
import { deferred } from "../runtime/portable.ts";
import type { Effect } from "../lock/commands.ts";
import { Refusal, SHUTTING_DOWN } from "../runtime/refusal.ts";
import type { Access } from "../auth/access.ts";
import type { Caller, Command, Session, SessionEffect, SessionListener } from "./session.ts";
import type { OpenOptions, Sessions } from "./sessions.ts";

export interface SessionContext {
  readonly sessions: Sessions;
  /**
   * Runs `work`, which must not throw, in a batch. Every call into a session needs one, see
   * `server/net/connections.ts`.
   */
  readonly batch: (work: () => void) => void;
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
export class AsyncSession implements SessionListener {
  /** The id of the last command. */
  lastRequest = 0;
  /** Set if the daemon closed the session, for example after a kick or during a drain. */
  closeError: Refusal | undefined;
  /**
   * Receives the id of a lost lock, or "all" when the daemon closes the session. It must not call back into
   * the session.
   */
  onLoss: (lock: number | "all") => void = () => {};
  readonly #context: SessionContext;
  readonly #pending = new Map<number, PendingCommand>();
  /** The id of the latest pending command for each operation and lock. */
  readonly #lastOf = new Map<string, number>();
  /** Undefined once the session has closed. */
  #session: Session | undefined;

  private constructor(context: SessionContext) {
    this.#context = context;
  }

  /** Opens a session, which is for leases if `lease` is given. Throws a {@link Refusal}. */
  static open(
    context: SessionContext,
    { access, client }: Caller,
    lease?: OpenOptions["lease"],
  ): AsyncSession {
    const opened = new AsyncSession(context);
    const options = { access, transport: lease ? "lease" : "http", lease };
    opened.#session = context.sessions.open(opened, client, options);
    return opened;
  }

  /** Wraps a session that the store has restored. */
  static restored(context: SessionContext, session: Session): AsyncSession {
    const restored = new AsyncSession(context);
    const { clock } = context.sessions;
    restored.#session = session;
    session.listener = restored;
    // Avoid reusing the previous daemon's request ids. Only those of acquires are journaled, but all are
    // below the current Unix time in milliseconds.
    restored.lastRequest = Math.max(Math.ceil(clock.wallMs()), session.locks.highestId);
    return restored;
  }

  /**
   * Attributes later commands, and the pending request being retried if any, to this caller. It may be
   * another client than the one that has opened the session, or have another access key.
   */
  updateCaller({ access, client }: Caller, repeated = 0): void {
    if (this.#session) [this.#session.access, this.#session.sender] = [access, client];
    const pending = this.#pending.get(repeated);
    if (pending) pending.access = access;
  }

  /** The client that has opened the session. */
  get client(): ClientProfile | undefined {
    return this.#session?.client;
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
    // The equivalent of backpressure [P-86]. Nothing else bounds commands from disconnected requests.
    if (kind && this.#lastOf.has(kind) && this.#session.backlog) {
      const state = "the previous one is still pending and this client has too many requests in progress";
      throw new Refusal({ code: "LIMIT", message: `Cannot ${command.op} again: ${state}. Retry later.` });
    }
    const request = ++this.lastRequest;
    if (kind) this.#lastOf.set(kind, request);
    const { promise, resolve, reject } = deferred<R>();
    this.#pending.set(request, {
      expectedType,
      access: this.#session.access,
      resolve: (effect) => resolve(read(effect as EffectOf<T>)),
      reject,
    });
    const onSettled = () => {
      if (kind && this.#lastOf.get(kind) === request) this.#lastOf.delete(kind);
    };
    // This also prevents an unhandled rejection if the client has disconnected.
    promise.then(onSettled, onSettled);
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

  /** Returns the lock that a request acquired, or undefined if it is no longer held. */
  held(request: number): LockRequest | undefined {
    return this.#session?.locks.held(request);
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

  onEffect(effect: SessionEffect): void {
    if (effect.type === "lost") return this.onLoss(effect.lock);
    if (!("request" in effect) || effect.type === "watching" || effect.type === "result") return;
    const pending = this.#pending.get(effect.request);
    if (!pending) return;
    this.#pending.delete(effect.request);
    if (effect.type === "refused") return pending.reject(new Refusal(effect));
    assert(effect.type === pending.expectedType, `the response has type ${pending.expectedType}`);
    pending.resolve(effect);
  }

  disconnect(reason?: string): void {
    this.#session = undefined;
    this.closeError = new Refusal(
      reason === undefined ? SHUTTING_DOWN : { code: "SESSION_GONE", message: `Session closed: ${reason}.` },
    );
    this.#refuseAll(this.closeError);
    this.onLoss("all");
  }

  #refuseAll(refusal: Refusal): void {
    for (const { reject } of this.#pending.values()) reject(refusal);
    this.#pending.clear();
  }
}

/** Runs one command in a temporary session. Rejects with a {@link Refusal}. */
export async function executeOnce<T extends ResponseEffectType, R = EffectOf<T>>(
  context: SessionContext,
  caller: Caller,
  ...args: Parameters<typeof AsyncSession.prototype.execute<T, R>>
): Promise<R> {
  const session = AsyncSession.open(context, caller);
  caller.signal?.addEventListener("abort", () => session.end());
  if (caller.signal?.aborted) session.end();
  try {
    return await session.execute(...args);
  } finally {
    session.end();
  }
}

/** The error for a request whose lock was released or lost before the request ran. */
function lockEnded(): Refusal {
  return new Refusal({ code: "NOT_HELD", message: "The lock is no longer held." });
}
