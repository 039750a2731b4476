/**
 * Logs lost locks by name, whether or not the history is on.
 *
 * @module
 */
import type { HistoryEntry } from "../../client/protocol/messages.ts";
import { clientText } from "../../client/protocol/text.ts";
import type { Ending } from "../lock/commands.ts";
import type { TableObserver } from "../lock/observer.ts";
import type { LockRequest } from "../lock/request.ts";
import { withoutSlot } from "../lock/internal_names.ts";
import { type Log, Throttle } from "../runtime/log.ts";
import type { RevokedLock } from "../store/revoked_locks.ts";

type Holder = Pick<HistoryEntry, "name" | "token" | "kind" | "client" | "session">;

export class LossLog implements TableObserver, Disposable {
  readonly #log: Log;
  readonly #throttle = new Throttle();

  constructor(log: Log) {
    this.#log = log;
  }

  onLoss({ session, kind, client, entry: { resource, token } }: LockRequest, ending: Ending): void {
    this.#write({ name: withoutSlot(resource.name), token, kind, client, session: session.id }, ending);
  }

  onRevoked({ session, kind, client, entries }: RevokedLock, ending: Ending): void {
    this.#write({ ...entries[0]!, kind, client, session }, ending);
  }

  #write({ name, token, kind, client: profile, session }: Holder, ending: Ending): void {
    this.#throttle.write("lock.lost", name, (repeated) => {
      const client = clientText(profile, `session ${session}`);
      this.#log.warn("lock.lost", { name, token, ...kind && { kind }, client, ...ending, ...repeated });
    });
  }

  [Symbol.dispose](): void {
    this.#throttle[Symbol.dispose]();
  }
}
