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
import { constantTimeEqual } from "../../runtime/constant_time.ts";
import type { ActiveState, Candidate, Election, Term } from "../election.ts";
import { JournalError } from "../journal/format.ts";
import { floorAfterLoss } from "../token_floor.ts";
import { describeOutage, hasIdentityChanged, KvFault } from "./calls.ts";
import { Failover, type FailoverOptions } from "./failover.ts";
import { guardMsOf } from "./guard.ts";
import { HEARTBEAT_MS, type KvJournalOptions } from "./journal.ts";
import type { Head } from "./keys.ts";
import { Lineage, type SuspectedLoss } from "./lineage.ts";
import { KvTerm } from "./term.ts";
import { type ClusterState, type StoredHead, type TakeoverBasis, Terms } from "./terms.ts";

/**
 * A poll that takes longer may have spanned an outage of the database, during which no daemon could write.
 */
const SLOW_POLL_MS = 500;
/**
 * A restore may stall for 1 ms per this many bytes of journal, which is longer than it usually takes in all.
 */
const RESTORED_WEIGHT_PER_MS = 5_000;

const FAILOVER_IN_PROGRESS = "a failover of the database is in progress.";
const GUARD_WAIT = "the active server has crashed, and this one takes over after half of --default-grace.";

/** Options of {@link KvElection}. */
export interface KvElectionOptions
  extends
    Pick<KvJournalOptions, "calls" | "keys" | "sizes" | "stepDownMs" | "roundTripMs">,
    Pick<FailoverOptions, "daemon" | "name" | "exchange"> {
  readonly clock: Clock;
  readonly log: Log;
  readonly limits: Pick<Limits, "storeCallMs" | "clusterValidityMs" | "defaultGraceMs" | "graceMsMax">;
}

/** A successful takeover. `replaced` is unknown if its response was lost. */
interface Win {
  readonly won: StoredHead;
  readonly replaced?: Head | undefined;
}

/** Elects through the head key in a database. {@link poll} rejects with an EarlierFormatError. */
export class KvElection implements Election {
  readonly guarantee: Guarantee;
  readonly eagerPollMs = 50;
  /** Disposed by {@link close}, beginning with the last. */
  readonly resources: DisposableStack = new DisposableStack();
  readonly receive: Election["receive"];
  readonly leave: Election["leave"];
  readonly #options: KvElectionOptions;
  readonly #terms: Terms;
  readonly #throttledLog: Log;
  readonly #lineage: Lineage;
  /** Undefined on etcd. */
  readonly #failover: Failover | undefined;
  /** What the last poll has found of the active daemon, if it got that far. */
  #activeState: ActiveState | undefined;
  #timeoutMs: number;
  /** The last head, and since when it is known to have been unchanged while the database was working. */
  #lastHead: { readonly id: string; readonly sinceMs: number } | undefined;
  /** The last head whose guard this daemon has waited for, so that it is logged only once. */
  #awaitedHead: string | undefined;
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
    if (!calls.servers) return;
    const failover = this.#failover = new Failover({
      ...options,
      servers: calls.servers,
      log: this.#throttledLog,
      lineage: this.#lineage,
      guardMs: guardMsOf(options.limits),
    });
    this.resources.defer(() => failover.close());
    this.receive = (key, report) => failover.receive((own) => constantTimeEqual(own, key), report);
    this.leave = () => failover.leave();
  }

  /** The address of another server of the database that accepts writes, and so prevents takeovers. */
  get rival(): string | undefined {
    return this.#failover?.rival;
  }

  async poll(candidate: Candidate): Promise<Term | undefined> {
    this.#lineage.onAcknowledged(this.#term?.acknowledged);
    this.#term = this.#activeState = undefined;
    try {
      const win = await this.#tryTakeOver(candidate);
      if (win) return this.#term = this.#startTerm(win);
    } catch (error) {
      if (!(error instanceof KvFault || error instanceof JournalError)) throw error;
      if (error instanceof KvFault && error.reason === "withdrawn") return undefined;
      this.#lastHead = undefined;
      this.#timeoutMs = Math.min(1.25 * this.#timeoutMs, this.#options.limits.storeCallMs);
      if (!this.resources.disposed) candidate.onOutage(this.#report(error));
    }
    this.#failover?.onStandby(this.#activeState);
    return undefined;
  }

  #startTerm({ won, replaced }: Win): KvTerm {
    const { limits: { storeCallMs: availableMs, clusterValidityMs: validForMs } } = this.#options;
    this.#lastHead = undefined;
    // Another daemon may have reported a later timeline while the takeover was in flight.
    const isCurrent = this.#lineage.accept(won.identity, won.head);
    const continuation = this.#failover?.continuationFor(won, replaced);
    const term = new KvTerm({
      ...this.#options,
      log: this.#throttledLog,
      won,
      availableMs,
      validForMs,
      continuation,
    });
    if (!isCurrent || this.#lineage.hasSplit) term.close();
    return term;
  }

  close(): void {
    this.resources.dispose();
  }

  /** Resolves to undefined once the candidate follows a daemon that it has no reason to replace. */
  async #tryTakeOver(candidate: Candidate): Promise<Win | undefined> {
    const [{ clock }, failover] = [this.#options, this.#failover];
    for (;;) {
      failover?.beforeRead();
      const sentMs = clock.now();
      const state = await this.#terms.read(this.#timeoutMs);
      const { stored, identity } = state;
      this.#hasReached = true;
      this.#damage = undefined;
      if (!this.#lineage.accept(identity, stored?.head)) throw await this.#refuse(state);
      failover?.onRead(state);
      // An earlier takeover with an unknown outcome has succeeded.
      if (stored?.head.term === candidate.daemon.term) return { won: stored };
      const loss = this.#lineage.findLoss(identity, stored?.head);
      if (loss && failover?.mustDefer(state, loss)) return void candidate.onOutage(FAILOVER_IN_PROGRESS);
      // After a loss, even a draining daemon deposes any that serves the older state, or nobody might know.
      if (!loss && !this.#isTakeoverDue(state, sentMs, candidate)) return undefined;
      await failover?.checkRivals();
      const basis = { ...this.#basisOf(state, loss), ...failover?.basisFor(state, candidate.daemon.key) };
      const won = await this.#terms.takeOver(basis, candidate.daemon, clock.wallMs());
      if (!won) continue;
      this.#lineage.onMarked(loss);
      return { won, replaced: stored?.head };
    }
  }

  /** Follows the active daemon of an intact database, and returns whether to replace it. */
  #isTakeoverDue(state: ClusterState, sentMs: number, candidate: Candidate): boolean {
    const [{ clock, calls }, { stored, active }] = [this.#options, state];
    if (stored) this.#lineage.onRead(stored.head);
    const unlinkedState = this.#failover?.unlinkedState;
    const linkedState = candidate.follow(stored?.head.isReleased || unlinkedState ? undefined : active);
    const activeState = this.#activeState = unlinkedState ?? linkedState;
    const isSlow = clock.now() - sentMs > SLOW_POLL_MS;
    const id = `${stored?.head.term} ${stored?.head.sequence}`;
    // After an outage of the database, the active daemon gets the whole delay to write its next heartbeat.
    if (this.#lastHead?.id !== id || isSlow) this.#lastHead = { id, sinceMs: clock.now() };
    if (!isSlow) this.#timeoutMs = calls.traits.timeoutMsMin;
    const unchangedMs = Math.max(0, sentMs - this.#lastHead.sinceMs);
    const delayMs = candidate.delayFactor() * this.#takeoverDelayMs(state, activeState);
    if (!candidate.isEligible || unchangedMs < delayMs || this.#failover?.mustAwaitPutBack(state)) {
      return false;
    }
    const waitMs = stored && this.#failover?.guardWaitMs(stored) || 0;
    if (waitMs > 0) {
      const finding =
        `The active server ${active?.name} has stopped, and this one was not its standby. It takes ` +
        `over after ${
          stored!.head.guard!.ms / 1_000
        } s, so that a failover of the database can keep the locks.`;
      if (this.#awaitedHead !== id) this.#options.log.info("cluster.guard_wait", { finding });
      this.#awaitedHead = id;
      candidate.onOutage(GUARD_WAIT);
    }
    return waitMs === 0;
  }

  /** Leaves a database that is known to have been replaced, and returns the fault to report. */
  async #refuse(state: ClusterState): Promise<KvFault> {
    await this.#failover?.abandon(state);
    return new KvFault(
      "the database is one that a server has seen being replaced, such as a former primary. Point the " +
        'servers at the current one or, if that is gone for good, run "distrilock repair --rolled-back"',
      { ambiguous: false, reason: "replaced" },
    );
  }

  #basisOf(state: ClusterState, loss: SuspectedLoss | undefined): TakeoverBasis {
    const { clock, limits } = this.#options;
    const basis = { ...state, defaultGraceMs: Math.min(limits.defaultGraceMs, limits.graceMsMax) };
    if (!loss) return basis;
    const { cause, progress: { token, sequence, writtenAtMs } } = loss;
    const wallMs = clock.wallMs();
    // The lost writes may have continued from an operator's floor, or from an earlier recovery that started
    // with this same head. Counting from the head's time makes each later recovery start higher.
    const sinceMs = Math.min(writtenAtMs ?? wallMs, wallMs);
    const tokenFloor = floorAfterLoss(Math.max(token, state.tokenFloor), sinceMs, wallMs);
    return { ...basis, tokenFloor, loss: { cause, sequence } };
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
