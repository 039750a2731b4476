/**
 * Decides what the state of PostgreSQL means, for the health report and for `doctor`. Pure.
 *
 * @module
 */
import type { PostgresHealth } from "../../client/protocol/messages.ts";
import { REPLICA_MEMORY_MS } from "../store/kv/failover/heads.ts";
import { failoverMsWithin } from "../store/kv/failover/proof.ts";
import type { PostgresState } from "../store/postgres/postgres_calls.ts";

/** With this many versions of the head, a write takes about twice as long. */
const DEAD_ROWS_MAX = 20_000;

const SAME_DISK = "A service that moves the disk to another host only restarts the database.";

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
  const replication = { synchronous: isSynchronous, lossless: hasLosslessFailover };
  return { name, version, timeline, ...replication, ...forecastFailover(state), tableBytes };
}

/** Says what the next failover will cost. The head shows the options of the active daemon. */
export function forecastFailover(
  { head, isSynchronous, isAurora }: PostgresState,
): Pick<PostgresHealth, "failover" | "failoverMax"> {
  if (head?.hasLosslessFailover) {
    const regions = isAurora ? ' After one to another region, run "distrilock repair --rolled-back".' : "";
    return { failover: `A failover keeps all locks, because --postgres-lossless-failover is set.${regions}` };
  }
  const failoverMax = head?.guard && failoverMsWithin(head.guard);
  if (!failoverMax) {
    const cause =
      head?.replicaSeenAtMs === undefined || head.writtenAtMs! - head.replicaSeenAtMs >= REPLICA_MEMORY_MS
        ? "the active server has seen no replica"
        : "--default-grace is too short";
    return { failover: `A failover ends all locks and pauses grants, because ${cause}. ${SAME_DISK}` };
  }
  const otherwise = isSynchronous
    ? "Replication is synchronous, so consider --postgres-lossless-failover."
    : "If the active server fails too, the latest leases and job records can be lost, because replication is asynchronous.";
  const failover =
    `A failover of up to ${
      failoverMax / 1_000
    } s keeps the locks, except short TTLs and leaders. A longer one ends them and pauses ` +
    `grants, so set --default-grace to twice your failover time plus 10 s. ${otherwise}`;
  return { failover, failoverMax };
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
