// What becomes of leases after a recovery, with real daemons in this process.
import { deepEqual, doesNotMatch, equal, match, ok, rejects } from "node:assert/strict";
import { connect } from "../../../../client/mod.ts";
import { testAccessKey } from "../../../support/daemon/access_keys.ts";
import { endPause } from "../../../support/daemon/backup.ts";
import {
  type DaemonFixtureOptions,
  startDaemon,
  temporaryDirectory,
} from "../../../support/daemon/daemon.ts";
import { declareRollback } from "../../../support/daemon/recovery.ts";
import { type RestGrant, RestPeer, type RestResponse } from "../../../support/daemon/rest_peer.ts";
import { TestCluster } from "../../../support/etcd/test_cluster.ts";
import { eventually } from "../../../support/eventually.ts";

const HOUR_MS = 3_600_000;
const KEY = "a-key-that-the-user-has-chosen";
const RELEASED = /lost when the server recovered.* has released them/;

interface Recovered<T> extends AsyncDisposable {
  readonly url: string;
  readonly rest: RestPeer;
  /** The result of the requests before the recovery. */
  readonly before: T;
  reserved(): Promise<readonly string[]>;
  /** Starts the daemon again, without another recovery. */
  restart(options?: DaemonFixtureOptions): Promise<{ readonly url: string; readonly rest: RestPeer }>;
}

/** Runs `prepare` on a new directory, applies the recovery rule, and ends the pause. */
async function recoverAfter<T>(prepare: (rest: RestPeer) => Promise<T>): Promise<Recovered<T>> {
  await using stack = new AsyncDisposableStack();
  const directory = stack.use(temporaryDirectory()).path;
  let daemon = await startDaemon({ directory, requires: "one server" });
  stack.defer(() => daemon[Symbol.asyncDispose]());
  const before = await prepare(new RestPeer(daemon));
  await daemon[Symbol.asyncDispose]();
  await declareRollback(directory);
  daemon = await startDaemon({ directory, requires: "one server" });
  await endPause(daemon.url);
  const resources = stack.move();
  return {
    url: daemon.url,
    rest: new RestPeer(daemon),
    before,
    async reserved() {
      await using client = await connect(daemon.url);
      return (await client.administrator.status()).recovery!.reserved ?? [];
    },
    async restart(options) {
      await daemon[Symbol.asyncDispose]();
      daemon = await startDaemon({ ...options, directory, requires: "one server" });
      return { url: daemon.url, rest: new RestPeer(daemon) };
    },
    [Symbol.asyncDispose]: () => resources.disposeAsync(),
  };
}

function lease(rest: RestPeer, fields: object = {}, key?: string): Promise<RestGrant> {
  return rest.acquire({ name: "a", ttl: HOUR_MS, ...fields }, { key });
}

function release(rest: RestPeer, key: string, query: string): Promise<RestResponse> {
  return rest.request(`DELETE /v1/lease?${query}`, { key });
}

const RELEASES: Record<string, (grant: RestGrant) => string> = {
  "its id": ({ lock }) => `DELETE /v1/locks/${lock}`,
  "its generated key": () => "DELETE /v1/lease",
  "its name and token": ({ token }) => `DELETE /v1/lease?name=a&token=${token}`,
  "a cancel": () => "POST /v1/lease/cancel?name=a",
};

for (const [how, lineOf] of Object.entries(RELEASES)) {
  Deno.test(`[P-198] a release by ${how} ends a reservation, reports the loss, and frees no later grant`, async () => {
    await using server = await recoverAfter(lease);
    const { rest, before: grant } = server;
    const { key } = grant;
    equal((await rest.request("GET /v1/lease?name=a", { key })).body.code, "NOT_HELD");
    equal((await rest.request(`POST /v1/locks/${grant.lock}/renew`, { key })).body.code, "NOT_HELD");
    doesNotMatch((await rest.request(lineOf(grant), { key: KEY })).body.detail, RELEASED);
    deepEqual(await server.reserved(), ["a"]);

    await using client = await connect(server.url);
    const next = client.acquire("a", { wait: "5s" });
    await eventually("the request waits", async () => (await client.who("a")).waitingCount === 1);
    const { body } = await rest.request(lineOf(grant), { key });
    equal(body.code, "NOT_HELD");
    match(body.detail, RELEASED);
    const lock = await next;
    doesNotMatch((await rest.request(lineOf(grant), { key })).body.detail, RELEASED);
    ok(await lock.verify());
  });
}

Deno.test("[P-148] [P-198] only a release that is current ends the reservation of a chosen key", async () => {
  await using server = await recoverAfter(async (rest) => {
    const earlier = await lease(rest, {}, KEY);
    await rest.release(earlier);
    const grant = await lease(rest, {}, KEY);
    const other = await lease(rest, { name: "b" }, KEY);
    const { version } = (await rest.request(`POST /v1/locks/${grant.lock}/renew`, { key: KEY })).body;
    return { earlier, grant, other, version };
  });
  const { rest, before: { earlier, grant, other, version } } = server;
  await release(rest, KEY, "name=a");
  await release(rest, KEY, `name=a&token=${earlier.token}`);
  await rest.request(`DELETE /v1/locks/${earlier.lock}`, { key: KEY });
  const stale = await release(rest, KEY, `name=a&token=${grant.token}&version=${grant.version}`);
  equal(stale.body.code, "STALE_VERSION");
  deepEqual(await server.reserved(), ["a", "b"]);

  await release(rest, KEY, `token=${other.token}`);
  await release(rest, KEY, `token=${other.token}`);
  await release(rest, KEY, `name=b&token=${other.token}`);
  deepEqual(await server.reserved(), ["a"]);
  await release(rest, KEY, `name=a&token=${grant.token}&version=${version}`);
  deepEqual(await server.reserved(), []);
});

Deno.test("[P-198] a key's reservation and its later lease on the name are released separately", async () => {
  await using server = await recoverAfter((rest) => lease(rest, { mode: "PR" }, KEY));
  const { rest, before } = server;
  const later = await lease(rest, { mode: "PR" }, KEY);
  equal((await release(rest, KEY, `name=a&token=${later.token}`)).status, 200);
  await release(rest, KEY, `name=a&token=${later.token}`);
  deepEqual(await server.reserved(), ["a"]);

  const last = await lease(rest, { mode: "PR" }, KEY);
  match((await release(rest, KEY, `name=a&token=${before.token}`)).body.detail, RELEASED);
  await rest.release(last);
});

Deno.test("[P-153] [P-198] only the current attempt ends a reservation", async () => {
  await using server = await recoverAfter(async (rest) => {
    const grant = await lease(rest);
    const attempt = await rest.request("POST /v1/lease/attempt", { key: grant.key, body: { attempt: 1 } });
    return { grant, token: attempt.body.token };
  });
  const { rest, before: { grant, token } } = server;
  await release(rest, grant.key, "name=a");
  await release(rest, grant.key, `name=a&token=${grant.token}`);
  deepEqual(await server.reserved(), ["a"]);
  match((await release(rest, grant.key, `name=a&token=${token}`)).body.detail, RELEASED);
});

Deno.test("[P-198] an attempt that the store has lost ends the reservation with its own token", async () => {
  await using cluster = new TestCluster();
  const { rest } = await cluster.start();
  const { key } = await lease(rest);
  const { revision } = cluster.etcd;
  const { token } = (await rest.request("POST /v1/lease/attempt", { key, body: { attempt: 1 } })).body;
  cluster.etcd.rollBack(revision);
  await cluster.logged("store.recovery");
  const isReleased = async () =>
    RELEASED.test((await release(rest, key, `name=a&token=${token}`)).body.detail);
  await eventually("the release ends the reservation", isReleased);
});

Deno.test("[I-20] [P-198] the minimum hold of a lease outlasts the release of its reservation", async () => {
  await using server = await recoverAfter((rest) => lease(rest, { atLeast: HOUR_MS / 2 }));
  const { rest, before: { key, expires } } = server;
  match((await release(rest, key, "name=a")).body.detail, RELEASED);
  deepEqual(await server.reserved(), []);
  const restarted = await server.restart();
  const [holder] = (await restarted.rest.request("GET /v1/who?name=a")).body.held;
  ok(Math.abs(holder.expires - (expires - HOUR_MS / 2)) < 5_000);
  deepEqual(await server.reserved(), []);
});

Deno.test("[P-198] Terraform and DoubleDutch end their reservations, for good", async () => {
  const body = { ID: "3f2c", Who: "ana@build-3" };
  await using server = await recoverAfter(async (rest) => {
    await rest.request("LOCK /terraform/prod", { body });
    return (await rest.request("GET /getLock/dutch/3600")).body;
  });
  const { rest } = await server.restart();
  equal((await rest.request(`GET /releaseLock/dutch/${KEY}`)).body, "false");
  ok((await rest.request("UNLOCK /terraform/prod", { body: { ID: "other" } })).status >= 400);
  deepEqual(await server.reserved(), ["dutch", "terraform/prod"]);

  equal((await rest.request(`GET /releaseLock/dutch/${server.before}`)).body, "released");
  equal((await rest.request("UNLOCK /terraform/prod", { body })).status, 200);
  await server.restart();
  deepEqual(await server.reserved(), []);
});

Deno.test("[P-198] status lists only the reserved names that its caller may read", async () => {
  await using server = await recoverAfter(async (rest) => {
    await lease(rest, { name: "billing/a" });
    await lease(rest, { name: "secret/b" });
  });
  const { url } = await server.restart({ accessKeys: { ana: "monitor:* read:billing/*" } });
  await using client = await connect(url, { accessKey: testAccessKey("ana") });
  const { reserved, reservedCount } = (await client.administrator.status()).recovery!;
  deepEqual([reserved, reservedCount], [["billing/a"], 1]);
  const health = JSON.stringify(await client.administrator.health());
  match(health, /still reserved/);
  doesNotMatch(health, /secret/);
});

Deno.test("[P-198] on a database, alerts name the reservations, and health recovers only without them", async () => {
  await using cluster = new TestCluster();
  const posted: { event: string; text: string }[] = [];
  const { url, rest } = await cluster.start({
    flags: ["--notify-url=http://127.0.0.1:1"],
    healthIntervalMs: 10,
    fetchWebhook(_url: string, { body }: RequestInit) {
      posted.push(JSON.parse(body as string));
      return Promise.resolve(new Response());
    },
  });
  await using client = await connect(url);
  const known = await client.lease("known", { ttl: HOUR_MS });
  const { revision } = cluster.etcd;
  // The holder's version is then ahead of the journal's.
  await known.renew();
  cluster.etcd.rollBack(revision);
  await cluster.logged("store.recovery");
  await eventually("the pause is reported", () => /paused/.test(posted.at(-1)?.text ?? ""));
  await eventually("the pause ends", () => endPause(url).then(() => true, () => false));
  await eventually("the pause is no longer reported", () => !/paused/.test(posted.at(-1)!.text));
  match(posted.at(-1)!.text, /needs attention.* Reserved: "known"\./);

  await rejects(known.release(), { name: "LockLostError", message: RELEASED });
  await eventually("health recovers", () => posted.at(-1)!.event === "health.recovered");
  await lease(rest, { name: "known" });
});
