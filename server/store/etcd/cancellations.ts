/**
 * Stops requests in whatever state they are, for a `cancel` or a drain.
 *
 * @module
 */
import type { SessionId } from "../../lock/commands.ts";
import type { Acquires } from "./acquires.ts";
import type { BackgroundWork } from "./background.ts";
import type { Conversions } from "./conversions.ts";
import type { Core } from "./core.ts";
import { refused } from "./describe.ts";
import type { Releases } from "./releases.ts";
import type { Replies } from "./replies.ts";
import type { EtcdSession } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";

/** Passes each request to the owner of its current state. */
export class Cancellations {
  readonly #work: BackgroundWork;
  readonly #sessions: EtcdSessions;
  readonly #replies: Replies;
  readonly #acquires: Acquires;
  readonly #conversions: Conversions;
  readonly #releases: Releases;

  constructor(
    core: Core,
    parts: { replies: Replies; acquires: Acquires; conversions: Conversions; releases: Releases },
  ) {
    this.#work = core.work;
    this.#sessions = core.sessions;
    this.#replies = parts.replies;
    this.#acquires = parts.acquires;
    this.#conversions = parts.conversions;
    this.#releases = parts.releases;
  }

  /** Cancels an acquire, whether it waits or is held, or a waiting conversion. */
  cancel(session: SessionId, request: number, target: number): void {
    const reply = this.#replies.track({ session, request }, `cancel request ${target}`);
    const cancel = async () => {
      const was = await this.#cancel(this.#sessions.all.get(session), target);
      this.#replies.respondReleased(reply, { type: "cancelled", session, request, target, was });
    };
    this.#replies.countUntil(reply, this.#work.run(cancel()));
  }

  async #cancel(session: EtcdSession | undefined, target: number): Promise<"waiting" | "held" | "ended"> {
    if (!session) return "ended";
    const command = { session: session.id, request: target };
    // Responding is enough to cancel a queued convert, because its task then skips the work.
    const queued = this.#replies.queuedConverts(session, { request: target });
    for (const reply of queued) {
      this.#replies.respond(
        reply,
        refused(command, "CANCELLED", `Cannot ${reply.what}: the request was cancelled.`),
      );
    }
    const conversion = session.converting.get(target);
    if (conversion) {
      const message = `The conversion of "${conversion.lock.place.name}" was cancelled.`;
      const isWithdrawn = await this.#conversions.withdraw(
        conversion,
        refused(command, "CANCELLED", message),
      );
      return isWithdrawn ? "waiting" : "ended";
    }
    if (queued.length > 0) return "waiting";
    const request = session.requests.get(target);
    // Mark the id as used, so that an acquire that arrives after its own cancel is refused.
    if (!request) session.highestId = Math.max(session.highestId, target);
    if (!request) return "ended";
    if (request.isHeld) return await this.#releases.cancel(request) ? "held" : "ended";
    const refusal = refused(command, "CANCELLED", "The request was cancelled.");
    this.#acquires.withdraw(request, refusal, { acceptsGrant: false });
    await request.pending;
    return "waiting";
  }

  /**
   * Refuses all waiters, except in sessions with a grace period. Those stay queued, because the session can
   * be resumed on another daemon.
   */
  drain(stays?: (session: SessionId) => boolean): void {
    const message = "The server is shutting down. Retry, or use another server.";
    for (const session of this.#sessions.all.values()) {
      if (session.terms.graceMs > 0 || stays?.(session.id)) continue;
      for (const reply of this.#replies.queuedConverts(session)) {
        this.#replies.respond(reply, refused(reply, "DRAINING", message));
      }
      for (const request of session.requests.values()) {
        const { conversion, isHeld, isLeaving, wanted } = request;
        if (conversion && !conversion.isLeaving) {
          void this.#conversions.withdraw(conversion, refused(conversion.reply, "DRAINING", message));
        }
        if (isHeld || isLeaving) continue;
        this.#acquires.withdraw(request, refused(wanted, "DRAINING", message), { acceptsGrant: false });
      }
    }
  }
}
