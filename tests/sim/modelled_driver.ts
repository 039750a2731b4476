/**
 * Does for one daemon of `interleavings.ts` what `KvElection` and `KvTerm` do. The decisions are the real
 * ones. The database, the journal and the I/O are a model.
 *
 * @module
 */
import type { stampOf } from "../../server/store/kv/failover/heads.ts";
import type { Action, Event, TakeoverOutcome } from "../../server/store/kv/failover/events.ts";
import type { step } from "../../server/store/kv/failover/machine.ts";
import type { reportOf } from "../../server/store/kv/failover/news.ts";
import type { initialState, State } from "../../server/store/kv/failover/state.ts";
import type { JournalCopy } from "../../server/store/kv/journal_copy.ts";
import type { Head } from "../../server/store/kv/keys.ts";

/** A guard lasts two ticks, and a recovery four. */
export const TICK_MS = 100_000_000;
export const GRACE_MS = 4 * TICK_MS;

/** The real modules, or a copy with a planted bug. */
export interface Machine {
  readonly initialState: typeof initialState;
  readonly step: typeof step;
  readonly reportOf: typeof reportOf;
  readonly stampOf: typeof stampOf;
}

/** The commits with grants in a journal or a copy. A recovery grants nothing before `pausedUntilMs`. */
export interface Journal {
  readonly commits: readonly string[];
  readonly pausedUntilMs?: number;
}

/** The content of the database. */
export interface Row {
  readonly head: Head | undefined;
  readonly journal: Journal;
}

export interface Daemon {
  readonly state: State;
  /** `row` is its last write, and `sent` one that the database has applied, but not yet acknowledged. */
  readonly task:
    | { readonly is: "idle" }
    | { readonly is: "taking-over" | "restoring" | "serving"; readonly row: Row; readonly sent?: Row };
  readonly terms: number;
}

export interface Surroundings {
  readonly machine: Machine;
  readonly tickMs: number;
  readonly timeline: number;
  readonly primary: Row;
}

type TermTask = Daemon["task"] & { readonly row: Row };

/** Makes one move. Its fields are then the result. */
export class ModelledDriver implements Daemon {
  state: State;
  task: Daemon["task"];
  terms: number;
  /** What the move has written, and the commit whose output it has released. */
  written: Row | undefined;
  released: string | undefined;
  hasProved = false;

  constructor(readonly surroundings: Surroundings, daemon: Daemon) {
    ({ state: this.state, task: this.task, terms: this.terms } = daemon);
  }

  get daemon(): Daemon {
    const { state, task, terms } = this;
    return { state, task, terms };
  }

  get #nextTerm(): string {
    return `${this.state.settings.daemon}${this.terms}`;
  }

  on(event: Event): Action | undefined {
    const { machine, tickMs } = this.surroundings;
    const { state, actions } = machine.step(this.state, event, { ms: tickMs, wallMs: tickMs });
    this.state = state;
    const isEnded = actions.some((action) => action.do === "end-term");
    if (isEnded && this.task.is !== "taking-over") this.task = { is: "idle" };
    return actions.findLast((action) => !["log", "write-head", "end-term"].includes(action.do));
  }

  /** Ends any term, as after a failure, and reads. Returns whether the daemon may take over. */
  poll({ isOverdue }: { readonly isOverdue: boolean }): boolean {
    const { primary, timeline } = this.surroundings;
    this.task = { is: "idle" };
    this.on({ type: "polling" });
    const read = {
      identity: { clusterId: "a", timeline },
      head: primary.head,
      tokenFloor: 0,
      hasAddress: true,
    };
    let action = this.on({ type: "read", ...read, term: this.#nextTerm });
    if (action?.do === "follow") action = this.on({ type: "followed", isOverdue });
    if (action?.do === "start-term") this.#startTerm(primary, action);
    const { name } = this.state.phase;
    if (!isOverdue || (name !== "deferring" && name !== "awaiting-put-back")) return action?.do === "survey";
    // These waits only decide who goes first, and every order is explored.
    const overdue = { term: primary.head!.term, sinceMs: -Infinity };
    this.state = { ...this.state, view: { ...this.state.view!, lossSinceMs: -Infinity, overdue } };
    return this.poll({ isOverdue });
  }

  /**
   * A takeover whose read is older either fails, or does the same as this one. Returns whether it was sent.
   */
  takeOver(): boolean {
    if (!this.poll({ isOverdue: true })) return false;
    const action = this.on({ type: "surveyed", hasRival: false, term: this.#nextTerm });
    if (action?.do !== "take-over") return false;
    this.written = { head: action.head, journal: this.surroundings.primary.journal };
    this.task = { is: "taking-over", row: this.written };
    return true;
  }

  endTakeover(outcome: TakeoverOutcome): void {
    const { row } = this.task as TermTask;
    const action = this.on({ type: "takeover-ended", outcome });
    this.task = { is: "idle" };
    if (action?.do === "start-term") this.#startTerm(row, action);
  }

  /** The database refuses the takeover, or the comparison fails. */
  failToTakeOver(): void {
    if (this.takeOver()) this.endTakeover("refused");
    this.written = undefined;
  }

  #startTerm({ head, journal }: Row, { putBack, isOutdated }: Action & { do: "start-term" }): void {
    this.terms++;
    const restored = putBack ? putBack.copy as unknown as Journal : journal;
    if (isOutdated) return;
    this.task = { is: "restoring", row: { head, journal: restored } };
    // Only a proof depends on what happens during the restore.
    if (!head!.loss) this.restore();
  }

  restore(): void {
    // The standbys have had their time before this move.
    this.state = { ...this.state, phase: { ...this.state.phase, answersDueMs: -Infinity } as State["phase"] };
    const action = this.on({ type: "restored" }) as Action & { do: "serve" };
    const { head, journal } = (this.task as TermTask).row;
    this.hasProved = action.verdict?.proven === true;
    // Each new active daemon starts a pause from the beginning.
    const isPaused = action.verdict?.proven === false || journal.pausedUntilMs !== undefined;
    const pausedUntilMs = this.surroundings.tickMs + GRACE_MS;
    this.task = { is: "serving", row: { head, journal: isPaused ? { ...journal, pausedUntilMs } : journal } };
  }

  commit(fields: Partial<Head> = {}): void {
    const { machine, tickMs } = this.surroundings;
    const { is, row, row: { head: last, journal } } = this.task as TermTask;
    const mark = is === "serving" ? { loss: undefined, lossPauseMs: undefined } : {};
    // Without `acknowledged`, daemons notice fewer losses, which can only add violations.
    const stamp = { ...machine.stampOf(this.state, tickMs), acknowledged: undefined };
    const head = { ...last!, ...stamp, ...mark, ...fields, sequence: last!.sequence + 1 };
    this.on({ type: "sending", head });
    const isGrant = is === "serving" && tickMs >= (journal.pausedUntilMs ?? 0);
    const commits = isGrant ? [...journal.commits, `${head.term}.${head.sequence}`] : journal.commits;
    this.written = { head, journal: { ...journal, commits } };
    this.task = { is, row, sent: this.written };
  }

  acknowledge(): void {
    const { is, row, sent } = this.task as TermTask & { readonly sent: Row };
    const copy = sent.journal as unknown as JournalCopy;
    this.on({ type: "acknowledged", head: sent.head!, copy });
    this.released = sent.journal.commits[row.journal.commits.length];
    this.task = sent.head!.isReleased ? { is: "idle" } : { is, row: sent };
  }

  /** The fields that are left out only make daemons wait, or notice more losses. */
  exchangeWith(previous: ModelledDriver): void {
    const reportOf = ({ state }: Daemon) => {
      const report = this.surroundings.machine.reportOf(state, { address: undefined, isServing: false }, 0);
      return { ...report, confirmed: undefined };
    };
    previous.on({ type: "report", report: reportOf(this), isServing: false });
    this.on({ type: "response", response: reportOf(previous), term: this.state.peers.previous!.term });
  }
}
