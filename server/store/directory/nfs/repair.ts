/**
 * Inspects and changes the journal on NFS from outside the daemons. A change takes a term of its own, so it
 * is safe while daemons are running, and costs them one failover.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../../runtime/clock.ts";
import { SILENT_LOG } from "../../../runtime/log.ts";
import { repairingDaemon } from "../../election.ts";
import { JournalDamagedError } from "../../journal/format.ts";
import { type Repaired, type RepairOptions, requestRepair } from "../../repair.ts";
import { DirectoryError } from "../errors.ts";
import { ClosedError, type NfsFile, NfsFiles } from "./files.ts";
import { NfsJournal } from "./journal.ts";
import { Terms } from "./terms.ts";
import type { JournalThreads } from "./threads.ts";

/** How long a command keeps trying while it cannot confirm its term. */
const TIMEOUT_MS = 60_000;
/** A daemon that compacts its journal can delete the segment that is being checked. */
const CHECKS = 3;
const NO_HOST = { hostname: "", identifier: "", bootId: "", address: "" };
const NO_PAUSE = () => Promise.resolve();

/** Whether the next daemon would refuse the journal. Changes nothing. Rejects with an NfsError. */
export async function isNfsDamaged(threads: JournalThreads, directory: string): Promise<boolean> {
  using files = new NfsFiles(threads);
  const terms = new Terms(files, directory);
  for (let checks = 0; checks < CHECKS; checks++) {
    try {
      const { replay } = await terms.inherit(await terms.latest() + 1, { pause: NO_PAUSE, isDryRun: true });
      return replay.hasConflict;
    } catch (error) {
      if (!(error instanceof JournalDamagedError)) throw error;
    }
  }
  return true;
}

/**
 * Rewrites a damaged journal in a term of its own, and makes later tokens exceed `tokensAbove`. Resolves to
 * undefined if the journal is intact.
 */
export async function repairNfs(
  threads: JournalThreads,
  directory: string,
  { cause, tokensAbove }: RepairOptions = {},
): Promise<Repaired | undefined> {
  const isDamaged = await isNfsDamaged(threads, directory);
  const isNeeded = isDamaged || cause !== undefined;
  if (!isNeeded && tokensAbove === undefined) return undefined;
  using files = new NfsFiles(threads);
  const terms = new Terms(files, directory);
  let term = await terms.latest();
  let file: NfsFile | undefined;
  while (!file) file = await terms.create(++term);
  const times = { clock: SYSTEM_CLOCK, validForMs: TIMEOUT_MS, stepDownMs: TIMEOUT_MS };
  const journal = new NfsJournal({
    terms,
    term,
    file,
    identity: { daemon: repairingDaemon(), host: NO_HOST },
    log: SILENT_LOG,
    ...times,
  });
  try {
    const found = isDamaged ? await terms.salvage(term) : await terms.inherit(term, { pause: NO_PAUSE });
    const known = { cause, token: found.token, tokensAbove, wallMs: SYSTEM_CLOCK.wallMs() };
    const repaired = isNeeded ? requestRepair(found.replay, known) : undefined;
    found.advance({ token: repaired?.tokenFloor ?? tokensAbove ?? 0 });
    await journal.begin(found);
    await journal.release();
    return repaired;
  } catch (error) {
    if (!(error instanceof ClosedError)) throw error;
    throw new DirectoryError("A server has taken over before the command finished. Run it again.");
  } finally {
    journal.close();
  }
}
