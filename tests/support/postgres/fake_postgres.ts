/**
 * An in-memory PostgreSQL primary with one replica. Unlike etcd, it shows commits that a failover can lose.
 *
 * @module
 */
import { exchangeReports } from "../../../server/cluster/dial.ts";
import {
  type EtcdCalls,
  get,
  type Operation,
  type Outcome,
  type Page,
  type PageQuery,
  put,
  type Transaction,
} from "../../../server/store/etcd/transactions.ts";
import {
  type Commit,
  type KvDriver,
  KvFault,
  type KvTraits,
  type ListKeys,
  outcomeOfMismatch,
  overtaken,
} from "../../../server/store/kv/driver.ts";
import type { KvElectionOptions } from "../../../server/store/kv/election.ts";
import { type DatabaseIdentity, hasIdentityChanged } from "../../../server/store/kv/identity.ts";
import type { Keys } from "../../../server/store/kv/keys.ts";
import { replicationOn } from "../../../server/store/postgres/replication.ts";
import { POSTGRES } from "../../../server/store/postgres/traits.ts";
import { FakeEtcd, KEYS } from "../etcd/fake_etcd.ts";

/** Like the table's function, it can also compare the database's identity. */
type IdentifiedTransaction = Transaction & { readonly identity?: DatabaseIdentity | undefined };

export class FakePostgres extends FakeEtcd {
  override traits: KvTraits = POSTGRES;
  timeline = 1;
  /** The last revision whose commit has succeeded. A synchronous replica has at least that. */
  acknowledgedRevision = this.revision;
  /** While true, a commit becomes visible, but its wait for the replica is cancelled. */
  cancelsCommits = false;
  hasReplica = false;
  isReadOnly = false;

  override driver(calls: EtcdCalls = this.calls(), keys: Keys = KEYS): KvDriver {
    const { head: key } = keys;
    const transact = (transaction: IdentifiedTransaction, timeoutMs?: number) =>
      calls.transact(transaction, timeoutMs);
    const listIn = (identity?: DatabaseIdentity): ListKeys => async (range, limit) => {
      const page: Page & DatabaseIdentity = await calls.list({ ...range, limit });
      if (identity && hasIdentityChanged(identity, page)) throw overtaken();
      return page.entries;
    };
    const replace = ({ identity, expected, head, entry, drop }: Commit, timeoutMs?: number) => {
      const then: Operation[] = [put(key, head), ...entry ? [put(entry.key, entry.value)] : []];
      if (drop) then.push({ do: "delete", ...drop });
      return transact({ identity, when: [{ key, value: expected }], then, otherwise: [get(key)] }, timeoutMs);
    };
    const reads = [key, keys.active, keys.floor].map(get);
    return {
      traits: this.traits,
      keys,
      async read(timeoutMs) {
        const { found, clusterId, timeline } = await transact(
          { when: [], then: reads, otherwise: [] },
          timeoutMs,
        );
        const [[head, active, floor], identity] = [found.map((entry) => entry?.value), {
          clusterId,
          timeline,
        }];
        return { identity, head, active, floor, list: listIn(identity) };
      },
      takeOver: async (takeover) =>
        (await replace(takeover)).succeeded ? listIn(takeover.identity) : undefined,
      async commit(commit, timeoutMs) {
        const outcome = await replace(commit, timeoutMs);
        return outcome.succeeded
          ? "acknowledged"
          : outcomeOfMismatch(commit, outcome, outcome.found[0]?.value);
      },
      list: listIn(),
      async set(key, value, identity) {
        const then: Operation[] = [value ? put(key, value) : { do: "delete", key }];
        return (await transact({ identity, when: [], then, otherwise: [] })).succeeded;
      },
      close() {},
    };
  }

  override connection(calls?: EtcdCalls, keys?: Keys): Pick<KvElectionOptions, "driver" | "replication"> {
    const driver = this.driver(calls, keys);
    const servers = {
      address: "postgres:5432",
      otherAddresses: () => Promise.resolve([]),
      hasReplica: () => Promise.resolve(this.hasReplica),
      survey: () => Promise.resolve(new Map()),
      leave() {},
    };
    return { driver, replication: (host) => replicationOn(driver, servers, exchangeReports, host) };
  }

  get #identity(): DatabaseIdentity {
    return { clusterId: this.clusterId, timeline: this.timeline };
  }

  override transact(transaction: IdentifiedTransaction): Outcome {
    const { identity, otherwise } = transaction;
    const { revision } = this;
    if (this.isReadOnly && transaction.then.some((operation) => operation.do !== "get")) {
      throw new KvFault("read-only", { ambiguous: false, reason: "read-only" });
    }
    const isExpected = !identity || !hasIdentityChanged(identity, this);
    const outcome = super.transact(isExpected ? transaction : { when: [], then: otherwise, otherwise: [] });
    if (this.revision > revision) {
      if (this.cancelsCommits) throw new KvFault("cancelled", { ambiguous: true, reason: "unreplicated" });
      this.acknowledgedRevision = this.revision;
    }
    return { ...outcome, succeeded: isExpected && outcome.succeeded, ...this.#identity };
  }

  override list(query: PageQuery): Page {
    return { ...super.list(query), ...this.#identity };
  }

  /**
   * Promotes a replica that has `revision`, which by default is a lossless failover. Returns the former
   * primary, which still answers reads and shows its own commits, but has no replica to acknowledge them.
   */
  promote(revision = this.acknowledgedRevision): FakePostgres {
    const former = new FakePostgres();
    for (const key of this.keys()) former.set(key, this.get(key)!.value);
    Object.assign(former, this.#identity, { traits: this.traits, cancelsCommits: true });
    this.rollBack(revision);
    this.acknowledgedRevision = this.revision;
    this.timeline++;
    this.isReadOnly = false;
    return former;
  }
}
