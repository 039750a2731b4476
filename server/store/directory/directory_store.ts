/**
 * The directory store. The lock table arbitrates between this daemon's sessions, and claims on lock files
 * arbitrate between daemons.
 *
 * @module
 */
import { epochMsOf, runningOf } from "../../runtime/clock.ts";
import type { LockTableLimits } from "../../lock/responses.ts";
import { JournalWriter, slotsOfJournals } from "./journal.ts";
import { Recovery } from "./recovery.ts";
import type { SessionJournals } from "../journal_records.ts";
import type { SavedSessionsOptions } from "../saved_sessions.ts";
import { LocalArbiter, type LocalArbiterOptions } from "./local_arbiter.ts";
import type { Arbiter, ArbiterHost } from "../arbiter.ts";
import { TableStore, type TableStoreOptions } from "../table_store.ts";

/** Options of {@link DirectoryStore.local}. */
export interface LocalStoreOptions
  extends Omit<TableStoreOptions, "arbiter" | "limits">, LocalArbiterOptions {
  readonly limits: LocalArbiterOptions["limits"] & LockTableLimits;
  /** Must terminate the daemon synchronously. See `JournalWriterOptions.onOutdated`. */
  readonly onBroken?: ((error: Error) => void) | undefined;
  /** Enables the session journal. Without it, sessions do not survive this daemon. */
  readonly saving?:
    | Pick<SavedSessionsOptions, "log"> & {
      /** Returns the time since boot, which all daemons share. Defaults to `clock`. */
      readonly bootMs?: () => number;
      /** The kernel's boot id. */
      readonly boot?: string | undefined;
    }
    | undefined;
}

/** The store on a directory: a lock table whose claims are locks on files. */
export class DirectoryStore extends TableStore {
  /** Opens a directory on this machine. Throws a LedgerError when it is unusable. */
  static local(options: LocalStoreOptions): DirectoryStore {
    const { calls, directory, clock, saving } = options;
    const arbiters: LocalArbiter[] = [];
    const onDropped = (locks: number) => saving?.log.warn("store.locks_dropped", { locks });
    const store = new DirectoryStore({
      ...options,
      arbiter: (host) => arbiters[0] = new LocalArbiter({ ...options, onDropped }, host),
    });
    const [arbiter] = arbiters;
    if (!saving || !arbiter || arbiter.slot < 0) return store;
    const run = Recovery.newRun(calls, directory, arbiter.slot);
    const now = () => runningOf(clock).now();
    // Derive wall time from the daemon's epoch, so that writer and reader agree on whether the clock stepped.
    const wallMs = () => epochMsOf(clock) + now();
    const common = { calls, directory, clock: { now: saving.bootMs ?? now, wallMs } };
    const header = { run, slot: arbiter.slot, boot: saving.boot };
    const recovery = new Recovery({
      ...common,
      ownRun: () => header,
      mayHaveMark: (name, run) => arbiter.mayHaveMark(name, run),
      onDropped,
    });
    recovery.pruneTombstones();
    const generation = () => recovery.generation();
    const writer = new JournalWriter({ ...common, run: header, generation, onOutdated: options.onBroken });
    arbiter.runs = {
      run,
      commit: () => store.commit(),
      abandonedOn: (slot, run, name) => recovery.abandonedOn({ slot, run }, name),
      isFinished: (slot, run) => recovery.isFinished({ slot, run }),
      slotsOfJournals: () => slotsOfJournals(directory),
      holderOf: (name, run) => recovery.holderOf(name, run),
      break: (breaking, free) => recovery.break(breaking, free),
    };
    store.enableJournal({ ...saving, journals: localJournals(writer, recovery) });
    return store;
  }

  /** Opens a directory on NFS, where the arbiter also provides the journals. */
  static remote(
    options: Omit<TableStoreOptions, "arbiter"> & Pick<LocalStoreOptions, "saving">,
    arbiter: (host: ArbiterHost) => Arbiter & { readonly journals: SessionJournals },
  ): DirectoryStore {
    const arbiters: ReturnType<typeof arbiter>[] = [];
    const store = new DirectoryStore({ ...options, arbiter: (host) => arbiters[0] = arbiter(host) });
    const [{ journals } = {}] = arbiters;
    if (options.saving && journals) store.enableJournal({ ...options.saving, journals });
    return store;
  }
}

function localJournals(writer: JournalWriter, recovery: Recovery): SessionJournals {
  return {
    get needsCompaction() {
      return writer.needsCompaction;
    },
    append: (entries) => writer.append(entries),
    replace: (entries) => writer.replace(entries),
    beginCompaction: (entries) => writer.beginCompaction(entries),
    finishCompaction: () => writer.finishCompaction(),
    take: (session, isAuthentic, proceed) => recovery.take(session, isAuthentic, proceed),
    listAbandoned: (done) => recovery.listAbandoned(done),
    tidy: (done) => recovery.tidy(done),
    close(isEmpty) {
      writer.close(isEmpty);
      recovery.close();
    },
  };
}
