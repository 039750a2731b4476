/**
 * `distrilock repair`: makes a store with a damaged journal usable again.
 *
 * @module
 */
import type { Config } from "../config/config.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { JOURNAL_NAME } from "../store/directory/journal.ts";
import { LedgerError } from "../store/directory/ledger.ts";
import { PRIVATE_DIRECTORY } from "../store/directory/lock_files.ts";
import { withEtcd } from "../store/etcd/connect.ts";
import { repairEtcd } from "../store/etcd/repair.ts";
import { decodeLines } from "../store/journal/codec.ts";
import { ifExists, RecordFile } from "../store/standalone/files.ts";
import { replayFile, type StandaloneRecord } from "../store/standalone/journal.ts";
import { ownDirectory, pathOf } from "../store/standalone/owner.ts";

const INTACT = "The journal is not damaged. Nothing was changed.\n";
const SALVAGED =
  "Locks and values that were recorded only in its damaged parts are lost, so such a lock can be " +
  "granted again. Fencing tokens keep rising.";

/** Resolves to the text to print. Rejects with a LedgerError, an EtcdFault or an OS error. */
export async function runRepair(config: Config): Promise<string> {
  if (config.etcd) {
    const wasDamaged = await withEtcd(config, (calls, keys) => repairEtcd(calls, keys, SYSTEM_CLOCK));
    return wasDamaged ? `Rewrote the journal in etcd. ${SALVAGED}\n` : INTACT;
  }
  const { directory } = config;
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const files = ifExists(() => [...Deno.readDirSync(own)]);
  if (!files) {
    throw new LedgerError(`Cannot repair ${directory}: it is not a lock directory. Check --directory.`);
  }
  const lines: string[] = [];
  for (
    const path of files.filter(({ name }) => JOURNAL_NAME.test(name)).map(({ name }) => `${own}/${name}`)
  ) {
    if (!isDamaged(path)) continue;
    // Without their journal, the grace marks in the lock files protect all locks of that daemon.
    Deno.removeSync(path);
    lines.push(
      `Deleted ${path}. Its locks cannot be renewed, and stay reserved for one grace period or TTL.`,
    );
  }
  for (const path of [pathOf(directory, "sessions"), pathOf(directory, "values")].filter(isDamaged)) {
    using _owner = ownDirectory(directory);
    salvage(path);
    lines.push(`Rewrote ${path}. ${SALVAGED}`);
  }
  return lines.length > 0 ? `${lines.join("\n")}\n` : INTACT;
}

function isDamaged(path: string): boolean {
  return decodeLines(ifExists(() => Deno.readFileSync(path)) ?? new Uint8Array()).some(({ records }) =>
    !records
  );
}

/** Replaces a file of the standalone store by the state in its intact lines. */
function salvage(path: string): void {
  const { uid, gid } = Deno.statSync(path);
  using file = new RecordFile<StandaloneRecord>(path);
  const { replay, last } = replayFile(file.recover(() => {}));
  replay.reconcile();
  file.beginCompaction([...last ? [last] : [], ...replay.records()]);
  file.finishCompaction();
  // The command may run as root, and the daemon must still be able to open the file.
  if (uid !== null) Deno.chownSync(path, uid, gid);
}
