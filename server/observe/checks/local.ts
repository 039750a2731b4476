/**
 * The checks of what a lock directory contains.
 *
 * @module
 */
import type { Libc } from "../../../ffi/libc.ts";
import { isSystemError } from "../../runtime/system_error.ts";
import { DirectoryError } from "../../store/directory/errors.ts";
import { ifExists } from "../../store/directory/local/files.ts";
import { pathOf } from "../../store/directory/local/owner.ts";
import { compareSettings, type Settings } from "../../store/directory/local/settings.ts";
import { isOnNfs } from "../../store/directory/nfs/mount.ts";
import { readFloor } from "../../store/directory/local/token_counter.ts";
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
  const store = runCheck("store", ({ ok }) => {
    election = isOnNfs(directory, libc) ? "nfs" : "local";
    compareSettings(directory, { election, lockFiles });
    ifExists(() => Deno.openSync(pathOf(directory, "journal"), { write: true }))?.close();
    const where = election === "nfs" ? "a directory on NFS" : "a local directory";
    return ok(`${where} ${lockFiles ? "with" : "without"} lock files`);
  });
  if (election !== "local") return [store];
  const tokens = runCheck("tokens", ({ ok }) => {
    using file = ifExists(() => Deno.openSync(path));
    return ok(
      file ? `after a restart, tokens continue above ${readFloor(file, path, wallMs)}` : "not created yet",
    );
  });
  return [store, tokens];
}

function runCheck(check: string, run: (verdicts: ReturnType<typeof findings>) => Finding): Finding {
  try {
    return run(findings(check));
  } catch (error) {
    if (!isSystemError(error) && !(error instanceof DirectoryError)) throw error;
    return findings(check).fail(error.message);
  }
}
