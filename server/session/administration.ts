/**
 * The operations of administrators: list the sessions, end one, return the status, drain the daemon. All of
 * them need the right `admin`, so {@link Administration.admit} is the only way to them. Changes and denials
 * are written to the audit log.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import type { ClientProfile, DaemonStatus, SessionState } from "../../client/protocol/messages.ts";
import { type Clock, epochMsOf } from "../runtime/clock.ts";
import type { LogFields } from "../runtime/log.ts";
import { type Access, type Denial, denial, WHOLE_DAEMON } from "./access.ts";
import type { Session } from "./session.ts";
import type { Sessions } from "./sessions.ts";

export interface AdministrationOptions {
  readonly sessions: Sessions;
  readonly clock: Clock;
  /** The part of the status that never changes while the daemon runs. */
  readonly daemon: Pick<DaemonStatus, "version" | "server" | "store" | "directory" | "limits">;
  readonly connectionCount: () => number;
  /**
   * Starts a drain of the daemon, after the call; does nothing during one. Returns the longest time that
   * holders have left, in ms.
   */
  readonly drain: () => number;
}

export interface SessionPage {
  readonly sessions: readonly SessionState[];
  /** The id of the last session when more follow, else null. */
  readonly next: string | null;
}

/** The caller: a session, or an interface without one. */
export interface Asker {
  readonly access: Access;
  /** Its session, if it has one. */
  readonly id?: string;
  readonly client?: ClientProfile | undefined;
}

/** The name of an operation, for the message of a denial. */
export type AdministrationVerb = "sessions" | "kick" | "status" | "drain";

/** Gives access to the administration of one daemon. */
export class Administration {
  readonly #options: AdministrationOptions;
  readonly #startMs: number;

  constructor(options: AdministrationOptions) {
    this.#options = options;
    this.#startMs = options.clock.now();
  }

  /** Returns an {@link Administrator} if the caller has the right, else the denial. */
  admit(asker: Asker, verb: AdministrationVerb): Administrator | Denial {
    const { access, id, client } = asker;
    const denied = denial(access, { right: "admin", name: WHOLE_DAEMON, cannot: `Cannot ask for ${verb}` });
    if (!denied) return new Administrator(this.#options, this.#startMs, asker);
    this.#options.sessions.audit(`denied.${verb}`, { session: id, subject: access.subject, client });
    return denied;
  }
}

/** The operations for a caller with the right `admin`. */
export class Administrator {
  readonly #options: AdministrationOptions;
  readonly #startMs: number;
  readonly #asker: Asker;

  constructor(options: AdministrationOptions, startMs: number, asker: Asker) {
    this.#options = options;
    this.#startMs = startMs;
    this.#asker = asker;
  }

  /** Returns at most `limit` sessions with ids after `after`, in order of their ids (by code unit). */
  list({ after = "", limit }: { readonly after?: string | undefined; readonly limit: number }): SessionPage {
    const { sessions } = this.#options;
    const found = [...sessions.all()].filter(({ id }) => id > after).sort((a, b) => a.id < b.id ? -1 : 1);
    const page = found.slice(0, limit).map((session) => this.#describe(session));
    return { sessions: page, next: found.length > limit ? page.at(-1)?.session ?? null : null };
  }

  /**
   * Ends the session with that id, and tells its client the reason, now or when it comes back; does nothing
   * when there is none. A promise resolves when others can have its locks.
   */
  kick(
    { session: id, reason }: { readonly session: string; readonly reason: string },
  ): Promise<Fault | undefined> | void {
    const { sessions } = this.#options;
    const session = sessions.find(id);
    if (!session) return;
    sessions.audit("session.kick", { ...this.#who(), kicked: id, kickedClient: session.client, reason });
    return sessions.dismiss(session, `kicked: ${reason}`);
  }

  status(): DaemonStatus {
    const { sessions, clock, daemon, connectionCount } = this.#options;
    const { store } = sessions;
    return {
      ...daemon,
      uptime: Math.round(clock.now() - this.#startMs),
      guarantee: store.guarantee,
      draining: sessions.draining,
      counts: {
        connections: connectionCount(),
        sessions: sessions.size,
        detached: sessions.detachedCount,
        locks: store.lockCount,
        waiters: store.waiterCount,
      },
    };
  }

  /** Drains the daemon. Returns the longest time that holders have left, in ms. */
  drain(): number {
    const { sessions, drain } = this.#options;
    sessions.audit("daemon.drain", this.#who());
    return drain();
  }

  #who(): LogFields {
    const { id, client, access: { subject } } = this.#asker;
    return { session: id, subject, client };
  }

  #describe(session: Session): SessionState {
    const { sessions, clock } = this.#options;
    const epochMs = epochMsOf(clock);
    const { id, client, stage, transport, sinceMs, graceMs, dueMs, access: { subject } } = session;
    return {
      session: id,
      subject,
      ...(client ? { client } : {}),
      state: stage === "detached" ? "detached" : "connected",
      transport,
      since: Math.round(epochMs + sinceMs),
      ...(graceMs > 0 ? { grace: graceMs } : {}),
      ...(stage === "detached" ? { expires: Math.round(epochMs + dueMs) } : {}),
      ...sessions.store.countsOf(id),
    };
  }
}
