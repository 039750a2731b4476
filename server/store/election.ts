/**
 * What differs between the stores: who decides which daemon is active, and where that daemon's journal lives.
 * `server/cluster/node.ts` drives these interfaces.
 *
 * @module
 */
import type { Guarantee } from "../../client/protocol/messages.ts";
import { SOFTWARE_VERSION } from "../../client/protocol/version.ts";
import type { Timers } from "../runtime/deadlines.ts";
import { randomString } from "../runtime/random_string.ts";
import type { PeerReport } from "./kv/failover/peers.ts";
import type { Persistence } from "./store.ts";

/** The random bytes in a term id. */
export const TERM_BYTES = 9;

const DAEMON_ID_BYTES = 9;

/** Returns the id of a daemon's process. */
export function newDaemonId(): string {
  return randomString(DAEMON_ID_BYTES);
}

/**
 * The version of the protocol between daemons (`server/cluster/wire.ts`). Raise it unless earlier daemons can
 * ignore a change. In a rolling upgrade the active daemon is upgraded last, so a standby must also speak the
 * previous version to an active daemon that has published it.
 */
export const LINK = { link: 2, version: SOFTWARE_VERSION };
/** No release has had an earlier version of the link. */
const FIRST_LINK = 2;

/**
 * How standbys reach the active daemon. Clients of `openDirectory` from every earlier release read it too, so
 * fields may only be added.
 */
export interface ActiveDaemon {
  /** See {@link LINK}. */
  readonly link: number;
  readonly version: string;
  readonly term: string;
  readonly name: string;
  readonly host: string;
  readonly port: number;
  /** The path of a Unix socket, which is preferred to the port. */
  readonly socket?: string | undefined;
  /** Authenticates the standbys during this term. */
  readonly key: string;
  /** Whether the daemon authenticates its clients. */
  readonly hasAccessKeys?: boolean;
  readonly hasApiKey?: boolean;
  /** The daemon's `--cluster-validity`, after which it may give away the locks of a silent standby. */
  readonly validityMs?: number;
  /** The certificate (PEM) to trust for the connection, and its host name. Absent without TLS. */
  readonly tls?: { readonly certificate: string; readonly hostname: string } | undefined;
}

/** Returns why this daemon cannot be a standby of the active one, if their versions do not allow it. */
export function linkMismatch({ link, version }: ActiveDaemon): string | undefined {
  if (link <= LINK.link && link >= Math.max(LINK.link - 1, FIRST_LINK)) return undefined;
  return `the active server runs distrilock ${version} with link version ${link}, and this one ` +
    `${LINK.version} with link version ${LINK.link}. Upgrade ${
      link > LINK.link ? "this" : "the active"
    } one.`;
}

/** Returns the identity with which `repair` takes a term of its own. */
export function repairingDaemon(): ActiveDaemon {
  return { ...LINK, term: randomString(TERM_BYTES), name: "distrilock repair", host: "", port: 0, key: "" };
}

/**
 * What a standby's link shows about the active daemon: it no longer runs, it does not respond, or it responds
 * and has or has not recently confirmed its term.
 */
export type ActiveState = "gone" | "silent" | "unconfirmed" | "confirmed";

/** A standby, as its election sees it. */
export interface Candidate {
  /** What the standby publishes if it wins. */
  readonly daemon: ActiveDaemon;
  /** False while the standby is shutting down. */
  readonly isEligible: boolean;
  /** Multiplies the time for which a silent daemon is left in place. Above 1 after needless takeovers. */
  delayFactor(): number;
  /** Links the standby to the daemon of the current term, if there is one. */
  follow(active: ActiveDaemon | undefined): ActiveState;
  /** Reports that the store cannot be read. Clients see `reason`. */
  onOutage(reason: string): void;
}

/** Decides which of a store's daemons is active. */
export interface Election {
  /**
   * "local" means that all daemons run on one kernel, which knows for certain when one of them has exited.
   */
  readonly guarantee: Guarantee;
  /** How often to poll while no daemon is serving. */
  readonly eagerPollMs: number;
  /**
   * Reads the store once. Resolves to a new term if the candidate has taken over, and otherwise tells it
   * whom to follow, or of an outage. Rejects if the store cannot be used without an operator.
   */
  poll(candidate: Candidate): Promise<Term | undefined>;
  /**
   * Makes {@link Term.isRunning} true for this daemon's id until {@link close}, and returns whether that has
   * succeeded. Idempotent. Only a "local" election has it.
   */
  announce?(daemon: string): boolean;
  /** Resolves to the response to another daemon's report, or to undefined if `key` is wrong. */
  receive?: ((key: string, report: PeerReport) => Promise<PeerReport | undefined>) | undefined;
  /** Whether a failover of the database would depend on this daemon, so that it should not stop yet. */
  readonly mustStay?: boolean;
  /** Tells the active daemon that this standby will never take over. Never rejects. */
  leave?(): Promise<void>;
  close(): void;
}

/** Why a term has ended. */
export type TermEnd = "fenced" | "unconfirmed" | "released";

/** The source of a term's changes and outputs. */
export interface JournalHost {
  /** Appends all pending changes. */
  commit(): void;
  readonly hasChanges: boolean;
  readonly lockCount?: number;
  /** Fails all connections, because their clients must no longer rely on their locks. */
  disconnect?(): void;
  /** Counts a transaction in the metrics. */
  record?(outcome: "ok" | "failed", seconds: number): void;
  /** See `OutputGate`. */
  readonly gate: { readonly mark: number; release(mark: number): void; releasePongs(mark: number): void };
}

/** Options of {@link Term.recover}. */
export interface RecoverOptions {
  readonly timers: Timers;
  /** Lets other work run. Rejects if the term has ended. */
  readonly pause: () => Promise<void>;
}

/** The regular writes of a term in a database, where each commit is expensive. */
export interface TermHeartbeat {
  /** A commit starts at least this often. */
  readonly intervalMs: number;
  /** Whether a write was acknowledged so recently that no standby can have given up on this daemon since. */
  readonly isRecent: boolean;
}

/** The period in which one daemon is active, and its access to the journal. */
export interface Term {
  /** The Unix socket at which standbys expect this daemon, if any. */
  readonly socket?: string | undefined;
  /** On NFS, the name of the daemon whose journal was recovered. */
  readonly predecessor?: string | undefined;
  /** PostgreSQL's timeline, which each promotion changes. */
  readonly timeline?: number | undefined;
  /** Resolves when the term has ended. Rejects only on an internal error. */
  readonly ended: Promise<TermEnd>;
  /** Whether the store has recently confirmed that this daemon is active. */
  readonly isConfirmed: boolean;
  /** Why nothing can be committed at the moment, if that is the case. */
  readonly outage: string | undefined;
  /** Undefined on a directory. */
  readonly heartbeat?: TermHeartbeat | undefined;
  /** Whether a daemon that has called {@link Election.announce} may still be running, even if frozen. */
  readonly isRunning?: (daemon: string) => boolean;
  /**
   * Shows a client on this host that its connection is open, until the result is disposed. Returns undefined
   * on failure, after which the client has to send pings. Only a "local" term has it.
   */
  announceConnection?(id: string): Disposable | undefined;
  /** Receives the ids of the standbys that could take over, whenever they may have changed. */
  listStandbys?(daemons: readonly string[]): void;
  /** Reads the journal. Rejects with a JournalError, an OS error or the error of `pause`. */
  recover(options: RecoverOptions): Promise<Persistence>;
  /** Starts committing the changes of the restored table, and confirming its output. */
  serve(host: JournalHost): void;
  /** Requests a commit. It starts after the current task. */
  wake(): void;
  /** Commits what is pending, and ends the term so that a standby can take over at once. */
  release(): Promise<TermEnd>;
  /** Like {@link release}, for a daemon that then keeps polling while {@link Election.mustStay} is true. */
  yield?(): Promise<TermEnd>;
  /** Ends the term without confirming any more output. */
  close(): void;
}
