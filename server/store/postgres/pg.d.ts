/**
 * The part of the `pg` driver that we use. `@types/pg` would replace Deno's types for Node with its own.
 *
 * Source: https://node-postgres.com/apis/client
 *
 * @module
 */
import type { Duplex } from "node:stream";

interface ClientConfig {
  readonly stream: () => Duplex;
  readonly ssl: false;
  readonly sslnegotiation: "postgres";
  readonly user: string;
  readonly password: () => string;
  readonly database: string;
  readonly application_name: string;
  readonly options: string | undefined;
}

export interface Result<Row> {
  readonly rows: Row[];
  /** How many rows the statement has returned or changed. */
  readonly rowCount: number | null;
}

export class Client {
  constructor(config: ClientConfig);
  connect(): Promise<void>;
  /** The process id that the server has announced. */
  readonly processID: number;
  /** With a `name`, the statement is prepared once. Without `values`, `text` may have several statements. */
  query<Row>(
    query: { text: string; values: readonly unknown[]; name: string | undefined },
  ): Promise<Result<Row>>;
  end(): Promise<void>;
  on(event: "error", listener: (error: Error) => void): void;
  on(event: "notice", listener: (notice: { readonly code?: string; readonly message: string }) => void): void;
}

/** An error that the server has sent. */
export class DatabaseError extends Error {
  /** The SQLSTATE. */
  readonly code?: string;
}
