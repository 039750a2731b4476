/**
 * Reads and writes all tokens and values of a store, for backups.
 *
 * @module
 */
import type { MemoryStore } from "./memory_store.ts";
import type { ExportedValue } from "./values.ts";

/** What a backup reads from a store. */
export interface Contents {
  /** No fencing token has exceeded this. */
  readonly token: number;
  readonly values: readonly ExportedValue[];
  /** The locked names that the store's `list` may omit, because other daemons hold them. */
  readonly held: readonly string[];
}

/** Methods throw or reject if the store fails. */
export interface ContentStore {
  read(): Promise<Contents>;
  /**
   * Makes all later tokens exceed `floor`, and then stores the values. Resolves to false if it had to stop
   * because a lock is held. Repeating the call is harmless.
   */
  write(floor: number, values: readonly ExportedValue[]): Promise<boolean>;
}

/** Returns the contents of a store that keeps everything in its journal. */
export function memoryContents(store: MemoryStore): ContentStore {
  return {
    read: () =>
      Promise.resolve({ token: store.raiseTokens(0), values: [...store.values.export()], held: [] }),
    write(floor, values) {
      if (store.lockCount > 0) return Promise.resolve(false);
      store.raiseTokens(floor);
      for (const [fileName, value] of values) store.values.import(fileName, value);
      return Promise.resolve(true);
    },
  };
}
