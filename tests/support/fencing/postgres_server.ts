/**
 * A private PostgreSQL server. Listens on a Unix socket to avoid port conflicts.
 *
 * @module
 */
import postgres, { type Sql } from "postgres";
import { findProgram, startServer } from "./program.ts";

const FOLDERS = [19, 18, 17, 16, 15, 14, 13].map((version) => `/usr/lib/postgresql/${version}/bin`);
/** PostgreSQL refuses to run as root. */
const NOBODY = 65_534;

/** The server binary (Debian package `postgresql`), if installed. `TEST_POSTGRES` names another one. */
export const POSTGRES = Deno.env.get("TEST_POSTGRES") ?? findProgram("postgres", FOLDERS);

/** A running server. */
export interface PostgresServer extends AsyncDisposable {
  readonly pid: number;
  /** Creates an empty database. */
  create(): Promise<PostgresDatabase>;
}

export interface PostgresDatabase extends AsyncDisposable {
  /** Opens a connection, which closes when the database or the server is disposed. */
  connect(): Sql;
}

/** Initializes and starts a server in a directory. `more` overrides the default settings. */
export async function startPostgres(
  directory: string,
  more: readonly string[] = [],
): Promise<PostgresServer> {
  const uid = Deno.uid() === 0 ? NOBODY : undefined;
  if (uid !== undefined) Deno.chownSync(directory, uid, null);
  const data = `${directory}/data`;
  const initdb = new Deno.Command(POSTGRES!.replace(/postgres$/, "initdb"), {
    args: ["-D", data, "-U", "test", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync"],
    cwd: directory,
    ...(uid === undefined ? {} : { uid }),
  });
  const { success, stderr } = await initdb.output();
  if (!success) throw new Error(`initdb failed: ${new TextDecoder().decode(stderr)}`);
  const settings = [
    "listen_addresses=",
    `unix_socket_directories=${directory}`,
    "fsync=off",
    "max_connections=100",
    ...more,
  ];
  const args = ["-D", data, ...settings.flatMap((setting) => ["-c", setting])];
  const stack = new AsyncDisposableStack();
  const { pid } = stack.use(
    await startServer(POSTGRES!, args, { ready: /ready to accept connections/, signal: "SIGINT", uid }),
  );
  const connect = (database: string, owner: AsyncDisposableStack) => {
    const sql = postgres({ host: directory, username: "test", database, max: 1, onnotice: () => {} });
    owner.defer(() => sql.end());
    return sql;
  };
  const administrator = connect("postgres", stack);
  let databases = 0;
  return {
    pid,
    async create() {
      const name = `case_${++databases}`;
      await administrator.unsafe(`CREATE DATABASE ${name}`);
      const connections = stack.use(new AsyncDisposableStack());
      return {
        connect: () => connect(name, connections),
        [Symbol.asyncDispose]: () => connections.disposeAsync(),
      };
    },
    [Symbol.asyncDispose]: () => stack.disposeAsync(),
  };
}
