/**
 * Logs lost locks by name, whether or not the history is on.
 *
 * @module
 */
import { clientText } from "../../client/protocol/text.ts";
import type { Ending } from "../lock/commands.ts";
import type { TableObserver } from "../lock/observer.ts";
import type { LockRequest } from "../lock/request.ts";
import { withoutSlot } from "../lock/internal_names.ts";
import { type Log, Throttle } from "../runtime/log.ts";

export class LossLog implements TableObserver, Disposable {
  readonly #log: Log;
  readonly #throttle = new Throttle();

  constructor(log: Log) {
    this.#log = log;
  }

  onLoss({ session, kind, client: profile, entry: { resource, token } }: LockRequest, ending: Ending): void {
    const name = withoutSlot(resource.name);
    this.#throttle.write("lock.lost", name, (repeated) => {
      const client = clientText(profile, `session ${session.id}`);
      this.#log.warn("lock.lost", { name, token, ...kind && { kind }, client, ...ending, ...repeated });
    });
  }

  [Symbol.dispose](): void {
    this.#throttle[Symbol.dispose]();
  }
}
