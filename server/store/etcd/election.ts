/**
 * Decides when a standby takes over a cluster. A wrong decision costs only a failover, because the takeover
 * fences the previous daemon. See `docs/internals/design/cluster.md#failure-detection`.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "../../runtime/log.ts";
import type { ActiveState, Candidate, Election, RecoverOptions, Term } from "../election.ts";
import { JournalError } from "../journal/format.ts";
import type { Replay } from "../journal/replay.ts";
import { requestRecovery } from "../recovery.ts";
import type { Persistence } from "../store.ts";
import { floorAfterLoss } from "../token_floor.ts";
import { describeOutage, EtcdFault, UNREACHABLE_ADVICE } from "./calls.ts";
import { EtcdJournal, type EtcdJournalOptions, HEARTBEAT_MS } from "./journal.ts";
import { type Head, isRolledBack } from "./keys.ts";
import { type ClusterState, type StoredHead, Terms } from "./terms.ts";

/** A poll that takes longer may have spanned an etcd election, during which no daemon could write. */
const SLOW_POLL_MS = 500;
/**
 * A restore may stall for 1 ms per this many bytes of journal, which is longer than it usually takes in all.
 */
const RESTORED_WEIGHT_PER_MS = 5_000;

/** Options of {@link EtcdElection}. */
export interface EtcdElectionOptions
  extends Pick<EtcdJournalOptions, "calls" | "keys" | "sizes" | "stepDownMs" | "roundTripMs"> {
  readonly clock: Clock;
  readonly log: Log;
  readonly limits: Pick<Limits, "etcdCallMs" | "clusterValidityMs">;
}

/** Elects through the head key in etcd. {@link poll} rejects with an EarlierFormatError. */
export class EtcdElection implements Election {
  readonly guarantee = "quorum";
  readonly eagerPollMs = 50;
  /** Disposed by {@link close}, beginning with the last. */
  readonly resources: DisposableStack = new DisposableStack();
  readonly #options: EtcdElectionOptions;
  readonly #terms: Terms;
  readonly #throttledLog: Log;
  #timeoutMs = SLOW_POLL_MS;
  /** The last head, and since when it is known to have been unchanged while etcd was working. */
  #lastHead: { readonly revision: number | undefined; readonly sinceMs: number } | undefined;
  /** The source of the latest head that this daemon has read or written. */
  #latest: { readonly head: Head } | undefined;
  /** The damage that the last poll has found, so that it is logged only once. */
  #damage: string | undefined;
  /** Until etcd has responded once, a failure is probably a wrong option. */
  #hasReached = false;

  constructor(options: EtcdElectionOptions) {
    const { calls, keys, log } = this.#options = options;
    this.#terms = new Terms(calls, keys);
    this.#throttledLog = throttledLog(log, this.resources.use(new Throttle()));
    this.resources.defer(() => calls.close());
  }

  async poll(candidate: Candidate): Promise<Term | undefined> {
    try {
      const won = await this.#tryTakeOver(candidate);
      if (!won) return undefined;
      this.#lastHead = undefined;
      const { limits } = this.#options;
      const options = { ...this.#options, log: this.#throttledLog, won, availableMs: limits.etcdCallMs };
      return this.#latest = new EtcdTerm(options, limits.clusterValidityMs);
    } catch (error) {
      if (!(error instanceof EtcdFault || error instanceof JournalError)) throw error;
      this.#lastHead = undefined;
      this.#timeoutMs = Math.min(1.25 * this.#timeoutMs, this.#options.limits.etcdCallMs);
      if (!this.resources.disposed) candidate.onOutage(this.#report(error));
      return undefined;
    }
  }

  close(): void {
    this.resources.dispose();
  }

  /** Resolves to undefined once the candidate follows a daemon that it has no reason to replace. */
  async #tryTakeOver(candidate: Candidate): Promise<StoredHead | undefined> {
    const { clock } = this.#options;
    for (;;) {
      const sentMs = clock.now();
      const state = await this.#terms.read(this.#timeoutMs);
      const { stored, active } = state;
      this.#hasReached = true;
      this.#damage = undefined;
      // An earlier takeover with an unknown outcome has succeeded.
      if (stored?.head.term === candidate.daemon.term) return stored;
      const lost = this.#headBeforeLoss(state);
      if (lost) {
        const won = await this.#takeOverAfterRollback(state, lost, candidate);
        if (won) return won;
        continue;
      }
      this.#latest = stored;
      const activeState = candidate.follow(stored?.head.isReleased ? undefined : active);
      const isSlow = clock.now() - sentMs > SLOW_POLL_MS;
      if (!this.#lastHead || this.#lastHead.revision !== stored?.revision || isSlow) {
        this.#lastHead = { revision: stored?.revision, sinceMs: clock.now() };
      }
      if (!isSlow) this.#timeoutMs = SLOW_POLL_MS;
      const unchangedMs = Math.max(0, sentMs - this.#lastHead.sinceMs);
      const delayMs = candidate.delayFactor() * this.#takeoverDelayMs(state, activeState);
      if (!candidate.isEligible || unchangedMs < delayMs) return undefined;
      const won = await this.#terms.takeOver(state, candidate.daemon, clock.wallMs());
      if (won) return won;
    }
  }

  /** If etcd may have lost acknowledged writes, returns the latest head that is known. */
  #headBeforeLoss({ stored, clusterId }: ClusterState): Head | undefined {
    const latest = this.#latest?.head;
    if (latest && isRolledBack(stored?.head, latest)) return latest;
    // A head from another cluster has come from a snapshot, which lacks the locks that were granted after it.
    const writtenIn = stored?.head.clusterId;
    const isFromSnapshot = writtenIn !== undefined && clusterId !== undefined && writtenIn !== clusterId;
    return isFromSnapshot ? stored?.head : undefined;
  }

  /** Deposes any daemon that serves the older state. Even a draining daemon does, or nobody might know. */
  #takeOverAfterRollback(
    state: ClusterState,
    lost: Head,
    { daemon }: Candidate,
  ): Promise<StoredHead | undefined> {
    const wallMs = this.#options.clock.wallMs();
    const tokenFloor = Math.max(state.tokenFloor, floorAfterLoss(lost.token, wallMs, wallMs));
    const loss = { cause: "rollback", sequence: lost.sequence } as const;
    return this.#terms.takeOver({ ...state, tokenFloor, loss }, daemon, wallMs);
  }

  /** Returns how long the head must be unchanged before the active daemon is replaced. */
  #takeoverDelayMs({ stored }: ClusterState, active: ActiveState): number {
    if (!stored || active === "gone") return 0;
    if (active === "confirmed") return Infinity;
    const { etcdCallMs } = this.#options.limits;
    // A daemon that still responds may be failing over to another etcd member.
    const timeoutMs = active === "unconfirmed" ? etcdCallMs : Math.max(etcdCallMs / 2, 2 * HEARTBEAT_MS);
    // Replacing a daemon that is busy with a large journal would only make the next one start again.
    const { isRestoring, first, end } = stored.head;
    return timeoutMs + (isRestoring ? (end - first) / RESTORED_WEIGHT_PER_MS : 0);
  }

  /** Logs a failed poll, and describes it to clients. */
  #report(error: EtcdFault | JournalError): string {
    if (error instanceof JournalError) {
      const finding = error.message;
      if (this.#damage !== finding) this.#options.log.error(error.event, { finding });
      return this.#damage = finding;
    }
    this.#damage = undefined;
    const advice = this.#hasReached || error.reason !== "failed" ? undefined : UNREACHABLE_ADVICE;
    this.#throttledLog.warn("etcd.call_failed", { error: error.message, advice });
    return describeOutage(error.reason);
  }
}

class EtcdTerm extends EtcdJournal implements Term {
  readonly #options: EtcdJournalOptions;
  readonly #validForMs: number;

  constructor(options: EtcdJournalOptions, validForMs: number) {
    super(options);
    this.#options = options;
    this.#validForMs = validForMs;
  }

  async recover({ pause }: RecoverOptions): Promise<Persistence> {
    const { keys, won: { head: { loss: cause, token: tokenFloor } } } = this.#options;
    const outage = () => this.outage;
    const recovered = await this.#replay(pause);
    if (cause) this.appendRecovery(requestRecovery(recovered, { cause, tokenFloor }));
    return {
      guarantee: "quorum",
      journal: this,
      recovered,
      damaged: (fault) => keys.damaged(fault),
      epochMs: this.epochMs,
      validForMs: this.#validForMs,
      get outage() {
        return outage();
      },
      nextToken: () => this.nextToken(),
      raiseTokens: (floor) => this.raiseTokens(floor),
    };
  }

  /** Gives up the term if etcd fails, because another daemon may have a better connection. */
  async #replay(pause: () => Promise<void>): Promise<Replay> {
    const { calls, keys, won, log } = this.#options;
    try {
      return await new Terms(calls, keys).replay(won, pause);
    } catch (error) {
      if (!(error instanceof EtcdFault)) throw error;
      log.warn("etcd.call_failed", { error: error.message });
      this.close();
      await this.ended;
      await pause();
      throw error;
    }
  }
}
