/**
 * `distrilock repair`: makes a store with a damaged journal usable again.
 *
 * @module
 */
import { basename } from "node:path";
import { emptyStatus } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";
import type { Config } from "../config/config.ts";
import { SYSTEM_CLOCK } from "../runtime/clock.ts";
import { JOURNAL_NAME } from "../store/directory/journal.ts";
import { LedgerError } from "../store/format/ledger.ts";
import { PRIVATE_DIRECTORY } from "../store/format/private_directory.ts";
import { isOnNfs } from "../store/doctor/local.ts";
import { repairEtcd } from "../store/etcd/repair.ts";
import { decodeLines } from "../store/journal/codec.ts";
import { ifExists, RecordFile } from "../store/local/files.ts";
import { type LocalRecord, LocalReplay } from "../store/local/journal_time.ts";
import { ownDirectory, pathOf } from "../store/local/owner.ts";

const INTACT = "The journal is not damaged. Nothing was changed.\n";

function describeSalvage(what: string, kept: number): string {
  return `Rewrote ${what}, which now has ${kept} locks and waiters. Locks and values that were recorded only ` +
    "in its damaged parts are lost, so such a lock can be granted again. Fencing tokens keep rising.";
}

/** Resolves to the text to print. Rejects with a LedgerError, an EtcdFault or an OS error. */
export async function runRepair(config: Config): Promise<string> {
  if (config.etcd) {
    // Loading gRPC takes longer than a whole directory check by `doctor`.
    const { withEtcd } = await import("../cluster/etcd_client.ts");
    const kept = await withEtcd(config, (calls, keys) => repairEtcd(calls, keys, SYSTEM_CLOCK));
    return kept === undefined ? INTACT : `${describeSalvage("the journal in etcd", kept)}\n`;
  }
  const { directory } = config;
  if (!ifExists(() => Deno.statSync(`${directory}/${PRIVATE_DIRECTORY}`))) {
    throw new LedgerError(`Cannot repair ${directory}: it is not a lock directory. Check --directory.`);
  }
  const lines = damagedFiles(config).map((path) => {
    if (JOURNAL_NAME.test(basename(path))) {
      // Without their journal, the grace marks in the lock files protect all locks of that daemon.
      Deno.removeSync(path);
      return `Deleted ${path}. Its locks cannot be renewed, and stay reserved for one grace period or TTL.`;
    }
    using _owner = ownDirectory(directory);
    const copy = `${path}.damaged`;
    ifExists(() => Deno.removeSync(copy));
    // A link needs no disk space, and keeps the content because the file is replaced by a rename.
    Deno.linkSync(path, copy);
    return `${describeSalvage(path, salvage(path))} The damaged file is kept as ${copy}.`;
  });
  return lines.length > 0 ? `${lines.join("\n")}\n` : INTACT;
}

/** Returns the paths of a directory's journal files that are damaged. Throws an OS error. */
export function damagedFiles({ directory, libc: libcPath }: Config): string[] {
  const own = `${directory}/${PRIVATE_DIRECTORY}`;
  const names = ifExists(() => [...Deno.readDirSync(own)].map(({ name }) => name)) ?? [];
  const journals = names.filter((name) => JOURNAL_NAME.test(name)).map((name) => `${own}/${name}`);
  using libc = journals.length > 0 ? Libc.openIfAvailable(libcPath) : undefined;
  const direct = libc && isOnNfs(directory, libc) ? libc : undefined;
  return [...journals, pathOf(directory, "journal")].filter((path) => {
    const bytes = (direct && readDirect(direct, path)) ?? ifExists(() => Deno.readFileSync(path));
    if (bytes === undefined) return false;
    const lines = [...decodeLines(bytes)];
    if (lines.some(({ records }) => !records)) return true;
    const records = lines.flatMap(({ records }) => records as readonly LocalRecord[]);
    return path === pathOf(directory, "journal") && new LocalReplay(records).state.hasConflict;
  });
}

/**
 * Reads a file without taking an NFS delegation, whose recall can block other hosts during a partition.
 * Returns undefined on any error.
 */
function readDirect(libc: Libc, path: string): Uint8Array | undefined {
  const fd = libc.openDirect(path, "existing");
  if (fd < 0) return undefined;
  try {
    const status = emptyStatus();
    if (libc.status(fd, status) < 0) return undefined;
    const bytes = new Uint8Array(status.size);
    const count = libc.read(fd, bytes, 0);
    return count < 0 ? undefined : bytes.subarray(0, count);
  } finally {
    libc.close(fd);
  }
}

/**
 * Replaces a local journal by the state in its intact lines, and returns the number of
 * requests.
 */
function salvage(path: string): number {
  using file = new RecordFile<LocalRecord>(path);
  const { state: replay, last } = new LocalReplay(file.recover(() => {}));
  replay.reconcile();
  file.beginCompaction([...last ? [last] : [], ...replay.records()]);
  file.finishCompaction();
  file.sync();
  return [...replay.requests()].length;
}
