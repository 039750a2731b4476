/**
 * A real PgBouncer in transaction mode.
 *
 * @module
 */
import { findProgram, startServer } from "../fencing/program.ts";
import { sectionOf } from "../guides.ts";
import { freePorts } from "../ports.ts";
import {
  DATABASE,
  giveToServer,
  PASSWORD,
  type PostgresServer,
  ROLE,
  runSql,
  unprivileged,
  urlOf,
} from "./server.ts";

export const PGBOUNCER = findProgram("pgbouncer", ["/usr/sbin"]);

export interface PgBouncer extends AsyncDisposable {
  readonly host: string;
  readonly port: number;
  readonly url: string;
  /** Runs `work` while the pooler keeps its clients waiting, and has no connection to the server. */
  whilePaused(work: () => Promise<unknown>): Promise<void>;
}

/** Starts a pooler that sends consecutive transactions to different backends. */
export async function startPgBouncer(server: PostgresServer, port = freePorts(1)[0]!): Promise<PgBouncer> {
  const address = { host: "127.0.0.1", port };
  const write = (name: string, text: string) => {
    Deno.writeTextFileSync(`${server.directory}/${name}`, text);
    return giveToServer(`${server.directory}/${name}`);
  };
  const lines = [
    "[databases]",
    `${DATABASE} = host=${server.host} port=${server.port}`,
    "[pgbouncer]",
    `listen_addr = ${address.host}`,
    `listen_port = ${address.port}`,
    "unix_socket_dir =",
    "auth_type = scram-sha-256",
    `auth_file = ${write("users.txt", `"${ROLE}" "${PASSWORD}"\n`)}`,
    `admin_users = ${ROLE}`,
    "pool_mode = transaction",
    sectionOf("reference/postgres", "PgBouncer").match(/server_login_retry = \d+/)![0],
    "min_pool_size = 3",
    "server_round_robin = 1",
  ];
  const [program, ...args] = unprivileged([PGBOUNCER!, write(`${address.port}.ini`, lines.join("\n"))]);
  const process = await startServer(program, args, { ready: /process up/, signal: "SIGKILL" });
  const url = urlOf([address]);
  const command = (text: string) => runSql(url.replace(/[^/]*$/, "pgbouncer"), text);
  const whilePaused = async (work: () => Promise<unknown>) => {
    await command("PAUSE");
    await work();
    await command("RESUME");
  };
  return { ...process, ...address, url, whilePaused };
}
