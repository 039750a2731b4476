// The rules of docs/internals/http.md section 8, with requests that were recorded from Terraform 1.11.4 and
// OpenTofu 1.11.5. tests/e2e/server/terraform_test.ts runs the programs themselves.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { Buffer } from "node:buffer";
import { startDaemon } from "../support/daemon/daemon.ts";
import { testAccessKey } from "../support/daemon/access_keys.ts";
import { rawHttp } from "../support/daemon/raw_http.ts";
import { RestPeer } from "../support/daemon/rest_peer.ts";
import { testRest } from "./rest_fixture.ts";

const APPLY = {
  ID: "84dbd12c-b3b8-ca40-c278-2dabdf3eefeb",
  Operation: "OperationTypeApply",
  Info: "",
  Who: "ana@build-3",
  Version: "1.11.4",
  Created: "2026-12-23T06:59:32.630137024Z",
  Path: "",
};
const OTHER = { ...APPLY, ID: "77cf806b-d1ac-6d37-6dab-acbe1b2b88b2", Who: "ben@build-4" };
/** The body of OpenTofu's `force-unlock`. Terraform sends an empty one, in chunks. */
const forced = (ID: string) => ({
  ID,
  Operation: "",
  Info: "",
  Who: "",
  Version: "",
  Created: "0001-01-01T00:00:00Z",
  Path: "",
});

async function holderOf(peer: RestPeer, name = "terraform/prod") {
  return (await peer.request(`GET /v1/who?name=${name}`)).body.held[0];
}

testRest(
  "[H-50] LOCK holds the name in its path until UNLOCK, and who shows the lock info",
  async (peer) => {
    equal((await peer.request("LOCK /terraform/prod", { body: APPLY })).status, 200);
    const { client, reason, mode, since, expires, labels } = await holderOf(peer);
    deepEqual([client, reason, mode], [{ name: "ana", host: "build-3" }, "OperationTypeApply", "EX"]);
    deepEqual(labels, { Version: "1.11.4" });
    const hours = (expires - since) / 3_600_000;
    ok(Math.abs(hours - 24) < 0.01, `${hours} h`);
    equal((await peer.request("UNLOCK /terraform/prod", { body: APPLY })).status, 200);
    equal(await holderOf(peer), undefined);
    const { status, headers } = await peer.request("GET /terraform/prod");
    deepEqual([status, headers.get("allow")], [405, "LOCK, UNLOCK, OPTIONS"]);
  },
);

testRest("[H-50] the ttl and wait query parameters work as for acquire", async (peer) => {
  equal((await peer.request("LOCK /terraform/prod?ttl=60000", { body: APPLY })).status, 200);
  const { since, expires } = await holderOf(peer);
  ok(Math.abs(expires - since - 60_000) < 1_000);
  const waiting = peer.request("LOCK /terraform/prod?wait=60000", { body: OTHER });
  await peer.untilWaiting("terraform/prod", 1);
  await peer.request("UNLOCK /terraform/prod", { body: APPLY });
  equal((await waiting).status, 200);
  equal((await holderOf(peer)).client.name, "ben");
  const wrong = await peer.request("LOCK /terraform/prod?ttl=1h", { body: APPLY });
  deepEqual([wrong.status, wrong.body.code], [400, "BAD_REQUEST"]);
});

testRest("[H-51] LOCK on a held name returns the holder's lock info", async (peer) => {
  await peer.request("LOCK /terraform/prod", { body: APPLY });
  for (const query of ["", "?wait=1ms"]) {
    const { status, body } = await peer.request(`LOCK /terraform/prod${query}`, { body: OTHER });
    equal(status, 423);
    const { ID, Created, ...info } = body;
    const { Operation, Who, Version } = APPLY;
    deepEqual(info, { Operation, Who, Version });
    const { session, request } = await holderOf(peer);
    equal(ID, `${session}.${request}`);
    match(Created, /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$/);
  }
  equal((await peer.request("LOCK /terraform/test", { body: OTHER })).status, 200);
  // This lock name looks like a DoubleDutch route.
  await peer.request("LOCK /terraform/getLock", { body: APPLY });
  equal((await peer.request("LOCK /terraform/getLock", { body: OTHER })).body.Who, APPLY.Who);
});

testRest(
  "[H-52] a LOCK retried with the same ID finds its lock, and UNLOCK releases it",
  async (peer) => {
    await peer.request("LOCK /terraform/prod", { body: APPLY });
    const { token } = await holderOf(peer);
    equal((await peer.request("LOCK /terraform/prod", { body: APPLY })).status, 200);
    equal((await holderOf(peer)).token, token);
    equal((await peer.request("UNLOCK /terraform/prod", { body: APPLY })).status, 200);
    equal(await holderOf(peer), undefined);
  },
);

Deno.test("[H-51] [H-52] concurrent duplicates of a LOCK are all refused while the name is held", async () => {
  await using daemon = await startDaemon();
  await new RestPeer(daemon).acquire({ name: "terraform/prod" });
  const head = [
    "LOCK /terraform/prod?wait=1ms HTTP/1.1",
    "Host: localhost",
    "Content-Type: application/json",
  ];
  for (let round = 0; round < 10; round++) {
    const body = JSON.stringify({ ...APPLY, ID: `job-${round}` });
    const copies = await Promise.all(Array.from({ length: 16 }, () => rawHttp(daemon.httpPort, head, body)));
    deepEqual(new Set(copies.map(({ status }) => status)), new Set([423]));
  }
});

testRest("[H-1] malformed lock info is rejected as a bad request", async (peer) => {
  for (const odd of [{ toString: 1 }, [[]], 7, `${"@".repeat(60_000)}\n`]) {
    for (const field of ["ID", "Who", "Operation", "Version"]) {
      const { status } = await peer.request("LOCK /terraform/prod", { body: { ...APPLY, [field]: odd } });
      equal(status, 400, field);
    }
    const { status } = await peer.request("UNLOCK /terraform/prod", { body: { ID: odd } });
    equal(status, typeof odd === "string" ? 404 : 400);
  }
});

testRest("[H-52] UNLOCK with the wrong ID or name releases nothing", async (peer) => {
  await peer.request("LOCK /terraform/prod", { body: APPLY });
  equal((await peer.request("UNLOCK /terraform/prod", { body: OTHER })).status, 404);
  equal((await peer.request("UNLOCK /terraform/test", { body: APPLY })).status, 404);
  const waiting = peer.request("LOCK /terraform/prod?wait=60000", { body: OTHER });
  await peer.untilWaiting("terraform/prod", 1);
  equal((await peer.request("UNLOCK /terraform/prod", { body: OTHER })).status, 404);
  equal((await holderOf(peer)).client.name, "ana");
  equal((await peer.request("UNLOCK /terraform/prod", { body: APPLY })).status, 200);
  equal((await waiting).status, 200);
  for (const ID of [undefined, "", 7, "x".repeat(65)]) {
    equal((await peer.request("LOCK /terraform/free", { body: { ...APPLY, ID } })).status, 400);
  }
});

testRest(
  "[H-53] force-unlock breaks a non-Terraform lock by its reported ID",
  async (peer) => {
    const { lock } = await peer.acquire({ name: "terraform/prod", client: { name: "backup", host: "app3" } });
    const { body } = await peer.request("LOCK /terraform/prod", { body: APPLY });
    deepEqual([body.ID, body.Who], [lock, "backup@app3"]);
    equal((await peer.request("UNLOCK /terraform/prod", { body: forced(body.ID) })).status, 200);
    equal((await peer.request("LOCK /terraform/prod", { body: APPLY })).status, 200);
  },
);

testRest("[H-53] force-unlock skips older NL locks", async (peer) => {
  await peer.acquire({ name: "terraform/prod", mode: "NL" });
  equal((await peer.request("LOCK /terraform/prod", { body: APPLY })).status, 200);
  equal((await peer.request("UNLOCK /terraform/prod", { body: "" })).status, 200);
  equal((await peer.request("LOCK /terraform/prod", { body: OTHER })).status, 200);
});

Deno.test("[H-53] [H-54] the password is the access key, and unlocking another's lock requires the break permission", async () => {
  const audited: string[] = [];
  await using daemon = await startDaemon({
    accessKeys: {
      ana: "read,acquire:terraform/*",
      ben: "read,acquire:terraform/*",
      ops: "read,break:terraform/*",
      tim: "acquire:terraform/*",
    },
    audit: {
      counts: { written: 0, failed: 0 },
      record: (event, { subject, name } = {}) => void audited.push(`${event} ${subject} ${name}`),
    },
  });
  const peer = new RestPeer(daemon);
  const requestAs = (subject: string, line: string, body: object | string) => {
    const credentials = Buffer.from(`any:${testAccessKey(subject)}`).toString("base64");
    return peer.request(line, { headers: { authorization: `Basic ${credentials}` }, body });
  };
  const statusOf = async (...request: Parameters<typeof requestAs>) => (await requestAs(...request)).status;
  equal((await peer.request("LOCK /terraform/prod", { body: APPLY })).status, 401);
  equal(await statusOf("eve", "LOCK /terraform/prod", APPLY), 401);
  equal(await statusOf("ops", "LOCK /terraform/prod", APPLY), 403);
  // A caller needs no read permission to learn that its own lock has ended.
  for (const [method, status] of [["LOCK", 200], ["UNLOCK", 200], ["UNLOCK", 404]] as const) {
    equal(await statusOf("tim", `${method} /terraform/test`, APPLY), status);
  }
  equal(await statusOf("ana", "LOCK /terraform/prod", APPLY), 200);
  deepEqual((await requestAs("tim", "LOCK /terraform/prod", OTHER)).body, { ID: "unknown" });
  // Neither the lock's ID nor an empty body unlocks another subject's lock.
  for (const body of [APPLY, forced(APPLY.ID), ""]) {
    equal(await statusOf("ben", "UNLOCK /terraform/prod", body), body === "" ? 403 : 404);
  }
  equal(await statusOf("tim", `UNLOCK /terraform/${"x".repeat(1_024)}`, ""), 400);
  equal(await statusOf("tim", "UNLOCK /terraform/prod", ""), 403);
  deepEqual(audited.slice(-2), ["denied.break ben terraform/prod", "denied.break tim terraform/prod"]);
  // Nor does the ID reported to contenders, even for another job of the same subject.
  const { body: { ID: reportedId } } = await requestAs("ana", "LOCK /terraform/prod", OTHER);
  for (const subject of ["ana", "ben"]) {
    equal(await statusOf(subject, "LOCK /terraform/prod", { ...OTHER, ID: reportedId }), 423);
    equal(await statusOf(subject, "UNLOCK /terraform/prod", forced(reportedId)), 403);
  }
  equal(await statusOf("ops", "UNLOCK /terraform/prod", forced(OTHER.ID)), 404);
  equal(await statusOf("ops", "UNLOCK /terraform/prod", ""), 200);
  equal(await statusOf("ben", "LOCK /terraform/prod", OTHER), 200);
  const { body: { ID: next } } = await requestAs("ana", "LOCK /terraform/prod", APPLY);
  equal(await statusOf("ops", "UNLOCK /terraform/prod", forced(next)), 200);
  equal(await statusOf("ana", "LOCK /terraform/prod", { ...APPLY, ID: "3" }), 200);
  equal(await statusOf("ana", "UNLOCK /terraform/prod", { ...APPLY, ID: "3" }), 200);
});
