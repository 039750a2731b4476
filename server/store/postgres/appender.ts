/**
 * The shortcut for the usual commit, which replaces the head and adds one chunk.
 *
 * The general function makes its settings and reads the database's identity in every call, because a pooler
 * can change the backend at any time. A direct connection keeps its backend, so it needs both only once.
 * Whatever the shortcut does not commit is left to the function, which also finds out why.
 *
 * @module
 */
import { type DatabaseIdentity, identityOf, type Outcome, type Transaction } from "../kv/calls.ts";
import type { Connection } from "./connection.ts";
import { PREPARE_SESSION, type TableStatements } from "./statements.ts";
import { POSTGRES, POSTGRES_KEYS } from "./traits.ts";

/** The server gives up first, so that a blocked call can look for the cause. */
const LOCK_TIMEOUT_MS = POSTGRES.timeoutMsMin / 2;

/** One connection's shortcut. */
export class Appender {
  readonly connection: Connection;
  readonly #statements: TableStatements;
  /** The identity that the function has last reported on this connection, and the statement for it. */
  #known: { readonly success: Outcome; readonly statement: string } | undefined;
  #isPrepared = false;

  constructor(connection: Connection, statements: TableStatements) {
    this.connection = connection;
    this.#statements = statements;
  }

  /** Notes the identity in an outcome of the function, and returns the outcome. */
  learnFrom(outcome: Outcome): Outcome {
    if (!this.connection.isDirect || this.#isKnown(outcome)) return outcome;
    const tableOid = Number(outcome.clusterId!.split("/").at(-1));
    this.#known = {
      success: { succeeded: true, found: [undefined, undefined], revision: 0, ...identityOf(outcome) },
      statement: this.#statements.append({ tableOid, timeline: outcome.timeline }),
    };
    return outcome;
  }

  /** Resolves to undefined if nothing was committed. Rejects with a KvFault. */
  async tryAppend({ identity, when, then }: Transaction, timeoutMs: number): Promise<Outcome | undefined> {
    // A longer timeout means that the database is slow, and needs a longer lock timeout too.
    if (timeoutMs !== POSTGRES.timeoutMsMin) return undefined;
    const [expected, chunk, head] = [when[0], then[0], then[1]];
    if (when.length !== 1 || then.length !== 2 || chunk?.do !== "put" || head?.do !== "put") return undefined;
    if (expected?.key !== POSTGRES_KEYS.head || head.key !== expected.key || !expected.value) {
      return undefined;
    }
    if (!identity || !this.#isKnown(identity)) return undefined;
    if (!this.#isPrepared) await this.connection.query(PREPARE_SESSION, [LOCK_TIMEOUT_MS]);
    this.#isPrepared = true;
    const { statement, success } = this.#known!;
    const values = [expected.value, head.value, chunk.key, chunk.value];
    return (await this.connection.execute(statement, values)).rowCount === 1 ? success : undefined;
  }

  #isKnown({ clusterId, timeline }: DatabaseIdentity): boolean {
    const known = this.#known?.success;
    return known !== undefined && known.clusterId === clusterId && known.timeline === timeline;
  }
}
