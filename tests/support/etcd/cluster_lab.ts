/**
 * A cluster that is set up with the commands of the high availability guide: three machines with systemd,
 * TLS, access keys and managed etcd, behind HAProxy.
 *
 * @module
 */
import { commandsOf } from "../guides.ts";
import { Lab, type LabHost } from "../lab.ts";
import { moveLeader } from "./etcd_operator.ts";

const HAPROXY_CONFIG = new URL("../../../deploy/haproxy/haproxy.cfg", import.meta.url);
const SERVERS = ["lock1", "lock2", "lock3"];

/** Returns the HTTP origin of a host's server. */
export function originOf({ space }: LabHost): string {
  return `https://${space.host}:13124`;
}

export class ClusterLab extends Lab {
  /** The machines with a daemon and its etcd member. */
  readonly hosts: readonly LabHost[] = SERVERS.map((name) => this.host(name));
  readonly balancer = this.host("balancer");
  readonly balancerUrl = `distrilocks://${this.balancer.space.host}:13123`;

  constructor() {
    super(SERVERS, ["balancer"]);
  }

  async start(): Promise<void> {
    await this.machines.installBinary([...SERVERS, "app1"]);
    // The recommended version of etcd takes precedence over Debian's.
    for (const name of SERVERS) {
      await this.machines.must(`scp "$(command -v etcd)" root@${name}:/usr/local/bin/`);
    }
    const guide = commandsOf("deployment/high-availability", "Deploy three servers");
    await this.follow(guide.map((text) => text.replace("--clients app1", "$&,app2 --aliases balancer")));
    const config = Deno.readTextFileSync(HAPROXY_CONFIG)
      .replaceAll(/10\.0\.0\.(\d)/g, (_, number) => this.hosts[number - 1]!.space.host);
    Deno.writeTextFileSync(`${this.directory}/haproxy.cfg`, `global\n  maxconn 500\n${config}`);
    this.spawn([
      ...this.balancer.space.through,
      "haproxy",
      "-db",
      "-q",
      "-f",
      `${this.directory}/haproxy.cfg`,
    ]);
    await this.untilHealthy();
  }

  /** Waits until every daemon and the balancer are ready. */
  untilHealthy(): Promise<void> {
    return this.untilReady([...this.hosts, this.balancer].map(originOf));
  }

  /** Resolves to the host of the active daemon. */
  async activeHost(): Promise<LabHost> {
    return this.hosts[await this.activeAmong(this.hosts.map(originOf))]!;
  }

  /** Makes the active daemon's member the etcd leader, and returns their host. */
  async colocateLeaders(): Promise<LabHost> {
    const active = await this.activeHost();
    const files = `${this.secrets}/servers/${active.space.host}`;
    const urlOf = ({ space }: LabHost) => `https://${space.host}:2379`;
    moveLeader(this.hosts.map(urlOf), urlOf(active), [
      `--cacert=${this.secrets}/ca.pem`,
      `--cert=${files}/cert.pem`,
      `--key=${files}/key.pem`,
    ]);
    return active;
  }
}
