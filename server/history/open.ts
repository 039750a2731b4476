/**
 * Chooses where a daemon keeps its history.
 *
 * @module
 */
import type { Libc } from "../../ffi/libc.ts";
import { type Config, managedCluster } from "../config/config.ts";
import type { Log } from "../runtime/log.ts";
import { isSystemError } from "../runtime/system_error.ts";
import { privateDirectoryOf } from "../store/directory/local/owner.ts";
import { isOnNfs } from "../store/directory/nfs/mount.ts";
import type { HistoryStorage } from "./entries.ts";
import { HistoryThread } from "./thread.ts";

/** Starts the history, unless it is turned off. Problems are logged, and never prevent the daemon's start. */
export function openHistory(config: Config, libc: Libc | undefined, log: Log): HistoryStorage | undefined {
  const { historyAge: ageMsMax, historySize: bytesMax, storeKind } = config;
  if (bytesMax === 0) return undefined;
  const directory = localDirectory(config, libc, log);
  const isShared = storeKind === "directory" && directory !== undefined;
  return new HistoryThread({ stem: directory && `${directory}/history`, isShared, ageMsMax, bytesMax }, log);
}

function localDirectory(config: Config, libc: Libc | undefined, log: Log): string | undefined {
  const { historyDirectory: chosen } = config;
  const own = config.storeKind === "directory"
    ? privateDirectoryOf(config.directory)
    : managedCluster(config)?.directory;
  const directory = chosen ?? own;
  if (directory === undefined) return undefined;
  const warn = (cause: string) =>
    log.warn("history.failed", { finding: `The history is kept in memory: ${cause}` });
  try {
    Deno.mkdirSync(directory, { recursive: true, mode: 0o700 });
    if (!isOnNfs(directory, libc)) return directory;
    if (chosen) warn("--history-directory is on NFS. Use a local disk.");
  } catch (error) {
    if (!isSystemError(error) && !(error instanceof Deno.errors.NotCapable)) throw error;
    warn(error.message);
  }
  return undefined;
}
