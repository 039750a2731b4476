/**
 * The values of the stores that keep them in memory.
 *
 * @module
 */
import type { Fault } from "../../client/protocol/codes.ts";
import { lockFileName, lockNameOf } from "./file_names.ts";

/**
 * A value's key is its lock name. A value imported from a lock file whose name is a hash has no known lock
 * name, so its key is this prefix and the file name.
 */
const HASHED = "\0";

/** A name's value. Until its writer has released the lock, it is valid only while that writer is alive. */
export interface StoredValue {
  readonly text: string;
  readonly isReleased: boolean;
}

/** A value with the name of its lock file, which is how values move between stores. */
export type ExportedValue = readonly [fileName: string, value: StoredValue];

/** The values by lock name. */
export class Values {
  readonly #rows: Map<string, StoredValue>;
  #hasHashedKeys: boolean;

  constructor(rows: Map<string, StoredValue>) {
    this.#rows = rows;
    this.#hasHashedKeys = [...rows.keys()].some((key) => key.startsWith(HASHED));
  }

  get size(): number {
    return this.#rows.size;
  }

  get(name: string): StoredValue | undefined {
    return this.#rows.get(this.#keyOf(name));
  }

  /** Stores or deletes a value. After a fault the previous value remains. */
  put(name: string, value: StoredValue | undefined): Fault | undefined {
    this.write(this.#keyOf(name), value);
    return undefined;
  }

  /** Stores the value of a lock file. Throws if it cannot be written. */
  import(fileName: string, value: StoredValue): void {
    const name = lockNameOf(fileName);
    this.#hasHashedKeys ||= name === undefined;
    this.write(name ?? HASHED + fileName, value);
  }

  *export(): Generator<ExportedValue> {
    for (const [key, value] of this.#rows) {
      yield [key.startsWith(HASHED) ? key.slice(HASHED.length) : lockFileName(key), value];
    }
  }

  /** Makes imported values durable, if the journal does not. */
  sync(): void {}

  protected write(key: string, value: StoredValue | undefined): void {
    if (value) this.#rows.set(key, value);
    else this.#rows.delete(key);
  }

  #keyOf(name: string): string {
    if (!this.#hasHashedKeys) return name;
    const key = HASHED + lockFileName(name);
    return this.#rows.has(key) ? key : name;
  }
}
