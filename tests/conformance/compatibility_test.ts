// This version reads what every earlier version has stored, and responds to its requests in the same way.
// `tests/support/compatibility/record.ts` records the fixtures. Those of PostgreSQL have their own test file.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { cpSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { connect } from "../../client/mod.ts";
import { openHistory } from "../../server/history/open.ts";
import { checkData, checkJournal, checkLimit, laterClock } from "../support/compatibility/checks.ts";
import { CURRENT_FIXTURE, FIXTURES, fixturesWith, storedFields } from "../support/compatibility/fixtures.ts";
import { startOnNfs } from "../support/compatibility/nfs_daemon.ts";
import { recordDirectory, recordEtcd } from "../support/compatibility/recorder.ts";
import {
  type Exchange,
  Matcher,
  Peers,
  RECORDED_AT_MS,
  STOPPED_CLOCK,
} from "../support/compatibility/transcript.ts";
import { startProcess } from "../support/daemon/command.ts";
import { startDaemon, startOnEtcd, temporaryDirectory } from "../support/daemon/daemon.ts";
import { FakeEtcd } from "../support/etcd/fake_etcd.ts";
import { FakeNfs } from "../support/faults/fake_nfs.ts";

const LONE = { requires: "one server" } as const;
/** The name is part of the format, so it is not imported. */
const STATE = ".distrilock";

/**
 * Applies two changes that the changelog lists to the responses of a transcript from before `capture`: a
 * run's `error` is dropped, and a job that has never run is pending.
 */
function withJobChanges(transcript: string): string {
  if (transcript.includes('"capture":true')) return transcript;
  return transcript
    .replace(/(?<="response":.*),"error":"disk full"/g, "")
    .replaceAll('"name":"job/registered","status":"ok"', '"name":"job/registered","status":"pending"');
}

for (const { version, readJson } of fixturesWith("nfs.json")) {
  Deno.test(`the NFS terms of version ${version} are restored`, async () => {
    const [nfs, { files, ...holder }] = [new FakeNfs(), readJson("nfs.json")];
    for (const name in files) nfs.files.set(name, { bytes: Uint8Array.fromBase64(files[name]) });
    await using daemon = await startOnNfs(nfs, laterClock());
    await checkJournal(daemon, holder);
  });
}

for (const { version, folder, readJson } of fixturesWith("directory.json")) {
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
    for (const name of ["held", "lease", "minimum", "pool"]) {
      ok(held.includes(name), name);
      ok((await client.who(name)).heldCount > 0, `${name} is reserved`);
    }
    for (const name of held) {
      for (const { token } of (await client.who(name)).held.slice(0, 1)) {
        await client.break(name, { token: token!, reason: "its holder has stopped" });
      }
    }
    const { lease, limit } = readJson("directory.json");
    await checkData(daemon, client, lease.token);
    if (limit !== undefined) await checkLimit(client, limit);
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
    const { held: { token }, sequel, limit } = readJson("directory.json");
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
    if (limit !== undefined) {
      const { entries } = await client.history({ name: "limited" });
      const changes = entries.filter(({ by }) => by === "rival@app1").map((
        { outcome, limit },
      ) => [outcome, limit]);
      deepEqual(changes, [["limit-set", 5], ["limit-cleared", undefined], ["limit-set", 0]]);
      equal(entries.at(-1)?.blocker?.limitedBy, "rival@app1");
    }
    if (sequel) {
      const { entries } = await client.history({ name: "minimum", client: "earlier" });
      deepEqual(entries.map(({ outcome, why }) => [outcome, why]), [["superseded", undefined]]);
    }
    deepEqual((await client.history({ token })).entries.map(({ name }) => name), ["held"]);
  });

  Deno.test(`the requests of version ${version} get the recorded responses`, async () => {
    await using daemon = await startDaemon({ ...LONE, clock: STOPPED_CLOCK });
    await using peers = new Peers(daemon);
    const matcher = new Matcher();
    const transcript = withJobChanges(Deno.readTextFileSync(`${folder}/wire.jsonl`));
    // The changelog lists this rename in the response to `hello`, which predates the stable protocol.
    const expected = version.startsWith("b24e7bcc")
      ? transcript.replace(/("session":"[^\n]*?)"heartbeatMs"/g, '$1"heartbeat"')
      : transcript;
    for (const [index, line] of expected.trim().split("\n").entries()) {
      const exchange: Exchange = JSON.parse(line);
      const response = await peers.run({ ...exchange, request: matcher.translate(exchange.request) });
      matcher.check(response, exchange.response, `line ${index + 1}: response`);
    }
  });
}

Deno.test("the journal and the history have the fields of this format's fixtures, or need a new number", async () => {
  using scratch = temporaryDirectory();
  await recordDirectory(scratch.path);
  await recordEtcd(scratch.path);
  deepEqual(storedFields(scratch.path), storedFields(`${FIXTURES}/${CURRENT_FIXTURE}`));
});

Deno.test("this version has fixtures, which the recorder refuses to overwrite", async () => {
  const script = fileURLToPath(new URL("../support/compatibility/record.ts", import.meta.url));
  // Without the permission to write, the test cannot record missing fixtures by accident.
  await using recorder = startProcess([Deno.execPath(), "run", "-A", "--deny-write", script]);
  equal((await recorder.status).code, 1);
  match(recorder.errors, /Cannot record version \S+ .* exists/);
});
