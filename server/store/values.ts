/**
 * The values that holders have stored on names.
 *
 * @module
 */
import { Buffer } from "node:buffer";
import type { Fault } from "../../client/protocol/codes.ts";
import type { ValueBlock } from "../../client/protocol/messages.ts";
import type { ValueStore } from "../lock/admission.ts";
import type { LockTableLimits } from "../lock/refusals.ts";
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
export class Values implements ValueStore {
  readonly #rows: Map<string, StoredValue>;
  readonly #quotas: Quotas;
  readonly #countMax: number;
  /** The names whose value was set by a lock that is still held. */
  readonly #open = new Set<string>();
  #hasHashedKeys: boolean;

  /** The given rows may exceed the limits [P-146]. */
  constructor(
    rows: Map<string, StoredValue>,
    { dataBytesMax = Infinity, locksMax = Infinity }: Pick<LockTableLimits, "dataBytesMax" | "locksMax"> = {},
  ) {
    this.#countMax = locksMax;
    this.#rows = rows;
    this.#quotas = new Quotas("--data-bytes-max", dataBytesMax);
    for (const [key, value] of rows) this.#count(key, value, 1);
    this.#hasHashedKeys = [...rows.keys()].some((key) => key.startsWith(HASHED));
  }

  get(name: string): ValueBlock | undefined {
    const value = this.#rows.get(this.#keyOf(name));
    return value && { text: value.text, valid: value.isReleased || this.#open.has(name) };
  }

  /** Stores a holder's new value, unless it is longer than the old one and exceeds the account's quota. */
  set(name: string, text: string, account: string): Fault | undefined {
    const key = this.#keyOf(name);
    const old = this.#rows.get(key);
    if (!old && this.#rows.size >= this.#countMax) {
      return noSpace(name, `the limit is ${this.#countMax} values (--locks-max, by default based on memory)`);
    }
    const [oldBytes, newBytes] = [old ? bytesOf(key, old.text) : 0, bytesOf(key, text)];
    const isGrowing = newBytes > oldBytes;
    const addedBytes = newBytes - (old?.account === account ? oldBytes : 0);
    const refusal = isGrowing ? this.#quotas.refusal(account, addedBytes) : undefined;
    if (refusal !== undefined) return noSpace(name, `no space is left for values; ${refusal}`);
    this.#open.add(name);
    this.#write(key, { text, isReleased: false, account: isGrowing ? account : old?.account });
    return undefined;
  }

  /** Records that a restored lock had set the value. */
  reopen(name: string): void {
    this.#open.add(name);
  }

  /** Called when the lock that has set the value ends. A release also deletes an empty value. */
  close(name: string, how: "released" | "died"): void {
    this.#open.delete(name);
    if (how === "died") return;
    const key = this.#keyOf(name);
    const value = this.#rows.get(key);
    if (value) this.#write(key, value.text === "" ? undefined : { ...value, isReleased: true });
  }

  /** Marks every value invalid until its next `set`, because a later one may be missing. */
  invalidateAll(): void {
    for (const [key, value] of this.#rows) {
      if (value.isReleased) this.#write(key, { ...value, isReleased: false });
    }
  }

  /** Stores the value of a lock file. */
  import(fileName: string, value: StoredValue): void {
    const name = lockNameOf(fileName);
    this.#hasHashedKeys ||= name === undefined;
    this.#write(name ?? HASHED + fileName, value);
  }

  /** Takes a snapshot of the values. Their names are only encoded when the result is read. */
  export(): Iterable<ExportedValue> {
    return exportRows([...this.#rows.keys()], [...this.#rows.values()]);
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

function noSpace(name: string, why: string): Fault {
  const message = `Cannot set the value of "${name}": ${why}. Delete unused values by setting them to "".`;
  return { code: "LIMIT", message };
}

function bytesOf(key: string, text: string): number {
  // JSON takes six bytes for a control character.
  return RECORD_BYTES + Buffer.byteLength(JSON.stringify([key, text]));
}

function* exportRows(keys: readonly string[], values: readonly StoredValue[]): Generator<ExportedValue> {
  for (const [index, key] of keys.entries()) {
    const { text, isReleased } = values[index]!;
    yield [key.startsWith(HASHED) ? key.slice(HASHED.length) : lockFileName(key), { text, isReleased }];
  }
}
