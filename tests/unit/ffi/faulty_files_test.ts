/**
 * Tests the fault injector that the fault sweeps depend on.
 *
 * @module
 */
import { deepEqual, equal } from "node:assert/strict";
import { emptyStatus, type FileCalls, LOCK_TO_END, LOCK_WRITE } from "../../../ffi/file_calls.ts";
import { ERRNO } from "../../../ffi/errno.ts";
import { FaultyFiles } from "../../support/faulty_files.ts";
import { Scratch } from "./scratch.ts";

/** Makes each kind of call once on one file. */
function everyCall(files: FileCalls, path: string): number[] {
  const fd = files.open(path, "open-or-create");
  const byte = new Uint8Array(1);
  return [
    fd < 0 ? fd : 0,
    files.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END),
    files.conflicting(fd, LOCK_WRITE, 0, LOCK_TO_END),
    files.write(fd, byte, 0),
    files.read(fd, byte, 0),
    files.sync(fd),
    files.status(fd, emptyStatus()),
    files.links(fd),
    files.unlink(path),
    files.close(fd),
  ];
}

const HEALTHY = [0, 0, 2, 1, 1, 0, 0, 1, 0, 0];
const KINDS = [
  "open",
  "tryLock",
  "conflicting",
  "write",
  "read",
  "sync",
  "status",
  "links",
  "unlink",
  "close",
] as const;

Deno.test("FaultyFiles forwards, counts and logs every call", () => {
  using scratch = new Scratch();
  const files = new FaultyFiles(scratch.libc);
  deepEqual(everyCall(files, scratch.path("a")), HEALTHY);
  equal(files.calls, KINDS.length);
  deepEqual(files.trace, KINDS);
  deepEqual(files.openDescriptors, []);
});

Deno.test("FaultyFiles makes any one call fail, by number and by kind", () => {
  KINDS.forEach((kind, index) => {
    if (kind === "open") return; // Without a descriptor, all later calls would fail too.
    for (const fault of [{ from: index + 1 }, { kind }]) {
      using scratch = new Scratch();
      Deno.writeTextFileSync(scratch.path("a"), "x"); // The read must succeed even if the write fails.
      const files = new FaultyFiles(scratch.libc);
      files.fail({ errno: ERRNO.EIO, ...fault });
      deepEqual(everyCall(files, scratch.path("a")), HEALTHY.with(index, -ERRNO.EIO), JSON.stringify(fault));
      equal(files.failed, 1);
      deepEqual(files.openDescriptors, []);
    }
  });
});

Deno.test("FaultyFiles fails once, several times, or until healed", () => {
  using scratch = new Scratch();
  const files = new FaultyFiles(scratch.libc);
  const fd = files.open(scratch.path("a"), "open-or-create");
  const callFourTimes = () => [1, 2, 3, 4].map(() => files.links(fd));
  files.fail({ errno: ERRNO.EIO, from: 2 });
  deepEqual(callFourTimes(), [1, -ERRNO.EIO, 1, 1]);
  files.fail({ errno: ERRNO.EIO, from: 2, times: 2 });
  deepEqual(callFourTimes(), [1, -ERRNO.EIO, -ERRNO.EIO, 1]);
  files.fail({ errno: ERRNO.EIO, kind: "links", times: Infinity });
  equal(files.sync(fd), 0);
  deepEqual(callFourTimes(), [-ERRNO.EIO, -ERRNO.EIO, -ERRNO.EIO, -ERRNO.EIO]);
  equal(files.failed, 4);
  files.heal();
  deepEqual(callFourTimes(), [1, 1, 1, 1]);
  deepEqual(files.openDescriptors, [fd]);
  equal(files.close(fd), 0);
});

Deno.test("FaultyFiles skips a failed call by default, and can also execute it", () => {
  using scratch = new Scratch();
  const files = new FaultyFiles(scratch.libc);
  const exists = () => [...Deno.readDirSync(scratch.directory)].length === 1;
  files.fail({ errno: ERRNO.EIO });
  equal(files.open(scratch.path("a"), "create-new"), -ERRNO.EIO);
  equal(exists(), false);
  files.fail({ errno: ERRNO.EIO, effect: "done" });
  equal(files.open(scratch.path("a"), "create-new"), -ERRNO.EIO);
  equal(exists(), true);
  files.fail({ errno: ERRNO.EIO });
  equal(files.unlink(scratch.path("a")), -ERRNO.EIO);
  equal(exists(), true);
  files.fail({ errno: ERRNO.EIO, effect: "done" });
  equal(files.unlink(scratch.path("a")), -ERRNO.EIO);
  equal(exists(), false);
});

Deno.test("FaultyFiles closes even when closing fails", () => {
  using scratch = new Scratch();
  const files = new FaultyFiles(scratch.libc);
  const fd = files.open(scratch.path("a"), "open-or-create");
  equal(files.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  files.fail({ errno: ERRNO.EIO });
  equal(files.close(fd), -ERRNO.EIO);
  equal(
    files.tryLock(scratch.open("a"), LOCK_WRITE, 0, LOCK_TO_END),
    0,
    "the failed close released the lock",
  );
  deepEqual(files.openDescriptors, []);
});
