/**
 * A worker with its own SQLite connection. Receives `{ value, token }` and reports whether it wrote.
 *
 * @module
 */
import { SqliteFence } from "../../../examples/fencing/sqlite.ts";
import { StaleTokenError } from "../../../examples/fencing/stale_token_error.ts";
import { openValue } from "./sqlite_value.ts";

/** A request to the worker. */
export interface SqliteWrite {
  readonly path: string;
  readonly value: string;
  readonly token: number;
}

/** The worker's response. */
export type SqliteWritten = "written" | "stale" | string;

const scope = globalThis as unknown as {
  onmessage: (event: MessageEvent<SqliteWrite>) => void;
  postMessage(response: SqliteWritten): void;
};

scope.onmessage = ({ data: { path, value, token } }) => {
  const database = openValue(path);
  try {
    new SqliteFence(database).transaction({ name: "invoice/42", token }, () => {
      // Use two statements, so that a missing transaction would let other writers interleave.
      database.exec("DELETE FROM invoice");
      database.prepare("INSERT INTO invoice (total) VALUES (?)").run(value);
    });
    scope.postMessage("written");
  } catch (error) {
    scope.postMessage(error instanceof StaleTokenError ? "stale" : String(error));
  } finally {
    database.close();
  }
};
