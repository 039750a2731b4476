/**
 * Authorizes and routes requests, whichever protocol they arrive on. Only leases have operations of their
 * own, in `server/session/leases/leases.ts`.
 *
 * A session's requests come through {@link Dispatcher.execute}, and each gets one effect in response. A
 * caller without a session uses {@link Dispatcher.call}, or a temporary session for a command of the lock
 * table.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { Checked, CheckedRequest } from "../../client/protocol/messages.ts";
import { NamePattern } from "../../client/protocol/pattern.js";
import { callerText } from "../auth/access.ts";
import { denialOf, permissionOf } from "../auth/permissions.ts";
import { visibilityRules, visibleTo } from "../auth/redaction.ts";
import type { Backups } from "../backup/backups.ts";
import type { HistoryQueries } from "../history/queries.ts";
import type { JobRequest, Jobs } from "../jobs/jobs.ts";
import type { LockTable } from "../lock/table.ts";
import { WORK_FAILED } from "../lock/observer.ts";
import { assertNever } from "../runtime/assert.ts";
import type { LogFields } from "../runtime/log.ts";
import { faultOf, Refusal, refuse, SHUTTING_DOWN } from "../runtime/refusal.ts";
import type { Administration } from "../session/administration.ts";
import { auditFields, type Caller, type Command, type Session } from "../session/session.ts";
import type { SessionContext } from "../session/sessions.ts";
import {
  checkLockFields,
  checkMinimumHold,
  convertDuringDrain,
  toAcquire,
} from "../session/table_commands.ts";

type RequestOf<O> = Extract<CheckedRequest, { readonly op: O }>;

/** The requests that have their response as a result, and so need no session. */
export type Call =
  | JobRequest
  | RequestOf<"history" | "top" | "overview" | "backup" | "restore">
  | RequestOf<"sessions" | "kick" | "status" | "blockers" | "health" | "drain">
  | RequestOf<"addServer" | "removeServer" | "resumeGrants" | "setLimit" | "clearLimit">;

/** The requests that are audited before they run. The other administrative operations audit their outcome. */
const AUDIT_EVENTS: Readonly<Partial<Record<CheckedRequest["op"], string>>> = {
  break: "lock.break",
  pauseJob: "job.pause",
  resumeJob: "job.resume",
  removeJob: "job.remove",
};

export interface DispatcherOptions extends SessionContext {
  readonly jobs: Jobs;
  readonly administration: Administration;
  /** Absent if the history is off. */
  readonly history?: HistoryQueries | undefined;
  /** Absent if nothing is stored, as in the test server. */
  readonly backups?: Backups | undefined;
  readonly limits: { readonly graceMsMax: number };
}

export class Dispatcher {
  readonly #options: DispatcherOptions;
  readonly #table: LockTable;

  constructor(options: DispatcherOptions) {
    this.#options = options;
    this.#table = options.sessions.store.table;
    this.#table.nestedWaits.isDetached = (id) => options.sessions.find(id)?.state === "detached";
  }

  /** Throws a {@link Refusal} unless the caller may make the request. Audits the requests of operators. */
  authorize(caller: Caller, request: Command): void {
    const { op } = request;
    const denial = denialOf(caller.access, request);
    const event = denial ? deniedEvent(request) : AUDIT_EVENTS[op];
    if (event) this.#options.sessions.audit(event, { ...auditFields(caller), ...auditedArguments(request) });
    if (denial) throw new Refusal(denial);
  }

  /** Executes a session's request, in a batch. A request that is refused changes nothing. */
  execute(session: Session, command: Command): void {
    if (command.op === "acquire") return this.#acquire(session, command);
    try {
      this.authorize(session, command);
      this.#route(session, command);
    } catch (error) {
      this.#refuse(session, command.id, faultOf(error));
    }
  }

  /** Resolves to the fields of the response, or rejects with a {@link Refusal}. */
  async call(caller: Caller, request: Call): Promise<object> {
    this.authorize(caller, request);
    return await this.#run(caller, request);
  }

  #acquire(session: Session, command: Checked<"acquire">): void {
    const acquire = toAcquire(session.id, command.id, command);
    const fault = denialOf(session.access, command) ?? this.#checkAcquire(session, command);
    // Refusing the retry of an active acquire would leave a lock that the client is unaware of [P-25].
    if (fault && !session.locks.requests.has(command.id)) this.#table.refuse(acquire, fault);
    else this.#table.acquire(acquire, this.#options.sessions.clock.now());
  }

  #checkAcquire(session: Session, command: Checked<"acquire">): Fault | undefined {
    const { sessions, limits } = this.#options;
    if (session.locks.isJobsOnly && command.kind !== "job") {
      const why = 'a session with "jobsOnly" requires the "kind" "job"';
      return { code: "BAD_REQUEST", message: `Cannot lock "${command.names[0]}": ${why}.` };
    }
    return checkLockFields(command, limits) ?? (sessions.drain.mayWait(session) ? undefined : SHUTTING_DOWN);
  }

  /** Executes an authorized request of a session. */
  #route(caller: Session, command: Exclude<Command, { readonly op: "acquire" }>): void {
    const { store, watches, clock, drain } = this.#options.sessions;
    const table = this.#table;
    const session = caller.id;
    const request = command.id;
    const now = clock.now();
    switch (command.op) {
      case "release":
        return table.release({ session, request, lock: command.lock, hasExpired: command.expired }, now);
      case "convert": {
        const { lock, mode, wait: waitMs = Infinity, enclosing } = command;
        const convert = { session, request, lock, mode, waitMs, enclosing };
        return drain.mayWait(caller) ? table.convert(convert, now) : convertDuringDrain(table, convert, now);
      }
      case "renew": {
        const { lock, ttl: ttlMs, atLeast: atLeastMs } = command;
        const fault = checkMinimumHold(atLeastMs, this.#options.limits);
        if (fault) throw new Refusal(fault);
        return table.renew({ session, request, lock, ttlMs, atLeastMs }, now);
      }
      case "markFailed":
        return this.#respond(caller, request, this.#markFailed(caller, command.lock));
      case "verify":
        return store.verify({ session, request, lock: command.lock });
      case "set":
        return table.setValue({ session, request, lock: command.lock, value: command.value });
      case "cancel":
        return this.#cancel(caller, request, command.request, now);
      case "break": {
        const { name, token, slot, reason } = command;
        const by = callerText(caller.access, caller.client);
        return store.break({ session, request, name, token, slot, reason, by }, now);
      }
      case "who":
        return store.who(session, request, command.name);
      case "explain":
        return store.explain(session, request, command.name);
      case "list": {
        const { after = "", limit } = command;
        const [pattern, mayRead] = [new NamePattern(command.name ?? "*"), visibleTo(caller.access)];
        const isVisible = (name: string) => pattern.matches(name) && mayRead(name);
        // The longer of the two prefixes leaves fewer names to check.
        const prefix = pattern.prefix.startsWith(command.prefix) ? pattern.prefix : command.prefix;
        return store.list(session, request, { prefix, after, limit, isVisible });
      }
      case "watch":
        return watches.begin(session, request, command, { isLate: request < caller.lastResumeId });
      default:
        return this.#respond(caller, request, this.#run(caller, command));
    }
  }

  #markFailed({ id }: Session, lock: number): { lock: number } {
    const table = this.#table;
    const held = table.lockOf({ session: id, lock });
    if (!held) refuse("NOT_HELD", `Cannot mark lock ${lock} as failed: this session does not hold it.`);
    // A job's run has its own outcome.
    if (held.kind !== "job") table.annotate(held, { reportedAs: WORK_FAILED });
    return { lock };
  }

  /** Executes an authorized request that needs no session. */
  #run(caller: Caller, request: Call): object | Promise<object> {
    const { jobs, administration, history, backups } = this.#options;
    switch (request.op) {
      case "jobPeriod":
      case "registerJob":
      case "startJob":
      case "finishJob":
      case "jobs":
      case "pauseJob":
      case "resumeJob":
      case "removeJob":
        return jobs.execute(caller, request, visibleTo(caller.access));
      case "history":
      case "top":
      case "overview":
        if (!history) refuse("UNSUPPORTED", "This server keeps no history. See its --history-size.");
        return history.execute(request, visibilityRules(caller.access));
      case "backup":
      case "restore":
        if (!backups) refuse("UNSUPPORTED", `Cannot run "${request.op}": this server stores nothing.`);
        return backups.execute(caller, request);
      case "setLimit":
      case "clearLimit":
        return administration.changeLimit(caller, request);
      case "sessions":
        return administration.list(request);
      case "kick":
        return administration.kick(caller, request);
      case "status":
        return administration.status(caller);
      case "blockers": {
        const mayRead = visibleTo(caller.access);
        return administration.blockers.list((name) => name.startsWith(request.prefix) && mayRead(name));
      }
      case "health":
        return administration.health();
      case "addServer":
        return administration.addServer(caller, request.server);
      case "removeServer":
        return administration.removeServer(caller, request.server);
      case "resumeGrants":
        return administration.resumeGrants(caller);
      case "drain":
        return { closesIn: administration.drain(caller) };
      default:
        return assertNever(request, "request");
    }
  }

  /** Cancels the acquire, convert or watch with the id `target`. A granted acquire is released. */
  #cancel(session: Session, request: number, target: number, now: number): void {
    const { sessions } = this.#options;
    const wasWatching = sessions.watches.end(session.id, target);
    if (!wasWatching || session.locks.requests.has(target)) {
      return this.#table.cancel(session.id, request, target, now);
    }
    sessions.deliver({ type: "cancelled", session: session.id, request, target, was: "watching" });
  }

  /**
   * Sends a result. A later one is dropped if the client has reconnected, because it then resends the
   * request.
   */
  #respond(session: Session, request: number, result: object | Promise<object>): void {
    if (!(result instanceof Promise)) return session.respond(request, result);
    const { listener } = session;
    const whenConnected = (send: () => void) =>
      this.#options.batch(() => session.listener === listener ? send() : session.responded(request));
    result.then(
      (fields) => whenConnected(() => session.respond(request, fields)),
      (error) => whenConnected(() => this.#refuse(session, request, faultOf(error))),
    );
  }

  #refuse(session: Session, request: number, { code, message }: Fault): void {
    this.#options.sessions.deliver({ type: "refused", session: session.id, request, code, message });
  }
}

/** Denials are audited only for operations that affect or reveal other clients. */
function deniedEvent({ op }: Pick<CheckedRequest, "op">): string | undefined {
  const permission = permissionOf(op);
  return permission === "break" || permission === "admin" || permission === "monitor"
    ? `denied.${op}`
    : undefined;
}

function auditedArguments(request: Command): LogFields {
  if (request.op !== "break") return "name" in request ? { name: request.name } : {};
  const { id, name, token, slot, reason } = request;
  return { request: id, name, token, slot, reason };
}
