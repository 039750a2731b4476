/**
 * Simulates an NFS server that loses its lock state, as observed with the Linux 6.1 client. Other hosts can
 * lock immediately. This host is not notified and can even lock again, but I/O on an affected descriptor
 * fails with EIO until a range is unlocked or the descriptor is closed.
 *
 * @module
 */
import { ERRNO } from "../../ffi/errno.ts";
import { type FileCalls, LOCK_TO_END, LOCK_UNLOCK } from "../../ffi/file_calls.ts";
import { forwarded } from "./inline_worker_pool.ts";

/** File calls, plus a trigger that drops the locks of all open files. */
export interface ForgetfulFiles {
  readonly calls: FileCalls;
  forget(): void;
}

export function forgetfulFiles(files: FileCalls): ForgetfulFiles {
  const open = new Set<number>();
  const marked = new Set<number>();
  const through = (fd: number, call: () => number) => marked.has(fd) ? -ERRNO.EIO : call();
  const calls: FileCalls = {
    ...forwarded(files),
    open: (path, mode) => {
      const fd = files.open(path, mode);
      if (fd >= 0) open.add(fd);
      return fd;
    },
    close: (fd) => {
      open.delete(fd);
      marked.delete(fd);
      return files.close(fd);
    },
    tryLock: (fd, type, start, length) => {
      if (type === LOCK_UNLOCK) marked.delete(fd);
      return files.tryLock(fd, type, start, length);
    },
    read: (fd, into, offset) => through(fd, () => files.read(fd, into, offset)),
    write: (fd, from, offset) => through(fd, () => files.write(fd, from, offset)),
  };
  const forget = () => {
    for (const fd of open) {
      files.tryLock(fd, LOCK_UNLOCK, 0, LOCK_TO_END);
      marked.add(fd);
    }
  };
  return { calls, forget };
}
