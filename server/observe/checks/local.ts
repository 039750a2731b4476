/**
 * The checks of a directory that need no FFI.
 *
 * @module
 */
import type { Libc } from "../../../ffi/libc.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { DirectoryError } from "../../store/directory/errors.ts";
import { ifExists, openFile, writeAt } from "../../store/directory/local/files.ts";
import { pathOf } from "../../store/directory/local/owner.ts";
import { compareSettings, type Settings } from "../../store/directory/local/settings.ts";
import { isOnNfs, NFS_NEEDS_FFI } from "../../store/directory/nfs/mount.ts";
import { readFloor } from "../../store/directory/local/token_counter.ts";
import { assessClock } from "./directory.ts";
import { type Finding, findings } from "./finding.ts";

/** Checks that a daemon could use what the directory contains, without disturbing the running daemons. */
export function checkContents(
  directory: string,
  libc: Libc | undefined,
  lockFiles: boolean,
  wallMs: number,
): Finding[] {
  const path = pathOf(directory, "tokens");
  let election: Settings["election"] = "local";
  const store = attempt("store", ({ ok, fail }) => {
    election = isOnNfs(directory, libc) ? "nfs" : "local";
    if (election === "nfs" && !libc) return fail(NFS_NEEDS_FFI);
    compareSettings(directory, { election, lockFiles });
    ifExists(() => Deno.openSync(pathOf(directory, "journal"), { write: true }))?.close();
    const where = election === "nfs" ? "a directory on NFS" : "a local directory";
    return ok(`${where} ${lockFiles ? "with" : "without"} lock files`);
  });
  if (election !== "local") return [store];
  const tokens = attempt("tokens", ({ ok }) => {
    using file = ifExists(() => Deno.openSync(path));
    return ok(
      file ? `after a restart, tokens continue above ${readFloor(file, path, wallMs)}` : "not created yet",
    );
  });
  return [store, tokens];
}

/** Checks a local directory without lock files. */
export function checkLocalDirectory(directory: string, wallMs: number): Finding[] {
  return [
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
    ...[assessClock(wallMs)].filter(({ verdict }) => verdict !== "ok"),
  ];
}

function attempt(check: string, run: (verdicts: ReturnType<typeof findings>) => Finding): Finding {
  try {
    return run(findings(check));
  } catch (error) {
    if (!isSystemError(error) && !(error instanceof DirectoryError)) throw error;
    return findings(check).fail(error.message);
  }
}
