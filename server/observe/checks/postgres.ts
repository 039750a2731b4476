/**
 * The checks of `doctor` for PostgreSQL: the assessment that `status` shows, and a test write.
 *
 * @module
 */
import { KvFault, orFault } from "../../store/kv/driver.ts";
import type { PostgresHistoryTable } from "../../store/postgres/history_table.ts";
import type { PostgresCalls, PostgresState } from "../../store/postgres/postgres_calls.ts";
import { forecastFailover, type PostgresWarning, postgresWarnings } from "../postgres_health.ts";
import { type Finding, findings } from "./finding.ts";
import { checkWrites } from "./kv.ts";

/** Creates no table, because it would belong to whichever role the operator uses. */
export async function checkPostgres(
  calls: PostgresCalls,
  history: PostgresHistoryTable | undefined,
): Promise<{ findings: Finding[]; isEmpty?: boolean }> {
  const connection = findings("connection");
  const installation = await orFault(async () => {
    await calls.connect();
    await calls.checkSolePrimary();
    return await calls.readInstallation();
  });
  if (installation instanceof KvFault) return { findings: [connection.fail(installation.message)] };
  const connected = connection.ok(`${installation.name} accepts writes, and no other server in the URL does`);
  const table = findings("table");
  if (!installation.isInstalled) {
    const missing = installation.mayCreate
      ? table.ok('"distrilock" does not exist yet; the server will create it')
      : table.fail('the role cannot create the table "distrilock"', "grant it CREATE on its schema");
    return { findings: [connected, missing], isEmpty: true };
  }
  const state = await orFault(() => calls.readState());
  if (state instanceof KvFault) return { findings: [connected, table.fail(state.message)] };
  const size = table.ok(`${Math.ceil(state.tableBytes / 2 ** 20)} MB, on PostgreSQL ${state.version}`);
  const trial = await checkWrites(calls, {
    slow: "check the latency of the disk and of the replica",
  });
  const all = [connected, size, await checkGrantees(calls), ...checkState(state), trial];
  return { findings: history ? [...all, await checkHistory(history)] : all };
}

async function checkHistory(table: PostgresHistoryTable): Promise<Finding> {
  const history = findings("history");
  const state = await orFault(() => table.inspect());
  if (state instanceof KvFault) {
    return history.warn(
      `the history needs a second connection: ${state.message}`,
      "or pass --history-size off",
    );
  }
  if (state.status === "denied") {
    return history.warn(
      'the role may not create or use the table "distrilock_history", so each server keeps its own history',
      "grant it CREATE on its schema, or SELECT, INSERT, UPDATE and DELETE on that table, and restart the servers",
    );
  }
  if (state.status === "missing") return history.ok("the active server will create its table");
  const roles = state.grantees.join(", ");
  if (roles === "") return history.ok(`${Math.ceil(state.bytes / 2 ** 20)} MB in the database`);
  return history.warn(
    `other roles have privileges on the history, which bypass the access keys: ${roles}`,
    `unless they need them, run: REVOKE ALL ON distrilock_history FROM ${roles}`,
  );
}

async function checkGrantees(calls: PostgresCalls): Promise<Finding> {
  const privileges = findings("privileges");
  const grantees = await orFault(() => calls.readGrantees());
  if (grantees instanceof KvFault) return privileges.fail(grantees.message);
  if (grantees.length === 0) return privileges.ok("the table is not granted to other roles");
  const roles = grantees.join(", ");
  return privileges.warn(
    `other roles have privileges on the table, which bypass the access keys: ${roles}`,
    `unless they need them, run: REVOKE ALL ON distrilock FROM ${roles}`,
  );
}

function checkState(state: PostgresState): Finding[] {
  const warnings = postgresWarnings(state);
  const report = (check: PostgresWarning["check"], otherwise: string) => {
    const warning = warnings.find((warning) => warning.check === check);
    return warning ? findings(check).warn(warning.text, warning.advice) : findings(check).ok(otherwise);
  };
  return [
    report("durability", "commits are flushed to disk"),
    report("failover", forecastFailover(state).failover!),
    report("vacuum", "no old transaction keeps dead rows"),
  ];
}
