/**
 * Decides when a standby takes over a directory on NFS. A wrong decision costs only a failover, because the
 * takeover seals the previous term. See `docs/internals/design/directories.md#failure-detection`.
 *
 * @module
 */
import { within } from "../../../runtime/within.ts";
import type { ActiveState, Candidate, Election } from "../../election.ts";
import { SharingError } from "../errors.ts";
import { JournalError } from "../../journal/format.ts";
import { ClosedError, NfsError, type NfsFile, NfsFiles } from "./files.ts";
import { NfsJournal, type NfsJournalOptions } from "./journal.ts";
import { describeTwin, type HostIdentity, identitiesCollide } from "./mount.ts";
import { type Status, Terms } from "./terms.ts";
import type { JournalThreads } from "./threads.ts";

/** How long the active daemon's heartbeat must stand still before it is replaced. */
export const TAKEOVER_MS = 3_000;
/** A poll that takes longer may have spanned an outage of the NFS server, in which no daemon could write. */
const SLOW_POLL_MS = 1_000;

/** Options of {@link NfsElection}. */
export interface NfsElectionOptions extends Omit<NfsJournalOptions, "terms" | "term" | "file" | "identity"> {
  readonly directory: string;
  readonly threads: JournalThreads;
  readonly host: HostIdentity;
}

/** The latest known term. */
interface Watched {
  /** 0 in a new installation. */
  readonly term: number;
  file?: NfsFile | undefined;
  status?: Status;
  /** Since when the status is known to have been unchanged while the NFS server was working. */
  sinceMs?: number | undefined;
}

/** Elects by creating term files. {@link poll} rejects with a SharingError if two hosts have one identity. */
export class NfsElection implements Election {
  readonly guarantee = "nfs";
  readonly eagerPollMs = 50;
  readonly #options: NfsElectionOptions;
  /** The files that this standby has open. They pass to the term that it wins. */
  #terms: Terms;
  #watched: Watched | undefined;
  /** A poll outlives its caller if the NFS server hangs. */
  #polling: Promise<{ readonly won: NfsJournal | undefined }> | undefined;
  #won: NfsJournal | undefined;
  #damage: string | undefined;

  constructor(options: NfsElectionOptions) {
    this.#options = options;
    this.#terms = new Terms(new NfsFiles(options.threads), options.directory);
  }

  async poll(candidate: Candidate): Promise<NfsJournal | undefined> {
    this.#polling ??= this.#poll(candidate).then((won) => ({ won }));
    const result = await within(this.#polling, SLOW_POLL_MS);
    if (result) this.#polling = undefined;
    else candidate.onOutage("the NFS server is not responding.");
    return result?.won;
  }

  close(): void {
    this.#terms.files[Symbol.dispose]();
    this.#won?.close();
  }

  async #poll(candidate: Candidate): Promise<NfsJournal | undefined> {
    try {
      return await this.#tryTakeOver(candidate);
    } catch (error) {
      if (error instanceof ClosedError) return undefined;
      if (!(error instanceof NfsError || error instanceof JournalError)) throw error;
      // Start again from the listing, in case the descriptor has gone stale.
      this.#watch(undefined);
      candidate.onOutage(this.#report(error));
      return undefined;
    }
  }

  /** Resolves to undefined once the candidate follows a daemon that it has no reason to replace. */
  async #tryTakeOver(candidate: Candidate): Promise<NfsJournal | undefined> {
    const { threads, directory, host } = this.#options;
    const terms = this.#terms;
    if (!this.#watched) this.#watch(await terms.latest());
    for (;;) {
      const watched = this.#watched!;
      const next = watched.term + 1;
      const verdict = watched.term === 0 ? "replace" : await this.#examine(watched, candidate);
      if (verdict === "follow" || (verdict === "replace" && !candidate.isEligible)) return undefined;
      const file = verdict === "replace" ? await terms.create(next) : undefined;
      this.#watch(next);
      if (!file) continue;
      this.#terms = new Terms(new NfsFiles(threads), directory);
      const identity = { daemon: candidate.daemon, host };
      return this.#won = new NfsJournal({ ...this.#options, terms, term: next, file, identity });
    }
  }

  #watch(term: number | undefined): void {
    if (this.#watched?.file) void this.#terms.files.close(this.#watched.file);
    this.#watched = term === undefined ? undefined : { term };
  }

  /** Reads the watched term. "sealed" means that a later term exists. */
  async #examine(watched: Watched, candidate: Candidate): Promise<"follow" | "replace" | "sealed"> {
    const { clock, host } = this.#options;
    const sentMs = clock.now();
    const { isSealed, status = watched.status } = await this.#terms.read(
      watched.file ??= await this.#terms.open(watched.term),
    );
    this.#damage = undefined;
    if (isSealed) return "sealed";
    const hasChanged = status?.beat !== watched.status?.beat;
    // Only a heartbeat shows that the other host is not this one before a reboot.
    if (hasChanged && watched.status && identitiesCollide(host, status!.host)) {
      throw new SharingError(
        `Cannot use ${this.#options.directory}: ${describeTwin(status!.host)}. Give each host a unique name.`,
      );
    }
    if (status) watched.status = status;
    // After an outage of the NFS server, the active daemon gets the whole delay to write its next heartbeat.
    if (hasChanged || clock.now() - sentMs > SLOW_POLL_MS) watched.sinceMs = undefined;
    watched.sinceMs ??= clock.now();
    const active = candidate.follow(status?.isReleased ? undefined : status?.daemon);
    // A daemon that has only just won the term has no status yet.
    const delayMs = candidate.delayFactor() * takeoverDelayMs(status ? active : "silent");
    // Count only until the read was sent, since a heartbeat may have been written while it was in flight.
    return Math.max(0, sentMs - watched.sinceMs) >= delayMs ? "replace" : "follow";
  }

  /** Logs a failed poll, and describes it to clients. */
  #report(error: NfsError | JournalError): string {
    const { log } = this.#options;
    if (error instanceof NfsError) {
      log.warn("directory.failed", { error });
      return "the server cannot use its directory.";
    }
    if (this.#damage !== error.message) log.error(error.event, { finding: error.message });
    return this.#damage = error.message;
  }
}

function takeoverDelayMs(active: ActiveState): number {
  if (active === "gone") return 0;
  return active === "confirmed" ? Infinity : TAKEOVER_MS;
}
