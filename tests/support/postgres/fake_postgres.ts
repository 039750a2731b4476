/**
 * An in-memory PostgreSQL primary with one replica. Unlike etcd, it shows commits that a failover can lose.
 *
 * @module
 */
import {
  hasIdentityChanged,
  identityOf,
  type KvCalls,
  KvFault,
  type KvTraits,
  type Outcome,
  type Page,
  type PageQuery,
  type Transaction,
} from "../../../server/store/kv/calls.ts";
import { POSTGRES } from "../../../server/store/postgres/traits.ts";
import { FakeEtcd } from "../etcd/fake_etcd.ts";

export class FakePostgres extends FakeEtcd {
  override traits: KvTraits = POSTGRES;
  timeline = 1;
  /** The last revision whose commit has succeeded. A synchronous replica has at least that. */
  acknowledgedRevision = this.revision;
  /** While true, a commit becomes visible, but its wait for the replica is cancelled. */
  cancelsCommits = false;

  hasReplica = false;

  override calls(client?: string): KvCalls {
    const servers = {
      address: "postgres:5432",
      otherAddresses: () => Promise.resolve([]),
      hasReplica: () => Promise.resolve(this.hasReplica),
      survey: () => Promise.resolve(new Map()),
      leave() {},
    };
    return { ...super.calls(client), servers };
  }

  override transact(transaction: Transaction): Outcome {
    const { identity, otherwise } = transaction;
    const { revision } = this;
    const isExpected = !identity || !hasIdentityChanged(identity, this);
    const outcome = super.transact(isExpected ? transaction : { when: [], then: otherwise, otherwise: [] });
    if (this.revision > revision) {
      if (this.cancelsCommits) throw new KvFault("cancelled", { ambiguous: true, reason: "unreplicated" });
      this.acknowledgedRevision = this.revision;
    }
    return { ...outcome, succeeded: isExpected && outcome.succeeded, revision: 0, ...identityOf(this) };
  }

  override list(query: PageQuery): Page {
    return { ...super.list({ ...query, revision: 0 }), revision: 0, ...identityOf(this) };
  }

  /**
   * Promotes a replica that has `revision`, which by default is a lossless failover. Returns the former
   * primary, which still answers reads and shows its own commits, but has no replica to acknowledge them.
   */
  promote(revision = this.acknowledgedRevision): FakePostgres {
    const former = new FakePostgres();
    for (const key of this.keys()) former.set(key, this.get(key)!.value);
    Object.assign(former, identityOf(this), { traits: this.traits, cancelsCommits: true });
    this.rollBack(revision);
    this.acknowledgedRevision = this.revision;
    this.timeline++;
    return former;
  }
}
