/**
 * Ensures that every command gets exactly one response by its deadline, and applies backpressure to sessions
 * with too many outstanding commands.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import { Quotas } from "../../runtime/quotas.ts";
import { type Command, type Effect, INTERNAL_REQUEST_ID } from "../../lock/commands.ts";
import { addTo, removeFrom } from "../../lock/request.ts";
import type { BackgroundWork } from "./background.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { unavailable } from "./describe.ts";
import { type EtcdSession, LocalRequest, type Reply } from "./requests.ts";
import { type EtcdSessions, RESPONSE_TIMEOUT_MS } from "./sessions.ts";
import { RESPONSE_SLACK_MS, type Timeouts } from "./timeouts.ts";

/**
 * Total outstanding commands at which backpressure applies to the heaviest accounts. A single account can use
 * three quarters, enough for a session to renew its default maximum of locks at once.
 */
const UNANSWERED_MAX = 40_000;
/**
 * How long a command on a lock may be queued behind the session's other calls. Bounds how long later tasks
 * are retained.
 */
const QUEUED_MS_MAX = 60_000;

/** The outstanding commands of one session. */
class Outstanding {
  /** Commands awaiting a response, excluding those that are waiting for a lock. */
  readonly commands = new Set<Reply | LocalRequest>();
  /** Converts queued behind earlier commands on the same lock, by request id and by lock id. */
  readonly converts = { byId: new Map<number, Set<Reply>>(), byLock: new Map<number, Set<Reply>>() };
  /** Set while backpressure applies to the client. Resolves when `commands` is empty. */
  backlog: PromiseWithResolvers<void> | undefined;
  /** Resolves when the deferred {@link end} is due. No client input is read until then. */
  deferred: Promise<void> | undefined;
  /** Set while the client's request to end the session waits for earlier commands. Ends the session. */
  end: (() => void) | undefined;
}

/** Owns every {@link Reply}, and each session's outstanding commands. */
export class Replies {
  readonly #quotas = new Quotas("unanswered commands", UNANSWERED_MAX);
  readonly #outstanding = new WeakMap<EtcdSession, Outstanding>();
  readonly #emit: Core["emit"];
  readonly #work: BackgroundWork;
  readonly #sessions: EtcdSessions;
  readonly #time: ClusterTime;
  readonly #timeouts: Timeouts;

  constructor(core: Core) {
    this.#emit = core.emit;
    this.#work = core.work;
    this.#sessions = core.sessions;
    this.#time = core.time;
    this.#timeouts = core.timeouts;
  }

  /** Registers a command that must get a response by a deadline, even if etcd is unresponsive. */
  track(
    { session, request }: Command,
    what: string,
    {
      waitMs = Infinity,
      caller = this.#sessions.all.get(session),
      lock = undefined as Reply["lock"],
      isConvert = false,
    } = {},
  ): Reply {
    const arrivedMs = this.#time.now;
    const reply: Reply = {
      session,
      request,
      caller,
      what,
      lock,
      isConvert,
      arrivedMs,
      isSent: false,
      hasTask: false,
      dueMs: arrivedMs + Math.min(RESPONSE_TIMEOUT_MS, waitMs + RESPONSE_SLACK_MS),
      heapIndex: -1,
    };
    this.#timeouts.add(reply);
    this.addOutstanding(caller, reply);
    return reply;
  }

  /** Sends the response to a command, at most once. */
  respond(reply: Reply, effect: Effect): void {
    if (reply.isSent) return;
    this.finish(reply);
    if (!reply.caller?.isSilent) this.#emit(effect);
  }

  /**
   * Responds to a command that released locks. After a timeout, emits the effect only for metrics and traces.
   */
  respondReleased(reply: Reply, effect: Extract<Effect, Command>): void {
    if (!reply.isSent) this.respond(reply, effect);
    else if (!reply.caller?.isSilent) this.#emit({ ...effect, request: INTERNAL_REQUEST_ID });
  }

  /** Marks a command as complete without emitting a response. */
  finish(reply: Reply): void {
    reply.isSent = true;
    this.#timeouts.remove(reply);
    if (reply.hasTask) this.#unqueue(reply.caller, reply);
    else this.removeOutstanding(reply.caller, reply);
  }

  /** Hands a convert over to its conversion, which has its own deadline and is bounded by the wait limits. */
  handOver(reply: Reply): void {
    this.#timeouts.remove(reply);
    this.removeOutstanding(reply.caller, reply);
  }

  /** Keeps a command counted as outstanding until its task finishes, because the task is what uses memory. */
  countUntil(reply: Reply, task: Promise<unknown>): void {
    reply.hasTask = true;
    void task.then(() => {
      reply.hasTask = false;
      if (reply.isSent) this.removeOutstanding(reply.caller, reply);
    });
  }

  /**
   * Times out a command. A command on a lock gets an extension while etcd is responding and the session still
   * has queued calls. Otherwise a burst of thousands of renewals would each fail just before completing.
   */
  onDue(reply: Reply, now: number): void {
    const { caller, lock, isConvert, what, arrivedMs } = reply;
    const untilMs = Math.min(this.#timeouts.unresponsiveAtMs, arrivedMs + QUEUED_MS_MAX);
    const mayWait = caller && lock !== undefined && !isConvert && now < untilMs;
    if (!mayWait || caller.queuedCalls === 0) {
      return this.respond(reply, unavailable(reply, what, this.#sessions.refusal));
    }
    reply.dueMs = now + RESPONSE_SLACK_MS;
    this.#timeouts.add(reply);
  }

  /** Counts a command as outstanding, for backpressure. */
  addOutstanding(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session) return;
    const { commands, converts } = this.#of(session);
    commands.add(command);
    this.#quotas.add(session.account, 1);
    if (!("what" in command && command.isConvert)) return;
    addTo(converts.byId, command.request, command);
    addTo(converts.byLock, command.lock, command);
  }

  /** Stops counting a command as outstanding, because it has a response or is now waiting for a lock. */
  removeOutstanding(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session) return;
    const own = this.#of(session);
    if (!own.commands.delete(command)) return;
    this.#unqueue(session, command);
    this.#quotas.add(session.account, -1);
    if (own.commands.size > 0) return;
    own.backlog?.resolve();
    own.backlog = undefined;
  }

  /** Whether a command on the lock is awaiting its response. */
  hasCommandOn({ session, id }: LocalRequest): boolean {
    return this.#of(session).commands.values().some((one) => "lock" in one && one.lock === id && !one.isSent);
  }

  /** Returns a session's converts that have not started yet: all, or those with one request id or lock id. */
  queuedConverts(
    session: EtcdSession,
    only?: { readonly request: number } | { readonly lock: number },
  ): Reply[] {
    const { byId, byLock } = this.#of(session).converts;
    if (!only) return [...byId.values().flatMap((replies) => replies)];
    return [...("lock" in only ? byLock.get(only.lock) : byId.get(only.request)) ?? []];
  }

  /** See `Store.backlogOf`. */
  backlogOf(session: EtcdSession): Promise<void> | undefined {
    const own = this.#of(session);
    if (own.deferred || own.commands.size === 0) return own.deferred;
    // Backpressure waits only for this session's responses, never for other sessions of the account.
    if (this.#quotas.refusal(session.account)) own.backlog ??= Promise.withResolvers<void>();
    return own.backlog?.promise;
  }

  /** See `Cluster.deferEnd`. */
  deferEnd(session: EtcdSession, end: () => void): boolean {
    const own = this.#of(session);
    if (session.stage === "local" && own.commands.size === 0) return false;
    if (own.commands.size > 0) own.backlog ??= Promise.withResolvers<void>();
    own.end = end;
    const done = Promise.all([session.pending, own.backlog?.promise]);
    own.deferred = this.#work.run(
      Promise.race([done, this.#work.pause(RESPONSE_SLACK_MS)]).then(() => {
        own.deferred = undefined;
        this.runDeferredEnd(session);
      }),
    );
    return true;
  }

  /** Ends the session now if its end was deferred. Otherwise returns false. */
  runDeferredEnd(session: EtcdSession): boolean {
    const own = this.#of(session);
    const { end } = own;
    own.end = undefined;
    end?.();
    return end !== undefined;
  }

  checkInvariants(): void {
    for (const session of this.#sessions.all.values()) {
      const { commands, backlog } = this.#of(session);
      assert(!backlog || commands.size > 0, "backpressure ends with the last outstanding command");
      for (const one of commands) {
        const isOpen = one instanceof LocalRequest ? one.needsResponse : !one.isSent || one.hasTask;
        assert(isOpen, "an outstanding command has a response or a task to wait for");
      }
      for (const reply of this.queuedConverts(session)) {
        assert(commands.has(reply) && !reply.isSent, "a queued convert is awaiting its response");
      }
    }
  }

  #unqueue(session: EtcdSession | undefined, command: Reply | LocalRequest): void {
    if (!session || !("what" in command && command.isConvert)) return;
    removeFrom(this.#of(session).converts.byId, command.request, command);
    removeFrom(this.#of(session).converts.byLock, command.lock, command);
  }

  #of(session: EtcdSession): Outstanding {
    return this.#outstanding.getOrInsertComputed(session, () => new Outstanding());
  }
}
