/**
 * Reads the status of each member of an etcd cluster. It has its own connections, so that a call that times
 * out cannot disturb the journal.
 *
 * @module
 */
import { X509Certificate } from "node:crypto";
import type { EndpointStatus } from "../store/etcd/member_status.ts";
import { KvFault } from "../store/kv/driver.ts";
import type { Member } from "../store/etcd/gen/etcd_pb.ts";
import { type ClusterOptions, GrpcCalls } from "../store/etcd/grpc_calls.ts";
import type { EtcdState } from "./etcd_health.ts";

interface Probed {
  readonly status: EndpointStatus;
  /** The cluster's members according to this endpoint. Empty if it did not list them. */
  readonly members: readonly Member[];
}

/** Has one client per endpoint. */
export class EtcdProbe implements Disposable {
  readonly #options: ClusterOptions;
  readonly #key: string;
  readonly #clients = new Map<string, GrpcCalls>();
  #isClosed = false;

  /** `key` is one that the etcd user may read. */
  constructor(options: ClusterOptions, key: string) {
    this.#key = key;
    this.#options = options;
  }

  /** Also reads the members that are not among the configured endpoints. */
  async read(): Promise<EtcdState> {
    const probed = await Promise.all(this.#options.endpoints.map((url) => this.#probe(url)));
    const endpoints = probed.map(({ status }) => status);
    // The list of a member without a leader may be outdated.
    const listing = probed.filter(({ members }) => members.length > 0);
    const source = listing.find(({ status }) => "hasLeader" in status && status.hasLeader) ?? listing[0];
    if (!source) {
      return {
        endpoints,
        members: endpoints.map((status) => ({ name: new URL(status.endpoint).host, status })),
      };
    }
    const members = source.members.map(async (member) => {
      const status = await this.#statusOf(member, endpoints);
      const isVoting = !member.isLearner && status && "hasLeader" in status && status.hasLeader;
      return {
        name: member.name || member.peerURLs.join(),
        isLearner: member.isLearner,
        isCurrent: isVoting ? await this.#clients.get(status.endpoint)?.isCurrent(this.#key) : undefined,
        status,
      };
    });
    return { endpoints, members: await Promise.all(members) };
  }

  /** Returns when the client certificate or its CA expires, in Unix milliseconds, or Infinity. */
  certificateExpires(): number {
    const { cert, ca } = this.#options.tls?.() ?? {};
    // A bundle can still contain a CA that has been replaced, so the newest one counts.
    const caExpires = ca === undefined ? Infinity : Math.max(...expiryTimes(ca));
    return Math.min(caExpires, ...expiryTimes(cert ?? ""));
  }

  [Symbol.dispose](): void {
    this.#isClosed = true;
    for (const client of this.#clients.values()) client.close();
  }

  async #statusOf(member: Member, statuses: readonly EndpointStatus[]): Promise<EndpointStatus | undefined> {
    const isOwn = (status: EndpointStatus) =>
      "memberId" in status && status.memberId === member.ID.toString(16);
    let status = statuses.find(isOwn) ??
      statuses.find(({ endpoint }) => member.clientURLs.includes(endpoint));
    // Keep to the configured scheme, so that a password is never sent without the TLS that was asked for.
    const { protocol } = new URL(this.#options.endpoints[0]!);
    const advertised = member.clientURLs.find((url) => url.startsWith(protocol));
    if (!status && advertised) ({ status } = await this.#probe(advertised));
    return status && ("fault" in status || isOwn(status)) ? status : undefined;
  }

  async #probe(url: string): Promise<Probed> {
    const client = this.#clients.getOrInsertComputed(
      url,
      () => new GrpcCalls({ ...this.#options, endpoints: [url] }),
    );
    if (this.#isClosed) client.close();
    const listing = client.members().catch((error) => {
      // The status has the cause if the member is unreachable.
      if (error instanceof KvFault) return [];
      throw error;
    });
    const [status, members] = await Promise.all([client.status(), listing]);
    return { status, members };
  }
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
