/**
 * Checks of a directory for the standalone store. They need no FFI.
 *
 * @module
 */
import { statfsSync } from "node:fs";
import type { Libc } from "../../../ffi/libc.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { LedgerError } from "../format/ledger.ts";
import { detectNfs } from "../directory/open_store.ts";
import { ifExists, openFile, writeAt } from "../standalone/files.ts";
import { pathOf } from "../standalone/owner.ts";
import { readFloor } from "../standalone/token_counter.ts";
import { assessClock } from "./directory.ts";
import { type Finding, findings } from "./finding.ts";

/** `NFS_SUPER_MAGIC` of statfs(2). */
const NFS_TYPE = 0x6969;

/** Whether a directory is known to be on NFS, where a daemon could lose the owner file's lock unnoticed. */
export function isOnNfs(directory: string, libc: Libc | undefined): boolean {
  if (libc) return detectNfs(libc, directory) !== undefined;
  return Deno.build.os === "linux" && statfsSync(directory).type === NFS_TYPE;
}

/** Runs the checks without disturbing a daemon that is using the directory. */
export function checkStandalone(directory: string, libc: Libc | undefined, wallMs: number): Finding[] {
  const path = pathOf(directory, "ledger");
  return [
    attempt(
      "store",
      ({ ok, fail }) =>
        isOnNfs(directory, libc)
          ? fail("the standalone store does not support NFS", "use a local disk, or the directory store")
          : ok("standalone: one server at a time can use this directory"),
    ),
    attempt("locking", ({ ok, fail }) => {
      using stack = new DisposableStack();
      const scratch = stack.adopt(Deno.makeTempFileSync({ dir: directory }), Deno.removeSync);
      const [first, second] = [stack.use(openFile(scratch)), stack.use(openFile(scratch))];
      writeAt(first, 0, new Uint8Array(1));
      first.syncDataSync();
      return first.tryLockSync(true) && !second.tryLockSync(false)
        ? ok("a file can be created, written, synced and locked exclusively")
        : fail("file locks do not exclude each other", "put the directory on a local disk");
    }),
    attempt("ledger", ({ ok }) => {
      using ledger = ifExists(() => Deno.openSync(path));
      return ok(
        ledger
          ? `after a restart, tokens continue above ${readFloor(ledger, path, wallMs)}`
          : "not created yet",
      );
    }),
    ...[assessClock(wallMs, undefined)].filter(({ verdict }) => verdict !== "ok"),
  ];
}

function attempt(check: string, run: (verdicts: ReturnType<typeof findings>) => Finding): Finding {
  try {
    return run(findings(check));
  } catch (error) {
    if (!isSystemError(error) && !(error instanceof LedgerError)) throw error;
    return findings(check).fail(error.message);
  }
}
