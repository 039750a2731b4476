/**
 * Pure builders for the store's etcd transactions.
 *
 * A transaction whose response was lost may be applied late, or be retried and arrive twice, so every
 * transaction is guarded. Creating a key requires the session's current epoch, which is bumped before a
 * retry. Deleting a key requires the key's create revision. When a transaction with a {@link Guard} fails,
 * its first result is the session key, from which the caller can detect a stale epoch.
 *
 * @module
 */
import type { Mode } from "../../../client/protocol/modes.ts";
import { modeAt } from "../../lock/paths.ts";
import { slotOf } from "../../lock/slots.ts";
import {
  absent,
  type Comparison,
  countOperations,
  createdAt,
  get,
  type Operation,
  OPERATIONS_MAX,
  present,
  put,
  remove,
  type Transaction,
  unchanged,
} from "./calls.ts";
import {
  type BlockValue,
  type ConversionValue,
  grantedValue,
  type Layout,
  type LossNote,
  type NamedRequest,
  type RequestValue,
  type Timestamp,
} from "./entries.ts";

/** The session state that a transaction is conditional on. */
export interface Guard {
  readonly session: string;
  readonly epoch: number;
  readonly lease: number;
}

/** The keys of a lock or a wait. */
export interface RequestKeys extends NamedRequest {
  /** The request's names, sorted, each with the create revision of its key. */
  readonly places: readonly { readonly name: string; readonly created: number }[];
}

/** A waiter that the mirror shows to be grantable. Promoting it replaces its wait keys with lock keys. */
export interface Promotion extends NamedRequest {
  readonly lease: number;
  /** `value.names` lists every requested name, whereas `names` lists only those being granted. */
  readonly value: RequestValue;
  /** The create revision of the wait key. */
  readonly created: number;
  /** For a conversion: the lock's current mode and revisions, and the conversion key. */
  readonly converts?: {
    readonly from: Mode;
    readonly created: number;
    /**
     * The mod revision of `value`, to detect a concurrent renewal. Undefined if `value` is known to be
     * current.
     */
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
   * Locks the names in `taken` if they have no conflicting holder or waiter. Otherwise queues the request on
   * all of its names, unless it is a try-lock or a name would be both a semaphore and an ordinary lock.
   *
   * A retry (`isRetry`) also reads the wait or lock that an earlier attempt may have created, along with the
   * value blocks, and turns such a wait into a lock if nothing blocks it.
   *
   * If locking and queueing together exceed etcd's operation limit, the transaction only tries to lock. The
   * caller then queues the request with `enqueueOnly`.
   */
  acquire(guard: Guard, request: RequestKeys, options: {
    readonly taken: readonly string[];
    readonly granted: RequestValue;
    readonly waiting: RequestValue;
    readonly isTry: boolean;
    readonly isRetry: boolean;
    readonly enqueueOnly: boolean;
  }): Transaction {
    const { taken: names, granted, waiting, isTry, isRetry, enqueueOnly } = options;
    const { lease, session } = guard;
    const { mode, key, paths } = request;
    const holds = this.#layout.keysOf("h", { names, mode, key, paths });
    const waits = this.#layout.keysOf("w", request);
    const [hold, wait] = [holds[0] as string, waits[0] as string];
    const own = this.#guard(guard);
    const { slots } = granted;
    const sameKind = request.names.flatMap((name) => this.#layout.sameKind(name, slots));
    const slotsKeys = this.#layout.slotsKeys(request).map((key) => put(key, "", lease));
    // Semaphore requests have keys under `c/`, which must block ordinary locks but not each other.
    const sections = slots === undefined ? ["h", "c", "w"] as const : ["h"] as const;
    const queue: Transaction = {
      when: [own, absent(hold), absent(wait), ...sameKind],
      then: [...putRequest(waits, waiting, lease), ...slotsKeys],
      otherwise: [],
    };
    const when = [
      own,
      ...names.flatMap((name) =>
        sections.flatMap((section) => this.#layout.free(section, name, modeAt(request, name)))
      ),
      ...(slots === undefined && mode !== "NL" ? [] : sameKind),
      ...(slots === undefined ? [] : [this.#layout.uncontested(names[0]!)]),
    ];
    // If etcd accepts the request, it must also accept a retry, promotion or release, which can have more
    // operations. Padding makes a request that is too large fail now.
    const largest = waits.length + 2 * holds.length + 4;
    while (largest > OPERATIONS_MAX && when.length < largest) when.push(own);
    const values = names.map((name) => get(this.#layout.value(name)));
    const then = [
      ...(isRetry ? waits.map(remove) : []),
      ...putRequest(holds, granted, lease),
      ...slotsKeys,
      ...values,
      get(hold),
    ];
    const otherwise = [
      get(this.#layout.session(session)),
      get(hold),
      get(wait),
      ...(isRetry ? values : []),
    ];
    if (isTry) return { when, then, otherwise };
    const queueing = [...otherwise, { do: "try", txn: queue } as const];
    // A contradictory condition forces the `otherwise` branch.
    if (enqueueOnly) return { when: [absent(hold), present(hold)], then: [], otherwise: queueing };
    const both = { when, then, otherwise: queueing };
    return countOperations(both) > OPERATIONS_MAX ? { when, then, otherwise } : both;
  }

  /**
   * Deletes the wait with create revision `created`. If it was already granted, reads the lock keys or
   * the semaphore key instead.
   */
  withdraw(guard: Guard, request: RequestKeys, created: number): Transaction {
    const waits = this.#layout.allKeysOf("w", request);
    const slotsKeys = this.#layout.slotsKeys(request);
    return {
      when: [this.#guard(guard), createdAt(waits[0] as string, created)],
      then: waits.map(remove),
      otherwise: [
        get(this.#layout.session(guard.session)),
        ...(slotsKeys.length > 0 ? slotsKeys : this.#layout.keysOf("h", request)).map((key) => get(key)),
      ],
    };
  }

  /**
   * Deletes a lock and its waiting conversion, and grants `promotions` in the same transaction. If any
   * promotion is no longer waiting or is still blocked, only deletes the lock. If the conversion was granted
   * concurrently, reads the lock key in the new mode instead.
   */
  release(guard: Guard, lock: RequestKeys, { promotions, block, note, conversion, moment }: {
    readonly promotions: readonly Promotion[];
    readonly block: BlockValue | undefined;
    /** The loss note. Undefined for a normal release. */
    readonly note: LossNote | undefined;
    readonly conversion: { readonly key: string; readonly mode: Mode } | undefined;
    readonly moment: Timestamp;
  }): Transaction {
    const holds = this.#layout.allKeysOf("h", lock);
    const { name, created } = lock.places[0] as RequestKeys["places"][0];
    const releaseOperations: Operation[] = [
      ...holds.map(remove),
      ...(conversion ? [remove(conversion.key)] : []),
      ...this.#putBlock(name, block),
      ...(note ? [put(this.#layout.note(lock.key), JSON.stringify(note), guard.lease)] : []),
    ];
    const own = [this.#guard(guard), createdAt(holds[0] as string, created)];
    const releaseOnly: Transaction = {
      when: own,
      then: releaseOperations,
      otherwise: conversion ? [get(this.#layout.request("h", name, conversion.mode, lock.key))] : [],
    };
    // Waiters on the same name produce identical range comparisons. Deduplicate them, or etcd scans each
    // range repeatedly.
    const free = promotions.flatMap((promotion) => this.#canGrant(promotion, holds));
    return {
      when: [...own, ...new Map(free.map((each) => [JSON.stringify(each), each])).values()],
      then: [...releaseOperations, ...promotions.flatMap((promotion) => this.#grant(promotion, moment))],
      otherwise: [get(this.#layout.session(guard.session)), { do: "try", txn: releaseOnly }],
    };
  }

  /** Grants a waiter that is no longer blocked. */
  promote(guard: Guard, promotion: Promotion, moment: Timestamp): Transaction {
    return {
      when: [this.#guard(guard), ...this.#canGrant(promotion, [])],
      then: this.#grant(promotion, moment),
      otherwise: [get(this.#layout.session(guard.session))],
    };
  }

  /**
   * Converts a lock to another mode. If blocked, queues the conversion when `waiting` is given. On failure,
   * reads the lock key in both modes, because an earlier attempt may have converted it. The last result is
   * always the value block.
   */
  convert(guard: Guard, lock: RequestKeys, { key, mode, value, isDowngrade, mayOvertake, block, waiting }: {
    /** The conversion key, written if the conversion has to wait. */
    readonly key: string;
    readonly mode: Mode;
    /** The value of the lock in its new mode. */
    readonly value: RequestValue;
    /** Whether this is a downgrade, which introduces no new conflicts. */
    readonly isDowngrade: boolean;
    /** Whether the conversion may overtake waiters that conflict with the new mode. */
    readonly mayOvertake: boolean;
    readonly block: BlockValue | undefined;
    readonly waiting: ConversionValue | undefined;
  }): Transaction {
    const { name, created } = lock.places[0] as RequestKeys["places"][0];
    const hold = this.#layout.request("h", name, lock.mode, lock.key);
    const next = this.#layout.request("h", name, mode, lock.key);
    const own = [this.#guard(guard), createdAt(hold, created)];
    const sections = isDowngrade ? [] : mayOvertake ? ["h", "c"] as const : ["h", "c", "w"] as const;
    const free = sections.flatMap((section) => this.#layout.free(section, name, mode, [hold]));
    const queue = waiting && {
      when: own,
      then: [put(key, JSON.stringify(waiting), guard.lease)],
      otherwise: [],
    };
    return {
      when: [...own, ...free],
      then: [
        // An earlier attempt may have left a conversion key, which another daemon would grant a second time.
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

  /** Deletes a waiting conversion. If its key is gone, reads the lock in the new mode and the value block. */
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

  /** Verifies that a lock is held, and optionally updates the lock key's value and the name's value block. */
  rewrite(guard: Guard, lock: RequestKeys, { value, block }: {
    readonly value?: RequestValue;
    readonly block?: BlockValue;
  }): Transaction {
    const holds = this.#layout.keysOf("h", lock);
    return {
      when: [
        this.#guard(guard),
        ...holds.map((key, index) => createdAt(key, lock.places[index]?.created ?? 0)),
      ],
      then: [
        ...(value ? putRequest(holds.slice(0, 1), value, guard.lease) : []),
        ...this.#putBlock(lock.places[0]?.name ?? "", block),
      ],
      otherwise: [get(this.#layout.session(guard.session))],
    };
  }

  /** Deletes any session's lock and its waiting conversion, and writes a loss note. */
  break(lock: RequestKeys, lease: number, note: LossNote): Transaction {
    const holds = this.#layout.keysOf("h", lock);
    const [place, ...more] = lock.places;
    const conversions = place && more.length === 0 ? this.#layout.conversions(place.name, lock.key) : [];
    return {
      when: holds.map((key, index) => createdAt(key, lock.places[index]?.created ?? 0)),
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
    // Once the writer has released its lock, an empty value is equivalent to no value.
    if (block?.text === "" && block.open === undefined) return [remove(key)];
    return block ? [put(key, JSON.stringify(block))] : [];
  }

  /**
   * Builds the conditions that a wait still exists and is blocked by nothing except the keys in `leaving`.
   */
  #canGrant(promotion: Promotion, leaving: readonly string[]): Comparison[] {
    const { names, mode, key, created, converts, value } = promotion;
    const [name = ""] = names;
    if (!converts) {
      // Waiting conversions have priority. Semaphores have no conversions, only semaphore keys.
      const sections = value.slots === undefined ? ["h", "c"] as const : ["h"] as const;
      return [
        createdAt(this.#layout.request("w", value.names[0] ?? "", mode, key), created),
        ...names.flatMap((each) =>
          sections.flatMap((section) => this.#layout.free(section, each, modeAt(promotion, each), leaving))
        ),
      ];
    }
    const hold = this.#layout.request("h", name, converts.from, key);
    return [
      createdAt(converts.key, created),
      converts.modified === undefined
        ? createdAt(hold, converts.created)
        : unchanged(hold, converts.modified),
      ...this.#layout.free("h", name, mode, [...leaving, hold]),
    ];
  }

  #grant(promotion: Promotion, moment: Timestamp): Operation[] {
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
      ...this.#layout.slotsKeys(promotion).map((key) => put(key, names.map(slotOf).join(), lease)),
    ];
  }
}

/** Writes a request's keys. Only the first stores the value, because a copy per name could fill etcd. */
function putRequest(keys: readonly string[], value: RequestValue, lease: number): Operation[] {
  return keys.map((key, index) => put(key, index === 0 ? JSON.stringify(value) : "", lease));
}
