/**
 * Withdraws this daemon's deadlock victims, and runs the searches that were too long for the mirror.
 *
 * @module
 */
import type { SessionId } from "../../lock/commands.ts";
import { Conversion, requestOf, type Waiter } from "../../lock/request.ts";
import type { Cycle } from "../../lock/wait_graph.ts";
import type { Acquires } from "./acquires.ts";
import type { BackgroundWork } from "./background.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import { refusalFrom } from "./describe.ts";
import type { Mirror } from "./mirror.ts";
import type { RequestTable } from "./request_table.ts";
import type { EtcdSession } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";

/** Owns the deadlock searches in progress. */
export class Deadlocks {
  /** Sessions whose waits are being searched for deadlocks. */
  readonly #searching = new Set<EtcdSession>();
  readonly #work: BackgroundWork;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #time: ClusterTime;
  readonly #requests: RequestTable;
  readonly #acquires: Acquires;
  readonly #conversions: Conversions;

  constructor(core: Core, parts: { requests: RequestTable; acquires: Acquires; conversions: Conversions }) {
    this.#work = core.work;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#time = core.time;
    this.#requests = parts.requests;
    this.#acquires = parts.acquires;
    this.#conversions = parts.conversions;
  }

  /** Runs a session's deferred deadlock searches in the background, within the work budget. */
  searchLater(id: SessionId): void {
    const session = this.#sessions.all.get(id);
    const next = () => {
      const isHere = this.#sessions.all.get(id) === session && !this.#work.isClosed;
      return isHere ? this.#mirror.unsearched.get(id)?.values().next().value : undefined;
    };
    if (!session || this.#searching.has(session) || !next()) return;
    const searchNext = () => {
      const waiter = next();
      const cycle = waiter && this.#mirror.search(waiter, (other) => this.#requests.isWithdrawing(other));
      if (cycle) this.resolve(waiter, cycle);
    };
    const search = async () => {
      while (next()) await this.#work.compute(searchNext);
      this.#searching.delete(session);
    };
    this.#searching.add(session);
    void this.#work.run(search());
  }

  /** Withdraws a deadlock victim, if this daemon serves its session. */
  resolve(waiter: Waiter, cycle: Cycle): void {
    const request = this.#requests.localOf(requestOf(waiter));
    if (!request) return;
    const refusal = refusalFrom(this.#time, (responder) => responder.deadlocked(waiter, cycle));
    // If the mirror is behind, the victim may already have ended, and the lock may have a newer conversion.
    const { isHeld, conversion } = request;
    if (waiter instanceof Conversion) {
      if (conversion?.request === waiter.id) void this.#conversions.withdraw(conversion, refusal);
    } else if (!isHeld) this.#acquires.withdraw(request, refusal, { acceptsGrant: true });
  }
}
