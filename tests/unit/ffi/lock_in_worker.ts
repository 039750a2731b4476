/**
 * A worker that receives a path, tries to write-lock the file, and posts the result.
 *
 * @module
 */
/// <reference lib="deno.worker" />
import { LOCK_TO_END, LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { Libc } from "../../../ffi/libc.ts";

self.onmessage = (event: MessageEvent<string>) => {
  using libc = Libc.open();
  const fd = libc.open(event.data, "existing");
  const result = libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END);
  libc.close(fd);
  self.postMessage(result);
};
