/**
 * Fencing tokens in PostgreSQL. Uses the npm package `postgres`, but the SQL works with any client.
 *
 * {@link fencedTransaction} protects any number of statements, using the token table from `fence.sql`. {@link
 * fencedUpsert} protects a single row and only needs a token column.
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

/**
 * Writes one row of
 * `CREATE TABLE setting (name text PRIMARY KEY, value text NOT NULL, token bigint NOT NULL)`.
 *
 * @throws {StaleTokenError} if the row has a higher token. Nothing is written.
 */
export async function fencedUpsert(sql: Sql, { name, token }: Fenced, value: string): Promise<void> {
  const { count } = await sql`
    INSERT INTO setting AS s (name, value, token) VALUES (${name}, ${value}, ${token})
    ON CONFLICT (name) DO UPDATE SET value = excluded.value, token = excluded.token
    WHERE s.token <= excluded.token`;
  if (count === 0) throw new StaleTokenError(name, token);
}
