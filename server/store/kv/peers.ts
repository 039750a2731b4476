/**
 * What daemons on PostgreSQL tell each other outside a term. A daemon sends its report to the last other
 * daemon that it has seen active, and gets that one's report in response. So a report only travels the way
 * that a standby's link does, and needs no address or key of its own.
 *
 * @module
 */
import type { Clock } from "../../runtime/clock.ts";
import type { ActiveDaemon } from "../election.ts";
import type { Head } from "./keys.ts";
import type { PeerReport } from "./peer_report.ts";

/** Polls are more frequent, but each exchange costs a connection. */
const EXCHANGE_INTERVAL_MS = 200;
/** Far more than a cluster has daemons. */
const REPORTS_MAX = 64;

/** "absent" means that the connection has failed, as after the process has exited. */
export type PeerResponse = PeerReport | "silent" | "absent";

/** Sends a report, and resolves to the response within about a second. Never rejects. */
export type Exchange = (peer: ActiveDaemon, report: PeerReport, signal: AbortSignal) => Promise<PeerResponse>;

/** A report or response, and when it arrived. */
export interface Received<T> {
  readonly report: T;
  readonly atMs: number;
}

/** Options of {@link Peers}. */
export interface PeersOptions {
  readonly clock: Clock;
  readonly exchange: Exchange;
  readonly signal: AbortSignal;
  readonly ownReport: () => PeerReport;
  readonly onResponse: (report: PeerReport) => void;
}

/** The reports that one daemon has sent and received. */
export class Peers {
  readonly #options: PeersOptions;
  /** By daemon id, oldest first. */
  readonly #reports = new Map<string, Received<PeerReport>>();
  /** The daemon of the latest head that another daemon has written. */
  #previous: { readonly daemon: ActiveDaemon; readonly sequence: number } | undefined;
  #response: Received<PeerResponse> | undefined;
  /** The timeline in the last report that has reached the previous daemon. */
  #deliveredTimeline: number | undefined;
  #exchanging: Promise<void> | undefined;
  #exchangedMs = -Infinity;

  constructor(options: PeersOptions) {
    this.#options = options;
  }

  get previous(): ActiveDaemon | undefined {
    return this.#previous?.daemon;
  }

  /** The last response of the previous daemon. */
  get response(): Received<PeerResponse> | undefined {
    return this.#response;
  }

  get reports(): ReadonlyMap<string, Received<PeerReport>> {
    return this.#reports;
  }

  /** Notes another daemon's head. A promoted replica may show an older one than this daemon has seen. */
  onRead({ sequence }: Head, daemon: ActiveDaemon): void {
    if (sequence < (this.#previous?.sequence ?? 0)) return;
    if (daemon.term !== this.previous?.term) this.#response = this.#deliveredTimeline = undefined;
    // A repair has no address.
    this.#previous = daemon.port === 0 ? undefined : { daemon, sequence };
  }

  /** Stops reporting to the previous daemon, which may belong to the original of a copied database. */
  forgetPrevious(): void {
    this.#previous = this.#response = undefined;
  }

  record(report: PeerReport): void {
    // A daemon's last report can overtake an earlier one.
    if (this.#reports.get(report.daemon)?.report.hasLeft) return;
    this.#reports.delete(report.daemon);
    this.#reports.set(report.daemon, { report, atMs: this.#options.clock.now() });
    if (this.#reports.size > REPORTS_MAX) this.#reports.delete(this.#reports.keys().next().value!);
  }

  /** Reports in the background. While the previous daemon is serving, only a new timeline is news to it. */
  report({ isServing }: { readonly isServing: boolean }): void {
    const isDue = this.#options.clock.now() >= this.#exchangedMs + EXCHANGE_INTERVAL_MS;
    if (!isDue || this.#exchanging || (isServing && !this.#hasNews)) return;
    this.#exchanging = this.#reportNews().finally(() => this.#exchanging = undefined);
  }

  get #hasNews(): boolean {
    return this.#options.ownReport().epoch?.timeline !== this.#deliveredTimeline;
  }

  /** A survivor's response shows the new timeline, and it waits for a report that acknowledges that. */
  async #reportNews(): Promise<void> {
    if (typeof await this.exchange() === "object" && this.#hasNews) await this.exchange();
  }

  /** Reports now. Never rejects. */
  async exchange(): Promise<PeerResponse> {
    const { clock, exchange, signal, ownReport, onResponse } = this.#options;
    const [peer, own] = [this.previous, ownReport()];
    if (!peer) return "absent";
    this.#exchangedMs = clock.now();
    const response = await exchange(peer, own, signal);
    if (peer.term !== this.previous?.term) return response;
    this.#response = { report: response, atMs: clock.now() };
    if (response !== "silent") this.#deliveredTimeline = own.epoch?.timeline;
    if (typeof response === "object") {
      this.record(response);
      onResponse(response);
    }
    return response;
  }
}
