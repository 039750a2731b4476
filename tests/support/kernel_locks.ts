/**
 * Which files of a directory are locked. The kernel is asked about each file: /proc/locks is read in pieces,
 * and leaves out locks that are held when any process releases another lock between two pieces.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { ERRNO, errnoName } from "../../ffi/errno.ts";
import { LOCK_TO_END, LOCK_UNLOCK, LOCK_WRITE } from "../../ffi/file_calls.ts";
import { Libc } from "../../ffi/libc.ts";

/** Names of the files in a directory that somebody holds a POSIX or OFD lock on. */
export function lockedFiles(directory: string): string[] {
  using libc = Libc.open();
  const names = [...Deno.readDirSync(directory)].filter(({ isFile }) => isFile).map(({ name }) => name);
  return names.filter((name) => {
    const fd = libc.open(`${directory}/${name}`, "existing");
    if (fd === -ERRNO.ENOENT) return false;
    ok(fd >= 0, `cannot open ${name}: ${errnoName(-fd)}`);
    const type = libc.conflicting(fd, LOCK_WRITE, 0, LOCK_TO_END);
    libc.close(fd);
    ok(type >= 0, `cannot test ${name}: ${errnoName(-type)}`);
    return type !== LOCK_UNLOCK;
  });
}
