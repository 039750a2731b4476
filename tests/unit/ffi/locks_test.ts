/**
 * Open file description locks, tested against the real kernel.
 *
 * @module
 */
import { LOCK_READ, LOCK_TO_END, LOCK_UNLOCK, LOCK_WRITE, type LockType } from "../../../ffi/file_calls.ts";
import { ERRNO } from "../../../ffi/errno.ts";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { deepEqual, equal, throws } from "node:assert/strict";
import fc from "fast-check";
import { AssertionError } from "../../../server/runtime/assert.ts";
import { Libc } from "../../../ffi/libc.ts";
import { Scratch } from "./scratch.ts";

const REFUSED = -ERRNO.EAGAIN;

Deno.test("tryLock arbitrates every pair of lock types between two descriptors in one process", () => {
  const expected: [LockType, LockType, number][] = [
    [LOCK_READ, LOCK_READ, 0],
    [LOCK_READ, LOCK_WRITE, REFUSED],
    [LOCK_WRITE, LOCK_READ, REFUSED],
    [LOCK_WRITE, LOCK_WRITE, REFUSED],
    [LOCK_UNLOCK, LOCK_READ, 0],
    [LOCK_UNLOCK, LOCK_WRITE, 0],
  ];
  for (const [held, requested, result] of expected) {
    using scratch = new Scratch();
    const a = scratch.open("a.lck");
    const b = scratch.open("a.lck");
    equal(scratch.libc.tryLock(a, held, 0, LOCK_TO_END), 0);
    equal(scratch.libc.tryLock(b, requested, 0, LOCK_TO_END), result, `${held} held, ${requested} requested`);
  }
});

Deno.test("tryLock keeps a lock when another descriptor of the file is closed", () => {
  // A classic record lock is released when the process closes *any* descriptor of the file
  // (fcntl_locking(2)). OFD locks must not be.
  using scratch = new Scratch();
  const holder = scratch.open("a.lck");
  equal(scratch.libc.tryLock(holder, LOCK_WRITE, 0, LOCK_TO_END), 0);
  scratch.close(scratch.open("a.lck"));
  const other = scratch.open("a.lck");
  equal(scratch.libc.tryLock(other, LOCK_WRITE, 0, LOCK_TO_END), REFUSED);
});

Deno.test("close releases the descriptor's locks", () => {
  using scratch = new Scratch();
  const holder = scratch.open("a.lck");
  const other = scratch.open("a.lck");
  equal(scratch.libc.tryLock(holder, LOCK_WRITE, 0, LOCK_TO_END), 0);
  scratch.close(holder);
  equal(scratch.libc.tryLock(other, LOCK_WRITE, 0, LOCK_TO_END), 0);
});

Deno.test("close releases the locks even if another process has a duplicate descriptor", async () => {
  // A child process has such a duplicate between fork and exec.
  using scratch = new Scratch();
  const holder = scratch.open("a.lck");
  const other = scratch.open("a.lck");
  equal(scratch.libc.tryLock(holder, LOCK_WRITE, 0, LOCK_TO_END), 0);
  const child = spawn("cat", [], { stdio: ["pipe", "ignore", "inherit", holder] });
  const exited = once(child, "exit");
  try {
    equal(Deno.readLinkSync(`/proc/${child.pid}/fd/3`), Deno.realPathSync(scratch.path("a.lck")));
    scratch.close(holder);
    equal(scratch.libc.tryLock(other, LOCK_WRITE, 0, LOCK_TO_END), 0);
  } finally {
    child.stdin?.end();
    await exited;
  }
});

Deno.test("tryLock keeps the old lock when an upgrade is refused", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const a = scratch.open("a.lck");
  const b = scratch.open("a.lck");
  const c = scratch.open("a.lck");
  equal(libc.tryLock(a, LOCK_READ, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(b, LOCK_READ, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(a, LOCK_WRITE, 0, LOCK_TO_END), REFUSED);
  scratch.close(b);
  equal(libc.tryLock(c, LOCK_WRITE, 0, LOCK_TO_END), REFUSED, "descriptor a still holds its read lock");
  equal(libc.tryLock(a, LOCK_UNLOCK, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(c, LOCK_WRITE, 0, LOCK_TO_END), 0, "only descriptor a blocked the write lock");
});

Deno.test("tryLock converts read to write to read in place", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const a = scratch.open("a.lck");
  const b = scratch.open("a.lck");
  equal(libc.tryLock(a, LOCK_READ, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(a, LOCK_WRITE, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(b, LOCK_READ, 0, LOCK_TO_END), REFUSED);
  equal(libc.tryLock(a, LOCK_READ, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(b, LOCK_READ, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(b, LOCK_WRITE, 0, LOCK_TO_END), REFUSED);
});

Deno.test("tryLock covers exactly [start, start + length), also beyond 2^32", () => {
  const far = 2 ** 32 + 7;
  const farther = 2 ** 52 + 3;
  const ranges = [[0, 1], [5, 3], [2 ** 31, 2 ** 31], [far, 2], [3, far], [farther, 2 ** 33 + 1]] as const;
  for (const [start, length] of ranges) {
    using scratch = new Scratch();
    const { libc } = scratch;
    const a = scratch.open("a.lck");
    const b = scratch.open("a.lck");
    equal(libc.tryLock(a, LOCK_WRITE, start, length), 0);
    if (start > 0) equal(libc.tryLock(b, LOCK_WRITE, start - 1, 1), 0, "before");
    equal(libc.tryLock(b, LOCK_WRITE, start, 1), REFUSED, "first");
    equal(libc.tryLock(b, LOCK_WRITE, start + length - 1, 1), REFUSED, "last");
    equal(libc.tryLock(b, LOCK_WRITE, start + length, LOCK_TO_END), 0, "after");
  }
});

Deno.test("tryLock can unlock part of a range", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const a = scratch.open("a.lck");
  const b = scratch.open("a.lck");
  equal(libc.tryLock(a, LOCK_WRITE, 0, LOCK_TO_END), 0);
  equal(libc.tryLock(a, LOCK_UNLOCK, 10, 10), 0);
  equal(libc.tryLock(b, LOCK_WRITE, 10, 10), 0);
  equal(libc.tryLock(b, LOCK_WRITE, 9, 1), REFUSED);
  equal(libc.tryLock(b, LOCK_WRITE, 2 ** 53 - 1, 1), REFUSED);
});

Deno.test("tryLock returns EBADF for an invalid descriptor", () => {
  using libc = Libc.open();
  equal(libc.tryLock(-1, LOCK_READ, 0, LOCK_TO_END), -ERRNO.EBADF);
  equal(libc.conflicting(-1, LOCK_READ, 0, LOCK_TO_END), -ERRNO.EBADF);
});

Deno.test("tryLock asserts that offsets are non-negative safe integers", () => {
  using scratch = new Scratch();
  const fd = scratch.open("a.lck");
  for (const wrong of [-1, 0.5, 2 ** 53, NaN]) {
    throws(() => scratch.libc.tryLock(fd, LOCK_READ, wrong, 1), AssertionError);
    throws(() => scratch.libc.tryLock(fd, LOCK_READ, 0, wrong), AssertionError);
  }
});

Deno.test("conflicting returns the type of the conflicting lock", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const a = scratch.open("a.lck");
  const b = scratch.open("a.lck");
  equal(libc.conflicting(b, LOCK_WRITE, 0, LOCK_TO_END), LOCK_UNLOCK, "nobody holds anything");
  equal(libc.tryLock(a, LOCK_READ, 2 ** 40, 1), 0);
  equal(libc.conflicting(b, LOCK_WRITE, 0, LOCK_TO_END), LOCK_READ);
  equal(libc.conflicting(b, LOCK_READ, 0, LOCK_TO_END), LOCK_UNLOCK, "readers do not conflict");
  equal(libc.conflicting(b, LOCK_WRITE, 2 ** 40 + 1, 1), LOCK_UNLOCK, "another byte");
  equal(libc.tryLock(a, LOCK_WRITE, 2 ** 40, 1), 0);
  equal(libc.conflicting(b, LOCK_READ, 2 ** 40, 1), LOCK_WRITE);
  equal(libc.conflicting(a, LOCK_WRITE, 0, LOCK_TO_END), LOCK_UNLOCK, "one's own lock does not conflict");
  equal(libc.tryLock(b, LOCK_WRITE, 0, 1), 0, "the queries do not affect a later tryLock");
});

Deno.test("tryLock excludes a thread of the same process that has its own C library", async () => {
  using scratch = new Scratch();
  const fd = scratch.open("a.lck");
  equal(scratch.libc.tryLock(fd, LOCK_WRITE, 0, LOCK_TO_END), 0);
  const worker = new Worker(new URL("./lock_in_worker.ts", import.meta.url), { type: "module" });
  try {
    const result = await new Promise<unknown>((resolve, reject) => {
      worker.onmessage = (event) => resolve(event.data);
      worker.onerror = reject;
      worker.postMessage(scratch.path("a.lck"));
    });
    equal(result, REFUSED, "errno belongs to the thread that made the call");
    equal(scratch.libc.linksAt(fd, scratch.path("a.lck")), 1);
  } finally {
    worker.terminate();
  }
});

Deno.test("another descriptor sees the exact locked range, for any start and length", () => {
  using scratch = new Scratch();
  const { libc } = scratch;
  const [a, b] = [scratch.open("a.lck"), scratch.open("a.lck")];
  // The offset just past the lock must be a safe integer too.
  const [start, length] = [fc.nat(2 ** 52), fc.integer({ min: 1, max: 2 ** 52 - 1 })];
  fc.assert(fc.property(fc.constantFrom(LOCK_READ, LOCK_WRITE), start, length, (type, start, length) => {
    equal(libc.tryLock(a, type, start, length), 0);
    const boundaries = [start - 1, start, start + length - 1, start + length].filter((byte) => byte >= 0);
    deepEqual(boundaries.map((byte) => libc.conflicting(b, LOCK_WRITE, byte, 1)), [
      ...start > 0 ? [LOCK_UNLOCK] : [],
      ...[type, type, LOCK_UNLOCK],
    ]);
    equal(libc.tryLock(a, LOCK_UNLOCK, 0, LOCK_TO_END), 0);
  }));
});
