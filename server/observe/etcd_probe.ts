/**
 * Checks each member of an etcd cluster. It has its own connections, so that a check that times out cannot
 * disturb the journal.
 *
 * @module
 */
import { X509Certificate } from "node:crypto";
import type { EtcdMemberHealth } from "../../client/protocol/messages.ts";
import { type EndpointStatus, EtcdFault } from "../store/etcd/calls.ts";
import type { Member } from "../store/etcd/gen/etcd_pb.ts";
import { type ClusterOptions, GrpcCalls } from "../store/etcd/grpc_calls.ts";

interface Probed {
  readonly status: EndpointStatus;
  /** The cluster's members according to this endpoint. Empty if it did not list them. */
  readonly members: readonly Member[];
}

/** Reports the health of etcd's members, with one client per endpoint. */
export class MemberProbe {
  readonly #options: ClusterOptions;
  readonly #clients = new Map<string, GrpcCalls>();
  #isClosed = false;

  constructor(options: ClusterOptions) {
    this.#options = options;
  }

  /** Resolves to every member, including those that are not among the configured endpoints. */
  async members(): Promise<EtcdMemberHealth[]> {
    const probed = await Promise.all(this.#options.endpoints.map((url) => this.#probe(url)));
    const statuses = probed.map(({ status }) => status);
    // The list of a member without a leader may be outdated.
    const listing = probed.filter(({ members }) => members.length > 0);
    const source = listing.find(({ status }) => "hasLeader" in status && status.hasLeader) ?? listing[0];
    if (!source) return statuses.map((status) => describe(new URL(status.endpoint).host, status));
    return await Promise.all(source.members.map(async (member) => {
      const health = await this.#check(member, statuses);
      return member.isLearner ? { ...health, role: "learner" } : health;
    }));
  }

  /** Returns when the client certificate or its CA expires, in Unix milliseconds, or Infinity. */
  certificateExpires(): number {
    const { cert, ca } = this.#options.tls?.() ?? {};
    // A bundle can still contain a CA that has been replaced, so the newest one counts.
    const caExpires = ca === undefined ? Infinity : Math.max(...expiryTimes(ca));
    return Math.min(caExpires, ...expiryTimes(cert ?? ""));
  }

  close(): void {
    this.#isClosed = true;
    for (const client of this.#clients.values()) client.close();
  }

  async #check(member: Member, statuses: readonly EndpointStatus[]): Promise<EtcdMemberHealth> {
    const name = member.name || member.peerURLs.join();
    const isOwn = (status: EndpointStatus) =>
      "memberId" in status && status.memberId === member.ID.toString(16);
    let status = statuses.find(isOwn) ??
      statuses.find(({ endpoint }) => member.clientURLs.includes(endpoint));
    // Keep to the configured scheme, so that a password is never sent without the TLS that was asked for.
    const { protocol } = new URL(this.#options.endpoints[0]!);
    const advertised = member.clientURLs.find((url) => url.startsWith(protocol));
    if (!status && advertised) ({ status } = await this.#probe(advertised));
    if (status && ("fault" in status || isOwn(status))) return describe(name, status);
    return { name, role: "down", error: "it has not started, or its address is missing from --etcd" };
  }

  async #probe(url: string): Promise<Probed> {
    const client = this.#clients.getOrInsertComputed(
      url,
      () => new GrpcCalls({ ...this.#options, endpoints: [url] }),
    );
    if (this.#isClosed) client.close();
    const listing = client.members().catch((error) => {
      // The status has the cause if the member is unreachable.
      if (error instanceof EtcdFault) return [];
      throw error;
    });
    const [[status], members] = await Promise.all([client.status(), listing]);
    return { status: status!, members };
  }
}

function describe(name: string, status: EndpointStatus): EtcdMemberHealth {
  if ("fault" in status) return { name, role: "down", error: status.fault.message };
  if (!status.hasLeader) return { name, role: "down", error: "it has no leader" };
  if (!("version" in status)) return { name, role: "voter" };
  const { isLeader, version, dbBytes, quotaBytes, errors } = status;
  const error = errors.length > 0 ? errors.join(", ").trim() : undefined;
  return { name, role: isLeader ? "leader" : "follower", version, dbBytes, quotaBytes, error };
}

/** A certificate that cannot be parsed has no known expiry. */
function expiryTimes(pem: string): number[] {
  return [...pem.matchAll(/-----BEGIN CERTIFICATE-----/g)].map(({ index }) => {
    try {
      return Date.parse(new X509Certificate(pem.slice(index)).validTo);
    } catch {
      return Infinity;
    }
  });
}
