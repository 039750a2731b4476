// This version reads what every earlier version has stored, and responds to its requests in the same way.
// `tests/support/compatibility/record.ts` records the fixtures.
import { deepEqual, equal, fail, match, ok, rejects } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { cpSync, readdirSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { type Client, connect } from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import type { Clock } from "../../server/runtime/clock.ts";
import {
  type Exchange,
  Matcher,
  Peers,
  RECORDED_AT_MS,
  STOPPED_CLOCK,
} from "../support/compatibility/transcript.ts";
import { startProcess } from "../support/daemon/command.ts";
import {
  type DaemonAddress,
  startDaemon,
  startOnEtcd,
  temporaryDirectory,
} from "../support/daemon/daemon.ts";
import { connectRaw, type RawMessage } from "../support/daemon/raw_peer.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";

const FIXTURES = fileURLToPath(new URL("../fixtures/compatibility", import.meta.url));
const DAY_MS = 86_400_000;
const LONE = { requires: "one server" } as const;
/** The name is part of the format, so it is not imported. */
const STATE = ".distrilock";

/** Returns a clock that starts a minute after the recording. */
function laterClock(): Clock {
  const startMs = performance.now();
  const now = () => performance.now() - startMs;
  return { now, wallMs: () => RECORDED_AT_MS + 60_000 + now() };
}

/** Checks the values and the jobs, and that fencing tokens continue above `lastToken`. */
async function checkData(daemon: DaemonAddress, client: Client, lastToken: number): Promise<void> {
  await using lock = await client.acquire("value", { wait: 0 });
  deepEqual(lock.value, { text: "größe ✓", valid: true });
  ok(lock.token > lastToken, "fencing tokens increase");

  const [due, nextDue] = [Date.UTC(2027, 0, 4, 2), Date.UTC(2027, 0, 5, 2)];
  const daily = { schedule: "0 3 * * *", tz: "Europe/Berlin" };
  const run = { due, attempt: 1, start: RECORDED_AT_MS, by: "app@app1" };
  const success = { ...run, outcome: "succeeded" };
  new Matcher().check(await client.jobs(), [
    {
      name: "job/failed",
      status: "failed",
      ...daily,
      nextDue,
      runs: [{ ...run, exitCode: 3, error: "disk full" }],
    },
    { name: "job/paused", status: "paused", every: 3_600_000, pausedAt: RECORDED_AT_MS },
    { name: "job/registered", status: "ok", ...daily, nextDue, runs: [] },
    { name: "job/succeeded", status: "ok", ...daily, nextDue, lastSuccess: success, runs: [success] },
  ], "jobs");
  // The client library would send the real time.
  await using peer = await connectRaw(daemon, "tcp");
  let id = 1;
  for (const [name, expected] of Object.entries({ failed: 2, registered: 1, succeeded: "succeeded" })) {
    const { lock } = await peer.request({ id: ++id, op: "acquire", name: `job/${name}` });
    const { attempt, skipped } = await peer.request({ id: ++id, op: "startJob", lock, ...daily });
    equal(attempt ?? skipped, expected, name);
  }
}

/** Checks everything in a journal. `holder` has the recorded secrets and tokens. */
async function checkJournal(daemon: DaemonAddress, { resume, held, lease }: RawMessage): Promise<void> {
  await using client = await connect(daemon.url);
  // A directory from another boot starts with a pause.
  await client.administrator.resumeGrants();
  await checkData(daemon, client, lease.token);
  for (const name of ["held", "minimum", "lease", "shared/a", "shared/b"]) {
    await rejects(client.acquire(name, { wait: 0 }), { code: "BUSY" }, name);
  }
  await rejects(client.acquire("tree/below", { wait: 0, tree: true }), { code: "BUSY" });
  await client.request("past", { wait: 0 }, () => {});
  await client.request("shared/b", { wait: 0, mode: "PR" }, () => {});
  equal(await client.request("pool", { wait: 0, slots: 2 }, ({ slot }) => slot), 1);
  for (const name of ["minimum", "lease", "shared/a"]) {
    const { expires = NaN } = (await client.who(name)).held[0] ?? fail(name);
    ok(
      Math.abs(expires - RECORDED_AT_MS - DAY_MS) < 600_000,
      `${name} expires after a day, not at ${expires}`,
    );
  }
  new Matcher().check(await client.who("held"), {
    held: [{
      mode: "EX",
      reason: "rebill",
      labels: { team: "billing" },
      client: { name: "app", host: "app1" },
    }],
    waiting: [{ reason: "first" }, { reason: "second" }],
  }, "who");

  await using peer = await connectRaw(daemon, "tcp", { hello: false });
  const hello = await peer.request({ id: 100, op: "hello", version: 1, resume });
  deepEqual([hello.resumed, hello.grace], [true, DAY_MS]);
  equal((await peer.request({ id: 101, op: "verify", lock: held.lock })).token, held.token);
  const current = await peer.request({ id: 102, op: "getLease", ...lease });
  deepEqual([current.token, current.attempt, current.ttl], [lease.token, 2, DAY_MS]);
  const stale = await peer.request({ id: 103, op: "startAttempt", ...lease, attempt: 1 });
  equal(stale.ok, false, "an earlier attempt is refused");
  ok((await peer.request({ id: 104, op: "release", lock: held.lock })).ok);
  equal((await client.who("held")).held[0]?.reason, "first");
}

for (const version of readdirSync(FIXTURES)) {
  const folder = `${FIXTURES}/${version}`;
  const readJson = (name: string) => JSON.parse(Deno.readTextFileSync(`${folder}/${name}`));

  Deno.test(`the lock directory of version ${version} is restored`, async () => {
    using directory = temporaryDirectory();
    cpSync(`${folder}/directory`, `${directory.path}/${STATE}`, { recursive: true });
    await using daemon = await startDaemon({ ...LONE, directory: directory.path, clock: laterClock() });
    await checkJournal(daemon, readJson("directory.json"));
  });

  Deno.test(`the etcd keys of version ${version} are restored`, async () => {
    const [etcd, { keys, ...holder }] = [new FakeEtcd(), readJson("etcd.json")];
    for (const key in keys) etcd.set(key, Buffer.from(keys[key], "base64"));
    await using daemon = await startOnEtcd({ etcd, clock: laterClock() });
    await checkJournal(daemon, holder);
  });

  Deno.test(`the backup of version ${version} is restored`, async () => {
    await using daemon = await startDaemon({ ...LONE, clock: laterClock() });
    await using client = await connect(daemon.url);
    const { held } = await client.administrator.restore(Deno.readFileSync(`${folder}/backup.gz`), {
      force: true,
      upToDate: true,
    });
    for (const name of ["held", "lease", "minimum", "pool"]) ok(held.includes(name), name);
    await checkData(daemon, client, readJson("directory.json").lease.token);
    const value = await client.request("held", (lock) => lock.value);
    deepEqual(value, { text: "\u0001".repeat(400), valid: false });
  });

  Deno.test(`the history of version ${version} is read`, async () => {
    using directory = temporaryDirectory();
    cpSync(`${folder}/history.db`, `${directory.path}/${STATE}/history.db`);
    await using daemon = await startDaemon({
      ...LONE,
      directory: directory.path,
      clock: laterClock(),
      openHistory,
    });
    await using client = await connect(daemon.url);
    const [app, rival] = ["app", "rival"].map((name) => ({ name, host: "app1" }));
    const times = { requested: RECORDED_AT_MS, granted: RECORDED_AT_MS, ended: RECORDED_AT_MS };
    const { token } = readJson("directory.json").held;
    const entriesByName = {
      "past": [
        { outcome: "converted", mode: "PR", client: app, ...times },
        { outcome: "busy", mode: "EX", client: rival, blocker: { name: "past", client: app } },
        { outcome: "broken", client: app, why: "stuck" },
        { outcome: "released", client: rival },
      ],
      "job/failed": [{ outcome: "failed", kind: "job" }],
      "held": [
        { outcome: "server-stopped", reason: "rebill", labels: { team: "billing" } },
        { reason: "second" },
        { reason: "first" },
      ],
    };
    for (const [name, entries] of Object.entries(entriesByName)) {
      new Matcher().check((await client.history({ name })).entries, entries, name);
    }
    deepEqual((await client.history({ token })).entries.map(({ name }) => name), ["held"]);
  });

  Deno.test(`the requests of version ${version} get the recorded responses`, async () => {
    await using daemon = await startDaemon({ ...LONE, clock: STOPPED_CLOCK });
    await using peers = new Peers(daemon);
    const matcher = new Matcher();
    for (const [index, line] of Deno.readTextFileSync(`${folder}/wire.jsonl`).trim().split("\n").entries()) {
      const exchange: Exchange = JSON.parse(line);
      const response = await peers.run({ ...exchange, request: matcher.translate(exchange.request) });
      matcher.check(response, exchange.response, `line ${index + 1}: response`);
    }
  });
}

Deno.test("this version has fixtures, which the recorder refuses to overwrite", async () => {
  const script = fileURLToPath(new URL("../support/compatibility/record.ts", import.meta.url));
  // Without the permission to write, the test cannot record missing fixtures by accident.
  await using recorder = startProcess([Deno.execPath(), "run", "-A", "--deny-write", script]);
  equal((await recorder.status).code, 1);
  match(recorder.errors, /Cannot record version \S+ .* exists/);
});
