/**
 * The message that daemons on PostgreSQL exchange outside a term. See `peers.ts`.
 *
 * @module
 */
import type { Head } from "./keys.ts";
import type { Epoch } from "./lineage.ts";

/** The part of a confirmed head that shows whether a database has moved on without it. */
export type ConfirmedHead = Pick<
  Head,
  "clusterId" | "timeline" | "daemon" | "term" | "firstSequence" | "sequence" | "token" | "writtenAtMs"
>;

/** One daemon's view of the database. */
export interface PeerReport {
  /** The id of its process, and its server name. */
  readonly daemon: string;
  readonly name: string;
  /** The latest timeline on which it knows a head to have been written. It refuses all earlier ones. */
  readonly epoch: Epoch | undefined;
  /** The address at which it reaches the database. */
  readonly address: string | undefined;
  /** The head of its copy of the journal, if it has one. */
  readonly confirmed: ConfirmedHead | undefined;
  /** Whether the database has recently confirmed its term. */
  readonly isServing: boolean;
  /** The highest sequence of any head for which it has sent a takeover, whatever the outcome. */
  readonly triedSequence: number;
  /** Whether it is exiting, and will send no more takeovers. */
  readonly hasLeft: boolean;
}
