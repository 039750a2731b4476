// The rules for every HTTP request (docs/internals/http.md section 1), over real sockets.
import { deepEqual, equal, match, ok } from "node:assert/strict";
import { ERROR_CODES, type ErrorCode } from "../../client/protocol/codes.ts";
import { problemResponse, STATUS_OF } from "../../server/api/rest/problem.ts";
import { type DaemonAddress } from "../support/daemon/daemon.ts";
import { within } from "../support/eventually.ts";
import { type RestOptions } from "../support/daemon/rest_peer.ts";
import { withLimit } from "../support/daemon/limits.ts";
import { codeOf, testRest } from "./rest_fixture.ts";

const LOCKS = "POST /v1/locks";

/** Invalid requests, each with the text that its error must mention. */
const BAD: readonly [line: string, options: RestOptions, names: RegExp][] = [
  [LOCKS, { body: {} }, /field "name"/],
  [LOCKS, {}, /field "name"/],
  [LOCKS, { body: { name: "a\tb" } }, /field "name"/],
  [LOCKS, { body: { name: "a", names: ["b"] } }, /field "names"/],
  [LOCKS, { body: { names: [] } }, /field "names"/],
  [LOCKS, { body: { name: "a", mode: "ex" } }, /field "mode"/],
  [LOCKS, { body: { name: "a", wait: -1 } }, /field "wait"/],
  [LOCKS, { body: { name: "a", wait: "1" } }, /field "wait"/],
  [LOCKS, { body: { name: "a", ttl: 0 } }, /field "ttl"/],
  [LOCKS, { body: { name: "a", ttl: null } }, /field "ttl"/],
  [LOCKS, { body: { name: "a", maxHold: 0 } }, /field "maxHold"/],
  [LOCKS, { body: { name: "a", yield: true } }, /field "yield"/],
  [LOCKS, { body: { name: "a", id: 7 } }, /field "id"/],
  [LOCKS, { body: { name: "a", op: "acquire" } }, /field "op"/],
  [LOCKS, { body: { name: "a", tll: 100 } }, /field "tll"/],
  [LOCKS, { body: '{"name":"a","__proto__":1}' }, /field "__proto__"/],
  [LOCKS, { body: { name: "a", client: { nom: "x" } } }, /field "client.nom"/],
  [LOCKS, { body: { name: "a", client: "x" } }, /field "client"/],
  [LOCKS, { body: { name: "a" }, key: "a b" }, /Distrilock-Key/],
  [LOCKS, { body: { name: "a", reason: "x\ny" } }, /field "reason"/],
  [LOCKS, { body: "[]" }, /object/],
  [LOCKS, { body: "{" }, /JSON/],
  [LOCKS, { body: Uint8Array.of(0x22, 0xff, 0x22) }, /UTF-8/],
  ["GET /v1/names?limit=0", {}, /field "limit"/],
  ["GET /v1/names?limit=x", {}, /field "limit"/],
  ["GET /v1/names?limit=1&limit=2", {}, /"limit"/],
  ["GET /v1/names?name=", {}, /field "name"/],
  ["GET /v1/names?prefix=%0A", {}, /field "prefix"/],
  ["GET /v1/who?name=a%0Ab", {}, /field "name"/],
  ["GET /v1/who", {}, /field "name"/],
  ["GET /v1/who?name=a&x=1", {}, /field "x"/],
  ["GET /v1/status?key=secret", {}, /field "key"/],
  ["POST /v1/locks?key=secret", { body: { name: "a" } }, /field "key"/],
  ["GET /v1/explain?name=a&op=who", {}, /field "op"/],
  ["GET /v1/events?name=", {}, /field "name"/],
  ["GET /v1/sessions?prefix=a", {}, /field "prefix"/],
  ["POST /v1/break", { body: { name: "a", token: 1 } }, /field "reason"/],
  ["POST /v1/break", { body: { name: "a", token: 1, reason: "" } }, /field "reason"/],
  ["POST /v1/kick", { body: { session: "s" } }, /field "reason"/],
  ["POST /v1/drain", { body: { force: true } }, /field "force"/],
];

testRest(
  "[H-1] a missing, invalid or unknown field is rejected by name, without side effects",
  async (peer) => {
    for (const [line, options, names] of BAD) {
      const { status, body, headers } = await peer.request(line, options);
      const label = `${line} ${JSON.stringify(options)}: ${JSON.stringify(body)}`;
      deepEqual([status, body.code], [400, "BAD_REQUEST"], label);
      match(body.detail, names, label);
      equal(headers.get("content-type"), "application/problem+json");
    }
    const { body } = await peer.request("GET /v1/status");
    deepEqual([body.draining, body.counts.sessions, body.counts.locks], [false, 0, 0]);
  },
);

testRest("[H-1] a body must be JSON, declare its content type and fit the frame limit", async (peer) => {
  const cases: readonly [RestOptions, status: number][] = [
    [{ body: "name=a", headers: { "content-type": "application/x-www-form-urlencoded" } }, 415],
    [{ body: '{"name":"a"}', headers: { "content-type": "text/plain" } }, 415],
    [{ body: '{"name":"a"}', headers: { "content-encoding": "gzip" } }, 415],
    [{ body: `{"name":"a","reason":"${"x".repeat(5_000)}"}` }, 413],
    [{ body: new Uint8Array(4_097) }, 413],
    [{ body: '{"name":"a"}', headers: { "content-type": "Application/JSON; charset=utf-8" } }, 201],
  ];
  for (const [options, status] of cases) {
    const response = await peer.request(LOCKS, options);
    equal(response.status, status, JSON.stringify([options.headers, response.body]));
    equal(response.headers.get("cache-control"), "no-store");
  }
}, { flags: [withLimit("frameBytesMax", 4_096)] });

async function sendRaw({ httpPort }: DaemonAddress, text: string): Promise<string> {
  using socket = await Deno.connect({ port: httpPort });
  await socket.write(new TextEncoder().encode(text));
  const [buffer, decoder] = [new Uint8Array(4_096), new TextDecoder()];
  let received = "";
  while (!received.includes("\r\n\r\n")) {
    const count = await within("a response", socket.read(buffer));
    if (count === null) break;
    received += decoder.decode(buffer.subarray(0, count), { stream: true });
  }
  return received;
}

const HEAD = "POST /v1/locks HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n";

testRest("[H-1] a body that never arrives times out", async (_peer, daemon) => {
  match(await sendRaw(daemon, `${HEAD}content-length: 12\r\n\r\n{"na`), /^HTTP\/1.1 408 /);
}, { flags: [withLimit("helloTimeoutMs", 50)] });

testRest("[H-1] a body without Content-Length is rejected at the size limit", async (_peer, daemon) => {
  const chunks = `1000\r\n${" ".repeat(4_096)}\r\n`.repeat(2);
  match(await sendRaw(daemon, `${HEAD}transfer-encoding: chunked\r\n\r\n${chunks}`), /^HTTP\/1.1 413 /);
}, { flags: [withLimit("frameBytesMax", 4_096)] });

Deno.test("[H-2] every error code has its documented status and a problem document", () => {
  const statuses: Record<ErrorCode, number> = {
    TIMEOUT: 408,
    BUSY: 423,
    CANCELLED: 499,
    SUPERSEDED: 409,
    DEADLOCK: 409,
    NOT_HELD: 404,
    STALE_TOKEN: 412,
    STALE_VERSION: 412,
    SESSION_GONE: 410,
    LIMIT: 429,
    BAD_REQUEST: 400,
    UNAUTHENTICATED: 401,
    DENIED: 403,
    DRAINING: 503,
    STORE_UNAVAILABLE: 503,
    UNSUPPORTED: 501,
    UNREACHABLE: 503,
    STORE_MISMATCH: 503,
    INTERNAL: 500,
  };
  deepEqual(STATUS_OF, statuses);
  for (const code of Object.keys(ERROR_CODES) as ErrorCode[]) {
    const { title, ...problem } = JSON.parse(String(problemResponse({ code, message: "Cannot: so" }).body));
    const status: number = STATUS_OF[code];
    deepEqual(problem, { type: `urn:distrilock:error:${code}`, status, detail: "Cannot: so", code });
    ok(title.length > 3, code);
  }
});

testRest("[H-2] a request over a limit responds with Retry-After", async (peer) => {
  await peer.acquire({ name: "a" });
  const refused = await peer.request(LOCKS, { body: { name: "a", wait: 60_000 } });
  deepEqual(codeOf(refused), [429, "LIMIT"]);
  equal(refused.headers.get("retry-after"), "1");
}, { flags: ["--locks-max", "1"] });

testRest("[H-3] HTTP-level errors have their own statuses", async (peer) => {
  const cases: readonly [line: string, headers: Record<string, string>, status: number, allow?: string][] = [
    ["GET /web/", {}, 404],
    ["GET /v1", {}, 404],
    ["GET /v1/lock", {}, 404],
    ["GET /v1/locks", {}, 405, "POST, OPTIONS"],
    ["PATCH /v1/locks/x.1", {}, 405, "GET, DELETE, HEAD, OPTIONS"],
    ["POST /v1/locks/x.1/value", {}, 405, "PUT, OPTIONS"],
    ["DELETE /v1/who?name=a/b", {}, 405, "GET, HEAD, OPTIONS"],
    ["GET /v1/break", {}, 405, "POST, OPTIONS"],
    ["GET /v1/status", { accept: "text/html" }, 406],
    ["GET /v1/status", { accept: "application/json;q=0, */*" }, 406],
    ["GET /v1/events", { accept: "application/json" }, 406],
    ["GET /v1/ws", {}, 426],
  ];
  for (const [line, headers, status, allow] of cases) {
    const response = await peer.request(line, { headers });
    deepEqual(
      [response.status, response.body.status, response.body.code],
      [status, status, "BAD_REQUEST"],
      line,
    );
    equal(response.headers.get("allow"), allow ?? null, line);
  }
  for (const accept of ["*/*", "application/*", "text/html, application/json;q=0.1", ""]) {
    equal((await peer.request("GET /v1/status", { headers: { accept } })).status, 200, accept);
  }
});

testRest("[H-3] HEAD matches GET without the body, and OPTIONS lists the methods", async (peer) => {
  for (const path of ["/v1/status", "/v1/who?name=a", "/v1/events", "/v1/openapi.json"]) {
    const response = await peer.request(`HEAD ${path}`);
    deepEqual([response.status, response.body], [200, undefined], path);
  }
  equal((await peer.request("GET /v1/sessions")).body.sessions.length, 0, "no stream was opened");
  const [head, get] = [
    await peer.request("HEAD /v1/openapi.json"),
    await peer.request("GET /v1/openapi.json"),
  ];
  equal(head.headers.get("content-length"), get.headers.get("content-length"));
  const options = await peer.request("OPTIONS /v1/locks/x.1");
  deepEqual([options.status, options.headers.get("allow")], [204, "GET, DELETE, HEAD, OPTIONS"]);
  equal((await peer.request("OPTIONS /v1/nothing")).status, 404);
});

testRest(
  "[H-4] a foreign origin is rejected before any side effect, and our own is accepted",
  async (peer, daemon) => {
    const body = { name: "a" };
    const foreign: readonly Record<string, string>[] = [
      { origin: "https://evil.example" },
      { origin: "null" },
      { origin: `http://127.0.0.1:${daemon.httpPort + 1}` },
      { "sec-fetch-site": "cross-site" },
      { "sec-fetch-site": "same-site", "sec-fetch-mode": "no-cors" },
    ];
    for (const headers of foreign) {
      const response = await peer.request(LOCKS, { headers, body });
      deepEqual([response.status, response.body.code], [403, "DENIED"], JSON.stringify(headers));
      equal(response.headers.get("access-control-allow-origin"), null);
    }
    equal((await peer.request("GET /v1/who?name=a")).body.free, true);
    const preflight = { origin: "https://evil.example", "access-control-request-method": "POST" };
    equal((await peer.request("OPTIONS /v1/locks", { headers: preflight })).status, 403);
    const own = { origin: `http://127.0.0.1:${daemon.httpPort}`, "sec-fetch-site": "same-origin" };
    equal((await peer.request(LOCKS, { headers: own, body })).status, 201);
    const link = { "sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate" };
    equal((await peer.request("GET /v1/status", { headers: link })).status, 200);
  },
);

testRest(
  "[H-24] a percent-encoded route prefix does not match, so it cannot shift the lock name",
  async (peer) => {
    const body = { ID: "one" };
    for (const line of ["LOCK /%74erraform/secret/r1", "LOCK /terraform%2Fsecret/r1", "POST /%76%31/locks"]) {
      deepEqual(codeOf(await peer.request(line, { body })), [404, "BAD_REQUEST"], line);
    }
    equal((await peer.request("LOCK /terraform/secret%2Fr1", { body })).status, 200);
    equal((await peer.request("GET /v1/who?name=terraform/secret/r1")).body.heldCount, 1);
  },
);

testRest("[H-5] [P-14] strings with bidirectional control characters are rejected", async (peer) => {
  const { status, body } = await peer.request("POST /v1/locks", {
    body: { name: "a", reason: "x\u202egnp.exe" },
  });
  deepEqual([status, body.code], [400, "BAD_REQUEST"]);
});
