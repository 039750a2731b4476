/**
 * Decides when a standby takes over a cluster. A wrong decision costs only a failover, because the takeover
 * fences the previous daemon. See `docs/internals/design/cluster.md#failure-detection`.
 *
 * @module
 */
import type { Guarantee } from "../../../client/protocol/messages.ts";
import type { Clock } from "../../runtime/clock.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "../../runtime/log.ts";
import type { ActiveState, Candidate, Election, RecoverOptions, Term } from "../election.ts";
import { JournalError } from "../journal/format.ts";
import type { Replay } from "../journal/replay.ts";
import { requestRecovery } from "../recovery.ts";
import type { Persistence } from "../store.ts";
import { floorAfterLoss } from "../token_floor.ts";
import { describeOutage, hasIdentityChanged, KvFault } from "./calls.ts";
import { HEARTBEAT_MS, KvJournal, type KvJournalOptions } from "./journal.ts";
import { Lineage, type SuspectedLoss } from "./lineage.ts";
import { type ClusterState, type StoredHead, Terms } from "./terms.ts";

/**
 * A poll that takes longer may have spanned an outage of the database, during which no daemon could write.
 */
const SLOW_POLL_MS = 500;
/**
 * A restore may stall for 1 ms per this many bytes of journal, which is longer than it usually takes in all.
 */
const RESTORED_WEIGHT_PER_MS = 5_000;

/** Options of {@link KvElection}. */
export interface KvElectionOptions
  extends Pick<KvJournalOptions, "calls" | "keys" | "sizes" | "stepDownMs" | "roundTripMs"> {
  readonly clock: Clock;
  readonly log: Log;
  readonly limits: Pick<Limits, "storeCallMs" | "clusterValidityMs">;
}

/** Elects through the head key in a database. {@link poll} rejects with an EarlierFormatError. */
export class KvElection implements Election {
  readonly guarantee: Guarantee;
  readonly eagerPollMs = 50;
  /** Disposed by {@link close}, beginning with the last. */
  readonly resources: DisposableStack = new DisposableStack();
  readonly #options: KvElectionOptions;
  readonly #terms: Terms;
  readonly #throttledLog: Log;
  readonly #lineage: Lineage;
  #timeoutMs: number;
  /** The last head, and since when it is known to have been unchanged while the database was working. */
  #lastHead: { readonly id: string; readonly sinceMs: number } | undefined;
  /** This daemon's last term. */
  #term: KvTerm | undefined;
  /** The damage that the last poll has found, so that it is logged only once. */
  #damage: string | undefined;
  /** Until the database has responded once, a failure is probably a wrong option. */
  #hasReached = false;

  constructor(options: KvElectionOptions) {
    const { calls, keys, log } = this.#options = options;
    this.guarantee = calls.traits.guarantee;
    this.#terms = new Terms(calls, keys);
    this.#lineage = new Lineage(calls.traits);
    this.#timeoutMs = calls.traits.timeoutMsMin;
    this.#throttledLog = throttledLog(log, this.resources.use(new Throttle()));
    this.resources.defer(() => calls.close());
  }

  async poll(candidate: Candidate): Promise<Term | undefined> {
    this.#lineage.onAcknowledged(this.#term?.acknowledged);
    this.#term = undefined;
    try {
      const won = await this.#tryTakeOver(candidate);
      if (!won) return undefined;
      this.#lastHead = undefined;
      const { limits } = this.#options;
      const options = { ...this.#options, log: this.#throttledLog, won, availableMs: limits.storeCallMs };
      return this.#term = new KvTerm(options, limits.clusterValidityMs);
    } catch (error) {
      if (!(error instanceof KvFault || error instanceof JournalError)) throw error;
      this.#lastHead = undefined;
      this.#timeoutMs = Math.min(1.25 * this.#timeoutMs, this.#options.limits.storeCallMs);
      if (!this.resources.disposed) candidate.onOutage(this.#report(error));
      return undefined;
    }
  }

  close(): void {
    this.resources.dispose();
  }

  /** Resolves to undefined once the candidate follows a daemon that it has no reason to replace. */
  async #tryTakeOver(candidate: Candidate): Promise<StoredHead | undefined> {
    const { clock, calls } = this.#options;
    for (;;) {
      const sentMs = clock.now();
      const state = await this.#terms.read(this.#timeoutMs);
      const { stored, active } = state;
      this.#hasReached = true;
      this.#damage = undefined;
      this.#checkIsCurrent(state);
      // An earlier takeover with an unknown outcome has succeeded.
      if (stored?.head.term === candidate.daemon.term) return stored;
      const loss = this.#lineage.findLoss(stored?.head);
      if (loss) {
        const won = await this.#takeOverAfterLoss(state, loss, candidate);
        if (won) return won;
        continue;
      }
      if (stored) this.#lineage.onRead(stored.head);
      const activeState = candidate.follow(stored?.head.isReleased ? undefined : active);
      const isSlow = clock.now() - sentMs > SLOW_POLL_MS;
      const id = `${stored?.head.term} ${stored?.head.sequence}`;
      // After an outage of the database, the active daemon gets the whole delay to write its next heartbeat.
      if (this.#lastHead?.id !== id || isSlow) this.#lastHead = { id, sinceMs: clock.now() };
      if (!isSlow) this.#timeoutMs = calls.traits.timeoutMsMin;
      const unchangedMs = Math.max(0, sentMs - this.#lastHead.sinceMs);
      const delayMs = candidate.delayFactor() * this.#takeoverDelayMs(state, activeState);
      if (!candidate.isEligible || unchangedMs < delayMs) return undefined;
      const won = await this.#terms.takeOver(state, candidate.daemon, clock.wallMs());
      if (won) return won;
    }
  }

  /** Throws if the database is one that this daemon has seen being replaced. */
  #checkIsCurrent({ identity, stored }: ClusterState): void {
    const isAccepted = this.#lineage.accept(identity, stored?.head);
    if (isAccepted) return;
    // The database's address may lead to the right server by now.
    this.#options.calls.disconnect?.();
    throw new KvFault(
      "the database is one that this server has seen being replaced, such as a former primary. Point the " +
        'servers at the current one or, if that is gone for good, run "distrilock repair --rolled-back"',
      { ambiguous: false, reason: "replaced" },
    );
  }

  /** Deposes any daemon that serves the older state. Even a draining daemon does, or nobody might know. */
  #takeOverAfterLoss(
    state: ClusterState,
    { cause, progress: { token, sequence, writtenAtMs } }: SuspectedLoss,
    { daemon }: Candidate,
  ): Promise<StoredHead | undefined> {
    const wallMs = this.#options.clock.wallMs();
    // The lost writes may have continued from an operator's floor, or from an earlier recovery that started
    // with this same head. Counting from the head's time makes each later recovery start higher.
    const sinceMs = Math.min(writtenAtMs ?? wallMs, wallMs);
    const tokenFloor = floorAfterLoss(Math.max(token, state.tokenFloor), sinceMs, wallMs);
    return this.#terms.takeOver({ ...state, tokenFloor, loss: { cause, sequence } }, daemon, wallMs);
  }

  /** Returns how long the head must be unchanged before the active daemon is replaced. */
  #takeoverDelayMs({ stored, identity }: ClusterState, active: ActiveState): number {
    // A new installation has no daemon to wait for. Neither has one whose daemon has handed over, or no
    // longer listens on its port.
    if (!stored || active === "gone") return 0;
    // A term cannot write on another timeline.
    if (hasIdentityChanged(stored.head, identity)) return 0;
    if (active === "confirmed") return Infinity;
    const { storeCallMs } = this.#options.limits;
    // A daemon that still responds may be connecting to another server of the database.
    const timeoutMs = active === "unconfirmed" ? storeCallMs : Math.max(storeCallMs / 2, 2 * HEARTBEAT_MS);
    // Replacing a daemon that is busy with a large journal would only make the next one start again.
    const { isRestoring, first, end } = stored.head;
    return timeoutMs + (isRestoring ? (end - first) / RESTORED_WEIGHT_PER_MS : 0);
  }

  /** Logs a failed poll, and describes it to clients. */
  #report(error: KvFault | JournalError): string {
    if (error instanceof JournalError) {
      const finding = error.message;
      if (this.#damage !== finding) this.#options.log.error(error.event, { finding });
      return this.#damage = finding;
    }
    this.#damage = undefined;
    const { traits } = this.#options.calls;
    const advice = this.#hasReached || error.reason !== "failed" ? undefined : traits.unreachableAdvice;
    this.#throttledLog.warn("store.call_failed", { error: error.message, advice });
    return describeOutage(traits, error.reason);
  }
}

class KvTerm extends KvJournal implements Term {
  readonly #options: KvJournalOptions;
  readonly #validForMs: number;

  constructor(options: KvJournalOptions, validForMs: number) {
    super(options);
    this.#options = options;
    this.#validForMs = validForMs;
  }

  async recover({ pause }: RecoverOptions): Promise<Persistence> {
    const { calls, keys, won: { head: { loss: cause, token: tokenFloor } } } = this.#options;
    const outage = () => this.outage;
    const recovered = await this.#replay(pause);
    if (cause) this.appendRecovery(requestRecovery(recovered, { cause, tokenFloor }));
    return {
      guarantee: calls.traits.guarantee,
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

  /** Gives up the term if the database fails, because another daemon may have a better connection. */
  async #replay(pause: () => Promise<void>): Promise<Replay> {
    const { calls, keys, won, log } = this.#options;
    try {
      return await new Terms(calls, keys).replay(won, pause);
    } catch (error) {
      if (!(error instanceof KvFault)) throw error;
      log.warn("store.call_failed", { error: error.message });
      this.close();
      await this.ended;
      await pause();
      throw error;
    }
  }
}
