/**
 * Inspects and changes the journal on NFS from outside the daemons. A change takes a term of its own, so it
 * is safe while daemons are running, and costs them one failover.
 *
 * @module
 */
import { SYSTEM_CLOCK } from "../../../runtime/clock.ts";
import { SILENT_LOG } from "../../../runtime/log.ts";
import { randomString } from "../../../runtime/random_string.ts";
import { TERM_BYTES } from "../../election.ts";
import { DirectoryError } from "../errors.ts";
import { LIMIT_STEP } from "../local/token_counter.ts";
import { JournalDamagedError } from "../../journal/codec.ts";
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
 * the number of requests that it has kept, or to undefined if the journal is intact.
 */
export async function repairNfs(
  threads: JournalThreads,
  directory: string,
  tokensAbove?: number,
): Promise<number | undefined> {
  const isDamaged = await isNfsDamaged(threads, directory);
  if (!isDamaged && tokensAbove === undefined) return undefined;
  using files = new NfsFiles(threads);
  const terms = new Terms(files, directory);
  let term = await terms.latest();
  let file: NfsFile | undefined;
  while (!file) file = await terms.create(++term);
  const daemon = { term: randomString(TERM_BYTES), name: "distrilock repair", host: "", port: 0, key: "" };
  const times = { clock: SYSTEM_CLOCK, validForMs: TIMEOUT_MS, stepDownMs: TIMEOUT_MS };
  const journal = new NfsJournal({
    terms,
    term,
    file,
    identity: { daemon, host: NO_HOST },
    log: SILENT_LOG,
    ...times,
  });
  try {
    const found = isDamaged ? await terms.salvage(term) : await terms.inherit(term, { pause: NO_PAUSE });
    // The last tokens may have been recorded only in the damaged lines.
    if (isDamaged) found.token += LIMIT_STEP;
    found.advance({ token: tokensAbove ?? 0 });
    await journal.begin(found);
    await journal.release();
    return isDamaged ? [...found.replay.requests()].length : undefined;
  } catch (error) {
    if (!(error instanceof ClosedError)) throw error;
    throw new DirectoryError("A server has taken over before the command finished. Run it again.");
  } finally {
    journal.close();
  }
}
