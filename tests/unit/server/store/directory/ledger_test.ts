// Ledger behaviour when its file is moved or the disk is not writable.
import { deepEqual, equal, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import {
  CLEANUP_INTERVAL_MS,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { PRIVATE_DIRECTORY } from "../../../../../server/store/format/private_directory.ts";
import { StoreFixture } from "../../../../support/store_fixture.ts";

Deno.test("[I-2] a daemon whose ledger was moved issues no token below those of the replacement ledger", () => {
  using fixture = new StoreFixture();
  const old = fixture.daemon();
  old.grant(1, "PR", { name: "y" });
  Deno.renameSync(fixture.path(".distrilock"), fixture.path(".distrilock.old"));
  Deno.mkdirSync(fixture.path(".distrilock"));
  fixture.pass(CLEANUP_INTERVAL_MS);
  const young = fixture.daemon({ idleFilesMax: 0 });
  young.grant(1, "EX");
  young.release(1);
  fixture.pass(CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), [".distrilock.old", "y.lck"]);
  equal(old.refusal(2, "EX"), "STORE_UNAVAILABLE");
  deepEqual([old.store.available, old.holds(1)], [false, true]);
});

Deno.test("[I-2] when a moved directory returns, tokens continue above those of its temporary replacement", () => {
  using fixture = new StoreFixture();
  const old = [fixture.daemon(), fixture.daemon()];
  const before = old.map((daemon, index) => daemon.grant(1, "EX", { name: `held-${index}` }));
  for (let request = 2; request < 10; request++) {
    old[0]!.grant(request, "EX");
    old[0]!.release(request);
  }
  const away = `${fixture.directory}.away`;
  Deno.renameSync(fixture.directory, away);
  Deno.mkdirSync(fixture.path(PRIVATE_DIRECTORY), { recursive: true });
  fixture.pass(CLEANUP_INTERVAL_MS);
  // More tokens than the old ledger has reserved.
  fixture.nowMs += 3_600_000;
  fixture.pass(CLEANUP_INTERVAL_MS);
  const young = fixture.daemon();
  const token = young.grant(1, "EX");
  young.close();
  deepEqual(old.map((daemon) => daemon.store.available), old.map(() => false));
  Deno.removeSync(fixture.directory, { recursive: true });
  Deno.renameSync(away, fixture.directory);
  fixture.pass(CLEANUP_INTERVAL_MS);
  deepEqual(old.map((daemon) => daemon.store.available), old.map(() => true));
  for (const daemon of [...old, fixture.daemon()]) {
    const next = daemon.grant(11, "EX");
    ok(next > token, `${next} is above ${token}`);
    daemon.release(11);
    fixture.pass(YIELD_BACKOFF_MS);
  }
  deepEqual(old.map((daemon) => daemon.holds(1)), before.map(() => true));
});

Deno.test("a full, failing or read-only disk refuses new locks, keeps existing ones, and recovers", () => {
  for (const errno of [ERRNO.ENOSPC, ERRNO.EIO, ERRNO.EROFS]) {
    for (const kind of ["write", "open", "sync"] as const) {
      using fixture = new StoreFixture();
      const daemon = fixture.daemon();
      const before = daemon.grant(1, "EX", { name: "held" });
      daemon.calls.fail({ errno, kind, times: Infinity });
      const codes = Array.from({ length: 3 }, (_, index) => {
        const response = daemon.acquire(10 + index, "EX", { name: `new-${index}` });
        return response?.type === "refused" ? response.code : response?.type;
      });
      // A new name needs no fsync while tokens are far below the limit.
      deepEqual(codes, codes.map(() => kind === "sync" ? "granted" : "STORE_UNAVAILABLE"));
      fixture.pass(2 * CLEANUP_INTERVAL_MS);
      ok(daemon.holds(1));
      daemon.release(1);
      daemon.calls.heal();
      fixture.pass(CLEANUP_INTERVAL_MS);
      ok(daemon.grant(20, "EX", { name: "held" }) > before);
      daemon.grant(21, "EX", { name: "new" });
      equal(daemon.store.available, true);
    }
  }
});
