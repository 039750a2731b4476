/**
 * The part of the election that a database with replicas needs. It decides who takes over after a promotion,
 * completes the proof that nothing was lost, and keeps daemons off a former primary. See
 * `docs/internals/design/postgres.md`.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import type { ActiveState } from "../election.ts";
import {
  type DatabaseServers,
  hasIdentityChanged,
  isOtherCluster,
  type KvCalls,
  KvFault,
  orFault,
} from "./calls.ts";
import { Guards } from "./guard.ts";
import type { Head, Keys } from "./keys.ts";
import type { Lineage, SuspectedLoss } from "./lineage.ts";
import { Lookout } from "./lookout.ts";
import type { PeerReport } from "./peer_report.ts";
import { type Exchange, Peers } from "./peers.ts";
import { type Confirmed, isOvertaken, Survivor } from "./survivor.ts";
import type { Continuation, KvTerm } from "./term.ts";
import type { ClusterState, StoredHead, TakeoverBasis } from "./terms.ts";

/** How long a takeover after a loss waits for a daemon that is silent, or still serves another database. */
const SILENT_PEER_MS = 5_000;
/** A daemon without a copy waits longer, so that one that has a copy but no proof goes first. */
const WITHOUT_COPY_MS = 8_000;
/** How long it waits for a daemon that has a better copy, and is looking for the new primary. */
const SURVIVOR_MS = 15_000;
/** The least time that the standbys get to answer a survivor. */
const ANSWER_MS = 2_000;
const ANSWER_POLL_MS = 20;
/** A report that is older may not show what its daemon is doing. */
const FRESH_MS = 1_500;
/** How often the active daemon looks for replicas and for other primaries. */
const WATCH_MS = 3_000;
/** How long a daemon that has followed this database waits for its other servers before a takeover. */
const BRIEF_SURVEY_MS = 1_000;
/** A standby may still know only an earlier term of this daemon. */
const KEYS_MAX = 8;

/** Options of {@link Failover}. */
export interface FailoverOptions {
  readonly calls: KvCalls;
  readonly servers: DatabaseServers;
  readonly keys: Keys;
  readonly clock: Clock;
  readonly log: Log;
  readonly lineage: Lineage;
  /** This process's id, and its server name. */
  readonly daemon: string;
  readonly name: string;
  readonly guardMs: number;
  readonly exchange: Exchange;
}

/** One daemon's handling of failovers. */
export class Failover {
  readonly #options: FailoverOptions;
  readonly #closing = new AbortController();
  readonly #survivor: Survivor;
  readonly #guards: Guards;
  readonly #peers: Peers;
  readonly #lookout: Lookout;
  /** The peer keys of this daemon's last terms. */
  #keys: readonly string[] = [];
  #triedSequence = -1;
  #hasLeft = false;
  /** The last read, and whether a daemon has been seen writing to that database. */
  #lastRead: { readonly state: ClusterState; readonly isLive: boolean } | undefined;
  /** When this daemon began to wait for another one to take over after a loss. */
  #deferringSinceMs: number | undefined;
  /** The last marked term that this daemon could have replaced, and since when. */
  #marked: { readonly term: string; readonly sinceMs: number } | undefined;

  constructor(options: FailoverOptions) {
    const { clock, exchange, calls, lineage, daemon, guardMs } = this.#options = options;
    this.#survivor = new Survivor(clock);
    this.#guards = new Guards(daemon, calls.traits.hasLosslessFailover ? 0 : guardMs);
    this.#peers = new Peers({
      clock,
      exchange,
      signal: this.#closing.signal,
      ownReport: () => this.#report(),
      onResponse: ({ epoch }) => epoch && lineage.learn(epoch) && this.#lookout.term?.close(),
    });
    this.#lookout = new Lookout({ ...options, peers: this.#peers, onSplit: () => this.#survivor.distrust() });
  }

  close(): void {
    this.#closing.abort();
  }

  /** See `Rivals.writable`. */
  get rival(): string | undefined {
    return this.#lookout.rivals.writable;
  }

  // Polls

  /** Passes on what the previous daemon has confirmed, which any read that is sent from now on must show. */
  beforeRead(): void {
    const { report } = this.#peers.response ?? {};
    const confirmed = typeof report === "object" ? report.confirmed : undefined;
    const identity = this.#lastRead?.state.identity ?? {};
    if (confirmed && !isOtherCluster(confirmed, identity)) this.#options.lineage.onAcknowledged(confirmed);
  }

  onRead(state: ClusterState): void {
    const { stored, active, identity } = state;
    const last = this.#lastRead;
    const isSame = last !== undefined && !hasIdentityChanged(last.state.identity, identity);
    const hasMoved = stored?.head.sequence !== last?.state.stored?.head.sequence;
    this.#lastRead = { state, isLive: isSame && (last.isLive || hasMoved) };
    if (!isSame) this.#deferringSinceMs = undefined;
    this.#survivor.onRead(identity, stored?.head);
    if (!stored) return;
    this.#guards.onRead(stored, this.#options.clock.now());
    if (active && stored.head.daemon !== this.#options.daemon) this.#peers.onRead(stored.head, active);
  }

  /** Call this after each poll that has won no term. `active` is undefined after a failure or a loss. */
  onStandby(active: ActiveState | undefined): void {
    if (active !== undefined) this.#deferringSinceMs = undefined;
    this.#peers.report({ isServing: active === "confirmed" && this.#lastRead?.isLive === true });
  }

  /**
   * Undefined if this daemon may link to the active one. Until the head has moved, the database may be a
   * copy, whose active daemon serves the original. The result then says what is known of that daemon.
   */
  get unlinkedState(): ActiveState | undefined {
    const { isLive, state: { stored } } = this.#lastRead!;
    if (isLive || !stored || stored.head.isReleased || stored.head.daemon === this.#options.daemon) {
      return undefined;
    }
    return this.#freshResponse?.isServing ? "confirmed" : "silent";
  }

  get #freshResponse(): PeerReport | undefined {
    const { report, atMs = 0 } = this.#peers.response ?? {};
    return typeof report === "object" && this.#options.clock.now() < atMs + FRESH_MS ? report : undefined;
  }

  /** See {@link Guards.waitMs}. */
  guardWaitMs(stored: StoredHead): number {
    return this.#guards.waitMs(stored, this.#options.clock.now());
  }

  /** Whether another daemon may have a better copy of the journal, and so should take over after `loss`. */
  mustDefer({ stored, identity }: ClusterState, loss: SuspectedLoss): boolean {
    const { clock, log } = this.#options;
    if (loss.isSplit || (stored && isOtherCluster(stored.head, identity))) return false;
    const sinceMs = this.#deferringSinceMs ??= clock.now();
    const waitedMs = clock.now() - sinceMs;
    const better = this.#betterPeer(stored?.head);
    if (!better && loss.cause === "failover" && "obstacle" in this.#survivor.claim) {
      // A daemon that is known only to the lost commits may have served. A pause follows anyway.
      return waitedMs < (this.#survivor.confirmed ? SILENT_PEER_MS : WITHOUT_COPY_MS);
    }
    if (!better) return waitedMs < SILENT_PEER_MS && this.#isAwaitingPeer(sinceMs);
    if (waitedMs < (better.isServing ? SILENT_PEER_MS : SURVIVOR_MS)) return true;
    if (!better.isServing) return false;
    const finding =
      `This database is a copy: the active server ${better.name} is still writing to another one. ` +
      "This server forwards nothing to it, and takes over the copy. Unless you intend that, correct --postgres.";
    log.warn("store.copy", { finding });
    return false;
  }

  /** Whether another daemon has marked the head, and may still be about to put its journal back. */
  mustAwaitPutBack(state: ClusterState): boolean {
    const head = state.stored?.head;
    if (!head?.loss || head.daemon === this.#options.daemon) return false;
    const { clock } = this.#options;
    if (this.#marked?.term !== head.term) this.#marked = { term: head.term, sinceMs: clock.now() };
    const waitedMs = clock.now() - this.#marked.sinceMs;
    const isSilent = this.#peers.previous !== undefined && this.#peers.response?.report !== "absent";
    return waitedMs < (this.#betterPeer(head) ? SURVIVOR_MS : isSilent ? SILENT_PEER_MS : 0);
  }

  #betterPeer(head: Head | undefined): PeerReport | undefined {
    const ownSequence = this.#survivor.confirmed?.head.sequence ?? 0;
    const nowMs = this.#options.clock.now();
    const fresh = this.#peers.reports.values().filter(({ atMs }) => nowMs < atMs + FRESH_MS);
    return fresh.map(({ report }) => report).find(({ confirmed, hasLeft }) =>
      confirmed !== undefined && !hasLeft && confirmed.sequence > ownSequence && !isOvertaken(confirmed, head)
    );
  }

  /** Whether a daemon that may have been active later than this one has not said so either way. */
  #isAwaitingPeer(sinceMs: number): boolean {
    const { reports, previous, response } = this.#peers;
    const own = this.#survivor.confirmed?.head;
    if (!own) {
      return previous !== undefined && (!response || response.report === "silent" || response.atMs < sinceMs);
    }
    return (own.guard?.standbys ?? []).some((standby) => {
      const received = reports.get(standby);
      return !received || (!received.report.hasLeft && received.atMs < sinceMs - FRESH_MS);
    });
  }

  /** Stops the daemons of a database that was replaced, and looks for the current one. */
  async abandon({ stored, identity }: ClusterState): Promise<void> {
    const { calls, servers } = this.#options;
    if (stored) await this.#lookout.rivals.supersede(calls, stored.head, identity);
    servers.leave();
  }

  // Takeovers

  /** Rejects with a KvFault if a daemon could become active on another server of the database. */
  async checkRivals(): Promise<void> {
    // A new process knows no rival yet, so it gives a slow login all its time.
    const isNew = !this.#lastRead?.isLive && !this.#lookout.term && this.#peers.reports.size === 0;
    const rival = await this.#lookout.rivals.find(isNew ? {} : { timeoutMs: BRIEF_SURVEY_MS });
    if (rival === undefined) return;
    this.#survivor.forgetSighting();
    // A daemon may be serving on the other one.
    this.#options.servers.leave();
    throw this.#lookout.rivals.faultFor(rival);
  }

  /** Returns what a takeover adds to its head. `key` is the peer key of its term. */
  basisFor(
    { stored, identity }: ClusterState,
    key: string,
  ): Pick<TakeoverBasis, "fields" | "beforeSend" | "isFirstContact"> {
    const { clock, lineage } = this.#options;
    const own = this.#survivor.confirmed?.head;
    // A promotion shows that there was a replica, and there will soon be one again.
    if (stored && !isOtherCluster(stored.head, identity) && hasIdentityChanged(stored.head, identity)) {
      this.#guards.onReplicaSeen(clock.wallMs());
    }
    // The other standbys can then replace this daemon before they have linked to it.
    this.#guards.list((own ?? stored?.head)?.guard?.standbys ?? []);
    const time = own && { atMs: Math.max(own.atMs, stored?.head.atMs ?? 0) };
    const isFirstContact = !this.#lastRead?.isLive && !this.#lookout.term;
    const beforeSend = (head: Head) => {
      // This daemon may have reported either since its read, and a survivor relies on that.
      if (this.#hasLeft || lineage.wasReplaced(identity)) {
        throw new KvFault("the takeover was withdrawn", { ambiguous: false, reason: "withdrawn" });
      }
      this.#triedSequence = Math.max(this.#triedSequence, stored?.head.sequence ?? 0);
      this.#keys = [...new Set([key, ...this.#keys])].slice(0, KEYS_MAX);
      this.#survivor.onSend(head);
    };
    return { fields: { ...this.#guards.stamp(clock.wallMs()), ...time }, beforeSend, isFirstContact };
  }

  /** Returns how a term continues the journal. `replaced` is the head that it has replaced, if known. */
  continuationFor({ head }: StoredHead, replaced: Head | undefined): Continuation {
    const { clock, guardMs } = this.#options;
    const [survivor, confirmed] = [this.#survivor, this.#survivor.confirmed];
    const isComplete = confirmed && replaced?.term === confirmed.head.term &&
      replaced.sequence >= confirmed.head.sequence;
    const mustTell = !confirmed &&
      (!replaced || hasIdentityChanged(replaced, head) || head.loss !== undefined);
    const answersDueMs = Math.max(
      clock.now() + ANSWER_MS,
      (this.#deferringSinceMs ?? -Infinity) + SILENT_PEER_MS,
    );
    this.#deferringSinceMs = undefined;
    this.#lookout.onStandbys([]);
    return {
      putBack: head.loss && !isComplete ? confirmed : undefined,
      stamp: () => this.#guards.stamp(clock.wallMs()),
      onSend: (head) => survivor.onSend(head),
      onConfirmed: (head, copy) => survivor.onConfirmed(head, copy),
      listStandbys: (daemons) => {
        this.#lookout.onStandbys(daemons);
        return this.#guards.list(daemons);
      },
      start: (term) => {
        this.#lookout.term = term;
        void this.#watch(term);
        if (mustTell) return this.#lookout.tellPrevious(term, head.lossPauseMs ?? 2 * guardMs);
        void this.#lookout.followPrevious(term);
        return Promise.resolve();
      },
      prove: (term) => this.#prove(term, confirmed, answersDueMs),
    };
  }

  /** Resolves to why the term must start a recovery, or to undefined if nothing was lost. */
  async #prove(term: KvTerm, confirmed: Confirmed | undefined, endMs: number): Promise<string | undefined> {
    const { clock } = this.#options;
    const { claim } = this.#survivor;
    if ("obstacle" in claim) return claim.obstacle;
    for (;;) {
      const answers = claim.standbys.map((standby) => this.#answerOf(standby, term.firstHead.timeline!));
      const rival = answers.find((answer) => answer && answer.triedSequence >= confirmed!.head.sequence);
      if (rival) return `the standby ${rival.name} has tried to take over meanwhile`;
      if (!answers.includes(undefined)) return undefined;
      if (clock.now() >= endMs || !await term.sleep(ANSWER_POLL_MS)) return "a standby has not responded";
    }
  }

  /** Returns a standby's report if it can no longer take over on an earlier timeline. */
  #answerOf(standby: string, timeline: number): PeerReport | undefined {
    const { report } = this.#peers.reports.get(standby) ?? {};
    return report?.hasLeft || (report?.epoch?.timeline ?? 0) >= timeline ? report : undefined;
  }

  /** Looks for replicas, and for other primaries. */
  async #watch(term: KvTerm): Promise<void> {
    const { servers, clock } = this.#options;
    const stamp = () => this.#guards.stamp(clock.wallMs());
    do {
      if (await orFault(() => servers.hasReplica()) === true) {
        const wasGuarded = stamp().guard !== undefined;
        this.#guards.onReplicaSeen(clock.wallMs());
        if (!wasGuarded) term.wake();
      }
      await this.#lookout.survey(term, { mayHaveMoved: stamp().replicaSeenAtMs !== undefined });
    } while (await term.sleep(WATCH_MS));
  }

  // Reports

  /** Resolves to this daemon's response, or to undefined if `key` is not one of its own. */
  async receive(isOwnKey: (key: string) => boolean, report: PeerReport): Promise<PeerReport | undefined> {
    if (!this.#keys.some(isOwnKey)) return undefined;
    this.#peers.record(report);
    await this.#lookout.onReport(report);
    // A new standby waits for the head to move.
    this.#lookout.term?.wake();
    return this.#report();
  }

  /** Sends no more takeovers, and says so to the active daemon, whose proof may need that. */
  async leave(): Promise<void> {
    this.#hasLeft = true;
    await this.#peers.exchange();
  }

  #report(): PeerReport {
    const { daemon, name, lineage: { epoch }, servers: { address } } = this.#options;
    const head = this.#survivor.confirmed?.head;
    // The list of standbys has no limit, and a report must fit into one message.
    const confirmed = head && { ...head, guard: undefined };
    const isServing = this.#lookout.term?.isConfirmed ?? false;
    return {
      daemon,
      name,
      epoch,
      address,
      confirmed,
      isServing,
      triedSequence: this.#triedSequence,
      hasLeft: this.#hasLeft,
    };
  }
}
