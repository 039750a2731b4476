// Ledger behaviour when its file is moved or the disk is not writable.
import { deepEqual, equal, ok } from "node:assert/strict";
import { ERRNO } from "../../../../../ffi/errno.ts";
import {
  CLEANUP_INTERVAL_MS,
  YIELD_BACKOFF_MS,
} from "../../../../../server/store/directory/local_arbiter.ts";
import { PRIVATE_DIRECTORY } from "../../../../../server/store/directory/private_directory.ts";
import { StoreFixture } from "../../../../support/store_fixture.ts";

Deno.test("[I-2] a daemon whose ledger was moved issues no token below those of the replacement ledger", () => {
  using fixture = new StoreFixture();
  const original = fixture.daemon();
  original.grant(1, "PR", { name: "y" });
  Deno.renameSync(fixture.path(".distrilock"), fixture.path(".distrilock.old"));
  Deno.mkdirSync(fixture.path(".distrilock"));
  fixture.pass(CLEANUP_INTERVAL_MS);
  // A daemon on the new ledger grants x and removes its file, so only that ledger knows the token.
  const replacement = fixture.daemon({ idleFilesMax: 0 });
  replacement.grant(1, "EX");
  replacement.release(1);
  fixture.pass(CLEANUP_INTERVAL_MS);
  deepEqual(fixture.lockFiles(), [".distrilock.old", "y.lck"]);
  equal(original.refusal(2, "EX"), "STORE_UNAVAILABLE");
  deepEqual([original.store.available, original.holds(1)], [false, true]);
});

Deno.test("[I-2] when a moved directory returns, tokens continue above those of its temporary replacement", () => {
  using fixture = new StoreFixture();
  const originals = [fixture.daemon(), fixture.daemon()];
  const heldTokens = originals.map((daemon, index) => daemon.grant(1, "EX", { name: `held-${index}` }));
  for (let request = 2; request < 10; request++) {
    originals[0]!.grant(request, "EX");
    originals[0]!.release(request);
  }
  const movedPath = `${fixture.directory}.away`;
  // Swap in an empty directory, on which another daemon issues a token.
  Deno.renameSync(fixture.directory, movedPath);
  Deno.mkdirSync(fixture.path(PRIVATE_DIRECTORY), { recursive: true });
  fixture.pass(CLEANUP_INTERVAL_MS);
  // More tokens than the old ledger has reserved.
  fixture.nowMs += 3_600_000;
  fixture.pass(CLEANUP_INTERVAL_MS);
  const replacement = fixture.daemon();
  const token = replacement.grant(1, "EX");
  replacement.close();
  deepEqual(originals.map((daemon) => daemon.store.available), originals.map(() => false));
  // Bring the original directory back.
  Deno.removeSync(fixture.directory, { recursive: true });
  Deno.renameSync(movedPath, fixture.directory);
  fixture.pass(CLEANUP_INTERVAL_MS);
  deepEqual(originals.map((daemon) => daemon.store.available), originals.map(() => true));
  for (const daemon of [...originals, fixture.daemon()]) {
    const next = daemon.grant(11, "EX");
    ok(next > token, `${next} is above ${token}`);
    daemon.release(11);
    fixture.pass(YIELD_BACKOFF_MS);
  }
  deepEqual(originals.map((daemon) => daemon.holds(1)), heldTokens.map(() => true));
});

Deno.test("a full, failing or read-only disk refuses new locks, keeps existing ones, and recovers", () => {
  for (const errno of [ERRNO.ENOSPC, ERRNO.EIO, ERRNO.EROFS]) {
    for (const kind of ["write", "open", "sync"] as const) {
      using fixture = new StoreFixture();
      const daemon = fixture.daemon();
      const firstToken = daemon.grant(1, "EX", { name: "held" });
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
      ok(daemon.grant(20, "EX", { name: "held" }) > firstToken);
      daemon.grant(21, "EX", { name: "new" });
      equal(daemon.store.available, true);
    }
  }
});
