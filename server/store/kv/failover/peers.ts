/**
 * What daemons on PostgreSQL know about each other. A daemon sends its report to the _previous_ daemon, which
 * is the last other one that it has seen active, and gets that one's report in response. So a report only
 * travels the way that a standby's link does, and needs no address or key of its own.
 *
 * @module
 */
import type { Head, Progress } from "../keys.ts";
import type { Epoch } from "./lineage.ts";

/** Far more than a cluster has daemons. */
const REPORTS_MAX = 64;

/** The part of a confirmed head that shows whether a database has moved on without it. */
export type ConfirmedHead = Progress & Pick<Head, "clusterId" | "timeline" | "daemon" | "firstSequence">;

/** One daemon's view of the database. */
export interface PeerReport {
  /** The id of its process, and its server name. */
  readonly daemon: string;
  readonly name: string;
  /** The latest timeline on which it knows a head to have been written. It refuses all earlier ones. */
  readonly epoch: Epoch | undefined;
  /** The address at which it reaches the database. */
  readonly address: string | undefined;
  /** Its last acknowledged head if it is a survivor, and how long ago it has sent that. */
  readonly confirmed: ConfirmedHead | undefined;
  readonly confirmedAgoMs?: number | undefined;
  /** Whether the database has recently confirmed its term. */
  readonly isServing: boolean;
  /** The highest sequence of any head for which it has sent a takeover that may have been written. */
  readonly triedSequence: number;
  /** A term that it has ended, so that a listed standby takes over. */
  readonly yieldedTerm?: string | undefined;
  /** Whether it is exiting, and will send no more takeovers. */
  readonly hasLeft: boolean;
}

/** "absent" means that the connection has failed, as after the process has exited. */
export type PeerResponse = PeerReport | "silent" | "absent";

/** A report or response, and when it arrived. */
export interface Received<T> {
  readonly report: T;
  readonly atMs: number;
}

export interface Peers {
  /** The latest head that another daemon has written, and that daemon's last response. */
  readonly previous?: Pick<Head, "term" | "sequence"> | undefined;
  readonly response?: Received<PeerResponse> | undefined;
  /** The last report of each daemon, oldest first. */
  readonly reports: readonly Received<PeerReport>[];
  /** The standbys that are linked to this daemon, and those that ever were. None of them runs on a clone. */
  readonly linked: readonly string[];
  readonly everLinked: readonly string[];
}

export function reportFrom({ reports }: Peers, daemon: string): Received<PeerReport> | undefined {
  return reports.find(({ report }) => report.daemon === daemon);
}

export function withReport(peers: Peers, report: PeerReport, atMs: number): Peers {
  // A daemon's last report can overtake an earlier one.
  if (reportFrom(peers, report.daemon)?.report.hasLeft) return peers;
  const others = peers.reports.filter((other) => other.report.daemon !== report.daemon);
  return { ...peers, reports: [...others, { report, atMs }].slice(-REPORTS_MAX) };
}

/** Notes another daemon's head. A promoted replica may show an older one than this daemon has seen. */
export function withPrevious(peers: Peers, { term, sequence }: Head, isReachable: boolean): Peers {
  if (sequence < (peers.previous?.sequence ?? 0)) return peers;
  const response = term === peers.previous?.term ? peers.response : undefined;
  return { ...peers, previous: isReachable ? { term, sequence } : undefined, response };
}
