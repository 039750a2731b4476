/**
 * What a trial needs to know about an installation, whatever its store.
 *
 * @module
 */
import { equal } from "node:assert/strict";
import type { Port } from "../support/faults/net_namespaces.ts";
import { runbookBlock } from "../support/guides.ts";
import type { Lab, LabHost } from "../support/lab.ts";
import type { PostgresPair } from "../support/postgres/pair.ts";

/** The installations, each with its name in the documentation. */
export const STORES = {
  "single": "one server",
  "standby": "local standby",
  "postgres": "PostgreSQL",
  "managed-etcd": "managed etcd",
  "external-etcd": "external etcd",
  "nfs": "NFS",
} as const;

export type Store = keyof typeof STORES;

/** A process that a trial can control. */
export interface Service {
  /** Its host's connection to the network. */
  readonly port: Port;
  /** Resolves once it has shut down. */
  stop(): Promise<void>;
  /** Sends SIGKILL. The service stays down until {@link start}. */
  kill(): Promise<void>;
  /** Does not wait until the service is ready. */
  start(): Promise<void>;
}

/** A daemon, with its etcd member if it manages one. */
export interface Server extends Service {
  readonly url: string;
  /** The origin of its HTTP port. */
  readonly origin: string;
  freeze(): Promise<void>;
  thaw(): Promise<void>;
  /** Runs `ip neighbour ARGUMENTS dev DEVICE` for its host's network device. */
  changeNeighbour(args: string): Promise<void>;
  /** Resolves to its log so far. */
  log(): Promise<string>;
}

/** Undoes a fault or a setting. */
export type Undo = () => Promise<unknown>;

export interface Deployment {
  readonly store: Store;
  /** Disposing it removes the installation. */
  readonly lab: Lab;
  readonly servers: readonly Server[];
  /**
   * What the store cannot work without: PostgreSQL's primary, a majority of etcd's members, or the file
   * server.
   */
  readonly storeServices: readonly Service[];
  /** Every host that has a part of the store but no server. */
  readonly storePorts: readonly Port[];
  /** PostgreSQL's replica. */
  readonly replica?: Pick<PostgresPair, "stopReplication" | "promote" | "rejoin">;
  readonly balancer?: { readonly port: Port; readonly url: string; readonly origin: string };
  /** Resolves to the active server, after moving any other roles there that make its loss worse. */
  prepareActive(): Promise<Server>;
  /** Runs `distrilock repair` as the runbook says. */
  repair(options: string): Promise<void>;
  fillDisk?(): Promise<Undo>;
  damageJournal?(): Promise<void>;
  /** Reverts the setting that the guides recommend against stalled connections to the store. */
  useSystemDefaults?(): Promise<Undo>;
  /** Lets PostgreSQL's replica fall behind, and restarts the servers without the option that denies it. */
  useAsynchronousReplication?(): Promise<Undo>;
}

/** Returns a server that the systemd unit `unit` runs. `tcpPort` is followed by its HTTP port. */
export function systemdServer(host: LabHost, unit = "distrilock", tcpPort = 13123): Server {
  const systemctl = async (action: string) => void await host.must(`systemctl ${action} ${unit}`);
  return {
    port: host.space,
    url: `distrilocks://${host.space.host}:${tcpPort}`,
    origin: `https://${host.space.host}:${tcpPort + 1}`,
    async stop() {
      await systemctl("stop");
      equal(await host.must(`systemctl show -P ExecMainStatus ${unit}`), "0\n", "the exit status");
    },
    // Stopping the unit cancels its automatic restart. It may have stopped already.
    kill: () => systemctl(`kill -s KILL ${unit} || true; systemctl stop`),
    async start() {
      // The trials restart a server more often than its unit allows.
      const start = `systemctl reset-failed ${unit} || true; systemctl start --no-block ${unit}`;
      // A start is part of an outage, and would take three times as long on CPUs that the other stores'
      // trials keep busy. A service has a session of its own, so its priority is that of its autogroup
      // (sched(7)).
      await host.must(`${start}; sleep 0.1; pid=$(systemctl show -P MainPID ${unit})
        renice -n -15 $pid || true; echo -15 >/proc/$pid/autogroup || true`);
    },
    freeze: () => systemctl("kill -s STOP"),
    thaw: () => systemctl("kill -s CONT"),
    changeNeighbour: async (args) => void await host.must(`ip neighbour ${args} dev net`),
    log: () => host.must(`journalctl -u ${unit} -o cat`),
  };
}

/** Runs the runbook's command for a server with the systemd unit. */
export async function repairAt(lab: Lab, { name }: LabHost, options: string): Promise<void> {
  const script = runbookBlock("The journal is damaged", 1).replace("distrilock repair", `$& ${options}`);
  await lab.machines.must(`server=${name}\n${script}`);
}

/** Returns a script that fills the file system of `directory` to its last block, with files in `filler/`. */
export function fillScript(directory: string): string {
  return `mkdir -p ${directory}/filler
    for size in 256M 16M 1M 64K 4K; do
      while fallocate -l $size "$(mktemp -p ${directory}/filler)"; do :; done
    done 2>/dev/null`;
}
