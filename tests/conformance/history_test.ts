// The lock history, as clients see it on every store.
import { deepEqual, equal, match, ok, rejects } from "node:assert/strict";
import { once } from "node:events";
import {
  type Client,
  connect,
  type ConnectOptions,
  type HistoryOptions,
  type NameRanking,
} from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import { type LogFields, SILENT_LOG } from "../../server/runtime/log.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemon, type StartedDaemon, temporaryDirectory } from "../support/daemon/daemon.ts";
import { eventually, pause } from "../support/eventually.ts";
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
  deepEqual(
    [holder.client?.host, holder.reason, holder.token, holder.outcome],
    ["app1", "export", first.token, "released"],
  );
  deepEqual(
    [waiter.token, waiter.blocker?.client?.name, waiter.blocker?.token],
    [secondToken, "alice", first.token],
  );
  ok(waiter.waited >= 30 && holder.held! >= 30, "both durations include the contended time");
});

test("[P-130] each way of losing a lock has its own outcome, and is logged", async ({ daemon, alice, bob, losses }) => {
  const { token } = await alice.acquire("broken");
  await bob.break("broken", { token, reason: "stuck" });
  await using peer = await connectRaw(daemon, "tcp");
  await peer.request({ id: 2, op: "acquire", name: "disconnected" });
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
  equal(entries[2]!.why, "not renewed for 0.1 s");
  deepEqual(await summary(bob, { client: "bob" }), ["broken EX broken", "kicked EX kicked"]);
});

test("[P-130] [P-111] a superseded wait is recorded as such", async ({ alice, bob }) => {
  await alice.acquire("deploy");
  const first = bob.acquire("deploy", { supersede: true }).catch((error) => error.code);
  await bob.acquire("deploy", { supersede: true, wait: "50ms" }).catch(() => {});
  equal(await first, "SUPERSEDED");
  const { entries } = await bob.history();
  deepEqual(entries.map(({ outcome }) => outcome).sort(), ["held", "superseded", "timed-out"]);
});

test("[P-130] failed waits are recorded with their blocker", async ({ alice, bob }) => {
  await alice.acquire("a", { owner: "task" });
  equal(await bob.tryAcquire("a"), null);
  await rejects(bob.acquire("a", { wait: 20 }), { code: "TIMEOUT" });
  await rejects(alice.acquire("a", { owner: "task" }), { code: "DEADLOCK" });
  const failed = (await bob.history()).entries.filter(({ token }) => token === undefined);
  deepEqual(failed.map(({ outcome, blocker }) => `${outcome} ${blocker?.client?.name}`), [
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
  deepEqual((await alice.history()).entries.map(({ outcome, kept }) => [outcome, kept]), [
    ["released", undefined],
    ["held", true],
  ]);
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
  deepEqual(names.map(({ name, grants, notGranted, losses }) => [name, grants, notGranted, losses]), [
    ["order/*", 2, 1, 1],
    ["deploy", 3, 0, 0],
  ]);
  ok(names[0]!.waited >= 299 && names[0]!.longestHold >= 299, "the totals include the wait");
  deepEqual((await bob.top({ name: "order/*" })).names.map(({ name }) => name), ["order/2", "order/1"]);
});

test("[P-133] [I-10] entries, totals and blockers of unreadable names are hidden", async ({ alice, bob, open }) => {
  await alice.acquire(["other", "team/secret"]);
  await bob.tryAcquire(["team/a", "team/secret"]);
  const team = await open({ accessKey: testAccessKey("team") });
  deepEqual((await team.history()).entries.map(({ name, blocker }) => [name, blocker]), [[
    "team/a",
    undefined,
  ]]);
  deepEqual((await team.top()).names.map(({ name }) => name), ["team/a"]);
  await rejects(team.history({ name: "team/secret" }), { code: "DENIED" });
  await rejects(team.top({ name: "other*" }), { code: "DENIED" });
});

test("[P-134] a new server's history has no gap", async ({ alice }) => {
  // On a busy machine, the latest entries are a gap until the history's worker has started.
  await eventually(
    "the history has no gap",
    async () => (await alice.history({ since: 1 })).gaps.length === 0,
  );
  deepEqual((await alice.overview()).gaps, []);
});

test("[P-134] a query for a time whose entries have been deleted reports a gap", async ({ alice }) => {
  const { gaps } = await eventually("the history is older than its limit", async () => {
    const page = await alice.history({ since: 1 });
    return page.gaps.length > 0 ? page : undefined;
  });
  match(gaps[0]!.message, /does not go back/);
}, ["--history-age=1s"]);

test("[P-131] a loss stays among the notable entries after many others", async ({ alice, bob }) => {
  await bob.break("lost", { token: (await alice.acquire("lost")).token, reason: "stuck" });
  await alice.acquire("busy");
  await Promise.all(Array.from({ length: 300 }, () => rejects(bob.acquire("busy", { wait: 1 }))));

  for (let count = 0; count < 30; count++) {
    await rejects(bob.once("failing", { every: "1h", force: true }, () => Promise.reject(new Error())));
  }

  const { entries, more } = await alice.history({ notable: true, limit: 10 });
  deepEqual([entries[0]!.name, entries.length, more], ["lost", 10, true]);
});

test("[P-131] [P-156] a failed wait stays visible among long holds, and a skipped job says so", async ({ alice, bob }) => {
  await alice.acquire("busy");
  await rejects(bob.acquire("busy", { wait: 1 }));
  await Promise.all(Array.from({ length: 50 }, (_, index) => alice.acquire(`held/${index}`)));
  for (const client of [alice, bob]) await client.once("job", { every: "1d" }, () => {});

  equal((await summary(alice, { notable: true, limit: 5 }))[0], "busy EX timed-out");
  equal((await alice.overview()).buckets.reduce((sum, { failures }) => sum + failures, 0), 1);
  const { entries } = await alice.history({ name: "job" });
  deepEqual(entries.map(({ why }) => why), [undefined, "run skipped: succeeded"]);
});

test("[P-155] a lease shows the client that has used it last", async ({ alice, bob, losses, open }) => {
  const { key, token } = await alice.lease("export", { ttl: "1m" });
  await alice.history();
  await bob.startAttempt("export", key, { attempt: 1 });
  const carol = await open({ name: "carol" });
  await rejects(carol.restoreLease("export", key, { token }), "a revoked worker has not used the lease");

  const [holder] = (await carol.who("export")).held;
  deepEqual([holder!.kind, holder!.client?.name, holder!.creator?.name], ["lease", "bob", "alice"]);
  await carol.break("export", { token: holder!.token!, reason: "its worker has died" });
  const { entries } = await carol.history({ name: "export" });
  deepEqual(entries.map(({ kind, client, outcome }) => `${kind} ${client?.name} ${outcome}`), [
    "lease alice replaced",
    "lease bob broken",
  ]);
  match(String(losses[0]!.client), /^bob@/);
});

test("[P-155] a lease that passes to another client is updated while it is held", async ({ alice, bob }) => {
  const { key } = await alice.lease("export", { ttl: "1m" });
  await alice.history();
  await bob.restoreLease("export", key);
  await bob.lease("other", { key, ttl: "1m" });

  const { entries } = await alice.history();
  deepEqual(entries.map(({ client, creator }) => [client?.name, creator?.name]), [
    ["bob", "alice"],
    ["bob", undefined],
  ]);
  equal((await alice.history({ client: "alice" })).entries.length, 1);
});

test("[P-155] a leader with a standby is no contention, and its resignation is no loss", async ({ daemon, alice, bob }) => {
  const stop = new AbortController();
  const campaigns = [alice, bob].map((client) =>
    client.lead("boss", { signal: stop.signal }, ({ signal }) => once(signal, "abort"))
  );
  await untilWaited(alice, "boss", 30);
  const { held, waiting } = await alice.who("boss");
  deepEqual([...held, ...waiting].map(({ kind }) => kind), ["leader", "leader"]);
  const text = String((await new RestPeer(daemon).request("GET /metrics")).body);
  if (/^distrilock_active 1/m.test(text)) {
    match(text, /^distrilock_waiters\{mode="EX",class="other",kind="leader"\} 1$/m);
    match(text, /^distrilock_oldest_wait_seconds\{class="other"\} 0$/m);
  }
  stop.abort();
  await Promise.all(campaigns);

  const [{ kind, waited, notGranted, losses }] = (await alice.top()).names as [NameRanking];
  deepEqual([kind, waited, notGranted, losses], ["leader", 0, 0, 0]);
});

test("[P-130] a job's hold ends as its run did", async ({ alice }) => {
  await alice.once("ok", { every: "1h" }, () => {});
  await rejects(alice.once("failing", { every: "1h" }, () => Promise.reject(new Error("secret"))));
  await rejects(alice.once("slow", { every: "1h", maxHold: 200 }, ({ signal }) => once(signal, "abort")));

  await eventually("all have ended", async () => !(await summary(alice)).join().includes("held"));
  const [ok, failing, slow] = await summary(alice);
  deepEqual([ok, failing], ["ok EX released", "failing EX failed"]);
  match(slow!, /timed-out|max-hold/);
  deepEqual((await alice.top({ name: "failing" })).names.map(({ kind, losses }) => [kind, losses]), [[
    "job",
    0,
  ]]);
  equal((await alice.history({ notable: true })).entries.length, 2);
});

test("[P-30] a lock that expires by its holder's clock is a loss, although the client then releases it", async ({ daemon, alice, losses }) => {
  await using peer = await connectRaw(daemon, "tcp");
  await peer.request({ id: 2, op: "acquire", name: "slow", maxHold: 60_000 });
  await peer.request({ id: 3, op: "release", lock: 2, expired: true });
  deepEqual([await summary(alice), losses.length], [["slow EX max-hold"], 1]);
});

test("[P-130] a client that stops sending has gone silent, not disconnected", async ({ daemon, alice }) => {
  await using peer = await connectRaw(daemon, "tcp", { hello: false });
  await peer.request({ id: 1, op: "hello", version: 1, grace: 1_000 });
  await peer.request({ id: 2, op: "acquire", name: "frozen" });
  // Entries of the same millisecond have no defined order.
  await pause(2);
  await using withoutGrace = await connectRaw(daemon, "tcp");
  await withoutGrace.request({ id: 2, op: "acquire", name: "also frozen" });
  await alice.acquire(["frozen", "also frozen"]);
  deepEqual((await summary(alice)).slice(0, 2), ["frozen EX silent", "also frozen EX silent"]);
}, ["--heartbeat=300ms"]);

test("[P-155] a job over REST is shown as one, and its minimum hold does not fail again", async ({ daemon, alice }) => {
  const rest = new RestPeer(daemon);
  const { lock, key } = await rest.acquire({ name: "job", atLeast: "300ms" });
  await rest.request(`POST /v1/locks/${lock}/start`, { key, body: { every: "1h" } });
  await rest.request(`POST /v1/locks/${lock}/finish`, { key, body: { outcome: "failed", exitCode: 3 } });
  await rest.request(`DELETE /v1/locks/${lock}`, { key });
  await alice.acquire("job");

  const { entries } = await alice.history();
  deepEqual(entries.slice(0, 2).map(({ kind, outcome, why }) => [kind, outcome, why]), [
    ["job", "failed", "exit code 3"],
    ["job", "released", undefined],
  ]);
});

test("[P-130] a lock that is meant to expire is no loss", async ({ alice, losses }) => {
  const events = alice.watch();
  await events.ready;
  await alice.lease("lease", { ttl: 2_000, atLeast: 2_000 });
  await alice.acquire("lock", { atLeast: 2_000, maxHold: 2_000 });

  const seen = [];
  for await (const { event } of events) if (seen.push(event) === 4) break;
  deepEqual(seen, ["granted", "granted", "released", "released"]);
  deepEqual([await summary(alice), losses], [["lease EX elapsed", "lock EX elapsed"], []]);
});

test("[P-156] an overview counts holds, waits and losses in each interval", async ({ alice, bob, open }) => {
  const { token } = await alice.acquire("team/a");
  const waiter = bob.request("team/a", () => {});
  await untilWaited(alice, "team/a", 2);
  await bob.break("team/a", { token, reason: "stuck" });
  await waiter;
  await alice.request("team/secret", () => {});
  const totals = async (client: Client) => {
    const { step, buckets } = await client.overview({
      name: "team/*",
      since: Date.now() - 86_400_000,
      limit: 50,
    });
    deepEqual([step, buckets.length], [1_800_000, 49]);
    return (["holds", "waits", "losses"] as const).map((field) =>
      buckets.reduce((sum, each) => sum + each[field], 0)
    );
  };

  deepEqual(await totals(alice), [3, 1, 1]);
  deepEqual(await totals(await open({ accessKey: testAccessKey("team") })), [2, 1, 1]);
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

Deno.test("[P-134] a restored entry without an earlier part begins at the lock's last change", async () => {
  using directory = temporaryDirectory();
  await using before = await startDaemon({ directory: directory.path, requires: "one server" });
  await using holder = await connect(before.url, { reconnect: false });
  const raised = await holder.acquire("raised", { mode: "NL" });
  const lowered = await holder.acquire("lowered");
  const kept = await holder.acquire("kept", { atLeast: "10m" });
  const lease = { key: "a-key-of-the-retried-job", ttl: "10m" };
  await holder.lease("retried", { ...lease, attempt: 1 });
  await pause(200);
  const changedAt = Date.now();
  await raised.convert("EX");
  await lowered.convert("PR");
  await kept.release();
  await holder.lease("retried", { ...lease, attempt: 2 });
  await before.daemon.stop();

  await using after = await startDaemon({ directory: directory.path, requires: "one server", openHistory });
  await using client = await connect(after.url);
  const { entries } = await client.history();
  const names = entries.filter(({ granted }) => granted! > changedAt - 50).map(({ name }) => name);
  deepEqual(names.sort(), ["kept", "lowered", "raised", "retried"]);
});

Deno.test("[P-135] the parts of a restored request are joined, however many there are", async () => {
  using directory = temporaryDirectory();
  const start = () => startDaemon({ directory: directory.path, requires: "one server", openHistory });
  await using before = await start();
  let waitingAt: number;
  {
    await using client = await connect(before.url);
    const blocker = await client.acquire("deploy");
    const lease = client.lease("deploy", { ttl: "10m" });
    await untilWaited(client, "deploy", 30);
    waitingAt = Date.now() - 10;
    await blocker.release();
    await lease;
    await Promise.all(
      Array.from({ length: 20 }, (_, index) => client.lease(`later/${index}`, { ttl: "10m" })),
    );
  }
  await before.daemon.stop();
  await using after = await start();
  await using client = await connect(after.url);

  // On a busy machine, the restored entries can still be on their way to the file.
  const { entries: [entry] } = await eventually("the history has no gap", async () => {
    const found = await client.history({ since: waitingAt, until: waitingAt, limit: 1 });
    return found.gaps.length === 0 && found;
  }) as Awaited<ReturnType<Client["history"]>>;
  deepEqual([entry!.kind, entry!.outcome, entry!.waited >= 30], ["lease", "held", true]);
});
