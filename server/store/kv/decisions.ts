/**
 * Keeps the state of one daemon's state machine (`failover/`), feeds it events, and logs what it decides.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import type { Action, Event } from "./failover/events.ts";
import { step } from "./failover/machine.ts";
import { initialState, type Settings, type State } from "./failover/state.ts";
import type { KvJournal } from "./journal.ts";

export class Decisions {
  /** This daemon's last term. */
  term: KvJournal | undefined;
  readonly #clock: Clock;
  readonly #log: Log;
  readonly #throttledLog: Log;
  #state: State;

  constructor(settings: Settings, clock: Clock, log: Log, throttledLog: Log) {
    this.#state = initialState(settings);
    [this.#clock, this.#log, this.#throttledLog] = [clock, log, throttledLog];
  }

  get state(): State {
    return this.#state;
  }

  /** Executes the actions that any event can cause. Returns any that is left for the caller. */
  dispatch(event: Event): Action | undefined {
    const before = this.#state;
    const { state, actions } = step(before, event, { ms: this.#clock.now(), wallMs: this.#clock.wallMs() });
    const { phase: { name }, reason } = this.#state = state;
    if (name !== before.phase.name || reason !== before.reason) {
      this.#log.info("cluster.state", { state: name, reason });
    }
    let left: Action | undefined;
    for (const action of actions) {
      if (action.do === "write-head") this.term?.wake();
      else if (action.do === "end-term") this.term?.close();
      else if (action.do !== "log") left = action;
      else {
        (action.level === "info" ? this.#log : this.#throttledLog)[action.level](action.event, action.fields);
      }
    }
    return left;
  }
}
