/**
 * Logs lost locks by name, whether or not the history is on.
 *
 * @module
 */
import { LOSS_OUTCOMES } from "../../client/protocol/history.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Ending } from "../lock/commands.ts";
import { RELEASED, type TableObserver } from "../lock/observer.ts";
import { requestOf, type Waiter } from "../lock/request.ts";
import { withoutSlot } from "../lock/internal_names.ts";
import { type Log, Throttle } from "../runtime/log.ts";

export class LossLog implements TableObserver, Disposable {
  readonly #log: Log;
  readonly #throttle = new Throttle();

  constructor(log: Log) {
    this.#log = log;
  }

  onEnd(waiter: Waiter, ending: Ending): void {
    if (ending === RELEASED || waiter.state !== "held" || !LOSS_OUTCOMES.includes(ending.outcome)) return;
    const { session, entry: { resource, token } } = requestOf(waiter);
    const name = withoutSlot(resource.name);
    this.#throttle.write("lock.lost", name, (repeated) => {
      const client = clientText(session.client, `session ${session.id}`);
      this.#log.warn("lock.lost", { name, token, client, ...ending, ...repeated });
    });
  }

  [Symbol.dispose](): void {
    this.#throttle[Symbol.dispose]();
  }
}
