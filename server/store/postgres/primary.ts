/**
 * Finds the primary among the servers of a URL, and keeps one connection to it.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { type FaultReason, KvFault } from "../kv/calls.ts";
import { Connection, type ConnectionOptions, sqlStateOf } from "./connection.ts";
import { hostText, type PostgresHost } from "./socket.ts";
import { PROBE_TIMELINE, type ServerRow } from "./statements.ts";

const VERSION_MIN = 14;
/** Each login starts a process on the server, so a daemon must not retry in a tight loop. */
const CONNECT_INTERVAL_MS = 500;
/** How long a takeover waits for the other servers. One that is silent counts as down. */
const RIVAL_TIMEOUT_MS = 1_000;
/** The SQLSTATEs of a function that is missing, forbidden, or not implemented by a managed service. */
const UNAVAILABLE_FUNCTION = ["42883", "42501", "0A000", "55000"];

export interface PrimaryOptions extends ConnectionOptions {
  readonly hosts: readonly PostgresHost[];
  /** The time for one attempt to connect and log in. */
  readonly connectTimeoutMs: number;
  readonly hasLosslessFailover: boolean;
  /** Whether to accept a server with `fsync = off`. */
  readonly force: boolean;
}

/** A connection to a writable server that is safe for locks. */
export interface Link {
  readonly connection: Connection;
  readonly server: ServerRow;
  /** False on a service that does not show its timeline. */
  readonly hasTimeline: boolean;
}

export class Primary {
  readonly #options: PrimaryOptions;
  readonly #closing = new AbortController();
  /** The connections that are logging in. */
  readonly #opening = new Set<Connection>();
  #link: Link | undefined;
  #connecting: Promise<Link> | undefined;
  #attemptedMs = -Infinity;

  constructor(options: PrimaryOptions) {
    this.#options = options;
  }

  /**
   * Resolves to the current link, or to a new one. Rejects with a KvFault. Callers share one attempt, which
   * outlasts their timeouts, so that they neither pile up connections nor keep a slow login from finishing.
   */
  connect(): Promise<Link> {
    if (this.#link && !this.#link.connection.isClosed) return Promise.resolve(this.#link);
    return this.#connecting ??= this.#findPrimary().finally(() => this.#connecting = undefined);
  }

  /** Asks all servers at once, because a former primary whose host is down would not respond at all. */
  async #findPrimary(): Promise<Link> {
    const { signal } = this.#closing;
    const waitMs = this.#attemptedMs + CONNECT_INTERVAL_MS - performance.now();
    // The sleep rejects only if the signal is aborted.
    if (waitMs > 0) await sleep(waitMs, undefined, { signal }).catch(() => {});
    if (signal.aborted) throw new KvFault("the client was closed", { ambiguous: false, reason: "failed" });
    this.#attemptedMs = performance.now();
    const attempts = this.#options.hosts.map((host) =>
      this.#open(host, this.#options.connectTimeoutMs, (connection) => this.#logInToPrimary(connection))
    );
    const link = this.#link = await Promise.any(attempts).catch(({ errors }: AggregateError) => {
      throw combine(errors);
    });
    for (const attempt of attempts) {
      attempt.then((other) => other === link || other.connection.close(), () => {});
    }
    if (signal.aborted) this.disconnect();
    return link;
  }

  /** Runs `logIn` on a new connection, and closes that if `logIn` fails or takes too long. */
  async #open<T>(
    host: PostgresHost,
    timeoutMs: number,
    logIn: (connection: Connection) => Promise<T>,
  ): Promise<T> {
    const connection = new Connection(host);
    const timer = setTimeout(() => connection.close(`no response within ${timeoutMs} ms`), timeoutMs);
    this.#opening.add(connection);
    try {
      return await logIn(connection);
    } catch (error) {
      connection.close();
      throw error;
    } finally {
      clearTimeout(timer);
      this.#opening.delete(connection);
    }
  }

  async #logInToPrimary(connection: Connection): Promise<Link> {
    const server = await connection.open(this.#options);
    if (server.is_read_only) {
      const message =
        "the server is read-only, like a replica. Use the primary, or list all servers in the URL";
      throw connection.fault(message, "read-only");
    }
    if (server.version_number < VERSION_MIN * 10_000) {
      throw connection.fault(`distrilock requires version ${VERSION_MIN} or later`, "unsupported");
    }
    if (!server.has_fsync && !this.#options.force) {
      const message = "fsync is off, so a crash could lose locks unnoticed. Turn it on, or pass --force";
      throw connection.fault(message, "unsupported");
    }
    return { connection, server, hasTimeline: await this.#probeTimeline(connection) };
  }

  async #probeTimeline(connection: Connection): Promise<boolean> {
    try {
      await connection.query(PROBE_TIMELINE);
      return true;
    } catch (cause) {
      if (!UNAVAILABLE_FUNCTION.includes(sqlStateOf(cause) ?? "")) throw cause;
      if (this.#options.hasLosslessFailover) return false;
      const message =
        "pg_walfile_name() is not available, so a failover would go unnoticed. If a failover of " +
        "this database cannot lose commits, pass --postgres-lossless-failover";
      throw connection.fault(message, "unsupported", { cause });
    }
  }

  /** Rejects with a KvFault if another server accepts writes too. Daemons could become active on each. */
  async checkIsSole(): Promise<void> {
    if (this.#options.hosts.length === 1) return;
    const { connection: own, server: { started } } = await this.connect();
    const isRival = async (connection: Connection) => {
      const other = await connection.open(this.#options);
      connection.close();
      return !other.is_read_only && other.started !== started;
    };
    const others = this.#options.hosts.filter((host) => host !== own.server);
    const results = await Promise.allSettled(
      others.map((host) => this.#open(host, RIVAL_TIMEOUT_MS, isRival)),
    );
    const rival = others[results.findIndex((result) => result.status === "fulfilled" && result.value)];
    if (!rival) return;
    const message = `${hostText(rival)} accepts writes too, so no server takes over. Stop the former primary`;
    throw own.fault(message, "two-primaries");
  }

  /** Closes the current link, so that {@link connect} looks for the primary again. */
  disconnect(): void {
    this.#link?.connection.close();
    this.#link = undefined;
  }

  close(): void {
    this.#closing.abort();
    for (const connection of this.#opening) connection.close();
    this.disconnect();
  }
}

/** Joins the failures of all servers. A replica's refusal is expected, so it explains the least. */
function combine(errors: readonly unknown[]): unknown {
  const faults = errors.filter((error) => error instanceof KvFault);
  if (faults.length < errors.length) return errors.find((error) => !(error instanceof KvFault));
  if (faults.length === 1) return faults[0];
  const reasons: FaultReason[] = faults.map(({ reason }) => reason).filter((reason) =>
    reason !== "read-only"
  );
  const reason = reasons.find((reason) => reason !== "failed") ?? reasons[0] ?? "read-only";
  return new KvFault(faults.map(({ message }) => message).join(". "), { ambiguous: false, reason });
}
