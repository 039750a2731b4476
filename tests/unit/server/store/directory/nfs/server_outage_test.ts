// A daemon whose NFS server is unresponsive or has dropped its locks, with an in-thread worker and a fake
// clock.
import { deepEqual, equal, ok } from "node:assert/strict";
import type { FileCalls } from "../../../../../../ffi/file_calls.ts";
import { forgetfulFiles } from "../../../../../support/forgetful_files.ts";
import { forwarded } from "../../../../../support/inline_worker_pool.ts";
import { ERRNO } from "../../../../../../ffi/errno.ts";
import { nfsLeaseTimingOf } from "../../../../../../server/store/directory/nfs/nfs_lease.ts";
import { HEAD_BYTES } from "../../../../../../server/store/format/record.ts";
import { slotNames } from "../../../../../../server/lock/slot_names.ts";
import type { SessionId } from "../../../../../../server/lock/commands.ts";
import { markSummaries, measureWaitMs, WITH_GRACE } from "../../../../../support/mark_scenario.ts";
import {
  FIXTURE_NFS_LEASE_MS,
  type FixtureDaemon,
  StoreFixture,
} from "../../../../../support/store_fixture.ts";

const { validMs, heartbeatIntervalMs } = nfsLeaseTimingOf(FIXTURE_NFS_LEASE_MS);
const NFS = { over: "nfs" } as const;

function losses(daemon: FixtureDaemon): string[] {
  return daemon.effects.filter((one) => one.type === "lost").map(({ lock, reason }) => `${lock} ${reason}`);
}

function partition(daemon: FixtureDaemon, isPartitioned = true): void {
  ok(daemon.pool);
  daemon.pool.cutOff = isPartitioned;
}

function heartbeatCount(daemon: FixtureDaemon): number {
  return daemon.pool?.performed.filter(({ op }) => op === "heartbeat").length ?? 0;
}

Deno.test("[P-50] a partitioned daemon keeps its locks exactly until the last proof expires", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(NFS);
  daemon.grant(1, "EX");
  daemon.grant(2, "PR", { name: "y" });
  daemon.grant(3, "NL", { name: "z" });
  fixture.until(() => heartbeatCount(daemon) > 0, 2 * heartbeatIntervalMs);
  const provenMs = fixture.nowMs;
  fixture.pass(100);
  partition(daemon);
  // Stop 1 ms before the last heartbeat's proof expires.
  fixture.pass(provenMs + validMs - fixture.nowMs - 1);
  deepEqual(losses(daemon), []);
  fixture.pass(1);
  deepEqual(losses(daemon), ["1 store", "2 store"], "the NL lock excludes nobody, so it is not lost");
  equal(daemon.store.lockCount, 1);
  daemon.check();
});

Deno.test("each lock costs one read and one check per quarter of the NFS lease time", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(NFS);
  daemon.grant(1, "EX");
  daemon.grant(2, "CR", { name: "y" });
  fixture.pass(600);
  const before = daemon.calls.calls;
  fixture.pass(6 * FIXTURE_NFS_LEASE_MS);
  deepEqual(losses(daemon), []);
  const perHeartbeat = (daemon.calls.calls - before) / (6 * FIXTURE_NFS_LEASE_MS / heartbeatIntervalMs);
  ok(perHeartbeat <= 6, `${perHeartbeat} calls per heartbeat, expected two per name and two for the roster`);
});

Deno.test("[I-17] requests time out with STORE_UNAVAILABLE in an outage, and fail fast in a long one", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(NFS);
  daemon.grant(1, "EX");
  fixture.pass(10);
  partition(daemon);
  equal(daemon.acquire(2, "EX", { name: "try" }), undefined);
  equal(daemon.acquire(3, "EX", { name: "wait", waitMs: 3_000 }), undefined);
  equal(daemon.acquire(4, "EX", { name: "ever", waitMs: Infinity }), undefined);
  equal(daemon.acquire(5, "EX", { waitMs: 500 }), undefined, "request 5 waits for a local holder");
  const codeOf = (request: number) => {
    const response = daemon.responseTo(request);
    return response?.type === "refused" ? response.code : response?.type;
  };
  // The try-lock fails after 1 s, and each timed wait at its own deadline.
  equal(fixture.until(() => codeOf(2) !== undefined, 1_000), 1_000);
  equal(codeOf(2), "STORE_UNAVAILABLE");
  equal(codeOf(5), "TIMEOUT", "a wait behind a local holder times out normally");
  equal(daemon.store.available, false);
  equal(fixture.until(() => codeOf(3) !== undefined, 2_000), 2_000);
  equal(codeOf(3), "STORE_UNAVAILABLE");
  equal(
    daemon.refusal(6, "EX", { name: "try" }),
    "STORE_UNAVAILABLE",
    "a try behind a stalled operation fails immediately",
  );
  // Once the outage is long, unlimited waits fail too, and new requests fail at once.
  fixture.until(() => codeOf(4) !== undefined, validMs);
  equal(codeOf(4), "STORE_UNAVAILABLE");
  equal(daemon.refusal(7, "EX", { name: "new" }), "STORE_UNAVAILABLE");
  deepEqual(daemon.reports, ["lost 1", "down"]);
  daemon.check();
  partition(daemon, false);
  fixture.pass(2);
  equal(daemon.store.available, true);
  deepEqual(daemon.reports, ["lost 1", "down", "back"]);
  daemon.grant(8, "EX", { name: "new" });
});

Deno.test("[P-27] an operation that completes after its request was refused is rolled back", () => {
  using fixture = new StoreFixture();
  const [daemon, other] = [fixture.daemon(NFS), fixture.daemon(NFS)];
  daemon.grant(1, "PR");
  partition(daemon);
  daemon.wait(2, "EX", { name: "y" });
  daemon.wait(3, "EX", { name: "z", waitMs: 50 });
  // Both waits are refused during the outage. Their queued operations run after it.
  fixture.pass(2 * FIXTURE_NFS_LEASE_MS);
  partition(daemon, false);
  fixture.pass(10);
  deepEqual(daemon.grants("y").concat(daemon.grants("z")), []);
  for (const name of ["x", "y", "z"]) other.grant(name.charCodeAt(0), "EX", { name });
});

Deno.test("a grant with a stale proof is discarded: a try-lock fails and a wait continues", () => {
  using fixture = new StoreFixture();
  // The read after the lock succeeds, but only after its proof has expired.
  const slowReads = {
    ...NFS,
    wrap: (calls: FileCalls) => ({
      ...forwarded(calls),
      read: (fd: number, into: Uint8Array<ArrayBuffer>, offset: number) => {
        const count = calls.read(fd, into, offset);
        if (into.length === HEAD_BYTES) fixture.nowMs += slowMs;
        return count;
      },
    }),
  };
  let slowMs = 0;
  const [daemon, other] = [fixture.daemon(slowReads), fixture.daemon(NFS)];
  daemon.grant(1, "EX");
  daemon.release(1);
  slowMs = validMs;
  const response = daemon.acquire(2, "EX");
  equal(response?.type === "refused" && response.code, "STORE_UNAVAILABLE");
  other.grant(1, "EX");
  other.release(1);
  equal(daemon.acquire(3, "EX", { waitMs: Infinity }), undefined);
  slowMs = 0;
  fixture.until(() => daemon.holds(3), heartbeatIntervalMs);
});

Deno.test("[P-50] the next heartbeat detects a dropped kernel lock, which is never silently reacquired", () => {
  using fixture = new StoreFixture();
  const [daemon, other] = [fixture.daemon(NFS), fixture.daemon(NFS)];
  const token = daemon.grant(1, "EX");
  fixture.pass(10);
  // An NFS client reports a dropped lock as EIO on the next read.
  daemon.calls.fail({ errno: ERRNO.EIO, kind: "read" });
  fixture.until(() => losses(daemon).length > 0, heartbeatIntervalMs + 1_000);
  deepEqual(losses(daemon), ["1 store"]);
  daemon.calls.heal();
  fixture.pass(2 * FIXTURE_NFS_LEASE_MS);
  equal(daemon.grants().length, 1);
  ok(other.grant(1, "EX") > token);
  other.release(1);
  ok(daemon.grant(2, "EX") > token);
});

Deno.test("[P-50] any operation detects a dropped kernel lock, which is never silently reacquired", () => {
  const operations: Record<string, (daemon: FixtureDaemon) => void> = {
    "another grant under the same kernel lock": (daemon) => daemon.acquire(3, "CR", { session: "t" }),
    "a stronger kernel lock": (daemon) => daemon.acquire(3, "PW", { session: "t" }),
    "a weaker kernel lock": (daemon) => daemon.release(2, "t"),
    "a verification": (daemon) => equal(daemon.verified(1), undefined),
    "nothing": () => {},
  };
  for (const [what, operation] of Object.entries(operations)) {
    using fixture = new StoreFixture();
    let forget = () => {};
    const wrap = (calls: FileCalls) => {
      const files = forgetfulFiles(calls);
      forget = files.forget;
      return files.calls;
    };
    const [daemon, other] = [fixture.daemon({ ...NFS, wrap }), fixture.daemon(NFS)];
    const token = daemon.grant(1, "CR");
    if (what === "a weaker kernel lock") daemon.grant(2, "PW", { session: "t" });
    fixture.pass(10);
    forget();
    // Another client acquires and releases the lock, so reacquiring it would succeed.
    const interveningToken = other.grant(1, "EX");
    other.release(1);
    operation(daemon);
    fixture.pass(what === "nothing" ? heartbeatIntervalMs + 1_000 : 200);
    ok(losses(daemon).includes("1 store"), what);
    ok(!daemon.holds(1), what);
    ok(interveningToken > token);
    ok(other.acquire(2, "EX", { waitMs: 0 })?.type === "granted" || daemon.holds(3, "t"), what);
    daemon.check();
  }
});

Deno.test("who and explain respond within a second during an outage", () => {
  using fixture = new StoreFixture();
  const daemon = fixture.daemon(NFS);
  daemon.grant(1, "EX");
  fixture.pass(10);
  partition(daemon);
  daemon.store.who("s" as SessionId, 10, "x", fixture.nowMs);
  daemon.store.explain("s" as SessionId, 11, "x", fixture.nowMs);
  daemon.store.verify({ session: "s" as SessionId, request: 12, lock: 1 }, fixture.nowMs);
  fixture.pass(1_000);
  const responses = daemon.effects.filter((one) => "request" in one && one.request >= 10);
  deepEqual(responses.map((one) => one.type).sort(), ["described", "explained", "refused"]);
  ok(responses.some((one) => one.type === "refused" && one.code === "STORE_UNAVAILABLE"));
  ok(daemon.holds(1), "an unresponsive server does not prove a loss");
});

Deno.test("[P-40] who and explain report no name as free during an outage", () => {
  using fixture = new StoreFixture();
  const [holder, daemon] = [fixture.daemon(NFS), fixture.daemon(NFS)];
  holder.grant(1, "EX");
  partition(daemon);
  daemon.store.who("s" as SessionId, 10, "x", fixture.nowMs);
  daemon.store.explain("s" as SessionId, 11, "x", fixture.nowMs);
  fixture.pass(1_000);
  const refusal = 'STORE_UNAVAILABLE Cannot determine who holds lock "x": the NFS server is not responding.';
  deepEqual(daemon.effects.map((one) => one.type === "refused" && `${one.code} ${one.message}`), [
    refusal,
    refusal,
  ]);
});

/** Advances a daemon by one NFS round trip of 10 ms. */
function roundTrip(fixture: StoreFixture, daemon: FixtureDaemon): void {
  partition(daemon);
  fixture.pass(10);
  partition(daemon, false);
  daemon.pool?.work();
  partition(daemon);
}

for (const others of ["hold all other slots", "keep reacquiring every slot"]) {
  Deno.test(`[I-15] [P-104] with a slow server, a waiter gets a slot although clients of another daemon ${others}`, () => {
    using fixture = new StoreFixture();
    const [one, other] = [fixture.daemon(NFS), fixture.daemon(NFS)];
    const names = slotNames("t", 16);
    const held = others === "hold all other slots" ? names.slice(0, -1) : names;
    const slot = { name: "t", params: { slots: 16, take: 1 } };
    let id = 0;
    held.forEach(() => one.grant(++id, "EX", slot));
    partition(other);
    other.acquireAll(1, ["t"], Infinity, { slots: 16, take: 1 });
    for (let trips = 0; !other.holds(1); trips++) {
      ok(trips < 200, "the waiter is granted within 200 round trips");
      roundTrip(fixture, other);
      // Infrequently, so that no wait note is present by chance.
      if (held !== names || trips % 40 !== 39) continue;
      // Queue 16 new requests, then release the previous 16 locks.
      names.forEach(() => one.wait(++id, "EX", slot));
      for (let lock = id - 31; lock <= id - 16; lock++) if (one.holds(lock)) one.release(lock);
    }
    other.check();
  });
}

Deno.test("[I-12] every grace period is honoured, however many grants came since the previous one", () => {
  for (let between = 0; between < 16; between++) {
    using fixture = new StoreFixture();
    const server = forgetfulFiles(fixture.libc);
    const [one, other] = [fixture.daemon({ ...NFS, wrap: () => server.calls }), fixture.daemon(NFS)];
    const graced = { ...WITH_GRACE, graceMs: 100 };
    // The other daemon waits out a first mark, left when the NFS server dropped the lock.
    one.grant(1, "EX", graced);
    server.forget();
    equal(one.verified(1, "g"), undefined);
    measureWaitMs(fixture, other, 1, "EX");
    other.release(1);
    for (let id = 2; id < 2 + between; id++) one.grant(id, "EX", { ...graced, name: `other-${id}` });
    // A second mark on x must not be mistaken for the one that has already expired.
    one.grant(100, "EX", graced);
    one.kill();
    equal(other.refusal(2, "EX"), "BUSY", `after ${between} other locks`);
  }
});

for (const graceMs of [0, 100]) {
  Deno.test(`[I-12] a waiter with a ${graceMs} ms grace period neither inherits a longer one nor shortens a holder's`, () => {
    using fixture = new StoreFixture();
    const daemon = fixture.daemon(NFS);
    daemon.grant(1, "PR", WITH_GRACE);
    daemon.grant(2, "PR", { graceMs });
    deepEqual(markSummaries(fixture), [["PR", WITH_GRACE.graceMs]]);
    daemon.release(2);
    daemon.wait(3, "EX", { graceMs });
    daemon.release(1, WITH_GRACE.session);
    ok(daemon.holds(3));
    deepEqual(markSummaries(fixture), graceMs === 0 ? [] : [["EX", graceMs]]);
  });
}

Deno.test("a dead host's wait note does not block infrequent try-locks", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(NFS), fixture.daemon(NFS)];
  one.grant(1, "EX");
  other.wait(1, "EX");
  other.kill();
  one.release(1);
  // This try-lock is the first to see the dead host's wait note.
  one.acquire(2, "EX");
  // Long enough for the idle file to be closed.
  for (let ms = 0; ms < 60_000; ms += heartbeatIntervalMs) {
    fixture.nowMs += heartbeatIntervalMs;
    fixture.pass(1);
  }
  one.grant(3, "EX");
});

/** Advances one millisecond, in which the server completes one operation per daemon. */
function stepSlowServer(fixture: StoreFixture): void {
  for (const daemon of fixture.daemons) {
    partition(daemon, false);
    daemon.pool?.work(1);
    partition(daemon);
  }
  fixture.pass(1);
}

for (const [count, take, holdMs] of [[1, undefined, 100], [8, undefined, 10], [16, 10, 10]] as const) {
  Deno.test(`[I-15] two hosts alternate when their clients repeatedly lock ${take ?? count} of ${count} names`, () => {
    using fixture = new StoreFixture();
    const names = Array.from({ length: count }, (_, index) => `n${index}`);
    const clients = [0, 1].map(() => ({ daemon: fixture.daemon(NFS), id: 0, sinceMs: 0, heldMs: 0 }));
    for (const { daemon } of clients) partition(daemon);
    // Each client holds its lock for `holdMs`, releases it and requests it again at once.
    while (fixture.nowMs < 6_000) {
      for (const client of clients) {
        const { daemon, id } = client;
        if (daemon.holds(id)) client.heldMs++;
        if (id === 0 || client.heldMs > holdMs) {
          if (id > 0) daemon.release(id);
          Object.assign(client, { sinceMs: fixture.nowMs, heldMs: 0 });
          daemon.acquireAll(++client.id, names, Infinity, take ? { take } : {});
        }
        ok(fixture.nowMs - client.sinceMs < 2_000, `request ${client.id} is granted`);
      }
      stepSlowServer(fixture);
    }
    for (const { daemon } of clients) daemon.check();
  });
}

Deno.test("[I-15] [P-104] with a slow server, semaphore waiters are granted in order", () => {
  using fixture = new StoreFixture();
  const [one, other] = [fixture.daemon(NFS), fixture.daemon(NFS)];
  const names = slotNames("t", 8);
  const ids = [1, 2, 3, 4, 5, 6];
  names.forEach((name, index) => one.grant(index + 1, "EX", { name }));
  for (const id of ids) other.acquireAll(id, ["t"], Infinity, { slots: 8, take: 1 });
  partition(other);
  // Free one slot at a time, starting with the last. Each must go to the oldest waiter.
  for (const id of ids) {
    one.release(names.length + 1 - id);
    const granted = () => ids.filter((each) => other.holds(each));
    for (let trips = 0; granted().length < id && trips < 1_000; trips++) roundTrip(fixture, other);
    deepEqual(granted(), ids.slice(0, id));
  }
  other.check();
});

Deno.test("[I-2] daemons switch to the same new ledger after theirs is deleted", () => {
  using fixture = new StoreFixture();
  const one = fixture.daemon(NFS);
  one.grant(1, "EX", { name: "held" });
  Deno.removeSync(fixture.path(".distrilock/ledger"));
  fixture.pass(2_000);
  const other = fixture.daemon(NFS);
  const token = other.grant(1, "EX");
  other.release(1);
  // Without the lock file, only a shared ledger can keep the tokens in order.
  Deno.removeSync(fixture.path("x.lck"));
  ok(one.grant(2, "EX") > token);
  deepEqual([losses(one), other.refusal(2, "EX", { name: "held" })], [[], "BUSY"]);
});

for (const fault of ["deleted", "stale"]) {
  Deno.test(`[I-18] an idle file that is ${fault} does not break try-lock, who or resume`, () => {
    using fixture = new StoreFixture();
    const [locked, stale] = [new Set<number>(), new Set<number>()];
    // This is how a file deleted before a server restart behaves. A new file may reuse its inode number.
    const wrap = (calls: FileCalls): FileCalls => ({
      ...forwarded(calls),
      close: (fd) => (stale.delete(fd), calls.close(fd)),
      tryLock: (fd, ...range) => {
        if (stale.has(fd)) return -ERRNO.EBADF;
        locked.add(fd);
        return calls.tryLock(fd, ...range);
      },
      read: (fd, ...range) => stale.has(fd) ? -ERRNO.EBADF : calls.read(fd, ...range),
    });
    const [one, other] = [
      fixture.daemon({ ...NFS, saves: true }),
      fixture.daemon({ ...NFS, saves: true, wrap }),
    ];
    // Leave one broken idle file for each operation: resume (x), try-lock and who.
    for (const [index, name] of ["x", "try", "who"].entries()) {
      other.grant(1 + index, "EX", { name });
      locked.clear();
      other.release(1 + index);
      if (fault === "deleted") Deno.removeSync(fixture.path(`${name}.lck`));
      else for (const fd of locked) stale.add(fd);
    }
    other.grant(4, "EX", { name: "try" });
    one.grant(1, "EX", { name: "who" });
    equal(other.external("who"), "EX");
    const token = one.grant(1, "EX", WITH_GRACE);
    one.kill();
    deepEqual(other.adopt("g")?.lost, []);
    equal(other.verified(1, "g"), token);
  });
}

Deno.test("[P-40] other hosts see the holder, however long a grant or conversion waits for the server", () => {
  using fixture = new StoreFixture();
  const [daemon, other] = [fixture.daemon({ ...NFS, saves: true }), fixture.daemon(NFS)];
  daemon.grant(1, "NL", { ...WITH_GRACE, name: "z" });
  const session = "g" as SessionId;
  // The server completes one operation every 300 ms.
  const stepSlowServer = () => {
    for (let step = 0; step < 20; step++) {
      daemon.pool?.work(1);
      partition(daemon);
      fixture.pass(300);
      partition(daemon, false);
    }
  };
  const externalHolderMode = (name: string) => {
    other.store.who("s" as SessionId, 1, name, fixture.nowMs);
    other.work();
    const response = other.effects.pop();
    return response?.type === "described" && response.externalHolder?.mode;
  };
  daemon.store.acquire(
    { session, request: 2, names: ["a", "b"], mode: "EX", waitMs: Infinity },
    fixture.nowMs,
  );
  daemon.store.acquire({ session, request: 3, names: ["x"], mode: "PR", waitMs: Infinity }, fixture.nowMs);
  stepSlowServer();
  deepEqual(["a", "b", "x"].map(externalHolderMode), ["EX", "EX", "PR"]);
  daemon.store.convert({ session, request: 4, lock: 3, mode: "EX", waitMs: Infinity }, fixture.nowMs);
  stepSlowServer();
  equal(externalHolderMode("x"), "EX");
});
