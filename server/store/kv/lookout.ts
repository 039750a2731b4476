/**
 * Finds out whether a daemon serves on a former primary: this one, or the one before it. See
 * `docs/internals/design/postgres.md#two-primaries`.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { Log } from "../../runtime/log.ts";
import { type DatabaseServers, orFault } from "./calls.ts";
import type { Head, Keys } from "./keys.ts";
import { isRolledBack, type Lineage, type SuspectedLoss } from "./lineage.ts";
import type { PeerReport } from "./peer_report.ts";
import type { Peers } from "./peers.ts";
import { Rivals } from "./rivals.ts";
import type { KvTerm } from "./term.ts";

const REPORT_INTERVAL_MS = 1_000;
/** A connection also fails while its host is unreachable, so the first failure does not show an exit. */
const ABSENT_MS_MAX = 60_000;

/** Options of {@link Lookout}. */
export interface LookoutOptions {
  readonly servers: DatabaseServers;
  readonly keys: Keys;
  readonly clock: Clock;
  readonly log: Log;
  readonly lineage: Lineage;
  readonly peers: Peers;
  /** Called when another daemon is found to have served on a former primary. */
  readonly onSplit: () => void;
}

export class Lookout {
  readonly rivals: Rivals;
  /** This daemon's last term. */
  term: KvTerm | undefined;
  readonly #options: LookoutOptions;
  /** The daemons that are linked to this one, and those that ever were. None of them runs on a copy. */
  #linked: readonly string[] = [];
  readonly #standbys = new Set<string>();

  constructor(options: LookoutOptions) {
    this.#options = options;
    this.rivals = new Rivals({
      ...options,
      onReplaced: () => this.term?.close(),
      onSuperseded: (head) => this.#checkForSplit(head),
    });
  }

  onStandbys(daemons: readonly string[]): void {
    this.#linked = daemons;
    for (const daemon of daemons) this.#standbys.add(daemon);
  }

  /** Looks at the database's other servers. Open connections can outlast the move of an address. */
  async survey(term: KvTerm, { mayHaveMoved }: { readonly mayHaveMoved: boolean }): Promise<void> {
    const rival = await orFault(() => this.rivals.find({ includesCurrent: mayHaveMoved }));
    if (typeof rival !== "string" || term.hasEnded) return;
    const finding =
      `PostgreSQL at ${rival} accepts writes too, so no other server could take over. Stop one of the two.`;
    this.#options.log.warn("store.two_primaries", { finding });
  }

  /**
   * Keeps reporting to the daemon that `term` has replaced on the same timeline. That one may never read this
   * term's head, and take over on a promoted replica. A linked standby would say so by itself.
   */
  async followPrevious(term: KvTerm): Promise<void> {
    const { clock, peers } = this.#options;
    let presentMs = clock.now();
    while (await term.sleep(REPORT_INTERVAL_MS) && clock.now() < presentMs + ABSENT_MS_MAX) {
      const last = peers.response?.report;
      const isLinked = typeof last === "object" && term.isConfirmed && this.#linked.includes(last.daemon);
      if (isLinked || await peers.exchange() !== "absent") presentMs = clock.now();
    }
  }

  /**
   * Tells the previous daemon of the new timeline, because a former primary may still confirm its term.
   * Resolves after the first attempt, and keeps trying for `pauseMs`.
   */
  async tellPrevious(term: KvTerm, pauseMs: number): Promise<void> {
    const { clock, peers } = this.#options;
    const endMs = clock.now() + pauseMs;
    const tell = async () => {
      const response = await peers.exchange();
      if (typeof response === "object") this.#checkReport(response, term.firstHead);
      return typeof response === "object" || !peers.previous || clock.now() >= endMs;
    };
    const retry = async (isDone: boolean) => {
      while (!isDone && await term.sleep(REPORT_INTERVAL_MS)) isDone = await tell();
      if (isDone && !term.hasEnded) peers.forgetPrevious();
    };
    void retry(await tell());
  }

  /** Acts on a report that has this daemon's peer key, as a staging server on a copy does too. */
  async onReport(report: PeerReport): Promise<void> {
    const { lineage, servers } = this.#options;
    const { daemon, epoch, address } = report;
    const isStandby = this.#standbys.has(daemon);
    if (isStandby && this.term?.isConfirmed) this.#checkReport(report, this.term.firstHead);
    if (!epoch || !lineage.isNews(epoch)) return;
    const isOwn = isStandby || (address !== undefined && (await servers.otherAddresses()).includes(address));
    if (!isOwn) void this.#verify(report);
    else if (lineage.learn(epoch)) this.term?.close();
  }

  /** Looks for the timeline that an unknown daemon has reported. The address in use may lead there by now. */
  async #verify({ name, epoch }: PeerReport): Promise<void> {
    const { lineage, log } = this.#options;
    await orFault(() => this.rivals.find({ includesCurrent: true }));
    if (!this.term?.isConfirmed || !lineage.isNews(epoch!)) return;
    const finding =
      `The server ${name} has taken over a promoted copy of this database, which --postgres does not ` +
      "lead to. That is right for a staging system. After a failover, stop this server, or both grant the same locks.";
    log.warn("store.copy", { finding });
  }

  /** Checks what a daemon has last confirmed, once it has stopped because of this timeline. */
  #checkReport({ epoch, isServing, confirmed }: PeerReport, won: Head): void {
    const hasStopped = !isServing && epoch?.timeline === this.#options.lineage.epoch?.timeline;
    if (hasStopped && confirmed) this.#checkForSplit(confirmed, won);
  }

  /**
   * Starts a recovery if `last`, a former primary's head, has confirmed output that the current timeline does
   * not allow for. `won` began this daemon's term there.
   */
  #checkForSplit(last: SuspectedLoss["progress"] & Pick<Head, "timeline">, won?: Head): void {
    const { lineage, log, onSplit } = this.#options;
    if (last.timeline === lineage.epoch?.timeline) return;
    // Without a mark, the failover was declared lossless. That needs no clocks to be checked.
    const isSplit = won && !won.loss
      ? isRolledBack(won, last)
      : (last.writtenAtMs ?? 0) > lineage.epoch!.sinceMs;
    if (!isSplit) return;
    const finding =
      "A server has kept granting locks on a former primary of PostgreSQL. It has been stopped, " +
      "and a recovery begins. Stop a former primary before you promote a replica.";
    log.error("store.split", { finding });
    lineage.onSplit(last);
    onSplit();
    this.term?.close();
  }
}
