/**
 * Fencing tokens in PostgreSQL. Uses the npm package `postgres`, but the SQL works with any client.
 *
 * {@link fencedTransaction} protects any number of statements, using the token table from `fence.sql`. The
 * token is stored per lock name, so it also protects rows that do not exist yet or have been deleted.
 *
 * @module
 */
import type { Sql, TransactionSql } from "postgres";
import { StaleTokenError } from "./stale_token_error.ts";

/** The SQLSTATE that `raise_fence` raises for a stale token. */
const STALE = "LK412";

/** The lock fields needed for fencing. You can pass a `Lock` directly. */
export interface Fenced {
  readonly name: string;
  readonly token: number;
}

/**
 * Checks the token and runs `body` in one transaction. Newer holders block until the transaction finishes.
 * Read inside a fenced transaction too: once it commits, earlier holders cannot change what you have read.
 *
 * Above READ COMMITTED, a transaction that waited for another one fails with SQLSTATE 40001. Retry it.
 *
 * @throws {StaleTokenError} if a higher token has been recorded. Nothing is written.
 */
export async function fencedTransaction<T>(
  sql: Sql,
  { name, token }: Fenced,
  body: (sql: TransactionSql) => Promise<T>,
): Promise<T> {
  try {
    const result = await sql.begin(async (transaction) => {
      await transaction`SELECT raise_fence(${name}, ${token})`;
      return { value: await body(transaction) };
    });
    return result.value;
  } catch (error) {
    if ((error as { readonly code?: unknown }).code === STALE) throw new StaleTokenError(name, token, error);
    throw error;
  }
}
