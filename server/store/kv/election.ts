/**
 * Polls a database, and executes what the state machine in `failover/` decides. It also detects that the
 * active daemon has failed. A mistake in that costs only a failover, because the takeover fences the previous
 * daemon. See `docs/internals/design/cluster.md#failure-detection`.
 *
 * @module
 */
import type { Guarantee } from "../../../client/protocol/messages.ts";
import { assert } from "../../runtime/assert.ts";
import type { Limits } from "../../runtime/limits.ts";
import { type Log, Throttle, throttledLog } from "../../runtime/log.ts";
import type { ActiveDaemon, ActiveState, Candidate, Election, Term } from "../election.ts";
import { JournalError } from "../journal/format.ts";
import { Decisions } from "./decisions.ts";
import { describeOutage, KvFault } from "./driver.ts";
import type { Action } from "./failover/events.ts";
import { mustStay } from "./failover/precedence.ts";
import { hasIdentityChanged } from "./identity.ts";
import { HEARTBEAT_MS, type KvJournalOptions } from "./journal.ts";
import { KvTerm } from "./term.ts";
import { type ClusterState, type StoredHead, Terms } from "./terms.ts";

/**
 * A poll that takes longer may have spanned an outage of the database, during which no daemon could write.
 */
const SLOW_POLL_MS = 500;
/**
 * A restore may stall for 1 ms per this many bytes of journal, which is longer than it usually takes in all.
 */
const RESTORED_WEIGHT_PER_MS = 5_000;

const REPLACED =
  "the database is one that a server has seen being replaced, such as a former primary. Point the " +
  'servers at the current one or, if that is gone for good, run "distrilock repair --rolled-back"';

/** The I/O for a database whose replicas can be promoted. See the actions in `failover/events.ts`. */
export interface Replication extends Disposable, Required<Pick<Election, "receive" | "leave">> {
  /** The address of another server that accepts writes. */
  readonly rival: string | undefined;
  onRead(active: ActiveDaemon | undefined): void;
  /** Reports to the previous daemon in the background, if that is due. */
  report(previous: { readonly isServing: boolean }): void;
  abandon(state: ClusterState): Promise<void>;
  /** Resolves to the reason why `daemon` must not take over, if there is one. Rejects with a KvFault. */
  findRival(daemon: ActiveDaemon): Promise<KvFault | undefined>;
  /** Resolves once the term may serve. */
  start(term: KvTerm, tellMs: number | undefined): Promise<void>;
}

export type ReplicationHost = Pick<KvJournalOptions, "clock" | "log"> & { readonly decisions: Decisions };

/** Options of {@link KvElection}. */
export interface KvElectionOptions
  extends Pick<KvJournalOptions, "driver" | "clock" | "log" | "sizes" | "stepDownMs" | "roundTripMs"> {
  /** This process's id, and its server name. */
  readonly daemon: string;
  readonly name: string;
  readonly replication?: ((host: ReplicationHost) => Replication) | undefined;
  readonly limits: Pick<Limits, "storeCallMs" | "clusterValidityMs" | "defaultGraceMs" | "graceMsMax">;
}

/** Elects through the head key in a database. {@link poll} rejects with an EarlierFormatError. */
export class KvElection implements Election {
  readonly guarantee: Guarantee;
  readonly eagerPollMs = 50;
  /** Disposed by {@link close}, beginning with the last. */
  readonly resources: DisposableStack = new DisposableStack();
  readonly receive: Election["receive"];
  readonly #options: KvElectionOptions;
  readonly #terms: Terms;
  readonly #throttledLog: Log;
  readonly #decisions: Decisions;
  readonly #replication: Replication | undefined;
  /** What the last poll has found of the active daemon, if it got that far. */
  #activeState: ActiveState | undefined;
  #timeoutMs: number;
  /** The last head, and since when it is known to have been unchanged while the database was working. */
  #lastHead: { readonly id: string; readonly sinceMs: number } | undefined;
  /** The damage that the last poll has found, so that it is logged only once. */
  #damage: string | undefined;

  constructor(options: KvElectionOptions) {
    const { driver, driver: { traits }, clock, daemon, name, limits, replication } = this.#options = options;
    this.guarantee = traits.guarantee;
    this.#terms = new Terms(driver);
    this.#timeoutMs = traits.timeoutMsMin;
    const log = this.#throttledLog = throttledLog(options.log, this.resources.use(new Throttle()));
    const graceMs = Math.min(limits.defaultGraceMs, limits.graceMsMax);
    const { hasLosslessFailover = false } = traits;
    const settings = { daemon, name, graceMs, hasReplicas: !!replication, hasLosslessFailover };
    const decisions = this.#decisions = new Decisions(settings, clock, options.log, log);
    this.resources.defer(() => driver.close());
    this.#replication = this.resources.use(replication?.({ decisions, clock, log }));
    this.receive = this.#replication?.receive;
  }

  /** Why this daemon is in its present state, and the address of a second primary, if there is one. */
  get status(): { readonly reason: string; readonly rival: string | undefined } {
    return { reason: this.#decisions.state.reason, rival: this.#replication?.rival };
  }

  get mustStay(): boolean {
    return mustStay(this.#decisions.state);
  }

  async poll(candidate: Candidate): Promise<Term | undefined> {
    this.#activeState = undefined;
    try {
      let result;
      do result = await this.#pollOnce(candidate); while (result === "outrun");
      if (result) return result;
    } catch (error) {
      if (!(error instanceof KvFault || error instanceof JournalError)) throw error;
      this.#lastHead = undefined;
      this.#timeoutMs = Math.min(1.25 * this.#timeoutMs, this.#options.limits.storeCallMs);
      if (!this.resources.disposed) candidate.onOutage(this.#report(error));
    }
    const isLive = this.#decisions.state.view?.isLive === true;
    this.#replication?.report({ isServing: this.#activeState === "confirmed" && isLive });
    return undefined;
  }

  async leave(): Promise<void> {
    this.#decisions.dispatch({ type: "leaving" });
    await this.#replication?.leave();
  }

  close(): void {
    this.resources.dispose();
  }

  /** Reads the database, and executes the actions. "outrun" means that another write came first. */
  async #pollOnce(candidate: Candidate): Promise<Term | "outrun" | undefined> {
    const [{ clock }, decisions, { term }] = [this.#options, this.#decisions, candidate.daemon];
    decisions.dispatch({ type: "polling" });
    const sentMs = clock.now();
    const state = await this.#terms.read(this.#timeoutMs);
    const { stored, active } = state;
    this.#damage = undefined;
    const hasAddress = active !== undefined && active.port !== 0;
    let action = decisions.dispatch({ type: "read", ...state, head: stored?.head, hasAddress, term });
    this.#replication?.onRead(active);
    if (action?.do === "start-term") return this.#startTerm(stored!, action);
    if (action?.do === "abandon") {
      await this.#replication?.abandon(state);
      throw new KvFault(REPLACED, { ambiguous: false, reason: "replaced" });
    }
    if (action?.do === "follow") {
      const linkedState = candidate.follow(stored?.head.isReleased || action.unlinked ? undefined : active);
      const activeState = this.#activeState = action.unlinked ?? linkedState;
      const isOverdue =
        this.#unchangedMs(state, sentMs) >= candidate.delayFactor() * this.#delayMs(state, activeState);
      action = decisions.dispatch({ type: "followed", isOverdue: isOverdue && candidate.isEligible });
    }
    if (action?.do === "survey") return await this.#takeOver(state, candidate, action.mustProbe);
    assert(action?.do === "wait", "a poll ends with a wait or a takeover");
    if (action.outage !== undefined) candidate.onOutage(action.outage);
    return undefined;
  }

  async #takeOver(
    state: ClusterState,
    { daemon }: Candidate,
    mustProbe: boolean,
  ): Promise<Term | "outrun" | undefined> {
    const decisions = this.#decisions;
    if (!state.stored) await this.#terms.checkIsEmpty();
    const rival = await this.#replication?.findRival(daemon);
    if (mustProbe && !rival && !await this.#probe(state)) return "outrun";
    const action = decisions.dispatch({ type: "surveyed", hasRival: rival !== undefined, term: daemon.term });
    if (rival) throw rival;
    if (action?.do !== "take-over") return undefined;
    const won = await this.#terms.takeOver(state, action.head, daemon).catch((error) => {
      // etcd applies the write that fills it up, although it reports an error.
      const isRefused = error instanceof KvFault && !error.ambiguous && error.reason !== "no-space";
      decisions.dispatch({ type: "takeover-ended", outcome: isRefused ? "refused" : "unknown" });
      throw error;
    });
    const next = decisions.dispatch({ type: "takeover-ended", outcome: won ? "won" : "refused" });
    return next?.do === "start-term" ? this.#startTerm(won!, next) : "outrun";
  }

  /** Resolves to whether the database has acknowledged a write of the head as it was read. */
  async #probe({ stored, identity }: ClusterState): Promise<boolean> {
    const { driver, limits } = this.#options;
    const commit = { identity, expected: stored!.bytes, head: stored!.bytes };
    return await driver.commit(commit, limits.storeCallMs) === "acknowledged";
  }

  #startTerm(won: StoredHead, { putBack, tellMs, isOutdated }: Action & { do: "start-term" }): KvTerm {
    const { limits: { storeCallMs: availableMs, clusterValidityMs: validForMs } } = this.#options;
    const [decisions, log] = [this.#decisions, this.#throttledLog];
    this.#lastHead = undefined;
    const term = new KvTerm({ ...this.#options, log, won, availableMs, validForMs, decisions, putBack });
    decisions.term = term;
    term.precondition = this.#replication?.start(term, tellMs);
    if (isOutdated) term.close();
    return term;
  }

  /** Returns how long the head has been unchanged, as of a read that was sent at `sentMs`. */
  #unchangedMs({ stored }: ClusterState, sentMs: number): number {
    const { clock, driver } = this.#options;
    const isSlow = clock.now() - sentMs > SLOW_POLL_MS;
    const id = `${stored?.head.term} ${stored?.head.sequence}`;
    // After an outage of the database, the active daemon gets the whole delay to write its next heartbeat.
    if (this.#lastHead?.id !== id || isSlow) this.#lastHead = { id, sinceMs: clock.now() };
    if (!isSlow) this.#timeoutMs = driver.traits.timeoutMsMin;
    return Math.max(0, sentMs - this.#lastHead.sinceMs);
  }

  /** Returns how long the head must be unchanged before the active daemon is replaced. */
  #delayMs({ stored, identity }: ClusterState, active: ActiveState): number {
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
    const { traits } = this.#options.driver;
    // Until the database has responded once, a failure is probably a wrong option.
    const advice = this.#decisions.state.view || error.reason !== "failed"
      ? undefined
      : traits.unreachableAdvice;
    this.#throttledLog.warn("store.call_failed", { error: error.message, advice });
    return describeOutage(traits, error.reason);
  }
}
