/**
 * Finds locked files by querying each one. /proc/locks is unreliable: it is read in chunks, and can omit held
 * locks if any process unlocks between two reads.
 *
 * @module
 */
import { ok } from "node:assert/strict";
import { ERRNO, errnoName } from "../../../ffi/errno.ts";
import { LOCK_TO_END, LOCK_UNLOCK, LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { Libc } from "../../../ffi/libc.ts";

/** Lists the files in a directory that have a POSIX or OFD lock. */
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
