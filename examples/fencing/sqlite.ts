/**
 * Fencing tokens in SQLite, using `node:sqlite` on Node or Deno. Safe across multiple processes.
 *
 * @module
 */
import type { DatabaseSync } from "node:sqlite";
import { StaleTokenError } from "./stale_token_error.ts";

const TABLE =
  "CREATE TABLE IF NOT EXISTS fence (name TEXT PRIMARY KEY, token INTEGER NOT NULL) WITHOUT ROWID";

/** Checks and updates the token atomically. */
const RAISE = `INSERT INTO fence (name, token) VALUES (?, ?)
  ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE token <= excluded.token`;

/** Tracks the highest token per lock name, in the same database as the protected data. */
export class SqliteFence {
  readonly #database: DatabaseSync;

  constructor(database: DatabaseSync) {
    this.#database = database;
    database.exec(TABLE);
  }

  /**
   * Records the token.
   *
   * @throws {StaleTokenError} if a higher token has been recorded.
   */
  raise(name: string, token: number): void {
    const { changes } = this.#database.prepare(RAISE).run(name, token);
    if (changes === 0) throw new StaleTokenError(name, token);
  }

  /**
   * Checks the token and runs `body` in one transaction. `body` must be synchronous, because the transaction
   * commits when it returns. Read inside a fenced transaction too: once it commits, earlier holders cannot
   * change what you have read.
   *
   * @throws {StaleTokenError} if a higher token has been recorded. Nothing is written.
   */
  transaction<T>(lock: { readonly name: string; readonly token: number }, body: () => T): T {
    // IMMEDIATE takes the write lock now, waiting up to busy_timeout, and holds it until commit.
    this.#database.exec("BEGIN IMMEDIATE");
    try {
      this.raise(lock.name, lock.token);
      const result = body();
      this.#database.exec("COMMIT");
      return result;
    } catch (error) {
      this.#database.exec("ROLLBACK");
      throw error;
    }
  }
}
