/**
 * Tests for daemons that share a directory, run against every kind of directory store.
 *
 * @module
 */
import { deepEqual, equal, ok } from "node:assert/strict";
import { type Mode, MODES } from "../../client/protocol/modes.ts";
import { CLEANUP_INTERVAL_MS } from "../../server/store/directory/local_arbiter.ts";
import { nfsLeaseTimingOf } from "../../server/store/directory/nfs/nfs_lease.ts";
import { areCompatible } from "./lock_model_state.ts";
import {
  FIXTURE_NFS_LEASE_MS,
  type FixtureDaemon,
  type FixtureOptions,
  StoreFixture,
} from "./store_fixture.ts";
import { runsOf } from "./short_run.ts";

/** The kind of store that the suite runs over. */
export interface StoreKind {
  /** The prefix for test titles. */
  readonly title: string;
  readonly options: FixtureOptions;
  /** Each host's NFS mount point. Absent for a local directory. */
  readonly mounts?: readonly [string, string];
  /** Maximum time for a daemon to acquire a lock that another daemon released. */
  readonly handOverMs: number;
}

type Case = (fixture: StoreFixture, daemon: () => FixtureDaemon, kind: StoreKind) => void;

/** Registers the suite. */
export function severalDaemonsSuite(kind: StoreKind): void {
  for (const [what, run] of Object.entries(CASES)) {
    Deno.test(`${what}, ${kind.title}`, () => {
      using fixture = new StoreFixture(kind.mounts);
      run(fixture, () => fixture.daemon(kind.options), kind);
      for (const daemon of fixture.daemons) daemon.check();
    });
  }
}

/** Returns the modes that the daemon can currently acquire. */
function possible(daemon: FixtureDaemon, firstId: number): Mode[] {
  return MODES.filter((mode, index) => {
    const granted = daemon.acquire(firstId + index, mode)?.type === "granted";
    if (granted) daemon.release(firstId + index);
    return granted;
  });
}

/** Maximum time to detect that a held lock's file was deleted. */
function noticeMs({ options }: StoreKind): number {
  return 1 +
    (options.over === "nfs"
      ? 1.2 * nfsLeaseTimingOf(FIXTURE_NFS_LEASE_MS).heartbeatIntervalMs
      : CLEANUP_INTERVAL_MS);
}

const CASES: Readonly<Record<string, Case>> = {
  "[P-22] two daemons follow the compatibility matrix for all 36 mode pairs": (_fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    let id = 0;
    for (const held of MODES) {
      for (const requested of MODES) {
        id++;
        one.grant(id, held);
        const response = other.acquire(id, requested);
        equal(response?.type === "granted", areCompatible(held, requested), `${requested} beside ${held}`);
        if (response?.type === "granted") other.release(id);
        else equal(response?.type === "refused" && response.code, "BUSY");
        one.release(id);
      }
    }
    equal(id, 36);
  },

  "[P-22] after any mode change, a kernel lock excludes exactly the conflicting modes": (
    _fixture,
    daemon,
  ) => {
    const [one, other] = [daemon(), daemon()];
    let id = 0;
    for (const first of MODES) {
      for (const second of MODES) {
        const [a, b] = [++id, ++id];
        one.grant(a, first, { session: "a" });
        const together = one.acquire(b, second, { session: "b", waitMs: Infinity })?.type === "granted";
        equal(together, areCompatible(first, second));
        const both = together ? [first, second] : [first];
        deepEqual(
          possible(other, id),
          MODES.filter((mode) => both.every((held) => areCompatible(held, mode))),
        );
        one.release(a, "a");
        ok(one.holds(b, "b"));
        id += 10;
        deepEqual(
          possible(other, id),
          MODES.filter((mode) => areCompatible(second, mode)),
          `${first} then ${second}`,
        );
        one.release(b, "b");
        id += 10;
        deepEqual(possible(other, id), MODES, `after ${first} and ${second}`);
        id += 10;
      }
    }
  },

  "[P-24] tokens increase with every conflicting grant across daemons": (_fixture, daemon) => {
    const daemons = [daemon(), daemon()];
    let last: { token: number; mode: Mode } = { token: 0, mode: "EX" };
    for (let id = 1; id <= 120; id++) {
      const mode = MODES[1 + (id * 7) % 5] as Mode;
      const one = daemons[id % 2] as FixtureDaemon;
      const token = one.grant(id, mode);
      ok(
        areCompatible(last.mode, mode) ? token >= last.token : token > last.token,
        `${mode} after ${last.mode}`,
      );
      last = { token, mode };
      one.release(id);
    }
  },

  "[I-15] a waiter is granted soon after another daemon releases the lock": (
    fixture,
    daemon,
    { handOverMs },
  ) => {
    const [one, other] = [daemon(), daemon()];
    let id = 0;
    for (const held of MODES) {
      for (const requested of MODES.filter((mode) => !areCompatible(held, mode))) {
        const token = one.grant(++id, held);
        other.wait(id, requested);
        fixture.pass(60);
        ok(!other.holds(id));
        one.release(id);
        fixture.until(() => other.holds(id), handOverMs);
        ok((other.grants().at(-1)?.token ?? 0) > token, `${requested} after ${held}`);
        other.release(id);
        // Let the wait note and its bookkeeping expire.
        fixture.pass(2_000);
      }
    }
  },

  "[I-14] a session gets the lock of a daemon that was killed": (fixture, daemon, { handOverMs }) => {
    const [one, other] = [daemon(), daemon()];
    const token = one.grant(1, "EX");
    other.wait(1, "PR");
    fixture.pass(50);
    one.kill();
    fixture.until(() => other.holds(1), handOverMs);
    ok((other.grants()[0]?.token ?? 0) > token);
  },

  "[P-23] [P-27] a wait for another daemon times out, reports the holder, and leaks nothing": (
    fixture,
    daemon,
  ) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX");
    fixture.pass(600);
    equal(other.acquire(1, "EX", { waitMs: 700 }), undefined);
    fixture.pass(700);
    const response = other.responseTo(1);
    ok(response?.type === "refused" && response.code === "TIMEOUT");
    deepEqual(response.blockedBy?.map((party) => [party.daemon, party.mode]), [["daemon-0", "EX"]]);
    one.release(1);
    fixture.pass(2_000);
    deepEqual(other.grants(), []);
    one.grant(2, "EX");
  },

  "[P-26] a refusal lists a remote holder before local waiters": (fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX");
    fixture.pass(600);
    equal(other.acquire(1, "PR", { waitMs: 5_000 }), undefined);
    fixture.pass(700);
    const response = other.acquire(2, "EX", { waitMs: 0 });
    ok(response?.type === "refused" && response.code === "BUSY");
    deepEqual(response.blockedBy?.map(({ mode }) => mode), ["EX", "PR"]);
  },

  "[P-40] who reports the strongest mode held by other daemons": (_fixture, daemon) => {
    const [one, observer] = [daemon(), daemon()];
    equal(observer.external(), null);
    MODES.forEach((mode, index) => {
      one.grant(index + 1, mode);
      equal(observer.external(), mode === "NL" ? null : mode);
      equal(one.external(), null, "a daemon does not report its own locks as external");
      one.release(index + 1);
      equal(observer.external(), null);
    });
  },

  "two daemons with endless waiters both keep getting the lock": (fixture, daemon) => {
    const daemons = [daemon(), daemon()];
    const counts = [0, 0];
    let id = 0;
    const next = daemons.map(() => [0, 0]);
    for (let step = 0; step < runsOf(3_000); step++) {
      daemons.forEach((one, index) => {
        (next[index] as number[]).forEach((held, slot, slots) => {
          if (held === 0) one.acquire(slots[slot] = ++id, "EX", { waitMs: Infinity });
          else if (one.holds(held)) {
            counts[index] = (counts[index] as number) + 1;
            one.release(held);
            slots[slot] = 0;
          }
        });
      });
      fixture.pass(1);
    }
    ok(Math.min(...counts) > Math.max(...counts) / 2, `${counts}`);
  },

  "[P-59] a value passes between daemons, and is invalid if its writer died": (_fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX");
    one.setValue(1, "page 7");
    one.release(1);
    other.grant(1, "PW");
    deepEqual(other.grants().at(-1)?.value, { text: "page 7", valid: true });
    other.setValue(1, "page 8");
    one.grant(2, "CR");
    deepEqual(one.grants().at(-1)?.value, { text: "page 8", valid: true });
    other.kill();
    for (const [index, mode] of MODES.slice(1).entries()) {
      one.grant(3 + index, mode);
      deepEqual(one.grants().at(-1)?.value, { text: "page 8", valid: false }, mode);
      one.release(3 + index);
      if (mode === "CR") one.release(2);
    }
  },

  "[P-58] verify confirms a held lock": (_fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    for (const [index, mode] of MODES.entries()) {
      const id = index + 1;
      const token = one.grant(id, mode);
      deepEqual(one.verified(id), token, mode);
      equal(other.verified(id), undefined);
      one.release(id);
    }
  },

  "[P-32] a multi-name acquire is all-or-nothing across daemons": (
    fixture,
    daemon,
    { handOverMs },
  ) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX", { name: "y" });
    equal(other.acquireAll(1, ["x", "y", "z"], 0)?.type, "refused");
    deepEqual(possible(one, 10), MODES);
    equal(other.acquireAll(2, ["x", "y", "z"], Infinity), undefined);
    fixture.pass(100);
    one.release(1);
    fixture.until(() => other.holds(2), handOverMs);
    for (const name of ["x", "y", "z"]) equal(one.refusal(20 + name.charCodeAt(0), "EX", { name }), "BUSY");
  },

  "[P-23] [P-105] trying a subset of names takes the first ones that no other daemon holds": (
    _fixture,
    daemon,
  ) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX", { name: "a" });
    one.grant(2, "EX", { name: "c" });
    const taken = [1, 2, 3, 4].map((take) => {
      const response = other.acquireAll(take, ["a", "b", "c", "d", "e"], 0, { take });
      if (response?.type !== "granted") return response?.type === "refused" && response.code;
      other.release(take);
      return response.fenced.map(({ name }) => name).join("");
    });
    deepEqual(taken, ["b", "bd", "bde", "BUSY"]);
    equal(other.store.resources.size, 0);
    for (const [index, name] of ["b", "d", "e"].entries()) one.grant(3 + index, "EX", { name });
  },

  "[I-1] [I-2] an idle lock file is recreated after any host deletes it": (
    fixture,
    daemon,
  ) => {
    const [one, other] = [daemon(), daemon()];
    for (const [index, directory] of fixture.directories.entries()) {
      const [name, id] = [`x${index}`, 10 * index];
      const token = one.grant(id + 1, "EX", { name });
      one.release(id + 1);
      Deno.removeSync(`${directory}/${name}.lck`);
      const next = other.grant(id + 1, "EX", { name });
      ok(next > token);
      equal(one.refusal(id + 2, "EX", { name }), "BUSY", "the first daemon checks the recreated file");
      other.release(id + 1);
      ok(one.grant(id + 3, "EX", { name }) > next);
      one.release(id + 3);
      Deno.removeSync(`${directory}/${name}.lck`);
      one.grant(id + 4, "EX", { name });
      equal(other.refusal(id + 2, "EX", { name }), "BUSY");
    }
  },

  "a waiter gets the lock even if its file is deleted during the wait": (fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    const token = one.grant(1, "EX");
    other.wait(1, "EX");
    fixture.pass(30);
    one.release(1);
    Deno.removeSync(fixture.path("x.lck"));
    fixture.until(() => other.holds(1), 100);
    ok((other.grants()[0]?.token ?? 0) > token);
    equal(one.refusal(2, "EX"), "BUSY");
  },

  "[P-50] deleting a held lock's file notifies the holders and grants waiters the new file": (
    fixture,
    daemon,
    kind,
  ) => {
    const [one, other] = [daemon(), daemon()];
    const token = one.grant(1, "EX");
    one.wait(2, "PR", { session: "t" });
    one.wait(3, "PR", { session: "t" });
    Deno.removeSync(fixture.path("x.lck"));
    fixture.pass(noticeMs(kind));
    const lost = one.effects.filter((effect) => effect.type === "lost");
    deepEqual(lost, [{ type: "lost", session: "s", lock: 1, name: "x", token, reason: "store" }]);
    ok(one.holds(2, "t") && one.holds(3, "t"));
    ok(one.grants().slice(1).every((grant) => grant.token > token));
    deepEqual(fixture.lockFiles(), ["x.lck"]);
    equal(other.refusal(1, "EX"), "BUSY", "other daemons see the kernel lock of those who waited");
    one.release(2, "t");
    one.release(3, "t");
    other.grant(2, "EX");
    fixture.pass(noticeMs(kind));
    equal(one.effects.filter((effect) => effect.type === "lost").length, 1);
  },

  "[P-50] waiters keep waiting if another process locks the recreated file": (
    fixture,
    daemon,
    kind,
  ) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX");
    one.wait(2, "EX");
    Deno.removeSync(`${fixture.directories.at(-1)}/x.lck`);
    const token = other.grant(1, "EX");
    fixture.pass(noticeMs(kind));
    ok(!one.holds(1) && !one.holds(2));
    other.release(1);
    fixture.until(() => one.holds(2), 100);
    ok((one.grants()[1]?.token ?? 0) > token);
  },

  "[I-1] a lock is not handed over locally a second after its file was deleted": (fixture, daemon) => {
    const [one, other] = [daemon(), daemon()];
    one.grant(1, "EX");
    one.wait(2, "EX");
    Deno.removeSync(fixture.path("x.lck"));
    other.grant(1, "EX");
    fixture.pass(CLEANUP_INTERVAL_MS + 1);
    if (one.holds(1)) one.release(1);
    ok(!one.holds(2));
    other.release(1);
    fixture.until(() => one.holds(2), 100);
  },

  "[P-58] verify immediately detects a deleted or moved lock file": (fixture, daemon) => {
    const one = daemon();
    const directory = fixture.directories.at(-1);
    one.grant(1, "EX");
    one.grant(2, "PR", { name: "y" });
    Deno.removeSync(`${directory}/x.lck`);
    Deno.renameSync(`${directory}/y.lck`, `${directory}/moved`);
    deepEqual([one.verified(1), one.verified(2)], [undefined, undefined]);
  },
};
