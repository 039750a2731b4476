/**
 * Checks that the errno table is complete and matches this system.
 *
 * @module
 */
import {
  ERRNO,
  type ErrnoClass,
  errnoClass,
  errnoName,
  lockRefused,
  shouldRetry,
} from "../../../ffi/errno.ts";
import { constants } from "node:os";
import { deepEqual, equal } from "node:assert/strict";

/** The errnos of each class. */
const EXPECTED: Record<ErrnoClass, (keyof typeof ERRNO)[]> = {
  descriptors: ["ENFILE", "EMFILE"],
  space: ["ENOMEM", "EFBIG", "ENOSPC", "ENOLCK", "EDQUOT"],
  permission: ["EPERM", "EACCES", "EROFS"],
  gone: ["ENOENT", "ENOTDIR", "ESTALE"],
};

Deno.test("ERRNO matches this system's values", () => {
  const system = constants.errno as Record<string, number>;
  for (const [name, number] of Object.entries(ERRNO)) equal(number, system[name], name);
});

Deno.test("errnoClass classifies the errnos that callers act on, and no others", () => {
  for (const [name, errno] of Object.entries(ERRNO)) {
    const [kind] = Object.entries<string[]>(EXPECTED).find(([, names]) => names.includes(name)) ?? [];
    equal(errnoClass(errno), kind, name);
  }
  equal(errnoClass(999), undefined);
  equal(errnoClass(0), undefined);
});

Deno.test("errnoName returns the name, or the number if unknown", () => {
  for (const [name, number] of Object.entries(ERRNO)) equal(errnoName(number), name);
  equal(errnoName(999), "errno 999");
});

Deno.test("lockRefused is true for EAGAIN and EACCES only", () => {
  const refused = Object.entries(ERRNO).filter(([, number]) => lockRefused(number)).map(([name]) => name);
  deepEqual(refused, ["EAGAIN", "EACCES"]);
});

Deno.test("shouldRetry always retries EINTR, and a stray errno once", () => {
  equal(shouldRetry(-ERRNO.EINTR, true), true);
  equal(shouldRetry(-ERRNO.EINTR, false), true);
  equal(shouldRetry(-ERRNO.ENOENT, true), true);
  equal(shouldRetry(-ERRNO.ENOENT, false), false);
  equal(shouldRetry(-ERRNO.EAGAIN, true), false);
  // The stray errno for open(2).
  equal(shouldRetry(-ERRNO.EAGAIN, true, ERRNO.EAGAIN), true);
  equal(shouldRetry(-ERRNO.EAGAIN, false, ERRNO.EAGAIN), false);
  equal(shouldRetry(-ERRNO.ENOENT, true, ERRNO.EAGAIN), false);
});
