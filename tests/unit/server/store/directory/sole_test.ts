// A daemon with exclusive use of its directory (`--sole`).
import { deepEqual, equal, ok, throws } from "node:assert/strict";
import { MODES } from "../../../../../client/protocol/modes.ts";
import { SharingError } from "../../../../../server/store/directory/ledger.ts";
import {
  CLEANUP_INTERVAL_MS,
  NOTE_INTERVAL_MS,
  RETRY_MS_MAX,
} from "../../../../../server/store/directory/claims.ts";
import { areCompatible } from "../../../../support/lock_model_state.ts";
import { GRACED, waited, waitedOut } from "../../../../support/mark_scenario.ts";
import { type BenchDaemon, StoreBench } from "../../../../support/store_bench.ts";

const SOLE = { sole: true } as const;

/** Returns the file calls that a daemon makes during the callback. */
function callsOf({ calls }: BenchDaemon, act: () => void): string[] {
  const before = calls.calls;
  act();
  return calls.trace.slice(before);
}

Deno.test("a --sole daemon preallocates tokens and makes almost no system calls", () => {
  const pairs = 200;
  using bench = new StoreBench();
  const daemon = bench.daemon(SOLE);
  let id = 0;
  for (const options of [{ session: "s" }, GRACED]) {
    for (const mode of MODES) {
      const wish = { ...options, name: `${mode}-${id}` };
      const pair = () => {
        daemon.grant(++id, mode, wish);
        daemon.release(id, wish.session);
      };
      pair();
      const calls = callsOf(daemon, () => {
        for (let count = 0; count < pairs; count++) pair();
      });
      // The ledger is updated occasionally.
      ok(calls.length < pairs / 4, `${calls.length} calls for ${pairs} pairs of ${mode}`);
    }
  }
});

Deno.test("[P-22] a --sole daemon follows the compatibility matrix for all 36 mode pairs", () => {
  using bench = new StoreBench();
  const daemon = bench.daemon(SOLE);
  let id = 0;
  for (const held of MODES) {
    for (const wanted of MODES) {
      const holder = ++id;
      daemon.grant(holder, held, { session: "holder" });
      const answer = daemon.acquire(++id, wanted, { session: "other" });
      equal(answer?.type === "granted", areCompatible(held, wanted), `${wanted} beside ${held}`);
      if (answer?.type === "granted") daemon.release(id, "other");
      daemon.release(holder, "holder");
      daemon.check();
    }
  }
});

Deno.test("--sole and shared daemons refuse to start together, with an actionable error", () => {
  using bench = new StoreBench();
  const sole = bench.daemon(SOLE);
  for (const options of [{}, SOLE]) {
    throws(() => bench.daemon(options), SharingError);
  }
  throws(
    () => bench.daemon(),
    /^SharingError: Cannot use .*ledger: another daemon is running with --sole\. Stop it/,
  );
  sole.kill();
  const shared = bench.daemon();
  throws(() => bench.daemon(SOLE), /^SharingError: Cannot use --sole: other daemons are using .*ledger/);
  const other = bench.daemon();
  shared.grant(1, "EX");
  equal(other.refusal(1, "EX"), "BUSY");
});

Deno.test("[P-24] [I-2] tokens increase across kills and switches to and from --sole, for every mode pair", () => {
  using bench = new StoreBench();
  let last = 0;
  let id = 0;
  for (const first of ["EX", "PW", "PR"] as const) {
    for (const end of ["close", "kill"] as const) {
      for (const options of [{}, SOLE]) {
        const daemon = bench.daemon(options);
        for (let round = 0; round < 100; round++) {
          const token = daemon.grant(++id, round % 2 === 0 ? "EX" : first);
          ok(token > last, `${token} after ${last}`);
          last = token;
          daemon.release(id);
        }
        daemon[end]();
      }
    }
  }
});

Deno.test("a --sole daemon verifies its locks and persists values", () => {
  using bench = new StoreBench();
  const sole = bench.daemon(SOLE);
  const token = sole.grant(1, "EX");
  equal(sole.verified(1), token);
  sole.setValue(1, "left here");
  sole.release(1);
  sole.kill();
  const next = bench.daemon();
  next.grant(1, "PR");
  const granted = next.answer(1);
  ok(granted?.type === "granted");
  deepEqual(granted.fenced[0].value, { text: "left here", valid: true });
});

Deno.test("[P-58] a --sole daemon's lock survives the deletion of its file, also when verified", () => {
  using bench = new StoreBench();
  const sole = bench.daemon(SOLE);
  const token = sole.grant(1, "PR");
  Deno.removeSync(bench.path("x.lck"));
  bench.pass(2 * CLEANUP_INTERVAL_MS);
  equal(sole.verified(1), token);
  equal(sole.refusal(2, "EX", { session: "t" }), "BUSY");
});

for (const idleMs of [NOTE_INTERVAL_MS, 1]) {
  Deno.test(`[I-2] [I-12] a --sole daemon recreates the deleted file of a lock released ${idleMs} ms ago`, () => {
    using bench = new StoreBench();
    const sole = bench.daemon(SOLE);
    const first = sole.grant(1, "EX", GRACED);
    bench.pass(NOTE_INTERVAL_MS - idleMs);
    sole.release(1, GRACED.session);
    Deno.removeSync(bench.path("x.lck"));
    bench.pass(idleMs);
    ok(sole.grant(2, "EX") > first);
    sole.release(2);
    sole.grant(3, "EX", GRACED);
    sole.kill();
    ok(waitedOut(waited(bench, bench.daemon(SOLE), 1, "EX"), RETRY_MS_MAX));
  });
}

Deno.test("[I-12] both shared and --sole daemons honour a killed --sole daemon's grace periods", () => {
  for (const options of [{}, SOLE]) {
    using bench = new StoreBench();
    const sole = bench.daemon(SOLE);
    sole.grant(1, "EX", GRACED);
    sole.grant(2, "EX", { ...GRACED, name: "released" });
    sole.release(2, GRACED.session);
    // A released lock's mark is cleared after a short delay.
    bench.pass(NOTE_INTERVAL_MS);
    sole.kill();
    const next = bench.daemon(options);
    equal(next.acquire(1, "EX", { name: "released" })?.type, "granted");
    ok(waitedOut(waited(bench, next, 2, "EX"), RETRY_MS_MAX));
  }
});

for (const how of ["deleted", "moved", "moved with the directory"] as const) {
  Deno.test(`[I-1] a --sole daemon whose ledger is ${how} drops its locks and stops granting`, () => {
    using bench = new StoreBench();
    const sole = bench.daemon(SOLE);
    sole.grant(1, "EX", GRACED);
    sole.grant(2, "PR", { name: "y" });
    sole.wait(3, "EX", { name: "y" });
    const ledger = bench.path(".distrilock/ledger");
    if (how === "deleted") Deno.removeSync(ledger);
    else if (how === "moved") Deno.renameSync(ledger, `${ledger}.old`);
    else {
      Deno.renameSync(bench.path(".distrilock"), bench.path(".old"));
      Deno.mkdirSync(bench.path(".distrilock"));
    }
    const other = bench.daemon();
    bench.pass(CLEANUP_INTERVAL_MS);
    deepEqual([sole.holds(1, "g"), sole.holds(2)], [false, false]);
    const refusal = sole.answer(3);
    ok(refusal?.type === "refused" && refusal.code === "STORE_UNAVAILABLE");
    ok(refusal.message.includes("Restart all servers"), refusal.message);
    equal(sole.refusal(4, "CR", { name: "z" }), "STORE_UNAVAILABLE");
    equal(sole.store.available, false);
    ok(waitedOut(waited(bench, other, 1, "EX")), "the client may not have heard of it");
    other.grant(2, "EX", { name: "y" });
  });
}
