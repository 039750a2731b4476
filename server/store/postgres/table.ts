/**
 * Finds the table once, and then keeps to it, whatever becomes of the `search_path`. Creates it if it is
 * missing, and explains why a statement cannot use it.
 *
 * @module
 */
import type { KvFault } from "../kv/driver.ts";
import { type Connection, sqlStateOf } from "./connection.ts";
import * as sql from "./statements.ts";

const LOCK_NOT_AVAILABLE = "55P03";
export const INSUFFICIENT_PRIVILEGE = "42501";
/** The SQLSTATEs of a missing table, function and schema. */
const NOT_INSTALLED = ["42P01", "42883", "3F000"];
/** The SQLSTATEs with which a daemon can lose the race to create them. */
export const CREATED_CONCURRENTLY: readonly string[] = ["23505", "42P07", "42710", "42723", "XX000"];
/** More would make the message unreadable. */
const BLOCKERS_MAX = 5;

/** Whether the table exists, and whether the role could create it. */
export interface Installation {
  readonly isInstalled: boolean;
  readonly mayCreate: boolean;
}

/** One daemon's table. Its methods reject with a KvFault. */
export class Table {
  /** Whether the URL sets the `search_path`. */
  readonly #isSchemaNamed: boolean;
  #schema: string | undefined;
  #statements: sql.TableStatements | undefined;

  constructor(serverOptions: string | undefined) {
    this.#isSchemaNamed = /search[_-]path=/i.test(serverOptions ?? "");
  }

  async statements(connection: Connection): Promise<sql.TableStatements> {
    if (this.#statements) return this.#statements;
    const schema = await this.schemaOf(connection);
    return this.#statements ??= sql.statementsFor(schema);
  }

  async schemaOf(connection: Connection): Promise<sql.Schema> {
    const location = await this.#locate(connection);
    this.#schema ??= location.schema;
    return location;
  }

  /** Creates nothing. */
  async readInstallation(connection: Connection): Promise<Installation> {
    const { is_installed, may_create } = await this.#locate(connection);
    return { isInstalled: is_installed, mayCreate: may_create };
  }

  /** Runs `work`, and runs it again after creating the table if that was missing. */
  async use<T>(connection: Connection, work: (statements: sql.TableStatements) => Promise<T>): Promise<T> {
    const statements = await this.statements(connection);
    try {
      return await work(statements);
    } catch (error) {
      const state = sqlStateOf(error) ?? "";
      if (state === LOCK_NOT_AVAILABLE) throw await unblock(connection, statements, error);
      if (state === INSUFFICIENT_PRIVILEGE) throw await this.#explainDenial(connection, error);
      if (!NOT_INSTALLED.includes(state)) throw error;
    }
    await this.#locate(connection);
    await connection.query(statements.create).catch((error) => {
      if (!CREATED_CONCURRENTLY.includes(sqlStateOf(error) ?? "")) throw error;
    });
    return await work(statements);
  }

  /** Rejects if there is no table, and a new one could be a mistake. */
  async #locate(connection: Connection): Promise<sql.LocationRow> {
    const [row] = await connection.query<sql.LocationRow>(sql.LOCATE, [this.#schema]);
    const { has_schema, schema, owner, owned_schema: owned } = row!;
    if (!has_schema) {
      const message = "the role needs a schema in its search_path, with USAGE and CREATE on it";
      throw connection.fault(message, "denied");
    }
    if (owner !== null || owned === null || this.#isSchemaNamed) return row!;
    const message =
      `the role already has the table "distrilock" in the schema ${owned}, so a second one in ` +
      `${schema} could grant the same locks. To use the first, put ${owned} in the role's search_path, and ` +
      `restart this server. For a separate installation, add options=-csearch_path%3D${schema} to the URL`;
    throw connection.fault(message, "unsupported");
  }

  async #explainDenial(connection: Connection, cause: unknown): Promise<unknown> {
    const { schema, owner, role, own_schema: own } = await this.#locate(connection);
    if (owner === null || owner === role) return cause;
    const create = own === null ? `CREATE SCHEMA AUTHORIZATION ${role}; ` : "";
    const message =
      `permission denied for table distrilock. The one in the schema ${schema} belongs to the ` +
      `role ${owner}. For a table of your own, run: ${create}ALTER ROLE ${role} SET search_path = ` +
      `${own ?? role}. Only to share the locks of ${owner}, grant SELECT, INSERT, UPDATE and DELETE on it`;
    return connection.fault(message, "denied", { cause });
  }
}

/** Terminates this role's idle sessions that block a call, and returns the call's fault. */
async function unblock(
  connection: Connection,
  { endStalledWriters }: sql.TableStatements,
  cause: unknown,
): Promise<KvFault> {
  const blockers = await connection.query<sql.BlockerRow>(endStalledWriters);
  if (blockers.some(({ wait_event }) => wait_event === "SyncRep")) {
    const message = "an earlier commit is waiting for the synchronous replica";
    return connection.fault(message, "unreplicated", { cause });
  }
  const sessions = blockers.slice(0, BLOCKERS_MAX).map(({ pid, application, is_waiting, is_terminated }) => {
    const state = is_terminated ? "now terminated" : is_waiting && "waiting for an exclusive lock";
    return ` (${[`process ${pid}`, application, state].filter(Boolean).join(", ")})`;
  });
  const message = `another session has locked the table "distrilock"${sessions.join("")}`;
  return connection.fault(message, "failed", { cause });
}
