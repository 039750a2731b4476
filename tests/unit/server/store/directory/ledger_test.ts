// Ledger behaviour when its file is moved or the disk is not writable.
import { deepEqual, equal, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import {
  CLEANUP_INTERVAL_MS,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { PRIVATE_DIRECTORY } from "../../../../../server/store/directory/lock_files.ts";
import { StoreBench } from "../../../../support/store_bench.ts";

Deno.test("[I-2] a daemon whose ledger was moved issues no token below those of the replacement ledger", () => {
  using bench = new StoreBench();
  const old = bench.daemon();
  old.grant(1, "PR", { name: "y" });
  Deno.renameSync(bench.path(".distrilock"), bench.path(".distrilock.old"));
  Deno.mkdirSync(bench.path(".distrilock"));
  bench.pass(CLEANUP_INTERVAL_MS);
  const young = bench.daemon({ idleFilesMax: 0 });
  young.grant(1, "EX");
  young.release(1);
  bench.pass(CLEANUP_INTERVAL_MS);
  deepEqual(bench.lockFiles(), [".distrilock.old", "y.lck"]);
  equal(old.refusal(2, "EX"), "STORE_UNAVAILABLE");
  deepEqual([old.store.available, old.holds(1)], [false, true]);
});

Deno.test("[I-2] when a moved directory returns, tokens continue above those of its temporary replacement", () => {
  using bench = new StoreBench();
  const old = [bench.daemon(), bench.daemon()];
  const before = old.map((daemon, index) => daemon.grant(1, "EX", { name: `held-${index}` }));
  for (let request = 2; request < 10; request++) {
    old[0]!.grant(request, "EX");
    old[0]!.release(request);
  }
  const away = `${bench.directory}.away`;
  Deno.renameSync(bench.directory, away);
  Deno.mkdirSync(bench.path(PRIVATE_DIRECTORY), { recursive: true });
  bench.pass(CLEANUP_INTERVAL_MS);
  // More tokens than the old ledger has reserved.
  bench.nowMs += 3_600_000;
  bench.pass(CLEANUP_INTERVAL_MS);
  const young = bench.daemon();
  const token = young.grant(1, "EX");
  young.close();
  deepEqual(old.map((daemon) => daemon.store.available), old.map(() => false));
  Deno.removeSync(bench.directory, { recursive: true });
  Deno.renameSync(away, bench.directory);
  bench.pass(CLEANUP_INTERVAL_MS);
  deepEqual(old.map((daemon) => daemon.store.available), old.map(() => true));
  for (const daemon of [...old, bench.daemon()]) {
    const next = daemon.grant(11, "EX");
    ok(next > token, `${next} is above ${token}`);
    daemon.release(11);
    bench.pass(YIELD_BACKOFF_MS);
  }
  deepEqual(old.map((daemon) => daemon.holds(1)), before.map(() => true));
});

Deno.test("a full, failing or read-only disk refuses new locks, keeps existing ones, and recovers", () => {
  for (const errno of [ERRNO.ENOSPC, ERRNO.EIO, ERRNO.EROFS]) {
    for (const kind of ["write", "open", "sync"] as const) {
      using bench = new StoreBench();
      const daemon = bench.daemon();
      const before = daemon.grant(1, "EX", { name: "held" });
      daemon.calls.fail({ errno, kind, times: Infinity });
      const codes = Array.from({ length: 3 }, (_, index) => {
        const answer = daemon.acquire(10 + index, "EX", { name: `new-${index}` });
        return answer?.type === "refused" ? answer.code : answer?.type;
      });
      // A new name needs no fsync while tokens are far below the limit.
      deepEqual(codes, codes.map(() => kind === "sync" ? "granted" : "STORE_UNAVAILABLE"));
      bench.pass(2 * CLEANUP_INTERVAL_MS);
      ok(daemon.holds(1));
      daemon.release(1);
      daemon.calls.heal();
      bench.pass(CLEANUP_INTERVAL_MS);
      ok(daemon.grant(20, "EX", { name: "held" }) > before);
      daemon.grant(21, "EX", { name: "new" });
      equal(daemon.store.available, true);
    }
  }
});
