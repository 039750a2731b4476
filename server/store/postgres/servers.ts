/**
 * The servers behind a URL, as the election needs them. The simulator has a fake.
 *
 * @module
 */
import type { KvDriver, Reading } from "../kv/driver.ts";

/** The servers of a database whose replicas are promoted from outside. Addresses are `HOST:PORT`. */
export interface DatabaseServers {
  /** The address to which calls last went. */
  readonly address: string | undefined;
  /**
   * Resolves to the addresses of the other servers that the options lead to now. It leaves out local ones,
   * which mean another server on each host. Never rejects.
   */
  otherAddresses(): Promise<readonly string[]>;
  /** Whether a replica is streaming. Rejects with a KvFault. */
  hasReplica(): Promise<boolean>;
  /**
   * Calls `visit` for each other server that accepts writes. Resolves to the results by address, which are
   * "silent" for servers that do not say whether they do. Rejects with a KvFault.
   */
  survey<T>(
    options: SurveyOptions,
    visit: (other: OtherServer) => Promise<T>,
  ): Promise<ReadonlyMap<string, T | "silent">>;
  /** Sends the next call to another server, if another one accepts writes. */
  leave(): void;
}

/** Options of {@link DatabaseServers.survey}. */
export interface SurveyOptions {
  /** The time for a login. Default: that of any other connection. */
  readonly timeoutMs?: number;
  /** Whether to connect to the current address again, which may lead to another server by now. */
  readonly includesCurrent?: boolean;
}

/** A server that a survey has found. Calls create nothing there. */
export interface OtherServer extends Pick<KvDriver, "set"> {
  read(): Promise<Pick<Reading, "identity" | "head">>;
}
