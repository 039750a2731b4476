// Metrics samples for a worker's system calls, on real files.
import { deepEqual, equal, ok } from "node:assert/strict";
import { Libc } from "../../../../../../ffi/libc.ts";
import { emptyStatus, LOCK_TO_END, LOCK_WRITE } from "../../../../../../ffi/file_calls.ts";
import { instrumentCalls } from "../../../../../../server/store/directory/nfs/worker_host.ts";
import type { CallSample } from "../../../../../../server/store/directory/nfs/worker_pool.ts";
import { temporaryDirectory } from "../../../../../support/daemon.ts";
import { directCalls } from "../../../../../support/inline_worker_pool.ts";

Deno.test("instrumentCalls records each call's outcome and duration once, and forwards its result", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  let nowMs = 0;
  const samples: CallSample[] = [];
  // Each clock read adds 500 ms, so every call appears to take half a second.
  const calls = instrumentCalls(directCalls(libc, { bootMs: () => nowMs += 500 }), samples);
  const path = `${directory.path}/a`;
  // A missing file (-2 is ENOENT) is recorded as "ok".
  equal(calls.openDirect(path, "existing"), -2);
  const [holderFd, rivalFd] = [calls.openDirect(path, "create-new"), calls.open(path, "existing")];
  calls.close(calls.openForReading(directory.path));
  equal(calls.tryLock(holderFd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  ok(calls.tryLock(rivalFd, LOCK_WRITE, 0, LOCK_TO_END) < 0);
  equal(calls.conflicting(rivalFd, LOCK_WRITE, 0, 1), LOCK_WRITE);
  equal(calls.write(holderFd, new Uint8Array(3), 0), 3);
  equal(calls.read(holderFd, new Uint8Array(9), 0), 3);
  deepEqual([calls.sync(holderFd), calls.status(holderFd, emptyStatus()), calls.links(holderFd)], [0, 0, 1]);
  equal(calls.unlink(path), 0);
  deepEqual([calls.close(holderFd), calls.close(rivalFd)], [0, 0]);
  ok(calls.read(-1, new Uint8Array(9), 0) < 0);
  deepEqual(samples.map(({ operation, outcome }) => `${operation} ${outcome}`), [
    ...["open ok", "open ok", "open ok", "open ok", "close ok", "lock ok", "lock refused", "query ok"],
    ...["write ok", "read ok", "sync ok", "status ok", "status ok", "unlink ok", "close ok", "close ok"],
    "read failed",
  ]);
  ok(samples.every(({ seconds }) => seconds === 0.5));
});
