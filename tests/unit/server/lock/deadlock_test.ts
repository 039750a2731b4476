/**
 * Deadlock detection and `explain`. See `tests/support/model/lock_scenario.ts` for the scenario notation. A
 * cycle is written as pairs of a request and the name it waits for: `b2 x a2 y`.
 *
 * @module
 */
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { EXPLAIN_NAMES_MAX, EXPLAIN_PARTIES_MAX } from "../../../../client/protocol/limits.ts";
import type { ExplainedName } from "../../../../client/protocol/messages.ts";
import type { Mode } from "../../../../client/protocol/modes.ts";
import { explain, pathHolders } from "../../../../server/lock/queries.ts";
import type { Effect, SessionId } from "../../../../server/lock/commands.ts";
import { namesOfPaths } from "../../../../server/lock/paths.ts";
import { LockFixture } from "../../../support/model/lock_fixture.ts";
import { runScenario } from "../../../support/model/lock_scenario.ts";
import { slowTest } from "../../../support/short_run.ts";

Deno.test("[P-33] two owners: the wait that closes the cycle is refused, and the error lists the cycle", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  // Sessions a and b each hold one name and request the other's. The request for z is unrelated.
  fixture.acquire("a", 1, "EX", { name: "x", owner: "o" });
  fixture.acquire("b", 1, "PR", { name: "y", owner: "p" });
  fixture.acquire("a", 2, "EX", { name: "y", owner: "o", reason: "why" });
  fixture.acquire("b", 2, "PR", { name: "x", owner: "p" });
  fixture.acquire("b", 3, "CR", { name: "z", owner: "p" });
  const [, , refused, ...rest] = fixture.effects;
  equal(rest.length, 1, "only the request for z has another effect");
  ok(refused?.type === "refused");
  equal(refused.code, "DEADLOCK");
  const reported = refused.cycle?.map(({ session, request, name, mode, owner, reason }) => {
    return { session, request, name, mode, owner, reason };
  });
  deepEqual(reported, [
    { session: "b", request: 2, name: "x", mode: "PR", owner: "p", reason: undefined },
    { session: "a", request: 2, name: "y", mode: "EX", owner: "o", reason: "why" },
  ]);
  equal(
    refused.message,
    'Cannot lock "x" in PR mode: deadlock detected (cycle of length 2). Release your locks and retry.',
  );
  fixture.release("b", 1);
  ok(
    fixture.effects.some((effect) =>
      effect.type === "granted" && effect.session === "a" && effect.request === 2
    ),
  );
  fixture.check();
});

Deno.test("[P-33] [P-39] detects a cycle created by a conversion that overtakes a waiter", () => {
  runScenario(`
    h 1 NL x       -> +h1
    b 1 CR x owner p -> +b1
    c 1 PR x       -> +c1
    w 1 EX z owner q -> +w1
    w 2 CW x owner q ->              # waits for c
    b 2 EX z owner p ->              # waits for w
    h conv 1 EX as 7 -> -h7 DEADLOCK: h1 x b2 z w2 x
    c off 1        -> =c1, +w2`);
});

Deno.test("[P-33] [P-39] detects a cycle created by a conversion that is not blocked itself", () => {
  runScenario(`
    a 1 NL x owner o -> +a1
    c 1 PR x       -> +c1
    w 1 EX y owner q -> +w1
    w 2 EX x owner q ->              # waits for c, not for an NL
    a 2 EX y owner o ->              # waits for w
    a conv 1 CR as 7 -> -a7 DEADLOCK: a2 y w2 x
    a conv 1 CR as 8 wait 0 -> -a8 DEADLOCK: a2 y w2 x
    c off 1        -> =c1, +w2
    w off 1        -> =w1, +a2`);
});

/** Builds a cycle of `length` owners and returns the error that the last owner gets. */
function closeCycle(length: number): Extract<Effect, { type: "refused" }> {
  const fixture = new LockFixture();
  fixture.open("s");
  for (let id = 1; id <= length; id++) fixture.acquire("s", id, "EX", { name: `n${id}`, owner: `o${id}` });
  for (let id = 1; id < length; id++) {
    fixture.acquire("s", length + id, "EX", { name: `n${id + 1}`, owner: `o${id}` });
  }
  fixture.effects = [];
  fixture.acquire("s", 2 * length, "EX", { name: "n1", owner: `o${length}` });
  const [refused] = fixture.effects;
  ok(refused?.type === "refused");
  return refused;
}

slowTest(
  "[P-33] a deadlock search that exceeds 20,000 steps fails with LIMIT",
  () => {
    match(closeCycle(6_500).message, /\(cycle of length 6500\)/);
    const { code, message, cycle } = closeCycle(20_000);
    deepEqual([code, cycle], ["LIMIT", undefined]);
    match(message, /deadlock detection exceeded 20000 steps/);
  },
);

slowTest("[P-33] compatible locks and waits do not count toward the search limit", () => {
  for (const mode of ["NL", "EX"] as const) {
    const fixture = new LockFixture();
    fixture.open("ana", "eve");
    const lock = (session: string, id: number, mode: Mode, path: string, more = {}) =>
      fixture.acquire(session, id, mode, { names: namesOfPaths([path]), paths: [path], ...more });
    lock("ana", 1, "EX", "repo/ana/x");
    lock("ana", 2, "EX", "repo/ana/y", { owner: "o" });
    // More requests than the search limit, all compatible with ana's on the shared parent path.
    for (let id = 1; id <= 21_000; id++) lock("eve", id, mode, "repo/eve");
    fixture.effects = [];
    lock("ana", 3, "EX", "repo/ana/x", { owner: "o" });
    deepEqual(fixture.effects, [], mode);
    deepEqual(fixture.table.sessions.get("ana" as SessionId)?.requests.get(3)?.state, "waiting");
  }
});

Deno.test("[P-33] an owner's earlier waits do not count toward the search limit, even if it blocks others", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("b", 1, "EX", { name: "mine", owner: "o" });
  fixture.acquire("a", 1, "EX", { name: "mine" });
  // Owner o blocks a waiter on "mine", and accumulates hundreds of waits for 32 names each.
  for (let id = 2; id <= 400; id++) {
    const names = Array.from({ length: 32 }, (_, index) => `n${id}-${index}`);
    fixture.acquire("a", id, "EX", { names });
    fixture.acquire("b", id, "EX", { names, owner: "o" });
  }
  deepEqual(fixture.effects.filter(({ type }) => type === "refused"), []);
});

Deno.test("[P-33] a few owners that wait for many names can exceed the search limit", () => {
  const fixture = new LockFixture();
  fixture.open("s");
  let id = 0;
  const acquireShared = (owner: string, ...names: string[]) =>
    fixture.acquire("s", ++id, "PR", { owner, names });
  const names = Array.from({ length: 32 }, (_, index) => `n${index}`);
  for (const name of names) fixture.acquire("s", ++id, "EX", { name });
  // Owner "me" blocks a waiter, so its next wait needs a search: 700 owners on each of 32 names.
  acquireShared("me", "mine");
  fixture.acquire("s", ++id, "EX", { name: "mine" });
  for (let owner = 0; owner < 700; owner++) acquireShared(`o${owner}`, ...names);
  fixture.effects = [];
  fixture.acquire("s", ++id, "EX", { names, owner: "me" });
  const [refused] = fixture.effects;
  equal(refused?.type === "refused" && refused.code, "LIMIT");
});

Deno.test("[P-33] the search visits the waiters of each name and mode only once", () => {
  const length = 3_000;
  const fixture = new LockFixture();
  fixture.open("s", "t");
  // Owner "hot" holds x, for which thousands of owners queue. It then requests a name of the first.
  fixture.acquire("s", 1, "CR", { owner: "hot" });
  for (let id = 2; id <= length; id++) fixture.acquire("s", id, "EX", { name: `n${id}`, owner: `o${id}` });
  for (let id = 2; id <= length; id++) fixture.acquire("s", length + id, "EX", { owner: `o${id}` });
  fixture.acquire("t", 1, "EX", { name: "n2" });
  fixture.effects = [];
  fixture.acquire("s", 3 * length, "EX", { name: "n2", owner: "hot" });
  const [refused] = fixture.effects;
  ok(refused?.type === "refused" && refused.code === "DEADLOCK");
});

/** Runs `explain` on a fixture's table. */
function explained(
  fixture: LockFixture,
  name: string,
  external: ReadonlyMap<string, Mode> = new Map(),
): ExplainedName[] {
  return explain(name, {
    nestedWaits: fixture.table.nestedWaits,
    resources: fixture.table.resources,
    epochMs: 1_000,
    namesMax: EXPLAIN_NAMES_MAX,
    external: (each) => external.get(each) ?? null,
  });
}

/** Formats each holder and waiter, as in `a1 EX`, followed by its blockers. */
function summarize({ name, held, waiting }: ExplainedName): string[] {
  const refs = (blockedBy: ExplainedName["waiting"][number]["blockedBy"] | undefined) =>
    (blockedBy ?? []).map(({ session, request }) => ` <- ${session}${request}`).join("");
  return [
    `${name}:`,
    ...held.map(({ session, request, mode, blockedBy }) => `${session}${request} ${mode}${refs(blockedBy)}`),
    ...waiting.map(({ session, request, mode, position, blockedBy }) =>
      `${position}. ${session}${request} ${mode}${refs(blockedBy)}`
    ),
  ];
}

Deno.test("[P-57] [P-86] explain follows the waits of an owner once, however many locks it has", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("b", 1, "EX", { name: "y" });
  // One owner has 100 locks on x and 1,000 waits for y. Visiting every pair would take 100,000 steps.
  for (let id = 1; id <= 100; id++) fixture.acquire("a", id, "PR", { owner: "o" });
  for (let id = 101; id <= 1_100; id++) fixture.acquire("a", id, "PR", { name: "y", owner: "o" });
  const accesses = fixture.countAccesses(() =>
    deepEqual(explained(fixture, "x").map(({ name }) => name), ["x", "y"])
  );
  ok(accesses < 10_000, `${accesses}`);
});

Deno.test("[P-86] holders of sibling paths are not visited", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  const directory = "x/".repeat(20);
  const paths = [`${directory}one`];
  for (let id = 1; id <= 100; id++) fixture.acquire("a", id, "PR", { names: namesOfPaths(paths), paths });
  const accesses = fixture.countAccesses(() => {
    deepEqual(pathHolders(fixture.table.resources, `${directory}two`, { limit: 10, epochMs: 0 }), []);
  });
  equal(accesses, 0);
});

Deno.test("[P-33] a long cycle is reported with its length and its first 100 steps", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  // Each of 150 owners holds one name and requests the next. The last request closes the cycle.
  for (let id = 1; id <= 150; id++) fixture.acquire("a", id, "EX", { name: `x${id}`, owner: `o${id}` });
  for (let id = 1; id <= 150; id++) {
    fixture.acquire("a", 150 + id, "EX", { name: `x${id % 150 + 1}`, owner: `o${id}` });
  }
  const refused = fixture.effects.at(-1);
  ok(refused?.type === "refused" && refused.message.includes("(cycle of length 150)"));
  deepEqual([refused.cycle?.length, refused.cycle?.[0]?.owner], [100, "o150"]);
});

Deno.test("[P-57] explain lists a name's holders, its waiters and their blockers", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c", "d", "e");
  fixture.acquire("a", 1, "PR");
  fixture.acquire("b", 1, "CR");
  fixture.now = 500;
  fixture.acquire("c", 1, "EX", { reason: "why" });
  fixture.acquire("d", 1, "PR");
  fixture.acquire("e", 1, "CW");
  const [name, ...others] = explained(fixture, "x");
  deepEqual(others, []);
  deepEqual(summarize(name!), [
    "x:",
    "a1 PR",
    "b1 CR",
    "1. c1 EX <- a1 <- b1",
    "2. d1 PR <- c1",
    "3. e1 CW <- a1 <- c1 <- d1",
  ]);
  deepEqual([name!.heldCount, name!.waitingCount], [2, 3]);
  const [first] = name!.waiting;
  deepEqual([first!.since, first!.reason, first!.client], [1_500, "why", { name: "c" }]);
});

Deno.test("[P-57] explain follows the waits of the holders' owners, visiting each name once", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c");
  // a1 holds x, and its owner waits for y and for z with w; b holds y and waits for x; c holds z.
  fixture.acquire("a", 1, "EX", { owner: "job" });
  fixture.acquire("b", 1, "EX", { name: "y" });
  fixture.acquire("c", 1, "EX", { name: "z" });
  fixture.acquire("a", 2, "EX", { name: "y", owner: "job" });
  fixture.acquire("a", 3, "EX", { names: ["z", "w"], owner: "job" });
  fixture.acquire("b", 2, "EX");
  fixture.acquire("a", 4, "EX", { name: "other", owner: "another job" });
  deepEqual(explained(fixture, "x").map(summarize), [
    ["x:", "a1 EX", "1. b2 EX <- a1"],
    ["y:", "b1 EX", "1. a2 EX <- b1"],
    // w is free, but a3 is queued on it because a3 also needs z.
    ["w:", "1. a3 EX <- c1"],
    ["z:", "c1 EX", "1. a3 EX <- c1"],
  ]);
  // Without owners, explain follows the waits of the holder's session.
  deepEqual(explained(fixture, "y").map(({ name }) => name), ["y", "x", "w", "z"]);
  deepEqual(explained(fixture, "w").map(({ name }) => name), ["w", "z"]);
});

Deno.test("[P-57] explain lists a conversion's blockers", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  fixture.acquire("a", 1, "PR");
  fixture.acquire("b", 1, "PR");
  fixture.convert("a", 1, "EX", { request: 2 });
  const [name] = explained(fixture, "x");
  deepEqual(summarize(name!), ["x:", "a1 PR <- b1", "b1 PR"]);
  equal(name!.held[0]!.convertingTo, "EX");
});

Deno.test("[P-57] explain reports external locks", () => {
  const fixture = new LockFixture();
  const external = new Map<string, Mode>([["x", "PR"]]);
  const free = { held: [], waiting: [], heldCount: 0, waitingCount: 0 };
  deepEqual(explained(fixture, "x", external), [{ name: "x", ...free, external: "PR" }]);
  deepEqual(explained(fixture, "z", external), [{ name: "z", ...free, external: null }]);
});

Deno.test("[P-57] explain truncates names, holders and waiters, and reports the totals", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b");
  const chainLength = EXPLAIN_NAMES_MAX + 5;
  for (let index = 0; index < chainLength; index++) {
    fixture.acquire("a", 2 * index + 1, "EX", { name: `n${index}`, owner: `o${index}` });
  }
  // Owner i holds n<i> and waits for n<i+1>.
  for (let index = 0; index + 1 < chainLength; index++) {
    fixture.acquire("a", 1_000 + index, "EX", { name: `n${index + 1}`, owner: `o${index}` });
  }
  equal(explained(fixture, "n0").length, EXPLAIN_NAMES_MAX);
  equal(explained(fixture, `n${chainLength - 3}`).length, 3);
  const partyCount = EXPLAIN_PARTIES_MAX + 10;
  for (let id = 1; id <= partyCount; id++) fixture.acquire("b", id, "PR", { name: "m" });
  for (let id = 1; id <= partyCount; id++) fixture.acquire("b", partyCount + id, "EX", { name: "m" });
  const [{ held, waiting, heldCount, waitingCount } = { held: [], waiting: [] }] = explained(fixture, "m");
  deepEqual([held.length, waiting.length, heldCount, waitingCount], [100, 100, partyCount, partyCount]);
  deepEqual(waiting.map(({ blockedBy }) => blockedBy.length), Array(100).fill(8));
  equal(waiting[99]!.position, 100);
});

Deno.test("[P-57] explain stops after 1,000 holders and waiters", () => {
  const fixture = new LockFixture();
  fixture.open("a");
  let id = 0;
  // Six names get 100 holders and 100 waiters each, so only five names fit.
  for (const mode of ["PR", "EX"] as const) {
    for (let index = 0; index < 600; index++) fixture.acquire("a", ++id, mode, { name: `n${index % 6}` });
  }
  equal(explained(fixture, "n0").length, 5);
});

Deno.test("[P-33] earlier compatible conversions do not count toward the search limit", () => {
  const fixture = new LockFixture();
  fixture.open("a", "b", "c");
  fixture.acquire("a", 1, "EX");
  fixture.acquire("c", 1, "NL");
  for (let id = 1; id <= 21_000; id++) fixture.acquire("b", id, "NL");
  // Queue more conversions than the search limit. Only the last conflicts with the PR of c below.
  for (let id = 1; id <= 21_000; id++) {
    fixture.convert("b", id, id < 21_000 ? "CR" : "CW", { request: 21_000 + id });
  }
  fixture.acquire("a", 2, "EX");
  fixture.effects = [];
  fixture.convert("c", 1, "PR", { request: 2 });
  deepEqual(fixture.effects, []);
});
