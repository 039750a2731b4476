/**
 * Keeps this daemon's conflicting transactions in arrival order.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { compatible } from "../../lock/mode.ts";
import { modeAt } from "../../lock/paths.ts";
import { OrderedMap } from "./background.ts";

/** A transaction in the {@link SendOrder}, either in flight or queued. */
export interface SendTicket {
  readonly names: readonly string[];
  /** Later transactions whose mode conflicts with this mode must wait. */
  readonly mode: Mode;
  /** The paths of a path lock. Their ancestor directories use intention modes, which can be shared. */
  readonly paths?: readonly string[] | undefined;
}

/** The transactions for one name and mode, in arrival order. */
interface ModeQueue {
  /** Maps each transaction to its sequence number. */
  readonly all: OrderedMap<SendTicket, number>;
  /** Wake-up callbacks of the transactions blocked on this name, by sequence number. */
  readonly waiting: OrderedMap<number, () => void>;
}

/**
 * Orders this daemon's transactions per name. An acquire is sent only after all earlier conflicting
 * transactions have completed. Otherwise it could reach etcd ahead of an earlier acquire or release. Tens of
 * thousands may be queued, so only the oldest transaction of each mode is inspected.
 */
export class SendOrder {
  readonly #queues = new Map<string, Map<Mode, ModeQueue>>();
  #count = 0;

  /** Queues an acquire. Resolves when it may be sent, or returns undefined if it may be sent immediately. */
  enter(sending: SendTicket): Promise<void> | undefined {
    this.join(sending);
    const lines = sending.names.flatMap((name) => {
      const [queue, mode] = [this.#queues.get(name)!, modeAt(sending, name)];
      return isFirst(queue, mode, this.#count) ? [] : [queue.get(mode)!];
    });
    let left = lines.length;
    if (left === 0) return undefined;
    return new Promise((resolve) => {
      for (const { waiting } of lines) waiting.set(this.#count, () => --left === 0 && resolve());
    });
  }

  /** Registers a transaction that is sent immediately, but that later acquires must wait for. */
  join(sending: SendTicket): void {
    this.#count++;
    for (const name of sending.names) {
      this.#queues.getOrInsertComputed(name, () => new Map())
        .getOrInsertComputed(
          modeAt(sending, name),
          () => ({ all: new OrderedMap(), waiting: new OrderedMap() }),
        )
        .all.set(sending, this.#count);
    }
  }

  /** Removes a transaction and wakes those that it blocked. If it was still queued, it is woken too. */
  leave(sending: SendTicket): void {
    for (const name of sending.names) {
      const [queue, ownMode] = [this.#queues.get(name), modeAt(sending, name)];
      const own = queue?.get(ownMode);
      const number = own?.all.get(sending);
      if (!queue || !own || number === undefined) continue;
      own.all.delete(sending);
      own.waiting.get(number)?.();
      own.waiting.delete(number);
      if (own.all.size === 0) queue.delete(ownMode);
      if (queue.size === 0) this.#queues.delete(name);
      for (const [mode, { waiting }] of queue) {
        while (waiting.size > 0 && isFirst(queue, mode, waiting.firstKey)) {
          waiting.get(waiting.firstKey)!();
          waiting.delete(waiting.firstKey);
        }
      }
    }
  }
}

/** Whether no transaction with a lower sequence number conflicts with `mode`. */
function isFirst(queue: ReadonlyMap<Mode, ModeQueue>, mode: Mode, number: number): boolean {
  return queue.entries().every(([other, { all }]) =>
    compatible(mode, other) || all.get(all.firstKey)! >= number
  );
}
