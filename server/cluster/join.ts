/**
 * What the commands need from a database, and the part of joining a cluster that is the same on each.
 *
 * @module
 */
import type { Config } from "../config/config.ts";
import type { Finding } from "../observe/checks/finding.ts";
import type { ServiceContext } from "../service.ts";
import type { KvDriver } from "../store/kv/driver.ts";
import { KvElection, type KvElectionOptions } from "../store/kv/election.ts";
import { newDaemonId } from "../store/election.ts";
import type { HostMonitor } from "./host_monitor.ts";
import { ClusterNode, type NodeOptions, stepDownMsOf } from "./node.ts";

/** A kind of database. Its methods reject with a KvFault, or if a credential file cannot be read. */
export interface Database {
  /** Names it in messages. */
  readonly name: string;
  /** See `ClusterNode.start`. */
  join(context: ServiceContext): Promise<ClusterNode>;
  /** Runs the checks of `doctor`. The journal can be read too, unless one fails or `isEmpty` is set. */
  examine(config: Config): Promise<{ readonly findings: readonly Finding[]; readonly isEmpty?: boolean }>;
  /**
   * Runs an operator's command on the journal. Only with `mayCreate` does it set up a database that is new.
   */
  withJournal<T>(
    config: Config,
    work: (driver: KvDriver) => Promise<T>,
    options?: { readonly mayCreate: boolean },
  ): Promise<T>;
}

/** A daemon's connection to its database, which the node closes when it stops. */
export interface DatabaseConnection
  extends
    Pick<KvElectionOptions, "driver" | "replication" | "sizes">,
    Pick<NodeOptions, "peer" | "readDatabase"> {
  /** If it is, the traffic between the daemons is encrypted too. */
  readonly isEncrypted: boolean;
  readonly monitor?: Pick<HostMonitor, keyof HostMonitor> | undefined;
  /** Whatever else is closed with the connection. */
  readonly resources?: readonly Disposable[];
}

/** See `ClusterNode.start`. */
export async function joinThrough(
  context: ServiceContext,
  { peer, isEncrypted, readDatabase, monitor, resources = [], ...connection }: DatabaseConnection,
): Promise<ClusterNode> {
  const { config, clock, limits, log } = context;
  const usesTls = isEncrypted || config.tlsCert !== null;
  const tls = usesTls ? (await import("../net/certificates.ts")).createPeerCertificate() : undefined;
  const stepDownMs = stepDownMsOf(limits.clusterValidityMs);
  const roundTripMs = () => monitor?.roundTripMs ?? 0;
  const id = newDaemonId();
  const peers = { daemon: id, name: context.serverName };
  const election = new KvElection({ ...connection, ...peers, clock, limits, log, stepDownMs, roundTripMs });
  for (const resource of [...resources, monitor]) election.resources.use(resource);
  const readAll = readDatabase && (async () => ({ ...await readDatabase(), ...election.status }));
  return await ClusterNode.start(context, { election, id, peer, tls, monitor, readDatabase: readAll });
}
