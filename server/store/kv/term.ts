/**
 * One term in a database: it recovers the journal, from the database or from this daemon's copy, and then
 * commits to it.
 *
 * @module
 */
import { assert } from "../../runtime/assert.ts";
import type { RecoverOptions, Term, TermEnd } from "../election.ts";
import type { Replay } from "../journal/replay.ts";
import { requestRecovery } from "../recovery.ts";
import type { Persistence } from "../store.ts";
import type { Decisions } from "./decisions.ts";
import { KvFault } from "./driver.ts";
import { stampOf } from "./failover/heads.ts";
import type { PutBack } from "./failover/events.ts";
import type { Verdict } from "./failover/proof.ts";
import { type Chunk, chunkOf, KvJournal, type KvJournalOptions } from "./journal.ts";
import { JournalCopy } from "./journal_copy.ts";
import { ChunkReplay, Terms } from "./terms.ts";

const ANSWER_POLL_MS = 20;

/** Options of {@link KvTerm}. */
export interface KvTermOptions extends Omit<KvJournalOptions, "observer"> {
  readonly validForMs: number;
  readonly decisions: Decisions;
  /** The journal that replaces the database's. */
  readonly putBack: PutBack | undefined;
}

export class KvTerm extends KvJournal implements Term {
  /** The term serves only after this. */
  precondition: Promise<void> | undefined;
  readonly #options: KvTermOptions;
  /** Only a database with replicas needs a copy. It lacks chunks until the journal has been read. */
  readonly #kept: { readonly copy: JournalCopy | undefined; isComplete: boolean };
  /** Each ends one {@link sleep}. */
  readonly #sleepers = new Set<() => void>();

  constructor(options: KvTermOptions) {
    const { decisions, clock } = options;
    const kept = {
      copy: decisions.state.settings.hasReplicas ? new JournalCopy() : undefined,
      isComplete: false,
    };
    super({
      ...options,
      observer: {
        stamp: () => stampOf(decisions.state, clock.wallMs()),
        onChunk: (position, value) => kept.copy?.add(position, value),
        onSend: (head) => void decisions.dispatch({ type: "sending", head }),
        onAcknowledged(head) {
          kept.copy?.trim(head);
          decisions.dispatch({ type: "acknowledged", head, copy: kept.isComplete ? kept.copy : undefined });
        },
      },
    });
    this.#options = options;
    this.#kept = kept;
    const wakeSleepers = () => this.#sleepers.forEach((wake) => wake());
    this.ended.then(wakeSleepers, wakeSleepers);
  }

  get timeline(): number | undefined {
    return this.#options.won.head.timeline;
  }

  /** Resolves to true after `ms`, or to false as soon as the term has ended. */
  async sleep(ms: number): Promise<boolean> {
    if (this.hasEnded) return false;
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, ms);
    this.#sleepers.add(resolve);
    await promise;
    this.#sleepers.delete(resolve);
    clearTimeout(timer);
    return !this.hasEnded;
  }

  listStandbys(standbys: readonly string[]): void {
    if (!this.hasEnded && this.#kept.copy) this.#options.decisions.dispatch({ type: "linked", standbys });
  }

  yield(): Promise<TermEnd> {
    if (this.hasEnded) return this.ended;
    const action = this.#options.decisions.dispatch({ type: "handing-over" });
    assert(action?.do === "hand-over", "a handover ends the term");
    return this.release(action);
  }

  async recover({ pause }: RecoverOptions): Promise<Persistence> {
    const { driver: { traits, keys }, won: { head }, putBack, validForMs } = this.#options;
    const outage = () => this.outage;
    const recovered = putBack ? await this.#putBack(putBack, pause) : await this.#replay(pause);
    this.#kept.isComplete = true;
    await this.precondition;
    const verdict = await this.#awaitVerdict(pause);
    if (verdict) {
      const request = { cause: head.loss!, tokenFloor: head.token, pauseMsMin: head.lossPauseMs };
      this.appendRecovery(verdict.proven ? [] : requestRecovery(recovered, request));
    }
    return {
      guarantee: traits.guarantee,
      journal: this,
      recovered,
      damaged: (fault) => keys.damaged(fault),
      epochMs: this.epochMs,
      validForMs,
      get outage() {
        return outage();
      },
      nextToken: () => this.nextToken(),
      raiseTokens: (floor) => this.raiseTokens(floor),
    };
  }

  /** Resolves to undefined if the head has no mark. */
  async #awaitVerdict(pause: () => Promise<void>): Promise<Verdict | undefined> {
    while (!this.hasEnded) {
      const action = this.#options.decisions.dispatch({ type: "restored" });
      if (action?.do === "serve") return action.verdict;
      await this.sleep(ANSWER_POLL_MS);
    }
    return await this.#abort(pause, new Error("the term has ended"));
  }

  /** Ends the term, and rejects with the error of `pause`. */
  async #abort(pause: () => Promise<void>, cause: Error): Promise<never> {
    this.close();
    await this.ended;
    await pause();
    throw cause;
  }

  /** Replaces the database's journal by this daemon's copy, as one snapshot. */
  async #putBack({ head, copy }: PutBack, pause: () => Promise<void>): Promise<Replay> {
    const replay = new ChunkReplay(this.#options.driver.keys);
    const chunks: Chunk[] = [];
    for (const bytes of copy.pieces(head, this.chunkBytesMax)) {
      await pause();
      replay.add([bytes]);
      chunks.push(chunkOf(bytes));
    }
    this.replaceBy(chunks);
    return replay.finish();
  }

  /** Gives up the term if the database fails, because another daemon may have a better connection. */
  async #replay(pause: () => Promise<void>): Promise<Replay> {
    const { driver, won, log } = this.#options;
    try {
      return await new Terms(driver).replay(won, { pause, copy: this.#kept.copy });
    } catch (error) {
      if (!(error instanceof KvFault)) throw error;
      log.warn("store.call_failed", { error: error.message });
      return await this.#abort(pause, error);
    }
  }
}
