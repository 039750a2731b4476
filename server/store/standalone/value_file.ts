/**
 * The values of a standalone directory: a map in memory, with every change appended to one file.
 *
 * @module
 */
import type { Fault } from "../../../client/protocol/codes.ts";
import type { Log } from "../../runtime/log.ts";
import type { RecordFile } from "./files.ts";
import { type JournalRecord, VALUES_TABLE } from "../journal/records.ts";
import { Replay } from "../journal/replay.ts";
import { type StoredValue, Values } from "../values.ts";

/** Values that survive a restart. */
export class ValueFile extends Values {
  readonly #file: RecordFile<JournalRecord>;
  readonly #log: Log;
  readonly #replay: Replay;
  #needsSync = false;

  constructor(file: RecordFile<JournalRecord>, log: Log, bytesMax?: number) {
    const rows = new Map<string, StoredValue>();
    const replay = new Replay();
    replay.tables.set(VALUES_TABLE, rows);
    for (const record of file.recover()) replay.apply(record);
    super(rows, bytesMax);
    this.#file = file;
    this.#log = log;
    this.#replay = replay;
  }

  override put(name: string, value: StoredValue | undefined): Fault | undefined {
    try {
      if (this.#file.needsCompaction) {
        this.#file.beginCompaction([...this.#replay.records()]);
        this.#file.finishCompaction();
      }
      super.put(name, value);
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

  override sync(): void {
    this.#file.sync();
    this.#needsSync = false;
  }

  /** Syncs new values. Otherwise a power failure could bring back an older one, marked as valid. */
  commit(): void {
    if (this.#needsSync) this.sync();
  }

  protected override write(key: string, value: StoredValue | undefined): void {
    this.#file.append([{ table: VALUES_TABLE, key, value }]);
    super.write(key, value);
  }
}
