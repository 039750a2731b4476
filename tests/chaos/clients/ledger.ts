/**
 * Judges the holds of clients that run in other processes.
 *
 * The simulator's checker asks every holder synchronously whether it still holds its lock. Here a holder's
 * messages can be late by any amount, so their arrival time proves nothing about the end of a hold.
 * The ledger therefore uses no clock, but only the order of events in this process:
 *
 * - A grant was made before this process learned of it.
 * - A request is granted, and a question is answered, after this process has sent it.
 *
 * If a holder confirms its lock in answer to a question, every conflicting grant that was known before the
 * question must precede that lock, and so have a lower token. Two overlapping holders cannot both pass this
 * check. A delay can hide a violation, but cannot cause one.
 *
 * Likewise, the holder of a slot that confirms its lock was among the holders at every known grant of that
 * semaphore with a higher token.
 *
 * @module
 */
import type { World } from "../../support/model/environment.ts";
import type { LimitOperator } from "../../support/model/limit_operator.ts";

export type Mode = "exclusive" | "shared";

export interface Request {
  /** Identifies the request in the history. */
  readonly id: string;
  readonly name: string;
  readonly mode: Mode;
  /** Set for the one semaphore. */
  readonly slots?: number | undefined;
}

export interface Hold extends Request {
  readonly token: number;
}

/** A grant of the semaphore, with its size or limit, and the holds that were in force at that time. */
interface SlotGrant {
  readonly hold: Hold;
  readonly size: number;
  readonly holders: Set<Hold>;
}

export class Ledger {
  limits: Pick<LimitOperator, "highestAt"> | undefined;
  readonly #slotGrants: SlotGrant[] = [];
  readonly #world: Pick<World, "log" | "check">;
  /** By name and mode, the grant with the highest token. */
  readonly #highest = new Map<string, Map<Mode, Hold>>();
  /** By job and period, the request whose run has succeeded. */
  readonly #successes = new Map<string, string>();

  constructor(world: Pick<World, "log" | "check">) {
    this.#world = world;
  }

  /** Call this before sending a request. Returns the function that records and checks its grant. */
  expectGrant(request: Request): (token: number) => Hold {
    const earlier = this.#conflictingGrants(request);
    return (token) => {
      const hold = { ...request, token };
      const { id, name, mode } = hold;
      this.#world.log(`${id} holds ${name} (${mode}) with token ${token}`);
      this.#world.check(Number.isSafeInteger(token) && token > 0, `[I-2] ${id} got the token ${token}`);
      if (hold.slots !== undefined) {
        const size = Math.min(hold.slots, this.limits?.highestAt(token) ?? Infinity);
        this.#slotGrants.push({ hold, size, holders: new Set() });
        this.#addHolder(this.#slotGrants.at(-1)!, hold);
        return hold;
      }
      const duplicates = this.#conflictingGrants(request).filter((other) => other.token === token);
      for (const other of [...earlier, ...duplicates]) {
        this.#world.check(
          other.token < token,
          `[I-2] ${id} got token ${token} for ${name} after ${other.id} got ${other.token}`,
        );
      }
      const highest = this.#highest.getOrInsert(name, new Map());
      if (token >= (highest.get(mode)?.token ?? 0)) highest.set(mode, hold);
      return hold;
    };
  }

  /** Asks a holder whether it still relies on its lock, checks the answer, and returns it. */
  async confirm(hold: Hold, isHeld: () => boolean | Promise<boolean>): Promise<boolean> {
    const { id, name, token } = hold;
    const earlier = this.#conflictingGrants(hold).filter((other) => other !== hold);
    const later = hold.slots === undefined
      ? []
      : this.#slotGrants.filter((grant) => grant.hold.token > token);
    if (!await isHeld()) {
      this.#world.log(`${id} does not confirm its lock`);
      return false;
    }
    for (const other of earlier) {
      this.#world.check(
        other.token < token,
        `[I-1] [I-12] ${id} still holds ${name} with token ${token} after ${other.id} got ${other.token}`,
      );
    }
    for (const grant of later) this.#addHolder(grant, hold);
    return true;
  }

  #addHolder({ hold, size, holders }: SlotGrant, holder: Hold): void {
    const ids = [...holders.add(holder)].map(({ id }) => id);
    this.#world.check(
      ids.length <= size,
      `[I-27] ${hold.id} was granted with room for ${size}, to make ${ids}`,
    );
  }

  /** Records that `once` has run a job and reported its success. */
  jobSucceeded(id: string, job: string, period: number): void {
    const key = `${job} in ${period}`;
    const earlier = this.#successes.get(key);
    this.#world.log(`${id} has run ${key}`);
    this.#world.check(earlier === undefined, `[P-101] ${id} and ${earlier} have both run ${key}`);
    this.#successes.set(key, id);
  }

  #conflictingGrants({ name, mode }: Request): Hold[] {
    const grants = [...this.#highest.get(name)?.values() ?? []];
    return grants.filter((other) => mode === "exclusive" || other.mode === "exclusive");
  }
}
