/**
 * What all daemons of a directory must agree on. The first daemon records it in the `settings` file.
 *
 * @module
 */
import { SharingError } from "../errors.ts";
import { ifExists, openFile, parseJson, readAt, writeAt } from "./files.ts";
import { checkLayout, pathOf } from "./owner.ts";

export interface Settings {
  /** With two kinds of election, two daemons would be active. */
  readonly election: "local" | "nfs";
  /**
   * Otherwise a failover would stop excluding external programs. Absent for a command that grants nothing.
   */
  readonly lockFiles?: boolean;
}

/** Throws a SharingError unless the directory is new or has these settings. Changes nothing. */
export function compareSettings(directory: string, own: Settings): "new" | "same" {
  checkLayout(directory);
  const path = pathOf(directory, "settings");
  // Read-only, because a writer would wait for the NFS delegation of a dead host.
  using file = ifExists(() => Deno.openSync(path));
  const bytes = file ? readAt(file, 0, file.statSync().size) : new Uint8Array();
  if (bytes.length === 0) {
    // Without the file, the other kind of journal would be read as an empty store.
    const other = own.election === "local" ? "nfs" : "local";
    if (!ifExists(() => Deno.statSync(pathOf(directory, other === "nfs" ? "terms" : "tokens")))) return "new";
    throw new SharingError(`Cannot use ${directory}: ${describeDifference({ election: other }, own, path)}`);
  }
  const [line = ""] = new TextDecoder().decode(bytes).split("\n");
  const difference = describeDifference(parseJson<Partial<Settings>>(line), own, path);
  if (difference !== undefined) throw new SharingError(`Cannot use ${directory}: ${difference}`);
  return "same";
}

/** Like {@link compareSettings}, but records the settings of a new directory. */
export function checkSettings(directory: string, own: Settings): void {
  if (compareSettings(directory, own) === "same") return;
  {
    using file = openFile(pathOf(directory, "settings"));
    // Of several daemons that start at once, the first to lock the file decides.
    file.lockSync(true);
    if (file.statSync().size === 0) writeAt(file, 0, new TextEncoder().encode(`${JSON.stringify(own)}\n`));
    file.syncDataSync();
  }
  compareSettings(directory, own);
}

function describeDifference(
  found: Partial<Settings> | undefined,
  own: Settings,
  path: string,
): string | undefined {
  if (found?.election === undefined) return `${path} is damaged. Stop all servers, and delete that file.`;
  if (found.election !== own.election) {
    return own.election === "local"
      ? "its servers use it over NFS. Mount it over NFS on this host too, even if this is the NFS server."
      : 'it was created as a local directory. Use a new directory, and move the data with "distrilock backup".';
  }
  if (own.lockFiles === undefined || found.lockFiles === own.lockFiles) return undefined;
  const advice = own.lockFiles
    ? "its servers have no lock files. Pass --no-lock-files"
    : "its servers have lock files. Run on Linux with FFI and without --no-lock-files";
  return `${advice}, or stop all servers and set "lockFiles" to ${own.lockFiles} in ${path}.`;
}
