/**
 * Builds the transactions of the store. Each is guarded such that a late or double copy is harmless. One that
 * creates a key compares the session's epoch, which is raised before another attempt. One that deletes a key
 * compares the revision at which it was created. When a transaction with a {@link Guard} fails, its first
 * answer is the key of the session. Pure.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { modeAt } from "../../lock/paths.ts";
import {
  absent,
  type Comparison,
  get,
  type Operation,
  OPERATIONS_MAX,
  operationsOf,
  present,
  put,
  remove,
  since,
  type Transaction,
  unchanged,
} from "./calls.ts";
import {
  type BlockValue,
  type ConversionValue,
  grantedValue,
  type Layout,
  type Moment,
  type NamedRequest,
  type NoteValue,
  type RequestValue,
} from "./entries.ts";

/** The session of a transaction, as known to its daemon. */
export interface Guard {
  readonly session: string;
  readonly epoch: number;
  readonly lease: number;
}

/** The keys of a lock or a wait. */
export interface RequestKeys extends NamedRequest {
  /** Its names, sorted, with the revisions at which their keys were created. */
  readonly places: readonly { readonly name: string; readonly created: number }[];
}

/** A wait that can be granted, according to the mirror. */
export interface Promotion extends NamedRequest {
  readonly lease: number;
  /** Its names are all for which it waits; `names` are those that it gets. */
  readonly value: RequestValue;
  /** The revision at which the wait began. */
  readonly created: number;
  /** For a conversion: the mode and revision of the lock, and the key of the wait. */
  readonly converts?: {
    readonly from: Mode;
    readonly created: number;
    /** The revision of `value`, which a renewal changes; undefined when that is the newest for certain. */
    readonly modified: number | undefined;
    readonly key: string;
  };
}

/** Builds transactions for the keys of one layout. */
export class Transactions {
  readonly #layout: Layout;

  constructor(layout: Layout) {
    this.#layout = layout;
  }

  /**
   * Creates the lock on the names `taken` if nothing conflicting is held or waits there; else a wait for all
   * names, unless it is a try, or others use a name with another number of slots. A repeated one
   * (`isRepeated`) finds the wait of an earlier copy, or its lock with the values, and turns a wait that
   * nothing blocks into the lock. One with too many names for both is only a try: `onlyWaits` then creates
   * the wait.
   */
  acquire(guard: Guard, request: RequestKeys, options: {
    readonly taken: readonly string[];
    readonly granted: RequestValue;
    readonly waiting: RequestValue;
    readonly isTry: boolean;
    readonly isRepeated: boolean;
    readonly onlyWaits: boolean;
  }): Transaction {
    const { taken: names, granted, waiting, isTry, isRepeated, onlyWaits } = options;
    const { lease, session } = guard;
    const { mode, key, paths } = request;
    const holds = this.#layout.keysOf("h", { names, mode, key, paths });
    const waits = this.#layout.keysOf("w", request);
    const [hold, wait] = [holds[0] as string, waits[0] as string];
    const own = this.#guard(guard);
    const { slots } = granted;
    const sameSlots = (slots === undefined ? request.names : request.names.slice(0, 1))
      .flatMap((name) => this.#layout.sameSlots(name, slots));
    const slotsKeys = this.#layout.slotsKeys(request).map((key) => put(key, "", lease));
    // Requests without slots are blocked by the keys of those with slots, below `c/`.
    const sections = slots === undefined ? ["h", "c", "w"] as const : ["h", "w"] as const;
    const queue: Transaction = {
      when: [own, absent(hold), absent(wait), ...sameSlots],
      then: [...putRequest(waits, waiting, lease), ...slotsKeys],
      otherwise: [],
    };
    const when = [
      own,
      ...names.flatMap((name) =>
        sections.flatMap((section) => this.#layout.free(section, name, modeAt(request, name)))
      ),
      ...(slots === undefined && mode !== "NL" ? [] : sameSlots),
    ];
    const values = names.map((name) => get(this.#layout.value(name)));
    const then = [
      ...(isRepeated ? waits.map(remove) : []),
      ...putRequest(holds, granted, lease),
      ...slotsKeys,
      ...values,
      get(hold),
    ];
    const otherwise = [
      get(this.#layout.session(session)),
      get(hold),
      get(wait),
      ...(isRepeated ? values : []),
    ];
    if (isTry) return { when, then, otherwise };
    const queueing = [...otherwise, { do: "try", txn: queue } as const];
    // The condition is never true.
    if (onlyWaits) return { when: [absent(hold), present(hold)], then: [], otherwise: queueing };
    const both = { when, then, otherwise: queueing };
    return operationsOf(both) > OPERATIONS_MAX ? { when, then, otherwise } : both;
  }

  /** Deletes a wait that was created at a revision; or returns the lock that it has become. */
  withdraw(guard: Guard, request: RequestKeys, created: number): Transaction {
    const waits = this.#layout.allKeysOf("w", request);
    return {
      when: [this.#guard(guard), since(waits[0] as string, created)],
      then: waits.map(remove),
      otherwise: [
        get(this.#layout.session(guard.session)),
        ...this.#layout.keysOf("h", request).map((key) => get(key)),
      ],
    };
  }

  /**
   * Deletes a lock with its conversion, and grants waiting requests, if they still wait and nothing else
   * blocks them; otherwise only deletes the lock. If the conversion has succeeded meanwhile, returns the lock
   * in its new mode.
   */
  release(guard: Guard, lock: RequestKeys, { promotions, block, note, conversion, moment }: {
    readonly promotions: readonly Promotion[];
    readonly block: BlockValue | undefined;
    /** Why the lock ends, unless its holder releases it. */
    readonly note: NoteValue | undefined;
    readonly conversion: { readonly key: string; readonly mode: Mode } | undefined;
    readonly moment: Moment;
  }): Transaction {
    const holds = this.#layout.allKeysOf("h", lock);
    const { name, created } = lock.places[0] as RequestKeys["places"][0];
    const leave: Operation[] = [
      ...holds.map(remove),
      ...(conversion ? [remove(conversion.key)] : []),
      ...this.#putBlock(name, block),
      ...(note ? [put(this.#layout.note(lock.key), JSON.stringify(note), guard.lease)] : []),
    ];
    const own = [this.#guard(guard), since(holds[0] as string, created)];
    const alone: Transaction = {
      when: own,
      then: leave,
      otherwise: conversion ? [get(this.#layout.request("h", name, conversion.mode, lock.key))] : [],
    };
    // Waits for the same name have the same ranges, and etcd would read each of them again.
    const free = promotions.flatMap((promotion) => this.#canGrant(promotion, holds));
    return {
      when: [...own, ...new Map(free.map((each) => [JSON.stringify(each), each])).values()],
      then: [...leave, ...promotions.flatMap((promotion) => this.#grant(promotion, moment))],
      otherwise: [get(this.#layout.session(guard.session)), { do: "try", txn: alone }],
    };
  }

  /** Grants a wait that nothing blocks any more. */
  promote(guard: Guard, promotion: Promotion, moment: Moment): Transaction {
    return {
      when: [this.#guard(guard), ...this.#canGrant(promotion, [])],
      then: this.#grant(promotion, moment),
      otherwise: [get(this.#layout.session(guard.session))],
    };
  }

  /**
   * Converts a lock to another mode; or queues the conversion with the value `waiting`, if there is one.
   * Fails with the lock in its old mode, or in the new one that an earlier copy gave it. The last answer is
   * the value block.
   */
  convert(guard: Guard, lock: RequestKeys, { key, mode, value, isWeaker, mayPass, block, waiting }: {
    /** The key of its wait. */
    readonly key: string;
    readonly mode: Mode;
    /** The value of the lock in its new mode. */
    readonly value: RequestValue;
    /** Whether the new mode conflicts with no more modes than the old one. */
    readonly isWeaker: boolean;
    /** Whether it is done at once even if requests wait in modes that conflict with the new one. */
    readonly mayPass: boolean;
    readonly block: BlockValue | undefined;
    readonly waiting: ConversionValue | undefined;
  }): Transaction {
    const { name, created } = lock.places[0] as RequestKeys["places"][0];
    const hold = this.#layout.request("h", name, lock.mode, lock.key);
    const next = this.#layout.request("h", name, mode, lock.key);
    const own = [this.#guard(guard), since(hold, created)];
    const sections = isWeaker ? [] : mayPass ? ["h", "c"] as const : ["h", "c", "w"] as const;
    const free = sections.flatMap((section) => this.#layout.free(section, name, mode, [hold]));
    const queue = waiting && {
      when: own,
      then: [put(key, JSON.stringify(waiting), guard.lease)],
      otherwise: [],
    };
    return {
      when: [...own, ...free],
      then: [
        // An earlier copy may have left a wait, which others would grant once more.
        remove(key),
        remove(hold),
        put(next, JSON.stringify(value), guard.lease),
        ...this.#putBlock(name, block),
        get(this.#layout.value(name)),
      ],
      otherwise: [
        get(this.#layout.session(guard.session)),
        get(hold),
        get(next),
        ...(queue ? [{ do: "try", txn: queue } as const] : []),
        get(this.#layout.value(name)),
      ],
    };
  }

  /** Deletes a waiting conversion; or returns the lock in its new mode, and the value block. */
  withdrawConversion(
    guard: Guard,
    lock: RequestKeys,
    { key, mode }: { readonly key: string; readonly mode: Mode },
  ): Transaction {
    const name = lock.places[0]?.name ?? "";
    const next = this.#layout.request("h", name, mode, lock.key);
    return {
      when: [this.#guard(guard), present(key)],
      then: [remove(key)],
      otherwise: [get(this.#layout.session(guard.session)), get(next), get(this.#layout.value(name))],
    };
  }

  /** Checks that a lock is held, and then writes a new value for it, or the value block of its name. */
  rewrite(guard: Guard, lock: RequestKeys, { value, block }: {
    readonly value?: RequestValue;
    readonly block?: BlockValue;
  }): Transaction {
    const holds = this.#layout.keysOf("h", lock);
    return {
      when: [
        this.#guard(guard),
        ...holds.map((key, index) => since(key, lock.places[index]?.created ?? 0)),
      ],
      then: [
        ...(value ? putRequest(holds.slice(0, 1), value, guard.lease) : []),
        ...this.#putBlock(lock.places[0]?.name ?? "", block),
      ],
      otherwise: [get(this.#layout.session(guard.session))],
    };
  }

  /** Deletes a lock of any session, with its conversion, and records why. */
  break(lock: RequestKeys, lease: number, note: NoteValue): Transaction {
    const holds = this.#layout.keysOf("h", lock);
    const [place, ...more] = lock.places;
    const conversions = place && more.length === 0 ? this.#layout.conversions(place.name, lock.key) : [];
    return {
      when: holds.map((key, index) => since(key, lock.places[index]?.created ?? 0)),
      then: [
        ...holds.map(remove),
        ...this.#layout.slotsKeys(lock).map(remove),
        ...conversions.map((range) => ({ do: "delete", ...range } as const)),
        put(this.#layout.note(lock.key), JSON.stringify(note), lease),
      ],
      otherwise: [],
    };
  }

  #guard({ session, epoch }: Guard): Comparison {
    return unchanged(this.#layout.session(session), epoch);
  }

  #putBlock(name: string, block: BlockValue | undefined): Operation[] {
    const key = this.#layout.value(name);
    // An empty value counts as none when its writer has released the lock.
    if (block?.text === "" && block.open === undefined) return [remove(key)];
    return block ? [put(key, JSON.stringify(block))] : [];
  }

  /** Compares that a wait still exists, and that only the keys `leaving` block it. */
  #canGrant(promotion: Promotion, leaving: readonly string[]): Comparison[] {
    const { names, mode, key, created, converts, value } = promotion;
    const [name = ""] = names;
    if (!converts) {
      // Conversions go first. Names with slots have none, but other keys below `c/`.
      const sections = value.slots === undefined ? ["h", "c"] as const : ["h"] as const;
      return [
        since(this.#layout.request("w", value.names[0] ?? "", mode, key), created),
        ...names.flatMap((each) =>
          sections.flatMap((section) => this.#layout.free(section, each, modeAt(promotion, each), leaving))
        ),
      ];
    }
    const hold = this.#layout.request("h", name, converts.from, key);
    return [
      since(converts.key, created),
      converts.modified === undefined ? since(hold, converts.created) : unchanged(hold, converts.modified),
      ...this.#layout.free("h", name, mode, [...leaving, hold]),
    ];
  }

  #grant(promotion: Promotion, moment: Moment): Operation[] {
    const { lease, names, mode, key, paths, converts, value } = promotion;
    if (converts) {
      const [name = ""] = names;
      const { token: _old, ...kept } = value;
      return [
        remove(converts.key),
        remove(this.#layout.request("h", name, converts.from, key)),
        put(this.#layout.request("h", name, mode, key), JSON.stringify(kept), lease),
      ];
    }
    return [
      ...this.#layout.keysOf("w", { names: value.names, mode, key, paths }).map(remove),
      ...putRequest(this.#layout.keysOf("h", promotion), grantedValue(value, moment), lease),
    ];
  }
}

/** Creates the keys of a request. The first has its value, which would fill etcd if each name had a copy. */
function putRequest(keys: readonly string[], value: RequestValue, lease: number): Operation[] {
  return keys.map((key, index) => put(key, index === 0 ? JSON.stringify(value) : "", lease));
}
