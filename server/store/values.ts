/**
 * The values of the stores that keep them in memory.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Fault } from "../../client/protocol/codes.ts";
import { Quotas } from "../runtime/quotas.ts";
import { lockFileName, lockNameOf } from "./directory/file_names.ts";

/**
 * A value's key is its lock name. A value imported from a lock file whose name is a hash has no known lock
 * name, so its key is this prefix and the file name.
 */
const HASHED = "\0";

/** What a value's journal record takes besides its name and text. */
const RECORD_BYTES = 96;

/** A name's value. Until its writer has released the lock, it is valid only while that writer is alive. */
export interface StoredValue {
  readonly text: string;
  readonly isReleased: boolean;
  /** The account whose quota the value counts against. Absent if the value was imported. */
  readonly account?: string | undefined;
}

/** A value with the name of its lock file, which is how values move between stores. */
export type ExportedValue = readonly [fileName: string, value: StoredValue];

/** The values by lock name. */
export class Values {
  readonly #rows: Map<string, StoredValue>;
  readonly #quotas: Quotas;
  readonly #requestSync: () => void;
  #hasHashedKeys: boolean;

  /**
   * `bytesMax` is the capacity of the quota [P-146], which the given rows may exceed. `requestSync` is called
   * for each new text. Otherwise a power failure could bring back an older one, marked as valid.
   */
  constructor(rows: Map<string, StoredValue>, bytesMax = Infinity, requestSync = () => {}) {
    this.#requestSync = requestSync;
    this.#rows = rows;
    this.#quotas = new Quotas("--data-bytes-max", bytesMax);
    for (const [key, value] of rows) this.#count(key, value, 1);
    this.#hasHashedKeys = [...rows.keys()].some((key) => key.startsWith(HASHED));
  }

  get size(): number {
    return this.#rows.size;
  }

  get(name: string): StoredValue | undefined {
    return this.#rows.get(this.#keyOf(name));
  }

  /** Stores a holder's new value, unless it is longer than the old one and exceeds the account's quota. */
  set(name: string, text: string, account: string): Fault | undefined {
    const key = this.#keyOf(name);
    const old = this.#rows.get(key);
    const [oldBytes, newBytes] = [old ? bytesOf(key, old.text) : 0, bytesOf(key, text)];
    const isGrowing = newBytes > oldBytes;
    const addedBytes = newBytes - (old?.account === account ? oldBytes : 0);
    const refusal = isGrowing ? this.#quotas.refusal(account, addedBytes) : undefined;
    if (refusal !== undefined) {
      const message = `Cannot set the value of "${name}": no space is left for values; ${refusal}. ` +
        'Delete unused values by setting them to "".';
      return { code: "LIMIT", message };
    }
    this.#write(key, { text, isReleased: false, account: isGrowing ? account : old?.account });
    this.#requestSync();
    return undefined;
  }

  /**
   * Records that the writer has released its lock, and deletes an empty value. That needs no sync, because
   * the value is merely invalid if the record is lost.
   */
  release(name: string): void {
    const key = this.#keyOf(name);
    const value = this.#rows.get(key);
    if (value) this.#write(key, value.text === "" ? undefined : { ...value, isReleased: true });
  }

  /** Stores the value of a lock file. */
  import(fileName: string, value: StoredValue): void {
    const name = lockNameOf(fileName);
    this.#hasHashedKeys ||= name === undefined;
    this.#write(name ?? HASHED + fileName, value);
    this.#requestSync();
  }

  *export(): Generator<ExportedValue> {
    for (const [key, { text, isReleased }] of this.#rows) {
      yield [key.startsWith(HASHED) ? key.slice(HASHED.length) : lockFileName(key), { text, isReleased }];
    }
  }

  #write(key: string, value: StoredValue | undefined): void {
    this.#count(key, this.#rows.get(key), -1);
    this.#count(key, value, 1);
    if (value) this.#rows.set(key, value);
    else this.#rows.delete(key);
  }

  #count(key: string, value: StoredValue | undefined, sign: 1 | -1): void {
    if (value) this.#quotas.add(value.account ?? "", sign * bytesOf(key, value.text));
  }

  #keyOf(name: string): string {
    if (!this.#hasHashedKeys) return name;
    const key = HASHED + lockFileName(name);
    return this.#rows.has(key) ? key : name;
  }
}

function bytesOf(key: string, text: string): number {
  // JSON takes six bytes for a control character.
  return RECORD_BYTES + Buffer.byteLength(JSON.stringify([key, text]));
}
