/**
 * Daemons and clients for the tests on a real PostgreSQL.
 *
 * @module
 */
import { type Client, connect, type ConnectOptions, type Lock } from "../../../client/mod.ts";
import { postgresOptions } from "../../../server/cluster/postgres.ts";
import { decodeValue, type Head } from "../../../server/store/kv/keys.ts";
import { PostgresCalls } from "../../../server/store/postgres/postgres_calls.ts";
import { POSTGRES_KEYS } from "../../../server/store/postgres/traits.ts";
import { type DaemonAddress, type DaemonProcess, startDaemonProcess } from "../daemon/daemon.ts";
import { readTestConfig } from "../daemon/limits.ts";
import { RestPeer } from "../daemon/rest_peer.ts";
import { eventually } from "../eventually.ts";
import { PostgresPair } from "./pair.ts";
import type { PostgresServer } from "./server.ts";

export const LOSSLESS = "--postgres-lossless-failover";
/** Covers a failover of the database, and the daemons' reconnection. */
export const FAILOVER_MS = 40_000;

/** Starts a daemon subprocess with the permissions that the reference lists. */
export function startOnPostgres(url: string, ...flags: string[]): Promise<DaemonProcess> {
  return startDaemonProcess({ flags: ["--postgres", url, ...flags], permissions: ["--allow-env=PG*"] });
}

/** Starts an asynchronous pair and two daemons, of which the first is active. */
export async function startService(...flags: string[]) {
  await using stack = new AsyncDisposableStack();
  const pair = stack.use(await PostgresPair.create({ isSynchronous: false }));
  const active = stack.use(await startOnPostgres(pair.url, ...flags));
  const standby = stack.use(await startOnPostgres(pair.url, ...flags));
  await untilGuarded(pair.primary, 1);
  return Object.assign(stack.move(), { pair, active, standby, daemons: [active, standby] });
}

/** Returns the client that a daemon with these options would use. */
export function openCalls(url: string, ...flags: string[]): PostgresCalls {
  return new PostgresCalls(postgresOptions(readTestConfig(["--postgres", url, ...flags])));
}

export function connectToAll(daemons: readonly DaemonAddress[], options?: ConnectOptions): Promise<Client> {
  return connect(daemons.map(({ url }) => url), options);
}

/** Resolves to the first log record of any daemon whose JSON matches. */
export function untilLogged(
  daemons: readonly DaemonProcess[],
  pattern: RegExp,
): Promise<Record<string, unknown>> {
  const find = () => daemons.flatMap(({ log }) => log).find((record) => pattern.test(JSON.stringify(record)));
  return eventually(`${pattern} is logged`, find, FAILOVER_MS, 50);
}

/** Resolves to the HTTP status of an attempt to take a lock without waiting. */
export async function tryToTake(daemon: DaemonAddress, name: string): Promise<number> {
  return (await new RestPeer(daemon).request("POST /v1/locks", { body: { name } })).status;
}

/** Waits until a daemon grants a new lock. */
export async function untilGranting(daemon: DaemonAddress): Promise<void> {
  // A takeover closes the connection of an HTTP request that is still waiting.
  const isGranted = () =>
    tryToTake(daemon, `probe/${crypto.randomUUID()}`).then((status) => status === 201, () => false);
  await eventually("a lock is granted", isGranted, FAILOVER_MS, 100);
}

/** Waits until a holder has learnt that it has lost its lock. */
export async function untilLost(lock: Lock): Promise<void> {
  await eventually(`${lock.name} is lost`, () => lock.signal.aborted, FAILOVER_MS, 50);
}

export function recoveriesOf(...daemons: DaemonProcess[]): unknown[] {
  return daemons.flatMap(({ log }) => log).filter(({ event }) => event === "store.recovery");
}

export async function headIn(server: PostgresServer): Promise<Head> {
  const [row] = await server.query(`select value from distrilock where key = '${POSTGRES_KEYS.head}'`);
  return decodeValue<Head>(row!.value as Uint8Array)!;
}

/** Waits until the active daemon has seen the replica, and has listed its standbys. */
export async function untilGuarded(primary: PostgresServer, standbys = 0): Promise<void> {
  const isGuarded = async () => (await headIn(primary)).guard?.standbys.length === standbys;
  await eventually("the head is guarded", isGuarded, FAILOVER_MS, 100);
}
