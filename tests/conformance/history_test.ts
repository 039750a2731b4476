// The lock history, as clients see it on every store.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { type Client, connect, type ConnectOptions, type HistoryOptions } from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import { type LogFields, SILENT_LOG } from "../../server/runtime/log.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemon, type StartedDaemon, temporaryDirectory } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { RestPeer } from "../support/daemon/rest_peer.ts";

interface Fixture {
  readonly daemon: StartedDaemon;
  readonly alice: Client;
  readonly bob: Client;
  /** The fields of each `lock.lost` log line. */
  readonly losses: readonly LogFields[];
  open(options: ConnectOptions): Promise<Client>;
}

function test(name: string, body: (fixture: Fixture) => Promise<void>, flags: readonly string[] = []): void {
  Deno.test(name, async () => {
    await using stack = new AsyncDisposableStack();
    const accessKeys = {
      anonymous: "read,acquire,break,admin:*",
      team: "read:team/* !read:team/secret",
    };
    const losses: LogFields[] = [];
    const log = {
      ...SILENT_LOG,
      warn: (event: string, fields = {}) => event === "lock.lost" && losses.push(fields),
    };
    const daemon = stack.use(
      await startDaemon({ flags, accessKeys, openHistory, log }),
    );
    const open = async (options: ConnectOptions) => stack.use(await connect(daemon.url, options));
    const alice = await open({ name: "alice", host: "app1", pid: 1 });
    const bob = await open({ name: "bob", host: "app2", pid: 2 });
    await body({ daemon, alice, bob, losses, open });
  });
}

/** Returns "NAME MODE OUTCOME" for each entry. */
async function summary(client: Client, options?: HistoryOptions): Promise<string[]> {
  return (await client.history(options)).entries.map(({ name, mode, outcome }) =>
    `${name} ${mode} ${outcome}`
  );
}

function untilWaited(client: Client, name: string, ms: number): Promise<unknown> {
  return eventually(`a wait of ${ms} ms`, async () => {
    const { entries } = await client.history({ name });
    return entries.some(({ outcome, waited }) => outcome === "waiting" && waited >= ms);
  });
}

test("[P-130] an entry has the client, the reason, the token, the times and the blocker", async ({ alice, bob }) => {
  const first = await alice.acquire("a", { reason: "export" });
  const second = bob.request("a", ({ token }) => token);
  await untilWaited(alice, "a", 30);
  deepEqual(await summary(alice), ["a EX held", "a EX waiting"]);
  await first.release();
  const secondToken = await second;
  const { entries: [holder, waiter, ...others], gaps } = await alice.history();
  ok(holder && waiter);
  deepEqual([others, gaps], [[], []]);
  deepEqual([holder.client?.host, holder.reason, holder.token, holder.outcome], [
    "app1",
    "export",
    first.token,
    "released",
  ]);
  deepEqual([waiter.token, waiter.behind?.client?.name, waiter.behind?.token], [
    secondToken,
    "alice",
    first.token,
  ]);
  ok(waiter.waited >= 30 && holder.held! >= 30, "both durations include the contended time");
});

test("[P-130] each way of losing a lock has its own outcome, and is logged", async ({ daemon, alice, bob, losses }) => {
  const { token } = await alice.acquire("broken");
  await bob.break("broken", { token, reason: "stuck" });
  await using peer = await connectRaw(daemon, "tcp");
  await peer.request({ id: 2, op: "acquire", name: "died" });
  peer.end();
  await new RestPeer(daemon).acquire({ name: "expired", ttl: "100ms" });
  await new RestPeer(daemon).acquire({ name: "max-hold", maxHold: "100ms" });
  await alice.acquire("kicked");
  await bob.administrator.kick((await bob.who("kicked")).held[0]!.session, "leaking");
  await eventually("five logged losses", () => losses.length === 5);
  const { entries } = await bob.history();
  equal(entries.length, 5);
  for (const { name, outcome } of [...entries, ...losses]) equal(outcome, name);
  deepEqual([entries[0]!.by, entries[0]!.why], ["bob@app2[2] as anonymous", "stuck"]);
});

test("[P-130] failed waits are recorded with their blocker", async ({ alice, bob }) => {
  await alice.acquire("a", { owner: "task" });
  equal(await bob.tryAcquire("a"), null);
  await rejects(bob.acquire("a", { wait: 20 }), { code: "TIMEOUT" });
  await rejects(alice.acquire("a", { owner: "task" }), { code: "DEADLOCK" });
  const failed = (await bob.history()).entries.filter(({ token }) => token === undefined);
  deepEqual(failed.map(({ outcome, behind }) => `${outcome} ${behind?.client?.name}`), [
    "busy alice",
    "timed-out alice",
    "deadlock alice",
  ]);
});

test("[P-130] conversions, several names, paths and semaphores appear under their public names", async ({ alice }) => {
  await alice.request("a", { mode: "PR" }, (lock) => lock.convert("EX"));
  await alice.request(["b", "c"], () => {});
  await alice.request("d/e", { tree: true }, () => {});
  await alice.request("f", { slots: 3, take: 2 }, () => {});
  await alice.request("g", { mode: "NL" }, () => {});
  deepEqual(await summary(alice), [
    "a PR converted",
    ...["a", "b", "c", "d/e", "f", "f"].map((name) => `${name} EX released`),
  ]);
  deepEqual(await summary(alice, { name: "d/e/file" }), ["d/e EX released"]);
  equal((await alice.top({ name: "f" })).names[0]!.grants, 1);
});

test("[P-130] the rest of a minimum hold is an entry, but not a grant", async ({ alice }) => {
  await alice.request("a", { atLeast: "1m" }, () => {});
  deepEqual((await alice.history()).entries.map(({ outcome, kept }) => [outcome, kept]), [[
    "released",
    undefined,
  ], ["held", true]]);
  equal((await alice.top()).names[0]!.grants, 1);
});

test("[P-131] [H-65] entries are selected by name, pattern, token, client and time", async ({ daemon, alice, bob }) => {
  const token = await alice.request("order[1]/a", async ({ token }) => {
    await rejects(bob.acquire("order[1]/a", { wait: 20 }));
    return token;
  });
  await bob.request("order1/b", () => {});
  const [hold, wait, later] = ["order[1]/a EX released", "order[1]/a EX timed-out", "order1/b EX released"];
  const during = (await bob.history()).entries.find(({ outcome }) => outcome === "timed-out")!.requested + 10;
  deepEqual((await summary(bob, { name: "order[1]/*" })).sort(), [hold, wait]);
  deepEqual((await summary(bob, { since: during, until: during })).sort(), [hold, wait]);
  deepEqual(await summary(bob, { name: "order[1]/a", token }), [hold]);
  deepEqual(await summary(bob, { client: "@app2" }), [wait, later]);
  const { body } = await new RestPeer(daemon).request("GET /v1/history?granted=true&limit=1");
  deepEqual([body.entries.length, body.entries[0].name, body.more], [1, "order1/b", true]);
  await rejects(bob.history({ since: 2, until: 1 }), { code: "BAD_REQUEST" });
});

test("[P-132] top groups names, and ranks the members of a group", async ({ alice, bob }) => {
  for (const name of ["deploy", "deploy", "deploy", "order/1"]) await alice.request(name, () => {});
  const { token } = await alice.acquire("order/2");
  await rejects(bob.acquire("order/2", { wait: 300 }));
  await bob.break("order/2", { token, reason: "stuck" });
  const { names } = await bob.top();
  deepEqual(names.map(({ name, grants, failed, losses }) => [name, grants, failed, losses]), [[
    "order/*",
    2,
    1,
    1,
  ], ["deploy", 3, 0, 0]]);
  ok(names[0]!.waited >= 299 && names[0]!.longestHold >= 299, "the totals include the wait");
  deepEqual((await bob.top({ name: "order/*" })).names.map(({ name }) => name), ["order/2", "order/1"]);
});

test("[P-133] [I-10] entries, totals and blockers of unreadable names are hidden", async ({ alice, bob, open }) => {
  await alice.acquire(["other", "team/secret"]);
  await bob.tryAcquire(["team/a", "team/secret"]);
  const team = await open({ accessKey: testAccessKey("team") });
  deepEqual((await team.history()).entries.map(({ name, behind }) => [name, behind]), [[
    "team/a",
    undefined,
  ]]);
  deepEqual((await team.top()).names.map(({ name }) => name), ["team/a"]);
  await rejects(team.history({ name: "team/secret" }), { code: "DENIED" });
  await rejects(team.top({ name: "other*" }), { code: "DENIED" });
});

test("[P-134] a query for the time before the history reports a gap", async ({ alice }) => {
  match((await alice.history({ since: 1, until: 2 })).gaps[0]!.message, /does not go back/);
});

test("[P-131] without a history, queries fail and losses are still logged", async ({ alice, losses }) => {
  await alice.break("a", { token: (await alice.acquire("a")).token, reason: "stuck" });
  await rejects(alice.history(), { code: "UNSUPPORTED" });
  equal(losses[0]?.name, "a");
}, ["--history-size=off"]);

Deno.test("[P-135] a lease is found after a restart for as long as it is held", async () => {
  using directory = temporaryDirectory();
  const start = () => startDaemon({ directory: directory.path, requires: "one server", openHistory });
  await using before = await start();
  const { key } = await new RestPeer(before).acquire({ name: "deploy", ttl: 600_000 });
  await before.daemon.stop();
  await using after = await start();
  await using client = await connect(after.url);
  const heldLater = async () => (await client.history({ since: Date.now() + 60_000 })).entries.length;
  equal(await heldLater(), 1);
  await new RestPeer(after).request("DELETE /v1/lease", { headers: { "distrilock-key": key } });
  equal(await heldLater(), 0);
  deepEqual(await summary(client), ["deploy EX released"]);
});
