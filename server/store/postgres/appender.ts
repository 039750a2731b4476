/**
 * The shortcut for the usual commit, which replaces the head and adds one chunk.
 *
 * The general function makes its settings and reads the database's identity in every call, because a pooler
 * can change the backend at any time. A direct connection keeps its backend, so it needs both only once.
 * Whatever the shortcut does not commit is left to the function, which also finds out why.
 *
 * @module
 */
import type { Commit } from "../kv/driver.ts";
import type { DatabaseIdentity } from "../kv/identity.ts";
import type { Connection } from "./connection.ts";
import { PREPARE_SESSION, type TableStatements } from "./statements.ts";
import { POSTGRES } from "./traits.ts";

/** The server gives up first, so that a blocked call can look for the cause. */
const LOCK_TIMEOUT_MS = POSTGRES.timeoutMsMin / 2;

/** One connection's shortcut. */
export class Appender {
  readonly connection: Connection;
  readonly #statements: TableStatements;
  /** The identity that the function has last reported on this connection, and the statement for it. */
  #known: { readonly identity: DatabaseIdentity; readonly statement: string } | undefined;
  #isPrepared = false;

  constructor(connection: Connection, statements: TableStatements) {
    this.connection = connection;
    this.#statements = statements;
  }

  /** Notes the identity that the function has reported. */
  learn(identity: DatabaseIdentity): void {
    if (!this.connection.isDirect || this.#isKnown(identity)) return;
    const tableOid = Number(identity.clusterId!.split("/").at(-1));
    this.#known = { identity, statement: this.#statements.append({ tableOid, timeline: identity.timeline }) };
  }

  /** Resolves to whether it has committed. Rejects with a KvFault. */
  async tryAppend({ identity, expected, head, entry, drop }: Commit, timeoutMs: number): Promise<boolean> {
    // A longer timeout means that the database is slow, and needs a longer lock timeout too.
    if (timeoutMs !== POSTGRES.timeoutMsMin || !entry || drop || !this.#isKnown(identity)) return false;
    if (!this.#isPrepared) await this.connection.query(PREPARE_SESSION, [LOCK_TIMEOUT_MS]);
    this.#isPrepared = true;
    const values = [expected, head, entry.key, entry.value];
    return (await this.connection.execute(this.#known!.statement, values)).rowCount === 1;
  }

  #isKnown({ clusterId, timeline }: DatabaseIdentity): boolean {
    const known = this.#known?.identity;
    return known !== undefined && known.clusterId === clusterId && known.timeline === timeline;
  }
}
