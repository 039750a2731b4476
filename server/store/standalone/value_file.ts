/**
 * The values of a standalone directory: a map in memory, with every change appended to one file.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Log } from "../../runtime/log.ts";
import { lockFileName, lockNameOf } from "../directory/lock_files.ts";
import type { RecordFile } from "./files.ts";
import { type JournalRecord, type Row, VALUES_TABLE } from "../journal/records.ts";
import { Replay } from "../journal/replay.ts";
import type { StoredValue, Values } from "../memory_store.ts";

/**
 * A value's key is its lock name. A value imported from a lock file whose name is a hash has no known lock
 * name, so its key is this prefix and the file name.
 */
const HASHED = "\0";

/** Values that survive a restart. */
export class ValueFile implements Values {
  readonly #file: RecordFile<JournalRecord>;
  readonly #log: Log;
  readonly #values = new Map<string, StoredValue>();
  readonly #replay = new Replay();
  #hasHashedKeys = false;
  #needsSync = false;

  constructor(file: RecordFile<JournalRecord>, log: Log) {
    this.#file = file;
    this.#log = log;
    this.#replay.tables.set(VALUES_TABLE, this.#values);
    for (const record of file.recover()) this.#apply(record);
  }

  get size(): number {
    return this.#values.size;
  }

  get(name: string): StoredValue | undefined {
    return this.#values.get(this.#keyOf(name));
  }

  put(name: string, value: StoredValue | undefined): Fault | undefined {
    const key = this.#keyOf(name);
    try {
      if (this.#file.needsCompaction) {
        this.#file.beginCompaction([...this.#replay.records()]);
        this.#file.finishCompaction();
      }
      this.#write(key, value);
      // Losing the record of a release is safe, because the value is then marked invalid.
      this.#needsSync ||= value?.isReleased === false;
      return undefined;
    } catch (error) {
      this.#file.abortCompaction();
      this.#log.warn("directory.failed", { error });
      const message = `Cannot set the value of "${name}": writing it failed. Check the server's disk.`;
      return { code: "STORE_UNAVAILABLE", message };
    }
  }

  /** Stores the value of a lock file. */
  import(fileName: string, value: StoredValue): void {
    this.#write(lockNameOf(fileName) ?? HASHED + fileName, value);
  }

  /** Yields each value with the name of its lock file. */
  *export(): Generator<[fileName: string, value: StoredValue]> {
    for (const [key, value] of this.#values) {
      yield [key.startsWith(HASHED) ? key.slice(HASHED.length) : lockFileName(key), value];
    }
  }

  sync(): void {
    this.#file.sync();
    this.#needsSync = false;
  }

  /** Syncs new values. Otherwise a power failure could bring back an older one, marked as valid. */
  commit(): void {
    if (this.#needsSync) this.sync();
  }

  #keyOf(name: string): string {
    if (!this.#hasHashedKeys) return name;
    const key = HASHED + lockFileName(name);
    return this.#values.has(key) ? key : name;
  }

  #write(key: string, value: StoredValue | undefined): void {
    const row = { table: VALUES_TABLE, key, value };
    this.#file.append([row]);
    this.#apply(row);
  }

  #apply(record: JournalRecord): void {
    this.#replay.apply(record);
    this.#hasHashedKeys ||= (record as Row).key.startsWith(HASHED);
  }
}
