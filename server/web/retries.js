/**
 * Finds holders that block clients with a short timeout. Those clients give up and retry, so none of their
 * requests ever waits long enough to count as stuck. Pure.
 *
 * Requests that gave up stay out of the wait-for graph in `board.js`, where they would look like deadlocks.
 *
 * @module
 */
/** @import { Party } from "../../client/protocol/messages.ts" */
/** @import { Blocker, Board, BoardEvent } from "./board.js" */
import { conflicts, contendersOf, limitExceededBy, LINES_MAX, loweringLimitOf, STUCK_MS } from "./board.js";
import { isStandby } from "./format.js";

/** Requests count as retries while they are at most this far apart. */
export const RETRY_PAUSE_MS_MAX = 30_000;

/**
 * @typedef {object} Streak The requests for one name that have given up in a row.
 * @property {number} firstMs When the first request started to wait.
 * @property {Party} last The request that gave up last.
 * @property {number} lastMs When that request gave up.
 * @property {Party[]} parties The latest request of each session, newest first. `since` is when it gave up.
 */

export class Retries {
  /** @type {Map<string, Streak>} */
  #streaks = new Map();

  clear() {
    this.#streaks.clear();
  }

  /**
   * @param {BoardEvent} event
   * @param {number} atMs by the daemon's clock
   */
  record({ event, name, party }, atMs) {
    const streak = this.#streaks.get(name);
    if (event === "granted" && party.mode === streak?.last.mode) this.#streaks.delete(name);
    if (event !== "abandoned" || isStandby(party) || party.token !== undefined) return;
    const others = streak?.parties.filter(({ session }) => session !== party.session) ?? [];
    this.#streaks.set(name, {
      firstMs: Math.min(streak?.firstMs ?? Infinity, party.since),
      last: party,
      lastMs: Math.max(streak?.lastMs ?? 0, atMs),
      parties: [{ ...party, since: atMs }, ...others].slice(0, LINES_MAX),
    });
  }

  /**
   * Returns the holders and limits behind which requests have been giving up for {@link STUCK_MS}, and
   * forgets the streaks that have ended.
   *
   * @param {Board} board
   * @param {number} now
   * @returns {Blocker[]}
   */
  blockers(board, now) {
    return [...this.#streaks].flatMap(([name, { firstMs, last, lastMs, parties }]) => {
      const entry = board.get(name);
      const exceeded = entry && limitExceededBy(entry, last);
      const holder = exceeded ? undefined : entry?.held.find(({ mode }) => conflicts(mode, last.mode));
      const blockedMs = exceeded?.at ?? holder?.since;
      if (!entry || blockedMs === undefined || lastMs < Math.max(blockedMs, now - RETRY_PAUSE_MS_MAX)) {
        this.#streaks.delete(name);
        return [];
      }
      const isWaiting = contendersOf(entry).count > 0;
      const hasRetried = isWaiting || last.since > firstMs;
      const oldestMs = Math.max(firstMs, blockedMs);
      if (!hasRetried || (isWaiting ? now : lastMs) - oldestMs < STUCK_MS) return [];
      const queues = [{ name, waits: parties.map((party) => ({ party, holds: [] })), unknown: 0 }];
      const [limit, count] = [exceeded ?? loweringLimitOf(entry), parties.length];
      return [{ holder, limit, names: [name], cycle: [], queues, count, oldestMs, isRetried: true }];
    });
  }
}
