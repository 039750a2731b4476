/**
 * One connection to one PostgreSQL server, through the `pg` driver.
 *
 * Source: PostgreSQL manual, "PostgreSQL Error Codes".
 *
 * @module
 */
import type { Duplex } from "node:stream";
// @ts-types="./pg.d.ts"
import { Client, DatabaseError, type Result } from "pg";
import { type FaultReason, KvFault } from "../kv/driver.ts";
import { hostText, openSocket, type PostgresHost, type SocketOptions } from "./socket.ts";
import { DESCRIBE_SERVER, READ_VERSION, type ServerRow } from "./statements.ts";

/** The errors that an operator can fix, by SQLSTATE. */
const KNOWN_ERRORS: Readonly<Record<string, readonly [FaultReason, advice: string]>> = {
  "25006": ["read-only", "Use the primary, or list all servers in the URL"],
  "28000": ["denied", "Check the user and the sslmode in the URL, and the server's pg_hba.conf"],
  "28P01": ["denied", "Check the user and the password"],
  "3D000": ["unsupported", "Create the database, or correct its name in the URL"],
  "3F000": ["denied", "The role needs a schema in its search_path, with USAGE and CREATE on it"],
  "42501": ["denied", "The role needs CREATE on its schema"],
  "42704": ["unsupported", 'Check "options" in the URL'],
  "53100": ["no-space", "Free some space on the database's disk"],
  "53300": ["too-many-connections", "Each distrilock server needs one connection, and the history one more"],
};

/**
 * Returns the SQLSTATE that PostgreSQL would have sent. A workaround: PgBouncer has one code for all errors,
 * so only the text tells a wrong password from an outage.
 */
function effectiveSqlState({ code = "", message }: DatabaseError): string {
  if (code !== "08P01") return code;
  if (/authentication failed|no such user/.test(message)) return "28P01";
  if (/no such database/.test(message)) return "3D000";
  return /unsupported startup parameter/.test(message) ? "42704" : code;
}

export interface ConnectionOptions extends SocketOptions {
  readonly user: string;
  /** Called for each new connection, so that the password can be rotated. */
  readonly password: () => string | undefined;
  readonly database: string;
  readonly applicationName: string;
  /** libpq's `options`, such as `-csearch_path=locks`. */
  readonly serverOptions: string | undefined;
}

/** Returns the SQLSTATE of the error that the server has sent, if that is the cause of a fault. */
export function sqlStateOf(error: unknown): string | undefined {
  return error instanceof KvFault && error.cause instanceof DatabaseError ? error.cause.code : undefined;
}

/** Whether a login has failed because of its password. */
export function isWrongPassword(error: unknown): error is KvFault {
  const cause = error instanceof KvFault ? error.cause : undefined;
  return cause instanceof DatabaseError && effectiveSqlState(cause) === "28P01";
}

/** Runs one statement at a time. Its methods reject with a KvFault that names the server. */
export class Connection {
  readonly server: PostgresHost;
  readonly #ending = new AbortController();
  #client: Client | undefined;
  #stream: Duplex | undefined;
  #isBusy = true;
  #isClosing = false;
  /** The name of each prepared statement. Undefined behind a pooler. */
  #prepared: Map<string, string> | undefined;
  /** The warning that the current statement has raised. */
  #warning: string | undefined;

  constructor(server: PostgresHost) {
    this.server = server;
  }

  get isClosed(): boolean {
    return this.#isClosing || this.#ending.signal.aborted;
  }

  /** Whether all statements reach the same backend, which they need not behind a pooler. */
  get isDirect(): boolean {
    return this.#prepared !== undefined;
  }

  /** Logs in, and resolves to a description of the server. Closes the connection on failure. */
  async open(options: ConnectionOptions): Promise<ServerRow> {
    try {
      const stream = this.#stream = await openSocket(this.server, options, this.#ending.signal);
      const client = this.#client = createClient(stream, options);
      client.on("error", (error) => this.#ending.abort(error));
      // Class 00 is for notices. The severity cannot be used, because it is translated.
      client.on("notice", ({ code, message }) => {
        if (!code?.startsWith("00")) this.#warning = message;
      });
      await client.connect();
    } catch (error) {
      const fault = this.#faultOf(error, false);
      this.#ending.abort(fault);
      throw fault;
    }
    const server = await this.describe().catch((error) => this.#identify(error));
    // Behind a pooler, the next call may reach a backend that lacks our prepared statements. A pooler gives
    // itself away by announcing a process id of its own.
    if (server.pid === this.#client.processID) this.#prepared = new Map();
    return server;
  }

  async describe(): Promise<ServerRow> {
    return (await this.query<ServerRow>(DESCRIBE_SERVER))[0]!;
  }

  /** Rejects with a clearer fault than `cause` if the server is not PostgreSQL. */
  async #identify(cause: unknown): Promise<never> {
    if (sqlStateOf(cause) === undefined) throw cause;
    const [row] = await this.query<{ version: string }>(READ_VERSION).catch(() => []);
    if (!row?.version.startsWith("CockroachDB")) throw cause;
    const message = "this is CockroachDB, which lacks the functions that we need to notice lost commits. " +
      "Use PostgreSQL 14 or later, or etcd";
    throw this.fault(message, "unsupported", { cause });
  }

  async query<Row>(text: string, values: readonly unknown[] = []): Promise<Row[]> {
    return (await this.execute<Row>(text, values)).rows;
  }

  /**
   * Resolves once the server is ready for the next statement, which it is only after the commit.
   *
   * If the commit's wait for a synchronous replica is cancelled, the statement succeeds although the replica
   * may never get it. The warning that says so has no code of its own, so any warning is a failure.
   */
  async execute<Row>(text: string, values: readonly unknown[]): Promise<Result<Row>> {
    const name = values.length > 0 ? this.#prepared?.getOrInsert(text, `s${this.#prepared.size}`) : undefined;
    this.#warning = undefined;
    this.#isBusy = true;
    try {
      const result = await this.#client!.query<Row>({ text, values, name });
      if (this.#warning === undefined) return result;
      throw new KvFault(this.#warning, { ambiguous: true, reason: "unreplicated" });
    } catch (error) {
      throw this.#faultOf(error, true);
    } finally {
      this.#isBusy = false;
    }
  }

  /** Fails any running statement with `reason`. The server may still commit it. Idempotent. */
  close(reason = "the connection was closed"): void {
    const abort = () => this.#ending.abort(new Error(reason));
    if (this.#isBusy || this.isClosed) return abort();
    this.#isClosing = true;
    // Without the Terminate message, the server would log an error.
    this.#stream!.once("finish", abort);
    void this.#client!.end();
  }

  /** Returns a fault that names the server. */
  fault(message: string, reason: FaultReason, { ambiguous = false, cause }: FaultOptions = {}): KvFault {
    return new KvFault(`PostgreSQL at ${hostText(this.server)}: ${message}`, { ambiguous, reason, cause });
  }

  #faultOf(error: unknown, ambiguous: boolean): KvFault {
    if (error instanceof KvFault) return this.fault(error.message, error.reason, { ambiguous, cause: error });
    if (error instanceof DatabaseError) {
      const [reason, advice] = KNOWN_ERRORS[effectiveSqlState(error)] ?? ["failed"];
      return this.fault(advice ? `${error.message}. ${advice}` : error.message, reason, {
        ambiguous,
        cause: error,
      });
    }
    const cause = this.#ending.signal.reason ?? error;
    // The error of a host with several addresses has no message of its own.
    const first = cause instanceof AggregateError ? cause.errors[0] : cause;
    const reason = cause instanceof Deno.errors.NotCapable ? "unsupported" : "failed";
    return this.fault(first instanceof Error ? first.message : `${first}`, reason, { ambiguous, cause });
  }
}

interface FaultOptions {
  readonly ambiguous?: boolean;
  readonly cause?: unknown;
}

function createClient(stream: Duplex, options: ConnectionOptions): Client {
  const { user, database, applicationName, serverOptions } = options;
  return new Client({
    stream: () => adaptToDriver(stream),
    ssl: false,
    sslnegotiation: "postgres",
    user,
    database,
    application_name: applicationName,
    options: serverOptions,
    password() {
      const password = options.password();
      if (password !== undefined) return password;
      const message = "the server requires a password. Put it in the URL, or use --postgres-password-file";
      throw new KvFault(message, { ambiguous: false, reason: "denied" });
    },
  });
}

/** The driver expects a socket that it still has to connect. */
function adaptToDriver(stream: Duplex): Duplex {
  const emit = stream.emit.bind(stream);
  return Object.assign(stream, {
    setNoDelay() {},
    connect: () => queueMicrotask(() => emit("connect")),
    // The driver's parser throws in its listener, as for a login with GSSAPI. That would end the process.
    emit(event: string, ...args: unknown[]): boolean {
      try {
        return emit(event, ...args);
      } catch (cause) {
        if (event !== "data" || !(cause instanceof Error)) throw cause;
        const message =
          `unsupported response (${cause.message}). Check the port, and use a password to log in`;
        stream.destroy(new KvFault(message, { ambiguous: true, reason: "failed", cause }));
        return true;
      }
    },
  });
}
