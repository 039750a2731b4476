// Name patterns, durations and addresses, as clients use them on every store.
import { deepEqual, equal, match, rejects } from "node:assert/strict";
import { type Client, connect } from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { startDaemon } from "../support/daemon/daemon.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { testRest } from "./rest_fixture.ts";

/** Lists and jobs, the history and its ranking each select names in their own way. */
async function selections(client: Client, name: string): Promise<Record<string, string[]>> {
  const namesOf = (rows: readonly { name: string }[]) => [...new Set(rows.map(({ name }) => name))].sort();
  return {
    list: namesOf(await Array.fromAsync(client.list({ name }))),
    jobs: namesOf(await client.jobs({ name })),
    history: namesOf((await client.history({ name })).entries),
  };
}

function everywhere(...names: string[]): Record<string, string[]> {
  return { list: names, jobs: names, history: names };
}

async function runAndHold(client: Client, names: readonly string[]): Promise<void> {
  for (const name of names) {
    await client.once(name, { schedule: "@yearly" }, () => {});
    await client.acquire(name);
  }
}

Deno.test("[P-171] list, jobs and history select the same names for a pattern", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using client = await connect(daemon.url);
  await runAndHold(client, ["p", "p*", "p/", "p/1", "p?", "p[1]", "p\\", "q/p"]);
  const expected = {
    "p": ["p"],
    "p*": ["p", "p*", "p/", "p/1", "p?", "p[1]", "p\\"],
    "p\\*": ["p*"],
    "*\\*": ["p*"],
    "*?": ["p?"],
    "*[1]": ["p[1]"],
    "p\\\\": ["p\\"],
    "p/": ["p/", "p/1"],
    "p\\/": ["p/"],
    "*/p": ["q/p"],
  };
  for (const [pattern, names] of Object.entries(expected)) {
    deepEqual(await selections(client, pattern), everywhere(...names), pattern);
  }
  await rejects(client.jobs({ name: "" }), /not a valid name pattern: it is empty/);
});

Deno.test("[P-131] an escaped name finds the path locks on its ancestors only", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using client = await connect(daemon.url);
  for (const name of ["a*", "ab"]) await client.acquire(name, { tree: true });
  deepEqual((await client.history({ name: "a\\*/b" })).entries.map(({ name }) => name), ["a*"]);
});

Deno.test("[P-132] each row of top is a pattern that selects its members", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using client = await connect(daemon.url);
  for (const name of ["a*/1", "a*/2", "ab/1", "b*", "bc", "c/", "c/d"]) await client.acquire(name);
  const { names } = await client.top();
  deepEqual(names.map(({ name }) => name).sort(), ["a\\*/*", "ab/1", "b\\*", "bc", "c/d", "c\\/"]);
  for (const { name, grants } of names) equal((await client.history({ name })).entries.length, grants, name);
  deepEqual((await client.top({ name: "a\\*/" })).names.map(({ name }) => name).sort(), ["a\\*/1", "a\\*/2"]);
});

Deno.test("[P-171] a client's prefix is literal in patterns", async () => {
  await using daemon = await startDaemon({ openHistory });
  await using other = await connect(daemon.url);
  await runAndHold(other, ["tenant/x"]);
  await using client = await connect(daemon.url, { prefix: "t*/" });
  await runAndHold(client, ["y"]);
  deepEqual(await selections(client, "*"), everywhere("y"));
  deepEqual(await selections(client, "y"), everywhere("y"));
  deepEqual((await client.top()).names.map(({ name }) => name), ["y"]);
});

Deno.test("[P-171] a pattern reveals only readable names, and is denied if it can match none", async () => {
  const accessKeys = { anonymous: "read,acquire:*", team: "read:team/* !read:team/secret read:star\\*" };
  await using daemon = await startDaemon({ openHistory, accessKeys });
  await using owner = await connect(daemon.url);
  await runAndHold(owner, ["team/open", "team/secret", "other/open", "star*", "stars"]);
  await using team = await connect(daemon.url, { accessKey: testAccessKey("team") });
  deepEqual(await selections(team, "*e*"), everywhere("team/open"));
  deepEqual(await selections(team, "team/"), everywhere("team/open"));
  deepEqual(await selections(team, "star*"), everywhere("star*"));
  deepEqual(await selections(team, "star\\*"), everywhere("star*"));
  for (const name of ["team/secret", "team\\/secret", "other/", "other*", "star"]) {
    for (
      const query of [() => team.list({ name }).next(), () => team.jobs({ name }), () => team.top({ name })]
    ) {
      await rejects(query, { code: "DENIED" }, name);
    }
  }
});

Deno.test("[P-171] a watch delivers only the names that match its pattern", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(daemon.url);
  await using watcher = await connectRaw(daemon, "tcp");
  equal((await watcher.request({ id: 2, op: "watch", name: "*/b" })).ok, true);
  equal((await watcher.request({ id: 2, op: "watch", name: "*/c" })).error.code, "BAD_REQUEST");
  for (const name of ["a/c", "a/b"]) await client.acquire(name);
  const { name, seq } = (await watcher.receive())!;
  deepEqual([name, seq], ["a/b", 1]);
});

testRest("[P-171] [P-172] REST takes patterns, and durations before now", async (peer) => {
  const { ttl } = await peer.acquire({ name: "p1", ttl: "1h30m" });
  equal(ttl, 5_400_000);
  await peer.acquire({ name: "q1" });
  const get = async (path: string) => (await peer.request(`GET /v1/${path}`)).body;
  deepEqual((await get("names?name=p*")).names.map(({ name }: { name: string }) => name), ["p1"]);
  deepEqual((await get("names?name=*1&prefix=q")).names.map(({ name }: { name: string }) => name), ["q1"]);
  equal((await get("history?name=p*&since=1h30m")).entries.length, 1);
  equal((await get("history?since=1h30m&until=1h")).entries.length, 0);
}, { openHistory });

testRest(
  "[P-173] REST rejects a number that was probably meant as seconds, and names the unit",
  async (peer) => {
    const { lock, key } = await peer.acquire({ name: "a", ttl: 1_000_000, wait: 0, atLeast: 0 });
    const requests: [string, object][] = [
      ...["ttl", "wait", "maxHold", "atLeast"].map((field): [string, object] => [
        "POST /v1/locks",
        { name: "b", [field]: 30 },
      ]),
      [`POST /v1/locks/${lock}/renew`, { ttl: 30 }],
      [`POST /v1/locks/${lock}/convert`, { mode: "PR", wait: 30 }],
      ["POST /v1/lease/renew", { ttl: 30 }],
      ["POST /v1/lease/attempt", { attempt: 1, ttl: 30 }],
      ["POST /v1/jobs/period", { every: 30 }],
      ["LOCK /terraform/a?ttl=30", { ID: "id" }],
    ];
    for (const [line, body] of requests) {
      const { status, body: problem } = await peer.request(line, { key, body });
      equal(status, 400, line);
      match(problem.detail, /30 would mean 30 milliseconds.* use "30s" or "30ms"/, line);
    }
    equal((await peer.request("POST /v1/locks", { body: { name: "b", ttl: 999 } })).status, 400);
    equal((await peer.acquire({ name: "b", ttl: 1_000 })).ttl, 1_000);
    equal((await peer.acquire({ name: "c", ttl: "500ms" })).ttl, 500);
    equal((await peer.request("POST /v1/jobs/period", { body: { every: "1h", waited: 40 } })).status, 200);
    for (const query of ["history?since=30", "top?until=1763725200", "history?since=soon"]) {
      match((await peer.request(`GET /v1/${query}`)).body.detail, /Unix time in milliseconds/, query);
    }
  },
  { openHistory },
);

Deno.test("[P-174] a list of addresses needs no schemes", async () => {
  await using daemon = await startDaemon();
  await using client = await connect(`127.0.0.1:1, 127.0.0.1:${daemon.tcpPort}`);
  equal((await client.acquire("a")).name, "a");
});
