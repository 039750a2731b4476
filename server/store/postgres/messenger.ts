/**
 * Carries the reports between daemons on PostgreSQL. See `../kv/failover/peers.ts`.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { ActiveDaemon } from "../election.ts";
import type { Decisions } from "../kv/decisions.ts";
import { reportOf } from "../kv/failover/news.ts";
import type { PeerReport, PeerResponse } from "../kv/failover/peers.ts";
import type { KvTerm } from "../kv/term.ts";
import type { DatabaseServers } from "./servers.ts";

/** Polls are more frequent, but each exchange costs a connection. */
const STANDBY_INTERVAL_MS = 200;
const ACTIVE_INTERVAL_MS = 1_000;
/** A connection also fails while its host is unreachable, so the first failure does not show an exit. */
const ABSENT_MS_MAX = 60_000;

/** Sends a report, and resolves to the response within about a second. Never rejects. */
export type Exchange = (peer: ActiveDaemon, report: PeerReport, signal: AbortSignal) => Promise<PeerResponse>;

export interface MessengerOptions {
  readonly decisions: Decisions;
  readonly servers: DatabaseServers;
  readonly clock: Clock;
  readonly exchange: Exchange;
}

export class Messenger implements Disposable {
  readonly #options: MessengerOptions;
  readonly #closing = new AbortController();
  /** The address of the previous daemon, and the timeline in the last report that has reached it. */
  #previous: { readonly daemon: ActiveDaemon; timeline?: number | undefined } | undefined;
  /** When the next report in the background is due. Infinity while one is being sent. */
  #dueMs = -Infinity;

  constructor(options: MessengerOptions) {
    this.#options = options;
  }

  [Symbol.dispose](): void {
    this.#closing.abort();
  }

  get ownReport(): PeerReport {
    const { decisions: { state, term }, servers: { address }, clock } = this.#options;
    return reportOf(state, { address, isServing: term?.isConfirmed ?? false }, clock.now());
  }

  /** Call this after the state machine has seen a read, with the daemon of its head. */
  onRead(daemon: ActiveDaemon | undefined): void {
    const term = this.#options.decisions.state.peers.previous?.term;
    if (daemon && daemon.term === term && term !== this.#previous?.daemon.term) this.#previous = { daemon };
  }

  /** Reports in the background. While the previous daemon is serving, only a new timeline is news to it. */
  async report({ isServing }: { readonly isServing: boolean }): Promise<void> {
    const { clock, decisions } = this.#options;
    const hasNews = () => decisions.state.lineage.epoch?.timeline !== this.#previous?.timeline;
    const sinceMs = clock.now();
    if (!this.#previous || sinceMs < this.#dueMs || (isServing && !hasNews())) return;
    this.#dueMs = Infinity;
    // A survivor's response shows the new timeline, and it waits for a report that acknowledges that.
    if (typeof await this.exchange() === "object" && hasNews()) await this.exchange();
    this.#dueMs = sinceMs + STANDBY_INTERVAL_MS;
  }

  /** Reports now. Never rejects. */
  async exchange(): Promise<PeerResponse> {
    const { decisions, exchange } = this.#options;
    const [previous, own] = [this.#previous, this.ownReport];
    if (!previous || previous.daemon.term !== decisions.state.peers.previous?.term) return "absent";
    const response = await exchange(previous.daemon, own, this.#closing.signal);
    if (response !== "silent") previous.timeline = own.epoch?.timeline;
    decisions.dispatch({ type: "response", response, term: previous.daemon.term });
    return response;
  }

  /**
   * Keeps reporting to the daemon that `term` has replaced on the same timeline. That one may never read this
   * term's head, and take over on a promoted replica. A linked standby would say so by itself.
   */
  async followPrevious(term: KvTerm): Promise<void> {
    const { clock, decisions } = this.#options;
    let presentMs = clock.now();
    while (await term.sleep(ACTIVE_INTERVAL_MS) && clock.now() < presentMs + ABSENT_MS_MAX) {
      const { linked, response: { report } = {} } = decisions.state.peers;
      const isLinked = typeof report === "object" && term.isConfirmed && linked.includes(report.daemon);
      if (isLinked || await this.exchange() !== "absent") presentMs = clock.now();
    }
  }

  /** Tells the previous daemon of the new timeline. Resolves after one attempt, and retries for `ms`. */
  async tellPrevious(term: KvTerm, ms: number): Promise<void> {
    const { clock, decisions } = this.#options;
    const endMs = clock.now() + ms;
    const tell = async () =>
      typeof await this.exchange() === "object" || !decisions.state.peers.previous || clock.now() >= endMs;
    const retry = async (isDone: boolean) => {
      while (!isDone && await term.sleep(ACTIVE_INTERVAL_MS)) isDone = await tell();
      if (!term.hasEnded) decisions.dispatch({ type: "told" });
    };
    void retry(await tell());
  }
}
