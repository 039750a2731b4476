/**
 * Checks of a directory without lock files. They need no FFI.
 *
 * @module
 */
import { statfsSync } from "node:fs";
import type { Libc } from "../../../ffi/libc.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { LedgerError } from "../format/ledger.ts";
import { detectNfs } from "../directory/open_store.ts";
import { ifExists, openFile, writeAt } from "../local/files.ts";
import { checkFormat, pathOf } from "../local/owner.ts";
import { readFloor } from "../local/token_counter.ts";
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
export function checkLocalDirectory(directory: string, libc: Libc | undefined, wallMs: number): Finding[] {
  const path = pathOf(directory, "tokens");
  return [
    attempt(
      "store",
      ({ ok, fail }) => {
        checkFormat(directory);
        return isOnNfs(directory, libc)
          ? fail("NFS requires lock files", "use a local disk, or run with FFI and without --no-lock-files")
          : ok("a local directory without lock files");
      },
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
    attempt("tokens", ({ ok }) => {
      using file = ifExists(() => Deno.openSync(path));
      return ok(
        file ? `after a restart, tokens continue above ${readFloor(file, path, wallMs)}` : "not created yet",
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
