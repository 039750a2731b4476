/**
 * The standalone store: a lock table, one token counter and a map of values. A free name without a value
 * takes no space. This module does no I/O and also runs on Node; a daemon adds {@link Persistence}.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Party, ValueBlock } from "../../../client/protocol/messages.ts";
import type { Mode } from "../../../client/protocol/modes.ts";
import type { Admission, Candidate } from "../../lock/claims.ts";
import type { Break, SetValue } from "../../lock/commands.ts";
import type { LockRequest, QueueEntry } from "../../lock/request.ts";
import type { Log } from "../../runtime/log.ts";
import {
  type Arbiter,
  type ExternalLocks,
  type ExternalLookup,
  NO_EXTERNAL_LOCKS,
  type OnBroken,
  type Verdict,
} from "../arbiter.ts";
import type { SessionJournals } from "../journal_records.ts";
import { TableStore, type TableStoreOptions } from "../table_store.ts";

/** A name's value. Until its writer has released the lock, it is valid only while that writer is alive. */
export interface StoredValue {
  readonly text: string;
  readonly isReleased: boolean;
}

/** The values by lock name. */
export interface Values {
  readonly size: number;
  get(name: string): StoredValue | undefined;
  /** Stores or deletes a value. After a fault the previous value remains. */
  put(name: string, value: StoredValue | undefined): Fault | undefined;
}

/** The state that outlives a daemon, including the locks that earlier daemons granted. */
export interface Persistence {
  readonly log: Log;
  readonly values: Values;
  readonly journals: SessionJournals;
  /** Why no lock can be granted at the moment, if that is the case. */
  readonly outage: string | undefined;
  /** Returns a token above all earlier tokens. */
  nextToken(): number | Fault;
  /** Announces that the next journal write changes a lock with this grace period. */
  protect(graceMs: number): void;
  /** Journals the changes to the locks of earlier daemons. */
  commit(): void;
  /** Whether a lock of an earlier daemon may conflict with a grant. */
  blocks(name: string, mode: Mode): boolean;
  /** Returns the locks of earlier daemons on a name. */
  locksOn(name: string): ExternalLocks;
  /** Whether one of those locks has set the name's value. */
  hasWriter(name: string): boolean;
  /** See {@link Arbiter.break}. */
  break(command: Break, now: number, done: OnBroken): void;
  close(): void;
}

/** Options of {@link StandaloneStore}. */
export interface StandaloneStoreOptions
  extends Pick<TableStoreOptions, "effects" | "clock" | "timers" | "limits"> {
  /** Without it, everything is kept in memory and tokens start at 1. */
  readonly persistence?: Persistence;
}

/** The store of a daemon that shares its locks with no other process. */
export class StandaloneStore extends TableStore {
  readonly #persistence: Persistence | undefined;

  constructor({ persistence, ...options }: StandaloneStoreOptions) {
    const arbiter = () => new StandaloneArbiter(persistence, options.limits.locksMax ?? Infinity);
    super({ ...options, limits: { ...options.limits, lockFilesMax: Infinity }, daemon: "", arbiter });
    this.#persistence = persistence;
    if (persistence) this.enableJournal({ log: persistence.log, journals: persistence.journals });
  }

  override commit(): void {
    super.commit();
    this.#persistence?.commit();
  }

  protected override changed(request: LockRequest): void {
    const { graceMs } = request;
    if (graceMs === 0) return;
    this.#persistence?.protect(graceMs);
    super.changed(request);
  }
}

class MemoryValues extends Map<string, StoredValue> implements Values {
  put(name: string, value: StoredValue | undefined): undefined {
    if (value) this.set(name, value);
    else this.delete(name);
  }
}

/** Issues tokens and keeps values. There are no claims to take, so most other operations are trivial. */
class StandaloneArbiter implements Arbiter {
  readonly guarantee = "local";
  readonly #persistence: Persistence | undefined;
  readonly #values: Values;
  readonly #valuesMax: number;
  /** The names whose value was set by a lock that is still held. */
  readonly #writing = new Set<string>();
  #token = 0;

  constructor(persistence: Persistence | undefined, valuesMax: number) {
    this.#persistence = persistence;
    this.#values = persistence?.values ?? new MemoryValues();
    this.#valuesMax = valuesMax;
  }

  get available(): boolean {
    return this.trouble === undefined;
  }

  get trouble(): string | undefined {
    return this.outage;
  }

  get outage(): string | undefined {
    return this.#persistence?.outage;
  }

  admit({ resource, mode }: Candidate): Admission {
    if (!this.#persistence) return ++this.#token;
    return this.#persistence.blocks(resource.name, mode) ? "outside" : this.#persistence.nextToken();
  }

  /** Always succeeds, because the journal only returns locks that were protected throughout. */
  reclaim({ resource, valueOpen }: QueueEntry): boolean {
    if (valueOpen) this.#writing.add(resource.name);
    return true;
  }

  settle(): void {}

  /** Needs no polling, because waiters are retried when the lock of an earlier daemon ends. */
  awaitOutside(): void {}

  isBlockedExternally(): boolean {
    return false;
  }

  value(name: string): ValueBlock | undefined {
    const value = this.#values.get(name);
    if (!value) return undefined;
    const valid = value.isReleased || this.#writing.has(name) || this.#persistence?.hasWriter(name) === true;
    return { text: value.text, valid };
  }

  setValue({ value: text }: SetValue, name: string): Fault | undefined {
    if (this.#values.size >= this.#valuesMax && !this.#values.get(name)) {
      const message =
        `Cannot set the value of "${name}": the server has memory for ${this.#valuesMax} values. ` +
        'Delete unused values by setting them to "".';
      return { code: "LIMIT", message };
    }
    const fault = this.#values.put(name, { text, isReleased: false });
    if (!fault) this.#writing.add(name);
    return fault;
  }

  closeValue(name: string, how: "released" | "died"): void {
    this.#writing.delete(name);
    const value = this.#values.get(name);
    if (!value || how === "died") return;
    // A failed write is safe, because the next holder then sees an invalid value.
    this.#values.put(name, value.text === "" ? undefined : { text: value.text, isReleased: true });
  }

  outsideHolder(name: string): Party | undefined {
    return this.#persistence?.locksOn(name).holder;
  }

  inspect(_names: readonly string[], _now: number, done: (outside: ExternalLookup) => void): void {
    done((name) => this.#persistence?.locksOn(name) ?? NO_EXTERNAL_LOCKS);
  }

  verify(_name: string, _lock: QueueEntry, now: number, done: (verdict: Verdict, now: number) => void): void {
    done(true, now);
  }

  break(command: Break, now: number, done: OnBroken): void {
    if (this.#persistence) this.#persistence.break(command, now, done);
    else done([], now);
  }

  validForMs(): number {
    return Infinity;
  }

  close(): Promise<void> {
    this.#persistence?.close();
    return Promise.resolve();
  }
}
