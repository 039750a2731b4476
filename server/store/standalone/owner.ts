/**
 * The owner file keeps the two kinds of daemon apart: a standalone daemon locks it exclusively, and daemons
 * of the directory store share it. The ledger's locks cannot do this, because flock(2), which is all that
 * Deno offers without FFI, ignores `fcntl` locks.
 *
 * @module
 */
import type { FileCalls } from "../../../ffi/file_calls.ts";
import { SharingError } from "../format/ledger.ts";
import { PRIVATE_DIRECTORY } from "../format/private_directory.ts";
import { openFile } from "./files.ts";

/** Returns the path of one of the files of a standalone directory. */
export function pathOf(
  directory: string,
  file: "owner" | "ledger" | "secret" | "sessions" | "values",
): string {
  return `${directory}/${PRIVATE_DIRECTORY}/${file}`;
}

/**
 * Excludes all other daemons until the returned file is disposed. Throws a SharingError if one is running.
 */
export function ownDirectory(directory: string): Deno.FsFile {
  const file = openFile(pathOf(directory, "owner"));
  if (file.tryLockSync(true)) return unlockOnDispose(file);
  file.close();
  throw inUse(directory);
}

/** Returns the error for a directory that cannot be used exclusively. */
export function inUse(directory: string): SharingError {
  return new SharingError(
    `Cannot get exclusive use of ${directory}: another server is using it. Stop that server, or use a different directory.`,
  );
}

/**
 * Excludes standalone daemons until the returned file is disposed. Throws a SharingError if one is running.
 */
export function shareDirectory(calls: FileCalls, directory: string): Deno.FsFile {
  const path = pathOf(directory, "owner");
  // Created through libc, the file inherits the directory's owner and permissions.
  const fd = calls.open(path, "open-or-create");
  if (fd >= 0) calls.close(fd);
  // On NFS a read-only open would get a delegation, whose recall can block other hosts during a partition.
  const file = Deno.openSync(path, { read: true, write: true });
  if (file.tryLockSync(false)) return unlockOnDispose(file);
  file.close();
  throw new SharingError(
    `Cannot use ${directory}: a standalone server is using it. Stop that server, or use a different directory.`,
  );
}

/** Closing alone keeps the lock while a child process that is being spawned has a copy of the descriptor. */
function unlockOnDispose(file: Deno.FsFile): Deno.FsFile {
  // Windows does not fork, and under Wine the explicit unlock fails.
  if (Deno.build.os === "windows") return file;
  file[Symbol.dispose] = () => {
    file.unlockSync();
    file.close();
  };
  return file;
}
