/**
 * Reports the cycles of nested requests that last, because no request of theirs could be refused [P-196].
 *
 * @module
 */
import type { WaitCycle } from "../../client/protocol/messages.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Log } from "../runtime/log.ts";

/** It names no lock, because reading the health does not require the `read` permission. */
const WARNING =
  'Some nested requests wait for each other, and are probably deadlocked. See "distrilock status".';

/** Logs each lasting cycle once. */
export class WaitCycleMonitor {
  readonly #lastingCycles: () => readonly WaitCycle[];
  readonly #log: Log;
  /** The cycles of the previous check. */
  #logged: ReadonlySet<string> = new Set();

  constructor(lastingCycles: () => readonly WaitCycle[], log: Log) {
    this.#lastingCycles = lastingCycles;
    this.#log = log;
  }

  /** Logs the new cycles, and returns the warnings for the health report. */
  check(): readonly string[] {
    const cycles = new Map(this.#lastingCycles().map((cycle) => [keyOf(cycle), cycle]));
    for (const [key, { waiters }] of cycles) {
      if (this.#logged.has(key)) continue;
      this.#log.warn("lock.wait_cycle", {
        names: waiters.map(({ name }) => name),
        clients: waiters.map(({ client, session }) => clientText(client, `session ${session}`)),
        sessions: waiters.map(({ session }) => session),
      });
    }
    this.#logged = new Set(cycles.keys());
    return cycles.size > 0 ? [WARNING] : [];
  }
}

function keyOf({ waiters }: WaitCycle): string {
  return waiters.map(({ session, request }) => `${session} ${request}`).sort().join();
}
