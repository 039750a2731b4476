/**
 * Checks that a daemon has everything that `scenario.ts` has stored.
 *
 * @module
 */
import { deepEqual, equal, fail, ok, rejects } from "node:assert/strict";
import { type Client, connect } from "../../../client/mod.ts";
import type { Clock } from "../../../server/runtime/clock.ts";
import type { DaemonAddress } from "../daemon/daemon.ts";
import { connectRaw, type RawMessage } from "../daemon/raw_peer.ts";
import { RestPeer } from "../daemon/rest_peer.ts";
import { Matcher, RECORDED_AT_MS } from "./transcript.ts";

const DAY_MS = 86_400_000;

/** Returns a clock that starts a minute after the recording. */
export function laterClock(): Clock {
  const startMs = performance.now();
  const now = () => performance.now() - startMs;
  return { now, wallMs: () => RECORDED_AT_MS + 60_000 + now() };
}

/** Checks the values and the jobs, and that fencing tokens continue above `lastToken`. */
export async function checkData(daemon: DaemonAddress, client: Client, lastToken: number): Promise<void> {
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
    { name: "job/registered", status: "pending", ...daily, nextDue, runs: [] },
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

/** Checks the limit that is recorded since journal format 5. */
export async function checkLimit(client: Client, limit: number): Promise<void> {
  new Matcher().check(await client.who("limited"), {
    limit,
    limitedBy: "rival@app1",
    limitedAt: RECORDED_AT_MS,
  }, "who");
  await rejects(client.acquire("limited", { slots: 2, wait: 0 }), /paused \(limit 0\) by rival@app1/);
}

/** Checks everything in a journal. `holder` has the recorded secrets and tokens. */
export async function checkJournal(
  daemon: DaemonAddress,
  { resume, held, lease, attemptIds, sequel, limit }: RawMessage,
): Promise<void> {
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

  if (sequel) await checkSequel(daemon, resume, sequel);

  await using peer = await connectRaw(daemon, "tcp", { hello: false });
  const hello = await peer.request({ id: 100, op: "hello", version: 1, resume });
  deepEqual([hello.resumed, hello.grace], [true, DAY_MS]);
  equal((await peer.request({ id: 101, op: "verify", lock: held.lock })).token, held.token);
  const current = await peer.request({ id: 102, op: "getLease", ...lease });
  deepEqual([current.token, current.attempt, current.ttl], [lease.token, 2, DAY_MS]);
  const stale = await peer.request({ id: 103, op: "startAttempt", ...lease, attempt: 1 });
  equal(stale.ok, false, "an earlier attempt is refused");
  if (attemptIds) {
    const resend = (id: number, attemptId: string) =>
      peer.request({ id, op: "startAttempt", ...lease, attempt: 2, attemptId });
    equal((await resend(104, attemptIds[0])).error?.code, "STALE_TOKEN");
    equal((await resend(105, attemptIds[1])).token, lease.token);
  }
  const redelivered = await client.startAttempt(lease.name, lease.key, { attempt: 2 });
  ok(redelivered.token > lease.token, "a redelivery gets a new token");
  await redelivered.renew("1h");
  await redelivered.release();
  await client.request("lease", { wait: 0 }, () => {});
  ok((await peer.request({ id: 106, op: "release", lock: held.lock })).ok);
  // The waiters' client has not resumed, so they keep their order and are not granted.
  const after = await client.who("held");
  deepEqual([after.held, after.waiting.map(({ reason }) => reason)], [[], ["first", "second"]]);
  if (limit !== undefined) await checkLimit(client, limit);
}

/** Checks what `recordSequel` has left. */
async function checkSequel(
  daemon: DaemonAddress,
  resume: object,
  { resumeId, retried, doubleDutchKey }: RawMessage,
): Promise<void> {
  await using peer = await connectRaw(daemon, "tcp", { hello: false });
  const replayed = await peer.request({ id: resumeId, op: "hello", version: 1, resume });
  deepEqual([replayed.ok, replayed.error?.lastResumeId], [false, resumeId], "a stale resume is refused");
  const rest = new RestPeer(daemon);
  const { body } = await rest.request("POST /v1/locks", retried.request);
  deepEqual([body.key, body.token], [retried.key, retried.token], "a retry returns the same lease");
  // The lease of a key that is derived from an idempotency key has its id as its first version.
  const [path, headers] = [`/v1/locks/${body.lock}`, { "distrilock-key": retried.key }];
  const version = Number(body.lock.split(".")[1]);
  const renewed = await rest.request(`POST ${path}/renew`, { headers, body: { ttl: "1h", version } });
  deepEqual([renewed.body.ttl, renewed.body.version], [3_600_000, version + 1]);
  equal((await rest.request(`DELETE ${path}?version=${version + 1}`, { headers })).status, 200);
  equal((await rest.request("POST /v1/locks", retried.request)).body.code, "NOT_HELD", "a late retry");
  equal((await rest.request(`GET /releaseLock/dutch/${doubleDutchKey}`)).body, "released");
}
