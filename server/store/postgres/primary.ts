/**
 * Finds the primary among the servers of a URL, and keeps one connection to it. Each address of a host counts
 * as a server.
 *
 * @module
 */
import { setTimeout as sleep } from "node:timers/promises";
import { within } from "../../runtime/within.ts";
import { type FaultReason, KvFault, orFault } from "../kv/driver.ts";
import { Connection, type ConnectionOptions, sqlStateOf } from "./connection.ts";
import type { Denials } from "./denials.ts";
import type { SurveyOptions } from "./servers.ts";
import { addressText, hostText, isLocal, type PostgresHost, serversOf } from "./socket.ts";
import { PROBE_TIMELINE, type ServerRow } from "./statements.ts";

const VERSION_MIN = 14;
/** Each login starts a process on the server, so a daemon must not retry in a tight loop. */
const CONNECT_INTERVAL_MS = 500;
/** The SQLSTATEs of a function that is missing, forbidden, or not implemented by a managed service. */
export const UNAVAILABLE_FUNCTION: readonly string[] = ["42883", "42501", "0A000", "55000"];

export interface PrimaryOptions extends ConnectionOptions {
  readonly hosts: readonly PostgresHost[];
  /** The time for one attempt to connect and log in. */
  readonly connectTimeoutMs: number;
  readonly hasLosslessFailover: boolean;
  /** Shared by all connections of a daemon. */
  readonly denials: Denials;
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
  /** The connections that are logging in, or being visited. */
  readonly #opening = new Set<Connection>();
  #link: Link | undefined;
  #connecting: Promise<Link> | undefined;
  #attemptedMs = -Infinity;
  /** The server of the last link. */
  #last: Link | undefined;
  /** The addresses that have last led to the same server as the link, such as those of two poolers. */
  readonly #aliases = new Set<string>();
  /** The start time of a server that the next link should not go to. */
  #avoided: string | undefined;

  constructor(options: PrimaryOptions) {
    this.#options = options;
  }

  get isConnected(): boolean {
    return this.#link?.connection.isClosed === false;
  }

  /**
   * Resolves to the current link, or to a new one. Rejects with a KvFault. Callers share one attempt, which
   * outlasts their timeouts, so that they neither pile up connections nor keep a slow login from finishing.
   */
  connect(): Promise<Link> {
    if (this.isConnected) return Promise.resolve(this.#link!);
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
    const link = this.#link = this.#last = await this.#openFirst();
    if (signal.aborted) this.disconnect();
    return link;
  }

  /** Resolves to the first link, or to one to the avoided server once all others have failed. */
  #openFirst(): Promise<Link> {
    const avoided = this.#avoided;
    this.#avoided = undefined;
    const { promise, resolve, reject } = Promise.withResolvers<Link>();
    const errors: unknown[] = [];
    let chosen: Link | undefined;
    let fallback: Link | undefined;
    const offer = (link: Link) => {
      if (chosen) return link.connection.close();
      fallback?.connection.close();
      fallback = link.server.started === avoided ? link : undefined;
      if (!fallback) resolve(chosen = link);
    };
    const fail = (error: unknown) => void errors.push(error);
    const tryOnce = (server: PostgresHost) =>
      this.#open(server, (connection) => this.#logInToPrimary(connection)).then(
        offer,
        (error: Error) => error,
      );
    const firstRound = this.#options.hosts.map(async (host) =>
      (await this.#resolve(host).catch(fail) ?? []).map((server) => ({ server, result: tryOnce(server) }))
    );
    const allTried = Promise.all(
      firstRound.map(async (tries) => await Promise.all((await tries).map(({ result }) => result))),
    );
    // A replica may be promoted while the login to a dead primary waits for its timeout.
    const keepTrying = async ({ server, result }: Awaited<typeof firstRound[number]>[number]) => {
      let error = await result;
      while (error instanceof KvFault && isRefusal(error)) {
        if (await within(allTried, CONNECT_INTERVAL_MS) || chosen) break;
        error = await tryOnce(server);
      }
      if (error) fail(error);
    };
    const attempts = firstRound.map(async (tries) => await Promise.all((await tries).map(keepTrying)));
    void Promise.all(attempts).then(() => fallback ? resolve(fallback) : chosen || reject(combine(errors)));
    return promise;
  }

  /** Rejects with a KvFault. */
  async #resolve(host: PostgresHost, timeoutMs = this.#options.connectTimeoutMs): Promise<PostgresHost[]> {
    const fail = (cause: Error): never => {
      const message = `PostgreSQL at ${hostText(host)}: ${cause.message}`;
      throw new KvFault(message, { ambiguous: false, reason: "failed", cause });
    };
    return await within(serversOf(host).catch(fail), timeoutMs) ??
      fail(new Error(`no response from DNS within ${timeoutMs} ms`));
  }

  /** Runs `logIn` on a new connection, and closes that if `logIn` fails or takes too long. */
  async #open<T>(
    server: PostgresHost,
    logIn: (connection: Connection) => Promise<T>,
    timeoutMs = this.#options.connectTimeoutMs,
  ): Promise<T> {
    const connection = new Connection(server);
    if (this.#closing.signal.aborted) throw connection.fault("the client was closed", "failed");
    const password = this.#options.password();
    this.#options.denials.check(server, password);
    const timer = setTimeout(() => connection.close(`no response within ${timeoutMs} ms`), timeoutMs);
    this.#opening.add(connection);
    try {
      const result = await logIn(connection);
      this.#options.denials.onSuccess(server);
      return result;
    } catch (error) {
      connection.close();
      this.#options.denials.onFailure(server, password, error);
      throw error;
    } finally {
      clearTimeout(timer);
      this.#opening.delete(connection);
    }
  }

  async #logInToPrimary(connection: Connection): Promise<Link> {
    const server = await connection.open(this.#options);
    if (server.is_read_only) {
      const advice = this.#options.hosts.length > 1
        ? ""
        : ". Use the primary, or list all servers in the URL";
      throw connection.fault(`the server is read-only, like a replica${advice}`, "read-only");
    }
    if (server.version_number < VERSION_MIN * 10_000) {
      throw connection.fault(`distrilock requires version ${VERSION_MIN} or later`, "unsupported");
    }
    if (!server.has_fsync && !this.#options.force) {
      const message = "fsync is off, so a crash could lose locks unnoticed. Turn it on, or pass --force";
      throw connection.fault(message, "unsupported");
    }
    return { connection, server, hasTimeline: await this.#probeTimeline(connection, server) };
  }

  async #probeTimeline(connection: Connection, server: ServerRow): Promise<boolean> {
    try {
      await connection.query(PROBE_TIMELINE);
      return true;
    } catch (cause) {
      if (!UNAVAILABLE_FUNCTION.includes(sqlStateOf(cause) ?? "")) throw cause;
      if (this.#options.hasLosslessFailover) return false;
      const message = server.is_aurora
        ? "Aurora does not show its failovers. Those within a region lose no commits, so pass " +
          "--postgres-lossless-failover. After a failover to another region, which can lose some, run " +
          '"distrilock repair --rolled-back" before you start the servers'
        : "pg_walfile_name() is not available, so a failover would go unnoticed. If a failover of " +
          "this database cannot lose commits, pass --postgres-lossless-failover";
      throw connection.fault(message, "unsupported", { cause });
    }
  }

  /** See `DatabaseServers.address`. */
  get address(): string | undefined {
    return this.#last && addressText(this.#last.connection.server);
  }

  /** See `DatabaseServers.otherAddresses`. */
  async otherAddresses(): Promise<string[]> {
    const addresses = (await this.#servers()).filter((server) => !isLocal(server)).map(addressText);
    return addresses.filter((address) => address !== this.address && !this.#aliases.has(address));
  }

  /** Resolves to the servers of all hosts that can be resolved. */
  async #servers(timeoutMs?: number): Promise<PostgresHost[]> {
    return (await Promise.all(
      this.#options.hosts.map((host) => this.#resolve(host, timeoutMs).catch(() => [])),
    )).flat();
  }

  /**
   * See `DatabaseServers.survey`. `readOwn` describes the server of the current link. `visit` must close its
   * link if it takes too long.
   */
  async survey<T>(
    { timeoutMs, includesCurrent }: SurveyOptions,
    readOwn: () => Promise<ServerRow>,
    visit: (link: Link) => Promise<T>,
  ): Promise<Map<string, T | "silent">> {
    const ownAddress = addressText((this.#last ?? await this.connect()).connection.server);
    const results = new Map<string, T | "silent">();
    let ownFault: KvFault | undefined;
    const examine = async (server: PostgresHost) => {
      const address = addressText(server);
      const link = await this.#open(server, (connection) => this.#logInToPrimary(connection), timeoutMs)
        .catch((error) => void (isRefusal(error) || results.set(address, "silent")));
      if (!link) return;
      this.#opening.add(link.connection);
      try {
        const own = await orFault(readOwn);
        if (own instanceof KvFault) ownFault = own;
        else if (this.address !== ownAddress) {
          ownFault = link.connection.fault("the primary has changed", "failed");
        } else if (await this.#leadsTo(link, own)) return void this.#aliases.add(address);
        else this.#aliases.delete(address);
        results.set(address, await visit(link));
      } catch (error) {
        if (!isRefusal(error)) results.set(address, "silent");
      } finally {
        this.#opening.delete(link.connection);
        link.connection.close();
      }
    };
    const servers = await this.#servers(timeoutMs);
    await Promise.all(
      servers.filter((server) => includesCurrent || addressText(server) !== ownAddress).map(examine),
    );
    // The visits may still have found a later timeline, but any of those servers may be this daemon's own.
    if (ownFault) throw ownFault;
    return results;
  }

  /** Whether `link` leads to `server`, which was described after the login, and may have restarted since. */
  async #leadsTo({ connection, server: atLogin }: Link, { started }: ServerRow): Promise<boolean> {
    if (atLogin.started === started || connection.isDirect) return atLogin.started === started;
    const timeoutMs = this.#options.connectTimeoutMs;
    const timer = setTimeout(() => connection.close(`no response within ${timeoutMs} ms`), timeoutMs);
    return (await connection.describe().finally(() => clearTimeout(timer))).started === started;
  }

  /** Closes the current link, and prefers any other writable server for the next one. */
  leave(): void {
    this.#avoided = this.#last?.server.started;
    this.disconnect();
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

/** Whether a failed login shows that a server accepts no writes: it is a replica, or nothing listens. */
function isRefusal(error: unknown): boolean {
  if (!(error instanceof KvFault)) throw error;
  const { code } = (error.cause ?? {}) as { readonly code?: string };
  return error.reason === "read-only" || code === "ECONNREFUSED" || code === "ENOENT";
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
  return new KvFault([...new Set(faults.map(({ message }) => message))].join(". "), {
    ambiguous: false,
    reason,
  });
}
