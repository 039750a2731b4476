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
  unprivileged,
  urlOf,
} from "./server.ts";

export const PGBOUNCER = findProgram("pgbouncer", ["/usr/sbin"]);

/** Starts a pooler that sends consecutive transactions to different backends. */
export async function startPgBouncer(
  server: PostgresServer,
): Promise<AsyncDisposable & { readonly host: string; readonly port: number; readonly url: string }> {
  const address = { host: "127.0.0.1", port: freePorts(1)[0]! };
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
    "pool_mode = transaction",
    sectionOf("reference/postgres", "PgBouncer").match(/server_login_retry = \d+/)![0],
    "min_pool_size = 3",
    "server_round_robin = 1",
  ];
  const [program, ...args] = unprivileged([PGBOUNCER!, write(`${address.port}.ini`, lines.join("\n"))]);
  const process = await startServer(program, args, { ready: /process up/, signal: "SIGKILL" });
  return { ...process, ...address, url: urlOf([address]) };
}
