// The ledger on NFS, when its descriptor fails or the server drops its locks.
import { deepEqual, equal, notEqual, ok, throws } from "node:assert/strict";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { Libc } from "../../../../../../ffi/libc.ts";
import { DirectoryError } from "../../../../../../server/store/directory/errors.ts";
import { LedgerBusyError } from "../../../../../../server/store/directory/ledger.ts";
import { NFS_LEASE_MS_MIN } from "../../../../../../server/store/directory/nfs/nfs_lease.ts";
import { ReopeningLedger } from "../../../../../../server/store/directory/nfs/worker_host.ts";
import { FIXTURE_START_MS } from "../../../../../support/store_fixture.ts";
import { temporaryDirectory } from "../../../../../support/daemon.ts";
import { forwarded } from "../../../../../support/inline_worker_pool.ts";
import { FaultyFiles } from "../../../../../support/faulty_files.ts";
import { forgetfulFiles } from "../../../../../support/forgetful_files.ts";
import { slowTest } from "../../../../../support/short_run.ts";

const base = (ledger: ReopeningLedger) => ledger.reserve((from) => from);

Deno.test("ReopeningLedger reopens transparently after losing its locks, and tokens keep increasing", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const { calls, forget } = forgetfulFiles(libc);
  const files = new FaultyFiles(calls);
  const ledger = new ReopeningLedger(files, {
    path: `${directory.path}/ledger`,
    workerIndex: 0,
    wallMs: () => FIXTURE_START_MS,
    bootMs: () => 0,
  });
  const bases = [base(ledger), base(ledger)];
  // The NFS server drops the ledger's locks. The reserved ranges must still strictly increase.
  forget();
  bases.push(base(ledger), base(ledger));
  deepEqual(bases, [...new Set(bases)].sort((one, other) => one - other));
  equal(files.openDescriptors.length, 1, "the old descriptor is closed");
  const other = new ReopeningLedger(libc, {
    path: `${directory.path}/ledger`,
    workerIndex: 0,
    wallMs: () => FIXTURE_START_MS,
    bootMs: () => 0,
  });
  equal(other.floor, ledger.floor, "a later daemon sees a live ledger and keeps its floor");
  other.close();
  ledger.close();
  deepEqual(files.openDescriptors, []);
});

Deno.test("ReopeningLedger reports a persistent failure once, leaks no descriptor, and recovers", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const files = new FaultyFiles(libc);
  const ledger = new ReopeningLedger(files, {
    path: `${directory.path}/ledger`,
    workerIndex: 0,
    wallMs: () => FIXTURE_START_MS,
    bootMs: () => 0,
  });
  const before = base(ledger);
  for (const kind of ["write", "open", "sync"] as const) {
    ledger.close();
    files.fail({ errno: ERRNO.ENOSPC, kind, times: Infinity });
    try {
      throws(() => {
        // Reserve tokens until the ledger needs the failing call.
        for (let count = 0; count < 1_000_000; count++) base(ledger);
      }, DirectoryError);
    } finally {
      files.heal();
    }
    deepEqual(files.openDescriptors, [], kind);
  }
  ok(base(ledger) > before);
  ledger.close();
});

Deno.test("[I-12] ReopeningLedger stops using a lost cell that another daemon has acquired", () => {
  using directory = temporaryDirectory();
  using libc = Libc.open();
  const { calls, forget } = forgetfulFiles(libc);
  let bootMs = 0;
  const options = {
    path: `${directory.path}/ledger`,
    workerIndex: 0,
    wallMs: () => FIXTURE_START_MS,
    bootMs: () => bootMs,
  };
  const [ledger, other] = [new ReopeningLedger(calls, options), new ReopeningLedger(libc, options)];
  const { cell } = ledger;
  // The NFS server drops the first ledger's locks, so the second gets the same cell.
  forget();
  equal(other.cell, cell);
  // No server drops locks sooner than this.
  bootMs = NFS_LEASE_MS_MIN;
  notEqual(ledger.cell, cell);
  equal(other.cell, cell);
  for (const one of [ledger, other]) one.close();
});

slowTest(
  "ReopeningLedger waits for other hosts' transactions, but only once for a stalled host",
  () => {
    using directory = temporaryDirectory();
    using libc = Libc.open();
    let busyTries = 0;
    const tryLock: typeof libc.tryLock = (...call) => busyTries-- > 0 ? -ERRNO.EAGAIN : libc.tryLock(...call);
    const options = {
      path: `${directory.path}/ledger`,
      workerIndex: 0,
      wallMs: () => FIXTURE_START_MS,
      bootMs: () => 0,
    };
    const ledger = new ReopeningLedger({ ...forwarded(libc), tryLock }, options);
    const before = base(ledger);
    // Brief contention is waited out.
    busyTries = 200;
    ok(base(ledger) > before);
    // After one wait has timed out, the same brief contention is no longer waited out.
    busyTries = Infinity;
    throws(() => base(ledger), LedgerBusyError);
    busyTries = 200;
    throws(() => base(ledger), LedgerBusyError);
    ledger.close();
    busyTries = Infinity;
    ledger.whileFree(1, () => ok(false, "a cell is not known to be free while the ledger is busy"));
  },
);
