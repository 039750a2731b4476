/**
 * Breaks the locks of any daemon. The holder's daemon learns of the break from its watch.
 *
 * @module
 */
import type { Party } from "../../../client/protocol/messages.ts";
import type { Break, Effect } from "../../lock/commands.ts";
import { partyOf } from "../../lock/responses.ts";
import { describeBreak, findBreakTargets } from "../../lock/slots.ts";
import type { BackgroundWork } from "./background.ts";
import { EtcdFault } from "./calls.ts";
import type { ClusterTime } from "./cluster_time.ts";
import type { Core } from "./core.ts";
import { refused, unavailable } from "./describe.ts";
import { type LossNote, requestId } from "./entries.ts";
import type { Mirror } from "./mirror.ts";
import type { MirrorSync } from "./mirror_sync.ts";
import type { Replies } from "./replies.ts";
import type { EtcdSession } from "./requests.ts";
import type { EtcdSessions } from "./sessions.ts";
import type { Transactions } from "./transactions.ts";

/** The locks that a break has sent a transaction for, by cluster-wide id. `isDone` marks confirmed ones. */
type BreakAttempts = Map<string, { readonly party: Party; isDone: boolean }>;

/** Owns the breaks in progress. */
export class Breaks {
  /** Makes break ids unique. */
  #count = 0;
  readonly #run: string;
  readonly #work: BackgroundWork;
  readonly #transactions: Transactions;
  readonly #sessions: EtcdSessions;
  readonly #mirror: Mirror;
  readonly #sync: MirrorSync;
  readonly #time: ClusterTime;
  readonly #replies: Replies;

  constructor(core: Core, parts: { replies: Replies }) {
    this.#run = core.run;
    this.#work = core.work;
    this.#transactions = core.transactions;
    this.#sessions = core.sessions;
    this.#mirror = core.mirror;
    this.#sync = core.sync;
    this.#time = core.time;
    this.#replies = parts.replies;
  }

  /** Breaks the locks on a name that match a token, whichever daemon serves their sessions. */
  break(command: Break): void {
    const { name, token, reason: why } = command;
    const by = `${this.#run}.${++this.#count}`;
    const note: LossNote = { reason: "broken", why, name, token, by };
    const reply = this.#replies.track(command, `break lock "${name}"`);
    const tried: BreakAttempts = new Map();
    const isNeeded = () => !reply.isSent && !reply.caller?.isSilent && !this.#work.isClosed;
    const breakLocks = async () => {
      for (let attempt = 0; isNeeded(); attempt++) {
        try {
          const effect = await this.#break(command, { note, tried, isNeeded, caller: reply.caller });
          if (effect) return this.#replies.respond(reply, effect);
        } catch (error) {
          if (!(error instanceof EtcdFault)) throw error;
          if (!error.isTransient) {
            return this.#replies.respond(reply, unavailable(command, reply.what, error));
          }
          await this.#work.backoff(attempt);
        }
      }
    };
    this.#replies.countUntil(reply, this.#work.run(breakLocks()));
  }

  /**
   * Makes one break attempt. Resolves to undefined if a lock changed concurrently and the caller must retry.
   */
  async #break(command: Break, { note, tried, isNeeded, caller }: {
    readonly note: LossNote;
    readonly caller: EtcdSession | undefined;
    readonly tried: BreakAttempts;
    readonly isNeeded: () => boolean;
  }): Promise<Effect | undefined> {
    const { session, request } = command;
    await this.#sync.catchUp();
    if (!isNeeded()) return undefined;
    const { targets, other } = findBreakTargets(this.#mirror.resources, command);
    for (const [place, token] of targets.map((each) => [each, each.token] as const)) {
      // Breaking an earlier target can grant this lock's conversion, whose token the command does not name.
      if (place.token !== token) return undefined;
      const { request: { session: { id }, places }, mode } = place;
      const { paths, slots } = place.request.wanted;
      const key = requestId(id, place.request.id, slots);
      if (place.request.state === "ended" || tried.get(key)?.isDone) continue;
      const attempt = { party: partyOf(place, this.#time.epochMs), isDone: false };
      tried.set(key, attempt);
      const created = places.map((each) => {
        return { name: each.resource.name, created: this.#mirror.known("h", each)?.created ?? 0 };
      });
      const names = created.map(({ name }) => name);
      const lease = this.#mirror.sessions.get(id)?.lease ?? 0;
      const noted = place.request.isKept ? { ...note, isKept: true } : note;
      const plan = this.#transactions.break({ key, mode, names, paths, places: created }, lease, noted);
      if (!(await this.#sessions.transactIf(isNeeded, plan, caller))?.succeeded) return undefined;
      attempt.isDone = true;
    }
    if (targets.length > 0) await this.#sync.catchUp();
    // After a lost response, the loss note shows whether this break succeeded. The note alone is not enough,
    // because it disappears with the holder's session.
    const parties = [...tried].filter(([key, { isDone }]) => isDone || this.#mirror.note(key)?.by === note.by)
      .map(([, { party }]) => party);
    if (parties.length > 0) return { type: "broken", session, request, parties };
    const state = other ? `it is held with token ${other.token}` : "nobody holds it";
    const message = `Cannot break ${describeBreak(command)}: ${state}.`;
    return refused(command, other ? "STALE_TOKEN" : "NOT_HELD", message);
  }
}
