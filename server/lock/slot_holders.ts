/**
 * The holders of one semaphore that have opted in to yield notices, and which of them have been asked.
 *
 * @module
 */
import { EntryList, type Queueable } from "./queue.ts";
import type { LockRequest } from "./request.ts";

interface Holder extends Queueable<Holder> {
  readonly request: LockRequest;
}

/** Asks the oldest holders first. A list keeps the place, where a `Set` would be searched from its start. */
export class SlotHolders {
  readonly #list = new EntryList<Holder>();
  readonly #holders = new Map<LockRequest, Holder>();
  readonly #asked = new Set<LockRequest>();
  #askedSlotCount = 0;
  /** The oldest holder that has not been asked. */
  #next: Holder | undefined;

  get isEmpty(): boolean {
    return this.#holders.size === 0;
  }

  isAsked(lock: LockRequest): boolean {
    return this.#asked.has(lock);
  }

  add(lock: LockRequest): void {
    const holder: Holder = { request: lock, mode: "EX", previous: undefined, next: undefined };
    this.#list.push(holder);
    this.#holders.set(lock, holder);
    this.#next ??= holder;
  }

  remove(lock: LockRequest): void {
    const holder = this.#holders.get(lock)!;
    if (holder === this.#next) this.#next = holder.next;
    this.#list.remove(holder);
    this.#holders.delete(lock);
    if (this.#asked.delete(lock)) this.#askedSlotCount -= lock.entries.length;
  }

  /** Returns the further holders to ask, so that all those asked have `slotCount` slots, if possible. */
  askFor(slotCount: number): LockRequest[] {
    const locks: LockRequest[] = [];
    for (; this.#next && this.#askedSlotCount < slotCount; this.#next = this.#next.next) {
      const { request: lock } = this.#next;
      this.#asked.add(lock);
      this.#askedSlotCount += lock.entries.length;
      locks.push(lock);
    }
    return locks;
  }

  /** Forgets who has been asked. */
  startOver(): void {
    this.#asked.clear();
    this.#askedSlotCount = 0;
    this.#next = this.#list.first;
  }
}
