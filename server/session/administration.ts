/**
 * Administrative operations: listing and kicking sessions, status, and drain. All require the `admin`
 * permission, so they are only reachable through {@link Administration.authorize}. Changes and denials are
 * written to the audit log.
 *
 * @module
 */
import type { ClientProfile, DaemonStatus, Health, SessionState } from "../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { LogFields } from "../runtime/log.ts";
import { type Access, callerText, checkPermission, type Denial, WHOLE_DAEMON } from "../auth/access.ts";
import type { Forwarding, Session } from "./session.ts";
import type { Sessions } from "./sessions.ts";

export interface AdministrationOptions {
  readonly sessions: Sessions;
  readonly clock: Clock;
  /** The part of the status that never changes while the daemon runs. */
  readonly daemon: Pick<DaemonStatus, "version" | "server" | "store" | "directory" | "limits">;
  readonly health: { check(): Promise<Health>; forget(server: string): Promise<boolean> };
  readonly connectionCount: () => number;
  /** Schedules a drain of this daemon, unless one is in progress. */
  readonly drain: () => void;
  readonly drainTimeoutMs: number;
}

export interface SessionPage {
  readonly sessions: readonly SessionState[];
  /** The id of the last session when more follow, else null. */
  readonly next: string | null;
}

/** The caller of an administrative operation. */
export interface AdminCaller {
  readonly access: Access;
  /** The caller's session id, if it has a session. */
  readonly id?: string;
  readonly client?: ClientProfile | undefined;
  /** Set if the caller is connected to a standby. */
  readonly forwarding?: Forwarding | undefined;
}

/** The operation's name, for error messages and the audit log. */
export type AdministrationVerb =
  | "sessions"
  | "kick"
  | "status"
  | "drain"
  | "health"
  | "forget"
  | "backup"
  | "restore";

/** Guards a daemon's administrative operations. */
export class Administration {
  readonly #options: AdministrationOptions;
  readonly #startMs: number;

  constructor(options: AdministrationOptions) {
    this.#options = options;
    this.#startMs = options.clock.now();
  }

  /** Returns an {@link Administrator} if the caller has the `admin` permission, or else a DENIED error. */
  authorize(caller: AdminCaller, verb: AdministrationVerb): Administrator | Denial {
    const { access, id, client } = caller;
    const denied = checkPermission(access, {
      permission: "admin",
      name: WHOLE_DAEMON,
      cannot: `Cannot run "${verb}"`,
    });
    if (!denied) return new Administrator(this.#options, this.#startMs, caller);
    this.#options.sessions.audit(`denied.${verb}`, { session: id, subject: access.subject, client });
    return denied;
  }
}

/** The operations available to an authorized caller. */
export class Administrator {
  readonly #options: AdministrationOptions;
  readonly #startMs: number;
  readonly #caller: AdminCaller;

  constructor(options: AdministrationOptions, startMs: number, caller: AdminCaller) {
    this.#options = options;
    this.#startMs = startMs;
    this.#caller = caller;
  }

  /** Returns at most `limit` sessions with ids after `after`, in order of their ids (by code unit). */
  list({ after = "", limit }: { readonly after?: string | undefined; readonly limit: number }): SessionPage {
    const { sessions } = this.#options;
    const found = [...sessions.all()].filter(({ id }) => id > after).sort((a, b) => a.id < b.id ? -1 : 1);
    const page = found.slice(0, limit).map((session) => this.#describe(session));
    return { sessions: page, next: found.length > limit ? page.at(-1)?.session ?? null : null };
  }

  /**
   * Terminates a session, if it exists. The client receives the reason immediately, or when it tries to
   * resume.
   */
  kick(
    { session: id, reason }: { readonly session: string; readonly reason: string },
  ): void {
    const { sessions } = this.#options;
    const session = sessions.find(id);
    if (!session) return;
    sessions.audit("session.kick", {
      ...this.#auditFields(),
      kicked: id,
      kickedClient: session.client,
      reason,
    });
    sessions.terminate(session, `kicked: ${reason}`, callerText(this.#caller.access, this.#caller.client));
  }

  status(): DaemonStatus {
    const { sessions, clock, daemon, connectionCount } = this.#options;
    const { store } = sessions;
    return {
      ...daemon,
      via: this.#caller.forwarding?.standby.name,
      uptime: Math.round(clock.now() - this.#startMs),
      guarantee: store.guarantee,
      draining: sessions.drainsInMsFor(this.#caller) !== undefined,
      counts: {
        connections: connectionCount(),
        sessions: sessions.size,
        detached: sessions.detachedCount,
        locks: store.lockCount,
        waiters: store.waiterCount,
      },
    };
  }

  health(): Promise<Health> {
    return this.#options.health.check();
  }

  /** Stops expecting a server that is down. */
  async forget(server: string): Promise<{ readonly found: boolean }> {
    const { sessions, health } = this.#options;
    const found = await health.forget(server);
    if (found) sessions.audit("daemon.forget", { ...this.#auditFields(), server });
    return { found };
  }

  /** Drains the daemon that the caller is connected to. Returns the milliseconds left until the deadline. */
  drain(): number {
    const { sessions, drain, drainTimeoutMs } = this.#options;
    sessions.audit("daemon.drain", this.#auditFields());
    const { forwarding } = this.#caller;
    if (forwarding) forwarding.standby.requestDrain();
    else drain();
    return sessions.drainsInMsFor(this.#caller) ?? drainTimeoutMs;
  }

  #auditFields(): LogFields {
    const { id, client, access: { subject } } = this.#caller;
    return { session: id, subject, client };
  }

  #describe(session: Session): SessionState {
    const { sessions, clock } = this.#options;
    const epochMs = epochMsOf(clock);
    const { id, client, state, transport, sinceMs, graceMs, dueMs, access: { subject } } = session;
    return {
      session: id,
      subject,
      ...(client ? { client } : {}),
      state: state === "detached" ? "detached" : "connected",
      transport,
      since: Math.round(epochMs + sinceMs),
      ...(graceMs > 0 ? { grace: graceMs } : {}),
      ...(state === "detached" ? { expires: Math.round(epochMs + dueMs) } : {}),
      ...sessions.store.countsOf(id),
    };
  }
}
