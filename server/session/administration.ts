/**
 * Administrative operations: listing and kicking sessions, limits, status, and drain. Changes are written to
 * the audit log.
 *
 * @module
 */
import type { Checked, Health, ServerStatus, SessionState } from "../../client/protocol/messages.ts";
import { callerText } from "../auth/access.ts";
import { visibleCycles, visibleTo } from "../auth/redaction.ts";
import type { SessionLocks } from "../lock/request.ts";
import { inBatch, Refusal, refuse } from "../runtime/refusal.ts";
import { BlockerSummary } from "./blocker_summary.ts";
import { auditFields, type Caller } from "./session.ts";
import type { Sessions } from "./sessions.ts";

/** How many reserved names `status` lists. */
const RESERVED_NAMES_MAX = 100;

/** How the key of a lease appears among the sessions. */
const LEASE_KEY = { state: "open", transport: "lease", dueMs: Infinity } as const;

/** The members of a managed etcd cluster. Both methods are idempotent, and can reject with a Refusal. */
export interface Roster {
  /** Admits a host as a learner, and resolves to the name of its member. */
  add(server: string): Promise<string>;
  /** Removes a host's member. Resolves to false if there is none, or if it is running. */
  remove(server: string): Promise<boolean>;
}

export interface AdministrationOptions {
  readonly sessions: Sessions;
  readonly batch: (work: () => void) => void;
  /** The part of the status that never changes while the daemon runs. */
  readonly daemon: Pick<ServerStatus, "version" | "server" | "store" | "directory" | "limits">;
  readonly health: { check(): Promise<Health>; forget(server: string): Promise<boolean> };
  readonly roster?: Roster | undefined;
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

export class Administration {
  readonly blockers: BlockerSummary;
  readonly #options: AdministrationOptions;
  readonly #startMs: number;

  constructor(options: AdministrationOptions) {
    this.blockers = new BlockerSummary(options.sessions);
    this.#options = options;
    this.#startMs = options.sessions.clock.now();
  }

  /** Returns at most `limit` sessions with ids after `after`, in order of their ids (by code unit). */
  list({ after = "", limit }: { readonly after?: string | undefined; readonly limit: number }): SessionPage {
    const { sessions } = this.#options;
    const found = [
      ...sessions.firstAfter(after, limit + 1).map(({ locks }) => locks),
      ...sessions.leaseRegistry.firstAfter(after, limit + 1),
    ].sort((one, other) => one.id < other.id ? -1 : 1);
    const page = found.slice(0, limit).map((locks) => this.#describe(locks));
    return { sessions: page, next: found.length > limit ? page.at(-1)?.session ?? null : null };
  }

  /** Terminates a session. Its client receives the reason immediately, or when it tries to resume. */
  kick(caller: Caller, { id: request, session: kicked, reason }: Checked<"kick">): object {
    const { sessions, batch } = this.#options;
    const session = sessions.find(kicked);
    const locks = session?.locks ?? sessions.leaseRegistry.find(kicked) ??
      refuse("SESSION_GONE", `Session "${kicked}" was not found.`);
    sessions.audit("session.kick", { ...auditFields(caller), kicked, kickedClient: locks.client, reason });
    const why = `kicked: ${reason}`;
    const by = callerText(caller.access, caller.client);
    batch(() => {
      if (!session) return sessions.leaseRegistry.terminate(locks, why, by);
      // A client that kicks its own session could not receive the response afterwards.
      if (session === caller) session.respond(request, {});
      sessions.terminate(session, why, by);
    });
    return {};
  }

  /** Sets or clears the limit of a semaphore [P-207]. */
  changeLimit(
    caller: Caller,
    request: Checked<"setLimit"> | Checked<"clearLimit">,
  ): { readonly previous: number | undefined } {
    const { sessions: { store: { table }, watches, clock, audit }, batch } = this.#options;
    const { name } = request;
    const slots = request.op === "setLimit" ? request.limit : undefined;
    const previous = table.resources.limits.get(name)?.slots;
    if (slots === undefined && previous === undefined) return { previous };
    const by = callerText(caller.access, caller.client);
    inBatch(batch, () => {
      const change = { name, slots, by, session: caller.id ?? "", request: request.id };
      const refusal = table.changeLimit(change, clock.now());
      if (refusal) throw new Refusal(refusal);
      watches.resyncName(name);
    });
    audit(slots === undefined ? "limit.clear" : "limit.set", {
      ...auditFields(caller),
      name,
      limit: slots,
      previous,
    });
    return { previous };
  }

  status(caller: Caller): ServerStatus {
    const { sessions, daemon, connectionCount } = this.#options;
    const { store, clock } = sessions;
    const cycles = visibleCycles(store.table.lastingCycles(clock.now()), caller.access);
    const blocked = this.blockers.list(visibleTo(caller.access));
    return {
      ...daemon,
      via: caller.forwarding?.standby.name,
      uptime: Math.round(clock.now() - this.#startMs),
      guarantee: store.guarantee,
      draining: sessions.drain.remainingMs(caller) !== undefined,
      recovery: this.#recoveryStatus(caller),
      ...cycles.length > 0 && { cycles },
      ...blocked.blockerCount > 0 && blocked,
      counts: {
        connections: connectionCount(),
        sessions: sessions.size,
        detached: sessions.detachedCount,
        locks: store.table.lockCount,
        waiters: store.table.waiterCount,
      },
    };
  }

  #recoveryStatus({ access }: Caller): ServerStatus["recovery"] {
    const { recovery: { status }, reservations } = this.#options.sessions.store;
    const names = reservations.names().filter(visibleTo(access));
    if (!status || names.length === 0) return status;
    return { ...status, reserved: names.slice(0, RESERVED_NAMES_MAX), reservedCount: names.length };
  }

  health(): Promise<Health> {
    return this.#options.health.check();
  }

  /** Admits a server to a managed cluster [P-167]. */
  async addServer(caller: Caller, server: string): Promise<{ readonly member: string }> {
    const { sessions, roster } = this.#options;
    if (!roster) {
      refuse("UNSUPPORTED", `Cannot add ${server}: without --etcd-managed, a server joins when it starts.`);
    }
    const member = await roster.add(server);
    sessions.audit("cluster.add", { ...auditFields(caller), server });
    return { member };
  }

  /** Stops expecting a server that is down, and removes its managed etcd member. */
  async removeServer(caller: Caller, server: string): Promise<{ readonly found: boolean }> {
    const { sessions, health, roster } = this.#options;
    const found = await (roster ? roster.remove(server) : health.forget(server));
    if (found) sessions.audit("cluster.remove", { ...auditFields(caller), server });
    return { found };
  }

  /** Ends the pause of a recovery. */
  resumeGrants(caller: Caller): { readonly wasPaused: boolean } {
    const { sessions, batch } = this.#options;
    const { recovery } = sessions.store;
    const wasPaused = recovery.isPaused;
    if (wasPaused) sessions.audit("store.resume_grants", auditFields(caller));
    batch(() => recovery.resume(sessions.clock.now()));
    return { wasPaused };
  }

  /** Drains the daemon that the caller is connected to. Returns the milliseconds left until the deadline. */
  drain(caller: Caller): number {
    const { sessions, drain, drainTimeoutMs } = this.#options;
    sessions.audit("server.drain", auditFields(caller));
    const { forwarding } = caller;
    if (forwarding) forwarding.standby.requestDrain();
    else drain();
    return sessions.drain.remainingMs(caller) ?? drainTimeoutMs;
  }

  #describe(locks: SessionLocks): SessionState {
    const { sessions } = this.#options;
    const { epochMs } = sessions.store;
    const { id, client, sinceMs, graceMs, subject } = locks;
    const session = sessions.find(id);
    const { state, transport, dueMs } = session ?? LEASE_KEY;
    const keyId = session?.access.keyId;
    return {
      session: id,
      subject,
      ...(keyId === undefined ? {} : { keyId }),
      ...(client ? { client } : {}),
      state: state === "detached" ? "detached" : "connected",
      transport,
      since: Math.round(epochMs + sinceMs),
      ...(graceMs > 0 ? { grace: graceMs } : {}),
      ...(state === "detached" ? { expires: Math.round(epochMs + dueMs) } : {}),
      locks: locks.lockCount,
      waits: locks.waiterCount,
    };
  }
}
