// The summary of who is in the way [P-209], on a manual clock.
import { deepEqual, equal, ok } from "node:assert/strict";
import { LONG_WAIT_MS, STUCK_MS } from "../../../../server/lock/blocking/blockages.ts";
import { STREAK_GAP_MS, STREAKS_MAX } from "../../../../server/lock/blocking/turned_away.ts";
import { keptSessionId } from "../../../../server/lock/minimum_hold.ts";
import { SessionFixture } from "../../../support/daemon/session_fixture.ts";

function setUp() {
  const fixture = new SessionFixture();
  const list = (mayRead = (_name: string) => true) => fixture.administration.blockers.list(mayRead);
  /** Formats each blocker as `cause holder names waiting+refused: requests`, with a dot for each level. */
  const lines = (mayRead?: (name: string) => boolean) =>
    list(mayRead).blockers.map(({ cause, holder, names, cycle, waitingCount, refusedCount, requests }) => {
      const root = [cause, holder?.client?.name, ...cycle?.map(({ name }) => name) ?? names].filter(Boolean);
      const blocked = requests.map(({ client, name, depth, refusedAt }) =>
        `${".".repeat(depth)}${client?.name}${refusedAt ? "!" : ">"}${name}`
      );
      return `${root.join(" ")} ${waitingCount}+${refusedCount}: ${blocked.join(" ")}`;
    });
  const [a, b, c, d] = ["a", "b", "c", "d"].map((name) => fixture.connect({ name }));
  const limit = (name: string, slots: number | undefined) =>
    fixture.table.changeLimit({ name, slots, by: "ana", session: "", request: 1 }, fixture.nowMs);
  const pass = (ms: number) => fixture.pass(ms);
  const dispose = () => fixture[Symbol.dispose]();
  return { fixture, list, lines, limit, pass, a: a!, b: b!, c: c!, d: d!, [Symbol.dispose]: dispose };
}

Deno.test("[P-209] a chain has one root, once it has stalled for 10 s", () => {
  using all = setUp();
  const { a, b, c, d, lines, pass } = all;
  const lock = a.acquire("x");
  b.acquire("y");
  b.acquire("x");
  c.acquire(["y", "z"]);
  d.acquire("z");
  pass(STUCK_MS - 1);
  deepEqual(lines(), []);
  pass(1);
  deepEqual(lines(), ["holder a x 3+0: b>x .c>y ..d>z"]);
  a.release(lock);
  deepEqual(lines(), ["holder b y 2+0: c>y .d>z"]);
});

Deno.test("[P-209] a queue that moves is reported only for a very long wait", () => {
  using all = setUp();
  const { a, b, lines, pass } = all;
  let lock = a.acquire("x");
  b.acquire("x", { priority: -1 });
  for (let ms = 0; ms < LONG_WAIT_MS; ms += 5_000) {
    deepEqual(lines(), []);
    const next = a.acquire("x");
    pass(5_000);
    a.release(lock);
    lock = next;
  }
  deepEqual(lines(), ["holder a x 1+0: b>x"]);
});

Deno.test("[P-209] tries and timeouts name the holder, and are counted exactly (U1)", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  const lock = a.acquire("site", { tree: true });
  for (let round = 0; round < 3; round++) {
    deepEqual(lines().length, round === 2 ? 1 : 0);
    b.acquire("site/a", { tree: true, wait: 0 });
    c.acquire("site/b", { tree: true, wait: 5_000 });
    pass(5_000);
  }
  deepEqual(lines(), ["holder a site 0+6: c!site/b b!site/a"]);
  a.release(lock);
  a.acquire("site", { tree: true });
  deepEqual(lines(), []);
});

Deno.test("[P-209] a lock on a child blocks its parent (U1)", () => {
  using all = setUp();
  const { a, b, lines, pass } = all;
  a.acquire("site/a", { tree: true });
  pass(STUCK_MS);
  b.acquire("site", { tree: true, wait: 0 });
  deepEqual(lines(), ["holder a site/a 0+1: b!site"]);
});

Deno.test("[P-209] a refusal is listed for 30 s, or for as long as the lock had been held", () => {
  for (const heldMs of [STUCK_MS, 3_600_000]) {
    using all = setUp();
    const { a, b, lines, pass } = all;
    a.acquire("x");
    pass(heldMs);
    b.acquire("x", { wait: 0 });
    pass(Math.max(heldMs, STREAK_GAP_MS));
    equal(lines().length, 1);
    pass(1);
    deepEqual(lines(), []);
  }
});

Deno.test("[P-209] a holder that has converted its lock no longer blocks what it has refused", () => {
  using all = setUp();
  const { a, b, lines, pass } = all;
  const lock = a.acquire("x");
  pass(STUCK_MS);
  b.acquire("x", { mode: "PR", wait: 0 });
  a.convert(lock, "PR");
  deepEqual(lines(), []);
});

Deno.test("[P-209] a refusal behind a waiting holder counts for the root", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  a.acquire("x");
  b.acquire("y");
  pass(STUCK_MS);
  b.acquire("x");
  c.acquire("y", { wait: 0 });
  deepEqual(lines(), ["holder a x 1+1: b>x c!y"]);
});

Deno.test("[P-209] a full semaphore is in the way until a slot is free or granted", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  const [first] = [a.acquire("x", { slots: 2 }), a.acquire("x", { slots: 2 })];
  const refuseTwice = () => {
    b.acquire("x", { slots: 2, wait: 0 });
    pass(STUCK_MS);
    b.acquire("x", { slots: 2, wait: 0 });
  };
  refuseTwice();
  deepEqual(lines(), ["slots a x 0+2: b!x"]);
  c.acquire("x", { slots: 2 });
  a.release(first);
  deepEqual(lines(), []);
  refuseTwice();
  c.dropConnection();
  deepEqual(lines(), []);
});

Deno.test("[P-209] a pause is in the way at once, and a lower limit is named with the holders", () => {
  using all = setUp();
  const { a, b, c, list, lines, limit, pass } = all;
  a.acquire("x", { slots: 5 });
  limit("x", 0);
  b.acquire("x", { slots: 5, wait: 0 });
  deepEqual(lines(), ["limit x 0+1: b!x"]);
  limit("x", undefined);
  deepEqual(lines(), []);
  limit("x", 1);
  c.acquire("x", { slots: 5 });
  pass(STUCK_MS);
  deepEqual(list().blockers.map(({ cause, limit, limitedBy }) => [cause, limit, limitedBy]), [
    ["slots", 1, "ana"],
  ]);
});

Deno.test("[P-209] minimum holds, reservations and a pause of all grants are told apart", () => {
  using all = setUp();
  const { fixture, a, b, c, d, lines, pass } = all;
  a.release(a.acquire("kept", { atLeast: 60_000 }));
  a.release(a.acquire("rate", { slots: 1, atLeast: 60_000 }));
  const reserved = {
    names: ["old"],
    mode: "EX",
    request: 1,
    waitMs: 0,
    ttlMs: 60_000,
    formerToken: 9,
  } as const;
  fixture.store.reserve({ ...reserved, session: keptSessionId(a.session.id, 99) }, { name: "former" }, [[
    "old",
    "EX",
  ]]);
  b.acquire("kept");
  c.acquire("rate", { slots: 1 });
  d.acquire("old");
  pass(STUCK_MS);
  deepEqual(lines().map((line) => line.split(" 1+")[0]), [
    "minimum-hold a kept",
    "minimum-hold a rate",
    "reservation former old",
  ]);
  fixture.store.isRestoringBackup = true;
  deepEqual(lines().map((line) => line.split(":")[0]), ["pause kept rate old 3+0"]);
});

Deno.test("[P-209] [I-10] a key sees its own part of a cycle or a chain, and no other name (U2)", () => {
  using all = setUp();
  const { a, b, c, d, list, lines, pass } = all;
  a.acquire("db");
  b.acquire("cache");
  a.acquire("cache");
  b.acquire("db");
  c.acquire("secret");
  d.acquire("db2");
  d.acquire("secret");
  all.fixture.connect({ name: "e" }).acquire("db2");
  pass(STUCK_MS);
  deepEqual(lines(), ["cycle cache db 2+0: a>cache b>db", "holder c secret 2+0: d>secret .e>db2"]);
  const mayRead = (name: string) => name.startsWith("db");
  deepEqual(lines(mayRead), ["cycle db 1+0: b>db", "hidden 1+0: .e>db2"]);
  ok(!/cache|secret|"[cd]"/.test(JSON.stringify(list(mayRead))));
  deepEqual(list(() => false), { blockers: [], blockerCount: 0 });
});

Deno.test("[P-209] concurrent tasks, any-of requests and standbys are no deadlock", () => {
  using all = setUp();
  const { a, b, c, d, lines, pass } = all;
  a.acquire("p1");
  c.acquire("p2");
  b.acquire("job");
  b.acquire(["p1", "p2"], { any: 1 });
  a.acquire("job");
  d.acquire("own");
  d.acquire("own");
  c.acquire("own", { kind: "leader" });
  pass(STUCK_MS);
  deepEqual(lines(), ["holder c p2 2+0: b>p2 .a>job", "holder d own 1+0: d>own"]);
});

Deno.test("[P-209] [I-11] the summary is bounded, and counts every waiter of a long chain", () => {
  using all = setUp();
  const { fixture, list, pass } = all;
  for (let index = 0; index < 5_000; index++) {
    const client = fixture.connect();
    client.acquire(`chain/${index}`);
    if (index > 0) client.acquire(`chain/${index - 1}`);
    if (index >= 40) continue;
    fixture.connect().acquire(`other/${index}`);
    fixture.connect().acquire(`other/${index}`);
  }
  pass(STUCK_MS);
  const { blockers, blockerCount } = list();
  deepEqual([blockers.length, blockerCount, blockers[0]!.waitingCount], [32, 41, 4_999]);
  equal(blockers[0]!.requests.length, 8);
});

Deno.test("[P-209] a disconnected waiter and a refused run of a job blame nobody", () => {
  using all = setUp();
  const { fixture, a, b, lines, pass } = all;
  a.acquire("x");
  const absent = fixture.connect({ graceMs: 600_000 });
  absent.acquire("x");
  pass(STUCK_MS);
  absent.dropConnection();
  b.acquire("x", { kind: "job", wait: 0 });
  deepEqual(lines(), []);
});

Deno.test("[P-209] an any-of request is in no cycle, even if all its holders wait", () => {
  using all = setUp();
  const { a, b, c, d, list, pass } = all;
  for (const [client, name] of [[a, "p1"], [b, "job"], [c, "p2"], [d, "x"]] as const) client.acquire(name);
  b.acquire(["p1", "p2"], { any: 1 });
  a.acquire("job");
  c.acquire("x");
  pass(STUCK_MS);
  deepEqual(list().blockers.map(({ cause }) => cause), ["holder", "holder"]);
});

Deno.test("[P-209] a lock that was granted during a wait belongs to another task", () => {
  using all = setUp();
  const { a, b, lines, pass } = all;
  a.acquire("x");
  b.acquire("x");
  pass(1);
  b.acquire("y");
  a.acquire("y");
  pass(STUCK_MS);
  deepEqual(lines(), ["holder b y 2+0: a>y .b>x"]);
});

Deno.test("[P-209] a semaphore moves if any of its slots does", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  const locks = Array.from({ length: 10 }, () => a.acquire("x", { slots: 10 }));
  b.acquire("x", { slots: 10 });
  c.acquire("x", { slots: 10 });
  pass(STUCK_MS);
  a.release(locks[9]!);
  deepEqual(lines(), []);
  pass(STUCK_MS);
  deepEqual(lines(), ["slots a x 1+0: c>x"]);
});

Deno.test("[P-209] [I-10] a key sees only the refusals for its own part of a tree", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  a.acquire("site", { tree: true });
  pass(STUCK_MS);
  b.acquire("site/open", { tree: true, wait: 0 });
  c.acquire("site/secret", { tree: true, wait: 0 });
  deepEqual(lines((name) => name === "site/open"), ["hidden 0+1: b!site/open"]);
});

Deno.test("[P-209] [I-11] only so many refusals are remembered, and a large summary is reused briefly", () => {
  using all = setUp();
  const { fixture, b, list, pass } = all;
  const names = Array.from({ length: STREAKS_MAX + 1 }, (_, index) => `${index}`);
  const holders = names.map((name) => {
    const holder = fixture.connect();
    holder.acquire(name);
    return holder;
  });
  pass(STUCK_MS);
  for (const name of names) b.acquire(name, { wait: 0 });
  equal(list().blockerCount, STREAKS_MAX);
  holders[0]!.dropConnection();
  equal(list().blockerCount, STREAKS_MAX);
  pass(5_000);
  equal(list().blockerCount, STREAKS_MAX - 1);
});

Deno.test("[P-209] a backlog is counted in full, and hides no other blocker", () => {
  using all = setUp();
  const { fixture, list, pass } = all;
  for (let index = 0; index <= 12_000; index++) fixture.connect().acquire("hot/a", { tree: true });
  for (let index = 0; index < 2; index++) fixture.connect().acquire("other");
  pass(STUCK_MS);
  deepEqual(list().blockers.map(({ waitingCount }) => waitingCount), [12_000, 1]);
});

Deno.test("[P-209] [I-10] the refusals for one name of a lock neither hide nor inflate those for another", () => {
  using all = setUp();
  const { a, b, c, lines, pass } = all;
  a.acquire(["secret", "team"]);
  pass(STUCK_MS);
  b.acquire("team", { wait: 0 });
  for (let count = 0; count < 20; count++) c.acquire("secret", { wait: 0 });
  deepEqual(lines((name) => name === "team"), ["holder a team 0+1: b!team"]);
  deepEqual(lines(), ["holder a team secret 0+21: b!team c!secret"]);
});

Deno.test("[P-209] hourly tries behind a full semaphore are listed from the second one", () => {
  using all = setUp();
  const { a, b, lines, pass } = all;
  a.acquire("x", { slots: 1 });
  b.acquire("x", { slots: 1, wait: 0 });
  pass(3_600_000);
  deepEqual(lines(), []);
  b.acquire("x", { slots: 1, wait: 0 });
  pass(3_000_000);
  deepEqual(lines(), ["slots a x 0+2: b!x"]);
});
