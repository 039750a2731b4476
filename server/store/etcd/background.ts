/**
 * The work of the store outside of the turns of clients, and when it is done: tasks with pauses between their
 * attempts, and calls to etcd, which take turns. `docs/design/0017-etcd-store.md` gives the reasons.
 *
 * @module
 */

/** How often the pause between two attempts is doubled at most. */
const REST_DOUBLINGS_MAX = 5;

/** The background tasks of one store. All of them can be awaited, and pauses end when the store closes. */
export class BackgroundWork {
  isClosed = false;
  readonly #restMs: number;
  readonly #onBroken: (error: unknown) => void;
  readonly #running = new Set<Promise<unknown>>();
  readonly #pauses = new Set<() => void>();

  /** `restMs` is the first pause; `onBroken` is called with internal errors. */
  constructor(restMs: number, onBroken: (error: unknown) => void) {
    this.#restMs = restMs;
    this.#onBroken = onBroken;
  }

  /** Whether no task is running. */
  get isIdle(): boolean {
    return this.#running.size === 0;
  }

  /** Runs a task. Never rejects. */
  run<T>(work: Promise<T>): Promise<T | undefined> {
    const done = work.catch((error) => {
      if (!this.isClosed) this.#onBroken(error);
      return undefined;
    }).finally(() => this.#running.delete(done));
    this.#running.add(done);
    return done;
  }

  /** Waits before the next attempt, after `attempt` + 1 failed ones: longer each time. */
  rest(attempt: number): Promise<void> {
    const mostMs = this.#restMs * 2 ** Math.min(attempt, REST_DOUBLINGS_MAX);
    return this.pause(mostMs * (0.5 + Math.random() / 2));
  }

  /** Resolves after `ms` milliseconds, or when the store closes. */
  pause(ms: number): Promise<void> {
    if (this.isClosed) return Promise.resolve();
    return new Promise((resolve) => {
      const done = () => {
        clearTimeout(timer);
        this.#pauses.delete(done);
        resolve();
      };
      const timer = setTimeout(done, ms);
      this.#pauses.add(done);
    });
  }

  /** Resolves when no task is running. */
  async settled(): Promise<void> {
    while (this.#running.size > 0 && !this.isClosed) await Promise.all(this.#running);
  }

  close(): void {
    this.isClosed = true;
    for (const done of [...this.#pauses]) done();
  }
}

/**
 * Returns a function that gives the result of a `call` that begins after it was called. One runs at a time,
 * and all who come meanwhile share the next: so no number of requests makes calls pile up.
 */
export function batched<T>(call: () => Promise<T>): () => Promise<T> {
  let last: Promise<unknown> = Promise.resolve();
  let next: Promise<T> | undefined;
  const begin = () => {
    next = undefined;
    return call();
  };
  return () => last = next ??= last.then(begin, begin);
}

/**
 * Limits how much work of one kind is done before the daemon's sockets have a turn. Otherwise each answer of
 * etcd would begin more work, and the requests of clients would not be read.
 */
export class Quota {
  /** Set while the quota is used up; resolves when it is renewed. */
  renewed: Promise<void> | undefined;
  readonly #most: number;
  readonly #nextLook: () => Promise<void>;
  #used = 0;

  /** `nextLook` resolves when the sockets have had a turn. */
  constructor(most: number, nextLook: () => Promise<void>) {
    this.#most = most;
    this.#nextLook = nextLook;
  }

  /** Counts pieces of work; returns {@link renewed}. */
  use(count = 1): Promise<void> | undefined {
    if ((this.#used += count) < this.#most) return undefined;
    return this.renewed ??= this.#nextLook().then(() => {
      this.#used = 0;
      this.renewed = undefined;
    });
  }
}

/** Decides when a call is made that has to wait for others. */
export interface CallPriority {
  /** It begins a request. Calls that continue earlier ones are preferred. */
  readonly isNew?: boolean;
  /** It sends nothing once its session has ended: see {@link CallLimiter.dismiss}. */
  readonly endsWithSession?: boolean;
  /** How many names it is about; absent: one. With many it counts as several calls. */
  readonly names?: number;
  /**
   * The session for which it is made, and its account. Accounts take turns, and so do the sessions of each.
   */
  readonly session?: string;
  readonly account?: string | undefined;
}

/**
 * Maximum of concurrent calls. With very many at once, etcd answers each too late, and late calls are
 * repeated. This number keeps a cluster busy, and is low enough for a slow one to answer within the call
 * deadline.
 */
export const CALLS_MAX = 128;
/** Calls that begin before the sockets have a turn. With its answer, each takes over half a millisecond. */
const CALLS_PER_LOOK = 16;
/** The keys of this many names take the daemon, and etcd, about as long as one more call. */
const NAMES_PER_CALL = 8;

/** Every n-th turn belongs to a call that begins a new request, even if others wait. */
const NEW_EVERY = 8;

/**
 * Limits the number of concurrent calls, and how many begin in a row. Those that begin a new request mostly
 * wait behind all others. So the requests of many clients are completed one after the other, instead of each
 * of their calls waiting in one long queue. Accounts take turns, and the sessions of each: so one with
 * thousands of calls, or of sessions, holds nobody else up.
 */
export class CallLimiter {
  readonly #waiting = new CallQueue();
  readonly #waitingNew = new CallQueue();
  readonly #quota: Quota;
  #most: number;
  #running = 0;
  #turns = 0;

  /** `most` calls run at once, and `perLook` begin before `nextLook` has resolved: see {@link Quota}. */
  constructor(nextLook: () => Promise<void>, { most = CALLS_MAX, perLook = CALLS_PER_LOOK } = {}) {
    this.#most = most;
    this.#quota = new Quota(perLook, nextLook);
  }

  /** Makes a call as soon as its turn has come. */
  async run<T>(call: () => Promise<T>, { isNew = false, ...caller }: CallPriority = {}): Promise<T> {
    const weight = Math.ceil((caller.names ?? 1) / NAMES_PER_CALL);
    const queue = isNew ? this.#waitingNew : this.#waiting;
    if (this.#hasRoom && this.#waiting.isEmpty && this.#waitingNew.isEmpty) this.#begin(weight);
    else await new Promise<void>((go) => queue.add({ go, weight }, caller));
    try {
      return await call();
    } finally {
      this.#running -= weight;
      this.#beginWaiting();
    }
  }

  /** Lets the usual number of calls run at once from now on. */
  widen(): void {
    this.#most = CALLS_MAX;
    this.#beginWaiting();
  }

  /** Whether calls of a session wait for their turn, other than new ones. */
  isQueued(caller: CallPriority): boolean {
    return this.#waiting.has(caller);
  }

  /** Lets the calls that end with a session go on at once: they count for no share, and would pile up. */
  dismiss(caller: CallPriority): void {
    for (const call of [...this.#waiting.takeEnding(caller), ...this.#waitingNew.takeEnding(caller)]) {
      this.#running += call.weight;
      call.go();
    }
  }

  get #hasRoom(): boolean {
    return this.#running < this.#most && !this.#quota.renewed;
  }

  #begin(weight: number): void {
    this.#running += weight;
    void this.#quota.use(weight)?.then(() => this.#beginWaiting());
  }

  #beginWaiting(): void {
    while (this.#hasRoom) {
      const isForNew = (this.#turns + 1) % NEW_EVERY === 0;
      const call = (isForNew ? this.#waitingNew.take() : undefined) ?? this.#waiting.take() ??
        this.#waitingNew.take();
      if (!call) return;
      this.#turns++;
      this.#begin(call.weight);
      call.go();
    }
  }
}

/** A call that waits for its turn, and counts as `weight` calls. */
interface WaitingCall {
  readonly go: () => void;
  readonly weight: number;
}

/** Waiting calls: those of each session, by account, with whether they end with it. */
class CallQueue {
  readonly #accounts = new Map<unknown, Map<unknown, OrderedMap<WaitingCall, boolean>>>();

  get isEmpty(): boolean {
    return this.#accounts.size === 0;
  }

  /** Adds a call. All that are made for no session have one turn together. */
  add(call: WaitingCall, { session, account = session, endsWithSession = false }: CallPriority): void {
    this.#accounts.getOrInsertComputed(account, () => new Map())
      .getOrInsertComputed(session, () => new OrderedMap()).set(call, endsWithSession);
  }

  has({ session, account = session }: CallPriority): boolean {
    return this.#accounts.get(account)?.has(session) ?? false;
  }

  /** Removes the calls of a session that end with it. */
  takeEnding({ session, account = session }: CallPriority): WaitingCall[] {
    const sessions = this.#accounts.get(account);
    const calls = sessions?.get(session);
    if (!sessions || !calls) return [];
    const ending = [...calls.keys().filter((call) => calls.get(call))];
    for (const call of ending) calls.delete(call);
    if (calls.size === 0) sessions.delete(session);
    if (sessions.size === 0) this.#accounts.delete(account);
    return ending;
  }

  /** Removes the next call; undefined: there is none. */
  take(): WaitingCall | undefined {
    return takeTurn(this.#accounts, (sessions) =>
      takeTurn(sessions, (calls) => {
        const next = calls.firstKey;
        calls.delete(next);
        return next;
      }));
  }
}

/** Takes something from the first group, which then goes behind all others, or away when it is empty. */
function takeTurn<G extends { readonly size: number }, T>(
  groups: Map<unknown, G>,
  take: (group: G) => T,
): T | undefined {
  for (const [key, group] of groups) {
    const taken = take(group);
    groups.delete(key);
    if (group.size > 0) groups.set(key, group);
    return taken;
  }
  return undefined;
}

/**
 * A map that is emptied from its beginning, and never gets a deleted key again. A new iterator would pass all
 * deleted keys before it finds the first one.
 */
export class OrderedMap<K, V> extends Map<K, V> {
  #keys: Iterator<K> | undefined;
  #first: K | undefined;
  #deleted = 0;

  /** Its oldest key; it must have one. */
  get firstKey(): K {
    while (!this.has(this.#first as K) && this.size > 0) {
      this.#first = (this.#keys ??= this.keys()).next().value;
    }
    return this.#first as K;
  }

  override delete(key: K): boolean {
    // In V8 an iterator that stands still keeps every table that its map has had since.
    if (++this.#deleted > this.size) [this.#keys, this.#deleted] = [undefined, 0];
    return super.delete(key);
  }
}
