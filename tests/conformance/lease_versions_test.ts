// Late and repeated requests for a lease, over the native protocol and REST.
import { deepEqual, equal, ok } from "node:assert/strict";
import { startDaemon, temporaryDirectory } from "../support/daemon/daemon.ts";
import { eventually } from "../support/eventually.ts";
import { rule } from "../support/daemon/protocol_fixture.ts";
import { rawHttp } from "../support/daemon/raw_http.ts";
import { connectRaw } from "../support/daemon/raw_peer.ts";
import { type RestBody, type RestGrant, RestPeer } from "../support/daemon/rest_peer.ts";
import { codeOf, testRest } from "./rest_fixture.ts";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const KEY = "key-of-the-export";
const CHOSEN_KEY = { key: KEY };
const LEASE = { op: "lease", name: "a", ttl: MINUTE_MS, key: KEY };
const STALE_VERSION = [412, "STALE_VERSION"];

/** Returns the REST requests for a granted lock. */
function requestsFor(peer: RestPeer, { lock, key }: RestGrant) {
  const path = `/v1/locks/${lock}`;
  return {
    renew: (body: object) => peer.request(`POST ${path}/renew`, { key, body }),
    convert: (body: object) => peer.request(`POST ${path}/convert`, { key, body }),
    setValue: (body: object) => peer.request(`PUT ${path}/value`, { key, body }),
    release: (version: number) => peer.request(`DELETE ${path}?version=${version}`, { key }),
    /** Returns the fields that only a request can change. */
    async state(): Promise<RestBody> {
      const { mode, token, value, ttl, version, keptUntil, expiresIn } =
        (await peer.request(`GET ${path}`, { key })).body;
      return { mode, token, value, ttl, version, keptUntil, minutesLeft: Math.round(expiresIn / MINUTE_MS) };
    },
  };
}

async function isFree(peer: RestPeer, name: string): Promise<boolean> {
  return (await peer.request(`GET /v1/who?name=${name}`)).body.free;
}

// Versions

testRest("[H-67] [I-22] a late renewal, conversion, value or release changes nothing", async (peer) => {
  const grant = await peer.acquire({ name: "a", ttl: MINUTE_MS });
  const { key, token, version } = grant;
  const lock = requestsFor(peer, grant);
  const stored = await lock.setValue({ value: "new", version });
  await lock.renew({ ttl: HOUR_MS, version: stored.body.version });
  const promised = await lock.state();
  const late = [
    await lock.renew({ ttl: "100ms", version }),
    await lock.convert({ mode: "PR", version }),
    await lock.setValue({ value: "old", version }),
    await lock.release(version),
    await peer.request(`DELETE /v1/locks/${grant.lock}`, { key, body: { version } }),
    await peer.request("POST /v1/lease/renew", { key, body: { ttl: "100ms", version } }),
    await peer.request(`DELETE /v1/lease?token=${token}&version=${version}`, { key }),
    await peer.request(`POST /v1/lease/cancel?token=${token}&version=${version}`, { key }),
  ];
  for (const response of late) {
    deepEqual(codeOf(response), STALE_VERSION);
    equal(response.body.version, promised.version);
  }
  deepEqual(await lock.state(), promised);
  deepEqual([promised.mode, promised.value.text, promised.minutesLeft], ["EX", "new", 60]);
});

rule("[P-147] [I-22] a late renewLease or releaseLease changes nothing", async ({ connect }) => {
  const peer = await connect();
  const { token, version } = await peer.request({ id: 2, ...LEASE });
  const reference = { key: KEY, token, version };
  const renewed = await peer.request({ id: 3, op: "renewLease", ...reference, ttl: HOUR_MS });
  const lateRenewal = await peer.request({ id: 4, op: "renewLease", ...reference, ttl: 100 });
  const lateRelease = await peer.request({ id: 5, op: "releaseLease", ...reference });
  for (const { error } of [lateRenewal, lateRelease]) {
    deepEqual([error.code, error.version], ["STALE_VERSION", renewed.version]);
  }
  const current = await peer.request({ id: 6, op: "getLease", key: KEY });
  deepEqual([current.ttl, current.version], [HOUR_MS, renewed.version + 1]);
  const release = await peer.request({ id: 7, op: "releaseLease", ...reference, version: current.version });
  equal(release.ok, true);
});

testRest("[P-147] [I-22] a renewal without a version only extends the TTL", async (peer) => {
  const grant = await peer.acquire({ name: "a", ttl: MINUTE_MS });
  const lock = requestsFor(peer, grant);
  await lock.renew({ ttl: HOUR_MS });
  const extended = await lock.state();
  deepEqual([extended.ttl, extended.minutesLeft], [HOUR_MS, 60]);
  const late = await lock.renew({ ttl: "100ms" });
  equal(late.status, 200);
  deepEqual(await lock.state(), { ...extended, version: extended.version + 1 });
});

testRest("[P-147] [I-22] a renewal without a version only extends the minimum hold", async (peer) => {
  const grant = await peer.acquire({ name: "a", ttl: HOUR_MS });
  const lock = requestsFor(peer, grant);
  await lock.renew({ atLeast: 10 * MINUTE_MS });
  const late = await lock.renew({ atLeast: 0 });
  equal(late.status, 200);
  await peer.release(grant);
  equal(await isFree(peer, "a"), false);
});

testRest("[P-147] the current version shortens the TTL and the minimum hold", async (peer) => {
  const grant = await peer.acquire({ name: "a", ttl: HOUR_MS, atLeast: 10 * MINUTE_MS });
  const lock = requestsFor(peer, grant);
  await lock.renew({ ttl: MINUTE_MS, atLeast: 0, version: grant.version });
  const shortened = await lock.state();
  deepEqual([shortened.ttl, shortened.minutesLeft], [MINUTE_MS, 1]);
  await lock.release(shortened.version);
  equal(await isFree(peer, "a"), true);
});

testRest("[H-67] [I-22] a conversion to the same mode makes an earlier one stale", async (peer) => {
  const grant = await peer.acquire({ name: "a" });
  const { version } = grant;
  const lock = requestsFor(peer, grant);
  const confirmed = await lock.convert({ mode: "EX", version });
  equal(confirmed.body.version, version + 1);
  const late = await lock.convert({ mode: "PR", version });
  deepEqual(codeOf(late), STALE_VERSION);
});

testRest("[H-67] a conversion or value without a version is refused with the current one", async (peer) => {
  const lock = requestsFor(peer, await peer.acquire({ name: "a", ttl: HOUR_MS }));
  await lock.renew({});
  const before = await lock.state();
  const conversion = await lock.convert({ mode: "PR" });
  const value = await lock.setValue({ value: "page 7" });
  for (const response of [conversion, value]) {
    deepEqual(codeOf(response), STALE_VERSION);
    equal(response.body.version, before.version);
  }
  deepEqual(await lock.state(), before);
});

Deno.test("[P-147] [I-22] a version survives a restart", async () => {
  using directory = temporaryDirectory();
  await using first = await startDaemon({ directory: directory.path });
  const grant = await new RestPeer(first).acquire({ name: "a", ttl: HOUR_MS });
  const ignored = await requestsFor(new RestPeer(first), grant).renew({ ttl: MINUTE_MS });
  await first[Symbol.asyncDispose]();
  await using second = await startDaemon({ directory: directory.path });
  const lock = requestsFor(new RestPeer(second), grant);
  const late = await lock.renew({ ttl: "100ms", version: grant.version });
  deepEqual(codeOf(late), STALE_VERSION);
  const current = await lock.renew({ version: ignored.body.version });
  equal(current.body.version, ignored.body.version + 1);
});

for (const ending of ["release", "break", "restart and break"]) {
  Deno.test(`[P-147] after a ${ending}, a key's next lease has none of the earlier versions`, async () => {
    using directory = temporaryDirectory();
    // A key's first version comes from the clock. This slow clock lets the renewals outrun it on any machine.
    const startMs = Date.now();
    const now = () => (Date.now() - startMs) / 20;
    const options = { clock: { now, wallMs: () => startMs + now() } };
    await using daemons = new AsyncDisposableStack();
    let daemon = daemons.use(await startDaemon({ directory: directory.path, ...options }));
    const grant = await new RestPeer(daemon).acquire({ name: "a", ttl: HOUR_MS }, CHOSEN_KEY);
    await using native = await connectRaw(daemon, "tcp");
    let { version } = grant;
    for (let id = 2; id < 500; id++) ({ version } = await native.request({ id, op: "renewLease", key: KEY }));
    if (ending === "restart and break") {
      await daemon[Symbol.asyncDispose]();
      daemon = daemons.use(await startDaemon({ directory: directory.path, ...options }));
    }
    const peer = new RestPeer(daemon);
    const { token } = await requestsFor(peer, grant).state();
    if (ending === "release") await peer.release(grant);
    else await peer.request("POST /v1/break", { body: { name: "a", token, reason: "stuck" } });
    const next = await peer.acquire({ name: "a" }, CHOSEN_KEY);
    ok(next.token > token);
    ok(next.version > version, `version ${next.version} follows ${version}`);
  });
}

rule("[P-43] a session's renewal needs no version to shorten its lock", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, op: "acquire", name: "a", ttl: HOUR_MS });
  const { expiresIn } = await peer.request({ id: 3, op: "renew", lock: 2, ttl: MINUTE_MS });
  ok(expiresIn <= MINUTE_MS, `${expiresIn}`);
});

// Releasing by key

for (const route of ["DELETE /v1/lease", "POST /v1/lease/cancel"]) {
  for (const restarts of [false, true]) {
    const when = restarts ? "after a restart, " : "";
    Deno.test(`[P-148] [H-66] [I-22] ${when}${route} needs the token only for a chosen key`, async () => {
      using directory = temporaryDirectory();
      await using daemons = new AsyncDisposableStack();
      const first = daemons.use(await startDaemon({ directory: directory.path }));
      let peer = new RestPeer(first);
      await using native = await connectRaw(first, "tcp");
      const chosen = await peer.acquire({ name: "chosen" }, CHOSEN_KEY);
      const random = await peer.acquire({ name: "random" });
      const derived = await peer.acquire({ name: "derived" }, { headers: { "idempotency-key": "call-1" } });
      const declared = { name: "declared", key: "key-of-the-library" };
      await native.request({ id: 2, ...LEASE, ...declared, keyGenerated: true });
      if (restarts) {
        await first[Symbol.asyncDispose]();
        peer = new RestPeer(daemons.use(await startDaemon({ directory: directory.path })));
      }

      const refused = await peer.request(route, CHOSEN_KEY);
      deepEqual(codeOf(refused), [400, "BAD_REQUEST"]);
      equal(await isFree(peer, "chosen"), false);
      await peer.request(`${route}?token=${chosen.token}`, CHOSEN_KEY);
      equal(await isFree(peer, "chosen"), true);
      for (const { name, key } of [random, derived, declared]) {
        const released = await peer.request(route, { key });
        equal(released.status, 200, name);
        equal(await isFree(peer, name), true, name);
      }
    });
  }
}

rule("[P-148] releaseLease needs the token unless the key was generated", async ({ connect }) => {
  const peer = await connect();
  const { token } = await peer.request({ id: 2, ...LEASE });
  const refused = await peer.request({ id: 3, op: "releaseLease", key: KEY });
  equal(refused.error.code, "BAD_REQUEST");
  equal((await peer.request({ id: 4, op: "releaseLease", key: KEY, token })).ok, true);
  await peer.request({ id: 5, ...LEASE, key: "generated", keyGenerated: true });
  equal((await peer.request({ id: 6, op: "releaseLease", key: "generated" })).ok, true);
});

// Repeated acquires

rule("[P-112] [I-22] a repeated acquire extends its lease, and never shortens it", async ({ connect }) => {
  const peer = await connect();
  const first = await peer.request({ id: 2, ...LEASE });
  const longer = await peer.request({ id: 3, ...LEASE, ttl: HOUR_MS });
  const shorter = await peer.request({ id: 4, ...LEASE, ttl: 100 });
  for (const { token, ttl, expiresIn } of [longer, shorter]) {
    deepEqual([token, ttl], [first.token, HOUR_MS]);
    ok(expiresIn > HOUR_MS - MINUTE_MS, `${expiresIn}`);
  }
  const late = await peer.request({ id: 5, op: "renewLease", key: KEY, ttl: 100, version: longer.version });
  equal(late.error.code, "STALE_VERSION");
});

testRest("[P-112] [I-22] a repeated acquire extends the minimum hold, and never ends it", async (peer) => {
  const request = { name: "a", ttl: HOUR_MS };
  const grant = await peer.acquire(request, CHOSEN_KEY);
  await peer.acquire({ ...request, atLeast: 10 * MINUTE_MS }, CHOSEN_KEY);
  await peer.acquire({ ...request, atLeast: "1ms" }, CHOSEN_KEY);
  await peer.release(grant);
  const rival = await peer.request("POST /v1/locks", { body: { name: "a", wait: "100ms" } });
  deepEqual(codeOf(rival), [408, "TIMEOUT"]);
});

rule("[P-112] [I-22] an acquire that joins a wait gets its own TTL and minimum hold", async ({ connect }) => {
  const peer = await connect();
  await peer.request({ id: 2, op: "acquire", name: "a" });
  await peer.send({ id: 3, ...LEASE });
  await peer.send({ id: 4, ...LEASE, ttl: HOUR_MS, atLeast: 10 * MINUTE_MS });
  await eventually("the lease is queued", async () => {
    return (await peer.request({ id: 5, op: "who", name: "a" })).waitingCount === 1;
  });
  await peer.request({ id: 6, op: "release", lock: 2 });
  const { token } = await peer.response(3);
  const joined = await peer.response(4);
  equal(joined.token, token);
  ok(joined.expiresIn > HOUR_MS - MINUTE_MS, `${joined.expiresIn}`);
  await peer.request({ id: 7, op: "releaseLease", key: KEY, token });
  const rival = await peer.request({ id: 8, op: "acquire", name: "a", wait: 0 });
  equal(rival.error.code, "BUSY");
});

testRest("[P-112] [H-9] [I-22] a retry with the original Idempotency-Key changes nothing", async (peer) => {
  const request = { name: "a", ttl: HOUR_MS };
  const call = { key: KEY, headers: { "idempotency-key": "call-1" } };
  const grant = await peer.acquire(request, call);
  const lock = requestsFor(peer, grant);
  await lock.renew({ ttl: MINUTE_MS, version: grant.version });
  const shortened = await lock.state();
  await peer.acquire(request, call);
  deepEqual(await lock.state(), shortened);
  equal(shortened.ttl, MINUTE_MS);
});

// The connection limit

testRest("[H-23] requests under /v1/lease are served at the connection limit", async (_peer, daemon) => {
  await using native = await connectRaw(daemon, "tcp");
  const { token } = await native.request({ id: 2, ...LEASE });
  await using _second = await connectRaw(daemon, "tcp");
  await using _third = await connectRaw(daemon, "tcp");
  const statusOf = async (route: string) => {
    const head = [`${route} HTTP/1.1`, "Host: localhost", `Distrilock-Key: ${KEY}`];
    return (await rawHttp(daemon.httpPort, head)).status;
  };
  equal(await statusOf("GET /v1/who?name=a"), 429);
  equal(await statusOf("GET /v1/lease?name=a"), 200);
  equal(await statusOf("POST /v1/lease/renew"), 200);
  equal(await statusOf(`DELETE /v1/lease?token=${token}`), 200);
  equal(await statusOf("POST /v1/lease/cancel"), 404);
}, { flags: ["--connections-max", "3"] });

// Several callers with one key

rule("[P-147] [I-22] a release that was sent before a getLease changes nothing", async ({ connect }) => {
  const peer = await connect();
  const { token, version, expires } = await peer.request({ id: 2, ...LEASE });
  const restored = await peer.request({ id: 3, op: "getLease", key: KEY });

  const late = await peer.request({ id: 4, op: "releaseLease", key: KEY, token, version });

  equal(late.error.code, "STALE_VERSION");
  deepEqual([restored.expires, restored.ttl], [expires, LEASE.ttl]);
});

testRest("[P-112] [I-8] a request does not join a wait that may be granted other names", async (peer) => {
  await peer.acquire({ name: "a" });
  const holderOfB = await peer.acquire({ name: "b" });
  const anyOf = { names: ["a", "b"], any: 1, wait: MINUTE_MS };
  const first = peer.acquire(anyOf, CHOSEN_KEY);
  await peer.untilWaiting("a", 1);

  const onlyA = await peer.request("POST /v1/locks", { key: KEY, body: { name: "a" } });
  const both = await peer.request("POST /v1/locks", { key: KEY, body: { names: ["a", "b"] } });
  const retry = peer.acquire(anyOf, CHOSEN_KEY);
  await peer.release(holderOfB);

  deepEqual([onlyA.status, both.status], [400, 400]);
  equal((await retry).lock, (await first).lock);
});

testRest("[P-112] [I-17] a request that joins a wait keeps its own limit", async (peer) => {
  const holder = await peer.acquire({ name: "a" });
  const first = peer.acquire({ name: "a", wait: MINUTE_MS }, CHOSEN_KEY);
  await peer.untilWaiting("a", 1);

  const tried = await peer.request("POST /v1/locks", { key: KEY, body: { name: "a" } });
  const waited = await peer.request("POST /v1/locks", { key: KEY, body: { name: "a", wait: "50ms" } });
  await peer.release(holder);

  deepEqual([tried.body.code, waited.body.code], ["BUSY", "TIMEOUT"]);
  equal((await first).new, true);
});

testRest(
  "[H-9] [I-5] the late copy of a repeated acquire neither extends the lease nor takes a new one",
  async (peer) => {
    const grant = await peer.acquire({ name: "a" }, CHOSEN_KEY);
    const repeated = {
      key: KEY,
      headers: { "idempotency-key": "second-call" },
      body: { name: "a", ttl: HOUR_MS },
    };
    const { body: { version } } = await peer.request("POST /v1/locks", repeated);
    await requestsFor(peer, grant).renew({ ttl: MINUTE_MS, version });

    const whileHeld = await peer.request("POST /v1/locks", repeated);
    await peer.release(grant);
    const afterRelease = await peer.request("POST /v1/locks", repeated);

    deepEqual([whileHeld.body.lock, whileHeld.body.ttl], [grant.lock, MINUTE_MS]);
    equal(afterRelease.body.code, "NOT_HELD");
    ok(await isFree(peer, "a"));
  },
);
