/**
 * A common interface for killing, pausing and partitioning etcd members, daemons and clients.
 *
 * @module
 */
import { connect } from "../../client/mod.ts";
import { type DaemonProcess, startDaemonProcess } from "./daemon.ts";
import type { EtcdMember } from "./etcd_cluster.ts";
import { type NetNamespace, NO_NAMESPACES } from "./net_namespaces.ts";
import { type HolderProcess, startHolderProcess } from "./holder_process.ts";

/** The faults that can be injected. */
export const FAULT_KINDS = ["kill -9", "SIGSTOP", "cut"] as const;

export type FaultKind = typeof FAULT_KINDS[number];

/** A process in its own network namespace. */
export interface Machine {
  readonly space: NetNamespace;
  kill(): Promise<void>;
  /** Restarts the process after a kill. */
  start(): Promise<void> | void;
  signal(signal: "SIGSTOP" | "SIGCONT"): void;
}

/** Injects a fault into each machine. */
export async function injectFault(machines: readonly Machine[], how: FaultKind): Promise<void> {
  await Promise.all(machines.map((machine) => {
    if (how === "kill -9") return machine.kill();
    if (how === "SIGSTOP") return machine.signal("SIGSTOP");
    return machine.space.cut();
  }));
}

/** Reverts the fault on each machine. */
export async function heal(machines: readonly Machine[], how: FaultKind): Promise<void> {
  await Promise.all(machines.map((machine) => {
    if (how === "kill -9") return machine.start();
    if (how === "SIGSTOP") return machine.signal("SIGCONT");
    return machine.space.heal();
  }));
}

/** A member of etcd. */
export class MemberMachine implements Machine {
  constructor(readonly member: EtcdMember, readonly space: NetNamespace) {}

  kill(): Promise<void> {
    return this.member.kill();
  }

  start(): void {
    this.member.start();
  }

  signal(signal: "SIGSTOP" | "SIGCONT"): void {
    this.member.signal(signal);
  }
}

export interface DaemonSpec {
  readonly directory: string;
  readonly port: number;
  readonly flags: readonly string[];
  /** The hosts for `--allow-net`. */
  readonly hosts: readonly string[];
}

/** A daemon. */
export class DaemonMachine implements Machine, AsyncDisposable {
  readonly url: string;
  readonly space: NetNamespace;
  readonly #spec: DaemonSpec;
  #daemon: DaemonProcess | undefined;

  constructor(space: NetNamespace, spec: DaemonSpec) {
    this.space = space;
    this.#spec = spec;
    this.url = `distrilock://${space.host}:${spec.port}`;
  }

  async start(): Promise<void> {
    const { directory, port, flags, hosts } = this.#spec;
    const { host, through } = this.space;
    // Without namespaces, the default loopback permission is enough.
    const more = NO_NAMESPACES === undefined ? [`--allow-net=${[host, ...hosts].join(",")}`] : [];
    this.#daemon = await startDaemonProcess(
      directory,
      [
        ...flags,
        ...["--address", `${host}:${port}`, "--peer-address", host, "--insecure"],
      ],
      {},
      more,
      through,
    );
  }

  async kill(): Promise<void> {
    await this.#daemon?.[Symbol.asyncDispose]();
  }

  signal(signal: "SIGSTOP" | "SIGCONT"): void {
    this.#daemon?.kill(signal);
  }

  /** Checks that a new client can acquire a lock. Throws LockError otherwise. */
  async serve(name: string): Promise<void> {
    await using client = await connect(this.url, { grace: 0, reconnect: false, connectTimeoutMs: 2_000 });
    await using _lock = await client.acquire(name, { wait: 2_000 });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.kill();
  }
}

/** A client that holds a lock. */
export class VictimMachine implements Machine, AsyncDisposable {
  readonly space: NetNamespace;
  readonly name: string;
  readonly #servers: readonly string[];
  readonly #graceMs: number;
  #victim: HolderProcess | undefined;

  constructor(space: NetNamespace, name: string, { servers, graceMs }: {
    readonly servers: readonly string[];
    readonly graceMs: number;
  }) {
    this.space = space;
    this.name = name;
    this.#servers = servers;
    this.#graceMs = graceMs;
  }

  /** The current or most recent holder process. */
  get victim(): HolderProcess {
    if (!this.#victim) throw new Error("the victim was not started");
    return this.#victim;
  }

  /** Starts a holder and waits until it has the lock. */
  async start(): Promise<void> {
    const { name } = this;
    const { through } = this.space;
    this.#victim = await startHolderProcess(this.#servers.join(), { name, graceMs: this.#graceMs, through });
  }

  kill(): Promise<void> {
    this.victim.kill();
    return Promise.resolve();
  }

  signal(signal: "SIGSTOP" | "SIGCONT"): void {
    this.victim.kill(signal);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#victim?.[Symbol.asyncDispose]();
  }
}
