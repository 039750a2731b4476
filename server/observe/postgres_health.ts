/**
 * Decides what the state of PostgreSQL means, for the health report and for `doctor`. Pure.
 *
 * @module
 */
import type { PostgresHealth } from "../../client/protocol/messages.ts";
import type { PostgresState } from "../store/postgres/postgres_calls.ts";

/** With this many versions of the head, a write takes about twice as long. */
const DEAD_ROWS_MAX = 20_000;

/** Something about PostgreSQL that needs attention. */
export interface PostgresWarning {
  readonly check: "durability" | "failover" | "vacuum";
  /** A sentence without its period. Notifications compare it, so it has no figures that keep changing. */
  readonly text: string;
  /** The remedy, which only `doctor` prints. */
  readonly advice: string;
}

export function describePostgresHealth(state: PostgresState): PostgresHealth {
  const { name, version, timeline, isSynchronous, hasLosslessFailover, tableBytes } = state;
  return { name, version, timeline, synchronous: isSynchronous, lossless: hasLosslessFailover, tableBytes };
}

export function postgresWarnings(state: PostgresState): PostgresWarning[] {
  const { hasFsync, hasLosslessFailover, isSynchronous, deadRows, oldestSession } = state;
  const warnings: PostgresWarning[] = [];
  if (!hasFsync) {
    const text = "PostgreSQL runs with fsync off, so a crash of its host could lose locks unnoticed";
    warnings.push({ check: "durability", text, advice: "turn fsync on" });
  }
  if (hasLosslessFailover && !isSynchronous) {
    warnings.push({
      check: "failover",
      text: "--postgres-lossless-failover is set, but PostgreSQL's synchronous_standby_names is empty",
      advice: "use synchronous replication or remove the option, unless the storage itself is replicated",
    });
  }
  // On a busy server, an ordinary query can be as old. It matters only if the versions pile up.
  if (oldestSession && Math.min(oldestSession.age, deadRows) > DEAD_ROWS_MAX) {
    const { pid, application } = oldestSession;
    const session = application === "" ? `process ${pid}` : `process ${pid}, ${application}`;
    warnings.push({
      check: "vacuum",
      text:
        `An old transaction in PostgreSQL (${session}) keeps dead rows from being removed, which slows down locking`,
      advice: "end that transaction, and give distrilock a database of its own",
    });
  }
  return warnings;
}
