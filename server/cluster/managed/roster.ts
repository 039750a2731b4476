/**
 * Admits hosts to a managed cluster and removes them, at the request of an administrator.
 *
 * @module
 */
import { hostName, type ManagedCluster, type MemberHost, peerUrl } from "../../config/managed_cluster.ts";
import { OPTIONS } from "../../config/options.ts";
import { refuse } from "../../runtime/refusal.ts";
import type { Roster } from "../../session/administration.ts";
import { KvFault } from "../../store/kv/driver.ts";
import type { ClusterMember, Membership } from "../../store/etcd/grpc_calls.ts";
import { Peers } from "./member.ts";

/** Changes etcd's member list. */
export class EtcdRoster implements Roster {
  readonly #cluster: ManagedCluster;
  readonly #membership: Membership;

  constructor(cluster: ManagedCluster, membership: Membership) {
    this.#cluster = cluster;
    this.#membership = membership;
  }

  async add(server: string): Promise<string> {
    const host = OPTIONS.etcdSelf.form.parse(server) ??
      refuse("BAD_REQUEST", `Cannot add ${JSON.stringify(server)}: expected HOST or HOST:PORT.`);
    return await explainingFaults(`add ${server}`, async () => {
      if (!await this.#find(host)) await this.#membership.addLearner(peerUrl(this.#cluster, host));
      return hostName(host);
    });
  }

  async remove(server: string): Promise<boolean> {
    const host = OPTIONS.etcdSelf.form.parse(server);
    if (!host) return false;
    return await explainingFaults(`remove ${server}`, async () => {
      const member = await this.#find(host);
      if (!member) return false;
      const state = await new Peers(this.#cluster).query(host);
      if (!(state instanceof Error) && state.hasHistory) return false;
      await this.#membership.remove(member.id);
      return true;
    });
  }

  async #find(host: MemberHost): Promise<ClusterMember | undefined> {
    const url = peerUrl(this.#cluster, host);
    return (await this.#membership.list()).find(({ peerUrls }) => peerUrls.includes(url));
  }
}

async function explainingFaults<T>(action: string, work: () => Promise<T>): Promise<T> {
  try {
    return await work();
  } catch (error) {
    if (!(error instanceof KvFault)) throw error;
    const advice = "Servers are added one at a time, and only while all members are up. " +
      'See "distrilock status", and remove the members that are gone.';
    refuse("STORE_UNAVAILABLE", `Cannot ${action}: ${error.message}. ${advice}`);
  }
}
