/**
 * The states of one daemon's election in a database. This folder is a pure state machine: `machine.ts` maps a
 * state and an event to the next state, its reason and some actions, and `../election.ts` does the I/O.
 *
 * A _term_ is the time in which one daemon is active. Each of its writes replaces the journal's _head_,
 * raises the head's `sequence`, and is conditional on the previous head, so a takeover fences the previous
 * daemon. A daemon that stops in good order may write a _released_ head, which any daemon replaces at once.
 *
 * A promoted replica of PostgreSQL has a new _timeline_, and may lack the last heads. A takeover there
 * _marks_ its head as a loss. The last active daemon, the _survivor_, goes first (`precedence.ts`), and puts
 * back the _copy_ of the journal that it has in memory. **The locks are kept if it can also prove that no
 * other daemon has served since its last head** (`proof.ts`). Otherwise a recovery ends them, and pauses
 * grants. If the operator has declared failovers lossless, a new timeline alone is no loss (`lineage.ts`),
 * and needs no survivor.
 *
 * ```text
 *                       a read, or the end of a term
 *        ┌──────────────────────┬─────┴────────────────────────────────┐
 *        │ intact               │ commits may be lost                  │ a former primary
 *        ▼                      ▼                                      ▼
 *    FOLLOWING              DEFERRING ◀── another daemon            REPLACED
 *        │ the active daemon    │         should go first
 *        ▼ is overdue           │
 *    AWAITING-SUCCESSOR         │
 *    AWAITING-PUT-BACK          │
 *    AWAITING-GUARD             │
 *        ▼                      ▼
 *        └───▶ TAKING-OVER ◀────┘
 *                   │ won
 *                   ▼          marked                 a proof keeps the locks,
 *               RESTORING ───────────────▶ PROVING    and an obstacle starts a recovery
 *                   │ not marked              │
 *                   └───────▶ SERVING ◀───────┘
 * ```
 *
 * A daemon skips each waiting state for which it has no reason. In the last three states it has a term, and
 * reads nothing. RESTORING reads the journal from the database, or puts the copy back. On etcd there are no
 * replicas, copies or guards, so a loss leads straight to a recovery.
 *
 * @module
 */
import { assert } from "../../../runtime/assert.ts";
import type { DatabaseIdentity } from "../identity.ts";
import type { Head } from "../keys.ts";
import type { Lineage, SuspectedLoss } from "./lineage.ts";
import type { Peers } from "./peers.ts";
import type { Now, Survivor } from "./proof.ts";

export interface Settings {
  /** This process's id, and its server name. */
  readonly daemon: string;
  readonly name: string;
  /** The default grace period of this daemon's clients. */
  readonly graceMs: number;
  /** Whether replicas of the database can be promoted from outside. False on etcd. */
  readonly hasReplicas: boolean;
  /** The operator's statement that a promoted replica has every acknowledged write. */
  readonly hasLosslessFailover: boolean;
}

/** See the diagram above. */
export type Phase =
  | { readonly name: "following" | "deferring" | "replaced" }
  | { readonly name: "awaiting-successor" | "awaiting-put-back" | "awaiting-guard" }
  /** `sent` is the new head, while the outcome of its write is awaited. */
  | { readonly name: "taking-over"; readonly loss: SuspectedLoss | undefined; readonly sent?: Head }
  /** The standbys have until `answersDueMs` to complete a proof. */
  | { readonly name: "restoring" | "proving"; readonly answersDueMs: number; readonly isPutBack: boolean }
  | { readonly name: "serving" };

/** The last read, and what the earlier reads of the same database add to it. Times are monotonic. */
export interface View {
  readonly identity: DatabaseIdentity;
  /** Undefined in a new installation. */
  readonly head: Head | undefined;
  readonly tokenFloor: number;
  /** Whether a daemon has been seen writing. Until then, the database may be a clone of the one in use. */
  readonly isLive: boolean;
  /** When this head first arrived. */
  readonly headSinceMs: number;
  /** When a loss was first found, unless it has been marked since. */
  readonly lossSinceMs?: number | undefined;
  /** The last marked term that this daemon could have replaced, and since when. */
  readonly overdue?: { readonly term: string; readonly sinceMs: number } | undefined;
}

export interface State {
  readonly settings: Settings;
  readonly phase: Phase;
  /** Why the daemon is in this phase, as a clause that follows "because". */
  readonly reason: string;
  readonly view?: View | undefined;
  readonly lineage: Lineage;
  readonly peers: Peers;
  /** What is left of this daemon's last term, until another daemon is seen to have a later one. */
  readonly survivor?: Survivor | undefined;
  /** The first head of this daemon's last term. */
  readonly won?: Head | undefined;
  /** When its latest head was first sent. */
  readonly sentAt: Now;
  /** The standbys that its next heads list, and the wall time at which a replica was last seen. */
  readonly standbys: readonly string[];
  readonly replicaSeenAtMs?: number | undefined;
  /** See `PeerReport`. */
  readonly triedSequence: number;
  readonly yieldedTerm?: string | undefined;
  readonly hasLeft: boolean;
}

export function initialState(settings: Settings): State {
  return {
    settings,
    phase: { name: "following" },
    reason: "it has not read the database yet",
    lineage: { formerClusters: [], epochSeenMs: 0, repairedAtMs: 0 },
    peers: { reports: [], linked: [], everLinked: [] },
    sentAt: { ms: 0, wallMs: 0 },
    standbys: [],
    triedSequence: -1,
    hasLeft: false,
  };
}

export function viewOf({ view }: State): View {
  assert(view, "a decision rests on a read");
  return view;
}

export function hasTerm({ phase: { name } }: State): boolean {
  return name === "restoring" || name === "proving" || name === "serving";
}

export function checkInvariants(state: State): void {
  const { settings, phase, survivor, won, standbys } = state;
  assert(!hasTerm(state) || won, "a term begins with a takeover");
  assert(!survivor || state.triedSequence >= 0, "a daemon that has served reports its takeover");
  assert(phase.name !== "proving" || won?.loss, "only a marked head needs a proof");
  assert(!survivor?.head.loss, "a marked journal is neither proven nor covered by a recovery");
  assert(!survivor || survivor.head.daemon === settings.daemon, "a survivor keeps only its own journal");
  assert(!standbys.includes(settings.daemon), "a daemon is not its own standby");
}

/** Includes a takeover that is in flight. */
export function triedSequenceOf({ phase, view, triedSequence }: State): number {
  const isInFlight = phase.name === "taking-over" && phase.sent !== undefined;
  return isInFlight ? Math.max(triedSequence, view!.head?.sequence ?? 0) : triedSequence;
}
